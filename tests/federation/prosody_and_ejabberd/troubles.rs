//! Faults of the other server, and of this one: each message is delivered or returned.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Fixture;
use super::peer::{Kind, Proof};
use super::person::Person;
use crate::support::STEP_TIME_MAX;
use crate::support::wire::attribute;

/// Short timeouts, so that the tests take less time.
const SHORT_TIMEOUTS: &str = "queue_time_max = \"4s\"\nconnect_timeout = \"3s\"";

/// Number of messages that are in transit when a node is killed.
const MESSAGE_COUNT: usize = 1_000;

/// The other server is killed and started again. Then both can exchange messages again.
pub async fn check_peer_restart(kind: Kind) {
    let mut fixture = Fixture::start(kind, Proof::External, 1, "");
    let mut romeo = fixture.local_client("romeo", 0).await;
    let mut anna = fixture.remote_client("anna").await;
    romeo.send_chat(&anna.jid.clone(), "before").await;
    anna.read_message("before").await;
    anna.send_chat(&romeo.jid.clone(), "before").await;
    romeo.read_message("before").await;
    fixture.peer.kill();
    fixture.peer.launch(&fixture.world);
    let mut anna = fixture.remote_client("anna").await;
    send_until_delivered(&mut romeo, &mut anna).await;
    send_until_delivered(&mut anna, &mut romeo).await;
}

/// The other server is frozen for two seconds. Messages that are sent meanwhile arrive afterwards.
pub async fn check_peer_freeze(kind: Kind) {
    let fixture = Fixture::start(kind, Proof::External, 1, SHORT_TIMEOUTS);
    let mut romeo = fixture.local_client("romeo", 0).await;
    let mut anna = fixture.remote_client("anna").await;
    let (local_jid, remote_jid) = (romeo.jid.clone(), anna.jid.clone());
    romeo.send_chat(&remote_jid, "before").await;
    anna.read_message("before").await;
    fixture.peer.signal("-STOP");
    for number in 0..10 {
        romeo.send_chat(&remote_jid, &format!("still{number}")).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    fixture.peer.signal("-CONT");
    for number in 0..10 {
        anna.read_message(&format!("still{number}")).await;
    }
    anna.send_chat(&local_jid, "after").await;
    romeo.read_message("after").await;
}

/// The other server is cut off from the network: messages to its users are returned. Then it can be
/// reached again.
pub async fn check_peer_unreachable(kind: Kind) {
    let fixture = Fixture::start(kind, Proof::External, 1, SHORT_TIMEOUTS);
    let mut romeo = fixture.local_client("romeo", 0).await;
    let mut anna = fixture.remote_client("anna").await;
    let remote_jid = anna.jid.clone();
    let begin = Instant::now();
    fixture.world.network.cut(1, 0);
    fixture.world.network.cut(0, 1);
    romeo.send_chat(&remote_jid, "nowhere").await;
    let answer = romeo.read_message("nowhere").await;
    assert!(answer.contains("remote-server-timeout"), "{answer}");
    // with the default `connect_timeout` it would take longer
    assert!(begin.elapsed() < Duration::from_secs(10), "it took {:?}", begin.elapsed());
    fixture.world.network.heal(0);
    fixture.world.network.heal(1);
    send_until_delivered(&mut romeo, &mut anna).await;
}

/// Sends messages until one arrives, because a failed link is not opened again at once.
async fn send_until_delivered(from: &mut Person, to: &mut Person) {
    let jid = to.jid.clone();
    let begin = Instant::now();
    for number in 0.. {
        let text = format!("again{number}");
        from.send_chat(&jid, &text).await;
        if to.arrives_within(&text, Duration::from_secs(1)).await {
            return;
        }
        assert!(begin.elapsed() < 2 * STEP_TIME_MAX, "nothing arrives at {jid} any more");
    }
}

/// The node with the link is killed while messages from a client of another node are in transit.
/// Each message is delivered or returned.
pub async fn check_link_node_killed(kind: Kind) {
    let mut fixture = Fixture::start(kind, Proof::External, 3, SHORT_TIMEOUTS);
    let mut anna = fixture.remote_client("anna").await;
    let remote_jid = anna.jid.clone();
    // the node whose client writes first opens the link
    let mut juliet = fixture.local_client("juliet", 1).await;
    juliet.send_chat(&remote_jid, "opened").await;
    anna.read_message("opened").await;
    let mut romeo = fixture.local_client("romeo", 0).await;
    romeo.send_chat(&remote_jid, "through").await;
    anna.read_message("through").await;
    for number in 0..MESSAGE_COUNT {
        romeo.send_chat(&remote_jid, &format!("many{number}")).await;
        if number == MESSAGE_COUNT / 2 {
            fixture.ours.nodes.list[1].kill();
        }
    }
    let mut arrived: BTreeMap<String, usize> = BTreeMap::new();
    let mut bounced: BTreeMap<String, usize> = BTreeMap::new();
    let begin = Instant::now();
    while arrived.keys().chain(bounced.keys()).collect::<std::collections::BTreeSet<_>>().len()
        < MESSAGE_COUNT
    {
        for (person, counts) in [(&mut anna, &mut arrived), (&mut romeo, &mut bounced)] {
            for stanza in person.read_available(Duration::from_millis(100)).await {
                let id = attribute(&stanza, "id").unwrap_or_default();
                if id.starts_with("many") {
                    *counts.entry(id.to_owned()).or_default() += 1;
                }
            }
        }
        let known = arrived.len() + bounced.len();
        assert!(
            begin.elapsed() < 2 * STEP_TIME_MAX,
            "{} of {MESSAGE_COUNT} are lost",
            MESSAGE_COUNT.saturating_sub(known)
        );
    }
    let is_twice = |id: &str| arrived.get(id).is_some_and(|count| *count > 1);
    let (twice, once): (Vec<&String>, Vec<&String>) =
        arrived.keys().partition(|id| is_twice(id) || bounced.contains_key(*id));
    eprintln!("    {} arrived once, {} again, {} bounced", once.len(), twice.len(), bounced.len());
    // the other server had received these messages, but its acknowledgements were lost (XEP-0198).
    // Messages that were sent after the node was killed arrive only once
    let number = |id: &str| id.trim_start_matches("many").parse::<usize>().expect("a number");
    let late: Vec<&&String> = twice.iter().filter(|id| number(id) > MESSAGE_COUNT / 2).collect();
    assert!(late.is_empty(), "{late:?} are duplicates, but were sent after the kill");
}
