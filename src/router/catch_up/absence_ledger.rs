//! Records this node's absences and debts. An absence is a time in which this node has run without another
//! node. A debt is a period in which two nodes were apart, and for which sessions have yet to catch up. Does
//! no I/O. Times are cluster time, in microseconds since 1970.
//!
//! An ordinary restart causes no debt. Two nodes were apart in these cases:
//!
//! - Each has run without the other.
//! - Both are already serving when they meet.
//! - A process that was given up is back.
//! - One was killed or fell silent together with a third node.

use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{NodeId, NodeName, NodeState};
use jabiru_store::log::replication::is_settled;
use jabiru_util::compact::CompactSort;
use serde::{Deserialize, Serialize};

use super::appended;
use crate::archive::period::Period;

/// The absence of a silent node is taken to begin this long before the node was last heard, because stanzas
/// may have stopped reaching it by then.
const SILENCE_MICROS: u64 = 10_000_000;

/// Like `SILENCE_MICROS`, for a node whose links were closed. It also covers the difference between clocks.
/// This is an unmeasured default.
const SLACK_MICROS: u64 = 1_000_000;

/// A lost node counts as silent if it was not heard for longer than this before its loss was noticed. Closed
/// links would have been noticed sooner. This is an unmeasured default.
const UNNOTICED_MICROS_MAX: u64 = 700_000;

/// How long a fork can last after its nodes meet again. This is twice the time limit for a merge.
const UNMERGED_MICROS_MAX: u64 = 10_000_000;

/// While an absence lasts, its stored end is at least this far in the future. If this node dies, the stored
/// period thus reaches up to its death. The end advances in growing steps: about a hundred writes for a week.
const LEAD_MICROS: u64 = 2_000_000;

/// Maximum length of `Ledger::absences` and of `Ledger::debts`. The oldest entries are forgotten.
const ENTRIES_MAX: usize = 1_024;

/// A time in which one process of this node has run without another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Absence {
    pub(super) node: NodeName,
    /// The process that was lost. `None` if this node has started without `node`.
    pub(super) process: Option<NodeId>,
    pub(super) is_silent: bool,
    pub(super) period: Period,
    /// This node, and the nodes that were copying its data when the absence began. An empty list means that
    /// this node and `node` have since compared their absences (see `Ledger::note_compared`).
    pub(super) company: Vec<NodeName>,
    #[serde(skip)]
    pub(super) is_lasting: bool,
    /// The length of the first part of the period, in which this node had not noticed the loss yet.
    #[serde(skip)]
    pub(super) unnoticed_micros: u64,
    /// Whether the process was lost without having handed over its work.
    #[serde(skip)]
    pub(super) is_abrupt: bool,
}

/// A period in which this node and `node` were apart, and whose stanzas sessions may have missed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Debt {
    pub(super) node: NodeName,
    pub(super) period: Period,
    /// Whether sessions have caught up since `node` last came back. The entry stays until this node also has
    /// the log records of `node`.
    #[serde(skip)]
    pub(super) is_swept: bool,
    /// Whether the period is still growing. Two nodes that have just met still count as apart until they know
    /// each other's sessions. If another node is lost meanwhile, they must also know which sessions ended.
    #[serde(skip)]
    pub(super) is_lasting: bool,
}

/// The content of the file `absences-1`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger {
    pub(super) absences: Vec<Absence>,
    pub(super) debts: Vec<Debt>,
    /// The periods whose rounds may have missed messages, because archive files were unreadable here.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "appended")]
    pub(super) deferred: Vec<Debt>,
}

impl Absence {
    /// The period with an earlier start, because stanzas may have been lost shortly before the absence began.
    pub(super) fn with_margin(&self) -> Period {
        let margin = if self.is_silent { SILENCE_MICROS } else { SLACK_MICROS };
        Period { first: self.period.first.saturating_sub(margin), ..self.period }
    }

    /// The period from when the node was last heard until shortly after its loss was noticed.
    fn time_of_loss(&self) -> Period {
        let last = self.period.first.saturating_add(self.unnoticed_micros + SLACK_MICROS);
        Period { last, ..self.period }
    }

    pub(super) fn is_compared(&self) -> bool {
        self.company.is_empty()
    }
}

impl Ledger {
    /// Records that nodes have joined or left. Returns whether a joined node might have run apart from this
    /// node. `unnoticed_micros` returns for how long a lost node has not been heard.
    pub(super) fn note_members(
        &mut self,
        former: &ClusterMembers,
        present: &ClusterMembers,
        now: u64,
        unnoticed_micros: impl Fn(NodeId) -> u64,
    ) -> bool {
        for member in former.others() {
            let id = member.node.id;
            let has_stayed = present.get(id).is_some_and(|same| same.arrival == member.arrival);
            // a node that is stopping closes its own links, so it records an absence only for a silent member
            let is_parting = present.announced_state() == NodeState::Leaving;
            if !has_stayed && (!is_parting || present.is_silent(id)) {
                self.reopen_periods(now.saturating_sub(unnoticed_micros(id)));
                self.begin(&member.node.name, Some(id), present, now);
                let lasting = |one: &&mut Absence| one.is_lasting && one.process == Some(id);
                if let Some(absence) = self.absences.iter_mut().find(lasting) {
                    absence.unnoticed_micros = unnoticed_micros(id);
                    absence.period.first = now.saturating_sub(absence.unnoticed_micros);
                    absence.is_silent |= absence.unnoticed_micros > UNNOTICED_MICROS_MAX;
                    absence.is_abrupt = absence.is_silent || member.state != NodeState::Leaving;
                }
            }
        }
        let mut may_owe = false;
        for (node, period) in self.joint_losses(present, now) {
            self.owe(&node, period, now);
        }
        // If two nodes are both serving when they meet, each has acted as a home node without knowing the
        // other's sessions. That counts as being apart. There may be no absence for it yet, because a node
        // that starts alone records none until it has a session or archives a message. So one begins here.
        let has_served_apart = |member: &ClusterMember| {
            former.is_home_candidate() && member.state != NodeState::Joining
        };
        for member in present.others() {
            if has_served_apart(member) && !former.contains(member.node.id) {
                self.begin(&member.node.name, None, former, now);
            }
        }
        let mut separations = Vec::new();
        for absence in self.absences.iter_mut().filter(|absence| absence.is_lasting) {
            let Some(member) = present.named(&absence.node) else { continue };
            absence.is_lasting = false;
            // The absence normally ends now. If its stored end is further ahead than `prolong` would put it,
            // the clock was set back. That end then stays, because messages may have timestamps up to it.
            if absence.period.last <= end_ahead(absence.period, now).saturating_add(SLACK_MICROS) {
                absence.period.last = now.max(absence.period.first);
            }
            for debt in self.debts.iter_mut().filter(|debt| debt.node == absence.node) {
                debt.is_swept = false;
                may_owe = true;
            }
            // the node may have run apart, unless it is still joining after an ordinary restart
            may_owe |= absence.is_silent
                || absence.process.is_none()
                || member.state != NodeState::Joining;
            // if the same process is back, it may have been frozen, and would then have recorded no absence
            let is_same_process = absence.process == Some(member.node.id);
            absence.is_silent |= is_same_process;
            if is_same_process || has_served_apart(member) {
                separations.push((absence.node.clone(), absence.with_margin()));
            }
        }
        for (node, period) in &separations {
            self.owe(node, *period, now);
        }
        may_owe || !separations.is_empty()
    }

    /// To be called when a node is lost. If a split ended shortly before that node was `last_heard`, the node
    /// may still have had adopted sessions that were not merged. The stanzas for those sessions are lost with
    /// it. So the split's period starts to grow again, unless its round is already done.
    fn reopen_periods(&mut self, last_heard: u64) {
        for debt in self.debts.iter_mut().filter(|debt| !debt.is_swept) {
            debt.is_lasting |= debt.period.last.saturating_add(UNMERGED_MICROS_MAX) >= last_heard;
        }
    }

    /// For each restarted node that was lost together with another node, returns the period around its loss.
    /// Sessions must catch up on that period: an archived message may have been on its way between the two
    /// lost nodes, and no third node would send it again.
    fn joint_losses(&self, present: &ClusterMembers, now: u64) -> Vec<(NodeName, Period)> {
        let mut found = Vec::new();
        for absence in self.absences.iter().filter(|one| one.is_lasting && one.is_abrupt) {
            let Some(member) = present.named(&absence.node) else { continue };
            let lost = absence.time_of_loss();
            let is_joint = self.absences.iter().any(|other| {
                other.node != absence.node
                    && other.process.is_some()
                    && !other.is_compared()
                    && other.time_of_loss().overlaps(lost)
            });
            if is_joint && absence.process != Some(member.node.id) {
                let last = lost.last.min(now);
                found.push((absence.node.clone(), Period { last, ..absence.with_margin() }));
            }
        }
        found
    }

    pub(super) fn begin(
        &mut self,
        node: &NodeName,
        process: Option<NodeId>,
        members: &ClusterMembers,
        now: u64,
    ) {
        if self.absences.iter().any(|known| known.is_lasting && known.node == *node) {
            return;
        }
        // leave out nodes that are joining, leaving or have a failing disk: they take no copies of new data
        let company = members.iter().filter(|it| it.node.id == members.me() || is_settled(it));
        self.absences.push(Absence {
            node: node.clone(),
            process,
            is_silent: process.is_some_and(|id| members.is_silent(id)),
            period: Period { first: now, last: now + 2 * LEAD_MICROS },
            company: company.map(|member| member.node.name.clone()).collect(),
            is_lasting: true,
            unnoticed_micros: 0,
            is_abrupt: false,
        });
        self.absences.drain(..self.absences.len().saturating_sub(ENTRIES_MAX));
    }

    /// Keeps the stored end of each ongoing absence in the future. To be called every second.
    pub(super) fn prolong(&mut self, now: u64) {
        for Absence { period, .. } in self.absences.iter_mut().filter(|one| one.is_lasting) {
            if period.last < now + LEAD_MICROS {
                period.last = end_ahead(*period, now);
            }
        }
    }

    /// Adds a debt: this node and `node` were apart in `period`. If it overlaps a debt, joins the two.
    pub(super) fn owe(&mut self, node: &NodeName, period: Period, now: u64) {
        let is_lasting = period.last.saturating_add(SLACK_MICROS) >= now;
        let is_same = |debt: &&mut Debt| debt.node == *node && debt.period.overlaps(period);
        if let Some(debt) = self.debts.iter_mut().find(is_same) {
            debt.is_swept &= debt.period.includes(period);
            debt.period = debt.period.joined(period);
            debt.is_lasting |= is_lasting && !debt.is_swept;
        } else {
            self.debts.push(Debt { node: node.clone(), period, is_swept: false, is_lasting });
            self.debts.drain(..self.debts.len().saturating_sub(ENTRIES_MAX));
        }
    }

    /// Records that this node and `node` have compared their absences; `told` is the list that this node
    /// sent. Joins the ended absences of `node` into one entry. If a third node was absent at the same time,
    /// the entry stays until that node is compared too: `apart_since` then needs the start of this absence.
    pub(super) fn note_compared(&mut self, node: &NodeName, told: &Testimony, now: u64) {
        let is_done = |one: &mut Absence| {
            one.node == *node
                && !one.is_lasting
                && (one.is_compared() || told.absences.contains(one))
        };
        let done = self.absences.extract_if(.., is_done);
        if let Some(earliest) = done.min_by_key(|one| one.with_margin().first) {
            let period = Period { last: now.max(earliest.period.first), ..earliest.period };
            self.absences.push(Absence { period, company: Vec::new(), ..earliest });
        }
        self.forget_compared();
    }

    /// Forgets each absence that was compared with the absent node's own list. Keeps it, though, while it
    /// overlaps an absence that has not been compared yet.
    pub(super) fn forget_compared(&mut self) {
        let open = self.absences.iter().filter(|one| !one.is_compared());
        let open: Vec<Period> = open.map(|one| one.period).collect();
        self.absences
            .retain(|one| !one.is_compared() || open.iter().any(|it| it.overlaps(one.period)));
    }

    /// Ends the periods of separation that are still growing. To be called after a barrier with all nodes.
    pub(super) fn end_periods(&mut self, now: u64) {
        for debt in self.debts.iter_mut().filter(|debt| debt.is_lasting) {
            debt.period.last = debt.period.last.max(now);
            debt.is_lasting = false;
        }
    }

    /// Removes each debt whose round is done and for which `is_paid` returns `true`. If `lacks_files` says
    /// that this node has unreadable archive files, moves these debts to `deferred` instead.
    pub(super) fn remove_paid(&mut self, lacks_files: bool, is_paid: impl Fn(&Debt) -> bool) {
        self.deferred.extend(self.debts.extract_if(.., |debt| debt.is_swept && is_paid(debt)));
        // drops the newest debts first, because the unreadable files more likely hold messages of older ones
        self.deferred.truncate(if lacks_files { ENTRIES_MAX } else { 0 });
    }

    pub(super) fn owe_again(&mut self) {
        self.debts.append(&mut self.deferred);
        for debt in &mut self.debts {
            debt.is_swept = false;
        }
    }

    /// The next period for which sessions have to catch up. The latest period comes first, because sessions
    /// hold back new messages until its round ends, and an earlier period may wait for an unreachable
    /// archive.
    pub(super) fn next_period(&self) -> Option<Period> {
        latest_period(self.debts.iter().filter(|debt| !debt.is_swept).map(|debt| debt.period))
    }

    /// Whether this node has yet to exchange lists of absences with a node that is back.
    pub(super) fn awaits_comparison(&self, members: &ClusterMembers) -> bool {
        self.absences.iter().any(|one| !one.is_compared() && members.named(&one.node).is_some())
    }
}

/// Whether `member` has begun to leave without having served, as the process of a replaced node does. It may
/// bring messages, although no absence is recorded under its temporary name.
pub(super) fn leaves_without_serving(member: &ClusterMember, former: &ClusterMembers) -> bool {
    member.state == NodeState::Leaving
        && former.get(member.node.id).is_none_or(|same| same.state == NodeState::Joining)
}

/// The future time to store at `now` as the end of an absence that still lasts (see `LEAD_MICROS`).
fn end_ahead(period: Period, now: u64) -> u64 {
    now + 2 * LEAD_MICROS + now.saturating_sub(period.first) / 8
}

/// The period that ends last, joined with all `periods` that overlap it directly or through others.
pub(super) fn latest_period(periods: impl Iterator<Item = Period>) -> Option<Period> {
    let mut periods: Vec<Period> = periods.collect();
    periods.compact_sort_by_key(|period| period.last);
    let join = |all: Period, next| if all.overlaps(next) { all.joined(next) } else { all };
    periods.into_iter().rev().reduce(join)
}

/// The times in which a node has run without other nodes. It sends them to a node that it meets again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Testimony {
    pub(super) node: NodeName,
    pub(super) absences: Vec<Absence>,
}

impl Testimony {
    pub(super) fn of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a Absence> {
        self.absences.iter().filter(move |absence| absence.node == *node && !absence.is_compared())
    }

    /// The periods in which the two nodes were apart: each may have stored data that the other's sessions
    /// could not get. There are none if one of them was merely down.
    pub(super) fn periods_apart(&self, other: &Self, now: u64) -> Vec<Period> {
        let mut periods = Vec::new();
        for ours in self.of(&other.node) {
            for theirs in other.of(&self.node) {
                let first = if ours.period.first <= theirs.period.first {
                    self.apart_since(ours, theirs)
                } else {
                    other.apart_since(theirs, ours)
                };
                let last = ours.period.last.min(theirs.period.last).min(now);
                periods.extend((first <= last).then_some(Period { first, last }));
            }
        }
        periods
    }

    /// Returns the start of the separation: the time at which this node lost the last node of the other side.
    /// The other side has all that this node stored before then.
    fn apart_since(&self, earlier: &Absence, later: &Absence) -> u64 {
        let is_relevant = |one: &&Absence| {
            let had_caught_up = one.is_compared() && one.period.last < later.with_margin().first;
            one.period.overlaps(earlier.period) && !had_caught_up
        };
        let lacked_since = |node: &NodeName| {
            let lacking = self.absences.iter().filter(|one| one.node == *node).filter(is_relevant);
            lacking.map(|one| one.with_margin().first).min().unwrap_or(u64::MAX)
        };
        let all_since = later.company.iter().map(lacked_since).max().unwrap_or(u64::MAX);
        all_since.min(later.with_margin().first)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::ClusterNode;

    use super::*;

    const SECOND: u64 = 1_000_000;

    fn name(letter: char) -> NodeName {
        letter.to_string().parse().expect("a name")
    }

    fn member(letter: char, state: NodeState) -> ClusterMember {
        let node = ClusterNode { id: NodeId::new(letter.into(), 0), name: name(letter) };
        ClusterMember { node, state, arrival: 0 }
    }

    fn two_serving_nodes() -> ClusterMembers {
        ClusterMembers::new(member('a', NodeState::Serving), [member('b', NodeState::Serving)])
    }

    /// The absent node, the first and the last second, and the company.
    type Entry = (char, u64, u64, &'static str);

    fn seconds_apart(of_a: &[Entry], of_b: &[Entry]) -> Vec<(u64, u64)> {
        let absence = |&(node, first, last, company): &Entry| Absence {
            node: name(node),
            process: None,
            is_silent: false,
            period: Period { first: first * SECOND, last: last * SECOND },
            company: company.chars().map(name).collect(),
            is_lasting: false,
            unnoticed_micros: 0,
            is_abrupt: false,
        };
        let a = Testimony { node: name('a'), absences: of_a.iter().map(absence).collect() };
        let b = Testimony { node: name('b'), absences: of_b.iter().map(absence).collect() };
        let periods = a.periods_apart(&b, u64::MAX);
        assert_eq!(periods, b.periods_apart(&a, u64::MAX));
        periods.iter().map(|period| (period.first / SECOND, period.last / SECOND)).collect()
    }

    #[test]
    fn latest_period_takes_in_those_that_are_connected_with_it() {
        let periods = [(3, 5), (7, 9), (4, 7), (1, 2)].map(|(first, last)| Period { first, last });
        assert_eq!(latest_period(periods.into_iter()), Some(Period { first: 3, last: 9 }));
    }

    #[test]
    fn period_is_owed_again_only_if_files_have_been_lacking_since_its_round() {
        let period = Period { first: 1, last: 2 };
        let is_owed_again = |lacks_files: [bool; 2]| {
            let mut ledger = Ledger::default();
            ledger.owe(&name('b'), period, 10 * SECOND);
            ledger.debts[0].is_swept = true;
            for lacks_files in lacks_files {
                ledger.remove_paid(lacks_files, |_| true);
            }
            let file = postcard::to_vec(&ledger).expect("encoded");
            let mut ledger: Ledger = postcard::from_bytes(&file).expect("decoded");
            assert_eq!(ledger.next_period(), None);
            ledger.owe_again();
            ledger.next_period() == Some(period)
        };
        let cases = [[true, true], [true, false], [false, true]];
        assert_eq!(cases.map(is_owed_again), [true, false, false]);
    }

    #[test]
    fn restarts_beside_a_running_node_need_no_catch_up() {
        assert!(seconds_apart(&[('b', 10, 20, "a")], &[]).is_empty());
        assert!(seconds_apart(&[('b', 10, 20, "ac")], &[('a', 30, 40, "bc")]).is_empty());
    }

    #[test]
    fn catch_up_ends_with_the_death_of_the_node_that_was_cut_off() {
        assert_eq!(seconds_apart(&[('b', 10, 14, "a")], &[('a', 11, 900, "b")]), [(9, 14)]);
    }

    #[test]
    fn member_that_takes_no_copies_does_not_shorten_the_catch_up() {
        let first_second = |state_of_c| {
            let (mut of_a, mut of_b) = (Ledger::default(), Ledger::default());
            let beside_c =
                |me| ClusterMembers::new(member(me, NodeState::Serving), [member('c', state_of_c)]);
            of_a.begin(&name('b'), None, &beside_c('a'), 10 * SECOND);
            of_b.begin(&name('a'), None, &beside_c('b'), 20 * SECOND);
            of_a.prolong(19 * SECOND);
            let a = Testimony { node: name('a'), absences: of_a.absences };
            let b = Testimony { node: name('b'), absences: of_b.absences };
            a.periods_apart(&b, u64::MAX)[0].first / SECOND
        };
        let states = [NodeState::Serving, NodeState::Leaving, NodeState::Joining];
        assert_eq!(states.map(first_second), [19, 9, 9]);
    }

    #[test]
    fn nodes_that_meet_owe_a_round_only_if_both_serve() {
        let owes = |(own, other)| {
            let present = ClusterMembers::new(member('a', own), [member('b', other)]);
            let mut ledger = Ledger::default();
            ledger.note_members(&present.with_others(|_| false), &present, 10 * SECOND, |_| 0);
            ledger.debts.iter().any(|debt| debt.is_lasting)
        };
        let (serving, joining) = (NodeState::Serving, NodeState::Joining);
        let meetings = [(serving, serving), (serving, joining), (joining, serving)];
        assert_eq!(meetings.map(owes), [true, false, false]);
    }

    #[test]
    fn replaced_process_is_noticed_once_and_an_ordinary_stop_is_not() {
        let is_noticed = |before: Option<NodeState>| {
            let others = before.map(|state| member('b', state));
            let former = ClusterMembers::new(member('a', NodeState::Serving), others);
            leaves_without_serving(&member('b', NodeState::Leaving), &former)
        };
        let states = [NodeState::Joining, NodeState::Serving, NodeState::Leaving];
        assert_eq!(states.map(Some).map(is_noticed), [true, false, false]);
        assert!(is_noticed(None));
    }

    #[test]
    fn restart_needs_a_round_only_if_two_nodes_were_killed_together() {
        let member = |letter: char, random, state| {
            let node = ClusterNode { id: NodeId::new(letter.into(), random), name: name(letter) };
            ClusterMember { node, state, arrival: 0 }
        };
        let me = || member('a', 0, NodeState::Serving);
        let owes = |(lost, state): (&str, NodeState)| {
            let all = ClusterMembers::new(me(), lost.chars().map(|one| member(one, 0, state)));
            let alone = all.with_others(|_| false);
            let restarted = ClusterMembers::new(me(), [member('b', 1, NodeState::Joining)]);
            let mut ledger = Ledger::default();
            ledger.note_members(&all, &alone, 10 * SECOND, |_| 0);
            ledger.note_members(&alone, &restarted, 20 * SECOND, |_| 0);
            ledger.next_period().is_some()
        };
        let losses =
            [("bc", NodeState::Serving), ("b", NodeState::Serving), ("bc", NodeState::Leaving)];
        assert_eq!(losses.map(owes), [true, false, false]);
    }

    #[test]
    fn catch_up_covers_the_times_of_a_clock_that_was_ahead_meanwhile() {
        let both = two_serving_nodes();
        let alone = both.with_others(|_| false);
        let last_second = |meanwhile: u64| {
            let mut ledger = Ledger::default();
            ledger.note_members(&both, &alone, 10 * SECOND, |_| 0);
            ledger.prolong(meanwhile * SECOND);
            ledger.note_members(&alone, &both, 14 * SECOND, |_| 0);
            ledger.next_period().expect("a debt").last / SECOND
        };
        assert_eq!(last_second(13), 14);
        assert!(last_second(180) > 180);
    }

    #[test]
    fn period_goes_on_until_the_loss_of_a_node_before_its_round() {
        let both = two_serving_nodes();
        let alone = both.with_others(|_| false);
        let last_second = |loss: u64| {
            let mut ledger = Ledger::default();
            ledger.note_members(&both, &alone, 10 * SECOND, |_| 0);
            ledger.note_members(&alone, &both, 14 * SECOND, |_| 0);
            ledger.end_periods(14 * SECOND);
            ledger.note_members(&both, &alone, loss * SECOND, |_| 0);
            ledger.end_periods((loss + 1) * SECOND);
            ledger.next_period().expect("a debt").last / SECOND
        };
        assert_eq!([15, 100].map(last_second), [16, 14]);
    }

    #[test]
    fn node_that_was_long_unheard_when_its_end_shows_was_silent_since_then() {
        let both = two_serving_nodes();
        let loss = |unnoticed: u64| {
            let mut ledger = Ledger::default();
            ledger.note_members(&both, &both.with_others(|_| false), 20 * SECOND, |_| unnoticed);
            (ledger.absences[0].period.first / SECOND, ledger.absences[0].is_silent)
        };
        assert_eq!([SECOND / 5, 3 * SECOND].map(loss), [(19, false), (17, true)]);
    }

    #[test]
    fn catch_up_covers_the_time_in_which_the_last_node_was_alone() {
        let last = [('b', 10, 500, "ac"), ('c', 400, 500, "a")];
        assert_eq!(seconds_apart(&last, &[('a', 600, 700, "bc")]), [(399, 500)]);
        assert_eq!(seconds_apart(&last, &[('a', 600, 700, "b")]), [(9, 500)]);
    }
}
