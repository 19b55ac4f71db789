//! The count that a client is told never goes back. A node that cannot be sure of it refuses the resumption.

use std::thread::sleep;

use jabiru::cluster::members::home_node::home_node;
use jabiru_simulator::{seed, simulated};

use super::interrupted_work::{GAP, cut_off, device, send_words};
use super::net::TestNetwork;
use super::session_copies::{FILLER, resume, start_in_backup_order};
use crate::support::raw::Raw;
use crate::support::resumption::{
    ResumableClient, SM, attribute, juliet, message_numbers, send_numbered,
};
use crate::support::{Nodes, wait_for};

const JULIET: &str = "juliet@localhost/balcony";

/// A phone at the first node, whose backup node is the second. It has sent four stanzas, and has
/// acknowledged all that it has got.
fn start_with_idle_phone() -> (TestNetwork, Nodes, [usize; 3], ResumableClient) {
    let (hosts, nodes, places) = start_in_backup_order();
    let mut phone = device(&nodes, places[0], "phone");
    phone.raw.send(b"<iq type='get' id='last' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    phone.read_until("id='last'");
    phone.acknowledge();
    sleep(GAP);
    (hosts, nodes, places, phone)
}

/// Asks to resume, and counts none of the stanzas that follow the answer. Returns the name of the answer
/// and its count, such as `resumed 4`.
fn ask_briefly(client: &mut ResumableClient, nodes: &Nodes, at: usize) -> String {
    let handled = client.handled;
    let answer = client.resume(nodes, at);
    client.handled = handled;
    let name = if answer.starts_with("<resumed") { "resumed" } else { "failed" };
    if answer.contains(" h=") {
        format!("{name} {}", attribute(&answer, " h"))
    } else {
        name.to_owned()
    }
}

fn wait_for_adoption(nodes: &Nodes, at: usize) {
    wait_for("it is adopted", || nodes.list[at].log().contains("adopted sessions"));
}

/// Sends the phone's fifth stanza, and waits for its acknowledgement.
fn raise_count(phone: &mut ResumableClient) {
    phone.raw.send(&[FILLER, format!("<r xmlns='{SM}'/>").as_bytes()].concat());
    phone.read_until("h='5'");
}

/// The resets look like those of a killed process. Odd seeds put the firewall around the backup node.
#[test]
fn count_does_not_go_back_behind_a_firewall_that_answers_with_resets() {
    simulated!(0..4);
    let (hosts, mut nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    let (alone, others) =
        if seed() % 2 == 1 { (backup, [own, third]) } else { (own, [backup, third]) };
    for other in others {
        hosts.reject(alone, other);
        hosts.reject(other, alone);
    }
    wait_for_adoption(&nodes, backup);
    raise_count(&mut phone);
    nodes.list[own].lose_power();
    assert_eq!(ask_briefly(&mut phone, &nodes, backup), "failed");
}

#[test]
fn count_does_not_go_back_if_a_stream_has_moved_before_its_copy_was_missed() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    cut_off(&hosts, backup, &[own, third]);
    sleep(GAP);
    resume(&mut phone, &nodes, third);
    raise_count(&mut phone);
    wait_for_adoption(&nodes, backup);
    assert_eq!(ask_briefly(&mut phone, &nodes, backup), "failed");
}

#[test]
fn count_does_not_go_back_if_a_stanza_is_sent_before_the_backup_node_is_missed() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    cut_off(&hosts, backup, &[own, third]);
    raise_count(&mut phone);
    wait_for_adoption(&nodes, backup);
    assert_eq!(ask_briefly(&mut phone, &nodes, backup), "failed");
}

/// The phone's node still gets gossip from the others, so it needs longer to give its backup node up.
#[test]
fn count_does_not_go_back_if_the_backup_node_is_missed_late() {
    simulated!(0..4);
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    hosts.cut(own, backup);
    hosts.cut(own, third);
    phone.raw.send(FILLER);
    assert_eq!(ask_briefly(&mut phone, &nodes, own), "failed 5");
}

/// The backup node does not learn that the server has ended the stream, and adopts the session.
#[test]
fn count_does_not_go_back_if_the_stream_ends_before_the_backup_node_is_missed() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    cut_off(&hosts, backup, &[own, third]);
    phone.raw.send(&[FILLER, format!("<r xmlns='{SM}'/><unknown/>").as_bytes()].concat());
    phone.read_until("</stream:stream>");
    assert!(!phone.received.contains("h='5'"), "{}", phone.received);
    wait_for_adoption(&nodes, backup);
    assert_eq!(ask_briefly(&mut phone, &nodes, backup), "resumed 4");
}

/// A stanza before `<enabled/>` would make aioxmpp count more than the server.
#[test]
fn marker_does_not_follow_a_client_into_its_next_stream() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    let mut juliet = juliet(&nodes, own);
    cut_off(&hosts, backup, &[own, third]);
    phone.read_until("id='backup'");
    send_numbered(&mut juliet, "romeo@localhost/phone", 1);
    phone.read_until("word 1.");
    let mut next = Raw::direct(&nodes.list[own]);
    next.authenticate("romeo", "r0m30");
    let bind = "<bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>phone</resource></bind>";
    next.send(format!("<iq type='set' id='bind'>{bind}</iq><presence/>").as_bytes());
    let received = next.read_until("word 1.");
    assert!(received.contains("word 1.") && !received.contains("id='backup'"), "{received}");
}

#[test]
fn client_that_has_sent_nothing_is_told_the_same_count_on_both_sides() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    cut_off(&hosts, backup, &[own, third]);
    wait_for_adoption(&nodes, backup);
    for at in [third, backup, own, backup] {
        assert_eq!(ask_briefly(&mut phone, &nodes, at), "resumed 4");
    }
}

/// The seed chooses whether the phone asks before the loss of its backup node is noticed, or after.
#[test]
fn client_is_refused_with_its_count_if_the_silent_backup_node_may_have_a_lower_one() {
    simulated!(0..2);
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    cut_off(&hosts, backup, &[own, third]);
    phone.raw.send(FILLER);
    sleep(if seed() % 2 == 1 { 10 * GAP } else { GAP });
    assert_eq!(ask_briefly(&mut phone, &nodes, third), "failed 5");
}

#[test]
fn refused_client_gets_its_messages_at_once_under_a_new_resource() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    let mut juliet = juliet(&nodes, own);
    send_numbered(&mut juliet, "romeo@localhost/phone", 1);
    // written, but lost with the connection
    phone.raw.read_until("word 1.");
    cut_off(&hosts, backup, &[own, third]);
    phone.raw.send(FILLER);
    nodes.wait_until_those_agree(&[own, third]);
    for at in [third, own] {
        assert_eq!(ask_briefly(&mut phone, &nodes, at), "failed 5");
    }
    // a client that has received more may have been told a higher count by the silent node
    phone.handled += 2;
    assert_eq!(ask_briefly(&mut phone, &nodes, third), "failed");
    let mut phone = ResumableClient::online(&nodes, third, "other");
    phone.read_until("word 1.");
    send_numbered(&mut juliet, "romeo@localhost/phone", 2);
    phone.read_until("word 2.");
}

#[test]
fn client_that_has_missed_a_temporary_error_is_told_no_count_during_a_fork() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    let mut juliet = juliet(&nodes, own);
    let (room, muc) = ("hall@conference.localhost", "http://jabber.org/protocol/muc");
    let enter = |nick: &str| format!("<presence to='{room}/{nick}'><x xmlns='{muc}'/></presence>");
    juliet.send(enter("Juliet").as_bytes());
    juliet.read_until("<subject");
    let field = "<field var='muc#roomconfig_slow_mode_duration'><value>600</value></field>";
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
    let query = format!("<query xmlns='{muc}#owner'>{form}</query>");
    juliet.send(format!("<iq type='set' id='slow' to='{room}'>{query}</iq>").as_bytes());
    juliet.read_until("id='slow'");
    phone.raw.send(enter("Romeo").as_bytes());
    phone.raw.read_until("<subject");
    send_words(&mut phone.raw, (room, "groupchat"), 1..=2, GAP);
    // written, but lost with the connection
    phone.raw.read_until("<error type='wait'");
    cut_off(&hosts, backup, &[own, third]);
    phone.raw.send(FILLER);
    nodes.wait_until_those_agree(&[own, third]);
    for at in [third, own] {
        assert_eq!(ask_briefly(&mut phone, &nodes, at), "failed");
    }
}

/// Juliet's room does not have the phone, so it refuses the phone's fifth stanza. With even seeds, the error
/// waits in the queue when the session ends. With odd seeds, it comes afterwards, because the room's node
/// stands still.
#[test]
fn refusal_does_not_confirm_a_message_that_a_room_has_refused() {
    simulated!(0..4);
    let (_hosts, nodes, [own, _, third], mut phone) = start_with_idle_phone();
    let names = Vec::from_iter(nodes.list.iter().map(|node| node.name.parse().expect("a name")));
    let mut rooms = (0..).map(|number| format!("hall{number}@conference.localhost"));
    let is_at_third = |room: &String| home_node(room.as_bytes(), &names) == Some(&names[third]);
    let room = rooms.find(is_at_third).expect("there are enough names");
    let mut juliet = juliet(&nodes, own);
    let muc = "<x xmlns='http://jabber.org/protocol/muc'/>";
    juliet.send(format!("<presence to='{room}/Juliet'>{muc}</presence>").as_bytes());
    juliet.read_until("<subject");
    let comes_late = seed() % 2 == 1;
    if comes_late {
        nodes.list[third].signal("-STOP");
    }
    send_words(&mut phone.raw, (&room, "groupchat"), 1..=1, GAP / 3);
    phone.raw.send(b"<unknown/>");
    let received = phone.raw.read_until("</stream:stream>");
    assert_eq!(received.contains("<not-acceptable"), !comes_late, "{received}");
    nodes.list[third].signal("-CONT");
    sleep(GAP);
    assert_eq!(
        ask_briefly(&mut phone, &nodes, own),
        if comes_late { "failed 4" } else { "failed" }
    );
}

/// The copy on the third node counts five stanzas, and the copy on the silent backup node counts four.
#[test]
fn client_is_refused_with_its_count_if_its_node_is_lost_during_a_fork() {
    simulated!();
    let (hosts, mut nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    cut_off(&hosts, backup, &[own, third]);
    phone.raw.send(FILLER);
    sleep(10 * GAP);
    nodes.list[own].lose_power();
    sleep(10 * GAP);
    assert_eq!(ask_briefly(&mut phone, &nodes, third), "failed 5");
}

/// The phone's connection brings the server a stanza, and the phone none. Odd seeds cut off the phone's
/// first node, so the successor continues an adoption.
#[test]
fn client_is_refused_with_its_count_if_it_has_written_after_a_resumption_without_reading() {
    simulated!(0..2);
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    let (alone, other) = if seed() % 2 == 1 { (own, backup) } else { (backup, own) };
    cut_off(&hosts, alone, &[other, third]);
    sleep(10 * GAP);
    assert_eq!(ask_briefly(&mut phone, &nodes, third), "resumed 4");
    phone.raw.send(FILLER);
    sleep(GAP);
    assert_eq!(ask_briefly(&mut phone, &nodes, third), "failed 5");
}

#[test]
fn count_does_not_go_back_if_the_backup_node_has_told_one_that_it_could_not_confirm() {
    simulated!(0..2);
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    let mut juliet = juliet(&nodes, own);
    juliet.read_until("<presence");
    // the copy counts a further stanza, and its confirmation is lost
    hosts.cut(backup, own);
    hosts.cut(backup, third);
    phone.raw.send(FILLER);
    sleep(GAP);
    cut_off(&hosts, backup, &[own, third]);
    send_numbered(&mut phone.raw, JULIET, 1);
    juliet.read_until("word 1.");
    sleep(10 * GAP);
    assert_eq!(ask_briefly(&mut phone, &nodes, backup), "resumed 5");
    assert_eq!(ask_briefly(&mut phone, &nodes, [own, third][seed() as usize % 2]), "failed 6");
}

/// The phone has gone on at the backup node. Its first session expires on the other side.
#[test]
fn refusal_has_no_count_if_a_silent_node_may_have_told_a_higher_one() {
    simulated!();
    let (hosts, nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    cut_off(&hosts, backup, &[own, third]);
    wait_for_adoption(&nodes, backup);
    resume(&mut phone, &nodes, backup);
    raise_count(&mut phone);
    nodes.list[own].jabiru(&["kick", "romeo@localhost"], "");
    wait_for("the first session has ended", || nodes.list[own].sessions().is_empty());
    assert_eq!(ask_briefly(&mut phone, &nodes, own), "failed");
}

/// Simple clients use an `id` again, and do not send again what was not counted.
#[test]
fn new_message_comes_if_it_has_the_id_and_the_number_of_an_uncounted_one() {
    simulated!();
    let message = |number: usize| {
        format!("<message to='{JULIET}' type='chat' id='1'><body>word {number}.</body></message>")
    };
    let (hosts, mut nodes, [own, backup, third], mut phone) = start_with_idle_phone();
    let mut juliet = juliet(&nodes, third);
    juliet.read_until("<presence");
    sleep(GAP);
    // the copy does not learn of the first message
    hosts.cut(own, backup);
    phone.raw.send(message(1).as_bytes());
    let received = juliet.read_until("word 1.");
    nodes.list[own].lose_power();
    assert_eq!(ask_briefly(&mut phone, &nodes, backup), "resumed 4");
    phone.raw.send(message(2).as_bytes());
    send_numbered(&mut phone.raw, JULIET, 3);
    assert_eq!(message_numbers(&juliet.read_more_until(received, "word 3.")), [1, 2, 3]);
}
