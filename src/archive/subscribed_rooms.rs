//! Merges the archives of the rooms to which an account has subscribed into the pages of its own, at
//! reading. A message is so stored once, and a client catches up on all its groups by one query.
//!
//! The merged order is that of the messages' places, which are times. Each archive is read at its home
//! node from the place that the query names, whichever archive that place is of.
//!
//! Archives deliver their messages independently, so a device that has one message may lack earlier ones of
//! the other archives. These are therefore read from an earlier place, unless the client is paging.
//!
//! The archives share the limit of a search. The page ends at the nearest place at which one has used its share.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_rooms::membership::account_rooms::{standing, subscribed_rooms};
use jabiru_rooms::parts::subscriber::EventNode;
use jabiru_router::archive::id::ArchiveId;
use jabiru_router::archive::rooms::{RoomReader, Sending};
use jabiru_router::extension::Modules;
use jabiru_router::extension::reach::Way;
use jabiru_router::room_events;
use jabiru_session_manager::session::SessionRef;
use jabiru_store::engine::StoreError;
use jabiru_util::compact::CompactSort;
use jabiru_util::debug;
use jabiru_xml::element::Element;
use jabiru_xmpp::data_form::{FORM_TYPE, Field, Form, unchecked_fields};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{DATA, MAM, RESULT_SET};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cleared_rooms::kept_since_micros;
use crate::mam_request::{self, MamQuery, NamedAs};
use crate::reader;
use crate::search::{self, SearchLimit};
use crate::store::ArchiveStore;
use crate::store::last_pages::{LastPage, PageReader};
use crate::store::overlaps::PageCursor;
use crate::store::paging::{ArchiveEntries, ArchivePage, ArchiveQuery, RsmPosition, SearchCursor};
use crate::store::record::{ArchiveEntry, ArchiveRecord};

/// Asks the home node of a room, the first address, for the events of a subscriber. The answer is `None` if
/// they cannot be read. The deadline is that of a query.
const READ: Service<(BareJid, BareJid, Selection), Option<Part>> =
    Service::new(185, "events of a subscriber", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(45))
        .long_answer();

/// Like [`READ`], for a search with a share of its request's limit.
const SEARCH: Service<RoomSearch, Option<(Part, SearchProgress)>> =
    Service::new(186, "search in the events of a subscriber", Codec::POSTCARD, Codec::POSTCARD)
        .since(Protocol::V6)
        .deadline(Duration::from_secs(45))
        .long_answer();

/// The number of rooms that one query reads at a time. Unmeasured default.
const READING_MAX: usize = 16;

/// The same for a search, which keeps a thread busy for each. Unmeasured default.
const SEARCHING_MAX: usize = 2;

/// Number of messages that are read at a time to find the place of one.
const READ_MAX: usize = 64;

/// Approximate maximum size of a merged page: that of any other.
const PAGE_BYTES: usize = 256 << 10;

/// A query with any other field, except those of a search, is for the account's own archive.
const MERGED_FIELDS: [&str; 6] = [FORM_TYPE, "with", "start", "end", "after-id", "before-id"];

/// The two numbers of an [`ArchiveId`].
type Place = (u64, u64);

fn place_of(id: ArchiveId) -> Place {
    (id.micros, id.suffix)
}

fn id_at((micros, suffix): Place) -> ArchiveId {
    ArchiveId { micros, suffix }
}

/// What a query wants of each archive. Part of the protocol between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Selection {
    start: Option<u64>,
    end: Option<u64>,
    after: Option<Place>,
    before: Option<Place>,
    /// Where the page begins, in its direction.
    from: Option<Place>,
    is_backward: bool,
    /// Whether `from` is the end of the previous page. Otherwise an archive may return earlier messages
    /// that the client has missed (`overlaps`).
    is_continued: bool,
    /// The ids of the messages that the query names. Their places may be later than their ids say.
    named: Vec<String>,
    max: usize,
    /// The words of a search, or empty.
    words: String,
    /// The lower bounds before which the client may lack messages, except in the archive that has the bound.
    loose_bounds: Vec<Place>,
    /// This archive's share of the limit of a search. Only [`SEARCH`] sends it, beside the selection.
    #[serde(skip)]
    search_limit: Option<SearchLimit>,
}

/// Part of the protocol between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RoomSearch {
    room: BareJid,
    account: BareJid,
    selection: Selection,
    limit: SearchLimit,
}

/// How far a search has come. Part of the protocol between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SearchProgress {
    /// The last place that was read, if the limit has ended the search there.
    end: Option<Place>,
    unused: SearchLimit,
}

/// The first matching messages of one archive, the oldest first. Part of the protocol between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Part {
    messages: Vec<PartMessage>,
    is_last: bool,
    count: Option<u64>,
    /// Whether a query from the id of one of these messages would return earlier ones again.
    is_repeating: bool,
    /// The places of the messages that the query names as upper bounds, if this archive has them.
    upper_bounds: Vec<Place>,
    /// Only [`SEARCH`] sends it, beside the part.
    #[serde(skip)]
    progress: SearchProgress,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PartMessage {
    place: Place,
    id: String,
    stamp_millis: u64,
    message: Bytes,
}

pub(super) fn serve(modules: &Arc<Modules>, store: &Arc<ArchiveStore>) {
    let for_reads = Arc::downgrade(store);
    modules.cluster.serve_async(READ, modules, move |modules: Arc<Modules>, request| {
        let (room, account, selection) = request;
        answer(modules, for_reads.upgrade(), (room, account), selection)
    });
    let for_searches = Arc::downgrade(store);
    modules.cluster.serve_async(SEARCH, modules, move |modules: Arc<Modules>, search| {
        let RoomSearch { room, account, selection, limit } = search;
        let selection = Selection { search_limit: Some(limit), ..selection };
        let part = answer(modules, for_searches.upgrade(), (room, account), selection);
        async move {
            let part = part.await?;
            let progress = part.progress;
            Some((part, progress))
        }
    });
}

async fn answer(
    modules: Arc<Modules>,
    store: Option<Arc<ArchiveStore>>,
    (room, account): (BareJid, BareJid),
    selection: Selection,
) -> Option<Part> {
    let part = read_room(&modules, &store?, (&room, &account), selection).await;
    part.inspect_err(|error| debug!(%room, %error, "cannot read a subscriber's events")).ok()
}

/// Asks the home node of `room` for its part. A search gets `limit`.
async fn ask_room(
    modules: &Modules,
    (room, account): (BareJid, &BareJid),
    selection: &Selection,
    limit: Option<SearchLimit>,
) -> Option<Part> {
    let cluster = &modules.cluster;
    if let Some(limit) = limit {
        let search = RoomSearch {
            room: room.clone(),
            account: account.clone(),
            selection: selection.clone(),
            limit,
        };
        match cluster.call_home(SEARCH, room.as_str(), &search).await {
            // such a node searches the whole archive
            Err(CallError::OlderVersion) => {}
            answer => return answer.ok()?.map(|(part, progress)| Part { progress, ..part }),
        }
    }
    let request = (room, account.clone(), selection.clone());
    cluster.call_home(READ, request.0.as_str(), &request).await.ok()?
}

/// The session that has sent a query.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asker<'a> {
    pub(super) account: &'a BareJid,
    pub(super) session: SessionRef,
    /// See `room_clients`. Such a client gets the events of a room only if its query names the room.
    pub(super) enters_rooms: bool,
}

/// Reads the page of a query. `None` if it concerns no room, and so is an ordinary one.
pub(super) async fn read_page(
    modules: &Modules,
    store: &Arc<ArchiveStore>,
    Asker { account, session, enters_rooms }: Asker<'_>,
    element: &Element,
) -> Result<Option<(MamQuery, ArchivePage)>, StanzaError> {
    let mut with = None;
    let mut texts = Vec::new();
    for field in element.find("x", DATA).into_iter().flat_map(unchecked_fields) {
        let Some(value) = field.values().next() else { continue };
        if search::FIELDS.contains(&field.var()) {
            texts.extend(field.values());
        } else if !MERGED_FIELDS.contains(&field.var()) {
            return Ok(None);
        }
        if field.var() == "with" {
            with = Jid::parse(&value).ok();
        }
    }
    if with.iter().any(|with| !modules.muc_domains.contains(with.domain())) {
        return Ok(None);
    }
    let mut rooms = heard_rooms(modules, account).await?;
    rooms.retain(|room| with.as_ref().is_none_or(|with| with.as_str() == room.as_str()));
    if rooms.is_empty() {
        return Ok(None);
    }
    if enters_rooms && with.is_none() {
        rooms.clear();
        // an earlier page may have ended with an event, whose id an ordinary query would not find
        match reader::read_page(store, account, RoomReader::ANY, element.clone(), Ok).await {
            Err(error) if error.condition == StanzaCondition::ItemNotFound => {}
            page => return page.map(Some),
        }
    }
    let (request, mut selection) = parse(store, account, element.clone()).await?;
    texts.dedup();
    selection.words = texts.join(" ");
    let page_reader = PageReader { session, with: with.clone(), start: selection.start };
    // a client does not catch up by a search, and would show a repeated result twice
    let is_search = request.query.search.is_some();
    if !is_search {
        let last_page = store.last_pages.lock().get(&page_reader);
        selection.follow(last_page);
    }
    let archives = (account, rooms.as_slice());
    let mut merged = read_merged(modules, store, archives, with.clone(), &selection).await?;
    // the id of an event is before its place if the message has waited, and only its room can tell
    if selection.move_upper_bounds(&merged.upper_bounds) {
        merged = read_merged(modules, store, archives, with, &selection).await?;
    }
    if let Some(page) = merged.last_page(&selection).filter(|_| !is_search) {
        store.last_pages.lock().insert(page_reader, page);
    }
    Ok(Some((request, merged.into_page(&selection))))
}

/// Reads one page from the archives of an account and of its rooms.
async fn read_merged(
    modules: &Modules,
    store: &Arc<ArchiveStore>,
    (account, rooms): (&BareJid, &[BareJid]),
    with: Option<Jid>,
    selection: &Selection,
) -> Result<Part, StanzaError> {
    let is_search = !selection.words.is_empty();
    let reading_max = if is_search { SEARCHING_MAX } else { READING_MAX };
    let unshared = &is_search.then(|| Mutex::new(SearchLimit::of_request()));
    let take_share = |count| unshared.as_ref().map(|limit| limit.lock().take_share(count));
    let give_back = |part: &Part| {
        unshared.iter().for_each(|limit| limit.lock().give_back(part.progress.unused))
    };
    // the account's own archive is usually the largest, and gets half
    let own_selection =
        Selection { search_limit: take_share(1 + rooms.len().min(1)), ..selection.clone() };
    let own = (account, RoomReader::ANY, with);
    let mut merged =
        read_part(store, own, own_selection, |entry| Some(entry.record.message.clone())).await?;
    give_back(&merged);
    let mut limit = merged.limit(selection.is_backward);
    let rooms = rooms.to_vec();
    let count = rooms.len();
    let read = |(index, room): (usize, BareJid)| {
        ask_room(modules, (room, account), selection, take_share(count - index))
    };
    let mut parts = stream::iter(rooms).enumerate().map(read).buffer_unordered(reading_max);
    while let Some(answer) = parts.next().await {
        let part = answer.ok_or_else(|| {
            StanzaError::from(StanzaCondition::InternalServerError)
                .with_type(ErrorType::Wait)
                .with_text("the archive of a room cannot be read")
        })?;
        give_back(&part);
        let limits = limit.into_iter().chain(part.limit(selection.is_backward));
        limit = if selection.is_backward { limits.max() } else { limits.min() };
        merged.add(part, limit, selection);
        limit = merged.limit(selection.is_backward);
    }
    Ok(merged)
}

/// The rooms to which `account` has subscribed, without those that it blocks.
async fn heard_rooms(modules: &Modules, account: &BareJid) -> Result<Vec<BareJid>, StanzaError> {
    let mut rooms = Vec::new();
    for room in subscribed_rooms(modules, account).await? {
        modules.durable.load(account.as_str()).await?;
        if modules.may_reach(Way::Shown { account, sender: room.as_jid() }).allows()? {
            rooms.push(room);
        }
    }
    Ok(rooms)
}

/// Parses a query whose ids may be of any archive.
async fn parse(
    store: &Arc<ArchiveStore>,
    account: &BareJid,
    element: Element,
) -> Result<(MamQuery, Selection), StanzaError> {
    let (store, account) = (Arc::clone(store), account.clone());
    let parsed = spawn_blocking(move || {
        let mut finder = store.finder(&account)?;
        let (mut named, mut continued) = (Vec::new(), None);
        let find = &mut |text: &str, named_as| -> Result<ArchiveId, StanzaError> {
            if let Ok(cursor) = text.parse::<PageCursor>() {
                continued =
                    continued.or((cursor == PageCursor::at(cursor.seen())).then(|| cursor.seen()));
                return Ok(cursor.seen());
            }
            named.push(text.to_owned());
            let id = text.parse::<ArchiveId>().ok();
            let Some(entry) = finder.find(text)? else {
                return id.ok_or_else(|| StanzaCondition::ItemNotFound.into());
            };
            // the client may have got it from a former home node, before those that precede its place
            let has_moved = |id: &ArchiveId| {
                id.suffix == entry.id.suffix
                    && (entry.record.is_resent() || entry.own_id() != Some(*id))
            };
            let sent = id.filter(|id| has_moved(id) && named_as == NamedAs::LowerBound);
            Ok(sent.map_or(entry.id, |sent| sent.min(entry.id)))
        };
        let request = mam_request::parse_query(&element, find)?;
        let query = &request.query;
        let (from, is_backward) = match query.page {
            RsmPosition::First => (None, false),
            RsmPosition::After(id) => (Some(id), false),
            RsmPosition::Last => (None, true),
            RsmPosition::Before(id) => (Some(id), true),
        };
        let selection = Selection {
            start: query.start,
            end: query.end,
            after: query.after.map(place_of),
            before: query.before.map(place_of),
            from: from.map(place_of),
            is_backward,
            is_continued: from.is_some() && from == continued,
            named,
            max: query.max,
            ..Selection::default()
        };
        Ok((request, selection))
    });
    parsed.await.map_err(|_| StanzaCondition::InternalServerError)?
}

/// Runs on the room's home node. Its rows say whether the account may still hear it.
async fn read_room(
    modules: &Modules,
    store: &Arc<ArchiveStore>,
    (room, account): (&BareJid, &BareJid),
    mut selection: Selection,
) -> Result<Part, StanzaError> {
    let standing = standing(modules, room, account).await?;
    let shows_addresses = standing.as_ref().is_some_and(|standing| standing.shows_addresses);
    let subscription = standing.and_then(|standing| standing.subscription);
    let Some(subscriber) = subscription.filter(|one| {
        one.nodes.has(EventNode::Messages) && store.is_on_for(room) && store.is_room_archived(room)
    }) else {
        let progress =
            SearchProgress { end: None, unused: selection.search_limit.unwrap_or_default() };
        return Ok(Part { is_last: true, count: Some(0), progress, ..Part::default() });
    };
    let since_micros =
        subscriber.since_micros.max(kept_since_micros(modules, account, room).await?);
    selection.start = selection.start.max(Some(since_micros));
    let failure = OnceLock::new();
    let is_shown = |sender: &Jid| {
        let verdict = modules.may_reach(Way::Shown { account, sender });
        verdict.allows().inspect_err(|error| _ = failure.set(*error)).unwrap_or(false)
    };
    let to_event = |entry: &ArchiveEntry| {
        let record = &entry.record;
        let said = Stanza::parse_bytes(record.message.clone()).ok()?;
        let children = said.elements().ok().filter(|_| said.from.iter().all(is_shown))?;
        let is_subject = room_events::is_subject(&children);
        let node = if is_subject { EventNode::Subject } else { EventNode::Messages };
        if entry.id.micros < since_micros || !subscriber.nodes.has(node) {
            return None;
        }
        let message = if shows_addresses && *record.with != *room.as_str() {
            room_events::with_author(&record.message, &record.with)
        } else {
            record.message.clone()
        };
        let event = room_events::event(room, node.word(), &entry.public_id(), &message);
        Some(room_events::addressed(&event, account).write())
    };
    let room_reader = store.storage.room_reader(room.as_str()).await?;
    let mut part = read_part(store, (room, room_reader, None), selection, to_event).await?;
    // a page must not lack messages because the account's rules cannot be read
    if let Some(error) = failure.get() {
        return Err(*error);
    }
    // clients page by the ids of results, and only this archive can find the place for its own id
    for message in &mut part.messages {
        message.id = id_at(message.place).to_string();
    }
    Ok(part)
}

/// The place of the message with the id or the place `id`, if it is one of `messages`.
fn find_place(messages: &impl ArchiveEntries, id: Place) -> Result<Option<Place>, StoreError> {
    let (micros, suffix) = id;
    let end = micros.saturating_add(Sending::WAIT_MICROS_MAX);
    let (mut after, mut limit) = (id_at(id).previous(), 1);
    loop {
        let entries = messages.after(after, limit)?;
        let found = entries.iter().find(|entry| entry.id.suffix == suffix);
        after = entries.last().map(|last| last.id).filter(|last| last.micros <= end);
        if found.is_some() || after.is_none() {
            return Ok(found.map(|entry| place_of(entry.id)));
        }
        limit = READ_MAX;
    }
}

/// Looks up the messages that a query names in one archive. Returns the selection for this archive, and
/// [`Part::upper_bounds`].
async fn locate(
    store: &Arc<ArchiveStore>,
    owner: &BareJid,
    mut selection: Selection,
) -> Result<(Selection, Vec<Place>), StanzaError> {
    if selection.loose_bounds.is_empty()
        && (selection.named.is_empty() || selection.upper_bounds().next().is_none())
    {
        return Ok((selection, Vec::new()));
    }
    store.wait_until_complete(owner).await?;
    let archives = Arc::clone(store);
    let located = store.storage.page(owner.as_str(), move |messages| {
        let mut places = Vec::new();
        for bound in selection.upper_bounds() {
            places.extend(find_place(messages, *bound)?);
        }
        let loose = std::mem::take(&mut selection.loose_bounds);
        for bound in selection.lower_bounds() {
            if loose.contains(bound) && find_place(messages, *bound)?.is_none() {
                *bound = place_of(archives.place_before_foreign(id_at(*bound)));
            }
        }
        Ok((selection, places))
    });
    Ok(located.await?)
}

/// Reads pages of one archive until one has a message that `convert` keeps, or a search has reached its limit.
async fn read_part(
    store: &Arc<ArchiveStore>,
    (owner, room_reader, with): (&BareJid, RoomReader, Option<Jid>),
    selection: Selection,
    convert: impl Fn(&ArchiveEntry) -> Option<Bytes>,
) -> Result<Part, StanzaError> {
    let (selection, upper_bounds) = locate(store, owner, selection).await?;
    let Selection { start, end, after, before, from, is_backward, max, .. } = selection;
    let edge = if is_backward { (u64::MAX, u64::MAX) } else { (0, 0) };
    // a cursor need not be the place of a message
    let mut cursor = PageCursor::at(id_at(from.unwrap_or(edge))).to_string();
    let mut is_repeating = false;
    let mut search_limit = selection.search_limit;
    loop {
        let direction = Element::new(if is_backward { "before" } else { "after" }, RESULT_SET);
        let set = Element::new("set", RESULT_SET).child(direction.text(cursor));
        let with = with.clone();
        let restrict = move |query: ArchiveQuery| {
            let (after, before) = (after.map(id_at), before.map(id_at));
            Ok(ArchiveQuery { with, start, end, after, before, max, search_limit, ..query })
        };
        let mut query = Element::new("query", MAM).child(set);
        if !selection.words.is_empty() {
            let field = Field::untyped(search::FIELD).value(selection.words.as_str());
            query = query.child(Form::submission().field(field).into());
        }
        let (_, page) = reader::read_page(store, owner, room_reader, query, restrict).await?;
        is_repeating |= page.cursor.is_some();
        let to_message = |entry: &ArchiveEntry| {
            let (place, id) = (place_of(entry.id), entry.public_id());
            let is_read = selection.is_continued && !is_backward && Some(place) <= from;
            if is_read || selection.named.contains(&id) {
                return None;
            }
            Some(PartMessage {
                place,
                id,
                stamp_millis: entry.stamp_millis(),
                message: convert(entry)?,
            })
        };
        let messages = Vec::from_iter(page.entries.iter().filter_map(to_message));
        let furthest = if is_backward { page.entries.first() } else { page.entries.last() };
        // the page of a search may be empty
        let given = if is_backward { page.earlier_cursor.clone() } else { page.cursor.clone() };
        let searched = given.as_deref().and_then(|cursor| cursor.parse::<SearchCursor>().ok());
        let end = searched.filter(|_| search_limit.is_some()).map(|cursor| place_of(cursor.0));
        let next = given.or_else(|| furthest.map(|entry| PageCursor::at(entry.id).to_string()));
        let Some(next) = next.filter(|_| messages.is_empty() && !page.is_last && end.is_none())
        else {
            let ArchivePage { is_last, count, unused_limit, .. } = page;
            let progress = SearchProgress { end, unused: unused_limit };
            return Ok(Part { messages, is_last, count, is_repeating, upper_bounds, progress });
        };
        search_limit = search_limit.and(Some(page.unused_limit));
        cursor = next;
    }
}

impl Selection {
    fn lower_bounds(&mut self) -> impl Iterator<Item = &mut Place> {
        let from = self.from.as_mut().filter(|_| !self.is_backward);
        self.after.iter_mut().chain(from)
    }

    /// Decides which lower bounds are loose: those that are neither cursors nor from the session's last page.
    fn follow(&mut self, page: Option<LastPage>) {
        let cursor = self.from.filter(|_| self.is_continued);
        let from = self.from.filter(|_| !self.is_backward).map(id_at);
        self.is_continued |=
            page.zip(from).is_some_and(|(page, from)| page.is_paging && page.ends_with(from));
        let mut loose = Vec::new();
        for bound in self.lower_bounds().filter(|bound| Some(**bound) != cursor) {
            let id = id_at(*bound);
            match page.filter(|page| page.reaches(id)) {
                Some(page) if page.ends_with(id) => *bound = place_of(page.last),
                Some(_) => {}
                None => loose.push(*bound),
            }
        }
        self.loose_bounds = loose;
    }

    fn upper_bounds(&mut self) -> impl Iterator<Item = &mut Place> {
        let from = self.from.as_mut().filter(|_| self.is_backward);
        self.before.iter_mut().chain(from)
    }

    /// Replaces ids by the `places` of their messages. Returns whether that has changed a bound.
    fn move_upper_bounds(&mut self, places: &[Place]) -> bool {
        let mut has_moved = false;
        for bound in self.upper_bounds() {
            if let Some(place) = places.iter().find(|place| place.1 == bound.1) {
                has_moved |= *place != *bound;
                *bound = *place;
            }
        }
        has_moved
    }
}

impl Part {
    /// The place beyond which further messages may be missing.
    fn limit(&self, is_backward: bool) -> Option<Place> {
        let furthest = if is_backward { self.messages.first() } else { self.messages.last() };
        self.progress.end.or(furthest.filter(|_| !self.is_last).map(|message| message.place))
    }

    /// Adds the messages of `other`, and keeps one page of those that are not beyond `limit`.
    fn add(&mut self, other: Self, limit: Option<Place>, selection: &Selection) {
        let messages = &mut self.messages;
        messages.extend(other.messages);
        messages.compact_sort_by_key(|message| message.place);
        if selection.is_backward {
            messages.reverse();
        }
        let is_within = |one: &PartMessage| {
            limit.is_none_or(|limit| {
                if selection.is_backward { one.place >= limit } else { one.place <= limit }
            })
        };
        let mut bytes = 0;
        let fitting = messages.iter().take(selection.max).take_while(|one| {
            let is_first = bytes == 0;
            bytes += one.message.len();
            is_within(one) && (is_first || bytes <= PAGE_BYTES)
        });
        let count = fitting.count();
        // a search goes on at the limit, unless the page is full before it
        let is_search = !selection.words.is_empty();
        self.progress.end =
            limit.filter(|_| is_search && !messages.get(count).is_some_and(is_within));
        self.is_last &= other.is_last && count == messages.len();
        messages.truncate(count);
        if selection.is_backward {
            messages.reverse();
        }
        self.count = self.count.zip(other.count).map(|(own, other)| own + other);
        self.is_repeating |= other.is_repeating;
        self.upper_bounds.extend(other.upper_bounds);
    }

    /// `None` if the page is empty or was read backwards.
    fn last_page(&self, selection: &Selection) -> Option<LastPage> {
        let last = id_at(self.messages.last().filter(|_| !selection.is_backward)?.place);
        let after = selection.after.max(selection.from).map(id_at);
        let is_behind = selection.is_continued || Some(last) <= after;
        Some(LastPage { after, last, is_paging: self.is_repeating || is_behind && !self.is_last })
    }

    fn into_page(self, selection: &Selection) -> ArchivePage {
        let exact = |one: &PartMessage| PageCursor::at(id_at(one.place)).to_string();
        let has_moved = |one: &&PartMessage| one.id != id_at(one.place).to_string();
        let is_paging = self.last_page(selection).is_some_and(|page| page.is_paging);
        // the last page ends with an id: from a cursor, a client would not get what has been delayed
        let last = self.messages.last().filter(|_| !selection.is_backward && !self.is_last);
        let cursor = last.filter(|last| is_paging || has_moved(last)).map(exact);
        let to_entry = |one: PartMessage| {
            let mut record = ArchiveRecord::new(0, one.stamp_millis, Box::default(), one.message);
            record.imported_id = Some(one.id.into());
            ArchiveEntry { id: id_at(one.place), record }
        };
        let entries = Vec::from_iter(self.messages.into_iter().map(to_entry));
        let is_whole = self.is_last && selection.from.is_none();
        let count = if is_whole { Some(entries.len() as u64) } else { self.count };
        // Dino stops unless `<first/>` is the id of a result, for which `parse` finds the place
        let mut page =
            ArchivePage { entries, is_last: self.is_last, count, cursor, ..ArchivePage::default() };
        if let Some(end) = self.progress.end {
            let side =
                if selection.is_backward { &mut page.earlier_cursor } else { &mut page.cursor };
            *side = Some(PageCursor::at(id_at(end)).to_string());
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn reads_for_subscribers_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("archive", "events of a subscriber");
        let selection = Selection {
            start: Some(1),
            end: Some(2),
            after: Some((3, 4)),
            before: None,
            from: Some((5, 6)),
            is_backward: false,
            is_continued: true,
            named: vec!["a".into()],
            max: 7,
            words: "w".into(),
            loose_bounds: vec![(3, 4)],
            search_limit: None,
        };
        let message =
            PartMessage { place: (1, 2), id: "a".into(), stamp_millis: 3, message: "m".into() };
        let part = Part {
            messages: vec![message],
            is_last: true,
            count: Some(4),
            is_repeating: false,
            upper_bounds: vec![(5, 6)],
            progress: SearchProgress::default(),
        };
        wire_format.check_encoding("selection", &postcard::to_vec(&selection).expect("plain"));
        wire_format.check_encoding("part", &postcard::to_vec(&part).expect("plain"));
        let [room, account] = ["r@c", "a@b"].map(|jid| BareJid::parse(jid).expect("an address"));
        let limit = SearchLimit::of_request();
        let progress = SearchProgress { end: Some((1, 2)), unused: limit };
        let search = RoomSearch { room, account, selection, limit };
        wire_format.check_encoding("search", &SEARCH.sample(&search, &Some((part, progress))));
        wire_format.finish();
    }
}
