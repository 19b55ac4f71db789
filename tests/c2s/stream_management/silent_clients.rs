//! Clients that do not acknowledge stanzas, and clients that read too slowly: they lose nothing,
//! and do not delay others.

use std::time::{Duration, Instant};

use jabiru_simulator::simulated;

use super::{
    ResumableClient, SM, juliet, message_numbers, send_numbered, stanzas, start,
    start_with_home_first, wait_for_ack,
};
use crate::support::raw::Raw;
use crate::support::{Nodes, STEP_TIME_MAX, wait_for};

/// Juliet's client with stream management, so that the server acknowledges her messages.
pub(super) fn juliet_with_acks(nodes: &Nodes, at: usize) -> Raw {
    let mut juliet = Raw::direct(&nodes.list[at]);
    juliet.bind("juliet", "jul13t", "balcony");
    juliet.send(format!("<enable xmlns='{SM}'/>").as_bytes());
    juliet.read_until("/>");
    juliet
}

/// The server waits two seconds for the old connection to close. Newer messages would overtake a
/// message that waited too.
#[test]
fn new_login_gets_the_messages_of_its_dead_connection_at_once() {
    simulated!();
    let nodes = start(1, "");
    let mut dead = ResumableClient::online(&nodes, 0, "garden");
    let mut juliet = juliet(&nodes, 0);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    dead.read_until("word 1.");
    let mut romeo = ResumableClient::online(&nodes, 0, "garden");
    let logged_in = Instant::now();
    romeo.read_until("word 1.");
    assert!(logged_in.elapsed() < Duration::from_secs(1), "{:?}", logged_in.elapsed());
}

/// Logs in at this node, and reads stored messages up to this one.
fn read_stored(nodes: &Nodes, at: usize, last: usize) -> Vec<usize> {
    let mut romeo = Raw::direct(&nodes.list[at]);
    romeo.bind("romeo", "r0m30", "street");
    romeo.send(b"<presence/>");
    message_numbers(&romeo.read_until(&format!("word {last}.")))
}

#[test]
fn silent_client_does_not_delay_chat_rooms() {
    simulated!();
    const MESSAGES: usize = 1_100;
    // a room that waited for the client would not answer other clients in time
    let nodes = start(2, "acknowledgement_timeout = \"5m\"");
    let mut romeo = ResumableClient::online(&nodes, 1, "phone");
    let mut juliet = juliet(&nodes, 0);
    for number in 1..=MESSAGES {
        send_numbered(&mut juliet, "romeo@localhost/phone", number);
    }
    // the client acknowledges no message
    romeo.read_until(&format!("word {MESSAGES}."));
    romeo.raw.send(format!("<a xmlns='{SM}' h='0'/>").as_bytes());
    // some rooms have this home node, and some the other one
    for number in 0..8 {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        let to = format!("hall{number}@conference.localhost/juliet");
        juliet.send(format!("<presence to='{to}'>{x}</presence>").as_bytes());
        juliet.read_until("<subject");
    }
}

/// Number of concurrent senders, a third of them at each node.
const SENDERS: usize = 9;
/// Number of messages from each sender.
const MESSAGES: usize = 12;

/// Maximum median time until a message is acknowledged. The median is used because a short stall of
/// the machine delays one message of each sender.
const ACK_TIME_MAX: Duration = Duration::from_secs(1);

/// The time until the server has acknowledged messages to a silent client, and messages to an
/// account without a client, which are stored at once.
fn times_until_ack(nodes: &Nodes, sender: usize) -> Vec<[Duration; 2]> {
    let mut juliet = Raw::direct(&nodes.list[sender % nodes.list.len()]);
    juliet.bind("juliet", "jul13t", &format!("r{sender}"));
    juliet.send(format!("<enable xmlns='{SM}'/>").as_bytes());
    juliet.read_until("/>");
    let mut sent = 0;
    let mut time_until_ack = |to: &str, number: usize| {
        let begin = Instant::now();
        // typing notifications are not stored, and delay nothing
        let composing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
        juliet.send(format!("<message to='{to}' type='chat'>{composing}</message>").as_bytes());
        send_numbered(&mut juliet, to, number);
        sent += 2;
        wait_for_ack(&mut juliet, sent);
        begin.elapsed()
    };
    let numbers = (0..MESSAGES).map(|number| sender * MESSAGES + number);
    numbers
        .map(|number| ["romeo@localhost", "tybalt@localhost"].map(|to| time_until_ack(to, number)))
        .collect()
}

fn median(times: impl Iterator<Item = Duration>) -> Duration {
    let mut times: Vec<Duration> = times.collect();
    times.sort_unstable();
    times[times.len() / 2]
}

#[test]
fn messages_to_a_silent_client_are_safe_within_a_second() {
    simulated!();
    // a long timeout, so that no message is stored merely because the connection timed out
    let mut nodes = start(3, "acknowledgement_timeout = \"5m\"");
    nodes.account("tybalt", "tyb4lt");
    let _romeo = ResumableClient::online(&nodes, 0, "phone");
    let times = std::thread::scope(|scope| {
        let senders = (0..SENDERS).map(|sender| {
            let nodes = &nodes;
            scope.spawn(move || times_until_ack(nodes, sender))
        });
        let senders: Vec<_> = senders.collect();
        let times =
            senders.into_iter().map(|sender| sender.join().expect("all messages are acknowledged"));
        times.collect::<Vec<_>>().concat()
    });
    // for comparison, because storing messages also takes longer on a busy machine
    let [silent, stored] = [0, 1].map(|at| median(times.iter().map(|times| times[at])));
    eprintln!("    half of the messages were safe after {silent:?}, if stored at once {stored:?}");
    assert!(silent < ACK_TIME_MAX + stored, "{silent:?}, and {stored:?} if stored at once");

    nodes.list[0].kill();
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "street");
    romeo.send(b"<presence/>");
    let (mut received, begin) = (String::new(), Instant::now());
    while received.matches("</body>").count() < SENDERS * MESSAGES {
        assert!(begin.elapsed() < STEP_TIME_MAX, "{:?}", message_numbers(&received));
        assert!(romeo.read_more(&mut received), "the stream has ended: {received}");
    }
    let mut received = message_numbers(&received);
    received.sort_unstable();
    assert_eq!(received, (0..SENDERS * MESSAGES).collect::<Vec<_>>());
}

#[test]
fn message_given_to_one_of_two_clients_survives_a_killed_node() {
    simulated!();
    for is_at_home in [true, false] {
        let mut nodes = start_with_home_first(3, "");
        if !is_at_home {
            nodes.list.swap(0, 1);
        }
        let mut desk = ResumableClient::online(&nodes, 0, "desk");
        let mut phone = ResumableClient::online(&nodes, 0, "phone");
        desk.read_until("from='romeo@localhost/phone'");
        desk.acknowledge();
        // the acknowledgement waits for the copy of the session
        phone.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
        phone.read_until("h='1'");
        let mut juliet = juliet_with_acks(&nodes, 0);
        juliet.send(b"<message to='romeo@localhost' id='m1'><body>word 1.</body></message>");
        wait_for_ack(&mut juliet, 1);
        nodes.list[0].kill();
        if is_at_home {
            // the message has passed no other node: it comes from the copy of the session
            assert_eq!(read_stored(&nodes, 1, 1), [1]);
        } else {
            // a message of type `normal` goes to the newest session only
            let answer = phone.resume(&nodes, 1);
            assert!(answer.starts_with("<resumed"), "{answer}");
            phone.read_until("word 1.");
            assert_eq!(message_numbers(&phone.received), [1]);
        }
    }
}

#[test]
fn delivered_message_is_not_returned_when_offline_storage_is_full() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "[session_manager]\noffline_messages_max = 0");
    nodes.list[0].start();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo = ResumableClient::online(&nodes, 0, "phone");
    let mut juliet = juliet_with_acks(&nodes, 0);
    send_numbered(&mut juliet, "romeo@localhost", 1);
    romeo.read_until("word 1.");
    // the server acknowledges once it has decided whether to store a copy
    juliet.send(format!("<r xmlns='{SM}'/>").as_bytes());
    let mut received = juliet.read_until("<a ");
    // romeo loses his connection, and resumes his session
    romeo.raw = Raw::plain(&nodes.list[0]);
    wait_for("the session is away", || nodes.list[0].jabiru(&["sessions"], "").contains("away"));
    let resumed = romeo.resume(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    romeo.acknowledge();
    received = juliet.read_more_until(received, "h='1'");
    assert!(!received.contains("<error"), "{received}");
}

/// A phone that does not read for now, and whose receive buffer is small.
fn slow_phone(nodes: &Nodes) -> ResumableClient {
    let phone = ResumableClient::online(nodes, 0, "phone");
    phone.raw.tcp().set_recv_buffer_size(16 << 10).expect("a buffer");
    phone
}

/// Reads all messages up to this one, and acknowledges them whenever some have arrived.
fn read_and_acknowledge(phone: &mut ResumableClient, last: usize) {
    let before = phone.handled - stanzas(&phone.received);
    let (begin, last) = (Instant::now(), format!("id='m{last}'"));
    let complete_length = |text: &str| text.rfind("</message>").unwrap_or(0);
    while !phone.received[..complete_length(&phone.received)].contains(&last) {
        assert!(begin.elapsed() < STEP_TIME_MAX, "{:?}", message_numbers(&phone.received));
        assert!(phone.raw.read_more(&mut phone.received), "the stream has ended");
        phone.handled = before + stanzas(&phone.received[..complete_length(&phone.received)]);
        phone.acknowledge();
    }
}

fn long_message(number: usize, bytes: usize) -> String {
    let body = format!("<body>word {number}.{}</body>", "x".repeat(bytes));
    format!("<message to='romeo@localhost/phone' type='chat' id='m{number}'>{body}</message>")
}

#[test]
fn queued_long_messages_move_with_a_resumed_session() {
    simulated!();
    const COUNT: usize = 12;
    let nodes = start(2, "outbox_bytes_max = \"64KiB\"");
    let mut phone = slow_phone(&nodes);
    let mut juliet = juliet_with_acks(&nodes, 1);
    for number in 1..=COUNT {
        juliet.send(long_message(number, 15_000).as_bytes());
    }
    // the phone's node has all messages
    wait_for_ack(&mut juliet, COUNT);
    let resumed = phone.resume(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    read_and_acknowledge(&mut phone, COUNT);
    assert_eq!(message_numbers(&phone.received), (1..=COUNT).collect::<Vec<_>>());
}

#[test]
fn slow_reader_is_disconnected_and_can_resume() {
    simulated!();
    const COUNT: usize = 5;
    let nodes = start(1, "outbox_bytes_max = \"64KiB\"");
    let mut phone = slow_phone(&nodes);
    let mut juliet = juliet(&nodes, 0);
    for number in 1..=COUNT {
        juliet.send(long_message(number, 100_000).as_bytes());
    }
    wait_for("the session is away", || nodes.list[0].jabiru(&["sessions"], "").contains("away"));
    let end = phone.raw.read_until_closed();
    assert!(!end.contains("<stream:error"), "{}", &end[end.len().saturating_sub(500)..]);
    // the phone has the messages that have arrived completely
    let complete = end.rfind("</message>").map_or("", |at| &end[..at]);
    phone.handled += stanzas(complete);
    let mut numbers = message_numbers(complete);
    let resumed = phone.resume(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    read_and_acknowledge(&mut phone, COUNT);
    numbers.extend(message_numbers(&phone.received));
    assert_eq!(numbers, (1..=COUNT).collect::<Vec<_>>());
}

#[test]
fn message_is_stored_when_both_clients_are_lost() {
    simulated!();
    let nodes = start(1, "resume_time_max = \"4s\"\nacknowledgement_timeout = \"1s\"");
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    let mut desk = ResumableClient::online(&nodes, 0, "desk");
    for client in [&mut phone, &mut desk] {
        client.raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
        client.read_until("id='c'");
        client.acknowledge();
    }
    let mut juliet = juliet(&nodes, 0);
    juliet.read_until("from='romeo@localhost/phone'");
    phone.raw = Raw::plain(&nodes.list[0]);
    // the other client has stopped answering, but the server has not noticed yet
    send_numbered(&mut juliet, "romeo@localhost/phone", 1);
    desk.read_until("word 1.");
    wait_for("both sessions end", || nodes.list[0].sessions() == ["juliet@localhost/balcony"]);
    assert_eq!(read_stored(&nodes, 0, 1), [1]);
}
