//! Random clients: whatever they send, none is logged in without the password.

use std::collections::BTreeSet;

use jabiru::sasl::hash::HashFunction;
use proptest::prelude::{Just, Strategy, any, prop, prop_oneof, proptest};
use proptest::test_runner::Config;

use super::binding::bind;
use super::client::{ABORT, Scram, plain, raw_auth, raw_response, response};
use super::harness::{HEADER, Harness, START_TLS};
use super::romeo;

/// What a client may send, valid or not.
#[derive(Debug, Clone)]
enum Piece {
    Open,
    StartTls,
    Bind,
    Scram(Scram),
    /// The response to the last challenge, for the SCRAM exchange that began last.
    Proof,
    Plain(&'static str, &'static str, &'static str),
    Text(String),
    Bytes(Vec<u8>),
}

/// An attempt to authenticate, mostly an invalid one.
fn attempts() -> impl Strategy<Value = Piece> {
    let credentials = prop_oneof![
        4 => Just(("romeo", "pencil")),
        1 => Just(("juliet", "balcony")),
        1 => Just(("tybalt", "rapier")),
        4 => Just(("romeo", "wrong")),
        1 => Just(("juliet", "pencil")),
        1 => Just(("paris", "pencil")),
    ];
    let channel = prop_oneof![
        4 => Just(("n", Vec::new())),
        1 => Just(("y", Vec::new())),
        2 => Just(("p=tls-exporter", vec![1; 32])),
        1 => Just(("p=tls-exporter", vec![3; 32])),
        1 => Just(("p=tls-server-end-point", vec![2; 32])),
    ];
    let hash = prop_oneof![Just(HashFunction::Sha1), Just(HashFunction::Sha256)];
    let method = prop_oneof![1 => Just(None), 2 => (hash, channel).prop_map(Some)];
    (credentials, method, prop::bool::weighted(0.2)).prop_map(
        |((name, password), method, is_other)| match method {
            None if is_other => Piece::Plain("juliet@example.org", name, password),
            None => Piece::Plain("", name, password),
            Some((hash, (flag, bound))) => Piece::Scram(Scram {
                authorization: if is_other { "a=juliet@example.org" } else { "" },
                bound,
                flag,
                ..Scram::new(hash, name, password)
            }),
        },
    )
}

fn pieces() -> impl Strategy<Value = Piece> {
    let texts = [
        ABORT.to_owned(),
        "<presence/>".to_owned(),
        "</stream:stream>".to_owned(),
        "<message to='@'/>".to_owned(),
        raw_auth("PLAIN", ""),
        raw_auth("SCRAM-SHA-256", ""),
        raw_auth("SCRAM-SHA-256", "%"),
        raw_response(""),
        raw_response("="),
        response("c=biws,r=fyko,p="),
        response("\0romeo\0wrong"),
        plain("", "mercutio", "any"),
        bind("").replace("set", "get"),
        bind("<resource>taken</resource>"),
        HEADER.replace("example.org", "example.net"),
        HEADER.replace("version", "from='juliet@example.org' version"),
    ];
    let text = prop::sample::select(texts.to_vec());
    prop_oneof![
        4 => Just(Piece::Open),
        2 => Just(Piece::StartTls),
        3 => Just(Piece::Bind),
        5 => attempts(),
        4 => Just(Piece::Proof),
        4 => text.prop_map(Piece::Text),
        1 => prop::collection::vec(any::<u8>(), 0..40).prop_map(Piece::Bytes),
    ]
}

/// The steps of a successful login, which the tests modify.
fn login_steps(attempt: Piece) -> Vec<Piece> {
    let proof = matches!(attempt, Piece::Scram(_)).then_some(Piece::Proof);
    let steps = [Piece::Open, Piece::StartTls, Piece::Open, attempt];
    steps.into_iter().chain(proof).chain([Piece::Open, Piece::Bind]).collect()
}

/// Sends the pieces. If that logs in, checks that the client has sent the password of the account,
/// and returns the address of the session.
fn run_and_check(pieces: &[Piece]) -> Option<String> {
    const SECRETS: [(&str, &str); 2] = [("romeo", "pencil"), ("juliet", "balcony")];
    let mut harness = Harness::fresh();
    let mut last_scram: Option<&Scram> = None;
    let mut challenge = String::new();
    let mut proved = BTreeSet::new();
    for piece in pieces {
        let answer = match piece {
            Piece::Open => harness.send(HEADER),
            Piece::StartTls => harness.send(START_TLS),
            Piece::Bind => harness.send(bind("")),
            Piece::Text(text) => harness.send(text),
            Piece::Bytes(bytes) => harness.send(bytes),
            Piece::Scram(scram) => {
                last_scram = Some(scram);
                harness.send(scram.first())
            }
            Piece::Plain(authzid, name, secret) => {
                if authzid.is_empty() || authzid.starts_with(name) {
                    proved.insert((*name, *secret));
                }
                harness.send(plain(authzid, name, secret))
            }
            Piece::Proof => {
                let Some(scram) = last_scram else { continue };
                if scram.authorization.is_empty() || scram.name == "juliet" {
                    proved.insert((scram.name, scram.password));
                }
                harness.send(scram.last(&challenge).0)
            }
        };
        if answer == "challenge" {
            challenge = harness.message();
        }
    }
    let jid = harness.established?.jid.as_str().to_owned();
    let name = jid.split('@').next().unwrap_or_default();
    let secret = SECRETS.into_iter().find(|(known, _)| *known == name);
    let secret = secret.unwrap_or_else(|| panic!("{jid} must not be logged in"));
    assert!(proved.contains(&secret), "{jid} is logged in without a proof");
    Some(jid)
}

#[test]
fn valid_exchange_logs_in() {
    let jid = Some("romeo@example.org/made-1".to_owned());
    assert_eq!(run_and_check(&login_steps(Piece::Scram(romeo()))), jid);
    assert_eq!(run_and_check(&login_steps(Piece::Plain("", "romeo", "pencil"))), jid);
}

proptest! {
    #![proptest_config(Config { failure_persistence: None, ..Config::default() })]

    #[test]
    fn edited_exchanges_log_in_only_with_a_proof(
        attempt in attempts(),
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0..3u8, pieces()), 0..4),
    ) {
        let mut steps = login_steps(attempt);
        for (at, edit, piece) in edits {
            let at = at.index(steps.len());
            match edit {
                0 => steps.insert(at, piece),
                1 => steps[at] = piece,
                _ if steps.len() > 1 => { steps.remove(at); }
                _ => {}
            }
        }
        run_and_check(&steps);
    }

    #[test]
    fn random_exchanges_log_in_only_with_a_proof(random_steps in prop::collection::vec(pieces(), 0..16)) {
        let steps = [Piece::Open, Piece::StartTls, Piece::Open];
        run_and_check(&steps.into_iter().chain(random_steps).collect::<Vec<_>>());
    }
}
