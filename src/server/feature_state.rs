//! Creates the state of the registered features from the configuration, and applies a reloaded one.

use std::sync::Arc;

use hyper::http::Extensions;
use jabiru_features::abuse::{AbuseFilter, AbuseTables, LocalEntities};
use jabiru_features::feature::RemoteBlocks;
use jabiru_features::invitations::{Invites, RegistrationPolicy};
use jabiru_features::pubsub::service::Pubsub;
use jabiru_features::shared_groups::{self, SharedGroups};
use jabiru_features::upload::config::DomainBaseUrl;
use jabiru_net::connections::address_limiter::BlockedAddresses;
use jabiru_router::extension::{Modules, Preapprovals};
use jabiru_session_manager::accounts::AccountStore;
use jabiru_session_manager::contacts::ContactStore;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;

use crate::config::Config;
use crate::server::domain_names;
use crate::server::operator_settings::{admins, registration_rules, web_base_url};

/// The state of the features, and the hooks by which lower layers use it.
pub(super) struct FeatureState {
    /// For [`Modules::shared`].
    pub(super) shared: Extensions,
    pub(super) contacts: Arc<ContactStore>,
    pub(super) preapprovals: Arc<dyn Preapprovals>,
    pub(super) blocked_addresses: Arc<dyn BlockedAddresses>,
    pub(super) remote_blocks: Arc<dyn RemoteBlocks>,
}

impl FeatureState {
    pub(super) fn new(
        config: &Config,
        durable: &Arc<DurableTables>,
        accounts: &Arc<AccountStore>,
        sessions: &Arc<SessionRegistry>,
    ) -> Self {
        let groups = shared_groups::config::definitions(&config.group);
        let groups = SharedGroups::new(Arc::clone(durable), Arc::clone(accounts), groups);
        let groups = Arc::new(groups.with_directory(config.directory_groups.clone()));
        let contacts = ContactStore::new(Arc::clone(durable), Arc::<SharedGroups>::clone(&groups));
        let contacts = Arc::new(contacts);
        let policy = invitation_policy(config);
        let invites = Arc::new(Invites::new(policy, Arc::clone(durable), Arc::clone(accounts)));
        let abuse = new_abuse(config, (durable, &contacts, sessions));
        let mut shared = Extensions::new();
        shared.insert(groups);
        let federates = config.s2s_manager.enabled;
        shared.insert(Pubsub::new(config.pubsub.clone(), admins(config).collect(), federates));
        shared.insert(Arc::clone(&invites));
        shared.insert(Arc::clone(&abuse));
        Self {
            shared,
            contacts,
            preapprovals: invites,
            blocked_addresses: Arc::<AbuseFilter>::clone(&abuse),
            remote_blocks: abuse,
        }
    }
}

/// Whether [`reload`] applies this key of the configuration.
pub(super) fn is_reloadable(key: &str) -> bool {
    key == "group" || key.starts_with("abuse.")
}

/// Applies the keys of `new` that need no restart, and copies them into `configured`.
pub(super) fn reload(modules: &Modules, configured: &mut Config, new: &Config) {
    SharedGroups::of(modules).configure(shared_groups::config::definitions(&new.group));
    configured.group.clone_from(&new.group);
    AbuseFilter::of(modules).set_config(new.abuse.clone());
    configured.abuse.clone_from(&new.abuse);
}

/// Creates the filter that applies the rules in `[abuse]`.
fn new_abuse(
    config: &Config,
    (durable, contacts, sessions): (&Arc<DurableTables>, &Arc<ContactStore>, &Arc<SessionRegistry>),
) -> Arc<AbuseFilter> {
    let components = config.component.all_domains();
    let local_entities = LocalEntities {
        domains: domain_names(&config.domains()),
        conferences: domain_names(&config.muc_domains()),
        components: components.map(|(domain, _)| domain.as_str().into()).collect(),
        admins: admins(config).collect(),
        proxies: config.c2s.proxy_protocol.trusted.clone(),
    };
    let tables = AbuseTables {
        durable: Arc::clone(durable),
        contacts: Arc::clone(contacts),
        sessions: Arc::clone(sessions),
    };
    AbuseFilter::new(config.abuse.clone(), local_entities, tables)
}

/// The policy for registration and invitations, with the URLs of the invitation pages.
fn invitation_policy(config: &Config) -> RegistrationPolicy {
    let base_url =
        config.invitations.url.clone().map(DomainBaseUrl::Fixed).or_else(|| web_base_url(config));
    let domains = || config.domains().into_iter().map(|domain| domain.as_str().to_owned());
    let page = |domain: String| {
        let url = base_url.as_ref()?.url(&domain);
        Some((domain, url))
    };
    RegistrationPolicy {
        config: config.invitations.clone(),
        is_open: config.register.enabled,
        needs_approval: config.register.approval,
        rules: registration_rules(config),
        administrators: admins(config).collect(),
        pages: domains().filter_map(page).collect(),
        domains: domains().collect(),
    }
}
