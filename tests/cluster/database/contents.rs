//! All data is in the database, and the nodes need none of their own.

use super::*;
use crate::copies::{expect_files, upload};
use crate::support::s3::S3Server;
use crate::support::wait_for;

const PUBSUB: &str = "<pubsub xmlns='http://jabber.org/protocol/pubsub'>";

/// Too large to be loaded with its account.
fn large_text() -> String {
    "large ".repeat(2_000)
}

/// Two addresses whose rows have keys that differ only behind the part that an index takes.
fn long_addresses() -> [String; 2] {
    ["a", "b"].map(|end| format!("{0}@localhost/{0}{end}", "x".repeat(1_020)))
}

/// Needs the accounts `romeo`, `juliet` and `nurse`. The last has a message waiting afterwards.
pub(super) fn fill(nodes: &Nodes) {
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    let mut juliet = Person::online(nodes.list.last().expect("a node"), "juliet");
    romeo.add_contact("juliet");
    romeo.block("tybalt");
    let item = format!("<item id='i'><text xmlns='urn:notes'>{}</text></item>", large_text());
    romeo.set(&format!("{PUBSUB}<publish node='urn:notes'>{item}</publish></pubsub>"));
    for address in long_addresses() {
        romeo.set(&format!("<block xmlns='urn:xmpp:blocking'><item jid='{address}'/></block>"));
    }
    romeo.create_room();
    romeo.say_in_room("in the hall");
    romeo.hear("in the hall");
    romeo.say("juliet", "hello");
    juliet.hear("<body>hello");
    romeo.say("nurse", "later");
    wait_for("the message waits", || {
        nodes.list[0].jabiru(&["offline", "nurse@localhost", "list"], "").contains("romeo")
    });
    wait_for("the archive has both", || romeo.archive("") == ["hello", "later"]);
    assert_eq!(juliet.archive(""), ["hello"]);
    assert_eq!(romeo.archive(&format!("to='{ROOM}'")), ["in the hall"]);
}

/// Checks that all of [`fill`] is there.
pub(super) fn verify(node: &Node) {
    let mut romeo = Person::online(node, "romeo");
    assert!(romeo.roster().contains("<group>Verona</group>"));
    let blocked = romeo.ask("type='get'", "<blocklist xmlns='urn:xmpp:blocking'/>");
    assert!(blocked.contains("tybalt") && long_addresses().iter().all(|one| blocked.contains(one)));
    let items = romeo.ask("type='get'", &format!("{PUBSUB}<items node='urn:notes'/></pubsub>"));
    assert!(items.contains(&large_text()), "{items}");
    assert_eq!(romeo.archive(""), ["hello", "later"]);
    let disco = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    assert!(romeo.ask(&format!("type='get' to='{ROOM}'"), disco).contains("The hall"));
    assert_eq!(romeo.archive(&format!("to='{ROOM}'")), ["in the hall"]);
    Person::online(node, "nurse").hear("<body>later");
}

#[test]
fn empty_nodes_have_everything_and_a_backup_leads_back() {
    let schema = Schema::anywhere();
    // all three create the schema at the same time
    let mut nodes = start(3, &schema.sections, &["romeo", "juliet", "nurse"]);
    fill(&nodes);
    let backup = nodes.folder.path().join("backup").display().to_string();
    nodes.list[1].jabiru(&["backup", &backup], "");
    kill_and_empty(&mut nodes);
    // and all three upgrade it from its first version
    schema.sql("ALTER TABLE S.owners DROP earlier; DELETE FROM S.migrations WHERE version > 1");
    start_all(&mut nodes);
    assert_eq!(
        nodes.list[2].accounts(),
        ["juliet@localhost", "nurse@localhost", "romeo@localhost"]
    );
    verify(&nodes.list[1]);

    nodes.list[0].jabiru(&["ban", "nurse@localhost", "--reason", "gossip"], "");
    let accounts = schema.sql("SELECT username, is_banned, ban_reason FROM S.accounts ORDER BY 1");
    assert_eq!(accounts, "juliet|f|\nnurse|t|gossip\nromeo|f|");
    let contacts = schema.sql("SELECT * FROM S.contacts");
    assert_eq!(contacts, "romeo@localhost|juliet@localhost|juliet|[\"Verona\"]|none");
    assert_eq!(schema.sql("SELECT jid, name FROM S.rooms"), format!("{ROOM}|The hall"));
    let messages = "SELECT peer, body, stanza LIKE '<message%</message>' FROM S.messages \
                    WHERE archive = 'juliet@localhost'";
    assert_eq!(schema.sql(messages), "romeo@localhost/r|hello|t");
    // only a text that differs from what the stanza has is stored a second time
    Person::online(&nodes.list[0], "juliet").say("juliet", "1 &lt; 2");
    let texts = "SELECT DISTINCT body FROM S.records WHERE body <> chr(1)";
    wait_for("the text is stored", || schema.sql(texts) == "1 < 2");
    assert_eq!(schema.sql("SELECT DISTINCT body FROM S.messages WHERE body LIKE '1%'"), "1 < 2");

    drop(nodes.list.drain(..));
    let embedded = start(1, "[archive]\n[database]\n", &[]);
    embedded.list[0].jabiru(&["restore", &backup, "--all"], "");
    verify(&embedded.list[0]);

    let other = Schema::at(&schema.url);
    let restored = start(1, &other.sections, &[]);
    restored.list[0].jabiru(&["restore", &backup, "--all"], "");
    verify(&restored.list[0]);
}

#[test]
fn chat_reads_nothing_and_a_start_reads_no_account() {
    let schema = Schema::anywhere();
    let mut nodes = start(3, &schema.sections, &["romeo", "juliet"]);
    let mut romeo = Person::online(&nodes.list[0], "romeo");
    let mut juliet = Person::online(&nodes.list[1], "juliet");
    wait_for("the ends of both archives are read", || statements(&nodes, &["archive-read"]) >= 2.0);
    let reads = |nodes: &Nodes| statements(nodes, &["load", "archive-read", "change"]);
    // the last read of a login may fall into the first round
    let is_without_reads = (1..=3).any(|round| {
        let before = (reads(&nodes), statements(&nodes, &["archive-write"]));
        numbered(&format!("m{round}"), 100).iter().for_each(|text| romeo.say("juliet", text));
        juliet.hear(&format!("<body>m{round}-099"));
        juliet.say("romeo", &format!("answer{round}"));
        romeo.hear(&format!("<body>answer{round}"));
        wait_for("both archives have all", || {
            schema.sql("SELECT count(*) FROM S.messages") == (202 * round).to_string()
        });
        let writes = statements(&nodes, &["archive-write"]) - before.1;
        assert!(writes < 150.0, "messages share statements");
        reads(&nodes) == before.0
    });
    assert!(is_without_reads);

    // copies of one account's rows under other names: a node must not care
    schema.sql(
        "INSERT INTO S.items SELECT sha256(n::text::bytea), '\\x01'::bytea || (n || '@localhost')::bytea, \
         tail_hash, tail, value, is_small FROM S.items, generate_series(1, 5000) n \
         WHERE name = 'romeo@localhost' AND tbl = 1",
    );
    kill_and_empty(&mut nodes);
    start_all(&mut nodes);
    let status = nodes.list[0].jabiru(&["store", "status", "--json"], "");
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    for node in status["nodes"].as_array().expect("nodes") {
        assert!(node["database"]["cache_bytes"].as_u64() < Some(32 << 10), "{status}");
    }
}

#[test]
fn both_sides_of_a_split_change_one_account() {
    let schema = Schema::anywhere();
    let mut nodes = start(2, &schema.sections, &["romeo", "tybalt"]);
    split_off(&mut nodes, 1);
    let [mut here, mut there] = [0, 1].map(|at| Person::online(&nodes.list[at], "romeo"));
    for number in 0..5 {
        here.add_contact(&format!("here{number}"));
        there.add_contact(&format!("there{number}"));
    }
    assert_eq!(schema.sql("SELECT count(*) FROM S.contacts"), "10");
    // unlike a change of the roster, these do not read the account again before they write
    let private = |xml: &str| format!("<query xmlns='jabber:iq:private'>{xml}</query>");
    for number in 0..5 {
        here.set(&private(&format!("<note xmlns='urn:here'>note {number}</note>")));
        there.set(&private(&format!("<note xmlns='urn:there'>note {number}</note>")));
    }
    assert!(there.ask("type='get'", &private("<note xmlns='urn:here'/>")).contains("note 4"));
    assert!(nodes.list[1].metric("jabiru_database_conflicts_total") > 0.0);
    here.block("tybalt");
    let blocklist = "<blocklist xmlns='urn:xmpp:blocking'/>";
    wait_for("the block crosses the split", || {
        there.ask("type='get'", blocklist).contains("tybalt")
    });
    assert_eq!(there.roster().matches("<group>").count(), 10);
}

#[test]
fn removed_account_loses_what_others_have_granted_it() {
    let schema = Schema::anywhere();
    let nodes = start(1, &schema.sections, &["romeo", "juliet"]);
    let node = &nodes.list[0];
    // Juliet's roster does not lead to an approval in advance, so only the index does
    let mut romeo = Person::online(node, "romeo");
    romeo.send("<presence type='subscribed' to='juliet@localhost'/>");
    let grants = "SELECT count(*) FROM S.items WHERE tbl = 3";
    wait_for("the approval is stored", || schema.sql(grants) == "1");
    node.jabiru(&["user", "remove", "juliet@localhost"], "");
    wait_for("the approval ends", || schema.sql(grants) == "0");
    assert_eq!(schema.sql("SELECT count(*) FROM S.items WHERE name = 'juliet@localhost'"), "0");
}

#[test]
fn files_keep_their_addresses_when_all_disks_are_lost() {
    let Some(s3) = S3Server::start() else { return };
    let schema = Schema::anywhere();
    let mut nodes = start(3, &format!("{}{}", schema.sections, s3.section()), &["romeo"]);
    let uploads = upload(&nodes.list[0], "romeo", &[1, 100_000]);
    kill_and_empty(&mut nodes);
    start_all(&mut nodes);
    nodes.list.iter().for_each(|node| expect_files(node, &uploads));
    nodes.list[1].jabiru(&["user", "remove", "romeo@localhost"], "");
    wait_for("the account's files are erased", || s3.objects().is_empty());
}

#[test]
fn former_account_leaves_the_database_although_its_name_is_used_again() {
    let schema = Schema::anywhere();
    let mut nodes = start(1, &schema.sections, &["romeo"]);
    let texts = || schema.sql("SELECT DISTINCT body FROM S.messages ORDER BY 1");
    Person::online(&nodes.list[0], "romeo").say("romeo", "former");
    wait_for("the message is archived", || texts() == "former");
    nodes.list[0].jabiru(&["user", "remove", "romeo@localhost"], "");
    nodes.account("romeo", "secret");
    Person::online(&nodes.list[0], "romeo").say("romeo", "present");
    wait_for("the message is archived", || texts().contains("present"));
    nodes.list[0].stop();
    nodes.list[0].placement.set("JABIRU_FAULT", "erase:soon:9");
    nodes.list[0].start();
    wait_for("the former message is erased", || texts() == "present");
}
