//! Stream negotiation without sockets: what a client sends, and what the server must answer.
//!
//! `framer` tests malformed XML; `streams` and `tls` test real sockets and TLS.

mod authentication;
mod binding;
mod client;
mod harness;
mod random;
mod registration;
mod sasl2;

use std::collections::BTreeSet;

use jabiru::c2s::negotiation::{ClientChannel, ClientStreamSettings};
use jabiru::sasl::hash::HashFunction;
use jabiru::sasl::scram::ChannelBindings;

use self::client::{ABORT, Scram, plain};
use self::harness::{HEADER, Harness, START_TLS, bindings, settings};

const FEATURES: &str = "header, features starttls";

/// Checks each row on a stream of its own: what the client sends, and what the server answers.
#[track_caller]
fn check_rows(start: impl Fn() -> Harness, rows: &[(&str, &str)]) {
    for (input, answer) in rows {
        let mut harness = start();
        assert_eq!(harness.send(input), *answer, "{input}");
        let is_end = answer.ends_with("end");
        assert_eq!(harness.is_over, is_end, "{input}");
        assert!(harness.established.is_none(), "{input}");
    }
}

fn romeo() -> Scram {
    Scram::new(HashFunction::Sha256, "romeo", "pencil")
}

/// A stream on which Romeo has authenticated, up to the second features.
fn authenticated() -> Harness {
    let mut harness = Harness::secured();
    assert_eq!(romeo().run(&mut harness), "challenge, success");
    assert_eq!(harness.send(HEADER), "header, features bind");
    harness
}

/// A stream without TLS on a server that allows this.
fn tls_optional() -> Harness {
    let mut harness = Harness::new(
        ClientStreamSettings { require_tls: false, ..settings() },
        ClientChannel::Plain,
        bindings(),
    );
    assert_eq!(harness.send(HEADER), FEATURES);
    harness
}

fn opened() -> Harness {
    let mut harness = Harness::fresh();
    assert_eq!(harness.send(HEADER), FEATURES);
    harness
}

#[track_caller]
fn check_header(change: (&str, &str), answer: &str) {
    assert!(HEADER.contains(change.0), "the header does not contain {}", change.0);
    let header = HEADER.replace(change.0, change.1);
    check_rows(Harness::fresh, &[(&header, answer)]);
}

#[test]
fn invalid_headers_are_refused() {
    let refused = |change, condition: &str| {
        check_header(change, &format!("header, error {condition}, end"));
    };
    refused(("<stream:stream", "<stream:flow"), "invalid-xml");
    refused(("<stream:stream", "<stream"), "invalid-namespace");
    refused(("http://etherx.jabber.org/streams", "urn:x"), "invalid-namespace");
    refused(("jabber:client", "jabber:server"), "invalid-namespace");
    refused(("jabber:client", "jabber:component:accept"), "invalid-namespace");
    refused(("xmlns='jabber:client'", ""), "invalid-namespace");
    // RFC 6120 §4.9.3.10 has `invalid-namespace` for this, but other servers send `invalid-xml`
    refused(("jabber:client", "urn:x"), "invalid-xml");
    refused((" version='1.0'", ""), "unsupported-version");
    refused(("version='1.0'", "version='0.9'"), "unsupported-version");
    refused(("version='1.0'", "version='x'"), "unsupported-version");
    refused((" to='example.org'", ""), "improper-addressing");
    refused(("to='example.org'", "to=''"), "host-unknown");
    refused(("to='example.org'", "to='example.com'"), "host-unknown");
    refused(("to='example.org'", "to='romeo@example.org'"), "host-unknown");
    refused(("version", "from='@' version"), "invalid-from");
    refused(("version", "from='romeo@example.org/orchard' version"), "invalid-from");
    refused(("version", "from='romeo@example.net' version"), "invalid-from");
    let long = format!("xml:lang='{}' version", "x".repeat(36));
    refused(("version", &long), "invalid-xml");
}

#[test]
fn valid_header_is_offered_tls() {
    check_header(("version='1.0'", "version='1.0'"), FEATURES);
    check_header(("version='1.0'", "version='1.10'"), FEATURES);
    check_header(("to='example.org'", "to='EXAMPLE.net'"), FEATURES);
    check_header(("version", "from='romeo@example.org' version"), FEATURES);
    let longest = format!("xml:lang='{}' version", "x".repeat(35));
    check_header(("version", &longest), FEATURES);
    check_header(("<stream:stream", "<?xml version='1.0'?><stream:stream"), FEATURES);
}

#[test]
fn only_tls_and_sasl_before_authentication() {
    let refused = "error not-authorized, end";
    let table = [
        ("<message to='juliet@example.org'><body>hi</body></message>", refused),
        ("<presence/>", refused),
        ("<iq type='get' id='1'><query xmlns='jabber:iq:auth'/></iq>", refused),
        ("<iq type='set' id='1'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>", refused),
        ("<x xmlns='urn:x'/>", refused),
        ("<auth mechanism='PLAIN'>AA==</auth>", refused),
        (ABORT, "failure aborted"),
        (
            "<compress xmlns='http://jabber.org/protocol/compress'><method>zlib</method></compress>",
            "failure unsupported-method",
        ),
        ("</stream:stream>", ""),
    ];
    for start in [opened, tls_optional, Harness::secured] {
        for (input, answer) in table {
            let mut harness = start();
            assert_eq!(harness.send(input), answer, "{input}");
            assert_eq!(harness.is_over, answer == refused || answer.is_empty(), "{input}");
        }
    }
    let mut during = Harness::secured();
    assert_eq!(during.send(romeo().first()), "challenge");
    assert_eq!(during.send("<presence/>"), refused);
}

#[test]
fn tls_starts_once_and_resets_the_stream() {
    let mut harness = opened();
    let injected = format!("{START_TLS}{HEADER}<presence/>");
    assert_eq!(harness.send(injected), "proceed");
    assert_eq!(harness.send(HEADER), "header, features mechanisms");
    assert_eq!(harness.send(START_TLS), "failure, end");
    assert!(harness.is_over);
}

#[test]
fn domain_stays_the_same_after_tls() {
    let mut harness = opened();
    assert_eq!(harness.send(START_TLS), "proceed");
    let other = HEADER.replace("example.org", "example.net");
    assert_eq!(harness.send(other), "header, error host-unknown, end");
    // later headers need not name the domain
    let without = HEADER.replace(" to='example.org'", "");
    let mut harness = opened();
    assert_eq!(harness.send(START_TLS), "proceed");
    assert_eq!(harness.send(&without), "header, features mechanisms");
    assert_eq!(romeo().run(&mut harness), "challenge, success");
    assert_eq!(harness.send(&without), "header, features bind");
}

#[test]
fn features_depend_on_the_channel() {
    let features_with = |bindings: ChannelBindings| {
        let mut harness =
            Harness::new(settings(), ClientChannel::Tls(bindings), ChannelBindings::default());
        harness.send(HEADER);
        harness.text()
    };
    let bound = features_with(bindings());
    for part in ["SCRAM-SHA-256-PLUS", "PLAIN", "'tls-exporter'", "'tls-server-end-point'"] {
        assert!(bound.contains(part), "{part} in {bound}");
    }
    let unbound = features_with(ChannelBindings::default());
    assert!(!unbound.contains("-PLUS") && !unbound.contains("channel-binding"), "{unbound}");
    let plain = tls_optional().text();
    assert!(plain.contains("SCRAM-SHA-256<") && !plain.contains("PLAIN"), "{plain}");
}

#[test]
fn each_header_has_its_own_id() {
    let mut ids = BTreeSet::new();
    let mut harness = Harness::fresh();
    let mut open = |harness: &mut Harness| {
        harness.send(HEADER);
        let id = harness.id().unwrap_or_default().to_owned();
        assert_eq!(id.len(), 32, "{id}");
        assert!(ids.insert(id), "the id is new");
    };
    open(&mut harness);
    harness.send(START_TLS);
    open(&mut harness);
    harness.send(plain("", "romeo", "pencil"));
    open(&mut harness);
    assert_eq!(ids.len(), 3);
}
