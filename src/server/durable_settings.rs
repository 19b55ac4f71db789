//! Settings for the durable tables, which are replicated to the disk of every node, and the
//! registration of all declared tables.

use std::sync::Arc;

use jabiru_store::events::DurableSettings;
use jabiru_store::node_registry::NODES;
use jabiru_store::schema::{
    Arrivals, BackupPolicy, Place, SchemaError, TableRegistry, TableSchema,
};
use jabiru_store::table::{GlobalTable, OwnerTable};

use crate::config::Config;

/// Builds the settings for the durable tables from the `[cluster]` section.
pub(super) fn durable_settings(config: &Config) -> Result<DurableSettings, SchemaError> {
    let tombstones_kept = config.cluster.tombstones_kept.get();
    // Connected nodes regularly compare their rows and record that these are equal. The interval of
    // these comparisons must be much shorter than `tombstones_kept`, after which a node counts as
    // having been away for too long.
    let comparison_interval =
        DurableSettings::default().comparison_interval.min(tombstones_kept / 8);
    Ok(DurableSettings { tombstones_kept, comparison_interval, tables: Arc::new(registry()?) })
}

fn registry() -> Result<TableRegistry, SchemaError> {
    let mut tables = [
        vec![NODES.schema()],
        jabiru_session_manager::tables(),
        jabiru_features::tables(),
        jabiru_admin::tables(),
    ]
    .concat();
    let mut undeclared = undeclared_tables().to_vec();
    undeclared.retain(|table| tables.iter().all(|declared| declared.id != table.id));
    tables.extend(undeclared);
    TableRegistry::new(tables)
}

/// The policies of the tables whose modules do not declare them.
fn undeclared_tables() -> [TableSchema; 3] {
    let backup = BackupPolicy::RestoredAfterLoss("archive entries");
    let messages = OwnerTable::<str, ()>::of_accounts(23, "archived messages")
        .stored_at(Place::shared(12, b""));
    [
        OwnerTable::<(), ()>::of_accounts(12, "archive preferences").with_backup(backup).schema(),
        messages.with_backup(backup).announcing(Arrivals::Rows).schema(),
        GlobalTable::<str, ()>::global(42, "archive quota")
            .stored_at(Place::settings("archive quota"))
            .schema(),
    ]
}
