//! Command `ctl`: carries out commands of `ejabberdctl`, for scripts that were written for
//! ejabberd.

use std::io::Write;

use clap::Args;

use crate::admin::control_protocol::{ControlRequest, ControlResponse};
use crate::admin::ctl::has_password;
use crate::cli::Exit;
use crate::cli::control_socket::{
    LONG_REQUEST_TIME_MAX, SocketArgs, print_response, send_request_within,
};
use crate::config::Config;

/// Arguments of `jabiru ctl`.
#[derive(Debug, Args)]
pub struct CtlArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The command and its arguments, as for `ejabberdctl`. The command `help` lists all commands.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    words: Vec<String>,
}

/// Sends the command to the node, and prints the command's output.
pub fn ctl(args: &CtlArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    if args.words.first().is_some_and(|command| has_password(command)) {
        eprintln!(
            "jabiru: others on this machine can see a password on a command line; \
             `jabiru user` reads it from a file, a pipe or the keyboard"
        );
    }
    let request = ControlRequest::Ctl { words: args.words.clone() };
    match send_request_within(&args.socket, &load, &request, LONG_REQUEST_TIME_MAX) {
        Ok(ControlResponse::Ctl { output, is_done }) => {
            let written = std::io::stdout().write_all(output.as_bytes());
            if is_done && written.is_ok() { Exit::Done } else { Exit::Failed }
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}
