//! Tries the connection, the schema and the rights, for `jabiru check`. It changes nothing.

use std::sync::Arc;

use super::client::Client;
use super::config::Config;
use super::migrations::{self, SHARDED_TABLES, VERSION};
use super::sql::{DatabaseError, Parameter, Statement, single_int};

/// What a check has found in a database that can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedDatabase {
    /// The server, its version and that of the schema.
    pub description: String,
    /// Settings with which confirmed changes can be lost.
    pub warnings: Vec<String>,
}

/// Checks the database of `config`.
///
/// # Errors
/// What keeps a node from using it.
pub async fn check(config: &Config) -> Result<CheckedDatabase, DatabaseError> {
    let client = Client::new(config)?;
    client.find_primary().await?;
    let schema = &config.schema;
    let version = migrations::version(&client, schema).await?.unwrap_or(0);
    check_rights(&client, schema, version).await?;
    let setting = async |name: &str| {
        let name = Parameter::Text(name.into());
        let rows =
            client.query(Statement::new("upkeep", "SELECT current_setting($1, true)", [name]));
        rows.await.map(|mut rows| rows.first_mut().map(|row| row.text()).unwrap_or_default())
    };
    check_encoding(&client).await?;
    let mut warnings = Vec::new();
    for name in ["fsync", "synchronous_commit"] {
        if setting(name).await? == "off" {
            warnings
                .push(format!("{name} is off: a crash of the database loses confirmed changes"));
        }
    }
    let standbys = Statement::new("upkeep", "SELECT count(*) FROM pg_stat_replication", []);
    // other engines have no such view
    let has_standby = client.query(standbys).await.map_or(0, single_int) > 0;
    let is_synchronous = !setting("synchronous_standby_names").await?.is_empty()
        && setting("synchronous_commit").await? != "local";
    if has_standby && !is_synchronous {
        warnings.push("no standby is synchronous: a failover loses confirmed changes".into());
    }
    let state = match version {
        0 => "is created at the first start".into(),
        VERSION => format!("has version {VERSION}"),
        older => format!("is upgraded from version {older} to {VERSION} at the next start"),
    };
    let citus = if migrations::has_citus(&client).await? { " with Citus" } else { "" };
    let (server, release) = (client.server_name(), setting("server_version").await?);
    let description =
        format!("{server} runs PostgreSQL {release}{citus}; the schema {schema} {state}");
    Ok(CheckedDatabase { description, warnings })
}

/// Refuses a database that cannot store all addresses and texts.
pub(super) async fn check_encoding(client: &Arc<Client>) -> Result<(), DatabaseError> {
    let statement = Statement::new("upkeep", "SELECT current_setting('server_encoding')", []);
    match client.query(statement).await?.first_mut().map(|row| row.text()) {
        Some(encoding) if encoding != "UTF8" => Err(DatabaseError::Unusable(format!(
            "the database has the encoding {encoding}: create it with UTF8"
        ))),
        _ => Ok(()),
    }
}

async fn check_rights(
    client: &Arc<Client>,
    schema: &str,
    version: i64,
) -> Result<(), DatabaseError> {
    let mut needed = Vec::new();
    if !migrations::has_schema(client, schema).await? {
        let test = "has_database_privilege(current_database(), 'CREATE')".to_owned();
        needed.push((test, "CREATE on the database".to_owned()));
    } else if version < VERSION {
        let test = format!("has_schema_privilege('{schema}', 'CREATE')");
        needed.push((test, format!("CREATE on the schema {schema}")));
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
