//! The alerts and the dashboard in `config`, tested with Prometheus and the metrics of a node.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::support::raw::Raw;
use crate::support::{Nodes, deadline, free_port, wait_for};

fn config_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("config").join(name)
}

/// Runs promtool, which must succeed.
fn promtool(args: &[&str]) {
    deadline::succeed(Command::new("promtool").args(args), "");
}

/// All queries of the dashboard, with its variables substituted.
fn queries() -> Vec<String> {
    let text = fs::read_to_string(config_file("grafana-dashboard.json")).expect("readable");
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let query = |target: &Value| {
        let query = target["expr"].as_str().expect("a query");
        query.replace("$instance", ".*").replace("$__rate_interval", "1m")
    };
    targets.map(query).collect()
}

/// The names of metrics in a text.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|one: char| !one.is_ascii_alphanumeric() && one != '_');
    let ours = words.filter(|word| word.starts_with("jabiru_") || word.starts_with("process_"));
    ours.map(|word| word.trim_end_matches("_bucket").to_owned()).collect()
}

/// A Prometheus that scrapes the metrics of one node.
struct Prometheus(Child, u16);

impl Prometheus {
    fn start(folder: &Path, target: u16) -> Self {
        let (config, port) = (folder.join("prometheus.yml"), free_port());
        let rules = config_file("alerts.yml");
        let text = format!(
            "global: {{scrape_interval: 200ms, evaluation_interval: 200ms}}\n\
             rule_files: [{rules:?}]\n\
             scrape_configs: [{{job_name: jabiru, static_configs: [{{targets: [\"127.0.0.1:{target}\"]}}]}}]\n"
        );
        fs::write(&config, text).expect("writable");
        let child = Command::new("prometheus")
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("prometheus").display()))
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("this test needs Prometheus: apt install prometheus");
        Self(child, port)
    }

    /// The series that a query returns; `None`: there are none yet.
    fn query(&self, query: &str) -> Option<String> {
        let server = format!("http://127.0.0.1:{}", self.1);
        let mut promtool = Command::new("promtool");
        let output = deadline::output(promtool.args(["query", "instant", &server, query]), "");
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        (output.status.success() && !text.is_empty()).then_some(text)
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn alert_rules_pass_their_tests() {
    let rules = config_file("alerts.yml");
    promtool(&["check", "rules", rules.to_str().expect("text")]);
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/operator/alerts.test.yml");
    promtool(&["test", "rules", tests.to_str().expect("text")]);
}

#[test]
fn cpu_time_is_counted_for_the_task_that_works() {
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let seconds_of =
        |task: &str| node.metric(&format!("jabiru_task_cpu_seconds{{task=\"{task}\"}}"));
    // this task accepts each connection; the chance that none of so many is sampled is below 1e-20
    let is_counted = (0..3_000).any(|_| seconds_of("HTTP") > 0.0);
    assert!(is_counted, "{}", node.http("/metrics"));
}

#[test]
fn alerts_and_dashboard_use_existing_metrics() {
    let nodes = Nodes::start(3);
    let node = &nodes.list[0];
    let metrics = node.http("/metrics");
    let kinds = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let names: BTreeSet<&str> = kinds.filter_map(|line| line.split(' ').next()).collect();
    let mut used = metrics_in(&queries().join("\n"));
    let alerts = fs::read_to_string(config_file("alerts.yml")).expect("readable");
    used.extend(alerts.lines().filter(|line| line.contains("expr:")).flat_map(metrics_in));
    assert!(used.len() > 20, "{used:?}");
    let missing: Vec<_> = used.iter().filter(|name| !names.contains(name.as_str())).collect();
    assert!(missing.is_empty(), "{missing:?}: {metrics}");
    let sample = |start: &str| {
        let line = metrics.lines().find(|line| line.starts_with(start));
        let value = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        value.unwrap_or_else(|| panic!("no {start}: {metrics}"))
    };
    assert!(sample("jabiru_disk_free_bytes ") > 0.0);
    assert!(sample("process_resident_memory_bytes ") > 1e6);
    assert!(sample("jabiru_memory_available_bytes ") < sample("jabiru_memory_size_bytes "));
    assert!(sample("process_open_fds ") > 5.0);
    assert!(sample("process_max_fds ") > sample("process_open_fds "));
    assert!(sample("jabiru_certificate_seconds_left{") > 86_400.0);
    assert!((sample("jabiru_ready ") - 1.0).abs() < 0.1);

    // each query of the dashboard has a result when clients exchange messages
    nodes.account("romeo", "secret");
    let mut raw = Raw::direct(node);
    raw.bind("romeo", "secret", "here");
    raw.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
    raw.read_until("<enabled");
    raw.send(b"<message to='romeo@localhost/here'><body>1</body></message>");
    raw.read_until("</message>");
    raw.send(b"<a xmlns='urn:xmpp:sm:3' h='1'/>");
    let prometheus = Prometheus::start(nodes.folder.path(), node.ports.http);
    wait_for("Prometheus scrapes the node", || prometheus.query("jabiru_ready == 1").is_some());
    for query in queries() {
        wait_for(&query, || prometheus.query(&query).is_some());
    }
    // until its next check, the first node reports the seeds that were started after it; the disk,
    // the memory and the load of this machine are not the node's
    let machine =
        "JabiruDiskNearlyFull|JabiruMemoryNearlyUsedUp|JabiruDiskSlow|JabiruDeliveriesSlow";
    let alerts = format!("count by (alertname) (ALERTS{{alertname!~\"{machine}\"}})");
    let mut last = None;
    wait_for("no alert, not even a pending one", || {
        let pending = prometheus.query(&alerts);
        if pending.is_some() != last.is_some() {
            println!("alerts: {pending:?}");
            last.clone_from(&pending);
        }
        pending.is_none()
    });
}
