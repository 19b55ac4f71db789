//! The approximate encoded size of a room, updated with each change, so that no stanza has to wait
//! while the sizes of thousands of occupants are added up.

use jabiru_util::compact::CompactSort;
use jabiru_xmpp::jid::BareJid;

use crate::affiliation::Affiliation;
use crate::limits::MERGED_ROW_BYTES_MAX;
use crate::parts::{AffiliationEntry, HistoryMessage, Occupant, OccupantSession, StoredRoom};
use crate::settings::RoomSettings;

/// Estimated overhead in bytes of one encoded entry, such as an affiliation. It covers the entry's
/// integers, length prefixes and flags.
pub(crate) const ENTRY_BYTES: usize = 8;

/// The approximate encoded sizes in bytes of the parts of a room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// Size in bytes of the configuration, the affiliations and the subject. A persistent room
    /// stores these three in one row on disk.
    pub(crate) row: usize,
    pub(crate) occupants: usize,
    pub(crate) history: usize,
    /// The number of entries with the affiliation `member` in the room's row in `ROOMS`.
    pub(crate) members: usize,
    /// The number of removed occupants whose exit is not announced yet (`departures`).
    pub(crate) departed: usize,
}

impl Sizes {
    pub(crate) fn total(self) -> usize {
        self.row + self.occupants + self.history
    }
}

pub(crate) fn occupant_bytes(occupant: &Occupant) -> usize {
    let session_bytes = |session: &OccupantSession| {
        session.jid.as_str().len() + session.presence.len() + 5 * ENTRY_BYTES
    };
    let sessions: usize = occupant.sessions.iter().map(session_bytes).sum();
    // the nickname is stored twice, because it is also the key of the occupant
    let nick = occupant.address.resource().len();
    occupant.address.as_str().len()
        + nick
        + occupant.account.as_str().len()
        + occupant.id.len()
        + sessions
}

pub(crate) fn affiliation_bytes(jid: &BareJid, entry: &AffiliationEntry) -> usize {
    jid.as_str().len() + entry.nick.len() + entry.reason.len() + ENTRY_BYTES
}

pub(crate) fn settings_bytes(settings: &RoomSettings) -> usize {
    let RoomSettings { name, description, password, .. } = settings;
    name.len() + description.len() + password.len() + 3 * ENTRY_BYTES
}

pub(crate) fn history_message_bytes(past: &HistoryMessage) -> usize {
    past.message.len() + 2 * ENTRY_BYTES
}

pub(crate) fn member_count(room: &StoredRoom) -> usize {
    room.affiliations.values().filter(|entry| entry.affiliation == Affiliation::Member).count()
}

pub(crate) fn row_bytes(room: &StoredRoom) -> usize {
    let affiliations = room.affiliations.iter().map(|(jid, entry)| affiliation_bytes(jid, entry));
    settings_bytes(&room.settings) + affiliations.sum::<usize>() + room.subject.len()
}

/// Returns the accounts whose affiliations must be removed to keep the stored room within
/// [`MERGED_ROW_BYTES_MAX`]. A room can grow too large when its copies are merged after a network split.
///
/// Members are removed first, then outcasts, then admins, and owners last. Bans therefore never
/// displace owners and admins, however many were added during the split.
///
/// Within one affiliation, the order of the JIDs decides. All nodes therefore remove the same
/// entries, and repeating a merge changes nothing.
pub(crate) fn excess_affiliations(room: &StoredRoom) -> Vec<BareJid> {
    // the estimated size is never less than the exact one
    if row_bytes(room) <= MERGED_ROW_BYTES_MAX || room.encode().len() <= MERGED_ROW_BYTES_MAX {
        return Vec::new();
    }
    let mut entries: Vec<_> = room.affiliations.iter().collect();
    entries.compact_sort_by_key(|(_, entry)| match entry.affiliation {
        Affiliation::Owner => 0,
        Affiliation::Admin => 1,
        Affiliation::Outcast => 2,
        Affiliation::Member | Affiliation::None => 3,
    });
    let other_bytes = settings_bytes(&room.settings) + room.subject.len();
    let mut bytes_left = MERGED_ROW_BYTES_MAX.saturating_sub(other_bytes);
    entries.retain(|(jid, entry)| {
        let rest = bytes_left.checked_sub(affiliation_bytes(jid, entry));
        bytes_left = rest.unwrap_or(bytes_left);
        rest.is_none()
    });
    entries.into_iter().map(|(jid, _)| jid.clone()).collect()
}

impl StoredRoom {
    /// Removes the affiliations that `excess_affiliations` selects, so that the room fits into its row.
    #[must_use]
    pub fn without_excess_affiliations(mut self) -> Self {
        for account in excess_affiliations(&self) {
            self.affiliations.remove(&account);
        }
        self
    }
}
