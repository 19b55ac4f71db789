//! Answers queries of archives, both of accounts and of chat rooms.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_host::thread::spawn_blocking;
use jabiru_router::archive::QueriedPage;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::rooms::RoomReader;
use jabiru_util::{debug, warn};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::CLIENT;
use jabiru_xmpp::stanza::Stanza;
use tokio::time::timeout;

use crate::mam_request::{self, MamQuery, NamedAs};
use crate::mam_xml;
use crate::store::ArchiveStore;
use crate::store::imported_ids::MessageFinder;
use crate::store::overlaps::{PageCursor, QueryOrigin, select_unseen};
use crate::store::paging::{
    ArchiveEntries, ArchivePage, ArchivePageError, ArchiveQuery, SearchCursor, select_page,
};
use crate::store::record::ArchiveEntry;
use crate::store::sequence::{HANDOVER_MICROS_MAX, has_hole};

/// Time after which a query gets an error. It is longer than the waits for other nodes and for the
/// latest messages together, after which a query is still answered.
const QUERY_TIME_MAX: Duration = Duration::from_secs(45);

fn try_later(text: &'static str) -> StanzaError {
    let error = StanzaError::from(StanzaCondition::InternalServerError);
    error.with_type(ErrorType::Wait).with_text(text)
}

pub(super) async fn in_time<T>(
    owner: &BareJid,
    read: impl Future<Output = Result<T, StanzaError>>,
) -> Result<T, StanzaError> {
    timeout(QUERY_TIME_MAX, read).await.unwrap_or_else(|_| {
        warn!(%owner, "a query of an archive is refused: a disk or the database does not answer");
        Err(try_later("the archive cannot be read in time"))
    })
}

/// Answers a request for the query form or for metadata (XEP-0313 §4.1.5, §5); `child` is the name
/// of the requested element.
///
/// # Errors
///
/// `bad-request`, or an error of the storage.
pub async fn form_or_metadata(
    store: &Arc<ArchiveStore>,
    owner: &BareJid,
    room_reader: RoomReader,
    child: &str,
) -> Result<Bytes, StanzaError> {
    match child {
        "query" => Ok(mam_xml::query_form().to_bytes(CLIENT)),
        "metadata" => {
            let read = async {
                store.wait_until_complete(owner).await?;
                Ok(store
                    .storage
                    .page(owner.as_str(), move |reader| {
                        reader.of_room(room_reader)?.first_and_last()
                    })
                    .await?)
            };
            Ok(mam_xml::metadata(in_time(owner, read).await?).to_bytes(CLIENT))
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
/// ids, or an error of the storage. That includes a page with a hole, and a read that takes too long.
pub async fn read_page(
    store: &Arc<ArchiveStore>,
    owner: &BareJid,
    room_reader: RoomReader,
    element: Element,
    restrict: impl FnOnce(ArchiveQuery) -> Result<ArchiveQuery, StanzaError> + Send + 'static,
) -> Result<(MamQuery, ArchivePage), StanzaError> {
    in_time(owner, read_complete_page(store, owner, room_reader, element, restrict)).await
}

async fn read_complete_page(
    store: &Arc<ArchiveStore>,
    owner: &BareJid,
    room_reader: RoomReader,
    element: Element,
    restrict: impl FnOnce(ArchiveQuery) -> Result<ArchiveQuery, StanzaError> + Send + 'static,
) -> Result<(MamQuery, ArchivePage), StanzaError> {
    let has_all = store.wait_until_complete(owner).await?;
    let mut overlaps = store.overlaps(owner.as_str()).await?;
    let (store, owner) = (Arc::clone(store), owner.clone());
    let read = spawn_blocking(move || {
        let mut finder = store.finder(&owner)?;
        finder.messages = finder.messages.of_room(room_reader)?;
        let mut origin = QueryOrigin::default();
        let is_search = mam_request::parse_search(&element)?.is_some();
        let find = &mut |id: &str, named| {
            if is_search && let Some(place) = exact_place(&mut finder, id, named)? {
                return Ok(place);
            }
            find_place(&store, &mut finder, (id, named), &mut origin)
        };
        let request = mam_request::parse_query(&element, find)?;
        let request = MamQuery { query: restrict(request.query)?, ..request };
        let messages = &finder.messages;
        overlaps.extend(store.separations_in(messages)?);
        let is_explained = |one: Option<ArchiveId>, next, left_out| match one {
            Some(one) => messages.explains_gap(one, next, left_out),
            None => messages.explains_beginning(next, left_out),
        };
        // a client does not catch up by a search, and would show a repeated result twice
        let selected = if is_search {
            select_page(messages, &request.query)
        } else {
            select_unseen(messages, &request.query, origin, &overlaps)
        };
        match selected {
            Ok(page) if !has_all && has_hole(messages, &page, is_explained)? => {
                debug!(%owner, "a query is refused: a node that is away has a part of the page");
                Err(try_later("a part of the archive is on a server that cannot be reached"))
            }
            Ok(page) => Ok((request, page)),
            Err(ArchivePageError::UnknownId) => Err(StanzaCondition::ItemNotFound.into()),
            Err(ArchivePageError::Store(error)) => Err(error.into()),
        }
    });
    read.await.map_err(|_| StanzaCondition::InternalServerError)?
}

/// The place of the message or of the [`SearchCursor`] that a search names.
fn exact_place(
    finder: &mut MessageFinder<'_>,
    id: &str,
    named: NamedAs,
) -> Result<Option<ArchiveId>, StanzaError> {
    match id.parse::<SearchCursor>() {
        Ok(SearchCursor(place)) if named != NamedAs::Wanted => Ok(Some(place)),
        _ => Ok(finder.find(id)?.map(|entry| entry.id)),
    }
}

/// Returns the place in the archive that an id in a query stands for, and notes in `origin` if that
/// is not the place of a message.
fn find_place(
    store: &ArchiveStore,
    finder: &mut MessageFinder<'_>,
    (id, named): (&str, NamedAs),
    origin: &mut QueryOrigin,
) -> Result<ArchiveId, StanzaError> {
    if let Some(cursor) = id.parse::<PageCursor>().ok().filter(|_| named != NamedAs::Wanted) {
        (origin.cursor, origin.is_estimated) = (Some(cursor), true);
        return Ok(cursor.seen());
    }
    if let Some(entry) = finder.find(id)? {
        let earlier_place = |own: ArchiveId| {
            if own > entry.id && entry.record.is_resent() {
                // a clock was wrong, so the id does not tell its first place
                let micros = entry.id.micros.saturating_sub(HANDOVER_MICROS_MAX);
                return Some(ArchiveId { micros, suffix: 0 });
            }
            let has_moved = entry.record.is_resent() || entry.own_id() != Some(own);
            (own < entry.id && has_moved).then_some(own)
        };
        let first_place =
            id.parse().ok().and_then(earlier_place).filter(|_| named == NamedAs::LowerBound);
        let Some(first_place) = first_place else { return Ok(entry.id) };
        // the client may have got it from the former home node, before the messages in between
        (origin.known, origin.is_estimated) = (Some(entry.id), true);
        return Ok(first_place);
    }
    let not_found = StanzaCondition::ItemNotFound;
    let id = id.parse::<ArchiveId>().ok().filter(|_| named != NamedAs::Wanted).ok_or(not_found)?;
    // the client of a deleted message must learn that others may be missing too
    let first = finder.messages.after(None, 1)?.into_iter().next();
    if first.is_none_or(|first| first.id > id) && finder.messages.is_deleted(id)? {
        return Err(not_found.into());
    }
    let earlier = store.place_before_unknown(id)?.ok_or(not_found)?;
    origin.is_estimated = true;
    Ok(if named == NamedAs::LowerBound { earlier } else { id })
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
    let room_reader = store.storage.room_reader(owner.as_str()).await?;
    let (_, page) = read_page(store, owner, room_reader, element, Ok).await?;
    let messages = page.entries.iter().map(ArchiveEntry::queried).collect();
    Ok(QueriedPage { messages, is_last: page.is_last, cursor: page.cursor.or(page.earlier_cursor) })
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
