//! What a restore does with the affiliations in the row of a persistent room: a name that belongs to
//! another person by now keeps only its ban, and an account that is brought back gets its
//! affiliations again.

use jabiru_store::schema::AccountEntries;

use crate::affiliation::Affiliation;
use crate::closed_room::persistent_room;

/// The affiliations of a room.
pub(super) const AFFILIATIONS: AccountEntries =
    AccountEntries { without: room_without, with: room_with };

fn room_without(row: &[u8], is_left_out: &dyn Fn(&str) -> bool) -> Option<Vec<u8>> {
    let mut room = persistent_room(row)?;
    let count = room.affiliations.len();
    room.affiliations.retain(|account, entry| {
        entry.affiliation == Affiliation::Outcast || !is_left_out(account.as_str())
    });
    (room.affiliations.len() < count).then(|| room.encode())
}

fn room_with(current: &[u8], backup: &[u8], is_back: &dyn Fn(&str) -> bool) -> Option<Vec<u8>> {
    let mut room = persistent_room(current)?;
    let count = room.affiliations.len();
    for (account, mut entry) in persistent_room(backup)?.affiliations {
        if is_back(account.as_str()) && !room.affiliations.contains_key(&account) {
            if room.affiliations.values().any(|other| other.nick == entry.nick) {
                entry.nick = Box::default();
            }
            room.affiliations.insert(account, entry);
        }
    }
    (room.affiliations.len() > count).then(|| room.encode())
}
