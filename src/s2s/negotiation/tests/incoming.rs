//! Tables of what another server sends on an incoming stream, and of our answers. Tests of
//! authentication are in `authentication`.

use std::collections::VecDeque;

use jabiru_net::{ack, stanza_limit};
use jabiru_xml::framer::Frame;
use jabiru_xmpp::domain_pair::DomainPair;

use super::{CARELESS, LENIENT, S2sTestEnvironment, STRICT, TestStreamReader, domain, header};
use crate::negotiation::incoming::{
    DialbackRequest, IncomingS2sAction, IncomingS2sEvent, IncomingS2sMachine,
};
use crate::negotiation::{DialbackResult, S2sChannel, S2sEnvironment, S2sPolicy};

/// Attributes of the header of a stream from `b.example` to `a.example`.
pub(super) const OPEN: &str = "from='b.example' to='a.example' version='1.0'";
const STARTTLS: &str = "<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>";
pub(super) const MESSAGE: &str = "<message from='romeo@b.example/x' to='juliet@a.example'/>";
pub(super) const KEY: &str = "<db:result from='b.example' to='a.example'>k</db:result>";

/// An incoming stream whose peer is simulated by the test.
pub(super) struct IncomingStreamTest {
    pub(super) environment: S2sTestEnvironment,
    machine: IncomingS2sMachine,
    theirs: TestStreamReader,
    ours: TestStreamReader,
    is_over: bool,
}

impl IncomingStreamTest {
    pub(super) fn new(environment: S2sTestEnvironment, channel: S2sChannel) -> IncomingStreamTest {
        let machine = IncomingS2sMachine::new(channel);
        IncomingStreamTest {
            environment,
            machine,
            theirs: TestStreamReader::new(),
            ours: TestStreamReader::new(),
            is_over: false,
        }
    }

    /// Creates a stream with TLS on which the peer has already sent its header. The peer's
    /// certificate is valid for `certified_domains`.
    pub(super) fn secured(
        policy: S2sPolicy,
        certified_domains: &[&'static str],
    ) -> IncomingStreamTest {
        let mut stream = IncomingStreamTest::new(
            S2sTestEnvironment::new(policy, certified_domains),
            S2sChannel::Tls,
        );
        stream.receive(&header(OPEN));
        stream
    }

    /// A stream whose peer has authenticated by certificate.
    pub(super) fn certified() -> IncomingStreamTest {
        let mut stream = IncomingStreamTest::secured(STRICT, &["b.example"]);
        assert_eq!(
            stream.receive(&auth("Yi5leGFtcGxl")),
            "success, authenticated b.example certificate"
        );
        assert_eq!(stream.receive(&header(OPEN)), "header, features dialback sm");
        stream
    }

    /// Feeds XML from the peer to the state machine, and returns the resulting actions as text.
    pub(super) fn receive(&mut self, text: &str) -> String {
        self.theirs.push(text.as_bytes());
        let mut output = Vec::new();
        while !self.is_over {
            let Some(frame) = self.theirs.next() else {
                break;
            };
            let event = match &frame {
                Frame::Open(header) => IncomingS2sEvent::Opened(header),
                Frame::Element(raw) => IncomingS2sEvent::Element(raw),
                Frame::Close => break,
            };
            self.handle(event, &mut output);
        }
        output.join(", ")
    }

    /// Tells the state machine the result of verifying a dialback key that the peer sent on this
    /// stream. `pair` is our domain followed by the peer's domain.
    pub(super) fn receive_key_result(
        &mut self,
        pair: (&str, &str),
        verdict: DialbackResult,
    ) -> String {
        let id = self.environment.new_stream_id();
        self.receive_key_result_of(id, pair, verdict)
    }

    /// Tells the state machine the result of verifying a dialback key that the peer sent on the
    /// stream `id`. That may be an earlier stream on the same connection. `pair` is our domain
    /// followed by the peer's domain.
    pub(super) fn receive_key_result_of(
        &mut self,
        id: String,
        pair: (&str, &str),
        verdict: DialbackResult,
    ) -> String {
        let pair = DomainPair { ours: domain(pair.0), theirs: domain(pair.1) };
        let request = DialbackRequest { pair, id, key: "k".to_owned() };
        let mut output = Vec::new();
        self.handle(IncomingS2sEvent::KeyVerified(request, verdict), &mut output);
        output.join(", ")
    }

    /// Tells the state machine the outcome of the peer's request to resume an earlier stream.
    /// `handled` is the number of stanzas received on that stream, or `None` if the stream cannot
    /// be resumed.
    pub(super) fn receive_resume_result(&mut self, handled: Option<u32>) -> String {
        let mut output = Vec::new();
        self.handle(IncomingS2sEvent::Resumed("zero".to_owned(), handled), &mut output);
        output.join(", ")
    }

    fn handle(&mut self, event: IncomingS2sEvent<'_>, output: &mut Vec<String>) {
        let mut out = Vec::new();
        self.machine.handle(event, &self.environment, &mut out);
        let mut actions = VecDeque::from(out);
        while let Some(action) = actions.pop_front() {
            match action {
                IncomingS2sAction::Send(bytes) => output.extend(self.ours.describe(&bytes)),
                IncomingS2sAction::Close(bytes, _) => {
                    output.extend(self.ours.describe(&bytes));
                    self.is_over = true;
                }
                IncomingS2sAction::StartTls(domain) => {
                    output.push(format!("secure {domain}"));
                    self.theirs.restart();
                    self.ours.restart();
                    let mut more = Vec::new();
                    self.machine.handle(IncomingS2sEvent::Secured, &self.environment, &mut more);
                    actions.extend(more);
                }
                IncomingS2sAction::Restart => {
                    self.theirs.restart();
                    self.ours.restart();
                }
                IncomingS2sAction::VerifyKey(question) => {
                    output.push(format!("ask {} {}", question.pair.theirs, question.key));
                }
                IncomingS2sAction::Authenticated(theirs, proof) => {
                    output.push(format!("authenticated {theirs} {}", proof.word()));
                }
                IncomingS2sAction::Stanza(stanza) => {
                    let from = stanza.from.expect("checked");
                    output.push(format!("stanza {from}"));
                }
                IncomingS2sAction::ErrorReply(_) => output.push("error reply".to_owned()),
                IncomingS2sAction::Bidirectional(pair, bytes_max) => {
                    let limit = match bytes_max {
                        stanza_limit::UNKNOWN => String::new(),
                        bytes_max => format!(" {bytes_max}"),
                    };
                    output.push(format!("bidirectional {} {}{limit}", pair.ours, pair.theirs))
                }
                IncomingS2sAction::AcksEnabled(None) => output.push("counted".to_owned()),
                IncomingS2sAction::AcksEnabled(Some(id)) => {
                    output.push(format!("counted, resumable {id}"))
                }
                IncomingS2sAction::Resume(pair, id, h) => {
                    output.push(format!("resume {} {} {id} {h}", pair.ours, pair.theirs));
                }
                IncomingS2sAction::AckRequested(h) => {
                    output.extend(self.ours.describe(&ack::answer(h)))
                }
                IncomingS2sAction::Acknowledged(h) => output.push(format!("handled {h}")),
                IncomingS2sAction::AuthFailed => output.push("failed".to_owned()),
            }
        }
    }
}

pub(super) fn auth(text: &str) -> String {
    format!("<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='EXTERNAL'>{text}</auth>")
}

pub(super) fn sm_element(content: &str) -> String {
    format!("<{content} xmlns='urn:xmpp:sm:3'/>")
}

/// Tests each row on a new stream, which `start` creates. A row consists of the peer's input and
/// the expected actions.
#[track_caller]
pub(super) fn check_rows(start: impl Fn() -> IncomingStreamTest, rows: &[(&str, &str)]) {
    for (input, expected) in rows {
        let mut stream = start();
        assert_eq!(stream.receive(input), *expected, "{input}");
        assert_eq!(stream.is_over, expected.ends_with("end"), "{input}");
    }
}

#[test]
fn incoming_header_gets_features_or_an_error() {
    let plain = || IncomingStreamTest::new(S2sTestEnvironment::new(STRICT, &[]), S2sChannel::Plain);
    let opening =
        |attributes: &str, expected: &str| check_rows(plain, &[(&header(attributes), expected)]);
    opening(OPEN, "header, features tls!");
    opening("to='a.example' version='1.0'", "header, features tls!");
    opening("from='b.example' to='a.example'", "header without version");
    opening("from='b.example' to='a.example' version='1.9'", "header, features tls!");
    for (attributes, condition) in [
        ("from='b.example' version='1.0'", "improper-addressing"),
        ("from='b.example' to='x.example' version='1.0'", "host-unknown"),
        ("from='b.example' to='a b' version='1.0'", "host-unknown"),
        ("from='a b' to='a.example' version='1.0'", "invalid-from"),
        ("from='c.a.example' to='a.example' version='1.0'", "invalid-from"),
    ] {
        opening(attributes, &format!("header, error {condition}, end"));
    }
    let blocked = "policy-violation (this server does not federate with yours)";
    opening(
        "from='bad.example' to='a.example' version='1.0'",
        &format!("header, error {blocked}, end"),
    );
    for (from, to) in [("jabber:server'", "jabber:client'"), ("etherx", "other")] {
        let header = header(OPEN).replace(from, to);
        check_rows(plain, &[(&header, "header, error invalid-namespace, end")]);
    }
    // if TLS is not required, authentication is offered without it as well
    let careless =
        || IncomingStreamTest::new(S2sTestEnvironment::new(CARELESS, &[]), S2sChannel::Plain);
    check_rows(careless, &[(&header(OPEN), "header, features tls dialback")]);
}

#[test]
fn incoming_stream_requires_tls_first() {
    let plain = || {
        let mut stream = IncomingStreamTest::new(
            S2sTestEnvironment::new(LENIENT, &["b.example"]),
            S2sChannel::Plain,
        );
        stream.receive(&header(OPEN));
        stream
    };
    check_rows(
        plain,
        &[
            (STARTTLS, "proceed, secure a.example"),
            (&auth("="), "failure encryption-required, failed"),
            (KEY, "failed, error policy-violation (TLS is required), end"),
            (MESSAGE, "error not-authorized, end"),
        ],
    );
    let mut stream = plain();
    stream.receive(STARTTLS);
    assert_eq!(stream.receive(&header(OPEN)), "header, features external dialback");
    assert_eq!(stream.receive(STARTTLS), "error unsupported-stanza-type, end");
    // a restarted stream must be between the same two domains
    let mut stream = plain();
    stream.receive(STARTTLS);
    let other = header("from='d.example' to='a.example' version='1.0'");
    assert_eq!(stream.receive(&other), "header, error invalid-from, end");
    let mut stream = plain();
    stream.receive(STARTTLS);
    let other = header("from='b.example' to='c.a.example' version='1.0'");
    assert_eq!(stream.receive(&other), "header, error host-unknown, end");
}

#[test]
fn incoming_stanza_needs_an_authenticated_sender() {
    check_rows(
        IncomingStreamTest::certified,
        &[
            (MESSAGE, "stanza romeo@b.example/x"),
            (&MESSAGE.replace("@a.", "@c.a."), "stanza romeo@b.example/x"),
            // the resource may be a nickname in a chat room, which may have any characters
            (&MESSAGE.replace("/x", "/café ☕"), "stanza romeo@b.example/café ☕"),
            // a stanza with an invalid sender is dropped, and the stream continues
            (&MESSAGE.replace("romeo@", "ro meo@"), ""),
            (&MESSAGE.replace("romeo@b.", "ro meo@d."), "error invalid-from, end"),
            (&MESSAGE.replace("@b.", "@d."), "error invalid-from, end"),
            (&MESSAGE.replace("@b.", "@a."), "error invalid-from, end"),
            (&MESSAGE.replace("@a.", "@x."), "error host-unknown, end"),
            ("<message from='romeo@b.example'/>", "error improper-addressing, end"),
            ("<message to='juliet@a.example'/>", "error improper-addressing, end"),
            (
                &MESSAGE.replace("<message", "<message xmlns='jabber:client'"),
                "error invalid-namespace, end",
            ),
            ("<what xmlns='is:this'/>", "error unsupported-stanza-type, end"),
            ("<what/>", "error unsupported-stanza-type, end"),
            // if the recipient's address is invalid, the sender gets an error
            (&MESSAGE.replace("juliet@", "ju liet@"), "error reply"),
            // a request without payload
            ("<iq from='x@b.example' to='a.example' type='get' id='1'/>", "error reply"),
            (
                "<iq from='x@d.example' to='a.example' type='get' id='1'/>",
                "error invalid-from, end",
            ),
        ],
    );
}

#[test]
fn incoming_stanzas_are_counted_after_enable() {
    let mut stream = IncomingStreamTest::secured(STRICT, &["b.example"]);
    assert_eq!(stream.receive(&sm_element("enable")), "failed unexpected-request");
    let mut stream = IncomingStreamTest::certified();
    assert_eq!(stream.receive(&sm_element("r")), "", "acknowledgements are not enabled yet");
    assert_eq!(stream.receive(MESSAGE), "stanza romeo@b.example/x");
    assert_eq!(stream.receive(&sm_element("enable")), "enabled, counted");
    assert_eq!(stream.receive(&sm_element("r")), "a h=0");
    stream.receive(MESSAGE);
    // an invalid stanza counts as well
    stream.receive("<iq from='x@b.example' to='a.example' type='get' id='1'/>");
    assert_eq!(stream.receive(&sm_element("r")), "a h=2");
    assert_eq!(stream.receive(&sm_element("resume")), "failed item-not-found");
    // the peer's acknowledgement of our stanzas
    assert_eq!(stream.receive(&sm_element("a h='3'")), "handled 3");
    assert_eq!(stream.receive(&sm_element("a")), "error bad-format, end");
    let mut stream = IncomingStreamTest::certified();
    stream.receive(&sm_element("enable"));
    let twice = "policy-violation (stream management is enabled already)";
    let ends = format!("failed unexpected-request, error {twice}, end");
    assert_eq!(stream.receive(&sm_element("enable")), ends);
}

#[test]
fn external_stream_error_follows_a_header() {
    let environment = S2sTestEnvironment::new(STRICT, &[]);
    let error = jabiru_xmpp::error::StreamCondition::SystemShutdown.into();
    let fresh = IncomingStreamTest::new(S2sTestEnvironment::new(STRICT, &[]), S2sChannel::Plain);
    let last_bytes = fresh.machine.fail(&error, "a.example", &environment);
    assert_eq!(
        TestStreamReader::new().describe(&last_bytes).join(", "),
        "header, error system-shutdown, end"
    );
    let mut stream = IncomingStreamTest::certified();
    let last_bytes = stream.machine.fail(&error, "a.example", &environment);
    assert_eq!(stream.ours.describe(&last_bytes).join(", "), "error system-shutdown, end");
}
