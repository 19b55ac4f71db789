//! Archives stay complete while the nodes of the older build are replaced, and while one is replaced
//! by an older node again.

use super::with_older_build;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Node, Nodes, wait_for};

/// Number of users. Their archives have different home nodes. Each writes to the next one.
const USERS: usize = 6;

/// The numbers of all messages in an archive, in order.
fn archived(node: &Node, user: &str) -> Vec<usize> {
    let mut raw = Raw::direct(node);
    raw.bind(user, user, "reader");
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let set = format!("<set xmlns='http://jabber.org/protocol/rsm'><max>40</max>{after}</set>");
        let query = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
        raw.send(format!("<iq type='set' id='a'>{query}</iq>").as_bytes());
        let page = raw.read_until("</iq>");
        let numbers = page.split("<body>m").skip(1).filter_map(|rest| rest.split('<').next());
        all.extend(numbers.map(|number| number.parse::<usize>().expect("a number")));
        let last = page.split("<last>").nth(1).and_then(|rest| rest.split('<').next());
        match last.filter(|_| !page.contains("complete='true'")) {
            Some(last) => after = format!("<after>{last}</after>"),
            None => return all,
        }
    }
}

/// Each user sends ten more messages at a node.
fn send_messages(node: &Node, from: usize) {
    for user in 0..USERS {
        let name = format!("u{user}");
        let mut raw = Raw::direct(node);
        raw.bind(&name, &name, "writer");
        for number in from..from + 10 {
            let to = format!("u{}@{DOMAIN}", (user + 1) % USERS);
            let body = format!("<body>m{number}</body>");
            raw.send(format!("<message type='chat' to='{to}'>{body}</message>").as_bytes());
        }
        raw.send(b"<iq type='get' id='p'><ping xmlns='urn:xmpp:ping'/></iq>");
        raw.read_until("id='p'");
    }
}

/// Checks at each of these nodes that each archive has the first `count` messages that its user has
/// sent, and as many received ones.
#[track_caller]
fn check_archives(nodes: &Nodes, count: usize) {
    let all: Vec<usize> = (0..count).flat_map(|number| [number, number]).collect();
    for (node, user) in nodes.list.iter().flat_map(|node| (0..USERS).map(move |user| (node, user)))
    {
        wait_for(&format!("u{user} finds {count} messages at {}", node.name), || {
            let mut stored = archived(node, &format!("u{user}"));
            // sent and received messages alternate
            stored.sort_unstable();
            stored == all
        });
    }
}

fn replace(nodes: &mut Nodes, at: usize, set_build: fn(&mut Node)) {
    let node = &mut nodes.list[at];
    node.stop();
    set_build(node);
    node.start();
    nodes.wait_until_all_agree();
}

#[test]
fn archives_survive_a_rolling_upgrade_and_an_older_node() {
    with_older_build(|| {
        let mut nodes = Nodes::prepare(3, "[archive]\nenabled = true");
        nodes.list.iter_mut().for_each(super::use_older_build);
        nodes.list.iter_mut().for_each(Node::start);
        nodes.wait_until_all_agree();
        for user in 0..USERS {
            nodes.account(&format!("u{user}"), &format!("u{user}"));
        }
        send_messages(&nodes.list[0], 0);
        check_archives(&nodes, 10);
        for (at, from) in [(1, 10), (0, 20), (2, 30)] {
            replace(&mut nodes, at, super::use_this_build);
            send_messages(&nodes.list[at], from);
            check_archives(&nodes, from + 10);
        }
        send_messages(&nodes.list[0], 40);
        check_archives(&nodes, 50);
        let has_log = |node: &Node| node.metric("jabiru_archive_bytes") > 0.0;
        wait_for("the log of archives is used", || nodes.list.iter().all(has_log));
        replace(&mut nodes, 1, super::use_older_build);
        send_messages(&nodes.list[1], 50);
        send_messages(&nodes.list[0], 60);
        replace(&mut nodes, 1, super::use_this_build);
        check_archives(&nodes, 70);
    });
}
