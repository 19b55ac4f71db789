//! Starts and runs the server. This file creates all modules in dependency order and connects them.
//! It is the only file that knows about all modules.

pub mod acme_certificates;
mod admission;
pub mod cluster_events;
mod components;
pub mod data_directory;
mod database_wait;
mod domains;
mod durable_settings;
pub mod errors;
mod feature_state;
mod federation;
mod listeners;
pub mod operator_settings;
pub mod reload;
mod saved_state;
mod secret_changes;
mod service_manager;
mod shutdown;
pub mod startup_checks;
mod ticket_keys;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_accounts::accounts::AccountStore;
use jabiru_accounts::accounts::external_accounts::ExternalAccounts;
use jabiru_accounts::auth::{Abilities, AuthServices};
use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_accounts::last_activity::LastSeen;
use jabiru_accounts::sha1_accounts::Sha1Accounts;
use jabiru_admin::acme::Acme;
use jabiru_admin::activity::{self, ActivityHistory};
use jabiru_admin::certificates::CertificateWatch;
use jabiru_admin::http::{self, ProcessHealth};
use jabiru_admin::lifecycle::ProcessStop;
use jabiru_admin::machine::MachineMonitor;
use jabiru_admin::reload::ReloadQueue;
use jabiru_admin::servers::watch_blocked;
use jabiru_admin::{Admin, gone_nodes, report, socket};
use jabiru_c2s::client_certificates::ClientAuthorities;
use jabiru_c2s::domain_settings::ClientDomains;
use jabiru_c2s::listener::{C2sListener, C2sModules};
use jabiru_c2s::negotiation::domain_settings::DomainLookup;
use jabiru_c2s::negotiation::{ClientStreamSettings, ExternalAccountDomain};
use jabiru_cluster::admission::is_database_used;
use jabiru_cluster::driver::{self, ClusterThread};
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::history::ClusterHistoryEvent;
use jabiru_cluster::node::ClusterNode;
use jabiru_component::delivery::ComponentService;
use jabiru_features as features;
use jabiru_features::departed_guests::forget_departed_guests;
use jabiru_features::guests::Guests;
use jabiru_features::webhooks::Webhooks;
use jabiru_features::webhooks::receiver::Receiver;
use jabiru_host::fs;
use jabiru_host::process::{Signal, SignalKind, signal};
use jabiru_net::connections::address_limiter::AddressLimiter;
use jabiru_net::tls::Certificates;
use jabiru_rooms::service::MucService;
use jabiru_router::Router;
use jabiru_router::extension::{self, AccountEndListener, Extension, RouterHandle};
use jabiru_router::im;
use jabiru_router::late_changes::push_late_changes;
use jabiru_router::local_router::LocalRouter;
use jabiru_s2s::routing::RemoteServers;
use jabiru_session_manager::account_uses::AccountUses;
use jabiru_session_manager::congestion::Congestion;
use jabiru_session_manager::node_drain::NodeDrain;
use jabiru_session_manager::offline::OfflineStore;
use jabiru_session_manager::recovery::recovery_channel;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;
use jabiru_store::database::{self, OpeningDatabase};
use jabiru_store::engine::embedded::EmbeddedStore;
use jabiru_store::node_registry::NodeRegistry;
use jabiru_store::readiness::serve_when_ready;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::drain::{self, ShutdownTrigger};
use jabiru_util::metrics::Metric;
use jabiru_util::supervision::{self, spawn_critical};
use jabiru_xmpp::jid::Domain;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::RwLock;
use tokio::net::TcpListener;
use tracing::info;

use crate::config::{Config, ConfigOrigin};
use crate::server::admission::{AdmittedStartup, StartupContext};
use crate::server::data_directory::{create_data_directory, next_node_id, open_uploads};
use crate::server::domains::{DomainLayout, ServedDomains};
use crate::server::errors::ServerStartError;
use crate::server::feature_state::FeatureState;
use crate::server::federation::Federation;
use crate::server::operator_settings::operator_extensions;
use crate::server::reload::SetLogLevel;
use crate::server::secret_changes::KnownSecrets;
use crate::server::startup_checks::{
    client_endpoint, node_name, read_component_secrets, read_keyring,
};

/// How often the TLS certificate files and the cookie file are checked for changes. The cookie file
/// holds the secrets that all nodes of the cluster share.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(2);

/// The file with the database of the durable tables, in the data directory.
const STORE_FILE: &str = "store.redb";

/// A running server, with the modules that are needed to reload its configuration and to stop it.
struct RunningServer {
    config: Config,
    /// The configured settings that are in effect. Unlike `config`, this field lacks the seed
    /// addresses that the node adds at startup.
    ///
    /// A reload compares the new configuration with this field, and copies into the field only the
    /// settings that it can apply. So a change that needs a restart is reported at every reload.
    configured: Config,
    secrets: KnownSecrets,
    origin: ConfigOrigin,
    domains: ServedDomains,
    set_log_level: SetLogLevel,
    cluster: Arc<Cluster>,
    cluster_thread: ClusterThread,
    sessions: Arc<SessionRegistry>,
    certificates: Arc<Certificates>,
    admin: Arc<Admin>,
    trigger: ShutdownTrigger,
}

/// Runs the server until a signal or the operator stops it. When a reload is requested, the
/// configuration is read again from `origin`.
///
/// # Errors
/// [`ServerStartError`]: why the server could not start, or had to stop.
pub async fn serve(
    mut config: Config,
    metrics: PrometheusHandle,
    (origin, set_log_level): (ConfigOrigin, SetLogLevel),
) -> Result<(), ServerStartError> {
    let started = Instant::now();
    // without a handler this signal would end the process
    let hang_up = signal(SignalKind::hangup()).map_err(ServerStartError::Signal)?;
    let configured = config.clone();
    let known_secrets = KnownSecrets::read(&config);
    let features = features::all(&config.xep, &config.node_archive());
    // the metrics are exported while the node waits to be admitted to the cluster
    features.iter().flat_map(|feature| feature.about().metrics).for_each(Metric::describe);
    jabiru_store::metrics::ROWS_SEARCHED.describe();
    database::metrics::ALL.iter().for_each(Metric::describe);
    let keyring = read_keyring(&config)?;
    let secrets = read_component_secrets(&config)?;
    let receivers = Receiver::read_all(&config.webhooks).map_err(ServerStartError::Webhook)?;
    let webhooks = Webhooks::new(receivers);
    let certificates = Arc::new(acme_certificates::read_certificates(&config)?);
    let services = AuthServices::new(&config.auth, &config.domains())?;
    services.keep_keys_current();
    if services.take_tokens() {
        config.c2s.make_room_for_tokens();
    }
    let data_dir = config.server.data_dir.clone();
    create_data_directory(&data_dir)?;
    let store = EmbeddedStore::open(&data_dir.join(STORE_FILE))?;
    let me = ClusterNode { id: next_node_id(&data_dir)?, name: node_name(&config)? };
    info!(node = %me.name, id = %me.id, version = env!("CARGO_PKG_VERSION"), "starting");

    // bind all ports first: if one is taken, the node must not start and join the cluster
    let (trigger, drain) = drain::shutdown_channel();
    let listeners = listeners::bind(&config)?;
    let control = socket::bind(&config.admin.socket)
        .map_err(|source| bind_error(config.admin.socket.display(), source))?;
    let api = operator_settings::bind_api(&config)?;
    let challenge_ports = acme_certificates::bind_challenge_ports(&config)?;
    let machine = Arc::new(MachineMonitor::new(data_dir.clone()));
    let health = Arc::new(ProcessHealth::new(Arc::clone(&machine), config.admin.page));
    spawn_critical("metrics", http::run_metrics_upkeep(metrics.clone()));
    for address in &config.admin.http_listen {
        let listener =
            TcpListener::bind(address).await.map_err(|source| bind_error(address, source))?;
        spawn_critical("HTTP", http::serve(Arc::clone(&health), metrics.clone(), listener));
    }

    config.cluster.seeds.extend(saved_state::load_node_addresses(&data_dir));
    let protocol = config.cluster.protocol();
    let startup =
        StartupContext { me: &me, keyring: &keyring, protocol, store: &store, health: &health };
    let Some(AdmittedStartup { listeners, surveyor }) =
        startup.wait_for_admission(&mut config, &control, listeners).await?
    else {
        return Ok(());
    };
    let settings =
        durable_settings::durable_settings(&config).map_err(jabiru_store::DurableError::from)?;
    // this may take long, so it is done before the node is a member
    jabiru_store::index::build_index(&store, &settings.tables);
    let opening =
        config.database.is_on().then(|| OpeningDatabase::new(&config.database)).transpose()?;
    let mut database = None;
    if let Some(opening) = &opening {
        let ask_seeds = || is_database_used(&me, &keyring, protocol, &config.cluster.seeds);
        let opened = database_wait::answering(&control, opening, opening.open(&store, ask_seeds));
        let Some(opened) = opened.await else { return Ok(()) };
        database = Some(opened?);
    }
    let (cluster, events, cluster_thread) = driver::start(config.cluster.clone(), &keyring, me)?;
    cluster.set_configured_seeds(configured.cluster.seeds.clone());
    cluster.history.prepend(saved_state::load_events(&data_dir));
    cluster
        .history
        .note(ClusterHistoryEvent::Started { version: env!("CARGO_PKG_VERSION").into() });
    let durable = DurableTables::with_database(
        Arc::clone(&cluster),
        store.erased_regularly(),
        settings,
        database,
    )?;
    if let Some(opening) = &opening {
        let loaded = database_wait::answering(&control, opening, durable.start_database());
        let Some(loaded) = loaded.await else { return Ok(()) };
        loaded?;
    }
    let registry = NodeRegistry::new(Arc::clone(&durable));
    let accounts = AccountStore::new(Arc::clone(&durable), config.sasl.iterations)
        .with_sha512_keys(config.sasl.has_sha512_keys())
        .with_removed_names_kept(config.register.removed_names_kept.get())
        .with_services(ExternalAccounts::new(services));
    let accounts = Arc::new(accounts);
    let cluster_secret = Arc::new(ClusterSecret::new(Arc::clone(&durable), Arc::clone(&keyring)));
    let sha1_accounts = Arc::new(Sha1Accounts::new(Arc::clone(&durable), Arc::clone(&accounts)));
    let uploads = open_uploads(&config, (&cluster, &durable), &cluster_secret)?;
    let (mut domains, layout) = (ServedDomains::default(), DomainLayout::new(&configured));
    domains.publish_settings(&layout);
    feature_state::publish_settings(&layout, &mut domains);
    domains.publish_domains(&layout);
    let sessions = Arc::new(SessionRegistry::new(
        Arc::clone(&cluster),
        Arc::clone(&accounts),
        Congestion::new(Arc::clone(&cluster), domains.own.clone()),
        config.session_manager.clone(),
    ));
    let (recovery, abandoned) = recovery_channel();
    let FeatureState { mut shared, contacts, preapprovals, blocked_addresses, remote_blocks } =
        FeatureState::new((&config, &domains), &durable, &accounts, &sessions);
    let tables = (&cluster, &durable, &contacts);
    let offline = OfflineStore::new(tables, &config.session_manager, recovery);
    shared.insert(Arc::clone(&cluster_secret));
    shared.insert(webhooks);
    let component_domains = config.component.all_domains().map(|(domain, _)| domain.clone());
    shared.insert(Guests::new(config.guests.clone(), component_domains.collect()));
    let modules = Arc::new(extension::Modules {
        unanswered: Default::default(),
        domains: domains.accounts.clone(),
        muc_domains: domains.rooms.clone(),
        reserved_domains: domains.reserved.clone(),
        administrators: domains.administrators.clone(),
        uploading_domains: config.component.uploading_domains(),
        component_reach: config.component.reach(),
        data_dir: data_dir.clone(),
        roster_items_max: config.im.roster_items_max,
        cluster: Arc::clone(&cluster),
        durable: Arc::clone(&durable),
        accounts: Arc::clone(&accounts),
        sessions: Arc::clone(&sessions),
        contacts,
        offline,
        last_activity: Arc::new(LastSeen::new(Arc::clone(&durable))),
        uses: AccountUses::new(Arc::clone(&durable)),
        preapprovals,
        shared,
    });
    let uses = Arc::clone(&modules.uses).run(Arc::clone(&accounts), Arc::clone(&sessions));
    spawn_critical("uses of accounts", uses);
    let extensions: Vec<Box<dyn Extension>> = im::all(&config.im)
        .into_iter()
        .chain(features)
        .chain(operator_extensions(&config, &uploads.disk_space))
        .collect();
    let local_router = LocalRouter::new(extensions, Arc::clone(&modules));
    let components = components::new_registry(&config, &cluster, &cluster_secret);
    let blocks = Arc::clone(&remote_blocks);
    let federation =
        Federation::new(&config, &keyring, &certificates, &modules, &components, blocks)?;
    let (s2s_links, incoming_s2s) =
        (Arc::clone(&federation.links), Arc::clone(&federation.incoming_streams));
    let router = Router::new(Arc::clone(&modules), local_router, config.im.clone());
    let rooms = MucService::new(&router, Arc::clone(&cluster_secret));
    let component_service = ComponentService::new(&router, Arc::clone(&components));
    let remote_servers = RemoteServers::new(&router, Arc::clone(&s2s_links), remote_blocks);
    router.attach_services(vec![
        Arc::<MucService>::clone(&rooms),
        Arc::<ComponentService>::clone(&component_service),
        jabiru_pubsub::service::Pubsub::attach(&router),
        Arc::<RemoteServers>::clone(&remote_servers),
    ]);
    let mut listeners_for_ends: Vec<Arc<dyn AccountEndListener>> = vec![
        Arc::new(im::account_end::ContactsListener(config.im.clone())),
        Arc::<MucService>::clone(&rooms),
        Arc::<features::upload::Uploads>::clone(&uploads),
    ];
    let registered = features::REGISTERED.iter();
    listeners_for_ends.extend(registered.filter_map(|one| (one.account_end_listener)(&modules)));
    router.removal.attach_listeners(listeners_for_ends);
    let component = components::new_handler(&config, secrets, &component_service, &certificates)?;
    let s2s = federation.start(&config, &certificates, (&router, remote_servers))?;
    let draining =
        NodeDrain::new(Arc::clone(&cluster), Arc::clone(&sessions), client_endpoint(&config));
    let acme = Acme::new(
        &config.acme,
        &acme_certificates::acme_domains(&config),
        &data_dir,
        Arc::clone(&certificates),
        (Arc::clone(&durable), Arc::clone(&keyring)),
    );
    let admin = Arc::new(Admin {
        acme: Arc::clone(&acme),
        cluster: Arc::clone(&cluster),
        sessions: Arc::clone(&sessions),
        session_listings: Default::default(),
        durable: Arc::clone(&durable),
        modules,
        router: Arc::clone(&router),
        registry: Arc::clone(&registry),
        keyring: Arc::clone(&keyring),
        protocol,
        settings_hashes: RwLock::new(config.shared_hashes()),
        leave_lock: tokio::sync::Mutex::default(),
        roster_limits: config.im.clone(),
        uploads: Arc::clone(&uploads),
        started,
        s2s_links,
        incoming_s2s,
        draining: Arc::clone(&draining),
        components: Arc::clone(&components),
        component_service,
        rooms,
        certificates: Arc::new(CertificateWatch::new(
            Arc::clone(&certificates),
            acme_certificates::certificate_domains(&config),
        )),
        activity: ActivityHistory::default(),
        machine,
        process_stop: ProcessStop::default(),
        reload_queue: ReloadQueue::default(),
    });
    domains.publish_to_services(&layout, &admin);
    drop(layout);
    admin.serve_nodes();
    let c2s = Arc::new(C2sListener::new(
        config.c2s.clone(),
        client_stream_settings(&config, &cluster_secret, &admin.modules, &domains),
        C2sModules {
            client_authorities: ClientAuthorities::read(
                &config.c2s.client_certificate_authorities,
            )?,
            accounts,
            cluster_secret: Arc::clone(&cluster_secret),
            sha1_accounts: Arc::clone(&sha1_accounts),
            sessions: Arc::clone(&sessions),
            router: Arc::clone(&router),
            cluster: Arc::clone(&cluster),
            draining: Arc::clone(&draining),
            addresses: AddressLimiter::new(
                &config.c2s.per_address,
                (config.register.per_address_max, config.register.per_address_interval.get()),
            )
            .with_blocks(blocked_addresses),
            certificates: Arc::clone(&certificates),
            uploads: Arc::clone(&uploads),
        },
    )?);

    c2s.serve_other_nodes();
    ticket_keys::serve(&cluster, &certificates);

    router.removal.finish_removals();
    spawn_critical("removals of accounts", Arc::clone(&router.removal).complete_removals());
    spawn_critical("departed guests", forget_departed_guests(Arc::clone(&router)));
    spawn_critical("late changes", push_late_changes(Arc::clone(&router)));
    spawn_critical("recovery", Arc::clone(&router).recover_abandoned(abandoned));
    spawn_critical(
        "sessions of removed accounts",
        Arc::clone(&router.removal).close_sessions_of_removed_accounts(),
    );
    router.hooks.start_extensions();
    let handle: Arc<dyn RouterHandle> = Arc::<Router>::clone(&router);
    features::REGISTERED.iter().for_each(|feature| (feature.start)(&handle));
    spawn_critical("accounts of directories", Arc::clone(&router).watch_directories());
    let modules = cluster_events::ClusterEventModules {
        router,
        sessions: Arc::clone(&sessions),
        durable: Arc::clone(&durable),
    };
    let mesh =
        spawn_critical("traffic of other nodes", cluster_events::dispatch_events(modules, events));
    spawn_critical("durable tables", Arc::clone(&durable).keep_in_sync());
    spawn_critical("table of nodes", registry.run());
    spawn_critical(
        "keys of TLS tickets",
        ticket_keys::fetch_keys(Arc::clone(&certificates), Arc::clone(&cluster)),
    );
    spawn_critical("cluster secret", cluster_secret.create_if_missing());
    spawn_critical("accounts with old keys", sha1_accounts.run_cleanup());
    spawn_critical("scrub of rows", Arc::clone(&durable).scrub_rows());
    spawn_critical("copies of files", Arc::clone(&uploads).keep_copies());
    spawn_critical("scrub of files", Arc::clone(&uploads).scrub_files());
    spawn_critical("bucket", Arc::clone(&uploads).watch_bucket());
    spawn_critical("uploads", uploads.remove_expired_files());
    spawn_critical(
        "addresses of nodes",
        saved_state::save_node_addresses(Arc::clone(&cluster), data_dir.clone()),
    );
    spawn_critical("history", saved_state::save_events(Arc::clone(&cluster), data_dir));
    spawn_critical("clocks", report::watch_clocks(Arc::clone(&admin)));
    spawn_critical("nodes that are gone", gone_nodes::watch(Arc::clone(&admin)));
    spawn_critical("activity", activity::take_samples(Arc::clone(&admin), metrics));
    spawn_critical("blocked servers", watch_blocked(Arc::clone(&admin)));
    spawn_critical("certificates", Arc::clone(&admin.certificates).watch());
    acme_certificates::start(&acme, challenge_ports, &certificates);
    spawn_critical("control socket", socket::serve(Arc::clone(&admin), control));
    health.set_started(Arc::clone(&admin));
    operator_settings::serve_api(api, &admin, &config, &certificates)?;
    listeners::serve_clients(listeners.clients, &c2s, &draining, &drain, &cluster);
    listeners::serve_connections(listeners.servers, ("servers", &s2s), &drain, &cluster);
    listeners::serve_connections(
        listeners.components,
        ("components", &component),
        &drain,
        &cluster,
    );
    drop(drain);
    let own_address = cluster.address().to_string();
    let has_seeds = config.cluster.seeds.iter().any(|seed| *seed != own_address);
    let adoptions = Arc::clone(&admin.router.adoption).wait_for_other_nodes();
    let joining = serve_when_ready(Arc::clone(&cluster), durable, has_seeds, surveyor, adoptions);
    spawn_critical("joining", joining);
    spawn_critical("service manager", service_manager::report_start(Arc::clone(&cluster)));
    info!(address = %cluster.address(), milliseconds = started.elapsed().as_millis(), "serving");
    let server = RunningServer {
        secrets: known_secrets,
        config,
        configured,
        origin,
        domains,
        set_log_level,
        cluster,
        cluster_thread,
        sessions,
        certificates,
        admin,
        trigger,
    };
    server.run(mesh, hang_up).await
}

impl RunningServer {
    /// Runs until the server has to stop, and then shuts it down. While running, it reloads the
    /// configuration on request. It also reloads the certificates and the cluster's shared secrets
    /// (cookies) when their files change.
    ///
    /// `mesh` is the task that handles the events from the connections to other nodes. If that task
    /// ends, the process has to exit. `hang_up` receives SIGHUP, which requests a reload.
    async fn run(
        mut self,
        mut mesh: tokio::task::JoinHandle<Option<cluster_events::ProcessExitReason>>,
        mut hang_up: Signal,
    ) -> Result<(), ServerStartError> {
        let mut terminate = signal(SignalKind::terminate()).map_err(ServerStartError::Signal)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(ServerStartError::Signal)?;
        let mut last_cookie_error = String::new();
        let end = loop {
            tokio::select! {
                _ = hang_up.recv() => {
                    self.reload().await;
                    self.reload_cookies(&mut last_cookie_error);
                }
                Some(response_sender) = self.admin.reload_queue.next_request() => {
                    let response = self.reload().await;
                    self.reload_cookies(&mut last_cookie_error);
                    // the command that requested the reload may have been interrupted
                    let _ = response_sender.send(response);
                }
                () = aligned_sleep(CERTIFICATE_INTERVAL) => {
                    if self.certificates.are_stale() {
                        self.reload_certificates();
                    }
                    self.reload_cookies(&mut last_cookie_error);
                }
                _ = terminate.recv() => break None,
                _ = interrupt.recv() => break None,
                () = self.admin.process_stop.requested() => break None,
                end = &mut mesh => {
                    let end = end.ok().flatten();
                    break Some(end.unwrap_or(cluster_events::ProcessExitReason::TaskFailed("traffic of other nodes")));
                }
                task = supervision::wait_for_failed_task() => break Some(cluster_events::ProcessExitReason::TaskFailed(task)),
            }
        };
        let socket = self.config.admin.socket.clone();
        let admin = Arc::clone(&self.admin);
        // a node that is still in the cluster can finish its pending work
        let is_well = matches!(end, None | Some(cluster_events::ProcessExitReason::TaskFailed(_)));
        let message = shutdown::stop(self, is_well).await;
        // a socket file without a server would mislead operators, and the next start creates a new
        // one
        let _ = fs::remove_file(socket);
        admin.process_stop.report(message).await;
        end.map_or(Ok(()), |end| Err(end.into()))
    }
}

fn domain_names(domains: &[Domain]) -> BTreeSet<Box<str>> {
    domains.iter().map(|domain| domain.as_str().into()).collect()
}

fn bind_error(address: impl ToString, source: std::io::Error) -> ServerStartError {
    ServerStartError::Bind { address: address.to_string(), source }
}

fn client_stream_settings(
    config: &Config,
    cluster_secret: &ClusterSecret,
    modules: &Arc<extension::Modules>,
    domains: &ServedDomains,
) -> ClientStreamSettings {
    let (open, features) = (domains.open.clone(), domains.stream_features.clone());
    let source = ClientDomains { open, features, modules: Arc::clone(modules) };
    let accounts = &modules.accounts;
    let first_domain = config.domains().into_iter().take(1).collect();
    let external_domains = accounts.auth_services().domains().filter_map(|(domain, directory)| {
        let Abilities { registers: can_register, takes_tokens: accepts_tokens } =
            directory.abilities();
        Some(ExternalAccountDomain {
            domain: Domain::parse(domain).ok()?,
            can_register,
            accepts_tokens,
        })
    });
    ClientStreamSettings {
        require_tls: config.c2s.require_tls,
        mechanisms: config.sasl.mechanisms.clone(),
        has_sha512_keys: config.sasl.has_sha512_keys(),
        attempts_max: config.c2s.authentication_attempts_max,
        iterations: config.sasl.iterations,
        lookup: DomainLookup::Pending(Arc::new(source)),
        external_domains: external_domains.collect(),
        has_tokens: !config.c2s.token_time_max.get().is_zero(),
        ..ClientStreamSettings::new(first_domain, *cluster_secret.secret())
    }
}
