//! A link: the connection over which this node sends stanzas from one of its domains to one domain
//! of another server. A bidirectional link (XEP-0288) also carries that server's stanzas to this
//! node. A link has a queue, and properties that operators see.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use jabiru_net::ack::S2sResumeParams;
use jabiru_net::outbox::{Outbox, OutboxAction, OutboxItem, OutboxLevel};
use jabiru_net::stanza_limit;
use jabiru_util::metrics;
use jabiru_xmpp::domain_pair::DomainPair;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::negotiation::S2sProof;

/// A link to another server, open or being opened.
#[derive(Debug)]
pub struct S2sLink<T> {
    /// The local and the remote domain.
    pub pair: DomainPair,
    /// Identifies the link on this node, and its row in the cluster's table of links. The number
    /// stays the same when the link reconnects.
    pub number: u64,
    /// The stanzas that wait to be sent.
    pub outbox: Outbox<T>,
    /// Which side opened the stream.
    pub initiator: StreamInitiator,
    /// What this link needs to resume the stream of an earlier link, whose connection was lost.
    /// `None` if this link opens a new stream.
    pub(super) resume: Option<S2sLinkResumption>,
    /// Notified when the link must end.
    pub close_signal: Notify,
    created_at: Instant,
    /// Total number of stanzas since the link was created. Counts each stanza that was added to the
    /// link's queue, and each stanza from the other server on a bidirectional link.
    stanzas: AtomicU64,
    /// When the counter `stanzas` last increased, in milliseconds since `created_at`.
    last_stanza_millis: AtomicU64,
    properties: Mutex<Option<S2sLinkProperties>>,
    is_write_paused: AtomicBool,
    is_read_paused: AtomicBool,
}

/// Which side opened the stream of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamInitiator {
    /// This node has opened the stream.
    ThisNode,
    /// The other server has opened the stream (XEP-0288).
    Peer,
}

/// How to resume a stream whose connection was lost (XEP-0198).
#[derive(Debug, Clone)]
pub(super) struct S2sLinkResumption {
    /// The id of the stream, and how many stanzas each side has received.
    pub(super) params: S2sResumeParams,
    /// Number of stanzas that the peer had not acknowledged when the connection was lost. The peer
    /// may have received them. They are at the head of the new link's queue.
    pub(super) unacknowledged_count: usize,
}

/// Properties of a link that are known as soon as it is open.
#[derive(Debug, Clone)]
pub struct S2sLinkProperties {
    /// When the link was opened.
    pub since: Instant,
    /// The address of the other server.
    pub address: SocketAddr,
    /// How the server that opened the stream has authenticated: by certificate or by dialback. That
    /// server can be this one or the peer.
    pub proof: S2sProof,
    /// Whether the other server's certificate is valid for its domain.
    pub has_valid_certificate: bool,
    /// The TLS version and the cipher suite, or `None` if the stream has no TLS.
    pub tls: Option<(&'static str, &'static str)>,
    /// Whether the stream carries stanzas in both directions.
    pub is_bidirectional: bool,
    /// The largest stanza that the other server accepts, in bytes (XEP-0478).
    pub stanza_bytes_max: usize,
}

impl<T: Send> OutboxLevel for S2sLink<T> {
    fn counted_bytes(&self) -> usize {
        self.outbox.counted_bytes()
    }

    fn bytes_max(&self) -> usize {
        self.outbox.bytes_max()
    }
}

impl<T> S2sLink<T> {
    pub(super) fn new(
        pair: DomainPair,
        number: u64,
        bytes_max: usize,
        initiator: StreamInitiator,
    ) -> Self {
        Self {
            pair,
            number,
            outbox: Outbox::new(bytes_max),
            initiator,
            resume: None,
            close_signal: Notify::new(),
            created_at: Instant::now(),
            stanzas: AtomicU64::new(0),
            last_stanza_millis: AtomicU64::new(0),
            properties: Mutex::default(),
            is_write_paused: AtomicBool::new(false),
            is_read_paused: AtomicBool::new(false),
        }
    }

    /// Prepares a link that replaces one whose connection was lost. `backlog` holds the stanzas
    /// that the peer may not have received; they are sent first. If `resume` is set, the new link
    /// tries to resume the old stream.
    pub(super) fn with_backlog(
        mut self,
        backlog: Vec<OutboxItem<T>>,
        resume: Option<S2sLinkResumption>,
    ) -> Self {
        *self.stanzas.get_mut() = backlog.len() as u64;
        self.outbox.put_back(backlog);
        self.resume = resume;
        self
    }

    /// Counts a stanza that was received from the peer, or queued for sending. Resets the idle
    /// time.
    pub fn note_stanza(&self) {
        self.stanzas.fetch_add(1, Ordering::Relaxed);
        let millis = u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_stanza_millis.store(millis, Ordering::Relaxed);
    }

    pub(super) fn note_open(&self, properties: S2sLinkProperties) {
        *self.properties.lock() = Some(properties);
    }

    /// Whether the other server accepts stanzas of this size. Always returns `true` until the link
    /// is open, because the server's limit is not known yet.
    pub fn accepts_size(&self, bytes: usize) -> bool {
        // most stanzas are small
        if bytes <= stanza_limit::SMALLEST {
            return true;
        }
        let properties = self.properties.lock();
        properties.as_ref().is_none_or(|properties| bytes <= properties.stanza_bytes_max)
    }

    /// Records whether sending is currently paused by the rate limit. Also counts each new pause in
    /// the metric `S2S_THROTTLED`.
    pub fn note_write_paused(&self, is_paused: bool) {
        if self.is_write_paused.swap(is_paused, Ordering::Relaxed) != is_paused && is_paused {
            metrics::count(metrics::S2S_THROTTLED, "outgoing");
        }
    }

    /// Records whether the rate limit is pausing reads from this stream. If this node opened the
    /// stream, each new pause is also counted in the metric `S2S_THROTTLED`. For streams that the
    /// peer opened, `IncomingStreamEntry::note_paused` does the counting.
    pub fn note_read_paused(&self, is_paused: bool) {
        let has_started =
            self.is_read_paused.swap(is_paused, Ordering::Relaxed) != is_paused && is_paused;
        if has_started && self.initiator == StreamInitiator::ThisNode {
            metrics::count(metrics::S2S_THROTTLED, "incoming");
        }
    }

    /// Whether a rate limit pauses sending to the peer or reading from it.
    pub fn is_rate_limited(&self) -> bool {
        self.is_write_paused.load(Ordering::Relaxed) || self.is_read_paused.load(Ordering::Relaxed)
    }

    /// Removes and returns the first `count` stanzas of the queue. Only the task that writes to the
    /// link may call this.
    ///
    /// A link that resumes a stream uses this to take out the stanzas that the peer had not
    /// acknowledged on the lost connection. They are at the head of the queue.
    pub(super) fn take_first(&self, count: usize) -> Vec<OutboxItem<T>> {
        let mut first = VecDeque::new();
        let mut cx = Context::from_waker(Waker::noop());
        while first.len() < count {
            match self.outbox.poll_take(&mut cx, &mut first, usize::MAX) {
                Poll::Ready(OutboxAction::Write) => {}
                Poll::Ready(OutboxAction::Finish(_)) | Poll::Pending => break,
            }
        }
        let rest = first.split_off(count.min(first.len()));
        self.outbox.put_back(rest.into());
        first.into()
    }

    /// Number of stanzas in both directions since the link was created: those queued for sending,
    /// and those received.
    pub fn stanzas(&self) -> u64 {
        self.stanzas.load(Ordering::Relaxed)
    }

    /// Time since a stanza was last added to the link's queue, or last arrived from the other
    /// server on a bidirectional link.
    pub fn idle_time(&self) -> Duration {
        let last = Duration::from_millis(self.last_stanza_millis.load(Ordering::Relaxed));
        self.created_at.elapsed().saturating_sub(last)
    }

    /// Time since the link was created, including the time before it was open.
    pub fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    /// The properties of the link, if it is open.
    pub fn properties(&self) -> Option<S2sLinkProperties> {
        self.properties.lock().clone()
    }

    /// Whether `other` is this link, and not only a link for the same domains.
    pub(super) fn is_same(self: &Arc<Self>, other: &Arc<Self>) -> bool {
        Arc::ptr_eq(self, other)
    }
}
