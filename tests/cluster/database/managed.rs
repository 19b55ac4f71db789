//! Servers that others administer: the user has few rights, time limits, and a pooler.

use super::checks::check;
use super::*;
use crate::support::postgres::Pgbouncer;
use crate::support::wait_for;

/// A schema of a user who may only create schemas.
fn schema_of_tenant(server: &Postgres) -> Schema {
    server.sql("CREATE USER tenant; GRANT CREATE ON DATABASE postgres TO tenant");
    Schema { url: server.url(), ..Schema::at(&server.url().replace("jabiru@", "tenant@")) }
}

#[test]
fn addition_has_a_number_gives_way_to_readers_and_has_no_time_limit() {
    let server = Postgres::start();
    let schema = schema_of_tenant(&server);
    let mut nodes = start(1, &schema.sections, &["romeo"]);
    nodes.list[0].kill();
    schema.sql(
        "ALTER TABLE S.items DROP labels, DROP due, DROP indexed; \
         DELETE FROM S.migrations WHERE version < 0; ALTER TABLE S.owners OWNER TO jabiru; \
         GRANT ALL ON S.owners TO tenant",
    );
    let (is_well, text) = check(&nodes, &[]);
    assert!(!is_well && text.contains("only their owner"), "{text}");
    schema.sql(
        "ALTER TABLE S.owners OWNER TO tenant; ALTER USER tenant SET statement_timeout = '1h'; \
         CREATE FUNCTION S.slow() RETURNS event_trigger LANGUAGE plpgsql \
             AS $$BEGIN ASSERT current_setting('statement_timeout') = '0'; END$$; \
         CREATE EVENT TRIGGER slow ON ddl_command_end WHEN TAG IN ('ALTER TABLE') \
             EXECUTE FUNCTION S.slow()",
    );
    let (is_well, text) = check(&nodes, &[]);
    assert!(is_well && text.contains("gets addition"), "{text}");

    let dump = server.begin(&format!("LOCK {}.items IN ACCESS SHARE MODE", schema.name));
    nodes.list[0].spawn();
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_for("the addition waits", || server.sql(waiting) != "0");
    assert_eq!(schema.sql("SELECT jid FROM S.accounts"), "romeo@localhost");
    drop(dump);
    nodes.list[0].wait_until_serving();
    // version 0.2.0 starts only if the highest number is 3
    assert_eq!(schema.sql("SELECT max(version), bool_or(version = -1) FROM S.migrations"), "3|t");
    assert_eq!(schema.sql("SELECT count(labels) FROM S.items WHERE tbl = 1"), "1");

    schema.sql("INSERT INTO S.migrations VALUES (-999)");
    nodes.list[0].kill();
    nodes.list[0].start();
    assert!(check(&nodes, &[]).1.contains("has version 3 with addition 999"));
}

#[test]
fn node_starts_while_functions_are_revoked_and_when_they_are_granted_again() {
    let server = Postgres::start();
    let mut nodes = start(1, &schema_of_tenant(&server).sections, &["romeo"]);
    for (change, user) in [
        ("REVOKE ALL ON FUNCTION pg_current_wal_lsn FROM PUBLIC", "juliet"),
        ("REVOKE ALL ON FUNCTION pg_control_system, pg_stat_get_activity FROM PUBLIC", "nurse"),
        ("GRANT ALL ON FUNCTION pg_current_wal_lsn, pg_control_system TO PUBLIC", "tybalt"),
    ] {
        nodes.list[0].stop();
        server.sql(change);
        let (is_well, text) = check(&nodes, &[]);
        assert!(is_well, "{text}");
        nodes.list[0].start();
        nodes.account(user, "secret");
    }
}

#[test]
fn backup_outlasts_the_limit_for_idle_transactions() {
    let server = Postgres::start();
    let schema = schema_of_tenant(&server);
    server.sql("ALTER USER tenant SET idle_in_transaction_session_timeout = '1ms'");
    let nodes = start(1, &schema.sections, &[]);
    crate::support::population::import(&nodes.list[0], 0..crate::support::population::CIRCLE);
    let backup = nodes.folder.path().join("backup").display().to_string();
    nodes.list[0].jabiru(&["backup", &backup], "");
}

#[test]
fn statements_share_the_connections_that_a_pooler_allows() {
    let server = Postgres::start();
    let pooler = Pgbouncer::start(&server);
    let console = format!("postgres://jabiru@127.0.0.1:{}/pgbouncer", pooler.port);
    postgres::psql(&console, "SET max_client_conn = 2");
    let schema = Schema::at(&postgres::url(pooler.port));
    let nodes = start(1, &schema.sections, &[]);
    let names = numbered("user", 4);
    names.iter().for_each(|name| nodes.account(name, "secret"));
    let mut people = Vec::from_iter(names.iter().map(|name| Person::online(&nodes.list[0], name)));
    std::thread::scope(|scope| {
        for person in &mut people {
            scope.spawn(|| numbered("c", 5).iter().for_each(|one| person.add_contact(one)));
        }
    });
    assert_eq!(nodes.list[0].metric("jabiru_database_errors_total"), 0.0);
}

#[test]
fn change_waits_for_the_upgrade_of_an_older_schema_that_was_restored_unnoticed() {
    let server = Postgres::start();
    let schema = Schema::at(&server.url());
    let nodes = start(1, &schema.sections, &["romeo"]);
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    schema.sql(
        "BEGIN; ALTER TABLE S.items RENAME TO former; ALTER INDEX S.items_pkey RENAME TO former_key; \
         ALTER TABLE S.former DROP labels, DROP due, DROP indexed; \
         CREATE TABLE S.items (LIKE S.former INCLUDING ALL); INSERT INTO S.items TABLE S.former; \
         DELETE FROM S.migrations WHERE version < 0; COMMIT",
    );
    romeo.add_contact("juliet");
    assert_eq!(nodes.list[0].metric("jabiru_database_refusing"), 0.0);
}
