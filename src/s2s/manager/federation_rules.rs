//! With which other servers a domain of this server exchanges stanzas.

/// The keys of `[s2s_manager]` that may differ by domain. The lists are normalised.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FederationRules {
    /// Whether the domain exchanges stanzas with other servers at all.
    pub enabled: bool,
    /// The only domains to exchange stanzas with; empty for all.
    pub allow: Vec<String>,
    /// Domains that no stanzas are exchanged with.
    pub block: Vec<String>,
}

impl FederationRules {
    /// Whether stanzas may be exchanged with the server of `theirs`.
    pub fn allows(&self, theirs: &str) -> bool {
        let is_named = |list: &[String]| list.iter().any(|entry| matches_domain(entry, theirs));
        self.enabled && (self.allow.is_empty() || is_named(&self.allow)) && !is_named(&self.block)
    }
}

/// Whether an entry of `allow` or `block` matches a domain. An entry that begins with `*.` matches
/// all subdomains.
fn matches_domain(entry: &str, domain: &str) -> bool {
    match entry.strip_prefix("*.") {
        Some(parent) => {
            domain.strip_suffix(parent).is_some_and(|subdomain| subdomain.ends_with('.'))
        }
        None => entry == domain,
    }
}
