//! `jabiru store move`.

use std::io::Write;
use std::process::{Command, Stdio};

use super::contents::{fill, verify};
use super::*;
use crate::support::{JABIRU, deadline, run, wait_for};

fn move_command(node: &Node) -> [String; 3] {
    ["store".into(), format!("--socket={}", node.socket()), "move".into()]
}

fn restart_with(node: &mut Node, sections: &str) {
    node.stop();
    node.configure("[archive]\n", sections);
    node.start();
}

#[test]
fn running_cluster_moves_and_goes_on_after_a_kill() {
    let schema = Schema::anywhere();
    let mut nodes = start(3, "[archive]\n[database]\n", &["romeo", "juliet", "nurse", "zeno"]);
    nodes.list.iter().for_each(|node| node.configure("[database]\n", ""));
    fill(&nodes);
    restart_with(&mut nodes.list[0], &schema.sections);
    nodes.wait_until_all_agree();
    let early = run(&move_command(&nodes.list[0]).each_ref().map(String::as_str), "");
    let refusal = String::from_utf8_lossy(&early.stderr);
    assert!(!early.status.success() && refusal.contains("started with [database]"), "{refusal}");
    for at in 1..3 {
        restart_with(&mut nodes.list[at], &schema.sections);
        nodes.wait_until_all_agree();
    }
    nodes.account("paris", "secret");
    // nor does an empty node take the database, if it cannot reach the others
    drop(start(1, &schema.sections, &["stranger"]));
    assert_eq!(schema.sql("SELECT count(*) FROM S.items"), "0", "nothing moves by itself");

    // an open transaction holds the version of the last account, so the move cannot end
    let mut holder = Command::new("psql");
    holder.args(["-Xq", &schema.url]).stdin(Stdio::piped()).stdout(Stdio::null());
    let mut holder = holder.spawn().expect("psql");
    let owner = "substring(sha256('zeno@localhost') FOR 16)";
    let hold = format!("BEGIN; INSERT INTO {}.owners VALUES ({owner}, 0, 0);\n", schema.name);
    holder.stdin.as_mut().expect("a pipe").write_all(hold.as_bytes()).expect("it runs");
    let holders = "SELECT count(*) FROM pg_stat_activity \
                   WHERE state = 'idle in transaction' AND query LIKE 'INSERT INTO S.owners%'";
    wait_for("the transaction is open", || schema.sql(holders) == "1");
    let mut command = Command::new(JABIRU);
    command.args(move_command(&nodes.list[0])).stdout(Stdio::null()).stderr(Stdio::null());
    let mut command = command.spawn().expect("it starts");
    wait_for("some accounts have moved", || schema.sql("SELECT count(*) FROM S.accounts") != "0");
    let mut juliet = Person::online(&nodes.list[1], "juliet");
    juliet.add_contact("during");
    nodes.account("mercutio", "secret");
    assert_eq!(schema.sql("SELECT value FROM S.state WHERE name = 'phase'"), "moving");
    nodes.list.iter_mut().for_each(Node::kill);
    assert!(!deadline::wait_for_exit(&mut command).success());
    // waiting closes the pipe, which ends the transaction
    holder.wait().expect("an exit status");

    // an empty node that is alone must not take the move for finished
    let mut empty = Nodes::prepare(1, &schema.sections);
    empty.list[0].start();
    wait_for("the node waits", || empty.list[0].http("/readyz").contains("a move is under way"));
    drop(empty);

    start_all(&mut nodes);
    let progress = nodes.list[2].jabiru(&["store", "move"], "");
    assert!(progress.contains("all rows and archives are in the database"), "{progress}");
    assert_eq!(nodes.list[0].accounts().len(), 6);

    // a node without the section would serve an empty store
    nodes.list[2].kill();
    nodes.list[2].configure(&schema.sections, "[archive]\n");
    nodes.list[2].start();
    let has_obstacle = || nodes.list[2].http("/readyz").contains("its cluster is in a database");
    wait_for("the node says why it does not serve", has_obstacle);
    nodes.list[2].configure("[archive]\n", &schema.sections);

    kill_and_empty(&mut nodes);
    start_all(&mut nodes);
    verify(&nodes.list[0]);
    assert!(Person::online(&nodes.list[2], "juliet").roster().contains("during@localhost"));
    assert_eq!(nodes.list[1].accounts().len(), 6);
}

#[test]
fn node_refuses_a_database_that_is_not_its_own() {
    let used = Schema::anywhere();
    let foreign = Schema::at(&used.url);
    drop(start(1, &foreign.sections, &[]));
    let mut owner = start(1, &used.sections, &["romeo"]);
    let mut other = start(1, "[archive]\n[database]\n", &["juliet"]);
    for (node, (from, to), why) in [
        (
            &mut owner.list[0],
            (&*used.name, &*foreign.name),
            "its data in another database or schema",
        ),
        (
            &mut other.list[0],
            ("[archive]\n[database]\n", &*used.sections),
            "data that was not moved",
        ),
    ] {
        node.stop();
        node.configure(from, to);
        node.spawn();
        assert_eq!(node.wait(), Some(1));
        assert!(node.log().contains(why), "{}", node.log());
    }
}
