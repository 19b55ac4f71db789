//! Commands that add, remove and show the nodes of the cluster.

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::Args;
use jabiru_admin::control_client::{
    SocketArgs, exchange, print_json, print_response, send_request, send_request_within,
};
use jabiru_admin::control_protocol::{ControlRequest, ControlResponse};
use jabiru_host::net::blocking::UnixStream;

use crate::cli::lifecycle::{NodeProcess, print_response_at_end};
use crate::cli::{Exit, table};
use crate::config::Config;

/// Time limit for `join`. It is long because the command copies data between nodes.
const JOIN_TIME_MAX: Duration = Duration::from_secs(180);

/// `leave` takes as long as the data needs; a socket's time limit cannot be left out.
pub(super) const LEAVE_TIME_MAX: Duration = Duration::from_secs(3_650 * 86_400);

/// Time between two lines of progress, and the time limit for the status that they come from.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const PROGRESS_TIME_MAX: Duration = Duration::from_secs(5);

/// How long `join` waits for the restart of a node that was removed from the cluster. Such a node
/// must restart before it can join again.
const START_TIME_MAX: Duration = Duration::from_secs(60);

/// Pause before the `join` command tries again to reach the local node while that node restarts. A
/// node that was removed from the cluster must restart before it can join again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Number of events that `jabiru events` shows without `--limit`.
const EVENTS_SHOWN: usize = 100;

/// Arguments of `jabiru join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The address of any node of the cluster to join, such as host:4369.
    seed: String,
}

/// Arguments of `jabiru leave`.
#[derive(Debug, Args)]
pub struct LeaveArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// The name of the node to remove, which does not have to be running. Default: the node that
    /// this command connects to.
    node: Option<String>,
}

/// Arguments of `jabiru nodes`.
#[derive(Debug, Args)]
pub struct NodesArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// Arguments of `jabiru events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    /// Show at most this many of the newest events.
    #[arg(long, default_value_t = EVENTS_SHOWN)]
    limit: usize,
}

/// Adds the node to a cluster.
pub fn join(args: &JoinArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    join_seed(&args.socket, &args.seed, load)
}

pub(super) fn join_seed(
    socket: &SocketArgs,
    seed: &str,
    load: impl Fn() -> Result<Config, Exit>,
) -> Exit {
    let request = ControlRequest::Join { seed: seed.to_owned() };
    let mut started: Option<Instant> = None;
    loop {
        let path = match socket.path(&load) {
            Ok(path) => path,
            Err(exit) => return exit,
        };
        // a removed node restarts before it joins: its socket does not exist yet
        let starts = started.is_some_and(|at| at.elapsed() < START_TIME_MAX);
        if starts && UnixStream::connect(&path).is_err() {
            std::thread::sleep(RETRY_INTERVAL);
            continue;
        }
        match send_request_within(socket, &load, &request, JOIN_TIME_MAX) {
            Ok(ControlResponse::Again { message }) => {
                println!("{message}");
                started = Some(Instant::now());
            }
            Ok(response) => return print_response(response),
            Err(exit) => return exit,
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Starts a new cluster with this node.
pub fn bootstrap(args: &SocketArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    send_request(args, &load, &ControlRequest::Bootstrap).map_or_else(|exit| exit, print_response)
}

/// Permanently removes a node from the cluster.
pub fn leave(args: &LeaveArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    let request = ControlRequest::Leave { node: args.node.clone() };
    let process = NodeProcess::find(&args.socket, &load);
    let path = match args.socket.path(&load) {
        Ok(path) => path,
        Err(exit) => return exit,
    };
    let response = std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel();
        // the command also works without reports of progress
        let _ = jabiru_host::thread::named("progress")
            .spawn_scoped(scope, move || print_progress(&path, &ended));
        send_request_within(&args.socket, &load, &request, LEAVE_TIME_MAX)
    });
    match response {
        // This node still answers: the command removed another node.
        Ok(response) if NodeProcess::find(&args.socket, &load).is_some() => {
            print_response(response)
        }
        Ok(response) => print_response_at_end(response, process),
        Err(exit) => exit,
    }
}

/// Prints to standard error what the nodes still lack, whenever that changes, until the sender of
/// `ended` is dropped.
fn print_progress(socket: &Path, ended: &mpsc::Receiver<()>) {
    let mut last = String::new();
    while ended.recv_timeout(PROGRESS_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
        let answer = exchange(socket, &ControlRequest::Status, PROGRESS_TIME_MAX, None);
        let Ok(ControlResponse::Status(status)) = answer else { continue };
        let Some((_, faults)) = status.verdict.split_once(": ") else { continue };
        if faults != last {
            eprintln!("{faults}");
            last = faults.to_owned();
        }
    }
}

/// Shows all nodes of the cluster, whether they run or not.
pub fn nodes(args: &NodesArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    match send_request(&args.socket, &load, &ControlRequest::Nodes) {
        Ok(ControlResponse::Nodes { nodes }) if args.json => print_json(&nodes),
        Ok(ControlResponse::Nodes { nodes }) => {
            println!("{}", table::nodes(&nodes));
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}

/// Shows the event history of the cluster's nodes.
pub fn events(args: &EventsArgs, load: impl Fn() -> Result<Config, Exit>) -> Exit {
    match send_request(&args.socket, &load, &ControlRequest::Events { limit: args.limit }) {
        Ok(ControlResponse::Events { events, .. }) if args.json => print_json(&events),
        Ok(ControlResponse::Events { events, silent }) => {
            println!("{}", table::events(&events));
            if !silent.is_empty() {
                println!("{} did not answer", silent.join(", "));
            }
            Exit::Done
        }
        Ok(other) => print_response(other),
        Err(exit) => exit,
    }
}
