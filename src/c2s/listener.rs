//! Client listener: the data that all client connections share.
//!
//! Negotiation is in `pending_client`, established sessions are in `stream`.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};

use jabiru_accounts::accounts::AccountStore;
use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_accounts::failed_logins::FAILED_LOGINS;
use jabiru_accounts::sha1_accounts::Sha1Accounts;
use jabiru_cluster::handle::Cluster;
use jabiru_net::connections::address_limiter::AddressLimiter;
use jabiru_net::connections::refused_connections::RefusedConnections;
use jabiru_net::connections::resumption_table::ResumptionTable;
use jabiru_net::peer_tls::AnyCertificateVerifier;
use jabiru_net::tls::Certificates;
use jabiru_net::traffic_meters::TrafficMeters;
use jabiru_router::Router;
use jabiru_router::cluster_lag::ClusterLag;
use jabiru_session_manager::node_drain::NodeDrain;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_session_manager::stream_life::whereabouts::Whereabouts;
use jabiru_session_manager::stream_orders::StreamOrder;
use jabiru_upload::Uploads;
use jabiru_util::drain::ShutdownWatch;
use jabiru_util::metrics;
use jabiru_util::supervision::{spawn, spawn_critical};
use jabiru_xml::limits::Limits;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use tokio::sync::Semaphore;

use crate::bosh::BoshSessions;
use crate::client_certificates::ClientAuthorities;
use crate::config::Config;
use crate::logins::Logins;
use crate::negotiation::ClientStreamSettings;
use crate::suspended_stream::SuspendedC2sStream;

/// Maximum number of resumable streams on a node, as a multiple of `connections_max`. Most phones are
/// disconnected most of the time, and a node also takes over the streams of other nodes. This is an
/// unmeasured default.
const STREAMS_PER_CONNECTION_MAX: usize = 10;

/// The ALPN protocol id of client streams (XEP-0368 §3).
const ALPN: &[u8] = b"xmpp-client";

/// The ALPN protocol id of WebSocket connections (RFC 7301 §6).
const WEB_ALPN: &[u8] = b"http/1.1";

/// Maximum number of refused connections that may stay open at once while the server sends them the
/// reason. Further refused connections are closed without a reason, so that they do not take
/// resources from accepted clients. This is an unmeasured default.
const REFUSALS_MAX: usize = 64;

/// Data shared by all client connections.
#[derive(Debug)]
pub struct C2sListener {
    pub(super) config: Config,
    /// Settings for negotiating new streams. They are refreshed whenever a client connects, because
    /// two of them can change at run time:
    ///
    /// - the secret for decoy accounts ([`C2sModules::cluster_secret`]);
    /// - the domains in which some accounts have keys for SCRAM-SHA-1 only.
    negotiation_settings: Mutex<Arc<ClientStreamSettings>>,
    sha1_accounts: Arc<Sha1Accounts>,
    cluster_secret: Arc<ClusterSecret>,
    pub(super) certificates: Arc<Certificates>,
    /// Authorities that sign client certificates. If it is `None`, clients cannot log in with certificates.
    pub(super) client_authorities: Option<ClientAuthorities>,
    pub(super) accounts: Arc<AccountStore>,
    pub(super) sessions: Arc<SessionRegistry>,
    pub(super) router: Arc<Router>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) draining: Arc<NodeDrain>,
    pub(super) addresses: Arc<AddressLimiter>,
    pub(super) uploads: Arc<Uploads>,
    /// Streams that can be resumed (XEP-0198). If a stream has lost its connection, the table also
    /// holds its saved state.
    pub(super) resumption_table: Arc<ResumptionTable<BareJid, SuspendedC2sStream>>,
    pub(super) whereabouts: Whereabouts,
    /// The shutdown signal for BOSH streams and for streams taken from other nodes, which have no TCP
    /// connection to get it from. `None` once the node shuts down.
    shutdown: Mutex<Option<ShutdownWatch>>,
    this: OnceLock<Weak<Self>>,
    /// Cache of the TLS configurations for STARTTLS, by local domain.
    starttls: Mutex<HashMap<String, Arc<ServerConfig>>>,
    pub(super) direct_tls: Arc<ServerConfig>,
    pub(super) websocket_tls: Arc<ServerConfig>,
    /// Sessions of clients that connect by BOSH.
    pub(super) bosh: BoshSessions,
    /// Traffic meters for rate limiting. Each rate-limited account has one, which all its clients share.
    pub(super) rates: TrafficMeters,
    pub(super) cluster_lag: Arc<ClusterLag>,
    pub(super) refused_connections: RefusedConnections,
    pub(super) logins: Logins,
    /// Limits how many refused clients are being sent an error at the same time. There are
    /// [`REFUSALS_MAX`] permits.
    pub(super) refusal_permits: Semaphore,
    pub(super) stanzas: ::metrics::Counter,
}

/// Modules that the client listener uses.
#[derive(Debug)]
pub struct C2sModules {
    /// Accounts that can log in.
    pub accounts: Arc<AccountStore>,
    /// Secret that helps to hide which accounts exist. If an account does not exist, the server derives fake
    /// credentials for it from this secret. A login attempt then gets the same answers as for a real account.
    pub cluster_secret: Arc<ClusterSecret>,
    /// Knows the domains in which some accounts have keys for SCRAM-SHA-1 only.
    pub sha1_accounts: Arc<Sha1Accounts>,
    /// Sessions of this node.
    pub sessions: Arc<SessionRegistry>,
    /// Delivers stanzas.
    pub router: Arc<Router>,
    /// Handle to the cluster. Connections use it to list the nodes and to send them requests.
    pub cluster: Arc<Cluster>,
    /// Whether this node sends new clients to other nodes.
    pub draining: Arc<NodeDrain>,
    /// Limits the connections, login attempts and registrations of each client address.
    pub addresses: AddressLimiter,
    /// The TLS certificates of this node.
    pub certificates: Arc<Certificates>,
    /// Authorities that sign client certificates. If it is `None`, clients cannot log in with certificates.
    pub client_authorities: Option<ClientAuthorities>,
    /// Receives files from clients, stores them and serves them.
    pub uploads: Arc<Uploads>,
}

/// Returns the TLS verifier for client certificates. It lets any certificate pass the handshake, because a
/// client whose certificate is not accepted can still log in with another mechanism.
fn client_verifier(authorities: Option<&ClientAuthorities>) -> Arc<dyn ClientCertVerifier> {
    match authorities {
        Some(_) => AnyCertificateVerifier::new(),
        None => WebPkiClientVerifier::no_client_auth(),
    }
}

impl C2sListener {
    /// Creates the data that all client connections share. The caller opens the listening sockets.
    ///
    /// # Errors
    /// Only if the crypto provider lacks TLS 1.2 or 1.3.
    pub fn new(
        config: Config,
        negotiation_settings: ClientStreamSettings,
        modules: C2sModules,
    ) -> Result<Self, rustls::Error> {
        let verifier = client_verifier(modules.client_authorities.as_ref());
        let direct_tls = modules.certificates.server_config_with(None, &[ALPN], verifier)?;
        let websocket_tls = modules.certificates.server_config(None, &[WEB_ALPN])?;
        let negotiation_settings = Mutex::new(Arc::new(negotiation_settings));
        Ok(Self {
            resumption_table: ResumptionTable::new(
                config.connections_max.saturating_mul(STREAMS_PER_CONNECTION_MAX),
            ),
            whereabouts: Whereabouts::default(),
            shutdown: Mutex::default(),
            this: OnceLock::new(),
            bosh: BoshSessions::new(config.connections_max),
            config,
            negotiation_settings,
            sha1_accounts: modules.sha1_accounts,
            cluster_secret: modules.cluster_secret,
            certificates: modules.certificates,
            client_authorities: modules.client_authorities,
            accounts: modules.accounts,
            sessions: modules.sessions,
            router: modules.router,
            cluster: modules.cluster,
            draining: modules.draining,
            addresses: Arc::new(modules.addresses),
            uploads: modules.uploads,
            starttls: Mutex::default(),
            direct_tls,
            websocket_tls,
            rates: TrafficMeters::default(),
            cluster_lag: Arc::default(),
            refused_connections: RefusedConnections::new("clients", metrics::CLIENTS_REFUSED),
            logins: Logins::default(),
            refusal_permits: Semaphore::new(REFUSALS_MAX),
            stanzas: ::metrics::counter!(metrics::STANZAS_IN),
        })
    }

    /// The current settings for a new stream.
    pub(super) fn negotiation_settings(&self) -> Arc<ClientStreamSettings> {
        let secret = *self.cluster_secret.secret();
        let sha1_only_domains = self.sha1_accounts.domains();
        let mut settings = self.negotiation_settings.lock();
        if settings.decoy_secret != secret || settings.sha1_only_domains != sha1_only_domains {
            *settings = Arc::new(ClientStreamSettings {
                decoy_secret: secret,
                sha1_only_domains,
                ..(**settings).clone()
            });
        }
        Arc::clone(&settings)
    }

    /// The TLS configuration for a client that sends `<starttls/>`. `domain` must be a served domain.
    pub(super) fn starttls(&self, domain: &str) -> Option<Arc<ServerConfig>> {
        let mut configs = self.starttls.lock();
        if !configs.contains_key(domain) {
            let verifier = client_verifier(self.client_authorities.as_ref());
            let config = self.certificates.server_config_with(Some(domain), &[], verifier).ok()?;
            configs.insert(domain.to_owned(), config);
        }
        configs.get(domain).cloned()
    }

    /// Registers the services for other nodes: resumption, BOSH and the list of failed logins.
    pub fn serve_other_nodes(self: &Arc<Self>) {
        self.this.get_or_init(|| Arc::downgrade(self));
        spawn_critical("orders for streams", Arc::clone(self).carry_out_orders());
        self.serve_stream_search();
        self.serve_stream_adoption();
        self.serve_stream_contest();
        self.serve_forwarded_bosh();
        self.cluster.serve_now(FAILED_LOGINS, self, |listener, account| {
            listener.logins.by_account.of(&account)
        });
    }

    /// Carries out the contests, handovers and adoptions that lower modules request. Each request gets its
    /// own task, because it must not be cancelled halfway.
    async fn carry_out_orders(self: Arc<Self>) {
        loop {
            let order = self.sessions.orders.next().await;
            let this = Arc::clone(&self);
            match order {
                StreamOrder::Contest(session, rival) => {
                    spawn(async move { this.contest(&session, rival).await });
                }
                StreamOrder::Move(session, answer) => {
                    spawn(async move { answer.send(this.hand_over(&session).await) });
                }
                StreamOrder::Adopt(lost, sessions, answer) => {
                    spawn(async move { drop(answer.send(this.adopt_all(lost, sessions).await)) });
                }
            }
        }
    }

    /// From this call on, the node accepts BOSH sessions and takes over streams from other nodes. The caller
    /// must run the returned future, which stops both when the node begins to shut down.
    pub fn keep_streams(self: Arc<Self>, mut drain: ShutdownWatch) -> impl Future<Output = ()> {
        *self.shutdown.lock() = Some(drain.clone());
        async move {
            drain.started().await;
            *self.shutdown.lock() = None;
            self.bosh.is_stopping.send_replace(true);
        }
    }

    pub(super) fn shutdown_watch(&self) -> Option<ShutdownWatch> {
        self.shutdown.lock().clone()
    }

    pub(super) fn shared(&self) -> Option<Arc<Self>> {
        self.this.get()?.upgrade()
    }

    pub(super) fn unauthenticated_limits(&self) -> Limits {
        Limits {
            stanza_bytes_max: self.config.unauthenticated_bytes_max.bytes(),
            elements_max: Limits::unauthenticated().elements_max,
            ..self.authenticated_limits()
        }
    }

    pub(super) fn authenticated_limits(&self) -> Limits {
        Limits {
            stanza_bytes_max: self.config.stanza_bytes_max.bytes(),
            depth_max: self.config.depth_max,
            attributes_max: self.config.attributes_max,
            ..Limits::client()
        }
    }
}
