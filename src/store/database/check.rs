//! Tries the connection, the schema, the rights and a write, for `jabiru check`. It changes nothing.

use std::sync::Arc;

use super::client::Client;
use super::config::Config;
use super::migrations::{self, ADDITION, SHARDED_TABLES, VERSION};
use super::sql::{DatabaseError, Parameter, Statement, single_int};

/// Finds the lowest of the server's limits for the connections of this user.
const CONNECTIONS_MAX: &str = "SELECT least(current_setting('max_connections')::bigint, \
    (SELECT nullif(rolconnlimit, -1) FROM pg_roles WHERE rolname = current_user), \
    (SELECT nullif(datconnlimit, -1) FROM pg_database WHERE datname = current_database()))";

const MISSING_VIEWS: &str = "SELECT name \
    FROM (VALUES ('accounts'), ('contacts'), ('messages'), ('rooms')) AS views (name) \
    WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = to_regclass('{s}.' || name) AND relkind = 'v')";

/// What a check has found in a database that can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedDatabase {
    /// The server, its version and that of the schema.
    pub description: String,
    /// Settings with which confirmed changes can be lost, or nodes can be locked out.
    pub warnings: Vec<String>,
}

/// Checks the database of `config`.
///
/// # Errors
/// What keeps a node from using it.
pub async fn check(config: &Config) -> Result<CheckedDatabase, DatabaseError> {
    let client = Client::new(config)?;
    let found = client.find_primary().await?;
    let schema = &config.schema;
    let version = migrations::version(&client, schema).await?.unwrap_or(0);
    let addition = if version > 0 { migrations::addition(&client).await? } else { 0 };
    let is_current = version == VERSION && addition >= ADDITION;
    check_rights(&client, schema, version, is_current).await?;
    if version > 0 {
        client.try_write(found).await.map_err(|error| client.named(error))?;
        if let Some(refusal) = client.refusals.latest() {
            return Err(DatabaseError::Unusable(refusal));
        }
    }
    let setting = async |name: &str| {
        let name = Parameter::Text(name.into());
        let rows =
            client.query(Statement::new("upkeep", "SELECT current_setting($1, true)", [name]));
        rows.await.map(|mut rows| rows.first_mut().map(|row| row.text()).unwrap_or_default())
    };
    let mut warnings = Vec::new();
    if version > 0 {
        for (rival, _) in client.find_rivals().await {
            warnings.push(format!("{rival} accepts writes too: stop it, or make it a standby"));
        }
        for mut view in client.query(Statement::new("upkeep", MISSING_VIEWS, [])).await? {
            warnings.push(format!("the view {schema}.{} is missing or replaced", view.text()));
        }
    }
    for name in ["fsync", "synchronous_commit"] {
        if setting(name).await? == "off" {
            warnings
                .push(format!("{name} is off: a crash of the database loses confirmed changes"));
        }
    }
    // other engines have no such limits
    let connections = client.query(Statement::new("upkeep", CONNECTIONS_MAX, [])).await;
    let (allowed, wanted) = (connections.map_or(i64::MAX, single_int), config.connections_max + 1);
    if usize::try_from(allowed).is_ok_and(|allowed| allowed < wanted) {
        warnings.push(format!(
            "the server allows {allowed} connections, and each node takes up to {wanted}: a node \
             that gets none cannot use the database; lower connections_max"
        ));
    }
    let standbys = Statement::new("upkeep", "SELECT count(*) FROM pg_stat_replication", []);
    // other engines have no such view
    let has_standby = client.query(standbys).await.ok().map(|rows| single_int(rows) > 0);
    let is_synchronous = !setting("synchronous_standby_names").await?.is_empty()
        && setting("synchronous_commit").await? != "local";
    if has_standby == Some(true) && !is_synchronous {
        warnings.push("no standby is synchronous: a failover loses confirmed changes".into());
    }
    if is_synchronous && has_standby == Some(false) {
        warnings.push("no standby is connected, and commits wait for a synchronous one".into());
    }
    let state = match version {
        0 => "is created at the first start".into(),
        VERSION if is_current => format!("has version {VERSION} with addition {addition}"),
        VERSION => format!("has version {VERSION}, and gets addition {ADDITION} at the next start"),
        older => format!("is upgraded from version {older} to {VERSION} at the next start"),
    };
    let citus = if migrations::has_citus(&client).await? { " with Citus" } else { "" };
    let (server, release) = (client.server_name(), setting("server_version").await?);
    let description =
        format!("{server} runs PostgreSQL {release}{citus}; the schema {schema} {state}");
    Ok(CheckedDatabase { description, warnings })
}

async fn check_rights(
    client: &Arc<Client>,
    schema: &str,
    version: i64,
    is_current: bool,
) -> Result<(), DatabaseError> {
    let mut needed = Vec::new();
    if !migrations::has_schema(client, schema).await? {
        let test = "has_database_privilege(current_database(), 'CREATE')".to_owned();
        needed.push((test, "CREATE on the database".to_owned()));
    } else {
        for right in ["USAGE"].into_iter().chain((!is_current).then_some("CREATE")) {
            let test = format!("has_schema_privilege('{schema}', '{right}')");
            needed.push((test, format!("{right} on the schema {schema}")));
        }
    }
    if version > 0 && !is_current {
        let test = "pg_has_role((SELECT relowner FROM pg_class \
                    WHERE oid = '{s}.owners'::regclass), 'USAGE')";
        needed.push((
            test.into(),
            format!("to alter the tables of {schema}: only their owner has it"),
        ));
    }
    for table in SHARDED_TABLES.into_iter().chain(["state"]).filter(|_| version > 0) {
        for right in ["SELECT", "INSERT", "UPDATE", "DELETE"] {
            let test = format!("has_table_privilege('{{s}}.{table}', '{right}')");
            needed.push((test, format!("{right} on {schema}.{table}")));
        }
    }
    for (test, right) in needed {
        let statement = Statement::new("upkeep", format!("SELECT count(*) WHERE {test}"), []);
        if single_int(client.query(statement).await?) == 0 {
            return Err(DatabaseError::Unusable(format!("the user lacks the right {right}")));
        }
    }
    Ok(())
}
