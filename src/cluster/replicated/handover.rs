//! Hand-over of a state to its new home node. The old home node keeps the state until the new one
//! confirms the hand-over, either by sending back a backup copy or by telling the old node to
//! delete it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::node::NodeId;
use crate::replicated::message::{HandedOver, ReplicaMessage, encode_with_fork};
use crate::replicated::replica::{BackupReplica, Replica};
use crate::replicated::{Replicas, Replicated, ReplicatedState};

/// Maximum number of attempts to request a replica from a node that is still a cluster member but
/// does not answer.
const TRIES_MAX: usize = 3;

/// Pause before a request is repeated to a node that has not answered. This is an unmeasured
/// default, chosen to be long enough for a broken connection to be restored.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Interval at which a new home node that has not confirmed a hand-over is reminded to fetch the
/// state.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// A node did not answer a request for its replica.
pub(super) struct NoAnswer;

impl<R: Replicated> Replicas<R> {
    /// Requests a node's replica. Returns `Ok(None)` if the node has none.
    pub(super) async fn request_replica(
        &self,
        key: &str,
        node: NodeId,
    ) -> Result<Option<HandedOver<R::State>>, NoAnswer> {
        for _ in 0..TRIES_MAX {
            if let Some(bytes) = self.network.fetch(node, key).await
                && let Ok((mut replica, fork)) =
                    postcard::take_from_bytes::<Option<HandedOver<R::State>>>(&bytes)
            {
                replica.iter_mut().for_each(|replica| replica.snapshot.state.restore(fork));
                return Ok(replica);
            }
            if !self.network.members().contains(node) {
                return Err(NoAnswer);
            }
            sleep(RETRY_PAUSE).await;
        }
        warn!(key, %node, "node does not answer a request for its copy of a {}", R::NAME);
        Err(NoAnswer)
    }

    /// The node of which this one has a copy, if `asker` is in its zone and may be taking over from
    /// it. This node must notice that loss before it answers, or the copy would lack its fork.
    pub(super) fn doubted_home(&self, key: &str, asker: NodeId) -> Option<NodeId> {
        let home = match self.by_key.get(key).as_deref()? {
            Replica::Backup(copy) if !copy.is_unconfirmed => copy.home_node,
            _ => return None,
        };
        let members = self.network.members();
        let name = |id| members.get(id).map(|member| &member.node.name);
        (home != asker && members.zones().are_together(name(home)?, name(asker)?)).then_some(home)
    }

    /// Returns this node's encoded replica for the node `to`, which is about to become the home
    /// node. If this node runs the state, it first finishes the jobs that are in its queue. Returns
    /// `None` if that queue is full.
    pub async fn hand_over(&self, key: &str, to: NodeId) -> Option<Bytes> {
        if !self.is_home(key) {
            self.replay_late_steps(key);
            return Some(self.copy_for(key, to));
        }
        let (feature, (sender, receiver)) = (self.feature.upgrade()?, oneshot::channel());
        let (owner, own_key) = (Arc::clone(&feature), Box::<str>::from(key));
        let job = async move {
            owner.replicas().drain(&own_key).await;
            owner.replicas().step_down(&own_key, to);
            // if the answer is lost, the new home node is reminded
            let _ = sender.send(owner.replicas().copy_for(&own_key, to));
        };
        if !feature.enqueue(key, Box::pin(job)) {
            warn!(key, "a {}'s queue is full: it is not handed over", R::NAME);
        }
        receiver.await.ok()
    }

    /// Encodes this node's backup copy, or that it has none, for the new home node `to`.
    fn copy_for(&self, key: &str, to: NodeId) -> Bytes {
        let (members, mut replica) = (self.network.members(), None);
        if let Some(Replica::Backup(copy)) = self.by_key.get_mut(key).as_deref_mut() {
            replica = Some(copy.handed_over(&members));
            if copy.is_unconfirmed {
                // the confirmation will come from the node that has asked last
                copy.home_node = to;
                copy.check_home(&members);
            }
        }
        encode_with_fork(&replica, replica.as_ref().map(|replica| &replica.snapshot))
    }

    /// Turns a state that this node runs into a copy that waits for the confirmation of `to`. After
    /// that, this node either serves as the backup node or is told to delete the copy.
    fn step_down(&self, key: &str, to: NodeId) {
        let members = self.network.members();
        let Some(mut replica) = self.by_key.get_mut(key) else { return };
        let Replica::Home(home) = &*replica else { return };
        debug!(key, node = %to, "handing a {} over to its new home node", R::NAME);
        // within a zone, the copy outside stays until the new home node replaces it
        let keeps_copy = home.state.is_in_use()
            && members.needs_other_zone(&[members.me(), to])
            && members.backup_node(key.as_bytes(), to) == home.backup_node();
        if let Some(other) = home.backup_node().filter(|other| *other != to && !keeps_copy) {
            self.send(other, key, &ReplicaMessage::DeleteCopy);
        }
        let mut copy = BackupReplica::new(home.snapshot(), to, &members);
        copy.is_unconfirmed = true;
        *replica = Replica::Backup(copy);
        self.run_later(REMINDER_INTERVAL, key, Self::remind);
    }

    /// Reminds the home node until it confirms the hand-over: the state may be nowhere else.
    fn remind(&self, key: &str) {
        let is_in_use = match self.by_key.get(key).as_deref() {
            Some(Replica::Backup(copy)) if copy.is_unconfirmed => copy.state.is_in_use(),
            _ => return,
        };
        if !is_in_use {
            // such a state is not taken over, and so never confirmed
            self.by_key.remove_if(key, Replica::is_unconfirmed);
        } else {
            debug!(key, "the new home node has not confirmed a {}; reminding it", R::NAME);
            self.queue_check(key, None);
            self.run_later(REMINDER_INTERVAL, key, Self::remind);
        }
    }

    pub(super) fn run_later(
        &self,
        pause: Duration,
        key: &str,
        work: impl FnOnce(&Self, &str) + Send + 'static,
    ) {
        let (feature, key) = (self.feature.clone(), Box::<str>::from(key));
        spawn(async move {
            sleep(pause).await;
            if let Some(feature) = feature.upgrade() {
                work(feature.replicas(), &key);
            }
        });
    }
}
