//! Load generator for XMPP servers. It measures any server from outside, and counts messages that
//! are lost, duplicated or out of order.
//!
//! ```text
//! jabiru-load register --server 127.0.0.1:5222 --domain example.org --users 200
//! jabiru-load chat     --server 127.0.0.1:5222 --domain example.org --users 200 --pid 4711
//! jabiru-load rate     … --rate 5000
//! jabiru-load idle     … --users 20000
//! jabiru-load page     … --messages 10000
//! ```
//!
//! Accounts are named `load0`, `load1` and so on; the password of each is `pw-` and its name.
//! `register` creates them. `--pid` names the processes of the server, whose CPU time and memory
//! are measured. `--json` prints one line for programs. The load generator uses one core; `relay`
//! and `chat --bare` show how much it can do at most, because they only copy bytes.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![forbid(unsafe_code)]
#![allow(unreachable_pub)]

mod account;
mod application;
mod archive;
mod audience;
mod bare_node;
mod broadcast;
mod chat;
mod client;
mod contacts;
mod conversations;
mod day;
mod failover;
mod fanout;
mod groups;
mod machine;
mod managed;
mod periods;
mod phones;
mod relay;
mod report;
mod roster;
mod scan;
mod service;
mod sessions;
mod sleep;
mod sleep_chat;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};

/// The command line.
#[derive(Debug, Parser)]
#[command(about = "Load generator for XMPP servers", version)]
struct Cli {
    #[command(subcommand)]
    what: Command,
}

/// The server, and the clients that connect to it.
#[derive(Args, Clone, Debug)]
pub struct Target {
    /// Address of the server for clients. Several addresses are used in turn.
    #[arg(long, required = true)]
    server: Vec<SocketAddr>,
    /// The XMPP domain.
    #[arg(long, default_value = "localhost")]
    domain: String,
    /// TLS: none, after STARTTLS, or from the first byte. Certificates are not checked.
    #[arg(long, value_enum, default_value_t = Tls::None)]
    tls: Tls,
    /// Reconnecting clients use TLS session tickets, if the server issues them. By default each
    /// handshake is a full one.
    #[arg(long)]
    resume: bool,
    /// SASL mechanism of the clients.
    #[arg(long, value_enum, default_value_t = Mechanism::Scram1)]
    mechanism: Mechanism,
    /// Number of sessions.
    #[arg(long, default_value_t = 100)]
    users: usize,
    /// Number of sessions of each account.
    #[arg(long, default_value_t = 1)]
    resources: usize,
    /// Number of the first account.
    #[arg(long, default_value_t = 0)]
    first: usize,
    /// The password of all accounts. If they also have the same salt, it is hashed only once.
    #[arg(long)]
    password: Option<String>,
    /// Number of logins at the same time.
    #[arg(long, default_value_t = 64)]
    at_once: usize,
    /// Number of loopback addresses that clients connect from, beginning with 127.0.1.1. Each has
    /// 22,000 ports.
    #[arg(long, default_value_t = 1)]
    sources: u8,
    /// Process id of the server, to measure its CPU time and memory. Can be given several times.
    /// The CPU time of its child processes counts too.
    #[arg(long)]
    pid: Vec<u32>,
    /// Print one line of JSON instead of text.
    #[arg(long)]
    json: bool,
}

/// When TLS begins on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Tls {
    /// No encryption.
    None,
    /// After STARTTLS.
    Starttls,
    /// From the first byte.
    Direct,
}

/// A mechanism of SASL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mechanism {
    /// PLAIN
    Plain,
    /// SCRAM-SHA-1
    Scram1,
    /// SCRAM-SHA-256
    Scram256,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the accounts, by in-band registration (XEP-0077).
    Register {
        #[command(flatten)]
        target: Target,
    },
    /// Log all clients in and out, and measure logins per second.
    Login {
        #[command(flatten)]
        target: Target,
        /// How often all clients log in.
        #[arg(long, default_value_t = 1)]
        rounds: usize,
    },
    /// Log each client in once and fetch its roster, and measure logins per second.
    Roster {
        #[command(flatten)]
        target: Target,
        /// Each client also becomes available.
        #[arg(long)]
        presence: bool,
    },
    /// Log all clients in, and measure the server's memory for idle sessions.
    Idle {
        #[command(flatten)]
        target: Target,
    },
    /// Pairs of clients chat: each message is answered with another one.
    Chat {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        chat: chat::Chat,
    },
    /// Pairs of clients send messages at a fixed rate, regardless of the server. Measures the delay
    /// of each message since it was due.
    Rate {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        chat: chat::Chat,
        /// Messages per second, of all clients together.
        #[arg(long)]
        rate: u64,
        /// Recipients acknowledge after this many milliseconds, except in the ten pairs whose
        /// acknowledgements are timed.
        #[arg(long, default_value_t = 0, requires = "managed")]
        ack_delay: u64,
    },
    /// Like `rate`, without a warm-up, while the recipients have no connection. Then they resume.
    SleepChat {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        chat: chat::Chat,
        /// Messages per second, of all clients together.
        #[arg(long)]
        rate: u32,
    },
    /// An application posts messages to an HTTP API: one connection for each user, who receives them.
    Post {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        chat: chat::Chat,
        #[command(flatten)]
        api: application::Api,
    },
    /// Like `rate`, but measures the webhook events `message.sent`, which this program receives.
    Events {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        chat: chat::Chat,
        #[command(flatten)]
        events: application::Events,
    },
    /// The first account gets messages from the others. Measures the CPU time of its list of
    /// conversations, and of a search, by Jabiru's HTTP API.
    Conversations {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        options: conversations::Conversations,
    },
    /// One account changes its presence, which all others receive as its contacts.
    Presence {
        #[command(flatten)]
        target: Target,
        /// Number of changes.
        #[arg(long, default_value_t = 100)]
        changes: usize,
        /// Pause after each change, in milliseconds. Without one, changes may share a write.
        #[arg(long, default_value_t = 0)]
        pause: u64,
    },
    /// All clients enter a chat room. Measures the last entries, and the delivery of messages.
    Room {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        group: groups::Group,
    },
    /// All clients subscribe to a node (XEP-0060). Measures the delivery of its items.
    Publish {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        group: groups::Group,
    },
    /// One member of a chat room is added and removed again and again. Measures each change.
    Members {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        group: groups::Group,
        /// Number of other members that are added first. With 0, the room may exist already.
        #[arg(long, default_value_t = 250)]
        members: usize,
    },
    /// Users write to a component, which returns every message.
    Component {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        service: service::Service,
        #[command(flatten)]
        chat: chat::Chat,
    },
    /// One account reads the last page of its message archive (XEP-0313) again and again. Measures
    /// the time of each page.
    Page {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        page: archive::Page,
    },
    /// All clients log in. Then one server process is killed, and its clients log in at the other
    /// ones.
    Storm {
        #[command(flatten)]
        target: Target,
        /// Process id of the server to kill.
        #[arg(long)]
        kill: u32,
    },
    /// Subscribe the accounts to each other's presence.
    Befriend {
        #[command(flatten)]
        target: Target,
        /// Number of contacts of each account; an even number.
        #[arg(long, default_value_t = 4)]
        contacts: usize,
    },
    /// All clients come online with streams that can be resumed: the first of each account at any
    /// server but the last, the others at the last one. That is killed, and its clients come back.
    Failover {
        #[command(flatten)]
        target: Target,
        /// Process id of the last server.
        #[arg(long)]
        kill: u32,
        /// Clients log in again without trying to resume their sessions.
        #[arg(long)]
        without_resumption: bool,
    },
    /// Clients with stream management take turns to change their presence, or to write in rooms.
    Broadcast {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        options: broadcast::Broadcast,
    },
    /// A day in the life: clients chat with the contacts that `befriend` has given them, write in
    /// rooms, change their presence, log in anew and read their archives. Give each account two
    /// `--resources`: a message that arrives during the login of the only one counts as lost.
    Day {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        options: day::Day,
    },
    /// The actions of `day` by current clients: texts with OMEMO, receipts and markers, late
    /// acknowledgements, and phones that sleep. Checks each device for loss and order. Give each
    /// account two `--resources`, and contacts by `befriend`.
    Phones {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        options: phones::Phones,
    },
    /// Phones register for push at the first server and lose their connections. Measures the memory
    /// of their sessions.
    Sleep {
        #[command(flatten)]
        target: Target,
    },
    /// Only copy bytes between pairs of clients that run `chat --bare`: the maximum that any server
    /// could reach on this machine.
    Relay {
        /// Address to listen on.
        #[arg(long, default_value = "127.0.0.1:5999")]
        listen: SocketAddr,
    },
    /// Be one of several nodes that only pass on and acknowledge the messages of clients with
    /// `--bare --managed`: about the least that any cluster could cost on this machine.
    BareNode {
        #[command(flatten)]
        options: bare_node::Options,
    },
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    // if this fails, the first connection beyond the limit reports an error
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    if !matches!(cli.what, Command::BareNode { .. }) {
        // the runtime checks the sockets after each step of a task, so that the arrival of a message
        // is timed at once
        runtime.event_interval(1);
    }
    let result = runtime.enable_all().build().map_err(anyhow::Error::from).and_then(|runtime| {
        runtime.block_on(async {
            match cli.what {
                Command::Register { target } => sessions::register(&target).await,
                Command::Login { target, rounds } => sessions::login(&target, rounds).await,
                Command::Roster { target, presence } => roster::log_in(&target, presence).await,
                Command::Idle { target } => sessions::idle(&target).await,
                Command::Chat { target, chat } => chat::run_closed_loop(&target, &chat).await,
                Command::SleepChat { target, chat, rate } => {
                    sleep_chat::run(&target, &chat, rate).await
                }
                Command::Rate { target, chat, rate, ack_delay } => {
                    chat::run_fixed_rate(&target, &chat, rate, Duration::from_millis(ack_delay))
                        .await
                }
                Command::Post { target, chat, api } => {
                    application::post(&target, &chat, &api).await
                }
                Command::Events { target, chat, events } => {
                    application::events(&target, &chat, &events).await
                }
                Command::Conversations { target, options } => {
                    conversations::measure(&target, &options).await
                }
                Command::Presence { target, changes, pause } => {
                    fanout::presence(&target, changes, Duration::from_millis(pause)).await
                }
                Command::Room { target, group } => groups::room(&target, &group).await,
                Command::Publish { target, group } => groups::publish(&target, &group).await,
                Command::Members { target, group, members } => {
                    groups::members(&target, &group, members).await
                }
                Command::Component { target, service, chat } => {
                    service::component(&target, &service, &chat).await
                }
                Command::Page { target, page } => archive::read_pages(&target, &page).await,
                Command::Storm { target, kill } => sessions::storm(&target, kill).await,
                Command::Befriend { target, contacts } => {
                    contacts::befriend(&target, contacts).await
                }
                Command::Failover { target, kill, without_resumption } => {
                    failover::failover(&target, kill, !without_resumption).await
                }
                Command::Broadcast { target, options } => {
                    broadcast::broadcast(&target, &options).await
                }
                Command::Day { target, options } => day::day(&target, &options).await,
                Command::Phones { target, options } => phones::run(&target, &options).await,
                Command::Sleep { target } => sleep::sleep(&target).await,
                Command::Relay { listen } => relay::serve(listen).await,
                Command::BareNode { options } => bare_node::serve(options).await,
            }
        })
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("jabiru-load: {error:#}");
            ExitCode::FAILURE
        }
    }
}
