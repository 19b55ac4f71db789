//! The log of actions: who has done what to whom, with which result, and no secret.

use jabiru_simulator::simulated;

use crate::domains::{command, has, log_in};
use crate::http_api::{self, check, token};
use crate::support::{Node, Nodes};

#[track_caller]
fn assert_logged_once(node: &Node, parts: &[&str]) {
    let log = node.log();
    let lines = log.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
    assert_eq!(lines.count(), 1, "{parts:?} in {log}");
}

#[test]
fn commands_are_logged_with_object_and_result() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let romeo = "romeo@localhost";
    node.jabiru(&["user", "add", romeo], "unlogged");
    node.run(&["user", "add", romeo], "unlogged");
    node.jabiru(&["user", "list"], "");
    node.jabiru(&["message", "send", romeo, romeo, "unlogged"], "");
    let stanza = format!("<message from='{romeo}' to='{romeo}'><body>unlogged</body></message>");
    node.jabiru(&["send", "--stanza", "-"], &stanza);
    node.jabiru(&["message", "list", romeo], "");
    node.jabiru(&["export", romeo], "");
    node.jabiru(&["purge", "accounts", "--older-than=1d", "--domain=localhost", "--dry-run"], "");
    let link = node.jabiru(&["user", "reset-link", romeo], "");

    let account = "account=romeo@localhost";
    let pair = "from=romeo@localhost to=romeo@localhost";
    for (name, object, result) in [
        ("user-add", account, "done"),
        ("user-add", account, "failed: romeo@localhost: there is one already"),
        ("message send", pair, "done"),
        ("send-stanza", pair, "done"),
        ("message list", account, "done"),
        ("purge", "(dry run) domain=localhost", "done"),
        ("export", account, "done"),
        ("user-reset-link", account, "done"),
    ] {
        assert_logged_once(
            node,
            &[&format!("command={name:?} object={object:?} result={result:?}")],
        );
    }
    has(&node.log(), &[], &["unlogged", "user-list", link.trim()]);
}

#[test]
fn requests_of_tokens_and_administrators_are_logged_with_object_and_result() {
    simulated!();
    let (nodes, ports) =
        http_api::nodes(1, "[domain.localhost.admin]\nadmins = ['romeo@localhost']");
    let node = &nodes.list[0];
    nodes.account("romeo", "secret");
    let shop = token(&nodes, "shop", &["accounts:read", "accounts:write", "messages:send"]);
    let id = format!("token={}", shop.split('_').nth(1).expect("an id"));
    let juliet = r#"{"account": "juliet@localhost", "password": "unlogged"}"#;
    for status in [201, 409] {
        check(ports[0], "POST /accounts", &shop, Some(juliet), status);
        assert_logged_once(node, &[&id, "account=juliet@localhost", &format!("result=\"{status}")]);
    }
    let message = r#"{"from": "juliet@localhost", "to": "romeo@localhost", "body": "unlogged"}"#;
    check(ports[0], "POST /messages", &shop, Some(message), 201);
    assert_logged_once(node, &[&id, "from=juliet@localhost to=romeo@localhost", "201 Created"]);
    check(ports[0], "GET /accounts", &shop, None, 200);
    let long = format!(r#"{{"account": "a\n{}", "password": "unlogged"}}"#, "é".repeat(9_000));
    check(ports[0], "POST /accounts", &shop, Some(&long), 422);
    assert_logged_once(node, &[&id, "é...", "result=\"422"]);

    let mut romeo = log_in(node, "romeo@localhost", "a");
    let change = "http://jabber.org/protocol/admin#change-user-password";
    let fields = [("accountjid", "juliet@localhost"), ("password", "unlogged too")];
    command(&mut romeo, "localhost", change, &fields);
    assert_logged_once(node, &["jid=romeo@localhost/a", "=juliet@localhost", "result=\"done"]);
    let targets = ["admin::api: ", "admin::api::messages: ", "admin::ad_hoc_commands: "];
    has(&node.log(), &targets, &["unlogged", "method=GET", &shop]);
}
