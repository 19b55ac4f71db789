//! Starts the tasks that run as long as the node.

use std::sync::Arc;

use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_accounts::sha1_accounts::Sha1Accounts;
use jabiru_admin::Admin;
use jabiru_admin::servers::watch_blocked;
use jabiru_admin::status::activity;
use jabiru_admin::status::{gone_nodes, report};
use jabiru_cluster::driver::survey::Surveyor;
use jabiru_cluster::events::ClusterEvents;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_feature_base::setup::provided;
use jabiru_features::REGISTERED;
use jabiru_net::tls::Certificates;
use jabiru_router::Router;
use jabiru_router::accounts::interrupted_changes::finish_interrupted_changes;
use jabiru_router::accounts::late_changes::push_late_changes;
use jabiru_session_manager::recovery::RecoveryReceiver;
use jabiru_store::copies::absent_nodes;
use jabiru_store::log::replication::DISKS_MIN;
use jabiru_store::nodes::readiness::serve_when_ready;
use jabiru_util::supervision::spawn_critical;
use jabiru_util::task::TaskHandle;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::mpsc;

use crate::config::Config;
use crate::server::cluster_events::{ClusterEventModules, ProcessExitReason, dispatch_events};
use crate::server::{saved_state, service_manager, ticket_keys};

/// Starts the router and the features, and then lets the traffic of other nodes in: a request must
/// find its service. Returns the task that handles this traffic.
pub(super) fn start_routing(
    router: &Arc<Router>,
    abandoned: RecoveryReceiver,
    events: ClusterEvents,
    replacements: mpsc::Sender<NodeId>,
) -> TaskHandle<Option<ProcessExitReason>> {
    router.removal.finish_removals();
    spawn_critical("removals of accounts", Arc::clone(&router.removal).complete_removals());
    spawn_critical("late changes", push_late_changes(Arc::clone(router)));
    spawn_critical("recovery", Arc::clone(router).recover_abandoned(abandoned));
    spawn_critical(
        "sessions of removed accounts",
        Arc::clone(&router.removal).close_sessions_of_removed_accounts(),
    );
    router.hooks.start_extensions();
    REGISTERED.iter().for_each(|feature| (feature.start)(router));
    spawn_critical("interrupted changes", finish_interrupted_changes(Arc::clone(router)));
    spawn_critical("corrections of presence", Arc::clone(&router.presence).run());
    spawn_critical("catching up", Arc::clone(&router.catch_up).run());
    spawn_critical("accounts of directories", Arc::clone(router).watch_directories());
    let modules = ClusterEventModules {
        router: Arc::clone(router),
        sessions: Arc::clone(&router.modules.sessions),
        durable: Arc::clone(&router.modules.durable),
        replacements,
    };
    spawn_critical("traffic of other nodes", dispatch_events(modules, events))
}

/// Starts the tasks that maintain the node's data and watch its health.
pub(super) fn start_upkeep(
    admin: &Arc<Admin>,
    certificates: &Arc<Certificates>,
    sha1_accounts: Arc<Sha1Accounts>,
    metrics: PrometheusHandle,
) {
    let Admin { cluster, durable, registry, modules, .. } = &**admin;
    let cluster_secret: Arc<ClusterSecret> = provided(&modules.shared);
    let data_dir = modules.data_dir.clone();
    spawn_critical("durable tables", Arc::clone(durable).keep_in_sync());
    spawn_critical("table of nodes", Arc::clone(registry).run());
    spawn_critical(
        "keys of TLS tickets",
        ticket_keys::fetch_keys(Arc::clone(certificates), Arc::clone(cluster)),
    );
    spawn_critical("cluster secret", cluster_secret.create_if_missing());
    spawn_critical("accounts with old keys", sha1_accounts.run_cleanup());
    spawn_critical("scrub of rows", Arc::clone(durable).scrub_rows());
    spawn_critical(
        "addresses of nodes",
        saved_state::save_node_addresses(Arc::clone(cluster), data_dir.clone()),
    );
    spawn_critical("history", saved_state::save_events(Arc::clone(cluster), data_dir));
    spawn_critical("clocks", report::watch_clocks(Arc::clone(admin)));
    spawn_critical("nodes that are gone", gone_nodes::watch(Arc::clone(admin)));
    spawn_critical("activity", activity::take_samples(Arc::clone(admin), metrics));
    spawn_critical("blocked servers", watch_blocked(Arc::clone(admin)));
    spawn_critical("certificates", Arc::clone(&admin.certificates).watch());
}

/// Declares the node ready when it has caught up with the others.
pub(super) fn become_ready(config: &Config, admin: &Admin, surveyor: Option<Surveyor>) {
    let cluster = &admin.cluster;
    let durable = Arc::clone(&admin.durable);
    let own_address = cluster.address().to_string();
    let has_seeds = config.cluster.seeds.iter().any(|seed| *seed != own_address);
    let adoptions = Arc::clone(&admin.router.adoption).wait_for_other_nodes();
    let are_disks_missing = |cluster: &Cluster| absent_nodes(cluster).len() >= DISKS_MIN;
    let joining = serve_when_ready(
        Arc::clone(cluster),
        durable,
        has_seeds,
        surveyor,
        are_disks_missing,
        adoptions,
    );
    spawn_critical("joining", joining);
    spawn_critical("service manager", service_manager::report_start(Arc::clone(cluster)));
}
