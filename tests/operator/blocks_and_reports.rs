//! Temporary blocks, and reports of abuse.

use std::net::SocketAddr;

use jabiru_host::net::blocking::TcpStream;
use jabiru_simulator::simulated;
use serde_json::Value;

use crate::run_command;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

/// A client that connects from this address.
fn connect_from(node: &Node, address: &str) -> Raw {
    let source = address.parse().expect("an address");
    let target = SocketAddr::new(node.placement.host, node.ports.web);
    Raw::web_over(TcpStream::connect_from(source, target).expect("the node listens"))
}

#[test]
fn blocked_address_loses_its_sessions_on_all_nodes() {
    simulated!();
    let nodes = Nodes::start(2);
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    nodes.account("romeo", "secret");
    let mut bad = connect_from(n1, "127.0.0.7");
    bad.bind("romeo", "secret", "bad");
    let mut good = Raw::direct(n1);
    good.bind("romeo", "secret", "good");
    assert_eq!(
        n0.jabiru(&["block", "127.0.0.7", "--for", "1h"], ""),
        "127.0.0.7 is blocked for 1h\n"
    );
    let last = bad.read_until("</stream:error>");
    assert!(
        last.contains("<policy-violation") && last.contains("your address is blocked"),
        "{last}"
    );
    good.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    good.read_until("id='p' type='result'");
    let blocks: Value = serde_json::from_str(&n1.jabiru(&["block", "--json"], "")).expect("JSON");
    assert_eq!(
        (&blocks[0]["target"], &blocks[0]["kind"]),
        (&"127.0.0.7".into(), &"address".into())
    );
    n1.jabiru(&["unblock", "127.0.0.7"], "");
    wait_for("n0 no longer lists the block", || {
        let socket = n0.socket();
        run_command(&["block", "--socket", &socket], "").1.lines().count() == 1
    });
    let mut again = connect_from(n1, "127.0.0.7");
    again.bind("romeo", "secret", "again");
}

#[test]
fn blocks_expire_and_cannot_target_the_service() {
    simulated!();
    let nodes = Nodes::start(1);
    let socket = nodes.list[0].socket();
    let block = |args: &[&str]| run_command(&[&["block", "--socket", &socket], args].concat(), "");
    for (target, why) in [
        ("localhost", "is served by this cluster itself"),
        ("conference.localhost", "is served by this cluster itself"),
        ("romeo@localhost", "`jabiru ban` bans it"),
        ("0.0.0.0/0", "is too large"),
        ("a b", "expected a domain"),
    ] {
        let (exit, text) = block(&[target]);
        assert!(exit == 1 && text.contains(why), "{target}: {text}");
    }
    assert_eq!(block(&["x.example", "--for", "soon"]).0, 2);
    assert_eq!(block(&["x.example", "--for", "0s"]).0, 1);
    assert_eq!(block(&["x.example", "--for", "1s"]), (0, "x.example is blocked for 1s\n".into()));
    assert_eq!(block(&["a@x.example", "--for", "1s"]).0, 0);
    let (_, text) =
        run_command(&["s2s", "block", "y.example", "--for", "1d", "--socket", &socket], "");
    assert_eq!(text, "y.example is blocked for 1d\n");
    wait_for("two blocks have expired", || block(&[]).1.lines().count() == 2);
    assert!(block(&[]).1.contains("y.example"));
}

#[test]
fn abuse_reports_reach_administrators() {
    simulated!();
    let mut nodes = Nodes::prepare(2, "");
    for node in &mut nodes.list {
        node.configure("[admin]\n", "[admin]\nadmins = ['chief@localhost']\n");
        node.start();
    }
    nodes.wait_until_all_agree();
    for user in ["chief", "juliet"] {
        nodes.account(user, "secret");
    }
    let [n0, n1] = [&nodes.list[0], &nodes.list[1]];
    let mut chief = Raw::direct(n1);
    chief.bind("chief", "secret", "desk");
    chief.send(b"<presence/>");
    chief.read_until("<presence from=");
    let mut juliet = Raw::direct(n0);
    juliet.bind("juliet", "secret", "phone");
    juliet.send(
        b"<iq type='set' id='b'><block xmlns='urn:xmpp:blocking'><item jid='x@spam.example'>\
          <report xmlns='urn:xmpp:reporting:1' reason='urn:xmpp:reporting:spam'>\
          <text>&lt;b&gt;buy&#10;this</text>\
          <stanza-id xmlns='urn:xmpp:sid:0' by='juliet@localhost' id='7'/></report></item></block></iq>",
    );
    juliet.read_until("id='b' type='result'");
    let notification = chief.read_until("</message>");
    assert!(
        notification.contains("x@spam.example") && notification.contains("&lt;b"),
        "{notification}"
    );
    // the administrator blocks the address from a client, by an ad-hoc command
    let command = |attributes: &str, inside: &str| {
        format!(
            "<iq type='set' to='localhost' id='c'><command node='block' {attributes} \
             xmlns='http://jabber.org/protocol/commands'>{inside}</command></iq>"
        )
    };
    chief.send(command("", "").as_bytes());
    let form = chief.read_until("</iq>");
    let id = form.split("sessionid='").nth(1).and_then(|rest| rest.split('\'').next());
    let filled = "<x xmlns='jabber:x:data' type='submit'>\
                  <field var='target'><value>x@spam.example</value></field>\
                  <field var='for'><value>7d</value></field></x>";
    chief.send(command(&format!("sessionid='{}'", id.expect("an id")), filled).as_bytes());
    assert!(chief.read_until("</iq>").contains("x@spam.example is blocked"));
    assert!(n0.jabiru(&["block"], "").contains("x@spam.example"));
    let listed: Value = serde_json::from_str(&n0.jabiru(&["reports", "--json"], "")).expect("JSON");
    let report = &listed[0];
    assert_eq!(report["reporter"], "juliet@localhost");
    assert_eq!((&report["reason"], &report["text"]), (&"spam".into(), &"<b>buy\nthis".into()));
    assert_eq!(report["messages"][0]["id"], "7");
    assert!(n1.jabiru(&["reports"], "").contains("<b>buy this"), "each report is one line");
    let id = report["id"].as_str().expect("an id");
    let removed = n1.jabiru(&["reports", "remove", id, id], "");
    assert!(removed.contains("1 report removed"), "{removed}");
    assert_eq!(n1.jabiru(&["reports", "--json"], "").trim(), "[]");
    let metrics = [n0, n1].map(|node| node.http("/metrics")).concat();
    assert!(
        metrics.contains("jabiru_abuse_reports_total{reason=\"spam\"} 1"),
        "the report is counted"
    );
}
