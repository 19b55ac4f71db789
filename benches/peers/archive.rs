//! Measures chat with message archives, and how long it takes to read a page of an archive.

use crate::server::Service;
use crate::table::Table;
use crate::{CHAT_USERS, Setup};

/// Nodes of Jabiru's cluster. ejabberd is measured on one node only: with SQLite, each node of a
/// cluster would have archives of its own.
const NODES: usize = 3;

/// Number of messages in each archive that is read.
const ARCHIVE_SIZES: [usize; 3] = [10_000, 1_000, 100];

/// Number of messages on a page.
const PAGE_MESSAGES: usize = 50;

/// Runs the part `archive`.
pub fn archive(_: &Setup, table: &mut Table) {
    let setup = Setup { has_archives: true, ..Setup::new() };
    let services = setup.start_single_nodes();
    pages(&setup, &services, table);
    chat(&setup, &services, "one node", table);
    drop(services);
    chat(&setup, &[setup.ours(NODES)], "three nodes", table);
}

/// Measures how long it takes to read the last page of an archive. The owners of the archives, and
/// the accounts that have written to them, are those with the lowest numbers.
fn pages(setup: &Setup, services: &[Box<dyn Service>], table: &mut Table) {
    let max = PAGE_MESSAGES.to_string();
    for run in 0..setup.runs {
        for (at, length) in ARCHIVE_SIZES.into_iter().enumerate() {
            let first = (2 * at).to_string();
            let account_args = ["--first", &first, "--users", "2"];
            for service in services {
                let (name, service) = (service.name(), service.as_ref());
                // the first run fills the archive
                let mut messages = "0".to_owned();
                if run == 0 {
                    setup.load("register", service, false, &account_args);
                    messages = length.to_string();
                }
                let args = ["--messages", &messages, "--max", &max, "--seconds", "1"];
                let results =
                    setup.load("page", service, false, &[&account_args[..], &args].concat());
                assert_eq!(results["messages_a_page"], PAGE_MESSAGES, "{name} has fewer messages");
                let row = format!("the last {PAGE_MESSAGES} of {length} archived messages");
                table.add(&format!("{row}, p50 ms"), name, &results["p50_milliseconds"]);
                table.add(&format!("{row}, p99 ms"), name, &results["p99_milliseconds"]);
            }
        }
    }
}

/// Measures chat at the highest rate that the servers reach, and then the delay of messages at half
/// of that rate. Each measurement has new accounts with empty archives, so earlier ones do not slow
/// it down.
fn chat(setup: &Setup, services: &[Box<dyn Service>], topology: &str, table: &mut Table) {
    assert!(
        2 * ARCHIVE_SIZES.len() <= CHAT_USERS,
        "the accounts of `pages` must all be in the first group"
    );
    let row = |what: &str| format!("chat with archives on {topology}, {what}");
    for run in 0..setup.runs {
        for service in services {
            let (name, service) = (service.name(), service.as_ref());
            let args = ["--warm", "1", "--seconds", "3"];
            let results = setup.load_with_accounts(2 * run + 1, "chat", service, &args);
            table.add(&row("messages a CPU second"), name, &results["messages_a_cpu_second"]);
            table.add(&row("messages a second"), name, &results["messages_a_second"]);
            table.check_delivery(name, &results);
            let rate = results["messages_a_second"].as_f64().expect("a figure") / 2.0;
            let rate = format!("{rate:.0}");
            let args = [&args[..], &["--rate", &rate]].concat();
            let results = setup.load_with_accounts(2 * run + 2, "rate", service, &args);
            table.add(&row("p99 ms at half of that"), name, &results["p99_milliseconds"]);
            table.check_delivery(name, &results);
        }
    }
}
