//! Command `s2s`: connections with other servers.

use std::time::Duration;

use clap::{Args, Subcommand};
use jabiru_admin::control_protocol::{
    ControlRequest, ControlResponse, S2sStreamInfo, ServersRequest,
};
use jabiru_util::terminal::single_line;
use jabiru_util::units::Span;

use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_json, print_response, send_request};
use crate::cli::table::{format_columns, format_duration};
use crate::config::Config;

/// Arguments of `jabiru s2s`.
#[derive(Debug, Args)]
pub struct S2sArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: Option<S2sCommand>,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum S2sCommand {
    /// Close the connections from and to a domain, on all nodes, and forget earlier failures to
    /// reach it. The next stanza opens a new connection.
    Close {
        /// The domain of the other server.
        domain: String,
    },
    /// Block a domain on all nodes: close its connections and refuse new ones. The block survives
    /// restarts; `unblock` lifts it.
    Block {
        /// The domain of the other server.
        domain: String,
        /// The reason, for the list of blocked domains.
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
        /// How long the block lasts, for example 2h or 7d. By default, it lasts until `unblock` is
        /// run.
        #[arg(long = "for", value_name = "TIME")]
        duration: Option<Span>,
    },
    /// Lift a block that was set with the `block` command.
    Unblock {
        /// The domain of the other server.
        domain: String,
    },
    /// List the domains that were blocked with the `block` command.
    Blocked,
}

/// Shows or closes the connections with other servers, or blocks servers.
pub fn s2s(args: &S2sArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = match &args.command {
        None => ServersRequest::List,
        Some(S2sCommand::Close { domain }) => ServersRequest::Close { domain: domain.clone() },
        Some(S2sCommand::Block { domain, reason, duration }) => {
            let (domain, reason) = (domain.clone(), reason.clone());
            ServersRequest::Block { domain, reason, life: *duration }
        }
        Some(S2sCommand::Unblock { domain }) => ServersRequest::Unblock { domain: domain.clone() },
        Some(S2sCommand::Blocked) => ServersRequest::Blocked,
    };
    match send_request(&args.socket, &load, &ControlRequest::Servers(request)) {
        Ok(ControlResponse::Servers { servers }) if args.json => print_json(&servers),
        Ok(ControlResponse::Servers { servers }) => {
            println!("{}", servers_table(&servers));
            Exit::Done
        }
        Ok(ControlResponse::Blocked { servers }) if args.json => print_json(&servers),
        Ok(ControlResponse::Blocked { servers }) => {
            let mut rows = vec![["DOMAIN", "SINCE", "UNTIL", "REASON"].map(str::to_owned).to_vec()];
            rows.extend(servers.into_iter().map(|server| {
                vec![server.domain, server.since, server.until.unwrap_or("-".into()), server.reason]
            }));
            println!("{}", format_columns(&rows));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

fn servers_table(servers: &[S2sStreamInfo]) -> String {
    let head =
        ["", "DOMAIN", "NODE", "STATE", "PROVED BY", "TLS", "ADDRESS", "SINCE", "STANZAS", "QUEUE"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let or_none = |text: &Option<String>| text.clone().unwrap_or("-".into());
    for stream in servers {
        let state = match (&stream.error, stream.next_try) {
            (Some(_), Some(0) | None) => "failed".to_owned(),
            (Some(_), Some(next)) => {
                format!("failed, next try in {}", format_duration(Duration::from_secs(next)))
            }
            (None, _) if stream.is_held => format!("{}, held back", stream.state),
            (None, _) => stream.state.clone(),
        };
        let proof = match (&stream.proof, stream.is_certain) {
            (Some(proof), Some(false)) => format!("{proof}, theirs not valid"),
            (Some(proof), _) => proof.clone(),
            (None, _) => "-".into(),
        };
        rows.push(vec![
            stream.direction.clone(),
            stream.theirs.join(" "),
            stream.node.clone(),
            state,
            proof,
            or_none(&stream.tls),
            or_none(&stream.address),
            format_duration(Duration::from_secs(stream.since)),
            stream.stanzas.to_string(),
            stream.queue.to_string(),
        ]);
    }
    let mut text = format_columns(&rows);
    for stream in servers {
        if let Some(error) = &stream.error {
            let error = single_line(error);
            text += &format!("\n{} on {}: {error}", stream.theirs.join(" "), stream.node);
        }
    }
    match servers.len() {
        1 => format!("{text}\n1 stream"),
        count => format!("{text}\n{count} streams"),
    }
}
