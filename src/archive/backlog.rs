//! Refuses messages while the disks of their archives are behind, those of the heaviest senders
//! first. That happens where a message enters the cluster, so it is neither delivered nor in one
//! archive only.
//!
//! A node whose write queue is long tells all nodes its size. They then count what each sender
//! adds, and allow the less the longer the queue is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::hash::HashMap;
use jabiru_util::supervision::spawn_critical;
use jabiru_util::{info, warn};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::store::ArchiveStore;

/// The size of the sender's write queue in bytes, or 0 when it is short again.
const BACKLOG: Service<u64, ()> =
    Service::new(200, "backlog of archives", Codec::POSTCARD, Codec::POSTCARD);

/// The size of a write queue at which all senders are refused. It leaves room in the queues between
/// nodes, which have 64 MiB and keep a message until it is on disk.
const BACKLOG_BYTES_MAX: u64 = 48 << 20;

/// How often a node reports a long queue. An unmeasured default.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// For how long a report counts, in case its node or the next report is lost.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// After this time, what a sender has added counts half, so that light senders can go on during a
/// long backlog. An unmeasured default.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// Maximum number of counted senders. Further ones are refused.
const SENDERS_MAX: usize = 100_000;

/// The nodes whose disks are behind, and what senders have added since.
#[derive(Debug, Default)]
pub(super) struct ArchiveBacklog {
    /// Whether `state` has any, so that a message usually takes no lock.
    has_reports: AtomicBool,
    state: Mutex<BacklogState>,
}

#[derive(Debug, Default)]
struct BacklogState {
    reports: HashMap<NodeId, (u64, Instant)>,
    sender_bytes: HashMap<Box<str>, u64>,
    halved_at: Option<Instant>,
}

/// What one sender may add in all: 1 MiB at a backlog of 16 MiB, 64 KiB at 40, and 1 KiB at 47.
fn allowance(backlog_bytes: u64) -> u64 {
    BACKLOG_BYTES_MAX.saturating_sub(backlog_bytes).pow(2) >> 30
}

impl ArchiveBacklog {
    /// Begins to send and to receive reports. Called once.
    pub(super) fn start(self: &Arc<Self>, cluster: &Arc<Cluster>, store: &Arc<ArchiveStore>) {
        cluster.serve(BACKLOG, self, |backlog, bytes, reply| {
            backlog.note_report(reply.from(), bytes);
            reply.send(&());
        });
        let reporting = Arc::clone(self).report(Arc::clone(cluster), Arc::clone(store));
        spawn_critical("backlog of archives", reporting);
    }

    /// Counts `bytes` for `sender`, unless that is more than it may add. `homes` are the home nodes
    /// of the message's archives.
    pub(super) fn admit(
        &self,
        sender: &str,
        bytes: u64,
        homes: impl Iterator<Item = NodeId>,
    ) -> bool {
        if !self.has_reports.load(Ordering::Relaxed) {
            return true;
        }
        let mut state = self.state.lock();
        self.forget_ended(&mut state);
        let Some(backlog) = homes.filter_map(|home| Some(state.reports.get(&home)?.0)).max() else {
            return true;
        };
        let known = state.sender_bytes.get(sender).copied();
        let sum = known.unwrap_or(0) + bytes;
        if sum > allowance(backlog) || known.is_none() && state.sender_bytes.len() >= SENDERS_MAX {
            return false;
        }
        state.sender_bytes.insert(sender.into(), sum);
        true
    }

    fn note_report(&self, node: NodeId, bytes: u64) {
        let mut state = self.state.lock();
        state.reports.insert(node, (bytes, Instant::now()));
        if state.halved_at.is_none_or(|at| at.elapsed() >= HALF_LIFE) {
            state.halved_at = Some(Instant::now());
            state.sender_bytes.retain(|_, bytes| {
                *bytes /= 2;
                *bytes > 0
            });
        }
        self.forget_ended(&mut state);
    }

    fn forget_ended(&self, state: &mut BacklogState) {
        state.reports.retain(|_, (bytes, at)| *bytes > 0 && at.elapsed() < REPORT_AGE_MAX);
        if state.reports.is_empty() {
            state.sender_bytes = HashMap::default();
        }
        self.has_reports.store(!state.reports.is_empty(), Ordering::Relaxed);
    }

    async fn report(self: Arc<Self>, cluster: Arc<Cluster>, store: Arc<ArchiveStore>) {
        let tell_all = |bytes: u64| {
            self.note_report(cluster.me().id, bytes);
            for member in cluster.members().others() {
                cluster.send_notice(BACKLOG, member.node.id, &bytes);
            }
        };
        loop {
            store.write_queue.wait_for_backlog().await;
            warn!("the disks are too slow for the archives: senders of much are refused");
            while let Some(bytes) = store.write_queue.backlog_bytes() {
                tell_all(bytes as u64);
                sleep(REPORT_INTERVAL).await;
            }
            tell_all(0);
            info!("the disks have caught up with the archives");
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn backlog_refuses_the_heaviest_senders_first() {
        let backlog = ArchiveBacklog::default();
        let [slow, fast] = [1, 2].map(|number| NodeId::new(number, 0));
        let admit = |sender, bytes, home| backlog.admit(sender, bytes, [fast, home].into_iter());
        backlog.note_report(slow, 16 << 20);
        assert_eq!((0..99).filter(|_| admit("heavy", 64 << 10, slow)).count(), 16);
        assert!(admit("heavy", 64 << 10, fast), "these archives are not behind");
        backlog.note_report(slow, 46 << 20);
        assert!(!admit("new", 64 << 10, slow) && admit("new", 500, slow));
        backlog.note_report(slow, 50 << 20);
        assert!(!admit("light", 500, slow));
        backlog.note_report(slow, 0);
        backlog.note_report(slow, 16 << 20);
        assert!(admit("heavy", 64 << 10, slow), "the count begins anew");
    }

    #[test]
    fn backlog_reports_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("archive", "backlog");
        let encode = |bytes: &u64| postcard::to_vec(bytes).expect("plain");
        let decode = |bytes: &[u8]| postcard::from_bytes(bytes).ok();
        wire_format.check_codec("backlog of archives", &300, encode, decode);
        wire_format.finish();
    }
}
