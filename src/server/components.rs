//! Creates the modules for components from the configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_cluster::handle::Cluster;
use jabiru_component::ComponentListener;
use jabiru_component::delivery::ComponentService;
use jabiru_component::negotiation::ComponentSecret;
use jabiru_component::registry::{ComponentRules, Components, PresencePermission};
use jabiru_net::tls::Certificates;
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::Domain;

use crate::config::Config;

/// Creates the registry of components, with the configured rules for each of their domains.
pub(super) fn new_registry(
    config: &Config,
    cluster: &Arc<Cluster>,
    cluster_secret: &Arc<ClusterSecret>,
) -> Arc<Components> {
    let rules = config.component.all_domains().map(|(domain, component)| {
        // delegation (XEP-0355) and presence (XEP-0356) apply to the component's own domain, not to
        // those in `also`
        let is_first = config.component.domains.contains_key(domain);
        let rules = ComponentRules {
            reachable_from: component.reachable_from.clone(),
            weights: component.weights.clone(),
            delegation: component.delegation.iter().filter(|_| is_first).cloned().collect(),
            presence: if is_first {
                component.privileges.presence
            } else {
                PresencePermission::None
            },
        };
        (domain.clone(), rules)
    });
    let policies = config.domain_balancing.clone();
    Arc::new(Components::new(
        Arc::clone(cluster),
        rules.collect_map(),
        policies,
        Arc::clone(cluster_secret),
    ))
}

/// Creates the handler of component connections.
///
/// # Errors
/// Fails only if the crypto provider does not support TLS 1.2 or 1.3.
pub(super) fn new_handler(
    config: &Config,
    secrets: BTreeMap<Domain, Vec<ComponentSecret>>,
    service: &Arc<ComponentService>,
    certificates: &Arc<Certificates>,
) -> Result<Arc<ComponentListener>, rustls::Error> {
    let listener = ComponentListener::new(
        config.component.clone(),
        config.domains(),
        secrets,
        service,
        certificates,
    )?;
    Ok(Arc::new(listener))
}
