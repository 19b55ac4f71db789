//! Measures three nodes with PostgreSQL beside ejabberd with the same server: archived chat, and
//! logins of accounts that no node has in memory.

use serde_json::Value;

use crate::Setup;
use crate::day::{self, DEVICES, EJABBERD_MODULES};
use crate::ejabberd::Ejabberd;
use crate::ours::{self, Ours};
use crate::phones::{self, PEP};
use crate::server::{DOMAIN, Service};
use crate::support::Node;
use crate::support::crowds::size;
use crate::table::Table;
use crate::with_postgres::{Database, WithPostgres};

const NODES: usize = 3;

/// Number of messages per second in the measurement at a usual load.
const RATE: &str = "500";

/// How often a measurement is made if the database falls behind, as it does when its disk stalls.
const TRIES_MAX: usize = 3;

/// Number of accounts that log in, and of the contacts that each has among them.
const ACCOUNTS: usize = 1_000;
const CONTACTS: usize = 50;

/// Number of devices that make a whole login, if `JABIRU_SESSIONS` is not set.
const SESSIONS: usize = 200;

/// Runs the part `database-chat`. Jabiru with its embedded store is measured in the same turns.
/// The load differs from that of the part `default`, so do not compare the figures of the two.
pub fn chat(setup: &Setup, table: &mut Table) {
    let database = Database::start(setup);
    let (ours, ejabberd) = (database.ours(setup, NODES, ""), database.ejabberd(setup, NODES));
    let embedded = Ours::start_with(setup.placements(NODES), ours::ARCHIVES);
    let at_rate = format!("at {RATE} a second");
    let loads = [("chat", "saturated", &[][..]), ("rate", &at_rate, &["--rate", RATE])];
    for run in 0..setup.runs {
        for (at, (subcommand, load, extra)) in loads.into_iter().enumerate() {
            let args = [&["--warm", "1", "--seconds", "4"], extra].concat();
            let measure = |service: &dyn Service| {
                setup.load_with_accounts(loads.len() * run + at, subcommand, service, &args)
            };
            let in_database = measure_archived(&ours, "jabiru.records", measure);
            let theirs = measure_archived(&ejabberd, "archive", measure);
            let on_disks = measure(&embedded);
            for (store, results) in [("PostgreSQL", &in_database), ("embedded", &on_disks)] {
                let row = |what: &str| format!("archived chat, {load}, Jabiru {store}, {what}");
                for (name, results) in [(ours.name(), results), (ejabberd.name(), &theirs)] {
                    let figure = &results["messages_a_cpu_second"];
                    table.add(&row("messages a CPU second"), name, figure);
                    table.add(&row("p99 ms"), name, &results["p99_milliseconds"]);
                }
                table.check_delivery(ours.name(), results);
            }
            table.check_delivery(ejabberd.name(), &theirs);
        }
    }
}

/// Runs `measure`, and checks that the table `archive` has got both copies of each message while
/// the load was running. A backlog would hide a part of the CPU time.
pub fn measure_archived<S: Service>(
    service: &WithPostgres<S>,
    archive: &str,
    mut measure: impl FnMut(&dyn Service) -> Value,
) -> Value {
    let count = || -> u64 {
        service.sql(&format!("SELECT count(*) FROM {archive}")).parse().expect("a number")
    };
    for _ in 0..TRIES_MAX {
        let before = count();
        let results = measure(service);
        let written = count() - before;
        service.settle();
        let late = count() - before - written;
        let messages = results["messages"].as_u64().expect("a count");
        if written >= 2 * messages && late <= written / 100 {
            return results;
        }
        eprintln!("  repeated: {written} rows for {messages} messages, and {late} later");
    }
    panic!("the database does not keep up with {}", service.name());
}

/// Runs the part `database-login`. Jabiru imports the accounts from ejabberd's database.
pub fn login(setup: &Setup, table: &mut Table) {
    let database = Database::start(setup);
    let (mut ours, ejabberd) = (database.ours(setup, NODES, ""), database.ejabberd(setup, NODES));
    let accounts = ACCOUNTS.to_string();
    ejabberd.add_accounts(setup, ACCOUNTS);
    // contacts do not log in one after the other
    ejabberd.add_contacts(0, ACCOUNTS, CONTACTS, 19);
    let dump = ejabberd.dump(setup).display().to_string();
    ours.service.nodes.list[0].jabiru(&["import", &dump, "--domain", DOMAIN], "");
    for _ in 0..setup.runs {
        for (what, extra) in [("roster", &[][..]), ("roster and presence", &["--presence"])] {
            let row = format!("cold logins with {CONTACTS} contacts, {what}");
            let args = [&["--users", &accounts], extra].concat();
            measure_cold(table, &row, &mut ours, &ejabberd, |service| {
                let results = setup.load("roster", service, true, &args);
                assert_eq!(results["contacts"], ACCOUNTS * CONTACTS, "{}", service.name());
                results
            });
        }
    }
}

/// Runs the part `database-whole-login`: the login of `phones`, with roster, PEP, a room and catching up.
/// In each run, all accounts are offline at first, and each device reads its whole archive.
pub fn whole_login(setup: &Setup, table: &mut Table) {
    let sessions = size("JABIRU_SESSIONS", SESSIONS);
    let database = Database::start(setup);
    let mut ours = database.ours(setup, NODES, "");
    let ejabberd = database.ejabberd_with(setup, NODES, &format!("{EJABBERD_MODULES}{PEP}"));
    ejabberd.add_accounts(setup, sessions / DEVICES);
    ejabberd.add_contacts(0, sessions / DEVICES, day::CONTACTS, 1);
    let dump = ejabberd.dump(setup).display().to_string();
    ours.service.nodes.list[0].jabiru(&["import", &dump, "--domain", DOMAIN], "");
    // publishes the lists of devices, and writes about half a page to each archive
    let filling = format!("--seconds={} --logins=0 --log-out", sessions.div_ceil(25));
    phones::load(setup, &ejabberd, sessions, &filling);
    table.check_delivery(ours.name(), &phones::load(setup, &ours, sessions, &filling));
    for _ in 0..setup.runs {
        measure_cold(table, "whole cold logins", &mut ours, &ejabberd, |service| {
            phones::load(setup, service, sessions, "--only-logins --log-out")
        });
    }
}

/// Measures the logins of `load` at both services, whose nodes have nothing in their caches.
/// PostgreSQL keeps its buffers.
fn measure_cold(
    table: &mut Table,
    row: &str,
    ours: &mut WithPostgres<Ours>,
    ejabberd: &WithPostgres<Ejabberd>,
    load: impl Fn(&dyn Service) -> Value,
) {
    let mut measure = |service: &dyn Service| {
        let (name, results) = (service.name(), load(service));
        table.add(&format!("{row}, a CPU second"), name, &results["logins_a_cpu_second"]);
        table.add_kernel_share(row, name, &results);
        table.add(&format!("{row}, percent in PostgreSQL"), name, &results["postgres_percent"]);
    };
    ours.service.nodes.list.iter_mut().for_each(Node::kill);
    ours.settle();
    ejabberd.settle();
    ejabberd.service.empty_caches();
    measure(ejabberd);
    ours.service.heal();
    measure(&*ours);
}
