//! Archives of chat rooms (XEP-0313 §6.1.2). They work like the archives of accounts, except for
//! how a message gets its position. In this file, a position is a pair of values
//! (`ArchivePosition`): the message's timestamp and its sequence number in the archive.
//!
//! A room runs on its home node, and a backup node has a copy of it. The home node replicates the
//! position of each message together with the room's state, so the backup node knows the position
//! before any occupant gets the message. If the backup node takes over the room, it archives the
//! message at the same position.
//!
//! Messages are stored in the log (append-only files) or in the durable table (rows that every node
//! has on disk).

use bytes::Bytes;
use jabiru_router::archive::ArchivePosition;
use jabiru_router::archive::config::ArchivePolicy;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::rooms::{ArchivedRoomMessage, RoomArchiveState};
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::RecordId;
use jabiru_store::{Table, key_of};
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

use crate::archive::store::deletions::parse_mark;
use crate::archive::store::record::{ArchiveEntry, ArchiveRecord};
use crate::archive::store::write_queue::ArchiveWrite;
use crate::archive::store::{ArchiveStore, OwnerSettings, Tail};

/// Maximum number of messages that are removed in one write to the durable table.
const BATCH_MAX: usize = 1_024;

/// Runs `read`, which may block this thread because it reads from the disk. Meanwhile, the async
/// runtime runs the other tasks of this thread on another thread.
fn read_in_place<T>(read: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(read),
        _ => read(),
    }
}

impl ArchiveStore {
    /// Whether a room is archived. If the room's owner has made no choice, the configured default
    /// applies.
    pub fn is_room_archived(&self, room: &BareJid) -> bool {
        self.room_choice(room).unwrap_or(self.config.rooms)
    }

    /// Whether the room's owner has turned its archive on (`true`) or off (`false`). Returns `None`
    /// if the owner has made no choice. Implements `MessageArchive::room_choice`.
    pub fn room_choice(&self, room: &BareJid) -> Option<bool> {
        let settings = self.settings(room);
        let preferences = settings.first()?.preferences.as_ref()?;
        Some(preferences.default != ArchivePolicy::Never)
    }

    /// Lets `handle` reserve a position in a room's archive while it processes a stanza. Implements
    /// `MessageArchive::with_room_archive`.
    ///
    /// `handle` is called exactly once. If the room is archived, its argument contains the next
    /// free position. To reserve that position for the stanza, `handle` returns it.
    pub fn with_room_archive(
        &self,
        room: &BareJid,
        handle: impl FnOnce(RoomArchiveState) -> Option<ArchivePosition>,
    ) {
        if !self.is_on() {
            handle(RoomArchiveState::Unavailable);
        } else if !self.is_room_archived(room) {
            handle(RoomArchiveState::Off);
        } else {
            if !self.with_tail(room, |tail| tail.is_numbered) {
                self.continue_numbers(room);
            }
            let now = self.new_position(self.durable.cluster_time_millis());
            self.with_tail(room, |tail| {
                if let Some(position) = handle(RoomArchiveState::On(tail.next_position(now))) {
                    tail.advance_to(position);
                }
            });
        }
    }

    /// Queues a room's message to be written to the archive. The delivery token `token` ends as
    /// `stored` once the message is on disk, or as `returned` if it cannot be archived. Implements
    /// `MessageArchive::archive_room_message`.
    pub fn archive_room_message(
        &self,
        room: &BareJid,
        dedup_id: DedupId,
        room_message: &ArchivedRoomMessage,
        token: DeliveryToken,
    ) {
        if !self.is_on() {
            return token.returned();
        }
        let ArchivedRoomMessage { position, sender, message } = room_message;
        let write = ArchiveWrite {
            owner: room.clone(),
            id: ArchiveId { micros: position.micros, dedup_id },
            record: ArchiveRecord {
                number: position.number,
                archived_millis: position.micros / 1_000,
                with: sender.as_str().into(),
                message: message.clone(),
                imported_id: None,
            },
            incarnation: self.settings(room).first().and_then(OwnerSettings::incarnation_tag),
            token,
        };
        self.with_tail(room, |tail| {
            tail.advance_to(*position);
            self.enqueue(tail, write);
        });
    }

    /// Reads the message with this id from a room's archive. Implements
    /// `MessageArchive::find_room_message`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn find_room_message(
        &self,
        room: &BareJid,
        id: &str,
    ) -> Result<Option<Bytes>, StoreError> {
        if !self.is_on() {
            return Ok(None);
        }
        self.complete(room).await;
        Ok(read_in_place(|| self.finder(room)?.find(id))?.map(|entry| entry.record.message))
    }

    /// Replaces the content of a message in a room's archive. Records of the log cannot be edited,
    /// so the new content is written to the durable table. The old message is then removed from the
    /// log.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn replace_room_message(
        &self,
        room: &BareJid,
        id: &str,
        message: Bytes,
    ) -> Result<(), ChangeError> {
        let Some(ArchiveEntry { id, record }) = read_in_place(|| self.finder(room)?.find(id))?
        else {
            return Ok(());
        };
        let (_, logged) = read_in_place(|| self.removals(room, &[id]))?;
        let record = ArchiveRecord { message, ..record };
        let key = key_of(room.as_str(), &id.key());
        self.durable.change([DurableChange::put(Table::Archive, key, record.encode())]).await?;
        if let Some(log) = self.log.as_ref().filter(|_| !logged.is_empty()) {
            log.append(logged).await?;
        }
        Ok(())
    }

    /// Reads the position of the last message in a room's archive from the disk, so that new
    /// messages follow it. Must be called when this node becomes the room's home node: other nodes
    /// may have added or removed messages in the meantime.
    pub fn take_over_room(&self, room: &BareJid) {
        if !self.is_on() {
            return;
        }
        match self.read_tail(room) {
            Ok(Tail { last_position, last_number, first_number, .. }) => {
                self.with_tail(room, |tail| {
                    tail.advance_to(ArchivePosition { micros: last_position, number: last_number });
                    tail.last_number = last_number;
                    tail.first_number = first_number;
                });
            }
            Err(error) => return warn!(%error, %room, "cannot read the archive of a room"),
        }
        self.continue_numbers(room);
    }

    /// Reads the last message of a room's archive, so that new messages continue its sequence of
    /// numbers.
    fn continue_numbers(&self, room: &BareJid) {
        if let Err(error) = read_in_place(|| self.read_log_end(room)) {
            warn!(%error, %room, "cannot read the end of a room's archive: counts may be wrong");
        }
    }

    /// Removes the archive of a closed room, and the room's setting that turns archiving on or off.
    ///
    /// The archive is removed even while archiving is disabled on the server. Otherwise, once
    /// archiving is enabled again, a new room of the same name would inherit the old messages.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn clear_room(&self, room: &BareJid) -> Result<(), ChangeError> {
        self.complete(room).await;
        let (owner, mut from) = (room.as_str(), Vec::new());
        let first_kept = match &self.log {
            Some(log) => {
                let read = || log.log().records_back_from(owner, RecordId::MAX, 1);
                read_in_place(read)?.pop().and_then(|last| last.id.next())
            }
            None => self.has_closed_log.then(|| RecordId::first_at(self.now_micros())),
        };
        if let Some(first_kept) = first_kept {
            self.deletions.delete_before(owner, first_kept, true).await?;
        }
        loop {
            let (rows, next) = self.durable.scan_owner(Table::Archive, owner, &from, BATCH_MAX)?;
            // the deletion mark stays until all messages have expired
            let messages = rows.iter().filter(|(key, _)| parse_mark(key).is_none());
            let removals: Vec<DurableChange> = messages
                .map(|(key, _)| DurableChange::remove(Table::Archive, key_of(owner, key)))
                .collect();
            if !removals.is_empty() {
                self.durable.change(removals).await?;
            }
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        if self.stored_preferences(room)?.is_some() {
            self.durable.change([DurableChange::remove(Table::Archive, owner)]).await?;
        }
        self.tails.remove(owner);
        Ok(())
    }
}
