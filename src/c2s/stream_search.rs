//! Finds the node that has a stream, and implements that node's side of a resumption: it describes the stream
//! to the asking node, and then hands the stream over.
//!
//! A client's `<resume/>` waits while its session is being adopted or is reading its mailbox, while its backup
//! node does not answer, or while a later session has the same address. It waits for at most half of
//! `[c2s] negotiation_timeout`. A drain waits for the mailbox too, up to 10 s for each node that is asked to
//! take the stream. If two open connections ask for the same stream, either can win.
//!
//! After a node was killed, a client's count may exceed the copy's by up to 8,192. The server cannot check
//! such a count. So if the client reports more stanzas than it has received, it misses some.
//!
//! Suppose that a session was adopted from a killed node, and its new backup node falls silent. The session
//! now has a fork, which could force all clients that are just logging in to start a new session. So the fork
//! is ignored for these clients. This has a price: such a client could resume at the silent node on a second
//! connection, and then resume on its first connection too. It can then miss stanzas.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_net::outbox::OutboxItem;
use jabiru_router::resumption::SETTLE_TIME_MAX;
use jabiru_session_manager::archive_order;
use jabiru_session_manager::copy::SessionStep;
use jabiru_session_manager::copy::mirror::OpenRequest;
use jabiru_session_manager::dedup::EncodedId;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty};
use jabiru_session_manager::session::{
    BoundSession, SessionNumber, SessionRef, content_id, keep_latest_presence,
};
use jabiru_session_manager::session_backups::{MARKER_ID, ping};
use jabiru_session_manager::session_description::SessionDescription;
use jabiru_session_manager::stanza_numbering::StanzaNumbering;
use jabiru_session_manager::stream_life::whereabouts::StreamExit;
use jabiru_session_manager::stream_life::{Epoch, StreamEvent, Successor};
use jabiru_util::backoff::Backoff;
use jabiru_util::compact::CompactSort;
use jabiru_util::info;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::listener::C2sListener;
use crate::stream_expiry::{lost_at, may_miss_error};
use crate::suspended_stream::SuspendedC2sStream;

/// Asks a node for the description of a stream. If the node has the stream, it closes the old connection.
const FIND: Service<StreamSearch, StreamAnswer> =
    Service::new(125, "search for a stream", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX.saturating_add(SETTLE_TIME_MAX))
        .repeatable();

/// Asks the node that has a stream to hand it over. Of several such requests, one succeeds. If the call times
/// out, the caller discards its successor, even though the handover might have happened. That is rare: if all
/// connections to the other node are lost, the cluster gives that node up before the call times out.
const TAKE: Service<StreamTaking, bool> =
    Service::new(126, "taking of a stream", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX.saturating_add(SETTLE_TIME_MAX))
        .remembered();

/// Time limit for another node to answer a request about a stream. That node may first have to
/// close the client's old connection. This is an unmeasured default.
pub(super) const ANSWER_TIME_MAX: Duration = Duration::from_secs(6);

/// How long a resumption waits for the client's last messages to become safe. The client must send again the
/// messages that are not safe by then. The time suffices to store a message that its recipient does not
/// acknowledge. A search waits as long again for the backup node, and is then repeated.
const SAFE_TIME_MAX: Duration = Duration::from_millis(900);

/// The pauses between searches for a stream that cannot be handed over yet. Unmeasured defaults.
const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(20);
const SEARCH_PAUSE_MAX: Duration = Duration::from_millis(500);

/// How long a resuming client waits while this node and the node that has the stream disagree on whether a
/// third node is absent. This is an unmeasured default, below the 5 s for which Smack waits for an answer.
const MEETING_TIME_MAX: Duration = Duration::from_secs(3);

/// Maximum number of times that a search follows a stream that has moved. This is an unmeasured default.
const HOPS_MAX: usize = 4;

/// A request to find a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StreamSearch {
    pub(super) account: BareJid,
    pub(super) id: Box<str>,
    /// The client's count of received stanzas. `None` if a node, not the client, wants the stream.
    pub(super) h: Option<u32>,
    /// How often the stream had been resumed when an earlier search found it. If it has been resumed again
    /// since, the answer is `Taken`.
    pub(super) epoch: Option<Epoch>,
    /// `true` if the client cannot have resumed at a silent node before this request. Either no node is
    /// silent, or the client was already logging in here when the first node fell silent.
    #[serde(skip)]
    pub(super) precedes_silence: bool,
}

/// What a node knows of a stream.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StreamAnswer {
    Unknown,
    Moved(NodeId),
    /// The stream cannot be resumed. The value says how many of the client's stanzas the server has handled.
    Ended(u32),
    /// Another connection has resumed the stream meanwhile.
    Taken,
    /// The client's count is impossible. The stream can still be resumed with a valid count. The client must
    /// not be told `handled`: it may have gone on in another session. Only nodes of 0.3.0 read that field.
    WrongCount {
        handled: u32,
        sent: u32,
    },
    Found(Box<FoundStream>),
    /// The node has a session of the stream, but cannot hand it over yet.
    Pending,
}

impl StreamAnswer {
    /// Whether the answering node has no stream to resume, so that other nodes must be asked.
    fn is_absent(&self) -> bool {
        matches!(self, Self::Unknown | Self::Ended(_))
    }
}

/// The data from which a node creates the successor of a session.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FoundStream {
    pub(super) from: SessionRef,
    pub(super) description: SessionDescription,
    /// The number of stanzas from the client that are safe, so that the client need not send them again.
    pub(super) handled: u32,
    /// Whether the server might also have handled some stanzas beyond `handled`, which the client will
    /// repeat.
    pub(super) may_repeat: bool,
    /// The client's count in its last `<a/>`, and the later stanzas that may have been written to it. If the
    /// client is resuming, the list is empty, because its `<resume/>` says what it has received.
    pub(super) written: (u32, Vec<(Bytes, EncodedId)>),
    /// The nodes that the answering node has lost. When one is back, it reports what the session has missed.
    pub(super) absent: Vec<NodeId>,
    /// The client's IQ requests that are handled but not answered yet. This field and the next two are always
    /// `Some`. They are options only to keep the wire format unchanged.
    pub(super) requests: Option<Vec<OpenRequest>>,
    /// How the deduplication ids of the client's further stanzas are computed.
    pub(super) numbering: Option<StanzaNumbering>,
    /// Whether the session is an adopted one that has won a contest. The encoded `description` lacks this.
    pub(super) has_merged: Option<bool>,
}

/// Why a new session takes a stream over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// The client resumes the stream. The value is its count of received stanzas.
    Resume(u32),
    /// The stream's node drains or stops.
    Move,
    /// The session has lost a contest, and the winner takes its queue.
    Merge,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StreamTaking {
    pub(super) account: BareJid,
    pub(super) id: Box<str>,
    /// The session that was described.
    pub(super) from: SessionNumber,
    pub(super) to: SessionRef,
    pub(super) purpose: Purpose,
}

impl C2sListener {
    pub(super) fn serve_stream_search(self: &Arc<Self>) {
        self.cluster
            .serve_async(FIND, self, async |listener, search| listener.find_here(&search).await);
        self.cluster
            .serve_async(TAKE, self, async |listener, taking| listener.give_stream(&taking).await);
    }

    /// Repeats the search until the stream can come to this node, or until its client has to be refused.
    pub(super) async fn find_for_client(&self, search: &StreamSearch) -> StreamAnswer {
        let absences = &self.router.adoption.absences;
        let mut pauses = Backoff::new(SEARCH_PAUSE_MIN, SEARCH_PAUSE_MAX);
        let mut disagreeing_since = None;
        // wait for only half of the login's time limit, because a refused client needs the rest to start a
        // new session
        let deadline = Instant::now() + self.config.negotiation_timeout.get() / 2;
        loop {
            let answer = match self.find_stream(search).await {
                StreamAnswer::Found(found)
                    if self.must_merge_first(&search.account, &search.id, found.from) =>
                {
                    StreamAnswer::Pending
                }
                answer => answer,
            };
            match answer {
                StreamAnswer::Pending if Instant::now() < deadline => {}
                StreamAnswer::Found(found) => {
                    if absences.are_absent(&found.absent).await {
                        return StreamAnswer::Found(found);
                    }
                    let since = disagreeing_since.get_or_insert_with(Instant::now);
                    if since.elapsed() > MEETING_TIME_MAX {
                        return StreamAnswer::Unknown;
                    }
                }
                answer => return answer,
            }
            sleep(pauses.next_pause()).await;
        }
    }

    /// Finds a stream on any node. If the stream's node is lost, waits until it is known whether another node
    /// has adopted the stream.
    async fn find_stream(&self, search: &StreamSearch) -> StreamAnswer {
        let me = self.cluster.me().id;
        if self.resumption_table.contains(&search.id)
            && let answer @ (StreamAnswer::Found(_)
            | StreamAnswer::WrongCount { .. }
            | StreamAnswer::Taken) = self.find_at(me, search).await
        {
            return answer;
        }
        // ask the nodes that have a session of the account first; the other nodes are asked only if the
        // stream is not found there
        let owners = self.sessions.of(search.account.as_str()).into_iter().map(|entry| entry.owner);
        let mut nodes: Vec<NodeId> = owners.collect();
        nodes.compact_sort();
        nodes.dedup();
        let (answer, mut unanswered) = self.find_among(&nodes, search).await;
        if !answer.is_absent() {
            return answer;
        }
        let rows = self.cluster.tables().sessions.find_reachable(search.account.as_str());
        unanswered.extend(
            rows.iter().map(|row| row.owner).filter(|node| !self.cluster.members().contains(*node)),
        );
        unanswered.compact_sort();
        unanswered.dedup();
        let mut lost = Vec::new();
        for node in unanswered {
            if self.router.adoption.wait_until_noticed(node).await {
                lost.push(node);
            }
        }
        let (adoption, mut has_waited) = (&self.router.adoption, false);
        loop {
            let all: Vec<NodeId> =
                self.cluster.members().iter().map(|member| member.node.id).collect();
            let (answer, unanswered) = self.find_among(&all, search).await;
            if !answer.is_absent() {
                return answer;
            }
            match lost.pop() {
                // the stream might have been on this lost node, so search again once its sessions are adopted
                Some(node) => adoption.wait_until_known(node).await,
                // The stream's node might have been lost just after it created the session. Then only the
                // backup node knows the session. So check whether the nodes that did not answer are lost,
                // wait until all nodes have noticed the losses, and search one more time.
                None if !has_waited
                    && adoption.wait_until_losses_are_noticed(&unanswered).await =>
                {
                    has_waited = true;
                }
                None => return answer,
            }
        }
    }

    /// Asks `nodes` for the stream. Returns the most informative answer, and the nodes that might be lost.
    /// The nodes are asked one after the other, because a search closes the stream's connection: a parallel
    /// request that arrived late would close the connection on which the client has just resumed.
    async fn find_among(
        &self,
        nodes: &[NodeId],
        search: &StreamSearch,
    ) -> (StreamAnswer, Vec<NodeId>) {
        let (mut best, mut unanswered) = (StreamAnswer::Unknown, Vec::new());
        for &node in nodes {
            let answer = match self.cluster.call(FIND, node, search).await {
                Ok(StreamAnswer::Moved(to)) => {
                    unanswered.push(to);
                    self.find_at(to, search).await
                }
                Ok(answer) => answer,
                Err(_) => {
                    unanswered.push(node);
                    continue;
                }
            };
            match (answer, &best) {
                (StreamAnswer::Unknown | StreamAnswer::Moved(_), _) => {}
                (StreamAnswer::Ended(h), StreamAnswer::Ended(other)) if h <= *other => {}
                (StreamAnswer::Ended(_), StreamAnswer::Pending) => {}
                (answer @ (StreamAnswer::Ended(_) | StreamAnswer::Pending), _) => best = answer,
                (answer, _) => return (answer, Vec::new()),
            }
        }
        (best, unanswered)
    }

    /// Asks `node`, and follows the stream if it has moved.
    async fn find_at(&self, mut node: NodeId, search: &StreamSearch) -> StreamAnswer {
        for _ in 0..HOPS_MAX {
            let answer = if node == self.cluster.me().id {
                self.find_here(search).await
            } else {
                self.find_only_at(node, search).await
            };
            match answer {
                StreamAnswer::Moved(to) => node = to,
                answer => return answer,
            }
        }
        StreamAnswer::Unknown
    }

    /// Asks only `node`, even if it answers that the stream has moved. Returns `Unknown` if the call fails.
    pub(super) async fn find_only_at(&self, node: NodeId, search: &StreamSearch) -> StreamAnswer {
        self.cluster.call(FIND, node, search).await.unwrap_or(StreamAnswer::Unknown)
    }

    /// The session of this node that has the stream.
    pub(super) fn session_of_stream(
        &self,
        account: &BareJid,
        id: &str,
    ) -> Option<Arc<BoundSession>> {
        self.sessions.local_sessions(account).into_iter().find(|session| {
            !session.stream.is_handed_over()
                && session.stream.facts(|facts| *facts.id == *id) == Some(true)
        })
    }

    /// Whether this node has an adopted session of the stream that must first be merged with the remote
    /// session `found`. Until then, `found` must not be handed over to this node, because two sessions on the
    /// same node are never merged.
    pub(super) fn must_merge_first(&self, account: &BareJid, id: &str, found: SessionRef) -> bool {
        let adoption =
            self.session_of_stream(account, id).and_then(|session| session.stream.adoption());
        found.owner != self.cluster.me().id
            && adoption.is_some_and(|from| !self.cluster.members().contains(from.node))
    }

    async fn find_here(&self, search: &StreamSearch) -> StreamAnswer {
        let StreamSearch { account, id, .. } = search;
        let adoption = self.router.adoption.adopt_first(account.as_str());
        if !self.resumption_table.contains(id) {
            adoption.await;
        }
        for _ in 0..HOPS_MAX {
            self.router.adoption.absences.wait_for_reports().await;
            self.whereabouts.wait_for_arrival(id).await;
            let Some(session) = self.session_of_stream(account, id) else {
                if self.whereabouts.is_arriving(id) {
                    continue;
                }
                break;
            };
            if let Some(answer) = self.describe(&session, search).await {
                return answer;
            }
        }
        if self.resumption_table.contains(id) && self.session_of_stream(account, id).is_some() {
            return StreamAnswer::Pending;
        }
        match self.whereabouts.exit_of(id, account) {
            Some(StreamExit::Moved(node, _)) => StreamAnswer::Moved(node),
            Some(StreamExit::Ended(handled)) => StreamAnswer::Ended(handled),
            Some(StreamExit::Ending(tokens)) => StreamAnswer::Ended(tokens.last_count()),
            Some(StreamExit::Refused(h, tokens)) if search.h == Some(h) => {
                StreamAnswer::Ended(tokens.last_count())
            }
            Some(StreamExit::Refused(..)) | None => StreamAnswer::Unknown,
        }
    }

    /// Decides whether the stream of `session` may be resumed or moved, and if so closes its connection and
    /// describes it. Returns `None` if the session has ended or was handed over meanwhile.
    async fn describe(
        &self,
        session: &BoundSession,
        search: &StreamSearch,
    ) -> Option<StreamAnswer> {
        let mirror = session.mirror()?;
        session.stream.apply(StreamEvent::Offer);
        let tokens = &mirror.client_tokens;
        let facts = session.stream.facts(Clone::clone)?;
        if search.epoch.is_some_and(|known| facts.epoch > known) {
            return Some(StreamAnswer::Taken);
        }
        if let Some(from) = facts.adoption().filter(|_| search.h.is_some())
            && self.cluster.members().contains(from.node)
        {
            // The session was adopted from a node that is back. Continue the search there, because that node
            // knows the last count that the client was told.
            return Some(StreamAnswer::Moved(from.node));
        }
        let absences = &self.router.adoption.absences;
        if absences.wait_for_merge(session.number).await {
            return None;
        }
        // check `h` before the connection is closed, so that a wrong `h` cannot disconnect the client
        let (acknowledged, queued) = mirror.copy(|copy| (copy.acknowledged, copy.ready.len()));
        // A session that was adopted from a killed node ignores its fork if the client was already logging in
        // when the fork began. The top of this file says why.
        let is_before_fork =
            search.precedes_silence && facts.adoption().is_some_and(|from| !from.is_silent);
        let fork = facts.fork.filter(|_| !is_before_fork);
        if search.h.zip(fork).is_some_and(|(h, fork)| fork.is_possible(acknowledged, h)) {
            return Some(refuse_after_fork(session));
        }
        if let (Some(h), None) = (search.h, facts.suspension())
            && h.wrapping_sub(acknowledged) as usize > queued
        {
            let sent = acknowledged.wrapping_add(queued as u32);
            return Some(StreamAnswer::WrongCount { handled: tokens.safe_count(), sent });
        }
        let (table, number) = (&self.resumption_table, session.number);
        let is_same = |suspended: &SuspendedC2sStream| suspended.session.number == number;
        table.read_state(&search.id, &search.account, is_same).await.filter(|is_same| *is_same)?;
        let is_resumable = self.router.resumption.wait_until_resumable(session).await;
        // if a later session has the same address, the client might have used it, so wait for the contest
        let is_undecided = search.h.is_some()
            && (self.sessions.successor_of(session).is_some() || self.has_outlived_rival(session));
        // The session may still lack earlier messages, for example from the mailbox. Even a drain must wait
        // for them, or the successor would get the held-back new messages first.
        if session.stream.is_being_adopted() || !is_resumable || is_undecided {
            return Some(StreamAnswer::Pending);
        }
        let _ = timeout(SAFE_TIME_MAX, tokens.wait_until_safe()).await;
        // The backup node must answer or be given up, because it might tell the client a lower count. An
        // adopted session skips the check: it may get its new copy only after all other sessions.
        let check = self.router.adoption.backups.check_backup(session);
        if search.h.is_some()
            && facts.adoption().is_none()
            && timeout(SAFE_TIME_MAX, check).await.is_err()
        {
            return Some(StreamAnswer::Pending);
        }
        // During the waits above, the session may have been handed over, or begun to wait for a merge. The
        // client's count might then belong to the other session, so do not describe this one.
        if session.stream.awaits_merge() || session.stream.is_handed_over() {
            return None;
        }
        let mut description = SessionDescription::of(session)?;
        let suspension = description.facts.suspension()?;
        let handled = tokens.safe_count();
        let (acknowledged, ready) = mirror.ready_stanzas();
        // End the stream if the client has sent stanzas since a fork began. The two sides of the fork then
        // have different counts of these stanzas, and both would let the client resume. The client could so
        // be told a high count first, and a lower one later. The answer may contain `handled`, because no
        // node has told the client a higher count.
        let h = search.h.unwrap_or(acknowledged);
        if description.facts.open_fork(h).is_some() && tokens.has_passed_fork() {
            info!(jid = %session.jid, "a stream is not resumed: its count is in doubt, because a silent node may have another one");
            // End the session, because the client's new login may have another resource. But leave it to a
            // drain, and to a merge that is about to begin: the merge may end the fork.
            let entries = self.cluster.tables().sessions.find(search.account.as_str());
            let has_rival = entries.iter().any(|entry| {
                *entry.row.jid == *session.jid.as_str()
                    && entry.owner != self.cluster.me().id
                    && self.cluster.members().contains(entry.owner)
            });
            if search.h.is_some() && !has_rival {
                tokens.close().await;
                if may_miss_error(session) {
                    self.sessions.close_replaced(session);
                    return Some(StreamAnswer::Unknown);
                }
                let exit = StreamExit::Refused(h, Arc::clone(tokens));
                self.whereabouts.note_exit(&search.id, search.account.clone(), exit);
                self.sessions.close_replaced(session);
                return Some(StreamAnswer::Ended(tokens.last_count()));
            }
            if may_miss_error(session) {
                return Some(StreamAnswer::Unknown);
            }
            return Some(StreamAnswer::Ended(handled));
        }
        let Some(count) =
            suspension.received_count(acknowledged, search.h.unwrap_or(suspension.sent))
        else {
            return Some(match facts.adoption().is_some_and(|from| from.is_silent) {
                // the client has received more than the copy has, so the silent node may have gone on serving
                // it, and this session's counts may be outdated
                true => refuse_after_fork(session),
                false => StreamAnswer::WrongCount { handled, sent: suspension.sent },
            });
        };
        let written = ready.into_iter().take(count as usize);
        let mut written = Vec::from_iter(written.map(|(stanza, id)| (stanza, EncodedId::new(id))));
        description.state.dedup_ids = session.delivered_ids();
        let ids = written.iter().map(|(stanza, id)| content_id(stanza).map_or(*id, EncodedId::new));
        description.state.dedup_ids.extend(ids);
        if search.h.is_some() {
            written.clear();
        }
        // The client might repeat stanzas that the server has handled: if some are not acknowledged yet, or
        // if it had resumed before and lost that connection while it still had stanzas to send again.
        let may_repeat =
            facts.may_repeat || tokens.expects_repetitions() || handled != tokens.received_count();
        let from = SessionRef { owner: self.cluster.me().id, number };
        let found = FoundStream {
            from,
            has_merged: Some(description.facts.has_merged()),
            description,
            handled,
            may_repeat,
            written: (acknowledged, written),
            absent: absences.unreported_nodes(number)?,
            requests: Some(mirror.open_requests(handled, from.owner)),
            numbering: Some(tokens.numbering()),
        };
        (!session.stream.is_handed_over()).then(|| StreamAnswer::Found(Box::new(found)))
    }

    /// Asks the node `owner` to hand a stream over.
    pub(super) async fn take_stream(&self, owner: NodeId, taking: &StreamTaking) -> bool {
        let is_taken = if owner == self.cluster.me().id {
            self.give_stream(taking).await
        } else {
            self.cluster.call(TAKE, owner, taking).await == Ok(true)
        };
        // the successor needs a higher bind stamp than its predecessor, whose stamp a merge may have raised
        if is_taken
            && taking.purpose != Purpose::Merge
            && let Some(successor) = self.sessions.local(taking.to.number)
        {
            self.sessions.stamp_after(&successor, SessionRef { owner, number: taking.from });
        }
        is_taken
    }

    /// Whether the session `number` was handed over to `winner`, and still waits to be replaced by it. The
    /// winner's node may have missed the answer to its request, and then asks again in the next contest.
    pub(super) fn awaits_winner(&self, number: SessionNumber, winner: SessionRef) -> bool {
        self.sessions.local(number).is_some()
            && self.router.resumption.successor_of(number) == Some(winner)
    }

    async fn give_stream(&self, taking: &StreamTaking) -> bool {
        let StreamTaking { account, id, from, to, purpose } = taking;
        if *purpose == Purpose::Merge {
            if self.awaits_winner(*from, *to) {
                return true;
            }
            self.resumption_table.read_state(id, account, |_| ()).await;
        }
        let is_described = |suspended: &SuspendedC2sStream| {
            // A session that waits for a merge is handed over only in that merge. Any other successor would
            // never get the stanzas that the merge brings.
            suspended.session.number == *from
                && self.sessions.local(*from).is_some()
                && (*purpose == Purpose::Merge || !suspended.session.stream.awaits_merge())
        };
        let Some(SuspendedC2sStream { session, mut window, .. }) =
            self.resumption_table.take_state_if(id, account, is_described).await
        else {
            return false;
        };
        let successor = if to.owner == self.cluster.me().id {
            Successor::Local
        } else {
            self.whereabouts.note_exit(
                id,
                account.clone(),
                StreamExit::Moved(to.owner, Instant::now()),
            );
            Successor::Remote
        };
        if *purpose != Purpose::Merge {
            self.router.adoption.hand_requests_over(&session);
        }
        session.stream.apply(StreamEvent::HandOver(successor));
        let (acknowledged, mut items) = (window.acknowledged(), window.take_all());
        let suspension = session.stream.suspension();
        let adoption = session.stream.adoption();
        let sent = acknowledged.wrapping_add(items.len() as u32);
        let mut described = Vec::new();
        match *purpose {
            Purpose::Resume(h) => {
                let count = suspension.and_then(|state| state.received_count(acknowledged, h));
                let count = (count.unwrap_or(0) as usize).min(items.len());
                items.drain(..count).for_each(|item| item.token.delivered());
                let step = SessionStep::Acknowledge(acknowledged.wrapping_add(count as u32));
                session.mirror().into_iter().for_each(|mirror| mirror.record(step, Bytes::new()));
            }
            // the stanzas that were written to the client are not forwarded: the successor got them in
            // `FoundStream::written`
            Purpose::Move => {
                let written = suspension.map_or(0, |state| state.sent.wrapping_sub(acknowledged));
                let count = (written as usize).min(items.len());
                described.extend(items.drain(..count));
                if let Some(mirror) = session.mirror() {
                    mirror.add_dedup_ids(described.iter_mut());
                }
            }
            Purpose::Merge => {
                // This session has lost a contest. If it was adopted, its queue begins with the stanzas from
                // the copy. The winner is usually the original session, which has these stanzas already, so
                // they are dropped. But if this session has won an earlier contest (`has_merged`), the
                // original might have ended then. Messages with a deduplication id are then passed on.
                let has_merged = adoption.is_some_and(|from| from.has_merged);
                session.stream.apply(StreamEvent::Merge(Instant::now()));
                // the stanzas of the copy are passed on anyway if the original's node is still lost, because
                // that node might have died in the middle of a handover
                let is_back =
                    adoption.is_some_and(|from| self.cluster.members().contains(from.node));
                let count = adoption.map_or(0, |adoption| adoption.known_count as usize);
                let is_known = |item: &mut OutboxItem<DeliveryToken>| {
                    if item.class.is_message() {
                        return is_back && (!has_merged || item.token.dedup_id().is_none());
                    }
                    // give an IQ or a subscription stanza an id, so that the winner can drop a repetition
                    let Some(id) = content_id(&item.bytes) else { return true };
                    item.token = std::mem::take(&mut item.token).with_dedup_id(id);
                    is_back
                };
                let known = items.extract_if(..count.min(items.len()), is_known);
                known.for_each(|item| item.token.stored());
            }
        }
        let before_items = sent.wrapping_sub(items.len() as u32);
        let fixed_count = session.stream.facts(|facts| facts.fixed_count(before_items));
        let fixed_count = fixed_count.filter(|_| *purpose != Purpose::Merge).unwrap_or(0);
        let prepare = |[items, later]: [&mut Vec<OutboxItem<DeliveryToken>>; 2]| {
            if *purpose == Purpose::Merge && adoption.is_some() {
                self.router.presence.drop_outdated(&session, &mut [&mut *items, later]);
            } else if *purpose == Purpose::Merge {
                // Of the loser's `items`, only the messages are passed on, because the winner can drop
                // repetitions by their ids. Any other stanza may be older than what the client has received
                // from the winner.
                let is_outdated = |item: &mut OutboxItem<DeliveryToken>| !item.class.is_message();
                items.extract_if(.., is_outdated).for_each(|item| item.token.delivered());
            }
            if !matches!(purpose, Purpose::Resume(_)) {
                // messages that are also stored in the mailbox stay there: the successor might have no client
                // for a long time, and would keep them only in memory
                items.iter_mut().for_each(keep_stored_copy);
            }
            let mut rest = items.split_off(fixed_count.min(items.len()));
            if adoption.is_some() {
                // an adopted session got its messages from several nodes, so sort them by archive id
                archive_order::restore(&mut rest);
            }
            if session.is_asleep() {
                keep_latest_presence(&mut rest);
            }
            if matches!(purpose, Purpose::Resume(_)) && adoption.is_some_and(|from| from.is_silent)
            {
                items.push(ping(&session, MARKER_ID));
            }
            items.append(&mut rest);
            if let Some(mirror) = session.mirror() {
                mirror.add_delays(items, session.jid.domain(), lost_at(&session));
            }
        };
        self.router.resumption.begin_handover(&session, items, *to, prepare);
        let (router, to) = (Arc::clone(&self.router), *to);
        spawn(
            async move { router.resumption.finish_former_session(&session, to, described).await },
        );
        true
    }
}

/// Refuses a client whose count might include stanzas of a silent node. The answer has no count, because that
/// node might have told the client any count. The session stays, because the merge needs its queue.
fn refuse_after_fork(session: &BoundSession) -> StreamAnswer {
    info!(jid = %session.jid, "a stream is not resumed: its client may have gone on at a silent node");
    StreamAnswer::Unknown
}

/// A queued message can have a copy in the mailbox, which is normally removed when the message is delivered.
/// This function detaches that copy from `item`, so that the copy stays in the mailbox.
fn keep_stored_copy(item: &mut OutboxItem<DeliveryToken>) {
    if matches!(item.token.duty(), Some(Duty::OfflineCopy(copy)) if copy.is_stored()) {
        let only_id = DeliveryToken::default().with_dedup_id(item.token.dedup_id());
        std::mem::replace(&mut item.token, only_id).stored();
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn answers_without_a_stream_keep_their_wire_format() {
        let account = BareJid::parse("romeo@im").expect("an address");
        let search = StreamSearch {
            account,
            id: "id".into(),
            h: Some(3),
            epoch: None,
            precedes_silence: false,
        };
        let mut wire_format = WireFormatTest::load("c2s", "search for a stream");
        for (name, answer) in [
            ("unknown", StreamAnswer::Unknown),
            ("ended", StreamAnswer::Ended(4)),
            ("taken", StreamAnswer::Taken),
            ("wrong count", StreamAnswer::WrongCount { handled: 4, sent: 2 }),
            ("pending", StreamAnswer::Pending),
        ] {
            wire_format.check_encoding(name, &FIND.sample(&search, &answer));
        }
        wire_format.finish();
    }
}
