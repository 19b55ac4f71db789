//! Reads groups and their members from a company's directory (LDAP), for use as shared roster
//! groups. Each domain of this server may have its own directory.
//!
//! A group has those of its members who match `[auth.ldap] filter`, including the members of nested
//! groups and the accounts that have it as their primary group. The object classes `groupOfNames`,
//! `group`, `groupOfUniqueNames` and `posixGroup` work. Groups of the same name are merged, also with a
//! group that was made in Jabiru. Groups over the limits (1,000 groups, 10,000 members each, 100,000 in
//! all) are not updated, and the log names them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use jabiru_accounts::auth::{
    AuthService, AuthServices, DirectoryEntry, DirectorySearch, OBJECT_SID,
    PRIMARY_GROUP_ATTRIBUTES, ServiceError,
};
use jabiru_xmpp::jid::{BareJid, Domain};
use tokio::time::timeout;

use crate::shared_groups::config::DirectoryGroupsConfig;
use crate::shared_groups::definition::{GROUPS_MAX, GroupDefinitions, MEMBERS_MAX, check_name};
use crate::shared_groups::distinguished_name::{dn_key, without_unique_id};

/// Maximum number of group memberships in all directories together. An account in three groups
/// counts three times. Reading fails above the limit, because every node stores a row for each
/// membership. This is an unmeasured default.
const MEMBERSHIPS_MAX: usize = 100_000;

/// Maximum number of requests for nested groups, each time that a domain's directory is read. This
/// is an unmeasured default: this many requests take a few seconds.
///
/// A member that is neither a known account nor a known group may be a nested group. Checking takes
/// one request. Once the limit is reached, further unknown members are left out.
const LOOKUPS_MAX: usize = 1_000;

/// Maximum number of follow-up requests for one group, if the directory returns the member list in
/// parts ("ranges"). Active Directory returns 1,500 members per part, so this is enough for the
/// [`MEMBERS_MAX`] members that a shared group may have.
const VALUE_PARTS_MAX: usize = 20;

/// Time limit for reading all groups. A timeout per request alone would allow a very long total,
/// because reading may take thousands of requests. This is an unmeasured default.
pub(super) const READING_TIME_MAX: Duration = Duration::from_secs(300);

/// The groups that were read from the directories of all domains.
#[derive(Debug, Default)]
pub struct DirectoryReading {
    /// The groups with their members.
    pub groups: GroupDefinitions,
    /// Groups with more than [`MEMBERS_MAX`] members. They are not in `groups`.
    pub oversized: BTreeSet<String>,
    /// Warnings for the log about groups and members that are missing from `groups`. The groups in
    /// `oversized` are missing too, but have no warning here.
    pub omissions: BTreeSet<String>,
    /// The domains whose directories were read.
    pub domains: BTreeSet<Domain>,
    /// The domains whose directories could not be read, each with the reason. `groups` may contain
    /// some members of these domains, but not all.
    pub failures: BTreeMap<Domain, ServiceError>,
    pub(super) memberships: usize,
}

/// The accounts and groups of one directory, indexed for finding the accounts in a group.
///
/// The keys of `accounts` and `groups` are distinguished names, normalised by [`dn_key`]. The
/// member lists in `groups` contain such names, or plain user names.
#[derive(Debug, Default)]
struct DirectoryIndex {
    /// The accounts for each user entry in the directory. An entry with several user names has
    /// several accounts.
    accounts: HashMap<String, Vec<BareJid>>,
    /// For each account, the name that rosters show. The name may be empty.
    names: HashMap<BareJid, String>,
    /// The members of each group.
    groups: HashMap<String, Vec<String>>,
    /// The entries of accounts, by the id of their primary group.
    by_primary_group: HashMap<String, Vec<String>>,
    /// Members that may be nested groups, each with its name as the directory has spelled it.
    unresolved: BTreeMap<String, String>,
}

/// Reads the groups of all domains whose accounts are in a directory. A partial failure is not an
/// error: [`DirectoryReading::failures`] lists the directories that could not be read.
///
/// # Errors
/// [`ServiceError`]: no directory could be read, or reading takes too long.
pub async fn read_groups(
    section: &DirectoryGroupsConfig,
    services: &AuthServices,
) -> Result<DirectoryReading, ServiceError> {
    let reading = timeout(READING_TIME_MAX, read_domains(section, services)).await;
    reading.unwrap_or_else(|_| {
        let text = "the directory is too slow: reading its groups takes longer than";
        Err(ServiceError::new(format!("{text} {READING_TIME_MAX:?}")))
    })
}

async fn read_domains(
    section: &DirectoryGroupsConfig,
    services: &AuthServices,
) -> Result<DirectoryReading, ServiceError> {
    let mut reading = DirectoryReading::default();
    for (domain, service) in services.domains() {
        let memberships = reading.memberships;
        if let Ok(domain) = Domain::parse(domain)
            && section.includes(&domain)
            && let Err(error) = reading.add_domain(section, &domain, service).await
        {
            // the members of a failed domain do not count towards `MEMBERSHIPS_MAX`
            reading.memberships = memberships;
            let error = ServiceError::new(format!("{domain}: {error}"));
            reading.failures.insert(domain, error);
        }
    }
    if reading.domains.is_empty()
        && let Some((_, error)) = reading.failures.pop_first()
    {
        return Err(error);
    }
    for name in &reading.oversized {
        reading.groups.remove(name);
    }
    Ok(reading)
}

impl DirectoryReading {
    async fn add_domain(
        &mut self,
        section: &DirectoryGroupsConfig,
        domain: &Domain,
        service: &AuthService,
    ) -> Result<(), ServiceError> {
        let name_attribute = &section.account_name_attribute;
        let Some(entries) = service.account_entries(domain, name_attribute).await else {
            return Ok(());
        };
        let mut index = DirectoryIndex::default();
        for entry in entries? {
            let accounts = service.accounts_of(&entry, domain);
            if accounts.is_empty() {
                continue;
            }
            let name = first_value(&entry, name_attribute).unwrap_or_default();
            index.names.extend(accounts.iter().map(|jid| (jid.clone(), name.clone())));
            let key = dn_key(&entry.dn);
            for id in primary_groups(&entry) {
                index.by_primary_group.entry(id).or_default().push(key.clone());
            }
            index.accounts.insert(key, accounts);
        }
        if index.accounts.is_empty() {
            // a mistake in the configuration is more likely than a company without accounts, so the
            // groups must not be removed
            let text = "auth.ldap.filter finds no account, or auth.ldap.bind_dn may not read any";
            return Err(ServiceError::new(text));
        }
        let search = DirectorySearch {
            base: section.base.clone(),
            filter: section.filter.clone(),
            attributes: std::iter::once(section.name_attribute.clone())
                .chain(membership_attributes(section))
                .collect(),
        };
        let entries = service.search(&search).await?;
        if entries.len() > GROUPS_MAX {
            return Err(ServiceError::new(format!(
                "directory_groups.filter finds {} groups: at most {GROUPS_MAX} are allowed",
                entries.len()
            )));
        }
        let mut found = BTreeMap::new();
        for entry in &entries {
            let key = dn_key(&entry.dn);
            index.add_members(entry, self.all_members(section, service, entry).await?);
            match first_value(entry, &section.name_attribute) {
                Some(name) => drop(found.insert(key, name)),
                None => drop(self.omissions.insert(format!(
                    "{}: its attribute {} is missing or cannot be the name of a group",
                    entry.dn, section.name_attribute
                ))),
            }
        }
        self.read_nested_groups(section, service, &mut index).await?;
        for (key, name) in found {
            self.add_group(name, &index, index.accounts_in(&key, domain))?;
        }
        self.domains.insert(domain.clone());
        Ok(())
    }

    /// Adds missing nested groups to `index`, with their members. A nested group is missing if the
    /// search with `directory_groups.filter` has not returned that group.
    async fn read_nested_groups(
        &mut self,
        section: &DirectoryGroupsConfig,
        service: &AuthService,
        index: &mut DirectoryIndex,
    ) -> Result<(), ServiceError> {
        let mut lookups = 0;
        let mut missing = Vec::new();
        while let Some((key, dn)) = index.unresolved.pop_first() {
            if !index.is_unknown(&key) {
                continue;
            }
            if lookups == LOOKUPS_MAX {
                self.omissions.insert(format!(
                    "more than {LOOKUPS_MAX} members of groups are not accounts: nested groups among them may be left out, unless directory_groups.filter finds them"
                ));
                break;
            }
            lookups += 1;
            let search = DirectorySearch {
                base: dn,
                filter: "(objectClass=*)".to_owned(),
                attributes: membership_attributes(section),
            };
            let entry = service.read_entry(&search).await?;
            let own_key = entry.as_ref().map(|entry| dn_key(&entry.dn));
            // the directory may know more spellings of a name than `dn_key`
            index.groups.insert(key.clone(), own_key.iter().cloned().collect());
            match entry.zip(own_key) {
                Some((entry, own_key)) if own_key == key || index.is_unknown(&own_key) => {
                    let members = self.all_members(section, service, &entry).await?;
                    index.add_members(&entry, members);
                }
                Some(_) => {}
                None => missing.push(search.base),
            }
        }
        if let Some(first) = missing.first() {
            self.omissions.insert(format!(
                "{} members of groups have no entry that auth.ldap.bind_dn may read, such as {first}",
                missing.len()
            ));
        }
        Ok(())
    }

    /// Returns all members of a group. If the directory returns the member list in parts, requests
    /// the remaining parts.
    async fn all_members(
        &mut self,
        section: &DirectoryGroupsConfig,
        service: &AuthService,
        entry: &DirectoryEntry,
    ) -> Result<Vec<String>, ServiceError> {
        let mut members = Vec::new();
        for attribute in &section.member_attributes {
            members.extend(self.members_in(attribute, service, entry).await?);
        }
        Ok(members)
    }

    async fn members_in(
        &mut self,
        attribute: &str,
        service: &AuthService,
        entry: &DirectoryEntry,
    ) -> Result<Vec<String>, ServiceError> {
        let (mut members, mut next) = values(entry, attribute);
        for _ in 0..VALUE_PARTS_MAX {
            let Some(start) = next else { break };
            let search = DirectorySearch {
                base: entry.dn.clone(),
                filter: "(objectClass=*)".to_owned(),
                attributes: vec![format!("{attribute};range={start}-*")],
            };
            let Some(part) = service.read_entry(&search).await? else { break };
            let (more, after) = values(&part, attribute);
            members.extend(more);
            next = after.filter(|after| *after > start);
        }
        if next.is_some() {
            let count = members.len();
            self.omissions.insert(format!("{}: only its first {count} members are read", entry.dn));
        }
        Ok(members)
    }

    /// Adds accounts to a group. The group may already have accounts from the directory of another
    /// domain.
    fn add_group(
        &mut self,
        name: String,
        index: &DirectoryIndex,
        accounts: HashSet<&BareJid>,
    ) -> Result<(), ServiceError> {
        let group = self.groups.entry(name.clone()).or_default();
        if group.accounts.len() + accounts.len() > MEMBERS_MAX {
            self.oversized.insert(name);
            return Ok(());
        }
        self.memberships += accounts.len();
        if self.groups.len() > GROUPS_MAX || self.memberships > MEMBERSHIPS_MAX {
            return Err(ServiceError::new(format!(
                "directory_groups.filter finds more than {GROUPS_MAX} groups, or more than {MEMBERSHIPS_MAX} members in all"
            )));
        }
        let group = self.groups.entry(name).or_default();
        for jid in accounts {
            let name = index.names.get(jid).cloned().unwrap_or_default();
            group.accounts.insert(jid.clone(), name);
        }
        Ok(())
    }
}

impl DirectoryIndex {
    /// Adds the group `entry`, with the members that it lists and the accounts whose primary group
    /// it is.
    fn add_members(&mut self, entry: &DirectoryEntry, listed: Vec<String>) {
        let ids = group_ids(entry);
        let primary = ids.iter().filter_map(|id| self.by_primary_group.get(id));
        let mut members: Vec<String> = primary.flatten().cloned().collect();
        for member in &listed {
            let member = without_unique_id(member);
            let key = dn_key(member);
            if self.is_unknown(&key) {
                self.unresolved.insert(key.clone(), member.to_owned());
            }
            members.push(key);
        }
        self.groups.insert(dn_key(&entry.dn), members);
    }

    /// Whether `member` refers to a directory entry that has not been read yet. `member` is a value
    /// from a group's member list: a distinguished name or a plain user name. Returns `false` for a
    /// user name.
    fn is_unknown(&self, member: &str) -> bool {
        member.contains('=')
            && !self.accounts.contains_key(member)
            && !self.groups.contains_key(member)
    }

    /// The accounts in a group, and in the groups that are its members. Members that are given as
    /// user names are accounts of `domain`.
    fn accounts_in(&self, group: &str, domain: &Domain) -> HashSet<&BareJid> {
        let (mut accounts, mut seen, mut pending) = (HashSet::new(), HashSet::new(), vec![group]);
        while let Some(group) = pending.pop() {
            if !seen.insert(group) {
                continue;
            }
            for member in self.groups.get(group).into_iter().flatten() {
                if let Some(jids) = self.accounts.get(member) {
                    accounts.extend(jids);
                } else if let Some(jid) = self.account_named(member, domain) {
                    accounts.insert(jid);
                } else {
                    pending.push(member);
                }
            }
        }
        accounts
    }

    /// The account that `name` stands for: a user name in `domain`, or an address.
    fn account_named(&self, name: &str, domain: &Domain) -> Option<&BareJid> {
        if name.contains('=') {
            return None;
        }
        let jid = BareJid::of_account(name, domain).or_else(|_| BareJid::parse(name)).ok()?;
        self.names.get_key_value(&jid).map(|(jid, _)| jid)
    }
}

/// Returns the values of an attribute in `entry`, and the index of the next value to request if the
/// directory has more.
///
/// Active Directory returns a long list of values in ranges, and appends the range to the
/// attribute's name: `member;range=0-1499`, or `member;range=1500-*` for the last range.
fn values(entry: &DirectoryEntry, attribute: &str) -> (Vec<String>, Option<usize>) {
    let attribute = attribute.to_lowercase();
    let mut values = entry.attributes.get(&attribute).cloned().unwrap_or_default();
    let mut next = None;
    for (name, part) in &entry.attributes {
        let range = name.strip_prefix(&*attribute).and_then(|rest| rest.strip_prefix(";range="));
        if let Some((_, last)) = range.and_then(|range| range.split_once('-')) {
            values.extend_from_slice(part);
            next = last.parse::<usize>().ok().and_then(|last| last.checked_add(1));
        }
    }
    (values, next)
}

/// The first value of an attribute. `None` if there is none, or if it is not valid as the name of a
/// group or member.
fn first_value(entry: &DirectoryEntry, attribute: &str) -> Option<String> {
    let value = entry.attributes.get(&attribute.to_lowercase())?.first()?.trim();
    check_name(value).is_ok().then(|| value.to_owned())
}

/// The ids by which an account's entry names its primary group.
fn primary_groups(entry: &DirectoryEntry) -> Vec<String> {
    let unix = first_value(entry, "gidNumber").map(|number| format!("gid {number}"));
    let relative = first_value(entry, "primaryGroupID");
    // the number is unique only within the account's domain
    let sid = first_value(entry, OBJECT_SID).zip(relative.as_ref());
    let sid = sid.and_then(|(sid, id)| Some(format!("{}-{id}", sid.rsplit_once('-')?.0)));
    let windows = sid.or(relative.map(|id| format!("rid {id}")));
    unix.into_iter().chain(windows).collect()
}

/// The ids by which accounts may name this group as their primary one.
fn group_ids(entry: &DirectoryEntry) -> Vec<String> {
    // a member that is not an account may be a person, whose `gidNumber` is that of a group
    if ["uidNumber", "primaryGroupID"].iter().any(|name| first_value(entry, name).is_some()) {
        return Vec::new();
    }
    let unix = first_value(entry, "gidNumber").map(|number| format!("gid {number}"));
    let sid = first_value(entry, OBJECT_SID);
    let relative = sid.as_ref().and_then(|sid| Some(sid.rsplit_once('-')?.1.to_owned()));
    let relative = relative.or_else(|| first_value(entry, "primaryGroupToken"));
    unix.into_iter().chain(sid).chain(relative.map(|id| format!("rid {id}"))).collect()
}

/// The attributes of a group that say who its members are.
fn membership_attributes(section: &DirectoryGroupsConfig) -> Vec<String> {
    let listed = section.member_attributes.iter().cloned();
    listed.chain(PRIMARY_GROUP_ATTRIBUTES.map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(attributes: &[(&str, &[&str])]) -> DirectoryEntry {
        let values = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect();
        let attributes = attributes.iter().map(|(name, list)| ((*name).to_owned(), values(list)));
        DirectoryEntry { dn: "cn=x".into(), attributes: attributes.collect() }
    }

    #[test]
    fn primary_groups_of_unix_and_active_directory_are_found() {
        let is_member = |account: &[(&str, &[&str])], group: &[(&str, &[&str])]| {
            primary_groups(&entry(account)).iter().any(|id| group_ids(&entry(group)).contains(id))
        };
        assert!(is_member(&[("gidnumber", &["513"])], &[("gidnumber", &["513"])]));
        assert!(!is_member(&[("gidnumber", &["513"])], &[("primarygrouptoken", &["513"])]));
        let person: [(&str, &[&str]); 2] = [("gidnumber", &["513"]), ("uidnumber", &["1"])];
        assert!(!is_member(&person, &person));
        assert!(is_member(&[("primarygroupid", &["513"])], &[("primarygrouptoken", &["513"])]));
        let user: [(&str, &[&str]); 2] =
            [("primarygroupid", &["513"]), ("objectsid", &["S-1-5-21-7-1104"])];
        assert!(is_member(&user, &[("objectsid", &["S-1-5-21-7-513"])]));
        assert!(!is_member(&user, &[("objectsid", &["S-1-5-21-8-513"])]), "another domain");
    }

    #[test]
    fn active_directory_sends_members_in_parts() {
        let part = entry(&[("member", &[]), ("member;range=0-1", &["a", "b"])]);
        assert_eq!(values(&part, "member"), (vec!["a".into(), "b".into()], Some(2)));
        let last = entry(&[("member;range=2-*", &["c"])]);
        assert_eq!(values(&last, "Member"), (vec!["c".into()], None));
        assert_eq!(values(&entry(&[("member", &["a"])]), "member"), (vec!["a".into()], None));
    }

    #[test]
    fn members_of_nested_groups_are_found_once() {
        let domain = Domain::parse("im").expect("a domain");
        let jid = |name: &str| BareJid::of_account(name, &domain).expect("a user name");
        let mut index = DirectoryIndex::default();
        for name in ["romeo", "juliet", "nurse"] {
            index.accounts.insert(format!("uid={name}"), vec![jid(name)]);
            index.names.insert(jid(name), String::new());
        }
        // an entry with two user names
        index.accounts.entry("uid=romeo".into()).or_default().push(jid("rmontague"));
        let members = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect();
        // two groups that contain each other, and user names as posixGroup has them
        index.groups.insert("cn=a".into(), members(&["uid=romeo", "cn=b", "uid=gone"]));
        index.groups.insert("cn=b".into(), members(&["cn=a", "juliet", "nurse@im", "nobody"]));
        let accounts = index.accounts_in("cn=a", &domain);
        let mut accounts: Vec<&str> = accounts.into_iter().map(BareJid::as_str).collect();
        accounts.sort_unstable();
        assert_eq!(accounts, ["juliet@im", "nurse@im", "rmontague@im", "romeo@im"]);
        assert!(index.is_unknown("uid=gone") && !index.is_unknown("cn=b"));
        assert!(!index.is_unknown("nobody"));
    }

    #[test]
    fn group_with_too_many_members_is_left_out() {
        let mut index = DirectoryIndex::default();
        for number in 0..=MEMBERS_MAX {
            let jid = BareJid::parse(&format!("u{number}@im")).expect("an address");
            index.names.insert(jid, String::new());
        }
        let mut reading = DirectoryReading::default();
        let all: HashSet<&BareJid> = index.names.keys().collect();
        let few: HashSet<&BareJid> = index.names.keys().take(2).collect();
        assert_eq!(reading.add_group("All".into(), &index, all), Ok(()));
        assert_eq!(reading.add_group("Few".into(), &index, few), Ok(()));
        assert_eq!(reading.oversized, BTreeSet::from(["All".to_owned()]));
        assert_eq!(reading.groups["Few"].accounts.len(), 2);
    }
}
