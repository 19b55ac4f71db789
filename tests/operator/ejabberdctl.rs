//! ejabberd's commands: in a cluster, and beside Debian's ejabberd.

mod comparison;
mod moving;
mod observers;
mod released;
mod rooms;
mod server;

use std::fs;

use jabiru_simulator::simulated;

use crate::accounts::check;
use crate::domains::{add_account, has, log_in};
use crate::support::{Nodes, run, wait_for};

/// The account that may use ejabberd's HTTP API.
const ADMIN: &str = "admin@other.localhost";

/// Reads a file of the project.
fn read(path: &str) -> String {
    fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).expect(path)
}

fn jabiru_ctl(nodes: &Nodes, args: &[&str]) -> (i32, String) {
    let socket = format!("--socket={}", nodes.list[0].socket());
    let output = run(&[&["ctl", &socket], args].concat(), "");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let version = concat!("jabiru ", env!("CARGO_PKG_VERSION"));
    (output.status.code().unwrap_or(-1), text.replace(version, "SERVER"))
}

#[test]
fn commands_work_on_any_node_while_one_is_killed() {
    simulated!();
    let mut nodes = Nodes::start(3);
    nodes.list[0].kill();
    let [_, one, other] = &nodes.list[..] else { panic!("three nodes") };
    one.jabiru(&["ctl", "register", "romeo", "localhost", "secret"], "");
    other.jabiru(&["ctl", "check_password", "romeo", "localhost", "secret"], "");
    other.jabiru(&["ctl", "change_password", "romeo", "localhost", "fresh"], "");
    one.jabiru(&["ctl", "check_password", "romeo", "localhost", "fresh"], "");
    other.jabiru(&["ctl", "register", "juliet", "localhost", "secret"], "");
    for node in [one, other] {
        let listed = node.jabiru(&["ctl", "registered_users", "localhost"], "");
        assert_eq!(listed, "juliet\nromeo\n", "{}", node.name);
    }
}

#[test]
fn invalid_commands_are_explained_and_passwords_warned_about() {
    simulated!();
    let nodes = Nodes::start(1);
    let (exit, text) = jabiru_ctl(&nodes, &["register", "romeo", "localhost"]);
    assert!(exit == 1 && text.ends_with("requires 1 more argument.\n"), "{text}");
    assert_eq!(jabiru_ctl(&nodes, &["dance"]), (1, "Error: unknown command 'dance'.\n".into()));
    let (exit, text) = jabiru_ctl(&nodes, &["help"]);
    assert!(exit == 0 && text.contains("unregister user host"), "{text}");
    let socket = format!("--socket={}", nodes.list[0].socket());
    let output = run(&["ctl", &socket, "register", "romeo", "localhost", "-secret"], "");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && stderr.contains("can see a password"), "{stderr}");
    assert_eq!(jabiru_ctl(&nodes, &["check_password", "romeo", "localhost", "-secret"]).0, 0);
    assert_eq!(jabiru_ctl(&nodes, &["unban_account", "romeo", "localhost"]), (0, String::new()));
    let no_node = run(&["ctl", "--socket=/nowhere", "status"], "");
    assert_eq!(no_node.status.code(), Some(3));
}

#[test]
fn lists_have_the_forms_of_old_and_new_versions_of_ejabberd() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    nodes.account("romeo", "secret");
    nodes.account("juliet", "secret");
    let ctl = |line: &str| node.jabiru(&format!("ctl|{line}").split('|').collect::<Vec<_>>(), "");
    let groups = || {
        let roster = ctl("get_roster|romeo|localhost");
        roster.lines().filter_map(|line| line.rsplit('\t').next()).collect::<Vec<_>>().join("|")
    };
    for (list, expected) in [("A, B", "A|B"), ("A;B", "A|B"), ("Klein, Bert;", "Klein, Bert")] {
        ctl(&format!("add_rosteritem|romeo|localhost|j|elsewhere|J|{list}|both"));
        assert_eq!(groups(), expected);
    }
    ctl("delete_rosteritem|romeo|localhost|j|elsewhere");
    ctl("srg_create|staff|localhost|Staff||staff,bots");
    for user in ["romeo", "juliet"] {
        ctl(&format!("srg_user_add|{user}|localhost|staff|localhost"));
    }
    wait_for("the members see each other", || groups() == "Staff");
    ctl("srg_create|staff|localhost|Staff||");
    wait_for("the members see no group", || groups().is_empty());

    assert_eq!(crate::accounts::run_command(node, &["ctl", "reload_config"]), (0, String::new()));
    node.configure("iterations = 4096", "iterations = 4097");
    check(node, &["ctl", "reload_config"], 0, "needs a restart: sasl.iterations");
    assert_eq!(ctl("reload_config"), "", "standard output is as that of ejabberdctl");
}

#[test]
fn accounts_of_a_service_are_found_before_their_first_login() {
    let accounts = tempfile::tempdir().expect("a folder");
    for name in ["romeo", "juliet", "nurse", "paris"] {
        fs::write(accounts.path().join(name), "secret").expect("writable");
    }
    let script =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/operator/external_accounts/accounts.py");
    let command = format!("['/usr/bin/env', 'python3', {script:?}, {:?}]", accounts.path());
    let nodes =
        Nodes::start_with(1, &format!("[[auth]]\ntimeout = '20s'\nprogram.command = {command}"));
    assert_eq!(jabiru_ctl(&nodes, &["check_account", "romeo", "localhost"]), (0, String::new()));
    assert_eq!(
        jabiru_ctl(&nodes, &["check_account", "x", "localhost"]),
        (1, "Error: false\n".into())
    );
    assert_eq!(jabiru_ctl(&nodes, &["set_vcard", "juliet", "localhost", "FN", "J"]).0, 0);
    assert_eq!(jabiru_ctl(&nodes, &["get_vcard", "juliet", "localhost", "FN"]), (0, "J\n".into()));
    check(&nodes.list[0], &["send", "localhost", "nurse@localhost", "x"], 0, "sent");
    check(&nodes.list[0], &["roster", "paris@localhost"], 0, "0 contacts");
    // the program ends when it gets this password
    let (exit, text) = jabiru_ctl(&nodes, &["check_password", "romeo", "localhost", "die"]);
    assert!(exit == 1 && text.contains("does not answer"), "{text}");
}

#[test]
fn each_domain_has_its_own_groups_and_no_argument_is_ignored() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let ctl = |line: &str| node.jabiru(&format!("ctl|{line}").split('|').collect::<Vec<_>>(), "");
    let hosts = ["localhost", "other.localhost"];
    for host in hosts {
        ctl(&format!("srg_create|staff|{host}||Of {host}|staff,bots"));
    }
    // the first domain has named this group, and the second one creates it first
    for host in hosts.into_iter().rev() {
        ctl(&format!("srg_create|bots|{host}|Bots||"));
        for (user, group) in [("ann", "staff"), ("bob", "staff"), ("bot", "bots")] {
            add_account(node, &format!("{user}@{host}"));
            ctl(&format!("srg_user_add|{user}|{host}|{group}|{host}"));
        }
    }
    for host in hosts {
        assert_eq!(
            ctl(&format!("srg_get_members|staff|{host}")),
            format!("ann@{host}\nbob@{host}\n")
        );
        assert_eq!(ctl(&format!("srg_list|{host}")), "bots\nstaff\n");
        has(
            &ctl(&format!("srg_get_info|staff|{host}")),
            &[&format!("\tOf {host}\n"), "\tbots,staff\n"],
            &[],
        );
        let roster = || ctl(&format!("get_roster|ann|{host}"));
        wait_for("the roster has the groups", || roster().contains(&format!("bot@{host}")));
        assert_eq!(roster().matches('@').count(), 2, "{}", roster());
    }
    node.jabiru(&["group", "add", "both", "ann@localhost", "ann@other.localhost"], "");
    for group in ["staff", "staff", "both"] {
        ctl(&format!("srg_delete|{group}|localhost"));
    }
    assert_eq!(ctl("srg_list|localhost"), "bots\n");
    assert_eq!(ctl("srg_list|other.localhost"), "both\nbots\nstaff\n");

    let mut ann = log_in(node, "ann@localhost", "desk");
    ctl("kick_session|ann|localhost|desk|moved to <new>");
    has(&ann.read_until("</stream:error>"), &["moved to &lt;new"], &[]);
    has(&ctl("help|srg_list"), &["srg_list"], &["unregister"]);
    for (line, warning) in [
        ("create_room a conference.localhost other.localhost", "the host has no effect"),
        ("create_room_with_opts b conference.localhost localhost persistent:false", "persistent"),
        ("change_room_option b conference.localhost password_protected true", "no effect"),
        ("send_message chat ann@localhost b@conference.localhost s text", "sender have no effect"),
    ] {
        check(node, &Vec::from_iter(["ctl"].into_iter().chain(line.split(' '))), 0, warning);
    }
}
