//! Copies whole tables to a node that lacks most rows, such as a new node. Normally, nodes fetch
//! missing rows by bucket (see `anti_entropy`). A bucket is a set of rows selected by a hash of
//! their keys, so its rows are spread over all tables. Copying is faster, because it sends the rows
//! in key order, so both disks access adjacent rows.
//!
//! After the copy, the node compares its rows with those of another node, and fetches what has
//! changed in the meantime. That comparison finds every row that the copy has missed, so an
//! interrupted copy can safely continue from a different node.
//!
//! Many buckets may differ although this node lacks few rows, or also after a copy, because the
//! other node lacks rows. This node then fetches all rows of that node in key order: a **scan**.
//! A scan begins at the first key and reads from one node, so it needs no further comparison.

use crate::core::requests::{KeyRange, StoreSummary};
use crate::row::layout::{BUCKETS, KeySpace};

/// Threshold for copying whole tables from another node. With the value 4, tables are copied only
/// if at least 1/4 of the non-empty buckets differ between the two nodes.
///
/// This is an unmeasured default. It assumes that fetching a row by bucket costs several times as
/// much as copying it.
const DIFFERING_SHARE_DIVISOR: u64 = 4;

/// Fewer rows than this are cheap to fetch by bucket. This is an unmeasured default.
pub(super) const MANY_ROWS: u64 = 1_024;

/// Progress of copying whole tables from other nodes.
#[derive(Debug)]
pub(crate) struct TableCopy {
    /// The ranges of keys that still have to be copied. Empty when the copy is complete.
    rest: Vec<KeyRange>,
    /// Whether the last scan has not reached its end.
    has_unfinished_scan: bool,
}

impl Default for TableCopy {
    fn default() -> Self {
        Self { rest: all_ranges(), has_unfinished_scan: false }
    }
}

fn all_ranges() -> Vec<KeyRange> {
    // first the tables that are needed to serve any account
    let (of_accounts, others): (Vec<KeySpace>, Vec<KeySpace>) =
        KeySpace::all().partition(|space| space.belongs_to_accounts());
    others.into_iter().chain(of_accounts).map(KeyRange::of_space).collect()
}

fn is_key_order_faster(peer_rows: u64, differing_buckets: usize) -> bool {
    let used_buckets = peer_rows.min(BUCKETS as u64);
    DIFFERING_SHARE_DIVISOR * differing_buckets as u64 >= used_buckets
}

impl TableCopy {
    /// Decides whether to copy tables from another node, and returns the ranges of keys to copy.
    /// Returns `None` in these cases:
    /// - Everything has been copied already.
    /// - Fetching only the differing buckets is faster.
    ///
    /// `own_rows` is the number of rows on this node. `peer` is the size of the other node's store.
    /// `differing_buckets` is the number of buckets that differ between the two nodes.
    pub(super) fn ranges_to_copy(
        &self,
        own_rows: u64,
        peer: Option<StoreSummary>,
        differing_buckets: usize,
    ) -> Option<Vec<KeyRange>> {
        let peer_rows = peer?.rows;
        let is_faster = own_rows < peer_rows && is_key_order_faster(peer_rows, differing_buckets);
        (is_faster && !self.rest.is_empty()).then(|| self.rest.clone())
    }

    /// Records that a part of the tables was copied, and that the ranges in `rest` remain.
    pub(super) fn record_copied(&mut self, rest: Vec<KeyRange>) {
        self.rest = rest;
    }

    /// Allows a further copy if `peer` has many more rows than this node. The source of the last copy
    /// may have had only a part of the rows.
    pub(super) fn renew(&mut self, own_rows: u64, peer: Option<StoreSummary>) {
        let lacks_many = peer.is_some_and(|peer| peer.rows.saturating_sub(own_rows) >= MANY_ROWS);
        if lacks_many && self.rest.is_empty() {
            self.rest = all_ranges();
        }
    }

    /// Returns the ranges of a scan, or `None` if the differing buckets are to be fetched instead.
    pub(super) fn begin_scan(
        &mut self,
        peer: Option<StoreSummary>,
        differing_buckets: usize,
    ) -> Option<Vec<KeyRange>> {
        let peer_rows = peer?.rows;
        if peer_rows < MANY_ROWS || !is_key_order_faster(peer_rows, differing_buckets) {
            return None;
        }
        // An interrupted scan cannot be continued, and might never end on a bad link. So the next
        // attempt fetches buckets, which need not be fetched again.
        self.has_unfinished_scan = !self.has_unfinished_scan;
        self.has_unfinished_scan.then(all_ranges)
    }

    /// Records that the last page of a scan has arrived.
    pub(super) fn finish_scan(&mut self) {
        self.has_unfinished_scan = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_copied_once_to_a_node_that_lacks_most_rows() {
        let mut copy = TableCopy::default();
        let peer = |rows| Some(StoreSummary { rows });
        let is_copied = |copy: &TableCopy, own, peer, buckets| {
            copy.ranges_to_copy(own, peer, buckets).is_some()
        };
        assert!(is_copied(&copy, 0, peer(1_000_000), BUCKETS));
        assert!(is_copied(&copy, 1, peer(3), 2));
        assert!(!is_copied(&copy, 900_000, peer(1_000_000), 5_000), "few rows differ");
        assert!(!is_copied(&copy, 1_000_000, peer(3), BUCKETS), "the other node lacks rows");
        let ranges = copy.ranges_to_copy(0, peer(9), 9).expect("all tables");
        assert_eq!(ranges.len(), KeySpace::all().count());
        copy.record_copied(ranges[5..].to_vec());
        assert_eq!(copy.ranges_to_copy(5, peer(9), 9).as_deref(), Some(&ranges[5..]), "continued");
        copy.record_copied(Vec::new());
        assert!(!is_copied(&copy, 0, peer(9), 9), "once");
        copy.renew(0, peer(9));
        assert!(!is_copied(&copy, 0, peer(9), 9), "few rows are missing");
        copy.renew(9, peer(1_000_000));
        assert!(is_copied(&copy, 9, peer(1_000_000), BUCKETS), "the first source had only a part");
    }

    #[test]
    fn interrupted_scan_is_followed_by_buckets() {
        let mut copy = TableCopy::default();
        let peer = Some(StoreSummary { rows: 1_000_000 });
        assert!(copy.begin_scan(peer, 5_000).is_none(), "few rows differ");
        assert!(copy.begin_scan(peer, BUCKETS).is_some());
        copy.finish_scan();
        assert!(copy.begin_scan(peer, BUCKETS).is_some());
        assert!(copy.begin_scan(peer, BUCKETS).is_none());
    }
}
