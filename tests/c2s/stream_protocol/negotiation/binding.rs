//! After authentication: the second stream header, and resource binding. The session manager
//! decides which resources are free.

use super::client::plain;
use super::harness::{HEADER, Harness, RESUMABLE_ID, START_TLS, TAKEN_RESOURCE};
use super::{authenticated, check_rows};

pub(crate) fn bind(content: &str) -> String {
    format!(
        "<iq type='set' id='b1'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'>{content}</bind></iq>"
    )
}

#[test]
fn stream_keeps_its_account_after_authentication() {
    for (change, by, answer) in [
        ("version", "from='romeo@example.org' version", "header, features bind"),
        ("version", "from='juliet@example.org' version", "header, error invalid-from, end"),
        ("example.org", "example.net", "header, error host-unknown, end"),
        ("version='1.0'", "", "header, error unsupported-version, end"),
    ] {
        let mut harness = Harness::secured();
        assert_eq!(harness.send(plain("", "romeo", "pencil")), "success");
        assert_eq!(harness.send(HEADER.replace(change, by)), answer, "{by}");
    }
}

#[test]
fn binding_a_resource_creates_a_session() {
    for (content, jid) in [
        ("", "romeo@example.org/made-1"),
        ("<resource/>", "romeo@example.org/made-1"),
        ("<resource></resource>", "romeo@example.org/made-1"),
        ("<resource>orchard</resource>", "romeo@example.org/orchard"),
        ("<resource>a &amp; b</resource>", "romeo@example.org/a & b"),
        ("<resource xmlns='urn:x'>orchard</resource>", "romeo@example.org/made-1"),
    ] {
        let mut harness = authenticated();
        assert_eq!(harness.send(bind(content)), "iq result bind", "{content}");
        assert!(harness.text().contains("id='b1'"), "{}", harness.text());
        let escaped = jid.replace('&', "&amp;");
        assert!(harness.text().contains(&format!("<jid>{escaped}</jid>")), "{}", harness.text());
        let established = harness.established.expect("a session");
        assert_eq!(established.jid.as_str(), jid);
        assert_eq!(established.lang, None);
    }
}

#[test]
fn client_learns_its_address_before_its_first_stanza() {
    let mut harness = authenticated();
    harness.incoming = "<message/>".into();
    assert_eq!(harness.send(bind("")), "iq result bind, message");
}

#[test]
fn last_header_sets_the_language() {
    let mut harness = Harness::secured();
    harness.send(plain("", "romeo", "pencil"));
    harness.send(HEADER.replace("version", "xml:lang='it' version"));
    harness.send(bind(""));
    assert_eq!(harness.established.and_then(|established| established.lang), Some("it".into()));
}

#[test]
fn refused_resource_can_be_tried_again() {
    let get = bind("").replace("type='set'", "type='get'");
    let table = [
        (bind(&format!("<resource>{TAKEN_RESOURCE}</resource>")), "iq error conflict"),
        (bind("<resource>\u{7f}</resource>"), "iq error bad-request"),
        (get, "iq error bad-request"),
        (bind("").replace(" id='b1'", ""), "iq error bad-request"),
    ];
    for (input, answer) in &table {
        let mut harness = authenticated();
        assert_eq!(harness.send(input), *answer, "{input}");
        assert!(harness.established.is_none(), "{input}");
        assert_eq!(harness.send(bind("")), "iq result bind", "{input}");
        assert!(harness.established.is_some(), "{input}");
    }
    let (conflict, answer) = &table[0];
    let mut harness = authenticated();
    for _ in 0..9 {
        assert_eq!(harness.send(conflict), *answer);
    }
    assert_eq!(harness.send(conflict), format!("{answer}, error policy-violation, end"));
}

#[test]
fn no_stanzas_before_a_resource_is_bound() {
    let refused = "error not-authorized, end";
    check_rows(
        authenticated,
        &[
            ("<message to='juliet@example.org'><body>hi</body></message>", refused),
            ("<presence/>", refused),
            ("<iq type='get' id='1'><ping xmlns='urn:xmpp:ping'/></iq>", refused),
            ("<iq type='set' id='1'><bind xmlns='urn:x'/></iq>", refused),
            (
                "<iq type='result' id='1'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>",
                refused,
            ),
            ("<message xmlns='jabber:server'/>", "error invalid-namespace, end"),
            ("<x xmlns='urn:x'/>", "error unsupported-stanza-type, end"),
            (START_TLS, "error unsupported-stanza-type, end"),
            (&plain("", "juliet", "balcony"), "error unsupported-stanza-type, end"),
            ("<x:message xmlns:x='jabber:client'/>", "error bad-namespace-prefix, end"),
        ],
    );
}

#[test]
fn resumption_takes_the_place_of_binding() {
    let sm = |rest: &str| format!("<{rest} xmlns='urn:xmpp:sm:3'/>");
    let mut harness = authenticated();
    harness.send(sm("resume previd='other' h='7'"));
    assert!(harness.text().contains("<item-not-found"), "{}", harness.text());
    for early in ["enable", "r", "a h='1'", "resume h='7'", "resume previd='x' h='many'"] {
        harness.send(sm(early));
        assert!(harness.text().contains("<unexpected-request"), "{early}: {}", harness.text());
    }
    harness.send(sm(&format!("resume previd='{RESUMABLE_ID}' h='7'")));
    let established = harness.established.expect("a session");
    assert_eq!(established.jid.as_str(), "romeo@example.org/before");
}
