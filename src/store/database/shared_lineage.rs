//! Keeps the lineage of the database in the embedded store. So a node that restarts, is new, or still
//! reaches a former primary knows which server the cluster has moved to.

use std::sync::Arc;
use std::time::Duration;

use jabiru_util::debug;
use tokio::time::timeout;

use super::lineage::Lineage;
use super::{Database, MARK};
use crate::engine::{StoreError, StoreReader};
use crate::row::DurableRow;
use crate::schema::{BackupPolicy, Place};
use crate::table::GlobalTable;

/// The timelines that the cluster has used. The row is in the key space of [`MARK`], because nodes
/// of protocol 4 take any other for data that has not been moved.
pub const LINEAGE: GlobalTable<(), Lineage> = GlobalTable::global(170, "lineage of the database")
    .stored_at(Place { owner_prefix: "lineage", ..MARK.schema.place })
    .with_backup(BackupPolicy::Excluded);

/// Time between two looks at the row.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn read_lineage(store: &dyn StoreReader) -> Result<Lineage, StoreError> {
    let row = store.get(&LINEAGE.stored_key("", &()))?;
    let value = row.and_then(|row| DurableRow::decode(&row)?.value);
    value.map_or_else(|| Ok(Lineage::default()), |value| LINEAGE.decode(value))
}

impl Database {
    /// Takes over the stored lineage. Returns this node's if that is ahead.
    pub(super) fn learn_lineage(&self) -> Result<Option<Lineage>, StoreError> {
        let stored = read_lineage(&*self.embedded)?;
        self.client.change_lineage(|known| known.merge(&stored));
        let known = self.client.lineage.lock().clone();
        Ok((known != stored).then_some(known))
    }

    pub(super) async fn store_lineage(&self, known: &Lineage) {
        if let Some(durable) = self.durable.upgrade()
            && let Err(error) = durable.change_embedded(vec![LINEAGE.put(&(), known)]).await
        {
            debug!(%error, "cannot store the timeline of the database yet");
        }
    }

    pub(super) async fn share_lineage(self: Arc<Self>) {
        let mut outages = self.client.watch_outages();
        loop {
            let _ = timeout(INTERVAL, outages.changed()).await;
            // a store that cannot be read has its own alarm
            if let Ok(Some(known)) = self.learn_lineage()
                && self.is_in_use()
                && self.cluster.members().is_home_candidate()
            {
                self.store_lineage(&known).await;
            }
        }
    }
}
