//! SASL2 (XEP-0388): authentication, and what a session needs, in one request.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::c2s::negotiation::{ClientChannel, ClientStreamSettings, InlineFeatures};
use jabiru::sasl::hash::HashFunction;
use jabiru::sasl::mechanism::Mechanism;
use jabiru::sasl::scram::ChannelBindings;
use jabiru::xmpp::jid::BareJid;

use super::binding::bind;
use super::client::{ABORT, Scram, auth, plain, response};
use super::harness::{HEADER, Harness, RESUMABLE_ID, TAKEN_RESOURCE, bindings, settings};
use super::{romeo, tls_optional};

/// Replaces the SASL namespace by that of SASL2.
fn to_sasl2(xml: &str) -> String {
    xml.replace("urn:ietf:params:xml:ns:xmpp-sasl", "urn:xmpp:sasl:2")
}

/// Turns an `<auth/>` element into a SASL2 request that also contains `inside`.
fn authenticate(auth: &str, inside: &str) -> String {
    let begin = to_sasl2(auth).replace("<auth ", "<authenticate ");
    let (head, rest) = begin.split_once('>').expect("a tag");
    let message = rest.strip_suffix("</auth>").expect("its end");
    format!("{head}><initial-response>{message}</initial-response>{inside}</authenticate>")
}

fn by_password(inside: &str) -> String {
    authenticate(&plain("", "romeo", "pencil"), inside)
}

const DEVICE: &str = "<user-agent id='d4565fa7-4d72-4749-b3d3-740edbf87770'>\
    <software>AwesomeXMPP</software><device>A phone</device></user-agent>";

const BIND: &str = "<bind xmlns='urn:xmpp:bind:0'><tag>AwesomeXMPP</tag>\
    <enable xmlns='urn:xmpp:carbons:2'/><enable xmlns='urn:xmpp:sm:3' resume='true'/></bind>";

fn resume(id: &str) -> String {
    format!("<resume xmlns='urn:xmpp:sm:3' previd='{id}' h='7'/>")
}

/// The account address in the last answer.
fn identifier(harness: &Harness) -> String {
    let text = harness.text();
    let (_, rest) = text.split_once("<authorization-identifier>").expect("an address");
    rest.split('<').next().expect("its end").to_owned()
}

#[test]
fn sasl2_is_offered_beside_sasl() {
    let mut harness = Harness::new(settings(), ClientChannel::Tls(bindings()), bindings());
    assert_eq!(harness.send(HEADER), "header, features mechanisms");
    let text = harness.text();
    let old = text.find("</mechanisms><sasl-channel-binding").expect("the SASL features");
    let new = text.find("<authentication xmlns='urn:xmpp:sasl:2'><mechanism>SCRAM-SHA-256-PLUS<");
    assert!(new.is_some_and(|new| new > old), "{text}");
    assert!(text.contains("<bind xmlns='urn:xmpp:bind:0'>"), "{text}");
    let mut harness = Harness::fresh();
    harness.send(HEADER);
    assert!(!harness.text().contains("urn:xmpp:sasl:2"), "not before TLS");
    // nor without TLS, even if the operator allows that
    let mut harness = tls_optional();
    assert!(!harness.text().contains("urn:xmpp:sasl:2"), "{}", harness.text());
    assert_eq!(harness.send(by_password("")), "failure encryption-required");
}

#[test]
fn bind2_creates_a_session_with_the_answer() {
    for flag in ["n", "p=tls-exporter"] {
        let scram = Scram::new(HashFunction::Sha256, "romeo", "pencil");
        let bound = flag.starts_with('p').then(|| vec![1; 32]);
        let scram = scram.bound(flag, bound);
        let mut harness = Harness::secured();
        let first = authenticate(&scram.first(), &format!("{DEVICE}{BIND}"));
        assert_eq!(harness.send(first), "challenge");
        let challenge = harness.message();
        assert!(challenge.contains(",h="), "{challenge}");
        let (last, server_signature) = scram.last(&challenge);
        assert_eq!(harness.send(to_sasl2(&last)), "success additional-data, features");
        let server_signature = STANDARD.encode(server_signature);
        assert!(
            harness.text().contains(&format!("<additional-data>{server_signature}<")),
            "{}",
            harness.text()
        );
        assert!(
            harness.text().contains("<bound xmlns='urn:xmpp:bind:0'><enabled"),
            "{}",
            harness.text()
        );
        let jid = identifier(&harness);
        assert!(jid.starts_with("romeo@example.org/AwesomeXMPP/"), "{jid}");
        assert_eq!(harness.established.expect("a session").jid.as_str(), jid);
        let features = InlineFeatures {
            has_carbons: true,
            stream_management: Some(true),
            ..InlineFeatures::default()
        };
        assert_eq!(harness.features, Some(features));
    }
}

#[test]
fn sasl2_without_bind2_continues_with_binding() {
    let mut harness = Harness::secured();
    let answer = "success authorization-identifier, features bind";
    assert_eq!(harness.send(by_password("")), answer);
    assert_eq!(identifier(&harness), "romeo@example.org");
    assert_eq!(harness.send(by_password("")), "error unsupported-stanza-type, end", "once only");
    let mut harness = Harness::secured();
    assert_eq!(harness.send(by_password("")), answer);
    assert_eq!(harness.send(bind("<resource>orchard</resource>")), "iq result bind");
    assert!(harness.established.is_some());
}

#[test]
fn resumption_or_else_a_new_session() {
    let mut harness = Harness::secured();
    harness.send(by_password(&format!("{}{BIND}", resume(RESUMABLE_ID))));
    let text = harness.text();
    assert!(text.contains("<resumed ") && !text.contains("<bound "), "{text}");
    assert_eq!(identifier(&harness), "romeo@example.org/before");
    assert!(harness.established.is_some());
    let mut harness = Harness::secured();
    harness.send(by_password(&format!("{}{BIND}", resume("other"))));
    let text = harness.text();
    assert!(text.contains("<item-not-found") && text.contains("<bound "), "{text}");
    assert!(harness.established.is_some());
    let mut harness = Harness::secured();
    assert!(harness.send(by_password(&resume("other"))).ends_with("features bind"));
}

#[test]
fn device_keeps_its_resource() {
    let resource = |inside: &str| {
        let mut harness = Harness::secured();
        harness.send(by_password(inside));
        identifier(&harness).split_once('/').expect("a resource").1.to_owned()
    };
    let own = resource(&format!("{DEVICE}{BIND}"));
    assert_eq!(own, resource(&format!("{DEVICE}{BIND}")));
    assert!(!own.contains("d4565fa7"), "{own}");
    let other = DEVICE.replace("d4565fa7", "00000000");
    assert_ne!(own, resource(&format!("{other}{BIND}")));
    assert!(resource(BIND).starts_with("AwesomeXMPP/"));
    // characters that a resource cannot have are left out
    let odd = "<bind xmlns='urn:xmpp:bind:0'><tag>\u{7f}</tag></bind>";
    assert_eq!(resource(odd).len(), 18);
}

#[test]
fn invalid_requests_get_sasl2_failures() {
    let failed = |condition: &str| format!("failure {condition}");
    let upgrade = by_password("").replace(" mechanism=", " upgrade='SCRAM-SHA-512' mechanism=");
    for (input, answer) in [
        (authenticate(&plain("", "romeo", "wrong"), BIND), failed("not-authorized")),
        (authenticate(&plain("", "tybalt", "rapier"), BIND), failed("account-disabled")),
        (authenticate(&plain("", "mercutio", "any"), BIND), failed("temporary-auth-failure")),
        (by_password("").replace("PLAIN", "X-NONE"), failed("invalid-mechanism")),
        (upgrade, failed("invalid-mechanism")),
        (by_password("<resume xmlns='urn:xmpp:sm:3' h='7'/>"), failed("malformed-request")),
        (to_sasl2(&response("x")), failed("malformed-request")),
        (to_sasl2(ABORT), failed("aborted")),
        ("<next xmlns='urn:xmpp:sasl:2' task='TOTP'/>".into(), "error not-authorized, end".into()),
    ] {
        let mut harness = Harness::secured();
        assert_eq!(harness.send(&input), answer, "{input}");
        if answer.starts_with("failure") {
            assert!(harness.text().starts_with("<failure xmlns='urn:xmpp:sasl:2'>"), "{input}");
            assert!(harness.send(by_password(BIND)).starts_with("success"), "a retry succeeds");
        }
    }
}

#[test]
fn only_responses_during_an_exchange() {
    let first = authenticate(&romeo().first(), BIND);
    for input in [&first, &romeo().first(), ABORT, "<presence/>", &plain("", "romeo", "pencil")] {
        let mut harness = Harness::secured();
        assert_eq!(harness.send(&first), "challenge");
        assert_eq!(harness.send(input), "error not-authorized, end", "{input}");
    }
    let mut harness = Harness::secured();
    assert_eq!(harness.send(romeo().first()), "challenge");
    assert_eq!(harness.send(by_password(BIND)), "error not-authorized, end");
}

#[test]
fn account_must_match_the_stream() {
    for (from, answer) in [("romeo", "success"), ("juliet", "failure invalid-authzid")] {
        let header = HEADER.replace("version", &format!("from='{from}@example.org' version"));
        let mut harness = Harness::new(settings(), ClientChannel::Tls(bindings()), bindings());
        // the client sends everything at once, before it has read the features
        let received = harness.send(format!("{header}{}", by_password(BIND)));
        assert!(
            received.starts_with(&format!("header, features mechanisms, {answer}")),
            "{received}"
        );
    }
}

#[test]
fn unavailable_resource_is_replaced() {
    let tag = format!("<bind xmlns='urn:xmpp:bind:0'><tag>{TAKEN_RESOURCE}</tag></bind>");
    let mut harness = Harness::secured();
    harness.send(by_password(&format!("{DEVICE}{tag}")));
    assert!(harness.established.is_some(), "{}", harness.text());
}

const UPGRADE: &str = "<upgrade xmlns='urn:xmpp:sasl:upgrade:0'>UPGR-SCRAM-SHA-512</upgrade>";

const NEXT: &str = "<next xmlns='urn:xmpp:sasl:2' task='UPGR-SCRAM-SHA-512'/>";

fn task_data(hash: &[u8]) -> String {
    let hash = STANDARD.encode(hash);
    format!(
        "<task-data xmlns='urn:xmpp:sasl:2'><hash xmlns='urn:xmpp:scram-upgrade:0'>{hash}</hash>\
         </task-data>"
    )
}

/// Accounts get keys for SCRAM-SHA-512, but the mechanism is not offered yet.
fn with_sha512_keys() -> ClientStreamSettings {
    ClientStreamSettings { has_sha512_keys: true, ..settings() }
}

/// A stream on which Romeo's client has authenticated by SCRAM-SHA-256, and is asked for the
/// upgrade.
#[track_caller]
fn asked_to_upgrade(settings: ClientStreamSettings) -> Harness {
    let mut harness = Harness::secured_with(settings, bindings());
    assert!(harness.text().contains(&format!("</inline>{UPGRADE}</authentication>")));
    harness.send(authenticate(&romeo().first(), &format!("{UPGRADE}{BIND}")));
    let (last, server_signature) = romeo().last(&harness.message());
    assert_eq!(harness.send(to_sasl2(&last)), "continue additional-data");
    let server_signature = STANDARD.encode(server_signature);
    let tasks = "<tasks><task>UPGR-SCRAM-SHA-512</task></tasks>";
    let expected = format!("<additional-data>{server_signature}</additional-data>{tasks}");
    assert!(harness.text().contains(&expected), "{}", harness.text());
    harness
}

/// A complete upgrade (XEP-0480 §3), and the logins before and after it.
#[test]
fn upgrade_task_makes_scram_sha_512_possible() {
    let all = || ClientStreamSettings { mechanisms: Mechanism::ALL.to_vec(), ..with_sha512_keys() };
    let sha512 = Scram::new(HashFunction::Sha512, "romeo", "pencil");
    let sha512 = sha512.bound("p=tls-exporter", bindings().exporter);
    let mut before = Harness::secured_with(all(), bindings());
    assert_eq!(sha512.run(&mut before), "challenge, failure not-authorized");

    let mut harness = asked_to_upgrade(all());
    assert_eq!(harness.send(NEXT), "task-data salt");
    let salt = format!("iterations='4096'>{}</salt>", STANDARD.encode([9; 16]));
    assert!(harness.text().contains(&salt), "{}", harness.text());
    let salted = HashFunction::Sha512.pbkdf2(b"pencil", &[9; 16], 4096);
    let answer = harness.send(task_data(&salted));
    assert_eq!(answer, "success authorization-identifier, features");
    assert!(harness.established.is_some());

    let mut after = Harness::secured_with(all(), bindings());
    after.upgraded = harness.upgraded;
    assert_eq!(sha512.run(&mut after), "challenge, success");
    // the upgrade is not offered again
    let mut again = Harness::secured_with(with_sha512_keys(), bindings());
    again.upgraded = after.upgraded;
    again.send(authenticate(&romeo().first(), UPGRADE));
    let (last, _) = romeo().last(&again.message());
    assert_eq!(again.send(to_sasl2(&last)), "success additional-data, features bind");
}

#[test]
fn upgrade_task_is_off_by_default() {
    let mut harness = Harness::secured();
    assert!(!harness.text().contains("urn:xmpp:sasl:upgrade:0"), "{}", harness.text());
    // a client that requests it nevertheless is logged in
    harness.send(authenticate(&romeo().first(), UPGRADE));
    let (last, _) = romeo().last(&harness.message());
    assert_eq!(harness.send(to_sasl2(&last)), "success additional-data, features bind");
}

#[test]
fn upgrade_task_follows_its_order() {
    let refused = "error not-authorized, end";
    for (input, answer) in [
        (task_data(&[1; 64]), refused),
        (NEXT.replace("512", "256"), refused),
        (by_password(BIND), refused),
        ("<presence/>".into(), refused),
        (to_sasl2(ABORT), "failure aborted"),
    ] {
        let mut harness = asked_to_upgrade(with_sha512_keys());
        assert_eq!(harness.send(&input), answer, "{input}");
        assert!(harness.established.is_none() && harness.upgraded.is_none(), "{input}");
    }
    // an invalid answer does not prevent the login
    for data in [task_data(&[1; 32]), task_data(b"").replace("hash", "other")] {
        let mut harness = asked_to_upgrade(with_sha512_keys());
        assert_eq!(harness.send(NEXT), "task-data salt");
        assert_eq!(harness.send(&data), "success authorization-identifier, features", "{data}");
        assert!(harness.established.is_some() && harness.upgraded.is_none(), "{data}");
    }
}

/// The hash of XEP-0474 covers the mechanisms and channel bindings as they were sent.
#[test]
fn downgrade_protection_covers_scram_sha_512() {
    let settings = ClientStreamSettings { mechanisms: Mechanism::ALL.to_vec(), ..settings() };
    let mut harness = Harness::secured_with(settings, bindings());
    let text = harness.text();
    let offer = text.split("<authentication").nth(1).and_then(|rest| rest.split("<inline>").next());
    let names = offer.expect("SASL2").split("<mechanism>").skip(1);
    let mut names: Vec<&str> = names.filter_map(|name| name.split('<').next()).collect();
    assert_eq!(names.len(), Mechanism::ALL.len(), "{names:?}");
    names.sort_unstable();
    let sent = format!("{}\x1ftls-exporter\x1etls-server-end-point", names.join("\x1e"));
    let scram = Scram::new(HashFunction::Sha512, "romeo", "pencil");
    assert_eq!(harness.send(authenticate(&scram.first(), "")), "challenge");
    let hash = STANDARD.encode(HashFunction::Sha512.digest(sent.as_bytes()));
    assert!(harness.message().ends_with(&format!(",h={hash}")), "{}", harness.message());
}

const FAST: &str = "<fast xmlns='urn:xmpp:fast:0'/>";

/// Authenticates with this token.
fn by_token(token: &str, inside: &str) -> String {
    let hash = HashFunction::Sha256.hmac(token.as_bytes(), b"Initiator");
    authenticate(&auth("HT-SHA-256-NONE", [b"romeo\0", &hash[..]].concat()), inside)
}

#[test]
fn fast_token_replaces_the_password() {
    let mut harness = Harness::secured();
    let input = by_token("given", &format!("{DEVICE}{FAST}{BIND}"));
    assert_eq!(harness.send(&input), "success additional-data, features");
    assert!(harness.established.is_some());
    let device_and_fast = format!("{DEVICE}{FAST}");
    for (input, answer) in [
        (by_token("old", &device_and_fast), "credentials-expired"),
        (by_token("other", &device_and_fast), "not-authorized"),
        (by_token("given", FAST), "malformed-request"),
        (by_token("given", DEVICE), "malformed-request"),
        (input.replace("<fast ", "<fast count='x' "), "malformed-request"),
        (input.replace("initial-response", "other"), "malformed-request"),
        (by_password(&device_and_fast).replace("PLAIN", "HT-SHA-256-NONE"), "malformed-request"),
        (input.replace("-NONE", "-UNIQ"), "invalid-mechanism"),
        (auth("HT-SHA-256-NONE", "romeo\0"), "invalid-mechanism"),
    ] {
        let mut harness = Harness::secured();
        assert_eq!(harness.send(&input), format!("failure {answer}"), "{input}");
        assert!(
            harness.send(by_password(BIND)).starts_with("success"),
            "by password after {input}"
        );
    }
    let mut harness =
        Harness::secured_with(ClientStreamSettings { has_tokens: false, ..settings() }, bindings());
    assert!(!harness.text().contains("urn:xmpp:fast:0"), "{}", harness.text());
    assert_eq!(harness.send(&input), "failure invalid-mechanism");
}

#[test]
fn fast_token_is_issued_on_request() {
    let request = "<request-token xmlns='urn:xmpp:fast:0' mechanism='HT-SHA-256-EXPR'/>";
    let unknown = request.replace("EXPR", "UNIQ");
    for (inside, is_issued) in [
        (format!("{DEVICE}{request}"), true),
        (request.into(), false),
        (format!("{DEVICE}{unknown}"), false),
    ] {
        let mut harness = Harness::secured();
        assert!(harness.send(by_password(&inside)).starts_with("success"), "{inside}");
        assert_eq!(
            harness.text().contains("<token xmlns='urn:xmpp:fast:0'"),
            is_issued,
            "{inside}"
        );
    }
}

/// With a token, a client could log in after its certificate has expired.
#[test]
fn certificate_login_gets_no_fast_token() {
    let account = BareJid::parse("romeo@example.org").expect("an address");
    let bindings = ChannelBindings { certified_accounts: vec![account], ..bindings() };
    let mut harness = Harness::secured_with(settings(), bindings);
    let request = "<request-token xmlns='urn:xmpp:fast:0' mechanism='HT-SHA-256-EXPR'/>";
    let input = authenticate(&auth("EXTERNAL", "romeo@example.org"), &format!("{DEVICE}{request}"));
    assert!(harness.send(&input).starts_with("success"), "{}", harness.text());
    assert!(!harness.text().contains("<token "), "{}", harness.text());
}

#[test]
fn enabled_features_are_not_offered_again() {
    let others = "<csi xmlns='urn:xmpp:csi:0'/><sm xmlns='urn:xmpp:sm:3'/>";
    let last = |inside: &str| {
        let settings = ClientStreamSettings { features: others.into(), ..settings() };
        let mut harness = Harness::secured_with(settings, bindings());
        harness.send(by_password(inside));
        harness.text().split_once("<stream:features>").map(|(_, features)| features.to_owned())
    };
    let without = "<csi xmlns='urn:xmpp:csi:0'/></stream:features>";
    assert_eq!(last(BIND).as_deref(), Some(without));
    assert_eq!(last(&resume(RESUMABLE_ID)), None, "XEP-0198 §9.2");
    let all = format!("{others}</stream:features>");
    assert_eq!(last("<bind xmlns='urn:xmpp:bind:0'/>"), Some(all));
}
