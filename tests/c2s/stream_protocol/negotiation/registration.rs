//! In-band registration before authentication (XEP-0077 §3.1).

use jabiru::c2s::negotiation::{ClientChannel, ClientStreamSettings};
use jabiru::features::register::request::{InvitationRequirement, RegistrationRules};

use super::harness::{HEADER, Harness, bindings, settings};
use super::{check_rows, plain};

const GET: &str = "<iq type='get' id='1'><query xmlns='jabber:iq:register'/></iq>";

fn open_registration() -> ClientStreamSettings {
    let reserved = vec!["admin".to_owned()];
    let registration = Some(RegistrationRules { reserved, password_characters_min: 8 });
    ClientStreamSettings { registration, ..settings() }
}

fn secured() -> Harness {
    Harness::secured_with(open_registration(), bindings())
}

fn set(content: &str) -> String {
    format!("<iq type='set' id='2'><query xmlns='jabber:iq:register'>{content}</query></iq>")
}

fn account(username: &str, password: &str) -> String {
    set(&format!("<username>{username}</username><password>{password}</password>"))
}

#[test]
fn registration_is_offered_where_it_is_possible() {
    let offers =
        |harness: &Harness| harness.text().contains("http://jabber.org/features/iq-register");
    assert!(offers(&secured()));
    assert!(!offers(&Harness::secured()), "registration is disabled");
    let mut plain = Harness::new(open_registration(), ClientChannel::Plain, bindings());
    plain.send(HEADER);
    assert!(!offers(&plain), "TLS comes first");
    assert_eq!(plain.send(GET), "error not-authorized, end");
    let settings = ClientStreamSettings { require_tls: false, ..open_registration() };
    let mut tls_optional = Harness::new(settings, ClientChannel::Plain, bindings());
    tls_optional.send(HEADER);
    assert!(offers(&tls_optional));
    assert_eq!(tls_optional.send(GET), "iq result query");
}

#[test]
fn registered_account_logs_in_on_the_same_stream() {
    let mut harness = secured();
    assert_eq!(harness.send(GET), "iq result query");
    for field in ["<instructions>", "<username/>", "<password/>"] {
        assert!(harness.text().contains(field), "{field} in {}", harness.text());
    }
    assert_eq!(harness.send(account("Nurse", "angelica1")), "iq result");
    assert_eq!(harness.registered, ["nurse@example.org"], "the name is normalised");
    assert_eq!(harness.send(account("nurse", "angelica1")), "iq error conflict");
    assert_eq!(harness.send(plain("", "romeo", "pencil")), "success");
}

/// Some clients use the plain fields and others the data form (§4). Each gets the answer in its
/// format.
#[test]
fn registration_by_data_form() {
    let mut harness = secured();
    assert_eq!(harness.send(GET), "iq result query");
    for part in ["<x xmlns='jabber:x:data' type='form'>", "var='username'", "var='password'"] {
        assert!(harness.text().contains(part), "{part} in {}", harness.text());
    }
    let field = |name, value| format!("<field var='{name}'><value>{value}</value></field>");
    let fields = [field("username", "Nurse"), field("password", "angelica1")].concat();
    let form = set(&format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>"));
    assert_eq!(harness.send(form), "iq result");
    assert_eq!(harness.registered, ["nurse@example.org"]);
}

#[test]
fn invalid_requests_keep_the_stream_open() {
    let cases = [
        (account("romeo", "angelica1"), "conflict"),
        (account("admin", "angelica1"), "not-acceptable"),
        (account("ADMIN", "angelica1"), "not-acceptable"),
        (account("", "angelica1"), "not-acceptable"),
        (account("a@b", "angelica1"), "not-acceptable"),
        (account(&"x".repeat(1_100), "angelica1"), "not-acceptable"),
        (account("nurse", ""), "not-acceptable"),
        (account("nurse", "short12"), "not-acceptable"),
        (account("nursenurse", "NurseNurse"), "not-acceptable"),
        (account("nurse", &"x".repeat(1_025)), "not-acceptable"),
        (set("<username>nurse</username>"), "not-acceptable"),
        (set("<password>angelica1</password>"), "not-acceptable"),
        (set(""), "not-acceptable"),
        (set("<x xmlns='jabber:x:data' type='submit'/>"), "not-acceptable"),
        (set("<remove/>"), "unexpected-request"),
        (set("<remove/><username>nurse</username>"), "bad-request"),
        ("<iq type='set' id='2'><x xmlns='jabber:iq:register'/></iq>".into(), "bad-request"),
    ];
    for (input, condition) in cases {
        let mut harness = secured();
        assert_eq!(harness.send(&input), format!("iq error {condition}"), "{input}");
        assert!(harness.registered.is_empty(), "{input}");
        assert_eq!(harness.send(GET), "iq result query", "after {input}");
    }
}

#[test]
fn other_requests_are_refused_before_authentication() {
    let refused = "error not-authorized, end";
    let elsewhere = GET.replace("id=", "to='example.net' id=");
    check_rows(
        secured,
        &[
            ("<iq type='get' id='1'><query xmlns='jabber:iq:roster'/></iq>", refused),
            ("<iq type='get'><query xmlns='jabber:iq:register'/></iq>", refused),
            ("<iq type='get' id='1'/>", refused),
            ("<iq type='result' id='1'><query xmlns='jabber:iq:register'/></iq>", refused),
            ("<message><query xmlns='jabber:iq:register'/></message>", refused),
            (&elsewhere, refused),
        ],
    );
    let closed = "iq error service-unavailable";
    check_rows(Harness::secured, &[(GET, closed), (&elsewhere, refused)]);
}

const INVITED: &str = "<preauth xmlns='urn:xmpp:pars:0' token='for-nurse'/>";

fn invited(invitations: InvitationRequirement) -> Harness {
    Harness::secured_with(ClientStreamSettings { invitations, ..open_registration() }, bindings())
}

fn preauth(payload: &str) -> String {
    format!("<iq type='set' id='3'>{payload}</iq>")
}

/// Conversations sends the invitation, then requests the fields, then sends the account with a
/// `from`.
#[test]
fn invitation_is_redeemed_before_registration() {
    let mut harness = invited(InvitationRequirement::Required);
    for feature in ["urn:xmpp:invite", "urn:xmpp:ibr-token:0"] {
        assert!(harness.text().contains(&format!("<register xmlns='{feature}'/>")), "{feature}");
    }
    assert_eq!(harness.send(preauth(INVITED)), "iq result");
    assert_eq!(harness.send(GET), "iq result query");
    assert!(harness.text().contains("<username>nurse</username>"), "{}", harness.text());
    assert!(!harness.text().contains("var='invitation'"), "{}", harness.text());
    let set = account("nurse", "angelica1").replace("id=", "from='nurse@example.org' id=");
    assert_eq!(harness.send(set), "iq result");
    assert_eq!(harness.registered, ["nurse@example.org by for-nurse"]);
}

/// Clients that do not support invitations show the form, and the user types the code.
#[test]
fn invitation_in_the_registration_form() {
    let mut harness = invited(InvitationRequirement::Required);
    harness.send(GET);
    assert!(harness.text().contains("var='invitation'"), "{}", harness.text());
    let form = |code: &str| {
        let field = |name, value| format!("<field var='{name}'><value>{value}</value></field>");
        let fields = [field("username", "admin"), field("password", "angelica1")].concat();
        let fields = fields + &field("invitation", code);
        set(&format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>"))
    };
    assert_eq!(harness.send(form(" ")), "iq error not-allowed");
    assert_eq!(harness.send(form("typed")), "iq result");
    assert_eq!(
        harness.registered,
        ["admin@example.org by typed?"],
        "the code is passed on unchecked"
    );
}

#[test]
fn registration_without_an_invitation() {
    let mut required = invited(InvitationRequirement::Required);
    assert_eq!(
        required.send(preauth(&INVITED.replace("nurse", "nobody"))),
        "iq error item-not-found"
    );
    assert_eq!(required.send(account("romeo", "angelica1")), "iq error not-allowed");
    let mut optional = invited(InvitationRequirement::Optional);
    assert_eq!(optional.send(account("nurse", "angelica1")), "iq result");
    assert_eq!(optional.send(account("admin", "angelica1")), "iq error not-acceptable");
    assert_eq!(optional.send(preauth(&INVITED.replace("token", "code"))), "iq error bad-request");
    assert_eq!(
        secured().send(preauth(INVITED)),
        "error not-authorized, end",
        "invitations are disabled"
    );
    let mut guessing = invited(InvitationRequirement::Required);
    for _ in 0..10 {
        guessing.send(preauth(&INVITED.replace("nurse", "nobody")));
    }
    assert_eq!(guessing.send(preauth(INVITED)), "error policy-violation, end");
}

#[test]
fn too_many_registrations_end_the_stream() {
    let mut harness = secured();
    for _ in 0..10 {
        assert_eq!(harness.send(account("romeo", "angelica1")), "iq error conflict");
    }
    assert_eq!(harness.send(account("romeo", "angelica1")), "error policy-violation, end");
}
