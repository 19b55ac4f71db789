//! Failed logins, as operators and fail2ban read them in the log of a node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;

use crate::support::deadline::succeed;
use crate::support::raw::{HEADER, Raw};
use crate::support::{Node, Nodes, wait_for};

/// The addresses that fail2ban finds in a log with the filter in `config`, one for each matching
/// line.
fn matched_addresses(log: &Path) -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let filter = root.join("config/fail2ban/filter.d/jabiru.conf");
    let mut fail2ban = Command::new("fail2ban-regex");
    let found = succeed(fail2ban.args(["--out", "ip"]).arg(log).arg(filter), "");
    found.lines().map(str::to_owned).collect()
}

/// Tries to log in by PLAIN, and returns the answer.
fn log_in(node: &Node, name: &str, password: &str) -> String {
    let mut raw = Raw::direct(node);
    raw.send(HEADER.as_bytes());
    raw.read_until("</stream:features>");
    let plain = base64::engine::general_purpose::STANDARD.encode(format!("\0{name}\0{password}"));
    let sasl = "urn:ietf:params:xml:ns:xmpp-sasl";
    raw.send(format!("<auth xmlns='{sasl}' mechanism='PLAIN'>{plain}</auth>").as_bytes());
    raw.read_until("/>")
}

fn lines(node: &Node) -> Vec<String> {
    let log = node.log();
    log.lines().filter(|line| line.contains("login failed")).map(str::to_owned).collect()
}

/// The log as the journal gives it to fail2ban, and as syslog writes it.
fn write_syslog(node: &Node) -> PathBuf {
    let file = node.folder.join("syslog");
    let line = |line: &str| format!("Dec 23 16:46:58 host jabiru[77]: {line}\n");
    fs::write(&file, node.log().lines().map(line).collect::<String>()).expect("writable");
    file
}

#[track_caller]
fn check(extra: &str) {
    let nodes = Nodes::start_with(1, extra);
    let node = &nodes.list[0];
    nodes.account("romeo", "secret");
    assert!(log_in(node, "romeo", "secret").contains("<success"));
    assert!(log_in(node, "romeo", "wrong").contains("<not-authorized/>"));
    // only the log says that the account does not exist
    assert!(log_in(node, "nobody", "wrong").contains("<not-authorized/>"));
    let forged = "x\" reason=not-authorized\n2026-12-23T16:46:58.1Z  INFO jabiru::login: login \
                  failed: address=192.0.2.66 account=\"y";
    assert!(log_in(node, forged, "wrong").contains("<not-authorized/>"));
    nodes.account("tybalt", "secret");
    node.jabiru(&["ban", "tybalt@localhost"], "");
    assert!(log_in(node, "tybalt", "secret").contains("<account-disabled/>"));
    wait_for("all failures are logged", || lines(node).len() >= 4);

    let lines = lines(node);
    let has = |line: &str, expected: &str| line.replace("\\\"", "\"").contains(expected);
    assert_eq!(lines.len(), 4, "{lines:#?}");
    for (line, expected) in lines.iter().zip([
        "address=127.0.0.1 account=\"romeo@localhost\" reason=not-authorized",
        "address=127.0.0.1 account=\"nobody@localhost\" reason=no-such-account",
        "address=127.0.0.1 account=\"x",
        "address=127.0.0.1 account=\"tybalt@localhost\" reason=account-disabled",
    ]) {
        assert!(has(line, expected), "{expected}: {line}");
    }
    // a banned account's correct password does not match the filter
    assert_eq!(matched_addresses(&node.folder.join("log")), ["127.0.0.1"; 3]);
    assert_eq!(matched_addresses(&write_syslog(node)), ["127.0.0.1"; 3]);

    let metrics = node.http("/metrics");
    for line in [
        "jabiru_c2s_logins_total 1",
        "jabiru_c2s_logins_failed_total{reason=\"not-authorized\"} 1",
        "jabiru_c2s_logins_failed_total{reason=\"no-such-account\"} 2",
        "jabiru_c2s_logins_failed_total{reason=\"account-disabled\"} 1",
        "jabiru_c2s_authentication_failed_total 4",
    ] {
        assert!(metrics.lines().any(|one| one == line), "{line}: {metrics}");
    }
}

#[test]
fn fail2ban_reads_text_logs() {
    check("");
}

#[test]
fn fail2ban_reads_json_logs() {
    check("[log]\nformat = 'json'\n");
}

#[test]
fn fail2ban_reads_trace_logs() {
    check("[log]\nlevel = 'info,jabiru::door=trace'\n");
}
