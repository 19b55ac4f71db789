//! Measures what the backups of sessions give and cost: the return of a killed node's clients, the
//! CPU time of mirroring, and the memory of sessions that sleep. Jabiru keeps archives, as it does by
//! default. `JABIRU_SESSIONS` changes the number of sessions of the first and the last part.

use serde_json::Value;

use crate::ejabberd::Ejabberd;
use crate::ours::{ARCHIVES, Ours};
use crate::server::Service;
use crate::support::crowds::size;
use crate::table::Table;
use crate::{CHAT_USERS, SOURCES, Setup, register_accounts};

/// Number of sessions of each account in the part `failover`. All but one are on the node that is
/// killed.
const DEVICES: usize = 4;

/// Number of clients that log in at a time, as in the part `login`.
const AT_ONCE: &str = "16";

/// Each client of the part `mirroring` writes far more than a person may.
const NO_FLOOD_LIMITS: &str = "[muc.flood]\nmessages_per_minute_max = 0\n";

/// The column of streams that have stream management, but cannot be resumed and so have no copy.
const UNMIRRORED: &str = "Jabiru without resumption";

/// Runs the part `failover`. Each account has four contacts, so 19 other sessions see the presence
/// of a session. One of three nodes is killed. The part measures the time until its clients are online
/// again, and counts the stanzas that the other sessions get meanwhile.
pub fn failover(setup: &Setup, table: &mut Table) {
    let moving = size("JABIRU_SESSIONS", 6_000);
    let all = moving / (DEVICES - 1) * DEVICES;
    let folder = setup.folder.path().join("failover");
    let mut services: [Box<dyn Service>; 2] = [
        Box::new(Ours::start_with(setup.placements(3), ARCHIVES)),
        Box::new(Ejabberd::start(setup.placements(3), &folder, &setup.write_certificate_file())),
    ];
    register_accounts(setup, &services, all, DEVICES);
    let (count, devices) = (all.to_string(), DEVICES.to_string());
    let crowd = ["--users", &count, "--resources", &devices, "--sources", SOURCES];
    for service in &services {
        let args = [&crowd[..], &["--contacts", "4"]].concat();
        setup.load("befriend", service.as_ref(), false, &args);
    }
    for _ in 0..setup.runs {
        for service in &mut services {
            assert!(service.heal(), "{}: its nodes do not agree", service.name());
            let last = service.pids().last().expect("a process").to_string();
            let mut args = [&crowd[..], &["--at-once", AT_ONCE, "--kill", &last]].concat();
            // it cannot resume these sessions, and leaves the first such requests unanswered
            args.extend((service.name() == "ejabberd").then_some("--without-resumption"));
            let results = setup.load("failover", service.as_ref(), true, &args);
            for (what, key) in [
                ("online again after, seconds", "seconds"),
                ("sessions that are resumed", "resumed"),
                ("stanzas for the clients of other nodes", "stanzas_for_others"),
                ("from the request to <resumed/>, p50 ms", "p50_milliseconds"),
                ("from the request to <resumed/>, p99 ms", "p99_milliseconds"),
                ("from the request to <resumed/>, longest ms", "longest_milliseconds"),
            ] {
                if let Some(figure) = results.get(key) {
                    let row = format!("{moving} clients of a killed node: {what}");
                    table.add(&row, service.name(), figure);
                }
            }
            service.kill_last();
        }
    }
}

/// Runs the part `mirroring`, on three nodes. It compares sessions that can be resumed, and so have a
/// copy, with sessions that cannot: the CPU time of chat, of presence, and of deliveries in a room.
pub fn mirroring(setup: &Setup, table: &mut Table) {
    let ours = Ours::start_with(setup.placements(3), &format!("{ARCHIVES}{NO_FLOOD_LIMITS}"));
    let count = CHAT_USERS.to_string();
    setup.load_with_accounts(0, "befriend", &ours, &["--contacts", "20"]);
    let mut groups = 1..;
    for _ in 0..setup.runs {
        for (name, option) in [(ours.name(), &[][..]), (UNMIRRORED, &["--without-resumption"])] {
            let mut add = |what: &str, rate: &Value| {
                let micros = 1e6 / rate.as_f64().expect("a figure");
                table.add(&format!("CPU microseconds for {what}"), name, &micros.into());
            };
            let args = [&["--users", &count, "--seconds", "5"], option].concat();
            let results = setup.load("broadcast", &ours, false, &args);
            add("presence that reaches one of 20 contacts", &results["received_a_cpu_second"]);
            let args = [&args[..], &["--rooms", "conference.localhost"]].concat();
            let results = setup.load("broadcast", &ours, false, &args);
            add("a message that reaches one of 50 occupants", &results["received_a_cpu_second"]);
            // new accounts, whose archives are empty
            let accounts = groups.next().expect("a number");
            let args = [&["--managed", "--seconds", "5", "--warm", "1"], option].concat();
            let results = setup.load_with_accounts(accounts, "chat", &ours, &args);
            add("a chat message", &results["messages_a_cpu_second"]);
            table.check_delivery(name, &results);
        }
    }
}

/// Runs the part `sleeping`. Of its two nodes, the first has all sessions, and the second all copies.
pub fn sleeping(setup: &Setup, table: &mut Table) {
    let sessions = size("JABIRU_SESSIONS", 5_000);
    let count = sessions.to_string();
    let args = ["--users", &count, "--at-once", AT_ONCE, "--sources", SOURCES];
    for _ in 0..setup.runs {
        let ours = Ours::start_with(setup.placements(2), ARCHIVES);
        setup.load("register", &ours, false, &args);
        let results = setup.load("sleep", &ours, false, &args);
        let copies = ours.nodes.list[1].metric("jabiru_session_manager_copies");
        assert_eq!(copies, sessions as f64, "not all sessions sleep");
        for (place, key) in
            [("its node", "bytes_each"), ("its backup node", "bytes_each_at_others")]
        {
            let row = format!("bytes of one of {sessions} sleeping sessions at {place}");
            table.add(&row, ours.name(), &results[key]);
        }
    }
}
