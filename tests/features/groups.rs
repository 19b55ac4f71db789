//! Groups: members who are away, large lists of members, and the commands of operators.

use std::thread::sleep;
use std::time::Duration;

use jabiru_simulator::{seed, simulated};
use serde_json::Value;

use crate::client::{Client, log_in, online};
use crate::push::{Service, enable};
use crate::rooms::{INSTANT, between, enter, room_at};
use crate::support::component::Component;
use crate::support::{Node, Nodes, run, wait_for};

const CONFIG: &str = "[component.domains.\"push.localhost\"]\nsecret = \"s3cret\"\n\
                      [component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
                      [archive]\nenabled = true\n";

const REMOVE: &str = "<query xmlns='jabber:iq:register'><remove/></query>";

pub(super) fn room_command(node: &Node, words: &str) -> String {
    node.jabiru(&Vec::from_iter(["room"].into_iter().chain(words.split(' '))), "")
}

fn room_json(node: &Node, words: &str) -> Value {
    serde_json::from_str(&room_command(node, &format!("{words} --json"))).expect("JSON")
}

/// What a command that must fail prints.
pub(super) fn refusal(node: &Node, words: &str) -> String {
    let socket = format!("--socket={}", node.socket());
    let mut args: Vec<&str> = words.split(' ').collect();
    args.insert(1, &socket);
    let output = run(&args, "");
    assert!(!output.status.success(), "{words}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

pub(super) fn admin_query(content: &str) -> String {
    format!("<query xmlns='http://jabber.org/protocol/muc#admin'>{content}</query>")
}

fn registration(nick: &str, wants_messages: Option<bool>) -> String {
    let field =
        |var: &str, value: &str| format!("<field var='{var}'><value>{value}</value></field>");
    let offline = wants_messages
        .map(|is_wanted| field("{http://tigase.org/protocol/muc}offline", &is_wanted.to_string()));
    format!(
        "<query xmlns='jabber:iq:register'><x xmlns='jabber:x:data' type='submit'>{}{}{}</x></query>",
        field("FORM_TYPE", "http://jabber.org/protocol/muc#register"),
        field("muc#register_roomnick", nick),
        offline.unwrap_or_default()
    )
}

fn bookmark(client: &mut Client, room: &str, is_autojoin: bool, extensions: &str) {
    let publication = format!(
        "<pubsub xmlns='http://jabber.org/protocol/pubsub'><publish node='urn:xmpp:bookmarks:1'>\
         <item id='{room}'><conference xmlns='urn:xmpp:bookmarks:1' autojoin='{is_autojoin}'>\
         <extensions>{extensions}</extensions></conference></item></publish></pubsub>"
    );
    client.succeed("set", "", &publication);
}

/// Registers a phone with the push service under the name of its user, lets it do `prepare`, and
/// closes its stream.
fn put_phone_away(node: &Node, user: &str, prepare: impl FnOnce(&mut Client)) {
    let mut phone = log_in(node, user, "phone");
    phone.succeed("set", "", &enable(user));
    prepare(&mut phone);
    phone.send("</stream:stream>");
    phone.raw.read_until_closed();
}

pub(super) fn say(client: &mut Client, room: &str, text: &str) {
    client.send(&format!("<message to='{room}' type='groupchat'><body>{text}</body></message>"));
    client.read_until(&format!("<body>{text}</body>"));
}

#[test]
fn absent_members_are_woken_also_after_a_restart_of_all_nodes() {
    simulated!();
    let mut nodes = Nodes::start_with(3, CONFIG);
    let users = ["ann", "bob", "cyd", "dan", "eve", "fay", "gus", "hal"];
    users.iter().for_each(|user| nodes.account(user, "secret"));
    let (room, at) = (room_at(0, &nodes), &nodes.list[1]);
    room_command(at, &format!("create {room} --owner ann@localhost --members-only true"));
    let members = users[1..7].iter().map(|user| format!("{user}@localhost"));
    room_command(at, &format!("affiliate {room} member {}", Vec::from_iter(members).join(" ")));
    let joins = |phone: &mut Client| bookmark(phone, &room, true, "");
    // the author, a member, and one who is no member
    ["ann", "bob", "hal"].iter().for_each(|user| put_phone_away(at, user, joins));
    put_phone_away(at, "cyd", |phone| bookmark(phone, &room, false, ""));
    put_phone_away(at, "dan", |phone| {
        drop(phone.succeed("set", &room, &registration("D", Some(true))))
    });
    put_phone_away(at, "eve", |phone| {
        joins(phone);
        phone.succeed("set", &room, &registration("E", Some(false)));
    });
    let never = "<notify xmlns='urn:xmpp:notification-settings:1'><never/></notify>";
    put_phone_away(at, "fay", |phone| bookmark(phone, &room, true, never));
    put_phone_away(at, "gus", |phone| {
        joins(phone);
        phone.succeed(
            "set",
            "",
            &format!("<block xmlns='urn:xmpp:blocking'><item jid='{room}'/></block>"),
        );
    });
    let mut service = Service::at(&nodes.list[2]);
    let mut desk = online(&nodes.list[2], "bob", "desk");
    desk.succeed("set", "", &enable("desk"));
    enter(&mut desk, &room, "Bob");
    nodes.wait_until_all_agree();

    let mut ann = online(&nodes.list[1], "ann", "desk");
    let typing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
    ann.send(&format!("<message to='{room}' type='groupchat'>{typing}</message>"));
    say(&mut ann, &room, "one");
    service.wait_for_counts(&[("bob", 1), ("dan", 1)]);
    desk.read_until("<body>one</body>");
    // delivery does not wait for the disks, but a query does
    desk.succeed("set", &room, "<query xmlns='urn:xmpp:mam:2'/>");
    drop((desk, ann, service));

    nodes.list.iter_mut().for_each(Node::kill);
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_serving);
    nodes.wait_until_all_agree();
    let mut service = Service::at(&nodes.list[2]);
    room_command(&nodes.list[1], &format!("send {room} two --from dan@localhost"));
    service.wait_for_counts(&[("ann", 1), ("bob", 1), ("desk", 1)]);
    let mut phone = online(&nodes.list[0], "bob", "phone");
    let query = "<query xmlns='urn:xmpp:mam:2'/>";
    phone.succeed("set", &room, query);
    let read = phone.read_until("<body>two</body>");
    assert!(read.contains("<body>one</body>") && read.contains(&format!("{room}/D'")), "{read}");
    let own = phone.succeed("set", "", query);
    assert!(!own.contains("<first"), "a message is stored only in the room: {own}");
}

#[test]
fn absent_members_are_told_across_servers() {
    simulated!();
    let nodes = Nodes::start_with(2, CONFIG);
    ["ann", "bob", "cyd"].iter().for_each(|user| nodes.account(user, "secret"));
    let room = room_at(0, &nodes);
    room_command(&nodes.list[0], &format!("create {room} --members-only true"));
    room_command(
        &nodes.list[0],
        &format!("affiliate {room} member ann@localhost far@gw.localhost"),
    );
    let mut other = Component::online(&nodes.list[1], "gw.localhost", "s3cret");
    let mut service = Service::at(&nodes.list[0]);
    nodes.wait_until_all_agree();
    let ask = |other: &mut Component, kind: &str, child: &str| {
        other.send(&format!(
            "<iq type='{kind}' id='r' from='far@gw.localhost/x' to='{room}'>{child}</iq>"
        ));
        other.read_until("id='r'")
    };
    ask(&mut other, "set", &registration("Far", Some(true)));
    let mut ann = online(&nodes.list[1], "ann", "desk");
    say(&mut ann, &room, "one");
    let got = other.read_until("<body>one</body>");
    assert!(got.contains("to='far@gw.localhost'") && got.contains("type='groupchat'"), "{got}");
    other.send(&format!(
        "<message type='error' from='far@gw.localhost' to='{room}/x'><error type='cancel'>\
         <service-unavailable xmlns='urn:ietf:params:xml:ns:xmpp-stanzas'/></error></message>"
    ));
    ask(&mut other, "get", "<query xmlns='jabber:iq:register'/>");
    let form = other.read_until("</iq>");
    assert!(form.contains("<registered/>") && form.contains("<value>0</value>"), "{form}");
    assert!(room_command(&nodes.list[0], &format!("members {room}")).contains("far@gw.localhost"));

    let far_room = "hall@gw.localhost";
    put_phone_away(&nodes.list[0], "bob", |phone| bookmark(phone, far_room, false, ""));
    put_phone_away(&nodes.list[1], "cyd", |phone| {
        let request = registration("Cyd", Some(true));
        phone.send(&format!("<iq type='set' id='far' to='{far_room}'>{request}</iq>"));
        other.read_until("id='far'");
        // the account's requests are handled in order
        phone.succeed("set", "", &enable("cyd"));
    });
    nodes.wait_until_all_agree();
    for user in ["bob", "cyd", "ann"] {
        other.send(&format!(
            "<message type='groupchat' id='{user}' from='{far_room}/Far' to='{user}@localhost'>\
             <body>two</body></message>"
        ));
    }
    service.wait_for_counts(&[("bob", 1), ("cyd", 1)]);
    let bounced = other.read_until("<service-unavailable");
    assert!(bounced.contains("id='ann'") && !bounced.contains("id='bob'"), "{bounced}");
    let stored = nodes.list[0].jabiru(&["ctl", "get_offline_count", "bob", "localhost"], "");
    assert_eq!(stored.trim(), "0");
}

/// Sends the room a request of a user of the component, and waits for the answer.
fn ask_from_afar(other: &mut Component, user: &str, room: &str, child: &str) -> String {
    other.send(&format!(
        "<iq type='set' id='r' from='{user}@gw.localhost/x' to='{room}'>{child}</iq>"
    ));
    other.read_until("id='r'")
}

#[test]
fn newcomer_elsewhere_gets_no_earlier_texts() {
    simulated!();
    let nodes = Nodes::start_with(1, CONFIG);
    let (at, room) = (&nodes.list[0], room_at(0, &nodes));
    nodes.account("ann", "secret");
    room_command(at, &format!("create {room} --owner ann@localhost"));
    let (mut ann, mut other) =
        (online(at, "ann", "a"), Component::online(at, "gw.localhost", "s3cret"));
    let subscribe = |other: &mut Component, user: &str| {
        ask_from_afar(other, user, &room, &registration(user, Some(true)))
    };
    let admit = |ann: &mut Client, user: &str| {
        let item = format!("<item jid='{user}@gw.localhost' affiliation='member'/>");
        ann.succeed("set", &room, &admin_query(&item));
    };
    // its registration rests while the room is only for members
    subscribe(&mut other, "early");
    room_command(at, &format!("set {room} --members-only true"));
    ["late", "old"].iter().for_each(|user| admit(&mut ann, user));
    subscribe(&mut other, "old");
    say(&mut ann, &room, "one");
    other.read_until("<body>one</body>");
    // in the pause after that
    say(&mut ann, &room, "two");
    admit(&mut ann, "early");
    let mut received = subscribe(&mut other, "late");
    say(&mut ann, &room, "three");
    (0..3).for_each(|_| received += &other.read_until("<body>three</body>"));
    let recipients = |text: &str| {
        let own = received.split("<message ").filter(|message| message.contains(text));
        Vec::from_iter(own.filter_map(|message| between(message, "to='", "@")))
    };
    assert_eq!(recipients("<body>two<"), ["old"]);
    assert_eq!(recipients("<body>three<"), ["early", "late", "old"]);
}

#[test]
fn absent_members_are_woken_although_the_home_node_is_killed_in_a_pause() {
    simulated!(0..2);
    let mut nodes = Nodes::start_with(3, CONFIG);
    ["ann", "bob"].iter().for_each(|user| nodes.account(user, "secret"));
    let (room, at) = (room_at(0, &nodes), &nodes.list[1]);
    room_command(at, &format!("create {room} --owner ann@localhost --members-only true"));
    room_command(at, &format!("affiliate {room} member bob@localhost far@gw.localhost"));
    let mut other = Component::online(at, "gw.localhost", "s3cret");
    let mut service = Service::at(&nodes.list[2]);
    for user in ["ann", "bob"] {
        put_phone_away(at, user, |phone| bookmark(phone, &room, true, ""));
    }
    let (mut ann, mut bob) = (online(at, "ann", "desk"), online(at, "bob", "desk"));
    nodes.wait_until_all_agree();
    ask_from_afar(&mut other, "far", &room, &registration("Far", Some(true)));
    say(&mut ann, &room, "one");
    service.wait_for_counts(&[("bob", 1)]);
    say(&mut bob, &room, "two");
    if seed() % 2 == 1 {
        // the backup node learns that the message is delivered, and will not replay its step
        sleep(Duration::from_millis(300));
        enter(&mut bob, &room, "Bob");
    }
    nodes.list[0].kill();
    other.read_until("<body>two</body>");
    service.wait_for_node("ann");
}

/// The accounts on all pages of a list of members.
fn member_pages(client: &mut Client, room: &str) -> Vec<String> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let set = format!("<set xmlns='http://jabber.org/protocol/rsm'><max>70</max>{after}</set>");
        let query = admin_query(&format!("<item affiliation='member'/>{set}"));
        let page = client.succeed("get", room, &query);
        let accounts = page.split(" jid='").skip(1).filter_map(|rest| rest.split('\'').next());
        all.extend(accounts.map(str::to_owned));
        let Some(last) = between(&page, "<last>", "<") else { return all };
        after = format!("<after>{last}</after>");
    }
}

fn add_members(owner: &mut Client, room: &str, count: usize) {
    let item = |number| format!("<item jid='m{number:03}@far.example' affiliation='member'/>");
    owner.succeed("set", room, &admin_query(&String::from_iter((0..count).map(item))));
}

#[test]
fn members_of_a_large_group_outlive_its_home_node_but_not_the_group() {
    simulated!();
    let mut nodes = Nodes::start_with(3, "[muc]\nmembers_max = 303\n[archive]\nenabled = true\n");
    ["ann", "xia", "yan", "zoe"].iter().for_each(|user| nodes.account(user, "secret"));
    let room = room_at(0, &nodes);
    let create = format!("create {room} --owner ann@localhost --members-only true --whois anyone");
    room_command(&nodes.list[1], &create);
    let mut ann = online(&nodes.list[1], "ann", "desk");
    add_members(&mut ann, &room, 300);
    let affiliate = |at: &Node, words: &str| room_command(at, &format!("affiliate {room} {words}"));
    affiliate(&nodes.list[2], "member xia@localhost yan@localhost zoe@localhost");
    let one_more = admin_query("<item jid='more@far.example' affiliation='member'/>");
    ann.fail("set", &room, &one_more, "resource-constraint");
    let all = member_pages(&mut ann, &room);
    assert!(all.len() == 303 && all.is_sorted(), "{all:?}");
    let last = "<set xmlns='http://jabber.org/protocol/rsm'><max>2</max><before/></set>";
    let last =
        ann.succeed("get", &room, &admin_query(&format!("<item affiliation='member'/>{last}")));
    assert!(
        last.contains("<first>yan@localhost</first><last>zoe@localhost</last><count>303<"),
        "{last}"
    );

    let mut zoe = online(&nodes.list[2], "zoe", "desk");
    zoe.succeed("set", &room, &registration("Z", None));
    ann.send(&format!(
        "<presence to='{room}/z'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
    ));
    ann.read_until("<conflict");
    enter(&mut ann, &room, "Ann");
    assert!(enter(&mut zoe, &room, "Z").contains("affiliation='member' role='participant'"));
    let id =
        room_json(&nodes.list[2], &format!("send {room} one --from xia@localhost"))["id"].clone();
    let rooms = room_json(&nodes.list[2], "of zoe@localhost");
    assert_eq!(
        (&rooms["rooms"][0]["room"], &rooms["rooms"][0]["newest_id"]),
        (&room.clone().into(), &id)
    );

    nodes.list[0].kill();
    say(&mut zoe, &room, "two");
    let mut yan = online(&nodes.list[1], "yan", "desk");
    let welcome = enter(&mut yan, &room, "Yan");
    assert!(welcome.contains("affiliation='member' role='participant' jid='zoe@"), "{welcome}");
    yan.succeed("set", &room, REMOVE);
    yan.read_until("<status code='321'/>");
    affiliate(&nodes.list[1], "outcast zoe@localhost");
    zoe.read_until("<status code='301'/>");
    nodes.list[1].jabiru(&["user", "remove", "xia@localhost"], "");
    wait_for("the removed account is no member", || member_pages(&mut ann, &room).len() == 300);
    assert_eq!(room_json(&nodes.list[1], &format!("show {room}"))["members"], 300);
    assert_eq!(room_json(&nodes.list[1], "of yan@localhost")["rooms"], Value::Array(Vec::new()));
    enter(&mut ann, &room, "Ann");
    ann.succeed("set", &room, &registration("Z", None));
    ann.fail("set", &room, REMOVE, "conflict");

    room_command(&nodes.list[1], &format!("close {room}"));
    room_command(&nodes.list[1], &create);
    assert_eq!(member_pages(&mut ann, &room), Vec::<String>::new());
}

/// Such a room has all members in its own row, like one that version 0.1.0 has stored.
#[test]
fn group_keeps_the_members_that_it_had_before_it_became_persistent() {
    simulated!();
    let mut nodes = Nodes::start_with(2, "");
    ["ann", "zoe"].iter().for_each(|user| nodes.account(user, "secret"));
    let room = room_at(0, &nodes);
    let mut ann = online(&nodes.list[0], "ann", "desk");
    enter(&mut ann, &room, "Ann");
    ann.succeed("set", &room, INSTANT);
    add_members(&mut ann, &room, 200);
    room_command(&nodes.list[0], &format!("affiliate {room} member zoe@localhost"));
    let mut zoe = online(&nodes.list[0], "zoe", "desk");
    enter(&mut zoe, &room, "Zoe");
    room_command(&nodes.list[0], &format!("set {room} --persistent true"));
    wait_for("the room is indexed", || {
        room_command(&nodes.list[1], "of zoe@localhost").contains(&room)
    });
    ann.succeed("set", &room, &admin_query("<item jid='m000@far.example' affiliation='none'/>"));
    zoe.succeed("set", &room, &registration("Z", None));
    nodes.wait_until_all_agree();
    nodes.list[0].stop();
    let mut ann = online(&nodes.list[1], "ann", "desk");
    assert_eq!(member_pages(&mut ann, &room).len(), 200);
    let mut zoe = online(&nodes.list[1], "zoe", "phone");
    assert!(enter(&mut zoe, &room, "Z").contains("affiliation='member'"));
}

#[test]
fn operators_own_their_rooms() {
    simulated!();
    let config = "[muc]\ncreation = 'admins'\ncreators = ['ann@localhost']\n\
                  [muc.defaults]\npublic = false\nlanguage = 'it'\n";
    let nodes = Nodes::start_with(2, config);
    ["ann", "bob"].iter().for_each(|user| nodes.account(user, "secret"));
    let (room, at) = (room_at(0, &nodes), &nodes.list[1]);
    let (name, service) = room.split_once('@').expect("a room");
    let ctl =
        |words: &str| at.jabiru(&Vec::from_iter(["ctl"].into_iter().chain(words.split(' '))), "");
    let (mut ann, mut bob) = (online(at, "ann", "a"), online(&nodes.list[0], "bob", "b"));
    bob.send(&format!(
        "<presence to='{room}/Bob'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
    ));
    bob.read_until("<not-allowed");
    enter(&mut ann, "own@conference.localhost", "Ann");
    let own = room_json(at, "show own@conference.localhost");
    assert_eq!(
        (&own["settings"]["public"], &own["settings"]["language"]),
        (&false.into(), &"it".into())
    );

    let options =
        "title:Hall,anonymous:false,affiliations:owner=ann@localhost;member=bob@localhost";
    assert!(
        refusal(at, &format!("ctl create_room_with_opts {name} {service} localhost x:y"))
            .contains("x:y")
    );
    ctl(&format!("create_room_with_opts {name} {service} localhost {options}"));
    ctl(&format!("change_room_option {name} {service} allowpm moderators"));
    let affiliations = ctl(&format!("get_room_affiliations {name} {service}"));
    assert_eq!(affiliations, "ann\tlocalhost\towner\t\nbob\tlocalhost\tmember\t\n");
    enter(&mut bob, &room, "Bob");
    let occupants = ctl(&format!("get_room_occupants {name} {service}"));
    assert_eq!(occupants, "bob@localhost/b\tBob\tparticipant\n");
    assert!(room_command(at, &format!("occupants {room}")).contains("bob@localhost/b"));

    assert!(
        refusal(at, &format!("room set {room} --name New --language a/b")).contains("language")
    );
    room_command(at, &format!("set {room} --moderated true --history-max 5"));
    bob.read_until("<status code='104'/>");
    let shown = room_json(at, &format!("show {room}"));
    let settings = ["name", "whois", "private_messages", "moderated", "history_max", "language"];
    let settings = settings.map(|name| shown["settings"][name].to_string().replace('"', ""));
    assert_eq!(settings.join(" "), "Hall anyone moderators true 5 it");
    assert!(room_command(at, "list").contains("Hall"));

    room_command(at, &format!("send {room} hello"));
    bob.read_until("<body>hello</body>");
    room_command(at, &format!("invite {room} ann@localhost --reason dance"));
    ann.read_until("<reason>dance</reason>");
    assert_eq!(
        ctl(&format!("rooms_unused_list {service} 0")),
        "",
        "a room with occupants is in use"
    );
    assert!(refusal(at, &format!("room kick {room} Nobody")).contains("no such occupant"));
    room_command(at, &format!("kick {room} Bob --reason enough"));
    assert!(bob.read_until("<status code='307'/>").contains("<reason>enough</reason>"));
    room_command(at, &format!("affiliate {room} none bob@localhost"));
    assert!(
        refusal(at, &format!("room send {room} x --from bob@localhost")).contains("may not speak")
    );
    assert!(
        refusal(at, &format!("room affiliate {room} none ann@localhost")).contains("only owner")
    );

    assert!(refusal(at, &format!("room set {room} --persistent false")).contains("close it"));
    at.jabiru(&["ban", "ann@localhost"], "");
    assert!(refusal(at, &format!("room send {room} x --from ann@localhost")).contains("banned"));

    assert_eq!(room_command(at, "purge --older-than 1d").trim(), "0 rooms closed");
    assert_eq!(ctl(&format!("rooms_unused_list {service} 0")), format!("{room}\n"));
    assert!(room_command(at, "purge --older-than 0s").contains("1 room closed"));
    assert!(refusal(at, &format!("room show {room}")).contains("no such room"));
}

#[test]
fn list_of_rooms_has_pages() {
    simulated!();
    let nodes = Nodes::start(2);
    nodes.account("ann", "secret");
    let mut ann = online(&nodes.list[0], "ann", "a");
    for name in ["a", "c", "e"] {
        room_command(&nodes.list[1], &format!("create {name}@conference.localhost"));
    }
    for name in ["b", "d"] {
        enter(&mut ann, &format!("{name}@conference.localhost"), "Ann");
    }
    nodes.wait_until_all_agree();
    let query = |set: &str| {
        let set = format!("<set xmlns='http://jabber.org/protocol/rsm'>{set}</set>");
        format!("<query xmlns='http://jabber.org/protocol/disco#items'>{set}</query>")
    };
    for (set, expected) in [
        ("<max>2</max>", "a b"),
        ("<max>2</max><after>b@conference.localhost</after>", "c d"),
        ("<after>e@conference.localhost</after>", ""),
        ("<max>2</max><before/>", "d e"),
        ("<max>2</max><before>d@conference.localhost</before>", "b c"),
    ] {
        let page = ann.succeed("get", "conference.localhost", &query(set));
        let names = page.split("<item jid='").skip(1).map(|rest| &rest[..1]);
        assert_eq!(Vec::from_iter(names).join(" "), expected, "{set}");
    }
    let counted = ann.succeed("get", "conference.localhost", &query("<max>0</max>"));
    assert!(counted.contains("<count>5</count>"), "{counted}");
    ann.fail("get", "conference.localhost", &query("<max>-1</max>"), "bad-request");
}
