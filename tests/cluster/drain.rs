//! Nodes that stop or drain: their clients go to other nodes and lose nothing.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::thread;

use crate::crowd::name;
use crate::support::raw::{HEADER, Raw, greet};
use crate::support::{self, Node, Nodes, run, wait_for};

fn log_in(node: &Node, user: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", resource);
    raw
}

fn available(node: &Node, user: &str, resource: &str) -> Raw {
    let mut raw = log_in(node, user, resource);
    raw.say(b"<presence/>");
    raw.hear(&format!("from='{user}@localhost/{resource}'"));
    raw
}

fn chat(to: &str, text: &str) -> String {
    format!("<message type='chat' to='{to}@localhost' id='{text}'><body>{text}</body></message>")
}

/// A running command that may take long.
struct RunningCommand(std::process::Child);

impl RunningCommand {
    fn begin(node: &Node, args: &[&str]) -> RunningCommand {
        let mut command = std::process::Command::new(support::JABIRU);
        let command = command.args(args).arg("--socket").arg(node.socket());
        RunningCommand(command.stderr(std::process::Stdio::null()).spawn().expect("it starts"))
    }

    fn has_ended_with(&mut self, code: i32) -> bool {
        let ended = self.0.try_wait().expect("it is ours");
        ended.is_some_and(|ended| {
            assert_eq!(ended.code(), Some(code));
            true
        })
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // the command may have ended already
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The exit code and the output of a command.
pub(crate) fn run_command(node: &Node, args: &[&str]) -> (i32, String) {
    let socket = format!("--socket={}", node.socket());
    let output = run(&[args, &[&socket]].concat(), "");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&text).into_owned())
}

#[test]
fn messages_sent_while_a_node_stops_are_not_lost() {
    let mut nodes = Nodes::start(2);
    ["romeo", "juliet", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut romeo = available(&nodes.list[0], "romeo", "orchard");
    let mut juliet = available(&nodes.list[1], "juliet", "balcony");
    thread::scope(|scope| {
        let stopping = scope.spawn(|| run_command(&nodes.list[0], &["stop"]));
        let last = romeo.hear("</stream:stream>");
        assert!(last.contains("<reset xmlns='urn:ietf:params:xml:ns:xmpp-streams'/>"), "{last}");
        romeo.say(chat("juliet", "one").as_bytes());
        romeo.say(chat("nurse", "two").as_bytes());
        romeo.say(b"<presence to='juliet@localhost/balcony'/></stream:stream>");
        let heard = juliet.hear("</message>");
        assert!(heard.contains("id='one'"), "{heard}");
        let (code, words) = stopping.join().expect("it ends");
        assert_eq!(
            (code, words.as_str()),
            (0, "n0 has stopped: 1 session asked to connect again\n")
        );
    });
    assert_eq!(nodes.list[0].wait(), Some(0));
    let mut nurse = log_in(&nodes.list[1], "nurse", "room");
    nurse.say(b"<presence/>");
    assert!(nurse.hear("</message>").contains("id='two'"), "kept for whoever is away");
    // no node lists romeo as online
    juliet.say(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    assert!(!juliet.hear("id='p'").contains("from='romeo"));
}

#[test]
fn last_node_stores_messages_before_it_stops() {
    const FRIENDS: usize = 20;
    let mut nodes = Nodes::start(1);
    nodes.account("romeo", "secret");
    make_accounts(&nodes.list[0], FRIENDS);
    let mut romeo = available(&nodes.list[0], "romeo", "orchard");
    thread::scope(|scope| {
        let stopping = scope.spawn(|| run_command(&nodes.list[0], &["stop"]));
        assert!(romeo.hear("</stream:stream>").contains("<system-shutdown"));
        // too many for a single commit of the store
        let friends = (0..20).flat_map(|_| (0..FRIENDS).map(name));
        let words: String = friends.map(|friend| chat(&friend, "farewell")).collect();
        romeo.say(format!("{words}</stream:stream>").as_bytes());
        drop(romeo);
        assert_eq!(stopping.join().expect("it ends").0, 0);
    });
    assert_eq!(nodes.list[0].wait(), Some(0));
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    for friend in (0..FRIENDS).map(name) {
        let account = format!("{friend}@localhost");
        assert_eq!(nodes.list[0].jabiru(&["offline", &account, "count"], ""), "20\n");
    }
}

/// How long a node is frozen. Envelopes that arrive after this time are too old, so they have to be
/// sent again.
const FREEZE: std::time::Duration = std::time::Duration::from_millis(450);

#[test]
fn stopping_node_waits_for_its_deliveries() {
    let mut nodes = Nodes::start(2);
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut romeo = available(&nodes.list[0], "romeo", "orchard");
    let mut juliet = available(&nodes.list[1], "juliet", "balcony");
    thread::scope(|scope| {
        let stopping = scope.spawn(|| run_command(&nodes.list[0], &["stop"]));
        romeo.hear("</stream:stream>");
        nodes.list[1].signal("-STOP");
        romeo.say(format!("{}</stream:stream>", chat("juliet", "one")).as_bytes());
        // the node now waits only for the message
        drop(romeo);
        thread::sleep(FREEZE);
        nodes.list[1].signal("-CONT");
        assert_eq!(stopping.join().expect("it ends").0, 0);
    });
    assert_eq!(nodes.list[0].wait(), Some(0));
    // if the frozen node was believed to be dead, the message has been returned and stored
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    assert!(juliet.hear("</message>").contains("id='one'"));
}

#[test]
fn sigterm_stops_a_node_in_order() {
    let mut nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let mut romeo = available(&nodes.list[0], "romeo", "orchard");
    nodes.list[0].signal("-TERM");
    assert!(romeo.hear("</stream:stream>").contains("<reset"));
    romeo.say(b"</stream:stream>");
    assert_eq!(nodes.list[0].wait(), Some(0));
}

#[test]
fn drained_node_redirects_clients() {
    let mut nodes = Nodes::prepare(3, "");
    // two of the three nodes have a public address; the other of the two gets the clients
    for at in [0, 1] {
        let address =
            format!("[c2s]\npublic_address = \"127.0.0.1:{}\"", nodes.list[at].ports.plain);
        nodes.list[at].configure("[c2s]", &address);
    }
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "secret");
    let [n0, n1, n2] = [&nodes.list[0], &nodes.list[1], &nodes.list[2]];
    let place = format!(
        "<see-other-host xmlns='urn:ietf:params:xml:ns:xmpp-streams'>127.0.0.1:{}</see-other-host>",
        n1.ports.plain
    );
    let mut romeo = available(n0, "romeo", "orchard");
    let (code, words) = run_command(n0, &["drain"]);
    assert_eq!(code, 0, "{words}");
    assert!(
        words.starts_with("n0 drains: new clients go to other nodes, 1 session stays"),
        "{words}"
    );
    assert!(n0.http("/readyz").starts_with("HTTP/1.1 503"));
    assert!(n0.http("/readyz").ends_with("draining\n"));
    assert!(n0.http("/healthz").starts_with("HTTP/1.1 200"), "it lives");
    // a client that has connected before the balancer noticed the drain can log in
    drop(log_in(n0, "romeo", "early"));
    assert_eq!(run_command(n0, &["drain"]).0, 0, "it may be said twice");
    wait_for("new clients are turned away", || {
        let heard = greet(Raw::direct(n0));
        assert!(heard.contains("</stream:features>") || heard.contains(&place), "{heard}");
        heard.contains(&place)
    });
    // a redirection before TLS could be forged
    let mut plain = Raw::plain(n0);
    plain.say(HEADER.as_bytes());
    assert!(plain.hear("</stream:features>").contains("<starttls"));
    wait_for("all see it", || run_command(n2, &["status"]).1.contains("draining, 1 left"));
    // connected clients stay and receive messages
    romeo.say(chat("romeo", "here").as_bytes());
    assert!(romeo.hear("</message>").contains("id='here'"));
    let (code, words) = run_command(n0, &["drain", "--deadline", "0s"]);
    assert_eq!((code, words.as_str()), (0, "n0 is drained: 1 session moved, 0 left\n"));
    assert!(romeo.hear("</stream:stream>").contains(&place));
    assert_eq!(run_command(n0, &["undrain"]), (0, "n0 serves again\n".into()));
    assert_eq!(run_command(n0, &["undrain"]), (0, "n0 serves: it did not drain\n".into()));
    assert!(n0.http("/readyz").starts_with("HTTP/1.1 200"));
    drop(log_in(n0, "romeo", "late"));
    // no other node has a public address, so clients are only told to connect again
    nodes.list[1].stop();
    let [n0, n2] = [&nodes.list[0], &nodes.list[2]];
    let mut romeo = available(n0, "romeo", "orchard");
    wait_for("the others are two", || {
        n0.verdict().is_some_and(|printed| printed.contains("2 nodes"))
    });
    let (code, words) = run_command(n0, &["drain", "--deadline", "1ms"]);
    assert_eq!(code, 0, "{words}");
    assert!(romeo.hear("</stream:stream>").contains("<reset"));
    drop(log_in(n2, "romeo", "orchard"));
}

#[test]
fn draining_all_nodes_keeps_the_service_available() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let mut romeo = available(n0, "romeo", "orchard");
    thread::scope(|scope| {
        let both = [n0, n1].map(|node| scope.spawn(|| run_command(node, &["drain"])));
        for (code, words) in both.map(|one| one.join().expect("it ends")) {
            assert_eq!(code, 0, "{words}");
        }
    });
    let is_draining =
        |node: &Node| run_command(node, &["status"]).1.matches("draining").count() == 2;
    wait_for("both drain", || is_draining(n0) && is_draining(n1));
    let (code, words) = run_command(n0, &["drain", "--deadline", "0s"]);
    assert_eq!(code, 1, "{words}");
    assert!(words.contains("no other node serves: 1 session stays here"), "{words}");
    let (_, words) = run_command(n0, &["drain"]);
    assert!(words.contains("but no other node serves"), "{words}");
    drop(log_in(n1, "romeo", "balcony"));
    romeo.say(chat("romeo", "here").as_bytes());
    assert!(romeo.hear("</message>").contains("id='here'"));
    assert_eq!(run_command(n1, &["undrain"]).0, 0);
    wait_for("one serves", || run_command(n0, &["status"]).1.contains("serving"));
    let (code, words) = run_command(n0, &["drain", "--deadline", "0s"]);
    assert_eq!(code, 0, "{words}");
    // the other node has no configured address: a refused client tries it at once
    let is_open = || TcpStream::connect(("127.0.0.1", n0.ports.direct)).is_ok();
    wait_for("the port is closed", || !is_open());
    assert_eq!(run_command(n1, &["drain"]).0, 0);
    wait_for("the port is open again", is_open);
    wait_for("they are let in again", || greet(Raw::direct(n0)).contains("<stream:features"));
}

#[test]
fn later_drain_command_replaces_the_earlier_one() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    let mut romeo = available(node, "romeo", "orchard");
    let mut first = RunningCommand::begin(node, &["drain", "--deadline", "1h"]);
    wait_for("it drains", || run_command(node, &["status"]).1.contains("59m"));
    let mut second = RunningCommand::begin(node, &["drain", "--deadline", "2h"]);
    wait_for("the first is told", || first.has_ended_with(1));
    wait_for("it is the later one", || run_command(node, &["status"]).1.contains("1h 59m"));
    assert_eq!(run_command(node, &["undrain"]).0, 0);
    wait_for("the second is told", || second.has_ended_with(1));
    romeo.say(chat("romeo", "here").as_bytes());
    assert!(romeo.hear("</message>").contains("id='here'"), "nobody was asked to go");
}

/// Number of connections that create accounts.
const HANDS: usize = 8;

/// Creates accounts through the control socket, which is faster than a process for each.
pub(crate) fn make_accounts(node: &Node, count: usize) {
    let make = |number: usize| {
        let mut socket = UnixStream::connect(node.socket()).expect("it listens");
        let account = format!("{}@localhost", name(number));
        let ask = serde_json::json!({ "do": "user-add", "account": account, "password": "secret" });
        writeln!(socket, "{ask}").expect("sent");
        let mut answer = String::new();
        BufReader::new(socket).read_line(&mut answer).expect("an answer");
        assert!(answer.contains("\"done\""), "{answer}");
    };
    thread::scope(|scope| {
        for first in 0..HANDS {
            scope.spawn(move || (first..count).step_by(HANDS).for_each(make));
        }
    });
}
