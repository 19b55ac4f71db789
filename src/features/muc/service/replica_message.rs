//! Messages by which a room's home node, which runs the room, replicates it to a backup node.
//! Messages travel between nodes in envelopes of limited size. A long message is split into parts,
//! one per envelope, and reassembled on the receiving node.

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_cluster::frame::ENVELOPE_BYTES_MAX;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_util::warn;
use serde::{Deserialize, Serialize};

use crate::muc::fork::Fork;
use crate::muc::service::replica::RoomSnapshot;
use crate::muc::step::RoomStep;

/// Space in an envelope that is reserved for its header, in bytes.
const HEADER_BYTES: usize = 64;

/// A message up to this size is sent in one piece, which all versions of this server can read.
const UNSPLIT_BYTES_MAX: usize = ENVELOPE_BYTES_MAX - HEADER_BYTES;

/// Size in bytes of the parts into which a message is split if it is larger than
/// [`UNSPLIT_BYTES_MAX`].
const PART_BYTES: usize = 512 << 10;

/// Maximum size of a message in bytes. A room that does not fit into one message has no backup
/// copy.
///
/// The largest expected message has 8 MiB: 4 MiB of room state and 4 MiB of recent changes. The
/// limit is twice that size.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Messages between nodes about a room. Wire format: new variants may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ReplicaMessage {
    /// A snapshot of the whole room. The receiving node keeps it as the backup copy.
    Snapshot(Box<RoomSnapshot>),
    /// The next change of the room.
    Step {
        epoch: u64,
        number: u64,
        /// All changes up to this number have reached all occupants.
        delivered_up_to: u64,
        step: Box<RoomStep>,
    },
    /// Delete the copy of the room: another node has the backup copy now, or none is needed.
    DeleteCopy,
    /// Tells the room's home node that the sending node has a replica of the room. The home node
    /// then adopts that replica as its own, or merges it with the one it already has.
    HasReplica,
    /// A part of another message that does not fit into one envelope.
    Part {
        /// Offset of this part in the encoded message, in bytes.
        offset: u64,
        /// Size of the whole encoded message in bytes.
        length: u64,
        bytes: Bytes,
    },
}

/// Buffers for messages that have arrived only in part. The key is the sender's node id and the
/// room's name.
#[derive(Debug, Default)]
pub(super) struct PartialReplicaMessages(DashMap<(NodeId, Box<str>), Vec<u8>>);

/// Encodes a message about the room `name`.
///
/// For a `Snapshot`, also appends the room's `Fork`, if any. A `Fork` holds the room's state from
/// before a node was lost. Older versions of the server ignore the appended bytes.
pub(super) fn encode_message(name: &str, message: &ReplicaMessage) -> Bytes {
    let fork = match message {
        ReplicaMessage::Snapshot(snapshot) => snapshot.state.fork.as_ref(),
        _ => None,
    };
    encode_with_fork(&(name, message), fork)
}

/// Encodes `value` and appends `fork`, if given. A `Fork` holds a room's state from before a node
/// was lost. If a network split was the cause, that state is needed to merge the copies of the
/// room.
pub(super) fn encode_with_fork(value: &impl Serialize, fork: Option<&Fork>) -> Bytes {
    let mut bytes = postcard::to_stdvec(value).expect("it has only fields that postcard knows");
    bytes.extend(fork.map(Fork::encode).unwrap_or_default());
    bytes.into()
}

/// Encodes a message, and splits it into the contents of one or more envelopes.
pub(super) fn split_into_envelopes(name: &str, message: &ReplicaMessage) -> Vec<Bytes> {
    let encoded = encode_message(name, message);
    if encoded.len() <= UNSPLIT_BYTES_MAX {
        return vec![encoded];
    }
    let length = encoded.len() as u64;
    let part = |(index, part): (usize, &[u8])| {
        let offset = (index * PART_BYTES) as u64;
        encode_message(
            name,
            &ReplicaMessage::Part { offset, length, bytes: Bytes::copy_from_slice(part) },
        )
    };
    encoded.chunks(PART_BYTES).enumerate().map(part).collect()
}

impl PartialReplicaMessages {
    /// Adds the next part of a message, and returns the whole message once it is complete.
    ///
    /// Returns `None` if more parts must follow. If a part is missing or the message is too long,
    /// drops the message and also returns `None`. Parts always arrive in order, because delivery
    /// between two nodes is ordered and a room sends one message at a time.
    pub(super) fn add_part(
        &self,
        (from, name): (NodeId, &str),
        (offset, length): (u64, u64),
        bytes: &[u8],
    ) -> Option<Bytes> {
        let key = (from, name.into());
        let is_whole = {
            let mut message = self.0.entry(key.clone()).or_default();
            if offset == 0 {
                message.clear();
            }
            let end = offset.saturating_add(bytes.len() as u64);
            if message.len() as u64 != offset || end > length || length > MESSAGE_BYTES_MAX as u64 {
                drop(message);
                self.0.remove(&key);
                warn!(room = name, node = %from, "dropped an incomplete or too long message about a room");
                return None;
            }
            message.extend_from_slice(bytes);
            end == length
        };
        is_whole.then(|| self.0.remove(&key))?.map(|(_, message)| message.into())
    }

    /// Drops incomplete messages from nodes that are gone.
    pub(super) fn retain_nodes(&self, members: &ClusterMembers) {
        self.0.retain(|(from, _), _| members.contains(*from));
    }
}

#[cfg(test)]
mod tests {
    use jabiru_router::envelope::{EnvelopeCommand, EnvelopeHeader};
    use jabiru_xmpp::jid::BareJid;

    use super::*;
    use crate::muc::room_parts::StoredRoom;
    use crate::muc::state::RoomState;
    use crate::muc::step::RoomChange;

    const FROM: NodeId = NodeId { generation: 1, random: 2 };

    fn message(bytes: usize) -> ReplicaMessage {
        let room = BareJid::parse("hall@conference.im").expect("an address");
        let change = RoomChange::Subject("x".repeat(bytes).into());
        let mut state = RoomState::new(room, StoredRoom::default());
        state.apply_step(&RoomStep { dedup_id: 1, changes: vec![change], ..RoomStep::default() });
        ReplicaMessage::Snapshot(Box::new(RoomSnapshot {
            epoch: 1,
            state,
            recent_steps: Vec::new(),
        }))
    }

    /// Reads envelopes as another node does.
    fn read(parts: &PartialReplicaMessages, envelopes: &[Bytes]) -> Option<Bytes> {
        envelopes.iter().fold(None, |_, envelope| {
            let (name, message) =
                postcard::from_bytes::<(Box<str>, ReplicaMessage)>(envelope).expect("a message");
            match message {
                ReplicaMessage::Part { offset, length, bytes } => {
                    parts.add_part((FROM, &name), (offset, length), &bytes)
                }
                _ => Some(envelope.clone()),
            }
        })
    }

    #[test]
    fn messages_of_any_size_are_split_and_assembled() {
        let parts = PartialReplicaMessages::default();
        for bytes in
            [0, UNSPLIT_BYTES_MAX - 200, UNSPLIT_BYTES_MAX, 3 << 20, MESSAGE_BYTES_MAX - 1_000]
        {
            let message = message(bytes);
            let envelopes = split_into_envelopes("hall@conference.im", &message);
            assert!(
                envelopes.iter().all(|envelope| envelope.len() <= UNSPLIT_BYTES_MAX),
                "{bytes}"
            );
            assert_eq!(envelopes.len() == 1, bytes < UNSPLIT_BYTES_MAX, "{bytes}");
            let read = read(&parts, &envelopes);
            assert_eq!(read, Some(encode_message("hall@conference.im", &message)), "{bytes}");
            assert!(parts.0.is_empty());
        }
    }

    #[test]
    fn short_messages_are_not_split() {
        let envelopes =
            split_into_envelopes("hall@conference.im", &message(ENVELOPE_BYTES_MAX - 300));
        assert_eq!(envelopes.len(), 1);
        let packed = EnvelopeHeader::new(EnvelopeCommand::RoomReplica, u8::MAX).pack(&envelopes[0]);
        assert!(packed.len() <= ENVELOPE_BYTES_MAX);
    }

    #[test]
    fn message_with_a_missing_part_is_dropped() {
        let parts = PartialReplicaMessages::default();
        let mut envelopes = split_into_envelopes("hall@conference.im", &message(3 << 20));
        let lost = envelopes.remove(1);
        assert_eq!(read(&parts, &envelopes), None);
        assert!(parts.0.is_empty());
        envelopes.insert(1, lost);
        assert!(read(&parts, &envelopes[..2]).is_none());
        assert!(read(&parts, &envelopes).is_some(), "the message is sent again from the start");
        let endless = (0, MESSAGE_BYTES_MAX as u64 + 1);
        assert_eq!(parts.add_part((FROM, "hall@conference.im"), endless, b"x"), None);
    }
}
