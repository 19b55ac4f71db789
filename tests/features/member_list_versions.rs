//! Versions of a room's list of affiliations (XEP-0463).

use jabiru_simulator::simulated;

use crate::client::{Client, online};
use crate::groups::{admin_query, room_command};
use crate::rooms::{between, room_at};
use crate::support::Nodes;

/// Enters with a version. Returns all that comes before the client's own presence, and the version
/// in that presence.
fn enter(client: &mut Client, room: &str, since: &str) -> (String, Option<String>) {
    let mav = format!("<mav xmlns='urn:xmpp:muc:affiliations:1' since='{since}'/>");
    let x = format!("<x xmlns='http://jabber.org/protocol/muc'>{mav}</x>");
    client.send(&format!("<presence to='{room}/Me'>{x}</presence>"));
    let received = client.read_until("<subject");
    client.send(&format!("<presence to='{room}/Me' type='unavailable'/>"));
    client.read_until("type='unavailable'");
    client.read_until("</presence>");
    let (before, own) = received.rsplit_once("<presence").expect("its own presence");
    (before.to_owned(), between(own, "until='", "'").map(str::to_owned))
}

#[test]
fn each_change_and_only_a_change_brings_the_list() {
    simulated!();
    let mut nodes = Nodes::start_with(2, "[archive]\nenabled = true\n");
    ["ann", "bob"].iter().for_each(|user| nodes.account(user, "secret"));
    let (room, at) = (room_at(0, &nodes), &nodes.list[1]);
    let create = format!("create {room} --owner ann@localhost --members-only true --whois anyone");
    room_command(at, &create);
    room_command(at, &format!("affiliate {room} member bob@localhost"));
    let (mut ann, mut bob) = (online(at, "ann", "a"), online(at, "bob", "b"));
    let item = |number, affiliation| {
        format!("<item jid='m{number}@far.example' affiliation='{affiliation}'/>")
    };
    let members = String::from_iter((0..200).map(|number| item(number, "member")));
    ann.succeed("set", &room, &admin_query(&members));
    let mut version = String::from("unknown");
    // a member in the room's own row, one in a row of its own, and a ban
    for (number, affiliation, count) in
        [(0, "none", 201), (199, "none", 200), (150, "outcast", 199)]
    {
        ann.succeed("set", &room, &admin_query(&item(number, affiliation)));
        let (list, new) = enter(&mut bob, &room, &version);
        assert_eq!(list.matches("<item ").count(), count, "{list}");
        assert!(!list.contains(&format!("m{number}@")), "a member sees no bans");
        version = new.expect("a version");
        let (list, same) = enter(&mut bob, &room, &version);
        assert_eq!((list.matches("<item ").count(), same.as_ref()), (0, Some(&version)));
    }
    let (list, _) = enter(&mut ann, &room, &version);
    assert!(list.contains("affiliation='outcast'"), "an owner's list is another one: {list}");

    nodes.list[0].kill();
    ann.succeed("set", &room, &admin_query(&item(198, "none")));
    assert_eq!(enter(&mut bob, &room, &version).0.matches("<item ").count(), 198);
}

#[test]
fn stranger_enters_without_the_list() {
    simulated!();
    let nodes = Nodes::start_with(1, "[archive]\nenabled = true\n");
    nodes.account("eve", "secret");
    let room = room_at(0, &nodes);
    room_command(&nodes.list[0], &format!("create {room} --owner ann@far.example"));
    let (before, version) = enter(&mut online(&nodes.list[0], "eve", "e"), &room, "");
    assert!(before.contains("<forbidden") && !before.contains("ann@"), "{before}");
    assert_eq!(version, None);
}
