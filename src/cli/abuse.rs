//! Commands against spam and abuse: `block`, `unblock`, `reports`.

use clap::{Args, Subcommand};
use jabiru_admin::control_protocol::{
    AbuseReportInfo, AbuseRequest, BlockInfo, ControlRequest, ControlResponse,
};
use jabiru_util::units::Span;

use crate::cli::Exit;
use crate::cli::control_socket::{
    LoadConfig, SocketArgs, fetch_all_pages, print_json, print_response, send_request,
};
use crate::cli::table::format_columns;
use crate::config::Config;

/// Arguments of `jabiru block`.
#[derive(Debug, Args)]
pub struct BlockArgs {
    #[command(flatten)]
    socket: SocketArgs,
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

/// Arguments of `jabiru unblock`.
#[derive(Debug, Args)]
pub struct UnblockArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The blocked domain, account, address or network.
    target: String,
}

/// Arguments of `jabiru reports`.
#[derive(Debug, Args)]
pub struct ReportsArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: Option<ReportsCommand>,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum ReportsCommand {
    /// Remove reports that have been dealt with.
    Remove {
        /// The ids of the reports, as `jabiru reports` lists them.
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

/// Blocks the target in `args`, or lists all blocks if there is no target. A target is a server, an
/// account on another server, or the IP address or network from which clients connect.
pub fn block(args: &BlockArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = match &args.target {
        None => AbuseRequest::Blocks,
        Some(target) => {
            let reason = args.reason.clone().unwrap_or_default();
            AbuseRequest::Block { target: target.clone(), reason, life: args.duration }
        }
    };
    request_and_show(&args.socket, &load, request, args.json)
}

/// Removes the block of a server, an account, an IP address or a network.
pub fn unblock(args: &UnblockArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = AbuseRequest::Unblock { target: args.target.clone() };
    request_and_show(&args.socket, &load, request, false)
}

/// Lists or removes the reports of abuse that users have made.
pub fn reports(args: &ReportsArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    if let Some(ReportsCommand::Remove { ids }) = &args.command {
        let request = AbuseRequest::ReportsRemove { ids: ids.clone() };
        return request_and_show(&args.socket, &load, request, args.json);
    }
    let reports = fetch_all_pages(|from| {
        let request = ControlRequest::Abuse(AbuseRequest::Reports { from });
        match send_request(&args.socket, &load, &request)? {
            ControlResponse::Reports { reports, next } => Ok((reports, next)),
            other => Err(print_response(other)),
        }
    });
    match reports {
        Ok(reports) if args.json => print_json(&reports),
        Ok(reports) => {
            println!("{}", reports_table(reports));
            Exit::Done
        }
        Err(exit) => exit,
    }
}

fn request_and_show(
    socket: &SocketArgs,
    load: LoadConfig<'_>,
    request: AbuseRequest,
    is_json: bool,
) -> Exit {
    match send_request(socket, load, &ControlRequest::Abuse(request)) {
        Ok(ControlResponse::Blocks { blocks }) if is_json => print_json(&blocks),
        Ok(ControlResponse::Blocks { blocks }) => {
            println!("{}", blocks_table(blocks));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

fn blocks_table(blocks: Vec<BlockInfo>) -> String {
    let mut rows = vec![["BLOCKED", "SINCE", "UNTIL", "REASON"].map(str::to_owned).to_vec()];
    rows.extend(blocks.into_iter().map(|block| {
        vec![block.target, block.since, block.until.unwrap_or("-".into()), block.reason]
    }));
    format_columns(&rows)
}

fn reports_table(reports: Vec<AbuseReportInfo>) -> String {
    let head = ["ID", "TIME", "REPORTED", "REASON", "BY", "TEXT"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(reports.into_iter().map(|report| {
        vec![report.id, report.time, report.reported, report.reason, report.reporter, report.text]
    }));
    format_columns(&rows)
}
