//! Hashed tokens (draft-schmaus-kitten-sasl-ht-09): a client authenticates with one message, using
//! a secret that the server has given to it. Creating and storing tokens is in
//! `accounts/accounts/login_tokens`.

use std::fmt;

use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use crate::failure::SaslFailure;
use crate::hash::HashFunction;
use crate::scram::ChannelBindings;

/// A hashed token (`HT`) mechanism with SHA-256. Values of this type are stored on disk, so new
/// variants may only be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenMechanism {
    /// Without channel binding.
    None,
    /// Bound to `tls-exporter`.
    Exporter,
    /// Bound to `tls-server-end-point`.
    EndPoint,
}

/// The client's proof that it has a token.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenProof {
    /// The name of the account.
    pub name: String,
    /// The mechanism.
    pub mechanism: TokenMechanism,
    hash: Vec<u8>,
    /// The channel binding data.
    channel_binding: Vec<u8>,
}

/// A login with a token.
#[derive(Debug, Clone)]
pub struct FastTokenLogin {
    /// The account.
    pub account: BareJid,
    /// The id of this installation of the client.
    pub device: String,
    /// The client's proof that it has the token.
    pub proof: TokenProof,
    /// The client's login counter, if the client sends one. It must be higher than at every earlier
    /// login with this token.
    pub count: Option<u64>,
    /// Whether the token is to be revoked after this login.
    pub invalidates_token: bool,
    /// The mechanism for which the client requests a new token. `None` if it requests no token.
    pub requested_token: Option<TokenMechanism>,
}

impl TokenMechanism {
    const ALL: [Self; 3] = [Self::Exporter, Self::EndPoint, Self::None];

    /// The name of the SASL mechanism.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "HT-SHA-256-NONE",
            Self::Exporter => "HT-SHA-256-EXPR",
            Self::EndPoint => "HT-SHA-256-ENDP",
        }
    }

    /// The mechanism of this name.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mechanism| mechanism.name() == name)
    }

    /// The mechanisms that are possible with these bindings, the best first.
    pub fn offered(bindings: &ChannelBindings) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(|mechanism| mechanism.binding_data(bindings).is_some())
    }

    fn binding_data(self, bindings: &ChannelBindings) -> Option<&[u8]> {
        match self {
            Self::None => Some(&[]),
            Self::Exporter => bindings.exporter.as_deref(),
            Self::EndPoint => bindings.end_point.as_deref(),
        }
    }
}

impl TokenProof {
    /// Parses the client's authentication message. The message consists of the username, a zero
    /// byte, and a hash that proves that the client has the token.
    ///
    /// # Errors
    /// [`SaslFailure::MalformedRequest`] if the message has another form.
    /// [`SaslFailure::InvalidMechanism`] if the connection does not support the channel binding
    /// that `mechanism` requires.
    pub fn read(
        message: &[u8],
        mechanism: TokenMechanism,
        bindings: &ChannelBindings,
    ) -> Result<Self, SaslFailure> {
        let channel_binding =
            mechanism.binding_data(bindings).ok_or(SaslFailure::InvalidMechanism)?.to_vec();
        let end = memchr::memchr(0, message).ok_or(SaslFailure::MalformedRequest)?;
        let (name, hash) = message.split_at(end);
        let name = std::str::from_utf8(name).map_err(|_| SaslFailure::MalformedRequest)?;
        let hash = hash.get(1..).unwrap_or_default();
        if name.is_empty() || hash.len() != HashFunction::Sha256.length() {
            return Err(SaslFailure::MalformedRequest);
        }
        Ok(Self { name: name.to_owned(), mechanism, hash: hash.to_vec(), channel_binding })
    }

    /// Whether the proof was made with this token, on this connection.
    pub fn matches(&self, token: &str) -> bool {
        self.hmac(token, "Initiator").ct_eq(&self.hash).into()
    }

    /// The server's proof that it has the token as well.
    pub fn server_proof(&self, token: &str) -> Vec<u8> {
        self.hmac(token, "Responder")
    }

    fn hmac(&self, token: &str, label: &str) -> Vec<u8> {
        HashFunction::Sha256
            .hmac(token.as_bytes(), &[label.as_bytes(), &self.channel_binding].concat())
    }
}

impl fmt::Debug for TokenProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenProof").field("mechanism", &self.mechanism).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proof_message(token: &str, channel_binding: &[u8]) -> Vec<u8> {
        let data = [b"Initiator", channel_binding].concat();
        [b"romeo\0", &HashFunction::Sha256.hmac(token.as_bytes(), &data)[..]].concat()
    }

    #[test]
    fn token_proof_is_bound_to_token_and_channel() {
        let exporter = Some(vec![1; 32]);
        let bindings = ChannelBindings { exporter, ..ChannelBindings::default() };
        let read = |message: &[u8], mechanism| TokenProof::read(message, mechanism, &bindings);
        let proof = read(&proof_message("a", &[1; 32]), TokenMechanism::Exporter).expect("a proof");
        assert!(proof.matches("a") && !proof.matches("b") && proof.name == "romeo");
        let answer = HashFunction::Sha256.hmac(b"a", &[&b"Responder"[..], &[1; 32]].concat());
        assert_eq!(proof.server_proof("a"), answer);
        let other = read(&proof_message("a", &[2; 32]), TokenMechanism::Exporter).expect("a proof");
        assert!(!other.matches("a"));
        let unbound = read(&proof_message("a", b""), TokenMechanism::None).expect("a proof");
        assert!(unbound.matches("a"));
        assert_eq!(
            read(&proof_message("a", b""), TokenMechanism::EndPoint),
            Err(SaslFailure::InvalidMechanism)
        );
        for wrong in
            [&b""[..], b"romeo", b"romeo\0", b"romeo\0short", &proof_message("a", b"")[5..]]
        {
            assert_eq!(read(wrong, TokenMechanism::None), Err(SaslFailure::MalformedRequest));
        }
    }
}
