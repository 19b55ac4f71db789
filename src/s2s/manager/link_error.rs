//! The reasons why a link (a connection for sending stanzas to another server) is unavailable, and
//! the stanza errors that senders get as a result.

use std::io;
use std::sync::Arc;

use jabiru_xmpp::error::{StanzaCondition, StanzaError};

use crate::manager::resolver::ResolveError;
use crate::negotiation::outgoing::S2sStreamError;

/// Why a link to another server could not be opened, or has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum S2sLinkError {
    /// The server's address could not be found.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// None of the server's addresses answers.
    #[error("none of its servers can be reached")]
    Unreachable(#[source] Arc<io::Error>),
    /// The TLS handshake failed.
    #[error("the TLS handshake failed")]
    Tls(#[source] Arc<io::Error>),
    /// The certificate does not match the domain's TLSA records.
    #[error("its certificate matches none of its domain's TLSA records (DANE)")]
    DaneMismatch,
    /// The XMPP stream has failed. For example, the other server violates the protocol, or rejects
    /// this server's authentication.
    #[error(transparent)]
    Stream(#[from] S2sStreamError),
    /// The link was not open within `queue_time_max`.
    #[error("it takes too long to answer")]
    Timeout,
    /// The connection was closed or broke.
    #[error("the connection has ended")]
    ConnectionLost,
}

/// Why a stanza cannot be sent to another server.
///
/// If a link has failed, this is the category of its [`S2sLinkError`]. Other nodes are told only
/// the category, not the full error. Some categories also apply before any link is tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S2sLinkErrorKind {
    /// No server was found for the domain, or links to other servers are disabled.
    NotFound,
    /// The server cannot be reached, at least from this node.
    Unreachable,
    /// The other server answers, but TLS, the certificate check or the XMPP stream fails.
    Refused,
    /// The configuration or an operator's block forbids links to the server.
    Forbidden,
    /// This node cannot take the stanza: it has too many links, its queues are full, or it is
    /// stopping.
    Full,
    /// The stanza is larger than the server accepts.
    TooLarge,
}

impl S2sLinkError {
    /// The kind of this error. Unlike the error itself, the kind can be sent to other nodes.
    pub fn kind(&self) -> S2sLinkErrorKind {
        match self {
            Self::Resolve(ResolveError::QueryFailed { .. }) => S2sLinkErrorKind::Unreachable,
            Self::Resolve(_) => S2sLinkErrorKind::NotFound,
            Self::Unreachable(_) | Self::Timeout | Self::ConnectionLost => {
                S2sLinkErrorKind::Unreachable
            }
            Self::Stream(_) | Self::Tls(_) | Self::DaneMismatch => S2sLinkErrorKind::Refused,
        }
    }
}

impl S2sLinkErrorKind {
    const ALL: [Self; 6] = [
        Self::NotFound,
        Self::Unreachable,
        Self::Refused,
        Self::Forbidden,
        Self::Full,
        Self::TooLarge,
    ];

    /// The number that stands for this kind in messages to other nodes.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// Decodes a number received from another node. An unknown number, sent by a newer version, is
    /// read as [`Self::Refused`].
    pub fn from_code(code: u8) -> Self {
        Self::ALL.into_iter().find(|kind| kind.code() == code).unwrap_or(Self::Refused)
    }

    /// The error for the sender of a stanza (RFC 6120 §10.4).
    pub fn stanza_error(self) -> StanzaError {
        match self {
            Self::NotFound => StanzaCondition::RemoteServerNotFound.into(),
            Self::Unreachable => StanzaError::from(StanzaCondition::RemoteServerTimeout)
                .with_text("the server of that domain cannot be reached"),
            Self::Refused => StanzaError::from(StanzaCondition::RemoteServerTimeout)
                .with_text("no secure connection to the server of that domain is possible"),
            Self::Forbidden => StanzaError::from(StanzaCondition::Forbidden)
                .with_text("this server does not exchange messages with that domain"),
            Self::Full => StanzaCondition::ResourceConstraint.into(),
            Self::TooLarge => StanzaError::from(StanzaCondition::PolicyViolation)
                .with_text("the stanza exceeds the size limit of that domain's server"),
        }
    }

    /// The kind's name in metrics and in the output of commands.
    pub fn word(self) -> &'static str {
        match self {
            Self::NotFound => "not-found",
            Self::Unreachable => "unreachable",
            Self::Refused => "refused",
            Self::Forbidden => "forbidden",
            Self::Full => "full",
            Self::TooLarge => "too-large",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_error_kind_round_trip() {
        for kind in S2sLinkErrorKind::ALL {
            assert_eq!(S2sLinkErrorKind::from_code(kind.code()), kind);
        }
        assert_eq!(S2sLinkErrorKind::from_code(77), S2sLinkErrorKind::Refused);
    }
}
