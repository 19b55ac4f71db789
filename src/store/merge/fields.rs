//! Merges two versions of a row field by field. For example, if one side of a network split changes
//! an account's password and the other side bans the account, both changes are kept. This is used
//! only for tables in which the fields of a row are changed independently. In such a table, each
//! row's value is followed by its **field times**, which say when each field was last written.
//!
//! **How to use this for a table.** Declare it with the functions of a [`FieldCodec`]
//! ([`merged_by_fields`](crate::table::DeclaredTable::merged_by_fields)). Then
//!
//! - to change an existing row, use `TABLE.put(..).based_on(base_value)`. `base_value` is
//!   the value as it was read. Only fields that
//!   differ from `base_value` are changed, so concurrent changes to other fields are kept. Omit
//!   `based_on` only for a new row: without it, the change sets all fields.
//! - read values with a parser that ignores what follows the value (as `postcard::take_from_bytes`
//!   does), or extract them with [`without_field_times`].
//! - if a writer keeps a copy in memory, it must read the row again when
//!   `OwnerRows::write_count` has grown: a merge may have changed the row.
//!
//! Older server versions do not know field times. They treat them as a part of the value, and keep
//! them. When such a version writes a new value, every field gets the row's timestamp as its time.
//!
//! If the result of a merge differs from the later of the two rows, the result gets a timestamp
//! that is later than both and depends only on the two rows. So all nodes that merge the same two
//! rows write the same result, and older versions accept it as a later row.
//!
//! The **incarnation** of a row is the time when it was created; rows that were created by a
//! version without field times have none. Fields of an earlier incarnation are not merged into a
//! later one, unless both were created concurrently (`creations`).

pub mod creations;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_util::compact::CompactCollect;
use serde::{Deserialize, Serialize};

use crate::clock::hlc_after;
use crate::merge::fields::creations::CreationRules;
use crate::row::DurableRow;
use crate::row::incarnation::{change_id_tag, incarnation_tag};

/// Minimum period for which a row remembers exactly when a field was written. The actual period is
/// the setting `tombstones_kept`, if that is longer.
///
/// All fields that were last written before this period get one common time, the latest among them.
/// So an old value can look newer than it is, and wrongly win a merge. This can happen if a node
/// changes a field and is then cut off for longer than the period.
pub(super) const FIELD_TIMES_KEPT_MIN: Duration = Duration::from_secs(14 * 86_400);

/// Maximum number of separate field times per row.
///
/// If a row has more, the oldest times are replaced by one common time, the latest among them. So
/// an old value can look newer than it is, and wrongly win a merge after a network split.
///
/// The limit is high enough for all fields that one stanza can change: a stanza of 512 KiB can set
/// 14,500 affiliations in a chat room. It is low enough for the largest row and its times to fit
/// into one request between nodes. At 17 bytes per field, the times take at most 272 KiB.
pub(super) const TIMES_MAX: usize = 16_384;

/// Salt for the checksum that follows the field times. A valid checksum shows that a value has
/// field times. Without the salt, other data with the same kind of checksum could be mistaken for
/// field times.
pub(super) const CHECKSUM_SALT: u64 = 0x6a61_6269_7275_2e66;

/// Size in bytes of the footer that follows the field times. The footer holds their length and
/// their checksum.
const FOOTER_BYTES: usize = 4 + 8;

/// The fields of a value by name. Fields that are not set are absent.
pub type FieldValues = BTreeMap<Vec<u8>, Vec<u8>>;

/// How the values of a table are split into fields.
#[derive(Debug, Clone, Copy)]
pub struct FieldCodec {
    /// Splits a value into its fields. If a newer server release has appended unknown bytes to the
    /// value, they must be kept in one of the fields.
    ///
    /// Returns `None` if the value cannot be parsed. A merge then keeps the later row as a whole.
    pub split: fn(&[u8]) -> Option<FieldValues>,
    /// Builds a value from fields, which may come from different versions of the row. Must be
    /// deterministic, so that all nodes get the same value.
    ///
    /// Returns `None` if the fields cannot be joined. A merge then keeps the later row as a whole.
    pub join: fn(&FieldValues) -> Option<Vec<u8>>,
    /// How rows are merged that were created concurrently. `None`: the later one wins as a whole.
    pub creations: Option<&'static CreationRules>,
}

/// When each field of a row was written, in the format of
/// [`RowTimestamp::time`](crate::row::RowTimestamp::time). Stored after the row's value.
///
/// Extend this struct only at its end, so that server versions without the extension can still
/// decode it.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FieldTimes {
    /// When the row was created; 0 if a version of the program without field times created it.
    pub(crate) incarnation: u64,
    /// The tags of this row's earlier incarnations, such as removed accounts of the same name. A
    /// tag ([`incarnation_tag`]) is a hash of the creation time. The tags serve to recognise the
    /// rows that a removed account has left in other tables.
    pub(crate) former_tags: BTreeSet<u32>,
    /// The time that applies to every field without an entry in `fields`. It is the latest time at
    /// which any such field was written.
    pub(crate) default_time: u64,
    pub(crate) fields: BTreeMap<Vec<u8>, u64>,
    /// The time of the request, if this struct is part of a request to change only some fields. The
    /// request changes each field whose entry in `fields` equals `edit_time`.
    ///
    /// It is 0 in a stored row, unless an older server version has stored such a request
    /// unmodified.
    pub(crate) edit_time: u64,
    /// A time at which this row is known to have existed.
    ///
    /// When the row is merged with a tombstone, their incarnations normally decide which one wins.
    /// If either incarnation is unknown, the row wins if `existed_at` is later than the removal.
    /// The removal then applied to a former row with the same key.
    pub(crate) existed_at: u64,
}

/// A row that has not been removed, split into its fields.
#[derive(Debug, Clone)]
pub(crate) struct LiveRow {
    pub(crate) times: FieldTimes,
    pub(crate) field_values: FieldValues,
    /// Whether the row has no field times, usually because an older version of the program wrote
    /// it.
    pub(crate) has_no_times: bool,
}

/// Strips the field times from the end of a value.
pub fn without_field_times(value: &[u8]) -> &[u8] {
    split_field_times(value).0
}

/// Returns `content` followed by the field times of `stored`, the row's current value.
///
/// [`based_on`](crate::change::DurableChange::based_on) needs a base value with field times. If you
/// have kept a base value without them, pass it as `content`. The field times of `stored` are good
/// enough, because changed fields are found by comparing values.
pub fn with_field_times_of(stored: &[u8], content: &[u8]) -> Bytes {
    let times = &stored[split_field_times(stored).0.len()..];
    [content, times].concat().into()
}

/// Splits a value into its content and the field times that follow it. The second result is `None`
/// if the value has no field times.
pub(crate) fn split_field_times(value: &[u8]) -> (&[u8], Option<FieldTimes>) {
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
    /// Whether `row` belongs to the current account rather than to a removed account of the same
    /// name. `self` must come from the current account's entry in the table `accounts`.
    ///
    /// Rows written by older server versions do not say which account they belong to. They count as
    /// the current account's if they were written after its creation.
    pub(crate) fn owns(&self, row: &DurableRow) -> bool {
        let tag = change_id_tag(row.change_id);
        let is_former = || tag == 0 || self.former_tags.contains(&tag);
        self.incarnation == 0
            || tag == incarnation_tag(self.incarnation)
            || !is_former() && row.stamp.time > self.incarnation
    }

    /// Records `former`, the incarnation of a removed row that had the same key. Does nothing if
    /// `former` is 0 (unknown) or not earlier than this row's incarnation.
    pub(crate) fn add_former_incarnation(&mut self, former: u64) {
        if 0 < former && former < self.incarnation {
            self.former_tags.insert(incarnation_tag(former));
        }
    }

    fn field_time(&self, name: &[u8]) -> u64 {
        self.fields.get(name).copied().unwrap_or(self.default_time)
    }

    pub(crate) fn append_to(&self, mut value: Vec<u8>) -> Bytes {
        let times = postcard::to_vec(self).expect("it has only fields that postcard knows");
        let length = u32::try_from(times.len()).expect("a row is smaller than that");
        let checksum = stable_hash(&times) ^ CHECKSUM_SALT;
        value.extend([&times[..], &length.to_le_bytes(), &checksum.to_le_bytes()].concat());
        value.into()
    }

    /// Caps all field times at `time`, which must be the row's timestamp. A field time can exceed
    /// that timestamp if the timestamp was in the future and has since been corrected.
    ///
    /// Also clears `edit_time`, which is meant only for requests to change a row. An older server
    /// version may have stored it with the row.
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

    /// Forgets the individual times of the fields that were written more than `kept` before `now`.
    /// These fields then share `default_time`, which is raised to the latest of their times. If
    /// more than [`TIMES_MAX`] individual times remain, the oldest are forgotten in the same way.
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
    pub(crate) fn of(codec: &FieldCodec, row: &DurableRow) -> Option<Self> {
        let (content, times) = split_field_times(row.value.as_ref()?);
        let field_values = (codec.split)(content)?;
        let (has_no_times, time) = (times.is_none(), row.stamp.time);
        let default_times =
            || FieldTimes { default_time: time, existed_at: time, ..FieldTimes::default() };
        let times = times.unwrap_or_else(default_times);
        Some(Self { times: times.no_later_than(time), field_values, has_no_times })
    }

    pub(crate) fn field(&self, name: &[u8]) -> (u64, Option<&Vec<u8>>) {
        (self.times.field_time(name), self.field_values.get(name))
    }

    pub(super) fn set_field(&mut self, name: Vec<u8>, time: u64, value: Option<&Vec<u8>>) {
        match value {
            Some(value) => self.field_values.insert(name.clone(), value.clone()),
            None => self.field_values.remove(&name),
        };
        self.times.fields.insert(name, time);
    }

    pub(super) fn field_names(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.field_values.keys().chain(self.times.fields.keys())
    }

    /// Merges two versions of a row by taking the newer value of each field. If the row was removed
    /// and created again between the two versions, all fields come from the later incarnation.
    ///
    /// The result keeps at most [`TIMES_MAX`] separate field times. If there are more, the oldest
    /// times are replaced by one common time, the latest among them.
    pub(crate) fn merged(&self, other: &Self, creations: Option<&CreationRules>) -> Self {
        let (one, other) = (self.with_incarnation_of(other), other.with_incarnation_of(self));
        let succeed = |earlier: &Self, later: Self| {
            let merged = creations.and_then(|rules| rules.merge(earlier, &later));
            merged.unwrap_or(later).with_former_incarnation(earlier)
        };
        match one.times.incarnation.cmp(&other.times.incarnation) {
            Ordering::Greater => return succeed(&other, one),
            Ordering::Less => return succeed(&one, other),
            Ordering::Equal => {}
        }
        let names: BTreeSet<&Vec<u8>> = one.field_names().chain(other.field_names()).collect_set();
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

    /// Returns a copy of this row, which in one case gets the incarnation of `other`.
    ///
    /// Older versions of the server write no field times, and so no incarnation. If this row has no
    /// field times and was written after `other` was created, it counts as an update of `other`.
    /// The copy then gets the incarnation of `other`.
    pub(super) fn with_incarnation_of(&self, other: &Self) -> Self {
        let mut row = self.clone();
        if row.has_no_times && row.times.default_time > other.times.incarnation {
            row.times.incarnation = other.times.incarnation;
        }
        row
    }

    pub(super) fn with_former_incarnation(mut self, former: &Self) -> Self {
        self.times.former_tags.extend(&former.times.former_tags);
        self.times.add_former_incarnation(former.times.incarnation);
        self
    }

    pub(crate) fn encode(&self, codec: &FieldCodec) -> Option<Bytes> {
        Some(self.times.append_to((codec.join)(&self.field_values)?))
    }
}
