//! `jabiru ctl`: commands with the arguments, output and exit codes of `ejabberdctl`, for existing
//! scripts. They call the same actions as all other commands.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use jabiru_accounts::account_commands::{self, AccountCommand, AccountCommandError};
use jabiru_accounts::contact::RosterItem;
use jabiru_accounts::subscription::SubscriptionState;
use jabiru_accounts::vcards::VCARDS;
use jabiru_features::invitations::Invites;
use jabiru_features::invitations::actions::{self as invitations, OperatorInvitation};
use jabiru_features::operator::{ActionError, check_text, parse_account};
use jabiru_rooms::actions::{self as rooms, RoomAffiliation, RoomError};
use jabiru_rooms::service::admin::PAGE_MAX;
use jabiru_store::change::ChangeError;
use jabiru_util::terminal::single_line;
use jabiru_util::units::Span;
use jabiru_xml::element::Element;
use jabiru_xmpp::date::{utc, utc_millis};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::VCARD;

use crate::account_data::{self, NewVcard, check_roster_item};
use crate::actions::account_lookup::look_up;
use crate::actions::accounts::{self, AccountFilter};
use crate::actions::purge::{StoredMessageKind, young_record_warning};
use crate::actions::sessions;
use crate::control_protocol::{ControlResponse, NEEDS_RESTART};
use crate::messages::TextMessageType;
use crate::purge::PurgeRequest;
use crate::sessions::{SessionInfo, SessionListFilter};
use crate::{Admin, messages, purge, sessions as listed};

mod group_commands;
mod room_commands;

/// Page size for reading the list of accounts. Also the maximum number of sessions that are listed
/// for one account.
const PAGE_ACCOUNTS_MAX: usize = 1_000;

/// Maximum width, in characters, of a list that is printed on one line. A wider list gets one line
/// per item, as in the output of `ejabberdctl`.
const LIST_COLUMNS: usize = 60;

/// Name of a command, the names of its arguments separated by spaces, and its description.
type CtlCommand = (&'static str, &'static str, &'static str);

/// All commands of `jabiru ctl`.
const COMMANDS: &[CtlCommand] = &[
    (
        "add_rosteritem",
        "localuser localhost user host nick group subs",
        "add a contact to one roster; groups have , or ; between them",
    ),
    ("ban_account", "user host reason", "keep an account from logging in"),
    ("change_password", "user host newpass", "give an account another password"),
    ("change_room_option", "name service option value", "change a setting of a chat room"),
    ("check_account", "user host", "exit code 0: there is such an account"),
    ("check_password", "user host password", "exit code 0: the password is right"),
    ("connected_users", "", "list all sessions"),
    ("connected_users_number", "", "count all sessions"),
    ("connected_users_vhost", "host", "list the sessions of a domain"),
    ("create_room", "name service host", "make a persistent chat room"),
    (
        "create_room_with_opts",
        "name service host options",
        "the same with settings, such as title:Hall,members_only:true",
    ),
    (
        "delete_old_mam_messages",
        "type days",
        "delete archived messages older than this many days: chat, groupchat or all",
    ),
    ("delete_old_messages", "days", "delete offline messages older than this many days"),
    ("delete_old_users", "days", "remove accounts that were not online for this many days"),
    ("delete_old_users_vhost", "host days", "the same, of one domain"),
    ("delete_rosteritem", "localuser localserver user server", "remove a contact from a roster"),
    ("destroy_room", "name service", "close a chat room"),
    ("generate_invite", "host", "create an invitation for a new account, and print its links"),
    (
        "generate_invite_with_username",
        "username host",
        "the same, for an account with this username",
    ),
    ("get_last", "user host", "when an account was last online"),
    ("get_offline_count", "user server", "count the messages that wait for an account"),
    (
        "get_room_affiliations",
        "name service",
        "list the owners, admins, members and bans of a room",
    ),
    ("get_room_occupants", "name service", "list who is in a chat room"),
    ("get_room_occupants_number", "name service", "count who is in a chat room"),
    ("get_roster", "user server", "list the contacts of an account"),
    ("get_vcard", "user host name", "show a field of a vCard, such as FN, NICKNAME or URL"),
    ("kick_session", "user host resource reason", "end one session"),
    ("kick_user", "user host", "end all sessions of an account, and count them"),
    ("muc_online_rooms", "service", "list the chat rooms of a domain, or of all: global"),
    ("num_resources", "user host", "count the sessions of an account"),
    ("register", "user host password", "make an account"),
    ("registered_users", "host", "list the accounts of a domain"),
    ("registered_vhosts", "", "list the domains"),
    ("reload_config", "", "read the configuration of this node again"),
    ("rooms_unused_destroy", "service days", "close the chat rooms not used for this many days"),
    ("rooms_unused_list", "service days", "list these rooms, of a domain or of all: global"),
    (
        "send_message",
        "type from to subject body",
        "send a message: normal, chat, headline or groupchat",
    ),
    (
        "set_room_affiliation",
        "name service jid affiliation",
        "make an account the owner, admin, member or outcast of a chat room, or none of them; \
         jid may be two arguments: user host",
    ),
    ("set_vcard", "user host name content", "set a field of a vCard"),
    (
        "srg_create",
        "group host label description display",
        "make a shared group; display: the groups that its members see, with , or ; between them",
    ),
    ("srg_delete", "group host", "remove a shared group"),
    ("srg_get_info", "group host", "show the label, the displayed groups and the description"),
    ("srg_get_members", "group host", "list the accounts in a shared group"),
    ("srg_list", "host", "list the shared groups of a domain"),
    (
        "srg_user_add",
        "user host group grouphost",
        "add an account to a shared group; @all@: all accounts of the domain",
    ),
    ("srg_user_del", "user host group grouphost", "remove an account from a shared group"),
    ("stats", "name", "registeredusers, onlineusers, onlineusersnode or uptimeseconds"),
    ("stats_host", "name host", "registeredusers or onlineusers of a domain"),
    ("status", "", "exit code 0: the node runs"),
    ("unban_account", "user host", "let a banned account log in again"),
    ("unregister", "user host", "remove an account with all that belongs to it"),
    ("user_resources", "user host", "list the resources of an account"),
];

/// The commands that need the account in their first two arguments to be stored here. It is looked
/// up first, because an external service may have it.
const ACCOUNT_COMMANDS: [&str; 6] =
    ["add_rosteritem", "check_account", "get_last", "get_roster", "get_vcard", "set_vcard"];

/// Text that a command prints. With `Ok`, the command exits with code 0; with `Err`, with code 1.
type CtlResult = Result<String, String>;

/// Whether the arguments of a command contain a password. `jabiru ctl` then warns that other users
/// of the machine can see it.
pub fn has_password(command: &str) -> bool {
    matches!(command, "register" | "change_password" | "check_password")
}

/// If `words` are a command that deletes old data, returns the purge that selects the same data.
/// `jabiru ctl` uses it to say how much would be deleted.
pub fn purge_request(words: &[String]) -> Option<PurgeRequest> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let (messages, domain, days) = match words[..] {
        ["delete_old_users", days] => (None, None, days),
        ["delete_old_users_vhost", host, days] => (None, Some(host.to_owned()), days),
        ["delete_old_messages", days] => (Some(StoredMessageKind::Offline), None, days),
        ["delete_old_mam_messages", kind, days] => (Some(archive_kind(kind).ok()?), None, days),
        _ => return None,
    };
    let age = Span::seconds(parse_days(days).ok()?.as_secs());
    Some(PurgeRequest { messages, age, domain, is_dry: false, from: String::new() })
}

/// Runs a command. `words` are its name and its arguments.
pub async fn run(admin: &Admin, words: &[String]) -> ControlResponse {
    let of_accounts = purge_request(words).filter(|purge| purge.messages.is_none());
    let mut warning =
        of_accounts.and_then(|purge| young_record_warning(&admin.modules, purge.age.get()).ok()?);
    let outcome = match words {
        [] => Err(help(&[])),
        [name, parts @ ..] if name == "help" => Ok(help(parts)),
        [name] if name == "reload_config" => match admin.reload_queue.request().await {
            ControlResponse::Done { message } => {
                warning = message.contains(NEEDS_RESTART).then_some(message);
                Ok(String::new())
            }
            ControlResponse::Failed { message } => Err(error_text(message)),
            _ => Ok(String::new()),
        },
        // the form of ejabberd 24.12 and later
        [name, room, service, user, host, affiliation] if name == "set_room_affiliation" => {
            let account = account_address(user, host);
            run_command(admin, name, &[room, service, &account, affiliation].map(String::clone))
                .await
        }
        [name, arguments @ ..] => match COMMANDS.iter().find(|command| command.0 == name) {
            None => Err(format!("Error: unknown command '{name}'.\n")),
            Some(command) => match check_argument_count(command, arguments.len()) {
                Ok(()) => run_command(admin, name, arguments).await,
                usage => usage.map(|()| String::new()),
            },
        },
    };
    let is_done = outcome.is_ok();
    let warning =
        warning.or_else(|| room_commands::without_effect(admin, words).filter(|_| is_done));
    let (Ok(output) | Err(output)) = outcome;
    ControlResponse::Ctl { output, is_done, warning }
}

/// Describes the commands whose names contain one of `parts`, or all if none does.
fn help(parts: &[String]) -> String {
    let mut help = "Commands of ejabberdctl:\n".to_owned();
    let is_named =
        |command: &CtlCommand| parts.iter().any(|part| command.0.contains(part.trim_matches('*')));
    let has_named = COMMANDS.iter().any(is_named);
    for (name, arguments, description) in COMMANDS.iter().filter(|one| !has_named || is_named(one))
    {
        let _ = writeln!(help, "  {name} {arguments}\n      {description}");
    }
    help
}

/// Checks the number of arguments. The error is a usage message.
fn check_argument_count(
    (name, arguments, description): &CtlCommand,
    given: usize,
) -> Result<(), String> {
    let expected = arguments.split_whitespace().count();
    let (difference, which) = match given.cmp(&expected) {
        std::cmp::Ordering::Equal => return Ok(()),
        std::cmp::Ordering::Less => (expected - given, "more"),
        std::cmp::Ordering::Greater => (given - expected, "less"),
    };
    let noun = if difference == 1 { "argument" } else { "arguments" };
    Err(format!(
        "  Command Name: {name}\n\n  Arguments: {arguments}\n\n  Description: {description}\n\n\
         Error: the command '{name}' requires {difference} {which} {noun}.\n"
    ))
}

async fn run_command(admin: &Admin, name: &str, arguments: &[String]) -> CtlResult {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let [user, host, ..] = arguments[..]
        && ACCOUNT_COMMANDS.contains(&name)
    {
        look_up(&admin.modules, &account_address(user, host)).await.map_err(error_text)?;
    }
    match (name, &arguments[..]) {
        ("status", _) => Ok(format!(
            "The node {} is started with status: started\njabiru {} is running in that node\n",
            admin.cluster.me().name,
            env!("CARGO_PKG_VERSION")
        )),
        ("register", [user, host, password]) => register(admin, user, host, password).await,
        ("unregister", [user, host]) => {
            check_served(admin, host)?;
            ignore_missing(accounts::remove(&admin.modules, &account_address(user, host)).await)
        }
        ("change_password", [user, host, password]) => {
            match accounts::set_password(&admin.modules, &account_address(user, host), password)
                .await
            {
                Err(error) if is_missing(&error) => Err("{not_found,\"unknown_user\"}\n".into()),
                Err(ActionError::Argument { name: "password", .. }) => {
                    Err("invalid_password\n".into())
                }
                changed => without_output(changed),
            }
        }
        ("check_account", [user, host]) => {
            let found = accounts::parse_existing(&admin.modules, &account_address(user, host));
            check_result(found.map(|_| true))
        }
        ("check_password", [user, host, password]) => {
            let checked =
                accounts::check_password(&admin.modules, &account_address(user, host), password)
                    .await;
            check_result(checked)
        }
        ("registered_users", [host]) => {
            check_served(admin, host)?;
            let accounts = all_accounts(admin, AccountFilter::of_domain(host)).await?;
            Ok(output_lines(accounts.iter().map(|account| username(account))))
        }
        ("registered_vhosts", _) => {
            Ok(output_lines(admin.modules.domains.iter().map(|domain| &**domain)))
        }
        ("connected_users", _) => list_connected(admin, SessionListFilter::default()).await,
        ("connected_users_vhost", [host]) => {
            let domain = Some((*host).to_owned());
            list_connected(admin, SessionListFilter { domain, ..SessionListFilter::default() })
                .await
        }
        ("connected_users_number", _) => Ok(output_line(sessions::count(&admin.modules, None))),
        ("user_resources", [user, host]) => {
            let sessions = sessions_of(admin, user, host).await;
            Ok(output_lines(
                sessions.iter().filter_map(|session| Some(session.jid.split_once('/')?.1)),
            ))
        }
        ("num_resources", [user, host]) => {
            Ok(output_line(sessions_of(admin, user, host).await.len()))
        }
        ("stats", [name]) => stats(admin, name, None).await,
        ("stats_host", [name, host]) => stats(admin, name, Some(host)).await,
        ("kick_user", [user, host]) => {
            let result = sessions::kick(&admin.modules, &account_address(user, host))
                .await
                .map_err(error_text)?;
            Ok(output_line(result.sessions))
        }
        ("kick_session", [user, host, resource, reason]) => {
            let address = format!("{}/{resource}", account_address(user, host));
            without_output(sessions::kick_with_reason(&admin.modules, &address, reason).await)
        }
        ("ban_account", [user, host, reason]) => {
            let banned =
                accounts::ban(&admin.modules, &account_address(user, host), (*reason).to_owned())
                    .await;
            ignore_missing(banned)
        }
        ("unban_account", [user, host]) => {
            ignore_missing(accounts::unban(&admin.modules, &account_address(user, host)).await)
        }
        ("send_message", [kind, from, to, subject, body]) => {
            let kind = match *kind {
                "normal" => TextMessageType::Normal,
                "chat" => TextMessageType::Chat,
                "headline" => TextMessageType::Headline,
                "groupchat" => TextMessageType::Groupchat,
                other => return Err(format!("Error: unknown type of message '{other}'\n")),
            };
            without_output(messages::send(admin, (from, to), kind, subject, body).await)
        }
        ("generate_invite", [host]) => invite(admin, None, host).await,
        ("generate_invite_with_username", [user, host]) => invite(admin, Some(user), host).await,
        ("get_last", [user, host]) => last_activity(admin, &account_address(user, host)).await,
        ("delete_old_messages", [days]) => {
            delete_messages(admin, StoredMessageKind::Offline, days).await
        }
        ("delete_old_mam_messages", [kind, days]) => {
            delete_messages(admin, archive_kind(kind)?, days).await
        }
        ("delete_old_users", [days]) => delete_old_accounts(admin, None, days).await,
        ("delete_old_users_vhost", [host, days]) => {
            check_served(admin, host)?;
            delete_old_accounts(admin, Some(host), days).await
        }
        ("add_rosteritem", [user, host, contact, domain, nick, groups, subscription]) => {
            let state = match *subscription {
                "none" => SubscriptionState::None,
                "to" => SubscriptionState::To,
                "from" => SubscriptionState::From,
                "both" => SubscriptionState::Both,
                other => return Err(format!("Error: unknown subscription '{other}'\n")),
            };
            let item = RosterItem { name: (*nick).to_owned(), groups: parse_list(groups) };
            check_roster_item(&admin.roster_limits, &item).map_err(error_text)?;
            let jid = parse_address(contact, domain)?;
            let command = AccountCommand::Contact { jid, item: Some(item), state: Some(state) };
            without_output(send_command(admin, &account_address(user, host), &command).await)
        }
        ("delete_rosteritem", [user, host, contact, domain]) => {
            let command = AccountCommand::ContactRemove(parse_address(contact, domain)?);
            ignore_missing(send_command(admin, &account_address(user, host), &command).await)
        }
        ("get_roster", [user, host]) => roster(admin, &account_address(user, host)),
        ("get_offline_count", [user, host]) => {
            let account = parse_address(user, host)?;
            Ok(output_line(admin.modules.offline.all(&account).map_err(error_text)?.len()))
        }
        ("get_vcard", [user, host, field]) => {
            let vcard = vcard(admin, &account_address(user, host))?;
            let vcard = vcard.ok_or("error_no_vcard_found\n")?;
            let found = vcard.find(field, VCARD).ok_or("error_no_value_found_in_vcard\n")?;
            Ok(output_line(single_line(&found.own_text())))
        }
        ("set_vcard", [user, host, field, content]) => {
            set_vcard_field(admin, &account_address(user, host), field, content).await
        }
        (name, arguments) if name.starts_with("srg_") => {
            group_commands::run(admin, name, arguments).await
        }
        ("muc_online_rooms", [service]) => online_rooms(admin, service).await,
        ("create_room", [name, service, host]) => {
            check_served(admin, host)?;
            let room = parse_room(admin, name, service)?;
            room_result(rooms::create(&admin.modules, &room, None).await)
        }
        ("destroy_room", [name, service]) => {
            let room = parse_room(admin, name, service)?;
            room_result(rooms::close(&admin.modules, &room, "").await)
        }
        ("set_room_affiliation", [name, service, account, affiliation]) => {
            let affiliation = RoomAffiliation::read(affiliation);
            let affiliation = affiliation.ok_or("{error,\"Invalid affiliation\"}\n")?;
            let room = parse_room(admin, name, service)?;
            let account = parse_account(account).map_err(error_text)?;
            let changed = rooms::set_affiliation(&admin.modules, &room, account, affiliation);
            room_result(changed.await)
        }
        (name, arguments) => room_commands::run(admin, name, arguments).await,
    }
}

async fn register(admin: &Admin, user: &str, host: &str, password: &str) -> CtlResult {
    let account = account_address(user, host);
    let refused = |why: &str| {
        let node = &admin.cluster.me().name;
        Err(format!(
            "Error: cannot_register: Can't register user {account} at node {node}: {why}\n"
        ))
    };
    if !admin.modules.serves(host) {
        return Err("Error: cannot_register: Unknown virtual host\n".into());
    }
    match accounts::add(&admin.modules, &account, password).await {
        Ok(_) => Ok(format!("User {account} successfully registered\n")),
        Err(ActionError::Account {
            reason: AccountCommandError::Change(ChangeError::Exists),
            ..
        }) => Err(format!("Error: conflict: User {account} already registered\n")),
        Err(ActionError::Argument { name: "password", .. }) => {
            refused("The password contains unacceptable characters")
        }
        Err(ActionError::Argument { .. }) => refused("Malformed username"),
        Err(error) => refused(&error.to_string()),
    }
}

async fn invite(admin: &Admin, user: Option<&str>, host: &str) -> CtlResult {
    check_served(admin, host)?;
    let (domain, account) = (Some(host.to_owned()), user.map(str::to_owned));
    let invitation = OperatorInvitation { domain, account, ..OperatorInvitation::default() };
    let invited = invitations::invite(Invites::of(&admin.modules), invitation).await;
    let created = invited.map_err(error_text)?.invitation;
    Ok(format!("{}\t{}\n", created.uri, created.page.unwrap_or_default()))
}

async fn stats(admin: &Admin, name: &str, host: Option<&str>) -> CtlResult {
    match name {
        "registeredusers" => {
            let domain = host.map(str::to_owned);
            let filter = AccountFilter { domain, ..AccountFilter::default() };
            Ok(output_line(accounts::count(&admin.modules, filter).await.map_err(error_text)?))
        }
        "onlineusers" => Ok(output_line(sessions::count(&admin.modules, host))),
        "onlineusersnode" if host.is_none() => Ok(output_line(admin.sessions.count())),
        "uptimeseconds" if host.is_none() => Ok(output_line(admin.started.elapsed().as_secs())),
        other => Err(format!("Error: there is no number '{other}'\n")),
    }
}

async fn last_activity(admin: &Admin, account: &str) -> CtlResult {
    let now = || format!("{}000Z", utc_millis(SystemTime::now()).trim_end_matches('Z'));
    let Ok(details) = accounts::details(&admin.modules, account) else {
        return Ok(format!("{}\tNOT FOUND\n", now()));
    };
    Ok(match (details.is_online, details.last_activity, details.created_at) {
        (true, ..) => format!("{}\tONLINE\n", now()),
        (false, Some(activity), _) => {
            format!("{}\t{}\n", utc(activity.when()), single_line(&activity.status))
        }
        (false, None, Some(created_at)) => {
            format!("{}\tRegistered but didn't login\n", utc(created_at))
        }
        (false, None, None) => format!("{}\tNOT FOUND\n", now()),
    })
}

fn archive_kind(word: &str) -> Result<StoredMessageKind, String> {
    match word {
        "all" => Ok(StoredMessageKind::Archives),
        "chat" => Ok(StoredMessageKind::AccountArchives),
        "groupchat" => Ok(StoredMessageKind::RoomArchives),
        other => Err(format!("Error: unknown type of message '{other}'\n")),
    }
}

fn parse_days(days: &str) -> Result<Duration, String> {
    let days: u32 =
        days.parse().map_err(|_| format!("Error: '{days}' is not a number of days\n"))?;
    Ok(Duration::from_secs(u64::from(days) * 86_400))
}

/// Repeats a purge until it is complete. Returns the accounts and rooms that it has changed.
async fn purge_all(
    admin: &Admin,
    messages: Option<StoredMessageKind>,
    host: Option<&str>,
    days: &str,
) -> Result<Vec<String>, String> {
    let (age, domain) = (Span::seconds(parse_days(days)?.as_secs()), host.map(str::to_owned));
    let (mut owners, mut next) = (Vec::new(), Some(String::new()));
    while let Some(from) = next {
        let request = PurgeRequest { messages, age, domain: domain.clone(), is_dry: false, from };
        let purged = purge::run(admin, request).await.map_err(error_text)?;
        owners.extend(purged.owners);
        next = purged.next;
    }
    Ok(owners)
}

async fn delete_messages(admin: &Admin, kind: StoredMessageKind, days: &str) -> CtlResult {
    purge_all(admin, Some(kind), None, days).await.map(|_| String::new())
}

async fn delete_old_accounts(admin: &Admin, host: Option<&str>, days: &str) -> CtlResult {
    let term = |account: &String| {
        let (user, host) = account.split_once('@').unwrap_or_default();
        format!("{{<<\"{user}\">>,<<\"{host}\">>}}")
    };
    let deleted: Vec<String> = purge_all(admin, None, host, days).await?.iter().map(term).collect();
    let head = format!("Deleted {} users: [", deleted.len());
    let is_short = deleted.iter().map(|account| account.len() + 1).sum::<usize>() < LIST_COLUMNS;
    let separator =
        if is_short { ",".to_owned() } else { format!(",\n{}", " ".repeat(head.len())) };
    Ok(format!("{head}{}]\n", deleted.join(&separator)))
}

fn roster(admin: &Admin, account: &str) -> CtlResult {
    let jid = accounts::parse_existing(&admin.modules, account).map_err(error_text)?;
    let mut output = String::new();
    for contact in admin.modules.contacts.all(&jid).map_err(error_text)? {
        let Some(item) = contact.item else { continue };
        let state = contact.subscription.state;
        let pending = match (state.is_pending_out(), state.is_pending_in()) {
            (false, false) => "none",
            (true, false) => "out",
            (false, true) => "in",
            (true, true) => "both",
        };
        let groups: Vec<&str> = match item.groups.is_empty() {
            true => vec![""],
            false => item.groups.iter().map(String::as_str).collect(),
        };
        for group in groups {
            let (jid, name, state) = (&contact.jid, single_line(&item.name), state.word());
            let group = single_line(group);
            let _ = writeln!(output, "{jid}\t{name}\t{state}\t{pending}\t{group}");
        }
    }
    Ok(output)
}

/// Reads the vCard of an account. Returns `None` if the account has no vCard or does not exist.
fn vcard(admin: &Admin, account: &str) -> Result<Option<Element>, String> {
    let account = parse_account(account).map_err(error_text)?;
    let stored =
        admin.modules.durable.loaded(account.as_str()).and_then(|rows| rows.get(&VCARDS, &()));
    Ok(stored.map_err(error_text)?.and_then(|vcard| Element::parse(&vcard, "").ok()))
}

async fn set_vcard_field(admin: &Admin, account: &str, field: &str, content: &str) -> CtlResult {
    if field.is_empty() || !field.chars().all(|c| c.is_ascii_alphabetic() || c == '-') {
        return Err(format!("Error: '{field}' is no field of a vCard\n"));
    }
    if !content.is_empty() {
        check_text(content).map_err(error_text)?;
    }
    let present = vcard(admin, account)?.into_iter().flat_map(Element::into_elements);
    let others = present.filter(|element| element.name != field);
    let vcard = others.fold(Element::new("vCard", VCARD), Element::child);
    let vcard = vcard.child(Element::new(field, VCARD).text(content)).to_bytes("");
    let new = NewVcard { account: account.into(), vcard: String::from_utf8_lossy(&vcard).into() };
    without_output(account_data::set_vcard(&admin.modules, new).await)
}

/// Reads a list of names. ejabberd 24.02 and later separate them by commas. A list that has `;`,
/// the separator of earlier versions, is split only there, so its names may contain commas.
fn parse_list(list: &str) -> BTreeSet<String> {
    let names: Vec<&str> = match list.contains(';') {
        true => list.split(';').collect(),
        false => list.split(',').map(str::trim).collect(),
    };
    names.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

async fn online_rooms(admin: &Admin, service: &str) -> CtlResult {
    let domain = Some(service).filter(|service| *service != "global");
    if domain.is_some_and(|domain| !admin.modules.muc_domains.contains(domain)) {
        return Err("{error,\"Invalid 'service'\"}\n".into());
    }
    let (mut output, mut from) = (String::new(), Some(String::new()));
    while let Some(at) = from {
        let page = admin.rooms.list_all_rooms(domain, &at, PAGE_MAX).await.map_err(error_text)?;
        output += &output_lines(page.rooms.iter().map(|room| room.room.as_str()));
        from = page.next;
    }
    Ok(output)
}

/// Returns the address of the chat room `name` on the domain `service`. The room need not exist.
fn parse_room(admin: &Admin, name: &str, service: &str) -> Result<String, String> {
    if !admin.modules.muc_domains.contains(service) {
        return Err("{error,\"Invalid 'service'\"}\n".into());
    }
    let room =
        BareJid::parse(&account_address(name, service)).ok().filter(|room| room.local().is_some());
    room.map(|room| room.to_string()).ok_or_else(|| "{error,\"Invalid 'name'\"}\n".into())
}

fn room_result(outcome: Result<(), RoomError>) -> CtlResult {
    match outcome {
        Ok(()) => Ok(String::new()),
        Err(RoomError::Exists) => Err("{error,\"Room already exists\"}\n".into()),
        Err(RoomError::Missing) => Err("{error,\"Room doesn't exists\"}\n".into()),
        Err(error) => Err(error_text(error)),
    }
}

async fn send_command(
    admin: &Admin,
    account: &str,
    command: &AccountCommand,
) -> Result<(), ActionError> {
    let account = accounts::parse_for_change(&admin.modules, account).await?;
    let result = account_commands::send(&admin.durable, &account, command).await;
    result.map(drop).map_err(|reason| ActionError::Account { account, reason })
}

/// All accounts that match the filter.
async fn all_accounts(admin: &Admin, filter: AccountFilter) -> Result<Vec<String>, String> {
    let (mut all, mut from) = (Vec::new(), Some(String::new()));
    while let Some(at) = from {
        let page = accounts::list(&admin.modules, filter.clone(), at, PAGE_ACCOUNTS_MAX).await;
        let (accounts, next) = page.map_err(error_text)?;
        all.extend(accounts);
        from = next;
    }
    Ok(all)
}

async fn list_connected(admin: &Admin, filter: SessionListFilter) -> CtlResult {
    let (sessions, ..) = listed::list(admin, &filter, usize::MAX - 1).await.map_err(error_text)?;
    Ok(output_lines(sessions.iter().map(|session| session.jid.as_str())))
}

async fn sessions_of(admin: &Admin, user: &str, host: &str) -> Vec<SessionInfo> {
    let filter = SessionListFilter {
        account: Some(account_address(user, host)),
        ..SessionListFilter::default()
    };
    listed::list(admin, &filter, PAGE_ACCOUNTS_MAX).await.map(|listed| listed.0).unwrap_or_default()
}

/// Converts the result of an action into the output of a command that prints nothing on success.
fn without_output<T>(outcome: Result<T, ActionError>) -> CtlResult {
    outcome.map(|_| String::new()).map_err(error_text)
}

/// Like `without_output`, but also succeeds if the action failed because the account, contact,
/// group or member does not exist.
fn ignore_missing<T>(outcome: Result<T, ActionError>) -> CtlResult {
    match outcome {
        Err(error) if !is_missing(&error) => Err(error_text(error)),
        _ => Ok(String::new()),
    }
}

fn is_missing(error: &ActionError) -> bool {
    let ActionError::Account { reason, .. } = error else {
        return matches!(error, ActionError::Missing(_));
    };
    matches!(
        reason,
        AccountCommandError::Change(ChangeError::Missing)
            | AccountCommandError::NoAccount
            | AccountCommandError::NoContact
    )
}

fn check_served(admin: &Admin, host: &str) -> Result<(), String> {
    let unknown = || "Error: error\nError: \"Unknown virtual host\"\n".to_owned();
    admin.modules.serves(host).then_some(()).ok_or_else(unknown)
}

/// Converts the result of a check. A failure of the store or of a service is not reported as
/// `false`.
fn check_result(checked: Result<bool, ActionError>) -> CtlResult {
    match checked {
        Ok(true) => Ok(String::new()),
        Err(error @ ActionError::Unable(_)) => Err(error_text(error)),
        Ok(false) | Err(_) => Err("Error: false\n".into()),
    }
}

fn error_text(error: impl std::fmt::Display) -> String {
    format!("Error: {error}\n")
}

fn account_address(user: &str, host: &str) -> String {
    format!("{user}@{host}")
}

/// Builds a bare JID from `user` and `host`. Does not check that the account exists.
fn parse_address(user: &str, host: &str) -> Result<BareJid, String> {
    parse_account(&account_address(user, host)).map_err(error_text)
}

fn username(account: &str) -> &str {
    account.split('@').next().unwrap_or_default()
}

fn output_line(value: impl std::fmt::Display) -> String {
    format!("{value}\n")
}

fn output_lines<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.fold(String::new(), |text, line| text + &single_line(line) + "\n")
}
