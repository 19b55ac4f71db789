//! Dumps as the versions of ejabberd and MongooseIM and the tools of their databases write them.

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::import::{ARCHIVE, import};
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Nodes, tempdir};

fn import_dump(nodes: &Nodes, dump: &str, flags: &[&str]) -> (i32, String) {
    let folder = tempdir();
    let path = folder.path().join("move.sql");
    fs::write(&path, dump.replace("DOMAIN", DOMAIN)).expect("writable");
    import(nodes, &[&[path.to_str().expect("text"), "--domain", DOMAIN][..], flags].concat())
}

/// Logs in, and returns the answer to one request.
fn query(nodes: &Nodes, (user, password): (&str, &str), payload: &str) -> String {
    let mut client = Raw::direct(&nodes.list[0]);
    client.bind(user, password, "new");
    client.send(format!("<iq type='get' id='q'>{payload}</iq>").as_bytes());
    client.read_until("</iq>")
}

/// The export is that of a second domain, for PostgreSQL, with `auth_scram_hash: sha256`.
#[test]
fn export_of_ejabberd_is_imported() {
    simulated!();
    let dump = "-- \n-- Mnesia table: passwd\n--\n\
        INSERT INTO users(username, password, serverkey, salt, iterationcount) VALUES ('ann', \
        'sha256:bpSY5Ze9NUH+I35LC3gVq+DpBfK46iXBxvhAKqVu9pE=', \
        'VpYlBuxyzeCI1KnctrefdljpB1mk3Gp7sBI/t11+NkQ=', 'MDEyMzQ1Njc4OWFiY2RlZg==', 4096);\n\
        INSERT INTO privacy_default_list(username, name) VALUES ('ann', 'b');\n\
        INSERT INTO privacy_list(username, name, id) VALUES ('ann', 'b', 1);\n\
        insert into privacy_list_data(id, t, value, action, ord, match_all, match_iq) \
        values (1, 'j', 'spam@x', 'd', 0, CAST(1 as boolean), CAST(0 as boolean));\n\
        insert into pubsub_node(host,node,nodeid) values ('bob@other.localhost', 'n', 1);\n\
        insert into pubsub_node_option(nodeid,name,val) values (1, 'access_model', 'open');\n";
    let nodes = Nodes::start(1);
    let (exit, text) = import_dump(&nodes, dump, &[]);
    assert!(exit == 0 && text.contains("it belongs to another domain"), "{text}");
    let blocked = query(&nodes, ("ann", "secret"), "<blocklist xmlns='urn:xmpp:blocking'/>");
    assert!(blocked.contains("spam@x"), "{blocked}");
}

#[test]
fn dump_that_does_not_show_its_dialect_needs_an_option() {
    simulated!();
    let nodes = Nodes::start(1);
    let dump = |name| format!(r"INSERT INTO users (username, password) VALUES ('{name}', 'a\\b');");
    let (exit, text) = import_dump(&nodes, &dump("ann"), &[]);
    assert!(exit == 1 && text.contains("--dialect"), "{text}");
    for (name, dialect, password) in [("ann", "mysql", r"a\b"), ("bob", "sqlite", r"a\\b")] {
        let (exit, text) = import_dump(&nodes, &dump(name), &["--dialect", dialect]);
        assert_eq!(exit, 0, "{text}");
        Raw::direct(&nodes.list[0]).bind(name, password, "new");
    }
}

#[test]
fn published_items_of_mongooseim_6_8_are_imported() {
    simulated!();
    let dump = "COPY public.pubsub_item (service_domain, service_user, node_id, item_id, payload, \
        published_at) FROM stdin;\nDOMAIN\tann\tkeys\ti\t<key xmlns='keys'>k1</key>\t1\n\\.\n\
        COPY public.pubsub_node (service_domain, service_user, node_id, access_model, max_items) \
        FROM stdin;\nDOMAIN\tann\tkeys\topen\t\\N\n\\.\n\
        COPY public.users (username, server, password) FROM stdin;\nann\tDOMAIN\tx\n\\.\n";
    let nodes = Nodes::start(1);
    let (exit, text) = import_dump(&nodes, dump, &[]);
    assert_eq!(exit, 0, "{text}");
    let request = "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='keys'/></pubsub>";
    let items = query(&nodes, ("ann", "x"), request);
    assert!(items.contains(">k1</key>"), "{items}");
}

/// The export has the id that builds before release 0.1.0 give to the dump's message.
#[test]
fn archived_message_of_mongooseim_keeps_the_position_of_earlier_imports() {
    simulated!();
    let message = "<message xmlns='jabber:client' from='bob@x/pc' to='ann@DOMAIN' type='chat'>\
                   <body>hi</body></message>";
    let export = format!(
        "<server-data xmlns='urn:xmpp:pie:0'><host jid='DOMAIN'><user name='ann' password='x'>\
         <archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' id='1797617580706270'>\
         <forwarded xmlns='urn:xmpp:forward:0'>\
         <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:13:00.706Z'/>{message}</forwarded>\
         </result></archive></user></host></server-data>"
    );
    let dump = format!(
        "COPY users (username, server, password) FROM stdin;\nann\tDOMAIN\tx\n\\.\n\
         COPY mam_server_user (id, server, user_name) FROM stdin;\n1\tDOMAIN\tann\n\\.\n\
         COPY mam_message (id, user_id, remote_bare_jid, remote_resource, direction, message) \
         FROM stdin;\n460190100660805121\t1\tbob@x\tpc\tI\t{message}\n\\.\n"
    );
    let nodes = Nodes::start_with(1, ARCHIVE);
    for input in [export, dump] {
        let (exit, text) = import_dump(&nodes, &input, &[]);
        assert!(exit == 0 && text.contains("archived messages        1     1"), "{text}");
    }
    let all = nodes.list[0].jabiru(&["export"], "");
    assert_eq!(all.matches("<body>hi</body>").count(), 1, "{all}");
}

#[test]
fn input_is_read_once_and_not_overwritten() {
    let dump = format!(
        "COPY prosody (host, \"user\", store, key, type, value) FROM stdin;\n\
         {DOMAIN}\tann\taccounts\tpassword\tstring\tx\n\\.\n\
         COPY prosodyarchive (host, \"user\", store, key, \"when\", type, value) FROM stdin;\n\
         {DOMAIN}\tann\toffline\tk\t1797617602\txml\t<message><body>hi</body></message>\n\\.\n"
    );
    let (nodes, folder) = (Nodes::start(1), tempdir());
    // the content of a file decides how it is read, so a dump can stand for the database
    let database = folder.path().join("prosody.sqlite");
    fs::write(&database, &dump).expect("writable");
    let [database, folder] = [&*database, folder.path()].map(|path| path.to_str().expect("text"));
    let (exit, text) = import(&nodes, &[folder, "--dry-run", "--report", database]);
    assert!(exit != 0 && text.contains("would overwrite"), "{text}");
    let (exit, text) = import(&nodes, &[database, folder, database]);
    assert!(exit == 0 && !text.contains("already") && !text.contains("no accounts"), "{text}");
    let all = nodes.list[0].jabiru(&["export"], "");
    assert_eq!(all.matches("<body>hi</body>").count(), 1, "{all}");
}

#[test]
fn dump_that_ends_between_two_statements_changes_nothing() {
    simulated!();
    let nodes = Nodes::start(1);
    for (name, start, end) in [
        ("ann", "-- MariaDB dump 10.19", "-- Dump completed on 2026-12-23"),
        ("bob", "-- PostgreSQL database dump", "-- PostgreSQL database dump complete"),
        ("eve", "BEGIN TRANSACTION;", "COMMIT;"),
    ] {
        let cut =
            format!("{start}\nINSERT INTO users (username, password) VALUES ('{name}', 'x');\n");
        let (exit, text) = import_dump(&nodes, &cut, &[]);
        assert!(exit == 1 && text.contains("cut off"), "{text}");
        let (exit, text) = import_dump(&nodes, &format!("{cut}{end}\n"), &[]);
        assert!(exit == 0 && text.contains("1 account taken over"), "{text}");
    }
}
