//! Catching up: after nodes were apart, sessions get what they have missed from stored data.
//!
//! 1. Each node notes on its disk when it runs without another one. Two nodes that meet compare these
//!    notes, and find the periods in which they were apart (`absence_ledger`, `stored_absences`).
//! 2. They ask the oldest member to lead a round. First, all nodes store and deliver the messages in transit.
//! 3. Each node then reads the archives and rosters of its sessions for the period, and gives each
//!    session what it has not had (`sweep`, `messages`, `rosters`, `settings`).
//! 4. Both nodes keep the period on disk until a round completes without a change of membership. Repeating a
//!    round is harmless, because sessions drop the messages whose ids they know.
//! 5. If a node cannot read an archive file, the round goes on without that file. The node keeps the period,
//!    and asks for another round when it can read the file again.
//!
//! A round cannot restore the order of messages. Nodes go on delivering while another node is silent, because
//! otherwise the last node left would serve no client. So a message that the other side has confirmed can
//! arrive after later messages of its sender. Also, a round brings only stored messages: if a message is in
//! no archive, and one device of the account has taken it, the other devices miss it.
//!
//! | data | what a round gives a session |
//! |---|---|
//! | messages of accounts | those of the archive whose ids it does not know; from before its login only if its client has queried the archive |
//! | messages of rooms | the same, from its entry on (`room_history`); for a subscriber, from its login on |
//! | offline messages | each connected session fetches them |
//! | contacts, block lists | pushes of the entries that were changed in the period (`rosters`, `settings`) |
//! | presence, occupants | the present state of each address whose presence has changed (`presence/separation`) |
//! | published items | the events of a service's items whose ids it does not know, and all PEP items of the period |
//!
//! For devices without a session, the period is stored. An archive query that begins within the period
//! returns the period's messages again.

mod absence_ledger;
mod holds;
mod messages;
mod pushes;
mod room_history;
mod rosters;
mod settings;
mod stored_absences;
mod sweep;

#[cfg(test)]
mod wire_format;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::delivery_token::{DeliveryToken, Transit};
use jabiru_session_manager::session::{BoundSession, READS_ARCHIVE, SessionNumber};
use jabiru_util::backoff::Backoff;
use jabiru_util::{debug, info, warn};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{sleep, timeout};

use self::absence_ledger::latest_period;
use self::holds::Holds;
pub use self::stored_absences::FormerAbsences;
use self::stored_absences::Separations;
use self::sweep::Sweep;
use crate::RouterRef;
use crate::archive::period::Period;
use crate::extension::Modules;

/// Asks a node to lead a round in which the listed nodes catch up on the period. As with `PREPARE` and
/// `SWEEP`, the answer says whether the work is done.
const LEAD: Service<(Period, Vec<NodeId>), bool> =
    Service::new(145, "round of catching up", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(PASS_TIME_MAX)
        .repeatable();

/// Asks a node for the latest period of separation that still needs a round.
const OPEN: Service<(), Option<Period>> =
    Service::new(148, "period to catch up on", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(60))
        .repeatable();

/// Asks a node to hold back new messages, and to store and deliver those in transit.
const PREPARE: Service<Round, bool> =
    Service::new(146, "beginning of catching up", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(60))
        .repeatable();

/// Asks a node to give its sessions what they have missed.
const SWEEP: Service<Round, bool> =
    Service::new(147, "sessions that catch up", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(PASS_TIME_MAX)
        .repeatable();

/// Tells a node that the sender is connected to the listed nodes again. The sender may pass their new
/// messages on to that node's sessions before that node has reconnected to them itself.
const MEETING: Service<Vec<NodeId>, ()> =
    Service::new(142, "nodes that are back", Codec::POSTCARD, Codec::POSTCARD);

/// Tells a node that the sender can read an archive file again. The nodes must compare their logs and run a
/// round again, because they have done both without the messages of that file.
const RESTORED: Service<NodeId, ()> =
    Service::new(154, "restored archive files", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(PASS_TIME_MAX)
        .repeatable();

/// Deadline for one request to a node to catch its sessions up. The next request does what is left.
const PASS_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// A round fails after this many `SWEEP` requests to each node, so that other periods get their turn.
const PASSES_MAX: usize = 8;

/// How long a round waits for the disks before it is tried again. This is an unmeasured default.
const STORE_TIME_MAX: Duration = Duration::from_secs(5);

/// The pauses before an unfinished request to catch up, or to lead a round, is sent again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));

/// The pauses between two checks whether any node still needs a round. Sessions hold back messages till then.
const OPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// Pause between two tries to bring missed messages to the sessions that still wait. Unmeasured default.
const REST_PAUSE: Duration = Duration::from_millis(500);

/// Deserializes an optional last field of a postcard value. Returns the default if the field is missing.
fn appended<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(input).unwrap_or_default())
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Round {
    number: u64,
    period: Period,
    members: Vec<NodeId>,
}

#[derive(Debug)]
struct LedRound {
    round: Round,
    arrivals: Vec<(NodeId, u64)>,
    is_done: bool,
}

/// Leads the rounds of catching up, and does this node's part in them.
#[derive(Debug)]
pub struct CatchUp {
    router: RouterRef,
    modules: Arc<Modules>,
    separations: Arc<Separations>,
    holds: Holds,
    /// Locked while the round runs, so that one round serves all nodes that ask.
    led: Mutex<Option<LedRound>>,
    /// This node's part in the latest round, with the round's number. Locked while sessions catch up.
    sweep: Mutex<Option<(u64, Sweep)>>,
    /// The number of the latest round for which sessions have begun to hold back messages.
    held_for: AtomicU64,
    /// The latest round that has brought missed messages to this node's sessions, with its [`Sweep::begin`].
    served: watch::Sender<Option<(Round, Instant)>>,
}

impl CatchUp {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            separations: Separations::new(router, modules),
            holds: Holds::default(),
            led: Mutex::default(),
            sweep: Mutex::default(),
            held_for: AtomicU64::new(0),
            served: watch::Sender::new(None),
        })
    }

    pub(crate) fn serve(self: &Arc<Self>) {
        let cluster = &self.modules.cluster;
        cluster.serve_async(LEAD, self, |this, (period, members)| this.lead(period, members));
        cluster.serve_async(OPEN, &self.separations, async |this, ()| this.open_period().await);
        cluster.serve_async(PREPARE, self, Self::prepare);
        cluster.serve_async(SWEEP, self, Self::sweep);
        cluster.serve_now(MEETING, self, |this: &Self, nodes: Vec<NodeId>| {
            if this.separations.note_announced(&nodes) {
                this.hold_messages();
            }
        });
        cluster.serve_async(RESTORED, self, |this: Arc<Self>, node: NodeId| {
            if node != this.router.me()
                && let Some(log) = this.router.archive().log()
            {
                log.start_catch_up(node);
            }
            async move {
                *this.led.lock().await = None;
            }
        });
        self.separations.serve();
        messages::serve(&self.router);
        rosters::serve(&self.router);
        settings::serve(&self.router);
    }

    /// Notes a change of membership. Must be called in order with the other events of the cluster.
    pub(crate) fn members_changed(&self, members: &Arc<ClusterMembers>) {
        let returned = self.separations.note_members(members);
        if returned.is_empty() {
            return;
        }
        self.hold_messages();
        // sent now, so that it arrives before any message that this node passes on from the returned nodes
        for member in members.others() {
            self.modules.cluster.send_notice(MEETING, member.node.id, &returned);
        }
    }

    /// Returns the times in which this node, under its former name, ran without other nodes. To be called
    /// before it meets other nodes.
    pub fn take_over_absences(&self) -> FormerAbsences {
        self.separations.take_over_absences()
    }

    /// Requests rounds for the time in which this node ran apart under its former name, and waits for them.
    /// After that, the sessions of all members have the messages that this node stored in that time.
    pub async fn make_up_for(&self, former: &FormerAbsences) {
        let members = self.modules.cluster.members();
        self.separations.owe_former(former, |node| members.named(node).is_some());
        self.separations.wait_until_all_are_swept().await;
    }

    /// Notes that this node is in use, so that from now on it records which nodes are missing. Call it before
    /// a client logs in at this node, and before an account's message is archived here.
    pub fn note_work(&self) {
        self.separations.note_work();
    }

    /// If `request` queries the archive after a given message, notes that the client has that message. Call
    /// it before setting `flag`, the session flag that the request causes.
    pub(crate) fn note_request(&self, session: &BoundSession, request: &Stanza, flag: u8) {
        // from its first archive query on, a client must also get missed messages from before its login
        if flag == READS_ARCHIVE
            && !messages::reads_archive(session)
            && let Some(session) = self.modules.sessions.local(session.number)
        {
            self.holds.include(&session);
        }
        if self.modules.sessions.may_have_to_catch_up()
            && let Some(known) = messages::id_before_query(session, request)
        {
            session.note_seen(known);
        }
    }

    /// Notes whether a client's presence or IQ asks a room of this server for earlier messages.
    pub(crate) fn note_addressed(&self, session: &BoundSession, stanza: &Stanza) {
        if let Some(to) = &stanza.to
            && self.modules.muc_domains.contains(to.domain())
        {
            let now_millis = self.modules.durable.cluster_time_millis();
            room_history::note(session, to.bare_str(), stanza, now_millis);
        }
    }

    /// Notes when `room` has confirmed the entry of `session`. If the client never queries archives, a round
    /// gives it only the room's messages from after that time.
    pub fn note_welcome(&self, session: &BoundSession, room: &str) {
        if !messages::reads_archive(session) {
            room_history::note_welcome(session, room, self.modules.durable.cluster_time_millis());
        }
    }

    /// Whether this is the only node, so that no round can come. Sessions then need not remember message ids.
    pub fn is_needless(&self) -> bool {
        self.separations.is_only_node.load(Ordering::Relaxed)
    }

    /// Makes all sessions hold back new messages until the next round has brought the missed ones.
    pub(crate) fn hold_messages(&self) {
        self.holds.begin(&self.modules.sessions.all_local());
    }

    /// If sessions hold back messages for a round, makes the successor `session` do so too, because its
    /// stream may not have caught up on its former node.
    pub(crate) fn hold_successor(&self, session: &Arc<BoundSession>) {
        self.separations.note_successor();
        self.holds.include(session);
    }

    /// Waits until a session no longer holds back messages for a round, or has ended. The hold of an ended
    /// session lasts until all nodes have finished, and its fetch would block the next session of its JID.
    pub(crate) async fn wait_for_session(&self, number: SessionNumber) {
        if let Some(session) = self.router.resumption.current_or_former(number) {
            session.stream.wait_for(|life| !life.expects_missed_messages()).await;
        }
    }

    /// Runs until the process ends.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.separations.keep(), self.request_rounds(), self.end_holds());
    }

    async fn end_holds(&self) {
        loop {
            let needless = async {
                tokio::select! {
                    biased;
                    () = self.wait_until_no_period_is_open() => {}
                    () = self.wait_until_database_is_away() => {}
                    () = self.serve_rest() => {}
                }
            };
            self.holds.end_next(&self.modules.cluster.standstill, needless).await;
        }
    }

    /// Returns when the database is known to be unreachable. No round can read the archives then, so sessions
    /// must stop holding back messages, or online users could not chat.
    async fn wait_until_database_is_away(&self) {
        // messages that are already on their way between nodes can still be put in order
        self.modules.cluster.barrier().await;
        self.modules.durable.wait_for_proof_of_outage().await;
        warn!(
            "the database is away after nodes were separated: new messages go ahead of missed ones"
        );
    }

    /// Delivers missed messages to the sessions that the last `SWEEP` request left waiting. Otherwise they
    /// would wait for the next `SWEEP`, which a slow disk on any node can delay. Never returns.
    async fn serve_rest(&self) {
        loop {
            sleep(REST_PAUSE).await;
            let served = self.served.borrow().clone();
            let current = served.filter(|(round, _)| round.members == self.member_ids());
            let Some((round, begin)) = current else { continue };
            let mut sessions = self.modules.sessions.all_local();
            sessions.retain(|session| {
                session.stream.awaited_round().is_some_and(|since| since <= begin)
            });
            if !sessions.is_empty() {
                Sweep::new(&self.router, round.period, begin).serve(&self.router, sessions).await;
            }
        }
    }

    async fn wait_until_no_period_is_open(&self) {
        let cluster = &self.modules.cluster;
        cluster.barrier().await;
        let mut backoff = OPEN_BACKOFF;
        loop {
            // a node that is about to become a member here may need a round, and cannot be asked yet
            if self.separations.open_period().await.is_none() && !cluster.has_pending_members() {
                let answers = cluster.call_all(OPEN, &()).await;
                if answers.into_iter().all(|(_, open)| open == Ok(None)) {
                    return;
                }
            }
            sleep(backoff.next_pause()).await;
        }
    }

    fn member_ids(&self) -> Vec<NodeId> {
        self.modules.cluster.members().iter().map(|member| member.node.id).collect()
    }

    fn arrivals(&self) -> Vec<(NodeId, u64)> {
        self.modules.cluster.members().iter().map(|one| (one.node.id, one.arrival)).collect()
    }

    async fn request_rounds(&self) {
        let cluster = &self.modules.cluster;
        let mut backoff = BACKOFF;
        let mut announced_count = 0;
        loop {
            let period = self.separations.next_period().await;
            let restored_count = self.separations.restored_count();
            if announced_count != restored_count {
                let answers = cluster.call_all(RESTORED, &self.router.me()).await;
                if answers.into_iter().all(|(_, answer)| answer.is_ok()) {
                    announced_count = restored_count;
                } else {
                    sleep(backoff.next_pause()).await;
                }
                continue;
            }
            let arrivals = self.arrivals();
            let ids = self.member_ids();
            let leader = ids.iter().copied().next().unwrap_or(self.router.me());
            let answer = cluster.call(LEAD, leader, &(period, ids)).await;
            if answer == Ok(true)
                && arrivals == self.arrivals()
                && restored_count == self.separations.restored_count()
            {
                self.separations.note_swept(period);
                backoff.reset();
            } else if timeout(backoff.next_pause(), self.separations.changed()).await.is_ok() {
                backoff.reset();
            }
        }
    }

    async fn lead(self: Arc<Self>, asked: Period, members: Vec<NodeId>) -> bool {
        let mut latest = self.led.lock().await;
        let arrivals = self.arrivals();
        if members != self.member_ids() {
            return false;
        }
        latest.take_if(|led| led.arrivals != arrivals);
        if latest.as_ref().is_some_and(|led| led.is_done && led.round.period.includes(asked)) {
            return true;
        }
        // asks the other nodes too: their times for this split may differ, or they may know of a later split
        let answers = self.modules.cluster.call_all(OPEN, &()).await;
        let open = answers.into_iter().filter_map(|(_, answer)| answer.ok().flatten());
        let period = latest_period(open.chain([asked])).unwrap_or(asked);
        latest.take_if(|led| !led.round.period.includes(period));
        let led = latest.get_or_insert_with(|| {
            let round = Round { number: rand::random(), period, members };
            LedRound { round, arrivals, is_done: false }
        });
        if !led.is_done && self.run_round(&led.round).await && led.arrivals == self.arrivals() {
            let seconds = period.last.saturating_sub(period.first) / 1_000_000;
            info!(seconds, "sessions have caught up on a time in which nodes were separated");
            led.is_done = true;
        }
        led.is_done && led.round.period.includes(asked)
    }

    async fn run_round(&self, round: &Round) -> bool {
        Arc::clone(&self.router.adoption).wait_for_other_nodes().await;
        if !self.ask_all(PREPARE, round).await {
            return false;
        }
        let store =
            || timeout(STORE_TIME_MAX, self.router.archive().store_separation(round.period));
        // stores the period now, for the clients that log in during the round; a failure is noticed below
        let _ = store().await;
        let mut backoff = BACKOFF;
        for _ in 0..PASSES_MAX {
            if self.ask_all(SWEEP, round).await {
                return matches!(store().await, Ok(Ok(())));
            }
            if round.members != self.member_ids() {
                break;
            }
            sleep(backoff.next_pause()).await;
        }
        false
    }

    async fn ask_all(&self, service: Service<Round, bool>, round: &Round) -> bool {
        let mut answers = self.modules.cluster.call_all(service, round).await;
        answers.retain(|(_, answer)| *answer != Ok(true));
        debug!(
            topic = service.topic(),
            first = round.period.first,
            last = round.period.last,
            unfinished = %Vec::from_iter(answers.iter().map(|(node, _)| node.name.as_str())).join(", "),
            "step of catching up"
        );
        answers.is_empty()
    }

    async fn prepare(self: Arc<Self>, round: Round) -> bool {
        if round.members != self.member_ids() {
            return false;
        }
        // the hold usually began when the nodes reconnected, but this node may have started after that
        if self.held_for.swap(round.number, Ordering::Relaxed) != round.number {
            self.hold_messages();
        }
        // waits for messages in transit: they would count as missed, and overtake those that are held back
        self.modules.cluster.barrier().await;
        self.router.adoption.absences.wait_for_reports().await;
        // This round will release every session that began to hold back before `begin`. If there has been a
        // later split, those sessions must wait for its messages too, so this round fails.
        let begin = Instant::now();
        if self.separations.open_period().await.is_some_and(|open| open.last > round.period.last) {
            return false;
        }
        // if this node's disk hangs, it cannot store the other side's rows, so it does not wait for them
        let is_ready = timeout(STORE_TIME_MAX, self.router.archive().flush()).await.is_ok()
            && (self.modules.durable.slow_commit().is_some()
                || self.modules.offline.wait_for_sync().await);
        let mut sweep = self.sweep.lock().await;
        match sweep.as_mut() {
            Some((number, sweep)) if *number == round.number => sweep.begin = begin,
            _ => *sweep = Some((round.number, Sweep::new(&self.router, round.period, begin))),
        }
        is_ready
    }

    async fn sweep(self: Arc<Self>, round: Round) -> bool {
        let mut latest = self.sweep.lock().await;
        let Some((_, sweep)) = latest.as_mut().filter(|(number, _)| *number == round.number) else {
            return false;
        };
        if round.members != self.member_ids() {
            return false;
        }
        let served = sweep.serve(&self.router, self.modules.sessions.all_local()).await;
        self.served.send_replace(Some((round.clone(), sweep.begin)));
        if !sweep.correct(&self.router, served).await {
            return false;
        }
        // The round must not count as done until the sessions' copies have all that the round has brought.
        // Otherwise the loss of this node would lose these stanzas.
        let (guard, mirrored) = oneshot::channel::<()>();
        let token = DeliveryToken::default().with_transit(Transit::of(guard));
        self.router.adoption.backups.forward_when_mirrored(token);
        timeout(STORE_TIME_MAX, mirrored).await.is_ok() && round.members == self.member_ids()
    }
}
