//! Dialback keys (XEP-0185), derived from a secret of the whole cluster: any node can verify a key
//! that another node has made, and no node stores keys.

use std::fmt;

use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit, Mac};
use jabiru_xmpp::jid::Domain;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// The secrets for dialback keys. New keys are made with the first secret. Keys made with any of
/// the secrets are accepted.
#[derive(Clone, Default)]
pub struct DialbackSecrets(Vec<Zeroizing<[u8; 32]>>);

impl DialbackSecrets {
    /// Wraps the secrets for dialback keys. There is usually one, but there are several while the
    /// cluster replaces its shared secret. New keys are made with the first.
    pub fn new(secrets: Vec<Zeroizing<[u8; 32]>>) -> Self {
        Self(secrets)
    }

    /// Returns the dialback key that authenticates the domain `originating` to the domain
    /// `receiving`. `id` is the stream id that the receiving server assigned.
    pub fn key(&self, receiving: &Domain, originating: &Domain, id: &str) -> String {
        self.0.first().map(|secret| key(secret, receiving, originating, id)).unwrap_or_default()
    }

    /// Whether `presented` is a dialback key that this cluster generated to authenticate
    /// `originating` to `receiving` on the stream `id`.
    pub fn is_own_key(
        &self,
        presented: &str,
        receiving: &Domain,
        originating: &Domain,
        id: &str,
    ) -> bool {
        self.0.iter().any(|secret| {
            let key = key(secret, receiving, originating, id);
            bool::from(key.as_bytes().ct_eq(presented.as_bytes()))
        })
    }
}

impl fmt::Debug for DialbackSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DialbackSecrets").field(&self.0.len()).finish()
    }
}

/// Computes the key that authenticates the domain `originating` to the domain `receiving` on the
/// stream `id` (XEP-0185 §2). The key is an HMAC of the three values, joined with spaces. The
/// joined text is unambiguous, because domains contain no spaces.
fn key(secret: &[u8; 32], receiving: &Domain, originating: &Domain, id: &str) -> String {
    hmac_hex(secret, &format!("{receiving} {originating} {id}"))
}

fn hmac_hex(secret: &[u8], text: &str) -> String {
    let hashed = HEXLOWER.encode(&Sha256::digest(secret));
    let mac = Hmac::<Sha256>::new_from_slice(hashed.as_bytes());
    let mut mac = mac.expect("a key of HMAC has any length");
    mac.update(text.as_bytes());
    HEXLOWER.encode(&mac.finalize().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn domain(text: &str) -> Domain {
        Domain::parse(text).expect("a domain")
    }

    #[test]
    fn dialback_key_example_of_xep_0185() {
        let text = "xmpp.example.com example.org D60000229F";
        let key = hmac_hex(b"s3cr3tf0rd14lb4ck", text);
        assert_eq!(key, "37c69b1cf07a3f67c04a5ef5902fa5114f2c76fe4a2686482ba5b89323075643");
    }

    #[test]
    fn dialback_key_is_valid_for_one_domain_pair_and_stream() {
        let secrets = |bytes: &[u8]| {
            DialbackSecrets::new(bytes.iter().map(|byte| Zeroizing::new([*byte; 32])).collect())
        };
        let (a, b) = (domain("a.example"), domain("b.example"));
        let key = secrets(&[1]).key(&a, &b, "7");
        assert!(secrets(&[1]).is_own_key(&key, &a, &b, "7"));
        assert!(secrets(&[2, 1]).is_own_key(&key, &a, &b, "7"), "an earlier secret");
        assert!(!secrets(&[2]).is_own_key(&key, &a, &b, "7"));
        assert!(!secrets(&[1]).is_own_key(&key, &b, &a, "7"));
        assert!(!secrets(&[1]).is_own_key(&key, &a, &b, "8"));
        assert!(!secrets(&[]).is_own_key("", &a, &b, "7"));
        // the key differs if characters move from one field to the next (CVE-2016-0756)
        let key = |ours: &str, theirs: &str, id: &str| {
            secrets(&[1]).key(&domain(ours), &domain(theirs), id)
        };
        let keys = [
            key("a.example", "b.example", "7"),
            key("a.exampleb.e", "xample", "7"),
            key("a.example", "b.example7", ""),
            key("a.example", "b.exampl", "e7"),
        ];
        for (index, key) in keys.iter().enumerate() {
            assert!(!keys[index + 1..].contains(key), "{index}");
        }
        assert!(Domain::parse("a.example b").is_err());
    }
}
