//! Accounts whose clients log in with a signed token instead of a password (RFC 7519). This server
//! checks the signature itself, with the issuer's keys from a file or a URL.
//!
//! If accounts are named by the email address in the token, a token with `email_verified: false` is
//! refused.

use std::time::Duration;

use async_trait::async_trait;
use jabiru_util::debug;
use jabiru_xmpp::jid::BareJid;
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, Validation, decode, decode_header};
use serde_json::Value;

use crate::auth::jwt_key_set::JwtKeySet;
use crate::auth::jwt_key_source::JwtKeySource;
use crate::auth::{
    Abilities, AuthAnswer, AuthBackend, AuthOperation, AuthReply, ServiceError, ServiceFault,
    TokenIdentity, config, names_account,
};

/// Maximum number of keys that are tried to verify one token. Normally the token's key id selects
/// the key. If the token or the keys have no id, the keys are tried one by one, up to this limit.
/// This is an unmeasured default: issuers normally have two or three keys.
const KEYS_TRIED_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct JwtBackend {
    validation: Validation,
    account_claim: String,
    keys: JwtKeySource,
}

impl JwtBackend {
    pub(super) fn new(
        section: &config::JwtConfig,
        timeout: Duration,
    ) -> Result<Self, ServiceError> {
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
        validation.algorithms.clone_from(&algorithms);
        let keys = JwtKeySource::new(section, algorithms, timeout)?;
        Ok(Self { validation, account_claim: section.account_claim.clone(), keys })
    }

    /// Verifies a token with the key id `id`, and returns its claims.
    fn verify(&self, token: &str, id: Option<&str>, set: &JwtKeySet) -> Result<Value, Error> {
        let mut failed = Error::from(ErrorKind::InvalidSignature);
        for key in set.keys.iter().filter(|key| key.fits(id)).take(KEYS_TRIED_MAX) {
            let mut validation = self.validation.clone();
            validation.algorithms.retain(|algorithm| algorithm.family() == key.key.family());
            match decode::<Value>(token, &key.key, &validation) {
                Ok(token) => return Ok(token.claims),
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Checks that verified claims are for `account`, and returns the person that they describe.
    ///
    /// # Errors
    /// Why the token is refused.
    fn identity(&self, account: &BareJid, claims: &Value) -> Result<TokenIdentity, &'static str> {
        let claim = &*self.account_claim;
        let name = claims.get(claim).and_then(Value::as_str);
        let name = name.ok_or("it lacks the claim of auth.jwt.account_claim")?;
        if !names_account(account, name) {
            return Err("it is for another account");
        }
        // some issuers send the truth value as a text; some send none
        let is_unverified = |claim: &str| {
            claims
                .get(format!("{claim}_verified"))
                .is_some_and(|value| value != true && value != "true")
        };
        // issuers copy the address that a user has typed into claims such as `preferred_username`
        let email = claims.get("email").and_then(Value::as_str);
        let is_email =
            claim != "sub" && email.is_some_and(|email| email.eq_ignore_ascii_case(name));
        if is_unverified(claim) || is_email && is_unverified("email") {
            return Err("the issuer has not verified the address");
        }
        let text = |claim: &str| match claims.get(claim)? {
            Value::Null => None,
            Value::String(text) => Some(text.clone()),
            other => Some(other.to_string()),
        };
        let subject = text("sub").unwrap_or_else(|| name.to_owned());
        Ok(TokenIdentity { issuer: text("iss").unwrap_or_default(), subject })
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
    ) -> Result<AuthReply, ServiceError> {
        let AuthOperation::LogIn(token) = operation else {
            return Ok(AuthAnswer::Unsupported.into());
        };
        let refuse = |error: &dyn std::fmt::Display| {
            debug!(%account, %error, "login refused: the token is not valid");
            AuthReply::from(AuthAnswer::No)
        };
        let id = match decode_header(token) {
            Ok(header) => header.kid,
            Err(error) => return Ok(refuse(&error)),
        };
        let Some(keys) = self.keys.keys_for(id.as_deref()).await? else {
            // not an error, which would pause the logins with known keys as well
            debug!(%account, "login put off: the issuer cannot be asked for the key of the token");
            return Ok(AuthAnswer::Unsupported.into());
        };
        Ok(match self.verify(token, id.as_deref(), &keys) {
            Ok(claims) => match self.identity(account, &claims) {
                Ok(identity) => AuthReply { identity: Some(identity), ..AuthAnswer::Yes.into() },
                Err(why) => refuse(&why),
            },
            Err(error) => refuse(&error),
        })
    }

    async fn refresh_keys(&self) {
        self.keys.refresh().await;
    }

    fn key_fault(&self) -> Option<ServiceFault> {
        self.keys.fault()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::json;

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
        let reply = jwt.ask(&account, AuthOperation::LogIn(token)).await;
        reply.is_ok_and(|reply| reply.answer == AuthAnswer::Yes)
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
            leeway: jabiru_util::units::Span::seconds(0),
            ..config::JwtConfig::default()
        };
        let jwt = JwtBackend::new(&section, Duration::from_secs(5)).expect("good keys");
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
        jwt.keys.expire();
        let header = json!({"alg": "EdDSA", "kid": "new key"});
        assert!(accepts(&jwt, &other.token(&header, &good)).await);
        fs::write(&path, "{").expect("written");
        jwt.keys.expire();
        assert!(accepts(&jwt, &other.token(&header, &good)).await, "the old keys stay");
    }
}
