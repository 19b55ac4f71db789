//! `jabiru invite`, and the commands of `jabiru user` for registrations that wait for approval.

use clap::{Args, Subcommand};
use jabiru_admin::control_protocol::{
    ControlRequest, ControlResponse, InvitationInfo, InvitationsRequest, PendingRegistration,
};
use jabiru_util::units::Span;

use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_json, print_response, send_request};
use crate::cli::table::format_columns;
use crate::config::Config;

/// Arguments of `jabiru invite`.
#[derive(Debug, Args)]
pub struct InviteArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: Option<InviteCommand>,
    #[command(flatten)]
    new: NewInvitationArgs,
    /// Print the result as JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
struct NewInvitationArgs {
    /// The domain of the new account; needed if several are served.
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    /// The username of the new account. Default: the invited person chooses one.
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    /// An existing account that becomes a contact of the invited person: user@domain
    #[arg(long, value_name = "ACCOUNT")]
    contact: Option<String>,
    /// Let several people use the invitation, each to create one account.
    #[arg(long, conflicts_with = "account")]
    reusable: bool,
    /// How long the invitation is valid: 12h, 7d. Default: `[invitations] keep`.
    #[arg(long = "for", value_name = "TIME")]
    lifetime: Option<Span>,
}

#[derive(Debug, Subcommand)]
enum InviteCommand {
    /// List all invitations, and who has used them.
    List,
    /// Revoke an invitation. Accounts that were created with it stay.
    Revoke {
        /// The id of the invitation, as in `jabiru invite list`.
        id: String,
    },
}

/// Creates, lists and revokes invitations.
pub fn invite(args: &InviteArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    if args.command.is_some() && args.new != NewInvitationArgs::default() {
        eprintln!("jabiru: options for a new invitation do not go with `list` or `revoke`");
        return Exit::Usage;
    }
    let request = match &args.command {
        None => {
            let NewInvitationArgs { domain, account, contact, reusable, lifetime } = &args.new;
            InvitationsRequest::Invite {
                domain: domain.clone(),
                account: account.clone(),
                contact: contact.clone(),
                is_reusable: *reusable,
                life: *lifetime,
            }
        }
        Some(InviteCommand::List) => InvitationsRequest::List,
        Some(InviteCommand::Revoke { id }) => InvitationsRequest::Revoke { id: id.clone() },
    };
    request_and_show(&args.socket, load, request, args.json)
}

/// Sends the node a request about invitations or registrations, and prints the answer.
pub fn request_and_show(
    socket: &SocketArgs,
    load: impl Fn() -> Result<Config, Exit>,
    request: InvitationsRequest,
    as_json: bool,
) -> Exit {
    match send_request(socket, &load, &ControlRequest::Invitations(request)) {
        Ok(ControlResponse::Invited { invitation }) if as_json => print_json(&invitation),
        Ok(ControlResponse::Invited { invitation }) => {
            println!("{}", invitation.page.as_deref().unwrap_or(&invitation.uri));
            Exit::Done
        }
        Ok(ControlResponse::Invitations { invitations }) if as_json => print_json(&invitations),
        Ok(ControlResponse::Invitations { invitations }) => {
            println!("{}", invitations_table(&invitations));
            Exit::Done
        }
        Ok(ControlResponse::Registrations { registrations }) if as_json => {
            print_json(&registrations)
        }
        Ok(ControlResponse::Registrations { registrations }) => {
            println!("{}", registrations_table(&registrations));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

fn invitations_table(invitations: &[InvitationInfo]) -> String {
    let head = ["ID", "FOR", "FROM", "STATE", "ENDS", "USED BY"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(invitations.iter().map(|invitation| {
        let what = match (&invitation.account, invitation.registers) {
            (Some(name), _) => format!("{name}@{}", invitation.domain),
            (None, true) => invitation.domain.clone(),
            (None, false) => "contact".to_owned(),
        };
        let state = if invitation.is_reusable {
            format!("{}, reusable", invitation.state)
        } else {
            invitation.state.clone()
        };
        let inviter = invitation.inviter.clone().unwrap_or("-".into());
        vec![
            invitation.id.clone(),
            what,
            inviter,
            state,
            invitation.ends.clone(),
            invitation.used_by.join(" "),
        ]
    }));
    format_columns(&rows)
}

fn registrations_table(registrations: &[PendingRegistration]) -> String {
    let mut rows = vec![["ACCOUNT", "SINCE", "ADDRESS"].map(str::to_owned).to_vec()];
    let row = |registration: &PendingRegistration| {
        vec![registration.account.clone(), registration.since.clone(), registration.address.clone()]
    };
    rows.extend(registrations.iter().map(row));
    format_columns(&rows)
}
