//! A new node needs more than a minute to copy the rows: the store is large, or the link is slow.

use std::time::{Duration, Instant};

use jabiru_host::fs;
use jabiru_simulator::{network, simulated};

use super::net::TestNetwork;
use crate::support::deadline::wait_within;
use crate::support::{DOMAIN, Node, Nodes};

/// Imports about 3 MB of contacts.
fn import_accounts(node: &Node) {
    let name = "n".repeat(200);
    let item = |number| format!("<item jid='c{number}@example.org' name='{name}'/>");
    let roster = format!(
        "<query xmlns='jabber:iq:roster'>{}</query>",
        String::from_iter((0..500).map(item))
    );
    let user = |number| format!("<user name='u{number}' password='secret'>{roster}</user>");
    let host = format!("<host jid='{DOMAIN}'>{}</host>", String::from_iter((0..20).map(user)));
    let path = node.folder.join("accounts.xml");
    fs::write(&path, format!("<server-data xmlns='urn:xmpp:pie:0'>{host}</server-data>"))
        .expect("writable");
    node.jabiru(&["import", path.to_str().expect("a UTF-8 path")], "");
}

#[test]
fn node_that_copies_for_long_still_waits_for_all_members() {
    simulated!();
    let hosts = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    nodes.list[..2].iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    import_accounts(&nodes.list[0]);
    for (from, to) in [(0, 2), (2, 0), (1, 2), (2, 1)] {
        let delay = Duration::from_millis(300);
        network::set_delay(hosts.host(from).into(), hosts.host(to).into(), delay);
    }

    let begin = Instant::now();
    nodes.list[2].spawn();
    let has_joined = || nodes.list[2].log().contains("this node serves clients");
    wait_within(Duration::from_secs(600), "the new node serves", has_joined);

    assert!(begin.elapsed() > Duration::from_secs(70), "too quick: {:?}", begin.elapsed());
    let log = nodes.list[2].log();
    for warning in ["has not received the accounts", "without the rows of some other nodes"] {
        assert!(!log.contains(warning), "{log}");
    }
}
