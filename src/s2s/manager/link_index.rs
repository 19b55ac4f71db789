//! An index of this node's links that still accept stanzas. A link is a connection that carries
//! stanzas from one local domain to one remote domain.
//!
//! Whenever another node opens a link, this node looks for a link of its own between the same
//! domains. There can be thousands of such lookups, so the index is keyed by strings, which need no
//! parsing.

use std::collections::HashMap;
use std::sync::Arc;

use jabiru_xmpp::domain_pair::DomainPair;

use crate::manager::link::{S2sLink, StreamInitiator};

/// The links, by remote domain.
#[derive(Debug)]
pub(super) struct S2sLinkIndex<T> {
    /// For each remote domain, its links: one for each local domain. No list is empty.
    lists: HashMap<Box<str>, Vec<Arc<S2sLink<T>>>>,
    /// Number of links in the index, except those on a stream that the other server has opened
    /// (XEP-0288).
    opened_count: usize,
}

impl<T> Default for S2sLinkIndex<T> {
    fn default() -> Self {
        Self { lists: HashMap::new(), opened_count: 0 }
    }
}

impl<T> S2sLinkIndex<T> {
    /// Returns the link from the domain `ours` to the domain `theirs`. Both names must be
    /// normalised.
    pub(super) fn find(&self, ours: &str, theirs: &str) -> Option<&Arc<S2sLink<T>>> {
        self.lists.get(theirs)?.iter().find(|link| link.pair.ours.as_str() == ours)
    }

    /// The link of a pair of domains.
    pub(super) fn get(&self, pair: &DomainPair) -> Option<&Arc<S2sLink<T>>> {
        self.find(pair.ours.as_str(), pair.theirs.as_str())
    }

    /// Whether the index contains this very link, not a later one for the same pair of domains.
    pub(super) fn contains(&self, link: &Arc<S2sLink<T>>) -> bool {
        self.get(&link.pair).is_some_and(|known| known.is_same(link))
    }

    /// Adds a link, and removes an earlier link for the same pair of domains.
    pub(super) fn insert(&mut self, link: Arc<S2sLink<T>>) {
        self.remove(&link.pair);
        self.opened_count += usize::from(is_opened_here(&link));
        self.lists.entry(link.pair.theirs.as_str().into()).or_default().push(link);
    }

    /// Removes the link of a pair of domains.
    pub(super) fn remove(&mut self, pair: &DomainPair) {
        let theirs = pair.theirs.as_str();
        let Some(list) = self.lists.get_mut(theirs) else { return };
        if let Some(index) = list.iter().position(|link| link.pair.ours == pair.ours) {
            let link = list.swap_remove(index);
            self.opened_count -= usize::from(is_opened_here(&link));
        }
        if list.is_empty() {
            self.lists.remove(theirs);
        }
    }

    /// All links of the index, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<S2sLink<T>>> {
        self.lists.values().flatten()
    }

    /// Number of links in the index, except those on a stream that the other server has opened
    /// (XEP-0288). `links_per_node_max` limits this number. Streams that other servers open are
    /// limited by the listener instead.
    pub(super) fn opened_count(&self) -> usize {
        self.opened_count
    }
}

fn is_opened_here<T>(link: &S2sLink<T>) -> bool {
    link.initiator == StreamInitiator::ThisNode
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::jid::Domain;

    use super::*;

    fn link(ours: &str, theirs: &str, number: u64) -> Arc<S2sLink<()>> {
        let domain = |text| Domain::parse(text).expect("a domain");
        let pair = DomainPair { ours: domain(ours), theirs: domain(theirs) };
        Arc::new(S2sLink::new(pair, number, 0, StreamInitiator::ThisNode))
    }

    #[test]
    fn link_index_finds_links_by_both_domains() {
        let mut index = S2sLinkIndex::default();
        for (number, (ours, theirs)) in [("a", "x"), ("b", "x"), ("a", "y")].into_iter().enumerate()
        {
            index.insert(link(ours, theirs, number as u64));
        }
        let find_number = |index: &S2sLinkIndex<()>, ours, theirs| {
            index.find(ours, theirs).map(|link| link.number)
        };
        assert_eq!(find_number(&index, "b", "x"), Some(1));
        assert_eq!(find_number(&index, "b", "y"), None);
        assert_eq!(find_number(&index, "x", "a"), None);
        // a link of the same pair replaces the first
        let second = link("b", "x", 7);
        index.insert(Arc::clone(&second));
        assert!(index.contains(&second) && !index.contains(&link("b", "x", 7)));
        assert_eq!((index.opened_count(), index.iter().count()), (3, 3));
        index.remove(&second.pair);
        index.remove(&second.pair);
        assert_eq!(
            (index.opened_count(), index.iter().count(), find_number(&index, "b", "x")),
            (2, 2, None)
        );
        index.remove(&link("a", "x", 0).pair);
        index.remove(&link("a", "y", 0).pair);
        assert!(index.opened_count() == 0 && index.lists.is_empty(), "no empty list is left");
    }

    #[test]
    fn links_on_streams_of_other_servers_are_not_counted_as_opened() {
        let mut index = S2sLinkIndex::default();
        let opened = link("a", "x", 0);
        let adopted = S2sLink::new(opened.pair.clone(), 1, 0, StreamInitiator::Peer);
        index.insert(Arc::clone(&opened));
        index.insert(Arc::new(adopted));
        assert_eq!((index.opened_count(), index.iter().count()), (0, 1));
        index.insert(Arc::clone(&opened));
        assert_eq!(index.opened_count(), 1);
    }
}
