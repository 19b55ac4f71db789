//! Types for an operator's removal of an archived message, and a check of which account has written it.

use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use serde::{Deserialize, Serialize};

use crate::archive::QueriedMessage;
use crate::archive::id::ArchiveId;

/// An archived message with its other versions: its original and its corrections (XEP-0308). Part of the
/// protocol between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageVersions {
    /// The message that was asked for. It may already be retracted.
    pub message: QueriedMessage,
    /// The archive ids of its original and other corrections that still have content, newest first.
    pub others: Vec<String>,
    /// The ids for which to send retractions in a chat. These are the ids of the original and, if `message`
    /// is a correction, its ids too. An id is left out if the author has reused it for another message.
    pub names: Vec<String>,
}

/// A message that an account's archive has replaced by an XEP-0424 tombstone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemovedCopy {
    /// Its id in that archive.
    pub id: String,
    /// `false` if its content had been removed before.
    pub had_content: bool,
    /// The ids of the original and all its corrections in that archive.
    pub version_ids: Vec<String>,
    /// The ids by which a later correction would refer to the message.
    pub names: Vec<String>,
}

/// Whether the message with the archive id `id` is older than the account `author`, and so was written by a
/// former account of that name. `false` for an id in another server's format, which has no time.
///
/// # Errors
/// [`StoreError`] if the account cannot be read.
pub async fn is_of_former_account(
    durable: &DurableTables,
    author: &str,
    id: &str,
) -> Result<bool, StoreError> {
    let Ok(id) = id.parse::<ArchiveId>() else { return Ok(false) };
    let account = durable.load(author).await?.incarnation()?;
    Ok(account.is_some_and(|account| account.created_millis() > id.micros / 1_000))
}
