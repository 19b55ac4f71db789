//! Tests of data folders of Prosody.

use super::*;
use crate::source::tests::describe_records;

/// A small data folder in the format of Prosody 0.12.
fn data_folder(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    for (name, text) in files {
        let path = folder.path().join("old%2eexample").join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
        std::fs::write(path, text).expect("writable");
    }
    folder
}

const ACCOUNT: &str = "return {\n\t[\"iteration_count\"] = 10000;\n\
    \t[\"server_key\"] = \"5ef8124cdc678c19d0e6aaaf7b2d82d6c5b088e2\";\n\
    \t[\"stored_key\"] = \"121a9ec6ab32de394ac7837fabf041e4c13ae937\";\n\
    \t[\"salt\"] = \"c0d2\";\n};\n";

#[test]
fn an_account_is_gathered_from_all_folders() {
    let folder = data_folder(&[
        ("accounts/romeo.dat", ACCOUNT),
        (
            "roster/romeo.dat",
            "return { [false] = { [\"pending\"] = { [\"nurse@old.example\"] = true; }; };\n\
             [\"juliet@old.example\"] = { [\"subscription\"] = \"both\"; [\"name\"] = \"J <3\";\n\
             [\"groups\"] = { [\"Capulet\"] = true; }; }; };",
        ),
        (
            "offline/romeo.list",
            "item({ { \"hi\"; [\"name\"] = \"body\"; [\"attr\"] = {}; }; [\"attr\"] = {\n\
             [\"stamp\"] = \"x\"; [\"from\"] = \"nurse@old.example/pc\"; }; [\"when\"] = 1797617602;\n\
             [\"name\"] = \"message\"; });\nitem({ broken",
        ),
        (
            "pep/romeo.dat",
            "return { [\"urn:x:1\"] = { [\"config\"] = { [\"access_model\"] = \"open\"; }; }; };",
        ),
        (
            "pep_urn%3ax%3a1/romeo.list",
            "item({ [\"name\"] = \"a\"; [\"attr\"] = { [\"xmlns\"] = \"urn:x:1\"; }; [\"key\"] = \"k\"; });",
        ),
    ]);
    assert!(is_data_folder(folder.path()) && is_data_folder(&folder.path().join("old%2eexample")));
    let found = describe_records(|sink| read(folder.path(), sink));
    assert_eq!(
        found,
        [
            "romeo@old.example",
            "<scram-credentials xmlns='urn:xmpp:pie:0#scram'>\
             <iter-count>10000</iter-count><salt>YzBkMg==</salt>\
             <server-key>XvgSTNxnjBnQ5qqvey2C1sWwiOI=</server-key>\
             <stored-key>Ehqexqsy3jlKx4N/q/BB5ME66Tc=</stored-key></scram-credentials>",
            "<query xmlns='jabber:iq:roster'><item jid='juliet@old.example' \
             subscription='both' name='J &lt;3'><group>Capulet</group></item></query>",
            "<presence xmlns='jabber:client' from='nurse@old.example' type='subscribe'/>",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub#owner'><configure node='urn:x:1'>\
             <x xmlns='jabber:x:data' type='submit'><field var='pubsub#access_model'>\
             <value>open</value></field></x></configure></pubsub>",
            "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client' \
             from='nurse@old.example/pc' to='romeo@old.example'><body>hi</body>\
             <delay xmlns='urn:xmpp:delay' from='old.example' stamp='2026-12-18T18:13:22Z'/>\
             </message></offline-messages>",
            "line 4: an entry of the store offline: expected a value",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:x:1'>\
             <item id='k'><a xmlns='urn:x:1'/></item></items></pubsub>",
        ]
    );
}

#[test]
fn messages_after_a_damaged_one_are_read() {
    let item = |text: &str| {
        format!(
            "item({{ [\"name\"] = \"message\"; [\"attr\"] = {{ [\"stamp\"] = \
             \"2014-12-18T18:13:22Z\"; }}; \"{text}\"; }});\n"
        )
    };
    let list = item("one") + "item({ [\"na\n" + &item("two");
    let folder = data_folder(&[("offline/romeo.list", list.as_str())]);
    let found = describe_records(|sink| read(folder.path(), sink));
    assert_eq!(found.len(), 4, "{found:?}");
    assert!(found[1].contains(">one<delay ") && found[1].contains("stamp='2014-12-18T18:13"));
    assert_eq!(found[2], "line 3: an entry of the store offline: a line ends within a text");
    assert!(found[3].contains(">two<delay "), "{}", found[3]);
}

#[test]
fn privacy_list_is_read_without_a_block_list() {
    let list = "return { [\"default\"] = \"daily\"; [\"lists\"] = { [\"daily\"] = { [\"items\"] = { {\n\
                [\"type\"] = \"jid\"; [\"value\"] = \"spam@x\"; [\"action\"] = \"deny\"; [\"order\"] = 1;\n\
                [\"message\"] = true; }; }; }; }; };";
    let files = [("accounts/romeo.dat", "return {};"), ("privacy/romeo.dat", list)];
    let folder = data_folder(&files);
    let expected = [
        "romeo@old.example",
        "<query xmlns='jabber:iq:privacy'><default name='daily'/><list name='daily'>\
         <item type='jid' value='spam@x' action='deny' order='1'><message/></item></list></query>",
    ];
    assert_eq!(describe_records(|sink| read(folder.path(), sink)), expected);
    let folder = data_folder(&[&files[..], &[("blocklist/romeo.dat", "return {};")]].concat());
    let found = describe_records(|sink| read(folder.path(), sink));
    let unused = "1 of privacy lists: the privacy list daily: it was not in force";
    assert_eq!(found, [expected[0], "<blocklist xmlns='urn:xmpp:blocking'/>", unused]);
}

#[test]
fn archive_preferences_are_read() {
    for (stored, expected) in [
        ("[false] = false; [\"a@b\"] = true;", ("never", "<jid>a@b</jid>", "")),
        ("[false] = \"roster\"; [\"a@b\"] = false;", ("roster", "", "<jid>a@b</jid>")),
        ("[false] = true;", ("always", "", "")),
    ] {
        let stored = format!("return {{ {stored} }};");
        let folder = data_folder(&[
            ("accounts/romeo.dat", "return {};"),
            ("archive_prefs/romeo.dat", &stored),
        ]);
        let found = describe_records(|sink| read(folder.path(), sink));
        let list = |name: &str, inside: &str| match inside {
            "" => format!("<{name}/>"),
            _ => format!("<{name}>{inside}</{name}>"),
        };
        let (default, always, never) = expected;
        let lists = list("always", always) + &list("never", never);
        let prefs = format!("<prefs xmlns='urn:xmpp:mam:2' default='{default}'>{lists}</prefs>");
        assert_eq!(found, ["romeo@old.example", &prefs]);
    }
}

#[test]
fn host_folder_is_read_from_within() {
    let folder = data_folder(&[("accounts/romeo.dat", "return {};")]);
    let accounts = folder.path().join("old%2eexample/accounts");
    // like `.`, this path does not end with the name of the host
    let found = describe_records(|sink| read(&accounts.join(".."), sink));
    assert_eq!(found, ["romeo@old.example"]);
}

#[test]
fn account_without_a_password_and_stores_that_are_left_out() {
    let folder = data_folder(&[
        ("roster/romeo.dat", "return { [\"j@x\"] = { [\"subscription\"] = \"to\"; }; };"),
        ("uploads/romeo.list", "item({ });"),
    ]);
    let expected = [
        "data of romeo@old.example",
        "<query xmlns='jabber:iq:roster'><item jid='j@x' subscription='to'/></query>",
        "1 of store uploads: `jabiru import-files` imports uploaded files",
    ];
    assert_eq!(describe_records(|sink| read(folder.path(), sink)), expected);
}

#[test]
fn account_with_a_damaged_file_is_reported() {
    let files = [("accounts/romeo.dat", "return { broken"), ("roster/romeo.dat", "return {};")];
    let found = describe_records(|sink| read(data_folder(&files).path(), sink));
    assert_eq!(found, ["line 1: romeo@old.example: its password cannot be read: expected a value"]);
}

#[test]
fn archive_of_a_room_has_its_messages() {
    let item = |name: &str| {
        format!(
            "item({{ [\"name\"] = \"{name}\"; [\"key\"] = \"k\"; [\"when\"] = 1797617602;\n\
             [\"attr\"] = {{ [\"from\"] = \"hall@old.example/R\"; }}; }});\n"
        )
    };
    let folder = data_folder(&[
        ("config/hall.dat", "return {};"),
        ("muc_log/hall.lidx", "an index"),
        ("muc_log/hall.list", &(item("presence") + &item("message"))),
    ]);
    let expected = [
        "1 of temporary rooms: hall@old.example is not persistent",
        "archive of hall@old.example",
        "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' id='k'>\
         <forwarded xmlns='urn:xmpp:forward:0'>\
         <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:13:22Z'/>\
         <message xmlns='jabber:client' from='hall@old.example/R'/></forwarded></result>\
         </archive>",
    ];
    assert_eq!(describe_records(|sink| read(folder.path(), sink)), expected);
}

#[test]
fn address_in_a_room_message_counts_only_if_the_room_shows_addresses() {
    let list = "item({ [\"name\"] = \"message\"; [\"when\"] = 1797617602;\n\
                [\"attr\"] = { [\"from\"] = \"hall@old.example/R\"; };\n\
                { [\"name\"] = \"body\"; \"hi\"; }; { [\"name\"] = \"x\";\n\
                [\"attr\"] = { [\"xmlns\"] = \"http://jabber.org/protocol/muc#user\"; }; }; });";
    for (data, is_kept) in
        [("[\"whois\"] = \"anyone\";", true), ("[\"whois\"] = \"moderators\";", false), ("", false)]
    {
        let room = format!("return {{ [\"_data\"] = {{ {data} }}; }};");
        let folder = data_folder(&[("config/hall.dat", &room), ("muc_log/hall.list", list)]);
        let found = describe_records(|sink| read(folder.path(), sink));
        assert!(found.len() == 3 && found[2].contains("<body>hi</body>"), "{found:?}");
        assert_eq!(found[2].contains("muc#user"), is_kept, "{data}: {}", found[2]);
    }
}

#[test]
fn persistent_rooms_are_read_with_their_affiliations() {
    let room = |persistent: bool| {
        format!(
            "return {{ [\"_data\"] = {{ [\"archiving\"] = false; [\"hidden\"] = true; [\"name\"] = \"The Hall\"; \
             [\"persistent\"] = {persistent}; }}; [\"romeo@old.example\"] = \"owner\"; \
             [\"_jid\"] = \"hall@old.example\"; }};"
        )
    };
    let (persistent, temporary) = (room(true), room(false));
    let destroyed = persistent.replace("[\"hidden\"]", "[\"destroyed\"]");
    let folder = data_folder(&[
        ("config/hall.dat", persistent.as_str()),
        ("config/x.dat", temporary.as_str()),
        ("config/y.dat", destroyed.as_str()),
    ]);
    let found = describe_records(|sink| read(folder.path(), sink));
    assert_eq!(found.len(), 4, "{found:?}");
    assert_eq!(found[2], "1 of temporary rooms: x@old.example is not persistent");
    assert!(found[3].contains("<tombstone ") && found[3].contains("name='y'"), "{found:?}");
    assert_eq!(found[0], "hall@old.example");
    for part in [
        "<field var='muc#roomconfig_roomname'><value>The Hall</value></field>",
        "<field var='muc#roomconfig_publicroom'><value>0</value></field>",
        "<field var='muc#roomconfig_enablearchiving'><value>0</value></field>",
        "<item jid='romeo@old.example' affiliation='owner'/>",
    ] {
        assert!(found[1].contains(part), "{part} is not in {}", found[1]);
    }
    let old = "return { [\"jid\"] = \"hall@old.example\"; [\"_data\"] = { [\"persistent\"] = true; };\n\
               [\"_affiliations\"] = { [\"romeo@old.example\"] = \"owner\"; }; };";
    let folder = data_folder(&[("config/hall.dat", old)]);
    let found = describe_records(|sink| read(folder.path(), sink));
    let owner = "muc#admin'><item jid='romeo@old.example' affiliation='owner'/></query>";
    assert!(found.len() == 2 && found[1].contains(owner), "{found:?}");
}

/// Checks that the records of a data folder have all `parts`, in this order.
#[track_caller]
fn check(files: &[(&str, &str)], parts: &[&str]) -> String {
    let found = describe_records(|sink| read(data_folder(files).path(), sink)).join("\n");
    let mut rest = found.as_str();
    for part in parts {
        (_, rest) = rest.split_once(part).unwrap_or_else(|| panic!("no {part} in order: {found}"));
    }
    found
}

#[test]
fn disabled_accounts_are_banned() {
    let files = [
        (
            "accounts/a.dat",
            "return { password = 'x'; disabled = true; disabled_meta = { comment = 'spam'; when = 5 } }",
        ),
        ("accounts/b.dat", "return { password = 'x'; suspended_until = 9; created = 1 }"),
        ("accounts/c.dat", "return { password = 'x'; disabled = false }"),
    ];
    let expected =
        ["since='5'>spam</ban>", "b@old.example", "<ban ", "account key suspended_until"];
    assert!(check(&files, &expected).ends_with("c@old.example \"x\""));
}

#[test]
fn data_of_the_host_follows_its_accounts() {
    let invitations = "return { t = { type = 'register'; jid = 'new@old.example'; expires = 9; \
                       allow_registration = true }; r = { additional_data = { allow_reset = 'z' } } }";
    let files = [
        ("tombstones.dat", "return { gone = 7 }"),
        ("invite_token.dat", invitations),
        ("invite_token/z.dat", "return { t = 9; u = 8 }"),
        ("accounts/z.dat", "return { password = 'x' }"),
        ("account_activity/z.dat", "return { timestamp = 6 }"),
        ("cloud_notify/z.dat", "return { k = { jid = 'push.x'; node = 'p'; timestamp = 4 } }"),
        ("smacks_h/z.dat", "return {}"),
        ("own_store/y.dat", "return {}"),
        ("own_store/z.dat", "return {}"),
    ];
    let expected = [
        "jid='push.x' node='p'",
        "at='6'",
        "name='gone' at='7'",
        "token='t' inviter='' registers='true' username='new'",
        "it resets a password",
        "token='u' inviter='z@old.example' registers='false'",
        "2 of store own_store",
    ];
    let found = check(&files, &expected);
    assert!(found.matches("token='t'").count() == 1 && !found.contains("smacks_h"), "{found}");
}

#[test]
fn room_keeps_its_picture_and_names_its_other_options() {
    let picture = "return { name = 'vCard'; attr = { xmlns = 'vcard-temp' }; { name = 'PHOTO' } }";
    let room = "return { _data = { persistent = true; allow_pm = 'moderator'; history_length = 5;
                language = 'de' } }";
    let expected = [
        "lang'><value>de<",
        "allowpm'><value>moderators<",
        "1 of room option history_length",
        "\n<vCard xmlns='vcard-temp'><PHOTO/></vCard>",
    ];
    check(&[("config/hall.dat", room), ("vcard_muc/hall.dat", picture)], &expected);
}

#[test]
fn vcard_is_derived_only_from_a_node_that_everyone_may_read() {
    let item = "item({ name = 'vcard'; attr = { xmlns = 'urn:ietf:params:xml:ns:vcard-4.0' };\
                { name = 'fn'; { name = 'text'; 'Ann' } }; { name = 'tel'; { name = 'uri'; 'tel:1' } } });";
    let derived = "<vCard xmlns='vcard-temp'><FN>Ann</FN><TEL><NUMBER>1</NUMBER></TEL></vCard>";
    for (node, expected) in [
        ("config = { access_model = 'open' }", derived),
        ("config = {}", "1 of vCards of XEP-0054"),
        ("config = { access_model = 'open' }; affiliations = { b = 'outcast' }", "1 of vCards"),
    ] {
        let nodes = format!("return {{ ['urn:xmpp:vcard4'] = {{ {node} }} }}");
        let files = [
            ("roster/a.dat", "return {}"),
            ("pep/a.dat", &nodes),
            ("pep_urn%3axmpp%3avcard4/a.list", item),
        ];
        check(&files, &[expected]);
    }
}

#[test]
fn old_requests_and_unusual_texts_are_read_or_named() {
    let roster = r"return { pending = { ['n@x'] = true }; ['j@x'] = { name = '\255' } }";
    let private = r"return { a = { name = 'a'; attr = { xmlns = 'x'; ['y\001b'] = 'c' } };
        b = { name = 'b'; attr = { xmlns = 'x' }; '\001' }; c = { name = 'c><d' } }";
    let expected = [
        "<item jid='j@x' subscription='none'/>",
        "from='n@x' type='subscribe'",
        "a text in the store roster: it is not UTF-8",
        "<a xmlns='x' xmlns:ns1='y' ns1:b='c'/>",
        "private XML: it is not well-formed XML",
        "private XML: it is not a valid stanza",
    ];
    check(&[("roster/a.dat", roster), ("private/a.dat", private)], &expected);
}
