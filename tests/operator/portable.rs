//! Real nodes and commands that do without the calls that only Linux has.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::accounts::online;
use crate::support::{JABIRU, Node, Nodes, deadline, files};

const PORTABLE: &str = "JABIRU_PORTABLE";

fn has_timerfd(node: &Node) -> bool {
    let open = fs::read_dir(format!("/proc/{}/fd", node.id())).expect("it runs").flatten();
    open.flat_map(|file| fs::read_link(file.path())).any(|to| to.ends_with("anon_inode:[timerfd]"))
}

fn command(node: &Node, args: &[&str]) -> String {
    let mut command = Command::new(JABIRU);
    deadline::succeed(command.args(args).env(PORTABLE, "1").env("JABIRU_SOCKET", node.socket()), "")
}

#[test]
fn nodes_chat_and_store_with_the_portable_fallbacks() {
    let mut nodes = Nodes::prepare(3, "[archive]\nenabled = true\n");
    nodes.list[1].configure("name = \"n1\"\n", "");
    for node in &mut nodes.list[..2] {
        node.placement.set(PORTABLE, "1");
    }
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    assert_eq!(Vec::from_iter(nodes.list.iter().map(has_timerfd)), [false, false, true]);
    let (one, two) = (&nodes.list[0], &nodes.list[1]);
    assert!(command(one, &["nodes"]).contains(&jabiru_host::process::host_name().to_lowercase()));

    for user in ["romeo", "juliet", "nurse"] {
        nodes.account(user, "secret");
    }
    let mut juliet = online(two, "juliet");
    let mut romeo = online(one, "romeo");
    romeo.send(b"<message to='juliet@localhost' type='chat'><body>at once</body></message>");
    juliet.read_until("at once");
    drop((romeo, juliet));
    command(one, &["send", "romeo@localhost", "nurse@localhost", "for later"]);
    let slot = command(one, &["user", "upload-slot", "romeo@localhost", "a", "5", "--json"]);
    let slot: Value = serde_json::from_str(&slot).expect("JSON");
    assert_eq!(files::put(one, slot["put"].as_str().expect("a URL"), b"hello"), 201);
    let backup = one.folder.join("backup").display().to_string();
    command(one, &["backup", &backup]);
    command(two, &["restore", &backup]);

    command(one, &["stop"]);
    assert_eq!(nodes.list[0].wait(), Some(0));
    nodes.list[1..].iter_mut().for_each(Node::kill);
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.wait_until_all_agree();
    for node in &nodes.list[..2] {
        assert!(command(node, &["message", "list", "juliet@localhost"]).contains("at once"));
        assert_eq!(command(node, &["offline", "nurse@localhost", "count"]), "1\n");
        assert_eq!(files::get(node, slot["get"].as_str().expect("a URL")).body, b"hello");
    }
}
