//! Nodes that stop or drain: their clients go to other nodes and lose nothing.

use std::io::{BufRead, BufReader, Write};
use std::thread;
use std::time::{Duration, Instant};

use jabiru_host::net::blocking::{TcpStream, UnixStream};
use jabiru_simulator::{network, seed, simulated};

use crate::crowd::name;
use crate::support::raw::{HEADER, Raw, open_and_close};
use crate::support::resumption::{ResumableClient, SM};
use crate::support::{self, Node, Nodes, Placement, run, wait_for};

fn log_in(node: &Node, user: &str, resource: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", resource);
    raw
}

fn log_in_available(node: &Node, user: &str, resource: &str) -> Raw {
    let mut raw = log_in(node, user, resource);
    raw.send(b"<presence/>");
    raw.read_until(&format!("from='{user}@localhost/{resource}'"));
    raw
}

fn chat(to: &str, text: &str) -> String {
    format!("<message type='chat' to='{to}@localhost' id='{text}'><body>{text}</body></message>")
}

/// A running command that may take long.
struct RunningCommand(std::process::Child);

impl RunningCommand {
    fn spawn(node: &Node, args: &[&str]) -> RunningCommand {
        let mut command = std::process::Command::new(support::JABIRU);
        let command = command.args(args).arg("--socket").arg(node.socket());
        RunningCommand(
            command.stderr(std::process::Stdio::null()).spawn().expect("the process starts"),
        )
    }

    fn has_ended_with(&mut self, code: i32) -> bool {
        let ended = self.0.try_wait().expect("a child process");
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
    simulated!();
    let mut nodes = Nodes::start(2);
    ["romeo", "juliet", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut romeo = log_in_available(&nodes.list[0], "romeo", "orchard");
    let mut juliet = log_in_available(&nodes.list[1], "juliet", "balcony");
    thread::scope(|scope| {
        let stopping = scope.spawn(|| run_command(&nodes.list[0], &["stop"]));
        let closing = romeo.read_until("</stream:stream>");
        assert!(
            closing.contains("<reset xmlns='urn:ietf:params:xml:ns:xmpp-streams'/>"),
            "{closing}"
        );
        romeo.send(chat("juliet", "one").as_bytes());
        romeo.send(chat("nurse", "two").as_bytes());
        romeo.send(b"<presence to='juliet@localhost/balcony'/></stream:stream>");
        let received = juliet.read_until("</message>");
        assert!(received.contains("id='one'"), "{received}");
        let (code, output) = stopping.join().expect("no panic");
        assert_eq!(
            (code, output.as_str()),
            (0, "n0 has stopped: 1 session asked to connect again\n")
        );
    });
    assert_eq!(nodes.list[0].wait(), Some(0));
    let mut nurse = log_in(&nodes.list[1], "nurse", "room");
    nurse.send(b"<presence/>");
    assert!(nurse.read_until("</message>").contains("id='two'"), "stored for the offline user");
    // no node lists romeo as online
    juliet.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    assert!(!juliet.read_until("id='p'").contains("from='romeo"));
}

#[test]
fn last_node_stores_messages_before_it_stops() {
    simulated!();
    const FRIENDS: usize = 20;
    let mut nodes = Nodes::start(1);
    nodes.account("romeo", "secret");
    make_accounts(&nodes.list[0], FRIENDS);
    let mut romeo = log_in_available(&nodes.list[0], "romeo", "orchard");
    thread::scope(|scope| {
        let stopping = scope.spawn(|| run_command(&nodes.list[0], &["stop"]));
        assert!(romeo.read_until("</stream:stream>").contains("<system-shutdown"));
        // too many for a single commit of the store
        let friends = (0..20).flat_map(|_| (0..FRIENDS).map(name));
        let messages: String = friends.map(|friend| chat(&friend, "farewell")).collect();
        romeo.send(format!("{messages}</stream:stream>").as_bytes());
        drop(romeo);
        assert_eq!(stopping.join().expect("no panic").0, 0);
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
const FREEZE_TIME: Duration = Duration::from_millis(450);

#[test]
fn stopping_node_waits_for_its_deliveries() {
    simulated!();
    let mut nodes = Nodes::start(2);
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut romeo = log_in_available(&nodes.list[0], "romeo", "orchard");
    let mut juliet = log_in_available(&nodes.list[1], "juliet", "balcony");
    thread::scope(|scope| {
        let stopping = scope.spawn(|| run_command(&nodes.list[0], &["stop"]));
        romeo.read_until("</stream:stream>");
        nodes.list[1].signal("-STOP");
        romeo.send(format!("{}</stream:stream>", chat("juliet", "one")).as_bytes());
        // the node now waits only for the message
        drop(romeo);
        thread::sleep(FREEZE_TIME);
        nodes.list[1].signal("-CONT");
        assert_eq!(stopping.join().expect("no panic").0, 0);
    });
    assert_eq!(nodes.list[0].wait(), Some(0));
    // if the frozen node was believed to be dead, the message has been returned and stored
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    assert!(juliet.read_until("</message>").contains("id='one'"));
}

#[test]
fn sigterm_stops_a_node_in_order() {
    let mut nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let mut romeo = log_in_available(&nodes.list[0], "romeo", "orchard");
    nodes.list[0].signal("-TERM");
    assert!(romeo.read_until("</stream:stream>").contains("<reset"));
    romeo.send(b"</stream:stream>");
    assert_eq!(nodes.list[0].wait(), Some(0));
}

#[test]
fn drained_node_redirects_clients() {
    simulated!();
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
    let redirect = format!(
        "<see-other-host xmlns='urn:ietf:params:xml:ns:xmpp-streams'>127.0.0.1:{}</see-other-host>",
        n1.ports.plain
    );
    let mut romeo = log_in_available(n0, "romeo", "orchard");
    let (code, output) = run_command(n0, &["drain"]);
    assert_eq!(code, 0, "{output}");
    assert!(
        output.starts_with("n0 drains: new clients go to other nodes, 1 session stays"),
        "{output}"
    );
    assert!(n0.http("/readyz").starts_with("HTTP/1.1 503"));
    assert!(n0.http("/readyz").ends_with("draining\n"));
    assert!(n0.http("/healthz").starts_with("HTTP/1.1 200"), "the node is still healthy");
    // a client that has connected before the balancer noticed the drain can log in
    drop(log_in(n0, "romeo", "early"));
    assert_eq!(run_command(n0, &["drain"]).0, 0, "the command is idempotent");
    wait_for("new clients are redirected", || {
        let received = open_and_close(Raw::direct(n0));
        assert!(
            received.contains("</stream:features>") || received.contains(&redirect),
            "{received}"
        );
        received.contains(&redirect)
    });
    // a redirection before TLS could be forged
    let mut plain = Raw::plain(n0);
    plain.send(HEADER.as_bytes());
    assert!(plain.read_until("</stream:features>").contains("<starttls"));
    wait_for("another node sees the drain", || {
        run_command(n2, &["status"]).1.contains("draining, 1 left")
    });
    // connected clients stay and receive messages
    romeo.send(chat("romeo", "here").as_bytes());
    assert!(romeo.read_until("</message>").contains("id='here'"));
    let (code, output) = run_command(n0, &["drain", "--deadline", "0s"]);
    assert_eq!(
        (code, output.as_str()),
        (0, "n0 is drained: 1 session asked to connect again, 0 left\n")
    );
    assert!(romeo.read_until("</stream:stream>").contains(&redirect));
    assert_eq!(run_command(n0, &["undrain"]), (0, "n0 serves again\n".into()));
    assert_eq!(run_command(n0, &["undrain"]), (0, "n0 serves: it did not drain\n".into()));
    assert!(n0.http("/readyz").starts_with("HTTP/1.1 200"));
    drop(log_in(n0, "romeo", "late"));
    // no other node has a public address, so clients are only told to connect again
    nodes.list[1].stop();
    let [n0, n2] = [&nodes.list[0], &nodes.list[2]];
    let mut romeo = log_in_available(n0, "romeo", "orchard");
    wait_for("two nodes are left", || {
        n0.verdict().is_some_and(|printed| printed.contains("2 nodes"))
    });
    let (code, output) = run_command(n0, &["drain", "--deadline", "1ms"]);
    assert_eq!(code, 0, "{output}");
    assert!(romeo.read_until("</stream:stream>").contains("<reset"));
    drop(log_in(n2, "romeo", "orchard"));
}

#[test]
fn draining_all_nodes_keeps_the_service_available() {
    simulated!();
    let nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let mut romeo = log_in_available(n0, "romeo", "orchard");
    thread::scope(|scope| {
        let both = [n0, n1].map(|node| scope.spawn(|| run_command(node, &["drain"])));
        for (code, output) in both.map(|one| one.join().expect("no panic")) {
            assert_eq!(code, 0, "{output}");
        }
    });
    let is_draining =
        |node: &Node| run_command(node, &["status"]).1.matches("draining").count() == 2;
    wait_for("both nodes drain", || is_draining(n0) && is_draining(n1));
    let (code, output) = run_command(n0, &["drain", "--deadline", "0s"]);
    assert_eq!(code, 1, "{output}");
    assert!(output.contains("no other node serves: 1 session stays here"), "{output}");
    let (_, output) = run_command(n0, &["drain"]);
    assert!(output.contains("but no other node serves"), "{output}");
    drop(log_in(n1, "romeo", "balcony"));
    romeo.send(chat("romeo", "here").as_bytes());
    assert!(romeo.read_until("</message>").contains("id='here'"));
    assert_eq!(run_command(n1, &["undrain"]).0, 0);
    wait_for("one node serves", || run_command(n0, &["status"]).1.contains("serving"));
    let (code, output) = run_command(n0, &["drain", "--deadline", "0s"]);
    assert_eq!(code, 0, "{output}");
    // the other node has no configured address: a refused client tries it at once
    let is_open = || TcpStream::connect(("127.0.0.1", n0.ports.direct)).is_ok();
    wait_for("the port is closed", || !is_open());
    assert_eq!(run_command(n1, &["drain"]).0, 0);
    wait_for("the port is open again", is_open);
    wait_for("clients are accepted again", || {
        open_and_close(Raw::direct(n0)).contains("<stream:features")
    });
}

#[test]
fn drain_returns_when_no_client_is_left_and_shows_progress() {
    simulated!(0..2);
    let nodes = Nodes::start(2);
    nodes.account("romeo", "r0m30");
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let drain = || {
        if seed().is_multiple_of(2) {
            run_command(n0, &["drain", "--deadline", "10m"])
        } else {
            run_command(n1, &["drain", "n0", "--deadline", "10m"])
        }
    };
    let begin = Instant::now();
    let (code, output) = drain();
    assert!(code == 0 && output.starts_with("n0 is drained: "), "{output}");
    // load balancers get five seconds to notice
    assert!((5..8).contains(&begin.elapsed().as_secs()), "{:?}", begin.elapsed());

    n0.jabiru(&["undrain"], "");
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    let desk = ResumableClient::online(&nodes, 0, "desk");
    phone.raw.tcp().shutdown(std::net::Shutdown::Both).expect("a connection");
    let begin = Instant::now();
    let (code, output) = thread::scope(|scope| {
        let draining = scope.spawn(drain);
        // virtual time, in which the connected client must keep the drain from ending
        thread::sleep(Duration::from_secs(15));
        assert!(!draining.is_finished());
        let mut raw = desk.raw;
        raw.send(b"</stream:stream>");
        raw.read_until_closed();
        draining.join().expect("no panic")
    });
    assert!(code == 0 && output.contains("n0 drains: 2 sessions left"), "{output}");
    assert!(begin.elapsed() < Duration::from_secs(19), "{:?}", begin.elapsed());
    assert!(n1.jabiru(&["sessions"], "").contains("n1"), "the sleeping session has moved");
    assert!(phone.resume(&nodes, 1).contains("<resumed"));
}

#[test]
fn later_drain_command_replaces_the_earlier_one() {
    let nodes = Nodes::start(2);
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    let mut romeo = log_in_available(node, "romeo", "orchard");
    let mut first = RunningCommand::spawn(node, &["drain", "--deadline", "1h"]);
    wait_for("the node drains", || run_command(node, &["status"]).1.contains("59m"));
    let mut second = RunningCommand::spawn(node, &["drain", "--deadline", "2h"]);
    wait_for("the first command fails", || first.has_ended_with(1));
    wait_for("the later deadline applies", || run_command(node, &["status"]).1.contains("1h 59m"));
    assert_eq!(run_command(node, &["undrain"]).0, 0);
    wait_for("the second command fails", || second.has_ended_with(1));
    romeo.send(chat("romeo", "here").as_bytes());
    assert!(romeo.read_until("</message>").contains("id='here'"), "the session has stayed");
}

/// A load balancer has not noticed the drain yet. The handover of the stream is then still under way.
#[test]
fn client_that_resumes_at_the_draining_node_gets_no_stream_error() {
    simulated!(0..12);
    let mut nodes = Nodes::prepare_at(Placement::separate(3), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    let mut client = ResumableClient::online(&nodes, 0, "phone");
    let hosts = Vec::from_iter(nodes.list.iter().map(|node| node.placement.host));
    for from in &hosts {
        for to in hosts.iter().filter(|to| *to != from) {
            network::set_delay(*from, *to, Duration::from_millis(40));
        }
    }
    thread::scope(|scope| {
        scope.spawn(|| run_command(&nodes.list[0], &["drain", "--deadline=0s"]));
        // virtual time: each seed meets another step of the handover
        thread::sleep(Duration::from_millis(seed() % 12 * 25));
        client.raw.tcp().shutdown(std::net::Shutdown::Both).ok();
        let mut raw = Raw::direct(&nodes.list[0]);
        raw.authenticate("romeo", "r0m30");
        let resume =
            format!("<resume xmlns='{SM}' h='{}' previd='{}'/>", client.handled, client.id);
        raw.send(resume.as_bytes());
        let received = raw.read_until_closed();
        assert!(!received.contains("<stream:error"), "{received}");
    });
    let answer = client.resume(&nodes, 1);
    assert!(answer.contains("<resumed"), "{answer}");
}

/// Number of connections that create accounts.
const CONNECTIONS: usize = 8;

/// Creates accounts through the control socket, which is faster than a process for each.
pub(crate) fn make_accounts(node: &Node, count: usize) {
    let make = |number: usize| {
        let mut socket = UnixStream::connect(node.socket()).expect("an open connection");
        let account = format!("{}@localhost", name(number));
        let request =
            serde_json::json!({ "do": "user-add", "account": account, "password": "secret" });
        writeln!(socket, "{request}").expect("sent");
        let mut answer = String::new();
        BufReader::new(socket).read_line(&mut answer).expect("an answer");
        assert!(answer.contains("\"done\""), "{answer}");
    };
    thread::scope(|scope| {
        for first in 0..CONNECTIONS {
            scope.spawn(move || (first..count).step_by(CONNECTIONS).for_each(make));
        }
    });
}
