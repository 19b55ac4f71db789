//! Rules for namesakes: rooms of one name that both sides of a network split have created. Here, a room is
//! **private** if it is members-only or has a password, and **open** otherwise. Its **private-room messages**
//! are those that were sent to all occupants while it was private.
//!
//! Namesakes with the same owners become one room. Otherwise only one room stays: a private one, or else the
//! first. Both rooms have written rows (`rows::tables`) and private-room messages under the same name. These
//! carry a [`Founder`], by which the room that stays ignores those of the other room.
//!
//! Two rooms of one user have the same founder, and differ in their `Creation`. So private-room messages
//! carry a **tag** (`RoomState::message_tag`), and a room shows those of a temporary room only if it is that
//! room or has merged with it ([`shown_tags`]). Persistent rooms are merged by their rows, which might arrive
//! after the messages. So an open room shows private-room messages only if an owner has changed it from
//! private to open ([`private_start`]).

use bytes::Bytes;
use jabiru_accounts::vcards::VCARDS;
use jabiru_router::archive::rooms::{Founder, RoomReader};
use jabiru_session_manager::dedup::DedupId;
use jabiru_store::engine::StoreError;
use jabiru_store::merge::fields::without_field_times;
use jabiru_store::reads::owner_rows::OwnerRows;
use jabiru_xmpp::jid::Jid;

use crate::handler::finish_step;
use crate::merge::{become_stored_room, dismissal};
use crate::parts::StoredRoom;
use crate::parts::creation::Creation;
use crate::rows::fields::ROOMS;
use crate::rows::granted::Granted;
use crate::rows::tables::{DETAILS, Detail, TAG_PREFIX, opened_key, succession_key};
use crate::state::RoomState;
use crate::state::step::{RoomChange, RoomStep};

/// The key of an empty row in [`DETAILS`] whose founder says which namesake has stored the room's vCard. The
/// vCard's own row is plain XML, without a founder.
pub(crate) const VCARD_MARK: &str = "vcard";

/// A bit that is set in the founder number in a room's row if the room is members-only or has a password.
/// Version 0.2.0 did not clear the bit when it lifted these restrictions.
const PRIVATE: u32 = 1 << 31;

/// Encodes a persistent room as its row in [`ROOMS`].
pub(crate) fn encode_row(room: &StoredRoom, founder: Founder, creation: Creation) -> Vec<u8> {
    let is_marked = founder != Founder::ANY && room.settings.is_private();
    let marked = Founder(if is_marked { founder.0 | PRIVATE } else { founder.0 });
    creation.append_to(room.encode(), marked)
}

/// Reads the `Creation` from a row of [`ROOMS`]. Returns `Creation::MIXED` if the room is private but its
/// founder lacks the bit [`PRIVATE`]: a merge might then have taken founder and `Creation` from a namesake.
pub(crate) fn creation_in(row: &[u8]) -> Creation {
    if lacks_mark(row) { Creation::MIXED } else { Creation::split_off(without_field_times(row)).1 }
}

/// Whether a row of [`ROOMS`] has a private room whose founder lacks the bit [`PRIVATE`]. A merge or version
/// 0.2.0 can leave such a row.
pub(crate) fn lacks_mark(row: &[u8]) -> bool {
    let (room, marked) = Founder::split_off(without_field_times(row));
    marked != Founder::ANY
        && marked.0 & PRIVATE == 0
        && StoredRoom::decode_settings(room).is_some_and(|settings| settings.is_private())
}

/// The founder in a row of [`ROOMS`].
pub fn founder_in(row: &[u8]) -> Founder {
    let (_, Founder(marked)) = Founder::split_off(without_field_times(row));
    Founder(marked & !PRIVATE)
}

/// Whether a row of [`ROOMS`] has a room of this founder that is open to all, but still has the bit
/// [`PRIVATE`]. The room was then members-only or had a password before.
pub(crate) fn is_opened_in(row: &[u8], founder: Founder) -> bool {
    let (room, marked) = Founder::split_off(without_field_times(row));
    marked == Founder(founder.0 | PRIVATE)
        && StoredRoom::decode_settings(room).is_some_and(|settings| !settings.is_private())
}

/// The founder of a persistent room.
///
/// # Errors
/// [`StoreError`].
pub fn stored_founder(rows: &OwnerRows<'_>) -> Result<Founder, StoreError> {
    Ok(rows.get(&ROOMS, &())?.map_or(Founder::ANY, |row| founder_in(&row)))
}

/// Reads what the archive needs to hide a namesake's messages from a persistent room: see `RoomReader`.
///
/// # Errors
/// [`StoreError`].
pub fn stored_reader(rows: &OwnerRows<'_>) -> Result<RoomReader, StoreError> {
    let Some(row) = rows.get(&ROOMS, &())? else { return Ok(RoomReader::ANY) };
    let settings = StoredRoom::decode_settings(without_field_times(&row));
    let founder = founder_in(&row);
    let is_open = settings.is_none_or(|settings| !settings.is_private());
    Ok(RoomReader { founder, tag: founder, is_open })
}

/// A members-only or password-protected room marks its archived messages with a tag. Returns the tags of the
/// messages that `reader` shows, or `None` if it ignores tags.
///
/// # Errors
/// [`StoreError`].
pub fn shown_tags(
    rows: &OwnerRows<'_>,
    reader: RoomReader,
) -> Result<Option<Vec<Founder>>, StoreError> {
    if reader.founder == Founder::ANY {
        return Ok(None);
    }
    let kept = rows.starting_with(&DETAILS, TAG_PREFIX.as_bytes())?;
    let mut tags = vec![reader.founder, reader.tag];
    for (key, _) in Granted::all_by(kept, reader.founder) {
        let number = key.strip_prefix(TAG_PREFIX).and_then(|it| it.parse::<u32>().ok());
        tags.extend(number.map(Founder));
    }
    Ok(Some(tags))
}

/// Records that the `former` room has become `room`, so that `room` shows the archived messages of `former`.
pub(crate) fn follow_tag(room: &mut RoomState, former: RoomReader) {
    let tag = room.message_tag();
    if former.founder == room.founder && former.tag != tag {
        // records the new tag too, so that a copy of the room that keeps the old tag shows the new messages
        note_tags(room, &[(former.founder.0, former.tag.0), (former.founder.0, tag.0)]);
    }
}

/// Plans rows for `tags`, which are pairs of founder and `RoomState::message_tag`, so that the room shows
/// messages with these tags. Skips other founders, and a tag that equals the founder, which needs no row.
pub(crate) fn note_tags(room: &mut RoomState, tags: &[(u32, u32)]) {
    for &(founder, tag) in tags {
        let unstored = &mut room.home.unstored_tags;
        if founder == room.founder.0 && tag != founder && !unstored.contains(&(founder, tag)) {
            unstored.push((founder, tag));
        }
    }
}

/// The key in [`DETAILS`] of the time at which a room has replaced a private namesake ([`may_displace`]).
pub(crate) fn displacement_key(founder: Founder) -> String {
    format!("displacement {}", founder.0)
}

/// Whether an owner has opened this founder's room to all, after it was members-only or had a password.
pub(crate) fn is_opened(rows: &OwnerRows<'_>, founder: Founder) -> Result<bool, StoreError> {
    Ok(founder == Founder::ANY
        || rows.get(&DETAILS, opened_key(founder).as_str())?.is_some()
        || rows.get(&ROOMS, &())?.is_some_and(|row| is_opened_in(&row, founder)))
}

/// The time before which this founder's room hides archived messages that were written behind a password or
/// for members only. `None` if the room hides none.
pub fn private_start(
    rows: &OwnerRows<'_>,
    founder: Founder,
    is_open: bool,
) -> Result<Option<u64>, StoreError> {
    if founder == Founder::ANY {
        Ok(None)
    } else if is_open && !is_opened(rows, founder)? {
        Ok(Some(u64::MAX))
    } else {
        time_in(rows, &displacement_key(founder))
    }
}

/// The key in [`DETAILS`] of the time at which a room's archive starts: just after the last message that was
/// in the archive when the room was created. The earlier messages might belong to a namesake; if the two
/// rooms merge, the start can move back to include them.
pub(crate) fn start_key(founder: Founder) -> String {
    format!("start {}", founder.0)
}

/// The time that `DETAILS` has under `key`, such as [`start_key`], in microseconds since 1970.
pub(crate) fn time_in(rows: &OwnerRows<'_>, key: &str) -> Result<Option<u64>, StoreError> {
    // a value that cannot be parsed counts as the latest possible time, which hides all messages
    Ok(rows
        .get(&DETAILS, key)?
        .map(|Granted(Detail(micros), _)| micros.parse().unwrap_or(u64::MAX)))
}

/// The time before which archived messages are hidden from this founder's room, in microseconds since 1970.
/// Set if the room was created while nodes were absent: earlier messages might belong to a namesake there.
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

/// Whether `open` is a persistent room that is open to all, and `private` is a temporary namesake of the same
/// founder that is members-only or has a password. `open` then replaces `private`, as another user's room
/// would, unless an owner has [opened](is_opened) it.
pub(crate) fn may_displace(
    (open, founder, creation): (&StoredRoom, Founder, Creation),
    private: &RoomState,
) -> bool {
    let settings = &private.stored.settings;
    founder == private.founder
        && creation != private.home.creation
        && open.settings.is_persistent
        && !open.settings.is_private()
        && !settings.is_persistent
        && settings.is_private()
        && private.exists()
        && private.locked_since.is_none()
}

/// Gives a running room the founder that is stored in its row. If the row belongs to a namesake and either
/// room is private, returns a step that replaces the running room: it drops the history and all occupants.
pub(crate) fn follow_founder(
    state: &mut RoomState,
    (row, founder): (&StoredRoom, Founder),
    is_displaced: bool,
    dedup_id: DedupId,
) -> Option<RoomStep> {
    let former = std::mem::replace(&mut state.founder, founder);
    let is_private = row.settings.is_private() || state.stored.settings.is_private();
    if !(is_displaced || former.differs_from(founder) && is_private) {
        return None;
    }
    let mut changes = Vec::new();
    let mut outputs = Vec::new();
    for occupant in state.occupants() {
        outputs.push(dismissal(&occupant.address, occupant.jids()));
        changes.push(RoomChange::Left(occupant.address.resource().into()));
    }
    changes.iter().for_each(|change| state.apply(change));
    // Only this node clears the history. If the backup node takes the room over, its copy still has the
    // former founder, so that node runs this function and clears its history too.
    state.history.clear();
    state.rebuild_indexes();
    state.fork = None;
    let mut step = become_stored_room(state, row, false, dedup_id);
    changes.append(&mut step.changes);
    Some(RoomStep { changes, outputs, ..step })
}

/// Whether two running rooms of one name have different owners, and one is members-only or has a password.
/// Neither may then get the occupants or the messages of the other.
pub(crate) fn must_stay_apart(ours: &RoomState, theirs: &RoomState) -> bool {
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

/// Whether the temporary room `open`, which is open to all, was created separately from `private`, which is
/// members-only or has a password. Otherwise it might be the same room, opened by its owner. The founders
/// cannot decide this, because one user might have created both rooms.
pub(super) fn is_open_namesake(open: &RoomState, private: &RoomState) -> bool {
    let has_stayed = |side: &RoomState, is_private: bool| {
        side.stored.settings.is_private() == is_private
            && side.merge_base().is_none_or(|base| base.settings.is_private() == is_private)
    };
    private.exists()
        && !open.stored.settings.is_persistent
        // a locked room is not configured yet, and only its owners can enter it
        && private.locked_since.is_none()
        && has_stayed(private, true)
        && has_stayed(open, false)
        && !open.shares_steps_with(private)
}

/// Whether `open` is open to all and might be a namesake of `other`, which never admitted its occupants.
pub(super) fn may_have_strangers(open: &RoomState, other: &RoomState) -> bool {
    let settings = &open.stored.settings;
    is_open_namesake(open, other)
        || settings.is_persistent
            && !settings.is_private()
            && !open.home.creation.is_same_as(other.home.creation)
            && !open.shares_steps_with(other)
}

/// If the `merged` room has a password, tells the occupants of its namesake `open`, who never gave it, that
/// they have left. Returns their addresses. An occupant stays if it has an affiliation in `merged`, or is in
/// `private` too. Does nothing for a members-only room, which keeps such users out by itself.
pub(super) fn turn_away_strangers(
    (open, private): (&RoomState, &RoomState),
    merged: &StoredRoom,
    step: &mut RoomStep,
) -> Vec<Jid> {
    let mut strangers = Vec::new();
    if merged.settings.is_members_only || merged.settings.password.is_empty() {
        return strangers;
    }
    for occupant in open.occupants() {
        let mut jids = occupant.jids();
        jids.retain(|jid| private.occupant_by_jid(jid).is_none());
        if !jids.is_empty() && !merged.affiliations.contains_key(&occupant.account) {
            strangers.extend_from_slice(&jids);
            step.outputs.push(dismissal(&occupant.address, jids));
        }
    }
    strangers
}

/// Tells the occupants of `other` that they have left, so that their clients enter again.
pub(crate) fn turn_away(state: &mut RoomState, other: &RoomState, dedup_id: DedupId) -> RoomStep {
    let mut step = RoomStep::new(dedup_id);
    for occupant in other.occupants() {
        let mut jids = occupant.jids();
        jids.retain(|jid| state.occupant_by_jid(jid).is_none());
        step.outputs.push(dismissal(&occupant.address, jids));
    }
    state.fork = None;
    let is_persistent = state.stored.settings.is_persistent;
    finish_step(state, step, is_persistent)
}
