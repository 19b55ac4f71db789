//! Panics inside a real process: they lose no message, and end only the task in which they happen.
//! If the process cannot work without this task, it ends with an error, so that its supervisor
//! starts it again.

use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::{self, Nodes, wait_for};

const SM: &str = "urn:xmpp:sm:3";

/// Starts nodes with two accounts. The first node panics at the place that `fault` names.
fn start(count: usize, fault: &str) -> Nodes {
    let mut nodes = Nodes::prepare(count, "");
    nodes.list[0].placement.environment.push(("JABIRU_FAULT".into(), fault.into()));
    nodes.list.iter_mut().for_each(support::Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    nodes
}

/// Logs in, enables stream management and sends presence. Does not read the responses.
fn log_in(nodes: &Nodes, at: usize, user: &str, password: &str) -> Raw {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.bind(user, password, "r");
    raw.send(format!("<enable xmlns='{SM}'/><presence/>").as_bytes());
    raw
}

fn online(nodes: &Nodes, at: usize, user: &str, password: &str) -> Raw {
    let mut raw = log_in(nodes, at, user, password);
    raw.read_until("<presence");
    raw
}

fn send_to_romeo(from: &mut Raw, text: &str) {
    let to = "romeo@localhost";
    from.send(
        format!("<message to='{to}' type='chat' id='{text}'><body>{text}</body></message>")
            .as_bytes(),
    );
}

/// The value of a metric.
fn metric(nodes: &Nodes, at: usize, name: &str) -> f64 {
    let text = nodes.list[at].http("/metrics");
    let lines = text.lines().filter(|line| line.starts_with(name));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

#[test]
fn panic_on_a_delivery_of_another_node_retries_it() {
    simulated!();
    let nodes = start(2, "write:boom:2");
    let mut romeo = online(&nodes, 0, "romeo", "r0m30");
    let mut juliet = online(&nodes, 1, "juliet", "jul13t");
    send_to_romeo(&mut juliet, "boom");
    send_to_romeo(&mut juliet, "after");
    let mut received = romeo.read_until("<body>boom");
    if !received.contains("<body>after") {
        received = romeo.read_more_until(received, "<body>after");
    }
    assert_eq!(received.matches("<body>boom").count(), 1, "{received}");
    assert_eq!(metric(&nodes, 0, "jabiru_delivery_abandoned_total"), 2.0);
    assert_eq!(metric(&nodes, 0, "jabiru_panics_total"), 2.0);
    assert!(nodes.list[0].log().contains("failed; retrying"));
}

#[test]
fn message_that_always_panics_is_returned() {
    simulated!();
    let nodes = start(2, "write:boom:1000");
    let mut romeo = online(&nodes, 0, "romeo", "r0m30");
    let mut juliet = online(&nodes, 1, "juliet", "jul13t");
    send_to_romeo(&mut juliet, "boom");
    let error = juliet.read_until("</error>");
    assert!(error.contains("id='boom'") && error.contains("<internal-server-error"), "{error}");
    send_to_romeo(&mut juliet, "after");
    let received = romeo.read_until("<body>after");
    assert!(!received.contains("<body>boom"), "{received}");
}

#[test]
fn message_is_retried_when_the_connection_of_its_sender_panics() {
    simulated!();
    let nodes = start(1, "write:boom:1");
    let mut romeo = online(&nodes, 0, "romeo", "r0m30");
    let mut juliet = online(&nodes, 0, "juliet", "jul13t");
    send_to_romeo(&mut juliet, "boom");
    assert!(romeo.read_until("<body>boom").contains("id='boom'"));
    // juliet's connection ends with the task, and so does her session
    juliet.read_until_closed();
    wait_for("her session is gone", || nodes.list[0].sessions() == ["romeo@localhost/r"]);
}

#[test]
fn message_is_stored_after_a_panic_of_the_storing_task() {
    simulated!();
    let nodes = start(1, "store:boom:1");
    let mut juliet = online(&nodes, 0, "juliet", "jul13t");
    send_to_romeo(&mut juliet, "boom");
    juliet.send(format!("<r xmlns='{SM}'/>").as_bytes());
    juliet.read_until("h='2'");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "r");
    romeo.send(b"<presence/>");
    assert!(romeo.read_until("<body>boom").contains("<delay"));
}

#[test]
fn message_without_stream_management_is_retried_after_a_panic() {
    simulated!();
    let nodes = start(1, "write:boom:1");
    let mut romeo = online(&nodes, 0, "romeo", "r0m30");
    let mut juliet = Raw::direct(&nodes.list[0]);
    juliet.bind("juliet", "jul13t", "r");
    send_to_romeo(&mut juliet, "boom");
    assert!(romeo.read_until("<body>boom").contains("id='boom'"));
}

#[test]
fn stored_message_that_always_panics_is_skipped() {
    simulated!();
    let nodes = start(1, "stored:boom:1000000");
    let mut juliet = online(&nodes, 0, "juliet", "jul13t");
    for text in ["boom", "after"] {
        send_to_romeo(&mut juliet, text);
    }
    juliet.send(format!("<r xmlns='{SM}'/>").as_bytes());
    juliet.read_until("h='3'");
    let mut romeo = log_in(&nodes, 0, "romeo", "r0m30");
    let received = romeo.read_until("<body>after");
    assert!(!received.contains("<body>boom"), "{received}");
    send_to_romeo(&mut juliet, "later");
    romeo.read_until("<body>later");
    assert_eq!(metric(&nodes, 0, "jabiru_panics_total"), 3.0);
    assert!(nodes.list[0].jabiru(&["offline", "romeo@localhost"], "").contains("juliet@localhost"));
}

#[test]
fn panic_in_a_session_ends_only_that_session() {
    simulated!();
    let nodes = start(1, "client:boom:1");
    let mut romeo = online(&nodes, 0, "romeo", "r0m30");
    let mut juliet = online(&nodes, 0, "juliet", "jul13t");
    // romeo has received the message, but has not acknowledged it
    send_to_romeo(&mut juliet, "word");
    romeo.read_until("<body>word");
    romeo.send(b"<message to='juliet@localhost' type='chat'><body>boom</body></message>");
    romeo.read_until_closed();
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "other");
    romeo.send(b"<presence/>");
    romeo.read_until("<body>word");
    send_to_romeo(&mut juliet, "after");
    romeo.read_until("<body>after");
}

#[test]
fn panic_in_the_traffic_between_nodes_ends_the_process() {
    let mut nodes = start(2, "rows:romeo:1");
    let _romeo = online(&nodes, 1, "romeo", "r0m30");
    assert_eq!(nodes.list[0].wait(), Some(1), "{}", nodes.list[0].log());
    let log = nodes.list[0].log();
    assert!(log.contains("traffic of other nodes") && log.contains("panic"), "{log}");
    nodes.wait_until_those_agree(&[1]);
}
