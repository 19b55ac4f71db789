//! Creates the state of the registered features from the configuration, and applies a reloaded one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::http::Extensions;
use jabiru_accounts::accounts::AccountStore;
use jabiru_accounts::contacts::ContactStore;
use jabiru_features::abuse::rules::StrangerRules;
use jabiru_features::abuse::{AbuseFilter, AbuseTables, LocalEntities};
use jabiru_features::feature::RemoteBlocks;
use jabiru_features::invitations::Invites;
use jabiru_features::invitations::policy::RegistrationPolicy;
use jabiru_features::password_reset::ResetPages;
use jabiru_features::shared_groups::{self, SharedGroups};
use jabiru_features::upload::config::DomainBaseUrl;
use jabiru_features::webhooks::Webhooks;
use jabiru_features::webhooks::receiver::Receiver;
use jabiru_net::connections::address_limiter::BlockedAddresses;
use jabiru_pubsub::service::Pubsub;
use jabiru_router::domains::Administrators;
use jabiru_router::extension::{Modules, Preapprovals};
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;
use tracing::warn;

use crate::config::Config;
use crate::server::domains::{DomainLayout, ServedDomains};
use crate::server::operator_settings::web_base_url;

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
        (config, domains): (&Config, &ServedDomains),
        durable: &Arc<DurableTables>,
        accounts: &Arc<AccountStore>,
        sessions: &Arc<SessionRegistry>,
    ) -> Self {
        let groups = shared_groups::config::definitions(&config.group);
        let groups = SharedGroups::new(Arc::clone(durable), Arc::clone(accounts), groups);
        let groups = Arc::new(groups.with_directory(config.directory_groups.clone()));
        let contacts = ContactStore::new(Arc::clone(durable), Arc::<SharedGroups>::clone(&groups));
        let contacts = Arc::new(contacts);
        let policies = (domains.accounts.clone(), domains.table());
        let invites = Arc::new(Invites::new(policies, Arc::clone(durable), Arc::clone(accounts)));
        let abuse = new_abuse((config, domains), (durable, &contacts, sessions));
        let mut shared = domains.settings.clone();
        shared.insert(groups);
        shared.insert(Pubsub::new(config.pubsub.domains.clone(), config.has_federation()));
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
    key == "group" || key == "webhooks" || key.starts_with("abuse.")
}

/// Applies the keys of `new` that need no restart, and copies them into `configured`.
pub(super) fn reload(modules: &Modules, configured: &mut Config, new: &Config) {
    SharedGroups::of(modules).configure(shared_groups::config::definitions(&new.group));
    configured.group.clone_from(&new.group);
    configured.abuse.clone_from(&new.abuse);
    match Receiver::read_all(&new.webhooks) {
        Ok(receivers) => {
            Webhooks::of(modules).configure(receivers);
            configured.webhooks.clone_from(&new.webhooks);
        }
        // a file has changed since the reload has checked it
        Err(error) => warn!(%error, "the webhooks stay as they are"),
    }
}

/// Publishes the settings of the features that differ by domain.
pub(super) fn publish_settings(layout: &DomainLayout<'_>, domains: &mut ServedDomains) {
    layout.publish(&mut domains.settings, |config| StrangerRules::new(&config.abuse));
    layout.publish(&mut domains.settings, |config| ResetPages(pages_base_url(config)));
    // the names of administrators are reserved: otherwise anyone could register one and become
    // administrator
    let mut names: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let Administrators { by_domain, .. } = &domains.administrators;
    for admin in BTreeSet::from_iter(by_domain.values().flatten()) {
        let domain = if by_domain.general().contains(admin) { "" } else { admin.domain() };
        names.entry(domain).or_default().extend(admin.local().map(str::to_owned));
    }
    let policy = |domain: &str, config: &Config| {
        let reserved = ["", domain].into_iter().filter_map(|domain| names.get(domain));
        registration_policy(config, reserved.flatten())
    };
    layout.publish_for(&mut domains.settings, names.keys().copied(), policy);
}

/// Tells the features that a reload has published the settings and the domains.
pub(super) fn settings_changed(modules: &Modules) {
    AbuseFilter::of(modules).apply_settings();
}

/// Creates the filter that applies the rules in `[abuse]`.
fn new_abuse(
    (config, domains): (&Config, &ServedDomains),
    (durable, contacts, sessions): (&Arc<DurableTables>, &Arc<ContactStore>, &Arc<SessionRegistry>),
) -> Arc<AbuseFilter> {
    let components = config.component.all_domains();
    let local_entities = LocalEntities {
        domains: domains.accounts.clone(),
        conferences: domains.rooms.clone(),
        components: components.map(|(domain, _)| domain.as_str().into()).collect(),
        admins: domains.administrators.clone(),
        proxies: config.c2s.proxy_protocol.trusted.clone(),
    };
    let tables = AbuseTables {
        durable: Arc::clone(durable),
        contacts: Arc::clone(contacts),
        sessions: Arc::clone(sessions),
    };
    AbuseFilter::new(domains.table(), local_entities, tables)
}

/// The base URL of the pages of invitations, and of links that reset passwords.
fn pages_base_url(config: &Config) -> Option<DomainBaseUrl> {
    config.invitations.url.clone().map(DomainBaseUrl::Fixed).or_else(|| web_base_url(config))
}

/// The policy for registration and invitations. `reserved` are the names of administrators.
fn registration_policy<'a>(
    config: &Config,
    reserved: impl Iterator<Item = &'a String>,
) -> RegistrationPolicy {
    let mut rules = config.register.rules();
    let administrators = Vec::from_iter(reserved.cloned());
    rules.reserved.extend(administrators.iter().cloned());
    RegistrationPolicy {
        config: config.invitations.clone(),
        is_open: config.register.enabled,
        needs_approval: config.register.approval,
        rules,
        administrators,
        pages: pages_base_url(config),
    }
}
