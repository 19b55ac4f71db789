//! What a feature gets from a node that starts, and what it adds to that node.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;

use axum::http::Extensions;
use jabiru_accounts::accounts::AccountStore;
use jabiru_cluster::handle::Cluster;
use jabiru_net::network::Network;
use jabiru_router::domain_service::DomainService;
use jabiru_router::domains::Administrators;
use jabiru_router::extension::AccountEndListener;
use jabiru_session_manager::per_domain::DomainSet;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;
use jabiru_xmpp::jid::Domain;

/// Why a feature cannot start, in words for the operator.
pub type SetupError = Box<dyn std::error::Error + Send + Sync>;

/// The configuration of a node as features see it: their own sections, and some settings of the
/// layers above them.
pub trait Configuration {
    /// The sections that features read. Each has a type of its own.
    fn sections(&self) -> Vec<&dyn Any>;

    /// The same sections.
    fn sections_mut(&mut self) -> Vec<&mut dyn Any>;

    /// Calls `visit` for each domain that has a section, with the configuration as it holds there.
    fn for_each_domain(&self, visit: &mut dyn FnMut(&str, &dyn Configuration));

    /// `[server] data_dir`.
    fn data_dir(&self) -> &Path;

    /// Whether any domain talks to other servers.
    fn federates(&self) -> bool;

    /// The domains of all components.
    fn component_domains(&self) -> Vec<Domain>;

    /// `[c2s.proxy_protocol] trusted`.
    fn trusted_proxies(&self) -> &[Network];

    /// `[c2s.per_account] files_bytes_max`.
    fn account_files_bytes_max(&self) -> u64;
}

const IS_LISTED: &str = "config/features.rs lists the section of each feature";

impl dyn Configuration + '_ {
    /// The section of the type `T`. Panics if there is none.
    pub fn section<T: Any>(&self) -> &T {
        self.sections().into_iter().find_map(|section| section.downcast_ref()).expect(IS_LISTED)
    }

    /// Replaces the section of the type `T`. Panics if there is none.
    pub fn set_section<T: Any>(&mut self, new: T) {
        *self.section_mut() = new;
    }

    /// The section of the type `T`. Panics if there is none.
    pub fn section_mut<T: Any>(&mut self) -> &mut T {
        let mut sections = self.sections_mut().into_iter();
        sections.find_map(|section| section.downcast_mut()).expect(IS_LISTED)
    }
}

/// The parts of a node that exist before its router.
pub struct Setup<'a> {
    /// The configuration with which the node starts.
    pub config: &'a dyn Configuration,
    /// The cluster.
    pub cluster: &'a Arc<Cluster>,
    /// The durable tables.
    pub durable: &'a Arc<DurableTables>,
    /// Accounts and their credentials.
    pub accounts: &'a Arc<AccountStore>,
    /// The sessions of clients.
    pub sessions: &'a Arc<SessionRegistry>,
    /// The domains of accounts.
    pub domains: &'a DomainSet,
    /// The domains of chat rooms.
    pub muc_domains: &'a DomainSet,
    /// The accounts that administer the server or its domains.
    pub administrators: &'a Administrators,
    /// Becomes `Modules::shared`. It has the cluster's secret, the settings that differ by domain,
    /// and what earlier features have added.
    pub shared: Extensions,
}

/// What the features add to the router, in the order of their registration.
#[derive(Default)]
pub struct Attachments {
    /// Services that get a stanza before components do.
    pub services: Vec<Arc<dyn DomainService>>,
    /// Services that leave their name to a component which has it.
    pub yielding_services: Vec<Arc<dyn DomainService>>,
    /// Listeners for the end of accounts.
    pub account_end_listeners: Vec<Arc<dyn AccountEndListener>>,
    /// State that needs the router, and so cannot be in `Modules::shared`.
    pub parts: Extensions,
}

/// The value of the type `T` that an earlier step of the start has put into `parts`.
///
/// # Panics
/// If there is none: a feature is not registered, or after one that needs it.
#[track_caller]
pub fn provided<T: Clone + Send + Sync + 'static>(parts: &Extensions) -> T {
    parts.get().cloned().expect("an earlier step of the start provides it")
}
