//! Simulation of `flow_queues` on three nodes: links end and break, nodes forward stanzas to each
//! other in envelopes, and some nodes are lost. All stanzas must arrive in order, and exactly once
//! unless a node was lost.
//!
//! A link is a node's connection to the other server. An envelope is a message between two nodes. A
//! flow consists of the stanzas from one address to another.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use jabiru_cluster::core::envelope_token::EnvelopeObserver;
use jabiru_cluster::node::NodeId;
use jabiru_net::ack_tracker::OutboxToken;
use jabiru_net::outbox::{OutboxError, OutboxItem};
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::jid::Domain;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::manager::flow_queues::{FlowQueues, OutboundS2sStanza, S2sRoute, S2sRouteProvider};
use crate::manager::link_error::S2sLinkErrorKind;
use crate::manager::link_selection::FlowId;
use crate::manager::transit::{FlowTransit, SourceFlow, TransitToken};

const RUNS: u64 = 500;
const STEPS: usize = 400;
const NODES: usize = 3;
const FLOWS: usize = 3;
const HOPS_MAX: u8 = 4;

/// Acknowledges an envelope when dropped: adds the envelope's number (the first field) to the
/// sending node's list of acknowledged envelopes (the second).
#[derive(Debug)]
struct FlowSimAck(u64, Arc<Mutex<Vec<u64>>>);

impl Drop for FlowSimAck {
    fn drop(&mut self) {
        self.1.lock().push(self.0);
    }
}

#[derive(Debug, Default)]
struct FlowSimToken {
    _ack: Option<FlowSimAck>,
}

impl OutboxToken for FlowSimToken {}

#[derive(Default)]
struct FlowSimLink {
    items: VecDeque<OutboxItem<TransitToken<FlowSimToken>>>,
    state: State,
    /// Flows that offered a stanza while this link was ending. They wait until the link has ended,
    /// so that they do not overtake its remaining stanzas on another route.
    waiting: Vec<Arc<FlowTransit>>,
}

#[derive(Default, Clone, Copy, PartialEq)]
enum State {
    #[default]
    Open,
    /// The link accepts no more stanzas, and sends those that are in its queue.
    Draining,
    /// The link has lost its connection, and returns the stanzas in its queue to `flow_queues`.
    Broken,
}

/// An unacknowledged envelope to another node.
struct FlowSimEnvelope {
    to: NodeId,
    item: OutboxItem<TransitToken<FlowSimToken>>,
    is_read: bool,
}

/// The state of a node, except for its flows, which are in `FlowSimulation`.
struct FlowSimNode {
    id: NodeId,
    links: BTreeMap<u64, FlowSimLink>,
    envelopes: BTreeMap<u64, FlowSimEnvelope>,
    /// Stanzas that this node must route again, because the node to which it sent them was lost.
    returned: VecDeque<OutboxItem<TransitToken<FlowSimToken>>>,
    acknowledged: Arc<Mutex<Vec<u64>>>,
}

struct FlowSimulation {
    random: RefCell<SmallRng>,
    flows: Vec<FlowQueues<FlowSimToken>>,
    nodes: Vec<RefCell<FlowSimNode>>,
    next: RefCell<u64>,
    /// For each flow, the sequence numbers of the stanzas that the other server has received, in
    /// order of arrival.
    received: Vec<Vec<u32>>,
    has_all_nodes: bool,
}

/// Chooses routes at random for one node. The second field is the node's index.
struct FlowSimRoutes<'a>(&'a FlowSimulation, usize);

fn pair() -> DomainPair {
    let domain = |text| Domain::parse(text).expect("a domain");
    DomainPair { ours: domain("im"), theirs: domain("net") }
}

fn flow(number: usize) -> FlowId {
    FlowId::new(&number.to_string(), "")
}

impl S2sRouteProvider<FlowSimToken> for FlowSimRoutes<'_> {
    fn choose_route(&self, _: &DomainPair, flow: SourceFlow) -> Result<S2sRoute, S2sLinkErrorKind> {
        let FlowSimRoutes(simulation, index) = *self;
        let other = simulation.random_below(NODES);
        if other != index && flow.hops < HOPS_MAX {
            return Ok(S2sRoute::Node(simulation.nodes[other].borrow().id));
        }
        let mut node = simulation.nodes[index].borrow_mut();
        let open_link = node.links.iter().find(|(_, link)| link.state == State::Open);
        let number = open_link.map_or_else(|| simulation.new_number(), |(number, _)| *number);
        node.links.entry(number).or_default();
        Ok(S2sRoute::Link(number))
    }

    fn is_route_usable(&self, _: &DomainPair, route: S2sRoute) -> bool {
        let FlowSimRoutes(simulation, _) = *self;
        let exists = |id| simulation.nodes.iter().any(|node| node.borrow().id == id);
        match route {
            S2sRoute::Link(_) => true,
            // the other node may have a link, or may have lost it
            S2sRoute::Node(id) => exists(id) && simulation.random_below(4) > 0,
        }
    }

    fn accepts_size(&self, _: &DomainPair, _: S2sRoute, _: usize) -> bool {
        true
    }

    fn send_on_route(
        &self,
        _: &DomainPair,
        route: S2sRoute,
        item: OutboxItem<TransitToken<FlowSimToken>>,
    ) -> Result<(), OutboxError<TransitToken<FlowSimToken>>> {
        let FlowSimRoutes(simulation, index) = *self;
        let mut node = simulation.nodes[index].borrow_mut();
        match route {
            S2sRoute::Node(to) => {
                node.envelopes
                    .insert(simulation.new_number(), FlowSimEnvelope { to, item, is_read: false });
            }
            S2sRoute::Link(number) => match node.links.get_mut(&number) {
                Some(link) if link.state == State::Open => link.items.push_back(item),
                Some(link) => {
                    link.waiting.extend(item.token.transit.clone());
                    return Err(OutboxError::Closed(item));
                }
                None => return Err(OutboxError::Closed(item)),
            },
        }
        Ok(())
    }
}

impl FlowSimulation {
    fn new(seed: u64) -> Self {
        let node = |index| FlowSimNode {
            id: NodeId::new(index, 0),
            links: BTreeMap::new(),
            envelopes: BTreeMap::new(),
            returned: VecDeque::new(),
            acknowledged: Arc::default(),
        };
        Self {
            random: RefCell::new(SmallRng::seed_from_u64(seed)),
            flows: (0..NODES).map(|_| FlowQueues::new(usize::MAX, usize::MAX)).collect(),
            nodes: (0..NODES as u64).map(|index| RefCell::new(node(index))).collect(),
            next: RefCell::new(NODES as u64),
            received: vec![Vec::new(); FLOWS],
            has_all_nodes: true,
        }
    }

    fn random_below(&self, count: usize) -> usize {
        self.random.borrow_mut().random_range(0..count)
    }

    fn new_number(&self) -> u64 {
        *self.next.borrow_mut() += 1;
        *self.next.borrow()
    }

    fn send(&self, index: usize, flow: SourceFlow, bytes: Bytes, token: FlowSimToken) {
        let stanza = OutboundS2sStanza { pair: pair(), bytes, token };
        assert!(
            self.flows[index].send(flow, stanza, &FlowSimRoutes(self, index)).is_ok(),
            "there is room"
        );
    }

    /// Takes the first stanza from a random link of the node with this index. The stanza arrives at
    /// the other server or, if the link is broken, is put back into `flow_queues`. If the link is
    /// empty and accepts no more stanzas, it is removed.
    fn step_link(&mut self, index: usize) {
        let mut node = self.nodes[index].borrow_mut();
        if node.links.is_empty() {
            return;
        }
        let position = self.random_below(node.links.len());
        let (number, link) = node.links.iter_mut().nth(position).expect("a link");
        let (number, state) = (*number, link.state);
        match link.items.pop_front() {
            Some(item) if state == State::Broken => {
                drop(node);
                self.flows[index].put_back(&pair(), item);
            }
            Some(item) => {
                let text = String::from_utf8(item.bytes.to_vec()).expect("a text");
                let (flow, number) = text.split_once(' ').expect("two numbers");
                let received = &mut self.received[flow.parse::<usize>().expect("a number")];
                received.push(number.parse().expect("a number"));
            }
            None if state == State::Open => {}
            None => drop(node.links.remove(&number)),
        }
    }

    /// Advances the exchange of envelopes by one step for the node `index`.
    ///
    /// The node first handles one acknowledgement. Then one of two things happens:
    /// - If stanzas have come back to the node from a lost node, the first of them is put back into
    ///   `flow_queues`.
    /// - If not, a random other node reads its next envelope from the node `index`.
    fn step_envelopes(&self, index: usize) {
        let mut node = self.nodes[index].borrow_mut();
        let acknowledged = node.acknowledged.lock().pop();
        acknowledged.map(|number| node.envelopes.remove(&number));
        if let Some(item) = node.returned.pop_front() {
            drop(node);
            return self.flows[index].put_back(&pair(), item);
        }
        let to = self.random_below(NODES);
        if to == index {
            return;
        }
        let (id, acks, to_id) =
            (node.id, Arc::clone(&node.acknowledged), self.nodes[to].borrow().id);
        let next = node
            .envelopes
            .iter_mut()
            .find(|(_, envelope)| envelope.to == to_id && !envelope.is_read);
        let Some((number, envelope)) = next else { return };
        envelope.is_read = true;
        let (bytes, transit) = (envelope.item.bytes.clone(), envelope.item.token.transit.as_ref());
        let received = transit.expect("it belongs to a flow").flow;
        let flow = SourceFlow { source: id, hops: received.hops + 1, ..received };
        let token = FlowSimToken { _ack: Some(FlowSimAck(*number, acks)) };
        drop(node);
        self.send(to, flow, bytes, token);
    }

    /// Simulates the loss of a node with all its stanzas. A new node takes its place. Envelopes to
    /// the lost node are returned to their senders.
    fn replace_node(&mut self, index: usize) {
        self.has_all_nodes = false;
        let (id, number) = (self.nodes[index].borrow().id, self.new_number());
        for node in &self.nodes {
            let node = &mut *node.borrow_mut();
            let lost = node.envelopes.extract_if(.., |_, envelope| envelope.to == id);
            let lost: Vec<_> = lost.map(|(_, envelope)| envelope.item).collect();
            lost.iter().for_each(|item| item.token.on_returned());
            node.returned.extend(lost);
        }
        let node = &mut *self.nodes[index].borrow_mut();
        node.id = NodeId::new(number, 0);
        (node.links, node.envelopes) = Default::default();
        (node.returned, node.acknowledged) = Default::default();
        self.flows[index] = FlowQueues::new(usize::MAX, usize::MAX);
    }

    fn end_links(&self, index: usize, state: State) {
        let mut node = self.nodes[index].borrow_mut();
        node.links.values_mut().filter(|link| link.state != State::Broken).for_each(|link| {
            link.state = state;
        });
    }

    /// Sends the waiting stanzas of flows that have no more stanzas in transit.
    fn resume_flows(&self, index: usize) {
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(flows) = pin!(self.flows[index].next_ready()).poll(&mut cx) {
            for flow in flows {
                let unsent = self.flows[index].resume_flow(flow, &FlowSimRoutes(self, index));
                assert!(unsent.is_empty(), "{unsent:?}");
            }
        }
    }

    fn is_idle(&self) -> bool {
        let is_flow_idle =
            |flows: &FlowQueues<FlowSimToken>| flows.is_empty() && flows.in_transit_count() == 0;
        self.flows.iter().all(is_flow_idle)
    }
}

fn simulate(seed: u64) {
    let mut simulation = FlowSimulation::new(seed);
    let mut sent_counts = [0_u32; FLOWS];
    for step in 0.. {
        let index = simulation.random_below(NODES);
        match simulation.random_below(if step < STEPS { 24 } else { 14 }) {
            0..5 => simulation.step_link(index),
            5..11 => simulation.step_envelopes(index),
            11..14 => simulation.resume_flows(index),
            14 => simulation.end_links(index, State::Draining),
            15 => simulation.end_links(index, State::Broken),
            // the clients are on the first node, which is never lost
            16 if index > 0 && seed.is_multiple_of(2) && simulation.random_below(8) == 0 => {
                simulation.replace_node(index)
            }
            _ => {
                let number = simulation.random_below(FLOWS);
                let bytes = Bytes::from(format!("{number} {}", sent_counts[number]));
                sent_counts[number] += 1;
                let source = simulation.nodes[0].borrow().id;
                simulation.send(
                    0,
                    SourceFlow { id: flow(number), source, hops: 0 },
                    bytes,
                    FlowSimToken::default(),
                );
            }
        }
        if step >= STEPS && simulation.is_idle() {
            break;
        }
        assert!(step < STEPS * 1_000, "seed {seed}: a stanza waits for ever");
    }
    for (number, sent_count) in sent_counts.iter().enumerate() {
        let mut received = std::mem::take(&mut simulation.received[number]);
        if !simulation.has_all_nodes {
            // stanzas that a lost node had sent may arrive twice
            let mut next = 0;
            received.retain(|number| {
                let is_new = *number >= next;
                next = next.max(*number + 1);
                is_new
            });
        }
        assert_eq!(received, (0..*sent_count).collect::<Vec<_>>(), "flow {number} of seed {seed}");
    }
}

#[test]
fn stanzas_arrive_in_order_when_links_and_nodes_fail() {
    (0..RUNS).for_each(simulate);
}
