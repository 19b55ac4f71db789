//! Streams that can be resumed on another connection (XEP-0198 §5), by their ids. Used for clients
//! and for other servers; the type of the stored state is up to the caller.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jabiru_util::debug;
use jabiru_util::supervision::{catch_panic, spawn};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

/// How long a request to resume a stream waits for the stream's old connection to end. This is an
/// unmeasured default.
const TAKE_OVER_TIME_MAX: Duration = Duration::from_secs(5);

/// The resumable streams of one listener. `K` is the owner of a stream, such as an account; only
/// the owner may resume the stream. `R` is the state that is kept while a stream has no connection.
pub struct ResumptionTable<K, R> {
    slots: Mutex<HashMap<String, ResumptionSlot<K, R>>>,
    changed: Notify,
    /// Maximum number of streams in the table. Further streams are not added, and cannot be
    /// resumed. After a lost connection, their peers log in again and repeat unacknowledged
    /// stanzas.
    streams_max: usize,
}

struct ResumptionSlot<K, R> {
    owner: K,
    state: State<R>,
}

enum State<R> {
    /// The stream has a connection. The `Notify` tells the connection to end.
    Connected(Arc<Notify>),
    /// The stream has lost its connection, and its state is kept for resumption. A background task
    /// ends the stream if it is not resumed in time. Dropping the `oneshot::Sender` cancels that
    /// task.
    Disconnected(Box<R>, oneshot::Sender<()>),
    /// [`ResumptionTable::change_state`] has taken the state out of the table to change it.
    Changing,
}

/// A connection's handle for its stream in the `ResumptionTable`. When the connection ends, it
/// calls [`Self::store_state`] to keep the stream resumable. Dropping the handle without that call
/// removes the stream from the table.
pub struct ResumptionEntry<K: PartialEq, R> {
    table: Arc<ResumptionTable<K, R>>,
    id: String,
    /// Notified when the connection has to end because the stream is being resumed on another one.
    pub takeover: Arc<Notify>,
}

impl<K, R> fmt::Debug for ResumptionTable<K, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ResumptionTable")
            .field("streams_max", &self.streams_max)
            .finish_non_exhaustive()
    }
}

impl<K: PartialEq, R> ResumptionTable<K, R> {
    /// Creates an empty table for `streams_max` streams.
    pub fn new(streams_max: usize) -> Arc<Self> {
        Arc::new(Self { slots: Mutex::default(), changed: Notify::new(), streams_max })
    }

    /// Adds a connected stream, so that `owner` can resume it later. Returns `None` if the table is
    /// full, in which case the stream is not resumable.
    pub fn insert(self: &Arc<Self>, id: String, owner: K) -> Option<ResumptionEntry<K, R>> {
        let mut slots = self.slots.lock();
        if slots.len() >= self.streams_max {
            return None;
        }
        let takeover = Arc::new(Notify::new());
        let state = State::Connected(Arc::clone(&takeover));
        slots.insert(id.clone(), ResumptionSlot { owner, state });
        Some(ResumptionEntry { table: Arc::clone(self), id, takeover })
    }

    /// Whether the table has a stream with this id.
    pub fn contains(&self, id: &str) -> bool {
        self.slots.lock().contains_key(id)
    }

    /// Removes a stream from the table and returns its state, so that the caller can resume it. If
    /// the stream still has a connection, that connection is ended first. Returns `None` if `owner`
    /// has no such stream, or if the old connection does not end in time.
    pub async fn take_state(&self, id: &str, owner: &K) -> Option<R> {
        self.disconnect(id, owner).await;
        self.take_disconnected(id, owner, |_| true)
    }

    /// Like [`Self::take_state`], but only if the stream has no connection and `is_wanted` accepts
    /// its state.
    pub async fn take_state_if(
        &self,
        id: &str,
        owner: &K,
        is_wanted: impl FnOnce(&R) -> bool,
    ) -> Option<R> {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let is_changing = |slot: &ResumptionSlot<K, R>| matches!(slot.state, State::Changing);
            if !self.slots.lock().get(id).is_some_and(is_changing) {
                return self.take_disconnected(id, owner, is_wanted);
            }
            changed.await;
        }
    }

    fn take_disconnected(
        &self,
        id: &str,
        owner: &K,
        is_wanted: impl FnOnce(&R) -> bool,
    ) -> Option<R> {
        let mut slots = self.slots.lock();
        let slot = slots.remove(id)?;
        let is_wanted = matches!(&slot.state, State::Disconnected(stored, _) if is_wanted(stored));
        match slot.state {
            State::Disconnected(stored, resumed_sender) if slot.owner == *owner && is_wanted => {
                drop(resumed_sender);
                Some(*stored)
            }
            // another owner's stream, or its connection has not ended
            state => {
                slots.insert(id.to_owned(), ResumptionSlot { state, ..slot });
                None
            }
        }
    }

    /// Calls `read` with a stream's state, and returns the result. The state stays in the table.
    ///
    /// If the stream has a connection, this call first ends that connection, because a connection
    /// holds the state for as long as it runs.
    ///
    /// Returns `None` if `owner` has no such stream, or if the connection does not end in time.
    pub async fn read_state<T>(&self, id: &str, owner: &K, read: impl Fn(&R) -> T) -> Option<T> {
        self.disconnect(id, owner).await;
        match self.slots.lock().get(id) {
            Some(ResumptionSlot { owner: stored_owner, state: State::Disconnected(stored, _) })
                if stored_owner == owner =>
            {
                Some(read(stored))
            }
            _ => None,
        }
    }

    /// Calls `change` with the state of a disconnected stream, and returns the result. While
    /// `change` runs, requests to resume this stream wait, but other streams are not blocked.
    ///
    /// Returns `None` if there is no disconnected stream with this id. Also returns `None` if
    /// `change` panics, in which case the stream stays in the table.
    pub fn change_state<T>(&self, id: &str, change: impl FnOnce(&mut R) -> T) -> Option<T> {
        let (mut stored, resumed_sender) = {
            let mut slots = self.slots.lock();
            let slot = slots.get_mut(id)?;
            match std::mem::replace(&mut slot.state, State::Changing) {
                State::Disconnected(stored, resumed_sender) => (stored, resumed_sender),
                state => {
                    slot.state = state;
                    return None;
                }
            }
        };
        let result = catch_panic(|| change(&mut stored));
        if let Some(slot) = self.slots.lock().get_mut(id) {
            slot.state = State::Disconnected(stored, resumed_sender);
        }
        self.changed.notify_waiters();
        result
    }

    /// If the stream has a connection, tells the connection to end and waits until it has ended.
    /// Gives up after [`TAKE_OVER_TIME_MAX`].
    async fn disconnect(&self, id: &str, owner: &K) {
        let disconnected = async {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                match self.slots.lock().get(id) {
                    Some(ResumptionSlot {
                        owner: stored_owner,
                        state: State::Connected(takeover),
                    }) if stored_owner == owner => {
                        takeover.notify_one();
                    }
                    Some(ResumptionSlot { owner: stored_owner, state: State::Changing })
                        if stored_owner == owner => {}
                    _ => return,
                }
                changed.await;
            }
        };
        // after a timeout the connection still exists, and the caller finds the stream unavailable
        let _ = timeout(TAKE_OVER_TIME_MAX, disconnected).await;
    }

    /// Removes all disconnected streams of `owner`. To be called when the owner has started a new
    /// stream instead of resuming.
    pub fn discard_disconnected(&self, owner: &K) {
        let mut slots = self.slots.lock();
        let is_disconnected = |slot: &mut ResumptionSlot<K, R>| {
            slot.owner == *owner && matches!(slot.state, State::Disconnected(..))
        };
        let discarded: Vec<_> = slots.extract_if(|_, slot| is_disconnected(slot)).collect();
        drop(slots);
        // after the lock is released, because dropping a state runs code of the caller
        drop(discarded);
    }
}

impl<K, R> ResumptionEntry<K, R>
where
    K: PartialEq + Send + 'static,
    R: Send + 'static,
{
    /// The id of the stream.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Stores the state of a stream that has lost its connection. The stream can be resumed as long
    /// as `until` is pending. If `until` completes first, the stream is removed, and its state is
    /// passed to `end`.
    pub fn store_state(
        self,
        stored: R,
        until: impl Future<Output = ()> + Send + 'static,
        end: impl FnOnce(R) + Send + 'static,
    ) {
        let (table, id) = (Arc::clone(&self.table), self.id.clone());
        let (resumed_sender, mut resumed) = oneshot::channel();
        if let Some(slot) = table.slots.lock().get_mut(&id) {
            slot.state = State::Disconnected(Box::new(stored), resumed_sender);
        }
        table.changed.notify_waiters();
        debug!("a stream lost its connection and can be resumed");
        spawn(async move {
            tokio::select! {
                // `resumed` is polled first, because the task that resumes the stream may wait for
                // the same event as `until`
                biased;
                _ = &mut resumed => return,
                () = until => {}
            }
            let mut slots = table.slots.lock();
            let is_waiting = resumed.try_recv() == Err(oneshot::error::TryRecvError::Empty);
            let slot = is_waiting.then(|| slots.remove(&id)).flatten();
            drop(slots);
            if let Some(ResumptionSlot { state: State::Disconnected(stored, _), .. }) = slot {
                end(*stored);
            }
        });
    }
}

impl<K: PartialEq, R> Drop for ResumptionEntry<K, R> {
    /// Removes the stream, unless its state was stored for resumption.
    fn drop(&mut self) {
        let mut slots = self.table.slots.lock();
        // once the state is stored, another connection may have resumed the stream
        let is_connected = |slot: &ResumptionSlot<K, R>| matches!(&slot.state, State::Connected(own) if Arc::ptr_eq(own, &self.takeover));
        let ended = slots.get(&self.id).is_some_and(is_connected);
        let slot = ended.then(|| slots.remove(&self.id));
        drop(slots);
        drop(slot);
        self.table.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn stream_is_resumed_once_and_only_by_its_owner() {
        let table = ResumptionTable::<&str, u8>::new(1);
        let entry = table.insert("id".into(), "romeo").expect("there is room");
        assert!(table.insert("other".into(), "romeo").is_none(), "there is no more");
        let takeover = Arc::clone(&entry.takeover);
        tokio::spawn(async move {
            takeover.notified().await;
            entry.store_state(7, pending(), |_| panic!("the stream is resumed"));
        });
        assert_eq!(table.take_state("id", &"juliet").await, None);
        assert_eq!(table.read_state("id", &"romeo", |stored| *stored).await, Some(7));
        assert_eq!(table.take_state("id", &"romeo").await, Some(7));
        assert_eq!(table.take_state("id", &"romeo").await, None);
    }

    #[tokio::test]
    async fn state_change_blocks_no_other_stream_and_survives_a_panic() {
        let table = ResumptionTable::<&str, u8>::new(2);
        for (id, owner) in [("id", "romeo"), ("other", "juliet")] {
            table
                .insert(id.into(), owner)
                .expect("room")
                .store_state(7, pending(), |_| panic!("it stays"));
        }
        let result = table.change_state("id", |stored| {
            *stored += 1;
            table.change_state("other", |other| *other)
        });
        assert_eq!(result, Some(Some(7)));
        assert_eq!(table.change_state("id", |_| -> u8 { panic!("on purpose") }), None);
        assert_eq!(table.take_state("id", &"romeo").await, Some(8));
    }

    #[tokio::test]
    async fn stream_that_is_not_resumed_in_time_ends() {
        let table = ResumptionTable::<&str, u8>::new(1);
        let (ended, end) = oneshot::channel();
        let entry = table.insert("id".into(), "romeo").expect("there is room");
        entry.store_state(7, ready(()), |stored| ended.send(stored).expect("heard"));
        assert_eq!(end.await, Ok(7));
        assert_eq!(table.take_state("id", &"romeo").await, None);
        drop(table.insert("id".into(), "romeo").expect("there is room again"));
        assert_eq!(table.take_state("id", &"romeo").await, None, "the stream has ended");
    }
}
