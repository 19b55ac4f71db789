//! While a node cannot read an account's rows, it omits some presence and events (`unread_rows`). This module
//! sends them when the rows are readable again: it corrects the account's sessions as after a split, and
//! sends the account's presence to its subscribers. Until then, a second node has a copy of the list of
//! omissions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_util::backoff::Backoff;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::PresenceType;
use tokio::time::sleep;

use super::Presence;
use super::separation::recent::{ChangeTimes, Notes};
use crate::archive::period::Period;
use crate::extension::VisibleAccounts;
use crate::im::presence::empty_presence;
use crate::unread_rows::{Omissions, read_contacts};

/// Asks a node to keep a copy of the list of presence and events that the caller has omitted because rows
/// were unreadable. If the caller is lost, that node sends them.
const KEEP: Service<Omissions, ()> =
    Service::new(232, "copy of omitted presence", Codec::POSTCARD, Codec::POSTCARD).repeatable();

/// Asks a node to send its sessions the presence and events that were omitted while rows were unreadable. The
/// answer is `true` if it has done so.
const MAKE_UP: Service<Omissions, bool> =
    Service::new(233, "omitted presence and events", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(10 * 60))
        .repeatable();

/// The pauses before rows are read again. These are unmeasured defaults.
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The longest pause between two passes that send omitted presence. The pauses grow, so that a row that is
/// unreadable again and again does not flood the clients with presence. This is an unmeasured default.
const REST_MAX: Duration = Duration::from_secs(60);

/// The least time between two updates of another node's copy of the list of omitted presence and events.
const COPY_PAUSE: Duration = Duration::from_millis(50);

impl Presence {
    pub(super) fn serve_omissions(self: &Arc<Self>) {
        let cluster = &self.modules.cluster;
        cluster.serve(KEEP, self, |this, omissions, reply| {
            this.omissions_of_others.lock().insert(reply.from(), omissions);
            reply.send(&());
        });
        cluster.serve_async(MAKE_UP, self, |this, omissions| async move {
            this.make_up_here(omissions).await.is_some()
        });
    }

    pub(super) fn take_over_omissions(&self, lost: NodeId) {
        let omissions = self.omissions_of_others.lock().remove(&lost);
        self.modules.unread.merge(omissions.unwrap_or_default());
    }

    /// Whether `viewer` is allowed to see the presence of `account`. If the rows cannot be read, returns
    /// `false`, and the presence is sent later.
    pub(super) fn may_show(&self, account: &BareJid, viewer: &Jid) -> bool {
        self.modules.may_see(account, viewer).unwrap_or_else(|error| {
            self.modules.note_unread(account, read_contacts, &error);
            false
        })
    }

    /// Keeps a second node's copy of the list of omissions up to date. Never returns.
    pub(super) async fn copy_omissions(&self) {
        let cluster = &self.modules.cluster;
        let mut state = self.modules.unread.watch();
        let mut members = cluster.watch_members();
        let mut keeper: Option<NodeId> = None;
        loop {
            tokio::select! {
                Ok(()) = state.changed() => {}
                Ok(()) = members.changed(), if !self.modules.unread.is_empty() => {}
            }
            let omissions = state.borrow_and_update().omissions.clone();
            let present = cluster.members();
            // falls back to any member: a node whose disk fails is no backup node, but can hold this list
            keeper = keeper
                .filter(|node| present.contains(*node))
                .or_else(|| present.backup_node(b"omissions", present.me()))
                .or_else(|| present.others().next().map(|member| member.node.id));
            if let Some(node) = keeper
                && cluster.call(KEEP, node, &omissions).await == Err(CallError::TimedOut)
            {
                state.mark_changed();
            }
            sleep(COPY_PAUSE).await;
        }
    }

    /// Sends the omitted presence and events of each account once its rows can be read again. Never returns.
    pub(super) async fn make_up_for_omissions(self: &Arc<Self>) {
        let unread = &self.modules.unread;
        let mut rests = Backoff::new(Duration::from_millis(50), REST_MAX);
        loop {
            let begin = Instant::now();
            let due = unread.begin(&self.wait_for_readable_accounts().await);
            if begin.elapsed() > REST_MAX {
                rests.reset();
            }
            if !self.make_up(&due).await {
                unread.merge(due);
            }
            unread.finish();
            sleep(rests.next_pause()).await;
        }
    }

    async fn wait_for_readable_accounts(&self) -> BTreeSet<BareJid> {
        let mut state = self.modules.unread.watch();
        let mut backoff = READ_BACKOFF;
        loop {
            let _ = state.wait_for(|state| !state.reads.is_empty()).await;
            sleep(backoff.next_pause()).await;
            let reads = state.borrow().reads.clone();
            let durable = Arc::clone(&self.modules.durable);
            let names: Vec<&str> = reads.keys().map(BareJid::as_str).collect();
            durable.load_all(names).await;
            let read_all = move || {
                let mut readable = BTreeSet::new();
                for (account, read) in reads {
                    if durable.is_loaded(account.as_str()) && read(&durable, &account).is_ok() {
                        readable.insert(account);
                    }
                }
                readable
            };
            let readable = spawn_blocking(read_all).await.unwrap_or_default();
            if !readable.is_empty() {
                return readable;
            }
        }
    }

    /// Has all nodes send the omitted presence and events in `due`. Returns whether all have succeeded.
    async fn make_up(self: &Arc<Self>, due: &Omissions) -> bool {
        Arc::clone(&self.router.adoption).wait_for_other_nodes().await;
        let this = Arc::clone(self);
        let omissions = due.clone();
        if spawn_blocking(move || this.show_again(&omissions)).await.is_err() {
            return false;
        }
        let answers = self.modules.cluster.call_all(MAKE_UP, due).await;
        answers.into_iter().all(|(_, answer)| answer == Ok(true))
    }

    /// Sends subscribers the presence of the accounts in `omissions`. Subscribers at other domains get only
    /// the omitted unavailable presence here; each session's own node sends them the rest (`make_up_here`).
    fn show_again(&self, omissions: &Omissions) {
        for (from, to) in &omissions.farewells {
            let account = from.bare();
            if to.is_none()
                && omissions.accounts.contains_key(&account)
                && from.to_full().is_some_and(|jid| !self.is_available(&jid))
            {
                let farewell = empty_presence(PresenceType::Unavailable, from.clone(), None);
                self.broadcast(&farewell, self.watchers(&account, &self.contacts(&account)));
            }
        }
        for account in omissions.accounts.keys() {
            for viewer in self.watchers(account, &self.contacts(account)) {
                if self.modules.serves(viewer.domain()) {
                    self.show(account, viewer.as_jid());
                }
            }
        }
    }

    async fn make_up_here(self: &Arc<Self>, omissions: Omissions) -> Option<()> {
        let Omissions { accounts, farewells } = omissions;
        let period = Period { first: accounts.values().min().copied()?, last: u64::MAX };
        let mut sessions = Vec::new();
        for account in accounts.keys() {
            sessions.extend(self.router.resumption.sessions_here(account.as_str()));
        }
        let handle = self.router.handle();
        let mut is_done = true;
        if !sessions.is_empty() {
            let notes = Notes { all: farewells.into_iter().collect(), ..Notes::default() };
            let period = Period { last: self.modules.cluster_micros(), ..period };
            let answers = vec![(self.router.me(), notes)];
            let separation = self.correct_by(period, sessions, answers, ChangeTimes::new()).await?;
            for session in separation.sessions.iter().filter(|session| session.is_available()) {
                self.send_requests(session, &self.contacts(&session.jid.bare()));
                self.router.hooks.report_visible_accounts(session, &VisibleAccounts::All);
            }
            is_done = self.correct_rooms_and_items(&separation).await;
        }
        let this = Arc::clone(self);
        let send_events = move || {
            for (account, first) in accounts {
                for hooks in this.router.local_router.presence_hooks() {
                    hooks.send_events_again(&handle, &account, Period { first, ..period });
                }
            }
        };
        spawn_blocking(send_events).await.ok()?;
        self.modules.unread.reach_back(period.first);
        is_done.then_some(())
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn omissions_keep_their_wire_format() {
        let [from, to] = ["a@b/c", "d@e"].map(|jid| Jid::parse(jid).expect("an address"));
        let omissions =
            Omissions { accounts: [(to.bare(), 7)].into(), farewells: [(from, Some(to))].into() };
        let mut wire_format = WireFormatTest::load("router", "omitted presence");
        wire_format.check_encoding("copy", &KEEP.sample(&omissions, &()));
        wire_format.check_encoding("correction", &MAKE_UP.sample(&omissions, &true));
        wire_format.finish();
    }
}
