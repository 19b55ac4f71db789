//! Budgets across restarts, and as weeks pass.

use super::*;

const STORED: &str = "jabiru_session_manager_offline_stored_total";
const REFUSED: &str = "jabiru_session_manager_offline_refused_total";

fn on_both_stores(config: &str, test: impl Fn(&mut Nodes)) {
    on_the_embedded_store(config, &test);
    let server = Postgres::start();
    test(&mut Nodes::start_with(1, &format!("{config}{}", postgres::section(&server.url()).0)));
}

fn on_the_embedded_store(config: &str, test: impl Fn(&mut Nodes)) {
    simulated!();
    test(&mut Nodes::start_with(1, config));
}

/// Restarts a node with a clock that is ahead, as in `+9d`.
fn restart_at(node: &mut Node, time: &str) {
    node.stop();
    node.placement.shift_clock(time);
    node.start();
}

/// Sends a message to an absent account. Returns whether it is stored, and not refused.
fn is_stored(node: &Node, client: &mut Raw, user: &str, bytes: usize) -> bool {
    let counts = || [STORED, REFUSED].map(|name| node.metric(name));
    let before = counts();
    client.send(message(user, bytes).as_bytes());
    wait_for("the message is stored or refused", || counts() != before);
    let is_stored = counts()[0] > before[0];
    if !is_stored {
        client.read_until("storage budget");
    }
    is_stored
}

#[test]
fn rows_count_from_before_the_budget_after_a_stop_and_in_any_number_of_places() {
    on_both_stores("[storage]\nexempt = [\"early@localhost\"]\n", |nodes| {
        ["early", "small", "wide"].iter().for_each(|user| nodes.account(user, "secret"));
        let node = &mut nodes.list[0];
        for user in ["early", "small"] {
            let mut client = log_in(node, user);
            ask(&mut client, &private("a", 20_000)).unwrap();
            ask(&mut client, &publish("", "n", "1", 30_000)).unwrap();
            ask(&mut client, &publish(SERVICE, user, "1", 40_000)).unwrap();
        }
        // only a stored charge shows who has written to a room
        ask(&mut log_in(node, "small"), &create_room("hall")).unwrap();
        // each subscriber gets a row of its own
        let mut wide = log_in(node, "wide");
        ask(&mut wide, &create(SERVICE, "n", "max_items", "1")).unwrap();
        for round in 0..5 {
            let users = (0..90).map(|number| format!("{round}{number:01000}"));
            ask(&mut wide, &subscribe_all("n", users)).unwrap();
        }
        drop(wide);
        let paid = usage(node, "wide", "bytes");
        node.configure("\"early@localhost\"", "");
        restart_at(node, "+20d");

        let counted = |user, field| usage(node, user, field) / 10_000;
        let old_rows = ["early", "small"]
            .map(|user| (counted(user, "accounts_bytes"), counted(user, "pubsub_bytes")));
        let has_room = usage(node, "small", "rooms_bytes") > 0;
        assert_eq!((old_rows, has_room, usage(node, "wide", "bytes")), ([(5, 4); 2], true, paid));
        // a recount with a change writes the ledger anew
        ask(&mut log_in(node, "wide"), &private("a", 1)).unwrap();
        assert_eq!([(); 2].map(|()| usage(node, "wide", "pubsub_bytes")), [paid; 2]);
    });
}

#[test]
fn bot_pays_nothing_for_delivered_messages_and_reaches_readers_at_its_budget() {
    on_both_stores(STORAGE, |nodes| {
        ["bot", "friend", "reader", "gone"].iter().for_each(|user| nodes.account(user, "secret"));
        let node = &mut nodes.list[0];
        let mut bot = log_in(node, "bot");
        let stored = (0..9).take_while(|_| is_stored(node, &mut bot, "gone", 30_000)).count();
        assert_eq!(stored, 4, "half of the budget");
        assert!(is_stored(node, &mut log_in(node, "friend"), "reader", 10_000));
        drop(bot);
        restart_at(node, "+9d");

        let mut bot = log_in(node, "bot");
        assert!(!is_stored(node, &mut bot, "gone", 15_000));
        assert!(usage(node, "friend", "bytes") > 10_000);
        let mut reader = log_in(node, "reader");
        reader.send(b"<presence/>");
        reader.read_until("</message>");
        wait_for("the recipient's tombstones do not count", || usage(node, "friend", "bytes") == 0);
        drop(reader);
        wait_for("the reader has left", || node.sessions().len() == 1);
        assert!(is_stored(node, &mut bot, "reader", 15_000));
    });
}

#[test]
#[ignore = "waits for several rounds of upkeep"]
fn ledger_of_an_idle_payer_is_stored_and_ends_with_its_rows() {
    let server = Postgres::start();
    let (section, schema) = postgres::section(&server.url());
    let mut nodes = Nodes::prepare(1, &section);
    nodes.list[0].configure("[cluster]\n", "[cluster]\ntombstones_kept = \"20s\"\n");
    nodes.list[0].start();
    let node = &nodes.list[0];
    ["romeo", "juliet"].iter().for_each(|user| nodes.account(user, "secret"));
    let count =
        format!("SELECT count(*) FROM {schema}.items WHERE tbl IN (94, 95) AND expires IS NULL");
    assert!(is_stored(node, &mut log_in(node, "romeo"), "juliet", 10_000));
    wait_for("the ledger is stored", || server.sql(&count).trim() == "2");
    let mut juliet = log_in(node, "juliet");
    juliet.send(b"<presence/>");
    juliet.read_until("</message>");
    wait_within(Duration::from_secs(180), "it is removed", || server.sql(&count).trim() == "0");
}
