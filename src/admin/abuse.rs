//! Commands against spam and abuse: they block servers, accounts and client addresses, and list and
//! remove the reports that users have sent.

use std::collections::BTreeSet;

use jabiru_features::abuse::AbuseFilter;
use jabiru_features::abuse::block_table::BlockRow;
use jabiru_features::abuse::blocks::BlockTarget;
use jabiru_features::abuse::reports::StoredAbuseReport;
use jabiru_store::engine::StoreError;
use jabiru_util::units::Span;

use crate::Admin;
use crate::actions::blocks;
use crate::actions::{ActionError, blocks::parse_target};
use crate::api_tokens::format_timestamp;
use crate::control_protocol::{
    AbuseReportInfo, AbuseRequest, BlockInfo, ControlResponse, ReportedMessage,
};
use crate::responses::{done, failed, name_older_nodes};

/// Maximum number of reports in one answer. A report is smaller than 14 KiB, so an answer is
/// smaller than 14 MiB.
const PAGE_REPORTS_MAX: usize = 1_000;

/// Runs a command against spam and abuse, and returns the response for the operator.
pub async fn run(admin: &Admin, request: AbuseRequest) -> ControlResponse {
    match request {
        AbuseRequest::Block { target, reason, life } => {
            match block(admin, &target, reason, life).await {
                Ok(target) => name_older_nodes(
                    &admin.cluster,
                    done(format!("{target} is blocked{}", duration_text(life))),
                ),
                Err(error) => failed(error),
            }
        }
        AbuseRequest::Unblock { target } => match unblock(admin, &target).await {
            Ok(true) => done(format!("{target} is unblocked")),
            Ok(false) => failed(format!("{target} was not blocked by a command")),
            Err(error) => failed(error),
        },
        AbuseRequest::Blocks => ControlResponse::Blocks { blocks: list_blocks(admin) },
        AbuseRequest::Reports { from } => match list_reports(admin, &from, PAGE_REPORTS_MAX) {
            Ok((reports, next)) => ControlResponse::Reports { reports, next },
            Err(error) => failed(error),
        },
        AbuseRequest::ReportsRemove { mut ids } => {
            let mut counted_ids = BTreeSet::new();
            ids.retain(|id| counted_ids.insert(id.clone()));
            match AbuseFilter::of(&admin.modules).reports.remove(&ids).await {
                Ok(None) if ids.len() == 1 => done("1 report removed"),
                Ok(None) => done(format!("{} reports removed", ids.len())),
                Ok(Some(missing)) => failed(format!("there is no report {missing}")),
                Err(error) => failed(error),
            }
        }
    }
}

/// Formats the duration of a block as text to append to a sentence, such as ` for 2h`. Returns an
/// empty string if the block has no time limit.
pub(super) fn duration_text(duration: Option<Span>) -> String {
    duration.map_or_else(String::new, |duration| format!(" for {duration}"))
}

/// Blocks `target` for `duration`, or until the block is removed if `duration` is `None`. Returns
/// the parsed `target`.
///
/// The target can be a server, an account on another server, or an IP address or network from which
/// clients connect.
///
/// # Errors
///
/// [`ActionError`].
pub async fn block(
    admin: &Admin,
    target: &str,
    reason: String,
    duration: Option<Span>,
) -> Result<BlockTarget, ActionError> {
    let target = parse_target(target)?;
    blocks::block(&admin.modules, &target, reason, duration.map(Span::get)).await?;
    Ok(target)
}

/// Unblocks `target`: a server, an account on another server, or the IP address or network of
/// clients. Returns `false` if the target was not blocked.
///
/// # Errors
///
/// [`ActionError`].
pub async fn unblock(admin: &Admin, target: &str) -> Result<bool, ActionError> {
    blocks::unblock(&admin.modules, &parse_target(target)?).await
}

/// The blocks that operators have set, without those that have expired.
pub fn list_blocks(admin: &Admin) -> Vec<BlockInfo> {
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
    blocks::all(&admin.modules).into_iter().map(info).collect()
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

/// Returns a page of at most `limit` reports, oldest first, and the id at which the next page
/// starts (`None` after the last page). `from` is the id at which this page starts, or empty for
/// the first page.
///
/// # Errors
///
/// [`StoreError`].
pub fn list_reports(
    admin: &Admin,
    from: &str,
    limit: usize,
) -> Result<(Vec<AbuseReportInfo>, Option<String>), StoreError> {
    let (reports, next) = AbuseFilter::of(&admin.modules).reports.page(from, limit)?;
    Ok((reports.into_iter().map(AbuseReportInfo::from).collect(), next))
}
