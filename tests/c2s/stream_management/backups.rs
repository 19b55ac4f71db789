//! A resumable session outlives its node: the backup node adopts it after a kill, and `stop`,
//! `drain` and `leave` hand it over.

use std::thread::sleep;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::cluster::members::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru::sasl::hash::HashFunction;
use jabiru_simulator::{network, seed, simulated};

use super::{start, start_on_three_hosts, start_with, wait_for_ack};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::resumption::{
    ResumableClient, SM, attribute, juliet, message_numbers, send_numbered,
};
use crate::support::{Node, Nodes, wait_for};

const COPIES: &str = "jabiru_session_manager_copies";
const ROOM: &str = "hall@conference.localhost";

pub(super) fn enter(nick: &str) -> String {
    format!("<presence to='{ROOM}/{nick}'><x xmlns='http://jabber.org/protocol/muc'/></presence>")
}

pub(super) fn say(from: &mut Raw, number: usize) {
    let body = format!("<body>word {number}.</body>");
    from.send(format!("<message to='{ROOM}' type='groupchat'>{body}</message>").as_bytes());
}

/// Romeo at the first node and Juliet at the last one, both in a room. Romeo has sent two stanzas.
pub(super) fn meet(nodes: &Nodes) -> (ResumableClient, Raw) {
    let mut romeo = ResumableClient::online(nodes, 0, "garden");
    let mut juliet = juliet(nodes, nodes.list.len() - 1);
    juliet.read_until("from='romeo@localhost/garden'");
    juliet.send(enter("Juliet").as_bytes());
    juliet.read_until("<subject");
    let form = "<x xmlns='jabber:x:data' type='submit'/>";
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    juliet.send(format!("<iq type='set' id='open' to='{ROOM}'>{query}</iq>").as_bytes());
    juliet.read_until("id='open'");
    romeo.raw.send(enter("Romeo").as_bytes());
    romeo.read_until("<subject");
    romeo.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    romeo.read_until("h='2'");
    (romeo, juliet)
}

#[track_caller]
pub(super) fn resume(romeo: &mut ResumableClient, nodes: &Nodes, at: usize) -> String {
    let resumed = romeo.resume(nodes, at);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    resumed
}

/// Romeo is still in the room, and Juliet has not seen him leave.
#[track_caller]
pub(super) fn check_nobody_noticed(romeo: &mut ResumableClient, juliet: &mut Raw) {
    say(&mut romeo.raw, 99);
    let received = juliet.read_until("word 99.");
    assert!(!received.contains("unavailable") && !received.contains("type='error'"), "{received}");
    romeo.read_until("word 99.");
}

/// Romeo's node ends by `end`, with a message in transit. Further messages are sent after that.
fn check_session_outlives(end: impl FnOnce(&mut Nodes)) {
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    send_numbered(&mut juliet, "romeo@localhost", 2);
    romeo.read_until("word 2.");
    romeo.handled -= 1;
    // this acknowledgement shows that the copy has both messages; otherwise both may come again
    romeo.raw.send(b"<iq type='result' id='none' to='localhost'/>");
    wait_for_ack(&mut romeo.raw, 3);
    end(&mut nodes);
    send_numbered(&mut juliet, "romeo@localhost", 3);
    send_numbered(&mut juliet, "romeo@localhost/garden", 4);
    say(&mut juliet, 5);
    assert_eq!(attribute(&resume(&mut romeo, &nodes, 1), " h"), "3");
    for number in 2..=5 {
        romeo.read_until(&format!("word {number}."));
    }
    check_nobody_noticed(&mut romeo, &mut juliet);
    let mut numbers = message_numbers(&romeo.received);
    // the room's messages have no order in relation to the others
    numbers.retain(|number| *number != 5);
    assert_eq!(numbers, [2, 3, 4, 99]);
    assert_eq!(romeo.received.matches("word 5.").count(), 1);
}

#[test]
fn session_outlives_a_kill() {
    simulated!();
    check_session_outlives(|nodes| nodes.list[0].kill());
}

/// The seed decides whether the third node has noticed the loss when the client asks.
#[test]
fn stream_is_found_by_a_node_that_lacks_its_row_before_the_backup_node_misses_its_node() {
    simulated!(0..6);
    let mut nodes = start_on_three_hosts();
    let names = Vec::from_iter(nodes.list.iter().map(|node| node.name.parse().expect("a name")));
    let home: Option<&NodeName> = home_node(b"romeo@localhost", &names);
    let backup = names.iter().position(|name| Some(name) == home).expect("a home node");
    let (own, third) = ((backup + 1) % 3, (backup + 2) % 3);
    let [own_host, backup_host, third_host] =
        [own, backup, third].map(|at| nodes.list[at].placement.host);
    let (mut first, mut second) = (Raw::direct(&nodes.list[own]), Raw::direct(&nodes.list[third]));
    second.authenticate("romeo", "r0m30");

    network::cut(own_host, third_host);
    first.bind("romeo", "r0m30", "garden");
    first.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    let id = attribute(&first.read_until("/>"), " id");
    // virtual time, in which the backup node gets the row
    sleep(Duration::from_millis(30));
    network::set_delay(own_host, backup_host, Duration::from_millis(150));
    nodes.list[own].kill();
    network::reset_connections(own_host, third_host);
    network::heal(own_host, third_host);
    sleep(Duration::from_millis(seed() % 2 * 50));
    second.send(format!("<resume xmlns='{SM}' h='0' previd='{id}'/>").as_bytes());
    let answer = second.read_until("/>");
    assert!(answer.starts_with("<resumed"), "{answer}");
}

fn check_handover(command: &[&str]) {
    check_session_outlives(|nodes| {
        let output = nodes.list[0].jabiru(command, "");
        assert!(output.contains("1 session handed over"), "{output}");
    });
}

#[test]
fn stop_hands_the_session_over() {
    simulated!();
    check_handover(&["stop"]);
}

#[test]
fn drain_hands_the_session_over() {
    simulated!();
    check_handover(&["drain", "--deadline", "0s"]);
}

#[test]
fn leave_hands_the_session_over() {
    simulated!();
    check_handover(&["leave"]);
}

/// Gajim and Smack forget their session and its unacknowledged stanzas when a stream ends.
#[test]
fn stream_of_a_session_that_is_handed_over_does_not_end() {
    simulated!();
    let mut nodes = start(2, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    nodes.list[0].stop();
    let last = romeo.raw.read_until_closed();
    assert!(!last.contains("stream:"), "{last}");
    resume(&mut romeo, &nodes, 1);
}

#[test]
fn drain_redirects_only_clients_that_want_a_new_session() {
    simulated!();
    let mut nodes = start(2, "public_address = \"other.example.org\"");
    let (mut romeo, mut juliet) = meet(&nodes);
    nodes.list[0].jabiru(&["drain", "--deadline", "6s"], "");
    let last = romeo.raw.read_until_closed();
    assert!(!last.contains("stream:"), "{last}");
    // the client tries the same address again
    resume(&mut romeo, &nodes, 0);
    let mut new = Raw::direct(&nodes.list[0]);
    new.authenticate("romeo", "r0m30");
    new.send(b"<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>");
    let refusal = new.read_until_closed();
    assert!(refusal.contains(">other.example.org</see-other-host>"), "{refusal}");
    // virtual time, in which the drain looks at the sessions twice
    std::thread::sleep(std::time::Duration::from_secs(5));
    say(&mut romeo.raw, 1);
    romeo.read_until("word 1.");
    nodes.list[0].stop();
    resume(&mut romeo, &nodes, 1);
    check_nobody_noticed(&mut romeo, &mut juliet);
}

/// Monal and Gajim add a `<delay/>` to what they send again.
#[test]
fn message_that_is_sent_again_with_a_delay_is_recognised() {
    simulated!();
    let mut nodes = start_with(2, "", "[archive]\nenabled = true\n");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    let mut juliet = juliet(&nodes, 1);
    // she acknowledges nothing, so the message is not safe before its archives have it
    juliet.send(format!("<enable xmlns='{SM}'/>").as_bytes());
    juliet.read_until("<enabled");
    send_numbered(&mut romeo.raw, "juliet@localhost", 1);
    let received = juliet.read_until("word 1.");
    nodes.list[0].kill();
    if attribute(&resume(&mut romeo, &nodes, 1), " h") == "1" {
        let delay = "<delay xmlns='urn:xmpp:delay' stamp='2026-01-01T00:00:00Z'/>";
        let start = "<message id='m1' type='chat' to='juliet@localhost'>";
        romeo.raw.send(format!("{start}<body>word 1.</body>{delay}</message>").as_bytes());
    }
    send_numbered(&mut romeo.raw, "juliet@localhost", 2);
    assert_eq!(message_numbers(&juliet.read_more_until(received, "word 2.")), [1, 2]);
}

#[test]
fn session_stays_in_its_room_when_its_former_node_is_killed() {
    simulated!();
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    resume(&mut romeo, &nodes, 1);
    nodes.list[0].kill();
    check_nobody_noticed(&mut romeo, &mut juliet);
}

#[test]
fn session_outlives_one_node_after_the_other() {
    simulated!();
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    nodes.list[0].kill();
    resume(&mut romeo, &nodes, 1);
    say(&mut romeo.raw, 1);
    romeo.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    romeo.read_until("h='3'");
    nodes.list[1].kill();
    assert_eq!(attribute(&resume(&mut romeo, &nodes, 2), " h"), "3");
    check_nobody_noticed(&mut romeo, &mut juliet);
}

#[test]
fn session_gets_another_backup_node() {
    simulated!();
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    let has_copy = |nodes: &Nodes, at: usize| nodes.list[at].metric(COPIES) > 0.0;
    wait_for("a node has the copy", || has_copy(&nodes, 1) || has_copy(&nodes, 2));
    let (backup, other) = if has_copy(&nodes, 1) { (1, 2) } else { (2, 1) };
    nodes.list[backup].kill();
    wait_for("the other node has a copy", || has_copy(&nodes, other));
    nodes.list[0].kill();
    assert_eq!(attribute(&resume(&mut romeo, &nodes, other), " h"), "1");
}

#[test]
fn session_stays_ended_when_its_former_node_is_killed() {
    simulated!(0..12);
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    resume(&mut romeo, &nodes, 2);
    nodes.list[0].kill();
    romeo.raw.send(b"</stream:stream>");
    romeo.raw.read_until_closed();
    nodes.wait_until_those_agree(&[1, 2]);
    wait_for("no session is left", || nodes.list[1].sessions().is_empty());
}

/// Romeo's phone and desktop computer, both at the first node and with carbons.
pub(super) fn two_devices(nodes: &Nodes) -> [ResumableClient; 2] {
    ["phone", "desk"].map(|name| {
        let mut device = ResumableClient::online(nodes, 0, name);
        let enable = "<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>";
        device.raw.send(format!("{enable}<r xmlns='{SM}'/>").as_bytes());
        device.read_until("id='c'");
        device.read_until("h='2'");
        device
    })
}

/// Waits until both devices are away, and lets `juliet` leave a message for them.
pub(super) fn store_for_two_devices(node: &Node, juliet: &mut Raw) {
    wait_for("both are away", || node.jabiru(&["sessions"], "").matches("away").count() == 2);
    send_numbered(juliet, "romeo@localhost", 1);
    let stored = || node.jabiru(&["offline", "romeo@localhost"], "");
    wait_for("it is stored", || stored().contains("juliet@localhost"));
}

#[test]
fn stored_message_reaches_both_devices_when_they_resume() {
    simulated!();
    let nodes = start(2, "");
    let mut devices = two_devices(&nodes);
    devices.iter_mut().for_each(|device| device.raw = Raw::plain(&nodes.list[0]));
    store_for_two_devices(&nodes.list[0], &mut juliet(&nodes, 0));
    for device in &mut devices {
        device.raw = Raw::direct(&nodes.list[0]);
        device.raw.authenticate("romeo", "r0m30");
    }
    // the other node hears of both resumptions at once
    nodes.list[1].signal("-STOP");
    for ResumableClient { raw, id, handled, received } in &mut devices {
        raw.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
        *received = raw.read_until("<resumed");
    }
    nodes.list[1].signal("-CONT");
    for device in &mut devices {
        device.read_until("word 1.");
        assert_eq!(message_numbers(&device.received), [1]);
    }
}

#[test]
fn carbons_and_client_state_outlive_a_kill() {
    simulated!();
    let mut nodes = start(2, "");
    let mut juliet = juliet(&nodes, 1);
    let [mut phone, mut desk] = two_devices(&nodes);
    phone.read_until("from='juliet@localhost/balcony'");
    let ask_for_ack = format!("<iq type='result' id='none' to='localhost'/><r xmlns='{SM}'/>");
    phone.raw.send(format!("<inactive xmlns='urn:xmpp:csi:0'/>{ask_for_ack}").as_bytes());
    phone.read_until("h='3'");
    juliet.send(b"<presence><status>deferred</status></presence>");
    desk.read_until("deferred");
    desk.raw.send(ask_for_ack.as_bytes());
    desk.read_until("h='3'");
    nodes.list[0].kill();
    resume(&mut desk, &nodes, 1);
    send_numbered(&mut desk.raw, "juliet@localhost", 1);
    resume(&mut phone, &nodes, 1);
    phone.read_until("<status>deferred</status>");
    phone.read_until("word 1.");
    assert!(phone.received.contains("<sent xmlns='urn:xmpp:carbons:2'>"), "{}", phone.received);
}

/// For the session, a room behind a component is like one on another server: it has sent it directed
/// presence, and must not take that back.
#[test]
fn room_of_another_service_keeps_its_occupant_after_a_kill() {
    simulated!();
    let config = "[component.domains.\"rooms.localhost\"]\nsecret = \"s\"\n";
    let mut nodes = start_with(2, "", config);
    let mut service = Component::online(&nodes.list[1], "rooms.localhost", "s");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    romeo.raw.send(b"<presence to='hall@rooms.localhost/Romeo'/>");
    service.read_until("hall@rooms.localhost/Romeo");
    romeo.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    romeo.read_until("h='2'");
    nodes.list[0].kill();
    let addresses = "from='hall@rooms.localhost/Nurse' to='romeo@localhost/garden'";
    service.send(&format!("<message {addresses} type='groupchat'><body>word 1.</body></message>"));
    resume(&mut romeo, &nodes, 1);
    romeo.read_until("word 1.");
    send_numbered(&mut romeo.raw, "hall@rooms.localhost/Nurse", 2);
    let received = service.read_until("word 2.");
    assert!(!received.contains("unavailable") && !received.contains("error"), "{received}");
    romeo.raw.send(b"</stream:stream>");
    service.read_until("type='unavailable'");
}

#[test]
fn interest_in_events_outlives_a_kill() {
    simulated!();
    let mut nodes = start(2, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    let hash = STANDARD.encode(HashFunction::Sha1.digest(b"client/pc//<mood+notify<"));
    let caps =
        format!("<c xmlns='http://jabber.org/protocol/caps' hash='sha-1' node='n' ver='{hash}'/>");
    romeo.raw.send(format!("<presence>{caps}</presence>").as_bytes());
    romeo.read_until("disco#info");
    let request = &romeo.received[romeo.received.rfind("<iq").expect("a request")..];
    let (id, from) = (attribute(request, " id"), attribute(request, " from"));
    let info = "<identity category='client' type='pc'/><feature var='mood+notify'/>";
    let info = format!(
        "<query xmlns='http://jabber.org/protocol/disco#info' node='n#{hash}'>{info}</query>"
    );
    romeo.raw.send(format!("<iq type='result' id='{id}' to='{from}'>{info}</iq>").as_bytes());
    let mut juliet = juliet(&nodes, 1);
    let mut publish = |mood: &str| {
        let item =
            format!("<publish node='mood'><item><mood xmlns='mood'>{mood}</mood></item></publish>");
        let pubsub = format!("<pubsub xmlns='http://jabber.org/protocol/pubsub'>{item}</pubsub>");
        juliet.send(format!("<iq type='set' id='{mood}'>{pubsub}</iq>").as_bytes());
        juliet.read_until(&format!("id='{mood}'"));
    };
    publish("calm");
    romeo.read_until(">calm<");
    romeo
        .raw
        .send(format!("<iq type='result' id='none' to='localhost'/><r xmlns='{SM}'/>").as_bytes());
    romeo.read_until("h='4'");
    nodes.list[0].kill();
    publish("anxious");
    resume(&mut romeo, &nodes, 1);
    romeo.read_until(">anxious<");
    publish("glad");
    romeo.read_until(">glad<");
}

#[test]
fn session_of_a_web_client_outlives_a_kill() {
    simulated!();
    let mut nodes = start(2, "");
    let mut romeo = Raw::web(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "garden");
    romeo.send(
        format!("<enable xmlns='{SM}' resume='true'/><presence/><r xmlns='{SM}'/>").as_bytes(),
    );
    let id = attribute(&romeo.read_until("h='1'"), " id");
    nodes.list[0].kill();
    send_numbered(&mut juliet(&nodes, 1), "romeo@localhost/garden", 1);
    let mut romeo = Raw::web(&nodes.list[1]);
    romeo.authenticate("romeo", "r0m30");
    romeo.send(format!("<resume xmlns='{SM}' h='1' previd='{id}'/>").as_bytes());
    let received = romeo.read_until("word 1.");
    assert!(received.starts_with("<resumed"), "{received}");
}

fn ask_to_resume(nodes: &Nodes, at: usize, id: &str, handled: usize) -> Raw {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.authenticate("romeo", "r0m30");
    raw.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
    raw
}

#[test]
fn bad_resumptions_leave_an_adopted_session_alone() {
    simulated!();
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    nodes.list[0].kill();
    let unknown = ask_to_resume(&nodes, 1, "unknown", 0).read_until("</failed>");
    assert!(unknown.contains("<item-not-found"), "{unknown}");
    let mut other_user = Raw::direct(&nodes.list[2]);
    other_user.authenticate("juliet", "jul13t");
    other_user.send(format!("<resume xmlns='{SM}' h='0' previd='{}'/>", romeo.id).as_bytes());
    let foreign = other_user.read_until("</failed>");
    assert!(foreign.contains("<item-not-found") && !foreign.contains(" h="), "{foreign}");
    let too_high = ask_to_resume(&nodes, 2, &romeo.id, 100_000).read_until("</failed>");
    assert!(too_high.contains("<handled-count-too-high"), "{too_high}");
    // no count of the server: the client might have gone on elsewhere, and been told a higher one
    assert!(too_high.contains(&format!("<failed xmlns='{SM}'>")), "{too_high}");
    resume(&mut romeo, &nodes, 1);
    send_numbered(&mut romeo.raw, "juliet@localhost", 1);
    romeo.raw.send(b"</stream:stream>");
    romeo.raw.read_until_closed();
    let used = ask_to_resume(&nodes, 2, &romeo.id, romeo.handled).read_until("</failed>");
    assert!(used.contains("<item-not-found") && attribute(&used, " h") == "2", "{used}");
}

/// Resumes the stream at the last two nodes at once. The winner takes the place of `romeo.raw`.
fn check_one_resumption_wins(
    nodes: &Nodes,
    romeo: &mut ResumableClient,
    juliet: &mut Raw,
    number: usize,
) {
    let mut streams = [1, 2].map(|at| {
        let mut raw = Raw::direct(&nodes.list[at]);
        raw.authenticate("romeo", "r0m30");
        raw
    });
    // without a further acknowledgement, each resumption brings all messages so far
    let resume = format!("<resume xmlns='{SM}' h='{}' previd='{}'/>", romeo.handled, romeo.id);
    streams.iter_mut().for_each(|raw| raw.send(resume.as_bytes()));
    let answers = streams.each_mut().map(|raw| raw.read_until("/>"));
    send_numbered(juliet, "romeo@localhost/garden", number);
    // the loser is refused, or is resumed and then closed in favour of the winner
    let word = format!("word {number}.");
    let read = |(mut raw, mut received): (Raw, String)| {
        let is_decided = |text: &str| text.contains("<failed") || text.contains(&word);
        while !is_decided(&received) && raw.read_more(&mut received) {}
        received.contains(&word).then(|| (raw, message_numbers(&received)))
    };
    let mut winners: Vec<_> = streams.into_iter().zip(answers).filter_map(read).collect();
    assert_eq!(winners.len(), 1);
    let (raw, numbers) = winners.remove(0);
    assert_eq!(numbers, Vec::from_iter(1..=number));
    romeo.raw = raw;
}

#[test]
fn one_of_two_resumptions_wins() {
    simulated!();
    let mut nodes = start(3, "");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    wait_for_ack(&mut romeo.raw, 1);
    nodes.list[0].kill();
    let mut juliet = juliet(&nodes, 1);
    let rounds =
        std::env::var("JABIRU_ROUNDS").map_or(8, |rounds| rounds.parse().expect("a number"));
    (1..=rounds)
        .for_each(|number| check_one_resumption_wins(&nodes, &mut romeo, &mut juliet, number));
}

#[test]
fn new_session_is_not_told_that_the_former_one_has_left_a_room() {
    simulated!();
    let nodes = start(1, "");
    let (_romeo, mut juliet) = meet(&nodes);
    let mut again = Raw::direct(&nodes.list[0]);
    again.authenticate("romeo", "r0m30");
    let bind = "<bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>garden</resource></bind>";
    again.send(format!("<iq type='set' id='b'>{bind}</iq>").as_bytes());
    juliet.read_until("role='none'");
    again.send(enter("Romeo").as_bytes());
    let received = again.read_until("<subject");
    assert!(!received.contains("type='unavailable'"), "{received}");
}

#[test]
fn resumption_at_the_same_node_waits_for_no_other_node_and_keeps_the_copy() {
    simulated!(0..3);
    let mut nodes = start(3, "");
    let (mut romeo, mut juliet) = meet(&nodes);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    romeo.read_until("word 1.");
    romeo.handled -= 1;
    let mut neighbour = Raw::direct(&nodes.list[0]);
    neighbour.bind("juliet", "jul13t", "hall");
    nodes.list[1..].iter().for_each(|node| node.signal("-STOP"));
    assert_eq!(attribute(&resume(&mut romeo, &nodes, 0), " h"), "2");
    // a successor would hold this back until all nodes have answered, or are given up
    let start = "<message to='romeo@localhost/garden' type='headline'>";
    neighbour.send(format!("{start}<body>word 2.</body></message>").as_bytes());
    romeo.read_until("word 2.");
    assert_eq!(message_numbers(&romeo.received), [1, 2]);
    assert!(!romeo.received.contains("id='backup'"), "{}", romeo.received);
    assert_eq!(nodes.list[0].metric("jabiru_cluster_nodes_gone"), 0.0);
    nodes.list[1..].iter().for_each(|node| node.signal("-CONT"));
    romeo.raw.send(b"<iq type='result' id='none' to='localhost'/>");
    wait_for_ack(&mut romeo.raw, 3);
    romeo.handled -= 1;
    nodes.list[0].kill();
    assert_eq!(attribute(&resume(&mut romeo, &nodes, 1), " h"), "3");
    check_nobody_noticed(&mut romeo, &mut juliet);
    assert_eq!(message_numbers(&romeo.received), [2, 99]);
}
