//! Servers that others administer: the user has few rights, time limits, and a pooler.

use super::checks::check;
use super::*;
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
