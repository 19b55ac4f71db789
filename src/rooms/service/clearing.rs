//! Deletes the data of a room when the room ends. Before a room is created, deletes what an earlier room of
//! that name has left.
//!
//! Absent nodes might run a namesake (`namesakes`). So while nodes are absent, a room deletes only its own
//! data. Other data under its name is ignored, and deleted when all nodes are back and none has the room.
//!
//! During a standstill of this node, other nodes might create the room. So after a standstill, this node asks
//! them again before it deletes anything.

use std::borrow::Borrow;

use jabiru_cluster::status::standstill::request_start;
use jabiru_router::archive::rooms::{Clearing, Founder, RoomReader, Sending};
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::reads::owner_rows::OwnerRows;
use jabiru_store::table::{OwnerTable, RowKey, RowValue};
use jabiru_xmpp::jid::BareJid;
use tokio::time::timeout;

use crate::merge::namesakes::{archive_start, displacement_key, is_opened, start_key, time_in};
use crate::messages::history::oldest_micros;
use crate::parts::creation::Creation;
use crate::rows::fields::ROOMS;
use crate::rows::granted::Granted;
use crate::rows::tables::{
    CREATOR, DETAILS, Detail, FORMER_OWNERS, HATS, INDEXED, LAST_USE, MEMBERS, NICKS, OWN_ROWS,
    REGISTRATIONS, SUBSCRIBERS, WORN_HATS, succession_key,
};
use crate::service::MucService;
use crate::service::further_rows::BATCH_ROWS_MAX;
use crate::service::own_rows::{UNFINISHED, deletion_note, note_key, note_of};
use crate::service::room_rows::MERGED_ROW_TIME_MAX;
use crate::state::RoomState;

/// How many rows a request deletes when it ends a room; later jobs delete the rest. A request may use 100 ms
/// of CPU. These rows take a quarter of that, at the measured maximum of 50 µs for each.
const FIRST_ROWS_MAX: usize = 500;

/// The founders of two merged copies, and the time of their oldest message. These decide where the merged
/// room's archive begins.
#[derive(Debug, Clone, Copy)]
pub(super) struct MergedRooms {
    founders: [Founder; 2],
    oldest_micros: Option<u64>,
}

impl MergedRooms {
    pub(super) fn of(sides: [&RoomState; 2]) -> Option<Self> {
        sides.iter().all(|side| side.exists()).then(|| Self {
            founders: sides.map(|side| side.founder),
            oldest_micros: sides.into_iter().filter_map(oldest_micros).min(),
        })
    }
}

/// Adds removals for the first rows of a table, until `removals` has about `count` entries. With `only`,
/// removes only the rows of that founder. Returns whether the end of the table was reached.
fn remove_page<K: RowKey<Parsed: Borrow<K>> + ?Sized, V: RowValue>(
    rows: &OwnerRows<'_>,
    table: &OwnerTable<K, V>,
    only: Option<Founder>,
    count: usize,
    removals: &mut Vec<DurableChange>,
) -> Result<bool, StoreError> {
    let mut next = Some(Vec::new());
    while let Some(from) = next.take_if(|_| removals.len() < count) {
        let page = rows.page(table, &from, count)?;
        for (key, value) in &page.rows {
            if only.is_none_or(|own| Founder::split_off(&value.to_row()).1 == own) {
                removals.push(table.remove(rows.owner(), key.borrow()));
            }
        }
        next = page.next;
    }
    Ok(next.is_none())
}

fn has_rows_of_namesake(rows: &OwnerRows<'_>, founder: Founder) -> Result<bool, StoreError> {
    Ok(founder != Founder::ANY
        && (rows.all(&DETAILS)?.iter().any(|(_, row)| row.1.differs_from(founder))
            || rows.all(&HATS)?.iter().any(|(_, row)| row.1.differs_from(founder))
            || (rows.page(&MEMBERS, b"", BATCH_ROWS_MAX)?.rows.iter())
                .any(|(_, row)| row.1.differs_from(founder))))
}

/// The change that removes the room's row. If the room ends while nodes are absent, a copy of this change is
/// stored in `OWN_ROWS`, as a record that the room has ended.
fn end_of(name: &BareJid) -> DurableChange {
    ROOMS.remove(name.as_str(), &())
}

pub(super) fn put_time(name: &BareJid, key: &str, micros: u64, founder: Founder) -> DurableChange {
    DETAILS.put(name.as_str(), key, &Granted(Detail(micros.to_string()), founder))
}

impl MucService {
    /// When the room's end was recorded. An end is recorded only if nodes were absent at the time.
    async fn noted_end(&self, name: &BareJid) -> Result<Option<u64>, StoreError> {
        let key = note_key(Founder::ANY, &end_of(name));
        let note =
            self.modules.durable.load(name.as_str()).await?.stored_row(&OWN_ROWS, &key[..])?;
        Ok(note.filter(|row| row.value.is_some()).map(|row| row.stamp.time))
    }

    /// Chooses the founder for a room that `owner` is about to create. Absent nodes might still run a former
    /// room of this name. The new room then needs a different founder, or it would get the former room's
    /// private messages and members.
    pub(super) async fn choose_founder(
        &self,
        name: &BareJid,
        owner: Option<&BareJid>,
    ) -> Result<Founder, ChangeError> {
        let founder = Founder::of(name, owner);
        if self.has_rows_of_all_nodes() {
            return Ok(founder);
        }
        let emptied = self.separations.awaited_private_founder(name).map(u64::from);
        let Some(former) = self.noted_end(name).await?.or(emptied) else { return Ok(founder) };
        Ok(founder.after(former))
    }

    /// A random number that tells a new room from its namesakes, or 0 if there can be no namesake.
    pub(super) fn new_creation(&self) -> Creation {
        if self.has_rows_of_all_nodes() { Creation::default() } else { Creation::random() }
    }

    /// Deletes about `count` rows of an ended room with this `founder`, but no rows of its namesakes. Returns
    /// whether all rows are deleted.
    pub(super) async fn clear_some_rows(
        &self,
        name: &BareJid,
        founder: Founder,
        count: usize,
    ) -> Result<bool, ChangeError> {
        let rows = self.modules.durable.load(name.as_str()).await?;
        let mut removals = self.end_notes(&rows, founder)?;
        for table in [&INDEXED, &LAST_USE, &CREATOR] {
            let is_stored = rows.get(table, &())?.is_some();
            removals.extend(is_stored.then(|| table.remove(name.as_str(), &())));
        }
        // If a namesake has rows too, only rows marked with this room's founder are removed: unmarked rows
        // might be the namesake's. No registration stays, as it would subscribe its account to a new room.
        let only = has_rows_of_namesake(&rows, founder)?.then_some(founder);
        if only.is_some() {
            self.counted_rooms.lock().rooms.remove(name);
        }
        let is_done = !rows.has_any(&DETAILS, b"")?
            || remove_page(&rows, &MEMBERS, only, count, &mut removals)?
                && remove_page(&rows, &REGISTRATIONS, None, count, &mut removals)?
                && remove_page(&rows, &SUBSCRIBERS, only, count, &mut removals)?
                && remove_page(&rows, &NICKS, only, count, &mut removals)?
                && remove_page(&rows, &WORN_HATS, only, count, &mut removals)?
                && remove_page(&rows, &HATS, only, count, &mut removals)?
                && remove_page(&rows, &FORMER_OWNERS, only, count, &mut removals)?
                && remove_page(&rows, &DETAILS, only, count, &mut removals)?;
        // a row marks the deletion as unfinished, from before the first removal until after the last
        let note = deletion_note(name);
        removals.retain(|removal| removal.stored_key() != note.stored_key());
        match (is_done, rows.get(&OWN_ROWS, UNFINISHED)?.is_some()) {
            (false, false) => removals.insert(0, note),
            (true, true) => removals.push(OWN_ROWS.remove(name.as_str(), UNFINISHED)),
            _ => {}
        }
        if !removals.is_empty() {
            self.store_unnoted_rows(name, removals).await?;
        }
        Ok(is_done)
    }

    /// Prepares the creation of a room: deletes or hides all that an earlier room of this name has left. If
    /// this node has a standstill, other nodes might create the room meanwhile. If they have, this node opens
    /// their room and stops deleting.
    pub(super) async fn clear_for_creation(
        &self,
        name: &BareJid,
        founder: Founder,
    ) -> Result<(), ChangeError> {
        let standstill = &self.modules.cluster.standstill;
        let mut checked = request_start();
        loop {
            if standstill.take_new(&mut checked) {
                standstill.settled().await;
                Box::pin(self.open_again(name)).await?;
                if self.room_exists_here(name) {
                    return Ok(());
                }
            } else {
                let mut work = Box::pin(self.clear_leftovers(name, founder));
                if let Some(result) = standstill.interrupting(work.as_mut()).await {
                    return result;
                }
            }
        }
    }

    /// Asks the other nodes again for a room that this node did not find, and opens the room if it exists.
    async fn open_again(&self, name: &BareJid) -> Result<(), ChangeError> {
        self.separations.wait_for_members(name, self.router.me()).await;
        let creator = self.read_room(name, |state| state.home.creator.clone()).flatten();
        self.replicas.unload(name.as_str()).await;
        if self.open_room(name).await.is_err() || self.may_room_exist_elsewhere(name) {
            let text = "a node that may have this room does not answer; try again in a minute";
            return Err(ChangeError::Store(text.into()));
        }
        if !self.room_exists_here(name) {
            self.update_room(name, |state| state.home.creator = creator);
        }
        Ok(())
    }

    async fn clear_leftovers(&self, name: &BareJid, founder: Founder) -> Result<(), ChangeError> {
        let (own, clearing) = if self.has_rows_of_all_nodes() {
            (Founder::ANY, Clearing::All)
        } else {
            (founder, Clearing::Nothing)
        };
        let durable = &self.modules.durable;
        let mut times = Vec::new();
        if clearing == Clearing::Nothing && self.noted_end(name).await?.is_some() {
            // starts the new room's archive at the earliest position that one of its messages can get
            let now = durable.cluster_time_millis().saturating_mul(1_000);
            let first = now.saturating_sub(Sending::PROMPT_MICROS_MAX);
            times.push(put_time(name, &succession_key(founder), first, founder));
        }
        // clears the vCard before the rows, because one of the rows says which room the vCard belongs to
        self.clear_vcard(name, own).await?;
        while !self.clear_some_rows(name, own, BATCH_ROWS_MAX).await? {
            // stops on a store error, because the loop would otherwise find the same rows for ever
            durable.store_error().map_or(Ok(()), Err)?;
        }
        if let Some(last) = self.clear_archive(name, clearing).await? {
            times.push(put_time(name, &start_key(founder), last.saturating_add(1), founder));
        }
        if !times.is_empty() {
            self.store_unnoted_rows(name, times).await?;
        }
        let creation = self.new_creation();
        // sets the founder now, so that the copy which the first step sends to the backup node has it
        self.update_room(name, |state| {
            if !state.exists() {
                state.founder = own;
                state.home.creation = creation;
            }
        });
        Ok(self.refresh_rows(name).await?)
    }

    /// Deletes an ended room's archive, its vCard, and its rows of members, subscribers and options. If the
    /// room is large or the store fails, later jobs (`upkeep`) finish the work.
    pub(super) async fn clear_room_data(&self, name: &BareJid, reader: RoomReader) {
        let founder = reader.founder;
        let mut cleared = Box::pin(async {
            let (own, clearing) = if self.has_rows_of_all_nodes() {
                (Founder::ANY, Clearing::All)
            } else if self.modules.durable.is_in_database() && self.read_row(name).await?.is_none()
            {
                // Keeps the messages of a temporary room. A namesake might be writing to the shared database,
                // and its messages cannot be told from this room's. A persistent room has no such namesake,
                // because all nodes read the same row from the database.
                (founder, Clearing::Nothing)
            } else {
                (founder, Clearing::Own(reader))
            };
            self.clear_archive(name, clearing).await?;
            self.clear_vcard(name, own).await?;
            // deletes more rows now if nodes are absent: later jobs might have to wait for their return
            let count = if clearing == Clearing::All { FIRST_ROWS_MAX } else { BATCH_ROWS_MAX };
            let is_done = self.clear_some_rows(name, own, count).await?;
            if clearing != Clearing::All {
                // records the room's end, so that `review_notes` deletes the rest when all nodes are back
                let note = note_of(name, Founder::ANY, &end_of(name));
                self.store_unnoted_rows(name, vec![note]).await?;
            }
            Ok::<_, ChangeError>((!is_done).then_some(own))
        });
        let standstill = &self.modules.cluster.standstill;
        if standstill.take_new(&mut request_start()) {
            return self.plan_clearing(name, reader);
        }
        match standstill.interrupting(cleared.as_mut()).await {
            Some(Ok(None)) => {}
            Some(Ok(Some(own))) => self.plan_further_rows(name, own),
            Some(Err(_)) | None => self.plan_clearing(name, reader),
        }
    }

    /// Whether an owner has changed the room from private to non-private. `false` if the rows cannot be read.
    pub(super) async fn was_opened(&self, name: &BareJid, founder: Founder) -> bool {
        let rows = self.modules.durable.load(name.as_str()).await;
        rows.and_then(|rows| is_opened(&rows, founder)).unwrap_or(false)
    }

    /// Lets an open room replace a private namesake; the caller has checked `may_displace`. Returns `false`
    /// instead if an owner has changed the room from private to open. Stores the time of the replacement, so
    /// that the room never shows the namesake's messages, even if it is made private later.
    pub(super) async fn displace_private(&self, name: &BareJid, founder: Founder) -> bool {
        if self.was_opened(name, founder).await {
            return false;
        }
        let newest = self.router.archive().log().map_or(0, |log| log.last_micros() + 1);
        let end = self.modules.durable.cluster_time_micros().max(newest);
        let change = put_time(name, &displacement_key(founder), end, founder);
        // a failure is only logged: even without this row, an open room hides the namesake's messages
        let _ = self.store_unnoted_rows(name, vec![change]).await;
        true
    }

    /// After a merge, moves the start of the room's archive back to that of the other copy, if that is
    /// earlier. Must run in the room's queue.
    pub(super) async fn follow_merged_archive(&self, name: &BareJid) -> Option<()> {
        let (merged, founder) = self
            .replicas
            .read(name.as_str(), |home| Some((home.local.merged_rooms?, home.state.founder)))??;
        let durable = &self.modules.durable;
        // the room must not wait for the database; a later stanza tries again
        if durable.is_in_database() && durable.database_status()?.away_since.is_some() {
            return None;
        }
        let has_all_rows = durable.has_caught_up() && durable.store_error().is_none();
        // has a timeout, because the database might be unreachable without this node knowing yet
        timeout(MERGED_ROW_TIME_MAX, durable.refresh(name.as_str())).await.ok()?.ok()?;
        let rows = durable.load(name.as_str()).await.ok()?;
        let key = start_key(founder);
        if let Some(start) = time_in(&rows, &key).ok()? {
            let other_start = match merged.founders.into_iter().find(|it| it.differs_from(founder))
            {
                Some(other) => archive_start(&rows, other).ok()?.or(has_all_rows.then_some(0)),
                // copies with the same founder share one stored start, so their oldest message is used below
                None => None,
            };
            if let Some(lower) = other_start.or(merged.oldest_micros).filter(|it| *it < start) {
                let change = put_time(name, &key, lower, founder);
                // a failure is logged, and the next stanza tries again
                Box::pin(self.store_unnoted_rows(name, vec![change])).await.ok()?;
            }
        }
        if has_all_rows {
            self.replicas.update(name.as_str(), |home| home.local.merged_rooms = None);
        }
        Some(())
    }
}
