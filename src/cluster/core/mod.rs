//! The core: the cluster's state machine, without I/O. It consumes events ([`CoreEvent`]) and emits
//! actions ([`CoreAction`]). The driver (the module `driver`, or the simulation) runs the core and
//! provides the clock, sockets, tasks and random numbers. This file connects the core's components,
//! mainly `membership`, `replicator` and `reliable_delivery`.
//!
//! A link is a direct connection between two nodes, and a neighbour is a node that has a link with
//! this one. A member is a node that this node considers alive. Gossip is the UDP protocol that
//! discovers nodes and checks whether they are alive.
//!
//! Ephemeral rows are replicated in-memory records of who is connected to which node. A delivery is
//! a message that the receiving node must acknowledge after processing it. Each delivery travels in
//! a numbered envelope. A flush sends the queued row changes, envelopes and acknowledgements.
//!
//! Its parts are in this folder: `membership` and `peer` decide which nodes are members, `link` and
//! `link_setup` keep the links, and `reliable_delivery` with `inbound` and `outbound` delivers
//! envelopes.

pub mod core_events;
mod envelope_age;
pub mod envelope_token;
mod frame_handler;
mod inbound;
mod link;
mod link_setup;
mod membership;
mod outbound;
pub mod peer;
pub mod progress;
mod reliable_delivery;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::config::core_settings::{CoreCounts, CoreSettings};
use super::core::core_events::{CoreAction, CoreEvent, ReturnReason};
use super::core::inbound::ACK_INTERVAL;
use super::core::membership::{Membership, MembershipChange};
use super::core::outbound::QueuedEnvelope;
use super::core::peer::{DepartureCause, LinkPath};
use super::core::reliable_delivery::ReliableDelivery;
use super::ephemeral::replicator::Replicator;
use super::ephemeral::tables::EphemeralTables;
use super::ephemeral_rows::RowChange;
use super::frame::{ENVELOPE_BYTES_MAX, Envelope, FramePayload, Heartbeat, MeshFrame, Pull};
use super::members::{ClusterMembers, announced_state};
use super::node::{ClusterNode, GossipPeer, LinkId, NodeId, NodeName, NodeState};
use super::support::moment::Moment;

/// Cluster state machine of one node.
#[derive(Debug)]
pub struct ClusterCore {
    pub(super) me: NodeId,
    pub(super) settings: CoreSettings,
    pub(super) membership: Membership,
    pub(super) replicator: Replicator,
    pub(super) reliable_delivery: ReliableDelivery,
    pub(super) counts: CoreCounts,
    members: Arc<ClusterMembers>,
    /// The latest nodes for which [`ClusterMembers::is_silent`] holds.
    silent: Vec<NodeId>,
    last_tick: Moment,
    /// When the next [`CoreEvent::Tick`] is due.
    tick_next: Moment,
    heartbeat_last: Moment,
    heartbeat_next: Moment,
    digest_next: Moment,
    /// The node to which this node sent its latest [`FramePayload::Digest`], a summary of its copy
    /// of the ephemeral rows. Digests go to the other nodes in turn, in the order of their ids.
    digest_sent_to: NodeId,
    /// Whether this node has left the cluster, and has told the other nodes so. The core then
    /// ignores all events.
    has_left: bool,
}

impl ClusterCore {
    /// Creates a core that knows no other node. Nothing but this core may write to `tables`. `seed`
    /// is a random number from which the jitter of connection attempts is derived.
    pub fn new(
        me: ClusterNode,
        settings: CoreSettings,
        tables: Arc<EphemeralTables>,
        seed: u64,
    ) -> ClusterCore {
        let membership = Membership::new(me.clone(), settings.clone(), seed);
        ClusterCore {
            me: me.id,
            members: Arc::new(membership.members()),
            silent: Vec::new(),
            membership,
            replicator: Replicator::new(me.id, tables, &settings),
            settings,
            reliable_delivery: ReliableDelivery::default(),
            counts: CoreCounts::default(),
            last_tick: Moment::START,
            tick_next: Moment::START,
            heartbeat_last: Moment::START,
            heartbeat_next: Moment::START,
            digest_next: Moment::START,
            digest_sent_to: NodeId::default(),
            has_left: false,
        }
    }

    /// Processes one event and appends the resulting actions to `out`. `now` must be the time of
    /// this call, because the age of received frames is computed from it.
    pub fn handle(&mut self, now: Moment, event: CoreEvent, out: &mut Vec<CoreAction>) {
        if self.has_left {
            return;
        }
        self.membership.detect_stall(now, &mut self.counts);
        match event {
            CoreEvent::Tick => self.tick(now, out),
            CoreEvent::Flush => self.flush(now, out),
            CoreEvent::Gossip(peers) => self.handle_gossip(now, &peers, out),
            CoreEvent::LinkUp { node, link, dialed, protocol } => {
                if let Some(zone) = self.settings.zone.clone() {
                    out.push(CoreAction::SendFrame { link, frame: MeshFrame::Zone(zone) });
                }
                self.membership.link_up(now, &node, link, dialed, &mut self.counts, out);
                if let Some(peer) = self.membership.peers.get_mut(&node.id) {
                    peer.protocol = protocol;
                }
                self.update_membership(now, out);
            }
            CoreEvent::LinkLost { link } => {
                self.membership.link_lost(now, link);
                self.update_membership(now, out);
                self.membership.dial_due_peers(now, out);
            }
            CoreEvent::DataReceived { link } => self.note_received(now, link, true),
            CoreEvent::ConnectFailed { peer, failure } => {
                self.membership.connect_failed(now, peer, failure);
                self.update_membership(now, out);
            }
            CoreEvent::FrameReceived { link, frame } => self.handle_frame(now, link, frame, out),
            CoreEvent::FrameTooLarge { link, frame } => {
                self.handle_oversized_frame(now, link, frame, out)
            }
            CoreEvent::PutRow { number, row } => {
                emit_row_changes(self.replicator.put(number, row), out);
            }
            CoreEvent::RemoveRow { number } => {
                emit_row_changes(self.replicator.own_rows.remove(number), out);
            }
            CoreEvent::Deliver { to, body, token } => {
                self.deliver(now, to, QueuedEnvelope { body, token }, out)
            }
            CoreEvent::SendUnacked { to, channel, body } => {
                // row changes and envelopes wait for the next flush, but a later request must not
                // overtake them
                self.send_due_envelopes(now, to, out);
                match self.send(to, FramePayload::UnackedMessage { channel, body }, out) {
                    Err(FramePayload::UnackedMessage { channel, body }) => {
                        out.push(CoreAction::UnackedMessageLost { to, channel, body })
                    }
                    _ => self.send_shared_ack(now, to, out),
                }
            }
            CoreEvent::DeliveryProcessed { from, number } => {
                self.reliable_delivery.mark_processed(now, from, number)
            }
            CoreEvent::AckAwaited { by } => self.reliable_delivery.hasten_ack(now, by),
            CoreEvent::StateChanged(state) => {
                self.membership.state = state;
                self.announce_state(now, out);
            }
            CoreEvent::StoreWritable(is_writable) => {
                self.membership.is_store_writable = is_writable;
                self.announce_state(now, out);
            }
            CoreEvent::Expel { name } => {
                self.membership.expel(&name);
                self.update_membership(now, out);
            }
            CoreEvent::Leave => self.leave(now, out),
            CoreEvent::Stalled => self.membership.handle_stall(now, &mut self.counts),
        }
    }

    /// This node.
    pub fn me(&self) -> &ClusterNode {
        &self.membership.me
    }

    /// The members of the cluster: this node and all others that it considers alive.
    pub fn members(&self) -> &Arc<ClusterMembers> {
        &self.members
    }

    /// Returns the state that this node announces to other nodes, and the time at which that state
    /// began. The time is in milliseconds on this node's monotonic clock ([`Moment::millis`]).
    pub fn announced_state(&self) -> (NodeState, u64) {
        let Membership { state, is_store_writable, state_since, .. } = self.membership;
        (announced_state(state, is_store_writable), state_since)
    }

    /// Counters of this core since its start.
    pub fn counts(&self) -> &CoreCounts {
        &self.counts
    }

    /// Number of envelopes from this node whose destination nodes have not yet confirmed receipt.
    pub fn undelivered(&self) -> usize {
        self.reliable_delivery.undelivered()
    }

    /// What waits for an envelope that `to` has not acknowledged, if it is of type `S`.
    pub(crate) fn subject<S: 'static>(&self, to: NodeId, number: u64) -> Option<&S> {
        self.reliable_delivery.token(to, number)?.subject()
    }

    /// Version of this node's own ephemeral rows: the number of changes to them since it started.
    pub fn own_rows_version(&self) -> u64 {
        self.replicator.own_rows.version()
    }

    /// When the next [`CoreEvent::Tick`] is due. Any event may change this time.
    pub fn next_tick(&self) -> Moment {
        self.tick_next
    }

    /// Returns the time at which the driver must call the core again. Any event may change this
    /// time. It is the earlier of:
    ///
    /// - the next tick ([`Self::next_tick`]), for which the driver passes [`CoreEvent::Tick`];
    /// - the time when an acknowledgement is due, for which the driver passes [`CoreEvent::Flush`].
    pub fn next_wakeup(&self) -> Moment {
        if self.has_left {
            return Moment::START.after(Duration::MAX);
        }
        self.reliable_delivery.next_ack().map_or(self.tick_next, |ack| ack.min(self.tick_next))
    }

    /// Whether a new acknowledgement can wait for the next wake-up ([`Self::next_wakeup`]), instead
    /// of needing a flush of its own.
    ///
    /// Acknowledgements are delayed only while they are frequent, so that several can be sent
    /// together. The result is therefore `true` if both conditions hold:
    ///
    /// - This node has sent an acknowledgement within the last [`ACK_INTERVAL`].
    /// - The wake-up is at most that interval away.
    pub(super) fn is_ack_planned(&self, now: Moment) -> bool {
        self.next_wakeup() <= now.after(ACK_INTERVAL) && self.reliable_delivery.was_just_acked(now)
    }

    /// Whether the core has any record of the node `id`. The node may be a member, a new node that
    /// is not a member yet, or a former member that the core still remembers.
    pub fn knows(&self, id: NodeId) -> bool {
        self.membership.peers.contains_key(&id)
    }

    /// Whether a running node other than `except` has this name. A node counts as running if this
    /// node or a neighbour has a working link with it.
    pub fn is_name_in_use(&self, now: Moment, name: &NodeName, except: NodeId) -> bool {
        self.membership.is_name_in_use(now, name, except)
    }

    /// Whether this node can send to the node `id`, by a link with it or through a third node.
    pub fn has_path_to(&self, id: NodeId) -> bool {
        !matches!(self.membership.path(id), LinkPath::None)
    }

    /// Whether a frame has been partly received on the link through which this node reaches the
    /// node `id`. If so, a large response from that node may still be arriving over a slow link.
    pub fn is_receiving_from(&self, id: NodeId) -> bool {
        let link = match self.membership.path(id) {
            LinkPath::None => None,
            LinkPath::Direct(link) | LinkPath::Relay { link, .. } => {
                self.membership.links.get(link)
            }
        };
        link.is_some_and(|link| link.is_mid_frame)
    }

    /// Whether the node `id` is about to become a member: a neighbour reports a link with `id`, but
    /// this node has not yet accepted `id` as a member.
    pub fn is_pending_member(&self, id: NodeId) -> bool {
        self.membership.is_pending_member(id)
    }

    /// Whether any node is about to become a member. That is the case if one of this node's
    /// neighbours reports a link with a third node that is not a member yet.
    pub fn has_pending_members(&self) -> bool {
        self.membership.has_pending_members()
    }

    /// Returns `Some` if gossip must actively check which nodes are alive. The set holds the nodes
    /// that may have failed or may be new.
    ///
    /// The set is empty if the only sign of trouble is a missing link between two members. Gossip
    /// then chooses the nodes to probe.
    pub fn needs_gossip(&self, now: Moment) -> Option<BTreeSet<NodeId>> {
        self.membership.needs_gossip(now).then(|| self.membership.doubtful(now))
    }

    fn tick(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        // a driver may send ticks at a fixed interval, which come a little early or late
        if now.after(self.settings.tick_interval / 2) < self.tick_next {
            return self.flush(now, out);
        }
        if now >= self.heartbeat_next {
            self.send_heartbeats(now, out);
        }
        // while this node is quiet, only long time limits are left, which need no frequent checks
        if now >= self.digest_next || !self.is_quiet(now) {
            self.do_periodic_work(now, out);
        } else {
            self.flush(now, out);
        }
        self.tick_next = self.time_of_next_tick(now);
    }

    /// Whether [`Self::do_periodic_work`] has nothing urgent to do. That is the case if all other
    /// nodes are responding and this node is not waiting for a reply from any of them.
    fn is_quiet(&self, now: Moment) -> bool {
        !self.membership.needs_gossip(now)
            && self.reliable_delivery.is_settled()
            && self.replicator.is_settled()
    }

    /// Checks all time limits, and resends requests and envelopes that may have been lost. Also
    /// sends a digest (a summary of this node's copy of the ephemeral rows) if one is due.
    fn do_periodic_work(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        self.membership.close_silent_links(now, out);
        self.update_membership(now, out);
        self.membership.dial_due_peers(now, out);
        let pulls = self.replicator.tick(now);
        self.send_pulls(pulls, out);
        for to in self.membership.reachable() {
            let lossy = matches!(self.membership.path(to), LinkPath::Relay { .. });
            let repeated = self.reliable_delivery.tick(now, to, lossy, &self.settings);
            self.send_envelopes(to, repeated, out);
        }
        self.flush(now, out);
        self.report_blocked_queues(now, out);
        if now >= self.digest_next {
            self.digest_next = now.after(self.settings.digest_interval);
            self.send_digest(out);
        }
    }

    /// Computes when the next [`CoreEvent::Tick`] is due. While all other nodes are responding, the
    /// tick coincides with this node's next heartbeat, so that an idle node wakes only for
    /// heartbeats.
    fn time_of_next_tick(&self, now: Moment) -> Moment {
        let CoreSettings { tick_interval, heartbeat_interval, .. } = self.settings;
        if self.membership.needs_gossip(now) {
            return now.after(tick_interval);
        }
        let heartbeat = self.heartbeat_last.after(heartbeat_interval).max(self.heartbeat_next);
        // a little later than necessary, because most heartbeats arrive just then
        let doubt = self.membership.next_doubt().map(|time| time.after(tick_interval / 2));
        doubt.map_or(heartbeat, |doubt| doubt.min(heartbeat))
    }

    /// Emits an action for each outgoing queue of envelopes that has become blocked
    /// ([`CoreAction::QueueBlocked`]) or unblocked since the last call. A queue is blocked if the
    /// peer has not confirmed receipt of the queue's oldest envelope within `blocked_after`.
    fn report_blocked_queues(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        // a longer step means that this process was stalled and could not read acknowledgements, or
        // that nothing was under way until now
        let step = now.since(self.last_tick).min(self.settings.stall_min);
        self.last_tick = now;
        let changed =
            self.reliable_delivery.update_blocked_queues(step, self.settings.blocked_after);
        let blocked = self.reliable_delivery.blocked();
        for (to, is_blocked, waiting) in changed {
            let Some(peer) = self.membership.peers.get(&to) else { continue };
            let node = peer.node.clone();
            out.push(match is_blocked {
                true => CoreAction::QueueBlocked { node, waiting, blocked },
                false => CoreAction::QueueUnblocked { node, blocked },
            });
        }
    }

    /// Sends the collected row changes, envelopes and acknowledgements. Row changes are sent before
    /// envelopes, so that the receiver's copy of this node's rows is up to date when an envelope
    /// arrives.
    pub(super) fn flush(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        self.send_own_changes(out);
        for to in self.reliable_delivery.nodes_with_due_envelopes() {
            if self.send_due_envelopes(now, to, out) {
                self.send_shared_ack(now, to, out);
            }
        }
        for (to, ack) in self.reliable_delivery.take_due_acks(now) {
            let _ = self.send(to, FramePayload::Ack(ack), out);
        }
    }

    /// Sends the collected row changes, and then the queued envelopes to `to`. Returns `false`, and
    /// sends no envelope, if there is no path to that node.
    pub(super) fn send_due_envelopes(
        &mut self,
        now: Moment,
        to: NodeId,
        out: &mut Vec<CoreAction>,
    ) -> bool {
        self.send_own_changes(out);
        let has_path = self.has_path_to(to);
        if has_path && let Some(due) = self.reliable_delivery.due(now, to) {
            for envelope in due {
                let _ = send_on_path(&self.membership, to, FramePayload::Envelope(envelope), out);
            }
        }
        has_path
    }

    /// Sends any pending acknowledgement to the node `to`. Call this when other frames are being
    /// sent to that node anyway: an acknowledgement that travels with them costs less than a
    /// separate one.
    fn send_shared_ack(&mut self, now: Moment, to: NodeId, out: &mut Vec<CoreAction>) {
        if let Some(ack) = self.reliable_delivery.take_shared_ack(now, to) {
            let _ = self.send(to, FramePayload::Ack(ack), out);
        }
    }

    /// Sends this node's latest row changes to all reachable nodes.
    fn send_own_changes(&mut self, out: &mut Vec<CoreAction>) {
        let payloads = self.replicator.own_rows.take_unsent_changes();
        if payloads.is_empty() {
            return;
        }
        let reachable = self.membership.reachable();
        for payload in payloads {
            for to in &reachable {
                let _ = self.send(*to, payload.clone(), out);
            }
        }
    }

    fn handle_gossip(&mut self, now: Moment, peers: &[GossipPeer], out: &mut Vec<CoreAction>) {
        self.membership.apply_gossip(now, peers, &mut self.counts, out);
        self.update_membership(now, out);
        self.membership.dial_due_peers(now, out);
        // gossip may have brought a new state of a peer
        self.emit_members(out);
    }

    pub(super) fn update_membership(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        let changes = self.membership.evaluate(now, out);
        self.tick_next = self.tick_next.min(self.time_of_next_tick(now));
        if changes.is_empty() {
            return;
        }
        // the first event with the members already lacks all the lost ones
        changes.iter().for_each(|change| self.note_silence(change));
        for change in changes {
            match change {
                MembershipChange::Show(id, away) => self.show_peer(id, away, out),
                MembershipChange::Hide(id, cause) => self.hide_peer(id, cause, out),
                MembershipChange::PathChanged(id) => {
                    out.push(CoreAction::PathChanged { to: id });
                    // as in `flush`, no envelope may arrive before the rows
                    self.send_own_changes(out);
                    for payload in self.replicator.on_new_path(now, id) {
                        let _ = self.send(id, payload, out);
                    }
                    let probe = self.reliable_delivery.path_changed(now, id);
                    self.send_envelopes(id, probe, out);
                    let digest = self.replicator.digest();
                    let _ = self.send(id, digest, out);
                }
                MembershipChange::Forget(id) => {
                    self.replicator.forget(id);
                    self.reliable_delivery.forget(id);
                }
            }
        }
        self.emit_members(out);
    }

    fn note_silence(&mut self, change: &MembershipChange) {
        match *change {
            MembershipChange::Show(id, _) => self.silent.retain(|silent| *silent != id),
            MembershipChange::Hide(id, cause) if self.membership.may_still_run(id, cause) => {
                self.silent.insert(0, id);
                self.silent.truncate(self.settings.nodes_max);
            }
            _ => {}
        }
    }

    fn show_peer(&mut self, id: NodeId, away: Option<Duration>, out: &mut Vec<CoreAction>) {
        if !self.replicator.add_replica(id) {
            self.counts.nodes_refused += 1;
        }
        self.replicator.set_visible(id, true);
        if self.replicator.version_of(id) > 0 {
            self.counts.shown_again += 1;
        }
        if let Some(peer) = self.membership.peers.get(&id) {
            let (node, nodes) = (peer.node.clone(), self.membership.members().count());
            out.push(CoreAction::MemberJoined { node, away, nodes });
        }
        let _ = self.send(id, self.replicator.digest(), out);
    }

    fn hide_peer(&mut self, id: NodeId, cause: DepartureCause, out: &mut Vec<CoreAction>) {
        self.counts.hidden += 1;
        if let Some(peer) = self.membership.peers.get(&id) {
            let (node, nodes) = (peer.node.clone(), self.membership.members().count());
            out.push(CoreAction::MemberLost { node, cause, nodes });
        }
        self.replicator.set_visible(id, false);
        self.reliable_delivery.withhold_acks(id);
        // before the envelopes are returned: upper modules that route them again must not choose
        // the lost node
        self.emit_members(out);
        for (QueuedEnvelope { body, token }, reason) in self.reliable_delivery.take_back(id) {
            self.counts.returned += 1;
            self.counts.returned_outcome_unknown +=
                u64::from(reason == ReturnReason::OutcomeUnknown);
            out.push(CoreAction::Returned { to: id, body, token, reason });
        }
    }

    pub(super) fn emit_members(&mut self, out: &mut Vec<CoreAction>) {
        let members = self
            .membership
            .members()
            .with_losses(self.silent.clone(), self.membership.last_heard.clone());
        if *self.members != members {
            self.members = Arc::new(members);
            out.push(CoreAction::Members(self.members.clone()));
        }
    }

    fn deliver(
        &mut self,
        now: Moment,
        to: NodeId,
        envelope: QueuedEnvelope,
        out: &mut Vec<CoreAction>,
    ) {
        let refused = if envelope.body.len() > ENVELOPE_BYTES_MAX {
            self.counts.too_large += 1;
            Some((envelope, ReturnReason::TooLarge))
        } else if self.membership.is_visible(to) {
            let pushed = self.reliable_delivery.push(now, to, envelope, &self.settings);
            pushed.err().map(|envelope| (envelope, ReturnReason::Full))
        } else {
            Some((envelope, ReturnReason::Gone))
        };
        if let Some((QueuedEnvelope { body, token }, reason)) = refused {
            self.counts.returned += 1;
            out.push(CoreAction::Returned { to, body, token, reason });
        }
    }

    /// Sends heartbeats to all neighbours at once, to tell them that this node's state has changed
    /// (for example, that it now accepts clients).
    fn announce_state(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        // later than a heartbeat with the former state that was sent in the same millisecond
        let since = now.millis().max(self.membership.state_since) + 1;
        self.membership.state_since = since;
        self.send_heartbeats(now, out);
        self.emit_members(out);
    }

    fn send_heartbeats(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        // ticks come a little early or late, and a heartbeat must not wait for one tick more
        let tolerance = self.settings.tick_interval / 2;
        let interval = self.settings.heartbeat_interval.saturating_sub(tolerance);
        self.heartbeat_last = now;
        self.heartbeat_next = now.after(interval);
        let stamp = now.millis();
        let state = announced_state(self.membership.state, self.membership.is_store_writable);
        let version = self.replicator.own_rows.sent_version();
        let age_millis_max = self.membership.announce_age_limit(stamp);
        for (id, link) in self.membership.links.iter_open() {
            let heartbeat =
                Heartbeat { stamp, echo: link.peer_stamp, age_millis_max, version, state };
            out.push(CoreAction::SendFrame { link: id, frame: MeshFrame::Heartbeat(heartbeat) });
        }
    }

    /// Aligns this node's heartbeats with those of the member with the lowest id. All nodes align
    /// in this way, so their heartbeats arrive at about the same time. An idle node then wakes only
    /// once for several heartbeats.
    ///
    /// Called for each received heartbeat, but acts only if the sender `from` is that member. This
    /// node then sends its own heartbeats at once, provided that its last ones are at least half a
    /// heartbeat interval old.
    pub(super) fn follow_heartbeat(
        &mut self,
        now: Moment,
        from: NodeId,
        out: &mut Vec<CoreAction>,
    ) {
        if from > self.me || self.membership.first_member() != Some(from) {
            return;
        }
        let interval = self.settings.heartbeat_interval;
        if now.since(self.heartbeat_last) >= interval / 2 {
            self.send_heartbeats(now, out);
            // so that this node need not wake again for its periodic work
            self.tick_next = now;
        }
        // if the next heartbeat of that member is late, this node does not wait for it
        self.heartbeat_next = now.after(interval * 5 / 4);
    }

    fn send_digest(&mut self, out: &mut Vec<CoreAction>) {
        let reachable = self.membership.reachable();
        let after = reachable.iter().find(|id| **id > self.digest_sent_to);
        let Some(to) = after.or(reachable.first()).copied() else { return };
        self.digest_sent_to = to;
        let digest = self.replicator.digest();
        let _ = self.send(to, digest, out);
    }

    fn leave(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        self.reliable_delivery.hasten_acks(now);
        self.flush(now, out);
        for (link, _) in self.membership.links.iter_open() {
            out.push(CoreAction::SendFrame { link, frame: MeshFrame::Goodbye });
        }
        self.has_left = true;
    }
}

/// Emits an action that reports changes of ephemeral rows to the modules that use the cluster. Does
/// nothing if `rows` is empty.
pub(super) fn emit_row_changes(
    rows: impl IntoIterator<Item = RowChange>,
    out: &mut Vec<CoreAction>,
) {
    let rows: Vec<RowChange> = rows.into_iter().collect();
    if !rows.is_empty() {
        out.push(CoreAction::Rows(rows));
    }
}

// Sends payloads to other nodes. A payload is an envelope (a numbered message that must be
// acknowledged), an acknowledgement, a request, or rows of a replicated table. It travels in a
// frame on the current path to its receiver. The path is either a direct link with the receiver,
// or a link with a third node that relays the frame.
impl ClusterCore {
    pub(super) fn send_envelopes(
        &mut self,
        to: NodeId,
        envelopes: impl IntoIterator<Item = Envelope>,
        out: &mut Vec<CoreAction>,
    ) {
        // a probe may be the first transmission of its envelope
        self.send_own_changes(out);
        for envelope in envelopes {
            // without a path, the envelope stays queued until there is one
            let _ = self.send(to, FramePayload::Envelope(envelope), out);
        }
    }

    pub(super) fn send_pulls(
        &mut self,
        pulls: impl IntoIterator<Item = (NodeId, Pull)>,
        out: &mut Vec<CoreAction>,
    ) {
        for (to, pull) in pulls {
            // without a path the request is repeated later
            let _ = self.send(to, FramePayload::Pull(pull), out);
        }
    }

    /// Handles an outgoing frame that exceeds the size limit.
    ///
    /// If the frame contains an envelope that this node created, the envelope is returned to the
    /// module that sent it. Any other payload is dropped. If ephemeral rows are dropped, the peer
    /// notices that its copy is out of date and requests the missing rows.
    pub(super) fn handle_oversized_frame(
        &mut self,
        now: Moment,
        link: LinkId,
        frame: MeshFrame,
        out: &mut Vec<CoreAction>,
    ) {
        let (to, payload) = match frame {
            MeshFrame::Direct { payload, .. } => match self.membership.links.get(link) {
                Some(link) => (link.peer, payload),
                // the link is closed: an envelope is written again on the next path
                None => return,
            },
            MeshFrame::Relay { from, to, payload, .. } if from == self.me => (to, payload),
            _ => return,
        };
        let FramePayload::Envelope(envelope) = payload else { return };
        let Some((returned, next)) =
            self.reliable_delivery.take_oversized(now, to, envelope.number)
        else {
            return;
        };
        let QueuedEnvelope { body, token } = returned;
        self.counts.returned += 1;
        self.counts.too_large += 1;
        out.push(CoreAction::Returned { to, body, token, reason: ReturnReason::TooLarge });
        self.send_envelopes(to, next, out);
    }

    /// Sends a payload to the node `to` by the current path. If there is no path, returns the
    /// payload as an error.
    pub(super) fn send(
        &self,
        to: NodeId,
        payload: FramePayload,
        out: &mut Vec<CoreAction>,
    ) -> Result<(), FramePayload> {
        send_on_path(&self.membership, to, payload, out)
    }
}

/// [`ClusterCore::send`], for a caller that has borrowed another part of the core.
fn send_on_path(
    membership: &Membership,
    to: NodeId,
    payload: FramePayload,
    out: &mut Vec<CoreAction>,
) -> Result<(), FramePayload> {
    let echo = |link: LinkId| membership.links.get(link).map_or(0, |link| link.peer_stamp);
    let (link, frame) = match membership.path(to) {
        LinkPath::None => return Err(payload),
        LinkPath::Direct(link) => (link, MeshFrame::Direct { echo: echo(link), payload }),
        LinkPath::Relay { link, .. } => {
            (link, MeshFrame::Relay { echo: echo(link), from: membership.me.id, to, payload })
        }
    };
    out.push(CoreAction::SendFrame { link, frame });
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::core::core_events::{DialFailure, LinkOrigin};
    use super::super::core::envelope_token::EnvelopeToken;
    use super::super::core::progress::Progress;
    use super::super::ephemeral_rows::{EphemeralRow, EphemeralTableKind, SessionRow};
    use super::super::frame::{Envelope, EnvelopeAck, EphemeralChange, Hello};
    use super::super::node::LinkId;
    use super::super::protocol::Protocol;
    use super::*;

    fn node(generation: u64, name: &str) -> ClusterNode {
        ClusterNode { id: NodeId::new(generation, 0), name: name.parse().expect("a name") }
    }

    /// Opens a link between `core` and another node. `number`: the id of the link.
    fn open_link(core: &mut ClusterCore, node: &ClusterNode, number: u64) -> LinkId {
        let (link, node) = (LinkId(number), node.clone());
        let hello = Hello { order: number, stamp: 0, age_millis_max: 0, state: NodeState::Serving };
        for event in [
            CoreEvent::LinkUp {
                node,
                link,
                dialed: LinkOrigin::Theirs,
                protocol: Protocol::NEWEST,
            },
            CoreEvent::FrameReceived { link, frame: MeshFrame::Hello(hello) },
        ] {
            core.handle(Moment::START, event, &mut Vec::new());
        }
        link
    }

    fn direct_payloads(out: &[CoreAction]) -> Vec<&FramePayload> {
        let payloads = out.iter().filter_map(|action| match action {
            CoreAction::SendFrame { frame: MeshFrame::Direct { payload, .. }, .. } => Some(payload),
            _ => None,
        });
        payloads.collect()
    }

    #[test]
    fn heartbeats_keep_their_interval_with_irregular_ticks() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(2, "b"), CoreSettings::default(), tables, 1);
        let link = open_link(&mut core, &node(1, "a"), 1);
        let is_heartbeat = |action: &CoreAction| {
            matches!(action, CoreAction::SendFrame { frame: MeshFrame::Heartbeat(_), .. })
        };
        let mut sent = Vec::new();
        for (tick, offset) in (1..).zip([900, 300, 100, 800, 200, 900, 0, 700, 500]) {
            let now = Moment::from_micros(tick * 50_000 + offset);
            let mut out = Vec::new();
            // otherwise the link would be closed
            core.handle(now, CoreEvent::DataReceived { link }, &mut out);
            core.handle(now, CoreEvent::Tick, &mut out);
            sent.extend(out.iter().any(is_heartbeat).then_some(tick));
        }
        assert_eq!(sent, [1, 3, 5, 7, 9]);
    }

    #[test]
    fn first_part_of_a_long_frame_shows_that_an_answer_may_be_arriving() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
        let other = node(2, "b");
        assert!(!core.is_receiving_from(other.id), "there is no link");
        let link = open_link(&mut core, &other, 1);
        assert!(!core.is_receiving_from(other.id));
        core.handle(Moment::START, CoreEvent::DataReceived { link }, &mut Vec::new());
        assert!(core.is_receiving_from(other.id));
        let frame = MeshFrame::Links(Vec::new());
        core.handle(Moment::START, CoreEvent::FrameReceived { link, frame }, &mut Vec::new());
        assert!(!core.is_receiving_from(other.id), "the frame is complete");
    }

    #[test]
    fn request_does_not_overtake_envelopes() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
        let to = node(2, "b").id;
        open_link(&mut core, &node(2, "b"), 1);
        let (body, token) = (Bytes::from_static(b"text"), EnvelopeToken::default());
        let mut out = Vec::new();
        for event in [
            CoreEvent::Deliver { to, body: body.clone(), token },
            CoreEvent::SendUnacked { to, channel: 0, body },
            CoreEvent::Flush,
        ] {
            core.handle(Moment::START, event, &mut out);
        }
        let payloads = direct_payloads(&out);
        assert!(
            matches!(
                payloads[..],
                [FramePayload::Envelope(_), FramePayload::UnackedMessage { .. }]
            ),
            "{payloads:?}"
        );
    }

    #[test]
    fn envelope_does_not_overtake_rows_if_an_acknowledgement_arrives_before_the_flush() {
        for missed in [false, true] {
            let tables = Arc::new(EphemeralTables::new(1));
            let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
            let (to, link) = (node(2, "b").id, open_link(&mut core, &node(2, "b"), 1));
            let row = SessionRow { jid: "a@b/c".into(), priority: Some(0), flags: 0, bound: 1 };
            let payload = FramePayload::Ack(EnvelopeAck { missed, ..EnvelopeAck::default() });
            let mut out = Vec::new();
            for event in [
                CoreEvent::PutRow { number: 1, row: EphemeralRow::Session(row) },
                CoreEvent::Deliver { to, body: "text".into(), token: EnvelopeToken::default() },
                CoreEvent::FrameReceived { link, frame: MeshFrame::Direct { echo: 0, payload } },
                CoreEvent::Flush,
            ] {
                core.handle(Moment::START, event, &mut out);
            }
            let payloads = direct_payloads(&out);
            assert!(
                matches!(payloads[..], [FramePayload::Delta { .. }, FramePayload::Envelope(_)]),
                "{payloads:?}"
            );
        }
    }

    #[test]
    fn rows_and_requests_that_were_lost_with_a_link_go_ahead_of_its_envelopes() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
        let (other, neighbour) = (node(2, "b"), node(3, "c"));
        let relay = open_link(&mut core, &neighbour, 1);
        let link = open_link(&mut core, &other, 2);
        let clock = [crdts::Dot::new(other.id, 5)].into_iter().collect();
        let payload = FramePayload::Digest { clock, sum: Default::default() };
        let row = SessionRow { jid: "a@b/c".into(), priority: Some(0), flags: 0, bound: 1 };
        for event in [
            CoreEvent::FrameReceived { link: relay, frame: MeshFrame::Links(vec![other.id]) },
            CoreEvent::FrameReceived { link, frame: MeshFrame::Direct { echo: 0, payload } },
            CoreEvent::PutRow { number: 1, row: EphemeralRow::Session(row) },
            CoreEvent::Deliver {
                to: other.id,
                body: "text".into(),
                token: EnvelopeToken::default(),
            },
            CoreEvent::Flush,
        ] {
            core.handle(Moment::START, event, &mut Vec::new());
        }
        let mut out = Vec::new();
        core.handle(Moment::START, CoreEvent::LinkLost { link }, &mut out);
        let relayed = Vec::from_iter(out.iter().filter_map(|action| match action {
            CoreAction::SendFrame { frame: MeshFrame::Relay { payload, .. }, .. } => Some(payload),
            _ => None,
        }));
        assert!(
            matches!(
                relayed[..],
                [
                    FramePayload::Delta { after: 0, .. },
                    FramePayload::Pull(_),
                    FramePayload::Envelope(_),
                    ..
                ]
            ),
            "{relayed:?}"
        );
    }

    #[test]
    fn barrier_needs_the_envelopes_of_its_sender_and_the_rows_of_third_nodes() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
        let (sender, third) = (node(2, "b"), node(3, "c"));
        let links = [open_link(&mut core, &sender, 1), open_link(&mut core, &third, 2)];
        let mut receive = |link, frame, envelope, version| {
            core.handle(Moment::START, CoreEvent::FrameReceived { link, frame }, &mut Vec::new());
            core.has_caught_up_with(
                sender.id,
                &Progress { envelope, rows: vec![(third.id, version)] },
            )
        };
        let direct = |payload| MeshFrame::Direct { echo: 0, payload };
        let envelope = |number| {
            direct(FramePayload::Envelope(Envelope { number, base: 1, body: "text".into() }))
        };
        assert!(!receive(links[0], envelope(1), 2, 0), "an envelope is missing");
        assert!(receive(links[0], envelope(2), 2, 0));
        assert!(!receive(links[0], envelope(3), 2, 1), "a row is missing");
        let remove =
            EphemeralChange::Remove { number: 1, kind: EphemeralTableKind::Session, key_hash: 0 };
        let delta = direct(FramePayload::Delta { after: 0, changes: [remove].into() });
        assert!(receive(links[1], delta, 2, 1));
        assert!(receive(links[1], MeshFrame::Goodbye, 2, 9), "the owner of the rows is lost");
        assert!(receive(links[0], MeshFrame::Goodbye, 9, 9), "the sender is lost");
    }

    #[test]
    fn late_request_is_relayed_and_late_envelope_is_not() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(3, "c"), CoreSettings::default(), tables, 1);
        let (near, far) = (node(1, "a"), node(2, "b"));
        let from = open_link(&mut core, &near, 1);
        let to = open_link(&mut core, &far, 2);
        let mut relay = |payload: FramePayload| {
            let frame = MeshFrame::Relay { echo: 1, from: near.id, to: far.id, payload };
            let (mut out, late) = (Vec::new(), Moment::from_micros(10_000_000));
            core.handle(late, CoreEvent::FrameReceived { link: from, frame }, &mut out);
            out.iter().any(|action| match action {
                CoreAction::SendFrame { link, frame: MeshFrame::Relay { .. } } => *link == to,
                _ => false,
            })
        };
        let body = Bytes::from_static(b"text");
        assert!(relay(FramePayload::UnackedMessage { channel: 0, body: body.clone() }));
        assert!(!relay(FramePayload::Envelope(Envelope { number: 1, base: 1, body })));
    }

    #[test]
    fn state_from_gossip_counts_only_if_it_is_newer() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
        let (other, neighbour) = (node(2, "b"), node(3, "c"));
        let witness = open_link(&mut core, &neighbour, 1);
        let link = open_link(&mut core, &other, 2);
        let heartbeat = MeshFrame::Heartbeat(Heartbeat {
            stamp: 5_000,
            echo: 0,
            age_millis_max: 300,
            version: 0,
            state: NodeState::Serving,
        });
        // from now on, only the neighbour has a link with the node
        for event in [
            CoreEvent::FrameReceived { link, frame: heartbeat },
            CoreEvent::FrameReceived { link: witness, frame: MeshFrame::Links(vec![other.id]) },
            CoreEvent::LinkLost { link },
        ] {
            core.handle(Moment::START, event, &mut Vec::new());
        }
        let mut state_after = |state, since| {
            let report = GossipPeer {
                node: other.clone(),
                address: ([127, 0, 0, 1], 4369).into(),
                state,
                state_since: since,
                heartbeat: since,
                zone: None,
                protocol: Protocol::NEWEST,
            };
            core.handle(Moment::START, CoreEvent::Gossip(vec![report]), &mut Vec::new());
            core.members().get(other.id).map(|member| member.state)
        };
        assert_eq!(state_after(NodeState::Joining, 1), Some(NodeState::Serving), "an old state");
        assert_eq!(state_after(NodeState::Draining, 6_000), Some(NodeState::Draining));
    }

    #[test]
    fn idle_node_wakes_only_for_heartbeats() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(2, "b"), CoreSettings::default(), tables, 1);
        let others = [node(1, "a"), node(3, "c")];
        let links = [1, 2].map(|number| open_link(&mut core, &others[number - 1], number as u64));
        let at = |millis: u64| Moment::from_micros(millis * 1_000);
        let mut handle = |millis, event| {
            core.handle(at(millis), event, &mut Vec::new());
            core.next_wakeup()
        };
        assert_eq!(handle(10, CoreEvent::Tick), at(60), "the others report no links yet");
        let reported =
            [vec![NodeId::new(2, 0), others[1].id], vec![NodeId::new(2, 0), others[0].id]];
        for (link, nodes) in links.into_iter().zip(reported) {
            let frame = MeshFrame::Links(nodes);
            handle(20, CoreEvent::FrameReceived { link, frame });
        }
        assert_eq!(handle(60, CoreEvent::Tick), at(110), "when the next heartbeat is due");
        let [first, other] = links;
        for (millis, link) in [(105, other), (106, first)] {
            let heartbeat = Heartbeat {
                stamp: millis,
                echo: 0,
                age_millis_max: 300,
                version: 0,
                state: NodeState::Serving,
            };
            let frame = MeshFrame::Heartbeat(heartbeat);
            handle(millis, CoreEvent::FrameReceived { link, frame });
        }
        // this node follows the heartbeats of the first member
        assert_eq!(handle(106, CoreEvent::Tick), at(231));
        assert_eq!(handle(110, CoreEvent::LinkLost { link: other }), at(160));
        handle(120, CoreEvent::Leave);
        assert!(handle(130, CoreEvent::Flush) > at(1_000_000), "it is no longer a member");
    }

    #[test]
    fn idle_node_sends_heartbeats_and_a_digest_each_second() {
        let (me, other) = (node(2, "b"), node(1, "a"));
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(me.clone(), CoreSettings::default(), tables, 1);
        let link = open_link(&mut core, &other, 1);
        let frame = MeshFrame::Links(vec![me.id]);
        core.handle(Moment::START, CoreEvent::FrameReceived { link, frame }, &mut Vec::new());
        let (mut heartbeats, mut digests) = (0, Vec::new());
        for millis in (50..=3_000).step_by(50) {
            let now = Moment::from_micros(millis * 1_000);
            let mut out = Vec::new();
            core.handle(now, CoreEvent::DataReceived { link }, &mut out);
            core.handle(now, CoreEvent::Tick, &mut out);
            for action in out {
                match action {
                    CoreAction::SendFrame { frame: MeshFrame::Heartbeat(_), .. } => heartbeats += 1,
                    CoreAction::SendFrame {
                        frame: MeshFrame::Direct { payload: FramePayload::Digest { .. }, .. },
                        ..
                    } => digests.push(millis),
                    other => panic!("{other:?}"),
                }
            }
        }
        assert_eq!((heartbeats, digests), (30, vec![50, 1_050, 2_050]));
    }

    #[test]
    fn heartbeats_follow_those_of_the_first_member() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(2, "b"), CoreSettings::default(), tables, 1);
        let link = open_link(&mut core, &node(1, "a"), 1);
        let is_heartbeat = |action: &CoreAction| {
            matches!(action, CoreAction::SendFrame { frame: MeshFrame::Heartbeat(_), .. })
        };
        let mut sent = Vec::new();
        for millis in (0..1_000).step_by(10) {
            let now = Moment::from_micros(1_000_000 + millis * 1_000);
            let heartbeat = Heartbeat {
                stamp: now.millis(),
                echo: 0,
                age_millis_max: 300,
                version: 0,
                state: NodeState::Serving,
            };
            let frame = MeshFrame::Heartbeat(heartbeat);
            let mut out = Vec::new();
            // the first member stops sending in the end
            match millis % 100 {
                0 | 50 => core.handle(now, CoreEvent::Tick, &mut out),
                30 if millis < 700 => {
                    core.handle(now, CoreEvent::FrameReceived { link, frame }, &mut out)
                }
                _ => {}
            }
            sent.extend(out.iter().any(is_heartbeat).then_some(millis));
        }
        assert_eq!(sent, [0, 130, 230, 330, 430, 530, 630, 800, 900]);
    }

    #[test]
    fn nodes_that_are_lost_together_are_all_silent_in_the_first_event() {
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
        let others = [node(2, "b"), node(3, "c")];
        open_link(&mut core, &others[0], 1);
        open_link(&mut core, &others[1], 2);
        let mut out = Vec::new();
        for millis in (50..20_000).step_by(50) {
            core.handle(Moment::from_micros(millis * 1_000), CoreEvent::Tick, &mut out);
        }
        let alone = out.iter().find_map(|action| match action {
            CoreAction::Members(members) if members.count() == 1 => Some(members),
            _ => None,
        });
        let alone = alone.expect("the others are given up");
        assert!(others.iter().all(|other| alone.is_silent(other.id)));
        let heard_at = alone.last_heard(others[0].id).expect("it was a member");
        assert!(heard_at.millis() < 1_000, "it has never answered");
    }

    #[test]
    fn replaced_process_is_silent_unless_its_host_has_refused_a_connection() {
        let is_silent = |failure: Option<DialFailure>| {
            let tables = Arc::new(EphemeralTables::new(1));
            let mut core = ClusterCore::new(node(1, "a"), CoreSettings::default(), tables, 1);
            let former = node(2, "b");
            let link = open_link(&mut core, &former, 1);
            if let Some(failure) = failure {
                let failed = CoreEvent::ConnectFailed { peer: former.id, failure };
                core.handle(Moment::START, CoreEvent::LinkLost { link }, &mut Vec::new());
                core.handle(Moment::START, failed, &mut Vec::new());
            }
            open_link(&mut core, &node(3, "b"), 2);
            assert!(!core.members().contains(former.id));
            core.members().is_silent(former.id)
        };
        assert!(is_silent(None));
        assert!(is_silent(Some(DialFailure::Unreachable)));
        assert!(!is_silent(Some(DialFailure::Refused)));
    }

    #[test]
    fn restarted_nodes_count_once() {
        let settings = CoreSettings { nodes_max: 2, ..CoreSettings::default() };
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(node(1, "a"), settings, tables, 1);
        for (number, name) in [(2, "b"), (3, "c"), (4, "b"), (5, "c"), (6, "d")] {
            open_link(&mut core, &node(number, name), number);
        }
        let members: Vec<_> = core.members().iter().map(|member| member.node.id).collect();
        assert_eq!(members, [1, 4, 5].map(|number| NodeId::new(number, 0)));
    }

    #[test]
    fn node_that_only_a_neighbour_reaches_is_a_pending_member() {
        let (me, near, far) = (node(3, "c"), node(1, "a"), node(2, "b"));
        let tables = Arc::new(EphemeralTables::new(1));
        let mut core = ClusterCore::new(me, CoreSettings::default(), tables, 1);
        let link = open_link(&mut core, &near, 1);
        assert!(core.members().contains(near.id) && !core.has_pending_members());
        let frame = MeshFrame::Links(vec![far.id]);
        core.handle(Moment::START, CoreEvent::FrameReceived { link, frame }, &mut Vec::new());
        assert!(
            core.is_pending_member(far.id) && core.has_pending_members(),
            "a neighbour reports a link with it"
        );
        open_link(&mut core, &far, 2);
        assert!(core.members().contains(far.id) && !core.has_pending_members(), "it is a member");
    }
}
