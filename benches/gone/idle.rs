//! Measures the CPU time of nodes without clients, compared with ejabberd and Prosody.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use jabiru_simulator::cpu_time;

use crate::Cluster;
use crate::ours::ARCHIVES;
use crate::prosody::Prosody;
use crate::server::Service;
use crate::support;
use crate::table::{Table, runs};

/// Sizes of the clusters. Prosody has single nodes only.
const CLUSTER_SIZES: [usize; 3] = [1, 3, 9];

/// Pause before the first measurement, in which the nodes finish their start.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// Duration of a measurement. All clusters are measured at the same time, because idle ones hardly
/// disturb each other.
const MEASURE_TIME: Duration = Duration::from_secs(20);

/// Prints which share of a core an idle node takes.
pub(crate) fn idle(folder: &Path) {
    // declared first, so that the networks outlive the nodes
    let mut networks = Vec::new();
    let mut services: Vec<(usize, Box<dyn Service>)> = Vec::new();
    for count in CLUSTER_SIZES {
        let folder = folder.join(count.to_string());
        fs::create_dir(&folder).expect("writable");
        for Cluster { service, network } in
            [crate::start_jabiru_with(count, ARCHIVES), crate::start_ejabberd(count, &folder)]
        {
            services.push((count, service));
            networks.push(network);
        }
    }
    let [chain, key] = ["cert.pem", "key.pem"].map(|name| support::tls().join(name));
    services.push((1, Box::new(Prosody::start(Vec::new(), folder, &chain, &key, ""))));
    let cpu_time_of = |(_, service): &(usize, Box<dyn Service>)| -> Duration {
        service.pids().into_iter().map(cpu_time).sum()
    };
    let cpu_times = || services.iter().map(cpu_time_of).collect::<Vec<Duration>>();
    thread::sleep(SETTLE_TIME);
    let mut table = Table::default();
    let mut before = cpu_times();
    for _ in 0..runs() {
        thread::sleep(MEASURE_TIME);
        let after = cpu_times();
        for (at, (count, service)) in services.iter().enumerate() {
            let share = (after[at] - before[at]).as_secs_f64() / MEASURE_TIME.as_secs_f64();
            let row = format!("idle node in a cluster of {count}, % of a core");
            table.add(&row, service.name(), &(100.0 * share / *count as f64).into());
        }
        before = after;
    }
    println!("{table}");
}
