//! Publishes the domains and their settings to the modules, at the start and at each reload.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use hyper::http::Extensions;
use jabiru_admin::Admin;
use jabiru_feature_base::domain_settings::DomainSettings;
use jabiru_features::REGISTERED;
use jabiru_net::stanza_limit;
use jabiru_router::domains::{Administrators, DomainOwner};
use jabiru_session_manager::per_domain::{DomainSet, PerDomain};
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::{BareJid, Domain};
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::config::Config;
use crate::server::acme_certificates::{acme_domains, certificate_domains};
use crate::server::operator_settings::{admins, reserved_domains, web_base_url};

/// How long a reload waits for the sessions of a removed domain to end. Until then the domain is
/// served, so that messages which its clients have not acknowledged are stored.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// How often it looks whether they have ended.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The sets and tables that the modules read. This type writes them.
#[derive(Debug, Default)]
pub(super) struct ServedDomains {
    /// The domains of accounts.
    pub(super) accounts: DomainSet,
    /// Those of them at which clients may log in.
    pub(super) open: DomainSet,
    pub(super) rooms: DomainSet,
    /// The domains of accounts and of rooms.
    pub(super) own: DomainSet,
    pub(super) reserved: DomainSet,
    pub(super) administrators: Administrators,
    pub(super) stream_features: PerDomain<Bytes>,
    /// A [`PerDomain`] for each type of settings, for `Modules::settings`.
    pub(super) settings: Extensions,
}

/// A configuration, with the domain of accounts to which each name of the server belongs.
pub(super) struct DomainLayout<'a> {
    config: &'a Config,
    /// Each domain of accounts, with the domains of rooms that its settings give.
    domains: Vec<(Domain, Vec<Domain>)>,
    /// The domains of rooms that the section of a domain names, each with that domain.
    own_rooms: BTreeMap<Domain, Domain>,
}

impl<'a> DomainLayout<'a> {
    pub(super) fn new(config: &'a Config) -> Self {
        let domains = config.muc_domains_by_domain();
        let naming =
            domains.iter().filter(|(domain, _)| config.domain.has_key(domain, "muc.domains"));
        let own_rooms = naming
            .flat_map(|(domain, rooms)| rooms.iter().map(|rooms| (rooms.clone(), domain.clone())))
            .collect_map();
        Self { config, domains, own_rooms }
    }

    /// Each name that has settings of its own, with the domain of accounts that they come from.
    fn names(&self) -> impl Iterator<Item = (&Domain, &Domain)> {
        self.domains.iter().map(|(domain, _)| (domain, domain)).chain(&self.own_rooms)
    }

    fn fill_owners(&self, table: &PerDomain<DomainOwner>) {
        let served = BTreeSet::from_iter(self.domains.iter().map(|(domain, _)| domain.as_str()));
        let federation = self.config.by_domain(|_, own| own.s2s_manager.enabled);
        let owner = |(domain, rooms): &(Domain, Vec<Domain>)| {
            let is_own = |rooms: &&Domain| {
                self.own_rooms.contains_key(*rooms)
                    || closest_domain(rooms.as_str(), &served)
                        .is_none_or(|name| name == domain.as_str())
            };
            // `[muc] domains` may give all domains one service, whose name is below one of them
            let has_own = rooms.iter().any(|rooms| is_own(&rooms));
            let listed = rooms.iter().filter(|rooms| !has_own || is_own(rooms));
            let muc_domains = listed.map(|rooms| rooms.as_str().into()).collect();
            let has_federation =
                *federation.get(domain).unwrap_or(&self.config.s2s_manager.enabled);
            DomainOwner { name: Some(domain.as_str().into()), muc_domains, has_federation }
        };
        let owners = BTreeMap::from_iter(self.domains.iter().map(|one| (&one.0, owner(one))));
        let values = self.names().map(|(name, owner)| (name.as_str(), owners.get(owner).cloned()));
        let mut values = BTreeMap::from_iter(values);
        // a service that several domains list belongs to none of them, whatever its name
        let mut listed = BTreeSet::new();
        for owner in owners.values() {
            let services = BTreeSet::from_iter(owner.muc_domains.iter().map(|name| &**name));
            values.extend(
                services.into_iter().filter(|name| !listed.insert(*name)).map(|name| (name, None)),
            );
        }
        // so does one that a single domain lists, below the name of another
        for (domain, owner) in &owners {
            let is_foreign = |name: &&str| {
                closest_domain(name, &served).is_some_and(|parent| parent != domain.as_str())
            };
            for name in owner.muc_domains.iter().map(|name| &**name).filter(is_foreign) {
                values.entry(name).or_insert(None);
            }
        }
        table.replace(DomainOwner::default(), values);
    }

    fn account_domains(&self) -> impl Iterator<Item = &str> {
        self.domains.iter().map(|(domain, _)| domain.as_str())
    }

    fn room_domains(&self) -> impl Iterator<Item = &str> {
        self.domains.iter().flat_map(|(_, rooms)| rooms).map(Domain::as_str)
    }
}

/// The closest of `domains` above `name`.
fn closest_domain<'a>(name: &'a str, domains: &BTreeSet<&str>) -> Option<&'a str> {
    std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1))
        .find(|name| domains.contains(name))
}

impl ServedDomains {
    /// Publishes the settings that modules find through `Modules`. They come before the domains,
    /// so that a new domain is never served with the general ones.
    pub(super) fn publish_settings(&mut self, layout: &DomainLayout<'_>) {
        layout.fill_owners(self.settings.get_or_insert_default());
        self.settings.insert(web_base_url(layout.config));
        let mut settings = self.settings_for(layout);
        settings.publish(|config| {
            config.section::<jabiru_s2s::manager::config::Config>().federation_rules()
        });
        // the router also reads it in a build without archives
        settings.publish_section::<jabiru_router::archive::config::Config>();
        let of_server = Vec::from_iter(admins(&layout.config.admin));
        let Administrators { by_domain, all } = settings.administrators;
        settings.fill(by_domain, &[], |_, config| {
            let own = admins(config.section()).filter(|admin| !of_server.contains(admin));
            of_server.iter().cloned().chain(own).collect()
        });
        all.replace(by_domain.values().flatten().map(BareJid::as_str));
        REGISTERED.iter().for_each(|feature| (feature.publish)(&mut settings));
    }

    fn settings_for<'a>(&'a mut self, layout: &'a DomainLayout<'_>) -> DomainSettings<'a> {
        DomainSettings {
            config: layout.config,
            names: layout.names().map(|(name, owner)| (name.as_str(), owner.as_str())).collect(),
            administrators: &self.administrators,
            tables: &mut self.settings,
        }
    }

    /// Publishes the settings of the modules that are created after `Modules`.
    pub(super) fn publish_to_services(&mut self, layout: &DomainLayout<'_>, admin: &Admin) {
        let config = layout.config;
        let extensions = admin.router.local_router.extensions();
        let limit = stanza_limit::write(config.c2s.stanza_bytes_max.bytes());
        let stream_features = self.stream_features.clone();
        self.settings_for(layout).fill(&stream_features, &[], |domain, _| {
            (jabiru_features::stream_features(extensions, &admin.modules, domain) + &limit).into()
        });
        admin.certificates.set_domains(certificate_domains(config));
        admin.acme.set_domains(&acme_domains(config));
    }

    /// Ends serving the names that `layout` lacks. This comes before their settings go, so that
    /// none is served with the general ones.
    pub(super) fn withdraw_removed(&self, layout: &DomainLayout<'_>) {
        self.accounts.replace(layout.account_domains().filter(|name| self.accounts.contains(name)));
        self.rooms.replace(layout.room_domains().filter(|name| self.rooms.contains(name)));
        self.own.replace(self.accounts.iter().chain(self.rooms.iter()).map(|name| &**name));
    }

    /// Serves exactly the domains of `layout`.
    pub(super) fn publish_domains(&self, layout: &DomainLayout<'_>) {
        self.reserved.replace(reserved_domains(layout.config).iter().map(|name| &**name));
        self.own.replace(layout.account_domains().chain(layout.room_domains()));
        self.rooms.replace(layout.room_domains());
        self.accounts.replace(layout.account_domains());
        self.open.replace(layout.account_domains());
    }

    /// Refuses logins at the domains that `layout` lacks, and closes their sessions.
    pub(super) async fn close_removed(
        &self,
        layout: &DomainLayout<'_>,
        sessions: &SessionRegistry,
    ) {
        let staying = layout.account_domains().filter(|domain| self.accounts.contains(domain));
        self.open.replace(staying);
        if self.open.len() == self.accounts.len() {
            return;
        }
        let error = StreamError::new(StreamCondition::HostGone, "this domain was removed");
        let deadline = Instant::now() + CLOSE_TIME_MAX;
        loop {
            let accounts = sessions.all_local().into_iter().map(|session| session.jid.bare());
            let removed = accounts.filter(|account| !self.open.contains(account.domain()));
            let removed = BTreeSet::from_iter(removed);
            removed.iter().for_each(|account| _ = sessions.end(account, None, &error));
            // a session that has left the registry still has to store its messages
            sleep(CLOSE_CHECK_INTERVAL).await;
            if removed.is_empty() {
                return;
            }
            if Instant::now() >= deadline {
                return warn!(
                    accounts = removed.len(),
                    "sessions of a removed domain have not ended"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_that_another_domain_uses_has_no_owner() {
        for (keys, expected) in [
            ("muc.domains = ['c.a.org', 'c.b.org']", Some("b.org")),
            ("domain.'a.org'.muc.domains = ['c.b.org']", Some("a.org")),
            ("muc.domains = ['c.b.org']", None),
            ("muc.domains = ['c.b.org']\ndomain.'b.org'.muc.enabled = false", None),
            ("muc.domains = ['c.b.org']\ndomain.'b.org'.muc.domains = ['c.b.org']", None),
        ] {
            let text = format!("server.domains = ['a.org', 'b.org']\n{keys}");
            let config = Config::from_text(&text).expect("a configuration");
            let table = PerDomain::default();
            DomainLayout::new(&config).fill_owners(&table);
            assert_eq!(table.get("c.b.org").name.as_deref(), expected, "{keys}");
        }
    }

    #[test]
    fn domain_lists_its_own_rooms_or_else_the_shared_ones() {
        let check = |keys: &str, expected: [&str; 2], owner_of_talk: Option<&str>| {
            let text = format!("server.domains = ['a.org', 'b.org']\n{keys}");
            let config = Config::from_text(&text).expect("a configuration");
            let table = PerDomain::default();
            DomainLayout::new(&config).fill_owners(&table);
            let listed = ["a.org", "b.org"].map(|name| table.get(name).muc_domains.join(" "));
            assert_eq!(listed, expected, "{keys}");
            assert_eq!(table.get("talk.net").name.as_deref(), owner_of_talk, "{keys}");
        };
        check("", ["conference.a.org", "conference.b.org"], None);
        check("domain.'a.org'.muc.enabled = false", ["", "conference.b.org"], None);
        check("muc.domains = ['c.a.org']", ["c.a.org", "c.a.org"], None);
        let general = "muc.domains = ['c.a.org', 'c.b.org', 'talk.net']";
        check(general, ["c.a.org talk.net", "c.b.org talk.net"], None);
        let own = "domain.'b.org'.muc.domains = ['talk.net']";
        check(own, ["conference.a.org", "talk.net"], Some("b.org"));
    }
}
