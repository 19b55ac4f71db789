//! Postpones comparisons with a member that is still copying the rows of the cluster.
//!
//! Such a member has a part of the rows of nearly every bucket. A comparison would fetch all of its
//! rows, although this node has them already, or is about to copy them from a complete node. A
//! postponed comparison is retried like a failed one, and does not count as catching up.

use jabiru_cluster::node::{NodeId, NodeState};

use crate::clock::ClockReading;
use crate::core::anti_entropy::table_copy::MANY_ROWS;
use crate::core::{DurableCore, is_joining};

/// A member whose number of rows has not changed for this many milliseconds is not waited for: its
/// disk may have failed. This is an unmeasured default, longer than the largest commit should take.
const STALL_MILLIS: u64 = 10_000;

/// The number of rows of a joining member.
#[derive(Debug)]
pub(super) struct PeerGrowth {
    rows: u64,
    /// When this number was first seen, by the monotonic clock.
    since: u64,
}

impl DurableCore {
    /// Whether a comparison that has found a difference must wait until `node` has copied its rows.
    /// `rows` and `own_rows` are the numbers of rows on that node and on this one.
    pub(super) fn must_postpone(
        &mut self,
        at: ClockReading,
        node: NodeId,
        rows: u64,
        own_rows: u64,
    ) -> bool {
        let is_peer_joining =
            self.members.get(node).is_some_and(|member| member.state == NodeState::Joining);
        if !is_peer_joining || rows < MANY_ROWS || rows.abs_diff(own_rows) < MANY_ROWS {
            return false;
        }
        let seen = || PeerGrowth { rows, since: at.steady };
        let growth = self.comparisons.peer_growth.entry(node).or_insert_with(seen);
        if growth.rows != rows {
            *growth = seen();
        }
        if at.steady.saturating_sub(growth.since) >= STALL_MILLIS {
            return false;
        }
        let is_new = self.has_started_new && is_joining(&self.members);
        if rows > own_rows {
            let mut sources =
                self.members.others().filter(|member| member.state != NodeState::Joining);
            return is_new && sources.any(|member| !self.has_caught_up_with(member.node.id));
        }
        // clients must not wait for the copy of another node
        let is_awaited = !self.has_caught_up_with(node)
            || self.comparisons.schedule.uncompared_since_loss.contains(&node);
        is_new || !is_awaited
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use jabiru_cluster::members::{ClusterMember, ClusterMembers};
    use jabiru_cluster::node::ClusterNode;

    use super::*;
    use crate::commit::intent::{Intent, IntentOutcome};
    use crate::commit::planner::CommitPlanner;
    use crate::core::events::{DurableAction, DurableEvent, DurableSettings};
    use crate::core::requests::{BucketRowsAnswer, KeyRangesAnswer, decode, topic};
    use crate::driver::read_requests;
    use crate::engine::Store;
    use crate::engine::memory::MemoryStore;
    use crate::row::checksums::BucketChecksums;
    use crate::row::layout::{KeySpace, row_key};
    use crate::row::{DurableRow, RowTimestamp, hlc_from_millis};

    const START: ClockReading = ClockReading { steady: 0, wall: 1_700_000_000_000 };

    struct TestNode {
        core: DurableCore,
        store: MemoryStore,
        planner: CommitPlanner,
        checksums: BucketChecksums,
        events: Vec<DurableEvent>,
        fetched_by_bucket: usize,
        fetched_in_order: usize,
    }

    impl TestNode {
        fn new(me: &ClusterMember, all: &[ClusterMember]) -> Self {
            let others = all.iter().filter(|other| other.node.id != me.node.id).cloned();
            let members = Arc::new(ClusterMembers::new(me.clone(), Vec::from_iter(others)));
            let events = vec![DurableEvent::Members(Arc::clone(&members))];
            let settings = DurableSettings::default();
            let core = DurableCore::new(me.node.name.clone(), members, settings, None, START);
            let store = MemoryStore::default();
            let (planner, checksums) = CommitPlanner::read(me.node.id, &store).expect("empty");
            Self {
                core,
                store,
                planner,
                checksums,
                events,
                fetched_by_bucket: 0,
                fetched_in_order: 0,
            }
        }

        fn write(&mut self, intent: Intent) -> IntentOutcome {
            let plan = self.planner.plan(&self.store, &self.checksums, vec![intent]);
            let mut plan = plan.expect("planned");
            self.store.write(&plan.writes).expect("written");
            self.planner.record_committed(&plan, &mut self.checksums);
            plan.outcomes.remove(0)
        }

        fn add_rows(&mut self, numbers: Range<usize>) {
            let stamp = RowTimestamp { time: hlc_from_millis(START.wall), node: NodeId::new(9, 0) };
            let row = DurableRow { stamp, change_id: 1, value: Some(vec![7; 100].into()) };
            let key = |number: usize| row_key(KeySpace(6), format!("u{number:06}@im").as_bytes());
            let rows = numbers.map(|number| (key(number), row.encode())).collect();
            let incoming = self.core.incoming_rows(START, rows);
            self.write(Intent::Merge(incoming));
        }
    }

    /// Starts nodes with these states and rows.
    fn start(setups: &[(NodeState, Range<usize>)]) -> Vec<TestNode> {
        let mut members = Vec::new();
        for (index, (state, _)) in setups.iter().enumerate() {
            let name = format!("n{index}").parse().expect("a name");
            let node = ClusterNode { id: NodeId::new(index as u64 + 1, 0), name };
            members.push(ClusterMember { node, state: *state, arrival: 0 });
        }
        let mut nodes = Vec::from_iter(members.iter().map(|me| TestNode::new(me, &members)));
        for (node, (_, numbers)) in nodes.iter_mut().zip(setups) {
            node.add_rows(numbers.clone());
        }
        nodes
    }

    fn execute(nodes: &mut [TestNode], me: usize, action: DurableAction) {
        let count = nodes.len() as u64;
        match action {
            DurableAction::SendRequest { request, to, topic, body, .. } => {
                let to = nodes.iter().position(|node| node.core.me == to).expect("a member");
                if !read_requests::is_read_request(topic) {
                    let number = request * count + me as u64;
                    let from = nodes[me].core.me;
                    nodes[to].events.push(DurableEvent::Request { number, from, topic, body });
                    return;
                }
                let answer = read_requests::answer(&nodes[to].store, topic, &body);
                let answer = answer.expect("readable").expect("a valid request");
                if topic == topic::ROWS {
                    let page: BucketRowsAnswer = decode(&answer).expect("a page");
                    nodes[me].fetched_by_bucket += page.rows.len();
                } else {
                    let page: KeyRangesAnswer = decode(&answer).expect("a page");
                    nodes[me].fetched_in_order += page.rows.len();
                }
                nodes[me].events.push(DurableEvent::Answer { request, answer: Ok(answer) });
            }
            DurableAction::Reply { number, body } => {
                let answer = DurableEvent::Answer { request: number / count, answer: Ok(body) };
                nodes[(number % count) as usize].events.push(answer);
            }
            DurableAction::Write { intent_number, intent } => {
                let outcome = nodes[me].write(intent);
                nodes[me].events.push(DurableEvent::Written(vec![(intent_number, Ok(outcome))]));
            }
            _ => {}
        }
    }

    /// Runs the nodes for half a minute, and checks that all have caught up and have `rows` rows.
    fn run(nodes: &mut [TestNode], rows: u64) {
        for steady in (0..30_000).step_by(50) {
            let at = ClockReading { steady, wall: START.wall + steady };
            for me in 0..nodes.len() {
                let mut out = Vec::new();
                let node = &mut nodes[me];
                node.events.push(DurableEvent::Tick);
                for event in std::mem::take(&mut node.events) {
                    node.core.handle(at, &node.checksums, event, &mut out);
                }
                for action in out {
                    execute(nodes, me, action);
                }
            }
        }
        for node in nodes.iter() {
            assert!(node.core.has_caught_up());
            assert_eq!(node.checksums.row_count(), rows);
        }
    }

    #[test]
    fn nodes_that_join_together_fetch_each_row_about_once() {
        let mut nodes = start(&[
            (NodeState::Joining, 0..10_000),
            (NodeState::Joining, 0..0),
            (NodeState::Joining, 0..0),
            (NodeState::Serving, 0..20_000),
        ]);
        run(&mut nodes, 20_000);
        for node in &nodes[..3] {
            assert!(node.fetched_by_bucket < 2_000, "{} by bucket", node.fetched_by_bucket);
            assert!(node.fetched_in_order < 24_000, "{} in key order", node.fetched_in_order);
        }
    }

    #[test]
    fn many_rows_of_a_smaller_node_are_fetched_in_key_order() {
        let mut nodes =
            start(&[(NodeState::Serving, 0..30_000), (NodeState::Serving, 28_000..40_000)]);
        run(&mut nodes, 40_000);
        assert!(nodes[0].fetched_by_bucket < 2_000, "{} by bucket", nodes[0].fetched_by_bucket);
    }
}
