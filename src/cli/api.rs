//! `jabiru api`: the tokens of the HTTP API.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use jabiru_admin::api_tokens::{ApiTokenInfo, Scope};
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse};
use jabiru_util::units::Span;

use crate::cli::Exit;
use crate::cli::control_socket::{SocketArgs, print_json, print_response, send_request};
use crate::cli::table::format_columns;
use crate::config::Config;

/// Arguments of `jabiru api`.
#[derive(Debug, Args)]
pub struct ApiArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: ApiCommand,
}

#[derive(Debug, Subcommand)]
enum ApiCommand {
    /// Create, list and remove tokens. A token is valid on all nodes.
    Token {
        #[command(subcommand)]
        command: TokenCommand,
    },
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// Create a token and print it. It cannot be shown again.
    Add {
        /// A name that says what the token is for.
        name: String,
        /// What the token allows; can be given several times.
        #[arg(long = "scope", value_name = "SCOPE", required = true, value_enum)]
        scopes: Vec<Scope>,
        /// How long the token is valid.
        #[arg(long, value_name = "TIME", default_value = "90d")]
        life: Span,
    },
    /// List all tokens, without their secrets.
    List {
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Remove a token. It stops working at once on all nodes.
    Remove {
        /// The id of the token, as in `jabiru api token list`.
        id: String,
    },
}

/// Creates, lists and removes tokens.
pub fn api(args: &ApiArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let ApiCommand::Token { command } = &args.command;
    let request = match command {
        TokenCommand::Add { name, scopes, life } => {
            let scopes: BTreeSet<Scope> = scopes.iter().copied().collect();
            ControlRequest::TokenAdd { name: name.clone(), scopes, life: *life }
        }
        TokenCommand::List { .. } => ControlRequest::Tokens,
        TokenCommand::Remove { id } => ControlRequest::TokenRemove { id: id.clone() },
    };
    match send_request(&args.socket, &load, &request) {
        Ok(ControlResponse::Tokens { tokens })
            if matches!(command, TokenCommand::List { json: true }) =>
        {
            print_json(&tokens)
        }
        Ok(ControlResponse::Tokens { tokens }) => {
            println!("{}", table(&tokens));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

fn table(tokens: &[ApiTokenInfo]) -> String {
    let mut rows = vec![["ID", "NAME", "ENDS", "SCOPES"].map(str::to_owned).to_vec()];
    rows.extend(tokens.iter().map(|token| {
        let ends = if token.has_ended { "over".to_owned() } else { token.ends.clone() };
        vec![token.id.clone(), token.name.clone(), ends, token.scopes.join(" ")]
    }));
    format_columns(&rows)
}
