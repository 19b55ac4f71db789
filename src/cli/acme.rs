//! `jabiru acme`: manages the TLS certificates that the cluster obtains by ACME.

use clap::{Args, Subcommand};
use jabiru_admin::control_protocol::ControlRequest;

use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_response, send_request};
use crate::config::Config;

/// Arguments of `jabiru acme`.
#[derive(Debug, Args)]
pub struct AcmeArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: AcmeCommand,
}

#[derive(Debug, Subcommand)]
enum AcmeCommand {
    /// Order new certificates now, for example after you have fixed the cause of a failed order.
    /// `jabiru status` shows the result.
    Renew {
        /// Renew only the certificate of this domain. Give the domain as `jabiru status` shows it.
        domain: Option<String>,
    },
}

/// Tells the node to order new certificates, and prints its answer.
pub fn acme(args: &AcmeArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let AcmeCommand::Renew { domain } = &args.command;
    let request = ControlRequest::AcmeRenew { domain: domain.clone() };
    send_request(&args.socket, &load, &request).map_or_else(|exit| exit, print_response)
}
