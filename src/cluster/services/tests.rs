//! Services and the barrier, between nodes of one process on real sockets.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use jabiru_util::account_queues::AccountQueues;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task;
use tokio::time::timeout;

use super::{CallError, Codec, Service, VALUE_BYTES_MAX};
use crate::config::Config;
use crate::core::core_events::{CoreEvent, LinkOrigin};
use crate::core::envelope_token::{EnvelopeObserver, EnvelopeToken};
use crate::driver::{self, ClusterThread};
use crate::ephemeral_rows::{EphemeralRow, SessionRow};
use crate::events::ClusterEvent;
use crate::frame::{Hello, MeshFrame};
use crate::handle::Cluster;
use crate::node::{ClusterNode, LinkId, NodeId, NodeState};
use crate::protocol::Protocol;
use crate::secret::keyring::Keyring;

/// Time limit for each wait.
const TIME_MAX: Duration = Duration::from_secs(25);

const REVERSE: Service<Bytes, Bytes> =
    Service::new(200, "reverse", Codec::BYTES, Codec::BYTES).deadline(TIME_MAX);
const NAME: Service<String, String> =
    Service::new(201, "name", Codec::TEXT, Codec::JSON).deadline(TIME_MAX);

/// A node that returns each envelope that begins with `?` to its sender, without the `?`.
struct TestNode {
    cluster: Arc<Cluster>,
    thread: Option<ClusterThread>,
    /// Number of handled envelopes.
    handled: Arc<AtomicUsize>,
    /// While this is false, the node handles no events.
    is_running: watch::Sender<bool>,
}

impl TestNode {
    fn start(number: u64, protocol: Protocol, seeds: Vec<String>) -> Self {
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = Config { listen, seeds, protocol_max: protocol.number(), ..Config::default() };
        let name = format!("n{number}").parse().expect("a name");
        let me = ClusterNode { id: NodeId::new(number, number), name };
        let ring = Keyring::new("0123456789abcdef").expect("long enough");
        let started = (0..100).find_map(|_| driver::start(config.clone(), &ring, me.clone()).ok());
        let (cluster, mut events, thread) = started.expect("a free port");
        cluster.set_state(NodeState::Serving);
        cluster.serve_now(REVERSE, &cluster, |_, bytes| bytes.iter().rev().copied().collect());
        cluster.serve_now(NAME, &cluster, |cluster, _| cluster.me().name.to_string());
        let (handled, is_running) = (Arc::<AtomicUsize>::default(), watch::Sender::new(true));
        let (own, count, mut running) = (cluster.clone(), handled.clone(), is_running.subscribe());
        tokio::spawn(async move {
            while let Some(event) = events.next().await {
                drop(running.wait_for(|is_running| *is_running).await);
                match event {
                    ClusterEvent::Job(job) => job.run(),
                    ClusterEvent::Delivery { from, body, ack_duty } => {
                        count.fetch_add(1, Ordering::Relaxed);
                        if body.starts_with(b"?") {
                            own.deliver(from, body.slice(1..));
                        }
                        ack_duty.acknowledge();
                    }
                    _ => {}
                }
            }
        });
        Self { cluster, thread: Some(thread), handled, is_running }
    }

    fn id(&self) -> NodeId {
        self.cluster.me().id
    }

    fn handled(&self) -> usize {
        self.handled.load(Ordering::Relaxed)
    }

    async fn stop(&mut self) {
        self.thread.take().expect("it runs").leave(false).await;
    }
}

async fn start<const N: usize>(protocols: [Protocol; N]) -> [TestNode; N] {
    let (mut seeds, mut number) = (Vec::new(), 0);
    let nodes = protocols.map(|protocol| {
        number += 1;
        let node = TestNode::start(number, protocol, seeds.clone());
        seeds.push(node.cluster.address().to_string());
        node
    });
    for node in &nodes {
        let mut members = node.cluster.watch_members();
        let serving = members.wait_for(|members| {
            members.iter().filter(|member| member.state == NodeState::Serving).count() == N
        });
        drop(in_time(serving).await);
    }
    nodes
}

async fn in_time<T>(wait: impl Future<Output = T>) -> T {
    timeout(TIME_MAX, wait).await.expect("in time")
}

#[tokio::test]
async fn refused_calls_say_why() {
    let [a, b, old] = start([Protocol::V6, Protocol::V6, Protocol::V5]).await;
    assert_eq!(a.cluster.members().version(), Protocol::V5);
    let unknown = Service::<(), ()>::new(202, "unknown", Codec::POSTCARD, Codec::POSTCARD);
    let dropped = Service::<(), ()>::new(203, "dropped", Codec::POSTCARD, Codec::POSTCARD);
    let not_text = Service::new(NAME.topic(), "name", Codec::BYTES, Codec::BYTES);
    for node in [&a, &b] {
        node.cluster.serve(dropped, &node.cluster, |_, (), _| {});
        let call =
            |service: Service<(), ()>| a.cluster.call(service.deadline(TIME_MAX), node.id(), &());
        assert_eq!(call(unknown).await, Err(CallError::OlderVersion));
        assert_eq!(call(dropped).await, Err(CallError::Dropped));
        let result = a.cluster.call(not_text.deadline(TIME_MAX), node.id(), &vec![0xff].into());
        assert_eq!(result.await, Err(CallError::Unreadable));
    }
    let results = a.cluster.call_all(NAME.since(Protocol::V6), &String::new()).await;
    let results: Vec<_> = results.into_iter().map(|(_, result)| result).collect();
    assert_eq!(results, [Ok("n1".into()), Ok("n2".into()), Err(CallError::OlderVersion)]);
    let large = Bytes::from(vec![0; VALUE_BYTES_MAX + 1]);
    assert_eq!(a.cluster.call(REVERSE, old.id(), &large).await, Err(CallError::TooLong));
    old.is_running.send_replace(false);
    let impatient = NAME.deadline(Duration::from_millis(50));
    assert_eq!(a.cluster.call(impatient, old.id(), &String::new()).await, Err(CallError::TimedOut));
    old.is_running.send_replace(true);
    let inflate =
        Service::new(204, "inflate", Codec::<()>::POSTCARD, Codec::BYTES).deadline(TIME_MAX);
    old.cluster.serve_now(inflate, &old.cluster, move |_, ()| large.clone());
    assert_eq!(a.cluster.call(inflate, old.id(), &()).await, Err(CallError::TooLong));
    let stranger = NodeId::new(9, 9);
    assert_eq!(a.cluster.call(NAME, stranger, &String::new()).await, Err(CallError::Unreachable));
    assert!(a.cluster.services.requests.is_idle());
}

#[tokio::test]
#[should_panic(expected = "both have the topic 201")]
async fn topic_has_one_service() {
    let [a] = start([Protocol::V6]).await;
    a.cluster.serve_now(NAME, &a.cluster, |_, text| text);
}

#[tokio::test]
async fn large_values_travel_in_parts() {
    let [a, b] = start([Protocol::V6; 2]).await;
    let request: Bytes = (0..(5 << 19) + 7).map(|at: u32| (at % 251) as u8).collect();
    let answer = a.cluster.call(REVERSE, b.id(), &request).await.expect("an answer");
    assert!(answer.iter().rev().eq(&request));
    let too_large = Bytes::from(vec![0; VALUE_BYTES_MAX + 1]);
    assert_eq!(a.cluster.call(REVERSE, b.id(), &too_large).await, Err(CallError::TooLong));
    in_time(a.cluster.barrier()).await;
    assert!([a, b].iter().all(|node| node.cluster.services.large_values.is_idle()));
}

#[tokio::test]
async fn home_call_follows_the_home_node() {
    let [a, mut b] = start([Protocol::V6; 2]).await;
    let mut keys = (0..).map(|number| format!("user{number}@example.org"));
    let key = keys.find(|key| a.cluster.members().home_node(key.as_bytes()) == b.id());
    let key = key.expect("b has keys");
    assert_eq!(a.cluster.call_home(NAME, &key, &key).await.as_deref(), Ok("n2"));
    let refused =
        super::transport::send_request(&b.cluster, a.id(), NAME.terms, Bytes::new(), Some(&key));
    assert_eq!(refused.expect("sent").answer().await, Err(CallError::NoHome));
    b.is_running.send_replace(false);
    let (answer, ()) = tokio::join!(a.cluster.call_home(NAME, &key, &key), b.stop());
    assert_eq!(answer.as_deref(), Ok("n1"));
}

#[tokio::test]
async fn home_call_that_must_not_run_twice_fails_with_its_node() {
    let [a, mut b] = start([Protocol::V6; 2]).await;
    let mut keys = (0..).map(|number| format!("user{number}@example.org"));
    let key = keys.find(|key| a.cluster.members().home_node(key.as_bytes()) == b.id());
    let key = key.expect("b has keys");
    let unanswered = Service::<(), ()>::new(203, "unanswered", Codec::POSTCARD, Codec::POSTCARD);
    let (replies, mut arrived) = tokio::sync::mpsc::unbounded_channel();
    let replies = Arc::new(replies);
    b.cluster.serve(unanswered, &replies, |replies, (), reply| drop(replies.send(reply)));
    let call = a.cluster.call_home_once(unanswered.deadline(TIME_MAX), &key, &());
    let (answer, ()) = tokio::join!(call, async {
        // a request that has not left this node may be sent again
        let _reply = in_time(arrived.recv()).await;
        b.stop().await;
    });
    assert_eq!(answer, Err(CallError::Lost));
}

#[tokio::test]
async fn requests_for_one_key_run_one_at_a_time() {
    let [a, b] = start([Protocol::V6; 2]).await;
    let append = Service::<(String, u32), ()>::new(202, "append", Codec::POSTCARD, Codec::POSTCARD);
    let (log, queues) = (Arc::<Mutex<Vec<u32>>>::default(), Arc::<AccountQueues>::default());
    b.cluster.serve_in_queue(
        append,
        (&log, &queues),
        |(key, _)| key,
        async |log, (_, number)| {
            for _ in number..20 {
                tokio::task::yield_now().await;
            }
            log.lock().push(number);
        },
    );
    let call = |number| a.cluster.call(append.deadline(TIME_MAX), b.id(), &("k".into(), number));
    // the requests are sent by the calls, so the order of waiting does not matter
    for call in (0..20).map(call).collect::<Vec<_>>().into_iter().rev() {
        assert_eq!(call.await, Ok(()));
    }
    assert_eq!(*log.lock(), (0..20).collect::<Vec<_>>());
}

#[tokio::test]
async fn lost_answer_of_a_remembered_service_is_repeated_without_its_handler() {
    let [a, b, _relay] = start([Protocol::V6; 3]).await;
    let count = Service::<(), usize>::new(202, "count", Codec::POSTCARD, Codec::POSTCARD);
    let (count, calls) = (count.deadline(TIME_MAX).remembered(), Arc::<AtomicUsize>::default());
    let own = Arc::clone(&b.cluster);
    b.cluster.serve(count, &calls, move |calls, (), reply| {
        let caller = reply.from();
        reply.send(&calls.fetch_add(1, Ordering::Relaxed));
        // the answer is only queued so far
        own.cut_link_with(caller);
    });
    for round in 0..5 {
        in_time(a.cluster.barrier()).await;
        assert_eq!(a.cluster.call(count, b.id(), &()).await, Ok(round));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn tokens_of_a_burst_are_completed_by_other_tasks() {
    #[derive(Debug)]
    struct Observer(mpsc::UnboundedSender<Option<task::Id>>);
    impl EnvelopeObserver for Observer {
        fn on_processed(self: Arc<Self>) {
            self.0.send(task::try_id()).expect("the test waits");
        }
    }
    let [a, b] = start([Protocol::V6; 2]).await;
    let (sender, mut completed) = mpsc::unbounded_channel();
    let mut tasks = HashSet::new();
    // one task reads the link, and the cluster thread may stand in for it
    while tasks.len() <= 2 {
        let token = || EnvelopeToken::of(Observer(sender.clone()));
        let deliver = |_| CoreEvent::Deliver { to: b.id(), body: "text".into(), token: token() };
        a.cluster.handle_events((0..5_000).map(deliver).chain([CoreEvent::Flush]));
        for _ in 0..5_000 {
            tasks.insert(in_time(completed.recv()).await);
        }
        assert!(b.handled() < 100 * 5_000, "no further task was used");
    }
}

#[tokio::test]
async fn barrier_follows_envelopes_that_are_sent_again() {
    let [a, b, _relay] = start([Protocol::V6; 3]).await;
    for round in 1..=10 {
        (0..100).for_each(|_| a.cluster.deliver(b.id(), Bytes::from_static(b"?text")));
        // the envelopes are lost with the connection, and a relay or a new connection takes over
        a.cluster.cut_link_with(b.id());
        in_time(a.cluster.barrier()).await;
        assert_eq!((b.handled(), a.handled()), (round * 100, round * 100));
    }
}

#[tokio::test]
async fn barrier_waits_for_a_stalled_member_until_it_is_lost() {
    let [a, b, mut c] = start([Protocol::V6; 3]).await;
    c.is_running.send_replace(false);
    let row = SessionRow { jid: "juliet@im/balcony".into(), priority: None, flags: 0, bound: 1 };
    a.cluster.put_row(7, EphemeralRow::Session(row));
    let cluster = Arc::clone(&a.cluster);
    let barrier = tokio::spawn(async move { cluster.barrier().await });
    for _ in 0..3 {
        in_time(a.cluster.barrier_with(b.id())).await;
        assert_eq!(b.cluster.tables().sessions.find("juliet@im").len(), 1);
    }
    assert!(!barrier.is_finished());
    c.stop().await;
    in_time(barrier).await.expect("no panic");
}

#[tokio::test]
async fn busy_node_keeps_its_links_and_gets_answers_behind_a_burst() {
    const BURST: usize = 20_000;
    let [a, b] = start([Protocol::V6; 2]).await;
    let arrival = || b.cluster.members().get(a.id()).map(|member| member.arrival);
    let first_arrival = arrival();
    b.is_running.send_replace(false);
    (0..BURST).for_each(|_| a.cluster.deliver(b.id(), Bytes::from_static(b"text")));
    in_time(async {
        while a.cluster.undelivered() > 0 {
            task::yield_now().await;
        }
    })
    .await;
    let answer = in_time(b.cluster.call(NAME, a.id(), &String::new())).await;
    assert_eq!((answer, b.handled()), (Ok("n1".to_owned()), 0));
    b.is_running.send_replace(true);
    in_time(a.cluster.barrier()).await;
    assert_eq!((b.handled(), arrival()), (BURST, first_arrival));
}

#[tokio::test]
async fn call_to_a_lost_node_ends_with_its_link() {
    let protocol = Protocol::NEWEST;
    let [caller] = start([protocol]).await;
    let lost = NodeId::new(2, 2);
    let node = ClusterNode { id: lost, name: "n2".parse().expect("a name") };
    let link = LinkId(1_000);
    let hello = Hello { order: 1, stamp: 0, age_millis_max: 0, state: NodeState::Serving };
    caller.cluster.handle_events([
        CoreEvent::LinkUp { node, link, dialed: LinkOrigin::Theirs, protocol },
        CoreEvent::FrameReceived { link, frame: MeshFrame::Hello(hello) },
        CoreEvent::FrameReceived { link, frame: MeshFrame::Goodbye },
    ]);
    assert!(!caller.cluster.members().contains(lost));
    let request = String::new();
    let call = caller.cluster.call(NAME.repeatable(), lost, &request);
    caller.cluster.handle_events([CoreEvent::LinkLost { link }]);
    assert!(matches!(in_time(call).await, Err(CallError::Lost)));
}
