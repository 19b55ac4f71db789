//! Shared groups of a real directory: clients see its changes, and the groups outlive an outage.

use std::process::Command;
use std::time::Instant;

use jabiru_host::fs;

use super::slapd::Slapd;
use crate::large_imports::accounts;
use crate::support::raw::Raw;
use crate::support::{JABIRU, Node, Nodes, deadline, run, succeed, wait_for};

/// More accounts than the directory sends on one page.
const EXTRA_MEMBERS: usize = 600;

/// Changes the directory as its administrator.
fn modify(slapd: &Slapd, changes: &str) {
    slapd.run_tool("ldapmodify", &[], changes);
}

/// The configuration of nodes whose accounts and groups are in the directory, which they read each
/// second.
fn config(slapd: &Slapd) -> String {
    format!(
        "[[auth]]\ndomains = ['localhost']\ntimeout = '20s'\n[auth.ldap]\nservers = ['ldap://127.0.0.1:{}']\n\
         start_tls = false\nbind_dn = 'cn=root,dc=company'\npassword_file = {:?}\n\
         base = 'ou=people,dc=company'\n\
         [directory_groups]\nfilter = '(cn=chat)'\nbase = 'ou=groups,dc=company'\ninterval = '1s'",
        slapd.port,
        slapd.file("root.password"),
    )
}

/// A client that is available, and its roster.
fn online(node: &Node, name: &str) -> (Raw, String) {
    let mut raw = Raw::direct(node);
    raw.bind(name, "secret", "x");
    raw.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    let roster = raw.read_until("</query>");
    raw.send(b"<presence/>");
    (raw, roster)
}

#[test]
fn groups_of_the_directory_reach_clients_and_outlive_it() {
    let extra_members: Vec<String> =
        (0..EXTRA_MEMBERS).map(|number| format!("u{number}")).collect();
    let extra_members: Vec<&str> = extra_members.iter().map(String::as_str).collect();
    let names = [&["romeo", "juliet", "nurse", "friar"], &extra_members[..]].concat();
    let people: Vec<(&str, &str)> = names.iter().map(|name| (*name, "secret")).collect();
    let mut slapd = Slapd::start(&people, &[&["romeo", "juliet"], &extra_members[..]].concat());
    let mut nodes = Nodes::start_with(2, &config(&slapd));
    let count = (EXTRA_MEMBERS + 2).to_string();
    wait_for("the directory has been read", || {
        let list = nodes.list[0].jabiru(&["group", "list"], "");
        list.contains(&count) && list.contains("directory")
    });

    // no other member has ever logged in
    let (mut romeo, roster) = online(&nodes.list[0], "romeo");
    assert_eq!(roster.matches("<item").count(), EXTRA_MEMBERS + 1);
    assert!(
        roster.contains("jid='juliet@localhost' subscription='both' name='juliet'"),
        "{roster}"
    );
    let (_juliet, _) = online(&nodes.list[1], "juliet");
    romeo.read_until("from='juliet@localhost/x'");

    // one member leaves, and a group that the filter does not find joins
    modify(
        &slapd,
        "dn: cn=nurses,ou=groups,dc=company\nchangetype: add\n\
         objectClass: groupOfUniqueNames\nuniqueMember: uid=nurse,ou=people,dc=company\n\n\
         dn: cn=chat,ou=groups,dc=company\nchangetype: modify\nadd: member\n\
         member: cn=nurses,ou=groups,dc=company\n-\n\
         delete: member\nmember: uid=juliet,ou=people,dc=company\n",
    );
    let received = romeo.read_until("jid='nurse@localhost' subscription='both'");
    romeo.read_more_until(received, "jid='juliet@localhost' subscription='remove'");

    let config = nodes.list[0].folder.join("jabiru.toml");
    let config = config.to_str().expect("text");
    let report = succeed(&["check", "-c", config, "groups"], "");
    assert!(report.starts_with(&format!("chat: {count} members: ")), "{report}");
    assert!(report.contains("nurse@localhost") && !report.contains("juliet@"), "{report}");

    slapd.stop();
    wait_for("the status has a note", || {
        let status = nodes.list[1].status().unwrap_or_default();
        status["notes"].to_string().contains("cannot read the groups of the directory")
    });
    nodes.list[0].kill();
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    let (mut romeo, roster) = online(&nodes.list[0], "romeo");
    assert_eq!(roster.matches("<item").count(), EXTRA_MEMBERS + 1);
    assert!(roster.contains("nurse@localhost") && !roster.contains("juliet@"), "{roster}");

    // one member leaves, another gets a second user name, and a Unix group has the same name
    slapd.run();
    modify(
        &slapd,
        "dn: cn=chat,ou=groups,dc=company\nchangetype: modify\ndelete: member\n\
         member: uid=u0,ou=people,dc=company\n\n\
         dn: uid=nurse,ou=people,dc=company\nchangetype: modify\nadd: uid\nuid: angelica\n\n\
         dn: gidNumber=7,ou=groups,dc=company\nchangetype: add\nobjectClass: posixGroup\n\
         cn: chat\ngidNumber: 7\nmemberUid: friar\n",
    );
    let received = romeo.read_until("jid='u0@localhost' subscription='remove'");
    let received = romeo.read_more_until(received, "jid='angelica@localhost' subscription='both'");
    romeo.read_more_until(received, "jid='friar@localhost' subscription='both'");

    // access rules may hide all groups: this looks as if there were none
    modify(
        &slapd,
        "dn: cn=chat,ou=groups,dc=company\nchangetype: delete\n\n\
         dn: gidNumber=7,ou=groups,dc=company\nchangetype: delete\n",
    );
    wait_for("the status has a note", || {
        let status = nodes.list[1].status().unwrap_or_default();
        status["notes"].to_string().contains("no group with members is found")
    });
    let (_angelica, roster) = online(&nodes.list[0], "angelica");
    assert_eq!(roster.matches("<item").count(), EXTRA_MEMBERS + 2);

    // slapd sends at most 500 entries to a login without limits of its own
    let other = &nodes.list[1];
    fs::write(other.folder.join("searches"), "searches").expect("writable");
    other.configure("cn=root,dc=company", "cn=jabiru,dc=company");
    other.configure(&format!("{:?}", slapd.file("root.password")), "'searches'");
    let config_file = other.folder.join("jabiru.toml");
    let output = run(&["check", "-c", config_file.to_str().expect("text"), "groups"], "");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("no more than 500 entries: raise its limits"), "{text}");

    // TLS to the directory needs an authority
    nodes.list[0].configure("start_tls = false\n", "");
    let mut check = Command::new(JABIRU);
    check
        .args(["check", "-c", config])
        .env("SSL_CERT_FILE", "/dev/null")
        .env_remove("SSL_CERT_DIR");
    let output = deadline::output(&mut check, "");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("no certificate authority"), "{text}");
}

#[test]
fn directory_groups_have_members_in_any_spelling_and_primary_members() {
    let slapd = Slapd::start(&[("romeo", "secret")], &["romeo"]);
    let add = |name: &str, uid: &str, more: &str| {
        let head = format!("dn: {name},ou=people,dc=company\nchangetype: add");
        modify(&slapd, &format!("{head}\nobjectClass: inetOrgPerson\nsn: x\nuid: {uid}\n{more}"));
    };
    add("cn=Klein\\, Bert", "bert", "");
    add("cn=Özil", "mesut", "");
    add("cn=Anna", "anna", "");
    let unix = |gid| {
        format!("objectClass: posixAccount\nuidNumber: 1\ngidNumber: {gid}\nhomeDirectory: /\n")
    };
    add("cn=Friar", "friar", &unix(7));
    add("cn=Paris", "paris", &unix(8));
    modify(
        &slapd,
        "dn: cn=chat,ou=groups,dc=company\nchangetype: modify\nadd: member\n\
         member: cn=klein\\,  bert,ou=people,dc=company\nmember: cn=özil,ou=people,dc=company\n\
         member: cn=gone,dc=company\n-\nadd: objectClass\nobjectClass: extensibleObject\n-\n\
         add: memberUid\nmemberUid: Anna\n\n\
         dn: gidNumber=7,ou=groups,dc=company\nchangetype: add\nobjectClass: posixGroup\n\
         cn: chat\ngidNumber: 7\n",
    );
    let nodes = Nodes::prepare(1, &config(&slapd));
    let config = nodes.list[0].folder.join("jabiru.toml");
    let output = run(&["check", "-c", config.to_str().expect("text"), "groups"], "");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(text.starts_with("chat: 5 members") && !text.contains("paris@"), "{text}");
    assert!(text.contains("such as cn=gone,dc=company"), "{text}");
}

/// `JABIRU_ACCOUNTS` sets the number of people. The test prints the time and memory that this
/// takes.
#[test]
fn large_directory_is_read_and_its_changes_are_seen() {
    let count = accounts();
    let names: Vec<String> = (0..count).map(|number| format!("u{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let people: Vec<(&str, &str)> = names.iter().map(|name| (*name, "secret")).collect();
    let slapd = Slapd::start(&people, &names);
    let nodes = Nodes::start_with(3, &config(&slapd));
    let print_time = |what: &str, begin: Instant| {
        eprintln!("directory of {count} people, {what}: {:.2} s", begin.elapsed().as_secs_f64());
    };
    let begin = Instant::now();
    wait_for("all nodes have the group", || {
        let has_group =
            |node: &Node| node.jabiru(&["group", "list"], "").contains(&count.to_string());
        nodes.list.iter().all(has_group)
    });
    print_time("until all nodes have its group", begin);
    let config = nodes.list[0].folder.join("jabiru.toml");
    let begin = Instant::now();
    succeed(&["check", "-c", config.to_str().expect("text"), "groups"], "");
    print_time("read once", begin);
    let begin = Instant::now();
    let (mut client, roster) = online(&nodes.list[1], "u0");
    print_time("a login with the whole roster", begin);
    assert_eq!(roster.matches("<item").count(), count - 1);

    let rows = || nodes.list[0].status().expect("a status")["nodes"][0]["durable_rows"].as_u64();
    let before = rows().expect("a number");
    let begin = Instant::now();
    modify(
        &slapd,
        "dn: cn=chat,ou=groups,dc=company\nchangetype: modify\ndelete: member\n\
         member: uid=u1,ou=people,dc=company\n",
    );
    client.read_until("jid='u1@localhost' subscription='remove'");
    print_time("until a client hears of a change", begin);
    assert!(rows().expect("a number") < before + 10, "only changed rows are written");
}
