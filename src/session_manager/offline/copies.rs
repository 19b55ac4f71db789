//! Protects messages that were written to a client but not yet acknowledged, by storing a copy in
//! the offline store. The copy is removed when the client acknowledges the message. If the client
//! never does, the copy stays for another session.
//!
//! The message's delivery token ends once the copy is stored. The sender then gets its acknowledgement, if it
//! still waits for one.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_cluster::services::{Codec, Service};
use jabiru_xmpp::jid::{BareJid, FullJid};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::dedup::DedupId;
use crate::delivery_token::DeliveryToken;
use crate::offline::delivery::ANSWER_TIME_MAX;
use crate::offline::{OfflineStore, message_key};
use crate::recovery::RecoveryItem;
use crate::session_ref::SessionRef;

/// Asks an account's home node to store copies of unacknowledged messages.
pub const STORE_COPIES: Service<OfflineCopyRequest, OfflineCopyAnswer> =
    Service::new(19, "offline copies", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX)
        .repeatable();

/// The copies of messages that were written to sessions of this node, by deduplication id. A
/// message that went to several sessions has one copy for each.
#[derive(Debug, Default)]
pub struct OfflineCopies(DashMap<DedupId, Vec<Weak<OfflineCopy>>>);

/// The state of the offline copy of one message that was written to a client. It holds the
/// message's delivery token until the copy is on disk.
#[derive(Debug)]
pub struct OfflineCopy {
    offline: Weak<OfflineStore>,
    /// The account whose offline store has the copy.
    pub account: BareJid,
    /// The resource of the client that was sent the message.
    resource: Box<str>,
    /// The message's deduplication id.
    pub dedup_id: DedupId,
    /// Whether the message was in the offline store before it was written to any client.
    pub was_stored: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    stage: CopyStage,
    /// The time in the key of the copy's row, in microseconds since 1970. 0 if this node does not know it.
    time: u64,
    /// The times in the keys of further rows for this message, which can exist after a split. All rows are
    /// kept until the client acknowledges the message, because any one of them might be gone already.
    other_times: Vec<u64>,
    token: Option<DeliveryToken>,
    /// Whether the client has acknowledged the message, or the client's session has ended.
    is_over: bool,
    /// Whether the client has acknowledged the message, so that the copy must be removed.
    is_acknowledged: bool,
}

/// The progress of storing the offline copy of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyStage {
    /// The account's home node was asked to store the copy.
    Requested,
    /// The copy is on disk.
    Stored,
    /// The home node has refused the copy, because the offline store is full.
    Refused,
    /// It is unknown whether a copy exists, for example because the home node did not answer.
    Unknown,
}

/// A request to an account's home node to store copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineCopyRequest {
    /// The account that the messages are for.
    pub account: Box<str>,
    /// The session that the messages were written to. While its client is connected, no other
    /// session gets the copies. If `None`, any session of the account may get them.
    pub holder: Option<SessionRef>,
    /// The messages to copy.
    pub messages: Vec<MessageToCopy>,
}

/// One message in an [`OfflineCopyRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageToCopy {
    /// The message's deduplication id.
    pub dedup_id: DedupId,
    /// The proposed timestamp for ordering the copy among the stored messages, in microseconds
    /// since 1970. The home node replaces a timestamp that is too old or too far ahead.
    pub time: u64,
    /// The serialised stanza.
    pub message: Bytes,
}

/// The answer to an [`OfflineCopyRequest`], with one entry per message. An entry is the timestamp
/// under which the home node has stored the copy, or `None` if the offline store is full.
pub type OfflineCopyAnswer = Vec<Option<u64>>;

impl OfflineCopies {
    /// Starts to track `copy` in memory. Does not store the copy.
    pub(super) fn register(&self, copy: &Arc<OfflineCopy>) {
        self.0.entry(copy.dedup_id).or_default().push(Arc::downgrade(copy));
    }

    /// Tells the tracked copy of the message `dedup_id` for `client` that the mailbox has a row with this
    /// `time`. The row is removed when the client acknowledges the message. Returns `false` if there is no
    /// such copy, which means that the message is not on its way to `client`.
    pub fn attach(&self, client: &FullJid, dedup_id: DedupId, time: u64) -> bool {
        let copies: Vec<Arc<OfflineCopy>> = match self.0.get(&dedup_id) {
            Some(copies) => copies.iter().filter_map(Weak::upgrade).collect(),
            None => return false,
        };
        let own = copies.iter().find(|copy| {
            *copy.resource == *client.resource()
                && copy.account.as_str() == client.as_jid().bare_str()
                && !copy.state.lock().is_over
        });
        let Some(copy) = own else { return false };
        copy.note_stored(time);
        true
    }
}

impl OfflineCopy {
    /// Creates the state of a copy that is about to be stored. `token` is the message's delivery token.
    pub(crate) fn new(
        offline: &Weak<OfflineStore>,
        client: &FullJid,
        (dedup_id, time): (DedupId, u64),
        token: DeliveryToken,
    ) -> Self {
        let state = State {
            stage: CopyStage::Requested,
            time,
            other_times: Vec::new(),
            token: Some(token),
            is_over: false,
            is_acknowledged: false,
        };
        let (offline, state) = (Weak::clone(offline), Mutex::new(state));
        let (account, resource) = (client.bare(), client.resource().into());
        Self { offline, account, resource, dedup_id, was_stored: false, state }
    }

    /// Creates an `OfflineCopy` for a message that was read from the offline store. The existing
    /// row serves as the copy, and stays until the client acknowledges the message.
    pub(crate) fn from_offline_store(
        offline: &Weak<OfflineStore>,
        client: &FullJid,
        (dedup_id, time): (DedupId, u64),
    ) -> Self {
        let mut copy = Self::new(offline, client, (dedup_id, time), DeliveryToken::default());
        copy.was_stored = true;
        copy.note_stored(time);
        copy
    }

    /// Whether the copy is on disk, so that the message outlives its session and this node.
    pub fn is_stored(&self) -> bool {
        self.state.lock().stage == CopyStage::Stored
    }

    /// Whether the home node has yet to answer the request to store the copy.
    pub fn is_requested(&self) -> bool {
        self.state.lock().stage == CopyStage::Requested
    }

    /// Whether the time in the copy's key is unknown, or the request to store the copy had no clear outcome.
    pub fn is_unknown(&self) -> bool {
        let state = self.state.lock();
        state.stage == CopyStage::Unknown || state.time == 0
    }

    fn remove(&self, time: u64) {
        if let Some(offline) = self.offline.upgrade() {
            offline.remove_later(message_key(&self.account, time, self.dedup_id));
        }
    }

    /// Notes that the copy is on disk, and ends the message's delivery token. `time` is the
    /// timestamp under which the home node has stored the copy.
    pub fn note_stored(&self, time: u64) {
        let (token, is_acknowledged) = {
            let mut state = self.state.lock();
            let other = std::mem::replace(&mut state.time, time);
            state.other_times.retain(|known| *known != time);
            if state.stage == CopyStage::Stored && other != 0 && other != time {
                state.other_times.push(other);
            }
            state.stage = CopyStage::Stored;
            let token = if state.is_over { None } else { state.token.take() };
            (token, state.is_acknowledged)
        };
        if let Some(token) = token {
            token.stored();
        }
        if is_acknowledged {
            self.remove(time);
        }
    }

    /// Records that the request to store the copy has failed. `stage` is `CopyStage::Refused` or
    /// `CopyStage::Unknown`. The message's delivery token is not ended.
    pub fn note_failed(&self, stage: CopyStage) {
        self.state.lock().stage = stage;
    }

    /// Calls `check` on the message's delivery token, but only in the stage `CopyStage::Unknown`. Returns
    /// `false` in other stages, or if the token is gone. Callers decide by the result whether to store
    /// another copy, which is useful only if the first request had no clear outcome.
    pub(crate) fn check_token(&self, check: impl Fn(&DeliveryToken) -> bool) -> bool {
        let state = self.state.lock();
        state.stage == CopyStage::Unknown && state.token.as_ref().is_some_and(check)
    }

    /// In the stage `CopyStage::Unknown`, acknowledges the message to its sender, which then need not wait
    /// for the receiving client. The message can be lost if this node fails
    /// ([`DeliveryToken::release_sender`]).
    pub(crate) fn release_sender(&self) {
        self.check_token(|token| {
            token.release_sender();
            true
        });
    }

    /// Acknowledges the message to the node that sent it, by ending the delivery token early. Does
    /// nothing if no node waits for an acknowledgement.
    ///
    /// If the offline store has refused the copy, the sending node normally waits until the client
    /// has the message. But too many waiting messages would block all acknowledgements between the
    /// two nodes. The router calls this function to prevent that blockage. The message may then be
    /// lost if this node fails.
    pub fn acknowledge_sender(&self) {
        let token = self.state.lock().token.take_if(|token| token.needs_ack());
        if let Some(token) = token {
            token.forwarded();
        }
    }

    /// Takes the message's delivery token, so that its sender need not wait for the client. Unlike with
    /// `take_token`, the copy goes on waiting for the client's acknowledgement.
    pub fn take_sender(&self) -> DeliveryToken {
        self.state.lock().token.take().unwrap_or_default()
    }

    /// Takes the message's delivery token back from this copy. Used when the copy is not known to
    /// be stored. The caller must then route the message again, or store another copy.
    pub fn take_token(&self) -> DeliveryToken {
        let mut state = self.state.lock();
        state.is_over = true;
        state.token.take().unwrap_or_default()
    }

    /// Removes the copy from the offline store. Called when the client has acknowledged the
    /// message. The copy is removed even if the home node has not finished writing it.
    pub(crate) fn note_acknowledged(&self) {
        let time = {
            let mut state = self.state.lock();
            state.is_acknowledged = true;
            match state.stage {
                CopyStage::Requested | CopyStage::Stored => Some(state.time),
                CopyStage::Unknown => Some(0),
                CopyStage::Refused => None,
            }
        };
        let token = self.take_token();
        let other_times = std::mem::take(&mut self.state.lock().other_times);
        for time in time.into_iter().chain(other_times) {
            self.remove(time);
        }
        token.delivered();
    }

    /// Keeps the copy after the end of the session, so that another session gets the message.
    pub(crate) fn keep(&self) {
        self.take_token().stored();
    }
}

impl Drop for OfflineCopy {
    /// Prevents the loss of the message if neither `note_acknowledged` nor `keep` was called. If the copy is
    /// on disk, the router fetches it for a session. Otherwise the message's token is dropped, so the router
    /// routes the message again.
    fn drop(&mut self) {
        let Some(offline) = self.offline.upgrade() else { return };
        let are_dropped =
            |copies: &Vec<Weak<Self>>| copies.iter().all(|copy| copy.strong_count() == 0);
        offline.copies.0.remove_if(&self.dedup_id, |_, copies| are_dropped(copies));
        let state = self.state.get_mut();
        if !state.is_over && state.stage == CopyStage::Stored {
            let account = self.account.clone();
            offline.recovery.send("stored", || RecoveryItem::StoredMessages(account));
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::node::NodeId;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::wire_format::check_postcard;

    #[test]
    fn offline_copy_requests_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("session_manager", "copies");
        wire_format.check_encoding("topic", &[STORE_COPIES.topic()]);
        let holder = Some(SessionRef { owner: NodeId { generation: 300, random: 2 }, number: 7 });
        let message = Bytes::from_static(b"<message/>");
        let messages = vec![MessageToCopy {
            dedup_id: DedupId::from_bits(300),
            time: 1_790_000_000_000_000,
            message,
        }];
        let request = OfflineCopyRequest { account: "romeo@example.org".into(), holder, messages };
        check_postcard(&mut wire_format, "keep", &request);
        let answer: OfflineCopyAnswer = vec![Some(1_790_000_000_000_000), None];
        check_postcard(&mut wire_format, "kept", &answer);
        wire_format.finish();
    }
}
