//! Writes queued archive messages in batches to the log, the append-only files that are replicated
//! between nodes. A batch starts without waiting for the previous batch to reach the disks, because
//! that takes a long time if the nodes are far apart.
//!
//! The fallback is the durable table, whose rows every node has on disk. It is used if no node can
//! write to its log, or while the cluster includes a node of an older version, which has no log.

use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_store::DurableTables;
use jabiru_store::change::DurableChange;
use jabiru_store::log::driver::ReplicatedLog;
use jabiru_store::log::requests::APPEND_BYTES_MAX;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::BareJid;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::archive::metrics;
use crate::archive::store::ArchiveStore;
use crate::archive::store::write_queue::ArchiveWrite;

/// Maximum number of batches that are being written at the same time. At this limit, new messages
/// wait and are then written together.
///
/// Each batch is sent to other nodes in requests of its own. A higher limit would mean more and
/// smaller requests, whose overhead takes bandwidth on a slow network. This is an unmeasured
/// default.
const RUNNING_MAX: usize = 10;

/// Minimum time between two batches. Without it, a load of a few thousand messages per second would
/// produce many tiny batches, which would use most of the CPU time. A much longer interval would
/// delay acknowledgements to clients, which may have to wait until the message is on two disks.
/// This is an unmeasured default.
const BATCH_INTERVAL: Duration = Duration::from_millis(8);

/// Maximum total size of the messages in one write to the durable table, in bytes. A message that
/// exceeds the limit is written alone.
const BATCH_BYTES: usize = 128 << 10;
/// Maximum number of messages in one write to the durable table.
const BATCH_MAX: usize = 256;

/// The pause before a failed write is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long a newly started node waits for an archive's latest messages from other nodes, before it
/// writes to that archive.
///
/// Each message in an archive has a sequence number. Without the wait, the node would reuse
/// sequence numbers. Clients would then get wrong message counts, which are computed from those
/// numbers.
const COMPLETION_TIME_MAX: Duration = Duration::from_secs(2);

/// A map from an archive's owner (an account or a room) to the messages to write, oldest first.
type WritesByOwner = HashMap<BareJid, Vec<ArchiveWrite>>;

/// The rows of one write to the durable table, and the delivery tokens of their messages. The
/// tokens end as `stored` when the write is confirmed.
type RowBatch = (Vec<DurableChange>, Vec<DeliveryToken>);

/// Messages that are being written.
#[derive(Debug)]
struct RunningBatch {
    /// The task that writes the messages to the log. It returns the messages that the log did not
    /// accept, grouped by archive. The field is `None` if the whole batch was already written to
    /// the durable table.
    logging: Option<JoinHandle<Vec<Vec<ArchiveWrite>>>>,
    /// The number of messages in the batch.
    count: usize,
    bytes: usize,
}

impl ArchiveStore {
    /// Writes queued messages; runs until the process ends.
    pub(super) async fn write_messages(self: Arc<Self>) {
        // minus one, because `end_batches` holds one more batch outside the channel
        let (begun, running) = mpsc::channel(RUNNING_MAX - 1);
        tokio::join!(self.begin_batches(begun), self.end_batches(running));
    }

    async fn begin_batches(self: &Arc<Self>, begun: mpsc::Sender<RunningBatch>) {
        let mut begun_count = 0;
        // fails only if the other task has panicked, which ends the process
        while let Ok(place) = begun.reserve().await {
            let writes = self.write_queue.take(APPEND_BYTES_MAX).await;
            let (count, bytes) = (writes.len(), writes.iter().map(ArchiveWrite::bytes).sum());
            metrics::ARCHIVE_STORED.add(count);
            let mut owners = by_owner(writes);
            self.number_messages(&mut owners).await;
            let log = self.log.as_ref().filter(|log| log.is_in_use());
            let is_for_table = |_: &BareJid, writes: &mut Vec<ArchiveWrite>| {
                log.is_none() || writes.iter().any(|write| write.incarnation.is_none())
            };
            let rows: Vec<Vec<ArchiveWrite>> =
                owners.extract_if(is_for_table).map(|(_, writes)| writes).collect();
            if !rows.is_empty() {
                self.write_queue.wait_until_stored(begun_count).await;
                self.write_all_rows(rows).await;
            }
            let log = log.filter(|_| !owners.is_empty());
            let logging = log.map(|log| spawn(write_to_log(log, owners)));
            begun_count += count as u64;
            place.send(RunningBatch { logging, count, bytes });
            sleep(BATCH_INTERVAL).await;
        }
    }

    /// Completes the running batches one by one, oldest first.
    ///
    /// For each batch, waits for its write to the log. Messages that the log did not accept are
    /// then written to the durable table.
    ///
    /// Batches must complete in order, because clients fetch everything after the last message they
    /// have seen. If a later message became readable first, they would never ask for the earlier
    /// one.
    async fn end_batches(&self, mut running: mpsc::Receiver<RunningBatch>) {
        while let Some(RunningBatch { logging, count, bytes }) = running.recv().await {
            if let Some(logging) = logging {
                // a panic has been logged
                self.write_all_rows(logging.await.unwrap_or_default()).await;
            }
            self.write_queue.finish(count, bytes);
        }
    }

    /// Writes messages to the durable table. Different archives are written concurrently.
    ///
    /// Call this only after all earlier batches are on disk, because the log and the table are
    /// replicated separately. Otherwise another node could receive a new message from the table
    /// before an older message from the log. That node would move the older message to the end of
    /// the archive (see `late_messages`).
    async fn write_all_rows(&self, owners: Vec<Vec<ArchiveWrite>>) {
        let mut tasks = JoinSet::new();
        for writes in owners {
            tasks.spawn(write_rows(Arc::clone(&self.durable), writes));
        }
        while tasks.join_next().await.is_some() {}
    }

    /// Assigns sequence numbers to messages, and notes which archives have too many messages or
    /// bytes.
    async fn number_messages(self: &Arc<Self>, owners: &mut WritesByOwner) {
        let mut unnumbered = Vec::new();
        for (owner, writes) in owners.iter_mut() {
            if !self.assign_numbers(owner, writes, false) {
                unnumbered.push(owner.clone());
            }
        }
        if unnumbered.is_empty() {
            return;
        }
        self.read_log_ends(unnumbered.clone()).await;
        for owner in unnumbered {
            if let Some(writes) = owners.get_mut(&owner) {
                self.assign_numbers(&owner, writes, true);
            }
        }
    }

    /// Assigns sequence numbers to new messages of one archive, and returns `true` if it did. If
    /// the archive may be too large, adds it to `self.oversized` to be trimmed.
    ///
    /// The numbers continue from the archive's last message. If that message has not been read from
    /// the log yet, `is_forced` decides what happens:
    /// - `false`: the function does nothing, and returns `false`.
    /// - `true`: the numbers continue from the last number that this node has in memory.
    fn assign_numbers(
        &self,
        owner: &BareJid,
        writes: &mut [ArchiveWrite],
        is_forced: bool,
    ) -> bool {
        let count_max = self.config.messages_max + self.config.messages_max / 10;
        let is_oversized = self.with_tail(owner, |tail| {
            if !tail.is_numbered && !is_forced {
                return None;
            }
            for write in writes.iter_mut() {
                tail.unchecked_bytes += write.bytes();
                if write.record.number == 0 {
                    write.record.number = tail.assign_number();
                }
            }
            let has_many_bytes = tail.unchecked_bytes > self.bytes_max() / 10;
            if has_many_bytes {
                tail.unchecked_bytes = 0;
            }
            Some(tail.count() > count_max || has_many_bytes)
        });
        if is_oversized == Some(true) {
            self.oversized.insert(owner.as_str().into());
        }
        is_oversized.is_some()
    }

    /// Reads the last message of each archive of `owners`, and records its sequence number in
    /// memory. Sequence numbers count the messages of one archive, and new messages continue the
    /// count.
    async fn read_log_ends(self: &Arc<Self>, owners: Vec<BareJid>) {
        if let Some(log) = self.log.as_ref().filter(|log| !log.was_caught_up()) {
            let mut completions = JoinSet::new();
            for owner in &owners {
                let (log, owner) = (Arc::clone(log), owner.clone());
                completions.spawn(async move { log.complete(owner.as_str()).await });
            }
            let all = async { while completions.join_next().await.is_some() {} };
            if timeout(COMPLETION_TIME_MAX, all).await.is_err() {
                debug!(
                    "timed out fetching the latest messages of archives; continuing without them"
                );
            }
        }
        let store = Arc::clone(self);
        let read = move || {
            for owner in owners {
                if let Err(error) = store.read_log_end(&owner) {
                    warn!(%owner, %error, "cannot read the end of an archive: counts may be wrong");
                }
            }
        };
        // a panic has been logged
        let _ = spawn_blocking(read).await;
    }
}

/// Groups messages by owner.
fn by_owner(writes: Vec<ArchiveWrite>) -> WritesByOwner {
    let mut owners = WritesByOwner::new();
    for write in writes {
        match owners.get_mut(&write.owner) {
            Some(writes) => writes.push(write),
            None => drop(owners.insert(write.owner.clone(), vec![write])),
        }
    }
    owners
}

/// Starts to write messages to the log, and returns a future that waits for the outcome.
///
/// The future yields the messages that were not written, grouped by archive. The list is empty on
/// success. After any failure, it contains all the messages.
fn write_to_log(
    log: &ReplicatedLog,
    owners: WritesByOwner,
) -> impl Future<Output = Vec<Vec<ArchiveWrite>>> + use<> {
    let mut records = Vec::with_capacity(owners.values().map(Vec::len).sum());
    for (owner, writes) in &owners {
        let owner = Arc::from(owner.as_str());
        records.extend(writes.iter().map(|write| write.to_logged(&owner)));
    }
    let stored = log.append(records);
    async move {
        match stored.await {
            Ok(_) => {
                owners.into_values().flatten().for_each(|write| write.token.stored());
                Vec::new()
            }
            Err(error) => {
                debug!(
                    %error,
                    "the archive log did not accept messages: writing them to the durable table"
                );
                owners.into_values().collect()
            }
        }
    }
}

/// Writes the messages of one archive to the durable table, one batch after the other. A failed
/// batch is retried until it succeeds. Retrying is safe, because storing a batch twice creates no
/// duplicates.
async fn write_rows(durable: Arc<DurableTables>, writes: Vec<ArchiveWrite>) {
    for (changes, tokens) in row_batches(writes) {
        while let Err(error) = durable.change(changes.clone()).await {
            warn!(%error, "cannot write to an archive, trying again");
            sleep(RETRY_PAUSE).await;
        }
        tokens.into_iter().for_each(DeliveryToken::stored);
    }
}

/// Divides messages into batches, each for one write to the durable table.
fn row_batches(writes: Vec<ArchiveWrite>) -> Vec<RowBatch> {
    let (mut batches, mut bytes): (Vec<RowBatch>, usize) = (Vec::new(), 0);
    for write in writes {
        let is_full = |(changes, _): &&mut RowBatch| {
            changes.len() >= BATCH_MAX || bytes + write.bytes() > BATCH_BYTES
        };
        let change = write.to_change();
        match batches.last_mut().filter(|batch| !is_full(batch)) {
            Some((changes, tokens)) => {
                bytes += write.bytes();
                changes.push(change);
                tokens.push(write.token);
            }
            None => {
                bytes = write.bytes();
                batches.push((vec![change], vec![write.token]));
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::store::write_queue::test_write;

    #[test]
    fn archive_writes_are_batched_up_to_a_size() {
        let half_batch = BATCH_BYTES / 2;
        let sizes = [1, half_batch, half_batch, 3 * half_batch, 1, 1];
        let writes = sizes.map(|bytes| test_write("a@b", bytes)).into();
        let counts: Vec<usize> = row_batches(writes).iter().map(|(all, _)| all.len()).collect();
        assert_eq!(counts, [2, 1, 1, 2]);
        let writes = ["a@b", "c@b", "a@b"].map(|owner| test_write(owner, 1)).into();
        let mut counts: Vec<usize> = by_owner(writes).values().map(Vec::len).collect();
        counts.sort_unstable();
        assert_eq!(counts, [1, 2]);
    }
}
