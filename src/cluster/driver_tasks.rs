//! Tasks that run until the node stops, all but [`flush_on_request`] in the cluster thread. They
//! accept and open connections, and tell the core the time and which nodes gossip reports alive.
//! How this node connects to another one is in `driver_state`, and what is sent on the connection
//! in `mesh`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::yield_now;
use tokio::time::{MissedTickBehavior, sleep, timeout_at};
use tracing::warn;

use crate::cluster::address;
use crate::cluster::admission_check;
use crate::cluster::config::Config;
use crate::cluster::core_events::{CoreEvent, LinkOrigin};
use crate::cluster::driver_state::Driver;
use crate::cluster::events::ClusterEvent;
use crate::cluster::gossip::{Gossip, REST_INTERVAL};
use crate::cluster::handle::Cluster;
use crate::cluster::history::ClusterHistoryEvent;
use crate::cluster::node::{ClusterNode, NodeId};
use crate::cluster::proof::HandshakeError;
use crate::cluster::seeds;
use crate::util::supervision::spawn;

/// Maximum number of accepted connections that are in the handshake at a time. Further ones wait in
/// the kernel.
const HANDSHAKES_MAX: usize = 256;

/// If this thread wakes later than planned by at least this time, this process counts as having
/// been stalled. Unmeasured default: a busy machine delays a thread by less.
const STALL_MIN: Duration = Duration::from_millis(100);

/// If tasks of the server request a flush within this time after the last flush,
/// [`flush_on_request`] lets other tasks run first, so that one write sends the frames of several
/// tasks. Unmeasured default: a write takes about 10 µs.
const BUSY_INTERVAL: Duration = Duration::from_micros(100);

/// Runs the tasks of the cluster thread until gossip ends.
pub(super) async fn run_tasks(
    driver: Arc<Driver>,
    gossip: Gossip,
    config: Config,
    listener: TcpListener,
    mut dial_receiver: mpsc::UnboundedReceiver<(NodeId, Option<SocketAddr>)>,
) {
    let cluster = Arc::clone(&driver.cluster);
    let dial = async {
        while let Some((peer, address)) = dial_receiver.recv().await {
            spawn(Arc::clone(&driver).dial(peer, address));
        }
    };
    tokio::select! {
        reason = gossip.ended() => cluster.events.send(ClusterEvent::GossipEnded(reason)),
        () = dial => {}
        () = accept(Arc::clone(&driver), listener) => {}
        () = poll_gossip(&cluster, &gossip, &config) => {}
        () = address::follow_changes(&cluster, &gossip, &config) => {}
        () = seeds::contact_nodes(&driver, &gossip) => {}
    }
}

/// Writes what tasks of the server have queued for other nodes, whenever they request it
/// ([`Cluster::flush_now`]). This task runs in the server's runtime, because waking the cluster
/// thread would cost more than the write. If that runtime is too busy, the cluster thread writes at
/// the next heartbeat.
pub(super) async fn flush_on_request(cluster: Arc<Cluster>) {
    let mut last = Instant::now();
    loop {
        cluster.flush_due.notified().await;
        if last.elapsed() < BUSY_INTERVAL {
            yield_now().await;
        }
        cluster.flush_now();
        last = Instant::now();
    }
}

/// Runs the periodic work of the core, and sends acknowledgements in time. If this thread wakes
/// much later than planned, it was stalled, and the core is told.
pub(super) async fn run_core(cluster: &Arc<Cluster>) {
    let mut next = Instant::now();
    loop {
        // after the timeout, the planned time has come
        let _ = timeout_at(next.into(), cluster.plan_changed.notified()).await;
        let late = next.elapsed();
        if late >= STALL_MIN {
            let milliseconds = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
            warn!(milliseconds, "this process was stalled");
            cluster.history.note(ClusterHistoryEvent::Stalled { milliseconds });
            cluster.handle_events([CoreEvent::Stalled]);
        }
        next = cluster.run_due_work();
    }
}

/// Tells the core which nodes gossip reports alive. While some node may be lost or new, this node
/// asks others once per gossip interval, and tells the core the result four times per interval. So
/// the core knows precisely when each heartbeat counter last grew. Otherwise gossip rests, and the
/// core gets the result once per `REST_INTERVAL`.
async fn poll_gossip(cluster: &Arc<Cluster>, gossip: &Gossip, config: &Config) {
    let interval = config.gossip_interval.get();
    let mut rounds = tokio::time::interval(interval / 4);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut published, mut last_asked, mut last_poll) = (None, None, Instant::now());
    let mut is_resting = true;
    loop {
        // the time of a rest or a stall is no silence of other nodes
        let asked_for = if is_resting { Duration::ZERO } else { last_poll.elapsed().min(interval) };
        last_poll = Instant::now();
        cluster.update_from_gossip(gossip.peers(asked_for).await);
        let announced = cluster.announced_state();
        if published != Some(announced) {
            published = Some(announced);
            gossip.publish(announced).await;
        }
        let doubtful = cluster.needs_gossip();
        is_resting = doubtful.is_none() && !gossip.has_undecided();
        if is_resting {
            tokio::select! {
                () = sleep(REST_INTERVAL) => {}
                () = cluster.gossip_due.notified() => {}
                () = gossip.contacted() => {}
            }
            continue;
        }
        // a poll may come a little early
        if last_asked.is_none_or(|at: Instant| at.elapsed() >= interval * 7 / 8) {
            last_asked = Some(Instant::now());
            gossip.ask(&doubtful.unwrap_or_default()).await;
        }
        rounds.tick().await;
    }
}

async fn accept(driver: Arc<Driver>, listener: TcpListener) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    loop {
        let Ok(permit) = Arc::clone(&handshakes).acquire_owned().await else { return };
        let (tcp, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "cannot accept a connection from another node");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let driver = Arc::clone(&driver);
        spawn(async move {
            let decide = async |node: &ClusterNode, request| {
                admission_check::decide_admission(&driver.cluster, node, request).await
            };
            let peer = driver.handshaker.accept(tcp, decide).await;
            drop(permit);
            match peer {
                Ok(peer) => driver.start_link(peer, LinkOrigin::Theirs, None).await,
                Err(HandshakeError::InquiryOnly) => {}
                Err(error) => driver.log_refused(&error, address),
            }
        });
    }
}
