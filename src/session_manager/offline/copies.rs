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

/// Asks an account's home node to put messages into the mailbox, because a client has not acknowledged them.
pub const STORE_COPIES: Service<OfflineCopyRequest, OfflineCopyAnswer> =
    Service::new(19, "offline copies", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(ANSWER_TIME_MAX)
        .repeatable();

/// Tracks the mailbox rows ("offline copies") of messages that were written to sessions of this node, by
/// deduplication id. A message that went to several sessions has one entry for each.
#[derive(Debug, Default)]
pub struct OfflineCopies(DashMap<DedupId, Vec<Weak<OfflineCopy>>>);

/// A message is copied to the mailbox if its client has not acknowledged it. This value tracks that copy, and
/// holds the message's delivery token until the copy is on disk.
#[derive(Debug)]
pub struct OfflineCopy {
    offline: Weak<OfflineStore>,
    /// The account whose mailbox has the message.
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
    /// The time in the key of the mailbox row, in microseconds since 1970. 0 if this node does not know it.
    time: u64,
    /// After a split, the message can have several rows. These are the times in the keys of the others. None
    /// is removed before the client acknowledges the message, because it might be the only row that is left.
    other_times: Vec<u64>,
    token: Option<DeliveryToken>,
    /// Whether the client has acknowledged the message, or the client's session has ended.
    is_over: bool,
    /// Whether the client has acknowledged the message, so that its mailbox row must be removed.
    is_acknowledged: bool,
}

/// The progress of storing an unacknowledged message in the mailbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyStage {
    /// The account's home node was asked to store the message.
    Requested,
    /// The message is on disk.
    Stored,
    /// The home node has refused the message, because the mailbox is full.
    Refused,
    /// It is unknown whether the message was stored, for example because the home node did not answer.
    Unknown,
}

/// A request to an account's home node to store unacknowledged messages in the mailbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineCopyRequest {
    /// The account that the messages are for.
    pub account: Box<str>,
    /// The session that the messages were written to. While its client is connected, no other session gets
    /// them from the mailbox. If `None`, any session of the account may get them.
    pub holder: Option<SessionRef>,
    /// The messages to copy.
    pub messages: Vec<MessageToCopy>,
}

/// One message in an [`OfflineCopyRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageToCopy {
    /// The message's deduplication id.
    pub dedup_id: DedupId,
    /// The proposed timestamp for ordering the message in the mailbox, in microseconds since 1970. The home
    /// node replaces a timestamp that is too old or too far ahead.
    pub time: u64,
    /// The serialised stanza.
    pub message: Bytes,
}

/// The answer to an [`OfflineCopyRequest`], with one entry per message. An entry is the timestamp under which
/// the home node has stored the message, or `None` if the mailbox is full.
pub type OfflineCopyAnswer = Vec<Option<u64>>;

impl OfflineCopies {
    /// Starts to track `copy` in memory. Writes nothing to the mailbox.
    pub(super) fn register(&self, copy: &Arc<OfflineCopy>) {
        self.0.entry(copy.dedup_id).or_default().push(Arc::downgrade(copy));
    }

    /// Call this when the mailbox has the message `dedup_id` under `time`. Returns whether that message is
    /// already on its way to `client`. If so, the client's acknowledgement will remove that row.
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
    /// Begins to track a message that is about to be stored in the mailbox. `token` is its delivery token.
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

    /// Begins to track a message that was read from the mailbox. Nothing needs to be stored: the message's
    /// row stays there until the client acknowledges the message.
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

    /// Whether the message is stored in the mailbox, so that it outlives its session and this node.
    pub fn is_stored(&self) -> bool {
        self.state.lock().stage == CopyStage::Stored
    }

    /// Whether the home node has yet to answer the request to store the message in the mailbox.
    pub fn is_requested(&self) -> bool {
        self.state.lock().stage == CopyStage::Requested
    }

    /// Whether this node is unsure that the mailbox has the message, or does not know the time in its key.
    pub fn is_unknown(&self) -> bool {
        let state = self.state.lock();
        state.stage == CopyStage::Unknown || state.time == 0
    }

    fn remove(&self, time: u64) {
        if let Some(offline) = self.offline.upgrade() {
            offline.remove_later(message_key(&self.account, time, self.dedup_id));
        }
    }

    /// Notes that the mailbox has stored the message under `time`, and ends the message's delivery token.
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

    /// Records that the request to store the message in the mailbox has failed. `stage` is
    /// `CopyStage::Refused` or `CopyStage::Unknown`. The message's delivery token is not ended.
    pub fn note_failed(&self, stage: CopyStage) {
        self.state.lock().stage = stage;
    }

    /// At `CopyStage::Unknown`, returns the result of `check` for the message's delivery token, if the token
    /// is still here. Otherwise returns `false`. Callers use the result to decide whether to store the
    /// message again, which helps only if the outcome of the first attempt is unknown.
    pub(crate) fn check_token(&self, check: impl Fn(&DeliveryToken) -> bool) -> bool {
        let state = self.state.lock();
        state.stage == CopyStage::Unknown && state.token.as_ref().is_some_and(check)
    }

    /// Acknowledges the message early, so that its sender need not wait for the receiving client. The message
    /// can then be lost if this node fails. Has an effect only at `CopyStage::Unknown`.
    pub(crate) fn release_sender(&self) {
        self.check_token(|token| {
            token.release_sender();
            true
        });
    }

    /// Acknowledges the message to the node that sent it, by ending the delivery token early. Does
    /// nothing if no node waits for an acknowledgement.
    ///
    /// If the mailbox has refused the message, the sending node normally waits until the client has the
    /// message. But too many waiting messages would block all acknowledgements between the two nodes. The
    /// router calls this function to prevent that blockage. The message may then be lost if this node fails.
    pub fn acknowledge_sender(&self) {
        let token = self.state.lock().token.take_if(|token| token.needs_ack());
        if let Some(token) = token {
            token.forwarded();
        }
    }

    /// Takes the message's delivery token, so that its sender need not wait for the client. Unlike with
    /// `take_token`, this value goes on tracking the mailbox row until the client acknowledges the message.
    pub fn take_sender(&self) -> DeliveryToken {
        self.state.lock().token.take().unwrap_or_default()
    }

    /// Stops tracking the message, and returns its delivery token. Used when the message is not known to be
    /// in the mailbox. The caller must then route the message again, or try again to store it.
    pub fn take_token(&self) -> DeliveryToken {
        let mut state = self.state.lock();
        state.is_over = true;
        state.token.take().unwrap_or_default()
    }

    /// The client has acknowledged the message: removes it from the mailbox, even if it is still being
    /// stored.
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

    /// Leaves the message in the mailbox after the end of the session, so that another session gets it.
    pub(crate) fn keep(&self) {
        self.take_token().stored();
    }
}

impl Drop for OfflineCopy {
    /// Prevents the loss of the message if neither `note_acknowledged` nor `keep` was called. If the mailbox
    /// has the message, the router fetches it for a session. Otherwise the message's token is dropped, so the
    /// router routes the message again.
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
