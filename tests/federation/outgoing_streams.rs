//! Streams that the service opens to a server of the test, which sends each byte: acknowledgements,
//! resumption, errors and timeouts.

use std::path::PathBuf;

use jabiru_host::net::blocking::TcpListener;
use jabiru_simulator::simulated;

use crate::servers::acceptor::{Accepted, accept, secured};
use crate::servers::authority::{Authority, CertificateKind};
use crate::servers::initiator::Initiator;
use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, start};
use crate::support;

const A: &str = "a.example";
const B: &str = "b.example";
const SM: &str = "<sm xmlns='urn:xmpp:sm:3'/>";

/// A service, and the socket at which it finds the other server.
struct Fixture {
    service: Service,
    listener: TcpListener,
    theirs: PathBuf,
}

fn fixture(rules: &str) -> Fixture {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let mut services = start(vec![Plan::new(A).rules(rules).peer(B, port)]);
    let service = services.pop().expect("one service");
    let folder = service.nodes.folder.path().to_owned();
    let authority = Authority::read(&folder.join("tls"));
    let theirs = authority.write(&folder.join("theirs"), B, &CertificateKind::Valid);
    Fixture { service, listener, theirs }
}

impl Fixture {
    /// Accepts a stream; `before` and `features` are offered before and after authentication.
    fn accept_after(&self, before: &str, features: &str) -> Accepted {
        accept(&self.listener, &self.theirs, (B, A), (before, features))
    }

    fn metrics(&self) -> String {
        self.service.nodes.list[0].http("/metrics")
    }

    fn accept(&self, features: &str) -> Accepted {
        self.accept_after("", features)
    }
}

fn message(number: u32) -> String {
    format!(
        "<message to='romeo@b.example' type='chat' id='m{number}'><body>{number}.</body></message>"
    )
}

#[test]
fn unacknowledged_stanza_is_returned_after_a_broken_connection() {
    simulated!();
    let fixture = fixture("retry_after_min = '10ms'\nretry_after_max = '10ms'");
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    juliet.send(&message(0));
    let mut first = fixture.accept(SM);
    first.read_until("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    first.send("<enabled xmlns='urn:xmpp:sm:3'/>");
    first.read_until("<body>0.</body></message>");
    first.read_until("<r xmlns='urn:xmpp:sm:3'/>");
    juliet.send(&message(1));
    juliet.send(&message(2));
    let received = first.read_until("<body>2.</body></message>");
    assert!(received.contains("<body>1.</body>"), "{received}");
    // the server acknowledges two of three messages, then the connection breaks
    first.send("<a xmlns='urn:xmpp:sm:3' h='2'/>");
    first.read_until("<r xmlns='urn:xmpp:sm:3'/>");
    // a link that breaks soon after it was opened is not opened again at once, so the message is
    // returned
    drop(first);
    juliet.read_until("id='m2' type='error'");
    juliet.read_until("remote-server-timeout");
    support::wait_for("the link is tried again", || {
        juliet.send("<message to='romeo@b.example' id='again'><body>again</body></message>");
        !juliet.read_until_ping().contains("id='again' type='error'")
    });
    let mut second = fixture.accept(SM);
    second.read_until("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    second.read_until("<body>again</body></message>");
}

/// Sends the messages `0` to `3`. The other server acknowledges two of them, then the connection
/// breaks. Returns the next stream, on which the service has requested resumption.
fn break_stream(fixture: &Fixture) -> (Person, Accepted) {
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    juliet.send(&message(0));
    let mut first = fixture.accept(SM);
    first.read_until("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    first.send("<enabled xmlns='urn:xmpp:sm:3' id='x&lt;1' resume='true'/>");
    for number in 1..4 {
        juliet.send(&message(number));
    }
    first.read_until("<body>3.</body></message>");
    first.send("<a xmlns='urn:xmpp:sm:3' h='2'/>");
    first.read_until("<r xmlns='urn:xmpp:sm:3'/>");
    drop(first);
    let mut second = fixture.accept(SM);
    second.read_until("<resume xmlns='urn:xmpp:sm:3' h='0' previd='x&lt;1'/>");
    (juliet, second)
}

#[test]
fn resumed_stream_sends_only_missing_stanzas() {
    simulated!();
    let fixture = fixture("");
    let (mut juliet, mut second) = break_stream(&fixture);
    second.send("<resumed xmlns='urn:xmpp:sm:3' previd='x&lt;1' h='3'/>");
    let received = second.read_until("<body>3.</body></message>");
    assert!(!received.contains("<body>2."), "{received}");
    juliet.send(&message(4));
    let received = second.read_until("<body>4.</body></message>");
    assert!(!received.contains("<enable"), "{received}");
    second.send("<a xmlns='urn:xmpp:sm:3' h='5'/>");
    assert!(!juliet.read_until_ping().contains("type='error'"));
}

#[test]
fn too_high_acknowledgement_is_reported() {
    simulated!();
    let fixture = fixture("");
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    juliet.send(&message(0));
    let mut first = fixture.accept(SM);
    first.read_until("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    first.send("<enabled xmlns='urn:xmpp:sm:3'/>");
    first.read_until("<r xmlns='urn:xmpp:sm:3'/>");
    first.send("<a xmlns='urn:xmpp:sm:3' h='7'/>");
    first.read_until("<handled-count-too-high xmlns='urn:xmpp:sm:3' h='7' send-count='1'/>");
}

#[test]
fn failed_resumption_starts_a_new_session() {
    simulated!();
    let fixture = fixture("");
    let (mut juliet, mut second) = break_stream(&fixture);
    second.send("<failed xmlns='urn:xmpp:sm:3'/>");
    second.read_until("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    let received = second.read_until("<body>3.</body></message>");
    assert!(received.contains("<body>2.") && !received.contains("<body>1."), "{received}");
    assert!(!juliet.read_until_ping().contains("type='error'"));
}

#[test]
fn stop_waits_for_acknowledgements() {
    simulated!();
    let mut fixture = fixture("");
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    juliet.send(&message(0));
    let mut peer = fixture.accept(SM);
    peer.read_until("<body>0.</body></message>");
    peer.read_until("<r xmlns='urn:xmpp:sm:3'/>");
    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| fixture.service.nodes.list[0].stop());
        // the service stops only when its message is acknowledged
        peer.send("<a xmlns='urn:xmpp:sm:3' h='1'/>");
        peer.read_until("</stream:stream>");
        drop(peer);
        stopping.join().expect("no panic");
    });
}

#[test]
fn forbidden_stanzas_end_the_stream() {
    simulated!();
    for xml in [
        // a stanza on a stream that is only for the other direction
        "<message from='romeo@b.example' to='juliet@a.example'><body>x</body></message>",
        "<a xmlns='urn:xmpp:sm:3' h='7'/>",
        "<a xmlns='urn:xmpp:sm:3'/>",
        "<a><b></a>",
    ] {
        let fixture = fixture("");
        let mut juliet = Person::online(&fixture.service, 0, "juliet");
        juliet.send(&message(0));
        let mut peer = fixture.accept(SM);
        peer.read_until("<body>0.</body></message>");
        peer.send(xml);
        peer.read_until("</stream:error></stream:stream>");
        drop(peer);
        let returned = juliet.read_until("id='m0' type='error'");
        assert!(!returned.contains("<body>x</body>"), "{returned}");
    }
}

#[test]
fn stanza_that_is_too_large_for_the_other_server_is_returned() {
    simulated!();
    let fixture = fixture("");
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    let sized = |id: &str, bytes| {
        let body = "x".repeat(bytes);
        format!("<message to='romeo@b.example' id='{id}'><body>{body}</body></message>")
    };
    // the first stanzas are queued before the link is open, so the limit is not known yet
    juliet.send(&sized("too-large-0", 40_000));
    juliet.send(&message(0));
    let limits = "<limits xmlns='urn:xmpp:stream-limits:0'><max-bytes>30000</max-bytes></limits>";
    let mut peer = fixture.accept(limits);
    let received = peer.read_until("<body>0.</body></message>");
    assert!(!received.contains("too-large"), "{received}");
    juliet.read_until("id='too-large-0' type='error'");
    juliet.read_until("<policy-violation");
    juliet.send(&sized("too-large-1", 40_000));
    juliet.send(&sized("large", 20_000));
    juliet.read_until("id='too-large-1' type='error'");
    let received = peer.read_until("</body></message>");
    assert!(received.contains("id='large'") && !received.contains("too-large"), "{received}");
}

#[test]
fn server_that_does_not_read_fills_only_its_queue() {
    simulated!();
    let fixture = fixture("queue_bytes_max = '64KiB'\nwrite_timeout = '8s'");
    let [mut juliet, mut nurse, mut tybalt] =
        ["juliet", "nurse", "tybalt"].map(|user| Person::online(&fixture.service, 0, user));
    let body = "x".repeat(40_000);
    let large = |number: u32| {
        format!("<message to='romeo@b.example' id='l{number}'><body>{body}</body></message>")
    };
    // others use up what may be unacknowledged: a client that adds more than one such message to
    // a crowded queue is slowed, and would not get to overflow it
    nurse.send(&large(0));
    let mut peer = fixture.accept(SM);
    peer.read_until("</body></message>");
    tybalt.send(&large(0));
    peer.read_until("</body></message>");
    // 4 MB: the first message is queued, and the others are returned at once
    for number in 1..=100 {
        juliet.send(&large(number));
    }
    juliet.read_until("id='l100' type='error'");
    juliet.read_until("<resource-constraint");
    // the queued message is returned when the link has timed out
    juliet.read_until("id='l1' type='error'");
    juliet.read_until("<remote-server-timeout");
    let node = &fixture.service.nodes.list[0];
    support::wait_for("the link has failed", || node.jabiru(&["s2s"], "").contains("failed"));
    drop(peer);
}

#[test]
fn bidirectional_peer_speaks_for_its_domain_only() {
    simulated!();
    for (from, to, condition) in [
        // the domain of the service itself, and two that the stream was not authenticated for
        ("romeo@a.example", "juliet@a.example", "invalid-from"),
        ("romeo@c.example", "juliet@a.example", "invalid-from"),
        ("romeo@b.example", "juliet@c.example", "invalid-from"),
        ("", "juliet@a.example", "improper-addressing"),
    ] {
        let fixture = fixture("");
        let mut juliet = Person::online(&fixture.service, 0, "juliet");
        juliet.send(&message(0));
        let mut peer = fixture.accept_after("<bidi xmlns='urn:xmpp:features:bidi'/>", "");
        peer.read_until("<body>0.</body></message>");
        let message = |from: &str, text: &str| {
            let from = if from.is_empty() { String::new() } else { format!(" from='{from}'") };
            format!("<message{from} to='{to}'><body>{text}</body></message>")
        };
        if to == juliet.jid {
            peer.send(&message("romeo@b.example", "in"));
            juliet.read_until("<body>in</body>");
        }
        peer.send(&message(from, "x"));
        let received = peer.read_until("</stream:error></stream:stream>");
        assert!(received.contains(condition), "{condition}: {received}");
        drop(peer);
        assert!(!juliet.read_until_ping().contains("<body>x</body>"), "{from} to {to}");
    }
}

#[test]
fn unrelated_dialback_answers_are_ignored() {
    simulated!();
    let fixture = fixture("dialback = true\nbidirectional = false");
    let verify = |id: &str, from: &str, to: &str| {
        format!("<db:verify from='{from}' to='{to}' id='{id}' type='valid'/>")
    };
    for answer in [
        // an answer for another stream, and one to a request that was never sent
        &(|id: &str| verify(&format!("{id}0"), B, A)) as &dyn Fn(&str) -> String,
        &|_| format!("<db:result from='{B}' to='{A}' type='valid'/>"),
        &|id| verify(id, "c.example", A) + "</stream:stream>",
        &|id| verify(id, B, "c.example") + "</stream:stream>",
        &|id| verify(id, B, A).replace("valid", "invalid"),
        // the correct answer
        &|id| verify(id, B, A),
    ] {
        let port = fixture.service.ports[0].starttls;
        let (mut initiator, _) = Initiator::secured(port, None, B, A);
        initiator.send(&format!("<db:result from='{B}' to='{A}'>k</db:result>"));
        let mut theirs = secured(&fixture.listener, &fixture.theirs, (B, A), "");
        let request = theirs.read_until("</db:verify>");
        let id = request.split_once(" id='").and_then(|(_, rest)| rest.split_once('\''));
        let xml = answer(id.expect("an id").0);
        theirs.send(&xml);
        let received = initiator.read_until("<db:result");
        let is_right = xml == verify(id.expect("an id").0, B, A);
        assert_eq!(received.contains("type='valid'"), is_right, "{xml}: {received}");
    }
    let failed = "jabiru_s2s_proof_failed_total 5";
    assert!(fixture.metrics().contains(failed), "{}", fixture.metrics());
}

#[test]
fn idle_connection_is_closed() {
    simulated!();
    let fixture = fixture("idle_timeout = '1s'");
    let mut juliet = Person::online(&fixture.service, 0, "juliet");
    juliet.send(&message(0));
    let mut peer = fixture.accept("");
    peer.read_until("<body>0.</body></message>");
    peer.read_until("</stream:stream>");
    drop(peer);
    let node = &fixture.service.nodes.list[0];
    support::wait_for("no stream is left", || node.jabiru(&["s2s", "--json"], "").trim() == "[]");
    // the next message opens another one
    juliet.send(&message(1));
    fixture.accept("").read_until("<body>1.</body></message>");
    assert!(!juliet.read_until_ping().contains("type='error'"));
}

#[test]
fn queued_stanzas_are_returned_after_a_timeout() {
    simulated!();
    // the server accepts the connection, and sends nothing
    let silent = fixture("queue_time_max = '1s'");
    let mut juliet = Person::online(&silent.service, 0, "juliet");
    juliet.send(&message(0));
    juliet.read_until("id='m0' type='error'");
    juliet.read_until("<remote-server-timeout");
    // for a while, the service does not try again
    juliet.send(&message(1));
    juliet.read_until("id='m1' type='error'");
    let metrics = silent.metrics();
    assert!(metrics.contains("links_failed_total{reason=\"unreachable\"} 1"), "{metrics}");
    assert!(metrics.contains("s2s_manager_returned_total{reason=\"unreachable\"} 2"), "{metrics}");
    let blocking = fixture("block = ['b.example']");
    let mut juliet = Person::online(&blocking.service, 0, "juliet");
    juliet.send(&message(0));
    juliet.read_until("id='m0' type='error'");
    juliet.read_until("<forbidden");
    let metrics = blocking.metrics();
    assert!(metrics.contains("s2s_manager_returned_total{reason=\"forbidden\"} 1"), "{metrics}");
}
