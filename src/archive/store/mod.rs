//! The message archives of accounts and rooms. The account or room is called the archive's owner.
//!
//! `storage` has the messages; this module decides what is added to them.
//!
//! Each account has one home node, which makes all changes to it. `archive::routing`
//! sends messages to that node. The home node gives each message a position: a time in microseconds
//! since 1970 that is later than all earlier positions in the archive. A message's id consists of
//! the time at which it was sent there and its deduplication id. Both stay the same if a node sends
//! the message again, so every home node gives it the same id, whatever its clock shows. That time is usually also its
//! position; if not, the record has the id (`ArchiveRecord::known_id`). Devices sort by it, so it never
//! goes back from one message of a sender to the next (`sender_times`). The tail
//! of an archive (`Tail`) is the in-memory state needed to append to it.
//!
//! Until all nodes agree on the members, a home node asks the others before it reads an archive,
//! because a former home node may have confirmed records alone. That node first sends the records
//! that it has yet to write, or stores them in the database, unless 16 MiB wait for its disks. If
//! two home nodes have archived a message, the first copy stays. A node that may lack messages
//! refuses a page with a gap.

mod account_data;
pub(super) mod displaced_runs;
pub(super) mod erasure_listener;
pub mod imported_ids;
pub(super) mod last_pages;
pub(super) mod late_messages;
mod message_removal;
mod occupants;
mod online_accounts;
pub mod overlaps;
pub mod paging;
mod period_reader;
mod reader;
pub mod record;
mod retention;
pub(super) mod retractions;
mod rooms;
mod sender_times;
mod separations;
pub(super) mod sequence;
pub(super) mod storage;
pub(crate) mod stored_separations;
mod time_spans;
mod versions;
mod write_queue;
mod writer;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dashmap::{DashMap, DashSet};
use jabiru_accounts::contacts::ContactStore;
use jabiru_accounts::row_cache::AccountRowCache;
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_router::archive::ArchivePosition;
use jabiru_router::archive::config::Config;
use jabiru_router::archive::content::is_archivable;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::period::Coverage;
use jabiru_router::archive::preferences::{ArchivePreferences, PREFERENCES};
use jabiru_router::extension::Modules;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::offline::OfflineStore;
use jabiru_session_manager::per_domain::PerDomain;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeConfirmation, ChangeError};
use jabiru_store::copies::absent_nodes;
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::VALUE_BYTES_MAX;
use jabiru_store::table::row_owners::AccountIncarnation;
use jabiru_util::debug;
use jabiru_util::supervision::{spawn, spawn_critical};
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::metrics;
use crate::store::last_pages::LastPages;
use crate::store::late_messages::LateMessages;
use crate::store::occupants::OccupantRule;
use crate::store::record::{ArchiveRecord, RESENT_MICROS_MAX, message_time};
use crate::store::sender_times::SenderTimes;
use crate::store::sequence::{HANDOVER_MICROS_MAX, may_lack_messages};
use crate::store::storage::ArchiveStorage;
use crate::store::write_queue::{ArchiveWrite, ArchiveWriteQueue};

/// Number of archives whose [`Tail`] is cached in memory. When the cache reaches this size, tails
/// that were not used recently are evicted. This many tails take about 20 MB (not measured).
const TAILS_MAX: usize = 100_000;

/// Age up to which a message counts as recent, in microseconds. A recent message may not have been
/// written to disk yet, so the [`Tail`] of its archive is not evicted from memory.
const RECENT_MICROS: u64 = 600_000_000;

/// Maximum length of [`Tail::own_ids`], the list of ids that this node has recently assigned in an
/// archive.
///
/// Until a message is on disk, its id can be found only in that list. The limit is therefore chosen
/// above the usual number of unwritten messages. If the list is full, it may have dropped the id of
/// an unwritten message. [`ArchiveStore::recent_ids`] then waits for pending writes before it reads
/// the disk.
const OWN_IDS_MAX: usize = 1_024;

/// Capacity of the cache of [`OwnerSettings`], in items. The cache counts a key and its value as
/// two items, so it holds the settings of 50,000 accounts or rooms. A full cache takes a few MB
/// (not measured).
const CACHED_SETTINGS_MAX: usize = 100_000;

/// Average size that an archive allows per message, in bytes. This is an unmeasured default, about
/// ten times the size of a message encrypted for several devices.
///
/// An archive's size limit is this size times `archive.messages_max`. Above the limit, the oldest
/// messages are removed, so that a few thousand very large messages cannot fill the disks.
const MESSAGE_BYTES: usize = 16 << 10;

/// Maximum time that a query waits for the archive's latest messages to be written to disk. All
/// later requests of the account wait behind the query. This is an unmeasured default, twice as
/// long as a write may take before the disk counts as failing.
const STORED_TIME_MAX: Duration = Duration::from_secs(10);

/// How far a message's time may move its place ahead of cluster time, in microseconds. Beyond that, a
/// clock is wrong. This is an unmeasured default.
const SENT_AHEAD_MICROS_MAX: u64 = 1_000_000;

/// The archives of all accounts and rooms.
#[derive(Debug)]
pub struct ArchiveStore {
    config: Config,
    by_domain: PerDomain<Config>,
    durable: Arc<DurableTables>,
    pub(super) storage: Arc<ArchiveStorage>,
    late_messages: LateMessages,
    pub(super) last_pages: Mutex<LastPages>,
    /// Cache of the settings of accounts and rooms. `AccountRowCache` holds a list for each owner;
    /// here each list has one entry.
    settings: AccountRowCache<OwnerSettings>,
    contacts: Arc<ContactStore>,
    offline: Arc<OfflineStore>,
    occupants: OccupantRule,
    tails: DashMap<Box<str>, Arc<Mutex<Tail>>, DefaultHashBuilder>,
    /// When `tails` has this many entries, the entries that were not used recently are removed.
    tails_max: AtomicUsize,
    pub(super) write_queue: ArchiveWriteQueue,
    /// Accounts and rooms whose archives exceed `archive.messages_max` by more than a tenth, or may
    /// exceed [`ArchiveStore::bytes_max`]. Their oldest messages are about to be removed.
    oversized: DashSet<Box<str>>,
}

/// The data about an account or a room that is needed to archive its messages.
#[derive(Debug, Clone)]
pub(super) struct OwnerSettings {
    /// The archiving preferences, or `None` if the owner has not set any.
    preferences: Option<ArchivePreferences>,
    /// The number that distinguishes the account from former accounts of the same name
    /// ([`AccountIncarnation::tag`]), or 0 if the owner has none.
    incarnation: u32,
}

/// The in-memory state needed to append to an archive. It is protected by a lock, and messages are
/// archived in the order in which tasks acquire that lock.
#[derive(Debug, Default)]
pub struct Tail {
    /// The latest position that this node has assigned or has seen in a replicated message.
    last_position: u64,
    /// The latest position that this node has assigned.
    last_assigned: u64,
    /// When this node has last noted a displaced message, in milliseconds since 1970.
    run_noted_millis: u64,
    /// The ids, as clients know them, of the messages that this node has recently added.
    own_ids: VecDeque<ArchiveId>,
    /// Those of them whose messages came as repetitions. The original may still be on its way.
    resent_ids: VecDeque<ArchiveId>,
    senders: SenderTimes,
    /// The latest sequence number assigned in this archive. An archive's messages are numbered
    /// consecutively, so that this node can count them without reading them. A message that waits
    /// in the write queue may have no number yet.
    last_number: u64,
    /// Whether `last_position` and `last_number` have been read from the disk. If not,
    /// [`ArchiveStore::read_end`] must be called before new messages are written.
    is_numbered: bool,
    /// The sequence number of the oldest message that is still in the archive.
    first_number: u64,
    /// The number that the write queue gave to this archive's latest message, or 0 if none was
    /// queued. The queue counts the messages of all archives from 1. Readers of this archive wait
    /// until the messages up to this number are on disk.
    queued_count: u64,
    /// The size of the messages that this node has written since it last checked the size of the
    /// archive.
    unchecked_bytes: usize,
}

/// What identifies a message on its way to an archive. The time and the deduplication id stay the
/// same if the message is sent to another home node, which can therefore give it the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageOrigin {
    /// The message's deduplication id for this archive.
    pub dedup_id: DedupId,
    /// When the message was first sent to a home node, in microseconds since 1970.
    pub sent_micros: u64,
    /// Whether another home node may have got the message before.
    pub is_repeated: bool,
}

/// The two addresses of a conversation: the owner of an archive, and the other party.
#[derive(Debug, Clone, Copy)]
pub struct ArchivedConversation<'a> {
    /// The owner of the archive.
    pub account: &'a BareJid,
    /// The result of [`ArchiveStore::settings`] for the owner.
    pub(super) settings: &'a [OwnerSettings],
    /// The other party.
    pub with: &'a Jid,
}

impl ArchiveStore {
    /// Creates the store, and opens the log in the data directory if archives are turned on. In
    /// that case, it must be called within a Tokio runtime.
    pub fn new(modules: &Modules, config: Config) -> Self {
        let (storage, received) = ArchiveStorage::open(modules, config.enabled);
        Self {
            config,
            by_domain: modules.per_domain().clone(),
            durable: Arc::clone(&modules.durable),
            storage,
            late_messages: LateMessages::new(received),
            last_pages: Mutex::default(),
            settings: AccountRowCache::new(CACHED_SETTINGS_MAX),
            contacts: Arc::clone(&modules.contacts),
            offline: Arc::clone(&modules.offline),
            occupants: OccupantRule::new(modules),
            tails: DashMap::default(),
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
        if let Some(log) = self.storage.log() {
            log.set_unsent(Arc::<Self>::downgrade(self));
            spawn_critical("log of archives", Arc::clone(log).keep_in_sync());
            spawn_critical("rows of archives", Arc::clone(&self.storage).move_all_rows());
            spawn_critical("erasure of archives", Arc::clone(&self.storage).erase_regularly());
            spawn_critical("age of archives", Arc::clone(self).enforce_retention());
        }
        if let Some(accounts) = self.durable.watch_accounts_at_home() {
            spawn_critical(
                "archives of online accounts",
                Arc::clone(self).prepare_archives(accounts),
            );
        }
        spawn_critical("received messages", Arc::clone(self).watch_received());
        spawn_critical("late messages", Arc::clone(self).check_late_messages());
        spawn_critical("members for archives", Arc::clone(self).watch_members());
        spawn_critical("separations of nodes", Arc::clone(self).keep_separations());
    }

    /// Whether messages are archived at all.
    pub fn is_on(&self) -> bool {
        self.config.enabled
    }

    /// The section `[archive]` as it holds for an account or a room.
    pub fn config_of(&self, owner: &str) -> &Config {
        self.by_domain.of_address(owner)
    }

    /// Whether the domain of an account or a room has archives.
    pub fn is_on_for(&self, owner: &BareJid) -> bool {
        self.is_on() && self.by_domain.get(owner.domain()).enabled
    }

    /// Runs `act` with the archive's tail locked. Call this only on a node that adds messages to
    /// the archive, usually the home node. `act` must not call `with_tail` again, or it will
    /// deadlock.
    pub fn with_tail<T>(&self, account: &BareJid, act: impl FnOnce(&mut Tail) -> T) -> T {
        let tail = self.tail(account);
        act(&mut tail.lock())
    }

    /// Archives a message if its content and the account's preferences allow it. Returns the message's
    /// id in the archive, or `None` if it is not archived.
    ///
    /// `token` ends when the message is on disk, or at once if the message is not archived.
    pub fn archive_message(
        &self,
        tail: &mut Tail,
        conversation: ArchivedConversation<'_>,
        message: &Stanza,
        origin: MessageOrigin,
        token: DeliveryToken,
    ) -> Option<ArchiveId> {
        if !self.takes(conversation, message) {
            token.returned();
            return None;
        }
        if let Some(id) = tail.id_of_copy(origin) {
            tail.note_repetition(message, id);
            let stored = self.write_queue.wait_until_stored(tail.queued_count);
            spawn(async move {
                stored.await;
                token.returned();
            });
            return Some(id);
        }
        let now_millis = self.durable.cluster_time_millis();
        let now = now_millis.saturating_mul(1_000);
        let mut sent = origin.sent_micros;
        if let Some(from) = &message.from {
            sent = tail.senders.in_order(from, sent);
        }
        // a clock that is ahead moves neither a place nor the ids of later messages
        let plausible = Some(sent)
            .filter(|sent| (1..=now.saturating_add(SENT_AHEAD_MICROS_MAX)).contains(sent));
        // a former home node may have given later places, and a separation covers no older ones
        let is_placed_now = origin.is_repeated
            || plausible.is_none_or(|sent| (sent + HANDOVER_MICROS_MAX) / 1_000 < now_millis);
        let earliest = self.new_position(if is_placed_now { now_millis } else { 0 });
        let id = tail.assign_id(earliest.max(plausible.unwrap_or(0)), origin.dedup_id);
        let micros = time_in_id(plausible.unwrap_or(origin.sent_micros), id.micros, now);
        let known_id = ArchiveId { micros, ..id };
        let mut record = ArchiveRecord {
            // assigned when the message is written
            number: 0,
            archived_millis: message_time(id.micros, now_millis) / 1_000,
            with: conversation.with.as_str().into(),
            message: message.write(),
            imported_id: None,
        };
        if known_id != id {
            record.set_known_id(known_id, origin.is_repeated);
        }
        let incarnation = conversation.settings.first().map_or(0, |settings| settings.incarnation);
        let write =
            ArchiveWrite { owner: conversation.account.clone(), id, record, incarnation, token };
        let is_queued = self.enqueue(tail, known_id, write);
        if is_queued && origin.is_repeated {
            tail.resent_ids.push_back(known_id);
            tail.note_repetition(message, known_id);
        }
        is_queued.then_some(known_id)
    }

    /// Whether the configuration and the account's preferences let its archive take a message.
    pub(super) fn takes(&self, conversation: ArchivedConversation<'_>, message: &Stanza) -> bool {
        let preferences = conversation.settings.first().and_then(|it| it.preferences.as_ref());
        self.is_on_for(conversation.account)
            && is_archivable(message)
            && self.is_archived(preferences, conversation)
    }

    /// Queues a message to be written. Returns `false` if the message is too large.
    fn enqueue(&self, tail: &mut Tail, known_id: ArchiveId, write: ArchiveWrite) -> bool {
        if write.bytes() > VALUE_BYTES_MAX {
            metrics::ARCHIVE_REFUSED.add(1);
            write.token.returned();
            return false;
        }
        let millis = write.record.archived_millis;
        if message_time(write.id.micros, millis) != write.id.micros
            && millis.abs_diff(tail.run_noted_millis) >= displaced_runs::CHECK_MILLIS
        {
            tail.run_noted_millis = millis;
            displaced_runs::note(&self.durable, write.owner.clone(), write.id);
        }
        tail.queued_count = self.write_queue.enqueue(write);
        tail.remember_own_id(known_id);
        true
    }

    /// The maximum size of the archive of an account or a room, in bytes.
    fn bytes_max(&self, owner: &str) -> usize {
        self.config_of(owner).messages_max.saturating_mul(MESSAGE_BYTES)
    }

    /// The number of messages that wait to be written to disk.
    pub fn waiting_count(&self) -> usize {
        self.write_queue.waiting_count()
    }

    /// Waits until every message queued so far is stored.
    pub async fn flush(&self) {
        self.write_queue.flush().await;
    }

    /// Waits until this node can read all messages of an archive. The wait for queued messages has
    /// a time limit, so the latest ones may still be missing afterwards. Returns `false` if
    /// nodes that cannot be asked may have acknowledged messages that this one lacks.
    ///
    /// # Errors
    /// An error of type `wait` if a read would have a gap.
    pub async fn wait_until_complete(&self, owner: &BareJid) -> Result<bool, StanzaError> {
        let is_complete = self.gather(owner, false).await?.is_whole();
        if let Some(log) = self.storage.log() {
            let text = "a part of the archive is lost, or is on a server that cannot be reached";
            let checked = log.check_not_missing(owner.as_str()).await;
            checked.map_err(|error| StanzaError::from(error).with_text(text))?;
        }
        let cluster = self.durable.cluster();
        let (others, absent) = (cluster.members().others().count(), absent_nodes(cluster).len());
        Ok(is_complete && !may_lack_messages(others, absent))
    }

    /// Like [`Self::wait_until_complete`], but returns how much this node has. For `allows_absent`, see
    /// [`ArchiveStorage::gather`].
    async fn gather(&self, owner: &BareJid, allows_absent: bool) -> Result<Coverage, StoreError> {
        self.offline.wait_for_sync().await;
        if timeout(STORED_TIME_MAX, self.wait_until_stored(owner.as_str())).await.is_err() {
            // they follow those on disks, so a later query returns them
            debug!(%owner, "an archive is read without its latest messages: no disk has them yet");
        }
        let coverage = self.storage.gather(owner.as_str(), allows_absent).await?;
        self.check_received(owner.as_str()).await?;
        Ok(coverage)
    }

    /// Like [`Self::wait_until_complete`], without a time limit.
    async fn complete(&self, owner: &BareJid) -> Result<(), StoreError> {
        self.wait_until_stored(owner.as_str()).await;
        self.storage.complete(owner.as_str()).await.map(drop)
    }

    async fn wait_until_stored(&self, owner: &str) {
        // on a busy node, messages of other archives are always queued
        self.write_queue.wait_until_stored(self.queued_count(owner)).await;
    }

    /// See [`Tail::queued_count`].
    fn queued_count(&self, owner: &str) -> u64 {
        let tail = self.tails.get(owner).map(|tail| Arc::clone(&tail));
        tail.map_or(0, |tail| tail.lock().queued_count)
    }

    /// Returns a lower bound for the position of a new message. This is the current time, or one
    /// microsecond after the newest message in this node's whole log, whichever is later.
    /// `now_millis` is the current time in milliseconds since 1970.
    fn new_position(&self, now_millis: u64) -> u64 {
        let last = self.storage.log().map_or(0, |log| log.last_micros());
        now_millis.saturating_mul(1_000).max(last + 1)
    }

    /// The current cluster time in microseconds since 1970.
    fn now_micros(&self) -> u64 {
        self.durable.cluster_time_millis().saturating_mul(1_000)
    }

    /// Whether this node has all messages that other nodes have archived.
    fn has_caught_up(&self) -> bool {
        self.durable.has_caught_up() && self.storage.log().is_none_or(|log| log.has_caught_up())
    }

    /// The archiving preferences of an account, or the configured default if it has chosen none.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn preferences(&self, account: &BareJid) -> Result<ArchivePreferences, StoreError> {
        let stored = self.durable.load(account.as_str()).await?.get(&PREFERENCES, &())?;
        Ok(stored
            .unwrap_or_else(|| ArchivePreferences::of(self.config_of(account.as_str()).default)))
    }

    /// Returns the cached settings of an account or a room: its archiving preferences and its
    /// incarnation. The result is a list because the cache stores lists, but it has just one entry.
    ///
    /// The settings are read again when:
    /// - the account or its preferences change;
    /// - the database is reopened after a failure;
    /// - a damaged row is replaced.
    pub(super) fn settings(&self, owner: &BareJid) -> Result<Arc<[OwnerSettings]>, StoreError> {
        let rows = self.durable.loaded(owner.as_str())?;
        self.settings.get(owner.as_str(), rows.write_count(&PREFERENCES), || {
            let preferences = rows.get(&PREFERENCES, &())?;
            let incarnation = rows.incarnation()?.map_or(0, AccountIncarnation::tag);
            Ok(vec![OwnerSettings { preferences, incarnation }])
        })
    }

    /// Like [`Self::settings`], but reads nothing while archives are off.
    pub(super) fn settings_if_on(
        &self,
        owner: &BareJid,
    ) -> Result<Arc<[OwnerSettings]>, StoreError> {
        if self.is_on() { self.settings(owner) } else { Ok(Arc::default()) }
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
        self.durable.change([PREFERENCES.put(account.as_str(), &(), preferences)]).await
    }

    /// Whether the account's `preferences` allow archiving the messages of `conversation`. If
    /// `preferences` is `None`, the configured default applies.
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
                let default = self.config_of(conversation.account.as_str()).default;
                ArchivePreferences::of(default).allows(conversation.with, is_contact)
            }
        }
    }

    /// The tail of an account's archive, for a caller that locks it itself and then adds a message.
    ///
    /// [`Self::new_position`] leaves out the records that are far in the future. But a client that knows
    /// such a message asks only for those behind it, so the tail must then know where its archive ends.
    /// This is checked for each message, because cluster time can go back after the tail was created.
    pub(super) fn tail_for_message(&self, account: &BareJid) -> Arc<Mutex<Tail>> {
        let tail = self.tail(account);
        let has_future_records = self.storage.log().is_some_and(|log| log.has_future_records());
        if has_future_records && !tail.lock().is_numbered {
            self.continue_numbers(account);
        }
        tail
    }

    /// The tail of an archive, which is created if this node has none in memory.
    fn tail(&self, account: &BareJid) -> Arc<Mutex<Tail>> {
        if let Some(tail) = self.tails.get(account.as_str()) {
            return Arc::clone(&tail);
        }
        if self.tails.len() >= self.tails_max.load(Ordering::Relaxed) {
            let now = self.now_micros();
            self.tails.retain(|_, tail| {
                Arc::strong_count(tail) > 1
                    || tail.lock().last_position.saturating_add(RECENT_MICROS) > now
            });
            // if most of them are in use, the next archive must not search all again
            let tails_max = TAILS_MAX.max(self.tails.len() + TAILS_MAX / 2);
            self.tails_max.store(tails_max, Ordering::Relaxed);
        }
        Arc::clone(&self.tails.entry(account.as_str().into()).or_default())
    }
}

impl Tail {
    /// Returns the position for the next message. It is after all earlier positions, even if the
    /// clock has gone back.
    fn next_position(&self, now: u64) -> ArchivePosition {
        ArchivePosition {
            micros: now.max(self.last_position.saturating_add(1)),
            number: self.last_number + 1,
        }
    }

    /// Assigns and returns the archive's next sequence number. These numbers count its messages.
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

    /// Adds the id of a message that this node has archived to `own_ids`, and drops old ids.
    fn remember_own_id(&mut self, id: ArchiveId) {
        let is_old = |first: &ArchiveId| first.micros.saturating_add(RECENT_MICROS) < id.micros;
        while self.own_ids.len() >= OWN_IDS_MAX || self.own_ids.front().is_some_and(is_old) {
            let oldest = self.own_ids.pop_front();
            self.resent_ids.pop_front_if(|resent| Some(*resent) == oldest);
        }
        self.own_ids.push_back(id);
    }

    /// The id that this node has recently given to another copy of a message. Copies can wait at
    /// the same time and on different nodes, and then arrive in any order.
    fn id_of_copy(&self, origin: MessageOrigin) -> Option<ArchiveId> {
        let ids = if origin.is_repeated { &self.own_ids } else { &self.resent_ids };
        ids.iter().copied().find(|id| id.dedup_id() == origin.dedup_id)
    }

    /// Notes that a message has come again, and has the id `id`.
    pub(super) fn note_repetition(&mut self, message: &Stanza, id: ArchiveId) {
        if let Some(from) = &message.from {
            self.senders.note(from, id.micros);
        }
    }

    /// Updates the tail for a message that has arrived from another node. Returns the latest
    /// position that this node has assigned.
    fn note_replicated(&mut self, id: ArchiveId) -> u64 {
        self.last_position = self.last_position.max(id.micros);
        // the next message must not repeat the number of this one
        self.is_numbered = false;
        self.last_assigned
    }

    /// Assigns the next position to a message, and returns its id. The position is `now` or later.
    fn assign_id(&mut self, now: u64, dedup_id: DedupId) -> ArchiveId {
        let ArchivePosition { micros, .. } = self.next_position(now);
        self.advance_to(ArchivePosition { micros, number: self.last_number });
        ArchiveId::new(micros, dedup_id)
    }

    fn count(&self) -> usize {
        let count = (self.last_number + 1).saturating_sub(self.first_number);
        usize::try_from(count).unwrap_or(usize::MAX)
    }
}

/// The time in the id of a message with the position `place`. It is `sent` whenever the message can be found
/// by that, because another home node may have another place and another time. `sent` is 0 if it is unknown.
fn time_in_id(sent: u64, place: u64, now: u64) -> u64 {
    // the place is far ahead if it follows a message from a wrong clock
    let is_usable = (1..=place.saturating_add(RESENT_MICROS_MAX)).contains(&sent)
        && place <= now.max(sent).saturating_add(RESENT_MICROS_MAX);
    if is_usable { sent.max(place.saturating_sub(RESENT_MICROS_MAX)) } else { place }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000_000;

    #[test]
    fn times_keep_their_order_however_long_messages_have_waited() {
        let time = |sent: u64| time_in_id(sent * MINUTE, 100 * MINUTE, 100 * MINUTE) / MINUTE;
        assert_eq!([1, 89, 91, 100, 110].map(time), [90, 90, 91, 100, 110]);
        assert_eq!([0, 111].map(time), [100; 2]);
    }

    #[test]
    fn home_nodes_whose_clocks_differ_give_a_message_the_same_id() {
        let time = |(place, now): (u64, u64)| {
            time_in_id(100 * MINUTE, place * MINUTE, now * MINUTE) / MINUTE
        };
        assert_eq!([(90, 90), (100, 90), (110, 90), (110, 110)].map(time), [100; 4]);
        assert_eq!(time((900, 100)), 900, "it follows a message from the far future");
    }

    #[test]
    fn positions_increase_even_if_the_clock_goes_back() {
        let mut tail = Tail::default();
        let positions = [1_000, 1_000, 5, 1_001, 2_000]
            .map(|now| tail.assign_id(now, DedupId::from_bits(7)).micros);
        assert_eq!(positions, [1_000, 1_001, 1_002, 1_003, 2_000]);
        let numbers = [(); 5].map(|()| tail.assign_number());
        assert_eq!((numbers, tail.count()), ([1, 2, 3, 4, 5], 6));
        tail.first_number = 5;
        assert_eq!(tail.count(), 1);
    }

    #[test]
    fn original_is_recognised_after_its_repetition_while_that_is_recent() {
        let origin = |bits| MessageOrigin {
            dedup_id: DedupId::from_bits(bits),
            sent_micros: 1,
            is_repeated: false,
        };
        let resent = ArchiveId { micros: 5, suffix: 7 };
        let mut tail = Tail::default();
        tail.remember_own_id(resent);
        tail.resent_ids.push_back(resent);
        assert_eq!(tail.id_of_copy(origin(7)), Some(resent));
        assert_eq!(tail.id_of_copy(origin(8)), None);
        tail.remember_own_id(ArchiveId { micros: RECENT_MICROS * 2, suffix: 8 });
        assert_eq!(tail.id_of_copy(origin(7)), None);
    }

    #[test]
    fn tail_remembers_a_limited_number_of_recent_ids() {
        let id = |micros| ArchiveId { micros, suffix: 7 };
        let mut tail = Tail::default();
        for offset in 0..=OWN_IDS_MAX as u64 {
            tail.remember_own_id(id(100 + offset));
        }
        assert_eq!(tail.own_ids.len(), OWN_IDS_MAX);
        tail.remember_own_id(id(RECENT_MICROS * 2));
        assert_eq!(tail.own_ids, [id(RECENT_MICROS * 2)]);
    }
}
