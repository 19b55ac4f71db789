//! Issuers of signed tokens: whom their tokens let in, and what becomes of their keys.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jabiru_host::fs;
use jabiru_simulator::simulated;
use serde_json::{Value, json};

use super::service::{Behavior, HttpService};
use super::{NOT_AUTHORIZED, SUCCESS, TEMPORARY_FAILURE, check, log_in, notes};
use crate::support::{Nodes, temp_file, tempdir, wait_for};

const ERROR_PAGE: &str = "<html><head><title>502 Bad Gateway</title></head></html>";

/// A key of an issuer, with its id.
struct Key(Ed25519KeyPair, &'static str);

fn unsigned(header: &Value, claims: &Value) -> String {
    let mut claims = claims.clone();
    claims["exp"] = (std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_secs() + 600).into();
    [header, &claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".")
}

impl Key {
    fn new(id: &'static str) -> Self {
        Self(Ed25519KeyPair::from_seed_unchecked(&[id.as_bytes()[0]; 32]).expect("a key"), id)
    }

    fn jwk(&self) -> Value {
        let x = URL_SAFE_NO_PAD.encode(self.0.public_key());
        json!({"kty": "OKP", "crv": "Ed25519", "kid": self.1, "x": x})
    }

    fn sign(&self, claims: &Value) -> String {
        let signed = unsigned(&json!({"alg": "EdDSA", "kid": self.1}), claims);
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(self.0.sign(signed.as_bytes())))
    }

    fn romeo(&self) -> String {
        self.sign(&json!({"sub": "romeo"}))
    }
}

#[test]
fn jwt_account_belongs_to_the_subject_of_its_first_login() {
    simulated!();
    let (key, file) = (Key::new("a"), temp_file());
    fs::write(file.path(), key.jwk().to_string()).expect("writable");
    let extra = format!(
        "[[auth]]\n[auth.jwt]\nkey_file = {:?}\nalgorithms = ['EdDSA']\naccount_claim = 'email'",
        file.path()
    );
    let nodes = Nodes::start_with(2, &extra);
    let [one, two] = &nodes.list[..] else { panic!("two nodes") };
    let token = |issuer: &str, subject: &str, email: &str, verified: Value| {
        key.sign(
            &json!({"iss": issuer, "sub": subject, "email": email, "email_verified": verified}),
        )
    };
    let verified = |issuer, subject, email| token(issuer, subject, email, true.into());
    for unverified in [json!(false), json!("false")] {
        check(one, "romeo", &token("i", "2", "romeo@localhost", unverified), NOT_AUTHORIZED);
    }
    let (first, second) = (verified("i", "1", "romeo@localhost"), verified("i", "2", "romeo"));
    check(one, "romeo", &first, SUCCESS);
    for other in [&second, &verified("i", "3", "ｒomeo"), &verified("j", "1", "romeo@localhost")] {
        check(two, "romeo", other, NOT_AUTHORIZED);
    }
    assert!(two.log().contains("jabiru user reset-identity"), "{}", two.log());
    check(two, "romeo", &first, SUCCESS);

    let backup = one.folder.join("backup");
    let backup = backup.to_str().expect("text");
    one.jabiru(&["backup", backup], "");
    let output = one.jabiru(&["user", "reset-identity", "romeo@localhost"], "");
    assert!(output.contains("of 1 account"), "{output}");
    check(two, "romeo", &second, SUCCESS);
    check(one, "romeo", &first, NOT_AUTHORIZED);
    one.jabiru(&["user", "reset-identity", "--domain", "localhost"], "");
    one.jabiru(&["restore", "--all", backup], "");
    check(one, "romeo", &second, NOT_AUTHORIZED);

    // a token that lists many groups
    let groups: Vec<String> = (0..400).map(|at| format!("{at:036}")).collect();
    let large = key.sign(&json!({"sub": "4", "email": "juliet@localhost", "groups": groups}));
    assert!(large.len() > 20_000);
    assert_eq!(log_in(one, "juliet", &large), SUCCESS);
}

#[test]
fn jwt_keys_stay_when_their_file_is_damaged() {
    simulated!();
    let (old, new) = (Key::new("a"), Key::new("b"));
    let folder = tempdir();
    let (file, next) = (folder.path().join("keys"), folder.path().join("next"));
    let replace = |text: &str| {
        fs::write(&next, text).and_then(|()| fs::rename(&next, &file)).expect("writable");
    };
    replace(&json!({"keys": [old.jwk()]}).to_string());
    let extra = format!("[[auth]]\njwt.key_file = {file:?}\njwt.algorithms = ['EdDSA', 'HS256']");
    let nodes = Nodes::start_with(1, &extra);
    let node = &nodes.list[0];
    let mut for_encryption = new.jwk();
    for_encryption["use"] = "enc".into();
    for (text, cause) in [
        (ERROR_PAGE, "a web page"),
        ("We are down for maintenance, and will be back soon.", "a text in place of the keys"),
        (&json!({"keys": [for_encryption]}).to_string(), "no key for any"),
        ("{\"keys\": [", "not valid JSON"),
    ] {
        replace(text);
        wait_for(cause, || notes(node).contains(cause));
        check(node, "romeo", &old.romeo(), SUCCESS);
        check(node, "romeo", &new.romeo(), NOT_AUTHORIZED);
        let signed = unsigned(&json!({"alg": "HS256"}), &json!({"sub": "romeo"}));
        let tag =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()), signed.as_bytes());
        check(node, "romeo", &format!("{signed}.{}", URL_SAFE_NO_PAD.encode(tag)), NOT_AUTHORIZED);
    }
    fs::remove_file(&file).expect("removable");
    wait_for("a note", || notes(node).contains("No such file"));
    check(node, "romeo", &old.romeo(), SUCCESS);
    replace(&new.jwk().to_string());
    wait_for("the note is gone", || !notes(node).contains("keys"));
    check(node, "romeo", &new.romeo(), SUCCESS);
    check(node, "romeo", &old.romeo(), NOT_AUTHORIZED);
}

#[test]
fn jwt_keys_are_fetched_at_an_unknown_id_and_outlive_their_issuer() {
    simulated!();
    let (old, new) = (Key::new("a"), Key::new("b"));
    let keys =
        |key: &Key| Behavior::Fixed("200 OK", json!({"keys": [key.jwk()]}).to_string().leak());
    let issuer = HttpService::start(&[]);
    issuer.set(keys(&old));
    let url = format!("http://127.0.0.1:{}/jwks", issuer.port);
    let extra = format!("[[auth]]\njwt.key_url = '{url}'\njwt.algorithms = ['EdDSA', 'HS256']");
    let mut nodes = Nodes::start_with(1, &extra);
    let node = &mut nodes.list[0];
    wait_for("the keys are fetched", || node.log().contains("keys for signed tokens read"));
    check(node, "romeo", &old.romeo(), SUCCESS);
    issuer.set(keys(&new));
    let begin = std::time::Instant::now();
    check(node, "romeo", &new.romeo(), SUCCESS);
    for _ in 0..5 {
        assert_ne!(log_in(node, "romeo", &old.romeo()), SUCCESS);
    }
    assert!(issuer.count("") as u64 <= 2 + begin.elapsed().as_secs() / 10, "fetches are limited");

    for (behavior, cause) in [
        (Behavior::Fixed("502 Bad Gateway", ERROR_PAGE), "status 502"),
        (Behavior::Fixed("200 OK", "0123456789abcdef0123456789abcdef"), "other than public keys"),
        (Behavior::Disconnect, "key_url"),
        (Behavior::NoResponse, "no answer within"),
    ] {
        // after a restart, the next fetch for an unknown id is allowed at once
        issuer.set(keys(&new));
        let reads = node.log().matches("keys for signed tokens read").count();
        node.kill();
        node.start();
        wait_for("keys", || node.log().matches("keys for signed tokens read").count() > reads);
        issuer.set(behavior);
        for _ in 0..4 {
            check(node, "romeo", &old.romeo(), TEMPORARY_FAILURE);
        }
        check(node, "romeo", &new.romeo(), SUCCESS);
        assert!(notes(node).contains(cause), "{cause}: {}", notes(node));
    }
}
