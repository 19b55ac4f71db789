//! Shared groups that operators create by commands, by the HTTP API and in the configuration, also
//! with as many members as in a company.

use std::time::Instant;

use serde_json::{Value, json};

use crate::http_api::{ALL, check as ask, nodes, token};
use crate::large_imports::accounts;
use crate::run_command;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Nodes};

const ROSTER: &[u8] = b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>";

/// The roster of an account, as a new session on this node gets it.
fn roster(nodes: &Nodes, at: usize, user: &str) -> String {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.bind(user, "secret", "look");
    raw.say(ROSTER);
    raw.hear("</iq>")
}

#[test]
fn groups_from_commands_and_the_api_survive_nodes() {
    let (mut nodes, ports) = nodes(3, "");
    for user in ["romeo", "juliet", "nurse"] {
        nodes.account(user, "secret");
    }
    let all = &token(&nodes, "all", ALL);
    let new = json!({ "group": "A/B", "members": ["R <romeo@localhost>", "juliet@localhost"] });
    ask(ports[0], "POST /groups", all, Some(&new.to_string()), 201);
    ask(ports[1], "POST /groups", all, Some(&new.to_string()), 409);
    ask(ports[2], "PUT /groups/A%2FB", all, Some(r#"{"label":"Verona"}"#), 204);
    let items = roster(&nodes, 1, "juliet");
    assert!(items.contains("jid='romeo@localhost' subscription='both' name='R'"), "{items}");
    assert!(items.contains("<group>Verona</group>"), "{items}");

    nodes.list[0].kill();
    ask(ports[1], "PUT /groups/A%2FB/members/nurse@localhost", all, Some("{}"), 204);
    let wrong =
        |line: &str, body: Option<&str>, status: u16| ask(ports[2], line, all, body, status);
    assert_eq!(wrong("PUT /groups/A%2FB/members/x@y", Some("{}"), 422)["field"], "member");
    wrong("PUT /groups/nothing/members/nurse@localhost", Some("{}"), 404);
    wrong("DELETE /groups/A%2FB/members/x", None, 404);
    let shown = wrong("GET /groups/A%2FB", None, 200);
    let members: Vec<&Value> = shown["members"].as_array().expect("a list").iter().collect();
    assert_eq!(members.len(), 3, "{shown}");
    // until then, the answer counts the killed node as late
    nodes.wait_until_those_agree(&[1, 2]);
    let socket = format!("--socket={}", nodes.list[2].socket());
    let group = |words: &[&str]| run_command(&[&["group", &socket], words].concat(), "");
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
    ask(ports[0], "DELETE /groups/A%2FB", all, None, 204);
    assert_eq!(ask(ports[1], "GET /groups", all, None, 200), json!({ "groups": [] }));
}

#[test]
fn groups_from_the_configuration() {
    let staff = "[[group]]\nname = \"Staff\"\nmembers = [\"localhost\"]\n";
    let mut nodes = Nodes::prepare(1, "");
    nodes.list[0].configure("[admin]\n", &format!("{staff}[admin]\n"));
    nodes.list[0].start();
    nodes.account("romeo", "secret");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "secret", "garden");
    romeo.say(ROSTER);
    romeo.hear("</iq>");
    // a new account is a member as well
    nodes.account("juliet", "secret");
    assert!(romeo.hear("</iq>").contains("juliet@localhost"), "he is told of her");
    let socket = format!("--socket={}", nodes.list[0].socket());
    let (exit, text) = run_command(&["group", &socket, "remove", "Staff"], "");
    assert!(exit == 1 && text.contains("is defined in the configuration"), "{text}");
    nodes.list[0].configure(staff, "");
    let (exit, text) = run_command(&["reload", &socket], "");
    assert!(exit == 0 && text.contains("changed: group"), "{text}");
    assert!(romeo.hear("</iq>").contains("subscription='remove'"), "she is gone from his roster");
}

/// `JABIRU_ACCOUNTS` sets the number of members; how long their logins take is printed.
#[test]
fn large_group_needs_no_row_for_each_pair() {
    let (nodes, _) = nodes(1, "");
    let people: Vec<String> = (0..accounts()).map(|at| format!("u{at}@{DOMAIN}")).collect();
    let list = nodes.folder.path().join("people.csv");
    let lines: String = people.iter().map(|one| format!("{one},secret\n")).collect();
    std::fs::write(&list, lines).expect("writable");
    nodes.list[0].jabiru(&["user", "add", "--list", list.to_str().expect("text")], "");
    let rows = || nodes.list[0].status().expect("it answers")["nodes"][0]["durable_rows"].as_u64();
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
    one.say(b"<presence/>");
    one.hear("from='u1@localhost/home'");
    let mut other = Raw::direct(&nodes.list[0]);
    other.bind("u2", "secret", "home");
    other.say(b"<presence/>");
    other.hear("from='u1@localhost/home'");
    one.hear("from='u2@localhost/home'");
}
