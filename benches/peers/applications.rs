//! Measures what applications use, with archives: messages through the HTTP API, and events for a
//! webhook. Also measures what webhooks and further domains cost a message that does not use them.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use crate::ejabberd::{self, Ejabberd};
use crate::ours::{ARCHIVES, Ours};
use crate::server::{DOMAIN, Service, write};
use crate::support::{Nodes, free_port};
use crate::table::Table;
use crate::{CHAT_USERS, Setup};

/// Number of connections to an API.
const CONNECTIONS: &str = "200";

/// Messages per second for which events are measured.
const EVENT_RATES: [&str; 3] = ["1000", "5000", "10000"];

/// Number of accounts whose messages are events. Half of them send.
const EVENT_USERS: &str = "1000";

/// Number of further domains.
const DOMAINS: usize = 1_000;

/// Longer than the allocator keeps the memory that the start of a node has needed.
const IDLE_TIME: Duration = Duration::from_secs(15);

const SHORT_RUN: [&str; 4] = ["--warm", "1", "--seconds", "4"];

/// Runs the part `api`. Each connection posts its next message when it has the answer. Jabiru answers
/// when both archives have the message on the disk. ejabberd answers before a message is stored, and
/// archives it for the recipient alone. Debian's Prosody has no such API.
pub fn api(setup: &Setup, table: &mut Table) {
    let (port, their_port) = (free_port(), free_port());
    let (api, their_api) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{their_port}"));
    let config = format!(
        "{ARCHIVES}[api]\nenabled = true\nlisten = ['{api}']\nrequests_per_second_max = 0\n"
    );
    let ours = Ours::start_with(setup.placements(1), &config);
    let add_token = ["api", "token", "add", "load", "--scope", "messages:send"];
    let token = ours.nodes.list[0].jabiru(&add_token, "");
    let theirs = ejabberd_with_api(setup, their_port);
    let own_args = ["--api", &api, "--token", token.trim()];
    let variants: [(&str, &dyn Service, &[&str]); 3] = [
        ("", &ours, &own_args),
        ("", &theirs, &["--api", &their_api, "--path", "/api/send_stanza"]),
        (" with idempotency keys", &ours, &[&own_args[..], &["--keys"]].concat()),
    ];
    for run in 0..setup.runs {
        for (at, (how, service, args)) in variants.iter().enumerate() {
            // new accounts have empty archives
            let first = ((run * variants.len() + at) * CHAT_USERS).to_string();
            let accounts = ["--first", &first, "--users", CONNECTIONS];
            setup.load("register", *service, false, &accounts);
            let args = [&accounts[..], &SHORT_RUN, args].concat();
            let results = setup.load("post", *service, false, &args);
            for (what, figure) in [
                ("messages a second", "messages_a_second"),
                ("messages a CPU second", "messages_a_cpu_second"),
                ("p99 ms", "p99_milliseconds"),
            ] {
                table.add(&format!("API{how}, {what}"), service.name(), &results[figure]);
            }
            table.check_delivery(service.name(), &results);
        }
    }
}

fn ejabberd_with_api(setup: &Setup, port: u16) -> Ejabberd {
    let folder = tempfile::tempdir_in(setup.folder.path()).expect("a folder").keep();
    // only the options of an included file are merged with others of the same name
    let file = folder.join("api.yml");
    let config = format!(
        "listen:\n  - {{ port: {port}, ip: 127.0.0.1, module: ejabberd_http, backlog: 1024, \
         request_handlers: {{ /api: mod_http_api }} }}\n\
         api_permissions:\n  load: {{ who: {{ ip: 127.0.0.1/32 }}, what: send_stanza }}\n"
    );
    write(&file, &config);
    let extra =
        format!("  mod_admin_extra: {{}}\n{}include_config_file: {file:?}\n", ejabberd::ARCHIVES);
    let certificates = setup.write_certificate_file();
    let ejabberd = Ejabberd::start_with(setup.placements(1), &folder, &certificates, &extra);
    ejabberd.speed_up_archives();
    ejabberd
}

/// A node with a webhook for one kind of event, and the address of its receiver.
fn with_webhook(setup: &Setup, event: &str) -> (Ours, String) {
    let (file, address) =
        (setup.folder.path().join("secret"), format!("127.0.0.1:{}", free_port()));
    write(&file, &format!("whsec_{}", "A".repeat(32)));
    let config = format!(
        "{ARCHIVES}[[webhooks]]\nurl = 'http://{address}/'\nsecret_file = {file:?}\nevents = ['{event}']\n"
    );
    (Ours::start_with(setup.placements(1), &config), address)
}

/// Runs the part `webhooks`. The CPU time includes that of the chat messages, and the delay of an
/// event is counted from the time at which the client was due to send its message.
pub fn webhooks(setup: &Setup, table: &mut Table) {
    let (ours, address) = with_webhook(setup, "message.sent");
    let accounts = ["--users", EVENT_USERS];
    setup.load("register", &ours, false, &accounts);
    let measure = |args: &[&str]| {
        setup.load("events", &ours, false, &[&accounts[..], &["--listen", &address], args].concat())
    };
    for _ in 0..setup.runs {
        for rate in EVENT_RATES {
            let results = measure(&[&SHORT_RUN[..], &["--rate", rate]].concat());
            for (what, figure) in [
                ("events a second", "messages_a_second"),
                ("events a CPU second", "messages_a_cpu_second"),
                ("p99 ms of an event", "p99_milliseconds"),
            ] {
                let row = format!("webhook at {rate} messages a second, {what}");
                table.add(&row, ours.name(), &results[figure]);
            }
            table.check_delivery(ours.name(), &results);
        }
        let results = measure(&["--backlog", "--rate", "10000", "--warm", "6", "--seconds", "1"]);
        let row = "webhook with 60,000 waiting events, events a second";
        table.add(row, ours.name(), &results["messages_a_second"]);
        table.check_delivery(ours.name(), &results);
    }
}

/// A node with further domains, each with settings of its own.
fn with_domains(setup: &Setup) -> Ours {
    let mut ours = Ours::start_with(setup.placements(1), ARCHIVES);
    let node = &mut ours.nodes.list[0];
    let names = Vec::from_iter((0..DOMAINS).map(|number| format!("d{number}.{DOMAIN}")));
    let section = |name| {
        format!(
            "[domain.'{name}']\nregister.welcome = 'Hello from {name}'\nmuc.occupants_max = 50\n\
             upload.file_bytes_max = '1MiB'\narchive.enabled = true\nabuse.links = false\n\
             xep.contacts.abuse = ['mailto:abuse@{name}']\nadmin.admins = ['chief@{name}']\n"
        )
    };
    node.stop();
    node.configure(
        "\"other.localhost\"]",
        &format!("\"other.localhost\", '{}']", names.join("', '")),
    );
    node.configure("[admin]\n", &(String::from_iter(names.iter().map(section)) + "[admin]\n"));
    ours.heal();
    ours
}

/// The memory of a node in megabytes, without the files that it has mapped.
fn megabytes(nodes: &Nodes) -> f64 {
    let status = fs::read_to_string(format!("/proc/{}/status", nodes.list[0].id()));
    let status = status.expect("the node runs");
    let size = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    size.and_then(|size| size.trim().parse::<f64>().ok()).expect("a size") * 1_024.0 / 1e6
}

/// Runs the part `unused`: the default node, one with a webhook for other events than messages, and
/// one with [`DOMAINS`] further domains.
pub fn unused(setup: &Setup, table: &mut Table) {
    for _ in 0..setup.runs {
        let variants = [
            ("Jabiru", Ours::start_with(setup.placements(1), ARCHIVES)),
            ("with a webhook for reports", with_webhook(setup, "report.made").0),
            ("with 1,000 domains", with_domains(setup)),
        ];
        sleep(IDLE_TIME);
        for (name, ours) in &variants {
            table.add("an idle node, MB", name, &megabytes(&ours.nodes).into());
        }
        for (name, ours) in &variants {
            let results = setup.load_with_accounts(0, "chat", ours, &SHORT_RUN);
            let row = "chat with archives, messages a CPU second";
            table.add(row, name, &results["messages_a_cpu_second"]);
            table.check_delivery(name, &results);
        }
    }
}
