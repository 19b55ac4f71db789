//! Shared groups that operators create by commands, by the HTTP API and in the configuration, also
//! with as many members as in a company.

use std::time::Instant;

use jabiru_host::fs;
use jabiru_simulator::simulated;
use serde_json::{Value, json};

use crate::http_api::{ALL_SCOPES, check as check_api, nodes, token};
use crate::large_imports::accounts;
use crate::run_command;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Nodes};

const ROSTER: &[u8] = b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>";

/// The roster of an account, as a new session on this node gets it.
fn roster(nodes: &Nodes, at: usize, user: &str) -> String {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.bind(user, "secret", "look");
    raw.send(ROSTER);
    raw.read_until("</iq>")
}

#[test]
fn groups_from_commands_and_the_api_survive_nodes() {
    simulated!();
    let (mut nodes, ports) = nodes(3, "");
    for user in ["romeo", "juliet", "nurse"] {
        nodes.account(user, "secret");
    }
    let all = &token(&nodes, "all", ALL_SCOPES);
    let new = json!({ "group": "A/B", "members": ["R <romeo@localhost>", "juliet@localhost"] });
    check_api(ports[0], "POST /groups", all, Some(&new.to_string()), 201);
    check_api(ports[1], "POST /groups", all, Some(&new.to_string()), 409);
    check_api(ports[2], "PUT /groups/A%2FB", all, Some(r#"{"label":"Verona"}"#), 204);
    let items = roster(&nodes, 1, "juliet");
    assert!(items.contains("jid='romeo@localhost' subscription='both' name='R'"), "{items}");
    assert!(items.contains("<group>Verona</group>"), "{items}");

    nodes.list[0].kill();
    check_api(ports[1], "PUT /groups/A%2FB/members/nurse@localhost", all, Some("{}"), 204);
    let request =
        |line: &str, body: Option<&str>, status: u16| check_api(ports[2], line, all, body, status);
    assert_eq!(request("PUT /groups/A%2FB/members/x@y", Some("{}"), 422)["field"], "member");
    request("PUT /groups/nothing/members/nurse@localhost", Some("{}"), 404);
    request("DELETE /groups/A%2FB/members/x", None, 404);
    let shown = request("GET /groups/A%2FB", None, 200);
    let members: Vec<&Value> = shown["members"].as_array().expect("a list").iter().collect();
    assert_eq!(members.len(), 3, "{shown}");
    // until then, the answer counts the killed node as late
    nodes.wait_until_those_agree(&[1, 2]);
    let socket = format!("--socket={}", nodes.list[2].socket());
    let group = |args: &[&str]| run_command(&[&["group", &socket], args].concat(), "");
    let (exit, text) = group(&["leave", "A/B", "juliet@localhost"]);
    assert_eq!((exit, &*text), (0, "A/B has lost members (on 2 nodes)\n"));
    let (exit, text) = group(&["leave", "A/B", "juliet@localhost"]);
    assert!(exit == 1 && text.contains("juliet@localhost is not in the group"), "{text}");
    let (exit, text) = group(&["join", "A/B", "nobody@localhost"]);
    assert!(exit == 1 && text.contains("there is no such account"), "{text}");
    assert!(group(&["list", "A/B"]).1.contains("nurse@localhost"));
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    let items = roster(&nodes, 0, "nurse");
    assert!(items.contains("romeo@") && !items.contains("juliet@"), "{items}");
    check_api(ports[0], "DELETE /groups/A%2FB", all, None, 204);
    assert_eq!(check_api(ports[1], "GET /groups", all, None, 200), json!({ "groups": [] }));
}

#[test]
fn groups_from_the_configuration() {
    simulated!();
    let staff = "[[group]]\nname = \"Staff\"\nmembers = [\"localhost\"]\n";
    let mut nodes = Nodes::prepare(1, "");
    nodes.list[0].configure("[admin]\n", &format!("{staff}[admin]\n"));
    nodes.list[0].start();
    nodes.account("romeo", "secret");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "secret", "garden");
    romeo.send(ROSTER);
    romeo.read_until("</iq>");
    // a new account is a member as well
    nodes.account("juliet", "secret");
    assert!(romeo.read_until("</iq>").contains("juliet@localhost"), "a roster push adds juliet");
    let socket = format!("--socket={}", nodes.list[0].socket());
    let (exit, text) = run_command(&["group", &socket, "remove", "Staff"], "");
    assert!(exit == 1 && text.contains("is defined in the configuration"), "{text}");
    nodes.list[0].configure(staff, "");
    let (exit, text) = run_command(&["reload", &socket], "");
    assert!(exit == 0 && text.contains("changed: group"), "{text}");
    assert!(
        romeo.read_until("</iq>").contains("subscription='remove'"),
        "a roster push removes juliet"
    );
}

/// `JABIRU_ACCOUNTS` sets the number of members; how long their logins take is printed.
#[test]
fn large_group_needs_no_row_for_each_pair() {
    let (nodes, _) = nodes(1, "");
    let people: Vec<String> = (0..accounts()).map(|at| format!("u{at}@{DOMAIN}")).collect();
    let list = nodes.folder.path().join("people.csv");
    let lines: String = people.iter().map(|one| format!("{one},secret\n")).collect();
    fs::write(&list, lines).expect("writable");
    nodes.list[0].jabiru(&["user", "add", "--list", list.to_str().expect("text")], "");
    let rows = || nodes.list[0].status().expect("a status")["nodes"][0]["durable_rows"].as_u64();
    let before = rows().expect("a number");
    let log_in = |what: &str, expected: usize| {
        let begin = Instant::now();
        for at in 0..20 {
            let items = roster(&nodes, 0, &format!("u{at}"));
            assert_eq!(items.matches("<item").count(), expected);
        }
        eprintln!("20 logins, {what}: {:.2} s", begin.elapsed().as_secs_f64());
    };
    log_in("no contacts", 0);
    nodes.list[0].jabiru(&["group", "add", "Staff", DOMAIN], "");
    log_in(&format!("{} shared contacts", people.len() - 1), people.len() - 1);
    assert!(rows().expect("a number") < before + 30, "there is no row for a pair");
    let mut one = Raw::direct(&nodes.list[0]);
    one.bind("u1", "secret", "home");
    one.send(b"<presence/>");
    one.read_until("from='u1@localhost/home'");
    let mut other = Raw::direct(&nodes.list[0]);
    other.bind("u2", "secret", "home");
    other.send(b"<presence/>");
    other.read_until("from='u1@localhost/home'");
    one.read_until("from='u2@localhost/home'");
}
