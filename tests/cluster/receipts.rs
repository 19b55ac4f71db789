//! What the sender of a message is told when another node, or another store, does not take it.

use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru_host::fs;
use jabiru_host::net::blocking::TcpListener;
use jabiru_simulator::{seed, simulated};

use crate::drain::run_command;
use crate::failed_writes::{OFFLINE, acknowledged, log_in, say, start_fallible, with_acks};
use crate::faults::session_copies::check_copy_has_acknowledged_message;
use crate::support::resumption::{ResumableClient, attribute, juliet};
use crate::support::{Nodes, temp_file, wait_for};

/// One of the two senders is at the recipient's home node.
#[test]
fn message_that_is_refused_after_the_close_is_not_acknowledged() {
    simulated!();
    let config = "[session_manager]\noffline_messages_max = 2\n";
    let (nodes, _) = start_fallible(2, config, &["romeo", "juliet"]);
    nodes.list[0].jabiru(&["send", "juliet@localhost", "romeo@localhost", "fills it"], "");
    for node in nodes.list.iter().cycle().take(6) {
        let mut juliet = with_acks(log_in(node, "juliet"));
        juliet.send(b"<message to='romeo@localhost'><body>x</body></message></stream:stream>");
        let last = juliet.read_until_closed();
        assert!(last.contains("type='wait'") || attribute(&last, "h") == "0", "{last}");
    }
}

#[test]
fn many_unstored_offline_messages_are_kept_without_an_acknowledgement() {
    simulated!();
    const COUNT: usize = 300;
    let config = "[session_manager]\noffline_messages_max = 10000\n";
    let (nodes, rule) = start_fallible(2, config, &["romeo", "juliet"]);
    fs::write(&rule, format!("{OFFLINE}romeo@:1000000")).expect("writable");
    let mut senders: Vec<_> = nodes.list.iter().map(|at| with_acks(log_in(at, "juliet"))).collect();
    for juliet in &mut senders {
        let messages = "<message to='romeo@localhost'><body>x</body></message>".repeat(COUNT);
        juliet.send(format!("{messages}</stream:stream>").as_bytes());
    }
    for juliet in &mut senders {
        let last = juliet.read_until_closed();
        let count: usize = attribute(&last, "h").parse().expect("a number");
        assert!(count <= last.matches("type='wait'").count(), "{last}");
    }
    fs::remove_file(&rule).expect("it was written");
    let mut juliet = with_acks(log_in(&nodes.list[0], "juliet"));
    say(&mut juliet, "romeo@localhost", "last");
    wait_for("the store works again", || acknowledged(&mut juliet) == "1");
}

#[test]
fn read_marker_that_is_not_stored_is_an_error_before_the_acknowledgement() {
    simulated!();
    let (nodes, rule) = start_fallible(2, "", &["romeo", "juliet"]);
    for node in &nodes.list {
        let marker = format!(
            "<message to='romeo@localhost' type='chat'><displayed xmlns='urn:xmpp:mds:displayed:0'>\
             <stanza-id xmlns='urn:xmpp:sid:0' by='juliet@localhost' id='{}'/></displayed></message>\
             <r xmlns='urn:xmpp:sm:3'/>",
            node.name
        );
        let mut juliet = with_acks(log_in(node, "juliet"));
        for (count, fault) in [(1, "juliet@:1000000"), (2, "")] {
            fs::write(&rule, fault).expect("writable");
            juliet.send(marker.as_bytes());
            let received = juliet.read_until(&format!("h='{count}'"));
            assert_eq!(received.contains("type='wait'"), !fault.is_empty(), "{received}");
        }
    }
}

#[test]
fn messages_wait_for_their_webhook_events_and_are_refused_at_a_full_queue() {
    simulated!();
    const ROOM: &str = "hall@conference.localhost";
    let receiver = TcpListener::bind("127.0.0.1:0").expect("a port");
    let secret = temp_file();
    fs::write(secret.path(), format!("whsec_{}", "A".repeat(32))).expect("writable");
    let config = format!(
        "[c2s.per_account]\nexempt = ['romeo@localhost']\n[[webhooks]]\nname = 'hooked'\n\
         url = 'http://{}/'\nsecret_file = {:?}\nevents = ['message.sent', 'room.message']\n",
        receiver.local_addr().expect("bound"),
        secret.path(),
    );
    let (nodes, rule) = start_fallible(2, &config, &["romeo", "juliet", "nurse"]);
    nodes.list[0].jabiru(&["ctl", "create_room", "hall", "conference.localhost", "localhost"], "");
    let mut senders = Vec::new();
    for node in &nodes.list {
        let mut nurse = log_in(node, "nurse");
        let muc = "<x xmlns='http://jabber.org/protocol/muc'/>";
        nurse.send(format!("<presence to='{ROOM}/{}'>{muc}</presence>", node.name).as_bytes());
        nurse.read_until("<subject");
        senders.push((with_acks(nurse), ROOM));
    }
    senders.push((with_acks(log_in(&nodes.list[1], "juliet")), "juliet@localhost/n1"));
    let mut romeo = log_in(&nodes.list[0], "romeo");
    wait_for("all nodes see all", || nodes.list.iter().all(|node| node.sessions().len() == 4));
    fs::write(&rule, "hooked:1000000").expect("writable");
    for (sender, to) in &mut senders {
        say(sender, to, "delivered");
        sender.read_until("delivered");
    }
    let text = "x".repeat(45_000);
    let is_refused = |_| {
        say(&mut romeo, "romeo@localhost/n0", &text);
        romeo.read_until("</message>").contains("for its webhooks")
    };
    assert!((0..200).any(is_refused));
    wait_for("the events are late", || nodes.list[1].log().contains("they wait in memory"));
    std::thread::scope(|scope| {
        for (sender, _) in &mut senders {
            scope.spawn(move || assert_eq!(acknowledged(sender), "0"));
        }
    });
    fs::remove_file(&rule).expect("it was written");
    for (sender, _) in &mut senders {
        sender.read_until("h='1'");
    }
}

#[test]
fn message_of_an_operator_is_sent_when_its_archive_has_it() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    let disk = nodes.list[0].placement.slow_disk(nodes.folder.path());
    nodes.list[0].start();
    nodes.account("romeo", "secret");
    let node = &nodes.list[0];
    let mut romeo = log_in(node, "romeo");
    node.jabiru(&["send", "localhost", "romeo@localhost/n0", "stored"], "");
    disk.set_hanging(true);
    let (code, text) = run_command(node, &["send", "localhost", "romeo@localhost/n0", "unsafe"]);
    disk.set_hanging(false);
    assert!(code == 1 && text.contains("the store has not taken it in time"), "{text}");
    romeo.read_until("unsafe");
}

/// With odd seeds, no mailbox takes the text either.
#[test]
fn acknowledged_text_that_no_archive_has_is_in_the_copy() {
    simulated!(0..2);
    let hint = if seed() % 2 == 1 { "no-store" } else { "no-permanent-store" };
    let content = format!("<body>secret</body><{hint} xmlns='urn:xmpp:hints'/>");
    check_copy_has_acknowledged_message("romeo@localhost/phone", "chat", &content, false);
}

/// The seeds put the phone and the sender at each pair of nodes.
#[test]
fn text_that_no_archive_has_waits_for_no_silent_phone_and_outlives_both_of_its_nodes() {
    simulated!(0..6);
    let own = usize::try_from(seed() % 3).expect("small");
    let other = (own + if seed() % 2 == 1 { 1 } else { 2 }) % 3;
    let mut nodes = Nodes::start_with(3, "");
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut phone = ResumableClient::online(&nodes, own, "phone");
    // virtual time, in which all nodes learn of the phone's presence
    sleep(Duration::from_secs(1));
    // if an acknowledgement were overdue already, the mailbox would take the text at once
    phone.raw.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    phone.read_until("id='p'");
    phone.acknowledge();
    let mut juliet = with_acks(juliet(&nodes, other));

    let begin = Instant::now();
    let content = "<body>secret</body><no-permanent-store xmlns='urn:xmpp:hints'/>";
    juliet
        .send(format!("<message to='romeo@localhost' type='chat'>{content}</message>").as_bytes());
    wait_for("the text is acknowledged", || acknowledged(&mut juliet) == "1");
    // later, the mailbox would have released the sender
    assert!(begin.elapsed() < Duration::from_millis(300), "{:?}", begin.elapsed());

    for at in (0..3).filter(|at| *at != other) {
        nodes.list[at].kill();
    }
    ResumableClient::online(&nodes, other, "laptop").read_until("secret");
}
