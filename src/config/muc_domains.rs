//! The domains of chat rooms, which are set by `[muc] domains`. By default, each domain in
//! `[server] domains` gets one, formed by prepending `conference.`. A default domain is left out if
//! a component or accounts already use it.

use std::collections::BTreeSet;

use jabiru_xmpp::jid::Domain;

use crate::config::Config;

/// Prefix of the domains that chat rooms have by default.
const DEFAULT_PREFIX: &str = "conference.";

impl Config {
    /// The domains of chat rooms; empty if chat rooms are turned off.
    pub fn muc_domains(&self) -> Vec<Domain> {
        if !self.muc.enabled {
            return Vec::new();
        }
        if !self.muc.domains.is_empty() {
            return self.muc.domains.clone();
        }
        let reserved = reserved_domains(self);
        let with_prefix =
            |domain: &Domain| Domain::parse(&[DEFAULT_PREFIX, domain.as_str()].concat()).ok();
        let domains = self.domains();
        domains.iter().filter_map(with_prefix).filter(|domain| !reserved.contains(domain)).collect()
    }
}

/// Domains that cannot be domains of chat rooms, because components or accounts use them.
fn reserved_domains(config: &Config) -> BTreeSet<Domain> {
    let components = config.component.all_domains().map(|(domain, _)| domain.clone());
    components.chain(config.domains()).collect()
}

pub(super) fn faults(config: &Config) -> Vec<(&'static str, String)> {
    let reserved = reserved_domains(config);
    let configured = config.muc.domains.iter().filter(|_| config.muc.enabled);
    let conflicts = configured.filter(|domain| reserved.contains(domain));
    conflicts
        .map(|domain| {
            ("muc.domains", format!("{domain} is already a component or a domain of [server]"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, domains: &[&str], has_faults: bool) {
        let mut config: Config = toml::from_str(text).expect("TOML");
        config.server.domains = vec!["im".into(), "example.org".into()];
        let found: Vec<String> =
            config.muc_domains().iter().map(|domain| domain.as_str().to_owned()).collect();
        assert_eq!(found, domains, "{text}");
        assert_eq!(!faults(&config).is_empty(), has_faults, "{text}");
    }

    #[test]
    fn muc_domains_default_to_a_subdomain_that_no_component_uses() {
        check("", &["conference.im", "conference.example.org"], false);
        check("[muc]\nenabled = false", &[], false);
        check("[muc]\ndomains = ['rooms.im']", &["rooms.im"], false);
        check("[muc]\ndomains = ['im']", &["im"], true);
        check("[muc]\nenabled = false\ndomains = ['im']", &[], false);
        let component = "[component.domains.'conference.im']\nsecret = 'x'\n";
        check(component, &["conference.example.org"], false);
        check(&format!("{component}[muc]\ndomains = ['conference.im']"), &["conference.im"], true);
    }
}
