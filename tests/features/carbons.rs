//! Message Carbons (XEP-0280): other devices get copies of received and sent messages.

use jabiru_simulator::simulated;

use crate::client::online;
use crate::support::raw::without_archive_ids;
use crate::support::{Nodes, wait_for};

fn carbons(action: &str) -> String {
    format!("<{action} xmlns='urn:xmpp:carbons:2'/>")
}

#[test]
fn received_and_sent_messages_are_copied() {
    simulated!();
    let nodes = Nodes::start(3);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut balcony = online(&nodes.list[1], "juliet", "balcony");
    let mut phone = online(&nodes.list[0], "juliet", "phone");
    let mut tablet = online(&nodes.list[2], "juliet", "tablet");
    tablet.fail("get", "", &carbons("enable"), "bad-request");
    tablet.fail("set", "", &carbons("dance"), "bad-request");
    tablet.fail("set", "romeo@localhost", &carbons("enable"), "forbidden");
    tablet.succeed("set", "", &carbons("enable"));
    let mut received = String::new();
    wait_for("all nodes know that carbons are enabled", || {
        romeo.send_chat("juliet@localhost/balcony", "hello");
        received += &tablet.raw.read_available();
        received.contains("<received xmlns='urn:xmpp:carbons:2'>")
    });
    tablet.read_until_marker(&mut romeo, "juliet@localhost/tablet");

    romeo.send_chat("juliet@localhost/balcony", "received once");
    let received = tablet.read_until_marker(&mut romeo, "juliet@localhost/tablet");
    assert_eq!(received.matches("received once").count(), 1, "{received}");
    assert!(
        without_archive_ids(&received).contains(
            "<message from='juliet@localhost' to='juliet@localhost/tablet' type='chat'>\
             <received xmlns='urn:xmpp:carbons:2'><forwarded xmlns='urn:xmpp:forward:0'>\
             <message xmlns='jabber:client' from='romeo@localhost/garden' \
             to='juliet@localhost/balcony' type='chat'><body>received once</body></message>\
             </forwarded></received></message>"
        ),
        "{received}"
    );
    balcony.send_chat("romeo@localhost", "sent once");
    let received = tablet.read_until_marker(&mut balcony, "juliet@localhost/tablet");
    assert!(
        without_archive_ids(&received).contains(
            "<message from='juliet@localhost' to='juliet@localhost/tablet' type='chat'>\
             <sent xmlns='urn:xmpp:carbons:2'><forwarded xmlns='urn:xmpp:forward:0'>\
             <message xmlns='jabber:client' from='juliet@localhost/balcony' \
             to='romeo@localhost' type='chat'><body>sent once</body></message>"
        ),
        "{received}"
    );
    // neither the recipient of a message nor its sender gets a copy
    romeo.send_chat("juliet@localhost", "to all");
    let received = tablet.read_until_marker(&mut romeo, "juliet@localhost/tablet");
    assert!(received.contains("to all") && !received.contains("carbons"), "{received}");
    tablet.send_chat("romeo@localhost", "from the tablet");
    let received = tablet.read_until_marker(&mut romeo, "juliet@localhost/tablet");
    assert!(!received.contains("from the tablet"), "{received}");
    // a client that has not enabled copies gets none
    let received = phone.read_until_marker(&mut romeo, "juliet@localhost/phone");
    assert!(received.contains("to all") && !received.contains("carbons"), "{received}");

    romeo.send(
        "<message to='juliet@localhost/balcony' type='chat'><body>secret</body>\
         <private xmlns='urn:xmpp:carbons:2'/></message>",
    );
    romeo.send(
        "<message to='juliet@localhost/balcony' type='groupchat'><body>room</body></message>",
    );
    let received = tablet.read_until_marker(&mut romeo, "juliet@localhost/tablet");
    assert!(!received.contains("secret") && !received.contains("room"), "{received}");
    let received = balcony.read_until_marker(&mut romeo, "juliet@localhost/balcony");
    assert!(without_archive_ids(&received).contains("<body>secret</body></message>"), "{received}");

    // a client cannot forge copies
    let forged = "<received xmlns='urn:xmpp:carbons:2'><forwarded xmlns='urn:xmpp:forward:0'>\
                  <message xmlns='jabber:client' from='nurse@localhost'/></forwarded></received>";
    for to in ["juliet@localhost/tablet", "juliet@localhost"] {
        romeo.send(&format!("<message to='{to}' id='forged' type='chat'>{forged}</message>"));
        romeo.read_until("id='forged' type='error'");
        let refused = romeo.read_until("</message>");
        assert!(refused.contains("<not-acceptable"), "{refused}");
    }
    let received = tablet.read_until_marker(&mut romeo, "juliet@localhost/tablet");
    assert!(!received.contains("nurse"), "{received}");

    tablet.succeed("set", "", &carbons("disable"));
    let mut received = String::new();
    wait_for("all nodes know that carbons are disabled", || {
        romeo.send_chat("juliet@localhost/balcony", "hello");
        received = tablet.read_until_marker(&mut romeo, "juliet@localhost/tablet");
        !received.contains("carbons")
    });
}
