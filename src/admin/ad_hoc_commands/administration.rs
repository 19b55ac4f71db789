//! The ad-hoc commands for accounts and sessions: service administration (XEP-0133), and further
//! ones.

use std::collections::HashSet;
use std::time::SystemTime;

use jabiru_accounts::account_commands::AccountCommandError;
use jabiru_features::operator::ad_hoc::{
    ACCOUNT, ACCOUNTS, AdHocError, AdHocOutcome, AdHocRequest, AdHocResult, LISTED_MAX, NoteType,
    bad_payload, removed,
};
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::form::{FormField, FormFieldType};
use jabiru_features::operator::{ActionError, ActionResult};
use jabiru_router::extension::Modules;
use jabiru_router::request_identity::is_repeated;
use jabiru_session_manager::all_nodes::AllNodesResult;
use jabiru_store::change::ChangeError;
use jabiru_util::compact::CompactSort;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;

use crate::actions::accounts::{self, AccountFilter};
use crate::actions::{messages, sessions};
use crate::ad_hoc_commands::purge::{DAYS, days};

const PASSWORD: FormField = FormField::required("password", FormFieldType::Secret, "The password");
const REPEATED: FormField =
    FormField::required("password-verify", FormFieldType::Secret, "The password again");
const MAX_ITEMS: FormField = FormField::optional(
    "max_items",
    FormFieldType::Choice(&["25", "50", "75", "100", "150", "200", "none"]),
    "Maximum number",
);
const SUBJECT: FormField = FormField::optional("subject", FormFieldType::Text, "Subject");
const ANNOUNCEMENT: FormField =
    FormField::required("announcement", FormFieldType::LongText, "Announcement");

/// The service discovery node of a command of XEP-0133.
macro_rules! node {
    ($name:literal) => {
        concat!("http://jabber.org/protocol/admin#", $name)
    };
}

pub(super) fn declare(catalog: &mut Catalog) {
    catalog
        .ad_hoc(node!("add-user"), "Add User", |request| Box::pin(add(request)))
        .form("Add a user", &[ACCOUNT, PASSWORD, REPEATED]);
    catalog
        .ad_hoc(node!("delete-user"), "Delete User", |request| {
            Box::pin(request.for_each_account("deleted", remove))
        })
        .form("Delete users and all their data", &[ACCOUNTS]);
    catalog
        .ad_hoc(node!("disable-user"), "Disable User", |request| {
            let ban = |modules, account| accounts::ban(modules, account, String::new());
            Box::pin(request.for_each_account("disabled", ban))
        })
        .form("Disable users", &[ACCOUNTS]);
    catalog
        .ad_hoc(node!("reenable-user"), "Re-Enable User", |request| {
            Box::pin(request.for_each_account("enabled", accounts::unban))
        })
        .form("Enable users again", &[ACCOUNTS]);
    catalog
        .ad_hoc(node!("end-user-session"), "End User Session", |request| {
            Box::pin(request.for_each_account("sent away", end_sessions))
        })
        .form("End all sessions of users, or the sessions of full addresses", &[ACCOUNTS]);
    catalog
        .ad_hoc(node!("change-user-password"), "Change User Password", |request| {
            Box::pin(set_password(request))
        })
        .form("Give a user another password", &[ACCOUNT, PASSWORD]);
    catalog.ad_hoc(
        node!("get-registered-users-num"),
        "Get Number of Registered Users",
        |request| Box::pin(registered_count(request)),
    );
    catalog.ad_hoc(node!("get-online-users-num"), "Get Number of Online Users", |request| {
        Box::pin(online_count(request))
    });
    catalog
        .ad_hoc(node!("get-registered-users-list"), "Get List of Registered Users", |request| {
            Box::pin(list(request, "registereduserjids", AccountFilter::of_domain(request.domain)))
        })
        .form("List registered users", &[MAX_ITEMS]);
    catalog
        .ad_hoc(node!("get-online-users-list"), "Get List of Online Users", |request| {
            Box::pin(online_list(request))
        })
        .form("List online users", &[MAX_ITEMS]);
    catalog
        .ad_hoc(node!("announce"), "Send Announcement to Online Users", |request| {
            Box::pin(announce(request))
        })
        .form("Send a message to all online users", &[SUBJECT, ANNOUNCEMENT]);
    catalog
        .ad_hoc(node!("get-user-lastlogin"), "Get User Last Login Time", |request| {
            Box::pin(last_login(request))
        })
        .form("Show when a user was last online", &[ACCOUNT]);
    catalog
        .ad_hoc("check-password", "Check Password", |request| Box::pin(check_password(request)))
        .form("Check whether a user can log in with a password", &[ACCOUNT, PASSWORD]);
    catalog
        .ad_hoc("inactive-users", "Get List of Inactive Users", |request| {
            Box::pin(inactive_list(request))
        })
        .form("List users who have not been online for long", &[DAYS, MAX_ITEMS]);
}

async fn add(request: AdHocRequest<'_>) -> AdHocResult {
    let (account, password) = (request.value(ACCOUNT.var), request.value(PASSWORD.var));
    if password != request.value(REPEATED.var) {
        return Err(AdHocError::Note("the passwords differ".into()));
    }
    request.reaches(account)?;
    if let Err(error) = accounts::add(request.modules, account, password).await {
        let was_added = is_repeated()
            && matches!(
                error,
                ActionError::Account {
                    reason: AccountCommandError::Change(ChangeError::Exists),
                    ..
                }
            )
            && accounts::check_password(request.modules, account, password).await == Ok(true);
        if !was_added {
            return Err(account_error(error));
        }
    }
    Ok(AdHocOutcome::note(format!("{account} added")))
}

async fn remove(modules: &Modules, account: &str) -> ActionResult<()> {
    removed(accounts::remove(modules, account).await)
}

async fn set_password(request: AdHocRequest<'_>) -> AdHocResult {
    let (account, password) = (request.value(ACCOUNT.var), request.value(PASSWORD.var));
    request.reaches(account)?;
    accounts::set_password(request.modules, account, password).await.map_err(account_error)?;
    Ok(AdHocOutcome::note(format!("{account} has a new password")))
}

/// Lets the user correct an address that is not that of an account.
fn account_error(error: ActionError) -> AdHocError {
    match error {
        ActionError::Argument { name: "account", .. } => bad_payload().into(),
        error => error.into(),
    }
}

/// The error for a command that could not read stored data.
fn read_error(_: ActionError) -> StanzaError {
    StanzaError::from(StanzaCondition::InternalServerError).with_type(ErrorType::Wait)
}

async fn end_sessions(modules: &Modules, text: &str) -> ActionResult<()> {
    let result = sessions::kick(modules, text).await?;
    match (result.sessions, result.silent_nodes) {
        (_, 1..) => Err(ActionError::Unable(format!("{text}: not all nodes answered"))),
        (0, _) if !is_repeated() => Err(ActionError::Unable(format!("{text}: it has no session"))),
        _ => Ok(()),
    }
}

async fn check_password(request: AdHocRequest<'_>) -> AdHocResult {
    let (account, password) = (request.value(ACCOUNT.var), request.value(PASSWORD.var));
    request.reaches(account)?;
    match accounts::check_password(request.modules, account, password).await.map_err(read_error)? {
        true => Ok(AdHocOutcome::note("the password is right")),
        false => Err(AdHocError::Note("the user cannot log in with this password".into())),
    }
}

async fn last_login(request: AdHocRequest<'_>) -> AdHocResult {
    let account = request.value(ACCOUNT.var);
    request.reaches(account)?;
    let details = accounts::details(request.modules, account)?;
    let last = match (details.is_online, details.last_activity) {
        (true, _) => utc(SystemTime::now()),
        (false, Some(activity)) => utc(activity.when()),
        (false, None) => return Err(AdHocError::Note(format!("{account} was never online"))),
    };
    Ok(AdHocOutcome::default().with_fields(&[
        ("accountjid", FormFieldType::Jid, vec![account.to_owned()]),
        ("lastlogin", FormFieldType::Text, vec![last]),
    ]))
}

async fn registered_count(request: AdHocRequest<'_>) -> AdHocResult {
    let filter = AccountFilter::of_domain(request.domain);
    let count = accounts::count(request.modules, filter).await.map_err(read_error)?;
    let field = ("registeredusersnum", FormFieldType::Text, vec![count.to_string()]);
    Ok(AdHocOutcome::default().with_fields(&[field]))
}

async fn online_count(AdHocRequest { modules, domain, .. }: AdHocRequest<'_>) -> AdHocResult {
    let local = modules.sessions.all_local();
    let local: HashSet<BareJid> = local
        .iter()
        .filter(|session| session.jid.domain() == domain && session.row().priority.is_some())
        .map(|session| session.jid.bare())
        .collect();
    let count = sessions::online_accounts(modules, domain).len();
    Ok(AdHocOutcome::note(format!("{count}, {} of them on this node", local.len())).with_fields(&[
        ("onlineusersnum", FormFieldType::Text, vec![count.to_string()]),
        ("onlineusersnum-node", FormFieldType::Text, vec![local.len().to_string()]),
    ]))
}

async fn list(request: AdHocRequest<'_>, var: &str, filter: AccountFilter) -> AdHocResult {
    let names = accounts::list(request.modules, filter.clone(), String::new(), items_max(request));
    let (names, _) = names.await.map_err(read_error)?;
    let count = accounts::count(request.modules, filter).await.map_err(read_error)?;
    Ok(AdHocOutcome::list(var, names, count))
}

async fn inactive_list(request: AdHocRequest<'_>) -> AdHocResult {
    let (domain, inactive) = (request.domain.to_owned(), days(request.values)?);
    list(request, "inactiveuserjids", AccountFilter::inactive(Some(domain), Some(inactive))).await
}

async fn online_list(request: AdHocRequest<'_>) -> AdHocResult {
    let mut names = Vec::from_iter(sessions::online_accounts(request.modules, request.domain));
    names.compact_sort();
    let count = names.len();
    names.truncate(items_max(request));
    Ok(AdHocOutcome::list("onlineuserjids", names, count))
}

fn items_max(request: AdHocRequest<'_>) -> usize {
    match request.value(MAX_ITEMS.var) {
        // default: the first option of the form
        "" => 25,
        text => text.parse().unwrap_or(LISTED_MAX).min(LISTED_MAX),
    }
}

async fn announce(request: AdHocRequest<'_>) -> AdHocResult {
    let text = request.all_values(ANNOUNCEMENT.var).join("\n");
    let (domain, subject) = (Some(request.domain), request.value(SUBJECT.var));
    let AllNodesResult { sessions, silent_nodes } =
        messages::announce(request.modules, domain, subject, &text).await?;
    let (note, note_type) = match silent_nodes {
        0 => (format!("said to {sessions} sessions"), NoteType::Info),
        silent_nodes => {
            let note = format!("said to {sessions} sessions; {silent_nodes} nodes did not answer");
            (note, NoteType::Warn)
        }
    };
    Ok(AdHocOutcome { note, note_type, ..AdHocOutcome::default() })
}
