//! Messages of operators: to chat rooms, and those that the server refuses.

use jabiru_simulator::simulated;

use crate::accounts::{check, online};
use crate::support::Nodes;

const ROOM: &str = "hall@conference.localhost";

#[test]
fn a_room_says_the_message_of_an_operator() {
    simulated!();
    let nodes = Nodes::start_with(3, "[archive]\nenabled = true\n");
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let [one, two, three] = &nodes.list[..] else { panic!("three nodes") };
    check(one, &["send", "romeo@localhost", ROOM, "x"], 1, "there is no such room");
    one.jabiru(&["ctl", "create_room", "hall", "conference.localhost", "localhost"], "");
    let affiliate = ["ctl", "set_room_affiliation", "hall", "conference.localhost"];
    one.jabiru(&[&affiliate[..], &["romeo", "localhost", "owner"]].concat(), "");
    check(two, &["send", "romeo@localhost", ROOM, "to <empty> seats"], 0, "sent");

    let mut romeo = online(three, "romeo");
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    romeo.send(format!("<presence to='{ROOM}/romeo'>{x}</presence>").as_bytes());
    let welcome = romeo.read_until("<subject");
    assert!(welcome.contains("affiliation='owner'"), "{welcome}");
    assert!(welcome.contains("<body>to &lt;empty&gt; seats</body>"), "{welcome}");
    for node in &nodes.list {
        let text = format!("from {}", node.name);
        node.jabiru(&["ctl", "send_message", "groupchat", "juliet@localhost", ROOM, "", &text], "");
        let received = romeo.read_until("<stanza-id");
        let message = received.rsplit("<message").next().expect("a message");
        for part in [&format!("from='{ROOM}'"), "type='groupchat'", &text] {
            assert!(message.contains(part), "{message}");
        }
    }
    let query = "<query xmlns='urn:xmpp:mam:2'/>";
    romeo.send(format!("<iq type='set' id='q' to='{ROOM}'>{query}</iq>").as_bytes());
    let archive = romeo.read_until("<fin");
    assert!(archive.matches("<result").count() == 4 && !archive.contains("juliet"), "{archive}");
    check(one, &["send", "juliet@localhost", &format!("{ROOM}/romeo"), "x"], 1, "only a session");
}

#[test]
fn a_message_that_the_server_refuses_is_an_error() {
    simulated!();
    let extra = "[archive]\nenabled = true\n[session_manager]\noffline_messages_max = 2\n";
    let nodes = Nodes::start_with(2, extra);
    for user in ["romeo", "juliet", "nurse"] {
        nodes.account(user, "secret");
    }
    let mut juliet = online(&nodes.list[0], "juliet");
    let block = "<block xmlns='urn:xmpp:blocking'><item jid='romeo@localhost'/></block>";
    juliet.send(format!("<iq type='set' id='block'>{block}</iq>").as_bytes());
    juliet.read_until("id='block'");
    let send = |to| ["send", "romeo@localhost", to, "x"];
    check(&nodes.list[0], &send("juliet@localhost"), 1, "was refused: service-unavailable");
    // strangers may fill half of the offline store
    check(&nodes.list[0], &send("nurse@localhost"), 0, "sent");
    // one of the nodes is not the home node, which refuses the message
    for node in &nodes.list {
        check(node, &send("nurse@localhost"), 1, "was refused: resource-constraint");
    }
    let words = ["ctl", "send_message", "chat", "romeo@localhost", "juliet@localhost", "", "x"];
    check(&nodes.list[0], &words, 1, "was refused");
}
