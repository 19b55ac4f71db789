//! Records the addresses (sessions and room occupants) whose presence this node has lately seen change. After
//! nodes were apart, a client can show wrong presence only for these addresses. Does no I/O.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use jabiru_cluster::node::NodeId;
use jabiru_xmpp::jid::Jid;
use serde::{Deserialize, Serialize};

/// Minimum time for which a change of presence is remembered. Catching up also asks for the changes from
/// shortly before a split, and these must still be there.
pub(in crate::presence) const KEPT_TIME_MIN: Duration = Duration::from_secs(15);

/// Maximum size of the recorded changes of presence. Further ones are dropped, and the record then counts as
/// incomplete. This is an unmeasured default, enough for 60,000 addresses.
const BYTES_MAX: usize = 8 << 20;

/// Maximum number of losses of nodes that are remembered. The oldest are forgotten.
const LOSSES_MAX: usize = 1_024;

/// A recorded change of presence, in one of these forms:
/// - `(from, None)`: the presence of `from` has changed.
/// - `(from, Some(to))`: `to` may have lost the right to see `from`.
/// - `(session, Some(session))`: the session was merged.
///
/// A sender at another domain always comes with `to`. It is a full JID if it became unavailable, else bare.
pub(in crate::presence) type Note = (Jid, Option<Jid>);

/// For each address, the time at which this node last saw its presence change.
pub(in crate::presence) type ChangeTimes = BTreeMap<Jid, Instant>;

/// The changes of presence that one node has recorded in a recent period.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::presence) struct Notes {
    pub(in crate::presence) all: Vec<Note>,
    pub(in crate::presence) is_complete: bool,
    /// The nodes that the recording node has lost in that period.
    pub(in crate::presence) lost: Vec<NodeId>,
    pub(in crate::presence) had_clients: bool,
}

/// The changes of presence that this node has recorded, with the time of each.
#[derive(Debug)]
pub(in crate::presence) struct RecentPresence {
    notes: HashMap<Note, Instant>,
    bytes: usize,
    complete_since: Instant,
    pruned_at: Instant,
    losses: VecDeque<(NodeId, Instant)>,
    /// When a client of this node last became unavailable, or this node last sent a pubsub event while
    /// another node was absent. Catching up takes either as a sign that this node had clients.
    pub(in crate::presence) client_left_at: Option<Instant>,
}

/// Detects a harmless split from the nodes' records: just one node was away, it had no clients, and it is
/// back. Returns the other nodes, which had all clients and a copy of each room.
pub(super) fn side_of_all_clients(all: &[(NodeId, Notes)]) -> Option<Vec<NodeId>> {
    let losses =
        || all.iter().flat_map(|(node, notes)| notes.lost.iter().map(move |lost| [*node, *lost]));
    let are_back = losses().all(|[_, lost]| all.iter().any(|(node, _)| *node == lost));
    let may_be_away = |(node, notes): &&(NodeId, Notes)| {
        !notes.had_clients && losses().all(|pair| pair.contains(node))
    };
    let side: Vec<NodeId> =
        all.iter().filter(|it| !may_be_away(it)).map(|(node, _)| *node).collect();
    (losses().next().is_some() && are_back && side.len() < all.len()).then_some(side)
}

fn bytes_of((from, to): &Note) -> usize {
    size_of::<(Note, Instant)>()
        + from.as_str().len()
        + to.as_ref().map_or(0, |to| to.as_str().len())
}

impl RecentPresence {
    pub(in crate::presence) fn new(now: Instant) -> Self {
        Self {
            notes: HashMap::new(),
            bytes: 0,
            complete_since: now,
            pruned_at: now,
            losses: VecDeque::new(),
            client_left_at: None,
        }
    }

    pub(super) fn insert_loss(&mut self, node: NodeId, now: Instant) {
        self.losses.push_front((node, now));
        self.losses.truncate(LOSSES_MAX);
    }

    /// Whether half of `BYTES_MAX` is used. Presence from strangers at other domains is then not recorded.
    pub(in crate::presence) fn is_crowded(&self) -> bool {
        self.bytes >= BYTES_MAX / 2
    }

    /// Records that a change of presence is left out, so that the record up to `now` counts as incomplete.
    pub(super) fn skip(&mut self, now: Instant) {
        self.complete_since = now;
    }

    /// Records a change of presence. Also forgets old changes, unless `are_needed` for catching up.
    pub(in crate::presence) fn insert(&mut self, note: Note, now: Instant, are_needed: bool) {
        if !are_needed && now.duration_since(self.pruned_at) >= KEPT_TIME_MIN {
            self.prune(now);
        }
        if let Some(at) = self.notes.get_mut(&note) {
            *at = now;
        } else if self.bytes < BYTES_MAX {
            self.bytes += bytes_of(&note);
            self.notes.insert(note, now);
        } else {
            self.skip(now);
        }
    }

    /// Forgets old changes. Their age is measured at the previous call, so that they survive a standstill.
    fn prune(&mut self, now: Instant) {
        let previous = std::mem::replace(&mut self.pruned_at, now);
        let Some(oldest) = previous.checked_sub(KEPT_TIME_MIN) else { return };
        self.notes.retain(|_, at| *at >= oldest);
        self.notes.shrink_to_fit();
        self.bytes = self.notes.keys().map(bytes_of).sum();
        self.complete_since = self.complete_since.max(oldest);
    }

    pub(super) fn change_times(&self) -> ChangeTimes {
        let changes = self.notes.iter().filter(|((_, to), _)| to.is_none());
        changes.map(|((from, _), at)| (from.clone(), *at)).collect()
    }

    /// The changes of presence that were recorded within the last `time`.
    pub(super) fn of_last(&self, time: Duration, now: Instant) -> Notes {
        let is_recent = |at: Instant| now.duration_since(at) <= time;
        let recent = self.notes.iter().filter(|(_, at)| is_recent(**at));
        let losses = self.losses.iter().filter(|(_, at)| is_recent(*at));
        Notes {
            all: recent.map(|(note, _)| note.clone()).collect(),
            is_complete: !is_recent(self.complete_since),
            lost: losses.map(|(node, _)| *node).collect(),
            had_clients: self.client_left_at.is_some_and(is_recent),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn note(number: u32) -> Note {
        (Jid::parse(&format!("a@b/{number}")).expect("an address"), None)
    }

    #[test]
    fn recent_presence_is_forgotten_unless_it_is_needed() {
        for (are_needed, count) in [(true, 5), (false, 2)] {
            let start = Instant::now();
            let mut recent = RecentPresence::new(start);
            for minute in 2..=6 {
                recent.insert(note(minute), start + minute * MINUTE, are_needed);
            }
            let notes = recent.of_last(5 * MINUTE, start + 6 * MINUTE);
            assert_eq!((notes.all.len(), notes.is_complete), (count, are_needed));
            let latest = recent.of_last(MINUTE / 2, start + 6 * MINUTE);
            assert_eq!(latest, Notes { all: vec![note(6)], is_complete: true, ..Notes::default() });
        }
    }

    #[test]
    fn recent_presence_is_incomplete_beyond_its_limit() {
        let start = Instant::now();
        let mut recent = RecentPresence::new(start);
        let now = start + 2 * MINUTE;
        for number in 0..150_000 {
            recent.insert(note(number), now, true);
        }
        let notes = recent.of_last(MINUTE, now);
        assert!(notes.all.len() < 150_000 && !notes.is_complete);
    }
}
