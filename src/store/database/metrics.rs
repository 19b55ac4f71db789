//! The metrics of the database, its cache and the spool.

use jabiru_util::metrics::Metric;

const fn metric(name: &'static str, description: &'static str) -> Metric {
    Metric { name, description, reasons: &[] }
}

pub(super) const STATEMENTS: Metric = Metric {
    name: "jabiru_database_statements_total",
    description: "Statements that this node has sent to the database, by their reason.",
    reasons: &["load", "change", "archive-read", "archive-write", "scan", "versions", "upkeep"],
};

pub(super) const ERRORS: Metric =
    metric("jabiru_database_errors_total", "Statements that have failed, repeated ones included.");

pub(super) const CONFLICTS: Metric = metric(
    "jabiru_database_conflicts_total",
    "Changes that were repeated because their owner had another version in the database.",
);

pub(super) const BLOCKING_LOADS: Metric = metric(
    "jabiru_database_blocking_loads_total",
    "Loads for which a thread has waited, for example those of large values.",
);

pub(super) const AWAY: Metric =
    metric("jabiru_database_away", "1 if this node cannot use its database at present, else 0.");

pub(super) const REFUSING: Metric = metric(
    "jabiru_database_refusing",
    "1 if the database answers, but has refused this node's last statement of some kind, else 0.",
);

pub(super) const ABANDONED: Metric = metric(
    "jabiru_database_abandoned_total",
    "Statements that this node has stopped waiting for. Each keeps its connection until it ends.",
);

pub(super) const OTHER_PRIMARIES: Metric = metric(
    "jabiru_database_other_primaries",
    "Servers of the URL that accept writes besides the one in use.",
);

pub(super) const CACHE_BYTES: Metric =
    metric("jabiru_database_cache_bytes", "Memory that this node's copies of rows take.");

pub(super) const SPOOL_BYTES: Metric = metric(
    "jabiru_database_spool_bytes",
    "Archived messages that this node has spooled and that are not in the database yet.",
);

pub(super) const SPOOL_BYTES_MAX: Metric =
    metric("jabiru_database_spool_bytes_max", "The limit of the spool; 0 without a database.");

/// All metrics of this module.
pub const ALL: &[Metric] = &[
    STATEMENTS,
    ERRORS,
    CONFLICTS,
    BLOCKING_LOADS,
    AWAY,
    REFUSING,
    ABANDONED,
    OTHER_PRIMARIES,
    CACHE_BYTES,
    SPOOL_BYTES,
    SPOOL_BYTES_MAX,
];
