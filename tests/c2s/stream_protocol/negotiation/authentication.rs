//! SASL: the response to each kind of failure, and which account is logged in.

use jabiru::c2s::negotiation::{ClientChannel, ClientStreamSettings, ExternalAccountDomain};
use jabiru::sasl::hash::HashFunction;
use jabiru::sasl::mechanism::Mechanism;
use jabiru::sasl::scram::ChannelBindings;
use jabiru::xmpp::jid::{BareJid, Domain};

use super::client::{ABORT, Scram, auth, plain, raw_auth, raw_response, response};
use super::harness::{HEADER, Harness, bindings, settings};
use super::{check_rows, opened, romeo, tls_optional};

#[test]
fn invalid_auth_requests_are_refused() {
    let scram = romeo().first();
    let no_tls = "failure encryption-required";
    check_rows(opened, &[(&scram, no_tls), (&plain("", "romeo", "pencil"), no_tls)]);
    check_rows(opened, &[(&auth("X-NONE", ""), "failure invalid-mechanism")]);
    check_rows(tls_optional, &[(&plain("", "romeo", "pencil"), no_tls), (&scram, "challenge")]);
    let bound = romeo().bound("p=tls-exporter", None).first();
    check_rows(tls_optional, &[(&bound, "failure invalid-mechanism")]);
    let malformed = "failure malformed-request";
    check_rows(
        Harness::secured,
        &[
            (&auth("DIGEST-MD5", ""), "failure invalid-mechanism"),
            (&auth("scram-sha-256", "n,,n=romeo,r=a"), "failure invalid-mechanism"),
            (&raw_auth("", ""), "failure invalid-mechanism"),
            (&raw_auth("PLAIN", "%%%"), "failure incorrect-encoding"),
            (&raw_auth("PLAIN", " AHJvbWVvAHBlbmNpbA=="), "failure incorrect-encoding"),
            (&raw_auth("PLAIN", "AHJvbWVvAHBlbmNpbA"), "failure incorrect-encoding"),
            (&raw_auth("SCRAM-SHA-1", "é"), "failure incorrect-encoding"),
            (&raw_auth("PLAIN", "="), malformed),
            (&raw_auth("PLAIN", "<x/>"), malformed),
            (&auth("PLAIN", "romeo"), malformed),
            (&auth("PLAIN", "\0romeo\0pencil\0"), malformed),
            (&auth("PLAIN", b"\0romeo\0\xFF"), malformed),
            (&auth("SCRAM-SHA-1", "n=romeo"), malformed),
            (&auth("SCRAM-SHA-256", "p=tls-exporter,,n=romeo,r=a"), malformed),
            (&auth("SCRAM-SHA-256-PLUS", "p=tls-unique,,n=romeo,r=a"), malformed),
            (&auth("SCRAM-SHA-256-PLUS", "n,,n=romeo,r=a"), malformed),
            (&response("x"), malformed),
            (&plain("juliet@example.org", "romeo", "pencil"), "failure invalid-authzid"),
            (&plain("@", "romeo", "pencil"), "failure invalid-authzid"),
            (&auth("SCRAM-SHA-1", "n,a=juliet@example.org,n=romeo,r=a"), "failure invalid-authzid"),
            (&plain("", "romeo", "wrong"), "failure not-authorized"),
            (&plain("", "paris", "pencil"), "failure not-authorized"),
            (&plain("", "ro meo@", "pencil"), "failure not-authorized"),
            (&plain("", "romeo", &"x".repeat(1025)), "failure not-authorized"),
            (&plain("", "tybalt", "wrong"), "failure not-authorized"),
            (&plain("", "tybalt", "rapier"), "failure account-disabled"),
            (&plain("", "mercutio", "any"), "failure temporary-auth-failure"),
        ],
    );
}

/// slixmpp 1.10 knows `tls-unique` only, which TLS 1.3 does not have. It tries that with each mechanism,
/// or names no binding at all, then claims that the server has none, and then sends the password.
#[test]
fn looking_for_a_channel_binding_is_no_guess_at_a_password() {
    let mut harness = Harness::secured();
    for first in ["p=tls-unique,,n=romeo,r=a", "n,,n=romeo,r=a", "y,,n=romeo,r=a"] {
        for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-1"].repeat(3) {
            let (mechanism, expected) = match first.starts_with(['p', 'n']) {
                true => (format!("{mechanism}-PLUS"), "failure malformed-request"),
                false => (mechanism.to_owned(), "failure not-authorized"),
            };
            assert_eq!(harness.send(auth(&mechanism, first)), expected);
        }
    }
    assert_eq!(harness.send(plain("", "romeo", "pencil")), "success");
}

#[test]
fn invalid_responses_are_refused() {
    let challenged = || {
        let mut harness = Harness::secured();
        assert_eq!(harness.send(romeo().first()), "challenge");
        harness
    };
    let malformed = "failure malformed-request";
    check_rows(
        challenged,
        &[
            (ABORT, "failure aborted"),
            (&raw_response("%"), "failure incorrect-encoding"),
            (&raw_response(""), malformed),
            (&raw_response("<x/>"), malformed),
            (&response("c=biws,r=fyko"), malformed),
            (&response("c=biws,r=fyko,p=AAAA"), "failure not-authorized"),
            (&response("c=biws,r=fyko,p=%"), malformed),
            (&romeo().first(), "challenge"),
        ],
    );
}

#[test]
fn initial_response_may_follow_an_empty_challenge() {
    let mut harness = Harness::secured();
    assert_eq!(harness.send(raw_auth("PLAIN", "")), "challenge");
    assert_eq!(harness.message(), "");
    assert_eq!(harness.send(raw_response("AHJvbWVvAHBlbmNpbA==")), "success");
    let mut harness = Harness::secured();
    assert_eq!(harness.send(raw_auth("SCRAM-SHA-1", "")), "challenge");
    assert_eq!(harness.send(ABORT), "failure aborted");
}

#[test]
fn valid_credentials_log_in() {
    let exporter = || ("p=tls-exporter", bindings().exporter);
    let end_point = || ("p=tls-server-end-point", bindings().end_point);
    for hash in [HashFunction::Sha1, HashFunction::Sha256] {
        let scram = Scram::new(hash, "romeo", "pencil");
        for (flag, data) in [("n", None), exporter(), end_point()] {
            let scram = scram.clone().bound(flag, data);
            let mut harness = Harness::secured();
            assert_eq!(scram.run(&mut harness), "challenge, success", "{scram:?}");
            assert_eq!(harness.looked_up, ["romeo@example.org"]);
        }
        assert_eq!(scram.run(&mut tls_optional()), "challenge, success");
    }
    let own = Scram { authorization: "a=ROMEO@example.org", ..romeo() };
    assert_eq!(own.run(&mut Harness::secured()), "challenge, success");
    for (authorization, name) in [("", "romeo"), ("", "ROMEO"), ("romeo@example.org", "romeo")] {
        let mut harness = Harness::secured();
        assert_eq!(harness.send(plain(authorization, name, "pencil")), "success", "{name}");
    }
}

#[test]
fn wrong_channel_binding_fails() {
    let wrong = "challenge, failure not-authorized";
    for (flag, data) in [
        ("p=tls-exporter", bindings().end_point),
        ("p=tls-exporter", None),
        ("p=tls-server-end-point", bindings().exporter),
    ] {
        let scram = romeo().bound(flag, data);
        assert_eq!(scram.run(&mut Harness::secured()), wrong, "{flag}");
    }
    let unoffered = romeo().bound("p=tls-server-end-point", bindings().end_point);
    let exporter_only = ChannelBindings { end_point: None, ..bindings() };
    let mut harness = Harness::secured_with(settings(), exporter_only);
    assert_eq!(unoffered.run(&mut harness), "failure malformed-request");
}

#[test]
fn channel_binding_downgrade_fails() {
    let downgraded = romeo().bound("y", None);
    assert_eq!(downgraded.run(&mut Harness::secured()), "failure not-authorized");
    // if the server has offered no channel binding, the client's flag is right
    let mut unbindable = Harness::secured_with(settings(), ChannelBindings::default());
    assert_eq!(downgraded.run(&mut unbindable), "challenge, success");
    assert_eq!(downgraded.run(&mut tls_optional()), "challenge, success");
    let unbound = Mechanism::DEFAULT.into_iter().filter(|one| !one.is_bound()).collect();
    let settings = ClientStreamSettings { mechanisms: unbound, ..settings() };
    let mut unconfigured = Harness::secured_with(settings, bindings());
    assert_eq!(downgraded.run(&mut unconfigured), "challenge, success");
}

/// A certificate names the accounts of its client (XEP-0178 §2).
#[test]
fn certificate_logs_in_without_a_password() {
    let none = "failure invalid-mechanism";
    let (own, both) = (["romeo@example.org"], ["romeo@example.org", "juliet@example.org"]);
    let empty = || raw_auth("EXTERNAL", "=");
    let juliet = || auth("EXTERNAL", "juliet@example.org");
    for (accounts, request, answer) in [
        (&own[..], empty(), "success"),
        (&own[..], juliet(), "failure invalid-authzid"),
        (&both[..], juliet(), "success"),
        (&both[..], empty(), "failure invalid-authzid"),
        (&["tybalt@example.org"][..], empty(), "failure account-disabled"),
        (&["paris@example.org"][..], empty(), "failure not-authorized"),
        (&["romeo@example.net"][..], empty(), none),
        (&[][..], empty(), none),
    ] {
        let named = accounts.iter().map(|text| BareJid::parse(text).expect("an address"));
        let bindings = ChannelBindings { certified_accounts: named.collect(), ..bindings() };
        let mut harness = Harness::secured_with(settings(), bindings);
        let is_offered = harness.text().contains("<mechanism>EXTERNAL</mechanism>");
        assert_eq!(is_offered, answer != none, "{accounts:?}");
        assert_eq!(harness.send(&request), answer, "{accounts:?}: {request}");
    }
}

#[test]
fn disabled_mechanism_is_refused() {
    let settings = ClientStreamSettings { mechanisms: vec![Mechanism::DEFAULT[2]], ..settings() };
    let start = || Harness::secured_with(settings.clone(), bindings());
    let none = "failure invalid-mechanism";
    assert_eq!(start().send(plain("", "romeo", "pencil")), none);
    assert_eq!(Scram::new(HashFunction::Sha1, "romeo", "pencil").run(&mut start()), none);
    assert_eq!(romeo().run(&mut start()), "challenge, success");
}

#[test]
fn accounts_without_sha_256_keys_change_the_offer_of_their_domain() {
    let offer = |domain: &str, mechanisms: &[Mechanism], bindings: ChannelBindings| {
        let old_keys = [Domain::parse("example.org").expect("a domain")].into();
        let settings = ClientStreamSettings {
            sha1_only_domains: old_keys,
            mechanisms: mechanisms.to_vec(),
            ..settings()
        };
        let mut harness = Harness::new(settings, ClientChannel::Tls(bindings.clone()), bindings);
        harness.send(HEADER.replace("example.org", domain));
        let text = harness.text();
        let text = text.split("</mechanisms>").next().unwrap_or_default();
        let names = text.split("<mechanism>").skip(1).filter_map(|name| name.split('<').next());
        names.collect::<Vec<_>>().join(" ")
    };
    let [sha_256_plus, sha_1_plus, sha_256, _, plain] = Mechanism::DEFAULT;
    let all = "SCRAM-SHA-256-PLUS SCRAM-SHA-1-PLUS SCRAM-SHA-256 SCRAM-SHA-1 PLAIN";
    assert_eq!(offer("example.net", &Mechanism::DEFAULT, bindings()), all);
    let old = "SCRAM-SHA-1-PLUS SCRAM-SHA-1 PLAIN";
    assert_eq!(offer("example.org", &Mechanism::DEFAULT, bindings()), old);
    assert_eq!(offer("example.org", &Mechanism::ALL, bindings()), old);
    // SCRAM-SHA-1 does not take its place
    let offered = offer("example.org", &[sha_256_plus, sha_256, plain], bindings());
    assert_eq!(offered, "SCRAM-SHA-256-PLUS SCRAM-SHA-256 PLAIN");
    let offered = offer("example.org", &[sha_1_plus, sha_256], ChannelBindings::default());
    assert_eq!(offered, "SCRAM-SHA-256");
}

#[test]
fn external_accounts_use_plain_inside_tls() {
    let domain = Domain::parse("example.net").expect("a domain");
    let external = [ExternalAccountDomain { domain, can_register: false, accepts_tokens: true }];
    let settings = ClientStreamSettings {
        external_domains: external.into(),
        require_tls: false,
        ..settings()
    };
    let header = HEADER.replace("example.org", "example.net");
    let start = |channel: ClientChannel| {
        let mut harness = Harness::new(settings.clone(), channel, bindings());
        assert!(harness.send(&header).starts_with("header, features"));
        harness
    };
    let mut plain_text = start(ClientChannel::Plain);
    assert!(plain_text.text().contains("<required/>"), "{}", plain_text.text());
    let required = plain_text.send(plain("", "nurse", "pencil"));
    assert_eq!(required, "failure encryption-required");
    let mut harness = start(ClientChannel::Tls(bindings()));
    let offer = harness.text();
    assert!(offer.contains("<mechanism>PLAIN</mechanism>") && !offer.contains("SCRAM"), "{offer}");
    assert_eq!(harness.send(romeo().first()), "failure invalid-mechanism");
    assert_eq!(harness.send(plain("", "nurse", "wrong")), "failure not-authorized");
    assert_eq!(harness.send(plain("", "nurse", "pencil")), "success");

    // OAUTHBEARER: the client must confirm a refusal before it gets the failure (RFC 7628 §3.2.3)
    assert!(offer.contains("<mechanism>OAUTHBEARER</mechanism>"), "{offer}");
    let bearer = |account: &str, token: &str| {
        auth(
            "OAUTHBEARER",
            format!("n,{account},\x01host=example.net\x01auth=Bearer {token}\x01\x01"),
        )
    };
    let mut harness = start(ClientChannel::Tls(bindings()));
    assert_eq!(harness.send(bearer("a=nurse@example.net", "wrong")), "challenge");
    assert_eq!(harness.message(), r#"{"status":"invalid_token"}"#);
    assert_eq!(harness.send(response("\x01")), "failure not-authorized");
    assert_eq!(harness.send(bearer("", "pencil")), "failure malformed-request");
    assert_eq!(harness.send(bearer("a=nurse@example.org", "pencil")), "failure invalid-authzid");
    assert_eq!(harness.send(bearer("a=nurse@example.net", "pencil")), "success");

    // a refused token counts as a failed attempt, also if the client does not confirm the refusal
    let wrong = bearer("a=nurse@example.net", "wrong");
    let limit = "error policy-violation, end";
    for (next, answer, last) in [
        (response("\x01"), "failure not-authorized", format!("failure not-authorized, {limit}")),
        (raw_response("%"), "failure not-authorized", format!("failure not-authorized, {limit}")),
        (ABORT.to_owned(), "failure aborted", format!("failure aborted, {limit}")),
        (wrong.clone(), "challenge", limit.to_owned()),
    ] {
        let mut harness = start(ClientChannel::Tls(bindings()));
        let is_repeated = next == wrong;
        for _ in 0..4 {
            if !is_repeated {
                assert_eq!(harness.send(&wrong), "challenge", "{next}");
            }
            assert_eq!(harness.send(&next), answer, "{next}");
        }
        assert_eq!(harness.send(&wrong), "challenge", "{next}");
        assert_eq!(harness.send(&next), last, "{next}");
    }
}

#[test]
fn answers_do_not_reveal_which_accounts_exist() {
    let answers = |name: &'static str| {
        let mut harness = Harness::secured();
        let mut responses = Vec::new();
        for hash in [HashFunction::Sha1, HashFunction::Sha256] {
            let scram = Scram::new(hash, name, "wrong");
            assert_eq!(harness.send(scram.first()), "challenge");
            let challenge = harness.message();
            // the nonce always differs, and the salt depends on the account
            let mut salt = String::new();
            let shape = challenge.split(',').map(|field| match field.split_at(2) {
                ("s=", text) => {
                    text.clone_into(&mut salt);
                    format!("s={}", text.len())
                }
                ("r=", nonce) => format!("r={}", nonce.len()),
                _ => field.to_owned(),
            });
            responses.push(shape.collect::<Vec<_>>().join(","));
            responses.push(harness.send(scram.last(&challenge).0));
            responses.push(harness.text());
            assert_eq!(harness.send(scram.first()), "challenge");
            assert!(harness.message().contains(&salt), "one salt for {name}");
            harness.send(ABORT);
        }
        responses.push(harness.send(plain("", name, "wrong")));
        responses.push(harness.text());
        responses
    };
    let known = answers("romeo");
    for unknown in ["paris", "PARIS", "juliet@example.org", "a b"] {
        assert_eq!(answers(unknown), known, "{unknown}");
    }
    let salt = |name| {
        let mut harness = Harness::secured();
        harness.send(Scram::new(HashFunction::Sha256, name, "").first());
        harness.message().split(',').nth(1).map(str::to_owned)
    };
    assert_eq!(salt("paris"), salt("PARIS"), "two spellings of one name have one salt");
    assert_ne!(salt("paris"), salt("rosaline"));
}

/// With SCRAM-SHA-512, a known account without keys for it gets the answers of an unknown one.
#[test]
fn missing_sha_512_keys_do_not_reveal_an_account() {
    let settings = ClientStreamSettings { mechanisms: Mechanism::ALL.to_vec(), ..settings() };
    for name in ["romeo", "paris"] {
        let mut harness = Harness::secured_with(settings.clone(), bindings());
        assert_eq!(
            harness.send(Scram::new(HashFunction::Sha256, name, "pencil").first()),
            "challenge"
        );
        let usual = harness.message();
        let scram = Scram::new(HashFunction::Sha512, name, "pencil");
        assert_eq!(harness.send(scram.first()), "challenge");
        let challenge = harness.message();
        let salt = |challenge: &str| challenge.split_once(",s=").map(|(_, salt)| salt.to_owned());
        assert_eq!(salt(&challenge), salt(&usual), "{name}: the same salt and iterations");
        assert_eq!(harness.send(scram.last(&challenge).0), "failure not-authorized", "{name}");
    }
}

#[test]
fn scram_proof_must_match_password_and_challenge() {
    let wrong = "challenge, failure not-authorized";
    let scram = |name, password| Scram::new(HashFunction::Sha256, name, password);
    for (name, password, answer) in [
        ("romeo", "wrong", wrong),
        ("romeo", "balcony", wrong),
        ("romeo", "", wrong),
        ("paris", "pencil", wrong),
        ("tybalt", "wrong", wrong),
        ("tybalt", "rapier", "challenge, failure account-disabled"),
        ("mercutio", "any", "failure temporary-auth-failure"),
    ] {
        assert_eq!(scram(name, password).run(&mut Harness::secured()), answer, "{name} {password}");
    }
    // an answer of one exchange is not valid in the next
    let mut harness = Harness::secured();
    assert_eq!(harness.send(romeo().first()), "challenge");
    let (last, _) = romeo().last(&harness.message());
    assert_eq!(harness.send(ABORT), "failure aborted");
    assert_eq!(harness.send(romeo().first()), "challenge");
    assert_eq!(harness.send(last), "failure not-authorized");
}

#[test]
fn the_fifth_failure_ends_the_stream() {
    for (input, condition) in [
        (plain("", "romeo", "wrong"), "not-authorized"),
        (plain("", "paris", "wrong"), "not-authorized"),
        (plain("", "tybalt", "rapier"), "account-disabled"),
        (auth("X-NONE", ""), "invalid-mechanism"),
        (raw_auth("PLAIN", "%"), "incorrect-encoding"),
        (response(""), "malformed-request"),
    ] {
        let mut harness = Harness::secured();
        for _ in 0..4 {
            assert_eq!(harness.send(&input), format!("failure {condition}"));
        }
        assert_eq!(
            harness.send(&input),
            format!("failure {condition}, error policy-violation, end")
        );
        assert_eq!(harness.send(plain("", "romeo", "pencil")), "", "the stream has ended");
    }
    let mut harness = Harness::secured();
    for _ in 0..4 {
        assert_eq!(harness.send(plain("", "romeo", "wrong")), "failure not-authorized");
    }
    for _ in 0..9 {
        assert_eq!(harness.send(ABORT), "failure aborted", "an abort does not count");
        let temporary = "failure temporary-auth-failure";
        assert_eq!(
            harness.send(plain("", "mercutio", "any")),
            temporary,
            "a server error does not count"
        );
    }
    assert_eq!(
        harness.send(plain("", "romeo", "pencil")),
        "success",
        "the fifth attempt can succeed"
    );
}

#[test]
fn sender_of_the_header_must_match_the_account() {
    for (from, answer) in [("romeo", "success"), ("juliet", "error invalid-from, end")] {
        let header = HEADER.replace("version", &format!("from='{from}@example.org' version"));
        let mut harness = Harness::new(settings(), ClientChannel::Tls(bindings()), bindings());
        assert_eq!(harness.send(&header), "header, features mechanisms");
        assert_eq!(harness.send(plain("", "romeo", "pencil")), answer);
    }
}
