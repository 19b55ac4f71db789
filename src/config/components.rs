//! Checks the configuration sections `[component]` and `[domain_balancing]`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use jabiru_component::config as component;
use jabiru_component::config::{Component, WEIGHT_MAX};
use jabiru_component::negotiation::INSTANCE_NAME_BYTES_MAX;
use jabiru_component::privilege::PrivilegeAccess;
use jabiru_component::registry::PresencePermission;
use jabiru_net::connections::config::STANZA_BYTES_MAX;
use jabiru_util::compact::CompactCollect;
use jabiru_util::units::Span;
use jabiru_xmpp::jid::Domain;

use crate::config::Config;

/// Allowed values of the setting `component_number` in `[domain_balancing]`. Despite its name, the
/// setting counts buckets: a domain's stanzas are divided into buckets, and an instance of the
/// component is chosen for each bucket. ejabberd allows the same values.
const COMPONENT_NUMBERS: std::ops::RangeInclusive<u16> = 2..=1_000;

type ConfigFault = (&'static str, String);

/// All mistakes in the sections `[component]` and `[domain_balancing]`, each with its key.
pub(super) fn faults(config: &Config) -> Vec<ConfigFault> {
    let mut faults = Vec::new();
    let section = &config.component;
    check_bounds(section, &mut faults);
    let own_domains: BTreeSet<Domain> = config.domains().into_iter().collect_set();
    let mut seen = BTreeSet::new();
    for (domain, _) in section.all_domains() {
        if own_domains.contains(domain) {
            let text = format!("{domain} is served by this server itself");
            faults.push(("component.domains", text));
        }
        if !seen.insert(domain) {
            faults.push(("component.domains", format!("{domain} is listed twice")));
        }
    }
    for (index, one) in section.domains.values().enumerate() {
        for other in section.domains.values().take(index) {
            let ours = &one.privileges.domains;
            let theirs = &other.privileges.domains;
            if ours.is_empty() || theirs.is_empty() || !ours.is_disjoint(theirs) {
                for ns in one.delegation.intersection(&other.delegation) {
                    faults.push(("component.domains", format!("{ns} is delegated twice")));
                }
            }
        }
    }
    for (domain, component) in &section.domains {
        check_component(domain, component, &mut faults);
        for unknown in component.privileges.domains.difference(&own_domains) {
            let text = format!("{domain}: privileges.domains has {unknown}, which is not served");
            faults.push(("component.domains", text));
        }
    }
    let proxy_protocol = &section.proxy_protocol;
    let has_proxies =
        !proxy_protocol.listen.is_empty() || !proxy_protocol.direct_tls_listen.is_empty();
    if has_proxies && proxy_protocol.trusted.is_empty() {
        let advice = "name the networks of the load balancers, as \"10.0.0.0/8\"";
        faults
            .push(("component.proxy_protocol.trusted", format!("no network is trusted; {advice}")));
    }
    let has_tls =
        section.direct_tls_listen.iter().chain(&proxy_protocol.direct_tls_listen).next().is_some();
    if has_tls && config.tls.is_empty() && !config.acme.enabled {
        faults.push(("component.direct_tls_listen", "there is no certificate".into()));
    }
    for (domain, policy) in &config.domain_balancing {
        if own_domains.contains(domain) {
            let text = format!("{domain} is served by this server itself");
            faults.push(("domain_balancing", text));
        }
        if let Some(number) =
            policy.component_number.filter(|number| !COMPONENT_NUMBERS.contains(number))
        {
            let (low, high) = (COMPONENT_NUMBERS.start(), COMPONENT_NUMBERS.end());
            let text =
                format!("{domain}: component_number {number} is not between {low} and {high}");
            faults.push(("domain_balancing", text));
        }
        if policy.hold.get().as_secs() > 60 {
            faults.push(("domain_balancing", format!("{domain}: hold is longer than 60s")));
        }
    }
    faults
}

fn check_bounds(component: &component::Config, faults: &mut Vec<ConfigFault>) {
    let millis = |span: Span| u64::try_from(span.get().as_millis()).unwrap_or(u64::MAX);
    let negotiation = millis(component.negotiation_timeout);
    let stanza = component.stanza_bytes_max.bytes() as u64;
    for (key, value, low, high) in [
        ("component.negotiation_timeout", negotiation, 1_000, 600_000),
        ("component.write_timeout", millis(component.write_timeout), 1_000, 3_600_000),
        ("component.connections_max", component.connections_max as u64, 1, 100_000),
        ("component.stanza_bytes_max", stanza, 10_000, STANZA_BYTES_MAX as u64),
        ("component.outbox_bytes_max", component.outbox_bytes_max.bytes() as u64, 16_384, 1 << 30),
    ] {
        if !(low..=high).contains(&value) {
            faults.push((key, format!("{value} is not between {low} and {high}")));
        }
    }
}

fn check_component(domain: &Domain, component: &Component, faults: &mut Vec<ConfigFault>) {
    let sources = [
        component.secret.is_some(),
        component.secret_file.is_some(),
        component.secret_env.is_some(),
    ];
    if sources.into_iter().filter(|is_set| *is_set).count() != 1 {
        let text = format!("{domain} needs one of secret, secret_file and secret_env");
        faults.push(("component.domains", text));
    }
    if !component.privileges.domains.is_empty() && !component.check_from {
        let text = format!("{domain}: privileges.domains needs check_from");
        faults.push(("component.domains", text));
    }
    let can_read_roster =
        matches!(component.privileges.roster, PrivilegeAccess::Get | PrivilegeAccess::Both);
    if component.privileges.presence == PresencePermission::Roster && !can_read_roster {
        let text = format!(
            "{domain}: to receive the presence of contacts, it must be allowed to read rosters (XEP-0356)"
        );
        faults.push(("component.domains", text));
    }
    for (name, weight) in &component.weights {
        if !(1..=WEIGHT_MAX).contains(weight) {
            let text =
                format!("{domain}: the weight of {name:?} is not between 1 and {WEIGHT_MAX}");
            faults.push(("component.domains", text));
        }
        if name.is_empty() || name.len() > INSTANCE_NAME_BYTES_MAX * 2 {
            faults.push((
                "component.domains",
                format!("{domain}: {name:?} is not a valid instance name"),
            ));
        }
    }
}

/// The paths of all components' secret files.
pub(super) fn secret_files(config: &mut Config) -> impl Iterator<Item = &mut PathBuf> {
    config.component.domains.values_mut().filter_map(|component| component.secret_file.as_mut())
}

/// Returns the domains of all components. They must be the same on every node, which nodes check by
/// comparing a hash.
pub(super) fn component_domains(config: &Config) -> BTreeSet<&Domain> {
    config.component.all_domains().map(|(domain, _)| domain).collect_set()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, key: &str, expected: &str) {
        let mut config = Config::from_text(text).expect("TOML");
        config.server.domains = vec!["im".into()];
        let found = faults(&config);
        assert!(
            found.iter().any(|(fault_key, fault)| *fault_key == key && fault.contains(expected)),
            "{found:?}"
        );
    }

    #[test]
    fn invalid_component_settings_are_reported() {
        let gw = "[component.domains.gw]\nsecret = 'x'\n";
        let mut good = Config::from_text(gw).expect("TOML");
        good.server.domains = vec!["im".into()];
        assert_eq!(faults(&good), []);
        check("[component.domains.im]\nsecret = 'x'", "component.domains", "im is served by");
        check("[component.domains.gw]", "component.domains", "gw needs one of secret");
        let two = "[component.domains.gw]\nsecret = 'x'\nsecret_env = 'Y'";
        check(two, "component.domains", "gw needs one of secret");
        let presence = format!("{gw}[component.domains.gw.privileges]\npresence = 'roster'");
        check(&presence, "component.domains", "to receive the presence of contacts");
        let limited = format!("{gw}privileges.domains = ['x']\ncheck_from = false");
        check(&limited, "component.domains", "has x, which is not served");
        check(&limited, "component.domains", "needs check_from");
        check(&format!("{gw}also = ['gw']"), "component.domains", "gw is listed twice");
        check(&format!("{gw}weights = {{ a = 11 }}"), "component.domains", "the weight of \"a\"");
        check("[domain_balancing.im]", "domain_balancing", "im is served by");
        let twice = "delegation = ['u']\n[component.domains.x]\nsecret = 'x'\ndelegation = ['u']";
        check(&format!("{gw}{twice}"), "component.domains", "u is delegated twice");
        let balancing = "[domain_balancing.gw]\ncomponent_number = 1";
        check(balancing, "domain_balancing", "component_number 1 is not between 2 and 1000");
        check("[domain_balancing.gw]\nhold = '2m'", "domain_balancing", "longer than 60s");
        let stanza = "[component]\nstanza_bytes_max = '1KiB'";
        check(stanza, "component.stanza_bytes_max", "1024 is not between");
        let tls = "[component]\ndirect_tls_listen = ['127.0.0.1:1']";
        check(tls, "component.direct_tls_listen", "no certificate");
        let proxy = "[component.proxy_protocol]\nlisten = ['127.0.0.1:1']";
        check(proxy, "component.proxy_protocol.trusted", "no network is trusted");
    }
}
