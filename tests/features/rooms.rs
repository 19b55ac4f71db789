//! Multi-User Chat (XEP-0045) and the archives of rooms. After the loss of a room's home node, all
//! other occupants are still in the room, and get each message exactly once.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use jabiru::cluster::members::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru_simulator::simulated;

use crate::client::{Client, online, wait_for_sessions};
use crate::support::disk::SmallDisk;
use crate::support::resumption::{ResumableClient, message_numbers, stanzas};
use crate::support::{Nodes, wait_for};

/// Number of messages that each client sends while a node is killed.
const MESSAGE_COUNT: usize = 200;

/// The tests of a node's loss send faster than a room allows those who do not moderate.
const NO_FLOOD_LIMIT: &str = "[muc.flood]\nmessages_per_minute_max = 0\n";

/// Number of messages that a client sends before it waits until it has received them itself.
const BATCH_SIZE: usize = 5;

/// Number of messages that a client sends while another occupant changes its node again and again.
const MESSAGE_COUNT_DURING_MOVES: usize = 2_000;

/// The address of a room whose home node is the node with this index, as long as that node runs.
pub(super) fn room_at(node: usize, nodes: &Nodes) -> String {
    room_with_home_nodes(&[node], nodes)
}

/// The address of a room whose home node is the first of these nodes, and the next one when that
/// node is lost.
pub(super) fn room_with_home_nodes(order: &[usize], nodes: &Nodes) -> String {
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let has_these_homes = |room: &String| {
        let mut remaining: Vec<&NodeName> = names.iter().collect();
        order.iter().all(|node| {
            let is_home = home_node(room.as_bytes(), remaining.iter().copied()) == names.get(*node);
            remaining.retain(|name| Some(*name) != names.get(*node));
            is_home
        })
    };
    let mut rooms = (0..).map(|number| format!("hall{number}@conference.localhost"));
    rooms.find(has_these_homes).expect("a room with these home nodes")
}

pub(super) fn enter(client: &mut Client, room: &str, nick: &str) -> String {
    let x = "<x xmlns='http://jabber.org/protocol/muc'><history maxstanzas='0'/></x>";
    client.send(&format!("<presence to='{room}/{nick}'>{x}</presence>"));
    client.read_until("<subject") + &client.read_until("</message>")
}

/// Sends the messages of one client, `BATCH_SIZE` at a time, and returns all that the client
/// receives meanwhile.
fn send_messages(client: &mut Client, room: &str, nick: &str, sent: &AtomicUsize) -> String {
    let mut received = String::new();
    for first in (0..MESSAGE_COUNT).step_by(BATCH_SIZE) {
        for number in first..first + BATCH_SIZE {
            let body = format!("<body>{nick} {number}.</body>");
            client.send(&format!(
                "<message to='{room}' type='groupchat' id='{number}'>{body}</message>"
            ));
        }
        received += &client.read_until(&format!("{nick} {}.</body>", first + BATCH_SIZE - 1));
        sent.fetch_add(BATCH_SIZE, Ordering::Relaxed);
    }
    received
}

/// The bodies of all received messages, in order.
fn bodies(received: &str) -> Vec<&str> {
    let after = received.split("<body>").skip(1);
    after.filter_map(|text| text.split_once("</body>")).map(|(body, _)| body).collect()
}

/// Lets both clients send their messages, and calls `event` when half of them are sent. Returns
/// what the first client has received.
fn send_during(clients: &mut [(Client, &str); 2], room: &str, event: impl FnOnce()) -> String {
    let sent = AtomicUsize::new(0);
    let [(one, first), (two, second)] = clients;
    let (mut received, mut also_received) = thread::scope(|scope| {
        let one = scope.spawn(|| send_messages(one, room, first, &sent));
        let two = scope.spawn(|| send_messages(two, room, second, &sent));
        wait_for("half of the messages are sent", || sent.load(Ordering::Relaxed) > MESSAGE_COUNT);
        event();
        (one.join().expect("no panic"), two.join().expect("no panic"))
    });
    // each client may get messages of the other after its own last one
    one.send(&format!("<message to='{room}' type='groupchat'><body>the end</body></message>"));
    received += &one.read_until("the end</body>");
    also_received += &two.read_until("the end</body>");
    let (delivered, also_delivered) = (bodies(&received), bodies(&also_received));
    assert_eq!(delivered, also_delivered, "both receive the same messages in the same order");
    assert_eq!(delivered.len(), 2 * MESSAGE_COUNT + 1, "each message arrives once");
    for nick in [first, second] {
        let own = delivered.iter().filter_map(|body| body.strip_prefix(&format!("{nick} ")));
        let expected: Vec<String> = (0..MESSAGE_COUNT).map(|number| format!("{number}.")).collect();
        assert_eq!(own.collect::<Vec<_>>(), expected, "each sender's messages stay in order");
    }
    received + &one.read_until("</message>")
}

#[test]
fn room_survives_the_loss_of_its_home_node() {
    simulated!();
    let mut nodes = Nodes::start_with(3, NO_FLOOD_LIMIT);
    for user in ["ann", "bob", "cyd"] {
        nodes.account(user, "secret");
    }
    let room = room_at(0, &nodes);
    let mut ann = online(&nodes.list[1], "ann", "a");
    let mut bob = online(&nodes.list[2], "bob", "b");
    let mut cyd = online(&nodes.list[0], "cyd", "c");
    wait_for_sessions(&nodes, 3);
    assert!(enter(&mut ann, &room, "Ann").contains("<status code='201'/>"));
    let instant = "<query xmlns='http://jabber.org/protocol/muc#owner'>\
                   <x xmlns='jabber:x:data' type='submit'/></query>";
    ann.succeed("set", &room, instant);
    ann.send(&format!("<message to='{room}' type='groupchat'><subject>Verona</subject></message>"));
    enter(&mut bob, &room, "Bob");
    enter(&mut cyd, &room, "Cyd");
    ann.read_until(&format!("from='{room}/Cyd'"));
    bob.read_until(&format!("from='{room}/Cyd'"));

    let mut clients = [(ann, "Ann"), (bob, "Bob")];
    send_during(&mut clients, &room, || nodes.list[0].kill());
    // only the occupant who was connected to the lost node has left
    let [(ann, _), (bob, _)] = &mut clients;
    let mut dan = online(&nodes.list[1], "cyd", "d");
    let on_entry = enter(&mut dan, &room, "Dan");
    assert_eq!(on_entry.matches("<presence").count(), 3, "{on_entry}");
    for part in ["/Ann'", "/Bob'", "affiliation='owner' role='moderator'", "<subject>Verona<"] {
        assert!(on_entry.contains(part), "{part} in {on_entry}");
    }
    for client in [&mut *ann, &mut *bob] {
        client.read_until(&format!("from='{room}/Dan'"));
    }
    dan.send(&format!("<presence to='{room}/Dan' type='unavailable'/>"));
    for client in [&mut *ann, &mut *bob] {
        client.read_until("type='unavailable'");
        client.read_until("</presence>");
    }
    ann.succeed("get", &format!("{room}/Ann"), "<ping xmlns='urn:xmpp:ping'/>");
    // the room has another home node, which is lost as well
    let remaining: Vec<NodeName> =
        nodes.list[1..].iter().map(|node| node.name.parse().expect("a name")).collect();
    let home = home_node(room.as_bytes(), &remaining).expect("a home node").as_str().to_owned();
    let home = nodes.list.iter().position(|node| node.name == home).expect("a node of this name");
    let (survivor, lost) = if home == 1 { (1, 0) } else { (0, 1) };
    nodes.list[home].kill();
    let (client, nick) = &mut clients[survivor];
    let gone = client.read_until("type='unavailable'") + &client.read_until("</presence>");
    assert!(gone.contains("<status code='333'/>"), "{gone}");
    client.send(&format!("<message to='{room}' type='groupchat'><body>alone</body></message>"));
    client.read_until("alone</body>");
    client.succeed("get", &format!("{room}/{nick}"), "<ping xmlns='urn:xmpp:ping'/>");
    drop(clients[lost].0.raw.read_available());
}

/// A phone resumes its session at one node after the other. The room's home node is a third one,
/// which may still send messages to the phone's former node.
#[test]
fn occupant_that_changes_nodes_receives_each_message_once() {
    simulated!();
    let nodes = Nodes::start(3);
    nodes.account("ann", "secret");
    nodes.account("romeo", "r0m30");
    let room = room_at(2, &nodes);
    let mut ann = online(&nodes.list[2], "ann", "a");
    enter(&mut ann, &room, "Ann");
    ann.succeed("set", &room, INSTANT);
    let mut phone = ResumableClient::online(&nodes, 0, "phone");
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    phone.raw.send(format!("<presence to='{room}/Phone'>{x}</presence>").as_bytes());
    phone.read_until("<subject");

    let send_message = |ann: &mut Client, number: usize| {
        let body = format!("<body>word {number}.</body>");
        ann.send(&format!("<message to='{room}' type='groupchat'>{body}</message>"));
    };
    let (sent, mut received) = (AtomicUsize::new(0), String::new());
    thread::scope(|scope| {
        scope.spawn(|| {
            for number in 1..=MESSAGE_COUNT_DURING_MOVES {
                send_message(&mut ann, number);
                if number % BATCH_SIZE == 0 {
                    ann.read_until(&format!("word {number}.</body>"));
                    sent.store(number, Ordering::Relaxed);
                }
            }
        });
        for at in [1, 0].into_iter().cycle() {
            // the phone stays until it has received what was sent while it moved
            let next = message_numbers(&received).len().max(sent.load(Ordering::Relaxed)) + 1;
            if next > MESSAGE_COUNT_DURING_MOVES {
                break;
            }
            phone.read_until(&format!("<body>word {next}."));
            // a message that has arrived only in part does not count
            let end = phone.received.rfind("</message>").map_or(0, |at| at + "</message>".len());
            phone.handled -= stanzas(&phone.received.split_off(end));
            received += &phone.received;
            let resumed = phone.resume(&nodes, at);
            assert!(resumed.starts_with("<resumed"), "{resumed}");
        }
    });
    send_message(&mut ann, MESSAGE_COUNT_DURING_MOVES + 1);
    phone.read_until(&format!("<body>word {}.", MESSAGE_COUNT_DURING_MOVES + 1));
    received += &phone.received;
    assert_eq!(
        message_numbers(&received),
        (1..=MESSAGE_COUNT_DURING_MOVES + 1).collect::<Vec<_>>()
    );
}

#[test]
fn rooms_move_when_nodes_start_and_stop() {
    simulated!();
    let mut nodes = Nodes::prepare(3, "");
    nodes.list[1].start();
    nodes.list[2].start();
    nodes.wait_until_those_agree(&[1, 2]);
    for user in ["ann", "bob"] {
        nodes.account(user, "secret");
    }
    let room = room_at(0, &nodes);
    let mut ann = online(&nodes.list[1], "ann", "a");
    let mut bob = online(&nodes.list[2], "bob", "b");
    enter(&mut ann, &room, "Ann");
    let form = "<field var='muc#roomconfig_persistentroom'><value>1</value></field>";
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{form}</x>");
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    ann.succeed("set", &room, &query);
    enter(&mut bob, &room, "Bob");
    let mut send_message = |text: &str| {
        bob.send(&format!("<message to='{room}' type='groupchat'><body>{text}</body></message>"));
        for client in [&mut bob, &mut ann] {
            let received = client.read_until(&format!("{text}</body>"));
            assert!(!received.contains("unavailable"), "{received}");
        }
    };
    send_message("one");
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    send_message("two");
    nodes.list[0].stop();
    nodes.wait_until_those_agree(&[1, 2]);
    send_message("three");
    // the room has no occupants, and is only on the disks
    drop((ann, bob));
    for node in &mut nodes.list[1..] {
        node.stop();
    }
    nodes.list[2].start();
    let mut bob = online(&nodes.list[2], "bob", "b");
    let on_entry = enter(&mut bob, &room, "Bob");
    assert!(on_entry.contains("affiliation='none' role='participant'"), "{on_entry}");
    let rooms = "<query xmlns='http://jabber.org/protocol/disco#items'/>";
    let rooms = bob.succeed("get", "conference.localhost", rooms);
    assert!(rooms.contains(&room), "{rooms}");
}

#[test]
fn persistent_rooms_without_occupants_count_for_the_limit_of_their_owner() {
    simulated!();
    let nodes = Nodes::start_with(1, "[muc]\nrooms_per_account_max = 2\n");
    nodes.account("ann", "secret");
    let mut ann = online(&nodes.list[0], "ann", "a");
    let owner_query = |child: &str| {
        format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{child}</query>")
    };
    let persistent = owner_query(
        "<x xmlns='jabber:x:data' type='submit'>\
         <field var='muc#roomconfig_persistentroom'><value>1</value></field></x>",
    );
    let [first, second, third] =
        ["first", "second", "third"].map(|name| format!("{name}@conference.localhost"));
    for room in [&first, &second] {
        enter(&mut ann, room, "Ann");
        ann.succeed("set", room, &persistent);
        ann.send(&format!("<presence to='{room}/Ann' type='unavailable'/>"));
        ann.read_until("type='unavailable'");
    }
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    ann.send(&format!("<presence to='{third}/Ann'>{x}</presence>"));
    ann.read_until("<resource-constraint");
    ann.succeed("set", &first, &owner_query("<destroy/>"));
    enter(&mut ann, &third, "Ann");
}

#[test]
fn owner_gets_an_error_if_the_disk_cannot_store_the_avatar() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    let folder = nodes.list[0].folder.join("data");
    let Some(disk) = SmallDisk::mount(&folder, "8m") else { return };
    nodes.list[0].start();
    nodes.account("ann", "secret");
    let mut ann = online(&nodes.list[0], "ann", "a");
    disk.fill();
    let note = "x".repeat(120_000);
    let vcard = format!("<vCard xmlns='vcard-temp'><NOTE>{note}</NOTE></vCard>");
    // the files of the store may still have space for some vCards
    let refused = (0..100).find_map(|number| {
        let room = format!("hall{number}@conference.localhost");
        enter(&mut ann, &room, "Ann");
        ann.succeed("set", &room, INSTANT);
        let answer = ann.request("set", &room, &vcard);
        answer.contains(" type='error'").then_some((room, answer))
    });
    let (room, answer) = refused.expect("12 MB do not fit on this disk");
    assert!(answer.contains("<internal-server-error"), "{answer}");
    // reads fail while the store is opened again
    let mut stored = String::new();
    wait_for("the vCard can be read", || {
        stored = ann.request("get", &room, "<vCard xmlns='vcard-temp'/>");
        stored.contains(" type='result'")
    });
    assert!(!stored.contains("<NOTE>"), "the room has no vCard");
}

pub(super) const INSTANT: &str = "<query xmlns='http://jabber.org/protocol/muc#owner'>\
                       <x xmlns='jabber:x:data' type='submit'/></query>";

/// The text between the first `start` and the next `end`.
pub(super) fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    text.split_once(start)?.1.split_once(end).map(|(between, _)| between)
}

/// The id that the room has assigned to each message, and the message's body.
fn ids_and_bodies(received: &str) -> Vec<(&str, &str)> {
    let messages = received.split("<message ").filter(|message| message.contains("<body>"));
    let pairs = messages.map(|message| {
        let id = between(message, "<stanza-id xmlns='urn:xmpp:sid:0'", "/>");
        let id = id.and_then(|id| between(id, " id='", "'")).expect("an id");
        (id, between(message, "<body>", "</body>").expect("a text"))
    });
    pairs.collect()
}

/// Reads the whole archive of a room, page by page. Returns the id and the text of each message.
fn read_archive(client: &mut Client, room: &str) -> Vec<(String, String)> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let set =
            format!("<set xmlns='http://jabber.org/protocol/rsm'><max>100</max>{after}</set>");
        let query = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
        let end = client.succeed("set", room, &query);
        let page = std::mem::take(&mut client.received);
        all.extend(page.split("<result ").skip(1).map(|result| {
            let id = between(result, " id='", "'").expect("an id");
            let text = between(result, "<body>", "</body>").or(between(result, "<subject>", "<"));
            (id.to_owned(), text.expect("a text").to_owned())
        }));
        if end.contains("complete='true'") {
            let count = between(&end, "<count>", "<").expect("a count");
            assert_eq!(count, all.len().to_string(), "{end}");
            return all;
        }
        after = format!("<after>{}</after>", between(&end, "<last>", "<").expect("the last id"));
    }
}

#[test]
fn room_archive_is_complete_after_nodes_were_killed() {
    simulated!();
    let mut nodes = Nodes::start_with(4, &format!("{NO_FLOOD_LIMIT}[archive]\nenabled = true"));
    for user in ["ann", "bob", "cyd"] {
        nodes.account(user, "secret");
    }
    let room = room_with_home_nodes(&[0, 1], &nodes);
    let mut ann = online(&nodes.list[2], "ann", "a");
    let mut bob = online(&nodes.list[3], "bob", "b");
    wait_for_sessions(&nodes, 2);
    assert!(
        enter(&mut ann, &room, "Ann").contains("<status code='170'/>"),
        "the room announces its archive"
    );
    ann.succeed("set", &room, INSTANT);
    enter(&mut bob, &room, "Bob");
    ann.send(&format!("<message to='{room}' type='groupchat'><subject>Verona</subject></message>"));
    bob.read_until("<subject>Verona</subject>");
    let mut clients = [(ann, "Ann"), (bob, "Bob")];
    let mut received = send_during(&mut clients, &room, || nodes.list[0].kill());
    received += &send_during(&mut clients, &room, || nodes.list[1].kill());
    // the first node returns, and becomes the room's home node again
    received += &send_during(&mut clients, &room, || nodes.list[0].start());
    nodes.wait_until_all_agree();

    // a user who was never in the room
    let mut cyd = online(&nodes.list[3], "cyd", "c");
    let mut archived = read_archive(&mut cyd, &room);
    let (_, subject) = archived.remove(0);
    assert_eq!(subject, "Verona");
    let delivered = ids_and_bodies(&received);
    let archived: Vec<(&str, &str)> = archived.iter().map(|(id, body)| (&**id, &**body)).collect();
    assert_eq!(archived.len(), delivered.len());
    assert_eq!(archived, delivered, "each message is archived once, in order, with its stanza id");
}

#[test]
fn room_archive_is_readable_by_those_who_may_enter() {
    simulated!();
    let nodes = Nodes::start_with(2, "[archive]\nenabled = true");
    for user in ["ann", "bob", "cyd"] {
        nodes.account(user, "secret");
    }
    let room = room_at(0, &nodes);
    let mut ann = online(&nodes.list[1], "ann", "a");
    let mut bob = online(&nodes.list[0], "bob", "b");
    let mut cyd = online(&nodes.list[1], "cyd", "c");
    wait_for_sessions(&nodes, 3);
    enter(&mut ann, &room, "Ann");
    ann.succeed("set", &room, INSTANT);
    enter(&mut bob, &room, "Bob");
    for body in ["one", "two"] {
        bob.send(&format!("<message to='{room}' type='groupchat'><body>{body}</body></message>"));
        ann.read_until(&format!("{body}</body>"));
    }
    bob.send(&format!("<message to='{room}/Ann' type='chat'><body>hush</body></message>"));
    ann.read_until("hush</body>");
    ann.read_until("</message>");
    assert_eq!(read_archive(&mut cyd, &room).len(), 2, "a user who may enter can read");

    // only moderators see real addresses, and may select messages by them
    let with = |jid: &str| {
        let field =
            |name: &str, value: &str| format!("<field var='{name}'><value>{value}</value></field>");
        let fields = field("FORM_TYPE", "urn:xmpp:mam:2") + &field("with", jid);
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
        format!("<query xmlns='urn:xmpp:mam:2'>{form}</query>")
    };
    let item = "<item jid='bob@localhost/b'/>";
    for (requester, jid, count, shows_real_jid) in [
        ("ann", "bob@localhost", 2, true),
        ("ann", "cyd@localhost", 0, false),
        ("cyd", &format!("{room}/Bob"), 2, false),
        ("cyd", &format!("{room}/Ann"), 0, false),
    ] {
        let client = if requester == "ann" { &mut ann } else { &mut cyd };
        client.succeed("set", &room, &with(jid));
        let received = std::mem::take(&mut client.received);
        assert_eq!(received.matches("<result ").count(), count, "{jid}: {received}");
        assert_eq!(received.contains(item), shows_real_jid, "{jid}: {received}");
    }
    cyd.fail("set", &room, &with("bob@localhost"), "forbidden");
    let metadata = "<metadata xmlns='urn:xmpp:mam:2'/>";
    assert!(cyd.succeed("get", &room, metadata).contains("<end id='"));

    let ban = "<item jid='cyd@localhost' affiliation='outcast'/>";
    let ban = format!("<query xmlns='http://jabber.org/protocol/muc#admin'>{ban}</query>");
    ann.succeed("set", &room, &ban);
    let all = "<query xmlns='urn:xmpp:mam:2'/>";
    cyd.fail("set", &room, all, "forbidden");
    let mut configure = |field: &str, value: &str| {
        let field = format!("<field var='muc#roomconfig_{field}'><value>{value}</value></field>");
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
        ann.succeed("set", &room, &query);
    };
    let info = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    assert!(bob.succeed("get", &room, info).contains("urn:xmpp:mam:2#extended"));
    configure("enablearchiving", "0");
    assert!(!bob.succeed("get", &room, info).contains("urn:xmpp:mam:2"));
    bob.fail("set", &room, all, "service-unavailable");
    configure("enablearchiving", "1");
    assert_eq!(read_archive(&mut bob, &room).len(), 2);
    configure("membersonly", "1");
    bob.fail("set", &room, all, "forbidden");

    let end = "<query xmlns='http://jabber.org/protocol/muc#owner'><destroy/></query>";
    ann.succeed("set", &room, end);
    cyd.fail("set", &room, all, "item-not-found");
    enter(&mut cyd, &room, "Cyd");
    assert_eq!(
        read_archive(&mut cyd, &room),
        [],
        "a new room of the same name has an empty archive"
    );
}
