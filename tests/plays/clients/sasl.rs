//! The client's side of the SASL mechanisms. It shares no code with the server's side.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha1::Sha1;
use sha2::{Digest, Sha256, Sha512};

use crate::tree::Tree;

/// The credentials of a client.
#[derive(Debug, Clone)]
pub struct LoginSecrets {
    pub user: String,
    /// The password, or a token (XEP-0484).
    pub secret: String,
    pub binding: ClientBinding,
    /// What the server offers, if the client checks the hash of it (XEP-0474): see [`offer`].
    pub offer: Option<String>,
}

/// Channel binding data of a TLS connection.
#[derive(Debug, Clone, Default)]
pub struct ClientBinding {
    /// The types that the server offers (XEP-0440).
    pub offered: Vec<String>,
    pub exporter: Vec<u8>,
    pub end_point: Vec<u8>,
}

#[derive(Debug, Clone, Copy)]
pub enum ClientHash {
    Sha1,
    Sha256,
    Sha512,
}

/// State after the client's first message.
#[derive(Debug)]
pub enum ClientExchange {
    Plain,
    Scram {
        hash: ClientHash,
        password: String,
        /// The GS2 header, and the data of the binding.
        bound: Vec<u8>,
        bare: String,
        offer: Option<String>,
        /// The proof that the server must send.
        expected: String,
    },
    Token {
        expected: String,
    },
}

const NONCE: &str = "fyko+d2lbbFgONRv9qkxdawL";

impl ClientBinding {
    /// The strongest offered type, and its data.
    fn best(&self) -> Option<(&'static str, &[u8])> {
        let has = |name: &str| self.offered.iter().any(|offered| offered == name);
        if has("tls-exporter") {
            Some(("tls-exporter", &self.exporter))
        } else if has("tls-server-end-point") {
            Some(("tls-server-end-point", &self.end_point))
        } else {
            None
        }
    }
}

/// The offered mechanisms and types of channel binding, as the client hashes them (XEP-0474 §5.1).
/// `ns`: the namespace of SASL or SASL2.
pub fn offer(features: &Tree, ns: &str) -> String {
    let sorted = |mut names: Vec<&str>| {
        names.sort_unstable();
        names.join("\x1e")
    };
    let list = features.child(ns).map(|list| &list.children[..]).unwrap_or_default();
    let names = list.iter().filter(|one| one.is("mechanism")).map(|one| one.text.as_str());
    let names = sorted(names.collect());
    match features.child("urn:xmpp:sasl-cb:0") {
        Some(types) => {
            let types = types.children.iter().filter_map(|one| one.attribute("type"));
            format!("{names}\x1f{}", sorted(types.collect()))
        }
        None => names,
    }
}

/// Whether a client with this binding can use a mechanism. `/tls-unique` and `/y` after its name
/// stand for clients that ignore which types the server offers.
pub fn is_possible(mechanism: &str, binding: &ClientBinding) -> bool {
    !mechanism.ends_with("-PLUS") || binding.best().is_some()
}

/// Returns the first message, and the state after it.
pub fn begin(mechanism: &str, secrets: &LoginSecrets) -> Result<(Vec<u8>, ClientExchange), String> {
    let LoginSecrets { user, secret, binding, offer } = secrets;
    let (name, variant) = mechanism.split_once('/').unwrap_or((mechanism, ""));
    if name == "PLAIN" {
        return Ok((format!("\0{user}\0{secret}").into_bytes(), ClientExchange::Plain));
    }
    if let Some(kind) = name.strip_prefix("HT-SHA-256-") {
        let data = match kind {
            "EXPR" => &binding.exporter[..],
            "ENDP" => &binding.end_point,
            _ => &[],
        };
        let sign = |role: &[u8]| ClientHash::Sha256.hmac(secret.as_bytes(), &[role, data].concat());
        let message = [user.as_bytes(), &[0], &sign(b"Initiator")].concat();
        return Ok((
            message,
            ClientExchange::Token { expected: STANDARD.encode(sign(b"Responder")) },
        ));
    }
    let (name, is_bound) = match name.strip_suffix("-PLUS") {
        Some(name) => (name, true),
        None => (name, false),
    };
    let hash = match name {
        "SCRAM-SHA-1" => ClientHash::Sha1,
        "SCRAM-SHA-256" => ClientHash::Sha256,
        "SCRAM-SHA-512" => ClientHash::Sha512,
        _ => return Err(format!("unknown mechanism {mechanism}")),
    };
    let (flag, data) = match (variant, is_bound) {
        ("", true) => {
            let (kind, data) = binding.best().ok_or("the server names no channel binding")?;
            (format!("p={kind}"), data.to_vec())
        }
        ("", false) => ("n".to_owned(), Vec::new()),
        (kind, true) => (format!("p={kind}"), Vec::new()),
        (flag, false) => (flag.to_owned(), Vec::new()),
    };
    let header = format!("{flag},,");
    let bare = format!("n={user},r={NONCE}");
    let first = format!("{header}{bare}").into_bytes();
    let bound = [header.as_bytes(), &data].concat();
    let (password, offer, expected) = (secret.clone(), offer.clone(), String::new());
    Ok((first, ClientExchange::Scram { hash, password, bound, bare, offer, expected }))
}

impl ClientExchange {
    /// Answers a challenge.
    pub fn answer(&mut self, challenge: &[u8]) -> Result<Vec<u8>, String> {
        let ClientExchange::Scram { hash, password, bound, bare, offer, expected } = self else {
            return Err("unexpected challenge".into());
        };
        let challenge = String::from_utf8_lossy(challenge).into_owned();
        let field = |name: &str| {
            let found = challenge.split(',').find_map(|field| field.strip_prefix(name));
            found.ok_or(format!("no {name} in the challenge {challenge:?}"))
        };
        let nonce = field("r=")?;
        if !nonce.starts_with(NONCE) || nonce == NONCE {
            return Err("the server's nonce does not extend the client's".into());
        }
        // Monal, Movim and go-xmpp end the login if the hash is wrong
        if let (Some(offer), Ok(found)) = (offer, field("h="))
            && STANDARD.encode(hash.of(offer.as_bytes())) != found
        {
            return Err(format!("the hash of the offer {offer:?} is wrong in {challenge:?}"));
        }
        let salt = STANDARD.decode(field("s=")?).map_err(|error| error.to_string())?;
        let iterations = field("i=")?.parse().map_err(|_| "no iterations")?;
        let salted = hash.salted(password.as_bytes(), &salt, iterations);
        let client_key = hash.hmac(&salted, b"Client Key");
        let without_proof = format!("c={},r={nonce}", STANDARD.encode(bound));
        let signed = format!("{bare},{challenge},{without_proof}");
        let signature = hash.hmac(&hash.of(&client_key), signed.as_bytes());
        let proof: Vec<u8> = client_key.iter().zip(signature).map(|(a, b)| a ^ b).collect();
        let server = hash.hmac(&hash.hmac(&salted, b"Server Key"), signed.as_bytes());
        *expected = STANDARD.encode(format!("v={}", STANDARD.encode(server)));
        Ok(format!("{without_proof},p={}", STANDARD.encode(proof)).into_bytes())
    }

    /// Checks that the server has proved to know the secret.
    pub fn check(&self, proof: &str) -> Result<(), String> {
        let expected = match self {
            ClientExchange::Plain => "",
            ClientExchange::Scram { expected, .. } | ClientExchange::Token { expected } => expected,
        };
        match proof.trim() == expected {
            true => Ok(()),
            false => Err(format!("the server's proof is {proof:?}, not {expected:?}")),
        }
    }
}

impl ClientHash {
    fn of(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            ClientHash::Sha1 => Sha1::digest(bytes).to_vec(),
            ClientHash::Sha256 => Sha256::digest(bytes).to_vec(),
            ClientHash::Sha512 => Sha512::digest(bytes).to_vec(),
        }
    }

    fn hmac(self, key: &[u8], bytes: &[u8]) -> Vec<u8> {
        fn sign<M: Mac + KeyInit>(key: &[u8], bytes: &[u8]) -> Vec<u8> {
            let mac = M::new_from_slice(key).expect("any length");
            mac.chain_update(bytes).finalize().into_bytes().to_vec()
        }
        match self {
            ClientHash::Sha1 => sign::<Hmac<Sha1>>(key, bytes),
            ClientHash::Sha256 => sign::<Hmac<Sha256>>(key, bytes),
            ClientHash::Sha512 => sign::<Hmac<Sha512>>(key, bytes),
        }
    }

    fn salted(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        let mut out = vec![0; self.of(b"").len()];
        match self {
            ClientHash::Sha1 => pbkdf2::pbkdf2_hmac::<Sha1>(password, salt, iterations, &mut out),
            ClientHash::Sha256 => {
                pbkdf2::pbkdf2_hmac::<Sha256>(password, salt, iterations, &mut out)
            }
            ClientHash::Sha512 => {
                pbkdf2::pbkdf2_hmac::<Sha512>(password, salt, iterations, &mut out)
            }
        }
        out
    }
}

/// The exchange of RFC 5802 §5.
#[test]
fn scram_exchange_equals_the_example_of_the_rfc() {
    let (user, secret) = ("user".to_owned(), "pencil".to_owned());
    let secrets = LoginSecrets { user, secret, binding: ClientBinding::default(), offer: None };
    let (first, mut exchange) = begin("SCRAM-SHA-1", &secrets).expect("a known mechanism");
    assert_eq!(first, b"n,,n=user,r=fyko+d2lbbFgONRv9qkxdawL");
    let challenge = b"r=fyko+d2lbbFgONRv9qkxdawL3rfcNHYJY1ZVvWVs7j,s=QSXCR+Q6sek8bf92,i=4096";
    let last = exchange.answer(challenge).expect("a valid challenge");
    let proof =
        b"c=biws,r=fyko+d2lbbFgONRv9qkxdawL3rfcNHYJY1ZVvWVs7j,p=v0X8v3Bz2T0CJGbJQyF0X+HI4Ts=";
    assert_eq!(last, proof);
    let theirs = STANDARD.encode("v=rmF9pqV8S7suAoZWja4dJRkFsKQ=");
    assert_eq!(exchange.check(&theirs), Ok(()));
    assert!(exchange.check("").is_err());
}
