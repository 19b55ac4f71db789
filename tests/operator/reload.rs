//! The node reads its configuration again while it runs.

use jabiru_simulator::simulated;

use crate::run_command;
use crate::support::raw::{HEADER, Raw};
use crate::support::{Node, Nodes, wait_for};

/// Whether the log has messages of level debug after a client has connected.
fn is_verbose(node: &Node) -> bool {
    let mut raw = Raw::direct(node);
    raw.send(HEADER.as_bytes());
    raw.read_until("</stream:features>");
    node.log().contains(" DEBUG ")
}

fn reload(node: &Node) -> (i32, String) {
    run_command(&["reload", "--socket", &node.socket()], "")
}

#[test]
fn changes_apply_at_once_or_need_a_restart() {
    simulated!();
    let nodes = Nodes::start_with(1, "[log]\nlevel = 'info'\n");
    let node = &nodes.list[0];
    let read = "configuration read again";
    assert_eq!(reload(node), (0, format!("{read}, nothing has changed\n")));
    assert!(!is_verbose(node), "{}", node.log());
    node.configure("level = 'info'", "level = 'debug'");
    assert_eq!(reload(node), (0, format!("{read}, changed: log.level\n")));
    wait_for("debug messages are logged", || is_verbose(node));
    node.configure("level = 'debug'", "level = 'warn'\n[muc]\nenabled = false");
    let expected = format!("{read}, changed: log.level; needs a restart: muc.enabled\n");
    assert_eq!(reload(node), (0, expected));
    let expected = format!("{read}, no change holds at once; needs a restart: muc.enabled\n");
    assert_eq!(reload(node), (0, expected), "the pending restart is reported again");
}

#[test]
fn invalid_configuration_changes_nothing() {
    let nodes = Nodes::start_with(1, "[log]\nlevel = 'info'\n");
    let node = &nodes.list[0];
    node.configure("level = 'info'", "level = 'debug'\nlevle = 1");
    let (exit, text) = reload(node);
    assert_eq!(exit, 1, "{text}");
    assert!(text.starts_with("jabiru: nothing has changed: "), "{text}");
    assert!(text.contains("jabiru.toml:") && text.contains("log.levle: unknown field"), "{text}");
    node.signal("-HUP");
    let named = || node.log().matches("log.levle: unknown field").count() == 2;
    wait_for("SIGHUP logs the same error", named);
    // an error in a file that the configuration names is reported as well
    node.configure("level = 'debug'\nlevle = 1", "level = 'debug'");
    node.configure("key.pem", "kye.pem");
    let (exit, text) = reload(node);
    assert!(exit == 1 && text.contains("kye.pem"), "{text}");
    assert!(!is_verbose(node), "the old level still applies");
    node.configure("kye.pem", "key.pem");
    assert_eq!(reload(node).0, 0);
    wait_for("the new level applies", || is_verbose(node));
}

#[test]
fn server_is_blocked_without_a_restart() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    // no server has this address: the test only checks whether the node accepts a message for it
    let enabled = "enabled = true\nprivate_addresses = true\nblock = []\n\
                   hosts = { 'spam.test' = ['127.0.0.1:1'] }";
    nodes.list[0].configure("[s2s_manager]\nenabled = false", &format!("[s2s_manager]\n{enabled}"));
    nodes.list[0].start();
    let node = &nodes.list[0];
    nodes.account("romeo", "secret");
    let socket = node.socket();
    let send =
        || run_command(&["send", "romeo@localhost", "x@spam.test", "hi", "--socket", &socket], "");
    assert_eq!(send().0, 0);
    node.configure("block = []", "block = ['*.net', 'spam.test']");
    let (exit, text) = reload(node);
    assert!(exit == 0 && text.contains("changed: s2s_manager.block"), "{text}");
    let (exit, text) = send();
    assert!(exit == 1 && text.contains("spam.test"), "{text}");
}
