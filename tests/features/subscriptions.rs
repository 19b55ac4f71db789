//! Groups without presence (MUC/Sub): subscribers hear a room and write to it without entering.

use std::net::Shutdown;
use std::time::Duration;

use jabiru_host::fs;
use jabiru_simulator::{network, seed, simulated};
use serde_json::{Value, json};

use crate::client::{Client, log_in, online, wait_for_sessions};
use crate::groups::{admin_query, refusal, room_command, say};
use crate::push::{Service, enable};
use crate::rooms::{between, enter, room_at, room_with_home_nodes};
use crate::support::component::Component;
use crate::support::postgres::{self, Postgres};
use crate::support::resumption::{ResumableClient, message_numbers};
use crate::support::{Node, Nodes, Placement, wait_for};

const CONFIG: &str = "[component.domains.\"push.localhost\"]\nsecret = \"s3cret\"\n\
                      [component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
                      [muc.flood]\nmessages_per_minute_max = 0\n";

const LIST: &str = "<subscriptions xmlns='urn:xmpp:mucsub:0'/>";
const SERVICE: &str = "conference.localhost";

fn start(count: usize, users: &[&str]) -> Nodes {
    let mut nodes = Nodes::prepare_at(Placement::separate(count), CONFIG);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    users.iter().for_each(|user| nodes.account(user, "secret"));
    nodes
}

fn create_group(nodes: &Nodes, room: &str, members: &[&str]) {
    let members = Vec::from_iter(members.iter().map(|user| format!("{user}@localhost"))).join(",");
    room_command(
        &nodes.list[0],
        &format!("create {room} --owner ann@localhost --members {members}"),
    );
    nodes.wait_until_all_agree();
}

fn subscribe(attributes: &str, nodes: &[&str]) -> String {
    let events = nodes.iter().map(|node| format!("<event node='urn:xmpp:mucsub:nodes:{node}'/>"));
    let events = String::from_iter(events);
    format!("<subscribe xmlns='urn:xmpp:mucsub:0' {attributes}>{events}</subscribe>")
}

fn subscribers(node: &Node, room: &str) -> Vec<String> {
    let list = room_command(node, &format!("subscribers {room} --json"));
    let list: Value = serde_json::from_str(&list).expect("JSON");
    let name = |one: &Value| one["account"].as_str().expect("a text").replace("@localhost", "");
    list["subscribers"].as_array().expect("a list").iter().map(name).collect()
}

/// Reads the next event of a node.
#[track_caller]
fn event(client: &mut Client, node: &str) -> String {
    client.read_until(&format!("<items node='urn:xmpp:mucsub:nodes:{node}'>"));
    client.read_until("</event>")
}

fn bodies(received: &str) -> Vec<&str> {
    received.split("<body>").skip(1).filter_map(|rest| rest.split('<').next()).collect()
}

/// Reads the message with this text, and returns its id in the archive of its room or account.
#[track_caller]
fn id_of(client: &mut Client, text: &str) -> String {
    client.read_until(&format!("<body>{text}</body>"));
    let rest = client.read_until("</message>");
    let id = between(&rest, "<stanza-id ", "/>").and_then(|id| between(id, " id='", "'"));
    id.expect("an id").to_owned()
}

/// Queries the client's own archive. Returns the results and the `<fin/>`.
#[track_caller]
fn query(client: &mut Client, inside: &str) -> (String, String) {
    client.received.clear();
    let end = client.succeed("set", "", &format!("<query xmlns='urn:xmpp:mam:2'>{inside}</query>"));
    (std::mem::take(&mut client.received), end)
}

fn rsm(inside: &str) -> String {
    format!("<set xmlns='http://jabber.org/protocol/rsm'>{inside}</set>")
}

fn blocking(verb: &str, jid: &str) -> String {
    format!("<{verb} xmlns='urn:xmpp:blocking'><item jid='{jid}'/></{verb}>")
}

fn close(mut client: Client) {
    client.send("</stream:stream>");
    client.raw.read_until_closed();
}

#[test]
fn members_of_a_new_group_are_told_hear_it_and_are_woken() {
    simulated!();
    let nodes = start(3, &["ann", "bob", "cyd", "dan", "eve"]);
    let room = room_at(0, &nodes);
    let mut bob = online(&nodes.list[2], "bob", "desk");
    create_group(&nodes, &room, &["bob", "cyd"]);
    let invitation = format!("<x xmlns='jabber:x:conference' jid='{room}'");
    bob.read_until(&invitation);
    let shown: Value =
        serde_json::from_str(&room_command(&nodes.list[1], &format!("show {room} --json")))
            .expect("JSON");
    let settings = ["members_only", "public", "whois", "archive"].map(|it| &shown["settings"][it]);
    assert_eq!(json!(settings), json!([true, false, "anyone", true]));
    room_command(&nodes.list[1], &format!("affiliate {room} member dan@localhost"));
    assert!(event(&mut bob, "affiliations").contains("jid='dan@localhost'"));
    for user in ["cyd", "dan"] {
        let mut phone = online(&nodes.list[1], user, "phone");
        phone.read_until(&invitation);
        phone.succeed("set", "", &enable(user));
        close(phone);
    }
    bob.succeed("set", "", &enable("bob"));
    let mut service = Service::at(&nodes.list[2]);
    let mut ann = online(&nodes.list[1], "ann", "desk");
    ann.read_until(&invitation);
    wait_for_sessions(&nodes, 2);
    nodes.wait_until_all_agree();

    ann.send(&format!("<message to='{room}' type='groupchat'><body>one</body></message>"));
    let heard = event(&mut bob, "messages");
    let id = between(&heard, "<item id='", "'").expect("an id");
    for part in [
        &format!("from='{room}/ann'"),
        "to='bob@localhost'",
        "<body>one</body>",
        &format!("id='{id}'/>"),
        "<item jid='ann@localhost/desk'/>",
    ] {
        assert!(heard.contains(part), "{part}: {heard}");
    }
    // bob has heard it, so his device is not woken
    service.wait_for_counts(&[("cyd", 1), ("dan", 1)]);
    let echoes = ann.read_until_marker(&mut bob, "ann@localhost/desk");
    assert_eq!(echoes.matches("<body>one</body>").count(), 1, "{echoes}");

    let mut cyd = online(&nodes.list[0], "cyd", "phone");
    let stored = cyd.read_until_marker(&mut bob, "cyd@localhost/phone");
    assert!(!stored.contains("<body>one</body>"), "{stored}");
    assert!(!nodes.list[0].jabiru(&["message", "list", "cyd@localhost"], "").contains("one\n"));
    let (results, _) = query(&mut cyd, "");
    assert!(results.contains(&format!("<item id='{id}'>")), "{results}");

    let mut eve = online(&nodes.list[0], "eve", "desk");
    eve.fail("set", &room, &subscribe("nick='Eve'", &["messages"]), "registration-required");
    let retract = format!("<retract xmlns='urn:xmpp:message-retract:1' id='{id}'/>");
    ann.send(&format!("<message to='{room}' type='groupchat' id='r'>{retract}</message>"));
    assert!(event(&mut bob, "messages").contains(&retract));
    assert!(!query(&mut cyd, "").0.contains("<body>one</body>"));
}

#[test]
fn texts_of_a_group_without_an_archive_wait_for_absent_subscribers() {
    simulated!();
    let nodes = start(3, &["ann", "bob", "cyd"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob", "cyd"]);
    nodes.list[0].jabiru(
        &["ctl", "change_room_option", room.split('@').next().unwrap(), SERVICE, "mam", "false"],
        "",
    );
    let mut bob = online(&nodes.list[1], "bob", "desk");
    let mut ann = online(&nodes.list[2], "ann", "desk");
    let no_store = "<body>secret</body><no-store xmlns='urn:xmpp:hints'/>";
    for content in ["<body>one</body>", no_store, "<body>two</body>"] {
        ann.send(&format!("<message to='{room}' type='groupchat'>{content}</message>"));
    }
    // each account has its invitation first
    assert_eq!(bodies(&bob.read_until("<body>two</body>"))[1..], ["one", "secret", "two"]);
    close(bob);
    let mut cyd = online(&nodes.list[1], "cyd", "phone");
    let received = cyd.read_until("<body>two</body>");
    assert_eq!(bodies(&received)[1..], ["one", "two"]);
    assert!(!query(&mut cyd, "").0.contains("<body>one</body>"), "no archive has it");
    let mut bob = online(&nodes.list[1], "bob", "desk");
    assert!(!bob.read_until_marker(&mut ann, "bob@localhost/desk").contains("<body>one</body>"));
}

#[test]
fn busy_groups_without_an_archive_leave_space_in_the_mailbox_for_other_groups_and_for_chat() {
    simulated!();
    let config = format!("{CONFIG}[session_manager]\noffline_messages_max = 40\n");
    let mut nodes = Nodes::prepare_at(Placement::separate(1), &config);
    nodes.list[0].start();
    ["ann", "bob"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut ann = online(&nodes.list[0], "ann", "desk");
    for (name, count) in [("busy", 45), ("quiet", 1)] {
        let room = format!("{name}@{SERVICE}");
        create_group(&nodes, &room, &["bob"]);
        nodes.list[0].jabiru(&["ctl", "change_room_option", name, SERVICE, "mam", "false"], "");
        for number in 0..count {
            say(&mut ann, &room, &format!("{name} {number}"));
        }
    }
    ann.send_chat("bob@localhost", "of a stranger");
    ann.send_chat("ann@localhost/desk", "sent");
    ann.read_until("<body>sent</body>");
    nodes.wait_until_all_agree();
    let received = online(&nodes.list[0], "bob", "desk").read_until("<body>of a stranger</body>");
    let texts = bodies(&received);
    assert!(texts.contains(&"quiet 0"), "{texts:?}");
    assert_eq!(texts.iter().filter(|text| text.starts_with("busy ")).count(), 16, "{texts:?}");
}

#[test]
fn each_sleeping_phone_gets_the_texts_of_a_group_without_an_archive_once() {
    simulated!(0..4);
    let nodes = start(3, &["ann"]);
    nodes.account("romeo", "r0m30");
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["romeo"]);
    let name = room.split('@').next().expect("a name");
    nodes.list[0].jabiru(&["ctl", "change_room_option", name, SERVICE, "mam", "false"], "");
    let mut phones =
        [(0, "phone"), (1, "tablet")].map(|(at, it)| ResumableClient::online(&nodes, at, it));
    let mut ann = online(&nodes.list[2], "ann", "desk");
    wait_for_sessions(&nodes, 3);
    for phone in &phones {
        phone.raw.tcp().shutdown(Shutdown::Both).expect("a connection");
    }
    wait_for("both phones sleep", || {
        nodes.list.iter().all(|node| node.jabiru(&["sessions"], "").matches("away").count() == 2)
    });
    say(&mut ann, &room, "word 1.");
    let count = || nodes.list[0].jabiru(&["offline", "romeo@localhost", "count"], "");
    wait_for("the mailbox has the text", || count() != "0\n");
    for (at, phone) in phones.iter_mut().enumerate() {
        assert!(phone.resume(&nodes, at).starts_with("<resumed"));
        phone.read_until("word 1.");
    }
    say(&mut ann, &room, "word 2.");
    for phone in &mut phones {
        phone.read_until("word 2.");
        assert_eq!(message_numbers(&phone.received), [1, 2]);
    }
}

#[test]
fn repeated_creation_finishes_a_group_and_changes_no_other() {
    simulated!();
    let nodes = start(1, &["ann", "bob", "cyd"]);
    let (room, at) = (room_at(0, &nodes), &nodes.list[0]);
    let assert_exists = |owner: &str, member: &str| {
        let words =
            format!("room create {room} --owner {owner}@localhost --members {member}@localhost");
        assert!(refusal(at, &words).contains("exists already"), "{words}");
    };
    // what is left if the node ends after the first step
    let options = "--allow-subscription true --subscribe-members true";
    room_command(at, &format!("create {room} --owner ann@localhost {options}"));
    assert_exists("cyd", "bob");
    create_group(&nodes, &room, &["bob"]);
    assert_eq!(subscribers(at, &room), ["ann", "bob"]);
    assert_exists("ann", "bob");
    // and after the second
    room_command(at, &format!("unsubscribe {room} ann@localhost"));
    room_command(at, &format!("send {room} secret"));
    assert_exists("ann", "cyd");
    create_group(&nodes, &room, &["bob"]);
    assert_eq!(subscribers(at, &room), ["ann", "bob"]);
    for user in ["ann", "bob"] {
        room_command(at, &format!("unsubscribe {room} {user}@localhost"));
    }
    assert_exists("ann", "cyd");
}

#[test]
fn requests_follow_the_rules_of_the_room() {
    simulated!();
    let nodes = start(2, &["ann", "bob", "cyd"]);
    let (room, at) = (room_at(0, &nodes), &nodes.list[1]);
    room_command(at, &format!("create {room} --owner ann@localhost --password pw"));
    let [mut ann, mut bob, mut cyd] = ["ann", "bob", "cyd"].map(|user| online(at, user, "desk"));
    let mut other = Component::online(at, "gw.localhost", "s3cret");
    wait_for_sessions(&nodes, 3);
    let all = ["messages", "subject", "config", "subscribers", "presence"];
    bob.fail("set", &room, &subscribe("nick='Bob' password='pw'", &all), "not-allowed");
    room_command(at, &format!("set {room} --allow-subscription true"));
    bob.fail("set", &room, &subscribe("nick='Bob'", &all), "not-authorized");
    bob.fail("set", &room, &subscribe("password='pw'", &all), "jid-malformed");
    bob.fail("get", &room, LIST, "forbidden");
    let result = bob.succeed("set", &room, &subscribe("nick='Bob' password='pw'", &all));
    assert!(result.contains("nodes:subject") && !result.contains("presence"), "{result}");
    event(&mut bob, "subscribers");
    cyd.fail("set", &room, &subscribe("nick='BOB' password='pw'", &all), "conflict");
    let x = "<x xmlns='http://jabber.org/protocol/muc'><password>pw</password></x>";
    cyd.send(&format!("<presence to='{room}/Bob'>{x}</presence>"));
    cyd.read_until("<conflict");
    let far = subscribe("jid='far@gw.localhost' nick='Far'", &["messages"]);
    bob.fail("set", &room, &far, "forbidden");
    ann.succeed("set", &room, &far);
    // the room hides addresses from those who do not moderate
    let told = event(&mut bob, "subscribers") + &bob.succeed("get", &room, LIST);
    assert!(told.matches("nick='Far'").count() == 2 && !told.contains("far@"), "{told}");
    assert!(ann.succeed("get", &room, LIST).contains("jid='far@gw.localhost'"));
    assert!(bob.succeed("get", SERVICE, LIST).contains(&format!("jid='{room}' nick='Bob'")));

    let mut laptop = online(&nodes.list[0], "bob", "laptop");
    laptop.send(&format!("<presence to='{room}/Bob'>{x}</presence>"));
    laptop.read_until("<subject");
    say(&mut bob, &room, "one");
    let got = other.read_until("</event>");
    assert!(got.contains(&format!("from='{room}/Bob'")) && !got.contains("bob@"), "{got}");
    let got = laptop.read_until_marker(&mut ann, "bob@localhost/laptop");
    assert!(got.contains("<body>one</body>") && !got.contains("<event"), "{got}");
    room_command(at, &format!("set {room} --anyone-changes-subject true"));
    assert!(event(&mut bob, "config").contains("code='104'"));
    bob.send(&format!("<message to='{room}' type='groupchat'><subject>new</subject></message>"));
    assert!(event(&mut bob, "subject").contains("<subject>new</subject>"));
    bob.succeed("set", &room, "<query xmlns='urn:xmpp:mam:2'/>");

    bob.succeed("set", &room, "<unsubscribe xmlns='urn:xmpp:mucsub:0'/>");
    assert_eq!(subscribers(at, &room), ["far@gw.localhost"]);
    bob.send(&format!("<message to='{room}' type='groupchat'><body>two</body></message>"));
    bob.read_until("<not-acceptable");
    bob.fail("set", &room, "<query xmlns='urn:xmpp:mam:2'/>", "forbidden");
}

#[test]
fn blocked_user_cannot_subscribe_the_account() {
    simulated!();
    let nodes = start(1, &["ann", "bob", "cyd", "dan", "eve"]);
    let (room, at) = (room_at(0, &nodes), &nodes.list[0]);
    create_group(&nodes, &room, &["eve"]);
    for user in ["bob", "cyd"] {
        online(at, user, "desk").succeed("set", "", &blocking("block", "ann@localhost"));
    }
    let mut ann = online(at, "ann", "desk");
    let item = |user: &str| format!("<item jid='{user}@localhost' affiliation='member'/>");
    ann.succeed("set", &room, &admin_query(&[item("bob"), item("dan")].concat()));
    let invite = "<x xmlns='http://jabber.org/protocol/muc#user'><invite to='cyd@localhost'/></x>";
    ann.send(&format!("<message to='{room}'>{invite}</message>"));
    let request = subscribe("jid='bob@localhost' nick='Bob'", &["messages"]);
    ann.fail("set", &room, &request, "not-allowed");
    assert_eq!(subscribers(at, &room), ["ann", "dan", "eve"]);
    online(at, "bob", "phone").succeed("set", &room, &request);
}

#[test]
fn name_without_an_account_gets_into_no_group() {
    simulated!();
    let nodes = start(2, &["ann", "bob"]);
    let (room, at) = (room_at(0, &nodes), &nodes.list[1]);
    create_group(&nodes, &room, &["bob"]);
    let mut ann = online(at, "ann", "desk");
    let item =
        |word: &str| admin_query(&format!("<item jid='eve@localhost' affiliation='{word}'/>"));
    ann.fail("set", &room, &item("member"), "not-acceptable");
    let invite = "<x xmlns='http://jabber.org/protocol/muc#user'><invite to='eve@localhost'/></x>";
    ann.send(&format!("<message to='{room}'>{invite}</message>"));
    ann.read_until("<not-acceptable");
    let assert_refused = |words: String| {
        assert!(refusal(at, &words).contains("does not exist"), "{words}");
    };
    assert_refused(format!("room affiliate {room} admin eve@localhost"));
    room_command(at, &format!("set {room} --members-only false"));
    assert_refused(format!("room subscribe {room} eve@localhost"));
    let request = subscribe("jid='eve@localhost' nick='Eve'", &["messages"]);
    ann.fail("set", &room, &request, "not-acceptable");
    assert!(!room_command(at, &format!("members {room}")).contains("eve@"));
    assert_eq!(subscribers(at, &room), ["ann", "bob"]);

    ann.succeed("set", &room, &item("outcast"));
    nodes.account("eve", "secret");
    ann.succeed("set", &room, &item("member"));
    assert_eq!(subscribers(at, &room), ["ann", "bob", "eve"]);
}

#[test]
fn subscriber_gets_nothing_of_a_blocked_occupant_or_room() {
    simulated!();
    let nodes = start(1, &["ann", "bob"]);
    let (room, at) = (room_at(0, &nodes), &nodes.list[0]);
    create_group(&nodes, &room, &["bob"]);
    let [mut ann, mut bob] = ["ann", "bob"].map(|user| online(at, user, "desk"));
    wait_for_sessions(&nodes, 2);
    bob.succeed("set", "", &blocking("block", &format!("{room}/ann")));
    say(&mut ann, &room, "unwanted");
    room_command(at, &format!("send {room} notice"));
    let got = bob.read_until("<body>notice</body>");
    assert!(!got.contains("unwanted"), "{got}");
    for blocked in [room.as_str(), SERVICE] {
        bob.succeed("set", "", &blocking("block", blocked));
        assert!(!query(&mut bob, "").0.contains("notice"), "{blocked}");
        bob.succeed("set", "", &blocking("unblock", blocked));
        assert!(query(&mut bob, "").0.contains("notice"), "{blocked}");
    }
}

/// A client has entered a room only when it has got the subject (XEP-0045 §7.2.15).
#[test]
fn subject_of_a_blocked_occupant_arrives_empty() {
    simulated!();
    let nodes = start(2, &["ann", "bob"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob"]);
    let mut ann = online(&nodes.list[0], "ann", "desk");
    enter(&mut ann, &room, "ann");
    ann.send(&format!("<message to='{room}' type='groupchat'><subject>rude</subject></message>"));
    ann.read_until("<subject>rude");
    let mut bob = online(&nodes.list[1], "bob", "desk");
    bob.succeed("set", "", &blocking("block", &format!("{room}/ann")));
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    bob.send(&format!("<presence to='{room}/bob'>{x}</presence>"));
    assert!(!bob.read_until("<subject/>").contains("rude"));

    let mut gateway = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    bob.succeed("set", "", &blocking("block", "hall@gw.localhost/ann"));
    nodes.wait_until_all_agree();
    gateway.send(
        "<message from='hall@gw.localhost/ann' to='bob@localhost/desk' type='groupchat'>\
         <subject>rude</subject></message>",
    );
    let received = bob.read_until("<subject/>");
    assert!(
        received.contains("from='hall@gw.localhost'") && !received.contains("rude"),
        "{received}"
    );
}

#[test]
fn moderator_retracts_without_entering() {
    simulated!();
    let nodes = start(1, &["ann", "bob"]);
    let (room, at) = (room_at(0, &nodes), &nodes.list[0]);
    create_group(&nodes, &room, &["bob"]);
    let [mut ann, mut bob] = ["ann", "bob"].map(|user| online(at, user, "desk"));
    wait_for_sessions(&nodes, 2);
    say(&mut bob, &room, "rude");
    let heard = event(&mut ann, "messages");
    let id = between(&heard, "<item id='", "'").expect("an id");
    let retract = "<retract xmlns='urn:xmpp:message-retract:1'/>";
    let request =
        format!("<moderate xmlns='urn:xmpp:message-moderate:1' id='{id}'>{retract}</moderate>");
    bob.fail("set", &room, &request, "forbidden");
    ann.succeed("set", &room, &request);
    assert!(event(&mut bob, "messages").contains(&format!("by='{room}/ann'")));
    assert!(!query(&mut bob, "").0.contains("<body>rude</body>"));
}

#[test]
fn subscription_ends_with_the_right_to_be_in_the_room() {
    simulated!();
    check_endings(&start(2, &[]));
}

#[test]
fn subscription_ends_with_the_right_to_be_in_the_room_in_a_database() {
    let server = Postgres::start();
    check_endings(&Nodes::start_with(
        2,
        &format!("{CONFIG}{}", postgres::section(&server.url()).0),
    ));
}

fn check_endings(nodes: &Nodes) {
    let users = ["bob", "cyd", "dan", "eve", "fay"];
    users.iter().chain(&["ann"]).for_each(|user| nodes.account(user, "secret"));
    let (room, at) = (room_at(0, nodes), &nodes.list[1]);
    let command = |verb: &str, rest: &str| drop(room_command(at, &format!("{verb} {room} {rest}")));
    command("create", "--owner ann@localhost --allow-subscription true");
    // these are rows of their own
    let many = Vec::from_iter((0..64).map(|number| format!("m{number}@gw.localhost")));
    command("affiliate", &format!("member {}", many.join(" ")));
    command("affiliate", "member dan@localhost eve@localhost fay@localhost");
    users.iter().for_each(|user| command("subscribe", &format!("{user}@localhost")));
    command("subscribe", "x@gw.localhost");
    let [mut ann, mut bob, mut fay] = ["ann", "bob", "fay"].map(|user| online(at, user, "desk"));
    wait_for_sessions(nodes, 3);

    let ban = admin_query("<item jid='bob@localhost' affiliation='outcast'/>");
    ann.succeed("set", &room, &ban);
    assert!(event(&mut bob, "affiliations").contains("outcast"));
    assert!(event(&mut bob, "system").contains("<unsubscribe"));
    assert!(refusal(at, &format!("room subscribe {room} bob@localhost")).contains("may not"));
    command("affiliate", "outcast gw.localhost");
    command("affiliate", "none bob@localhost gw.localhost");
    assert_eq!(subscribers(at, &room), ["cyd", "dan", "eve", "fay"]);
    command("set", "--members-only true");
    command("affiliate", "none dan@localhost");
    at.jabiru(&["user", "remove", "eve@localhost"], "");
    command("set", "--members-only false");
    wait_for("the account's subscription has ended", || subscribers(at, &room) == ["fay"]);
    command("send", "later");
    fay.read_until("<body>later</body>");
    assert!(!bob.read_until_marker(&mut ann, "bob@localhost/desk").contains("later"));
    assert!(!query(&mut bob, "").0.contains("later"));
    assert!(query(&mut fay, "").0.contains("later"));
    assert!(fay.succeed("get", SERVICE, LIST).contains(&room));

    command("close", "--reason over");
    assert!(event(&mut fay, "config").contains("<reason>over</reason>"));
    command("create", "--owner ann@localhost --allow-subscription true");
    command("subscribe", "cyd@localhost");
    assert_eq!(subscribers(at, &room), ["cyd"]);
    command("set", "--allow-subscription false");
    assert!(subscribers(at, &room).is_empty());
}

#[test]
fn events_are_neither_lost_nor_doubled_when_the_node_of_the_room_ends() {
    simulated!(0..4);
    const COUNT: u64 = 40;
    let mut nodes = start(3, &["ann", "bob", "cyd"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob", "cyd"]);
    let mut clients = [(1, "ann"), (1, "bob"), (2, "cyd")]
        .map(|(at, user)| online(&nodes.list[at], user, "desk"));
    for client in &mut clients {
        client.read_until("jabber:x:conference");
    }
    wait_for_sessions(&nodes, 3);
    let mut received = [const { String::new() }; 3];
    for number in 0..COUNT {
        clients[0].send(&format!(
            "<message to='{room}' type='groupchat' id='{number}'><body>{number}</body></message>"
        ));
        if number == 24 {
            // the later ones are at any stage of their way
            received[1] += &clients[1].read_until(&format!("<body>{}</body>", seed() % 5 * 4));
            if seed() % 4 == 3 { nodes.list[0].stop() } else { nodes.list[0].kill() }
        }
    }
    let expected = Vec::from_iter((0..COUNT).map(|number| number.to_string()));
    for (client, received) in clients.iter_mut().zip(&mut received) {
        *received += &client.read_until(&format!("<body>{}</body>", COUNT - 1));
        assert_eq!(bodies(received), expected);
    }
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    say(&mut clients[1], &room, "back");
    assert_eq!(bodies(&clients[2].read_until("<body>back</body>")), ["back"]);
    let all = query(&mut clients[2], "").0;
    assert_eq!(bodies(&all).len() as u64, COUNT + 2);
    // the messages that have waited for the next node are later in the archive than their ids say
    let mut paged = String::new();
    let mut oldest = String::new();
    loop {
        let set = rsm(&format!("<max>5</max><before>{oldest}</before>"));
        let (page, end) = query(&mut clients[2], &set);
        paged.insert_str(0, &page);
        if end.contains("complete='true'") {
            break;
        }
        let result = between(&page, "<result ", ">").expect("a result");
        oldest = between(result, "id='", "'").expect("an id").to_owned();
    }
    assert_eq!(bodies(&paged), bodies(&all));
}

/// No archive has the second message, so only the backup node can send its event again.
#[test]
fn events_that_have_not_left_the_killed_node_of_the_room_arrive() {
    simulated!();
    let mut nodes = start(3, &["ann", "bob"]);
    let room = room_with_home_nodes(&[0, 1], &nodes);
    create_group(&nodes, &room, &["bob"]);
    let mut ann = online(&nodes.list[1], "ann", "desk");
    let mut bob = online(&nodes.list[2], "bob", "desk");
    bob.read_until("jabber:x:conference");
    wait_for_sessions(&nodes, 2);
    say(&mut ann, &room, "before");
    bob.read_until("<body>before</body>");
    network::cut(nodes.list[0].placement.host, nodes.list[2].placement.host);
    let no_store = "<body>two</body><no-store xmlns='urn:xmpp:hints'/>";
    for content in ["<body>one</body>", no_store] {
        ann.send(&format!("<message to='{room}' type='groupchat'>{content}</message>"));
    }
    ann.read_until("<body>two</body>");
    nodes.list[0].kill();
    say(&mut ann, &room, "after");
    assert_eq!(bodies(&bob.read_until("<body>after</body>")), ["one", "two", "after"]);
}

/// Cuts the first of three nodes off, and waits until both sides have noticed that.
fn cut_off_first_node(nodes: &Nodes) {
    nodes.wait_until_all_agree();
    let first = nodes.list[0].placement.host;
    for other in &nodes.list[1..] {
        network::cut(first, other.placement.host);
        network::cut(other.placement.host, first);
    }
    nodes.wait_until_those_agree(&[0]);
    nodes.wait_until_those_agree(&[1, 2]);
}

#[test]
fn subscriptions_are_merged_after_a_split() {
    simulated!(0..3);
    let nodes = start(3, &["ann", "bob", "cyd", "dan", "eve"]);
    let room = room_at(0, &nodes);
    let (near, far) = (&nodes.list[0], &nodes.list[1 + seed() as usize % 2]);
    room_command(near, &format!("create {room} --owner ann@localhost --allow-subscription true"));
    for user in ["ann", "bob"] {
        room_command(near, &format!("subscribe {room} {user}@localhost --nick {user}"));
    }
    let (mut ann, mut bob) = (online(near, "ann", "desk"), online(far, "bob", "desk"));
    wait_for_sessions(&nodes, 2);
    say(&mut ann, &room, "before");
    bob.read_until("<body>before</body>");
    cut_off_first_node(&nodes);
    room_command(near, &format!("subscribe {room} cyd@localhost"));
    room_command(near, &format!("affiliate {room} outcast eve@localhost"));
    for user in ["dan", "eve"] {
        room_command(far, &format!("subscribe {room} {user}@localhost"));
    }
    let mut eve = online(far, "eve", "desk");
    say(&mut ann, &room, "near");
    say(&mut bob, &room, "far");
    network::heal_all();
    nodes.wait_until_all_agree();

    assert_eq!(bodies(&ann.read_until("<body>far</body>")), ["far"]);
    let late = bob.read_until("<body>near</body>");
    assert!(bodies(&late) == ["near"] && late.contains("nodes:messages"), "{late}");
    assert_eq!(subscribers(far, &room), ["ann", "bob", "cyd", "dan"]);
    room_command(near, &format!("affiliate {room} none eve@localhost"));
    say(&mut ann, &room, "after");
    assert_eq!(bodies(&bob.read_until("<body>after</body>")), ["after"]);
    let got = eve.read_until_marker(&mut ann, "eve@localhost/desk");
    assert!(!got.contains("near") && !got.contains("after"), "{got}");
}

#[test]
fn text_of_a_group_without_an_archive_reaches_the_other_side_of_a_split() {
    simulated!();
    let nodes = start(3, &["ann", "bob"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob"]);
    let (near, far) = (&nodes.list[0], &nodes.list[1]);
    let name = room.split('@').next().expect("a name");
    near.jabiru(&["ctl", "change_room_option", name, SERVICE, "mam", "false"], "");
    let (mut ann, mut bob) = (online(near, "ann", "desk"), online(far, "bob", "desk"));
    bob.read_until("jabber:x:conference");
    wait_for_sessions(&nodes, 2);
    say(&mut ann, &room, "before");
    bob.read_until("<body>before</body>");
    cut_off_first_node(&nodes);
    say(&mut ann, &room, "during");
    network::heal_all();
    nodes.wait_until_all_agree();

    assert_eq!(bodies(&bob.read_until("<body>during</body>")), ["during"]);
    say(&mut ann, &room, "after");
    assert_eq!(bodies(&bob.read_until("<body>after</body>")), ["after"]);
}

#[test]
fn own_archive_has_the_messages_of_subscribed_rooms() {
    simulated!();
    let nodes = start(3, &["ann", "bob"]);
    let rooms = [0, 1].map(|at| room_at(at, &nodes));
    let mut ann = online(&nodes.list[0], "ann", "desk");
    for room in &rooms {
        let create = format!("create {room} --owner ann@localhost --allow-subscription true");
        room_command(&nodes.list[0], &create);
        enter(&mut ann, room, "Ann");
        say(&mut ann, room, "earlier");
        room_command(&nodes.list[0], &format!("subscribe {room} bob@localhost"));
    }
    let mut bob = online(&nodes.list[2], "bob", "desk");
    wait_for_sessions(&nodes, 2);
    let texts = Vec::from_iter((0..9).map(|number| number.to_string()));
    let mut ids = Vec::new();
    for (text, place) in texts.iter().zip([0, 0, 2, 1, 0, 1, 1, 2, 0]) {
        match rooms.get(place) {
            Some(room) => say(&mut ann, room, text),
            None => ann.send_chat("bob@localhost", text),
        }
        ids.push(id_of(&mut bob, text));
    }
    close(bob);

    let mut bob = log_in(&nodes.list[1], "bob", "phone");
    let (all, end) = query(&mut bob, "");
    assert_eq!(bodies(&all), texts);
    assert!(all.matches("nodes:messages").count() == 7 && end.contains("<count>9<"), "{all}{end}");
    assert!(query(&mut bob, &rsm("<max>0</max>")).1.contains("<count>9<"));
    for (at, id) in ids.iter().enumerate() {
        assert_eq!(
            bodies(&query(&mut bob, &rsm(&format!("<after>{id}</after>"))).0),
            texts[at + 1..]
        );
    }
    for (direction, end_name) in [("after", "last"), ("before", "first")] {
        let (mut pages, mut from) = (Vec::new(), String::new());
        loop {
            let (page, end) =
                query(&mut bob, &rsm(&format!("<max>2</max><{direction}>{from}</{direction}>")));
            pages.push(page);
            if end.contains("complete='true'") {
                break;
            }
            from = between(&end, &format!("<{end_name}>"), "<").expect("an id").to_owned();
        }
        if direction == "before" {
            pages.reverse();
        }
        assert_eq!(pages.len(), 5, "{direction}");
        assert_eq!(bodies(&pages.concat()), texts, "{direction}");
    }
    let with = |jid: &str| {
        format!(
            "<x xmlns='jabber:x:data' type='submit'><field var='with'><value>{jid}</value></field></x>"
        )
    };
    assert_eq!(bodies(&query(&mut bob, &with(&rooms[1])).0), ["3", "5", "6"]);
    assert_eq!(bodies(&query(&mut bob, &with("ann@localhost")).0), ["2", "7"]);
    for (words, found) in [("5", &["5"][..]), ("7", &["7"][..]), ("earlier", &[][..])] {
        let search = with(words).replace("'with'", "'withtext'");
        assert_eq!(bodies(&query(&mut bob, &search).0), found);
        assert_eq!(bodies(&query(&mut bob, &(search + &rsm("<before/>"))).0), found);
    }
    bob.succeed("set", &rooms[0], "<unsubscribe xmlns='urn:xmpp:mucsub:0'/>");
    nodes.wait_until_all_agree();
    assert_eq!(bodies(&query(&mut bob, "").0), ["2", "3", "5", "6", "7"]);
}

/// Conversations ignores events, and gives up after 750 results.
#[test]
fn client_that_enters_its_rooms_catches_up_without_their_events() {
    simulated!();
    let nodes = start(3, &["ann", "bob"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob"]);
    let mut ann = online(&nodes.list[1], "ann", "desk");
    let mut desk = online(&nodes.list[2], "bob", "desk");
    wait_for_sessions(&nodes, 2);
    let texts = ["had", "0", "1", "chat"];
    let ids = texts.map(|text| {
        if text.len() == 1 {
            say(&mut ann, &room, text);
        } else {
            ann.send_chat("bob@localhost", text);
        }
        id_of(&mut desk, text)
    });
    let after = |at: usize| rsm(&format!("<max>50</max><after>{}</after>", ids[at]));
    assert_eq!(bodies(&query(&mut desk, &after(0)).0), texts[1..]);

    // its first query precedes its presence
    let mut phone = log_in(&nodes.list[1], "bob", "Conversations.Xq3f");
    assert_eq!(bodies(&query(&mut phone, &after(0)).0), ["chat"]);
    // Bind 2 makes this resource of the tag `Conversations`
    let mut bound = log_in(&nodes.list[1], "bob", "Conversations/c597");
    assert_eq!(bodies(&query(&mut bound, &after(0)).0), ["chat"]);
    let with = format!("<field var='with'><value>{room}</value></field>");
    let with = format!("<x xmlns='jabber:x:data' type='submit'>{with}</x>");
    assert_eq!(bodies(&query(&mut phone, &(with + &after(0))).0), ["0", "1"]);

    let messages = "<feature var='urn:xmpp:mucsub:nodes:messages+notify'/>";
    for (resource, more, expected) in
        [("fork", "", &["chat"][..]), ("app", messages, &["1", "chat"])]
    {
        let mut client = log_in(&nodes.list[0], "bob", resource);
        let caps = "<c xmlns='http://jabber.org/protocol/caps' hash='sha-1' node='n' ver='v'/>";
        client.send(&format!("<presence>{caps}</presence>"));
        client.read_until("id='caps-");
        let id = client.read_until("</iq>");
        let id = id.split('\'').next().expect("an id");
        client.send(&format!(
            "<iq type='result' id='caps-{id}' to='localhost'>\
             <query xmlns='http://jabber.org/protocol/disco#info'>\
             <feature var='urn:xmpp:bookmarks:1+notify'/>{more}</query></iq>"
        ));
        client.succeed("get", "localhost", "<ping xmlns='urn:xmpp:ping'/>");
        // a page that it has read before its presence may end with an event
        let (page, _) = query(&mut client, &after(1));
        assert!(bodies(&page).ends_with(expected), "{resource}: {page}");
        assert_eq!(page.contains("nodes:messages"), resource == "app", "{page}");
    }
}

/// Dino looks for the ends of a page among its results, and stops if one is missing.
#[test]
fn merged_pages_backwards_begin_with_the_id_of_their_first_result() {
    simulated!();
    let nodes = start(2, &["ann", "bob"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob"]);
    let mut ann = online(&nodes.list[0], "ann", "desk");
    let mut bob = online(&nodes.list[1], "bob", "desk");
    wait_for_sessions(&nodes, 2);
    // messages of two senders cross, so some get a place that is later than their id
    let mut others =
        nodes.list.iter().map(|node| log_in(node, "ann", &node.name)).collect::<Vec<_>>();
    let hosts = [0, 1].map(|at| nodes.list[at].placement.host);
    network::set_delay(hosts[0], hosts[1], Duration::from_millis(200));
    network::set_delay(hosts[1], hosts[0], Duration::from_millis(200));
    for pair in [["a", "b"], ["c", "d"]] {
        for (sender, text) in others.iter_mut().zip(pair) {
            sender.send_chat("bob@localhost", text);
        }
        others.reverse();
        say(&mut ann, &room, pair[0].to_uppercase().as_str());
    }
    let mut all = Vec::new();
    wait_for("all messages are archived", || {
        all = Vec::from_iter(bodies(&query(&mut bob, "").0).into_iter().map(String::from));
        all.len() == 6 + 1
    });
    let mut before = String::new();
    for text in all.iter().rev() {
        let (page, end) = query(&mut bob, &rsm(&format!("<max>1</max><before>{before}</before>")));
        assert_eq!(bodies(&page), [text]);
        before = between(&end, "<first>", "<").expect("an id").to_owned();
        assert!(
            page.contains(&format!("<result xmlns='urn:xmpp:mam:2' id='{before}'")),
            "{page}{end}"
        );
    }
}

#[test]
fn page_before_an_event_has_the_messages_that_waited_with_it() {
    simulated!();
    let nodes = start(2, &["ann", "bob"]);
    let room = room_at(0, &nodes);
    let (home, far) = (&nodes.list[0], &nodes.list[1]);
    room_command(home, &format!("create {room} --owner ann@localhost --allow-subscription true"));
    room_command(home, &format!("subscribe {room} bob@localhost"));
    let (mut ann, mut bob) = (online(far, "ann", "desk"), online(home, "bob", "desk"));
    enter(&mut ann, &room, "Ann");
    wait_for_sessions(&nodes, 2);
    // the id of an event has the time of the sending, its place that of the arrival
    network::set_delay(far.placement.host, home.placement.host, Duration::from_millis(200));
    let texts = ["0", "1", "2"];
    for text in texts {
        ann.send(&format!("<message to='{room}' type='groupchat'><body>{text}</body></message>"));
    }
    let ids = texts.map(|text| id_of(&mut bob, text));
    network::set_delay(far.placement.host, home.placement.host, Duration::ZERO);
    for (at, id) in ids.iter().enumerate() {
        let field = format!("<field var='before-id'><value>{id}</value></field>");
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        for inside in [rsm(&format!("<before>{id}</before>")), form] {
            let (page, end) = query(&mut bob, &inside);
            assert_eq!(bodies(&page), texts[..at], "{inside}");
            assert!(end.contains("complete='true'"), "{end}");
        }
    }
}

#[test]
fn catching_up_returns_what_other_archives_had_just_before() {
    simulated!();
    let nodes = start(2, &["ann", "bob"]);
    let rooms = [0, 1].map(|at| room_at(at, &nodes));
    let at = &nodes.list[0];
    let mut ann = online(at, "ann", "desk");
    for room in &rooms {
        room_command(at, &format!("create {room} --owner ann@localhost --allow-subscription true"));
        enter(&mut ann, room, "Ann");
        room_command(at, &format!("subscribe {room} bob@localhost"));
    }
    let mut bob = online(&nodes.list[1], "bob", "desk");
    wait_for_sessions(&nodes, 2);
    let mut ids = Vec::new();
    for (text, place) in [("had", 1), ("0", 0), ("1", 2), ("2", 0), ("last", 1), ("3", 1)] {
        match rooms.get(place) {
            Some(room) => say(&mut ann, room, text),
            None => ann.send_chat("bob@localhost", text),
        }
        ids.push(id_of(&mut bob, text));
    }
    close(bob);

    // this device has lost its connection when it had only the second room's messages, up to "last"
    let (last, missed) = (&ids[4], ["0", "1", "2", "3"]);
    let mut phone = log_in(at, "bob", "phone");
    let field = format!("<field var='after-id'><value>{last}</value></field>");
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
    let after = rsm(&format!("<after>{last}</after>"));
    for inside in [&after, &after, &form] {
        let (page, end) = query(&mut phone, inside);
        assert_eq!(bodies(&page), missed, "{inside}");
        assert!(end.contains("complete='true'"), "{end}");
    }
    // some clients go on from the id of the last result, and until a page is empty
    for is_by_result in [false, true] {
        let (mut all, mut from) = (String::new(), last.clone());
        let mut is_complete = false;
        loop {
            let (page, end) =
                query(&mut phone, &rsm(&format!("<max>1</max><after>{from}</after>")));
            assert_eq!(bodies(&page).len(), usize::from(!is_complete), "{all}{page}");
            let Some(result) = between(&page, "<result ", ">") else { break };
            let next = if is_by_result {
                between(result, "id='", "'")
            } else {
                between(&end, "<last>", "<")
            };
            from = next.expect("an id").to_owned();
            is_complete = end.contains("complete='true'");
            all += &page;
            assert!(bodies(&all).len() <= ids.len(), "{all}");
        }
        let mut paged = bodies(&all);
        paged.retain(|text| *text != "last");
        assert_eq!(paged, missed);
    }
}

/// The query comes before the nodes have stored the split, after which any query returns all of it.
#[test]
fn catching_up_returns_what_another_room_had_beyond_a_split() {
    simulated!();
    let mut nodes = Nodes::prepare_at(Placement::separate(3), CONFIG);
    let rule = nodes.folder.path().join("fault");
    for node in &mut nodes.list {
        node.placement.set("JABIRU_FAULT", &format!("change:@{}", rule.display()));
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.account("ann", "secret");
    nodes.account("bob", "secret");
    let rooms = [0, 1].map(|at| room_at(at, &nodes));
    for room in &rooms {
        create_group(&nodes, room, &["bob"]);
    }
    let (near, far) = (&nodes.list[0], &nodes.list[1]);
    let (mut ann, mut bob) = (online(near, "ann", "desk"), online(far, "bob", "desk"));
    wait_for_sessions(&nodes, 2);
    for other in &nodes.list[1..] {
        network::cut(near.placement.host, other.placement.host);
        network::cut(other.placement.host, near.placement.host);
    }
    nodes.wait_until_those_agree(&[0]);
    nodes.wait_until_those_agree(&[1, 2]);
    let post = |client: &mut Client, room: &str, text: &str| {
        client
            .send(&format!("<message to='{room}' type='groupchat'><body>{text}</body></message>"));
        id_of(client, text)
    };
    let micros = |id: &str| u64::from_str_radix(&id[..16], 16).expect("a time");
    // a query returns the beginning of a split in any case, and the 10 s before its id
    wait_for("the loss is reported", || near.log().contains("a node of the cluster is gone"));
    let missed = post(&mut ann, &rooms[0], "near");
    let mut last = String::new();
    wait_for("bob has a message from 10 s later", || {
        last = post(&mut bob, &rooms[1], "far");
        micros(&last) > micros(&missed) + 10_000_000
    });
    close(bob);
    // the key of a separation has ids whose random half is zero
    fs::write(&rule, format!("{}:1000000", "\0".repeat(8))).expect("writable");
    network::heal_all();
    nodes.wait_until_all_agree();
    wait_for("the split cannot be stored", || {
        nodes.list.iter().any(|node| node.log().contains("a test makes a change fail"))
    });

    let mut bob = log_in(far, "bob", "desk");
    let (page, _) = query(&mut bob, &rsm(&format!("<after>{last}</after>")));
    let mut results = page.split("<result ").skip(1).filter_map(|it| it.split("</result>").next());
    assert!(results.any(|result| bodies(result) == ["near"]), "{page}");
}

#[test]
fn event_wakes_a_phone_that_sleeps() {
    simulated!();
    let nodes = start(2, &["ann", "bob"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob"]);
    let mut service = Service::at(&nodes.list[0]);
    let mut phone = online(&nodes.list[1], "bob", "phone");
    phone.read_until("jabber:x:conference");
    phone.succeed("set", "", &enable("bob"));
    phone.send("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    phone.read_until("<enabled");
    drop(phone);
    let mut ann = online(&nodes.list[0], "ann", "desk");
    wait_for_sessions(&nodes, 2);
    say(&mut ann, &room, "one");
    service.wait_for_counts(&[("bob", 1)]);
}

#[test]
fn unacknowledged_events_are_not_stored() {
    simulated!();
    let nodes = start(2, &["ann", "bob"]);
    let room = room_at(0, &nodes);
    create_group(&nodes, &room, &["bob"]);
    let mut phone = online(&nodes.list[1], "bob", "phone");
    phone.read_until("jabber:x:conference");
    phone.send("<enable xmlns='urn:xmpp:sm:3'/>");
    phone.read_until("<enabled");
    let mut ann = online(&nodes.list[0], "ann", "desk");
    wait_for_sessions(&nodes, 2);
    say(&mut ann, &room, "one");
    phone.read_until("<body>one</body>");
    drop(phone);
    wait_for_sessions(&nodes, 1);
    let mut phone = online(&nodes.list[1], "bob", "phone");
    let got = phone.read_until_marker(&mut ann, "bob@localhost/phone");
    assert!(!got.contains("<event"), "{got}");
}

#[test]
fn event_of_a_room_elsewhere_wakes_a_phone() {
    simulated!();
    let nodes = start(1, &["bob", "cyd"]);
    let at = &nodes.list[0];
    let mut service = Service::at(at);
    let mut other = Component::online(at, "gw.localhost", "s3cret");
    let [bob, mut cyd] = ["bob", "cyd"].map(|user| {
        let mut phone = online(at, user, "phone");
        phone.succeed("set", "", &enable(user));
        phone
    });
    close(bob);
    cyd.send("<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    cyd.read_until("<enabled");
    drop(cyd);
    wait_for_sessions(&nodes, 1);
    for user in ["bob", "cyd"] {
        other.send(&format!(
            "<message from='hall@gw.localhost' to='{user}@localhost' id='1'>\
             <event xmlns=\"http://jabber.org/protocol/pubsub#event\">\
             <items node=\"urn:xmpp:mucsub:nodes:messages\"><item id='1'>\
             <message from='hall@gw.localhost/Ann' type='groupchat' id='m' xmlns='jabber:client'>\
             <body>one</body></message></item></items></event></message>"
        ));
    }
    service.wait_for_counts(&[("bob", 1), ("cyd", 1)]);
}
