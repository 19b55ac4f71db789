//! Counts the persistent rooms that have this node as their home node, in total and per owner. A
//! room's home node makes all changes to the room.
//!
//! Not all rooms are in memory, so the numbers come from a scan of all rows on disk. Between scans,
//! this node updates the numbers whenever it writes a row.

use std::collections::HashMap;
use std::collections::hash_map::{Entry, RandomState};
use std::hash::BuildHasher;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::members::ClusterMembers;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;

use crate::muc::closed_room::persistent_room;
use crate::muc::room_parts::StoredRoom;
use crate::muc::service::MucService;
use crate::muc::service::room_rows::scan_rooms;

/// How long the result of a scan stays valid. After this time, the next room creation starts a new
/// scan, because operators may have imported or restored rooms. This is an unmeasured default.
const COUNT_TIME_MAX: Duration = Duration::from_secs(600);

/// Two counts of the rooms whose home node is this node. `total` counts rooms of any owner, and
/// `owned` counts those that a given account owns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RoomCount {
    pub(super) total: usize,
    pub(super) owned: usize,
}

/// Numbers of the persistent rooms that have this node as their home node: in total, and per owner.
#[derive(Debug, Default)]
pub(super) struct StoredRoomCounts {
    /// Hasher for the addresses of rooms and of their owners. A room may have thousands of owners,
    /// so hashes are kept instead of addresses to save memory.
    hasher: RandomState,
    state: Mutex<CountState>,
}

#[derive(Debug, Default)]
struct CountState {
    owners: RoomOwners,
    /// Start time of the last scan, and the cluster members at that time. The members matter
    /// because they determine each room's home node.
    counted: Option<(Instant, Arc<ClusterMembers>)>,
    /// Changes of room owners since the current scan began, or `None` if no scan is in progress.
    /// The scan may miss these changes, so they are applied to the scan's result afterwards.
    changes: Option<Vec<OwnersChange>>,
}

#[derive(Debug, Default)]
struct RoomOwners {
    by_room: HashMap<u64, Vec<u64>>,
    /// The number of rooms of each owner.
    room_counts: HashMap<u64, usize>,
}

/// The new owners of a room. The room and its owners are given as hashes of their addresses.
/// `owners` is `None` if the room is no longer persistent.
#[derive(Debug, Clone)]
struct OwnersChange {
    room: u64,
    owners: Option<Vec<u64>>,
}

impl RoomOwners {
    fn apply(&mut self, OwnersChange { room, owners }: OwnersChange) {
        for owner in owners.iter().flatten() {
            *self.room_counts.entry(*owner).or_default() += 1;
        }
        let before = match owners {
            Some(owners) => self.by_room.insert(room, owners),
            None => self.by_room.remove(&room),
        };
        for owner in before.into_iter().flatten() {
            if let Entry::Occupied(mut count) = self.room_counts.entry(owner) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
    }
}

impl StoredRoomCounts {
    /// Returns how many persistent rooms have this node as their home node, and how many of those
    /// `account` owns.
    pub(super) fn count(&self, account: &BareJid) -> RoomCount {
        let account = self.hash(account.as_str().as_bytes());
        let state = self.state.lock();
        let owned = state.owners.room_counts.get(&account).copied().unwrap_or(0);
        RoomCount { total: state.owners.by_room.len(), owned }
    }

    /// Updates the numbers of rooms, in total and per owner, after a room's row was written.
    /// `stored` is the new content of the row, or `None` if the room is no longer persistent.
    pub(super) fn record(&self, room: &BareJid, stored: Option<&StoredRoom>) {
        let change = self.owners_change(room.as_str().as_bytes(), stored);
        let mut state = self.state.lock();
        if let Some(changes) = &mut state.changes {
            changes.push(change.clone());
        }
        state.owners.apply(change);
    }

    /// Records the start of a scan of the rooms' rows, if a scan is due. Returns `true` in that
    /// case. The caller must then do the scan and call [`Self::finish_count`].
    ///
    /// A scan is due if the last result has expired or the cluster members have changed. Only one
    /// scan runs at a time.
    fn begin_count(&self, members: &Arc<ClusterMembers>) -> bool {
        let mut state = self.state.lock();
        let is_valid = state.counted.as_ref().is_some_and(|(begin, counted)| {
            begin.elapsed() < COUNT_TIME_MAX && Arc::ptr_eq(counted, members)
        });
        if is_valid || state.changes.is_some() {
            return false;
        }
        state.counted = Some((Instant::now(), Arc::clone(members)));
        state.changes = Some(Vec::new());
        true
    }

    /// Records the end of a scan, and replaces the numbers of rooms with the scan's result,
    /// `counted`. If the scan has failed, `counted` is `None` and the old numbers are kept.
    fn finish_count(&self, counted: Option<RoomOwners>) {
        let mut state = self.state.lock();
        let changes = state.changes.take().unwrap_or_default();
        if let Some(mut owners) = counted {
            changes.into_iter().for_each(|change| owners.apply(change));
            state.owners = owners;
        }
    }

    fn owners_change(&self, room: &[u8], stored: Option<&StoredRoom>) -> OwnersChange {
        let hash_owners = |stored: &StoredRoom| -> Vec<u64> {
            stored.owners().map(|owner| self.hash(owner.as_str().as_bytes())).collect()
        };
        OwnersChange { room: self.hash(room), owners: stored.map(hash_owners) }
    }

    fn hash(&self, address: &[u8]) -> u64 {
        self.hasher.hash_one(address)
    }
}

impl MucService {
    /// Starts a background scan of the rooms' rows, to count the persistent rooms again. Does so
    /// only if the last result has expired or the cluster members have changed.
    pub(super) fn update_stored_room_counts(&self) {
        let members = self.modules.cluster.members();
        let Some(service) = self.this.upgrade() else { return };
        if !self.stored_room_counts.begin_count(&members) {
            return;
        }
        spawn(async move {
            let reader = Arc::clone(&service);
            let read = move || reader.read_room_owners(&members);
            // a panic has been logged
            let counted = tokio::task::spawn_blocking(read).await.ok().flatten();
            service.stored_room_counts.finish_count(counted);
        });
    }

    /// Reads the owners of all persistent rooms for which this node is the home node. Returns
    /// `None` if the rows cannot be read.
    fn read_room_owners(&self, members: &ClusterMembers) -> Option<RoomOwners> {
        let mut owners = RoomOwners::default();
        let scanned = scan_rooms(&self.modules.durable, "", |room, row| {
            let room = room.as_str().as_bytes();
            if members.home_node(room) == members.me()
                && let Some(stored) = persistent_room(row)
            {
                owners.apply(self.stored_room_counts.owners_change(room, Some(&stored)));
            }
            ControlFlow::Continue(())
        });
        scanned.inspect_err(|error| warn!(%error, "cannot count the persistent rooms")).ok()?;
        Some(owners)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::members::ClusterMember;
    use jabiru_cluster::node::{ClusterNode, NodeId, NodeState};

    use super::*;
    use crate::muc::affiliation::Affiliation;
    use crate::muc::room_parts::AffiliationEntry;

    fn address(text: &str) -> BareJid {
        BareJid::parse(text).expect("an address")
    }

    fn owned_by(owners: &[&str]) -> StoredRoom {
        let entry = |(owner, affiliation): (&str, Affiliation)| {
            (address(owner), AffiliationEntry { affiliation, nick: "".into(), reason: "".into() })
        };
        let owners = owners.iter().map(|owner| (*owner, Affiliation::Owner));
        let affiliations = owners.chain([("member@im", Affiliation::Member)]).map(entry).collect();
        StoredRoom { affiliations, ..StoredRoom::default() }
    }

    #[test]
    fn stored_rooms_are_counted_by_owner() {
        let counts = StoredRoomCounts::default();
        let check = |expected: [(&str, usize, usize); 3]| {
            for (account, total, owned) in expected {
                assert_eq!(
                    counts.count(&address(account)),
                    RoomCount { total, owned },
                    "{account}"
                );
            }
        };
        let [one, two, three] = ["one@muc", "two@muc", "three@muc"].map(address);
        counts.record(&one, Some(&owned_by(&["ann@im", "bob@im"])));
        counts.record(&two, Some(&owned_by(&["bob@im"])));
        counts.record(&two, Some(&owned_by(&["ann@im"])));
        check([("ann@im", 2, 2), ("bob@im", 2, 1), ("member@im", 2, 0)]);

        let node = ClusterNode { id: NodeId::new(1, 0), name: "a".parse().expect("a name") };
        let me = ClusterMember { node, state: NodeState::Serving, arrival: 0 };
        let members = Arc::new(ClusterMembers::new(me, []));
        assert!(counts.begin_count(&members) && !counts.begin_count(&members));
        // the scan has read these rows before the changes that follow
        let mut counted = RoomOwners::default();
        for (room, owner) in [(&one, "ann@im"), (&three, "bob@im")] {
            let stored = owned_by(&[owner]);
            counted.apply(counts.owners_change(room.as_str().as_bytes(), Some(&stored)));
        }
        counts.record(&one, None);
        counts.record(&two, Some(&owned_by(&["bob@im"])));
        counts.finish_count(Some(counted));
        check([("ann@im", 2, 0), ("bob@im", 2, 2), ("member@im", 2, 0)]);
        assert!(!counts.begin_count(&members), "the last count is valid");
    }
}
