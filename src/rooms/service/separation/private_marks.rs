//! Lets a session remember which private room it is in, by a **mark** with that room's `Creation` number.
//! With only the room's name, a non-private namesake would take the session for its occupant. The mark is a
//! [`RoomFact`]. If the session forgets it, the room's next message or presence sets it again.

use jabiru_session_manager::dedup::{DedupWindow, RoomFact};
use jabiru_session_manager::session::BoundSession;

use crate::parts::creation::Creation;

/// Returns the `Creation` of each private room named `room` that a session remembers, the latest last.
fn creations(known: &DedupWindow, room: &str) -> impl Iterator<Item = u32> {
    known.values_of(RoomFact::InPrivateRoom, room).filter_map(|value| value.try_into().ok())
}

/// Makes `session` remember that it is in the private room `room`. `creation` tells it from its namesakes.
pub(in crate::service) fn note(session: &BoundSession, room: &str, creation: Creation) {
    session.note_seen(RoomFact::InPrivateRoom(creation.0).id(room));
}

/// Makes `session` forget which private room named `room` it is in. Must be called when a room sends the
/// session its own presence, because the session might have entered another room of that name.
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
