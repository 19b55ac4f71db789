//! Clients and commands fill a cluster with one of everything. Its export must give the same to
//! them in a new cluster, and in Debian's Prosody and ejabberd as far as these import it.

use std::process::Command;

use jabiru::sasl::hash::HashFunction;
use jabiru::xml::element::Element;
use jabiru_host::fs;
use jabiru_simulator::simulated;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::import::import;
use crate::import_whole::ask;
use crate::old_servers::OldServer;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Node, Nodes, wait_for};

const WITH_ARCHIVES: &str = "[archive]\nenabled = true";
const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
const MUC: &str = "http://jabber.org/protocol/muc";
const USERS: [&str; 3] = ["ann", "bob", "cy"];
const NODES: [&str; 4] = ["open", "presence", "roster", "whitelist"];
const ROSTER: &str = "<query xmlns='jabber:iq:roster'/>";
const VCARD: &str = "<vCard xmlns='vcard-temp'/>";
const PRIVATE: &str = "<query xmlns='jabber:iq:private'><notes xmlns='urn:x'/></query>";
const BOOKMARKS: &str =
    "<query xmlns='jabber:iq:private'><storage xmlns='storage:bookmarks'/></query>";
const BLOCKLIST: &str = "<blocklist xmlns='urn:xmpp:blocking'/>";
const ARCHIVE: &str = "<query xmlns='urn:xmpp:mam:2'/>";

fn jid(user: &str) -> String {
    format!("{user}@{DOMAIN}")
}

fn room() -> String {
    format!("hall@conference.{DOMAIN}")
}

fn log_in(node: &Node, user: &str) -> Raw {
    let mut client = Raw::direct(node);
    client.scram(user, "x", "test");
    client
}

#[track_caller]
fn set(client: &mut Raw, to: &str, payload: &str) {
    let answer = ask(client, &format!("type='set' to='{to}'"), payload);
    assert!(!answer.contains("type='error'"), "{payload}: {answer}");
}

fn form(form_type: &str, fields: &[(&str, &str)]) -> String {
    let field = |(name, value): &(&str, &str)| {
        format!("<field var='{name}'><value>{value}</value></field>")
    };
    let fields: String = [("FORM_TYPE", form_type)].iter().chain(fields).map(field).collect();
    format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>")
}

fn items(node: &str) -> String {
    format!("<pubsub xmlns='{PUBSUB}'><items node='{node}'/></pubsub>")
}

/// A text for XML, with characters that need care.
fn text(random: &mut StdRng) -> String {
    let pieces =
        ["a", "Z", " b", "é", "🦩", "&amp;", "&lt;", "&apos;", "&quot;", "\\n", "]]&gt;", "%41"];
    let count = random.random_range(1..8);
    (0..count).map(|_| *pieces.choose(random).expect("a piece")).collect()
}

fn fill(nodes: &Nodes, random: &mut StdRng) {
    let node = &nodes.list[0];
    ["ann", "bob", "cy", "banned"].iter().for_each(|user| nodes.account(user, "x"));
    let [mut ann, mut bob, mut cy] = USERS.map(|user| log_in(node, user));
    let own = jid("ann");
    for (from, to) in [("ann", "bob"), ("bob", "ann")] {
        let item = [from, DOMAIN, to, DOMAIN, "Nick", "Friends", "both"];
        node.jabiru(&[&["ctl", "add_rosteritem"][..], &item].concat(), "");
    }
    let item = format!(
        "<item jid='far@elsewhere.example' name='{}'><group>{}</group></item>",
        text(random),
        text(random)
    );
    for payload in [
        format!("<query xmlns='jabber:iq:roster'>{item}</query>"),
        format!("<vCard xmlns='vcard-temp'><FN>Ann {}</FN><PHOTO><TYPE>image/png</TYPE><BINVAL>YWJj</BINVAL></PHOTO></vCard>", text(random)),
        format!("<query xmlns='jabber:iq:private'><notes xmlns='urn:x'>noted {}</notes></query>", text(random)),
        format!(
            "<pubsub xmlns='{PUBSUB}'><publish node='urn:xmpp:bookmarks:1'><item id='{}'>\
             <conference xmlns='urn:xmpp:bookmarks:1' name='{}'><extensions><e xmlns='urn:x'/></extensions>\
             </conference></item></publish></pubsub>",
            room(),
            text(random)
        ),
        "<block xmlns='urn:xmpp:blocking'><item jid='spam@elsewhere.example'/></block>".into(),
        "<prefs xmlns='urn:xmpp:mam:2' default='always'><always/><never><jid>x@elsewhere.example</jid></never></prefs>".into(),
    ] {
        set(&mut ann, &own, &payload);
    }
    for name in NODES {
        let title = text(random);
        let options = [
            ("pubsub#access_model", name),
            ("pubsub#max_items", "5"),
            ("pubsub#title", title.as_str()),
            ("pubsub#roster_groups_allowed", "Friends"),
        ];
        let options =
            form(&format!("{PUBSUB}#node_config"), &options[..3 + usize::from(name == "roster")]);
        set(
            &mut ann,
            &own,
            &format!(
                "<pubsub xmlns='{PUBSUB}'><create node='{name}'/><configure>{options}</configure></pubsub>"
            ),
        );
        for id in ["c", "a", "b"] {
            let item =
                format!("<item id='{id}'><p xmlns='urn:x'>published {}</p></item>", text(random));
            set(
                &mut ann,
                &own,
                &format!(
                    "<pubsub xmlns='{PUBSUB}'><publish node='{name}'>{item}</publish></pubsub>"
                ),
            );
        }
    }
    set(
        &mut cy,
        &own,
        &format!("<pubsub xmlns='{PUBSUB}'><subscribe node='open' jid='{}'/></pubsub>", jid("cy")),
    );
    cy.send(format!("<presence type='subscribe' to='{own}'/>").as_bytes());
    for number in 0..5 {
        let body = format!("<body>words {number} {}</body>", text(random));
        bob.send(
            format!("<message type='chat' id='m{number}' to='{own}'>{body}</message>").as_bytes(),
        );
    }
    let options = form(&format!("{PUBSUB}#publish-options"), &[("secret", &text(random))]);
    set(
        &mut cy,
        &jid("cy"),
        &format!("<enable xmlns='urn:xmpp:push:0' jid='push.example' node='n'>{options}</enable>"),
    );
    fill_room(&mut bob, random);
    bob.send(b"<presence/><presence type='unavailable'><status>gone home</status></presence></stream:stream>");
    bob.read_until_closed();
    node.jabiru(&["ban", &jid("banned"), "--reason", &text(random)], "");
    node.jabiru(
        &[
            "group",
            "add",
            "staff",
            &format!("Cy <{}>", jid("cy")),
            &jid("bob"),
            "--label",
            "Our staff",
        ],
        "",
    );
    node.jabiru(&["group", "add", "others", "other.localhost", "--sees", "staff"], "");
    wait_for("all is stored", || {
        let export = node.jabiru(&["export"], "");
        export.matches("words 4").count() == 3
            && ["gone home", "type='subscribe'", "in the hall"]
                .iter()
                .all(|part| export.contains(part))
    });
}

fn fill_room(owner: &mut Raw, random: &mut StdRng) {
    let room = room();
    owner.send(format!("<presence to='{room}/Bob'><x xmlns='{MUC}'/></presence>").as_bytes());
    owner.read_until("<subject");
    let name = text(random);
    let mut bit = || if random.random() { "1" } else { "0" };
    let options = [
        ("muc#roomconfig_persistentroom", "1"),
        ("muc#roomconfig_roomname", name.as_str()),
        ("muc#roomconfig_publicroom", bit()),
        ("muc#roomconfig_membersonly", bit()),
        ("muc#roomconfig_moderatedroom", bit()),
        ("muc#roomconfig_changesubject", bit()),
    ];
    let options = form(&format!("{MUC}#roomconfig"), &options);
    set(owner, &room, &format!("<query xmlns='{MUC}#owner'>{options}</query>"));
    for (user, word) in [("ann", "member"), ("cy", "outcast")] {
        let item = format!(
            "<item jid='{}' affiliation='{word}'><reason>{}</reason></item>",
            jid(user),
            text(random)
        );
        set(owner, &room, &format!("<query xmlns='{MUC}#admin'>{item}</query>"));
    }
    set(owner, &room, "<vCard xmlns='vcard-temp'><PHOTO><BINVAL>ZGVm</BINVAL></PHOTO></vCard>");
    for content in
        [format!("<subject>{}</subject>", text(random)), "<body>in the hall</body>".into()]
    {
        owner.send(
            format!("<message type='groupchat' id='g' to='{room}'>{content}</message>").as_bytes(),
        );
    }
    owner.read_until("in the hall");
}

/// All that commands and clients see, each with the question that led to it.
fn observe(node: &Node) -> Vec<String> {
    let mut seen = Vec::new();
    let (ann, bob) = (jid("ann"), jid("bob"));
    let commands: [&[&str]; 8] = [
        &["user", "list"],
        &["ban", "--json"],
        &["group", "list"],
        &["group", "list", "staff"],
        &["offline", &ann, "count"],
        &["roster", &ann],
        &["ctl", "get_last", "bob", DOMAIN],
        &["export", &bob],
    ];
    seen.extend(commands.map(|command| format!("{command:?}: {}", node.jabiru(command, ""))));
    seen.extend(node.jabiru(&["export"], "").lines().map(str::to_owned));
    let configure =
        |node| format!("<pubsub xmlns='{PUBSUB}#owner'><configure node='{node}'/></pubsub>");
    let list = |word| format!("<query xmlns='{MUC}#admin'><item affiliation='{word}'/></query>");
    let own = [ROSTER, PRIVATE, BOOKMARKS, BLOCKLIST, "<prefs xmlns='urn:xmpp:mam:2'/>", ARCHIVE]
        .map(str::to_owned);
    let mut of_ann =
        vec![VCARD.to_owned(), format!("<pubsub xmlns='{PUBSUB}'><subscriptions/></pubsub>")];
    of_ann.extend(
        NODES.into_iter().chain(["urn:xmpp:bookmarks:1", "urn:xmpp:avatar:metadata"]).map(items),
    );
    of_ann.extend(NODES.map(configure));
    let mut of_room =
        vec![VCARD.to_owned(), ARCHIVE.to_owned(), format!("<query xmlns='{MUC}#owner'/>")];
    of_room.extend(["owner", "member", "outcast"].map(list));
    for user in USERS {
        let mut client = log_in(node, user);
        for (to, payloads) in
            [(jid(user), &own[..]), (jid("ann"), &of_ann[..]), (room(), &of_room[..])]
        {
            for payload in payloads {
                let kind = if payload == ARCHIVE { "set" } else { "get" };
                let answer = ask(&mut client, &format!("type='{kind}' to='{to}'"), payload);
                // the same text may be escaped in other ways
                let stanzas = Element::parse_all(answer.as_bytes(), "").expect("stanzas");
                let answer: Vec<u8> =
                    stanzas.iter().flat_map(|stanza| stanza.to_bytes("")).collect();
                let answer = String::from_utf8_lossy(&answer);
                seen.push(format!("{user} asks {to} {payload}: {answer}"));
            }
        }
    }
    assert!(!Raw::direct(node).can_log_in("banned", "x"));
    // the feature finds the registration under its key
    let registrations = || node.jabiru(&["export", &jid("cy")], "").matches("push.example").count();
    assert_eq!(registrations(), 1);
    set(
        &mut log_in(node, "cy"),
        &jid("cy"),
        "<disable xmlns='urn:xmpp:push:0' jid='push.example' node='n'/>",
    );
    wait_for("the registration is removed", || registrations() == 0);
    seen
}

/// `JABIRU_SEED` chooses other texts and options.
#[test]
fn export_and_import_change_nothing_that_can_be_seen() {
    simulated!();
    let seed = std::env::var("JABIRU_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let (old, new) = (Nodes::start_with(1, WITH_ARCHIVES), Nodes::start_with(2, WITH_ARCHIVES));
    fill(&old, &mut StdRng::seed_from_u64(seed));
    let file = old.list[0].folder.join("export.xml").display().to_string();
    old.list[0].jabiru(&["export", "--output", &file], "");
    let (exit, report) = import(&new, &[&file]);
    let is_whole = report.lines().skip(3).all(|row| row.ends_with(" 0"));
    assert!(exit == 0 && is_whole, "seed {seed}: {report}");
    assert!(report.contains("4 accounts taken over\n1 chat room taken over\n"), "{report}");
    new.wait_until_all_agree();
    let (before, after) = (observe(&old.list[0]), observe(&new.list[1]));
    for (before, after) in before.iter().zip(&after) {
        assert_eq!(before, after, "seed {seed}");
    }
    assert_eq!(before.len(), after.len());
}

#[test]
fn prosody_and_ejabberd_read_the_export() {
    let nodes = Nodes::start_with(1, WITH_ARCHIVES);
    let node = &nodes.list[0];
    fill(&nodes, &mut StdRng::seed_from_u64(2));
    let path = |name: &str| node.folder.join(name).display().to_string();
    node.jabiru(&["export", "--output", &path("all.xml")], "");
    node.jabiru(&["export", "--folder", &path("accounts")], "");
    let check = |server: &OldServer, questions: &[(&str, &str, &str, usize)]| {
        let mut ann = server.connect();
        ann.scram_by((HashFunction::Sha1, "SCRAM-SHA-1"), DOMAIN, ("ann", "x"), "test");
        let common = [
            ("get", ROSTER, "far@elsewhere.example", 1),
            ("get", ROSTER, "subscription='both'", 1),
            ("get", VCARD, "<FN>Ann ", 1),
            ("get", PRIVATE, "noted ", 1),
        ];
        for (kind, payload, part, count) in common.iter().chain(questions) {
            let answer = ask(&mut ann, &format!("type='{kind}'"), payload);
            assert_eq!(answer.matches(part).count(), *count, "{part}: {answer}");
        }
        ann
    };

    let ejabberd = OldServer::ejabberd_importing(&path("all.xml"));
    let mut ann =
        check(&ejabberd, &[("get", BLOCKLIST, "spam@", 1), ("get", BOOKMARKS, "hall@", 1)]);
    ann.send(b"<presence/>");
    let received = ann.read_until("words 4");
    assert_eq!(received.matches("<body>words ").count(), 5, "{received}");

    let prosody = OldServer::prosody_with("\"internal\"", "\"pep\"; \"private\"", |data| {
        // the program has the folder of its files built in
        let program =
            fs::read_to_string("/usr/bin/prosody-migrator").expect("Prosody is installed");
        let program = program.replace("/var/lib/prosody", &path("accounts"));
        fs::write(path("migrator"), program.replace("startup.switch_user();", ""))
            .expect("writable");
        let stores =
            "\"accounts\", \"roster\", \"vcard\", \"private\", \"pep-pubsub\", \"archive-archive\"";
        let config = format!(
            "input {{ type = \"xep0227\"; hosts = {{ [\"{DOMAIN}\"] = {{ {stores} }} }} }}\n\
             output {{ type = \"internal\"; path = \"{}\" }}\n",
            data.display()
        );
        fs::write(path("migrator.cfg.lua"), config).expect("writable");
        let mut command = Command::new("lua5.4");
        command.args([
            path("migrator"),
            "--keep-going".into(),
            "--config".into(),
            path("migrator.cfg.lua"),
        ]);
        let output = crate::support::deadline::output(&mut command, "");
        assert!(output.status.success(), "{output:?}");
    });
    check(
        &prosody,
        &[("set", ARCHIVE, "<body>words ", 5), ("get", &items("whitelist"), "published ", 3)],
    );
}
