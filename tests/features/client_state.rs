//! Client State Indication (XEP-0352): presence and chat states wait while a client is inactive.

use jabiru_simulator::simulated;

use crate::client::{Client, online, wait_for_sessions};
use crate::support::Nodes;

#[test]
fn inactive_client_receives_messages_only() {
    simulated!();
    let nodes = Nodes::start(2);
    for user in ["romeo", "nurse", "juliet"] {
        nodes.account(user, "secret");
    }
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut nurse = online(&nodes.list[0], "nurse", "kitchen");
    let mut juliet = online(&nodes.list[1], "juliet", "balcony");
    let mut window = online(&nodes.list[1], "juliet", "window");
    juliet.read_until("juliet@localhost/window");
    juliet.read_until(">");
    wait_for_sessions(&nodes, 4);
    // stanzas of one sender keep their order, so the balcony has the presence when the window has
    // the next message
    let mut send_presence = |client: &mut Client, status: &str| {
        let status = format!("<status>{status}</status>");
        client.send(&format!("<presence to='juliet@localhost/balcony'>{status}</presence>"));
        window.read_until_marker(client, "juliet@localhost/window");
    };
    juliet.send("<inactive xmlns='urn:xmpp:csi:0'/>");
    juliet.succeed("get", "localhost", "<ping xmlns='urn:xmpp:ping'/>");
    send_presence(&mut romeo, "one");
    send_presence(&mut nurse, "two");
    send_presence(&mut romeo, "three");
    assert_eq!(juliet.raw.read_available(), "", "presence is held back");
    let received = juliet.read_until_marker(&mut romeo, "juliet@localhost/balcony");
    let positions: Vec<_> = ["two", "three", "mark-"]
        .iter()
        .map(|text| received.find(text).expect("received"))
        .collect();
    assert!(positions.is_sorted() && !received.contains("one"), "{received}");

    let typing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
    let to = "to='juliet@localhost/balcony' type='chat'";
    romeo.send(&format!("<message {to}>{typing}</message>"));
    send_presence(&mut romeo, "four");
    send_presence(&mut romeo, "five");
    assert_eq!(juliet.raw.read_available(), "", "presence is held back again");
    juliet.send("<active xmlns='urn:xmpp:csi:0'/>");
    let received = juliet.read_until("five");
    assert!(received.contains("<composing") && !received.contains("four"), "{received}");
    send_presence(&mut romeo, "six");
    send_presence(&mut romeo, "seven");
    let received = juliet.read_until("seven");
    assert!(received.contains("six"), "an active client gets every presence: {received}");
    juliet.send("<sleeping xmlns='urn:xmpp:csi:0'/>");
    juliet.read_until("<unsupported-stanza-type");
}
