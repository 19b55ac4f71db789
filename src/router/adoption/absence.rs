//! Handles the return of a node that was taken for lost, after it was frozen or cut off.
//!
//! Each other node sends the returning node a report, which lists its sessions that were adopted. The
//! returning node holds back new stanzas until it has all reports. A listed session also waits for the merge
//! with the adopted session of its stream (`c2s/stream_contest`).
//!
//! `catch_up` brings the sessions the rest of what they have missed, from stored data. Events and some
//! messages of rooms may not be stored, so the other nodes keep these in a backlog for the absent node.
//!
//! A session that moved to another node could miss its report. So a session stays on its node while a report
//! is due, and otherwise moves only to a node that counts the same nodes as absent.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::{RowChange, SessionRow};
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::{NodeId, NodeName};
use jabiru_cluster::services::{BarrierRound, CallError, Codec, Service};
use jabiru_session_manager::archive_order;
use jabiru_session_manager::delay_stamp::stamped_event;
use jabiru_session_manager::session::{BoundSession, GapHold, SessionNumber};
use jabiru_session_manager::session_backups::SessionBackups;
use jabiru_session_manager::stream_life::StreamEvent;
use jabiru_session_manager::written_stanza::is_answer_or_push;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::supervision::{for_each_caught, spawn};
use jabiru_util::task::TaskSet;
use jabiru_util::{info, warn};
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OnceCell, watch};
use tokio::time::{sleep, timeout};

use super::logouts::Logouts;
use crate::RouterRef;
use crate::absence_report::MissedReport;
use crate::domain_service::ReturnedEnvelope;
use crate::envelope::EnvelopeCommand;
use crate::extension::Modules;

/// Tells a node that is back that this node had given it up, and which of its sessions were adopted.
const MISSED: Service<MissedReport, ()> =
    Service::new(131, "what the sessions of a node have missed", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(10))
        .repeatable();

/// Pause before a `MissedReport` is sent again to a member that cannot be reached yet. Also the pause between
/// two checks for other sessions with the same address.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// For how long this node keeps the events that an absent node's sessions miss. Unmeasured default.
const RECORD_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// Maximum size of the events that are kept for an absent node. Further ones are dropped. Unmeasured default.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

/// Maximum number of absent nodes that are remembered, which equals the maximum size of a cluster. The node
/// with the lowest id is forgotten first.
const ABSENCES_MAX: usize = 256;

/// Maximum size of [`Absences::waiting_clients`]. A client that does not fit is not known to wait for
/// answers, so a room may drop the requests that it had sent before this node froze. An unmeasured default.
const WAITING_CLIENTS_MAX: usize = 1_024;

/// How long a session waits for its merge. A merge takes a few round trips. This is an
/// unmeasured default, below the time for which a client waits for `<resumed/>`.
const MERGE_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Absence {
    since: Instant,
    name: Option<NodeName>,
    adopted: BTreeSet<SessionNumber>,
    logouts: Logouts,
    /// Envelopes that the node gets when it is back. `None` after [`RECORD_TIME_MAX`].
    backlog: Option<Vec<Bytes>>,
    backlog_bytes: usize,
}

/// What this node knows of absent nodes, and of the times in which other nodes took it for lost.
#[derive(Debug)]
pub struct Absences {
    router: RouterRef,
    modules: Arc<Modules>,
    backups: Arc<SessionBackups>,
    by_node: RwLock<HashMap<NodeId, Absence>>,
    /// The members at the latest call of [`Self::members_changed`].
    members: RwLock<Arc<ClusterMembers>>,
    /// Number of pending waits for a `MissedReport`, which a node sends if it had given this node up.
    unreported_count: watch::Sender<usize>,
    /// After each `MissedReport`, this node runs a barrier to wait for the reports of all other nodes. This
    /// map has the unfinished barriers (`None` if not yet begun). The key is `report_count` at their start.
    returns: Mutex<BTreeMap<usize, Option<BarrierRound>>>,
    /// How often other nodes have reported that they had given this node up.
    report_count: AtomicUsize,
    /// When each node last reported that it had given this node up. Kept for [`RECORD_TIME_MAX`].
    reported_at: Mutex<HashMap<NodeId, Instant>>,
    /// Clients that have moved to another node with unanswered IQs. Each `MissedReport` clears this set.
    waiting_clients: Mutex<BTreeSet<Jid>>,
    /// This node's sessions, with their bind stamps, whose clients have reportedly logged out elsewhere.
    logged_out: Mutex<BTreeMap<SessionNumber, u64>>,
    backlog_warning: Mutex<LogRateLimiter>,
}

impl Absences {
    pub(super) fn new(
        router: &RouterRef,
        modules: &Arc<Modules>,
        backups: &Arc<SessionBackups>,
    ) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            backups: Arc::clone(backups),
            by_node: RwLock::default(),
            members: RwLock::new(Arc::new(modules.cluster.members().with_others(|_| false))),
            unreported_count: watch::Sender::new(0),
            returns: Mutex::default(),
            report_count: AtomicUsize::new(0),
            reported_at: Mutex::default(),
            waiting_clients: Mutex::default(),
            logged_out: Mutex::default(),
            backlog_warning: Mutex::default(),
        })
    }

    pub(super) fn serve(self: &Arc<Self>) {
        self.modules.cluster.serve(MISSED, self, |this, report, reply| {
            this.handle_report(reply.from(), report);
            reply.send(&());
        });
    }

    /// Records that `node` is lost. Must be called before [`Self::members_changed`] for the same change.
    pub(super) fn begin(self: &Arc<Self>, node: NodeId) {
        let since = Instant::now();
        let name = self.members.read().get(node).map(|member| member.node.name.clone());
        let absence = Absence {
            since,
            name,
            adopted: BTreeSet::new(),
            logouts: Logouts::default(),
            backlog: Some(Vec::new()),
            backlog_bytes: 0,
        };
        let mut by_node = self.by_node.write();
        if by_node.len() >= ABSENCES_MAX
            && let Some(oldest) = by_node.keys().min().copied()
        {
            by_node.remove(&oldest);
        }
        by_node.insert(node, absence);
        let this = Arc::clone(self);
        spawn(async move {
            sleep(RECORD_TIME_MAX).await;
            let mut by_node = this.by_node.write();
            if let Some(absence) = by_node.get_mut(&node).filter(|absence| absence.since == since) {
                absence.backlog = None;
            }
        });
    }

    pub(super) fn note_adopted(&self, node: NodeId, numbers: impl Iterator<Item = SessionNumber>) {
        if let Some(absence) = self.by_node.write().get_mut(&node) {
            absence.adopted.extend(numbers);
        }
    }

    /// Begins to note which clients of the lost `node` log out elsewhere. `rows` are its resumable sessions,
    /// the latest first.
    pub(super) fn note_resumable(&self, node: NodeId, rows: &[TableEntry<SessionRow>]) {
        let logouts = Logouts::of(rows);
        if let Some(absence) = self.by_node.write().get_mut(&node) {
            absence.logouts = logouts;
        }
    }

    /// Notes when a client of an absent node logs out at another node, as `changes` of the session table
    /// show. Must be called in order with the cluster's events.
    pub(crate) fn note_logouts(&self, changes: &[RowChange]) {
        for absence in self.by_node.write().values_mut() {
            changes.iter().for_each(|change| absence.logouts.note(change));
        }
    }

    /// Whether a node has reported that the client of `session` has logged out. The report no longer counts
    /// if a merge has changed the session's bind stamp since.
    fn has_logged_out(&self, session: &BoundSession) -> bool {
        let bound = self.logged_out.lock().get(&session.number).copied();
        bound.is_some_and(|bound| bound == session.row().bound)
    }

    /// Whether a node has adopted the session `number` of the absent `node`.
    pub fn is_adopted(&self, node: NodeId, number: SessionNumber) -> bool {
        self.by_node.read().get(&node).is_some_and(|absence| absence.adopted.contains(&number))
    }

    /// If `returned` is a PEP event that a lost node has not acknowledged, keeps it until that node is back.
    pub(crate) fn note_undelivered(&self, returned: &ReturnedEnvelope) {
        if matches!(returned.header.command, EnvelopeCommand::PepEvent { .. })
            && let Ok(Stanza { from: Some(account), .. }) =
                Stanza::parse_start_tag(&returned.content)
        {
            let event = stamped_event(&returned.content, account.domain());
            self.keep_if_small(returned.by, returned.header.pack(&event));
        }
    }

    /// Whether this node keeps missed events for any absent node.
    pub fn is_recording(&self) -> bool {
        !self.nodes().is_empty()
    }

    /// The absent nodes for which this node still keeps the events that their sessions miss.
    pub fn nodes(&self) -> Vec<NodeId> {
        let by_node = self.by_node.read();
        by_node.iter().filter(|(_, one)| one.backlog.is_some()).map(|(node, _)| *node).collect()
    }

    /// Whether an absent node may still be running.
    pub fn has_silent_nodes(&self) -> bool {
        !self.silent_nodes().is_empty()
    }

    pub(crate) fn silent_nodes(&self) -> Vec<NodeId> {
        let members = self.modules.cluster.members();
        self.nodes().into_iter().filter(|node| members.is_silent(*node)).collect()
    }

    /// Keeps an envelope until `node` is back, unless that would exceed `BACKLOG_BYTES_MAX`.
    pub fn keep_if_small(&self, node: NodeId, envelope: Bytes) {
        let mut by_node = self.by_node.write();
        let Some(absence) = by_node.get_mut(&node) else { return };
        let Some(backlog) = &mut absence.backlog else { return };
        if absence.backlog_bytes + envelope.len() <= BACKLOG_BYTES_MAX {
            absence.backlog_bytes += envelope.len();
            backlog.push(envelope);
        } else if let Some(events) = self.backlog_warning.lock().record_event() {
            warn!(%node, events, "too many events wait for an absent node: its sessions get only those that leave an item");
        }
    }

    /// Sends a `MissedReport` to each node that is back, and waits for one from each node that may have given
    /// this node up. Must be called in order with the events of the cluster.
    pub(crate) fn members_changed(self: &Arc<Self>, members: &Arc<ClusterMembers>) {
        let former = std::mem::replace(&mut *self.members.write(), Arc::clone(members));
        for member in members.others() {
            let node = member.node.id;
            // the node's unacknowledged PEP events may still be parked: add them to the events kept for it
            self.router.adoption.for_each_parked(node, |parked| self.note_undelivered(parked));
            let absence = self.by_node.write().remove(&node);
            let is_met_again =
                former.get(node).is_some_and(|former| former.arrival != member.arrival);
            if is_met_again || absence.is_some() {
                self.hold_until_reported(Some(node));
            }
            if let Some(absence) = absence {
                self.backups.begin_anew(node);
                let mut stand_ins = self.modules.sessions.all_local();
                stand_ins.retain(|session| {
                    session.stream.adoption().is_some_and(|from| from.node == node)
                });
                // skip handed-over sessions: no merge comes for them, and waiting would delay the successor
                stand_ins.retain(|session| !session.stream.is_handed_over());
                self.demand_merges(node, stand_ins, absence.since.elapsed());
                self.report(node, absence);
            }
        }
        // a node that was restarted does not come back under its former id
        let is_restarted = |name: &NodeName| members.named(name).is_some();
        self.by_node.write().retain(|_, one| !one.name.as_ref().is_some_and(is_restarted));
    }

    /// Makes this node's sessions hold back new stanzas until a barrier with `node` ends (with `None`: all
    /// nodes). If `node` had given this node up, its report on the adopted sessions has arrived by then.
    fn hold_until_reported(self: &Arc<Self>, node: Option<NodeId>) {
        let sessions = self.modules.sessions.all_local().into_iter();
        let affected =
            sessions.filter(|session| session.is_available() || session.row().flags != 0);
        let (holds, this): (Vec<_>, _) = (affected.map(GapHold::new).collect(), Arc::clone(self));
        self.unreported_count.send_modify(|count| *count += 1);
        let report = self.report_count();
        if node.is_none() {
            self.returns.lock().insert(report, None);
        }
        spawn(async move {
            match node {
                Some(node) => this.modules.cluster.barrier_with(node).await,
                None => {
                    if let Some(round) = this.modules.cluster.begin_barrier() {
                        this.returns.lock().insert(report, Some(round.clone()));
                        round.end().await;
                    }
                }
            }
            drop(holds);
            if node.is_none() {
                this.returns.lock().remove(&report);
            }
            this.unreported_count.send_modify(|count| *count -= 1);
        });
    }

    /// Whether this node was given up by another node, and has not heard from all nodes since.
    pub(crate) fn is_returning(&self) -> bool {
        !self.returns.lock().is_empty()
    }

    /// Whether another node has reported that it gave this node up, and this node has not heard from `node`
    /// since. If so, this node's copies of the sessions of `node` may be far behind.
    pub(super) fn is_returning_to(&self, node: NodeId) -> bool {
        let returns = self.returns.lock();
        returns.values().any(|round| round.as_ref().is_none_or(|round| !round.is_passed_by(node)))
    }

    pub(super) fn report_count(&self) -> usize {
        self.report_count.load(Ordering::SeqCst)
    }

    /// The nodes whose report that they had given this node up has arrived after `start`.
    pub fn given_up_by(&self, start: Instant) -> Vec<NodeId> {
        let reported_at = self.reported_at.lock();
        reported_at.iter().filter(|(_, at)| **at > start).map(|(node, _)| *node).collect()
    }

    pub(super) fn note_waiting_client(&self, jid: &Jid) {
        let mut clients = self.waiting_clients.lock();
        if clients.len() < WAITING_CLIENTS_MAX {
            clients.insert(jid.clone());
        }
    }

    /// Whether the client `jid` still expects answers from this node, although its stream has moved to
    /// another node. Only a move after the latest `MissedReport` counts.
    pub fn is_client_waiting(&self, jid: &Jid) -> bool {
        self.waiting_clients.lock().contains(jid)
    }

    /// Waits until each node that had given this node up has reported which sessions were adopted meanwhile.
    pub async fn wait_for_reports(&self) {
        let _ = self.unreported_count.subscribe().wait_for(|count| *count == 0).await;
    }

    /// If the session `number` must be merged with the other session of its fork, waits until it is merged or
    /// ended, and returns `true`.
    pub async fn wait_for_merge(&self, number: SessionNumber) -> bool {
        let session =
            self.modules.sessions.local(number).filter(|session| session.stream.awaits_merge());
        let Some(session) = session else { return false };
        session.stream.wait_for(|life| life.awaited_merge().is_none()).await;
        true
    }

    /// Waits, for at most `MERGE_TIME_MAX`, until no other node has a session with the same address as the
    /// session `number`. A stream can have more than two sessions, so one merge may not decide which stays.
    pub async fn wait_for_rivals(&self, number: SessionNumber) {
        let Some(session) = self.modules.sessions.local(number) else { return };
        let has_rival = || {
            let members = self.modules.cluster.members();
            let rows = self.modules.cluster.tables().sessions.find(session.jid.as_jid().bare_str());
            rows.iter().any(|entry| {
                *entry.row.jid == *session.jid.as_str()
                    && entry.owner != members.me()
                    && members.contains(entry.owner)
            })
        };
        let alone = async {
            loop {
                // the rows of a node that has just come back may be on their way
                self.wait_for_reports().await;
                if !has_rival() {
                    break;
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        let _ = timeout(MERGE_TIME_MAX, alone).await;
    }

    /// Checks whether the session `number` may move to another node. Returns `None` while it must wait for a
    /// report or a merge. Otherwise returns the absent nodes that may still come back and send a report.
    pub fn unreported_nodes(&self, number: SessionNumber) -> Option<Vec<NodeId>> {
        let members = self.modules.cluster.members();
        let may_return = |node: &NodeId| members.is_silent(*node) || members.contains(*node);
        let nodes = self.by_node.read().keys().copied().filter(may_return).collect();
        let has_all_reports = *self.unreported_count.borrow() == 0;
        let session = self.modules.sessions.local(number)?;
        (has_all_reports && !session.stream.awaits_merge()).then_some(nodes)
    }

    /// Whether all `nodes` are absent for this node too. A session may move here only then. A node that is
    /// already back has sent its report, so the session would never learn whether it was adopted there.
    pub async fn are_absent(&self, nodes: &[NodeId]) -> bool {
        for node in nodes {
            // this node may be about to notice the loss
            self.modules.cluster.barrier_with(*node).await;
        }
        let members = self.modules.cluster.members();
        !nodes.iter().any(|node| members.contains(*node))
    }

    fn report(&self, node: NodeId, absence: Absence) {
        let logged_out = Some(absence.logouts.sessions()).filter(|all| !all.is_empty());
        let time = absence.since.elapsed();
        let report =
            MissedReport { adopted: absence.adopted, time, logged_out, ..MissedReport::default() };
        let cluster = Arc::clone(&self.modules.cluster);
        let first = cluster.call(MISSED, node, &report);
        for envelope in absence.backlog.into_iter().flatten() {
            cluster.deliver(node, envelope);
        }
        spawn(async move {
            let mut result = first.await;
            while matches!(result, Err(CallError::Unreachable | CallError::TimedOut))
                && cluster.members().contains(node)
            {
                sleep(RETRY_PAUSE).await;
                result = cluster.call(MISSED, node, &report).await;
            }
        });
    }

    fn handle_report(self: Arc<Self>, from: NodeId, report: MissedReport) {
        self.report_count.fetch_add(1, Ordering::SeqCst);
        {
            let mut reported_at = self.reported_at.lock();
            reported_at.retain(|_, at| at.elapsed() < RECORD_TIME_MAX);
            reported_at.insert(from, Instant::now());
        }
        self.waiting_clients.lock().clear();
        {
            let mut logged_out = self.logged_out.lock();
            logged_out.extend(report.logged_out.unwrap_or_default());
            logged_out.retain(|number, _| self.modules.sessions.local(*number).is_some());
        }
        self.backups.begin_anew(from);
        // a node that was frozen does not know which nodes gave it up, so it waits for word from all
        self.hold_until_reported(None);
        self.router.catch_up.hold_messages();
        let (mut unmerged, mut going_on, mut ended_count) = (Vec::new(), Vec::new(), 0);
        for_each_caught(self.modules.sessions.all_local(), |session| {
            let has_fork =
                report.adopted.contains(&session.number) || self.has_logged_out(&session);
            if !has_fork {
                going_on.push(session);
            } else if session.mirror().is_some() {
                // the adopted session has what this session has missed, so wait for their merge
                unmerged.push(session);
            } else {
                ended_count += usize::from(self.end(&session));
            }
        });
        log_ended(from, ended_count);
        // skip handed-over sessions: no merge comes for them, and waiting would delay the successor
        unmerged.retain(|session| !session.stream.is_handed_over() || self.has_logged_out(session));
        self.router.services().for_each(|service| service.sessions_were_given_up(from, &going_on));
        self.await_merges(from, unmerged, report.time, Self::go_on_unmerged);
        self.router.presence.catch_up_with(from, report.time);
    }

    /// Makes each of `sessions` hold back new stanzas until it is merged with the other session of its
    /// stream, which is on `node`. If the merge does not come, the waiting session is ended. A session that
    /// was already merged within the last `time` does not wait.
    pub(crate) fn demand_merges(
        self: &Arc<Self>,
        node: NodeId,
        sessions: Vec<Arc<BoundSession>>,
        time: Duration,
    ) {
        self.await_merges(node, sessions, time, Self::end);
    }

    /// Like [`Self::demand_merges`], but calls `forgo` for each session whose merge does not come. `forgo`
    /// returns whether it has ended the session.
    fn await_merges(
        self: &Arc<Self>,
        node: NodeId,
        mut sessions: Vec<Arc<BoundSession>>,
        time: Duration,
        forgo: fn(&Self, &BoundSession) -> bool,
    ) {
        let now = Instant::now();
        sessions.retain(|session| session.stream.apply(StreamEvent::DemandMerge(now, time)));
        let mut waits = TaskSet::new();
        let has_rows = Arc::new(OnceCell::new());
        for session in sessions {
            let this = Arc::clone(self);
            let hold = GapHold::new(Arc::clone(&session));
            let has_rows = Arc::clone(&has_rows);
            waits.spawn(async move {
                let _hold = hold;
                let merged = session.stream.wait_for(move |life| life.awaited_merge() != Some(now));
                let has_ended = tokio::select! {
                    biased;
                    () = merged => return false,
                    () = this.wait_until_standing_in(&session, node) => false,
                    () = this.wait_until_unrivalled(&session, node, &has_rows) => forgo(&this, &session),
                    () = sleep(MERGE_TIME_MAX) => forgo(&this, &session),
                };
                session.stream.apply(StreamEvent::ForgoMerge);
                has_ended
            });
        }
        spawn(async move {
            let mut ended_count = 0;
            while let Some(has_ended) = waits.join_next().await {
                ended_count += usize::from(matches!(has_ended, Ok(true)));
            }
            log_ended(node, ended_count);
        });
    }

    /// Completes if `session` was adopted from `node`, and `node` is lost again before the merge.
    async fn wait_until_standing_in(&self, session: &BoundSession, node: NodeId) {
        if session.stream.adoption().is_none_or(|from| from.node != node) {
            return std::future::pending().await;
        }
        let mut members = self.modules.cluster.watch_members();
        let _ = members.wait_for(|members| !members.contains(node)).await;
    }

    /// Completes if no merge will come for `session`, because the adopted session of its stream has ended. To
    /// find that out, this node needs the other nodes' session rows. Concurrent calls share `has_rows`, so
    /// that they wait for these rows only once.
    async fn wait_until_unrivalled(
        &self,
        session: &BoundSession,
        node: NodeId,
        has_rows: &OnceCell<()>,
    ) {
        let cluster = &self.modules.cluster;
        if session.stream.adoption().is_none() && cluster.members().contains(node) {
            let fetch_rows = || async {
                self.wait_for_reports().await;
                Arc::clone(&self.router.adoption).wait_for_other_nodes().await;
                cluster.barrier().await;
            };
            has_rows.get_or_init(fetch_rows).await;
            let rows = cluster.tables().sessions.find(session.jid.as_jid().bare_str());
            // while a node is silent, the adopted session might be on that node, where its row is not visible
            if rows.iter().filter(|entry| *entry.row.jid == *session.jid.as_str()).count() == 1
                && !session.stream.awaits_predecessor()
                && !self.has_silent_nodes()
            {
                return;
            }
        }
        std::future::pending().await
    }

    /// Lets `session` go on without a merge, because the adopted session of its stream has not shown up.
    /// `catch_up` brings the missed messages. Returns `true` if `session` was ended instead.
    fn go_on_unmerged(&self, session: &BoundSession) -> bool {
        if session.stream.adoption().is_some() || self.has_logged_out(session) {
            // the other session may have told the client a higher count, and an offered one leaves no count
            session.stream.apply(StreamEvent::Offer);
            return self.end(session);
        }
        if let Some(session) = self.modules.sessions.local(session.number)
            && session.stream.role().has_stream()
        {
            self.router.resumption.report_resumed_session(&session);
            self.router.presence.exchange_again(&session);
        }
        false
    }

    /// Ends an adopted session because another session of its stream was lost too. The client logs in again.
    pub fn end_after_second_fault(&self, session: &BoundSession) {
        if self.end(session) {
            info!(jid = %session.jid, "ended an adopted session: a second node was lost before its stream had recovered");
        }
    }

    /// Ends a session that has missed stanzas. Returns `false` if it was already ended or handed over. The
    /// queued stanzas are routed again instead of being written to the client. They are newer than the missed
    /// ones, so a client that got them would skip the missed ones when it catches up.
    pub fn end(&self, session: &BoundSession) -> bool {
        if session.stream.is_handed_over() || self.modules.sessions.local(session.number).is_none()
        {
            return false;
        }
        let text = "stanzas were missed while the server's nodes were separated; connect again";
        let _hold = session.holds().hold_messages();
        self.modules.sessions.release(session);
        let mut queued =
            session.outbox().abort(StreamError::new(StreamCondition::Reset, text).last_words());
        // the client may go on in the original session, and then needs the queued IQ answers and pushes
        let has_original = session.stream.adoption().is_some()
            && self.router.adoption.original_of(self.router.me(), &session.row()).is_some();
        let is_needed = |stanza: &[u8]| {
            has_original && is_answer_or_push(stanza, session.jid.as_jid().bare_str())
        };
        let answers_and_pushes =
            Vec::from_iter(queued.extract_if(.., |item| is_needed(&item.bytes)));
        let mut leftovers = session.leftovers(queued);
        archive_order::restore(&mut leftovers);
        leftovers.extend(answers_and_pushes);
        if session.stream.adoption().is_some() {
            self.router.adoption.send_queue_to_original(session, &leftovers);
        }
        self.router.reroute_in_task(leftovers);
        true
    }
}

fn log_ended(node: NodeId, sessions: usize) {
    if sessions > 0 {
        info!(%node, sessions, "ended sessions that have missed stanzas while this node was separated from another one");
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn report_of_an_absence_keeps_its_wire_format() {
        let mut wire_format = WireFormatTest::load("router", "reports of absences");
        let encode = |report: &MissedReport| MISSED.sample(report, &());
        // the first byte is the topic
        let decode = |bytes: &[u8]| postcard::from_bytes::<MissedReport>(bytes.get(1..)?).ok();
        let mut report = MissedReport {
            unused_accounts: vec![(300, (3, vec![4]))],
            unused_sessions: vec![5],
            adopted: BTreeSet::from([6]),
            unused_flag: true,
            time: Duration::new(7, 8),
            logged_out: None,
        };
        wire_format.check_codec("missed", &report, encode, decode);
        report.logged_out = Some(BTreeMap::from([(9, 300)]));
        wire_format.check_codec("missed, with logouts", &report, encode, decode);
        wire_format.finish();
    }
}
