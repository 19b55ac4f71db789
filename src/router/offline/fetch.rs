//! Fetches stored messages for sessions of this node, and tells sessions to fetch them. The
//! account's home node, which makes all changes of the account, has stored the messages
//! (`session_manager/offline`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::{EphemeralRow, RowChange, SessionRow};
use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Reply, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, Transit};
use jabiru_session_manager::offline_delivery::{OfflinePage, OfflinePageRequest};
use jabiru_session_manager::session::{
    BoundSession, DISCONNECTED, MessageHold, SessionNumber, SessionRef, SessionWriteError,
};
use jabiru_store::owner_of;
use jabiru_util::supervision::{catch_panic, fault, spawn};
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::{BareJid, Jid};
use tokio::sync::mpsc;

use super::OfflineMessages;
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};
use crate::session_ref;

/// Asks the home node of this account to offer its stored messages to a session.
pub(super) const OFFER: Service<Box<str>, ()> =
    Service::new(75, "offer of offline messages", Codec::POSTCARD, Codec::POSTCARD)
        .since(Protocol::V5);

/// Maximum number of attempts to fetch messages from a home node that does not answer. Together
/// with the pauses between them, the attempts take longer than the cluster needs to detect a lost
/// node.
const TRIES_MAX: u32 = 10;

/// Pause before a home node that has not answered is asked again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Stored messages may fill at most `1 / OUTBOX_SHARE` of a session's outbox. The rest is reserved
/// for new stanzas. This is an unmeasured default.
const OUTBOX_SHARE: usize = 4;

impl OfflineMessages {
    /// Handles changes to the session table. If a session on another node is new or changed and
    /// accepts messages, tells one session of its account to fetch the stored messages. Only the
    /// account's home node does this.
    ///
    /// For example, the sessions on the other side of a network split reappear in the table when
    /// the split ends. They then fetch the messages that were stored during the split.
    pub(crate) fn handle_session_rows(&self, changes: &[RowChange]) {
        for change in changes {
            if change.owner != self.router.me()
                && let Some(EphemeralRow::Session(row)) = &change.new
            {
                self.request_fetch_if_home(row);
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
                catch_panic(|| this.request_fetch_if_home(&entry.row));
            });
        });
    }

    /// Tells a session to fetch the stored messages of its account, if this node is the account's
    /// home node and the session accepts messages.
    fn request_fetch_if_home(&self, row: &SessionRow) {
        if row.priority.is_none_or(|priority| priority < 0) {
            return;
        }
        if let Ok(account) = Jid::parse(&row.jid).map(|jid| jid.bare())
            && self.is_home_node_of(&account)
        {
            self.request_fetch(&account);
        }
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
        let home = self.modules.cluster.members().home_node(account.as_str().as_bytes());
        home == self.router.me()
    }

    /// Tells one session of the account to fetch the stored messages, if there are any. Chooses a
    /// session that is connected and available, with a priority of 0 or more. Does nothing if no
    /// session qualifies.
    pub(crate) fn request_fetch(&self, account: &BareJid) {
        let entries = self.modules.sessions.of(account.as_str());
        let available = entries.iter().find(|entry| {
            entry.row.priority.is_some_and(|p| p >= 0) && entry.row.flags & DISCONNECTED == 0
        });
        let Some(session_ref) = available.map(session_ref) else { return };
        let mailboxes = &self.modules.offline.mailboxes;
        if !mailboxes.is_kept_here(account.as_str()) && !self.is_home_node_of(account) {
            let home = self.router.home_node_of(account);
            return self.modules.cluster.send_notice(OFFER, home, &account.as_str().into());
        }
        if !mailboxes.has_any(account.as_str()).unwrap_or(true) {
            return;
        }
        if session_ref.owner == self.router.me() {
            return self.fetch_from(session_ref, self.router.me());
        }
        let header = EnvelopeHeader::new(EnvelopeCommand::FetchOffline(session_ref), 1);
        self.modules.cluster.deliver(session_ref.owner, header.pack(&Bytes::new()));
    }

    /// Fetches stored messages from the node `home` for a session of this node. Called when `home`,
    /// as the account's home node, has told the session to fetch them. The fetch goes to `home`
    /// even if this node does not yet count it as a member of the cluster.
    pub(crate) fn fetch_from(&self, session_ref: SessionRef, home: NodeId) {
        if let Some(session) = self.modules.sessions.local(session_ref.number) {
            self.fetch(&session, Some(home), Transit::default());
        }
    }

    /// Fetches stored messages for a session of this node. They are fetched from the node `home`,
    /// or from the account's home node if `home` is `None`. Fetches for the same session run one
    /// after the other. `first_batch` is kept until the first messages are in the session's queue.
    pub(crate) fn fetch(&self, session: &BoundSession, home: Option<NodeId>, first_batch: Transit) {
        let this = Arc::clone(&self.router.offline);
        let (account, number) = (session.jid.bare(), session.number);
        if self.router.resumption.awaits_predecessor(number) {
            // fetched later, after the stanzas of the resumed session have arrived: some stored
            // messages are copies of them
            return;
        }
        let queue = format!("fetch {}", session.jid);
        let hold = session.hold_messages();
        let job =
            async move { this.fetch_pages((&account, number), home, hold, first_batch).await };
        let queued = self.router.account_queues.push(&queue, job);
        if queued.is_err() {
            debug!(jid = %session.jid, "fetch skipped: queued ones find the same messages");
        }
    }

    async fn fetch_pages(
        &self,
        (account, number): (&BareJid, SessionNumber),
        home: Option<NodeId>,
        hold: MessageHold,
        mut first_batch: Transit,
    ) {
        let session_ref = SessionRef { owner: self.router.me(), number };
        let mut after = Vec::new();
        let mut tries = 0;
        let mut hold = Some(hold);
        while self.wants_messages(number) {
            let Some(page) =
                self.modules.offline.request_page(account, home, session_ref, after.clone()).await
            else {
                // new messages must not wait for a home node that is lost
                hold = None;
                first_batch = Transit::default();
                tries += 1;
                if tries == TRIES_MAX {
                    return warn!(%account, "stored messages not delivered: no answer from the home node");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            };
            let has_more = page.has_more;
            if let Some((last, _)) = page.messages.last() {
                after.clone_from(last);
            }
            if !self.write_page(number, page, &mut first_batch).await || !has_more {
                break;
            }
        }
        drop(hold);
    }

    /// Writes stored messages to a session as fast as its client reads them. Returns `false` if the
    /// session has ended or has lost its connection.
    async fn write_page(
        &self,
        number: SessionNumber,
        page: OfflinePage,
        first_batch: &mut Transit,
    ) -> bool {
        let mut messages = page.messages.into_iter().peekable();
        while messages.peek().is_some() {
            let session = self.modules.sessions.local(number);
            let Some(session) = session.filter(|session| session.row().flags & DISCONNECTED == 0)
            else {
                return false;
            };
            let bytes_max = session.outbox_bytes_max() / OUTBOX_SHARE;
            // each message holds a clone of `unwritten` until it is written, so the channel closes
            // when all are written
            let (unwritten, mut written) = mpsc::channel::<()>(1);
            let mut bytes = 0;
            while let Some((key, message)) =
                messages.next_if(|(_, next)| bytes == 0 || bytes + next.len() <= bytes_max)
            {
                let Some(delivery) = self.modules.offline.begin_delivery(&key, unwritten.clone())
                else {
                    continue;
                };
                // the message was written already, and waits for the client's acknowledgement
                let Err(delivery) = self.modules.offline.copies.attach(&session.jid, delivery)
                else {
                    continue;
                };
                bytes += message.len();
                fault("stored", &message);
                self.router.resumption.share_stored(&session, &message, delivery.dedup_id());
                let (dedup_id, token) =
                    (delivery.dedup_id(), DeliveryToken::new(Duty::OfflineStore(delivery)));
                let returned = match self.modules.sessions.write(number, message, token, dedup_id) {
                    Ok(_) => continue,
                    Err(SessionWriteError::SessionEnded(item)) => vec![item],
                    Err(SessionWriteError::Overflow(items)) => items,
                };
                self.router.reroute_unwritten(returned);
                return false;
            }
            drop((unwritten, std::mem::take(first_batch)));
            // this also ends if the client does not read, because it is disconnected then
            let _ = written.recv().await;
        }
        true
    }

    /// Hands out stored messages to a session. The request passes the account queue, so that the
    /// answer includes the messages of earlier jobs.
    pub(super) fn answer_page_request(
        self: Arc<Self>,
        request: OfflinePageRequest,
        reply: Reply<OfflinePage>,
    ) {
        let Ok(account) = BareJid::parse(&request.account) else { return };
        self.router.hooks.report_connected_session(&account, request.session_ref);
        let sessions = Arc::clone(&self.modules.sessions);
        // another session gets what a disconnected client may have missed
        let is_connected = move |account: &str, holder: SessionRef| {
            let entries = sessions.of(account);
            entries
                .iter()
                .any(|entry| session_ref(entry) == holder && entry.row.flags & DISCONNECTED == 0)
        };
        let answer =
            Arc::clone(&self.modules.offline).answer_page_request(request, reply, is_connected);
        // the answer may wait for other nodes, and must not hold up the queue
        if self.router.account_queues.push(account.as_str(), async { drop(spawn(answer)) }).is_err()
        {
            debug!(%account, "account queue is full; the other node repeats its request");
        }
    }

    /// Removes delivered messages. The request passes the account queue, where the request to store
    /// their copies may still wait.
    pub(super) fn answer_delivered(self: Arc<Self>, keys: Vec<Vec<u8>>, reply: Reply<()>) {
        let account = String::from_utf8_lossy(keys.first().map_or(&[], |key| owner_of(key)));
        let (account, offline) = (account.into_owned(), Arc::clone(&self.modules.offline));
        let removal = async move { offline.answer_delivered(keys, reply) };
        if self.router.account_queues.push(&account, removal).is_err() {
            debug!(account, "account queue is full; the other node removes the messages");
        }
    }

    fn wants_messages(&self, number: SessionNumber) -> bool {
        let row = self.modules.sessions.local(number).map(|session| session.row());
        row.is_some_and(|row| row.priority.is_some_and(|p| p >= 0) && row.flags & DISCONNECTED == 0)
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
                // there is no copy, so the original delivery token is used again
                Some(Duty::OfflineCopy(copy)) => {
                    let token = copy.take_token().with_dedup_id(copy.dedup_id);
                    item.token.stored();
                    others.push(OutboxItem { bytes: item.bytes, token });
                }
                Some(Duty::Mirrored(duty)) => {
                    let token = duty.take_sender().with_dedup_id(item.token.dedup_id());
                    item.token.forwarded();
                    others.push(OutboxItem { bytes: item.bytes, token });
                }
                _ => others.push(item),
            }
        }
        accounts.iter().for_each(|account| self.request_fetch(account));
        others
    }
}
