//! Operators and applications remove messages: from chats, from rooms and by a report. They also clear
//! conversations.

use std::path::Path;

use jabiru_host::fs;
use jabiru_simulator::{network, seed, simulated};
use serde_json::{Value, json};

use crate::chat_api::online;
use crate::domains::{add_account, enter, exchange, has, iq, log_in};
use crate::http_api::{ALL_SCOPES, answer, check, nodes, token};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::wire::attribute;
use crate::support::{Node, Nodes, Placement, free_port, wait_for};

const SETTINGS: &str = "requests_per_second_max = 0\n";
const ROOM: &str = "hall@conference.localhost";
const JULIET: &str = "/accounts/juliet@localhost";
const TYBALT: &str = "/accounts/tybalt@localhost";

struct Api {
    port: u16,
    token: String,
}

impl Api {
    fn new(nodes: &Nodes, port: u16) -> Self {
        Self { port, token: token(nodes, "all", ALL_SCOPES) }
    }

    #[track_caller]
    fn messages(&self, owner: &str) -> Vec<Value> {
        let page = check(self.port, &format!("GET {owner}/messages"), &self.token, None, 200);
        page["messages"].as_array().expect("messages").clone()
    }

    #[track_caller]
    fn texts(&self, owner: &str) -> String {
        let messages = self.messages(owner);
        Vec::from_iter(messages.iter().filter_map(|one| one["body"].as_str())).join(", ")
    }

    /// The archive id of the message with this text, when it has arrived.
    fn id(&self, owner: &str, text: &str) -> String {
        let find = || self.messages(owner).into_iter().find(|one| one["body"] == text);
        wait_for(text, || find().is_some());
        find().expect("it is there")["archive_id"].as_str().expect("an id").to_owned()
    }

    fn conversations(&self, account: &str) -> String {
        check(self.port, &format!("GET {account}/conversations"), &self.token, None, 200)
            .to_string()
    }

    #[track_caller]
    fn delete(&self, path: &str, status: u16) {
        check(self.port, &format!("DELETE {path}"), &self.token, None, status);
    }
}

/// Sends a message. `more` are further children.
fn say(raw: &mut Raw, to: &str, id: &str, text: &str, more: &str) {
    let kind = if to == ROOM { "groupchat" } else { "chat" };
    let id = if id.is_empty() { String::new() } else { format!(" id='{id}'") };
    exchange(
        raw,
        &format!("<message to='{to}' type='{kind}'{id}><body>{text}</body>{more}</message>"),
    );
}

fn corrects(id: &str) -> String {
    format!("<replace xmlns='urn:xmpp:message-correct:0' id='{id}'/>")
}

fn retract(id: &str) -> String {
    format!("<retract xmlns='urn:xmpp:message-retract:1' id='{id}'")
}

fn block(raw: &mut Raw, address: &str, messages: &[(&str, &str)]) {
    let id = |(by, id): &(&str, &str)| {
        format!("<stanza-id xmlns='urn:xmpp:sid:0' by='{by}' id='{id}'/>")
    };
    let ids: String = messages.iter().map(id).collect();
    let report = format!(
        "<report xmlns='urn:xmpp:reporting:1' reason='urn:xmpp:reporting:abuse'>{ids}</report>"
    );
    iq(
        raw,
        "type='set'",
        &format!("<block xmlns='urn:xmpp:blocking'><item jid='{address}'>{report}</item></block>"),
    );
}

/// Creates the room, and lets Tybalt enter it.
fn tybalt_in_room(nodes: &Nodes, api: &Api) -> Raw {
    check(api.port, "POST /rooms", &api.token, Some(&json!({ "room": ROOM }).to_string()), 201);
    let mut tybalt = online(&nodes.list[0], "tybalt");
    tybalt.send(enter(&format!("{ROOM}/Cat")).as_bytes());
    tybalt.read_until("<subject");
    tybalt
}

/// What a device gets that logs in now, up to `end`.
fn at_login(node: &Node, user: &str, end: &str) -> String {
    let mut raw = log_in(node, &format!("{user}@localhost"), "later");
    raw.send(b"<presence/>");
    raw.read_until(end)
}

#[test]
fn message_of_a_banned_and_blocked_author_is_removed_for_both_parties() {
    simulated!(0..3);
    let (mut nodes, ports) = nodes(3, SETTINGS);
    let api = Api::new(&nodes, ports[1]);
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut juliet = online(&nodes.list[1], "juliet");
    let mut tybalt = online(&nodes.list[0], "tybalt");
    let to = "juliet@localhost/here";
    say(&mut tybalt, to, "a", "good day", "");
    say(&mut tybalt, to, "b", "insult", "");
    say(&mut tybalt, to, "c", "insult 2", &corrects("b"));
    say(&mut tybalt, to, "d", "insult 3", &corrects("c"));
    say(&mut juliet, "tybalt@localhost", "b", "go away", "");
    let id = api.id(JULIET, "insult 2");
    let path = format!("{JULIET}/messages/{id}");
    api.id(TYBALT, "go away");
    block(&mut juliet, "tybalt@localhost", &[]);
    check(api.port, &format!("PUT {TYBALT}/ban"), &api.token, Some("{}"), 204);

    api.delete(&format!("{TYBALT}/messages/{id}"), 404);
    api.delete(&format!("{JULIET}/messages/nonsense"), 404);
    api.delete(&format!("{path}?author=juliet@localhost"), 404);
    has(&api.texts(JULIET), &["insult 2"], &[]);
    api.delete(&format!("{path}?author=tybalt@localhost"), 204);
    nodes.list[if seed().is_multiple_of(2) { 0 } else { 2 }].kill();
    let told = juliet.read_until(&retract("c"));
    has(&told, &[&retract("b"), "from='tybalt@localhost/here'"], &[]);
    api.delete(&path, 204);
    for owner in [JULIET, TYBALT] {
        assert_eq!(api.texts(owner), "good day, go away");
        let all = Value::from(api.messages(owner)).to_string();
        assert_eq!(
            (all.matches("<retracted ").count(), all.matches(&retract("b")).count()),
            (3, 1)
        );
    }
    let found =
        check(api.port, &format!("GET {JULIET}/messages?search=insult"), &api.token, None, 200);
    assert_eq!(found["messages"], json!([]));
}

#[test]
fn exactly_the_named_message_is_removed_whatever_its_id() {
    simulated!();
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut tybalt = online(node, "tybalt");
    let disguise = format!("{}/>", retract("none"));
    for (id, text, more) in [
        ("same", "insult 1", ""),
        ("same", "kept 1", ""),
        ("", "insult 2", ""),
        ("", "kept 2", ""),
        ("r", "insult 3", disguise.as_str()),
        ("last", "insult 4", ""),
    ] {
        say(&mut tybalt, "juliet@localhost", id, text, more);
    }
    for (owner, text) in [(JULIET, "insult 1"), (TYBALT, "insult 2"), (JULIET, "insult 3")] {
        api.delete(&format!("{owner}/messages/{}", api.id(owner, text)), 204);
    }
    let id = api.id(JULIET, "insult 4");
    has(&api.conversations(JULIET), &["insult 4"], &[]);
    has(&node.jabiru(&["message", "remove", "juliet@localhost", &id], ""), &["removed"], &[]);
    has(&tybalt.read_until(&retract("last")), &["<sent "], &[&retract("same")]);
    has(&at_login(node, "juliet", &retract("last")), &["kept 1", "kept 2"], &["insult"]);
    assert_eq!([JULIET, TYBALT].map(|owner| api.texts(owner)), ["kept 1, kept 2"; 2]);

    has(&api.conversations(JULIET), &["kept 2"], &["insult"]);

    let id = api.id(JULIET, "kept 2");
    api.delete(TYBALT, 204);
    api.delete(&format!("{JULIET}/messages/{id}"), 204);
    assert_eq!(api.texts(JULIET), "kept 1");
}

#[test]
fn corrections_with_the_marks_of_an_occupant_go_with_their_original() {
    simulated!(0..2);
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut tybalt = online(node, "tybalt");
    let mut other = log_in(node, "tybalt@localhost", "other");
    let to = "juliet@localhost";
    let x = "<x xmlns='http://jabber.org/protocol/muc#user'/>";
    let marked = format!("{}{x}", corrects("a"));
    let occupant = "<occupant-id xmlns='urn:xmpp:occupant-id:0' id='o'/>";
    let unarchived = "<no-permanent-store xmlns='urn:xmpp:hints'/>";
    say(&mut tybalt, to, "a", "insult", if seed().is_multiple_of(2) { x } else { "" });
    say(&mut tybalt, to, "b", "insult 2", &marked);
    say(&mut tybalt, to, "c", "insult 3", &format!("{marked}{occupant}"));
    say(&mut other, to, "d", "insult 4", &format!("{marked}{unarchived}"));
    say(&mut other, to, "e", "insult 5", &marked);
    say(&mut other, to, "f", "kept", x);
    ["insult 3", "kept"].iter().for_each(|text| _ = api.id(JULIET, text));
    has(&api.conversations(JULIET), &["kept"], &["insult", r#""with":"tybalt@localhost/"#]);

    api.delete(&format!("{JULIET}/messages/{}", api.id(JULIET, "insult")), 204);
    assert_eq!([JULIET, TYBALT].map(|owner| api.texts(owner)), ["kept"; 2]);
    has(&at_login(node, "juliet", &retract("a")), &["kept"], &["insult"]);
    api.delete(&format!("{JULIET}/conversations/tybalt@localhost"), 204);
    has(&api.conversations(JULIET), &[], &["tybalt"]);
}

#[test]
fn retractions_name_both_the_id_and_the_origin_id() {
    simulated!();
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut juliet = online(node, "juliet");
    let origin = "<origin-id xmlns='urn:xmpp:sid:0' id='origin'/>";
    say(&mut online(node, "tybalt"), "juliet@localhost", "plain", "insult", origin);
    api.delete(&format!("{JULIET}/messages/{}", api.id(JULIET, "insult")), 204);
    has(&juliet.read_until(&retract("origin")), &[&retract("plain")], &[]);
    assert_eq!(api.texts(JULIET), "");
}

#[test]
fn limited_token_changes_nothing_in_another_domain() {
    simulated!();
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    let add = ["api", "token", "add", "one", "--domain", "localhost", "--scope", "messages:delete"];
    let limited = Api { port: api.port, token: node.jabiru(&add, "").trim().into() };
    let (paris, other) = ("paris@other.localhost", "/accounts/paris@other.localhost");
    ["juliet@localhost", paris].iter().for_each(|account| add_account(node, account));
    say(&mut log_in(node, "juliet@localhost", "a"), paris, "1", "to him", "");
    say(&mut log_in(node, paris, "a"), "juliet@localhost", "2", "to her", "");
    let paths =
        ["to him", "to her"].map(|text| format!("{JULIET}/messages/{}", api.id(JULIET, text)));
    limited.delete(&format!("{other}/messages/{}", api.id(other, "to her")), 403);
    let before = api.messages(other);
    paths.iter().for_each(|path| limited.delete(path, 204));
    assert_eq!((api.texts(JULIET), api.messages(other)), (String::new(), before));
    paths.iter().for_each(|path| api.delete(path, 204));
    assert_eq!(api.texts(other), "");
}

#[test]
fn limited_token_changes_nothing_in_the_archive_of_an_administrator() {
    simulated!();
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    ["juliet", "root"].iter().for_each(|user| nodes.account(user, "secret"));
    node.configure("[admin]\n", "[admin]\nadmins = ['root@localhost']\n");
    node.jabiru(&["reload"], "");
    let add = ["api", "token", "add", "one", "--domain", "localhost", "--scope", "messages:delete"];
    let limited = Api { port: api.port, token: node.jabiru(&add, "").trim().into() };
    let root = "/accounts/root@localhost";
    say(&mut online(node, "juliet"), "root@localhost", "1", "complaint", "");
    limited.delete(&format!("{root}/messages/{}", api.id(root, "complaint")), 403);
    limited.delete(&format!("{JULIET}/messages/{}", api.id(JULIET, "complaint")), 204);
    assert_eq!([JULIET, root].map(|owner| api.texts(owner)), ["", "complaint"]);
}

#[test]
fn party_outside_the_server_is_told_only_as_a_recipient() {
    simulated!();
    let (nodes, ports) =
        nodes(1, &format!("{SETTINGS}[component.domains.gw]\nsecret = 's3cret'\n"));
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    nodes.account("juliet", "secret");
    let mut gateway = Component::online(node, "gw", "s3cret");
    let mut juliet = online(node, "juliet");
    gateway.send("<message from='far@gw/x' to='juliet@localhost' type='chat' id='in'><body>insult</body></message>");
    say(&mut juliet, "far@gw", "out", "answer", "");
    for (text, id) in [("insult", "in"), ("answer", "out")] {
        api.delete(&format!("{JULIET}/messages/{}", api.id(JULIET, text)), 204);
        juliet.read_until(&retract(id));
    }
    has(&gateway.read_until(&retract("out")), &[], &[&retract("in")]);
    assert_eq!(api.texts(JULIET), "");
}

#[test]
fn occupants_of_a_room_outside_the_server_are_different_authors() {
    simulated!();
    let (nodes, ports) =
        nodes(1, &format!("{SETTINGS}[component.domains.gw]\nsecret = 's3cret'\n"));
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    nodes.account("juliet", "secret");
    let mut gateway = Component::online(node, "gw", "s3cret");
    let mut juliet = online(node, "juliet");
    let x = "<x xmlns='http://jabber.org/protocol/muc#user'/>";
    let occupant = |id: &str| format!("{x}<occupant-id xmlns='urn:xmpp:occupant-id:0' id='{id}'/>");
    for (from, id, text, more) in [
        ("old@gw/Nurse", "a", "kept 1", x.to_owned()),
        ("old@gw/Cat", "b", "insult 1", corrects("a") + x),
        ("old@gw/Cat", "c", "insult 2", x.to_owned()),
        ("old@gw/Nurse", "c", "kept 2", x.to_owned()),
        // a nickname changes hands
        ("new@gw/Cat", "d", "insult 3", occupant("cat")),
        ("new@gw/Prince", "e", "insult 4", corrects("d") + occupant("cat").as_str()),
        ("new@gw/Cat", "f", "kept 3", corrects("d") + occupant("nurse").as_str()),
        // an account that adds the marks to its correction
        ("far@gw/phone", "g", "insult 5", String::new()),
        ("far@gw/desk", "h", "insult 6", corrects("g") + occupant("other").as_str()),
    ] {
        gateway.send(&format!(
            "<message from='{from}' to='juliet@localhost' type='chat' id='{id}'>\
             <body>{text}</body>{more}</message>"
        ));
        api.id(JULIET, text);
    }
    let path = |text: &str| format!("{JULIET}/messages/{}", api.id(JULIET, text));
    api.delete(&format!("{}?author=old@gw/Cat", path("kept 2")), 404);
    api.delete(&format!("{}?author=old@gw/Cat", path("insult 1")), 204);
    for text in ["insult 2", "insult 3", "insult 5"] {
        api.delete(&path(text), 204);
    }
    has(&juliet.read_until(&retract("g")), &[&retract("c")], &[]);
    assert_eq!(api.texts(JULIET), "kept 1, kept 2, kept 3");
}

#[test]
fn subject_and_private_message_of_an_occupant_are_removed() {
    simulated!();
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, room) = (Api::new(&nodes, ports[0]), &format!("/rooms/{ROOM}"));
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut tybalt = tybalt_in_room(&nodes, &api);
    let mut juliet = online(&nodes.list[0], "juliet");
    juliet.send(enter(&format!("{ROOM}/Jule")).as_bytes());
    juliet.read_until("<subject");
    say(&mut tybalt, &format!("{ROOM}/Jule"), "p", "insult", "");
    let path = format!("{JULIET}/messages/{}", api.id(JULIET, "insult"));
    api.delete(&format!("{path}?author={ROOM}/Other"), 404);
    api.delete(&format!("{path}?author={ROOM}/Cat"), 204);
    let told = juliet.read_until(&retract("p"));
    let told = told.rsplit("<message ").next().expect("a message");
    has(told, &[&format!("from='{ROOM}/Cat'"), "<occupant-id ", "muc#user"], &[]);
    assert_eq!(api.texts(JULIET), "");

    let stanza =
        format!("<message to='{ROOM}' type='groupchat'><subject>insult</subject></message>");
    let subject = json!({ "from": "localhost", "stanza": stanza }).to_string();
    let sent = check(api.port, "POST /messages", &api.token, Some(&subject), 201);
    let shown =
        || check(api.port, &format!("GET {room}"), &api.token, None, 200)["subject"].clone();
    assert_eq!(shown(), "insult");
    api.delete(&format!("{room}/messages/{}", sent["archive_id"].as_str().expect("an id")), 204);
    assert_eq!(shown(), "");
    has(&Value::from(api.messages(room)).to_string(), &["<retracted "], &["insult"]);
}

#[test]
fn message_of_a_removed_account_leaves_a_room() {
    simulated!(0..2);
    let (mut nodes, ports) = nodes(3, SETTINGS);
    let (api, room) = (Api::new(&nodes, ports[1]), &format!("/rooms/{ROOM}"));
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut tybalt = tybalt_in_room(&nodes, &api);
    let mut juliet = online(&nodes.list[1], "juliet");
    juliet.send(enter(&format!("{ROOM}/Jule")).as_bytes());
    juliet.read_until("<subject");
    say(&mut tybalt, ROOM, "a", "insult", "");
    say(&mut tybalt, ROOM, "b", "insult 2", &corrects("a"));
    say(&mut tybalt, ROOM, "c", "insult 3", &corrects("b"));
    api.id(room, "insult 3");
    say(&mut juliet, ROOM, "d", "peace", &corrects("a"));
    let [original, id, _] = ["insult", "insult 2", "peace"].map(|text| api.id(room, text));
    api.delete(TYBALT, 204);

    api.delete(&format!("{room}/messages/nonsense"), 404);
    api.delete(&format!("/rooms/none@conference.localhost/messages/{id}"), 404);
    api.delete(&format!("{room}/messages/{id}?author=juliet@localhost"), 404);
    api.delete(&format!("{room}/messages/{id}?reason=%00"), 422);
    api.delete(&format!("{room}/messages/{id}?author=tybalt@localhost&reason=a+%3C+b"), 204);
    let told = juliet.read_until(&retract(&id));
    has(&told, &[&retract(&original), "urn:xmpp:message-moderate:1", "<reason>a &lt; b<"], &[]);
    nodes.list[if seed().is_multiple_of(2) { 0 } else { 2 }].kill();
    assert_eq!(api.texts(room), "peace");
    has(
        api.messages(room)[0]["stanza"].as_str().expect("XML"),
        &["<retracted ", "<moderated "],
        &[],
    );
    let mut later = log_in(&nodes.list[1], "juliet@localhost", "later");
    later.send(enter(&format!("{ROOM}/Later")).as_bytes());
    has(&later.read_until("<subject"), &["peace"], &["insult"]);
}

#[test]
fn message_leaves_the_history_of_a_room_without_an_archive() {
    simulated!();
    let (nodes, ports) = nodes(1, &format!("{SETTINGS}[archive]\nenabled = false\n"));
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    nodes.account("tybalt", "secret");
    let mut tybalt = tybalt_in_room(&nodes, &api);
    tybalt.send(
        format!("<message to='{ROOM}' type='groupchat'><body>insult</body></message>").as_bytes(),
    );
    let echo = tybalt.read_until("<stanza-id ");
    let id = echo.rfind("<stanza-id ").and_then(|at| attribute(&echo[at..], "id"));
    let id = id.expect("an id");
    node.jabiru(&["message", "remove-room", ROOM, id], "");
    tybalt.read_until(&retract(id));
    let mut later = log_in(node, "tybalt@localhost", "later");
    later.send(enter(&format!("{ROOM}/Later")).as_bytes());
    has(&later.read_until("<subject"), &["<retracted "], &["insult"]);
    api.delete(&format!("{TYBALT}/messages/{id}"), 409);
}

#[test]
fn report_removes_only_messages_of_the_reported_address() {
    simulated!();
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, node, room) = (Api::new(&nodes, ports[0]), &nodes.list[0], &format!("/rooms/{ROOM}"));
    ["juliet", "tybalt", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let (mut tybalt, mut juliet) = (tybalt_in_room(&nodes, &api), online(node, "juliet"));
    say(&mut tybalt, ROOM, "a", "in public", "");
    say(&mut tybalt, "juliet@localhost", "b", "in private", "");
    say(&mut tybalt, "nurse@localhost", "c", "to the nurse", "");
    say(&mut juliet, "tybalt@localhost", "d", "her own", "");
    let nurse = "/accounts/nurse@localhost";
    let ids = [
        (room.as_str(), "in public"),
        (JULIET, "in private"),
        (nurse, "to the nurse"),
        (JULIET, "her own"),
    ]
    .map(|(owner, text)| (owner.rsplit('/').next().expect("an address"), api.id(owner, text)));
    block(&mut juliet, "tybalt@localhost", &ids.each_ref().map(|(by, id)| (*by, id.as_str())));
    let desk = |domain| {
        let add = ["api", "token", "add", domain, "--role", "help-desk", "--domain", domain];
        Api { port: api.port, token: node.jabiru(&add, "").trim().into() }
    };
    let reports = check(api.port, "GET /reports", &api.token, None, 200);
    let report = format!("/reports/{}", reports["reports"][0]["id"].as_str().expect("a report"));
    desk("other.localhost").delete(&format!("{report}/messages"), 404);
    assert_eq!(api.texts(&report), "in public, in private");
    let others = token(&nodes, "others", &["reports:read", "reports:write", "messages:delete"]);
    for method in ["GET", "DELETE"] {
        check(api.port, &format!("{method} {report}/messages"), &others, None, 403);
    }
    let own_desk = desk("localhost");
    own_desk.delete(&format!("{JULIET}/messages"), 403);
    assert_eq!(own_desk.texts(&report), "in public, in private");
    own_desk.delete(&format!("{report}/messages"), 204);
    assert_eq!(api.texts(JULIET), "her own");
    api.delete(&format!("{report}/messages"), 204);
    assert_eq!(
        [room.as_str(), &report, nurse].map(|owner| api.texts(owner)),
        ["", "", "to the nurse"]
    );
}

#[test]
fn conversations_are_cleared_for_one_account() {
    simulated!();
    let (mut nodes, ports) = nodes(3, SETTINGS);
    let api = Api::new(&nodes, ports[1]);
    ["juliet", "tybalt", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let [mut tybalt, mut nurse] = ["tybalt", "nurse"].map(|user| online(&nodes.list[1], user));
    say(&mut tybalt, "juliet@localhost", "a", "first of his", "");
    say(&mut nurse, "juliet@localhost", "b", "first of hers", "");
    api.id(JULIET, "first of hers");
    nodes.list[0].jabiru(&["conversation", "clear-all", "juliet@localhost"], "");
    say(&mut tybalt, "juliet@localhost", "c", "second of his", "");
    api.id(JULIET, "second of his");
    say(&mut nurse, "juliet@localhost", "d", "second of hers", "");
    api.id(JULIET, "second of hers");
    api.delete(&format!("{JULIET}/conversations/tybalt@localhost"), 204);
    api.delete(&format!("{JULIET}/conversations/@"), 422);
    api.delete("/accounts/none@localhost/messages", 404);
    nodes.list[0].kill();
    assert_eq!(api.texts(JULIET), "second of hers");
    assert_eq!(api.texts(TYBALT), "first of his, second of his");
    has(&api.conversations(JULIET), &["second of hers"], &["tybalt"]);
    has(&at_login(&nodes.list[1], "juliet", "second of hers"), &[], &["first", "of his"]);
}

#[test]
fn all_devices_are_told_of_cleared_conversations() {
    simulated!();
    let (nodes, ports) = nodes(2, SETTINGS);
    let api = Api::new(&nodes, ports[0]);
    ["juliet", "tybalt", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let juliet = "juliet@localhost";
    let room = json!({ "room": ROOM, "owner": juliet });
    check(api.port, "POST /rooms", &api.token, Some(&room.to_string()), 201);
    for (from, to) in [("tybalt", juliet), ("nurse", juliet), ("juliet", ROOM)] {
        let message = json!({ "from": format!("{from}@localhost"), "to": to, "body": "news" });
        check(api.port, "POST /messages", &api.token, Some(&message.to_string()), 201);
    }
    let mute = format!("PUT {JULIET}/conversations/tybalt@localhost/mute");
    check(api.port, &mute, &api.token, Some("{}"), 204);
    let mut devices =
        [(0, "phone"), (1, "desk")].map(|(at, resource)| log_in(&nodes.list[at], juliet, resource));
    wait_for("all nodes know both", || nodes.list.iter().all(|node| node.sessions().len() == 2));
    let cleared = "<cleared xmlns='urn:jabiru:conversations:0'";
    let binned = |with: &str| format!("jid='{with}'><read>true</read><box>bin</box>");

    api.delete(&format!("{JULIET}/conversations/tybalt@localhost"), 204);
    for device in &mut devices {
        let told = device.read_until(&format!("{cleared} jid='tybalt@localhost'/>"));
        has(&told, &[&binned("tybalt@localhost"), "<mute>9999-"], &["jid='nurse@"]);
    }
    api.delete(&format!("{JULIET}/messages"), 204);
    for device in &mut devices {
        let told = device.read_until(&binned(ROOM));
        let told = device.read_more_until(told, &format!("{cleared}/>"));
        has(&told, &[&binned("nurse@localhost")], &["jid='tybalt@", "<box>inbox"]);
    }
}

#[test]
fn cleared_messages_do_not_come_back_from_a_sleeping_session() {
    simulated!(0..2);
    let (nodes, ports) = nodes(1, SETTINGS);
    let (api, node) = (Api::new(&nodes, ports[0]), &nodes.list[0]);
    ["juliet", "tybalt", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let [mut phone, mut tybalt, mut nurse] =
        ["juliet", "tybalt", "nurse"].map(|user| online(node, user));
    phone.send(b"<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
    phone.read_until("<enabled");
    drop(phone);
    say(&mut tybalt, "juliet@localhost/here", "a", "insult", "");
    api.id(JULIET, "insult");
    let cleared =
        if seed().is_multiple_of(2) { "conversations/tybalt@localhost" } else { "messages" };
    api.delete(&format!("{JULIET}/{cleared}"), 204);
    say(&mut nurse, "juliet@localhost/here", "b", "comfort", "");
    api.id(JULIET, "comfort");
    assert!(answer(api.port, &format!("DELETE {JULIET}/sessions"), &api.token, None).0 < 300);
    wait_for("the session has ended", || node.sessions().len() == 2);
    has(&at_login(node, "juliet", "comfort"), &[], &["insult"]);
}

fn is_on_disk(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| is_on_disk(&entry.path(), text)),
        Err(_) => {
            fs::read(path).is_ok_and(|all| memchr::memmem::find(&all, text.as_bytes()).is_some())
        }
    }
}

#[test]
fn messages_that_are_removed_during_a_split_leave_all_disks() {
    simulated!(0..3);
    let mut nodes = Nodes::prepare_at(Placement::separate(3), "");
    for node in &mut nodes.list {
        node.placement.set("JABIRU_FAULT", "erase:soon:999");
    }
    let port = free_port();
    let section =
        format!("[api]\nenabled = true\nlisten = [\"127.0.0.1:{port}\"]\n{SETTINGS}[admin]\n");
    nodes.list[0].configure("[admin]\n", &section);
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    let (api, room) = (Api::new(&nodes, port), &format!("/rooms/{ROOM}"));
    ["juliet", "tybalt"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut tybalt = tybalt_in_room(&nodes, &api);
    for to in [ROOM, "juliet@localhost"] {
        say(&mut tybalt, to, "a", "text-of-insult", "");
        say(&mut tybalt, to, "b", "text-that-stays", "");
    }
    let paths = [room.as_str(), JULIET].map(|owner| {
        api.id(owner, "text-that-stays");
        format!("DELETE {owner}/messages/{}", api.id(owner, "text-of-insult"))
    });
    let disks_with =
        |text| nodes.list.iter().filter(|node| is_on_disk(&node.folder.join("data"), text)).count();
    wait_for("all disks have it", || disks_with("text-of-insult") == 3);
    // the node that is asked is alone, or with one other
    let alone = nodes.list[(seed() % 3) as usize].placement.host;
    for other in nodes.list.iter().map(|node| node.placement.host).filter(|host| *host != alone) {
        network::cut(alone, other);
        network::cut(other, alone);
    }
    for path in &paths {
        wait_for(path, || answer(port, path, &api.token, None).0 == 204);
    }
    network::heal_all();
    nodes.wait_until_all_agree();
    wait_for("no disk has it", || disks_with("text-of-insult") == 0);
    assert_eq!(
        [room.as_str(), JULIET, TYBALT].map(|owner| api.texts(owner)),
        ["text-that-stays"; 3]
    );
    for (at, node) in nodes.list.iter().enumerate() {
        let mut later = log_in(node, "tybalt@localhost", &format!("later{at}"));
        later.send(enter(&format!("{ROOM}/Later{at}")).as_bytes());
        has(&later.read_until("<subject"), &["text-that-stays"], &["insult"]);
    }
    has(&at_login(&nodes.list[2], "juliet", &retract("a")), &["text-that-stays"], &["insult"]);
}
