//! Carries out the ad-hoc commands that `administration` lists.
//!
//! A purge command deletes old accounts or messages, and may need several calls. A call handles one
//! form submission by the user. Each call stops after a few seconds and asks the user whether to
//! continue. Between calls, this node stores the command's progress as extra values of the form.
//!
//! The command `purge-messages` divides its work into parts. A part is one kind of stored message
//! (such as offline messages) in one domain.

use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jabiru_features::invitations::Invites;
use jabiru_features::muc::actions::{self as rooms, RoomAffiliation};
use jabiru_router::archive::MessageArchive;
use jabiru_router::extension::Modules;
use jabiru_session_manager::all_nodes::AllNodesResult;
use jabiru_store::change::ChangeConfirmation;
use jabiru_util::units::Span;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::COMMANDS;

use crate::actions::accounts::{self, AccountFilter};
use crate::actions::groups::{self, GroupSettings};
use crate::actions::purge::{self, PurgeOptions, PurgeResult, StoredMessageKind};
use crate::actions::{ActionError, blocks, invitations as registrations, messages, sessions};
use crate::ad_hoc_commands::administration::{ADMIN, AccountTask, AdHocCommand, AdHocTask};
use crate::ad_hoc_commands::form::{self, FormFieldType, FormValues, value_of, values_of};
use crate::ad_hoc_commands::outcome::{AdHocOutcome, NoteType};
use crate::ad_hoc_commands::{AdHocUser, invitations};

/// Maximum number of entries in a list that a command returns. Further entries are left out,
/// because the size of a stanza is limited.
const LISTED_MAX: usize = 1_000;

/// Name of the form value that tells the next call of a purge command where to continue
/// (`PurgeOptions::from`). [`purge_outcome`] sets the value.
const NEXT_FROM: &str = "next-from";
/// Name of the form value that tells the next call of `purge-messages` at which part to continue.
/// The value is an index into the list from [`purge_parts`].
const NEXT_PART: &str = "next-part";
/// Name of the form value that counts the accounts or messages deleted by all calls so far.
const PURGED_COUNT: &str = "purged-count";
/// Name of the form value that lists the accounts and rooms purged by all calls so far.
const PURGED_OWNERS: &str = "purged-owners";

impl AdHocCommand {
    /// Runs the command for the local domain `domain`, with the `values` of the submitted form.
    /// `admins` are the accounts of all administrators; the command `purge-users` never deletes
    /// them.
    ///
    /// # Errors
    ///
    /// Returns the stanza error to send to the client. In that case, nothing was changed.
    pub async fn run(
        &self,
        (modules, archive): (&Modules, &dyn MessageArchive),
        (domain, user, admins): (&str, &AdHocUser, &BTreeSet<BareJid>),
        values: &FormValues,
    ) -> Result<AdHocOutcome, StanzaError> {
        match self.task {
            AdHocTask::AddAccount
                if values_of(values, "password") != values_of(values, "password-verify") =>
            {
                Ok(AdHocOutcome::failed("the passwords differ"))
            }
            AdHocTask::AddAccount => add_or_set_password(modules, values, "added").await,
            AdHocTask::ChangePassword => {
                add_or_set_password(modules, values, "has a new password").await
            }
            AdHocTask::ForEachAccount(task, outcome) => {
                Ok(for_each(modules, values, task, outcome).await)
            }
            AdHocTask::RegisteredCount => {
                let count = accounts::count(modules, AccountFilter::of_domain(domain))
                    .await
                    .map_err(read_error)?;
                Ok(count_outcome("registeredusersnum", count))
            }
            AdHocTask::OnlineCount => Ok(online_count(modules, domain)),
            AdHocTask::RegisteredList => {
                let filter = || AccountFilter::of_domain(domain);
                let names =
                    accounts::list(modules, filter(), String::new(), items_max(values)).await;
                let count = accounts::count(modules, filter()).await.map_err(read_error)?;
                Ok(list_outcome("registereduserjids", names.map_err(read_error)?.0, count))
            }
            AdHocTask::OnlineList => {
                let mut names: Vec<String> =
                    sessions::online_accounts(modules, domain).into_iter().collect();
                names.sort_unstable();
                let count = names.len();
                names.truncate(items_max(values));
                Ok(list_outcome("onlineuserjids", names, count))
            }
            AdHocTask::Announce => announce(modules, domain, values).await,
            AdHocTask::ListRegistrations => {
                let waiting = Invites::of(modules).pending_registrations()?;
                let names: Vec<String> =
                    waiting.into_iter().map(|registration| registration.account).collect();
                let count = names.len();
                Ok(list_outcome("registrationjids", names, count))
            }
            AdHocTask::Invite(purpose) => {
                Ok(invitations::invite(modules, (domain, user), purpose, values).await)
            }
            AdHocTask::LastLogin => Ok(last_login(modules, value_of(values, "accountjid"))),
            AdHocTask::CheckPassword => {
                let (account, password) =
                    (value_of(values, "accountjid"), value_of(values, "password"));
                let checked = accounts::check_password(modules, account, password).await;
                Ok(match checked.map_err(read_error)? {
                    true => AdHocOutcome {
                        note: "the password is right".into(),
                        ..AdHocOutcome::default()
                    },
                    false => AdHocOutcome::failed("the user cannot log in with this password"),
                })
            }
            AdHocTask::ListInactive => {
                let filter = AccountFilter::inactive(Some(domain.to_owned()), Some(days(values)?));
                let limit = items_max(values);
                let names = accounts::list(modules, filter.clone(), String::new(), limit).await;
                let count = accounts::count(modules, filter).await.map_err(read_error)?;
                Ok(list_outcome("inactiveuserjids", names.map_err(read_error)?.0, count))
            }
            AdHocTask::PurgeAccounts => {
                let options = purge_selection(domain, values)?;
                let purged = purge::purge_accounts(modules, options, admins).await;
                Ok(purge_outcome(purged.map(|purged| (purged, 0)), values, "accounts"))
            }
            AdHocTask::PurgeMessages => {
                let options = purge_selection(domain, values)?;
                let room_domains = room_domains(domain, &modules.domains, &modules.muc_domains);
                let parts = purge_parts(value_of(values, "messages"), domain, room_domains);
                let first_part = number_of(values, NEXT_PART);
                let data = (modules, archive);
                let purged = purge_messages(data, parts, first_part, options).await;
                Ok(purge_outcome(purged, values, "messages"))
            }
            AdHocTask::ListGroups => Ok(match groups::list(modules) {
                Ok(groups) => {
                    let names =
                        groups.into_iter().map(|entry| format!("{}: {}", entry.group, entry.count));
                    let form =
                        form::result(ADMIN, &[("groups", FormFieldType::Lines, names.collect())]);
                    AdHocOutcome { form: Some(form), ..AdHocOutcome::default() }
                }
                Err(error) => AdHocOutcome::failed(error.to_string()),
            }),
            AdHocTask::AddGroupMembers => {
                let (group, members) = (value_of(values, "group"), values_of(values, "members"));
                let result = match groups::show(modules, group) {
                    Err(ActionError::Missing(_)) => {
                        groups::add(modules, group, GroupSettings::default(), members).await
                    }
                    _ => groups::add_members(modules, group, members).await,
                };
                Ok(group_outcome(result, group))
            }
            AdHocTask::RemoveGroupMembers => {
                let (group, members) = (value_of(values, "group"), values_of(values, "members"));
                Ok(group_outcome(groups::remove_members(modules, group, members).await, group))
            }
            AdHocTask::Block => {
                Ok(block(modules, values).await.unwrap_or_else(AdHocOutcome::failed))
            }
            AdHocTask::Unblock => {
                Ok(unblock(modules, values).await.unwrap_or_else(AdHocOutcome::failed))
            }
            AdHocTask::ListBlocks => {
                let blocks = blocks::all(modules).into_iter().take(LISTED_MAX);
                let blocks: Vec<String> = blocks.map(|(target, _)| target.to_string()).collect();
                let (note, count) = (format!("{} blocked", blocks.len()), blocks.len());
                let form = Some(form::result(ADMIN, &[("targets", FormFieldType::Lines, blocks)]));
                let form = form.filter(|_| count > 0);
                Ok(AdHocOutcome { form, note, ..AdHocOutcome::default() })
            }
            AdHocTask::SetRoomAffiliation => set_room_affiliation(modules, values).await,
        }
    }
}

/// The error for a client that has submitted an invalid form.
pub fn bad_payload() -> StanzaError {
    StanzaError::from(StanzaCondition::BadRequest).with_application("bad-payload", COMMANDS)
}

/// The duration in the field `days` of a submitted form.
fn days(values: &FormValues) -> Result<Duration, StanzaError> {
    let days: u32 = value_of(values, "days").trim().parse().map_err(|_| bad_payload())?;
    Ok(Duration::from_secs(u64::from(days) * 86_400))
}

fn purge_selection(domain: &str, values: &FormValues) -> Result<PurgeOptions, StanzaError> {
    let before = SystemTime::now().checked_sub(days(values)?).unwrap_or(UNIX_EPOCH);
    let is_dry = value_of(values, "dry_run") != "no";
    Ok(PurgeOptions {
        before,
        domain: Some(domain.to_owned()),
        is_dry_run: is_dry,
        from: value_of(values, NEXT_FROM).to_owned(),
    })
}

/// Reads the number that the previous call of a purge command stored in the form value `var` (see
/// [`purge_outcome`]). Returns 0 on the first call, when there is no such value.
fn number_of(values: &FormValues, var: &str) -> usize {
    value_of(values, var).parse().unwrap_or(0)
}

/// Returns the chat room domains that belong to the account domain `domain`. A command sent to
/// `domain` covers them too. `served` holds all account domains, and `muc_domains` holds all room
/// domains.
///
/// A room domain belongs to its closest parent among the account domains: `rooms.example.org`
/// belongs to `example.org`. A room domain without such a parent belongs to every account domain.
fn room_domains<'a>(
    domain: &str,
    served: &BTreeSet<Box<str>>,
    muc_domains: &'a BTreeSet<Box<str>>,
) -> Vec<&'a str> {
    let parent = |name: &str| {
        let is_parent =
            |served: &&str| name.strip_suffix(*served).is_some_and(|rest| rest.ends_with('.'));
        served.iter().map(|served| &**served).filter(is_parent).max_by_key(|served| served.len())
    };
    let belongs = |name: &&str| parent(name).is_none_or(|parent| parent == domain);
    muc_domains.iter().map(|name| &**name).filter(belongs).collect()
}

/// Divides the work of the command `purge-messages` into parts.
///
/// `messages` is the user's choice in the form. For example, `archives` gives one part for the
/// accounts of `domain`, and one for each chat room domain in `room_domains`.
fn purge_parts(
    messages: &str,
    domain: &str,
    room_domains: Vec<&str>,
) -> Vec<(StoredMessageKind, String)> {
    let of_accounts = |kind| (kind, domain.to_owned());
    let of_rooms = || {
        let part = |domain: &str| (StoredMessageKind::RoomArchives, domain.to_owned());
        room_domains.into_iter().map(part)
    };
    match messages {
        "archives" => std::iter::once(of_accounts(StoredMessageKind::AccountArchives))
            .chain(of_rooms())
            .collect(),
        "account-archives" => vec![of_accounts(StoredMessageKind::AccountArchives)],
        "room-archives" => of_rooms().collect(),
        _ => vec![of_accounts(StoredMessageKind::Offline)],
    }
}

/// Deletes old messages, working through `parts` from the index `first_part`. Stops early if
/// [`purge::purge_messages`] runs out of time.
///
/// Returns what was deleted, and the index of the last part that was started. That part is
/// unfinished if the result's `next` is set.
async fn purge_messages(
    (modules, archive): (&Modules, &dyn MessageArchive),
    parts: Vec<(StoredMessageKind, String)>,
    first_part: usize,
    mut options: PurgeOptions,
) -> Result<(PurgeResult, usize), ActionError> {
    let (mut total, mut last_part) = (PurgeResult::default(), first_part);
    for (index, (kind, domain)) in parts.into_iter().enumerate().skip(first_part) {
        let from = std::mem::take(&mut options.from);
        let part_options = PurgeOptions { domain: Some(domain), from, ..options.clone() };
        let purged = purge::purge_messages(modules, archive, kind, part_options).await?;
        total.owners.extend(purged.owners);
        total.messages += purged.messages;
        (total.next, last_part) = (purged.next, index);
        if total.next.is_some() {
            break;
        }
    }
    Ok((total, last_part))
}

/// Builds the outcome that the user sees after one call of a purge command. If there is more to
/// delete, the outcome saves the progress and asks the user to continue.
///
/// `purged` holds what this call deleted, and the index of the last part that it worked on. `what`
/// names the deleted items in the text for the user: `accounts` or `messages`.
fn purge_outcome(
    purged: Result<(PurgeResult, usize), ActionError>,
    values: &FormValues,
    what: &str,
) -> AdHocOutcome {
    let (purged, part) = match purged {
        Ok(purged) => purged,
        Err(error) => return AdHocOutcome::failed(error.to_string()),
    };
    let count = if what == "accounts" { purged.owners.len() } else { purged.messages as usize };
    let count = number_of(values, PURGED_COUNT) + count;
    let is_dry = value_of(values, "dry_run") != "no";
    let verb = if is_dry { "would be deleted" } else { "deleted" };
    let mut owners = values_of(values, PURGED_OWNERS).to_vec();
    // an account whose messages were deleted in two calls is in the results of both
    owners.extend(
        purged
            .owners
            .into_iter()
            .filter(|owner| values_of(values, PURGED_OWNERS).last() != Some(owner)),
    );
    owners.truncate(LISTED_MAX);
    let note = format!("{what} {verb}: {count}");
    match purged.next {
        Some(next) => {
            let mut next_values = values.clone();
            next_values.extend([
                (NEXT_FROM, vec![next]),
                (NEXT_PART, vec![part.to_string()]),
                (PURGED_COUNT, vec![count.to_string()]),
                (PURGED_OWNERS, owners),
            ]);
            let note = format!("{note} so far. Submit this form to continue.");
            AdHocOutcome { note, next_values: Some(next_values), ..AdHocOutcome::default() }
        }
        None => {
            let form = form::result(ADMIN, &[("jids", FormFieldType::Jids, owners)]);
            AdHocOutcome { form: Some(form), note, ..AdHocOutcome::default() }
        }
    }
}

async fn set_room_affiliation(
    modules: &Modules,
    values: &FormValues,
) -> Result<AdHocOutcome, StanzaError> {
    let (room, account) = (value_of(values, "roomjid"), value_of(values, "accountjid"));
    let affiliation = RoomAffiliation::read(value_of(values, "affiliation"));
    let affiliation = affiliation.ok_or_else(bad_payload)?;
    let jid = accounts::parse_account(account).map_err(|_| bad_payload())?;
    Ok(match rooms::set_affiliation(modules, room, jid, affiliation).await {
        Ok(()) => AdHocOutcome {
            note: format!("{account} has the affiliation {} with {room}", affiliation.word()),
            ..AdHocOutcome::default()
        },
        Err(error) => AdHocOutcome::failed(error.to_string()),
    })
}

fn group_outcome(result: Result<ChangeConfirmation, ActionError>, group: &str) -> AdHocOutcome {
    match result {
        Ok(_) => AdHocOutcome { note: format!("{group} has changed"), ..AdHocOutcome::default() },
        Err(error) => AdHocOutcome::failed(error.to_string()),
    }
}

fn last_login(modules: &Modules, account: &str) -> AdHocOutcome {
    let details = match accounts::details(modules, account) {
        Ok(details) => details,
        Err(error) => return AdHocOutcome::failed(error.to_string()),
    };
    let last = match (details.is_online, details.last_activity) {
        (true, _) => utc(SystemTime::now()),
        (false, Some(activity)) => utc(activity.when()),
        (false, None) => return AdHocOutcome::failed(format!("{account} was never online")),
    };
    let fields = [
        ("accountjid", FormFieldType::Jid, vec![account.to_owned()]),
        ("lastlogin", FormFieldType::Text, vec![last]),
    ];
    AdHocOutcome { form: Some(form::result(ADMIN, &fields)), ..AdHocOutcome::default() }
}

async fn add_or_set_password(
    modules: &Modules,
    values: &FormValues,
    what: &str,
) -> Result<AdHocOutcome, StanzaError> {
    let (account, password) = (value_of(values, "accountjid"), value_of(values, "password"));
    let result = match values.contains_key("password-verify") {
        true => accounts::add(modules, account, password).await,
        false => accounts::set_password(modules, account, password).await,
    };
    match result {
        Ok(_) => Ok(AdHocOutcome { note: format!("{account} {what}"), ..AdHocOutcome::default() }),
        Err(ActionError::Argument { name: "account", .. }) => Err(bad_payload()),
        Err(error) => Ok(AdHocOutcome::failed(error.to_string())),
    }
}

/// Applies `task` to each account listed in the form. Returns a note for the user, such as "3 users
/// deleted", followed by the error of each failure. `outcome` is the verb for that note: `deleted`
/// in this example.
async fn for_each(
    modules: &Modules,
    values: &FormValues,
    task: AccountTask,
    outcome: &str,
) -> AdHocOutcome {
    let mut done = 0;
    let mut faults = Vec::new();
    for text in values_of(values, "accountjids") {
        let fault = match task {
            AccountTask::Delete => accounts::remove(modules, text).await.err(),
            AccountTask::Disable => accounts::ban(modules, text, String::new()).await.err(),
            AccountTask::Enable => accounts::unban(modules, text).await.err(),
            AccountTask::EndSessions => end_sessions(modules, text).await.err(),
            AccountTask::AcceptRegistration => registrations::accept(modules, text).await.err(),
            AccountTask::RefuseRegistration => registrations::refuse(modules, text).await.err(),
        };
        match fault {
            None => done += 1,
            Some(fault) => faults.push(fault.to_string()),
        }
    }
    let noun = if done == 1 { "user" } else { "users" };
    let note_type = match (done, faults.len()) {
        (_, 0) => NoteType::Info,
        (0, _) => NoteType::Error,
        _ => NoteType::Warn,
    };
    faults.insert(0, format!("{done} {noun} {outcome}"));
    AdHocOutcome { note: faults.join("\n"), note_type, ..AdHocOutcome::default() }
}

async fn end_sessions(modules: &Modules, text: &str) -> Result<(), ActionError> {
    let result = sessions::kick(modules, text).await?;
    match (result.sessions, result.silent_nodes) {
        (_, 1..) => Err(ActionError::Unable(format!("{text}: not all nodes answered"))),
        (0, _) => Err(ActionError::Unable(format!("{text}: it has no session"))),
        _ => Ok(()),
    }
}

/// The error for a command that could not read stored data.
fn read_error(_: ActionError) -> StanzaError {
    StanzaError::from(StanzaCondition::InternalServerError).with_type(ErrorType::Wait)
}

fn online_count(modules: &Modules, domain: &str) -> AdHocOutcome {
    let local = modules.sessions.all_local();
    let local: HashSet<BareJid> = local
        .iter()
        .filter(|session| session.jid.domain() == domain && session.row().priority.is_some())
        .map(|session| session.jid.bare())
        .collect();
    let count = sessions::online_accounts(modules, domain).len();
    let fields = [
        ("onlineusersnum", FormFieldType::Text, vec![count.to_string()]),
        ("onlineusersnum-node", FormFieldType::Text, vec![local.len().to_string()]),
    ];
    let form = Some(form::result(ADMIN, &fields));
    let note = format!("{count}, {} of them on this node", local.len());
    AdHocOutcome { form, note, ..AdHocOutcome::default() }
}

fn count_outcome(var: &'static str, count: usize) -> AdHocOutcome {
    let form = form::result(ADMIN, &[(var, FormFieldType::Text, vec![count.to_string()])]);
    AdHocOutcome { form: Some(form), ..AdHocOutcome::default() }
}

fn items_max(values: &FormValues) -> usize {
    match values_of(values, "max_items").first().map(String::as_str) {
        // default: the first option of the form
        None => 25,
        Some(text) => text.parse().unwrap_or(LISTED_MAX).min(LISTED_MAX),
    }
}

fn list_outcome(var: &'static str, names: Vec<String>, count: usize) -> AdHocOutcome {
    let note = match names.len() {
        shown if shown < count => format!("{shown} of {count}"),
        _ => String::new(),
    };
    let form = Some(form::result(ADMIN, &[(var, FormFieldType::Jids, names)]));
    AdHocOutcome { form, note, ..AdHocOutcome::default() }
}

async fn block(modules: &Modules, values: &FormValues) -> Result<AdHocOutcome, String> {
    let duration = match value_of(values, "for") {
        "" => None,
        text => Some(text.parse::<Span>().map_err(|error| error.to_string())?.get()),
    };
    let target =
        blocks::parse_target(value_of(values, "target")).map_err(|error| error.to_string())?;
    let reason = value_of(values, "reason").to_owned();
    let result = blocks::block(modules, &target, reason, duration).await;
    result.map_err(|error| error.to_string())?;
    Ok(AdHocOutcome { note: format!("{target} is blocked"), ..AdHocOutcome::default() })
}

async fn unblock(modules: &Modules, values: &FormValues) -> Result<AdHocOutcome, String> {
    let target =
        blocks::parse_target(value_of(values, "target")).map_err(|error| error.to_string())?;
    match blocks::unblock(modules, &target).await {
        Ok(true) => {
            Ok(AdHocOutcome { note: format!("{target} is unblocked"), ..AdHocOutcome::default() })
        }
        Ok(false) => Err(format!("{target} was not blocked by a command")),
        Err(error) => Err(error.to_string()),
    }
}

async fn announce(
    modules: &Modules,
    domain: &str,
    values: &FormValues,
) -> Result<AdHocOutcome, StanzaError> {
    let text = values_of(values, "announcement").join("\n");
    let result =
        messages::announce(modules, Some(domain), value_of(values, "subject"), &text).await;
    let AllNodesResult { sessions, silent_nodes } = match result {
        Ok(result) => result,
        Err(error) => return Ok(AdHocOutcome::failed(error.to_string())),
    };
    let (note, note_type) = match silent_nodes {
        0 => (format!("said to {sessions} sessions"), NoteType::Info),
        silent_nodes => {
            let note = format!("said to {sessions} sessions; {silent_nodes} nodes did not answer");
            (note, NoteType::Warn)
        }
    };
    Ok(AdHocOutcome { note, note_type, ..AdHocOutcome::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_continues_where_it_stopped() {
        let submitted =
            FormValues::from([("days", vec!["30".into()]), ("dry_run", vec!["no".into()])]);
        let purged = |owners: &[&str], next: Option<&str>| PurgeResult {
            owners: owners.iter().map(|owner| (*owner).to_owned()).collect(),
            messages: 10,
            next: next.map(ToOwned::to_owned),
        };
        let stopped = Ok((purged(&["a@im", "b@im"], Some("b@im")), 1));
        let outcome = purge_outcome(stopped, &submitted, "messages");
        assert!(outcome.note.starts_with("messages deleted: 10 so far"), "{}", outcome.note);
        let values = outcome.next_values.expect("there is more");
        let options = purge_selection("im", &values).expect("the same values");
        assert_eq!((options.from.as_str(), number_of(&values, NEXT_PART)), ("b@im", 1));
        assert!(!options.is_dry_run);
        let outcome = purge_outcome(Ok((purged(&["b@im", "c@im"], None), 2)), &values, "messages");
        assert_eq!((outcome.note.as_str(), outcome.next_values), ("messages deleted: 20", None));
        let form = outcome.form.expect("a result").to_bytes("");
        let form = String::from_utf8_lossy(&form).into_owned();
        let owners = "<value>a@im</value><value>b@im</value><value>c@im</value>";
        assert!(form.contains(owners), "{form}");
    }

    #[test]
    fn purge_messages_stays_in_the_addressed_domain() {
        let set = |names: &[&str]| -> BTreeSet<Box<str>> {
            names.iter().map(|name| Box::from(*name)).collect()
        };
        let served = set(&["a.example", "b.example", "im.b.example"]);
        let muc_domains = set(&[
            "conference.a.example",
            "conference.im.b.example",
            "rooms.b.example",
            "talk.net",
        ]);
        let check = |messages: &str, domain: &str, expected: &[&str]| {
            let room_domains = room_domains(domain, &served, &muc_domains);
            let parts = purge_parts(messages, domain, room_domains).into_iter();
            let parts: Vec<String> = parts.map(|(kind, name)| format!("{kind:?} {name}")).collect();
            assert_eq!(parts, expected, "{messages} of {domain}");
        };
        check("offline", "a.example", &["Offline a.example"]);
        check("account-archives", "a.example", &["AccountArchives a.example"]);
        check(
            "archives",
            "a.example",
            &[
                "AccountArchives a.example",
                "RoomArchives conference.a.example",
                "RoomArchives talk.net",
            ],
        );
        check(
            "room-archives",
            "b.example",
            &["RoomArchives rooms.b.example", "RoomArchives talk.net"],
        );
    }
}
