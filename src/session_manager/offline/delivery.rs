//! Delivery of stored messages to a session.
//!
//! The account's home node "hands out" each message to one session at a time, in batches called "pages". The
//! session's node writes the message to the client, and ends the delivery with
//! [`OfflineDelivery::delivered`]. If anything fails before that, the message is still stored, and is handed
//! out again.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{CallError, Codec, Reply, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::{key_of, owner_of};
use jabiru_util::backoff::Backoff;
use jabiru_util::compact::CompactCollect;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, error, warn};
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::dedup::{DedupId, EncodedId};
use crate::offline::sync_wait::UnsyncedNodes;
use crate::offline::{BATCH_MESSAGES_MAX, OfflineStore, dedup_id_of, key_in_account, time_in};
use crate::recovery::{RecoveryItem, TRIES_MAX};
use crate::session_ref::{SessionNumber, SessionRef};

/// Asks an account's home node for offline messages, which it reserves for the requesting session.
pub const HAND_OUT: Service<OfflinePageRequest, OfflinePage> =
    Service::new(10, "offline messages", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX)
        .repeatable();

/// Asks an account's home node to remove the delivered messages with these keys. If the time in a key is 0
/// (unknown), the home node finds the message by the key's deduplication id.
pub const DELIVERED: Service<Vec<Vec<u8>>, ()> =
    Service::new(11, "delivered offline messages", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX)
        .repeatable();

/// Tells the node of a session that the mailbox has refused or deleted these messages.
pub const WITHDRAW: Service<(SessionNumber, Vec<EncodedId>), ()> =
    Service::new(77, "withdrawn offline messages", Codec::POSTCARD, Codec::POSTCARD);

/// Maximum total size of the messages in one answer to [`HAND_OUT`]. A larger message is sent alone.
const PAGE_BYTES: usize = 256 << 10;

/// Number of mailbox rows that are read at a time to answer a session's request for offline messages.
const READ_ROWS: usize = 32;

/// Maximum number of entries in `OfflineStore::failed_deliveries`. When the map is full, it is cleared.
const FAILED_DELIVERIES_MAX: usize = 1_000;

/// How long the account's home node may take to answer a request about stored messages.
pub(super) const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// The pauses between attempts to remove delivered messages while the store fails. The quotas of the
/// mailboxes limit how many removals can be waiting. Unmeasured defaults.
const REMOVAL_PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// The delivery of one stored message to a session of this node. End it with [`Self::delivered`] or
/// [`Self::keep`]. If this value is just dropped, the message stays stored, and a session of the
/// account fetches it again.
#[derive(Debug)]
#[must_use]
pub struct OfflineDelivery {
    offline: Arc<OfflineStore>,
    key: Vec<u8>,
    is_done: bool,
    /// Lets a task wait until a whole [`OfflinePage`] is written to the client. Each message of the
    /// page holds a sending end of the same channel, and drops it once it is written. The task
    /// waits for the channel to close.
    page: Mutex<Option<mpsc::Sender<()>>>,
}

/// The answer to a [`HAND_OUT`] request: stored messages, the oldest first. An empty page
/// with `has_more` set means that the home node is still synchronising its data with other nodes.
/// The request must then be repeated.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct OfflinePage {
    /// The key and the stanza of each message.
    pub messages: Vec<(Vec<u8>, Bytes)>,
    /// Whether more messages are stored after the last one in `messages`.
    pub has_more: bool,
}

/// A [`HAND_OUT`] request.
#[derive(Debug, Serialize, Deserialize)]
pub struct OfflinePageRequest {
    /// The account that the messages are for.
    pub account: Box<str>,
    /// The session that gets them.
    pub session_ref: SessionRef,
    /// Only messages with greater keys are returned.
    pub after: Vec<u8>,
}

impl Drop for OfflineDelivery {
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        match self.offline.may_retry(&self.key) {
            true => drop(self.offline.delivering.remove(&self.key)),
            // too many failures: leave the key in `delivering`, so that fetches skip this message and reach
            // the later ones
            false => {
                error!(
                    account = self.account().as_ref().map(BareJid::as_str),
                    "delivering a stored message failed three times: it stays stored, and this node does not try again until it restarts"
                )
            }
        }
        if let Some(account) = self.account() {
            self.offline.recovery.send("stored", || RecoveryItem::StoredMessages(account));
        }
    }
}

impl OfflineDelivery {
    /// Removes the message's row, because the client has the message, as far as the server can know.
    pub fn delivered(mut self) {
        self.is_done = true;
        // this fails only when the process ends; then the row stays
        let _ = self.offline.removals.send(std::mem::take(&mut self.key));
    }

    /// Leaves the message's row in the store, because the client may not have received the message.
    pub fn keep(mut self) {
        self.is_done = true;
        self.offline.delivering.remove(&self.key);
    }

    /// Notes that the message was written to the client. Its row stays until the client acknowledges it.
    pub fn note_written(&self) {
        drop(self.page.lock().take());
    }

    /// The message's deduplication id.
    pub fn dedup_id(&self) -> DedupId {
        dedup_id_of(&self.key)
    }

    /// The timestamp that orders the message in the offline store, in microseconds since 1970.
    pub fn time(&self) -> u64 {
        time_in(&self.key)
    }

    /// The account that the message is for. `None` if the message's key is invalid.
    pub fn account(&self) -> Option<BareJid> {
        BareJid::parse(std::str::from_utf8(owner_of(&self.key)).ok()?).ok()
    }
}

impl OfflineStore {
    /// Requests a batch of the stored messages whose keys are greater than `after`, for a session. The
    /// request goes to the account's current home node, unless `home` names a node.
    ///
    /// # Errors
    /// [`CallError`], if the node does not answer.
    pub async fn request_page(
        &self,
        account: &BareJid,
        home: Option<NodeId>,
        session_ref: SessionRef,
        after: Vec<u8>,
    ) -> Result<OfflinePage, CallError> {
        let request = OfflinePageRequest { account: account.as_str().into(), session_ref, after };
        match home {
            Some(home) => self.cluster.call(HAND_OUT, home, &request).await,
            None => self.cluster.call_home(HAND_OUT, account.as_str(), &request).await,
        }
    }

    /// Counts a failed delivery of a message, and returns whether it has failed fewer than
    /// `TRIES_MAX` times. The limit keeps an undeliverable message from being fetched for ever.
    fn may_retry(&self, key: &[u8]) -> bool {
        if self.failed_deliveries.len() >= FAILED_DELIVERIES_MAX {
            self.failed_deliveries.clear();
        }
        let mut tries = self.failed_deliveries.entry(key.to_vec()).or_default();
        *tries = tries.saturating_add(1);
        *tries < TRIES_MAX
    }

    /// Starts the delivery of the stored message with this key. Returns `None` if this node is
    /// already delivering the message.
    ///
    /// `page` lets the caller wait until a whole page is written to the client. Pass a clone with
    /// each message of the page. The channel closes when all those messages are written.
    pub fn begin_delivery(&self, key: &[u8], page: mpsc::Sender<()>) -> Option<OfflineDelivery> {
        let offline = self.me.upgrade()?;
        self.delivering.insert(key.to_vec()).then(|| OfflineDelivery {
            offline,
            key: key.to_vec(),
            is_done: false,
            page: Mutex::new(Some(page)),
        })
    }

    /// Answers a [`HAND_OUT`] request.
    ///
    /// A message that was sent to another session is included only if `is_connected` is `false` for that
    /// session.
    pub async fn answer_page_request(
        self: Arc<Self>,
        request: OfflinePageRequest,
        reply: Reply<OfflinePage>,
        is_connected: impl Fn(&str, SessionRef) -> bool + Send + 'static,
    ) {
        let (has_rows, ()) =
            tokio::join!(self.wait_for_sync(), self.mailboxes.complete(&request.account));
        if !has_rows {
            return reply.send(&OfflinePage { messages: Vec::new(), has_more: true });
        }
        spawn_blocking(move || match self.hand_out(&request, is_connected) {
            Ok(page) => reply.send(&page),
            Err(error) => warn!(%error, "cannot read stored messages"),
        });
    }

    /// Returns the nodes that might have delivered messages of this mailbox, but not reported that yet. A
    /// node counts if it has a session of the account, or if messages were handed out to it. This node and
    /// the requesting node do not count.
    pub fn nodes_with_readers(&self, request: &OfflinePageRequest) -> BTreeSet<NodeId> {
        let entries = self.cluster.tables().sessions.find(&request.account);
        let holders = self.handed_out.holders(&request.account);
        let mut nodes: BTreeSet<NodeId> = entries.iter().map(|entry| entry.owner).collect_set();
        nodes.extend(holders.iter().map(|holder| holder.owner));
        nodes.retain(|node| *node != request.session_ref.owner && *node != self.cluster.me().id);
        if !nodes.is_empty() && self.mailboxes.has_any(&request.account) == Ok(false) {
            nodes.clear();
        }
        nodes
    }

    /// Returns the keys of the messages in the mailbox of `account` that have one of `dedup_ids`.
    pub(super) fn find_waiting(
        &self,
        account: &str,
        mut dedup_ids: HashSet<DedupId>,
    ) -> Result<Vec<Vec<u8>>, StoreError> {
        let mut keys = Vec::new();
        let mut from = Some(Vec::new());
        while let Some(start) = from.filter(|_| !dedup_ids.is_empty()) {
            let (rests, next): (Vec<Vec<u8>>, _) =
                match self.mailboxes.page(account, &start, READ_ROWS) {
                    Ok(page) => (page.rows.into_iter().map(|(rest, _)| rest).collect(), page.next),
                    // if the database is unreachable, use this node's own list of the mailbox's keys
                    Err(_) => (self.mailboxes.contents(account)?.into_keys().collect(), None),
                };
            let all = rests.iter().map(|rest| key_of(account, rest));
            keys.extend(
                all.filter(|key| {
                    !self.removing.contains(key) && dedup_ids.remove(&dedup_id_of(key))
                }),
            );
            from = next;
        }
        Ok(keys)
    }

    /// Looks up the full key for each key whose time is 0 (unknown). All keys must belong to one account.
    fn complete_keys(&self, mut keys: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let account =
            String::from_utf8_lossy(keys.first().map_or(&[], |key| owner_of(key))).into_owned();
        let open = keys.extract_if(.., |key| time_in(key) == 0).map(|key| dedup_id_of(&key));
        let open: HashSet<DedupId> = open.collect();
        match self.find_waiting(&account, open) {
            Ok(found) => keys.extend(found),
            Err(error) => warn!(%error, "cannot remove delivered messages from the offline store"),
        }
        keys
    }

    /// Answers a [`DELIVERED`] request.
    pub fn answer_delivered(self: Arc<Self>, keys: Vec<Vec<u8>>, reply: Reply<()>) {
        let keys = self.complete_keys(keys);
        // add the keys to `removing` at once, so that the messages are not sent to the account's next session
        // while they are still on disk
        for key in &keys {
            self.removing.insert(key.clone());
        }
        spawn(async move {
            let mut result = self.remove(&keys).await;
            if let Err(ChangeError::Store(error)) = &result {
                warn!(%error, "cannot remove delivered messages from the offline store yet");
            }
            // retry, because a message that stays stored would be delivered twice
            let mut pauses = REMOVAL_PAUSES;
            while matches!(result, Err(ChangeError::Store(_))) {
                if !self.durable.wait_for_database().await {
                    sleep(pauses.next_pause()).await;
                }
                result = self.remove(&keys).await;
            }
            for key in &keys {
                self.removing.remove(key);
            }
            match result {
                Ok(()) => reply.send(&()),
                Err(error) => {
                    warn!(%error, "cannot remove delivered messages from the offline store")
                }
            }
        });
    }

    /// Waits until this node has received the durable rows of all live nodes. Returns `false` if
    /// some rows are still missing at the time limit. The caller should then wait again.
    pub async fn wait_for_sync(&self) -> bool {
        let unsynced = || -> UnsyncedNodes {
            if self.durable.store_error().is_some() {
                // after a store error, this node cannot store other nodes' rows, so waiting is useless
                return UnsyncedNodes::new();
            }
            let members = self.cluster.members();
            let others = members.others().map(|member| (member.node.id, member.arrival));
            let mut unsynced: UnsyncedNodes =
                others.filter(|(node, _)| !self.durable.has_caught_up_with(*node)).collect_map();
            if !unsynced.is_empty() {
                // do not wait for a node whose clock differs too much from ours: it sends us no rows
                let deviations = self.durable.clock_deviations();
                unsynced
                    .retain(|node, _| deviations.iter().all(|(deviating, _)| deviating != node));
            }
            unsynced
        };
        self.sync_wait.wait(unsynced, || self.durable.time_since_fetch()).await
    }

    /// Removes this node's records of which session was sent which message, for accounts that now have
    /// another home node. The messages stay stored.
    ///
    /// Must be called when the members of the cluster change. A record is normally removed when the
    /// delivery is reported, but those reports go to the new home node.
    pub fn home_nodes_changed(&self, members: &ClusterMembers) {
        self.quotas.clear();
        let me = self.cluster.me().id;
        self.handed_out.retain_accounts(|account| members.home_node(account.as_bytes()) == me);
    }

    fn hand_out(
        &self,
        request: &OfflinePageRequest,
        is_connected: impl Fn(&str, SessionRef) -> bool,
    ) -> Result<OfflinePage, StoreError> {
        let account = &*request.account;
        let mut page = OfflinePage::default();
        let mut bytes = 0;
        let mut from = match request.after.strip_prefix(&key_of(account, b"")[..]) {
            Some(after) => [after, &[0]].concat(),
            None => Vec::new(),
        };
        loop {
            let removal_count = self.mailboxes.removal_count();
            let found = self.mailboxes.page(account, &from, READ_ROWS)?;
            let first = page.messages.len();
            for (key, message) in found.rows {
                let key = key_of(account, &key);
                if bytes > 0 && bytes + message.len() > PAGE_BYTES {
                    page.has_more = true;
                    break;
                }
                if !self.removing.contains(&key)
                    && self.handed_out.claim(account, &key, request.session_ref, |holder| {
                        is_connected(account, holder)
                    })
                {
                    bytes += message.len();
                    page.messages.push((key, message));
                }
            }
            if self.mailboxes.removal_count() != removal_count {
                self.leave_out_removed(account, &mut page.messages, first)?;
            }
            match found.next {
                Some(next) if !page.has_more => from = next,
                _ => return Ok(page),
            }
        }
    }

    /// Drops from `messages[first..]` the messages that were deleted from the store after they were read.
    fn leave_out_removed(
        &self,
        account: &str,
        messages: &mut Vec<(Vec<u8>, Bytes)>,
        first: usize,
    ) -> Result<(), StoreError> {
        for (key, message) in messages.split_off(first) {
            let rest = key_in_account(&key);
            if self.mailboxes.page(account, rest, 1)?.rows.iter().any(|(found, _)| found == rest) {
                messages.push((key, message));
            } else {
                self.handed_out.forget(account, &key);
            }
        }
        Ok(())
    }

    /// Asks the home node to remove delivered messages of one account. If the home node does not
    /// answer, this node removes them.
    async fn report_delivered(&self, keys: Vec<Vec<u8>>) {
        let Some(first) = keys.first() else { return };
        let account = String::from_utf8_lossy(owner_of(first)).into_owned();
        if let Err(error) = self.cluster.call_home(DELIVERED, &account, &keys).await {
            debug!(%error, "the home node did not answer; removing messages from here");
            if let Err(error) = self.remove(&self.complete_keys(keys.clone())).await {
                warn!(%error, "cannot remove delivered messages from the offline store");
            }
        }
        for key in keys {
            self.delivering.remove(&key);
        }
    }
}

/// Removes the messages whose keys arrive in `delivered`, with one request for each account in a batch.
pub(super) async fn remove_delivered(
    offline: Weak<OfflineStore>,
    mut delivered: mpsc::UnboundedReceiver<Vec<u8>>,
) {
    let mut keys = Vec::new();
    while delivered.recv_many(&mut keys, BATCH_MESSAGES_MAX).await > 0 {
        let Some(offline) = offline.upgrade() else { return };
        let mut by_owner: HashMap<Vec<u8>, Vec<Vec<u8>>> = HashMap::new();
        for key in keys.drain(..) {
            by_owner.entry(owner_of(&key).to_vec()).or_default().push(key);
        }
        // one task per account, so that a slow request does not delay the removals of other accounts, which
        // might log in again soon
        for keys in by_owner.into_values() {
            let offline = Arc::clone(&offline);
            spawn(async move { offline.report_delivered(keys).await });
        }
    }
}
