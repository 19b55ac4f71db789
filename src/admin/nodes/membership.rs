//! Commands that show and change the membership of the cluster: `join`, `bootstrap`, `leave`,
//! `nodes`, `events`. Each command answers when it has finished.
//!
//! Durable rows (below also: rows) are the data, such as accounts, that every node stores on disk.
//! Events are the entries of a node's cluster history, for example that another node joined.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::core::peer::DepartureCause;
use jabiru_cluster::driver::admission::{self, Admission};
use jabiru_cluster::driver::seeds;
use jabiru_cluster::node::{NodeName, NodeState};
use jabiru_cluster::services::{Codec, MESSAGE_BYTES_MAX, Service};
use jabiru_cluster::status::history::{ClusterHistoryEntry, ClusterHistoryEvent};
use jabiru_host::net::TcpStream;
use jabiru_session_manager::node_drain::MovedSessions;
use jabiru_util::compact::CompactSort;
use jabiru_util::supervision::spawn;
use jabiru_util::{info, warn};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::Admin;
use crate::control::protocol::{ControlResponse, NodeEvent, NodeInfo, done, failed};
use crate::nodes::hand_over::hand_over;
use crate::nodes::lifecycle;
use crate::status::report::ClusterStatus;

/// How the answer of [`leave`] ends if the node has handed nothing over.
pub(crate) const DATA_LOST: &str = "Data that only it had is lost";

/// How long a command waits for durable rows. This is an unmeasured default, in which about two million
/// rows arrive.
const ROWS_TIME_MAX: Duration = Duration::from_secs(60);

/// How long `leave` waits for a node to stop after the hand-over of its data. The wait should
/// outlast the node's shutdown, so it exceeds any sensible `[server] stop_time_max`.
const STOP_TIME_MAX: Duration = Duration::from_secs(60);

/// How long `leave` waits for the removed node's process to close its database and exit. `leave`
/// assumes that the process is running as long as its cluster port accepts connections. The wait
/// needs a limit, because another process may have taken over that port.
const PROCESS_END_TIME_MAX: Duration = Duration::from_secs(5);

/// How long `leave` waits for the row that says that a node which has stopped had left before.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(2);

/// Time between two checks whether the copies that a lost node had are made again.
const COPIES_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Time limit for a new node to start serving after `bootstrap`. It is longer than the time that
/// the node spends searching for other nodes.
const BOOTSTRAP_TIME_MAX: Duration = Duration::from_secs(10);

/// Time window for merging records of the same event from different nodes, in milliseconds. This is
/// an unmeasured default. It allows for clock differences, and for the delay of about one second
/// before a node notices that another node has gone silent.
const SAME_EVENT_MILLIS_MAX: u64 = 5_000;

/// Minimum length of a stall that appears in the merged list of events, in milliseconds. A stall is
/// a period in which a node's process did not run. Users do not notice shorter stalls.
const STALL_MILLIS_MIN: u64 = 1_000;

/// Interval at which a waiting command checks whether its condition is met.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Adds this node to the cluster of the node at the address `seed`. Succeeds as soon as this node
/// has received the cluster's rows and serves clients. Reports a failure if that takes longer than
/// `ROWS_TIME_MAX`.
pub async fn join(admin: &Arc<Admin>, seed: &str) -> ControlResponse {
    let (cluster, begin) = (&admin.cluster, Instant::now());
    let seeds = match seeds::parse_seed(seed) {
        Ok(seed) => [seed],
        Err(error) => return failed(format!("{seed:?}: {error}")),
    };
    let admission =
        admission::request_admission(cluster.me(), &admin.keyring, admin.protocol, &seeds, true)
            .await;
    let (by, name) = match admission {
        Ok(Admission::Admitted { by, name }) => (by, name),
        Ok(Admission::Refused { by, verdict }) => {
            return failed(format!("{by} does not admit this node: {verdict}"));
        }
        Ok(Admission::Alone) => {
            return failed(format!(
                "no other node answers at {seed}: it must run, its port must be open for TCP and UDP, and its cookie must be the same"
            ));
        }
        Err(error) => return failed(error),
    };
    info!(%seed, "the operator joins this node with another");
    cluster.history.note(ClusterHistoryEvent::Said { words: format!("asked to join {seed}") });
    cluster.add_seed(&by.to_string());
    while begin.elapsed() < ROWS_TIME_MAX {
        if cluster.members().get(cluster.me().id).is_some_and(|me| me.state == NodeState::Leaving) {
            return failed(
                "this node is leaving the cluster: start it again, then repeat the command",
            );
        }
        let peers = cluster.peers();
        let visible = peers.iter().filter(|peer| peer.is_visible);
        let mut matching_peers = visible.filter(|peer| peer.node.name == name);
        let has_rows = |peer: &&_| admin.has_rows_of(peer) && admin.serves();
        if let Some(peer) = matching_peers.next().filter(has_rows) {
            let members = cluster.members();
            let names: Vec<_> = members.iter().map(|member| member.node.name.as_str()).collect();
            return done(format!(
                "{} is together with {}, after {:.1} s: {} nodes ({}), {} durable rows",
                cluster.me().name,
                peer.node.name,
                begin.elapsed().as_secs_f32(),
                names.len(),
                names.join(", "),
                admin.durable.row_count(),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    let is_connected = cluster.members().named(&name).is_some();
    if is_connected && admin.durable.is_fetching() {
        return failed(format!(
            "{seed} admits this node, but its rows have not all arrived after {} s. The copy goes on; `jabiru status` shows how far it is",
            ROWS_TIME_MAX.as_secs()
        ));
    }
    failed(format!(
        "{seed} admits this node, but they are not connected after {} s; is UDP open both ways? The node keeps trying",
        ROWS_TIME_MAX.as_secs()
    ))
}

/// Makes this node the first of a new cluster.
pub async fn bootstrap(admin: &Arc<Admin>) -> ControlResponse {
    let (name, begin) = (&admin.cluster.me().name, Instant::now());
    // also a node that serves may be waiting for the accounts of others
    admin.cluster.readiness.set_first();
    if admin.serves() {
        return done(format!("{name} serves already"));
    }
    info!("the operator makes this node the first of a new cluster");
    while begin.elapsed() < BOOTSTRAP_TIME_MAX {
        if admin.serves() {
            return done(format!("{name} serves, as the first node of a new cluster"));
        }
        sleep(POLL_INTERVAL).await;
    }
    failed(format!(
        "{name} does not serve after {} s; `jabiru status` says why",
        BOOTSTRAP_TIME_MAX.as_secs()
    ))
}

/// Removes the node `name` from the cluster. If `name` is `None`, removes this node. If the removed
/// node is running, its process is stopped.
pub async fn leave(admin: &Arc<Admin>, name: Option<&str>) -> ControlResponse {
    let own = &admin.cluster.me().name;
    let name = match name.map(str::parse::<NodeName>) {
        None => own.clone(),
        Some(Ok(name)) => name,
        Some(Err(error)) => return failed(error),
    };
    if name != *own {
        return leave_remote(admin, &name).await.map_or_else(failed, done);
    }
    match leave_local(admin).await {
        // the command is complete when this process ends
        Ok(left) => match lifecycle::stop(admin).await {
            ControlResponse::Done { message } => done(format!("{left}; {message}")),
            other => other,
        },
        Err(why) => failed(why),
    }
}

/// Hands over the data of this node to the other nodes, and marks this node as removed. The caller
/// must stop the process afterwards. Returns a message for the operator.
pub(crate) async fn leave_local(admin: &Arc<Admin>) -> Result<String, String> {
    // a second command waits for the first and returns the same result
    let _guard = admin.leave_lock.lock().await;
    let cluster = &admin.cluster;
    let (me, members) = (cluster.me(), cluster.members());
    if admin.registry.is_removed(&me.name) {
        return Ok(format!("{} has left", me.name));
    }
    let serves = |state| matches!(state, NodeState::Serving | NodeState::Draining);
    if !members.others().any(|member| serves(member.state)) {
        return Err(
            "no other node serves, so the data of this one would be lost; `jabiru stop` stops it"
                .into(),
        );
    }
    let before = members.get(me.id).map(|me| me.state).unwrap_or_default();
    info!("this node leaves the cluster");
    // from here on, other nodes are the home nodes of this node's accounts
    cluster.set_state(NodeState::Leaving);
    let handed_over = match hand_over(admin).await {
        Ok(mut text) => {
            // other nodes refuse a removed one
            let departure = admin.draining.departure();
            departure.hand_over(None).await;
            let handed_over = departure.outcome().handed_over;
            if handed_over > 0 {
                text += &format!(", {}", MovedSessions { handed_over, ..MovedSessions::default() });
            }
            admin.registry.remove(&me.name).await.map(|_| text).map_err(|why| why.to_string())
        }
        failure => failure,
    };
    match handed_over {
        Ok(text) => Ok(format!("{} has left: {text}", me.name)),
        Err(why) => {
            cluster.set_state(before);
            Err(format!("{} has not left: {why}", me.name))
        }
    }
}

/// Waits for the process of a removed node to exit, so that the node can be started again.
/// `address` is the node's cluster port. The process counts as running while that port accepts
/// connections. If `address` is `None`, the function returns at once.
async fn wait_for_process_end(address: Option<SocketAddr>) {
    let Some(address) = address else { return };
    let begin = Instant::now();
    while begin.elapsed() < PROCESS_END_TIME_MAX
        && matches!(timeout(PROCESS_END_TIME_MAX, TcpStream::connect(address)).await, Ok(Ok(_)))
    {
        sleep(POLL_INTERVAL).await;
    }
}

async fn leave_remote(admin: &Arc<Admin>, name: &NodeName) -> Result<String, String> {
    let (cluster, begin) = (&admin.cluster, Instant::now());
    let current_member = || cluster.members().named(name).cloned();
    let is_leaving = || current_member().is_some_and(|member| member.state == NodeState::Leaving);
    let mut has_begun = false;
    while let Some(member) = current_member() {
        let peers = cluster.peers().into_iter();
        let address =
            peers.filter(|peer| peer.node.id == member.node.id).find_map(|peer| peer.address);
        let mut call = std::pin::pin!(cluster.call(LEAVE, member.node.id, &()));
        let answer = loop {
            has_begun |= is_leaving();
            if let Ok(answer) = timeout(POLL_INTERVAL, call.as_mut()).await {
                break answer.ok();
            }
        };
        match answer {
            Some(Ok(left)) => {
                let left_at = Instant::now();
                while current_member().is_some() && left_at.elapsed() < STOP_TIME_MAX {
                    sleep(POLL_INTERVAL).await;
                }
                if current_member().is_some() {
                    return Err(format!("{left}; but it has not stopped yet"));
                }
                wait_for_process_end(address).await;
                return Ok(left);
            }
            Some(Err(why)) => return Err(why),
            None if has_begun && !is_leaving() && current_member().is_some() => {
                return Err(format!("{name} has not left: its log says why"));
            }
            None if !has_begun && begin.elapsed() > ROWS_TIME_MAX => {
                return Err(format!("{name} is connected, but does not answer; stop it first"));
            }
            // the node is still handing over its data, or is stopping
            None => sleep(POLL_INTERVAL).await,
        }
    }
    let ended_at = Instant::now();
    while has_begun && !admin.registry.is_removed(name) {
        if ended_at.elapsed() > REMOVAL_TIME_MAX {
            return Err(format!(
                "{name} has stopped before the other nodes had all its data, and has not left: start it again, and repeat the command"
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    let rows = admin.registry.rows();
    match rows.get(name.as_str()) {
        None => {
            let known: Vec<_> = rows.keys().map(String::as_str).collect();
            Err(format!("no node {name} is known; there are {}", known.join(", ")))
        }
        Some(_) if has_begun => Ok(format!("{name} has left")),
        Some(row) if row.removed.is_some() => Ok(format!("{name} had left already")),
        Some(_) => {
            admin.registry.remove(name).await.map_err(|error| error.to_string())?;
            info!(node = %name, "a missing node is removed from the cluster");
            wait_for_copies(admin).await;
            Ok(format!(
                "{name} was gone, and is removed: it is refused until `jabiru join` is run there. {DATA_LOST}"
            ))
        }
    }
}

/// Waits until no node lacks a copy that it can make.
async fn wait_for_copies(admin: &Admin) {
    loop {
        // also lets the removal reach the other nodes first
        sleep(COPIES_POLL_INTERVAL).await;
        let missing = ClusterStatus::collect(admin).await.copies;
        if missing.iter().all(|copies| copies.obstacle.is_some()) {
            return;
        }
    }
}

/// Lists all nodes: running, missing and removed.
pub async fn nodes(admin: &Arc<Admin>) -> ControlResponse {
    let status = ClusterStatus::collect(admin).await;
    let mut nodes: Vec<NodeInfo> = status
        .nodes
        .into_iter()
        .map(|node| NodeInfo {
            node: node.node,
            state: node.state,
            address: node.address,
            version: node.version,
            removed: None,
        })
        .collect();
    for (name, row) in admin.registry.rows() {
        if nodes.iter().any(|node| node.node == name) {
            continue;
        }
        let state = if row.removed.is_some() { "removed" } else { "gone" }.into();
        let (address, version) = (row.address, row.version);
        nodes.push(NodeInfo { node: name, state, address, version, removed: row.removed });
    }
    nodes.compact_sort_by(|one, other| one.node.cmp(&other.node));
    ControlResponse::Nodes { nodes }
}

/// Lists the events of all nodes that answer, sorted by time. Only the newest `limit` events are
/// returned.
pub async fn events(admin: &Arc<Admin>, limit: usize) -> ControlResponse {
    let (mut events, silent) = newest_events(admin, limit).await;
    let surplus = events.len().saturating_sub(limit);
    ControlResponse::Events { events: events.split_off(surplus), silent }
}

/// Collects the events of all nodes. Returns the events, the oldest first, and the names of the
/// nodes that did not answer.
///
/// Each other node is asked for its newest `limit` events, and all events of this node are added.
/// The result can therefore have more than `limit` events.
pub(super) async fn newest_events(admin: &Admin, limit: usize) -> (Vec<NodeEvent>, Vec<String>) {
    let cluster = &admin.cluster;
    let members = cluster.members();
    let others = members.others().map(|member| member.node.clone());
    let answers = cluster.call_each(EVENTS, others.collect(), &limit).await.into_iter();
    let mut histories = vec![(cluster.me().name.to_string(), Some(cluster.history.entries()))];
    histories.extend(answers.map(|(node, entries)| (node.name.to_string(), entries.ok())));
    let silent = histories.iter().filter(|(_, entries)| entries.is_none());
    let silent = silent.map(|(node, _)| node.clone()).collect();
    let event = |node: &str, entry: ClusterHistoryEntry| NodeEvent {
        at: entry.at,
        node: node.to_owned(),
        words: entry.event.to_string(),
        what: entry.event,
    };
    let events = histories.into_iter().flat_map(|(node, entries)| {
        entries.unwrap_or_default().into_iter().map(move |entry| event(&node, entry))
    });
    let mut events: Vec<NodeEvent> = events.collect();
    events.compact_sort_by_key(|event| event.at);
    (events, silent)
}

/// An event, as one or several nodes have recorded it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct MergedEvent {
    /// When the event was first recorded, in milliseconds since 1970 by the clock of the node that
    /// recorded it first.
    pub at: u64,
    /// Names of the nodes that recorded the event.
    pub nodes: Vec<String>,
    /// Description, which names the node that the event is about.
    pub words: String,
    /// Whether the event is an unplanned loss: a node died or was cut off, rather than stopped by
    /// an operator.
    pub is_loss: bool,
}

/// Length of a node's start-up period, in milliseconds. [`merge_events`] ignores the "joined"
/// events that the node recorded in this period. These events are misleading: a starting node
/// records every other node as "joined", even one that has long been running. This is an unmeasured
/// default.
const START_MILLIS_MAX: u64 = 10_000;

/// Merges the records that several nodes have made of the same event. Short stalls (periods in
/// which a node's process did not run) are left out. `events` must be sorted, the oldest first.
pub fn merge_events(events: Vec<NodeEvent>) -> Vec<MergedEvent> {
    /// Returns the key by which different nodes' records of one event are matched: the event's
    /// kind, and the node that it is about. Returns `None` if each record must stay separate.
    fn key(what: &ClusterHistoryEvent) -> Option<(&'static str, &str)> {
        match what {
            ClusterHistoryEvent::Joined { node, .. } => Some(("joined", node)),
            ClusterHistoryEvent::Gone { node, .. } => Some(("gone", node)),
            ClusterHistoryEvent::Healed { node, .. } => Some(("healed", node)),
            ClusterHistoryEvent::Started { .. }
            | ClusterHistoryEvent::State { .. }
            | ClusterHistoryEvent::Split { .. }
            | ClusterHistoryEvent::Stalled { .. }
            | ClusterHistoryEvent::Said { .. } => None,
        }
    }
    let mut merged: Vec<(MergedEvent, ClusterHistoryEvent)> = Vec::new();
    let mut started: HashMap<String, u64> = HashMap::new();
    for NodeEvent { at, node, words, what } in events {
        if matches!(what, ClusterHistoryEvent::Started { .. }) {
            started.insert(node.clone(), at);
        }
        let is_starting = |start: &u64| at.saturating_sub(*start) < START_MILLIS_MAX;
        if matches!(what, ClusterHistoryEvent::Joined { .. })
            && started.get(&node).is_some_and(is_starting)
        {
            continue;
        }
        if matches!(what, ClusterHistoryEvent::Stalled { milliseconds } if milliseconds < STALL_MILLIS_MIN)
        {
            continue;
        }
        let is_same = |(event, first): &&mut (MergedEvent, ClusterHistoryEvent)| {
            key(&what).is_some_and(|key_of| key(first) == Some(key_of))
                && !event.nodes.contains(&node)
        };
        let recent = merged.iter_mut().rev();
        let mut recent =
            recent.take_while(|(event, _)| at.saturating_sub(event.at) < SAME_EVENT_MILLIS_MAX);
        match recent.find(is_same) {
            Some((event, _)) => event.nodes.push(node),
            None => {
                let is_own =
                    key(&what).is_none() && !matches!(what, ClusterHistoryEvent::Split { .. });
                let words = if is_own { format!("{node}: {words}") } else { words };
                let is_loss = is_loss(&what);
                merged.push((MergedEvent { at, nodes: vec![node], words, is_loss }, what));
            }
        }
    }
    merged.into_iter().map(|(event, _)| event).collect()
}

fn is_loss(what: &ClusterHistoryEvent) -> bool {
    match what {
        ClusterHistoryEvent::Gone { cause, .. } => {
            matches!(
                cause,
                DepartureCause::Killed | DepartureCause::Silent | DepartureCause::Unreachable
            )
        }
        ClusterHistoryEvent::Split { .. } => true,
        _ => false,
    }
}

impl Admin {
    fn has_rows_of(&self, peer: &jabiru_cluster::status::peer_view::PeerView) -> bool {
        let has_ephemeral_rows =
            peer.announced_version.is_some_and(|announced| peer.version >= announced);
        has_ephemeral_rows && self.durable.has_caught_up_with(peer.node.id)
    }

    fn serves(&self) -> bool {
        let members = self.cluster.members();
        members.get(members.me()).is_some_and(|me| me.state != NodeState::Joining)
    }
}

/// Asks a node to leave the cluster. If that succeeds, its process stops. The hand-over goes on after
/// the deadline, and a further call waits for the same one.
const LEAVE: Service<(), Result<String, String>> =
    Service::new(21, "leave", Codec::POSTCARD, Codec::JSON)
        .deadline(ROWS_TIME_MAX.saturating_add(Duration::from_secs(2)));

/// Returns at most this many of the newest entries of a node's event history.
const EVENTS: Service<usize, Vec<ClusterHistoryEntry>> =
    Service::new(23, "events", Codec::JSON, Codec::JSON);

pub(crate) fn serve(admin: &Arc<Admin>) {
    admin.cluster.serve(LEAVE, admin, |admin, (), reply| {
        spawn(async move {
            let result = leave_local(&admin).await;
            if let Err(error) = &result {
                warn!(%error, "cannot leave the cluster as requested by another node");
            }
            reply.send(&result);
            if result.is_ok() {
                admin.process_stop.request();
            }
        });
    });
    admin.cluster.serve_now(EVENTS, admin, |admin, newest| {
        let mut entries = admin.cluster.history.entries();
        entries.drain(..entries.len().saturating_sub(newest));
        // older entries are dropped until the answer fits
        while serde_json::to_vec(&entries).is_ok_and(|text| text.len() > MESSAGE_BYTES_MAX) {
            entries.drain(..entries.len().div_ceil(2));
        }
        entries
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_recorded_by_several_nodes_is_merged() {
        let event = |at, by: &str, what: ClusterHistoryEvent| NodeEvent {
            at,
            node: by.into(),
            words: what.to_string(),
            what,
        };
        let gone = |node: &str| ClusterHistoryEvent::Gone {
            node: node.into(),
            cause: DepartureCause::Killed,
            nodes: 2,
        };
        let events = vec![
            event(900, "a", ClusterHistoryEvent::Stalled { milliseconds: 200 }),
            event(1_000, "a", gone("c")),
            event(1_100, "a", gone("d")),
            event(1_200, "b", gone("c")),
            event(1_300, "b", ClusterHistoryEvent::Stalled { milliseconds: 5_000 }),
            event(1_400, "a", ClusterHistoryEvent::Stalled { milliseconds: 5_000 }),
            event(1_500, "a", gone("c")),
            event(9_000, "b", gone("c")),
        ];
        let merged = merge_events(events);
        let found: Vec<_> = merged.iter().map(|event| (event.at, event.nodes.join(" "))).collect();
        let expected =
            [(1_000, "a b"), (1_100, "a"), (1_300, "b"), (1_400, "a"), (1_500, "a"), (9_000, "b")];
        assert_eq!(found, expected.map(|(at, nodes)| (at, nodes.to_owned())));
    }
}
