//! Actions on shared groups.

use std::collections::BTreeSet;

use clap::Args;
use jabiru_router::extension::Modules;
use jabiru_router::request_identity::is_repeated;
use jabiru_util::terminal::single_line;
use jabiru_xml::element::Element;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::feature::ExportSink;
use crate::operator::ad_hoc::{AdHocOutcome, AdHocRequest, AdHocResult, removed};
use crate::operator::catalog::Catalog;
use crate::operator::command::{ActionName, CommandResult, Printed, Terminal};
use crate::operator::form::{FormField, FormFieldType};
use crate::operator::import_elements::{PIE_JABIRU, shared_group};
use crate::operator::scope::Scope;
use crate::operator::text::{join_names, table};
use crate::operator::{ActionError, ActionResult, NoInput, stored};
use crate::shared_groups::operations::{self, GroupInfo, GroupMembers, GroupSettings};

const LIST: ActionName<NoInput, GroupList> = ActionName::new("group list");
const SHOW: ActionName<OfGroup, GroupMembers> = ActionName::new("group show");

const GROUP: FormField = FormField::required("group", FormFieldType::Text, "The name of the group");
const MEMBERS: FormField = FormField::required(
    "members",
    FormFieldType::Lines,
    "Accounts, or domains with all their accounts",
);

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.subject("groups");
    catalog.command_group(
        "group",
        "Create, change and list shared groups: accounts that have each other in their rosters.",
    );
    catalog.action(add).command("group add", "Create a group.");
    catalog
        .action(post_group)
        .http("add_group", "POST /groups", Scope::GroupsWrite)
        .summary("Creates a shared group.")
        .status(201, "created; its members have each other in their rosters")
        .status(409, "there is such a group already, or there are too many");
    let help = "Change the name that rosters show for a group, or which groups its members see.";
    catalog.action(set).command("group set", help);
    catalog
        .action(put_group)
        .http("change_group", "PUT /groups/{group}", Scope::GroupsWrite)
        .summary(help)
        .status(204, "changed")
        .missing("there is no such group")
        .status(409, "the group is defined in the configuration");
    catalog
        .action(remove)
        .command(
            "group remove",
            "Remove a group. Contacts that members added by hand stay in their rosters.",
        )
        .http("remove_group", "DELETE /groups/{group}", Scope::GroupsWrite)
        .status(204, "removed")
        .missing("there is no such group")
        .status(409, "the configuration or a directory has defined the group");
    catalog.action(join).command(
        "group join",
        "Add members to a group, or change the names under which members appear in rosters.",
    );
    catalog
        .action(put_member)
        .http("add_group_member", "PUT /groups/{group}/members/{member}", Scope::GroupsWrite)
        .summary("Adds a member to a group, or changes the member's name.")
        .status(204, "it is a member")
        .missing("there is no such group")
        .status(409, "the group has too many members");
    catalog.action(leave).command("group leave", "Remove members from a group.");
    catalog
        .action(delete_member)
        .http("remove_group_member", "DELETE /groups/{group}/members/{member}", Scope::GroupsWrite)
        .summary("Removes a member from a group.")
        .status(204, "it is no longer a member")
        .missing("there is no such group, or no such member")
        .status(409, "the configuration or a directory has made it a member");
    catalog.custom_command("group list", "List all groups, or the members of one.", list_command);
    catalog
        .action(list)
        .on_socket(LIST)
        .http("list_groups", "GET /groups", Scope::GroupsRead)
        .summary("Lists shared groups.")
        .status(200, "all groups");
    catalog
        .action(show)
        .on_socket(SHOW)
        .http("show_group", "GET /groups/{group}", Scope::GroupsRead)
        .summary("Shows a group with its members.")
        .status(200, "the group")
        .missing("there is no such group");
    catalog
        .ad_hoc("groups", "Get List of Shared Groups", |request| Box::pin(list_form(request)))
        .for_server_admins();
    catalog
        .ad_hoc("add-group-members", "Add Members to a Shared Group", |request| {
            Box::pin(join_form(request))
        })
        .for_server_admins()
        .form("Add members to a shared group; a new one if there is none", &[GROUP, MEMBERS]);
    catalog
        .ad_hoc("remove-group-members", "Remove Members from a Shared Group", |request| {
            Box::pin(leave_form(request))
        })
        .for_server_admins()
        .form("Remove members from a shared group", &[GROUP, MEMBERS]);
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AddGroup {
    /// The name of the group.
    group: String,
    #[command(flatten)]
    rules: GroupSettings,
    /// The members, each as user@domain or "Name <user@domain>". A domain alone stands for all its
    /// accounts.
    members: Vec<String>,
}

async fn add(modules: &Modules, AddGroup { group, rules, members }: AddGroup) -> ActionResult {
    stored(format!("{group} added"), operations::add(modules, &group, rules, &members).await?)
}

/// A new shared group.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewGroup {
    /// The name of the group.
    #[schema(example = "Staff", min_length = 1, max_length = 255)]
    group: String,
    /// The name that rosters show for the group; by default the group's own name.
    #[serde(default)]
    label: Option<String>,
    /// The groups whose members appear in the rosters of this group's members. By default, the
    /// members of this group see only each other.
    #[serde(default)]
    sees: Option<BTreeSet<String>>,
    /// The members of the group. Each is an account (`user@domain`, or `Name <user@domain>` with
    /// the name that rosters show), or a domain, which stands for all its accounts.
    #[serde(default)]
    #[schema(example = json!(["Romeo Montague <romeo@example.org>", "example.com"]))]
    members: Vec<String>,
}

async fn post_group(modules: &Modules, new: NewGroup) -> ActionResult {
    let rules = GroupSettings { label: new.label, sees: new.sees.map(Vec::from_iter) };
    add(modules, AddGroup { group: new.group, rules, members: new.members }).await
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SetGroup {
    /// The name of the group.
    group: String,
    #[command(flatten)]
    rules: GroupSettings,
}

async fn set(modules: &Modules, SetGroup { group, rules }: SetGroup) -> ActionResult {
    stored(format!("{group} changed"), operations::set(modules, &group, rules).await?)
}

/// Changes of a shared group.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct GroupChanges {
    /// The name of the group.
    group: String,
    /// The name that rosters show for the group. If it is empty, rosters show the group's own name.
    /// Null leaves the setting unchanged.
    #[serde(default)]
    label: Option<String>,
    /// The groups that this group sees. This group's members have the members of those groups in
    /// their rosters. To let its members see each other, the group must list itself. An empty list
    /// restores the default: the group sees only itself. Null leaves the setting unchanged.
    #[serde(default)]
    sees: Option<BTreeSet<String>>,
}

async fn put_group(modules: &Modules, changes: GroupChanges) -> ActionResult {
    let rules = GroupSettings { label: changes.label, sees: changes.sees.map(Vec::from_iter) };
    set(modules, SetGroup { group: changes.group, rules }).await
}

#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfGroup {
    /// The name of the group.
    group: String,
}

async fn remove(modules: &Modules, OfGroup { group }: OfGroup) -> ActionResult {
    stored(format!("{group} removed"), operations::remove(modules, &group).await?)
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JoinGroup {
    /// The name of the group.
    group: String,
    /// The members, each as user@domain or "Name <user@domain>". A domain alone stands for all its
    /// accounts.
    #[arg(required = true)]
    members: Vec<String>,
}

async fn join(modules: &Modules, JoinGroup { group, members }: JoinGroup) -> ActionResult {
    let confirmation = operations::add_members(modules, &group, &members).await?;
    stored(format!("{group} has new members"), confirmation)
}

/// The name that rosters show for a member.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct MemberName {
    /// The name of the group.
    group: String,
    /// `user@domain`, or a domain with all its accounts.
    member: String,
    /// The member's name in rosters; may be empty.
    #[serde(default)]
    name: String,
}

async fn put_member(
    modules: &Modules,
    MemberName { group, member, name }: MemberName,
) -> ActionResult {
    let member = if name.is_empty() { member } else { format!("{name} <{member}>") };
    join(modules, JoinGroup { group, members: vec![member] }).await
}

async fn join_form(request: AdHocRequest<'_>) -> AdHocResult {
    let (group, members) = (request.value(GROUP.var), request.all_values(MEMBERS.var));
    match operations::show(request.modules, group) {
        Err(ActionError::Missing(_)) => {
            operations::add(request.modules, group, GroupSettings::default(), members).await?
        }
        _ => operations::add_members(request.modules, group, members).await?,
    };
    Ok(AdHocOutcome::note(format!("{group} has changed")))
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LeaveGroup {
    /// The name of the group.
    group: String,
    /// user@domain, or a domain.
    #[arg(required = true)]
    members: Vec<String>,
}

async fn leave(modules: &Modules, LeaveGroup { group, members }: LeaveGroup) -> ActionResult {
    let confirmation = operations::remove_members(modules, &group, &members).await?;
    stored(format!("{group} has lost members"), confirmation)
}

#[derive(Deserialize, ToSchema)]
struct OfMember {
    /// The name of the group.
    group: String,
    /// `user@domain`, or a domain with all its accounts.
    member: String,
}

async fn delete_member(modules: &Modules, OfMember { group, member }: OfMember) -> ActionResult {
    match leave(modules, LeaveGroup { group, members: vec![member] }).await {
        // an invalid address gets the same answer as an address that is not a member
        Err(ActionError::Argument { message, .. }) => Err(ActionError::Missing(message)),
        result => result,
    }
}

async fn leave_form(request: AdHocRequest<'_>) -> AdHocResult {
    let (group, members) = (request.value(GROUP.var), request.all_values(MEMBERS.var));
    // one member that is missing fails the removal of all
    let count = if is_repeated() { 1 } else { members.len().max(1) };
    for members in members.chunks(count) {
        removed(operations::remove_members(request.modules, group, members).await)?;
    }
    Ok(AdHocOutcome::note(format!("{group} has changed")))
}

#[derive(Args)]
struct ListArgs {
    /// The name of the group.
    group: Option<String>,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

fn list_command(terminal: &Terminal<'_>, ListArgs { group, json }: ListArgs) -> CommandResult {
    match group {
        None => terminal.show(LIST, &NoInput {}, json),
        Some(group) => terminal.show(SHOW, &OfGroup { group }, json),
    }
}

/// All shared groups.
#[derive(Serialize, Deserialize, ToSchema)]
struct GroupList {
    groups: Vec<GroupInfo>,
}

impl Printed for GroupList {
    const TAG: &str = "groups";

    fn text(&self) -> String {
        let row = |GroupInfo { group, label, sees, count, sources }| {
            [group, label, join_names(&sees), count.to_string(), sources.join(", ")]
        };
        table(["GROUP", "LABEL", "SEES", "MEMBERS", "FROM"], self.groups.iter().cloned().map(row))
    }

    fn json(&self) -> impl Serialize {
        &self.groups
    }
}

async fn list(modules: &Modules, _: NoInput) -> ActionResult<GroupList> {
    Ok(GroupList { groups: operations::list(modules)? })
}

async fn list_form(request: AdHocRequest<'_>) -> AdHocResult {
    let groups = operations::list(request.modules)?.into_iter();
    let lines = groups.map(|entry| format!("{}: {}", entry.group, entry.count)).collect();
    Ok(AdHocOutcome::default().with_fields(&[("groups", FormFieldType::Lines, lines)]))
}

impl Printed for GroupMembers {
    const TAG: &str = "group";

    fn text(&self) -> String {
        let rows = self.members.iter().cloned().map(|one| [one.member, one.name, one.by]);
        let description = format!("{}: sees {}", self.label, join_names(&self.sees));
        format!("{}\n{}", table(["MEMBER", "NAME", "BY"], rows), single_line(&description))
    }
}

async fn show(modules: &Modules, OfGroup { group }: OfGroup) -> ActionResult<GroupMembers> {
    operations::show(modules, &group)
}

/// Fetches the shared groups and members that commands have defined. Those of the configuration
/// and of a directory come from there again.
pub(super) fn export(terminal: &Terminal<'_>, write: ExportSink<'_>) -> CommandResult {
    let groups = terminal.call(LIST, &NoInput {})?.groups;
    for info in groups.into_iter().filter(|info| info.sources.iter().any(|by| by == "command")) {
        let group = terminal.call(SHOW, &OfGroup { group: info.group })?;
        let members = group.members.into_iter().filter(|member| member.by == "command");
        let members = members.map(|member| {
            Element::new("member", PIE_JABIRU).attr("jid", member.member).attr("name", member.name)
        });
        let empty = shared_group(&group.group, &group.label, group.sees, [""; 0]);
        write(members.fold(empty, Element::child))?;
    }
    Ok(())
}
