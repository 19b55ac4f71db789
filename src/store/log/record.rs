//! Records of the log, and their encoding in files and in messages between nodes.
//!
//! Records are encoded in groups, and all records of a group have the same owner. A group begins
//! with the length of the owner's name (u16), the name, and the number of records (u32). A table
//! follows, with the two halves of each record's id (u64 each) and the size of its value (u32, or
//! `u32::MAX` for a removal). The values come last. Numbers are little endian.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_host::hash::HashSet;
use serde::{Deserialize, Serialize};

/// Maximum length of an owner's name in bytes; the longest bare JID has 2,047 (RFC 7622, 3.1).
pub const OWNER_BYTES_MAX: usize = 4_096;

/// Maximum size of a record's value in bytes: half of what fits into a request between nodes.
pub const VALUE_BYTES_MAX: usize = 512 << 10;

/// A value of this size is read from a file with about as many bytes of other records at most. So a
/// reader can keep it without a copy, and holds on to little else.
pub const LARGE_VALUE_BYTES: usize = 32 << 10;

/// Encoded in place of the value's size if the record is a removal, which has no value.
pub(super) const REMOVED: u32 = u32::MAX;

/// Size of the fixed-width fields in an encoded group with one record, in bytes. These fields are
/// the name's length (u16), the number of records (u32), the id (two u64), and the value's size
/// (u32).
const GROUP_BYTES: usize = 2 + 4 + 8 + 8 + 4;

/// Maximum number of names in [`OwnerNames`]. When it is full, it forgets all of them. This is an
/// unmeasured default.
const NAMES_MAX: usize = 1_024;

/// The id of a record. The upper half is a time in microseconds since 1970, and the lower half is
/// normally random. Ids are never used twice, and sort in the order of the archive.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RecordId(u128);

/// A value, or the removal of one. It does not say to whose archive it belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord {
    /// The id of the record; for a removal, the id of the record that it removes.
    pub id: RecordId,
    /// The value, or `None` if this record is a removal. A removal takes effect even if the value
    /// with the same id arrives after it.
    pub value: Option<Bytes>,
}

/// A record with the name of its owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnedRecord {
    /// The name of the archive.
    pub owner: Arc<str>,
    /// The record, with its id and its value.
    pub record: LogRecord,
}

/// A record that [`for_each_record`] has found in encoded groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EncodedRecord<'a> {
    pub(super) owner: &'a str,
    pub(super) id: RecordId,
    /// The offset of the value in the encoded bytes, and its size. `None` if the record is a
    /// removal.
    pub(super) value: Option<(usize, usize)>,
}

/// The names of recent owners, which their further records share.
#[derive(Debug, Default)]
pub(super) struct OwnerNames(HashSet<Arc<str>>);

impl OwnerNames {
    /// Returns `name`, without an allocation if it is known.
    pub(super) fn share(&mut self, name: &str) -> Arc<str> {
        if let Some(known) = self.0.get(name) {
            return Arc::clone(known);
        }
        if self.0.len() >= NAMES_MAX {
            self.0.clear();
        }
        let name: Arc<str> = name.into();
        self.0.insert(Arc::clone(&name));
        name
    }
}

impl RecordId {
    /// The smallest possible id.
    pub const MIN: Self = Self(0);

    /// The largest possible id.
    pub const MAX: Self = Self(u128::MAX);

    /// Creates an id from the record's time, in microseconds since 1970, and a random number.
    pub fn new(micros: u64, random: u64) -> Self {
        Self(u128::from(micros) << 64 | u128::from(random))
    }

    /// Returns the smallest id with the time `micros`, in microseconds since 1970.
    pub fn first_at(micros: u64) -> Self {
        Self::new(micros, 0)
    }

    /// The time of the record, in microseconds since 1970.
    pub fn micros(self) -> u64 {
        u64::try_from(self.0 >> 64).unwrap_or(u64::MAX)
    }

    /// The lower half of the id, which is random.
    pub fn random(self) -> u64 {
        let random = self.0 & u128::from(u64::MAX);
        u64::try_from(random).unwrap_or(u64::MAX)
    }

    /// Returns the id directly after this one, or `None` if this is the largest id.
    pub fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    /// Returns the id directly before this one, or `None` if this is the smallest id.
    pub fn previous(self) -> Option<Self> {
        self.0.checked_sub(1).map(Self)
    }
}

impl OwnedRecord {
    /// The size of the record in a message to another node, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        GROUP_BYTES + self.owner.len() + self.record.value.as_ref().map_or(0, Bytes::len)
    }

    /// Whether the owner's name and the value have permitted sizes.
    pub fn is_valid(&self) -> bool {
        (1..=OWNER_BYTES_MAX).contains(&self.owner.len())
            && self.record.value.as_ref().is_none_or(|value| value.len() <= VALUE_BYTES_MAX)
    }
}

impl LogRecord {
    /// The hash of this record. Nodes compare the sums of these hashes to find out whether they
    /// have the same records.
    pub fn digest(&self) -> u64 {
        record_digest(self.id, self.value.is_none())
    }
}

/// Returns a hash of a record's `id` and of the flag `is_removed`.
///
/// To find out whether they have the same records, nodes add up these hashes and compare the sums.
/// The order of the records therefore does not matter.
///
/// The hash need not be cryptographic, because half of each id is a random number that clients
/// cannot choose. The hash function is part of the protocol between nodes and of the file format.
pub(super) fn record_digest(id: RecordId, is_removed: bool) -> u64 {
    // the finalizer of SplitMix64 (Steele, Lea and Flood, 2014)
    let mix = |mut word: u64| {
        word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ word >> 31
    };
    mix(mix(id.micros().wrapping_add(u64::from(is_removed) << 63)) ^ id.random())
}

/// The number of bytes that [`encode_group`] appends.
pub(super) fn group_bytes(owner: &str, records: &[LogRecord]) -> usize {
    let values: usize = records.iter().flat_map(|record| &record.value).map(Bytes::len).sum();
    2 + owner.len() + 4 + records.len() * (8 + 8 + 4) + values
}

/// Appends a group with the records of one owner.
pub(super) fn encode_group(out: &mut Vec<u8>, owner: &str, records: &[LogRecord]) {
    let owner_bytes = u16::try_from(owner.len()).expect("checked when the record was accepted");
    out.extend_from_slice(&owner_bytes.to_le_bytes());
    out.extend_from_slice(owner.as_bytes());
    let count = u32::try_from(records.len()).expect("a group has at most some thousands");
    out.extend_from_slice(&count.to_le_bytes());
    for LogRecord { id, value } in records {
        let size = value.as_ref().map_or(REMOVED, |value| {
            u32::try_from(value.len()).expect("checked when the record was accepted")
        });
        out.extend_from_slice(&id.micros().to_le_bytes());
        out.extend_from_slice(&id.random().to_le_bytes());
        out.extend_from_slice(&size.to_le_bytes());
    }
    records.iter().filter_map(|record| record.value.as_ref()).for_each(|value| {
        out.extend_from_slice(value);
    });
}

/// Decodes the groups in `encoded` and calls `on_record` for each record. Returns `None` if the
/// encoding is invalid. The records before the invalid data have been passed to `on_record` by
/// then.
pub(super) fn for_each_record<'a>(
    encoded: &'a [u8],
    mut on_record: impl FnMut(EncodedRecord<'a>),
) -> Option<()> {
    let mut rest = encoded;
    while !rest.is_empty() {
        let owner_bytes = u16::from_le_bytes(take(&mut rest)?);
        let (owner, after_owner) = rest.split_at_checked(owner_bytes.into())?;
        let owner = std::str::from_utf8(owner).ok()?;
        rest = after_owner;
        let count = usize::try_from(u32::from_le_bytes(take(&mut rest)?)).ok()?;
        let (mut table, mut values) = rest.split_at_checked(count.checked_mul(8 + 8 + 4)?)?;
        while !table.is_empty() {
            let micros = u64::from_le_bytes(take(&mut table)?);
            let random = u64::from_le_bytes(take(&mut table)?);
            let size = u32::from_le_bytes(take(&mut table)?);
            let value = if size == REMOVED {
                None
            } else {
                let size = usize::try_from(size).ok()?;
                let offset = encoded.len() - values.len();
                values = values.split_at_checked(size)?.1;
                Some((offset, size))
            };
            on_record(EncodedRecord { owner, id: RecordId::new(micros, random), value });
        }
        rest = values;
    }
    Some(())
}

fn take<const COUNT: usize>(bytes: &mut &[u8]) -> Option<[u8; COUNT]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// Encodes records for a message to another node.
pub(super) fn encode_records<'a>(
    records: impl IntoIterator<Item = &'a OwnedRecord, IntoIter: Clone>,
) -> Vec<u8> {
    let records = records.into_iter();
    let mut out = Vec::with_capacity(records.clone().map(OwnedRecord::encoded_bytes).sum());
    for OwnedRecord { owner, record } in records {
        encode_group(&mut out, owner, std::slice::from_ref(record));
    }
    out
}

/// Decodes the records in a message from another node, without copying their values. Returns `None`
/// if the message is malformed, or if an owner's name or a value has an invalid size.
pub(super) fn decode_records(encoded: &Bytes) -> Option<Vec<OwnedRecord>> {
    decode_records_with(encoded, |owner| owner.into())
}

/// Like [`decode_records`], and takes the names of the owners from `share`.
pub(super) fn decode_records_with(
    encoded: &Bytes,
    mut share: impl FnMut(&str) -> Arc<str>,
) -> Option<Vec<OwnedRecord>> {
    // a guess: few messages take less than 256 bytes
    let mut records: Vec<OwnedRecord> = Vec::with_capacity((encoded.len() / 256).min(256));
    for_each_record(encoded, |EncodedRecord { owner, id, value }| {
        let value = value.map(|(offset, size)| encoded.slice(offset..offset + size));
        // records of one owner mostly follow each other, and share the name
        let known = records.last().map(|last| &last.owner).filter(|known| ***known == *owner);
        let owner = known.map_or_else(|| share(owner), Arc::clone);
        records.push(OwnedRecord { owner, record: LogRecord { id, value } });
    })?;
    records.iter().all(OwnedRecord::is_valid).then_some(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(owner: &str, micros: u64, value: Option<&'static str>) -> OwnedRecord {
        let value = value.map(|value| Bytes::from_static(value.as_bytes()));
        OwnedRecord {
            owner: owner.into(),
            record: LogRecord { id: RecordId::new(micros, 7), value },
        }
    }

    #[test]
    fn archive_log_records_are_decoded_as_they_were_encoded() {
        let records = [
            record("a@b", 1, Some("hello")),
            record("a@b", 2, None),
            record("ü@b", u64::MAX, Some("")),
        ];
        let encoded = Bytes::from(encode_records(&records));
        assert_eq!(decode_records(&encoded).as_deref(), Some(&records[..]));
        let bytes: usize = records.iter().map(OwnedRecord::encoded_bytes).sum();
        assert_eq!(encoded.len(), bytes, "senders limit their messages by this size");
        for cut in 1..encoded.len() {
            let shorter = decode_records(&encoded.slice(..cut));
            assert!(shorter.is_none_or(|found| found.len() < 3), "{cut} bytes");
        }
    }

    #[test]
    fn archive_log_shares_a_limited_number_of_names() {
        let mut names = OwnerNames::default();
        assert!(Arc::ptr_eq(&names.share("a@b"), &names.share("a@b")));
        for name in (0..3 * NAMES_MAX).map(|number| format!("u{number}@b")) {
            assert_eq!(&*names.share(&name), name.as_str());
            assert!(names.0.len() <= NAMES_MAX);
        }
    }

    /// The digests are part of the protocol and on disks, so they never change.
    #[test]
    fn archive_log_digest_never_changes() {
        let id = RecordId::new(1_790_000_000_000_000, 300);
        assert_eq!((id.micros(), id.random()), (1_790_000_000_000_000, 300));
        let digests = [record_digest(id, false), record_digest(id, true)];
        assert_eq!(digests, DIGESTS, "{digests:x?}");
    }

    const DIGESTS: [u64; 2] = [0x0231_1d59_d4c2_e2fd, 0xf567_a319_eda8_c671];
}
