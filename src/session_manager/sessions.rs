//! The sessions of this node, and access to the session table. That table is shared by all nodes,
//! and has one row for each session in the cluster.
//!
//! `delivery` decides which sessions get a message. `conflict` decides which of two sessions with
//! the same full JID stays.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_accounts::accounts::AccountStore;
use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::{EphemeralRow, RowChange, SessionRow};
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_net::outbox::{Outbox, OutboxItem, OutboxLevel};
use jabiru_store::DurableTables;
use jabiru_util::metrics;
use jabiru_util::unix_time::now_millis;
use jabiru_util::{debug, info};
use jabiru_xmpp::error::{StanzaCondition, StanzaError, StreamError};
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use parking_lot::Mutex;
use rand::RngExt;
use smallvec::{SmallVec, smallvec};

use crate::config::{Config, ConflictPolicy};
use crate::conflict;
use crate::congestion::Congestion;
use crate::copy::ended_copies::EndedCopies;
use crate::dedup::{DedupId, ExtraIds};
use crate::delivery_token::DeliveryToken;
use crate::pep_interests::{PepInterests, PepNodeNames};
use crate::server_events::ServerEvents;
use crate::session::{
    BoundSession, CARBONS, CONTINUED, DISCONNECTED, RESUMABLE, SessionNumber, SessionRef,
    SessionWriteError, SessionWriteOutcome,
};
use crate::session_description::SessionDescription;
use crate::session_handover::SessionHandover;
use crate::stream_life::{Since, StreamEvent};
use crate::stream_orders::{StreamOrder, StreamOrders};

/// Number of random bits in a resource that the server generates. This is enough to make collisions
/// practically impossible.
const RESOURCE_BITS: u32 = 96;

/// Number of low bits of a bind stamp that are a counter. The high bits are the time of binding, in
/// milliseconds since 1970. The counter orders the sessions that were bound in the same millisecond.
const STAMP_COUNTER_BITS: u32 = 16;

/// A new bind stamp exceeds all known stamps of the account by at least this much. An adopted session gets
/// the lost session's stamp plus 1, so it cannot replace a session that was bound meanwhile.
pub const STAMP_STEP: u64 = 16;

/// Adopted sessions that want the events of the same PEP nodes share one set of node names in memory. The
/// cache of these sets is cleared when it has this many sets. This is an unmeasured default, far above the
/// number of client programs in use.
const SHARED_INTERESTS_MAX: usize = 256;

/// Minimum time for which a node remembers that a session of another node was replaced. It is longer than a
/// handover takes, plus the time until the loss of a node is known.
const REPLACED_MEMORY_TIME: Duration = Duration::from_secs(30);

/// The resumable sessions, with their bind stamps, for which this node has seen a later session with the same
/// full JID.
#[derive(Debug)]
struct ReplacedSessions {
    since: Instant,
    recent: HashSet<(SessionRef, u64)>,
    older: HashSet<(SessionRef, u64)>,
}

impl ReplacedSessions {
    fn key(entry: &TableEntry<SessionRow>) -> (SessionRef, u64) {
        (SessionRef { owner: entry.owner, number: entry.number }, entry.row.bound)
    }

    fn insert(&mut self, entry: &TableEntry<SessionRow>) {
        if self.since.elapsed() > REPLACED_MEMORY_TIME {
            (self.since, self.older) = (Instant::now(), std::mem::take(&mut self.recent));
        }
        self.recent.insert(Self::key(entry));
    }

    fn contains(&self, entry: &TableEntry<SessionRow>) -> bool {
        [&self.recent, &self.older].iter().any(|all| all.contains(&Self::key(entry)))
    }
}

/// Tells a node that a push notification was sent to the client of this session.
pub const PUSH_SENT: Service<SessionNumber, ()> =
    Service::new(124, "push for a sleeping session", Codec::POSTCARD, Codec::POSTCARD);

/// The session rows of one account, each with the node and the number of its session.
pub type SessionEntries = SmallVec<[TableEntry<SessionRow>; 2]>;

/// Lets an extension send its own data to a backup node just before the stanzas of a session go there. The
/// push extension uses this to send its count of the messages that wait for each client.
pub trait AheadOfCopies: Debug + Send + Sync {
    /// Sends the pending changes of the state. Called just before each batch goes to a backup node.
    fn send_ahead(&self, cluster: &Arc<Cluster>);
}

/// The sessions of this node.
#[derive(Debug)]
pub struct SessionRegistry {
    cluster: Arc<Cluster>,
    durable: Arc<DurableTables>,
    accounts: Arc<AccountStore>,
    /// Where all layers report what happens to accounts, their sessions and their messages.
    pub events: ServerEvents,
    local: DashMap<SessionNumber, Arc<BoundSession>, DefaultHashBuilder>,
    /// Sessions that have left `local`, but still forward stanzas to a successor on another node. Their
    /// copies are kept current.
    handing_over: Mutex<BTreeMap<SessionNumber, Arc<BoundSession>>>,
    next: AtomicU64,
    config: Config,
    /// The queue of contests, moves and adoptions of streams that `c2s` has to carry out.
    pub orders: StreamOrders,
    /// The copies of ended sessions, which stay on the backup nodes until their messages are safe.
    pub ended_copies: Arc<EndedCopies>,
    /// The push extension's hook that runs before each batch goes to a backup node.
    pub ahead_of_copies: OnceLock<Arc<dyn AheadOfCopies>>,
    /// Whether a round of catching up is due or running, because sessions might have missed stanzas.
    pub is_catching_up: AtomicBool,
    extra_ids: Arc<ExtraIds>,
    shared_interests: Mutex<HashSet<PepNodeNames>>,
    replaced: Mutex<ReplacedSessions>,
    /// Flow control: slows the clients that send faster than their recipients read.
    pub congestion: Arc<Congestion>,
    sessions_bound: ::metrics::Counter,
    stanzas_out: ::metrics::Counter,
}

impl SessionRegistry {
    /// Creates a registry without sessions.
    pub fn new(
        durable: Arc<DurableTables>,
        accounts: Arc<AccountStore>,
        congestion: Arc<Congestion>,
        config: Config,
    ) -> Self {
        Self {
            congestion,
            cluster: Arc::clone(durable.cluster()),
            durable,
            accounts,
            events: ServerEvents::default(),
            local: DashMap::default(),
            handing_over: Mutex::default(),
            ahead_of_copies: OnceLock::new(),
            next: AtomicU64::new(1),
            config,
            orders: StreamOrders::default(),
            ended_copies: Arc::default(),
            is_catching_up: AtomicBool::new(false),
            extra_ids: Arc::default(),
            shared_interests: Mutex::default(),
            replaced: Mutex::new(ReplacedSessions {
                since: Instant::now(),
                recent: HashSet::new(),
                older: HashSet::new(),
            }),
            sessions_bound: ::metrics::counter!(metrics::SESSIONS_BOUND),
            stanzas_out: ::metrics::counter!(metrics::STANZAS_OUT),
        }
    }

    /// Binds a resource (RFC 6120 §7) and returns the new session. If `resource` is `None`, the
    /// server generates one.
    ///
    /// When this function returns, the session is in the session table, and any older session with
    /// the same full JID on this node has been told to end. Other nodes end such sessions when they
    /// learn of the new one.
    ///
    /// # Errors
    /// Returns `bad-request` if the resource is invalid. Returns `conflict` if another session has
    /// the same full JID and the configuration forbids replacing that session.
    pub fn bind(
        &self,
        account: &BareJid,
        resource: Option<&str>,
        address: SocketAddr,
        outbox: Arc<Outbox<DeliveryToken>>,
    ) -> Result<Arc<BoundSession>, StanzaError> {
        let jid = self.choose_jid(account, resource)?;
        let bound = self.next_bind_stamp(account);
        let session = self.create(jid, (None, 0, bound), address, outbox);
        self.publish(&session);
        self.sessions_bound.increment(1);
        info!(jid = %session.jid, session = session.number, %address, "session bound");
        Ok(session)
    }

    /// Creates the successor of a session whose client resumes its stream (XEP-0198). `handover` is the old
    /// session's state, and `bound` is the successor's bind stamp. Other nodes do not see the successor until
    /// [`Self::publish`] is called.
    pub fn resume(
        &self,
        handover: SessionHandover,
        bound: u64,
        address: SocketAddr,
        outbox: Arc<Outbox<DeliveryToken>>,
    ) -> Arc<BoundSession> {
        let row_state = (handover.priority, handover.flags | RESUMABLE | CONTINUED, bound);
        let session = self.create(handover.jid.clone(), row_state, address, outbox);
        handover.apply_to(&session);
        session
    }

    /// Copies the list of PEP nodes whose events the client wants from `description` to the new `session`.
    pub fn restore_interests(&self, session: &BoundSession, description: &SessionDescription) {
        let (caps_hash, nodes) = &description.interests;
        // skip an empty list: the client might not have answered the query for its capabilities yet
        if nodes.is_empty() {
            return;
        }
        let mut nodes = PepNodeNames::new(nodes.iter().cloned().collect());
        {
            let mut shared = self.shared_interests.lock();
            if shared.len() >= SHARED_INTERESTS_MAX {
                shared.clear();
            }
            nodes = shared.get(&nodes).cloned().unwrap_or(nodes);
            shared.insert(Arc::clone(&nodes));
        }
        *session.pep_interests() = PepInterests { caps_hash: caps_hash.clone(), nodes };
    }

    /// Sets whether a round of catching up might come. While that is so, sessions remember more deduplication
    /// ids, because the round might offer them messages that they already have.
    pub fn remember_more_ids(&self, is_needed: bool) {
        self.extra_ids.share(is_needed.then(|| self.count()));
    }

    /// Whether nodes are or were apart, so that a round of catching up might come.
    pub fn may_have_to_catch_up(&self) -> bool {
        self.extra_ids.are_needed()
    }

    /// Gives a session a new bind stamp, and sends its row to all nodes. The stamp makes it the latest
    /// session of its full JID, and is greater than `after`.
    pub fn renew(&self, session: &BoundSession, after: u64) {
        let bound = self.next_bind_stamp(&session.jid.bare()).max(after.saturating_add(1));
        session.change(|row| (row.bound, row.flags) = (bound, row.flags | CONTINUED));
        self.publish(session);
    }

    /// Makes sure that `session` has a higher bind stamp than `predecessor`, so that all nodes take `session`
    /// for the later one. Call this before `publish` sends the row to them.
    pub fn stamp_after(&self, session: &BoundSession, predecessor: SessionRef) {
        for TableEntry { owner, number, row } in self.of(session.jid.as_jid().bare_str()) {
            if (SessionRef { owner, number }) == predecessor && row.bound >= session.row().bound {
                session.change(|own| own.bound = row.bound.saturating_add(STAMP_STEP));
            }
        }
    }

    /// Whether a later session has replaced the session `entry`, and has then ended. If so, the client is
    /// gone, although the row of `entry` still exists.
    pub fn has_outlived_successor(&self, entry: &TableEntry<SessionRow>) -> bool {
        let account = entry.row.jid.split('/').next().unwrap_or_default();
        let is_later = |other: &TableEntry<SessionRow>| {
            other.row.jid == entry.row.jid && other.row.bound > entry.row.bound
        };
        let was_replaced = self.replaced.lock().contains(entry);
        was_replaced && !self.of(account).iter().any(is_later)
    }

    /// Closes a session that a later one with its full JID has replaced.
    pub fn close_replaced(&self, session: &BoundSession) {
        self.close(session, &conflict::SessionCloseReason::Replaced.stream_error());
    }

    /// Call this after sending a push notification to a client. Its disconnected session then waits only for
    /// another `resume_time_max`, instead of `resume_time_with_push_max`.
    pub fn note_push(&self, account: &BareJid, resource: &str) {
        for entry in self.of(account.as_str()) {
            let is_client = entry.row.jid.split_once('/').is_some_and(|(_, own)| own == resource);
            if is_client && entry.row.flags & DISCONNECTED != 0 {
                self.cluster.send_notice(PUSH_SENT, entry.owner, &entry.number);
            }
        }
    }

    /// Handles [`PUSH_SENT`].
    pub fn note_push_here(&self, number: SessionNumber) {
        if let Some(session) = self.local(number) {
            session.stream.apply(StreamEvent::Push(Since::now()));
        }
    }

    /// Adds a session to the session table. Each node then ends its older sessions with the same full JID.
    pub fn publish(&self, session: &BoundSession) {
        if self.local.contains_key(&session.number) {
            self.cluster.put_row(session.number, EphemeralRow::Session(session.row()));
            self.close_conflicting(&session.jid.bare());
        }
    }

    fn create(
        &self,
        jid: FullJid,
        (priority, flags, bound): (Option<i8>, u8, u64),
        address: SocketAddr,
        outbox: Arc<Outbox<DeliveryToken>>,
    ) -> Arc<BoundSession> {
        let row = SessionRow { jid: jid.as_str().into(), priority, flags, bound };
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let incarnation = self.accounts.incarnation(&jid.bare()).unwrap_or_default();
        let mut session = BoundSession::new(number, jid, address, incarnation, outbox, row);
        session.durable = Some(Arc::clone(&self.durable));
        session.dedup_window().extra = Some(Arc::clone(&self.extra_ids));
        let session = Arc::new(session);
        self.local.insert(number, Arc::clone(&session));
        session
    }

    /// Removes the session from the session table, but leaves its outbox open. The caller must close the
    /// outbox later, and route the remaining stanzas again.
    pub fn release(&self, session: &BoundSession) {
        if let Some((number, released)) = self.local.remove(&session.number) {
            self.congestion.release_client(session.number);
            if !session.stream.is_handed_over() {
                session.keep_copy(&self.ended_copies);
            }
            if session.stream.keeps_row() {
                self.handing_over.lock().insert(number, released);
            } else {
                self.cluster.remove_row(number);
            }
            session.stream.apply(StreamEvent::Release);
            // Stop waiting for a predecessor's stanzas, and stop updating the copy. A session that was handed
            // over goes on with both until its handover ends.
            if !session.stream.is_handed_over() {
                session.stream.apply(StreamEvent::EndInheritance);
                session.stream.end_mirror();
            }
            info!(jid = %session.jid, session = session.number, "session released");
        }
    }

    /// Forgets a predecessor whose handover has ended, and deletes its copy.
    pub fn end_handover(&self, session: &BoundSession) {
        session.stream.end_mirror();
        self.handing_over.lock().remove(&session.number);
    }

    /// Like [`Self::local`], and also finds an ended session that still forwards stanzas to its successor.
    pub(super) fn local_or_handing_over(&self, number: SessionNumber) -> Option<Arc<BoundSession>> {
        self.local(number).or_else(|| self.handing_over.lock().get(&number).cloned())
    }

    /// All sessions that [`Self::local_or_handing_over`] finds.
    pub(super) fn all_local_or_handing_over(&self) -> Vec<Arc<BoundSession>> {
        let mut sessions = self.all_local();
        sessions.extend(self.handing_over.lock().values().cloned());
        sessions
    }

    /// Sets the session's priority in the session table. `None` means that the session is not available.
    pub fn set_priority(&self, session: &BoundSession, priority: Option<i8>) {
        let row = session.change(|row| row.priority = priority);
        if self.local.contains_key(&session.number) {
            self.cluster.put_row(session.number, EphemeralRow::Session(row));
        }
    }

    /// Sets a flag of the session's row, such as `CARBONS`, or clears it if `is_on` is `false`.
    pub fn set_flag(&self, session: &BoundSession, flag: u8, is_on: bool) {
        let before = session.row().flags;
        let row = session.change(|row| match is_on {
            true => row.flags |= flag,
            false => row.flags &= !flag,
        });
        if row.flags != before && self.local.contains_key(&session.number) {
            self.cluster.put_row(session.number, EphemeralRow::Session(row));
        }
    }

    /// The sessions of an account on this node.
    pub fn local_sessions(&self, account: &BareJid) -> SmallVec<[Arc<BoundSession>; 2]> {
        let numbers = self.cluster.tables().sessions.numbers_of(self.me(), account.as_str());
        numbers.into_iter().filter_map(|number| self.local(number)).collect()
    }

    /// All sessions of this node.
    pub fn all_local(&self) -> Vec<Arc<BoundSession>> {
        self.local.iter().map(|entry| Arc::clone(entry.value())).collect()
    }

    /// The sessions of an account on all nodes, the latest first. Of several sessions with the same
    /// full JID, only the latest is returned, because the others are about to end. Resumable
    /// sessions of a lost node are included until it is known whether they were adopted.
    pub fn of(&self, account: &str) -> SessionEntries {
        self.latest_and_hidden(account).0
    }

    /// Returns the sessions of [`Self::of`], and the older sessions with the same full JIDs, which are
    /// "hidden". The hidden sessions are sorted earliest first.
    fn latest_and_hidden(&self, account: &str) -> (SessionEntries, Vec<TableEntry<SessionRow>>) {
        let mut entries = self.cluster.tables().sessions.find_reachable(account);
        let mut hidden = Vec::new();
        if entries.len() < 2 {
            return (entries, hidden);
        }
        conflict::sort_latest_first(&mut entries);
        for index in (1..entries.len()).rev() {
            if entries[..index].iter().any(|later| later.row.jid == entries[index].row.jid) {
                hidden.push(entries.remove(index));
            }
        }
        (entries, hidden)
    }

    /// Returns the sessions among which the recipients of a stanza are chosen. Usually these are the sessions
    /// of [`Self::of`]. But a stream can have several sessions, and the client might still use an earlier
    /// one. So the latest session gets the highest priority of them all, and carbons if any of them has
    /// carbons.
    ///
    /// If the latest session was adopted and not resumed, another session takes its place in two cases:
    /// - The original is on a live node, and differs in priority or carbons flag: the original is returned.
    /// - The adopting node is lost, and this node has a session of the stream: that session is returned.
    pub fn candidates(&self, account: &str) -> SessionEntries {
        let (mut entries, hidden) = self.latest_and_hidden(account);
        for entry in &mut entries {
            let of_members =
                hidden.iter().filter(|earlier| self.cluster.members().contains(earlier.owner));
            if let Some(original) = changed_original(&entry.row, of_members.clone()) {
                *entry = original.clone();
            } else if entry.row.flags & CONTINUED != 0
                && !self.cluster.members().contains(entry.owner)
                && let Ok(jid) = Jid::parse(&entry.row.jid)
                && let Some(served) = self.recipients(&jid, false).pop()
            {
                *entry = served;
            } else if entry.row.flags & CONTINUED != 0 {
                // until the contest is decided, the client might be using an earlier session of this JID
                for earlier in of_members.filter(|earlier| earlier.row.jid == entry.row.jid) {
                    entry.row.flags |= earlier.row.flags & CARBONS;
                    entry.row.priority = entry.row.priority.max(earlier.row.priority);
                }
            }
        }
        entries
    }

    /// The sessions that get a stanza for the full JID `jid`. Use this for a stanza that would not be routed
    /// again if the session's node were lost.
    ///
    /// Usually this is only the latest session. But a stream can have one session here and a later one on
    /// another node, and that node might be lost before the merge. A message then goes to both sessions, and
    /// the merge drops the duplicate. Other stanzas go only to the session that the client has used last.
    /// That is the later session, unless it was adopted and not resumed.
    pub fn recipients(&self, jid: &Jid, is_message: bool) -> SessionEntries {
        let mut entries = self.cluster.tables().sessions.find_reachable(jid.bare_str());
        entries.retain(|entry| *entry.row.jid == *jid.as_str());
        if entries.len() < 2 {
            return entries;
        }
        conflict::sort_latest_first(&mut entries);
        let latest = entries.remove(0);
        let is_continued = latest.owner != self.me() && latest.row.flags & CONTINUED != 0;
        let unmerged = entries.into_iter().find(|entry| {
            is_continued
                && entry.owner == self.me()
                && self.local(entry.number).is_some_and(|session| !session.stream.is_handed_over())
        });
        match unmerged {
            Some(own) if is_message => smallvec![own, latest],
            Some(own) if latest.row.bound.abs_diff(own.row.bound) < STAMP_STEP => smallvec![own],
            _ => smallvec![latest],
        }
    }

    /// The row of the session that has taken over the full JID of `session`, on any node.
    pub fn successor_of(&self, session: &BoundSession) -> Option<SessionRow> {
        let own = session.row();
        let is_later = |entry: &TableEntry<SessionRow>| {
            (entry.row.bound, entry.owner, entry.number) > (own.bound, self.me(), session.number)
        };
        let mut entries = self.of(session.jid.as_jid().bare_str()).into_iter();
        entries.find(|entry| entry.row.jid == own.jid && is_later(entry)).map(|entry| entry.row)
    }

    /// Whether the account of `jid` has a session with this flag on any node, apart from the
    /// session `jid` itself. Faster than [`Self::of`], because no row is copied.
    pub fn has_other_with_flag(&self, jid: &Jid, flag: u8) -> bool {
        let sessions = &self.cluster.tables().sessions;
        sessions.has_other_with_flag(jid.bare_str(), flag, jid.as_str())
    }

    /// Queues a stanza for the session `number` of this node. If the session has already received a
    /// message with the same `dedup_id`, the stanza is dropped as a duplicate.
    ///
    /// # Errors
    /// [`SessionWriteError`], with the stanzas that the caller must route again.
    pub fn write(
        &self,
        number: SessionNumber,
        bytes: Bytes,
        token: DeliveryToken,
        dedup_id: Option<DedupId>,
    ) -> Result<SessionWriteOutcome, SessionWriteError> {
        let Some(session) = self.local(number) else {
            return Err(SessionWriteError::SessionEnded(OutboxItem::new(bytes, token)));
        };
        self.write_to(&session, OutboxItem::new(bytes, token), dedup_id)
    }

    /// Like [`Self::write`], for a caller that already has the session.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn write_to(
        &self,
        session: &BoundSession,
        item: OutboxItem<DeliveryToken>,
        dedup_id: Option<DedupId>,
    ) -> Result<SessionWriteOutcome, SessionWriteError> {
        let outbox = session.outbox();
        // do not slow those who send to a disconnected client: its outbox can stay half full for hours
        if outbox.is_half_full() && !session.is_asleep() {
            self.congestion.note_stanza((session.number, Arc::clone(outbox)), &item.bytes);
        }
        let result = session.write(item, dedup_id);
        match &result {
            Ok(SessionWriteOutcome::Duplicate) => {
                debug!(session = session.number, "duplicate message suppressed");
            }
            Ok(_) => self.stanzas_out.increment(1),
            Err(SessionWriteError::Overflow(_)) => self.release(session),
            Err(SessionWriteError::SessionEnded(_)) => {}
        }
        result
    }

    /// Closes the sessions of an account on this node, or only the one with this `resource`.
    /// Returns how many were closed.
    pub fn end(&self, account: &BareJid, resource: Option<&str>, error: &StreamError) -> usize {
        let mut sessions = self.local_sessions(account);
        sessions.retain(|session| resource.is_none_or(|wanted| session.jid.resource() == wanted));
        sessions.iter().for_each(|session| self.close(session, error));
        sessions.len()
    }

    /// Returns up to `sessions_max` sessions of this node for which `is_wanted` is true, in any order.
    pub fn some_local(
        &self,
        sessions_max: usize,
        is_wanted: impl Fn(&BoundSession) -> bool,
    ) -> Vec<Arc<BoundSession>> {
        let wanted = self.local.iter().filter(|entry| is_wanted(entry.value()));
        wanted.take(sessions_max).map(|entry| Arc::clone(entry.value())).collect()
    }

    /// Removes a session from the session table, and sends its client `error`, a stream error that asks it to
    /// reconnect to another node. Queued stanzas are still written, and the client's last stanzas are still
    /// handled (RFC 6120 §4.4).
    pub fn move_away(&self, session: &BoundSession, error: &StreamError) {
        self.release(session);
        session.stream.apply(StreamEvent::Redirect);
        session.end(error);
    }

    /// Number of sessions on this node.
    pub fn count(&self) -> usize {
        self.local.len()
    }

    /// Calls [`Self::close_conflicting`] for each account that has a session of another node in `changes`.
    pub fn check_changes(&self, changes: &[RowChange]) {
        for change in changes {
            if let Some(EphemeralRow::Session(row)) = &change.new
                && change.owner != self.me()
                && let Ok(jid) = FullJid::parse(&row.jid)
            {
                if change.old.is_none() && row.flags & CONTINUED != 0 {
                    self.note_predecessors(jid.as_jid().bare_str(), row);
                }
                self.close_conflicting(&jid.bare());
            }
        }
    }

    /// A client has resumed in `successor`: records that its earlier sessions are replaced.
    /// `close_conflicting` records that too, but only if the successor's row is still in the session table.
    fn note_predecessors(&self, account: &str, successor: &SessionRow) {
        for entry in self.cluster.tables().sessions.find_reachable(account) {
            if entry.row.jid == successor.jid
                && entry.row.bound.saturating_add(STAMP_STEP) <= successor.bound
            {
                self.replaced.lock().insert(&entry);
            }
        }
    }

    /// Calls [`Self::close_conflicting`] for each account with a session on this node. Needed when this node
    /// reconnects to other nodes, because they may have sessions with the same full JIDs.
    pub fn close_all_conflicting(&self) {
        let accounts: Vec<_> = self.local.iter().map(|entry| entry.jid.bare()).collect();
        accounts.iter().for_each(|account| self.close_conflicting(account));
    }

    /// Closes a session of the account on this node if a newer session has the same full JID. Also closes the
    /// oldest ones if the account has more than `sessions_per_user_max`.
    pub fn close_conflicting(&self, account: &BareJid) {
        let mut entries = self.cluster.tables().sessions.find(account.as_str());
        conflict::sort_latest_first(&mut entries);
        for to_close in conflict::sessions_to_close(&entries, self.config.sessions_per_user_max) {
            if to_close.entry.owner != self.me() {
                if to_close.entry.row.flags & RESUMABLE != 0
                    && to_close.reason == conflict::SessionCloseReason::Replaced
                {
                    self.replaced.lock().insert(to_close.entry);
                }
                continue;
            }
            let Some(session) = self.local(to_close.entry.number) else { continue };
            let may_be_continued = session.mirror().is_some() && !session.stream.is_handed_over();
            let latest = entries.iter().find(|entry| entry.row.jid == to_close.entry.row.jid);
            if let Some(rival) = latest
                && to_close.reason == conflict::SessionCloseReason::Replaced
                && may_be_continued
                && rival.row.flags & CONTINUED != 0
                && rival.owner != self.me()
            {
                if session.stream.apply(StreamEvent::Contest) {
                    // Record that `rival` has replaced an adopted `session`. The row of `rival` might have
                    // arrived before the adoption, when there was no session to record. If the bind stamps
                    // are equal, `rival` is only a second adoption. Record nothing then:
                    // `has_outlived_successor` would find no later row, and conclude that the client is gone.
                    if session.stream.adoption().is_some()
                        && rival.row.bound > to_close.entry.row.bound
                    {
                        self.replaced.lock().insert(to_close.entry);
                    }
                    let rival = SessionRef { owner: rival.owner, number: rival.number };
                    self.orders.send(StreamOrder::Contest(session, rival));
                }
                continue;
            }
            debug!(jid = %session.jid, session = session.number, "closing a replaced or surplus session");
            self.close(&session, &to_close.reason.stream_error());
        }
    }

    /// Removes a session from the table and ends its stream. Stanzas that are queued for the client
    /// are still written.
    fn close(&self, session: &BoundSession, error: &StreamError) {
        self.release(session);
        session.dismiss(error);
    }

    /// The session of this node with this number. `None` if it has ended.
    pub fn local(&self, number: SessionNumber) -> Option<Arc<BoundSession>> {
        self.local.get(&number).map(|session| Arc::clone(&session))
    }

    fn me(&self) -> NodeId {
        self.cluster.me().id
    }

    /// The full JID for a new session. The server generates the resource if the client requests none, or if
    /// the requested one is taken and the configuration says [`ConflictPolicy::Rename`].
    fn choose_jid(
        &self,
        account: &BareJid,
        resource: Option<&str>,
    ) -> Result<FullJid, StanzaError> {
        let Some(resource) = resource else { return Ok(random_resource(account)) };
        let jid = account.with_resource(resource).map_err(|_| StanzaCondition::BadRequest)?;
        // a disconnected session does not occupy its resource, or its own client would be locked out for days
        let is_holder = |entry: &TableEntry<SessionRow>| {
            *entry.row.jid == *jid.as_str() && entry.row.flags & DISCONNECTED == 0
        };
        let is_taken = || self.of(account.as_str()).iter().any(is_holder);
        match self.config.conflict {
            ConflictPolicy::Replace => Ok(jid),
            ConflictPolicy::Refuse if is_taken() => Err(StanzaCondition::Conflict.into()),
            ConflictPolicy::Rename if is_taken() => Ok(random_resource(account)),
            ConflictPolicy::Refuse | ConflictPolicy::Rename => Ok(jid),
        }
    }

    /// The bind stamp for a new session. It exceeds the stamps of all known sessions of the account, even if
    /// the clocks of the nodes differ.
    pub fn next_bind_stamp(&self, account: &BareJid) -> u64 {
        let now = now_millis() << STAMP_COUNTER_BITS;
        let entries = self.cluster.tables().sessions.find_reachable(account.as_str());
        let latest = entries.iter().map(|entry| entry.row.bound).max().unwrap_or(0);
        now.max(latest.saturating_add(STAMP_STEP))
    }
}

/// Converts a bind stamp to the time of binding, in milliseconds since 1970. The result can be later than the
/// real time, because each new stamp exceeds the account's earlier stamps, even those from a fast clock.
pub fn bound_at(stamp: u64) -> u64 {
    stamp >> STAMP_COUNTER_BITS
}

/// If `later` was adopted and not resumed, looks for its original in `hidden` (earliest first). Returns the
/// original only if the client has changed its priority or carbons flag there since the copy was made. The
/// old values in `later` must then not decide who gets a message: if they exclude `later`, neither session
/// gets the message, and the merge cannot make up for that.
fn changed_original<'a>(
    later: &SessionRow,
    mut hidden: impl Iterator<Item = &'a TableEntry<SessionRow>>,
) -> Option<&'a TableEntry<SessionRow>> {
    // the earliest matching session is the original; any later one was adopted, like `later` itself
    let original = hidden.find(|earlier| {
        later.jid == earlier.row.jid
            && later.flags & CONTINUED != 0
            && later.bound.abs_diff(earlier.row.bound) < STAMP_STEP
    })?;
    let row = &original.row;
    (later.priority != row.priority || (later.flags ^ row.flags) & CARBONS != 0).then_some(original)
}

fn random_resource(account: &BareJid) -> FullJid {
    let random = rand::rng().random::<u128>() >> (u128::BITS - RESOURCE_BITS);
    account.with_resource(&format!("{random:024x}")).expect("24 hexadecimal digits are a resource")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_adoption_is_not_taken_for_the_original_of_another_one() {
        let entry = |number, flags, bound| TableEntry {
            owner: NodeId::new(1, 0),
            number,
            row: SessionRow { jid: "juliet@im/phone".into(), priority: Some(0), flags, bound },
        };
        let original = entry(1, CARBONS, 5);
        let (outdated, current) = (entry(2, CONTINUED, 6), entry(3, CONTINUED | CARBONS, 6));
        let chosen = changed_original(&outdated.row, [&original, &current].into_iter());
        assert_eq!(chosen, Some(&original));
        assert_eq!(changed_original(&current.row, [&original, &outdated].into_iter()), None);
    }
}
