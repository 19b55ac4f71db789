//! Rooms of one name that both sides of a network split have created. Those of the same owners become
//! one room. Otherwise one stays: a private one, or else the first. The further rows and the private
//! messages of the other have the same keys in the store, and are hidden by their [`Founder`].

use bytes::Bytes;
use jabiru_accounts::vcards::VCARDS;
use jabiru_router::archive::rooms::Founder;
use jabiru_session_manager::dedup::DedupId;
use jabiru_store::engine::StoreError;
use jabiru_store::fields::without_field_times;
use jabiru_store::owner_rows::OwnerRows;
use jabiru_xmpp::jid::Jid;

use crate::fields::ROOMS;
use crate::granted::Granted;
use crate::handler::finish_step;
use crate::merge::become_stored_room;
use crate::room_parts::StoredRoom;
use crate::stanzas;
use crate::state::RoomState;
use crate::step::{RoomChange, RoomOutput, RoomRecipients, RoomStep};
use crate::tables::{DETAILS, Detail, succession_key};

/// The key of an empty row in [`DETAILS`] that has the founder of the vCard, which is plain XML.
pub(super) const VCARD_MARK: &str = "vcard";

/// The founder in a row of [`ROOMS`].
pub fn founder_in(row: &[u8]) -> Founder {
    Founder::split_off(without_field_times(row)).1
}

/// The founder of a persistent room.
///
/// # Errors
/// [`StoreError`].
pub fn stored_founder(rows: &OwnerRows<'_>) -> Result<Founder, StoreError> {
    Ok(rows.get(&ROOMS, &())?.map_or(Founder::ANY, |row| founder_in(&row)))
}

/// The key in [`DETAILS`] of the time behind the messages that a room has found at its creation. They may be of a
/// namesake, so a merge can lower it.
pub(super) fn start_key(founder: Founder) -> String {
    format!("start {}", founder.0)
}

/// The time in the row of [`start_key`] or [`succession_key`].
pub(super) fn time_in(rows: &OwnerRows<'_>, key: &str) -> Result<Option<u64>, StoreError> {
    // a value that cannot be read hides all
    Ok(rows
        .get(&DETAILS, key)?
        .map(|Granted(Detail(micros), _)| micros.parse().unwrap_or(u64::MAX)))
}

/// Where the archive of this founder's room begins, in microseconds since 1970, if the room was created
/// while absent nodes may have run a namesake. Earlier messages are hidden from it instead of deleted.
///
/// # Errors
/// [`StoreError`].
pub fn archive_start(rows: &OwnerRows<'_>, founder: Founder) -> Result<Option<u64>, StoreError> {
    if founder == Founder::ANY {
        return Ok(None);
    }
    Ok(time_in(rows, &start_key(founder))?.max(time_in(rows, &succession_key(founder))?))
}

/// The vCard of this founder's room.
///
/// # Errors
/// [`StoreError`].
pub fn own_vcard(rows: &OwnerRows<'_>, founder: Founder) -> Result<Option<Bytes>, StoreError> {
    let Some(vcard) = rows.get(&VCARDS, &())? else { return Ok(None) };
    let mark = rows.get(&DETAILS, VCARD_MARK)?;
    Ok(mark.is_none_or(|mark| mark.by(founder).is_some()).then_some(vcard))
}

/// Gives a running room the founder of its row. If that is a namesake's row and one of the two is
/// private, returns the step that replaces the room: its history ends, and its occupants leave.
pub(super) fn follow_founder(
    state: &mut RoomState,
    (row, founder): (&StoredRoom, Founder),
    dedup_id: DedupId,
) -> Option<RoomStep> {
    let former = std::mem::replace(&mut state.founder, founder);
    let is_private = row.settings.is_private() || state.stored.settings.is_private();
    if !former.differs_from(founder) || !is_private {
        return None;
    }
    let mut changes = Vec::new();
    let mut outputs = Vec::new();
    for occupant in state.occupants() {
        let left = stanzas::not_in_room(occupant.address.as_jid(), &[110, 332, 333]);
        outputs.push(RoomOutput::Stanza(RoomRecipients::Addresses(occupant.jids()), left.write()));
        changes.push(RoomChange::Left(occupant.address.resource().into()));
    }
    changes.iter().for_each(|change| state.apply(change));
    // A backup node keeps the history, but also the former founder, so it would replace the room too.
    state.history.clear();
    state.rebuild_indexes();
    state.fork = None;
    let mut step = become_stored_room(state, row, dedup_id);
    changes.append(&mut step.changes);
    Some(RoomStep { changes, outputs, ..step })
}

/// Whether two running rooms are those of different owners, and one is private. Neither may then get
/// the occupants or the messages of the other.
pub(super) fn must_stay_apart(ours: &RoomState, theirs: &RoomState) -> bool {
    let sides = [ours, theirs];
    if !sides.iter().all(|side| side.exists())
        || !sides.iter().any(|side| side.stored.settings.is_private())
    {
        return false;
    }
    if ours.founder.differs_from(theirs.founder) {
        return true;
    }
    if sides.iter().all(|side| side.fork.is_none()) {
        return !ours.stored.owners().eq(theirs.stored.owners());
    }
    let [one, other] = sides.map(|side| side.merge_base().unwrap_or_else(|| side.stored.clone()));
    !one.has_common_owner(&other)
}

/// Whether `open` was set up without knowledge of the temporary room `private`, instead of being that room
/// after its owner has opened it. The founder does not tell, because one user may have created both.
pub(super) fn is_open_namesake(open: &RoomState, private: &RoomState) -> bool {
    let has_stayed = |side: &RoomState, is_private: bool| {
        !side.stored.settings.is_persistent
            && side.stored.settings.is_private() == is_private
            && side.merge_base().is_none_or(|base| base.settings.is_private() == is_private)
    };
    private.exists()
        // a locked room has only its initial settings, and no guests
        && private.locked_since.is_none()
        && has_stayed(private, true)
        && has_stayed(open, false)
        && !open.shares_steps_with(private)
}

/// Tells the sessions of an [open namesake](is_open_namesake) that they have left, if `private` has a password
/// and does not know them. Returns their addresses. A members-only room keeps them out by itself.
pub(super) fn turn_away_strangers(
    open: &RoomState,
    private: &RoomState,
    step: &mut RoomStep,
) -> Vec<Jid> {
    let mut strangers = Vec::new();
    if private.stored.settings.is_members_only || !is_open_namesake(open, private) {
        return strangers;
    }
    for occupant in open.occupants() {
        let mut jids = occupant.jids();
        jids.retain(|jid| private.occupant_by_jid(jid).is_none());
        if !jids.is_empty() && !private.stored.affiliations.contains_key(&occupant.account) {
            strangers.extend_from_slice(&jids);
            let left = stanzas::not_in_room(occupant.address.as_jid(), &[110, 332, 333]);
            step.outputs.push(RoomOutput::Stanza(RoomRecipients::Addresses(jids), left.write()));
        }
    }
    strangers
}

/// Tells the occupants of `other` that they have left, so that their clients enter again.
pub(super) fn turn_away(state: &mut RoomState, other: &RoomState, dedup_id: DedupId) -> RoomStep {
    let mut step = RoomStep { dedup_id, ..RoomStep::default() };
    for occupant in other.occupants() {
        let mut jids = occupant.jids();
        jids.retain(|jid| state.occupant_by_jid(jid).is_none());
        let left = stanzas::not_in_room(occupant.address.as_jid(), &[110, 332, 333]);
        step.outputs.push(RoomOutput::Stanza(RoomRecipients::Addresses(jids), left.write()));
    }
    state.fork = None;
    let is_persistent = state.stored.settings.is_persistent;
    finish_step(state, step, is_persistent)
}
