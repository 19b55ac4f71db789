//! Flow control between senders and recipients. It keeps a fast sender from overflowing a
//! recipient's outbox, which would end the recipient's stream.
//!
//! An outbox is the queue of stanzas to be written to a client, or to a link to another server. It
//! is "crowded" if it is more than half full. While an outbox is crowded, the clients that fill it
//! "must wait": their nodes read from them only slowly, until the clients are "released". Other
//! servers and components are slowed too, but only for a short time.
//!
//! The node that has the outbox decides which senders must wait, and sends their nodes a "notice".
//! `net::outbox` has the queue, `c2s::stream::client_flow_control` slows clients, and
//! `net::throttled_domains` slows servers and components.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_net::outbox::OutboxLevel;
use jabiru_net::throttled_domains::ThrottledDomains;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::debug;
use jabiru_util::supervision::{spawn, spawn_critical};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind, MessageType, StanzaClass};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::csi::CarbonOriginal;
use crate::per_domain::DomainSet;
use crate::session::{SessionNumber, SessionRef};

/// Tells a node to slow down or release one of its clients. A lost notice does no harm: the slowing expires,
/// or the notice is repeated.
const SESSION_NOTICE: Service<SessionThrottleNotice, ()> =
    Service::new(17, "slowing of clients", Codec::POSTCARD, Codec::POSTCARD);

/// Like [`SESSION_NOTICE`], for a remote server or a component.
const DOMAIN_NOTICE: Service<DomainThrottleNotice, ()> =
    Service::new(50, "slowing of domains", Codec::POSTCARD, Codec::POSTCARD);

/// Interval between checks of whether an outbox is still over half full. This is an unmeasured default.
///
/// The interval must be short, because slowed senders return to full speed only at a check. A fast recipient
/// can drain half an outbox between two checks, and is then idle until the next one.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Interval between checks of an over half-full outbox whose client has stopped reading.
const STALLED_LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// If a client reads nothing from its over half-full outbox for this long, senders are no longer slowed, even
/// though they may then overflow the outbox. This is an unmeasured default. It gives even a slow client (17
/// kB/s) enough time to read a stanza of the maximum size.
const STALL_TIME_MAX: Duration = Duration::from_secs(15);

/// How long a sender is slowed after one notice to its node. To extend this time, the recipient's node
/// repeats the notice every [`NOTICE_INTERVAL`]. If that node is lost, the slowing ends by itself. The value
/// is several times the interval, because a notice may be late.
const WAIT_TIME_MAX: Duration = Duration::from_secs(3);

/// How often the node of a slowed sender is told again to read slowly from that sender.
const NOTICE_INTERVAL: Duration = Duration::from_millis(400);

/// Interval between two reads from a slowed client.
///
/// Reading does not stop completely: only one recipient's outbox is filling up, and the client's
/// acknowledgements and its stanzas for other recipients must get through. At 8 KiB per read, the client can
/// send 32 kB a second. At that rate, the free half of the outbox lasts as long as the slowing.
const READ_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of senders that are tracked for one crowded outbox. Further senders are not slowed. That
/// matters little: with so many senders, each has added only a few bytes on average.
const SENDERS_MAX: usize = 1_024;

/// When an outbox is over half full, all senders together may fill 1 / `SHARE` of its free space. This is an
/// unmeasured default.
///
/// That amount is divided equally among the senders, and a sender that exceeds its part is slowed. The
/// remaining space is for stanzas that are already on their way from other nodes.
const SHARE: usize = 4;

/// Number of bytes that each sender may add to an outbox without being slowed, even if the outbox is nearly
/// full. So a short message or a picture does not slow its sender down.
const FREE_BYTES: usize = 64 << 10;

/// Tracks this node's outboxes that are over half full ("crowded"), and its clients that are read slowly.
#[derive(Debug)]
pub struct Congestion {
    /// Sends requests to the other nodes.
    pub cluster: Arc<Cluster>,
    /// The domains of this server's accounts and rooms. A client from these domains is slowed individually,
    /// and a room never. If a sender is from any other domain, that whole domain is slowed.
    own_domains: DomainSet,
    /// The senders that are filling each crowded outbox. The key is the number of the session or server link
    /// that owns the outbox. Sessions and links never share a number.
    crowded_outboxes: DashMap<u64, Arc<OutboxSenders>, DefaultHashBuilder>,
    throttled: DashMap<SessionNumber, ThrottledClient, DefaultHashBuilder>,
    /// Number of this node's slowed clients. It is usually 0, and then a client can be read without a lookup
    /// in `throttled`.
    throttled_count: AtomicUsize,
    /// Servers and components that are read slowly.
    pub throttled_domains: Arc<ThrottledDomains>,
    /// Held from the decision to start or stop slowing a client or domain until the nodes are notified.
    /// Otherwise a notice to stop could overtake an earlier notice to start, and the client or domain would
    /// needlessly be slowed for [`WAIT_TIME_MAX`].
    ///
    /// The periodic repetitions of a notice need no lock: their task also sends the notice to stop.
    notice_order: Mutex<()>,
}

/// A client that is read slowly, because it sends too much to a recipient whose outbox is over half full.
#[derive(Debug)]
struct ThrottledClient {
    until: Instant,
    /// When this node last read from the client. `None` until the first read after the slowing began.
    last_read: Option<Instant>,
}

/// The sender of a stanza, which is slowed down if it fills an outbox.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum StanzaSource {
    Session(SessionRef),
    /// The streams of another server or component.
    Domain(Box<str>),
}

impl std::fmt::Display for StanzaSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Session(session) => write!(f, "session {} of {}", session.number, session.owner),
            Self::Domain(domain) => f.write_str(domain),
        }
    }
}

/// The senders whose stanzas were added to an outbox since it became over half full.
#[derive(Debug, Default)]
struct OutboxSenders {
    senders: Mutex<HashMap<StanzaSource, SenderUsage>>,
    /// While this is set, the outbox slows no sender. It is set while the recipient has read nothing for
    /// `STALL_TIME_MAX`. It is also set for good when the outbox is no longer crowded: the task that watches
    /// the outbox then ends, and could not release a sender any more.
    is_stalled: AtomicBool,
}

#[derive(Debug, Default)]
struct SenderUsage {
    bytes: usize,
    /// When the sender's node was last told to slow the sender. `None` before the first notice.
    last_notice: Option<Instant>,
}

/// Tells a node to start or stop slowing down one of its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionThrottleNotice {
    /// The session of the client to slow down or release.
    pub session: SessionNumber,
    /// `true` slows the client down, and `false` releases it.
    pub waits: bool,
}

/// Tells a node to start or stop slowing down the remote server or component with this domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DomainThrottleNotice {
    domain: Box<str>,
    /// `true` slows the domain's streams down, and `false` releases them.
    waits: bool,
}

impl OutboxSenders {
    /// Records that `sender` has added `bytes` to the outbox, in which `free_bytes` are still free. Returns
    /// `true` if the caller should now tell the sender's node to slow the sender.
    fn count_bytes(
        &self,
        sender: StanzaSource,
        bytes: usize,
        free_bytes: usize,
        now: Instant,
    ) -> bool {
        let mut senders = self.senders.lock();
        let is_one_too_many = senders.len() >= SENDERS_MAX && !senders.contains_key(&sender);
        if is_one_too_many || self.is_stalled.load(Ordering::Relaxed) {
            return false;
        }
        let share = (free_bytes / (SHARE * senders.len().max(1))).max(FREE_BYTES);
        let sender = senders.entry(sender).or_default();
        sender.bytes = sender.bytes.saturating_add(bytes);
        let is_notified = sender
            .last_notice
            .is_some_and(|notified_at| now.duration_since(notified_at) < NOTICE_INTERVAL);
        let waits = sender.bytes > share && !is_notified;
        if waits {
            sender.last_notice = Some(now);
        }
        waits
    }

    /// Returns the slowed senders whose notice must be repeated, because the last one is older than
    /// [`NOTICE_INTERVAL`]. Records `now` as the time of their last notice, so the caller must send the
    /// notices.
    fn take_due(&self, now: Instant) -> Vec<StanzaSource> {
        let mut senders = self.senders.lock();
        let is_due = |usage: &SenderUsage| {
            usage
                .last_notice
                .is_some_and(|notified_at| now.duration_since(notified_at) >= NOTICE_INTERVAL)
        };
        let due = senders.iter_mut().filter(|(_, usage)| is_due(usage));
        due.map(|(source, usage)| {
            usage.last_notice = Some(now);
            source.clone()
        })
        .collect()
    }

    /// Whether the sender is slowed: [`Self::count_bytes`] has returned `true` for it since the last
    /// `release`.
    fn is_waiting(&self, sender: &StanzaSource) -> bool {
        self.senders.lock().get(sender).is_some_and(|usage| usage.last_notice.is_some())
    }

    /// Removes all senders, and returns those that are being slowed.
    fn release(&self) -> Vec<StanzaSource> {
        let senders = std::mem::take(&mut *self.senders.lock());
        senders
            .into_iter()
            .filter(|(_, usage)| usage.last_notice.is_some())
            .map(|(source, _)| source)
            .collect()
    }
}

impl Congestion {
    /// Creates the flow control, and starts the task that releases slowed clients when their time is up.
    /// `own_domains` are all domains of this server, including those of chat rooms.
    pub fn new(cluster: Arc<Cluster>, own_domains: DomainSet) -> Arc<Self> {
        let (crowded_outboxes, throttled, slowed) =
            (DashMap::default(), DashMap::default(), Arc::default());
        let congestion = Arc::new(Self {
            cluster,
            own_domains,
            crowded_outboxes,
            throttled,
            throttled_count: AtomicUsize::new(0),
            throttled_domains: slowed,
            notice_order: Mutex::default(),
        });
        congestion.cluster.serve_now(SESSION_NOTICE, &congestion, Self::apply_notice);
        congestion.cluster.serve_now(DOMAIN_NOTICE, &congestion, |congestion, notice| {
            congestion.apply_domain_notice(&notice);
        });
        spawn_critical("waits of clients", release_expired(Arc::downgrade(&congestion)));
        congestion
    }

    /// Records that a stanza is added to the outbox `queue`, and slows the sender if necessary. Must be
    /// called for each stanza that is added while the outbox is over half full. `number` identifies the
    /// session or server link that owns the outbox.
    pub fn note_stanza(
        self: &Arc<Self>,
        (number, queue): (u64, Arc<impl OutboxLevel + 'static>),
        stanza: &Bytes,
    ) {
        // presence is small, and a user must not be slowed for coming online
        if StanzaClass::of(stanza).is_presence() {
            return;
        }
        let Some(sender) = self.sender(stanza) else { return };
        let free_bytes = queue.bytes_max().saturating_sub(queue.counted_bytes());
        let senders = self.watch_outbox(number, queue);
        if senders.count_bytes(sender.clone(), stanza.len(), free_bytes, Instant::now()) {
            let _order = self.notice_order.lock();
            // check again under the lock: the outbox might have drained and released its senders meanwhile
            if senders.is_waiting(&sender) {
                debug!(number, %sender, "an outbox is congested; slowing down a sender");
                self.notify_sender(sender, true);
            }
        }
    }

    /// Returns the client, server or component to slow down if `stanza` fills an outbox. For a carbon copy
    /// (XEP-0280), this is the sender of the original.
    ///
    /// Returns `None` for IQ responses and error messages, because a client does not choose to send
    /// them. An attacker could otherwise slow down a victim: the attacker sends many requests, and
    /// lets the victim's answers pile up in an outbox.
    fn sender(&self, stanza: &Bytes) -> Option<StanzaSource> {
        let stanza = Stanza::parse_bytes(stanza.clone()).ok()?;
        let is_answer = matches!(
            stanza.kind,
            Kind::Iq(IqType::Result | IqType::Error) | Kind::Message(MessageType::Error)
        );
        if is_answer {
            return None;
        }
        let from = match is_from_own_account(&stanza) {
            true => original_sender(&stanza)?,
            false => stanza.from?,
        };
        if !self.own_domains.contains(from.domain()) {
            return Some(StanzaSource::Domain(from.domain().into()));
        }
        from.resource()?;
        let entries = self.cluster.tables().sessions.find(from.bare_str());
        let entry = entries.iter().find(|entry| *entry.row.jid == *from.as_str())?;
        Some(StanzaSource::Session(SessionRef { owner: entry.owner, number: entry.number }))
    }

    /// Returns the record of the senders that are filling an over half-full outbox. The first call for an
    /// outbox starts a task that stops slowing these senders once the outbox has drained.
    fn watch_outbox(
        self: &Arc<Self>,
        number: u64,
        queue: Arc<impl OutboxLevel + 'static>,
    ) -> Arc<OutboxSenders> {
        match self.crowded_outboxes.entry(number) {
            Entry::Occupied(senders) => Arc::clone(senders.get()),
            Entry::Vacant(vacant) => {
                let senders = Arc::<OutboxSenders>::default();
                let (congestion, watched) = (Arc::clone(self), Arc::clone(&senders));
                spawn(async move {
                    congestion.monitor_outbox(&watched, &*queue).await;
                    // `note_stanza` may still be using `watched`, and must not slow another sender
                    watched.is_stalled.store(true, Ordering::Relaxed);
                    congestion.crowded_outboxes.remove(&number);
                    congestion.release_senders(&watched);
                });
                Arc::clone(&vacant.insert(senders))
            }
        }
    }

    async fn monitor_outbox(self: &Arc<Self>, senders: &OutboxSenders, queue: &impl OutboxLevel) {
        let (mut previous_bytes, mut last_progress) = (queue.counted_bytes(), Instant::now());
        while queue.is_half_full() {
            let is_stalled = last_progress.elapsed() >= STALL_TIME_MAX;
            if is_stalled != senders.is_stalled.swap(is_stalled, Ordering::Relaxed) && is_stalled {
                debug!("an outbox has stalled; its senders continue");
                self.release_senders(senders);
            }
            for sender in senders.take_due(Instant::now()) {
                self.notify_sender(sender, true);
            }
            sleep(if is_stalled { STALLED_LOOK_INTERVAL } else { LOOK_INTERVAL }).await;
            let bytes = queue.counted_bytes();
            if bytes < previous_bytes {
                last_progress = Instant::now();
            }
            previous_bytes = bytes;
        }
    }

    fn release_senders(&self, senders: &OutboxSenders) {
        let _order = self.notice_order.lock();
        for sender in senders.release() {
            // the sender stays slowed if it is also filling another outbox
            if !self.crowded_outboxes.iter().any(|other| other.is_waiting(&sender)) {
                self.notify_sender(sender, false);
            }
        }
    }

    fn notify_sender(&self, sender: StanzaSource, waits: bool) {
        match sender {
            StanzaSource::Session(SessionRef { owner, number }) => {
                let notice = SessionThrottleNotice { session: number, waits };
                match owner == self.cluster.me().id {
                    true => self.apply_notice(notice),
                    false => self.cluster.send_notice(SESSION_NOTICE, owner, &notice),
                }
            }
            StanzaSource::Domain(domain) => {
                let notice = DomainThrottleNotice { domain, waits };
                if self.apply_domain_notice(&notice) {
                    // the domain's streams may be on any node
                    for member in self.cluster.members().others() {
                        self.cluster.send_notice(DOMAIN_NOTICE, member.node.id, &notice);
                    }
                }
            }
        }
    }

    fn apply_notice(&self, SessionThrottleNotice { session, waits }: SessionThrottleNotice) {
        if !waits {
            return self.release_client(session);
        }
        let until = Instant::now() + WAIT_TIME_MAX;
        match self.throttled.entry(session) {
            Entry::Occupied(mut client) => client.get_mut().until = until,
            Entry::Vacant(vacant) => {
                vacant.insert(ThrottledClient { until, last_read: None });
                self.throttled_count.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Starts or stops slowing down this node's incoming streams from `domain`. The domain belongs
    /// to another server or to a component.
    ///
    /// Returns `true` if the call has started, extended or ended the slowing. The node where the notice
    /// originates must then send it to the other nodes.
    fn apply_domain_notice(
        &self,
        DomainThrottleNotice { domain, waits }: &DomainThrottleNotice,
    ) -> bool {
        match waits {
            true => self.throttled_domains.throttle(domain, WAIT_TIME_MAX, NOTICE_INTERVAL),
            false => self.throttled_domains.release(domain),
        }
    }

    /// Stops slowing a client. Also called when its session ends.
    pub(super) fn release_client(&self, session: SessionNumber) {
        if self.throttled_count.load(Ordering::Relaxed) > 0
            && self.throttled.remove(&session).is_some()
        {
            self.throttled_count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whether the server must delay reading from a client of this node. Even for a client that is
    /// slowed down, this returns `false` once per `READ_INTERVAL`, to allow a single read.
    pub fn must_wait(&self, session: SessionNumber) -> bool {
        if self.throttled_count.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let now = Instant::now();
        let Some(mut client) = self.throttled.get_mut(&session) else { return false };
        if client.until <= now {
            drop(client);
            self.release_client(session);
            return false;
        }
        let is_due = client.last_read.is_none_or(|read| now.duration_since(read) >= READ_INTERVAL);
        if is_due {
            client.last_read = Some(now);
        }
        !is_due
    }
}

/// Periodically removes expired entries from `throttled`. Normally [`Congestion::must_wait`] removes them,
/// but a late notice can add an entry for a session that has ended, and whose client is never read again.
async fn release_expired(congestion: Weak<Congestion>) {
    loop {
        aligned_sleep(WAIT_TIME_MAX).await;
        let Some(congestion) = congestion.upgrade() else { return };
        if congestion.throttled_count.load(Ordering::Relaxed) == 0 {
            continue;
        }
        let now = Instant::now();
        let expired = congestion.throttled.iter().filter(|client| client.until <= now);
        let expired: Vec<SessionNumber> = expired.map(|client| *client.key()).collect();
        expired.into_iter().for_each(|session| congestion.release_client(session));
    }
}

/// Whether `stanza` is a message from an account's bare JID to a session of the same account.
/// Carbon copies (XEP-0280) are addressed like this. The result is always `false` for a message
/// that a client sends, because its `from` is a full JID.
pub fn is_from_own_account(stanza: &Stanza) -> bool {
    let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else { return false };
    let is_to_session = to.resource().is_some() && from.resource().is_none();
    matches!(stanza.kind, Kind::Message(_)) && is_to_session && from.bare_str() == to.bare_str()
}

/// The sender of the message in a carbon copy. `None` if `copy` is no valid carbon copy.
fn original_sender(copy: &Stanza) -> Option<Jid> {
    let original = copy.inspect(|children| children.iter().find_map(CarbonOriginal::of)).ok()??;
    Jid::parse(&original.from).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use jabiru_cluster::node::NodeId;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::wire_format::check_postcard;

    #[test]
    fn throttle_notices_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("session_manager", "congestion");
        wire_format.check_encoding("topic", &[SESSION_NOTICE.topic()]);
        for (name, waits) in [("waits", true), ("goes on", false)] {
            let notice = SessionThrottleNotice { session: 300, waits };
            check_postcard(&mut wire_format, name, &notice);
        }
        wire_format.check_encoding("topic of domains", &[DOMAIN_NOTICE.topic()]);
        for (name, waits) in [("a domain waits", true), ("a domain goes on", false)] {
            let notice = DomainThrottleNotice { domain: "example.org".into(), waits };
            check_postcard(&mut wire_format, name, &notice);
        }
        wire_format.finish();
    }

    #[test]
    fn sender_that_fills_an_outbox_must_wait() {
        let source =
            |number| StanzaSource::Session(SessionRef { owner: NodeId::new(1, 0), number });
        let (senders, begin) = (OutboxSenders::default(), Instant::now());
        let count = |number, bytes, free_bytes, now| {
            senders.count_bytes(source(number), bytes, free_bytes, now)
        };
        assert!(!count(1, 90_000, 400_000, begin));
        assert!(count(1, 20_000, 380_000, begin), "a fourth of the free space is filled");
        assert!(!count(1, 20_000, 360_000, begin), "already notified");
        assert!(!count(2, 200, 100_000, begin), "a short message of another sender");
        assert!(
            count(1, 200, 100_000, begin + NOTICE_INTERVAL),
            "notified again after the interval"
        );
        assert!(!count(2, 200, 0, begin), "even without free space");
        assert!(count(2, FREE_BYTES, 0, begin), "more than a sender may always send");
        assert_eq!(senders.take_due(begin + NOTICE_INTERVAL), [source(2)], "notified again");
        assert!(senders.is_waiting(&source(1)) && !senders.is_waiting(&source(3)));
        let waiting: HashSet<StanzaSource> = senders.release().into_iter().collect();
        assert_eq!(waiting, HashSet::from([source(1), source(2)]));
        assert!(senders.release().is_empty() && !senders.is_waiting(&source(1)));
    }
}
