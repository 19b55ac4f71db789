//! All nodes run with clocks that are far ahead, and then with correct ones.

use std::time::{Duration, SystemTime};

use jabiru::xmpp::date::utc;
use jabiru_host::fs;
use jabiru_simulator::simulated;
use serde_json::{Value, json};

use crate::chat_api::text;
use crate::domains::has;
use crate::http_api::{ALL_SCOPES, check, nodes, token};
use crate::support::postgres::{self, Postgres};
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, files, wait_for};

const ROOM: &str = "hall@conference.localhost";

fn restart(nodes: &mut Nodes, shift: Option<&str>) {
    for node in &mut nodes.list {
        node.kill();
    }
    for node in &mut nodes.list {
        node.placement.environment.clear();
        if let Some(shift) = shift {
            node.placement.shift_clock(shift);
        }
        node.spawn();
    }
    nodes.wait_until_all_agree();
}

#[test]
fn clock_that_is_a_year_ahead_deletes_nothing() {
    simulated!();
    let (mut nodes, ports) = nodes(1, "[archive]");
    let all = &token(&nodes, "all", ALL_SCOPES);
    nodes.account("romeo", "secret");
    let post = |path: &str, body: Value| {
        check(ports[0], &format!("POST {path}"), all, Some(&body.to_string()), 201)
    };
    let slot = post("/accounts/romeo@localhost/uploads", json!({ "filename": "a", "size": 5 }));
    assert_eq!(files::put(&nodes.list[0], slot["put"].as_str().unwrap(), b"hello"), 201);
    post("/messages", json!({ "from": "localhost", "to": "romeo@localhost", "body": "kept" }));
    post("/rooms", json!({ "room": ROOM }));
    let run =
        |nodes: &Nodes, line: &str| nodes.list[0].jabiru(&Vec::from_iter(line.split(' ')), "");
    run(&nodes, "block spam.example --for 1d");

    // the second start must not believe the time of the first
    for _ in 0..2 {
        restart(&mut nodes, Some("+366d"));
        for purge in ["purge offline", "purge archives", "purge accounts", "room purge"] {
            run(&nodes, &format!("{purge} --older-than 30d"));
        }
    }
    restart(&mut nodes, None);
    assert_eq!(files::get(&nodes.list[0], slot["get"].as_str().unwrap()).body, b"hello");
    assert_eq!(run(&nodes, "offline romeo@localhost count"), "1\n");
    has(&run(&nodes, "message list romeo@localhost"), &["kept"], &[]);
    has(&run(&nodes, "room list"), &[ROOM], &[]);
    has(&check(ports[0], "GET /blocks", all, None, 200).to_string(), &["spam.example"], &[]);
    has(&nodes.list[0].log(), &["the clock has leapt forward"], &[]);
}

#[test]
fn corrected_clocks_end_the_trouble_with_passwords_and_archives() {
    simulated!();
    let (mut nodes, ports) = nodes(3, "requests_per_second_max = 0\n[archive]");
    let all = &token(&nodes, "all", ALL_SCOPES);
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    nodes.list[0].jabiru(&["room", "create", ROOM], "");
    let send = |to: &str, body: &str| {
        let sent = check(ports[0], "POST /messages", all, Some(&text("localhost", to, body)), 201);
        sent["archive_id"].as_str().expect("an id").to_owned()
    };
    restart(&mut nodes, Some("+2h"));
    nodes.list[0].jabiru(&["user", "password", "romeo@localhost"], "ahead");
    let known = ["romeo@localhost", ROOM].map(|to| (to, send(to, "ahead")));
    nodes.wait_until_all_agree();

    restart(&mut nodes, None);
    for password in ["first", "second"] {
        nodes.list[0].jabiru(&["user", "password", "romeo@localhost"], password);
        nodes.wait_until_all_agree();
        for node in &nodes.list {
            assert!(Raw::direct(node).can_log_in("romeo", password), "{password}");
        }
    }
    let read = |owner: &str, query: &str| {
        let kind = if owner == ROOM { "rooms" } else { "accounts" };
        let page =
            check(ports[1], &format!("GET /{kind}/{owner}/messages?{query}"), all, None, 200);
        let messages = page["messages"].as_array().expect("messages").iter();
        Vec::from_iter(messages.filter_map(|message| message["body"].as_str())).join(" ")
    };
    let margin = Duration::from_secs(600);
    let [start, end] = [SystemTime::now() - margin, SystemTime::now() + margin].map(utc);
    for owner in ["romeo@localhost", "juliet@localhost", ROOM] {
        send(owner, "one");
        send(owner, "two");
        assert_eq!(read(owner, &format!("start={start}&end={end}")), "one two", "{owner}");
        assert_eq!(read(owner, &format!("end={start}")), "", "{owner}");
    }
    for (owner, id) in known {
        assert_eq!(read(owner, &format!("from={id}")), "one two", "{owner} catches up");
        assert_eq!(read(owner, &format!("start={end}")), "ahead", "{owner}");
    }
}

fn leave_message(nodes: &Nodes) {
    nodes.account("romeo", "secret");
    nodes.list[0]
        .jabiru(&["ctl", "send_message", "chat", "localhost", "romeo@localhost", "", "kept"], "");
    wait_for("the message is stored", || has_message(&nodes.list[0]));
}

fn has_message(node: &Node) -> bool {
    node.jabiru(&["offline", "romeo@localhost", "count"], "") == "1\n"
}

#[test]
fn purge_says_that_the_deletion_clock_lags() {
    simulated!();
    let mut nodes = Nodes::start(1);
    leave_message(&nodes);
    let warns = |nodes: &Nodes, line: &str| {
        let output = nodes.list[0].run(&Vec::from_iter(line.split(' ')), "");
        assert!(output.status.success(), "{line}");
        String::from_utf8_lossy(&output.stderr).contains("a time that lags")
    };
    let purges = ["ctl delete_old_messages 1", "purge offline --older-than 1d"];
    assert_eq!(purges.map(|line| warns(&nodes, line)), [false, false]);
    restart(&mut nodes, Some("+2d"));
    assert_eq!(purges.map(|line| warns(&nodes, line)), [true, true]);
    assert!(has_message(&nodes.list[0]));
    assert!(!warns(&nodes, "ctl delete_old_messages 0"), "the age zero needs no clock");
    assert!(!has_message(&nodes.list[0]));
}

#[test]
fn empty_node_takes_the_time_from_the_other_nodes() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    nodes.list[0].start();
    leave_message(&nodes);
    nodes.list[0].stop();
    for node in &mut nodes.list {
        node.placement.shift_clock("+366d");
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.list[1].jabiru(&["purge", "offline", "--older-than", "30d"], "");
    restart(&mut nodes, None);
    assert!(nodes.list.iter().all(has_message));
}

#[test]
fn empty_node_takes_the_time_from_the_database() {
    let server = Postgres::start();
    let (section, schema) = postgres::section(&server.url());
    let mut nodes = Nodes::start_with(1, &section);
    leave_message(&nodes);
    let state = format!("SELECT name FROM {schema}.state");
    wait_for("the first upkeep", || server.sql(&state).contains("swept"));
    let node = &mut nodes.list[0];
    for shift in ["+366d", "+0d"] {
        node.kill();
        fs::remove_dir_all(node.folder.join("data")).expect("removable");
        node.placement.shift_clock(shift);
        node.start();
        node.jabiru(&["purge", "offline", "--older-than", "30d"], "");
    }
    assert!(has_message(node));
}

#[test]
fn removal_outlasts_clocks_that_were_ahead_while_a_node_was_away() {
    simulated!();
    let mut nodes = Nodes::start(3);
    nodes.account("romeo", "secret");
    let block = |node: &Node, args: &[&str]| node.jabiru(&[&["block"], args].concat(), "");
    block(&nodes.list[0], &["spam.example"]);
    nodes.wait_until_all_agree();
    nodes.list[2].kill();
    let mut away = nodes.list.pop().expect("a node");
    nodes.list[0].jabiru(&["unblock", "spam.example"], "");
    // each leap is too short to count as a long downtime
    for shift in ["+5d", "+10d"] {
        restart(&mut nodes, Some(shift));
        for node in &nodes.list {
            node.jabiru(&["user", "password", "romeo@localhost"], shift);
        }
    }
    restart(&mut nodes, None);
    away.start();
    nodes.list.push(away);
    nodes.wait_until_all_agree();
    has(&block(&nodes.list[2], &[]), &[], &["spam.example"]);
}

#[test]
fn queries_by_time_find_messages_behind_many_from_the_future() {
    simulated!();
    let (mut nodes, ports) = nodes(1, "requests_per_second_max = 0\n[archive]");
    let all = &token(&nodes, "all", ALL_SCOPES);
    nodes.account("romeo", "secret");
    nodes.list[0].jabiru(&["room", "create", ROOM], "");
    let archives = [("accounts", "romeo@localhost"), ("rooms", ROOM)];
    let send = |bodies: &[&str]| {
        for body in bodies {
            for (_, to) in archives {
                check(ports[0], "POST /messages", all, Some(&text("localhost", to, body)), 201);
            }
        }
    };
    send(&["before"]);
    restart(&mut nodes, Some("+2h"));
    send(&["ahead"; 70]);
    restart(&mut nodes, None);
    send(&["one", "two", "three"]);
    nodes.list[0].stop();
    nodes.list[0].placement.shift_clock("+3h");
    nodes.list[0].start();
    send(&["later"]);
    let end = utc(SystemTime::now() + Duration::from_secs(600));
    for (kind, owner) in archives {
        let page =
            check(ports[0], &format!("GET /{kind}/{owner}/messages?end={end}"), all, None, 200);
        let messages = page["messages"].as_array().expect("messages").iter();
        let bodies = Vec::from_iter(messages.filter_map(|message| message["body"].as_str()));
        assert_eq!(bodies, ["before", "one", "two", "three"], "{owner}");
    }
}
