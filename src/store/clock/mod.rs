//! Cluster time: the time of day that the nodes agree on, so that a node with a wrong clock follows
//! the others.
//!
//! Cluster time is the median of the clocks that roughly agree with each other. A clock that is far
//! from the majority is considered wrong and is ignored. If there is no majority, as when the two
//! nodes of a cluster disagree, the wrong clock cannot be identified. Each node then uses its own
//! clock, and the nodes exchange no rows until an operator corrects the wrong clock.
//!
//! The time in a message is old when it arrives, by seconds after lost packets. So it only bounds its
//! sender's clock, which is taken to equal the local one until a bound says otherwise.

pub(crate) mod deletion_clock;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use jabiru_cluster::node::NodeId;

use crate::row::hlc_from_millis;

/// How far a timestamp may be ahead of cluster time. One that is further ahead comes from a wrong clock.
pub const AHEAD_MAX: Duration = Duration::from_secs(5 * 60);

/// How far in the future a row must be to be refused, and to get a new timestamp from its sender. In
/// a conflict the later timestamp wins, so it would override newer changes. This is an unmeasured
/// default.
///
/// A row that keeps its timestamp is never refused: it would win all the same when its time has come,
/// and until then the node would lack a confirmed change.
pub const RESTAMP_AHEAD_MIN: Duration = Duration::from_secs(60 * 60);

/// Threshold for detecting a jump of the system clock, in milliseconds. Between two readings, the
/// system clock and the monotonic clock should advance by the same amount. If the amounts differ by
/// more than this, the system clock is assumed to have been set.
const LEAP_MILLIS_MIN: i64 = 1_000;

/// How long a request may have been on its way, in milliseconds. If its time is older, its sender's
/// clock has been set back. This is an unmeasured default, far above the round trip at which a link is
/// replaced.
const TRANSIT_MILLIS_MAX: i64 = 60_000;

/// A node that has had no event for this many milliseconds has stood still, and requests have waited for
/// it. A shorter pause fits into [`TRANSIT_MILLIS_MAX`].
const STANDSTILL_MILLIS_MIN: i64 = TRANSIT_MILLIS_MAX / 2;

/// How long a node that has lost all others goes on with their time, in milliseconds. Nothing tells it
/// whether that time is still right. This is an unmeasured default.
const ALONE_MILLIS_MAX: u64 = 60 * 60 * 1_000;

/// How long it then waits for the clock of a third node, when it has met one again. This is an unmeasured
/// default, longer than it takes to connect to all nodes.
const MEETING_MILLIS_MAX: u64 = 5_000;

/// How inexact a [lead](ClusterClock::record_lead) may be, in milliseconds. This is an unmeasured default,
/// above the time between two ticks plus a round trip.
const LEAD_ERROR_MILLIS_MAX: u64 = 3_000;

/// The offset of cluster time from the system clock, even if that was set after `offset` was computed.
/// `origin` is from [`ClusterClock::origin_millis`].
pub(super) fn offset_despite_leap(offset: i64, origin: i64, at: ClockReading) -> i64 {
    let expected = origin.saturating_sub(difference(at.wall, at.steady));
    if origin != 0 && expected.abs_diff(offset) > LEAP_MILLIS_MIN.unsigned_abs() {
        expected
    } else {
        offset
    }
}

/// A simultaneous reading of this node's monotonic clock and its system clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClockReading {
    /// Milliseconds since the start of the process; never goes back.
    pub steady: u64,
    /// Milliseconds since 1970, by the system clock, which may be wrong and may be changed.
    pub wall: u64,
}

/// The clock whose jump was the latest, if it went back. A node that is new has not seen it, so all
/// forget it then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SetBack {
    Nothing,
    Local,
    Peer(NodeId),
}

/// The cluster time with which this node was left alone. With its own clock, which may be wrong, the
/// times in the ids of its messages and in its absences would jump.
#[derive(Debug, Clone, Copy)]
struct KeptTime {
    /// How far it is ahead of the local clock.
    offset_millis: i64,
    /// By [`ClockReading::steady`].
    until: u64,
}

/// Computes cluster time from the local clock and those of the other nodes.
#[derive(Debug)]
pub struct ClusterClock {
    /// Maximum difference between a clock and cluster time, in milliseconds. A node whose clock
    /// differs by more exchanges no rows with the others.
    deviation_millis_max: u64,
    /// How many milliseconds the clock of each other node is ahead of the local one.
    offsets_millis: BTreeMap<NodeId, i64>,
    /// The offsets that messages have proven at least. They tell a jump from a first measurement.
    proven_millis: BTreeMap<NodeId, i64>,
    /// See [`Self::record_lead`].
    leads_millis: BTreeMap<Option<NodeId>, i64>,
    set_back: SetBack,
    /// How far that clock has gone back in all.
    set_back_millis: u64,
    kept: Option<KeptTime>,
    last_reading: Option<ClockReading>,
    /// This node's latest standstill, by [`ClockReading::steady`], while requests from before it may arrive.
    standstill: Option<Range<u64>>,
}

impl ClusterClock {
    /// Creates a clock that does not know the time of any other node yet. `deviation_max` is how
    /// far a node's clock may be from cluster time.
    pub fn new(deviation_max: Duration) -> Self {
        let deviation_millis_max = u64::try_from(deviation_max.as_millis()).unwrap_or(u64::MAX);
        Self {
            deviation_millis_max,
            offsets_millis: BTreeMap::new(),
            proven_millis: BTreeMap::new(),
            leads_millis: BTreeMap::new(),
            set_back: SetBack::Nothing,
            set_back_millis: 0,
            kept: None,
            last_reading: None,
            standstill: None,
        }
    }

    /// Compensates for a jump of the local system clock. Must be called for each `DurableEvent`.
    ///
    /// The clocks of the other nodes are recorded as offsets from the local clock. If the local
    /// clock has jumped since the last call, these offsets are corrected by the size of the jump.
    pub fn adjust_to_leap(&mut self, at: ClockReading) {
        if let Some(last) = self.last_reading {
            if difference(at.steady, last.steady) > STANDSTILL_MILLIS_MIN {
                self.standstill.get_or_insert(last.steady..at.steady).end = at.steady;
            }
            self.standstill.take_if(|time| difference(at.steady, time.end) > TRANSIT_MILLIS_MAX);
            let leap = difference(at.wall, last.wall) - difference(at.steady, last.steady);
            if leap.abs() > LEAP_MILLIS_MIN {
                self.offsets_millis
                    .values_mut()
                    .chain(self.proven_millis.values_mut())
                    .chain(self.kept.as_mut().map(|kept| &mut kept.offset_millis))
                    .for_each(|offset| *offset = offset.saturating_sub(leap));
                self.note_jump(if leap < 0 { SetBack::Local } else { SetBack::Nothing }, leap);
            }
        }
        if let Some(kept) = self.kept.as_mut().filter(|_| !self.offsets_millis.is_empty()) {
            kept.until = kept.until.min(at.steady.saturating_add(MEETING_MILLIS_MAX));
        }
        // a node must not take its clock for wrong if no other one says so
        let offset_max = ALONE_MILLIS_MAX.min(self.deviation_millis_max);
        self.kept = self.kept.filter(|kept| {
            at.steady < kept.until && kept.offset_millis.unsigned_abs() <= offset_max
        });
        self.last_reading = Some(at);
    }

    /// If this node is alone, and keeps a time that its clock does not show: how many milliseconds that time
    /// is ahead.
    pub(super) fn kept_offset_millis(&self) -> Option<i64> {
        let kept = self.kept.filter(|_| self.offsets_millis.is_empty())?;
        Some(kept.offset_millis).filter(|offset| offset.saturating_abs() > LEAP_MILLIS_MIN)
    }

    /// What [`offset_despite_leap`] needs until the next event. 0 if only the local clock counts.
    pub(super) fn origin_millis(&self, at: ClockReading) -> i64 {
        match self.offsets_millis.is_empty() && self.kept.is_none() {
            true => 0,
            false => difference(at.wall, at.steady).saturating_add(self.offset_millis()),
        }
    }

    /// Records the system time `wall` in a request of `node`. Its clock shows at least that.
    pub fn record_peer_time(&mut self, at: ClockReading, node: NodeId, wall: u64) {
        let least = difference(wall, at.wall);
        let offset = self.offsets_millis.entry(node).or_default();
        let transit = offset.saturating_sub(least);
        let waited = self.standstill.as_ref().map_or(0, |time| difference(time.end, time.start));
        let transit_max = TRANSIT_MILLIS_MAX.saturating_add(waited);
        if !(0..=transit_max).contains(&transit) {
            *offset = least;
        }
        self.note_bounds(node, least, if transit > transit_max { least } else { i64::MAX });
    }

    /// Records the system time `wall` in an answer of `node`, which has read it after the request was
    /// sent. That was at `asked_at`, by [`ClockReading::steady`].
    pub fn record_answer_time(&mut self, at: ClockReading, node: NodeId, wall: u64, asked_at: u64) {
        let least = difference(wall, at.wall);
        // the readings are rounded
        let most = least.saturating_add_unsigned(at.steady.saturating_sub(asked_at) + 1);
        let offset = self.offsets_millis.entry(node).or_default();
        *offset = (*offset).clamp(least, most);
        self.note_bounds(node, least, most);
    }

    /// Records the **lead** of a node, or with `None` of this one: how far the cluster time that it has
    /// `reached` is ahead of its clock `wall`. From it, a node that starts learns that a clock is behind.
    pub(super) fn record_lead(&mut self, node: Option<NodeId>, reached: u64, wall: u64) {
        self.leads_millis.insert(node, difference(reached, wall));
    }

    /// Whether the node whose clock has the offset `earlier` goes by the time at the offset `later`.
    fn leads_to(&self, earlier: i64, later: i64) -> bool {
        self.leads_millis.iter().any(|(node, lead)| {
            node.map_or(Some(0), |node| self.offsets_millis.get(&node).copied()) == Some(earlier)
                && *lead > LEAP_MILLIS_MIN
                && earlier.saturating_add(*lead).abs_diff(later) <= LEAD_ERROR_MILLIS_MAX
        })
    }

    /// Notes whether the clock of `node` has jumped, given the bounds of its present offset.
    fn note_bounds(&mut self, node: NodeId, least: i64, most: i64) {
        let before = self.proven_millis.get(&node).copied();
        let proven = before.map_or(least, |before| before.clamp(least, most));
        self.proven_millis.insert(node, proven);
        match before.map(|before| proven.saturating_sub(before)) {
            Some(leap) if leap < -LEAP_MILLIS_MIN => self.note_jump(SetBack::Peer(node), leap),
            Some(leap) if leap <= LEAP_MILLIS_MIN => {}
            _ => self.set_back = SetBack::Nothing,
        }
    }

    fn note_jump(&mut self, set_back: SetBack, leap: i64) {
        let before = if self.set_back == set_back { self.set_back_millis } else { 0 };
        self.set_back_millis = before.saturating_add(leap.unsigned_abs());
        self.set_back = set_back;
    }

    /// Forgets the clocks of all nodes for which `is_member` returns `false`.
    pub fn retain_nodes(&mut self, is_member: impl Fn(NodeId) -> bool) {
        let mut known = self.offsets_millis.keys().copied().peekable();
        if known.peek().is_some() && !known.any(&is_member) {
            let until = self.last_reading.map_or(0, |at| at.steady) + ALONE_MILLIS_MAX;
            self.kept = Some(KeptTime { offset_millis: self.offset_millis(), until });
        }
        self.offsets_millis.retain(|node, _| is_member(*node));
        self.proven_millis.retain(|node, _| is_member(*node));
        self.leads_millis.retain(|node, _| node.is_none_or(&is_member));
    }

    /// Returns cluster time in milliseconds since 1970: the median of the clocks that roughly
    /// agree.
    ///
    /// An even number of clocks has two middle clocks. The earlier one is used, because nodes
    /// refuse timestamps that are too far ahead, but accept those that are behind. But not if it was
    /// set back: the times in the ids of messages, which decide their order, would go back with it.
    pub fn now(&self, at: ClockReading) -> u64 {
        at.wall.saturating_add_signed(self.offset_millis())
    }

    /// How far the cluster time is ahead of this node's clock.
    pub fn offset_millis(&self) -> i64 {
        let kept = self.kept.map_or(0, |kept| kept.offset_millis);
        if self.offsets_millis.is_empty() {
            return kept;
        }
        let offsets = self.agreeing_offsets();
        let set_back = match self.set_back {
            SetBack::Nothing => None,
            SetBack::Local => Some(0),
            SetBack::Peer(node) => self.offsets_millis.get(&node).copied(),
        };
        let earlier = median(&offsets);
        let later = offsets.get(offsets.len() / 2).copied().unwrap_or(earlier);
        // a clock that was ahead before the jump would take cluster time forward
        let were_alike = later.abs_diff(earlier)
            <= self.set_back_millis.saturating_add(LEAP_MILLIS_MIN.unsigned_abs());
        let was_behind = self.kept.is_some() && kept.abs_diff(later) < kept.abs_diff(earlier)
            || self.leads_to(earlier, later);
        if was_behind || set_back == Some(earlier) && were_alike { later } else { earlier }
    }

    /// Returns the latest time that any node's clock shows, ignoring clocks that are too far from
    /// cluster time. Used to calculate how long a node was away, which must never be
    /// underestimated.
    pub fn latest(&self, at: ClockReading) -> u64 {
        let latest = self.agreeing_offsets().last().copied().unwrap_or(0);
        at.wall.saturating_add_signed(latest.max(self.offset_millis()))
    }

    /// Whether `wall`, the time of a node's clock, is close enough to cluster time to exchange rows
    /// with the node.
    pub fn is_in_sync(&self, at: ClockReading, wall: u64) -> bool {
        self.now(at).abs_diff(wall) <= self.deviation_millis_max
    }

    /// Whether the local clock is close enough to cluster time.
    pub fn is_local_in_sync(&self, at: ClockReading) -> bool {
        self.is_in_sync(at, at.wall)
    }

    /// The nodes whose clocks are too far from cluster time, and by how many milliseconds each is
    /// ahead of the local clock.
    pub fn deviations(&self) -> Vec<(NodeId, i64)> {
        let now = self.offset_millis();
        let is_deviating = |offset: i64| offset.abs_diff(now) > self.deviation_millis_max;
        let offsets = self.offsets_millis.iter().map(|(node, offset)| (*node, *offset));
        offsets.filter(|(_, offset)| is_deviating(*offset)).collect()
    }

    /// Returns the clocks from which cluster time is computed, as offsets in ascending order. An
    /// offset is how many milliseconds a clock is ahead of the local clock.
    ///
    /// Two clocks agree if they differ by at most `deviation_millis_max`. If a majority of all
    /// clocks agree with the median, that majority is returned. Otherwise the result is the clocks
    /// that agree with the local clock.
    fn agreeing_offsets(&self) -> Vec<i64> {
        let mut all: Vec<i64> = self.offsets_millis.values().copied().chain([0]).collect();
        all.sort_unstable();
        let agreeing_with = |offset: i64| {
            let all = all.iter().copied();
            all.filter(|other| offset.abs_diff(*other) <= self.deviation_millis_max)
                .collect::<Vec<_>>()
        };
        let majority = agreeing_with(median(&all));
        if 2 * majority.len() > all.len() { majority } else { agreeing_with(0) }
    }

    /// The latest timestamp that this node accepts in a row from another node, in the format of
    /// [`RowTimestamp::time`](super::row::RowTimestamp::time).
    pub fn time_max(&self, at: ClockReading) -> u64 {
        hlc_after(self.now(at), RESTAMP_AHEAD_MIN)
    }
}

/// Whether the timestamp `time` comes from a wrong clock. `time_max` is from
/// [`ClusterClock::time_max`].
pub(super) fn is_ahead(time: u64, time_max: u64) -> bool {
    time > time_max.saturating_sub(hlc_after(0, RESTAMP_AHEAD_MIN.saturating_sub(AHEAD_MAX)))
}

/// The median of sorted numbers. If their count is even, the lower of the two in the middle.
fn median(sorted: &[i64]) -> i64 {
    sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

/// Adds `span` to `millis`, a time in milliseconds since 1970. Returns the sum in the format of
/// [`RowTimestamp::time`](super::row::RowTimestamp::time), so that it can be compared with row
/// timestamps.
pub fn hlc_after(millis: u64, span: Duration) -> u64 {
    hlc_from_millis(millis.saturating_add(u64::try_from(span.as_millis()).unwrap_or(u64::MAX)))
}

fn difference(one: u64, other: u64) -> i64 {
    i64::try_from(i128::from(one) - i128::from(other)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(steady: u64, wall: u64) -> ClockReading {
        ClockReading { steady, wall }
    }

    #[test]
    fn cluster_time_is_the_median_of_all_clocks() {
        let (now, mut clock) = (at(0, 1_000_000), ClusterClock::new(AHEAD_MAX * 12));
        let check = |clock: &ClusterClock, expected| assert_eq!(clock.now(now), expected);
        check(&clock, 1_000_000);
        clock.record_peer_time(now, NodeId::new(1, 0), 2_000_000);
        check(&clock, 1_000_000);
        clock.record_peer_time(now, NodeId::new(2, 0), 2_000_001);
        check(&clock, 2_000_000);
        clock.record_peer_time(now, NodeId::new(2, 0), 5);
        check(&clock, 1_000_000);
        let mut clock = ClusterClock::new(AHEAD_MAX * 12);
        clock.record_peer_time(now, NodeId::new(2, 0), 5);
        check(&clock, 5);
    }

    #[test]
    fn neither_of_two_clocks_takes_cluster_time_along_when_it_jumps() {
        let (node, mut clock) = (NodeId::new(1, 0), ClusterClock::new(AHEAD_MAX * 12));
        // each is set back, corrected, set forward and corrected
        let errors = [0, -9_000, 0, 9_000, 0].map(|error| [(error, 0), (0, error)]);
        for side in [0, 1, 0] {
            for (local, peer) in errors.map(|both| both[side]) {
                let now = at(0, 1_000_000_u64.saturating_add_signed(local));
                clock.adjust_to_leap(now);
                clock.record_answer_time(now, node, 1_000_000_u64.saturating_add_signed(peer), 0);
                assert!(clock.now(now).abs_diff(1_000_000) <= 1, "{local} {peer}");
            }
        }
    }

    #[test]
    fn small_step_back_does_not_hand_cluster_time_to_a_clock_that_is_far_ahead() {
        let (node, mut clock) = (NodeId::new(1, 0), ClusterClock::new(AHEAD_MAX * 12));
        for local in [1_000_000, 998_000] {
            let now = at(0, local);
            clock.adjust_to_leap(now);
            clock.record_answer_time(now, node, 1_600_000, 0);
            assert_eq!(clock.now(now), local);
        }
    }

    #[test]
    fn node_that_is_left_alone_goes_on_with_cluster_time() {
        let nodes = [1, 2].map(|generation| NodeId::new(generation, 0));
        for wall in [500_000, 1_500_000] {
            let mut clock = ClusterClock::new(AHEAD_MAX * 12);
            clock.adjust_to_leap(at(0, wall));
            for node in nodes {
                clock.record_peer_time(at(0, wall), node, 1_000_000);
            }
            clock.retain_nodes(|_| false);
            let mut time_at = |steady, wall| {
                clock.adjust_to_leap(at(steady, wall));
                clock.now(at(steady, wall))
            };
            assert_eq!(time_at(0, wall), 1_000_000);
            assert_eq!(time_at(0, 400_000), 1_000_000, "it was set back");
            assert_eq!(time_at(0, 1_100_000), 1_000_000, "it was set forward");
            assert_eq!(time_at(0, 1_000_000), 1_000_000);
            assert_eq!(time_at(ALONE_MILLIS_MAX, 4_600_000), 4_600_000);
        }
    }

    #[test]
    fn node_that_is_left_alone_never_takes_its_clock_for_wrong() {
        let mut clock = ClusterClock::new(AHEAD_MAX);
        clock.adjust_to_leap(at(0, 1_000_000));
        clock.record_peer_time(at(0, 1_000_000), NodeId::new(1, 0), 1_000_000);
        clock.retain_nodes(|_| false);
        clock.adjust_to_leap(at(0, 1_500_000));
        assert!(clock.is_local_in_sync(at(0, 1_500_000)));
    }

    #[test]
    fn node_whose_clock_is_behind_waits_for_a_third_one_when_it_is_back() {
        let (node, mut clock) = (NodeId::new(1, 0), ClusterClock::new(AHEAD_MAX * 12));
        clock.record_peer_time(at(0, 1_000_000), node, 1_000_000);
        clock.adjust_to_leap(at(0, 1_000_000));
        clock.retain_nodes(|_| false);
        clock.adjust_to_leap(at(0, 500_000));
        clock.record_peer_time(at(0, 500_000), node, 1_000_000);
        for (steady, offset) in [(0, 500_000), (MEETING_MILLIS_MAX, 0)] {
            clock.adjust_to_leap(at(steady, 500_000 + steady));
            assert_eq!(clock.offset_millis(), offset);
        }
    }

    #[test]
    fn node_that_is_back_waits_for_a_third_clock_if_the_first_that_it_meets_is_behind() {
        let (node, mut clock) = (NodeId::new(1, 0), ClusterClock::new(AHEAD_MAX * 12));
        clock.record_peer_time(at(0, 1_000_000), node, 1_000_000);
        clock.adjust_to_leap(at(0, 1_000_000));
        clock.retain_nodes(|_| false);
        clock.record_peer_time(at(0, 1_000_000), node, 500_000);
        for (steady, offset) in [(0, 0), (MEETING_MILLIS_MAX, -500_000)] {
            clock.adjust_to_leap(at(steady, 1_000_000 + steady));
            assert_eq!(clock.offset_millis(), offset);
        }
    }

    #[test]
    fn new_node_does_not_follow_a_clock_that_is_behind_the_time_of_its_own_node() {
        let (node, mut clock) = (NodeId::new(1, 0), ClusterClock::new(AHEAD_MAX * 12));
        let now = at(0, 1_000_000);
        clock.record_peer_time(now, node, 500_000);
        for (reached, time) in [(499_500, 500_000), (999_500, 1_000_000), (2_000_000, 500_000)] {
            clock.record_lead(Some(node), reached, 500_000);
            assert_eq!(clock.now(now), time);
        }
    }

    #[test]
    fn cluster_time_does_not_leap_between_two_events() {
        let mut clock = ClusterClock::new(AHEAD_MAX * 12);
        let before = at(10_000, 1_000_000);
        let offset = |clock: &ClusterClock, wall| {
            offset_despite_leap(0, clock.origin_millis(before), at(10_500, wall))
        };
        assert_eq!(offset(&clock, 1_300_500), 0, "a single node follows its clock");
        clock.record_peer_time(before, NodeId::new(1, 0), 1_000_000);
        assert_eq!(
            [1_000_501, 1_300_500, 700_500].map(|wall| offset(&clock, wall)),
            [0, -300_000, 300_000]
        );
    }

    #[test]
    fn delayed_messages_do_not_hold_cluster_time_back() {
        let mut clock = ClusterClock::new(AHEAD_MAX * 12);
        let node = NodeId::new(1, 0);
        let now = at(10_000, 1_000_000);
        clock.record_peer_time(now, node, 997_000);
        clock.record_answer_time(now, node, 997_000, 6_990);
        assert_eq!(clock.offset_millis(), 0);
        clock.record_answer_time(now, node, 997_000, 9_990);
        assert_eq!(clock.offset_millis(), -2_989, "a quick answer shows that the clock is behind");
        clock.record_peer_time(now, node, 990_000);
        clock.record_answer_time(now, node, 990_000, 0);
        assert_eq!(clock.offset_millis(), -2_989);
        clock.record_peer_time(now, node, 1_000_000);
        assert_eq!(clock.offset_millis(), 0, "it was corrected");
    }

    #[test]
    fn requests_that_have_waited_for_a_frozen_node_do_not_set_its_time_back() {
        let mut clock = ClusterClock::new(AHEAD_MAX * 12);
        let mut offset_after_requests = |steady, age| {
            let now = at(steady, 1_000_000 + steady);
            clock.adjust_to_leap(now);
            for generation in [1, 2] {
                clock.record_peer_time(now, NodeId::new(generation, 0), now.wall - age);
            }
            clock.offset_millis()
        };
        for (steady, age) in [(0, 0), (200_000, 199_000), (225_000, 0), (250_000, 0)] {
            assert_eq!(offset_after_requests(steady, age), 0, "{steady}");
        }
        assert_eq!(offset_after_requests(275_000, 199_000), -199_000, "both were set back");
    }

    #[test]
    fn setting_the_local_clock_does_not_change_cluster_time() {
        let mut clock = ClusterClock::new(AHEAD_MAX * 12);
        clock.adjust_to_leap(at(0, 1_000_000));
        clock.record_peer_time(at(0, 1_000_000), NodeId::new(1, 0), 1_000_100);
        clock.adjust_to_leap(at(10, 400_010));
        clock.record_peer_time(at(10, 400_010), NodeId::new(2, 0), 1_000_105);
        assert_eq!(clock.now(at(10, 400_010)), 1_000_105, "both are ahead of the local clock");
    }

    #[test]
    fn deviating_clock_is_ignored_if_a_majority_agrees() {
        const DAY: u64 = 86_400_000;
        // the local clock is ten days behind
        let (now, mut clock) = (at(0, 90 * DAY), ClusterClock::new(Duration::from_secs(86_400)));
        clock.record_peer_time(now, NodeId::new(1, 0), 100 * DAY);
        assert_eq!(clock.now(now), 90 * DAY, "of two clocks, it is unknown which is wrong");
        assert!(!clock.is_in_sync(now, 100 * DAY));
        assert_eq!(clock.deviations(), [(NodeId::new(1, 0), 10 * DAY as i64)]);
        assert!(clock.is_local_in_sync(now));
        clock.record_peer_time(now, NodeId::new(2, 0), 100 * DAY + 5);
        assert!(!clock.is_local_in_sync(now));
        assert_eq!((clock.now(now), clock.latest(now)), (100 * DAY, 100 * DAY + 5));
        assert!(clock.is_in_sync(now, 100 * DAY) && !clock.is_in_sync(now, now.wall));
        assert_eq!(clock.deviations(), [], "the local clock is the wrong one");
    }
}
