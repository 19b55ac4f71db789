//! Simulates a slow network on kernels without `netem`: packets wait in a netfilter queue, from
//! which a thread of this process releases them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nfq::{Message, Queue, Verdict};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::net::TestNetwork;

/// Number of the next netfilter queue. A number is used once: a node that starts during a delay
/// inherits the queue's socket, and keeps its number in use.
static NEXT_QUEUE: AtomicU16 = AtomicU16::new(7);

/// Maximum number of waiting packets; more than the nodes send in a second.
const WAITING_MAX: u32 = 65_536;

/// Interval at which packets are released.
const RELEASE_INTERVAL: Duration = Duration::from_millis(1);

/// Delays packets between nodes until [`Delay::end`].
pub struct Delay {
    is_over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Delay {
    /// Delays all packets between nodes by `delay`, and by a random time up to `jitter`. In the
    /// simulation, that time is drawn once for each direction.
    pub fn begin(network: &TestNetwork, count: usize, delay: Duration, jitter: Duration) -> Delay {
        let is_over = Arc::<AtomicBool>::default();
        let (mut threads, number) = (Vec::new(), NEXT_QUEUE.fetch_add(1, Ordering::Relaxed));
        for to in 0..count {
            if jabiru_simulator::is_active() {
                for from in (0..count).filter(|from| *from != to) {
                    let [from, to] = [from, to].map(|at| network.host(at).into());
                    jabiru_simulator::network::set_delay(
                        from,
                        to,
                        delay + jitter.mul_f32(rand::random()),
                    );
                }
                continue;
            }
            let (namespace, is_over) = (network.namespace(to), Arc::clone(&is_over));
            let (ready_sender, ready) = std::sync::mpsc::channel();
            threads.push(thread::spawn(move || {
                let queue = open(&namespace, number);
                ready_sender.send(()).expect("a waiting receiver");
                delay_packets(queue, delay, jitter, &is_over);
            }));
            ready.recv().expect("a queue in the namespace");
            for from in (0..count).filter(|from| *from != to) {
                network.queue(from, to, number);
            }
        }
        Delay { is_over, threads }
    }

    /// Releases all waiting packets. The firewall rules must be removed before.
    pub fn end(self) {
        self.is_over.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("the queue works");
        }
    }
}

/// Opens the queue in a network namespace. Only a thread inside the namespace can do that.
fn open(namespace: &str, number: u16) -> Queue {
    let file = File::open(format!("/run/netns/{namespace}")).expect("a namespace");
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
        .expect("root privileges");
    let mut queue = Queue::open().expect("the kernel has NFQUEUE");
    queue.bind(number).expect("an unused queue number");
    queue.set_queue_max_len(number, WAITING_MAX).expect("a length");
    queue.set_nonblocking(true);
    queue
}

fn delay_packets(mut queue: Queue, delay: Duration, jitter: Duration, is_over: &AtomicBool) {
    let mut due: BinaryHeap<Reverse<(Instant, u64)>> = BinaryHeap::new();
    let mut waiting: std::collections::HashMap<u64, Message> = std::collections::HashMap::new();
    let mut number = 0;
    loop {
        while let Ok(message) = queue.recv() {
            let at = Instant::now() + delay + jitter.mul_f32(rand::random::<f32>());
            number += 1;
            due.push(Reverse((at, number)));
            waiting.insert(number, message);
        }
        let should_stop = is_over.load(Ordering::Relaxed);
        while let Some(Reverse((at, number))) = due.peek().copied() {
            if !should_stop && at > Instant::now() {
                break;
            }
            due.pop();
            if let Some(mut message) = waiting.remove(&number) {
                message.set_verdict(Verdict::Accept);
                queue.verdict(message).expect("the kernel accepts the verdict");
            }
        }
        if should_stop {
            return;
        }
        thread::sleep(RELEASE_INTERVAL);
    }
}
