//! What differs between the domains of this server: their settings, their services and their
//! administrators. All of it follows a reload of the configuration.

use jabiru_session_manager::per_domain::{DomainSet, PerDomain};
use jabiru_xmpp::jid::BareJid;

/// The account domain to which a subdomain, such as that of a service, belongs. If the subdomain belongs to
/// no account domain, all fields are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DomainOwner {
    /// The domain of accounts.
    pub name: Option<Box<str>>,
    /// The chat room domains that this domain lists.
    pub muc_domains: Vec<Box<str>>,
    /// Whether the domain's settings allow federation with other servers.
    pub has_federation: bool,
}

/// The accounts that administer the server, or some of its domains. `authority` decides what they
/// may do.
#[derive(Debug, Clone, Default)]
pub struct Administrators {
    /// For each domain, the server's administrators followed by the domain's own. The general value, which
    /// applies to all other domains, lists only the server's.
    pub by_domain: PerDomain<Vec<BareJid>>,
    /// The addresses of all administrators.
    pub all: DomainSet,
}

impl Administrators {
    /// Whether an account administers the server or any domain.
    pub fn contains(&self, account: &BareJid) -> bool {
        self.all.contains(account.as_str())
    }

    /// Whether an account administers the whole server.
    pub fn is_of_server(&self, account: &BareJid) -> bool {
        self.by_domain.general().contains(account)
    }

    /// Whether `account` is among the administrators that `Self::of` returns for `domain`.
    pub fn administers(&self, account: &BareJid, domain: &str) -> bool {
        self.of(domain).contains(account)
    }

    /// The administrators of the server and of `domain`. A service has those of the domain it belongs to.
    pub fn of(&self, domain: &str) -> &[BareJid] {
        self.by_domain.get(domain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn administrator_of_a_domain_is_not_one_of_the_server() {
        let [root, both, one] =
            ["root@a", "both@a", "one@a"].map(|text| BareJid::parse(text).expect("an address"));
        let administrators = Administrators::default();
        let (of_a, of_b) =
            (vec![root.clone(), both.clone(), one.clone()], vec![root.clone(), both.clone()]);
        administrators
            .by_domain
            .replace(vec![root.clone()], [("a", Some(of_a)), ("b", Some(of_b))]);
        assert!(
            administrators.administers(&one, "rooms.a") && !administrators.administers(&one, "b")
        );
        assert!(administrators.is_of_server(&root) && !administrators.is_of_server(&both));
    }
}
