//! The oldest events of one part of an outbox, which are in memory and being delivered. Each account
//! has one request under way at a time, so an event that fails holds up only its own account.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use jabiru_router::extension::Modules;
use jabiru_util::backoff::{Backoff, Jitter};
use jabiru_util::unix_time::now_millis;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::webhooks::config::KEEP_DEFAULT;
use crate::webhooks::event::Event;
use crate::webhooks::metrics;
use crate::webhooks::receiver::{NotDelivered, Receiver};

/// Size of the undelivered events from which a window takes no further row.
const WINDOW_BYTES_MAX: usize = 1 << 20;

/// Pauses between the tries of one event. The longest decides how soon events flow again after the
/// receiver was away.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(15));

/// How long an event of a domain that the webhook lacks here waits for a reload that other nodes
/// have made. Unmeasured default.
const RELOAD_TIME_MAX: Duration = Duration::from_secs(300);

/// The receivers that are configured.
pub(super) type Receivers = watch::Receiver<Vec<Arc<Receiver>>>;

/// Events in delivery.
#[derive(Debug)]
pub(super) struct Window {
    webhook: Box<str>,
    receivers: Receivers,
    modules: Arc<Modules>,
    state: Mutex<State>,
    /// Notified when a row is finished.
    pub(super) progress: Notify,
}

/// The events of one account, each with the key of its row.
type Lane = VecDeque<(Arc<[u8]>, Event)>;

#[derive(Debug, Default)]
struct State {
    /// The events of each account. An entry has a task.
    lanes: HashMap<Box<str>, Lane>,
    /// For each row, the number of its events that are not delivered.
    open: HashMap<Arc<[u8]>, usize>,
    finished: Vec<Arc<[u8]>>,
    bytes: usize,
}

impl Window {
    pub(super) fn new(webhook: &str, receivers: Receivers, modules: &Arc<Modules>) -> Arc<Self> {
        let (state, progress) = (Mutex::default(), Notify::new());
        Arc::new(Self {
            webhook: webhook.into(),
            receivers,
            modules: Arc::clone(modules),
            state,
            progress,
        })
    }

    /// The receiver, or `None` if this node's configuration lacks the webhook.
    pub(super) fn receiver(&self) -> Option<Arc<Receiver>> {
        self.receivers.borrow().iter().find(|receiver| receiver.name == self.webhook).cloned()
    }

    /// Tells of each reload of the configuration from here on.
    pub(super) fn watch_receivers(&self) -> Receivers {
        let mut receivers = self.receivers.clone();
        receivers.mark_unchanged();
        receivers
    }

    pub(super) fn has_space(&self) -> bool {
        self.state.lock().bytes < WINDOW_BYTES_MAX
    }

    /// Takes the events of a row. Returns the accounts that need a task for [`Self::deliver`].
    pub(super) fn add(&self, key: &Arc<[u8]>, events: Vec<Event>) -> Vec<Box<str>> {
        let (mut state, mut new) = (self.state.lock(), Vec::new());
        if events.is_empty() {
            state.finished.push(Arc::clone(key));
            self.progress.notify_one();
            return new;
        }
        state.open.insert(Arc::clone(key), events.len());
        for event in events {
            state.bytes += event.bytes();
            let lane = state.lanes.entry(event.account.clone()).or_default();
            if lane.is_empty() {
                new.push(event.account.clone());
            }
            lane.push_back((Arc::clone(key), event));
        }
        new
    }

    /// The keys of the rows whose events are all delivered, each once.
    pub(super) fn take_finished(&self) -> Vec<Arc<[u8]>> {
        std::mem::take(&mut self.state.lock().finished)
    }

    /// When the oldest undelivered event happened, in milliseconds since 1970.
    pub(super) fn oldest_millis(&self) -> Option<u64> {
        self.state.lock().lanes.values().filter_map(|lane| Some(lane.front()?.1.millis)).min()
    }

    /// Delivers the events of an account, until it has none.
    pub(super) async fn deliver(self: Arc<Self>, account: Box<str>) {
        let first = |lane: &VecDeque<(_, Event)>| Some(lane.front()?.1.clone());
        let mut next = self.state.lock().lanes.get(&account).and_then(first);
        while let Some(event) = next {
            self.post_until_taken(&event).await;
            next = self.finish_first(&account);
        }
    }

    async fn post_until_taken(&self, event: &Event) {
        let mut pauses = PAUSES;
        loop {
            let receiver = self.receiver();
            let keep = receiver.as_ref().map_or(KEEP_DEFAULT, |receiver| receiver.config.keep);
            if Duration::from_millis(now_millis().saturating_sub(event.millis)) > keep.get() {
                return metrics::count_dropped("expired", 1);
            }
            let asked = match receiver {
                // it was stored before `domains` was set, or by a node without that setting
                Some(receiver) if !receiver.covers(&self.modules, &event.account) => {
                    if Duration::from_millis(age) > RELOAD_TIME_MAX {
                        return metrics::count_dropped("other domain", 1);
                    }
                    Duration::ZERO
                }
                Some(receiver) => match receiver.post(event).await {
                    Ok(()) => return,
                    Err(NotDelivered(asked)) => asked,
                },
                None => Duration::ZERO,
            };
            let pause = Jitter::Shorten.apply(pauses.next_pause(), rand::random());
            sleep(pause.max(asked)).await;
        }
    }

    /// Removes the first event of an account, and returns its next one.
    fn finish_first(&self, account: &str) -> Option<Event> {
        let state = &mut *self.state.lock();
        let lane = state.lanes.get_mut(account)?;
        let (key, event) = lane.pop_front()?;
        let next = lane.front().map(|(_, event)| event.clone());
        if next.is_none() {
            state.lanes.remove(account);
        }
        let was_full = state.bytes >= WINDOW_BYTES_MAX;
        state.bytes -= event.bytes();
        let open = state.open.get_mut(&key).map(|open| {
            *open -= 1;
            *open
        });
        if open == Some(0) {
            state.open.remove(&key);
            state.finished.push(key);
        }
        if open == Some(0) || (was_full && state.bytes < WINDOW_BYTES_MAX) {
            self.progress.notify_one();
        }
        next
    }
}
