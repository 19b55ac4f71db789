//! Changes of a state's home node. When it is lost, the backup node takes over. A node that joins
//! the cluster fetches the states for which it has become the home node. States that existed on
//! both sides of a network split are merged.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use jabiru_util::compact::CompactSort;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, info, warn};

use crate::members::ClusterMembers;
use crate::node::{NodeId, NodeName};
use crate::replicated::message::{HandedOver, ReplicaMessage, Snapshot};
use crate::replicated::replica::{BackupReplica, HomeReplica, Replica};
use crate::replicated::{LoadFailed, Replicas, Replicated, ReplicatedState, Unfinished};

/// How long to wait before asking a node for its replica again, if the node did not answer.
const MERGE_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// How long a report waits whose sender knows of other members than this node. Unmeasured default.
const EARLY_REPORT_PAUSE: Duration = Duration::from_millis(500);

/// The replicas of a state on all nodes.
struct FoundReplicas<S: ReplicatedState> {
    /// The best comes first: the state itself before backup copies, and newer ones before older
    /// ones. After a network split, several can be the state itself.
    replicas: Vec<HandedOver<S>>,
    /// Other nodes that have sent a replica.
    senders: Vec<NodeId>,
    /// Whether a member did not answer. That node may have the state.
    may_exist_elsewhere: bool,
}

impl<R: Replicated> Replicas<R> {
    /// Starts to take over, hand over or merge states as needed, after nodes have joined or left
    /// the cluster.
    pub fn members_changed(&self) {
        let members = self.network.members();
        self.partial_messages.retain_nodes(&members);
        let mut keys = Vec::new();
        for mut replica in self.by_key.iter_mut() {
            match replica.value_mut() {
                Replica::Home(home) => home.check_backup(&members),
                Replica::Backup(copy) => copy.check_home(&members),
            }
            keys.push(replica.key().clone());
        }
        keys.iter().for_each(|key| self.queue_check(key, None));
    }

    /// After `pause`, checks a state as if the members had changed.
    pub fn check_later(&self, key: &str, pause: Duration) {
        self.run_later(pause, key, |replicas, key| replicas.queue_check(key, None));
    }

    /// Asks a node for its replica after `pause`. If that node is lost until then, the loss starts a
    /// check of its own.
    fn ask_later(&self, key: &str, node: NodeId, pause: Duration) {
        self.run_later(pause, key, move |replicas, key| {
            if replicas.network.members().contains(node) {
                replicas.queue_check(key, Some(node));
            }
        });
    }

    pub(super) fn queue_check(&self, key: &str, reporter: Option<NodeId>) {
        let Some(feature) = self.feature.upgrade() else { return };
        let (owner, own_key) = (Arc::clone(&feature), Box::<str>::from(key));
        let job = async move { owner.replicas().check(&owner, &own_key, reporter).await };
        if !feature.enqueue(key, Box::pin(job)) {
            warn!(key, "a {}'s queue is full; its replicas are not checked", R::NAME);
        }
    }

    /// Moves one state to its current home node.
    ///
    /// - If this node is the home node, it takes over, unless it already runs the state. It also
    ///   merges other replicas.
    /// - If another node is the home node, this node reports its own replica to that node, if
    ///   necessary.
    ///
    /// `reporter` names another node that has reported having a replica, if any.
    async fn check(&self, feature: &R, key: &str, reporter: Option<NodeId>) {
        let members = self.network.members();
        let must_report = match self.by_key.get(key).as_deref() {
            None if reporter.is_none() => return,
            None => false,
            // a home node that is a member reports the state itself
            Some(Replica::Backup(copy)) => copy.is_unconfirmed || !members.contains(copy.home_node),
            Some(Replica::Home(_)) => true,
        };
        let home = feature.home_node(&members, key);
        if home != members.me() {
            if reporter.is_none() && must_report {
                self.send(home, key, &ReplicaMessage::HasReplica);
            } else if let Some(other) = reporter.filter(|_| self.is_home(key)) {
                // if `home` is about to be lost, both nodes would go on running the state
                self.ask_later(key, other, EARLY_REPORT_PAUSE);
            }
            return;
        }
        if !self.is_home(key) {
            if self.become_home(key).await.is_err() {
                return;
            }
            // only members were asked, and a report can arrive before its node is one
            if let Some(other) = reporter.filter(|other| !members.contains(*other)) {
                self.merge_with_node(feature, key, other).await;
            }
        } else if let Some(other) = reporter {
            self.merge_with_node(feature, key, other).await;
        }
        // A lost node that had a replica may have run the state on the other side of a network
        // split. When it is back, it may have no replica left to report.
        if let Some(lost) = self.lost_node(key) {
            match members.named(&lost).map(|member| member.node.id) {
                Some(other) if other != members.me() => {
                    self.merge_with_node(feature, key, other).await;
                }
                // it was an earlier run of this node
                Some(_) => self.end_fork(key),
                None if self.network.is_removed(&lost) => self.end_fork(key),
                None => {}
            }
        }
        feature.check(key).await;
        self.replicate(key).await;
    }

    /// Makes this node run the state of `key`, in the latest version that any node has. Does
    /// nothing if it runs the state already. Must run in the queue of `key`.
    ///
    /// # Errors
    /// No node has the state in memory, and [`Replicated::load`] has failed.
    pub async fn become_home(&self, key: &str) -> Result<(), LoadFailed> {
        let own = match self.by_key.get(key).as_deref() {
            Some(Replica::Home(_)) => return Ok(()),
            Some(Replica::Backup(copy)) => Some(copy.clone()),
            None => None,
        };
        let (feature, members) =
            (self.feature.upgrade().ok_or(LoadFailed)?, self.network.members());
        self.replay_late_steps(key);
        let handed_over = own.as_ref().map(|copy| copy.handed_over(&members));
        let orphan = own.filter(|copy| !copy.is_unconfirmed && !members.contains(copy.home_node));
        let FoundReplicas { replicas, senders, may_exist_elsewhere } =
            self.find_replicas(&feature, key, handed_over, orphan.is_none()).await;
        if let Some(best) = replicas.first() {
            feature.await_recipients(&best.snapshot.state).await;
        }
        feature.take_over(key);
        let mut replicas = replicas.into_iter();
        // a state may have ended just before its home node was lost
        let Some(best) = replicas.next().filter(|best| best.snapshot.state.is_in_use()) else {
            let mut home = HomeReplica::new(feature.load(key).await?, 0, VecDeque::new());
            home.may_exist_elsewhere = may_exist_elsewhere;
            self.begin_to_run(&feature, key, home, &members);
            return Ok(());
        };
        debug!(key, was_lost = best.copy_of.is_some(), "became a {}'s home node", R::NAME);
        // Several sides of a network split may have had the state. Replicas that a node has only
        // kept after handing the state over are not merged.
        let is_side = |replica: &HandedOver<R::State>| {
            let state = &replica.snapshot.state;
            replica.copy_of.is_none()
                && (state.lost_node().is_some() || !best.snapshot.state.includes(state))
        };
        let sides: Vec<_> = replicas.filter(is_side).collect();
        let copy =
            orphan.unwrap_or_else(|| BackupReplica::new(best.snapshot, members.me(), &members));
        self.resume(&feature, key, &copy, &members);
        for side in sides {
            self.merge(&feature, key, side.snapshot).await;
        }
        self.replicate(key).await;
        senders.into_iter().for_each(|sender| self.dismiss(key, sender));
        Ok(())
    }

    /// To be called before a node takes over from this node's backup copy.
    pub(super) fn replay_late_steps(&self, key: &str) {
        let (steps, state) = match self.by_key.get(key).as_deref() {
            Some(Replica::Backup(copy)) => {
                let steps = copy.late_steps(|at| self.network.standstill_since(at.into_std()));
                if steps.is_empty() {
                    return;
                }
                (steps, copy.catch_up(&self.network.members(), |_, _, _| {}))
            }
            _ => return,
        };
        if let Some(feature) = self.feature.upgrade() {
            steps.iter().for_each(|step| feature.replay_late(&state, step));
        }
    }

    /// Collects `own`, this node's replica, and if `asks_others` is set, those of all other nodes.
    /// A backup copy is left out if the node that it was copied from has answered, or is this node
    /// and has no replica, because that node knows the latest state.
    async fn find_replicas(
        &self,
        feature: &Arc<R>,
        key: &str,
        own: Option<HandedOver<R::State>>,
        asks_others: bool,
    ) -> FoundReplicas<R::State> {
        let members = self.network.members();
        let requests = members.others().filter(|_| asks_others).map(|other| {
            let (node, key, feature) = (other.node.id, Box::<str>::from(key), Arc::clone(feature));
            (node, spawn(async move { feature.replicas().request_replica(&key, node).await }))
        });
        let requests: Vec<_> = requests.collect();
        let is_unloaded = |replica: &HandedOver<R::State>| replica.copy_of == Some(members.me());
        let (has_own, mut answered) = (own.is_some(), Vec::new());
        let (mut replicas, mut senders) = (Vec::from_iter(own), Vec::new());
        let mut may_exist_elsewhere = false;
        for (node, request) in requests {
            let Ok(Ok(replica)) = request.await else {
                // a node that was lost in the meantime is not waited for
                if self.network.members().contains(node) {
                    may_exist_elsewhere = true;
                    self.ask_later(key, node, MERGE_RETRY_PAUSE);
                }
                continue;
            };
            answered.push(node);
            match replica {
                None => {}
                // this node has unloaded the state while the node with the copy was away
                Some(replica) if !has_own && is_unloaded(&replica) => self.dismiss(key, node),
                Some(replica) => {
                    senders.push(node);
                    replicas.push(replica);
                }
            }
        }
        replicas.retain(|replica| replica.copy_of.is_none_or(|home| !answered.contains(&home)));
        replicas.compact_sort_by_key(|HandedOver { snapshot, copy_of }| {
            (copy_of.is_some(), Reverse((snapshot.epoch, snapshot.state.steps())))
        });
        FoundReplicas { replicas, senders, may_exist_elsewhere }
    }

    /// Starts to run a state from a copy, and replays the steps whose effects may be unfinished.
    fn resume(
        &self,
        feature: &R,
        key: &str,
        copy: &BackupReplica<R::State>,
        members: &ClusterMembers,
    ) {
        let mut recent_steps = VecDeque::new();
        let latest = copy.catch_up(members, |_, _, _| {});
        copy.catch_up(members, |state, number, step| {
            let unfinished = Unfinished::default();
            recent_steps.push_back((number, step.clone(), Arc::downgrade(&unfinished.0)));
            feature.replay(state, &latest, (number, step), unfinished);
        });
        let home = HomeReplica::new(latest, copy.epoch + 1, recent_steps);
        self.begin_to_run(feature, key, home, members);
    }

    /// `asked` are the members from before the state was fetched. A change since then has found no
    /// state here to check.
    fn begin_to_run(&self, feature: &R, key: &str, home: HomeReplica<R>, asked: &ClusterMembers) {
        self.by_key.insert_if(key, Replica::Home(home), |_| true);
        let members = self.network.members();
        if !members.iter().eq(asked.iter()) || feature.home_node(&members, key) != members.me() {
            self.queue_check(key, None);
        }
    }

    /// Merges the replicas that other members run into this node's, without waiting for their reports.
    /// Must run at the home node, in the queue of `key`.
    pub async fn merge_with_members(&self, key: &str) {
        let Some(feature) = self.feature.upgrade() else { return };
        let others = Vec::from_iter(self.network.members().others().map(|other| other.node.id));
        for other in others {
            if self.is_home(key) {
                self.merge_with_node(&feature, key, other).await;
            }
        }
    }

    /// Merges a state with the replica that another node had during a network split.
    async fn merge_with_node(&self, feature: &R, key: &str, other: NodeId) {
        let Ok(replica) = self.request_replica(key, other).await else {
            return self.ask_later(key, other, MERGE_RETRY_PAUSE);
        };
        let has_replica = replica.is_some();
        if let Some(HandedOver { snapshot, copy_of: None }) = replica {
            self.merge(feature, key, snapshot).await;
            self.replicate(key).await;
        } else if let Some(lost) = self.lost_node(key)
            && self.network.members().named(&lost).is_some_and(|lost| lost.node.id == other)
        {
            self.end_fork(key);
        }
        if has_replica {
            self.dismiss(key, other);
        }
    }

    async fn merge(&self, feature: &R, key: &str, theirs: Snapshot<R::State>) {
        info!(key, "merging a {} after a network split", R::NAME);
        self.update(key, |home| {
            home.epoch = home.epoch.max(theirs.epoch) + 1;
            // the backup node must get the new epoch
            home.is_backup_outdated = true;
        });
        feature.merge(key, theirs.state).await;
    }

    /// Tells a node to delete its replica, unless it is the backup node.
    fn dismiss(&self, key: &str, node: NodeId) {
        if self.read(key, HomeReplica::backup_node).flatten() != Some(node) {
            self.send(node, key, &ReplicaMessage::DeleteCopy);
        }
    }

    /// The node for which the state keeps a fork. If several nodes with a replica were lost, it is
    /// the first.
    fn lost_node(&self, key: &str) -> Option<NodeName> {
        self.read(key, |home| home.state.lost_node()?.parse().ok())?
    }

    fn end_fork(&self, key: &str) {
        self.update(key, |home| {
            home.state.end_fork();
            home.is_backup_outdated = true;
        });
    }
}
