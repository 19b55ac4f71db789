//! Answers queries of archives, both of accounts and of chat rooms.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_router::archive::{QueriedMessage, QueriedPage};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;

use crate::archive::mam_request::{self, MamQuery};
use crate::archive::mam_xml;
use crate::archive::store::ArchiveStore;
use crate::archive::store::paging::{
    ArchiveEntries, ArchivePage, ArchivePageError, ArchiveQuery, select_page,
};
use crate::archive::store::record::ArchiveEntry;

/// Answers a request for the query form or for metadata (XEP-0313 §4.1.5, §5); `child` is the name
/// of the requested element.
///
/// # Errors
///
/// `bad-request`, or an error of the storage.
pub async fn form_or_metadata(
    store: &Arc<ArchiveStore>,
    owner: &BareJid,
    child: &str,
) -> Result<Bytes, StanzaError> {
    match child {
        "query" => Ok(mam_xml::query_form().to_bytes(CLIENT)),
        "metadata" => {
            store.wait_until_complete(owner).await?;
            let first_and_last =
                store.storage.page(owner.as_str(), |reader| reader.first_and_last()).await?;
            Ok(mam_xml::metadata(first_and_last).to_bytes(CLIENT))
        }
        _ => Err(StanzaCondition::BadRequest.into()),
    }
}

/// Parses a query, lets `restrict` adapt it to what the client may see, and reads the page. Runs on
/// the archive's home node.
///
/// First waits until all messages archived so far are on this node's disk. Otherwise a message
/// could later appear within the range that the client has already read, and the client would miss
/// it.
///
/// # Errors
///
/// Those of [`mam_request::parse_query`] and of `restrict`, `item-not-found` for unknown message
/// ids, or an error of the storage.
pub async fn read_page(
    store: &Arc<ArchiveStore>,
    owner: &BareJid,
    element: Element,
    restrict: impl FnOnce(ArchiveQuery) -> Result<ArchiveQuery, StanzaError> + Send + 'static,
) -> Result<(MamQuery, ArchivePage), StanzaError> {
    store.wait_until_complete(owner).await?;
    let (store, owner) = (Arc::clone(store), owner.clone());
    let read = tokio::task::spawn_blocking(move || {
        let mut finder = store.finder(&owner)?;
        let find = &mut |id: &str| Ok(finder.find(id)?.ok_or(StanzaCondition::ItemNotFound)?.id);
        let request = mam_request::parse_query(&element, find)?;
        let request = MamQuery { query: restrict(request.query)?, ..request };
        match select_page(&finder.messages, &request.query) {
            Ok(page) => Ok((request, page)),
            Err(ArchivePageError::UnknownId) => Err(StanzaCondition::ItemNotFound.into()),
            Err(ArchivePageError::Store(error)) => Err(error.into()),
        }
    });
    read.await.map_err(|_| StanzaCondition::InternalServerError)?
}

/// Reads a page for an application, which may see everything.
///
/// # Errors
/// As [`read_page`].
pub async fn query(
    store: &Arc<ArchiveStore>,
    owner: &BareJid,
    element: Element,
) -> Result<QueriedPage, StanzaError> {
    let (_, page) = read_page(store, owner, element, Ok).await?;
    let message = |entry: &ArchiveEntry| QueriedMessage {
        id: entry.public_id(),
        archived_millis: entry.record.archived_millis,
        with: entry.record.with.to_string(),
        message: entry.record.message.clone(),
    };
    Ok(QueriedPage { messages: page.entries.iter().map(message).collect(), is_last: page.is_last })
}

/// Builds the result messages that carry a page to a client. `id` is the client's `queryid`. If
/// `is_flipped` is true, the newest message comes first.
pub fn results(
    page: &ArchivePage,
    (owner, to): (&BareJid, &Jid),
    id: Option<&str>,
    is_flipped: bool,
) -> Vec<Stanza> {
    let result =
        |entry: &ArchiveEntry| mam_xml::result_message(owner, to, mam_xml::result(entry, id));
    let mut results: Vec<Stanza> = page.entries.iter().map(result).collect();
    if is_flipped {
        results.reverse();
    }
    results
}
