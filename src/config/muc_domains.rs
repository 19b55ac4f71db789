//! The domains of chat rooms, which are set by `[muc] domains`. By default, each domain in
//! `[server] domains` gets one, formed by prepending `conference.`. A default domain is left out if
//! a component or accounts already use it.

use std::collections::BTreeSet;

use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::Domain;

use crate::config::Config;

/// Prefix of the domains that chat rooms have by default.
const DEFAULT_PREFIX: &str = "conference.";

impl Config {
    /// The domains of chat rooms; empty if chat rooms are turned off.
    pub fn muc_domains(&self) -> Vec<Domain> {
        let mut seen = BTreeSet::new();
        let all = self.muc_domains_by_domain().into_iter().flat_map(|(_, rooms)| rooms);
        all.filter(|rooms| seen.insert(rooms.clone())).collect()
    }

    /// Each domain in `[server] domains`, with the domains of chat rooms that its settings give.
    pub fn muc_domains_by_domain(&self) -> Vec<(Domain, Vec<Domain>)> {
        let configured = |config: &Self| config.muc.enabled.then(|| config.muc.domains.clone());
        let (general, own) = (configured(self), self.by_domain(|_, own| configured(own)));
        let mut reserved = reserved_domains(self);
        reserved.extend(own.values().flatten().flatten().cloned());
        let with_rooms = |domain: Domain| {
            let rooms = match own.get(&domain).unwrap_or(&general) {
                None => Vec::new(),
                Some(rooms) if !rooms.is_empty() => rooms.clone(),
                Some(_) => {
                    let usual = Domain::parse(&[DEFAULT_PREFIX, domain.as_str()].concat());
                    usual.into_iter().filter(|rooms| !reserved.contains(rooms)).collect()
                }
            };
            (domain, rooms)
        };
        self.domains().into_iter().map(with_rooms).collect()
    }
}

/// Domains that cannot be domains of chat rooms, because components or accounts use them.
fn reserved_domains(config: &Config) -> BTreeSet<Domain> {
    let components = config.component.all_domains().map(|(domain, _)| domain.clone());
    components.chain(config.domains()).collect_set()
}

pub(super) fn faults(config: &Config) -> Vec<(&'static str, String)> {
    let reserved = reserved_domains(config);
    let is_used = config.muc.enabled || config.domain.turning_on("muc.enabled").next().is_some();
    let configured = config.muc.domains.iter().filter(|_| is_used);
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
        let mut config = Config::from_text(text).expect("TOML");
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
        check("domain.im.muc.enabled = false", &["conference.example.org"], false);
        check("muc.enabled = false\ndomain.im.muc.enabled = true", &["conference.im"], false);
        check("muc.domains = ['all']\ndomain.im.muc.domains = ['own']", &["own", "all"], false);
        let component = "[component.domains.'conference.im']\nsecret = 'x'\n";
        check(component, &["conference.example.org"], false);
        check(&format!("{component}[muc]\ndomains = ['conference.im']"), &["conference.im"], true);
    }
}
