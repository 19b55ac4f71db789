//! Resuming streams on another connection (XEP-0198 §5), from either side.

use jabiru_net::ack::S2sResumeParams;

use super::incoming::{IncomingStreamTest, MESSAGE};
use super::outgoing::{
    EXTERNAL, OPEN, OutgoingStreamTest, SM, SUCCESS, check_rows, features, pair, sm_element,
};
use super::{STRICT, header};
use crate::negotiation::S2sChannel;
use crate::negotiation::outgoing::{OutgoingS2sEvent, OutgoingS2sMachine, S2sPurpose};

#[test]
fn incoming_stream_resumes_after_certificate_authentication() {
    let enable = sm_element("enable resume='true'");
    let resume = sm_element("resume previd='zero' h='3'");
    let mut stream = IncomingStreamTest::certified();
    assert_eq!(stream.receive(&enable), "enabled resume=true, counted, resumable one");
    // stream management is enabled already
    assert_eq!(stream.receive(&resume), "failed item-not-found");
    let mut stream = IncomingStreamTest::certified();
    assert_eq!(stream.receive(&resume), "resume a.example b.example zero 3");
    assert_eq!(stream.receive_resume_result(Some(7)), "resumed h=7 previd=zero");
    stream.receive(MESSAGE);
    assert_eq!(stream.receive(&sm_element("r")), "a h=8");
    // if the stream is unknown, the peer can enable stream management for a new one
    let mut stream = IncomingStreamTest::certified();
    stream.receive(&resume);
    assert_eq!(stream.receive_resume_result(None), "failed item-not-found");
    assert_eq!(stream.receive(&enable), "enabled resume=true, counted, resumable one");
    for wrong in ["resume", "resume previd='zero'", "resume h='3'", "resume previd='zero' h='x'"] {
        assert_eq!(
            IncomingStreamTest::certified().receive(&sm_element(wrong)),
            "failed item-not-found",
            "{wrong}"
        );
    }
    let mut unauthenticated = IncomingStreamTest::secured(STRICT, &["b.example"]);
    assert_eq!(unauthenticated.receive(&resume), "failed item-not-found");
}

#[test]
fn outgoing_stream_resumes_or_starts_anew() {
    let reconnect = |last: &[&str]| {
        let mut stream = OutgoingStreamTest::secured(STRICT, &["b.example"]);
        let params = S2sResumeParams { id: "x".to_owned(), handled: 2, acknowledged: 5 };
        stream.machine =
            OutgoingS2sMachine::new(pair(), STRICT, S2sPurpose::Stanzas, S2sChannel::Tls)
                .with_resume(Some(params));
        let mut output = Vec::new();
        stream.theirs.restart();
        stream.ours.restart();
        stream.handle(OutgoingS2sEvent::Connected, &mut output);
        stream.receive(&header(OPEN));
        stream.receive(&features(&[EXTERNAL]));
        stream.receive(SUCCESS);
        stream.receive(&header(OPEN));
        let output = stream.receive(&features(last));
        (stream, output)
    };
    assert_eq!(reconnect(&[]).1, "established certificate None");
    let resumed = || {
        let (stream, output) = reconnect(&[SM]);
        assert_eq!(output, "resume h=2 previd=x");
        stream
    };
    check_rows(
        resumed,
        &[
            (&sm_element("resumed previd='x' h='6'"), "established certificate Resumed(6)"),
            (&sm_element("failed"), "established certificate Offered"),
            (
                &sm_element("resumed previd='x'"),
                "error unsupported-stanza-type, end, protocol error",
            ),
            (&sm_element("enabled"), "error unsupported-stanza-type, end, protocol error"),
        ],
    );
    let mut stream = resumed();
    stream.receive(&sm_element("resumed previd='x' h='6'"));
    assert_eq!(stream.receive(&sm_element("r")), "a h=2", "earlier stanzas count");
}
