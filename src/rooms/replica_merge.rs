//! Merges the two copies of a room that existed during a network split.

use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::SessionRef;
use jabiru_xmpp::jid::Jid;

use crate::affiliation::Role;
use crate::handler::finish_step;
use crate::merge;
use crate::room_parts::{Occupant, StoredRoom};
use crate::stanzas::{self, PresenceDetails};
use crate::state::RoomState;
use crate::step::{HistoryRequest, RoomChange, RoomOutput, RoomRecipients, RoomStep};

/// Merges copies of a room that has no row and no moved sessions.
#[cfg(test)]
pub(crate) fn merge_replicas(
    state: &mut RoomState,
    other: RoomState,
    dedup_id: DedupId,
) -> RoomStep {
    merge_replicas_by_row(state, other, None, |_, _, _| false, dedup_id)
}

/// Records in `state` the sessions with which its clients have gone on in `other`, and returns the
/// changes. Otherwise the end of the former session would remove its successor from the room.
/// `is_replaced` gets an address, its session in `state`, and its session in `other`.
fn follow_moved_sessions(
    state: &mut RoomState,
    other: &RoomState,
    is_replaced: impl Fn(&Jid, SessionRef, SessionRef) -> bool,
) -> Vec<RoomChange> {
    let mut changes = Vec::new();
    for remote in other.occupants().flat_map(|occupant| &occupant.sessions) {
        let Some(local) = state.occupant_by_jid(&remote.jid) else { continue };
        let moved = local.sessions.iter().position(|session| {
            let refs = session.session_ref.zip(remote.session_ref);
            session.jid == remote.jid
                && refs.is_some_and(|(ours, theirs)| {
                    ours != theirs && is_replaced(&remote.jid, ours, theirs)
                })
        });
        let Some(at) = moved else { continue };
        let mut occupant = local.clone();
        occupant.sessions[at].session_ref = remote.session_ref;
        let change = RoomChange::Occupant(occupant);
        state.apply(&change);
        changes.push(change);
    }
    changes
}

/// Merges `other`, the copy of the room from the other side of a network split, into `state`.
///
/// The occupants of `other` enter the room, and each side's occupants receive the presence of the
/// other side's occupants. If an occupant of `other` has a nickname that another account uses in
/// `state`, that occupant is removed, and may enter again under another nickname.
///
/// Settings, affiliations and the subject are merged only if their values before the split are
/// known. If they are not known, for example because each side created the room independently,
/// `state` keeps its own values. The histories are merged in a step of their own (`history`).
///
/// `rows` are the room's row as `state` last knew it, and as it is with the
/// changes of both sides. For `is_replaced`, see [`follow_moved_sessions`].
pub(super) fn merge_replicas_by_row(
    state: &mut RoomState,
    mut other: RoomState,
    rows: Option<(&StoredRoom, &StoredRoom)>,
    is_replaced: impl Fn(&Jid, SessionRef, SessionRef) -> bool,
    dedup_id: DedupId,
) -> RoomStep {
    let was_persistent = state.stored.settings.is_persistent;
    let mut step = RoomStep { dedup_id, ..RoomStep::default() };
    let base = match (&state.fork, &other.fork) {
        // a side that has changed thousands of affiliations no longer knows the common state
        (Some(_), Some(_)) => state.merge_base().or_else(|| other.merge_base()),
        // A node that was only stalled has not lost the others, so it has no fork. Neither has a
        // room that was created independently, which the owners tell apart.
        (None, Some(_)) => other.merge_base().filter(|base| base.has_common_owner(&state.stored)),
        (_, None) => None,
    };
    if let Some(mut base) = base {
        if let Some((known, row)) = rows {
            other.stored = merge::where_row_has_base((row, &base), &base, &other.stored);
            base = merge::where_row_has_base((row, &base), known, &base);
        }
        let ours = state.stored.clone();
        let changes = merge::merge_changes(&base, &ours, &other.stored);
        merge::apply_merged_changes(state, changes, &mut step);
        step.row_before = Some(merge::row_to_overwrite(&state.stored, &ours, &other.stored));
        if state.locked_since.is_some() && other.locked_since.is_none() {
            state.apply(&RoomChange::Locked(None));
            step.changes.push(RoomChange::Locked(None));
        }
    }
    state.fork = None;
    step.changes.extend(follow_moved_sessions(state, &other, is_replaced));
    let mut entered = Vec::new();
    for remote in other.occupants() {
        let local = state.occupant_by_nick(remote.address.resource()).cloned();
        let mut sessions = remote.sessions.clone();
        sessions.retain(|session| state.occupant_by_jid(&session.jid).is_none());
        if sessions.is_empty() {
            continue;
        }
        let jids: Vec<_> = sessions.iter().map(|session| session.jid.clone()).collect();
        let is_nick_taken = local.as_ref().is_some_and(|local| local.account != remote.account);
        // the role that the occupant had on the other side does not count
        let role = merge::entry_role(state, remote);
        if is_nick_taken || role == Role::None {
            let answer = stanzas::not_in_room(remote.address.as_jid(), &[110, 332, 333]);
            step.outputs.push(RoomOutput::Stanza(RoomRecipients::Addresses(jids), answer.write()));
            continue;
        }
        sessions.iter_mut().for_each(|session| session.entry_step = state.steps + 1);
        let role = local.as_ref().map_or(role, |local| local.role);
        let before = local.map(|local| local.sessions).unwrap_or_default();
        let sessions = before.into_iter().chain(sessions).collect();
        let change = RoomChange::Occupant(Occupant { sessions, role, ..remote.clone() });
        state.apply(&change);
        step.changes.push(change);
        entered.push((remote.address.resource().to_owned(), jids));
    }
    for (nick, jids) in entered {
        let Some(occupant) = state.occupant_by_nick(&nick) else { continue };
        step.outputs.extend(stanzas::presence_to_others(
            state,
            occupant,
            &PresenceDetails::default(),
        ));
        // these occupants have already received the messages of their own side
        let history = HistoryRequest { messages_max: Some(0), ..HistoryRequest::default() };
        step.outputs.extend(jids.into_iter().map(|jid| RoomOutput::Welcome {
            jid,
            codes: Vec::new(),
            id: None,
            history,
        }));
    }
    let step = finish_step(state, step, was_persistent);
    match step.row_before.clone() {
        Some(before) => merge::rewrite_if_different(state, step, &before),
        None => step,
    }
}

#[cfg(test)]
mod tests;
