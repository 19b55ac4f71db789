//! The pipeline of one state: the effects of its steps in their order, each behind the
//! acknowledgements of the backup node that it must wait for.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::node::NodeId;
use crate::replicated::Unfinished;

/// Maximum number of effects in a pipeline. While it is full, the queue of its key waits. A state
/// thus makes 1,600 steps a second if a round trip to its backup node takes 160 ms.
const WINDOW_STEPS: usize = 256;

/// Size of the steps and effects at which a pipeline is full. This is an unmeasured default.
const WINDOW_BYTES: usize = 4 << 20;

/// The awaited acknowledgement of a message to the backup node.
pub(super) struct PendingAck {
    pub(super) node: NodeId,
    /// The acknowledgement confirms all steps up to this number.
    pub(super) number: u64,
    pub(super) deadline: Instant,
    /// Fails if the message is returned.
    pub(super) receiver: oneshot::Receiver<()>,
}

pub(super) enum PipelineItem<E> {
    Ack(PendingAck),
    Effect { effect: E, unfinished: Unfinished, bytes: usize },
}

pub(super) struct Pipeline<E> {
    items: VecDeque<PipelineItem<E>>,
    effect_count: usize,
    bytes: usize,
    /// Whether a task takes the items. There is at most one, which keeps the effects in order.
    is_running: bool,
    /// Wakes the job that waits for room in the pipeline, or for its end.
    progress: Arc<Notify>,
}

impl<E> Pipeline<E> {
    pub(super) fn new() -> Self {
        let (items, progress) = (VecDeque::new(), Arc::default());
        Self { items, effect_count: 0, bytes: 0, is_running: false, progress }
    }

    pub(super) fn push(&mut self, item: PipelineItem<E>) {
        if let PipelineItem::Effect { bytes, .. } = item {
            self.effect_count += 1;
            self.bytes += bytes;
        }
        self.items.push_back(item);
    }

    /// Makes all effects wait for `acks`, and for no other acknowledgement.
    pub(super) fn replace_acks(&mut self, acks: Vec<PendingAck>) {
        self.items.retain(|item| matches!(item, PipelineItem::Effect { .. }));
        acks.into_iter().rev().for_each(|ack| self.items.push_front(PipelineItem::Ack(ack)));
    }

    /// Returns `true` if the caller has become the task that takes the items.
    pub(super) fn start(&mut self) -> bool {
        !std::mem::replace(&mut self.is_running, true)
    }

    /// Takes the next item. After `None`, the pipeline must be started again.
    pub(super) fn pop(&mut self) -> Option<PipelineItem<E>> {
        let item = self.items.pop_front();
        match item {
            Some(PipelineItem::Ack(_)) => return item,
            Some(PipelineItem::Effect { bytes, .. }) => {
                self.effect_count -= 1;
                self.bytes -= bytes;
            }
            None => {
                self.is_running = false;
                // a burst must not leave its memory behind
                self.items.shrink_to(4);
            }
        }
        self.progress.notify_one();
        item
    }

    /// Leaves the items where they are until the pipeline is started again.
    pub(super) fn suspend(&mut self) {
        self.is_running = false;
    }

    pub(super) fn is_suspended(&self) -> bool {
        !self.is_running && !self.items.is_empty()
    }

    /// Whether all effects were released.
    pub(super) fn is_empty(&self) -> bool {
        !self.is_running && self.items.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.effect_count >= WINDOW_STEPS || self.bytes >= WINDOW_BYTES
    }

    pub(super) fn progress(&self) -> Arc<Notify> {
        Arc::clone(&self.progress)
    }
}
