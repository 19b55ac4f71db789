//! State that `resumption` keeps about client streams (XEP-0198 §5). A suspended stream has lost
//! its connection and can still be resumed. A moved stream has been resumed at another node.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::node::NodeId;
use jabiru_net::ack_window::AckWindow;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::client_tokens::ClientTokens;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::BoundSession;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use tokio::sync::watch;

/// A node remembers at least this many of the streams that have last ended, and at most twice as
/// many. This is an unmeasured default.
const ENDED_HALF_MAX: usize = 16_384;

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

/// Streams that this node is taking from another one, or from an earlier connection.
#[derive(Debug, Default)]
pub(super) struct ArrivingStreams(Mutex<HashMap<Box<str>, watch::Sender<()>>>);

/// The stream has arrived, or will not, when this is dropped.
pub(super) struct Arrival<'a>(&'a ArrivingStreams, Box<str>);

impl ArrivingStreams {
    /// Returns `None` if the stream is arriving already.
    pub(super) fn begin(&self, id: &str) -> Option<Arrival<'_>> {
        match self.0.lock().entry(id.into()) {
            Entry::Occupied(_) => return None,
            Entry::Vacant(entry) => entry.insert(watch::Sender::new(())),
        };
        Some(Arrival(self, id.into()))
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.0.lock().contains_key(id)
    }

    pub(super) async fn wait_for(&self, id: &str) {
        let arrival = self.0.lock().get(id).map(watch::Sender::subscribe);
        if let Some(mut arrival) = arrival {
            let _ = arrival.changed().await;
        }
    }
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// The streams that have last ended on this node. A client that tries to resume one is told which of
/// its stanzas it need not send again.
#[derive(Debug, Default)]
pub(super) struct EndedStreams(Mutex<[HashMap<Box<str>, EndedStream>; 2]>);

#[derive(Debug)]
struct EndedStream {
    account: BareJid,
    handled: u32,
    /// Kept if messages of the client were not safe yet.
    unsafe_messages: Option<Arc<ClientTokens>>,
}

impl EndedStreams {
    pub(super) fn insert(&self, id: Box<str>, account: BareJid, tokens: &Arc<ClientTokens>) {
        let handled = tokens.safe_count();
        let unsafe_messages = (handled != tokens.received_count()).then(|| Arc::clone(tokens));
        let [recent, older] = &mut *self.0.lock();
        if recent.len() >= ENDED_HALF_MAX {
            *older = std::mem::take(recent);
        }
        recent.insert(id, EndedStream { account, handled, unsafe_messages });
    }

    pub(super) fn find(&self, id: &str, account: &BareJid) -> Option<u32> {
        let halves = self.0.lock();
        let ended = halves.iter().find_map(|half| half.get(id))?;
        let handled = ended.unsafe_messages.as_ref().map_or(ended.handled, |all| all.safe_count());
        (ended.account == *account).then_some(handled)
    }
}

/// State of a stream whose connection was lost, kept for its resumption. The rest of it is in the
/// mirror of the session.
pub(super) struct SuspendedC2sStream {
    pub(super) session: Arc<BoundSession>,
    /// Stanzas that were written to the client, or may have been, and are not yet acknowledged.
    pub(super) window: AckWindow<OutboxItem<DeliveryToken>>,
    /// How long the server had been waiting for an acknowledgement from the client when it detected
    /// the loss of the connection. Zero if no acknowledgement was outstanding.
    pub(super) silence: Duration,
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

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
