//! A payer's home node, which adds the charges of all nodes to its ledger, and recounts it.

use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::services::{Codec, Service};
use jabiru_util::warn;
use jabiru_xmpp::jid::Jid;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::charge_ledger::{Charges, LEDGERS, Ledger, PAGES, SUMS, Usage};
use super::counting::HoldingsOf;
use crate::DurableTables;
use crate::change::ChangeError;
use crate::engine::StoreError;
use crate::row::layout::{KeySpace, row_key};

/// The deadline is longer than a change waits for a database by default.
const SETTLE: Service<Settlement, Result<Usage, ChangeError>> =
    Service::new(215, "charges to a budget", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(40));

/// What the settlements on one node share.
struct Settlements {
    holdings_of: HoldingsOf,
    /// A new ledger takes over the holdings from before this time. The charges for later rows are
    /// still in memory, or are those of other payers.
    started_millis: u64,
    /// Has one permit, because a recount has all pages of its ledger in memory.
    large_recounts: Semaphore,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Settlement {
    pub(super) payer: String,
    pub(super) charges: Charges,
    pub(super) wants_recount: bool,
}

impl DurableTables {
    pub(super) fn serve_settlements(self: &Arc<Self>, holdings_of: HoldingsOf) {
        let shared = Arc::new(Settlements {
            holdings_of,
            started_millis: self.cluster_time_millis(),
            large_recounts: Semaphore::new(1),
        });
        self.cluster.serve_in_queue(
            SETTLE,
            (self, &Arc::default()),
            |settlement| &settlement.payer,
            move |durable, settlement| {
                let shared = Arc::clone(&shared);
                async move { durable.settle_here(&shared, settlement).await }
            },
        );
    }

    pub(super) async fn settle(&self, settlement: &Settlement) -> Result<Usage, ChangeError> {
        let answer = self.cluster.call_home(SETTLE, &settlement.payer, settlement).await;
        answer.map_err(|error| ChangeError::Store(error.to_string()))?
    }

    async fn settle_here(
        self: &Arc<Self>,
        shared: &Settlements,
        settlement: Settlement,
    ) -> Result<Usage, ChangeError> {
        let Settlement { payer, charges, wants_recount } = settlement;
        self.load_row(&LEDGERS.stored_key(&payer, &())).await?;
        let rows = self.load(&payer).await?;
        let before = rows.get(&SUMS, &())?.unwrap_or_default();
        let is_account = self.value_at(&row_key(KeySpace::ACCOUNTS, payer.as_bytes()))?.is_some();
        let budget = Jid::parse(&payer).ok().and_then(|address| self.budget_of(&address));
        let millis = self.cluster_time_millis();
        let now = millis / 1_000;
        let kept = self.keyed_tombstones_kept().as_secs();
        let stored = rows.get(&LEDGERS, &())?;
        let is_new = stored.is_none();
        let is_due = before.recount_at.is_some_and(|at| at <= now);
        let needs_write = !is_new && !charges.is_empty() || is_due;

        let mut ledger = stored.unwrap_or_default();
        ledger.add(charges, now, kept);
        if is_new && budget.is_some() {
            for holding in (shared.holdings_of)(&rows)? {
                ledger.add(self.charges_for(holding, shared.started_millis).await?, now, kept);
            }
        }
        let mut former_pages = Vec::new();
        if wants_recount || ledger.is_recount_due(now, budget.unwrap_or(0)) {
            ledger.note_recount(now);
            match self.recount(shared, &payer, ledger.clone(), now).await {
                Ok(recounted) => (ledger, former_pages) = recounted,
                Err(error) => warn!(%error, account = payer, "cannot recount a storage budget"),
            }
        }
        let mut usage = ledger.usage(millis.max(before.version + 1));
        if !needs_write && usage.bytes == before.bytes {
            return Ok(before);
        }
        if !is_account || !ledger.ends_with(&payer) {
            usage.recount_at = Some(ledger.idle_recount_at(now, kept));
        }
        self.store_ledger(&payer, ledger, &usage, former_pages).await?;
        Ok(usage)
    }

    /// Returns the ledger with all its entries, and the keys of the payer's stored pages.
    async fn recount(
        &self,
        shared: &Settlements,
        payer: &str,
        mut ledger: Ledger,
        now: u64,
    ) -> Result<(Ledger, Vec<Vec<u8>>), StoreError> {
        let _permit = shared.large_recounts.acquire_many(u32::from(ledger.has_pages())).await;
        if ledger.has_pages() {
            self.load_whole(payer).await?;
        }
        let payer = payer.to_owned();
        let merged = self.on_blocking_thread(move |durable| {
            let pages = durable.loaded(&payer)?.all(&PAGES)?;
            let keys = Vec::from_iter(pages.iter().map(|(key, _)| key.clone()));
            ledger.merge_pages(pages, now);
            Ok((ledger.settled_places(now), ledger, keys))
        });
        let (places, mut ledger, keys) = merged.await?;
        ledger.recount(self.sizes(places).await?, now);
        Ok((ledger, keys))
    }

    /// New pages have new keys, so the stored ledger is whole wherever this fails.
    async fn store_ledger(
        self: &Arc<Self>,
        payer: &str,
        mut ledger: Ledger,
        usage: &Usage,
        mut former_pages: Vec<Vec<u8>>,
    ) -> Result<(), ChangeError> {
        for (key, page) in ledger.split_off_pages() {
            self.change([PAGES.put(payer, &key, &page)]).await?;
        }
        let changes = if usage.bytes == Usage::default().bytes {
            [SUMS.remove(payer, &()), LEDGERS.remove(payer, &())]
        } else {
            [SUMS.put(payer, &(), usage), LEDGERS.put(payer, &(), &ledger)]
        };
        self.change(changes).await?;
        former_pages.retain(|key| !ledger.has_page(key));
        for key in former_pages {
            if let Err(error) = self.change([PAGES.remove(payer, &key)]).await {
                warn!(%error, account = payer, "old rows of a budget stay until its next recount");
                break;
            }
        }
        // two other disks may have confirmed it, and the next settlement reads this one
        self.flush().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::budget::charge_ledger::{Purpose, RowPlace};
    use crate::table::RowValue;

    #[test]
    fn encodings_stay() {
        let mut test = WireFormatTest::load("budget", "budget");
        let placed = ((RowPlace::of(b"\x04c@d\0k"), Purpose::Messages), 7);
        let charges = Charges::from([placed, ((RowPlace::default(), Purpose::Rooms), 9)]);
        let mut ledger = Ledger::default();
        ledger.add(charges.clone(), 30, 10);
        let settlement = Settlement { payer: "a@b".into(), charges, wants_recount: true };
        test.check_encoding("settlement", &postcard::to_vec(&settlement).expect("plain data"));
        test.check_encoding("key of a ledger", &LEDGERS.stored_key("a@b", &()));
        test.check_encoding("ledger", &ledger.to_row());
        test.check_encoding("key of sums", &SUMS.stored_key("a@b", &()));
        test.check_encoding("sums", &ledger.usage(5).to_row());
        test.check_encoding("key of a page", &PAGES.stored_key("a@b", &1_u64.to_be_bytes()));
        test.finish();
    }
}
