//! Delivers the messages that a node has archived while it was cut off, if it has ended before it was
//! back. Its notes of what the sessions here have missed are gone, and a client that keeps its session
//! reads no archive.
//!
//! This node has all messages of its own side in the archives that it has kept since the loss. So a
//! record of that time which arrives after the restart is from the other side. Each keeper delivers it,
//! and sessions drop the repetitions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::{ClusterNode, NodeName, NodeState};
use jabiru_router::archive::chat_retraction::RetractionSearch;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::stanza_id::with_stanza_id;
use jabiru_router::extension::RouterHandle;
use jabiru_store::engine::StoreError;
use jabiru_store::log::driver::ReceivedRecords;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::archive::store::ArchiveStore;
use crate::archive::store::paging::ArchiveEntries;
use crate::archive::store::record::{ArchiveEntry, archive_id};
use crate::archive::store::retractions::RETRACTIONS;
use crate::archive::store::separations::REMEMBERED_MAX;
use crate::archive::store::sequence::{HANDOVER_MICROS_MAX, PROMPT_MICROS_MAX, check_archive};
use crate::archive::store::storage::ArchiveReader;

/// How long after its restart the records of a node are expected, in microseconds. This is an
/// unmeasured default.
const EXPECTED_MICROS_MAX: u64 = 600_000_000;

/// Maximum number of messages that wait for one account with sessions; the oldest are left to the
/// archive. A session recognises repetitions among twice as many.
const WAITING_MAX: usize = 256;

/// See the top of this file.
#[derive(Debug, Default)]
pub(super) struct StrandedMessages {
    silences: Mutex<VecDeque<Silence>>,
    waiting: Mutex<BTreeMap<Box<str>, BTreeSet<ArchiveId>>>,
    has_work: Notify,
}

/// A node that has fallen silent. Times are in microseconds since 1970.
#[derive(Debug)]
struct Silence {
    node: ClusterNode,
    lost: u64,
    restarted: Option<u64>,
    /// The members before the loss. Without one of them, this node fetches further archives.
    members: Vec<NodeName>,
}

impl StrandedMessages {
    pub(super) fn note_members(&self, former: &ClusterMembers, present: &ClusterMembers, now: u64) {
        let mut silences = self.silences.lock();
        // a node that joins has yet to fetch the messages of its own side
        let has_joined = former.get(former.me()).is_some_and(|me| me.state != NodeState::Joining);
        for lost in former.others().filter(|one| has_joined && present.is_silent(one.node.id)) {
            if silences.len() >= REMEMBERED_MAX {
                silences.pop_front();
            }
            let members = former.iter().map(|member| member.node.name.clone()).collect();
            silences.push_back(Silence {
                node: lost.node.clone(),
                lost: now,
                restarted: None,
                members,
            });
        }
        // a node that is back without a restart has its notes
        silences.retain(|silence| !present.contains(silence.node.id));
        for silence in silences.iter_mut().filter(|one| present.named(&one.node.name).is_some()) {
            silence.restarted.get_or_insert(now);
        }
    }
}

impl ArchiveStore {
    pub(super) fn note_stranded(&self, records: &ReceivedRecords, now: u64) {
        let cluster = self.durable.cluster();
        let mut silences = self.stranded.silences.lock();
        silences
            .retain(|silence| silence.restarted.is_none_or(|at| now < at + EXPECTED_MICROS_MAX));
        for silence in silences.iter() {
            let Some(restarted) = silence.restarted else { continue };
            let end = restarted.min(now.saturating_sub(PROMPT_MICROS_MAX));
            let time = silence.lost.saturating_sub(HANDOVER_MICROS_MAX)..end;
            let mut stranded =
                records.iter().filter(|(_, id)| time.contains(&id.micros())).peekable();
            let is_absent = |name: &NodeName| cluster.members().named(name).is_none();
            if stranded.peek().is_none() || silence.members.iter().any(is_absent) {
                continue;
            }
            let mut waiting = self.stranded.waiting.lock();
            for (owner, id) in stranded {
                if cluster.tables().sessions.find(owner).is_empty() {
                    continue;
                }
                let ids = waiting.entry((**owner).into()).or_default();
                ids.insert(archive_id(*id));
                if ids.len() > WAITING_MAX {
                    ids.pop_first();
                }
            }
            self.stranded.has_work.notify_one();
        }
    }

    /// Leaves out the messages whose retractions have waited for them. Clients have had those already.
    async fn read_unretracted(
        &self,
        account: &BareJid,
        ids: BTreeSet<ArchiveId>,
    ) -> Result<Vec<ArchiveEntry>, StoreError> {
        // the rows first: one that is carried out meanwhile has then left a tombstone
        let retractions = self.durable.load(account.as_str()).await?.all(&RETRACTIONS)?;
        let read = move |reader: &ArchiveReader<'_>| read_undelivered(reader, ids);
        let mut entries = self.storage.page(account.as_str(), read).await?;
        let mut search = RetractionSearch::new(account);
        for (_, retraction) in &retractions {
            search.add(retraction, ());
        }
        // the search goes from the newest message to the oldest
        entries.reverse();
        entries.retain(|entry| {
            let message = Stanza::parse_bytes(entry.record.message.clone());
            message.is_ok_and(|message| search.check(&message).is_none())
        });
        entries.reverse();
        Ok(entries)
    }

    /// Runs until the process ends.
    pub(in crate::archive) async fn deliver_stranded(
        self: Arc<Self>,
        router: Arc<dyn RouterHandle>,
    ) {
        loop {
            self.stranded.has_work.notified().await;
            let waiting = std::mem::take(&mut *self.stranded.waiting.lock());
            for (owner, ids) in waiting {
                let Ok(account) = BareJid::parse(&owner) else { continue };
                let entries = self.read_unretracted(&account, ids).await.unwrap_or_else(|error| {
                    warn!(%owner, %error, "cannot read late messages: clients lack them until they read the archive");
                    Vec::new()
                });
                for entry in entries {
                    let message = Stanza::parse_bytes(entry.record.message.clone());
                    let (Ok(message), Some(id)) = (message, entry.own_id()) else { continue };
                    let message = with_stanza_id(message, &account, id);
                    let sent = UNIX_EPOCH + Duration::from_micros(entry.time());
                    router.deliver_late(&account, &message, entry.id.dedup_id, sent);
                }
            }
        }
    }
}

/// Reads the messages `ids`, except those that are deleted, retracted or imported, or were sent again
/// on this side.
fn read_undelivered(
    reader: &ArchiveReader<'_>,
    mut ids: BTreeSet<ArchiveId>,
) -> Result<Vec<ArchiveEntry>, StoreError> {
    let Some(first) = ids.first().copied() else { return Ok(Vec::new()) };
    for [earlier, later] in check_archive(reader, first, |id| reader.keeps_place(id))?.1 {
        if !ids.remove(&later) {
            ids.remove(&earlier);
        }
    }
    let mut entries = Vec::new();
    for id in ids {
        if let Some(entry) = reader.after(id.previous(), 1)?.into_iter().next()
            && entry.id == id
            && !entry.record.is_tombstone()
            && !reader.keeps_place(id)?
        {
            entries.push(entry);
        }
    }
    Ok(entries)
}
