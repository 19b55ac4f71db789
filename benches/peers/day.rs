//! Measures a day in the life of three nodes (`examples/jabiru-load/day.rs`), beside ejabberd with
//! PostgreSQL. They run in turn, and the runs of each are periods of one load. `JABIRU_SESSIONS` is the
//! number of sessions on each node, and `JABIRU_MINUTES` the duration of all runs together. With `JABIRU_SPEED`,
//! each session acts so many times as often. `JABIRU_SINGLE_NODE=1` adds one node with the same load.
//!
//! The runs are not independent: archives and memory grow from one to the next. Their median can miss the
//! rewrite of a journal, so also read the CPU time of all runs together. The single node is a floor,
//! because it has no hops and no copies.

use std::process::Command;

use serde_json::Value;

use crate::generator::{Generator, highest, sum};
use crate::ours::{ARCHIVES, Ours};
use crate::server::{DOMAIN, Service};
use crate::support::crowds::size;
use crate::table::Table;
use crate::with_postgres::Database;
use crate::{SOURCES, Setup, cap_to_file_limit};

const NODES: usize = 3;

/// Number of sessions of each account.
pub const DEVICES: usize = 2;

pub const CONTACTS: usize = 50;

pub const EJABBERD_MODULES: &str =
    "  mod_carboncopy: {}\n  mod_muc: { default_room_options: { mam: true } }\n";

/// Runs the part `day`.
pub fn day(setup: &Setup, table: &mut Table) {
    let sessions = cap_to_file_limit(size("JABIRU_SESSIONS", 15_000));
    let (accounts, minutes) = (sessions / DEVICES, size("JABIRU_MINUTES", 30));
    for_each_service(setup, NODES, accounts, "", |service| {
        // a process cannot open the connections of all nodes, so there are as many as nodes
        let start = |at| log_in(setup, service, at * accounts, sessions, minutes);
        let mut generators: Vec<Generator> = (0..NODES).map(start).collect();
        generators.iter_mut().for_each(|generator| generator.send(""));
        // a load ends with an error if the service falls a minute behind
        match generators.iter_mut().map(Generator::results).collect::<Option<Vec<_>>>() {
            Some(results) => add(table, service.name(), &results),
            None => eprintln!("  {}: no figures, because its load has failed", service.name()),
        }
    });
}

/// Measures this build, that of `JABIRU_BEFORE`, a single node if it is wanted, and ejabberd with further
/// `modules`. All have the same `rings` of accounts, in which neighbours are contacts.
///
/// Nodes of Jabiru run only during their turn. Otherwise their logouts would disturb the next service, and
/// two services would divide the memory of their program between them.
pub fn for_each_service(
    setup: &Setup,
    rings: usize,
    accounts: usize,
    modules: &str,
    mut measure: impl FnMut(&dyn Service),
) {
    let modules = format!("{EJABBERD_MODULES}{modules}");
    let theirs = Database::start(setup).ejabberd_with(setup, NODES, &modules);
    theirs.add_accounts(setup, rings * accounts);
    (0..rings).for_each(|at| theirs.add_contacts(at * accounts, accounts, CONTACTS, 1));
    let dump = theirs.dump(setup);
    theirs.settle();
    let mut import_and_measure = |ours: Ours| {
        let count = ours.nodes.list.len();
        measure(&ours.start_importing(count, |node| {
            let mut import = Command::new(&node.placement.program);
            import.args(["import", "--domain", DOMAIN, "--socket", &node.socket()]).arg(&dump);
            assert!(import.stdout(std::io::stderr()).status().expect("it starts").success());
        }));
    };
    import_and_measure(Ours::prepare(setup.placements(NODES), ARCHIVES));
    if let Some(before) = Ours::prepare_before(setup.placements(NODES), ARCHIVES) {
        import_and_measure(before);
    }
    if std::env::var_os("JABIRU_SINGLE_NODE").is_some() {
        let mut single = Ours::prepare(setup.placements(1), ARCHIVES);
        single.name = "one node of Jabiru";
        import_and_measure(single);
    }
    measure(&theirs);
}

/// Adds the CPU time and the memory of a `load` that was measured in periods.
pub fn add_usage(table: &mut Table, load: &str, service: &str, results: &Value) {
    for (row, key) in [
        ("percent of a core", "percent_of_a_core"),
        ("CPU seconds of all runs", "cpu_seconds"),
        ("memory, MiB", "mebibytes"),
        ("memory, highest MiB", "mebibytes_max"),
        ("memory before the first login, MiB", "mebibytes_before"),
    ] {
        table.add(&format!("{load}, {row}"), service, &results[key]);
    }
    table.add_kernel_share(load, service, results);
}

/// Each of the `results` has the CPU time and the memory of the whole service.
fn add(table: &mut Table, service: &str, results: &[Value]) {
    add_usage(table, "day", service, &results[0]);
    let mut add = |row: &str, figure: &Value| table.add(&format!("day, {row}"), service, figure);
    for key in ["chat_messages", "room_messages", "changes_of_presence", "logins", "received"] {
        add(&key.replace('_', " "), &sum(results, key).into());
    }
    add("delivery, p99 ms", &highest(results, "p99_milliseconds").into());
    for one in results {
        eprintln!("  {service}: {one}");
        table.check_delivery(service, one);
    }
}

/// Starts a load generator, and waits until its clients are online.
fn log_in(
    setup: &Setup,
    service: &dyn Service,
    first: usize,
    sessions: usize,
    minutes: usize,
) -> Generator {
    let mut load = setup.load_command("day", service, true);
    load.args(["--wait", "--sources", SOURCES, "--at-once", "16"]);
    for (option, number) in [
        ("--first", first),
        ("--users", sessions),
        ("--resources", DEVICES),
        ("--contacts", CONTACTS),
        ("--seconds", 60 * minutes),
        ("--rounds", setup.runs),
        ("--speed", size("JABIRU_SPEED", 1)),
    ] {
        load.args([option, &number.to_string()]);
    }
    let mut generator = Generator::start(&mut load);
    generator.wait_until_ready(service.name());
    eprintln!("  {}: {sessions} further sessions are online", service.name());
    generator
}
