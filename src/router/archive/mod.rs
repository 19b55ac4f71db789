//! The interface of message archives (XEP-0313): the trait [`MessageArchive`] and its types.
//!
//! The router, chat rooms and operators' commands use this interface, and the extension
//! `archive` implements it. Without the extension, messages are delivered as on a server
//! whose archives are turned off.

pub mod chat_retraction;
pub mod config;
pub mod content;
pub mod id;
pub mod outline;
pub mod period;
pub mod preferences;
pub mod removal;
pub mod repetition;
pub mod rooms;
pub mod routing;
pub mod search;
pub(crate) mod size;
pub mod stanza_id;

use std::fmt;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_store::backup::FurtherBackupRows;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::log::driver::ReplicatedLog;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::archive::chat_retraction::Retraction;
use crate::archive::id::ArchiveId;
use crate::archive::outline::Outline;
use crate::archive::period::{Period, PeriodPage};
use crate::archive::removal::{MessageVersions, RemovedCopy};
use crate::archive::rooms::{
    ArchivedRoomMessage, Clearing, Founder, RoomArchiveState, RoomReader, SenderVisibility, Sending,
};

const NO_ARCHIVES: &str = "this server has no archives";

/// Text of the error for a message that is refused because too many messages are waiting to be written.
pub const DISKS_BEHIND: &str =
    "the disks of this server are too slow at the moment: try again later";

/// Maximum size of the messages that wait for the disks at one home node. An unmeasured default. It is rarely
/// reached, because the node where a message enters refuses the message much earlier. That check misses
/// messages that enter at a node of an older version, and those that this server sends itself.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// The position of a message in an archive. Part of the protocol between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivePosition {
    /// When the message was archived, in microseconds since 1970: see [`ArchiveId::micros`].
    pub micros: u64,
    /// Sequence number of the message in its archive. The first message that was ever archived in
    /// it has the number 1.
    pub number: u64,
}

/// The future returned by those methods of [`MessageArchive`] that wait for disk I/O.
pub type ArchiveFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// One page of exported messages, and a cursor. To get the next page, pass the cursor to
/// [`MessageArchive::export_messages`] as `from`. On the last page, the cursor is `None`.
pub type ArchiveExport = (Vec<Element>, Option<Vec<u8>>);

/// One page of the result of [`MessageArchive::old_messages`]: how many messages of each account
/// and room are older than the requested time.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct OldMessageCounts {
    /// Accounts and rooms in the order of their names, each with the number of its messages from
    /// before the requested time.
    pub owners: Vec<(String, u64)>,
    /// The name of the account or room at which the next page begins, or `None` on the last page.
    pub next: Option<String>,
}

/// A page of an archive, as [`MessageArchive::query`] returns it. Part of the protocol between nodes.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueriedPage {
    /// The oldest first.
    pub messages: Vec<QueriedMessage>,
    /// Whether no page follows in the direction of the query.
    pub is_last: bool,
    /// The cursor for the next page. If `None`, the caller uses the id of this page's last message instead.
    pub cursor: Option<String>,
}

/// A message of a [`QueriedPage`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueriedMessage {
    /// The id that clients know.
    pub id: String,
    /// When the message was archived, in milliseconds since 1970.
    pub archived_millis: u64,
    /// The other party of the conversation or, in a room, the real address of the sender.
    pub with: String,
    /// The message as XML.
    pub message: Bytes,
}

/// The message archives of all accounts and chat rooms. The default implementations of the methods
/// are for a server without archives.
///
/// Methods that add or remove messages, or answer queries, must be called at the home node of the
/// account or room, unless they say otherwise.
pub trait MessageArchive: fmt::Debug + Send + Sync {
    /// Whether this server archives messages at all.
    fn is_on(&self) -> bool {
        false
    }

    /// Whether the archive of `account` would store `message`, exchanged with `with`. Works on any node.
    ///
    /// # Errors
    /// [`StoreError`] if the account's preferences cannot be read.
    fn would_archive(
        &self,
        account: &BareJid,
        with: &Jid,
        message: &Stanza,
    ) -> Result<bool, StoreError> {
        let _ = (account, with, message);
        Ok(false)
    }

    /// Returns the archive id of the message with `dedup_id`, if it is among the latest 1,024 in the archive
    /// of `room`. The message may not be on disk yet: [`Self::flush`] waits until it is.
    fn find_latest<'a>(
        &'a self,
        room: &'a BareJid,
        dedup_id: DedupId,
    ) -> ArchiveFuture<'a, Result<Option<ArchiveId>, StoreError>> {
        let _ = (room, dedup_id);
        Box::pin(ready(Ok(None)))
    }

    /// Those of `ids` whose messages have been retracted, or deleted from an account's archive.
    fn erased_among<'a>(
        &'a self,
        account: &'a BareJid,
        ids: Vec<ArchiveId>,
    ) -> ArchiveFuture<'a, Result<Vec<ArchiveId>, StoreError>> {
        let _ = (account, ids);
        Box::pin(ready(Ok(Vec::new())))
    }

    /// Reads the first messages of `period` from the archive of `owner`. Pass `room` if `owner` is a room.
    fn read_period<'a>(
        &'a self,
        owner: &'a BareJid,
        room: Option<RoomReader>,
        period: Period,
    ) -> ArchiveFuture<'a, Result<PeriodPage, StoreError>> {
        let _ = (owner, room, period);
        Box::pin(ready(Ok(PeriodPage::default())))
    }

    /// Describes the latest messages, without their texts, in the archive of an account or, with `room`, of a
    /// room. Includes at least `contents_min` with content, if the latest 50,000 records have so many.
    fn outline<'a>(
        &'a self,
        owner: &'a BareJid,
        room: Option<RoomReader>,
        contents_min: usize,
    ) -> ArchiveFuture<'a, Result<Outline, StoreError>> {
        let _ = (owner, room, contents_min);
        Box::pin(ready(Ok(Outline::default())))
    }

    /// Reads the full messages at these `places` of an `Outline`. A deleted message yields `None`.
    fn outlined_messages<'a>(
        &'a self,
        owner: &'a BareJid,
        room: Option<RoomReader>,
        places: Vec<ArchiveId>,
    ) -> ArchiveFuture<'a, Result<Vec<Option<QueriedMessage>>, StoreError>> {
        let _ = (owner, room);
        Box::pin(ready(Ok(vec![None; places.len()])))
    }

    /// Records that nodes were apart during `period`. A client may have read its archive while messages of
    /// that period were missing. So if the client has read past the period's start, its later queries return
    /// the period's messages again. Works on any node.
    fn store_separation(&self, period: Period) -> ArchiveFuture<'_, Result<(), ChangeError>> {
        let _ = period;
        Box::pin(ready(Ok(())))
    }

    /// The size of the messages that are waiting to be written to disk. `None` while the disks keep up.
    fn backlog_bytes(&self) -> Option<usize> {
        None
    }

    /// Checks that the disks can take another message. Call this before adding one. `is_delivered_anyway`
    /// means that a refusal would only leave the message unarchived. Such a message gets twice the limit.
    ///
    /// # Errors
    /// The error for the sender, if too many messages wait for the disks.
    fn check_space(&self, is_delivered_anyway: bool) -> Result<(), StanzaError> {
        let bytes_max = if is_delivered_anyway { 2 * WAITING_BYTES_MAX } else { WAITING_BYTES_MAX };
        if self.backlog_bytes().is_some_and(|bytes| bytes >= bytes_max) {
            return Err(
                StanzaError::from(StanzaCondition::ResourceConstraint).with_text(DISKS_BEHIND)
            );
        }
        Ok(())
    }

    /// Returns the error that prevents this node from writing archived messages to its disk, if
    /// there is one. Errors in storing other kinds of data are not reported here.
    fn store_error(&self) -> Option<StoreError> {
        None
    }

    /// The log with the messages, if it is open. A node that leaves the cluster waits until the
    /// others have copied its records.
    fn log(&self) -> Option<&ReplicatedLog> {
        None
    }

    /// Raises the time in `sending`, if needed, so that it is not before that of any earlier message of
    /// `sender`. A room calls this for each message, in the order in which it handles them.
    fn order_in_room(&self, room: &BareJid, sender: &Jid, sending: Sending) -> Sending {
        let _ = (room, sender);
        sending
    }

    /// Locks a room's archive and calls `handle` once. `handle` processes a stanza that was sent to
    /// the room.
    ///
    /// If the room is archived, `handle` gets the archive's next free position ([`RoomArchiveState::On`]).
    /// `handle` returns that position to reserve it for the stanza, or `None` to leave the stanza unarchived.
    /// If possible, the position has the time of `sending`.
    ///
    /// This method stores nothing. Call [`Self::archive_room_message`] afterwards to store the
    /// message.
    fn with_room_archive(
        &self,
        room: &BareJid,
        sending: Option<Sending>,
        handle: &mut dyn FnMut(RoomArchiveState) -> Option<ArchivePosition>,
    ) {
        let _ = (room, sending);
        handle(RoomArchiveState::Unavailable);
    }

    /// Archives a message of a room. Archiving the same message again has no effect, even on
    /// another node. This method ends the delivery token `token` when the message is on disk, or at
    /// once if the message cannot be archived. For `is_repeated`, see [`Sending`].
    fn archive_room_message(
        &self,
        room: &BareJid,
        founder: Founder,
        (dedup_id, is_repeated): (Option<DedupId>, bool),
        message: &ArchivedRoomMessage,
        token: DeliveryToken,
    ) {
        let _ = (room, founder, dedup_id, is_repeated, message);
        token.returned();
    }

    /// Returns the message with this id from a room's archive, as the XML that the occupants
    /// received. Returns `None` if the archive has no such message.
    fn find_room_message<'a>(
        &'a self,
        room: &'a BareJid,
        id: &'a str,
    ) -> ArchiveFuture<'a, Result<Option<Bytes>, StoreError>> {
        let _ = (room, id);
        Box::pin(ready(Ok(None)))
    }

    /// Returns up to `count` of the latest messages of a room's archive, the oldest first, each
    /// with its time in milliseconds since 1970. Receipts and markers are left out.
    fn latest_room_messages<'a>(
        &'a self,
        room: &'a BareJid,
        room_reader: RoomReader,
        count: usize,
    ) -> ArchiveFuture<'a, Result<Vec<(u64, Bytes)>, StoreError>> {
        let _ = (room, room_reader, count);
        Box::pin(ready(Ok(Vec::new())))
    }

    /// Replaces the content of a message in a room's archive. The message keeps its id and time.
    fn replace_room_message<'a>(
        &'a self,
        room: &'a BareJid,
        id: &'a str,
        message: Bytes,
    ) -> ArchiveFuture<'a, Result<(), ChangeError>> {
        let _ = (room, id, message);
        Box::pin(ready(Ok(())))
    }

    /// Looks up the last message of a room's archive on disk, so that new messages follow it. Must
    /// be called when this node becomes the room's home node, because earlier home nodes may have
    /// changed the archive.
    fn take_over_room(&self, room: &BareJid) {
        let _ = room;
    }

    /// Returns whether the owner of a room has turned its archive on (`true`) or off (`false`).
    /// Returns `None` if the owner has made no choice, so that the configured default applies.
    ///
    /// # Errors
    /// [`StoreError`].
    fn room_choice(&self, room: &BareJid) -> Result<Option<bool>, StoreError> {
        let _ = room;
        Ok(None)
    }

    /// Returns a database change that saves the room owner's choice to archive the room or not. The
    /// caller applies the change. Returns `None` if this server has no archives.
    fn room_choice_change(&self, room: &BareJid, is_archived: bool) -> Option<DurableChange> {
        let _ = (room, is_archived);
        None
    }

    /// Clears a room's archive when the room ends or is destroyed, and before a room is created. `clearing`
    /// says which messages are removed. The room's choice to be archived or not is removed too. With
    /// [`Clearing::Nothing`], returns the time of the last archived message, in microseconds since 1970.
    fn clear_room<'a>(
        &'a self,
        room: &'a BareJid,
        clearing: Clearing,
    ) -> ArchiveFuture<'a, Result<Option<u64>, ChangeError>> {
        let _ = (room, clearing);
        Box::pin(ready(Ok(None)))
    }

    /// Answers a request for a room's archive. Returns all stanzas for the requester: the archived
    /// messages, then the IQ result. `visibility` is the room's decision on whether the requester
    /// may see the senders' real addresses.
    fn answer_room_request<'a>(
        self: Arc<Self>,
        room: &'a BareJid,
        room_reader: RoomReader,
        request: &'a Stanza,
        visibility: SenderVisibility,
    ) -> ArchiveFuture<'a, Result<Vec<Stanza>, StanzaError>> {
        let _ = (room, room_reader, request, visibility);
        Box::pin(ready(Err(StanzaCondition::ServiceUnavailable.into())))
    }

    /// Reads the page that `query`, a `<query/>` of XEP-0313, selects in the archive of an account or a room.
    /// No access rules are applied.
    fn query<'a>(
        self: Arc<Self>,
        owner: &'a BareJid,
        query: Element,
    ) -> ArchiveFuture<'a, Result<QueriedPage, StanzaError>> {
        let _ = (owner, query);
        Box::pin(ready(Err(StanzaCondition::ServiceUnavailable.into())))
    }

    /// The number of messages that are waiting to be written to disk.
    fn waiting_count(&self) -> usize {
        0
    }

    /// Waits until all messages that were archived before this call are on disk.
    fn flush(&self) -> ArchiveFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Finds a message, its original and its corrections in the archive of `owner`. `id` is an archive id.
    fn find_versions<'a>(
        self: Arc<Self>,
        owner: &'a BareJid,
        id: &'a str,
    ) -> ArchiveFuture<'a, Result<Option<MessageVersions>, StoreError>> {
        let _ = (owner, id);
        Box::pin(ready(Ok(None)))
    }

    /// Replaces `message` and its corrections in an account's archive by XEP-0424 tombstones that refer to
    /// `retraction`. `message` can be from the other party's archive. Returns `None` if this archive lacks
    /// it. In any case, the caller must call `Erasures::raise` afterwards, to erase the text elsewhere.
    fn remove_message<'a>(
        self: Arc<Self>,
        account: &'a BareJid,
        message: QueriedMessage,
        retraction: &'a Retraction,
    ) -> ArchiveFuture<'a, Result<Option<RemovedCopy>, ChangeError>> {
        let _ = (account, message, retraction);
        Box::pin(ready(Ok(None)))
    }

    /// Counts the old messages of accounts and rooms, and returns one page of the counts. `from` names the
    /// page's first account or room, and is empty for the first page. A message is old if it was archived
    /// earlier than `before`, in microseconds since 1970. May be called at any node.
    fn old_messages<'a>(
        &'a self,
        before: u64,
        from: &'a str,
    ) -> ArchiveFuture<'a, Result<OldMessageCounts, StoreError>> {
        let _ = (before, from);
        Box::pin(ready(Ok(OldMessageCounts::default())))
    }

    /// Reads the messages in the log for a backup. May be called at any node.
    fn backup_rows(self: Arc<Self>) -> FurtherBackupRows {
        FurtherBackupRows::none()
    }

    /// Exports a page of an account's messages, as XEP-0313 results. For the first page, `from` is
    /// empty. For each later page, `from` is the cursor that was returned with the previous page.
    /// May be called at any node.
    fn export_messages<'a>(
        &'a self,
        account: &'a BareJid,
        from: &'a [u8],
    ) -> ArchiveFuture<'a, Result<ArchiveExport, StoreError>> {
        let _ = (account, from);
        Box::pin(ready(Ok((Vec::new(), None))))
    }

    /// Stores the imported messages among `rows`, as [`Self::import_message`] has converted them. Returns the
    /// rows that the caller must write to the durable tables. May be called at any node.
    fn store_imported<'a>(
        &'a self,
        account: &'a BareJid,
        rows: Vec<DurableChange>,
    ) -> ArchiveFuture<'a, Result<Vec<DurableChange>, ChangeError>> {
        let _ = account;
        Box::pin(ready(Ok(rows)))
    }

    /// Converts an exported message (an XEP-0313 result) to a database row for the archive of
    /// `owner`, which is an account or a room.
    ///
    /// `with` is the other party of the conversation or, for a room, the real address of the
    /// sender. If `with` is `None`, the address is taken from the message.
    ///
    /// `last` is the position of the previously imported message in this archive. The call places
    /// the new message after that position, and updates `last`. For the first message of an
    /// archive, pass the default value.
    ///
    /// # Errors
    /// The reason why the message cannot be imported.
    fn import_message(
        &self,
        owner: &BareJid,
        with: Option<&Jid>,
        result: &Element,
        last: &mut ArchivePosition,
    ) -> Result<DurableChange, &'static str> {
        let _ = (owner, with, result, last);
        Err(NO_ARCHIVES)
    }
}

/// Implements [`MessageArchive`] for a server without archives.
#[derive(Debug, Clone, Copy)]
pub struct NoArchive;

impl MessageArchive for NoArchive {}
