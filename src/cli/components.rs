//! Commands `components` and `component`, which list and drain external components. A component can
//! run as several instances. A drained instance stays connected but gets no new traffic.

use clap::{Args, Subcommand};
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse};

use crate::cli::control_socket::{SocketArgs, print_json, print_response, send_request};
use crate::cli::{Exit, table};
use crate::config::Config;

/// Arguments of `jabiru components`.
#[derive(Debug, Args)]
pub struct ComponentsArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments of `jabiru component`.
#[derive(Debug, Args)]
pub struct ComponentArgs {
    #[command(flatten)]
    socket: SocketArgs,
    #[command(subcommand)]
    command: ComponentCommand,
}

#[derive(Debug, Subcommand)]
enum ComponentCommand {
    /// Send new traffic to other instances only. The drained instance stays connected and can
    /// finish its work.
    Drain(InstanceArgs),
    /// Cancel the drain: the instance gets new traffic again.
    Undrain(InstanceArgs),
}

#[derive(Debug, Args)]
struct InstanceArgs {
    /// A domain of the component.
    domain: String,
    /// The name of the instance, as in `jabiru components`.
    instance: String,
}

/// Shows the connected components, on all nodes.
pub fn components(args: &ComponentsArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    match send_request(&args.socket, &load, &ControlRequest::Components) {
        Ok(ControlResponse::Components { components, .. }) if args.json => print_json(&components),
        Ok(ControlResponse::Components { components, silent }) => {
            println!("{}", table::components(&components));
            if !silent.is_empty() {
                println!("{} did not answer", silent.join(", "));
            }
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

/// Drains an instance, or cancels its drain.
pub fn component(args: &ComponentArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let (target, drains) = match &args.command {
        ComponentCommand::Drain(target) => (target, true),
        ComponentCommand::Undrain(target) => (target, false),
    };
    let (domain, instance) = (target.domain.clone(), target.instance.clone());
    let request = ControlRequest::ComponentDrain { domain, instance, drains };
    send_request(&args.socket, &load, &request).map_or_else(|exit| exit, print_response)
}
