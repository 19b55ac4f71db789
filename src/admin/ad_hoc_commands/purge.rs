//! Ad-hoc commands that delete old data.
//!
//! A purge command deletes old accounts or messages, and may need several calls. A call handles one
//! form submission by the user. Each call stops after a few seconds and asks the user whether to
//! continue. Between calls, this node stores the command's progress as extra values of the form.
//!
//! The command `purge-messages` divides its work into parts. A part is one kind of stored message
//! (such as offline messages) in one domain.

use std::time::Duration;

use jabiru_features::operator::ActionError;
use jabiru_features::operator::ad_hoc::{
    AdHocOutcome, AdHocRequest, AdHocResult, LISTED_MAX, bad_payload,
};
use jabiru_features::operator::catalog::Catalog;
use jabiru_features::operator::form::{FormField, FormFieldType, FormValues, value_of, values_of};
use jabiru_router::archive::MessageArchive;
use jabiru_router::extension::Modules;
use jabiru_xmpp::error::StanzaError;

use crate::actions::purge::{self, PurgeOptions, PurgeResult, StoredMessageKind};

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

pub(super) const DAYS: FormField =
    FormField::required("days", FormFieldType::Text, "Number of days");
const DRY_RUN: FormField = FormField::optional(
    "dry_run",
    FormFieldType::Choice(&["yes", "no"]),
    "Only show what would be deleted",
);
const MESSAGES: FormField = FormField::required(
    "messages",
    FormFieldType::Choice(&["offline", "archives", "account-archives", "room-archives"]),
    "Which messages",
);

pub(super) fn declare(catalog: &mut Catalog) {
    catalog
        .ad_hoc("purge-users", "Delete Inactive Users", |request| Box::pin(of_accounts(request)))
        .form(
            "Delete users who have not been online for long, with all their data",
            &[DAYS, DRY_RUN],
        );
    catalog
        .ad_hoc("purge-messages", "Delete Old Messages", |request| Box::pin(of_messages(request)))
        .form("Delete messages that were stored long ago", &[MESSAGES, DAYS, DRY_RUN]);
}

async fn of_accounts(request: AdHocRequest<'_>) -> AdHocResult {
    let options = purge_selection(request.domain, request.values)?;
    let purged = purge::purge_accounts(request.modules, options).await?;
    Ok(purge_outcome((purged, 0), request.values, "accounts"))
}

async fn of_messages(request: AdHocRequest<'_>) -> AdHocResult {
    let AdHocRequest { modules, archive, domain, values, .. } = request;
    let options = purge_selection(domain, values)?;
    let parts = purge_parts(value_of(values, "messages"), domain, room_domains(request));
    let first_part = number_of(values, NEXT_PART);
    let purged = purge_messages((modules, archive), parts, first_part, options).await?;
    Ok(purge_outcome(purged, values, "messages"))
}

/// The duration in the field `days` of a submitted form.
pub(super) fn days(values: &FormValues) -> Result<Duration, StanzaError> {
    let days: u32 = value_of(values, "days").trim().parse().map_err(|_| bad_payload())?;
    Ok(Duration::from_secs(u64::from(days) * 86_400))
}

fn purge_selection(domain: &str, values: &FormValues) -> Result<PurgeOptions, StanzaError> {
    let is_dry = value_of(values, "dry_run") != "no";
    Ok(PurgeOptions {
        age: days(values)?,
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

/// Returns the chat room domains that a command covers besides the domain to which it was sent: its
/// own, and for an administrator of the server also those that all domains share.
fn room_domains<'a>(request: AdHocRequest<'a>) -> Vec<&'a str> {
    let AdHocRequest { modules, domain, user, .. } = request;
    let is_covered = |name: &&str| {
        modules.is_service_of(name, domain) && modules.is_administrator_of(&user.account, name)
    };
    modules.muc_domains.iter().map(|name| &**name).filter(is_covered).collect()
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
        total.warning = total.warning.or(purged.warning);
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
    (purged, part): (PurgeResult, usize),
    values: &FormValues,
    what: &str,
) -> AdHocOutcome {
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
    let warning = purged.warning.map(|text| format!(" ({text})")).unwrap_or_default();
    let note = format!("{what} {verb}: {count}{warning}");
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
        None => AdHocOutcome::note(note).with_fields(&[("jids", FormFieldType::Jids, owners)]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purge_continues_where_it_stopped() {
        let submitted =
            FormValues::from([("days", vec!["30".into()]), ("dry_run", vec!["no".into()])]);
        let purged = |owners: &[&str], next: Option<&str>| PurgeResult {
            warning: None,
            owners: owners.iter().map(|owner| (*owner).to_owned()).collect(),
            messages: 10,
            next: next.map(ToOwned::to_owned),
        };
        let stopped = (purged(&["a@im", "b@im"], Some("b@im")), 1);
        let outcome = purge_outcome(stopped, &submitted, "messages");
        assert!(outcome.note.starts_with("messages deleted: 10 so far"), "{}", outcome.note);
        let values = outcome.next_values.expect("there is more");
        let options = purge_selection("im", &values).expect("the same values");
        assert_eq!((options.from.as_str(), number_of(&values, NEXT_PART)), ("b@im", 1));
        assert!(!options.is_dry_run);
        let outcome = purge_outcome((purged(&["b@im", "c@im"], None), 2), &values, "messages");
        assert_eq!((outcome.note.as_str(), outcome.next_values), ("messages deleted: 20", None));
        let form = outcome.form.expect("a result").to_bytes("");
        let form = String::from_utf8_lossy(&form).into_owned();
        let owners = "<value>a@im</value><value>b@im</value><value>c@im</value>";
        assert!(form.contains(owners), "{form}");
    }

    #[test]
    fn purge_messages_stays_in_the_addressed_domain() {
        let check = |messages: &str, expected: &[&str]| {
            let parts = purge_parts(messages, "im", vec!["rooms.im", "talk.net"]).into_iter();
            let parts: Vec<String> = parts.map(|(kind, name)| format!("{kind:?} {name}")).collect();
            assert_eq!(parts, expected, "{messages}");
        };
        let rooms = ["RoomArchives rooms.im", "RoomArchives talk.net"];
        check("offline", &["Offline im"]);
        check("account-archives", &["AccountArchives im"]);
        check("archives", &["AccountArchives im", rooms[0], rooms[1]]);
        check("room-archives", &rooms);
    }
}
