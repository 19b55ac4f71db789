//! The configuration of shared groups, whose members appear in rosters without a subscription
//! request. Each section `[[group]]` defines one group. The section `[directory_groups]` says how
//! to read groups from a company's directory (LDAP).

use std::collections::BTreeSet;

use jabiru_accounts::auth;
use jabiru_util::compact::CompactCollect;
use jabiru_util::units::Span;
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};

use crate::shared_groups::definition::{
    GROUPS_MAX, GroupDefinition, GroupDefinitions, GroupMember, MEMBERS_MAX, check_name,
};

/// A shared group, from a section `[[group]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupConfig {
    /// The group's name.
    pub name: String,
    /// The name of the group in rosters. If empty, `name` is used.
    #[serde(default)]
    pub label: String,
    /// The group's members. Each is either an account, optionally with a name to show in rosters,
    /// or a whole domain.
    #[serde(default)]
    pub members: Vec<GroupMember>,
    /// The groups that this group's members see in their rosters. By default, they see only this
    /// group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sees: Option<BTreeSet<String>>,
}

/// How to find shared groups in a company's directory (LDAP), from the section
/// `[directory_groups]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DirectoryGroupsConfig {
    /// The LDAP filter that finds the groups. If it is empty, no groups are read.
    pub filter: String,
    /// The directory entry at which the search for groups begins. If empty, `auth.ldap.base` is
    /// used.
    pub base: String,
    /// The domains whose accounts may be members. If empty, accounts of all domains that have a
    /// directory may be members.
    pub domains: Vec<String>,
    /// The attribute with the name of a group.
    pub name_attribute: String,
    /// The attributes with the members of a group: distinguished names or user names.
    pub member_attributes: Vec<String>,
    /// The attribute of a user's directory entry that is shown in rosters as the user's name.
    pub account_name_attribute: String,
    /// How often the groups are read.
    pub interval: Span,
}

impl Default for DirectoryGroupsConfig {
    fn default() -> Self {
        Self {
            filter: String::new(),
            base: String::new(),
            domains: Vec::new(),
            name_attribute: "cn".into(),
            // of groupOfNames and Active Directory, of groupOfUniqueNames, and of posixGroup
            member_attributes: ["member", "uniqueMember", "memberUid"].map(Into::into).into(),
            account_name_attribute: "cn".into(),
            interval: Span::seconds(300),
        }
    }
}

impl DirectoryGroupsConfig {
    /// Whether groups are read from a directory.
    pub fn is_on(&self) -> bool {
        !self.filter.is_empty()
    }

    /// Whether accounts of a domain may be members of the directory's groups.
    pub(super) fn includes(&self, domain: &Domain) -> bool {
        let mut domains = self.domains.iter();
        self.domains.is_empty() || domains.any(|name| Domain::parse(name).as_ref() == Ok(domain))
    }

    /// Validates the section. For each invalid setting, returns its name and an error message.
    /// `services` are the `[[auth]]` sections. `served` are the domains of this server.
    pub fn faults(
        &self,
        services: &[auth::config::Config],
        served: &[Domain],
    ) -> Vec<(&'static str, String)> {
        let mut faults = Vec::new();
        if !self.is_on() {
            return faults;
        }
        if !auth::is_ldap_filter(&self.filter) {
            faults.push((
                "directory_groups.filter",
                "this is not a valid LDAP filter (RFC 4515)".into(),
            ));
        }
        let has_directory = |domain: &Domain| {
            let mut directories = services.iter().filter(|service| service.ldap.is_some());
            directories.any(|service| service.domains(served, services).contains(&domain))
        };
        if !served.iter().any(has_directory) {
            let text = "no domain has its accounts in a directory: that needs [auth.ldap]";
            faults.push(("directory_groups.filter", text.into()));
        }
        for name in &self.domains {
            if !Domain::parse(name).is_ok_and(|domain| has_directory(&domain)) {
                let text = format!(
                    "the accounts of {name:?} are not in a directory: that needs [auth.ldap]"
                );
                faults.push(("directory_groups.domains", text));
            }
        }
        if self.member_attributes.is_empty() {
            let text = "at least one attribute must be named".into();
            faults.push(("directory_groups.member_attributes", text));
        }
        let member_attributes = self.member_attributes.iter();
        let names = [
            ("directory_groups.name_attribute", &self.name_attribute),
            ("directory_groups.account_name_attribute", &self.account_name_attribute),
        ];
        for (key, name) in names
            .into_iter()
            .chain(member_attributes.map(|name| ("directory_groups.member_attributes", name)))
        {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-.;".contains(c);
            if name.is_empty() || !name.chars().all(is_allowed) {
                faults.push((key, format!("{name:?} is not the name of an attribute")));
            }
        }
        let seconds = self.interval.get().as_secs();
        if !(1..=86_400).contains(&seconds) {
            faults.push(("directory_groups.interval", "it is not between 1s and 1d".into()));
        }
        faults
    }
}

/// The groups that these `[[group]]` sections define.
pub fn definitions(groups: &[GroupConfig]) -> GroupDefinitions {
    let definition = |group: &GroupConfig| {
        let (label, sees) = (group.label.clone(), group.sees.clone());
        let mut definition = GroupDefinition { label, sees, ..GroupDefinition::default() };
        group.members.iter().cloned().for_each(|member| definition.add(member));
        (group.name.clone(), definition)
    };
    groups.iter().map(definition).collect_map()
}

/// Checks the `[[group]]` sections. Returns a text for each error. `served` are the domains of this
/// server.
pub fn faults(groups: &[GroupConfig], served: &[Domain]) -> Vec<String> {
    let mut faults = Vec::new();
    if groups.len() > GROUPS_MAX {
        faults.push(format!("{} groups exceed the limit of {GROUPS_MAX}", groups.len()));
    }
    let mut names = BTreeSet::new();
    for GroupConfig { name, label, members, sees } in groups {
        let labels = std::iter::once(label).filter(|label| !label.is_empty());
        let texts = labels.chain([name]).chain(sees.iter().flatten());
        if let Some(error) = texts.filter_map(|text| check_name(text).err()).next() {
            faults.push(format!("{name:?}: {error}"));
        }
        if !names.insert(name) {
            faults.push(format!("{name:?} is defined twice"));
        }
        if members.len() > MEMBERS_MAX {
            faults.push(format!("{name:?} has more than {MEMBERS_MAX} members"));
        }
        let is_served =
            |domain: &str| served.iter().any(|served_domain| served_domain.as_str() == domain);
        let is_foreign = |member: &&GroupMember| match member {
            GroupMember::Account(jid, _) => !is_served(jid.domain()),
            GroupMember::Domain(domain) => !is_served(domain.as_str()),
        };
        if let Some(member) = members.iter().find(is_foreign) {
            faults.push(format!("{name:?}: {member}: its domain is not served here"));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_configuration_faults_are_reported() {
        let check = |sections: &str, expected: &[&str]| {
            #[derive(Deserialize)]
            struct Sections {
                group: Vec<GroupConfig>,
            }
            let Sections { group } = toml::from_str(sections).expect("TOML");
            assert_eq!(faults(&group, &["im".parse().expect("a domain")]), expected, "{sections}");
        };
        let staff = "[[group]]\nname = 'Staff'\n";
        check(&format!("{staff}members = ['R <r@im>', 'im']\nsees = ['Staff', 'Bots']"), &[]);
        check(&format!("{staff}{staff}"), &["\"Staff\" is defined twice"]);
        check(
            &format!("{staff}members = ['a@x']"),
            &["\"Staff\": a@x: its domain is not served here"],
        );
        check(
            "group = [{ name = '' }]",
            &["\"\": a name has 1 to 255 bytes, and no control characters"],
        );
    }

    #[cfg(feature = "ldap")]
    #[test]
    fn directory_groups_need_a_directory_and_a_valid_filter() {
        let served = ["a.example", "b.example"].map(|name| Domain::parse(name).expect("a domain"));
        let directory = auth::config::Config {
            domains: vec!["a.example".into()],
            ldap: Some(auth::config::LdapConfig::default()),
            ..auth::config::Config::default()
        };
        let check = |section: &str, services: &[auth::config::Config], expected: &[&str]| {
            let section: DirectoryGroupsConfig = toml::from_str(section).expect("TOML");
            let faults = section.faults(services, &served);
            let keys: Vec<&str> = faults.iter().map(|(key, _)| *key).collect();
            assert_eq!(keys, expected, "{faults:?}");
        };
        let (on, services) = ("filter = '(objectClass=group)'", std::slice::from_ref(&directory));
        check("interval = '0s'", &[], &[]);
        check(on, services, &[]);
        check(on, &[], &["directory_groups.filter"]);
        check("filter = 'objectClass=group)'", services, &["directory_groups.filter"]);
        check(&format!("{on}\ndomains = ['A.example']"), services, &[]);
        let other = format!("{on}\ndomains = ['b.example']");
        check(&other, services, &["directory_groups.domains"]);
        for member in ["['member', 'uid)']", "[]"] {
            let member = format!("{on}\nmember_attributes = {member}");
            check(&member, services, &["directory_groups.member_attributes"]);
        }
        check(&format!("{on}\ninterval = '2d'"), services, &["directory_groups.interval"]);
    }
}
