//! A healthy cluster logs no warning, and its log lines are words, from its first start to its stop.

use std::io::Write;
use std::time::Duration;

use jabiru::cluster::driver::seeds::PLANNED_ABSENCE_MAX;
use jabiru::cluster::protocol::Protocol;
use jabiru_host::net::blocking::TcpStream;
use jabiru_simulator::simulated;

use crate::support::crowds::{enter_room, open_room, room_message};
use crate::support::raw::Raw;
use crate::support::resumption::{ResumableClient, juliet, send_numbered};
use crate::support::{Node, Nodes, Placement, wait_for};

const ROOM: &str = "hall@conference.localhost";

/// The time that an operator takes to get to the next machine, or to install a package.
const OPERATOR_TIME: Duration = Duration::from_secs(10);

/// Whether a line has what `{:?}` makes of a struct, a variant or a list: `Moved { `, `Some(`,
/// `=[` or `=Socket`.
fn has_debug_form(line: &str) -> bool {
    let is_type_name = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_uppercase())
            && word.contains(|letter: char| letter.is_ascii_lowercase())
            && word.chars().all(|letter| letter.is_ascii_alphanumeric())
    };
    let ends_with_type =
        |text: &str| text.rsplit([' ', '=', '(', '[']).next().is_some_and(is_type_name);
    let is_opened =
        |opening| line.match_indices(opening).any(|(at, _)| ends_with_type(&line[..at]));
    let has_bare_value = line
        .split(' ')
        .any(|word| word.split_once('=').is_some_and(|(_, value)| is_type_name(value)));
    let has_list = line.match_indices("=[").any(|(at, _)| !line[at..].starts_with("=[::"));
    is_opened("(") || is_opened(" {") || has_bare_value || has_list
}

#[test]
fn debug_forms_are_told_from_words() {
    for line in
        ["port=Stream(DirectTls)", "front=Socket", "drained=Moved { moved: 1 }", "a=[\"b\"]"]
    {
        assert!(has_debug_form(line), "{line}");
    }
    assert!(!has_debug_form("INFO jabiru::server: accepting clients (STARTTLS) address=[::]:5222"));
}

/// Lets simulated time pass, in which the nodes must stay quiet.
fn take_time() {
    std::thread::sleep(OPERATOR_TIME);
}

/// Waits until `jabiru status` succeeds, as it does when nothing is wrong.
fn wait_until_well(nodes: &Nodes) {
    nodes.wait_until_all_agree();
    let node = nodes.list.iter().find(|node| node.is_running()).expect("a node runs");
    wait_for("the status is good", || node.run(&["status"], "").status.success());
}

/// Juliet writes to Romeo, to their room and to an account that is offline, from this node.
fn chat(nodes: &Nodes, at: usize, romeo: &mut ResumableClient, number: usize) {
    let mut juliet = juliet(nodes, at);
    juliet.send(enter_room(ROOM, "juliet").as_bytes());
    juliet.read_until("<subject");
    send_numbered(&mut juliet, "tybalt@localhost", number);
    send_numbered(&mut juliet, "romeo@localhost", number);
    romeo.read_until(&format!("word {number}."));
    juliet.send(room_message(ROOM, &format!("all {number}.")).as_bytes());
    romeo.read_until(&format!("all {number}."));
    romeo.acknowledge();
    log_out(juliet);
}

fn log_out(mut client: Raw) {
    client.send(b"</stream:stream>");
    client.read_until_closed();
}

#[track_caller]
fn resume(romeo: &mut ResumableClient, nodes: &Nodes, at: usize) {
    romeo.raw.read_until_closed();
    let answer = romeo.resume(nodes, at);
    assert!(answer.starts_with("<resumed"), "{answer}");
}

#[test]
fn healthy_cluster_is_quiet_from_its_start_to_its_stop() {
    simulated!();
    let mut nodes = Nodes::prepare_at(Placement::separate(4), "");
    let seed = |node: &Node| format!("'{}:{}'", node.placement.host, node.ports.mesh);
    let seeds = format!("[{}, {}]", seed(&nodes.list[0]), seed(&nodes.list[1]));
    for node in &mut nodes.list {
        node.placement.set("JABIRU_CLUSTER__SEEDS", &seeds);
        node.configure("[cluster]", &format!("[cluster]\nprotocol_max = {}", Protocol::OLDEST));
    }

    // three servers from nothing
    for node in &mut nodes.list[..3] {
        node.start();
        take_time();
    }
    wait_until_well(&nodes);
    for (user, password) in [("romeo", "r0m30"), ("juliet", "jul13t"), ("tybalt", "tyb4lt")] {
        nodes.account(user, password);
    }
    let mut romeo = ResumableClient::online(&nodes, 0, "phone");
    romeo.raw.send((enter_room(ROOM, "romeo") + &open_room(ROOM)).as_bytes());
    romeo.read_until("id='open'");
    chat(&nodes, 1, &mut romeo, 0);

    // a fourth node, a backup and a reload
    nodes.list[3].start();
    wait_until_well(&nodes);
    chat(&nodes, 3, &mut romeo, 1);
    let backup = nodes.folder.path().join("backup");
    nodes.list[0].jabiru(&["backup", backup.to_str().expect("text")], "");
    nodes.list[0].jabiru(&["reload"], "");

    // an upgrade, in which Romeo is always on the node that is next
    for at in 0..4 {
        let next = (at + 1) % 4;
        nodes.list[at].jabiru(&["drain", "--deadline", "10s"], "");
        resume(&mut romeo, &nodes, next);
        nodes.list[at].stop();
        take_time();
        chat(&nodes, next, &mut romeo, 2 + at);
        nodes.list[at].configure(&format!("protocol_max = {}", Protocol::OLDEST), "");
        nodes.list[at].start();
        wait_until_well(&nodes);
    }

    // drains that are cancelled, and a node that leaves
    nodes.list[0].jabiru(&["drain"], "");
    take_time();
    nodes.list[0].jabiru(&["undrain"], "");
    nodes.list[1].jabiru(&["drain", "--deadline", "10m"], "");
    nodes.list[1].jabiru(&["undrain"], "");
    nodes.list[0].jabiru(&["leave", "n3"], "");
    assert_eq!(nodes.list[3].wait(), Some(0));
    wait_until_well(&nodes);
    chat(&nodes, 2, &mut romeo, 6);
    log_out(romeo.raw);

    // the whole cluster stops, starts and stops
    nodes.list[..3].iter_mut().for_each(Node::stop);
    for node in &mut nodes.list[..3] {
        take_time();
        node.start();
    }
    wait_until_well(&nodes);
    for node in &mut nodes.list[..3] {
        take_time();
        node.stop();
    }

    let mut faults = Vec::new();
    for node in &nodes.list {
        let log = node.log();
        assert!(log.contains(" INFO "), "the log of {} has levels: {log}", node.name);
        // the key stands in for the older version
        let lines = log.lines().filter(|line| !line.contains("remove `[cluster] protocol_max`"));
        let lines = lines.filter(|line| !line.contains(" INFO ") || has_debug_form(line));
        faults.extend(lines.map(|line| format!("{}: {line}", node.name)));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Real nodes test their seeds before they have heard of them.
#[test]
fn connection_that_only_tests_the_cluster_port_is_no_warning() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let connect = || TcpStream::connect((node.placement.host, node.ports.mesh)).expect("a port");
    drop(connect());
    take_time();
    assert!(!node.log().contains(" WARN "), "{}", node.log());
    let mut stranger = connect();
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("sent");
    wait_for("the stranger is logged", || node.log().contains("refused a connection"));
}

#[test]
fn node_that_stays_stopped_or_never_starts_is_a_warning() {
    simulated!();
    let mut nodes = Nodes::prepare(3, "");
    nodes.list[..2].iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.list[1].stop();
    let warnings = || nodes.list[0].log().matches(" WARN ").count();
    std::thread::sleep(PLANNED_ABSENCE_MAX - OPERATOR_TIME);
    assert_eq!(warnings(), 0);
    std::thread::sleep(3 * OPERATOR_TIME);
    let log = nodes.list[0].log();
    for expected in ["`jabiru leave n1`", "correct `[cluster] seeds`", "no other node answers"] {
        assert!(
            log.lines().any(|line| line.contains(" WARN ") && line.contains(expected)),
            "{log}"
        );
    }
}
