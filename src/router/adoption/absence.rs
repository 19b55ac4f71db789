//! Sessions of a node that was taken for lost and comes back, after it was frozen or cut off.
//!
//! Each other node then tells it which of them were adopted. It holds back new stanzas until it has these
//! reports, and until such a session is merged with the adopted one (`c2s/stream_contest`). What else
//! sessions have missed comes from `catch_up`. Nodes of 0.2.0 lack that, so beside them a report also
//! says which accounts have got something, and a session that lacks it is ended (`older_nodes/report`).
//!
//! A session must not escape this by moving. So it stays on its node until it is judged, and moves only
//! to a node from which the same nodes are absent.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::ephemeral_table::TableEntry;
use jabiru_cluster::hash::stable_hash;
use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{NodeId, NodeName};
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_session_manager::congestion::is_from_own_account;
use jabiru_session_manager::offline_rules::{OfflineDecision, decide_offline};
use jabiru_session_manager::session::{BoundSession, INTERESTED, MessageHold, SessionNumber};
use jabiru_session_manager::session_backups::SessionBackups;
use jabiru_session_manager::sessions::RosterObserver;
use jabiru_session_manager::stream_life::StreamEvent;
use jabiru_util::info;
use jabiru_util::supervision::{for_each_caught, spawn};
use jabiru_util::task::TaskSet;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::RouterRef;
use crate::domain_service::ReturnedEnvelope;
use crate::envelope::{EnvelopeCommand, EnvelopeHeader, address_batches};
use crate::extension::Modules;
use crate::older_nodes::report::{Consequence, Missed, MissedReport};

/// Tells a node that is back what its sessions have missed.
const MISSED: Service<MissedReport, ()> =
    Service::new(131, "what the sessions of a node have missed", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(10))
        .repeatable();

/// Pause before a report is sent again to a member that cannot be reached yet.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How long a node keeps stanzas and notes for an absent one. If that comes back later beside nodes of
/// 0.2.0, its sessions count as having missed everything. This is an unmeasured default.
const RECORD_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// Maximum size of the presence and PEP events that are kept for an absent node. Beyond it, the
/// same follows as after [`RECORD_TIME_MAX`]. This is an unmeasured default.
const BACKLOG_BYTES_MAX: usize = 8 << 20;

/// Maximum number of accounts that are noted for an absent node, which keeps its report at a few MiB.
/// Beyond it, its sessions count as having missed everything.
const ACCOUNTS_MAX: usize = 80_000;

/// Maximum number of absent nodes that are remembered: the maximum size of a cluster. The one with
/// the lowest id is forgotten first.
const ABSENCES_MAX: usize = 256;

/// How long a session waits for its merge. A merge takes a few round trips. This is an
/// unmeasured default, below the time for which a client waits for `<resumed/>`.
const MERGE_TIME_MAX: Duration = Duration::from_secs(5);

/// Holds back all that would move a client past a gap: messages, and roster pushes too.
#[derive(Debug)]
struct GapHold {
    session: Arc<BoundSession>,
    _messages: MessageHold,
}

impl GapHold {
    fn new(session: Arc<BoundSession>) -> Self {
        session.apply(StreamEvent::OpenGap);
        Self { _messages: session.hold_messages(), session }
    }
}

impl Drop for GapHold {
    fn drop(&mut self) {
        self.session.apply(StreamEvent::CloseGap);
    }
}

#[derive(Debug)]
struct Absence {
    since: Instant,
    name: Option<NodeName>,
    is_recording: bool,
    /// Whether the cluster had nodes of 0.2.0 at the loss.
    notes_accounts: bool,
    /// The hashes of the accounts that had a session there at its loss. `None` until the rows are read.
    accounts: Option<HashSet<u64>>,
    report: MissedReport,
    /// Envelopes that the node gets when it is back.
    backlog: Vec<Bytes>,
    backlog_bytes: usize,
}

impl Absence {
    fn has(&self, account: u64) -> bool {
        self.accounts.as_ref().is_none_or(|accounts| accounts.contains(&account))
    }

    fn is_recording(&self) -> bool {
        self.is_recording
    }

    fn stop_recording(&mut self) {
        self.is_recording = false;
        self.report.is_incomplete = self.notes_accounts;
        self.report.by_account = HashMap::new();
        (self.accounts, self.backlog) = (Some(HashSet::new()), Vec::new());
    }
}

/// See the top of this file.
#[derive(Debug)]
pub struct Absences {
    router: RouterRef,
    modules: Arc<Modules>,
    backups: Arc<SessionBackups>,
    by_node: RwLock<HashMap<NodeId, Absence>>,
    /// Whether any absence is recording. It saves the way of a message a lock.
    is_recording: AtomicBool,
    /// The other members, as of the last change of membership.
    arrivals: RwLock<HashMap<NodeId, ClusterMember>>,
    /// Whether one of them runs 0.2.0.
    has_older_nodes: AtomicBool,
    /// Number of members whose report may be on its way.
    unreported_count: watch::Sender<usize>,
    /// Number of reports after which this node has not heard from all members yet.
    given_up_count: AtomicUsize,
}

impl RosterObserver for Absences {
    fn roster_changed(&self, account: &BareJid) {
        self.note_missed(account.as_str(), INTERESTED, &[]);
    }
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
            is_recording: AtomicBool::new(false),
            arrivals: RwLock::default(),
            has_older_nodes: AtomicBool::new(false),
            unreported_count: watch::Sender::new(0),
            given_up_count: AtomicUsize::new(0),
        })
    }

    pub(super) fn serve(self: &Arc<Self>) {
        self.modules.sessions.set_roster_observer(Arc::<Self>::downgrade(self));
        self.modules.cluster.serve(MISSED, self, |this, report, reply| {
            this.handle_report(reply.from(), report);
            reply.send(&());
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut HashMap<NodeId, Absence>) -> T) -> T {
        let mut by_node = self.by_node.write();
        let result = change(&mut by_node);
        self.is_recording.store(by_node.values().any(Absence::is_recording), Ordering::Relaxed);
        result
    }

    fn change_of(&self, node: NodeId, change: impl FnOnce(&mut Absence)) {
        self.change(|by_node| by_node.get_mut(&node).map(change));
    }

    pub(super) fn begin(self: &Arc<Self>, node: NodeId) {
        let (since, report) = (Instant::now(), MissedReport::default());
        let name = self.arrivals.read().get(&node).map(|member| member.node.name.clone());
        self.change(|by_node| {
            if by_node.len() >= ABSENCES_MAX
                && let Some(oldest) = by_node.keys().min().copied()
            {
                by_node.remove(&oldest);
            }
            let absence = Absence {
                since,
                name,
                is_recording: true,
                notes_accounts: self.has_older_nodes.load(Ordering::Relaxed),
                accounts: None,
                report,
                backlog: Vec::new(),
                backlog_bytes: 0,
            };
            by_node.insert(node, absence);
        });
        let this = Arc::clone(self);
        spawn(async move {
            sleep(RECORD_TIME_MAX).await;
            this.change_of(node, |absence| {
                if absence.since == since {
                    absence.stop_recording();
                }
            });
        });
    }

    pub(super) fn note_rows(&self, node: NodeId, rows: &[TableEntry<SessionRow>]) {
        let account = |jid: &str| stable_hash(jid.split('/').next().unwrap_or(jid).as_bytes());
        let accounts = rows.iter().map(|entry| account(&entry.row.jid)).collect();
        self.change_of(node, |absence| absence.accounts = Some(accounts));
    }

    pub(super) fn note_adopted(&self, node: NodeId, numbers: impl Iterator<Item = SessionNumber>) {
        self.change_of(node, |absence| absence.report.adopted.extend(numbers));
    }

    /// Notes that these sessions of an absent node have missed a stanza.
    pub(crate) fn note_missed_by(
        &self,
        node: NodeId,
        numbers: impl Iterator<Item = SessionNumber>,
    ) {
        self.change_of(node, |absence| {
            if absence.notes_accounts {
                absence.report.sessions.extend(numbers);
            }
        });
    }

    /// Notes an envelope that a lost node has not acknowledged, and that no adopted session has got.
    pub(crate) fn note_undelivered(&self, returned: &ReturnedEnvelope) {
        let stanza = || Stanza::parse_bytes(returned.content.clone()).ok();
        match &returned.header.command {
            EnvelopeCommand::PepEvent { .. } if self.may_lack_older_node() => {
                self.keep(returned.by, returned.envelope.clone())
            }
            EnvelopeCommand::PepEvent { .. } => {
                self.keep_if_small(returned.by, returned.envelope.clone())
            }
            EnvelopeCommand::Presence(accounts) => {
                stanza().iter().for_each(|presence| self.keep_presence(presence, accounts.iter()));
            }
            EnvelopeCommand::Sessions(all) => {
                // anything else is routed again, and noted then
                let is_lost = |stanza: Stanza| {
                    let is_push = stanza.kind == Kind::Iq(IqType::Set)
                        && stanza.from == stanza.to.as_ref().map(|to| to.bare().into());
                    let is_stored = matches!(stanza.kind, Kind::Message(_))
                        && decide_offline(&stanza) == OfflineDecision::Store;
                    is_push || is_from_own_account(&stanza) || (is_stored && all.len() > 1)
                };
                if self.is_recording() && stanza().is_some_and(is_lost) {
                    let own = all.iter().filter(|one| one.owner == returned.by);
                    self.note_missed_by(returned.by, own.map(|one| one.number));
                }
            }
            EnvelopeCommand::FromPredecessor(number) => {
                self.note_missed_by(returned.by, std::iter::once(*number));
            }
            _ => {}
        }
    }

    /// Whether sessions of a lost node may be missing stanzas.
    pub fn is_recording(&self) -> bool {
        self.is_recording.load(Ordering::Relaxed)
    }

    /// Notes that the sessions of `account` on absent nodes miss a stanza of this `kind`.
    ///
    /// `served` are the sessions among which its recipients were chosen. Those of a node that is back are
    /// reachable shortly before `members_changed` is called, and miss nothing then.
    pub fn note_missed(&self, account: &str, kind: u8, served: &[TableEntry<SessionRow>]) {
        if !self.is_recording() || !self.by_node.read().values().any(|one| one.notes_accounts) {
            return;
        }
        let members = self.modules.cluster.members();
        let is_served =
            |node: NodeId| members.contains(node) && served.iter().any(|one| one.owner == node);
        let missed =
            Missed::new(kind, self.modules.sessions.of(account).iter().map(|one| &one.row));
        let account = stable_hash(account.as_bytes());
        // any account: clients also log in at a node that is cut off
        let is_new = |node: &NodeId, absence: &Absence| {
            let known = absence.report.by_account.get(&account);
            absence.is_recording
                && absence.notes_accounts
                && !known.is_some_and(|known| known.covers(&missed))
                && !is_served(*node)
        };
        if self.by_node.read().iter().any(|(node, absence)| is_new(node, absence)) {
            self.change(|by_node| {
                for (_, absence) in by_node.iter_mut().filter(|(node, one)| is_new(node, one)) {
                    let known = absence.report.by_account.entry(account);
                    known.or_insert_with(|| missed.clone()).add(&missed);
                    if absence.report.by_account.len() > ACCOUNTS_MAX {
                        absence.stop_recording();
                    }
                }
            });
        }
    }

    /// The absent nodes that may have sessions.
    pub fn nodes(&self) -> Vec<NodeId> {
        let by_node = self.by_node.read();
        by_node
            .iter()
            .filter(|(_, absence)| absence.is_recording())
            .map(|(node, _)| *node)
            .collect()
    }

    /// Keeps an envelope until `node` is back.
    fn keep(&self, node: NodeId, envelope: Bytes) {
        self.change_of(node, |absence| {
            absence.backlog_bytes += envelope.len();
            match absence.backlog_bytes <= BACKLOG_BYTES_MAX && absence.is_recording() {
                true => absence.backlog.push(envelope),
                false => absence.stop_recording(),
            }
        });
    }

    /// Keeps an envelope until `node` is back, unless that fills half of its backlog. For stanzas whose
    /// loss is no reason to end all sessions of the node.
    pub fn keep_if_small(&self, node: NodeId, envelope: Bytes) {
        let kept = self.by_node.read().get(&node).map(|absence| absence.backlog_bytes);
        if kept.is_some_and(|kept| kept + envelope.len() <= BACKLOG_BYTES_MAX / 2) {
            self.keep(node, envelope);
        }
    }

    /// Whether a node of 0.2.0 may be absent. The others correct presence and PEP items by themselves.
    pub(crate) fn may_lack_older_node(&self) -> bool {
        self.is_recording() && self.by_node.read().values().any(|one| one.notes_accounts)
    }

    /// Keeps unavailable presence for the sessions that `accounts` have on absent nodes. Available
    /// presence is sent again in any case.
    pub(crate) fn keep_presence<'a>(
        &self,
        presence: &Stanza,
        accounts: impl Iterator<Item = &'a Jid> + Clone,
    ) {
        if !self.may_lack_older_node() || presence.kind != Kind::Presence(PresenceType::Unavailable)
        {
            return;
        }
        for node in self.nodes() {
            let affected: Vec<Jid> = {
                let by_node = self.by_node.read();
                let has = |to: &&Jid| {
                    by_node
                        .get(&node)
                        .is_some_and(|one| one.has(stable_hash(to.bare_str().as_bytes())))
                };
                accounts.clone().filter(has).cloned().collect()
            };
            for batch in address_batches(&affected) {
                let header = EnvelopeHeader::new(EnvelopeCommand::Presence(batch.to_vec()), 1);
                self.keep(node, header.pack(&Stanza { to: None, ..presence.clone() }.write()));
            }
        }
    }

    /// Informs the nodes that are back, and waits for the reports of those that may have taken this
    /// one for lost. Must be called in order with the events of the cluster.
    pub(crate) fn members_changed(self: &Arc<Self>, members: &ClusterMembers) {
        self.has_older_nodes.store(members.version() < Protocol::V5, Ordering::Relaxed);
        let current = members.others().map(|member| (member.node.id, member.clone())).collect();
        let former = std::mem::replace(&mut *self.arrivals.write(), current);
        for member in members.others() {
            let node = member.node.id;
            // its loss may not be settled yet
            self.router.adoption.for_each_parked(node, |parked| self.note_undelivered(parked));
            let absence = self.change(|by_node| by_node.remove(&node));
            let is_met_again =
                former.get(&node).is_some_and(|former| former.arrival != member.arrival);
            if is_met_again || absence.is_some() {
                self.hold_until_reported(Some(node));
            }
            if let Some(absence) = absence {
                self.backups.begin_anew(node);
                let mut stand_ins = self.modules.sessions.all_local();
                stand_ins
                    .retain(|session| session.adoption().is_some_and(|from| from.node == node));
                self.demand_merges(node, stand_ins, absence.since.elapsed());
                self.report(node, absence);
            }
        }
        // a node that was restarted does not come back under its former id
        let is_restarted = |name: &NodeName| members.named(name).is_some();
        self.change(|by_node| {
            by_node.retain(|_, absence| !absence.name.as_ref().is_some_and(is_restarted))
        });
    }

    /// `None` stands for all members.
    fn hold_until_reported(self: &Arc<Self>, node: Option<NodeId>) {
        let sessions = self.modules.sessions.all_local().into_iter();
        let affected =
            sessions.filter(|session| session.is_available() || session.row().flags != 0);
        let (holds, this): (Vec<_>, _) = (affected.map(GapHold::new).collect(), Arc::clone(self));
        self.unreported_count.send_modify(|count| *count += 1);
        self.given_up_count.fetch_add(usize::from(node.is_none()), Ordering::SeqCst);
        spawn(async move {
            match node {
                Some(node) => this.modules.cluster.barrier_with(node).await,
                None => this.modules.cluster.barrier().await,
            }
            drop(holds);
            this.given_up_count.fetch_sub(usize::from(node.is_none()), Ordering::SeqCst);
            this.unreported_count.send_modify(|count| *count -= 1);
        });
    }

    /// Whether this node was given up, and has not heard from all members since. One that it loses now may
    /// have been gone for long, and the others may have sent much that no copy here has.
    pub(crate) fn is_returning(&self) -> bool {
        self.given_up_count.load(Ordering::SeqCst) > 0
    }

    /// Waits until the members that may have taken this node for lost have said so.
    pub async fn wait_for_reports(&self) {
        let _ = self.unreported_count.subscribe().wait_for(|count| *count == 0).await;
    }

    /// Waits until the session `number` is merged or ended, if a report demands that. Returns whether
    /// one does.
    pub async fn wait_for_merge(&self, number: SessionNumber) -> bool {
        let session = self.modules.sessions.local(number).filter(|session| session.awaits_merge());
        let Some(session) = session else { return false };
        session.wait_for(|life| life.awaited_merge().is_none()).await;
        true
    }

    /// The silent nodes, which may report on the session `number` when they are back. `None` if the
    /// session must not move now.
    pub fn unreported_nodes(&self, number: SessionNumber) -> Option<Vec<NodeId>> {
        let members = self.modules.cluster.members();
        let may_return = |node: &NodeId| members.is_silent(*node) || members.contains(*node);
        let nodes = self.by_node.read().keys().copied().filter(may_return).collect();
        let is_judged = *self.unreported_count.borrow() == 0
            && self.modules.sessions.local(number).is_some_and(|session| !session.awaits_merge());
        is_judged.then_some(nodes)
    }

    /// Whether `nodes` are lost for this node too, so that a session that comes here gets their reports.
    pub async fn are_absent(&self, nodes: &[NodeId]) -> bool {
        for node in nodes {
            // this node may be about to notice the loss
            self.modules.cluster.barrier_with(*node).await;
        }
        let members = self.modules.cluster.members();
        !nodes.iter().any(|node| members.contains(*node))
    }

    fn report(&self, node: NodeId, Absence { since, mut report, backlog, .. }: Absence) {
        report.time = since.elapsed();
        let cluster = Arc::clone(&self.modules.cluster);
        let first = cluster.call(MISSED, node, &report);
        for envelope in backlog.into_iter().filter(|envelope| !self.is_outdated(envelope)) {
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

    /// Whether an envelope has unavailable presence of a session that is available again.
    fn is_outdated(&self, envelope: &Bytes) -> bool {
        let presence = EnvelopeHeader::unpack(envelope).ok().map(|(_, stanza)| stanza);
        presence.is_some_and(|presence| self.router.presence.is_outdated_farewell(&presence))
    }

    fn handle_report(self: Arc<Self>, from: NodeId, report: MissedReport) {
        self.backups.begin_anew(from);
        // a node that was frozen has lost no other, and does not know that they have given it up too
        self.hold_until_reported(None);
        self.router.catch_up.hold_messages();
        let (mut unmerged, mut going_on, mut ended_count) = (Vec::new(), Vec::new(), 0);
        for_each_caught(self.modules.sessions.all_local(), |session| {
            match self.consequence(&session, &report) {
                Consequence::GoesOn => going_on.push(session),
                Consequence::Fetches => {
                    self.router.offline.fetch(&session, None);
                    going_on.push(session);
                }
                Consequence::NeedsMerge => unmerged.push(session),
                Consequence::Ends => ended_count += usize::from(self.end(&session)),
            }
        });
        log_ended(from, ended_count);
        self.router.services().for_each(|service| service.sessions_were_given_up(from, &going_on));
        self.await_merges(from, unmerged, report.time, Self::go_on_unmerged);
        self.router.presence.catch_up_with(from, report.time);
    }

    /// Ends those of `sessions` that were not merged within the last `time`, and are not merged soon.
    /// They lack stanzas of `node` until then, and hold back new ones.
    pub(crate) fn demand_merges(
        self: &Arc<Self>,
        node: NodeId,
        sessions: Vec<Arc<BoundSession>>,
        time: Duration,
    ) {
        self.await_merges(node, sessions, time, Self::end);
    }

    /// `forgo` handles a session that is not merged in time, and returns whether it has ended it.
    fn await_merges(
        self: &Arc<Self>,
        node: NodeId,
        mut sessions: Vec<Arc<BoundSession>>,
        time: Duration,
        forgo: fn(&Self, &BoundSession) -> bool,
    ) {
        let now = Instant::now();
        sessions.retain(|session| session.apply(StreamEvent::DemandMerge(now, time)));
        let mut waits = TaskSet::new();
        for session in sessions {
            let this = Arc::clone(self);
            let hold = GapHold::new(Arc::clone(&session));
            waits.spawn(async move {
                let _hold = hold;
                let merged = session.wait_for(move |life| life.awaited_merge() != Some(now));
                let has_ended = tokio::select! {
                    biased;
                    () = merged => return false,
                    () = this.wait_until_standing_in(&session, node) => false,
                    () = sleep(MERGE_TIME_MAX) => forgo(&this, &session),
                };
                session.apply(StreamEvent::ForgoMerge);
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

    /// Completes if `session` was adopted from `node`, and that is lost again before their merge.
    async fn wait_until_standing_in(&self, session: &BoundSession, node: NodeId) {
        if session.adoption().is_none_or(|from| from.node != node)
            || self.has_older_nodes.load(Ordering::Relaxed)
        {
            return std::future::pending().await;
        }
        let mut members = self.modules.cluster.watch_members();
        let _ = members.wait_for(|members| !members.contains(node)).await;
    }

    /// Lets a session go on whose adopted copy has not shown up: `catch_up` brings its messages.
    /// Returns whether it was ended instead.
    fn go_on_unmerged(&self, session: &BoundSession) -> bool {
        if session.adoption().is_some() || self.has_older_nodes.load(Ordering::Relaxed) {
            return self.end(session);
        }
        if let Some(session) = self.modules.sessions.local(session.number)
            && session.role().has_stream()
        {
            self.router.resumption.report_resumed_session(&session);
            self.router.presence.exchange_again(&session);
        }
        false
    }

    fn consequence(&self, session: &BoundSession, report: &MissedReport) -> Consequence {
        let entries = self.modules.sessions.of(session.jid.as_jid().bare_str());
        let rows = entries.iter().map(|entry| &entry.row);
        match (report.consequence((session.number, &session.row()), rows), session.adoption()) {
            // what a stand-in has missed does not matter to the session that gets its queue
            (Consequence::Ends, Some(from)) if from.is_silent => Consequence::NeedsMerge,
            (Consequence::NeedsMerge, _) if session.mirror().is_none() => Consequence::Ends,
            (consequence, _) => consequence,
        }
    }

    /// Ends a session without writing what is queued, which would move its client past the gap. Returns
    /// `false` if it is over already.
    pub(crate) fn end(&self, session: &BoundSession) -> bool {
        if session.is_handed_over() || self.modules.sessions.local(session.number).is_none() {
            return false;
        }
        let text = "stanzas were missed while the server's nodes were separated; connect again";
        let _hold = session.hold_messages();
        self.modules.sessions.release(session);
        let queued =
            session.outbox().abort(StreamError::new(StreamCondition::Reset, text).last_words());
        self.router.reroute_in_task(session.leftovers(queued));
        true
    }
}

fn log_ended(node: NodeId, sessions: usize) {
    if sessions > 0 {
        info!(%node, sessions, "ended sessions that have missed stanzas while this node was separated from another one");
    }
}
