//! Deleting old data, also as a dry run, and counting, listing and checking accounts.

use jabiru_simulator::simulated;
use serde_json::json;

use crate::chat_api::text;
use crate::http_api::{ALL_SCOPES, check as check_api, nodes, token};
use crate::run_command;
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{Nodes, wait_for};

#[test]
fn old_messages_and_accounts_are_listed_and_deleted() {
    simulated!();
    let (mut nodes, ports) = nodes(3, "\n[archive]\nenabled = true\n");
    for user in ["romeo", "juliet"] {
        nodes.account(user, "secret");
    }
    let all = &token(&nodes, "all", ALL_SCOPES);
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "secret", "garden");
    for _ in 0..3 {
        romeo.send(b"<message to='juliet@localhost' type='chat'><body>x</body></message>");
    }
    let socket = format!("--socket={}", nodes.list[1].socket());
    let run = |args: &[&str]| run_command(&[&[args[0], &socket], &args[1..]].concat(), "");
    // each message is in two archives
    let dry = ["purge", "archives", "--older-than", "0s", "--dry-run"];
    wait_for("the messages are archived", || run(&dry).1.contains("6 messages would be deleted"));
    wait_for("the offline messages are stored", || {
        nodes.list[0].jabiru(&["offline", "juliet@localhost", "count"], "") == "3\n"
    });
    assert_eq!(
        run(&["purge", "offline", "--older-than", "1d"]),
        (0, "0 messages deleted\n".into())
    );
    assert!(run(&dry).1.contains("6 messages"), "a dry run deletes nothing");
    nodes.list[2].kill();
    let old = json!({ "messages": "offline", "days": 0, "domain": "localhost" }).to_string();
    let purged = check_api(ports[0], "POST /purge/messages", all, Some(&old), 200);
    let warning = "n2 is away, and what only it has stays: repeat this when it is back";
    assert_eq!(
        purged,
        json!({ "owners": ["juliet@localhost"], "messages": 3, "next": null, "warning": warning })
    );
    let (exit, text) = run(&["purge", "archives", "--older-than", "0s"]);
    let printed =
        format!("juliet@localhost\nromeo@localhost\njabiru: {warning}\n6 messages deleted\n");
    assert_eq!((exit, text), (0, printed));
    assert!(run(&dry).1.contains("0 messages would be deleted"));

    assert_eq!(run(&["user", "count"]), (0, "2\n".into()));
    assert_eq!(run(&["user", "list", "--inactive", "0s"]), (0, "juliet@localhost\n".into()));
    assert_eq!(run(&["user", "list", "--domain", "other.localhost"]), (0, String::new()));
    assert!(run(&["user", "show", "romeo@localhost"]).1.contains("online"));
    let check = |password: &str| {
        let args = ["user", &socket, "check", "romeo@localhost"];
        run_command(&args, password).0
    };
    assert_eq!((check("secret"), check("wrong")), (0, 1));
    let old = json!({ "inactive_days": 0, "is_dry_run": true }).to_string();
    let purged = check_api(ports[1], "POST /purge/accounts", all, Some(&old), 200);
    assert_eq!(purged["owners"], json!(["juliet@localhost"]));
    assert_eq!(run(&["user", "count"]), (0, "2\n".into()));
    let (exit, text) = run(&["purge", "accounts", "--older-than", "0s"]);
    assert_eq!(
        (exit, text),
        (0, format!("juliet@localhost\njabiru: {warning}\n1 account deleted\n"))
    );
    assert_eq!(run(&["user", "list"]), (0, "romeo@localhost\n".into()));
}

#[test]
fn any_use_at_any_node_keeps_an_account_from_the_purge() {
    simulated!();
    let settings = "requests_per_second_max = 0\n[archive]\n\
        [storage]\nwithout_offline_store = ['inbox@localhost']\n\
        [component.domains.gw]\nsecret = 's3cret'\nprivileges.message = true";
    let (mut nodes, ports) = nodes(2, settings);
    let all = &token(&nodes, "all", ALL_SCOPES);
    for user in ["inbox", "bridged", "script", "login", "bot", "checked", "idle"] {
        nodes.account(user, "secret");
    }
    let socket = format!("--socket={}", nodes.list[0].socket());
    let purge = |flag| run_command(&["purge", &socket, "accounts", "--older-than=8s", flag], "");
    let mut gateway = Component::online(&nodes.list[1], "gw", "s3cret");
    wait_for("all accounts are unused", || purge("--dry-run").1.contains("6 accounts"));

    let node = &nodes.list[1];
    Raw::direct(node).bind("script", "secret", "without-presence");
    assert!(Raw::direct(node).can_log_in("login", "secret"));
    check_api(
        ports[1],
        "POST /messages",
        all,
        Some(&text("bot@localhost", "idle@localhost", "x")),
        201,
    );
    node.jabiru(&["user", "check", "checked@localhost"], "secret");
    gateway.send(
        "<message from='gw' to='localhost'><privilege xmlns='urn:xmpp:privilege:2'>\
         <forwarded xmlns='urn:xmpp:forward:0'><message xmlns='jabber:client' type='chat' \
         from='bridged@localhost' to='ann@gw'><body>x</body></message></forwarded></privilege></message>",
    );
    gateway.read_until("<body>x</body>");
    wait_for("the session has ended", || nodes.list[0].sessions().is_empty());
    assert_eq!(purge("--yes"), (0, "idle@localhost\n1 account deleted\n".into()));

    // only the other node knows of these uses, and then no node does
    nodes.list[1].kill();
    let (exit, output) = purge("--yes");
    assert!(exit == 1 && output.contains("may be in use at the node n1"), "{output}");
    nodes.list[1].start();
    purge("--yes");
    assert_eq!(nodes.list[0].accounts().len(), 6);
}

#[test]
fn use_without_presence_is_stored_and_hidden_from_contacts() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    nodes.list[0].placement.shift_clock("-2d");
    nodes.list[0].start();
    for user in ["script", "idle"] {
        nodes.account(user, "secret");
    }
    nodes.list[0].stop();
    nodes.list[0].placement.environment.clear();
    for node in &mut nodes.list {
        node.start();
    }
    nodes.wait_until_all_agree();
    let inactive = || nodes.list[0].jabiru(&["user", "list", "--inactive", "1d"], "");
    assert_eq!(inactive(), "idle@localhost\nscript@localhost\n");
    assert!(Raw::direct(&nodes.list[1]).can_log_in("script", "secret"));
    wait_for("the other node reads the use", || inactive() == "idle@localhost\n");
    let last = nodes.list[0].jabiru(&["ctl", "get_last", "script", "localhost"], "");
    assert!(last.contains("didn't login"), "{last}");
    // the record does not reach back that far
    let purged = nodes.list[1].jabiru(&["purge", "accounts", "--older-than=1d", "--json"], "");
    assert!(purged.contains("recorded only since"), "{purged}");
    assert_eq!(nodes.list[1].accounts().len(), 2, "{purged}");
}
