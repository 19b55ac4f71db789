//! Frames that two nodes exchange on a link (a connection between them), and their encoding. On the
//! wire, each frame is preceded by its length, which the network driver writes.
//!
//! A delivery is a message that the receiver must acknowledge. It travels in a numbered envelope.
//! If it cannot be delivered, it is returned to the module that sent it.
//!
//! Ephemeral rows are in-memory records of who is connected to which node. Each row belongs to one
//! node, its owner, and the other nodes keep copies. A snapshot is a copy of all rows of one owner,
//! and is sent in parts.

use std::sync::Arc;

use bytes::Bytes;
use crdts::VClock;
use jabiru_net::connections::config::STANZA_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::ephemeral_rows::{EphemeralRow, EphemeralTableKind};
use super::node::{NodeId, NodeState, ZoneName};
use super::protocol::Protocol;
use super::support::shared_bytes;

/// Maximum size of an encoded frame in bytes, not counting the length before it. The largest stanza
/// (512 KiB) and the largest part of a snapshot fit. A node that receives a longer frame closes the
/// connection.
pub const FRAME_BYTES_MAX: usize = 2 << 20;

/// Maximum size in bytes of a frame's header, meaning everything that precedes the body of an
/// envelope. Measured: 78 bytes for a relayed envelope whose numbers all have their maximum length.
const HEADER_BYTES_MAX: usize = 128;

/// Maximum size of the body of an [`Envelope`] or a [`FramePayload::UnackedMessage`]. A body of
/// this size fits into a frame in every protocol version, whether the frame is sent directly or
/// relayed. A larger delivery is returned at once to the module that sent it.
pub const ENVELOPE_BYTES_MAX: usize = FRAME_BYTES_MAX - HEADER_BYTES_MAX;

const _: () = assert!(STANZA_BYTES_MAX * 3 < ENVELOPE_BYTES_MAX);

/// Maximum size of a frame in bytes before compression. A larger frame is neither sent nor
/// accepted.
///
/// The value is four times [`FRAME_BYTES_MAX`], the limit after compression. Rows compress to about
/// a third of their size, so a frame of rows normally reaches `FRAME_BYTES_MAX` first.
const UNPACKED_BYTES_MAX: usize = 8 << 20;

/// Size in bytes above which a frame with rows is compressed. For a smaller frame, the few saved
/// bytes are not worth the time.
///
/// Measured cost of compression: 58 ns per row. Measured gain: rows shrink to about a third.
const PACK_BYTES_MIN: usize = 4 << 10;

/// Compression level: the fastest regular level of zstd. In measurements, it reduced the ephemeral
/// row of a client session to 12 bytes.
const PACK_LEVEL: i32 = 1;

/// A frame from a node to another one with which it has a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MeshFrame {
    /// First frame that each side sends on a link.
    Hello(Hello),
    /// Tells the receiver at a regular interval that the sender is alive.
    Heartbeat(Heartbeat),
    /// All nodes with which the sender has a direct link.
    Links(Vec<NodeId>),
    /// Announces that the sender is shutting down. The receiver stops treating the sender as a
    /// member. Unacknowledged envelopes for the stopping node are returned to the modules that sent
    /// them.
    Goodbye,
    /// Payload for the node at the other end of the link.
    Direct {
        /// The latest [`Heartbeat::stamp`] that this frame's sender has got from the receiver.
        ///
        /// The stamp is a time on the receiver's own clock, and the frame was sent after that time.
        /// The receiver thus has an upper bound for the frame's age.
        echo: u64,
        /// The payload.
        payload: FramePayload,
    },
    /// Payload between two nodes that have no link with each other. A third node, which has links
    /// with both, relays it.
    Relay {
        /// The latest heartbeat stamp that this hop's sender has got from this hop's receiver. The
        /// receiver uses the stamp to tell how long the hop took at most. The relaying node sets a
        /// new value for the second hop.
        echo: u64,
        /// The node that sent the payload.
        from: NodeId,
        /// The node for which the payload is meant.
        to: NodeId,
        /// The payload.
        payload: FramePayload,
    },
    /// The zone of the sender, if it has one. It precedes the hello, so that no node is a member
    /// without its zone.
    Zone(ZoneName),
}

/// First frame on a link. The node that opened the connection sends its `Hello` first. The other
/// node answers with a `Hello` that has the same link number (the field `order`). The link is then
/// ready for use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Number of the link, greater than those of all earlier links between the two nodes. If two
    /// links exist at the same time, the one with the greater number is kept.
    pub order: u64,
    /// Milliseconds on the sender's clock, as in [`Heartbeat::stamp`].
    pub stamp: u64,
    /// Age limit for envelopes, in milliseconds. The node that sends this `Hello` refuses older
    /// envelopes.
    pub age_millis_max: u64,
    /// State of the sender.
    pub state: NodeState,
}

/// Sent by both sides of a link at a regular interval, to show that the sender is alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Milliseconds on the sender's clock. The receiver returns the stamp as `echo`, so that the
    /// sender knows which of its heartbeats arrived last.
    pub stamp: u64,
    /// The `stamp` (time of sending) of the latest heartbeat that came in the opposite direction.
    /// Until one has come, it is the `stamp` of the receiver's `Hello`.
    pub echo: u64,
    /// Age limit for envelopes, in milliseconds. The node that sends this heartbeat refuses older
    /// envelopes. The limit applies to the envelopes that the peer sends after receiving this
    /// heartbeat.
    ///
    /// An envelope's age is counted from the `stamp` of the latest heartbeat that the peer had
    /// received when it sent the envelope.
    pub age_millis_max: u64,
    /// Version of the sender's own ephemeral rows: the number of changes to them since it started.
    pub version: u64,
    /// State of the sender.
    pub state: NodeState,
}

/// Payload of a frame, the same whether the frame is sent directly or relayed by a third node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FramePayload {
    /// An envelope: a delivery that must be acknowledged.
    Envelope(Envelope),
    /// Acknowledgement of envelopes.
    Ack(EnvelopeAck),
    /// A request or answer between two nodes (`services`), sent without acknowledgement. These
    /// payloads arrive in order as long as they use the same connections. They may be lost when the
    /// nodes reconnect, or switch between a direct link and relaying by a third node.
    UnackedMessage {
        /// Identifies the kind of content, for example a request or an answer. The values are
        /// defined in `services`.
        channel: u8,
        /// Content of the request or answer.
        #[serde(deserialize_with = "shared_bytes::deserialize")]
        body: Bytes,
    },
    /// Changes of the sender's own ephemeral rows.
    Delta {
        /// The version of the rows before the first change; each change increases it by one.
        after: u64,
        /// The changes, in order.
        changes: Arc<[EphemeralChange]>,
    },
    /// Summary of the sender's copy of the ephemeral rows, which lets the receiver detect that it
    /// is missing rows. Contains the version of each node's rows, and the checksum of the sender's
    /// own rows.
    Digest {
        /// For each owner of rows, the version of the sender's copy. A version is the number of
        /// changes that the owner has made to its rows.
        clock: VClock<NodeId>,
        /// Checksum of the sender's own rows. The version of these rows is the sender's entry in
        /// `clock`.
        sum: EphemeralChecksum,
    },
    /// Request for missed updates. The sender's copy of the receiver's ephemeral rows is out of
    /// date.
    Pull(Pull),
    /// A part of a snapshot of the sender's own rows.
    SnapshotPart(SnapshotPart),
}

/// Envelope: a numbered delivery from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// Number of the envelope: one greater than that of the previous envelope from the same sender
    /// to the same receiver.
    pub number: u64,
    /// Lowest number of an envelope that the sender still keeps. All earlier envelopes were
    /// acknowledged or returned.
    pub base: u64,
    /// The delivered message, or empty if the envelope is a placeholder.
    ///
    /// A placeholder replaces a message that already had a number when it proved too large for a
    /// frame. The receiver would not accept a gap in the numbers.
    #[serde(deserialize_with = "shared_bytes::deserialize")]
    pub body: Bytes,
}

/// Acknowledgement of one sender's envelopes. All envelopes up to `known_until` have been
/// processed, except those in `unprocessed`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvelopeAck {
    /// Number up to and including which all envelopes have arrived. Envelopes below
    /// `Envelope::base` count as arrived, because their sender no longer keeps them.
    pub received: u64,
    /// The list `unprocessed` is complete up to this envelope number. Later envelopes may be
    /// unprocessed even though they are not listed.
    pub known_until: u64,
    /// Numbers of envelopes that were received and are not processed yet, ascending.
    pub unprocessed: Vec<u64>,
    /// Whether the acknowledging node has refused an envelope since its last acknowledgement. If
    /// so, the other node resends all envelopes with numbers above `received`.
    pub missed: bool,
}

/// A change of the sender's own ephemeral rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EphemeralChange {
    /// Insert or replace a row.
    Put {
        /// Number of the row, assigned by its owner.
        number: u64,
        /// New contents of the row.
        row: EphemeralRow,
    },
    /// Remove a row.
    Remove {
        /// Number of the row, assigned by its owner.
        number: u64,
        /// Table of the row.
        kind: EphemeralTableKind,
        /// Stable hash of the row's key, by which the receiver finds the row.
        key_hash: u64,
    },
}

/// Order-independent checksum of all rows of one owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EphemeralChecksum {
    /// Wrapping sum of the rows' hashes.
    pub hash: u64,
    /// Number of rows.
    pub count: u64,
}

/// Request for ephemeral rows that the receiving node owns and the requesting node lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// Identifies the request. All parts of the answer contain this number, which distinguishes
    /// them from answers to older requests.
    pub epoch: u64,
    /// Which changes or rows are requested.
    pub range: PullRange,
}

/// The changes or rows that a [`Pull`] requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullRange {
    /// All changes after this version of the rows. The owner answers with the first part of a
    /// snapshot instead if it no longer keeps all these changes, or if a snapshot is smaller than
    /// they are.
    Since(u64),
    /// The part of a snapshot that begins at this cursor. The first part begins at 0.
    From(u64),
}

/// Part of a snapshot of all rows that one node owns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPart {
    /// Number of the request that this part answers ([`Pull::epoch`]).
    pub epoch: u64,
    /// Cursor at which this part of the snapshot begins; 0 for the first part.
    pub cursor: u64,
    /// Cursor at which the next part of the snapshot begins, or `None` if this part is the last
    /// one.
    pub next: Option<u64>,
    /// Version of the owner's rows when this part was created.
    pub version: u64,
    /// Checksum of all rows of the owner at `version`.
    pub sum: EphemeralChecksum,
    /// The rows in this part, each with the id that the owner has assigned to it.
    pub rows: Vec<(u64, EphemeralRow)>,
}

/// Why received bytes are not a valid frame, or why a frame cannot be written. Invalid frames of a
/// peer end the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame has this protocol version, which is not the negotiated one.
    #[error("the frame has protocol version {0}, which was not negotiated")]
    Protocol(u8),
    /// The frame is longer than allowed, before or after decompression.
    #[error("the frame is longer than allowed")]
    TooLong,
    /// The bytes are not a valid encoding of a frame.
    #[error("the frame cannot be read")]
    Malformed,
    /// The frame to write would be longer than allowed.
    #[error("this node's own frame is longer than allowed")]
    OwnTooLong,
}

/// Value of a frame's second byte if the rest of the frame is not compressed.
const PLAIN: u8 = 0;
/// Value of a frame's second byte if the rest of the frame is compressed. The uncompressed length
/// follows this byte.
const PACKED: u8 = 1;

impl MeshFrame {
    /// Appends the encoded frame to `out`. On an error, `out` may end with a part of the frame.
    pub fn encode(&self, protocol: Protocol, out: &mut Vec<u8>) -> Result<(), FrameError> {
        let (version, start) = (protocol.number(), out.len());
        out.extend_from_slice(&[version, PLAIN]);
        let body = start + 2;
        // postcard cannot fail for these types when it writes to a `Vec`
        postcard::to_extend(self, out).map_err(|_| FrameError::OwnTooLong)?;
        let length = out.len() - body;
        if length > UNPACKED_BYTES_MAX {
            return Err(FrameError::OwnTooLong);
        }
        if length > PACK_BYTES_MIN && self.is_bulk() {
            let packed = zstd::bulk::compress(&out[body..], PACK_LEVEL)
                .map_err(|_| FrameError::OwnTooLong)?;
            let length = u32::try_from(length).map_err(|_| FrameError::OwnTooLong)?;
            out.truncate(start);
            out.extend_from_slice(&[version, PACKED]);
            out.extend_from_slice(&length.to_le_bytes());
            out.extend_from_slice(&packed);
        }
        if out.len() - start > FRAME_BYTES_MAX {
            return Err(FrameError::OwnTooLong);
        }
        Ok(())
    }

    /// Decodes one complete frame. A compressed frame is rejected if it would expand to more than
    /// `UNPACKED_BYTES_MAX`, which is 8 MiB. Even for malicious input, decoding therefore needs at
    /// most a few times that much memory.
    pub fn decode(protocol: Protocol, bytes: &[u8]) -> Result<MeshFrame, FrameError> {
        if bytes.len() > FRAME_BYTES_MAX {
            return Err(FrameError::TooLong);
        }
        let (version, rest) = bytes.split_first().ok_or(FrameError::Malformed)?;
        if *version != protocol.number() {
            return Err(FrameError::Protocol(*version));
        }
        let unpacked: Vec<u8>;
        let body = match rest {
            [PLAIN, body @ ..] => body,
            [PACKED, a, b, c, d, packed @ ..] => {
                let length = u32::from_le_bytes([*a, *b, *c, *d]) as usize;
                if length > UNPACKED_BYTES_MAX {
                    return Err(FrameError::TooLong);
                }
                unpacked =
                    zstd::bulk::decompress(packed, length).map_err(|_| FrameError::Malformed)?;
                unpacked.as_slice()
            }
            _ => return Err(FrameError::Malformed),
        };
        match postcard::take_from_bytes(body) {
            Ok((frame, [])) => Ok(frame),
            _ => Err(FrameError::Malformed),
        }
    }

    /// Whether the frame carries rows, which compress well. Envelopes and requests are never
    /// compressed: the size of a compressed frame could reveal what stanzas contain.
    fn is_bulk(&self) -> bool {
        match self {
            MeshFrame::Direct { payload, .. } | MeshFrame::Relay { payload, .. } => {
                matches!(payload, FramePayload::Delta { .. } | FramePayload::SnapshotPart(_))
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_holds_the_largest_envelope_on_every_path_and_in_every_protocol() {
        let node = NodeId { generation: u64::MAX, random: u64::MAX };
        let body = Bytes::from(vec![b'x'; ENVELOPE_BYTES_MAX]);
        let envelope = Envelope { number: u64::MAX, base: u64::MAX, body: body.clone() };
        let payloads = [
            FramePayload::Envelope(envelope),
            FramePayload::UnackedMessage { channel: u8::MAX, body },
        ];
        for protocol in (0..=u8::MAX).filter_map(Protocol::new) {
            for payload in payloads.clone() {
                let direct = MeshFrame::Direct { echo: u64::MAX, payload: payload.clone() };
                let relay = MeshFrame::Relay { echo: u64::MAX, from: node, to: node, payload };
                for frame in [direct, relay] {
                    let mut written = Vec::new();
                    assert_eq!(frame.encode(protocol, &mut written), Ok(()));
                    assert_eq!(MeshFrame::decode(protocol, &written), Ok(frame));
                }
            }
        }
    }
}
