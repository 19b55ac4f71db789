//! Translates the components of `ejabberd_service`, their privileges, and `domain_balancing`.

use std::collections::BTreeSet;

use toml::Table;

use super::access::Rules;
use super::hosts::{Host, note_rule};
use super::output::{Limit, Output, Unit};
use super::tree::{Entry, Options};

const SECTION: &str = "component.domains";

/// Translates the components of these listeners, and returns their domains.
pub(super) fn translate<'a>(
    listeners: &[Options<'a>],
    general: &Options<'a>,
    rules: &Rules<'a>,
    hosts: &[Host<'a>],
    output: &mut Output<'a>,
) -> BTreeSet<String> {
    let is_host = |name: &str| hosts.iter().any(|host| host.name == name);
    let balanced = general.joined("domain_balancing").0;
    let mut names = BTreeSet::new();
    let mut delegated = BTreeSet::new();
    let (named, open): (Vec<_>, Vec<_>) =
        listeners.iter().partition(|it| it.get("hosts").is_some());
    for listener in named.into_iter().chain(open) {
        let shared = listener.get("password");
        let own = listener.joined("hosts").0.into_iter();
        let mut all = Vec::from_iter(own.map(|it| (it, it.options().get("password").or(shared))));
        if let Some(password) = shared.filter(|_| all.is_empty()) {
            password.leave_out(
                "CLOSED: it admits only the domains of domain_balancing; name other components in \
                 [component.domains]",
            );
            let new = balanced.iter().filter(|entry| !names.contains(&entry.key));
            all.extend(new.map(|entry| (*entry, shared)));
        }
        if listener.take("global_routes", "").is_none_or(Entry::is_on)
            && let Some(entry) = listener.get("hosts").filter(|_| all.len() > 1)
        {
            entry.leave_out("a connection serves only its own domain; for several, see `also`");
        }
        for (entry, password) in all {
            let Some(name) = entry.key_as_domain() else { continue };
            if is_host(&name) || names.contains(&name) {
                entry.leave_out("a host or an earlier component has this domain");
                continue;
            }
            let Some(file) = password.and_then(|it| output.secret_file("component.secret", it))
            else {
                entry.leave_out("it has no usable password");
                continue;
            };
            entry.take("[component.domains]");
            output.set_in(SECTION, &name, "secret_file", file);
            let checks_from = listener.take("check_from", "check_from").is_none_or(Entry::is_on);
            output.set_in(SECTION, &name, "check_from", checks_from);
            let access = listener.take("access", "reachable_from");
            let grant = rules.grant(access, "all");
            if !grant.allows_everyone() {
                let local = hosts.iter().map(|it| it.name).filter(|it| grant.allows_all_of(it));
                // with its own domain, because an empty list stands for all
                let all = BTreeSet::from_iter(local.chain(grant.allowed_domains()).chain([&*name]));
                output.set_in(SECTION, &name, "reachable_from", Vec::from_iter(all));
                let is_exact = grant.accounts.is_empty() && !grant.remote && !grant.is_inexact;
                note_rule(access, is_exact, "reachable_from");
            }
            grant_rights(&name, hosts, &mut delegated, output);
            names.insert(name);
        }
    }
    for entry in balanced {
        match entry.key_as_domain().filter(|name| !is_host(name)) {
            Some(name) => balance(&name, entry, output),
            None => entry.leave_out("only components are balanced"),
        }
    }
    names
}

fn balance(name: &str, entry: &Entry, output: &mut Output<'_>) {
    const TYPES: [&str; 5] = ["random", "source", "destination", "bare_source", "bare_destination"];
    entry.take("[domain_balancing]");
    let options = entry.options();
    let kind = options.take("type", "type").and_then(|kind| kind.one_of(&TYPES));
    output.set_in("domain_balancing", name, "type", kind.unwrap_or("random"));
    let source = options.get("component_number");
    if let Some(number) = source.and_then(Entry::number) {
        let limit = Limit("component_number", Unit::Count, 2..=1_000);
        output.set_in("domain_balancing", name, limit.0, limit.fit(number, source).1);
    }
}

/// What `mod_privilege` and `mod_delegation` of one host give to a component.
#[derive(Default, PartialEq)]
struct ComponentRights<'a> {
    privileges: Table,
    namespaces: Vec<&'a str>,
}

fn rights_at<'a>(component: &str, host: &Host<'a>) -> ComponentRights<'a> {
    let allows = |options: &Options<'a>, key| {
        host.rules.grant(options.take(key, ""), "none").allows_remote(component)
    };
    let access = |options: Options<'a>| match ["both", "get", "set"].map(|it| allows(&options, it))
    {
        [true, ..] | [_, true, true] => Some("both"),
        [_, true, _] => Some("get"),
        [_, _, can_set] => can_set.then_some("set"),
    };
    let module = host.module("mod_privilege", "privileges").unwrap_or_default();
    let roster = access(module.joined("roster"));
    let presence = ["roster", "managed_entity"].map(|key| allows(&module.joined("presence"), key));
    let presence = match presence {
        [true, _] if matches!(roster, Some("both" | "get")) => Some("roster"),
        _ => presence.contains(&true).then_some("managed_entity"),
    };
    let iq = module.joined("iq").0.into_iter().inspect(|entry| entry.take(""));
    let iq = iq.filter_map(|entry| Some((entry.key.clone(), access(entry.options())?.into())));
    let privileges = [
        ("roster", roster.map(Into::into)),
        ("presence", presence.map(Into::into)),
        ("message", allows(&module.joined("message"), "outgoing").then_some(true.into())),
        ("iq", Some(Table::from_iter(iq)).filter(|iq| !iq.is_empty()).map(Into::into)),
    ];
    let privileges = privileges.into_iter().filter_map(|(key, value)| Some((key.into(), value?)));
    let mut rights = ComponentRights { privileges: privileges.collect(), namespaces: Vec::new() };
    let module = host.module("mod_delegation", "delegation").unwrap_or_default();
    for namespace in module.joined("namespaces").0 {
        let options = namespace.options();
        let is_whole = options.list("filtering", "").is_empty();
        note_rule(Some(namespace), is_whole, "delegation");
        if allows(&options, "access") && is_whole {
            rights.namespaces.push(&namespace.key);
        }
    }
    rights
}

/// A component has one set of rights: those of the first host that gives it any. `delegated` has the
/// hosts and namespaces that other components have got.
fn grant_rights<'a>(
    name: &str,
    hosts: &[Host<'a>],
    delegated: &mut BTreeSet<(&'a str, &'a str)>,
    output: &mut Output<'a>,
) {
    let all = hosts.iter().map(|host| (host, rights_at(name, host)));
    let all = Vec::from_iter(all.filter(|(_, rights)| *rights != ComponentRights::default()));
    let Some((_, first)) = all.first() else { return };
    let mut domains = Vec::new();
    for (host, rights) in &all {
        if rights == first && rights.namespaces.iter().all(|it| delegated.insert((host.name, it))) {
            domains.push(host.name);
            continue;
        }
        for module in ["mod_privilege", "mod_delegation"] {
            note_rule(host.modules.last(module), false, "[component.domains]");
        }
    }
    if domains.is_empty() {
        return;
    }
    output.set_in(SECTION, name, "privileges", first.privileges.clone());
    output.set_in(SECTION, name, "delegation", first.namespaces.clone());
    if domains.len() < hosts.len() {
        output.set_in(SECTION, name, "privileges.domains", domains);
        output.set_in(SECTION, name, "check_from", true);
    }
}
