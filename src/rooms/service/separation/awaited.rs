//! When a node falls silent, rooms remove its sessions. This module records these **lost sessions**, so that
//! the rooms can readmit them when the node is back. Every node keeps the records, because a room may move,
//! be unloaded or end meanwhile. The room's home node then collects them. A starting node gets the records
//! from the oldest node. The records are only in memory: if all nodes that have them are down at once, the
//! returning sessions are told that they have left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use jabiru_cluster::node::{NodeId, NodeName};
use jabiru_cluster::services::{Codec, Service, appended};
use jabiru_router::archive::rooms::Founder;
use jabiru_session_manager::session::SessionRef;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

use crate::affiliation::Affiliation;
use crate::parts::creation::Creation;
use crate::parts::sizes::{ENTRY_BYTES, history_message_bytes, occupant_bytes, row_bytes};
use crate::parts::{HistoryMessage, LostSession, StoredRoom};
use crate::state::RoomState;

/// Tells the other nodes to update their record of a room's lost sessions. Usually the room's home node sends
/// it, but any node can report that an account has ended.
pub(in crate::service) const AWAIT: Service<(BareJid, AwaitedChange), ()> =
    Service::new(55, "awaited occupants", Codec::POSTCARD, Codec::POSTCARD);

/// Asks a node which sessions of the given nodes a room has lost. The asked node then forgets these sessions.
/// Sessions that were adopted are included only if the `bool` is `true`.
pub(in crate::service) const COLLECT: Service<(BareJid, Vec<NodeId>, bool), Awaited> =
    Service::new(56, "returning occupants", Codec::POSTCARD, Codec::POSTCARD);

/// A starting node asks an older node for the records that were made before its start.
pub(in crate::service) const INHERIT: Service<(), Inheritance> =
    Service::new(57, "occupants awaited so far", Codec::POSTCARD, Codec::POSTCARD).repeatable();

/// The maximum total size of the records. Beyond it, a lost session is not recorded, and a warning is logged.
/// When such a session returns, it is told that it has left the room. Unmeasured default.
const BYTES_MAX: usize = 64 << 20;

/// How long a room's lost sessions are remembered once none of them is on a silent node. Unmeasured default.
const KEPT_TIME: Duration = Duration::from_secs(5 * 60);

/// The saved state of a temporary room. If the room ends, it is restored from this when lost sessions return.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::service) struct EmptiedRoom {
    stored: StoredRoom,
    founder: u32,
    creation: u32,
    locked_since: Option<u64>,
    history: VecDeque<HistoryMessage>,
}

impl EmptiedRoom {
    pub(in crate::service) fn of(state: &RoomState) -> Self {
        Self {
            stored: state.stored.clone(),
            founder: state.founder.0,
            creation: state.home.creation.0,
            locked_since: state.locked_since,
            history: state.history.clone(),
        }
    }

    pub(super) fn without_history(self) -> Self {
        Self { history: VecDeque::new(), ..self }
    }

    pub(in crate::service) fn restore(self, state: &mut RoomState) {
        state.stored = self.stored;
        state.founder = Founder(self.founder);
        state.home.creation = Creation(self.creation);
        state.locked_since = self.locked_since;
        state.history = self.history;
        state.rebuild_indexes();
    }

    fn bytes(&self) -> usize {
        row_bytes(&self.stored) + self.history.iter().map(history_message_bytes).sum::<usize>()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::service) enum AwaitedChange {
    /// A backup node has adopted this session. The number is the last step whose messages the session has
    /// got. Its `Lost` record stays, but only for a copy of the room that does not know of the adoption.
    Adopted(Jid, SessionRef, u64),
    Lost(Vec<LostSession>),
    /// The room was unloaded. Contains its last state if it is temporary; a persistent room is on disk.
    Emptied(Option<Box<EmptiedRoom>>),
    Destroyed,
    /// The occupants at the time when a node fell silent. The clients on that node still show them.
    Listed(Vec<Jid>),
    /// A temporary room's state, in case its home and backup nodes are lost too. `None` if it is persistent.
    Kept(Option<Box<EmptiedRoom>>),
    /// These sessions must not be readmitted: the room has expelled them, or their accounts have ended.
    Removed(Vec<Jid>),
}

impl AwaitedChange {
    fn bytes(&self) -> usize {
        match self {
            Self::Adopted(jid, ..) => address_bytes(jid),
            Self::Lost(all) => all.iter().map(|lost| occupant_bytes(&lost.occupant)).sum(),
            Self::Emptied(room) | Self::Kept(room) => room.as_deref().map_or(0, EmptiedRoom::bytes),
            Self::Destroyed | Self::Removed(_) => 0,
            Self::Listed(all) => all.iter().map(address_bytes).sum(),
        }
    }
}

/// What a room needs to readmit its lost sessions. Version 0.3.0 sends an extra number, which is ignored.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(in crate::service) struct Awaited {
    /// Each session, with how often the room was unloaded since its loss. Step numbers restart at each load.
    pub(in crate::service) lost: BTreeMap<Jid, (LostSession, u8)>,
    pub(in crate::service) emptied: Option<Box<EmptiedRoom>>,
}

/// The answer to [`INHERIT`]. Version 0.3.0 appends further fields, which are ignored.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::service) struct Inheritance {
    pub(in crate::service) silent_nodes: Vec<(NodeId, NodeName)>,
    pub(in crate::service) records: Vec<(BareJid, Record)>,
    /// For how long each node has been silent. Omits nodes whose silence exceeds `ANY_ROOM_TIME`.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "appended")]
    pub(in crate::service) times: Option<BTreeMap<NodeId, Duration>>,
}

/// The sessions that one room has removed because their nodes fell silent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(in crate::service) struct Record {
    awaited: Awaited,
    adopted: BTreeMap<Jid, (SessionRef, u64)>,
    listed: BTreeSet<Jid>,
    #[serde(skip)]
    unneeded_since: Option<Instant>,
}

impl Record {
    /// The lost sessions that no node has adopted.
    fn gone(&self) -> impl Iterator<Item = &LostSession> {
        let gone = self.awaited.lost.iter().filter(|(jid, _)| !self.adopted.contains_key(*jid));
        gone.map(|(_, (lost, _))| lost)
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let lost = self.awaited.lost.values().filter_map(|(lost, _)| lost.node());
        lost.chain(self.adopted.values().map(|(original, _)| original.owner))
    }

    fn bytes(&self) -> usize {
        let lost = self.awaited.lost.values().map(|(lost, _)| occupant_bytes(&lost.occupant));
        let emptied = self.awaited.emptied.as_deref().map(EmptiedRoom::bytes);
        let addresses = self.adopted.keys().chain(&self.listed).map(address_bytes);
        lost.chain(addresses).chain(emptied).sum()
    }

    /// The occupants that the clients on silent nodes might still show in their lists.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &Jid> {
        let lost = self.awaited.lost.values().map(|(lost, _)| lost.occupant.address.as_jid());
        lost.chain(&self.listed)
    }
}

fn address_bytes(jid: &Jid) -> usize {
    jid.as_str().len() + ENTRY_BYTES
}

/// This node's records of lost sessions, one for each room.
#[derive(Debug, Default)]
pub(in crate::service) struct AwaitedByRoom {
    rooms: BTreeMap<BareJid, Record>,
    /// The size of the records, including those that were taken or replaced since the last [`Self::expire`].
    bytes: usize,
    full_warning: LogRateLimiter,
}

impl AwaitedByRoom {
    pub(in crate::service) fn is_empty(&self) -> bool {
        self.rooms.is_empty()
    }

    /// Whether the room still waits for a lost session. Only nodes for which `is_meant` is `true` count.
    pub(super) fn awaits(&self, room: &BareJid, is_meant: impl Fn(NodeId) -> bool) -> bool {
        let Some(record) = self.rooms.get(room) else { return false };
        record.gone().any(|lost| lost.node().is_some_and(&is_meant))
    }

    /// The founder of the room, if the room was private when it lost a session for which it still waits.
    pub(super) fn private_founder(&self, room: &BareJid) -> Option<u32> {
        self.rooms.get(room)?.gone().find_map(|lost| lost.was_private.then_some(lost.founder))
    }

    /// Whether any lost session of this room is recorded, adopted or not.
    pub(super) fn knows(&self, room: &BareJid) -> bool {
        self.rooms.get(room).is_some_and(|record| !record.awaited.lost.is_empty())
    }

    /// Whether more lost sessions can be recorded. If not, logs a warning that data of `room` is dropped.
    fn has_space_for(&mut self, room: &BareJid) -> bool {
        let has_space = self.bytes < BYTES_MAX;
        if !has_space && let Some(count) = self.full_warning.record_event() {
            warn!(
                %room,
                count,
                "rooms await too many occupants of silent nodes: further ones will have to enter \
                 again; remove the nodes that will not come back"
            );
        }
        has_space
    }

    pub(in crate::service) fn apply(&mut self, room: BareJid, mut change: AwaitedChange) {
        let bytes = change.bytes();
        if bytes == 0 || self.has_space_for(&room) {
            self.bytes += bytes;
        } else if let AwaitedChange::Emptied(emptied) | AwaitedChange::Kept(emptied) = &mut change {
            *emptied = None;
        } else {
            return;
        }
        if matches!(
            change,
            AwaitedChange::Emptied(None) | AwaitedChange::Kept(None) | AwaitedChange::Removed(_)
        ) && !self.rooms.contains_key(&room)
        {
            return;
        }
        let record = self.rooms.entry(room).or_default();
        record.unneeded_since = None;
        match change {
            AwaitedChange::Adopted(jid, original, step) => {
                record.adopted.insert(jid, (original, step));
            }
            AwaitedChange::Lost(all) => {
                for lost in all {
                    let Some(jid) = lost.occupant.jids().pop() else { continue };
                    record.adopted.remove(&jid);
                    record.awaited.lost.insert(jid, (lost, 0));
                }
            }
            AwaitedChange::Emptied(emptied) => {
                record.awaited.emptied = emptied;
                for (_, unloads) in record.awaited.lost.values_mut() {
                    *unloads = unloads.saturating_add(1);
                }
            }
            AwaitedChange::Destroyed => *record = Record::default(),
            AwaitedChange::Listed(all) => record.listed.extend(all),
            AwaitedChange::Kept(kept) => record.awaited.emptied = kept,
            AwaitedChange::Removed(all) => {
                for jid in &all {
                    record.adopted.remove(jid);
                    record.awaited.lost.remove(jid);
                }
                if record.awaited.lost.is_empty() {
                    record.awaited.emptied = None;
                }
            }
        }
    }

    /// The records of those rooms that have lost a session on a node that `is_meant` selects.
    pub(super) fn records_of(&self, is_meant: impl Fn(NodeId) -> bool) -> Vec<(BareJid, Record)> {
        let meant = self.rooms.iter().filter(|(_, record)| record.nodes().any(&is_meant));
        meant.map(|(room, record)| (room.clone(), record.clone())).collect()
    }

    /// Adds another node's records of lost sessions. Skips rooms that have a record here, which may be newer.
    pub(super) fn inherit(&mut self, records: Vec<(BareJid, Record)>) {
        for (room, record) in records {
            if !self.rooms.contains_key(&room) && self.has_space_for(&room) {
                self.bytes += record.bytes();
                self.rooms.insert(room, record);
            }
        }
    }

    /// The records contain saved temporary rooms. Returns the accounts that have an affiliation in them.
    pub(in crate::service) fn affiliated(&self) -> impl Iterator<Item = &BareJid> {
        let rooms = self.rooms.values().filter_map(|record| record.awaited.emptied.as_deref());
        rooms.flat_map(|room| room.stored.affiliations.keys())
    }

    /// The addresses of the lost and the adopted sessions, each with its room.
    pub(in crate::service) fn sessions(&self) -> impl Iterator<Item = (&BareJid, &Jid)> {
        self.rooms.iter().flat_map(|(room, record)| {
            record.awaited.lost.keys().chain(record.adopted.keys()).map(move |jid| (room, jid))
        })
    }

    /// Removes the affiliations of these accounts from the temporary rooms in the records. Bans stay.
    pub(in crate::service) fn end_affiliations(&mut self, ended: &BTreeSet<BareJid>) {
        for room in self.rooms.values_mut().filter_map(|record| record.awaited.emptied.as_mut()) {
            room.stored.affiliations.retain(|account, entry| {
                entry.affiliation == Affiliation::Outcast || !ended.contains(account)
            });
        }
    }

    /// Forgets an adopted session. Returns its original, and the last step whose messages it has received.
    pub(super) fn take_adopted(&mut self, room: &BareJid, jid: &Jid) -> Option<(SessionRef, u64)> {
        let record = self.rooms.get_mut(room)?;
        let adopted = record.adopted.remove(jid)?;
        record.awaited.lost.remove(jid);
        Some(adopted)
    }

    /// Forgets that sessions of `nodes` were adopted, so that they count as lost again. This is for a copy of
    /// the room that does not know of the adoptions. That copy numbers its steps differently, so the recorded
    /// step numbers are marked as unusable.
    pub(super) fn forget_adoptions(&mut self, room: &BareJid, nodes: &[NodeId]) {
        let Some(Record { awaited, adopted, .. }) = self.rooms.get_mut(room) else { return };
        for (jid, (lost, unloads)) in &mut awaited.lost {
            if lost.node().is_some_and(|node| nodes.contains(&node))
                && adopted.remove(jid).is_some()
            {
                *unloads = u8::MAX;
            }
        }
    }

    /// Handles [`COLLECT`].
    pub(in crate::service) fn take(&mut self, room: &BareJid, nodes: &[NodeId]) -> Awaited {
        let Some(Record { awaited, adopted, .. }) = self.rooms.get_mut(room) else {
            return Awaited::default();
        };
        let (back, away): (BTreeMap<_, _>, BTreeMap<_, _>) =
            std::mem::take(&mut awaited.lost).into_iter().partition(|(jid, (lost, _))| {
                !adopted.contains_key(jid) && lost.node().is_some_and(|node| nodes.contains(&node))
            });
        awaited.lost = away;
        let emptied =
            if awaited.lost.is_empty() { awaited.emptied.take() } else { awaited.emptied.clone() };
        let emptied = emptied.filter(|_| !back.is_empty());
        Awaited { lost: back, emptied }
    }

    /// Keeps a room's record while one of its sessions is on a silent node, and for [`KEPT_TIME`] after that.
    pub(super) fn expire(&mut self, now: Instant, is_silent: impl Fn(NodeId) -> bool) {
        self.rooms.retain(|_, record| {
            if record.nodes().any(&is_silent) {
                record.unneeded_since = None;
                return true;
            }
            now.duration_since(*record.unneeded_since.get_or_insert(now)) < KEPT_TIME
        });
        self.bytes = self.rooms.values().map(Record::bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::affiliation::Role;
    use crate::parts::{AffiliationEntry, Occupant, OccupantSession};

    const NODE: NodeId = NodeId { generation: 300, random: 2 };

    /// Returns the names of rooms of 1 MiB each that are emptied while they await a session of [`NODE`].
    fn empty_rooms(records: &mut AwaitedByRoom, count: usize) -> Vec<BareJid> {
        let message = Bytes::from(vec![0; 1 << 20]);
        let jid = Jid::parse("a@b/c").expect("an address");
        let session = OccupantSession::recalled(jid.clone(), SessionRef { owner: NODE, number: 7 });
        let empty = |number| {
            let room = BareJid::parse(&format!("r{number}@d")).expect("an address");
            let occupant = Occupant {
                address: room.with_resource("n").expect("an address"),
                account: jid.bare(),
                role: Role::Participant,
                id: "id".into(),
                sessions: vec![session.clone()],
            };
            let entry_role = occupant.role;
            let lost = LostSession {
                occupant,
                entry_role,
                step: 1,
                founder: 0,
                creation: 0,
                was_private: false,
            };
            records.apply(room.clone(), AwaitedChange::Lost(vec![lost]));
            let mut state = RoomState::new(room.clone(), StoredRoom::default());
            state.history.push_back(HistoryMessage { step: 1, at: 0, message: message.clone() });
            let emptied = Some(Box::new(EmptiedRoom::of(&state)));
            records.apply(room.clone(), AwaitedChange::Emptied(emptied));
            room
        };
        (0..count).map(empty).collect()
    }

    #[test]
    fn emptied_rooms_are_limited_and_end_after_their_node_is_given_up() {
        let mut records = AwaitedByRoom::default();
        let rooms = empty_rooms(&mut records, 70);
        assert_eq!(rooms.iter().filter(|room| records.awaits(room, |_| true)).count(), 64);
        assert_eq!(records.full_warning.record_event(), None, "it has warned");
        let later = Instant::now() + 100 * KEPT_TIME;
        records.expire(later, |_| true);
        records.expire(later + KEPT_TIME, |_| false);
        assert_eq!((records.rooms.len(), records.bytes >> 20), (64, 64));
        records.expire(later + 2 * KEPT_TIME, |_| false);
        assert_eq!((records.rooms.len(), records.bytes), (0, 0));
    }

    #[test]
    fn original_of_an_adopted_session_is_awaited_only_by_a_copy_without_the_adoption() {
        let mut records = AwaitedByRoom::default();
        let room = empty_rooms(&mut records, 1).remove(0);
        let jid = Jid::parse("a@b/c").expect("an address");
        let original = SessionRef { owner: NODE, number: 7 };
        records.apply(room.clone(), AwaitedChange::Adopted(jid, original, 1));
        assert!(records.take(&room, &[NODE]).lost.is_empty());
        records.forget_adoptions(&room, &[NODE]);
        assert_eq!(records.take(&room, &[NODE]).lost.len(), 1);
    }

    #[test]
    fn recorded_room_keeps_only_the_bans_of_ended_accounts() {
        let mut records = AwaitedByRoom::default();
        let room = empty_rooms(&mut records, 1).remove(0);
        let [owner, banned, member] =
            ["a@b", "c@b", "d@b"].map(|jid| BareJid::parse(jid).expect("an address"));
        let affiliations = BTreeMap::from([
            (owner.clone(), AffiliationEntry::of(Affiliation::Owner)),
            (banned.clone(), AffiliationEntry::of(Affiliation::Outcast)),
            (member.clone(), AffiliationEntry::of(Affiliation::Member)),
        ]);
        let stored = StoredRoom { affiliations, ..StoredRoom::default() };
        let kept = EmptiedRoom::of(&RoomState::new(room.clone(), stored));
        records.apply(room, AwaitedChange::Kept(Some(Box::new(kept))));
        records.end_affiliations(&BTreeSet::from([owner, banned.clone()]));
        assert_eq!(Vec::from_iter(records.affiliated()), [&banned, &member]);
    }

    #[test]
    fn emptied_room_is_not_kept_when_its_last_session_is_back() {
        let mut records = AwaitedByRoom::default();
        let rooms = empty_rooms(&mut records, 1);
        assert!(records.take(&rooms[0], &[]).emptied.is_none());
        assert!(records.take(&rooms[0], &[NODE]).emptied.is_some());
        records.expire(Instant::now(), |_| true);
        assert_eq!(records.bytes, 0);
    }
}
