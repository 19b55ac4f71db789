//! Rows of persistent rooms in the durable table [`Table::Rooms`]. They are written after each
//! change, and read again if the other side of a network split has written them too.

use bytes::Bytes;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_store::Table;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::fields::{with_field_times_of, without_field_times};
use jabiru_util::unix_time::now_seconds;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;

use crate::muc::closed_room::{self, ClosedRoom};
use crate::muc::merge::{become_stored_room, close_room, merge_row};
use crate::muc::room_parts::StoredRoom;
use crate::muc::service::MucService;
use crate::muc::service::replica::{KnownRoomRow, RoomReplica};
use crate::muc::step::{RoomRowAction, RoomStep};

/// Decodes a room's row. The row holds either a persistent room or a `ClosedRoom`, a temporary
/// record that the room was closed. Returns `(None, None)` if that record has expired, or if the
/// row cannot be decoded.
pub(super) fn decode_row(row: &[u8]) -> (Option<ClosedRoom>, Option<StoredRoom>) {
    let row = without_field_times(row);
    let closed = ClosedRoom::decode(row, now_seconds());
    // a node of an older version may have merged two full rooms into a row that cannot be written
    // again
    let room = closed_room::persistent_room(row).map(StoredRoom::without_excess_affiliations);
    (closed, room)
}

impl MucService {
    /// Writes or removes the row of a persistent room after an event in the room. `step` is the
    /// result of the event. Does nothing if `step` does not affect the row.
    pub(super) async fn store_room_row(&self, name: &BareJid, step: &RoomStep) {
        let (mut written, mut known) = (None, None);
        let change = match (step.row_action, &step.closed) {
            (RoomRowAction::Keep, _) => return,
            (RoomRowAction::Remove, Some(closed)) => {
                DurableChange::put(Table::Rooms, name.as_str(), closed.encode())
            }
            (RoomRowAction::Remove, None) => DurableChange::remove(Table::Rooms, name.as_str()),
            (RoomRowAction::Write, _) => {
                let replica = self.replicas.get(name.as_str());
                let Some(RoomReplica::Home(home)) = replica.as_deref() else { return };
                known =
                    step.row_before.as_ref().or(home.row.content.as_ref()).map(StoredRoom::encode);
                let room = &home.state.stored;
                written = Some(room.clone());
                DurableChange::put(Table::Rooms, name.as_str(), room.encode())
            }
        };
        let encoded = change.value().cloned().unwrap_or_default();
        let result = self.write_room_row(name, change, known).await;
        self.stored_room_counts.record(name, written.as_ref());
        if let Err(error) = result {
            // two nodes have the room in memory, and its row is written with the next change
            return warn!(%error, room = %name, "cannot store a room's row");
        }
        let stored =
            self.modules.durable.get_with_timestamp(Table::Rooms, name.as_str().as_bytes());
        // a newer version may have appended fields
        let is_as_written = |row: &Bytes| without_field_times(row).starts_with(&encoded);
        let stamp = stored.ok().flatten().filter(|(_, row)| is_as_written(row));
        let stamp = stamp.map(|(stamp, _)| stamp);
        if let Some(RoomReplica::Home(home)) = self.replicas.get_mut(name.as_str()).as_deref_mut() {
            match written {
                Some(room) => home.row.record_written(room, stamp),
                None => home.row = KnownRoomRow::default(),
            }
        }
    }

    /// Writes or removes a room's row.
    ///
    /// `known` is the previous content of the row, as this node knows it. Only fields that differ
    /// from `known` are written, so that another node's changes to the remaining fields are kept.
    /// If `known` is `None`, the whole row is written.
    async fn write_room_row(
        &self,
        name: &BareJid,
        change: DurableChange,
        known: Option<Vec<u8>>,
    ) -> Result<(), ChangeError> {
        let durable = &self.modules.durable;
        let stored = durable.get(Table::Rooms, name.as_str().as_bytes()).ok().flatten();
        if let Some((known, stored)) = known.zip(stored) {
            let read: Bytes = with_field_times_of(&stored, &known);
            match durable.change([change.clone().based_on(read)]).await {
                // the row was removed in the meantime, but the room still exists: write all of it
                Err(ChangeError::Missing) => {}
                result => return result.map(drop),
            }
        }
        durable.change([change]).await.map(drop)
    }

    /// Applies changes that another node has made to the room's row, and informs the occupants.
    ///
    /// A data import can store a persistent room and its archive under the name of a running
    /// temporary room. This function then turns the temporary room into the imported room. If the
    /// room stayed temporary, the imported archive would be deleted when the room ends.
    pub(super) async fn apply_stored_row(&self, name: &BareJid) {
        let changes = self.modules.durable.write_count_of_owner(Table::Rooms, name.as_str());
        match self.replicas.get_mut(name.as_str()).as_deref_mut() {
            Some(RoomReplica::Home(home)) if home.row_changes != Some(changes) => {
                home.row_changes = Some(changes);
            }
            _ => return,
        }
        let stored =
            self.modules.durable.get_with_timestamp(Table::Rooms, name.as_str().as_bytes());
        let (stamp, row) = match stored {
            Ok(Some(stored)) => stored,
            Ok(None) => return,
            Err(error) => return warn!(%error, room = %name, "cannot read a room's row"),
        };
        // after each of this node's own writes; decoding a large room takes milliseconds
        if let Some(RoomReplica::Home(home)) = self.replicas.get(name.as_str()).as_deref()
            && home.row.is_applied(stamp)
        {
            return;
        }
        let step = match (self.replicas.get_mut(name.as_str()).as_deref_mut(), decode_row(&row)) {
            (Some(RoomReplica::Home(home)), (Some(closed), _))
                if home.state.stored.settings.is_persistent && !home.row.is_applied(stamp) =>
            {
                close_room(&mut home.state, &closed, rand::random())
            }
            (Some(RoomReplica::Home(home)), (None, Some(room))) => {
                let Some(known) = home.row.update_from_disk(stamp, &room) else { return };
                let known = home.state.merge_base().or(known).filter(|known| *known != room);
                match known {
                    _ if !home.state.stored.settings.is_persistent => {
                        become_stored_room(&mut home.state, &room, rand::random())
                    }
                    Some(known) => merge_row(&mut home.state, &known, &room, rand::random()),
                    None => return,
                }
            }
            _ => return,
        };
        if step.is_replicated() || step.has_room_ended {
            self.carry_out_step(name, step, DeliveryToken::default()).await;
        } else {
            self.store_room_row(name, &step).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;
    use jabiru_store::row::RowTimestamp;

    use super::*;

    fn stored_room(subject: &'static str) -> StoredRoom {
        StoredRoom { subject: Bytes::from_static(subject.as_bytes()), ..StoredRoom::default() }
    }

    fn stamp(time: u64) -> RowTimestamp {
        RowTimestamp { time, node: NodeId::new(1, 1) }
    }

    #[test]
    fn rows_written_by_other_nodes_are_recognised() {
        let mut known = KnownRoomRow::default();
        assert_eq!(known.update_from_disk(stamp(1), &stored_room("a")), Some(None));
        assert_eq!(known.update_from_disk(stamp(1), &stored_room("a")), None);
        known.record_written(stored_room("b"), Some(stamp(2)));
        assert_eq!(known.update_from_disk(stamp(2), &stored_room("b")), None);
        assert_eq!(
            known.update_from_disk(stamp(3), &stored_room("c")),
            Some(Some(stored_room("b")))
        );
        // the other nodes have `d`, but this node's disk has failed and has an older row
        known.record_written(stored_room("d"), None);
        assert_eq!(known.update_from_disk(stamp(3), &stored_room("c")), None);
        assert_eq!(
            known.update_from_disk(stamp(4), &stored_room("d")),
            Some(Some(stored_room("d")))
        );
        // another node has written the row too, and this node has not read that change yet
        known.record_written(stored_room("e"), None);
        assert_eq!(
            known.update_from_disk(stamp(6), &stored_room("ef")),
            Some(Some(stored_room("e")))
        );
    }
}
