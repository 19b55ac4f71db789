//! Compares Jabiru with Debian's ejabberd and Prosody. All get the same load in the same run, one
//! after the other. The server runs on one core, the load generator (`examples/jabiru-load`) on the
//! other. Absolute figures change with the machine; ratios hardly do.
//!
//! `scripts/bench peers` builds what is needed and runs all parts. Arguments select some of them:
//! `default`, `chat`, `chat-managed`, `chat-tls`, `latency`, `login`, `component`, `memory`, `memory-tls`,
//! `across`, `presence`, `storm`, `resumption`, `both-cores`, `growth`, `archive`, `quiet`.
//! `default-nodes` compares three nodes with nine, `default-calls` counts system calls with `perf`,
//! `default-allocations` allocations, and `default-tasks` gives the CPU time of single threads and tasks.
//! `real` compares a message as current clients write it with a bare body, with one device and with two.
//! `day` is a mixed load. It takes hours and up to 16 GB of memory, and runs only if it is named.
//! `full-size` has 135,000 sessions on nine nodes, of which one is killed. It too runs only if it is named.
//! `room`, `publish` and `members` measure groups, with archives. Prosody takes most of their time, unless
//! `JABIRU_WITHOUT_PROSODY` is set.
//! `conversations` measures their list, and a search, in an archive of `JABIRU_MESSAGES` messages.
//! `failover`, `mirroring` and `sleeping` measure the backups of sessions.
//! `phones` is the load of current clients, and takes half an hour. `phone-costs` measures single messages
//! to phones that sleep or acknowledge late.
//! `capacity` raises the load of `phones` until texts are late, and draws `target/bench-capacity.svg`.
//! With archives, for applications: `api`, `webhooks`, `filter`, `unused`.
//! `JABIRU_RUNS` is the number of runs of each measurement, 5 by default. Medians and ranges are
//! printed as a Markdown table, and all figures are written to `target/bench-peers.json`.
//!
//! With PostgreSQL and S3: `database-chat`, `database-login`, `database-whole-login`, `database-accounts`,
//! `database-page`, `database-file`. They all have message archives. `stores` compares the nodes' disks with
//! PostgreSQL, and times acknowledgements.
//!
//! If `JABIRU_BEFORE` is the path of another optimized build of Jabiru, that build is measured in
//! turn with the other servers. `default-before` and `phone-costs` compare only the two builds.
//! `JABIRU_PROGRAM` names a program that takes the place of this build.
//!
//! All servers have message archives, unless `JABIRU_ARCHIVES` is `off`; `default` and `quiet`
//! measure with and without them in any case. The archives have the defaults of each server:
//! Jabiru and Prosody keep 10,000 messages of an account, ejabberd has no such limit. ejabberd
//! archives in SQLite, Prosody in files. Only Jabiru syncs every message to the disk.
//!
//! Several parts print the kernel's share of the servers' CPU time, and those for logins from PostgreSQL
//! the database's share. Each is a floor: it remains if the server's own code costs nothing, and makes
//! the same system calls or queries. The two shares overlap.

#![allow(clippy::disallowed_methods, reason = "only the product must use `jabiru_host`")]
#![allow(dead_code, unreachable_pub)]

#[path = "../tests/support/mod.rs"]
mod support;

#[path = "../examples/jabiru-load/machine.rs"]
mod machine;

#[path = "peers/allocations.rs"]
mod allocations;
#[path = "peers/applications.rs"]
mod applications;
#[path = "peers/archive.rs"]
mod archive;
#[path = "peers/backups.rs"]
mod backups;
#[path = "peers/bare.rs"]
mod bare;
#[path = "peers/capacity.rs"]
mod capacity;
#[path = "peers/capacity_plot.rs"]
mod capacity_plot;
#[path = "peers/database.rs"]
mod database;
#[path = "peers/database_sizes.rs"]
mod database_sizes;
#[path = "peers/day.rs"]
mod day;
#[path = "peers/default.rs"]
mod default;
#[path = "peers/ejabberd.rs"]
mod ejabberd;
#[path = "peers/filter.rs"]
mod filter;
#[path = "peers/full_size.rs"]
mod full_size;
#[path = "peers/generator.rs"]
mod generator;
#[path = "peers/groups.rs"]
mod groups;
#[path = "peers/growth.rs"]
mod growth;
#[path = "peers/messenger.rs"]
mod messenger;
#[path = "peers/ours.rs"]
mod ours;
#[path = "peers/phone_costs.rs"]
mod phone_costs;
#[path = "peers/phones.rs"]
mod phones;
#[path = "peers/prosody.rs"]
mod prosody;
#[path = "peers/quiet.rs"]
mod quiet;
#[path = "peers/resumption.rs"]
mod resumption;
#[path = "peers/rings.rs"]
mod rings;
#[path = "peers/server.rs"]
mod server;
#[path = "peers/single_tasks.rs"]
mod single_tasks;
#[path = "peers/table.rs"]
mod table;
#[path = "peers/with_postgres.rs"]
mod with_postgres;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use ejabberd::Ejabberd;
use ours::Ours;
use prosody::Prosody;
use serde_json::Value;
use server::{CORES, DOMAIN, Service, pin_to_core};
use support::Placement;
use table::Table;
use tempfile::TempDir;

/// Number of accounts that exchange messages.
const CHAT_USERS: usize = 200;

/// Address of the relay, a process that only copies bytes between clients. It shows how much the
/// load generator can do at most, and how much of a message's cost is the machine's.
const RELAY: &str = "127.0.0.1:5999";

/// Number of idle sessions, and of sessions on each node in the part `storm`. Fewer are used if a
/// process may not open as many files.
const MANY_SESSIONS: usize = 20_000;

/// Number of files that a process may need in addition to the sockets of its sessions.
const OTHER_FILES: usize = 1_000;

/// Number of sessions of each account in measurements with [`MANY_SESSIONS`] sessions.
const RESOURCES: usize = 20;

/// Number of loopback addresses from which the load generator opens [`MANY_SESSIONS`] connections.
const SOURCES: &str = "16";

/// The settings of a measurement, and the files that it uses.
struct Setup {
    folder: TempDir,
    load: PathBuf,
    /// How often each measurement is repeated.
    runs: usize,
    /// Whether the servers and the load generator share both cores, instead of using one each.
    shares_cores: bool,
    /// Whether the servers keep message archives.
    has_archives: bool,
}

impl Setup {
    fn new() -> Setup {
        let load = Path::new(env!("CARGO_BIN_EXE_jabiru")).with_file_name("examples/jabiru-load");
        assert!(load.exists(), "it is missing; `scripts/bench peers` builds it");
        let folder = tempfile::tempdir().expect("a folder");
        let has_archives = match std::env::var("JABIRU_ARCHIVES").as_deref() {
            Ok("off") => false,
            Ok("on") | Err(_) => true,
            Ok(other) => panic!("JABIRU_ARCHIVES is `on` or `off`, not {other:?}"),
        };
        Setup { folder, load, runs: table::runs(), shares_cores: false, has_archives }
    }

    fn write_certificate_file(&self) -> PathBuf {
        let certificate_file = self.folder.path().join("papers.pem");
        let file = |name| fs::read_to_string(support::tls().join(name)).expect("readable");
        fs::write(&certificate_file, file("key.pem") + &file("cert.pem")).expect("writable");
        certificate_file
    }

    fn placements(&self, count: usize) -> Vec<Placement> {
        vec![Placement { wrapper: self.wrapper(), ..Placement::default() }; count]
    }

    /// The start of the command line that runs a server on its core; empty if it may use both
    /// cores.
    fn wrapper(&self) -> Vec<String> {
        if self.shares_cores { Vec::new() } else { pin_to_core(CORES[0]) }
    }

    /// Returns `config`, which turns archives on, if the servers keep archives; otherwise nothing.
    fn archives(&self, config: &'static str) -> &'static str {
        if self.has_archives { config } else { "" }
    }

    fn ours(&self, nodes: usize) -> Box<dyn Service> {
        Box::new(Ours::start_with(self.placements(nodes), self.archives(ours::ARCHIVES)))
    }

    /// The build that `JABIRU_BEFORE` names, if the variable is set.
    fn previous_build(&self, nodes: usize) -> Option<Box<dyn Service>> {
        let before = Ours::start_before(self.placements(nodes), self.archives(ours::ARCHIVES))?;
        Some(Box::new(before))
    }

    fn ejabberd(&self, nodes: usize, folder: &Path) -> Box<dyn Service> {
        let extra = self.archives(ejabberd::ARCHIVES);
        let ejabberd = Ejabberd::start_with(
            self.placements(nodes),
            folder,
            &self.write_certificate_file(),
            extra,
        );
        if self.has_archives {
            ejabberd.speed_up_archives();
        }
        Box::new(ejabberd)
    }

    /// Starts one node of each server. They run at the same time, because idle ones take hardly any
    /// CPU time.
    fn start_single_nodes(&self) -> Vec<Box<dyn Service>> {
        let tls = support::tls();
        let (chain, key) = (tls.join("cert.pem"), tls.join("key.pem"));
        let folder = self.folder.path();
        let extra = self.archives(prosody::ARCHIVES);
        let mut services = vec![
            self.ours(1),
            self.ejabberd(1, folder),
            Box::new(Prosody::start(self.wrapper(), folder, &chain, &key, extra)),
        ];
        services.extend(self.previous_build(1));
        services
    }

    /// Starts a cluster of `count` nodes of each server that supports clusters.
    fn start_clusters(&self, count: usize) -> Vec<Box<dyn Service>> {
        // a node of ejabberd with the data of a former cluster would wait for the others
        let folder = tempfile::tempdir_in(self.folder.path()).expect("a folder").keep();
        let mut services = vec![self.ours(count), self.ejabberd(count, &folder)];
        services.extend(self.previous_build(count));
        services
    }

    /// Runs `subcommand` of the load generator against a service, and returns the results.
    /// `args`: further arguments.
    fn load(&self, subcommand: &str, service: &dyn Service, tls: bool, args: &[&str]) -> Value {
        run_load(self.load_command(subcommand, service, tls).args(args), service.name())
    }

    fn load_command(&self, subcommand: &str, service: &dyn Service, tls: bool) -> Command {
        let mut load = self.command();
        load.arg(subcommand).args(["--json", "--domain", DOMAIN]);
        for address in service.client_addresses(tls) {
            load.args(["--server", &address.to_string()]);
        }
        if tls {
            load.args(["--tls", "direct"]);
        }
        for pid in service.pids() {
            load.args(["--pid", &pid.to_string()]);
        }
        load
    }

    /// Like [`Self::load`], but creates and uses the group of 200 accounts with the number
    /// `accounts`. A group that was not used before has empty archives.
    fn load_with_accounts(
        &self,
        accounts: usize,
        subcommand: &str,
        service: &dyn Service,
        args: &[&str],
    ) -> Value {
        let (first, count) = ((accounts * CHAT_USERS).to_string(), CHAT_USERS.to_string());
        let account_args = ["--first", &first, "--users", &count];
        self.load("register", service, false, &account_args);
        self.load(subcommand, service, false, &[&account_args, args].concat())
    }

    fn command(&self) -> Command {
        if self.shares_cores {
            return Command::new(&self.load);
        }
        let mut load = Command::new("taskset");
        load.args(["-c", CORES[1]]).arg(&self.load);
        load
    }

    /// Like [`Self::load`], with the relay ([`RELAY`]) instead of a service.
    fn load_on_relay(&self, subcommand: &str, args: &[&str]) -> Value {
        let mut relay = Command::new("taskset");
        relay.args(["-c", CORES[0]]).arg(&self.load).args(["relay", "--listen", RELAY]);
        let mut relay = KillOnDrop(relay.spawn().expect("the process starts"));
        server::wait_for_listener(RELAY.parse().expect("an address"), "the relay");
        let pid = relay.0.id().to_string();
        let mut load = self.command();
        load.args([subcommand, "--json", "--bare", "--server", RELAY, "--pid", &pid]);
        let results = run_load(load.args(args), "relay");
        relay.kill();
        results
    }
}

/// Returns `sessions`, or fewer if a process may not open as many files.
fn cap_to_file_limit(sessions: usize) -> usize {
    let (_, files) = rlimit::getrlimit(rlimit::Resource::NOFILE).expect("a limit");
    let files = usize::try_from(files).unwrap_or(usize::MAX);
    sessions.min(files.saturating_sub(OTHER_FILES) / RESOURCES * RESOURCES)
}

/// A process that is killed when this value is dropped.
struct KillOnDrop(Child);

impl KillOnDrop {
    fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.kill();
    }
}

fn run_load(load: &mut Command, name: &str) -> Value {
    let output = load.stderr(Stdio::inherit()).output().expect("the process starts");
    assert!(output.status.success(), "the load on {name} has failed: {load:?}");
    let results: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    eprintln!("  {name}: {results}");
    results
}

fn register_accounts(setup: &Setup, services: &[Box<dyn Service>], count: usize, resources: usize) {
    for service in services {
        let (count, resources) = (count.to_string(), resources.to_string());
        let args = ["--users", &count, "--resources", &resources];
        setup.load("register", service.as_ref(), false, &args);
    }
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let is_long = |name: &str| ["day", "full-size"].contains(&name);
    let wanted =
        |name: &str| (args.is_empty() && !is_long(name)) || args.iter().any(|arg| arg == name);
    let setup = Setup::new();
    let mut table = Table::default();
    let results_file = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/bench-peers.json");
    let single: [Part; 6] = [
        ("chat", |setup, services, table| chat(setup, services, &PLAIN, table)),
        ("chat-managed", |setup, services, table| chat(setup, services, &MANAGED, table)),
        ("chat-tls", |setup, services, table| chat(setup, services, &ENCRYPTED, table)),
        ("latency", latency),
        ("login", login),
        ("component", component),
    ];
    if single.iter().any(|(name, _)| wanted(name)) {
        let services = setup.start_single_nodes();
        register_accounts(&setup, &services, CHAT_USERS, 1);
        for (_, part) in single.iter().filter(|(name, _)| wanted(name)) {
            part(&setup, &services, &mut table);
            table.save(&results_file);
        }
    }
    let others: &[StandalonePart] = &[
        ("memory", |setup, table| memory(setup, false, table)),
        ("memory-tls", |setup, table| memory(setup, true, table)),
        ("default", default::default),
        ("default-before", default::before),
        ("real", default::real),
        ("default-nodes", default::nodes),
        ("default-calls", default::calls),
        ("default-allocations", allocations::allocations),
        ("default-tasks", single_tasks::shares),
        ("stores", default::stores),
        ("day", day::day),
        ("full-size", full_size::full_size),
        ("across", across),
        ("presence", presence),
        ("room", groups::room),
        ("publish", groups::publish),
        ("members", groups::members),
        ("api", applications::api),
        ("webhooks", applications::webhooks),
        ("filter", filter::filter),
        ("unused", applications::unused),
        ("conversations", messenger::conversations),
        ("storm", storm),
        ("resumption", resumption::resumption),
        ("failover", backups::failover),
        ("mirroring", backups::mirroring),
        ("sleeping", backups::sleeping),
        ("phones", phones::phones),
        ("capacity", capacity::capacity),
        ("phone-costs", phone_costs::phone_costs),
        ("both-cores", growth::both_cores),
        ("growth", growth::growth),
        ("archive", archive::archive),
        ("database-chat", database::chat),
        ("database-login", database::login),
        ("database-whole-login", database::whole_login),
        ("database-accounts", database_sizes::accounts),
        ("database-page", database_sizes::page),
        ("database-file", database_sizes::file),
        ("quiet", quiet::quiet),
    ];
    for (_, part) in others.iter().filter(|(name, _)| wanted(name)) {
        part(&setup, &mut table);
        table.save(&results_file);
    }
    println!("{table}");
}

/// The name and the function of a part that uses running servers, one node of each.
type Part = (&'static str, fn(&Setup, &[Box<dyn Service>], &mut Table));

/// The name and the function of a part that starts its servers itself.
type StandalonePart = (&'static str, fn(&Setup, &mut Table));

/// A variant of the measurement [`chat`].
struct ChatVariant {
    row: &'static str,
    tls: bool,
    args: &'static [&'static str],
    /// Whether the relay ([`RELAY`]) is measured too.
    has_relay: bool,
}

const PLAIN: ChatVariant =
    ChatVariant { row: "chat, messages a CPU second", tls: false, args: &[], has_relay: true };

/// With stream management (XEP-0198), as current clients use it.
const MANAGED: ChatVariant = ChatVariant {
    row: "chat with stream management, messages a CPU second",
    args: &["--managed"],
    has_relay: false,
    ..PLAIN
};

const ENCRYPTED: ChatVariant = ChatVariant {
    row: "chat with TLS, messages a CPU second",
    tls: true,
    has_relay: false,
    ..PLAIN
};

/// Measures messages per second of CPU time. The two clients of each pair answer each other, so one
/// message of each pair is in transit.
fn chat(setup: &Setup, services: &[Box<dyn Service>], variant: &ChatVariant, table: &mut Table) {
    let count = CHAT_USERS.to_string();
    let args = [&["--users", &count, "--seconds", "8"], variant.args].concat();
    for _ in 0..setup.runs {
        for service in services {
            let results = setup.load("chat", service.as_ref(), variant.tls, &args);
            table.add(variant.row, service.name(), &results["messages_a_cpu_second"]);
            table.check_delivery(service.name(), &results);
        }
        if variant.has_relay {
            let results = setup.load_on_relay("chat", &args);
            table.add(variant.row, "bare relay", &results["messages_a_cpu_second"]);
        }
    }
}

/// Measures the delay of messages at half of the rate that a server can handle on one core. That
/// rate is measured first.
fn latency(setup: &Setup, services: &[Box<dyn Service>], table: &mut Table) {
    let count = CHAT_USERS.to_string();
    let rates: Vec<(String, String)> = services
        .iter()
        .map(|service| {
            let args = ["--users", &count, "--seconds", "5"];
            let results = setup.load("chat", service.as_ref(), false, &args);
            let rate = results["messages_a_cpu_second"].as_f64().expect("a figure") / 2.0;
            (service.name().to_owned(), format!("{rate:.0}"))
        })
        .collect();
    // Jabiru is also measured at the rates of the other servers
    let ours = services.first().expect("Jabiru is the first service");
    for _ in 0..setup.runs {
        for (service, (_, rate)) in services.iter().zip(&rates) {
            let args = ["--users", &count, "--seconds", "8", "--rate", rate];
            let results = setup.load("rate", service.as_ref(), false, &args);
            let row_name = |what: &str| format!("latency at half load, {what}");
            table.add(
                &row_name("messages a second"),
                service.name(),
                &results["messages_a_second"],
            );
            table.add(&row_name("p99 ms"), service.name(), &results["p99_milliseconds"]);
            table.add(&row_name("p99.9 ms"), service.name(), &results["p99_9_milliseconds"]);
            table.check_delivery(service.name(), &results);
            if service.name() != ours.name() {
                let results = setup.load("rate", ours.as_ref(), false, &args);
                let row = format!("p99 ms at the rate of {}", service.name());
                table.add(&row, ours.name(), &results["p99_milliseconds"]);
            }
        }
        let args = ["--users", &count, "--seconds", "8", "--rate", &rates[0].1];
        let results = setup.load_on_relay("rate", &args);
        table.add("latency at half load, p99 ms", "bare relay", &results["p99_milliseconds"]);
        table.add("latency at half load, p99.9 ms", "bare relay", &results["p99_9_milliseconds"]);
    }
}

/// Measures logins with SCRAM-SHA-1, each with a full TLS handshake.
fn login(setup: &Setup, services: &[Box<dyn Service>], table: &mut Table) {
    let count = CHAT_USERS.to_string();
    let args = ["--users", &count, "--at-once", "16", "--rounds", "3"];
    for _ in 0..setup.runs {
        for service in services {
            let results = setup.load("login", service.as_ref(), true, &args);
            let row = "logins a CPU second, SCRAM-SHA-1 over TLS";
            table.add(row, service.name(), &results["logins_a_cpu_second"]);
        }
    }
}

/// Measures messages to a component, which returns each to its sender. Compared with `chat` in the
/// same run, the result shows what a component costs.
fn component(setup: &Setup, services: &[Box<dyn Service>], table: &mut Table) {
    let count = CHAT_USERS.to_string();
    for _ in 0..setup.runs {
        for service in services {
            let Some(address) = service.component_address() else { continue };
            let address = address.to_string();
            let args = ["--users", &count, "--seconds", "8", "--component-server", &address];
            let component_args =
                ["--component-domain", "echo.localhost", "--component-secret", "s3cret"];
            let args: Vec<&str> = args.into_iter().chain(component_args).collect();
            let results = setup.load("component", service.as_ref(), false, &args);
            // each message passes the server twice: to the component and back
            let both = results["messages_a_cpu_second"].as_f64().expect("a figure") * 2.0;
            table.add("component stanzas a CPU second", service.name(), &both.into());
            table.check_delivery(service.name(), &results);
        }
    }
}

/// Measures the memory of idle sessions. The servers are started again for each run.
fn memory(setup: &Setup, tls: bool, table: &mut Table) {
    let many = cap_to_file_limit(MANY_SESSIONS);
    let row = format!("bytes of one of {many} idle sessions{}", if tls { ", TLS" } else { "" });
    let (count, resources) = (many.to_string(), RESOURCES.to_string());
    let args =
        ["--users", &count, "--resources", &resources, "--sources", SOURCES, "--at-once", "32"];
    for _ in 0..setup.runs {
        let services = setup.start_single_nodes();
        register_accounts(setup, &services, many, RESOURCES);
        for service in &services {
            let results = setup.load("idle", service.as_ref(), tls, &args);
            table.add(&row, service.name(), &results["bytes_each"]);
        }
    }
}

/// Measures chat between clients on different nodes. The CPU time of both nodes counts.
fn across(setup: &Setup, table: &mut Table) {
    let services = setup.start_clusters(2);
    register_accounts(setup, &services, CHAT_USERS, 1);
    let count = CHAT_USERS.to_string();
    for _ in 0..setup.runs {
        for service in &services {
            let args = ["--users", &count, "--seconds", "8"];
            let results = setup.load("chat", service.as_ref(), false, &args);
            let row = "chat across two nodes, messages a CPU second";
            table.add(row, service.name(), &results["messages_a_cpu_second"]);
            table.check_delivery(service.name(), &results);
        }
    }
}

/// Measures the presence changes of an account with 1,000 contacts on three nodes.
fn presence(setup: &Setup, table: &mut Table) {
    let services = setup.start_clusters(3);
    register_accounts(setup, &services, 1_001, 1);
    for _ in 0..setup.runs {
        for service in &services {
            for (pace, changes, pause) in [("", "100", "0"), (", one at a time", "30", "120")] {
                let args = ["--users", "1001", "--changes", changes, "--pause", pause];
                let results = setup.load("presence", service.as_ref(), false, &args);
                let load = format!("presence to 1,000 contacts on three nodes{pace}");
                let row = format!("{load}, seen a CPU second");
                table.add(&row, service.name(), &results["seen_a_cpu_second"]);
                table.add_kernel_share(&load, service.name(), &results);
            }
        }
    }
}

/// Kills one of three nodes, and measures how long its clients take to log in at the others.
fn storm(setup: &Setup, table: &mut Table) {
    let all = cap_to_file_limit(3 * MANY_SESSIONS);
    let row = format!("a third of {all} come back, seconds");
    let (count, resources) = (all.to_string(), RESOURCES.to_string());
    let mut services = setup.start_clusters(3);
    register_accounts(setup, &services, all, RESOURCES);
    for _ in 0..setup.runs {
        for service in &mut services {
            assert!(service.heal(), "{}: its nodes do not agree", service.name());
            let last = service.pids().last().expect("a process").to_string();
            let args = [
                "--users",
                &count,
                "--resources",
                &resources,
                "--sources",
                SOURCES,
                "--kill",
                &last,
            ];
            let results = setup.load("storm", service.as_ref(), false, &args);
            table.add(&row, service.name(), &results["seconds"]);
            service.kill_last();
        }
    }
}
