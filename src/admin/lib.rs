//! Interfaces for operators and applications: a Unix socket for commands, an HTTP API, ad-hoc
//! commands, and an HTTP server for monitoring. The module `actions` implements the operations that
//! these interfaces share, and `acme` orders certificates.

pub mod abuse;
pub mod account_data;
pub mod accounts;
pub mod acme;
pub mod acme_certificates;
pub mod actions;
pub mod activity;
pub mod ad_hoc_commands;
pub mod alarms;
pub mod api;
pub mod api_tokens;
pub mod certificates;
mod cluster_faults;
pub mod components;
pub mod config;
pub mod control_protocol;
pub mod ctl;
pub mod export;
pub mod gone_nodes;
pub mod groups;
mod hashing_queue;
pub mod http;
pub mod import;
mod import_converter;
mod import_domain;
pub mod import_elements;
mod import_files;
pub mod invitations;
pub mod lifecycle;
pub mod logins;
pub mod machine;
pub mod membership;
pub mod messages;
pub mod node_report;
pub mod page;
pub mod page_access;
pub mod purge;
pub mod reload;
pub mod report;
mod request_origin;
pub mod responses;
mod restore;
pub mod servers;
pub mod session_history;
pub mod sessions;
pub mod socket;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::handle::Cluster;
use jabiru_cluster::keyring::Keyring;
use jabiru_cluster::node_request::NodeRequest;
use jabiru_cluster::protocol::Protocol;
use jabiru_component::delivery::ComponentService;
use jabiru_component::registry::Components;
use jabiru_features::muc::service::MucService;
use jabiru_features::upload::Uploads;
use jabiru_router::Router;
use jabiru_router::extension::Modules;
use jabiru_router::im;
use jabiru_s2s::manager::incoming_streams::IncomingStreamTable;
use jabiru_s2s::manager::links::S2sLinks;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::node_drain::NodeDrain;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use jabiru_store::node_registry::NodeRegistry;
use jabiru_xmpp::jid::BareJid;
use parking_lot::RwLock;

use crate::acme::Acme;
use crate::activity::ActivityHistory;
use crate::certificates::CertificateWatch;
use crate::lifecycle::ProcessStop;
use crate::machine::MachineMonitor;
use crate::node_report::NodeReport;
use crate::reload::ReloadQueue;

/// Topic numbers of requests between nodes. The topic tells the receiving node what to do.
pub mod topic {
    /// Asks the receiving node for its state.
    pub const REPORT: u8 = 20;
    /// Asks the receiving node to leave the cluster.
    pub const LEAVE: u8 = 21;
    /// Sent by a node that wants to leave the cluster. The receiving node answers once it has
    /// copies of all the sender's replicated data (durable rows) and archived messages.
    pub const CATCH_UP: u8 = 22;
    /// Asks the receiving node for the cluster events that it remembers.
    pub const EVENTS: u8 = 23;
    /// Asks the receiving node to list the component instances that are connected to it, or to
    /// drain one of them.
    pub const COMPONENTS: u8 = 24;
    /// Asks the receiving node to list its streams from and to other servers.
    pub const SERVERS: u8 = 25;
    /// Asks the receiving node to close its streams from and to another server.
    pub const CLOSE_SERVER: u8 = 26;
    /// Asks the receiving node to start or end its drain, during which it sends new clients to
    /// other nodes.
    pub const DRAIN: u8 = 27;
}

/// Time limit for another node's answer to a request. A node that takes longer is treated as not
/// answering.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// The modules of this node that operators' commands and the HTTP API use.
#[derive(Debug)]
pub struct Admin {
    /// Orders certificates by ACME, and knows their state.
    pub acme: Arc<Acme>,
    /// Cluster membership, links between nodes, and the replicated in-memory tables of sessions and
    /// other connections.
    pub cluster: Arc<Cluster>,
    /// Client sessions of this node.
    pub sessions: Arc<SessionRegistry>,
    /// The tables that are replicated to all nodes and stored on disk.
    pub durable: Arc<DurableTables>,
    /// The accounts, offline messages, sessions and other data on which the operations in the
    /// module `actions` work.
    pub modules: Arc<Modules>,
    /// Delivers stanzas.
    pub router: Arc<Router>,
    /// List of all nodes of the cluster, whether running or not. It also includes removed nodes.
    pub registry: Arc<NodeRegistry>,
    /// The cookies (shared secrets of the cluster) that this node accepts.
    pub keyring: Arc<Keyring>,
    /// Newest protocol version that this node speaks with other nodes.
    pub protocol: Protocol,
    /// Hashes of the settings that must be equal on all nodes, by section of the configuration.
    /// Nodes compare them to find differences.
    pub settings_hashes: RwLock<BTreeMap<String, u64>>,
    /// Held while this node leaves the cluster, so that a second `leave` waits for the first.
    pub leave_lock: tokio::sync::Mutex<()>,
    /// Limits for rosters (`[im]`).
    pub roster_limits: im::config::Config,
    /// Limits for archives (`[archive]`).
    pub archive_limits: jabiru_router::archive::config::Config,
    /// Accounts that can administer the server from their clients.
    pub administrators: BTreeSet<BareJid>,
    /// The files that people have uploaded.
    pub uploads: Arc<Uploads>,
    /// When the process of this node started.
    pub started: Instant,
    /// This node's links to other servers, and the stanzas that wait for them.
    pub s2s_links: Arc<S2sLinks<DeliveryToken>>,
    /// Streams from other servers to this node.
    pub incoming_s2s: Arc<IncomingStreamTable>,
    /// Checks this node's certificates.
    pub certificates: Arc<CertificateWatch>,
    /// Starts and ends the drain of this node. A draining node sends new clients to other nodes.
    pub draining: Arc<NodeDrain>,
    /// External components of all nodes.
    pub components: Arc<Components>,
    /// Routes stanzas from and to components.
    pub component_service: Arc<ComponentService>,
    /// The chat rooms.
    pub rooms: Arc<MucService>,
    /// Recent stanza and login rates of this node, and the number of sessions on each node over the
    /// last day.
    pub activity: ActivityHistory,
    /// Measures the machine on which this node runs.
    pub machine: Arc<MachineMonitor>,
    /// Lets commands stop this process.
    pub process_stop: ProcessStop,
    /// Queue of requests to reload the configuration. Commands add requests, and the server module
    /// carries them out.
    pub reload_queue: ReloadQueue,
}

impl Admin {
    /// Replaces the hashes of this node's settings after a reload of the configuration. Only
    /// settings that must be equal on all nodes have a hash.
    pub fn set_settings_hashes(&self, settings: BTreeMap<String, u64>) {
        *self.settings_hashes.write() = settings;
    }

    /// Why this node cannot read or write its durable tables or message archives. `None` if both
    /// work.
    pub fn store_error(&self) -> Option<StoreError> {
        self.durable.store_error().or_else(|| self.router.archive().store_error())
    }

    /// Handles a request from another node. If the request's topic belongs to this module, answers
    /// it and returns `None`. Otherwise returns the request unanswered.
    pub fn answer_node_request(self: &Arc<Self>, request: NodeRequest) -> Option<NodeRequest> {
        match request.topic {
            topic::REPORT => {
                let report = NodeReport::with_details(self, &request.body).to_json();
                request.answer(report);
            }
            topic::LEAVE => self.answer_leave_request(request),
            topic::CATCH_UP => self.answer_catch_up_request(request),
            topic::EVENTS => self.answer_events_request(request),
            topic::COMPONENTS => self.answer_component_request(request),
            topic::SERVERS => request.answer(servers::encode_streams(self)),
            topic::CLOSE_SERVER => servers::answer_close_request(self, request),
            topic::DRAIN => self.answer_drain_request(request),
            _ => return Some(request),
        }
        None
    }
}

/// The durable tables of this layer.
pub fn tables() -> Vec<jabiru_store::schema::TableSchema> {
    let tables: &[&[jabiru_store::schema::TableSchema]] = &[
        // certificates
        acme::TABLES,
        // the API
        // imports
        &[import::IMPORTED_BANS.schema()],
    ];
    tables.concat()
}
