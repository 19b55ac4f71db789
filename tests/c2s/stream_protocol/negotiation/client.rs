//! The client's side of SASL, written from the RFCs. Only the hash functions are those of the
//! server.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jabiru::sasl::hash::HashFunction;

use super::harness::Harness;

/// The client's side of a SCRAM exchange (RFC 5802 §3).
#[derive(Debug, Clone)]
pub(crate) struct Scram {
    pub(crate) hash: HashFunction,
    pub(crate) name: &'static str,
    pub(crate) password: &'static str,
    /// The GS2 flag: `n`, `y`, or `p=` and a type of channel binding.
    pub(crate) flag: &'static str,
    /// The authorization identity: empty, or `a=` and an address.
    pub(crate) authorization: &'static str,
    /// The data of the channel binding, from the client's end of TLS.
    pub(crate) bound: Vec<u8>,
}

impl Scram {
    pub(crate) fn new(hash: HashFunction, name: &'static str, password: &'static str) -> Self {
        Self { hash, name, password, flag: "n", authorization: "", bound: Vec::new() }
    }

    /// Adds channel binding to the exchange.
    pub(crate) fn bound(self, flag: &'static str, data: Option<Vec<u8>>) -> Self {
        Self { flag, bound: data.unwrap_or_default(), ..self }
    }

    pub(crate) fn mechanism(&self) -> String {
        let number = match self.hash {
            HashFunction::Sha1 => "1",
            HashFunction::Sha256 => "256",
            HashFunction::Sha512 => "512",
        };
        let plus = if self.flag.starts_with("p=") { "-PLUS" } else { "" };
        format!("SCRAM-SHA-{number}{plus}")
    }

    pub(crate) fn first(&self) -> String {
        auth(&self.mechanism(), format!("{}{}", self.header(), self.bare()))
    }

    fn header(&self) -> String {
        format!("{},{},", self.flag, self.authorization)
    }

    fn bare(&self) -> String {
        format!("n={},r=fyko", self.name)
    }

    /// The client's proof for a challenge, and the signature with which the server must answer.
    pub(crate) fn last(&self, challenge: &str) -> (String, String) {
        let field = |name| challenge.split(',').find_map(|field| field.strip_prefix(name));
        let nonce = field("r=").unwrap_or_default();
        let salt = STANDARD.decode(field("s=").unwrap_or_default()).unwrap_or_default();
        let iterations = field("i=").and_then(|number| number.parse().ok()).unwrap_or(1);
        let bound = STANDARD.encode([self.header().as_bytes(), &self.bound].concat());
        let without_proof = format!("c={bound},r={nonce}");
        let signed = format!("{},{challenge},{without_proof}", self.bare());
        let salted = self.hash.pbkdf2(self.password.as_bytes(), &salt, iterations);
        let key = self.hash.hmac(&salted, b"Client Key");
        let signature = self.hash.hmac(&self.hash.digest(&key), signed.as_bytes());
        let proof: Vec<u8> = key.iter().zip(&signature).map(|(a, b)| a ^ b).collect();
        let server_key = self.hash.hmac(&salted, b"Server Key");
        let server_signature = STANDARD.encode(self.hash.hmac(&server_key, signed.as_bytes()));
        let last = format!("{without_proof},p={}", STANDARD.encode(proof));
        (response(last), format!("v={server_signature}"))
    }

    /// Runs the exchange to its end. The test fails if the server does not prove that it knows the
    /// keys.
    #[track_caller]
    pub(crate) fn run(&self, harness: &mut Harness) -> String {
        let answer = harness.send(self.first());
        if answer != "challenge" {
            return answer;
        }
        let (last, server_signature) = self.last(&harness.message());
        let answer = harness.send(last);
        if answer == "success" {
            assert_eq!(harness.message(), server_signature, "the server's signature");
        }
        format!("challenge, {answer}")
    }
}

pub(crate) fn auth(mechanism: &str, message: impl AsRef<[u8]>) -> String {
    raw_auth(mechanism, &STANDARD.encode(message))
}

/// An `<auth/>` element with this content, which may be invalid.
pub(crate) fn raw_auth(mechanism: &str, content: &str) -> String {
    format!(
        "<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='{mechanism}'>{content}</auth>"
    )
}

pub(crate) fn plain(authorization: &str, name: &str, password: &str) -> String {
    auth("PLAIN", format!("{authorization}\0{name}\0{password}"))
}

pub(crate) fn response(message: impl AsRef<[u8]>) -> String {
    raw_response(&STANDARD.encode(message))
}

pub(crate) fn raw_response(content: &str) -> String {
    format!("<response xmlns='urn:ietf:params:xml:ns:xmpp-sasl'>{content}</response>")
}

pub(crate) const ABORT: &str = "<abort xmlns='urn:ietf:params:xml:ns:xmpp-sasl'/>";
