//! Several links between two services. The sender and the recipient determine which link carries a
//! message, and the messages of each sender stay in order.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use jabiru_simulator::simulated;

use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, start};
use crate::support::{Node, wait_for};

/// Number of clients of each node.
const CLIENTS_PER_NODE: usize = 4;

/// Number of rounds of messages while all nodes run.
const ROUNDS_BEFORE: usize = 10;

/// Number of rounds of messages after a node has stopped or died.
const ROUNDS_AFTER: usize = 20;

/// The links of a service: the name of the node, and the number of stanzas on the link.
fn links(service: &Service) -> Vec<(String, u64)> {
    let node = service.nodes.list.iter().find(|node| node.is_running()).expect("a running node");
    let output = node.jabiru(&["s2s", "--json"], "");
    let lines: Vec<serde_json::Value> = serde_json::from_str(&output).expect("JSON");
    let open = lines.iter().filter(|line| line["direction"] == "to" && line["state"] == "open");
    let link = |line: &serde_json::Value| {
        let node = line["node"].as_str().expect("a name").to_owned();
        (node, line["stanzas"].as_u64().expect("a number"))
    };
    open.map(link).collect()
}

/// The numbers of one sender's messages, in order of arrival.
pub(crate) fn numbers(received: &str, jid: &str) -> Vec<usize> {
    let prefix = format!("<body>{jid} ");
    received
        .match_indices(&prefix)
        .filter_map(|(at, _)| received[at + prefix.len()..].split_once('.'))
        .map(|(number, _)| number.parse().expect("a number"))
        .collect()
}

fn send_numbered(person: &mut Person, to: &str, number: usize) {
    let (jid, id) = (person.jid.clone(), format!("m{number}"));
    person.send(&format!(
        "<message to='{to}' type='chat' id='{id}'><body>{jid} {number}.</body></message>"
    ));
}

/// Reads until the last message of each sender has arrived.
fn read_all(recipient: &mut Person, mut received: String, last: &[(String, usize)]) -> String {
    for (jid, number) in last {
        received =
            recipient.raw.read_more_until(received, &format!("<body>{jid} {number}.</body>"));
    }
    received
}

/// All clients send messages until `is_over`, and some more rounds. Returns the number of rounds,
/// and what each client has received.
fn send_rounds(people: &mut [Person], to: &str, is_over: &AtomicBool) -> (usize, Vec<String>) {
    let (mut number, mut after) = (ROUNDS_BEFORE, 0);
    let mut received = vec![String::new(); people.len()];
    while after < ROUNDS_AFTER {
        after += usize::from(is_over.load(Ordering::Relaxed));
        people.iter_mut().for_each(|person| send_numbered(person, to, number));
        for (person, received) in people.iter_mut().zip(&mut received) {
            received.push_str(&person.read_until_ping());
        }
        number += 1;
    }
    (number, received)
}

/// What has happened to the messages while a node with one of two links stopped or died.
struct Outcome {
    rounds: usize,
    /// For each client: the numbers of its messages that have arrived, in order, and what it has
    /// received.
    people: Vec<(Vec<usize>, String)>,
}

fn send_during_node_exit(end_node: fn(&mut Node)) -> Outcome {
    let mut services = start(vec![
        Plan::new("a.example").nodes(3).rules("links_per_pair_max = 2\nbidirectional = false"),
        Plan::new("b.example"),
    ]);
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let to = romeo.jid.clone();
    let mut people: Vec<Vec<Person>> = (0..3)
        .map(|node| {
            let online = |at| Person::online(&services[0], node, &format!("p{node}{at}"));
            (0..CLIENTS_PER_NODE).map(online).collect()
        })
        .collect();
    // all at the same time, because then more than two links may be opened, of which two stay. With
    // so many pairs of senders and recipients, both links carry some
    let others: Vec<String> =
        (0..3).map(|number| services[1].account(&format!("away{number}"))).collect();
    for other in &others {
        people.iter_mut().flatten().for_each(|person| send_numbered(person, other, 0));
    }
    people.iter_mut().flatten().for_each(|person| send_numbered(person, &to, 0));
    wait_for("there are two links", || links(&services[0]).len() == 2);
    for number in 1..ROUNDS_BEFORE {
        people.iter_mut().flatten().for_each(|person| send_numbered(person, &to, number));
    }
    let last: Vec<_> =
        people.iter().flatten().map(|person| (person.jid.clone(), ROUNDS_BEFORE - 1)).collect();
    let received = read_all(&mut romeo, String::new(), &last);
    for (jid, _) in &last {
        assert_eq!(numbers(&received, jid), (0..ROUNDS_BEFORE).collect::<Vec<_>>(), "{jid}");
    }
    let mut carried = Vec::new();
    wait_for("a third link has ended", || {
        carried = links(&services[0]);
        carried.len() == 2
    });
    for (node, stanzas) in &carried {
        assert!(*stanzas > 0, "{node} carries nothing: {carried:?}");
    }
    // one of the nodes with a link stops or dies, after its clients have left
    let at = services[0].nodes.list.iter().position(|node| node.name == carried[0].0);
    let at = at.expect("one of the nodes");
    drop(people.remove(at));
    let mut people: Vec<Person> = people.into_iter().flatten().collect();
    let is_over = AtomicBool::new(false);
    let (rounds, responses, received) = thread::scope(|scope| {
        let sending = scope.spawn(|| send_rounds(&mut people, &to, &is_over));
        end_node(&mut services[0].nodes.list[at]);
        is_over.store(true, Ordering::Relaxed);
        let (rounds, responses) = sending.join().expect("no panic");
        let last: Vec<_> = last
            .iter()
            .filter(|(jid, _)| !jid.starts_with(&format!("p{at}")))
            .map(|(jid, _)| (jid.clone(), rounds - 1))
            .collect();
        (rounds, responses, read_all(&mut romeo, received, &last))
    });
    let people = people.iter().zip(responses);
    let people =
        people.map(|(person, responses)| (numbers(&received, &person.jid), responses)).collect();
    Outcome { rounds, people }
}

#[test]
fn stopped_node_hands_over_its_connection_in_order() {
    simulated!();
    let Outcome { rounds, people } = send_during_node_exit(Node::stop);
    assert_eq!(people.len(), CLIENTS_PER_NODE * 2);
    for (arrived, responses) in people {
        assert_eq!(arrived, (0..rounds).collect::<Vec<_>>());
        assert!(!responses.contains("type='error'"), "{responses}");
    }
}

#[test]
fn killed_node_loses_no_message_of_its_connection() {
    simulated!();
    let Outcome { rounds, people } = send_during_node_exit(Node::kill);
    for (arrived, responses) in people {
        // messages on the lost link may arrive twice, but the first arrivals are in order
        let mut known = BTreeSet::new();
        assert!(arrived.iter().filter(|number| known.insert(**number)).is_sorted(), "{arrived:?}");
        for number in 0..rounds {
            let is_returned = responses.contains(&format!("id='m{number}' type='error'"));
            assert!(arrived.contains(&number) || is_returned, "{number} of {rounds} is lost");
        }
    }
}
