//! Definition of a shared group: its members, and the groups that they see in their rosters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use jabiru_xmpp::jid::{BareJid, Domain};
use serde::{Deserialize, Serialize};

/// Maximum number of groups. This is an unmeasured default, chosen to be enough for the departments
/// and projects of a large company.
pub const GROUPS_MAX: usize = 1_000;

/// Maximum number of members of a group. A whole domain can be added to a group only if the domain
/// has at most this many accounts. A roster with this many contacts takes about 1 MiB.
pub const MEMBERS_MAX: usize = 10_000;

/// Maximum length of the name of a group or of a member, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// The definitions of groups, by the groups' names.
pub type GroupDefinitions = BTreeMap<String, GroupDefinition>;

/// The members of a shared group, how rosters show it, and which groups its members see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupDefinition {
    /// The display name of the group in rosters. If it is empty, rosters show the name under which
    /// the group is defined.
    pub label: String,
    /// The groups that this group's members see in their rosters. If `None`, they see only this
    /// group.
    pub sees: Option<BTreeSet<String>>,
    /// The member accounts, each with the name that rosters show for it.
    pub accounts: BTreeMap<BareJid, String>,
    /// The domains whose accounts are all members.
    pub domains: BTreeSet<Domain>,
    /// The domain for which `jabiru ctl` has created the group; else empty.
    pub host: String,
    /// A note of the operator.
    pub description: String,
}

/// A member of a group. As text: `romeo@example.org`, `Romeo Montague <romeo@example.org>` or
/// `example.org`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum GroupMember {
    /// An account, and its name in rosters. The name may be empty.
    Account(BareJid, String),
    /// All accounts of a domain.
    Domain(Domain),
}

/// Why a text is not valid as the name of a group, or as the name or address of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GroupDefinitionError {
    /// The name is empty, too long, or has control characters.
    #[error("a name has 1 to {NAME_BYTES_MAX} bytes, and no control characters")]
    Name,
    /// The member is neither an account nor a domain.
    #[error(
        "expected an account (\"romeo@example.org\" or \"Romeo <romeo@example.org>\") or a domain"
    )]
    Member,
}

/// Checks the name of a group or of a member.
///
/// # Errors
/// [`GroupDefinitionError::Name`].
pub fn check_name(name: &str) -> Result<(), GroupDefinitionError> {
    let is_allowed = |c: char| !c.is_control() && !matches!(c, '\u{fffe}' | '\u{ffff}');
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed);
    is_valid.then_some(()).ok_or(GroupDefinitionError::Name)
}

impl GroupDefinition {
    /// Adds a member, or changes its name.
    pub fn add(&mut self, member: GroupMember) {
        match member {
            GroupMember::Account(jid, name) => drop(self.accounts.insert(jid, name)),
            GroupMember::Domain(domain) => drop(self.domains.insert(domain)),
        }
    }

    /// Removes a member. Returns `false` if it was not a member.
    pub fn remove(&mut self, member: &GroupMember) -> bool {
        match member {
            GroupMember::Account(jid, _) => self.accounts.remove(jid).is_some(),
            GroupMember::Domain(domain) => self.domains.remove(domain),
        }
    }

    /// All members, the domains first.
    pub fn members(&self) -> impl Iterator<Item = GroupMember> {
        let domains = self.domains.iter().cloned().map(GroupMember::Domain);
        let accounts = self.accounts.iter();
        domains.chain(accounts.map(|(jid, name)| GroupMember::Account(jid.clone(), name.clone())))
    }

    /// Whether the definition lists `member`. Returns `false` for an account that belongs to the
    /// group only through its domain.
    pub fn contains(&self, member: &GroupMember) -> bool {
        match member {
            GroupMember::Account(jid, _) => self.accounts.contains_key(jid),
            GroupMember::Domain(domain) => self.domains.contains(domain),
        }
    }

    /// Whether the group is one of `domain`, as other servers keep the groups of their domains
    /// apart. Without a host, it is one of the domains of its members, or of all if it has none.
    pub fn is_of(&self, domain: &str) -> bool {
        if !self.host.is_empty() {
            return self.host == domain;
        }
        self.member_domains().next().is_none() || self.member_domains().any(|own| own == domain)
    }

    /// The domain of each member.
    pub fn member_domains(&self) -> impl Iterator<Item = &str> {
        self.accounts.keys().map(BareJid::domain).chain(self.domains.iter().map(Domain::as_str))
    }

    /// Adds the members and settings of `other`, a definition of the same group from another
    /// source. Where both have a value, `self` wins. This applies to the fields `label` and `sees`,
    /// and to each member's display name.
    pub fn merge(&mut self, other: Self) {
        if self.label.is_empty() {
            self.label = other.label;
        }
        if self.host.is_empty() {
            self.host = other.host;
        }
        if self.description.is_empty() {
            self.description = other.description;
        }
        self.sees = self.sees.take().or(other.sees);
        for (jid, name) in other.accounts {
            let own = self.accounts.entry(jid).or_default();
            if own.is_empty() {
                *own = name;
            }
        }
        self.domains.extend(other.domains);
    }
}

impl FromStr for GroupMember {
    type Err = GroupDefinitionError;

    fn from_str(text: &str) -> Result<Self, GroupDefinitionError> {
        let text = text.trim();
        let named = text.strip_suffix('>').and_then(|text| text.rsplit_once('<'));
        let (name, address) = named.map_or(("", text), |(name, address)| (name.trim(), address));
        if !name.is_empty() {
            check_name(name)?;
        }
        match BareJid::parse(address) {
            Ok(jid) if jid.local().is_some() => Ok(Self::Account(jid, name.to_owned())),
            Ok(_) if named.is_none() => {
                Domain::parse(address).map(Self::Domain).map_err(|_| GroupDefinitionError::Member)
            }
            _ => Err(GroupDefinitionError::Member),
        }
    }
}

impl TryFrom<String> for GroupMember {
    type Error = GroupDefinitionError;

    fn try_from(text: String) -> Result<Self, GroupDefinitionError> {
        text.parse()
    }
}

impl fmt::Display for GroupMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(jid, name) if name.is_empty() => write!(f, "{jid}"),
            Self::Account(jid, name) => write!(f, "{name} <{jid}>"),
            Self::Domain(domain) => write!(f, "{domain}"),
        }
    }
}

impl From<GroupMember> for String {
    fn from(member: GroupMember) -> Self {
        member.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_member_is_parsed_from_text() {
        let check = |text: &str, expected: Result<&str, GroupDefinitionError>| {
            let parsed = text.parse::<GroupMember>().map(|member| member.to_string());
            assert_eq!(parsed, expected.map(str::to_owned), "{text}");
        };
        check("Romeo@Example.org", Ok("romeo@example.org"));
        check(" Romeo Montague <romeo@example.org> ", Ok("Romeo Montague <romeo@example.org>"));
        check("<romeo@example.org>", Ok("romeo@example.org"));
        check("example.org", Ok("example.org"));
        for wrong in ["", "romeo@example.org/garden", "All <example.org>", "a b", "x <>"] {
            check(wrong, Err(GroupDefinitionError::Member));
        }
        check("a\u{7}b <romeo@example.org>", Err(GroupDefinitionError::Name));
    }
}
