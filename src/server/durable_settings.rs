//! Settings for the durable tables, which are replicated to the disk of every node. The settings
//! also say which tables have their rows merged field by field after a network split.

use std::sync::Arc;

use jabiru_features::muc;
use jabiru_session_manager::accounts;
use jabiru_store::events::DurableSettings;
use jabiru_store::fields::FieldCodec;
use jabiru_store::node_registry::NODES;
use jabiru_store::schema::{SchemaError, TableRegistry};

use crate::config::Config;

/// One codec for each table that is merged field by field after a network split. A codec splits a
/// row into its fields and joins them again.
const FIELD_CODECS: &[FieldCodec] = &[accounts::FIELDS, muc::fields::FIELDS];

/// Builds the settings for the durable tables from the `[cluster]` section and [`FIELD_CODECS`].
pub(super) fn durable_settings(config: &Config) -> Result<DurableSettings, SchemaError> {
    let tombstones_kept = config.cluster.tombstones_kept.get();
    // Connected nodes regularly compare their rows and record that these are equal. The interval of
    // these comparisons must be much shorter than `tombstones_kept`, after which a node counts as
    // having been away for too long.
    let comparison_interval =
        DurableSettings::default().comparison_interval.min(tombstones_kept / 8);
    let tables = [
        vec![NODES.schema()],
        jabiru_session_manager::tables(),
        jabiru_features::tables(),
        jabiru_admin::tables(),
    ];
    let tables = Arc::new(TableRegistry::new(tables.concat())?);
    Ok(DurableSettings { tombstones_kept, comparison_interval, field_codecs: FIELD_CODECS, tables })
}
