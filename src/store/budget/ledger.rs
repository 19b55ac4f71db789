//! The stored charges of one payer. No I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use crate::layout::owner_in;
use crate::schema::TableSchema;
use crate::table::{OwnerTable, PostcardValue};

/// The sums of [`LEDGERS`], which each charge reads.
pub(super) const SUMS: OwnerTable<(), Usage> = OwnerTable::of_accounts(94, "use of budgets");

pub(super) const LEDGERS: OwnerTable<(), Ledger> =
    OwnerTable::of_accounts(95, "ledgers of budgets");

/// The tables of budgets.
pub const TABLES: &[TableSchema] = &[SUMS.schema(), LEDGERS.schema()];

/// Size of the places that a ledger names, which must fit into one change: about 6,000. The
/// smallest charges beyond that lose their place, and count for [`UNPLACED_DAYS`].
const PLACES_BYTES_MAX: usize = 384 << 10;

/// What an entry takes at most besides its place.
const ENTRY_BYTES: usize = 34;

/// As long as tombstones are kept by default.
const UNPLACED_DAYS: u64 = 7;
const DAY_SECONDS: u64 = 86_400;

/// Rows are charged before they are written. So a recount spares the charges of the current period
/// of this length, and of the one before. Unmeasured default.
const PERIOD_SECONDS: u64 = 15;

/// What a payer has caused rows for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// Requests to accounts and to the server.
    Accounts,
    /// Requests to chat rooms.
    Rooms,
    /// Requests to the nodes that it has created at publish-subscribe services.
    OwnNodes,
    /// Requests to other nodes of these services.
    OtherNodes,
    /// Messages and events that are stored for absent accounts.
    Messages,
    /// What did not fit into the budget, and is needed.
    Reserve,
}

/// The bytes that count towards a payer's budget.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Grows with each change of the ledger.
    pub(super) version: u64,
    bytes: [u64; 6],
}

/// The rows of one owner in one key space: the first bytes of their keys in the store. The default
/// stands for no place.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct RowPlace(pub(crate) Vec<u8>);

/// Growth in bytes, which may be negative.
pub(super) type Charges = BTreeMap<(RowPlace, Purpose), i64>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger {
    /// Seconds since 1970.
    pub(super) recounted_at: u64,
    period: u64,
    entries: BTreeMap<(RowPlace, Purpose), Entry>,
    /// Bytes by the day on which they were charged.
    unplaced: BTreeMap<(u64, Purpose), u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    bytes: u64,
    /// What was added in the ledger's period, and in the one before.
    recent: [u64; 2],
}

impl PostcardValue for Usage {}

impl PostcardValue for Ledger {}

impl RowPlace {
    pub(super) fn of(stored_key: &[u8]) -> Self {
        Self(stored_key.get(..=owner_in(stored_key).len()).unwrap_or_default().to_vec())
    }
}

impl Usage {
    /// The bytes for one purpose.
    pub fn of(&self, purpose: Purpose) -> u64 {
        self.bytes[purpose as usize]
    }

    /// All bytes but those of the reserve.
    pub fn total(&self) -> u64 {
        self.bytes[..Purpose::Reserve as usize].iter().sum()
    }

    pub(super) fn add(&mut self, purpose: Purpose, bytes: i64) {
        self.bytes[purpose as usize] = self.of(purpose).saturating_add_signed(bytes);
    }
}

impl Ledger {
    /// Adds charges at `now`, in seconds since 1970. A payer gets nothing back for a place beyond
    /// what it has paid for it.
    pub(super) fn add(&mut self, charges: Charges, now: u64) {
        let period = now / PERIOD_SECONDS;
        for _ in 0..period.abs_diff(self.period).min(2) {
            self.entries.values_mut().for_each(|entry| entry.recent = [0, entry.recent[0]]);
        }
        self.period = period;
        for (key, bytes) in charges {
            let entry = self.entries.entry(key).or_default();
            entry.bytes = entry.bytes.saturating_add_signed(bytes);
            entry.recent[0] = entry.recent[0].saturating_add_signed(bytes);
        }
        let today = now / DAY_SECONDS;
        self.unplaced.retain(|(day, _), _| day.abs_diff(today) <= UNPLACED_DAYS);
        let mut entries = Vec::from_iter(std::mem::take(&mut self.entries));
        entries.retain(|(_, entry)| entry.bytes > 0);
        entries.sort_by_key(|(_, entry)| Reverse(entry.bytes));
        let mut size = 0;
        for ((place, purpose), entry) in entries {
            size += place.0.len() + ENTRY_BYTES;
            if size > PLACES_BYTES_MAX || place.0.is_empty() {
                *self.unplaced.entry((today, purpose)).or_default() += entry.bytes;
            } else {
                self.entries.insert((place, purpose), entry);
            }
        }
    }

    /// The places whose charges a recount may lower, with the bytes that each must hold to keep
    /// them.
    pub(super) fn settled_places(&self) -> HashMap<RowPlace, u64> {
        let mut places = HashMap::new();
        for ((place, _), entry) in self.entries.iter().filter(|(_, entry)| entry.settled() > 0) {
            *places.entry(place.clone()).or_default() += entry.settled();
        }
        places
    }

    /// Lowers the charges to what their places hold. A place that `sizes` lacks is empty.
    pub(super) fn recount(&mut self, mut sizes: HashMap<RowPlace, u64>) {
        self.entries.retain(|(place, _), entry| {
            let size = sizes.entry(place.clone()).or_default();
            let held = entry.settled().min(*size);
            *size -= held;
            entry.bytes -= entry.settled() - held;
            entry.bytes > 0
        });
    }

    pub(super) fn usage(&self, version: u64) -> Usage {
        let mut usage = Usage { version, ..Usage::default() };
        let placed = self.entries.iter().map(|((_, purpose), entry)| (purpose, &entry.bytes));
        let unplaced = self.unplaced.iter().map(|((_, purpose), bytes)| (purpose, bytes));
        for (purpose, bytes) in placed.chain(unplaced) {
            usage.add(*purpose, bytes.cast_signed());
        }
        usage
    }
}

impl Entry {
    /// The bytes of rows that are written by now.
    fn settled(&self) -> u64 {
        self.bytes.saturating_sub(self.recent.iter().sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::CHANGE_BYTES_MAX;
    use crate::table::RowValue;

    fn charge(place: &str, bytes: i64) -> ((RowPlace, Purpose), i64) {
        ((RowPlace(place.into()), Purpose::Rooms), bytes)
    }

    #[test]
    fn recount_only_lowers_and_spares_rows_on_their_way() {
        let mut ledger = Ledger::default();
        ledger.add([charge("a", 100), charge("b", 20), charge("c", -50)].into(), 0);
        ledger.add(Charges::new(), PERIOD_SECONDS);
        ledger.recount(HashMap::new());
        assert_eq!(ledger.usage(0).total(), 120);
        ledger.add([charge("a", 3)].into(), 2 * PERIOD_SECONDS);
        ledger.recount([(RowPlace("a".into()), 40), (RowPlace("b".into()), 9_000)].into());
        assert_eq!(ledger.usage(0).total(), 63);
    }

    #[test]
    fn ledger_fits_into_a_row_and_keeps_the_largest_places() {
        let mut ledger = Ledger::default();
        let small = (0..1_000).map(|number| charge(&format!("{number:01000}"), 1));
        ledger.add(small.chain([charge("z", 5_000)]).collect(), 0);
        assert!(ledger.to_row().len() < CHANGE_BYTES_MAX);
        ledger.add(Charges::new(), UNPLACED_DAYS * DAY_SECONDS);
        assert_eq!(ledger.usage(0).total(), 6_000);
        ledger.add(Charges::new(), (UNPLACED_DAYS + 1) * DAY_SECONDS);
        assert_eq!(ledger.usage(0).total(), 5_380);
    }
}
