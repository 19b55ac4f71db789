//! The simulated network: connections that deliver frames in order or not at all, and its faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use jabiru_cluster::frame::MeshFrame;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;

use crate::events::{Slot, Time};

/// One direction of a connection.
#[derive(Debug, Default)]
pub struct Pipe {
    pub frames: VecDeque<(Time, Vec<u8>)>,
    /// Whether the connection is closed after the last frame.
    pub closed: bool,
}

/// A connection. The node at end 0 has opened it.
#[derive(Debug)]
pub struct Connection {
    pub ends: [(NodeId, Slot); 2],
    /// `pipes[0]` is read by end 0.
    pub pipes: [Pipe; 2],
    /// Whether each end still has the connection open.
    pub open: [bool; 2],
    /// When the handshake is complete, for each end.
    pub up: [Time; 2],
}

#[derive(Debug, Default)]
pub struct Network {
    pub connections: BTreeMap<u64, Connection>,
    next: u64,
    /// Directions in which connections currently carry nothing.
    pub cut_links: BTreeSet<(Slot, Slot)>,
    /// Directions in which datagrams are currently lost.
    pub cut_gossip: BTreeSet<(Slot, Slot)>,
    /// Directions in which a firewall currently refuses new connections, as if the other host did.
    pub rejects: BTreeSet<(Slot, Slot)>,
}

impl Network {
    pub fn connect(&mut self, from: (NodeId, Slot), to: (NodeId, Slot)) -> u64 {
        self.next += 1;
        let pipes = [Pipe::default(), Pipe::default()];
        let connection = Connection { ends: [from, to], pipes, open: [true, true], up: [0, 0] };
        self.connections.insert(self.next, connection);
        self.next
    }

    /// Whether connections carry data from one slot to another.
    pub fn is_passable(&self, from: Slot, to: Slot) -> bool {
        !self.cut_links.contains(&(from, to))
    }

    /// All connections that this incarnation of a node has open, each with its end.
    pub fn connections_of(&self, incarnation: NodeId) -> Vec<(u64, usize)> {
        let ends = |(id, connection): (&u64, &Connection)| {
            let end = connection.ends.iter().position(|(other, _)| *other == incarnation)?;
            connection.open[end].then_some((*id, end))
        };
        self.connections.iter().filter_map(ends).collect()
    }

    /// Encodes a frame, so that the receiver reads it as from a real connection.
    pub fn encode(frame: &MeshFrame) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame.encode(Protocol::NEWEST, &mut bytes).expect("a frame within the size limit");
        bytes
    }
}
