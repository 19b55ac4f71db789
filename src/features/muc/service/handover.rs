//! Hand-over of a room to its new home node, the node that makes all changes of the room. A node's
//! replica of a room is the room itself or a backup copy.
//!
//! A large room is encoded and transferred in parts: the old home node announces an id and the size
//! (an offer), and the new home node fetches the bytes piece by piece. The old home node keeps the
//! room until the new one confirms the hand-over, either by sending back a backup copy or by
//! telling the old node to delete the room.

use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::node_request::{NODE_REQUEST_BYTES_MAX, NodeRequest};
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::muc::fork::Fork;
use crate::muc::service::MucService;
use crate::muc::service::replica::{BackupReplica, RoomReplica, RoomSnapshot};
use crate::muc::service::replica_message::{MESSAGE_BYTES_MAX, ReplicaMessage, encode_with_fork};
use crate::muc::service::topic::{HAND_OVER, SNAPSHOT_PART};

/// How long to wait for another node to send a room, or a part of it. The limit matters only for a
/// slow node, because a lost node is detected sooner. This is an unmeasured default.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of attempts to request a room from a node that is still a cluster member but does
/// not answer.
const TRIES_MAX: usize = 3;

/// Pause before a request for a room is repeated to a node that has not answered. This is an
/// unmeasured default, chosen to be long enough for a broken connection to be restored.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How long a new home node may take to confirm that it has the room. After that, the old home node
/// reminds the new one to fetch the room.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of times that a new home node is reminded to fetch a room.
///
/// Without a limit, the reminders might never end: with some server versions, a new home node that
/// already has the room never confirms the hand-over.
const REMINDERS_MAX: usize = 5;

/// How long this node keeps an offered room available for fetching in parts. This is an unmeasured
/// default, chosen to be far longer than a transfer takes.
const OFFER_TIME_MAX: Duration = Duration::from_secs(60);

/// Size of each part of a large room.
const PART_BYTES: usize = 512 << 10;

/// The first byte of an answer to [`HAND_OVER`] if the replica is too large for one answer and must
/// be fetched in parts. It is followed by the id of the offer and the size of the replica.
///
/// An ordinary answer is an encoded `Option`, so it starts with 0 or 1. Server versions that cannot
/// fetch parts fail to decode this byte, and behave as if there was no answer.
const IN_PARTS: u8 = 2;

/// A node's replica of a room, as the node sends it to the room's new home node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HandedOverReplica {
    pub(super) snapshot: RoomSnapshot,
    /// For a backup copy, the home node that it was copied from. `None` if the replica is the room
    /// itself, which includes a room whose hand-over is not yet confirmed.
    pub(super) copy_of: Option<NodeId>,
}

/// An encoded room that another node is fetching in parts.
#[derive(Debug)]
pub(super) struct SnapshotOffer {
    id: u64,
    bytes: Bytes,
}

/// A request for one part of an offered room. `id` identifies the offer, and `offset` is the byte
/// position at which the part begins.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotPartRequest {
    pub(super) room: Box<str>,
    pub(super) id: u64,
    pub(super) offset: u64,
}

/// A node did not answer a request for its replica of a room.
#[derive(Debug)]
pub(super) struct NoReplicaAnswer;

impl MucService {
    /// Requests a node's replica of a room. Returns `Ok(None)` if the node has no replica.
    pub(super) async fn request_room_replica(
        &self,
        name: &BareJid,
        node: NodeId,
    ) -> Result<Option<HandedOverReplica>, NoReplicaAnswer> {
        for attempt in 0..TRIES_MAX {
            if let Some(mut replica) = self.fetch_room_replica(name, node).await {
                // the node handed over the room at the first request, but its answer was lost: its
                // replica is the room itself, not a copy
                if let Some(replica) = replica.as_mut().filter(|_| attempt > 0)
                    && replica.copy_of == Some(self.router.me())
                {
                    replica.copy_of = None;
                }
                return Ok(replica);
            }
            if !self.modules.cluster.members().contains(node) {
                return Err(NoReplicaAnswer);
            }
            sleep(RETRY_PAUSE).await;
        }
        warn!(room = %name, %node, "node does not answer a request for its copy of a room");
        Err(NoReplicaAnswer)
    }

    async fn fetch_room_replica(
        &self,
        name: &BareJid,
        node: NodeId,
    ) -> Option<Option<HandedOverReplica>> {
        let body = Bytes::copy_from_slice(name.as_str().as_bytes());
        let answer =
            self.modules.cluster.request(node, HAND_OVER, body, ANSWER_TIME_MAX).await.ok()?;
        let bytes = match answer.split_first() {
            Some((&IN_PARTS, offer)) => {
                let (id, length) = postcard::from_bytes(offer).ok()?;
                self.fetch_snapshot_parts((name, node), id, length).await?
            }
            _ => answer,
        };
        let (mut replica, rest) =
            postcard::take_from_bytes::<Option<HandedOverReplica>>(&bytes).ok()?;
        if let Some(replica) = &mut replica {
            replica.snapshot.state.fork = Fork::decode(rest);
        }
        Some(replica)
    }

    async fn fetch_snapshot_parts(
        &self,
        (name, node): (&BareJid, NodeId),
        id: u64,
        length: u64,
    ) -> Option<Bytes> {
        let length = usize::try_from(length).ok().filter(|length| *length <= MESSAGE_BYTES_MAX)?;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let request =
                SnapshotPartRequest { room: name.as_str().into(), id, offset: bytes.len() as u64 };
            let request = postcard::to_stdvec(&request).expect("it has only plain fields");
            let part = self
                .modules
                .cluster
                .request_repeatable(node, SNAPSHOT_PART, request.into(), ANSWER_TIME_MAX)
                .await;
            // an empty part: the offer has expired
            let part = part.ok().filter(|part| !part.is_empty())?;
            bytes.extend_from_slice(&part);
        }
        (bytes.len() == length).then(|| bytes.into())
    }

    /// Answers another node's request for one part of a large room. An empty answer means that this
    /// node's offer of the room has expired.
    pub(super) fn answer_snapshot_part_request(&self, node_request: NodeRequest) {
        let Ok(request) = postcard::from_bytes::<SnapshotPartRequest>(&node_request.body) else {
            return warn!("cannot decode a request for a part of a room");
        };
        let offer = self.snapshot_offers.get(&request.room);
        let part = offer.filter(|offer| offer.id == request.id).and_then(|offer| {
            let start = usize::try_from(request.offset).ok()?;
            let end = start.saturating_add(PART_BYTES).min(offer.bytes.len());
            (start < end).then(|| offer.bytes.slice(start..end))
        });
        node_request.answer(part.unwrap_or_default());
    }

    /// Answers a hand-over request with this node's replica of a room. If the replica is too large
    /// for one answer, sends only an id and the size, so that the requesting node can fetch it in
    /// parts.
    pub(super) fn answer_with_replica(
        &self,
        name: &BareJid,
        request: NodeRequest,
        replica: &Option<HandedOverReplica>,
    ) {
        let bytes = encode_with_fork(
            replica,
            replica.as_ref().and_then(|replica| replica.snapshot.state.fork.as_ref()),
        );
        if bytes.len() <= NODE_REQUEST_BYTES_MAX {
            return request.answer(bytes);
        }
        let Some(service) = self.this.upgrade() else { return };
        let (id, length, room) =
            (rand::random::<u64>(), bytes.len() as u64, Box::from(name.as_str()));
        self.snapshot_offers.insert(Box::clone(&room), SnapshotOffer { id, bytes });
        spawn(async move {
            sleep(OFFER_TIME_MAX).await;
            service.snapshot_offers.remove_if(&room, |_, offer| offer.id == id);
        });
        let offer = postcard::to_stdvec(&(id, length)).expect("two numbers");
        request.answer([&[IN_PARTS][..], &offer].concat().into());
    }

    /// Begins the hand-over of a room to its new home node, `to`. Returns the replica that the
    /// caller must send there, or `None` if this node has no replica.
    ///
    /// This node keeps a copy of the room until the new home node confirms the hand-over. After
    /// that, this node either serves as the backup node or is told to delete the copy.
    pub(super) fn hand_over_room(&self, name: &BareJid, to: NodeId) -> Option<HandedOverReplica> {
        let mut replica = self.replicas.get_mut(name.as_str())?;
        let (snapshot, backup_node) = match &*replica {
            RoomReplica::Home(home) => (home.snapshot(), home.backup_node),
            RoomReplica::Backup(copy) => {
                return Some(HandedOverReplica {
                    snapshot: copy.snapshot(),
                    copy_of: copy.copy_of(),
                });
            }
        };
        *replica = RoomReplica::Backup(BackupReplica::after_hand_over(snapshot.clone(), to));
        drop(replica);
        debug!(room = %name, node = %to, "handing a room over to its new home node");
        if let Some(other) = backup_node.filter(|other| *other != to) {
            self.send_replica_message(other, name, &ReplicaMessage::DeleteCopy);
        }
        self.await_confirmation(name.clone());
        Some(HandedOverReplica { snapshot, copy_of: None })
    }

    fn await_confirmation(&self, name: BareJid) {
        let this = self.this.clone();
        spawn(async move {
            for _ in 0..REMINDERS_MAX {
                sleep(CONFIRM_TIME_MAX).await;
                let Some(service) =
                    this.upgrade().filter(|service| service.is_room_handover_unconfirmed(&name))
                else {
                    return;
                };
                debug!(room = %name, "the new home node has not confirmed a room; reminding it");
                service.queue_room_check(name.clone(), None);
            }
            if let Some(service) = this.upgrade()
                && let Some(RoomReplica::Backup(copy)) =
                    service.replicas.get_mut(name.as_str()).as_deref_mut()
            {
                copy.is_unconfirmed = false;
            }
        });
    }

    pub(super) fn is_room_handover_unconfirmed(&self, name: &BareJid) -> bool {
        let replica = self.replicas.get(name.as_str());
        matches!(replica.as_deref(), Some(RoomReplica::Backup(copy)) if copy.is_unconfirmed)
    }
}
