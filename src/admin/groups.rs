//! Commands for shared groups.

use jabiru_store::change::ChangeConfirmation;

use crate::Admin;
use crate::actions::ActionError;
use crate::actions::groups::{self};
use crate::control_protocol::{ControlResponse, GroupRequest};
use crate::responses::{done, failed, name_older_nodes, stored_on};

/// Runs a command for shared groups, and returns the response for the operator.
pub async fn run(admin: &Admin, request: GroupRequest) -> ControlResponse {
    let modules = &admin.modules;
    match request {
        GroupRequest::List => match groups::list(modules) {
            Ok(groups) => ControlResponse::Groups { groups },
            Err(error) => failed(error),
        },
        GroupRequest::Show { group } => match groups::show(modules, &group) {
            Ok(group) => ControlResponse::Group(group),
            Err(error) => failed(error),
        },
        GroupRequest::Add { group, rules, members } => {
            let result = groups::add(modules, &group, rules, &members).await;
            name_older_nodes(&admin.cluster, change_response(result, &group, "added"))
        }
        GroupRequest::Set { group, rules } => {
            change_response(groups::set(modules, &group, rules).await, &group, "changed")
        }
        GroupRequest::Remove { group } => {
            change_response(groups::remove(modules, &group).await, &group, "removed")
        }
        GroupRequest::Join { group, members } => {
            let result = groups::add_members(modules, &group, &members).await;
            name_older_nodes(&admin.cluster, change_response(result, &group, "has new members"))
        }
        GroupRequest::Leave { group, members } => change_response(
            groups::remove_members(modules, &group, &members).await,
            &group,
            "has lost members",
        ),
    }
}

fn change_response(
    result: Result<ChangeConfirmation, ActionError>,
    group: &str,
    what: &str,
) -> ControlResponse {
    match result {
        Ok(confirmation) => done(format!("{group} {what} ({})", stored_on(confirmation))),
        Err(error) => failed(error),
    }
}
