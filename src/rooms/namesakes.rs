//! Rooms of one name that both sides of a network split have created. Those of the same owners become
//! one room. Otherwise one stays: a private one, because it gets the archive of both, or else the first.

use jabiru_session_manager::dedup::DedupId;

use crate::handler::finish_step;
use crate::stanzas;
use crate::state::RoomState;
use crate::step::{RoomOutput, RoomRecipients, RoomStep};

/// Whether two running rooms are those of different owners, and one is private. Neither may then get
/// the occupants or the messages of the other.
pub(super) fn must_stay_apart(ours: &RoomState, theirs: &RoomState) -> bool {
    let sides = [ours, theirs];
    if !sides.iter().all(|side| side.exists())
        || !sides.iter().any(|side| side.stored.settings.is_private())
    {
        return false;
    }
    if sides.iter().all(|side| side.fork.is_none()) {
        return !ours.stored.owners().eq(theirs.stored.owners());
    }
    let [one, other] = sides.map(|side| side.merge_base().unwrap_or_else(|| side.stored.clone()));
    !one.has_common_owner(&other)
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
