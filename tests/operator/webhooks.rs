//! Webhooks: what a receiver gets, also if it or a node fails.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use jabiru::cluster::members::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru::cluster::support::hash::stable_hash;
use jabiru_host::fs;
use jabiru_host::net::blocking::{TcpListener, TcpStream};
use jabiru_simulator::{disk, simulated};
use serde_json::{Value, json};

use crate::chat_api::{online, text};
use crate::domains::add_account;
use crate::http_api::{ALL_SCOPES, check, nodes, token};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::wire::attribute;
use crate::support::{Node, Nodes, TempDir, deadline, tempdir, wait_for, wait_within};

const SECRET: &str = "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

const ALL_EVENTS: &str = r#"events = ["message.sent", "message.offline", "room.message",
    "account.created", "account.removed", "session.started", "session.ended", "report.made"]"#;

/// Longer than the longest pause between two tries.
const RETRY_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Receiver {
    /// The headers and the body of each request that was answered with 204.
    taken: Mutex<Vec<(BTreeMap<String, String>, String)>>,
    is_away: AtomicBool,
    /// Requests with this text get no answer while it is set.
    held: Mutex<Option<&'static str>>,
    released: Condvar,
    /// What the next requests get instead of 204.
    faults: Mutex<VecDeque<&'static str>>,
}

impl Receiver {
    /// Starts nodes with a webhook that has these further keys.
    fn start(count: usize, keys: &str) -> (Arc<Self>, Nodes, Vec<u16>, TempDir) {
        let (this, section, folder) = Self::listen(keys);
        let (nodes, ports) =
            nodes(count, &format!("requests_per_second_max = 0\n[archive]\n{section}"));
        (this, nodes, ports, folder)
    }

    /// Also returns the section of its webhook, with these further keys.
    pub(super) fn listen(keys: &str) -> (Arc<Self>, String, TempDir) {
        let (this, listener) =
            (Arc::<Self>::default(), TcpListener::bind("127.0.0.1:0").expect("a port"));
        let (address, receiver) = (listener.local_addr().expect("an address"), Arc::clone(&this));
        thread::spawn(move || {
            for tcp in listener.incoming().flatten() {
                let receiver = Arc::clone(&receiver);
                thread::spawn(move || receiver.serve(tcp));
            }
        });
        let folder = tempdir();
        let file = folder.path().join("secret");
        fs::write(&file, format!("whsec_{}\n{SECRET}\n", "A".repeat(32))).expect("writable");
        let section = format!(
            "[[webhooks]]\nurl = \"http://{address}/in\"\nsecret_file = {file:?}\n{keys}\n"
        );
        (this, section, folder)
    }

    /// While it is away, it closes each connection without an answer.
    pub(super) fn set_away(&self, is_away: bool) {
        self.is_away.store(is_away, Ordering::SeqCst);
    }

    fn serve(&self, mut tcp: TcpStream) -> Option<()> {
        let mut reader = BufReader::new(tcp.try_clone().ok()?);
        loop {
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let header =
                |line: String| line.split_once(": ").map(|(a, b)| (a.to_owned(), b.to_owned()));
            let headers: BTreeMap<_, _> =
                lines.take_while(|line| !line.is_empty()).filter_map(header).collect();
            let mut body = vec![0; headers.get("content-length")?.parse().ok()?];
            reader.read_exact(&mut body).ok()?;
            let is_held = |held: &mut Option<&str>| {
                held.is_some_and(|text| String::from_utf8_lossy(&body).contains(text))
            };
            drop(self.released.wait_while(self.held.lock().ok()?, is_held).ok()?);
            let fault = self.faults.lock().ok()?.pop_front();
            let answer = match fault {
                _ if self.is_away.load(Ordering::SeqCst) => return None,
                Some("hang") => continue,
                Some("endless") => {
                    tcp.write_all(b"HTTP/1.1 200 OK\r\n\r\n").ok()?;
                    return (0..1_000).try_for_each(|_| tcp.write_all(&[b'x'; 1 << 16]).ok());
                }
                Some(status) => format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n"),
                None => {
                    self.taken.lock().ok()?.push((headers, String::from_utf8(body).ok()?));
                    "HTTP/1.1 204 No Content\r\n\r\n".into()
                }
            };
            tcp.write_all(answer.as_bytes()).ok()?;
        }
    }

    /// The events with this `account` or `room` in the order of their arrival, each id once.
    pub(super) fn events_of(&self, owner: &str) -> Vec<Value> {
        let (taken, mut ids) = (self.taken.lock().expect("no panic"), BTreeSet::new());
        let first = taken.iter().filter(|(headers, _)| ids.insert(headers["webhook-id"].clone()));
        let events = first.map(|(_, body)| serde_json::from_str::<Value>(body).expect("JSON"));
        events
            .filter(|event| event["data"]["account"] == owner || event["data"]["room"] == owner)
            .collect()
    }

    /// Whether any request has had this text, also one that repeats an event.
    pub(super) fn has_taken(&self, text: &str) -> bool {
        self.taken.lock().expect("no panic").iter().any(|(_, body)| body.contains(text))
    }

    fn kinds_of(&self, owner: &str) -> Vec<String> {
        self.events_of(owner)
            .iter()
            .filter_map(|event| Some(event["type"].as_str()?.into()))
            .collect()
    }
}

#[test]
fn every_event_arrives_in_order_and_the_library_accepts_its_signature() {
    let (receiver, nodes, ports, _secret) = Receiver::start(3, ALL_EVENTS);
    let all = &token(&nodes, "all", ALL_SCOPES);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let room = "hall@conference.localhost";
    check(ports[0], "POST /rooms", all, Some(&json!({ "room": room }).to_string()), 201);
    let mut romeo = online(&nodes.list[1], "romeo");
    romeo.send(b"<message to='juliet@localhost' type='chat'><composing xmlns='http://jabber.org/protocol/chatstates'/></message>");
    romeo.send(
        "<message to='juliet@localhost' type='chat' id='m'><body>\"é\" &lt;</body></message>"
            .as_bytes(),
    );
    romeo.send(
        format!("<presence to='{room}/R'><x xmlns='http://jabber.org/protocol/muc'/></presence>")
            .as_bytes(),
    );
    romeo.read_until("<subject");
    romeo.send(
        format!("<message to='{room}' type='groupchat'><body>to all</body></message>").as_bytes(),
    );
    romeo.read_until("to all");
    wait_for("the message is an event", || receiver.kinds_of("romeo@localhost").len() == 3);
    romeo.send(
        b"<iq type='set' id='reported'><block xmlns='urn:xmpp:blocking'><item jid='pest@localhost'>\
          <report xmlns='urn:xmpp:reporting:1' reason='urn:xmpp:reporting:spam'/></item></block></iq>",
    );
    romeo.read_until("reported");
    romeo.send(b"</stream:stream>");
    romeo.read_until_closed();
    check(ports[2], "DELETE /accounts/romeo@localhost", all, None, 204);

    let expected =
        "account.created session.started message.sent report.made session.ended account.removed";
    wait_for("all events", || {
        let count = |owner| receiver.kinds_of(owner).len();
        count("romeo@localhost") >= 6 && count("juliet@localhost") >= 2 && count(room) >= 1
    });
    assert_eq!(receiver.kinds_of("romeo@localhost").join(" "), expected);
    assert_eq!(receiver.kinds_of("juliet@localhost"), ["account.created", "message.offline"]);
    let offline = &receiver.events_of("juliet@localhost")[1]["data"];
    assert!(
        offline["body"] == "\"é\" <" && offline["id"] == "m" && offline["archive_id"].is_string(),
        "{offline}"
    );
    let said = &receiver.events_of(room)[0]["data"];
    assert!(
        said["from"] == "romeo@localhost/here"
            && said["nick"] == "R"
            && said["archive_id"].is_string(),
        "{said}"
    );

    let script = "import json, sys, standardwebhooks\n\
        for headers, body in json.load(sys.stdin): print(standardwebhooks.Webhook(sys.argv[1]).verify(body, headers)['type'])";
    let mut python = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join(".venv/bin/python"));
    let requests = json!(*receiver.taken.lock().unwrap()).to_string();
    let verified = deadline::succeed(python.args(["-c", script, SECRET]), &requests);
    assert_eq!(verified.lines().collect::<BTreeSet<_>>().len(), 8, "{verified}");
}

#[test]
fn no_event_is_lost_while_the_receiver_is_away_and_a_node_is_killed() {
    simulated!();
    let (receiver, mut nodes, mut ports, _secret) =
        Receiver::start(3, r#"events = ["message.sent"]"#);
    let all = &token(&nodes, "all", ALL_SCOPES);
    let users = ["a", "b", "c", "d", "e", "f"];
    users.iter().for_each(|user| nodes.account(user, "secret"));
    receiver.is_away.store(true, Ordering::SeqCst);
    let mut sent = BTreeMap::<String, Vec<String>>::new();
    let mut send = |port: u16, user: &str, padding: usize| {
        let from = format!("{user}@localhost");
        let bodies = sent.entry(from.clone()).or_default();
        let body = format!("{}{}", bodies.len(), " ".repeat(padding));
        check(port, "POST /messages", all, Some(&text(&from, "f@localhost", &body)), 201);
        bodies.push(body);
    };
    // more than is kept in memory, and then so many small rows that they are joined
    (0..20).for_each(|_| send(ports[0], "a", 30_000));
    (0..40).for_each(|number| send(ports[number % 3], "a", 0));
    (0..18).for_each(|number| send(ports[number % 3], users[number % 6], 0));
    let events_at = |node: &Node| node.metric("jabiru_webhook_outbox_events");
    wait_for("the events are stored", || nodes.list.iter().map(events_at).sum::<f64>() >= 78.0);
    // the home node of the first account's events is killed
    let home = nodes.list.iter().position(|node| events_at(node) >= 60.0).expect("a home node");
    nodes.list.swap(0, home);
    ports.swap(0, home);
    nodes.list[0].kill();
    (0..12).for_each(|number| send(ports[1 + number % 2], users[number % 6], 0));
    let waiting = || nodes.list[1..].iter().map(events_at).sum::<f64>();
    wait_for("the outbox has all events", || waiting() >= 90.0);

    receiver.is_away.store(false, Ordering::SeqCst);
    wait_within(RETRY_TIME, "the outbox is empty", || waiting() < 1.0);
    for (account, bodies) in &sent {
        let events = receiver.events_of(account);
        let got: Vec<_> =
            events.iter().filter_map(|event| event["data"]["body"].as_str()).collect();
        assert!(
            got == *bodies,
            "{account}: {:?}",
            got.iter().map(|body| body.trim()).collect::<Vec<_>>()
        );
    }
}

const START: &str = "session.started";
const END: &str = "session.ended";

#[test]
fn a_session_ends_once_whichever_nodes_are_killed() {
    simulated!();
    let (receiver, mut nodes, _, _secret) =
        Receiver::start(3, &format!("events = {:?}", [START, END]));
    ["romeo", "juliet", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let has = |user: &str, kinds: &[&str]| receiver.kinds_of(&format!("{user}@localhost")) == kinds;
    let (_romeo, mut juliet) = (online(&nodes.list[0], "romeo"), online(&nodes.list[0], "juliet"));
    juliet.send(b"<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    let enabled = juliet.read_until("<enabled");
    let id = attribute(enabled.split_once("<enabled").unwrap().1, "id").expect("an id");
    // the answer to this request comes when the backup node has the session
    juliet.send(b"<presence/><r xmlns='urn:xmpp:sm:3'/>");
    juliet.read_until("h='1'");
    nodes.wait_until_all_agree();
    nodes.list[0].kill();
    wait_for("the end is reported", || has("romeo", &[START, END]));

    // an adopted session goes on, until a later one replaces it
    let mut juliet = Raw::direct(&nodes.list[1]);
    juliet.authenticate("juliet", "secret");
    juliet.send(format!("<resume xmlns='urn:xmpp:sm:3' previd='{id}' h='0'/>").as_bytes());
    juliet.read_until("<resumed");
    let _later = (online(&nodes.list[2], "juliet"), online(&nodes.list[1], "nurse"));
    wait_for("the next session is reported", || has("juliet", &[START, END, START]));
    assert_eq!(receiver.events_of("juliet@localhost")[1]["data"]["is_replaced"], true);

    nodes.list[1..].iter().for_each(|node| node.signal("-STOP"));
    nodes.list[1..].iter_mut().for_each(Node::kill);
    nodes.list.iter_mut().for_each(Node::spawn);
    wait_for("the ends are reported after the restart", || {
        has("juliet", &[START, END, START, END]) && has("nurse", &[START, END])
    });
    assert!(has("romeo", &[START, END]));
}

#[test]
fn a_session_whose_node_was_taken_for_lost_starts_again() {
    simulated!();
    let (receiver, nodes, _, _secret) = Receiver::start(2, &format!("events = {:?}", [START, END]));
    nodes.account("romeo", "secret");
    let has = |kinds: &[&str]| receiver.kinds_of("romeo@localhost") == kinds;
    let mut romeo = online(&nodes.list[0], "romeo");
    nodes.list[0].signal("-STOP");
    wait_for("the end is reported", || has(&[START, END]));
    nodes.list[0].signal("-CONT");
    wait_for("the session is reported again", || has(&[START, END, START]));
    romeo.send(b"</stream:stream>");
    wait_for("its true end is reported", || has(&[START, END, START, END]));
}

#[test]
fn a_new_account_is_reported_although_its_home_node_is_killed() {
    simulated!();
    let (receiver, mut nodes, _, _secret) = Receiver::start(3, r#"events = ["account.created"]"#);
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let is_at_first = |jid: &String| home_node(jid.as_bytes(), names.iter()) == names.first();
    let account = (0..999).map(|number| format!("u{number}@localhost")).find(is_at_first);
    let account = account.expect("an account with this home node");
    // the other disks confirm the account, but the event waits for the disk of the home node
    disk::set_sync_time(&nodes.list[0].folder, Duration::from_secs(2));
    let mut process = nodes.list[0].take_process();
    let (home, other) = (&nodes.list[0], &nodes.list[1]);
    thread::scope(|scope| {
        scope.spawn(|| home.run(&["user", "add", &account], "secret"));
        wait_for("the account exists", || other.accounts().contains(&account));
        process.kill();
    });
    wait_for("the account is reported", || receiver.kinds_of(&account) == ["account.created"]);
}

#[test]
fn an_import_reports_each_new_account_once() {
    simulated!();
    let (receiver, nodes, ports, folder) = Receiver::start(1, ALL_EVENTS);
    let file = folder.path().join("users.xml");
    let users = "<server-data xmlns='urn:xmpp:pie:0'><host jid='localhost'>\
                 <user name='romeo' password='secret'/></host></server-data>";
    fs::write(&file, users).unwrap();
    (0..2).for_each(|_| drop(nodes.list[0].jabiru(&["import", file.to_str().unwrap()], "")));
    check(
        ports[0],
        "DELETE /accounts/romeo@localhost",
        &token(&nodes, "all", ALL_SCOPES),
        None,
        204,
    );
    let kinds = || receiver.kinds_of("romeo@localhost");
    wait_for("the removal is reported", || kinds().contains(&"account.removed".into()));
    assert_eq!(kinds(), ["account.created", "account.removed"]);
    assert_eq!(receiver.taken.lock().unwrap().len(), 2);
}

#[test]
fn a_bad_receiver_gets_later_tries_and_a_full_outbox_drops_and_counts() {
    simulated!();
    let keys = "events = [\"message.sent\"]\ntimeout = \"1s\"\noutbox_bytes_max = \"64KiB\"";
    let (receiver, nodes, ports, _secret) = Receiver::start(1, keys);
    let (all, node) = (&token(&nodes, "all", ALL_SCOPES), &nodes.list[0]);
    nodes.account("romeo", "secret");
    receiver.faults.lock().unwrap().extend(["307 Moved\r\nlocation: /else", "hang", "endless"]);
    let send = |body: &str| {
        check(
            ports[0],
            "POST /messages",
            all,
            Some(&text("localhost", "romeo@localhost", body)),
            201,
        )
    };
    send("first");
    wait_within(RETRY_TIME, "the event is taken", || receiver.events_of("localhost").len() == 1);
    assert!(node.metric("jabiru_webhook_requests_total{reason=\"failed\"}") >= 3.0);

    receiver.is_away.store(true, Ordering::SeqCst);
    (0..3).for_each(|_| drop(send(&"x".repeat(3_000))));
    let dropped = node.metric("jabiru_webhook_events_dropped_total{reason=\"outbox full\"}");
    assert!((dropped - 2.0).abs() < 0.1, "{dropped}");
    wait_for("the outbox is full", || node.metric("jabiru_webhook_outbox_fill_percent") > 99.0);
    assert!(!node.log().contains("AAECAwQF"), "no secret is logged");
}

#[test]
fn a_webhook_gets_only_the_events_of_its_domains() {
    simulated!();
    let keys = format!("{ALL_EVENTS}\ndomains = [\"Other.localhost\"]");
    let (receiver, nodes, ports, _secret) = Receiver::start(1, &keys);
    let all = &token(&nodes, "all", ALL_SCOPES);
    let post = |path: &str, body: String| {
        check(ports[0], &format!("POST {path}"), all, Some(&body), 201);
    };
    let (nurse, hall) = ("nurse@other.localhost", "hall@conference.other.localhost");
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    post("/accounts", json!({ "account": nurse, "password": "secret" }).to_string());
    let mut romeo = online(&nodes.list[0], "romeo");
    for to in ["juliet@localhost", nurse] {
        post("/messages", text("romeo@localhost", to, "hello"));
    }
    for room in ["hall@conference.localhost", hall] {
        post("/rooms", json!({ "room": room }).to_string());
        let entry = format!(
            "<presence to='{room}/R'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
        );
        let words =
            format!("<message to='{room}' type='groupchat'><body>in {room}</body></message>");
        romeo.send((entry + &words).as_bytes());
        romeo.read_until(&format!("in {room}"));
    }
    wait_for("its events", || {
        receiver.kinds_of(nurse).len() == 3 && receiver.kinds_of(hall).len() == 1
    });
    assert_eq!(receiver.kinds_of(nurse), ["account.created", "message.sent", "message.offline"]);
    assert_eq!(receiver.taken.lock().unwrap().len(), 4);
}

#[test]
fn an_account_with_many_events_neither_holds_up_nor_pushes_out_those_of_another() {
    simulated!();
    let keys = "events = [\"message.sent\"]\ntimeout = \"2m\"\noutbox_bytes_max = \"24MiB\"";
    let (receiver, nodes, ports, _secret) = Receiver::start(1, keys);
    let (all, node) = (&token(&nodes, "all", ALL_SCOPES), &nodes.list[0]);
    let part = |user: &str| stable_hash(format!("{user}@localhost").as_bytes()) % 16;
    let quiet = (0..999).map(|number| format!("u{number}")).find(|it| part(it) == part("busy"));
    let quiet = quiet.expect("an account in the same part");
    ["busy", &quiet].iter().for_each(|user| nodes.account(user, "secret"));
    let (busy, quiet) = ("busy@localhost", &format!("{quiet}@localhost"));
    let send = |from: &str, body: &str| {
        check(ports[0], "POST /messages", all, Some(&text(from, quiet, body)), 201);
    };
    *receiver.held.lock().unwrap() = Some(busy);
    // the small rows are joined, and the large ones fill the part
    let body =
        |n: usize| format!("{n}{}", " ".repeat(if (1..41).contains(&n) { 0 } else { 30_000 }));
    (0..70).for_each(|number| send(busy, &body(number)));
    let dropped =
        node.metric("jabiru_webhook_events_dropped_total{reason=\"outbox full\"}") as usize;
    assert!((1..10).contains(&dropped), "{dropped}");
    send(quiet, "hello");
    wait_for("the other account's event", || receiver.events_of(quiet).len() == 1);

    *receiver.held.lock().unwrap() = None;
    receiver.released.notify_all();
    wait_for("all events", || receiver.taken.lock().unwrap().len() == 71 - dropped);
    let bodies = receiver.events_of(busy).into_iter().map(|event| event["data"]["body"].clone());
    assert!(bodies.eq((0..70 - dropped).map(body)));
    wait_for("the outbox is empty", || node.metric("jabiru_webhook_outbox_events") < 1.0);
}

#[test]
fn a_receiver_that_is_gone_or_asks_for_a_pause_gets_no_request_and_is_an_alarm() {
    simulated!();
    let (receiver, nodes, ports, _secret) = Receiver::start(1, r#"events = ["message.sent"]"#);
    let (all, node) = (&token(&nodes, "all", ALL_SCOPES), &nodes.list[0]);
    nodes.account("romeo", "secret");
    let send = |from: &str| {
        check(ports[0], "POST /messages", all, Some(&text(from, "romeo@localhost", "hi")), 201);
    };
    let has_alarm = |text| node.status().expect("a status")["alarms"].to_string().contains(text);
    let pause = "429 Too Many Requests\r\ndate: Sun, 06 Nov 1994 08:00:00 GMT\r\n\
                 retry-after: Sun, 06 Nov 1994 08:30:00 GMT";
    for (answer, failed) in [("410 Gone", 1.0), (pause, 2.0)] {
        receiver.taken.lock().unwrap().clear();
        receiver.faults.lock().unwrap().push_back(answer);
        send("localhost");
        let failures = || node.metric("jabiru_webhook_requests_total{reason=\"failed\"}");
        wait_for("the answer has arrived", || failures() >= failed);
        send("romeo@localhost");
        wait_for("the alarm", || has_alarm(&answer[..7]));
        wait_for("the events wait", || node.metric("jabiru_webhook_outbox_age_seconds") >= 2.0);
        crate::check(&["status", "--socket", &node.socket()], 1, "cannot deliver to the webhook");
        assert_eq!(receiver.taken.lock().unwrap().len(), 0);
        node.jabiru(&["reload"], "");
        wait_for("both events", || receiver.taken.lock().unwrap().len() == 2);
        assert!(!has_alarm("webhook"));
        node.jabiru(&["status"], "");
    }
}

#[test]
fn rows_on_their_way_are_no_fault_in_the_status() {
    simulated!();
    let (_receiver, nodes, ports, _secret) = Receiver::start(3, r#"events = ["message.sent"]"#);
    let all = &token(&nodes, "all", ALL_SCOPES);
    nodes.account("romeo", "secret");
    nodes.wait_until_all_agree();
    let mut romeo = online(&nodes.list[1], "romeo");
    thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for port in ports.iter().cycle().take(60) {
                let status = check(*port, "GET /cluster", all, None, 200);
                assert_eq!(status["verdict"], "3 nodes, all agree");
            }
        });
        while !operator.is_finished() {
            romeo.send(b"<message to='romeo@localhost/here' type='chat'><body>hi</body></message>");
            romeo.read_until("</message>");
        }
    });
}

/// The texts of the messages of an archive or of events, each with its `archive_id`.
fn archive_ids<'a>(messages: impl Iterator<Item = &'a Value>) -> BTreeMap<String, Value> {
    let pair = |one: &Value| Some((one["body"].as_str()?.to_owned(), one["archive_id"].clone()));
    messages.filter_map(pair).collect()
}

#[test]
fn a_sent_message_has_its_id_in_the_archive_also_if_a_node_is_killed() {
    simulated!(0..4);
    let keys = "events = ['message.sent', 'message.offline']\n\
        [component.domains.'gw.localhost']\nsecret = 's3cret'";
    let (receiver, mut nodes, ports, _secret) = Receiver::start(3, keys);
    let all = &token(&nodes, "all", ALL_SCOPES);
    let users = ["a", "b", "c", "d", "e", "f"];
    users.iter().chain(&["away"]).for_each(|user| nodes.account(user, "secret"));
    let mut clients = users.map(|user| online(&nodes.list[1], user));
    let mut gateway = Component::online(&nodes.list[2], "gw.localhost", "s3cret");
    let mut send_all = |round: &str| {
        for (client, user) in clients.iter_mut().zip(users) {
            let to_self = format!("{user}@localhost");
            for (to, name, hint) in [
                ("away@localhost", "client", ""),
                (to_self.as_str(), "note", ""),
                ("away@localhost", "unstored", "<no-permanent-store xmlns='urn:xmpp:hints'/>"),
            ] {
                let body = format!("<body>{name} {round} \"archive_id\":null</body>{hint}");
                client.send(format!("<message to='{to}' type='chat'>{body}</message>").as_bytes());
            }
            gateway.send(&format!(
                "<message from='x@gw.localhost' to='{to_self}' type='chat'>\
                 <body>gateway {round}</body></message>"
            ));
        }
    };
    send_all("before");
    for user in users {
        let message = text(&format!("{user}@localhost"), "away@localhost", "api");
        check(ports[2], "POST /messages", all, Some(&message), 201);
    }
    // the node has these messages, and neither stores nor answers them
    disk::hang(nodes.list[0].folder.join("data"), true);
    send_all("during");
    clients[5].read_until("gateway during");
    nodes.list[0].kill();

    for user in users {
        let account = format!("{user}@localhost");
        let sent = || {
            let events = receiver.events_of(&account);
            let sent = events.iter().filter(|event| event["type"] == "message.sent");
            archive_ids(sent.map(|event| &event["data"]))
        };
        wait_within(RETRY_TIME, "all events", || sent().len() == 9);
        let page = check(ports[1], &format!("GET /accounts/{account}/messages"), all, None, 200);
        let archived = archive_ids(page["messages"].as_array().unwrap().iter());
        let (unstored, stored): (BTreeMap<_, _>, _) =
            sent().into_iter().partition(|(body, _)| body.starts_with("unstored"));
        assert_eq!(stored, archived, "{account}");
        assert!(unstored.values().all(Value::is_null), "{unstored:?}");
    }
}

#[test]
fn each_domain_gets_the_id_in_the_archive_of_its_own_account() {
    simulated!();
    let keys = "events = ['message.sent']\ndomains = ['other.localhost']";
    let (receiver, nodes, ports, _secret) = Receiver::start(1, keys);
    let all = &token(&nodes, "all", ALL_SCOPES);
    let (ann, bob) = ("ann@localhost", "bob@other.localhost");
    [ann, bob].iter().for_each(|account| add_account(&nodes.list[0], account));
    let answer = check(ports[0], "POST /messages", all, Some(&text(ann, bob, "hello")), 201);
    wait_for("the event", || receiver.events_of(bob).len() == 1);
    assert!(answer["archive"] == bob && answer["archive_id"].is_string(), "{answer}");
    assert_eq!(receiver.events_of(bob)[0]["data"]["archive_id"], answer["archive_id"]);
}
