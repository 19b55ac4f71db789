//! Types for reading an archive's messages from a span of time, for sessions that have missed them.

use bytes::Bytes;
use jabiru_session_manager::dedup::DedupId;
use serde::{Deserialize, Serialize};

/// A span of cluster time, in microseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    /// The first microsecond of the period.
    pub first: u64,
    /// The last microsecond, inclusive.
    pub last: u64,
}

impl Period {
    /// Whether all of `other` is within this one.
    pub fn includes(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// Whether the two have a moment in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// The shortest period that includes both periods.
    #[must_use]
    pub fn joined(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), last: self.last.max(other.last) }
    }
}

/// How complete the result of reading an archive is.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Coverage {
    /// Nothing is missing, as far as the reading node knows.
    #[default]
    Whole,
    /// A live node has not sent its records of the archive, so messages may be missing.
    Partial,
    /// The result has the records of all live nodes, but the archive's keepers are absent.
    Reachable,
}

impl Coverage {
    /// Whether this is [`Self::Whole`].
    pub fn is_whole(&self) -> bool {
        *self == Self::Whole
    }

    /// The less complete of the two. `Partial` is worse than `Reachable`.
    #[must_use]
    pub fn least(self, other: Self) -> Self {
        if self == Self::Whole || other == Self::Partial { other } else { self }
    }
}

/// The first messages of a period, without those that are retracted or imported.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PeriodPage {
    /// The oldest first.
    pub messages: Vec<PeriodMessage>,
    /// The part of the period that remains to be read, if any.
    pub rest: Option<Period>,
    /// Whether the reading node had all records of the archive.
    #[serde(skip)]
    pub coverage: Coverage,
}

/// A message of a [`PeriodPage`].
#[derive(Debug, Serialize, Deserialize)]
pub struct PeriodMessage {
    /// The deduplication id of the original delivery. A carbon copy has [its own](DedupId::carbon).
    pub dedup_id: DedupId,
    /// When it was archived, in microseconds since 1970.
    pub micros: u64,
    /// As XML, with its stanza id.
    pub message: Bytes,
}
