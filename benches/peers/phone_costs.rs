//! Measures what phones cost that sleep, acknowledge late or resume, beside plain chat. With
//! `JABIRU_BEFORE`, the two builds take turns.
//!
//! "Others' acknowledgements" are those of pairs whose phones always answer at once. A message to a
//! sleeping phone is archived and copied with its session like any other, and is also written to the
//! mailbox, which has its own sync. `cargo test --test cluster phone_costs` checks the two counts that
//! are taken on six nodes.

use serde_json::Value;

use crate::Setup;
use crate::default::NODES;
use crate::ours::{ARCHIVES, Ours};
use crate::server::Service;
use crate::support::phone_costs::{
    bystander_bytes_per_resumption, disks_for_sleeping_phone, disks_with,
};
use crate::support::resumption::ResumableClient;
use crate::table::Table;

/// The name of each load, and its subcommand and options for the load generator.
const LOADS: [(&str, &str, &[&str]); 4] = [
    ("plain chat, saturated", "chat", &[]),
    ("plain chat", "rate", &["--rate", "1500"]),
    ("acknowledgements after 1 s", "rate", &["--rate", "1500", "--ack-delay", "1000"]),
    ("sleeping phones", "sleep-chat", &["--rate", "1500"]),
];

/// Runs the part `phone-costs`.
pub fn phone_costs(setup: &Setup, table: &mut Table) {
    // one cluster at a time, and a new one for each load, so that no work is left from another
    let builds = |run: usize, count: usize| {
        [run, run + 1].into_iter().filter_map(move |turn| {
            if turn.is_multiple_of(2) {
                Some(Ours::start_with(setup.placements(count), ARCHIVES))
            } else {
                Ours::start_before(setup.placements(count), ARCHIVES)
            }
        })
    };
    for build in builds(0, 6) {
        build.nodes.account("romeo", "r0m30");
        build.nodes.account("juliet", "jul13t");
        let mut phone = ResumableClient::online(&build.nodes, 0, "phone");
        let bytes = bystander_bytes_per_resumption(&build.nodes, &mut phone);
        let row = "six nodes: bytes from the four others for a resumption at the same node";
        table.add(row, build.name(), &bytes.into());
        let disks = disks_for_sleeping_phone(&build.nodes, phone);
        table.add(
            "six nodes: disks with a message to a sleeping phone",
            build.name(),
            &disks.into(),
        );
    }
    for run in 0..setup.runs {
        for (load, subcommand, options) in LOADS {
            for build in builds(run, NODES) {
                let args = [&["--managed", "--warm", "2", "--seconds", "4"], options].concat();
                let results = setup.load_with_accounts(0, subcommand, &build, &args);
                table.check_delivery(build.name(), &results);
                let mut add = |what: &str, figure: &Value| {
                    table.add(&format!("{load}: {what}"), build.name(), figure);
                };
                for (what, key) in [
                    ("CPU µs for a message", "messages_a_cpu_second"),
                    ("the same with its delivery", "delivered_a_cpu_second"),
                ] {
                    if let Some(rate) = results[key].as_f64() {
                        add(what, &(1e6 / rate).into());
                    }
                }
                if subcommand == "rate" {
                    add("others' acknowledgements, p50 ms", &results["ack_p50_milliseconds"]);
                    add("others' acknowledgements, p99 ms", &results["ack_p99_milliseconds"]);
                    let disks = disks_with(&build.nodes, "<body>xxxxxxxx");
                    add("disks with offline messages", &disks.into());
                }
            }
        }
    }
    for quantile in ["p50", "p99"] {
        let row =
            |load: usize| format!("{}: others' acknowledgements, {quantile} ms", LOADS[load].0);
        let name = format!("others' acknowledgements beside late ones, to plain chat, {quantile}");
        table.add_ratios(&name, &row(2), &row(1));
    }
}
