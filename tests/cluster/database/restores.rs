//! An administrator of the database restores a dump, or stops the server, beside running nodes.

use super::outages::wait_until_away;
use super::standbys::{command, wait_for_fault};
use super::*;
use crate::support::wait_for;

#[test]
fn database_is_away_until_its_restore_is_complete() {
    let server = Postgres::start();
    let schema = Schema::at(&server.url());
    let sections = format!("{}wait_time_max = \"2m\"\n", schema.sections);
    let mut nodes = start(2, &sections, &["romeo", "nurse"]);
    // afterwards no node has a copy of an account
    kill_and_empty(&mut nodes);
    start_all(&mut nodes);
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    let note = |romeo: &mut Person, text: &str| {
        romeo.say("romeo", text);
        let count = format!("SELECT count(*) FROM S.messages WHERE body = '{text}'");
        wait_for("the note is stored", || schema.sql(&count) == "1");
    };
    romeo.add_contact("kept");
    note(&mut romeo, "kept");
    let dump = server.dump(&schema.name);
    romeo.add_contact("lost");
    numbered("lost", 3).iter().for_each(|text| note(&mut romeo, text));

    server.sql(&format!("ALTER SCHEMA {} RENAME TO former", schema.name));
    server.restore(&dump, &["--section=pre-data"]);
    romeo.say("nurse", "during");
    nodes.list.iter().for_each(|node| wait_for_fault(node, "as during a restore"));
    server.restore(&dump, &["--section=data"]);
    let (is_well, text) = command(&nodes.list[0], &["check"]);
    assert!(!is_well && text.contains("as during a restore"), "{text}");
    server.restore(&dump, &["--section=post-data"]);
    wait_until_away(&nodes, false);

    Person::online(&nodes.list[1], "nurse").hear("<body>during");
    wait_for("the roster is that of the dump", || !romeo.roster().contains("lost"));
    assert!(romeo.roster().contains("kept"));
    note(&mut romeo, "after");
    assert_eq!(romeo.archive(""), ["kept", "during", "after"]);
    let page = "<set xmlns='http://jabber.org/protocol/rsm'><max>1</max></set>";
    let query = format!("<query xmlns='urn:xmpp:mam:2'>{page}</query>");
    wait_for("the count is right", || romeo.ask("type='set'", &query).contains("<count>3<"));
    assert!(!romeo.received.contains("<error"), "{}", romeo.received);

    // tables with keys, but of another cluster, do not say that an account is missing
    let id = schema.sql("SELECT value FROM S.state WHERE name = 'id'");
    schema.sql("UPDATE S.state SET value = 'other' WHERE name = 'id'");
    romeo.say("nobody", "unknown");
    wait_for_fault(&nodes.list[0], "another database");
    romeo.received += &romeo.raw.read_available();
    assert!(!romeo.received.contains("id='unknown'"), "{}", romeo.received);
    schema.sql(&format!("UPDATE S.state SET value = '{id}' WHERE name = 'id'"));
    assert!(romeo.hear_error("unknown").contains("<service-unavailable"));
}

#[test]
fn drain_waits_for_the_spool_and_a_waiting_node_answers_commands() {
    let mut server = Postgres::start();
    let schema = Schema::at(&server.url());
    let mut nodes = start(2, &schema.sections, &["romeo"]);
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    server.stop();
    romeo.say("romeo", "spooled");
    let spooled = |node: &Node| node.metric("jabiru_database_spool_bytes ");
    wait_for("the message is spooled", || nodes.list.iter().map(spooled).sum::<f64>() > 0.0);
    let (_, text) = command(&nodes.list[1], &["drain", "--wait-for-copies", "1s"]);
    assert!(text.contains("still missing after 1s") && text.contains("the spool of"), "{text}");
    std::thread::scope(|scope| {
        scope.spawn(|| server.run());
        nodes.list[1].jabiru(&["drain", "--wait-for-copies", "50s"], "");
    });
    kill_and_empty(&mut nodes);
    assert_eq!(schema.sql("SELECT body FROM S.messages"), "spooled");

    server.stop();
    let node = &mut nodes.list[0];
    node.spawn();
    wait_for("it answers", || command(node, &["status"]).1.contains("it waits for the database"));
    node.jabiru(&["stop"], "");
    assert_eq!(node.wait(), Some(0));
}

/// Starts a node, and waits until it says that it waits for the database, with these words.
#[track_caller]
fn start_waiting(node: &mut Node, words: &str) {
    node.spawn();
    wait_for(words, || {
        let (_, status) = command(node, &["status"]);
        status.contains("it waits for the database") && status.contains(words)
    });
}

#[track_caller]
fn wait_until_ready(node: &Node) {
    wait_for("the node is ready", || command(node, &["ready"]).0);
}

#[test]
fn nodes_that_start_during_a_restore_wait_for_it() {
    let server = Postgres::start();
    let schema = Schema::at(&server.url());
    let mut nodes = Nodes::prepare(2, &schema.sections);
    let [first, empty] = &mut nodes.list[..] else { unreachable!() };
    first.spawn();
    wait_until_ready(first);
    // it knows its database from the moment at which it serves
    first.kill();
    let dump = server.dump(&schema.name);
    let drop_schema = format!("DROP SCHEMA {} CASCADE", schema.name);
    server.sql(&drop_schema);
    let missing_database = schema.url.replace("/postgres", "/dropped");
    first.configure(&schema.url, &missing_database);
    start_waiting(first, "does not exist");
    first.kill();
    first.configure(&missing_database, &schema.url);
    start_waiting(first, "is missing or empty");
    server.restore(&dump, &["--single-transaction"]);
    wait_until_ready(first);

    first.jabiru(&["user", "add", "romeo@localhost"], "secret");
    let dump = server.dump(&schema.name);
    server.sql(&format!("ALTER SCHEMA {} RENAME TO former", schema.name));
    start_waiting(empty, "is missing or empty");
    server.restore(&dump, &["--single-transaction"]);
    wait_until_ready(empty);
    assert_eq!(empty.accounts(), ["romeo@localhost"]);
}

#[test]
fn empty_node_without_peers_waits_for_pg_restore() {
    let server = Postgres::start();
    let schema = Schema::at(&server.url());
    let mut nodes = start(1, &schema.sections, &["romeo"]);
    kill_and_empty(&mut nodes);
    let dump = server.dump(&schema.name);
    server.sql(&format!("ALTER SCHEMA {} RENAME TO former", schema.name));
    // holds up the first statement of the restore
    let obstacle = server.begin(&format!("CREATE SCHEMA {}", schema.name));
    let restore = std::thread::spawn(move || {
        server.restore(&dump, &[]);
        server
    });
    let restores = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pg_restore'";
    wait_for("the restore has begun", || schema.sql(restores) == "1");
    let node = &mut nodes.list[0];
    start_waiting(node, "pg_restore is connected");
    drop(obstacle);
    let _server = restore.join().expect("the restore succeeds");
    wait_until_ready(node);
    assert_eq!(node.accounts(), ["romeo@localhost"]);
}
