//! Adoption: when a node is lost, the backup nodes of its resumable sessions continue these sessions.
//!
//! 1. The rows of those sessions linger, so stanzas are still addressed to the lost node. The cluster returns
//!    these envelopes at once. They are parked behind those that the lost node had not acknowledged.
//! 2. Each backup node creates disconnected sessions from its copies, and publishes their rows. They
//!    hold back new stanzas.
//! 3. Each node asks all nodes what they have adopted, and passes its parked envelopes on (`missed`).
//! 4. When all nodes have done so, the adopted sessions release what they have held back, and can be
//!    resumed, or adopted again. Only sessions that no node has adopted are reported as lost.
//!
//! If two nodes with sessions of one stream are lost, such as both nodes of a handover, the adopted session
//! is ended. Its messages go to the mailbox, and its client logs in again.
//!
//! A session whose client asks to resume takes these steps ahead of the rest (`waiting_clients`). If there
//! are many sessions, a waiting message has the same effect (`addressees`). `absence` handles the return of
//! the lost node.
//!
//! If a node ends during a standstill of this node, it may have served its clients without updating the
//! copies here. These copies are therefore adopted like those of a silent node. If other nodes have given
//! this node up meanwhile, it adopts nothing, and only routes the messages in the copies.

pub mod absence;
mod addressees;
mod adoptees;
mod logouts;
mod lost_requests;
mod lost_sessions;
mod missed;
mod turns;
mod waiting_clients;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::core::core_events::ReturnReason;
use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::events::{ClusterEvent, ClusterJob};
use jabiru_cluster::node::{ClusterNode, NodeId};
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_cluster::status::history::ClusterHistoryEvent;
use jabiru_host::thread::spawn_blocking;
use jabiru_session_manager::copy::SessionCopy;
use jabiru_session_manager::session::{
    BoundSession, DISCONNECTED, RESUMABLE, SessionNumber, SessionRef,
};
use jabiru_session_manager::session_backups::SessionBackups;
use jabiru_session_manager::sessions::{PUSH_SENT, SessionRegistry};
use jabiru_session_manager::stream_life::StreamEvent;
use jabiru_session_manager::stream_orders::StreamOrder;
use jabiru_util::compact::CompactSort;
use jabiru_util::supervision::{for_each_caught, is_fault_wanted, spawn};
use jabiru_util::unix_time::now_millis;
use jabiru_util::{info, metrics};
use jabiru_xmpp::jid::FullJid;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};

use self::absence::Absences;
use self::addressees::Addressees;
use self::adoptees::Adoptees;
use self::lost_sessions::SUCCESSORS;
use self::turns::{TURN_SESSIONS, Turns};
use self::waiting_clients::{PARKED, ParkedByNode};
use crate::RouterRef;
use crate::domain_service::ReturnedEnvelope;
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};
use crate::extension::{Modules, StreamEnd};

/// Asks a node which sessions of the given lost node it has adopted. The answer has the numbers that the
/// sessions had on the lost node.
const ADOPTED: Service<NodeId, Vec<SessionNumber>> =
    Service::new(129, "adopted sessions", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(STEP_TIME_MAX)
        .repeatable();

/// Asks a node to answer when it has passed on all stanzas that it had for the given lost node's sessions.
const AWAIT_MISSED: Service<NodeId, ()> =
    Service::new(130, "last stanzas for a lost node", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(STEP_TIME_MAX)
        .repeatable();

/// Asks a node to answer when it has adopted its share of the sessions of all lost nodes, including nodes
/// that it is about to give up. The answer is `true` if the asked node was still handling the loss of a node.
const AWAIT_ADOPTIONS: Service<(), bool> =
    Service::new(132, "adoptions that are under way", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(STEP_TIME_MAX)
        .repeatable();

/// How long another node may take to notice the same loss and to answer. This must exceed the time for which
/// an unreachable node stays a member (`CoreSettings::unreachable_max`).
const STEP_TIME_MAX: Duration = Duration::from_secs(15);

/// How long a client waits for all nodes to notice a loss, if no node knows the client's stream. Noticing
/// takes less than a second, and Smack waits 5 s for an answer. This is an unmeasured default.
const NOTICE_TIME_MAX: Duration = Duration::from_secs(3);

/// Maximum tries of a request to a node that does not answer within `STEP_TIME_MAX`, as when it adopts very
/// many sessions. An adopted session waits long enough for all tries of `ADOPTED` and `AWAIT_MISSED`.
const STEP_TRIES_MAX: usize = 8;

/// Maximum number of envelopes that are parked for one lost node: as many as the send queue to a node holds.
/// Further envelopes are routed again, as if no session had been adopted.
const PARKED_MAX: usize = 262_144;

/// The longest stall that this node can have without being given up. Other nodes give it up after 600 ms of
/// silence, but the usual gap between two heartbeats and one timer tick already use up part of that time.
const SHORT_STALL_MILLIS_MAX: u64 = 425;

/// Continues the resumable sessions of lost nodes, in the steps at the top of this file.
#[derive(Debug)]
pub struct Adoption {
    router: RouterRef,
    pub(crate) modules: Arc<Modules>,
    /// The backup nodes of this node's sessions, and the copies of other nodes' sessions.
    pub backups: Arc<SessionBackups>,
    /// Tracks absent nodes, and what their sessions miss until the nodes are back.
    pub absences: Arc<Absences>,
    losses: Mutex<HashMap<NodeId, Arc<Loss>>>,
    /// The recently lost nodes. An entry stays after this node has finished the adoption, because other nodes
    /// may not have noticed the loss yet.
    lately_lost: Mutex<Vec<(NodeId, Instant)>>,
}

/// The state of the adoption of one lost node's sessions.
#[derive(Debug)]
struct Loss {
    stage: watch::Sender<Stage>,
    /// Whether this node noticed the loss right after a standstill, so that its copies may be outdated.
    is_after_standstill: bool,
    adoptees: Mutex<Adoptees>,
    /// The accounts to adopt next, because a client asks to resume or a message waits for them.
    wishes: mpsc::UnboundedSender<Wish>,
    /// Finds the accounts for which a message waits. Set only if the sessions are adopted in several batches.
    addressees: OnceLock<Arc<Addressees>>,
    /// The sessions that `waiting_clients` releases next. Their rooms have been told of the adoption.
    announced: Mutex<Vec<SessionNumber>>,
    /// The parked envelopes of other nodes that `waiting_clients` has fetched.
    read_so_far: Arc<tokio::sync::Mutex<ParkedByNode>>,
    /// The envelopes that wait for the adoption; `None` once they are passed on. Used only in order with the
    /// events of the cluster.
    parked: Mutex<Option<Vec<ReturnedEnvelope>>>,
    adopters: OnceLock<Adopters>,
}

/// A request to adopt this account's sessions first. The channel closes when the adopted sessions exist.
type Wish = (Box<str>, oneshot::Sender<()>);

/// The nodes that have adopted sessions of a lost node.
#[derive(Debug, Default)]
struct Adopters {
    all: BTreeSet<NodeId>,
    by_number: HashMap<SessionNumber, NodeId>,
    /// See [`Adoption::originals`].
    originals: Arc<HashMap<SessionNumber, SessionRef>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Noticed,
    /// This node has made sessions from all its copies of the lost node's sessions.
    Adopted,
    /// This node has passed on its last parked envelope, and no row of the lost node lingers.
    Forwarded,
    /// This node has also forwarded all stanzas of the streams that it was handing over to the lost node.
    Drained,
    Settled,
}

impl Loss {
    async fn reach(&self, stage: Stage) {
        let _ = self.stage.subscribe().wait_for(|reached| *reached >= stage).await;
    }
}

impl Adoption {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        let header = EnvelopeHeader::new(EnvelopeCommand::SessionCopies, 1).pack(&Bytes::new());
        let backups = SessionBackups::new(&modules.cluster, &modules.sessions, header);
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            absences: Absences::new(router, modules, &backups),
            backups,
            losses: Mutex::default(),
            lately_lost: Mutex::default(),
        })
    }

    pub(crate) fn serve(self: &Arc<Self>) {
        let cluster = &self.modules.cluster;
        cluster.serve_async(ADOPTED, self, |this, lost| async move {
            let loss = this.wait_for_stage(lost, Stage::Adopted).await;
            loss.map(|loss| Vec::from_iter(loss.adoptees.lock().all.keys().copied()))
                .unwrap_or_default()
        });
        cluster.serve_async(PARKED, self, |this, (lost, first)| async move {
            this.read_parked(lost, first).await
        });
        cluster.serve_async(AWAIT_MISSED, self, |this, lost| async move {
            this.wait_for_stage(lost, Stage::Drained).await;
        });
        cluster.serve_async(SUCCESSORS, self, |this, lost| async move {
            this.modules.cluster.barrier_with(lost).await;
            this.router.resumption.successors_at(lost)
        });
        cluster.serve_async(AWAIT_ADOPTIONS, self, |this, ()| async move {
            for node in this.modules.cluster.unreported_members() {
                this.modules.cluster.barrier_with(node).await;
            }
            let is_settling = !this.losses.lock().is_empty();
            this.wait_for_all_losses(Stage::Adopted).await;
            is_settling
        });
        cluster.serve_now(PUSH_SENT, &self.modules.sessions, SessionRegistry::note_push_here);
        self.absences.serve();
    }

    /// Waits until this node has the rows of the sessions that other nodes are adopting. A node that joined
    /// after the loss has no lingering rows, and would otherwise assume that these sessions have ended.
    pub async fn wait_for_other_nodes(self: Arc<Self>) {
        let answers = self.ask_all(AWAIT_ADOPTIONS, ()).await;
        if answers.iter().any(|(_, was_settling)| *was_settling) {
            self.modules.cluster.barrier().await;
        }
    }

    /// This node parks nothing for a node that it has never met, so stanzas for that node could be lost. If
    /// `node` is such a node, waits until the other nodes have heard from it or have adopted its sessions.
    pub async fn wait_for_unmet_node(&self, node: NodeId) {
        let is_met = self.modules.cluster.members().contains(node)
            || self.router.node_changes.is_known(node)
            || self.absences.nodes().contains(&node);
        if !is_met {
            self.ask_all(ADOPTED, node).await;
            self.modules.cluster.barrier().await;
        }
    }

    /// Waits until `node` answers a barrier. If `node` is lost, waits to learn where its sessions are now.
    pub async fn wait_until_known(&self, node: NodeId) {
        self.wait_for_stage(node, Stage::Forwarded).await;
    }

    /// Waits until this node addresses no more stanzas to the nodes that it has lost so far.
    pub(crate) async fn wait_until_no_rows_linger(&self) {
        self.wait_for_all_losses(Stage::Forwarded).await;
    }

    async fn wait_for_all_losses(&self, stage: Stage) {
        let losses: Vec<Arc<Loss>> = self.losses.lock().values().cloned().collect();
        for loss in losses {
            loss.reach(stage).await;
        }
    }

    /// Whether the lost `node` might have gone on serving its clients, so that the copies here are outdated.
    pub fn may_have_gone_on(&self, node: NodeId) -> bool {
        self.modules.cluster.members().is_silent(node)
            || self.loss_of(node).is_some_and(|loss| loss.is_after_standstill)
    }

    /// The lost `node` may itself have adopted sessions from a third node. If that third node is back, the
    /// original sessions there must get the messages for the adopted ones. Returns the original of each such
    /// adopted session, unless a client has resumed the session or another node has adopted it again.
    pub fn originals(&self, node: NodeId) -> Arc<HashMap<SessionNumber, SessionRef>> {
        let loss = self.loss_of(node);
        let adopters = loss.as_ref().and_then(|loss| loss.adopters.get());
        adopters.map(|adopters| Arc::clone(&adopters.originals)).unwrap_or_default()
    }

    /// Whether this node still has envelopes parked for the sessions of `node`.
    pub(crate) fn is_adopting(&self, node: NodeId) -> bool {
        self.loss_of(node).is_some_and(|loss| *loss.stage.borrow() < Stage::Forwarded)
    }

    /// Waits until `node` has answered, or all members have noticed its loss. Returns whether its
    /// sessions are being adopted.
    pub async fn wait_until_noticed(&self, node: NodeId) -> bool {
        self.modules.cluster.barrier_with(node).await;
        let is_adopting = self.is_adopting(node);
        if is_adopting {
            self.modules.cluster.call_all(SUCCESSORS, &node).await;
        }
        is_adopting
    }

    /// Waits until all nodes have noticed each recent loss of a node. First checks the `unanswered` nodes,
    /// which may be lost too. Returns `false` if no node was lost recently, or after `NOTICE_TIME_MAX`.
    pub async fn wait_until_losses_are_noticed(&self, unanswered: &[NodeId]) -> bool {
        let noticed = async {
            for &node in unanswered {
                self.modules.cluster.barrier_with(node).await;
            }
            let lost = self.lately_lost().clone();
            for (node, _) in &lost {
                self.modules.cluster.call_all(SUCCESSORS, node).await;
            }
            !lost.is_empty()
        };
        tokio::time::timeout(NOTICE_TIME_MAX, noticed).await == Ok(true)
    }

    fn lately_lost(&self) -> MutexGuard<'_, Vec<(NodeId, Instant)>> {
        let mut lost = self.lately_lost.lock();
        lost.retain(|(_, since)| since.elapsed() < STEP_TIME_MAX);
        lost
    }

    /// Adopts the sessions of `account` ahead of others. The returned future completes when they are adopted.
    pub fn adopt_first(&self, account: &str) -> impl Future<Output = ()> + use<> {
        let mut turns = Vec::new();
        for loss in self.losses.lock().values() {
            let (done, turn) = oneshot::channel();
            let _ = loss.wishes.send((account.into(), done));
            turns.push(turn);
        }
        async move {
            for turn in turns {
                let _ = turn.await;
            }
        }
    }

    /// Calls all members, and repeats the calls that time out. A member that fails is left out of the result.
    async fn ask_all<Q, A>(&self, service: Service<Q, A>, request: Q) -> Vec<(ClusterNode, A)> {
        let cluster = &self.modules.cluster;
        let mut open: Vec<_> = cluster.members().iter().map(|member| member.node.clone()).collect();
        let mut answers = Vec::new();
        for _ in 0..STEP_TRIES_MAX {
            for (asked, answer) in
                cluster.call_each(service, std::mem::take(&mut open), &request).await
            {
                match answer {
                    Ok(answer) => answers.push((asked, answer)),
                    Err(CallError::TimedOut) => open.push(asked),
                    // that node is lost too
                    Err(_) => {}
                }
            }
        }
        answers
    }

    async fn wait_for_stage(&self, node: NodeId, stage: Stage) -> Option<Arc<Loss>> {
        self.modules.cluster.barrier_with(node).await;
        let loss = self.loss_of(node)?;
        loss.reach(stage).await;
        Some(loss)
    }

    fn loss_of(&self, node: NodeId) -> Option<Arc<Loss>> {
        self.losses.lock().get(&node).cloned()
    }

    /// Begins the adoption of the sessions of `node`. Must be called in order with the events of the cluster.
    pub(crate) fn handle_lost_node(self: &Arc<Self>, node: NodeId) {
        let (wishes, wished) = mpsc::unbounded_channel();
        let loss = Arc::new(Loss {
            stage: watch::Sender::new(Stage::Noticed),
            is_after_standstill: self.modules.cluster.standstill.is_unsettled(),
            adoptees: Mutex::default(),
            wishes,
            addressees: OnceLock::new(),
            announced: Mutex::default(),
            read_so_far: Arc::default(),
            parked: Mutex::new(Some(Vec::new())),
            adopters: OnceLock::new(),
        });
        self.lately_lost().push((node, Instant::now()));
        self.absences.begin(node);
        let (this, mut copies) = (Arc::clone(self), self.backups.copies.take(node));
        let was_given_up = self.was_given_up(node, loss.is_after_standstill);
        let mut current = self.loss_or(node, &loss);
        spawn(async move {
            // If the node has come back and is lost again, first let the earlier adoption finish. Its `Loss`
            // must stay registered until then, because other nodes wait for it to reach each `Stage`.
            while !Arc::ptr_eq(&current, &loss) {
                current.reach(Stage::Settled).await;
                current = this.loss_or(node, &loss);
            }
            // if the other nodes had given this node up, its copies are outdated and are not adopted: those
            // nodes have adopted newer copies, or have reported the sessions as lost
            let outdated =
                if was_given_up.await { std::mem::take(&mut copies) } else { HashMap::new() };
            let resumable = this.adopt_here(node, &loss, copies, wished).await;
            this.settle(node, &loss, resumable).await;
            for_each_caught(outdated.values(), |copy| this.router.offline.route_messages_of(copy));
            this.losses.lock().remove(&node);
            loss.stage.send_replace(Stage::Settled);
        });
    }

    /// Whether the other nodes may have given this node up before it lost `node`. If so, the copies here of
    /// the sessions of `node` are outdated.
    fn was_given_up(
        self: &Arc<Self>,
        node: NodeId,
        is_after_standstill: bool,
    ) -> impl Future<Output = bool> + use<> {
        let this = Arc::clone(self);
        let report_count = self.absences.report_count();
        let is_returning = self.absences.is_returning_to(node);
        let former = self.modules.cluster.members();
        async move {
            // After a standstill, other nodes may be about to report that they gave this node up, so wait.
            // That is needless if `node` is silent: noticing its loss took so long that the reports are here.
            if is_returning || !is_after_standstill || former.is_silent(node) {
                return is_returning;
            }
            this.modules.cluster.standstill.settled().await;
            let members = this.modules.cluster.members();
            let has_witness = former.others().any(|member| members.contains(member.node.id));
            this.absences.report_count() != report_count || !has_witness && this.has_stalled_long()
        }
    }

    /// Whether this node has recently stalled for so long that other nodes may have given it up.
    fn has_stalled_long(&self) -> bool {
        self.modules.cluster.history.entries().iter().any(|entry| {
            let ClusterHistoryEvent::Stalled { milliseconds } = entry.event else { return false };
            let age = Duration::from_millis(now_millis().saturating_sub(entry.at));
            milliseconds > SHORT_STALL_MILLIS_MAX && age < STEP_TIME_MAX
        })
    }

    /// Returns the `Loss` of `node` that is still being handled. If there is none, registers `next`.
    fn loss_or(&self, node: NodeId, next: &Arc<Loss>) -> Arc<Loss> {
        Arc::clone(self.losses.lock().entry(node).or_insert_with(|| Arc::clone(next)))
    }

    async fn settle(
        self: &Arc<Self>,
        node: NodeId,
        loss: &Arc<Loss>,
        resumable: Vec<TableEntry<SessionRow>>,
    ) {
        let cluster = &self.modules.cluster;
        while is_fault_wanted("adoption", b"slow") {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        loss.stage.send_replace(Stage::Adopted);
        let mut adopters = Adopters::default();
        if !resumable.is_empty() || !self.router.resumption.successors_at(node).is_empty() {
            for (adopter, adopted) in self.ask_all(ADOPTED, node).await {
                for number in adopted {
                    adopters.all.insert(adopter.id);
                    adopters.by_number.insert(number, adopter.id);
                }
            }
            // wait for the rows of the adopted sessions, which replace the lingering rows
            cluster.barrier().await;
        }
        self.absences.note_adopted(node, adopters.by_number.keys().copied());
        adopters.originals = Arc::new(self.find_originals(&resumable, &adopters.by_number));
        let adopters = loss.adopters.get_or_init(|| adopters);
        let mut lost = resumable;
        lost.retain(|entry| !adopters.by_number.contains_key(&entry.number));
        if !lost.is_empty() {
            // A second node may be lost too. Adopt its sessions first, because `end_incomplete_streams` must
            // see them to end those that share a stream with a session in `lost`.
            self.behind_returned(|| ()).await;
            self.wait_for_all_losses(Stage::Adopted).await;
        }
        // until now, the lingering rows have kept clients from resuming these streams
        cluster.tables().sessions.end_lingering(node);
        self.end_incomplete_streams(&lost);
        self.router.resumption.choices.wait_for_open().await;
        self.unpark(loss).await;
        loss.stage.send_replace(Stage::Forwarded);
        if !lost.is_empty() {
            let this = Arc::clone(self);
            spawn_blocking(move || this.report_unadopted(node, &lost));
        }
        self.router.resumption.wait_for_handovers_to(node).await;
        self.unpark(loss).await;
        loss.stage.send_replace(Stage::Drained);
        if !loss.adoptees.lock().all.is_empty() {
            self.ask_all(AWAIT_MISSED, node).await;
            cluster.barrier().await;
            // a node that has not answered may be lost too, and may have had the other session of a handover
            self.wait_until_no_rows_linger().await;
            let rest = loss.adoptees.lock().rest(node);
            for_each_caught(rest.sessions.values(), |session| self.release(session));
        }
        self.fail_inherited_requests(node);
    }

    /// If the adopted `session` was the successor in an unfinished handover, returns the node that has the
    /// predecessor, or that has adopted the predecessor.
    pub fn node_of_predecessor(&self, session: &BoundSession) -> Option<NodeId> {
        let lost = session.stream.adoption()?.node;
        let (jid, stamp) = (session.jid.as_jid(), session.adopted_stamp());
        let rows = self.modules.cluster.tables().sessions.find_reachable(jid.bare_str());
        rows.into_iter()
            .find(|it| *it.row.jid == *jid.as_str() && it.owner != lost && it.row.bound < stamp)
            .map(|it| it.owner)
    }

    /// Ends the adoption of `session`. To be called when it has all stanzas that were on their way to the
    /// lost node.
    fn release(&self, session: &Arc<BoundSession>) {
        if session.stream.adoption().is_none() {
            // `session` was not adopted: it is the successor of a lost session, whose queue it got from the
            // copy. Do not end its wait for a predecessor: a live node may be handing the stream over to it.
            session.stream.apply(StreamEvent::Merge(Instant::now()));
            self.router.presence.exchange_again(session);
            return;
        }
        // a live node would have finished its handover by now, so the predecessor's node is lost too
        if self.node_of_predecessor(session).is_some_and(|node| node != self.router.me()) {
            return self.absences.end_after_second_fault(session);
        }
        session.stream.apply(StreamEvent::EndAdoption);
        self.router.resumption.end_predecessor_wait(session.number);
    }

    /// Adopts the copies, and reports the lost node's sessions that are not resumable as lost. Returns the
    /// rows of its resumable sessions.
    async fn adopt_here(
        self: &Arc<Self>,
        node: NodeId,
        loss: &Arc<Loss>,
        mut copies: HashMap<SessionNumber, Box<SessionCopy>>,
        mut wishes: mpsc::UnboundedReceiver<Wish>,
    ) -> Vec<TableEntry<SessionRow>> {
        let this = Arc::clone(self);
        let rows = spawn_blocking(move || this.rows_of(node)).await.unwrap_or_default();
        let (resumable, others): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|entry| entry.row.flags & RESUMABLE != 0);
        self.absences.note_resumable(node, &resumable);
        let lost = self.lost_sessions(node, &resumable, &mut copies).await;
        for_each_caught(copies.values(), |copy| self.router.offline.route_messages_of(copy));
        let are_many = lost.len() > TURN_SESSIONS;
        let mut turns = Turns::new(lost);
        let turn_end = are_many.then(|| self.watch_for_messages(node, loss, &turns));
        while !turns.is_finished() {
            let waiting = std::iter::from_fn(|| wishes.try_recv().ok()).collect();
            self.take_turn(node, loss, &mut turns, waiting).await;
            if let Some(turn_end) = &turn_end {
                let _ = turn_end.try_send(());
            }
        }
        let sessions = loss.adoptees.lock().all.len();
        if sessions > 0 {
            info!(%node, sessions, "adopted sessions of a lost node");
            metrics::add(metrics::SESSIONS_ADOPTED, sessions);
        }
        let this = Arc::clone(self);
        let loss = Arc::downgrade(loss);
        // this task releases sessions early when their clients ask to resume; it ends with the adoption
        spawn(async move {
            while let Some(wish) = wishes.recv().await
                && let Some(loss) = loss.upgrade()
            {
                this.take_turn(node, &loss, &mut turns, vec![wish]).await;
            }
        });
        let presence = Arc::clone(&self.router.presence);
        spawn_blocking(move || presence.report_lost_sessions(node, &others));
        resumable
    }

    async fn take_turn(
        self: &Arc<Self>,
        node: NodeId,
        loss: &Arc<Loss>,
        turns: &mut Turns,
        wishes: Vec<Wish>,
    ) {
        let (accounts, _waiting): (Vec<_>, Vec<_>) = wishes.into_iter().unzip();
        let sessions = turns.take(&accounts);
        if !sessions.is_empty() {
            let (answer, answered) = oneshot::channel();
            self.modules.sessions.orders.send(StreamOrder::Adopt(node, sessions, answer));
            let adopted = answered.await.unwrap_or_default();
            loss.adoptees.lock().all.extend(adopted);
        }
        let numbers = turns.numbers_of(&accounts);
        if !numbers.is_empty() {
            spawn(Arc::clone(self).release_ahead(node, Arc::clone(loss), numbers));
        }
    }

    /// The session rows of the lost `node`, the latest first.
    fn rows_of(&self, node: NodeId) -> Vec<TableEntry<SessionRow>> {
        let (cluster, mut rows) = (&self.modules.cluster, Vec::new());
        cluster.tables().sessions.for_each_of(node, |entry| rows.push(entry));
        rows.compact_sort_by_key(|entry| std::cmp::Reverse(entry.row.bound));
        rows
    }

    fn report_unadopted(&self, node: NodeId, lost: &[TableEntry<SessionRow>]) {
        self.router.presence.report_lost_sessions(node, lost);
        self.router.services().for_each(|service| service.sessions_not_adopted());
        for entry in lost.iter().filter(|entry| entry.row.flags & DISCONNECTED != 0) {
            if let Ok(jid) = FullJid::parse(&entry.row.jid)
                && self.router.home_node_of(&jid.bare()) == self.router.me()
            {
                self.router.hooks.report_stream_end(&jid, StreamEnd::Lost);
            }
        }
    }

    /// Keeps an envelope that a lost node has not acknowledged, or returns it if no adopted session needs it.
    pub(crate) fn park(&self, returned: ReturnedEnvelope) -> Option<ReturnedEnvelope> {
        let is_refused = matches!(returned.reason, ReturnReason::Full | ReturnReason::TooLarge);
        if is_refused || !missed::is_for_sessions(&returned.header.command) {
            return Some(returned);
        }
        let Some(loss) = self.loss_of(returned.by) else { return Some(returned) };
        let mut parked = loss.parked.lock();
        match parked.as_mut() {
            Some(parked) if parked.len() < PARKED_MAX => {
                parked.push(returned);
                None
            }
            Some(_) => Some(returned),
            None => {
                drop(parked);
                self.pass_on(&loss, returned)
            }
        }
    }

    pub(crate) fn for_each_parked(&self, node: NodeId, visit: impl FnMut(&ReturnedEnvelope)) {
        if let Some(loss) = self.loss_of(node) {
            loss.parked.lock().iter().flatten().for_each(visit);
        }
    }

    /// Passes the parked envelopes on, after the cluster has returned those that were still in flight.
    async fn unpark(self: &Arc<Self>, loss: &Arc<Loss>) {
        let this = Arc::clone(self);
        let loss = Arc::clone(loss);
        self.behind_returned(move || {
            let parked = loss.parked.lock().take().unwrap_or_default();
            for_each_caught(parked, |returned| {
                if let Some(returned) = this.pass_on(&loss, returned) {
                    this.router.handle_undelivered(returned);
                }
            });
        })
        .await;
    }

    /// Runs `job` after the queued cluster events, such as returned envelopes. Returns `None` if it panics.
    async fn behind_returned<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = oneshot::channel();
        let job = ClusterJob::new(move || drop(done.send(job())));
        self.modules.cluster.events.send(ClusterEvent::Job(job));
        result.await.ok()
    }
}
