//! A row of a durable (replicated) table: a last-writer-wins register with its timestamp. A removed
//! row is kept as a tombstone, a row without a value.

pub mod checksums;
pub(crate) mod incarnation;
pub mod layout;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::support::hash::stable_hash;
use serde::{Deserialize, Serialize};

/// The version of the row format, which is the first byte of a stored row.
const VERSION: u8 = 2;

/// Width in bits of the counter at the low end of [`RowTimestamp::time`]. The counter orders the
/// changes within one millisecond.
const COUNTER_BITS: u32 = 16;

/// A timestamp of a hybrid logical clock (Kulkarni et al., 2014). It follows the wall clock, but is
/// always later than the timestamp of the row that is replaced. If two times are equal, the node
/// ids break the tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowTimestamp {
    /// Milliseconds since 1970, shifted left by 16 bits, plus a counter for changes within one
    /// millisecond.
    pub time: u64,
    /// The node that wrote the row. If the row is the result of merging two versions, this is a
    /// synthetic id that is computed from the row (see `merge`).
    pub node: NodeId,
}

/// A row of a durable table, as it is on disks and in messages between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurableRow {
    /// When and by which node the row was written.
    pub stamp: RowTimestamp,
    /// The id of the change that wrote the row. It has two uses:
    /// - A retried change recognises the rows that it has already written.
    /// - In an account's rows, the id contains a hash of the account's creation time. So rows of a
    ///   removed account can be told from those of a new account with the same name (`row_owners`).
    pub change_id: u64,
    /// The content; `None` for a tombstone.
    pub value: Option<Bytes>,
}

impl RowTimestamp {
    /// Returns the timestamp for a row that `node` writes. Its time is `clock`, a lower bound in
    /// the format of [`RowTimestamp::time`]. If necessary, the time is raised so that it is later
    /// than `last`, the timestamp of the row that is replaced.
    pub fn after(last: Option<RowTimestamp>, clock: u64, node: NodeId) -> Self {
        let next = last.map_or(0, |last| last.time.saturating_add(1));
        Self { time: clock.max(next), node }
    }
}

/// Converts a wall-clock time, in milliseconds since 1970, to [`RowTimestamp::time`].
pub fn hlc_from_millis(millis: u64) -> u64 {
    millis.saturating_mul(1 << COUNTER_BITS)
}

/// Converts [`RowTimestamp::time`] to a wall-clock time, in milliseconds since 1970.
pub fn millis_from_hlc(time: u64) -> u64 {
    time >> COUNTER_BITS
}

impl DurableRow {
    /// Encodes the row for the disk and for other nodes: version, checksum, content.
    pub fn encode(&self) -> Vec<u8> {
        let content = postcard::to_vec(self).expect("a row has only fields that postcard knows");
        [&[VERSION][..], &stable_hash(&content).to_le_bytes(), &content].concat()
    }

    /// Decodes a row. Returns `None` if the bytes are damaged, are not a row, or have a different
    /// format version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (version, rest) = bytes.split_first()?;
        let (checksum, content) = rest.split_first_chunk::<8>()?;
        let is_intact =
            *version == VERSION && u64::from_le_bytes(*checksum) == stable_hash(content);
        is_intact.then(|| postcard::from_bytes(content).ok())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_is_later_than_the_previous_one() {
        let node = NodeId::new(1, 1);
        let first = RowTimestamp::after(None, hlc_from_millis(1_000), node);
        let same_moment = RowTimestamp::after(Some(first), hlc_from_millis(1_000), node);
        let clock_went_back = RowTimestamp::after(Some(same_moment), hlc_from_millis(10), node);
        assert!(first < same_moment && same_moment < clock_went_back);
        let later = RowTimestamp::after(Some(clock_went_back), hlc_from_millis(2_000), node);
        assert_eq!(millis_from_hlc(later.time), 2_000);
        assert_eq!(hlc_from_millis(u64::MAX), u64::MAX);
    }

    #[test]
    fn row_is_read_as_it_was_written_unless_damaged() {
        let stamp = RowTimestamp::after(None, 7, NodeId::new(1, 2));
        for value in [None, Some(Bytes::from_static(b"x"))] {
            let row = DurableRow { stamp, change_id: 5, value };
            let encoded = row.encode();
            assert_eq!(DurableRow::decode(&encoded), Some(row));
            for at in 0..encoded.len() {
                let mut changed = encoded.clone();
                changed[at] ^= 4;
                assert_eq!(DurableRow::decode(&changed), None, "byte {at}");
            }
        }
        for invalid in [&b""[..], b"\x02abc", b"\x01", &[0xFF; 40]] {
            assert_eq!(DurableRow::decode(invalid), None);
        }
    }
}
