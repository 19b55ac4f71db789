//! Removals and background jobs find their rows by the index, in either store, whatever has written
//! those rows.

use jabiru_simulator::simulated;

use super::*;
use crate::support::population::{self, CIRCLE, jid, user};
use crate::support::wait_for;

const SEARCHED: &str = "jabiru_rows_searched_total";

/// Gives the first account a room.
fn create_room(node: &Node) {
    Person::online(node, &user(0)).create_room();
}

fn has_room(node: &Node, number: usize) -> bool {
    node.jabiru(&["room", "of", &jid(number)], "").contains(ROOM)
}

/// Removes the first account, and checks that a new one with its name inherits nothing.
fn remove_first_account(node: &Node) {
    node.jabiru(&["user", "remove", &jid(0)], "");
    // the erasure of archives has to find the removal
    let searched = node.metric(SEARCHED);
    wait_for("the background jobs have run", || node.metric(SEARCHED) >= searched + 4.0);
    node.jabiru(&["user", "add", &jid(0)], "secret");
    assert_eq!(node.subscription_state(&jid(1), &jid(0)).expect("an account").0, "none");
    let mut heir = Person::online(node, &user(0));
    heir.enter_room("heir");
    assert!(heir.received.contains("affiliation='none'"), "{}", heir.received);
}

fn start_erasing_soon(node: &mut Node) {
    node.placement.set("JABIRU_FAULT", "erase:soon:9");
    node.start();
    wait_for("the node is ready", || node.http("/readyz").starts_with("HTTP/1.1 200"));
}

#[test]
fn start_removal_and_erasure_read_few_rows_of_a_restored_embedded_store() {
    simulated!();
    const ACCOUNTS: usize = 200;
    let source = start(1, "[archive]\n[database]\n", &[]);
    population::import(&source.list[0], 0..CIRCLE);
    create_room(&source.list[0]);
    let backup = source.folder.path().join("backup").display().to_string();
    source.list[0].jabiru(&["backup", &backup], "");

    let mut nodes = start(1, "[archive]\n[database]\n", &[]);
    let node = &mut nodes.list[0];
    node.jabiru(&["restore", &backup, "--all"], "");
    assert!(has_room(node, 0));
    population::import(node, CIRCLE..ACCOUNTS);
    node.kill();
    start_erasing_soon(node);
    remove_first_account(node);
    let searched = node.metric(SEARCHED);
    assert!(searched < ACCOUNTS as f64, "{searched} rows");
    assert!(!node.log().contains("building the index"));
    assert_eq!(node.accounts().len(), ACCOUNTS);
    assert!(node.metric(SEARCHED) >= searched + ACCOUNTS as f64, "a scan is counted");
}

#[test]
fn start_removal_and_erasure_read_few_rows_of_a_database() {
    const ACCOUNTS: usize = 2_000;
    let server = Postgres::start();
    let schema = Schema::at(&server.url());
    let mut nodes = start(1, &schema.sections, &[]);
    let node = &mut nodes.list[0];
    let stop_and_count = |node: &mut Node| {
        node.kill();
        wait_for("the connections have ended", || population::connections(&schema.url) == 0);
        population::rows_read(&schema.url, &schema.name)
    };
    population::import(node, 0..CIRCLE);
    wait_for("the work for a new database is done", || {
        schema.sql("SELECT to_regclass('S.records_by_address') IS NOT NULL") == "t"
    });
    schema.sql(&population::copies(&schema.name, ACCOUNTS));
    create_room(node);
    assert_eq!(node.accounts().len(), ACCOUNTS);
    let before = stop_and_count(node);
    start_erasing_soon(node);
    remove_first_account(node);
    let read = stop_and_count(node) - before;
    assert!(read < ACCOUNTS as u64, "{read} rows");
}

#[test]
fn rows_of_a_version_without_the_index_are_found_in_a_database() {
    let schema = Schema::anywhere();
    let mut nodes = start(1, &schema.sections, &[]);
    let node = &mut nodes.list[0];
    population::import(node, 0..CIRCLE);
    create_room(node);
    node.kill();
    schema.sql("ALTER TABLE S.items DROP labels, DROP due, DROP indexed");
    schema.sql(&population::copies(&schema.name, 300));
    // a concurrent build that fails leaves an invalid index
    schema.sql(
        "\\set ON_ERROR_STOP 0\nCREATE UNIQUE INDEX CONCURRENTLY items_by_due ON S.items (owner);",
    );
    let is_valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'S.items_by_due'::regclass";
    assert_eq!(schema.sql(is_valid), "f");
    start_erasing_soon(node);
    assert_eq!(schema.sql("SELECT count(labels) FROM S.items WHERE tbl = 1"), "300");
    assert_eq!(schema.sql(is_valid), "t");
    assert!(has_room(node, 0) && !has_room(node, 1));

    // such a version changes the value of a row, and leaves its terms
    let terms = schema.sql("SELECT format('%L, %L', labels, indexed) FROM S.items WHERE tbl = 13");
    node.jabiru(&["room", "affiliate", ROOM, "admin", &jid(1)], "");
    schema.sql(&format!("UPDATE S.items SET (labels, indexed) = ({terms}) WHERE tbl = 13"));
    assert!(has_room(node, 1));
    remove_first_account(node);
}

#[test]
fn rooms_of_an_account_include_those_that_named_it_among_many_before_it_existed() {
    let nodes = start(1, "[archive]\n", &["romeo"]);
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    romeo.create_room();
    let item = |number| format!("<item jid='{}' affiliation='member'/>", jid(number));
    let items: String = (0..400).map(item).collect();
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#admin'>{items}</query>");
    assert!(!romeo.ask(&format!("type='set' to='{ROOM}'"), &query).contains("<error"));
    for number in [0, 399] {
        nodes.account(&user(number), "secret");
        assert!(has_room(&nodes.list[0], number));
    }
}

#[test]
fn many_users_are_added_to_a_pubsub_node_in_few_changes_and_are_found() {
    const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
    let schema = Schema::anywhere();
    let nodes = start(1, &schema.sections, &["romeo", &user(0)]);
    let node = &nodes.list[0];
    let ask = |user: &str, kind: &str, namespace: &str, action: &str| {
        let attributes = format!("type='{kind}' to='pubsub.localhost'");
        let payload = format!("<pubsub xmlns='{PUBSUB}{namespace}'>{action}</pubsub>");
        let answer = Person::online(node, user).ask(&attributes, &payload);
        assert!(!answer.contains("<error"), "{answer}");
        answer
    };
    let lists = [("subscription", "subscribed"), ("affiliation", "publisher")];
    for (list, state) in lists {
        ask("romeo", "set", "", &format!("<create node='{state}'/>"));
        let entry = |number| format!("<{list} jid='{}' {list}='{state}'/>", jid(number));
        let entries: String = (0..200).map(entry).collect();
        let before = statements(&nodes, &["change"]);
        ask("romeo", "set", "#owner", &format!("<{list}s node='{state}'>{entries}</{list}s>"));
        let changes = statements(&nodes, &["change"]) - before;
        assert!(changes < 20.0, "{changes} changes");
        let own = ask(&user(0), "get", "", &format!("<{list}s/>"));
        assert!(own.contains(&format!("<{list}s><{list} ")), "{own}");
    }
    node.jabiru(&["user", "remove", &jid(0)], "");
    for (list, state) in lists {
        let all = ask("romeo", "get", "#owner", &format!("<{list}s node='{state}'/>"));
        assert!(all.contains(&jid(1)) && !all.contains(&jid(0)), "{all}");
    }
}
