//! Handles envelopes on several tasks, the lanes, when one task does not keep up.
//!
//! Each flow has one lane of a batch, and a batch ends before the next one begins, so the envelopes
//! of a flow keep their order. Any other event, and an envelope without a flow, is handled after
//! everything before it and before everything behind it. While few events wait, the calling task
//! handles the envelopes itself, because waking another thread would cost more than it saves.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_util::supervision::for_each_caught;
use jabiru_util::task::TaskSet;

use crate::events::ack_duty::AckDuty;
use crate::events::{ClusterEvent, ClusterEvents};

/// Fewest envelopes that are shared among the lanes. Unmeasured default: handling that many takes
/// several times as long as waking a thread.
const BATCH_MIN: usize = 16;

/// A batch uses one lane for this many envelopes, so that few threads are woken for a single one.
/// Unmeasured default.
const LANE_BATCH_MIN: usize = 4;

/// Most envelopes of one batch, for each lane. A lane does not yield, so this bounds how long other
/// tasks wait. The runtime lets a task take as many items from a channel.
const LANE_BATCH_MAX: usize = 128;

type Envelope = (Bytes, AckDuty);

/// Takes the envelopes out of the events of the cluster, and passes them to `F`.
pub struct EnvelopeLanes<F> {
    events: ClusterEvents,
    count: usize,
    flow_of: fn(&Bytes) -> Option<u64>,
    handle: Arc<F>,
}

impl<F: Fn(Bytes, AckDuty) + Send + Sync + 'static> EnvelopeLanes<F> {
    /// Creates `count` lanes, usually one for each thread of the runtime.
    ///
    /// A panic in `handle` does not stop the other envelopes. It drops the [`AckDuty`], and so the
    /// envelope is delivered again.
    pub fn new(
        events: ClusterEvents,
        count: usize,
        flow_of: fn(&Bytes) -> Option<u64>,
        handle: F,
    ) -> Self {
        Self { events, count, flow_of, handle: Arc::new(handle) }
    }

    /// Handles envelopes up to the next other event, and returns that event. `None` when the
    /// cluster has ended. Not cancel-safe.
    pub async fn next_other_event(&mut self) -> Option<ClusterEvent> {
        loop {
            let mut event = Some(self.events.next().await?);
            if self.count > 1 && self.events.waiting() >= BATCH_MIN {
                event = self.handle_batch(event).await;
            }
            match event {
                Some(ClusterEvent::Delivery { body, ack_duty, .. }) => {
                    handle_all(&*self.handle, [(body, ack_duty)]);
                }
                Some(event) => return Some(event),
                None => {}
            }
        }
    }

    /// Handles `next` and the waiting events behind it, as long as they are envelopes with a flow.
    /// Returns the event that has ended the batch, if any.
    async fn handle_batch(&mut self, mut next: Option<ClusterEvent>) -> Option<ClusterEvent> {
        let mut batch: Vec<(u64, Envelope)> = Vec::new();
        while batch.len() < self.count * LANE_BATCH_MAX
            && let Some(ClusterEvent::Delivery { body, .. }) = &next
            && let Some(flow) = (self.flow_of)(body)
            && let Some(ClusterEvent::Delivery { body, ack_duty, .. }) = next.take()
        {
            batch.push((flow, (body, ack_duty)));
            next = self.events.try_next();
        }
        if batch.len() < BATCH_MIN {
            handle_all(&*self.handle, batch.into_iter().map(|(_, envelope)| envelope));
            return next;
        }
        let count = self.count.min(batch.len() / LANE_BATCH_MIN);
        let mut lanes: Vec<Vec<Envelope>> = (0..count).map(|_| Vec::new()).collect();
        for (flow, envelope) in batch {
            lanes[(flow % count as u64) as usize].push(envelope);
        }
        // This task takes no lane: the task that was spawned last runs on this thread, where other
        // threads cannot take it, as soon as this one waits.
        let mut tasks = TaskSet::new();
        for lane in lanes.into_iter().filter(|lane| !lane.is_empty()) {
            let handle = Arc::clone(&self.handle);
            tasks.spawn(async move { handle_all(&*handle, lane) });
        }
        while tasks.join_next().await.is_some() {}
        next
    }
}

fn handle_all(handle: &impl Fn(Bytes, AckDuty), envelopes: impl IntoIterator<Item = Envelope>) {
    for_each_caught(envelopes, |(body, ack_duty)| handle(body, ack_duty));
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};
    use std::net::SocketAddr;

    use parking_lot::Mutex;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::config::core_settings::CoreSettings;
    use crate::events::ClusterJob;
    use crate::handle::Cluster;
    use crate::node::{ClusterNode, NodeId};
    use crate::status::seed_list::Seeds;

    /// The flow of what has none.
    const NO_FLOW: u8 = u8::MAX;

    /// Queues `count` events, and returns for each, in the order of handling: its number, its flow,
    /// and the task that handled it.
    async fn run(count: u32, lanes: usize) -> Vec<(u32, u8, Option<tokio::task::Id>)> {
        let me = ClusterNode { id: NodeId::new(1, 1), name: "a".parse().expect("a name") };
        let (address, from) = (SocketAddr::from(([127, 0, 0, 1], 4369)), NodeId::new(2, 2));
        let (seeds, dial) = (Seeds::new(Vec::new()), tokio::sync::mpsc::unbounded_channel().0);
        let (cluster, events) = Cluster::new(me, address, CoreSettings::default(), seeds, dial);
        let log = Arc::new(Mutex::new(Vec::new()));
        let own_log = Arc::clone(&log);
        let note = move |number, flow| own_log.lock().push((number, flow, tokio::task::try_id()));
        let mut random = StdRng::seed_from_u64(7);
        for number in 0..count {
            let kind = random.random_range(0..200_u8);
            if kind == 0 {
                let note = note.clone();
                let job = ClusterJob::new(move || note(number, NO_FLOW));
                cluster.events.send(ClusterEvent::Job(job));
                continue;
            }
            let flow = if kind == 1 { NO_FLOW } else { kind % 11 };
            let body = Bytes::from(postcard::to_vec(&(flow, number)).expect("plain"));
            let ack_duty = AckDuty::new(Arc::clone(&cluster), from, number.into(), body.clone());
            cluster.events.send(ClusterEvent::Delivery { from, body, ack_duty });
        }
        cluster.events.send(ClusterEvent::Removed);
        let flow_of = |body: &Bytes| (body[0] != NO_FLOW).then_some(u64::from(body[0]));
        let mut lanes = EnvelopeLanes::new(events, lanes, flow_of, move |body, ack_duty| {
            let (flow, number) = postcard::from_bytes(&body).expect("it was written here");
            note(number, flow);
            ack_duty.acknowledge();
        });
        while let Some(ClusterEvent::Job(job)) = lanes.next_other_event().await {
            job.run();
        }
        assert_eq!(cluster.unacknowledged(), 0);
        log.lock().clone()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn lanes_keep_the_order_of_each_flow_and_of_other_events() {
        let log = run(5_000, 4).await;
        assert_eq!(log.len(), 5_000);
        let (mut last_of_flow, mut greatest) = (HashMap::new(), 0);
        for (place, (number, flow, _)) in (0..).zip(&log) {
            assert!(last_of_flow.insert(flow, number) < Some(number), "{number} of flow {flow}");
            greatest = greatest.max(*number);
            if *flow == NO_FLOW {
                assert_eq!((place, greatest), (*number, *number), "nothing passes it");
            }
        }
        let tasks: HashSet<_> = log.iter().map(|(_, _, task)| task).collect();
        assert!(tasks.len() > 4, "the lanes were used");
    }

    #[tokio::test]
    async fn few_envelopes_and_a_single_lane_need_no_other_task() {
        for (count, lanes) in [(BATCH_MIN as u32 - 1, 4), (1_000, 1)] {
            let log = run(count, lanes).await;
            assert_eq!(log.len(), count as usize);
            assert!(log.iter().all(|(_, _, task)| *task == tokio::task::try_id()));
        }
    }
}
