//! `jabiru group`: manages shared roster groups, whose members the server adds to users' rosters.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use jabiru_admin::actions::groups::{GroupInfo, GroupMembers, GroupSettings};
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse, GroupRequest};
use jabiru_util::terminal::single_line;

use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_json, print_response, send_request};
use crate::cli::table::format_columns;
use crate::config::Config;

/// Arguments of `jabiru group`.
#[derive(Debug, Args)]
pub struct GroupArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: GroupCommand,
}

#[derive(Debug, Subcommand)]
enum GroupCommand {
    /// Create a group.
    Add {
        /// The name of the group.
        group: String,
        #[command(flatten)]
        rules: RulesArgs,
        /// The members, each as user@domain or "Name <user@domain>". A domain alone stands for all
        /// its accounts.
        members: Vec<String>,
    },
    /// Change the name that rosters show for a group, or which groups its members see.
    Set {
        /// The name of the group.
        group: String,
        #[command(flatten)]
        rules: RulesArgs,
    },
    /// Remove a group. Contacts that members added by hand stay in their rosters.
    Remove {
        /// The name of the group.
        group: String,
    },
    /// Add members to a group, or change the names under which members appear in rosters.
    Join {
        /// The name of the group.
        group: String,
        /// The members, each as user@domain or "Name <user@domain>". A domain alone stands for all
        /// its accounts.
        #[arg(required = true)]
        members: Vec<String>,
    },
    /// Remove members from a group.
    Leave {
        /// The name of the group.
        group: String,
        /// user@domain, or a domain.
        #[arg(required = true)]
        members: Vec<String>,
    },
    /// List all groups, or the members of one.
    List {
        /// The name of the group.
        group: Option<String>,
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
struct RulesArgs {
    /// The label that rosters show for the group. Default: the name by which commands refer to the
    /// group.
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    /// A group that the edited group sees in its rosters. Repeat the option for several groups. The
    /// list replaces the previous one, so include the edited group if its members are to see each
    /// other. An empty value restores the default: the group sees only itself.
    #[arg(long = "sees", value_name = "GROUP")]
    sees: Vec<String>,
}

impl RulesArgs {
    fn rules(&self) -> GroupSettings {
        let sees = self.sees.iter().filter(|name| !name.is_empty()).cloned();
        let sees: BTreeSet<String> = sees.collect();
        GroupSettings { label: self.label.clone(), sees: (!self.sees.is_empty()).then_some(sees) }
    }
}

/// Creates, changes, removes and lists shared groups.
pub fn groups(args: &GroupArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = match &args.command {
        GroupCommand::Add { group, rules, members } => GroupRequest::Add {
            group: group.clone(),
            rules: rules.rules(),
            members: members.clone(),
        },
        GroupCommand::Set { group, rules } => {
            GroupRequest::Set { group: group.clone(), rules: rules.rules() }
        }
        GroupCommand::Remove { group } => GroupRequest::Remove { group: group.clone() },
        GroupCommand::Join { group, members } => {
            GroupRequest::Join { group: group.clone(), members: members.clone() }
        }
        GroupCommand::Leave { group, members } => {
            GroupRequest::Leave { group: group.clone(), members: members.clone() }
        }
        GroupCommand::List { group: None, .. } => GroupRequest::List,
        GroupCommand::List { group: Some(group), .. } => {
            GroupRequest::Show { group: group.clone() }
        }
    };
    let as_json = matches!(args.command, GroupCommand::List { json: true, .. });
    match send_request(&args.socket, &load, &ControlRequest::Group(request)) {
        Ok(ControlResponse::Groups { groups }) if as_json => print_json(&groups),
        Ok(ControlResponse::Group(group)) if as_json => print_json(&group),
        Ok(ControlResponse::Groups { groups }) => {
            println!("{}", groups_table(&groups));
            Exit::Done
        }
        Ok(ControlResponse::Group(group)) => {
            println!("{}", members_table(&group));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

fn join_names(names: &BTreeSet<String>) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

fn groups_table(groups: &[GroupInfo]) -> String {
    let mut rows = vec![["GROUP", "LABEL", "SEES", "MEMBERS", "FROM"].map(str::to_owned).to_vec()];
    rows.extend(groups.iter().map(|group| {
        vec![
            group.group.clone(),
            group.label.clone(),
            join_names(&group.sees),
            group.count.to_string(),
            group.sources.join(", "),
        ]
    }));
    format_columns(&rows)
}

fn members_table(group: &GroupMembers) -> String {
    let mut rows = vec![["MEMBER", "NAME", "BY"].map(str::to_owned).to_vec()];
    let row = |member: &jabiru_admin::actions::groups::GroupMemberInfo| {
        vec![member.member.clone(), member.name.clone(), member.by.clone()]
    };
    rows.extend(group.members.iter().map(row));
    let description = format!("{}: sees {}", group.label, join_names(&group.sees));
    let description = single_line(&description);
    format!("{}\n{description}", format_columns(&rows))
}
