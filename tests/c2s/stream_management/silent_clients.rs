//! Clients that do not acknowledge stanzas, and clients that read too slowly: they lose nothing,
//! and do not delay others.

use std::time::{Duration, Instant};

use socket2::SockRef;

use super::{Person, SM, answer, juliet, say, stanzas, start, words};
use crate::support::raw::Raw;
use crate::support::{Nodes, SOON, wait_for};

/// A client that gets acknowledgements for its messages.
pub(super) fn counting(nodes: &Nodes, at: usize) -> Raw {
    let mut juliet = Raw::direct(&nodes.list[at]);
    juliet.bind("juliet", "jul13t", "balcony");
    juliet.say(format!("<enable xmlns='{SM}'/>").as_bytes());
    juliet.hear("/>");
    juliet
}

/// Logs in at this node, and reads stored messages up to this one.
fn stored(nodes: &Nodes, at: usize, last: usize) -> Vec<usize> {
    let mut romeo = Raw::direct(&nodes.list[at]);
    romeo.bind("romeo", "r0m30", "street");
    romeo.say(b"<presence/>");
    words(&romeo.hear(&format!("word {last}.")))
}

#[test]
fn silent_client_does_not_delay_chat_rooms() {
    const MESSAGES: usize = 1_100;
    // a room that waited for the client would not answer other clients in time
    let nodes = start(2, "acknowledgement_timeout = \"5m\"");
    let mut romeo = Person::online(&nodes, 1, "phone");
    let mut juliet = juliet(&nodes, 0);
    for number in 1..=MESSAGES {
        say(&mut juliet, "romeo@localhost/phone", number);
    }
    // the client acknowledges no message
    romeo.hear(&format!("word {MESSAGES}."));
    romeo.raw.say(format!("<a xmlns='{SM}' h='0'/>").as_bytes());
    // some rooms have this home node, and some the other one
    for number in 0..8 {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        let to = format!("hall{number}@conference.localhost/juliet");
        juliet.say(format!("<presence to='{to}'>{x}</presence>").as_bytes());
        juliet.hear("<subject");
    }
}

/// Clients that write at the same time, a third of them at each node, and the number of messages of
/// each.
const SENDERS: usize = 9;
const MESSAGES: usize = 12;

/// Maximum time until a sender gets an acknowledgement, for half of the messages. If the machine
/// stands still for a moment, this delays a message of each sender.
const SAFE_TIME_MAX: Duration = Duration::from_secs(1);

/// The time until the server has acknowledged messages to a silent client, and messages to an
/// account without a client, which are stored at once.
fn times_until_safe(nodes: &Nodes, sender: usize) -> Vec<[Duration; 2]> {
    let mut juliet = Raw::direct(&nodes.list[sender % nodes.list.len()]);
    juliet.bind("juliet", "jul13t", &format!("r{sender}"));
    juliet.say(format!("<enable xmlns='{SM}'/>").as_bytes());
    juliet.hear("/>");
    let mut said = 0;
    let mut time_until_safe = |to: &str, number: usize| {
        let begin = Instant::now();
        // typing notifications are not stored, and delay nothing
        let composing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
        juliet.say(format!("<message to='{to}' type='chat'>{composing}</message>").as_bytes());
        say(&mut juliet, to, number);
        said += 2;
        answer(&mut juliet, said);
        begin.elapsed()
    };
    let numbers = (0..MESSAGES).map(|number| sender * MESSAGES + number);
    numbers
        .map(|number| ["romeo@localhost", "tybalt@localhost"].map(|to| time_until_safe(to, number)))
        .collect()
}

fn median(times: impl Iterator<Item = Duration>) -> Duration {
    let mut times: Vec<Duration> = times.collect();
    times.sort_unstable();
    times[times.len() / 2]
}

#[test]
fn messages_to_a_silent_client_are_safe_within_a_second() {
    // no message is safe because the server believes the connection to be lost
    let mut nodes = start(3, "acknowledgement_timeout = \"5m\"");
    nodes.account("tybalt", "tyb4lt");
    let _romeo = Person::online(&nodes, 0, "phone");
    let times = std::thread::scope(|scope| {
        let senders = (0..SENDERS).map(|sender| {
            let nodes = &nodes;
            scope.spawn(move || times_until_safe(nodes, sender))
        });
        let senders: Vec<_> = senders.collect();
        let times = senders.into_iter().map(|sender| sender.join().expect("all are answered"));
        times.collect::<Vec<_>>().concat()
    });
    // for comparison, because storing messages also takes longer on a busy machine
    let [silent, stored] = [0, 1].map(|at| median(times.iter().map(|times| times[at])));
    eprintln!("    half of the messages were safe after {silent:?}, if stored at once {stored:?}");
    assert!(silent < SAFE_TIME_MAX + stored, "{silent:?}, and {stored:?} if stored at once");

    nodes.list[0].kill();
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "street");
    romeo.say(b"<presence/>");
    let (mut heard, begin) = (String::new(), Instant::now());
    while heard.matches("</body>").count() < SENDERS * MESSAGES {
        assert!(begin.elapsed() < SOON, "{:?}", words(&heard));
        assert!(romeo.more(&mut heard), "the stream has ended: {heard}");
    }
    let mut heard = words(&heard);
    heard.sort_unstable();
    assert_eq!(heard, (0..SENDERS * MESSAGES).collect::<Vec<_>>());
}

#[test]
fn message_given_to_one_of_two_clients_survives_a_killed_node() {
    let mut nodes = start(3, "");
    let mut desk = Person::online(&nodes, 0, "desk");
    let _phone = Person::online(&nodes, 0, "phone");
    desk.hear("from='romeo@localhost/phone'");
    desk.acknowledge();
    let mut juliet = counting(&nodes, 0);
    juliet.say(b"<message to='romeo@localhost' id='m1'><body>word 1.</body></message>");
    answer(&mut juliet, 1);
    nodes.list[0].kill();
    assert_eq!(stored(&nodes, 1, 1), [1]);
}

#[test]
fn delivered_message_is_not_returned_when_offline_storage_is_full() {
    let mut nodes = Nodes::prepare(1, "[session_manager]\noffline_messages_max = 0");
    nodes.list[0].start();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo = Person::online(&nodes, 0, "phone");
    let mut juliet = counting(&nodes, 0);
    say(&mut juliet, "romeo@localhost", 1);
    romeo.hear("word 1.");
    // the acknowledgement comes when it is decided whether a copy is stored
    juliet.say(format!("<r xmlns='{SM}'/>").as_bytes());
    let mut heard = juliet.hear("<a ");
    // romeo loses his connection, and resumes his session
    romeo.raw = Raw::plain(&nodes.list[0]);
    wait_for("he is away", || nodes.list[0].jabiru(&["sessions"], "").contains("away"));
    let resumed = romeo.come_back(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    romeo.acknowledge();
    heard = juliet.hear_on(heard, "h='1'");
    assert!(!heard.contains("<error"), "{heard}");
}

/// A phone that does not read for now, and whose receive buffer is small.
fn slow(nodes: &Nodes) -> Person {
    let phone = Person::online(nodes, 0, "phone");
    SockRef::from(phone.raw.tcp()).set_recv_buffer_size(16 << 10).expect("a buffer");
    phone
}

/// Reads all messages up to this one, and acknowledges them whenever some have arrived.
fn read_until(phone: &mut Person, last: usize) {
    let before = phone.had - stanzas(&phone.heard);
    let (begin, last) = (Instant::now(), format!("id='m{last}'"));
    let whole = |heard: &str| heard.rfind("</message>").unwrap_or(0);
    while !phone.heard[..whole(&phone.heard)].contains(&last) {
        assert!(begin.elapsed() < SOON, "{:?}", words(&phone.heard));
        assert!(phone.raw.more(&mut phone.heard), "the stream has ended");
        phone.had = before + stanzas(&phone.heard[..whole(&phone.heard)]);
        phone.acknowledge();
    }
}

fn picture(number: usize, bytes: usize) -> String {
    let body = format!("<body>word {number}.{}</body>", "x".repeat(bytes));
    format!("<message to='romeo@localhost/phone' type='chat' id='m{number}'>{body}</message>")
}

#[test]
fn queued_long_messages_move_with_a_resumed_session() {
    const COUNT: usize = 12;
    let nodes = start(2, "outbox_bytes_max = \"64KiB\"");
    let mut phone = slow(&nodes);
    let mut juliet = counting(&nodes, 1);
    for number in 1..=COUNT {
        juliet.say(picture(number, 15_000).as_bytes());
    }
    // the phone's node has all messages
    answer(&mut juliet, COUNT);
    let resumed = phone.come_back(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    read_until(&mut phone, COUNT);
    assert_eq!(words(&phone.heard), (1..=COUNT).collect::<Vec<_>>());
}

#[test]
fn slow_reader_is_disconnected_and_can_resume() {
    const COUNT: usize = 5;
    let nodes = start(1, "outbox_bytes_max = \"64KiB\"");
    let mut phone = slow(&nodes);
    let mut juliet = juliet(&nodes, 0);
    for number in 1..=COUNT {
        juliet.say(picture(number, 100_000).as_bytes());
    }
    wait_for("it is away", || nodes.list[0].jabiru(&["sessions"], "").contains("away"));
    let end = phone.raw.rest();
    assert!(!end.contains("<stream:error"), "{}", &end[end.len().saturating_sub(500)..]);
    // the phone has the messages that have arrived completely
    let whole = end.rfind("</message>").map_or("", |at| &end[..at]);
    phone.had += stanzas(whole);
    let mut had = words(whole);
    let resumed = phone.come_back(&nodes, 0);
    assert!(resumed.starts_with("<resumed"), "{resumed}");
    read_until(&mut phone, COUNT);
    had.extend(words(&phone.heard));
    assert_eq!(had, (1..=COUNT).collect::<Vec<_>>());
}

#[test]
fn message_is_stored_when_both_clients_are_lost() {
    let nodes = start(1, "resume_time_max = \"4s\"\nacknowledgement_timeout = \"1s\"");
    let mut phone = Person::online(&nodes, 0, "phone");
    let mut desk = Person::online(&nodes, 0, "desk");
    for person in [&mut phone, &mut desk] {
        person.raw.say(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
        person.hear("id='c'");
        person.acknowledge();
    }
    let mut juliet = juliet(&nodes, 0);
    juliet.hear("from='romeo@localhost/phone'");
    phone.raw = Raw::plain(&nodes.list[0]);
    // the other client has stopped answering, but the server has not noticed yet
    say(&mut juliet, "romeo@localhost/phone", 1);
    desk.hear("word 1.");
    wait_for("both are gone", || nodes.list[0].sessions() == ["juliet@localhost/balcony"]);
    assert_eq!(stored(&nodes, 0, 1), [1]);
}
