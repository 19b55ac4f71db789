//! A home node is killed when it has stored a change of a subscription, and has told nobody.

use std::time::Duration;

use jabiru::cluster::home_node::rendezvous_hash;
use jabiru::cluster::node::NodeName;
use jabiru_simulator::{disk, simulated};

use crate::support::raw::Raw;
use crate::support::resumption::{SM, attribute};
use crate::support::{Nodes, wait_for};

/// Who depends on the first node, which is killed.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Victim {
    SendersHome,
    SendersHomeAndSession,
    ContactsHome,
}

/// Logs in at the node `at` to a new account with this home node. The last node never becomes its
/// home node, so it has to forward what it repeats.
fn log_in(nodes: &Nodes, prefix: &str, home: usize, at: usize) -> (String, Raw) {
    let has_home = |user: &String| {
        let rank = |at: usize| {
            let name: NodeName = nodes.list[at].name.parse().expect("a name");
            rendezvous_hash(format!("{user}@localhost").as_bytes(), &name)
        };
        rank(home) > rank(1 - home) && rank(1 - home) > rank(2)
    };
    let user = (0..1_000).map(|number| format!("{prefix}{number}")).find(has_home).expect("a name");
    nodes.account(&user, "secret");
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.bind(&user, "secret", "phone");
    raw.send(b"<presence/><iq type='get' id='get'><query xmlns='jabber:iq:roster'/></iq>");
    raw.read_until("</iq>");
    (user, raw)
}

/// The sender answers a request with the stanza `change`. `pushed` has the subscriptions that the
/// sender and the contact must then get by pushes.
fn check(nodes: &mut Nodes, victim: Victim, change: &str, pushed: [&str; 2]) {
    println!("{victim:?}: {change}");
    let resumes = victim == Victim::SendersHomeAndSession;
    let home = usize::from(victim == Victim::ContactsHome);
    let prefix = format!("{victim:?}-{change}").to_lowercase();
    let (user, mut sender) = log_in(nodes, &prefix, home, if resumes { 0 } else { 2 });
    let (other, mut contact) = log_in(nodes, &prefix, 1 - home, 2);
    let jids = [&user, &other].map(|user| format!("{user}@localhost"));
    let presence = |to: usize, kind: &str| format!("<presence to='{}' type='{kind}'/>", jids[to]);
    contact.send(presence(0, "subscribe").as_bytes());
    sender.read_until("type='subscribe'");
    if change != "subscribed" {
        sender.send(presence(1, "subscribed").as_bytes());
        contact.read_until("subscription='to'");
    }
    sender.read_available();
    sender.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    let id = attribute(&sender.read_until("/>"), " id");
    contact.read_available();

    // the home node tells nobody until a second disk has the change
    let set_sync_time = |nodes: &Nodes, time: Duration| {
        nodes.list[1..].iter().for_each(|node| disk::set_sync_time(&node.folder, time));
    };
    set_sync_time(nodes, Duration::from_millis(400));
    let stanza = match change {
        "remove" => format!(
            "<iq type='set' id='remove'><query xmlns='jabber:iq:roster'>\
             <item jid='{}' subscription='remove'/></query></iq>",
            jids[1]
        ),
        kind => presence(1, kind),
    };
    let state = || nodes.list[0].subscription_state(&jids[home], &jids[1 - home]);
    let before = state();
    sender.send(stanza.as_bytes());
    wait_for("the change is stored", || state() != before);
    assert!(!contact.read_available().contains("<item"), "the kill comes too late");
    nodes.list[0].kill();
    set_sync_time(nodes, Duration::ZERO);

    if resumes {
        sender = Raw::direct(&nodes.list[2]);
        sender.authenticate(&user, "secret");
        sender.send(format!("<resume xmlns='{SM}' previd='{id}' h='0'/>").as_bytes());
        assert_eq!(attribute(&sender.read_until("<resumed"), " h"), "0");
        sender.send(stanza.as_bytes());
    }
    for (at, client) in [&mut sender, &mut contact].into_iter().enumerate() {
        let item = format!("<item jid='{}' subscription='{}'/>", jids[1 - at], pushed[at]);
        let received = client.read_until(&item);
        assert!(received.contains(&item) && !received.contains("item-not-found"), "{received}");
    }
    nodes.list[0].start();
    nodes.wait_until_all_agree();
}

fn check_each_change(victim: Victim) {
    let mut nodes = Nodes::start(3);
    check(&mut nodes, victim, "subscribed", ["from", "to"]);
    check(&mut nodes, victim, "unsubscribed", ["none", "none"]);
    check(&mut nodes, victim, "remove", ["remove", "none"]);
}

#[test]
fn both_get_pushes_if_the_senders_home_node_is_killed() {
    simulated!();
    check_each_change(Victim::SendersHome);
}

#[test]
fn both_get_pushes_if_the_sender_resumes_after_the_kill() {
    simulated!();
    check_each_change(Victim::SendersHomeAndSession);
}

#[test]
fn both_get_pushes_if_the_contacts_home_node_is_killed() {
    simulated!();
    check_each_change(Victim::ContactsHome);
}
