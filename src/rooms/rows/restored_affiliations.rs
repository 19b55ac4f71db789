//! How the restore of a backup treats the affiliations in the row of a persistent room. If an account's name
//! now belongs to another person, its affiliation is removed, unless it is a ban. An account that the restore
//! brings back gets its affiliations from the backup again.

use jabiru_store::schema::AccountEntries;

use crate::affiliation::Affiliation;
use crate::parts::closed_room::persistent_room;
use crate::parts::creation::Creation;

/// Lets a restore remove and add affiliations in a room's row.
pub(crate) const AFFILIATIONS: AccountEntries =
    AccountEntries { without: room_without, with: room_with };

fn room_without(row: &[u8], is_left_out: &dyn Fn(&str) -> bool) -> Option<Vec<u8>> {
    let mut room = persistent_room(row)?;
    let count = room.affiliations.len();
    room.affiliations.retain(|account, entry| {
        entry.affiliation == Affiliation::Outcast || !is_left_out(account.as_str())
    });
    let (_, creation, founder) = Creation::split_off(row);
    (room.affiliations.len() < count).then(|| creation.append_to(room.encode(), founder))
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
    let (_, creation, founder) = Creation::split_off(current);
    (room.affiliations.len() > count).then(|| creation.append_to(room.encode(), founder))
}

#[cfg(test)]
mod tests {
    use jabiru_router::archive::rooms::Founder;
    use jabiru_xmpp::jid::BareJid;

    use super::*;
    use crate::parts::{AffiliationEntry, StoredRoom};

    #[test]
    fn restored_room_keeps_its_founder() {
        let mut room = StoredRoom::default();
        room.settings.is_persistent = true;
        let without = Creation(7).append_to(room.encode(), Founder(300));
        let ann = BareJid::parse("ann@im").expect("an address");
        room.affiliations.insert(ann, AffiliationEntry::of(Affiliation::Member));
        let with = Creation(7).append_to(room.encode(), Founder(300));
        assert_eq!(room_without(&with, &|_| true).as_ref(), Some(&without));
        assert_eq!(room_with(&without, &with, &|_| true).as_ref(), Some(&with));
    }
}
