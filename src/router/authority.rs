//! Decides who is allowed to act on what. The HTTP API, ad-hoc commands, components and stanzas all ask
//! [`Modules::permits`] when they act, so a reload of the configuration takes effect at once.
//!
//! The scopes of tokens, and the rights that rooms and pubsub nodes give to ordinary users, are checked
//! separately.

use std::collections::BTreeSet;

use jabiru_xmpp::jid::{BareJid, Domain};

use crate::extension::Modules;

/// The party that wants to act. Commands on the control socket, as from `jabiru ctl`, may do everything.
#[derive(Debug, Clone, Copy)]
pub enum Caller<'a> {
    /// A token of the HTTP API, with the domains to which it is limited.
    Token(Option<&'a BTreeSet<Box<str>>>),
    /// A privileged component, with the domains to which it is limited. An empty set means no limit.
    Component(&'a BTreeSet<Domain>),
    /// A client of this account.
    Account(&'a BareJid),
}

/// What a caller wants to do. The right to `Control` implies `Represent`, and `Represent` implies `Manage`.
#[derive(Debug, Clone, Copy)]
pub enum Act<'a> {
    /// Administer what concerns all domains.
    ManageServer,
    /// Administer a domain, a service or a room, or look an account up.
    Manage(&'a BareJid),
    /// Read or change an account's private data, or send in its name. If the account is an administrator, the
    /// caller must also have rights for every domain that the account administers.
    Represent(&'a BareJid),
    /// Change who can log in to an account, or use its rights as an administrator. An API token may never do
    /// this to an administrator's account, because it would gain rights beyond its scopes.
    Control(&'a BareJid),
}

impl Modules {
    /// Whether `caller` may do `act`.
    pub fn permits(&self, caller: Caller<'_>, act: Act<'_>) -> bool {
        let administrators = &self.administrators;
        let has_all = match caller {
            Caller::Token(domains) => domains.is_none(),
            Caller::Component(domains) => domains.is_empty(),
            // fast path, because every stanza to a room is checked here
            Caller::Account(account) if !administrators.contains(account) => return false,
            Caller::Account(account) => administrators.is_of_server(account),
        };
        let has_domain = |domain: &str| match caller {
            Caller::Token(Some(domains)) => domains.contains(domain),
            Caller::Account(account) => {
                self.serves(domain) && administrators.administers(account, domain)
            }
            Caller::Token(None) => true,
            Caller::Component(domains) => domains.iter().any(|one| one.as_str() == domain),
        };
        let manages = |address: &BareJid| {
            let domain = address.domain();
            // rights for a domain cover the services and rooms at its subdomains, but not accounts there:
            // such an account belongs to a separate domain that is no longer served
            let is_service = address.local().is_none() || self.muc_domains.contains(domain);
            has_domain(domain) || is_service && self.owner_of(domain).is_some_and(has_domain)
        };
        let has_further_rights = |account: &BareJid| {
            let is_further =
                |domain: &str| administrators.administers(account, domain) && !has_domain(domain);
            administrators.is_of_server(account)
                || administrators.contains(account)
                    && self.domains.iter().any(|domain| is_further(domain))
        };
        match (caller, act) {
            (Caller::Token(_), Act::Control(account)) if administrators.contains(account) => false,
            _ if has_all => true,
            (_, Act::ManageServer) => false,
            (_, Act::Manage(address)) => manages(address),
            (_, Act::Represent(account) | Act::Control(account)) => {
                manages(account) && !has_further_rights(account)
            }
        }
    }

    /// Whether the component at the domain `component` may do `act`, given the domains it is limited to.
    pub fn permits_component(&self, component: &str, act: Act<'_>) -> bool {
        let domains = self.component_reach.get(component);
        domains.is_none_or(|domains| self.permits(Caller::Component(domains), act))
    }

    /// Whether the clients of `account` may [manage](Act::Manage) a domain or a service.
    pub fn is_administrator_of(&self, account: &BareJid, domain: &str) -> bool {
        self.administrators.contains(account)
            && BareJid::parse(domain)
                .is_ok_and(|domain| self.permits(Caller::Account(account), Act::Manage(&domain)))
    }
}
