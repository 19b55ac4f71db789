//! Finds out what is behind a connection: which server, and whether its schema is complete. An
//! inspection waits neither for a standby nor long for a lock.

use std::collections::BTreeMap;

use jabiru_util::compact::CompactCollect;

use super::lineage::Timeline;
use super::pool::Lease;
use super::sql::{DatabaseError, Parameter, Row, Statement};

/// Begins a script. The time is below `deadlock_timeout`, so the script gives way to a restore.
pub(super) const SHORT_LOCKS: &str = "SET LOCAL lock_timeout = '500ms'";

/// The number of tables in the schema.
const TABLES: i64 = 5;

/// Reads only the catalog. A tag has 29 characters.
const CATALOG: &str = "\
    WITH named AS (SELECT oid, relname::text, relkind FROM pg_class \
        WHERE relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $1) \
        AND relname IN ('items', 'migrations', 'owners', 'records', 'state', \
                        'accounts', 'contacts', 'messages', 'rooms', 'records_by_age')), \
    tables AS (SELECT oid, (SELECT indexrelid FROM pg_index \
                            WHERE indrelid = named.oid AND indisprimary) AS key \
        FROM named WHERE relname IN ('items', 'migrations', 'owners', 'records', 'state')), \
    running AS (SELECT left(query, 29) AS tag, wait_event, wait_event_type, \
            query_start < now() - interval '3s' AS is_late \
        FROM {activity} WHERE state = 'active' AND query LIKE '/* jabiru %') \
    SELECT (SELECT count(*) FROM pg_extension WHERE extname = 'citus'), \
        current_setting('transaction_read_only'), current_setting('server_encoding'), \
        (SELECT count(*) FROM named JOIN pg_attribute ON attrelid = named.oid \
         WHERE relname = 'items' AND attname = 'tail_hash'), \
        (SELECT min(relname) FROM named WHERE relname <> 'migrations' OR EXISTS \
            (SELECT FROM pg_attribute WHERE attrelid = named.oid AND attnum > 0 \
             AND (attname <> 'version' OR atttypid <> 'bigint'::regtype))), \
        (SELECT count(key) FROM tables), \
        (SELECT array_agg(key::regclass ORDER BY oid)::text FROM tables), \
        (SELECT array_agg(oid ORDER BY oid)::text FROM tables), \
        (SELECT count(*) FROM named WHERE relname = 'records_by_age'), \
        extract(epoch FROM pg_postmaster_start_time())::text, \
        current_setting('track_activities'), \
        (SELECT string_agg(tag, '') FROM running), \
        (SELECT count(*) FROM running WHERE is_late AND wait_event = 'SyncRep'), \
        (SELECT count(*) FROM running WHERE is_late AND wait_event_type = 'Lock'), \
        current_setting('client_min_messages')";

/// Stands in for the list of statements on a server that refuses it.
const NO_ACTIVITY: &str = "(VALUES ('', '', '', '', now())) \
    AS hidden (query, state, wait_event, wait_event_type, query_start)";

/// Every user sees the name and the database of each connection.
const RESTORES: &str = "SELECT pid::text FROM pg_stat_get_activity(NULL) \
    WHERE application_name = 'pg_restore' \
    AND datid = (SELECT oid FROM pg_database WHERE datname = current_database())";

/// What an inspection has found on a server that accepts writes.
#[derive(Debug, Clone)]
pub(super) struct Inspection {
    /// When the server has started.
    started: String,
    pub(super) timeline: Timeline,
    pub(super) has_citus: bool,
    /// The object ids of the tables, which a restore changes.
    pub(super) tables: String,
    /// The names of their primary keys, as an array. A restore makes these after the rows.
    pub(super) keys: String,
    /// Whether the index exists that a restore makes last.
    pub(super) has_last_index: bool,
    /// Whether that index is missing while `pg_restore` is connected to the database.
    pub(super) is_being_restored: bool,
    /// The rows of the table `state`; none if the schema has not been created.
    pub(super) state: BTreeMap<String, String>,
    /// The tags of the statements in progress, if the server tells.
    pub(super) running: Option<String>,
    /// Whether the user may not list them. It is not asked again, since the server logs each refusal.
    hides_activity: bool,
    /// Whether a commit of some node has been waiting for a standby for seconds.
    pub(super) waits_for_standby: bool,
    /// The same for a statement and a lock.
    pub(super) waits_for_lock: bool,
}

/// The error for a schema that lacks `what`.
pub(super) fn incomplete(what: &str) -> DatabaseError {
    DatabaseError::Away(format!("its schema lacks {what}, as during a restore"))
}

/// Takes a missing schema, table, key or column for an outage.
pub(super) fn explained(error: DatabaseError) -> DatabaseError {
    match error {
        DatabaseError::Refused { code, .. } if code == "42P01" || code == "3F000" => {
            incomplete("tables or keys")
        }
        // an older dump was restored between two probes
        DatabaseError::Refused { code, .. } if code == "42703" => incomplete("columns"),
        error => error,
    }
}

fn catalog(schema: &str, hides_activity: bool) -> Statement {
    let activity = if hides_activity { NO_ACTIVITY } else { "pg_stat_get_activity(NULL)" };
    let text = CATALOG.replace("{activity}", activity);
    Statement::new("upkeep", text, [Parameter::Text(schema.into())])
}

/// A value that not all hosted servers give; empty for those.
async fn optional(lease: &mut Lease, text: &str) -> Result<String, DatabaseError> {
    match lease.run(&Statement::new("upkeep", text, []), None).await {
        Ok(mut rows) => Ok(rows.first_mut().map(Row::text).unwrap_or_default()),
        Err(DatabaseError::Refused { .. }) => Ok(String::new()),
        Err(error) => Err(error),
    }
}

async fn read_timeline(lease: &mut Lease) -> Result<Timeline, DatabaseError> {
    let system = optional(lease, "SELECT system_identifier::text FROM pg_control_system()").await?;
    // the control file has a new timeline only after the next checkpoint
    let number = optional(lease, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)").await?;
    let number = u32::from_str_radix(&number, 16).unwrap_or(0);
    Ok(Timeline { system: system.parse().unwrap_or(0), accepted: 0, number })
}

impl Inspection {
    /// Inspects the server of `lease`. `earlier` saves statements if it is of the same server.
    pub(super) async fn of(
        lease: &mut Lease,
        schema: &str,
        earlier: Option<&Self>,
    ) -> Result<Self, DatabaseError> {
        let mut hides_activity = earlier.is_some_and(|earlier| earlier.hides_activity);
        let mut rows = lease.run(&catalog(schema, hides_activity), None).await;
        if matches!(&rows, Err(DatabaseError::Refused { code, .. }) if code == "42501") {
            hides_activity = true;
            rows = lease.run(&catalog(schema, hides_activity), None).await;
        }
        let mut row = rows?.pop().unwrap_or_default();
        let has_citus = row.int() > 0;
        if row.text() != "off" {
            return Err(DatabaseError::Away("it is a standby, or accepts no writes".into()));
        }
        let encoding = row.text();
        if encoding != "UTF8" {
            return Err(DatabaseError::Unusable(format!(
                "the database has the encoding {encoding}: create it with UTF8"
            )));
        }
        let is_created = row.int() > 0;
        let taken = row.text();
        if !is_created && !taken.is_empty() {
            return Err(DatabaseError::Unusable(format!(
                "{schema}.{taken} belongs to another program: name another `schema`"
            )));
        }
        if row.int() < TABLES && is_created {
            return Err(incomplete("tables or keys"));
        }
        let mut found = Self {
            keys: row.text(),
            tables: row.text(),
            has_last_index: row.int() > 0,
            is_being_restored: false,
            started: row.text(),
            running: (row.text() == "on" && !hides_activity).then_some(row.text()),
            hides_activity,
            has_citus,
            waits_for_standby: row.int() > 0,
            waits_for_lock: row.int() > 0,
            timeline: Timeline::default(),
            state: BTreeMap::new(),
        };
        if row.text() == "error" {
            // only a warning says that a commit's wait for the standbys was cancelled
            lease.run(&Statement::script("SET client_min_messages = warning"), None).await?;
        }
        found.timeline = match earlier.filter(|earlier| earlier.started == found.started) {
            Some(earlier) => earlier.timeline,
            None => read_timeline(lease).await?,
        };
        if !found.has_last_index && !hides_activity {
            found.is_being_restored = !optional(lease, RESTORES).await?.is_empty();
        }
        if is_created {
            let state = format!("{SHORT_LOCKS}; SELECT name, value FROM {{s}}.state");
            let rows = lease.run(&Statement::script(state), None).await.map_err(explained)?;
            found.state = rows.into_iter().map(|mut row| (row.text(), row.text())).collect_map();
            let phase = found.value("phase");
            if phase.is_empty() || found.value("id").is_empty() && phase != "unused" {
                return Err(incomplete("its id or its phase"));
            }
        }
        found.timeline.accepted = found.value("accepted").parse().unwrap_or(0);
        *lease.fingerprint() = found.fingerprint();
        Ok(found)
    }

    /// A value of the table `state`; empty if there is none.
    pub(super) fn value(&self, name: &str) -> &str {
        self.state.get(name).map_or("", String::as_str)
    }

    /// Differs after a restart, a failover and a restore.
    pub(super) fn fingerprint(&self) -> String {
        [&self.started, &self.tables, self.value("id")].join(" ")
    }

    /// Refuses a database that cannot take the place of `used`.
    pub(super) fn check_successor_of(&self, used: &Self) -> Result<(), DatabaseError> {
        let progress =
            |one: &Self| ["moving", "database"].iter().position(|it| *it == one.value("phase"));
        let text = if self.state.is_empty() {
            return Err(incomplete("tables or keys"));
        } else if self.tables != used.tables && used.has_last_index && !self.has_last_index {
            return Err(incomplete("indexes"));
        } else if self.value("id") != used.value("id") {
            "it has another database than the one that this node has started with"
        } else if progress(self) < progress(used) {
            "it has a state from before the data was moved into it"
        } else {
            return Ok(());
        };
        Err(DatabaseError::Away(text.into()))
    }
}
