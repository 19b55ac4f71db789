//! Takes over the shared groups of another server.

use std::collections::BTreeSet;

use jabiru_store::change::DurableChange;
use jabiru_store::engine::StoreError;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::Domain;

use crate::operator::import::{DomainImport, Importer};
use crate::operator::import_elements::PIE_JABIRU;
use crate::shared_groups::SharedGroups;
use crate::shared_groups::definition::{
    GROUPS_MAX, GroupDefinition, GroupDefinitions, GroupMember, MEMBERS_MAX, check_name,
};
use crate::shared_groups::stored::import_changes;

/// Converts the groups in one part of the data of a domain.
struct GroupImporter {
    /// The groups that exist here, and those that were converted.
    groups: GroupDefinitions,
    /// The names of the groups of other domains.
    foreign_groups: BTreeSet<String>,
}

pub(super) fn importer(import: &DomainImport<'_>) -> Result<Importer, StoreError> {
    let (groups, domain) = (SharedGroups::of(import.modules).all()?, import.domain);
    let is_foreign = |group: &GroupDefinition| !domain.is_empty() && !group.is_of(domain);
    let foreign_groups = groups.iter().filter(|(_, group)| is_foreign(group));
    let foreign_groups = foreign_groups.map(|(name, _)| name.clone()).collect();
    let mut importer = GroupImporter { groups, foreign_groups };
    Ok(Box::new(move |import, element| importer.convert(import, element)))
}

impl GroupImporter {
    /// The name of a group here. Other servers keep the groups of their domains apart, so two
    /// groups of one name must not become one.
    fn group_name(&self, import: &mut DomainImport<'_>, group: &Element) -> Result<String, String> {
        let mut name = group.attribute("name").unwrap_or_default().to_owned();
        if self.foreign_groups.contains(&name) {
            let new = format!("{name}@{}", import.domain);
            import.remarks.warn(format!("another domain has a group {name}: this one is {new}"));
            name = new;
        }
        check_name(&name).map_err(|error| format!("the group {name}: {error}"))?;
        Ok(name)
    }

    /// Converts a group without its members, or one member.
    fn convert(
        &mut self,
        import: &mut DomainImport<'_>,
        element: &Element,
    ) -> Result<Vec<DurableChange>, String> {
        let name = self.group_name(import, element)?;
        if !self.groups.contains_key(&name) && self.groups.len() >= GROUPS_MAX {
            return Err(format!("the group {name}: there are {GROUPS_MAX} groups already"));
        }
        import.remarks.add_unread(element, &["name", "label"], &["sees", "member"]);
        let mut group = GroupDefinition::default();
        if let Some(member) = element.find("member", PIE_JABIRU) {
            group.add(
                read_member(import, member).map_err(|why| format!("the group {name}: {why}"))?,
            );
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
                import.remarks.add("labels of shared groups", why);
            }
            None => {}
        }
        if let Some(sees) = element.find("sees", PIE_JABIRU) {
            let sees = sees.elements().map(|seen| self.group_name(import, seen));
            group.sees = Some(sees.collect::<Result<_, _>>()?);
        }
        self.groups.entry(name.clone()).or_default();
        Ok(import_changes(&name, &group))
    }
}

fn read_member(import: &mut DomainImport<'_>, member: &Element) -> Result<GroupMember, String> {
    import.remarks.add_unread(member, &["jid", "name"], &[]);
    let address = member.attribute("jid").unwrap_or_default();
    if !address.contains('@') {
        let domain = Domain::parse(address).ok();
        let domain = domain.filter(|domain| import.modules.serves(domain.as_str()));
        return domain.map(GroupMember::Domain).ok_or(format!("{address} is not served here"));
    }
    let name = member.attribute("name").unwrap_or_default();
    if !name.is_empty() {
        check_name(name).map_err(|error| format!("{address}: {error}"))?;
    }
    Ok(GroupMember::Account(import.existing_account(address)?, name.to_owned()))
}
