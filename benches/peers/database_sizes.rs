//! Measures what must not grow with the data in PostgreSQL and S3: the start and the memory of a
//! node, the time of a page of an archive, and the memory that a file takes.

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::Setup;
use crate::ours::Ours;
use crate::server::{DOMAIN, START_TIME_MAX, Service};
use crate::support::files::{get, put};
use crate::support::raw::Raw;
use crate::support::s3::S3Server;
use crate::support::{Node, postgres};
use crate::table::Table;
use crate::with_postgres::{Database, WithPostgres};

const NODES: usize = 3;

/// The numbers of accounts that are compared.
const ACCOUNTS: [usize; 2] = [1_000, 1_000_000];

/// Number of archives, and of messages in each. Together they take 4 GB.
const ARCHIVES: usize = 1_000;
const ARCHIVE_MESSAGES: usize = 10_000;

const FILE_BYTES: usize = 100 << 20;

/// For how long nodes must have sent no scan before their memory is measured.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// A size from `/proc/PID/status`, in MiB.
fn memory(node: &Node, field: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).expect("a process");
    let line = status.lines().find(|line| line.starts_with(field)).expect("the field");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<f64>().ok()).expect("KiB") / 1024.0
}

/// Runs SQL that may take many minutes.
fn fill(service: &WithPostgres<Ours>, sql: &str) {
    let mut psql = Command::new(postgres::program("psql"));
    psql.args(["-Xq", "-v", "ON_ERROR_STOP=1", &service.url, "-c", sql]).stdout(Stdio::null());
    assert!(psql.status().expect("psql starts").success(), "{sql}");
}

/// Runs the part `database-accounts`: an empty node joins a service. All accounts are copies of one,
/// under other names.
pub fn accounts(setup: &Setup, table: &mut Table) {
    let database = Database::start(setup);
    for count in ACCOUNTS {
        let mut ours = database.ours(setup, NODES, "");
        ours.service.nodes.account("first", "secret");
        let copies = format!(
            "generate_series(2, {count}) n, concat('user', n, '@{DOMAIN}') jid, \
             substring(sha256(jid::bytea) FOR 16) id"
        );
        fill(
            &ours,
            &format!(
                "INSERT INTO jabiru.owners SELECT id, 1, 1 FROM {copies} ORDER BY id; \
                 INSERT INTO jabiru.items \
                 SELECT id, '\\x01'::bytea || jid::bytea, tail_hash, tail, value, is_small, \
                     expires, jid, tbl, peer, details, labels, due, indexed \
                 FROM jabiru.items, {copies} WHERE tbl = 1 ORDER BY id; ANALYZE"
            ),
        );
        assert_eq!(ours.sql("SELECT count(*) FROM jabiru.accounts"), count.to_string());
        for _ in 0..setup.runs {
            let nodes = &mut ours.service.nodes.list;
            let node = nodes.last_mut().expect("a node");
            node.stop();
            fs::remove_dir_all(node.folder.join("data")).expect("a data directory");
            let begin = Instant::now();
            node.spawn();
            while !(node.is_listening() && node.http("/readyz").starts_with("HTTP/1.1 200")) {
                assert!(begin.elapsed() < START_TIME_MAX, "the node does not start");
                std::thread::sleep(Duration::from_millis(2));
            }
            let took = begin.elapsed().as_secs_f64() * 1_000.0;
            assert!(Raw::direct(node).can_log_in(&format!("user{count}"), "secret"));
            wait_until_scans_end(nodes);
            let row = |what: &str| format!("an empty node joins, {count} accounts, {what}");
            table.add(&row("ms until it is ready"), "Jabiru", &took.into());
            let peak = memory(nodes.last().expect("a node"), "VmHWM");
            table.add(&row("MiB at most"), "Jabiru", &peak.into());
        }
    }
}

/// Waits for the background work that follows a change of the members.
fn wait_until_scans_end(nodes: &[Node]) {
    let name = "jabiru_database_statements_total{reason=\"scan\"}";
    let mut before = None;
    loop {
        let scans = nodes.iter().map(|node| node.metric(name)).sum::<f64>();
        if before.replace(scans) == Some(scans) {
            return;
        }
        std::thread::sleep(QUIET_TIME);
    }
}

/// Runs the part `database-page`. All archives are copies of one, and their messages take turns in
/// the table, as those of people who chat at the same time do. The same page is read again and again.
pub fn page(setup: &Setup, table: &mut Table) {
    let mut ours = Database::start(setup).ours(setup, NODES, "");
    let read = |ours: &dyn Service, messages: usize| {
        let messages = messages.to_string();
        let args = ["--users", "2", "--body", "40", "--seconds", "3", "--messages", &messages];
        setup.load("page", ours, false, &args)
    };
    setup.load("register", &ours, false, &["--users", "2"]);
    read(&ours, ARCHIVE_MESSAGES);
    ours.service.nodes.list.iter_mut().for_each(Node::stop);
    // in the transaction that empties a table, and without its indexes, this takes a fraction
    fill(
        &ours,
        &format!(
            "SET maintenance_work_mem = '1GB'; \
             CREATE TEMPORARY TABLE one AS \
                 SELECT * FROM jabiru.records WHERE name = 'load0@{DOMAIN}' ORDER BY micros; \
             CREATE TEMPORARY TABLE names AS SELECT jid, substring(sha256(jid::bytea) FOR 16) id \
                 FROM generate_series(0, {ARCHIVES} - 1) n, concat('load', n, '@{DOMAIN}') jid; \
             TRUNCATE jabiru.records; \
             ALTER TABLE jabiru.records DROP CONSTRAINT records_pkey, SET UNLOGGED; \
             DROP INDEX jabiru.records_by_age; \
             INSERT INTO jabiru.records \
                 SELECT id, micros, dedup, value, jid, peer, body, stanza_at, stanza_bytes \
                 FROM one, LATERAL (SELECT * FROM names WHERE micros > 0 OFFSET 0) every; \
             ALTER TABLE jabiru.records ADD PRIMARY KEY (owner, micros, dedup); \
             CREATE INDEX records_by_age ON jabiru.records (micros); ANALYZE"
        ),
    );
    fill(&ours, "VACUUM jabiru.records");
    let count = ours.sql("SELECT count(*) FROM jabiru.records");
    assert_eq!(count, (ARCHIVES * ARCHIVE_MESSAGES).to_string());
    ours.heal();
    for _ in 0..setup.runs {
        let results = read(&ours, 0);
        assert_eq!(results["messages_a_page"], 50);
        for quantile in ["p50", "p99"] {
            let row = format!("the last 50 of an archive among {count} messages, {quantile} ms");
            table.add(&row, ours.name(), &results[format!("{quantile}_milliseconds")]);
        }
    }
}

/// Runs the part `database-file`: a file is uploaded to a new node, and downloaded from it.
pub fn file(setup: &Setup, table: &mut Table) {
    let Some(s3) = S3Server::start() else { return };
    let mut ours = Database::start(setup).ours(setup, NODES, &s3.section());
    ours.service.nodes.account("romeo", "secret");
    let content: Vec<u8> = (0..FILE_BYTES).map(|at| (at % 251) as u8).collect();
    for _ in 0..setup.runs {
        // memory that the node has freed would hide a part
        ours.kill_last();
        ours.heal();
        let node = ours.service.nodes.list.last().expect("a node");
        let mut client = Raw::direct(node);
        client.bind("romeo", "secret", "r");
        let request = format!(
            "<iq type='get' id='u' to='{DOMAIN}'><request xmlns='urn:xmpp:http:upload:0' \
             filename='a.mp4' size='{FILE_BYTES}'/></iq>"
        );
        client.send(request.as_bytes());
        let slot = client.read_until("</iq>");
        let url = slot.split("<get url='").nth(1).and_then(|rest| rest.split('\'').next());
        let url = url.unwrap_or_else(|| panic!("{slot}"));
        let before = memory(node, "VmRSS");
        assert_eq!(put(node, url, &content), 201);
        assert!(get(node, url).body == content, "the file has changed");
        let growth = memory(node, "VmHWM") - before;
        table.add("a file of 100 MiB up and down, MiB more at most", ours.name(), &growth.into());
    }
}
