//! Measures the cluster as people run it: three nodes, archives, and clients with stream management.
//! Beside it run the same without archives, ejabberd without archives and with PostgreSQL, and bare
//! nodes as the floor.
//!
//! The nodes of a server share one core, and the clients chat in pairs. Each run is short and begins with
//! empty archives, so few journals are rewritten.
//!
//! Jabiru acknowledges later than ejabberd, because it waits for the session's backup node and for two
//! disks. It costs more than the bare nodes because a message passes the home nodes of both accounts,
//! becomes two records on each of three disks, and is copied with its session. At low rates, most of that
//! cost is the wake-ups for hops and batches.

use std::cell::Cell;
use std::process::Command;
use std::thread;
use std::time::Duration;

use serde_json::Value;

use crate::bare::BareNodes;
use crate::database::measure_archived;
use crate::ours::{self, Ours};
use crate::server::Service;
use crate::table::Table;
use crate::with_postgres::Database;
use crate::{CHAT_USERS, Setup, run_load};

pub const NODES: usize = 3;

/// A load: its name, and the subcommand and the options of the load generator.
pub type Load = (&'static str, &'static str, &'static [&'static str]);

/// Each pair has one message under way.
pub const SATURATED: Load = ("saturated", "chat", &[]);

/// Messages share reads and writes, so the kernel takes little, and the server's own work shows.
pub const BURSTS: Load = ("saturated, in bursts of 16", "chat", &["--window", "16"]);

/// No way of sending or storing texts less often can save more than the difference from [`SATURATED`].
const NO_TEXT: Load = ("saturated, texts of one character", "chat", &["--body", "1"]);

const BUSY: Load = ("2,000 a second", "rate", &["--rate", "2000"]);
const CALM: Load = ("500 a second", "rate", &["--rate", "500"]);

/// Both loads of a pair have the same devices.
pub const REAL_AND_BARE: [[Load; 2]; 2] = [
    [("real messages", "chat", &["--real"]), ("bare bodies", "chat", &[])],
    [
        ("real messages, two devices", "chat", &["--real", "--second-devices"]),
        ("bare bodies, two devices", "chat", &["--second-devices"]),
    ],
];

/// The options of all loads.
const OPTIONS: &[&str] = &["--managed", "--warm", "1", "--seconds", "3"];

/// Runs the part `default`.
pub fn default(_: &Setup, table: &mut Table) {
    let setup = &Setup { has_archives: false, ..Setup::new() };
    let archiving = Ours::start_with(setup.placements(NODES), ours::ARCHIVES);
    let before = Ours::start_before(setup.placements(NODES), ours::ARCHIVES);
    let (plain, theirs) = (setup.ours(NODES), setup.ejabberd(NODES, setup.folder.path()));
    let mut services: Vec<(&str, &dyn Service)> = vec![(archiving.name(), &archiving)];
    services.extend(before.iter().map(|before| (before.name(), before as &dyn Service)));
    services.push(("Jabiru without archives", &*plain));
    services.push(("ejabberd without archives", &*theirs));
    let database = Database::start(setup);
    let in_database = database.ejabberd(setup, NODES);
    let floors = [true, false].map(|has_disks| BareNodes::start(setup, NODES, has_disks));
    // new accounts for each load, whose archives are empty
    let used_accounts = Cell::new(0);
    let accounts = || used_accounts.replace(used_accounts.get() + 1);
    for _ in 0..setup.runs {
        for load @ (_, subcommand, options) in [SATURATED, BURSTS, BUSY, CALM] {
            let args = [OPTIONS, options].concat();
            let measure = |service: &dyn Service| {
                setup.load_with_accounts(accounts(), subcommand, service, &args)
            };
            for (name, service) in &services {
                add(table, load, name, &measure(*service));
            }
            if load == SATURATED {
                let args = [OPTIONS, NO_TEXT.2].concat();
                let results = setup.load_with_accounts(accounts(), subcommand, &archiving, &args);
                add(table, NO_TEXT, archiving.name(), &results);
            }
            // the other loads are more than it can archive
            if [SATURATED, CALM].contains(&load) {
                let results = measure_archived(&in_database, "archive", measure);
                add(table, load, "ejabberd with PostgreSQL", &results);
            }
            for floor in &floors {
                add(table, load, floor.name(), &floor.load(setup, subcommand, CHAT_USERS, &args));
            }
        }
    }
}

/// Runs the part `stores`: the nodes' disks, PostgreSQL, and ejabberd with the same database server. All
/// keep archives.
pub fn stores(setup: &Setup, table: &mut Table) {
    let database = Database::start(setup);
    let on_disks = Ours::start_with(setup.placements(NODES), ours::ARCHIVES);
    let in_database = database.ours(setup, NODES, "");
    let theirs = database.ejabberd(setup, NODES);
    // new accounts for each load, whose archives are empty
    let used_accounts = Cell::new(0);
    let accounts = || used_accounts.replace(used_accounts.get() + 1);
    for _ in 0..setup.runs {
        for load @ (_, subcommand, options) in [SATURATED, CALM] {
            let args = [OPTIONS, options].concat();
            let measure = |service: &dyn Service| {
                setup.load_with_accounts(accounts(), subcommand, service, &args)
            };
            add(table, load, on_disks.name(), &measure(&on_disks));
            let results = measure_archived(&in_database, "jabiru.records", measure);
            add(table, load, "Jabiru with PostgreSQL", &results);
            let results = measure_archived(&theirs, "archive", measure);
            add(table, load, "ejabberd with PostgreSQL", &results);
        }
    }
}

/// Runs the part `default-before`: the cost of this build beside that of `JABIRU_BEFORE`.
pub fn before(setup: &Setup, table: &mut Table) {
    for _ in 0..setup.runs {
        for load @ (name, ..) in [SATURATED, CALM] {
            // new nodes each time, so that no work is left from another load
            let Some(before) = Ours::start_before(setup.placements(NODES), ours::ARCHIVES) else {
                return eprintln!("  no figure, because JABIRU_BEFORE names no other build");
            };
            let own = Ours::start_with(setup.placements(NODES), ours::ARCHIVES);
            let row = format!("{name}, cost in percent of the build before");
            compare_at_once(setup, table, &row, [(&own, load), (&before, load)]);
        }
    }
}

/// Runs the part `real`: the cost of a message as current clients write it, beside that of a bare body.
pub fn real(setup: &Setup, table: &mut Table) {
    for _ in 0..setup.runs {
        for [real @ (name, ..), bare] in REAL_AND_BARE {
            let start = || Ours::start_with(setup.placements(NODES), ours::ARCHIVES);
            let row = format!("{name}, cost in percent of a bare body");
            compare_at_once(setup, table, &row, [(&start(), real), (&start(), bare)]);
        }
    }
}

/// Runs two clusters with their loads at the same time on one core. `row` gets the cost of the first in
/// percent of the second. In turn, a shared machine changes the cost by more than most commits do.
fn compare_at_once(setup: &Setup, table: &mut Table, row: &str, sides: [(&Ours, Load); 2]) {
    let users = ["--users", &CHAT_USERS.to_string()];
    let commands = sides.map(|(cluster, (_, subcommand, options))| {
        setup.load("register", cluster, false, &users);
        let mut command = setup.load_command(subcommand, cluster, false);
        command.args(users).args(["--managed", "--warm", "1", "--seconds", "6"]).args(options);
        (command, cluster.name())
    });
    let running = commands.map(|(mut load, name)| thread::spawn(move || run_load(&mut load, name)));
    let results = running.map(|load| load.join().expect("the load has run"));
    for ((cluster, load), results) in sides.into_iter().zip(&results) {
        add(table, load, cluster.name(), results);
        table.add_kernel_share(load.0, cluster.name(), results);
    }
    let [first, second] =
        results.map(|one| one["messages_a_cpu_second"].as_f64().expect("a figure"));
    table.add(row, "Jabiru", &(100.0 * second / first).into());
}

/// Runs the part `default-nodes`: three nodes and nine, with as many people on each. All nodes share
/// one core, so each of nine has at most a third as many messages for a batch, and four times as many links.
pub fn nodes(setup: &Setup, table: &mut Table) {
    for _ in 0..setup.runs {
        for (nodes, name) in [(NODES, "saturated, 3 nodes"), (3 * NODES, "saturated, 9 nodes")] {
            let (load, users) = ((name, "chat", &[][..]), CHAT_USERS * nodes / NODES);
            // one cluster at a time: idle nodes would disturb the other one
            let floor = BareNodes::start(setup, nodes, true);
            add(table, load, floor.name(), &floor.load(setup, "chat", users, OPTIONS));
            drop(floor);
            let ours = Ours::start_with(setup.placements(nodes), ours::ARCHIVES);
            let users = ["--users", &users.to_string()];
            setup.load("register", &ours, false, &users);
            let results = setup.load("chat", &ours, false, &[&users, OPTIONS].concat());
            add(table, load, ours.name(), &results);
        }
    }
}

/// Runs the part `default-calls`: the system calls of all nodes for a message, at 2,000 a second.
pub fn calls(setup: &Setup, table: &mut Table) {
    let ours = Ours::start_with(setup.placements(NODES), ours::ARCHIVES);
    let floors = [true, false].map(|has_disks| BareNodes::start(setup, NODES, has_disks));
    let (name, subcommand, options) = BUSY;
    let args = [OPTIONS, options].concat();
    let users = ["--users", &CHAT_USERS.to_string()];
    setup.load("register", &ours, false, &users);
    let mut add = |service: &dyn Service, load: &dyn Fn() -> Value| {
        let pids = service.pids();
        let counting = thread::spawn(move || calls_in_a_second(&pids));
        let rate = load()["messages_a_second"].as_f64().expect("a figure");
        let row = format!("{name}, system calls for a message");
        match counting.join().expect("no panic") {
            Ok(calls) => table.add(&row, service.name(), &(calls / rate).into()),
            Err(error) => eprintln!("  no figure, because perf cannot count system calls: {error}"),
        }
    };
    for _ in 0..setup.runs {
        add(&ours, &|| setup.load(subcommand, &ours, false, &[&users, &args[..]].concat()));
        for floor in &floors {
            add(floor, &|| floor.load(setup, subcommand, CHAT_USERS, &args));
        }
    }
}

/// Waits until a load of [`OPTIONS`] is under way, and counts.
fn calls_in_a_second(pids: &[u32]) -> Result<f64, String> {
    thread::sleep(Duration::from_secs(2));
    let pids = pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let mut perf = Command::new("perf");
    perf.args(["stat", "-x,", "-e", "raw_syscalls:sys_enter", "--timeout", "1000", "-p", &pids]);
    let output = perf.output().map_err(|error| error.to_string())?;
    let report = String::from_utf8_lossy(&output.stderr);
    let count = report.split(',').next().and_then(|count| count.parse().ok());
    count.ok_or_else(|| report.into_owned())
}

fn add(table: &mut Table, (load, subcommand, options): Load, service: &str, results: &Value) {
    let cost = 1e6 / results["messages_a_cpu_second"].as_f64().expect("a figure");
    table.add(&format!("{load}, CPU seconds for a million messages"), service, &cost.into());
    if subcommand == "rate" {
        table.add(&format!("{load}, delivery, p99 ms"), service, &results["p99_milliseconds"]);
        let row = format!("{load}, acknowledgement, p99 ms");
        table.add(&row, service, &results["ack_p99_milliseconds"]);
    } else {
        table.add(&format!("{load}, messages a second"), service, &results["messages_a_second"]);
    }
    if options.contains(&"--second-devices") {
        let [carbons, messages] =
            ["carbons", "messages"].map(|key| results[key].as_f64().expect("a figure"));
        table.add(&format!("{load}, carbons for a message"), service, &(carbons / messages).into());
    }
    table.check_delivery(service, results);
}
