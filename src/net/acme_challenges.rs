//! Answers to the challenges by which a certificate authority checks that a name belongs to this
//! cluster: over HTTP (RFC 8555 §8.3) and in the TLS handshake (RFC 8737). The node that orders a
//! certificate sends the answers to all nodes, because the authority may connect to any node.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use rcgen::{CertificateParams, CustomExtension};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Start of the URL path that the authority requests; the token of the challenge follows.
pub const HTTP_PATH: &str = "/.well-known/acme-challenge/";

/// The ALPN protocol id of the TLS handshake by which the authority checks a name (RFC 8737).
pub const ALPN: &[u8] = b"acme-tls/1";

/// Age from which the answer to a challenge may be removed. The removal happens the next time that
/// challenges are added. This is an unmeasured default, chosen to be longer than a certificate
/// order takes.
const ANSWER_LIFETIME: Duration = Duration::from_secs(3_600);

/// Maximum number of challenge answers that are kept. At the limit, a new answer replaces the
/// oldest. This is enough for ten concurrent orders, because a certificate has at most 100 names.
const ANSWERS_MAX: usize = 1_000;

/// A challenge with its answer.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeChallenge {
    /// The domain name that the authority checks.
    pub name: String,
    /// The token by which the authority identifies the challenge.
    pub token: String,
    /// The token, a dot, and the thumbprint of the ACME account's key (RFC 8555 §8.1).
    pub answer: String,
}

impl fmt::Debug for AcmeChallenge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcmeChallenge").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The current challenges of all certificate orders.
#[derive(Debug, Default)]
pub struct AcmeChallenges(RwLock<VecDeque<(Instant, AcmeChallenge)>>);

impl AcmeChallenges {
    /// Adds challenges, and removes those that have expired.
    pub fn add(&self, new: Vec<AcmeChallenge>, now: Instant) {
        let mut known = self.0.write();
        known.retain(|(since, _)| now.saturating_duration_since(*since) < ANSWER_LIFETIME);
        known.extend(new.into_iter().map(|challenge| (now, challenge)));
        let surplus = known.len().saturating_sub(ANSWERS_MAX);
        known.drain(..surplus);
    }

    /// The answer to an HTTP request for this URL path. `None` if the path belongs to no challenge.
    pub fn answer(&self, path: &str) -> Option<String> {
        let token = path.strip_prefix(HTTP_PATH)?;
        self.find(|challenge| challenge.token == token).map(|challenge| challenge.answer)
    }

    /// The certificate that answers the latest challenge for this name (RFC 8737 §3). `None` if
    /// there is no challenge for the name.
    pub(super) fn certificate(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let challenge = self.find(|challenge| challenge.name.eq_ignore_ascii_case(name))?;
        let key = crate::crypto::generate_key().ok()?;
        let mut params = CertificateParams::new(vec![challenge.name]).ok()?;
        let digest = Sha256::digest(challenge.answer);
        params.custom_extensions = vec![CustomExtension::new_acme_identifier(&digest)];
        let chain = vec![params.self_signed(&key).ok()?.der().clone()];
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let key = rustls::crypto::aws_lc_rs::sign::any_ecdsa_type(&key).ok()?;
        Some(Arc::new(CertifiedKey::new(chain, key)))
    }

    fn find(&self, matches: impl Fn(&AcmeChallenge) -> bool) -> Option<AcmeChallenge> {
        let known = self.0.read();
        known
            .iter()
            .rev()
            .find(|(_, challenge)| matches(challenge))
            .map(|(_, challenge)| challenge.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn challenge(number: usize) -> AcmeChallenge {
        let (name, token) = ("im.example".to_owned(), format!("token{number}"));
        AcmeChallenge { name, answer: format!("{token}.thumbprint"), token }
    }

    #[test]
    fn http_challenge_is_answered_until_it_expires() {
        let (challenges, now) = (AcmeChallenges::default(), Instant::now());
        challenges.add(vec![challenge(1), challenge(2)], now);
        let path = format!("{HTTP_PATH}token1");
        assert_eq!(challenges.answer(&path).as_deref(), Some("token1.thumbprint"));
        for other in
            ["", "token1", "/token1", HTTP_PATH, &format!("{path}/"), &format!("{HTTP_PATH}token3")]
        {
            assert_eq!(challenges.answer(other), None, "{other}");
        }
        challenges.add(vec![challenge(3)], now + ANSWER_LIFETIME);
        assert_eq!(challenges.answer(&path), None);
        challenges.add((4..4 + ANSWERS_MAX).map(challenge).collect(), now + ANSWER_LIFETIME);
        assert_eq!(challenges.answer(&format!("{HTTP_PATH}token3")), None, "the oldest goes");
        assert!(challenges.answer(&format!("{HTTP_PATH}token4")).is_some());
    }

    #[test]
    fn tls_challenge_is_answered_for_its_name() {
        let challenges = AcmeChallenges::default();
        challenges.add(vec![challenge(1)], Instant::now());
        let certified_key = challenges.certificate("IM.example").expect("a certificate");
        let (_, parsed) = x509_parser::parse_x509_certificate(&certified_key.cert[0]).expect("DER");
        let names = parsed.subject_alternative_name().expect("valid").expect("there").value;
        assert_eq!(names.general_names.len(), 1);
        let oid = "1.3.6.1.5.5.7.1.31";
        let answer =
            parsed.extensions().iter().find(|extension| extension.oid.to_id_string() == oid);
        let answer = answer.expect("the answer");
        // an OCTET STRING of 32 bytes
        let digest = Sha256::digest("token1.thumbprint");
        assert_eq!(answer.value, [&[4, 32], &digest[..]].concat());
        assert!(answer.critical && challenges.certificate("other.example").is_none());
    }
}
