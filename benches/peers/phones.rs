//! The headline: three default nodes with TLS under the load of current clients
//! (`examples/jabiru-load/phones`), beside ejabberd with PostgreSQL.
//!
//! `JABIRU_SESSIONS` is the number of devices, and `JABIRU_SECONDS` the duration. Fewer devices act more often,
//! so that the traffic stays the same.

use crate::Setup;
use crate::day::{CONTACTS, DEVICES, services_with_contacts};
use crate::support::crowds::size;
use crate::table::Table;

const SESSIONS: usize = 2_000;

/// The load is that of so many devices. ejabberd and PostgreSQL then take about one core.
const SIMULATED_SESSIONS: usize = 20_000;

/// Each node fills a journal of its archives in this time, and rewrites it.
const SECONDS: usize = 480;

const PEP: &str = "  mod_disco: {}\n  mod_caps: {}\n  mod_pubsub: { plugins: [flat, pep] }\n";

/// Runs the part `phones`.
pub fn phones(setup: &Setup, table: &mut Table) {
    let sessions = size("JABIRU_SESSIONS", SESSIONS);
    let seconds = size("JABIRU_SECONDS", SECONDS);
    let options = [
        ("--users", sessions),
        ("--resources", DEVICES),
        ("--contacts", CONTACTS),
        ("--seconds", seconds),
        ("--speed", SIMULATED_SESSIONS.div_ceil(sessions)),
        ("--at-once", 8),
    ];
    let args = options.map(|(name, value)| format!("{name}={value}"));
    let args = args.each_ref().map(String::as_str);
    for _ in 0..setup.runs {
        // each service ends with its turn, so that its logouts do not disturb the next one
        for service in services_with_contacts(setup, 1, sessions / DEVICES, PEP) {
            let results = setup.load("phones", &*service, true, &args);
            table.check_delivery(service.name(), &results);
            let cpu_seconds = results["cpu_seconds"].as_f64().expect("a figure");
            let share = 100.0 * cpu_seconds / seconds as f64;
            table.add("phones, percent of a core", service.name(), &share.into());
            for (row, key) in [
                ("memory, mean MiB", "mebibytes"),
                ("memory, highest MiB", "mebibytes_max"),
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
        }
    }
}
