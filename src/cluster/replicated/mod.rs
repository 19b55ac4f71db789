//! Replicated state: a state that lives in the memory of its home node, with a copy on a backup
//! node, and so survives the loss of either.
//!
//! A feature implements [`Replicated`] and owns a [`Replicas`]. It changes a state at the home
//! node, in the queue of the state's key, and describes each change as a step. It then
//! [commits](Replicas::commit) the step together with its effect: all that others may see of the
//! change. The effect is released when the backup node has the step. Further steps do not wait for
//! that.
//!
//! When the home node is lost, the backup node takes over, and replays the steps whose effects may
//! be unfinished. When another node becomes the home node, it fetches the state. States that
//! existed on both sides of a network split are merged.
//!
//! [`mirror`] has the variant for many small states that must not wait for their backup node.

mod handover;
mod home_change;
pub mod message;
pub mod mirror;
pub mod network;
mod pipeline;
mod replica;
mod replication;
mod sorted_map;

use std::fmt::{self, Debug};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::members::ClusterMembers;
use crate::node::NodeId;
use crate::replicated::message::PartialMessages;
use crate::replicated::network::ReplicaNetwork;
pub use crate::replicated::replica::HomeReplica;
use crate::replicated::replica::Replica;
use crate::replicated::sorted_map::SortedMap;

/// A state that changes by numbered steps. Does no I/O.
///
/// A state that needs a base for merges keeps a fork: what both replicas had in common when one of
/// them was lost. Other states leave out the methods from [`Self::confirm`] on.
pub trait ReplicatedState: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// One change of the state.
    type Step: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;

    /// The number of steps so far, which is also the number of the latest one.
    fn steps(&self) -> u64;

    /// Makes the change that the home node has made in `step`, and counts the step.
    fn apply_step(&mut self, step: &Self::Step);

    /// Whether the state holds anything. One that does not is never taken over.
    fn is_in_use(&self) -> bool;

    /// Whether `self` contains all changes of `other`, another replica of the same state.
    fn includes(&self, other: &Self) -> bool;

    /// Notes that the steps up to `number` are on the backup node, or need no copy.
    fn confirm(&mut self, _number: u64) {}

    /// Saves the last confirmed state as a fork, because the node `lost` with the other replica is
    /// lost. Does nothing if there is a fork already.
    fn begin_fork(&mut self, _lost: &str) {}

    /// The name of the node for which a fork is kept.
    fn lost_node(&self) -> Option<&str> {
        None
    }

    /// Discards the fork: the lost node has nothing to merge, or has left the cluster for good.
    fn end_fork(&mut self) {}

    /// Encodes the fork, which is sent behind the state. Empty if there is none.
    fn encode_fork(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Completes a state that another node has sent, with its fork and all that is not sent.
    fn restore(&mut self, _fork: &[u8]) {}

    /// What is sent behind a step, where older versions ignore it. The steps of a snapshot lack it.
    fn step_suffix(_step: &Self::Step) -> &[u8] {
        &[]
    }

    /// Completes a step that another node has sent with its [`Self::step_suffix`].
    fn restore_step(_step: &mut Self::Step, _suffix: &[u8]) {}
}

/// A step of the states of `R`.
pub type StepOf<R> = <<R as Replicated>::State as ReplicatedState>::Step;

/// A job for the queue of a key.
pub type Job = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A feature that keeps replicated states. The async methods run in the queue of their key.
pub trait Replicated: Sized + Send + Sync + 'static {
    /// What the log calls one state.
    const NAME: &'static str;
    /// The state of one key.
    type State: ReplicatedState;
    /// What a step makes others see, such as stanzas and acknowledgements. It must not depend on
    /// the state, which may be further steps ahead when the effect is released.
    type Effect: Send + Sync + 'static;
    /// What the home node keeps beside a state. It is neither copied nor handed over.
    type Local: Default + Send + Sync + 'static;

    /// The replicas on this node.
    fn replicas(&self) -> &Replicas<Self>;

    /// Runs `job` after all earlier jobs of `key`. Returns `false` if the queue is full.
    fn enqueue(&self, key: &str, job: Job) -> bool;

    /// Carries out an effect, and keeps `unfinished` until it has reached its recipients. The
    /// effects of a key are released one at a time, in the order of their commits.
    fn release(&self, effect: Self::Effect, unfinished: Unfinished);

    /// Carries out the effect of a step of the former home node, which may have done so already.
    /// After the loss of that node, `state` is the result of this step. Otherwise it may be later.
    /// `latest` is the result of all steps.
    fn replay(
        &self,
        state: &Self::State,
        latest: &Self::State,
        step: (u64, &StepOf<Self>),
        unfinished: Unfinished,
    );

    /// Takes the place of [`Self::replay`] for a step that has become too old for that while this node
    /// stood still. It does only what is harmless at any later time, and at any node.
    fn replay_late(&self, _state: &Self::State, _step: &StepOf<Self>) {}

    /// Waits until this node can carry out the effects of `state`, which it is about to take over.
    fn await_recipients(&self, _state: &Self::State) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// Called when this node becomes the home node of `key`, before [`Self::replay`] or
    /// [`Self::load`].
    fn take_over(&self, _key: &str) {}

    /// Returns the state of a key that no node has in memory: from the disk, or an empty one.
    fn load(&self, key: &str) -> impl Future<Output = Result<Self::State, LoadFailed>> + Send;

    /// Merges the state from the other side of a network split into this node's, ends the fork, and
    /// commits the result as a step.
    fn merge(&self, key: &str, theirs: Self::State) -> impl Future<Output = ()> + Send;

    /// Adapts a state to the members of the cluster. Called at its home node after they have
    /// changed.
    fn check(&self, key: &str) -> impl Future<Output = ()> + Send;

    /// The node on which the state of `key` belongs.
    fn home_node(&self, members: &ClusterMembers, key: &str) -> NodeId {
        members.home_node(key.as_bytes())
    }

    /// The node that keeps the copy of this node's state of `key`. When this node is lost, it becomes
    /// the home node, or passes its copy to a home node in this node's zone.
    fn backup_node(&self, members: &ClusterMembers, key: &str) -> Option<NodeId> {
        members.backup_node(key.as_bytes(), members.me())
    }
}

/// Stands for an effect that is under way. Until it is dropped, a new home node replays the step.
#[derive(Debug, Default)]
pub struct Unfinished(Arc<()>);

/// A state could not be read. The feature has logged why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("its state cannot be read from the disk")]
pub struct LoadFailed;

/// The replicas of one feature on this node: states of which it is the home node, and backup
/// copies. The closures of its methods run under a lock, and must not call these methods again.
pub struct Replicas<R: Replicated> {
    feature: Weak<R>,
    network: Arc<dyn ReplicaNetwork>,
    by_key: SortedMap<Replica<R>>,
    partial_messages: PartialMessages,
}

impl<R: Replicated> Debug for Replicas<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicas").field("of", &R::NAME).finish_non_exhaustive()
    }
}

impl<R: Replicated> Replicas<R> {
    /// Creates the replicas that `feature` owns.
    pub fn new(feature: Weak<R>, network: Arc<dyn ReplicaNetwork>) -> Self {
        let partial_messages = PartialMessages::default();
        Self { feature, network, by_key: SortedMap::new(), partial_messages }
    }

    /// Whether this node runs the state, as opposed to having only a backup copy or nothing. A
    /// former home node runs it until it has handed it over.
    pub fn is_home(&self, key: &str) -> bool {
        self.read(key, |_| ()).is_some()
    }

    /// Whether this node has the state or a copy of it.
    pub fn contains(&self, key: &str) -> bool {
        self.by_key.get(key).is_some()
    }

    /// Reads a state. Returns `None` if this node does not run it.
    pub fn read<T>(&self, key: &str, read: impl FnOnce(&HomeReplica<R>) -> T) -> Option<T> {
        self.by_key.get(key)?.as_home().map(read)
    }

    /// Changes a state. Returns `None` if this node does not run it. A step is made in the queue of
    /// its key, and [committed](Self::commit) before the next one.
    pub fn update<T>(&self, key: &str, update: impl FnOnce(&mut HomeReplica<R>) -> T) -> Option<T> {
        match &mut *self.by_key.get_mut(key)? {
            Replica::Home(home) => Some(update(home)),
            Replica::Backup(_) => None,
        }
    }

    /// Passes the states that this node runs to `visit`, in any order.
    pub fn for_each(&self, mut visit: impl FnMut(&R::State)) {
        for replica in self.by_key.iter() {
            replica.as_home().into_iter().for_each(|home| visit(&home.state));
        }
    }

    /// Passes to `visit` the backup copies whose home node is lost. They may be nowhere else.
    pub fn for_each_orphan(&self, mut visit: impl FnMut(&R::State)) {
        let members = self.network.members();
        for replica in self.by_key.iter() {
            if let Replica::Backup(copy) = replica.value()
                && !members.contains(copy.home_node)
            {
                visit(&copy.handed_over(&members).snapshot.state);
            }
        }
    }

    /// Passes the states that this node runs to `visit` in the order of their keys, beginning at
    /// `from`, until it breaks.
    pub fn visit_from(&self, from: &str, mut visit: impl FnMut(&R::State) -> ControlFlow<()>) {
        self.by_key.visit_from(from, |replica| {
            replica.as_home().map_or(ControlFlow::Continue(()), |home| visit(&home.state))
        });
    }

    /// Number of states that keep this node from stopping: they have another home node and are not
    /// handed over yet, or have effects that wait for the backup node.
    pub fn unfinished_count(&self) -> usize {
        let Some(feature) = self.feature.upgrade() else { return 0 };
        let members = self.network.members();
        let is_unfinished = |key: &str, home: &HomeReplica<R>| {
            !home.pipeline.is_empty() || feature.home_node(&members, key) != members.me()
        };
        let replicas = self.by_key.iter();
        replicas
            .filter(|one| one.as_home().is_some_and(|home| is_unfinished(one.key(), home)))
            .count()
    }
}
