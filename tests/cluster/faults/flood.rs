//! One client sends messages to another as fast as it is allowed, while all others chat.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::both_sides::TWIN;
use super::invariants::quantile;
use super::scenario::Scenario;
use crate::support::wire::{Wire, trust};
use crate::support::{DOMAIN, wait_for};

/// Maximum time until the last message has arrived.
const LAST_TIME_MAX: Duration = Duration::from_secs(60);

/// A running flood from one session to another.
pub struct Flood {
    begin: Instant,
    is_over: Arc<AtomicBool>,
    writer: JoinHandle<Wire>,
    reader: JoinHandle<(Wire, Vec<Duration>)>,
}

/// The result of a flood.
pub struct Flooded {
    /// Number of messages; all of them have arrived.
    pub count: u32,
    /// Time from the first message to the arrival of the last.
    pub time: Duration,
    /// Median time from writing a message to its arrival.
    pub median: Duration,
}

impl Flood {
    /// Starts a flood from a client of node `from` to a client of node `to`.
    pub async fn begin(scenario: &Scenario, from: usize, to: usize) -> Flood {
        let log_in = async |at: usize, resource: &str| {
            let node = &scenario.nodes.list[at];
            let address = SocketAddr::new(node.place.host, node.ports.direct);
            Wire::open(&trust(), address, TWIN, resource).await.expect("a login")
        };
        let (mut writer, mut reader) = (log_in(from, "writer").await, log_in(to, "reader").await);
        let address = format!("{TWIN}@{DOMAIN}/reader");
        wait_for("the writer's node knows the reader", || {
            scenario.nodes.list[from].sessions().contains(&address)
        });
        let is_over = Arc::new(AtomicBool::new(false));
        let (ends, begin) = (Arc::clone(&is_over), Instant::now());
        let writer = tokio::spawn(async move {
            let filling = "x".repeat(500);
            for number in 0.. {
                let is_last = ends.load(Ordering::Relaxed);
                let said = begin.elapsed().as_micros();
                let body = format!("<body>{number} {said} {is_last} {filling}</body>");
                let message = format!("<message to='{address}'>{body}</message>");
                writer.say(&message).await.expect("the writer keeps its stream");
                if is_last {
                    break;
                }
            }
            writer
        });
        let reader = tokio::spawn(async move {
            let mut took = Vec::new();
            loop {
                let element = reader.next().await.expect("a stream").expect("it goes on");
                let body = element.split_once("<body>").map(|(_, body)| body.split(' '));
                let mut words = body.unwrap_or_else(|| panic!("no message: {element}"));
                assert_eq!(words.next(), Some(&*took.len().to_string()), "the next number");
                let said = words.next().and_then(|micros| micros.parse().ok()).expect("a time");
                took.push(begin.elapsed().saturating_sub(Duration::from_micros(said)));
                if words.next() == Some("true") {
                    return (reader, took);
                }
            }
        });
        Flood { begin, is_over, writer, reader }
    }

    /// Ends the flood, and checks that all messages have arrived in order.
    pub async fn end(self) -> Flooded {
        self.is_over.store(true, Ordering::Relaxed);
        let ended = async { (self.writer.await, self.reader.await) };
        let (writer, reader) = timeout(LAST_TIME_MAX, ended).await.expect("an end in time");
        let time = self.begin.elapsed();
        let (writer, (reader, mut took)) =
            (writer.expect("all is said"), reader.expect("and heard"));
        for mut wire in [writer, reader] {
            // the server removes the session only when the stream has ended
            wire.say("</stream:stream>").await.expect("it listens");
            while let Ok(Some(_)) = wire.next().await {}
        }
        took.sort_unstable();
        let count = u32::try_from(took.len()).expect("not so many");
        Flooded { count, time, median: quantile(&took, 500) }
    }
}
