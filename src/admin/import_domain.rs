//! Converts imported data that belongs to a domain and to no account: shared groups, invitations
//! and tombstones. It is imported after all accounts, because it names them.

use std::collections::BTreeSet;

use jabiru_features::invitations::Invites;
use jabiru_features::muc::closed_room::{self, ClosedRoom};
use jabiru_features::muc::fields::ROOMS;
use jabiru_session_manager::accounts::AccountStore;
use jabiru_session_manager::accounts::removed_names::RemovedName;
use jabiru_session_manager::groups::definition::{
    GROUPS_MAX, GroupDefinition, GroupDefinitions, GroupMember, MEMBERS_MAX, check_name,
};
use jabiru_session_manager::groups::import_changes;
use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_store::fields::without_field_times;
use jabiru_util::unix_time::now_seconds;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Domain, Jid};

use crate::Admin;
use crate::import_converter::remarks::Remarks;
use crate::import_converter::seconds;
use crate::import_elements::PIE_JABIRU;

/// Maximum size in bytes of the reason in a tombstone, as for a room that is destroyed here.
const REASON_BYTES_MAX: usize = 1_023;

/// Converts one part of the data of a domain.
pub(super) struct DomainConverter<'a> {
    admin: &'a Admin,
    /// Empty for the groups of a Jabiru cluster, which belong to no domain.
    domain: &'a str,
    /// The accounts that a dry run would have created.
    planned_accounts: &'a [String],
    /// The groups that exist here, and those that were converted.
    groups: GroupDefinitions,
    /// The names of the groups of other domains.
    foreign_groups: BTreeSet<String>,
    pub(super) remarks: Remarks,
}

impl<'a> DomainConverter<'a> {
    pub(super) fn new(
        admin: &'a Admin,
        domain: &'a str,
        planned_accounts: &'a [String],
    ) -> Result<Self, StoreError> {
        let groups = admin.modules.contacts.groups().all()?;
        let is_foreign = |group: &GroupDefinition| {
            let accounts = group.accounts.keys().map(BareJid::domain);
            let domains: BTreeSet<&str> =
                accounts.chain(group.domains.iter().map(Domain::as_str)).collect();
            !domain.is_empty() && !domains.is_empty() && !domains.contains(domain)
        };
        let foreign_groups = groups.iter().filter(|(_, group)| is_foreign(group));
        let foreign_groups = foreign_groups.map(|(name, _)| name.clone()).collect();
        Ok(Self {
            admin,
            domain,
            planned_accounts,
            groups,
            foreign_groups,
            remarks: Remarks::default(),
        })
    }

    /// Returns the rows for one element, or why it is left out.
    pub(super) fn convert(&mut self, element: &Element) -> Result<Vec<DurableChange>, String> {
        let modules = &self.admin.modules;
        let has_rooms = modules.muc_domains.contains(self.domain);
        if !self.domain.is_empty() && !has_rooms && !modules.serves(self.domain) {
            return Err("its domain is not served here".into());
        }
        match (element.name.as_str(), element.ns.as_str()) {
            ("group", PIE_JABIRU) => self.convert_group(element),
            ("invitation", PIE_JABIRU) => {
                let inviter = element.attribute("inviter").filter(|inviter| !inviter.is_empty());
                let inviter = inviter.map(|inviter| self.existing_account(inviter)).transpose()?;
                let row = Invites::of(modules).import_change(self.domain, inviter, element);
                Ok(vec![row.map_err(|why| format!("an invitation: {why}"))?])
            }
            ("tombstone", PIE_JABIRU) => {
                let name = element.attribute("name").unwrap_or_default();
                let jid = BareJid::parse(&format!("{name}@{}", self.domain));
                let jid =
                    jid.map_err(|_| format!("the tombstone of {name}: the name is not valid"))?;
                let rows = match has_rooms {
                    true => self.convert_destroyed_room(&jid, element),
                    false => self.convert_removed_account(&jid, element),
                };
                rows.map_err(|why| format!("the tombstone of {jid}: {why}"))
            }
            (name, ns) => Err(format!("<{name} xmlns='{ns}'/> is not supported")),
        }
    }

    /// A name without an account must not stay in a group: a stranger could register it.
    fn existing_account(&self, address: &str) -> Result<BareJid, String> {
        let missing = || format!("{address}: there is no such account");
        let jid = BareJid::parse(address).map_err(|_| missing())?;
        let accounts = &self.admin.modules.accounts;
        let exists = self.admin.modules.serves(jid.domain())
            && (accounts.auth_service(&jid).is_some()
                || self.planned_accounts.iter().any(|planned| planned == address)
                || accounts.exists(&jid).map_err(|error| error.to_string())?);
        if exists { Ok(jid) } else { Err(missing()) }
    }

    /// The name of a group here. Other servers keep the groups of their domains apart, so two
    /// groups of one name must not become one.
    fn group_name(&mut self, group: &Element) -> Result<String, String> {
        let mut name = group.attribute("name").unwrap_or_default().to_owned();
        if self.foreign_groups.contains(&name) {
            let new = format!("{name}@{}", self.domain);
            self.remarks.warn(format!("another domain has a group {name}: this one is {new}"));
            name = new;
        }
        check_name(&name).map_err(|error| format!("the group {name}: {error}"))?;
        Ok(name)
    }

    /// Converts a group without its members, or one member.
    fn convert_group(&mut self, element: &Element) -> Result<Vec<DurableChange>, String> {
        let name = self.group_name(element)?;
        if !self.groups.contains_key(&name) && self.groups.len() >= GROUPS_MAX {
            return Err(format!("the group {name}: there are {GROUPS_MAX} groups already"));
        }
        self.remarks.add_unread(element, &["name", "label"], &["sees", "member"]);
        let mut group = GroupDefinition::default();
        if let Some(member) = element.find("member", PIE_JABIRU) {
            group.add(self.member(member).map_err(|why| format!("the group {name}: {why}"))?);
            let known = self.groups.entry(name.clone()).or_default();
            let is_new = group.members().any(|member| !known.contains(&member));
            if is_new && known.accounts.len() >= MEMBERS_MAX {
                return Err(format!("the group {name}: it has {MEMBERS_MAX} members already"));
            }
            known.merge(group.clone());
            // without the row of the group, which its own element brings
            return Ok(import_changes(&name, &group).split_off(1));
        }
        let label = element.attribute("label").filter(|label| !label.is_empty());
        let label = label.or(element.attribute("name")).filter(|label| *label != name);
        match label.map(|label| (label, check_name(label))) {
            Some((label, Ok(()))) => label.clone_into(&mut group.label),
            Some((_, Err(error))) => {
                let why = format!("the label of the group {name}: {error}");
                self.remarks.add("labels of shared groups", why);
            }
            None => {}
        }
        if let Some(sees) = element.find("sees", PIE_JABIRU) {
            let sees = sees.elements().map(|seen| self.group_name(seen));
            group.sees = Some(sees.collect::<Result<_, _>>()?);
        }
        self.groups.entry(name.clone()).or_default();
        Ok(import_changes(&name, &group))
    }

    fn member(&mut self, member: &Element) -> Result<GroupMember, String> {
        self.remarks.add_unread(member, &["jid", "name"], &[]);
        let address = member.attribute("jid").unwrap_or_default();
        if !address.contains('@') {
            let domain = Domain::parse(address).ok();
            let domain = domain.filter(|domain| self.admin.modules.serves(domain.as_str()));
            return domain.map(GroupMember::Domain).ok_or(format!("{address} is not served here"));
        }
        let name = member.attribute("name").unwrap_or_default();
        if !name.is_empty() {
            check_name(name).map_err(|error| format!("{address}: {error}"))?;
        }
        Ok(GroupMember::Account(self.existing_account(address)?, name.to_owned()))
    }

    fn convert_destroyed_room(
        &self,
        jid: &BareJid,
        tombstone: &Element,
    ) -> Result<Vec<DurableChange>, String> {
        let stored = self.admin.durable.loaded(jid.as_str()).and_then(|rows| rows.get(&ROOMS, &()));
        let stored = stored.map_err(|error| error.to_string())?;
        if stored
            .is_some_and(|row| closed_room::persistent_room(without_field_times(&row)).is_some())
        {
            return Err("there is such a room".into());
        }
        let mut reason = tombstone.own_text();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        let successor = tombstone.attribute("moved-to").and_then(|jid| Jid::parse(jid).ok());
        let row = ClosedRoom::new(removal_time(tombstone), Some(reason), successor).encode();
        match ClosedRoom::is_expired_row(&row, now_seconds()) {
            true => Err("it has expired".into()),
            false => Ok(vec![ROOMS.put(jid.as_str(), &(), &row.into())]),
        }
    }

    fn convert_removed_account(
        &mut self,
        jid: &BareJid,
        tombstone: &Element,
    ) -> Result<Vec<DurableChange>, String> {
        if self.existing_account(jid.as_str()).is_ok() {
            return Err("there is such an account".into());
        }
        let at_millis = removal_time(tombstone) * 1_000;
        let removed = RemovedName { at_millis, is_complete: true };
        if !self.admin.modules.accounts.is_kept(removed) {
            self.remarks.warn(
                "anyone may register the name of an account that was removed longer ago than \
                 [register] removed_names_kept: to prevent that, raise it and import again"
                    .into(),
            );
            return Err("it is older than [register] removed_names_kept".into());
        }
        Ok(vec![AccountStore::removed_name_change(jid, removed)])
    }
}

/// When the account or room of a tombstone was removed. If that is unknown, the tombstone is new.
fn removal_time(tombstone: &Element) -> u64 {
    Some(seconds(tombstone, "at")).filter(|at| *at > 0).unwrap_or_else(now_seconds)
}
