//! Decides when a starting node may serve clients and be a home node (one that makes the changes to
//! accounts and rooms). The node first needs the replicated data (rows) of the other nodes. Without
//! the rows, it would answer for accounts that it does not know, and store messages for sessions
//! that it does not see. The node opens its client listeners only when it may serve.
//!
//! A new node, one that has never been in a cluster, has no accounts at all. It surveys its seeds,
//! the configured addresses of other nodes, to learn whether a cluster exists. If there may be a
//! cluster that the node cannot join, the node does not serve. It waits until it can join, or until
//! an operator declares it the first node. New nodes that find each other form a cluster. A new
//! node that finds no other node forms a cluster alone if its own address is the first seed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jabiru_cluster::driver::survey::{Survey, Surveyor};
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::{NodeId, NodeState};
use jabiru_cluster::status::peer_view::PeerView;
use jabiru_util::supervision::spawn;
use jabiru_util::{info, warn};
use tokio::time::{Instant, sleep, timeout};

use crate::DurableTables;

/// How long a node with seeds (addresses where other nodes may run) looks for other nodes before it
/// assumes that there are no more. Measured: gossip finds other nodes in 0.3 to 0.5 s.
const ALONE_AFTER: Duration = Duration::from_secs(2);

/// How long a starting node waits for the rows of all other members before it serves without them.
/// A new node keeps waiting until it has the rows of one member. Its time begins only when that copy ends
/// or stalls, because a million rows take about half a minute.
///
/// This is an unmeasured default.
const ROWS_TIME_MAX: Duration = Duration::from_secs(60);

/// How long a starting node waits for connections to all members of the cluster. It knows of these
/// members because other nodes report being connected to them. After this time, missing connections
/// no longer keep the node from serving.
///
/// The node waits because it would treat the sessions of each unconnected member as lost.
///
/// This is an unmeasured default, far longer than connecting takes.
const UNSEEN_TIME_MAX: Duration = Duration::from_secs(2);

/// Time between two checks whether this node may serve clients.
const PAUSE: Duration = Duration::from_millis(20);

/// Time between two attempts of a new node to find a cluster at its seeds. Unmeasured default.
const SURVEY_PAUSE: Duration = Duration::from_secs(2);

/// Waits until this node may serve clients, and then announces to the cluster that it serves.
/// Normally it may serve as soon as it has the rows of the other nodes.
///
/// `has_seeds` says whether any seeds are configured. A new node passes a `surveyor`, which asks
/// the seeds whether a cluster already exists. A node that has been in a cluster before passes
/// `None`. `are_disks_missing` says whether so many nodes are absent that they may have all copies of
/// confirmed data. `last_step` is what the layers above wait for, when this node has the rows.
pub async fn serve_when_ready(
    cluster: Arc<Cluster>,
    durable: Arc<DurableTables>,
    has_seeds: bool,
    surveyor: Option<Surveyor>,
    are_disks_missing: impl Fn(&Cluster) -> bool,
    last_step: impl Future<Output = ()>,
) {
    let begin = Instant::now();
    // start of the period in which some other node has been available to send its rows
    let mut rows_since = begin;
    // this survey is not repeated: a node with a wrong cookie that starts later must not keep this
    // node from serving
    let may_begin_alone = Arc::new(AtomicBool::new(false));
    if let Some(surveyor) = surveyor.clone() {
        let (own, may_begin_alone) = (cluster.address(), Arc::clone(&may_begin_alone));
        spawn(async move {
            let may_begin =
                surveyor.survey(own).await.is_ok_and(|survey| survey.may_begin_cluster());
            may_begin_alone.store(may_begin, Ordering::Relaxed);
        });
    }
    loop {
        let others: Vec<_> = cluster.peers().into_iter().filter(|peer| peer.is_visible).collect();
        let is_alone = others.is_empty();
        let has_rows_of = |peer: &PeerView| {
            let has_ephemeral_rows =
                peer.announced_version.is_some_and(|announced| peer.version >= announced);
            has_ephemeral_rows && durable.has_caught_up_with(peer.node.id)
        };
        // nodes whose clocks differ too much exchange no durable rows
        let deviations = durable.clock_deviations();
        let deviates = |peer: &&PeerView| deviations.iter().any(|(id, _)| *id == peer.node.id);
        let in_time: Vec<&PeerView> = others.iter().filter(|peer| !deviates(peer)).collect();
        let all_clocks_deviate = in_time.is_empty() && !is_alone;
        let is_declared_first = surveyor.is_some() && cluster.readiness.is_declared_first();
        let all_are_joining = others.iter().all(|other| other.state == NodeState::Joining);
        if all_clocks_deviate && !is_declared_first && (surveyor.is_some() || !all_are_joining) {
            cluster.readiness.set_obstacle(Some(clock_obstacle(&others, &deviations)));
            rows_since = Instant::now();
            sleep(PAUSE).await;
            continue;
        }
        let is_new = surveyor.is_some() && !is_declared_first;
        if is_alone || (is_new && durable.is_fetching() && !others.iter().any(has_rows_of)) {
            rows_since = Instant::now();
        }
        let has_rows = !all_clocks_deviate && in_time.into_iter().all(has_rows_of);
        let is_early = match is_alone {
            true => begin.elapsed() < ALONE_AFTER,
            false => rows_since.elapsed() < ROWS_TIME_MAX,
        };
        let may_wait = is_early && !(is_declared_first && all_clocks_deviate);
        // without a link to a member, this node would assume that the member's sessions are lost
        let sees_all_members =
            !cluster.has_pending_members() || rows_since.elapsed() >= UNSEEN_TIME_MAX;
        // when the whole cluster starts, the nodes that are not there yet may have the only copies of the
        // last messages, and a client that read its archive now would miss those
        let awaits_others =
            all_are_joining && begin.elapsed() < ALONE_AFTER && are_disks_missing(&cluster);
        let is_due = (has_rows && sees_all_members && !is_alone && !awaits_others)
            || !(may_wait && (has_seeds || !is_alone));
        let may_serve = match &surveyor {
            _ if !is_due => {
                cluster.readiness.set_obstacle(None);
                false
            }
            None => true,
            Some(_) if is_declared_first => true,
            Some(_) if !is_alone && !others.iter().any(has_rows_of) => {
                let names: Vec<_> = others.iter().map(|peer| peer.node.name.as_str()).collect();
                let obstacle =
                    format!("it has not received the accounts from any of {}", names.join(", "));
                cluster.readiness.set_obstacle(Some(obstacle));
                false
            }
            Some(_) if may_begin_alone.load(Ordering::Relaxed) => true,
            Some(surveyor) => may_begin_cluster(&cluster, surveyor, &others).await,
        };
        if may_serve {
            if !has_rows {
                warn!(
                    "this node serves without the rows of some other nodes: they did not arrive in time"
                );
            }
            break;
        }
        sleep(PAUSE).await;
    }
    durable.wait_for_engine().await;
    last_step.await;
    cluster.readiness.set_obstacle(None);
    cluster.set_state(NodeState::Serving);
    info!(milliseconds = begin.elapsed().as_millis(), "this node serves clients");
}

/// Builds the message that tells the operator why this node does not serve: its clock differs from
/// the clocks of all other nodes. For each other node, `deviations` says by how many milliseconds
/// that node's clock is ahead of the local one.
fn clock_obstacle(others: &[PeerView], deviations: &[(NodeId, i64)]) -> String {
    let hours = |ahead: i64| ahead.unsigned_abs() / 3_600_000;
    let clock = |(id, ahead): &(NodeId, i64)| {
        let other = others.iter().find(|other| other.node.id == *id)?;
        Some(format!("{} by {} hours", other.node.name, hours(*ahead)))
    };
    let clocks: Vec<_> = deviations.iter().filter_map(clock).collect();
    format!(
        "its clock differs from that of {}: correct the wrong clock, then this node receives their rows",
        clocks.join(", ")
    )
}

/// Whether this new node may begin a cluster or has already joined one. In both cases, the node may
/// serve clients. `others` are the other nodes that this node sees.
///
/// - This node has joined a cluster if one of `others` is already serving.
/// - This node may begin a cluster if a survey of the seeds shows no sign of an existing one.
async fn may_begin_cluster(cluster: &Cluster, surveyor: &Surveyor, others: &[PeerView]) -> bool {
    let mut is_first = cluster.readiness.is_first.subscribe();
    if others.iter().any(|other| other.state != NodeState::Joining) {
        return true;
    }
    let before = cluster.members().count();
    let obstacle = match surveyor.survey(cluster.address()).await {
        Ok(survey) => survey_obstacle(&survey, others.len()),
        Err(error) => Some(error.to_string()),
    };
    if cluster.members().count() != before {
        // the set of nodes has changed during the survey, so the caller must evaluate it again
        return false;
    }
    let may_serve = obstacle.is_none();
    cluster.readiness.set_obstacle(obstacle);
    if !may_serve {
        let mut members = cluster.watch_members();
        let change = async {
            tokio::select! {
                _ = is_first.wait_for(|is_first| *is_first) => {}
                _ = members.changed() => {}
            }
        };
        let _ = timeout(SURVEY_PAUSE, change).await;
    }
    may_serve
}

/// Returns the reason that forbids this new node to form a cluster, as a message for the operator.
/// Returns `None` if the `survey` of the seeds has found no obstacle.
///
/// `others` is the number of other new nodes that this node has found:
/// - If `others` is 0, `Survey::may_begin_cluster` decides.
/// - Otherwise the only obstacle is a seed that has rejected this node's handshake. That seed might
///   belong to an existing cluster with a different cookie.
fn survey_obstacle(survey: &Survey, others: usize) -> Option<String> {
    let may_begin = match others {
        0 => survey.may_begin_cluster(),
        _ => survey.refusals.is_empty(),
    };
    (!may_begin).then(|| {
        format!(
            "it is new and has found no cluster that it can join at its seeds ({}). It keeps trying; if it is the first node of a new cluster, run `jabiru bootstrap`",
            survey.findings()
        )
    })
}

/// Waits until this node is no longer in the state `Joining`. It then either serves clients, or is
/// leaving the cluster without having served any.
pub async fn wait_until_joined(cluster: &Cluster) {
    let me = cluster.me().id;
    let is_in = |members: &Arc<ClusterMembers>| {
        members.get(me).is_some_and(|me| me.state != NodeState::Joining)
    };
    // this fails only if the cluster has ended, and then the process ends too
    let _ = cluster.watch_members().wait_for(is_in).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_node_begins_a_cluster_only_if_it_finds_none() {
        let survey = |refusals: usize, doubts: usize| Survey {
            is_first_seed: true,
            empty: Vec::new(),
            refusals: (0..refusals).map(|at| format!("r{at}")).collect(),
            doubts: (0..doubts).map(|at| format!("d{at}")).collect(),
        };
        let obstacle =
            |refusals, doubts, others| survey_obstacle(&survey(refusals, doubts), others);
        assert_eq!(obstacle(0, 0, 0), None, "there is no other node");
        assert!(
            survey_obstacle(&Survey::default(), 0).is_some(),
            "this node is not the first seed"
        );
        assert!(obstacle(1, 0, 0).is_some_and(|reason| reason.contains("(r0)")));
        assert!(obstacle(0, 1, 0).is_some_and(|reason| reason.contains("(d0)")));
        assert_eq!(obstacle(0, 2, 1), None, "new nodes that find each other");
        assert!(
            obstacle(1, 0, 1).is_some(),
            "these two may have another cookie than their cluster"
        );
    }
}
