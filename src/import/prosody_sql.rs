//! Reads the tables of Prosody's SQL storage (`mod_storage_sql`).

use serde_json::Value;

use crate::lua::{self, LuaTable, LuaValue};
use crate::prosody::stanza::stanza_element;
use crate::prosody::{ListEntry, ProsodyConverter, StoreKey};
use crate::source::{ImportFileError, ImportSink};
use crate::spool::Spool;
use crate::sql::row::SqlRow;
use crate::sql::{PackedRow, SqlDump};
use crate::stored_xml::{parse_json, parse_xml, skipped};

/// Default file name of the SQLite database that Prosody creates in its data folder if it is
/// configured with `storage = "sql"`.
pub(super) const DATABASE_FILE: &str = "prosody.sqlite";

/// Name of the table with a row for each key of a Lua table, such as each contact of a roster.
const VALUES: &str = "prosody";

/// Name of the table in which Prosody stores lists: messages and published items.
const LISTS: &str = "prosodyarchive";

/// Collects the rows of a dump, and passes them on as records.
pub(super) struct ProsodyRows {
    rows: Spool<(StoreKey, PackedRow)>,
}

/// The rows of one owner in one store of [`VALUES`].
struct TableRows {
    key: StoreKey,
    first_line: u64,
    rows: Vec<SqlRow>,
    bytes: usize,
}

/// Whether Prosody has a table of this name.
pub(super) fn is_table(name: &str) -> bool {
    [VALUES, LISTS].contains(&name)
}

impl ProsodyRows {
    pub(super) fn new() -> Self {
        Self { rows: Spool::new() }
    }

    pub(super) fn add(&mut self, dump: &mut SqlDump, row: SqlRow) -> Result<(), ImportFileError> {
        let [host, user, store] = ["host", "user", "store"].map(|it| row.text(it).to_owned());
        let (key, origin) = (StoreKey { host, user, store }, dump.origin(row.line));
        let Some(position) = key.sort_key(row.table.name == LISTS, &origin, &mut dump.tally) else {
            return Ok(());
        };
        let number = row.text("sort_id").parse().unwrap_or_default();
        self.rows.add(position.number(number), &(key, dump.pack(row)))
    }

    /// Passes on the records of all rows that were added.
    pub(super) fn send(
        self,
        dump: &mut SqlDump,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        let (mut sorted, mut converter) = (self.rows.into_sorted()?, ProsodyConverter::default());
        let mut table: Option<TableRows> = None;
        while let Some((key, row)) = sorted.next_value()? {
            let row = dump.unpack(row);
            if let Some(finished) = table.take_if(|table| table.key != key) {
                finished.send(&mut converter, dump, sink)?;
            }
            if row.table.name == LISTS {
                converter.send_entry(&key, &dump.origin(row.line), list_entry(&row), sink)?;
                // `with` is the other party, which the message names as well
                dump.finish_row(&row, &["type", "with"], sink)?;
                continue;
            }
            let first = || TableRows { key, first_line: row.line, rows: Vec::new(), bytes: 0 };
            let table = table.get_or_insert_with(first);
            table.bytes += row.values.size_bytes();
            if table.bytes <= lua::TEXT_BYTES_MAX {
                table.rows.push(row);
            }
        }
        if let Some(last) = table {
            last.send(&mut converter, dump, sink)?;
        }
        converter.finish(sink)
    }
}

impl TableRows {
    fn send(
        self,
        converter: &mut ProsodyConverter,
        dump: &mut SqlDump,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        let (mut table, mut unreadable_lines) = (LuaTable::default(), Vec::new());
        for row in &self.rows {
            match (row.text("key"), decode_value(row.text("type"), row.text("value"))) {
                // all values whose keys are not strings share one row
                ("", Some(LuaValue::Table(others))) => table.extend(others),
                ("", _) | (_, None) => unreadable_lines.push(row.line),
                (key, Some(value)) => table.insert(LuaValue::Text(key.to_owned()), value),
            }
        }
        let is_damaged =
            !unreadable_lines.is_empty() || self.rows.iter().any(|it| it.damage().next().is_some());
        let table = match self.bytes > lua::TEXT_BYTES_MAX {
            true => Err("it has more than 16 MiB"),
            false if is_damaged && self.key.is_needed_whole() => Err("a value is not valid"),
            false => Ok(&table),
        };
        converter.send_table(&self.key, &dump.origin(self.first_line), table, sink)?;
        for line in unreadable_lines {
            let what = format!("a value of the store {}", self.key.store);
            sink(dump.origin(line), skipped(what, "it cannot be read"))?;
        }
        self.rows.iter().try_for_each(|row| dump.finish_row(row, &[], sink))
    }
}

fn list_entry(row: &SqlRow) -> ListEntry {
    let (key, when) = (row.text("key").to_owned(), row.text("when").parse().ok());
    // a module may store a stanza as a table
    let stanza = match decode_value(row.text("type"), row.text("value")) {
        Some(LuaValue::Table(table)) => stanza_element(&table),
        _ => parse_xml(row.text("value")),
    };
    let with = row.get("with").filter(|with| !with.is_empty()).map(str::to_owned);
    ListEntry { key, when, stanza, with }
}

/// Decodes a value of the table [`VALUES`] from the columns `type` and `value` of its row. Returns
/// `None` if the value is invalid.
fn decode_value(kind: &str, value: &str) -> Option<LuaValue> {
    match kind {
        "string" => Some(LuaValue::Text(value.to_owned())),
        "number" => value.parse().ok().map(LuaValue::Number),
        "boolean" => value.parse().ok().map(LuaValue::Boolean),
        "json" => parse_json(value).map(lua_value),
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
    use crate::format::read_source;
    use crate::source::ReadOptions;
    use crate::source::tests::describe_records;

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
INSERT INTO prosody VALUES('old.example','romeo','cloud_notify','push.example','json','{"jid":"push.example"}');
COMMIT;
"#;

    fn read_dump(text: &str) -> Vec<String> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("dump.sql");
        std::fs::write(&path, text).expect("writable");
        describe_records(|sink| read_source(&path, ReadOptions::default(), sink))
    }

    #[test]
    fn rows_of_an_account_are_gathered() {
        let parts = [
            "data of nurse@old.example",
            "<blocklist xmlns='urn:xmpp:blocking'><item jid='spam@x'/></blocklist>",
            "default='never'><always><jid>romeo@old.example</jid></always><never/></prefs>",
            "romeo@old.example \"r0m30\"",
            "<item jid='juliet@old.example' subscription='both'><group>Capulet</group></item>",
            "<presence xmlns='jabber:client' from='nurse@old.example' type='subscribe'/>",
            "<vCard xmlns='vcard-temp'><FN>Romeo</FN></vCard>",
            "line 10: a value of the store private: it cannot be read",
            "<enable xmlns='urn:xmpp:push:0' jid='push.example'",
            "from='nurse@old.example/pc' to='romeo@old.example'><body>hi</body>\
             <delay xmlns='urn:xmpp:delay' from='old.example' stamp='2026-12-18T18:13:22Z'/>",
            "<items node='urn:x:1'><item id='k'><a xmlns='urn:x:1'/></item></items>",
            "hall@rooms.old.example",
            "<item jid='romeo@old.example' affiliation='owner'/>",
            "archive of hall@rooms.old.example",
            "<result xmlns='urn:xmpp:mam:2' id='v'>",
        ];
        let found = read_dump(DUMP);
        assert_eq!(found.len(), parts.len(), "{found:?}");
        for (record, part) in found.iter().zip(parts) {
            assert!(record.contains(part), "{part} is not in {record}");
        }
    }

    #[test]
    fn account_with_a_value_that_cannot_be_read_is_left_out() {
        let row = "INSERT INTO prosody VALUES('old.example','romeo','accounts','disabled','x','');";
        let found = read_dump(&format!("{DUMP}{row}")).join("\n");
        assert!(
            found.contains("its password cannot be read") && !found.contains("r0m30"),
            "{found}"
        );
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
