//! Old clients kept bookmarks in a PEP node of their own. These appear in the list that new clients
//! use.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::client::{log_in, online};
use crate::support::Nodes;

const OLD: &str = "storage:bookmarks";
const NEW: &str = "urn:xmpp:bookmarks:1";

#[test]
fn legacy_and_native_bookmarks_are_one_list() {
    simulated!();
    let nodes = Nodes::start(1);
    let storage = format!(
        "<storage xmlns='{OLD}'><url name='News' url='http://example.org'/>\
         <conference jid='one@rooms'/></storage>"
    );
    let items = format!("<items node='{OLD}'><item id='current'>{storage}</item></items>");
    let export = format!(
        "<server-data xmlns='urn:xmpp:pie:0'><host jid='localhost'>\
         <user name='romeo' password='secret'>\
         <pubsub xmlns='http://jabber.org/protocol/pubsub'>{items}</pubsub></user></host></server-data>"
    );
    let file = nodes.folder.path().join("moved.xml");
    fs::write(&file, export).expect("writable");
    nodes.list[0].jabiru(&["import", file.to_str().expect("UTF-8")], "");
    let assert_has_all = |received: &str, rooms: &[&str]| {
        assert!(received.contains("url='http://example.org'"), "{received}");
        rooms.iter().for_each(|room| assert!(received.contains(room), "{received}"));
    };
    let query = format!("<query xmlns='jabber:iq:private'><storage xmlns='{OLD}'/></query>");
    let mut old = log_in(&nodes.list[0], "romeo", "old");
    old.send(&format!("<iq type='get' id='a'>{query}</iq>"));
    assert_has_all(&old.read_until("</iq>"), &["one@rooms"]);
    let mut new = online(&nodes.list[0], "romeo", "new");
    let item = format!("<item id='two@rooms'><conference xmlns='{NEW}'/></item>");
    let publish = format!("<publish node='{NEW}'>{item}</publish>");
    new.send(&format!(
        "<iq type='set' id='b'><pubsub xmlns='http://jabber.org/protocol/pubsub'>{publish}</pubsub></iq>"
    ));
    new.read_until("id='b'");
    old.send(&format!("<iq type='get' id='c'>{query}</iq>"));
    assert_has_all(&old.read_until("</iq>"), &["one@rooms", "two@rooms"]);
}
