//! Actions that store, list and withdraw announcements.

use std::ops::RangeInclusive;

use clap::Args;
use jabiru_router::extension::Modules;
use jabiru_router::request_identity::current_seed;
use jabiru_util::info;
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::operator::ad_hoc::{AdHocOutcome, AdHocRequest, AdHocResult};
use crate::operator::catalog::Catalog;
use crate::operator::command::Printed;
use crate::operator::form::{FormField, FormFieldType};
use crate::operator::reach::Reach;
use crate::operator::scope::Scope;
use crate::operator::text::{counted, format_timestamp, table};
use crate::operator::{ActionError, ActionResult, NoInput, check_text, done};
use crate::stored_announcements::store::{self, ANNOUNCEMENTS, Announcement};

/// For how many seconds an announcement waits unless its creator says otherwise. Unmeasured default.
const VALID_SECONDS_DEFAULT: u64 = 7 * 86_400;

const VALID_SECONDS: RangeInclusive<u64> = 1..=90 * 86_400;

/// Maximum number of announcements for one domain, and of those for all domains.
const PER_DOMAIN_MAX: usize = 10;

/// When their texts have reached this size, no further one is stored. Each node has all in memory.
const BYTES_MAX: usize = 64 << 10;

const MOTD: FormField = FormField::required("motd", FormFieldType::LongText, "Message of the day");

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.subject("announcements");
    catalog
        .action(add)
        .http("add_announcement", "POST /announcements", Scope::AnnouncementsWrite)
        .checks_domains()
        .summary(
            "Sends a message to all accounts: at once to those that are online, and to the others \
             when they next log in.",
        )
        .status(201, "stored")
        .status(409, "too many announcements are waiting");
    catalog
        .action(list)
        .command("announcements", "List the announcements that wait for users who are offline.")
        .http("list_announcements", "GET /announcements", Scope::AnnouncementsRead)
        .checks_domains()
        .status(200, "the announcements, the oldest first");
    catalog
        .action(remove)
        .command(
            "announcements remove",
            "Withdraw an announcement from those who have not got it yet.",
        )
        .http("remove_announcement", "DELETE /announcements/{id}", Scope::AnnouncementsWrite)
        .checks_domains()
        .status(204, "withdrawn")
        .missing("there is no such announcement");
    catalog
        .ad_hoc("http://jabber.org/protocol/admin#set-motd", "Set Message of the Day", |request| {
            Box::pin(set_motd(request))
        })
        .form("Send a message to all users, also to those who are offline", &[MOTD]);
    catalog.ad_hoc(
        "http://jabber.org/protocol/admin#delete-motd",
        "Delete Message of the Day",
        |request| Box::pin(delete_motd(request)),
    );
}

/// A new announcement.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAnnouncement {
    /// Only the accounts of this domain get it. If it is null, those of all domains do, or those of
    /// the one domain to which the token is limited.
    pub domain: Option<String>,
    /// The subject of the message.
    pub subject: Option<String>,
    /// The text of the message.
    #[schema(min_length = 1)]
    pub text: String,
    /// How long it waits for accounts that are offline, in seconds. If it is null, seven days.
    #[schema(minimum = 1, maximum = 7_776_000)]
    pub valid_seconds: Option<u64>,
}

/// An announcement that waits for accounts that are offline.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct AnnouncementInfo {
    /// The id of the announcement.
    pub id: String,
    /// The domain whose accounts get it; null for all domains.
    domain: Option<String>,
    /// May be empty.
    subject: String,
    text: String,
    /// When it was created, as an XEP-0082 timestamp.
    #[schema(format = DateTime)]
    made: String,
    /// When it expires, as an XEP-0082 timestamp.
    #[schema(format = DateTime)]
    pub ends: String,
}

impl From<(String, Announcement)> for AnnouncementInfo {
    fn from((id, stored): (String, Announcement)) -> Self {
        let Announcement { domain, subject, text, created_millis, expires_at } = stored;
        let (made, ends) = (format_timestamp(created_millis / 1_000), format_timestamp(expires_at));
        Self { id, domain, subject, text, made, ends }
    }
}

/// Stores an announcement. All nodes then send it to the accounts that are online.
///
/// # Errors
/// [`ActionError`].
pub async fn add(modules: &Modules, new: NewAnnouncement) -> ActionResult<AnnouncementInfo> {
    let NewAnnouncement { domain, subject, text, valid_seconds } = new;
    check_text(&text)?;
    let subject = subject.unwrap_or_default();
    if !subject.is_empty() {
        check_text(&subject).map_err(|error| ActionError::argument("subject", error))?;
    }
    let seconds = valid_seconds.unwrap_or(VALID_SECONDS_DEFAULT);
    if !VALID_SECONDS.contains(&seconds) {
        let message = "an announcement waits for 1 second to 90 days";
        return Err(ActionError::argument("valid_seconds", message));
    }
    let served = |name: String| match Domain::parse(&name) {
        Ok(domain) if modules.serves(domain.as_str()) => Ok(domain.as_str().to_owned()),
        _ => Err(ActionError::argument("domain", format!("{name:?} is not served here"))),
    };
    let domain = Reach::current().one_domain(domain, false)?.map(served).transpose()?;
    let mut waiting = waiting(modules)?;
    waiting.retain(|(_, one)| one.domain == domain);
    let id = format!("{:016x}", current_seed() as u64);
    if let Some(first) = waiting.iter().find(|(known, _)| *known == id) {
        return Ok(first.clone().into());
    }
    let bytes: usize = waiting.iter().map(|(_, one)| one.subject.len() + one.text.len()).sum();
    if waiting.len() >= PER_DOMAIN_MAX || bytes >= BYTES_MAX {
        let message =
            "too many announcements are waiting: withdraw some, or wait until they expire";
        return Err(ActionError::Refused(message.into()));
    }
    // the clock by which accounts are created
    let created_millis = modules.durable.cluster_time_millis();
    let expires_at = created_millis.div_ceil(1_000) + seconds;
    let announcement = Announcement { domain, subject, text, created_millis, expires_at };
    modules.durable.change([ANNOUNCEMENTS.put(&id, &announcement)]).await?;
    info!(%id, domain = announcement.domain, "announcement stored");
    Ok((id, announcement).into())
}

/// The announcements that wait and are within the caller's reach.
fn waiting(modules: &Modules) -> ActionResult<Vec<(String, Announcement)>> {
    let (all, reach) = (store::read_all(&modules.durable)?, Reach::current());
    let is_reached = |one: &Announcement| {
        one.domain.as_ref().map_or(!reach.is_limited(), |name| reach.has(name))
    };
    Ok(all.iter().filter(|(_, one)| !one.is_expired() && is_reached(one)).cloned().collect())
}

/// The announcements that wait for accounts that are offline.
#[derive(Serialize, Deserialize, ToSchema)]
struct AnnouncementList {
    announcements: Vec<AnnouncementInfo>,
}

impl Printed for AnnouncementList {
    fn text(&self) -> String {
        let row = |one: &AnnouncementInfo| {
            let domain = one.domain.clone().unwrap_or_else(|| "all".into());
            [one.id.clone(), domain, one.ends.clone(), one.subject.clone(), one.text.clone()]
        };
        table(["ID", "DOMAIN", "ENDS", "SUBJECT", "TEXT"], self.announcements.iter().map(row))
    }

    fn json(&self) -> impl Serialize {
        &self.announcements
    }
}

async fn list(modules: &Modules, _: NoInput) -> ActionResult<AnnouncementList> {
    Ok(AnnouncementList { announcements: waiting(modules)?.into_iter().map(Into::into).collect() })
}

#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfAnnouncement {
    /// The id of the announcement, as `jabiru announcements` lists it.
    id: String,
}

async fn remove(modules: &Modules, OfAnnouncement { id }: OfAnnouncement) -> ActionResult {
    if !waiting(modules)?.iter().any(|(known, _)| *known == id) {
        return Err(ActionError::Missing(format!("there is no announcement {id:?}")));
    }
    modules.durable.change([ANNOUNCEMENTS.remove(&id)]).await?;
    done(format!("{id} is withdrawn"))
}

/// The ids of the announcements for this domain alone.
fn ids_of(modules: &Modules, domain: &str) -> ActionResult<Vec<String>> {
    let own =
        waiting(modules)?.into_iter().filter(|(_, one)| one.domain.as_deref() == Some(domain));
    Ok(own.map(|(id, _)| id).collect())
}

async fn set_motd(request: AdHocRequest<'_>) -> AdHocResult {
    let (domain, text) = (Some(request.domain.to_owned()), request.all_values(MOTD.var).join("\n"));
    let stored =
        add(request.modules, NewAnnouncement { domain, text, ..NewAnnouncement::default() });
    Ok(AdHocOutcome::note(format!("users who log in until {} get it", stored.await?.ends)))
}

async fn delete_motd(AdHocRequest { modules, domain, .. }: AdHocRequest<'_>) -> AdHocResult {
    let count = withdraw_all(modules, domain).await?;
    Ok(AdHocOutcome::note(format!("{} withdrawn", counted(count, "announcement"))))
}

/// Withdraws the announcements of a domain, and counts them.
///
/// # Errors
/// [`ActionError::Unable`].
pub async fn withdraw_all(modules: &Modules, domain: &str) -> ActionResult<u64> {
    let ids = ids_of(modules, domain)?;
    for id in &ids {
        modules.durable.change([ANNOUNCEMENTS.remove(id)]).await?;
    }
    Ok(ids.len() as u64)
}

/// The subject and the text of the latest announcement of a domain.
///
/// # Errors
/// [`ActionError::Unable`].
pub fn latest(modules: &Modules, domain: &str) -> ActionResult<Option<(String, String)>> {
    let latest =
        waiting(modules)?.into_iter().rfind(|(_, one)| one.domain.as_deref() == Some(domain));
    Ok(latest.map(|(_, one)| (one.subject, one.text)))
}
