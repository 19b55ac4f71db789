//! Settings for the durable tables, which are replicated to the disk of every node, and the
//! registration of all declared tables.

use std::sync::Arc;

use jabiru_features::muc;
use jabiru_store::events::DurableSettings;
use jabiru_store::node_registry::NODES;
use jabiru_store::schema::{
    Arrivals, BackupPolicy, Place, SchemaError, TableRegistry, TableSchema, key_names_account,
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
    for table in undeclared_tables() {
        match tables.iter_mut().find(|declared| declared.id == table.id) {
            Some(declared) => declared.account_entries = table.account_entries,
            None => tables.push(table),
        }
    }
    TableRegistry::new(tables)
}

/// The policies of the tables whose modules do not declare them.
fn undeclared_tables() -> Vec<TableSchema> {
    let owned = |id, name, space, prefix| {
        OwnerTable::<str, ()>::of_accounts(id, name).stored_at(Place::shared(space, prefix))
    };
    let global =
        |id, name| GlobalTable::<str, ()>::global(id, name).stored_at(Place::settings(name));
    let loss = BackupPolicy::RestoredAfterLoss;
    vec![
        owned(7, "blocked addresses", 7, b"").with_backup(loss("blocked addresses")).schema(),
        owned(14, "push registrations", 14, b"").with_backup(loss("push registrations")).schema(),
        owned(20, "imported bans", 8, b"imported ban ")
            .with_backup(BackupPolicy::Excluded)
            .schema(),
        owned(22, "PEP subscribers", 11, b"s\0")
            .granting(|key, value, is_account| {
                let last = key.rsplit(|byte| *byte == 0).next().unwrap_or_default();
                key_names_account(last, value, is_account)
            })
            .schema(),
        OwnerTable::<(), ()>::of_accounts(12, "archive preferences")
            .with_backup(loss("archive entries"))
            .schema(),
        owned(23, "archived messages", 12, b"")
            .with_backup(loss("archive entries"))
            .announcing(Arrivals::Rows)
            .schema(),
        OwnerTable::<(), ()>::of_names(13, "rooms")
            .merged_by_fields(muc::fields::FIELDS.split, muc::fields::FIELDS.join)
            .with_account_entries(muc::restored_affiliations::AFFILIATIONS)
            .schema(),
        global(42, "archive quota").schema(),
    ]
}
