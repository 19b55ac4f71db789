//! The events of a simulation run, ordered by time. `world` carries them out.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use jabiru::cluster::core_events::CoreEvent;
use jabiru::cluster::node::{LinkId, NodeId};

/// Index of a node name. All incarnations of a node have the same slot.
pub type Slot = usize;

/// Microseconds since the beginning of the run.
pub type Time = u64;

pub const MILLISECOND: Time = 1_000;
pub const SECOND: Time = 1_000_000;

#[derive(Debug, Clone)]
pub enum Event {
    /// An event for the cluster core of one incarnation of a node.
    Core(NodeId, Slot, CoreEvent),
    /// The core writes what it has collected for its links.
    Flush(NodeId, Slot),
    /// The timer of the core.
    Tick(NodeId, Slot),
    /// The node gossips with others, and tells its core which nodes are alive.
    Gossip(NodeId, Slot),
    /// Bytes arrive at one end of a connection.
    Arrive(u64, usize),
    /// An attempt to connect has succeeded or failed.
    Connected { from: (NodeId, Slot), to: (NodeId, Slot) },
    /// The node has processed an envelope that its core had delivered.
    Processed { at: (NodeId, Slot), from: NodeId, number: u64, envelope: u64 },
    /// The node changes a row or sends an envelope.
    Work(NodeId, Slot),
    /// The end of a network fault in one direction, for datagrams, connections or both.
    Heal { from: Slot, to: Slot, gossip: bool, links: bool },
    /// A killed node starts again.
    Start(Slot),
}

/// The events by time. Those of the same time keep the order in which they were added.
#[derive(Default)]
pub struct Events {
    heap: BinaryHeap<Reverse<(Time, u64)>>,
    events: std::collections::HashMap<u64, Event>,
    next: u64,
}

impl Events {
    pub fn schedule(&mut self, at: Time, event: Event) {
        self.next += 1;
        self.events.insert(self.next, event);
        self.heap.push(Reverse((at, self.next)));
    }

    /// Removes and returns the next event; `None`: there is none before `end`.
    pub fn pop_until(&mut self, end: Time) -> Option<(Time, Event)> {
        let Reverse((at, _)) = *self.heap.peek()?;
        if at > end {
            return None;
        }
        let Reverse((at, number)) = self.heap.pop()?;
        self.events.remove(&number).map(|event| (at, event))
    }
}

/// The link id that the node at this end of a connection uses.
pub fn link_of(connection: u64, end: usize) -> LinkId {
    LinkId(connection * 2 + end as u64)
}
