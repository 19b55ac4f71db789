//! Remembers the base state for merging two copies of a room after a network split.
//!
//! When a node that has a copy of a room is lost, the room remembers its state at that moment as a
//! fork. The lost node may still be running on the other side of a network split, and changing its
//! own copy. When the copies are merged, the fork shows what each side has changed.

use std::collections::BTreeMap;

use bytes::Bytes;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::limits::MERGED_ROW_BYTES_MAX;
use crate::parts::sizes::{ENTRY_BYTES, affiliation_bytes};
use crate::parts::{AffiliationEntry, StoredRoom};
use crate::settings::RoomSettings;
use crate::state::step::RoomChange;

/// Maximum total size of the affiliations in a fork, in bytes. A fork saves the former value of
/// each affiliation that changes. The limit is enough even if a room has as many affiliations as
/// allowed, and nearly all change.
///
/// A fork that exceeds the limit discards all its saved values: affiliations, settings and subject.
/// The merge then uses the fork from the other side of the split.
///
/// If both forks have exceeded the limit, the node that performs the merge keeps its own values.
/// For a persistent room, the other side's changes are merged in later, from the room's row on
/// disk.
const AFFILIATION_BYTES_MAX: usize = MERGED_ROW_BYTES_MAX;

/// A byte that precedes an encoded [`Fork`] to mark the fork as incomplete. An incomplete fork has
/// discarded the room's former state, because too many affiliations have changed
/// (`AFFILIATION_BYTES_MAX`).
///
/// A complete fork never starts with this byte: its first byte is the length of a node name, at
/// most 63.
const INCOMPLETE: u8 = 0xFF;

/// The state that a room had at the moment when a node with a copy of the room was lost. Add new
/// fields only at the end, because the struct is sent to other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The name of the lost node.
    pub(crate) lost_node: Box<str>,
    pub(crate) previous: PreviousValues,
}

impl Fork {
    /// Encodes the fork for another node.
    pub fn encode(&self) -> Vec<u8> {
        let mark = self.previous.is_incomplete.then_some(INCOMPLETE);
        let fork = postcard::to_vec(self).expect("postcard can serialize all its fields");
        mark.into_iter().chain(fork).collect()
    }

    /// Decodes a fork that another node has sent. Returns `None` if `bytes` is not a valid fork.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = bytes.strip_prefix(&[INCOMPLETE]);
        let mut fork: Self = postcard::from_bytes(rest.unwrap_or(bytes)).ok()?;
        fork.previous.is_incomplete = rest.is_some();
        let affiliations = fork.previous.affiliations.iter();
        fork.previous.affiliation_bytes =
            affiliations.map(|(account, before)| previous_bytes(account, before.as_ref())).sum();
        Some(fork)
    }
}

/// The old values of the settings, affiliations and subject that have changed since the two copies
/// of a room were last equal.
///
/// Restoring them gives the last state that both copies of the room had in common. In
/// `affiliations`, `None` means that the account had no affiliation in that state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreviousValues {
    settings: Option<RoomSettings>,
    affiliations: BTreeMap<BareJid, Option<AffiliationEntry>>,
    subject: Option<Bytes>,
    /// The approximate size of `affiliations`.
    #[serde(skip)]
    affiliation_bytes: usize,
    /// More affiliations have changed than can be remembered, so the former values are unknown.
    #[serde(skip)]
    is_incomplete: bool,
}

/// The approximate size, in bytes, of one saved affiliation in a fork. `before` is the affiliation
/// that `account` had at the time of the fork, or `None` if it had none.
fn previous_bytes(account: &BareJid, before: Option<&AffiliationEntry>) -> usize {
    let without_entry = || account.as_str().len() + ENTRY_BYTES;
    before.map_or_else(without_entry, |before| affiliation_bytes(account, before))
}

impl PreviousValues {
    /// Reconstructs the room's state at the time of the fork from its `current` state. Returns
    /// `None` if so many affiliations have changed that the former values were discarded.
    pub(crate) fn restore(&self, current: &StoredRoom) -> Option<StoredRoom> {
        if self.is_incomplete {
            return None;
        }
        let mut base = current.clone();
        if let Some(settings) = &self.settings {
            base.settings = settings.clone();
        }
        if let Some(subject) = &self.subject {
            base.subject = subject.clone();
        }
        for (account, before) in &self.affiliations {
            match before {
                Some(before) => drop(base.affiliations.insert(account.clone(), before.clone())),
                None => drop(base.affiliations.remove(account)),
            }
        }
        Some(base)
    }

    /// Saves the old value of the settings, subject or affiliation that `change` modifies. `stored`
    /// is the room before the change. An old value that is already saved is never overwritten.
    pub(crate) fn record(&mut self, stored: &StoredRoom, change: &RoomChange) {
        match change {
            _ if self.is_incomplete => {}
            RoomChange::Settings(_) => {
                self.settings.get_or_insert_with(|| stored.settings.clone());
            }
            RoomChange::Subject(_) => {
                self.subject.get_or_insert_with(|| stored.subject.clone());
            }
            RoomChange::Affiliation(account, _) if !self.affiliations.contains_key(account) => {
                let before = stored.affiliations.get(account);
                self.affiliation_bytes += previous_bytes(account, before);
                self.affiliations.insert(account.clone(), before.cloned());
            }
            _ => {}
        }
        if self.affiliation_bytes > AFFILIATION_BYTES_MAX {
            *self = Self { is_incomplete: true, ..Self::default() };
        }
    }
}
