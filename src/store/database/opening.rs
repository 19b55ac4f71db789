//! The wait of a starting node for its database.

use std::sync::Arc;

use jabiru_util::warn;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::client::Client;
use super::config::Config;
use super::inspection::Inspection;
use super::phase::{StoredPhase, check_belonging, read_mark};
use super::shared_lineage::read_lineage;
use super::sql::DatabaseError;
use super::{CONNECT_PAUSES, OpenDatabase, metrics};
use crate::engine::Store;

/// The SQLSTATEs of a database that is missing, takes no connections, or lacks its grants.
const RESTORE_CODES: [&str; 3] = ["3D000", "55000", "42501"];

const MISSING_ADVICE: &str = "as during a restore; if none is under way, correct [database], or \
                              stop all nodes and empty their data directories to begin anew";

/// A database that a starting node has not reached yet.
pub struct OpeningDatabase {
    client: Arc<Client>,
    config: Config,
    obstacle: Mutex<Option<String>>,
}

impl std::fmt::Debug for OpeningDatabase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpeningDatabase").finish_non_exhaustive()
    }
}

impl OpeningDatabase {
    /// Connects to no server yet.
    ///
    /// # Errors
    /// What is wrong with the configuration.
    pub fn new(config: &Config) -> Result<Self, DatabaseError> {
        Ok(Self {
            client: Client::new(config)?,
            config: config.clone(),
            obstacle: Mutex::default(),
        })
    }

    /// Connects to the database and migrates its schema. Waits for as long as it is away. `store`
    /// is the node's embedded store. `ask_seeds` tells whether running nodes use a database.
    ///
    /// # Errors
    /// What an operator has to correct, such as a wrong password or a newer schema.
    pub async fn open<F: Future<Output = bool>>(
        &self,
        store: &dyn Store,
        ask_seeds: impl Fn() -> F,
    ) -> Result<OpenDatabase, DatabaseError> {
        *self.client.lineage.lock() = read_lineage(store)?;
        let mut pauses = CONNECT_PAUSES;
        let mut has_existed = read_mark(store)?.is_some_and(|mark| mark.is_in_use());
        loop {
            let found = self.client.find_primary().await;
            let lack = self.lack(&found);
            has_existed = has_existed || lack.is_some() && ask_seeds().await;
            let opened = match (lack.filter(|_| has_existed), found) {
                // a restore fails if this node creates the schema
                (Some(lack), _) => Err(DatabaseError::Away(format!("{lack}, {MISSING_ADVICE}"))),
                (None, Ok(found)) => self.try_open(store, found).await,
                (None, Err(error)) => Err(error),
            };
            metrics::AWAY.set(usize::from(opened.is_err()));
            *self.obstacle.lock() = opened.as_ref().err().map(ToString::to_string);
            match opened {
                Err(error) if error.is_temporary() => warn!(%error, "waiting for the database"),
                opened => return opened,
            }
            sleep(pauses.next_pause()).await;
        }
    }

    /// Why the database cannot be used, if an attempt has failed.
    pub fn obstacle(&self) -> Option<String> {
        let outage = self.client.outage().map(|outage| outage.reason);
        outage.or_else(|| self.obstacle.lock().clone())
    }

    /// As [`DurableTables::accept_database_server`](crate::DurableTables::accept_database_server).
    ///
    /// # Errors
    /// Why the server cannot be used.
    pub async fn accept(&self, server: &str) -> Result<(), DatabaseError> {
        self.client.accept(server).await
    }

    /// What is missing that a restore would create.
    fn lack(&self, found: &Result<Inspection, DatabaseError>) -> Option<String> {
        match found {
            Ok(found) => found.state.is_empty().then(|| {
                let server = self.client.server_name();
                format!("{server}: the schema {} is missing or empty", self.config.schema)
            }),
            Err(DatabaseError::Refused { code, text }) => {
                RESTORE_CODES.contains(&code.as_str()).then(|| text.clone())
            }
            Err(_) => None,
        }
    }

    async fn try_open(
        &self,
        store: &dyn Store,
        found: Inspection,
    ) -> Result<OpenDatabase, DatabaseError> {
        let client = &self.client;
        // the restore would fail at a table or an index that this node has created
        if found.is_being_restored {
            let text = "its schema is not complete, and pg_restore is connected to it";
            return Err(DatabaseError::Away(format!("{}: {text}", client.server_name())));
        }
        // before anything is written
        let phase = found.state.get("phase").map(|text| StoredPhase::parse(text)).transpose()?;
        check_belonging(store, found.value("id"), phase.unwrap_or(StoredPhase::Unused))?;
        client.prepare(found).await.map_err(|error| client.named(error))?;
        let found = client.admitted().expect("`prepare` has succeeded");
        let id = found.value("id").to_owned();
        let phase = StoredPhase::parse(found.value("phase"))?;
        check_belonging(store, &id, phase)?;
        client.start_watching();
        Ok(OpenDatabase { client: Arc::clone(client), config: self.config.clone(), id, phase })
    }
}
