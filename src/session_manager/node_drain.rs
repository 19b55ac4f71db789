//! Drains this node: new clients are sent to other nodes. Connected clients stay until a deadline, if there
//! is one, and are then asked to reconnect, a few at a time. Resumable sessions are handed over to other
//! nodes, where their clients resume them. If all clients leave before the deadline, the handovers begin
//! early. A node that takes long to join the cluster also sends new clients to other nodes.
//!
//! A client that comes to resume its stream is not redirected. A redirection is a stream error, and Gajim and
//! Smack forget their session at any stream error. They do not follow the redirection either.
//!
//! A node "serves" if it has joined the cluster and is neither draining nor stopping. If no other
//! node serves, a draining node keeps its sessions and accepts new clients. So the service
//! continues even if all nodes are drained. The drain state is not saved: a node that is restarted
//! accepts clients again.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jabiru_cluster::handle::Cluster;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::{NodeId, NodeState};
use jabiru_cluster::services::{Codec, Service};
use jabiru_util::info;
use jabiru_util::supervision::spawn;
use jabiru_util::task::TaskSet;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};

use crate::session::{BoundSession, CONTINUED, DISCONNECTED};
use crate::sessions::SessionRegistry;
use crate::stream_orders::StreamOrder;

/// Asks a node where clients reach it. The request [`WEBSOCKET`] asks for the node's WebSocket URL, and an
/// empty request asks for its address.
pub(super) const ENDPOINT: Service<String, String> =
    Service::new(15, "address for clients", Codec::TEXT, Codec::TEXT)
        .deadline(Duration::from_secs(1));

pub(super) const WEBSOCKET: &str = "websocket";

/// How long a node still accepts new clients after it has started to drain. This gives a load
/// balancer time to stop sending clients here. The value is enough for a balancer that checks the
/// node every second and reacts after two failed checks.
pub const GRACE: Duration = Duration::from_secs(5);

/// How long new clients wait for this node to join the cluster, before they are sent to other
/// nodes.
///
/// This is an unmeasured default, chosen so that a restarted node need not send clients away. A
/// restarted node still has its data, and so joins in less than a second.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(2);

/// How often a draining node asks the other nodes for the addresses at which clients reach them.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// How long a draining node waits for another node to start serving, before it concludes that no
/// other node serves. A node that starts to serve announces this within one heartbeat interval.
/// This is an unmeasured default.
const PEER_WAIT_MAX: Duration = Duration::from_secs(1);

/// Number of clients that are asked to reconnect in each [`MOVE_INTERVAL`] of 100 ms.
///
/// This is an unmeasured default. It causes 500 logins a second on the other nodes. For comparison,
/// two CPU cores handle a higher rate in `benches/storm.rs`.
const MOVE_BATCH_MAX: usize = 50;
const MOVE_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of sessions that are being handed over at a time. This is an unmeasured default.
const HANDOVERS_MAX: usize = 256;

/// What has become of the sessions of a node that drains or stops.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MovedSessions {
    /// Sessions that were handed over to another node.
    pub handed_over: usize,
    /// Sessions that their backup nodes adopt when this node has gone.
    pub left_to_backups: usize,
    /// Sessions that have ended, and whose clients were told to log in again.
    pub ended: usize,
    /// Sessions that have ended while their clients had no connection.
    pub ended_asleep: usize,
}

impl MovedSessions {
    fn count_ended(&mut self, session: &BoundSession) {
        *if session.is_asleep() { &mut self.ended_asleep } else { &mut self.ended } += 1;
    }
}

impl fmt::Display for MovedSessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = vec![
            (self.handed_over, "handed over"),
            (self.left_to_backups, "left to backup nodes"),
            (self.ended, "asked to connect again"),
            (self.ended_asleep, "without a connection ended"),
        ];
        parts.retain(|(count, _)| *count > 0);
        if parts.is_empty() {
            parts.push((0, "asked to connect again"));
        }
        let text = |(count, what): &(usize, &str)| {
            format!("{count} session{} {what}", if *count == 1 { "" } else { "s" })
        };
        f.write_str(&parts.iter().map(text).collect::<Vec<_>>().join(", "))
    }
}

/// The result of one attempt to hand a session over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HandoverOutcome {
    Taken,
    /// The session was still waiting for stanzas from an earlier session, so a later attempt might succeed.
    TooEarly,
    Refused,
}

impl HandoverOutcome {
    /// Classifies a handover attempt. A failed attempt was too early if the session lacked part of its queue
    /// meanwhile. To detect that, `mark` is read from `whole_queue_mark` before the attempt.
    fn of(session: &BoundSession, mark: Option<u16>, is_taken: bool) -> Self {
        if is_taken {
            Self::Taken
        } else if mark.is_some() && mark == session.stream.whole_queue_mark() {
            Self::Refused
        } else {
            Self::TooEarly
        }
    }
}

/// The sessions that a node had when it began to stop or to leave.
#[derive(Debug)]
pub struct Departure<'a> {
    drain: &'a NodeDrain,
    sessions: Vec<Arc<BoundSession>>,
}

impl Departure<'_> {
    /// Hands the resumable sessions over to other nodes, but begins no handover after `deadline`.
    /// This node must have announced that it leaves. Safe to cancel.
    pub async fn hand_over(&self, deadline: Option<Instant>) {
        let is_in_time = || deadline.is_none_or(|deadline| Instant::now() < deadline);
        let sessions = self.sessions.clone().into_iter().take_while(|_| is_in_time());
        self.drain.hand_over_each(sessions, |_, _| {}).await;
    }

    /// Tells this node not to end its remaining resumable sessions when it stops. Their backup nodes then
    /// adopt them, as if this node had been killed.
    pub fn leave_rest_to_backups(&self) {
        self.drain.state.lock().leaves_sessions = true;
    }

    /// Counts the sessions by what happens to them if this node stops now.
    pub fn outcome(&self) -> MovedSessions {
        let mut moved = MovedSessions::default();
        for session in &self.sessions {
            if session.stream.is_handed_over() {
                moved.handed_over += 1;
            } else if self.drain.is_left_to_backup(session) {
                moved.left_to_backups += 1;
            } else {
                moved.count_ended(session);
            }
        }
        moved
    }
}

/// The drain state of this node, and the addresses at which the other nodes accept clients.
#[derive(Debug)]
pub struct NodeDrain {
    cluster: Arc<Cluster>,
    sessions: Arc<SessionRegistry>,
    /// Where clients reach this node.
    endpoint: ClientEndpoint,
    state: Mutex<State>,
    listeners_closed: watch::Sender<bool>,
    /// The cached result of [`Self::wait_for_slow_join`]: whether new clients can be sent to
    /// another node while this one is joining the cluster.
    can_redirect: OnceCell<bool>,
}

/// Where clients reach a node directly, bypassing load balancers. A field is empty if the node has
/// no such address configured.
#[derive(Debug, Clone, Default)]
pub struct ClientEndpoint {
    /// Where all except WebSocket clients connect: a host name or IP address, with or without a port.
    pub address: String,
    /// The URL at which WebSocket clients connect.
    pub url: String,
}

#[derive(Debug, Default)]
struct State {
    since: Option<Instant>,
    /// Whether this node is stopping. Then its drain state does not change any more.
    is_stopping: bool,
    /// See [`Departure::leave_rest_to_backups`].
    leaves_sessions: bool,
    /// Whether this node had resumable sessions when the drain began. Their clients might come to resume.
    expects_resumptions: bool,
    deadline: Option<SystemTime>,
    task: Option<AbortHandle>,
    /// The addresses at which the other serving nodes accept clients. A redirect uses the first
    /// entry whose node still serves, and moves that entry to the end, so the nodes take turns.
    endpoints: Vec<(NodeId, ClientEndpoint)>,
}

/// The result of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainOutcome {
    /// New clients go to other nodes, and connected clients stay.
    Begun {
        /// Number of sessions on this node.
        stay: usize,
    },
    /// All clients have gone, or were asked to reconnect at the deadline.
    Moved {
        /// What has become of the sessions.
        moved: MovedSessions,
    },
    /// No other node serves clients: sessions stay, and new clients are accepted.
    Alone {
        /// Number of sessions on this node.
        stay: usize,
    },
    /// Another command or a shutdown of this node has interrupted the drain, before all clients
    /// were asked to reconnect.
    Replaced,
}

/// Why the drain state cannot be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DrainStateError {
    /// The node does not serve yet.
    #[error("the node is still joining, and does not serve yet")]
    Joining,
    /// The node is stopping.
    #[error("the node is already stopping")]
    Stopping,
}

impl NodeDrain {
    /// Creates the state of a node that does not drain.
    pub fn new(
        cluster: Arc<Cluster>,
        sessions: Arc<SessionRegistry>,
        endpoint: ClientEndpoint,
    ) -> Arc<Self> {
        let drain = Arc::new(Self {
            cluster,
            sessions,
            endpoint,
            state: Mutex::default(),
            listeners_closed: watch::Sender::new(false),
            can_redirect: OnceCell::new(),
        });
        drain.cluster.serve_now(ENDPOINT, &drain, |drain, request| match request == WEBSOCKET {
            true => drain.endpoint.url.clone(),
            false => drain.endpoint.address.clone(),
        });
        drain
    }

    /// Starts to drain this node. If it is already draining, replaces the deadline.
    ///
    /// With a `deadline`, connected clients are asked to reconnect after that time, and the
    /// function returns when all of them have been asked or have gone. Without a `deadline`, connected clients
    /// stay, and the function returns within a second.
    ///
    /// # Errors
    /// [`DrainStateError`] if the node is joining or stopping.
    pub async fn drain(
        self: &Arc<Self>,
        deadline: Option<Duration>,
    ) -> Result<DrainOutcome, DrainStateError> {
        let (done, outcome) = oneshot::channel();
        let resumable = self.sessions.some_local(1, |session| session.mirror().is_some());
        {
            let mut state = self.state.lock();
            self.may_change(&state)?;
            let now = Instant::now();
            let end = deadline.map(|deadline| now + deadline);
            state.since.get_or_insert(now);
            state.expects_resumptions |= !resumable.is_empty();
            state.deadline = deadline.map(|deadline| SystemTime::now() + deadline);
            let task = spawn(Arc::clone(self).run(end, done)).abort_handle();
            if let Some(previous) = state.task.replace(task) {
                previous.abort();
            }
            self.cluster.set_state(NodeState::Draining);
            info!(seconds = deadline.map(|deadline| deadline.as_secs()), "draining");
        }
        let stay = self.sessions.count();
        match deadline {
            None if self.others_serve_soon().await => Ok(DrainOutcome::Begun { stay }),
            None => Ok(DrainOutcome::Alone { stay }),
            // if the task ends without a result, another command has aborted it
            Some(_) => Ok(outcome.await.unwrap_or(DrainOutcome::Replaced)),
        }
    }

    /// Stops draining and serves again. Returns whether the node was draining.
    ///
    /// # Errors
    /// [`DrainStateError`] if the node is joining or stopping.
    pub fn undrain(&self) -> Result<bool, DrainStateError> {
        let mut state = self.state.lock();
        self.may_change(&state)?;
        let previous = std::mem::take(&mut *state);
        if let Some(task) = previous.task {
            task.abort();
            self.listeners_closed.send_replace(false);
            self.cluster.set_state(NodeState::Serving);
            info!("serving again");
        }
        Ok(previous.since.is_some())
    }

    /// Announces to the other nodes that this node is stopping.
    pub fn leave(&self) {
        let mut state = self.state.lock();
        let previous =
            std::mem::replace(&mut *state, State { is_stopping: true, ..State::default() });
        if let Some(task) = previous.task {
            task.abort();
        }
        self.cluster.set_state(NodeState::Leaving);
    }

    /// Lists the sessions that are not handed over yet. Called when this node begins to stop or to leave.
    pub fn departure(&self) -> Departure<'_> {
        let mut sessions = self.sessions.all_local();
        sessions.retain(|session| !session.stream.is_handed_over());
        Departure { drain: self, sessions }
    }

    /// Whether `session` must not end although this node stops, because its backup node adopts it.
    pub fn is_left_to_backup(&self, session: &BoundSession) -> bool {
        let (members, leaves_sessions) =
            (self.cluster.members(), self.state.lock().leaves_sessions);
        let backup = session.mirror().and_then(|mirror| members.get(mirror.backup_node()?));
        leaves_sessions && backup.is_some_and(|backup| backup.state != NodeState::Leaving)
    }

    async fn hand_over_each(
        &self,
        mut sessions: impl Iterator<Item = Arc<BoundSession>>,
        mut report: impl FnMut(&BoundSession, HandoverOutcome),
    ) {
        let members = self.cluster.members();
        let has_taker = members
            .others()
            .any(|member| member.state != NodeState::Leaving && member.state != NodeState::Joining);
        let mut handovers = TaskSet::new();
        loop {
            while handovers.len() < HANDOVERS_MAX
                && let Some(session) = sessions.next()
            {
                let mark = session.stream.whole_queue_mark();
                if !has_taker || session.mirror().is_none() {
                    report(&session, HandoverOutcome::of(&session, mark, false));
                    continue;
                }
                let (answer, handover) = oneshot::channel();
                let order = StreamOrder::Move(Arc::clone(&session), answer);
                self.sessions.orders.send(order);
                handovers.spawn(async move { (session, mark, handover.await.unwrap_or(false)) });
            }
            match handovers.join_next().await {
                Some(Ok((session, mark, is_taken))) => {
                    report(&session, HandoverOutcome::of(&session, mark, is_taken));
                }
                Some(Err(_)) => {}
                None => return,
            }
        }
    }

    /// The deadline at which connected clients are asked to reconnect. `None` if there is none.
    pub fn deadline(&self) -> Option<SystemTime> {
        self.state.lock().deadline
    }

    /// Waits until this node's time for joining the cluster is up. That time ends `JOIN_WAIT_MAX` after this
    /// node sees another node that accepts clients. The function does not notice a successful join, so the
    /// caller must drop the future once this node has joined.
    ///
    /// Returns `true` if this node knows the address of another node, and so can redirect new
    /// clients. On `false`, the caller should close the client port, so that clients try another
    /// node at once.
    pub async fn wait_for_slow_join(self: &Arc<Self>) -> bool {
        *self.can_redirect.get_or_init(|| self.find_endpoints_after_slow_join()).await
    }

    async fn find_endpoints_after_slow_join(self: &Arc<Self>) -> bool {
        let mut members = self.cluster.watch_members();
        // this fails only if the cluster has ended, and then the process ends too
        let _ = members.wait_for(|members| has_other_serving_node(members)).await;
        sleep(JOIN_WAIT_MAX).await;
        self.refresh_endpoints().await;
        let is_known =
            self.state.lock().endpoints.iter().any(|(_, endpoint)| !endpoint.address.is_empty());
        if is_known {
            spawn(Arc::clone(self).refresh_until_joined());
        }
        is_known
    }

    /// Repeatedly asks the other nodes where they accept clients, until this node has joined.
    /// Asking once is not enough: another node may restart meanwhile, and no address is known for
    /// its new node id.
    async fn refresh_until_joined(self: Arc<Self>) {
        while self.is_joining() {
            sleep(REFRESH_INTERVAL).await;
            self.refresh_endpoints().await;
        }
    }

    fn is_joining(&self) -> bool {
        let members = self.cluster.members();
        members.get(members.me()).is_none_or(|me| me.state == NodeState::Joining)
    }

    /// The stream error that redirects a new client to another node. `None` if this node accepts the client.
    pub fn new_client_error(&self) -> Option<StreamError> {
        if self.is_joining() {
            return Some(self.redirect_error());
        }
        if self.state.lock().is_stopping {
            return Some(self.shutdown_error());
        }
        let since = self.state.lock().since?;
        (since.elapsed() >= GRACE && self.others_serve()).then(|| self.redirect_error())
    }

    /// Whether [`Self::new_client_error`] must be delayed until the client binds a resource. Before that, the
    /// client might still ask to resume a stream, and such a client must not be redirected.
    pub fn redirects_at_bind(&self) -> bool {
        let state = self.state.lock();
        state.expects_resumptions && state.since.is_some_and(|since| since.elapsed() >= GRACE)
    }

    /// Returns a receiver whose value is `true` while the client listeners must be closed. That is
    /// the case while this node drains but knows no address to which it could redirect clients. A
    /// client that cannot connect then finds another node through SRV records or a load balancer.
    pub fn listeners_closed(&self) -> watch::Receiver<bool> {
        self.listeners_closed.subscribe()
    }

    fn update_listeners(&self) {
        let state = self.state.lock();
        let is_known = state.endpoints.iter().any(|(_, endpoint)| !endpoint.address.is_empty());
        let is_late = state.since.is_some_and(|since| since.elapsed() >= GRACE);
        self.listeners_closed.send_replace(is_late && !is_known && self.others_serve());
    }

    /// The stream error for clients when this process stops.
    pub fn shutdown_error(&self) -> StreamError {
        let members = self.cluster.members();
        let serves = |state| matches!(state, NodeState::Serving | NodeState::Draining);
        match members.others().any(|member| serves(member.state)) {
            true => StreamError::new(StreamCondition::Reset, "this node stops; connect again"),
            false => StreamError::new(StreamCondition::SystemShutdown, "this node stops"),
        }
    }

    /// Runs the background task of a drain. The task repeatedly asks the other nodes for the
    /// addresses to which clients can be redirected. After the deadline, the task asks all clients
    /// to reconnect, and sends the result to `done`.
    async fn run(self: Arc<Self>, deadline: Option<Instant>, done: oneshot::Sender<DrainOutcome>) {
        let mut done = Some(done);
        self.refresh_endpoints().await;
        loop {
            let next = Instant::now() + REFRESH_INTERVAL;
            let grace_end = self.state.lock().since.map(|since| since + GRACE);
            // Wake up early for the deadline and for the end of `GRACE`, until the result has been sent. The
            // loop goes on after that, to move clients that connect later.
            let due = [deadline, grace_end.filter(|end| Instant::now() < *end)];
            let due = due.into_iter().flatten().filter(|_| deadline.is_some() && done.is_some());
            sleep_until(due.fold(next, Instant::min)).await;
            self.refresh_endpoints().await;
            self.update_listeners();
            let now = Instant::now();
            let is_empty =
                || grace_end.is_some_and(|end| end <= now) && !self.has_connected_client();
            let Some(deadline) = deadline.filter(|deadline| *deadline <= now || is_empty()) else {
                continue;
            };
            let drained = self.move_all(deadline.min(now)).await;
            if let Some(done) = done.take() {
                if let DrainOutcome::Moved { moved } = &drained {
                    info!(sessions = %moved, "the drain has ended");
                }
                // this fails if the caller no longer waits for the result
                let _ = done.send(drained);
            }
        }
    }

    fn has_connected_client(&self) -> bool {
        let is_connected =
            |session: &BoundSession| !session.is_asleep() && !session.stream.is_handed_over();
        !self.sessions.some_local(1, is_connected).is_empty()
    }

    async fn move_all(&self, deadline: Instant) -> DrainOutcome {
        let last_call =
            self.state.lock().since.map_or(deadline, |since| deadline.max(since + GRACE));
        // If a client has resumed here after `last_call` and is still connected, let it stay until this node
        // stops. If it were asked to reconnect, it would only come back.
        let is_due = |session: &BoundSession| {
            session.age() >= last_call.elapsed()
                || session.row().flags & (CONTINUED | DISCONNECTED) != CONTINUED
        };
        let mut moved = MovedSessions::default();
        let mut ticks = interval(MOVE_INTERVAL);
        loop {
            ticks.tick().await;
            if !self.others_serve_soon().await {
                return DrainOutcome::Alone { stay: self.sessions.count() };
            }
            let mut sessions = self.sessions.some_local(HANDOVERS_MAX, is_due);
            if sessions.is_empty() {
                return DrainOutcome::Moved { moved };
            }
            // the batch limit applies only to connected clients, because sleeping clients cause no logins
            let mut connected_count = 0;
            sessions.retain(|session| {
                connected_count += usize::from(!session.is_asleep());
                !session.stream.is_handed_over()
                    && (session.is_asleep() || connected_count <= MOVE_BATCH_MAX)
            });
            let report = |session: &BoundSession, outcome| match outcome {
                HandoverOutcome::Taken => moved.handed_over += 1,
                HandoverOutcome::TooEarly => {}
                HandoverOutcome::Refused => {
                    self.sessions.move_away(session, &self.redirect_error());
                    moved.count_ended(session);
                }
            };
            self.hand_over_each(sessions.into_iter(), report).await;
        }
    }

    /// Returns the stream error that redirects a client to another node. The target is chosen
    /// round-robin among the serving nodes whose addresses are known. If no address is known, the
    /// error only asks the client to connect again.
    fn redirect_error(&self) -> StreamError {
        let members = self.cluster.members();
        let serves =
            |id: NodeId| members.get(id).is_some_and(|member| member.state == NodeState::Serving);
        let mut state = self.state.lock();
        match state.endpoints.iter().position(|(id, _)| serves(*id)) {
            Some(index) => {
                let entry = state.endpoints.remove(index);
                let error = entry.1.redirect_error();
                state.endpoints.push(entry);
                error
            }
            None => ClientEndpoint::default().redirect_error(),
        }
    }

    async fn refresh_endpoints(&self) {
        let members = self.cluster.members();
        let serving = members.others().filter(|member| member.state == NodeState::Serving);
        let ask = |id, request: &str| self.cluster.call(ENDPOINT, id, &request.to_owned());
        let calls: Vec<_> = serving
            .map(|member| member.node.id)
            .map(|id| (id, ask(id, ""), ask(id, WEBSOCKET)))
            .collect();
        let mut endpoints = Vec::new();
        for (id, address, url) in calls {
            let (address, url) = (address.await.unwrap_or_default(), url.await.unwrap_or_default());
            if !address.is_empty() || !url.is_empty() {
                endpoints.push((id, ClientEndpoint { address, url }));
            }
        }
        self.state.lock().endpoints = endpoints;
    }

    fn others_serve(&self) -> bool {
        has_other_serving_node(&self.cluster.members())
    }

    /// Whether another node serves clients, or starts to do so within [`PEER_WAIT_MAX`].
    async fn others_serve_soon(&self) -> bool {
        let mut members = self.cluster.watch_members();
        timeout(PEER_WAIT_MAX, members.wait_for(|members| has_other_serving_node(members)))
            .await
            .is_ok()
    }

    fn may_change(&self, state: &State) -> Result<(), DrainStateError> {
        if state.is_stopping {
            return Err(DrainStateError::Stopping);
        }
        let members = self.cluster.members();
        match members.get(self.cluster.me().id).map(|me| me.state) {
            Some(NodeState::Serving | NodeState::Draining) => Ok(()),
            Some(NodeState::Leaving) => Err(DrainStateError::Stopping),
            Some(NodeState::Joining) | None => Err(DrainStateError::Joining),
        }
    }
}

impl ClientEndpoint {
    /// The stream error that redirects a client to this address. If the address is empty, the
    /// client is only asked to connect again.
    fn redirect_error(&self) -> StreamError {
        let error = match &*self.address {
            "" => StreamError::new(StreamCondition::Reset, "this node is draining; connect again"),
            address => StreamError::see_other_host(address),
        };
        if self.url.is_empty() { error } else { error.or_uri(&self.url) }
    }
}

/// Whether another node accepts clients.
fn has_other_serving_node(members: &ClusterMembers) -> bool {
    members.others().any(|member| member.state == NodeState::Serving)
}
