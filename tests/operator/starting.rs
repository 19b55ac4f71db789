//! `jabiru serve`: several nodes with one configuration, and what a start that fails says.

use jabiru::config::instance::Instance;
use jabiru::config::{Config, ConfigOrigin};
use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::support::{Node, Nodes};
use crate::{check, run_command};

fn config_of(node: &Node) -> String {
    format!("--config={}", node.folder.join("jabiru.toml").display())
}

/// The keys that a command names as it ends with `code`, sorted.
#[track_caller]
fn named_keys(args: &[&str], code: i32) -> Vec<String> {
    let (exit, text) = run_command(args, "");
    assert_eq!(exit, code, "{text}");
    let problems = text.lines().filter(|line| code == 2 || line.starts_with("jabiru: "));
    let mut keys = Vec::from_iter(problems.flat_map(|line| line.split(": ").nth(1)));
    keys.sort_unstable();
    keys.into_iter().map(Into::into).collect()
}

#[test]
fn failing_start_names_all_problems_with_their_keys() {
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let config = config_of(node);
    let loaded = Config::load(&[node.folder.join("jabiru.toml")], [], &[]).expect("valid");
    let mut expected = Vec::from_iter(loaded.listeners().into_iter().map(|(key, _)| key));
    assert!(expected.len() >= 5, "{expected:?}");
    expected.sort_unstable();
    let own_data = format!("--data-dir={}", node.folder.join("second").display());
    assert_eq!(named_keys(&["serve", &config, &own_data], 1), expected);

    expected.extend(["admin.socket", "server.data_dir"]);
    expected.sort_unstable();
    assert_eq!(named_keys(&["serve", &config], 1), expected);
    check(&["serve", &config], 1, "--port-offset 100");

    expected.extend(["cluster.cookie_file", "tls", "tls"]);
    expected.sort_unstable();
    let tls = "--set=tls=[{certificate='a',key='a'},{certificate='b',key='b'}]";
    assert_eq!(named_keys(&["serve", &config, "--set=cluster.cookie_file=none", tls], 1), expected);
    assert!(node.status().is_some(), "the first node still serves");
}

#[test]
fn second_node_does_not_take_the_socket_of_the_first() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    nodes.list[0].start();
    let socket = format!("--set=admin.socket={}", nodes.list[0].socket());
    assert_eq!(named_keys(&["serve", &config_of(&nodes.list[1]), &socket], 1), ["admin.socket"]);
    assert_eq!(nodes.list[0].status().expect("it answers")["from"], "n0");
}

#[test]
fn all_unknown_keys_and_wrong_types_are_named_at_once() {
    simulated!();
    let nodes = Nodes::prepare(1, "");
    let file = nodes.folder.path().join("mistakes.toml");
    let text = "[server]\ndomain = 'im'\n[[tls]]\ncert = 'a'\nkey = 'b'\n[c2s]\ndepth_max = 'x'\n\
        listen = ['nowhere']\n[dance]\nsteps = 3\n[domain.im.muc]\nenabled = 'no'\n";
    fs::write(&file, text).expect("writable");
    assert_eq!(
        named_keys(&["serve", "-c", file.to_str().expect("text"), "--set=cluster.phi=x"], 2)
            .join(" "),
        "c2s.depth_max c2s.listen cluster.phi dance domain.im.muc.enabled server.domain tls.cert"
    );
}

#[test]
fn without_a_configuration_one_line_names_init() {
    simulated!();
    for command in ["serve", "status", "check", "stop", "leave"] {
        let (exit, text) = run_command(&[command], "");
        assert_eq!((exit, text.lines().count()), (2, 1), "{text}");
        assert!(text.contains("`jabiru init`"), "{text}");
    }
    // flags alone are a configuration, whose mistakes count
    check(&["check", "--set=server.domains=['im']"], 2, "tls: no certificate");
}

/// The keys of all lists of addresses below `value`.
fn listen_keys(value: &serde_json::Value, key: &str) -> Vec<String> {
    match value.as_object() {
        Some(table) => table
            .iter()
            .flat_map(|(name, one)| listen_keys(one, &format!("{key}/{name}")))
            .collect(),
        None => Vec::from_iter((value.is_array() && key.ends_with("listen")).then(|| key.into())),
    }
}

#[test]
fn port_offset_moves_every_listener_of_the_configuration() {
    let nodes = Nodes::prepare(1, "");
    let folder = &nodes.list[0].folder;
    let keys = listen_keys(&serde_json::json!(Config::default()), "");
    assert!(keys.len() > 15, "{keys:?}");
    let flag = |(port, key): (u16, &String)| {
        format!("{}=['127.0.0.1:{port}', '127.0.0.1:0']", key[1..].replace('/', "."))
    };
    let trusted =
        ["c2s", "s2s", "component"].map(|one| format!("{one}.proxy_protocol.trusted=['::1']"));
    let origin = ConfigOrigin {
        files: vec![folder.join("jabiru.toml")],
        flags: (2_000..).zip(&keys).map(flag).chain(trusted).collect(),
        instance: Instance { port_offset: 100, data_dir: None },
    };
    let config = origin.load().expect("valid");
    assert_eq!(config.server.data_dir, folder.join("data-100"));
    assert_eq!(config.admin.socket, folder.join("data-100/control.sock"));
    let config = serde_json::json!(config);
    for (port, key) in (2_100..).zip(&keys) {
        let expected = serde_json::json!([format!("127.0.0.1:{port}"), "127.0.0.1:0"]);
        assert_eq!(config.pointer(key), Some(&expected), "{key}");
    }
}

#[test]
fn flags_of_serve_that_cannot_work_are_refused() {
    simulated!();
    let nodes = Nodes::prepare(1, "");
    let config = config_of(&nodes.list[0]);
    check(&["serve", &config, "--port-offset=65535"], 2, "--port-offset 65535: c2s.listen: port ");
    check(&["serve", &config, "--seed=a b"], 2, "expected a host");
    check(&["serve", &config, "--name=a b"], 2, "--name");
    check(&["stop", "--socket=a", "--port-offset=100"], 2, "cannot be used with --socket");
    check(&["user", "list", "--socket=a", "--data-dir=b"], 2, "cannot be used with --socket");
    check(&["cookie", "--data-dir=b"], 2, "cannot be used with cookie");
}
