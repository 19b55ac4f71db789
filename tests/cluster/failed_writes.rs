//! While writes fail or hang, nothing is confirmed that is not stored.

use std::path::PathBuf;

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::support::postgres::{self, Postgres};
use crate::support::raw::Raw;
use crate::support::resumption::attribute;
use crate::support::{Node, Nodes, wait_for};

/// Lets one account fill the write queue in a moment.
const UNLIMITED: &str = "[c2s.per_account]\nexempt = [\"heavy@localhost\"]\n";

/// So many long messages are more than a node lets wait for its disk.
const FLOOD_MAX: usize = 360;

const ROOM: &str = "hall@conference.localhost";
const ACK_REQUEST: &[u8] = b"<r xmlns='urn:xmpp:sm:3'/>";

/// The key space of offline messages.
pub(super) const OFFLINE: &str = "\x04";

fn start(nodes: &mut Nodes, users: &[&str]) {
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    users.iter().for_each(|user| nodes.account(user, "secret"));
}

/// Starts nodes whose changes fail as the returned file says.
pub(super) fn start_fallible(count: usize, config: &str, users: &[&str]) -> (Nodes, PathBuf) {
    let mut nodes = Nodes::prepare(count, config);
    let rule = nodes.folder.path().join("fault");
    for node in &mut nodes.list {
        node.placement.set("JABIRU_FAULT", &format!("change:@{}", rule.display()));
    }
    start(&mut nodes, users);
    (nodes, rule)
}

pub(super) fn log_in(node: &Node, user: &str) -> Raw {
    let mut raw = Raw::direct(node);
    raw.bind(user, "secret", &node.name);
    raw
}

pub(super) fn with_acks(mut raw: Raw) -> Raw {
    raw.send(b"<enable xmlns='urn:xmpp:sm:3'/>");
    raw.read_until("<enabled");
    raw
}

pub(super) fn say(raw: &mut Raw, to: &str, text: &str) {
    let kind = if to == ROOM { "groupchat" } else { "chat" };
    raw.send(format!("<message to='{to}' type='{kind}'><body>{text}</body></message>").as_bytes());
}

pub(super) fn acknowledged(raw: &mut Raw) -> String {
    raw.send(ACK_REQUEST);
    attribute(&raw.read_until("<a "), "h")
}

fn archived_count(raw: &mut Raw, archive: &str) -> usize {
    let query = "<query xmlns='urn:xmpp:mam:2'><set xmlns='http://jabber.org/protocol/rsm'><max>0</max></set></query>";
    raw.send(format!("<iq type='set' id='q' to='{archive}'>{query}</iq>").as_bytes());
    let answer = raw.read_until("</iq>");
    let count = answer.split_once("<count>").and_then(|(_, rest)| rest.split('<').next());
    count.and_then(|count| count.parse().ok()).unwrap_or_else(|| panic!("{answer}"))
}

/// Sends long messages that come back to their sender, and returns how many did before the first
/// refusal.
fn flood(heavy: &mut Raw, to: &str) -> usize {
    let text = "x".repeat(200_000);
    let is_refused = |_: &usize| {
        say(heavy, to, &text);
        let answer = heavy.read_until("</message>");
        let Some((_, error)) = answer.split_once("<error") else { return false };
        assert!(error.contains("type='wait'") && error.contains("too slow"), "{error}");
        true
    };
    (0..FLOOD_MAX).find(is_refused).expect("the sender is refused")
}

#[test]
fn hanging_disks_stop_the_heavy_sender_and_archives_miss_nothing() {
    simulated!();
    let mut nodes = Nodes::prepare(3, UNLIMITED);
    let disks: Vec<_> =
        nodes.list.iter_mut().map(|node| node.placement.slow_disk(&node.folder)).collect();
    start(&mut nodes, &["heavy", "light"]);
    let mut heavy = log_in(&nodes.list[0], "heavy");
    let mut light = with_acks(log_in(&nodes.list[1], "light"));
    wait_for("all nodes see both", || nodes.list.iter().all(|node| node.sessions().len() == 2));
    disks.iter().for_each(|disk| disk.set_hanging(true));
    let taken = flood(&mut heavy, "heavy@localhost/n0");
    say(&mut light, "heavy@localhost/n0", "still here");
    heavy.read_until("still here");
    assert_eq!(acknowledged(&mut light), "0");
    wait_for("the status names the disks", || {
        let verdict = nodes.list[2].verdict().unwrap_or_default();
        let is_named = |node: &Node| verdict.contains(&format!("disk of {} is slow", node.name));
        nodes.list.iter().all(is_named) && verdict.contains("refuses heavy senders")
    });

    disks.iter().for_each(|disk| disk.set_hanging(false));
    light.read_until("h='1'");
    nodes.wait_until_all_agree();
    let archived = || nodes.list[0].jabiru(&["export"], "").matches("<body>").count();
    wait_for("the archives have all that was taken", || archived() == taken + 2);
    say(&mut heavy, "heavy@localhost/n0", &"y".repeat(200_000));
    assert!(!heavy.read_until("</message>").contains("<error"));
}

#[test]
fn hanging_disk_stops_a_flood_in_a_room_and_its_archive_misses_nothing() {
    let mut nodes = Nodes::prepare(1, UNLIMITED);
    let disk = nodes.list[0].placement.slow_disk(nodes.folder.path());
    start(&mut nodes, &["heavy", "light"]);
    let mut heavy = log_in(&nodes.list[0], "heavy");
    let mut light = with_acks(log_in(&nodes.list[0], "light"));
    heavy.send(
        format!(
            "<presence to='{ROOM}/heavy'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
        )
        .as_bytes(),
    );
    heavy.read_until("</message>");
    let unlock = "<query xmlns='http://jabber.org/protocol/muc#owner'><x xmlns='jabber:x:data' type='submit'/></query>";
    heavy.send(format!("<iq type='set' id='u' to='{ROOM}'>{unlock}</iq>").as_bytes());
    heavy.read_until("type='result'");
    disk.set_hanging(true);
    // the recipient stays silent, so the sender waits for an offline copy, whose first request gets no answer
    light.send(b"<message to='light@localhost/n0' type='chat'><displayed xmlns='urn:xmpp:chat-markers:0' id='1'/></message>");
    assert_eq!(acknowledged(&mut light), "0");
    let taken = flood(&mut heavy, ROOM);
    disk.set_hanging(false);
    wait_for("the archive has all that was taken", || archived_count(&mut heavy, ROOM) == taken);
    let received = light.read_until("h='1'");
    assert!(received.contains("h='1'"), "{received}");
}

/// One of the two senders is at the recipient's home node.
fn check_offline_messages(config: &str) {
    let (nodes, rule) = start_fallible(2, config, &["romeo", "juliet"]);
    fs::write(&rule, format!("{OFFLINE}romeo@:1000000")).expect("writable");
    std::thread::scope(|scope| {
        for node in &nodes.list {
            scope.spawn(move || {
                let mut juliet = with_acks(log_in(node, "juliet"));
                say(&mut juliet, "romeo@localhost", "returned");
                assert!(juliet.read_until("</error>").contains("type='wait'"));
                let kept = "<message to='romeo@localhost' type='chat'><body>kept</body></message>";
                juliet.send(format!("{kept}</stream:stream>").as_bytes());
                assert_eq!(attribute(&juliet.read_until_closed(), "h"), "1");
            });
        }
    });
    fs::remove_file(&rule).expect("it was written");
    let mut juliet = Raw::web(&nodes.list[0]);
    juliet.bind("juliet", "secret", "web");
    let mut juliet = with_acks(juliet);
    say(&mut juliet, "romeo@localhost", "last");
    juliet.send(b"</stream:stream>");
    assert!(juliet.read_until_closed().contains("<a "));
    let mut romeo = log_in(&nodes.list[0], "romeo");
    romeo.send(b"<presence/>");
    let mut received = romeo.read_until("<body>last");
    wait_for("both kept messages arrive", || {
        received.push_str(&romeo.read_available());
        received.matches("<body>kept").count() == 2
    });
    assert!(!received.contains("returned"), "{received}");
}

#[test]
fn unstored_offline_message_is_returned_or_kept_without_an_acknowledgement() {
    simulated!();
    std::thread::scope(|scope| {
        for config in ["", "[archive]\nenabled = false\n"] {
            scope.spawn(move || check_offline_messages(config));
        }
    });
}

#[test]
fn offline_messages_of_senders_who_leave_outlast_an_outage_of_the_database() {
    let mut server = Postgres::start();
    let (section, _) = postgres::section(&server.url());
    let mut nodes = Nodes::prepare(2, &format!("{section}wait_time_max = \"2s\"\n"));
    start(&mut nodes, &["romeo", "juliet"]);
    // sessions without presence get no messages, but keep the account in memory
    let mut romeo: Vec<Raw> = nodes.list.iter().map(|node| log_in(node, "romeo")).collect();
    let mut senders: Vec<Raw> =
        nodes.list.iter().map(|node| with_acks(log_in(node, "juliet"))).collect();
    for juliet in &mut senders {
        say(juliet, "romeo@localhost", "before");
        juliet.send(ACK_REQUEST);
        juliet.read_until("h='1'");
    }
    server.stop();
    for juliet in &mut senders {
        juliet.send(b"<message to='romeo@localhost' type='chat'><body>during</body></message></stream:stream>");
    }
    let counts: Vec<String> =
        senders.iter_mut().map(|juliet| attribute(&juliet.read_until_closed(), "h")).collect();
    assert_eq!(counts, ["2", "2"]);
    server.run();
    wait_for("the database is back", || {
        nodes.list.iter().all(|node| node.metric("jabiru_database_away") == 0.0)
    });
    romeo[0].send(b"<presence/>");
    let mut received = String::new();
    wait_for("both messages arrive", || {
        received.push_str(&romeo[0].read_available());
        received.matches("<body>during").count() == 2
    });
}

#[test]
fn request_whose_row_is_not_stored_gets_an_error() {
    simulated!();
    let (nodes, rule) = start_fallible(1, "", &["romeo", "juliet"]);
    let mut romeo = log_in(&nodes.list[0], "romeo");
    romeo.send(b"<presence/>");
    romeo.read_until("<presence");
    let slot = "<iq type='get' id='a' to='upload.localhost'><request xmlns='urn:xmpp:http:upload:0' filename='a' size='1'/></iq>";
    let report = "<iq type='set' id='b'><block xmlns='urn:xmpp:blocking'><item jid='spam@example.org'><report xmlns='urn:xmpp:reporting:1' reason='urn:xmpp:reporting:spam'/></item></block></iq>";
    let approval = "<presence type='subscribed' to='juliet@localhost'/>";
    for (request, stored_count) in [(slot, 0), (approval, 0), (report, 1)] {
        fs::write(&rule, format!("romeo@:1000000:{stored_count}")).expect("writable");
        romeo.send(request.as_bytes());
        let answer = romeo.read_more_until_any(String::new(), &["</error>", "type='result'"]);
        assert!(answer.contains("type='wait'"), "{request}: {answer}");
    }
}
