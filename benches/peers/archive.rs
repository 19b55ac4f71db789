//! Measures chat with message archives, and how long it takes to read a page of an archive.

use crate::server::Service;
use crate::table::Table;
use crate::{CHATTING, Setup};

/// Nodes of Jabiru's cluster. ejabberd is measured on one node only: with SQLite, each node of a
/// cluster would have archives of its own.
const NODES: usize = 3;

/// Number of messages in each archive that is read.
const LENGTHS: [usize; 3] = [10_000, 1_000, 100];

/// Number of messages on a page.
const PAGE: usize = 50;

/// Runs the part `archive`.
pub fn archive(_: &Setup, table: &mut Table) {
    let setup = Setup { has_archives: true, ..Setup::new() };
    let services = setup.single();
    pages(&setup, &services, table);
    chat(&setup, &services, "one node", table);
    drop(services);
    chat(&setup, &[setup.ours(NODES)], "three nodes", table);
}

/// Measures how long it takes to read the last page of an archive. The owners of the archives, and
/// the accounts that have written to them, are those with the lowest numbers.
fn pages(setup: &Setup, services: &[Box<dyn Service>], table: &mut Table) {
    let max = PAGE.to_string();
    for run in 0..setup.runs {
        for (at, length) in LENGTHS.into_iter().enumerate() {
            let first = (2 * at).to_string();
            let people = ["--first", &first, "--users", "2"];
            for service in services {
                let (name, service) = (service.name(), service.as_ref());
                // the first run fills the archive
                let mut messages = "0".to_owned();
                if run == 0 {
                    setup.load("register", service, false, &people);
                    messages = length.to_string();
                }
                let words = ["--messages", &messages, "--max", &max, "--seconds", "1"];
                let said = setup.load("page", service, false, &[&people[..], &words].concat());
                assert_eq!(said["messages_a_page"], PAGE, "{name} has fewer messages");
                let row = format!("the last {PAGE} of {length} archived messages");
                table.add(&format!("{row}, p50 ms"), name, &said["p50_milliseconds"]);
                table.add(&format!("{row}, p99 ms"), name, &said["p99_milliseconds"]);
            }
        }
    }
}

/// Measures chat at the highest rate that the servers reach, and then the delay of messages at half
/// of that rate. Each measurement has new accounts with empty archives, so earlier ones do not slow
/// it down.
fn chat(setup: &Setup, services: &[Box<dyn Service>], place: &str, table: &mut Table) {
    assert!(2 * LENGTHS.len() <= CHATTING, "the first accounts have other archives");
    let row = |what: &str| format!("chat with archives on {place}, {what}");
    for run in 0..setup.runs {
        for service in services {
            let (name, service) = (service.name(), service.as_ref());
            let words = ["--warm", "1", "--seconds", "3"];
            let said = setup.load_by(2 * run + 1, "chat", service, &words);
            table.add(&row("messages a CPU second"), name, &said["messages_a_cpu_second"]);
            table.add(&row("messages a second"), name, &said["messages_a_second"]);
            table.must_be_none(name, &said);
            let rate = said["messages_a_second"].as_f64().expect("a figure") / 2.0;
            let rate = format!("{rate:.0}");
            let words = [&words[..], &["--rate", &rate]].concat();
            let said = setup.load_by(2 * run + 2, "rate", service, &words);
            table.add(&row("p99 ms at half of that"), name, &said["p99_milliseconds"]);
            table.must_be_none(name, &said);
        }
    }
}
