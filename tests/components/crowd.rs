//! Many clients that send requests to a component, and many instances that answer, each in a
//! thread.

#![allow(unreachable_pub)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jabiru_host::net::blocking::TcpStream;

use crate::support::STEP_TIME_MAX;
use crate::support::component::{header, proof};
use crate::support::deadline::Deadline;
use crate::support::raw::Raw;

/// What each client does.
pub struct Plan {
    pub to: &'static str,
    /// Number of requests.
    pub count: usize,
    /// Maximum number of unanswered requests.
    pub window: usize,
    /// Time after which an unanswered request counts as lost.
    pub lost_after: Duration,
}

/// What the instances have received.
#[derive(Default)]
pub struct Tally {
    connected: AtomicUsize,
    /// The numbers of the requests in order of arrival, by instance and client.
    seen: Mutex<BTreeMap<(String, String), Vec<usize>>>,
}

impl Tally {
    pub fn connected(&self) -> usize {
        self.connected.load(Ordering::Relaxed)
    }

    pub fn reset(&self) {
        self.seen.lock().expect("no panic").clear();
    }

    /// Number of requests that each instance has received.
    pub fn shares(&self) -> BTreeMap<String, usize> {
        let mut shares = BTreeMap::new();
        for ((instance, _), seen) in &*self.seen.lock().expect("no panic") {
            *shares.entry(instance.clone()).or_default() += seen.len();
        }
        shares
    }

    /// The numbers of a client's requests in the order in which an instance has received them.
    pub fn seen(&self, instance: &str, client: &str) -> Vec<usize> {
        let seen = self.seen.lock().expect("no panic");
        seen.get(&(instance.to_owned(), client.to_owned())).cloned().unwrap_or_default()
    }
}

/// A component instance. When its stream ends, it connects to the next node.
pub struct Instance {
    disconnect: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Instance {
    /// `to`: the address to which it opens its stream.
    pub fn start(
        (name, to): (&str, &str),
        ports: &[u16],
        first: usize,
        tally: &Arc<Tally>,
    ) -> Instance {
        let (disconnect, stop) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let (name, to) = (name.to_owned(), to.to_owned());
        let (ports, tally) = (ports.to_vec(), Arc::clone(tally));
        let (should_disconnect, should_stop) = (Arc::clone(&disconnect), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut at = first;
            while !should_stop.load(Ordering::Relaxed) {
                if let Some(tcp) = connect(&to, ports[at % ports.len()]) {
                    tally.connected.fetch_add(1, Ordering::Relaxed);
                    // each connection counts as an instance of its own
                    answer(&format!("{name}.{at}"), tcp, &tally, &should_disconnect, &should_stop);
                    tally.connected.fetch_sub(1, Ordering::Relaxed);
                }
                at += 1;
            }
        });
        Instance { disconnect, stop, thread: Some(thread) }
    }

    /// Closes the connection, as a crash would: what the instance has not read is lost.
    pub fn disconnect(&mut self) {
        self.disconnect.store(true, Ordering::Relaxed);
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn connect(to: &str, port: u16) -> Option<TcpStream> {
    let Ok(mut tcp) = TcpStream::connect(("127.0.0.1", port)) else {
        std::thread::sleep(Duration::from_millis(20));
        return None;
    };
    tcp.set_nodelay(true).ok()?;
    tcp.write_all(header(to).as_bytes()).ok()?;
    let mut received = String::new();
    read_until(&mut tcp, &mut received, "'>")?;
    tcp.write_all(format!("<handshake>{}</handshake>", proof(&received, "s3cret")).as_bytes())
        .ok()?;
    received.clear();
    read_until(&mut tcp, &mut received, "/>")?;
    if !received.contains("<handshake") {
        return None;
    }
    tcp.set_read_timeout(Some(Duration::from_millis(20))).ok()?;
    Some(tcp)
}

fn read_until(tcp: &mut TcpStream, received: &mut String, end: &str) -> Option<()> {
    let deadline = Deadline::after(STEP_TIME_MAX);
    let mut byte = [0];
    while !received.ends_with(end) {
        deadline.limit(tcp).ok()?;
        tcp.read_exact(&mut byte).ok()?;
        received.push(char::from(byte[0]));
    }
    Some(())
}

/// The value of an attribute.
fn attribute<'a>(tag: &'a str, name: &str) -> Option<&'a str> {
    let begin = tag.find(&format!(" {name}='"))? + name.len() + 3;
    tag.get(begin..)?.split('\'').next()
}

fn answer(
    name: &str,
    mut tcp: TcpStream,
    tally: &Tally,
    should_disconnect: &AtomicBool,
    should_stop: &AtomicBool,
) {
    let mut waiting = String::new();
    let mut buffer = [0; 16_384];
    while !should_stop.load(Ordering::Relaxed) {
        if should_disconnect.swap(false, Ordering::Relaxed) {
            return;
        }
        match tcp.read(&mut buffer) {
            Ok(0) => return,
            Ok(count) => waiting.push_str(std::str::from_utf8(&buffer[..count]).expect("ASCII")),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => return,
        }
        let mut answers = String::new();
        while let Some(at) = waiting.find("</iq>") {
            let rest = waiting.split_off(at + "</iq>".len());
            let request = std::mem::replace(&mut waiting, rest);
            let value = |name| attribute(&request, name).expect("an attribute");
            let (from, to, id) = (value("from"), value("to"), value("id"));
            let client = from.split('@').next().expect("a name").to_owned();
            let key = (name.to_owned(), client);
            // the server also asks for the features of the instance
            let Ok(number) = id.parse() else { continue };
            tally.seen.lock().expect("no panic").entry(key).or_default().push(number);
            answers.push_str(&format!(
                "<iq type='result' from='{to}' to='{from}' id='{id}'><by xmlns='u' name='{name}'/></iq>"
            ));
        }
        if tcp.write_all(answers.as_bytes()).is_err() {
            return;
        }
    }
}

/// A client, and the results of its requests.
pub struct Requester {
    pub name: String,
    raw: Raw,
    received: String,
    sent: usize,
    answers: BTreeMap<usize, usize>,
    errors: BTreeSet<usize>,
    instances: BTreeSet<String>,
    is_disconnected: bool,
    /// The unanswered requests, each with the time at which it was sent.
    waiting: BTreeMap<usize, Instant>,
    /// Requests that count as lost.
    lost: BTreeSet<usize>,
}

impl Requester {
    pub fn online(address: SocketAddr, name: &str, password: &str) -> Requester {
        let mut raw = Raw::direct_at(address);
        raw.bind(name, password, "r");
        raw.set_timeout(Duration::from_millis(20));
        let (name, received) = (name.to_owned(), String::new());
        let (answers, errors, instances) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        Requester {
            name,
            raw,
            received,
            sent: 0,
            answers,
            errors,
            instances,
            is_disconnected: false,
            waiting: BTreeMap::new(),
            lost: BTreeSet::new(),
        }
    }

    pub fn reset(&mut self) {
        self.sent = 0;
        self.answers.clear();
        self.errors.clear();
        self.instances.clear();
        self.waiting.clear();
        self.lost.clear();
    }

    pub fn is_disconnected(&self) -> bool {
        self.is_disconnected
    }

    pub fn answered(&self) -> usize {
        self.answers.len()
    }

    pub fn bounced(&self) -> usize {
        self.errors.len()
    }

    /// Number of requests with more than one answer or error.
    pub fn duplicates(&self) -> usize {
        let repeated =
            self.answers.iter().filter(|(id, count)| **count > 1 || self.errors.contains(*id));
        repeated.count()
    }

    /// Number of requests with neither an answer nor an error.
    pub fn missing(&self) -> usize {
        self.waiting.len() + self.lost.len()
    }

    pub fn only_instance(&self) -> Option<String> {
        let is_single = self.instances.len() == 1 && self.errors.is_empty();
        self.instances.first().filter(|_| is_single).cloned()
    }

    fn run(&mut self, plan: &Plan, done: &AtomicUsize) {
        while !self.is_disconnected && (self.sent < plan.count || !self.waiting.is_empty()) {
            let mut requests = String::new();
            while self.sent < plan.count && self.waiting.len() < plan.window {
                let (id, to) = (self.sent, plan.to);
                requests
                    .push_str(&format!("<iq type='get' id='{id}' to='{to}'><q xmlns='u'/></iq>"));
                self.waiting.insert(id, Instant::now());
                self.sent += 1;
            }
            self.raw.send(requests.as_bytes());
            self.is_disconnected = !self.raw.read_more(&mut self.received);
            let before = self.waiting.len();
            self.parse_responses();
            self.waiting.retain(|id, since| {
                let is_pending = since.elapsed() < plan.lost_after;
                if !is_pending {
                    self.lost.insert(*id);
                }
                is_pending
            });
            done.fetch_add(before - self.waiting.len(), Ordering::Relaxed);
        }
    }

    fn parse_responses(&mut self) {
        while let Some(at) = self.received.find("</iq>") {
            let rest = self.received.split_off(at + "</iq>".len());
            let answer = std::mem::replace(&mut self.received, rest);
            let id = attribute(&answer, "id").and_then(|id| id.parse().ok()).expect("a number");
            self.waiting.remove(&id);
            self.lost.remove(&id);
            if answer.contains("type='error'") {
                self.errors.insert(id);
                continue;
            }
            *self.answers.entry(id).or_default() += 1;
            self.instances.extend(attribute(&answer, "name").map(str::to_owned));
        }
    }
}

/// Runs all clients in parallel. `on_progress` is called repeatedly with the number of requests
/// that are answered or lost.
pub fn run_all(requesters: &mut [Requester], plan: &Plan, mut on_progress: impl FnMut(usize)) {
    let done = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let threads: Vec<_> = requesters
            .iter_mut()
            .map(|requester| scope.spawn(|| requester.run(plan, &done)))
            .collect();
        while threads.iter().any(|thread| !thread.is_finished()) {
            on_progress(done.load(Ordering::Relaxed));
            std::thread::sleep(Duration::from_millis(2));
        }
    });
}
