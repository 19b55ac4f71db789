//! Measures three default nodes with TLS under the load of current clients
//! (`examples/jabiru-load/phones`), beside ejabberd with PostgreSQL.
//!
//! `JABIRU_SESSIONS` is the number of devices, and `JABIRU_SECONDS` the duration of the load. The runs are
//! its periods. Fewer devices act more often, so that the traffic stays the same, unless `JABIRU_SPEED` says
//! how often. `JABIRU_SINGLE_NODE=1` adds one node with the same load, as the cost without hops and copies.
//!
//! The runs are not independent: archives and memory grow from one to the next. Delays and counts are of
//! the whole load. Memory is the proportional set size of all processes, without the page cache. The
//! logins that are measured alone at the end have little to catch up. ejabberd sends a login each
//! contact's list of devices twice, once for each of the contact's sessions.

use serde_json::Value;

use crate::Setup;
use crate::day::{CONTACTS, DEVICES, add_usage, for_each_service};
use crate::server::Service;
use crate::support::crowds::size;
use crate::table::Table;

const SESSIONS: usize = 2_000;

/// The load is that of so many devices. ejabberd and PostgreSQL then take about one core.
const SIMULATED_SESSIONS: usize = 20_000;

/// Each node fills a journal of its archives in this time, and rewrites it.
const SECONDS: usize = 480;

pub const PEP: &str = "  mod_disco: {}\n  mod_caps: {}\n  mod_pubsub: { plugins: [flat, pep] }\n";

/// Runs the part `phones`.
pub fn phones(setup: &Setup, table: &mut Table) {
    let sessions = size("JABIRU_SESSIONS", SESSIONS);
    let seconds = size("JABIRU_SECONDS", SECONDS);
    let options = format!("--seconds={seconds} --rounds={}", setup.runs);
    for_each_service(setup, 1, sessions / DEVICES, PEP, |service| {
        let results = load(setup, service, sessions, &options);
        table.check_delivery(service.name(), &results);
        add_usage(table, "phones", service.name(), &results);
        for (row, key) in [
            ("delivery, p50 ms", "p50_milliseconds"),
            ("delivery, p99 ms", "p99_milliseconds"),
            ("texts in chats", "chat_messages"),
            ("resumptions", "resumptions"),
            ("stanzas to devices", "received"),
            ("device lists for a login", "device_lists_for_a_login"),
            ("a logout and a whole login, CPU ms", "login_cpu_milliseconds"),
        ] {
            table.add(&format!("phones, {row}"), service.name(), &results[key]);
        }
    });
}

/// Runs the load generator with so many devices, and further `options`.
pub fn load(setup: &Setup, service: &dyn Service, sessions: usize, options: &str) -> Value {
    let speed = size("JABIRU_SPEED", SIMULATED_SESSIONS.div_ceil(sessions));
    let args = format!(
        "--users={sessions} --resources={DEVICES} --contacts={CONTACTS} --speed={speed} --at-once=8 {options}"
    );
    setup.load("phones", service, true, &Vec::from_iter(args.split(' ')))
}
