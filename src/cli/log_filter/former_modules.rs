//! Names that modules had in the released version (commit 4ab93df), for log filters that were
//! written for that version.

/// Former module names, each paired with the log target under which the module's messages now
/// appear. A module that was split has several pairs.
///
/// A module needs no entry if its present name begins with its former name, because filters match
/// targets by prefix. A module also needs no entry if that rule holds once its folder is renamed
/// according to [`MOVED_FOLDERS`].
pub(super) const FORMER_MODULES: &[(&str, &str)] = &[
    ("jabiru::archive", "jabiru::features::archive::store"),
    ("jabiru::archive::aging", "jabiru::features::archive::store::retention"),
    ("jabiru::archive::late", "jabiru::features::archive::store::late_messages"),
    ("jabiru::archive::reading", "jabiru::features::archive::store::reader"),
    ("jabiru::archive::rooms", "jabiru::features::archive::store::rooms"),
    ("jabiru::archive::storing", "jabiru::features::archive::store::writer"),
    ("jabiru::auth::http", "jabiru::net::http_client"),
    ("jabiru::cluster::asks", "jabiru::cluster::node_request"),
    ("jabiru::cluster::doorman", "jabiru::cluster::admission_check"),
    ("jabiru::cluster::durable::backup", "jabiru::store::restore"),
    ("jabiru::cluster::durable::writer", "jabiru::store::commit_thread"),
    ("jabiru::cluster::joining", "jabiru::store::readiness"),
    ("jabiru::cluster::line", "jabiru::cluster::action_executor"),
    ("jabiru::cluster::registry", "jabiru::store::node_registry"),
    ("jabiru::cluster::tending", "jabiru::cluster::driver_tasks"),
    ("jabiru::cluster::transport", "jabiru::cluster::gossip_transport"),
    ("jabiru::door::c2s", "jabiru::c2s::connection"),
    ("jabiru::door::client", "jabiru::c2s::stream"),
    ("jabiru::door::component", "jabiru::component"),
    ("jabiru::door::component::entry", "jabiru::component::pending_component"),
    ("jabiru::door::component::life", "jabiru::component::stream"),
    ("jabiru::door::entry", "jabiru::c2s::negotiation_actions"),
    ("jabiru::door::entry", "jabiru::c2s::pending_client"),
    ("jabiru::door::entry", "jabiru::login"),
    ("jabiru::door::kept", "jabiru::net::connections::resumption_table"),
    ("jabiru::door::leaving", "jabiru::c2s::pending_client"),
    ("jabiru::door::registering", "jabiru::c2s::registration"),
    ("jabiru::door::registering", "jabiru::features::invitations::registration"),
    ("jabiru::door::resuming", "jabiru::c2s::resumption"),
    ("jabiru::door::s2s", "jabiru::s2s"),
    ("jabiru::door::s2s::ending", "jabiru::s2s::stream_end"),
    ("jabiru::door::s2s::heard", "jabiru::s2s::link_input"),
    ("jabiru::door::s2s::peer", "jabiru::s2s::connection"),
    ("jabiru::door::s2s::reverse", "jabiru::s2s::reverse_direction"),
    ("jabiru::door::securing", "jabiru::c2s::pending_client"),
    ("jabiru::door::strangers", "jabiru::net::connections::refused_connections"),
    ("jabiru::door::web", "jabiru::c2s::web"),
    ("jabiru::door::web::files", "jabiru::c2s::web::files"),
    ("jabiru::features::archive::replicated_log", "jabiru::store::log::driver"),
    ("jabiru::features::muc::service::handover", "jabiru::cluster::replicated::handover"),
    ("jabiru::features::muc::service::home_change", "jabiru::cluster::replicated::home_change"),
    ("jabiru::features::muc::service::replica_message", "jabiru::cluster::replicated::message"),
    ("jabiru::features::muc::service::replication", "jabiru::cluster::replicated::replication"),
    ("jabiru::im::subscribing", "jabiru::router::im::subscriptions"),
    ("jabiru::router::abroad", "jabiru::features::pep::remote_clients"),
    ("jabiru::router::account_end_delivery", "jabiru::router::account_removal::announcement"),
    ("jabiru::router::act", "jabiru::router::dispatch"),
    ("jabiru::router::act", "jabiru::session_manager::sessions"),
    ("jabiru::router::archiving", "jabiru::features::archive::routing"),
    ("jabiru::router::asking", "jabiru::router::dispatch"),
    ("jabiru::router::capabilities", "jabiru::features::pep::capabilities"),
    ("jabiru::router::components", "jabiru::component::registry"),
    ("jabiru::router::delegating", "jabiru::component::delegation"),
    ("jabiru::router::elsewhere", "jabiru::s2s::routing"),
    ("jabiru::router::in_name", "jabiru::component::privileged_iq"),
    ("jabiru::router::incoming", "jabiru::router::inbound_envelopes"),
    ("jabiru::router::last_activity", "jabiru::router::presence::last_activity"),
    ("jabiru::router::lost", "jabiru::router::presence::node_changes"),
    ("jabiru::router::muc::archiving", "jabiru::features::muc::service::archive"),
    ("jabiru::router::muc::copying", "jabiru::cluster::replicated::replication"),
    ("jabiru::router::muc::moving", "jabiru::cluster::replicated::handover"),
    ("jabiru::router::muc::moving", "jabiru::cluster::replicated::home_change"),
    ("jabiru::router::muc::service", "jabiru::features::muc::service::disco"),
    ("jabiru::router::muc::telling", "jabiru::features::muc::service::occupant_delivery"),
    ("jabiru::router::node_changes", "jabiru::router::presence::node_changes"),
    ("jabiru::router::node_requests", "jabiru::router::account_commands"),
    ("jabiru::router::notifying", "jabiru::features::pep::notifier"),
    ("jabiru::router::offline_copies", "jabiru::router::offline::copies"),
    ("jabiru::router::offline_fetch", "jabiru::router::offline::fetch"),
    ("jabiru::router::offline_storage", "jabiru::router::offline::storage"),
    ("jabiru::router::orders", "jabiru::router::account_commands"),
    ("jabiru::router::passing", "jabiru::component::delivery"),
    ("jabiru::router::removal", "jabiru::router::account_removal"),
    ("jabiru::router::requests", "jabiru::router::account_requests"),
    ("jabiru::router::storing", "jabiru::router::offline::storage"),
    ("jabiru::router::waking", "jabiru::features::push::notifier"),
    ("jabiru::router::waking::answers", "jabiru::features::push::answers"),
    ("jabiru::s2s_manager::certificate", "jabiru::net::peer_certificate"),
    ("jabiru::s2s::manager::happy_eyeballs", "jabiru::net::happy_eyeballs"),
    ("jabiru::s2s_manager::connect", "jabiru::net::happy_eyeballs"),
    ("jabiru::s2s_manager::keep", "jabiru::s2s::manager::link_task"),
    ("jabiru::s2s_manager::outgoing", "jabiru::s2s::manager::connector"),
    ("jabiru::s2s_manager::writer", "jabiru::s2s::manager::link_writer"),
    ("jabiru::server::admitted", "jabiru::server::admission"),
    ("jabiru::server::doors", "jabiru::server::listeners"),
    ("jabiru::server::ending", "jabiru::server::shutdown"),
    ("jabiru::server::life", "jabiru::server::data_directory"),
    ("jabiru::server::remembered", "jabiru::server::saved_state"),
    ("jabiru::server::tickets", "jabiru::server::ticket_keys"),
    ("jabiru::session_manager::auth::http_endpoint", "jabiru::net::http_client"),
    ("jabiru::session_manager::draining", "jabiru::session_manager::node_drain"),
    ("jabiru::session_manager::everywhere", "jabiru::session_manager::all_nodes"),
    ("jabiru::session_manager::handing", "jabiru::session_manager::offline_delivery"),
    ("jabiru::session_manager::known", "jabiru::session_manager::row_cache"),
    ("jabiru::session_manager::made_up", "jabiru::session_manager::cluster_secret"),
    ("jabiru::upload::questions", "jabiru::features::upload::node_requests"),
    ("jabiru::xep::commands", "jabiru::admin::ad_hoc_commands"),
    ("jabiru::xep::register", "jabiru::features::register"),
];

/// Folders that have moved as a whole: the former name and the present one. The modules inside have
/// kept their names, unless [`FORMER_MODULES`] lists them.
pub(super) const MOVED_FOLDERS: &[(&str, &str)] = &[
    ("jabiru::abuse", "jabiru::features::abuse"),
    ("jabiru::acme", "jabiru::admin::acme"),
    ("jabiru::auth", "jabiru::session_manager::auth"),
    ("jabiru::cluster::durable", "jabiru::store"),
    ("jabiru::features::archive::log", "jabiru::store::log"),
    ("jabiru::im", "jabiru::router::im"),
    ("jabiru::router::muc", "jabiru::features::muc::service"),
    ("jabiru::s2s_manager", "jabiru::s2s::manager"),
    ("jabiru::storage", "jabiru::store::engine"),
    ("jabiru::upload", "jabiru::features::upload"),
];

/// Present log targets that have taken over debug messages from a former module, but also have
/// unrelated messages. In `jabiru::component` and `jabiru::s2s`, the unrelated messages come from
/// submodules.
///
/// A filter directive for a former module is extended to these targets only if it enables debug
/// messages. Otherwise `FORMER_NAME=error` would limit the whole target to errors, and hide its
/// unrelated warnings.
pub(super) const MIXED_TARGETS: [&str; 4] =
    ["jabiru::component", "jabiru::login", "jabiru::s2s", "jabiru::session_manager::sessions"];
