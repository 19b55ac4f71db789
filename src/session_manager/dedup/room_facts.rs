//! What a session remembers about its rooms, and how that is encoded.
//!
//! When a stream moves to another node, these facts must move with it. The protocol between nodes has no
//! field for them, but it carries deduplication ids. So each fact is encoded as such an id, and is kept and
//! forgotten like one. The id contains a hash of the room's name, so decoding it needs that name.

use super::{DedupId, DedupWindow, salted_hash};

/// A fact about a session and one room.
#[derive(Debug, Clone, Copy)]
pub enum RoomFact {
    /// The client has entered the room without asking for its history.
    HistoryDeclined,
    /// The client has asked for the room's history on entering, or has queried the room's archive.
    HistoryWanted,
    /// The client has entered the room without history at this cluster time, in milliseconds.
    EnteredAt(u64),
    /// The room has confirmed the client's entry at this cluster time, in milliseconds.
    WelcomedAt(u64),
    /// The session is in a private room. The value (the room's `Creation`) tells the room from its namesakes.
    InPrivateRoom(u32),
}

impl RoomFact {
    /// Encodes this fact about `room` as a deduplication id.
    pub fn id(self, room: &str) -> DedupId {
        let mask = |kind| salted_hash(room.as_bytes(), kind);
        DedupId::from_bits(match self {
            Self::HistoryDeclined => mask(1),
            Self::HistoryWanted => mask(2),
            Self::EnteredAt(millis) => mask(3) ^ millis,
            Self::WelcomedAt(millis) => mask(4) ^ millis,
            Self::InPrivateRoom(creation) => {
                salted_hash(format!("private {room}").as_bytes(), 0) ^ u64::from(creation)
            }
        })
    }
}

impl DedupWindow {
    /// Decodes every remembered deduplication id as if it were a fact of this `kind` about `room`, and
    /// returns the values, the latest last. An id that is no such fact yields a random 64-bit number, so the
    /// caller must discard the values that are outside the valid range.
    pub fn values_of<T: Default>(
        &self,
        kind: fn(T) -> RoomFact,
        room: &str,
    ) -> impl Iterator<Item = u64> {
        let mask = kind(T::default()).id(room).bits();
        self.in_order.iter().map(move |id| id.bits() ^ mask)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_found_only_for_its_kind_and_room() {
        let mut window = DedupWindow::default();
        window.insert(RoomFact::EnteredAt(5).id("a@muc"));
        window.insert(RoomFact::WelcomedAt(6).id("a@muc"));
        window.insert(RoomFact::EnteredAt(7).id("b@muc"));
        let times = window.values_of(RoomFact::EnteredAt, "a@muc").filter(|time| *time < 1 << 48);
        assert_eq!(Vec::from_iter(times), [5]);
    }
}
