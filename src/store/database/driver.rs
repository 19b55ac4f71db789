//! Connections to PostgreSQL servers. Only this file and `endpoint` know the driver.
//!
//! Statements have no names and sessions have no state, so a pooler may give each transaction
//! another server connection.

use std::sync::Arc;
use std::time::Duration;

use deadpool_postgres::{
    ConfigConnectImpl, Connect, Manager, ManagerConfig, Object, Pool, PoolError,
};
use futures::future::BoxFuture;
use jabiru_util::error_chain::error_chain;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};

use super::config::Config;
use super::endpoint::{Endpoint, with_advice};
use super::sql::{Cell, DatabaseError, Parameter, Row, Statement};

/// Connections beyond `connections_max`: one to probe the server, and those of backups.
const SPARE_CONNECTIONS: usize = 4;

/// For how long statements share the open connections after the server has refused a further one.
const FULL_TIME: Duration = Duration::from_secs(5);

/// One host of the URL. Each has a pool of its own, because the driver would wait for a frozen
/// host for ever and never try the next.
pub(super) struct Server {
    name: String,
    pool: Pool,
    /// Until when no further connection is opened.
    full_until: Mutex<Instant>,
    /// Told of each connection that is released or closed.
    freed: Arc<Notify>,
}

/// A connection. It is closed when it is dropped, unless it was released.
pub(super) struct Connection(Option<Object>, Arc<Notify>);

fn unusable(text: impl Into<String>) -> DatabaseError {
    DatabaseError::Unusable(text.into())
}

impl Connect for Endpoint {
    fn connect(
        &self,
        _: &tokio_postgres::Config,
    ) -> BoxFuture<'_, Result<(tokio_postgres::Client, JoinHandle<()>), tokio_postgres::Error>>
    {
        let (settings, tls) = self.settings();
        Box::pin(async move { ConfigConnectImpl { tls }.connect(&settings).await })
    }
}

impl Server {
    /// The servers of the URL, in its order. Connects to none.
    pub(super) fn all(config: &Config) -> Result<Vec<Self>, DatabaseError> {
        let server = |endpoint: Endpoint| {
            let name = endpoint.name().to_owned();
            let unused = tokio_postgres::Config::new();
            let pool =
                Pool::builder(Manager::from_connect(unused, endpoint, ManagerConfig::default()))
                    .max_size(config.connections_max + SPARE_CONNECTIONS)
                    .build();
            let pool = pool.map_err(|error| unusable(error.to_string()))?;
            Ok(Self { name, pool, full_until: Mutex::new(Instant::now()), freed: Arc::default() })
        };
        Endpoint::all(config)?.into_iter().map(server).collect()
    }

    /// Host and port.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// An idle connection or a new one. If the server allows no more, waits for one of those in use.
    pub(super) async fn connection(&self) -> Result<Connection, DatabaseError> {
        loop {
            let (status, is_full) = (self.pool.status(), Instant::now() < *self.full_until.lock());
            if is_full && status.size > 0 && status.available == 0 {
                let _ = timeout(FULL_TIME, self.freed.notified()).await;
                continue;
            }
            match self.pool.get().await {
                Ok(object) => return Ok(Connection(Some(object), Arc::clone(&self.freed))),
                Err(PoolError::Backend(error))
                    if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS)
                        && self.pool.status().size > 0 =>
                {
                    *self.full_until.lock() = Instant::now() + FULL_TIME;
                    // a connection may have become idle during the attempt
                    self.freed.notify_waiters();
                }
                Err(PoolError::Backend(error)) => return Err(convert(&error)),
                Err(error) => return Err(DatabaseError::Away(error.to_string())),
            }
        }
    }

    pub(super) fn close_idle(&self) {
        drop(self.pool.retain(|_, _| false));
    }
}

impl Connection {
    pub(super) async fn run(&self, statement: &Statement) -> Result<Vec<Row>, DatabaseError> {
        let client = self.0.as_ref().expect("only `release` and `drop` take it");
        let rows = match &statement.parameters {
            Some(parameters) => {
                let parameters: Vec<_> = parameters.iter().map(typed).collect();
                client.query_typed(&statement.text, &parameters).await
            }
            None => client.batch_execute(&statement.text).await.map(|()| Vec::new()),
        };
        rows.and_then(|rows| rows.iter().map(cells).collect()).map_err(|error| convert(&error))
    }

    /// Gives the connection back for further statements.
    pub(super) fn release(mut self) {
        drop(self.0.take());
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
        self.1.notify_one();
    }
}

fn typed(parameter: &Parameter) -> (&(dyn ToSql + Sync), Type) {
    match parameter {
        Parameter::Int(value) => (value, Type::INT8),
        Parameter::Bytes(value) => (value, Type::BYTEA),
        Parameter::Text(value) => (value, Type::TEXT),
        Parameter::Ints(values) => (values, Type::INT8_ARRAY),
        Parameter::ByteStrings(values) => (values, Type::BYTEA_ARRAY),
        Parameter::Texts(values) => (values, Type::TEXT_ARRAY),
    }
}

fn cells(row: &tokio_postgres::Row) -> Result<Row, tokio_postgres::Error> {
    let mut cells = Vec::with_capacity(row.len());
    for (index, column) in row.columns().iter().enumerate() {
        let cell = match column.type_() {
            kind if *kind == Type::INT8 => row.try_get::<_, Option<i64>>(index)?.map(Cell::Int),
            kind if *kind == Type::BYTEA => {
                row.try_get::<_, Option<Vec<u8>>>(index)?.map(Cell::Bytes)
            }
            _ => row.try_get::<_, Option<String>>(index)?.map(Cell::Text),
        };
        cells.push(cell.unwrap_or(Cell::Null));
    }
    Ok(Row(cells.into_iter()))
}

fn convert(error: &tokio_postgres::Error) -> DatabaseError {
    match error.as_db_error() {
        // only the message: the details quote rows
        Some(error) => DatabaseError::of_code(error.code().code(), error.message().into()),
        None => DatabaseError::Away(with_advice(error_chain(error))),
    }
}
