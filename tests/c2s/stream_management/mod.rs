//! Stream management for clients (XEP-0198): a client that has lost its connection resumes its
//! session at any node, and gets the stanzas that it may have missed. Its contacts do not notice.

mod backups;
mod broken_handovers;
mod kill_at_each_step;
mod libraries;
mod node_changes;
mod resets;
mod rolling_restart;
mod sasl2;
mod silent_clients;
mod sleeping_phones;
mod splits;
mod stored_copies;
mod whole_queues;

use jabiru::cluster::members::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::resumption::{
    ResumableClient, SM, attribute, juliet, message_numbers, send_numbered, stanzas,
};
use crate::support::{Nodes, wait_for};

fn start(count: usize, c2s_keys: &str) -> Nodes {
    start_with(count, c2s_keys, "")
}

/// As [`start`], with Romeo's home node first in the list.
fn start_with_home_first(count: usize, c2s_keys: &str) -> Nodes {
    let mut nodes = start(count, c2s_keys);
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let home = home_node(b"romeo@localhost", &names);
    let at = names.iter().position(|name| Some(name) == home);
    nodes.list.swap(0, at.expect("a home node"));
    nodes
}

/// For faults of the network. Romeo and Juliet are not contacts.
fn start_on_three_hosts() -> Nodes {
    let mut nodes = Nodes::prepare_at(crate::support::Placement::separate(3), "");
    for node in &mut nodes.list {
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    nodes
}

fn start_with(count: usize, c2s_keys: &str, sections: &str) -> Nodes {
    let mut nodes = Nodes::prepare(count, sections);
    for node in &mut nodes.list {
        node.configure("[c2s]\n", &format!("[c2s]\n{c2s_keys}\n"));
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    nodes.list[0].jabiru(
        &["roster", "romeo@localhost", "add", "juliet@localhost", "--subscription", "both"],
        "",
    );
    nodes
}

/// The client resumes its session. Its contacts do not see it leave or return.
fn check_resumption(from: usize, to: usize) {
    let nodes = start(if from == to { 1 } else { 2 }, "");
    let mut romeo = ResumableClient::online(&nodes, from, "garden");
    let mut juliet = juliet(&nodes, to);
    juliet.read_until("from='romeo@localhost/garden'");
    romeo.read_until("from='juliet@localhost/balcony'");
    for number in 1..=3 {
        send_numbered(&mut juliet, "romeo@localhost", number);
    }
    romeo.read_until("word 3.");
    // the client has received only the first message; the other two were in transit
    romeo.handled -= 2;
    romeo.raw = Raw::plain(&nodes.list[from]);
    send_numbered(&mut juliet, "romeo@localhost/garden", 4);
    send_numbered(&mut juliet, "romeo@localhost", 5);
    juliet.send(
        b"<iq type='get' id='q' to='romeo@localhost/garden'><ping xmlns='urn:xmpp:ping'/></iq>",
    );
    let resumed = romeo.resume(&nodes, to);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    assert_eq!(attribute(&resumed, "previd"), romeo.id);
    assert_eq!(attribute(&resumed, " h"), "1", "the server has handled the client's presence");
    romeo.read_until("word 5.");
    if !romeo.received.contains("id='q'") {
        romeo.read_until("id='q'");
    }
    assert_eq!(message_numbers(&romeo.received), [2, 3, 4, 5]);
    // the session is the same for contacts
    romeo.raw.send(b"<iq type='result' id='q' to='juliet@localhost/balcony'/>");
    let received = juliet.read_until("id='q'");
    assert!(!received.contains("<presence") && !received.contains("type='error'"), "{received}");
    // the session can be resumed again, with the same id
    romeo.acknowledge();
    let again = romeo.resume(&nodes, from);
    assert!(again.starts_with("<resumed"), "{again}");
    assert_eq!(attribute(&again, " h"), "2");
}

#[test]
fn resumes_on_the_same_node() {
    simulated!();
    check_resumption(0, 0);
}

#[test]
fn resumes_on_another_node() {
    simulated!();
    check_resumption(0, 1);
}

#[test]
fn messages_for_a_disconnected_client_survive_its_node() {
    simulated!();
    let mut nodes = start(3, "acknowledgement_timeout = \"3s\"");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    let mut juliet = juliet(&nodes, 1);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    romeo.read_until("word 1.");
    romeo.acknowledge();
    // the client stops answering, but its connection stays open
    send_numbered(&mut juliet, "romeo@localhost", 2);
    let stored = |nodes: &Nodes| {
        let lines = nodes.list[2].jabiru(&["offline", "romeo@localhost"], "");
        lines.matches("juliet@localhost").count()
    };
    wait_for("the unacknowledged message is stored", || stored(&nodes) == 1);
    send_numbered(&mut juliet, "romeo@localhost", 3);
    wait_for("the next message is stored", || stored(&nodes) == 2);
    nodes.list[0].kill();
    let resumed = romeo.resume(&nodes, 2);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    romeo.read_until("word 3.");
    let received = romeo.received;
    assert_eq!(message_numbers(&received), [2, 3]);
}

#[test]
fn expired_session_loses_and_duplicates_nothing() {
    simulated!();
    let nodes = start(1, "resume_time_max = \"1s\"");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    let mut juliet = juliet(&nodes, 0);
    juliet.read_until("from='romeo@localhost/garden'");
    send_numbered(&mut juliet, "romeo@localhost", 1);
    romeo.read_until("word 1.");
    romeo.raw = Raw::plain(&nodes.list[0]);
    juliet.read_until("type='unavailable'");
    let failed = romeo.resume(&nodes, 0);
    assert!(failed.starts_with("<failed"), "{failed}");
    let mut romeo = ResumableClient::online(&nodes, 0, "street");
    if !romeo.received.contains("word 1.") {
        romeo.read_until("word 1.");
    }
    send_numbered(&mut juliet, "romeo@localhost", 2);
    romeo.read_until("word 2.");
    assert_eq!(message_numbers(&romeo.received), [1, 2]);
}

#[test]
fn client_that_has_missed_a_temporary_error_is_told_no_count() {
    simulated!();
    let nodes = start_with(1, "", "[session_manager]\noffline_messages_max = 2");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    for number in 1..=3 {
        send_numbered(&mut romeo.raw, "juliet@localhost", number);
    }
    romeo.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    // the client does not count what it reads here, as if it were lost with the connection
    let lost = romeo.raw.read_until("h='4'");
    assert!(lost.contains("type='wait'"), "{lost}");
    let _replacement = ResumableClient::online(&nodes, 0, "garden");
    romeo.raw.read_until_closed();
    let failed = romeo.resume(&nodes, 0);
    assert!(failed.starts_with("<failed") && !failed.contains(" h="), "{failed}");
}

#[test]
fn client_that_has_missed_an_error_of_another_client_is_told_its_count() {
    simulated!();
    let nodes = start(1, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    let mut juliet = juliet(&nodes, 0);
    juliet.send(
        b"<message type='error' id='own' to='romeo@localhost/garden'><error type='wait'>\
          <internal-server-error xmlns='urn:ietf:params:xml:ns:xmpp-stanzas'/></error></message>",
    );
    // written, but lost with the connection
    romeo.raw.read_until("<error type='wait'");
    let _replacement = ResumableClient::online(&nodes, 0, "garden");
    romeo.raw.read_until_closed();
    let failed = romeo.resume(&nodes, 0);
    assert!(failed.starts_with("<failed") && failed.contains(" h='1'"), "{failed}");
}

/// The other occupants must not be told that the client was removed (status 333) because of the room's
/// messages that it has not acknowledged.
#[test]
fn expired_session_leaves_its_room_without_an_error() {
    simulated!();
    const ROOM: &str = "hall@conference.localhost";
    let nodes = start(1, "resume_time_max = \"1s\"");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    let mut juliet = juliet(&nodes, 0);
    let enter = |nick: &str| {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        format!("<presence to='{ROOM}/{nick}'>{x}</presence>")
    };
    juliet.send(enter("Juliet").as_bytes());
    juliet.read_until("<subject");
    // others can enter once the new room is configured
    let form = "<x xmlns='jabber:x:data' type='submit'/>";
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    juliet.send(format!("<iq type='set' id='open' to='{ROOM}'>{query}</iq>").as_bytes());
    juliet.read_until("id='open'");
    romeo.raw.send(enter("Romeo").as_bytes());
    romeo.read_until("<subject");
    let body = "<body>word 1.</body>";
    juliet.send(format!("<message to='{ROOM}' type='groupchat'>{body}</message>").as_bytes());
    romeo.read_until("word 1.");
    romeo.raw = Raw::plain(&nodes.list[0]);
    let left = format!("from='{ROOM}/Romeo' to='juliet@localhost/balcony' type='unavailable'");
    let received = juliet.read_until(&left);
    let (_, rest) = received.split_once(&left).expect("the stream is open");
    let presence = juliet.read_more_until(rest.to_owned(), "</presence>");
    assert!(!presence.contains("code='333'"), "{presence}");
}

#[test]
fn both_devices_receive_all_messages_when_one_resumes() {
    simulated!();
    let nodes = start(1, "");
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    let mut desk = ResumableClient::online(&nodes, 0, "desk");
    phone.read_until("from='romeo@localhost/desk'");
    let mut juliet = juliet(&nodes, 0);
    phone.raw = Raw::plain(&nodes.list[0]);
    wait_for("the session is listed as away", || {
        nodes.list[0].jabiru(&["sessions"], "").contains("away")
    });
    for number in 1..=3 {
        send_numbered(&mut juliet, "romeo@localhost", number);
    }
    desk.read_until("word 3.");
    let resumed = phone.resume(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    phone.read_until("word 3.");
    assert_eq!(
        (message_numbers(&desk.received), message_numbers(&phone.received)),
        (vec![1, 2, 3], vec![1, 2, 3])
    );
}

#[test]
fn only_the_owner_resumes_a_connected_session() {
    simulated!();
    let nodes = start(2, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    let mut other_user = Raw::direct(&nodes.list[1]);
    other_user.authenticate("juliet", "jul13t");
    let resume = format!("<resume xmlns='{SM}' h='0' previd='{}'/>", romeo.id);
    other_user.send(resume.as_bytes());
    assert!(other_user.read_until("</failed>").contains("<item-not-found"));
    let id = romeo.id.clone();
    let mut old = std::mem::replace(&mut romeo.raw, Raw::plain(&nodes.list[0]));
    romeo.id = id;
    let resumed = romeo.resume(&nodes, 1);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    assert!(old.read_until_closed().contains("<conflict"), "the old stream is closed");
}

/// A phone does not resume its session in time. The account's other client gets the messages that
/// the phone has missed, each once.
fn received_after_phone_expires(has_carbons: bool) -> String {
    let nodes = start(1, "resume_time_max = \"2s\"");
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    let mut desk = ResumableClient::online(&nodes, 0, "desk");
    if has_carbons {
        desk.raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
        desk.read_until("id='c'");
    }
    let mut juliet = juliet(&nodes, 0);
    juliet.read_until("from='romeo@localhost/phone'");
    phone.read_until("from='juliet@localhost/balcony'");
    phone.acknowledge();
    phone.raw = Raw::plain(&nodes.list[0]);
    send_numbered(&mut juliet, "romeo@localhost/phone", 1);
    juliet.read_until("type='unavailable'");
    send_numbered(&mut juliet, "romeo@localhost", 2);
    desk.read_until("word 2.");
    assert_eq!(message_numbers(&desk.received), [1, 2], "{}", desk.received);
    desk.received
}

#[test]
fn messages_of_an_expired_session_go_to_another_device() {
    simulated!();
    assert!(received_after_phone_expires(false).contains("<delay"));
}

#[test]
fn messages_of_an_expired_session_are_not_repeated_after_carbons() {
    simulated!();
    assert!(!received_after_phone_expires(true).contains("<delay"));
}

/// A phone logs out without acknowledging its messages, so they go to the account's other client. That
/// client has acknowledged a carbon copy of the first text, and has one of a receipt. So it must get only the
/// second text.
fn check_logout_after_carbons(node_count: usize) {
    let nodes = start(node_count, "");
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    let mut desk = ResumableClient::online(&nodes, node_count - 1, "desk");
    desk.raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
    desk.read_until("id='c'");
    let mut juliet = juliet(&nodes, 0);
    juliet.read_until("from='romeo@localhost/phone'");
    send_numbered(&mut juliet, "romeo@localhost/phone", 1);
    desk.read_until("word 1.");
    // the message within the carbon copy is not a stanza of its own
    desk.handled -= 1;
    desk.acknowledge();
    desk.raw.send(b"<iq type='get' id='acknowledged'><ping xmlns='urn:xmpp:ping'/></iq>");
    desk.read_until("id='acknowledged'");
    juliet.send(
        b"<message to='romeo@localhost/phone' type='chat' id='r'>\
          <received xmlns='urn:xmpp:receipts' id='of-romeo'/></message>\
          <message to='romeo@localhost/phone' type='chat' id='m2'><body>word 2.</body>\
          <no-copy xmlns='urn:xmpp:hints'/></message>",
    );
    desk.read_until("of-romeo");
    phone.read_until("word 2.");
    phone.raw.send(b"</stream:stream>");
    phone.raw.read_until_closed();
    desk.read_until("word 2.");
    assert_eq!(message_numbers(&desk.received), [1, 2], "{}", desk.received);
    assert_eq!(desk.received.matches("of-romeo").count(), 1, "{}", desk.received);
}

#[test]
fn messages_of_a_closed_session_are_not_repeated_after_carbons() {
    simulated!();
    check_logout_after_carbons(1);
}

#[test]
fn messages_of_a_closed_session_are_not_repeated_after_carbons_at_another_node() {
    simulated!();
    check_logout_after_carbons(2);
}

#[test]
fn invalid_requests_are_refused() {
    simulated!();
    let nodes = start(1, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    romeo.raw.send(format!("<enable xmlns='{SM}'/>").as_bytes());
    let end = romeo.raw.read_until_closed();
    assert!(end.contains("<unexpected-request") && end.contains("<policy-violation"), "{end}");
    let mut romeo = ResumableClient::online(&nodes, 0, "orchard");
    romeo.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    assert_eq!(attribute(&romeo.raw.read_until("/>"), " h"), "1");
    romeo.raw.send(format!("<a xmlns='{SM}' h='1000'/>").as_bytes());
    let end = romeo.raw.read_until_closed();
    assert!(end.contains("<undefined-condition"), "{end}");
    assert!(end.contains(&format!("<handled-count-too-high xmlns='{SM}' h='1000' send-")), "{end}");
    let mut early = Raw::direct(&nodes.list[0]);
    early.authenticate("romeo", "r0m30");
    early.send(format!("<enable xmlns='{SM}'/>").as_bytes());
    assert!(early.read_until("</failed>").contains("<unexpected-request"));
}

/// Waits until the server has acknowledged `h` stanzas.
fn wait_for_ack(raw: &mut Raw, h: usize) {
    raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    let received = raw.read_until(&format!("h='{h}'"));
    assert!(received.contains(&format!("h='{h}'")), "the stream has ended: {received}");
}

#[test]
fn each_request_for_an_acknowledgement_gets_an_answer() {
    simulated!();
    let nodes = start(2, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    let request = format!("<r xmlns='{SM}'/>");
    let message = "<message to='juliet@localhost' type='chat'><body>x</body></message>";
    for (h, count) in [(2, 2), (3, 200)] {
        romeo.raw.send(format!("{message}{}", request.repeat(count)).as_bytes());
        let mut received = romeo.raw.read_until(&format!("h='{h}'"));
        while received.matches("<a ").count() < count {
            received += &romeo.raw.read_until("/>");
        }
        assert_eq!(received.matches("<a ").count(), count, "{received}");
    }
}

#[test]
fn stream_management_before_the_login_fails_and_the_stream_goes_on() {
    simulated!();
    let nodes = start(1, "");
    let mut raw = Raw::direct(&nodes.list[0]);
    raw.send(crate::support::raw::HEADER.as_bytes());
    raw.read_until("</stream:features>");
    for element in ["enable", "resume previd='x' h='0'"] {
        raw.send(format!("<{element} xmlns='{SM}'/>").as_bytes());
        let answer = raw.read_until("</failed>");
        assert!(answer.contains("<unexpected-request"), "{answer}");
    }
    raw.send(b"<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>AGp1bGlldABqdWwxM3Q=</auth>");
    assert!(raw.read_until("<success").contains("<success"));
}

/// A message that was acknowledged to its sender survives the node of sender and recipient.
fn check_acknowledged_message_survives(at: [usize; 2]) {
    // the server must not time out romeo's connection
    let mut nodes = start(3, "acknowledgement_timeout = \"5m\"");
    let mut romeo = ResumableClient::online(&nodes, at[0], "garden");
    let mut juliet = Raw::direct(&nodes.list[at[1]]);
    juliet.bind("juliet", "jul13t", "balcony");
    juliet.send(format!("<enable xmlns='{SM}'/>").as_bytes());
    juliet.read_until("/>");
    send_numbered(&mut juliet, "romeo@localhost", 1);
    romeo.read_until("word 1.");
    romeo.acknowledge();
    // when this is acknowledged, the copy of his session has his acknowledgement too
    romeo.raw.send(b"<iq type='result' id='none' to='localhost'/>");
    wait_for_ack(&mut romeo.raw, 2);
    wait_for_ack(&mut juliet, 1);
    // romeo stops answering: his connection stays open, and he does not acknowledge the message
    send_numbered(&mut juliet, "romeo@localhost", 2);
    wait_for_ack(&mut juliet, 2);
    nodes.list[at[0]].kill();
    let mut romeo = Raw::direct(&nodes.list[2]);
    romeo.bind("romeo", "r0m30", "street");
    romeo.send(b"<presence/>");
    assert_eq!(message_numbers(&romeo.read_until("word 2.")), [2]);
}

#[test]
fn acknowledged_message_survives_the_node_of_both_clients() {
    simulated!();
    check_acknowledged_message_survives([0, 0]);
}

#[test]
fn acknowledged_message_survives_the_node_of_its_recipient() {
    simulated!();
    check_acknowledged_message_survives([0, 1]);
}
