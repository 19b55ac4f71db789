//! Reads the tables of Prosody's SQL storage (`mod_storage_sql`). Prosody calls each kind of data,
//! such as rosters or archives, a store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

use crate::cli::import::archived_message::DataOwner;
use crate::cli::import::archives::AccountDataBlock;
use crate::cli::import::ejabberd::TABLES_BYTES_MAX;
use crate::cli::import::lua::{LuaTable, LuaValue};
use crate::cli::import::prosody::{
    ACCOUNT_VALUES, LEFT_STORES, ProsodyListEntry, ROOM_ARCHIVES, account_records, send_room,
    shows_addresses, storage_time, store_elements,
};
use crate::cli::import::source::{ImportFileError, ImportOrigin, ImportRecord, ImportSink};
use crate::cli::import::sql::{SqlRow, read_rows};
use crate::xml::element::Element;
use crate::xmpp::namespaces::CLIENT;

/// Default file name of the SQLite database that Prosody creates in its data folder if it is
/// configured with `storage = "sql"`.
pub(super) const DATABASE_FILE: &str = "prosody.sqlite";

/// Name of the table in which Prosody stores key-value data, such as the contacts of a roster.
/// Messages and published items are in another table, `LISTS`.
const VALUES: &str = "prosody";

/// Name of the table in which Prosody stores lists: messages and published items.
const LISTS: &str = "prosodyarchive";

/// Name of the store (Prosody's word for a kind of data) with the configurations of chat rooms.
const ROOMS: &str = "config";

/// The stores (kinds of data) of one account or chat room, by name.
type ProsodyStores = BTreeMap<String, (ImportOrigin, LuaTable)>;

/// The contents of Prosody's table [`VALUES`]. They are kept in memory, because the rows of an
/// account may be anywhere in the table.
#[derive(Default)]
struct ProsodyValues {
    by_jid: BTreeMap<String, ProsodyStores>,
    bytes: usize,
}

/// Whether Prosody has a table of this name.
pub(super) fn is_table(name: &str) -> bool {
    [VALUES, LISTS].contains(&name)
}

/// Reads a dump, or an SQLite database.
pub(super) fn read(path: &Path, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
    let mut values = ProsodyValues::default();
    let wants = |table: &str| table == VALUES;
    read_rows(path, wants, &mut |origin, _, row| values.add_row(origin, row, sink))?;
    let rooms_with_addresses = values.rooms_with_addresses();
    values.send_records(sink)?;
    read_lists(path, &rooms_with_addresses, sink)
}

impl ProsodyValues {
    fn add_row(
        &mut self,
        origin: ImportOrigin,
        row: &SqlRow<'_>,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        let (user, store) = (row.text("user"), row.text("store"));
        // data without a user belongs to the whole host
        let is_read = store == ROOMS || ACCOUNT_VALUES.contains(&store);
        if user.is_empty() || !is_read {
            return Ok(());
        }
        row.report_damage(&origin, VALUES, sink)?;
        self.bytes += row.size_bytes();
        if self.bytes > TABLES_BYTES_MAX {
            let why = "more than fits in memory: `prosody-migrator` writes files instead".into();
            return Err(ImportFileError::Content { origin, why });
        }
        let jid = format!("{user}@{}", row.text("host"));
        let Some(value) = decode_value(row.text("type"), row.text("value")) else {
            let what = format!("{jid}: a value of the store {store}");
            return sink(origin, ImportRecord::Skipped { what, why: "it cannot be read".into() });
        };
        let stores = self.by_jid.entry(jid).or_default();
        let first = || (origin, LuaTable::default());
        let (_, table) = stores.entry(store.to_owned()).or_insert_with(first);
        match (row.text("key"), value) {
            // all values whose keys are not strings share one row
            ("", LuaValue::Table(others)) => table.extend(others),
            ("", _) => {}
            (key, value) => table.insert(LuaValue::Text(key.to_owned()), value),
        }
        Ok(())
    }

    /// The addresses of the chat rooms whose occupants see each other's real addresses.
    fn rooms_with_addresses(&self) -> BTreeSet<String> {
        let rooms = self
            .by_jid
            .iter()
            .filter(|(_, stores)| stores.get(ROOMS).is_some_and(|(_, room)| shows_addresses(room)));
        rooms.map(|(jid, _)| jid.clone()).collect()
    }

    fn send_records(self, sink: &mut ImportSink<'_>) -> Result<(), ImportFileError> {
        for (jid, mut stores) in self.by_jid {
            if let Some((origin, room)) = stores.remove(ROOMS) {
                send_room(&origin, &jid, &room, sink)?;
                continue;
            }
            let Some((first, _)) = stores.values().next() else { continue };
            let first = first.clone();
            match stores.remove("accounts") {
                Some((origin, account)) => account_records(jid, &account)
                    .into_iter()
                    .try_for_each(|record| sink(origin.clone(), record))?,
                None => sink(first.clone(), ImportRecord::AccountData { jid })?,
            }
            // older versions store blocked addresses as privacy lists
            if stores.contains_key("blocklist") {
                stores.remove("privacy");
            }
            for (store, (origin, table)) in &stores {
                let mut elements = store_elements(store, table).into_iter();
                elements
                    .try_for_each(|element| sink(origin.clone(), ImportRecord::Data(element)))?;
            }
            sink(first, ImportRecord::AccountEnd)?;
        }
        Ok(())
    }
}

/// Reads the messages and published items in the dump or database at `path`, and passes them to
/// `sink`. Each unsupported store is reported once per host.
///
/// A room message keeps its sender's real address only if the room is in `rooms_with_addresses`
/// (the non-anonymous rooms).
fn read_lists(
    path: &Path,
    rooms_with_addresses: &BTreeSet<String>,
    sink: &mut ImportSink<'_>,
) -> Result<(), ImportFileError> {
    let mut block = AccountDataBlock::default();
    let mut skipped: BTreeMap<String, (ImportOrigin, &str)> = BTreeMap::new();
    // some of the stores that are not supported are in `VALUES`
    read_rows(path, is_table, &mut |origin, table, row| {
        let store = row.text("store");
        if let Some(&(_, why)) = LEFT_STORES.iter().find(|(name, _)| *name == store) {
            let what = format!("the store {store} of {}", row.text("host"));
            skipped.entry(what).or_insert((origin, why));
            return Ok(());
        }
        if table != LISTS || !ProsodyListEntry::is_supported(store) {
            return Ok(());
        }
        row.report_damage(&origin, table, sink)?;
        let jid = format!("{}@{}", row.text("user"), row.text("host"));
        let stanza = Element::parse(row.text("value").as_bytes(), CLIENT).ok();
        let is_in_room = store == ROOM_ARCHIVES;
        // Prosody can also log who enters a chat room, but does not return that to clients
        if is_in_room && stanza.as_ref().is_some_and(|stanza| stanza.name == "presence") {
            return Ok(());
        }
        let entry = stanza.map(|stanza| ProsodyListEntry {
            key: row.get("key").map(ToOwned::to_owned),
            stamp: row.text("when").parse().ok().and_then(storage_time),
            stanza,
        });
        let shows_addresses = rooms_with_addresses.contains(&jid);
        let element = entry.and_then(|entry| entry.into_element(store, &jid, shows_addresses));
        let (what, why) =
            (format!("an entry of the store {store}"), "it is not a valid stanza".into());
        let record = element.map_or(ImportRecord::Skipped { what, why }, ImportRecord::Data);
        let number = row.text("sort_id").parse().unwrap_or_default();
        let owner = if is_in_room { DataOwner::Room(jid) } else { DataOwner::Account(jid) };
        block.add(owner, number, origin, record, row.size_bytes(), sink)
    })?;
    block.flush(sink)?;
    skipped.into_iter().try_for_each(|(what, (origin, why))| {
        sink(origin, ImportRecord::Skipped { what, why: why.into() })
    })
}

/// Decodes a value of the table [`VALUES`] from the columns `type` and `value` of its row. Returns
/// `None` if the value is invalid.
fn decode_value(kind: &str, value: &str) -> Option<LuaValue> {
    match kind {
        "string" => Some(LuaValue::Text(value.to_owned())),
        "number" => value.parse().ok().map(LuaValue::Number),
        "boolean" => value.parse().ok().map(LuaValue::Boolean),
        "json" => serde_json::from_str(value).ok().map(lua_value),
        _ => None,
    }
}

/// Converts a value that Prosody has stored as JSON back to a Lua value.
///
/// A Lua table that is a plain list is stored as a JSON array. Any other table is stored as a JSON
/// object, which can have two special members:
///
/// - `__array` lists the values that have no key.
/// - `__hash` lists the entries whose keys are not strings, as alternating keys and values.
fn lua_value(json: Value) -> LuaValue {
    match json {
        Value::Null => LuaValue::Nil,
        Value::Bool(truth) => LuaValue::Boolean(truth),
        Value::Number(number) => number.as_f64().map_or(LuaValue::Nil, LuaValue::Number),
        Value::String(text) => LuaValue::Text(text),
        Value::Array(list) => {
            let mut table = LuaTable::default();
            table.list.extend(list.into_iter().map(lua_value));
            LuaValue::Table(table)
        }
        Value::Object(entries) => {
            let mut table = LuaTable::default();
            for (name, value) in entries {
                match (name.as_str(), value) {
                    ("__array", Value::Array(list)) => {
                        table.list.extend(list.into_iter().map(lua_value));
                    }
                    ("__hash", Value::Array(list)) => {
                        let mut values = list.into_iter().map(lua_value);
                        while let (Some(key), Some(value)) = (values.next(), values.next()) {
                            table.insert(key, value);
                        }
                    }
                    (_, value) => table.insert(LuaValue::Text(name), lua_value(value)),
                }
            }
            LuaValue::Table(table)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::import::source::tests::describe_records;

    /// Rows as Prosody 0.12 writes them, dumped by `sqlite3`.
    const DUMP: &str = r#"PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE "prosody" ("host" TEXT NOT NULL, "user" TEXT NOT NULL, "store" TEXT NOT NULL, "key" TEXT NOT NULL, "type" TEXT NOT NULL, "value" MEDIUMTEXT NOT NULL);
INSERT INTO prosody VALUES('old.example','romeo','roster','juliet@old.example','json','{"groups":{"Capulet":true},"subscription":"both"}');
INSERT INTO prosody VALUES('old.example','romeo','roster','','json','{"__hash":[false,{"version":2,"pending":{"nurse@old.example":true}}]}');
INSERT INTO prosody VALUES('old.example','romeo','accounts','password','string','r0m30');
INSERT INTO prosody VALUES('old.example','romeo','vcard','name','string','vCard');
INSERT INTO prosody VALUES('old.example','romeo','vcard','attr','json','{"xmlns":"vcard-temp"}');
INSERT INTO prosody VALUES('old.example','romeo','vcard','','json','[{"name":"FN","attr":{"xmlns":"vcard-temp"},"__array":["Romeo"]}]');
INSERT INTO prosody VALUES('old.example','romeo','private','x','what','');
INSERT INTO prosody VALUES('old.example','nurse','blocklist','spam@x','boolean','true');
INSERT INTO prosody VALUES('old.example','nurse','archive_prefs','romeo@old.example','boolean','true');
INSERT INTO prosody VALUES('old.example','nurse','archive_prefs','','json','{"__hash":[false,false]}');
INSERT INTO prosody VALUES('old.example','','cron','x','number','1');
INSERT INTO prosody VALUES('rooms.old.example','hall','config','_data','json','{"persistent":true,"name":"The Hall"}');
INSERT INTO prosody VALUES('rooms.old.example','hall','config','romeo@old.example','string','owner');
CREATE TABLE "prosodyarchive" ("sort_id" INTEGER PRIMARY KEY AUTOINCREMENT, "host" TEXT NOT NULL, "user" TEXT NOT NULL, "store" TEXT NOT NULL, "key" TEXT NOT NULL, "when" INTEGER NOT NULL, "with" TEXT NOT NULL, "type" TEXT NOT NULL, "value" MEDIUMTEXT NOT NULL);
INSERT INTO prosodyarchive VALUES(2,'old.example','romeo','pep_urn:x:1','k',1797617602,'','xml','<a xmlns=''urn:x:1''/>');
INSERT INTO prosodyarchive VALUES(1,'old.example','romeo','offline','u',1797617602,'','xml','<message from=''nurse@old.example/pc''><body>hi</body></message>');
INSERT INTO prosodyarchive VALUES(3,'rooms.old.example','hall','muc_log','v',1797617602,'message<groupchat','xml','<message from=''hall@rooms.old.example/R''/>');
INSERT INTO prosodyarchive VALUES(4,'rooms.old.example','hall','muc_log','w',1797617602,'presence','xml','<presence from=''hall@rooms.old.example/R''/>');
INSERT INTO prosody VALUES('old.example','romeo','cloud_notify','push.example','json','{}');
COMMIT;
"#;

    fn read_dump(text: &str) -> Vec<String> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("dump.sql");
        std::fs::write(&path, text).expect("writable");
        describe_records(|sink| read(&path, sink))
    }

    #[test]
    fn rows_of_an_account_are_gathered() {
        let expected = [
            "data of nurse@old.example",
            "<prefs xmlns='urn:xmpp:mam:2' default='never'><always><jid>romeo@old.example</jid>\
             </always><never/></prefs>",
            "<blocklist xmlns='urn:xmpp:blocking'><item jid='spam@x'/></blocklist>",
            "romeo@old.example \"r0m30\"",
            "<query xmlns='jabber:iq:roster'><item jid='juliet@old.example' subscription='both'>\
             <group>Capulet</group></item></query>",
            "<presence xmlns='jabber:client' from='nurse@old.example' type='subscribe'/>",
            "<vCard xmlns='vcard-temp'><FN>Romeo</FN></vCard>",
        ];
        let found = read_dump(DUMP);
        let unreadable = "romeo@old.example: a value of the store private: it cannot be read";
        assert_eq!(found[..2], [&format!("line 10: {unreadable}"), "hall@rooms.old.example"]);
        assert!(found[2].contains("<value>The Hall</value>"), "{}", found[2]);
        assert!(found[2].contains("<item jid='romeo@old.example' affiliation='owner'/>"));
        assert_eq!(found[3..10], expected);
        let expected = [
            "data of romeo@old.example",
            "<offline-messages xmlns='urn:xmpp:pie:0'><message xmlns='jabber:client' \
             from='nurse@old.example/pc' to='romeo@old.example'><body>hi</body>\
             <delay xmlns='urn:xmpp:delay' from='old.example' stamp='2026-12-18T18:13:22Z'/>\
             </message></offline-messages>",
            "<pubsub xmlns='http://jabber.org/protocol/pubsub'><items node='urn:x:1'>\
             <item id='k'><a xmlns='urn:x:1'/></item></items></pubsub>",
            "archive of hall@rooms.old.example",
            "<archive xmlns='urn:xmpp:pie:0#mam'><result xmlns='urn:xmpp:mam:2' id='v'>\
             <forwarded xmlns='urn:xmpp:forward:0'>\
             <delay xmlns='urn:xmpp:delay' stamp='2026-12-18T18:13:22Z'/>\
             <message xmlns='jabber:client' from='hall@rooms.old.example/R'/></forwarded></result>\
             </archive>",
            "line 22: the store cloud_notify of old.example: clients register again for push \
             notifications",
        ];
        assert_eq!(found[10..], expected);
    }

    #[test]
    fn address_in_a_room_message_counts_only_if_the_room_shows_addresses() {
        let message = "<message from=''hall@rooms.old.example/R''>\
                       <x xmlns=''http://jabber.org/protocol/muc#user''/></message>";
        let dump = DUMP.replace("<message from=''hall@rooms.old.example/R''/>", message);
        let open = dump.replace("\"persistent\":true", "\"persistent\":true,\"whois\":\"anyone\"");
        for (dump, is_kept) in [(open, true), (dump, false)] {
            let found = read_dump(&dump);
            let archived = found.iter().find(|record| record.starts_with("<archive "));
            let archived = archived.expect("an archived message");
            assert_eq!(archived.contains("muc#user"), is_kept, "{archived}");
        }
    }

    /// `pg_dump --inserts` names the columns only in `CREATE TABLE`. There, the column `key` must
    /// not be taken for the definition of an index.
    #[test]
    fn column_called_key_is_no_index() {
        let found = read_dump(
            "CREATE TABLE public.prosody (\n    host text NOT NULL,\n    \"user\" text NOT NULL,\n    \
             store text NOT NULL,\n    key text NOT NULL,\n    type text NOT NULL,\n    value text \
             NOT NULL\n);\nINSERT INTO public.prosody VALUES ('d', 'a', 'accounts', 'password', \
             'string', 'x');\n",
        );
        assert_eq!(found, ["a@d \"x\""]);
    }
}
