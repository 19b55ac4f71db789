//! Actions against spam and abuse. They block other servers, accounts on other servers and IP
//! addresses of clients, and list and remove the reports that users have sent.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use jabiru_router::extension::Modules;
use jabiru_session_manager::all_nodes;
use jabiru_session_manager::session::SessionRef;
use jabiru_store::change::ChangeError;
use jabiru_util::units::Span;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::abuse::AbuseFilter;
use crate::abuse::block_table::BlockRow;
use crate::abuse::blocks::{BlockError, BlockTarget};
use crate::abuse::reports::StoredAbuseReport;
use crate::operator::ad_hoc::{
    AdHocError, AdHocOutcome, AdHocRequest, AdHocResult, LISTED_MAX, removed,
};
use crate::operator::catalog::Catalog;
use crate::operator::command::{ActionName, CommandResult, Printed, Terminal};
use crate::operator::form::{FormField, FormFieldType};
use crate::operator::scope::Scope;
use crate::operator::text::{counted, format_timestamp, or_dash, table};
use crate::operator::{
    ActionError, ActionResult, Done, FromStart, LIST_LIMIT_MAX, NoInput, done, parse_limit,
};

/// Maximum size in bytes of the reason for a block. A longer reason is refused. The reason for
/// banning an account has the same limit.
pub const REASON_BYTES_MAX: usize = 1_023;

/// Maximum duration of a temporary block: ten years. Permanent blocks are not affected.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(10 * 366 * 86_400);

const BLOCK: ActionName<NewBlock, Done> = ActionName::new("abuse block");
const BLOCKS: ActionName<NoInput, BlockList> = ActionName::new("abuse blocks");

const TARGET: FormField = FormField::required(
    "target",
    FormFieldType::Text,
    "A domain, an account on another server, an IP address or a network",
);
const DURATION: FormField = FormField::optional(
    "for",
    FormFieldType::Text,
    "For how long (2h, 7d); empty: until unblocked",
);
const REASON: FormField = FormField::optional("reason", FormFieldType::Text, "Reason");

pub(super) fn declare(catalog: &mut Catalog) {
    catalog.subject("abuse");
    catalog.custom_command(
        "block",
        "Block another server, an account on another server, or a client IP address, either \
         temporarily or permanently.",
        block_command,
    );
    catalog.action(add_block).on_socket(BLOCK);
    catalog
        .action(put_block)
        .http("add_block", "PUT /blocks/{target}", Scope::BlocksWrite)
        .summary(
            "Blocks a target on all nodes. The target is another server, an account on another \
             server, or the IP address or network of clients. Sessions from a blocked address are \
             closed.",
        )
        .status(204, "blocked");
    catalog
        .action(blocks)
        .on_socket(BLOCKS)
        .http("list_blocks", "GET /blocks", Scope::BlocksRead)
        .summary("Lists the servers, accounts and IP addresses that were blocked by a command or through this API.")
        .status(200, "all blocks");
    catalog.action(unblock).on_socket("abuse unblock").command("unblock", "Lift a block.");
    catalog
        .action(delete_block)
        .http("remove_block", "DELETE /blocks/{target}", Scope::BlocksWrite)
        .summary("Removes a block.")
        .status(204, "unblocked")
        .missing("it was not blocked");
    catalog
        .action(reports)
        .on_socket("abuse reports")
        .command("reports", "Show the reports of abuse that users have made.");
    catalog
        .action(report_page)
        .http("list_abuse_reports", "GET /reports", Scope::ReportsRead)
        .checks_domains()
        .summary("Lists the reports of abuse that users have made when they blocked an address.")
        .status(200, "a page of reports, the oldest first");
    catalog
        .action(remove_reports)
        .on_socket("abuse reports-remove")
        .command("reports remove", "Remove reports that have been dealt with.");
    catalog
        .action(remove_report)
        .http("remove_abuse_report", "DELETE /reports/{id}", Scope::ReportsWrite)
        .checks_domains()
        .summary("Removes a report.")
        .status(204, "removed")
        .missing("there is no such report");
    catalog
        .ad_hoc("block", "Block Server, Account or Address", |request| {
            Box::pin(block_form(request))
        })
        .for_server_admins()
        .form(
            "Block another server, an account on another server, or the address of clients",
            &[TARGET, DURATION, REASON],
        );
    catalog
        .ad_hoc("unblock", "Unblock Server, Account or Address", |request| {
            Box::pin(unblock_form(request))
        })
        .for_server_admins()
        .form("Lift a block", &[TARGET]);
    catalog
        .ad_hoc("blocks", "Get List of Blocks", |request| Box::pin(blocks_form(request)))
        .for_server_admins();
}

/// Arguments of `jabiru block`.
#[derive(Debug, Args)]
struct BlockArgs {
    /// A domain (spam.example), an account on another server (spammer@example.net), the address of
    /// a client (192.0.2.7) or a network (192.0.2.0/24). If omitted, all blocks are listed.
    target: Option<String>,
    /// How long the block lasts, for example 2h or 7d. If omitted, the block lasts until
    /// `jabiru unblock` removes it.
    #[arg(long = "for", value_name = "TIME", requires = "target")]
    duration: Option<Span>,
    /// The reason, which is shown in the list of blocks.
    #[arg(long, value_name = "TEXT", requires = "target")]
    reason: Option<String>,
    /// Print the result as JSON.
    #[arg(long, conflicts_with = "target")]
    json: bool,
}

fn block_command(terminal: &Terminal<'_>, args: BlockArgs) -> CommandResult {
    let Some(target) = args.target else { return terminal.show(BLOCKS, &NoInput {}, args.json) };
    let reason = args.reason.unwrap_or_default();
    terminal.show(BLOCK, &NewBlock { target, reason, life: args.duration }, false)
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewBlock {
    target: String,
    reason: String,
    life: Option<Span>,
}

async fn add_block(modules: &Modules, NewBlock { target, reason, life }: NewBlock) -> ActionResult {
    let target = parse_target(&target)?;
    block(modules, &target, reason, life.map(Span::get)).await?;
    done(format!("{target} is blocked{}", duration_text(life)))
}

/// Why a block is set, and how long it lasts.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BlockTerms {
    /// A domain, an account, an IP address, or a network such as 192.0.2.0%2F24.
    target: String,
    /// Reason; may be empty.
    #[serde(default)]
    #[schema(max_length = 1023)]
    reason: String,
    /// How long the block lasts: a whole number followed by `s`, `m`, `h` or `d`. If this field is
    /// omitted, the block lasts until it is removed.
    #[serde(default, rename = "for")]
    #[schema(value_type = Option<String>, example = "2h")]
    duration: Option<Span>,
}

async fn put_block(modules: &Modules, terms: BlockTerms) -> ActionResult {
    let BlockTerms { target, reason, duration: life } = terms;
    add_block(modules, NewBlock { target, reason, life }).await
}

async fn block_form(request: AdHocRequest<'_>) -> AdHocResult {
    let duration = Some(request.value(DURATION.var)).filter(|text| !text.is_empty());
    let duration = duration.map(str::parse::<Span>).transpose();
    let duration = duration.map_err(|error| AdHocError::Note(error.to_string()))?;
    let (target, reason) = (parse_target(request.value(TARGET.var))?, request.value(REASON.var));
    block(request.modules, &target, reason.to_owned(), duration.map(Span::get)).await?;
    Ok(AdHocOutcome::note(format!("{target} is blocked")))
}

/// Formats the duration of a block as text to append to a sentence, such as ` for 2h`. Returns an
/// empty string if the block has no time limit.
pub fn duration_text(duration: Option<Span>) -> String {
    duration.map_or_else(String::new, |duration| format!(" for {duration}"))
}

fn parse_target(text: &str) -> ActionResult<BlockTarget> {
    let invalid = |error| ActionError::argument("target", format!("{text:?}: {error}"));
    text.trim().parse().map_err(invalid)
}

/// Blocks a target on all nodes, for `duration`, or until it is unblocked if `duration` is `None`.
/// Connections with a blocked server, and sessions from a blocked address, end within a second.
///
/// # Errors
///
/// [`ActionError`]. In particular, a block is refused if it would affect this XMPP service itself
/// or one of its administrators.
pub async fn block(
    modules: &Modules,
    target: &BlockTarget,
    reason: String,
    duration: Option<Duration>,
) -> Result<(), ActionError> {
    if reason.len() > REASON_BYTES_MAX {
        let message = format!("the reason may have at most {REASON_BYTES_MAX} bytes");
        return Err(ActionError::argument("reason", message));
    }
    if duration.is_some_and(|duration| duration.as_secs() == 0 || duration > BLOCK_TIME_MAX) {
        return Err(ActionError::argument("for", "a block lasts from 1 second to 10 years"));
    }
    if let Some(why) = reason_not_blockable(modules, target).await {
        return Err(ActionError::argument("target", why));
    }
    let blocked = AbuseFilter::of(modules).blocks.block(target, reason, duration).await;
    blocked.map(drop).map_err(|error| match error {
        BlockError::Full => ActionError::Refused(error.to_string()),
        BlockError::Change(_) => ActionError::Unable(error.to_string()),
    })
}

/// Returns the reason why `target` must not be blocked, or `None` if it may be blocked. A block
/// must not cut off this XMPP service itself or its administrators.
async fn reason_not_blockable(modules: &Modules, target: &BlockTarget) -> Option<String> {
    let own = &AbuseFilter::of(modules).local;
    match target {
        BlockTarget::Server(domain)
            if AbuseFilter::of(modules).is_local_domain(domain.as_str()) =>
        {
            Some(format!("{domain} is served by this cluster itself"))
        }
        BlockTarget::Account(account) if own.domains.contains(account.domain()) => {
            Some(format!("{account} is an account of this service: `jabiru ban` bans it"))
        }
        BlockTarget::Account(account)
            if AbuseFilter::of(modules).is_local_domain(account.domain()) =>
        {
            Some(format!("{account} belongs to this service"))
        }
        BlockTarget::Server(_) | BlockTarget::Account(_) => None,
        BlockTarget::Network(network) if network.is_huge() => {
            let largest = "/8 for IPv4, /16 for IPv6";
            Some(format!(
                "{network} is too large: the largest network that can be blocked is {largest}"
            ))
        }
        BlockTarget::Network(network) => {
            if let Some(proxy) = own.proxies.iter().find(|proxy| proxy.overlaps(network)) {
                return Some(format!(
                    "{network} contains load balancers ({proxy}), which connect for all clients"
                ));
            }
            let sessions = own
                .admins
                .by_domain
                .general()
                .iter()
                .flat_map(|admin| modules.sessions.of(admin.as_str()));
            let session_refs =
                sessions.map(|session| SessionRef { owner: session.owner, number: session.number });
            let session_refs: Vec<SessionRef> = session_refs.collect();
            let addresses = all_nodes::client_addresses(&modules.cluster, session_refs).await;
            let mut addresses = addresses.values().map(|address| address.ip());
            let admin = addresses.find(|address| network.contains(*address))?;
            Some(format!("an administrator is connected from {admin}"))
        }
    }
}

#[derive(Args, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OfTarget {
    /// The blocked domain, account, address or network.
    target: String,
}

async fn unblock(filter: &AbuseFilter, OfTarget { target }: OfTarget) -> ActionResult {
    match filter.blocks.unblock(&parse_target(&target)?).await {
        Ok(_) => done(format!("{target} is unblocked")),
        Err(ChangeError::Missing) => {
            Err(ActionError::Missing(format!("{target} was not blocked by a command")))
        }
        Err(error) => Err(error.into()),
    }
}

async fn delete_block(filter: &AbuseFilter, input: OfTarget) -> ActionResult {
    let missing = ActionError::Missing(format!("{:?} is not blocked", input.target));
    unblock(filter, input).await.map_err(|error| match error {
        ActionError::Missing(_) | ActionError::Argument { .. } => missing,
        error => error,
    })
}

async fn unblock_form(request: AdHocRequest<'_>) -> AdHocResult {
    let target = parse_target(request.value(TARGET.var))?.to_string();
    removed(unblock(AbuseFilter::of(request.modules), OfTarget { target: target.clone() }).await)?;
    Ok(AdHocOutcome::note(format!("{target} is unblocked")))
}

/// A blocked server, account, IP address or network. The block was set by a command or through the
/// API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
struct BlockInfo {
    /// What is blocked: a domain, an account, an IP address or a network.
    target: String,
    /// Kind of the blocked target: `server`, `account`, or `address` for an IP address or network.
    kind: String,
    /// When the target was blocked, as an XEP-0082 timestamp.
    since: String,
    /// When the block ends. It is null if the block is permanent.
    until: Option<String>,
    /// Reason; may be empty.
    reason: String,
}

/// All blocks that were set by a command or through this API.
#[derive(Serialize, Deserialize, ToSchema)]
struct BlockList {
    blocks: Vec<BlockInfo>,
}

impl Printed for BlockList {
    const TAG: &str = "blocks";

    fn text(&self) -> String {
        let row =
            |block: BlockInfo| [block.target, block.since, or_dash(block.until), block.reason];
        table(["BLOCKED", "SINCE", "UNTIL", "REASON"], self.blocks.iter().cloned().map(row))
    }

    fn json(&self) -> impl Serialize {
        &self.blocks
    }
}

async fn blocks(filter: &AbuseFilter, _: NoInput) -> ActionResult<BlockList> {
    let info = |(target, block): (BlockTarget, BlockRow)| BlockInfo {
        kind: match target {
            BlockTarget::Server(_) => "server",
            BlockTarget::Account(_) => "account",
            BlockTarget::Network(_) => "address",
        }
        .to_owned(),
        target: target.to_string(),
        since: format_timestamp(block.since),
        until: block.until.map(format_timestamp),
        reason: block.reason,
    };
    Ok(BlockList { blocks: filter.blocks.all()?.into_iter().map(info).collect() })
}

async fn blocks_form(request: AdHocRequest<'_>) -> AdHocResult {
    let blocks = AbuseFilter::of(request.modules).blocks.all().map_err(ActionError::from)?;
    let blocks = blocks.into_iter().take(LISTED_MAX);
    let targets: Vec<String> = blocks.map(|(target, _)| target.to_string()).collect();
    let outcome = AdHocOutcome::note(format!("{} blocked", targets.len()));
    Ok(match targets.is_empty() {
        true => outcome,
        false => outcome.with_fields(&[("targets", FormFieldType::Lines, targets)]),
    })
}

/// A report of abuse.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
struct AbuseReportInfo {
    /// The id of the report.
    id: String,
    /// When the report was made, as an XEP-0082 timestamp.
    time: String,
    /// The account that has made the report.
    reporter: String,
    /// The reported address.
    reported: String,
    /// The reason: `spam`, `abuse` or `other`.
    reason: String,
    /// What the reporter has written; may be empty.
    text: String,
    /// The ids of the reported messages.
    messages: Vec<ReportedMessage>,
}

/// A reported message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
struct ReportedMessage {
    /// The JID of the entity that assigned the stanza id. The message is in that entity's archive.
    by: String,
    /// The message's stanza id (XEP-0359).
    id: String,
}

impl From<StoredAbuseReport> for AbuseReportInfo {
    fn from(StoredAbuseReport { id, reporter, report }: StoredAbuseReport) -> Self {
        let message = |(by, id)| ReportedMessage { by, id };
        Self {
            id,
            time: format_timestamp(report.time),
            reporter,
            reason: report.reason_word().to_owned(),
            reported: report.reported,
            text: report.text,
            messages: report.stanzas.into_iter().map(message).collect(),
        }
    }
}

/// Query parameters that select the reports to list.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AbuseReportQuery {
    /// The report at which the page starts. Use the value of `next` from the previous page.
    from: Option<String>,
    /// Maximum number of reports on the page.
    #[schema(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<usize>,
}

/// A page of reports.
#[derive(Serialize, Deserialize, ToSchema)]
struct AbuseReportList {
    reports: Vec<AbuseReportInfo>,
    /// Id of the first report of the next page; missing on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

impl Printed for AbuseReportList {
    const TAG: &str = "reports";

    fn text(&self) -> String {
        let row = |report: AbuseReportInfo| {
            [report.id, report.time, report.reported, report.reason, report.reporter, report.text]
        };
        let head = ["ID", "TIME", "REPORTED", "REASON", "BY", "TEXT"];
        table(head, self.reports.iter().cloned().map(row))
    }

    fn json(&self) -> impl Serialize {
        &self.reports
    }
}

async fn report_page(
    filter: &AbuseFilter,
    query: AbuseReportQuery,
) -> ActionResult<AbuseReportList> {
    let (from, limit) = (query.from.unwrap_or_default(), parse_limit(query.limit)?);
    let (reports, next) = filter.reports.page(&from, limit)?;
    Ok(AbuseReportList { reports: reports.into_iter().map(Into::into).collect(), next })
}

/// A report is smaller than 14 KiB, so a page is smaller than 14 MiB.
async fn reports(filter: &AbuseFilter, page: FromStart) -> ActionResult<AbuseReportList> {
    report_page(filter, AbuseReportQuery { from: Some(page.from), limit: Some(LIST_LIMIT_MAX) })
        .await
}

#[derive(Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OfReports {
    /// The ids of the reports, as `jabiru reports` lists them.
    #[arg(required = true)]
    ids: Vec<String>,
}

async fn remove_reports(filter: &AbuseFilter, OfReports { mut ids }: OfReports) -> ActionResult {
    let mut counted_ids = BTreeSet::new();
    ids.retain(|id| counted_ids.insert(id.clone()));
    match filter.reports.remove(&ids).await? {
        None => done(format!("{} removed", counted(ids.len() as u64, "report"))),
        Some(missing) => Err(ActionError::Missing(format!("there is no report {missing}"))),
    }
}

#[derive(Deserialize, ToSchema)]
struct OfReport {
    /// The id of the report.
    id: String,
}

async fn remove_report(filter: &AbuseFilter, OfReport { id }: OfReport) -> ActionResult {
    match filter.reports.remove(&[id]).await? {
        None => Ok(Done::default()),
        Some(_) => Err(ActionError::Missing("there is no such report".into())),
    }
}
