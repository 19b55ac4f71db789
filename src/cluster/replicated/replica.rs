//! The replica of a state on one node: the state itself on its home node, or the copy on its backup
//! node. Both remember the recent steps, so that a node that takes over can replay them.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use postcard::serialized_size;
use serde::Serialize;
use tokio::time::Instant;

use crate::members::ClusterMembers;
use crate::node::{ClusterNode, NodeId, NodeName};
use crate::replicated::message::{HandedOver, Snapshot};
use crate::replicated::pipeline::Pipeline;
use crate::replicated::{Replicated, ReplicatedState, StepOf, Unfinished};

/// Maximum number of recent steps that a replica remembers. Beyond this number, the oldest are
/// treated as finished. This is an unmeasured default, twice as many as a pipeline holds.
const RECENT_STEPS_MAX: usize = 512;

/// If this many of the recent steps are finished, they make room instead of the oldest one, at the
/// cost of a snapshot. This is an unmeasured default.
const SKIPPED_STEPS_MIN: usize = 32;

/// Maximum total size of the recent steps in a snapshot. If they are larger, only the latest are
/// included.
const RECENT_STEPS_BYTES_MAX: usize = 4 << 20;

/// Age after which the backup node does not replay a step. This is an unmeasured default, far
/// longer than an effect takes to reach every working node.
const RECENT_STEP_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) enum Replica<R: Replicated> {
    Home(HomeReplica<R>),
    Backup(BackupReplica<R::State>),
}

impl<R: Replicated> Replica<R> {
    pub(super) fn as_home(&self) -> Option<&HomeReplica<R>> {
        match self {
            Self::Home(home) => Some(home),
            Self::Backup(_) => None,
        }
    }

    pub(super) fn is_unconfirmed(&self) -> bool {
        matches!(self, Self::Backup(copy) if copy.is_unconfirmed)
    }
}

/// A state on its home node.
pub struct HomeReplica<R: Replicated> {
    /// The state, with all steps that were made.
    pub state: R::State,
    /// See [`Replicated::Local`].
    pub local: R::Local,
    /// Set if some node did not answer when this node loaded the state. That node may have it too.
    pub may_exist_elsewhere: bool,
    /// Increases whenever the state gets another home node or is merged with another replica. The
    /// replica with the highest epoch is the valid one.
    pub(super) epoch: u64,
    pub(super) backup: Option<ClusterNode>,
    /// Whether the backup node needs a snapshot: it may have missed a message, or the state has
    /// changed in a way that no step records.
    pub(super) is_backup_outdated: bool,
    /// Number of the latest step that was sent to the backup node, or needed no copy.
    pub(super) sent_up_to: u64,
    pub(super) pipeline: Pipeline<R::Effect>,
    /// The steps from the oldest unfinished one on.
    recent_steps: VecDeque<(u64, StepOf<R>, Weak<()>)>,
}

impl<R: Replicated> HomeReplica<R> {
    /// `recent_steps` were made by a former home node, and are being replayed.
    pub(super) fn new(
        state: R::State,
        epoch: u64,
        recent_steps: VecDeque<(u64, StepOf<R>, Weak<()>)>,
    ) -> Self {
        Self {
            sent_up_to: state.steps(),
            state,
            local: R::Local::default(),
            may_exist_elsewhere: false,
            epoch,
            backup: None,
            is_backup_outdated: false,
            pipeline: Pipeline::new(),
            recent_steps,
        }
    }

    pub(super) fn backup_node(&self) -> Option<NodeId> {
        self.backup.as_ref().map(|backup| backup.id)
    }

    /// Remembers the latest step of the state until `unfinished` is dropped.
    pub(super) fn record_step(&mut self, step: StepOf<R>, unfinished: &Unfinished) {
        let is_finished = |(.., watch): &(u64, StepOf<R>, Weak<()>)| watch.strong_count() == 0;
        if self.recent_steps.len() >= RECENT_STEPS_MAX
            && !self.recent_steps.front().is_some_and(is_finished)
            && self.recent_steps.iter().filter(|one| is_finished(one)).count() >= SKIPPED_STEPS_MIN
        {
            self.recent_steps.retain(|one| !is_finished(one));
            self.is_backup_outdated = true;
        }
        while self.recent_steps.front().is_some_and(is_finished)
            || self.recent_steps.len() >= RECENT_STEPS_MAX
        {
            self.recent_steps.pop_front();
        }
        self.recent_steps.push_back((self.state.steps(), step, Arc::downgrade(&unfinished.0)));
    }

    /// The latest step, if it is the only one that was not sent to the backup node.
    pub(super) fn next_step(&self) -> Option<&StepOf<R>> {
        let (number, step, _) = self.recent_steps.back()?;
        (*number == self.sent_up_to + 1 && *number == self.state.steps()).then_some(step)
    }

    /// The number up to which the effects of all steps are finished.
    pub(super) fn finished_up_to(&self) -> u64 {
        let oldest = self.recent_steps.front();
        oldest.map_or(self.state.steps(), |(number, ..)| number.saturating_sub(1))
    }

    /// Begins a fork if the backup node is lost. That node may take over on the other side of a
    /// network split.
    pub(super) fn check_backup(&mut self, members: &ClusterMembers) {
        if let Some(lost) = self.backup.take_if(|backup| !members.contains(backup.id)) {
            self.state.begin_fork(lost.name.as_str());
            self.is_backup_outdated = true;
        }
    }

    pub(super) fn snapshot(&self) -> Snapshot<R::State> {
        let unfinished = self.recent_steps.iter().filter(|(.., watch)| watch.strong_count() > 0);
        let recent_steps = latest_that_fit(unfinished.map(|(number, step, _)| (*number, step)));
        Snapshot { epoch: self.epoch, state: self.state.clone(), recent_steps }
    }
}

pub(super) fn encoded_bytes(step: &impl Serialize) -> usize {
    serialized_size(step).expect("it has only fields that postcard knows")
}

/// Returns as many of the most recent `steps` as fit into [`RECENT_STEPS_BYTES_MAX`].
fn latest_that_fit<'a, T: Clone + Serialize + 'a>(
    steps: impl DoubleEndedIterator<Item = (u64, &'a T)>,
) -> Vec<(u64, T)> {
    let mut bytes = 0;
    let fits = |(_, step): &(u64, &T)| {
        bytes += encoded_bytes(step);
        bytes <= RECENT_STEPS_BYTES_MAX
    };
    let mut steps: Vec<(u64, T)> =
        steps.rev().take_while(fits).map(|(number, step)| (number, step.clone())).collect();
    steps.reverse();
    steps
}

/// The copy of a state on its backup node.
#[derive(Clone)]
pub(super) struct BackupReplica<S: ReplicatedState> {
    /// A step is applied only when its effect is finished, so that it can be replayed with the
    /// state that it has led to.
    pub(super) state: S,
    pub(super) epoch: u64,
    pub(super) home_node: NodeId,
    /// Kept for the fork, because a lost node is not among the members.
    home_name: Option<NodeName>,
    /// Set if this node has handed the state over to `home_node`, and that node has not yet
    /// confirmed that it has it. Until then the replica counts as the state itself.
    pub(super) is_unconfirmed: bool,
    recent_steps: VecDeque<(u64, Instant, S::Step)>,
}

impl<S: ReplicatedState> BackupReplica<S> {
    pub(super) fn new(snapshot: Snapshot<S>, home_node: NodeId, members: &ClusterMembers) -> Self {
        let Snapshot { epoch, state, recent_steps } = snapshot;
        let now = Instant::now();
        let recent_steps =
            recent_steps.into_iter().map(|(number, step)| (number, now, step)).collect();
        let home_name = members.get(home_node).map(|home| home.node.name.clone());
        Self { state, epoch, home_node, home_name, is_unconfirmed: false, recent_steps }
    }

    /// Learns the name of a home node whose snapshot came before it was a member.
    pub(super) fn check_home(&mut self, members: &ClusterMembers) {
        if let Some(home) = members.get(self.home_node) {
            self.home_name = Some(home.node.name.clone());
        }
    }

    /// Adds a step, and applies those up to `finished_up_to`. Returns `false` if the copy is outdated.
    ///
    /// A step behind a gap is ignored. The home node gets the missing step back, and holds back all
    /// later effects until a snapshot is here. So the copy stays valid, unless they are finished anyway.
    pub(super) fn add_step(&mut self, number: u64, step: S::Step, finished_up_to: u64) -> bool {
        let latest = self.recent_steps.back().map_or(0, |(number, ..)| *number);
        let latest = latest.max(self.state.steps());
        if number != latest + 1 {
            return number > latest && finished_up_to <= latest;
        }
        while self.recent_steps.front().is_some_and(|(oldest, ..)| *oldest <= finished_up_to)
            || self.recent_steps.len() >= RECENT_STEPS_MAX
        {
            if let Some((oldest, _, step)) = self.recent_steps.pop_front()
                && oldest > self.state.steps()
            {
                self.state.apply_step(&step);
            }
        }
        self.recent_steps.push_back((number, Instant::now(), step));
        true
    }

    /// Returns the state with all steps, and with a fork if the home node is lost. `replay` gets
    /// each step that may be unfinished, with the state after it.
    pub(super) fn catch_up(
        &self,
        members: &ClusterMembers,
        mut replay: impl FnMut(&S, u64, &S::Step),
    ) -> S {
        let mut state = self.state.clone();
        for (number, received, step) in &self.recent_steps {
            if *number > state.steps() {
                state.apply_step(step);
            }
            if received.elapsed() < RECENT_STEP_TIME_MAX {
                replay(&state, *number, step);
            }
        }
        if let Some(lost) = self.home_name.as_ref().filter(|_| !members.contains(self.home_node)) {
            state.begin_fork(lost.as_str());
        }
        state
    }

    /// The steps that are too old to be replayed only because this node has stood still. `standstill_since`
    /// says for how long.
    pub(super) fn late_steps(
        &self,
        standstill_since: impl Fn(Instant) -> Duration,
    ) -> Vec<S::Step> {
        let is_late = |at: Instant| {
            at.elapsed()
                .checked_sub(RECENT_STEP_TIME_MAX)
                .is_some_and(|it| it < standstill_since(at))
        };
        let late = self.recent_steps.iter().filter(|(_, at, _)| is_late(*at));
        late.map(|(.., step)| step.clone()).collect()
    }

    pub(super) fn handed_over(&self, members: &ClusterMembers) -> HandedOver<S> {
        let recent =
            self.recent_steps.iter().filter(|(_, at, _)| at.elapsed() < RECENT_STEP_TIME_MAX);
        let recent_steps = latest_that_fit(recent.map(|(number, _, step)| (*number, step)));
        let state = self.catch_up(members, |_, _, _| {});
        let copy_of = (!self.is_unconfirmed).then_some(self.home_node);
        HandedOver { snapshot: Snapshot { epoch: self.epoch, state, recent_steps }, copy_of }
    }
}
