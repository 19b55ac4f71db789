//! Derives the features' settings for each domain from the sections of the configuration.

use std::collections::{BTreeMap, BTreeSet};

use jabiru_features::abuse::rules::StrangerRules;
use jabiru_features::invitations::policy::RegistrationPolicy;
use jabiru_features::password_reset::ResetPages;
use jabiru_features::upload::config::DomainBaseUrl;
use jabiru_router::domains::Administrators;

use crate::config::Config;
use crate::server::domains::{DomainLayout, ServedDomains};
use crate::server::operator_settings::web_base_url;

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
