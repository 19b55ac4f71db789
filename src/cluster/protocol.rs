//! Versions of the protocol between nodes. This release speaks all from [`Protocol::OLDEST`] to
//! [`Protocol::NEWEST`], so that nodes can be upgraded one by one.
//!
//! Two nodes negotiate the newest common version by ALPN (RFC 7301) in the TLS handshake; protocol
//! 1 had no ALPN. Changes:
//!
//! - 1: first version.
//! - 2: a refused node is told why; a node asks before it joins; frames carry their protocol
//!   version.
//! - 3: nodes replicate a log of message archives. Frames are those of protocol 2.
//! - 4: see [`Capability`]. Frames are those of protocol 2.

use std::fmt;

/// A version of the protocol between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Protocol(u8);

impl Protocol {
    /// The protocol of version 0.1.0.
    pub const V3: Self = Self(3);
    /// The protocol of version 0.2.0.
    pub const V4: Self = Self(4);
    /// Oldest supported version.
    pub const OLDEST: Self = Self(1);
    /// Newest supported version.
    pub const NEWEST: Self = Self::V4;

    /// Whether nodes of this version have the replicated log of message archives.
    pub fn has_archive_log(self) -> bool {
        self.0 >= 3
    }

    /// The version with this number, if it is supported.
    pub fn new(number: u8) -> Option<Self> {
        (Self::OLDEST.0..=Self::NEWEST.0).contains(&number).then_some(Self(number))
    }

    /// The number of the version, as it is encoded.
    pub fn number(self) -> u8 {
        self.0
    }

    /// The ALPN name of this version, or `None` for protocol 1, which has no name.
    pub(super) fn alpn(self) -> Option<Vec<u8>> {
        (self.0 > 1).then(|| format!("jabiru/{}", self.0).into_bytes())
    }

    /// ALPN names of all supported versions up to `newest`, the newest first.
    pub(super) fn alpn_names(newest: Self) -> Vec<Vec<u8>> {
        (Self::OLDEST.0..=newest.0).rev().filter_map(|number| Self(number).alpn()).collect()
    }

    /// Returns the protocol version for the negotiated ALPN name. If no name was negotiated, that
    /// is protocol 1. Returns `None` if the name is unknown, or belongs to a version later than
    /// `newest`.
    pub(super) fn from_alpn(alpn: Option<&[u8]>, newest: Self) -> Option<Self> {
        let Some(alpn) = alpn else { return Self::new(1) };
        let supported = (Self::OLDEST.0..=newest.0).map(Self);
        supported.rev().find(|protocol| protocol.alpn().as_deref() == Some(alpn))
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Something between nodes that not all supported versions have. Ask
/// [`ClusterMembers::supports`](crate::members::ClusterMembers::supports) before using it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// The markers of the barrier.
    Barrier,
    /// Requests and answers that travel in parts.
    LargeValues,
    /// A node says why it does not answer a request.
    Refusals,
}

impl Capability {
    /// The first version that has it.
    pub const fn since(self) -> Protocol {
        match self {
            Self::Barrier => Protocol::V4,
            Self::LargeValues => Protocol::V4,
            Self::Refusals => Protocol::V4,
        }
    }
}

/// Error: something needs a newer version than some members have. It names those members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this waits until all nodes are upgraded; an older version runs on: {}", .0.join(", "))]
pub struct UpgradePending(pub Vec<String>);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offered_protocols_are_negotiated() {
        assert_eq!(Protocol::alpn_names(Protocol::NEWEST), [b"jabiru/4", b"jabiru/3", b"jabiru/2"]);
        assert_eq!(Protocol::alpn_names(Protocol::OLDEST), Vec::<Vec<u8>>::new());
        let agreed = |alpn| Protocol::from_alpn(alpn, Protocol::NEWEST).map(Protocol::number);
        assert_eq!(agreed(Some(&b"jabiru/3"[..])), Some(3));
        assert_eq!(agreed(Some(&b"jabiru/2"[..])), Some(2));
        assert_eq!(agreed(None), Some(1));
        assert_eq!(agreed(Some(&b"jabiru/9"[..])), None);
        assert_eq!(Protocol::from_alpn(Some(b"jabiru/2"), Protocol::OLDEST), None);
    }
}
