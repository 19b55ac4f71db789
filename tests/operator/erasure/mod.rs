//! A deleted text reaches no device, service or command, and nothing else is lost with it.

mod site;
mod table;

use std::time::{Duration, Instant};

use jabiru_simulator::{seed, simulated};
use serde_json::{Value, json};

use self::site::Site;
use crate::domains::{enter, exchange, has, iq};
use crate::support::push_services::Service;
use crate::support::raw::Raw;
use crate::support::resumption::{SM, attribute, stanzas};
use crate::support::{Node, wait_for, wait_within};

const JULIET: &str = "juliet@localhost";
const TYBALT: &str = "tybalt@localhost";
const ROOM: &str = "hall@conference.localhost";

fn site(sections: &str) -> Site {
    let site = Site::start(sections);
    ["juliet", "tybalt"].iter().for_each(|user| site.nodes.account(user, "secret"));
    site
}

fn create_group(site: &Site) {
    site.call("POST /rooms", &json!({ "room": ROOM, "owner": TYBALT, "members": [JULIET] }), 201);
}

/// Freezes the second or the third node, and waits until the others have given it up.
fn freeze(site: &Site) -> &Node {
    let at = 1 + seed() as usize % 2;
    site.node(at).signal("-STOP");
    for other in [site.node(0), site.node(3 - at)] {
        wait_for("it is given up", || other.verdict().is_some_and(|it| it.starts_with("2 ")));
    }
    site.node(at)
}

fn said(sent: &Value) -> &str {
    sent["archive_id"].as_str().expect("an id")
}

#[test]
fn counts_of_a_stream_include_an_erased_message_whether_it_was_read_or_not() {
    simulated!(0..6);
    let mut site = site("");
    create_group(&site);
    let mut phone = site.phone(2, ("juliet", "phone"), 0, Some(ROOM));
    let read = site.send(TYBALT, ROOM, "read-insult");
    let raw = phone.raw.as_mut().expect("it is connected");
    phone.handled = stanzas(&raw.read_until("</message>"));
    site.send(TYBALT, ROOM, "kept-1");
    let unread = site.send(TYBALT, ROOM, "unread-insult");
    site.send(TYBALT, ROOM, "kept-2");
    [read, unread]
        .iter()
        .for_each(|sent| site.delete(&format!("/rooms/{ROOM}/messages/{}", said(sent))));
    site.send(TYBALT, ROOM, "kept-3");
    if seed() % 3 == 2 {
        site.nodes.list[2].kill();
    }
    let received = phone.resume(site.node(if seed().is_multiple_of(3) { 2 } else { 0 }), "kept-3");
    has(&received, &["<resumed"], &["insult"]);
    assert_eq!(["kept-1", "kept-2", "kept-3"].map(|text| received.matches(text).count()), [1; 3]);

    // one too many would end the stream, and one too few would bring a message again
    let raw = phone.raw.as_mut().expect("it is connected");
    phone.handled += stanzas(&exchange(raw, ""));
    raw.send(format!("<a xmlns='{SM}' h='{}'/>", phone.handled).as_bytes());
    site.send(TYBALT, ROOM, "kept-4");
    let received = phone.resume(site.node(1), "kept-4");
    assert_eq!(received.matches("<message").count(), 1, "{received}");
}

#[test]
fn retraction_reaches_queues_and_mailboxes_of_a_server_without_archives() {
    simulated!();
    let site = site("[archive]\nenabled = false\n");
    let mut phones =
        [("juliet", 0), ("tybalt", 2)].map(|(user, at)| site.phone(at, (user, "phone"), 0, None));
    phones.iter_mut().for_each(|phone| phone.raw = None);
    site.wait_until_asleep(2);
    let mut desk = site.log_in(1, "tybalt", "desk");
    let retract = "<retract xmlns='urn:xmpp:message-retract:1' id='same'/>";
    let contents = ["<body>kept-1</body>", "<body>insult</body>", retract, "<body>kept-2</body>"];
    let message = |content: &str| {
        let id = if content == retract { "r" } else { "same" };
        format!("<message to='{JULIET}' type='chat' id='{id}'>{content}</message>")
    };
    exchange(&mut desk, &contents.map(message).concat());
    wait_for("the mailbox has the rest", || {
        let export = site.node(0).jabiru(&["export", JULIET], "");
        export.contains("kept-2") && !export.contains("insult")
    });
    for phone in &mut phones {
        has(&phone.resume(site.node(1), "kept-2"), &["kept-1", retract], &["insult"]);
    }
}

#[test]
fn message_that_follows_a_clearing_is_delivered_after_the_loss_of_a_node() {
    simulated!(0..2);
    let mut site = site(if seed().is_multiple_of(2) { "" } else { "[archive]\nenabled = false\n" });
    let mut phone = site.phone(2, ("juliet", "phone"), 0, None);
    site.send(TYBALT, JULIET, "insult");
    site.delete(&format!("/accounts/{JULIET}/messages"));
    site.send(TYBALT, JULIET, "apology");
    site.nodes.list[2].kill();
    has(&phone.resume(site.node(0), "apology"), &["<resumed"], &["insult"]);
}

#[test]
fn destroyed_group_without_an_archive_leaves_the_queues_of_a_node_that_dies_at_once() {
    simulated!(0..8);
    let mut site = site("");
    create_group(&site);
    site.node(0)
        .jabiru(&["ctl", "change_room_option", "hall", "conference.localhost", "mam", "false"], "");
    let mut desk = site.log_in(1, "tybalt", "desk");
    desk.send(enter(&format!("{ROOM}/desk")).as_bytes());
    desk.read_until("<subject");
    let mut phone = site.phone(2, ("juliet", "phone"), 0, Some(ROOM));
    phone.raw = None;
    site.wait_until_asleep(1);
    let message = format!("<message to='{ROOM}' type='groupchat'><body>insult</body></message>");
    desk.send(message.as_bytes());
    desk.read_until("insult");
    site.delete(&format!("/rooms/{ROOM}"));
    site.nodes.list[2].kill();
    for other in [site.node(0), site.node(1)] {
        wait_for("it is given up", || other.verdict().is_some_and(|it| it.starts_with("2 ")));
    }
    site.send(TYBALT, JULIET, "apology");
    has(&phone.resume(site.node(0), "apology"), &["<resumed"], &["insult"]);
}

#[test]
fn new_account_cannot_delete_the_messages_of_a_former_one_with_its_name() {
    simulated!();
    let site = site("");
    let (room, juliet) = (format!("/rooms/{ROOM}"), format!("/accounts/{JULIET}"));
    site.call("POST /rooms", &json!({ "room": ROOM }), 201);
    let origin = "<origin-id xmlns='urn:xmpp:sid:0' id='a'/>";
    let to_both = |id: &str, content: &str| {
        let mut raw = site.log_in(1, "tybalt", "desk");
        raw.send(enter(&format!("{ROOM}/Cat")).as_bytes());
        raw.read_until("<subject");
        for (to, kind) in [(ROOM, "groupchat"), (JULIET, "chat")] {
            exchange(
                &mut raw,
                &format!("<message to='{to}' type='{kind}' id='{id}'>{content}</message>"),
            );
        }
    };
    to_both("a", &format!("<body>former</body>{origin}"));
    let paths = [&room, &juliet]
        .map(|owner| format!("{owner}/messages/{}", site.archive_id(owner, "former")));
    site.delete(&format!("/accounts/{TYBALT}"));
    site.nodes.account("tybalt", "secret");
    for path in &paths {
        site.call(&format!("DELETE {path}?author={TYBALT}"), &Value::Null, 404);
    }
    let old = "<apply-to xmlns='urn:xmpp:fasten:0' id='a'><retract xmlns='urn:xmpp:message-retract:0'/></apply-to>";
    to_both("r", old);
    // retractions are carried out in their order
    to_both("b", "<body>own</body><origin-id xmlns='urn:xmpp:sid:0' id='b'/>");
    [&room, &juliet].iter().for_each(|owner| _ = site.archive_id(owner, "own"));
    to_both("s", &old.replace("id='a'", "id='b'"));
    for owner in [&room, &juliet] {
        let all = || site.get(&format!("{owner}/messages")).to_string();
        wait_for("its own message is retracted", || !all().contains(">own<"));
        has(&all(), &[">former<"], &[]);
    }
    paths.iter().for_each(|path| site.delete(&format!("{path}?author=localhost")));
}

#[test]
fn subject_goes_with_its_moderated_message() {
    simulated!();
    let site = site("");
    create_group(&site);
    let mut tybalt = site.log_in(1, "tybalt", "desk");
    tybalt.send(enter(&format!("{ROOM}/Cat")).as_bytes());
    tybalt.read_until("<subject");
    tybalt.send(
        format!("<message to='{ROOM}' type='groupchat'><subject>insult</subject></message>")
            .as_bytes(),
    );
    tybalt.read_until("insult");
    let id = site.get(&format!("/rooms/{ROOM}/messages"))["messages"][0]["archive_id"].take();
    let retract = "<retract xmlns='urn:xmpp:message-retract:1'/>";
    let request =
        format!("<moderate xmlns='urn:xmpp:message-moderate:1' id={id}>{retract}</moderate>");
    let answer = iq(&mut tybalt, &format!("type='set' to='{ROOM}'"), &request);
    tybalt.read_more_until(answer, "<subject/>");
    let mut juliet = site.log_in(0, "juliet", "desk");
    juliet.send(enter(&format!("{ROOM}/Jule")).as_bytes());
    has(&juliet.read_until("<subject/>"), &[], &["insult"]);
}

#[test]
fn webhook_gets_the_texts_of_a_room_that_has_only_become_empty() {
    simulated!();
    let site = site("");
    site.set_outage(true);
    let mut tybalt = site.log_in(1, "tybalt", "desk");
    tybalt.send(enter(&format!("{ROOM}/Cat")).as_bytes());
    tybalt.read_until("<subject");
    tybalt.send(
        format!("<message to='{ROOM}' type='groupchat'><body>farewell</body></message>").as_bytes(),
    );
    tybalt.read_until("farewell");
    drop(tybalt);
    wait_for("the room has ended", || {
        site.get(&format!("/rooms/{ROOM}/messages"))["messages"] == json!([])
    });
    site.set_outage(false);
    wait_for("the event", || !site.receiver.events_of(ROOM).is_empty());
    assert_eq!(site.receiver.events_of(ROOM)[0]["data"]["body"], "farewell");
}

#[test]
fn private_message_in_a_room_leaves_the_queue_of_a_sleeping_occupant() {
    simulated!(0..2);
    let site = site("");
    create_group(&site);
    let mut phone = site.phone(2, ("juliet", "phone"), 0, Some(ROOM));
    phone.raw = None;
    site.wait_until_asleep(1);
    let mut tybalt = site.log_in(1, "tybalt", "desk");
    tybalt.send(enter(&format!("{ROOM}/Cat")).as_bytes());
    tybalt.read_until("<subject");
    let mut say = |id: &str, content: &str| {
        let to = format!("to='{ROOM}/phone' type='chat' id='{id}'");
        exchange(&mut tybalt, &format!("<message {to}>{content}</message>"));
    };
    say("a", "<body>insult</body>");
    say("b", "<body>kept</body>");
    let juliet = format!("/accounts/{JULIET}");
    let id = site.archive_id(&juliet, "insult");
    if seed().is_multiple_of(2) {
        site.delete(&format!("{juliet}/messages/{id}"));
    } else {
        say("r", "<retract xmlns='urn:xmpp:message-retract:1' id='a'/>");
        let all = || site.get(&format!("{juliet}/messages")).to_string();
        wait_for("it is retracted", || !all().contains("insult"));
    }
    has(&phone.resume(site.node(0), "<retract "), &["kept"], &["insult"]);
}

#[test]
fn results_of_queries_that_a_phone_has_not_acknowledged_lose_a_purged_text() {
    simulated!();
    let site = site("");
    create_group(&site);
    let mut phone = site.phone(2, ("juliet", "phone"), -1, None);
    [JULIET, ROOM].iter().for_each(|to| _ = site.send(TYBALT, to, "insult"));
    let raw = phone.raw.as_mut().expect("it is connected");
    for (to, query) in [
        (JULIET, "<query xmlns='urn:xmpp:mam:2'/>"),
        (ROOM, "<query xmlns='urn:xmpp:mam:2'/>"),
        (JULIET, "<inbox xmlns='erlang-solutions.com:xmpp:inbox:0'/>"),
    ] {
        has(&iq(raw, &format!("type='set' to='{to}'"), query), &["insult"], &[]);
    }
    exchange(raw, "");
    site.node(0).jabiru(&["purge", "archives", "--older-than", "0s"], "");
    has(&phone.resume(site.node(0), "id='behind'"), &["<resumed", "<fin "], &["insult"]);
}

#[test]
fn retraction_of_any_version_erases_a_chain_of_corrections() {
    simulated!(0..24);
    let site = site(if seed() % 3 == 2 { "[archive]\nenabled = false\n" } else { "" });
    create_group(&site);
    let (to, kind) = if seed() % 3 == 1 { (ROOM, "groupchat") } else { (JULIET, "chat") };
    let mut tybalt = site.log_in(1, "tybalt", "desk");
    tybalt.send(enter(&format!("{ROOM}/Cat")).as_bytes());
    tybalt.read_until("<subject");
    let mut phone = site.phone(2, ("juliet", "phone"), 0, Some(ROOM));
    phone.raw = None;
    site.wait_until_asleep(1);
    let mut say = |id: &str, content: &str| {
        let message = format!("<message to='{to}' type='{kind}' id='{id}'>{content}</message>");
        exchange(&mut tybalt, &message);
    };
    let replace = |id: &str| format!("<replace xmlns='urn:xmpp:message-correct:0' id='{id}'/>");
    say("a", "<body>kept-1</body>");
    say("a", "<body>insult-a</body>");
    say("b", &format!("<body>insult-b</body>{}", replace("a")));
    say("k", "<body>kept-2</body>");
    say("c", &format!("<body>insult-c</body>{}", replace("b")));
    let named = if seed().is_multiple_of(2) { "a" } else { "c" };
    let named = if to == ROOM {
        site.archive_id(&format!("/rooms/{ROOM}"), &format!("insult-{named}"))
    } else {
        named.to_owned()
    };
    say("r", &format!("<retract xmlns='urn:xmpp:message-retract:1' id='{named}'/>"));
    say("l", "<body>kept-3</body>");
    let stored = || {
        if to == ROOM {
            site.get(&format!("/rooms/{ROOM}/messages")).to_string()
        } else {
            site.node(0).jabiru(&["export", JULIET], "")
        }
    };
    wait_for("no version is stored", || {
        let stored = stored();
        stored.contains("kept-3") && !stored.contains("insult")
    });
    has(&stored(), &["kept-1", "kept-2"], &[]);
    has(&phone.resume(site.node(0), "kept-3"), &["kept-1", "kept-2"], &["insult"]);
}

#[test]
fn node_that_was_frozen_during_a_deletion_does_not_send_the_text() {
    simulated!(0..3);
    let site = site("");
    let users = Vec::from_iter((0..6).map(|number| format!("user{number}")));
    site.set_outage(true);
    let mut devices = Vec::new();
    for user in &users {
        site.nodes.account(user, "secret");
        let (account, token) = (format!("{user}@localhost"), site.mocks.token(Service::Fcm));
        let device = json!({ "service": "fcm", "token": token });
        site.call(&format!("PUT /accounts/{account}/devices/phone"), &device, 200);
        site.send(TYBALT, &account, "insult");
        let id = site.archive_id(&format!("/accounts/{account}"), "insult");
        devices.push((account, token, id));
    }
    wait_for("FCM has failed", || site.mocks.requests(Service::Fcm) >= 2 * users.len());
    let frozen = freeze(&site);
    for (account, _, id) in &devices {
        site.delete(&format!("/accounts/{account}/messages/{id}"));
    }
    site.set_outage(false);
    frozen.signal("-CONT");
    site.nodes.wait_until_all_agree();
    let thawed = Instant::now();
    wait_within(Duration::from_secs(120), "all retries are over", || {
        thawed.elapsed() > Duration::from_secs(60)
    });
    for (account, token, _) in &devices {
        let pushes = site.mocks.delivered(token);
        assert!(!pushes.is_empty(), "the wake-up stays");
        pushes.iter().for_each(|push| has(&push.payload.to_string(), &[], &["insult"]));
        assert!(!site.receiver.events_of(account).is_empty(), "the events stay");
    }
    assert!(!site.receiver.has_taken("insult"));
}

#[test]
fn message_that_follows_a_clearing_outlives_the_return_of_a_frozen_node() {
    simulated!(0..2);
    let site = site("[archive]\nenabled = false\n");
    let mut phone = site.phone(2, ("juliet", "phone"), 0, None);
    phone.raw = None;
    site.wait_until_asleep(1);
    site.send(TYBALT, JULIET, "insult");
    let frozen = freeze(&site);
    site.delete(&format!("/accounts/{JULIET}/messages"));
    site.send(TYBALT, JULIET, "apology");
    frozen.signal("-CONT");
    site.nodes.wait_until_all_agree();
    has(&phone.resume(site.node(2), "apology"), &["<resumed"], &["insult"]);
}

#[test]
fn cleared_group_leaves_the_devices_and_the_archive_of_that_member_only() {
    simulated!(0..2);
    let site = site("");
    create_group(&site);
    let token = site.mocks.token(Service::Fcm);
    let device = json!({ "service": "fcm", "token": token });
    site.call(&format!("PUT /accounts/{JULIET}/devices/app"), &device, 200);
    let mut phones = [(2, "juliet", None), (1, "juliet", Some(ROOM)), (2, "tybalt", None)]
        .map(|(at, user, room)| site.phone(at, (user, &format!("phone{at}")), 0, room));
    phones.iter_mut().for_each(|phone| phone.raw = None);
    site.wait_until_asleep(3);
    site.set_outage(true);
    let requests = site.mocks.requests(Service::Fcm);
    site.send(TYBALT, ROOM, "insult");
    wait_for("FCM has failed", || site.mocks.requests(Service::Fcm) > requests + 1);
    let cleared = if seed() == 0 { format!("conversations/{ROOM}") } else { "messages".to_owned() };
    site.delete(&format!("/accounts/{JULIET}/{cleared}"));
    site.set_outage(false);
    let events = || Value::from(site.receiver.events_of(JULIET)).to_string();
    wait_for("the wake-up is reported", || events().contains("\"nick\":\""));
    site.send(TYBALT, ROOM, "apology");
    let pushes =
        || String::from_iter(site.mocks.delivered(&token).iter().map(|it| it.payload.to_string()));
    wait_for("the next text is pushed", || pushes().contains("apology"));
    has(&(pushes() + &events()), &[], &["insult"]);
    let [subscriber, occupant, author] = &mut phones;
    for phone in [subscriber, occupant] {
        has(&phone.resume(site.node(0), "apology"), &["<resumed"], &["insult"]);
    }
    has(&author.resume(site.node(0), "apology"), &["insult"], &[]);
    let query = |user: &str, to: &str| {
        iq(&mut site.log_in(1, user, "laptop"), to, "<query xmlns='urn:xmpp:mam:2'/>")
    };
    has(&query("juliet", "type='set'"), &["apology"], &["insult"]);
    has(&query("tybalt", "type='set'"), &["insult"], &[]);
    has(&query("juliet", &format!("type='set' to='{ROOM}'")), &["insult"], &[]);
}

#[test]
fn text_that_has_left_the_history_of_a_group_without_an_archive_can_be_deleted() {
    simulated!();
    let site = site("[muc.flood]\nmessages_per_minute_max = 0\n");
    site.nodes.account("nurse", "secret");
    let members = [JULIET, "nurse@localhost"];
    site.call("POST /rooms", &json!({ "room": ROOM, "owner": TYBALT, "members": members }), 201);
    site.node(0)
        .jabiru(&["ctl", "change_room_option", "hall", "conference.localhost", "mam", "false"], "");
    let [mut tybalt, mut nurse] = ["tybalt", "nurse"].map(|user| {
        let mut raw = site.log_in(1, user, "desk");
        raw.send(enter(&format!("{ROOM}/{user}")).as_bytes());
        raw.read_until("<subject");
        raw
    });
    let say = |raw: &mut Raw, content: &str| {
        let id = format!("id='m{:x}'", rand::random::<u64>());
        raw.send(
            format!("<message to='{ROOM}' type='groupchat' {id}>{content}</message>").as_bytes(),
        );
        let received = raw.read_until(&id);
        let (_, rest) = received.split_once(&id).expect("the message comes back");
        let rest = raw.read_more_until(rest.to_owned(), "</message>");
        attribute(rest.split_once("<stanza-id").expect("the room gives an id").1, " id")
    };
    let [removed, moderated, retracted, kept] = ["insult-1", "insult-2", "insult-3", "kept"]
        .map(|text| say(&mut tybalt, &format!("<body>{text}</body>")));
    let subject = say(&mut tybalt, "<subject>insult-4</subject>");
    for _ in 0..60 {
        say(&mut tybalt, "<body>later</body>");
    }
    let retraction = |id: &str| format!("<retract xmlns='urn:xmpp:message-retract:1' id='{id}'/>");
    say(&mut nurse, &retraction(&kept));
    say(&mut tybalt, &retraction(&retracted));
    let retract = "<retract xmlns='urn:xmpp:message-retract:1'/>";
    let request = format!(
        "<moderate xmlns='urn:xmpp:message-moderate:1' id='{moderated}'>{retract}</moderate>"
    );
    has(&iq(&mut tybalt, &format!("type='set' to='{ROOM}'"), &request), &[], &["item-not-found"]);
    [removed, subject].iter().for_each(|id| site.delete(&format!("/rooms/{ROOM}/messages/{id}")));
    let mailbox = || site.node(0).jabiru(&["export", JULIET], "");
    wait_for("the mailbox has none of them", || !mailbox().contains("insult"));
    has(&mailbox(), &[">kept<"], &[]);
    nurse.read_until("<subject/>");
}

#[test]
fn file_beside_a_retraction_is_erased_like_any_other() {
    simulated!();
    let site = site("");
    create_group(&site);
    let mut phone = site.phone(2, ("juliet", "phone"), 0, Some(ROOM));
    phone.raw = None;
    site.wait_until_asleep(1);
    let file = "<x xmlns='jabber:x:oob'><url>https://example.org/insult</url></x>";
    let retract = "<retract xmlns='urn:xmpp:message-retract:1' id='none'/>";
    let mut tybalt = site.log_in(1, "tybalt", "desk");
    tybalt.send(
        format!("<message to='{ROOM}' type='groupchat'>{file}{retract}</message>").as_bytes(),
    );
    let path = format!("/rooms/{ROOM}/messages");
    wait_for("it is archived", || site.get(&path).to_string().contains("insult"));
    site.delete(&format!("{path}/{}", said(&site.get(&path)["messages"][0])));
    site.send(TYBALT, ROOM, "kept");
    has(&phone.resume(site.node(0), "kept"), &["<resumed"], &["insult"]);
}
