//! A node's on-disk record of when it last ran, and when it was last in sync with other nodes, that
//! is, had the same rows.
//!
//! A removed row leaves a marker, called a tombstone, which is kept for a limited time: the
//! retention period (`tombstones_kept`). After a restart, the record shows whether the node was
//! away for longer than that. If so, the node may still have rows that were removed in the meantime
//! and whose tombstones are gone. The node must discard such rows.

use std::collections::HashSet;
use std::time::Duration;

use jabiru_cluster::node::NodeName;
use jabiru_cluster::support::hash::stable_hash;
use serde::{Deserialize, Serialize};

use crate::row::hlc_from_millis;

/// Maximum number of other nodes whose names are remembered. This is more than any cluster has at
/// one time. When the maximum is reached, a new name replaces the oldest one.
const KNOWN_MAX: usize = 1_024;

/// Number of steps into which the retention period is divided. With a period of a week, a step is
/// one hour.
///
/// The expiry cutoff for tombstones is rounded down to a whole step. So nodes with slightly
/// different clocks usually remove the same tombstones.
const EXPIRY_STEPS: u64 = 168;

/// Limit for how much longer than usual an isolated node keeps tombstones, in retention periods.
/// This is an unmeasured default.
///
/// A node is isolated if it reaches no other node. It keeps tombstones longer because the other
/// nodes might not know of the removals yet.
const ISOLATED_KEPT_FACTOR: u64 = 10;

/// The on-disk record of when this node last ran, and when it was last in sync with other nodes.
/// All times are milliseconds since 1970, by the clock that the cluster agrees on (see `clock`).
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncHistory {
    /// When this node was last known to run.
    pub last_running: u64,
    /// When this node was last in sync with other nodes, or `None` if it has always been alone.
    pub last_in_sync: Option<u64>,
    /// This node's last downtime that exceeded the retention period. While this field is set, the
    /// node's rows may be outdated. The field is cleared when this node has either:
    /// - synchronised its rows with a more up-to-date node, or
    /// - been running for a full retention period.
    pub downtime: Option<Downtime>,
    /// Hashes of the names of the nodes that this node has been in sync with, oldest first.
    pub known_nodes: Vec<u64>,
    /// The last time at which this node was running before the current process started. After a
    /// correction of the clock, [`Self::judge_downtime`] uses this time to recompute the downtime.
    ///
    /// `None` if the downtime need not be recomputed, for example after a sync with another node.
    #[serde(skip)]
    pub last_running_before_start: Option<u64>,
    /// The last time of the clock by which data is deleted (`deletion_clock`). It is encoded behind
    /// the other fields, where older versions ignore it.
    #[serde(skip)]
    pub deletion_time: Option<u64>,
    /// The latest [`Self::horizon`] that another node has reported. It is encoded behind
    /// `deletion_time`.
    #[serde(skip)]
    pub peer_horizon: u64,
}

/// A period in which a node did not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    /// When the node last ran before the period.
    pub from: u64,
    /// When the node was started again.
    pub until: u64,
}

/// How current a node's rows are. Sent to other nodes when rows are compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFreshness {
    /// The node's risk of having missed removals of rows. A greater rank means a greater risk. When
    /// two nodes compare their rows, only the node with the greater rank may have to discard rows.
    pub rank: FreshnessRank,
    /// How many milliseconds ago the node was last in sync with another node, or `None` if it never
    /// was.
    pub age: Option<u64>,
    /// Hashes of the node's own name and of the names of all nodes that it has been in sync with.
    /// If the lists of two nodes have no entry in common, the nodes were never in the same cluster.
    pub known_nodes: Vec<u64>,
}

/// How current a node's rows are. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FreshnessRank {
    /// The node was never in a cluster, so no other node can have removed any of its rows.
    New,
    /// The node was last in sync with other nodes less than a retention period ago.
    Good,
    /// The node was running, but alone, for longer than tombstones are kept.
    Alone,
    /// The node was stopped for longer than tombstones are kept.
    Down,
}

/// Says which of two nodes must discard old rows, because it was away for longer than the retention
/// period. If both were away that long, it is the node with the greater (worse) [`FreshnessRank`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleNode {
    /// Neither node discards rows: their rows are equally current, or the nodes were never in the
    /// same cluster.
    Neither,
    /// This node was away for longer than the retention period.
    ///
    /// It discards rows that the peer lacks, if they are older than the peer's expiry cutoff for
    /// tombstones. The reason is that the peer may have removed them, and their tombstones may have
    /// expired.
    Local,
    /// The peer was away for longer than the retention period.
    ///
    /// This node ignores rows that only the peer has, if they are older than this node's expiry
    /// cutoff for tombstones. The reason is that this node may have removed them, and their
    /// tombstones may have expired.
    Remote,
}

impl SyncHistory {
    /// Creates the history of a node that is starting now. `stored` is the encoded history from the
    /// disk, if there is one. `tombstones_kept` is the retention period.
    pub fn at_start(stored: Option<&[u8]>, now: u64, tombstones_kept: Duration) -> Self {
        let mut history = stored.and_then(Self::decode).unwrap_or_default();
        if history.last_in_sync.is_some() && history.downtime.is_none() {
            history.last_running_before_start = Some(history.last_running);
        }
        history.judge_downtime(now, tombstones_kept);
        history.last_running = now;
        history
    }

    /// Records this node's last downtime in the field `downtime` if it exceeded the retention
    /// period. Otherwise clears the field. Does nothing after [`Self::record_sync`], because a sync
    /// makes the downtime irrelevant. Also does nothing if this node was never in sync, or if the
    /// stored history already had a `downtime`.
    ///
    /// `started` is the start time of this process: the current time minus the uptime. Call this
    /// method regularly, because a correction of the clock changes `started`.
    pub fn judge_downtime(&mut self, started: u64, tombstones_kept: Duration) {
        if let Some(last_running) = self.last_running_before_start {
            let is_down = has_elapsed(last_running, started, tombstones_kept);
            self.downtime = is_down.then_some(Downtime { from: last_running, until: started });
        }
    }

    /// Records `synced_at` as the time when this node last had the same rows as other nodes
    /// (`None`: never).
    ///
    /// After a sync, it no longer matters how long this node was stopped. So this method also
    /// clears `last_running_before_start`.
    pub fn record_sync(&mut self, synced_at: Option<u64>) {
        self.last_in_sync = synced_at;
        self.last_running_before_start = None;
    }

    /// Encodes the history for the store.
    pub fn encode(&self) -> Vec<u8> {
        let encoded = match self.deletion_time {
            Some(time) => postcard::to_vec(&(self, time, self.peer_horizon)),
            None => postcard::to_vec(self),
        };
        encoded.expect("the history has only fields that postcard knows")
    }

    fn decode(stored: &[u8]) -> Option<Self> {
        let (history, rest): (Self, _) = postcard::take_from_bytes(stored).ok()?;
        let (time, peer_horizon) = postcard::from_bytes(rest).unwrap_or((history.last_running, 0));
        Some(Self { deletion_time: Some(time), peer_horizon, ..history })
    }

    /// Records that the node is running at `now`.
    ///
    /// After a long stop, the field `downtime` marks the node's rows as possibly outdated. This
    /// method clears the mark once the node has been running for a full retention period.
    pub fn record_running(&mut self, now: u64, tombstones_kept: Duration) {
        self.last_running = now;
        if self.peer_horizon > hlc_from_millis(now) {
            // the clocks were corrected
            self.peer_horizon = 0;
        }
        // a node that has run for this long without meeting a more current one counts as current
        if self.downtime.is_some_and(|downtime| has_elapsed(downtime.until, now, tombstones_kept)) {
            (self.downtime, self.last_running_before_start) = (None, None);
        }
    }

    /// Builds the report that tells other nodes how current this node's rows are. `me` is this
    /// node's name, and `tombstones_kept` is the retention period.
    pub fn freshness(&self, me: &NodeName, now: u64, tombstones_kept: Duration) -> NodeFreshness {
        let rank = match self.last_in_sync {
            None => FreshnessRank::New,
            Some(_) if self.downtime.is_some() => FreshnessRank::Down,
            Some(synced_at) if has_elapsed(synced_at, now, tombstones_kept) => FreshnessRank::Alone,
            Some(_) => FreshnessRank::Good,
        };
        let age = self.last_in_sync.map(|synced_at| now.saturating_sub(synced_at));
        let known_nodes =
            self.known_nodes.iter().copied().chain([stable_hash(me.as_str().as_bytes())]).collect();
        NodeFreshness { rank, age, known_nodes }
    }

    /// Returns the expiry cutoff as a row timestamp: tombstones older than the cutoff have expired.
    /// `now` is the cluster's time in milliseconds. To allow for clock differences, tombstones are
    /// kept one eighth longer than `tombstones_kept`.
    ///
    /// If this node has had no contact with other nodes for more than a retention period, they may
    /// not know of its last removals. The cutoff then stops advancing, normally until this node is
    /// in sync again. Tombstones are kept for at most `ISOLATED_KEPT_FACTOR` extra retention
    /// periods.
    ///
    /// The retention period must also have passed by the deletion clock. That lags after a
    /// downtime, so the cutoff of another node counts too: all nodes must have the same tombstones.
    pub fn horizon(&self, now: u64, tombstones_kept: Duration) -> u64 {
        let kept = millis(tombstones_kept);
        let step = (kept / EXPIRY_STEPS).max(1);
        let believed = self.deletion_time.unwrap_or(now);
        let synced_until =
            self.last_in_sync.map_or(believed, |synced_at| synced_at.saturating_add(kept));
        let until = self.downtime.map_or(synced_until, |downtime| downtime.from.min(synced_until));
        // limited, because the other nodes may never come back
        let until = until
            .max(believed.min(now).saturating_sub(kept.saturating_mul(ISOLATED_KEPT_FACTOR)))
            .min(now);
        let rounded = |millis: u64| hlc_from_millis(millis / step * step);
        let guarded = rounded(believed.saturating_sub(kept)).max(self.peer_horizon);
        rounded(until.saturating_sub(kept.saturating_add(kept / 8))).min(guarded)
    }

    /// Whether this node has been in sync with the node `name`.
    pub(crate) fn knows(&self, name: &NodeName) -> bool {
        self.known_nodes.contains(&stable_hash(name.as_str().as_bytes()))
    }

    /// Remembers that this node has been in sync with the node `name`.
    ///
    /// At most `KNOWN_MAX` names are remembered. To make room, the oldest name that is not in
    /// `visible` is forgotten. `visible` lists the current members of the cluster.
    pub fn remember_node(&mut self, name: &NodeName, visible: impl IntoIterator<Item = NodeName>) {
        let hash_of = |name: &NodeName| stable_hash(name.as_str().as_bytes());
        let hash = hash_of(name);
        if self.known_nodes.contains(&hash) {
            return;
        }
        if self.known_nodes.len() >= KNOWN_MAX {
            let visible: HashSet<u64> = visible.into_iter().map(|name| hash_of(&name)).collect();
            let gone = self.known_nodes.iter().position(|known| !visible.contains(known));
            self.known_nodes.remove(gone.unwrap_or(0));
        }
        self.known_nodes.push(hash);
    }
}

impl NodeFreshness {
    /// Which of two nodes was away for longer than tombstones are kept. `self` describes this node,
    /// `other` the other node.
    pub fn stale_node(&self, other: &NodeFreshness) -> StaleNode {
        let known: HashSet<&u64> = self.known_nodes.iter().collect();
        let have_no_common_node = !other.known_nodes.iter().any(|hash| known.contains(hash));
        if have_no_common_node
            || self.rank == FreshnessRank::New
            || other.rank == FreshnessRank::New
        {
            return StaleNode::Neither;
        }
        match self.rank.cmp(&other.rank) {
            std::cmp::Ordering::Equal => StaleNode::Neither,
            std::cmp::Ordering::Greater => StaleNode::Local,
            std::cmp::Ordering::Less => StaleNode::Remote,
        }
    }
}

fn has_elapsed(since: u64, now: u64, span: Duration) -> bool {
    now.saturating_sub(since) > millis(span)
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOMBSTONES_KEPT: Duration = Duration::from_secs(7 * 86_400);
    const DAY: u64 = 86_400_000;
    const HOUR: u64 = 3_600_000;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    /// The freshness on day 100 of a node named `me` that knows `other`, last ran `ran` days ago
    /// and was last in sync `synced` days ago.
    fn freshness_of(me: &str, other: &str, ran: u64, synced: Option<u64>) -> NodeFreshness {
        let mut history = SyncHistory { last_running: (100 - ran) * DAY, ..SyncHistory::default() };
        history.last_in_sync = synced.map(|days| (100 - days) * DAY);
        history.remember_node(&name(other), []);
        let history = SyncHistory::at_start(Some(&history.encode()), 100 * DAY, TOMBSTONES_KEPT);
        history.freshness(&name(me), 100 * DAY, TOMBSTONES_KEPT)
    }

    #[test]
    fn stale_node_is_the_one_that_was_away_for_longer() {
        use StaleNode::{Local, Neither, Remote};
        let good = freshness_of("a", "b", 0, Some(1));
        let new = freshness_of("b", "a", 0, None);
        let alone = freshness_of("b", "a", 0, Some(8));
        let down = freshness_of("b", "a", 8, Some(8));
        let equal_pairs =
            [(&good, &good, Neither), (&alone, &alone, Neither), (&down, &down, Neither)];
        let pairs_with_new =
            [(&new, &good, Neither), (&new, &alone, Neither), (&down, &new, Neither)];
        let stale_pairs = [(&alone, &good, Local), (&down, &good, Local), (&down, &alone, Local)];
        for (one, other, expected) in
            equal_pairs.into_iter().chain(pairs_with_new).chain(stale_pairs)
        {
            assert_eq!(one.stale_node(other), expected, "{one:?} {other:?}");
            let reverse = if expected == Local { Remote } else { Neither };
            assert_eq!(other.stale_node(one), reverse, "{other:?} {one:?}");
        }
        let stranger = freshness_of("x", "y", 8, Some(8));
        assert_eq!(stranger.stale_node(&good), Neither);
    }

    #[test]
    fn tombstones_do_not_expire_while_a_node_is_down_or_alone() {
        let mut history = SyncHistory {
            last_running: 90 * DAY,
            last_in_sync: Some(90 * DAY),
            ..SyncHistory::default()
        };
        assert_eq!(
            history.horizon(91 * DAY, TOMBSTONES_KEPT),
            hlc_from_millis(83 * DAY + 3 * HOUR)
        );
        history = SyncHistory::at_start(Some(&history.encode()), 100 * DAY, TOMBSTONES_KEPT);
        assert_eq!(
            history.horizon(100 * DAY, TOMBSTONES_KEPT),
            hlc_from_millis(82 * DAY + 3 * HOUR)
        );
        history.record_running(108 * DAY, TOMBSTONES_KEPT);
        history.last_in_sync = Some(107 * DAY);
        assert_eq!(
            history.horizon(108 * DAY, TOMBSTONES_KEPT),
            hlc_from_millis(83 * DAY),
            "a leap"
        );
        history.peer_horizon = hlc_from_millis(99 * DAY);
        assert_eq!(history.horizon(108 * DAY, TOMBSTONES_KEPT), history.peer_horizon);
        history.deletion_time = Some(118 * DAY);
        assert_eq!(
            history.horizon(108 * DAY, TOMBSTONES_KEPT),
            hlc_from_millis(100 * DAY + 3 * HOUR)
        );
        assert_eq!(
            history.horizon(118 * DAY, TOMBSTONES_KEPT),
            hlc_from_millis(106 * DAY + 3 * HOUR)
        );
        assert_eq!(
            history.horizon(200 * DAY, TOMBSTONES_KEPT),
            hlc_from_millis(106 * DAY + 3 * HOUR),
            "the clock has leapt"
        );
        history.deletion_time = Some(200 * DAY);
        assert_eq!(
            history.horizon(200 * DAY, TOMBSTONES_KEPT),
            hlc_from_millis(122 * DAY + 3 * HOUR)
        );
    }

    #[test]
    fn deletion_time_is_stored_behind_the_fields_of_older_versions() {
        let former = [7, 0, 0, 0];
        let stored = SyncHistory::at_start(Some(&former), 100, TOMBSTONES_KEPT).encode();
        assert_eq!(stored, [100, 0, 0, 0, 7, 0]);
        assert_eq!(
            SyncHistory::at_start(Some(&stored), 101, TOMBSTONES_KEPT).deletion_time,
            Some(7)
        );
        assert!(postcard::from_bytes::<SyncHistory>(&stored).is_ok());
    }

    #[test]
    fn downtime_is_judged_again_when_other_clocks_are_known() {
        let history = SyncHistory {
            last_running: 90 * DAY,
            last_in_sync: Some(90 * DAY),
            ..SyncHistory::default()
        };
        // the clock is behind at the start
        let mut history = SyncHistory::at_start(Some(&history.encode()), 91 * DAY, TOMBSTONES_KEPT);
        let rank = |history: &SyncHistory, now: u64| {
            history.freshness(&name("a"), now, TOMBSTONES_KEPT).rank
        };
        assert_eq!(rank(&history, 91 * DAY), FreshnessRank::Good);
        history.judge_downtime(100 * DAY, TOMBSTONES_KEPT);
        assert_eq!(rank(&history, 100 * DAY), FreshnessRank::Down);
        history.judge_downtime(91 * DAY, TOMBSTONES_KEPT);
        assert_eq!(rank(&history, 91 * DAY), FreshnessRank::Good);
        // after a comparison, the judgement is final
        history.record_sync(Some(91 * DAY));
        history.judge_downtime(100 * DAY, TOMBSTONES_KEPT);
        assert_eq!(rank(&history, 91 * DAY), FreshnessRank::Good);
    }

    #[test]
    fn remembering_a_node_replaces_the_oldest_invisible_one() {
        let mut history = SyncHistory { last_in_sync: Some(100 * DAY), ..SyncHistory::default() };
        let visible = || [name("n0"), name("n1")];
        for number in 0..=KNOWN_MAX {
            history.remember_node(&name(&format!("n{number}")), visible());
        }
        assert_eq!(history.known_nodes.len(), KNOWN_MAX);
        let is_known = |name: &str| history.known_nodes.contains(&stable_hash(name.as_bytes()));
        assert!(
            is_known(&format!("n{KNOWN_MAX}"))
                && is_known("n0")
                && is_known("n1")
                && !is_known("n2")
        );
        // as older versions read it
        let (.., known): (u64, Option<u64>, Option<Downtime>, std::collections::BTreeSet<u64>) =
            postcard::from_bytes(&history.encode()).expect("the same bytes");
        assert_eq!(known.len(), KNOWN_MAX);
    }
}
