//! Changes of a room's home node, the node that makes all changes to the room. A second node, the
//! backup node, keeps a copy. A replica is either the room itself or such a copy. A node is
//! "visible" while this node sees it as a cluster member, and "lost" once it no longer does.
//!
//! When a home node is lost, the backup node takes over. A node that joins the cluster fetches the
//! rooms for which it is now the home node. Rooms that existed on both sides of a network split are
//! merged.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::{NodeId, NodeName};
use jabiru_cluster::node_request::NodeRequest;
use jabiru_router::im::presence;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::{BoundSession, SessionRef};
use jabiru_store::Table;
use jabiru_util::supervision::{for_each_caught, spawn};
use jabiru_util::{debug, info, warn};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::PresenceType;
use tokio::time::sleep;

use crate::muc::exit::remove_lost_sessions;
use crate::muc::replica_merge::merge_replicas;
use crate::muc::service::MucService;
use crate::muc::service::handover::HandedOverReplica;
use crate::muc::service::replica::{HomeReplica, RoomReplica, RoomSnapshot};
use crate::muc::service::replica_message::ReplicaMessage;
use crate::muc::service::room_rows;
use crate::muc::state::RoomState;
use crate::muc::step::RoomStep;

/// Pause before this node checks again whether an occupant's node is lost. Unmeasured default.
///
/// A node that has just joined the cluster is not visible yet, so it looks lost. If other nodes
/// report a link with the new node, the occupants on the new node stay in the room until the next
/// check.
const AWAITED_NODE_PAUSE: Duration = Duration::from_secs(1);

/// How long to wait before asking a node for its replica again, if the node did not answer.
const MERGE_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The replicas of a room on other nodes.
#[derive(Debug, Default)]
struct FoundReplicas {
    /// The replicas, sorted with the best first: the room itself comes before backup copies, and
    /// newer states come before older ones.
    replicas: Vec<HandedOverReplica>,
    /// Nodes that have sent a replica.
    senders: Vec<NodeId>,
    /// Whether a visible node did not answer when asked for its replica. That node may have the
    /// room.
    may_exist_elsewhere: bool,
}

/// The status of a lost node that had a replica of a room. That node may still run the room on the
/// other side of a network split. If it returns, the two replicas must be merged.
#[derive(Debug)]
enum SeparatedNode {
    /// No merge is pending: no node with a replica was lost, or the merge is already settled.
    None,
    /// The node is still lost.
    StillLost,
    /// The lost node is visible again. It may have a replica of the room.
    Visible(NodeId),
    /// The lost node will not return: its name was removed from the cluster, or it was an earlier
    /// run of this node.
    Gone,
}

impl MucService {
    /// Starts to take over, hand over or merge rooms as needed, after nodes have joined or left the
    /// cluster.
    pub(super) fn check_rooms(&self, members: &Arc<ClusterMembers>) {
        self.record_forks();
        let previous = {
            let mut known = self.members.lock();
            known.replace(Arc::clone(members))
        };
        self.partial_messages.retain_nodes(members);
        let rooms = self.replicas.iter().filter_map(|replica| BareJid::parse(replica.key()).ok());
        let rooms: Vec<BareJid> = rooms.collect();
        rooms.into_iter().for_each(|room| self.queue_room_check(room, None));
        let has_lost_node = |previous: &ClusterMembers| {
            previous.iter().any(|member| !members.contains(member.node.id))
        };
        if let Some(previous) = previous.filter(|previous| has_lost_node(previous)) {
            self.probe_new_home_nodes(previous, Arc::clone(members));
        }
    }

    /// Records a fork for each room whose other replica is on a node that was just lost. A fork is
    /// the last state that both replicas had in common. It is the base for a later merge, because
    /// the lost node may still run the room on the other side of a network split.
    fn record_forks(&self) {
        for mut replica in self.replicas.iter_mut() {
            let (state, other) = match replica.value_mut() {
                RoomReplica::Home(home) => (&mut home.state, home.backup_node),
                RoomReplica::Backup(copy) => (&mut copy.state, Some(copy.home_node)),
            };
            if let Some(other) = other {
                self.record_fork(state, other);
            }
        }
    }

    /// Stores a fork in `state` if the node `other` was lost since the last call of `check_rooms`.
    /// `other` is the node that has the room's second replica.
    ///
    /// A fork is the last state that the two replicas had in common. It is the base for a later
    /// merge (`features::muc::fork`).
    pub(super) fn record_fork(&self, state: &mut RoomState, other: NodeId) {
        if self.modules.cluster.members().contains(other) {
            return;
        }
        let before = self.members.lock().clone();
        if let Some(lost) = before.as_ref().and_then(|before| before.get(other)) {
            state.begin_fork(lost.node.name.as_str());
        }
    }

    /// Sends presence probes to the rooms whose home node was lost, one for each occupant session
    /// on this node. A probe checks that the session is still in the room. The arguments are the
    /// cluster members before and after the loss.
    ///
    /// Normally the new home node knows the session, and sends no answer. But if the room's backup
    /// node was lost too, the list of occupants is gone. The new home node then tells the client
    /// that it is no longer in the room.
    fn probe_new_home_nodes(&self, before: Arc<ClusterMembers>, now: Arc<ClusterMembers>) {
        let Some(service) = self.this.upgrade() else { return };
        tokio::task::spawn_blocking(move || {
            for_each_caught(service.modules.sessions.all_local(), |session| {
                service
                    .probe_rooms(&session, |room| !now.contains(before.home_node(room.as_bytes())));
            });
        });
    }

    /// Sends a presence probe on behalf of `session` to the rooms that it has entered. Skips rooms
    /// for whose address `is_selected` returns `false`.
    pub(super) fn probe_rooms(&self, session: &BoundSession, is_selected: impl Fn(&str) -> bool) {
        let directed: Vec<Jid> = {
            let sent_presence = session.sent_presence();
            let rooms = sent_presence.directed_to.iter().filter(|to| self.serves(to.domain()));
            rooms.filter(|to| is_selected(to.bare_str())).cloned().collect()
        };
        for to in directed {
            let from = session.jid.as_jid().clone();
            self.route_session_presence(
                session,
                presence::empty_presence(PresenceType::Probe, from, Some(to)),
            );
        }
    }

    pub(super) fn queue_room_check(&self, room: BareJid, replica_node: Option<NodeId>) {
        let Some(service) = self.this.upgrade() else { return };
        let name = room.clone();
        let queued = self.router.account_queues.push(room.as_str(), async move {
            service.router.wait_for_lost_node_changes().await;
            service.check_room(&name, replica_node).await;
        });
        if queued.is_err() {
            warn!(%room, "a room's queue is full; its replicas are not checked");
        }
    }

    /// Moves one room to its current home node, after nodes have joined or left the cluster.
    ///
    /// - If this node is now the home node, it takes over the room, unless it already runs the
    ///   room. It also merges other replicas into the room, and removes the sessions of lost nodes.
    /// - If another node is the home node, this node reports its own replica to that node, if
    ///   necessary.
    ///
    /// `replica_node` names another node that has reported having a replica of the room, if any.
    async fn check_room(&self, name: &BareJid, replica_node: Option<NodeId>) {
        let members = self.modules.cluster.members();
        let (home, me) = (members.home_node(name.as_str().as_bytes()), self.router.me());
        let copy_of = match self.replicas.get(name.as_str()).as_deref() {
            None if replica_node.is_none() => return,
            None => None,
            Some(RoomReplica::Backup(copy)) => Some(copy.home_node),
            Some(RoomReplica::Home(_)) => Some(me),
        };
        if home != me {
            // a copy need not be reported if its home node is visible: that node reports the room
            // itself
            let must_report = copy_of.is_some_and(|node| node == me || !members.contains(node))
                || self.is_room_handover_unconfirmed(name);
            if replica_node.is_none() && must_report {
                self.send_replica_message(home, name, &ReplicaMessage::HasReplica);
            }
            return;
        }
        if copy_of != Some(me) {
            self.become_room_home_node(name).await;
        } else if let Some(other) = replica_node {
            self.merge_room_with_node(name, other).await;
        }
        // a lost node that is visible again may have no replica left to report
        match self.separated_node(name, &members) {
            SeparatedNode::None | SeparatedNode::StillLost => {}
            SeparatedNode::Gone => self.end_fork(name),
            SeparatedNode::Visible(other) => self.merge_room_with_node(name, other).await,
        }
        self.apply_stored_row(name).await;
        // a node that has just joined does not see all others at once
        let has_awaited = AtomicBool::new(false);
        let is_lost = |session_ref: SessionRef| {
            let is_awaited = !members.contains(session_ref.owner)
                && self.modules.cluster.is_pending_member(session_ref.owner);
            has_awaited.fetch_or(is_awaited, Ordering::Relaxed);
            !members.contains(session_ref.owner) && !is_awaited
        };
        let lost = match self.replicas.get_mut(name.as_str()).as_deref_mut() {
            Some(RoomReplica::Home(home)) => {
                remove_lost_sessions(&mut home.state, is_lost, rand::random())
            }
            _ => return,
        };
        if has_awaited.into_inner() {
            self.check_room_later(name, AWAITED_NODE_PAUSE, None);
        }
        if lost.is_replicated() || lost.has_room_ended {
            self.carry_out_step(name, lost, DeliveryToken::default()).await;
        }
        self.replicate_room(name, None).await;
    }

    /// Runs `check_room` after `pause`, to check whether the room must move to its home node or be
    /// merged with another replica.
    ///
    /// `replica_node` names another node that may have a replica. If that node is lost during the
    /// pause, the check is skipped, because the loss starts a check of its own.
    pub(super) fn check_room_later(
        &self,
        name: &BareJid,
        pause: Duration,
        replica_node: Option<NodeId>,
    ) {
        let (this, name) = (self.this.clone(), name.clone());
        spawn(async move {
            sleep(pause).await;
            if let Some(service) = this.upgrade()
                && replica_node
                    .is_none_or(|other| service.modules.cluster.members().contains(other))
            {
                service.queue_room_check(name, replica_node);
            }
        });
    }

    /// Makes this node the room's home node, with the latest state of the room that any node has.
    pub(super) async fn become_room_home_node(&self, name: &BareJid) {
        let members = self.modules.cluster.members();
        let own = match self.replicas.get(name.as_str()).as_deref() {
            Some(RoomReplica::Home(_)) => return,
            Some(RoomReplica::Backup(copy)) => {
                Some(HandedOverReplica { snapshot: copy.snapshot(), copy_of: copy.copy_of() })
            }
            None => None,
        };
        let is_orphan = |replica: &HandedOverReplica| {
            replica.copy_of.is_some_and(|home| !members.contains(home))
        };
        let FoundReplicas { replicas, senders, may_exist_elsewhere } = match own {
            Some(own) if is_orphan(&own) => {
                FoundReplicas { replicas: vec![own], ..FoundReplicas::default() }
            }
            own => self.find_room_replicas(name, &members, own).await,
        };
        let mut replicas = replicas.into_iter();
        // a room that was removed just before its home node was lost does not exist
        let first = replicas.next().filter(|replica| replica.snapshot.state.exists());
        if let Some(HandedOverReplica { snapshot, copy_of }) = first {
            let occupants = snapshot.state.occupants().len();
            debug!(room = %name, occupants, was_lost = copy_of.is_some(), "became a room's home node");
            let first_state = snapshot.state.clone();
            self.resume_room(name, snapshot);
            // Several sides of a network split may have had the room. Replicas that a node has only
            // kept after handing the room over are not merged.
            let is_side = |replica: &HandedOverReplica| {
                let state = &replica.snapshot.state;
                replica.copy_of.is_none() && (state.fork.is_some() || !first_state.includes(state))
            };
            for side in replicas.filter(is_side) {
                self.merge_room_replica(name, side.snapshot).await;
            }
            self.replicate_room(name, None).await;
            let backup_node = self.room_backup_node(name);
            let others = senders.into_iter().filter(|sender| Some(*sender) != backup_node);
            return others.for_each(|sender| {
                self.send_replica_message(sender, name, &ReplicaMessage::DeleteCopy)
            });
        }
        self.router.archive().take_over_room(name);
        let row = self.modules.durable.get(Table::Rooms, name.as_str().as_bytes());
        let row = row.unwrap_or_else(|error| {
            warn!(%error, room = %name, "cannot read a room's row; the room starts with default settings");
            None
        });
        let (closed, stored) = row.map(|row| room_rows::decode_row(&row)).unwrap_or_default();
        let mut state = RoomState::new(name.clone(), stored.unwrap_or_default());
        state.closed = closed;
        let mut home = HomeReplica::new(state, 0);
        home.may_exist_elsewhere = may_exist_elsewhere;
        self.replicas.insert(name.as_str().into(), RoomReplica::Home(home));
    }

    /// Collects the replicas of a room from all other nodes. The result also includes `own`, this
    /// node's replica. A backup copy is left out if the node that it was copied from has answered,
    /// or is this node and has no replica, because that node knows the latest state.
    ///
    /// The result is sorted: first the room itself, then the backup copies, newest first. After a
    /// network split, several replicas can be the room itself. These are also sorted newest first.
    async fn find_room_replicas(
        &self,
        name: &BareJid,
        members: &ClusterMembers,
        own: Option<HandedOverReplica>,
    ) -> FoundReplicas {
        let requests = members.others().filter_map(|other| {
            let (id, name, service) = (other.node.id, name.clone(), self.this.upgrade()?);
            Some(spawn(async move {
                let replica = service.request_room_replica(&name, id).await;
                // a node that was lost in the meantime is not waited for
                let is_silent = replica.is_err() && service.modules.cluster.members().contains(id);
                if is_silent {
                    // the silent node may have the room too
                    service.check_room_later(&name, MERGE_RETRY_PAUSE, Some(id));
                }
                (id, replica.ok(), is_silent)
            }))
        });
        let requests: Vec<_> = requests.collect();
        let (me, has_own) = (self.router.me(), own.is_some());
        let (mut replicas, mut answered, mut senders) =
            (Vec::from_iter(own), Vec::new(), Vec::new());
        let mut may_exist_elsewhere = false;
        for answer in requests {
            let Ok((node, replica, is_silent)) = answer.await else { continue };
            may_exist_elsewhere |= is_silent;
            if let Some(mut replica) = replica {
                answered.push(node);
                // this node has unloaded the room while the node with the copy was away
                if replica.take_if(|replica| !has_own && replica.copy_of == Some(me)).is_some() {
                    self.send_replica_message(node, name, &ReplicaMessage::DeleteCopy);
                }
                senders.extend(replica.is_some().then_some(node));
                replicas.extend(replica);
            }
        }
        replicas.retain(|replica| replica.copy_of.is_none_or(|home| !answered.contains(&home)));
        replicas.sort_by_key(|replica| {
            (
                replica.copy_of.is_some(),
                Reverse((replica.snapshot.epoch, replica.snapshot.state.steps)),
            )
        });
        FoundReplicas { replicas, senders, may_exist_elsewhere }
    }

    /// Starts running a room from a snapshot, with this node as its home node.
    ///
    /// The stanzas of the room's most recent events may not have reached all occupants, so they are
    /// sent again. Deduplication ensures that no occupant receives a stanza twice.
    fn resume_room(&self, name: &BareJid, snapshot: RoomSnapshot) {
        self.router.archive().take_over_room(name);
        let mut home = HomeReplica::new(snapshot.state.rebuild_indexes(), snapshot.epoch + 1);
        let delivery_tokens: Vec<_> =
            snapshot.recent_steps.iter().map(|_| DeliveryToken::default().child()).collect();
        for ((number, step), delivery_token) in snapshot.recent_steps.iter().zip(&delivery_tokens) {
            home.record_step((*number, step), delivery_token);
        }
        self.replicas.insert(name.as_str().into(), RoomReplica::Home(home));
        for ((number, step), delivery_token) in snapshot.recent_steps.iter().zip(delivery_tokens) {
            self.deliver_numbered_room_step(name, (*number, step), &delivery_token);
            delivery_token.forwarded();
        }
    }

    /// Sends this node's replica of a room to another node, which is about to become the room's
    /// home node.
    pub(super) fn answer_replica_request(&self, request: NodeRequest) {
        let name = std::str::from_utf8(&request.body).ok();
        let Some(name) = name.and_then(|name| BareJid::parse(name).ok()) else { return };
        let replica = match self.replicas.get(name.as_str()).as_deref() {
            None => None,
            Some(RoomReplica::Backup(copy)) => {
                Some(HandedOverReplica { snapshot: copy.snapshot(), copy_of: copy.copy_of() })
            }
            // the stanzas that are already in the room's queue are handled before the hand-over
            Some(RoomReplica::Home(_)) => return self.hand_over_in_room_queue(name, request),
        };
        self.answer_with_replica(&name, request, &replica);
    }

    fn hand_over_in_room_queue(&self, name: BareJid, request: NodeRequest) {
        let Some(service) = self.this.upgrade() else { return };
        let room = name.clone();
        let queued = self.router.account_queues.push(name.as_str(), async move {
            let replica = service.hand_over_room(&room, request.from);
            service.answer_with_replica(&room, request, &replica);
        });
        if queued.is_err() {
            warn!(room = %name, "a room's queue is full: it is not handed over");
        }
    }

    /// Merges a room with the replica that another node had during a network split.
    async fn merge_room_with_node(&self, name: &BareJid, other: NodeId) {
        let Ok(replica) = self.request_room_replica(name, other).await else {
            return self.check_room_later(name, MERGE_RETRY_PAUSE, Some(other));
        };
        match replica {
            Some(HandedOverReplica { snapshot, copy_of: None }) => {
                self.merge_room_replica(name, snapshot).await
            }
            replica => {
                let separated = self.separated_node(name, &self.modules.cluster.members());
                if matches!(separated, SeparatedNode::Visible(node) if node == other) {
                    self.end_fork(name);
                }
                // the replica may be the backup copy that this node has sent
                if replica.is_some() && self.room_backup_node(name) != Some(other) {
                    self.send_replica_message(other, name, &ReplicaMessage::DeleteCopy);
                }
                return;
            }
        }
        self.replicate_room(name, None).await;
        // the other node deletes its replica only on request
        if self.room_backup_node(name) != Some(other) {
            self.send_replica_message(other, name, &ReplicaMessage::DeleteCopy);
        }
    }

    /// Merges the occupants and settings of another replica into the room.
    async fn merge_room_replica(&self, name: &BareJid, snapshot: RoomSnapshot) {
        let step: RoomStep = match self.replicas.get_mut(name.as_str()).as_deref_mut() {
            Some(RoomReplica::Home(home)) => {
                info!(room = %name, "merging a room after a network split");
                home.epoch = home.epoch.max(snapshot.epoch) + 1;
                // the backup node must get the new epoch
                home.is_backup_outdated = true;
                merge_replicas(&mut home.state, snapshot.state.rebuild_indexes(), rand::random())
            }
            _ => return,
        };
        self.carry_out_step(name, step, DeliveryToken::default()).await;
    }

    /// Tells whether a node with a replica of the room was lost, and whether that node has come
    /// back.
    ///
    /// The lost node may have kept running on the other side of a network split. So if it comes
    /// back, the two replicas must be merged. If several nodes with a replica were lost, the room
    /// remembers only the first.
    fn separated_node(&self, name: &BareJid, members: &ClusterMembers) -> SeparatedNode {
        let lost: NodeName = {
            let replica = self.replicas.get(name.as_str());
            let Some(RoomReplica::Home(home)) = replica.as_deref() else {
                return SeparatedNode::None;
            };
            match home.state.lost_node().map(str::parse) {
                Some(Ok(lost)) => lost,
                _ => return SeparatedNode::None,
            }
        };
        match members.named(&lost) {
            Some(member) if member.node.id == self.router.me() => SeparatedNode::Gone,
            Some(member) => SeparatedNode::Visible(member.node.id),
            None if self.modules.cluster.is_removed(&lost) => SeparatedNode::Gone,
            None => SeparatedNode::StillLost,
        }
    }

    /// Stops waiting for a lost node to come back with its replica of the room. Discards the fork,
    /// which is the earlier state of the room that was saved for the merge.
    fn end_fork(&self, name: &BareJid) {
        if let Some(RoomReplica::Home(home)) = self.replicas.get_mut(name.as_str()).as_deref_mut() {
            home.state.end_fork();
            home.is_backup_outdated = true;
        }
    }

    fn room_backup_node(&self, name: &BareJid) -> Option<NodeId> {
        match self.replicas.get(name.as_str()).as_deref() {
            Some(RoomReplica::Home(home)) => home.backup_node,
            _ => None,
        }
    }
}
