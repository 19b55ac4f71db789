//! Settings of the durable tables, which every node has on its disk, and which of them are merged
//! field by field after a network split.

use crate::config::Config;
use crate::features::muc;
use crate::session_manager::accounts;
use crate::store::events::DurableSettings;
use crate::store::fields::FieldCodec;

/// How rows are split into fields, for the tables that are merged field by field after a network
/// split.
const FIELD_CODECS: &[FieldCodec] = &[accounts::FIELDS, muc::fields::FIELDS];

/// The settings of the durable tables: those of the section `[cluster]`, and [`FIELD_CODECS`].
pub(super) fn durable_settings(config: &Config) -> DurableSettings {
    let defaults = DurableSettings::default();
    let tombstones_kept = config.cluster.tombstones_kept.get();
    // Connected nodes regularly compare their rows and record that these are equal. The interval of
    // these comparisons must be much shorter than `tombstones_kept`, after which a node counts as
    // having been away for too long.
    let comparison_interval = defaults.comparison_interval.min(tombstones_kept / 8);
    DurableSettings { tombstones_kept, comparison_interval, field_codecs: FIELD_CODECS, ..defaults }
}
