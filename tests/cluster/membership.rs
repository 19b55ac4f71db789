//! Nodes join, leave, are removed and come back. A second node with the same name is refused.
//! Cookies and addresses change while the cluster runs.

use std::time::Instant;

use jabiru_host::fs;
use jabiru_host::net::blocking::{TcpListener, TcpStream};
use jabiru_simulator::simulated;
use jabiru_store::engine::embedded::EmbeddedStore;

use crate::drain::run_command;
use crate::support::raw::Raw;
use crate::support::{self, Nodes, run, succeed, wait_for};

/// Nodes that do not know each other.
fn prepare_without_seeds(count: usize) -> Nodes {
    let nodes = Nodes::prepare(count, "");
    for node in &nodes.list {
        let path = node.folder.join("jabiru.toml");
        let text = fs::read_to_string(&path).expect("a config");
        let lines = text.lines().map(|line| match line.starts_with("seeds") {
            true => "seeds = []",
            false => line,
        });
        fs::write(&path, lines.collect::<Vec<_>>().join("\n")).expect("writable");
    }
    nodes
}

fn seed(nodes: &Nodes, at: usize) -> String {
    format!("127.0.0.1:{}", nodes.list[at].ports.mesh)
}

fn add_account(nodes: &Nodes, at: usize, user: &str) {
    nodes.list[at].jabiru(&["user", "add", &format!("{user}@localhost")], "secret");
}

/// Runs a command that must fail, and returns what it prints.
#[track_caller]
fn run_refused(nodes: &Nodes, at: usize, args: &[&str]) -> String {
    let socket = format!("--socket={}", nodes.list[at].socket());
    let (command, rest) = args.split_first().expect("a command");
    let output = run(&[&[*command, &socket], rest].concat(), "");
    assert_eq!(output.status.code(), Some(1), "{args:?}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The state of each node, as `jabiru nodes` shows it.
fn states(nodes: &Nodes, at: usize) -> Vec<String> {
    let text = nodes.list[at].jabiru(&["nodes", "--json"], "");
    let list: Vec<serde_json::Value> = serde_json::from_str(&text).expect("JSON");
    let state = |node: &serde_json::Value| {
        format!("{} {}", node["node"].as_str().unwrap_or(""), node["state"].as_str().unwrap_or(""))
    };
    list.iter().map(state).collect()
}

#[test]
fn running_nodes_join_without_losing_accounts() {
    simulated!();
    let mut nodes = prepare_without_seeds(3);
    nodes.list.iter_mut().for_each(support::Node::start);
    for (at, user) in ["romeo", "juliet", "nurse"].into_iter().enumerate() {
        add_account(&nodes, at, user);
        wait_for("the node has only its own account", || nodes.list[at].accounts().len() == 1);
    }
    // two nodes join each other at the same time
    let (one, two) = (seed(&nodes, 0), seed(&nodes, 1));
    std::thread::scope(|scope| {
        scope.spawn(|| nodes.list[1].jabiru(&["join", &one], ""));
        scope.spawn(|| nodes.list[2].jabiru(&["join", &two], ""));
    });
    nodes.wait_until_all_agree();
    let all = ["juliet@localhost", "nurse@localhost", "romeo@localhost"];
    nodes.list.iter().for_each(|node| assert_eq!(node.accounts(), all, "{}", node.name));
    // joining again changes nothing
    assert!(nodes.list[1].jabiru(&["join", &one], "").contains("is together with n0"));
    assert!(run_refused(&nodes, 1, &["join", "127.0.0.1:9"]).contains("no other node answers"));
    // nodes that have joined by a command find each other again after a restart, in any order
    nodes.list[0].kill();
    nodes.list[2].kill();
    nodes.list[2].start();
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    assert_eq!(states(&nodes, 0), ["n0 serving", "n1 serving", "n2 serving"]);
}

#[test]
fn three_nodes_join_at_once_while_users_chat() {
    simulated!();
    const COUNT: usize = 2_000;
    let mut nodes = prepare_without_seeds(4);
    nodes.list.iter_mut().for_each(support::Node::start);
    for user in ["romeo", "juliet"] {
        add_account(&nodes, 0, user);
    }
    let mut juliet = Raw::direct(&nodes.list[0]);
    juliet.bind("juliet", "secret", "balcony");
    juliet.send(b"<presence/>");
    juliet.read_until("<presence");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "secret", "garden");
    let seed = seed(&nodes, 0);
    let list = &nodes.list;
    let received = std::thread::scope(|scope| {
        let joins = list[1..].iter().map(|node| scope.spawn(|| node.jabiru(&["join", &seed], "")));
        let joins: Vec<_> = joins.collect();
        scope.spawn(move || {
            for number in 0..COUNT {
                let to = "juliet@localhost/balcony";
                let message = format!(
                    "<message type='chat' id='m{number}' to='{to}'><body>{number}</body></message>"
                );
                romeo.send(message.as_bytes());
            }
            romeo
                .send(b"<iq type='get' id='end' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
            assert!(!romeo.read_until("id='end'").contains("type='error'"), "no message bounces");
        });
        let received = scope.spawn(move || juliet.read_until(&format!("id='m{}'", COUNT - 1)));
        for join in joins {
            assert!(join.join().expect("no panic").contains("is together with n0"));
        }
        received.join().expect("all messages arrive")
    });
    let ids =
        received.split("id='m").skip(1).filter_map(|rest| rest.split('\'').next()?.parse().ok());
    assert_eq!(ids.collect::<Vec<usize>>(), (0..COUNT).collect::<Vec<_>>(), "each once, in order");
    nodes.wait_until_all_agree();
    assert_eq!(nodes.list[3].accounts(), ["juliet@localhost", "romeo@localhost"]);
}

#[test]
fn node_leaves_and_joins_again() {
    simulated!();
    let mut nodes = Nodes::start(3);
    add_account(&nodes, 0, "romeo");
    nodes.wait_until_all_agree();
    // two nodes remove the same node at the same time
    std::thread::scope(|scope| {
        for at in [0, 1] {
            let nodes = &nodes;
            scope.spawn(move || {
                let printed = nodes.list[at].jabiru(&["leave", "n2"], "");
                assert!(
                    printed.contains("n2 has left") || printed.contains("n2 had left"),
                    "{printed}"
                );
            });
        }
    });
    let store = nodes.list[2].folder.join("data/store.redb");
    assert!(fs::exists(&store));
    assert!(!EmbeddedStore::is_in_use(&store), "the store is unlocked when the command returns");
    assert_eq!(nodes.list[2].wait(), Some(0), "the node exits cleanly");
    nodes.wait_until_all_agree();
    assert_eq!(states(&nodes, 0), ["n0 serving", "n1 serving", "n2 removed"]);
    // the cluster refuses the removed node, which says so
    nodes.list[2].spawn();
    wait_for("the node reports its removal", || {
        let socket = format!("--socket={}", nodes.list[2].socket());
        let printed = run(&["status", &socket], "");
        String::from_utf8_lossy(&printed.stderr).contains("n2 was removed from the cluster")
    });
    nodes.wait_until_those_agree(&[0, 1]);
    let seed_address = seed(&nodes, 0);
    let printed = nodes.list[2].jabiru(&["join", &seed_address], "");
    assert!(printed.contains("n2 is together with n0"), "{printed}");
    nodes.wait_until_all_agree();
    assert_eq!(nodes.list[2].accounts(), ["romeo@localhost"]);
    // this time the node itself leaves
    assert!(nodes.list[2].jabiru(&["leave"], "").contains("n2 has left"));
    assert_eq!(nodes.list[2].wait(), Some(0));
    assert!(nodes.list[0].jabiru(&["leave", "n2"], "").contains("had left already"));
    // the last node has no other one to hand its work to
    nodes.list[1].jabiru(&["leave"], "");
    assert_eq!(nodes.list[1].wait(), Some(0));
    assert!(run_refused(&nodes, 0, &["leave"]).contains("no other node serves"));
    assert_eq!(nodes.list[0].accounts(), ["romeo@localhost"]);
}

/// Whether a connection to the port of clients is refused.
fn refuses_clients(node: &support::Node) -> bool {
    let tried = TcpStream::connect((node.placement.host, node.ports.plain));
    tried.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}

#[test]
fn removed_node_refuses_clients() {
    simulated!();
    let mut nodes = Nodes::start(2);
    add_account(&nodes, 0, "romeo");
    nodes.list[1].jabiru(&["leave"], "");
    assert_eq!(nodes.list[1].wait(), Some(0));
    nodes.list[1].spawn();
    wait_for("the node refuses clients", || {
        nodes.list[1].is_listening() && refuses_clients(&nodes.list[1])
    });
    let answer = nodes.list[1].http("/readyz");
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    assert!(answer.ends_with("not ready: removed\n"), "{answer}");
    nodes.list[1].jabiru(&["join", &seed(&nodes, 0)], "");
    assert!(nodes.list[1].http("/readyz").ends_with("\r\nready\n"));
    let direct = (nodes.list[1].placement.host, nodes.list[1].ports.direct);
    wait_for("the node accepts clients", || TcpStream::connect(direct).is_ok());
    Raw::direct(&nodes.list[1]).bind("romeo", "secret", "garden");
}

#[test]
fn stopped_node_can_be_started_at_once() {
    let mut nodes = Nodes::start(2);
    let program = support::JABIRU;
    for command in ["stop", "stop", "stop", "leave"] {
        let process = nodes.list[1].id();
        nodes.list[1].jabiru(&[command], "");
        let state = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        // a zombie: its parent, this test, has not read its exit code yet
        assert!(state.contains(") Z "), "{program} {command} returned while the node ran: {state}");
        assert_eq!(nodes.list[1].wait(), Some(0));
        nodes.list[1].spawn();
        if command == "stop" {
            nodes.list[1].wait_until_serving();
            nodes.wait_until_all_agree();
        }
    }
}

/// Why a new node does not serve yet; `None`: it is ready, or does not answer.
fn not_ready_reason(node: &support::Node) -> Option<String> {
    let answer = node.is_listening().then(|| node.http("/readyz"))?;
    let (_, reason) = answer.split_once("not ready: joining: ")?;
    Some(reason.to_owned())
}

#[test]
fn new_node_serves_only_after_join_or_bootstrap() {
    simulated!();
    let mut nodes = Nodes::prepare(3, "");
    for node in &nodes.list[1..] {
        let cookie = node.folder.join("cookie");
        succeed(&["cookie", "--write", cookie.to_str().expect("a UTF-8 path")], "");
        node.configure("../cookie", "cookie");
    }
    // nothing listens at the second address
    let (first, second) = (seed(&nodes, 0), format!("127.0.0.1:{}", support::free_port()));
    let seeds = |node: &support::Node| {
        let text = fs::read_to_string(node.folder.join("jabiru.toml")).expect("a config");
        text.lines().find(|line| line.starts_with("seeds")).expect("seeds").to_owned()
    };
    nodes.list[1].configure(&seeds(&nodes.list[1]), &format!("seeds = [\"{first}\"]"));
    nodes.list[2].configure(&seeds(&nodes.list[2]), &format!("seeds = [\"{second}\"]"));
    // the first node is itself a seed, and finds no other one
    nodes.list[0].start();
    wait_for("the first node serves", || nodes.list[0].http("/readyz").ends_with("\r\nready\n"));
    nodes.list[1..].iter_mut().for_each(support::Node::start);
    for (at, address, reason) in [(1, &*first, "cookie"), (2, &*second, "")] {
        let node = &nodes.list[at];
        wait_for("the node reports why it is not ready", || not_ready_reason(node).is_some());
        let printed = not_ready_reason(node).expect("the node is still not ready");
        assert!(printed.contains(address) && printed.contains(reason), "{printed}");
        wait_for("the node refuses clients", || refuses_clients(node));
        let status = refused_status(node);
        assert!(status.contains("does not serve yet") && status.contains(address), "{status}");
        assert!(node.log().contains("this node does not serve yet"));
        node.jabiru(&["bootstrap"], "");
        assert!(node.http("/readyz").ends_with("\r\nready\n"));
        wait_for("the node accepts clients", || !refuses_clients(node));
    }
    // a node that has served once serves alone after a restart
    nodes.list[1].kill();
    nodes.list[1].start();
    wait_for("the node serves", || nodes.list[1].http("/readyz").ends_with("\r\nready\n"));
}

/// Runs `jabiru status`, which must fail, and returns what it prints.
fn refused_status(node: &support::Node) -> String {
    let output = run(&["status", &format!("--socket={}", node.socket())], "");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn lost_node_is_reported_until_it_returns_or_is_removed() {
    simulated!();
    let mut nodes = Nodes::start(3);
    let metric_is = |nodes: &Nodes, count: usize| {
        let line = format!("jabiru_cluster_nodes_gone {count}");
        nodes.list[0].http("/metrics").lines().any(|one| one == line)
    };
    wait_for("no node counts as gone", || metric_is(&nodes, 0));
    nodes.list[2].kill();
    wait_for("the node counts as gone", || metric_is(&nodes, 1));
    nodes.wait_until_those_agree(&[0, 1]);
    let status = refused_status(&nodes.list[0]);
    let line = status.lines().find(|line| line.starts_with("n2 ")).expect("a line").to_owned();
    assert!(line.split_whitespace().nth(1) == Some("gone"), "{status}");
    assert!(status.contains("n2 has been gone for"), "{status}");
    assert!(status.contains("`jabiru leave n2`"), "{status}");
    wait_for("a warning is logged", || {
        let log = nodes.list[0].log();
        log.lines().any(|line| line.contains("WARN") && line.contains("jabiru leave n2"))
    });
    nodes.list[2].start();
    nodes.wait_until_all_agree();
    wait_for("no node counts as gone", || metric_is(&nodes, 0));
    wait_for("the status reports no problem", || run_command(&nodes.list[0], &["status"]).0 == 0);
    nodes.list[2].kill();
    wait_for("the node counts as gone", || metric_is(&nodes, 1));
    nodes.list[0].jabiru(&["leave", "n2"], "");
    wait_for("the status reports no problem", || run_command(&nodes.list[0], &["status"]).0 == 0);
}

#[test]
fn removed_dead_node_cannot_return_by_itself() {
    simulated!();
    let mut nodes = Nodes::start(3);
    nodes.list[2].kill();
    wait_for("the node is gone", || states(&nodes, 0) == ["n0 serving", "n1 serving", "n2 gone"]);
    assert!(run_refused(&nodes, 0, &["leave", "n9"]).contains("no node n9 is known; there are n0"));
    let printed = nodes.list[1].jabiru(&["leave", "n2"], "");
    assert!(printed.contains("n2 was gone, and is removed"), "{printed}");
    // it starts while the others are down, so it learns of its removal later
    let mut others: Vec<_> = nodes.list.drain(..2).collect();
    others.iter_mut().for_each(support::Node::kill);
    nodes.list[0].start();
    others.iter_mut().for_each(support::Node::start);
    assert_eq!(nodes.list[0].wait(), Some(1), "the node exits: {}", nodes.list[0].log());
    assert!(nodes.list[0].log().contains("this node was removed from the cluster"));
    nodes.list.splice(..0, others);
    nodes.wait_until_all_agree();
}

#[test]
fn second_node_with_the_same_name_is_refused() {
    simulated!();
    let mut nodes = Nodes::start(2);
    let before = nodes.list[0].status().expect("a status")["nodes"].clone();
    // a copy of a machine with its disk
    let copy = nodes.folder.path().join("copy");
    copy_all(&nodes.list[1].folder, &copy);
    let text = fs::read_to_string(copy.join("jabiru.toml")).expect("a config");
    let ports = support::ports();
    let old = nodes.list[1].ports;
    let text = [
        (old.mesh, ports.mesh),
        (old.plain, ports.plain),
        (old.direct, ports.direct),
        (old.http, ports.http),
        (old.web, ports.web),
    ]
    .iter()
    .fold(text, |text, (old, new)| {
        // the seeds stay the same
        let (listens, seeds): (Vec<&str>, Vec<&str>) =
            text.lines().partition(|line| !line.starts_with("seeds"));
        let listens = listens.join("\n").replace(&old.to_string(), &new.to_string());
        listens.replace("[cluster]", &format!("[cluster]\n{}", seeds.join("\n")))
    });
    fs::write(copy.join("jabiru.toml"), text).expect("writable");
    let config = copy.join("jabiru.toml");
    let begin = Instant::now();
    let refused = run(&["serve", "-c", config.to_str().expect("a UTF-8 path")], "");
    let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1), "{printed}");
    assert!(printed.contains("another running node of the cluster has this name"), "{printed}");
    assert!(
        printed.contains("if its data directory is a copy, it needs an empty one"),
        "{printed}"
    );
    println!("refused after {:?}", begin.elapsed());
    let after = nodes.list[0].status().expect("a status")["nodes"].clone();
    let ids = |nodes: &serde_json::Value| {
        let nodes = nodes.as_array().cloned().unwrap_or_default();
        nodes.iter().map(|node| (node["node"].clone(), node["state"].clone())).collect::<Vec<_>>()
    };
    assert_eq!(ids(&before), ids(&after));
    let events = nodes.list[0].jabiru(&["events"], "");
    assert!(!events.contains("was started anew"), "a node was replaced: {events}");
    // a node that has died can be started again at once, with the same data
    nodes.list[1].kill();
    nodes.list[1].start();
    nodes.wait_until_all_agree();
}

#[test]
fn cookie_is_changed_without_downtime() {
    simulated!();
    let mut nodes = Nodes::start(3);
    let path = nodes.folder.path().join("cookie");
    let old = fs::read_to_string(&path).expect("a cookie").trim().to_owned();
    let new = succeed(&["cookie"], "").trim().to_owned();
    // each node has a file of its own, because an operator cannot change all at the same time
    let files: Vec<_> = nodes.list.iter().map(|node| node.folder.join("cookie")).collect();
    nodes.list.iter_mut().for_each(support::Node::kill);
    for (node, file) in nodes.list.iter().zip(&files) {
        fs::copy(&path, file).expect("copied");
        node.configure("cookie_file = \"../cookie\"", "cookie_file = \"cookie\"");
    }
    nodes.list.iter_mut().for_each(support::Node::start);
    nodes.wait_until_all_agree();
    let before = [nodes.list[0].id(), nodes.list[2].id()];
    // the salt of an unknown user must not change with the cookies, or it would show that the
    // account does not exist
    let salts = |nodes: &Nodes| {
        nodes.list.iter().map(|node| Raw::direct(node).salt("nobody")).collect::<Vec<_>>()
    };
    let salt = vec![Raw::direct(&nodes.list[0]).salt("nobody"); 3];
    for (step, text) in
        [format!("{old}\n{new}"), format!("{new}\n{old}"), new.clone()].iter().enumerate()
    {
        for (at, file) in files.iter().enumerate() {
            fs::write(file, text).expect("written");
            wait_for("the cookie file is read", || cookies_read(&nodes.list[at]) == step + 1);
            nodes.wait_until_all_agree();
            // a node that starts during the change is accepted
            if at == 1 {
                nodes.list[1].kill();
                nodes.list[1].start();
                nodes.wait_until_all_agree();
            }
            assert_eq!(salts(&nodes), salt, "cookies of step {step}, at {at}");
        }
    }
    assert_eq!(
        before,
        [nodes.list[0].id(), nodes.list[2].id()],
        "the other nodes have not restarted"
    );
    // the old cookie is no longer accepted
    nodes.list[1].kill();
    fs::write(&files[1], &old).expect("written");
    nodes.list[1].start();
    wait_for("the old cookie is refused", || {
        nodes.list[1].log().contains("does not have our cookie")
    });
    nodes.wait_until_those_agree(&[0, 2]);
}

#[test]
fn status_reports_different_configurations() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    nodes.list[1].configure("[sasl]", "[register]\nenabled = true\n[sasl]");
    nodes.list.iter_mut().for_each(support::Node::start);
    wait_for("the difference is reported", || {
        let verdict = nodes.list[0].verdict().unwrap_or_default();
        verdict == "2 nodes: n1 has a different configuration from n0: register"
    });
}

#[test]
fn node_moves_to_another_address() {
    simulated!();
    let mut nodes = Nodes::start(3);
    let ports = support::ports();
    let node = &mut nodes.list[2];
    node.kill();
    let before = format!("listen = \"127.0.0.1:{}\"", node.ports.mesh);
    node.configure(&before, &format!("listen = \"127.0.0.2:{}\"", ports.mesh));
    node.start();
    nodes.wait_until_all_agree();
    let text = nodes.list[0].jabiru(&["nodes"], "");
    assert!(text.contains(&format!("127.0.0.2:{}", ports.mesh)), "{text}");
}

/// How often a node has read changed cookies, since its first start.
fn cookies_read(node: &support::Node) -> usize {
    // counted in the log, because a killed node may not have saved its last event
    node.log().matches("cookies read again").count()
}

/// Copies a folder with its subfolders.
fn copy_all(from: &std::path::Path, to: &std::path::Path) {
    fs::create_dir_all(to).expect("writable");
    for entry in fs::read_dir(from).expect("readable") {
        let entry = entry.expect("readable");
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        match entry.metadata().expect("a type") {
            kind if kind.is_dir() => copy_all(&path, &target),
            kind if kind.is_file() => drop(fs::copy(path, target).expect("copied")),
            // the control socket is not copied
            _ => {}
        }
    }
}

#[test]
fn silent_seed_is_reported() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    let host = nodes.list[0].placement.host;
    let seed = format!("{host}:{}", support::free_port());
    nodes.list[0].configure("seeds = [", &format!("seeds = [\"{seed}\", "));
    nodes.list.iter_mut().for_each(support::Node::start);
    nodes.wait_until_all_agree();
    let metric_is = |nodes: &Nodes, count: usize| {
        let line = format!("jabiru_cluster_seeds_silent {count}");
        nodes.list[0].http("/metrics").lines().any(|one| one == line)
    };
    wait_for("the seed counts as silent", || metric_is(&nodes, 1));
    wait_for("the other node reports the seed", || {
        let status = run_command(&nodes.list[1], &["status"]).1;
        status.contains(&seed) && status.contains("a seed of n0")
    });
    // until then, its node may be about to start
    let time_max = jabiru::cluster::driver::seeds::PLANNED_ABSENCE_MAX + support::STEP_TIME_MAX;
    support::wait_within(time_max, "a warning is logged", || {
        nodes.list[0].log().lines().any(|line| line.contains("WARN") && line.contains(&seed))
    });
    let listener = TcpListener::bind(&seed).expect("a free port");
    wait_for("the seed no longer counts as silent", || metric_is(&nodes, 0));
    drop(listener);
}
