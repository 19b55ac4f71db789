//! Plans a commit: computes its writes from the contents of the store and a batch of **intents**,
//! which are operations on this node's rows (`intent`). The planner writes nothing itself. It makes
//! all decisions about rows, one after the other, so changes to one row cannot overtake each other.
//!
//! A commit also maintains the checksums of the rows (`checksums`). There is one checksum for each
//! **bucket** of rows, and the checksums are saved one **group** of buckets at a time. A
//! **journal** records how each commit has changed them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::node::NodeId;

use crate::change::{ChangeError, DurableChange, Precondition};
use crate::clock::is_ahead;
use crate::commit::expiry::{discard_stale_rows, expire_tombstones};
use crate::commit::intent::{IncomingRows, Intent, IntentOutcome, MergeOutcome};
use crate::commit::overlay::CommitOverlay;
use crate::engine::{StoreError, StoreReader, StoreWrite, StoredRows};
use crate::merge::{merge, merge_owned, updated_value};
use crate::row::checksums::{BucketChecksums, ChecksumDelta, JournalExtent};
use crate::row::incarnation::change_id_tag;
use crate::row::layout::{
    FORMAT, FORMAT_KEY, HISTORY_KEY, KeySpace, READABLE_FORMATS, bucket_of, is_row, journal_key,
    owner_in, row_key,
};
use crate::row::{DurableRow, RowTimestamp};
use crate::schema::TableRegistry;
use crate::table::row_announcement::announces_missed;
use crate::table::row_owners::account_times;

/// Number of commits between two saves of checksums. This is an unmeasured default.
///
/// Saving all checksums (half a MiB) at once would delay other changes. So each save covers only
/// one of the 256 groups, and a full round takes 1,024 commits. A starting node replays one journal
/// entry for each commit since the oldest save, so it reads at most about 1,024 entries.
const COMMITS_PER_GROUP: u64 = 4;

/// Size limit for the rows that this node sends back to a peer, in bytes.
///
/// If a peer sends outdated rows, this node answers with its own newer versions. Once the limit is
/// reached, the answer lists only the keys of further rows. The first row is always sent in full.
const LATER_ROWS_BYTES: usize = 256 << 10;

/// Minimum number of rows from a peer for which the planner scans the store instead of looking up
/// each key. This is an unmeasured default.
///
/// The planner must find out which of the received rows are new. If the rows are many and sorted by
/// key, scanning their key range is faster.
const RANGE_ROWS_MIN: usize = 16;

/// Plans commits, and keeps the state that is needed from one commit to the next.
#[derive(Debug)]
pub struct CommitPlanner {
    me: NodeId,
    tables: Arc<TableRegistry>,
    /// How long a removal is remembered at least.
    tombstones_kept: Duration,
    journal_extent: JournalExtent,
    /// Whether the store is empty or has an older on-disk format. If so, the next commit writes the
    /// number of the current format.
    has_old_layout: bool,
    /// The latest timestamp of any changed row that this node has sent to other nodes.
    ///
    /// If a local write fails, other nodes may have timestamps that the local disk lacks.
    /// [`Self::record_unwritten`] then uses this value to make all new timestamps later than the
    /// sent ones.
    sent_time_max: u64,
    /// Lower bound for the timestamps that this node assigns.
    ///
    /// A row's new timestamp is derived from the row's timestamp on the local disk. If a write
    /// fails here but succeeds on other nodes, the local disk lacks the timestamp of that write.
    /// Without the bound, the next change to the row could get the same timestamp again.
    time_min: u64,
}

/// The writes of a planned commit, and their effects.
#[derive(Debug, Default)]
pub struct CommitPlan {
    /// The writes, which must be applied atomically.
    pub writes: Vec<StoreWrite>,
    /// The outcome of each intent, in the order of the intents.
    pub outcomes: Vec<IntentOutcome>,
    /// The commit's changes to the bucket checksums and to the number of rows.
    pub delta: ChecksumDelta,
    /// The state of the journal after this commit. It says which commits are in the journal, and up
    /// to which commit each group's checksums have been saved.
    journal_extent: JournalExtent,
    /// The latest timestamp that the plan gives to a changed row, or 0 if the plan changes no row.
    latest_time: u64,
}

impl CommitPlan {
    /// Takes the changed rows out of the plan, so that they can be sent to other nodes.
    ///
    /// `numbers` holds the ids by which the caller knows the plan's intents, in the order of the
    /// intents. Returns a pair `(id, rows)` for each intent that changed rows.
    pub fn take_changed_rows(&mut self, numbers: &[u64]) -> Vec<(u64, StoredRows)> {
        let outcomes = numbers.iter().zip(&mut self.outcomes);
        let made = outcomes.filter_map(|(number, outcome)| match outcome {
            IntentOutcome::Changed(rows) if !rows.is_empty() => {
                Some((*number, std::mem::take(rows)))
            }
            _ => None,
        });
        made.collect()
    }
}

impl CommitPlanner {
    /// Reads the planner's state and the checksums of the rows from a store.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read, or if this version of the server does not
    /// support the store's format.
    pub fn read(
        me: NodeId,
        reader: &dyn StoreReader,
    ) -> Result<(Self, BucketChecksums), StoreError> {
        let format = reader.get(FORMAT_KEY)?;
        let is_empty = || Ok::<_, StoreError>(reader.scan(b"", b"", 1)?.is_empty());
        let is_new = format.is_none() && is_empty()?;
        let version = format.as_deref().and_then(|format| format.first().copied());
        if !is_new && !version.is_some_and(|version| READABLE_FORMATS.contains(&version)) {
            return Err(StoreError {
                place: "layout".into(),
                reason: "the store was written by another version".into(),
            });
        }
        let (checksums, journal_extent) = BucketChecksums::read(reader)?;
        Ok((
            Self {
                me,
                tables: Arc::default(),
                tombstones_kept: Duration::ZERO,
                journal_extent,
                has_old_layout: version != Some(FORMAT),
                sent_time_max: 0,
                time_min: 0,
            },
            checksums,
        ))
    }

    /// A planner for single changes of rows that are in no store of this node.
    pub(crate) fn without_store(me: NodeId) -> Self {
        Self {
            me,
            tables: Arc::default(),
            tombstones_kept: Duration::ZERO,
            journal_extent: JournalExtent::default(),
            has_old_layout: false,
            sent_time_max: 0,
            time_min: 0,
        }
    }

    /// Sets the declared tables, which say whose rows are merged field by field.
    #[must_use]
    pub fn with_tables(self, tables: Arc<TableRegistry>) -> Self {
        Self { tables, ..self }
    }

    /// Sets how long rows keep the timestamps of their individual fields. After a network split,
    /// these timestamps decide which value of a field wins.
    ///
    /// They are kept as long as tombstones (`tombstones_kept`), but at least for
    /// `FIELD_TIMES_KEPT_MIN`.
    #[must_use]
    pub fn with_tombstones_kept(self, tombstones_kept: Duration) -> Self {
        Self { tombstones_kept, ..self }
    }

    /// Reads the planner's state and the checksums again after a failed write, because it is
    /// unknown whether the store contains that write.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read, or if this version of the server does not
    /// support the store's format.
    pub fn reload(&mut self, reader: &dyn StoreReader) -> Result<BucketChecksums, StoreError> {
        let (planner, checksums) = Self::read(self.me, reader)?;
        self.record_unwritten();
        *self = Self {
            time_min: self.time_min,
            tables: Arc::clone(&self.tables),
            tombstones_kept: self.tombstones_kept,
            ..planner
        };
        Ok(checksums)
    }

    /// Records that the rows of `plan` are being sent to other nodes. Call this before the local
    /// write.
    ///
    /// If the local write fails, only the other nodes have the timestamps of those rows. The
    /// planner needs the record to avoid assigning the same timestamps again.
    pub fn record_sent(&mut self, plan: &CommitPlan) {
        self.sent_time_max = self.sent_time_max.max(plan.latest_time);
    }

    /// Makes all future timestamps of this node later than those of the rows sent so far. Call this
    /// when rows were sent to other nodes, but could not be written to the local disk.
    pub fn record_unwritten(&mut self) {
        self.time_min = self.time_min.max(self.sent_time_max.saturating_add(1));
    }

    /// Plans the writes that carry out `intents`, which are operations on this node's rows.
    ///
    /// # Errors
    /// [`StoreError`]. In that case, none of the intents has been planned.
    pub fn plan(
        &self,
        reader: &dyn StoreReader,
        checksums: &BucketChecksums,
        intents: Vec<Intent>,
    ) -> Result<CommitPlan, StoreError> {
        let mut overlay = CommitOverlay::new(reader);
        let mut plan =
            CommitPlan { journal_extent: self.journal_extent.clone(), ..CommitPlan::default() };
        let mut history = None;
        for intent in intents {
            plan.outcomes.push(match intent {
                Intent::Change { change_id, time_min, changes } => {
                    let latest_time = &mut plan.latest_time;
                    self.plan_change(&mut overlay, change_id, time_min, &changes, latest_time)?
                }
                Intent::Merge(incoming) => {
                    IntentOutcome::Merged(self.merge_rows(&mut overlay, incoming)?)
                }
                Intent::Restamp { rows, time } => self.restamp(&mut overlay, rows, time)?,
                Intent::Expire { horizon } => expire_tombstones(&mut overlay, horizon)?,
                Intent::SaveHistory(new) => {
                    history = Some(new);
                    IntentOutcome::HistorySaved
                }
            });
        }
        (plan.writes, plan.delta) = overlay.finish(checksums)?;
        if let Some(history) = history {
            plan.writes.push(StoreWrite::Put(HISTORY_KEY.to_vec(), history.encode()));
        }
        if !plan.writes.is_empty() {
            self.append_to_journal(checksums, &mut plan);
        }
        Ok(plan)
    }

    /// Records that the plan was written, and adds its changes to `checksums`.
    pub fn record_committed(&mut self, plan: &CommitPlan, checksums: &mut BucketChecksums) {
        if !plan.writes.is_empty() {
            self.journal_extent = plan.journal_extent.clone();
            self.has_old_layout = false;
            checksums.add(&plan.delta);
        }
    }

    fn append_to_journal(&self, checksums: &BucketChecksums, plan: &mut CommitPlan) {
        if self.has_old_layout {
            plan.writes.push(StoreWrite::Put(FORMAT_KEY.to_vec(), vec![FORMAT]));
        }
        if plan.delta.buckets.is_empty() {
            return;
        }
        let number = plan.journal_extent.journal.end;
        let entry = postcard::to_vec(&plan.delta).expect("numbers can be written");
        plan.writes.push(StoreWrite::Put(journal_key(number), entry));
        plan.journal_extent.journal.end = number + 1;
        if number.is_multiple_of(COMMITS_PER_GROUP) {
            let group = plan.journal_extent.oldest_group();
            plan.writes.extend(checksums.encode_group(group, &plan.delta, number + 1));
            let obsolete = plan.journal_extent.record_group_written(group, number + 1);
            plan.writes.extend(obsolete.map(|entry| StoreWrite::Delete(journal_key(entry))));
        }
    }

    pub(crate) fn plan_change(
        &self,
        overlay: &mut CommitOverlay<'_>,
        change_id: u64,
        time_min: u64,
        changes: &[DurableChange],
        latest_time: &mut u64,
    ) -> Result<IntentOutcome, StoreError> {
        let time_min = time_min.max(self.time_min);
        let mut new_rows: BTreeMap<Vec<u8>, DurableRow> = BTreeMap::new();
        let (mut earlier_rows, mut refusal) = (StoredRows::new(), None);
        for (change, change_id) in
            changes.iter().zip((0..).map(|at: u64| change_id.wrapping_add(at)))
        {
            let key = change.stored_key.clone();
            let old = match new_rows.get(&key) {
                Some(row) => Some(row.clone()),
                None => match overlay.row(&key)? {
                    Ok(row) => row,
                    // a damaged row cannot be checked against a precondition
                    Err(_) if change.precondition == Precondition::Any => None,
                    Err(damaged) => return Ok(IntentOutcome::Refused(damaged.into())),
                },
            };
            if let Some(old) = old.as_ref().filter(|old| old.change_id == change_id) {
                // an earlier attempt at this change has written the row
                earlier_rows.push((key, old.encode()));
                continue;
            }
            // rows of an earlier account of the same name do not count
            let exists = match old.as_ref().filter(|row| row.value.is_some()) {
                Some(old) if change.precondition != Precondition::Any => {
                    belongs_to_current_account(overlay, &key, old)?
                }
                old => old.is_some(),
            };
            match change.precondition {
                Precondition::Absent if exists => refusal = refusal.or(Some(ChangeError::Exists)),
                Precondition::Present if !exists => {
                    refusal = refusal.or(Some(ChangeError::Missing))
                }
                _ => {}
            }
            let stamp = RowTimestamp::after(old.as_ref().map(|row| row.stamp), time_min, self.me);
            let encode_value = |new| {
                updated_value(
                    self.tables.field_codec(&key),
                    old.as_ref(),
                    new,
                    stamp.time,
                    self.tombstones_kept,
                )
            };
            let value = change.value.as_ref().map(encode_value);
            if value == Some(None) && earlier_rows.is_empty() {
                return Ok(IntentOutcome::Refused(ChangeError::Missing));
            }
            new_rows.insert(key, DurableRow { stamp, change_id, value: value.flatten() });
        }
        if let Some(refusal) = refusal.filter(|_| earlier_rows.is_empty()) {
            return Ok(IntentOutcome::Refused(refusal));
        }
        // Other nodes may have replaced some rows that an earlier attempt at this change wrote.
        // Those rows are written again, and all rows of the change are sent. The preconditions are
        // not checked again, because the earlier attempt met them.
        let mut rows = earlier_rows;
        for (key, row) in new_rows {
            *latest_time = row.stamp.time.max(*latest_time);
            overlay.put(&key, &row)?;
            rows.push((key, row.encode()));
        }
        Ok(IntentOutcome::Changed(rows))
    }

    fn merge_rows(
        &self,
        overlay: &mut CommitOverlay<'_>,
        incoming: IncomingRows,
    ) -> Result<MergeOutcome, StoreError> {
        let mut outcome = MergeOutcome::default();
        let mut received_keys = BTreeSet::new();
        let mut later_bytes = 0;
        let is_range = incoming.rows.len() >= RANGE_ROWS_MIN
            && incoming.rows.is_sorted_by(|(one, _), (next, _)| one < next);
        for (key, stored) in incoming.rows {
            let Some(mut row) = DurableRow::decode(&stored).filter(|_| is_row(&key)) else {
                // damaged on the way
                continue;
            };
            if incoming.discard.is_some() {
                received_keys.insert((bucket_of(&key), key.clone()));
            }
            // If all clocks were ahead, this node has a version from the future itself, and only a
            // later one can replace it.
            let is_future = |old: &DurableRow| is_ahead(old.stamp.time, incoming.time_max);
            if row.stamp.time > incoming.time_max
                && !matches!(overlay.row(&key)?, Ok(Some(old)) if is_future(&old))
            {
                outcome.future_rows.push((key, row.stamp));
                continue;
            }
            let is_reported =
                |row: &DurableRow| row.value.is_some() || announces_missed(&self.tables, &key);
            let mut has_new_value = is_reported(&row);
            let is_absent = is_range && overlay.is_absent(&key)?;
            let old = if is_absent { Ok(None) } else { overlay.row(&key)? };
            match old {
                Ok(None) => {
                    let is_old = row.stamp.time < incoming.horizon;
                    if is_old && (row.value.is_none() || incoming.is_sender_stale) {
                        continue;
                    }
                    outcome.stored_rows += 1;
                    if has_new_value {
                        outcome.new_value_keys.push(key.clone());
                    }
                    overlay.put_new(key, stored, &row);
                    continue;
                }
                Ok(Some(old)) if old.stamp == row.stamp => continue,
                Ok(Some(old)) => {
                    let merged = self.merge_row(overlay, &key, &old, &row)?;
                    if merged.stamp != row.stamp {
                        let encoded = merged.encode();
                        later_bytes += key.len() + encoded.len();
                        // Each superseded row is reported at least by its key, so that the sender
                        // does not take its row for the latest. The first row is always sent whole:
                        // otherwise a row above the size limit would never be transferred.
                        let is_sent_whole =
                            later_bytes <= LATER_ROWS_BYTES || outcome.later_rows.is_empty();
                        let encoded = if is_sent_whole { encoded } else { Vec::new() };
                        outcome.later_rows.push((key.clone(), encoded));
                    }
                    if merged.stamp == old.stamp {
                        continue;
                    }
                    // the same value, written again, is not reported as new
                    has_new_value = is_reported(&merged) && merged.value != old.value;
                    row = merged;
                }
                Err(_) => {}
            }
            overlay.put(&key, &row)?;
            outcome.stored_rows += 1;
            if has_new_value {
                outcome.new_value_keys.push(key);
            }
        }
        if let Some(discard) = incoming.discard {
            outcome.discarded_rows = discard_stale_rows(overlay, &received_keys, &discard)?;
        }
        Ok(outcome)
    }

    fn merge_row(
        &self,
        overlay: &CommitOverlay<'_>,
        key: &[u8],
        old: &DurableRow,
        new: &DurableRow,
    ) -> Result<DurableRow, StoreError> {
        let has_account = KeySpace::of(key).belongs_to_accounts();
        if has_account && change_id_tag(old.change_id) != change_id_tag(new.change_id) {
            let account_key = row_key(KeySpace::ACCOUNTS, owner_in(key));
            if let Some(account) = account_times(overlay.stored(&account_key)?) {
                return Ok(merge_owned(&account, old, new));
            }
        }
        Ok(merge(self.tables.field_codec(key), old, new))
    }

    fn restamp(
        &self,
        overlay: &mut CommitOverlay<'_>,
        rows: Vec<(Vec<u8>, RowTimestamp)>,
        time: u64,
    ) -> Result<IntentOutcome, StoreError> {
        let mut restamped = StoredRows::new();
        for (key, stamp) in rows {
            let Ok(Some(row)) = overlay.row(&key)? else { continue };
            if row.stamp == stamp && stamp.time > time {
                let row = DurableRow { stamp: RowTimestamp { time, node: self.me }, ..row };
                overlay.put(&key, &row)?;
                restamped.push((key, row.encode()));
            }
        }
        Ok(IntentOutcome::Changed(restamped))
    }
}

/// Whether a row belongs to the present account, and not to a removed account of the same name.
fn belongs_to_current_account(
    overlay: &CommitOverlay<'_>,
    key: &[u8],
    row: &DurableRow,
) -> Result<bool, StoreError> {
    if !KeySpace::of(key).belongs_to_accounts() {
        return Ok(true);
    }
    let account = account_times(overlay.stored(&row_key(KeySpace::ACCOUNTS, owner_in(key)))?);
    Ok(account.is_none_or(|account| account.owns(row)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::requests;
    use crate::engine::Store;
    use crate::engine::memory::MemoryStore;
    use crate::merge::fields::{FieldTimes, without_field_times};
    use crate::row::hlc_from_millis;
    use crate::row::incarnation::change_id;
    use crate::row::layout::JOURNAL_PREFIX;

    struct TestWriter {
        store: MemoryStore,
        planner: CommitPlanner,
        checksums: BucketChecksums,
    }

    impl TestWriter {
        fn new(node: u64) -> Self {
            let store = MemoryStore::default();
            let (planner, checksums) =
                CommitPlanner::read(NodeId::new(node, 0), &store).expect("empty");
            Self { store, planner, checksums }
        }

        fn write(&mut self, intent: Intent) -> IntentOutcome {
            let plan =
                self.planner.plan(&self.store, &self.checksums, vec![intent]).expect("planned");
            self.store.write(&plan.writes).expect("written");
            self.planner.record_committed(&plan, &mut self.checksums);
            plan.outcomes.into_iter().next().expect("one")
        }

        fn change(&mut self, change_id: u64, change: DurableChange) -> IntentOutcome {
            self.write(Intent::Change {
                change_id,
                time_min: hlc_from_millis(change_id),
                changes: vec![change],
            })
        }

        /// Checks that the checksums in memory are those that a starting node would read from the
        /// store.
        fn check_checksums(&self) {
            let (_, read) = CommitPlanner::read(NodeId::new(9, 0), &self.store).expect("readable");
            let both = [&read, &self.checksums]
                .map(|checksums| (checksums.digest(), checksums.row_count()));
            assert_eq!(both[0], both[1]);
        }
    }

    fn put(key: &str, value: &str) -> DurableChange {
        DurableChange::put(KeySpace(6), key, value.to_owned().into_bytes())
    }

    #[test]
    fn timestamp_sent_to_other_nodes_is_not_used_again() {
        let mut home = TestWriter::new(1);
        // a row of a clock that is ahead: timestamps of later rows continue from it
        home.change(900, put("a@b", "old"));
        let stamp = |rows: &StoredRows| DurableRow::decode(&rows[0].1).expect("a row").stamp;
        let intent = |change_id| Intent::Change {
            change_id,
            time_min: hlc_from_millis(1),
            changes: vec![put("a@b", "new")],
        };
        let plan = |home: &TestWriter, change_id| {
            let mut plan = home
                .planner
                .plan(&home.store, &home.checksums, vec![intent(change_id)])
                .expect("one");
            let changed_rows = plan.take_changed_rows(&[change_id]);
            (stamp(&changed_rows[0].1), plan)
        };
        let (sent, unwritten_plan) = plan(&home, 2);
        home.planner.record_sent(&unwritten_plan);
        assert_eq!(plan(&home, 3).0, sent, "otherwise the test proves nothing");
        // the disk did not take the commit
        home.checksums = home.planner.reload(&home.store).expect("readable");
        assert!(plan(&home, 3).0 > sent);
        home.checksums = home.planner.reload(&home.store).expect("readable");
        assert!(plan(&home, 3).0 > sent, "and not after one more failure");
    }

    fn merge_intent(rows: StoredRows) -> Intent {
        let limit = hlc_from_millis(1_000_000);
        Intent::Merge(IncomingRows {
            rows,
            time_max: limit,
            horizon: 0,
            is_sender_stale: false,
            discard: None,
        })
    }

    #[test]
    fn checksums_are_restored_from_groups_and_journal() {
        let commits_of_all_groups = COMMITS_PER_GROUP * 256;
        let mut writer = TestWriter::new(1);
        let journal_length = |writer: &TestWriter| {
            writer.store.scan(JOURNAL_PREFIX, b"", 9_999).expect("readable").len()
        };
        for number in 0..2 * commits_of_all_groups + 9 {
            writer.change(number, put(&format!("u{}", number % 50), &number.to_string()));
            if number % 100 == 0
                || (commits_of_all_groups..commits_of_all_groups + 9).contains(&number)
            {
                writer.check_checksums();
            }
        }
        let journal_length = journal_length(&writer) as u64;
        assert!(
            (commits_of_all_groups - 9..=commits_of_all_groups + 9).contains(&journal_length),
            "{journal_length} entries are kept"
        );
    }

    #[test]
    fn store_with_layout_version_1_is_upgraded() {
        let mut writer = TestWriter::new(1);
        for number in 0..99 {
            writer.change(number, put(&format!("u{number}"), "old"));
        }
        // version 1 of the layout: all groups written at once, without the number of the commit up
        // to which they count
        let mut old_layout = Vec::new();
        for group in 0..=u8::MAX {
            for write in writer.checksums.encode_group(group, &ChecksumDelta::default(), 99) {
                let StoreWrite::Put(key, mut value) = write else { panic!() };
                value.truncate(value.len() - 8);
                old_layout.push(StoreWrite::Put(key, value));
            }
        }
        old_layout.extend((0..99).map(|number| StoreWrite::Delete(journal_key(number))));
        old_layout.push(StoreWrite::Put(FORMAT_KEY.to_vec(), vec![1]));
        writer.store.write(&old_layout).expect("written");
        let (planner, _) = CommitPlanner::read(writer.planner.me, &writer.store).expect("readable");
        writer.planner = planner;
        writer.check_checksums();
        for number in 100..1_300 {
            writer.change(number, put(&format!("u{}", number % 200), "new"));
            if number % 100 == 0 {
                writer.check_checksums();
            }
        }
        assert_eq!(writer.store.get(FORMAT_KEY).expect("readable"), Some(vec![FORMAT]));
    }

    #[test]
    fn damaged_row_is_replaced_by_the_copy_of_another_node() {
        let (mut local, mut remote) = (TestWriter::new(1), TestWriter::new(2));
        let IntentOutcome::Changed(rows) = remote.change(1, put("u", "value")) else { panic!() };
        local.write(merge_intent(rows.clone()));
        let (key, stored) = rows.first().expect("one").clone();
        let mut damaged = stored.clone();
        *damaged.last_mut().expect("not empty") ^= 1;
        local.store.write(&[StoreWrite::Put(key.clone(), damaged)]).expect("written");
        let refused = local.change(2, put("u", "x").with_precondition(Precondition::Present));
        assert!(matches!(refused, IntentOutcome::Refused(ChangeError::Store(_))), "{refused:?}");
        // a damaged row is not given to other nodes
        let answer =
            crate::driver::read_requests::answer(&local.store, requests::topic::DAMAGED_ROW, &key);
        let sent: StoredRows =
            requests::decode(&answer.expect("readable").expect("an answer")).expect("rows");
        assert_eq!(sent, []);
        local.write(merge_intent(rows));
        assert_eq!(local.store.get(&key).expect("readable"), Some(stored));
        local.check_checksums();
        assert_eq!(local.checksums.digest(), remote.checksums.digest());
    }

    #[test]
    fn same_value_written_again_is_not_reported_as_new() {
        let (mut local, mut remote) = (TestWriter::new(1), TestWriter::new(2));
        for (number, value, is_new) in [(1, "x", true), (2, "x", false), (3, "y", true)] {
            let IntentOutcome::Changed(rows) = remote.change(number, put("u", value)) else {
                panic!()
            };
            let IntentOutcome::Merged(outcome) = local.write(merge_intent(rows)) else { panic!() };
            assert_eq!(
                (outcome.stored_rows, outcome.new_value_keys.len()),
                (1, usize::from(is_new)),
                "{value}"
            );
        }
    }

    #[test]
    fn concurrent_changes_of_a_row_are_merged_by_field() {
        // each letter is a field
        const LETTERS: crate::table::OwnerTable<(), ()> =
            crate::table::OwnerTable::of_accounts(6, "letters").merged_by_fields(
                |value| Some(value.iter().map(|letter| (vec![*letter], vec![])).collect()),
                |parts| Some(parts.keys().flatten().copied().collect()),
            );
        let tables = Arc::new(TableRegistry::new([LETTERS.schema()]).expect("valid"));
        let writer = |node| {
            let writer = TestWriter::new(node);
            TestWriter { planner: writer.planner.with_tables(Arc::clone(&tables)), ..writer }
        };
        let (mut one, mut two) = (writer(1), writer(2));
        let changed_rows = |outcome| match outcome {
            IntentOutcome::Changed(rows) => rows,
            other => panic!("{other:?}"),
        };
        two.write(merge_intent(changed_rows(one.change(1, put("u", "ab")))));
        changed_rows(one.change(3, put("u", "abc")));
        let rows = changed_rows(two.change(2, put("u", "a")));
        let IntentOutcome::Merged(outcome) = one.write(merge_intent(rows)) else {
            panic!("rows are taken")
        };
        assert_eq!(
            (outcome.stored_rows, outcome.later_rows.len()),
            (1, 1),
            "the other node must learn of the merged row"
        );
        two.write(merge_intent(outcome.later_rows));
        for writer in [&one, &two] {
            writer.check_checksums();
            let stored = writer.store.get(&row_key(KeySpace(6), b"u")).expect("readable");
            let value = DurableRow::decode(&stored.expect("there"))
                .expect("intact")
                .value
                .expect("a value");
            assert_eq!(without_field_times(&value), b"ac");
        }
        assert_eq!(one.checksums.digest(), two.checksums.digest());
    }

    #[test]
    fn change_is_atomic_and_idempotent() {
        let mut writer = TestWriter::new(1);
        let both =
            |second: Precondition| vec![put("a", "1"), put("b", "1").with_precondition(second)];
        let intent = |change_id, changes| Intent::Change { change_id, time_min: 0, changes };
        writer.change(1, put("b", "0"));
        let refused = writer.write(intent(10, both(Precondition::Absent)));
        assert_eq!(refused, IntentOutcome::Refused(ChangeError::Exists));
        assert_eq!(writer.checksums.row_count(), 1);
        writer.change(2, DurableChange::remove(KeySpace(6), "b"));
        let IntentOutcome::Changed(first) = writer.write(intent(10, both(Precondition::Absent)))
        else {
            panic!()
        };
        assert_eq!(
            writer.write(intent(10, both(Precondition::Absent))),
            IntentOutcome::Changed(first)
        );
        assert_eq!(
            writer.write(intent(11, both(Precondition::Absent))),
            IntentOutcome::Refused(ChangeError::Exists)
        );
    }

    #[test]
    fn repeated_change_writes_superseded_rows_again() {
        let (mut local, mut remote) = (TestWriter::new(1), TestWriter::new(2));
        let both = || vec![put("a", "ours"), put("b", "ours")];
        let intent = |millis| Intent::Change {
            change_id: 10,
            time_min: hlc_from_millis(millis),
            changes: both(),
        };
        let IntentOutcome::Changed(first) = local.write(intent(10)) else { panic!() };
        // another home node has changed one of the rows a little later, and wins
        let IntentOutcome::Changed(other) = remote.change(20, put("a", "theirs")) else { panic!() };
        let IntentOutcome::Merged(outcome) = remote.write(merge_intent(first)) else { panic!() };
        assert_eq!(outcome.later_rows, other, "the sender learns of the later row");
        local.write(merge_intent(other));
        let IntentOutcome::Changed(again) = local.write(intent(30)) else { panic!() };
        assert_eq!(again.len(), 2, "all of its rows are sent");
        let IntentOutcome::Merged(outcome) = remote.write(merge_intent(again)) else { panic!() };
        assert_eq!(outcome.later_rows, []);
        for writer in [&local, &remote] {
            let value = |key: &str| {
                let row = writer.store.get(&row_key(KeySpace(6), key.as_bytes()));
                DurableRow::decode(&row.expect("readable")?)?.value
            };
            assert_eq!((value("a"), value("b")), (Some("ours".into()), Some("ours".into())));
        }
    }

    #[test]
    fn all_superseded_rows_are_reported_by_key() {
        let (mut local, mut remote) = (TestWriter::new(1), TestWriter::new(2));
        let keys = ["a", "b", "c"];
        let large = "x".repeat(200 << 10);
        for (number, key) in keys.into_iter().enumerate() {
            remote.change(100 + number as u64, put(key, &large));
        }
        let changes = keys.map(|key| put(key, "small")).to_vec();
        let intent = Intent::Change { change_id: 10, time_min: hlc_from_millis(1), changes };
        let IntentOutcome::Changed(rows) = local.write(intent) else { panic!() };
        let IntentOutcome::Merged(outcome) = remote.write(merge_intent(rows)) else { panic!() };
        assert_eq!(outcome.later_rows.len(), keys.len());
        assert!(
            outcome.later_rows.iter().map(|(_, row)| row.len()).sum::<usize>() <= LATER_ROWS_BYTES
        );
    }

    #[test]
    fn preconditions_ignore_rows_of_former_accounts() {
        let mut writer = TestWriter::new(1);
        let [first, second] = [hlc_from_millis(10), hlc_from_millis(20)];
        let mut times = FieldTimes { incarnation: second, ..FieldTimes::default() };
        times.add_former_incarnation(first);
        let stamp = RowTimestamp { time: hlc_from_millis(30), node: NodeId::new(2, 0) };
        let write = |table, change_id, value| {
            let row = DurableRow { stamp, change_id, value: Some(value) };
            StoreWrite::Put(row_key(table, b"u"), row.encode())
        };
        let rows = [
            write(KeySpace::ACCOUNTS, 1, times.append_to(Vec::new())),
            write(KeySpace(6), change_id(first, 7), "of the former one".into()),
        ];
        writer.store.write(&rows).expect("written");
        let mut change = |random, precondition| {
            let changes = vec![put("u", "own").with_precondition(precondition)];
            writer.write(Intent::Change {
                change_id: change_id(second, random),
                time_min: hlc_from_millis(40),
                changes,
            })
        };
        assert_eq!(change(1, Precondition::Present), IntentOutcome::Refused(ChangeError::Missing));
        assert!(matches!(change(2, Precondition::Absent), IntentOutcome::Changed(_)));
        assert_eq!(change(3, Precondition::Absent), IntentOutcome::Refused(ChangeError::Exists));
    }

    #[test]
    fn large_later_row_is_sent_whole() {
        let (mut local, mut remote) = (TestWriter::new(1), TestWriter::new(2));
        remote.change(100, put("a", &"x".repeat(LATER_ROWS_BYTES + 1)));
        let IntentOutcome::Changed(rows) = local.change(10, put("a", "small")) else { panic!() };
        let IntentOutcome::Merged(outcome) = remote.write(merge_intent(rows)) else { panic!() };
        let IntentOutcome::Merged(stored) = local.write(merge_intent(outcome.later_rows)) else {
            panic!()
        };
        assert_eq!(stored.stored_rows, 1);
    }

    #[test]
    fn future_row_is_restamped_unless_it_has_changed() {
        let mut writer = TestWriter::new(1);
        let IntentOutcome::Changed(rows) = writer.change(9_000, put("u", "x")) else { panic!() };
        let (key, stored) = rows.first().expect("one").clone();
        let stamp = DurableRow::decode(&stored).expect("intact").stamp;
        let restamp = |stamp| Intent::Restamp { rows: vec![(key.clone(), stamp)], time: 5 };
        let other = RowTimestamp { time: stamp.time + 1, ..stamp };
        assert_eq!(writer.write(restamp(other)), IntentOutcome::Changed(vec![]));
        let IntentOutcome::Changed(restamped) = writer.write(restamp(stamp)) else { panic!() };
        assert_eq!(DurableRow::decode(&restamped[0].1).expect("intact").stamp.time, 5);
        writer.check_checksums();
    }

    #[test]
    fn a_store_of_another_version_is_refused() {
        let store = MemoryStore::default();
        store.write(&[StoreWrite::Put(b"x".to_vec(), b"y".to_vec())]).expect("written");
        let error = CommitPlanner::read(NodeId::new(1, 0), &store).expect_err("another layout");
        assert!(error.to_string().contains("another version"), "{error}");
    }
}
