//! Takes over streams whose clients are not connected to this node, and keeps them until they are resumed.
//! Such a stream comes from the copy of a lost node's session, or from a node that drains or stops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node::{NodeId, NodeState};
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_net::outbox::{Outbox, OutboxItem};
use jabiru_router::resumption::{SETTLE_TIME_MAX, hold_behind_gap};
use jabiru_session_manager::client_tokens::ClientTokens;
use jabiru_session_manager::copy::SessionCopy;
use jabiru_session_manager::copy::mirror::SessionMirror;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::{BoundSession, DISCONNECTED, SessionRef, content_id};
use jabiru_session_manager::session_description::SessionDescription;
use jabiru_session_manager::stream_life::whereabouts::Arrival;
use jabiru_session_manager::stream_life::{AdoptedFrom, Since, StreamEvent};
use jabiru_session_manager::stream_orders::{AdoptedSessions, LostSessions};
use jabiru_util::supervision::{catch_panic, spawn};
use jabiru_xmpp::jid::BareJid;

use crate::listener::C2sListener;
use crate::stream_search::{
    ANSWER_TIME_MAX, FoundStream, Purpose, StreamAnswer, StreamSearch, StreamTaking,
};
use crate::suspended_stream::SuspendedC2sStream;

/// Asks a node to take over a stream from the calling node, and to keep it until the client resumes it.
const KEEP: Service<(BareJid, Box<str>), bool> =
    Service::new(127, "keeping of a stream", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX.saturating_mul(2).saturating_add(SETTLE_TIME_MAX))
        .remembered();

/// An adopted session's client is assumed to have been out of reach for this long before the adoption, if it
/// was connected. This is the time to notice a silent node, plus a margin.
const UNNOTICED_LOSS_TIME: Duration = Duration::from_secs(3);

impl C2sListener {
    pub(super) fn serve_stream_adoption(self: &Arc<Self>) {
        self.cluster.serve(KEEP, self, |listener, (account, id), reply| {
            spawn(async move {
                let is_kept = listener.keep_stream(reply.from(), account, id).await;
                reply.send(&is_kept);
            });
        });
    }

    /// Creates a session that has neither a connection nor a row in the session table yet. The stanzas in
    /// `copy.ready` count as written but unacknowledged, because the client might have received them.
    fn revive(
        &self,
        description: &SessionDescription,
        mut copy: SessionCopy,
        bound: u64,
    ) -> SuspendedC2sStream {
        let outbox = Arc::new(Outbox::with_bursts(self.config.outbox_bytes_max.bytes()));
        let mut state = description.state.clone();
        state.flags |= if description.is_asleep { DISCONNECTED } else { 0 };
        let session = self.sessions.resume(state, bound, description.address, Arc::clone(&outbox));
        self.sessions.restore_interests(&session, description);
        let (facts, client) = (description.facts.clone(), self.counted_client(&session, None));
        let numbering = description.numbering.clone();
        let tokens = ClientTokens::with_seed(copy.handled, facts.seed, numbering, &outbox, client);
        if facts.open_fork(copy.acknowledged).is_some() {
            tokens.note_fork();
        }
        let window = copy.window(|stanza, id| self.token_of_copied(&session, stanza, id));
        copy.keep_only_window();
        session.begin_stream(facts, SessionMirror::new(session.number, copy, tokens), None);
        SuspendedC2sStream { session, window, silence: Duration::ZERO }
    }

    /// Creates the delivery token for a stanza from a session's copy. The mailbox might have the stanza too,
    /// so the token removes it from there when the client acknowledges it.
    fn token_of_copied(
        &self,
        session: &BoundSession,
        stanza: &Bytes,
        id: Option<DedupId>,
    ) -> DeliveryToken {
        self.router.offline.token_of_uncertain(session, stanza, id, DeliveryToken::default())
    }

    /// Whether a session may go on: its account was not disabled, or removed and created again, meanwhile,
    /// and its domain was not removed.
    fn may_continue(&self, description: &SessionDescription) -> bool {
        let account = description.state.jid.bare();
        let incarnation =
            self.accounts.incarnation(&account).map(|found| found.map(|one| one.tag()));
        self.router.modules.serves(account.domain())
            && self.accounts.may_go_on(&account) == Ok(true)
            && (description.incarnation.is_none() || incarnation == Ok(description.incarnation))
    }

    /// Adds a session that `revive` has created to the session table, and keeps it until its client resumes.
    /// Ends the session and returns `false` if this node has too many resumable streams, or is stopping.
    fn keep_revived(self: &Arc<Self>, suspended: SuspendedC2sStream, id: &str) -> bool {
        let session = Arc::clone(&suspended.session);
        let entry = self.resumption_table.insert(id.to_owned(), session.jid.bare());
        let (Some(entry), Some(drain)) = (entry, self.shutdown_watch()) else {
            self.expire(suspended);
            return false;
        };
        session.outbox().set_resumable(Arc::clone(&entry.takeover));
        self.keep_suspended(entry, suspended, drain);
        self.router.adoption.backups.fill(&session);
        self.sessions.publish(&session);
        // Tell rooms, components and other servers that this session continues the stream. Skip that if a
        // later login has taken the session's address: what they send in response would reach that login.
        if self.sessions.local(session.number).is_some() {
            self.router.resumption.report_resumed_session(&session);
        }
        true
    }

    /// Waits until no other task of this node is taking over the stream `id`, and then claims that job.
    async fn begin_next_arrival(&self, id: &str) -> Arrival<'_> {
        loop {
            if let Some(arrival) = self.whereabouts.begin_arrival(id) {
                return arrival;
            }
            self.whereabouts.wait_for_arrival(id).await;
        }
    }

    /// Whether this node neither drains nor stops.
    pub(super) fn is_serving(&self) -> bool {
        let members = self.cluster.members();
        let state = members.get(members.me()).map(|me| me.state);
        !matches!(state, Some(NodeState::Draining | NodeState::Leaving))
    }

    async fn keep_stream(self: &Arc<Self>, owner: NodeId, account: BareJid, id: Box<str>) -> bool {
        let me = self.cluster.me().id;
        let is_leaving =
            || self.cluster.members().get(me).is_none_or(|me| me.state == NodeState::Leaving);
        if is_leaving() {
            return false;
        }
        let search = StreamSearch { account, id, h: None, epoch: None, precedes_silence: false };
        // ask only `owner`: if the stream has left that node, the client has resumed it elsewhere
        let StreamAnswer::Found(found) = self.find_only_at(owner, &search).await else {
            return false;
        };
        let FoundStream {
            from,
            mut description,
            handled,
            may_repeat,
            written: (acknowledged, ready),
            absent,
            requests,
            numbering,
            has_merged,
        } = *found;
        if !self.router.adoption.absences.are_absent(&absent).await {
            return false;
        }
        let StreamSearch { account, id, .. } = search;
        // If another task of this node is already taking the stream over, the client might be resuming it
        // here. Wait for the outcome, because a refusal would make `owner` end the stream.
        let _arriving = self.begin_next_arrival(&id).await;
        if self.resumption_table.contains(&id) || is_leaving() || self.shutdown_watch().is_none() {
            return false;
        }
        description.facts.may_repeat = may_repeat;
        description.facts.set_merged(has_merged == Some(true));
        description.numbering = numbering.unwrap_or_default();
        let mut copy =
            SessionCopy::of_successor(handled, acknowledged, &description.state.dedup_ids);
        copy.ready = ready.into_iter().map(|(stanza, id)| (stanza, id.decode())).collect();
        let mut suspended = self.revive(&description, copy, description.bound.saturating_add(1));
        let session = Arc::clone(&suspended.session);
        if let Some(mirror) = session.mirror() {
            mirror.inherit_requests(requests.unwrap_or_default());
        }
        self.router.adoption.backups.fill_ahead(&session).await;
        self.router.resumption.wait_for_predecessor(&session, owner);
        let to = SessionRef { owner: me, number: session.number };
        let taking = StreamTaking { account, id, from: from.number, to, purpose: Purpose::Move };
        if !self.take_stream(owner, &taking).await {
            suspended.window.take_all().into_iter().for_each(|item| item.token.stored());
            self.discard_successor(&session);
            return false;
        }
        self.keep_revived(suspended, &taking.id)
    }

    /// Adopts `sessions` in order. One of their streams may be on its way to this node in a handover. The
    /// adoption then waits for that handover, and gives the copy's stanzas to the successor if there is one.
    pub(super) async fn adopt_all(
        self: Arc<Self>,
        lost: NodeId,
        mut sessions: LostSessions,
    ) -> AdoptedSessions {
        let mut adopted = AdoptedSessions::new();
        loop {
            let this = Arc::clone(&self);
            let turn = spawn_blocking(move || this.adopt_until_arrival(lost, sessions));
            let Ok((some, rest)) = turn.await else { return adopted };
            adopted.extend(some);
            let Some((id, rest)) = rest else { return adopted };
            self.whereabouts.wait_for_arrival(&id).await;
            sessions = rest;
        }
    }

    /// Adopts `sessions` in order, and returns the adopted ones. Stops early if another task of this node is
    /// taking over one of the streams. It then also returns that stream's id and the sessions still to adopt.
    fn adopt_until_arrival(
        self: &Arc<Self>,
        lost: NodeId,
        sessions: LostSessions,
    ) -> (AdoptedSessions, Option<(Box<str>, LostSessions)>) {
        let mut adopted = AdoptedSessions::new();
        let mut sessions = sessions.into_iter();
        while let Some((entry, copy)) = sessions.next() {
            let description = SessionDescription::in_copy(&copy)
                .filter(|_| !self.sessions.has_outlived_successor(&entry));
            let Some(description) = description else { continue };
            let Some(_arriving) = self.whereabouts.begin_arrival(&description.facts.id) else {
                let rest = std::iter::once((entry, copy)).chain(sessions).collect();
                return (adopted, Some((description.facts.id, rest)));
            };
            let session = catch_panic(|| self.adopt(lost, entry.row.bound, description, *copy));
            adopted.extend(session.flatten().map(|session| (entry.number, session)));
        }
        (adopted, None)
    }

    /// Returns the session that continues the stream of `copy` here, or `None` if the stream must not go on.
    /// `bound` is the bind stamp of the lost session.
    fn adopt(
        self: &Arc<Self>,
        lost: NodeId,
        bound: u64,
        mut description: SessionDescription,
        mut copy: SessionCopy,
    ) -> Option<Arc<BoundSession>> {
        let facts = &description.facts;
        if self.resumption_table.contains(&facts.id) {
            let Some(session) = self.session_of_stream(&description.state.jid.bare(), &facts.id)
            else {
                // the stream is ending or leaving this node, so no session can take the copy's messages
                self.router.offline.route_messages_of(&copy);
                return None;
            };
            self.merge_copy(&session, &description, &copy, bound);
            // This node has the stream already. That is normal if the stream was handed over to this node. It
            // is normal too if the lost node had both a predecessor and its successor, and the successor was
            // adopted first. Any other earlier adoption means a second fault, which ends the stream.
            let is_predecessor =
                |from: AdoptedFrom| from.node == lost && bound < session.row().bound;
            if session.stream.adoption().is_none_or(is_predecessor) {
                return Some(session);
            }
            self.router.adoption.absences.end_after_second_fault(&session);
            return None;
        }
        let queued = u32::try_from(copy.ready.len()).ok()?;
        let silence =
            if facts.suspension().is_none() { UNNOTICED_LOSS_TIME } else { Duration::ZERO };
        let is_silent = self.router.adoption.may_have_gone_on(lost);
        let from = AdoptedFrom { node: lost, known_count: queued, is_silent, has_merged: false };
        description.facts = description.facts.adopted(from, copy.acknowledged, Since::now());
        if !self.may_continue(&description) {
            return None;
        }
        let (held, deferred) = (std::mem::take(&mut copy.held), std::mem::take(&mut copy.deferred));
        let mut suspended =
            self.revive(&description, copy, bound.max(description.bound).saturating_add(1));
        suspended.silence = silence;
        // In a fork, a client may resume only if it has sent nothing since the fork began. The copy does not
        // say what the server's count was then. So if another silent node might have a session of this
        // stream, mark that count as unknown.
        let members = self.cluster.members();
        let absent = self.router.adoption.absences.nodes();
        if absent.into_iter().any(|node| node != lost && members.is_silent(node))
            && let Some(mirror) = suspended.session.mirror()
        {
            mirror.client_tokens.forget_count_at_fork();
        }
        let (session, resumption) = (Arc::clone(&suspended.session), &self.router.resumption);
        suspended.window.items_mut().for_each(|item| session.note_from_copy(&item.bytes));
        resumption.wait_for_adoption(&session);
        if !held.is_empty() || self.router.adoption.node_of_predecessor(&session).is_some() {
            hold_behind_gap(&session);
        }
        for (bytes, dedup_id) in held {
            session.note_from_copy(&bytes);
            let token = self.token_of_copied(&session, &bytes, dedup_id);
            session.hold_again(OutboxItem::new(bytes, token), dedup_id);
        }
        // stanzas that were deferred while the client was inactive are the newest, so they are queued last
        for (bytes, _) in deferred {
            drop(session.write_missed(OutboxItem::from(bytes), None));
        }
        self.keep_revived(suspended, &description.facts.id).then_some(session)
    }

    /// Gives the stanzas of `copy` to `session`, which already has the same stream on this node. `bound` is
    /// the bind stamp of the lost session.
    fn merge_copy(
        &self,
        session: &Arc<BoundSession>,
        description: &SessionDescription,
        copy: &SessionCopy,
        bound: u64,
    ) {
        if session.stream.is_being_adopted() {
            hold_behind_gap(session);
        }
        // Tell `session` which messages the lost session has delivered (`copy.seen`), so that it drops
        // repetitions. A room message can be in `copy.seen` although it is still queued. Leave its id out, or
        // `session` would drop the message when it gets the queue below.
        let queued = BTreeSet::from_iter(copy.stanzas().filter_map(|(_, dedup_id)| *dedup_id));
        let gone = copy.seen.iter().filter(|dedup_id| !queued.contains(dedup_id));
        gone.for_each(|dedup_id| session.note_seen(*dedup_id));
        // IQs and subscription stanzas have no deduplication id, so `session` would not drop a repetition.
        // Take them from the copy only while `session` still waits for the earlier stanzas of its stream.
        // After that wait, the client might have received them already.
        let is_in_handover = if session.stream.adoption().is_some() {
            description.facts.adoption().is_none() && session.stream.is_being_adopted()
        } else {
            session.stream.awaits_predecessor() || session.stream.awaits_merge()
        };
        let content_ids = |own: &SessionCopy| {
            BTreeSet::from_iter(own.stanzas().filter_map(|(stanza, _)| content_id(stanza)))
        };
        let own_ids = session.mirror().map(|mirror| mirror.copy(content_ids)).unwrap_or_default();
        let is_lacking = |stanza: &Bytes| {
            is_in_handover
                && content_id(stanza).is_some_and(|id| {
                    !own_ids.contains(&id) && !session.dedup_window().contains(id)
                })
        };
        for (bytes, dedup_id) in
            copy.stanzas().filter(|(bytes, id)| id.is_some() || is_lacking(bytes))
        {
            let token = self.token_of_copied(session, bytes, *dedup_id);
            if let Err(item) =
                session.write_for_lost(OutboxItem::new(bytes.clone(), token), *dedup_id, bound)
            {
                self.router.reroute_unwritten(vec![item]);
            }
        }
        if is_in_handover {
            copy.stanzas().for_each(|(bytes, _)| session.note_from_copy(bytes));
        }
    }

    /// Hands `session` over to another node, where the client can resume it. Returns whether that succeeded.
    pub(super) async fn hand_over(&self, session: &BoundSession) -> bool {
        let Some(id) = session.stream.facts(|facts| facts.id.clone()) else { return false };
        session.stream.apply(StreamEvent::Leave);
        let request = (session.jid.bare(), id);
        let mut members = self
            .cluster
            .members()
            .with_others(|member| matches!(member.state, NodeState::Serving | NodeState::Draining));
        if members.others().any(|member| member.state == NodeState::Serving) {
            members = members.with_others(|member| member.state == NodeState::Serving);
        }
        while !session.stream.is_handed_over()
            && self.sessions.local(session.number).is_some()
            && let Some(node) = members.backup_node(request.0.as_str().as_bytes(), members.me())
        {
            if self.cluster.call(KEEP, node, &request).await == Ok(true) {
                return true;
            }
            members = members.with_others(|member| member.node.id != node);
        }
        // the client may have resumed the stream elsewhere meanwhile
        session.stream.is_handed_over()
    }
}
