//! Accounts whose clients log in with a signed token instead of a password (RFC 7519). This server
//! checks the signature itself, with the issuer's keys from a file. The file is read again when it
//! changes.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind, EncodingKey, Validation, decode, decode_header,
};
use ring::signature as keys;
use ring::{hmac, signature::UnparsedPublicKey};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::pki_types::pem::PemObject;
use tracing::{debug, error, info};
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::session_manager::auth::{
    Abilities, AuthAnswer, AuthBackend, AuthOperation, ServiceError, config, names_account,
    unreadable,
};
use crate::units::utf8;
use crate::xmpp::jid::BareJid;

/// Minimum interval between two checks whether the key file has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of the key file in bytes. A larger file is refused. This is an unmeasured default,
/// large enough for hundreds of keys.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of keys that are tried to verify one token. Normally the token's key id selects
/// the key. If the token or the keys have no id, the keys are tried one by one, up to this limit.
/// This is an unmeasured default: issuers normally have two or three keys.
const KEYS_TRIED_MAX: usize = 16;

/// Minimum length in bytes of a secret that is shared with the issuer (RFC 7518 §3.2).
const SECRET_BYTES_MIN: usize = 32;

/// Cryptographic functions for the JWT library. They verify signatures with the crate `ring`, which
/// this server also uses for TLS. Signing is not supported.
static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: no_signer,
    verifier_factory: verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

#[derive(Debug)]
pub(super) struct JwtBackend {
    path: PathBuf,
    algorithms: Vec<Algorithm>,
    validation: Validation,
    account_claim: String,
    keys: Mutex<JwtKeys>,
}

/// The keys of the issuer, and the state of the key file when they were read.
#[derive(Debug)]
struct JwtKeys {
    all: Arc<[JwtKey]>,
    file_version: KeyFileVersion,
    checked_at: Instant,
}

#[derive(Debug)]
struct JwtKey {
    /// The key id, which tokens name in their header (`kid`). A key without an id is tried for
    /// every token.
    id: Option<String>,
    key: DecodingKey,
}

/// The modification time and size of the key file, or `None` if they cannot be determined. The file
/// is reloaded when either value changes.
type KeyFileVersion = Option<(SystemTime, u64)>;

struct RingVerifier(Algorithm, DecodingKey);

fn no_signer(_: &Algorithm, _: &EncodingKey) -> Result<Box<dyn JwtSigner>, Error> {
    Err(ErrorKind::UnsupportedAlgorithm.into())
}

fn verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    match algorithm.family() == key.family() {
        true => Ok(Box::new(RingVerifier(*algorithm, key.clone()))),
        false => Err(ErrorKind::InvalidAlgorithm.into()),
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let rsa: &keys::RsaParameters = match self.0 {
            Algorithm::HS256 => {
                return self.verify_with_secret(hmac::HMAC_SHA256, message, signature);
            }
            Algorithm::HS384 => {
                return self.verify_with_secret(hmac::HMAC_SHA384, message, signature);
            }
            Algorithm::HS512 => {
                return self.verify_with_secret(hmac::HMAC_SHA512, message, signature);
            }
            Algorithm::ES256 => {
                return self.verify_with_public_key(
                    &keys::ECDSA_P256_SHA256_FIXED,
                    message,
                    signature,
                );
            }
            Algorithm::ES384 => {
                return self.verify_with_public_key(
                    &keys::ECDSA_P384_SHA384_FIXED,
                    message,
                    signature,
                );
            }
            Algorithm::EdDSA => {
                return self.verify_with_public_key(&keys::ED25519, message, signature);
            }
            Algorithm::RS256 => &keys::RSA_PKCS1_2048_8192_SHA256,
            Algorithm::RS384 => &keys::RSA_PKCS1_2048_8192_SHA384,
            Algorithm::RS512 => &keys::RSA_PKCS1_2048_8192_SHA512,
            Algorithm::PS256 => &keys::RSA_PSS_2048_8192_SHA256,
            Algorithm::PS384 => &keys::RSA_PSS_2048_8192_SHA384,
            Algorithm::PS512 => &keys::RSA_PSS_2048_8192_SHA512,
            _ => return Err(signature::Error::new()),
        };
        match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let key = keys::RsaPublicKeyComponents { n, e };
                key.verify(rsa, message, signature).map_err(|_| signature::Error::new())
            }
            DecodingKeyKind::SecretOrDer(_) => self.verify_with_public_key(rsa, message, signature),
        }
    }
}

impl RingVerifier {
    fn bytes(&self) -> Result<&[u8], signature::Error> {
        self.1.try_get_as_bytes().map_err(|_| signature::Error::new())
    }

    fn verify_with_public_key(
        &self,
        algorithm: &'static dyn keys::VerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), signature::Error> {
        let key = UnparsedPublicKey::new(algorithm, self.bytes()?);
        key.verify(message, signature).map_err(|_| signature::Error::new())
    }

    fn verify_with_secret(
        &self,
        algorithm: hmac::Algorithm,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), signature::Error> {
        let key = hmac::Key::new(algorithm, self.bytes()?);
        hmac::verify(&key, message, signature).map_err(|_| signature::Error::new())
    }
}

impl JwtBackend {
    pub(super) fn new(section: &config::JwtConfig) -> Result<Self, ServiceError> {
        // fails if another `[[auth]]` section has installed the provider already, which is harmless
        let _ = PROVIDER.install_default();
        let algorithms = section.algorithms.iter().map(|name| {
            let message = || ServiceError(format!("auth.jwt.algorithms: {name:?} is unknown"));
            name.parse().map_err(|_| message())
        });
        let algorithms = algorithms.collect::<Result<Vec<Algorithm>, _>>()?;
        let mut validation = Validation::new(Algorithm::RS256);
        let mut required = vec!["exp"];
        validation.validate_nbf = true;
        validation.leeway = section.leeway.get().as_secs();
        if !section.issuer.is_empty() {
            validation.set_issuer(&[&section.issuer]);
            required.push("iss");
        }
        if !section.audience.is_empty() {
            validation.set_audience(&[&section.audience]);
            required.push("aud");
        }
        validation.set_required_spec_claims(&required);
        let path = section.key_file.clone();
        let file_version = key_file_version(&path);
        let keys = JwtKeys { all: read_keys(&path)?, file_version, checked_at: Instant::now() };
        let jwt = Self {
            path,
            algorithms,
            validation,
            account_claim: section.account_claim.clone(),
            keys: Mutex::new(keys),
        };
        if !jwt.keys().iter().any(|key| !jwt.algorithms_of(key).is_empty()) {
            let message = "it has no key for any of auth.jwt.algorithms";
            return Err(ServiceError(format!("{}: {message}", jwt.path.display())));
        }
        Ok(jwt)
    }

    /// Returns the keys, and first reads the key file again if it has changed. If the changed file
    /// is invalid, the old keys stay in use.
    fn keys(&self) -> Arc<[JwtKey]> {
        let lock = || self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let known = {
            let mut keys = lock();
            if keys.checked_at.elapsed() < CHECK_INTERVAL {
                return Arc::clone(&keys.all);
            }
            keys.checked_at = Instant::now();
            keys.file_version
        };
        let now = key_file_version(&self.path);
        let read = (now != known).then(|| read_keys(&self.path));
        let mut keys = lock();
        keys.file_version = now;
        match read {
            None => {}
            Some(Ok(all)) => {
                info!(file = %self.path.display(), keys = all.len(), "keys for signed tokens read again");
                keys.all = all;
            }
            Some(Err(error)) => {
                error!(%error, "keys for signed tokens cannot be read again: the old ones stay");
            }
        }
        Arc::clone(&keys.all)
    }

    /// The configured algorithms that a key can be used with.
    fn algorithms_of(&self, key: &JwtKey) -> Vec<Algorithm> {
        let all = self.algorithms.iter().copied();
        all.filter(|algorithm| algorithm.family() == key.key.family()).collect()
    }

    /// Verifies a token. Returns the value of its account claim: a user name, or `user@domain`.
    fn account(&self, token: &str) -> Result<String, Error> {
        let id = decode_header(token)?.kid;
        let keys = self.keys();
        let fits = |key: &&JwtKey| id.is_none() || key.id.is_none() || key.id == id;
        let mut failed = Error::from(ErrorKind::InvalidSignature);
        for key in keys.iter().filter(fits).take(KEYS_TRIED_MAX) {
            let algorithms = self.algorithms_of(key);
            let validation = Validation { algorithms, ..self.validation.clone() };
            match decode::<serde_json::Value>(token, &key.key, &validation) {
                Ok(token) => {
                    let account = token.claims.get(&self.account_claim);
                    let account = account.and_then(|account| account.as_str()).map(str::to_owned);
                    let missing = || ErrorKind::MissingRequiredClaim(self.account_claim.clone());
                    return account.ok_or_else(|| missing().into());
                }
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }
}

#[async_trait]
impl AuthBackend for JwtBackend {
    fn abilities(&self) -> Abilities {
        Abilities { registers: false, takes_tokens: true }
    }

    async fn ask(
        &self,
        account: &BareJid,
        operation: AuthOperation<'_>,
    ) -> Result<AuthAnswer, ServiceError> {
        let AuthOperation::LogIn(token) = operation else { return Ok(AuthAnswer::Unsupported) };
        match self.account(token) {
            Ok(name) if names_account(account, &name) => Ok(AuthAnswer::Yes),
            Ok(_) => {
                debug!(%account, "login refused: the token is for another account");
                Ok(AuthAnswer::No)
            }
            Err(error) => {
                debug!(%account, %error, "login refused: the token is not valid");
                Ok(AuthAnswer::No)
            }
        }
    }
}

fn key_file_version(path: &Path) -> KeyFileVersion {
    let data = fs::metadata(path).ok()?;
    Some((data.modified().ok()?, data.len()))
}

fn read_keys(path: &Path) -> Result<Arc<[JwtKey]>, ServiceError> {
    let wrong = |what: &dyn std::fmt::Display| unreadable(path, what);
    if fs::metadata(path).is_ok_and(|data| data.len() > FILE_BYTES_MAX) {
        return Err(wrong(&"it has more than 1 MiB"));
    }
    let text = fs::read(path).map(utf8).map_err(|error| wrong(&error))?;
    let text = text.trim_ascii();
    if text.starts_with(b"{") {
        let set: JwkSet = serde_json::from_slice(text).map_err(|error| wrong(&error))?;
        // keys of unknown kinds are skipped: they are for other programs
        let key = |jwk: &Jwk| {
            Some(JwtKey { id: jwk.common.key_id.clone(), key: DecodingKey::from_jwk(jwk).ok()? })
        };
        return Ok(set.keys.iter().filter_map(key).collect());
    }
    let key = match text.starts_with(b"-----BEGIN") {
        true => public_key(text).ok_or_else(|| wrong(&"it has no public key of a known kind"))?,
        false if text.len() < SECRET_BYTES_MIN => {
            return Err(wrong(&"a shared secret needs 32 characters or more"));
        }
        false => DecodingKey::from_secret(text).map_err(|error| wrong(&error))?,
    };
    Ok(Arc::new([JwtKey { id: None, key }]))
}

fn public_key(pem: &[u8]) -> Option<DecodingKey> {
    let der = SubjectPublicKeyInfoDer::from_pem_slice(pem).ok()?;
    let (_, info) = SubjectPublicKeyInfo::from_der(&der).ok()?;
    let key = &info.subject_public_key.data;
    // RSA (RFC 8017), elliptic curves (RFC 5480), Ed25519 (RFC 8410)
    match info.algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.1" => Some(DecodingKey::from_rsa_der(key)),
        "1.2.840.10045.2.1" => Some(DecodingKey::from_ec_der(key)),
        "1.3.101.112" => Some(DecodingKey::from_ed_der(key)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::rand::SystemRandom;
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::{Value, json};

    use super::*;

    /// Test fixture: an issuer of tokens with one key.
    struct Issuer(Ed25519KeyPair);

    impl Issuer {
        fn new() -> Self {
            let key = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).expect("a key");
            Self(Ed25519KeyPair::from_pkcs8(key.as_ref()).expect("a key"))
        }

        fn jwk(&self, id: &str) -> Value {
            let x = URL_SAFE_NO_PAD.encode(self.0.public_key());
            json!({"kty": "OKP", "crv": "Ed25519", "kid": id, "x": x})
        }

        fn token(&self, header: &Value, claims: &Value) -> String {
            let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
            let signed = format!("{}.{}", encode(header), encode(claims));
            let signature = URL_SAFE_NO_PAD.encode(self.0.sign(signed.as_bytes()));
            format!("{signed}.{signature}")
        }
    }

    fn now() -> u64 {
        jsonwebtoken::get_current_timestamp()
    }

    async fn accepts(jwt: &JwtBackend, token: &str) -> bool {
        let account = BareJid::parse("romeo@example.org").expect("an address");
        jwt.ask(&account, AuthOperation::LogIn(token)).await == Ok(AuthAnswer::Yes)
    }

    #[tokio::test]
    async fn login_needs_a_valid_token_for_the_account() {
        let (issuer, other) = (Issuer::new(), Issuer::new());
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("keys");
        // a key of an unknown kind does not make the others useless
        let odd = json!({"kty": "new", "kid": "odd"});
        let set = json!({"keys": [odd, issuer.jwk("a")]}).to_string();
        fs::write(&path, set).expect("written");
        let section = config::JwtConfig {
            key_file: path.clone(),
            algorithms: vec!["EdDSA".into()],
            issuer: "https://issuer.example".into(),
            audience: "xmpp".into(),
            leeway: crate::units::Span::seconds(0),
            ..config::JwtConfig::default()
        };
        let jwt = JwtBackend::new(&section).expect("good keys");
        let header = json!({"alg": "EdDSA", "kid": "a"});
        let good = json!({
            "iss": "https://issuer.example", "aud": ["xmpp"], "sub": "romeo", "exp": now() + 100,
        });
        let with = |name: &str, value: Value| {
            let mut claims = good.clone();
            claims[name] = value;
            issuer.token(&header, &claims)
        };
        assert!(accepts(&jwt, &issuer.token(&header, &good)).await);
        assert!(accepts(&jwt, &with("sub", json!("Romeo@example.org"))).await);
        for (name, value) in [
            ("sub", json!("juliet")),
            ("sub", json!("romeo@example.net")),
            ("sub", Value::Null),
            ("exp", json!(now() - 1)),
            ("exp", json!("never")),
            ("nbf", json!(now() + 100)),
            ("iss", json!("https://other.example")),
            ("aud", json!("mail")),
            ("aud", Value::Null),
        ] {
            let token = with(name, value.clone());
            assert!(!accepts(&jwt, &token).await, "{name} {value}");
        }
        assert!(!accepts(&jwt, &other.token(&header, &good)).await, "another's signature");
        let unsigned = issuer.token(&json!({"alg": "none"}), &good);
        assert!(!accepts(&jwt, &unsigned).await);
        assert!(!accepts(&jwt, "").await && !accepts(&jwt, "a.b.c").await);

        // the issuer changes its keys
        let set = json!({"keys": [issuer.jwk("a"), other.jwk("new key")]}).to_string();
        fs::write(&path, set).expect("written");
        jwt.keys.lock().expect("no panic").checked_at -= CHECK_INTERVAL;
        let header = json!({"alg": "EdDSA", "kid": "new key"});
        assert!(accepts(&jwt, &other.token(&header, &good)).await);
        fs::write(&path, "{").expect("written");
        jwt.keys.lock().expect("no panic").checked_at -= CHECK_INTERVAL;
        assert!(accepts(&jwt, &other.token(&header, &good)).await, "the old keys stay");
    }
}
