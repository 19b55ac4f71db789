//! Counts the stanzas that the server acknowledges to a client with stream management
//! (XEP-0198 §4). A stanza is acknowledged once it is "safe", which means that the client need not
//! send it again. A message is safe in any of these cases:
//! - The recipient has it, as far as the server can know.
//! - It is on disk, or two nodes have it in memory, so it survives the loss of any one node.
//! - It waits for a slow or disconnected recipient, and no copy of it is to be stored.
//!
//! A message that is archived must also be on the disks of its archives, and one for an offline
//! account in the offline store.
//!
//! Presence and IQ stanzas are safe at once, because they have no purpose after the session ends. If the
//! session has a backup node, the server first sends its new count there, and then acknowledges. It counts a
//! presence or a roster change only once that has taken effect ([`ClientTokens::hold_latest`]).
//!
//! A client often requests an acknowledgement right after sending a message, before the message is
//! safe. The answer might then only repeat the last acknowledgement. In that case, the server
//! delays the answer until all received stanzas are safe, or until a timeout (XEP-0198 §4).
//!
//! Each message gets a delivery token here, so that it is routed again if the task that handles it panics. If
//! the client does not use stream management, the token acknowledges nothing.
//!
//! After a resumption, a client might repeat stanzas that the server has already handled. If so, the server
//! sends a ping after `<resumed/>`, called the "question". Each message that the client sends before it
//! answers the ping is looked up in the archives ([`ClientTokens::expect_repetitions`]).

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use bytes::Bytes;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_net::ack;
use jabiru_net::outbox::Outbox;
use jabiru_util::metrics;
use jabiru_xmpp::jid::FullJid;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{RwLock, oneshot};

use crate::dedup::DedupId;
use crate::delay_stamp::unstamped;
use crate::delivery_token::{DeliveryToken, Duty, Transit};
use crate::recovery::{AbandonedMessage, RecoveryItem, RecoverySender};
use crate::stanza_numbering::{StanzaNumbering, recipient_hash};

/// A resumed client might never answer the ping that marks the end of its repetitions. The server stops
/// expecting repetitions after this many stanzas. This is an unmeasured default.
const RESENT_MAX: u64 = 8_192;

/// Prefix of the id of the ping that follows `<resumed/>`.
const QUESTION_PREFIX: &str = "resumed-";

/// Sends the server's count (how many stanzas the client need not send again) to the session's backup node.
pub trait CountMirror: Send + Sync {
    /// Called when [`ClientTokens::mirrorable_count`] might have grown.
    fn count_changed(&self);
}

/// Counts the stanzas that one client sends, and creates a delivery token for each of its messages.
#[derive(Debug)]
pub struct ClientTokens {
    count: Mutex<StanzaCounts>,
    /// The client's outbox, to which acknowledgements are written.
    outbox: Weak<Outbox<DeliveryToken>>,
    /// The latest count in `outbox`. Locked while a count is put there: see [`Self::send_answer`].
    answered: Mutex<u32>,
    client: CountedClient,
    /// A random number from which the deduplication ids of the client's messages are derived.
    seed: u64,
    numbering: StanzaNumbering,
    mirror: OnceLock<Weak<dyn CountMirror>>,
    /// Whether the stream is ending, so that errors no longer reach the client. Locked for reading while an
    /// error is sent.
    is_closed: RwLock<bool>,
    /// Metric of the time from the receipt of a message until it is safe. Kept here, so that it is
    /// not looked up for each message.
    delivery_time: ::metrics::Histogram,
}

/// The client whose stanzas are counted.
#[derive(Debug)]
pub struct CountedClient {
    /// The full JID of the session.
    pub jid: FullJid,
    /// The `xml:lang` of the client's stream.
    pub lang: Option<Box<str>>,
    /// Passes messages whose delivery tokens were dropped to the router, which routes them again.
    pub recovery: RecoverySender,
}

/// When this many requests for an acknowledgement are waiting, all of them are answered with the current
/// count. This is an unmeasured default.
const UNANSWERED_MAX: u8 = 128;

#[derive(Debug, Default)]
struct StanzaCounts {
    /// How many stanzas were received. Stanzas are numbered from 1, so this is also the latest one's number.
    received: u64,
    /// All stanzas up to this number are safe.
    safe: u64,
    /// Sequence numbers of the stanzas that are safe while an earlier stanza is not.
    safe_out_of_order: BTreeSet<u64>,
    /// All stanzas up to this number have been acknowledged.
    acknowledged: u64,
    /// Whether to send an acknowledgement as soon as all stanzas are safe, without a new request. Set if some
    /// stanzas were not safe at the client's last request.
    is_requested: bool,
    /// How many of the client's requests for an acknowledgement wait for their answers.
    unanswered_count: u8,
    /// All stanzas up to this number have been passed to the router.
    processed: u64,
    /// The numbers of the stanzas that `hold_latest` keeps out of the backup node's count, because no other
    /// node has their effects yet. That count stops before the lowest number.
    held: BTreeSet<u64>,
    /// The server's count as the backup node has it. `None` if the session has no backup node.
    mirrored: Option<u64>,
    /// How many stanzas this node could acknowledge when the stream forked ([`ClientTokens::note_fork`]).
    at_fork: Option<u64>,
    resending: Option<Resending>,
    /// The number of the first stanza that is never acknowledged: see [`ClientTokens::last_count`].
    first_excluded: Option<u64>,
    /// Dropped when all stanzas are safe, which wakes `ClientTokens::wait_until_safe`.
    on_all_safe: Option<oneshot::Sender<()>>,
}

/// The first stanzas of a resumed client, which might repeat stanzas that the server has already handled.
#[derive(Debug)]
struct Resending {
    /// The number of the last stanza that might be a repetition.
    last: u64,
    /// The random part of the id of the ping that follows `<resumed/>`. A resumed client might also resend
    /// its answers to earlier pings, and this number tells them from the answer to this ping.
    question: u64,
}

/// Responsibility for delivering a message from a client. It ends with a call of [`Self::done`]. If
/// the token is dropped before that, the router routes the message again.
#[derive(Debug)]
#[must_use]
pub struct ClientToken {
    client_tokens: Arc<ClientTokens>,
    number: u64,
    message: Bytes,
    /// When the server received the message, for the metric `delivery_time`. `None` if the client does not
    /// use stream management. The server then sends no acknowledgement.
    since: Option<Instant>,
    tries: u8,
    is_done: bool,
    /// A hash of the message, by which another node recognises it if the client sends it again after a
    /// resumption. 0 if the stream is not resumable.
    hash: u64,
    is_repeated: bool,
}

impl ClientTokens {
    /// Starts to count the stanzas of a client. `received` is the number of stanzas that the server
    /// received before the stream was resumed, or 0 for a new stream.
    pub fn new(
        received: u32,
        outbox: &Arc<Outbox<DeliveryToken>>,
        client: CountedClient,
    ) -> Arc<Self> {
        Self::with_seed(received, rand::random(), StanzaNumbering::default(), outbox, client)
    }

    /// Like [`Self::new`], but with a given `seed` and `numbering`, so that the stream's messages get the
    /// same deduplication ids on any node.
    pub fn with_seed(
        received: u32,
        seed: u64,
        numbering: StanzaNumbering,
        outbox: &Arc<Outbox<DeliveryToken>>,
        client: CountedClient,
    ) -> Arc<Self> {
        let (answered, received) = (Mutex::new(received), received.into());
        let count = StanzaCounts {
            received,
            safe: received,
            acknowledged: received,
            processed: received,
            ..StanzaCounts::default()
        };
        let (count, outbox) = (Mutex::new(count), Arc::downgrade(outbox));
        let delivery_time = ::metrics::histogram!(metrics::DELIVERY_TIME);
        Arc::new(Self {
            count,
            outbox,
            answered,
            client,
            seed,
            numbering,
            mirror: OnceLock::new(),
            is_closed: RwLock::new(false),
            delivery_time,
        })
    }

    /// Sets the mirror that is notified whenever the count for the backup node may have grown.
    pub fn set_mirror(&self, mirror: Weak<dyn CountMirror>) {
        // cannot fail: a stream becomes resumable only once
        let _ = self.mirror.set(mirror);
    }

    /// Sets whether acknowledgements wait for [`Self::note_mirrored`].
    pub fn wait_for_mirror(&self, has_backup: bool) {
        let mut count = self.lock();
        count.mirrored = has_backup.then_some(count.mirrored.unwrap_or(count.acknowledged));
        self.acknowledge_if_requested(count);
    }

    /// Notes that the backup node has recorded the client's stanzas up to `number` as safe.
    pub fn note_mirrored(&self, number: u64) {
        let mut count = self.lock();
        count.mirrored = count.mirrored.map(|mirrored| mirrored.max(number));
        self.acknowledge_if_requested(count);
    }

    /// Notes that all stanzas that the client has sent so far were passed to the router.
    pub fn note_processed(&self) {
        let mut count = self.lock();
        let before = count.mirrorable();
        count.processed = count.received;
        let has_grown = count.mirrorable() > before;
        drop(count);
        self.report_count(has_grown);
    }

    /// Keeps the latest stanza out of the count that is sent to the backup node, until the returned guard is
    /// dropped. If this node is lost meanwhile, the client sends the stanza again.
    pub fn hold_latest(self: &Arc<Self>) -> Transit {
        struct Hold(Arc<ClientTokens>, u64);
        impl Drop for Hold {
            fn drop(&mut self) {
                let mut count = self.0.lock();
                let before = count.mirrorable();
                count.held.remove(&self.1);
                if count.held.is_empty() {
                    // `clear` frees the memory that an emptied `BTreeSet` would keep in each idle session
                    count.held.clear();
                }
                let has_grown = count.mirrorable() > before;
                drop(count);
                self.0.report_count(has_grown);
            }
        }
        let mut count = self.lock();
        let number = count.received;
        // a processed stanza might be in the backup node's count already, and that count must never go back
        if number <= count.processed || !count.held.insert(number) {
            return Transit::default();
        }
        Transit::of(Hold(Arc::clone(self), number))
    }

    /// Returns the count to send to the backup node: how many stanzas the client need not send again, even if
    /// this node is lost.
    pub fn mirrorable_count(&self) -> u64 {
        self.lock().mirrorable()
    }

    /// The number of stanzas before the first one that is not safe.
    pub fn safe_count(&self) -> u32 {
        to_wire_count(self.lock().safe)
    }

    /// Notes that a fork begins: a silent node might continue the stream too. Remembers how many stanzas this
    /// node can acknowledge now, because the silent node's count is at least as high.
    pub fn note_fork(&self) {
        let mut count = self.lock();
        count.at_fork = Some(count.acknowledgeable());
    }

    /// Forgets the count that `note_fork` has remembered, if any. From now on, this node assumes that the
    /// silent node's count can be as low as 0.
    pub fn forget_count_at_fork(&self) {
        let mut count = self.lock();
        count.at_fork = count.at_fork.map(|_| 0);
    }

    /// Whether this node and the silent node of a fork might have different counts. That is possible once
    /// this node has received a stanza beyond the count that `note_fork` has remembered.
    pub fn has_passed_fork(&self) -> bool {
        let count = self.lock();
        count.at_fork.is_some_and(|at_fork| count.received > at_fork)
    }

    /// Returns how this stream's stanzas are numbered, to be passed to a successor or to the session's copy.
    pub fn numbering(&self) -> StanzaNumbering {
        self.numbering.clone()
    }

    /// Call this before the stream ends. From then on, the client would not get the error if the server
    /// refused a stanza. So later stanzas are not acknowledged ([`Self::last_count`]).
    pub async fn close(&self) {
        *self.is_closed.write().await = true;
        let mut count = self.lock();
        let next = count.received + 1;
        count.exclude_from(next);
    }

    /// Like [`Self::close`], for a stream without a connection. Fails if an error is being sent just now.
    pub fn try_close(&self) -> bool {
        self.is_closed.try_write().map(|mut is_closed| *is_closed = true).is_ok()
    }

    /// Returns the count for the stream's last acknowledgement. The client must send a message again if it
    /// has missed a temporary error for it, so the count stops before such a message. It also stops before
    /// the stanzas that arrive after [`Self::close`], because a room's error for them would be lost.
    /// The client may be told the result, so a later call never returns a lower count.
    pub fn last_count(&self) -> u32 {
        let mut count = self.lock();
        count.acknowledged = count.taken();
        to_wire_count(count.acknowledged)
    }

    /// Waits until all stanzas are safe. There is only one waiter: a second call makes the first one return.
    pub async fn wait_until_safe(&self) {
        let (on_all_safe, all_safe) = oneshot::channel();
        {
            let mut count = self.lock();
            if count.safe == count.received {
                return;
            }
            count.on_all_safe = Some(on_all_safe);
        }
        let _ = all_safe.await;
    }

    /// Notes that the client's next stanzas might repeat stanzas that were already handled. Returns an id,
    /// with which the caller must ping the client. The client answers after it has resent its old stanzas, so
    /// the answer marks the end of the repetitions. An `<a/>` would not do: it is no stanza, and slixmpp
    /// sends it ahead of its queued stanzas.
    pub fn expect_repetitions(&self) -> String {
        let question = rand::random();
        let mut count = self.lock();
        let last = count.received + RESENT_MAX;
        count.resending = Some(Resending { last, question });
        format!("{QUESTION_PREFIX}{question:x}")
    }

    /// Notes that the client's latest stanza answers the request `id`. If that request is the ping that
    /// follows `<resumed/>`, the client has finished resending its old stanzas.
    pub fn note_answer(&self, id: &str) {
        let Some(question) = id.strip_prefix(QUESTION_PREFIX) else { return };
        let mut count = self.lock();
        let received = count.received;
        if let Some(resending) = &mut count.resending
            && u64::from_str_radix(question, 16) == Ok(resending.question)
        {
            resending.last = resending.last.min(received);
        }
    }

    /// Whether the resumed client might still resend stanzas that the server has already handled.
    pub fn expects_repetitions(&self) -> bool {
        let count = self.lock();
        count.resending.as_ref().is_some_and(|resending| count.received < resending.last)
    }

    /// Whether the stanza that was counted last may have been handled before.
    pub fn is_resending(&self) -> bool {
        let count = self.lock();
        count.resending.as_ref().is_some_and(|resending| count.received <= resending.last)
    }

    /// The deduplication id of `request`, which is the stanza that was counted last.
    pub fn id_of_request(&self, request: &Stanza) -> DedupId {
        let number = self.lock().received;
        self.dedup_id(number, self.numbering.hash_of(request))
    }

    /// Computes a stanza's deduplication id by mixing the stream's seed with `number` and `hash`. The mixer,
    /// SplitMix64, distributes the bits evenly, so hash tables need not hash the id again.
    fn dedup_id(&self, number: u64, hash: u64) -> DedupId {
        let number = to_wire_count(number).wrapping_add(self.numbering.offset);
        let step = u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut id = (self.seed ^ hash).wrapping_add(step);
        id = (id ^ (id >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        id = (id ^ (id >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        DedupId::from_bits(id ^ (id >> 31))
    }

    fn report_count(&self, has_grown: bool) {
        if has_grown && let Some(mirror) = self.mirror.get().and_then(Weak::upgrade) {
            mirror.count_changed();
        }
    }

    /// Counts a message, and returns its delivery token. `message` is the stanza as received.
    pub fn count_message(self: &Arc<Self>, message: Bytes) -> ClientToken {
        let mut client_token = self.unacknowledged_message(message);
        client_token.since = Some(Instant::now());
        client_token
    }

    /// Like [`Self::count_message`], for a client without stream management, which gets no acknowledgements.
    pub fn unacknowledged_message(self: &Arc<Self>, message: Bytes) -> ClientToken {
        let (number, is_repeated) = {
            let mut count = self.lock();
            // A possible repetition is first looked up in the archives, and a new message must not overtake
            // it. So new messages are looked up too, until all earlier stanzas are safe.
            let (received, is_idle) = (count.received, count.safe == count.received);
            count.resending.take_if(|resending| is_idle && resending.last <= received);
            count.received += 1;
            (count.received, count.resending.is_some())
        };
        ClientToken {
            client_tokens: Arc::clone(self),
            number,
            message,
            since: None,
            tries: 0,
            is_done: false,
            hash: 0,
            is_repeated,
        }
    }

    /// Counts a presence or an IQ. It is safe at once, because it has no purpose after the session.
    pub fn count_other(&self) {
        let number = {
            let mut count = self.lock();
            count.received += 1;
            count.received
        };
        let _ = self.mark_safe(number);
    }

    #[cfg(test)]
    pub(super) fn are_all_safe(&self) -> bool {
        let count = self.lock();
        count.safe == count.received
    }

    /// Returns the number of received stanzas, including messages that are not safe yet.
    pub fn received_count(&self) -> u32 {
        to_wire_count(self.lock().received)
    }

    /// Counts all stanzas as acknowledged, for a client that resumes its stream. Returns `false`, and does
    /// nothing, if some cannot be acknowledged yet.
    pub fn acknowledge_all(&self) -> bool {
        let mut count = self.lock();
        if count.acknowledgeable() < count.received {
            return false;
        }
        count.is_requested = false;
        count.acknowledge();
        true
    }

    /// Handles a client's request for an acknowledgement. Returns the number of stanzas before the first one
    /// that is not safe.
    ///
    /// Returns `None` if some stanzas are not safe, and the answer would only repeat the last
    /// acknowledgement. The client then gets its answer when all stanzas are safe, or after a timeout
    /// ([`Self::overdue_ack`]).
    pub fn requested_ack(&self) -> Option<u32> {
        let mut count = self.lock();
        count.is_requested = count.acknowledgeable() < count.received;
        count.unanswered_count += 1;
        let is_delayed = count.is_requested
            && count.acknowledgeable() == count.acknowledged
            && count.unanswered_count < UNANSWERED_MAX;
        (!is_delayed).then(|| self.answer_requests(count))
    }

    /// Whether the client has requested an acknowledgement and is still waiting for it.
    pub fn is_unanswered(&self) -> bool {
        self.lock().unanswered_count > 0
    }

    /// Answers a delayed request that has timed out: returns the number of stanzas before the first one that
    /// is not safe. Returns `None` if no request is waiting.
    pub fn overdue_ack(&self) -> Option<u32> {
        let count = self.lock();
        (count.unanswered_count > 0).then(|| self.answer_requests(count))
    }

    /// Returns the count with which to answer the client's latest `<r/>`. Sends the same answer for each
    /// earlier `<r/>` that still waits, because clients may count the answers (XEP-0198 §4).
    fn answer_requests(&self, mut count: MutexGuard<'_, StanzaCounts>) -> u32 {
        let earlier_count = count.unanswered_count.saturating_sub(1);
        let h = count.acknowledge();
        drop(count);
        for _ in 0..earlier_count {
            self.send_answer(h);
        }
        h
    }

    /// Acknowledges `h` stanzas. Repeats a higher count if another thread has sent one since `h` was read,
    /// because a client ends its stream if the count goes back.
    pub fn send_answer(&self, h: u32) {
        let mut answered = self.answered.lock();
        if h.wrapping_sub(*answered).cast_signed() > 0 {
            *answered = h;
        }
        if let Some(outbox) = self.outbox.upgrade() {
            // if the outbox is closed or full, the client will request the count again
            let _ = outbox.push(ack::answer(*answered), DeliveryToken::default());
        }
    }

    /// Marks a stanza as safe. Returns `false` if it was safe already.
    fn mark_safe(&self, number: u64) -> bool {
        let mut count = self.lock();
        let before = count.mirrorable();
        if number == count.safe + 1 {
            count.safe = number;
        } else if number <= count.safe || !count.safe_out_of_order.insert(number) {
            return false;
        }
        while count.safe_out_of_order.first().is_some_and(|first| *first == count.safe + 1) {
            count.safe_out_of_order.pop_first();
            count.safe += 1;
        }
        if count.safe == count.received {
            count.on_all_safe = None;
        }
        let has_grown = count.mirrorable() > before;
        self.acknowledge_if_requested(count);
        self.report_count(has_grown);
        true
    }

    /// Sends an acknowledgement if the client has requested one, and all stanzas can be acknowledged.
    fn acknowledge_if_requested(&self, mut count: MutexGuard<'_, StanzaCounts>) {
        if !count.is_requested || count.acknowledgeable() < count.received {
            return;
        }
        count.is_requested = false;
        self.send_answer(self.answer_requests(count));
    }

    fn lock(&self) -> MutexGuard<'_, StanzaCounts> {
        self.count.lock()
    }
}

impl StanzaCounts {
    fn acknowledge(&mut self) -> u32 {
        self.acknowledged = self.acknowledgeable();
        self.unanswered_count = 0;
        to_wire_count(self.acknowledged)
    }

    fn acknowledgeable(&self) -> u64 {
        self.taken().min(self.mirrored.unwrap_or(u64::MAX))
    }

    fn taken(&self) -> u64 {
        self.first_excluded
            .map_or(self.safe, |first| self.safe.min(first - 1).max(self.acknowledged))
    }

    fn exclude_from(&mut self, number: u64) {
        self.first_excluded = Some(self.first_excluded.map_or(number, |first| first.min(number)));
    }

    fn mirrorable(&self) -> u64 {
        let before_held = self.held.first().map_or(u64::MAX, |first| first - 1);
        self.safe.min(self.processed).min(before_held)
    }
}

impl ClientToken {
    /// If the stream is resumable, mixes a hash of `stanza` into the deduplication id. The message's number
    /// alone is not enough: a resumed client might not resend a message, and its next message then gets that
    /// number. The hash ignores `<delay/>`, because clients add one when they resend a message.
    pub fn recognised_by(mut self, stanza: &Stanza) -> Self {
        if self.client_tokens.mirror.get().is_some() {
            self.hash = if stanza.id.is_some() {
                self.client_tokens.numbering.hash_of(stanza)
            } else {
                let original = unstamped(&self.message, &stanza.payload);
                stable_hash(original.as_deref().unwrap_or(&self.message)) ^ recipient_hash(stanza)
            };
        }
        self
    }

    /// Sets the message that is routed again if the token is dropped. Its deduplication id stays.
    pub fn replace_message(&mut self, message: Bytes) {
        self.message = message;
    }

    /// Ends the responsibility for the message, because it is safe or was returned to its sender.
    pub fn done(mut self) {
        self.is_done = true;
        self.note_safe();
    }

    /// Counts the message as safe although its delivery has not ended, for example because two
    /// nodes have it in memory.
    pub fn note_safe(&self) {
        if let Some(since) = self.since
            && self.client_tokens.mark_safe(self.number)
        {
            self.client_tokens.delivery_time.record(since.elapsed());
        }
    }

    /// See `DeliveryToken::refuse`.
    pub(super) fn refuse(&self, send_error: impl FnOnce()) {
        let open = self.client_tokens.is_closed.try_read().ok().filter(|is_closed| !**is_closed);
        if open.is_none() {
            self.client_tokens.lock().exclude_from(self.number);
        }
        send_error();
    }

    /// Whether the client still waits for an acknowledgement of the message, because it is not safe yet.
    pub fn is_awaited(&self) -> bool {
        if self.since.is_none() {
            return false;
        }
        let count = self.client_tokens.lock();
        self.number > count.safe && !count.safe_out_of_order.contains(&self.number)
    }

    /// Whether the stream is resumable, so that the client might send the message again after a resumption.
    pub fn may_be_repeated(&self) -> bool {
        self.hash != 0
    }

    /// Whether this might be a repetition of a message that the client sent before it resumed its stream.
    pub fn is_repeated(&self) -> bool {
        self.is_repeated
    }

    /// The message's deduplication id. It stays the same if the message is routed again.
    pub fn dedup_id(&self) -> DedupId {
        self.client_tokens.dedup_id(self.number, self.hash)
    }
}

impl Drop for ClientToken {
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        let client = &self.client_tokens.client;
        client.recovery.send("said", || {
            let tries = self.tries.saturating_add(1);
            let client_tokens = Arc::clone(&self.client_tokens);
            let next_try = Self { client_tokens, message: self.message.clone(), tries, ..*self };
            RecoveryItem::ClientMessage(AbandonedMessage {
                message: self.message.clone(),
                from: client.jid.clone(),
                lang: client.lang.clone(),
                tries,
                token: DeliveryToken::new(Duty::Client(next_try)),
            })
        });
    }
}

/// Converts a count to the value of `h`, which starts again at 0 after 2^32 - 1 (XEP-0198 §4).
pub(super) fn to_wire_count(number: u64) -> u32 {
    u32::try_from(number % (1 << 32)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::task::{Context, Waker};

    use super::*;
    use crate::recovery::recovery_channel;

    fn new_tokens(received: u32, outbox: &Arc<Outbox<DeliveryToken>>) -> Arc<ClientTokens> {
        let jid = FullJid::parse("romeo@localhost/garden").expect("an address");
        let client = CountedClient { jid, lang: None, recovery: recovery_channel().0 };
        ClientTokens::new(received, outbox, client)
    }

    /// The acknowledgements in the client's outbox. `ClientTokens` writes them there when all
    /// stanzas have become safe after a request.
    fn sent(outbox: &Outbox<DeliveryToken>) -> Vec<String> {
        let (mut cx, mut items) = (Context::from_waker(Waker::noop()), VecDeque::new());
        let _ = outbox.poll_take(&mut cx, &mut items, usize::MAX);
        items.iter().map(|item| String::from_utf8_lossy(&item.bytes).into_owned()).collect()
    }

    #[test]
    fn ack_counts_safe_stanzas_and_is_repeated_for_the_others() {
        let outbox = Arc::new(Outbox::new(1_000));
        let tokens = new_tokens(u32::MAX, &outbox);
        tokens.count_other();
        assert_eq!(tokens.requested_ack(), Some(0), "the count wraps around");
        let (first, second) =
            (tokens.count_message(Bytes::new()), tokens.count_message(Bytes::new()));
        second.done();
        assert_eq!((tokens.requested_ack(), tokens.received_count()), (None, 2));
        assert!(sent(&outbox).is_empty());
        first.done();
        assert_eq!(sent(&outbox), [String::from_utf8_lossy(&ack::answer(2))]);
        assert_eq!(tokens.overdue_ack(), None, "already answered");
        assert_eq!(tokens.requested_ack(), Some(2));
        tokens.count_other();
        assert!(sent(&outbox).is_empty(), "no new request");
    }

    #[test]
    fn overtaken_answer_does_not_take_the_count_back() {
        let outbox = Arc::new(Outbox::new(1_000));
        let tokens = new_tokens(u32::MAX, &outbox);
        let overtaken = tokens.requested_ack().expect("nothing is delivered");
        let message = tokens.count_message(Bytes::new());
        assert_eq!(tokens.requested_ack(), None);
        message.done();
        tokens.send_answer(overtaken);
        assert_eq!(
            sent(&outbox),
            [0, 0].map(|h| String::from_utf8_lossy(&ack::answer(h)).into_owned())
        );
    }

    #[tokio::test]
    async fn stanzas_after_the_end_of_the_stream_are_not_acknowledged() {
        let tokens = new_tokens(0, &Arc::new(Outbox::new(1_000)));
        let before = tokens.count_message(Bytes::new());
        tokens.close().await;
        tokens.count_message(Bytes::new()).done();
        before.done();
        assert_eq!(tokens.last_count(), 1);
    }

    #[tokio::test]
    async fn last_count_stops_before_a_refused_message_but_does_not_go_back() {
        let tokens = new_tokens(0, &Arc::new(Outbox::new(1_000)));
        let messages = [tokens.count_message(Bytes::new()), tokens.count_message(Bytes::new())];
        messages[0].note_safe();
        tokens.close().await;
        assert_eq!(tokens.last_count(), 1);
        for message in messages {
            message.refuse(|| ());
            message.done();
        }
        assert_eq!(tokens.last_count(), 1);
    }

    #[test]
    fn message_that_is_refused_after_the_expiry_is_not_counted() {
        let tokens = new_tokens(0, &Arc::new(Outbox::new(1_000)));
        let message = tokens.count_message(Bytes::new());
        assert!(tokens.try_close());
        message.refuse(|| ());
        message.done();
        assert_eq!((tokens.safe_count(), tokens.last_count()), (1, 0));
    }

    #[test]
    fn message_without_stream_management_is_recovered_and_not_acknowledged() {
        let (recovery, mut recovered) = recovery_channel();
        let jid = FullJid::parse("romeo@localhost/garden").expect("an address");
        let outbox = Arc::new(Outbox::new(1_000));
        let client = CountedClient { jid, lang: Some("it".into()), recovery };
        let tokens = ClientTokens::new(0, &outbox, client);
        let message = tokens.unacknowledged_message(Bytes::from_static(b"<message/>"));
        let other = tokens.unacknowledged_message(Bytes::from_static(b"<message id='2'/>"));
        assert!(!message.is_awaited() && message.dedup_id() != other.dedup_id());
        let dedup_id = message.dedup_id();
        other.done();
        assert!(recovered.try_recv().is_err());
        drop(message);
        let Ok(RecoveryItem::ClientMessage(abandoned)) = recovered.try_recv() else {
            panic!("it is routed again")
        };
        assert_eq!((&abandoned.message[..], abandoned.tries), (&b"<message/>"[..], 1));
        assert_eq!(abandoned.from.as_str(), "romeo@localhost/garden");
        assert_eq!(abandoned.lang.as_deref(), Some("it"));
        assert!(abandoned.token.dedup_id() == Some(dedup_id) && !abandoned.token.is_awaited());
        abandoned.token.delivered();
        assert!(sent(&outbox).is_empty());
    }

    #[test]
    fn repetitions_end_with_the_answer_to_the_latest_request() {
        let outbox = Arc::new(Outbox::new(1_000));
        let tokens = new_tokens(7, &outbox);
        let ids = [tokens.expect_repetitions(), tokens.expect_repetitions()];
        let resent = ids.map(|id| {
            assert!(tokens.expects_repetitions());
            let message = tokens.count_message(Bytes::new());
            tokens.count_other();
            assert!(message.is_repeated() && tokens.is_resending());
            tokens.note_answer(&id);
            message
        });
        let follower = tokens.count_message(Bytes::new());
        assert!(!tokens.expects_repetitions() && !tokens.is_resending());
        assert!(follower.is_repeated(), "it must not overtake them");
        resent.into_iter().chain([follower]).for_each(ClientToken::done);
        assert!(!tokens.count_message(Bytes::new()).is_repeated());
    }

    #[test]
    fn ack_waits_until_the_count_grows_or_a_timeout() {
        let outbox = Arc::new(Outbox::new(1_000));
        let tokens = new_tokens(0, &outbox);
        let (first, second) =
            (tokens.count_message(Bytes::new()), tokens.count_message(Bytes::new()));
        assert_eq!(tokens.requested_ack(), None);
        assert_eq!(tokens.overdue_ack(), Some(0));
        assert_eq!(tokens.overdue_ack(), None, "one answer is enough");
        first.done();
        assert!(sent(&outbox).is_empty(), "some stanzas are not safe yet");
        assert_eq!(tokens.requested_ack(), Some(1));
        assert_eq!(tokens.requested_ack(), None);
        second.done();
        assert_eq!(sent(&outbox), [String::from_utf8_lossy(&ack::answer(2))]);
        assert_eq!(tokens.overdue_ack(), None);
    }
}
