//! Merges two versions of a row field by field: if one side of a network split changes the password
//! and the other bans the account, both changes stay. Each row stores its **field times** after its
//! value: they say when each field was last written. Only for tables in which the fields of a row
//! are changed independently.
//!
//! **How to use this for a table.** Describe its values by a [`FieldCodec`] constant and add it to
//! the list in `server/durable_settings.rs`. Then
//!
//! - to change an existing row, use `DurableChange::put(..).based_on(base_value)`. `base_value` is
//!   the value that [`DurableTables::get`](super::DurableTables::get) returned. Only fields that
//!   differ from `base_value` are changed; concurrent changes of other fields stay. Without
//!   `based_on`, the change replaces all fields that differ from the row at its home node, which is
//!   right only for a new row.
//! - read values with a parser that ignores what follows the value (as `postcard::take_from_bytes`
//!   does), or extract them with [`without_field_times`].
//! - if a writer keeps a copy in memory, it must read the row again when
//!   `DurableTables::write_count_of_owner` has grown: a merge may have changed the row.
//!
//! Versions of the program that do not know field times treat them as a part of the value and keep
//! them. When such a version writes a new value, all fields count as written at the time of the
//! row.
//!
//! If the result of a merge differs from the later of the two rows, the result gets a timestamp
//! that is later than both and depends only on the two rows. So all nodes that merge the same two
//! rows write the same result, and older versions accept it as a later row.
//!
//! The **incarnation** of a row is the time when it was created; rows that were created by a
//! version without field times have none. Fields of an earlier incarnation are never merged into a
//! later one.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::hash::stable_hash;
use crate::store::Table;
use crate::store::clock::hlc_after;
use crate::store::incarnation::{change_id_tag, incarnation_tag};
use crate::store::row::DurableRow;

/// Shortest period for which a row remembers the time of each changed field. If tombstones are kept
/// for longer, so are these times. Fields that were changed earlier share one time, so a change by
/// a node that was away for longer may lose against an older value of the field.
pub(super) const FIELD_TIMES_KEPT_MIN: Duration = Duration::from_secs(14 * 86_400);

/// Maximum number of fields of one row whose times are kept individually. If more fields were
/// written, the least recently written ones share one time. If such a field is changed on both
/// sides of a network split, the earlier change may win.
///
/// The limit is more than one stanza can change: 512 KiB have room for the affiliations of 14,500
/// accounts in a chat room. The times take 17 bytes each, 272 KiB in all, and fit into a request
/// between nodes together with the largest row.
pub(super) const TIMES_MAX: usize = 16_384;

/// Combined with the checksum of the field times, so that no value ends with valid field times by
/// accident.
pub(super) const CHECKSUM_SALT: u64 = 0x6a61_6269_7275_2e66;

/// Size in bytes of what follows the field times in a value: their length and their checksum.
const FOOTER_BYTES: usize = 4 + 8;

/// The fields of a value by name. Fields that are not set are absent.
pub type FieldValues = BTreeMap<Vec<u8>, Vec<u8>>;

/// How the values of a table are split into fields.
#[derive(Debug, Clone, Copy)]
pub struct FieldCodec {
    /// The table whose values are split.
    pub table: Table,
    /// Splits a value into its fields. Bytes that a newer version has appended to the value must be
    /// in one of the fields. `None`: the value cannot be read. Then the two versions of the row are
    /// not merged, and the later version wins.
    pub split: fn(&[u8]) -> Option<FieldValues>,
    /// Joins fields to a value. Must be deterministic, so that all nodes get the same value. The
    /// fields may come from different versions of the row. `None`: the fields cannot be joined.
    /// Then the two versions of the row are not merged, and the later version wins.
    pub join: fn(&FieldValues) -> Option<Vec<u8>>,
}

/// The times when the fields of a row were written, as row timestamps
/// ([`RowTimestamp::time`](super::row::RowTimestamp::time)). Stored behind the row's value. This
/// struct may be extended only at its end, because older versions ignore what follows the part that
/// they know.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FieldTimes {
    /// When the row was created; 0 if a version of the program without field times created it.
    pub(super) incarnation: u64,
    /// Tags that identify removed rows with the same key, such as former accounts of the same name
    /// ([`incarnation_tag`]).
    pub(super) former_tags: BTreeSet<u32>,
    /// The common time of all fields that are not in `fields`: the latest time at which one of them
    /// was written.
    pub(super) default_time: u64,
    pub(super) fields: BTreeMap<Vec<u8>, u64>,
    /// In a stored row: 0. In a change that is sent to the home node: the time of the change. Only
    /// the fields that have this time in `fields` are changed.
    pub(super) edit_time: u64,
    /// A time at which this row is known to have existed. If a merge finds a removal from before
    /// this time, the removal applies to a former row with the same key.
    pub(super) existed_at: u64,
}

/// A row that is not a tombstone, split into its fields.
#[derive(Debug, Clone)]
pub(super) struct LiveRow {
    pub(super) times: FieldTimes,
    pub(super) field_values: FieldValues,
    /// Whether the row has no field times, usually because an older version of the program wrote
    /// it.
    pub(super) has_no_times: bool,
}

/// Returns a value without the field times behind it.
pub fn without_field_times(value: &[u8]) -> &[u8] {
    split_field_times(value).0
}

/// Appends the field times of the value `stored` to `content`. For callers that have kept only the
/// content of a value that they read: [`based_on`](super::change::DurableChange::based_on) needs
/// both.
pub fn with_field_times_of(stored: &[u8], content: &[u8]) -> Bytes {
    let times = &stored[split_field_times(stored).0.len()..];
    [content, times].concat().into()
}

/// Splits a value into its content and the field times behind it; `None`: the value has no field
/// times.
pub(super) fn split_field_times(value: &[u8]) -> (&[u8], Option<FieldTimes>) {
    let parsed = || {
        let (rest, footer) = value.split_last_chunk::<FOOTER_BYTES>()?;
        let (length, checksum) = footer.split_first_chunk::<4>()?;
        let at = rest.len().checked_sub(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
        let (content, times) = rest.split_at_checked(at)?;
        let is_valid = checksum == (stable_hash(times) ^ CHECKSUM_SALT).to_le_bytes();
        is_valid.then(|| Some((content, postcard::from_bytes(times).ok()?)))?
    };
    parsed().map_or((value, None), |(content, times)| (content, Some(times)))
}

impl FieldTimes {
    /// Whether `row` belongs to the present account, whose field times are `self`, and not to a
    /// removed account of the same name. A row written by an older version of the program does not
    /// say which account it belongs to. Such a row belongs to the present account if it was written
    /// after that account was created.
    pub(super) fn owns(&self, row: &DurableRow) -> bool {
        let tag = change_id_tag(row.change_id);
        let is_former = || tag == 0 || self.former_tags.contains(&tag);
        self.incarnation == 0
            || tag == incarnation_tag(self.incarnation)
            || !is_former() && row.stamp.time > self.incarnation
    }

    /// Records `former`, the incarnation of a removed row that had the same key. Does nothing if
    /// `former` is 0 (unknown) or not earlier than this row's incarnation.
    pub(super) fn add_former_incarnation(&mut self, former: u64) {
        if 0 < former && former < self.incarnation {
            self.former_tags.insert(incarnation_tag(former));
        }
    }

    fn field_time(&self, name: &[u8]) -> u64 {
        self.fields.get(name).copied().unwrap_or(self.default_time)
    }

    pub(super) fn append_to(&self, mut value: Vec<u8>) -> Bytes {
        let times = postcard::to_stdvec(self).expect("it has only fields that postcard knows");
        let length = u32::try_from(times.len()).expect("a row is smaller than that");
        let checksum = stable_hash(&times) ^ CHECKSUM_SALT;
        value.extend([&times[..], &length.to_le_bytes(), &checksum.to_le_bytes()].concat());
        value.into()
    }

    /// Limits all field times to `time`, the timestamp of the row. Later field times occur if the
    /// row had a timestamp in the future and was given an earlier one. Also sets `edit_time` to 0.
    pub(super) fn no_later_than(mut self, time: u64) -> Self {
        self.edit_time = 0;
        self.default_time = self.default_time.min(time);
        self.existed_at = self.existed_at.min(time);
        self.fields.values_mut().for_each(|field_time| *field_time = time.min(*field_time));
        self.without_default_times()
    }

    fn without_default_times(mut self) -> Self {
        let default_time = self.default_time;
        self.fields.retain(|_, time| *time != default_time);
        self
    }

    /// Gives one common time to all fields that were written longer than `kept` before `now`: the
    /// latest of their times. If more than [`TIMES_MAX`] other fields are left, the least recently
    /// written of them get the common time too.
    pub(super) fn without_old_times(self, now: u64, kept: Duration) -> Self {
        self.without_times_before(now.saturating_sub(hlc_after(0, kept)))
    }

    fn without_times_before(mut self, mut time_min: u64) -> Self {
        if self.fields.len() > TIMES_MAX {
            let mut times: Vec<u64> = self.fields.values().copied().collect();
            times.sort_unstable_by(|one, other| other.cmp(one));
            time_min = time_min.max(times[TIMES_MAX].saturating_add(1));
        }
        let latest = self.fields.values().copied().filter(|time| *time < time_min).max();
        self.default_time = self.default_time.max(latest.unwrap_or(0));
        self.fields.retain(|_, time| *time >= time_min);
        self.without_default_times()
    }
}

impl LiveRow {
    pub(super) fn of(codec: &FieldCodec, row: &DurableRow) -> Option<Self> {
        let (content, times) = split_field_times(row.value.as_ref()?);
        let field_values = (codec.split)(content)?;
        let (has_no_times, time) = (times.is_none(), row.stamp.time);
        let default_times =
            || FieldTimes { default_time: time, existed_at: time, ..FieldTimes::default() };
        let times = times.unwrap_or_else(default_times);
        Some(Self { times: times.no_later_than(time), field_values, has_no_times })
    }

    fn field(&self, name: &[u8]) -> (u64, Option<&Vec<u8>>) {
        (self.times.field_time(name), self.field_values.get(name))
    }

    fn field_names(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.field_values.keys().chain(self.times.fields.keys())
    }

    /// Merges two versions of a row: takes the later value of each field. If the row was removed
    /// and created again between the versions, takes all fields of the later incarnation. The
    /// result has at most [`TIMES_MAX`] field times, although the two versions together may have
    /// twice as many.
    pub(super) fn merged(&self, other: &Self) -> Self {
        let (one, other) = (self.with_incarnation_of(other), other.with_incarnation_of(self));
        match one.times.incarnation.cmp(&other.times.incarnation) {
            Ordering::Greater => return one.with_former_incarnation(&other),
            Ordering::Less => return other.with_former_incarnation(&one),
            Ordering::Equal => {}
        }
        let names: BTreeSet<&Vec<u8>> = one.field_names().chain(other.field_names()).collect();
        let mut times = FieldTimes {
            incarnation: one.times.incarnation,
            former_tags: one.times.former_tags.union(&other.times.former_tags).copied().collect(),
            default_time: one.times.default_time.max(other.times.default_time),
            existed_at: one.times.existed_at.max(other.times.existed_at),
            ..FieldTimes::default()
        };
        let mut field_values = FieldValues::new();
        for name in names {
            let (time, value) = one.field(name).max(other.field(name));
            times.fields.insert(name.clone(), time);
            field_values.extend(value.map(|value| (name.clone(), value.clone())));
        }
        let has_no_times = one.has_no_times && other.has_no_times;
        let times = times.without_default_times().without_times_before(0);
        Self { times, field_values, has_no_times }
    }

    /// Returns a copy of this row. If a version of the program without field times wrote this row
    /// after `other` was created, this row is not a new one but a change of `other`. Then the copy
    /// has the incarnation of `other`.
    pub(super) fn with_incarnation_of(&self, other: &Self) -> Self {
        let mut row = self.clone();
        if row.has_no_times && row.times.default_time > other.times.incarnation {
            row.times.incarnation = other.times.incarnation;
        }
        row
    }

    fn with_former_incarnation(mut self, former: &Self) -> Self {
        self.times.former_tags.extend(&former.times.former_tags);
        self.times.add_former_incarnation(former.times.incarnation);
        self
    }

    pub(super) fn encode(&self, codec: &FieldCodec) -> Option<Bytes> {
        Some(self.times.append_to((codec.join)(&self.field_values)?))
    }
}
