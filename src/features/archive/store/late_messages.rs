//! Moves late messages to the end of their archive, and removes duplicates.
//!
//! An account's home node makes all changes to its archive, and gives each message a position,
//! which is a timestamp. A network split or a membership change can leave an account with two home
//! nodes for a while. A message is late if it arrives from another node with a position before
//! messages that clients may already have received. Clients that ask only for newer messages would
//! never get it, so it gets a new id at the end of the archive. A client that refers to the old id
//! gets an error and starts again (XEP-0313 §4.3).
//!
//! Two home nodes may also archive the same message, if the first was lost before it could
//! acknowledge the message. Only the copy with the greatest id is then kept, whether or not any
//! copy is late. All nodes follow this rule, so no node removes the copy that another node keeps. A
//! client that has read the archive up to some point either has the message already or finds it
//! after that point.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use jabiru_cluster::home_node::home_node;
use jabiru_router::archive::id::ArchiveId;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_store::engine::StoreError;
use jabiru_store::log::driver::ReceivedRecords;
use jabiru_util::{info, warn};
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use crate::archive::store::paging::{ArchiveEntries, find_entry};
use crate::archive::store::record::{ArchiveEntry, ArchiveRecord, archive_id};
use crate::archive::store::storage::ArchiveReader;
use crate::archive::store::write_queue::ArchiveWrite;
use crate::archive::store::{ArchiveStore, RECENT_MICROS, ReplicatedPlace, Tail};

/// Maximum number of messages that are moved together.
const MOVED_MAX: usize = 64;

/// Number of messages that are read at once.
const READ_ROWS: usize = 256;

/// Maximum number of late messages that wait to be moved. Late messages beyond this limit stay
/// where they are. Two million entries take about 100 MB (not measured).
const WAITING_MAX: usize = 2_000_000;

/// The ids of the late or duplicate messages of one archive.
#[derive(Debug)]
struct LateIds {
    /// The position after which this node can detect late messages in this archive: the smallest
    /// `Tail::followed_since` at which an id was queued. `ArchiveStore::is_ordering_node` uses the
    /// position to decide whether this node is responsible for moving the late messages.
    followed_since: u64,
    late: BTreeSet<ArchiveId>,
    /// Messages that are not late, but are duplicates of messages that this node has archived.
    copies: BTreeSet<ArchiveId>,
}

/// The queue of late messages that wait to be moved, and of duplicates that wait to be removed.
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

/// The planned changes to one archive: which late messages to move, and which duplicates to remove.
#[derive(Debug, Default, PartialEq, Eq)]
struct OrderPlan {
    /// Messages that get new ids at the end of the archive.
    moved: Vec<ArchiveId>,
    /// Copies that are removed, because a later copy of the same message stays.
    superfluous: Vec<ArchiveId>,
}

impl LateMessages {
    fn insert(&self, owner: &str, tail: &Tail, id: ArchiveId, place: ReplicatedPlace) {
        let mut waiting = self.waiting.lock();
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

    /// Waits until the queue has entries, then empties it. Returns the queued ids, grouped by the
    /// owner of the archive.
    async fn take(&self) -> BTreeMap<Box<str>, LateIds> {
        loop {
            let waiting = std::mem::take(&mut *self.waiting.lock());
            if !waiting.owners.is_empty() {
                return waiting.owners;
            }
            self.has_entries.notified().await;
        }
    }
}

impl OrderPlan {
    /// Plans the changes for one message. `copies` holds the ids of all its copies in the archive.
    /// `late` holds the ids of the archive's late messages, which clients may have missed.
    fn add(&mut self, copies: &BTreeSet<ArchiveId>, late: &BTreeSet<ArchiveId>) {
        let Some(last) = copies.last() else { return };
        self.superfluous.extend(copies.iter().filter(|id| *id != last));
        // if any copy is in its place, clients have the message
        if copies.is_subset(late) {
            self.moved.push(*last);
        }
    }
}

/// Plans which messages of an archive to move, and which duplicates to remove. `late` has the
/// ids of late messages, and `copies` has the ids of suspected duplicates.
///
/// The function searches the archive for every occurrence of these messages. A duplicate can have
/// an earlier position, so the search begins `RECENT_MICROS` (ten minutes) before the earliest
/// of the ids.
fn plan_order(
    reader: &ArchiveReader<'_>,
    LateIds { mut late, mut copies, .. }: LateIds,
) -> Result<OrderPlan, StoreError> {
    let mut settled = HashSet::new();
    for id in late.iter().chain(&copies) {
        settled.extend(reader.keeps_place(*id)?.then_some(*id));
    }
    late.retain(|id| !settled.contains(id));
    copies.retain(|id| !settled.contains(id));
    let Some(first) = late.first().into_iter().chain(copies.first()).min() else {
        return Ok(OrderPlan::default());
    };
    let start = first.micros.saturating_sub(RECENT_MICROS);
    let messages: HashSet<DedupId> = late.iter().chain(&copies).map(|id| id.dedup_id).collect();
    let mut copies: HashMap<DedupId, BTreeSet<ArchiveId>> = HashMap::new();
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

impl ArchiveStore {
    /// Looks for late messages among the log records received from other nodes. Runs until the log
    /// is closed.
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

    /// Queues a message from another node for [`Self::order_late_messages`], if the message is late
    /// or a duplicate.
    ///
    /// Does nothing unless this node has the end of the archive in memory (`tails`). Normally only
    /// the account's current or recent home node has it.
    fn note_replicated(&self, owner: &str, id: ArchiveId) {
        let Some(tail) = self.tails.get(owner).map(|tail| Arc::clone(&tail)) else { return };
        let mut tail = tail.lock();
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
    ) -> Result<(), StoreError> {
        self.flush().await;
        let is_ordering_node = self.is_ordering_node(owner, late.followed_since);
        let plan = self.storage.page(owner.as_str(), |reader| plan_order(reader, late)).await;
        let OrderPlan { mut moved, superfluous } = plan?;
        if !is_ordering_node {
            moved.clear();
        }
        let count = moved.len();
        for batch in moved.chunks(MOVED_MAX) {
            self.move_to_end(owner, batch).await?;
        }
        self.storage.remove(owner.as_str(), &superfluous).await?;
        if count > 0 {
            info!(%owner, count, "moved late messages of another home node to the end of the archive");
        }
        Ok(())
    }

    /// Moves messages to the end of the archive. Each message is archived again with a new id, and
    /// the old copy is removed once the new copy is on disk. If the write queue has no room for a
    /// message, that message stays where it is.
    async fn move_to_end(
        self: &Arc<Self>,
        owner: &BareJid,
        ids: &[ArchiveId],
    ) -> Result<(), StoreError> {
        let ids = ids.to_vec();
        let read = move |reader: &ArchiveReader<'_>| {
            ids.into_iter().filter_map(|id| find_entry(reader, id).transpose()).collect()
        };
        let entries: Vec<ArchiveEntry> = self.storage.page(owner.as_str(), read).await?;
        let incarnation = self.settings(owner)?.first().map_or(0, |settings| settings.incarnation);
        let moved: Vec<ArchiveId> = entries
            .into_iter()
            .filter_map(|ArchiveEntry { id, record }| {
                self.archive_at_end(owner, incarnation, id.dedup_id, record).then_some(id)
            })
            .collect();
        self.flush().await;
        self.storage.remove(owner.as_str(), &moved).await
    }

    /// Queues a late message to be written at the end of an archive. Returns `false` if the queue
    /// is full.
    fn archive_at_end(
        &self,
        owner: &BareJid,
        incarnation: u32,
        dedup_id: DedupId,
        record: ArchiveRecord,
    ) -> bool {
        let is_home = self.storage.is_home(owner.as_str());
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

    /// Whether this node is responsible for moving an account's late messages. `followed_since` is
    /// the position (a time) after which this node can detect late messages in the archive.
    ///
    /// Normally only the account's home node is responsible. But a newly started node cannot tell
    /// which messages are late. So the previous home node is responsible too, if the current home
    /// node started after `followed_since`.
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
