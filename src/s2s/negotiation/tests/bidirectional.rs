//! Bidirectional streams (XEP-0288), opened by either side.

use jabiru_net::stanza_limit;
use jabiru_xmpp::domain_pair::DomainPair;

use super::incoming::{self, IncomingStreamTest, KEY, MESSAGE, auth};
use super::outgoing::{
    self, EXTERNAL, OutgoingStreamTest, SM, SUCCESS, VALID, dialback_key_element, features,
    sm_element,
};
use super::{CARELESS, LENIENT, S2sTestEnvironment, STRICT, header};
use crate::negotiation::incoming::DialbackRequest;
use crate::negotiation::outgoing::S2sPurpose;
use crate::negotiation::{DialbackResult, S2sChannel, S2sPolicy};

const OFFER: &str = "<bidi xmlns='urn:xmpp:features:bidi'/>";
const REQUEST: &str = "<bidi xmlns='urn:xmpp:bidi'/>";

/// [`STRICT`], with bidirectional streams.
const STRICT_BIDI: S2sPolicy = S2sPolicy { bidirectional: true, ..STRICT };
const LENIENT_BIDI: S2sPolicy = S2sPolicy { bidirectional: true, ..LENIENT };

#[test]
fn bidi_is_offered_with_tls_before_authentication() {
    let features = |policy, channel| {
        IncomingStreamTest::new(S2sTestEnvironment::new(policy, &["b.example"]), channel)
            .receive(&header(incoming::OPEN))
    };
    assert_eq!(features(STRICT_BIDI, S2sChannel::Tls), "header, features external dialback bidi");
    assert_eq!(features(STRICT, S2sChannel::Tls), "header, features external dialback");
    assert_eq!(features(STRICT_BIDI, S2sChannel::Plain), "header, features tls!");
    let careless = S2sPolicy { bidirectional: true, ..CARELESS };
    assert_eq!(features(careless, S2sChannel::Plain), "header, features tls dialback");
    // a request is refused if the feature was not offered
    let refused = "error unsupported-stanza-type, end";
    assert_eq!(IncomingStreamTest::secured(STRICT, &["b.example"]).receive(REQUEST), refused);
    let mut plain =
        IncomingStreamTest::new(S2sTestEnvironment::new(careless, &[]), S2sChannel::Plain);
    plain.receive(&header(incoming::OPEN));
    assert_eq!(plain.receive(REQUEST), refused);
    let mut late = IncomingStreamTest::certified();
    late.environment.policy = STRICT_BIDI;
    assert_eq!(late.receive(REQUEST), refused);
}

#[test]
fn bidi_starts_after_the_last_features_with_a_certificate() {
    let mut stream = IncomingStreamTest::secured(STRICT_BIDI, &["b.example"]);
    assert_eq!(stream.receive(REQUEST), "");
    assert_eq!(stream.receive(&auth("=")), "success, authenticated b.example certificate");
    let last = "header, features dialback sm, bidirectional a.example b.example";
    assert_eq!(stream.receive(&header(incoming::OPEN)), last);
    assert_eq!(stream.receive(MESSAGE), "stanza romeo@b.example/x");
    // the peer says how large a stanza may be
    let mut limited = IncomingStreamTest::secured(STRICT_BIDI, &["b.example"]);
    limited.receive(&REQUEST.replace("/>", &format!(">{}</bidi>", stanza_limit::write(30_000))));
    limited.receive(&auth("="));
    assert_eq!(limited.receive(&header(incoming::OPEN)), format!("{last} 30000"));
    // the stream is not bidirectional for a second domain
    let other_key = KEY.replace("b.example", "d.example");
    stream.environment.certified_domains.push("d.example");
    let authenticated = "result a.example d.example valid, authenticated d.example certificate";
    assert_eq!(stream.receive(&other_key), authenticated);
    // without a request the stream is not bidirectional
    let mut stream = IncomingStreamTest::secured(STRICT_BIDI, &["b.example"]);
    stream.receive(&auth("="));
    assert_eq!(stream.receive(&header(incoming::OPEN)), "header, features dialback sm");
}

#[test]
fn bidi_starts_after_a_valid_dialback() {
    let mut stream = IncomingStreamTest::secured(LENIENT_BIDI, &[]);
    assert_eq!(stream.receive(&format!("{REQUEST}{KEY}")), "ask b.example k");
    let pair = ("a.example", "b.example");
    let valid = "result a.example b.example valid, authenticated b.example dialback";
    let expected = format!("{valid}, bidirectional a.example b.example");
    assert_eq!(stream.receive_key_result(pair, DialbackResult::Valid), expected);
    let mut stream = IncomingStreamTest::secured(LENIENT_BIDI, &[]);
    stream.receive(&format!("{REQUEST}{KEY}"));
    let unknown = "result a.example b.example remote-server-timeout, failed";
    assert_eq!(stream.receive_key_result(pair, DialbackResult::Unknown), unknown);
}

#[test]
fn bidi_is_requested_with_tls_before_authentication() {
    let offers = |policy, all: &[&str]| {
        OutgoingStreamTest::secured(policy, &["b.example"])
            .receive(&features(&[&[OFFER], all].concat()))
    };
    assert_eq!(offers(STRICT_BIDI, &[EXTERNAL]), "bidi, auth EXTERNAL");
    assert_eq!(offers(STRICT_BIDI, &[]), format!("bidi, {}", dialback_key_element()));
    assert_eq!(offers(STRICT, &[EXTERNAL]), "auth EXTERNAL");
    let careless = S2sPolicy { bidirectional: true, ..CARELESS };
    assert_eq!(
        OutgoingStreamTest::plain(careless).receive(&features(&[OFFER])),
        dialback_key_element()
    );
    // a stream for verifying a key is not bidirectional
    let pair: DomainPair = outgoing::pair();
    let purpose =
        S2sPurpose::VerifyKey(DialbackRequest { pair, id: "9".to_owned(), key: "k".to_owned() });
    let mut asking = OutgoingStreamTest::new(STRICT_BIDI, &["b.example"], S2sChannel::Tls, purpose);
    asking.receive(&header(outgoing::OPEN));
    assert_eq!(asking.receive(&features(&[OFFER])), "verify a.example b.example k");
}

/// Opens a bidirectional stream to the peer. `last` is the peer's final set of stream features,
/// offered after authentication.
fn open(last: &[&str]) -> OutgoingStreamTest {
    let mut stream = OutgoingStreamTest::secured(STRICT_BIDI, &["b.example"]);
    assert_eq!(stream.receive(&features(&[OFFER, EXTERNAL])), "bidi, auth EXTERNAL");
    stream.receive(SUCCESS);
    stream.receive(&header(outgoing::OPEN));
    assert!(stream.receive(&features(last)).starts_with("established certificate"));
    stream
}

#[test]
fn bidi_accepts_only_stanzas_of_the_domain_pair() {
    outgoing::check_rows(
        || open(&[]),
        &[
            (MESSAGE, "stanza romeo@b.example/x"),
            (&MESSAGE.replace("@b.", "@d."), "error invalid-from, end, protocol error"),
            (&MESSAGE.replace("@b.", "@a."), "error invalid-from, end, protocol error"),
            // a domain of ours, but not the one of this stream
            (&MESSAGE.replace("@a.", "@c.a."), "error invalid-from, end, protocol error"),
            ("<message from='x@b.example'/>", "error improper-addressing, end, protocol error"),
            ("<message to='x@a.example'/>", "error improper-addressing, end, protocol error"),
            ("<iq from='x@b.example' to='a.example' type='get' id='1'/>", "error reply"),
            (
                "<iq from='x@d.example' to='a.example' type='get' id='1'/>",
                "error invalid-from, end, protocol error",
            ),
            ("<what/>", "error unsupported-stanza-type, end, protocol error"),
        ],
    );
    let mut stream = OutgoingStreamTest::secured(LENIENT_BIDI, &[]);
    stream.receive(&features(&[OFFER]));
    // no stanza is accepted before the stream is authenticated
    assert_eq!(stream.receive(MESSAGE), "error unsupported-stanza-type, end, protocol error");
    let mut stream = OutgoingStreamTest::secured(LENIENT_BIDI, &[]);
    stream.receive(&features(&[OFFER]));
    assert_eq!(stream.receive(VALID), "established dialback None");
    assert_eq!(stream.receive(MESSAGE), "stanza romeo@b.example/x");
}

#[test]
fn bidi_counts_stanzas_after_acks_are_enabled() {
    let mut stream = open(&[SM]);
    stream.receive(MESSAGE);
    assert_eq!(stream.receive(&sm_element("enabled")), "");
    assert_eq!(stream.receive(&sm_element("r")), "a h=0");
    stream.receive(MESSAGE);
    stream.receive("<iq from='x@b.example' to='a.example' type='get' id='1'/>");
    assert_eq!(stream.receive(&sm_element("r")), "a h=2");
    assert_eq!(stream.receive(&sm_element("a h='1'")), "handled 1");
}
