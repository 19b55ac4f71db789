//! `jabiru check` names what is wrong with the database.

use super::*;
use crate::support::{free_port, run, succeed, tls};

pub(super) const PASSWORD: &str = "hush-hush";

/// Whether the check has passed, and all that it has printed.
pub(super) fn check(nodes: &Nodes, settings: &[String]) -> (bool, String) {
    let config = nodes.list[0].folder.join("jabiru.toml").display().to_string();
    let settings: Vec<String> =
        settings.iter().map(|one| format!("--set=database.{one}")).collect();
    let args = ["check", "-c", &config].into_iter().chain(settings.iter().map(String::as_str));
    let output = run(&args.collect::<Vec<_>>(), "");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(!text.contains(PASSWORD), "{text}");
    (output.status.success(), text)
}

#[test]
fn check_names_each_fault_and_no_secret() {
    let mut server = Postgres::start();
    server.sql(&format!("CREATE USER plain PASSWORD '{PASSWORD}'"));
    server.sql("CREATE SCHEMA given; GRANT CREATE ON SCHEMA given TO plain");
    server.stop();
    server.configure("pg_hba.conf", "host all plain 127.0.0.1/32 scram-sha-256\n");
    for (from, to) in [("cert.pem", "server.crt"), ("key.pem", "server.key")] {
        server.configure(to, &std::fs::read_to_string(tls().join(from)).expect("readable"));
    }
    server.configure("postgresql.conf", "ssl = on\n");
    server.run();
    let schema = Schema::at(&server.url());
    let mut nodes = Nodes::prepare(1, &schema.sections);
    let url =
        |user: &str, host: &str, port: u16| format!("url=postgres://{user}@{host}:{port}/postgres");
    let own = |user: &str| url(user, "127.0.0.1", server.port);
    let file = nodes.folder.path().join("password");
    std::fs::write(&file, format!("{PASSWORD}\n")).expect("writable");
    let authority = format!("ca_file={}", tls().join("ca.pem").display());
    let named = url("jabiru", "localhost", server.port);
    let other = nodes.folder.path().join("other").display().to_string();
    succeed(&["cert", "--domain", "localhost", "--out", &other], "");
    let standby = server.synchronous_standby();
    for (settings, is_well, words) in [
        (vec![], true, "is created at the first start"),
        (vec![named.clone(), authority.clone()], true, "fsync is off"),
        (vec![authority], false, "certificate not valid for name"),
        (
            vec![format!("{named}?sslmode=verify-full"), format!("ca_file={other}/ca.pem")],
            false,
            "invalid peer certificate",
        ),
        (vec![own(&format!("plain:{PASSWORD}!"))], false, "password authentication failed"),
        (
            vec![own("plain"), format!("password_file={}", file.display())],
            false,
            "lacks the right CREATE",
        ),
        (vec![own(&format!("plain:a@{PASSWORD}"))], false, "written as %40"),
        (vec![format!("{named}?sslrootcert=ca.pem")], false, "sslrootcert: cannot read"),
        (vec!["connections_max=400".into()], true, "the server allows 400 connections"),
        (vec![own(&format!("plain:{PASSWORD}")), "schema=given".into()], false, "right USAGE"),
        (vec![url("jabiru", "127.0.0.1", standby.port)], false, "it is a standby"),
        (vec![url("jabiru", "127.0.0.1", free_port())], false, "Connection refused"),
        (vec![format!("url=mysql://a:{PASSWORD}@b/c")], false, "expected postgres://"),
    ] {
        let (has_passed, text) = check(&nodes, &settings);
        assert!(has_passed == is_well && text.contains(words), "{settings:?}: {text}");
    }
    assert_eq!(server.sql("SELECT count(*) FROM pg_namespace WHERE nspname LIKE 'test%'"), "0");

    let mistyped = ["check", "--set=storage.without_offline_store=[\"support\"]"];
    assert!(standbys::command(&nodes.list[0], &mistyped).1.contains("support is neither a domain"));

    start_all(&mut nodes);
    nodes.list[0].stop();
    assert!(check(&nodes, &[]).1.contains("has version 3"));
    schema.sql("INSERT INTO S.migrations VALUES (999)");
    let (has_passed, text) = check(&nodes, &[]);
    assert!(!has_passed && text.contains("is newer than this program"), "{text}");
    nodes.list[0].spawn();
    assert_eq!(nodes.list[0].wait(), Some(1));
    assert!(nodes.list[0].log().contains("is newer than this program"));
}
