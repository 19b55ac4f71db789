//! A payer's home node, which adds the charges of all nodes to its ledger, and recounts it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Service};
use jabiru_util::warn;
use serde::{Deserialize, Serialize};

use super::ledger::{Charges, LEDGERS, RowPlace, SUMS, Usage};
use super::rules::{label_bytes, row_bytes};
use crate::DurableTables;
use crate::change::ChangeError;
use crate::engine::StoreError;
use crate::fields::without_field_times;
use crate::layout::{KeySpace, row_key};
use crate::row::DurableRow;

/// The deadline is longer than a change waits for a database by default.
const SETTLE: Service<Settlement, Result<Usage, ChangeError>> =
    Service::new(215, "charges to a budget", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(40))
        .since(Protocol::V5);

/// How often the ledger of a payer that goes on writing is recounted. Unmeasured default.
const RECOUNT_SECONDS: u64 = 6 * 3_600;

/// Number of rows that a recount reads at a time. One can have 512 KiB.
const READ_ROWS: usize = 32;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Settlement {
    pub(super) payer: String,
    pub(super) charges: Charges,
    pub(super) wants_recount: bool,
}

impl DurableTables {
    pub(super) fn serve_settlements(self: &Arc<Self>) {
        self.cluster.serve_in_queue(
            SETTLE,
            (self, &Arc::default()),
            |settlement| &settlement.payer,
            |durable, settlement| async move { durable.settle_here(settlement).await },
        );
    }

    pub(super) async fn settle(&self, settlement: &Settlement) -> Result<Usage, ChangeError> {
        let answer = self.cluster.call_home(SETTLE, &settlement.payer, settlement).await;
        answer.map_err(|error| ChangeError::Store(error.to_string()))?
    }

    async fn settle_here(self: &Arc<Self>, settlement: Settlement) -> Result<Usage, ChangeError> {
        let Settlement { payer, charges, wants_recount } = settlement;
        self.load_row(&LEDGERS.stored_key(&payer, &())).await?;
        let rows = self.load(&payer).await?;
        let before = rows.get(&SUMS, &())?.unwrap_or_default();
        let millis = self.cluster_time_millis();
        let now = millis / 1_000;
        let mut ledger = rows.get(&LEDGERS, &())?.unwrap_or_default();
        let has_charges = !charges.is_empty();
        ledger.add(charges, now);
        if wants_recount || now.abs_diff(ledger.recounted_at) >= RECOUNT_SECONDS {
            match self.sizes(ledger.settled_places()).await {
                Ok(sizes) => ledger.recount(sizes),
                Err(error) => warn!(%error, account = payer, "cannot recount a storage budget"),
            }
            ledger.recounted_at = now;
        }
        if !has_charges && ledger.usage(before.version) == before {
            return Ok(before);
        }
        let usage = ledger.usage(millis.max(before.version + 1));
        self.change([SUMS.put(&payer, &(), &usage), LEDGERS.put(&payer, &(), &ledger)]).await?;
        // two other disks may have confirmed it, and the next settlement reads this one
        self.flush().await;
        Ok(usage)
    }

    /// What the rows of `account` itself take, whoever has caused them, in the measure of budgets.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn stored_bytes(&self, account: &str) -> Result<u64, StoreError> {
        let spaces = KeySpace::all().filter(|space| space.belongs_to_accounts());
        let places = spaces.map(|space| (RowPlace(row_key(space, account.as_bytes())), u64::MAX));
        Ok(self.sizes(places.collect()).await?.values().sum())
    }

    /// What the rows and tombstones of places take. A place need not be read beyond the given size.
    async fn sizes(
        &self,
        mut places: HashMap<RowPlace, u64>,
    ) -> Result<HashMap<RowPlace, u64>, StoreError> {
        if let Some(database) = self.used_database() {
            return Ok(database.sizes(places.into_keys().collect()).await?);
        }
        self.on_blocking_thread(move |durable| {
            for (place, bytes) in &mut places {
                *bytes = durable.size_on_disk(place, *bytes)?;
            }
            Ok(places)
        })
        .await
    }

    fn size_on_disk(&self, RowPlace(place): &RowPlace, enough: u64) -> Result<u64, StoreError> {
        let size = |key: &[u8], row: &[u8]| {
            let value =
                self.tables.may_have_terms(key).then(|| DurableRow::decode(row)?.value).flatten();
            let labels =
                value.map_or(0, |it| label_bytes(&self.tables, key, without_field_times(&it)));
            row_bytes(key.len(), row.len() + labels).cast_unsigned()
        };
        let mut bytes = self.store.get(place)?.map_or(0, |row| size(place, &row));
        let prefix = [place, &[0][..]].concat();
        let mut from = Vec::new();
        while bytes < enough {
            let rows = self.store.scan(&prefix, &from, READ_ROWS)?;
            bytes += rows.iter().map(|(key, row)| size(key, row)).sum::<u64>();
            let Some((last, _)) = rows.get(READ_ROWS - 1) else { break };
            from = [last, &[0][..]].concat();
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::budget::ledger::{Ledger, Purpose};
    use crate::table::RowValue;

    #[test]
    fn encodings_stay() {
        let mut test = WireFormatTest::load("budget", "budget");
        let placed = ((RowPlace::of(b"\x04c@d\0k"), Purpose::Messages), 7);
        let charges = Charges::from([placed, ((RowPlace::default(), Purpose::Rooms), 9)]);
        let mut ledger = Ledger::default();
        ledger.add(charges.clone(), 30);
        let settlement = Settlement { payer: "a@b".into(), charges, wants_recount: true };
        test.check_encoding("settlement", &postcard::to_stdvec(&settlement).expect("plain data"));
        test.check_encoding("key of a ledger", &LEDGERS.stored_key("a@b", &()));
        test.check_encoding("ledger", &ledger.to_row());
        test.check_encoding("key of sums", &SUMS.stored_key("a@b", &()));
        test.check_encoding("sums", &ledger.usage(5).to_row());
        test.finish();
    }
}
