//! PEP events for contacts on another server, and the information that a server publishes about
//! itself.

use jabiru_simulator::simulated;

use crate::servers::person::Person;
use crate::servers::service::{Plan, start};
use crate::services::{A, B, befriend, exchange_messages};
use crate::support::wait_for;

const NICK: &str = "http://jabber.org/protocol/nick";

/// Announces entity capabilities with an unknown hash, from a client that wants nicknames.
fn announce_capabilities(person: &mut Person) {
    let caps = "<c xmlns='http://jabber.org/protocol/caps' hash='sha-1' node='urn:x' ver='none'/>";
    person.send(&format!("<presence>{caps}</presence>"));
}

/// Answers the request for these capabilities.
#[track_caller]
fn answer_disco_request(person: &mut Person, to: &str) {
    person.read_until(&format!("<iq from='{to}' to='{}/phone' id='", person.jid));
    let id = person.read_until("'");
    person.send(&format!(
        "<iq type='result' to='{to}' id='{id}>\
         <query xmlns='http://jabber.org/protocol/disco#info' node='urn:x#none'>\
         <identity category='client' type='phone'/><feature var='{NICK}+notify'/></query></iq>"
    ));
}

#[track_caller]
fn publish_nick(person: &mut Person, nick: &str) {
    person.send(&format!(
        "<iq type='set' id='{nick}'><pubsub xmlns='http://jabber.org/protocol/pubsub'>\
         <publish node='{NICK}'><item id='1'><nick xmlns='{NICK}'>{nick}</nick></item></publish>\
         </pubsub></iq>"
    ));
    person.read_until(&format!("id='{nick}' type='result'"));
}

#[track_caller]
fn expect_nick(person: &mut Person, of: &str, nick: &str) {
    let from = format!("<message from='{of}' to='{}/phone' type='headline'>", person.jid);
    person.read_until(&from);
    person.read_until(&format!("<item id='1'><nick xmlns='{NICK}'>{nick}</nick></item>"));
}

#[test]
fn pep_notifications_reach_remote_contacts() {
    simulated!();
    let mut services = start(vec![Plan::new(A), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    befriend(&mut juliet, &mut romeo);
    let publisher = juliet.jid.clone();
    announce_capabilities(&mut romeo);
    answer_disco_request(&mut romeo, &publisher);
    publish_nick(&mut juliet, "Jule");
    expect_nick(&mut romeo, &publisher, "Jule");
    // a contact who connects again receives the latest item
    drop(romeo);
    juliet.read_until("type='unavailable'");
    let mut romeo = Person::bound(&services[1], 0, "romeo");
    announce_capabilities(&mut romeo);
    answer_disco_request(&mut romeo, &publisher);
    expect_nick(&mut romeo, &publisher, "Jule");
    // after a restart, the server has to request the capabilities again
    drop(juliet);
    services[0].nodes.list[0].kill();
    services[0].nodes.list[0].start();
    let mut juliet = Person::bound(&services[0], 0, "juliet");
    publish_nick(&mut juliet, "Julia");
    answer_disco_request(&mut romeo, &publisher);
    expect_nick(&mut romeo, &publisher, "Julia");
}

/// The servers that exchange messages with this one are named if both sides agree (XEP-0485).
#[test]
fn server_information_names_consenting_servers() {
    simulated!();
    let config = "[xep]\nserver_info = true";
    let services =
        start(vec![Plan::new(A).nodes(2).add_config(config), Plan::new(B).add_config(config)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    let disco = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    juliet.send(&format!("<iq type='get' to='{A}' id='info'>{disco}</iq>"));
    let info = juliet.read_until("</iq>");
    assert!(info.contains("<feature var='urn:xmpp:serverinfo:0'/>"), "{info}");
    assert!(info.contains(&format!("<value>xmpp:{A}?;node=serverinfo</value>")), "{info}");
    let items =
        "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='serverinfo'/></pubsub>";
    let mut request_items = |id: &str| {
        juliet.send(&format!("<iq type='get' to='{A}' id='{id}'>{items}</iq>"));
        juliet.read_until("</pubsub></iq>")
    };
    let first = request_items("items");
    assert!(first.contains(&format!("<domain name='{A}'><federation><remote-domain>")), "{first}");
    let named = format!("<remote-domain name='{B}'><connection/>");
    wait_for("the other server has agreed", || request_items("again").contains(&named));
}
