//! Brings owners into the cache: from their home node, which so gets a copy too, or else from the
//! database. While the database is away, any node that has a copy will do.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all};
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Reply, Service};
use jabiru_util::supervision::spawn;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use super::cache::{Installed, PendingLoad, Source};
use super::client::wait_in_place;
use super::owner_copy::{Extent, OwnerCopy};
use super::sql::DatabaseError;
use super::{Database, items, metrics};

/// Asks a node for its copy of an owner.
const COPY: Service<CopyRequest, Option<OwnerCopy>> =
    Service::new(102, "copies of owners", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(1))
        .repeatable();

/// Maximum number of owners in one statement. Measured: with 20, an owner costs a quarter.
const BATCH_OWNERS_MAX: usize = 32;

/// Maximum number of such statements in progress. Further owners wait, and share the next one.
const BATCHES_MAX: usize = 4;

/// Maximum number of owners that are being loaded. Further loads fail. Unmeasured default.
const LOADS_MAX: usize = 100_000;

/// How often a load is repeated because updates have overtaken it.
const TRIES_MAX: usize = 5;

type LoadResult = Result<(), DatabaseError>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CopyRequest {
    pub(super) owner: Bytes,
    /// Whether a node without a copy is to read the database.
    pub(super) may_load: bool,
}

/// The loads in progress.
pub(super) struct Loads {
    running: Mutex<HashMap<Bytes, Shared<BoxFuture<'static, LoadResult>>>>,
    /// The owners for the next statement, each with the callers that wait for it.
    waiting: Mutex<HashMap<Bytes, Vec<oneshot::Sender<LoadResult>>>>,
    batches: Semaphore,
}

impl Default for Loads {
    fn default() -> Self {
        let batches = Semaphore::new(BATCHES_MAX);
        Self { running: Mutex::default(), waiting: Mutex::default(), batches }
    }
}

fn aborted() -> DatabaseError {
    DatabaseError::Unusable("a load was aborted".into())
}

pub(super) fn changes_too_fast() -> DatabaseError {
    DatabaseError::Busy("other nodes keep changing the same rows".into())
}

impl Database {
    pub(super) fn serve_copies(self: &Arc<Self>) {
        self.cluster.serve(COPY, self, Self::answer_copy_request);
    }

    /// Loads an owner, and waits for the database if necessary.
    pub(super) async fn load(self: &Arc<Self>, owner: &[u8]) -> LoadResult {
        let begun = Instant::now();
        loop {
            match self.load_once(owner).await {
                Err(error) if self.client.wait_for_retry(begun, &error).await => {}
                result => return result,
            }
        }
    }

    /// Loads an owner, or fails without waiting for the end of an outage.
    pub(super) async fn load_once(self: &Arc<Self>, owner: &[u8]) -> LoadResult {
        if self.cache.contains(owner) {
            return Ok(());
        }
        let load = {
            let mut running = self.loads.running.lock();
            if running.len() >= LOADS_MAX && !running.contains_key(owner) {
                return Err(DatabaseError::Unusable("too many loads are in progress".into()));
            }
            let start = |owner: &Bytes| {
                let (this, owner) = (Arc::clone(self), owner.clone());
                let task = spawn(async move {
                    let result = this.fetch(&owner).await;
                    this.loads.running.lock().remove(&owner);
                    result
                });
                task.map(|result| result.unwrap_or_else(|_| Err(aborted()))).boxed().shared()
            };
            running.entry(Bytes::copy_from_slice(owner)).or_insert_with_key(start).clone()
        };
        load.await
    }

    /// Loads an owner for a caller that cannot wait asynchronously. No other node is asked, because
    /// its answer could depend on the task that is blocked here.
    pub(super) fn load_in_place(&self, owner: &[u8], extent: Extent) -> LoadResult {
        metrics::BLOCKING_LOADS.add(1);
        wait_in_place(self.read_owners(&[owner], extent))
    }

    /// Reads owners, which must differ, from the database, whether or not they have copies.
    pub(super) async fn read_owners(&self, owners: &[&[u8]], extent: Extent) -> LoadResult {
        let is_global = owners.iter().any(|owner| self.is_global(owner));
        let extent = if is_global { Extent::Whole } else { extent };
        let mut owners = owners.to_vec();
        for _ in 0..TRIES_MAX {
            let pending: Vec<_> = owners.iter().map(|owner| self.cache.begin_load(owner)).collect();
            // asked before the statement: after the move, the embedded store is emptied
            let is_moving = self.is_moving();
            let load = items::load(&owners, extent, self.now_millis(), self.client.has_citus());
            let rows = self.client.query(load).await?;
            let (copies, mut outdated) = (items::loaded(&owners, rows), Vec::new());
            for ((owner, pending), mut copy) in owners.iter().zip(&pending).zip(copies) {
                if is_moving && !copy.version.is_stored() {
                    for (key, row) in self.embedded_rows(owner)? {
                        copy.insert(key, Some(row));
                    }
                }
                if !self.install(owner, pending, copy, Source::Database) {
                    outdated.push(*owner);
                }
            }
            if outdated.is_empty() {
                return Ok(());
            }
            owners = outdated;
        }
        Err(changes_too_fast())
    }

    async fn fetch(self: &Arc<Self>, owner: &Bytes) -> LoadResult {
        let members = self.cluster.members();
        let home = members.home_node(owner);
        let first = match home == members.me() {
            true => self.session_nodes(owner).into_iter().find(|node| *node != home),
            false => Some(home),
        };
        let first = first.filter(|_| !self.is_global(owner));
        if self.fetch_from_nodes(owner, first.into_iter().collect(), first == Some(home)).await {
            return Ok(());
        }
        let Err(error) = self.read_in_batch(owner).await else { return Ok(()) };
        let others = members.others().map(|member| member.node.id).collect();
        if !self.is_global(owner) && self.fetch_from_nodes(owner, others, false).await {
            return Ok(());
        }
        Err(error)
    }

    /// Takes the latest copy that one of `nodes` has. Returns whether that has worked.
    async fn fetch_from_nodes(&self, owner: &Bytes, nodes: Vec<NodeId>, may_load: bool) -> bool {
        let pending = self.cache.begin_load(owner);
        let request = CopyRequest { owner: owner.clone(), may_load };
        let calls: Vec<_> =
            nodes.iter().map(|node| self.cluster.call(COPY, *node, &request)).collect();
        let copies = join_all(calls).await.into_iter().flatten().flatten();
        let latest = copies.max_by_key(|copy| copy.version.number);
        latest.is_some_and(|copy| self.install(owner, &pending, copy, Source::Node))
    }

    /// Reads an owner from the database, together with others that wait.
    async fn read_in_batch(self: &Arc<Self>, owner: &Bytes) -> LoadResult {
        let (sender, receiver) = oneshot::channel();
        self.loads.waiting.lock().entry(owner.clone()).or_default().push(sender);
        let this = Arc::clone(self);
        spawn(async move {
            let _permit = this.loads.batches.acquire().await;
            let batch: Vec<_> =
                this.loads.waiting.lock().extract_if(|_, _| true).take(BATCH_OWNERS_MAX).collect();
            if batch.is_empty() {
                return;
            }
            let owners: Vec<&[u8]> = batch.iter().map(|(owner, _)| &owner[..]).collect();
            let result = this.read_owners(&owners, Extent::Small).await;
            for (owner, senders) in batch {
                let result = if this.cache.contains(&owner) { Ok(()) } else { result.clone() };
                // a caller may have stopped waiting
                senders.into_iter().for_each(|sender| drop(sender.send(result.clone())));
            }
        });
        receiver.await.unwrap_or_else(|_| Err(aborted()))
    }

    fn answer_copy_request(self: Arc<Self>, request: CopyRequest, reply: Reply<Option<OwnerCopy>>) {
        let CopyRequest { owner, may_load } = request;
        // a copy that may have missed an update is passed on only if there is nothing better
        if !self.is_in_use() || self.has_doubts() && !self.client.is_away() {
            return reply.send(&None);
        }
        let small_copy = |this: &Self, owner: &[u8]| {
            let mut copy = this.cache.read(owner, OwnerCopy::clone)?;
            copy.unload_large_rows();
            Some(copy)
        };
        let copy = small_copy(&self, &owner);
        if copy.is_some() || !may_load {
            return reply.send(&copy);
        }
        spawn(async move {
            // after an error, the other node tries itself
            let _ = self.read_in_batch(&owner).await;
            reply.send(&small_copy(&self, &owner));
        });
    }

    /// Returns `false` if the copy is outdated.
    fn install(
        &self,
        owner: &[u8],
        pending: &PendingLoad<'_>,
        copy: OwnerCopy,
        source: Source,
    ) -> bool {
        match pending.install(copy, source, || self.counters.count_reload(owner)) {
            Installed::Outdated => return false,
            Installed::Unchanged | Installed::New => {}
            Installed::Replaced(new_keys) => self.report_commit(&new_keys),
        }
        true
    }
}
