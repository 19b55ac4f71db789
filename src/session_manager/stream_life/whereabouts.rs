//! Tracks the streams that have no session on this node: those that it is taking over, and those that have
//! recently moved away or ended.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::node::NodeId;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::client_tokens::ClientTokens;

/// A node remembers between this many and twice this many of the streams that have most recently moved away
/// or ended. This is an unmeasured default.
const DEPARTED_HALF_MAX: usize = 16_384;

/// How long a node refers requests for a moved stream to its new node. Other nodes may still ask here until
/// they learn of the move. This is an unmeasured default, far longer than that takes.
const MOVED_STREAM_TIME: Duration = Duration::from_secs(10);

/// How a stream has left this node.
#[derive(Debug, Clone)]
pub enum StreamExit {
    /// The stream has moved to the given node, at the given time.
    Moved(NodeId, Instant),
    /// The stream has ended. The value is the number of the client's stanzas that were safe.
    Ended(u32),
    /// The stream has ended, but some of the client's stanzas were not safe yet, so the count can still rise.
    Ending(Arc<ClientTokens>),
    /// The stream has ended in a fork, when its client asked to resume with the given count. A client with
    /// another count may have gone on at the silent node, and must not be told this node's count.
    Refused(u32, Arc<ClientTokens>),
}

impl StreamExit {
    /// Returns `Ended` if all of the client's stanzas in `tokens` are safe, and otherwise `Ending`.
    pub fn ended(tokens: &Arc<ClientTokens>) -> Self {
        if tokens.safe_count() == tokens.received_count() {
            Self::Ended(tokens.last_count())
        } else {
            Self::Ending(Arc::clone(tokens))
        }
    }
}

/// The streams that this node is taking over, and those that have recently left it or ended.
#[derive(Debug, Default)]
pub struct Whereabouts(Mutex<StreamsById>);

#[derive(Debug, Default)]
struct StreamsById {
    arriving: HashMap<Box<str>, watch::Sender<()>>,
    /// The streams that have left, in two maps: first the recent ones, then the older ones.
    departed: [HashMap<Box<str>, (BareJid, StreamExit)>; 2],
}

/// A guard that exists while this node takes a stream over. Drop it when the attempt has succeeded or failed.
#[derive(Debug)]
pub struct Arrival<'a>(&'a Whereabouts, Box<str>);

impl Whereabouts {
    /// Notes that this node begins to take the stream `id` from another node, or from an earlier connection.
    /// Returns `None` if another task is already doing so.
    pub fn begin_arrival(&self, id: &str) -> Option<Arrival<'_>> {
        match self.0.lock().arriving.entry(id.into()) {
            Entry::Occupied(_) => return None,
            Entry::Vacant(entry) => entry.insert(watch::Sender::new(())),
        };
        self.forget_move(id);
        Some(Arrival(self, id.into()))
    }

    /// Forgets where the stream `id` has moved. Call this when the stream comes back to this node. Otherwise
    /// this node and the other one could each answer a request for the stream by pointing to the other.
    pub fn forget_move(&self, id: &str) {
        for half in &mut self.0.lock().departed {
            if matches!(half.get(id), Some((_, StreamExit::Moved(..)))) {
                half.remove(id);
            }
        }
    }

    /// Whether a task of this node is taking the stream `id` over.
    pub fn is_arriving(&self, id: &str) -> bool {
        self.0.lock().arriving.contains_key(id)
    }

    /// If a task of this node is taking the stream `id` over, waits until it has succeeded or failed.
    pub async fn wait_for_arrival(&self, id: &str) {
        let arrival = self.0.lock().arriving.get(id).map(watch::Sender::subscribe);
        if let Some(mut arrival) = arrival {
            let _ = arrival.changed().await;
        }
    }

    /// Records how a stream has left this node, for [`Self::exit_of`].
    pub fn note_exit(&self, id: &str, account: BareJid, exit: StreamExit) {
        let [recent, older] = &mut self.0.lock().departed;
        if recent.len() >= DEPARTED_HALF_MAX {
            *older = std::mem::take(recent);
        }
        older.remove(id);
        recent.insert(id.into(), (account, exit));
    }

    /// Returns where the stream `id` of `account` has moved, or how it has ended, if this node still knows.
    pub fn exit_of(&self, id: &str, account: &BareJid) -> Option<StreamExit> {
        let streams = self.0.lock();
        let (owner, exit) = streams.departed.iter().find_map(|half| half.get(id))?;
        let is_outdated =
            matches!(exit, StreamExit::Moved(_, at) if at.elapsed() >= MOVED_STREAM_TIME);
        (owner == account && !is_outdated).then(|| exit.clone())
    }
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.0.lock().arriving.remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_exit_of_a_stream_is_told_only_to_its_account() {
        let [romeo, juliet] =
            ["romeo@im", "juliet@im"].map(|jid| BareJid::parse(jid).expect("a JID"));
        let streams = Whereabouts::default();
        streams.note_exit("id", romeo.clone(), StreamExit::Ended(3));
        assert!(matches!(streams.exit_of("id", &romeo), Some(StreamExit::Ended(3))));
        assert!(streams.exit_of("id", &juliet).is_none());
        streams.note_exit(
            "id",
            romeo.clone(),
            StreamExit::Moved(NodeId::new(1, 1), Instant::now()),
        );
        assert!(matches!(streams.exit_of("id", &romeo), Some(StreamExit::Moved(..))));
        let arrival = streams.begin_arrival("id");
        assert!(arrival.is_some() && streams.begin_arrival("id").is_none());
        assert!(streams.exit_of("id", &romeo).is_none());
        for number in 0..=2 * DEPARTED_HALF_MAX {
            streams.note_exit(&number.to_string(), romeo.clone(), StreamExit::Ended(0));
        }
        assert!(streams.exit_of("0", &romeo).is_none(), "the table has a limit");
        assert!(streams.exit_of(&DEPARTED_HALF_MAX.to_string(), &romeo).is_some());
    }
}
