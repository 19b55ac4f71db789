//! Clients, other servers and components that send more than a recipient can read are slowed down,
//! and no other sender is.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use socket2::{Domain, SockRef, Socket, Type};

use crate::servers::authority::{Authority, Shown};
use crate::servers::initiator::Initiator;
use crate::servers::person::Person;
use crate::servers::service::{Plan, prepare, start};
use crate::support::component::Component;
use crate::support::deadline::Deadline;
use crate::support::raw::Raw;
use crate::support::{Nodes, SOON, free_port, wait_for};

/// Number of messages in a flood: far more than the buffers of the kernel and the server can hold.
const MESSAGES: usize = 16_000;

/// Messages of a flood from a server or a component, which is slowed for a short time only. They
/// are more than the kernel's buffers and half of [`ROOM`] take, and few enough that all arrive
/// even on a busy machine.
const LONG_MESSAGES: usize = 1_000;
const ROOM: &str = "outbox_bytes_max = \"2MiB\"\n";

/// Maximum time until all messages have been read, also on a busy machine.
const END: Duration = Duration::from_secs(240);

const SM: &str = "urn:xmpp:sm:3";

/// No rate limits for accounts, so that only slow recipients slow a sender.
const NO_RATE: &str =
    "[c2s.per_account]\nbytes_per_second_max = \"0B\"\nstanzas_per_second_max = 0\n";

/// Log message of a node that slows a server or a component.
const SLOWED: &str = "read slowly for some seconds";

/// Log message of a node that slows a client, a server or a component.
const SLOWING: &str = "slowing down a sender";
const LOG: &str = "[log]\nlevel = \"info,jabiru::session_manager::congestion=debug\"\n";

const COMPONENT: &str = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n";

fn unlimited(count: usize) -> Nodes {
    unlimited_and(count, "")
}

/// Nodes without rate limits, with these keys in `[c2s]`.
fn unlimited_and(count: usize, keys: &str) -> Nodes {
    let mut nodes = Nodes::prepare(count, &[NO_RATE, COMPONENT, LOG].concat());
    for node in &mut nodes.list {
        node.configure("[c2s]\n", &format!("[c2s]\nrequire_tls = false\n{keys}"));
        node.start();
    }
    nodes.wait_until_all_agree();
    for user in ["romeo", "juliet", "nurse", "benvolio"] {
        nodes.account(user, "secret");
    }
    nodes
}

/// An available client with a small receive buffer. The buffer is small before the connection is
/// established: if it shrinks later, Linux writes to the client only once in 200 ms (see
/// `long_messages_reach_a_slow_reader`).
fn online(nodes: &Nodes, at: usize, user: &str) -> Raw {
    let node = &nodes.list[at];
    let address = SocketAddr::from((node.place.host, node.ports.plain));
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None).expect("a socket");
    socket.set_recv_buffer_size(16 << 10).expect("a buffer");
    socket.connect(&address.into()).expect("it listens");
    let mut raw = Raw::Plain(socket.into());
    raw.patience(SOON);
    raw.scram(user, "secret", "r");
    raw.say(b"<presence/>");
    raw.hear("<presence");
    raw
}

/// Sends messages as fast as possible, in a thread. Also returns the number of messages written so
/// far.
fn flood(from: &Raw, to: &str) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    flood_and_count(from, to, Arc::default())
}

/// As [`flood`], and acknowledges stanzas in between.
fn flood_and_count(
    from: &Raw,
    to: &str,
    had: Arc<AtomicUsize>,
) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    let mut tcp = from.tcp().try_clone().expect("a socket");
    let write = move |words: &str| {
        tcp.write_all(words.as_bytes()).expect("the sender is not disconnected");
    };
    flood_by(write, &format!("to='{to}'"), (MESSAGES, 800), had)
}

/// As [`flood`], with any function that sends. `bytes` is the size of each message's text.
fn flood_by(
    mut write: impl FnMut(&str) + Send + 'static,
    addresses: &str,
    (messages, bytes): (usize, usize),
    had: Arc<AtomicUsize>,
) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    let written = Arc::new(AtomicUsize::new(0));
    let (count, addresses) = (Arc::clone(&written), addresses.to_owned());
    let writer = thread::spawn(move || {
        let (filling, mut told) = ("x".repeat(bytes), 0);
        for number in 0..messages {
            let body = format!("<body>m{number} {filling}</body>");
            write(&format!("<message {addresses} type='chat'>{body}</message>"));
            count.store(number + 1, Ordering::Relaxed);
            let had = had.load(Ordering::Relaxed);
            if had > told {
                write(&acknowledgement(had));
                told = had;
            }
        }
    });
    (writer, written)
}

fn acknowledgement(had: usize) -> String {
    format!("<a xmlns='{SM}' h='{had}'/>")
}

/// Waits until the node reads hardly anything more from the flooding client.
fn wait_until_held(written: &AtomicUsize) {
    let (mut before, mut since) = (0, Instant::now());
    wait_for("the sender is not read any more", || {
        let count = written.load(Ordering::Relaxed);
        if count > before + 200 {
            (before, since) = (count, Instant::now());
        }
        count > 0 && since.elapsed() > Duration::from_millis(500)
    });
    assert!(written.load(Ordering::Relaxed) < MESSAGES, "all fits into the buffers");
}

/// Reads all messages of a flood, and checks their order.
fn read_all(raw: &mut Raw) {
    read_all_and(raw, MESSAGES, |_, _| {});
}

/// As [`read_all`], and calls `note` with the number of messages whenever some have arrived.
fn read_all_and(raw: &mut Raw, messages: usize, mut note: impl FnMut(&mut Raw, usize)) {
    let (mut heard, mut next, begin) = (String::new(), 0, Instant::now());
    while next < messages {
        assert!(begin.elapsed() < END, "only {next} messages have come");
        assert!(raw.more(&mut heard), "the stream has ended after {next} messages: {heard}");
        while let Some((message, rest)) = heard.split_once("</message>") {
            assert!(message.contains(&format!("<body>m{next} ")), "{next}: {message}");
            next += 1;
            heard = rest.to_owned();
        }
        note(raw, next);
    }
}

fn flood_between(from: usize, to: usize) {
    let nodes = unlimited(from.max(to) + 1);
    let mut juliet = online(&nodes, to, "juliet");
    let romeo = online(&nodes, from, "romeo");
    let (writer, written) = flood(&romeo, "juliet@localhost");
    wait_until_held(&written);
    // other senders are not slowed, in either direction between the same nodes
    let (mut nurse, mut benvolio) = (online(&nodes, from, "nurse"), online(&nodes, to, "benvolio"));
    nurse.say(b"<message to='benvolio@localhost' type='chat'><body>Where?</body></message>");
    benvolio.hear("Where?");
    benvolio.say(b"<message to='nurse@localhost' type='chat'><body>Here.</body></message>");
    nurse.hear("Here.");
    // another sender to the same recipient is not slowed either
    nurse.say(b"<message to='juliet@localhost/gone' type='headline'><body>!</body></message>");
    nurse.say(b"<message to='benvolio@localhost' type='chat'><body>Come!</body></message>");
    benvolio.hear("Come!");
    read_all(&mut juliet);
    writer.join().expect("all is written");
}

#[test]
fn sender_is_slowed_to_the_speed_of_the_recipient() {
    flood_between(0, 0);
}

#[test]
fn sender_on_another_node_is_slowed() {
    flood_between(0, 1);
}

#[test]
fn component_is_slowed() {
    let nodes = unlimited_and(2, ROOM);
    let mut juliet = online(&nodes, 1, "juliet");
    let gateway = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let mut tcp = gateway.tcp().try_clone().expect("a socket");
    let write = move |words: &str| tcp.write_all(words.as_bytes()).expect("it is connected");
    let addresses = "from='bot@gw.localhost' to='juliet@localhost'";
    let (writer, _) = flood_by(write, addresses, (LONG_MESSAGES, 8_000), Arc::default());
    wait_for("it is slowed", || nodes.list[0].log().contains(SLOWED));
    read_all_and(&mut juliet, LONG_MESSAGES, |_, _| {});
    writer.join().expect("all is written");
}

#[test]
fn server_is_slowed() {
    let plan = Plan::new("a.example").nodes(2).more(NO_RATE).peer("b.example", free_port());
    let service = prepare(vec![plan]).pop().expect("one");
    for node in &service.nodes.list {
        node.configure("[c2s]\n", &["[c2s]\n", ROOM].concat());
    }
    let service = service.started();
    let folder = service.nodes.folder.path();
    let authority = Authority::read(&folder.join("tls"));
    let theirs = authority.write(&folder.join("theirs"), "b.example", &Shown::Valid);
    let mut juliet = Person::online(&service, 1, "juliet");
    let port = service.ports[0].starttls;
    let mut server = Initiator::proved(port, &theirs, "b.example", "a.example");
    let addresses = "from='romeo@b.example' to='juliet@a.example'";
    let (writer, _) =
        flood_by(move |words| server.say(words), addresses, (LONG_MESSAGES, 8_000), Arc::default());
    service.logged(SLOWED);
    read_all_and(&mut juliet.raw, LONG_MESSAGES, |_, _| {});
    writer.join().expect("all is written");
}

#[test]
fn sender_is_slowed_to_the_rate_of_another_server() {
    const COUNT: usize = 90;
    let rules = "queue_bytes_max = '256KiB'\n\
        outgoing_rate = { bytes_per_second_max = '80KiB', burst = '100ms' }";
    let ours = Plan::new("a.example").more(NO_RATE).rules(rules);
    let services = start(vec![ours, Plan::new("b.example")]);
    let mut juliet = Person::online(&services[1], 0, "juliet");
    let mut romeo = Person::online(&services[0], 0, "romeo");
    let filling = "x".repeat(8_000);
    for number in 0..COUNT {
        romeo.say_to(&juliet, &format!("m{number} {filling}"));
    }
    for number in 0..COUNT {
        let heard = juliet.hears("</message>");
        assert!(heard.contains(&format!("<body>m{number} ")), "message {number} is missing");
    }
    assert!(!romeo.heard_till_now().contains("type='error'"));
}

#[test]
fn clients_that_flood_each_other_finish() {
    let nodes = unlimited(2);
    let (mut romeo, mut juliet) = (online(&nodes, 0, "romeo"), online(&nodes, 1, "juliet"));
    let (to_juliet, written) = flood(&romeo, "juliet@localhost");
    let (to_romeo, _) = flood(&juliet, "romeo@localhost");
    wait_until_held(&written);
    let reader = thread::spawn(move || read_all(&mut romeo));
    read_all(&mut juliet);
    for one in [reader, to_juliet, to_romeo] {
        one.join().expect("all is written and read");
    }
}

#[test]
fn clients_that_flood_each_other_with_stream_management_finish() {
    let nodes = unlimited(2);
    let people = [(0, "romeo", "juliet@localhost"), (1, "juliet", "romeo@localhost")];
    let people = people.map(|(at, user, other)| {
        let mut raw = online(&nodes, at, user);
        raw.say(format!("<enable xmlns='{SM}'/>").as_bytes());
        raw.hear("<enabled");
        (raw, other)
    });
    let floods = people.map(|(raw, other)| {
        let had = Arc::<AtomicUsize>::default();
        let (writer, written) = flood_and_count(&raw, other, Arc::clone(&had));
        (raw, had, writer, written)
    });
    // from here on, each acknowledgement waits behind messages that the server does not read yet
    floods.iter().for_each(|(.., written)| wait_until_held(written));
    let talks = floods.map(|(mut raw, had, writer, _)| {
        thread::spawn(move || {
            read_all_and(&mut raw, MESSAGES, |raw, count| {
                had.store(count, Ordering::Relaxed);
                if writer.is_finished() {
                    raw.say(acknowledgement(count).as_bytes());
                }
            });
            writer.join().expect("all is written");
            raw
        })
    });
    // neither leaves before the other has read all: what it has not acknowledged would be returned
    let _online = talks.map(|talk| talk.join().expect("all is written and read"));
}

#[test]
fn client_is_not_blocked_by_a_recipient_that_does_not_read() {
    let nodes = unlimited(1);
    let romeo = online(&nodes, 0, "romeo");
    let mut juliet = online(&nodes, 0, "juliet");
    // romeo sends messages to himself, and reads nothing
    let (_, written) = flood(&romeo, "romeo@localhost");
    wait_until_held(&written);
    for number in 0..200 {
        juliet.say(format!("<iq type='result' id='{number}' to='romeo@localhost/r'/>").as_bytes());
        juliet.say(b"<message to='romeo@localhost' type='chat'><body>What?</body></message>");
    }
    juliet.say(b"<iq type='get' id='ping' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    juliet.hear("id='ping'");
    let log = nodes.list[0].log();
    let senders = log.lines().filter_map(|line| Some(line.split_once(SLOWING)?.1));
    let slowed: BTreeSet<_> = senders.collect();
    assert_eq!(slowed.len(), 1, "only romeo is slowed: {slowed:?}");
}

#[test]
fn long_messages_reach_a_slow_reader() {
    const COUNT: usize = 24;
    let nodes = unlimited(1);
    let mut phone = Raw::direct(&nodes.list[0]);
    // The buffer shrinks after the connection is established. On the loopback interface, whose
    // segments are larger than the buffer, the phone then gets about 150 kB a second: Linux cuts a
    // segment only when its timer for closed windows fires.
    SockRef::from(phone.tcp()).set_recv_buffer_size(16 << 10).expect("a buffer");
    phone.bind("juliet", "secret", "phone");
    phone.say(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    let enabled = phone.hear("/>");
    let (_, id) = enabled.split_once(" id='").expect("it can be resumed");
    let id = id.split('\'').next().expect("its end").to_owned();
    phone.say(b"<presence/>");
    phone.hear("<presence");
    let mut romeo = online(&nodes, 0, "romeo");
    let writer = thread::spawn(move || {
        let picture = "x".repeat(250_000);
        for number in 0..COUNT {
            let body = format!("<body>{picture}</body>");
            let message = format!("<message to='juliet@localhost' id='m{number}'>{body}</message>");
            romeo.say(message.as_bytes());
        }
        romeo
    });
    let (mut heard, mut had, deadline) = (String::new(), 0, Deadline::after(END));
    while had < COUNT {
        assert!(!deadline.left().is_zero(), "only {had} messages have come");
        if !phone.more(&mut heard) {
            // the connection is lost, and the client resumes its session
            phone = Raw::direct(&nodes.list[0]);
            phone.authenticate("juliet", "secret");
            phone.say(format!("<resume xmlns='{SM}' h='{had}' previd='{id}'/>").as_bytes());
            let resumed = phone.hear("/>");
            let (word, rest) = resumed.split_once("/>").expect("an answer");
            assert!(word.contains("<resumed"), "{word}");
            heard = rest.to_owned();
        }
        while let Some((message, rest)) = heard.split_once("</message>") {
            assert!(message.contains(&format!("id='m{had}'")), "message {had} is missing");
            had += 1;
            heard = rest.to_owned();
            phone.say(format!("<a xmlns='{SM}' h='{had}'/>").as_bytes());
        }
    }
    drop(writer.join());
}

#[test]
fn account_rate_limit_slows_the_client() {
    let rate = "[c2s.per_account]\nstanzas_per_second_max = 20\nburst = \"1s\"\n";
    let nodes = Nodes::start_with(1, rate);
    nodes.account("romeo", "secret");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "secret", "r");
    let begin = Instant::now();
    for number in 0..60 {
        let ping = "<ping xmlns='urn:xmpp:ping'/>";
        romeo.say(format!("<iq type='get' to='localhost' id='p{number}.'>{ping}</iq>").as_bytes());
        if number % 10 == 0 {
            // the server reads one more part of the flood
            romeo.hear(&format!("p{number}."));
        }
    }
    let heard = romeo.hear("p59.");
    assert!(begin.elapsed() > Duration::from_millis(1_500), "{:?}", begin.elapsed());
    assert!(heard.contains("p52.") && !heard.contains("<error"), "{heard}");
}
