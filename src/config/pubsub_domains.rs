//! The names of the publish-subscribe service.

use jabiru_xmpp::jid::Domain;

use crate::config::Config;

impl Config {
    /// The names in `[pubsub] domains`, which the certificate must cover; empty if the service is
    /// turned off.
    pub fn pubsub_domains(&self) -> Vec<Domain> {
        if self.pubsub.enabled { self.pubsub.domains.clone() } else { Vec::new() }
    }
}

pub(super) fn faults(config: &Config) -> Vec<(&'static str, String)> {
    let components = config.component.all_domains().map(|(domain, _)| domain.clone());
    let taken: Vec<Domain> =
        components.chain(config.domains()).chain(config.muc_domains()).collect();
    let fault = |domain| {
        (
            "pubsub.domains",
            format!("{domain} is already a component, or a domain of [server] or [muc]"),
        )
    };
    config.pubsub_domains().into_iter().filter(|domain| taken.contains(domain)).map(fault).collect()
}
