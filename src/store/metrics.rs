//! The metrics of the durable tables.

use jabiru_util::metrics::Metric;

/// Counts the rows that lookups and scans of tables return.
pub const ROWS_SEARCHED: Metric = Metric {
    name: "jabiru_rows_searched_total",
    description: "Rows that this node has read in searches across accounts, rooms or files.",
    reasons: &[],
};
