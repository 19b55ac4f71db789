//! PLAIN (RFC 4616), where the client sends its password over TLS, and OAUTHBEARER (RFC 7628),
//! where the client sends a token instead.

use std::fmt;

use jabiru_xmpp::jid::BareJid;
use zeroize::Zeroizing;

use crate::credentials::Credentials;
use crate::failure::SaslFailure;
use crate::hash::HashFunction;
use crate::scram::decode_name;

/// The client's message in PLAIN or OAUTHBEARER.
pub struct PlainMessage {
    /// The requested authorization identity. If it is empty, the client acts as the account in
    /// `name`.
    pub authorization: String,
    /// The name of the account.
    pub name: String,
    /// Whether the mechanism is OAUTHBEARER. If so, `password` holds the token.
    pub is_bearer: bool,
    password: Zeroizing<String>,
}

/// A password check. It takes a few milliseconds of processor time, so it must not run on a thread
/// that serves other clients.
pub struct PlainPasswordCheck {
    credentials: Credentials,
    /// The address of the account that is logging in. Set only if a successful check should also
    /// derive the account's SCRAM-SHA-512 keys from the password.
    upgradable: Option<BareJid>,
    password: Zeroizing<String>,
}

/// A password or token that another service has to check.
pub struct PasswordLogin {
    /// The account.
    pub account: BareJid,
    /// The password or token.
    pub password: Zeroizing<String>,
}

impl PlainMessage {
    /// Parses `authorization NUL name NUL password`.
    ///
    /// # Errors
    /// [`SaslFailure::MalformedRequest`].
    pub fn read(message: Vec<u8>) -> Result<Self, SaslFailure> {
        let message = Zeroizing::new(message);
        let text = std::str::from_utf8(&message).map_err(|_| SaslFailure::MalformedRequest)?;
        let mut parts = text.split('\0');
        match (parts.next(), parts.next(), parts.next(), parts.next()) {
            (Some(authorization), Some(name), Some(password), None) if !name.is_empty() => {
                Ok(Self {
                    authorization: authorization.into(),
                    name: name.into(),
                    is_bearer: false,
                    password: Zeroizing::new(password.into()),
                })
            }
            _ => Err(SaslFailure::MalformedRequest),
        }
    }

    /// Parses the message of OAUTHBEARER (RFC 7628 §3.1). The message must name the account.
    ///
    /// # Errors
    /// [`SaslFailure::MalformedRequest`].
    pub fn read_bearer(message: Vec<u8>) -> Result<Self, SaslFailure> {
        let message = Zeroizing::new(message);
        let parse = || {
            let mut fields = std::str::from_utf8(&message).ok()?.split('\x01');
            let mut header = fields.next()?.split(',');
            let (flag, authorization) = (header.next()?, header.next()?.strip_prefix("a=")?);
            let authorization = decode_name(authorization).ok()?;
            let (scheme, token) =
                fields.find_map(|field| field.strip_prefix("auth="))?.split_once(' ')?;
            let is_valid = matches!(flag, "n" | "y") && scheme.eq_ignore_ascii_case("bearer");
            let name = authorization.split_once('@')?.0.to_owned();
            let password = Zeroizing::new(token.trim().to_owned());
            is_valid.then_some(Self { authorization, name, is_bearer: true, password })
        };
        parse().ok_or(SaslFailure::MalformedRequest)
    }

    /// Prepares the check of the password against the account's credentials. `upgradable` is the
    /// account's JID if keys for SCRAM-SHA-512 should be added after a successful check.
    pub fn into_check(
        self,
        credentials: Credentials,
        upgradable: Option<BareJid>,
    ) -> PlainPasswordCheck {
        PlainPasswordCheck { credentials, upgradable, password: self.password }
    }

    /// Turns the message into a login for `account` that an external service will check.
    pub fn into_login(self, account: BareJid) -> PasswordLogin {
        PasswordLogin { account, password: self.password }
    }
}

impl PlainPasswordCheck {
    /// The password that the client has sent.
    pub fn password(&self) -> &str {
        &self.password
    }

    /// Whether the password is right.
    pub fn run(&self) -> bool {
        self.credentials.matches(&self.password)
    }

    /// Derives keys for SCRAM-SHA-512 from the password, and returns the account's address and its
    /// updated credentials. Call this only after [`Self::run`] has returned `true`. This method is
    /// as slow as `run`.
    ///
    /// Returns `None` if the account already has SCRAM-SHA-512 keys or is disabled. Also returns
    /// `None` if the caller did not ask for these keys when creating the check.
    pub fn into_upgrade(mut self) -> Option<(BareJid, Credentials)> {
        let account = self.upgradable.take()?;
        if self.credentials.is_disabled || self.credentials.keys(HashFunction::Sha512).is_some() {
            return None;
        }
        self.credentials.add_sha512(&self.password);
        Some((account, self.credentials))
    }
}

impl fmt::Debug for PlainMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlainMessage").finish_non_exhaustive()
    }
}

impl fmt::Debug for PasswordLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordLogin").field("account", &self.account).finish_non_exhaustive()
    }
}

impl fmt::Debug for PlainPasswordCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlainPasswordCheck").finish_non_exhaustive()
    }
}
