//! Moves late messages to the end of their archive. A message is late if it comes from another node
//! and its position is before messages that clients may have received already. An account's home
//! node is the node that makes all changes of the account. Messages are late after a network split,
//! or if two nodes were home node for a moment. Clients that ask only for newer messages would
//! never get late ones, so these get new ids at the end of the archive. A client that refers to an
//! old id gets an error and starts again (XEP-0313 §4.3).
//!
//! Both home nodes may have archived the same message, if the first one was lost before it could
//! acknowledge the message. Then only the copy with the greatest id stays, whether any of them is
//! late or not. All nodes follow this rule, so no node removes the copy that another one keeps. A
//! client that has read a part of the archive either has the message already, or finds it after
//! this part.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinError, spawn_blocking};
use tracing::{info, warn};

use crate::cluster::home_node::home_node;
use crate::features::archive::log::record::{LogRecord, OwnedRecord};
use crate::features::archive::replicated_log::ReceivedRecords;
use crate::features::archive::store::paging::ArchiveEntries;
use crate::features::archive::store::record::{
    ArchiveEntry, ArchiveRecord, LoggedMessage, archive_id, record_id,
};
use crate::features::archive::store::write_queue::ArchiveWrite;
use crate::features::archive::store::{
    ArchiveStore, OwnerSettings, RECENT_MICROS, ReplicatedPlace, Tail,
};
use crate::router::archive::id::ArchiveId;
use crate::session_manager::dedup::DedupId;
use crate::session_manager::delivery_token::DeliveryToken;
use crate::store::change::{ChangeError, DurableChange};
use crate::store::engine::StoreError;
use crate::store::{Table, key_of, owner_of};
use crate::util::supervision::lock;
use crate::xmpp::jid::BareJid;

/// Maximum number of messages that are moved together.
const MOVED_MAX: usize = 64;

/// Maximum number of messages that are removed in one change.
const REMOVED_MAX: usize = 256;

/// Number of messages that are read at once.
const READ_ROWS: usize = 256;

/// Maximum number of late messages that wait to be put in order. If there are more, the further
/// ones stay where they are. Two million take some 100 MB (not measured).
const WAITING_MAX: usize = 2_000_000;

/// The messages of one archive that are late, or of which another copy exists.
#[derive(Debug)]
struct LateIds {
    /// A time in microseconds since 1970: this node cannot tell whether earlier messages are late.
    /// By this time, `ArchiveStore::is_ordering_node` decides which node moves the late messages.
    /// The least value that `Tail::followed_since` had when one of the messages arrived.
    followed_since: u64,
    late: BTreeSet<ArchiveId>,
    /// Messages that are not late, but of which this node has archived another copy.
    copies: BTreeSet<ArchiveId>,
}

/// Late messages and copies that wait to be put in order.
#[derive(Debug, Default)]
pub(super) struct LateMessages {
    waiting: Mutex<WaitingIds>,
    has_entries: Notify,
}

#[derive(Debug, Default)]
struct WaitingIds {
    owners: BTreeMap<Box<str>, LateIds>,
    count: usize,
}

/// The changes that put the messages of one archive in order.
#[derive(Debug, Default, PartialEq, Eq)]
struct OrderPlan {
    /// Messages that get new ids at the end of the archive.
    moved: Vec<ArchiveId>,
    /// Copies that are removed, because a later copy of the same message stays.
    superfluous: Vec<ArchiveId>,
}

impl LateMessages {
    fn insert(&self, owner: &str, tail: &Tail, id: ArchiveId, place: ReplicatedPlace) {
        let mut waiting = lock(&self.waiting);
        if waiting.count >= WAITING_MAX {
            return;
        }
        // without this time, the message is a copy, and copies are not moved
        let followed_since = tail.followed_since.unwrap_or(u64::MAX);
        let new = || LateIds { followed_since, late: BTreeSet::new(), copies: BTreeSet::new() };
        let ids = waiting.owners.entry(owner.into()).or_insert_with(new);
        ids.followed_since = ids.followed_since.min(followed_since);
        let is_new = match place {
            ReplicatedPlace::Right => false,
            ReplicatedPlace::Late => ids.late.insert(id),
            ReplicatedPlace::Copy => ids.copies.insert(id),
        };
        waiting.count += usize::from(is_new);
        drop(waiting);
        self.has_entries.notify_one();
    }

    /// Waits for late messages, and takes all of them.
    async fn take(&self) -> BTreeMap<Box<str>, LateIds> {
        loop {
            let waiting = std::mem::take(&mut *lock(&self.waiting));
            if !waiting.owners.is_empty() {
                return waiting.owners;
            }
            self.has_entries.notified().await;
        }
    }
}

impl OrderPlan {
    /// Plans the changes for one message. `copies`: the ids of all its copies in the archive.
    /// `late`: the ids of late messages, which clients may have missed.
    fn add(&mut self, copies: &BTreeSet<ArchiveId>, late: &BTreeSet<ArchiveId>) {
        let Some(last) = copies.last() else { return };
        self.superfluous.extend(copies.iter().filter(|id| *id != last));
        // if any copy is in its place, clients have the message
        if copies.is_subset(late) {
            self.moved.push(*last);
        }
    }
}

/// The error if a task that reads from the disk has panicked.
fn failed(error: JoinError) -> ChangeError {
    ChangeError::Store(error.to_string())
}

impl ArchiveStore {
    /// Looks for late messages among those that replication has copied from other nodes to the
    /// durable table. `keys`: the row keys of the copied messages.
    pub fn note_replicated_messages(&self, keys: &[Vec<u8>]) {
        for key in keys {
            let owner = owner_of(key);
            let id = key.get(owner.len() + 1..).and_then(ArchiveId::of_key);
            if let (Ok(owner), Some(id)) = (std::str::from_utf8(owner), id) {
                self.note_replicated(owner, id);
            }
        }
    }

    /// Looks for late messages among the records that other nodes have sent for the log; runs until
    /// the log is closed.
    pub(super) async fn watch_received(
        self: Arc<Self>,
        mut received: mpsc::Receiver<ReceivedRecords>,
    ) {
        while let Some(records) = received.recv().await {
            for (owner, id) in records {
                self.note_replicated(&owner, archive_id(id));
            }
        }
    }

    /// If a message that another node has archived is late, or is a copy of one that this node has
    /// archived, queues it for [`Self::order_late_messages`]. Usually this node has not recently
    /// been the home node of the account, and nothing needs to be done.
    fn note_replicated(&self, owner: &str, id: ArchiveId) {
        let Some(tail) = self.tails.get(owner).map(|tail| Arc::clone(&tail)) else { return };
        let mut tail = lock(&tail);
        let place = tail.note_replicated(id);
        if place != ReplicatedPlace::Right {
            self.late_messages.insert(owner, &tail, id, place);
        }
    }

    /// Puts late messages in order; runs until the process ends.
    pub(super) async fn order_late_messages(self: Arc<Self>) {
        loop {
            for (owner, late) in self.late_messages.take().await {
                let Ok(owner) = BareJid::parse(&owner) else { continue };
                if let Err(error) = self.put_in_order(&owner, late).await {
                    warn!(%owner, %error, "cannot put late messages in order");
                }
            }
        }
    }

    async fn put_in_order(
        self: &Arc<Self>,
        owner: &BareJid,
        late: LateIds,
    ) -> Result<(), ChangeError> {
        self.flush().await;
        let is_ordering_node = self.is_ordering_node(owner, late.followed_since);
        let (store, name) = (Arc::clone(self), owner.clone());
        let plan = spawn_blocking(move || store.plan_order(&name, late)).await;
        let OrderPlan { mut moved, mut superfluous } = plan.map_err(failed)??;
        if !is_ordering_node {
            moved.clear();
        }
        // Versions without the log remove the copy that arrives late, whichever it is. If such a
        // node is the other home node, both copies would go.
        if self.log.as_ref().is_none_or(|log| !log.is_in_use()) {
            superfluous.clear();
        }
        let count = moved.len();
        for batch in moved.chunks(MOVED_MAX) {
            self.move_to_end(owner, batch).await?;
        }
        self.remove_messages(owner, superfluous).await?;
        if count > 0 {
            info!(%owner, count, "moved late messages of another home node to the end of the archive");
        }
        Ok(())
    }

    /// Finds all copies of the late messages, and plans which are moved or removed. The search
    /// begins ten minutes before the first late message.
    fn plan_order(
        &self,
        owner: &BareJid,
        LateIds { mut late, mut copies, .. }: LateIds,
    ) -> Result<OrderPlan, StoreError> {
        let me = self.durable.cluster().me().id;
        let mut settled = HashSet::new();
        for id in late.iter().chain(&copies) {
            let key = key_of(owner.as_str(), &id.key());
            // if the disk of this node has failed, other nodes send its messages back
            let is_own = self.durable.writer_of(Table::Archive, &key)? == Some(me);
            // a message that was retracted is an old one, which was written again
            let row = self.durable.get(Table::Archive, &key)?;
            let is_retracted = row
                .and_then(|row| ArchiveRecord::decode(&row))
                .is_some_and(|record| record.is_tombstone());
            let is_settled = is_own || is_retracted || self.is_imported(owner, *id)?;
            settled.extend(is_settled.then_some(*id));
        }
        late.retain(|id| !settled.contains(id));
        copies.retain(|id| !settled.contains(id));
        let Some(first) = late.first().into_iter().chain(copies.first()).min() else {
            return Ok(OrderPlan::default());
        };
        let start = first.micros.saturating_sub(RECENT_MICROS);
        let messages: HashSet<DedupId> = late.iter().chain(&copies).map(|id| id.dedup_id).collect();
        let mut copies: HashMap<DedupId, BTreeSet<ArchiveId>> = HashMap::new();
        let reader = self.reader(owner, start)?;
        let mut after = ArchiveId { micros: start, dedup_id: 0 }.previous();
        loop {
            let entries = reader.after(after, READ_ROWS)?;
            let Some(last) = entries.last().map(|entry| entry.id) else { break };
            let ids = entries.iter().map(|entry| entry.id);
            for id in ids.filter(|id| messages.contains(&id.dedup_id)) {
                copies.entry(id.dedup_id).or_default().insert(id);
            }
            after = Some(last);
        }
        let mut plan = OrderPlan::default();
        copies.values().for_each(|copies| plan.add(copies, &late));
        // they keep their order
        plan.moved.sort_unstable();
        Ok(plan)
    }

    /// Whether a message in the log was imported. Such a message does not count as late, although
    /// it may come from another node after newer ones.
    fn is_imported(&self, owner: &BareJid, id: ArchiveId) -> Result<bool, StoreError> {
        let Some(log) = &self.log else { return Ok(false) };
        let id = record_id(id);
        let found = log.log().records_from(owner.as_str(), id, 1)?.pop();
        let value = found.filter(|record| record.id == id).and_then(|record| record.value);
        let message = value.and_then(|value| LoggedMessage::decode(&value));
        Ok(message.is_some_and(|message| message.is_imported))
    }

    /// Archives messages again, as new ones, and removes them from their old positions when the new
    /// copies are on disks. Messages for which the queue has no room stay where they are.
    async fn move_to_end(
        self: &Arc<Self>,
        owner: &BareJid,
        ids: &[ArchiveId],
    ) -> Result<(), ChangeError> {
        let (store, name, ids) = (Arc::clone(self), owner.clone(), ids.to_vec());
        let read = spawn_blocking(move || -> Result<Vec<ArchiveEntry>, StoreError> {
            let (reader, mut found) = (store.reader(&name, 0)?, Vec::new());
            for id in ids {
                let next = reader.after(id.previous(), 1)?.into_iter().next();
                found.extend(next.filter(|entry| entry.id == id));
            }
            Ok(found)
        });
        let entries = read.await.map_err(failed)??;
        let moved: Vec<ArchiveId> = entries
            .into_iter()
            .filter_map(|ArchiveEntry { id, record }| {
                self.archive_at_end(owner, id.dedup_id, record).then_some(id)
            })
            .collect();
        self.flush().await;
        self.remove_messages(owner, moved).await
    }

    /// Queues a late message to be written at the end of an archive. `false`: the queue is full.
    fn archive_at_end(&self, owner: &BareJid, dedup_id: DedupId, record: ArchiveRecord) -> bool {
        let members = self.durable.cluster().members();
        let is_home = members.home_node(owner.as_str().as_bytes()) == members.me();
        let incarnation = self.settings(owner).first().and_then(OwnerSettings::incarnation_tag);
        let now = self.new_position(self.durable.cluster_time_millis());
        self.with_tail(owner, |tail| {
            let last_assigned = tail.last_assigned;
            let id = tail.assign_id(now, dedup_id);
            // the new position must not make messages of the current home node look late
            if !is_home {
                tail.last_assigned = last_assigned;
            }
            let (owner, record) = (owner.clone(), ArchiveRecord { number: 0, ..record });
            let token = DeliveryToken::default();
            self.enqueue(tail, ArchiveWrite { owner, id, record, incarnation, token })
        })
    }

    /// Removes messages from the log and from the durable table, wherever they are.
    async fn remove_messages(
        self: &Arc<Self>,
        owner: &BareJid,
        ids: Vec<ArchiveId>,
    ) -> Result<(), ChangeError> {
        for batch in ids.chunks(REMOVED_MAX) {
            let (store, name, batch) = (Arc::clone(self), owner.clone(), batch.to_vec());
            let find = spawn_blocking(move || store.removals(&name, &batch));
            let (rows, records) = find.await.map_err(failed)??;
            if !rows.is_empty() {
                self.durable.change(rows).await?;
            }
            if let Some(log) = self.log.as_ref().filter(|_| !records.is_empty()) {
                log.append(records).await?;
            }
        }
        Ok(())
    }

    /// Returns the changes that remove the messages `ids` of an archive: those of the durable
    /// table, and those of the log.
    pub(super) fn removals(
        &self,
        owner: &BareJid,
        ids: &[ArchiveId],
    ) -> Result<(Vec<DurableChange>, Vec<OwnedRecord>), StoreError> {
        let (mut rows, mut records) = (Vec::new(), Vec::new());
        for id in ids {
            let key = key_of(owner.as_str(), &id.key());
            if self.durable.get(Table::Archive, &key)?.is_some() {
                rows.push(DurableChange::remove(Table::Archive, key));
            }
            let Some(log) = &self.log else { continue };
            let id = record_id(*id);
            let found = log.log().records_from(owner.as_str(), id, 1)?;
            if found.first().is_some_and(|record| record.id == id) {
                let record = LogRecord { id, value: None };
                records.push(OwnedRecord { owner: owner.as_str().into(), record });
            }
        }
        Ok((rows, records))
    }

    /// Whether this node must move the late messages of an account. Normally the account's home
    /// node moves them. But a home node that was started after `followed_since` (see `Tail`) cannot
    /// tell which messages are late. In this case, the previous home node moves them.
    fn is_ordering_node(&self, account: &BareJid, followed_since: u64) -> bool {
        let (members, key) = (self.durable.cluster().members(), account.as_str().as_bytes());
        let (me, home) = (members.me(), members.home_node(key));
        let others = members.iter().filter(|member| member.node.id != home);
        let former_home = home_node(key, others.map(|member| &member.node.name));
        let is_home_new = home.generation.saturating_mul(1_000) > followed_since;
        home == me
            || (is_home_new && former_home == members.get(me).map(|member| &member.node.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(positions: &[u64]) -> BTreeSet<ArchiveId> {
        positions.iter().map(|micros| ArchiveId { micros: *micros, dedup_id: 7 }).collect()
    }

    fn plan(copies: &[u64], late: &[u64]) -> (Vec<u64>, Vec<u64>) {
        let mut plan = OrderPlan::default();
        plan.add(&ids(copies), &ids(late));
        let micros = |ids: Vec<ArchiveId>| ids.iter().map(|id| id.micros).collect();
        (micros(plan.moved), micros(plan.superfluous))
    }

    #[test]
    fn late_message_is_moved_unless_clients_have_a_copy() {
        assert_eq!(plan(&[5], &[5]), (vec![5], vec![]));
        assert_eq!(
            plan(&[5, 9], &[5]),
            (vec![], vec![5]),
            "archived again after the node was lost"
        );
        assert_eq!(
            plan(&[5, 9], &[9]),
            (vec![], vec![5]),
            "both sides of a split have archived it"
        );
        assert_eq!(plan(&[5, 9], &[5, 9]), (vec![9], vec![5]));
    }

    /// Nodes remove copies of a message at the same time, although they know different copies and
    /// find different ones late. One copy must stay.
    #[test]
    fn archived_message_keeps_a_copy_whichever_nodes_remove_the_others() {
        let copies = [1, 2, 3];
        let known_by = |bits: u32| -> Vec<u64> {
            copies
                .into_iter()
                .zip(0..)
                .filter(|(_, at)| bits & 1 << at > 0)
                .map(|(id, _)| id)
                .collect()
        };
        for (one, other) in (1..8).flat_map(|one| (1..8).map(move |other| (one, other))) {
            let mut left = ids(&known_by(one | other));
            for known in [one, other].map(known_by) {
                let (_, superfluous) = plan(&known, &known);
                left.retain(|id| !superfluous.contains(&id.micros));
            }
            assert!(!left.is_empty(), "{one:b} {other:b}");
        }
    }
}
