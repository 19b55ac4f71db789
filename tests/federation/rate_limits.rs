//! A rate limit for one server does not affect another one.

use std::time::{Duration, Instant};

use jabiru_simulator::simulated;

use crate::parallel_connections::numbers;
use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, start};
use crate::support::wait_for;

/// Number of messages from each sender.
const COUNT: usize = 100;

/// The rate limit: ten stanzas a second, in bursts of up to ten.
const RATE: &str = "stanzas_per_second_max = 10, burst = '1s'";

/// The minimum time for all messages of one sender at this rate.
const DURATION_MIN: Duration = Duration::from_secs(8);

fn send_all(one: &mut Person, other: &Person) {
    let sender = one.jid.clone();
    for number in 0..COUNT {
        one.send_chat(other, &format!("{sender} {number}."));
    }
}

/// Waits until all messages of a sender have arrived, and checks their order.
#[track_caller]
fn read_all(one: &mut Person, from: &Person) -> String {
    let received = one.read_until(&format!("<body>{} {}.</body>", from.jid, COUNT - 1));
    let numbers = numbers(&received, &from.jid);
    assert_eq!(numbers, (0..COUNT).collect::<Vec<_>>());
    received
}

/// The servers whose streams in this direction are held back.
fn held_servers(service: &Service, direction: &str) -> Vec<String> {
    let output = service.nodes.list[0].jabiru(&["s2s", "--json"], "");
    let lines: Vec<serde_json::Value> = serde_json::from_str(&output).expect("JSON");
    let limited = lines.iter().filter(|line| {
        let has_direction =
            line["direction"].as_str().is_some_and(|one| one.starts_with(direction));
        has_direction && line["is_held"].as_bool() == Some(true)
    });
    limited.map(|line| line["theirs"][0].as_str().expect("a domain").to_owned()).collect()
}

fn services(rate: &str, rules: &str) -> Vec<Service> {
    let slow = format!("[s2s_manager.domains.\"b.example\"]\n{rate} = {{ {RATE} }}\n");
    let ours = Plan::new("a.example").rules(rules).add_config(&slow);
    start(vec![ours, Plan::new("b.example"), Plan::new("c.example")])
}

#[test]
fn incoming_rate_slows_one_server_only() {
    simulated!();
    check_incoming_rate("bidirectional = false");
}

#[test]
fn incoming_rate_on_a_bidirectional_stream() {
    simulated!();
    check_incoming_rate("");
}

fn check_incoming_rate(rules: &str) {
    let services = services("incoming_rate", rules);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let mut tybalt = Person::online(&services[2], 0, "tybalt");
    let begin = Instant::now();
    send_all(&mut romeo, &juliet);
    wait_for("b.example is held back", || held_servers(&services[0], "from") == ["b.example"]);
    send_all(&mut tybalt, &juliet);
    // all messages of one server arrive while the other one is held back
    let last = format!("<body>{} {}.</body>", tybalt.jid, COUNT - 1);
    let before = juliet.read_until(&last);
    let slow = numbers(&before, &romeo.jid).len();
    assert!(slow < COUNT, "the limited server was not slowed");
    let after = juliet.read_until(&format!("<body>{} {}.</body>", romeo.jid, COUNT - 1));
    assert!(begin.elapsed() >= DURATION_MIN, "{:?}", begin.elapsed());
    // no message was lost, and each sender's messages are in order
    let received = format!("{before}{after}");
    for person in [&romeo, &tybalt] {
        let numbers = numbers(&received, &person.jid);
        assert_eq!(numbers, (0..COUNT).collect::<Vec<_>>());
    }
    wait_for("no server is held back", || held_servers(&services[0], "from").is_empty());
    let metric_name = "jabiru_s2s_manager_held_total{reason=\"incoming\"}";
    assert!(services[0].nodes.list[0].metric(metric_name) > 0.0);
}

#[test]
fn outgoing_rate_slows_one_server_only() {
    simulated!();
    check_outgoing_rate("bidirectional = false", "to", |_, _| {});
}

#[test]
fn outgoing_rate_on_a_stream_opened_by_the_other_server() {
    simulated!();
    // the server that sends first opens the stream
    check_outgoing_rate("", "from", |juliet, other| {
        other.send_chat(juliet, "hello");
        juliet.read_until("hello");
    });
}

fn check_outgoing_rate(rules: &str, direction: &str, set_up: fn(&mut Person, &mut Person)) {
    let services = services("outgoing_rate", rules);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let mut tybalt = Person::online(&services[2], 0, "tybalt");
    for other in [&mut romeo, &mut tybalt] {
        set_up(&mut juliet, other);
    }
    let begin = Instant::now();
    send_all(&mut juliet, &romeo);
    wait_for("b.example is held back", || held_servers(&services[0], direction) == ["b.example"]);
    send_all(&mut juliet, &tybalt);
    read_all(&mut tybalt, &juliet);
    // the mark is off for a moment whenever a stanza is due
    wait_for("b.example is still held back", || {
        held_servers(&services[0], direction) == ["b.example"]
    });
    read_all(&mut romeo, &juliet);
    assert!(begin.elapsed() >= DURATION_MIN, "{:?}", begin.elapsed());
    let table = services[0].nodes.list[0].jabiru(&["s2s"], "");
    assert!(!table.contains("held back"), "{table}");
    let metric_name = "jabiru_s2s_manager_held_total{reason=\"outgoing\"}";
    assert!(services[0].nodes.list[0].metric(metric_name) > 0.0);
}
