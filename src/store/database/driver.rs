//! Connections to PostgreSQL servers. Only this file and `endpoint` know the driver.
//!
//! Statements have no names and need no state of a session, so a pooler may give each transaction
//! another server connection. The server therefore plans each statement anew. Prepared statements
//! would save that, but pgbouncer 1.18 does not keep them.

use std::error::Error;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::BytesMut;
use jabiru_util::error_chain::error_chain;
use jabiru_util::supervision::spawn;
use tokio::task::AbortHandle;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{AsyncMessage, Client, SimpleQueryMessage};

pub(super) use super::endpoint::Endpoint;
use super::endpoint::with_advice;
use super::sql::{Cell, DatabaseError, Parameter, Row};

/// The function of the server that warns of a commit whose wait for the standbys was cancelled. The
/// warning has no code of its own, and its text may be translated.
const STANDBY_WAIT: &str = "SyncRepWaitForLSN";

/// A connection. It is closed when it is dropped.
pub(super) struct Connection {
    client: Client,
    task: AbortHandle,
    /// Whether the server has reported a commit as done that the standbys may lack.
    is_unreplicated: Arc<AtomicBool>,
}

/// An array of names as a parameter that no statement uses. The server looks them up all the same,
/// after it has locked the statement's tables, and fails if one is missing.
#[derive(Debug)]
struct Relations<'a>(&'a str);

impl ToSql for Relations<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.extend_from_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(kind: &Type) -> bool {
        *kind == Type::REGCLASS_ARRAY
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

impl Connection {
    /// Connects. `losses` is incremented if the server ends the connection, or cuts a commit short.
    ///
    /// # Errors
    /// [`DatabaseError::Busy`] if the server allows no further connection.
    pub(super) async fn open(
        endpoint: &Endpoint,
        losses: Arc<AtomicU64>,
    ) -> Result<Self, DatabaseError> {
        let (settings, tls) = endpoint.settings();
        let (client, mut socket) = settings.connect(tls).await.map_err(|error| {
            // pgbouncer has one code for all its errors
            let is_pooler_full = error
                .as_db_error()
                .is_some_and(|error| error.message().starts_with("no more connections allowed"));
            if is_pooler_full || error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) {
                return DatabaseError::Busy(convert(&error).to_string());
            }
            convert(&error)
        })?;
        let is_unreplicated = Arc::new(AtomicBool::new(false));
        let is_warned = Arc::clone(&is_unreplicated);
        let task = spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| socket.poll_message(context)).await {
                if let AsyncMessage::Notice(notice) = message
                    && notice.routine() == Some(STANDBY_WAIT)
                {
                    losses.fetch_add(1, Ordering::SeqCst);
                    is_warned.store(true, Ordering::SeqCst);
                }
            }
            losses.fetch_add(1, Ordering::SeqCst);
        });
        Ok(Self { client, task: task.abort_handle(), is_unreplicated })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs a statement or, without `parameters`, a script. A statement fails unless the `relations`
    /// exist.
    pub(super) async fn run(
        &self,
        text: &str,
        parameters: Option<&[Parameter]>,
        relations: Option<&str>,
    ) -> Result<Vec<Row>, DatabaseError> {
        let relations = relations.map(Relations);
        let rows = if let Some(parameters) = parameters {
            let mut parameters: Vec<_> = parameters.iter().map(typed).collect();
            if let Some(relations) = &relations {
                parameters.push((relations, Type::REGCLASS_ARRAY));
            }
            let rows = self.client.query_typed(text, &parameters).await;
            rows.and_then(|rows| rows.iter().map(cells).collect())
        } else {
            let messages = self.client.simple_query(text).await;
            messages.map(|messages| messages.iter().filter_map(text_cells).collect())
        };
        if self.is_unreplicated.swap(false, Ordering::SeqCst) && rows.is_ok() {
            return Err(DatabaseError::Busy("the wait for a standby was cancelled".into()));
        }
        rows.map_err(|error| convert(&error))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn text_cells(message: &SimpleQueryMessage) -> Option<Row> {
    let SimpleQueryMessage::Row(row) = message else { return None };
    let cell = |index: usize| {
        row.try_get(index).ok().flatten().map_or(Cell::Null, |text| Cell::Text(text.into()))
    };
    Some(Row(Vec::from_iter((0..row.len()).map(cell)).into_iter()))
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
