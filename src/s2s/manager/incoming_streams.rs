//! Table of the streams that other servers have opened to this node. Operators can list and close
//! them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use jabiru_util::metrics;
use jabiru_xmpp::jid::Domain;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::negotiation::S2sProof;

/// All authenticated incoming streams of this node.
#[derive(Debug, Default)]
pub struct IncomingStreamTable {
    streams: Mutex<BTreeMap<u64, Arc<IncomingStreamEntry>>>,
    next: AtomicU64,
}

/// A stream that another server has opened and on which it has authenticated.
#[derive(Debug)]
pub struct IncomingStreamEntry {
    /// The address of the other server.
    pub address: SocketAddr,
    /// When the stream was first authenticated.
    pub since: Instant,
    /// The TLS version and the cipher suite, or `None` if the stream has no TLS.
    pub tls: Option<(&'static str, &'static str)>,
    /// Notified when the stream must end.
    pub close_signal: Notify,
    stanzas: AtomicU64,
    is_bidirectional: AtomicBool,
    authenticated_domains: Mutex<Vec<(Domain, S2sProof)>>,
    is_paused: AtomicBool,
}

/// Keeps a stream in the table until this guard is dropped.
#[derive(Debug)]
pub struct IncomingStreamGuard {
    table: Arc<IncomingStreamTable>,
    number: u64,
    /// The stream's entry in the table.
    pub entry: Arc<IncomingStreamEntry>,
}

impl IncomingStreamTable {
    /// Adds a stream to the table. Called when the peer has authenticated its first domain on the
    /// stream. The stream stays in the table until the returned guard is dropped. `tls` holds the
    /// TLS version and the cipher suite.
    pub fn register(
        self: &Arc<Self>,
        address: SocketAddr,
        tls: Option<(&'static str, &'static str)>,
    ) -> IncomingStreamGuard {
        let entry = Arc::new(IncomingStreamEntry {
            address,
            since: Instant::now(),
            tls,
            close_signal: Notify::new(),
            stanzas: AtomicU64::new(0),
            is_bidirectional: AtomicBool::new(false),
            authenticated_domains: Mutex::default(),
            is_paused: AtomicBool::new(false),
        });
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.streams.lock().insert(number, Arc::clone(&entry));
        IncomingStreamGuard { table: Arc::clone(self), number, entry }
    }

    /// All authenticated incoming streams of this node.
    pub fn all(&self) -> Vec<Arc<IncomingStreamEntry>> {
        self.streams.lock().values().cloned().collect()
    }

    /// Ends the streams on which the peer has authenticated as the remote domain `theirs`. Returns
    /// how many there were.
    pub fn close_streams_from(&self, theirs: &str) -> usize {
        let streams = self.all();
        let matching = streams.iter().filter(|stream| {
            stream.authenticated_domains().iter().any(|(domain, _)| domain.as_str() == theirs)
        });
        matching.map(|stream| stream.close_signal.notify_one()).count()
    }
}

impl IncomingStreamEntry {
    /// Records that the peer has authenticated as this domain.
    pub fn note_proof(&self, domain: Domain, proof: S2sProof) {
        let mut domains = self.authenticated_domains.lock();
        if !domains.iter().any(|(known, _)| *known == domain) {
            domains.push((domain, proof));
        }
    }

    /// Records whether the rate limit pauses reading from this stream.
    pub fn note_paused(&self, is_paused: bool) {
        if self.is_paused.swap(is_paused, Ordering::Relaxed) != is_paused && is_paused {
            metrics::count(metrics::S2S_THROTTLED, "incoming");
        }
    }

    /// Whether the rate limit pauses reading from this stream.
    pub fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }

    /// How the peer has authenticated as this domain, if it has.
    pub fn proof(&self, domain: &Domain) -> Option<S2sProof> {
        self.authenticated_domains()
            .into_iter()
            .find(|(known, _)| known == domain)
            .map(|(_, proof)| proof)
    }

    /// Records whether the stream also carries stanzas from this server to the peer (XEP-0288).
    pub fn note_bidirectional(&self, is_used: bool) {
        self.is_bidirectional.store(is_used, Ordering::Relaxed);
    }

    /// Whether the stream also carries stanzas from this server to the peer (XEP-0288).
    pub fn is_bidirectional(&self) -> bool {
        self.is_bidirectional.load(Ordering::Relaxed)
    }

    /// Counts a stanza received on this stream, for operators.
    pub fn note_stanza(&self) {
        self.stanzas.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of stanzas received on this stream.
    pub fn stanzas(&self) -> u64 {
        self.stanzas.load(Ordering::Relaxed)
    }

    /// The domains as which the peer has authenticated, and the proof that it has given for each.
    pub fn authenticated_domains(&self) -> Vec<(Domain, S2sProof)> {
        self.authenticated_domains.lock().clone()
    }
}

impl Drop for IncomingStreamGuard {
    fn drop(&mut self) {
        self.table.streams.lock().remove(&self.number);
    }
}
