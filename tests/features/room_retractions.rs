//! Retractions in rooms (XEP-0424, XEP-0425): who cannot make one, and what one removes.

use jabiru_simulator::simulated;

use crate::client::{Client, online};
use crate::groups::room_command;
use crate::rooms::{between, enter, room_at};
use crate::support::Nodes;

const RETRACT: &str = "retract xmlns='urn:xmpp:message-retract:1'";

/// A room with its owner Ann, and with Bob.
fn start() -> (Nodes, String, Client, Client) {
    let nodes = Nodes::start_with(1, "[archive]\nenabled = true\n");
    ["ann", "bob"].iter().for_each(|user| nodes.account(user, "secret"));
    let (room, at) = (room_at(0, &nodes), &nodes.list[0]);
    room_command(at, &format!("create {room} --owner ann@localhost"));
    let (mut ann, mut bob) = (online(at, "ann", "a"), online(at, "bob", "b"));
    enter(&mut ann, &room, "Ann");
    enter(&mut bob, &room, "Bob");
    (nodes, room, ann, bob)
}

/// Sends a message with a unique `id`, and returns what the room answers.
fn send(client: &mut Client, to: &str, id: &str, payload: &str) -> String {
    let kind = if to.contains('/') { "chat" } else { "groupchat" };
    client.send(&format!("<message to='{to}' type='{kind}' id='{id}'>{payload}</message>"));
    client.read_until(&format!(" id='{id}'"));
    client.read_until("</message>")
}

fn stanza_id(message: &str) -> &str {
    let (_, element) = message.split_once("<stanza-id").expect("an id of the room");
    between(element, " id='", "'").expect("an id")
}

#[test]
fn occupant_cannot_make_clients_remove_the_message_of_another() {
    simulated!();
    let (_nodes, room, mut ann, mut bob) = start();
    let said = send(&mut ann, &room, "m", "<body>stays</body>");
    let id = stanza_id(&said);
    let moderated = "<moderated xmlns='urn:xmpp:message-moderate:1'/>";
    for payload in [
        format!("<{RETRACT} id='{id}'/>"),
        format!("<{RETRACT} id='00'/><{RETRACT} id='{id}'/>"),
        format!("<x xmlns='urn:x'><{RETRACT} id='{id}'/></x>"),
        format!("<{RETRACT} id='00'>{moderated}</retract>"),
        format!(
            "<apply-to xmlns='urn:xmpp:fasten:0' id='{id}'><moderated \
             xmlns='urn:xmpp:message-moderate:0'><retract xmlns='urn:xmpp:message-retract:0'/>\
             </moderated></apply-to>"
        ),
        "<retracted xmlns='urn:xmpp:message-retract:1'/><body>x</body>".into(),
    ] {
        for to in [room.clone(), format!("{room}/Ann")] {
            let answer = send(&mut bob, &to, "forged", &payload);
            assert!(answer.contains("<forbidden"), "{payload} to {to}: {answer}");
        }
    }
    assert!(!ann.read_until_marker(&mut bob, "ann@localhost").contains("retract"));
}

#[test]
fn newcomer_with_the_name_of_an_author_retracts_nothing() {
    simulated!();
    let (nodes, room, _ann, mut bob) = start();
    let said = send(&mut bob, &room, "m", "<body>stays</body>");
    nodes.list[0].jabiru(&["user", "remove", "bob@localhost"], "");
    nodes.account("bob", "secret");
    let mut bob = online(&nodes.list[0], "bob", "c");
    enter(&mut bob, &room, "Newcomer");
    let answer = send(&mut bob, &room, "r", &format!("<{RETRACT} id='{}'/>", stanza_id(&said)));
    assert!(answer.contains("<forbidden"), "{answer}");
}

#[test]
fn corrections_go_with_the_message() {
    simulated!();
    let (_nodes, room, mut ann, mut bob) = start();
    let replace = "<replace xmlns='urn:xmpp:message-correct:0' id='m'/>";
    let said = send(&mut bob, &room, "m", "<body>spam</body>");
    send(&mut bob, &room, "c", &format!("<body>more spam</body>{replace}"));
    send(&mut ann, &room, "other", &format!("<body>stays</body>{replace}"));
    let id = stanza_id(&said);
    let moderate =
        format!("<moderate xmlns='urn:xmpp:message-moderate:1' id='{id}'><{RETRACT}/></moderate>");
    ann.succeed("set", &room, &moderate);
    ann.succeed("set", &room, "<query xmlns='urn:xmpp:mam:2'/>");
    let archive = std::mem::take(&mut ann.received);
    ann.send(&format!(
        "<presence to='{room}/Ann'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
    ));
    for read in [archive, ann.read_until("<subject")] {
        assert_eq!(read.matches("<retracted ").count(), 2, "{read}");
        assert!(read.contains("<body>stays<") && !read.contains("spam"), "{read}");
    }
}
