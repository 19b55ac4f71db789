//! What `jabiru import` does with XEP-0227 files as other servers write them: nothing is dropped
//! silently, and what protects someone stays closed. The files follow the sources of ejabberd,
//! Prosody, Openfire and Tigase.

use std::path::Path;
use std::process::Command;

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::import::import;
use crate::run_command;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Node, Nodes, TempDir, tempdir};

const PUBSUB: &str = "http://jabber.org/protocol/pubsub";

/// Writes a file, with `@D` standing for the domain of the tests. Returns its path.
fn write(folder: &TempDir, name: &str, text: &str) -> String {
    let path = folder.path().join(name);
    fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
    fs::write(&path, text.replace("@D", &format!("@{DOMAIN}"))).expect("writable");
    path.display().to_string()
}

fn document(users: &str) -> String {
    format!("<server-data xmlns='urn:xmpp:pie:0'><host jid='{DOMAIN}'>{users}</host></server-data>")
}

/// Imports a document, first as a dry run, which must end with the same table. Returns the report.
#[track_caller]
fn import_document(nodes: &Nodes, text: &str) -> String {
    let folder = tempdir();
    let file = write(&folder, "a.xml", text);
    let (dry, real) = (import(nodes, &[&file, "--dry-run"]), import(nodes, &[&file]));
    assert_eq!((dry.0, real.0), (0, 0), "{}\n{}", dry.1, real.1);
    let table = |report: &str| report.split_once("KIND ").map(|(_, table)| table.to_owned());
    assert_eq!(table(&dry.1).expect("a table"), table(&real.1).expect("a table"));
    real.1
}

/// Checks a row of the table: read, taken over, left out.
#[track_caller]
fn check_row(report: &str, kind: &str, expected: &str) {
    let row = report.lines().find_map(|line| line.strip_prefix(&format!("{kind}  ")));
    let numbers = row.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "));
    assert_eq!(numbers.as_deref(), Some(expected), "{kind}: {report}");
}

fn client(node: &Node, user: &str) -> Raw {
    let mut client = Raw::direct(node);
    client.bind(user, "x", "test");
    client
}

/// Sends a request, and returns all that arrives until its answer is complete.
pub(crate) fn ask(client: &mut Raw, attributes: &str, payload: &str) -> String {
    client.send(format!("<iq id='asked' {attributes}>{payload}</iq>").as_bytes());
    let mut received = client.read_until("id='asked'");
    loop {
        let (_, rest) = received.split_once("id='asked'").expect("an answer");
        let is_empty = rest.split_once('>').is_some_and(|(tag, _)| tag.ends_with('/'));
        if is_empty || rest.contains("</iq>") {
            return received;
        }
        assert!(client.read_more(&mut received), "the stream has ended: {received}");
    }
}

fn exported(node: &Node, user: &str) -> String {
    node.jabiru(&["export", &format!("{user}@{DOMAIN}")], "")
}

#[test]
fn bans_of_other_servers_hold() {
    simulated!();
    let nodes = Nodes::start(1);
    let node = &nodes.list[0];
    let ejabberd = "<query xmlns='jabber:iq:private'><banned xmlns='jabber:ejabberd:banned'>\
                    <reason>spam&#1; from here</reason><bandate>2025-08-22T10:00:00Z</bandate></banned></query>";
    let filler = |number| format!("<n{number} xmlns='urn:x'>{}</n{number}>", "x".repeat(250_000));
    let filler: String = (0..10).map(filler).collect();
    let text = document(&format!(
        "<user name='early' password='x'>{ejabberd}</user>\
         <user name='late' password='x'><query xmlns='jabber:iq:private'>{filler}</query>{ejabberd}</user>\
         <user name='keyless'>{ejabberd}</user>\
         <user name='tigase' password='x' xmlns:t='tigase:xep-0227:user:0' t:status='banned'/>\
         <user name='unknown' password='x' xmlns:t='tigase:xep-0227:user:0' t:status='frozen'/>\
         <user name='prosody' password='x' xmlns:p='http://prosody.im/protocol/extended-xep0227' p:disabled='true'/>\
         <user name='locked' password='x' locked='true'/>\
         <user name='free' password='x' locked='false' xmlns:t='tigase:xep-0227:user:0' t:status='active'/>"
    ));
    check_row(&import_document(&nodes, &text), "bans", "7 7 0");
    let can_log_in = |user| Raw::direct(node).can_log_in(user, "x");
    let users = ["early", "late", "keyless", "tigase", "unknown", "prosody", "locked", "free"];
    assert_eq!(users.into_iter().filter(|user| can_log_in(user)).collect::<Vec<_>>(), ["free"]);
    let bans = node.jabiru(&["ban"], "");
    assert!(bans.contains("from here") && bans.contains("2025-08-22"), "{bans}");
    // a repeated import does not renew a ban that was lifted here
    node.jabiru(&["unban", &format!("early@{DOMAIN}")], "");
    import_document(&nodes, &text);
    assert!(Raw::direct(node).can_log_in("early", "x"));
}

#[test]
fn access_models_hold_in_any_order() {
    simulated!();
    let nodes = Nodes::start(1);
    let owner = |content: &str| format!("<pubsub xmlns='{PUBSUB}#owner'>{content}</pubsub>");
    let configure = |node: &str, fields: &[(&str, &str)]| {
        let field = |(name, value): &(&str, &str)| {
            format!("<field var='pubsub#{name}'><value>{value}</value></field>")
        };
        let fields: String = fields.iter().map(field).collect();
        format!(
            "<configure node='{node}'><x xmlns='jabber:x:data' type='submit'>{fields}</x></configure>"
        )
    };
    let items = |node: &str, count: usize, size: usize| {
        let item =
            |id| format!("<item id='{id}'><p xmlns='urn:x'>content{}</p></item>", " ".repeat(size));
        let items: String = (0..count).map(item).collect();
        format!("<pubsub xmlns='{PUBSUB}'><items node='{node}'>{items}</items></pubsub>")
    };
    let affiliation = |node: &str, jid: &str, word: &str| {
        format!(
            "<affiliations node='{node}'><affiliation jid='{jid}' affiliation='{word}'/></affiliations>"
        )
    };
    let (private, open) = ([("access_model", "whitelist")], [("access_model", "open")]);
    let subscription = "<subscriptions node='open'><subscription jid='far@D' subscribed='subscribed'/></subscriptions>";
    let keys = "urn:xmpp:omemo:2:devices";
    let data = [
        items("late", 25, 100_000),
        owner(&affiliation("banning", "friend@D", "outcast")),
        owner(&[configure("private", &private), affiliation("private", "ann@D", "owner")].concat()),
        owner(&[configure("open", &open), subscription.into()].concat()),
        owner(&[configure("late", &private), configure("banning", &open)].concat()),
        owner(&configure("strange", &[("access_model", "secret"), ("colour", "red")])),
        owner(&configure("group", &[("roster_groups_allowed", "G"), ("access_model", "roster")])),
        ["private", "open", "banning", "strange", "group", "bare", keys].map(|node| items(node, 1, 0)).concat(),
        "<query xmlns='jabber:iq:roster'><item jid='friend@D' subscription='both'><group>G</group></item></query>".into(),
    ];
    let users = format!(
        "<user name='ann' password='x'>{}</user><user name='friend' password='x'/><user name='far' password='x'/>",
        data.concat()
    );
    let report = import_document(&nodes, &document(&users));
    check_row(&report, "PEP items", "32 32 0");
    check_row(&report, "PEP subscriptions", "1 1 0");
    check_row(&report, "PEP option pubsub#colour", "1 0 1");
    check_row(&report, "access models of PEP nodes", "2 0 2");
    let all = ["private", "open", "banning", "strange", "group", "bare", "late", keys];
    for (user, expected) in [
        ("ann", &all[..]),
        ("friend", &["open", "group", keys]),
        ("far", &["open", "banning", keys]),
    ] {
        let mut client = client(&nodes.list[0], user);
        let is_readable = |node: &&str| {
            let request = format!(
                "<pubsub xmlns='{PUBSUB}'><items node='{node}'><item id='0'/></items></pubsub>"
            );
            ask(&mut client, &format!("type='get' to='ann@{DOMAIN}'"), &request).contains("content")
        };
        assert_eq!(all.into_iter().filter(is_readable).collect::<Vec<_>>(), expected, "{user}");
    }
}

#[test]
fn files_of_tigase_and_stanzas_without_namespace_are_read() {
    simulated!();
    let nodes = Nodes::start(1);
    let folder = tempdir();
    let ns = "xmlns='urn:xmpp:pie:0' xmlns:xi='http://www.w3.org/2001/XInclude'";
    let main = format!("<server-data {ns}><xi:include href='d.xml'/></server-data>");
    let main = write(&folder, "server-data.xml", &main);
    write(
        &folder,
        "d.xml",
        &format!("<host {ns} jid='{DOMAIN}'><xi:include href='d/ann.xml'/></host>"),
    );
    let user = format!(
        "<user {ns} name='ann'><xi:include href='d/ann/vcard.xml'/>\
         <presence type='subscribe' from='bob@D'><status>let me</status></presence>\
         <offline-messages><message from='bob@D' type='chat'><body>waiting</body></message></offline-messages>\
         <plain-credentials xmlns='tigase:xep-0227:sasl:0#plain'><password>eA==</password></plain-credentials></user>"
    );
    write(&folder, "d/ann.xml", &user);
    let photo = "<PHOTO><TYPE>image/png</TYPE><BINVAL>YW\nJj</BINVAL></PHOTO>";
    write(&folder, "d/ann/vcard.xml", &format!("<vCard xmlns='vcard-temp'>{photo}</vCard>"));
    let (exit, report) = import(&nodes, &[&main]);
    assert!(exit == 0 && report.contains("1 account taken over\n"), "{report}");
    let mut ann = client(&nodes.list[0], "ann");
    ann.send(b"<presence/>");
    let mut received = String::new();
    // the hash is that of "abc"
    for part in [
        "<body>waiting</body>",
        "<status>let me</status>",
        "a9993e364706816aba3e25717850c26c9cd0d89d",
    ] {
        received = ann.read_more_until(received, part);
        assert!(received.contains(part), "{part} is not in {received}");
    }
}

#[test]
fn entries_that_clients_could_not_read_are_named() {
    simulated!();
    let nodes = Nodes::start(1);
    let users = format!(
        "<user name='ann' password='x' colour='red'><vCard xmlns='vcard-temp'>{}</vCard>\
         <query xmlns='jabber:iq:roster'><item jid='bob@D' name='a\u{1}b' mood='fine'/><item jid='c\u{1}@D'/></query>\
         <query xmlns='jabber:iq:private'><a xmlns='urn:x' xmlns:p='urn:p' p:b='c'/><d xmlns='urn:x' q:e=''/>\
         <include xmlns='http://www.w3.org/2001/XInclude' href='of a user'/><q:f/></query>\
         <pubsub xmlns='{PUBSUB}'><items node='urn:xmpp:vcard4'><item id='{}'/></items></pubsub></user>",
        "<a/>".repeat(200_000),
        "i".repeat(9_000),
    );
    let report = import_document(&nodes, &document(&users));
    for (kind, numbers) in [
        ("accounts and chat rooms", "1 1 0"),
        ("vCards", "1 0 1"),
        ("contacts", "2 1 1"),
        ("private XML", "4 2 2"),
        ("PEP items", "1 0 1"),
        ("characters that XML forbids", "2 0 2"),
        ("attribute mood of <item/>", "1 0 1"),
        ("<user/> attribute colour", "1 0 1"),
    ] {
        check_row(&report, kind, numbers);
    }
    let roster =
        ask(&mut client(&nodes.list[0], "ann"), "type='get'", "<query xmlns='jabber:iq:roster'/>");
    assert!(roster.contains("name='a\u{fffd}b'") && !roster.contains('\u{1}'), "{roster}");
    let export = exported(&nodes.list[0], "ann");
    assert!(export.contains("xmlns:p='urn:p'") && !export.contains('\u{1}'), "{export}");
}

#[test]
fn old_messages_get_a_warning_and_can_follow() {
    simulated!();
    let mut nodes = Nodes::start_with(1, "[archive]\nenabled = true");
    let result = |id: &str, stamp: &str| {
        format!(
            "<result xmlns='urn:xmpp:mam:2' id='{id}'><forwarded xmlns='urn:xmpp:forward:0'>\
             <delay xmlns='urn:xmpp:delay' stamp='{stamp}'/><message xmlns='jabber:client' \
             from='bob@D/a' to='ann@D' type='chat'><body>{id} words</body></message></forwarded></result>"
        )
    };
    let now = jabiru::xmpp::date::utc(std::time::SystemTime::now());
    let results = result("old", "2020-01-01T00:00:00Z") + &result("new", &now);
    let text = document(&format!(
        "<user name='ann' password='x'><archive xmlns='urn:xmpp:pie:0#mam'>{results}</archive></user>"
    ));
    let report = import_document(&nodes, &text);
    assert!(
        report.contains(
            "warning: the files have archived messages that are older than [archive] keep"
        ),
        "{report}"
    );
    check_row(&report, "archived messages", "2 1 1");
    nodes.list[0].stop();
    nodes.list[0].placement.set("JABIRU_ARCHIVE__KEEP", "36500d");
    nodes.list[0].start();
    check_row(&import_document(&nodes, &text), "archived messages", "2 2 0");
    let export = exported(&nodes.list[0], "ann");
    assert_eq!(
        ["old words", "new words"].map(|body| export.matches(body).count()),
        [1, 1],
        "{export}"
    );
}

#[test]
fn compressed_files_and_standard_input_are_read() {
    let nodes = Nodes::start(1);
    let folder = tempdir();
    let dump = |name: &str| {
        format!("INSERT INTO users(username, password, salt) VALUES ('{name}', 'x', '');\n")
    };
    let packed = |name: &str| {
        let file = write(&folder, name, &dump(name));
        assert!(Command::new("gzip").arg(&file).status().expect("gzip runs").success());
        fs::read(format!("{file}.gz")).expect("readable")
    };
    // two members, as `cat` joins them
    let (file, bytes) =
        (write(&folder, "move.sql.gz", ""), [packed("ann"), packed("bob")].concat());
    let import_bytes = |bytes: &[u8]| {
        fs::write(Path::new(&file), bytes).expect("writable");
        import(&nodes, &[&file, "--domain", DOMAIN])
    };
    let (exit, report) = import_bytes(&bytes[..bytes.len() - 10]);
    assert!(exit == 1 && report.contains("damaged or incomplete"), "{report}");
    let (exit, report) = import_bytes(&bytes);
    assert_eq!(exit, 0, "{report}");
    let socket = nodes.list[0].socket();
    let (exit, report) =
        run_command(&["import", "--socket", &socket, "--domain", DOMAIN, "-"], &dump("cy"));
    assert_eq!(exit, 0, "{report}");
    assert_eq!(
        nodes.list[0].accounts(),
        ["ann", "bob", "cy"].map(|name| format!("{name}@{DOMAIN}"))
    );
}

#[test]
fn groups_invitations_and_tombstones_move_in() {
    simulated!();
    let nodes = Nodes::start_with(1, "[register]\nremoved_names_kept = \"30d\"");
    let node = &nodes.list[0];
    let ns = "xmlns='urn:jabiru:pie:0'";
    let group = |members: &[&str]| {
        let members: String = members.iter().map(|jid| format!("<member jid='{jid}'/>")).collect();
        format!("<group {ns} name='all'>{members}</group>")
    };
    let token = "Ab-cdEFgh_ijKLmn01opQRst";
    let text = format!(
        "<server-data xmlns='urn:xmpp:pie:0'><host jid='{DOMAIN}'>{}\
         <tombstone {ns} name='former'/><tombstone {ns} name='ancient' at='1'/>\
         <invitation {ns} token='{token}' registers='true' expires='9999999999'/>\
         <user name='ann' password='x'/><user name='bob' password='x'/></host>\
         <host jid='other.localhost'><user name='cy' password='x'/>{}</host>\
         <host jid='conference.{DOMAIN}'><tombstone {ns} name='gone'>flooded</tombstone>\
         <user name='hall'><room><x xmlns='jabber:x:data' type='submit'>\
         <field var='muc#roomconfig_colour'><value>red</value></field></x>\
         <restricted {ns}>a captcha</restricted></room></user></host></server-data>",
        group(&["ann@D", "bob@D", "missing@D"]),
        group(&["cy@other.localhost"]),
    );
    let report = import_document(&nodes, &text);
    check_row(&report, "tombstones", "3 2 1");
    check_row(&report, "members of shared groups", "4 3 1");
    check_row(&report, "room option muc#roomconfig_colour", "1 0 1");
    let mut ann = client(node, "ann");
    let roster = ask(&mut ann, "type='get'", "<query xmlns='jabber:iq:roster'/>");
    assert!(roster.contains("bob@") && !roster.contains("cy@"), "{roster}");
    for (room, expected) in [("gone", "flooded"), ("hall", "registration-required")] {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        ann.send(format!("<presence to='{room}@conference.{DOMAIN}/a'>{x}</presence>").as_bytes());
        let answer = ann.read_until("</presence>");
        assert!(answer.contains(expected), "{answer}");
    }
    let mut guest = Raw::direct(node);
    guest.send(crate::support::raw::HEADER.as_bytes());
    guest.read_until("</stream:features>");
    let answer = ask(
        &mut guest,
        "type='set'",
        &format!("<preauth xmlns='urn:xmpp:pars:0' token='{token}'/>"),
    );
    assert!(answer.contains("type='result'"), "{answer}");
    for (name, expected) in [("former", "type='error'"), ("ancient", "type='result'")] {
        let account = format!("<username>{name}</username><password>long enough</password>");
        let request = format!("<query xmlns='jabber:iq:register'>{account}</query>");
        let answer = ask(&mut guest, "type='set'", &request);
        assert!(answer.contains(expected), "{name}: {answer}");
    }
}

/// Older versions of ejabberd write the keys in place of the password, and another namespace.
#[test]
fn keys_in_place_of_a_password_are_no_password() {
    simulated!();
    let nodes = Nodes::start(1);
    let keys = "scram:dHhXRDNjTEpydVdmSWJsNHpsSi9OeW1TRW93PQ==,N2pVT3BxYXNmUEllblBGQjNieWFKZU0yRDE4PQ==,\
                bTRmVUFEOEpkelhDN2MyTGVrRVdjdz09,4096";
    let users =
        format!("<user name='romeo' password='{keys}'/><user name='same' password='same'/>");
    let old = "http://www.xmpp.org/extensions/xep-0227.html#ns";
    let report = import_document(&nodes, &document(&users).replace("urn:xmpp:pie:0", old));
    assert!(report.contains("warning: an account has its name as its password"), "{report}");
    let can_log_in = |password| Raw::direct(&nodes.list[0]).can_log_in("romeo", password);
    assert_eq!(["r0m30 ünd", keys].map(can_log_in), [true, false]);
}

/// The dump of a second domain may repeat rows of the first.
#[test]
fn data_of_an_account_that_is_here_does_not_fail_the_import() {
    simulated!();
    let nodes = Nodes::start(1);
    nodes.account("ann", "x");
    let folder = tempdir();
    write(&folder, "other%2elocalhost/accounts/bob.dat", "return { [\"password\"] = \"x\"; };");
    write(&folder, "localhost/roster/ann.dat", "return { [\"j@x\"] = {}; };");
    let (exit, report) = import(&nodes, &[&folder.path().display().to_string()]);
    assert!(exit == 0 && !report.contains("[[auth]]"), "{report}");
    check_row(&report, "contacts", "1 0 1");
}
