//! Reads the private keys for push services, and signs tokens with them (RFC 7519). Errors never
//! quote a file.

use std::path::Path;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_SHA256, RsaKeyPair,
};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jabiru_net::pem_blocks::blocks;
use jabiru_net::secret_file::read_secret_text;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::push::vendors::request::Failure;

/// Size of an uncompressed point of P-256.
pub(super) const POINT_BYTES: usize = 65;

/// Size of a private key of P-256.
const SCALAR_BYTES: usize = 32;

/// Where the private key begins in the form of SEC 1 (RFC 5915 §3), which ends with the public one.
const SEC1_SCALAR_OFFSET: usize = 7;

/// A key of P-256, for ES256.
pub(super) struct EcKey(EcdsaKeyPair);

/// A key of RSA, for RS256.
pub(super) struct RsaKey(RsaKeyPair);

pub(super) fn read_text(path: &Path) -> Result<Zeroizing<String>, String> {
    read_secret_text(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Decodes base64 in either alphabet, with or without padding: libraries differ.
pub(super) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok()
}

impl EcKey {
    /// Reads PEM (PKCS #8 or SEC 1), or both halves in base64url, as libraries for Web Push print
    /// them.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        Self::parse(&read_text(path)?).map_err(|fault| format!("{}: {fault}", path.display()))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let from_halves = |private: &[u8], public: &[u8]| {
            EcdsaKeyPair::from_private_key_and_public_key(algorithm, private, public).ok()
        };
        let pair = match private_key_block(text)? {
            Some(("EC PRIVATE KEY", der)) => {
                let private = der.get(SEC1_SCALAR_OFFSET..SEC1_SCALAR_OFFSET + SCALAR_BYTES);
                let halves = private.zip(der.last_chunk::<POINT_BYTES>());
                halves.and_then(|(private, public)| from_halves(private, public))
            }
            Some((_, der)) => EcdsaKeyPair::from_pkcs8(algorithm, &der).ok(),
            None => {
                let half = |bytes: usize| {
                    let words = text.split(|c: char| c.is_whitespace() || c == '"');
                    words.filter_map(decode_base64).find(|word| word.len() == bytes)
                };
                let halves = half(SCALAR_BYTES).map(Zeroizing::new).zip(half(POINT_BYTES));
                let (private, public) = halves.ok_or("it has no private key in PEM")?;
                from_halves(&private, &public)
            }
        };
        Ok(Self(pair.ok_or("its key is not one of the curve P-256 with its public half")?))
    }

    /// A new key, as PKCS #8 in PEM. `None` if the system has no random bytes.
    pub(super) fn generate_pem() -> Option<Zeroizing<String>> {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let der = EcdsaKeyPair::generate_pkcs8(algorithm, &SystemRandom::new()).ok()?;
        // 64 characters in a line (RFC 7468 §2)
        let lines = Vec::from_iter(der.as_ref().chunks(48).map(|line| STANDARD.encode(line)));
        let lines = lines.join("\n");
        Some(format!("-----BEGIN PRIVATE KEY-----\n{lines}\n-----END PRIVATE KEY-----\n").into())
    }

    /// The public half, in base64url.
    pub(super) fn public_key(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.0.public_key())
    }

    pub(super) fn sign(&self, header: &Value, claims: &Value) -> Result<String, Failure> {
        token(header, claims, |input| {
            Some(self.0.sign(&SystemRandom::new(), input).ok()?.as_ref().to_vec())
        })
    }
}

impl RsaKey {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let pair = match private_key_block(text)?.ok_or("it has no private key in PEM")? {
            ("RSA PRIVATE KEY", der) => RsaKeyPair::from_der(&der),
            (_, der) => RsaKeyPair::from_pkcs8(&der),
        };
        Ok(Self(pair.map_err(|_| "its key is not one of RSA with 2048 to 8192 bits")?))
    }

    pub(super) fn sign(&self, header: &Value, claims: &Value) -> Result<String, Failure> {
        token(header, claims, |input| {
            let mut signature = vec![0; self.0.public_modulus_len()];
            self.0.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), input, &mut signature).ok()?;
            Some(signature)
        })
    }
}

/// The label and the content of a block of PEM.
type KeyBlock<'a> = (&'a str, Zeroizing<Vec<u8>>);

fn private_key_block(text: &str) -> Result<Option<KeyBlock<'_>>, String> {
    if text.contains("ENCRYPTED") {
        return Err("it is encrypted; `openssl pkey` writes it without a password".into());
    }
    let block = blocks(text)?.into_iter().find(|(label, _)| label.ends_with("PRIVATE KEY"));
    Ok(block.map(|(label, der)| (label, Zeroizing::new(der))))
}

fn token(
    header: &Value,
    claims: &Value,
    sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
) -> Result<String, Failure> {
    let input = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = sign(input.as_bytes()).ok_or_else(|| Failure::temporary("no random bytes"))?;
    Ok(format!("{input}.{}", URL_SAFE_NO_PAD.encode(signature)))
}

/// The value of a header `Authorization` that is used for many requests.
#[derive(Clone)]
pub(super) struct KeptToken {
    pub(super) header: String,
    /// In seconds since 1970, as the token has it.
    pub(super) issued: u64,
}

impl KeptToken {
    /// A clock that was set back makes a token old as well.
    pub(super) fn is_younger_than(&self, seconds: u64, now: u64) -> bool {
        now.checked_sub(self.issued).is_some_and(|age| age < seconds)
    }
}
