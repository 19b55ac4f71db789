//! The sessions that one part of an outbox has reported as started, and not as ended. They are rows
//! beside the events, and change in the same commit. So the starts and ends of an address alternate,
//! and an end that no node could report is found by a comparison with the session table.

use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

use jabiru_host::thread::spawn_blocking;
use jabiru_router::extension::Modules;
use jabiru_session_manager::server_events::EventKind;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_util::unix_time::now_millis;
use serde::{Deserialize, Serialize};
use tokio::task::yield_now;

use crate::webhooks::event::{Event, SessionChange, account_of};
use crate::webhooks::outbox;
use crate::webhooks::receiver::Receiver;
use crate::webhooks::row_keys::RowKeys;

/// The open sessions, each under a key that the writing node has chosen.
pub(super) const OPEN_SESSIONS: OwnerTable<[u8], OpenSession> =
    OwnerTable::of_names(169, "sessions that webhooks know").with_backup(BackupPolicy::Excluded);

/// Number of rows that are read before other tasks run.
const PAGE_ROWS: usize = 512;

/// A row of [`OPEN_SESSIONS`]. New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenSession {
    jid: Box<str>,
    /// The bind stamp at the start. A session that is resumed or adopted has a greater one.
    bound: u64,
    /// Makes the ids of both events.
    number: u64,
}

impl PostcardValue for OpenSession {}

/// The rows of one part, in the memory of its home node.
pub(super) struct OpenSessions {
    part: Box<str>,
    modules: Arc<Modules>,
    keys: RowKeys,
    by_jid: HashMap<Box<str>, (Arc<[u8]>, OpenSession)>,
    /// Whether `by_jid` has what is stored, with `changes`.
    is_loaded: bool,
    /// What the next commit writes.
    changes: Vec<DurableChange>,
    /// The keys that it removes.
    removed: Vec<Arc<[u8]>>,
    /// The addresses in which the last comparison found a difference.
    doubts: Vec<Box<str>>,
}

impl OpenSessions {
    pub(super) fn new(part: Box<str>, modules: Arc<Modules>) -> Self {
        Self {
            part,
            modules,
            keys: RowKeys::new(),
            by_jid: HashMap::new(),
            is_loaded: false,
            changes: Vec::new(),
            removed: Vec::new(),
            doubts: Vec::new(),
        }
    }

    /// After a change of the members, other nodes may have written rows, and sessions may be on
    /// their way to this node's table.
    pub(super) fn members_changed(&mut self) {
        (self.keys, self.is_loaded) = (RowKeys::new(), false);
        self.doubts.clear();
    }

    /// Reads the rows, unless this node knows them.
    pub(super) async fn load(&mut self) -> Result<(), StoreError> {
        if self.is_loaded {
            return Ok(());
        }
        self.modules.durable.flush().await;
        self.by_jid.clear();
        let (mut from, mut twins) = (Some(Vec::new()), Vec::new());
        while let Some(start) = from {
            let rows = self.modules.durable.load(&self.part).await?;
            let page = rows.page(&OPEN_SESSIONS, &start, PAGE_ROWS)?;
            for (key, row) in page.rows {
                // both sides of a network split may have a row for one address
                let older = match self.by_jid.get(&row.jid) {
                    Some((_, other)) if other.bound > row.bound => Some(key.into()),
                    _ => self.by_jid.insert(row.jid.clone(), (key.into(), row)).map(|(key, _)| key),
                };
                twins.extend(older.map(|key| OPEN_SESSIONS.remove(&self.part, &key)));
            }
            from = page.next;
            yield_now().await;
        }
        for twins in twins.chunks(PAGE_ROWS) {
            // after an error, they are found again
            let _ = self.modules.durable.change(twins.to_vec()).await;
        }
        self.is_loaded = true;
        Ok(())
    }

    /// Notes a change, and returns its events, each with its kind. A change that is repeated or
    /// outdated has none.
    pub(super) fn apply(&mut self, change: SessionChange) -> Vec<(EventKind, Event)> {
        let SessionChange { jid, bound, start, millis } = change;
        let known = self.by_jid.get(&jid).map(|(_, open)| open.bound);
        if known.is_some_and(|known| known > bound || (known == bound && start.is_some())) {
            return Vec::new();
        }
        let (mut events, former) = (Vec::new(), self.by_jid.remove(&jid));
        let mut report = |kind, number, is_replaced| {
            let event = Event::of_session(kind, (&jid, number), is_replaced, millis);
            events.extend(event.map(|event| (kind, event)));
        };
        if let Some((key, open)) = former {
            report(EventKind::SessionEnded, open.number, Some(start.is_some()));
            self.changes.push(OPEN_SESSIONS.remove(&self.part, &key));
            self.removed.push(key);
        }
        if let Some(number) = start {
            report(EventKind::SessionStarted, number, None);
            let key = self.keys.take(Instant::now());
            let open = OpenSession { jid: jid.clone(), bound, number };
            self.changes.push(OPEN_SESSIONS.put(&self.part, &key, &open));
            self.by_jid.insert(jid, (key, open));
        }
        events
    }

    /// The rows that [`Self::apply`] has changed. [`Self::end_commit`] must follow.
    pub(super) fn take_changes(&mut self) -> Vec<DurableChange> {
        take(&mut self.changes)
    }

    /// Notes whether the changes are stored.
    pub(super) fn end_commit(&mut self, is_stored: bool) {
        self.is_loaded &= is_stored;
        for key in take(&mut self.removed).into_iter().filter(|_| is_stored) {
            self.keys.release(key, Instant::now());
        }
    }

    /// Whether [`Self::compare`] has found differences.
    pub(super) fn has_doubts(&self) -> bool {
        !self.doubts.is_empty()
    }

    /// Compares the stored rows with the session table, and notes the differences. Only for a
    /// `follower` does it look for sessions without a row.
    pub(super) async fn compare(&mut self, follower: Option<&Receiver>) -> Result<(), StoreError> {
        self.is_loaded = false;
        self.load().await?;
        let mut addresses =
            if follower.is_some() { self.live_addresses().await } else { Vec::new() };
        addresses.retain(|jid| {
            !self.by_jid.contains_key(jid)
                && follower.is_some_and(|one| one.covers(&self.modules, account_of(jid)))
        });
        addresses.extend(self.by_jid.keys().cloned());
        self.doubts.clear();
        for page in addresses.chunks(PAGE_ROWS) {
            let differs = |jid: &&str| self.difference(jid).is_some();
            let found: Vec<_> =
                page.iter().map(Box::as_ref).filter(differs).map(Box::from).collect();
            self.doubts.extend(found);
            yield_now().await;
        }
        Ok(())
    }

    /// The changes for the noted differences that are still there.
    pub(super) fn corrections(&mut self) -> Vec<SessionChange> {
        take(&mut self.doubts).iter().filter_map(|jid| self.difference(jid)).collect()
    }

    /// The addresses of the sessions of this part's accounts.
    async fn live_addresses(&self) -> Vec<Box<str>> {
        let (cluster, part) = (Arc::clone(&self.modules.cluster), outbox::number_of(&self.part));
        let search = spawn_blocking(move || {
            let mut addresses = Vec::new();
            cluster.tables().sessions.for_each(|entry| {
                if Some(outbox::part_of(account_of(&entry.row.jid))) == part {
                    addresses.push(entry.row.jid);
                }
            });
            addresses
        });
        search.await.unwrap_or_default()
    }

    /// The change that makes the row of an address agree with the session table. That table has the
    /// resumable sessions of a lost node until it is known whether they were adopted.
    fn difference(&self, jid: &str) -> Option<SessionChange> {
        let sessions = &self.modules.sessions;
        let live = sessions.of(account_of(jid)).into_iter().find(|entry| *entry.row.jid == *jid);
        let (bound, start) = match (self.by_jid.get(jid), live) {
            (Some((_, open)), None) => (open.bound, None),
            // its node was taken for lost, so the ids of its stamp may have been used
            (None, Some(entry)) => (entry.row.bound, Some(rand::random())),
            _ => return None,
        };
        Some(SessionChange { jid: jid.into(), bound, start, millis: now_millis() })
    }
}

#[cfg(test)]
mod tests {
    use jabiru_store::table::RowValue;

    use super::*;

    #[test]
    fn open_sessions_of_webhooks_keep_their_format() {
        let row = OpenSession { jid: "a/b".into(), bound: 300, number: 7 };
        assert_eq!(row.to_row(), [3, b'a', b'/', b'b', 0xac, 2, 7][..]);
    }
}
