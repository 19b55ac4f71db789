//! The rules for strangers of one domain, prepared for lookups.

use std::collections::BTreeSet;

use jabiru_xmpp::jid::Jid;

use crate::abuse::config::Config;

/// The section `[abuse]` as it holds for a domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StrangerRules {
    pub(super) config: Config,
    /// Stanzas from or to these addresses are not checked against the limits for strangers or the
    /// lists of spammers.
    exempt: BTreeSet<Box<str>>,
}

impl StrangerRules {
    /// Prepares a section.
    pub fn new(config: &Config) -> Self {
        Self { exempt: config.exempt(), config: config.clone() }
    }

    pub(super) fn exempts(&self, from: &Jid, to: &Jid) -> bool {
        let has =
            |jid: &Jid| self.exempt.contains(jid.bare_str()) || self.exempt.contains(jid.domain());
        !self.exempt.is_empty() && (has(from) || has(to))
    }

    /// Whether the limits for strangers also apply when the sender is an account of this server.
    pub(super) fn limits_own_accounts(&self) -> bool {
        self.config.own_accounts && self.config.limits_strangers()
    }
}

/// The stricter of two sections in each limit for strangers. Allocates nothing.
pub(super) fn strictest(one: &Config, other: &Config) -> Config {
    // 0 means no limit
    let lower =
        |one: u32, other: u32| if one == 0 || other == 0 { one + other } else { one.min(other) };
    Config {
        messages_max: lower(one.messages_max, other.messages_max),
        accounts_max: lower(one.accounts_max, other.accounts_max),
        strangers_max: lower(one.strangers_max, other.strangers_max),
        messages: one.messages && other.messages,
        links: one.links && other.links,
        files: one.files && other.files,
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strictest_rules_have_each_limit_of_both_domains() {
        let read = |text: &str| -> Config { toml::from_str(text).expect("TOML") };
        let one = read("messages_max = 0\naccounts_max = 5\nstrangers_max = 0\nlinks = false");
        let other = read("messages_max = 3\naccounts_max = 9\nstrangers_max = 0\nfiles = false");
        let both =
            "messages_max = 3\naccounts_max = 5\nstrangers_max = 0\nlinks = false\nfiles = false";
        assert_eq!(strictest(&one, &other), read(both));
    }
}
