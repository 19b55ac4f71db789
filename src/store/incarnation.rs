//! The **incarnation** of an account is the time when it was created. Each change has a number,
//! which is stored in the rows that it writes and contains a hash of the incarnation. So an account
//! that was removed and created again sees no rows of the former one.
//!
//! Accounts created by an older version have the incarnation 0. Every version keeps the number of a
//! change; versions that do not know incarnations choose it at random.

use crate::cluster::hash::stable_hash;
use crate::store::row::{hlc_from_millis, millis_from_hlc};

/// Number of the lowest bits of a change's number that are random, to distinguish two changes of
/// one row. The bits above them are the tag of the incarnation. The highest random bit is always 0:
/// the rows of one change have consecutive numbers, and counting up must not alter the tag.
const RANDOM_BITS: u32 = 40;

/// The number of a change that removes an account ends with a checksum of this many bits. The
/// checksum shows that the change is a removal.
const CHECK_BITS: u32 = 16;

/// The latest time at which an account can be created, in milliseconds since 1970 (the year 2109).
/// Older versions choose the numbers of changes at random. Because of this limit, only one in 4
/// million random numbers looks like the number of a removal.
const CREATED_MILLIS_MAX: u64 = (1 << 42) - 1;

/// The tag of an incarnation: a hash of the time when the account was created. The numbers of all
/// changes to the account's rows contain this tag. The incarnation 0 has the tag 0.
pub(super) fn incarnation_tag(incarnation: u64) -> u32 {
    let hash = stable_hash(&millis_from_hlc(incarnation).to_le_bytes()) >> RANDOM_BITS;
    if incarnation == 0 { 0 } else { u32::try_from(hash).unwrap_or(1).max(1) }
}

/// Extracts the incarnation's tag ([`incarnation_tag`]) from the number of a change.
pub(super) fn change_id_tag(change: u64) -> u32 {
    u32::try_from(change >> RANDOM_BITS).unwrap_or(0)
}

/// Composes the number of a change to rows of this incarnation. `random` distinguishes the change
/// from others.
pub(super) fn change_id(incarnation: u64, random: u64) -> u64 {
    u64::from(incarnation_tag(incarnation)) << RANDOM_BITS | random & ((1 << (RANDOM_BITS - 1)) - 1)
}

/// The number of the change that removes the account with this incarnation. It has no random bits:
/// the incarnation can be read from it ([`removed_incarnation`]).
pub(super) fn removal_change_id(incarnation: u64) -> u64 {
    let millis = millis_from_hlc(incarnation);
    millis << CHECK_BITS | stable_hash(&millis.to_be_bytes()) >> (u64::BITS - CHECK_BITS)
}

/// Extracts the removed incarnation from the number of a change. `None`: the change is no removal,
/// or a version without incarnations has chosen the number at random.
pub(super) fn removed_incarnation(change: u64) -> Option<u64> {
    let millis = change >> CHECK_BITS;
    let incarnation = hlc_from_millis(millis);
    (millis <= CREATED_MILLIS_MAX && removal_change_id(incarnation) == change)
        .then_some(incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_id_encodes_incarnation() {
        for incarnation in [0, hlc_from_millis(1_790_000_000_000) + 7] {
            let numbers = [0, u64::MAX].map(|random| change_id(incarnation, random));
            for change in numbers.into_iter().flat_map(|number| [number, number + 100_000]) {
                assert_eq!(change_id_tag(change), incarnation_tag(incarnation));
                assert_eq!(removed_incarnation(change), None);
            }
            let removed = hlc_from_millis(millis_from_hlc(incarnation));
            assert_eq!(removed_incarnation(removal_change_id(incarnation)), Some(removed));
        }
        assert_ne!(incarnation_tag(hlc_from_millis(1)), incarnation_tag(hlc_from_millis(2)));
    }

    #[test]
    fn change_id_with_creation_time_in_the_far_future_is_not_a_removal() {
        let random_change_id = removal_change_id(hlc_from_millis(1 << 45));
        assert_eq!(removed_incarnation(random_change_id), None);
    }
}
