//! Push notifications (XEP-0357): a client that is not connected is notified by the push service
//! that it has named. This service is a component at any node.

use std::collections::BTreeMap;

use crate::client::{Client, all_see, log_in, online};
use crate::rooms::{between, enter};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

const SERVICE: &str = "push.localhost";

const CONFIG: &str = "[component.domains.\"push.localhost\"]\nsecret = \"s3cret\"\n";

const OPTIONS: &str = "<x xmlns='jabber:x:data' type='submit'><field var='FORM_TYPE'><value>\
    http://jabber.org/protocol/pubsub#publish-options</value></field>\
    <field var='secret'><value>rose</value></field></x>";

fn enable(node: &str) -> String {
    format!("<enable xmlns='urn:xmpp:push:0' jid='{SERVICE}' node='{node}'>{OPTIONS}</enable>")
}

fn disable(attributes: &str) -> String {
    format!("<disable xmlns='urn:xmpp:push:0' jid='{SERVICE}'{attributes}/>")
}

/// The push service, with the last reported number of messages for each of its PubSub nodes.
struct Service {
    wire: Component,
    notified: BTreeMap<String, usize>,
}

/// A notification as the service receives it.
struct Notification {
    node: String,
    id: String,
    text: String,
}

impl Service {
    /// Connects the service, and ignores the request for its features.
    fn at(node: &Node) -> Service {
        let mut wire = Component::online(node, SERVICE, "s3cret");
        wire.hear("</iq>");
        Service { wire, notified: BTreeMap::new() }
    }

    /// The next notification. It must report more messages than the one before.
    #[track_caller]
    fn notification(&mut self) -> Notification {
        let text = self.wire.hear("</iq>");
        let count = between(&text, "<field var='message-count'><value>", "<").expect("a count");
        let messages = count.parse().expect("a number");
        let node = between(&text, "<publish node='", "'").expect("a node").to_owned();
        let before = self.notified.insert(node.clone(), messages).unwrap_or(0);
        assert!(before < messages, "{node} was told of {before} before: {text}");
        Notification { node, id: between(&text, " id='", "'").expect("an id").into(), text }
    }

    /// Waits until the PubSub nodes were told these numbers of messages, by one or more
    /// notifications.
    #[track_caller]
    fn is_told(&mut self, expected: &[(&str, usize)]) {
        let expected: BTreeMap<String, usize> =
            expected.iter().map(|(node, count)| ((*node).to_owned(), *count)).collect();
        while self.notified != expected {
            self.notification();
        }
    }
}

/// A client enables push notifications and disconnects.
fn enable_and_go(at: &Node, resource: &str, node: &str) {
    let mut device = log_in(at, "juliet", resource);
    device.succeed("set", "", &enable(node));
    device.say("</stream:stream>");
    device.raw.rest();
}

#[test]
fn offline_user_is_notified_after_the_node_of_the_client_was_killed() {
    let mut nodes = Nodes::start_with(3, CONFIG);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut service = Service::at(&nodes.list[1]);
    for (resource, node) in [("phone", "n1"), ("tablet", "n2"), ("old", "n3")] {
        enable_and_go(&nodes.list[0], resource, node);
    }
    let mut juliet = log_in(&nodes.list[0], "juliet", "old");
    let account =
        juliet.succeed("get", "", "<query xmlns='http://jabber.org/protocol/disco#info'/>");
    assert!(account.contains("<feature var='urn:xmpp:push:0'/>"), "{account}");
    juliet.fail("set", "romeo@localhost", &enable("n"), "forbidden");
    juliet.fail("set", "", &enable("n").replace(SERVICE, "localhost"), "not-acceptable");
    // a push service for a single client needs no PubSub node
    let only = enable("").replace(SERVICE, "push.invalid").replace(" node=''", "");
    juliet.succeed("set", "", &only);
    juliet.succeed("set", "", &disable("").replace(SERVICE, "push.invalid"));
    juliet.succeed("set", "", &disable(" node='n3'"));
    juliet.say("</stream:stream>");
    juliet.raw.rest();
    nodes.list[0].kill();

    let mut romeo = online(&nodes.list[2], "romeo", "garden");
    wait_for("she is seen to be gone", || nodes.list[1].sessions().len() == 1);
    romeo.chat("juliet@localhost", "Art thou there?");
    let (first, second) = (service.notification(), service.notification());
    service.is_told(&[("n1", 1), ("n2", 1)]);
    for one in [&first, &second] {
        assert!(one.text.contains(&format!("<publish-options>{OPTIONS}</publish-options>")));
        let tells = |word: &str| one.text.contains(word);
        assert!(tells(" from='localhost'"), "{}", one.text);
        assert!(!tells("romeo") && !tells("juliet") && !tells("thou"), "{}", one.text);
    }
    // the service does not know one client any more, and wants the other notification later. The
    // account has another home node now, which gets these answers
    for one in [&first, &second] {
        let (kind, condition) = match one.node.as_str() {
            "n1" => ("cancel", "item-not-found"),
            _ => ("wait", "resource-constraint"),
        };
        service.wire.say(&format!(
            "<iq type='error' id='{}' from='{SERVICE}' to='localhost'><error type='{kind}'>\
             <{condition} xmlns='urn:ietf:params:xml:ns:xmpp-stanzas'/></error></iq>",
            one.id
        ));
    }
    service.notified.clear();
    service.is_told(&[("n2", 1)]);
    wait_for("it is given up", || nodes.list[2].log().contains("a push service is given up"));
    romeo.chat("juliet@localhost", "Speak again");
    romeo.chat("juliet@localhost", "bright angel!");
    service.is_told(&[("n2", 3)]);

    // after the client was connected, messages are counted from the beginning
    let mut juliet = online(&nodes.list[1], "juliet", "tablet");
    juliet.hear("bright angel!");
    juliet.say("</stream:stream>");
    juliet.raw.rest();
    wait_for("she is seen to be gone", || nodes.list[1].sessions().len() == 1);
    romeo.chat("juliet@localhost", "Farewell");
    service.notified.clear();
    service.is_told(&[("n2", 1)]);
}

#[test]
fn push_service_without_a_node() {
    let nodes = Nodes::start_with(1, CONFIG);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut service = Service::at(&nodes.list[0]);
    let mut phone = log_in(&nodes.list[0], "juliet", "phone");
    phone.succeed("set", "", &enable("").replace(" node=''", ""));
    phone.say("</stream:stream>");
    phone.raw.rest();
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    romeo.chat("juliet@localhost", "Art thou there?");
    let notified = service.wire.hear("</iq>");
    assert!(notified.contains("<publish><item>"), "{notified}");
}

/// Logs in with stream management, so that the session can be resumed.
fn managed(node: &Node, resource: &str) -> Client {
    let mut client = log_in(node, "juliet", resource);
    client.say("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    client.hear("<enabled");
    client.say("<presence/>");
    client.hear("<presence");
    client
}

#[test]
fn disconnected_client_is_notified_while_another_reads() {
    let nodes = Nodes::start_with(3, &format!("{CONFIG}[archive]\nenabled = true\n"));
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut service = Service::at(&nodes.list[1]);
    enable_and_go(&nodes.list[2], "tablet", "tablet");
    let mut phone = managed(&nodes.list[0], "phone");
    phone.succeed("set", "", &enable("phone"));
    let mut desk = online(&nodes.list[1], "juliet", "desk");
    desk.succeed("set", "", &enable("desk"));
    let mut romeo = online(&nodes.list[2], "romeo", "garden");
    all_see(&nodes, 3);
    let room = "hall@conference.localhost";
    enter(&mut phone, room, "juliet");
    let open = "<query xmlns='http://jabber.org/protocol/muc#owner'>\
                <x xmlns='jabber:x:data' type='submit'/></query>";
    phone.succeed("set", room, open);
    enter(&mut romeo, room, "romeo");

    // the phone receives the message and does not acknowledge it; the tablet will find it in the
    // archive
    romeo.chat("juliet@localhost", "one");
    phone.hear("one");
    desk.hear("one");
    service.is_told(&[("tablet", 1)]);
    phone.raw = Raw::plain(&nodes.list[0]);
    service.is_told(&[("phone", 1), ("tablet", 1)]);

    // neither her own messages nor typing notifications cause push notifications
    desk.chat("romeo@localhost", "two");
    romeo.hear("two");
    let typing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
    romeo.say(&format!("<message to='juliet@localhost' type='chat'>{typing}</message>"));
    // only the phone is in the room, so only it is notified of this message
    romeo.say(&format!("<message to='{room}' type='groupchat'><body>hall</body></message>"));
    romeo.hear("hall</body>");
    romeo.chat("juliet@localhost", "three");
    desk.hear("three");
    service.is_told(&[("phone", 3), ("tablet", 2)]);

    // disabling without a PubSub node disables all of the service. No client is connected now, so
    // the message is stored, and the clients with push notifications are told
    desk.succeed("set", "", &disable(""));
    desk.succeed("set", "", &enable("desk"));
    desk.say("</stream:stream>");
    desk.raw.rest();
    wait_for("the desk is seen to be gone", || {
        nodes.list.iter().all(|node| node.sessions().len() == 2)
    });
    romeo.chat("juliet@localhost", "four");
    service.is_told(&[("desk", 1), ("phone", 3), ("tablet", 2)]);
}
