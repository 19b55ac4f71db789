//! The simulated nodes, and what happens to them. `run` chooses the faults, `checks` has the
//! invariants.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::config::core_settings::CoreSettings;
use jabiru_cluster::core::ClusterCore;
use jabiru_cluster::core::core_events::{CoreAction, CoreEvent, DialFailure, LinkOrigin};
use jabiru_cluster::core::envelope_token::EnvelopeToken;
use jabiru_cluster::ephemeral::tables::EphemeralTables;
use jabiru_cluster::ephemeral_rows::{EphemeralRow, SessionRow};
use jabiru_cluster::frame::{ENVELOPE_BYTES_MAX, FRAME_BYTES_MAX, FramePayload, MeshFrame};
use jabiru_cluster::node::{ClusterNode, GossipPeer, LinkId, NodeId, NodeName, NodeState};
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::support::moment::Moment;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::checks::Record;
use crate::events::{Event, Events, MILLISECOND, Slot, Time, link_of};
use crate::gossip::{Gossip, INTERVAL};
use crate::network::Network;

/// Interval of the timer of each core.
const TICK: Time = 25 * MILLISECOND;

/// The states that a node announces, in a cycle.
const STATES: [NodeState; 4] =
    [NodeState::Joining, NodeState::Serving, NodeState::Draining, NodeState::Leaving];

/// One incarnation of a node.
pub struct Incarnation {
    pub id: NodeId,
    pub core: ClusterCore,
    pub tables: Arc<EphemeralTables>,
    pub gossip: Gossip,
    started: Time,
    /// Drift of its clock, in parts per million; positive: too fast.
    drift_ppm: i64,
    /// The process is frozen until this time.
    pub frozen_until: Time,
    flush_due: bool,
    /// Its own rows, as the modules above the cluster know them.
    pub rows: BTreeMap<u64, EphemeralRow>,
    next_row: u64,
}

impl Incarnation {
    /// The time by its clock.
    fn moment(&self, now: Time) -> Moment {
        let elapsed = i64::try_from(now - self.started).expect("a short run");
        let micros = elapsed + elapsed * self.drift_ppm / 1_000_000;
        Moment::from_micros(micros as u64)
    }
}

pub struct World {
    pub now: Time,
    pub random: StdRng,
    pub events: Events<Event>,
    pub network: Network,
    pub incarnations: Vec<Option<Incarnation>>,
    /// Hosts that are turned off: they do not even refuse connections.
    pub powered_off: Vec<bool>,
    pub record: Record,
    pub settings: CoreSettings,
    generation: u64,
    next_envelope: u64,
    /// Share of datagrams that are lost.
    pub loss_percent: u32,
    /// Minimum and maximum time that a frame takes.
    pub delay: (Time, Time),
    /// Whether nodes change rows and send envelopes.
    pub is_busy: bool,
    /// Whether connections lose envelopes, and nothing else.
    pub loses_envelopes: bool,
    /// Whether connections lose changes of rows and the requests for them.
    pub loses_rows: bool,
}

/// The body of the envelope in a frame; `None`: the frame has none.
fn envelope_in(frame: &MeshFrame) -> Option<&Bytes> {
    match frame {
        MeshFrame::Direct { payload: FramePayload::Envelope(envelope), .. }
        | MeshFrame::Relay { payload: FramePayload::Envelope(envelope), .. } => {
            Some(&envelope.body)
        }
        _ => None,
    }
}

/// Whether a frame has changes of rows, or a request for them.
fn is_delta_or_pull(frame: &MeshFrame) -> bool {
    let (MeshFrame::Direct { payload, .. } | MeshFrame::Relay { payload, .. }) = frame else {
        return false;
    };
    matches!(payload, FramePayload::Delta { .. } | FramePayload::Pull(_))
}

/// The number at the beginning of an envelope's body, which identifies the envelope.
fn number_of(body: &[u8]) -> u64 {
    u64::from_le_bytes(body[..8].try_into().expect("an envelope's number"))
}

/// Whether an envelope cannot be written although its size is allowed.
fn is_unwritable(envelope: u64) -> bool {
    envelope.is_multiple_of(997)
}

/// Minimum and maximum time that a frame takes within one data centre.
pub const LAN_DELAY: (Time, Time) = (100, 2 * MILLISECOND);

fn name(slot: Slot) -> NodeName {
    format!("n{slot}").parse().expect("a name")
}

impl World {
    pub fn new(seed: u64, slots: usize) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        let mut settings = CoreSettings {
            tick_interval: std::time::Duration::from_micros(TICK),
            purge_after: std::time::Duration::from_secs(5),
            unreachable_max: std::time::Duration::from_secs(2),
            ..CoreSettings::default()
        };
        if random.random_bool(0.5) {
            // so few changes are kept that snapshots are needed, and their parts are so small that
            // there are many
            settings.recent_changes_max = random.random_range(1..40);
            settings.snapshot_part_bytes = random.random_range(1..2_000);
        }
        World {
            now: 0,
            random,
            events: Events::default(),
            network: Network::default(),
            incarnations: (0..slots).map(|_| None).collect(),
            powered_off: vec![false; slots],
            record: Record::default(),
            settings,
            generation: 1_000,
            next_envelope: 0,
            loss_percent: 0,
            delay: LAN_DELAY,
            is_busy: true,
            loses_envelopes: false,
            loses_rows: false,
        }
    }

    pub fn run_until(&mut self, end: Time) {
        while let Some((at, event)) = self.events.pop_until(end) {
            self.now = self.now.max(at);
            self.handle_event(event);
        }
        self.now = end;
    }

    pub fn start(&mut self, slot: Slot) {
        if self.incarnations[slot].is_some() {
            return;
        }
        self.generation += self.random.random_range(1..9);
        let id = NodeId::new(self.generation, self.random.random());
        let tables = Arc::new(EphemeralTables::new(self.random.random()));
        let node = ClusterNode { id, name: name(slot) };
        let core =
            ClusterCore::new(node, self.settings.clone(), tables.clone(), self.random.random());
        let mut gossip = Gossip::default();
        gossip.beat(id, slot);
        self.incarnations[slot] = Some(Incarnation {
            id,
            core,
            tables,
            gossip,
            started: self.now.saturating_sub(self.random.random_range(0..5_000_000)),
            drift_ppm: self.random.random_range(-200..200),
            frozen_until: 0,
            flush_due: false,
            rows: BTreeMap::new(),
            next_row: 1,
        });
        self.record.add_incarnation(self.now, id, slot);
        self.change_state_later(id, slot, NodeState::Joining);
        let first = self.random.random_range(0..TICK);
        self.events.schedule(self.now + first, Event::Tick(id, slot));
        self.events.schedule(self.now + first, Event::Gossip(id, slot));
        self.events.schedule(self.now + first, Event::Work(id, slot));
    }

    /// Kills the process. Its host closes its connections, unless the host is turned off.
    pub fn kill(&mut self, slot: Slot) {
        let Some(incarnation) = self.incarnations[slot].take() else { return };
        self.record.died(self.now, incarnation.id);
        for (connection, end) in self.network.connections_of(incarnation.id) {
            self.close(connection, end, true);
        }
    }

    /// The node tells the others that it leaves, and ends soon after.
    pub fn leave(&mut self, slot: Slot) {
        let Some(id) = self.incarnations[slot].as_ref().map(|incarnation| incarnation.id) else {
            return;
        };
        self.core_event(id, slot, CoreEvent::Leave);
        self.record.left(self.now, id);
        self.incarnations[slot] = None;
        // what was written before is still sent
        for (connection, end) in self.network.connections_of(id) {
            self.close(connection, end, false);
        }
    }

    fn handle_event(&mut self, event: Event) {
        let owner = match &event {
            Event::Core(id, slot, _)
            | Event::Flush(id, slot)
            | Event::Tick(id, slot)
            | Event::Gossip(id, slot)
            | Event::Work(id, slot)
            | Event::Processed { at: (id, slot), .. } => Some((*id, *slot)),
            _ => None,
        };
        if let Some((id, slot)) = owner {
            let Some(incarnation) =
                self.incarnations[slot].as_ref().filter(|incarnation| incarnation.id == id)
            else {
                return;
            };
            if incarnation.frozen_until > self.now {
                let then = incarnation.frozen_until;
                return self.events.schedule(then, event);
            }
        }
        match event {
            // the states no longer change when all faults are over
            Event::Core(_, _, CoreEvent::StateChanged(_)) if !self.is_busy => {}
            Event::Core(id, slot, CoreEvent::StateChanged(state)) => {
                self.record.announces(id, state);
                self.core_event(id, slot, CoreEvent::StateChanged(state));
                self.change_state_later(id, slot, state);
            }
            Event::Core(id, slot, input) => self.core_event(id, slot, input),
            Event::Flush(id, slot) => {
                if let Some(incarnation) = &mut self.incarnations[slot] {
                    incarnation.flush_due = false;
                }
                self.step_core(id, slot, CoreEvent::Flush);
            }
            Event::Tick(id, slot) => {
                self.step_core(id, slot, CoreEvent::Tick);
                self.events.schedule(self.now + TICK, Event::Tick(id, slot));
            }
            Event::Gossip(id, slot) => self.gossip(id, slot),
            Event::Arrive(connection, end) => self.arrive(connection, end),
            Event::Connected { from, to } => self.connected(from, to),
            Event::Processed { at: (id, slot), from, number, envelope } => {
                self.record.processed(self.now, envelope);
                self.core_event(id, slot, CoreEvent::DeliveryProcessed { from, number });
            }
            Event::Work(id, slot) => self.work(id, slot),
            Event::Heal { from, to, gossip, links } => self.heal(from, to, gossip, links),
            Event::Start(slot) => self.start(slot),
        }
    }

    /// Announces the next state some time later: soon, or when the faults are over.
    fn change_state_later(&mut self, id: NodeId, slot: Slot, state: NodeState) {
        let next = STATES.iter().position(|one| *one == state).map_or(0, |at| at + 1);
        let next = STATES[next % STATES.len()];
        let longest = if self.random.random_bool(0.5) { 300 } else { 6_000 };
        let later = self.now + self.random.random_range(3..longest) * MILLISECOND;
        self.events.schedule(later, Event::Core(id, slot, CoreEvent::StateChanged(next)));
    }

    /// Passes an event to a core, and lets it flush soon after.
    fn core_event(&mut self, id: NodeId, slot: Slot, input: CoreEvent) {
        self.step_core(id, slot, input);
        let Some(incarnation) = &mut self.incarnations[slot] else { return };
        if !std::mem::replace(&mut incarnation.flush_due, true) {
            let soon = self.random.random_range(5..200);
            self.events.schedule(self.now + soon, Event::Flush(id, slot));
        }
    }

    fn step_core(&mut self, id: NodeId, slot: Slot, input: CoreEvent) {
        let now = self.now;
        let Some(incarnation) =
            self.incarnations[slot].as_mut().filter(|incarnation| incarnation.id == id)
        else {
            return;
        };
        let (moment, mut out) = (incarnation.moment(now), Vec::new());
        incarnation.core.handle(moment, input, &mut out);
        let members_changed = out.iter().any(|output| matches!(output, CoreAction::Members(_)));
        for output in out {
            self.carry_out(id, slot, output);
        }
        if members_changed && let Some(incarnation) = &self.incarnations[slot] {
            self.record.check_hidden(now, id, &incarnation.tables);
        }
    }

    fn carry_out(&mut self, id: NodeId, slot: Slot, output: CoreAction) {
        match output {
            CoreAction::SendFrame { link, frame } => self.send(link, &frame),
            CoreAction::Connect { peer } => {
                let Some(to) = self.record.slot_of(peer) else { return };
                let round_trip = if self.delay == LAN_DELAY { 0 } else { 2 * self.delay.1 };
                let later = round_trip + self.random.random_range(500..3 * MILLISECOND);
                let event = Event::Connected { from: (id, slot), to: (peer, to) };
                self.events.schedule(self.now + later, event);
            }
            CoreAction::CloseLink { link } => {
                let (connection, end) = (link.0 / 2, (link.0 % 2) as usize);
                self.close(connection, end, true);
            }
            CoreAction::Delivery { from, number, body } => {
                let envelope = number_of(&body);
                self.record.delivered(self.now, envelope, id);
                let later = match self.random.random_range(0..10) {
                    0 => self.random.random_range(0..200 * MILLISECOND),
                    _ => self.random.random_range(0..2 * MILLISECOND),
                };
                let event = Event::Processed { at: (id, slot), from, number, envelope };
                self.events.schedule(self.now + later, event);
            }
            CoreAction::Processed(deliveries) => {
                deliveries.into_iter().for_each(|(_, token)| token.complete());
            }
            CoreAction::Returned { body, reason, .. } => {
                let envelope = number_of(&body);
                self.record.returned(self.now, envelope, reason);
            }
            CoreAction::Members(members) => {
                let seen = members.others().map(|member| member.node.clone()).collect();
                self.record.sees(self.now, id, seen);
                let states = members.others().map(|member| (member.node.id, member.state));
                self.record.sees_states(self.now, id, states.collect());
            }
            CoreAction::Rows(changes) => self.record.rows(id, changes),
            CoreAction::MemberJoined { .. } | CoreAction::MemberLost { .. } => {}
            CoreAction::UnackedMessage { .. }
            | CoreAction::UnackedMessageLost { .. }
            | CoreAction::PathChanged { .. } => {}
            CoreAction::QueueBlocked { node, .. } => self.record.blocked(self.now, id, node.id),
            CoreAction::QueueUnblocked { node, .. } => self.record.unblocked(self.now, id, node.id),
            CoreAction::Replaced { .. } => self.record.replaced(self.now, id),
        }
    }

    fn send(&mut self, link: LinkId, frame: &MeshFrame) {
        if self.loses_rows && is_delta_or_pull(frame) {
            return;
        }
        if let Some(body) = envelope_in(frame).filter(|body| !body.is_empty()) {
            if is_unwritable(number_of(body)) {
                let (connection, end) = (link.0 / 2, (link.0 % 2) as usize);
                let Some(connection) = self.network.connections.get(&connection) else { return };
                let (id, slot) = connection.ends[end];
                let core_event = CoreEvent::FrameTooLarge { link, frame: frame.clone() };
                let soon = self.now + self.random.random_range(1..MILLISECOND);
                return self.events.schedule(soon, Event::Core(id, slot, core_event));
            }
            if self.loses_envelopes {
                return;
            }
        }
        let (id, end) = (link.0 / 2, (link.0 % 2) as usize);
        let other = 1 - end;
        let mut at = self.now + self.random.random_range(self.delay.0..self.delay.1);
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        if !connection.open[end] {
            return;
        }
        at = at.max(connection.up[other] + 1);
        let pipe = &mut connection.pipes[other];
        if pipe.closed {
            return;
        }
        if let Some((last, _)) = pipe.frames.back() {
            at = at.max(*last);
        }
        pipe.frames.push_back((at, Network::encode(frame)));
        self.events.schedule(at, Event::Arrive(id, other));
    }

    /// The network resets the connection between two healthy nodes.
    pub fn reset(&mut self, id: u64) {
        self.close_by_network(id, 0);
        self.close_by_network(id, 1);
    }

    fn close_by_network(&mut self, id: u64, end: usize) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        let up = connection.up[end];
        let pipe = &mut connection.pipes[end];
        let kept = self.random.random_range(0..=pipe.frames.len());
        pipe.frames.truncate(kept);
        pipe.closed = true;
        let last = pipe.frames.back().map_or(up, |(at, _)| *at);
        let at = last.max(self.now) + self.random.random_range(50..MILLISECOND);
        self.events.schedule(at, Event::Arrive(id, end));
    }

    /// Closes one end of a connection. `hard`: the other end may lose the last frames that it has
    /// not read yet.
    fn close(&mut self, id: u64, end: usize, hard: bool) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        if !std::mem::replace(&mut connection.open[end], false) {
            return;
        }
        let other = 1 - end;
        connection.pipes[end].frames.clear();
        let up = connection.up[other];
        let pipe = &mut connection.pipes[other];
        if hard {
            let kept = self.random.random_range(0..=pipe.frames.len());
            pipe.frames.truncate(kept);
        }
        pipe.closed = true;
        let last = pipe.frames.back().map_or(up, |(at, _)| *at);
        let at = last.max(self.now) + self.random.random_range(50..MILLISECOND);
        let powered_off = self.powered_off[connection.ends[end].1];
        if !powered_off {
            self.events.schedule(at, Event::Arrive(id, other));
        }
    }

    fn arrive(&mut self, id: u64, end: usize) {
        let Some(connection) = self.network.connections.get(&id) else { return };
        let (incarnation, slot) = connection.ends[end];
        let from = connection.ends[1 - end].1;
        let held = !self.network.is_passable(from, slot)
            || self.powered_off[from]
            || self.powered_off[slot];
        if held || !connection.open[end] {
            return;
        }
        let frozen_until =
            self.incarnations[slot].as_ref().map_or(0, |incarnation| incarnation.frozen_until);
        if frozen_until > self.now {
            return self.events.schedule(frozen_until, Event::Arrive(id, end));
        }
        let now = self.now;
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        let pipe = &mut connection.pipes[end];
        let link = link_of(id, end);
        if let Some((_, bytes)) = pipe.frames.pop_front_if(|(at, _)| *at <= now) {
            let frame = MeshFrame::decode(Protocol::NEWEST, &bytes).expect("a valid frame");
            self.core_event(incarnation, slot, CoreEvent::FrameReceived { link, frame });
        } else if pipe.frames.is_empty() && pipe.closed {
            connection.open[end] = false;
            if connection.open == [false, false] {
                self.network.connections.remove(&id);
            }
            self.core_event(incarnation, slot, CoreEvent::LinkLost { link });
        }
    }

    fn connected(&mut self, from: (NodeId, Slot), to: (NodeId, Slot)) {
        let reaches = |one: Slot, other: Slot| {
            self.network.is_passable(one, other)
                && !self.powered_off[one]
                && !self.powered_off[other]
        };
        let both = reaches(from.1, to.1) && reaches(to.1, from.1);
        let failed = |failure| CoreEvent::ConnectFailed { peer: to.0, failure };
        if !both {
            let later = self.now + 1_000 * MILLISECOND;
            let event = Event::Core(from.0, from.1, failed(DialFailure::Unreachable));
            return self.events.schedule(later, event);
        }
        let listens = self.incarnations[to.1].as_ref();
        let Some(listener) = listens else {
            return self.core_event(from.0, from.1, failed(DialFailure::Refused));
        };
        if listener.id != to.0 {
            // the address belongs to another incarnation, as the handshake shows
            return self.core_event(from.0, from.1, failed(DialFailure::Refused));
        }
        if self.network.rejects.contains(&(from.1, to.1)) {
            return self.core_event(from.0, from.1, failed(DialFailure::Refused));
        }
        if self.incarnations[from.1].as_ref().is_none_or(|incarnation| incarnation.id != from.0) {
            return;
        }
        let connection = self.network.connect(from, to);
        for (end, (own, other)) in [(from, to), (to, from)].into_iter().enumerate() {
            let dialed = if end == 0 { LinkOrigin::Ours } else { LinkOrigin::Theirs };
            let node = ClusterNode { id: other.0, name: name(other.1) };
            let link = link_of(connection, end);
            let later = self.now + self.random.random_range(0..MILLISECOND);
            if let Some(connection) = self.network.connections.get_mut(&connection) {
                connection.up[end] = later;
            }
            let event = Event::Core(
                own.0,
                own.1,
                CoreEvent::LinkUp { node, link, dialed, protocol: Protocol::NEWEST },
            );
            self.events.schedule(later, event);
        }
    }

    fn heal(&mut self, from: Slot, to: Slot, gossip: bool, links: bool) {
        if gossip {
            self.network.cut_gossip.remove(&(from, to));
        }
        if links {
            self.network.cut_links.remove(&(from, to));
            self.wake_connections();
        }
    }

    /// Delivers what connections hold back, at once or soon.
    pub fn wake_connections(&mut self) {
        for (id, connection) in &self.network.connections {
            for (end, pipe) in connection.pipes.iter().enumerate() {
                let count = pipe.frames.len() + 1;
                for number in 0..count {
                    let at = self.now + number as u64;
                    let last = pipe.frames.back().map_or(at, |(last, _)| *last);
                    self.events.schedule(at.max(last), Event::Arrive(*id, end));
                }
            }
        }
    }

    /// Tells the core which nodes are alive, and asks other nodes if one may be lost or new.
    fn gossip(&mut self, id: NodeId, slot: Slot) {
        let now = self.now;
        self.events.schedule(now + INTERVAL, Event::Gossip(id, slot));
        let Some(incarnation) = self.incarnations[slot].as_mut() else { return };
        // a node that sees no other one asks its seeds
        let is_due =
            incarnation.gossip.is_round_due(now) || incarnation.core.members().count() == 1;
        let is_woken = std::mem::take(&mut incarnation.gossip.is_contacted)
            || incarnation.core.needs_gossip(incarnation.moment(now)).is_some();
        if !is_due && !is_woken {
            return;
        }
        incarnation.gossip.publish(id, slot, incarnation.core.announced_state());
        let live = incarnation.gossip.live(id);
        let peers = live.iter().map(|(other, known)| GossipPeer {
            node: ClusterNode { id: *other, name: name(known.slot) },
            address: ([127, 0, 0, 1], 4369).into(),
            state: known.state.0,
            state_since: known.state.1,
            heartbeat: known.count,
            zone: None,
            protocol: Protocol::NEWEST,
        });
        let peers = peers.collect();
        self.core_event(id, slot, CoreEvent::Gossip(peers));
        let Some(incarnation) =
            self.incarnations[slot].as_mut().filter(|incarnation| incarnation.id == id)
        else {
            return;
        };
        let suspected = incarnation.core.needs_gossip(incarnation.moment(now));
        let undecided = incarnation.gossip.undecided();
        incarnation.gossip.is_resting = suspected.is_none() && undecided.is_empty();
        if incarnation.gossip.is_resting && !is_due {
            return;
        }
        let asked = suspected.into_iter().flatten().chain(undecided);
        let mut asked: Vec<Slot> = asked.filter_map(|id| self.record.slot_of(id)).collect();
        for _ in 0..live.len().min(3) {
            asked.push(live[self.random.random_range(0..live.len())].1.slot);
        }
        // seeds, and nodes that were there before
        asked.push(self.random.random_range(0..self.incarnations.len()));
        asked.sort_unstable();
        asked.dedup();
        for to in asked.into_iter().filter(|to| *to != slot) {
            self.exchange_gossip(slot, to);
        }
    }

    /// Two nodes exchange the heartbeats that they know.
    fn exchange_gossip(&mut self, slot: Slot, to: Slot) {
        for (from, to) in [(slot, to), (to, slot)] {
            let is_lost = self.random.random_range(0..100) < self.loss_percent
                || self.network.cut_gossip.contains(&(from, to))
                || self.powered_off[from]
                || self.powered_off[to];
            let Some(sender) = self.incarnations[from].as_mut() else { return };
            sender.gossip.beat(sender.id, from);
            let (id, table) = (sender.id, sender.gossip.clone());
            let now = self.now;
            let listener = self.incarnations[to]
                .as_mut()
                .filter(|incarnation| !is_lost && incarnation.frozen_until <= now);
            let Some(listener) = listener else { return };
            listener.gossip.merge(id, &table);
        }
    }

    fn work(&mut self, id: NodeId, slot: Slot) {
        // each node of a large cluster does less
        let share = (self.incarnations.len() as u64).div_ceil(9);
        let pause = share * self.random.random_range(MILLISECOND..60 * MILLISECOND);
        self.events.schedule(self.now + pause, Event::Work(id, slot));
        if !self.is_busy {
            return;
        }
        match self.random.random_range(0..10) {
            0..3 => self.change_row(id, slot),
            _ => self.send_envelope(id, slot),
        }
    }

    fn change_row(&mut self, id: NodeId, slot: Slot) {
        let Some(incarnation) = &mut self.incarnations[slot] else { return };
        if incarnation.rows.len() > 3 && self.random.random_bool(0.4) {
            let at = self.random.random_range(0..incarnation.rows.len());
            let Some(number) = incarnation.rows.keys().nth(at).copied() else { return };
            incarnation.rows.remove(&number);
            return self.core_event(id, slot, CoreEvent::RemoveRow { number });
        }
        let is_new = incarnation.rows.is_empty() || self.random.random_bool(0.6);
        let number = if is_new {
            incarnation.next_row += 1;
            incarnation.next_row
        } else {
            let at = self.random.random_range(0..incarnation.rows.len());
            incarnation.rows.keys().nth(at).copied().unwrap_or(1)
        };
        let user = if is_new { self.random.random_range(0..6) } else { number % 6 };
        let user = match incarnation.rows.get(&number) {
            Some(EphemeralRow::Session(row)) => row.jid.clone(),
            _ => format!("u{user}@im/{slot}-{number}").into(),
        };
        let priority = self.random.random_bool(0.8).then(|| self.random.random_range(-9..9));
        let row = SessionRow { jid: user, priority, flags: 0, bound: self.now };
        let row = EphemeralRow::Session(row);
        incarnation.rows.insert(number, row.clone());
        self.core_event(id, slot, CoreEvent::PutRow { number, row });
    }

    fn send_envelope(&mut self, id: NodeId, slot: Slot) {
        let others: Vec<NodeId> = self.record.seen_by(id);
        if others.is_empty() {
            return;
        }
        let to = others[self.random.random_range(0..others.len())];
        self.next_envelope += 1;
        let envelope = self.next_envelope;
        let size = self.random_envelope_size();
        let fits = size <= ENVELOPE_BYTES_MAX && !is_unwritable(envelope);
        self.record.sent(self.now, envelope, (id, to), fits);
        let mut body = envelope.to_le_bytes().to_vec();
        body.resize(size, b'x');
        self.core_event(
            id,
            slot,
            CoreEvent::Deliver { to, body: Bytes::from(body), token: EnvelopeToken::default() },
        );
    }

    /// The size of an envelope: mostly small, and sometimes close to the maximum.
    fn random_envelope_size(&mut self) -> usize {
        match self.random.random_range(0..1_500) {
            0 => ENVELOPE_BYTES_MAX - self.random.random_range(0..3),
            1 => ENVELOPE_BYTES_MAX + self.random.random_range(1..200),
            2 => self.random.random_range(8..FRAME_BYTES_MAX * 2),
            _ => 8 + self.random.random_range(0..400),
        }
    }
}
