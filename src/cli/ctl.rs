//! Command `ctl`: carries out commands of `ejabberdctl`, for scripts that were written for
//! ejabberd.

use clap::Args;
use jabiru_admin::control_client::{
    LONG_REQUEST_TIME_MAX, SocketArgs, print_response, send_request_within,
};
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse};
use jabiru_admin::ctl::{has_password, purge_request};
use jabiru_features::operator::confirmation::ConfirmationArgs;

use crate::cli::Exit;
use crate::cli::purge::confirm_purge;
use crate::config::Config;

/// Arguments of `jabiru ctl`.
#[derive(Debug, Args)]
pub struct CtlArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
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
    if let Some(purge) = purge_request(&args.words).filter(|_| args.confirmation.is_needed())
        && let Err(exit) = confirm_purge(&args.socket, &load, &purge)
    {
        return exit;
    }
    let request = ControlRequest::Ctl { words: args.words.clone() };
    match send_request_within(&args.socket, &load, &request, LONG_REQUEST_TIME_MAX) {
        Ok(ControlResponse::Ctl { output, is_done, warning }) => {
            print!("{output}");
            if let Some(warning) = warning {
                eprintln!("jabiru: {warning}");
            }
            if is_done { Exit::Done } else { Exit::Failed }
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}
