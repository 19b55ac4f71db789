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
    DurableSettings { field_codecs: FIELD_CODECS, ..config.cluster.durable_settings() }
}
