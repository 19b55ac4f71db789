//! What released versions have stored opens whole: their data folders, and their backups. The
//! samples are in `tests/released`. `JABIRU_PROGRAM` names another build that opens them.

use std::path::{Path, PathBuf};
use std::process::Command;

use jabiru::sasl::hash::HashFunction;

use crate::mailboxes::is_logged;
use crate::support::files::get;
use crate::support::postgres::Postgres;
use crate::support::raw::{HEADER, Raw};
use crate::support::wire::element_end;
use crate::support::{Node, Nodes, wait_for};

const DOMAIN: &str = "sut.lab";

const HALL: &str = "keephall@conference.sut.lab";

/// The samples must not expire.
const CONFIG: &str = "[archive]\nkeep = \"3650d\"\n[upload]\nkeep = \"3650d\"";

/// A released commit, with the last byte of its first node's address and the port of its nodes.
type Release = (&'static str, u8, u16);

const FIRST: Release = ("4ab93df", 191, 39_300);
const SECOND: Release = ("f6f866b", 196, 24_300);
const THIRD: Release = ("249282e", 196, 24_300);
const FOURTH: Release = ("65537ac", 196, 24_300);

/// Held while nodes use the addresses of a sample, which tests share. Each test may be a
/// process of its own.
fn lock_shared_addresses() -> std::fs::File {
    let file = std::fs::File::open(samples(SECOND).join("backup")).expect("readable");
    file.lock().expect("a lock");
    file
}

const ACCOUNTS: &[&str] = &["keep-a", "keep-b", "keep-c", "pest"];

fn samples((commit, ..): Release) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(commit)
}

fn prepare(count: usize, config: &str) -> Nodes {
    let mut nodes = Nodes::prepare(count, config);
    for node in &mut nodes.list {
        node.configure("other.localhost", DOMAIN);
        if let Ok(program) = std::env::var("JABIRU_PROGRAM") {
            node.placement.program = program;
        }
    }
    nodes
}

/// Starts three nodes on the sample's data, with the names and addresses that they had.
fn open_data(release: Release) -> Nodes {
    open_data_with(release, |_| {})
}

fn open_data_with(release: Release, adjust: fn(&mut Node)) -> Nodes {
    let (archive, (_, first_host, port)) = (samples(release).join("data.tar.zst"), release);
    let mut nodes = prepare(3, CONFIG);
    let sample = nodes.folder.path().join("sample");
    std::fs::create_dir(&sample).expect("writable");
    let tar = sample.join("data.tar");
    let unpacked = zstd::decode_all(std::fs::File::open(archive).expect("readable"));
    std::fs::write(&tar, unpacked.expect("compressed by zstd")).expect("writable");
    let status = Command::new("tar")
        .args(["--no-same-owner", "-xf"])
        .arg(&tar)
        .arg("-C")
        .arg(&sample)
        .status();
    assert!(status.expect("tar runs").success());
    std::fs::rename(sample.join("cookie"), nodes.folder.path().join("cookie")).expect("a cookie");
    let mesh_ports: Vec<u16> = nodes.list.iter().map(|node| node.ports.mesh).collect();
    for (node, number) in nodes.list.iter_mut().zip(1..) {
        let name = format!("n{number}");
        std::fs::rename(sample.join(&name).join("data"), node.folder.join("data")).expect("data");
        node.configure(&format!("name = \"{}\"", node.name), &format!("name = \"{name}\""));
        node.name = name;
        adjust(node);
        for (mesh, host) in mesh_ports.iter().zip(first_host..) {
            node.configure(&format!("\"127.0.0.1:{mesh}\""), &format!("\"127.0.0.{host}:{port}\""));
        }
    }
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_serving);
    nodes.wait_until_all_agree();
    nodes
}

fn restore_backup(release: Release) -> Nodes {
    let backup = samples(release).join("backup");
    let mut nodes = prepare(1, CONFIG);
    nodes.list[0].start();
    nodes.list[0].jabiru(&["restore", "--all", backup.to_str().expect("text")], "");
    nodes
}

fn log_in(node: &Node, user: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.scram_at(DOMAIN, user, "pw", "test");
    raw
}

/// Sends a request, and returns all that has arrived until its answer is complete.
fn ask(raw: &mut Raw, attributes: &str, request: &str) -> String {
    raw.send(format!("<iq {attributes} id='asked'>{request}</iq>").as_bytes());
    let mut received = raw.read_until("id='asked'");
    let at = received.find("id='asked'").and_then(|at| received[..at].rfind("<iq")).expect("an IQ");
    while element_end(&received.as_bytes()[at..]).is_none() {
        assert!(raw.read_more(&mut received), "{received}");
    }
    received
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "not all of {parts:?} in {text}");
}

/// Checks what the samples of all releases have.
fn check_common_data(node: &Node, users: &[&str]) {
    let accounts = Vec::from_iter(users.iter().map(|user| format!("{user}@{DOMAIN}")));
    assert_eq!(node.accounts(), accounts);
    let mut anna = log_in(node, "keep-a");
    let items = |node| {
        format!("<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='{node}'/></pubsub>")
    };
    let requests: [(&str, &[&str]); 6] = [
        (
            "<query xmlns='jabber:iq:roster'/>",
            &["Bea &amp; Co", "<group>Büro", "subscription='to'"],
        ),
        ("<vCard xmlns='vcard-temp'/>", &["<FN>Anna"]),
        ("<query xmlns='jabber:iq:private'><notes xmlns='urn:lab:notes'/></query>", &["remember"]),
        ("<blocklist xmlns='urn:xmpp:blocking'/>", &["<item jid='"]),
        (&items("urn:xmpp:bookmarks:1"), &["name='Hall'"]),
        (&items("eu.siacs.conversations.axolotl.devicelist"), &["<device id='7'/>"]),
    ];
    for (request, parts) in requests {
        assert_has(&ask(&mut anna, "type='get'", request), parts);
    }
    let archive = "<query xmlns='urn:xmpp:mam:2'/>";
    assert_has(&ask(&mut anna, "type='set'", archive), &["archived line"]);
    let members =
        "<query xmlns='http://jabber.org/protocol/muc#admin'><item affiliation='member'/></query>";
    assert_has(&ask(&mut anna, &format!("type='get' to='{HALL}'"), members), &["jid='keep-"]);
    assert_has(&ask(&mut anna, &format!("type='set' to='{HALL}'"), archive), &["said in the hall"]);
    let mut carl = log_in(node, "keep-c");
    carl.send(b"<presence/>");
    carl.read_until("kept for c");
}

/// Checks what the backup and the data of the second release have besides.
fn check_further_data(node: &Node) {
    let lists: [(&[&str], &str); 5] = [
        (&["group", "list"], "Keepers"),
        (&["invite", "list"], "keep-invited"),
        (&["block"], "spam.example"),
        (&["ban", "--json"], "kept ban"),
        (&["api", "token", "list"], "keep-api"),
    ];
    for (command, part) in lists {
        assert_has(&node.jabiru(command, ""), &[part]);
    }
    let own = "<x xmlns='jabber:x:data' type='submit'>\
        <field var='FORM_TYPE'><value>urn:xmpp:mam:2</value></field>\
        <field var='with'><value>keep-b@sut.lab</value></field></x>";
    let (mut bea, mut notes, mut after) = (log_in(node, "keep-b"), 0, String::new());
    loop {
        let page =
            format!("<set xmlns='http://jabber.org/protocol/rsm'><max>50</max>{after}</set>");
        let answer = ask(
            &mut bea,
            "type='set'",
            &format!("<query xmlns='urn:xmpp:mam:2'>{own}{page}</query>"),
        );
        notes += answer.matches("<forwarded").count();
        let last = answer.split("<last>").nth(1).and_then(|rest| rest.split('<').next());
        let Some(last) = last else { break };
        after = format!("<after>{last}</after>");
    }
    assert_eq!(notes, 300);
}

fn check_third_release(node: &Node) {
    check_common_data(node, &["keep-a", "keep-b", "keep-c", "keep-d", "pest"]);
    check_pubsub_and_crowd(node);
}

fn check_fourth_release(node: &Node) {
    let users = ["keep-a", "keep-b", "keep-c", "keep-d", "keep-e", "keep-f", "keep-g", "pest"];
    check_common_data(node, &users);
    check_pubsub_and_crowd(node);
    let subscribers =
        node.jabiru(&["ctl", "get_subscribers", "keepgroup", "conference.sut.lab"], "");
    assert_has(&subscribers, &["keep-e@", "keep-f@", "keep-g@"]);
    assert_has(&node.jabiru(&["device", "list", "keep-e@sut.lab"], ""), &["tablet"]);
    let conversation = |folder: &str, with: &str| {
        let list =
            node.jabiru(&["conversation", "list", "keep-e@sut.lab", "--box", folder, "--json"], "");
        let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
        let mut all = list.as_array().into_iter().flatten();
        all.find(|one| one["with"] == with).unwrap_or_else(|| panic!("{list}")).clone()
    };
    assert_eq!(conversation("archive", "keep-f@sut.lab")["unread"], 0);
    let muted = conversation("inbox", "keep-g@sut.lab");
    assert_eq!(muted["unread"], 2);
    assert!(muted["muted"] == true && muted["muted_until"].is_null(), "{muted}");
    let archive = ask(&mut log_in(node, "keep-e"), "type='set'", "<query xmlns='urn:xmpp:mam:2'/>");
    assert!(archive.contains("<forwarded") && !archive.contains("regretted"), "{archive}");
}

fn check_pubsub_and_crowd(node: &Node) {
    let pubsub = |command| -> serde_json::Value {
        let words = ["pubsub", command, "pubsub.sut.lab", "keepnews", "--json"];
        serde_json::from_str(&node.jabiru(&words, "")).expect("JSON")
    };
    let news = pubsub("show");
    assert_eq!(news["options"]["title"], "Kept");
    assert_eq!(news["affiliations"]["keep-a@sut.lab"], "owner");
    assert_eq!(news["affiliations"]["pest@sut.lab"], "outcast");
    assert_eq!(news["subscriptions"]["keep-b@sut.lab"], "subscribed");
    assert_has(&pubsub("items").to_string(), &[r#""id":"1""#]);

    let mut anna = log_in(node, "keep-a");
    let crowd = "type='get' to='keepcrowd@conference.sut.lab'";
    let members =
        "<query xmlns='http://jabber.org/protocol/muc#admin'><item affiliation='member'/></query>";
    assert_eq!(ask(&mut anna, crowd, members).matches("affiliation='member'").count(), 100);
    let form = ask(&mut anna, crowd, "<query xmlns='http://jabber.org/protocol/muc#owner'/>");
    let slow_mode = form.split("<field").find(|field| field.contains("slow_mode"));
    assert_has(slow_mode.expect("a field"), &["<value>17<"]);

    let mut dora = log_in(node, "keep-d");
    dora.send(b"<presence/>");
    let waiting = dora.read_until("<body>waiting-29");
    let numbers = waiting.split("<body>waiting-").skip(1).map(|rest| rest[..2].parse().ok());
    assert!(numbers.eq((0..30).map(Some::<u8>)), "{waiting}");
}

#[test]
fn data_of_the_first_release_opens() {
    let _addresses = lock_shared_addresses();
    let nodes = open_data(FIRST);
    check_common_data(&nodes.list[1], ACCOUNTS);
}

#[test]
fn data_of_the_second_release_opens() {
    let _addresses = lock_shared_addresses();
    let nodes = open_data(SECOND);
    check_common_data(&nodes.list[1], ACCOUNTS);
    check_further_data(&nodes.list[1]);
    check_file_and_token(&nodes);
}

#[test]
fn data_of_the_third_release_opens() {
    let _addresses = lock_shared_addresses();
    let nodes = open_data(THIRD);
    check_third_release(&nodes.list[1]);
    check_further_data(&nodes.list[1]);
    check_file_and_token(&nodes);
}

#[test]
fn data_of_the_fourth_release_opens() {
    let _addresses = lock_shared_addresses();
    let nodes = open_data(FOURTH);
    check_fourth_release(&nodes.list[1]);
    check_further_data(&nodes.list[1]);
    check_file_and_token(&nodes);
}

#[test]
fn waiting_messages_of_all_releases_move_into_mailboxes() {
    let _addresses = lock_shared_addresses();
    for release in [FIRST, SECOND, THIRD] {
        let nodes =
            open_data_with(release, |node| node.placement.set("JABIRU_FAULT", "erase:soon:9"));
        wait_for("the message has moved", || {
            nodes.list.iter().all(|node| is_logged(node, "kept for c"))
        });
        let mut carl = log_in(&nodes.list[1], "keep-c");
        carl.send(b"<presence/>");
        carl.read_until("kept for c");
        wait_for("it is erased", || !nodes.list.iter().any(|node| is_logged(node, "kept for c")));
    }
}

/// Checks what the data has and the backup lacks.
fn check_file_and_token(nodes: &Nodes) {
    let node = &nodes.list[1];
    let kept = std::fs::read(nodes.folder.path().join("sample/kept.json")).expect("readable");
    let kept: serde_json::Value = serde_json::from_slice(&kept).expect("JSON");
    let text = |name: &str| kept[name].as_str().expect("text");
    let file = get(node, &format!("https://localhost{}", text("file")));
    assert_eq!(file.body, Vec::from_iter(0..=255).repeat(8));

    use base64::Engine as _;
    let proof = HashFunction::Sha256.hmac(text("fast").as_bytes(), b"Initiator");
    let proof =
        base64::engine::general_purpose::STANDARD.encode([b"keep-b\0", &proof[..]].concat());
    let mut phone = Raw::direct(node);
    phone.send(HEADER.replace("'localhost'", &format!("'{DOMAIN}'")).as_bytes());
    let login = format!(
        "<authenticate xmlns='urn:xmpp:sasl:2' mechanism='HT-SHA-256-NONE'>\
         <initial-response>{proof}</initial-response>\
         <user-agent id='d4565fa7-4d72-4749-b3d3-740edbf87770'/>\
         <fast xmlns='urn:xmpp:fast:0'/></authenticate>"
    );
    phone.send(login.as_bytes());
    assert_has(
        &phone.read_more_until_any(String::new(), &["<success", "</failure>"]),
        &["<success"],
    );
}

#[test]
fn backup_of_the_first_release_is_restored() {
    let nodes = restore_backup(FIRST);
    check_common_data(&nodes.list[0], ACCOUNTS);
}

#[test]
fn backup_of_the_second_release_is_restored() {
    let nodes = restore_backup(SECOND);
    check_common_data(&nodes.list[0], ACCOUNTS);
    check_further_data(&nodes.list[0]);
}

#[test]
fn backup_of_the_third_release_is_restored() {
    let nodes = restore_backup(THIRD);
    check_third_release(&nodes.list[0]);
    check_further_data(&nodes.list[0]);
}

#[test]
fn backup_of_the_fourth_release_is_restored() {
    let nodes = restore_backup(FOURTH);
    check_fourth_release(&nodes.list[0]);
    check_further_data(&nodes.list[0]);
}

#[test]
fn database_of_the_third_release_opens() {
    open_database(THIRD, check_third_release);
}

#[test]
fn database_of_the_fourth_release_opens() {
    open_database(FOURTH, check_fourth_release);
}

fn open_database(release: Release, check: fn(&Node)) {
    let dump = std::fs::File::open(samples(release).join("database.sql.zst")).expect("readable");
    let dump = String::from_utf8(zstd::decode_all(dump).expect("zstd")).expect("SQL");
    // older releases of psql lack these two commands
    let is_known =
        |line: &&str| !line.starts_with("\\restrict") && !line.starts_with("\\unrestrict");
    let server = Postgres::start();
    server.sql(&Vec::from_iter(dump.lines().filter(is_known)).join("\n"));
    let views = || {
        let rows = |view| format!("SELECT v::text FROM jabiru.{view} AS v ORDER BY 1;");
        server.sql(&["accounts", "contacts", "rooms", "messages"].map(rows).concat())
    };
    let before = views();
    let mut nodes = prepare(1, &format!("{CONFIG}\n[database]\nurl = \"{}\"", server.url()));
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    check(&nodes.list[0]);
    assert_eq!(views(), before);
    let version = server.sql("SELECT max(version) FROM jabiru.migrations");
    assert_eq!(version, "3", "nodes of that release do not start with another");
}
