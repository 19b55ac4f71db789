//! A session in a private room remembers that room's `Creation` number as a **mark**. The room's name is not
//! enough: an open namesake would take the session for one of its own occupants. The mark is a [`RoomFact`].
//! If the session forgets it, the room's next message or presence sets it again.

use jabiru_session_manager::dedup::{DedupWindow, RoomFact};
use jabiru_session_manager::session::BoundSession;

use crate::parts::creation::Creation;

/// Returns a session's marks for the rooms named `room`, the latest last.
fn creations(known: &DedupWindow, room: &str) -> impl Iterator<Item = u32> {
    known.values_of(RoomFact::InPrivateRoom, room).filter_map(|value| value.try_into().ok())
}

/// Marks `session` as an occupant of the private room with the name `room` and the number `creation`.
pub(in crate::service) fn note(session: &BoundSession, room: &str, creation: Creation) {
    session.note_seen(RoomFact::InPrivateRoom(creation.0).id(room));
}

/// Removes the session's marks for the name `room`. Must be called whenever a room sends the session its own
/// presence, because the session might have just entered a different room with that name.
pub(in crate::service) fn forget(session: &BoundSession, room: &str) {
    let mut known = session.dedup_window();
    let outdated = Vec::from_iter(creations(&known, room));
    known.remove_all(
        outdated.into_iter().map(|creation| RoomFact::InPrivateRoom(creation).id(room)),
    );
}

/// If `session` is in a private room of this name, returns the `Creation` that identifies that room.
pub(in crate::service) fn latest(session: &BoundSession, room: &str) -> Option<Creation> {
    creations(&session.dedup_window(), room).last().map(Creation)
}
