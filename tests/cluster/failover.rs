//! Clients of tokio-xmpp on several nodes: they chat, and nodes are killed, frozen and started in
//! any order.

use std::collections::BTreeMap;
use std::sync::Arc;

use jabiru_simulator::simulated;

use crate::support::client::{TlsMode, XmppClient, address};
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Nodes, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn clients_on_two_nodes_chat() {
    let nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo =
        XmppClient::online(&nodes.list[0], TlsMode::StartTls, "romeo", "garden", "r0m30").await;
    let mut juliet =
        XmppClient::online(&nodes.list[1], TlsMode::Direct, "juliet", "balcony", "jul13t").await;
    romeo.send_chat(&juliet.jid, "Wherefore?").await;
    let (from, text) = juliet.next_chat().await;
    assert_eq!((from, text.as_str()), (romeo.jid.clone(), "Wherefore?"));
    juliet.send_chat(&romeo.jid.to_bare().into(), "Here!").await;
    let (from, text) = romeo.next_chat().await;
    assert_eq!((from, text.as_str()), (juliet.jid.clone(), "Here!"));
    wait_for("the third node knows both sessions", || nodes.list[2].sessions().len() == 2);
    let mut seen = nodes.list[2].sessions();
    seen.sort();
    assert_eq!(seen, [juliet.jid.to_string(), romeo.jid.to_string()]);
}

/// Number of sessions on the node that is killed; each gets one message.
const COUNT: usize = 200;

/// Number of sessions of each account, which the default configuration allows.
const PER_USER: usize = 10;

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_loses_no_message() {
    let mut nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    for user in 0..COUNT / PER_USER {
        nodes.account(&format!("u{user}"), "secret");
    }
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "garden");

    // 200 sessions on the node that will be killed. Each records the bytes that its socket has
    // received: tokio-xmpp can discard them when its connection breaks, or stop reading while it is
    // sending.
    let received = Arc::new(std::sync::Mutex::new(BTreeMap::<String, usize>::new()));
    let mut receivers = Vec::new();
    for number in 0..COUNT {
        let (user, resource) =
            (format!("u{}", number / PER_USER), format!("r{}", number % PER_USER));
        let mut raw = Raw::direct(&nodes.list[1]);
        raw.bind(&user, "secret", &resource);
        raw.clear_timeout();
        let received = Arc::clone(&received);
        let reader = std::thread::spawn(move || {
            let xml = raw.read_until_closed();
            let texts = xml.split("<body>").skip(1).filter_map(|rest| rest.split('<').next());
            for text in texts {
                *received.lock().expect("no panic").entry(text.to_owned()).or_default() += 1;
            }
        });
        receivers.push((address(&user, &resource), reader));
    }
    wait_for("all sessions are seen", || nodes.list[0].sessions().len() == COUNT + 1);

    // the node is killed when a third of the messages have been sent
    for (number, (jid, _)) in receivers.iter().enumerate() {
        let message = format!(
            "<message to='{jid}' type='chat' id='m{number}'><body>m{number}</body></message>"
        );
        romeo.send(message.as_bytes());
        if number == COUNT / 3 {
            nodes.list[1].kill();
        }
    }
    wait_for("the killed node is forgotten", || {
        let status = nodes.list[0].status().expect("a status");
        status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 2)
    });
    // the other nodes need not wait until it has been silent for some time
    let is_gone_line =
        |line: &str| line.contains("node gone") && line.contains("refuses connections");
    wait_for("the log has the reason", || nodes.list[0].log().lines().any(is_gone_line));

    // the sockets of the killed node are closed, so nothing more arrives
    for (_, reader) in receivers {
        reader.join().expect("no panic");
    }

    // every message has arrived, or is stored for the next session
    let received = received.lock().expect("no panic").clone();
    let mut later: Vec<(Raw, String)> = (0..COUNT / PER_USER)
        .map(|user| {
            let mut raw = Raw::direct(&nodes.list[2 * (user % 2)]);
            raw.bind(&format!("u{user}"), "secret", "later");
            raw.send(b"<presence/>");
            (raw, String::new())
        })
        .collect();
    let mut stored = BTreeMap::<String, usize>::new();
    wait_for("every message was received or stored", || {
        later.iter_mut().for_each(|(raw, xml)| *xml += &raw.read_available());
        stored.clear();
        let messages = later.iter().flat_map(|(_, xml)| xml.split("<message ").skip(1));
        for message in messages.filter(|one| one.contains("</message>")) {
            let id = message.split("id='").nth(1).and_then(|rest| rest.split('\'').next());
            *stored.entry(id.expect("all have ids").to_owned()).or_default() += 1;
        }
        (0..COUNT)
            .map(|number| format!("m{number}"))
            .all(|text| received.contains_key(&text) || stored.contains_key(&text))
    });
    drop(later);
    let responses = romeo.read_available();
    assert!(!responses.contains("type='error'"), "a message has bounced: {responses}");
    assert!(
        received.values().chain(stored.values()).all(|count| *count == 1),
        "a message was duplicated"
    );
    let both: Vec<_> = received.keys().filter(|text| stored.contains_key(*text)).collect();
    // a message may be in both if its node was killed before it could acknowledge it, but not if it
    // was sent afterwards
    let sent_before = |text: &&&String| {
        text.trim_start_matches('m').parse::<usize>().is_ok_and(|number| number <= COUNT / 3)
    };
    assert_eq!(both.iter().filter(sent_before).count(), both.len(), "{both:?}");
    println!("{} received, {} stored, {} both", received.len(), stored.len(), both.len());

    // all nodes have removed the sessions of the killed one, and it can return under its name
    wait_for("only romeo has a session", || {
        nodes.list[2].sessions() == [format!("romeo@{DOMAIN}/garden")]
    });
    nodes.list[1].start();
    nodes.wait_until_all_agree();
    // a client of tokio-xmpp can miss that a stanza has arrived while it was sending one, and then
    // receives nothing more
    let mut again = Raw::direct(&nodes.list[1]);
    again.bind("u0", "secret", "again");
    again.send(b"<presence/>");
    let mut juliet = Raw::direct(&nodes.list[0]);
    juliet.bind("u1", "secret", "new");
    let (to, body) = (address("u0", "again"), "<body>Still there?</body>");
    juliet.send(format!("<message to='{to}' type='chat'>{body}</message>").as_bytes());
    assert!(again.read_until(body).contains(body));
}

#[test]
fn nodes_start_in_any_order() {
    simulated!();
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let mut nodes = Nodes::prepare(3, "");
        for at in order {
            nodes.list[at].start();
        }
        nodes.wait_until_all_agree();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn accounts_survive_a_restart_of_all_nodes() {
    let mut nodes = Nodes::start(3);
    nodes.account("early", "one");
    nodes.list[2].stop();
    nodes.account("late", "two");
    nodes.list[0].jabiru(&["user", "remove", &format!("early@{DOMAIN}")], "");
    nodes.list[2].start();
    nodes.wait_until_all_agree();
    let list = |at: usize| nodes.list[at].jabiru(&["user", "list"], "");
    assert_eq!(list(2), format!("late@{DOMAIN}\n"));
    for node in &mut nodes.list {
        node.kill();
    }
    nodes.list[2].start();
    assert_eq!(nodes.list[2].jabiru(&["user", "list"], ""), format!("late@{DOMAIN}\n"));
    XmppClient::online(&nodes.list[2], TlsMode::StartTls, "late", "x", "two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_node_returns_with_its_sessions() {
    let nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut romeo =
        XmppClient::online(&nodes.list[0], TlsMode::StartTls, "romeo", "garden", "r0m30").await;
    let mut juliet =
        XmppClient::online(&nodes.list[1], TlsMode::Direct, "juliet", "balcony", "jul13t").await;
    let others_agree_on = |count: usize| {
        let verdict = format!("{count} nodes, all agree");
        [0, 2].iter().all(|at| nodes.list[*at].verdict().as_deref() == Some(&*verdict))
    };
    nodes.list[1].signal("-STOP");
    wait_for("the other nodes drop the frozen one", || others_agree_on(2));
    romeo.send_chat(&juliet.jid, "Do you hear me?").await;
    nodes.list[1].signal("-CONT");
    wait_for("the frozen node is a member again", || others_agree_on(3));
    // the message was stored, and is delivered without any further action
    assert_eq!(juliet.next_chat().await.1, "Do you hear me?");
    romeo.send_chat(&juliet.jid, "And now?").await;
    assert_eq!(juliet.next_chat().await.1, "And now?");
}
