//! What an administrator of the database finds in the schema.

use super::standbys::command;
use super::*;
use crate::support::wait_for;

#[test]
fn schema_of_another_program_is_refused_and_left_alone() {
    let schema = Schema::anywhere();
    let mut nodes = Nodes::prepare(1, &schema.sections);
    let node = &mut nodes.list[0];
    schema.sql(&format!("CREATE SCHEMA {}; CREATE TABLE S.unrelated (id int)", schema.name));
    assert!(command(node, &["check"]).0);
    for table in ["accounts", "items", "migrations"] {
        schema.sql(&format!("ALTER TABLE S.unrelated RENAME TO {table}"));
        let words = format!("{table} belongs to another program");
        let (is_well, text) = command(node, &["check"]);
        assert!(!is_well && text.contains(&words), "{text}");
        node.spawn();
        assert!(node.wait() == Some(1) && node.log().contains(&words));
        schema.sql(&format!("ALTER TABLE S.{table} RENAME TO unrelated"));
    }
    let tables = format!("SELECT tablename FROM pg_tables WHERE schemaname = '{}'", schema.name);
    assert_eq!(schema.sql(&tables), "unrelated");
}

#[test]
fn removed_account_leaves_nothing_and_an_archive_is_found_by_an_index() {
    let schema = Schema::anywhere();
    let mut nodes = start(1, &schema.sections, &["romeo", "juliet"]);
    Person::online(&nodes.list[0], "romeo").say("juliet", "hello");
    wait_for("both archives have it", || schema.sql("SELECT count(*) FROM S.messages") == "2");
    nodes.list[0].jabiru(&["user", "remove", "juliet@localhost"], "");
    assert_eq!(schema.sql("SELECT archive FROM S.messages"), "romeo@localhost");
    let juliet = "owner = substring(sha256('juliet@localhost') FOR 16)";
    let live = format!("SELECT count(*) FROM S.items WHERE {juliet} AND expires IS NULL");
    wait_for("only tombstones are left", || schema.sql(&live) == "0");
    nodes.list[0].stop();

    // time has passed, and the rest is as the version before leaves it
    schema.sql(
        "UPDATE S.items SET expires = 1 WHERE expires IS NOT NULL; \
         INSERT INTO S.owners VALUES ('unused', 3, 3); DELETE FROM S.state WHERE name = 'swept'; \
         DROP INDEX IF EXISTS S.records_by_address; \
         INSERT INTO S.records (owner, micros, dedup, value, name) \
             SELECT sha256(n::text::bytea), micros, 0, '', n \
             FROM S.records, generate_series(1, 10000) n; \
         ANALYZE S.records",
    );
    nodes.list[0].start();
    let plan = "EXPLAIN SELECT body FROM S.messages WHERE archive = 'romeo@localhost'";
    wait_for("the index is used", || schema.sql(plan).contains("records_by_address"));
    let owners = |table| schema.sql(&format!("SELECT DISTINCT owner FROM S.{table} ORDER BY 1"));
    assert_eq!(owners("owners"), owners("items"));
    assert_eq!(schema.sql(&format!("SELECT count(*) FROM S.owners WHERE {juliet}")), "0");
    nodes.account("juliet", "secret");
    Person::online(&nodes.list[0], "juliet").add_contact("romeo");
    assert_eq!(Person::online(&nodes.list[0], "romeo").archive(""), ["hello"]);
}
