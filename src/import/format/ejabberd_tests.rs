//! Tests of dumps of ejabberd and MongooseIM.

use std::path::Path;

use crate::format::read_source;
use crate::source::ReadOptions;
use crate::source::tests::describe_records;

/// A short dump in the format of `ejabberdctl export2sql` in ejabberd 23.01.
const DUMP: &str = "-- Mnesia table: passwd\n\
    INSERT INTO users(username, password, serverkey, salt, iterationcount) VALUES ('romeo', 'txWD', '7jUO', 'm4fU', 4096);\n\
    INSERT INTO users(username, password, serverkey, salt, iterationcount) VALUES ('nurse', 'plain', '', '', 0);\n\
    INSERT INTO archive(username, timestamp, peer, bare_peer, xml, txt, kind, nick) VALUES ('romeo', 1797617578706270, 'j@d', 'j@d', '<message to=''j@d'' xmlns=''jabber:client''><body>1</body></message>', '1', 'chat', '');\n\
    insert into pubsub_node(host,node,nodeid,parent,plugin) values ('romeo@d', 'urn:n', 1, '', 'pep');\n\
    insert into pubsub_node_option(nodeid,name,val) values (1, 'access_model', 'open');\n\
    insert into pubsub_item(itemid,nodeid,creation,modification,publisher,payload) values ('x', 1, '', '', '', '<a xmlns=''urn:n''/>');\n\
    INSERT INTO rosterusers(username, jid, nick, subscription, ask, askmessage, server, subscribe, type) VALUES ('romeo', 'j@d', 'J \\\"m\\\"', 'B', 'N', '', 'N', '', 'item');\n\
    INSERT INTO rostergroups(username, jid, grp) VALUES ('romeo', 'j@d', 'G');\n\
    INSERT INTO rosterusers(username, jid, nick, subscription, ask, askmessage, server, subscribe, type) VALUES ('nurse', 'romeo@d', '', 'N', 'I', 'hi', 'N', '', 'item');\n\
    INSERT INTO vcard(username, vcard) VALUES ('ghost', '<vCard xmlns=''vcard-temp''/>');\n";

fn read_dump(text: &str, domain: Option<&str>) -> Vec<String> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("dump.sql");
    std::fs::write(&path, text).expect("writable");
    let found =
        describe_records(|sink| read_source(&path, ReadOptions { domain, dialect: None }, sink));
    let folder_name = folder.path().display().to_string();
    found.into_iter().map(|line| line.replace(&folder_name, "")).collect()
}

#[test]
fn data_of_an_account_is_returned_together() {
    assert_eq!(
        read_dump(DUMP, Some("d")),
        [
            "data of ghost@d",
            "<vCard xmlns='vcard-temp'/>",
            "nurse@d \"plain\"",
            "<presence xmlns='jabber:client' from='romeo@d' type='subscribe'><status>hi</status></presence>",
            "romeo@d",
            "<scram-credentials xmlns='urn:xmpp:pie:0#scram'><iter-count>4096</iter-count>\
             <salt>m4fU</salt><server-key>7jUO</server-key><stored-key>txWD</stored-key>\
             </scram-credentials>",
            "<query xmlns='jabber:iq:roster'><item jid='j@d' subscription='both' \
             name='J &quot;m&quot;'><group>G</group></item></query>",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:n'>\
             <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
             <value>open</value></field></x></configure></pubsub>",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:n'>\
             <item id='x'><a xmlns='urn:n'/></item></items></pubsub>",
            "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' \
             id='1797617578706270'><forwarded xmlns='urn:xmpp:forward:0'>\
             <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:12:58.706Z'/>\
             <message xmlns='jabber:client' to='j@d'><body>1</body></message></forwarded>\
             </result></archive>",
        ]
    );
}

/// The same tables as each database writes them with its own tool. In the dump of PostgreSQL,
/// the tables are sorted by name.
#[test]
fn dumps_of_all_databases_give_the_same_records() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/operator/dumps");
    for name in ["mariadb-10.11", "postgresql-15", "sqlite-3.40", "sqlite-3.53"] {
        let path = folder.join(format!("{name}.sql"));
        let options = ReadOptions { domain: Some("old.example"), dialect: None };
        let found = describe_records(|sink| read_source(&path, options, sink));
        let (room, found) = found.split_at(2);
        assert!(room[1].contains("<value>The \"Hall\"</value>"), "{name}: {room:?}");
        let expected = [
            "archive of hall@rooms.old.example",
            "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' \
             id='1797617578706270'><forwarded xmlns='urn:xmpp:forward:0'>\
             <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:12:58.706Z'/>\
             <message xmlns='jabber:client' from='hall@rooms.old.example/r' type='groupchat'>\
             <body>said in the room</body><x xmlns='http://jabber.org/protocol/muc#user'>\
             <item jid='hall@rooms.old.example/r'/></x></message></forwarded></result></archive>",
            "juliet@old.example \"jul!et\"",
            "1 of privacy lists: the privacy list unused: it was not in force",
            "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client' \
             to='juliet@old.example' from='romeo@old.example/pc' type='chat'><body>line 1\n\
             line 2&#xD;\n\t\\n is no line; it's \"text\" é</body></message></offline-messages>",
            "romeo@old.example \"r0m30 \\\\ 'q'\"",
            "<query xmlns='jabber:iq:roster'><item jid='juliet@old.example' \
             subscription='both' name='J &quot;q&quot;'><group>Capulet</group>\
             <group>Friends &amp; Co</group></item></query>",
            "<query xmlns='jabber:iq:privacy'><default name='daily'/><list name='daily'>\
             <item action='deny' order='1' type='jid' value='spam@old.example'/></list></query>",
            "1 of privacy lists: the privacy list holiday: it was not in force",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:x:1'>\
             <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
             <value>open</value></field></x></configure></pubsub>",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:x:1'>\
             <item id='current'><a xmlns='urn:x:1'/></item></items></pubsub>",
            "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' \
             id='1797617578706270'><forwarded xmlns='urn:xmpp:forward:0'>\
             <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:12:58.706Z'/>\
             <message xmlns='jabber:client' to='juliet@old.example'><body>said</body>\
             </message></forwarded></result></archive>",
        ];
        assert_eq!(found, expected, "{name}");
    }
}

#[test]
fn messages_are_returned_in_the_order_in_which_they_were_sent() {
    let row = |table: &str, at: u32| match table {
        "spool" => format!(
            "INSERT INTO spool(username, xml, seq) VALUES ('a', '<message>{at}</message>', {at});\n"
        ),
        _ => format!(
            "INSERT INTO archive(username, xml, timestamp) VALUES ('a', '<message>{at}</message>', {at});\n"
        ),
    };
    let user = "INSERT INTO users(username, password) VALUES ('a', 'x');\n";
    let rows = ["spool", "archive"].map(|table| row(table, 10) + &row(table, 9)).concat();
    let found = read_dump(&format!("{rows}{user}"), Some("d"));
    let at = |text: &str| found.iter().filter(|record| record.contains(text)).count();
    assert_eq!((found.len(), at(">9</message>"), at(">10</message>")), (5, 2, 2), "{found:?}");
    for (first, second) in [(1, 2), (3, 4)] {
        assert!(found[first].contains(">9<") && found[second].contains(">10<"), "{found:?}");
    }
}

#[test]
fn a_dump_without_domains_needs_an_option() {
    let found = read_dump(DUMP, None);
    assert!(found.last().is_some_and(|last| last.contains("--domain names it")), "{found:?}");
}

/// Rows of the tables of MongooseIM 6, in the format of `pg_dump`.
#[test]
fn tables_of_mongooseim_are_read() {
    let row = |columns: &str, values: &[&str]| {
        format!("COPY public.{columns} FROM stdin;\n{}\n\\.\n", values.join("\t"))
    };
    let keys = "==SCRAM==,c3RvcmVk,c2VydmVy,c2FsdA==,4096";
    let rooms = "{\"title\":\"The \\\\\"Hall\\\\\"\",\"public\":true,\"anonymous\":false}";
    let message = "<message type='chat'><body>hi</body></message>";
    let options = "{\"access_model\":\"open\",\"max_items\":1,\"roster_groups_allowed\":[]}";
    let dump = [
        row("users (username, server, password, pass_details)", &["romeo", "im", "", keys]),
        row("users (username, server, password, pass_details)", &["nurse", "im", "x", "\\N"]),
        row(
            "rosterusers (server, username, jid, nick, subscription, ask, askmessage)",
            &["im", "romeo", "j@im", "", "B", "N", ""],
        ),
        row(
            "offline_message (id, \"timestamp\", expire, server, username, from_jid, packet)",
            &["1", "1797617602000000", "\\N", "im", "nurse", "romeo@im/pc", message],
        ),
        row(
            "muc_room_aff (room_id, luser, lserver, resource, aff)",
            &["7", "romeo", "im", "", "1"],
        ),
        row("muc_rooms (id, muc_host, room_name, options)", &["7", "r.im", "hall", rooms]),
        row("pubsub_nodes (nidx, p_key, name, options)", &["3", "nurse@im", "urn:n", options]),
        row(
            "pubsub_items (nidx, itemid, modified_at, payload)",
            &["3", "x", "1", "<item><a xmlns='urn:n'/></item>"],
        ),
        row("mam_message (id, user_id, message)", &["1", "99", "\\\\x83"]),
    ];
    let found = read_dump(&dump.concat(), None);
    let expected = [
        "nurse@im \"x\"",
        "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:n'>\
         <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
         <value>open</value></field><field var='pubsub#max_items'><value>1</value></field></x>\
         </configure></pubsub>",
        "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:n'>\
         <item id='x'><a xmlns='urn:n'/></item></items></pubsub>",
        "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client' type='chat' \
         from='romeo@im/pc' to='nurse@im'><body>hi</body>\
         <delay xmlns='urn:xmpp:delay' from='im' stamp='2026-12-18T18:13:22.000Z'/></message>\
         </offline-messages>",
        "romeo@im",
        "<scram-credentials xmlns='urn:xmpp:pie:0#scram'><iter-count>4096</iter-count>\
         <salt>c2FsdA==</salt><server-key>c2VydmVy</server-key><stored-key>c3RvcmVk</stored-key>\
         </scram-credentials>",
        "<query xmlns='jabber:iq:roster'><item jid='j@im' subscription='both'/></query>",
    ];
    assert_eq!(found[0], "hall@r.im", "{found:?}");
    for part in [
        "<field var='muc#roomconfig_roomname'><value>The \"Hall\"</value></field>",
        "<field var='muc#roomconfig_whois'><value>anyone</value></field>",
        "<item jid='romeo@im' affiliation='owner'/>",
    ] {
        assert!(found[1].contains(part), "{part} is not in {}", found[1]);
    }
    assert_eq!(found[2..9], expected);
    assert_eq!(found[9], "1 of table mam_message: the dump does not say whose it is");
    assert_eq!(found.len(), 10, "{found:?}");
}

/// Messages as MongooseIM stores them by default: as compressed Erlang terms. One is from
/// `pg_dump`, the other from `mysqldump --hex-blob`.
#[test]
fn archives_of_mongooseim_are_read() {
    const IN_ROOM: &str = "8350000001a6789c5550cb6ac4300cccab6ccbfe8461a1a7b2b99752f62b7a57622576\
        b0a3202b64f7ef1bc74bdaf8e291468c46632a9dbddcbd43e7b32c3b790c017a742b2e\
        4d115b953c268ce0ad679aa7d68024a2b03a7e393c4ba16dca807337be5a3f4491c21c\
        f4ab86f463237253eaec75255a0d0291fbe92c07515f0bb10edfea5d7962545ba5eca8\
        c4a08ada1f6a31b813f08746bdcf281b76acb313861626d4c3d14b7e4f3e36f7b13d86\
        882e4664faaceb019a06f94adcd71393504baef6737b9903f2f382e36956d0ffcbed0c\
        5d679d05b1346e1b68199113570e29bb339347ba595fafb9a6b4995c4adb934606211e\
        d6f70b38be7607";
    const TO_NURSE: &str = "836804640005786d6c656c6d000000076d65737361676574000000016d00000002746f\
        6d000000086e7572736540696d6c000000016804640005786d6c656c6d00000004626f\
        647974000000006c000000016802640008786d6c63646174616d0000000268696a6a";
    let postgresql = format!(
        "COPY public.mam_muc_message (id, room_id, sender_id, nick_name, message) FROM stdin;\n\
         460190100148805121\t2\t1\tRomeo\t\\\\x{IN_ROOM}\n\\.\n\
         COPY public.mam_server_user (id, server, user_name) FROM stdin;\n\
         1\tim\tromeo\n2\tr.im\thall\n\\.\n"
    );
    let found = read_dump(&postgresql, None);
    assert_eq!((found.len(), found[0].as_str()), (2, "archive of hall@r.im"), "{found:?}");
    for part in [
        "id='CONCEKS8ANG1'",
        "seed='1797617578706270'",
        "stamp='2026-12-18T18:12:58.706Z'",
        "<message xmlns='jabber:client' from='hall@r.im/Romeo' id='a' type='groupchat'>",
        "<body>first &lt;words&gt; &amp; more words",
        "jid='romeo@im/pc'",
    ] {
        assert!(found[1].contains(part), "{part} is not in {}", found[1]);
    }
    let mysql = format!(
        "-- MySQL dump 10.13\n\
         INSERT INTO `mam_message` (`id`, `user_id`, `remote_bare_jid`, `remote_resource`, \
         `direction`, `message`) VALUES (460190100148805121,1,'nurse','','O',0x{TO_NURSE});\n\
         INSERT INTO `mam_server_user` (`id`, `server`, `user_name`) VALUES (1,'im','romeo');\n\
         -- Dump completed\n"
    );
    let found = read_dump(&mysql, None);
    assert_eq!((found.len(), found[0].as_str()), (2, "data of romeo@im"), "{found:?}");
    let message = "from='romeo@im' to='nurse@im'><body>hi</body></message>";
    assert!(found[1].contains(message), "{}", found[1]);
}

#[test]
fn archive_preferences_are_read() {
    let ejabberd = "INSERT INTO archive_prefs(username, def, always, never) VALUES \
        ('a', 'never', '[{<<\"b\">>,<<\"d\">>,<<>>},{<<>>,<<\"x\">>,<<>>}]', '[]'), ('b', 'no', '', '');\n";
    let mongooseim = "COPY public.mam_config (user_id, remote_jid, behaviour) FROM stdin;\n\
        1\tb@d\tN\n1\t\tR\n1\tx\tA\n2\t\tN\n\\.\n\
        COPY public.mam_server_user (id, server, user_name) FROM stdin;\n1\td\ta\n\\.\n";
    let found = read_dump(ejabberd, Some("d"));
    let expected = [
        "data of a@d",
        "<prefs xmlns='urn:xmpp:mam:2' default='never'><always><jid>b@d</jid><jid>x</jid>\
         </always><never/></prefs>",
        "data of b@d",
        "line 1: archive preferences: they cannot be read",
    ];
    assert_eq!(found, expected);
    let expected = "<prefs xmlns='urn:xmpp:mam:2' default='roster'><always><jid>x</jid></always>\
                    <never><jid>b@d</jid></never></prefs>";
    let orphan = "1 of table mam_config: the dump does not say whose it is";
    assert_eq!(read_dump(mongooseim, None), ["data of a@d", expected, orphan]);
}

/// A message that ejabberd 23.01 has stored with `compress_xml: true`, in the format of
/// `pg_dump`.
#[test]
fn compressed_messages_are_read() {
    let found = read_dump(
        "COPY public.archive (username, \"timestamp\", peer, xml, kind, nick) FROM stdin;\n\
         hall@r.d\t1797617578706270\tjuliet@d/pc\t\x01\x06\x07\x03\\f\x02\\b\x02\x01\x05hello\x04\x04\
         \tgroupchat\tJuliet\n\\.\n",
        None,
    );
    assert_eq!((found.len(), found[0].as_str()), (2, "archive of hall@r.d"), "{found:?}");
    let message = "<message xmlns='jabber:client' from='hall@r.d/Juliet' type='groupchat'>\
                   <body>hello</body>";
    assert!(found[1].contains(message), "{}", found[1]);
}

/// `ejabberdctl export2sql` writes the archives of chat rooms twice, which must not duplicate
/// the messages.
#[test]
fn archive_of_a_room_has_each_message_once() {
    let row = |micros: u32, text: &str| {
        format!(
            "INSERT INTO archive(username, timestamp, peer, xml, kind, nick) VALUES ('hall@r.d', \
             {micros}, 'a@d/pc', '<message type=''groupchat'' from=''a@d/pc'' to=''hall@r.d''>\
             <body>{text}</body></message>', 'groupchat', 'Ann');\n"
        )
    };
    let rows = row(2_000, "two") + &row(1_000, "one");
    let found = read_dump(&format!("{rows}{rows}"), Some("d"));
    assert_eq!((found.len(), found[0].as_str()), (3, "archive of hall@r.d"), "{found:?}");
    for (element, text) in found[1..].iter().zip(["one", "two"]) {
        let message = format!(
            "<message xmlns='jabber:client' from='hall@r.d/Ann' type='groupchat'>\
             <body>{text}</body><x xmlns='http://jabber.org/protocol/muc#user'>\
             <item jid='a@d/pc'/></x></message>"
        );
        assert!(element.contains(&message), "{element}");
    }
}

#[test]
fn rooms_are_read_with_their_affiliations() {
    let dump = "INSERT INTO muc_room(name, host, opts) VALUES ('hall', 'r.d', \
        '[{title,<<\"The Hall\">>},{public,true},{anonymous,false},{members_by_default,true},\
        {affiliations,[{{<<\"a\">>,<<\"d\">>,<<>>},{owner,<<>>}},{{<<>>,<<\"x\">>,<<>>},outcast}]},\
        {vcard,<<\"<vCard xmlns=''vcard-temp''/>\">>},{subject,[{text,<<\"en\">>,<<\"Tea\">>}]},\
        {subject_author,{<<\"Ann\">>,{jid,<<\"a\">>,<<\"d\">>,<<>>}}}]');";
    let found = read_dump(dump, None);
    assert_eq!((found.len(), found[0].as_str()), (3, "hall@r.d"), "{found:?}");
    assert_eq!(found[2], "<vCard xmlns='vcard-temp'/>");
    for part in [
        "<field var='muc#roomconfig_roomname'><value>The Hall</value></field>",
        "<field var='muc#roomconfig_whois'><value>anyone</value></field>",
        "<field var='muc#roomconfig_moderatedroom'><value>0</value></field>",
        "<item jid='a@d' affiliation='owner'/><item jid='x' affiliation='outcast'/>",
        "type='groupchat' from='hall@r.d/Ann'><subject>Tea</subject></message>",
    ] {
        assert!(found[1].contains(part), "{part} is not in {}", found[1]);
    }
}

/// The statement that inserts one row. Each value is a text without quotes or escapes.
fn row(table: &str, values: &[(&str, &str)]) -> String {
    let columns: Vec<&str> = values.iter().map(|(column, _)| *column).collect();
    let quoted = |(_, value): &(&str, &str)| format!("'{}'", value.replace('\'', "''"));
    let values: Vec<String> = values.iter().map(quoted).collect();
    format!("INSERT INTO public.{table} ({}) VALUES ({});\n", columns.join(", "), values.join(", "))
}

/// Checks that the records of a dump of the domain `d` have all `parts`, in this order.
#[track_caller]
fn check(rows: &[String], parts: &[&str]) -> String {
    let found = read_dump(&rows.concat(), Some("d")).join("\n");
    let mut rest = found.as_str();
    for part in parts {
        (_, rest) = rest.split_once(part).unwrap_or_else(|| panic!("no {part} in order: {found}"));
    }
    found
}

#[test]
fn bans_of_all_versions_are_read() {
    let user = |name, password| row("users", &[("username", name), ("password", password)]);
    let private = |name, data| {
        let namespace = ("namespace", "jabber:ejabberd:banned");
        row("private_storage", &[("username", name), namespace, ("data", data)])
    };
    let rows = [
        row("blocklist", &[("luser", "a"), ("lserver", "d"), ("reason", "spam")]),
        user("a", "x"),
        user("b", "BANNED_ACCOUNT--20080425T21:45:07--2176635--too--loud"),
        private("c", "<banned xmlns='jabber:ejabberd:banned'/>"),
        private("e", "<banned"),
        row("users", &[("username", "f"), ("password", "x"), ("is_disabled", "t")]),
    ];
    let expected = [
        "a@d \"x\"\n<ban ",
        ">spam</ban>\nb@d\n<ban ",
        ">too--loud</ban>",
        "<query xmlns='jabber:iq:private'><banned ",
        "data of e@d\n<ban ",
        "f@d \"x\"\n<ban ",
        "1 of column users.is_disabled",
    ];
    check(&rows, &expected);
}

#[test]
fn keys_of_all_hash_functions_are_read() {
    let user = |name, kind, key, salt| {
        let values = [("type", kind), ("password", key), ("salt", salt), ("iterationcount", "1")];
        row("users", &[&[("username", name)][..], &values].concat())
    };
    let rows = [
        user("a", "0", "sha256:AAAA", "s"),
        user("b", "2", "BBBB", "s"),
        user("b", "3", "CCCC", "s"),
        user("c", "1", "plain", ""),
        user("c", "4", "DDDD", "s"),
    ];
    let found = check(&rows, &["a@d\n", ">AAAA<", "b@d\n", ">BBBB<", ">CCCC<", "c@d \"plain\""]);
    assert!(!found.contains("DDDD") && !found.contains("column"), "{found}");
}

#[test]
fn what_is_not_imported_is_counted() {
    let rows = [
        row("vcard", &[("username", "a"), ("vcard", "<vCard>\u{1}</vCard>"), ("colour", "red")]),
        row("caps_features", &[("node", "x")]),
        row("mix_channel", &[("channel", "x")]).repeat(3),
        row("own_table", &[("a", "x")]).repeat(2),
        row("pubsub_item", &[("nodeid", "9")]),
        "UPDATE users SET password = 'x';".into(),
    ];
    let expected = [
        "a vCard: it is not well-formed XML",
        "1 of SQL statement",
        "1 of column vcard.colour",
        "3 of table mix_channel",
        "2 of table own_table",
        "1 of table pubsub_item: the dump does not say whose",
    ];
    assert!(!check(&rows, &expected).contains("caps_features"));
}

#[test]
fn options_of_rooms_are_taken_over_or_named() {
    let room = |options: &str| {
        [row("muc_room", &[("name", "hall"), ("host", "r.d"), ("opts", &format!("[{options}]"))])]
    };
    let options = "{mam,false},{max_users,30},{allow_private_messages,false},{logging,true},\
                   {allow_query_users,true},{colour,red},{hats_users,[]},{salt,<<1>>}";
    let expected = [
        "enablearchiving'><value>0<",
        "maxusers'><value>30<",
        "allowpm'><value>none<",
        "</room>\n1 of room option colour: it is not supported\n1 of room option logging",
    ];
    let found = check(&room(options), &expected);
    assert!(found.lines().count() == 4 && !found.contains("<restricted"), "{found}");
    for (options, closed) in [
        ("{access_list,[a]}", "<restricted"),
        ("{affiliations,[broken]}", "<restricted"),
        ("{password_protected,true}", "<restricted"),
        ("{members_only,maybe}", "membersonly'><value>1<"),
        ("{affiliations,[{{<<\"a\">>,<<\"d\">>,<<>>},new}]}", "affiliation='outcast'"),
        ("{", "hall@r.d: its options cannot be read"),
    ] {
        check(&room(options), &[closed]);
    }
}

#[test]
fn pep_nodes_keep_who_may_read_them() {
    let option =
        |name, value| row("pubsub_node_option", &[("nodeid", "1"), ("name", name), ("val", value)]);
    let state = |jid, affiliation, subscriptions| {
        let values = [("affiliation", affiliation), ("subscriptions", subscriptions)];
        row("pubsub_state", &[&[("nodeid", "1"), ("jid", jid)][..], &values].concat())
    };
    let rows = [
        option("access_model", "roster"),
        option("max_items", "infinity"),
        option("roster_groups_allowed", "[<<\"Family\">>,<<\"Work\">>]"),
        state("a@d", "o", ""),
        state("b@d", "c", ""),
        state("c@d", "n", "s:1"),
        row("pubsub_node", &[("host", "a@d"), ("node", "n"), ("nodeid", "1")]),
    ];
    let expected = [
        "<value>roster</value>",
        "<value>max</value>",
        "<value>Family</value><value>Work</value>",
        "<affiliations node='n'><affiliation jid='b@d' affiliation='outcast'/></affiliations>",
        "<subscription jid='c@d' subscription='subscribed'/>",
    ];
    check(&rows, &expected);
}

#[test]
fn pep_of_mongooseim_6_8_is_read() {
    let node = [("service_domain", "d"), ("service_user", "a"), ("node_id", "n")];
    let item = |id, at| {
        let values = [("item_id", id), ("published_at", at), ("payload", "<p xmlns='n'/>")];
        row("pubsub_item", &[&node[..], &values].concat())
    };
    let subscriber = [("subscriber_domain", "d"), ("subscriber_user", "b")];
    let rows = [
        item("new", "10"),
        item("old", "9"),
        row("pubsub_node", &[&node[..], &[("access_model", "open")]].concat()),
        row("pubsub_subscription", &[&node[..], &subscriber].concat()),
    ];
    let expected =
        ["data of a@d", ">open<", ">max<", "jid='b@d'", "id='old'><p xmlns='n'/>", "id='new'"];
    assert!(!check(&rows, &expected).contains(" of column "));
}

#[test]
fn export_of_a_second_domain_leaves_out_the_nodes_of_the_first() {
    let node = |host, id| row("pubsub_node", &[("host", host), ("node", "n"), ("nodeid", id)]);
    let item = |id| row("pubsub_item", &[("nodeid", id), ("itemid", "i")]);
    let header = "-- \n-- Mnesia table: pubsub_node\n--\n".into();
    let rows = [header, node("a@first", "1"), item("1"), node("a@d", "2"), item("2")];
    let found = check(&rows, &["data of a@d", "id='i'", "pubsub_item: it belongs to another"]);
    assert!(!found.contains("a@first"), "{found}");
}

#[test]
fn activity_push_groups_and_invitations_are_read() {
    let options = "[{label,<<\"Staff\">>},{displayed_groups,[<<\"g\">>]},{all_users,true}]";
    let service = [("service", "push.x"), ("node", "p"), ("timestamp", "7000000"), ("xml", "")];
    let form = [("pubsub_jid", "push.y"), ("node", "q"), ("form", "{\"secret\":\"s\"}")];
    let invitation = [("username", "z"), ("type", "S"), ("expires", "1970-01-01 00:01:00")];
    let rows = [
        row("sr_user", &[("jid", "z@d"), ("grp", "g")]),
        row("sr_group", &[("name", "g"), ("opts", options)]),
        row("invite_token", &[&[("token", "t")][..], &invitation].concat()),
        row("last", &[("username", "z"), ("seconds", "5"), ("state", "bye")]),
        row("push_session", &[&[("username", "z")][..], &service].concat()),
        row("event_pusher_push_subscription", &[&[("owner_jid", "z@d")][..], &form].concat()),
    ];
    let expected = [
        "jid='push.y' node='q'",
        "<field var='secret'><value>s</value>",
        "at='5'>bye<",
        "at='7'><enable xmlns='urn:xmpp:push:0' jid='push.x' node='p'/>",
        "name='g' label='Staff'><sees><group name='g'/></sees><member jid='z@d'/><member jid='d'/>",
        "token='t' inviter='z@d' registers='true'",
        "expires='60'",
    ];
    check(&rows, &expected);
}
