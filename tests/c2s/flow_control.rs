//! Clients, other servers and components that send more than a recipient can read are slowed down,
//! and no other sender is.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use jabiru_host::net::blocking::TcpStream;
use jabiru_simulator::simulated;
use socket2::{Domain, Socket, Type};

use crate::servers::authority::{Authority, CertificateKind};
use crate::servers::initiator::Initiator;
use crate::servers::person::Person;
use crate::servers::service::{Plan, prepare, start};
use crate::support::component::Component;
use crate::support::deadline::Deadline;
use crate::support::raw::Raw;
use crate::support::{Nodes, STEP_TIME_MAX, free_port, wait_for};

/// Number of messages in a flood: far more than the buffers of the kernel and the server can hold.
const MESSAGES: usize = 16_000;

/// Number of messages in a flood from a server or a component, which is slowed for a short time
/// only. They exceed the kernel's buffers plus half of [`OUTBOX_LIMIT`], and are few enough that
/// all arrive even on a busy machine.
const LONG_MESSAGES: usize = 1_000;
const OUTBOX_LIMIT: &str = "outbox_bytes_max = \"2MiB\"\n";

/// Maximum time until all messages have been read, also on a busy machine.
const READ_TIME_MAX: Duration = Duration::from_secs(240);

const SM: &str = "urn:xmpp:sm:3";

/// No rate limits for accounts, so that only slow recipients slow a sender.
const NO_RATE_LIMITS: &str =
    "[c2s.per_account]\nbytes_per_second_max = \"0B\"\nstanzas_per_second_max = 0\n";

/// Log message of a node that slows a server or a component.
const LOG_PEER_SLOWED: &str = "throttling a domain for some seconds";

/// Log message of a node that slows a client, a server or a component.
const LOG_SENDER_SLOWED: &str = "slowing down a sender";
const LOG_CONFIG: &str = "[log]\nlevel = \"info,jabiru::session_manager::congestion=debug\"\n";

const COMPONENT: &str = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n";

fn start_unlimited(count: usize) -> Nodes {
    start_unlimited_with(count, "")
}

/// Nodes without rate limits, with these keys in `[c2s]`.
fn start_unlimited_with(count: usize, keys: &str) -> Nodes {
    let mut nodes = Nodes::prepare(count, &[NO_RATE_LIMITS, COMPONENT, LOG_CONFIG].concat());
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

/// A connection with a small receive buffer. On the real host it is small before the connection is
/// established: if it shrinks later, Linux writes to the client only once in 200 ms (see
/// `long_messages_reach_a_slow_reader`).
fn connect_with_small_buffer(address: SocketAddr) -> io::Result<TcpStream> {
    const BYTES: usize = 16 << 10;
    if jabiru_simulator::is_active() {
        let tcp = TcpStream::connect(address)?;
        tcp.set_recv_buffer_size(BYTES)?;
        return Ok(tcp);
    }
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_recv_buffer_size(BYTES)?;
    socket.connect(&address.into())?;
    Ok(std::net::TcpStream::from(socket).into())
}

/// An available client with a small receive buffer.
fn online(nodes: &Nodes, at: usize, user: &str) -> Raw {
    let node = &nodes.list[at];
    let address = SocketAddr::from((node.placement.host, node.ports.plain));
    let mut raw = Raw::Plain(connect_with_small_buffer(address).expect("a connection"));
    raw.set_timeout(STEP_TIME_MAX);
    raw.scram(user, "secret", "r");
    raw.send(b"<presence/>");
    raw.read_until("<presence");
    raw
}

/// Sends messages as fast as possible, in a thread. Also returns the number of messages written so
/// far.
fn flood(from: &Raw, to: &str) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    flood_with_acks(from, to, Arc::default())
}

/// As [`flood`], and acknowledges stanzas in between.
fn flood_with_acks(
    from: &Raw,
    to: &str,
    handled: Arc<AtomicUsize>,
) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    let mut tcp = from.tcp().try_clone().expect("a socket");
    let write = move |xml: &str| {
        tcp.write_all(xml.as_bytes()).expect("the sender is not disconnected");
    };
    flood_with(write, &format!("to='{to}'"), (MESSAGES, 800), handled)
}

/// As [`flood`], with any function that sends. `bytes` is the size of each message's text.
fn flood_with(
    mut write: impl FnMut(&str) + Send + 'static,
    addresses: &str,
    (messages, bytes): (usize, usize),
    handled: Arc<AtomicUsize>,
) -> (JoinHandle<()>, Arc<AtomicUsize>) {
    let written = Arc::new(AtomicUsize::new(0));
    let (count, addresses) = (Arc::clone(&written), addresses.to_owned());
    let writer = thread::spawn(move || {
        let (padding, mut acknowledged) = ("x".repeat(bytes), 0);
        for number in 0..messages {
            let body = format!("<body>m{number} {padding}</body>");
            write(&format!("<message {addresses} type='chat'>{body}</message>"));
            count.store(number + 1, Ordering::Relaxed);
            let handled = handled.load(Ordering::Relaxed);
            if handled > acknowledged {
                write(&acknowledgement(handled));
                acknowledged = handled;
            }
        }
    });
    (writer, written)
}

fn acknowledgement(handled: usize) -> String {
    format!("<a xmlns='{SM}' h='{handled}'/>")
}

/// Waits until the node reads hardly anything more from the flooding client.
fn wait_until_stalled(written: &AtomicUsize) {
    let (mut before, mut since) = (0, Instant::now());
    wait_for("the node stops reading from the sender", || {
        let count = written.load(Ordering::Relaxed);
        if count > before + 200 {
            (before, since) = (count, Instant::now());
        }
        count > 0 && since.elapsed() > Duration::from_millis(500)
    });
    assert!(written.load(Ordering::Relaxed) < MESSAGES, "the buffers held the whole flood");
}

/// Reads all messages of a flood, and checks their order.
fn read_all(raw: &mut Raw) {
    read_all_with(raw, MESSAGES, |_, _| {});
}

/// As [`read_all`], and calls `on_progress` with the message count after each read.
fn read_all_with(raw: &mut Raw, messages: usize, mut on_progress: impl FnMut(&mut Raw, usize)) {
    let (mut received, mut next, begin) = (String::new(), 0, Instant::now());
    while next < messages {
        assert!(begin.elapsed() < READ_TIME_MAX, "only {next} messages have arrived");
        assert!(
            raw.read_more(&mut received),
            "the stream has ended after {next} messages: {received}"
        );
        while let Some((message, rest)) = received.split_once("</message>") {
            assert!(message.contains(&format!("<body>m{next} ")), "{next}: {message}");
            next += 1;
            received = rest.to_owned();
        }
        on_progress(raw, next);
    }
}

fn flood_between(from: usize, to: usize) {
    let nodes = start_unlimited(from.max(to) + 1);
    let mut juliet = online(&nodes, to, "juliet");
    let romeo = online(&nodes, from, "romeo");
    let (writer, written) = flood(&romeo, "juliet@localhost");
    wait_until_stalled(&written);
    // other senders are not slowed, in either direction between the same nodes
    let (mut nurse, mut benvolio) = (online(&nodes, from, "nurse"), online(&nodes, to, "benvolio"));
    nurse.send(b"<message to='benvolio@localhost' type='chat'><body>Where?</body></message>");
    benvolio.read_until("Where?");
    benvolio.send(b"<message to='nurse@localhost' type='chat'><body>Here.</body></message>");
    nurse.read_until("Here.");
    // another sender to the same recipient is not slowed either
    nurse.send(b"<message to='juliet@localhost/gone' type='headline'><body>!</body></message>");
    nurse.send(b"<message to='benvolio@localhost' type='chat'><body>Come!</body></message>");
    benvolio.read_until("Come!");
    read_all(&mut juliet);
    writer.join().expect("all is written");
}

#[test]
fn sender_is_slowed_to_the_speed_of_the_recipient() {
    simulated!();
    flood_between(0, 0);
}

#[test]
fn sender_on_another_node_is_slowed() {
    flood_between(0, 1);
}

#[test]
fn component_is_slowed() {
    simulated!();
    let nodes = start_unlimited_with(2, OUTBOX_LIMIT);
    let mut juliet = online(&nodes, 1, "juliet");
    let gateway = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let mut tcp = gateway.tcp().try_clone().expect("a socket");
    let write =
        move |xml: &str| tcp.write_all(xml.as_bytes()).expect("the component stays connected");
    let addresses = "from='bot@gw.localhost' to='juliet@localhost'";
    let (writer, _) = flood_with(write, addresses, (LONG_MESSAGES, 8_000), Arc::default());
    wait_for("the component is slowed", || nodes.list[0].log().contains(LOG_PEER_SLOWED));
    read_all_with(&mut juliet, LONG_MESSAGES, |_, _| {});
    writer.join().expect("all is written");
}

#[test]
fn server_is_slowed() {
    simulated!();
    let plan =
        Plan::new("a.example").nodes(2).add_config(NO_RATE_LIMITS).peer("b.example", free_port());
    let service = prepare(vec![plan]).pop().expect("one service");
    for node in &service.nodes.list {
        node.configure("[c2s]\n", &["[c2s]\n", OUTBOX_LIMIT].concat());
    }
    let service = service.started();
    let folder = service.nodes.folder.path();
    let authority = Authority::read(&folder.join("tls"));
    let peer_folder = authority.write(&folder.join("theirs"), "b.example", &CertificateKind::Valid);
    let mut juliet = Person::online(&service, 1, "juliet");
    let port = service.ports[0].starttls;
    let mut server = Initiator::authenticated(port, &peer_folder, "b.example", "a.example");
    let addresses = "from='romeo@b.example' to='juliet@a.example'";
    let (writer, _) =
        flood_with(move |xml| server.send(xml), addresses, (LONG_MESSAGES, 8_000), Arc::default());
    service.wait_for_log(LOG_PEER_SLOWED);
    read_all_with(&mut juliet.raw, LONG_MESSAGES, |_, _| {});
    writer.join().expect("all is written");
}

#[test]
fn sender_is_slowed_to_the_rate_of_another_server() {
    simulated!();
    const COUNT: usize = 90;
    let rules = "queue_bytes_max = '256KiB'\n\
        outgoing_rate = { bytes_per_second_max = '80KiB', burst = '100ms' }";
    let ours = Plan::new("a.example").add_config(NO_RATE_LIMITS).rules(rules);
    let services = start(vec![ours, Plan::new("b.example")]);
    let mut juliet = Person::online(&services[1], 0, "juliet");
    let mut romeo = Person::online(&services[0], 0, "romeo");
    let padding = "x".repeat(8_000);
    for number in 0..COUNT {
        romeo.send_chat(&juliet, &format!("m{number} {padding}"));
    }
    for number in 0..COUNT {
        let received = juliet.read_until("</message>");
        assert!(received.contains(&format!("<body>m{number} ")), "message {number} is missing");
    }
    assert!(!romeo.read_until_ping().contains("type='error'"));
}

#[test]
fn clients_that_flood_each_other_finish() {
    simulated!();
    let nodes = start_unlimited(2);
    let (mut romeo, mut juliet) = (online(&nodes, 0, "romeo"), online(&nodes, 1, "juliet"));
    let (to_juliet, written) = flood(&romeo, "juliet@localhost");
    let (to_romeo, _) = flood(&juliet, "romeo@localhost");
    wait_until_stalled(&written);
    let reader = thread::spawn(move || read_all(&mut romeo));
    read_all(&mut juliet);
    for one in [reader, to_juliet, to_romeo] {
        one.join().expect("all is written and read");
    }
}

#[test]
fn clients_that_flood_each_other_with_stream_management_finish() {
    simulated!();
    let nodes = start_unlimited(2);
    let clients = [(0, "romeo", "juliet@localhost"), (1, "juliet", "romeo@localhost")];
    let clients = clients.map(|(at, user, other)| {
        let mut raw = online(&nodes, at, user);
        raw.send(format!("<enable xmlns='{SM}'/>").as_bytes());
        raw.read_until("<enabled");
        (raw, other)
    });
    let floods = clients.map(|(raw, other)| {
        let handled = Arc::<AtomicUsize>::default();
        let (writer, written) = flood_with_acks(&raw, other, Arc::clone(&handled));
        (raw, handled, writer, written)
    });
    // from here on, each acknowledgement waits behind messages that the server does not read yet
    floods.iter().for_each(|(.., written)| wait_until_stalled(written));
    let readers = floods.map(|(mut raw, handled, writer, _)| {
        thread::spawn(move || {
            read_all_with(&mut raw, MESSAGES, |raw, count| {
                handled.store(count, Ordering::Relaxed);
                if writer.is_finished() {
                    raw.send(acknowledgement(count).as_bytes());
                }
            });
            writer.join().expect("all is written");
            raw
        })
    });
    // neither leaves before the other has read all: what it has not acknowledged would be returned
    let _online = readers.map(|reader| reader.join().expect("all is written and read"));
}

#[test]
fn client_is_not_blocked_by_a_recipient_that_does_not_read() {
    simulated!();
    let nodes = start_unlimited(1);
    let romeo = online(&nodes, 0, "romeo");
    let mut juliet = online(&nodes, 0, "juliet");
    // romeo sends messages to himself, and reads nothing
    let (_, written) = flood(&romeo, "romeo@localhost");
    wait_for("romeo is slowed", || nodes.list[0].log().contains(LOG_SENDER_SLOWED));
    wait_until_stalled(&written);
    for number in 0..200 {
        juliet.send(format!("<iq type='result' id='{number}' to='romeo@localhost/r'/>").as_bytes());
        juliet.send(b"<message to='romeo@localhost' type='chat'><body>What?</body></message>");
    }
    juliet.send(b"<iq type='get' id='ping' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    juliet.read_until("id='ping'");
    let log = nodes.list[0].log();
    let senders = log.lines().filter_map(|line| Some(line.split_once(LOG_SENDER_SLOWED)?.1));
    let slowed: BTreeSet<_> = senders.collect();
    assert_eq!(slowed.len(), 1, "only romeo is slowed: {slowed:?}");
}

#[test]
fn long_messages_reach_a_slow_reader() {
    const COUNT: usize = 24;
    let nodes = start_unlimited(1);
    let mut phone = Raw::direct(&nodes.list[0]);
    // The buffer shrinks after the connection is established. On the loopback interface, whose
    // segments are larger than the buffer, the phone then gets about 150 kB a second: Linux cuts a
    // segment only when its timer for closed windows fires.
    phone.tcp().set_recv_buffer_size(16 << 10).expect("a buffer");
    phone.bind("juliet", "secret", "phone");
    phone.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    let enabled = phone.read_until("/>");
    let (_, id) = enabled.split_once(" id='").expect("a resumption id");
    let id = id.split('\'').next().expect("its end").to_owned();
    phone.send(b"<presence/>");
    phone.read_until("<presence");
    let mut romeo = online(&nodes, 0, "romeo");
    let writer = thread::spawn(move || {
        let padding = "x".repeat(250_000);
        for number in 0..COUNT {
            let body = format!("<body>{padding}</body>");
            let message = format!("<message to='juliet@localhost' id='m{number}'>{body}</message>");
            romeo.send(message.as_bytes());
        }
        romeo
    });
    let (mut received, mut handled, deadline) = (String::new(), 0, Deadline::after(READ_TIME_MAX));
    while handled < COUNT {
        assert!(!deadline.left().is_zero(), "only {handled} messages have arrived");
        if !phone.read_more(&mut received) {
            // the connection is lost, and the client resumes its session
            phone = Raw::direct(&nodes.list[0]);
            phone.authenticate("juliet", "secret");
            phone.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
            let resumed = phone.read_until("/>");
            let (element, rest) = resumed.split_once("/>").expect("an answer");
            assert!(element.contains("<resumed"), "{element}");
            received = rest.to_owned();
        }
        while let Some((message, rest)) = received.split_once("</message>") {
            assert!(message.contains(&format!("id='m{handled}'")), "message {handled} is missing");
            handled += 1;
            received = rest.to_owned();
            phone.send(format!("<a xmlns='{SM}' h='{handled}'/>").as_bytes());
        }
    }
    drop(writer.join());
}

#[test]
fn account_rate_limit_slows_the_client() {
    simulated!();
    let rate = "[c2s.per_account]\nstanzas_per_second_max = 20\nburst = \"1s\"\n";
    let nodes = Nodes::start_with(1, rate);
    nodes.account("romeo", "secret");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "secret", "r");
    let begin = Instant::now();
    for number in 0..60 {
        let ping = "<ping xmlns='urn:xmpp:ping'/>";
        romeo.send(format!("<iq type='get' to='localhost' id='p{number}.'>{ping}</iq>").as_bytes());
        if number % 10 == 0 {
            // the server reads one more part of the flood
            romeo.read_until(&format!("p{number}."));
        }
    }
    let received = romeo.read_until("p59.");
    assert!(begin.elapsed() > Duration::from_millis(1_500), "{:?}", begin.elapsed());
    assert!(received.contains("p52.") && !received.contains("<error"), "{received}");
}
