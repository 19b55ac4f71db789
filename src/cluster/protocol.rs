//! Versions of the protocol between nodes. This release speaks all from [`Protocol::OLDEST`] to
//! [`Protocol::NEWEST`], so that nodes can be upgraded one by one.
//!
//! Two nodes negotiate the newest common version by ALPN (RFC 7301) in the TLS handshake.
//!
//! - 1 and 2: builds before release 0.1.0. Their nodes are refused.
//! - 3: release 0.1.0.
//! - 4: release 0.2.0, which adds what [`Capability`] lists. Frames are those of protocol 3.
//! - 5: release 0.3.0, with the same frames.

use std::fmt;

/// A version of the protocol between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Protocol(u8);

impl Protocol {
    /// The protocol of version 0.1.0.
    pub const V3: Self = Self(3);
    /// The protocol of version 0.2.0.
    pub const V4: Self = Self(4);
    /// The protocol of version 0.3.0.
    pub const V5: Self = Self(5);
    /// Oldest supported version.
    pub const OLDEST: Self = Self::V3;
    /// Newest supported version.
    pub const NEWEST: Self = Self::V5;
    /// The version before [`Self::OLDEST`]. It is offered in the TLS handshake only to recognise its
    /// nodes, so that they can be refused with a reason.
    pub(super) const TOO_OLD: Self = Self(2);

    /// The version with this number, if it is supported.
    pub fn new(number: u8) -> Option<Self> {
        (Self::OLDEST.0..=Self::NEWEST.0).contains(&number).then_some(Self(number))
    }

    /// The number of the version, as it is encoded.
    pub fn number(self) -> u8 {
        self.0
    }

    /// The ALPN name of this version.
    pub(super) fn alpn(self) -> Vec<u8> {
        format!("jabiru/{}", self.0).into_bytes()
    }

    /// The versions that a node offers in the TLS handshake, beginning with `newest`.
    pub(super) fn offered(newest: Self) -> impl Iterator<Item = Self> {
        (Self::TOO_OLD.0..=newest.0).rev().map(Self)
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
    /// A backup node can take over a replicated state with many steps under way.
    StepPipeline,
    /// Resumable sessions have a copy on a backup node, which adopts them.
    SessionBackups,
    /// A node keeps records of the log that were stored below a deletion mark.
    RecordsBelowMarks,
    /// Durable rows in other key spaces than the first 14.
    FurtherTables,
}

impl Capability {
    /// The first version that has it.
    pub const fn since(self) -> Protocol {
        match self {
            Self::Barrier => Protocol::V4,
            Self::LargeValues => Protocol::V4,
            Self::Refusals => Protocol::V4,
            Self::StepPipeline => Protocol::V4,
            Self::SessionBackups => Protocol::V4,
            Self::RecordsBelowMarks => Protocol::V4,
            Self::FurtherTables => Protocol::V4,
        }
    }
}

/// Error: something needs a newer version than some members have. It names those members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this waits until all nodes are upgraded; an older version runs on: {}", .0.join(", "))]
pub struct UpgradePending(pub Vec<String>);
