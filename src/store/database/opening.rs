//! The wait of a starting node for its database.

use std::sync::Arc;

use jabiru_util::warn;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::client::Client;
use super::config::Config;
use super::phase::{StoredPhase, check_belonging};
use super::shared_lineage::read_lineage;
use super::sql::DatabaseError;
use super::{CONNECT_PAUSES, OpenDatabase, metrics};
use crate::engine::Store;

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
    /// is the node's embedded store.
    ///
    /// # Errors
    /// What an operator has to correct, such as a wrong password or a newer schema.
    pub async fn open(&self, store: &dyn Store) -> Result<OpenDatabase, DatabaseError> {
        *self.client.lineage.lock() = read_lineage(store)?;
        let mut pauses = CONNECT_PAUSES;
        loop {
            let opened = self.try_open(store).await;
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

    async fn try_open(&self, store: &dyn Store) -> Result<OpenDatabase, DatabaseError> {
        let client = &self.client;
        let found = client.find_primary().await?;
        // before anything is written: a restore may be about to create the schema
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
