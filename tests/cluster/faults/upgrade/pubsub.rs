//! The older build uses publish-subscribe nodes whose rows end with the mark of their creation.

use super::belongings::read_answer;
use super::{restart_with, use_older_build, use_this_build, with_older_build};
use crate::faults::interrupted_work::{ROMEO, SERVICE};
use crate::support::raw::Raw;
use crate::support::{Node, Nodes};

const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
const OWNER: &str = "http://jabber.org/protocol/pubsub#owner";

/// Sends Romeo's request to his account and to the service. Each answer must contain `expected`.
#[track_caller]
fn ask(node: &Node, (kind, ns): (&str, &str), content: &str, expected: &str) {
    let mut raw = Raw::direct(node);
    raw.bind("romeo", "r0m30", "home");
    for to in [ROMEO, SERVICE] {
        let pubsub = format!("<pubsub xmlns='{ns}'>{content}</pubsub>");
        raw.send(format!("<iq type='{kind}' id='asked' to='{to}'>{pubsub}</iq>").as_bytes());
        let answer = read_answer(&mut raw);
        assert!(answer.contains(expected), "{content} to {to} at {}: {answer}", node.name);
    }
}

fn form(title: &str) -> String {
    format!(
        "<x xmlns='jabber:x:data' type='submit'>\
         <field var='FORM_TYPE'><value>{PUBSUB}#node_config</value></field>\
         <field var='pubsub#title'><value>{title}</value></field></x>"
    )
}

#[track_caller]
fn publish(node: &Node, text: &str) {
    let item = format!("<item id='1'><entry xmlns='urn:example'>{text}</entry></item>");
    ask(node, ("set", PUBSUB), &format!("<publish node='diary'>{item}</publish>"), "type='result'");
}

/// Checks that the nodes have this title and this item, and cannot be created again.
#[track_caller]
fn check(node: &Node, title: &str, text: &str) {
    ask(node, ("get", OWNER), "<configure node='diary'/>", &format!("<value>{title}</value>"));
    ask(node, ("get", PUBSUB), "<items node='diary'/>", &format!(">{text}</entry>"));
    ask(node, ("set", PUBSUB), "<create node='diary'/>", "<conflict");
}

#[test]
fn pubsub_nodes_of_this_build_are_used_on_an_older_node() {
    with_older_build(|| {
        let mut nodes = Nodes::start(2);
        nodes.account("romeo", "r0m30");
        let create = format!("<create node='diary'/><configure>{}</configure>", form("Spring"));
        ask(&nodes.list[1], ("set", PUBSUB), &create, "type='result'");
        publish(&nodes.list[1], "first");
        restart_with(&mut nodes, 0, use_older_build);
        nodes.wait_until_all_agree();

        // alone, the older node is the home node of both
        nodes.list[1].kill();
        nodes.wait_until_those_agree(&[0]);
        let older = &nodes.list[0];
        check(older, "Spring", "first");
        publish(older, "second");
        let configure = format!("<configure node='diary'>{}</configure>", form("Summer"));
        ask(older, ("set", OWNER), &configure, "type='result'");
        check(older, "Summer", "second");

        nodes.list[1].start();
        nodes.wait_until_all_agree();
        restart_with(&mut nodes, 0, use_this_build);
        for node in &nodes.list {
            check(node, "Summer", "second");
        }
    });
}
