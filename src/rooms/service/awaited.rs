//! The sessions that rooms have lost to silent nodes. Every member keeps them, because a room may move, be
//! unloaded or end before they are back. Its home node of that time collects them.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Service};
use jabiru_router::archive::rooms::Founder;
use jabiru_session_manager::session::SessionRef;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

use crate::room_parts::{HistoryMessage, LostSession, StoredRoom};
use crate::sizes::{ENTRY_BYTES, history_message_bytes, occupant_bytes, row_bytes};
use crate::state::RoomState;

/// A notice from the home node of a room to the other members.
pub(super) const AWAIT: Service<(BareJid, AwaitedChange), ()> =
    Service::new(55, "awaited occupants", Codec::POSTCARD, Codec::POSTCARD).since(Protocol::V5);

/// Takes the sessions of these nodes that a room awaits.
pub(super) const COLLECT: Service<(BareJid, Vec<NodeId>), Awaited> =
    Service::new(56, "returning occupants", Codec::POSTCARD, Codec::POSTCARD).since(Protocol::V5);

/// Maximum size of all records. Further sessions are told that they have left when they are back.
/// Unmeasured default.
const BYTES_MAX: usize = 64 << 20;

/// How long a record waits to be collected when none of its nodes is silent. Unmeasured default.
const KEPT_TIME: Duration = Duration::from_secs(5 * 60);

/// A temporary room as its last occupant within reach has left it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct EmptiedRoom {
    stored: StoredRoom,
    founder: u32,
    locked_since: Option<u64>,
    history: VecDeque<HistoryMessage>,
}

impl EmptiedRoom {
    pub(super) fn of(state: &RoomState) -> Self {
        Self {
            stored: state.stored.clone(),
            founder: state.founder.0,
            locked_since: state.locked_since,
            history: state.history.clone(),
        }
    }

    pub(super) fn restore(self, state: &mut RoomState) {
        state.stored = self.stored;
        state.founder = Founder(self.founder);
        state.locked_since = self.locked_since;
        state.history = self.history;
        state.rebuild_indexes();
    }

    fn bytes(&self) -> usize {
        row_bytes(&self.stored) + self.history.iter().map(history_message_bytes).sum::<usize>()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AwaitedChange {
    /// Another session goes on in place of this one, after this step.
    Adopted(Jid, SessionRef, u64),
    Lost(Vec<LostSession>),
    /// The room is unloaded. A persistent one needs no record of itself.
    Emptied(Option<Box<EmptiedRoom>>),
    Destroyed,
}

/// What a room needs to take its sessions back.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Awaited {
    /// Each with how often the room was unloaded since, which starts the numbers of its steps anew.
    pub(super) lost: BTreeMap<Jid, (LostSession, u8)>,
    pub(super) emptied: Option<Box<EmptiedRoom>>,
}

#[derive(Debug, Default)]
struct Record {
    awaited: Awaited,
    adopted: BTreeMap<Jid, (SessionRef, u64)>,
    unneeded_since: Option<Instant>,
    /// Of all its changes.
    bytes: usize,
}

/// The records on this node.
#[derive(Debug, Default)]
pub(super) struct AwaitedByRoom {
    rooms: BTreeMap<BareJid, Record>,
    bytes: usize,
}

impl AwaitedByRoom {
    pub(super) fn is_empty(&self) -> bool {
        self.rooms.is_empty()
    }

    /// Whether a room awaits a session of a node that `is_meant`.
    pub(super) fn awaits(&self, room: &BareJid, is_meant: impl Fn(NodeId) -> bool) -> bool {
        let mut lost = self.rooms.get(room).into_iter().flat_map(|it| it.awaited.lost.values());
        lost.any(|(lost, _)| lost.node().is_some_and(&is_meant))
    }

    pub(super) fn apply(&mut self, room: BareJid, change: AwaitedChange) {
        let has_space = self.bytes < BYTES_MAX;
        if !has_space && !self.rooms.contains_key(&room) {
            return;
        }
        let record = self.rooms.entry(room).or_default();
        self.bytes -= record.bytes;
        record.unneeded_since = None;
        match change {
            AwaitedChange::Adopted(..) | AwaitedChange::Lost(_) if !has_space => {}
            AwaitedChange::Adopted(jid, original, step) => {
                record.bytes += jid.as_str().len() + ENTRY_BYTES;
                record.adopted.insert(jid, (original, step));
            }
            AwaitedChange::Lost(all) => {
                for lost in all {
                    let Some(jid) = lost.occupant.jids().pop() else { continue };
                    record.bytes += occupant_bytes(&lost.occupant);
                    record.awaited.lost.insert(jid, (lost, 0));
                }
            }
            AwaitedChange::Emptied(emptied) => {
                let emptied = emptied.filter(|_| has_space);
                record.bytes += emptied.as_deref().map_or(0, EmptiedRoom::bytes);
                record.bytes -= record.awaited.emptied.as_deref().map_or(0, EmptiedRoom::bytes);
                record.awaited.emptied = emptied;
                for (_, unloads) in record.awaited.lost.values_mut() {
                    *unloads = unloads.saturating_add(1);
                }
            }
            AwaitedChange::Destroyed => *record = Record::default(),
        }
        self.bytes += record.bytes;
    }

    /// The original of an adopted session, and its last step.
    pub(super) fn take_adopted(&mut self, room: &BareJid, jid: &Jid) -> Option<(SessionRef, u64)> {
        self.rooms.get_mut(room)?.adopted.remove(jid)
    }

    /// Handles [`COLLECT`].
    pub(super) fn take(&mut self, room: &BareJid, nodes: &[NodeId]) -> Awaited {
        let Some(Record { awaited, .. }) = self.rooms.get_mut(room) else {
            return Awaited::default();
        };
        let (back, away): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut awaited.lost)
            .into_iter()
            .partition(|(_, (lost, _))| lost.node().is_some_and(|node| nodes.contains(&node)));
        awaited.lost = away;
        let has_ended = back.values().any(|(_, unloads)| *unloads > 0);
        Awaited { lost: back, emptied: awaited.emptied.as_ref().filter(|_| has_ended).cloned() }
    }

    /// Drops the records that have had no silent node for [`KEPT_TIME`].
    pub(super) fn expire(&mut self, is_silent: impl Fn(NodeId) -> bool) {
        self.rooms.retain(|_, record| {
            let lost = record.awaited.lost.values().filter_map(|(lost, _)| lost.node());
            if lost.chain(record.adopted.values().map(|(it, _)| it.owner)).any(&is_silent) {
                record.unneeded_since = None;
                return true;
            }
            record.unneeded_since.get_or_insert_with(Instant::now).elapsed() < KEPT_TIME
        });
        self.bytes = self.rooms.values().map(|record| record.bytes).sum();
    }
}
