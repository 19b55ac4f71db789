//! Tests of the authentication of another server: tables of its input and our answers.

use super::incoming::{IncomingStreamTest, KEY, MESSAGE, OPEN, auth, check_rows};
use super::{CARELESS, LENIENT, S2sTestEnvironment, STRICT, domain, header};
use crate::negotiation::{DialbackResult, S2sChannel, S2sEnvironment};

#[test]
fn sasl_external_requires_a_valid_certificate() {
    let features = |policy, certified_domains: &[&'static str]| {
        IncomingStreamTest::new(S2sTestEnvironment::new(policy, certified_domains), S2sChannel::Tls)
            .receive(&header(OPEN))
    };
    assert_eq!(features(STRICT, &["b.example"]), "header, features external dialback");
    assert_eq!(features(STRICT, &["d.example"]), "header, features");
    assert_eq!(features(LENIENT, &["d.example"]), "header, features dialback");
    let failure = |condition: &str| format!("failure {condition}, failed");
    let secured = || IncomingStreamTest::secured(STRICT, &["b.example"]);
    check_rows(
        secured,
        &[
            (&auth("Yi5leGFtcGxl"), "success, authenticated b.example certificate"),
            (&auth("="), "success, authenticated b.example certificate"),
            (&auth(""), "challenge"),
            (&auth("*"), &failure("incorrect-encoding")),
            // `d.example` in base64
            (&auth("ZC5leGFtcGxl"), &failure("invalid-authzid")),
            (&auth("=").replace("EXTERNAL", "PLAIN"), &failure("invalid-mechanism")),
            (&auth("=").replace("auth", "abort"), &failure("aborted")),
            (&auth("=").replace("auth", "response"), &failure("malformed-request")),
        ],
    );
    let wrong_certificate = || IncomingStreamTest::secured(STRICT, &["d.example"]);
    check_rows(wrong_certificate, &[(&auth("="), &failure("not-authorized"))]);
    let mut stream = IncomingStreamTest::certified();
    assert_eq!(stream.receive(&auth("=")), failure("malformed-request"));
    let mut stream = wrong_certificate();
    for _ in 0..5 {
        assert_eq!(stream.receive(&auth("=")), failure("not-authorized"));
    }
    assert_eq!(
        stream.receive(&auth("=")),
        failure("not-authorized") + ", error policy-violation, end"
    );
}

#[test]
fn dialback_requires_tls_and_permission() {
    let secured = |policy, certified_domains: &[&'static str]| {
        IncomingStreamTest::secured(policy, certified_domains).receive(KEY)
    };
    let refused = "your certificate is not valid for your domain";
    let refused = format!("failed, error policy-violation ({refused}), end");
    assert_eq!(secured(STRICT, &[]), refused);
    assert_eq!(secured(LENIENT, &[]), "ask b.example k");
    // a valid certificate counts as much as a verified key
    let valid_certificate = "result a.example b.example valid, authenticated b.example certificate";
    assert_eq!(secured(STRICT, &["b.example"]), valid_certificate);
    let mut stream =
        IncomingStreamTest::new(S2sTestEnvironment::new(CARELESS, &[]), S2sChannel::Plain);
    stream.receive(&header(OPEN));
    assert_eq!(stream.receive(KEY), "ask b.example k");
    let result = |from: &str, to: &str, key: &str| {
        format!("<db:result from='{from}' to='{to}'>{key}</db:result>")
    };
    check_rows(
        || IncomingStreamTest::secured(LENIENT, &[]),
        &[
            (&result("b.example", "x.example", "k"), "result x.example b.example item-not-found"),
            (&result("b.example", "a.example", ""), "result a.example b.example bad-request"),
            (&result("b.example", "a b", "k"), "error improper-addressing, end"),
            (&result("c.a.example", "a.example", "k"), "error invalid-from, end"),
        ],
    );
}

#[test]
fn dialback_result_decides_authentication() {
    let verifying = || {
        let mut stream = IncomingStreamTest::secured(LENIENT, &[]);
        assert_eq!(stream.receive(KEY), "ask b.example k");
        // the key is verified only once
        assert_eq!(stream.receive(KEY), "");
        stream
    };
    let pair = ("a.example", "b.example");
    let mut stream = verifying();
    let valid = "result a.example b.example valid, authenticated b.example dialback";
    assert_eq!(stream.receive_key_result(pair, DialbackResult::Valid), valid);
    assert_eq!(
        stream.receive_key_result(pair, DialbackResult::Valid),
        "",
        "the key is not verified again"
    );
    assert_eq!(stream.receive(MESSAGE), "stanza romeo@b.example/x");
    let mut stream = verifying();
    let invalid = "result a.example b.example invalid, failed, error not-authorized, end";
    assert_eq!(stream.receive_key_result(pair, DialbackResult::Invalid), invalid);
    let mut stream = verifying();
    let unknown = "result a.example b.example remote-server-timeout, failed";
    assert_eq!(stream.receive_key_result(pair, DialbackResult::Unknown), unknown);
    assert_eq!(stream.receive(MESSAGE), "error not-authorized, end");
}

#[test]
fn dialback_result_from_before_a_restart_is_ignored() {
    let mut stream = IncomingStreamTest::secured(LENIENT, &[]);
    assert_eq!(stream.receive(KEY), "ask b.example k");
    let pair = ("a.example", "b.example");
    for verdict in [DialbackResult::Valid, DialbackResult::Invalid] {
        assert_eq!(stream.receive_key_result_of("former".to_owned(), pair, verdict), "");
    }
    let valid = "result a.example b.example valid, authenticated b.example dialback";
    assert_eq!(stream.receive_key_result(pair, DialbackResult::Valid), valid);
}

#[test]
fn several_domain_pairs_authenticate_on_one_stream() {
    let mut stream = IncomingStreamTest::certified();
    let result = |from: &str, to: &str| format!("<db:result from='{from}' to='{to}'>k</db:result>");
    stream.environment.policy = LENIENT;
    assert_eq!(stream.receive(&result("d.example", "a.example")), "ask d.example k");
    let from_d = "<message from='x@d.example' to='juliet@a.example'/>";
    let valid = "result a.example d.example valid, authenticated d.example dialback";
    assert_eq!(stream.receive_key_result(("a.example", "d.example"), DialbackResult::Valid), valid);
    assert_eq!(stream.receive(from_d), "stanza x@d.example");
    assert_eq!(stream.receive(MESSAGE), "stanza romeo@b.example/x");
    // authentication is for a pair of domains: d.example has authenticated to a.example only
    assert_eq!(stream.receive(&from_d.replace("@a.", "@c.a.")), "error invalid-from, end");
    let mut stream = IncomingStreamTest::secured(LENIENT, &[]);
    for number in 0..50 {
        let name = format!("d{number}.example");
        assert_eq!(stream.receive(&result(&name, "a.example")), format!("ask {name} k"));
    }
    let full = "result a.example d50.example resource-constraint";
    assert_eq!(stream.receive(&result("d50.example", "a.example")), full);
}

#[test]
fn unrequested_dialback_answers_end_the_stream() {
    let expected = "error policy-violation (unsolicited dialback response), end";
    let result = "<db:result from='b.example' to='a.example' type='valid'/>";
    let verify = "<db:verify from='b.example' to='a.example' id='1' type='valid'/>";
    check_rows(
        || IncomingStreamTest::secured(LENIENT, &[]),
        &[(result, expected), (verify, expected)],
    );
    check_rows(IncomingStreamTest::certified, &[(result, expected), (verify, expected)]);
}

#[test]
fn dialback_key_requests_need_no_authentication() {
    let environment = S2sTestEnvironment::new(STRICT, &[]);
    let key = environment.dialback_secrets();
    let key = key.key(&domain("b.example"), &domain("a.example"), "7");
    let verify = |id: &str, to: &str| {
        format!("<db:verify from='b.example' to='{to}' id='{id}'>{key}</db:verify>")
    };
    check_rows(
        || IncomingStreamTest::secured(STRICT, &[]),
        &[
            (&verify("7", "a.example"), "verify a.example b.example valid"),
            (&verify("8", "a.example"), "verify a.example b.example invalid"),
            (&verify("7", "c.a.example"), "verify c.a.example b.example invalid"),
            (&verify("7", "x.example"), "verify x.example b.example item-not-found"),
            (&verify("7", "a.example").replace("id=", "no="), "error improper-addressing, end"),
        ],
    );
}
