//! What operators can do with shared groups, for `actions` and `jabiru ctl`.

use std::collections::{BTreeMap, BTreeSet};

use jabiru_router::extension::Modules;
use jabiru_store::change::{ChangeConfirmation, DurableChange};
use jabiru_store::schema::TableSchema;
use serde::{Deserialize, Serialize, Serializer};

use crate::operator::ActionError;
use crate::shared_groups::definition::{
    GROUPS_MAX, GroupDefinition, GroupDefinitions, GroupMember, MEMBERS_MAX, check_name,
};
use crate::shared_groups::stored::{COMMANDS, StatedRows, address, member_key};
use crate::shared_groups::{GroupSource, SharedGroups, merge_sources};

/// The tables that these operations change.
pub const TABLES_OF_COMMANDS: &[TableSchema] = &[COMMANDS.schema()];

/// A shared group without its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GroupInfo {
    /// The name of the group.
    pub group: String,
    /// The name that rosters show for the group.
    pub label: String,
    /// The groups that this group sees. This group's members have the members of those groups in
    /// their rosters.
    pub sees: BTreeSet<String>,
    /// Number of members. A member can be a whole domain, which counts as one.
    pub count: usize,
    /// Where the group is defined: one or more of `configuration`, `command` and `directory`.
    #[serde(default)]
    pub sources: Vec<String>,
}

/// A shared group with its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GroupMembers {
    /// The name of the group.
    pub group: String,
    /// The name that rosters show for the group.
    pub label: String,
    /// The groups that this group sees. This group's members have the members of those groups in
    /// their rosters.
    pub sees: BTreeSet<String>,
    /// The members of the group.
    pub members: Vec<GroupMemberInfo>,
}

/// A member of a shared group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GroupMemberInfo {
    /// An account, or a domain with all its accounts.
    pub member: String,
    /// The member's name in rosters; may be empty.
    pub name: String,
    /// Where the member was added: `command`, `configuration` or `directory`. Commands can remove
    /// only members that were added by `command`.
    pub by: String,
}

/// New properties of a shared group. `None` leaves a property unchanged, and an empty label or list
/// restores the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub struct GroupSettings {
    /// The label that rosters show for the group. Default: the name by which commands refer to the
    /// group.
    #[arg(long, value_name = "TEXT")]
    pub label: Option<String>,
    /// A group that the edited group sees in its rosters. Repeat the option for several groups. The
    /// list replaces the previous one, so include the edited group if its members are to see each
    /// other. An empty value restores the default: the group sees only itself.
    #[arg(long, value_name = "GROUP")]
    #[serde(serialize_with = "without_empty_names")]
    pub sees: Option<Vec<String>>,
}

/// On the command line, an empty name stands for the empty list.
fn without_empty_names<S: Serializer>(
    names: &Option<Vec<String>>,
    to: S,
) -> Result<S::Ok, S::Error> {
    let names = names.as_ref().map(|names| names.iter().filter(|name| !name.is_empty()));
    names.map(Vec::from_iter).serialize(to)
}

/// Lists all shared groups, whether they are defined by the configuration, by commands or by an
/// LDAP directory.
///
/// # Errors
///
/// [`ActionError`].
pub fn list(modules: &Modules) -> Result<Vec<GroupInfo>, ActionError> {
    let by_source = SharedGroups::of(modules).by_source()?;
    let mut sources: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (source, groups) in &by_source {
        for name in groups.keys() {
            sources.entry(name.clone()).or_default().push(source.word().to_owned());
        }
    }
    let info = |(name, group): (String, GroupDefinition)| GroupInfo {
        label: label_or_name(&name, &group),
        sees: sees(&name, &group),
        count: group.accounts.len() + group.domains.len(),
        sources: sources.remove(&name).unwrap_or_default(),
        group: name,
    };
    Ok(merge_sources(by_source).into_iter().map(info).collect())
}

/// Returns a shared group with its members.
///
/// # Errors
///
/// [`ActionError`].
pub fn show(modules: &Modules, name: &str) -> Result<GroupMembers, ActionError> {
    let by_source = SharedGroups::of(modules).by_source()?.into_iter();
    let by_source: Vec<(GroupSource, GroupDefinition)> =
        by_source.filter_map(|(source, mut groups)| Some((source, groups.remove(name)?))).collect();
    if by_source.is_empty() {
        return Err(no_such_group(name));
    }
    let mut group = GroupDefinition::default();
    by_source.iter().for_each(|(_, definition)| group.merge(definition.clone()));
    let info = |member: GroupMember| {
        let sources = by_source.iter().filter(|(_, definition)| definition.contains(&member));
        let sources = sources.map(|(source, _)| *source);
        let by = sources.min_by_key(|source| *source != GroupSource::Command);
        let (member, name) = match member {
            GroupMember::Account(jid, name) => (jid.to_string(), name),
            GroupMember::Domain(domain) => (domain.to_string(), String::new()),
        };
        GroupMemberInfo { member, name, by: by.map_or("", GroupSource::word).to_owned() }
    };
    Ok(GroupMembers {
        label: label_or_name(name, &group),
        sees: sees(name, &group),
        members: group.members().map(info).collect(),
        group: name.to_owned(),
    })
}

/// Creates a shared group. Each of `members` is an account (`user@domain` or `Name <user@domain>`)
/// or a domain with all its accounts.
///
/// # Errors
///
/// [`ActionError`].
pub async fn add(
    modules: &Modules,
    name: &str,
    settings: GroupSettings,
    members: &[String],
) -> Result<ChangeConfirmation, ActionError> {
    check_group_name("group", name)?;
    let all = SharedGroups::of(modules).all()?;
    if all.contains_key(name) {
        return Err(ActionError::Refused(format!("there is a group {name:?} already")));
    }
    if all.len() >= GROUPS_MAX {
        return Err(ActionError::Refused(format!("there are {GROUPS_MAX} groups already")));
    }
    let members = parse_members(modules, members)?;
    change_commanded(modules, None, |groups| {
        let group = groups.entry(name.to_owned()).or_default();
        settings.apply(group)?;
        members.into_iter().for_each(|member| group.add(member));
        check_size(name, group)
    })
    .await
}

/// Changes the settings of a group: the name that rosters show for it, and which groups its members
/// see in their rosters.
///
/// # Errors
///
/// [`ActionError`].
pub async fn set(
    modules: &Modules,
    name: &str,
    settings: GroupSettings,
) -> Result<ChangeConfirmation, ActionError> {
    // the configuration has priority over commands
    if SharedGroups::of(modules).configured().contains_key(name) {
        let text = format!("the group {name:?} is defined in the configuration: change it there");
        return Err(ActionError::Refused(text));
    }
    if !SharedGroups::of(modules).all()?.contains_key(name) {
        return Err(no_such_group(name));
    }
    let stated = Some(StatedRows::Settings(name));
    change_commanded(modules, stated, |groups| {
        settings.apply(groups.entry(name.to_owned()).or_default())
    })
    .await
}

/// Removes a group that was created by a command. Its members keep the contacts that they added to
/// their rosters themselves.
///
/// # Errors
///
/// [`ActionError`].
pub async fn remove(modules: &Modules, name: &str) -> Result<ChangeConfirmation, ActionError> {
    let mut others = SharedGroups::of(modules).all()?;
    if SharedGroups::of(modules).configured().contains_key(name) {
        let text = format!("the group {name:?} is defined in the configuration: remove it there");
        return Err(ActionError::Refused(text));
    }
    if !SharedGroups::of(modules).read_command_groups()?.contains_key(name) {
        return Err(match others.remove(name) {
            None => no_such_group(name),
            Some(_) => {
                ActionError::Refused(format!("the group {name:?} is defined in the LDAP directory"))
            }
        });
    }
    change_commanded(modules, None, |groups| {
        groups.remove(name);
        Ok(())
    })
    .await
}

/// Adds members to a group, or changes the names that rosters show for them. Each of `members` is
/// an account (`user@domain` or `Name <user@domain>`) or a domain with all its accounts. The group
/// may also be one that the configuration or a directory defines.
///
/// # Errors
///
/// [`ActionError`].
pub async fn add_members(
    modules: &Modules,
    name: &str,
    members: &[String],
) -> Result<ChangeConfirmation, ActionError> {
    if !SharedGroups::of(modules).all()?.contains_key(name) {
        return Err(no_such_group(name));
    }
    let members = parse_members(modules, members)?;
    change_commanded(modules, Some(StatedRows::Members(name, &members)), |groups| {
        let group = groups.entry(name.to_owned()).or_default();
        members.iter().for_each(|member| group.add(member.clone()));
        check_size(name, group)
    })
    .await
}

/// Removes members from a group.
///
/// # Errors
///
/// [`ActionError`]. If one of the members cannot be removed, none is.
pub async fn remove_members(
    modules: &Modules,
    name: &str,
    members: &[String],
) -> Result<ChangeConfirmation, ActionError> {
    let mut all =
        SharedGroups::of(modules).all()?.remove(name).ok_or_else(|| no_such_group(name))?;
    change_commanded(modules, None, |groups| {
        let group = groups.entry(name.to_owned()).or_default();
        for text in members {
            let member = text.parse().map_err(|error| ActionError::argument("member", error))?;
            if group.remove(&member) {
                continue;
            }
            return Err(match all.remove(&member) {
                true => ActionError::Refused(format!(
                    "the configuration or a directory has put {member} into the group {name:?}"
                )),
                false => ActionError::Missing(format!("{member} is not in the group {name:?}")),
            });
        }
        // the configuration defines the group, so an empty row is not needed
        if *group == GroupDefinition::default()
            && SharedGroups::of(modules).configured().contains_key(name)
        {
            groups.remove(name);
        }
        Ok(())
    })
    .await
}

/// The change that removes a member whom this node does not know. `None` if no group can have it.
pub fn member_removal(name: &str, member: &str) -> Option<DurableChange> {
    check_name(name).ok()?;
    let member: GroupMember = member.parse().ok()?;
    Some(COMMANDS.remove(&member_key(name, &address(&member))))
}

impl GroupSettings {
    fn apply(self, group: &mut GroupDefinition) -> Result<(), ActionError> {
        if let Some(label) = self.label {
            if !label.is_empty() {
                check_group_name("label", &label)?;
            }
            group.label = label;
        }
        if let Some(sees) = self.sees {
            sees.iter().try_for_each(|name| check_group_name("sees", name))?;
            group.sees = Some(BTreeSet::from_iter(sees)).filter(|sees| !sees.is_empty());
        }
        Ok(())
    }
}

/// Applies `change` to the group definitions that come from operators' commands, and stores the
/// result.
///
/// A group from the configuration or from LDAP can also have a definition from commands. That
/// definition holds what commands have added to the group, such as members.
pub(super) async fn change_commanded(
    modules: &Modules,
    stated: Option<StatedRows<'_>>,
    change: impl FnOnce(&mut GroupDefinitions) -> Result<(), ActionError>,
) -> Result<ChangeConfirmation, ActionError> {
    let before = SharedGroups::of(modules).read_command_groups()?;
    let mut after = before.clone();
    change(&mut after)?;
    Ok(SharedGroups::of(modules).save_command_groups(&before, &after, stated).await?)
}

fn parse_members(modules: &Modules, members: &[String]) -> Result<Vec<GroupMember>, ActionError> {
    let wrong = |message: String| ActionError::argument("member", message);
    let parse = |text: &String| {
        let member: GroupMember =
            text.parse().map_err(|error| wrong(format!("{text:?}: {error}")))?;
        match &member {
            GroupMember::Account(jid, _) if modules.serves(jid.domain()) => {
                // an account of an external service exists here only after its first login
                let is_outside = modules.accounts.auth_service(jid).is_some();
                match is_outside || modules.accounts.exists(jid)? {
                    true => Ok(member),
                    false => Err(wrong(format!("{jid}: there is no such account"))),
                }
            }
            GroupMember::Domain(domain) if modules.serves(domain.as_str()) => Ok(member),
            _ => Err(wrong(format!("{member}: its domain is not served here"))),
        }
    };
    members.iter().map(parse).collect()
}

fn check_size(name: &str, group: &GroupDefinition) -> Result<(), ActionError> {
    match group.accounts.len() > MEMBERS_MAX {
        true => Err(ActionError::Refused(format!("{name:?} has more than {MEMBERS_MAX} members"))),
        false => Ok(()),
    }
}

pub(super) fn check_group_name(argument: &'static str, name: &str) -> Result<(), ActionError> {
    check_name(name).map_err(|error| ActionError::argument(argument, error))
}

fn no_such_group(name: &str) -> ActionError {
    ActionError::Missing(format!("there is no group {name:?}"))
}

fn label_or_name(name: &str, group: &GroupDefinition) -> String {
    if group.label.is_empty() { name.to_owned() } else { group.label.clone() }
}

fn sees(name: &str, group: &GroupDefinition) -> BTreeSet<String> {
    group.sees.clone().unwrap_or_else(|| BTreeSet::from([name.to_owned()]))
}
