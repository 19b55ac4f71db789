//! What a node needs from its machine: files, the data directory and ports. A node that lacks any
//! of them names all that it lacks, and never joins the cluster.

use jabiru_cluster::driver;
use jabiru_cluster::node::ClusterNode;
use jabiru_net::listener::Listener;
use jabiru_store::engine::embedded::{EmbeddedStore, StoreOpenError};
use jabiru_util::error_chain::error_chain;
use metrics_exporter_prometheus::PrometheusHandle;
use tracing::info;

use crate::config::Config;
use crate::server::credentials::Credentials;
use crate::server::data_directory::{create_data_directory, next_node_id};
use crate::server::errors::ServerStartError;
use crate::server::listeners::{self, BoundListeners};
use crate::server::ports::{OperatorPorts, check_socket_is_free};
use crate::server::startup_checks::{check, node_name, trust_errors};

/// The file with the database of the durable tables, in the data directory.
const STORE_FILE: &str = "store.redb";

pub(super) struct Resources {
    pub(super) credentials: Credentials,
    pub(super) store: EmbeddedStore,
    pub(super) me: ClusterNode,
    pub(super) listeners: BoundListeners,
    pub(super) ports: OperatorPorts,
}

impl Resources {
    /// Reads the files, opens the store and binds the ports.
    ///
    /// # Errors
    /// [`ServerStartError::Problems`].
    pub(super) async fn acquire(
        config: &mut Config,
        metrics: &PrometheusHandle,
    ) -> Result<Self, ServerStartError> {
        match Self::acquire_in_order(config, metrics).await {
            Ok(resources) => Ok(resources),
            Err(first) => Err(ServerStartError::Problems(all_problems(config, first).await)),
        }
    }

    async fn acquire_in_order(
        config: &mut Config,
        metrics: &PrometheusHandle,
    ) -> Result<Self, ServerStartError> {
        let credentials = Credentials::read(config)?;
        if let Some(error) = trust_errors(config).pop() {
            return Err(error);
        }
        let (store, me) = open_data_directory(config)?;
        // this port stays closed until the node is admitted, so that other nodes do not wait at it
        drop(driver::bind(config.cluster.listen)?);
        let listeners = listeners::bind(config)?;
        let ports = OperatorPorts::bind(config, metrics).await?;
        Ok(Self { credentials, store, me, listeners, ports })
    }
}

/// Opens the store, and gives this run of the node its id.
fn open_data_directory(config: &Config) -> Result<(EmbeddedStore, ClusterNode), ServerStartError> {
    let data_dir = &config.server.data_dir;
    create_data_directory(data_dir)?;
    let store = EmbeddedStore::open(&data_dir.join(STORE_FILE))?;
    let me = ClusterNode { id: next_node_id(data_dir)?, name: node_name(config)? };
    info!(target: "jabiru::server", node = %me.name, id = %me.id, version = env!("CARGO_PKG_VERSION"), "starting");
    Ok((store, me))
}

/// Tries each resource by itself, after the start has failed with `first` and has released all.
async fn all_problems(config: &Config, first: ServerStartError) -> Vec<String> {
    let mut problems = port_problems(config);
    let mut errors = check(config).err().unwrap_or_default();
    // the errors of ports lack the keys, which `problems` has
    let is_of_port = matches!(
        first,
        ServerStartError::Listen(_) | ServerStartError::Bind { .. } | ServerStartError::Cluster(_)
    );
    if !is_of_port || problems.is_empty() {
        errors.push(first);
    }
    let path = config.server.data_dir.join(STORE_FILE);
    if EmbeddedStore::is_in_use(&path) {
        errors.push(StoreOpenError::InUse { path }.into());
    }
    errors.extend(check_socket_is_free(&config.admin.socket).await.err());
    for line in errors.iter().map(|error| error_chain(error)) {
        if !problems.contains(&line) {
            problems.push(line);
        }
    }
    problems
}

fn port_problems(config: &Config) -> Vec<String> {
    let problem = |(key, address)| {
        let reason = match key {
            "cluster.listen" => error_chain(&driver::bind(address).err()?),
            _ => error_chain(&Listener::bind(address, 1).err()?),
        };
        Some(format!("{key}: {reason}"))
    };
    config.listeners().into_iter().filter_map(problem).collect()
}
