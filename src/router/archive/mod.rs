//! The interface of message archives (XEP-0313): the trait [`MessageArchive`] and its types. The
//! home node of an account or room makes all changes of its data. A delivery token is the
//! responsibility for a message until a client or a store has it. Durable tables are replicated to
//! all nodes.
//!
//! The router, chat rooms and operators' commands use this interface, and the extension
//! `features::archive` implements it. Without the extension, messages are delivered as on a server
//! whose archives are turned off.

pub mod config;
pub mod content;
pub mod id;
pub mod rooms;
pub mod routing;
pub mod stanza_id;

use std::collections::HashMap;
use std::fmt;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::node::NodeId;
use crate::cluster::node_request::NodeRequest;
use crate::router::archive::id::ArchiveId;
use crate::router::archive::rooms::{ArchivedRoomMessage, RoomArchiveState, SenderVisibility};
use crate::session_manager::dedup::DedupId;
use crate::session_manager::delivery_token::DeliveryToken;
use crate::store::backup::FurtherBackupRows;
use crate::store::change::{ChangeError, DurableChange};
use crate::store::engine::StoreError;
use crate::xml::element::Element;
use crate::xmpp::error::{StanzaCondition, StanzaError};
use crate::xmpp::jid::{BareJid, Jid};
use crate::xmpp::stanza::Stanza;

/// Text of the errors of a server without archives.
const NO_ARCHIVES: &str = "this server has no archives";

/// The position of a message in an archive. Part of the protocol between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivePosition {
    /// When the message was archived, in microseconds since 1970: see [`ArchiveId::micros`].
    pub micros: u64,
    /// Sequence number of the message in its archive. The first message that was ever archived in
    /// it has the number 1.
    pub number: u64,
}

/// The future that a method of [`MessageArchive`] returns if it waits for disks.
pub type ArchiveFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A page of exported messages, and the argument `from` with which
/// [`MessageArchive::export_messages`] returns the next page. `None`: this is the last page.
pub type ArchiveExport = (Vec<Element>, Option<Vec<u8>>);

/// Result of [`MessageArchive::old_messages`]: how many messages each account and room archived
/// before the requested time. A long result is returned in several parts.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct OldMessageCounts {
    /// Accounts and rooms in the order of their names, each with the number of its messages from
    /// before the requested time.
    pub owners: Vec<(String, u64)>,
    /// The account or room name from which the next part begins; `None`: this is the last part.
    pub next: Option<String>,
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

    /// Calls `deliver` once, to archive a message ([`AccountArchive::add`]) and to deliver it.
    /// Meanwhile, no other message can enter the account's archive. So messages are archived in the
    /// order in which they are delivered. `deliver` must not call this method again: that would be
    /// a deadlock.
    fn with_account_archive(
        &self,
        account: &BareJid,
        deliver: &mut dyn FnMut(&mut dyn AccountArchive),
    ) {
        let _ = account;
        deliver(&mut NoArchive);
    }

    /// Returns the archive ids of an account's recent messages, by deduplication id. A message
    /// keeps its deduplication id if it is sent again because a node or a connection was lost, so
    /// the caller can recognise the message. Some of the messages may not be on disks yet:
    /// [`Self::flush`] waits for that.
    fn recent_ids<'a>(
        self: Arc<Self>,
        account: &'a BareJid,
    ) -> ArchiveFuture<'a, HashMap<DedupId, ArchiveId>> {
        let _ = account;
        Box::pin(ready(HashMap::new()))
    }

    /// Handles a request of another node if it is about archives, and then returns `None`. Returns
    /// other requests unchanged.
    fn answer_node_request(&self, request: NodeRequest) -> Option<NodeRequest> {
        Some(request)
    }

    /// The error that prevents this node from writing archived messages to its disk; `None`: there
    /// is none. Errors of the storage for other data are not included.
    fn store_error(&self) -> Option<StoreError> {
        None
    }

    /// Starts to copy all archived messages of `node`, which is about to leave the cluster, to this
    /// node. [`Self::has_caught_up_with`] returns `true` when this node has them.
    fn start_catch_up(&self, node: NodeId) {
        let _ = node;
    }

    /// Whether this node has all archived messages that `node` had when [`Self::start_catch_up`]
    /// was called for it.
    fn has_caught_up_with(&self, node: NodeId) -> bool {
        let _ = node;
        true
    }

    /// Must be called when replication has copied archived messages from other nodes to the
    /// database of this node. `keys`: the keys of their rows. If clients may have received newer
    /// messages already, a copied message is moved to the end of its archive, so that these clients
    /// get it as well.
    fn note_replicated_messages(self: Arc<Self>, keys: &[Vec<u8>]) {
        let _ = keys;
    }

    /// Calls `handle` once, to process a stanza that was sent to a room. If the room is archived,
    /// `handle` gets the next free position in the archive ([`RoomArchiveState::On`]). It returns
    /// this position if the stanza is to be archived, otherwise `None`. Meanwhile, no other message
    /// can get the position. Afterwards the caller archives the message by
    /// [`Self::archive_room_message`].
    fn with_room_archive(
        &self,
        room: &BareJid,
        handle: &mut dyn FnMut(RoomArchiveState) -> Option<ArchivePosition>,
    ) {
        let _ = room;
        handle(RoomArchiveState::Unavailable);
    }

    /// Archives a message of a room. Archiving the same message again, also on another node, has no
    /// effect. `token` is the message's delivery token. This method ends the token when the message
    /// is on disks, or at once if the message cannot be archived.
    fn archive_room_message(
        &self,
        room: &BareJid,
        dedup_id: DedupId,
        message: &ArchivedRoomMessage,
        token: DeliveryToken,
    ) {
        let _ = (room, dedup_id, message);
        token.returned();
    }

    /// The message with this id in a room's archive, as XML in the form in which the occupants got
    /// it; `None`: the archive has no such message.
    fn find_room_message<'a>(
        &'a self,
        room: &'a BareJid,
        id: ArchiveId,
    ) -> ArchiveFuture<'a, Result<Option<Bytes>, StoreError>> {
        let _ = (room, id);
        Box::pin(ready(Ok(None)))
    }

    /// Replaces the content of a message in a room's archive. The message keeps its id and time.
    fn replace_room_message<'a>(
        &'a self,
        room: &'a BareJid,
        id: ArchiveId,
        message: Bytes,
    ) -> ArchiveFuture<'a, Result<(), ChangeError>> {
        let _ = (room, id, message);
        Box::pin(ready(Ok(())))
    }

    /// Reads the position of the last message in a room's archive from the disk, so that new
    /// messages follow it. Must be called when this node becomes the room's home node, because
    /// other nodes may have added or removed messages in the meantime.
    fn take_over_room(&self, room: &BareJid) {
        let _ = room;
    }

    /// Whether the owner of a room has turned its archive on (`true`) or off (`false`); `None`: the
    /// configured default applies.
    fn room_choice(&self, room: &BareJid) -> Option<bool> {
        let _ = room;
        None
    }

    /// Creates the database change that stores whether the owner of a room wants it archived. The
    /// caller applies the change. `None`: this server has no archives.
    fn room_choice_change(&self, room: &BareJid, is_archived: bool) -> Option<DurableChange> {
        let _ = (room, is_archived);
        None
    }

    /// Removes the archive of a closed room, and the owner's setting whether the room is archived.
    fn clear_room<'a>(&'a self, room: &'a BareJid) -> ArchiveFuture<'a, Result<(), ChangeError>> {
        let _ = room;
        Box::pin(ready(Ok(())))
    }

    /// Answers a request for a room's archive. Returns all stanzas for the requester: the archived
    /// messages, then the IQ result. `visibility`: what the requester may see of the senders, as
    /// the room has decided.
    fn answer_room_request<'a>(
        self: Arc<Self>,
        room: &'a BareJid,
        request: &'a Stanza,
        visibility: SenderVisibility,
    ) -> ArchiveFuture<'a, Result<Vec<Stanza>, StanzaError>> {
        let _ = (room, request, visibility);
        Box::pin(ready(Err(StanzaCondition::ServiceUnavailable.into())))
    }

    /// The number of messages that wait to be written to disks.
    fn waiting_count(&self) -> usize {
        0
    }

    /// Waits until all messages that were archived before this call are on disks.
    fn flush(&self) -> ArchiveFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// Removes messages of an account or a room that were archived before the time `before`, in
    /// microseconds since 1970. Returns the number of removed messages. One call may leave some of
    /// them: callers repeat it until it returns 0.
    fn remove_before<'a>(
        self: Arc<Self>,
        owner: &'a BareJid,
        before: u64,
    ) -> ArchiveFuture<'a, Result<usize, ChangeError>> {
        let _ = (owner, before);
        Box::pin(ready(Err(ChangeError::Store(NO_ARCHIVES.into()))))
    }

    /// Counts the messages of each account and room that were archived before the time `before`, in
    /// microseconds since 1970. Messages in the durable tables are not counted: callers count them
    /// by themselves, because every node has these tables. `from` is the first account or room name
    /// to count; empty: all are counted. May be called at any node.
    fn old_messages<'a>(
        &'a self,
        before: u64,
        from: &'a str,
    ) -> ArchiveFuture<'a, Result<OldMessageCounts, StoreError>> {
        let _ = (before, from);
        Box::pin(ready(Ok(OldMessageCounts::default())))
    }

    /// Reads archived messages for a backup: all that are not in the durable tables, which the
    /// backup contains anyway. May be called at any node.
    fn backup_rows(self: Arc<Self>) -> FurtherBackupRows {
        FurtherBackupRows::none()
    }

    /// Exports a page of an account's messages, as XEP-0313 results. `from`: empty for the first
    /// page; for each later page, the value that was returned with the page before. May be called
    /// at any node.
    fn export_messages<'a>(
        &'a self,
        account: &'a BareJid,
        from: &'a [u8],
    ) -> ArchiveFuture<'a, Result<ArchiveExport, StoreError>> {
        let _ = (account, from);
        Box::pin(ready(Ok((Vec::new(), None))))
    }

    /// Stores imported messages, which [`Self::import_message`] has converted to rows. Returns the
    /// rows that this method has not stored, and that the caller must write to the durable tables.
    /// May be called at any node.
    fn store_imported<'a>(
        &'a self,
        account: &'a BareJid,
        rows: Vec<DurableChange>,
    ) -> ArchiveFuture<'a, Result<Vec<DurableChange>, ChangeError>> {
        let _ = account;
        Box::pin(ready(Ok(rows)))
    }

    /// Converts an exported message, which is an XEP-0313 result, to a database row in the archive
    /// of `owner`, an account or a room. `with`: the other party of the conversation, or in a room
    /// the real address of the sender; `None`: the address is taken from the message. `last`: the
    /// position of the message that was converted before, or the default value if this is the first
    /// one. This method replaces it by the position of the new row.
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

/// The archive of one account, which [`MessageArchive::with_account_archive`] passes to its
/// callback while a message is delivered.
pub trait AccountArchive {
    /// Archives a message that the account has exchanged with `with`, if the message's content and
    /// the account's preferences allow it. Returns the id of the message in the archive, or `None`
    /// if the message is not archived.
    ///
    /// `token` is the message's delivery token. This method ends the token when the message is on
    /// disks, or at once if the message is not archived.
    fn add(
        &mut self,
        with: &Jid,
        message: &Stanza,
        dedup_id: DedupId,
        token: DeliveryToken,
    ) -> Option<ArchiveId>;
}

/// Implements the archive traits for a server without archives.
#[derive(Debug, Clone, Copy)]
pub struct NoArchive;

impl MessageArchive for NoArchive {}

impl AccountArchive for NoArchive {
    fn add(&mut self, _: &Jid, _: &Stanza, _: DedupId, token: DeliveryToken) -> Option<ArchiveId> {
        token.returned();
        None
    }
}
