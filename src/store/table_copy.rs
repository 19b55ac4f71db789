//! Copy of the tables to a node that lacks most rows, such as a new one. The rows are sent in the
//! order of their keys, so both disks access adjacent rows. This is faster than fetching rows by
//! bucket (`anti_entropy`), because the rows of a bucket are spread over all tables.
//!
//! After the copy, the node compares its rows with those of another node, and fetches what has
//! changed in the meantime. So the copy can be interrupted and continued with another node.

use crate::store::Table;
use crate::store::layout::BUCKETS;
use crate::store::requests::{KeyRange, StoreSummary};

/// The tables are copied if the rows of many buckets differ between the two nodes: at least 1 in
/// `DIFFERING_SHARE_DIVISOR` of the buckets that contain rows. Unmeasured default: fetching a row
/// with its bucket costs several times as much as copying it.
const DIFFERING_SHARE_DIVISOR: u64 = 4;

/// Progress of copying whole tables from other nodes. Each range of keys is copied at most once
/// after each start of this node.
#[derive(Debug)]
pub(super) struct TableCopy {
    /// The ranges that are still to be copied; empty: the copy is complete.
    rest: Vec<KeyRange>,
}

impl Default for TableCopy {
    fn default() -> Self {
        // first the tables that are needed to serve any account
        let (of_accounts, others): (Vec<Table>, Vec<Table>) =
            Table::ALL.iter().partition(|table| table.belongs_to_accounts());
        Self { rest: others.into_iter().chain(of_accounts).map(KeyRange::of_table).collect() }
    }
}

impl TableCopy {
    /// The ranges of keys whose rows are to be copied from the other node. `None`: everything was
    /// copied, or it is faster to fetch only the rows of the differing buckets, or the other node
    /// cannot send ranges. `own_rows`: number of rows on this node. `peer`: the size of the other
    /// node's store; `None`: its version cannot send ranges. `differing_buckets`: the number of
    /// buckets whose rows differ between the two nodes.
    pub(super) fn ranges_to_copy(
        &self,
        own_rows: u64,
        peer: Option<StoreSummary>,
        differing_buckets: usize,
    ) -> Option<Vec<KeyRange>> {
        let peer_rows = peer?.rows;
        let used_buckets = peer_rows.min(BUCKETS as u64);
        let is_faster = own_rows < peer_rows
            && DIFFERING_SHARE_DIVISOR * differing_buckets as u64 >= used_buckets;
        (is_faster && !self.rest.is_empty()).then(|| self.rest.clone())
    }

    /// Records that a part of the tables was copied. `rest`: the ranges that are still to be
    /// copied.
    pub(super) fn record_copied(&mut self, rest: Vec<KeyRange>) {
        self.rest = rest;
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
        assert!(!is_copied(&copy, 0, None, BUCKETS), "an older version");
        let ranges = copy.ranges_to_copy(0, peer(9), 9).expect("all tables");
        assert_eq!(ranges.len(), Table::ALL.len());
        copy.record_copied(ranges[5..].to_vec());
        assert_eq!(copy.ranges_to_copy(5, peer(9), 9).as_deref(), Some(&ranges[5..]), "continued");
        copy.record_copied(Vec::new());
        assert!(!is_copied(&copy, 0, peer(9), 9), "once");
    }
}
