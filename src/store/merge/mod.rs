//! Merges two versions of a row, and applies changes to individual fields of a row. Such a change
//! is sent to the row's **home node**, which applies it.
//!
//! In a table with a **codec** (`FieldCodec`), each value consists of fields, and is followed by
//! **field times** that say when each field was last written (`fields`). A removed row is stored as
//! a **tombstone**: a row without a value. A row can be removed and later created again with the
//! same key.

pub mod fields;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_util::compact::CompactCollect;

use crate::clock::hlc_after;
use crate::merge::fields::{
    CHECKSUM_SALT, FIELD_TIMES_KEPT_MIN, FieldCodec, FieldTimes, FieldValues, LiveRow,
    split_field_times, without_field_times,
};
use crate::row::incarnation::removed_incarnation;
use crate::row::{DurableRow, RowTimestamp, hlc_from_millis, millis_from_hlc};

/// Merges two versions of a row. Without a codec, the later version wins.
///
/// With a codec, the later value of each field wins. A removal wins even over later changes to the
/// row, unless the row was created again.
pub(super) fn merge(
    codec: Option<&FieldCodec>,
    one: &DurableRow,
    other: &DurableRow,
) -> DurableRow {
    let (late, early) = if one.stamp >= other.stamp { (one, other) } else { (other, one) };
    let merged = codec.and_then(|codec| match (&late.value, &early.value) {
        (None, None) => {
            let time = removed_at(late).max(removed_at(early));
            let change_id = if removal_covers_until(early) > removal_covers_until(late) {
                early.change_id
            } else {
                late.change_id
            };
            ((time, change_id) != (removed_at(late), late.change_id))
                .then(|| merged_tombstone(time, change_id, late.stamp))
        }
        (Some(_), None) => match survivor(codec, late, early)? {
            Some(live) if live.has_no_times || live.times == LiveRow::of(codec, late)?.times => {
                None
            }
            Some(live) => Some(merged_live_row(live.encode(codec)?, late.change_id, late.stamp)),
            None => Some(merged_tombstone(removed_at(early), early.change_id, late.stamp)),
        },
        (None, Some(_)) => {
            let live = survivor(codec, early, late)??;
            Some(merged_live_row(live.encode(codec)?, early.change_id, late.stamp))
        }
        (Some(_), Some(_)) => {
            let (later, earlier) = (LiveRow::of(codec, late)?, LiveRow::of(codec, early)?);
            let merged = later.merged(&earlier, codec.creations);
            let is_unchanged =
                (&merged.times, &merged.field_values) == (&later.times, &later.field_values);
            let value = || merged.encode(codec);
            // The change id comes from the row whose incarnation stays. If that change is repeated,
            // it recognises by the id that it has written the row already.
            let has_early_incarnation =
                merged.times.incarnation > later.with_incarnation_of(&earlier).times.incarnation;
            let change_id = if has_early_incarnation { early.change_id } else { late.change_id };
            (!is_unchanged && !merged.has_no_times)
                .then(value)?
                .map(|value| merged_live_row(value, change_id, late.stamp))
        }
    });
    merged.unwrap_or_else(|| late.clone())
}

/// Decides whether the row `live` survives a merge with a tombstone (`removed`). The row survives
/// if the tombstone refers to an earlier row with the same key.
///
/// Returns `Some(Some(row))` if the row survives, and `Some(None)` if it does not. Returns `None`
/// if the value of `live` cannot be parsed.
fn survivor(
    codec: &FieldCodec,
    live: &DurableRow,
    removed: &DurableRow,
) -> Option<Option<LiveRow>> {
    let mut live = LiveRow::of(codec, live)?;
    let incarnation = removed_incarnation(removed.change_id);
    let survives = match incarnation {
        Some(incarnation) if live.times.incarnation > 0 => {
            millis_from_hlc(live.times.incarnation) > millis_from_hlc(incarnation)
        }
        _ => live.times.existed_at > removed_at(removed),
    };
    live.times.add_former_incarnation(incarnation.unwrap_or(0));
    Some(survives.then_some(live))
}

/// Returns a tombstone's cutoff time. In a merge, the tombstone removes the row only if the row was
/// created at or before this time. Of two tombstones, the one with the later cutoff wins.
fn removal_covers_until(removed: &DurableRow) -> u64 {
    removed_incarnation(removed.change_id).unwrap_or_else(|| removed_at(removed))
}

/// Returns the time of the removal that the tombstone `row` records.
///
/// A row's timestamp consists of a time and a node id. Normally that time is the removal time. But
/// a merge may give a tombstone a later timestamp. The merge then saves the removal time in place
/// of the node id (see `removal_node`).
fn removed_at(row: &DurableRow) -> u64 {
    let time = row.stamp.node.generation;
    match row.stamp.node == removal_node(time, row.change_id) {
        true => time,
        false => row.stamp.time,
    }
}

/// Encodes the time of a removal (`time`) as a fake node id, for use in a tombstone's timestamp.
///
/// A timestamp consists of a time and a node id. A merge may raise a tombstone's time, but later
/// merges still need the original removal time. So the removal time takes the place of the node id.
///
/// A checksum distinguishes the fake id from a real one. The checksum covers `time` and
/// `change_id`, the id of the change that removed the row.
fn removal_node(time: u64, change_id: u64) -> NodeId {
    let random = stable_hash(&[CHECKSUM_SALT, time, change_id].map(u64::to_le_bytes).concat());
    NodeId::new(time, random)
}

/// Merges two versions of one of an account's rows, such as a roster item.
///
/// An account can be removed and created again with the same name. So a version may have been
/// written for a former account. If only one version was written for the current account, that
/// version wins. Otherwise the later version wins.
///
/// `account` holds the creation time of the current account.
pub(super) fn merge_owned(
    account: &FieldTimes,
    one: &DurableRow,
    other: &DurableRow,
) -> DurableRow {
    let (late, early) = if one.stamp >= other.stamp { (one, other) } else { (other, one) };
    if account.owns(late) || !account.owns(early) {
        return late.clone();
    }
    match &early.value {
        Some(value) => merged_live_row(value.clone(), early.change_id, late.stamp),
        None => merged_tombstone(early.stamp.time, early.change_id, late.stamp),
    }
}

fn merged_tombstone(time: u64, change_id: u64, last: RowTimestamp) -> DurableRow {
    let stamp =
        RowTimestamp { time: last.time.saturating_add(1), node: removal_node(time, change_id) };
    DurableRow { stamp, change_id, value: None }
}

fn merged_live_row(value: Bytes, change_id: u64, last: RowTimestamp) -> DurableRow {
    // the node id is derived from the content, so that rows with equal timestamps are equal
    let node = NodeId::new(
        stable_hash(&value),
        stable_hash(&[CHECKSUM_SALT, change_id].map(u64::to_le_bytes).concat()),
    );
    let stamp = RowTimestamp { time: last.time.saturating_add(1), node };
    DurableRow { stamp, change_id, value: Some(value) }
}

/// Maximum number of a row's existing field times that are included in a change.
///
/// A change for the home node normally includes all field times of the row. If their number exceeds
/// this limit, only the times of the changed fields are included. This keeps the change small.
///
/// The omission matters only if the home node runs the server's first release. That release
/// replaces its stored times with the received ones, and so loses the omitted times.
const SENT_TIMES_MAX: usize = 1_024;

/// Encodes a change to individual fields, to be sent to the home node. `base_value` is the value
/// that the caller has read, and `new` is the value to write.
///
/// The result is `new` followed by field times. All changed fields get the same new time, normally
/// `now`. That time is also saved in `FieldTimes::edit_time`, so that the home node can recognise
/// the changed fields.
///
/// Returns `None` if either value cannot be parsed.
pub(super) fn encode_edit(
    codec: &FieldCodec,
    base_value: &[u8],
    new: &[u8],
    now: u64,
) -> Option<Bytes> {
    let (old, times) = split_field_times(base_value);
    let (old, new) = ((codec.split)(old)?, (codec.split)(without_field_times(new))?);
    let mut times = times.unwrap_or_default();
    let latest = times.fields.values().copied().max().unwrap_or(0).max(times.default_time);
    times.edit_time = now.max(latest.saturating_add(1));
    if times.fields.len() > SENT_TIMES_MAX {
        times.fields.clear();
    }
    for name in differing_fields(&old, &new) {
        times.fields.insert(name.clone(), times.edit_time);
    }
    Some(times.append_to((codec.join)(&new)?))
}

/// Adds `names` to the fields that a result of [`encode_edit`] changes.
pub(super) fn with_stated_fields(edit: Bytes, names: Vec<Vec<u8>>) -> Bytes {
    if names.is_empty() {
        return edit;
    }
    let (value, Some(mut times)) = split_field_times(&edit) else { return edit };
    times.fields.extend(names.into_iter().map(|name| (name, times.edit_time)));
    times.append_to(value.to_vec())
}

/// Returns the value to write when a row is restored from a backup. `value` and `time` both come
/// from the backup: they are the row's value and the time of its last write. If `value` has field
/// times, they are kept. Otherwise every field gets `time`.
pub(super) fn restored_value(value: Bytes, time: u64) -> Bytes {
    let (content, times) = split_field_times(&value);
    let times = times.unwrap_or(FieldTimes {
        default_time: time,
        existed_at: time,
        ..FieldTimes::default()
    });
    // an older version may have backed up an edit with its list of changed fields
    times.no_later_than(time).append_to(content.to_vec())
}

/// Computes the value to store when a caller writes `new` over the row `old`. `time` is the
/// timestamp of the write.
///
/// `new` is either a replacement for the whole value, or an edit that changes only some fields (see
/// `encode_edit`). Returns `None` for an edit if the row has been removed in the meantime.
pub(super) fn updated_value(
    codec: Option<&FieldCodec>,
    old: Option<&DurableRow>,
    new: &Bytes,
    time: u64,
    tombstones_kept: Duration,
) -> Option<Bytes> {
    let Some(codec) = codec else { return Some(new.clone()) };
    let (value, times) = split_field_times(new);
    // from a backup, or by `DurableChange::created_at`
    let own_times = times.as_ref().filter(|times| times.edit_time == 0).cloned();
    let edit = times.filter(|times| times.edit_time > 0);
    let create = |former: u64, ended_at: u64| {
        // the clock may have been ahead when the former incarnation was created
        let incarnation = time.max(hlc_from_millis(millis_from_hlc(former).saturating_add(1)));
        let mut times = FieldTimes {
            incarnation,
            default_time: time,
            existed_at: time,
            ..FieldTimes::default()
        };
        times.add_former_incarnation(former);
        if let Some(rules) = codec.creations
            && let Some(fields) = (codec.split)(value)
        {
            let forgotten_before = time.saturating_sub(hlc_after(0, tombstones_kept));
            rules.mark(&mut times, &fields, ended_at.max(forgotten_before));
        }
        times.append_to(value.to_vec())
    };
    let Some(old) = old.filter(|old| old.value.is_some()) else {
        if old.is_none() && own_times.is_some() {
            return Some(new.clone());
        }
        let former = old.and_then(|removed| removed_incarnation(removed.change_id)).unwrap_or(0);
        let ended_at = old.map_or(0, |removed| removed.stamp.time);
        if let Some(mut times) = own_times
            && millis_from_hlc(times.incarnation) > millis_from_hlc(former.max(ended_at))
        {
            times.add_former_incarnation(former);
            return Some(times.append_to(value.to_vec()));
        }
        return edit.is_none().then(|| create(former, ended_at));
    };
    let new_without_times = || Some(new.slice_ref(value));
    let Some(mut live) = LiveRow::of(codec, old) else { return new_without_times() };
    let Some(field_values) = (codec.split)(value) else { return new_without_times() };
    let has_ended = |fields| codec.creations.is_some_and(|rules| rules.has_ended(fields));
    if edit.is_none() && has_ended(&live.field_values) && !has_ended(&field_values) {
        return Some(create(live.times.incarnation, old.stamp.time));
    }
    let changed: Vec<Vec<u8>> = match &edit {
        Some(edit) if edit.incarnation < live.times.incarnation => return None,
        Some(edit) => {
            let names = edit.fields.iter().filter(|(_, time)| **time == edit.edit_time);
            names.map(|(name, _)| name.clone()).collect()
        }
        None => differing_fields(&live.field_values, &field_values).cloned().collect(),
    };
    for name in changed {
        let value = field_values.get(&name);
        live.set_field(name, time, value);
    }
    live.times = live.times.without_old_times(time, tombstones_kept.max(FIELD_TIMES_KEPT_MIN));
    live.encode(codec).or_else(new_without_times)
}

fn differing_fields<'a>(
    old: &'a FieldValues,
    new: &'a FieldValues,
) -> impl Iterator<Item = &'a Vec<u8>> {
    let names: BTreeSet<&Vec<u8>> = old.keys().chain(new.keys()).collect_set();
    names.into_iter().filter(|name| old.get(*name) != new.get(*name))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::merge::fields::TIMES_MAX;
    use crate::merge::fields::creations::{CreationRules, Standing};
    use crate::row::incarnation::{change_id, removal_change_id};

    /// Codec for the values in the tests of this file, which are maps from a name to a text. Each
    /// name, mostly a letter, is a field.
    const LETTERS: FieldCodec = FieldCodec { split, join, creations: None };

    /// The field `a` names the creator, `b` makes a row private, and `c` with the text 3 ends it.
    const CREATIONS: CreationRules = CreationRules {
        creator: |fields| fields.get(&b"a"[..]).cloned().unwrap_or_default(),
        keeps_earlier: |_, earlier, later| earlier < later,
        standing: Some(|fields| match fields.get(&b"c"[..]).map(Vec::as_slice) {
            Some([3]) => Standing::Ended,
            _ if fields.contains_key(&b"b"[..]) => Standing::Private,
            _ => Standing::Open,
        }),
    };

    fn split(value: &[u8]) -> Option<FieldValues> {
        postcard::take_from_bytes(value).ok().map(|(parts, _)| parts)
    }

    fn join(parts: &FieldValues) -> Option<Vec<u8>> {
        postcard::to_vec(parts).ok()
    }

    fn value(set: &[(&str, &str)]) -> Bytes {
        let part = |(name, text): &(&str, &str)| (name.as_bytes().into(), text.as_bytes().into());
        join(&set.iter().map(part).collect()).expect("written").into()
    }

    /// One node's copy of the row that the tests change and merge.
    #[derive(Debug, Clone, Default)]
    struct RowCopy {
        node: u64,
        row: Option<DurableRow>,
        /// Whether the node with this copy runs a version of the program without field times, where
        /// the later row wins.
        is_old: bool,
        creations: Option<&'static CreationRules>,
    }

    impl RowCopy {
        fn put(&mut self, now: u64, new: &Bytes) {
            let codec = FieldCodec { creations: self.creations, ..LETTERS };
            let codec = (!self.is_old).then_some(&codec);
            let last = self.row.as_ref().map(|row| row.stamp);
            let stamp = RowTimestamp::after(last, hlc_from_millis(now), NodeId::new(self.node, 0));
            let value =
                updated_value(codec, self.row.as_ref(), new, stamp.time, FIELD_TIMES_KEPT_MIN)
                    .expect("there");
            self.row = Some(DurableRow { stamp, change_id: change_id(0, now), value: Some(value) });
        }

        /// Sets the field `letter` to `text`, or removes the field if `text` is 0.
        fn edit(&mut self, now: u64, letter: u8, text: u8) {
            let base_value = self.row.as_ref().and_then(|row| row.value.clone());
            let mut field_values =
                base_value.as_ref().and_then(|base_value| split(base_value)).unwrap_or_default();
            match text {
                0 => field_values.remove(&[letter][..]),
                text => field_values.insert(vec![letter], vec![text]),
            };
            self.change(now, &join(&field_values).expect("written").into());
        }

        /// Writes the fields of `new` that differ from the present ones.
        fn change(&mut self, now: u64, new: &Bytes) {
            let base_value = self.row.as_ref().and_then(|row| row.value.clone());
            let edited = base_value.filter(|_| !self.is_old).and_then(|base_value| {
                encode_edit(&LETTERS, &base_value, new, hlc_from_millis(now))
            });
            self.put(now, &edited.unwrap_or_else(|| new.clone()));
        }

        fn remove(&mut self, now: u64) {
            let Some(row) = self.row.as_ref().filter(|row| row.value.is_some()) else { return };
            let stamp = RowTimestamp::after(
                Some(row.stamp),
                hlc_from_millis(now),
                NodeId::new(self.node, 0),
            );
            let change_id = if self.is_old {
                stable_hash(&now.to_le_bytes())
            } else {
                removal_change_id(self.incarnation())
            };
            self.row = Some(DurableRow { stamp, change_id, value: None });
        }

        fn incarnation(&self) -> u64 {
            let value = self.row.as_ref().and_then(|row| row.value.as_ref());
            value.and_then(|value| split_field_times(value).1).map_or(0, |times| times.incarnation)
        }

        fn merge_from(&mut self, other: &Self) {
            let Some(other_row) = &other.row else { return };
            let codec = FieldCodec { creations: self.creations, ..LETTERS };
            let merged = self.row.as_ref().map(|own_row| match self.is_old {
                true => if own_row.stamp >= other_row.stamp { own_row } else { other_row }.clone(),
                false => merge(Some(&codec), own_row, other_row),
            });
            self.row = Some(merged.unwrap_or_else(|| other_row.clone()));
        }

        fn field_values(&self) -> Option<FieldValues> {
            split(self.row.as_ref()?.value.as_ref()?)
        }
    }

    /// The content of a row without its timestamp.
    fn content(row: &DurableRow) -> Option<(FieldTimes, FieldValues)> {
        let live = LiveRow::of(&LETTERS, row)?;
        // if there were removals of several incarnations, only the last is known
        Some((FieldTimes { former_tags: BTreeSet::new(), ..live.times }, live.field_values))
    }

    /// A random step of a test, as numbers: the index of the copy that is changed; the action (0
    /// removes the row, 1 to 4 merge another copy into it, others set a field); the index of that
    /// other copy; the field; and its new text.
    type CopyStep = (usize, u8, usize, u8, u8);

    fn steps() -> impl Strategy<Value = Vec<CopyStep>> {
        vec((0..4usize, 0..10u8, 0..4usize, b'a'..=b'c', 0..4u8), 1..40)
    }

    /// Runs the steps on four copies of a row, the first `old` of which are on nodes without field
    /// times. Returns the copies, and all versions of the row that existed on the way.
    fn run_steps(steps: &[CopyStep], old: usize) -> (Vec<RowCopy>, Vec<DurableRow>) {
        run_steps_on(steps, |node| RowCopy {
            node,
            is_old: (node as usize) < old,
            ..RowCopy::default()
        })
    }

    fn run_steps_on(
        steps: &[CopyStep],
        copy: impl Fn(u64) -> RowCopy,
    ) -> (Vec<RowCopy>, Vec<DurableRow>) {
        let (mut copies, mut rows): (Vec<RowCopy>, _) = ((0..4).map(copy).collect(), Vec::new());
        for ((one, what, other, letter, text), now) in steps.iter().zip(100..) {
            match what {
                0 => copies[*one].remove(now),
                1..5 => {
                    let other = copies[*other].clone();
                    copies[*one].merge_from(&other);
                }
                _ => copies[*one].edit(now, *letter, *text),
            }
            rows.extend(copies[*one].row.clone());
        }
        (copies, rows)
    }

    proptest! {
        #[test]
        fn merging_is_commutative_associative_and_idempotent(
            steps in steps(),
            chosen in any::<[prop::sample::Index; 3]>(),
        ) {
            let (_, rows) = run_steps(&steps, 0);
            prop_assume!(!rows.is_empty());
            let [a, b, c] = chosen.map(|index| index.get(&rows));
            let merge = |one: &DurableRow, other: &DurableRow| merge(Some(&LETTERS), one, other);
            prop_assert_eq!(&merge(a, a), a);
            let both = merge(a, b);
            prop_assert_eq!(&both, &merge(b, a));
            prop_assert_eq!(&merge(&both, a), &both, "merging it again changes nothing");
            let (left, right) = (merge(&both, c), merge(a, &merge(b, c)));
            prop_assert_eq!(content(&left), content(&right));
        }

        #[test]
        fn copies_converge_with_older_versions(steps in steps(), old in 0..4usize) {
            check_convergence(run_steps(&steps, old).0);
        }

        #[test]
        fn concurrent_creations_converge_with_nodes_that_lack_their_rules(
            steps in steps(),
            old in 0..4u64,
        ) {
            let creations = |node| (node >= old).then_some(&CREATIONS);
            let copy = |node| RowCopy { node, creations: creations(node), ..RowCopy::default() };
            check_convergence(run_steps_on(&steps, copy).0);
        }
    }

    fn check_convergence(mut copies: Vec<RowCopy>) {
        let is_equal = |copies: &[RowCopy]| copies.iter().all(|one| one.row == copies[0].row);
        for _ in 0..8 {
            for (one, other) in (0..4).flat_map(|one| (0..4).map(move |other| (one, other))) {
                let other = copies[other].clone();
                copies[one].merge_from(&other);
            }
        }
        assert!(is_equal(&copies), "{copies:?}");
    }

    fn created(now: u64, fields: &[(&str, &str)]) -> RowCopy {
        let mut copy = RowCopy { node: now, creations: Some(&CREATIONS), ..RowCopy::default() };
        copy.put(now, &value(fields));
        copy
    }

    #[test]
    fn repeated_creation_undoes_no_change() {
        let initial = [("a", "ann"), ("name", "first"), ("member", "eve")];
        let changed = [("a", "ann"), ("name", "second"), ("ban", "eve")];
        for creations in [Some(&CREATIONS), None] {
            let mut one = created(10, &initial);
            edit_fields(&mut one, 20, &changed);
            let mut two = RowCopy { creations, ..created(30, &initial) };
            assert_eq!(synchronize(&mut one, &mut two), split(&value(&changed)));
        }
    }

    #[test]
    fn creation_after_an_end_is_not_concurrent() {
        type End = fn(&mut RowCopy);
        let ends: [(End, u64); 3] = [
            (|copy| copy.remove(20), 30),
            (|copy| copy.edit(20, b'c', 3), 30),
            // the tombstone has expired
            (|copy| copy.row = None, 15 * 86_400_000),
        ];
        for (end, now) in ends {
            for creator in ["ann", "bob"] {
                let mut stale = created(10, &[("a", "ann"), ("b", "private")]);
                let mut one = stale.clone();
                end(&mut one);
                let new = value(&[("a", creator)]);
                one.put(now, &new);
                stale.edit(now + 1, b'm', 1);
                assert_eq!(synchronize(&mut one, &mut stale), split(&new));
            }
        }
    }

    #[test]
    fn row_of_another_creator_that_has_lost_does_not_return() {
        let mut stale = created(10, &[("a", "ann")]);
        let private = [("a", "bob"), ("b", "private")];
        let mut two = created(20, &private);
        assert_eq!(synchronize(&mut stale.clone(), &mut two), split(&value(&private)));
        two.edit(30, b'b', 0);
        assert_eq!(synchronize(&mut stale, &mut two), split(&value(&[("a", "bob")])));
    }

    /// Two copies of a row on the two sides of a network split. `is_old`: the node of the second
    /// copy runs a version without field times.
    fn split_copies(is_old: bool) -> (RowCopy, RowCopy) {
        let mut one = RowCopy { node: 1, ..RowCopy::default() };
        one.put(1, &value(&[("password", "stolen")]));
        let two = RowCopy { node: 2, is_old, ..one.clone() };
        (one, two)
    }

    fn synchronize(one: &mut RowCopy, two: &mut RowCopy) -> Option<FieldValues> {
        for _ in 0..3 {
            one.merge_from(two);
            two.merge_from(one);
        }
        assert_eq!(one.row, two.row);
        one.field_values()
    }

    fn edit_fields(copy: &mut RowCopy, now: u64, new: &[(&str, &str)]) {
        let base_value = copy.row.as_ref().and_then(|row| row.value.clone()).expect("there");
        let new = value(new);
        let edited =
            (!copy.is_old).then(|| encode_edit(&LETTERS, &base_value, &new, hlc_from_millis(now)));
        copy.put(now, &edited.flatten().unwrap_or(new));
    }

    #[test]
    fn concurrent_changes_of_two_fields_both_stay() {
        for (first, second) in [(2, 3), (3, 2)] {
            let (mut one, mut two) = split_copies(false);
            edit_fields(&mut one, first, &[("password", "new")]);
            edit_fields(&mut two, second, &[("password", "stolen"), ("ban", "spam")]);
            let both = split(&value(&[("password", "new"), ("ban", "spam")]));
            assert_eq!(synchronize(&mut one, &mut two), both);
            edit_fields(&mut two, 4, &[("password", "new")]);
            assert_eq!(synchronize(&mut one, &mut two), split(&value(&[("password", "new")])));
        }
    }

    #[test]
    fn older_version_keeps_merged_row() {
        let (mut one, mut two) = split_copies(true);
        let mut three = RowCopy { node: 3, is_old: false, ..one.clone() };
        edit_fields(&mut one, 3, &[("password", "stolen"), ("ban", "spam")]);
        edit_fields(&mut three, 2, &[("password", "new")]);
        two.merge_from(&one);
        let both = split(&value(&[("password", "new"), ("ban", "spam")]));
        assert_eq!(synchronize(&mut two, &mut three), both);
        assert_eq!(synchronize(&mut one, &mut two), both);
        // when the old version writes, all fields count as written at that time
        edit_fields(&mut two, 5, &[("password", "newer")]);
        assert_eq!(synchronize(&mut one, &mut two), split(&value(&[("password", "newer")])));
    }

    #[test]
    fn recreated_row_has_no_fields_of_the_former_row() {
        let (mut one, mut two) = split_copies(false);
        one.remove(2);
        one.put(3, &value(&[("password", "of somebody else")]));
        edit_fields(&mut two, 9, &[("password", "of the former one")]);
        let new = split(&value(&[("password", "of somebody else")]));
        assert_eq!(synchronize(&mut one, &mut two), new);
        // a removal that was meant for the former incarnation
        let (mut one, mut two) = split_copies(false);
        one.remove(2);
        one.put(3, &value(&[("password", "of somebody else")]));
        two.remove(9);
        assert_eq!(synchronize(&mut one, &mut two), new);
        // a change does not bring back a removed row
        let (mut one, mut two) = split_copies(false);
        one.remove(2);
        edit_fields(&mut two, 9, &[("password", "newer")]);
        assert_eq!(synchronize(&mut one, &mut two), None);
    }

    #[test]
    fn dated_creation_keeps_its_time_only_if_that_is_after_the_removal() {
        for (asked, expected) in [(1, 9), (5, 9), (6, 6)] {
            let (mut one, _) = split_copies(false);
            one.remove(5);
            let time = hlc_from_millis(asked);
            let times = FieldTimes { incarnation: time, ..FieldTimes::default() };
            one.put(9, &times.append_to(value(&[("password", "new")]).to_vec()));
            assert_eq!(millis_from_hlc(one.incarnation()), expected);
            let row = LiveRow::of(&LETTERS, one.row.as_ref().expect("there")).expect("readable");
            assert_eq!(row.times.former_tags.len(), 1);
        }
    }

    #[test]
    fn edit_changes_only_fields_that_differ_from_the_base_value() {
        let (mut one, _) = split_copies(false);
        let base_value = one.row.as_ref().and_then(|row| row.value.clone()).expect("there");
        edit_fields(&mut one, 2, &[("password", "stolen"), ("ban", "spam")]);
        let late =
            encode_edit(&LETTERS, &base_value, &value(&[("password", "new")]), hlc_from_millis(1));
        one.put(3, &late.expect("an edit"));
        assert_eq!(one.field_values(), split(&value(&[("password", "new"), ("ban", "spam")])));
        one.remove(4);
        let again =
            encode_edit(&LETTERS, &base_value, &value(&[("password", "new")]), hlc_from_millis(1));
        let again = again.expect("an edit");
        assert_eq!(
            updated_value(Some(&LETTERS), one.row.as_ref(), &again, 5, FIELD_TIMES_KEPT_MIN),
            None
        );
    }

    #[test]
    fn recreated_account_does_not_own_rows_of_the_former_account() {
        let [first, second] = [hlc_from_millis(10), hlc_from_millis(20)];
        let mut account = FieldTimes { incarnation: second, ..FieldTimes::default() };
        account.add_former_incarnation(first);
        let row = |time, change_id| DurableRow {
            stamp: RowTimestamp { time: hlc_from_millis(time), node: NodeId::new(change_id, 0) },
            change_id,
            value: Some(Bytes::copy_from_slice(&change_id.to_be_bytes())),
        };
        let (own, former) = (row(25, change_id(second, 7)), row(30, change_id(first, 7)));
        assert!(account.owns(&own) && !account.owns(&former));
        assert!(!account.owns(&row(30, change_id(0, 7))), "of an account without incarnation");
        // an older version does not say which incarnation it writes for
        assert!(account.owns(&row(30, u64::MAX)) && !account.owns(&row(15, u64::MAX)));
        assert!(FieldTimes::default().owns(&former), "an account of an older version has all");
        // a later row of the former account does not replace one of this account
        let merged = merge_owned(&account, &own, &former);
        assert_eq!(merged, merge_owned(&account, &former, &own));
        assert!(merged.value == own.value && merged.stamp > former.stamp && account.owns(&merged));
        assert_eq!(merge_owned(&account, &merged, &former), merged);
        let later = row(40, change_id(second, 8));
        assert_eq!(merge_owned(&account, &merged, &later), later);
    }

    /// Gives the row the timestamp `now`, as its node does if the timestamp was in the future.
    fn restamp(copy: &mut RowCopy, now: u64) {
        let row = copy.row.as_mut().expect("there");
        row.stamp = RowTimestamp { time: hlc_from_millis(now), node: NodeId::new(copy.node, 1) };
    }

    #[test]
    fn row_with_future_timestamp_can_be_removed_and_recreated() {
        for is_old in [false, true] {
            let mut one = RowCopy { node: 1, is_old, ..RowCopy::default() };
            one.put(5_000, &value(&[("password", "x")]));
            one.is_old = false;
            edit_fields(&mut one, 5_001, &[("password", "y")]);
            restamp(&mut one, 10);
            let mut two = RowCopy { node: 2, ..one.clone() };
            one.remove(20);
            let removed = one.clone();
            assert_eq!(synchronize(&mut one, &mut two), None, "it stays removed, old: {is_old}");
            let mut three = RowCopy { node: 3, ..removed };
            one.put(30, &value(&[("password", "of somebody else")]));
            let new = split(&value(&[("password", "of somebody else")]));
            assert_eq!(
                synchronize(&mut one, &mut three),
                new,
                "it can be made again, old: {is_old}"
            );
        }
    }

    #[test]
    fn merged_row_has_the_change_id_of_the_later_incarnation() {
        let (mut one, mut two) = split_copies(false);
        one.remove(2);
        one.put(3, &value(&[("password", "of somebody else")]));
        let new = one.row.as_ref().map(|row| row.change_id);
        edit_fields(&mut two, 9, &[("password", "of the former one")]);
        assert!(synchronize(&mut one, &mut two).is_some());
        assert_eq!(one.row.as_ref().map(|row| row.change_id), new);
    }

    #[test]
    fn restored_value_contains_no_edit() {
        let (one, _) = split_copies(false);
        let base_value = one.row.as_ref().and_then(|row| row.value.clone()).expect("there");
        let edit =
            encode_edit(&LETTERS, &base_value, &value(&[("ban", "spam")]), hlc_from_millis(2))
                .expect("an edit");
        let restored = updated_value(
            Some(&LETTERS),
            None,
            &restored_value(edit, hlc_from_millis(3)),
            hlc_from_millis(9),
            FIELD_TIMES_KEPT_MIN,
        );
        assert_eq!(restored.and_then(|value| split(&value)), split(&value(&[("ban", "spam")])));
    }

    #[test]
    fn old_field_times_are_dropped() {
        let (mut one, _) = split_copies(false);
        let day = 86_400_000;
        for now in 1..100u64 {
            one.edit(now * day, (now % 50) as u8, 1);
        }
        let (times, _) = content(one.row.as_ref().expect("there")).expect("readable");
        assert!(times.fields.len() <= 15, "{times:?}");
    }

    #[test]
    fn field_times_and_merged_rows_wire_format() {
        let mut wire_format = jabiru_util::wire_format::WireFormatTest::load("durable", "fields");
        let [first, second] = [1_700_000_000_000, 1_790_000_000_000].map(hlc_from_millis);
        let mut times = FieldTimes {
            incarnation: second,
            default_time: second,
            fields: [(b"ban".to_vec(), second + 7)].into(),
            edit_time: second + 7,
            existed_at: second,
            ..FieldTimes::default()
        };
        times.add_former_incarnation(first);
        let encode = |times: &FieldTimes| times.clone().append_to(b"value".to_vec()).to_vec();
        wire_format.check_codec("a value and its field times", &times, encode, |value| {
            split_field_times(value).1
        });
        let bytes = |number: u64| number.to_be_bytes();
        wire_format.check_encoding("a change of an incarnation", &bytes(change_id(second, 300)));
        wire_format
            .check_encoding("a removal of an incarnation", &bytes(removal_change_id(second)));
        let row = |time, change_id, value| {
            DurableRow {
                stamp: RowTimestamp { time, node: NodeId::new(change_id, 0) },
                change_id,
                value,
            }
            .encode()
        };
        let merged = |one: Vec<u8>, other: Vec<u8>| {
            let [one, other] = [one, other].map(|row| DurableRow::decode(&row).expect("a row"));
            merge(Some(&LETTERS), &one, &other).encode()
        };
        let [password, ban] = ["password", "ban"].map(|name| {
            let new = value(&[(name, "x")]);
            let times = FieldTimes {
                incarnation: first,
                default_time: first,
                existed_at: first,
                ..FieldTimes::default()
            };
            let time = first + name.len() as u64;
            let fields = [(name.as_bytes().to_vec(), time)].into();
            row(time, time, Some(FieldTimes { fields, ..times }.append_to(new.to_vec())))
        });
        wire_format.check_encoding("two rows merged", &merged(password.clone(), ban));
        let removed = row(first + 2, removal_change_id(first), None);
        wire_format.check_encoding("a row merged with its removal", &merged(password, removed));
        wire_format.finish();
    }

    #[test]
    fn number_of_field_times_is_limited() {
        let fields = (0..20_000_u64).map(|at| (at.to_be_bytes().to_vec(), 10_000 + at)).collect();
        let times = FieldTimes { fields, ..FieldTimes::default() }
            .without_old_times(30_000, FIELD_TIMES_KEPT_MIN);
        assert_eq!((times.fields.len(), times.default_time), (TIMES_MAX, 13_615));
        assert_eq!(times.fields.values().max(), Some(&29_999));
    }

    #[test]
    fn merged_row_has_a_limited_number_of_field_times() {
        let members = |side: &str, time: u64| {
            let names = (0..12_000).map(|at| format!("{side} {at}").into_bytes());
            let fields = names.clone().zip(time..).collect();
            let times =
                FieldTimes { incarnation: 1, default_time: 1, fields, ..FieldTimes::default() };
            let field_values = names.map(|name| (name, b"banned".to_vec())).collect();
            let stamp = RowTimestamp { time: time + 12_000, node: NodeId::new(time, 0) };
            let value = Some(times.append_to(join(&field_values).expect("written")));
            DurableRow { stamp, change_id: time, value }
        };
        // both sides of a split change thousands of fields
        let (early, late) = (members("early", 100_000), members("late", 200_000));
        let merge = |one: &DurableRow, other: &DurableRow| merge(Some(&LETTERS), one, other);
        let merged = merge(&early, &late);
        let (times, field_values) = content(&merged).expect("readable");
        assert_eq!((times.fields.len(), field_values.len()), (TIMES_MAX, 24_000));
        assert_eq!(
            times.default_time,
            100_000 + 24_000 - TIMES_MAX as u64 - 1,
            "the latest dropped"
        );
        assert_eq!(merge(&late, &early), merged);
        for row in [&early, &late, &merged] {
            assert_eq!(merge(&merged, row), merged, "merging it again changes nothing");
        }
    }

    #[test]
    fn change_of_thousands_of_fields_leaves_the_others_as_they_are() {
        let names: Vec<String> = (0..2_000).map(|at| format!("member {at}")).collect();
        let room = |subject, members| {
            let members = names.iter().map(|name| (name.as_str(), members));
            value(&[("subject", subject)].into_iter().chain(members).collect::<Vec<_>>())
        };
        let mut one = RowCopy { node: 1, ..RowCopy::default() };
        one.put(1_000, &value(&[("subject", "old")]));
        let mut other = RowCopy { node: 2, ..one.clone() };
        // the two nodes are separated
        other.change(2_000, &value(&[("subject", "new")]));
        one.change(3_000, &room("old", "banned"));
        one.merge_from(&other);
        other.merge_from(&one);
        assert_eq!(one.field_values(), split(&room("new", "banned")));
        assert_eq!(other.field_values(), one.field_values());
        let stored = one.row.and_then(|row| row.value).expect("it exists");
        let edit = encode_edit(&LETTERS, &stored, &room("newer", "banned"), hlc_from_millis(4_000));
        let times = split_field_times(&edit.expect("it can be read")).1.expect("field times");
        assert_eq!(times.fields.len(), 1, "a change has only the fields that it changes");
    }
}
