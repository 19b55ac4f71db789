//! What nodes send each other about a replicated state. A message that does not fit into an
//! envelope is split into parts, and assembled on the receiving node.

use std::borrow::Cow;

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_util::warn;
use serde::{Deserialize, Serialize};

use crate::frame::ENVELOPE_BYTES_MAX;
use crate::members::ClusterMembers;
use crate::node::NodeId;
use crate::replicated::ReplicatedState;

/// Space in an envelope that is reserved for its header, in bytes.
const HEADER_BYTES: usize = 64;

/// A message up to this size is sent in one piece.
const UNSPLIT_BYTES_MAX: usize = ENVELOPE_BYTES_MAX - HEADER_BYTES;

/// Size of the parts of a larger message, and of a replica that does not fit into one answer.
const PART_BYTES: usize = 512 << 10;

/// Maximum size of a message in bytes. A state that does not fit has no backup copy.
///
/// The largest expected message has 8 MiB: 4 MiB of state and 4 MiB of recent steps. The limit is
/// twice that size.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A whole state, as it is sent from node to node.
#[derive(Clone, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Snapshot<S: ReplicatedState> {
    /// The replica with the highest epoch is the valid one.
    pub epoch: u64,
    /// The state, with all steps.
    pub state: S,
    /// The steps whose effects may be unfinished, with their numbers.
    pub recent_steps: Vec<(u64, S::Step)>,
}

/// A node's replica, as the node sends it to the new home node.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub struct HandedOver<S: ReplicatedState> {
    /// The replica.
    pub snapshot: Snapshot<S>,
    /// For a backup copy, the home node that it was copied from. `None` if the replica is the state
    /// itself, which includes a state whose hand-over is not yet confirmed.
    pub copy_of: Option<NodeId>,
}

/// A message about one state. Wire format: new variants may only be appended.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub enum ReplicaMessage<'a, S: ReplicatedState> {
    /// The whole state. The receiving node keeps it as the backup copy.
    Snapshot(Snapshot<S>),
    /// The next step.
    Step {
        /// The epoch of the last snapshot.
        epoch: u64,
        /// The number of the step.
        number: u64,
        /// The effects of all steps up to this number are finished.
        finished_up_to: u64,
        /// The step.
        step: Cow<'a, S::Step>,
    },
    /// Delete the copy: another node has the backup copy, or none is needed.
    DeleteCopy,
    /// Tells the home node that the sending node has a replica. The home node then adopts that
    /// replica as its own, or merges it with the one it already has.
    HasReplica,
    /// A part of another message that does not fit into one envelope.
    Part {
        /// Offset of this part in the encoded message, in bytes.
        offset: u64,
        /// Size of the whole encoded message in bytes.
        length: u64,
        /// The part.
        bytes: Bytes,
    },
}

/// Encodes `value`, and behind it the fork of the state that it contains.
pub(super) fn encode_with_fork<S: ReplicatedState>(
    value: &impl Serialize,
    snapshot: Option<&Snapshot<S>>,
) -> Bytes {
    let fork = snapshot.map(|snapshot| snapshot.state.encode_fork());
    encode_with_suffix(value, &fork.unwrap_or_default())
}

fn encode_with_suffix(value: &impl Serialize, suffix: &[u8]) -> Bytes {
    let mut bytes = postcard::to_vec(value).expect("it has only fields that postcard knows");
    bytes.extend_from_slice(suffix);
    bytes.into()
}

impl<S: ReplicatedState> ReplicaMessage<'_, S> {
    /// Encodes a message about the state of `key`.
    pub fn encode(&self, key: &str) -> Bytes {
        match self {
            Self::Snapshot(snapshot) => encode_with_fork(&(key, self), Some(snapshot)),
            Self::Step { step, .. } => encode_with_suffix(&(key, self), S::step_suffix(step)),
            _ => encode_with_suffix(&(key, self), &[]),
        }
    }

    /// Decodes what [`Self::encode`] has written: the key and the message.
    pub(super) fn decode(bytes: &[u8]) -> Option<(&str, Self)> {
        let ((key, mut message), rest) = postcard::take_from_bytes::<(&str, Self)>(bytes).ok()?;
        match &mut message {
            Self::Snapshot(snapshot) => snapshot.state.restore(rest),
            Self::Step { step, .. } => S::restore_step(step.to_mut(), rest),
            _ => {}
        }
        Some((key, message))
    }

    /// Encodes the message as the contents of one or more envelopes.
    pub(super) fn split(&self, key: &str) -> Vec<Bytes> {
        let encoded = self.encode(key);
        if encoded.len() <= UNSPLIT_BYTES_MAX {
            return vec![encoded];
        }
        let length = encoded.len() as u64;
        let part = |(index, part): (usize, &[u8])| {
            let offset = (index * PART_BYTES) as u64;
            Self::Part { offset, length, bytes: encoded.slice_ref(part) }.encode(key)
        };
        encoded.chunks(PART_BYTES).enumerate().map(part).collect()
    }
}

/// Buffers for messages that have arrived only in part, by sender and key.
#[derive(Debug, Default)]
pub(super) struct PartialMessages(DashMap<(NodeId, Box<str>), Vec<u8>>);

impl PartialMessages {
    /// Adds the next part of a message, and returns the whole message once it is complete.
    ///
    /// Returns `None` if more parts must follow. If a part is missing or the message is too long,
    /// drops the message and also returns `None`. Parts always arrive in order, because delivery
    /// between two nodes is ordered and a state sends one message at a time.
    pub(super) fn add_part(
        &self,
        (from, key): (NodeId, &str),
        (offset, length): (u64, u64),
        bytes: &[u8],
    ) -> Option<Bytes> {
        let id = (from, key.into());
        let begun = self.0.remove(&id).filter(|_| offset > 0);
        let mut message = begun.map(|(_, message)| message).unwrap_or_default();
        let end = offset.saturating_add(bytes.len() as u64);
        if message.len() as u64 != offset || end > length || length > MESSAGE_BYTES_MAX as u64 {
            warn!(key, node = %from, "dropped an incomplete or too long message about a replica");
            return None;
        }
        message.extend_from_slice(bytes);
        if end == length {
            return Some(message.into());
        }
        self.0.insert(id, message);
        None
    }

    /// Drops incomplete messages from nodes that are gone.
    pub(super) fn retain_nodes(&self, members: &ClusterMembers) {
        self.0.retain(|(from, _), _| members.contains(*from));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM: NodeId = NodeId { generation: 1, random: 2 };

    #[derive(Clone, Serialize, Deserialize)]
    struct Text(String);

    impl ReplicatedState for Text {
        type Step = ();

        fn steps(&self) -> u64 {
            0
        }

        fn apply_step(&mut self, (): &()) {}

        fn is_in_use(&self) -> bool {
            true
        }

        fn includes(&self, _: &Self) -> bool {
            true
        }
    }

    fn message(bytes: usize) -> ReplicaMessage<'static, Text> {
        let state = Text("x".repeat(bytes));
        ReplicaMessage::Snapshot(Snapshot { epoch: 1, state, recent_steps: Vec::new() })
    }

    /// Reads envelopes as another node does.
    fn read(parts: &PartialMessages, envelopes: &[Bytes]) -> Option<Bytes> {
        envelopes.iter().fold(None, |_, envelope| {
            match ReplicaMessage::<Text>::decode(envelope).expect("a message") {
                (key, ReplicaMessage::Part { offset, length, bytes }) => {
                    parts.add_part((FROM, key), (offset, length), &bytes)
                }
                _ => Some(envelope.clone()),
            }
        })
    }

    #[test]
    fn messages_of_any_size_are_split_and_assembled() {
        let parts = PartialMessages::default();
        for bytes in
            [0, UNSPLIT_BYTES_MAX - 200, UNSPLIT_BYTES_MAX, 3 << 20, MESSAGE_BYTES_MAX - 1_000]
        {
            let message = message(bytes);
            let envelopes = message.split("key");
            let fits = |envelope: &Bytes| envelope.len() <= UNSPLIT_BYTES_MAX;
            assert!(envelopes.iter().all(fits), "{bytes}");
            assert_eq!(envelopes.len() == 1, bytes < UNSPLIT_BYTES_MAX, "{bytes}");
            assert_eq!(read(&parts, &envelopes), Some(message.encode("key")), "{bytes}");
            assert!(parts.0.is_empty());
        }
    }

    #[test]
    fn message_with_a_missing_part_is_dropped() {
        let parts = PartialMessages::default();
        let mut envelopes = message(3 << 20).split("key");
        let lost = envelopes.remove(1);
        assert_eq!(read(&parts, &envelopes), None);
        assert!(parts.0.is_empty());
        envelopes.insert(1, lost);
        assert!(read(&parts, &envelopes[..2]).is_none());
        assert!(read(&parts, &envelopes).is_some(), "the message is sent again from the start");
        let endless = (0, MESSAGE_BYTES_MAX as u64 + 1);
        assert_eq!(parts.add_part((FROM, "key"), endless, b"x"), None);
    }
}
