//! Decides which nodes store the archive of an owner. These are the
//! three nodes with the highest rendezvous hashes for the owner. The highest is the owner's home
//! node, which makes all changes to the archive. If it is lost, the second highest takes over.

use std::collections::BTreeMap;

use jabiru_cluster::home_node::rendezvous_hash;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::{NodeName, NodeState};
use jabiru_util::compact::CompactCollect;

/// The number of nodes that keep an archive, or an uploaded file.
pub const COPIES: usize = 3;

/// How long the cluster waits for a lost node to return, in milliseconds. Afterwards, what the lost
/// node stored is copied to other nodes. During the wait, it has two copies instead of three. This
/// is an unmeasured default, chosen to be longer than an upgrade or a reboot.
const ABSENCE_MILLIS: u64 = 900_000;

/// The nodes across which data is distributed: the members that are not leaving, and lost nodes
/// that may still return. Times are readings of a monotonic clock, in milliseconds.
#[derive(Debug, Default)]
pub struct Placement {
    /// Each node with the time at which it was lost, if it is.
    names: BTreeMap<NodeName, Option<u64>>,
}

impl Placement {
    /// Begins with these nodes. None of them counts as lost until [`Self::update`].
    pub fn new(names: impl IntoIterator<Item = NodeName>) -> Self {
        Self { names: names.into_iter().map(|name| (name, None)).collect_map() }
    }

    /// Adapts to the present members.
    pub fn update(&mut self, members: &ClusterMembers, now: u64) {
        for (name, lost_at) in &mut self.names {
            if members.named(name).is_none() {
                lost_at.get_or_insert(now);
            }
        }
        for member in members.iter() {
            match member.state {
                // the other nodes take over the data of a leaving node before it is gone
                NodeState::Leaving => drop(self.names.remove(&member.node.name)),
                _ => drop(self.names.insert(member.node.name.clone(), None)),
            }
        }
    }

    /// Forgets the lost nodes that have been away too long, and those that `is_removed` selects.
    /// Returns whether there were any.
    pub fn forget_lost(&mut self, now: u64, is_removed: impl Fn(&NodeName) -> bool) -> bool {
        let known = self.names.len();
        self.names.retain(|name, lost_at| {
            lost_at.is_none_or(|at| now < at.saturating_add(ABSENCE_MILLIS) && !is_removed(name))
        });
        self.names.len() < known
    }

    /// All nodes, sorted by name.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &NodeName> {
        self.names.keys()
    }

    /// The lost nodes that may still return.
    pub fn lost(&self) -> Vec<NodeName> {
        let lost = self.names.iter().filter(|(_, lost_at)| lost_at.is_some());
        lost.map(|(name, _)| name.clone()).collect()
    }
}

/// Chooses from `names` the nodes that keep the archive of `owner`. Returns them in the order of
/// `names`, not in the order of their hashes.
pub fn keepers<'a>(
    owner: &str,
    names: impl IntoIterator<Item = &'a NodeName> + Clone,
) -> impl Iterator<Item = &'a NodeName> {
    let mut highest = [(0, None); COPIES];
    // up to this number, all nodes keep everything
    if names.clone().into_iter().nth(COPIES).is_some() {
        for name in names.clone() {
            let mut candidate = (rendezvous_hash(owner.as_bytes(), name), Some(name));
            for place in &mut highest {
                if candidate > *place {
                    std::mem::swap(place, &mut candidate);
                }
            }
        }
    }
    let has_all = highest.iter().all(|(_, name)| name.is_none());
    let is_keeper = move |name: &&NodeName| {
        has_all || highest.iter().any(|(_, keeper)| keeper.is_some_and(|keeper| keeper == *name))
    };
    names.into_iter().filter(is_keeper)
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::home_node::home_node;

    use super::*;

    #[test]
    fn archive_is_kept_by_its_home_node_and_the_next_two() {
        let names: Vec<NodeName> =
            ["a", "b", "c", "d", "e"].map(|name| name.parse().expect("a name")).into();
        for number in 0..200 {
            let owner = format!("u{number}@im");
            let found: Vec<&NodeName> = keepers(&owner, &names).collect();
            let mut left: Vec<&NodeName> = names.iter().collect();
            for _ in 0..COPIES {
                let home =
                    home_node(owner.as_bytes(), left.iter().copied()).expect("some are left");
                assert!(found.contains(&home), "{owner}");
                left.retain(|name| *name != home);
            }
            assert_eq!(found.len(), COPIES);
        }
        assert_eq!(keepers("u@im", &names[..2]).count(), 2);
        assert_eq!(keepers("u@im", &names[..3]).count(), 3);
    }
}
