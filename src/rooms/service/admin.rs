//! Operator commands for chat rooms: lists all rooms, and carries out the actions of `rooms::actions`. An
//! action runs at the room's home node, in the room's queue.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use jabiru_cluster::services::{Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_session_manager::dedup::DedupId;
use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use jabiru_store::merge::fields::without_field_times;
use jabiru_util::compact::{CompactCollect, CompactSort};
use jabiru_util::info;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::actions::{RoomAdminAction, RoomAdminCommand, RoomAdminOutcome, RoomError};
use crate::merge::close_room;
use crate::parts::StoredRoom;
use crate::parts::closed_room::ClosedRoom;
use crate::rows::fields::ROOMS;
use crate::service::MucService;
use crate::service::room_rows::RowContent;
use crate::state::RoomState;
use crate::state::step::RoomStep;

/// Maximum number of rooms in a page.
pub const PAGE_MAX: usize = 1_000;

/// Maximum total size, in bytes, of the addresses and names in a page of rooms. A page is sent as JSON in a
/// message of at most 1 MiB, which also needs space for the other fields and for escaping.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// Number of rows that are read from the disk at a time. It is small, because a row can exceed 500 KiB.
const READ_ROWS: usize = 32;

/// Asks a node for a page of the rooms that it runs, public or not.
pub(super) const ROOM_PAGE: Service<RoomPageRequest, RoomPagePart> =
    Service::new(43, "page of rooms", Codec::JSON, Codec::JSON);

/// Asks a node in which of its rooms an account is an occupant.
pub(super) const OCCUPIED_ROOMS: Service<BareJid, Vec<String>> =
    Service::new(49, "rooms of an occupant", Codec::JSON, Codec::JSON);

/// A chat room in a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RoomSummary {
    /// Address of the room.
    pub room: String,
    /// Name that users see.
    pub name: String,
    /// Number of occupants.
    pub occupants: usize,
    /// Whether the room remains when it is empty.
    pub is_persistent: bool,
    /// Whether the room is in the list that clients can request.
    pub is_public: bool,
}

/// A page of rooms, sorted by address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoomPage {
    /// The rooms.
    pub rooms: Vec<RoomSummary>,
    /// JID of the room at which the next page begins, or `None` if this is the last page.
    pub next: Option<String>,
    /// Nodes that did not answer. Non-persistent rooms on these nodes are missing from the page.
    pub silent: Vec<String>,
}

/// A request for a page of rooms. Sent as JSON, so that later versions can add fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RoomPageRequest {
    domain: Option<String>,
    from: String,
    limit: usize,
}

/// A page of rooms from a single source: a node's memory, or the disk. The second element is the address of
/// the first room that did not fit, or `None` if all fit.
type RoomPagePart = (Vec<RoomSummary>, Option<String>);

impl MucService {
    /// Returns one page of up to `limit` rooms, starting at the room JID `from`. Lists the rooms of
    /// `domain`, or of all domains if `domain` is `None`.
    ///
    /// # Errors
    /// [`StoreError`] if the persistent rooms cannot be read from the disk.
    pub async fn list_all_rooms(
        &self,
        domain: Option<&str>,
        from: &str,
        limit: usize,
    ) -> Result<RoomPage, StoreError> {
        let limit = limit.clamp(1, PAGE_MAX);
        let request =
            RoomPageRequest { domain: domain.map(str::to_owned), from: from.to_owned(), limit };
        let (mut parts, mut silent) = (Vec::new(), Vec::new());
        for (node, answer) in self.modules.cluster.call_all(ROOM_PAGE, &request).await {
            match answer {
                Ok(part) => parts.push(part),
                Err(_) => silent.push(node.name.to_string()),
            }
        }
        let (durable, end) = (Arc::clone(&self.modules.durable), end_of_page(&parts));
        let read = move || persistent_rooms(&durable, &request, end.as_deref());
        let persistent = spawn_blocking(read).await.map_err(|error| StoreError {
            place: "rooms".into(),
            reason: error.to_string().into(),
        })??;
        parts.insert(0, persistent);
        silent.compact_sort();
        let (rooms, next) = merge_pages(parts, limit);
        Ok(RoomPage { rooms, next, silent })
    }

    /// The rooms in which `account` is an occupant.
    ///
    /// # Errors
    /// [`RoomError::Unable`] if a node does not answer.
    pub async fn occupied_rooms(&self, account: &BareJid) -> Result<BTreeSet<String>, RoomError> {
        let mut rooms = BTreeSet::new();
        for (node, answer) in self.modules.cluster.call_all(OCCUPIED_ROOMS, account).await {
            rooms.extend(answer.map_err(|why| RoomError::Unable(format!("{}: {why}", node.name)))?);
        }
        Ok(rooms)
    }

    pub(super) fn occupied_rooms_here(&self, account: BareJid) -> Vec<String> {
        let mut rooms = Vec::new();
        self.replicas.for_each(|state| {
            if state.occupants().any(|occupant| occupant.account == account) {
                rooms.push(state.jid.to_string());
            }
        });
        rooms
    }

    /// Carries out an operator's command. Must run in the room's queue.
    pub(super) async fn execute_room_command(
        self: Arc<Self>,
        command: RoomAdminCommand,
    ) -> RoomAdminOutcome {
        let (room, action) = (&command.room, command.action);
        if self.node_of(room) != self.router.me() {
            return RoomAdminOutcome::Elsewhere;
        }
        if let Err(error) = self.open_for_operator(room).await {
            return RoomAdminOutcome::Refused(error);
        }
        let result = match (action, self.room_exists_here(room)) {
            (RoomAdminAction::Make { .. }, true) => Err(RoomError::Exists),
            (RoomAdminAction::Make { owner }, false) => {
                self.create_room_here(room, owner, Vec::new()).await
            }
            (RoomAdminAction::Close { reason }, true) => self.close_room_here(room, reason).await,
            (RoomAdminAction::Affiliate { account, affiliation }, true) => {
                self.affiliate_here(room, &[account], affiliation, "").await
            }
            (_, false) => Err(RoomError::Missing),
        };
        self.finish_changes(room).await;
        result.map_or_else(RoomAdminOutcome::Refused, |()| RoomAdminOutcome::Done)
    }

    pub(super) async fn close_room_here(
        &self,
        room: &BareJid,
        reason: String,
    ) -> Result<(), RoomError> {
        let closed = ClosedRoom::new(now_seconds(), Some(reason), None);
        if self.read_room(room, |state| state.stored.settings.is_persistent) == Some(true) {
            let write = self.write_room_row(room, RowContent::Ended(Some(&closed)), Vec::new());
            self.wait_for_store(room, write).await?;
        }
        let step = self.update_room(room, |state| close_room(state, &closed, DedupId::random()));
        let step = RoomStep { is_row_stored: true, ..step.ok_or(RoomError::Missing)? };
        let reader = self.running_reader(room);
        self.carry_out_step(room, step).await;
        let erasure = self.erasure_of_room(room).await;
        self.clear_room_data(room, reader).await;
        self.router.erasures.raise_or_warn(erasure).await;
        info!(%room, "room closed by an operator");
        Ok(())
    }

    /// Lists the requested rooms that this node holds in memory as their home node.
    pub(super) fn rooms_in_memory(&self, request: RoomPageRequest) -> RoomPagePart {
        let mut rooms = BTreeMap::new();
        self.replicas.visit_from(&request.from, |state| {
            if request.matches(state.jid.as_str(), state.jid.domain()) && state.exists() {
                rooms.insert(state.jid.to_string(), summary(state));
            }
            match rooms.len() > request.limit {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        });
        first_page(rooms, request.limit)
    }
}

impl RoomPageRequest {
    fn matches(&self, room: &str, domain: &str) -> bool {
        room >= self.from.as_str() && self.domain.as_deref().is_none_or(|wanted| wanted == domain)
    }
}

/// Reads the persistent rooms from their rows on the disk. These rows do not contain the occupants.
/// Stops before the address `end`. Blocks the thread.
fn persistent_rooms(
    durable: &DurableTables,
    request: &RoomPageRequest,
    end: Option<&str>,
) -> Result<RoomPagePart, StoreError> {
    let mut rooms = BTreeMap::new();
    let mut next = Some(request.from.as_bytes().to_vec());
    while let Some(from) = next {
        let page = durable.scan_table_blocking(&ROOMS, &from, READ_ROWS)?;
        for (room, (), row) in page.rows {
            let Ok(jid) = BareJid::parse(&room) else { continue };
            if rooms.len() > request.limit || end.is_some_and(|end| jid.as_str() >= end) {
                return Ok(first_page(rooms, request.limit));
            }
            if let Some(settings) = StoredRoom::decode_settings(without_field_times(&row))
                && settings.is_persistent
                && request.matches(jid.as_str(), jid.domain())
            {
                let stored = StoredRoom { settings, ..StoredRoom::default() };
                rooms.insert(jid.to_string(), summary(&RoomState::new(jid, stored)));
            }
        }
        next = page.next;
    }
    Ok(first_page(rooms, request.limit))
}

fn summary(state: &RoomState) -> RoomSummary {
    RoomSummary {
        room: state.jid.to_string(),
        name: state.title().to_owned(),
        occupants: state.occupant_count(),
        is_persistent: state.stored.settings.is_persistent,
        is_public: state.stored.settings.is_public,
    }
}

/// Takes as many rooms from the start of `rooms` as fit into one page. Also returns the next room's address.
fn first_page(rooms: BTreeMap<String, RoomSummary>, limit: usize) -> RoomPagePart {
    let (mut summaries, mut bytes) = (Vec::new(), 0);
    for (room, summary) in rooms {
        bytes += 2 * room.len() + summary.name.len();
        if summaries.len() >= limit || bytes > PAGE_BYTES_MAX && !summaries.is_empty() {
            return (summaries, Some(room));
        }
        summaries.push(summary);
    }
    (summaries, None)
}

/// The lowest address among the rooms that did not fit on their pages in `parts`.
fn end_of_page(parts: &[RoomPagePart]) -> Option<String> {
    parts.iter().filter_map(|(_, next)| next.clone()).min()
}

/// Merges pages of rooms from several sources into one page.
///
/// The first page in `parts` comes from this node's disk. Each further page comes from the memory
/// of one home node. If a room is listed twice, the entry from memory wins, because only that entry
/// includes the occupants.
///
/// A source may have more rooms than fit on its page. So that none of them is skipped, the merged
/// page ends before the first room that any source has left out.
fn merge_pages(parts: Vec<RoomPagePart>, limit: usize) -> RoomPagePart {
    let end = end_of_page(&parts);
    let summaries = parts.into_iter().flat_map(|(summaries, _)| summaries);
    let is_before_end = |summary: &RoomSummary| end.as_ref().is_none_or(|end| summary.room < *end);
    let summaries = summaries.filter(is_before_end).map(|summary| (summary.room.clone(), summary));
    let rooms: BTreeMap<String, RoomSummary> = summaries.collect_map();
    let (summaries, next) = first_page(rooms, limit);
    (summaries, next.or(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summaries(names: &[&str], occupants: usize) -> Vec<RoomSummary> {
        let summary = |name: &&str| RoomSummary {
            room: (*name).to_owned(),
            name: String::new(),
            occupants,
            is_persistent: true,
            is_public: true,
        };
        names.iter().map(summary).collect()
    }

    #[test]
    fn merged_page_ends_where_the_shortest_part_ends() {
        let disk = (summaries(&["a", "c"], 0), Some("e".to_owned()));
        let live = (summaries(&["b", "c", "d"], 2), Some("f".to_owned()));
        let late = (summaries(&["e", "g"], 1), None);
        let (page, next) = merge_pages(vec![disk.clone(), live.clone(), late.clone()], 9);
        let listed: Vec<_> =
            page.iter().map(|summary| (summary.room.as_str(), summary.occupants)).collect();
        assert_eq!(listed, [("a", 0), ("b", 2), ("c", 2), ("d", 2)]);
        assert_eq!(next.as_deref(), Some("e"));
        let (page, next) = merge_pages(vec![disk, live, late], 2);
        assert_eq!((page.len(), next.as_deref()), (2, Some("c")));
        assert_eq!(merge_pages(vec![(summaries(&["a"], 0), None)], 1).1, None);
    }
}
