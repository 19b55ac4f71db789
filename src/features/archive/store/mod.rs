//! The archives of accounts and rooms. New messages go to the log, which is replicated between
//! nodes; the durable table `Archive` has older and restored ones. The home node of an account, the
//! one node that makes its changes, gives each message a position: a time in microseconds since
//! 1970.
//!
//! The position is later than those of all earlier messages in the archive. An id consists of the
//! position and the message's deduplication id. `features::archive::routing` sends messages to the
//! home node. An account that is created again after its removal has another incarnation, by which
//! the old messages are told apart from its own.
//!
//! The log (`log`) keeps each archive on three nodes. New messages go to the durable table instead
//! as long as a node of an older version is a member, or if the log fails. Readers merge the
//! messages of both.

mod account_data;
mod backup;
mod deletions;
mod late_messages;
pub mod paging;
pub mod preferences;
mod reader;
pub mod record;
mod retention;
mod rooms;
mod write_queue;
mod writer;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dashmap::{DashMap, DashSet};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::{debug, error, warn};

use crate::cluster::node::NodeId;
use crate::cluster::node_request::NodeRequest;
use crate::features::archive::metrics;
use crate::features::archive::replicated_log::{
    ReceivedRecords, ReplicatedLog, STORE_NAME, TOPIC, refuse_request,
};
use crate::features::archive::store::deletions::DeletionMarks;
use crate::features::archive::store::late_messages::LateMessages;
use crate::features::archive::store::preferences::ArchivePreferences;
use crate::features::archive::store::record::ArchiveRecord;
use crate::features::archive::store::write_queue::{ArchiveWrite, ArchiveWriteQueue};
use crate::router::archive::ArchivePosition;
use crate::router::archive::config::{ArchivePolicy, Config};
use crate::router::archive::content::is_archivable;
use crate::router::archive::id::ArchiveId;
use crate::router::extension::Modules;
use crate::session_manager::contacts::ContactStore;
use crate::session_manager::dedup::DedupId;
use crate::session_manager::delivery_token::DeliveryToken;
use crate::session_manager::offline::OfflineStore;
use crate::session_manager::row_cache::AccountRowCache;
use crate::store::change::{CHANGE_BYTES_MAX, ChangeConfirmation, ChangeError};
use crate::store::engine::StoreError;
use crate::store::row_owners::AccountIncarnation;
use crate::store::{DurableTables, Table};
use crate::util::supervision::{lock, spawn_critical};
use crate::xmpp::jid::{BareJid, Jid};
use crate::xmpp::stanza::Stanza;

/// Number of archives whose [`Tail`] (the state of the archive's end) is kept in memory. If there
/// are more, the tails that were not used recently are removed from memory. This number of them
/// takes about 20 MB (not measured).
const TAILS_MAX: usize = 100_000;

/// A message that is at most this old, in microseconds, may still wait to be written to a disk.
/// Therefore the [`Tail`] of its archive stays in memory.
const RECENT_MICROS: u64 = 600_000_000;

/// Maximum length of [`Tail::own_ids`], the ids of the messages that this node has recently added
/// to an archive. While a message waits to be written to disks, its id is only in this list.
/// Therefore the limit is greater than the usual number of waiting messages of one archive. If the
/// list is full, [`ArchiveStore::recent_ids`] waits for the disks.
const OWN_IDS_MAX: usize = 1_024;

/// Size limit of the cache of [`OwnerSettings`]: the number of accounts and rooms plus the number
/// of their settings, so 50,000 accounts and rooms fit. They take some MB (not measured).
const CACHED_SETTINGS_MAX: usize = 100_000;

/// The maximum size of an archive, in bytes, is `archive.messages_max` times this number. If an
/// archive is larger, its oldest messages are removed, so a few thousand very large messages cannot
/// fill the disks. Unmeasured default: some ten times the size of an encrypted message for several
/// devices.
const MESSAGE_BYTES: usize = 16 << 10;

/// How long a query waits until disks have the latest messages of the archive. While it waits, so
/// do all later requests of the account. Unmeasured default: a disk counts as failing if it takes
/// half of this time for a write.
const STORED_TIME_MAX: Duration = Duration::from_secs(10);

/// Name of the folder in the data directory that contains the files of the log.
const LOG_FOLDER: &str = "archives";

/// The archives of all accounts and rooms.
#[derive(Debug)]
pub struct ArchiveStore {
    config: Config,
    durable: Arc<DurableTables>,
    /// The log; `None`: archives are turned off, or the log could not be opened.
    log: Option<Arc<ReplicatedLog>>,
    /// Why the log could not be opened; `None`: it is open, or archives are turned off.
    log_error: Option<StoreError>,
    /// Whether the log has files on this node although it is not open. They may contain messages of
    /// a chat room that is closed in the meantime. Therefore a deletion mark is written, which
    /// hides these messages when the log is open again.
    has_closed_log: bool,
    /// The channel with the log records that other nodes send; `None`: there is no log, or
    /// [`Self::start_tasks`] has taken the channel.
    received: Mutex<Option<mpsc::Receiver<ReceivedRecords>>>,
    deletions: Arc<DeletionMarks>,
    late_messages: LateMessages,
    /// Cache of the settings of accounts and rooms. The cache stores lists, so the settings of each
    /// account or room are a list with one entry.
    settings: AccountRowCache<OwnerSettings>,
    contacts: Arc<ContactStore>,
    offline: Arc<OfflineStore>,
    tails: DashMap<Box<str>, Arc<Mutex<Tail>>>,
    /// Number of entries in `tails` at which those that were not used recently are removed.
    tails_max: AtomicUsize,
    write_queue: ArchiveWriteQueue,
    /// Accounts and rooms whose archives exceed `archive.messages_max` by more than a tenth, or may
    /// exceed [`ArchiveStore::bytes_max`]. Their oldest messages are about to be removed.
    oversized: DashSet<Box<str>>,
}

/// What is needed to archive a message of an account or a room.
#[derive(Debug, Clone)]
struct OwnerSettings {
    /// The archiving preferences; `None`: the owner has chosen none.
    preferences: Option<ArchivePreferences>,
    /// Distinguishes the account from former ones of the same name. `Ok(None)`: the owner is a
    /// room, the account was removed, or an older version has created it.
    incarnation: Result<Option<AccountIncarnation>, StoreError>,
}

/// State of the end of an archive, behind a lock. Messages are archived in the order in which tasks
/// get this lock.
#[derive(Debug, Default)]
pub struct Tail {
    /// The latest position that this node has assigned or has seen in a replicated message.
    last_position: u64,
    /// The latest position that a home node has assigned to a new message. Clients may have
    /// received the message at this position.
    last_assigned: u64,
    /// Ids of recent messages whose position this node has assigned. Another node may write such a
    /// message to disk for this node, and send it back. By the id, this node recognises the message
    /// as its own.
    own_ids: VecDeque<ArchiveId>,
    /// The sequence number of the latest message in the archive. Messages of accounts get their
    /// numbers when they are written.
    last_number: u64,
    /// Whether `last_position` and `last_number` include the messages in the log. If not, they only
    /// include the durable table, and [`ArchiveStore::read_log_end`] must be called before new
    /// messages are written.
    is_numbered: bool,
    /// The sequence number of the oldest message that is still in the archive.
    first_number: u64,
    /// How many messages, of all archives, the process had queued when it last queued one of this
    /// archive. As soon as that many are on disks, no message of this archive waits. 0: no message
    /// of this archive was queued.
    queued_count: u64,
    /// The size of the messages that this node has written since it last checked the size of the
    /// archive.
    unchecked_bytes: usize,
    /// Where the messages in the durable table begin; `None`: not read yet.
    table_start: Option<TableStart>,
    /// Of messages after this position, this node can tell whether they arrive late: after newer
    /// ones that clients may have received (see `late_messages`). It is the end of the archive at
    /// the time when this node first had the messages of all other nodes. `None`: there was no such
    /// time yet.
    followed_since: Option<u64>,
}

/// The beginning of an archive in the durable table. Pages are read from there on, because it may
/// take long to read past removed messages.
#[derive(Debug, Clone, Copy)]
struct TableStart {
    /// The archive has no message before this position in the durable table.
    position: u64,
    /// `DurableTables::write_count` before `position` was determined. Later writes may have added
    /// earlier messages, for example from a backup.
    write_count: u64,
}

/// Whether a message that another node has stored is in the right place in its archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplicatedPlace {
    /// The message is in the right place, so nothing needs to be done.
    Right,
    /// The message precedes others that clients may have received already, so it is moved to the
    /// end of the archive.
    Late,
    /// This node has archived the same message at another position, because it came again after the
    /// former home node was lost.
    Copy,
}

/// A conversation from the point of view of one party.
#[derive(Debug, Clone, Copy)]
pub struct ArchivedConversation<'a> {
    /// The owner of the archive.
    pub account: &'a BareJid,
    /// The other party.
    pub with: &'a Jid,
}

impl ArchiveStore {
    /// Opens the log in the data directory, and accesses the archives in the durable tables of
    /// `modules`. If archives are turned on, this must be called within a Tokio runtime.
    pub fn new(modules: &Modules, config: Config) -> Self {
        let kept = u64::try_from(config.keep.get().as_micros()).unwrap_or(u64::MAX);
        let deletions = Arc::new(DeletionMarks::new(Arc::clone(&modules.durable), kept));
        let opened = config.enabled.then(|| {
            let (cluster, folder) =
                (Arc::clone(&modules.cluster), modules.data_dir.join(LOG_FOLDER));
            ReplicatedLog::open(cluster, &folder, Arc::<DeletionMarks>::clone(&deletions))
        });
        let (log, received, log_error): (Option<Arc<ReplicatedLog>>, _, _) = match opened {
            Some(Ok((log, received))) => (Some(log), Some(received), None),
            Some(Err(error)) => {
                error!(%error, "cannot open the log of archives: messages in it are missing on this node until it is started again and can open the log; new ones go to the durable table");
                modules.cluster.set_store_writable(STORE_NAME, false);
                (None, None, Some(error))
            }
            None => (None, None, None),
        };
        let has_closed_log = log.is_none() && modules.data_dir.join(LOG_FOLDER).exists();
        Self {
            config,
            durable: Arc::clone(&modules.durable),
            log,
            log_error,
            has_closed_log,
            received: Mutex::new(received),
            deletions,
            late_messages: LateMessages::default(),
            settings: AccountRowCache::new(CACHED_SETTINGS_MAX),
            contacts: Arc::clone(&modules.contacts),
            offline: Arc::clone(&modules.offline),
            tails: DashMap::new(),
            tails_max: AtomicUsize::new(TAILS_MAX),
            write_queue: ArchiveWriteQueue::default(),
            oversized: DashSet::new(),
        }
    }

    /// Starts the tasks that write messages to disks and remove old ones. Called once.
    pub fn start_tasks(self: &Arc<Self>) {
        if !self.is_on() {
            return;
        }
        spawn_critical("archives", Arc::clone(self).write_messages());
        spawn_critical("age of archives", Arc::clone(self).enforce_retention());
        if let Some(log) = &self.log {
            spawn_critical("log of archives", Arc::clone(log).keep_in_sync());
        }
        if let Some(received) = lock(&self.received).take() {
            spawn_critical("received messages", Arc::clone(self).watch_received(received));
        }
        spawn_critical("late messages", Arc::clone(self).order_late_messages());
    }

    /// Handles a request of another node, or returns it if it is not about archives.
    pub fn answer_node_request(&self, request: NodeRequest) -> Option<NodeRequest> {
        if request.topic != TOPIC {
            return Some(request);
        }
        match &self.log {
            Some(log) => log.handle_request(request),
            None => refuse_request(request),
        }
        None
    }

    /// Begins to fetch all messages of another node: see `MessageArchive::start_catch_up`.
    pub fn start_catch_up(&self, node: NodeId) {
        if let Some(log) = &self.log {
            log.start_catch_up(node);
        }
    }

    /// Whether this node has all messages of another one: see `MessageArchive::has_caught_up_with`.
    pub fn has_caught_up_with(&self, node: NodeId) -> bool {
        self.log.as_ref().is_none_or(|log| log.has_caught_up_with(node))
    }

    /// The error of the log if it fails or could not be opened; `None` if it works.
    pub fn store_error(&self) -> Option<StoreError> {
        self.log_error.clone().or_else(|| self.log.as_ref()?.store_error())
    }

    /// Whether messages are archived at all.
    pub fn is_on(&self) -> bool {
        self.config.enabled
    }

    /// Locks the end of an archive while `act` runs. Call this only on a node that assigns or
    /// stores positions in the archive, usually the home node. `act` must not call `with_tail`
    /// again: that would be a deadlock.
    pub fn with_tail<T>(&self, account: &BareJid, act: impl FnOnce(&mut Tail) -> T) -> T {
        let tail = self.tail(account);
        let mut tail = lock(&tail);
        if tail.followed_since.is_none() && tail.is_numbered && self.has_caught_up() {
            tail.followed_since = Some(tail.last_position);
        }
        act(&mut tail)
    }

    /// Archives a message if its content and the preferences of the account allow it, and returns
    /// its id in the archive: see `AccountArchive::add`. `None`: it is not archived.
    pub fn archive_message(
        &self,
        tail: &mut Tail,
        conversation: ArchivedConversation<'_>,
        message: &Stanza,
        (dedup_id, token): (DedupId, DeliveryToken),
    ) -> Option<ArchiveId> {
        if !self.is_on() || !is_archivable(message) {
            token.returned();
            return None;
        }
        let settings = self.settings(conversation.account);
        let preferences = settings.first().and_then(|settings| settings.preferences.as_ref());
        if !self.is_archived(preferences, conversation) {
            token.returned();
            return None;
        }
        let now_millis = self.durable.cluster_time_millis();
        let id = tail.assign_id(self.new_position(now_millis), dedup_id);
        let record = ArchiveRecord {
            // assigned when the message is written
            number: 0,
            archived_millis: now_millis,
            with: conversation.with.as_str().into(),
            message: message.write(),
        };
        let incarnation = settings.first().and_then(OwnerSettings::incarnation_tag);
        let write =
            ArchiveWrite { owner: conversation.account.clone(), id, record, incarnation, token };
        self.enqueue(tail, write).then_some(id)
    }

    /// Queues a message to be written. Returns `false` if the message is too large or the queue is
    /// full.
    fn enqueue(&self, tail: &mut Tail, write: ArchiveWrite) -> bool {
        let id = write.id;
        let queued = match write.bytes() > CHANGE_BYTES_MAX {
            true => Err(Box::new(write)),
            false => self.write_queue.enqueue(write),
        };
        match queued {
            Ok(queued_count) => {
                tail.queued_count = queued_count;
                tail.remember_own_id(id);
                true
            }
            Err(write) => {
                metrics::ARCHIVE_REFUSED.add(1);
                write.token.returned();
                false
            }
        }
    }

    /// The maximum size of the archive of an account or a room, in bytes.
    fn bytes_max(&self) -> usize {
        self.config.messages_max.saturating_mul(MESSAGE_BYTES)
    }

    /// The number of messages that wait to be written to disks.
    pub fn waiting_count(&self) -> usize {
        self.write_queue.waiting_count()
    }

    /// Waits until all messages queued so far are on disks.
    pub async fn flush(&self) {
        self.write_queue.flush().await;
    }

    /// Waits until this node can read the whole archive: until the messages that are queued on this
    /// node are on disks, and other nodes have sent those that only they have. Gives up waiting for
    /// disks after `STORED_TIME_MAX`.
    pub async fn wait_until_complete(&self, owner: &BareJid) {
        self.offline.wait_for_sync().await;
        if timeout(STORED_TIME_MAX, self.wait_until_stored(owner)).await.is_err() {
            // they follow those on disks, so a later query returns them
            debug!(%owner, "an archive is read without its latest messages: no disk has them yet");
        }
        self.fetch_missing(owner).await;
    }

    /// Waits until the messages of an archive that are queued so far are on disks. Then fetches
    /// those that are only in the logs of other nodes.
    async fn complete(&self, owner: &BareJid) {
        self.wait_until_stored(owner).await;
        self.fetch_missing(owner).await;
    }

    async fn wait_until_stored(&self, owner: &BareJid) {
        // on a busy node, messages of other archives are always queued
        let tail = self.tails.get(owner.as_str()).map(|tail| Arc::clone(&tail));
        let queued_count = tail.map_or(0, |tail| lock(&tail).queued_count);
        self.write_queue.wait_until_stored(queued_count).await;
    }

    /// Fetches those messages of an archive that are only in the logs of other nodes.
    async fn fetch_missing(&self, owner: &BareJid) {
        if let Some(log) = &self.log
            && !log.complete(owner.as_str()).await
        {
            debug!(%owner, "another node has not sent its part of an archive");
        }
    }

    /// The earliest position of a new message: the present time, or directly after the newest
    /// message in the log if that is later. `now_millis`: the present time in milliseconds since
    /// 1970.
    fn new_position(&self, now_millis: u64) -> u64 {
        let last = self.log.as_ref().map_or(0, |log| log.last_micros());
        now_millis.saturating_mul(1_000).max(last + 1)
    }

    /// Whether this node has all messages that other nodes have archived.
    fn has_caught_up(&self) -> bool {
        self.durable.has_caught_up() && self.log.as_ref().is_none_or(|log| log.has_caught_up())
    }

    /// The archiving preferences of an account, or the configured default if it has chosen none.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn preferences(&self, account: &BareJid) -> Result<ArchivePreferences, StoreError> {
        Ok(self
            .stored_preferences(account)?
            .unwrap_or_else(|| ArchivePreferences::of(self.config.default)))
    }

    fn stored_preferences(
        &self,
        account: &BareJid,
    ) -> Result<Option<ArchivePreferences>, StoreError> {
        let row = self.durable.get(Table::Archive, account.as_str().as_bytes())?;
        Ok(row.and_then(|row| postcard::from_bytes(&row).ok()))
    }

    /// The settings of an account or a room, from a cache; the list has one entry. They are read
    /// again when the account or its preferences have changed, a failed store is open again, or a
    /// damaged row was replaced. While the preferences cannot be read, all messages are archived.
    fn settings(&self, owner: &BareJid) -> Arc<[OwnerSettings]> {
        let changes = self.durable.write_count_of_owner(Table::Archive, owner.as_str());
        self.settings.get_or_read(owner.as_str(), changes, || {
            let preferences = self.stored_preferences(owner).unwrap_or_else(|error| {
                warn!(%owner, %error, "cannot read archiving preferences: archiving all messages");
                Some(ArchivePreferences::of(ArchivePolicy::Always))
            });
            let incarnation = self.durable.incarnation(owner.as_str());
            Ok(vec![OwnerSettings { preferences, incarnation }])
        })
    }

    /// Returns what distinguishes an account from former ones of the same name. `None`: the owner
    /// is a room, the account was removed, or an older version has created it.
    fn incarnation(&self, owner: &BareJid) -> Result<Option<AccountIncarnation>, StoreError> {
        match self.settings(owner).first() {
            Some(settings) => settings.incarnation.clone(),
            None => self.durable.incarnation(owner.as_str()),
        }
    }

    /// Sets the archiving preferences of an account.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn set_preferences(
        &self,
        account: &BareJid,
        preferences: &ArchivePreferences,
    ) -> Result<ChangeConfirmation, ChangeError> {
        self.durable.change([preferences.to_change(account)]).await
    }

    /// Whether messages of a conversation are archived. `preferences`: what the account has chosen;
    /// `None`: the configured default applies.
    fn is_archived(
        &self,
        preferences: Option<&ArchivePreferences>,
        conversation: ArchivedConversation<'_>,
    ) -> bool {
        let is_contact = || {
            let contact = self.contacts.contact(conversation.account, &conversation.with.bare());
            contact.is_ok_and(|contact| {
                contact.item.is_some() || contact.is_subscriber() || contact.is_subscribed_to()
            })
        };
        match preferences {
            Some(preferences) => preferences.allows(conversation.with, is_contact),
            None => {
                ArchivePreferences::of(self.config.default).allows(conversation.with, is_contact)
            }
        }
    }

    fn tail(&self, account: &BareJid) -> Arc<Mutex<Tail>> {
        if let Some(tail) = self.tails.get(account.as_str()) {
            return Arc::clone(&tail);
        }
        if self.tails.len() >= self.tails_max.load(Ordering::Relaxed) {
            let now = self.durable.cluster_time_millis().saturating_mul(1_000);
            self.tails.retain(|_, tail| {
                Arc::strong_count(tail) > 1
                    || lock(tail).last_position.saturating_add(RECENT_MICROS) > now
            });
            // if most of them are in use, the next archive must not search all again
            let tails_max = TAILS_MAX.max(self.tails.len() + TAILS_MAX / 2);
            self.tails_max.store(tails_max, Ordering::Relaxed);
        }
        let read = self.read_tail(account).unwrap_or_else(|error| {
            warn!(%error, "cannot read an archive: continuing at the position of the current time");
            Tail::default()
        });
        let new = || Arc::new(Mutex::new(read));
        Arc::clone(&self.tails.entry(account.as_str().into()).or_insert_with(new))
    }
}

impl OwnerSettings {
    /// A number that distinguishes the account from former ones of the same name
    /// (`AccountIncarnation::tag`); 0: the owner has no such number, for example because it is a
    /// room. `None`: the number cannot be read.
    fn incarnation_tag(&self) -> Option<u32> {
        let incarnation = self.incarnation.as_ref().ok()?;
        Some(incarnation.map_or(0, AccountIncarnation::tag))
    }
}

impl Tail {
    /// The position of the next message: after all others, even if the clock has gone back.
    fn next_position(&self, now: u64) -> ArchivePosition {
        ArchivePosition {
            micros: now.max(self.last_position.saturating_add(1)),
            number: self.last_number + 1,
        }
    }

    /// Assigns the next number to a message.
    fn assign_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Records that the archive has a message at this position, so that new messages come after it.
    fn advance_to(&mut self, position: ArchivePosition) {
        self.last_position = self.last_position.max(position.micros);
        self.last_assigned = self.last_assigned.max(position.micros);
        self.last_number = self.last_number.max(position.number);
    }

    /// Remembers a message whose position this node has assigned, so that this node recognises the
    /// message as its own if another node sends it back.
    fn remember_own_id(&mut self, id: ArchiveId) {
        let is_old = |first: &ArchiveId| first.micros.saturating_add(RECENT_MICROS) < id.micros;
        while self.own_ids.len() >= OWN_IDS_MAX || self.own_ids.front().is_some_and(is_old) {
            self.own_ids.pop_front();
        }
        self.own_ids.push_back(id);
    }

    /// Records a message that another node has stored, and returns whether it is in the right place
    /// in the archive.
    fn note_replicated(&mut self, id: ArchiveId) -> ReplicatedPlace {
        self.last_position = self.last_position.max(id.micros);
        if self.own_ids.contains(&id) {
            return ReplicatedPlace::Right;
        }
        let is_copy = self.own_ids.iter().any(|own| own.dedup_id == id.dedup_id);
        let is_late = id.micros <= self.last_assigned
            && self.followed_since.is_some_and(|floor| floor < id.micros);
        self.last_assigned = self.last_assigned.max(id.micros);
        match (is_late, is_copy) {
            (true, _) => ReplicatedPlace::Late,
            (false, true) => ReplicatedPlace::Copy,
            (false, false) => ReplicatedPlace::Right,
        }
    }

    /// Assigns the next position to a message, and returns its id. The position is `now` or later.
    fn assign_id(&mut self, now: u64, dedup_id: DedupId) -> ArchiveId {
        let ArchivePosition { micros, .. } = self.next_position(now);
        self.advance_to(ArchivePosition { micros, number: self.last_number });
        ArchiveId { micros, dedup_id }
    }

    fn count(&self) -> usize {
        let count = (self.last_number + 1).saturating_sub(self.first_number);
        usize::try_from(count).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_increase_even_if_the_clock_goes_back() {
        let mut tail = Tail::default();
        let positions = [1_000, 1_000, 5, 1_001, 2_000].map(|now| tail.assign_id(now, 7).micros);
        assert_eq!(positions, [1_000, 1_001, 1_002, 1_003, 2_000]);
        let numbers = [(); 5].map(|()| tail.assign_number());
        assert_eq!((numbers, tail.count()), ([1, 2, 3, 4, 5], 6));
        tail.first_number = 5;
        assert_eq!(tail.count(), 1);
    }

    #[test]
    fn copy_of_an_own_message_is_noticed_before_archives_were_compared() {
        let id = |micros, dedup_id| ArchiveId { micros, dedup_id };
        // this node has become the home node a moment ago, and has not compared its archives yet
        let mut tail = Tail::default();
        tail.remember_own_id(id(20, 7));
        assert_eq!(tail.note_replicated(id(10, 7)), ReplicatedPlace::Copy);
        for other in [id(11, 8), id(20, 7)] {
            assert_eq!(tail.note_replicated(other), ReplicatedPlace::Right);
        }
    }

    #[test]
    fn replicated_message_is_late_after_a_newer_one_unless_own() {
        let id = |micros| ArchiveId { micros, dedup_id: 7 };
        let mut tail = Tail { followed_since: Some(10), ..Tail::default() };
        let is_late = |tail: &mut Tail, id| tail.note_replicated(id) == ReplicatedPlace::Late;
        assert!(!is_late(&mut tail, id(20)) && !is_late(&mut tail, id(30)), "in order");
        assert!(is_late(&mut tail, id(25)) && is_late(&mut tail, id(30)));
        assert!(!is_late(&mut tail, id(10)), "it is older than what this node remembers");
        let own = tail.assign_id(40, 7);
        tail.remember_own_id(own);
        assert!(!is_late(&mut tail, own), "another node has written it for this one");
        assert!(is_late(&mut tail, id(35)));
        for offset in 0..=OWN_IDS_MAX as u64 {
            tail.remember_own_id(id(100 + offset));
        }
        assert_eq!(tail.own_ids.len(), OWN_IDS_MAX);
        tail.remember_own_id(id(RECENT_MICROS * 2));
        assert_eq!(tail.own_ids, [id(RECENT_MICROS * 2)]);
    }
}
