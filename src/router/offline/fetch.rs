//! Brings messages from the mailbox to sessions of this node, and tells sessions to fetch them.
//!
//! A session fetches when it begins to accept messages, when it has moved to this node without its client,
//! and when the mailbox has received messages that the session lacks. A resumption causes no fetch.
//!
//! During a fetch, the session holds back new messages. If the home node does not answer, the session waits
//! up to 11 s, which lets another node replace a home node whose disk hangs. With a database or a single
//! node, it waits only 3 s.
//!
//! After a split, a fetch waits up to 10 s for the mailbox rows of the other side, or 30 s while rows keep
//! arriving. Messages whose rows come later are delivered out of order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::{EphemeralRow, RowChange, SessionRow};
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{CallError, Codec, Reply, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty};
use jabiru_session_manager::offline::delivery::{OfflinePage, OfflinePageRequest};
use jabiru_session_manager::offline::{dedup_id_of, time_in};
use jabiru_session_manager::offline_rules::{OfflineDecision, decide_offline};
use jabiru_session_manager::session::{
    BoundSession, CONTINUED, DISCONNECTED, MessageHold, SessionNumber, SessionRef,
    SessionWriteError,
};
use jabiru_session_manager::sessions::SessionEntries;
use jabiru_store::owner_of;
use jabiru_util::supervision::{catch_panic, fault, spawn};
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::{mpsc, oneshot};

use super::OfflineMessages;
use super::queues::{accepts_messages, are_all_disconnected};
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};
use crate::extension::reach::Way;
use crate::session_ref;

/// Asks the home node of the given account to tell the account's sessions to fetch its mailbox.
pub(super) const OFFER: Service<Box<str>, ()> =
    Service::new(75, "offer of offline messages", Codec::POSTCARD, Codec::POSTCARD);

/// After a handover, asks the successor's node to fetch the offline messages in place of the predecessor.
pub(super) const FETCH: Service<SessionNumber, ()> =
    Service::new(78, "offline messages of a former session", Codec::POSTCARD, Codec::POSTCARD)
        .repeatable();

/// Maximum number of attempts to fetch messages from a home node that does not answer. With the pauses
/// between them, the attempts take longer than the cluster needs to detect a lost node.
const TRIES_MAX: u32 = 10;

/// After this many unanswered attempts, a session stops holding back new messages. The last one begins after
/// 7 s or more, so it reaches the next home node: a node whose disk hangs is replaced after about 6 s.
const HELD_TRIES_MAX: u32 = 3;

/// Pause before a home node that has not answered is asked again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Stored messages may fill at most `1 / OUTBOX_SHARE` of a session's outbox. The rest is reserved
/// for new stanzas. This is an unmeasured default.
const OUTBOX_SHARE: usize = 4;

impl OfflineMessages {
    /// Handles changes to the session table. When a session on another node begins to accept messages, the
    /// account's home node tells it to fetch the mailbox: messages may have been stored in the meantime.
    pub(crate) fn handle_session_rows(&self, changes: &[RowChange]) {
        for change in changes.iter().filter(|change| change.owner != self.router.me()) {
            let Some(EphemeralRow::Session(row)) = &change.new else { continue };
            let (has_accepted, was_away) = match &change.old {
                Some(EphemeralRow::Session(old)) => {
                    (accepts_messages(old), old.flags & DISCONNECTED != 0)
                }
                _ => (row.flags & CONTINUED != 0, true),
            };
            let Some(account) = self.account_at_home(row) else { continue };
            if !has_accepted {
                self.offer_to_connected(&account);
            } else if was_away {
                let resumed = SessionRef { owner: change.owner, number: change.number };
                self.router.hooks.report_connected_session(&account, resumed);
            }
        }
    }

    /// Tells sessions on the newly joined `node` to fetch their offline messages. This covers only
    /// accounts whose home node is this node.
    pub(crate) fn handle_joined_node(&self, node: NodeId) {
        let this = Arc::clone(&self.router.offline);
        spawn_blocking(move || {
            let sessions = &this.modules.cluster.tables().sessions;
            sessions.for_each_of(node, |entry| {
                if let Some(account) = this.account_at_home(&entry.row) {
                    catch_panic(|| this.request_fetch(&account));
                }
            });
        });
    }

    /// Returns the account of `row`, if the session accepts messages and this is the account's home node.
    fn account_at_home(&self, row: &SessionRow) -> Option<BareJid> {
        let account = accepts_messages(row).then(|| Jid::parse(&row.jid))?.ok()?.bare();
        self.is_home_node_of(&account).then_some(account)
    }

    /// Tells sessions of `accounts` to fetch their offline messages. Called when replication has
    /// brought such messages from another node. That node stored the messages because it could not
    /// see the sessions: it was running alone, or was on the other side of a network split.
    pub fn handle_stored_messages(&self, accounts: &[Box<str>]) {
        let accounts = accounts.iter().filter_map(|account| BareJid::parse(account).ok());
        for account in accounts.filter(|account| self.is_home_node_of(account)) {
            self.request_fetch(&account);
        }
    }

    fn is_home_node_of(&self, account: &BareJid) -> bool {
        self.router.home_node_of(account) == self.router.me()
    }

    fn knows_mailbox(&self, account: &BareJid) -> bool {
        self.modules.offline.mailboxes.is_kept_here(account.as_str())
            || self.is_home_node_of(account)
    }

    /// Whether `message` would overtake offline messages. That can happen if a `chosen` session has sent no
    /// presence yet, and so has not fetched them. A mailbox that this node cannot see counts as not empty.
    pub(crate) fn would_pass_stored(
        &self,
        message: &Stanza,
        chosen: &[usize],
        entries: &SessionEntries,
    ) -> bool {
        let mut chosen = chosen.iter().filter_map(|index| entries.get(*index));
        let may_pass = chosen
            .any(|entry| entry.row.priority.is_none() && entry.row.flags & CONTINUED == 0)
            && are_all_disconnected(entries)
            && decide_offline(message) == OfflineDecision::Store;
        let Some(to) = message.to.as_ref().filter(|_| may_pass) else { return false };
        !self.knows_mailbox(&to.bare())
            || self.modules.offline.mailboxes.has_any(to.bare_str()).unwrap_or(false)
    }

    /// Tells one connected session of `account`, and all sleeping ones, to fetch the mailbox.
    pub(crate) fn request_fetch(&self, account: &BareJid) {
        self.offer(account, true);
    }

    /// Like [`Self::request_fetch`], but skips the sleeping sessions, which have the messages already.
    pub(super) fn offer_to_connected(&self, account: &BareJid) {
        self.offer(account, false);
    }

    fn offer(&self, account: &BareJid, includes_sleepers: bool) {
        let mut entries = self.modules.sessions.of(account.as_str());
        entries.retain(|entry| accepts_messages(&entry.row));
        let connected = entries.iter().find(|entry| entry.row.flags & DISCONNECTED == 0);
        let sleepers =
            entries.iter().filter(|entry| includes_sleepers && entry.row.flags & DISCONNECTED != 0);
        let chosen: Vec<SessionRef> =
            connected.into_iter().chain(sleepers).map(session_ref).collect();
        if chosen.is_empty() {
            return;
        }
        if !self.knows_mailbox(account) {
            let home = self.router.home_node_of(account);
            return self.modules.cluster.send_notice(OFFER, home, &account.as_str().into());
        }
        if !self.modules.offline.mailboxes.has_any(account.as_str()).unwrap_or(true) {
            return;
        }
        for to in chosen {
            if to.owner == self.router.me() {
                self.fetch_for(to.number, Some(to.owner));
            } else {
                let header = EnvelopeHeader::new(EnvelopeCommand::FetchOffline(to), 1);
                self.modules.cluster.deliver(to.owner, header.pack(&Bytes::new()));
            }
        }
    }

    /// Like [`Self::fetch`], for a session that may have been handed over.
    pub(crate) fn fetch_for(&self, number: SessionNumber, home: Option<NodeId>) {
        if let Some(session) = self.current_session(number) {
            self.fetch(&session, home);
        } else {
            self.leave_to_successor(number);
        }
    }

    fn leave_to_successor(&self, number: SessionNumber) {
        if let Some(to) = self.router.resumption.successor_of(number) {
            let asked = self.modules.cluster.call(FETCH, to.owner, &to.number);
            // no retry: if the successor's node is lost, the session fetches after its adoption
            spawn(async move {
                let _ = asked.await;
            });
        }
    }

    /// Fetches stored messages for a local session, which holds back new ones meanwhile. If `home` is given,
    /// the first request goes to that node, even if it is no member yet. All other requests go to the
    /// account's current home node. Fetches for the same session run one after the other.
    pub fn fetch(&self, session: &BoundSession, home: Option<NodeId>) {
        let this = Arc::clone(&self.router.offline);
        let account = session.jid.bare();
        let number = session.number;
        let hold = session.holds().hold_messages();
        let job = async move {
            // a handover or a round of catching up delivers in order, and a fetch must not overtake it
            this.router.resumption.wait_for_handover(number).await;
            this.router.catch_up.wait_for_session(number).await;
            this.fetch_pages(&account, number, home, hold).await;
            this.failing_fetches.lock().remove(&number);
            this.leave_to_successor(number);
        };
        if self.router.account_queues.push(&queue_of(session), job).is_err() {
            debug!(jid = %session.jid, "fetch skipped: queued ones find the same messages");
        }
    }

    /// Waits until `session` has finished the fetches that it has begun. If the session has no connection, a
    /// fetch only queues the messages, so this does not wait for the client to return.
    pub(crate) async fn wait_for_fetches(&self, session: &BoundSession) {
        let (turn, reached) = oneshot::channel::<()>();
        if self.router.account_queues.push(&queue_of(session), async { drop(turn) }).is_ok() {
            let _ = reached.await;
        }
    }

    /// Whether a fetch of `session` has got no answer. The session then stops holding back new messages.
    pub(crate) fn is_fetch_failing(&self, session: &BoundSession) -> bool {
        self.failing_fetches.lock().contains(&session.number)
    }

    async fn fetch_pages(
        &self,
        account: &BareJid,
        number: SessionNumber,
        home: Option<NodeId>,
        hold: MessageHold,
    ) {
        let session_ref = SessionRef { owner: self.router.me(), number };
        let mut after = Vec::new();
        let mut tries = 0;
        let mut hold = Some(hold);
        while self.current_session(number).is_some_and(|session| accepts_messages(&session.row())) {
            let home = home.filter(|_| tries == 0);
            let answer =
                self.modules.offline.request_page(account, home, session_ref, after.clone()).await;
            let has_timed_out = matches!(answer, Err(CallError::TimedOut));
            let Ok(page) = answer else {
                tries += 1;
                if home.is_some() {
                    continue;
                }
                // holding new messages back any longer helps only if another node can become the home node
                let may_change_home = has_timed_out
                    && !self.modules.durable.is_in_database()
                    && self.modules.cluster.members().others().next().is_some();
                if !may_change_home || tries >= HELD_TRIES_MAX {
                    hold = None;
                    self.failing_fetches.lock().insert(number);
                }
                if tries == TRIES_MAX {
                    return warn!(%account, "stored messages not delivered: no answer from the home node");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            };
            // a split has ended since the fetch began: catches up first, then requests the page again
            let awaits_round = |it: Arc<BoundSession>| it.stream.awaited_round().is_some();
            if !page.messages.is_empty() && self.current_session(number).is_some_and(awaits_round) {
                self.router.catch_up.wait_for_session(number).await;
                continue;
            }
            let has_more = page.has_more;
            if let Some((last, _)) = page.messages.last() {
                after.clone_from(last);
            }
            if !self.write_page(number, page).await || !has_more {
                break;
            }
        }
        drop(hold);
    }

    /// Writes stored messages to a session as fast as its client reads them, or at once if it has no
    /// connection. Returns `false` if the session has ended.
    async fn write_page(&self, number: SessionNumber, page: OfflinePage) -> bool {
        let mut messages = page.messages.into_iter().peekable();
        while messages.peek().is_some() {
            let Some(session) = self.current_session(number) else { return false };
            let bytes_max = session.outbox().bytes_max() / OUTBOX_SHARE;
            // each message holds a clone of `unwritten` until it is written or the connection is lost
            let (unwritten, mut written) = mpsc::channel::<()>(1);
            let mut bytes = 0;
            while let Some((key, message)) =
                messages.next_if(|(_, next)| bytes == 0 || bytes + next.len() <= bytes_max)
            {
                bytes += message.len();
                let returned = match self.write_fetched(&session, key, message, &unwritten) {
                    Ok(()) => continue,
                    Err(SessionWriteError::SessionEnded(item)) => vec![item],
                    Err(SessionWriteError::Overflow(items)) => items,
                };
                self.router.reroute_unwritten(returned);
                return false;
            }
            drop(unwritten);
            if session.stream.suspension().is_none() {
                let _ = written.recv().await;
            }
        }
        true
    }

    fn write_fetched(
        &self,
        session: &BoundSession,
        key: Vec<u8>,
        message: Bytes,
        unwritten: &mpsc::Sender<()>,
    ) -> Result<(), SessionWriteError> {
        let offline = &self.modules.offline;
        let dedup_id = dedup_id_of(&key);
        if offline.copies.attach(&session.jid, dedup_id, time_in(&key)) {
            return Ok(());
        }
        let known = session.known_id(dedup_id);
        let is_suspended = session.stream.suspension().is_some();
        // Skips the message, and leaves it in the mailbox, in two cases. One: the session has it queued, and
        // has no connection. Two: the session has queued its carbon copy, which would not be stored again if
        // the session ended.
        if known.is_some_and(|id| (is_suspended || id != dedup_id) && session.is_queued(id)) {
            return Ok(());
        }
        if known.is_none() {
            let way = Way::FromMailbox { account: &session.jid.bare(), message: &message };
            if !self.modules.may_reach(way).is_pass() {
                debug!(jid = %session.jid, "a stored message is removed: its sender is blocked");
                if let Some(delivery) = offline.begin_delivery(&key, unwritten.clone()) {
                    DeliveryToken::new(Duty::OfflineStore(delivery)).delivered();
                }
                return Ok(());
            }
            session.holds().release_before(&message, time_in(&key));
        }
        if is_suspended && known.is_none() {
            self.share_stored(session, &message, dedup_id);
            let token = offline.token_of_stored(&session.jid, dedup_id, time_in(&key));
            let item = OutboxItem::new(message.clone(), token);
            session.write_missed(item, Some(dedup_id)).map_err(SessionWriteError::SessionEnded)?;
            if session.is_asleep() {
                self.router.hooks.report_messages_of_session(session, &[message]);
            }
            return Ok(());
        }
        let Some(delivery) = offline.begin_delivery(&key, unwritten.clone()) else { return Ok(()) };
        fault("stored", &message);
        if known.is_none() {
            self.share_stored(session, &message, dedup_id);
        }
        // if the session has had the message, `write_to` only reports it delivered, so the mailbox removes it
        let token = DeliveryToken::new(Duty::OfflineStore(delivery));
        let item = OutboxItem::new(message, token);
        self.modules.sessions.write_to(session, item, known.or(Some(dedup_id))).map(drop)
    }

    /// Answers a session's request for a page of stored messages. The request goes through the account queue,
    /// so that the answer includes the messages that earlier jobs store.
    pub(super) fn answer_page_request(
        self: Arc<Self>,
        request: OfflinePageRequest,
        reply: Reply<OfflinePage>,
    ) {
        let Ok(account) = BareJid::parse(&request.account) else { return };
        self.router.hooks.report_connected_session(&account, request.session_ref);
        let sessions = Arc::clone(&self.modules.sessions);
        // while a connected session has a message in its queue, no other session gets the mailbox's copy
        let is_connected = move |account: &str, holder: SessionRef| {
            let entries = sessions.of(account);
            entries
                .iter()
                .any(|entry| session_ref(entry) == holder && entry.row.flags & DISCONNECTED == 0)
        };
        let readers = self.modules.offline.nodes_with_readers(&request);
        let answer =
            Arc::clone(&self.modules.offline).answer_page_request(request, reply, is_connected);
        spawn(async move {
            for node in readers {
                // a report from `node` that a stored message was delivered may still be on its way
                self.modules.cluster.barrier_with(node).await;
            }
            // the answer may wait for other nodes, and must not hold up the queue
            let job = async { drop(spawn(answer)) };
            if self.router.account_queues.push(account.as_str(), job).is_err() {
                debug!(%account, "account queue is full; the other node repeats its request");
            }
        });
    }

    /// Removes delivered messages from the mailbox. The removal goes through the account queue, so that it
    /// cannot overtake a request to store copies of these messages.
    pub(super) fn answer_delivered(self: Arc<Self>, keys: Vec<Vec<u8>>, reply: Reply<()>) {
        let account = String::from_utf8_lossy(keys.first().map_or(&[], |key| owner_of(key)));
        let (account, offline) = (account.into_owned(), Arc::clone(&self.modules.offline));
        let removal = async move { offline.answer_delivered(keys, reply) };
        if self.router.account_queues.push(&account, removal).is_err() {
            debug!(account, "account queue is full; the other node removes the messages");
        }
    }

    fn current_session(&self, number: SessionNumber) -> Option<Arc<BoundSession>> {
        let session = self.modules.sessions.local(number)?;
        self.router.resumption.successor_of(number).is_none().then_some(session)
    }

    /// Returns those of `items` that the caller must route again. `items` are stanzas that a
    /// session has not written to its client.
    ///
    /// Messages that the offline store still has are not returned. They stay in the store, for the
    /// account's next session to fetch.
    pub(crate) fn leave_in_store(
        &self,
        items: Vec<OutboxItem<DeliveryToken>>,
    ) -> Vec<OutboxItem<DeliveryToken>> {
        let mut accounts = BTreeSet::new();
        let mut others = Vec::new();
        for item in items {
            match item.token.duty() {
                Some(Duty::OfflineStore(delivery)) => {
                    accounts.extend(delivery.account());
                    item.token.stored();
                }
                Some(Duty::OfflineCopy(copy)) if copy.is_stored() => {
                    accounts.insert(copy.account.clone());
                    item.token.stored();
                }
                // the offline copy is not stored, so the message is routed again with its original token
                Some(Duty::OfflineCopy(copy)) => {
                    let token = copy.take_token().with_dedup_id(copy.dedup_id);
                    item.token.stored();
                    others.push(OutboxItem::new(item.bytes, token));
                }
                Some(Duty::Mirrored(duty)) => {
                    let token = duty.take_sender().with_dedup_id(item.token.dedup_id());
                    item.token.forwarded();
                    others.push(OutboxItem::new(item.bytes, token));
                }
                _ => others.push(item),
            }
        }
        accounts.iter().for_each(|account| self.request_fetch(account));
        others
    }
}

fn queue_of(session: &BoundSession) -> String {
    format!("fetch {}", session.jid)
}
