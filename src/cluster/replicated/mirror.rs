//! Mirrored states: many small replicated states that are bound to the node that runs them, such
//! as sessions.
//!
//! Unlike the states of [`Replicas`](super::Replicas), they do not wait for their backup node. The
//! steps of all states with the same backup node form one stream of batches ([`MirrorLink`]), which
//! that node applies to its copies ([`MirrorCopies`]). What must not happen before the backup node
//! has a step is [held](MirrorLink::hold) until the batch is confirmed. Does no I/O.
//!
//! If too many steps wait, a state falls behind: its steps are dropped until it is copied anew. Its
//! former copy stays valid meanwhile, because all that is held waits for the new one. If the link
//! fails, what is held waits for the copies on other links ([`MirrorLink::close`]).

use std::any::Any;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt::Debug;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use jabiru_host::hash::DefaultHashBuilder;
use jabiru_util::supervision::is_fault_wanted;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::node::NodeId;

/// Size at which a batch is complete. One step may exceed it.
const BATCH_BYTES: usize = 256 << 10;

/// Maximum size of the batches that are not confirmed. Further steps wait, so that mirroring leaves
/// most of the queue to the backup node to other envelopes. This is an unmeasured default.
const UNCONFIRMED_BYTES_MAX: usize = 8 << 20;

/// Maximum size of the steps that wait. Above it, each state that changes falls behind.
/// This is an unmeasured default.
const WAITING_BYTES_MAX: usize = 128 << 20;

/// What a waiting step takes besides its payload.
const STEP_BYTES: usize = 64;

/// Limits the work of [`MirrorLink::may_have_waiting_step`]. This is an unmeasured default.
const SEARCHED_STEPS_MAX: usize = 64;

/// The copy of a mirrored state. It begins as its default, and gets all its content by steps.
pub trait MirroredState: Default + Send + 'static {
    /// One change. Large content is not in the step, but in its payload.
    type Step: Debug + Serialize + DeserializeOwned + Send + 'static;

    /// Makes the change that the other node has made.
    fn apply_step(&mut self, step: Self::Step, payload: Bytes);
}

/// What happens to the copy of one state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyChange<T> {
    /// The copy is created, empty. A complete one stays until this one is complete.
    Begin,
    /// The steps since `Begin` have built the whole state, so the copy may be adopted.
    Complete,
    /// The copy is deleted.
    End,
    /// The state has changed.
    Step(T),
}

/// Something that happens when its last clone is dropped.
pub type Held = Arc<dyn Any + Send + Sync>;

/// Learns that the backup node has some steps: see [`MirrorLink::report`].
pub trait MirrorObserver: Send + Sync {
    /// Called without the lock of the link.
    fn on_mirrored(&self);
}

/// What waits for steps to be confirmed.
#[derive(Debug)]
enum Waiter {
    Held(Held),
    Observer(Weak<dyn MirrorObserver>),
}

impl Waiter {
    /// Runs code of the caller, so the link must not be locked.
    fn release(self) {
        if let Self::Observer(observer) = self
            && let Some(observer) = observer.upgrade()
        {
            observer.on_mirrored();
        }
    }

    fn into_held(self) -> Option<Held> {
        match self {
            Self::Held(held) => Some(held),
            Self::Observer(_) => None,
        }
    }
}

/// Begins a batch: the epoch of the link, and the number of the batch.
type BatchHeader = (u64, u64);

/// A step in a batch: key, change, and the payload as its difference from the payload before it:
/// the length of the common beginning, that of the common end, and the bytes between them. So a
/// stanza for many recipients is sent once.
type BatchEntry<'a, T> = (u64, CopyChange<T>, usize, usize, &'a [u8]);

/// The stream of steps from this node to one backup node.
#[derive(Debug)]
pub struct MirrorLink<S: MirroredState> {
    to: NodeId,
    epoch: u64,
    queue: Mutex<LinkQueue<S::Step>>,
    due: Notify,
    failure: Notify,
}

#[derive(Debug)]
struct LinkQueue<T> {
    steps: VecDeque<(u64, CopyChange<T>, Bytes)>,
    waiting_bytes: usize,
    /// Number of steps so far, and of those that were put into batches.
    pushed_count: u64,
    sent_count: u64,
    /// States that have changed without a step.
    touched: Vec<u64>,
    /// What waits for the steps up to a count.
    held: VecDeque<(u64, Waiter)>,
    /// What waits for steps that are yet to be made, for this link or, after its failure, for others.
    /// `None` when the link is closed.
    postponed: Option<Vec<Held>>,
    /// The number of each unconfirmed batch, the count of steps up to its end, and its size.
    unconfirmed: VecDeque<(u64, u64, usize)>,
    batch_count: u64,
    overflow: Option<Overflow>,
    has_failed: bool,
}

#[derive(Debug, Default)]
struct Overflow {
    /// The states whose steps are dropped.
    behind: BTreeSet<u64>,
    /// What waits for their new copies.
    held: Vec<Waiter>,
}

impl<T> LinkQueue<T> {
    fn is_idle(&self) -> bool {
        self.steps.is_empty() && self.unconfirmed.is_empty() && self.overflow.is_none()
    }
}

impl<S: MirroredState> MirrorLink<S> {
    /// Begins a stream. With its first batch, the node `to` deletes the copies of links with a lower
    /// `epoch`.
    pub fn new(to: NodeId, epoch: u64) -> Arc<Self> {
        let queue = Mutex::new(LinkQueue {
            steps: VecDeque::new(),
            waiting_bytes: 0,
            pushed_count: 0,
            sent_count: 0,
            touched: Vec::new(),
            held: VecDeque::new(),
            postponed: Some(Vec::new()),
            unconfirmed: VecDeque::new(),
            batch_count: 0,
            overflow: None,
            has_failed: false,
        });
        Arc::new(Self { to, epoch, queue, due: Notify::new(), failure: Notify::new() })
    }

    /// The backup node.
    pub fn to(&self) -> NodeId {
        self.to
    }

    /// See [`Self::new`].
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Adds a change of the state `key` to the stream.
    pub fn push(&self, key: u64, change: CopyChange<S::Step>, payload: Bytes) {
        let mut queue = self.queue.lock();
        if queue.has_failed {
            return;
        }
        if matches!(change, CopyChange::Begin | CopyChange::End) {
            if let Some(overflow) = &mut queue.overflow {
                overflow.behind.remove(&key);
            }
        } else if queue.waiting_bytes > WAITING_BYTES_MAX
            || queue.overflow.as_ref().is_some_and(|overflow| overflow.behind.contains(&key))
            || is_fault_wanted("mirror", &payload)
        {
            queue.overflow.get_or_insert_default().behind.insert(key);
            return self.due.notify_one();
        }
        queue.waiting_bytes += STEP_BYTES + payload.len();
        queue.pushed_count += 1;
        queue.steps.push_back((key, change, payload));
        if queue.steps.len() == 1 {
            self.due.notify_one();
        }
    }

    /// A state that has fallen behind, if there is room for a copy. The caller must begin or end it.
    pub fn next_behind(&self) -> Option<u64> {
        let queue = self.queue.lock();
        let key = queue.overflow.as_ref()?.behind.first()?;
        (queue.waiting_bytes <= UNCONFIRMED_BYTES_MAX).then_some(*key)
    }

    /// To be called when the copies that were begun for [`Self::next_behind`] are complete.
    pub fn note_caught_up(&self) {
        let overflow = self.queue.lock().overflow.take_if(|overflow| overflow.behind.is_empty());
        for waiter in overflow.into_iter().flat_map(|overflow| overflow.held) {
            self.add_waiter(waiter);
        }
    }

    /// Notes that the state `key` has changes that are turned into steps only before the next batch.
    pub fn touch(&self, key: u64) {
        let mut queue = self.queue.lock();
        queue.touched.push(key);
        if queue.touched.len() == 1 {
            self.due.notify_one();
        }
    }

    /// Takes the keys that were passed to [`Self::touch`].
    pub fn take_touched(&self) -> Vec<u64> {
        let mut queue = self.queue.lock();
        let next = Vec::with_capacity(queue.touched.len());
        std::mem::replace(&mut queue.touched, next)
    }

    /// Keeps a clone of `held` until all steps so far are confirmed, or the link is closed.
    pub fn hold(&self, held: &Held) {
        self.add_waiter(Waiter::Held(Arc::clone(held)));
    }

    /// Tells `observer`, if it still exists, when all steps so far are confirmed. A link that fails
    /// before that tells it nothing.
    pub fn report(&self, observer: Weak<dyn MirrorObserver>) {
        self.add_waiter(Waiter::Observer(observer));
    }

    fn add_waiter(&self, waiter: Waiter) {
        let mut queue = self.queue.lock();
        if queue.has_failed {
            if let Some(postponed) = &mut queue.postponed {
                postponed.extend(waiter.into_held());
            } else {
                drop(queue);
                drop(waiter);
            }
        } else if let Some(overflow) = &mut queue.overflow {
            overflow.held.push(waiter);
        } else if queue.is_idle() {
            drop(queue);
            waiter.release();
        } else {
            let count = queue.pushed_count;
            queue.held.push_back((count, waiter));
        }
    }

    /// Like [`Self::hold`], and also waits for the steps of the states that are touched so far.
    pub fn postpone(&self, held: &Held) {
        if let Some(postponed) = &mut self.queue.lock().postponed {
            postponed.push(Arc::clone(held));
        }
        self.due.notify_one();
    }

    /// Takes what was postponed. The caller must make the steps of [`Self::take_touched`], and then hold it.
    pub fn take_postponed(&self) -> Vec<Held> {
        self.queue.lock().postponed.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Whether all steps so far are confirmed.
    pub fn is_idle(&self) -> bool {
        self.queue.lock().is_idle()
    }

    /// Whether the latest step of the state `key` is not in a batch yet. If many steps wait, they are
    /// not searched, and the answer is `true`.
    pub fn may_have_waiting_step(&self, key: u64) -> bool {
        let queue = self.queue.lock();
        queue.overflow.is_some()
            || queue.steps.len() > SEARCHED_STEPS_MAX
            || queue.steps.iter().any(|(other, ..)| *other == key)
    }

    /// Whether so much waits that new copies should not be begun now.
    pub fn is_busy(&self) -> bool {
        let queue = self.queue.lock();
        !queue.has_failed && queue.waiting_bytes > UNCONFIRMED_BYTES_MAX
    }

    /// Waits until there may be a batch to send, or the link has failed.
    pub async fn due(&self) {
        self.due.notified().await;
    }

    /// Returns the next batch, behind `prefix`, and its number. Only one task may call this.
    pub fn next_batch(&self, prefix: &[u8]) -> Option<(u64, Bytes)> {
        let (number, steps, bytes) = {
            let mut queue = self.queue.lock();
            let unconfirmed: usize = queue.unconfirmed.iter().map(|(.., bytes)| bytes).sum();
            if queue.steps.is_empty() || queue.has_failed || unconfirmed > UNCONFIRMED_BYTES_MAX {
                return None;
            }
            let mut steps = Vec::with_capacity(queue.steps.len().min(BATCH_BYTES / STEP_BYTES));
            let mut bytes = 0;
            while bytes < BATCH_BYTES
                && let Some(step) = queue.steps.pop_front()
            {
                bytes += STEP_BYTES + step.2.len();
                steps.push(step);
            }
            if queue.steps.is_empty() {
                // a burst must not leave its memory behind
                queue.steps.shrink_to(256);
            }
            queue.waiting_bytes -= bytes;
            queue.sent_count += steps.len() as u64;
            queue.batch_count += 1;
            let (number, count) = (queue.batch_count, queue.sent_count);
            queue.unconfirmed.push_back((number, count, bytes));
            (number, steps, bytes)
        };
        // `STEP_BYTES` leaves room for the headers
        let mut batch = Vec::with_capacity(prefix.len() + bytes);
        batch.extend_from_slice(prefix);
        append(&mut batch, &(self.epoch, number));
        let mut previous = Bytes::new();
        for (key, change, payload) in steps {
            let (start, end) = common_parts(&previous, &payload);
            let middle = &payload[start..payload.len() - end];
            append(&mut batch, &(key, change, start, end, middle.len()));
            batch.extend_from_slice(middle);
            if !payload.is_empty() {
                previous = payload;
            }
        }
        Some((number, batch.into()))
    }

    /// Notes that the backup node has the batches up to `number`, and drops what has waited for them.
    pub fn confirm(&self, number: u64) {
        let mut queue = self.queue.lock();
        let mut confirmed = 0;
        while let Some(&(first, count, _)) = queue.unconfirmed.front()
            && first <= number
        {
            confirmed = count;
            queue.unconfirmed.pop_front();
        }
        let count = queue.held.partition_point(|(count, _)| *count <= confirmed);
        let released: Vec<_> = queue.held.drain(..count).collect();
        if !queue.steps.is_empty() || queue.overflow.is_some() {
            self.due.notify_one();
        }
        drop(queue);
        for (_, waiter) in released {
            waiter.release();
        }
    }

    /// Ends the stream, because a batch has not arrived. What is held waits for [`Self::close`].
    pub fn fail(&self) {
        let mut queue = self.queue.lock();
        queue.has_failed = true;
        queue.unconfirmed.clear();
        let steps = std::mem::take(&mut queue.steps);
        let held = std::mem::take(&mut queue.held).into_iter().map(|(_, held)| held);
        let behind = queue.overflow.take().unwrap_or_default().held;
        if let Some(postponed) = &mut queue.postponed {
            postponed.extend(held.chain(behind).filter_map(Waiter::into_held));
        }
        drop(queue);
        drop(steps);
        self.due.notify_one();
        self.failure.notify_waiters();
    }

    /// Waits until the stream has ended.
    pub async fn failed(&self) {
        let failure = self.failure.notified();
        if !self.has_failed() {
            failure.await;
        }
    }

    /// Returns what a failed link holds. To be called when its states have begun their next copies, or
    /// can have none. Afterwards, it holds nothing.
    pub fn close(&self) -> Vec<Held> {
        self.queue.lock().postponed.take().unwrap_or_default()
    }

    /// Whether the stream has ended.
    pub fn has_failed(&self) -> bool {
        self.queue.lock().has_failed
    }
}

fn append(bytes: &mut Vec<u8>, value: &impl Serialize) {
    postcard::to_extend(value, bytes).expect("it has only fields that postcard knows");
}

/// The lengths of the common beginning and of the common end, which do not overlap.
fn common_parts(one: &[u8], other: &[u8]) -> (usize, usize) {
    const WORD: usize = 8;
    let words = one.as_chunks::<WORD>().0.iter().zip(other.as_chunks::<WORD>().0);
    let start = WORD * words.take_while(|(one, other)| one == other).count();
    let words = one[start..].rchunks_exact(WORD).zip(other[start..].rchunks_exact(WORD));
    (start, WORD * words.take_while(|(one, other)| one == other).count())
}

/// A batch was not applied, because this node lacks an earlier one. The sender must begin anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a batch of steps does not follow the one before")]
pub struct BrokenStream {
    /// The epoch of the sender's link.
    pub epoch: u64,
}

/// The copies that this node keeps for other nodes.
#[derive(Debug, Default)]
pub struct MirrorCopies<S>(Mutex<HashMap<NodeId, NodeCopies<S>>>);

#[derive(Debug, Default)]
struct NodeCopies<S> {
    last_batch: BatchHeader,
    /// Each copy, and whether it is complete.
    by_key: HashMap<u64, (Box<S>, bool), DefaultHashBuilder>,
    /// The complete copies that incomplete ones are about to replace.
    former: HashMap<u64, Box<S>>,
}

impl<S: MirroredState> MirrorCopies<S> {
    /// Applies a batch of the node `from`.
    ///
    /// # Errors
    /// [`BrokenStream`]. The copies of that node are deleted, because they are outdated.
    pub fn receive(&self, from: NodeId, batch: &[u8]) -> Result<(), BrokenStream> {
        let ((epoch, number), steps) = postcard::take_from_bytes::<BatchHeader>(batch)
            .map_err(|_| BrokenStream { epoch: 0 })?;
        let mut all = self.0.lock();
        let copies = all.entry(from).or_default();
        if epoch < copies.last_batch.0 {
            return Err(BrokenStream { epoch });
        }
        if epoch > copies.last_batch.0 {
            *copies = NodeCopies { last_batch: (epoch, 0), ..NodeCopies::default() };
        }
        if number != copies.last_batch.1 + 1 || copies.apply(steps).is_none() {
            all.remove(&from);
            return Err(BrokenStream { epoch });
        }
        copies.last_batch.1 = number;
        Ok(())
    }

    /// Removes the copies of a lost node, and returns those that are complete.
    pub fn take(&self, of: NodeId) -> HashMap<u64, Box<S>> {
        let NodeCopies { by_key, former, .. } = self.0.lock().remove(&of).unwrap_or_default();
        let complete = by_key.into_iter().filter(|(_, (_, is_complete))| *is_complete);
        complete.map(|(key, (copy, _))| (key, copy)).chain(former).collect()
    }

    /// Number of copies.
    pub fn count(&self) -> usize {
        self.0.lock().values().map(|copies| copies.by_key.len()).sum()
    }
}

impl<S: MirroredState> NodeCopies<S> {
    /// Returns `None` if the steps are malformed.
    fn apply(&mut self, mut steps: &[u8]) -> Option<()> {
        // a clone of a payload would allocate a reference count, which stays with the copy
        let mut previous: Vec<u8> = Vec::new();
        while !steps.is_empty() {
            let ((key, change, start, end, middle), rest): (BatchEntry<'_, S::Step>, _) =
                postcard::take_from_bytes(steps).ok()?;
            steps = rest;
            let last = previous.get(previous.len().checked_sub(end)?..)?;
            let payload = Bytes::from([previous.get(..start)?, middle, last].concat());
            if !payload.is_empty() && !steps.is_empty() {
                previous.clear();
                // enough for all later payloads
                previous.reserve(payload.len() + steps.len());
                previous.extend_from_slice(&payload);
            }
            if matches!(change, CopyChange::Complete | CopyChange::End) {
                self.former.remove(&key);
            }
            match (change, self.by_key.get_mut(&key)) {
                (CopyChange::Begin, _) => {
                    if let Some((former, true)) = self.by_key.insert(key, Default::default()) {
                        self.former.insert(key, former);
                    }
                }
                (CopyChange::End, _) => drop(self.by_key.remove(&key)),
                (CopyChange::Complete, Some((_, is_complete))) => *is_complete = true,
                (CopyChange::Step(step), Some((copy, _))) => copy.apply_step(step, payload),
                (_, None) => {}
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default)]
    struct Texts(Vec<Bytes>);

    impl MirroredState for Texts {
        type Step = ();

        fn apply_step(&mut self, (): (), payload: Bytes) {
            self.0.push(payload);
        }
    }

    const NODE: NodeId = NodeId { generation: 1, random: 1 };

    fn fill(link: &MirrorLink<Texts>, key: u64, text: &str) {
        link.push(key, CopyChange::Begin, Bytes::new());
        link.push(key, CopyChange::Step(()), text.to_owned().into());
        link.push(key, CopyChange::Complete, Bytes::new());
    }

    #[test]
    fn mirror_sends_a_payload_for_many_states_once() {
        let (link, copies) = (MirrorLink::new(NODE, 1), MirrorCopies::<Texts>::default());
        let text = |key| format!("<message from='hall' to='u{key}'>{}</message>", "x".repeat(999));
        (0..100).for_each(|key| fill(&link, key, &text(key)));
        link.push(100, CopyChange::Begin, Bytes::new());
        let (_, batch) = link.next_batch(&[]).expect("a batch");
        assert!(batch.len() < 1_100 + 100 * 40, "{}", batch.len());
        assert_eq!(copies.receive(NODE, &batch), Ok(()));
        let taken = copies.take(NODE);
        assert_eq!(taken.len(), 100, "the incomplete copy is left out");
        assert!(taken.iter().all(|(key, copy)| copy.0 == [text(*key)]));
    }

    #[test]
    fn mirror_holds_until_the_steps_before_are_confirmed() {
        let (link, held): (_, Held) = (MirrorLink::new(NODE, 1), Arc::new(()));
        link.hold(&held);
        assert_eq!(Arc::strong_count(&held), 1, "nothing is under way");
        fill(&link, 1, "one");
        let (first, _) = link.next_batch(&[]).expect("a batch");
        fill(&link, 2, "two");
        link.hold(&held);
        link.confirm(first);
        assert_eq!(Arc::strong_count(&held), 2);
        link.confirm(link.next_batch(&[]).expect("a batch").0);
        assert!(Arc::strong_count(&held) == 1 && link.is_idle());
    }

    #[test]
    fn mirror_reports_confirmed_steps_unless_it_has_failed() {
        struct Reports(Mutex<u32>);
        impl MirrorObserver for Reports {
            fn on_mirrored(&self) {
                *self.0.lock() += 1;
            }
        }
        let link = MirrorLink::<Texts>::new(NODE, 1);
        let reports = Arc::new(Reports(Mutex::new(0)));
        let report = || link.report(Arc::<Reports>::downgrade(&reports));
        report();
        fill(&link, 1, "one");
        report();
        assert_eq!(*reports.0.lock(), 1, "only the first had nothing to wait for");
        link.confirm(link.next_batch(&[]).expect("a batch").0);
        assert_eq!(*reports.0.lock(), 2);
        fill(&link, 2, "two");
        report();
        link.fail();
        report();
        assert!(link.close().is_empty());
        assert_eq!(*reports.0.lock(), 2);
    }

    #[test]
    fn mirror_that_fails_holds_until_it_is_closed() {
        let (link, held): (_, Held) = (MirrorLink::new(NODE, 1), Arc::new(()));
        fill(&link, 1, "one");
        link.hold(&held);
        link.fail();
        link.hold(&held);
        assert_eq!(link.close().len(), 2);
        link.hold(&held);
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[test]
    fn mirror_that_overflows_keeps_a_copy_with_all_that_it_has_confirmed() {
        for is_copied_anew in [false, true] {
            let link = MirrorLink::new(NODE, 1);
            let copies = MirrorCopies::<Texts>::default();
            let send_all = || {
                link.note_caught_up();
                while let Some((number, batch)) = link.next_batch(&[]) {
                    assert_eq!(copies.receive(NODE, &batch), Ok(()));
                    link.confirm(number);
                }
            };
            fill(&link, 1, "old");
            let large = Bytes::from(vec![0; 1 << 20]);
            for _ in 0..WAITING_BYTES_MAX / large.len() {
                link.push(2, CopyChange::Step(()), large.clone());
            }
            link.push(1, CopyChange::Step(()), "dropped".into());
            let held: Held = Arc::new(());
            link.hold(&held);
            assert_eq!(link.next_behind(), None, "there is no room yet");
            send_all();
            link.push(1, CopyChange::Step(()), "behind the gap".into());
            assert_eq!((Arc::strong_count(&held), link.next_behind()), (2, Some(1)));
            if is_copied_anew {
                fill(&link, 1, "new");
            } else {
                link.push(1, CopyChange::Begin, Bytes::new());
            }
            send_all();
            assert!(link.is_idle() && Arc::strong_count(&held) == 1);
            assert_eq!(copies.take(NODE)[&1].0, [if is_copied_anew { "new" } else { "old" }]);
        }
    }

    #[test]
    fn mirror_copies_are_deleted_after_a_gap_and_by_a_new_link() {
        let (link, copies) = (MirrorLink::new(NODE, 1), MirrorCopies::<Texts>::default());
        let batch_of = |link: &MirrorLink<Texts>, key| {
            fill(link, key, "text");
            link.next_batch(&[]).expect("a batch").1
        };
        let batches = [1, 2, 3].map(|key| batch_of(&link, key));
        assert_eq!(copies.receive(NODE, &batches[0]), Ok(()));
        assert_eq!(copies.receive(NODE, &batches[2]), Err(BrokenStream { epoch: 1 }));
        assert_eq!(copies.count(), 0);
        assert_eq!(copies.receive(NODE, &batches[0]), Ok(()));
        assert_eq!(copies.receive(NODE, &batch_of(&MirrorLink::new(NODE, 2), 7)), Ok(()));
        assert!(copies.receive(NODE, &batches[1]).is_err());
        assert_eq!(Vec::from_iter(copies.take(NODE).into_keys()), [7]);
    }
}
