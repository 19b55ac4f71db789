//! The outbox: a queue of items to be written to one connection, bounded in bytes.
//!
//! The bound, `bytes_max`, is a soft limit. Some outboxes may exceed it briefly, during a burst:
//! items then arrive faster than the peer reads them.
//!
//! An item is a serialized element with a delivery token, a value through which the item's delivery
//! is reported. The connection takes items from the outbox and writes them. Code that fills the
//! outbox decides what happens to items that are refused or returned.
//!
//! Items can be held back: they then wait in a second queue, so that older items can be written
//! first.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_util::beat::BeatWakes;
use jabiru_xmpp::kind::StanzaClass;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::spares;

/// Whether an item waits while the outbox holds items back. The number names the item's flow:
/// items that must stay in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldRule {
    /// The item does not wait.
    Never,
    /// The item waits.
    Always(u64),
    /// The item waits if an earlier one of its flow does.
    BehindFlow(u64),
}

/// Maximum number of items that the connection takes from the outbox at once. The value assumes
/// that 64 chat messages are enough to fill a socket buffer (not measured).
const ITEMS_PER_WRITE_MAX: usize = 64;

/// Maximum number of bytes that the connection takes from the outbox at once, unless the first item
/// alone is larger. The value assumes that 64 KiB is enough to fill a socket buffer (not measured).
/// A higher value would weaken the outbox's size limit, because items stop counting towards that
/// limit once they are taken.
const BYTES_PER_WRITE_MAX: usize = 64 << 10;

/// Factor by which the outbox of a resumable stream may grow beyond the size at which it is full.
/// That size is `bytes_max`, or [`BURST_FACTOR`] times `bytes_max` if bursts are allowed.
///
/// When the outbox is full, the server closes the connection but keeps the stream. Closing takes a
/// moment, during which more items arrive. The outbox accepts them up to this hard limit, and the
/// client gets them after resuming the stream.
const OVERRUN_FACTOR: usize = 2;

/// Factor by which an outbox from [`Outbox::with_bursts`] may briefly exceed its soft limit. A
/// burst of items can arrive faster than the client reads. For example, a client that logs in may
/// get half a kilobyte of presence from each of 5,000 contacts.
const BURST_FACTOR: usize = 3;

/// How long an outbox may stay above its soft limit while the peer reads nothing. After that, the
/// outbox counts as full.
///
/// This is an unmeasured default. It assumes that a phone with a network outage either continues
/// reading within this time or stays offline.
const BURST_TIME_MAX: Duration = Duration::from_secs(5);

/// An item to write, with its delivery token. The connection reports the token as delivered when
/// the item is written or, with stream management, acknowledged.
#[derive(Debug)]
pub struct OutboxItem<T> {
    /// The bytes to write.
    pub bytes: Bytes,
    /// The token through which the item's delivery is reported.
    pub token: T,
    /// The class of `bytes`. Code that changes them, for example to add a stamp, must keep their class.
    pub class: StanzaClass,
}

impl<T> OutboxItem<T> {
    /// Creates an item, and determines its class.
    pub fn new(bytes: Bytes, token: T) -> Self {
        Self { class: StanzaClass::of(&bytes), bytes, token }
    }
}

/// An item whose delivery is not reported.
impl<T: Default> From<Bytes> for OutboxItem<T> {
    fn from(bytes: Bytes) -> Self {
        Self::new(bytes, T::default())
    }
}

/// Why an item was refused; the item is returned.
#[derive(Debug)]
pub enum OutboxError<T> {
    /// The limit of bytes is reached: the peer does not read fast enough.
    Full(OutboxItem<T>),
    /// The connection is closing or gone.
    Closed(OutboxItem<T>),
}

/// The fill level of an outbox, for code that does not know the type of its tokens.
pub trait OutboxLevel: Send + Sync {
    /// Bytes that count towards the limit: see [`Outbox::counted_bytes`].
    fn counted_bytes(&self) -> usize;
    /// The soft limit in bytes: see [`Outbox::bytes_max`].
    fn bytes_max(&self) -> usize;
    /// Whether the outbox is more than half full, so that senders should slow down.
    fn is_half_full(&self) -> bool {
        self.counted_bytes() > self.bytes_max() / 2
    }
}

/// Follows the items that enter an outbox, in the order in which the peer gets them. Its methods
/// run under the lock of the outbox. Items that are [put back](Outbox::put_back) are not reported.
pub trait OutboxTap<T>: std::fmt::Debug + Send + Sync {
    /// An item was appended, or is held back. `tag` is that of [`Outbox::push_tagged`], or 0.
    fn queued(&self, item: &OutboxItem<T>, tag: u64, is_held: bool);
    /// The items that were held back were appended.
    fn released(&self);
    /// The first of them was appended.
    fn released_first(&self, item: &OutboxItem<T>);
    /// An item that was not held back was dropped.
    fn removed(&self, item: &OutboxItem<T>);
}

/// What the connection has to do, as [`Outbox::poll_take`] tells it.
#[derive(Debug)]
pub enum OutboxAction {
    /// Write the items that [`Outbox::poll_take`] has moved into `batch`.
    Write,
    /// No more items will come: write these last bytes and close.
    Finish(Bytes),
}

/// Selects items by their bytes.
pub type ItemTest = fn(&[u8]) -> bool;

/// A bounded queue with any number of writers and one reader, the connection.
#[derive(Debug)]
pub struct Outbox<T> {
    queue: Mutex<OutboxQueue<T>>,
    /// Soft limit in bytes. The outbox may contain more for a short time: see `BURST_FACTOR` and
    /// `OVERRUN_FACTOR`.
    bytes_max: usize,
    /// Result of [`Outbox::counted_bytes`]. It is updated under the lock, and read without it.
    counted_bytes: AtomicUsize,
    /// Factor by which the outbox may briefly exceed `bytes_max`. It is 1 if the outbox allows no
    /// bursts.
    burst_factor: usize,
}

#[derive(Debug)]
struct OutboxQueue<T> {
    items: VecDeque<OutboxItem<T>>,
    /// Items that wait until older ones are written: see [`Outbox::hold_back`].
    held_back: VecDeque<OutboxItem<T>>,
    /// The flows of the items in `held_back`. Stale while that is empty.
    held_flows: BTreeSet<u64>,
    hold_count: usize,
    /// See [`Outbox::pause_before`].
    must_wait: Option<ItemTest>,
    /// Whether the connection has ended and [`Outbox::take_separately`] was called. Held-back items
    /// then stay in `held_back` until a caller takes them out.
    is_detached: bool,
    /// Total size in bytes of the items in `items` and `held_back`.
    bytes: usize,
    /// Total size in bytes of the items that were taken over from an earlier connection to the
    /// peer, for example at resumption. [`Outbox::put_back`] and [`Outbox::push_returned_tagged`] add
    /// these items. Their size is included in `bytes`, but does not count towards the soft limit
    /// (`bytes_max`).
    returned_bytes: usize,
    /// When the queue grew beyond `bytes_max`. The outbox counts as full `BURST_TIME_MAX` later.
    ///
    /// Reset to `None` whenever the connection takes items, so only a peer that reads nothing
    /// reaches this deadline.
    over_limit_since: Option<Instant>,
    /// The limit was exceeded by too much or for too long: the connection has to end.
    is_overrun: bool,
    /// Signal that tells the connection to end because the outbox is full. Set only for a resumable
    /// stream.
    ///
    /// Normally, a full outbox reports the overflow by refusing the new item. The outbox of a
    /// resumable stream accepts some more items instead, to be sent after resumption. So that
    /// outbox needs a signal to report the overflow.
    overrun_notify: Option<Arc<Notify>>,
    state: OutboxState,
    reader_waker: Option<Waker>,
    /// Whether [`Outbox::unhurried`] has planned to wake the reader since it last looked for items.
    is_wake_planned: bool,
    tap: Option<Arc<dyn OutboxTap<T>>>,
}

#[derive(Debug)]
enum OutboxState {
    Open,
    Finishing(Bytes),
    Closed,
}

impl<T: Send> OutboxLevel for Outbox<T> {
    fn counted_bytes(&self) -> usize {
        Self::counted_bytes(self)
    }

    fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}

impl<T> Outbox<T> {
    /// An empty outbox that holds at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        let queue = OutboxQueue {
            items: VecDeque::new(),
            held_back: VecDeque::new(),
            held_flows: BTreeSet::new(),
            hold_count: 0,
            must_wait: None,
            is_detached: false,
            bytes: 0,
            returned_bytes: 0,
            over_limit_since: None,
            is_overrun: false,
            overrun_notify: None,
            state: OutboxState::Open,
            reader_waker: None,
            is_wake_planned: false,
            tap: None,
        };
        Self {
            queue: Mutex::new(queue),
            bytes_max,
            counted_bytes: AtomicUsize::new(0),
            burst_factor: 1,
        }
    }

    /// As [`Self::new`], but a burst of items may exceed the limit for a few seconds, as long as
    /// the peer reads.
    pub fn with_bursts(bytes_max: usize) -> Self {
        Self { burst_factor: BURST_FACTOR, ..Self::new(bytes_max) }
    }

    /// Marks the stream as resumable, so that the stream survives an overflow of this outbox. On
    /// overflow, the outbox signals `overrun`. The connection's task must then end the connection.
    pub fn set_resumable(&self, overrun: Arc<Notify>) {
        self.queue.lock().overrun_notify = Some(overrun);
    }

    /// Reports the waiting items and all further ones to `tap`. With `first`, appends that item, and
    /// leaves out those before it.
    pub fn set_tap(&self, tap: Arc<dyn OutboxTap<T>>, first: Option<OutboxItem<T>>) {
        let mut queue = self.queue.lock();
        match first {
            Some(first) if matches!(queue.state, OutboxState::Open) => {
                queue.bytes = queue.bytes.saturating_add(first.bytes.len());
                queue.items.push_back(first);
                queue.wake_reader();
            }
            Some(_) => {}
            None => queue.items.iter().for_each(|item| tap.queued(item, 0, false)),
        }
        queue.held_back.iter().for_each(|item| tap.queued(item, 0, true));
        queue.tap = Some(tap);
    }

    /// Stops reporting items.
    pub fn remove_tap(&self) {
        self.queue.lock().tap = None;
    }

    /// Removes and returns the items that are not held back, and for which `is_obsolete` is true. It is
    /// called for the latest item first.
    pub fn remove_obsolete(
        &self,
        is_obsolete: impl FnMut(&OutboxItem<T>) -> bool,
    ) -> Vec<OutboxItem<T>> {
        let mut queue = self.queue.lock();
        let mut verdicts: Vec<bool> = queue.items.iter().rev().map(is_obsolete).collect();
        let (mut removed, mut returned_left) = (Vec::new(), queue.returned_bytes);
        for item in std::mem::take(&mut queue.items) {
            let bytes = item.bytes.len();
            // items of an earlier outbox are in front
            let returned = bytes.min(returned_left);
            returned_left -= returned;
            if verdicts.pop() != Some(true) {
                queue.items.push_back(item);
                continue;
            }
            queue.bytes = queue.bytes.saturating_sub(bytes);
            queue.returned_bytes -= returned;
            queue.tap.iter().for_each(|tap| tap.removed(&item));
            removed.push(item);
        }
        self.counted_bytes
            .store(queue.bytes.saturating_sub(queue.returned_bytes), Ordering::Relaxed);
        removed
    }

    /// Whether the connection has to end because the outbox has exceeded its size limit.
    pub fn is_overrun(&self) -> bool {
        self.queue.lock().is_overrun
    }

    /// Total size of the queued items that count towards the outbox's size limit,
    /// [`Self::bytes_max`]. Items added by [`Self::put_back`] and [`Self::push_returned_tagged`] do not
    /// count.
    pub fn counted_bytes(&self) -> usize {
        self.counted_bytes.load(Ordering::Relaxed)
    }

    /// Appends an item. An empty outbox accepts an item of any size.
    ///
    /// # Errors
    /// [`OutboxError`] if the outbox is full or closed. The error contains the item.
    pub fn push(&self, bytes: Bytes, token: T) -> Result<(), OutboxError<T>>
    where
        T: 'static,
    {
        self.push_or_hold(bytes, token, |_| HoldRule::Never)
    }

    /// Puts items in front of all others, for example items that an earlier connection to the peer
    /// left unwritten. The outbox takes them even if it is full, because they were accepted before.
    pub fn put_back(&self, items: Vec<OutboxItem<T>>) {
        let mut queue = self.queue.lock();
        let bytes: usize = items.iter().map(|item| item.bytes.len()).sum();
        queue.bytes = queue.bytes.saturating_add(bytes);
        queue.returned_bytes = queue.returned_bytes.saturating_add(bytes);
        for item in items.into_iter().rev() {
            queue.items.push_front(item);
        }
        queue.wake_reader();
    }

    /// Appends an item that an earlier connection to the peer left unwritten. The outbox takes the
    /// item even if it is full, because the item was accepted before. `tag` is for the [`OutboxTap`].
    ///
    /// # Errors
    /// Returns the item if the connection is closing or closed.
    pub fn push_returned_tagged(&self, item: OutboxItem<T>, tag: u64) -> Result<(), OutboxItem<T>> {
        let mut queue = self.queue.lock();
        if !matches!(queue.state, OutboxState::Open) {
            return Err(item);
        }
        queue.bytes = queue.bytes.saturating_add(item.bytes.len());
        queue.returned_bytes = queue.returned_bytes.saturating_add(item.bytes.len());
        queue.tap.iter().for_each(|tap| tap.queued(&item, tag, false));
        queue.items.push_back(item);
        queue.wake_reader();
        Ok(())
    }

    /// Appends an item, or holds it back while [`Self::hold_back`] is in effect and
    /// `rule(&bytes)` says so. The limits are the same as for [`Self::push`].
    ///
    /// # Errors
    /// [`OutboxError`], with the item.
    pub fn push_or_hold(
        &self,
        bytes: Bytes,
        token: T,
        rule: impl FnOnce(&[u8]) -> HoldRule,
    ) -> Result<(), OutboxError<T>>
    where
        T: 'static,
    {
        self.push_tagged(OutboxItem::new(bytes, token), 0, |item| rule(&item.bytes))
    }

    /// As [`Self::push_or_hold`], with a number for the [`OutboxTap`].
    ///
    /// # Errors
    /// [`OutboxError`], with the item.
    pub fn push_tagged(
        &self,
        item: OutboxItem<T>,
        tag: u64,
        rule: impl FnOnce(&OutboxItem<T>) -> HoldRule,
    ) -> Result<(), OutboxError<T>>
    where
        T: 'static,
    {
        let mut queue = self.queue.lock();
        if !matches!(queue.state, OutboxState::Open) {
            return Err(OutboxError::Closed(item));
        }
        let bytes = queue.bytes.saturating_add(item.bytes.len());
        let counted_bytes = bytes.saturating_sub(queue.returned_bytes);
        let is_resumable = queue.overrun_notify.is_some();
        // a single item may be larger than the limit
        let exceeds_limit = queue.bytes > 0 && counted_bytes > self.bytes_max;
        let is_overrun = exceeds_limit && !self.is_allowed_burst(&mut queue, counted_bytes);
        let hard_limit =
            self.bytes_max.saturating_mul(self.burst_factor).saturating_mul(OVERRUN_FACTOR);
        // a stream that is resumed repeatedly must not accumulate more each time
        let exceeds_hard_limit =
            queue.returned_bytes > 0 && bytes > hard_limit.saturating_mul(OVERRUN_FACTOR);
        if (is_overrun && (!is_resumable || counted_bytes > hard_limit)) || exceeds_hard_limit {
            return Err(OutboxError::Full(item));
        }
        queue.is_overrun |= is_overrun;
        queue.bytes = bytes;
        self.counted_bytes.store(counted_bytes, Ordering::Relaxed);
        let is_held_back = queue.hold_count > 0 && queue.holds(rule(&item));
        queue.tap.iter().for_each(|tap| tap.queued(&item, tag, is_held_back));
        let items = if is_held_back { &mut queue.held_back } else { &mut queue.items };
        spares::push_back(items, item);
        queue.wake_reader();
        if let Some(overrun) = queue.overrun_notify.as_ref().filter(|_| is_overrun) {
            overrun.notify_one();
        }
        Ok(())
    }

    /// Runs `push`, whose items need not be written before `wakes` says so. They then share a write
    /// with those that follow. An item that is added in the usual way takes them along at once.
    pub fn unhurried(&self, wakes: &BeatWakes, push: impl FnOnce()) {
        UNHURRIED_QUEUE.set(self.queue.data_ptr().addr());
        let _plan = WakePlan(self, wakes);
        push();
    }

    /// Starts holding back the items that are added with [`Self::push_or_hold`], so that the caller
    /// can first add older items with [`Self::push`]. Each call must be matched by one call of
    /// [`Self::release`].
    pub fn hold_back(&self) {
        self.queue.lock().hold_count += 1;
    }

    /// Releases the items that were held back, unless another caller still holds them back.
    pub fn release(&self) {
        let mut queue = self.queue.lock();
        queue.hold_count = queue.hold_count.saturating_sub(1);
        if queue.hold_count == 0 {
            queue.release_held_back();
        }
    }

    /// Releases the first items that are held back, as long as `is_due` accepts their bytes.
    pub fn release_while(&self, is_due: impl Fn(&[u8]) -> bool) {
        let mut queue = self.queue.lock();
        while let Some(item) = queue.held_back.pop_front_if(|item| is_due(&item.bytes)) {
            queue.tap.iter().for_each(|tap| tap.released_first(&item));
            queue.items.push_back(item);
            queue.wake_reader();
        }
    }

    /// Whether the outbox may exceed `bytes_max` as part of a burst, within `BURST_FACTOR` and
    /// `BURST_TIME_MAX`. Starts timing the burst if it is a new one.
    ///
    /// `counted_bytes` is the outbox's size with the new item, but without items taken over from an
    /// earlier connection.
    fn is_allowed_burst(&self, queue: &mut OutboxQueue<T>, counted_bytes: usize) -> bool {
        counted_bytes <= self.bytes_max.saturating_mul(self.burst_factor)
            && self.burst_factor > 1
            && queue.over_limit_since.get_or_insert_with(Instant::now).elapsed() < BURST_TIME_MAX
    }

    /// Ends the stream gracefully: the connection will write the waiting items, then `last`, and
    /// then close. Only the first call has an effect.
    pub fn finish(&self, last: Bytes) {
        let mut queue = self.queue.lock();
        if matches!(queue.state, OutboxState::Open) {
            queue.state = OutboxState::Finishing(last);
            if !queue.is_detached {
                queue.release_held_back();
            }
            queue.wake_reader();
        }
    }

    /// Ends the stream without writing the waiting items, and returns these items. The connection
    /// will write only `last`, and then close.
    pub fn abort(&self, last: Bytes) -> Vec<OutboxItem<T>> {
        let mut queue = self.queue.lock();
        if !matches!(queue.state, OutboxState::Closed) {
            queue.state = OutboxState::Finishing(last);
            queue.wake_reader();
        }
        self.take_items(&mut queue)
    }

    /// Takes all items, including those that are held back. The outbox stays open for further ones.
    pub fn take_all(&self) -> Vec<OutboxItem<T>> {
        self.take_items(&mut self.queue.lock())
    }

    /// Takes all items, and returns two lists: the items that were ready to be written, and the
    /// items that were held back. To be called when the connection has ended and the stream moves
    /// to another connection.
    ///
    /// More items may arrive during the move, so the outbox stays open. After this call,
    /// [`Self::push_or_hold`] holds new items back until the caller collects them. To do so, call
    /// `take_separately` again, or call `close_separately`.
    pub fn take_separately(&self) -> [Vec<OutboxItem<T>>; 2] {
        let mut queue = self.queue.lock();
        if !queue.is_detached {
            queue.is_detached = true;
            queue.hold_count += 1;
        }
        self.take_both_lists(&mut queue)
    }

    /// Closes the outbox, and returns its remaining items in two lists: those that were ready to be
    /// written, and those that were held back.
    ///
    /// Call [`Self::take_separately`] first. Besides taking items, that call stops `release` from
    /// moving held-back items to the main queue, where they would mix with older items.
    pub fn close_separately(&self) -> [Vec<OutboxItem<T>>; 2] {
        let mut queue = self.queue.lock();
        queue.state = OutboxState::Closed;
        self.take_both_lists(&mut queue)
    }

    /// Lets `change` replace the tokens of all items, outside the lock. The items keep their places,
    /// and those that are held back stay so. Only for an outbox without a connection.
    pub fn change_tokens(&self, change: impl FnOnce(&mut [OutboxItem<T>])) {
        let mut queue = self.queue.lock();
        queue.hold_count += 1;
        let [mut items, held_back] = self.take_both_lists(&mut queue);
        drop(queue);
        let ready_count = items.len();
        items.extend(held_back);
        change(&mut items);
        let mut queue = self.queue.lock();
        for item in items.drain(ready_count..).rev() {
            queue.bytes = queue.bytes.saturating_add(item.bytes.len());
            queue.held_back.push_front(item);
        }
        drop(queue);
        self.put_back(items);
        self.release();
    }

    /// Lets `reorder` change the order and the bytes of the items that are held back, under the lock. The tap is not
    /// told.
    pub fn reorder_held(&self, reorder: impl FnOnce(&mut Vec<OutboxItem<T>>)) {
        let mut queue = self.queue.lock();
        let mut items = Vec::from(std::mem::take(&mut queue.held_back));
        let size = |items: &[OutboxItem<T>]| items.iter().map(|it| it.bytes.len()).sum::<usize>();
        let ready_bytes = queue.bytes.saturating_sub(size(&items));
        reorder(&mut items);
        queue.bytes = ready_bytes.saturating_add(size(&items));
        queue.held_back = items.into();
    }

    /// Lets `change` alter the bytes of the items that are not held back, under the lock. The tap is not told.
    pub fn change_ready(&self, change: impl FnOnce(&mut [OutboxItem<T>])) {
        let mut queue = self.queue.lock();
        let size = |items: &[OutboxItem<T>]| items.iter().map(|it| it.bytes.len()).sum::<usize>();
        let items = queue.items.make_contiguous();
        let former_bytes = size(items);
        change(items);
        let bytes = size(items);
        queue.bytes = queue.bytes.saturating_sub(former_bytes).saturating_add(bytes);
    }

    /// Makes the connection stop before the first item that passes `must_wait`, until this is called with
    /// `None` or the stream ends. No item overtakes that one, so the tap is not told.
    pub fn pause_before(&self, must_wait: Option<ItemTest>) {
        let mut queue = self.queue.lock();
        queue.must_wait = must_wait;
        queue.wake_reader();
    }

    /// Removes and returns the items that are not held back.
    pub fn take_ready(&self) -> Vec<OutboxItem<T>> {
        let mut queue = self.queue.lock();
        queue.bytes = queue.held_back.iter().map(|item| item.bytes.len()).sum();
        queue.returned_bytes = 0;
        queue.over_limit_since = None;
        self.counted_bytes.store(queue.bytes, Ordering::Relaxed);
        std::mem::take(&mut queue.items).into()
    }

    fn take_both_lists(&self, queue: &mut OutboxQueue<T>) -> [Vec<OutboxItem<T>>; 2] {
        let held_back = std::mem::take(&mut queue.held_back).into();
        [self.take_items(queue), held_back]
    }

    fn take_items(&self, queue: &mut OutboxQueue<T>) -> Vec<OutboxItem<T>> {
        self.counted_bytes.store(0, Ordering::Relaxed);
        queue.take_items()
    }

    /// Waits until [`Self::finish`], [`Self::abort`] or [`Self::close`] is called. Use this only
    /// while the stream has no connection and waits to be resumed. A connected stream learns of its
    /// end from [`Self::poll_take`].
    pub async fn ended(&self) {
        poll_fn(|cx| {
            let mut queue = self.queue.lock();
            match queue.state {
                OutboxState::Open => {
                    queue.register_reader(cx);
                    Poll::Pending
                }
                OutboxState::Finishing(_) | OutboxState::Closed => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Closes the outbox after its connection has ended: refuses all further items, and returns
    /// those that were not written.
    pub fn close(&self) -> Vec<OutboxItem<T>> {
        let mut queue = self.queue.lock();
        queue.state = OutboxState::Closed;
        self.take_items(&mut queue)
    }

    /// The outbox's size limit in bytes, as passed to [`Self::new`]. The limit is soft: the outbox
    /// may exceed it, for example during a burst or if the stream is resumable.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Total size of the waiting items in bytes.
    pub fn len(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Whether no item waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Moves the next waiting items into `batch`, or reports the end of the stream. One call moves
    /// at most `items_max` items and about `BYTES_PER_WRITE_MAX` bytes. `batch` is changed only if
    /// the result is [`OutboxAction::Write`].
    pub fn poll_take(
        &self,
        cx: &mut Context<'_>,
        batch: &mut VecDeque<OutboxItem<T>>,
        items_max: usize,
    ) -> Poll<OutboxAction> {
        let mut queue = self.queue.lock();
        queue.is_wake_planned = false;
        let must_wait = queue.must_wait.filter(|_| matches!(queue.state, OutboxState::Open));
        let waits = |item: &OutboxItem<T>| must_wait.is_some_and(|test| test(&item.bytes));
        if queue.items.front().is_none_or(waits) {
            return match &queue.state {
                OutboxState::Finishing(last) => Poll::Ready(OutboxAction::Finish(last.clone())),
                OutboxState::Closed => Poll::Ready(OutboxAction::Finish(Bytes::new())),
                OutboxState::Open => {
                    queue.register_reader(cx);
                    Poll::Pending
                }
            };
        }
        let (mut count, mut bytes) = (0, 0);
        for item in queue.items.iter().take(items_max.clamp(1, ITEMS_PER_WRITE_MAX)) {
            if count > 0 && (bytes + item.bytes.len() > BYTES_PER_WRITE_MAX || waits(item)) {
                break;
            }
            count += 1;
            bytes += item.bytes.len();
        }
        if batch.is_empty() && count == queue.items.len() {
            // this moves the allocation too, so that an empty outbox uses no memory
            *batch = std::mem::take(&mut queue.items);
        } else {
            batch.extend(queue.items.drain(..count));
        }
        queue.over_limit_since = None;
        queue.bytes = queue.bytes.saturating_sub(bytes);
        // items of an earlier outbox are in front
        queue.returned_bytes = queue.returned_bytes.saturating_sub(bytes);
        self.counted_bytes
            .store(queue.bytes.saturating_sub(queue.returned_bytes), Ordering::Relaxed);
        Poll::Ready(OutboxAction::Write)
    }
}

thread_local! {
    /// The address of the queue whose reader this thread does not wake, or 0. Other threads do wake it.
    static UNHURRIED_QUEUE: Cell<usize> = const { Cell::new(0) };
}

/// Ends [`Outbox::unhurried`] when it is dropped, so that not even a panic leaves the reader asleep.
struct WakePlan<'a, T>(&'a Outbox<T>, &'a BeatWakes);

impl<T> Drop for WakePlan<'_, T> {
    fn drop(&mut self) {
        UNHURRIED_QUEUE.set(0);
        let mut queue = self.0.queue.lock();
        if !matches!(queue.state, OutboxState::Open) {
            return queue.wake_reader();
        }
        if !queue.is_wake_planned
            && !queue.items.is_empty()
            && let Some(reader) = queue.reader_waker.clone()
        {
            queue.is_wake_planned = true;
            drop(queue);
            self.1.wake(reader);
        }
    }
}

impl<T> OutboxQueue<T> {
    fn wake_reader(&mut self) {
        if UNHURRIED_QUEUE.get() != std::ptr::from_ref(self).addr()
            && let Some(reader) = self.reader_waker.take()
        {
            reader.wake();
        }
    }

    /// Registers the current task to be woken when items arrive. Only one task can be registered. A
    /// task that this call replaces is woken at once, because it would otherwise wait forever.
    fn register_reader(&mut self, cx: &Context<'_>) {
        match &self.reader_waker {
            Some(reader) if reader.will_wake(cx.waker()) => {}
            _ => {
                self.wake_reader();
                self.reader_waker = Some(cx.waker().clone());
            }
        }
    }

    /// Whether an item with this rule is held back. If so, notes its flow.
    fn holds(&mut self, rule: HoldRule) -> bool {
        if self.held_back.is_empty() {
            self.held_flows.clear();
        }
        match rule {
            HoldRule::Never => false,
            HoldRule::Always(flow) => {
                self.held_flows.insert(flow);
                true
            }
            HoldRule::BehindFlow(flow) => self.held_flows.contains(&flow),
        }
    }

    fn release_held_back(&mut self) {
        if !self.held_back.is_empty() {
            self.tap.iter().for_each(|tap| tap.released());
            self.items.append(&mut self.held_back);
            self.wake_reader();
        }
    }

    fn take_items(&mut self) -> Vec<OutboxItem<T>> {
        (self.bytes, self.returned_bytes, self.over_limit_since) = (0, 0, None);
        self.release_held_back();
        std::mem::take(&mut self.items).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct CountedWakes(AtomicUsize, Notify);

    impl std::task::Wake for CountedWakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
            self.1.notify_one();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unhurried_items_wait_for_the_beat_or_for_another_item() {
        let (outbox, wakes) = (Outbox::new(100), BeatWakes::default());
        let push = |item: &'static str| outbox.push(item.into(), 0).expect("room");
        for has_other_item in [false, false, true] {
            let reader = Arc::new(CountedWakes::default());
            let waker = Waker::from(Arc::clone(&reader));
            let polled =
                outbox.poll_take(&mut Context::from_waker(&waker), &mut VecDeque::new(), 1);
            assert!(polled.is_pending());
            outbox.unhurried(&wakes, || push("a"));
            outbox.unhurried(&wakes, || push("b"));
            assert_eq!(reader.0.load(Ordering::Relaxed), 0);
            if has_other_item {
                push("c");
                assert_eq!(reader.0.load(Ordering::Relaxed), 1);
            }
            let woken = tokio::time::timeout(Duration::from_millis(12), reader.1.notified());
            woken.await.expect("within a beat");
            assert_eq!(reader.0.load(Ordering::Relaxed), 1, "both items share one wake-up");
            assert_eq!(take(&outbox), if has_other_item { "a b c" } else { "a b" });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn item_of_another_thread_does_not_wait_with_an_unhurried_one() {
        let (outbox, reader) = (Outbox::new(100), Arc::new(CountedWakes::default()));
        let waker = Waker::from(Arc::clone(&reader));
        let polled = outbox.poll_take(&mut Context::from_waker(&waker), &mut VecDeque::new(), 1);
        assert!(polled.is_pending());
        let push = |item: &'static str| outbox.push(item.into(), 0_u8).expect("room");
        outbox.unhurried(&BeatWakes::default(), || {
            // as for an inactive client, whose presence is held back elsewhere
            std::thread::scope(|scope| drop(scope.spawn(|| push("b"))));
        });
        assert_eq!(reader.0.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn pause_keeps_the_order_and_lasts_until_it_is_lifted_or_the_stream_ends() {
        let ends: [fn(&Outbox<u8>); 2] = [|it| it.pause_before(None), |it| it.finish("z".into())];
        for end in ends {
            let outbox = Outbox::new(100);
            outbox.pause_before(Some(|bytes| bytes == b"b"));
            for item in ["a", "b", "c"] {
                outbox.push(item.into(), 0).expect("room");
            }
            assert_eq!([take(&outbox), take(&outbox)], ["a", "wait"]);
            end(&outbox);
            assert_eq!(take(&outbox), "b c");
        }
    }

    fn take(outbox: &Outbox<u8>) -> String {
        let mut batch = VecDeque::new();
        let mut cx = Context::from_waker(Waker::noop());
        match outbox.poll_take(&mut cx, &mut batch, usize::MAX) {
            Poll::Pending => "wait".into(),
            Poll::Ready(OutboxAction::Finish(last)) => format!("last {}", text(&last)),
            Poll::Ready(OutboxAction::Write) => {
                let items: Vec<_> = batch.iter().map(|item| text(&item.bytes)).collect();
                items.join(" ")
            }
        }
    }

    fn text(bytes: &Bytes) -> String {
        String::from_utf8(bytes.to_vec()).expect("the tests write ASCII")
    }

    fn outbox(items: &[&'static str]) -> Outbox<u8> {
        let outbox = Outbox::new(8);
        for (number, item) in items.iter().enumerate() {
            outbox.push(Bytes::from_static(item.as_bytes()), number as u8).expect("there is room");
        }
        outbox
    }

    #[test]
    fn items_are_written_in_order() {
        let outbox = outbox(&["one", "two"]);
        assert_eq!(take(&outbox), "one two");
        assert_eq!(take(&outbox), "wait");
        assert!(outbox.is_empty());
    }

    #[test]
    fn held_back_items_are_returned_separately() {
        let outbox = Outbox::new(100);
        let push = |item: &'static str| {
            outbox
                .push_or_hold(Bytes::from_static(item.as_bytes()), 0, |_| HoldRule::Always(0))
                .expect("room");
        };
        outbox.hold_back();
        push("b");
        let returned = |item| OutboxItem::new(Bytes::from_static(item), 0);
        outbox.push_returned_tagged(returned(b"a"), 0).expect("it is open");
        let join = |[first, second]: [Vec<OutboxItem<u8>>; 2]| {
            let text =
                |items: Vec<OutboxItem<u8>>| items.iter().map(|item| text(&item.bytes)).collect();
            let (first, second): (String, String) = (text(first), text(second));
            format!("{first} {second}")
        };
        assert_eq!(join(outbox.take_separately()), "a b");
        outbox.release();
        push("d");
        outbox.push_returned_tagged(returned(b"c"), 0).expect("it is open");
        outbox.finish(Bytes::new());
        assert_eq!(join(outbox.close_separately()), "c d");
    }

    #[test]
    fn full_outbox_returns_the_item() {
        let outbox = outbox(&["one", "two"]);
        let refused = outbox.push(Bytes::from_static(b"three"), 3);
        assert!(matches!(refused, Err(OutboxError::Full(OutboxItem { token: 3, .. }))));
        assert_eq!(take(&outbox), "one two");
    }

    #[test]
    fn overrun_of_a_resumable_stream_loses_no_item() {
        let outbox = Outbox::new(8);
        let overrun = Arc::new(Notify::new());
        outbox.set_resumable(Arc::clone(&overrun));
        let push = |item: &'static str| outbox.push(Bytes::from(item), 0).is_ok();
        assert!(push("four") && !outbox.is_half_full());
        assert!(push("more") && outbox.is_half_full());
        let is_notified = || {
            let mut notified = std::pin::pin!(overrun.notified());
            notified.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        assert!(!is_notified());
        assert!(push("over") && is_notified());
        assert!(push("last") && !push("5"), "the hard limit is reached");
        // items that were returned to the next connection are no reason to end that one as well
        let next = Outbox::new(8);
        next.set_resumable(overrun);
        next.put_back(outbox.take_all());
        assert!(next.push(Bytes::from("new"), 0).is_ok() && !next.is_half_full());
        assert_eq!((next.len(), take(&next)), (19, "four more over last new".into()));
    }

    #[test]
    fn returned_items_do_not_count_for_the_limit() {
        let outbox = Outbox::new(8);
        let returned = |item: &'static str| OutboxItem::new(Bytes::from(item), 0);
        for item in ["first piece", "second", "third"] {
            assert!(outbox.push_returned_tagged(returned(item), 0).is_ok());
        }
        assert!(outbox.push(Bytes::from("new"), 0).is_ok() && !outbox.is_half_full());
        assert_eq!(take(&outbox), "first piece second third new");
        outbox.close();
        assert!(outbox.push_returned_tagged(returned("late"), 0).is_err());
    }

    #[test]
    fn outbox_with_bursts_accepts_more_for_a_moment() {
        let outbox = Outbox::with_bursts(8);
        let push = |item: &'static str| outbox.push(Bytes::from(item), 0).is_ok();
        assert!(
            push("as long") && push("as three") && push("limits."),
            "the peer had no time to read"
        );
        assert!(!push("more"));
        assert_eq!(take(&outbox), "as long as three limits.");
        assert!(push("as long") && push("again"));
        // the peer reads nothing
        let long_ago = Instant::now().checked_sub(BURST_TIME_MAX);
        outbox.queue.lock().over_limit_since = long_ago;
        assert!(!push("word") || long_ago.is_none());
    }

    #[test]
    fn bytes_per_write_are_limited() {
        let outbox = Outbox::new(1 << 20);
        for _ in 0..5 {
            outbox.push(Bytes::from(vec![b'a'; BYTES_PER_WRITE_MAX / 2]), 0).expect("room");
        }
        assert_eq!([take(&outbox).len(), take(&outbox).len()], [BYTES_PER_WRITE_MAX + 1; 2]);
        assert_eq!(outbox.counted_bytes(), BYTES_PER_WRITE_MAX / 2);
    }

    #[test]
    fn empty_outbox_accepts_an_item_above_the_limit() {
        assert_eq!(take(&outbox(&["a long farewell"])), "a long farewell");
    }

    #[test]
    fn finish_writes_waiting_items_and_then_the_last_bytes() {
        let outbox = outbox(&["one"]);
        outbox.finish(Bytes::from_static(b"bye"));
        outbox.finish(Bytes::from_static(b"ignored"));
        assert!(matches!(outbox.push(Bytes::from_static(b"late"), 9), Err(OutboxError::Closed(_))));
        assert_eq!(take(&outbox), "one");
        assert_eq!(take(&outbox), "last bye");
    }

    #[test]
    fn abort_returns_waiting_items() {
        let outbox = outbox(&["one", "two"]);
        let returned = outbox.abort(Bytes::from_static(b"bye"));
        assert_eq!(returned.iter().map(|item| item.token).collect::<Vec<_>>(), [0, 1]);
        assert_eq!(take(&outbox), "last bye");
        outbox.close();
        assert_eq!(take(&outbox), "last ");
    }

    #[test]
    fn held_back_items_wait_for_the_last_release() {
        let outbox = Outbox::new(100);
        let push = |item: &'static str| outbox.push(Bytes::from(item), 0).expect("room");
        let push_or_hold = |item: &'static str| {
            let rule = if item == "free" { HoldRule::Never } else { HoldRule::Always(0) };
            outbox.push_or_hold(Bytes::from(item), 0, |_| rule).expect("room")
        };
        push_or_hold("a");
        outbox.hold_back();
        outbox.hold_back();
        push_or_hold("c");
        push("b");
        push_or_hold("free");
        assert_eq!((take(&outbox).as_str(), outbox.len()), ("a b free", 1));
        outbox.release();
        push_or_hold("d");
        assert_eq!(take(&outbox), "wait");
        outbox.release();
        push_or_hold("e");
        assert_eq!(take(&outbox), "c d e");
    }

    #[test]
    fn held_back_items_are_written_by_finish_and_returned_by_close() {
        let outbox = Outbox::new(100);
        outbox.hold_back();
        outbox.push_or_hold(Bytes::from("a"), 0, |_| HoldRule::Always(0)).expect("room");
        outbox.finish(Bytes::from("end"));
        assert_eq!(take(&outbox), "a");
        assert_eq!(take(&outbox), "last end");
        let outbox = Outbox::new(100);
        outbox.hold_back();
        outbox.push_or_hold(Bytes::from("a"), 7, |_| HoldRule::Always(0)).expect("room");
        let returned = outbox.close();
        assert_eq!(returned.iter().map(|item| item.token).collect::<Vec<_>>(), [7]);
        assert_eq!(outbox.len(), 0);
    }
}
