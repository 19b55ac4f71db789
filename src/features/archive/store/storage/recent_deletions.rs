//! Decides which deletions a regular pass looks at, by the times at which their rows were written.
//!
//! A pass takes those since the previous one. Older rows may arrive late, and archives change their
//! home nodes, so the first pass with other members looks back further, as does one pass a day.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::members::ClusterMembers;
use jabiru_store::DurableTables;
use parking_lot::Mutex;

/// How far passes overlap, for rows that are on their way and for clocks that differ. Unmeasured
/// default.
const OVERLAP_MILLIS: u64 = 3_600_000;

/// The longest time between two passes that look back further.
const REVIEW_INTERVAL: Duration = Duration::from_secs(86_400);

/// How far those look back with a database. No row arrives late there, so this only has to cover a
/// time in which no node was running. Unmeasured default.
const DATABASE_REVIEW_MILLIS: u64 = 7 * 86_400_000;

/// The last pass that has succeeded.
#[derive(Debug, Default)]
pub(super) struct RecentDeletions(Mutex<Option<DeletionPass>>);

/// One pass over deletions.
#[derive(Debug)]
pub(super) struct DeletionPass {
    since_millis: u64,
    begun_millis: u64,
    /// `None` if this node lacked rows of others.
    members: Option<Arc<ClusterMembers>>,
    reviewed: Instant,
    /// Whether this pass looks back further than to the previous one.
    pub(super) is_review: bool,
}

impl DeletionPass {
    /// The times of the rows that this pass must look at.
    pub(super) fn written(&self) -> Range<u64> {
        self.since_millis..u64::MAX
    }
}

impl RecentDeletions {
    pub(super) fn begin(&self, durable: &DurableTables) -> DeletionPass {
        let now = durable.cluster_time_millis();
        let members = durable.has_caught_up().then(|| durable.cluster().members());
        let last = self.0.lock();
        let last = last.as_ref().filter(|last| {
            members.is_some()
                && last.members == members
                && last.reviewed.elapsed() < REVIEW_INTERVAL
        });
        let since_millis = match last {
            Some(last) => last.begun_millis.min(now).saturating_sub(OVERLAP_MILLIS),
            None if durable.is_in_database() => now.saturating_sub(DATABASE_REVIEW_MILLIS),
            None => 0,
        };
        let reviewed = last.map_or_else(Instant::now, |last| last.reviewed);
        DeletionPass {
            since_millis,
            begun_millis: now,
            members,
            reviewed,
            is_review: last.is_none(),
        }
    }

    /// Records that a pass has done all its work.
    pub(super) fn finish(&self, pass: DeletionPass) {
        *self.0.lock() = Some(pass);
    }
}
