//! The replica of a chat room on one node. The room's home node runs the room itself, and its
//! backup node keeps a copy. Both remember the room's recent changes (steps), so that a node that
//! takes over can deliver them to the occupants again. A persistent room also has a row in a
//! database table, which every node stores on its disk.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use jabiru_cluster::node::NodeId;
use jabiru_session_manager::delivery_token::{DeliveryToken, TokenWatch};
use jabiru_store::row::RowTimestamp;
use serde::{Deserialize, Serialize};

use crate::muc::room_parts::StoredRoom;
use crate::muc::state::RoomState;
use crate::muc::step::RoomStep;

/// Maximum number of recent changes ([`RoomStep`]) that a replica remembers for redelivery to the
/// occupants. Beyond this number, the oldest are treated as delivered. This is an unmeasured
/// default, about what a busy room produces in a few seconds.
const RECENT_STEPS_MAX: usize = 512;

/// Maximum total size of the recent changes ([`RoomStep`]) that are handed over with a room. If
/// they are larger, only the latest are included.
const RECENT_STEPS_BYTES_MAX: usize = 4 << 20;

/// Age after which the backup node no longer redelivers a change ([`RoomStep`]). By then, every
/// working node should have received the change. This is an unmeasured default, far longer than
/// delivery takes.
const RECENT_STEP_TIME_MAX: Duration = Duration::from_secs(10);

/// The replica of a room on this node.
#[derive(Debug)]
pub(super) enum RoomReplica {
    /// This node is the room's home node.
    Home(HomeReplica),
    /// This node is the room's backup node, and another one is the home node.
    Backup(BackupReplica),
}

/// A room on its home node.
#[derive(Debug)]
pub(super) struct HomeReplica {
    pub(super) state: RoomState,
    /// Increases whenever the room gets another home node or is merged with another replica. The
    /// replica with the highest epoch is the valid one.
    pub(super) epoch: u64,
    /// The backup node, which has a copy of the room.
    pub(super) backup_node: Option<NodeId>,
    /// Whether the next update must send the whole room to the backup node. Set when the room has
    /// changed in a way that no step records. For example, a merge of two replicas increases
    /// `epoch`.
    pub(super) is_backup_outdated: bool,
    /// Set if some node did not answer when this node took over the room. The room may then exist
    /// on that node too.
    pub(super) may_exist_elsewhere: bool,
    /// The room's row on disk, as this node has last read or written it.
    pub(super) row: KnownRoomRow,
    /// The value that a write counter (`DurableTables::write_count_of_owner`) had when this node
    /// last read the room's row. If the counter has increased since, the row must be read again.
    /// `None` if this node has not read the row.
    pub(super) row_changes: Option<u64>,
    /// Recent steps that have not yet reached all occupants.
    recent_steps: VecDeque<UndeliveredStep>,
}

/// The copy of a room on its backup node.
#[derive(Debug)]
pub(super) struct BackupReplica {
    pub(super) state: RoomState,
    pub(super) epoch: u64,
    /// The room's home node, which sends all changes of the room.
    pub(super) home_node: NodeId,
    /// Set if this node has handed the room over to `home_node`, and that node has not yet
    /// confirmed that it has the room.
    pub(super) is_unconfirmed: bool,
    recent_steps: VecDeque<(u64, Instant, RoomStep)>,
}

/// The content of a room's row when this node last read or wrote it.
#[derive(Debug, Default)]
pub(super) struct KnownRoomRow {
    /// The content of the row, or `None` if this node has neither read nor written it.
    pub(super) content: Option<StoredRoom>,
    /// Timestamp of the latest row version that the room in memory already includes, if any.
    stamp: Option<RowTimestamp>,
}

impl KnownRoomRow {
    /// Whether the room in memory already includes the version of the row with this timestamp, or a
    /// later one.
    pub(super) fn is_applied(&self, stamp: RowTimestamp) -> bool {
        self.stamp.is_some_and(|known| known >= stamp)
    }

    /// Records a version of the row that this node has just read from disk. `room` and `stamp` are
    /// the row's content and timestamp.
    ///
    /// Returns:
    /// - `Some(previous)` if the version is new. `previous` is the content recorded before, if any.
    /// - `None` if this version or a later one was already recorded. Nothing changes then. An old
    ///   version can reappear after a disk fault.
    pub(super) fn update_from_disk(
        &mut self,
        stamp: RowTimestamp,
        room: &StoredRoom,
    ) -> Option<Option<StoredRoom>> {
        if self.is_applied(stamp) {
            return None;
        }
        self.stamp = Some(stamp);
        Some(self.content.replace(room.clone()))
    }

    /// Records that this node has written `room` to the row. `stamp` is the row's timestamp, as
    /// read back from disk afterwards.
    ///
    /// The timestamp is recorded so that this write is not mistaken for another node's change. Pass
    /// `None` if the content on disk differs from `room`. That happens after a disk failure, or if
    /// another node has also written the row.
    pub(super) fn record_written(&mut self, room: StoredRoom, stamp: Option<RowTimestamp>) {
        self.stamp = stamp.or(self.stamp);
        self.content = Some(room);
    }
}

#[derive(Debug)]
struct UndeliveredStep {
    number: u64,
    step: RoomStep,
    delivery: TokenWatch,
}

/// A whole room, as it is sent from node to node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RoomSnapshot {
    pub(super) epoch: u64,
    pub(super) state: RoomState,
    /// Recent changes of the room that may not have reached all occupants, with their numbers.
    pub(super) recent_steps: Vec<(u64, RoomStep)>,
}

impl HomeReplica {
    /// Creates the home node's replica of a room that is set up on this node or was handed over to
    /// it.
    pub(super) fn new(state: RoomState, epoch: u64) -> Self {
        let (row, row_changes, recent_steps) = (KnownRoomRow::default(), None, VecDeque::new());
        let (is_backup_outdated, may_exist_elsewhere) = (false, false);
        Self {
            state,
            epoch,
            backup_node: None,
            is_backup_outdated,
            may_exist_elsewhere,
            row,
            row_changes,
            recent_steps,
        }
    }

    /// Remembers a change of the room (`step`) while it is being delivered. `delivery_token` ends
    /// once all occupants have received the change and its archived message, if any, is on disk. At
    /// most `RECENT_STEPS_MAX` changes are remembered.
    pub(super) fn record_step(
        &mut self,
        (number, step): (u64, &RoomStep),
        delivery_token: &DeliveryToken,
    ) {
        while self.recent_steps.front().is_some_and(|undelivered| undelivered.delivery.has_ended())
            || self.recent_steps.len() >= RECENT_STEPS_MAX
        {
            self.recent_steps.pop_front();
        }
        self.recent_steps.push_back(UndeliveredStep {
            number,
            step: step.clone(),
            delivery: delivery_token.watch(),
        });
    }

    /// Whether the room has so many unfinished steps that it should pause: at least half of
    /// [`RECENT_STEPS_MAX`]. A step is finished once it has reached all occupants and its archived
    /// message, if any, is on disk.
    pub(super) fn is_behind(&self) -> bool {
        self.recent_steps.len() >= RECENT_STEPS_MAX / 2
    }

    /// Returns the step number up to which delivery is complete. All steps up to and including that
    /// number have reached all occupants.
    pub(super) fn delivered_up_to(&self) -> u64 {
        self.recent_steps
            .front()
            .map_or(self.state.steps, |undelivered| undelivered.number.saturating_sub(1))
    }

    pub(super) fn snapshot(&self) -> RoomSnapshot {
        let recent = self.recent_steps.iter().filter(|recent| !recent.delivery.has_ended());
        let recent_steps = latest_that_fit(recent.map(|recent| (recent.number, &recent.step)));
        RoomSnapshot { epoch: self.epoch, state: self.state.clone(), recent_steps }
    }
}

/// Returns as many of the most recent `steps` as fit into `RECENT_STEPS_BYTES_MAX`.
fn latest_that_fit<'a>(
    steps: impl DoubleEndedIterator<Item = (u64, &'a RoomStep)>,
) -> Vec<(u64, RoomStep)> {
    let mut bytes_left = RECENT_STEPS_BYTES_MAX;
    let fits = |(_, step): &(u64, &RoomStep)| {
        let rest = bytes_left.checked_sub(step.bytes());
        bytes_left = rest.unwrap_or(0);
        rest.is_some()
    };
    let mut steps: Vec<(u64, RoomStep)> =
        steps.rev().take_while(fits).map(|(number, step)| (number, step.clone())).collect();
    steps.reverse();
    steps
}

impl BackupReplica {
    /// Creates the copy that this node keeps after it has handed a room over to `home_node`.
    pub(super) fn after_hand_over(snapshot: RoomSnapshot, home_node: NodeId) -> Self {
        Self { is_unconfirmed: true, ..Self::new(snapshot, home_node) }
    }

    /// Returns the home node that this replica is a copy of, or `None` if the replica still counts
    /// as the room itself.
    ///
    /// An old home node keeps its room as a backup replica after handing the room over. That
    /// replica counts as the room itself until the new home node confirms the hand-over, or has
    /// ignored all reminders.
    pub(super) fn copy_of(&self) -> Option<NodeId> {
        (!self.is_unconfirmed).then_some(self.home_node)
    }

    pub(super) fn new(snapshot: RoomSnapshot, home_node: NodeId) -> Self {
        let now = Instant::now();
        let recent_steps =
            snapshot.recent_steps.into_iter().map(|(number, step)| (number, now, step)).collect();
        let (state, epoch) = (snapshot.state.rebuild_indexes(), snapshot.epoch);
        Self { state, epoch, home_node, is_unconfirmed: false, recent_steps }
    }

    /// Applies the room's next change, `step`, whose sequence number is `number`. Returns `false`,
    /// and does nothing, if `number` is not the next in the sequence.
    ///
    /// Also discards the remembered changes up to number `delivered_up_to`, since they have reached
    /// all occupants.
    pub(super) fn apply_step(
        &mut self,
        (number, delivered_up_to): (u64, u64),
        step: RoomStep,
    ) -> bool {
        if number != self.state.steps + 1 {
            return false;
        }
        self.state.apply_step(&step);
        while self.recent_steps.front().is_some_and(|(recent, _, _)| *recent <= delivered_up_to)
            || self.recent_steps.len() >= RECENT_STEPS_MAX
        {
            self.recent_steps.pop_front();
        }
        self.recent_steps.push_back((number, Instant::now(), step));
        true
    }

    /// Returns a snapshot of the room as this backup node has it, including the recent steps.
    pub(super) fn snapshot(&self) -> RoomSnapshot {
        let recent =
            self.recent_steps.iter().filter(|(_, at, _)| at.elapsed() < RECENT_STEP_TIME_MAX);
        let recent_steps = latest_that_fit(recent.map(|(number, _, step)| (*number, step)));
        RoomSnapshot { epoch: self.epoch, state: self.state.clone(), recent_steps }
    }
}
