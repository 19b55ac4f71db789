//! Replication of rooms to their backup nodes. A step is everything that one event, such as a
//! stanza, changes in a room. Each step is copied to the backup node before any occupant is
//! notified, so the backup node knows everything that an occupant has seen.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::envelope_token::{EnvelopeObserver, EnvelopeToken};
use jabiru_cluster::node::NodeId;
use jabiru_router::envelope::{EnvelopeCommand, EnvelopeHeader};
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::BareJid;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::muc::fork::Fork;
use crate::muc::service::MucService;
use crate::muc::service::replica::{BackupReplica, RoomReplica};
use crate::muc::service::replica_message::{ReplicaMessage, encode_message, split_into_envelopes};
use crate::muc::step::RoomStep;

/// How long to wait for the backup node to accept a step. After this time, the step is delivered to
/// the occupants without a backup copy. This is an unmeasured default, longer than the cluster
/// takes to detect the loss of a node.
const COPY_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum size of a [`RoomStep`] that is sent to the backup node as an incremental update. For a
/// larger step, the whole room is sent instead. This is an unmeasured default, enough for a step
/// that removes several thousand occupants.
const STEP_BYTES_MAX: usize = 4 << 20;

/// Maximum number of attempts to copy a room to a backup node. A further attempt follows only if
/// the copy did not reach the node, for example because the node was lost.
const TRIES_MAX: usize = 3;

/// When dropped, wakes the task that waits for the backup node.
///
/// The signal is attached to the outgoing replication message. It is dropped when the backup node
/// has accepted the message, or when the message is returned as undeliverable.
#[derive(Debug)]
struct CopyAckSignal(
    #[expect(dead_code, reason = "dropping it wakes the waiting task")] oneshot::Sender<()>,
);

impl EnvelopeObserver for CopyAckSignal {
    fn on_processed(self: Arc<Self>) {}
}

impl MucService {
    /// Copies a change of a room (`step`) to the backup node. Waits until the backup node has
    /// accepted it, at most [`COPY_TIME_MAX`].
    pub(super) async fn replicate_room_step(
        &self,
        name: &BareJid,
        step: &RoomStep,
        delivery_token: &DeliveryToken,
    ) {
        if let Some(RoomReplica::Home(home)) = self.replicas.get_mut(name.as_str()).as_deref_mut() {
            home.record_step((home.state.steps, step), delivery_token);
        }
        self.replicate_room(name, Some(step)).await;
    }

    /// Brings the backup node's copy of the room up to date, and waits until the backup node has
    /// accepted the update.
    ///
    /// `step` is the room's latest change, or `None` if the room has not changed. If the copy lacks
    /// only `step`, only `step` is sent. If the copy lacks more, or if there is no copy, the whole
    /// room is sent.
    pub(super) async fn replicate_room(&self, name: &BareJid, step: Option<&RoomStep>) {
        for _ in 0..TRIES_MAX {
            let members = self.modules.cluster.members();
            let next = members.backup_node(name.as_str().as_bytes(), self.router.me());
            let Some((message, former)) = self.next_replica_message(name, next, step) else {
                return;
            };
            if let Some(former) = former {
                self.send_replica_message(former, name, &ReplicaMessage::DeleteCopy);
            }
            let Some((next, message)) = next.zip(message) else {
                return self.confirm_room_backup(name);
            };
            let (signal, accepted) = oneshot::channel();
            let (envelope_token, header) = (
                EnvelopeToken::of(CopyAckSignal(signal)),
                EnvelopeHeader::new(EnvelopeCommand::RoomReplica, 1),
            );
            for envelope in split_into_envelopes(name.as_str(), &message) {
                self.modules.cluster.deliver_with_token(
                    next,
                    header.pack(&envelope),
                    envelope_token.clone(),
                );
            }
            drop(envelope_token);
            if timeout(COPY_TIME_MAX, accepted).await.is_err() {
                return warn!(room = %name, node = %next, "the backup node does not accept a room");
            }
            let replica = self.replicas.get(name.as_str());
            match replica.as_deref() {
                // the copy was refused or returned: try again
                Some(RoomReplica::Home(home)) if home.backup_node.is_none() => {}
                _ => {
                    drop(replica);
                    return self.confirm_room_backup(name);
                }
            }
        }
    }

    /// Marks all changes of the room so far as replicated. Called when the backup node's copy is up
    /// to date, or when there is no backup node.
    fn confirm_room_backup(&self, name: &BareJid) {
        if let Some(RoomReplica::Home(home)) = self.replicas.get_mut(name.as_str()).as_deref_mut() {
            home.state.mark_replicated();
        }
    }

    /// Makes `next` the room's backup node, and works out what must be sent. `step` is the room's
    /// latest change, if it has not been replicated yet.
    ///
    /// Returns `None` if there is nothing to send. Otherwise returns `(update, former)`:
    /// - `update` is the message for `next`, or `None` if the room gets no backup node.
    /// - `former` is the previous backup node, if it must be told to delete its copy.
    fn next_replica_message(
        &self,
        name: &BareJid,
        next: Option<NodeId>,
        step: Option<&RoomStep>,
    ) -> Option<(Option<ReplicaMessage>, Option<NodeId>)> {
        let mut replica = self.replicas.get_mut(name.as_str())?;
        let RoomReplica::Home(home) = &mut *replica else { return None };
        // a step above this limit is hardly smaller than the whole room
        let fits = step.is_none_or(|step| step.bytes() <= STEP_BYTES_MAX);
        if home.backup_node == next && fits && !home.is_backup_outdated {
            if next.is_none() {
                home.state.mark_replicated();
            }
            let (_, step) = next.zip(step)?;
            let step = Box::new(step.clone());
            let (epoch, number, delivered_up_to) =
                (home.epoch, home.state.steps, home.delivered_up_to());
            return Some((
                Some(ReplicaMessage::Step { epoch, number, delivered_up_to, step }),
                None,
            ));
        }
        let former =
            std::mem::replace(&mut home.backup_node, next).filter(|node| Some(*node) != next);
        // `check_rooms`, which also records the loss of a node, may not have run yet
        if let Some(lost) = former {
            self.record_fork(&mut home.state, lost);
        }
        home.is_backup_outdated = false;
        Some((next.map(|_| ReplicaMessage::Snapshot(Box::new(home.snapshot()))), former))
    }

    /// Sends a message about a room to another node. If that node is gone, the message is dropped.
    pub(super) fn send_replica_message(
        &self,
        to: NodeId,
        name: &BareJid,
        message: &ReplicaMessage,
    ) {
        let header = EnvelopeHeader::new(EnvelopeCommand::RoomReplica, 1);
        self.modules.cluster.deliver(to, header.pack(&encode_message(name.as_str(), message)));
    }

    /// Decodes and handles a replication message (`ReplicaMessage`) that the node `from` has sent.
    pub(super) fn receive_replica_message(&self, from: NodeId, body: &Bytes) {
        let Ok(((name, message), rest)) =
            postcard::take_from_bytes::<(Box<str>, ReplicaMessage)>(body)
        else {
            return warn!("cannot decode a message about a room");
        };
        match message {
            ReplicaMessage::Part { offset, length, bytes } => {
                if let Some(snapshot) =
                    self.partial_messages.add_part((from, &name), (offset, length), &bytes)
                {
                    self.receive_replica_message(from, &snapshot);
                }
            }
            ReplicaMessage::HasReplica => {
                if let Ok(room) = BareJid::parse(&name) {
                    self.queue_room_check(room, Some(from));
                }
            }
            ReplicaMessage::DeleteCopy => {
                let members = self.modules.cluster.members();
                // the new home node may be lost, and another one may have the room
                let is_home = |home| home == from || !members.contains(home);
                let is_copy = |replica: &RoomReplica| matches!(replica, RoomReplica::Backup(copy) if is_home(copy.home_node));
                self.replicas.remove_if(&name, is_copy);
            }
            ReplicaMessage::Snapshot(mut snapshot) => {
                snapshot.state.fork = Fork::decode(rest);
                let members = self.modules.cluster.members();
                let is_newer = match self.replicas.get(&name).as_deref() {
                    None => true,
                    Some(RoomReplica::Backup(copy)) => {
                        copy.epoch <= snapshot.epoch
                            || copy.home_node == from
                            || !members.contains(copy.home_node)
                    }
                    // both nodes had the room during a network split: see `home_change`
                    Some(RoomReplica::Home(_)) => false,
                };
                match is_newer {
                    true => drop(
                        self.replicas
                            .insert(name, RoomReplica::Backup(BackupReplica::new(*snapshot, from))),
                    ),
                    false => debug!(room = %name, "two nodes have the same room"),
                }
            }
            ReplicaMessage::Step { epoch, number, delivered_up_to, step } => {
                let mut replica = self.replicas.get_mut(&name);
                let Some(RoomReplica::Backup(copy)) = replica.as_deref_mut() else { return };
                if copy.home_node != from || copy.epoch != epoch {
                    return;
                }
                if !copy.apply_step((number, delivered_up_to), *step) {
                    drop(replica);
                    warn!(room = %name, "a room's replica missed an update and was deleted");
                    self.replicas.remove(&name);
                }
            }
        }
    }

    /// Handles a replication message that did not reach its destination node (`by`). If that node
    /// is the room's backup node, marks the room as having no backup. The next update then sends
    /// the whole room.
    pub(super) fn handle_undelivered_replica_message(&self, by: NodeId, body: &Bytes) {
        let Ok((name, _)) = postcard::from_bytes::<(Box<str>, ReplicaMessage)>(body) else {
            return;
        };
        if let Some(RoomReplica::Home(home)) = self.replicas.get_mut(&name).as_deref_mut()
            && home.backup_node == Some(by)
        {
            home.backup_node = None;
        }
    }
}
