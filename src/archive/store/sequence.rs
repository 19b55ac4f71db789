//! What the sequence numbers of an archive tell a node: numbers that repeat show that two home
//! nodes have written to it, and numbers that are left out show a hole. No I/O but the reads of
//! the archive.

use std::collections::BTreeSet;
use std::time::Instant;

use jabiru_router::archive::id::ArchiveId;
use jabiru_store::engine::StoreError;

use crate::store::overlaps::{NumberedPlace, Overlap, find_duplicates, find_stretches};
use crate::store::paging::{ArchiveEntries, ArchivePage};
use crate::store::record::RESENT_MICROS_MAX;

/// Number of messages that are read at once.
const READ_MAX: usize = 64;

/// Age up to which a message from another node has arrived without delay, in microseconds. This is
/// an unmeasured default.
pub(super) const PROMPT_MICROS_MAX: u64 = 1_000_000;

/// How long two nodes may both act as the home node while they are connected, in microseconds.
/// This is an unmeasured default, longer than it takes to notice that a node is lost.
pub(crate) const HANDOVER_MICROS_MAX: u64 = 10_000_000;

/// The moment at which the members of the cluster have changed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberChange {
    /// By the cluster time of that moment, in microseconds since 1970.
    micros: u64,
    at: Instant,
}

impl MemberChange {
    pub(crate) fn new(micros: u64) -> Self {
        Self { micros, at: Instant::now() }
    }

    /// Its time by the cluster time of that moment or by the present one, `now`, whichever is later.
    /// Either may be behind.
    pub(crate) fn latest_micros(self, now: u64) -> u64 {
        let age = u64::try_from(self.at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.micros.max(now.saturating_sub(age))
    }
}

/// Whether a message from another node calls for [`check_archive`]. `last_own` is the last position that
/// this node has assigned in the archive, if it has its end in memory. `changed` is when the members have
/// last changed.
///
/// While nodes catch up, each checks the recent messages from around that change: the home node of that
/// moment may be dead, and the next one has these messages already. Catching up can take hours, so later
/// messages are left out.
pub(crate) fn may_be_late(
    id: ArchiveId,
    (now, changed, has_caught_up): (u64, Option<MemberChange>, bool),
    last_own: Option<u64>,
    is_home: impl FnOnce() -> bool,
) -> bool {
    let age = now.saturating_sub(id.micros);
    let is_delayed = !has_caught_up || age > PROMPT_MICROS_MAX;
    let is_near = |change: MemberChange| {
        id.micros.min(now) <= change.latest_micros(now).saturating_add(HANDOVER_MICROS_MAX)
    };
    match last_own {
        Some(own) => is_delayed || own.saturating_add(HANDOVER_MICROS_MAX) >= id.micros,
        None if !has_caught_up && age <= RESENT_MICROS_MAX && changed.is_some_and(is_near) => true,
        None => is_delayed && is_home(),
    }
}

/// Reads the places and numbers of the messages from `first` to before `end`, and of the earlier
/// ones that may belong to the same overlap or are after the time `since`.
fn read_numbers(
    reader: &impl ArchiveEntries,
    (first, end): (ArchiveId, Option<ArchiveId>),
    since: u64,
) -> Result<Vec<NumberedPlace>, StoreError> {
    let (mut messages, mut least): (Vec<NumberedPlace>, _) = (Vec::new(), u64::MAX);
    loop {
        let entries = reader.before(messages.last().map(|(id, _)| *id).or(end), READ_MAX)?;
        let mut is_needed = false;
        for entry in entries {
            let number = entry.record.number;
            if entry.id >= first || number >= least {
                (least, is_needed) = (least.min(number), true);
            }
            is_needed |= entry.id.micros >= since;
            messages.push((entry.id, number));
        }
        if !is_needed {
            messages.reverse();
            return Ok(messages);
        }
    }
}

/// Finds the overlaps that messages from `first` on belong to, and the copies of messages.
/// `keeps_place` selects imported and restored messages, which have numbers of their own.
///
/// # Errors
/// [`StoreError`].
pub(crate) fn check_archive(
    reader: &impl ArchiveEntries,
    first: ArchiveId,
    keeps_place: impl Fn(ArchiveId) -> Result<bool, StoreError>,
) -> Result<(Vec<Overlap>, Vec<[ArchiveId; 2]>), StoreError> {
    let latest = read_numbers(reader, (first, None), u64::MAX)?;
    if find_stretches(&latest).is_empty() && find_duplicates(&latest).is_empty() {
        return Ok(Default::default());
    }
    let all = read_numbers(reader, (first, None), first.micros.saturating_sub(RESENT_MICROS_MAX))?;
    let Some((until, _)) = all.last().copied() else { return Ok(Default::default()) };
    let mut messages = Vec::new();
    for (id, number) in all {
        messages.extend((!keeps_place(id)?).then_some((id, number)));
    }
    let stretches = find_stretches(&messages).into_iter().filter(|stretch| *stretch.end() >= first);
    let overlaps =
        stretches.map(|range| Overlap { first: *range.start(), last: *range.end(), until });
    Ok((overlaps.collect(), find_duplicates(&messages)))
}

/// What must be added to the `known` overlaps for one that [`check_archive`] has found. `last_own`
/// is the last position that this node has assigned.
pub(crate) fn new_overlap(found: Overlap, known: &[Overlap], last_own: u64) -> Option<Overlap> {
    let is_known = |overlap: &Overlap| known.iter().any(|known| known.includes(overlap));
    // if another node has found it, only this node's own messages remain to be added
    let stretch = Overlap { until: found.last, ..found };
    let until = if is_known(&stretch) { found.last } else { found.until };
    let until = until.max(ArchiveId { micros: last_own, suffix: u64::MAX });
    Some(Overlap { until, ..found }).filter(|overlap| !is_known(overlap))
}

/// The overlap that replaces a `known` one which has gained messages, as `found` shows. It differs from
/// that one, so no cursor from before them skips them.
pub(crate) fn renewed_overlap(found: Overlap, known: &[Overlap]) -> Option<Overlap> {
    let stretch = Overlap { until: found.last, ..found };
    let former = known.iter().filter(|known| known.includes(&stretch)).max_by_key(|it| it.until)?;
    Some(Overlap { until: former.until.next()?, ..*former })
}

/// Whether a node with so many other members, and so many absent nodes, may lack a message that
/// two disks have, or that a node without others has acknowledged.
pub(crate) fn may_lack_messages(others: usize, absent: usize) -> bool {
    absent > others.min(1)
}

/// Whether a number is left out within `page` or just before it. A node that was away gets new
/// messages before it has fetched the older ones. If it is cut off in between, a client that reads
/// across the hole would never ask for them again. `is_explained` says whether so many numbers may
/// be missing between two neighbours. The first message of the archive has `None` before it.
///
/// # Errors
/// [`StoreError`].
pub(crate) fn has_hole(
    reader: &impl ArchiveEntries,
    page: &ArchivePage,
    is_explained: impl Fn(Option<ArchiveId>, ArchiveId, u64) -> Result<bool, StoreError>,
) -> Result<bool, StoreError> {
    let Some((first, last)) = page.entries.first().zip(page.entries.last()) else {
        return Ok(false);
    };
    let messages = read_numbers(reader, (first.id, last.id.next()), u64::MAX)?;
    let numbers: BTreeSet<u64> = messages.iter().map(|(_, number)| *number).collect();
    let mut previous = None;
    for (id, number) in &messages {
        let lower = numbers.range(..number).next_back().copied().unwrap_or(0);
        let left_out = (number - lower).saturating_sub(1);
        if *id >= first.id && left_out > 0 && !is_explained(previous, *id, left_out)? {
            return Ok(true);
        }
        previous = Some(*id);
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn node_that_catches_up_checks_recent_messages_although_it_is_not_their_home_node() {
        let id = ArchiveId { micros: 5, suffix: 7 };
        let changed = Some(MemberChange::new(5));
        let is_checked = |age: u64, has_caught_up| {
            may_be_late(id, (5 + age, changed, has_caught_up), None, || false)
        };
        assert!(is_checked(0, false) && is_checked(RESENT_MICROS_MAX, false));
        assert!(!is_checked(RESENT_MICROS_MAX + 1, false), "a new node fetches whole archives");
        assert!(!is_checked(2 * PROMPT_MICROS_MAX, true));
        let later = ArchiveId { micros: HANDOVER_MICROS_MAX + 6, suffix: 7 };
        let at = Instant::now().checked_sub(Duration::from_micros(HANDOVER_MICROS_MAX + 1));
        let changed = at.map(|at| MemberChange { micros: 5, at });
        assert!(
            !may_be_late(later, (later.micros, changed, false), None, || false),
            "it has one home"
        );
    }

    #[test]
    fn node_checks_recent_messages_although_its_clock_was_behind_when_the_members_changed() {
        let id = ArchiveId { micros: 20 * HANDOVER_MICROS_MAX, suffix: 7 };
        let changed = Some(MemberChange::new(5));
        assert!(may_be_late(id, (id.micros, changed, false), None, || false));
    }
}
