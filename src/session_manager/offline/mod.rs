//! The offline store (XEP-0160). Messages are in an account's mailbox until a client has received
//! them. The home node of an account is the one node that stores messages for it and hands them out
//! to its sessions.
//!
//! The key of a row consists of the account, a time that orders the messages, and the message's
//! deduplication id, which identifies the message if it arrives twice. The time is normally the
//! "sending time": when a node first sent the message to the home node. A message is "repeated" if
//! it is sent again because the home node did not answer.
//!
//! `delivery` delivers the messages to a session. The router decides when, and to which session.

pub mod copies;
pub mod delivery;
mod handed_out;
pub mod quota;
mod sync_wait;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use dashmap::{DashMap, DashSet};
use jabiru_accounts::contacts::ContactStore;
use jabiru_cluster::ephemeral::table::RESUMABLE;
use jabiru_cluster::handle::Cluster;
use jabiru_store::budget::Cost;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
pub use jabiru_store::mailbox::OFFLINE;
use jabiru_store::mailbox::{Entry, Mailboxes};
use jabiru_store::reads::owner_rows::Page;
use jabiru_store::{DurableTables, key_of, owner_of};
use jabiru_util::debug;
use jabiru_util::supervision::spawn_critical;
use jabiru_xmpp::jid::{BareJid, FullJid};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::config::Config;
use crate::dedup::{DedupId, EncodedId};
use crate::delivery_token::{DeliveryToken, Duty};
use crate::offline::copies::{OfflineCopies, OfflineCopy};
use crate::offline::delivery::{WITHDRAW, remove_delivered};
use crate::offline::handed_out::HandedOutMessages;
use crate::offline::quota::{OfflineQuotas, OfflineUsage, QuotaOwner};
use crate::offline::sync_wait::SyncWait;
use crate::per_domain::DomainSet;
use crate::recovery::RecoverySender;
use crate::session_ref::SessionRef;

/// Maximum number of messages that are stored or removed in one transaction.
pub(super) const BATCH_MESSAGES_MAX: usize = 256;

/// Maximum total size of the messages that are stored in one transaction. A larger message is stored alone.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// Assumed maximum difference between the clocks of nodes, in microseconds. This is an unmeasured default.
///
/// A wrong clock must not disturb the order of the messages. So `time_for` distrusts a sending time that is
/// more than this far in the future, or this far before the latest stored message. That message goes last.
///
/// Smaller clock errors go unnoticed. They can swap two messages from one sender, but only if
/// different nodes set the two sending times.
const CLOCK_SKEW_MAX: u64 = 100_000;

/// If the last result of `next_sent_time` lies more than this many microseconds in the future, the clock has
/// been set back. Home nodes would ignore such times. So the function starts again from the present, although
/// its results otherwise only increase.
const SENT_AHEAD_MAX: u64 = 1_000_000;

/// A resent message is ordered by its first sending time only if that is less than this many microseconds
/// before the latest stored message. Otherwise it is placed last. The limit must exceed the 10 seconds that a
/// message can need to reach a new home node (`CoreSettings::unreachable_max`).
const RETURN_TIME_MAX: u64 = 15_000_000;

/// Maximum number of entries in each of the two maps of [`ReassignedTimes`]. Two full maps take
/// about 2 MB (not measured).
///
/// When the newer map is full, the entries of the older map are discarded. A message is resent to the home
/// node within [`RETURN_TIME_MAX`] or not at all. So a needed entry is lost only if a map fills up faster
/// than that.
const REASSIGNED_HALF_MAX: usize = 8_192;

/// Remembers the messages that the home node has stored under a time other than their sending time.
///
/// If a sending time would put a message in the wrong order, the home node assigns another time
/// (`time_for`). A repeated message still carries its original sending time. The home node then
/// needs the assigned time to find the existing row.
///
/// Both maps translate a row key with the sending time into the assigned time. New entries go into
/// `recent`. When `recent` is full, it replaces `older`.
#[derive(Debug, Default)]
struct ReassignedTimes {
    recent: HashMap<Vec<u8>, u64>,
    older: HashMap<Vec<u8>, u64>,
}

/// The offline store of this node.
#[derive(Debug)]
pub struct OfflineStore {
    pub(super) me: Weak<Self>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) durable: Arc<DurableTables>,
    /// Where the messages are kept.
    pub mailboxes: Arc<Mailboxes>,
    /// Used for quotas, because contacts get more space than other senders.
    contacts: Arc<ContactStore>,
    /// The domains of rooms. Used for quotas, because each room that an account subscribes to has its own.
    muc_domains: DomainSet,
    /// Quotas of the accounts whose home node is this node.
    pub(super) quotas: OfflineQuotas,
    /// Which stored message was sent to which session. Used at the home node.
    pub(super) handed_out: HandedOutMessages<SessionRef>,
    /// Keys of delivered messages that are being removed. Used at the home node.
    pub(super) removing: DashSet<Vec<u8>>,
    /// At the home node, delays deliveries until the messages that other nodes have stored are here too.
    pub(super) sync_wait: SyncWait,
    /// Tracks the offline copies of messages that were written to clients of this node but are not
    /// acknowledged yet.
    pub copies: OfflineCopies,
    /// Keys of the stored messages that this node must not deliver again:
    /// - Messages that are being delivered to clients of this node.
    /// - Messages that were delivered but are not yet removed from the store.
    /// - Messages that this node has given up after too many failed deliveries.
    pub(super) delivering: DashSet<Vec<u8>>,
    /// Number of failed deliveries of each message to clients of this node, by the message's key.
    pub(super) failed_deliveries: DashMap<Vec<u8>, u8>,
    pub(super) removals: mpsc::UnboundedSender<Vec<u8>>,
    pub(super) recovery: RecoverySender,
    /// The last result of [`OfflineStore::next_sent_time`].
    last_sent_time: AtomicU64,
    reassigned_times: Mutex<ReassignedTimes>,
}

/// A message that is to be stored for an offline account.
#[derive(Debug, Clone)]
pub struct OfflineMessage {
    /// The serialised stanza.
    pub message: Bytes,
    /// The sender, or group of senders, whose quota the message counts against.
    pub quota_owner: QuotaOwner,
    /// The message's deduplication id. Without one, the offline store chooses a new one.
    pub dedup_id: Option<DedupId>,
    /// The sending time: when a node first sent the message to the home node, in microseconds since 1970. The
    /// mailbox is ordered by it. 0 means unknown, and the current time is used.
    pub time: u64,
    /// Whether another home node may have stored the message already.
    pub is_repeated: bool,
    /// Usually `None`. For a message that a session has queued but not delivered, its time in the archive, in
    /// microseconds since 1970. The mailbox orders the message by this time, however old it is.
    pub archived_at: Option<u64>,
}

/// The result of storing messages.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OfflineStoreResult {
    /// For each message, the time in its row key, or 0 if it was refused for lack of space. After an error,
    /// the list has only the messages before the first one that has failed.
    pub times: Vec<u64>,
    /// The error that has interrupted the storing, if any.
    pub failed: Option<ChangeError>,
}

#[derive(Debug, Default)]
struct OfflineBatch {
    entries: Vec<Entry>,
    keys: Vec<Vec<u8>>,
    /// The time in the key of each message. 0 if the message was refused for lack of space.
    times: Vec<u64>,
}

impl ReassignedTimes {
    fn insert(&mut self, sent_key: Vec<u8>, time: u64) {
        if self.recent.len() >= REASSIGNED_HALF_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(sent_key, time);
    }

    fn get(&self, sent_key: &[u8]) -> Option<u64> {
        self.recent.get(sent_key).or_else(|| self.older.get(sent_key)).copied()
    }
}

impl OfflineStore {
    /// Creates the offline store, and starts the task that removes delivered messages.
    pub fn new(
        (cluster, durable, contacts): (&Arc<Cluster>, &Arc<DurableTables>, &Arc<ContactStore>),
        mailboxes: Arc<Mailboxes>,
        muc_domains: DomainSet,
        config: &Config,
        recovery: RecoverySender,
    ) -> Arc<Self> {
        // the channel needs no limit, because it holds at most the messages that are being delivered
        let (removals, delivered) = mpsc::unbounded_channel();
        let offline = Arc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            cluster: Arc::clone(cluster),
            durable: Arc::clone(durable),
            mailboxes,
            contacts: Arc::clone(contacts),
            muc_domains,
            quotas: OfflineQuotas::new(config),
            handed_out: HandedOutMessages::default(),
            removing: DashSet::new(),
            sync_wait: SyncWait::default(),
            copies: OfflineCopies::default(),
            delivering: DashSet::new(),
            failed_deliveries: DashMap::new(),
            removals,
            recovery,
            last_sent_time: AtomicU64::new(0),
            reassigned_times: Mutex::default(),
        });
        spawn_critical("offline store", remove_delivered(Arc::downgrade(&offline), delivered));
        offline
    }

    /// The channel through which the router gets messages whose tokens were dropped, to route them again.
    pub fn recovery(&self) -> &RecoverySender {
        &self.recovery
    }

    /// Stores messages for an account, in the given order. Messages that exceed their sender's quota are
    /// refused. A message with `is_repeated` is skipped if it was stored before, even if it has been
    /// delivered and removed since.
    ///
    /// If `holder` is given, the messages are reserved for that session as long as its client is
    /// connected. Otherwise any session of the account may receive them.
    pub async fn store(
        &self,
        account: &BareJid,
        messages: &[OfflineMessage],
        holder: Option<SessionRef>,
    ) -> OfflineStoreResult {
        let repeated = messages.iter().filter(|message| message.is_repeated);
        let repeated: HashSet<DedupId> = repeated.filter_map(|message| message.dedup_id).collect();
        if messages.iter().any(|message| message.is_repeated) {
            self.mailboxes.complete(account.as_str()).await;
        }
        // if the lookup fails, the messages are stored again: a duplicate is better than a loss
        let waiting = self.find_waiting(account.as_str(), repeated).unwrap_or_default();
        let mut result = OfflineStoreResult::default();
        let admits = |usage: &OfflineUsage| match messages {
            [only] => self.quotas.fits(usage, &only.quota_owner, only.message.len()),
            _ => false,
        };
        let mut usage = match self.quotas.take_usage(account, admits, || self.count_usage(account))
        {
            Ok(usage) => usage,
            Err(error) => return OfflineStoreResult { failed: Some(error.into()), ..result },
        };
        while let Some(rest) = messages.get(result.times.len()..).filter(|rest| !rest.is_empty()) {
            let OfflineBatch { entries, keys, times } =
                self.batch(account, rest, &waiting, &mut usage);
            if !entries.is_empty() {
                if let Some(holder) = holder {
                    // reserve first: another session can fetch the messages as soon as they are stored
                    self.handed_out.assign(account.as_str(), keys.iter().cloned(), holder);
                }
                if let Err(error) = self.mailboxes.put(account.as_str(), &entries).await {
                    // cancel the reservations, because no removal of a row will end them later
                    keys.iter().for_each(|key| self.handed_out.forget(account.as_str(), key));
                    // it is unknown how much was stored, so the next call counts the usage again
                    result.failed = Some(error);
                    return result;
                }
            }
            result.times.extend(times);
        }
        self.quotas.put_back(account, usage);
        result
    }

    /// Prepares one transaction that stores messages from the start of `messages`, up to the size
    /// limits of a transaction. Messages that exceed their quota are marked as refused. The
    /// accepted messages are added to `usage`, the count of what is stored for the account.
    fn batch(
        &self,
        account: &BareJid,
        messages: &[OfflineMessage],
        waiting: &[Vec<u8>],
        usage: &mut OfflineUsage,
    ) -> OfflineBatch {
        let (mut batch, mut bytes) = (OfflineBatch::default(), 0);
        for message in messages.iter().take(BATCH_MESSAGES_MAX) {
            let size = message.message.len();
            let same = waiting.iter().find(|key| Some(dedup_id_of(key)) == message.dedup_id);
            if message.is_repeated
                && let Some(time) =
                    same.map(|key| time_in(key)).or_else(|| self.stored_time(account, message))
            {
                debug!(%account, "duplicate message not stored again");
                batch.times.push(time);
                continue;
            }
            if !self.quotas.fits(usage, &message.quota_owner, size) {
                batch.times.push(0);
                continue;
            }
            if bytes > 0 && bytes + size > BATCH_BYTES_MAX {
                break;
            }
            bytes += size;
            let delay_max = if message.is_repeated { RETURN_TIME_MAX } else { CLOCK_SKEW_MAX };
            let place = self.former_place(account, message);
            let time = place.unwrap_or_else(|| {
                time_for(message.time, delay_max, self.durable.cluster_time_micros(), usage)
            });
            if time != message.time {
                if place.is_none() {
                    usage.latest_assigned = time;
                }
                if message.time != 0 {
                    let sent_key = message_key(account, message.time, message.dedup_id);
                    self.reassigned_times.lock().insert(sent_key, time);
                }
            }
            usage.add(message.quota_owner.clone(), size, time);
            let dedup_id = message.dedup_id.unwrap_or_else(DedupId::random);
            let key = message_key(account, time, dedup_id);
            batch.entries.push((key_in_account(&key).to_vec(), message.message.clone()));
            batch.keys.push(key);
            batch.times.push(time);
        }
        batch
    }

    /// Chooses the time in the key of a message that a session has queued but not delivered. That is normally
    /// its archive time. But a key cannot be used twice, because the tombstone of a removed row would win
    /// against the new row. So if the mailbox has or had that key, the next unused time is taken.
    fn former_place(&self, account: &BareJid, message: &OfflineMessage) -> Option<u64> {
        (message.archived_at?..u64::MAX).find(|time| {
            let key = message_key(account, *time, message.dedup_id);
            self.mailboxes.knows(account.as_str(), key_in_account(&key)) != Ok(true)
        })
    }

    /// Starts to track an offline copy of a message that is being written to `client`, so that the mailbox
    /// does not send the message to `client` again. The result holds `token` until the copy is on disk.
    ///
    /// Stores nothing. Usually the caller then asks the home node to store the copy, with the sending time
    /// `time`. To track a copy that another node might have stored, pass 0 as `time`, and then call
    /// [`OfflineCopy::note_failed`] with `CopyStage::Unknown`.
    pub fn add_copy(
        &self,
        client: &FullJid,
        (dedup_id, time): (DedupId, u64),
        token: DeliveryToken,
    ) -> Arc<OfflineCopy> {
        let copy = Arc::new(OfflineCopy::new(&self.me, client, (dedup_id, time), token));
        self.copies.register(&copy);
        copy
    }

    /// Returns the token for a message in the mailbox. The message is removed from there when `client`
    /// acknowledges it. `time` is the time in the message's key, or 0 if that is unknown.
    pub fn token_of_stored(&self, client: &FullJid, dedup_id: DedupId, time: u64) -> DeliveryToken {
        let copy = Arc::new(OfflineCopy::from_offline_store(&self.me, client, (dedup_id, time)));
        self.copies.register(&copy);
        DeliveryToken::new(Duty::OfflineCopy(copy))
    }

    /// Tells the account's sleeping sessions to drop these messages. The mailbox has refused or deleted them.
    pub fn withdraw(&self, account: &str, dedup_ids: Vec<EncodedId>) {
        for entry in self.cluster.tables().sessions.find(account) {
            if entry.row.flags & RESUMABLE != 0 && !dedup_ids.is_empty() {
                self.cluster.send_notice(WITHDRAW, entry.owner, &(entry.number, dedup_ids.clone()));
            }
        }
    }

    async fn delete(&self, account: &BareJid, keys: &[Vec<u8>]) -> Result<(), ChangeError> {
        self.remove(keys).await?;
        let dedup_ids = keys.iter().map(|key| EncodedId::new(dedup_id_of(key))).collect();
        self.withdraw(account.as_str(), dedup_ids);
        Ok(())
    }

    /// Queues the removal of a stored message that a client has received. This may be called while
    /// the message is still being written to disk.
    pub(super) fn remove_later(&self, key: Vec<u8>) {
        // until the row is removed, keep this node from delivering it to the account's next session
        self.delivering.insert(key.clone());
        // this fails only when the process ends; then the row stays
        let _ = self.removals.send(key);
    }

    /// Looks for an earlier row of `message`, or the tombstone of one, and returns the time in its key. A
    /// failed read counts as "not found", so that the message is stored twice rather than lost.
    fn stored_time(&self, account: &BareJid, message: &OfflineMessage) -> Option<u64> {
        if message.time == 0 {
            return None;
        }
        let is_stored =
            |key: &[u8]| self.mailboxes.knows(account.as_str(), key_in_account(key)) == Ok(true);
        let sent_key = message_key(account, message.time, message.dedup_id);
        if is_stored(&sent_key) {
            return Some(message.time);
        }
        let reassigned = self.reassigned_times.lock().get(&sent_key);
        reassigned.filter(|time| is_stored(&message_key(account, *time, message.dedup_id)))
    }

    /// Returns the sending time for the next message to a home node, in microseconds since 1970.
    /// This is cluster time, increased if necessary so that each call returns a later time than
    /// the previous one. Stored messages are ordered by this time.
    pub fn next_sent_time(&self) -> u64 {
        let now = self.durable.cluster_time_micros();
        let next = |last: u64| match last > now.saturating_add(SENT_AHEAD_MAX) {
            true => now,
            false => now.max(last.saturating_add(1)),
        };
        let update = |last| Some(next(last));
        let last = self.last_sent_time.try_update(Ordering::Relaxed, Ordering::Relaxed, update);
        next(last.unwrap_or_default())
    }

    fn count_usage(&self, account: &BareJid) -> Result<OfflineUsage, StoreError> {
        let (mut usage, mut senders) = (OfflineUsage::default(), SenderQuotas::of(account));
        for (rest, message) in self.mailboxes.contents(account.as_str())? {
            // a message that cannot be read counts towards the total, but against no sender's quota
            let Some(message) = message else {
                usage.add(QuotaOwner::Contact(Box::default()), 0, time_of(&rest).unwrap_or(0));
                continue;
            };
            let size = message.len();
            let quota_owner =
                senders.quota_owner(self, Stanza::parse_bytes(message).ok().as_ref())?;
            usage.add(quota_owner, size, time_of(&rest).unwrap_or(0));
        }
        // The keys do not show which times a home node has assigned. Assume that it has assigned the latest.
        usage.latest_assigned = usage.latest;
        Ok(usage)
    }

    /// Returns the database change that imports an offline message from another XMPP server's data.
    /// `time` is when that server stored the message, in microseconds since 1970. Importing the
    /// same message twice results in only one row.
    pub fn import_change(account: &BareJid, time: u64, message: Bytes) -> DurableChange {
        let dedup_id = DedupId::of_content(&message);
        OFFLINE.put(
            account.as_str(),
            key_in_account(&message_key(account, time, dedup_id)),
            &message,
        )
    }

    /// Number of stored messages that this node is delivering, has delivered but not yet removed, or has
    /// given up after too many failed deliveries.
    pub fn delivering_count(&self) -> usize {
        self.delivering.len()
    }

    /// Deletes all messages of an account, and returns their number.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    pub async fn clear(&self, account: &BareJid) -> Result<usize, ChangeError> {
        let messages = self.mailboxes.all(account.as_str()).await?;
        let keys: Vec<_> =
            messages.iter().map(|(rest, _)| key_of(account.as_str(), rest)).collect();
        self.delete(account, &keys).await?;
        Ok(keys.len())
    }

    /// Deletes some messages of an account. `select` gets the deduplication id and the stanza of each, the
    /// oldest first, and says for each whether it is deleted.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    pub async fn remove_selected(
        &self,
        account: &BareJid,
        select: impl FnOnce(Vec<(DedupId, Bytes)>) -> Vec<bool>,
    ) -> Result<(), ChangeError> {
        let messages = self.mailboxes.all(account.as_str()).await?;
        let stanzas = messages.iter().map(|(rest, message)| (dedup_id_of(rest), message.clone()));
        let selected =
            messages.iter().zip(select(stanzas.collect())).filter(|(_, is_meant)| *is_meant);
        let keys: Vec<_> = selected.map(|((rest, _), _)| key_of(account.as_str(), rest)).collect();
        self.delete(account, &keys).await
    }

    /// Deletes old messages of an account: those whose time is less than `before`, in microseconds
    /// since 1970. Each call deletes a page of messages, the oldest first.
    /// Returns the number of deleted messages, which is 0 once no old message is left.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    pub async fn remove_before(
        &self,
        account: &BareJid,
        before: u64,
    ) -> Result<usize, ChangeError> {
        let mut from = Vec::new();
        loop {
            let Page { rows, next } =
                self.mailboxes.list(account.as_str(), &from, BATCH_MESSAGES_MAX).await?;
            let old =
                rows.iter().take_while(|(rest, _)| time_of(rest).is_none_or(|time| time < before));
            let keys: Vec<_> = old.map(|(rest, _)| key_of(account.as_str(), rest)).collect();
            match next {
                // a page can be empty although more rows follow, because it may cover only tombstones
                Some(next) if rows.is_empty() => from = next,
                _ => {
                    self.delete(account, &keys).await?;
                    return Ok(keys.len());
                }
            }
        }
    }

    /// Removes the messages with these keys, which are of one account.
    pub(super) async fn remove(&self, keys: &[Vec<u8>]) -> Result<(), ChangeError> {
        for batch in keys.chunks(BATCH_MESSAGES_MAX) {
            let account = String::from_utf8_lossy(batch.first().map_or(&[], |key| owner_of(key)));
            let keys: Vec<&[u8]> = batch.iter().map(|key| key_in_account(key)).collect();
            self.mailboxes.remove(&account, &keys).await?;
        }
        for key in keys {
            let owner = String::from_utf8_lossy(owner_of(key)).into_owned();
            self.quotas.invalidate(&owner);
            self.handed_out.forget(&owner, key);
        }
        Ok(())
    }
}

/// Finds out which quota each message to one account counts against. Caches the answer for each sender.
#[derive(Debug)]
pub struct SenderQuotas<'a> {
    account: &'a BareJid,
    cache: HashMap<Box<str>, QuotaOwner>,
}

impl<'a> SenderQuotas<'a> {
    /// Creates a quota lookup for the messages to `account`, with an empty cache.
    pub fn of(account: &'a BareJid) -> Self {
        Self { account, cache: HashMap::new() }
    }

    /// Returns the quota that a message counts against. Each contact and each subscribed room has its own
    /// quota. Other senders ("strangers") share one quota per domain. A message without a sender counts as
    /// coming from a stranger in the account's domain.
    ///
    /// # Errors
    /// [`StoreError`] if the contact cannot be read.
    pub fn quota_owner(
        &mut self,
        store: &OfflineStore,
        message: Option<&Stanza>,
    ) -> Result<QuotaOwner, StoreError> {
        let Some((sender, message)) = message.and_then(|it| Some((it.from.as_ref()?, it))) else {
            return Ok(QuotaOwner::Strangers(self.account.domain().into()));
        };
        // A room has its own quota only for MUC/Sub events, which the account gets because it has subscribed.
        // Invitations do not use that quota, because any user can make a room send one.
        if sender.resource().is_none()
            && store.muc_domains.contains(sender.domain())
            && message.payload.starts_with(b"<event ")
        {
            return Ok(QuotaOwner::Group(sender.as_str().into()));
        }
        if let Some(quota_owner) = self.cache.get(sender.bare_str()) {
            return Ok(quota_owner.clone());
        }
        let is_self = sender.bare_str() == self.account.as_str();
        let is_contact = is_self || {
            let contact = store.contacts.contact(self.account, &sender.bare())?;
            contact.item.is_some() || contact.is_subscriber() || contact.is_subscribed_to()
        };
        let quota_owner = match QuotaOwner::of(sender, is_contact) {
            // Real guests write only within their own domain. Another server can give its users names that
            // look like those of guests, so count such a sender as a stranger.
            QuotaOwner::Guest(_) if sender.domain() != self.account.domain() => {
                QuotaOwner::Strangers(sender.domain().into())
            }
            owner => owner,
        };
        self.cache.insert(sender.bare_str().into(), quota_owner.clone());
        Ok(quota_owner)
    }
}

/// Adds one offline message for `account` to `cost`, the amount by which the durable tables will grow.
/// `message_bytes` is the size of the message's content and attributes.
pub fn with_offline_row(cost: Cost, account: &str, message_bytes: usize) -> Cost {
    /// The tags of a message, and its `<delay/>`. An estimate.
    const TAGS_BYTES: usize = 150;
    cost.with_row(&OFFLINE, account, (size_of::<(u64, DedupId)>(), message_bytes + TAGS_BYTES))
}

/// Chooses the time for a message's row key. Normally the result is the sending time `sent`, so
/// that the message gets the same key whichever node stores it.
///
/// In the following cases, the function instead assigns a time that places the message last:
/// - `sent` is unknown (0), or too far in the future.
/// - The message is older than the latest stored message by at least `delay_max`.
/// - An already stored message was assigned a time of `sent` or later
///   ([`OfflineUsage::latest_assigned`]). With `sent`, the new message could overtake the stored
///   one.
fn time_for(sent: u64, delay_max: u64, now: u64, usage: &OfflineUsage) -> u64 {
    let is_plausible = sent != 0 && sent <= now.saturating_add(CLOCK_SKEW_MAX);
    match is_plausible
        && sent > usage.latest_assigned
        && sent.saturating_add(delay_max) > usage.latest
    {
        true => sent,
        false => now.max(usage.latest.saturating_add(1)),
    }
}

pub(super) fn message_key(
    account: &BareJid,
    time: u64,
    dedup_id: impl Into<Option<DedupId>>,
) -> Vec<u8> {
    key_of(
        account.as_str(),
        &[time.to_be_bytes(), EncodedId::new(dedup_id).0.to_be_bytes()].concat(),
    )
}

/// A message's key without its account: the key in [`OFFLINE`].
pub(super) fn key_in_account(key: &[u8]) -> &[u8] {
    key.get(owner_of(key).len() + 1..).unwrap_or_default()
}

/// The deduplication id in a message's key.
pub fn dedup_id_of(key: &[u8]) -> DedupId {
    DedupId::from_bits(key.last_chunk().map_or(0, |bits| u64::from_be_bytes(*bits)))
}

/// The time in a message's key, in microseconds since 1970.
pub fn time_in(key: &[u8]) -> u64 {
    key.len().checked_sub(16).and_then(|start| time_of(&key[start..])).unwrap_or(0)
}

/// The time in the key of a stored or archived message, in microseconds since 1970. `rest` is the
/// key without the account at its beginning. `None` if `rest` is too short to contain a time.
pub fn time_of(rest: &[u8]) -> Option<u64> {
    rest.first_chunk().map(|time| u64::from_be_bytes(*time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offline_message_keeps_its_time_on_every_home_node() {
        let (now, soon) = (10_000_000, CLOCK_SKEW_MAX / 2);
        let usage = |latest, latest_assigned| {
            let mut usage = OfflineUsage::default();
            (usage.latest, usage.latest_assigned) = (latest, latest_assigned);
            usage
        };
        let time_for = |sent, now, usage: &OfflineUsage| time_for(sent, CLOCK_SKEW_MAX, now, usage);
        assert_eq!(time_for(now - 5, now, &usage(0, 0)), now - 5);
        assert_eq!(time_for(now - soon, now, &usage(now, 0)), now - soon, "others came before");
        assert_eq!(time_for(now + soon, now, &usage(now, 0)), now + soon);
        // a clock that is wrong does not change the order
        assert_eq!(time_for(now - 2 * CLOCK_SKEW_MAX, now, &usage(now, 0)), now + 1);
        assert_eq!(time_for(now + 2 * CLOCK_SKEW_MAX, now, &usage(now + 7, 0)), now + 8);
        assert_eq!(time_for(0, now, &usage(7, 0)), now);
        // the message before it came late and got another time
        assert_eq!(time_for(now - soon, now, &usage(now - 1, now - 1)), now);
    }

    #[test]
    fn returned_message_is_stored_in_front_of_later_ones() {
        let (now, detection) = (100_000_000, 3_000_000);
        let usage = |latest_assigned| {
            let mut usage = OfflineUsage::default();
            (usage.latest, usage.latest_assigned) = (now, latest_assigned);
            usage
        };
        let sent = now - detection;
        assert_eq!(time_for(sent, RETURN_TIME_MAX, now + 5, &usage(0)), sent);
        assert_eq!(time_for(sent, CLOCK_SKEW_MAX, now + 5, &usage(0)), now + 5, "a wrong clock");
        // a message that came before it has got another time
        assert_eq!(time_for(sent, RETURN_TIME_MAX, now + 5, &usage(now)), now + 5);
    }

    #[test]
    fn reassigned_times_of_recent_messages_are_known() {
        let mut times = ReassignedTimes::default();
        let key = |number: usize| number.to_be_bytes().to_vec();
        for number in 0..3 * REASSIGNED_HALF_MAX {
            times.insert(key(number), number as u64);
            let first_known = number.saturating_sub(REASSIGNED_HALF_MAX - 1);
            assert_eq!(times.get(&key(first_known)), Some(first_known as u64));
        }
        assert_eq!(times.get(&key(0)), None);
    }

    #[test]
    fn offline_message_key_contains_the_dedup_id() {
        let account = BareJid::parse("romeo@localhost").expect("an address");
        let dedup_id = DedupId::from_bits(77);
        assert_eq!(dedup_id_of(&message_key(&account, 5, dedup_id)), dedup_id);
    }
}
