//! Hats (XEP-0317): what is refused, and how long a hat lasts. `tests/plays/groups.play` has the
//! commands as clients use them.

use jabiru_simulator::simulated;

use crate::client::{Client, online};
use crate::groups::{admin_query, room_command};
use crate::rooms::{enter, room_at};
use crate::support::Nodes;

fn command(name: &str, fields: &[(&str, &str)]) -> String {
    let field = |(var, value): &(&str, &str)| {
        format!("<field var='hats#{var}'><value>{value}</value></field>")
    };
    format!(
        "<command xmlns='http://jabber.org/protocol/commands' node='urn:xmpp:hats:commands:{name}'>\
         <x xmlns='jabber:x:data' type='submit'>{}</x></command>",
        String::from_iter(fields.iter().map(field))
    )
}

fn give(name: &str, uri: &str) -> String {
    command(name, &[("jid", "bob@localhost"), ("uri", uri)])
}

/// A group at the first node, its owner, and its member Bob at the last node.
fn start(count: usize) -> (Nodes, String, Client, Client) {
    let nodes = Nodes::start_with(count, "[archive]\nenabled = true\n");
    ["ann", "bob"].iter().for_each(|user| nodes.account(user, "secret"));
    let (room, at) = (room_at(0, &nodes), &nodes.list[count - 1]);
    room_command(at, &format!("create {room} --owner ann@localhost --members-only true"));
    room_command(at, &format!("affiliate {room} member bob@localhost"));
    let (ann, bob) = (online(at, "ann", "a"), online(at, "bob", "b"));
    (nodes, room, ann, bob)
}

#[test]
fn hat_outlives_the_home_node_and_ends_with_the_affiliation() {
    simulated!();
    let (mut nodes, room, mut ann, mut bob) = start(3);
    let host = |title| command("create", &[("title", title), ("uri", "urn:host"), ("hue", "120")]);
    ann.succeed("set", &room, &host("Host"));
    ann.succeed("set", &room, &give("assign", "urn:host"));
    assert!(enter(&mut bob, &room, "Bob").contains("title='Host'"));
    nodes.list[0].kill();
    let seen = enter(&mut ann, &room, "Ann");
    assert!(seen.contains("title='Host'") && seen.contains("hue='120'"), "{seen}");
    ann.succeed("set", &room, &host("Lord &amp; host"));
    bob.read_until("title='Lord &amp; host'");

    ann.succeed("set", &room, &give("unassign", "urn:host"));
    assert!(!ann.succeed("set", &room, &command("list-assigned", &[])).contains("bob@"));
    ann.succeed("set", &room, &give("assign", "urn:host"));
    assert!(ann.succeed("set", &room, &command("list-assigned", &[])).contains("bob@"));
    for affiliation in ["none", "member"] {
        let item = format!("<item jid='bob@localhost' affiliation='{affiliation}'/>");
        ann.succeed("set", &room, &admin_query(&item));
    }
    bob.read_until("<status code='321'/>");
    let seen = enter(&mut bob, &room, "Bob");
    assert!(!seen.contains("<hat "), "{seen}");
    assert!(bob.succeed("set", &room, &command("list", &[])).contains("urn:host"));
}

#[test]
fn refused_commands_change_no_hat() {
    simulated!();
    let (_nodes, room, mut ann, mut bob) = start(1);
    let create = |uri: &str, title: &str, hue: &str| {
        command("create", &[("uri", uri), ("title", title), ("hue", hue)])
    };
    for number in 0..9 {
        ann.succeed("set", &room, &create(&format!("urn:{number}"), "Hat", ""));
    }
    for number in 0..8 {
        ann.succeed("set", &room, &give("assign", &format!("urn:{number}")));
    }
    let lists = |ann: &mut Client| {
        ["list", "list-assigned"].map(|name| {
            let answer = ann.succeed("set", &room, &command(name, &[]));
            answer.split_once("<reported>").expect("a table").1.to_owned()
        })
    };
    let before = lists(&mut ann);
    for (request, condition) in [
        (create("urn:0", "", ""), "bad-request"),
        (create("", "Hat", ""), "bad-request"),
        (create("urn:0", "Hat", "NaN"), "bad-request"),
        (create("urn:0", &"x".repeat(257), ""), "not-acceptable"),
        (command("create", &[("uri", "urn:0"), ("title", "a"), ("title", "b")]), "not-acceptable"),
        (command("destroy", &[("uri", "urn:none")]), "item-not-found"),
        (command("assign", &[("jid", "@"), ("uri", "urn:0")]), "jid-malformed"),
        (command("doff", &[]), "item-not-found"),
        (give("assign", "urn:none"), "item-not-found"),
        (give("assign", "urn:8"), "resource-constraint"),
    ] {
        ann.fail("set", &room, &request, condition);
    }
    for request in
        [create("urn:0", "King", ""), give("unassign", "urn:0"), command("list-assigned", &[])]
    {
        bob.fail("set", &room, &request, "forbidden");
    }
    assert_eq!(lists(&mut ann), before);
}
