//! `jabiru purge`: deletes old data.

use clap::Args;

use crate::admin::actions::purge::{PurgeResult, StoredMessageKind};
use crate::admin::control_protocol::{ControlRequest, ControlResponse, PurgeRequest};
use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_json, print_response, send_request};
use crate::config::Config;
use crate::units::Span;

/// Arguments of `jabiru purge`.
#[derive(Debug, Args)]
pub struct PurgeArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// What to delete. Deleting `accounts` also deletes all their data. Accounts listed in
    /// `[admin] admins` are never deleted.
    what: PurgeableData,
    /// Minimum age of what is deleted, for example 365d. The age of an account is the time since it
    /// was last online. The age of a message is the time since it was stored.
    #[arg(long, value_name = "TIME")]
    older_than: Span,
    /// Only accounts and chat rooms of this domain.
    #[arg(long)]
    domain: Option<String>,
    /// Only show what would be deleted.
    #[arg(long)]
    dry_run: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// What can be deleted.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum PurgeableData {
    /// Accounts that are no longer used.
    Accounts,
    /// Messages that wait for accounts that are offline.
    Offline,
    /// Archives of accounts and chat rooms.
    Archives,
    /// Archives of accounts only.
    AccountArchives,
    /// Archives of chat rooms only.
    RoomArchives,
}

impl PurgeableData {
    fn message_kind(self) -> Option<StoredMessageKind> {
        match self {
            Self::Accounts => None,
            Self::Offline => Some(StoredMessageKind::Offline),
            Self::Archives => Some(StoredMessageKind::Archives),
            Self::AccountArchives => Some(StoredMessageKind::AccountArchives),
            Self::RoomArchives => Some(StoredMessageKind::RoomArchives),
        }
    }
}

/// Deletes old data, and shows what was deleted.
pub fn purge(args: &PurgeArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let messages = args.what.message_kind();
    let (mut total, mut from) = (PurgeResult::default(), Some(String::new()));
    while let Some(at) = from {
        let (domain, is_dry) = (args.domain.clone(), args.dry_run);
        let request = PurgeRequest { messages, age: args.older_than, domain, is_dry, from: at };
        match send_request(&args.socket, &load, &ControlRequest::Purge(request)) {
            Ok(ControlResponse::Purged(mut purged)) => {
                // an account with very many messages can be the last in one answer and the first in
                // the next
                if total.owners.last().is_some_and(|last| purged.owners.first() == Some(last)) {
                    purged.owners.remove(0);
                }
                if !args.json {
                    purged.owners.iter().for_each(|owner| println!("{owner}"));
                }
                total.owners.extend(purged.owners);
                total.messages += purged.messages;
                from = purged.next;
            }
            Ok(other) => return print_response(other),
            Err(exit) => return exit,
        }
    }
    if args.json {
        return print_json(&total);
    }
    let verb = if args.dry_run { "would be deleted" } else { "deleted" };
    let count = |count: u64, noun: &str| match count {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    };
    // not on standard output, where scripts read the names
    match messages {
        None => eprintln!("{} {verb}", count(total.owners.len() as u64, "account")),
        Some(_) => eprintln!("{} {verb}", count(total.messages, "message")),
    }
    Exit::Done
}
