//! Tables of what another server sends on an outgoing stream, and of our actions.

use std::collections::VecDeque;

use jabiru_net::{ack, stanza_limit};
use jabiru_xml::framer::Frame;
use jabiru_xmpp::domain_pair::DomainPair;

use super::{CARELESS, LENIENT, S2sTestEnvironment, STRICT, TestStreamReader, domain, header};
use crate::negotiation::incoming::DialbackRequest;
use crate::negotiation::outgoing::{
    OutgoingS2sAction, OutgoingS2sEvent, OutgoingS2sMachine, S2sPurpose, S2sStreamError,
};
use crate::negotiation::{S2sChannel, S2sPolicy};

pub(super) const OPEN: &str = "from='b.example' to='a.example' id='7' version='1.0'";
const PROCEED: &str = "<proceed xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>";
const TLS: &str = "<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>";
pub(super) const EXTERNAL: &str = "<mechanisms xmlns='urn:ietf:params:xml:ns:xmpp-sasl'>\
    <mechanism>EXTERNAL</mechanism></mechanisms>";
pub(super) const SUCCESS: &str = "<success xmlns='urn:ietf:params:xml:ns:xmpp-sasl'/>";
const FAILURE: &str =
    "<failure xmlns='urn:ietf:params:xml:ns:xmpp-sasl'><not-authorized/></failure>";
pub(super) const SM: &str = "<sm xmlns='urn:xmpp:sm:3'/>";
pub(super) const VALID: &str = "<db:result from='b.example' to='a.example' type='valid'/>";

/// A stream from `a.example` to `b.example`.
pub(super) struct OutgoingStreamTest {
    environment: S2sTestEnvironment,
    pub(super) machine: OutgoingS2sMachine,
    pub(super) theirs: TestStreamReader,
    pub(super) ours: TestStreamReader,
    is_over: bool,
}

pub(super) fn pair() -> DomainPair {
    DomainPair { ours: domain("a.example"), theirs: domain("b.example") }
}

/// The text that `describe_element` returns for our `<db:result/>` element, which carries the
/// dialback key for `b.example` on the stream with the id `7`.
pub(super) fn dialback_key_element() -> String {
    let environment = S2sTestEnvironment::new(STRICT, &[]);
    let secrets = crate::negotiation::S2sEnvironment::dialback_secrets(&environment);
    let key = secrets.key(&domain("b.example"), &domain("a.example"), "7");
    format!("result a.example b.example {key}")
}

pub(super) fn features(all: &[&str]) -> String {
    format!("<stream:features>{}</stream:features>", all.concat())
}

pub(super) fn sm_element(content: &str) -> String {
    format!("<{content} xmlns='urn:xmpp:sm:3'/>")
}

impl OutgoingStreamTest {
    pub(super) fn new(
        policy: S2sPolicy,
        certified_domains: &[&'static str],
        channel: S2sChannel,
        purpose: S2sPurpose,
    ) -> OutgoingStreamTest {
        let machine = OutgoingS2sMachine::new(pair(), policy, purpose, channel);
        let environment = S2sTestEnvironment::new(policy, certified_domains);
        let (theirs, ours) = (TestStreamReader::new(), TestStreamReader::new());
        let mut stream = OutgoingStreamTest { environment, machine, theirs, ours, is_over: false };
        let mut output = Vec::new();
        stream.handle(OutgoingS2sEvent::Connected, &mut output);
        assert_eq!(output, ["header"]);
        stream
    }

    /// A stream without TLS, after the peer's header.
    pub(super) fn plain(policy: S2sPolicy) -> OutgoingStreamTest {
        let mut stream =
            OutgoingStreamTest::new(policy, &["b.example"], S2sChannel::Plain, S2sPurpose::Stanzas);
        assert_eq!(stream.receive(&header(OPEN)), "");
        stream
    }

    /// A stream with TLS, after the peer's header.
    pub(super) fn secured(
        policy: S2sPolicy,
        certified_domains: &[&'static str],
    ) -> OutgoingStreamTest {
        let mut stream = OutgoingStreamTest::new(
            policy,
            certified_domains,
            S2sChannel::Tls,
            S2sPurpose::Stanzas,
        );
        assert_eq!(stream.receive(&header(OPEN)), "");
        stream
    }

    /// Creates a stream on which we have authenticated by certificate. `last` lists the features
    /// that the peer offers after authentication.
    pub(super) fn established(last: &[&str]) -> OutgoingStreamTest {
        let mut stream = OutgoingStreamTest::secured(STRICT, &["b.example"]);
        assert_eq!(stream.receive(&features(&[EXTERNAL])), "auth EXTERNAL");
        assert_eq!(stream.receive(SUCCESS), "header");
        assert_eq!(stream.receive(&header(OPEN)), "");
        let acks = if last.contains(&SM) { "Offered" } else { "None" };
        assert_eq!(stream.receive(&features(last)), format!("established certificate {acks}"));
        stream
    }

    pub(super) fn receive(&mut self, text: &str) -> String {
        self.theirs.push(text.as_bytes());
        let mut output = Vec::new();
        while !self.is_over {
            let Some(frame) = self.theirs.next() else {
                break;
            };
            let event = match &frame {
                Frame::Open(header) => OutgoingS2sEvent::Opened(header),
                Frame::Element(raw) => OutgoingS2sEvent::Element(raw),
                Frame::Close => break,
            };
            self.handle(event, &mut output);
        }
        output.join(", ")
    }

    pub(super) fn handle(&mut self, event: OutgoingS2sEvent<'_>, output: &mut Vec<String>) {
        let mut out = Vec::new();
        self.machine.handle(event, &self.environment, &mut out);
        let mut actions = VecDeque::from(out);
        while let Some(action) = actions.pop_front() {
            match action {
                OutgoingS2sAction::Send(bytes) => output.extend(self.ours.describe(&bytes)),
                OutgoingS2sAction::Close(bytes, error) => {
                    output.extend(self.ours.describe(&bytes));
                    self.is_over = true;
                    output.push(match error {
                        S2sStreamError::ClosedByPeer(text) => format!("closed by peer: {text}"),
                        S2sStreamError::ProtocolViolation(_) => "protocol error".to_owned(),
                        S2sStreamError::NoTls => "no tls".to_owned(),
                        S2sStreamError::Certificate => "certificate".to_owned(),
                        S2sStreamError::AuthRefused(reason) => format!("refused {reason}"),
                    });
                }
                OutgoingS2sAction::StartTls => {
                    output.push("secure".to_owned());
                    self.theirs.restart();
                    self.ours.restart();
                    let mut more = Vec::new();
                    self.machine.handle(OutgoingS2sEvent::Secured, &self.environment, &mut more);
                    actions.extend(more);
                }
                OutgoingS2sAction::Restart => {
                    self.theirs.restart();
                    self.ours.restart();
                }
                OutgoingS2sAction::Established(proof, acks) => {
                    output.push(format!("established {} {acks:?}", proof.word()));
                }
                OutgoingS2sAction::AckRequested(h) => {
                    output.extend(self.ours.describe(&ack::answer(h)))
                }
                OutgoingS2sAction::Acknowledged(h) => output.push(format!("handled {h}")),
                OutgoingS2sAction::AcksRefused => output.push("uncounted".to_owned()),
                OutgoingS2sAction::Resumable(id) => output.push(format!("resumable {id}")),
                OutgoingS2sAction::Stanza(stanza) => {
                    let from = stanza.from.expect("checked");
                    output.push(format!("stanza {from}"));
                }
                OutgoingS2sAction::ErrorReply(_) => output.push("error reply".to_owned()),
                OutgoingS2sAction::KeyVerified(verdict) => {
                    output.push(format!("answered {verdict:?}"))
                }
            }
        }
    }
}

/// Tests each row on a new stream, which `start` creates. A row consists of the peer's input and
/// the expected actions.
#[track_caller]
pub(super) fn check_rows(start: impl Fn() -> OutgoingStreamTest, rows: &[(&str, &str)]) {
    for (input, expected) in rows {
        assert_eq!(start().receive(input), *expected, "{input}");
    }
}

#[test]
fn outgoing_stream_checks_the_header() {
    let fresh = || OutgoingStreamTest::new(STRICT, &[], S2sChannel::Plain, S2sPurpose::Stanzas);
    check_rows(
        fresh,
        &[
            (&header(OPEN), ""),
            (
                &header(OPEN).replace("jabber:server'", "jabber:client'"),
                "error invalid-namespace, end, protocol error",
            ),
            (
                &header(OPEN).replace("etherx", "other"),
                "error invalid-namespace, end, protocol error",
            ),
            // a server without stream features
            (&header("from='b.example' id='7'"), "end, no tls"),
            (&header("from='b.example' id='7' version='0.9'"), "end, no tls"),
        ],
    );
    let without_version =
        OutgoingStreamTest::new(CARELESS, &[], S2sChannel::Plain, S2sPurpose::Stanzas)
            .receive(&header("from='b.example' id='7'"));
    assert_eq!(without_version, dialback_key_element());
}

#[test]
fn outgoing_stream_requests_tls_even_if_not_offered() {
    let strict = || OutgoingStreamTest::plain(STRICT);
    check_rows(
        strict,
        &[
            (&features(&[TLS]), "starttls"),
            (&features(&[]), "starttls"),
            (&features(&[EXTERNAL]), "starttls"),
            (PROCEED, "error unsupported-stanza-type, end, protocol error"),
            (
                "<stream:error><host-unknown xmlns='urn:ietf:params:xml:ns:xmpp-streams'/></stream:error>",
                "end, closed by peer: host-unknown",
            ),
        ],
    );
    let mut stream = strict();
    stream.receive(&features(&[TLS]));
    assert_eq!(stream.receive(PROCEED), "secure, header");
    assert_eq!(stream.receive(&header(OPEN)), "");
    let mut stream = strict();
    stream.receive(&features(&[TLS]));
    assert_eq!(stream.receive(&PROCEED.replace("proceed", "failure")), "end, no tls");
    // if TLS is not required, it is used where the peer offers it
    check_rows(
        || OutgoingStreamTest::plain(CARELESS),
        &[(&features(&[TLS]), "starttls"), (&features(&[]), &dialback_key_element())],
    );
}

#[test]
fn outgoing_stream_tries_certificate_then_dialback() {
    let secured = || OutgoingStreamTest::secured(STRICT, &["b.example"]);
    check_rows(
        secured,
        &[(&features(&[EXTERNAL]), "auth EXTERNAL"), (&features(&[]), &dialback_key_element())],
    );
    let mut stream = secured();
    stream.receive(&features(&[EXTERNAL]));
    assert_eq!(stream.receive(FAILURE), dialback_key_element(), "after a refused certificate");
    assert_eq!(stream.receive(VALID), "established dialback None");
    let mut stream = secured();
    stream.receive(&features(&[EXTERNAL]));
    assert_eq!(
        stream.receive("<what xmlns='is:this'/>"),
        "error unsupported-stanza-type, end, protocol error"
    );
    OutgoingStreamTest::established(&[]);
    OutgoingStreamTest::established(&[SM]);
}

#[test]
fn outgoing_stream_requires_a_valid_certificate() {
    check_rows(
        || OutgoingStreamTest::secured(STRICT, &[]),
        &[(&features(&[EXTERNAL]), "end, certificate"), (&features(&[]), "end, certificate")],
    );
    check_rows(
        || OutgoingStreamTest::secured(LENIENT, &[]),
        &[(&features(&[EXTERNAL]), "auth EXTERNAL"), (&features(&[]), &dialback_key_element())],
    );
}

#[test]
fn outgoing_stream_handles_the_dialback_result() {
    let expecting_result = || {
        let mut stream = OutgoingStreamTest::secured(LENIENT, &[]);
        stream.receive(&features(&[]));
        stream
    };
    let error = VALID.replace("valid", "error");
    check_rows(
        expecting_result,
        &[
            (VALID, "established dialback None"),
            (&VALID.replace("valid", "invalid"), "end, refused our dialback key is wrong"),
            (&error, "end, refused dialback has failed"),
            // an answer about another domain
            (&VALID.replace("b.example", "d.example"), ""),
            (&VALID.replace("a.example", "c.a.example"), ""),
            (
                &VALID.replace("result", "verify"),
                "error unsupported-stanza-type, end, protocol error",
            ),
            (
                "<db:result from='b.example' to='a.example'>k</db:result>",
                "error unsupported-stanza-type, end, protocol error",
            ),
        ],
    );
}

#[test]
fn outgoing_stream_verifies_a_dialback_key() {
    let open_stream = |policy, channel| {
        let (id, key) = ("9".to_owned(), "k".to_owned());
        let request = DialbackRequest { pair: pair(), id, key };
        let mut stream =
            OutgoingStreamTest::new(policy, &[], channel, S2sPurpose::VerifyKey(request));
        stream.receive(&header(OPEN));
        stream
    };
    assert_eq!(open_stream(STRICT, S2sChannel::Plain).receive(&features(&[TLS])), "starttls");
    // verifying a key needs no authentication on either side
    let expecting_answer = || {
        let mut stream = open_stream(STRICT, S2sChannel::Tls);
        assert_eq!(stream.receive(&features(&[EXTERNAL])), "verify a.example b.example k");
        stream
    };
    let valid = "<db:verify from='b.example' to='a.example' id='9' type='valid'/>";
    check_rows(
        expecting_answer,
        &[
            (valid, "answered Valid"),
            (&valid.replace("valid", "invalid"), "answered Invalid"),
            (&valid.replace("valid", "error"), "answered Unknown"),
            (&valid.replace("b.example", "d.example"), ""),
            (&valid.replace("'9'", "'8'"), "error unsupported-stanza-type, end, protocol error"),
            (VALID, "error unsupported-stanza-type, end, protocol error"),
        ],
    );
}

#[test]
fn outgoing_stream_knows_the_largest_stanza_that_the_peer_accepts() {
    let limit = |last: &[&str]| OutgoingStreamTest::established(last).machine.stanza_bytes_max();
    assert_eq!(limit(&[&stanza_limit::write(30_000)]), 30_000);
    assert_eq!(limit(&[SM]), stanza_limit::UNKNOWN);
    // after dialback, the peer offers no further features
    let mut stream = OutgoingStreamTest::secured(LENIENT, &[]);
    stream.receive(&features(&[&stanza_limit::write(30_000)]));
    assert_eq!(stream.receive(VALID), "established dialback None");
    assert_eq!(stream.machine.stanza_bytes_max(), 30_000);
}

#[test]
fn outgoing_stream_refuses_stanzas_of_the_peer() {
    check_rows(
        || OutgoingStreamTest::established(&[SM]),
        &[
            (
                "<message from='romeo@b.example' to='juliet@a.example'/>",
                "error not-authorized, end, protocol error",
            ),
            (&sm_element("a h='3'"), "handled 3"),
            (&sm_element("a"), "error unsupported-stanza-type, end, protocol error"),
            (&sm_element("a h='x'"), "error unsupported-stanza-type, end, protocol error"),
            (&sm_element("r"), "a h=0"),
            (&sm_element("failed"), "uncounted"),
            (&sm_element("enabled"), ""),
            (&sm_element("enabled id='x'"), ""),
            (&sm_element("enabled id='x' resume='true'"), "resumable x"),
            ("<what xmlns='is:this'/>", ""),
            (
                "<stream:error><reset xmlns='urn:ietf:params:xml:ns:xmpp-streams'/></stream:error>",
                "end, closed by peer: reset",
            ),
        ],
    );
}
