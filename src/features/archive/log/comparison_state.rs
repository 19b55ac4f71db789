//! What a node knows about the comparisons of its records with those of other nodes. A record is an
//! archived message, or the removal of one; its owner is the account or chat room that has the
//! archive. The owner's home node makes all changes of the archive.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::members::ClusterMembers;
use crate::cluster::node::{NodeId, NodeName};
use crate::features::archive::log::keepers::COPIES;
use crate::features::archive::log::record_store::StorePosition;
use crate::features::archive::log::requests::{ListedOwner, decode};

/// The state of the comparisons. Times are in milliseconds, on the clock of
/// `ReplicationCore::handle`.
#[derive(Debug, Default)]
pub(super) struct ComparisonState {
    pub(super) marks: Marks,
    /// The nodes among which archives are divided: all members that are not leaving, and lost nodes
    /// that may come back. The value is the time at which a node was lost; `None`: the node is a
    /// member, or was one when this node last ran.
    pub(super) names: BTreeMap<NodeName, Option<u64>>,
    /// The members of the cluster after their last change, by which the next change is recognised.
    /// For each member: the number of its arrival (`ClusterMember::arrival`), which changes if the
    /// node leaves and returns, and whether it may be a home node.
    pub(super) candidates: BTreeMap<NodeId, (u64, bool)>,
    /// When the next comparison with each of the other members begins.
    pub(super) due: BTreeMap<NodeId, u64>,
    pub(super) caught_up_with: BTreeSet<NodeId>,
    /// When the members of the cluster last changed. Also set when this node may have missed a
    /// change of the members.
    pub(super) changed_at: u64,
    pub(super) running: Option<ArchiveComparison>,
}

/// The results of earlier comparisons, as stored on the disk. New fields are only added at the end,
/// because the stored form has no field names.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marks {
    /// The nodes among which archives were divided: see [`ComparisonState::names`].
    pub(super) names: Vec<NodeName>,
    /// For each other node, a position in that node's log. This node has all records up to there
    /// that it needs.
    pub(super) positions: BTreeMap<NodeName, StorePosition>,
}

/// A comparison with one other node.
#[derive(Debug)]
pub(super) struct ArchiveComparison {
    pub(super) node: NodeId,
    pub(super) name: NodeName,
    pub(super) names: Vec<NodeName>,
    /// The end of the other node's log when the comparison began; `None`: the other node has not
    /// answered yet.
    pub(super) position: Option<StorePosition>,
    /// The other node may need several answers to list the owners of its archives. This is the
    /// owner after which the next answer begins; `None`: there was no answer yet, or the list is
    /// complete.
    pub(super) next: Option<Box<str>>,
    /// Set while the comparison waits for records that may still be on their way to this node: the
    /// end of the wait, and the owners whose archives are compared then.
    pub(super) delayed: Option<(u64, Vec<ListedOwner>)>,
    /// The comparison must be repeated, for example because the members have changed since it
    /// began.
    pub(super) is_outdated: bool,
    /// Records could not be stored on this node while the comparison was running, so it must be
    /// repeated.
    pub(super) has_failure: bool,
}

impl ComparisonState {
    pub(super) fn new(marks: Option<&[u8]>) -> Self {
        let marks: Marks = marks.and_then(decode).unwrap_or_default();
        // Otherwise a node that starts would take the first members that it sees for all nodes, and
        // copy archives that others keep.
        let names = marks.names.iter().map(|name| (name.clone(), None)).collect();
        Self { marks, names, ..Self::default() }
    }

    pub(super) fn has_caught_up(&self, members: &ClusterMembers) -> bool {
        members.others().all(|member| self.caught_up_with.contains(&member.node.id))
    }

    /// The nodes among which archives are divided. Empty: there are at most three nodes, so each
    /// has all archives. The list stays empty while nodes of such a small cluster come and go, so
    /// the results of earlier comparisons stay valid.
    pub(super) fn names(&self) -> Vec<NodeName> {
        match self.names.len() {
            ..=COPIES => Vec::new(),
            _ => self.names.keys().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::features::archive::log::requests::encode;
    use crate::util::wire_format::WireFormatTest;

    #[test]
    fn archive_log_marks_keep_their_format() {
        let names: Vec<NodeName> = ["n1", "n2"].map(|name| name.parse().expect("a name")).into();
        let position = StorePosition { epoch: 300, journal: 7, bytes: 1_000 };
        let marks = Marks { positions: [(names[0].clone(), position)].into(), names };
        let mut wire_format = WireFormatTest::load("archive", "state of comparisons");
        let encode = |marks: &Marks| encode(marks).to_vec();
        wire_format.check_codec("marks", &marks, encode, |bytes| decode(bytes));
        wire_format.finish();
    }
}
