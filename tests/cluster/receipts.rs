//! What the sender of a message is told when another node, or another store, does not take it.

use std::fs;

use crate::failed_writes::{OFFLINE, acknowledged, log_in, say, start_fallible, with_acks};
use crate::support::resumption::attribute;
use crate::support::wait_for;

/// One of the two senders is at the recipient's home node.
#[test]
fn message_that_is_refused_after_the_close_is_not_acknowledged() {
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
