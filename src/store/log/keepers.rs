//! Decides which nodes store the archive of an owner. These are the
//! three nodes with the highest rendezvous hashes for the owner. The highest is the owner's home
//! node, which makes all changes to the archive. If it is lost, the second highest takes over.

use jabiru_cluster::home_node::rendezvous_hash;
use jabiru_cluster::node::NodeName;

/// The number of nodes that keep an archive.
pub const COPIES: usize = 3;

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
