//! `jabiru user status`: whether an account can log in, and if not, why.

use std::time::Duration;

use clap::Args;
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse};
use jabiru_admin::logins::LoginReport;
use jabiru_util::unix_time::system_time;
use jabiru_xmpp::date::utc;

use crate::cli::Exit;
use crate::cli::control_socket::{
    LoadConfig, SocketArgs, print_json, print_response, send_request,
};
use crate::cli::table::join_lines;

/// Arguments of `jabiru user status`.
#[derive(Debug, Args)]
pub(super) struct UserStatusArgs {
    /// The account, as user@domain.
    account: String,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// Prints whether an account can log in. Returns [`Exit::Failed`] if it cannot.
pub(super) fn user_status(
    args: &UserStatusArgs,
    socket: &SocketArgs,
    load: LoadConfig<'_>,
) -> Exit {
    let request = ControlRequest::UserStatus { account: args.account.clone() };
    let report = match send_request(socket, load, &request) {
        Ok(ControlResponse::UserStatus(report)) => report,
        Ok(other) => return print_response(other),
        Err(exit) => return exit,
    };
    if args.json {
        print_json(&report);
    } else {
        println!("{}", report_text(&report));
    }
    if report.obstacles.is_empty() { Exit::Done } else { Exit::Failed }
}

fn report_text(report: &LoginReport) -> String {
    let time = |at| utc(system_time(Duration::from_millis(at)));
    let can = if report.obstacles.is_empty() { "can" } else { "cannot" };
    let mut lines = vec![format!("{} {can} log in", report.account)];
    for obstacle in &report.obstacles {
        let since =
            obstacle.since.map_or(String::new(), |since| format!(", since {}", time(since)));
        lines.push(format!("{}{since}: {}", obstacle.words, obstacle.cure));
    }
    for failed in &report.failed {
        let count = match failed.count {
            1 => String::new(),
            count => format!(" ({count} times since {})", time(failed.first)),
        };
        lines.push(format!(
            "{} failed login from {} at {}{count}: {}; {}",
            time(failed.last),
            failed.address,
            failed.node,
            failed.words,
            failed.cure
        ));
    }
    join_lines(lines)
}
