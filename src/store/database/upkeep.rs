//! What one node does regularly in the database: it deletes expired tombstones and the owners that
//! have nothing else, and builds the indexes that only views need.

use std::sync::Arc;
use std::time::Duration;

use jabiru_util::{info, warn};
use tokio::time::sleep;

use super::items::DELETED_MAX;
use super::sql::{DatabaseError, Parameter, Row, Statement, single_int};
use super::{Database, Phase};

/// Time between two rounds. Unmeasured default.
const INTERVAL: Duration = Duration::from_secs(600);

/// Time between two looks whether the first round can begin.
const START_INTERVAL: Duration = Duration::from_millis(500);

/// Lets the view `messages` find an `archive`. It is no migration: older nodes would not start, and
/// archives would wait while it is built. Its name makes a restore build it before `records_by_age`.
const ARCHIVE_INDEX: &str = "records_by_address";

/// Up to this number of records, the index is built with the table locked.
const LOCKED_RECORDS_MAX: i64 = 10_000;

fn first_column(rows: Vec<Row>) -> Vec<Option<Vec<u8>>> {
    rows.into_iter().map(|mut row| row.bytes()).collect()
}

impl Database {
    pub(super) async fn keep_up(self: Arc<Self>) {
        // during a move, scans rely on the database having every row of a moved owner
        while self.phase() != Phase::Database || !self.cluster.members().is_home_candidate() {
            sleep(START_INTERVAL).await;
        }
        loop {
            if self.does_upkeep() {
                if let Err(error) = self.store_deletion_time().await {
                    warn!(%error, "cannot store the time of the deletion clock in the database");
                }
                if let Err(error) = self.delete_expired().await {
                    warn!(%error, "cannot delete expired rows from the database");
                }
                if let Err(error) = self.sweep_owners().await {
                    warn!(%error, "cannot delete unused owners from the database");
                }
                if let Err(error) = self.build_archive_index().await {
                    warn!(%error, "cannot build the index for the view `messages`");
                }
            }
            sleep(INTERVAL).await;
        }
    }

    async fn upkeep_query(
        &self,
        text: &str,
        parameters: impl Into<Vec<Parameter>>,
    ) -> Result<Vec<Row>, DatabaseError> {
        self.client.query(Statement::new("upkeep", text, parameters)).await
    }

    async fn delete_expired(&self) -> Result<(), DatabaseError> {
        let now = self.durable.upgrade().map_or(0, |durable| durable.deletion_time_millis());
        let now = now.cast_signed();
        let limits = || [Parameter::Int(now), Parameter::Int(DELETED_MAX)];
        loop {
            let text = "SELECT owner FROM {s}.items WHERE expires < $1 ORDER BY expires LIMIT $2";
            let owners = first_column(self.upkeep_query(text, limits()).await?);
            if owners.is_empty() {
                return Ok(());
            }
            // the owners first: if this node ends, their tombstones lead to them again
            self.delete_unused_owners(owners.clone(), now).await?;
            let text = "DELETE FROM {s}.items WHERE expires < $1 AND (owner, key, tail_hash) IN \
                            (SELECT owner, key, tail_hash FROM {s}.items \
                             WHERE expires < $1 AND owner = ANY($3) LIMIT $2)";
            let mut parameters = Vec::from(limits());
            parameters.push(Parameter::ByteStrings(owners));
            self.upkeep_query(text, parameters).await?;
        }
    }

    /// Deletes those of `owners` whose rows have all expired before `now_millis`.
    async fn delete_unused_owners(
        &self,
        owners: Vec<Option<Vec<u8>>>,
        now_millis: i64,
    ) -> Result<(), DatabaseError> {
        let text = "SELECT owner, change FROM {s}.owners WHERE owner = ANY($1) AND NOT EXISTS \
                        (SELECT FROM {s}.items WHERE items.owner = owners.owner \
                         AND (expires IS NULL OR expires >= $2))";
        let parameters = [Parameter::ByteStrings(owners), Parameter::Int(now_millis)];
        let unused = self.upkeep_query(text, parameters).await?;
        if unused.is_empty() {
            return Ok(());
        }
        let (owners, changes) =
            unused.into_iter().map(|mut row| (row.bytes(), Some(row.int()))).unzip();
        // an owner that has got a row meanwhile has another change
        let text = "DELETE FROM {s}.owners WHERE owner = ANY($1) AND change = ANY($2)";
        let parameters = [Parameter::ByteStrings(owners), Parameter::Ints(changes)];
        let deleted = self.upkeep_query(text, parameters).await;
        // their versions begin again
        self.doubt_all_nodes();
        deleted.map(drop)
    }

    /// Deletes, once for each database, the owners that earlier versions have left behind.
    async fn sweep_owners(&self) -> Result<(), DatabaseError> {
        let text = "SELECT count(*) FROM {s}.state WHERE name = 'swept'";
        if single_int(self.upkeep_query(text, []).await?) > 0 {
            return Ok(());
        }
        let mut after = Some(Vec::new());
        while let Some(last) = after {
            let text = "SELECT owner FROM {s}.owners WHERE owner > $1 ORDER BY owner LIMIT $2";
            let parameters = [Parameter::Bytes(last), Parameter::Int(DELETED_MAX)];
            let owners = first_column(self.upkeep_query(text, parameters).await?);
            after = owners.last().cloned().flatten();
            self.delete_unused_owners(owners, 0).await?;
        }
        let text = "INSERT INTO {s}.state VALUES ('swept', 'owners') ON CONFLICT DO NOTHING";
        self.upkeep_query(text, []).await.map(drop)
    }

    async fn build_archive_index(&self) -> Result<(), DatabaseError> {
        let text = format!(
            "SELECT (indisvalid OR EXISTS (SELECT FROM pg_stat_progress_create_index \
                                           WHERE relid = indrelid OR relid IS NULL))::text \
             FROM pg_index WHERE indexrelid = to_regclass('{{s}}.{ARCHIVE_INDEX}')"
        );
        if let Some(mut index) = self.upkeep_query(&text, []).await?.pop() {
            if index.text() == "true" {
                return Ok(());
            }
            // a build was interrupted
            let text = format!("DROP INDEX CONCURRENTLY IF EXISTS {{s}}.{ARCHIVE_INDEX}");
            self.client.query(Statement::script(text)).await?;
        }
        let text = "SELECT count(*) FROM (SELECT 1 FROM {s}.records LIMIT $1) AS found";
        let count =
            single_int(self.upkeep_query(text, [Parameter::Int(LOCKED_RECORDS_MAX)]).await?);
        // a concurrent build waits for all transactions in the database
        let how = if count < LOCKED_RECORDS_MAX { "" } else { "CONCURRENTLY" };
        info!(index = ARCHIVE_INDEX, "building an index in the database");
        let text =
            format!("CREATE INDEX {how} IF NOT EXISTS {ARCHIVE_INDEX} ON {{s}}.records (name)");
        self.client.query(Statement::script(text)).await.map(drop)
    }
}
