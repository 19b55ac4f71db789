//! With a database, the log is the spool of the mailboxes: it takes the messages that the database
//! does not take at once. `upkeep` moves them into rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use tokio::time::timeout;

use super::format::OFFLINE;
use super::{Mailboxes, READ_MAX, all_pages};
use crate::change::{ChangeError, DurableChange};
use crate::database::{Database, INSERT_TIME_MAX};
use crate::engine::StoreError;
use crate::log::record::OwnedRecord;

impl Mailboxes {
    pub(super) fn is_database_away(&self) -> bool {
        self.durable.used_database().is_some_and(|database| database.is_away())
    }

    pub(super) fn spooled_bytes(&self) -> u64 {
        self.durable.used_database().map_or(0, |database| database.spooled_offline_bytes())
    }

    /// Stores messages as `rows`, or else as `records`. If the spool is full, they wait for the
    /// database as any change does.
    pub(super) async fn put_or_spool(
        &self,
        database: &Database,
        rows: Vec<DurableChange>,
        records: Vec<OwnedRecord>,
    ) -> Result<(), ChangeError> {
        let bytes = records.iter().map(OwnedRecord::encoded_bytes).sum::<usize>() as u64;
        if !database.fits_into_spool(bytes) {
            return self.durable.change(rows).await.map(drop);
        }
        if !database.is_away() {
            match timeout(INSERT_TIME_MAX, self.durable.change(rows)).await {
                // the rows may still be written, under the same keys
                Err(_) | Ok(Err(ChangeError::Store(_))) => {}
                Ok(result) => return result.map(drop),
            }
        }
        self.append(records).await?;
        database.note_spooled_offline(bytes);
        Ok(())
    }

    /// Removes rows that exist only if a write has succeeded unnoticed as the outage began. Their
    /// messages were spooled, so the limit of the spool bounds these tasks.
    pub(super) fn remove_when_back(&self, rows: Vec<DurableChange>) {
        let durable = Arc::clone(&self.durable);
        spawn(async move {
            durable.wait_for_database().await;
            if let Err(error) = durable.change(rows).await {
                warn!(%error, "cannot remove delivered messages from the offline store");
            }
        });
    }

    /// All messages that this node has for an account, by their keys, for its quota. `None` stands
    /// for a long one that is only in a database that is away.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn contents(&self, account: &str) -> Result<BTreeMap<Vec<u8>, Option<Bytes>>, StoreError> {
        let mut all = BTreeMap::new();
        let entries = match all_pages(|from| self.page(account, from, READ_MAX)) {
            Ok(entries) => entries,
            Err(error) => {
                let prefix = OFFLINE.stored_key(account, &[]);
                let keys = self.durable.used_database().and_then(|it| it.keys_in_copy(&prefix));
                for (key, is_loaded) in keys.ok_or(error)? {
                    if !is_loaded {
                        all.insert(key, None);
                    } else if let Some(message) =
                        self.durable.loaded(account)?.get(&OFFLINE, &key)?
                    {
                        all.insert(key, Some(message));
                    }
                }
                all_pages(|from| self.logged_page(account, from, READ_MAX))?
            }
        };
        all.extend(entries.into_iter().map(|(key, message)| (key, Some(message))));
        Ok(all)
    }
}
