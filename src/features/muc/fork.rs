//! Remembers the state that a room had when a node with a copy of it was lost. If that node still
//! runs, on the other side of a network split, its copy changes independently. When the copies are
//! merged, the remembered state shows what each side has changed.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::features::muc::limits::MERGED_ROW_BYTES_MAX;
use crate::features::muc::room_parts::{AffiliationEntry, StoredRoom};
use crate::features::muc::settings::RoomSettings;
use crate::features::muc::sizes::{ENTRY_BYTES, affiliation_bytes};
use crate::features::muc::step::RoomChange;
use crate::xmpp::jid::BareJid;

/// The maximum size in bytes of the former affiliations that a node remembers for a merge after a
/// network split: enough for about as many as a room can have. If one side of the split has changed
/// more, the merge uses what the other side remembers. If both sides have changed more, the room
/// keeps the settings, affiliations and subject of its home node, the node that handles its
/// stanzas. A persistent room also gets the changes that the other side has written to the stored
/// row.
const AFFILIATION_BYTES_MAX: usize = MERGED_ROW_BYTES_MAX;

/// First byte of an encoded [`Fork`] whose former values are unknown. Older versions cannot decode
/// it, and merge nothing. Every other encoded fork begins with the length of a node's name, which
/// is at most 63.
const INCOMPLETE: u8 = 0xFF;

/// The state that a room had when a node with a copy of it was lost. Extend this struct only at the
/// end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The name of the lost node.
    pub(super) lost_node: Box<str>,
    pub(super) previous: PreviousValues,
}

impl Fork {
    /// Encodes the fork for another node.
    pub fn encode(&self) -> Vec<u8> {
        let mark = self.previous.is_incomplete.then_some(INCOMPLETE);
        let fork = postcard::to_stdvec(self).expect("postcard can serialize all its fields");
        mark.into_iter().chain(fork).collect()
    }

    /// Decodes the fork that another node has sent; `None`: `bytes` has none.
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

/// Former values of a room's settings, affiliations and subject. Contains only those that have
/// changed since another node had the same state of the room. An affiliation is `None` if the
/// account had none at that time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PreviousValues {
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

/// The approximate size of an account's previous affiliation; `None`: the account had none.
fn previous_bytes(account: &BareJid, before: Option<&AffiliationEntry>) -> usize {
    let without_entry = || account.as_str().len() + ENTRY_BYTES;
    before.map_or_else(without_entry, |before| affiliation_bytes(account, before))
}

impl PreviousValues {
    /// Reconstructs the former state of a room from the current one; `None`: it is unknown.
    pub(super) fn restore(&self, current: &StoredRoom) -> Option<StoredRoom> {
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

    /// Remembers the value in `stored` that `change` is about to replace. Does nothing if an even
    /// earlier value is remembered.
    pub(super) fn record(&mut self, stored: &StoredRoom, change: &RoomChange) {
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
