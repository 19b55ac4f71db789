//! Commands for one account and its data: bans, roster, offline messages, vCard.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use jabiru_admin::control_protocol::{ContactSettings, ControlRequest, ControlResponse};

use crate::cli::confirmation::{ConfirmationArgs, confirm_deletion, counted};
use crate::cli::control_socket::{
    LoadConfig, SocketArgs, fetch_all_pages, print_json, print_response, send_request,
};
use crate::cli::output::escape_xml;
use crate::cli::{Exit, table};
use crate::config::Config;

/// Arguments of `jabiru ban`.
#[derive(Debug, Args)]
pub struct BanArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The account, as user@domain. If omitted, the banned accounts are listed.
    account: Option<String>,
    /// The reason, which is shown in the list of banned accounts.
    #[arg(long, value_name = "TEXT", requires = "account")]
    reason: Option<String>,
    /// Print the result as JSON.
    #[arg(long, conflicts_with = "account")]
    json: bool,
}

/// Arguments of `jabiru unban`.
#[derive(Debug, Args)]
pub struct UnbanArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The account, as user@domain.
    account: String,
}

/// Arguments of `jabiru roster`.
#[derive(Debug, Args)]
pub struct RosterArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The account, as user@domain.
    account: String,
    #[command(subcommand)]
    command: Option<RosterCommand>,
}

#[derive(Debug, Subcommand)]
enum RosterCommand {
    /// List all contacts.
    List {
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Add or change a contact.
    Add {
        /// The address of the contact, as user@domain.
        contact: String,
        /// The contact's name in the roster. Without this option, the name stays as it is.
        #[arg(long)]
        name: Option<String>,
        /// A roster group for the contact. Repeat the option for several groups. The given groups
        /// replace the contact's current groups, and --group '' removes the contact from all
        /// groups. Without this option, the groups stay as they are.
        #[arg(long = "group", value_name = "GROUP")]
        groups: Vec<String>,
        /// The subscription state: none, to, from or both. If the contact has an account on this
        /// service, the contact's roster is changed to match.
        #[arg(long, value_name = "WHICH")]
        subscription: Option<String>,
    },
    /// Remove a contact. The contact is informed, as if the user had removed it with a client.
    Remove {
        /// The address of the contact, as user@domain.
        contact: String,
    },
}

/// Arguments of `jabiru offline`.
#[derive(Debug, Args)]
pub struct OfflineArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The account, as user@domain.
    account: String,
    #[command(subcommand)]
    command: Option<OfflineCommand>,
}

#[derive(Debug, Subcommand)]
enum OfflineCommand {
    /// List sender, time and size of each message, but not its text.
    List {
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Count the messages.
    Count,
    /// Delete all messages.
    Clear(ConfirmationArgs),
}

/// Arguments of `jabiru vcard`.
#[derive(Debug, Args)]
pub struct VcardArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The account, as user@domain.
    account: String,
    #[command(subcommand)]
    command: Option<VcardCommand>,
}

#[derive(Debug, Subcommand)]
enum VcardCommand {
    /// Show the vCard.
    Get,
    /// Replace the vCard.
    Set {
        /// A file with one vCard element in the namespace vcard-temp.
        file: PathBuf,
    },
}

/// Bans an account, or lists the banned accounts.
pub fn ban(args: &BanArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let Some(account) = args.account.clone() else { return list_bans(args, &load) };
    let reason = args.reason.clone().unwrap_or_default();
    request_and_show(&args.socket, &load, &ControlRequest::Ban { account, reason })
}

fn list_bans(args: &BanArgs, load: LoadConfig<'_>) -> Exit {
    let bans = fetch_all_pages(|from| {
        match send_request(&args.socket, load, &ControlRequest::Bans { from })? {
            ControlResponse::Bans { bans, next } => Ok((bans, next)),
            other => Err(print_response(other)),
        }
    });
    match bans {
        Ok(bans) if args.json => print_json(&bans),
        Ok(bans) => {
            println!("{}", table::bans(&bans));
            Exit::Done
        }
        Err(exit) => exit,
    }
}

/// Lifts the ban of an account.
pub fn unban(args: &UnbanArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    request_and_show(&args.socket, &load, &ControlRequest::Unban { account: args.account.clone() })
}

/// Lists or changes the roster of an account.
pub fn roster(args: &RosterArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let account = args.account.clone();
    let request = match &args.command {
        None | Some(RosterCommand::List { .. }) => ControlRequest::Roster { account },
        Some(RosterCommand::Add { contact, name, groups, subscription }) => {
            ControlRequest::RosterAdd {
                account,
                contact: contact.clone(),
                place: ContactSettings {
                    name: name.clone(),
                    groups: groups.clone(),
                    subscription: subscription.clone(),
                },
            }
        }
        Some(RosterCommand::Remove { contact }) => {
            ControlRequest::RosterRemove { account, contact: contact.clone() }
        }
    };
    let as_json = matches!(args.command, Some(RosterCommand::List { json: true }));
    match send_request(&args.socket, &load, &request) {
        Ok(ControlResponse::Roster { contacts }) if as_json => print_json(&contacts),
        Ok(ControlResponse::Roster { contacts }) => {
            println!("{}", table::roster(&contacts));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

/// Lists, counts or deletes the offline messages of an account.
pub fn offline(args: &OfflineArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let account = args.account.clone();
    let command = args.command.as_ref().unwrap_or(&OfflineCommand::List { json: false });
    if matches!(command, OfflineCommand::Clear(confirmation) if confirmation.is_needed())
        && let Err(exit) = confirm_clear(args, &load)
    {
        return exit;
    }
    let request = match command {
        OfflineCommand::Clear(_) => ControlRequest::OfflineClear { account },
        OfflineCommand::List { .. } | OfflineCommand::Count => ControlRequest::Offline { account },
    };
    match (send_request(&args.socket, &load, &request), command) {
        (Ok(ControlResponse::Offline { messages }), OfflineCommand::List { json: true }) => {
            print_json(&messages)
        }
        (Ok(ControlResponse::Offline { messages }), OfflineCommand::Count) => {
            println!("{}", messages.len());
            Exit::Done
        }
        (Ok(ControlResponse::Offline { messages }), _) => {
            println!("{}", table::offline(&messages));
            Exit::Done
        }
        (Ok(other), _) => print_response(other),
        (Err(exit), _) => exit,
    }
}

/// Counts the offline messages of an account, and asks whether to delete them.
fn confirm_clear(args: &OfflineArgs, load: LoadConfig<'_>) -> Result<(), Exit> {
    let account = &args.account;
    match send_request(&args.socket, load, &ControlRequest::Offline { account: account.clone() })? {
        ControlResponse::Offline { messages } if messages.is_empty() => Ok(()),
        ControlResponse::Offline { messages } => {
            let messages = counted(messages.len() as u64, "offline message");
            confirm_deletion(&format!("{messages} to {account}"))
        }
        other => Err(print_response(other)),
    }
}

/// Shows or replaces the vCard of an account.
pub fn vcard(args: &VcardArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let account = args.account.clone();
    let request = match &args.command {
        None | Some(VcardCommand::Get) => ControlRequest::Vcard { account },
        Some(VcardCommand::Set { file }) => match std::fs::read_to_string(file) {
            Ok(vcard) => ControlRequest::VcardSet { account, vcard },
            Err(error) => {
                eprintln!("jabiru: {}: {error}", file.display());
                return Exit::Failed;
            }
        },
    };
    match send_request(&args.socket, &load, &request) {
        Ok(ControlResponse::Vcard { vcard }) => {
            println!("{}", escape_xml(&vcard));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

fn request_and_show(socket: &SocketArgs, load: LoadConfig<'_>, request: &ControlRequest) -> Exit {
    send_request(socket, load, request).map_or_else(|exit| exit, print_response)
}
