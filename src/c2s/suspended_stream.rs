//! State that `resumption` keeps about client streams (XEP-0198 §5). A suspended stream has lost
//! its connection and can still be resumed. A moved stream has been resumed at another node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use jabiru_cluster::node::NodeId;
use jabiru_net::ack_window::AckWindow;
use jabiru_net::outbox::OutboxItem;
use jabiru_router::Router;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::BoundSession;
use jabiru_session_manager::session_handover::SessionHandover;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How long a node remembers where a stream has moved. Until other nodes learn of the move, they
/// may still ask this node for the stream. This is an unmeasured default, chosen to be far longer
/// than that delay.
const MOVED_STREAM_TIME: Duration = Duration::from_secs(10);

/// Size that the table [`MovedStreams`] must reach before its expired entries are removed (a
/// sweep). This is an unmeasured default.
///
/// A sweep visits every entry. To keep the average cost of an insertion constant, the table must
/// also have doubled in size since the last sweep.
const SWEEP_COUNT_MIN: usize = 1_024;

/// Streams that were recently resumed at other nodes.
#[derive(Debug, Default)]
pub(super) struct MovedStreams(Mutex<MovedStreamTable>);

#[derive(Debug, Default)]
struct MovedStreamTable {
    /// Maps the id of each stream to the node at which it was resumed and the time of the
    /// resumption.
    all: HashMap<Box<str>, (NodeId, Instant)>,
    /// Number of entries that remained after the last removal of expired entries.
    count_after_sweep: usize,
}

impl MovedStreams {
    pub(super) fn insert(&self, id: &str, to: NodeId, now: Instant) {
        let mut table = self.0.lock();
        let MovedStreamTable { all, count_after_sweep } = &mut *table;
        if all.len() >= SWEEP_COUNT_MIN.max(count_after_sweep.saturating_mul(2)) {
            all.retain(|_, (_, since)| now.duration_since(*since) < MOVED_STREAM_TIME);
            *count_after_sweep = all.len();
        }
        all.insert(id.into(), (to, now));
    }

    /// Forgets that a stream has moved to another node. Call this when the stream returns to this
    /// node. A stale entry could make the two nodes redirect requests for the stream to each other.
    pub(super) fn remove(&self, id: &str) {
        self.0.lock().all.remove(id);
    }

    pub(super) fn find(&self, id: &str) -> Option<NodeId> {
        let known = self.0.lock().all.get(id).copied();
        known.filter(|(_, since)| since.elapsed() < MOVED_STREAM_TIME).map(|(to, _)| to)
    }
}

/// State of a stream whose connection was lost, kept for its resumption.
pub(super) struct SuspendedC2sStream {
    pub(super) session: Arc<BoundSession>,
    /// Stanzas that were written to the client but are not yet acknowledged.
    pub(super) window: AckWindow<OutboxItem<DeliveryToken>>,
    /// Number of stanzas received from the client since stream management was enabled.
    pub(super) handled: u32,
    /// When the connection was found to be lost.
    pub(super) lost_at: SystemTime,
    /// How long the server had been waiting for an acknowledgement from the client when it detected
    /// the loss of the connection. Zero if no acknowledgement was outstanding.
    pub(super) silence: Duration,
}

/// The data from which a node creates the new session when a client resumes a stream there. The old
/// node hands over the rest of the stream's state only after the new session exists.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StreamDescription {
    pub(super) handled: u32,
    pub(super) session_state: SessionHandover,
}

impl SuspendedC2sStream {
    pub(super) fn describe(&self, h: u32) -> Option<StreamDescription> {
        let description = || StreamDescription {
            handled: self.handled,
            session_state: SessionHandover::of(&self.session),
        };
        self.window.is_valid_ack(h).then(description)
    }

    /// Ends a session that the client has not resumed in time, and routes its undelivered stanzas
    /// again.
    pub(super) fn expire(mut self, sessions: &SessionRegistry, router: &Router) {
        sessions.release(&self.session);
        let mut unwritten = self.window.take_all();
        unwritten.extend(self.session.close());
        let (from_rooms, others): (Vec<_>, Vec<_>) = unwritten.into_iter().partition(is_from_room);
        let since = (self.lost_at, self.silence);
        router.resumption.handle_expiry(&self.session, others, since);
        // a contact who sees that the client has left may write at once, and this message must not
        // overtake the earlier ones
        router.presence.send_unavailable(&self.session);
        // Messages from rooms go back to their rooms as errors, so they are handled after the
        // presence. If a room got an error first, it would tell the other occupants that it has
        // removed the client because of the error.
        router.resumption.handle_expiry(&self.session, from_rooms, since);
    }
}

/// Whether a stanza is a message of a chat room to its occupants.
fn is_from_room(item: &OutboxItem<DeliveryToken>) -> bool {
    let stanza = Stanza::parse_bytes(item.bytes.clone());
    stanza.is_ok_and(|stanza| stanza.kind == Kind::Message(MessageType::Groupchat))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use bytes::Bytes;

    use super::*;

    #[test]
    fn only_messages_to_all_occupants_are_from_a_room() {
        for (stanza, expected) in [
            ("<message from='hall@r.d/R' type='groupchat'><body>hi</body></message>", true),
            ("<message from='hall@r.d/R' type='chat'><body>hi</body></message>", false),
            ("<presence from='hall@r.d/R'/>", false),
            ("<message><body>type='groupchat'</body></message>", false),
        ] {
            let bytes = Bytes::from_static(stanza.as_bytes());
            let item = OutboxItem { bytes, token: DeliveryToken::default() };
            assert_eq!(is_from_room(&item), expected, "{stanza}");
        }
    }

    #[test]
    fn moved_streams_are_rarely_searched_for_expired_ones() {
        let moved_streams = MovedStreams::default();
        let (to, now) = (NodeId { generation: 1, random: 1 }, Instant::now());
        let insert = |numbers: Range<usize>, at: Instant| {
            numbers.for_each(|number| moved_streams.insert(&number.to_string(), to, at));
        };
        let count_after_sweep = || moved_streams.0.lock().count_after_sweep;
        insert(0..3 * SWEEP_COUNT_MIN, now);
        assert_eq!(count_after_sweep(), 2 * SWEEP_COUNT_MIN, "two sweeps, not one for each stream");
        insert(3 * SWEEP_COUNT_MIN..5 * SWEEP_COUNT_MIN, now + MOVED_STREAM_TIME);
        assert_eq!(count_after_sweep(), SWEEP_COUNT_MIN, "expired streams are removed");
        assert_eq!(moved_streams.0.lock().all.len(), 2 * SWEEP_COUNT_MIN);
    }
}
