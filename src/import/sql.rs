//! Reads the rows of a SQL dump, as written by `mysqldump`, `pg_dump`, `sqlite3 .dump`,
//! `ejabberdctl export2sql` and similar tools. Nothing is executed. An SQLite database file can be
//! read too: this module runs `sqlite3` to dump it.

mod dialect;
mod lexer;
pub(super) mod parser;
pub(super) mod row;

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::Arc;

use jabiru_util::child_process::bare_command;
use serde::{Deserialize, Serialize};

use crate::input::is_plain_file;
use crate::source::{
    ImportFileError, ImportOrigin, ImportRecord, ImportSink, SqlDialect, open_text,
};
use crate::sql::dialect::Backslashes;
use crate::sql::parser::{SqlError, SqlItem, SqlParser};
use crate::sql::row::{SqlRow, SqlTable, SqlValues};
use crate::tally::Tally;

/// Tables in which a database or a tool for schemas keeps its own state.
const DATABASE_TABLES: [&str; 5] =
    ["sqlite_sequence", "sqlite_stat1", "sqlite_stat4", "schema_version", "flyway_schema_history"];

/// A dump whose rows are being converted.
pub(super) struct SqlDump {
    file: Arc<Path>,
    /// Whether `ejabberdctl export2sql` has written it.
    pub(super) is_export: bool,
    /// What is left out.
    pub(super) tally: Tally,
    /// The tables of the rows that were packed, by their numbers.
    tables: BTreeMap<usize, Arc<SqlTable>>,
}

/// A row in the form in which it waits in a `Spool`.
#[derive(Serialize, Deserialize)]
pub(super) struct PackedRow {
    table: usize,
    line: u64,
    values: SqlValues,
}

/// The first bytes of an SQLite database.
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";

/// Streams the dump of an SQLite database from the output of a `sqlite3` child process.
struct SqliteDump {
    child: Child,
    output: ChildStdout,
}

impl SqliteDump {
    fn start(database: &Path) -> io::Result<Self> {
        // a name that begins with `-` would be taken for an option
        let path = Path::new(".").join(database);
        let mut command = bare_command("sqlite3")?;
        command.arg("-readonly").arg(path).arg(".dump").stdin(Stdio::null());
        let mut child =
            command.stdout(Stdio::piped()).spawn().map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => io::Error::other(
                    "this is an SQLite database: install `sqlite3`, with which it can be read",
                ),
                _ => error,
            })?;
        let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Self { child, output })
    }
}

impl Read for SqliteDump {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.output.read(buffer)?;
        if read == 0 && !buffer.is_empty() && !self.child.wait()?.success() {
            return Err(io::Error::other("`sqlite3` cannot read this database"));
        }
        Ok(read)
    }
}

impl Drop for SqliteDump {
    fn drop(&mut self) {
        // it has ended already, unless the dump was not read to its end
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl SqlDump {
    pub(super) fn new(path: &Path) -> Self {
        let (tally, tables) = (Tally::default(), BTreeMap::new());
        Self { file: path.into(), is_export: false, tally, tables }
    }

    pub(super) fn origin(&self, line: u64) -> ImportOrigin {
        ImportOrigin { file: Arc::clone(&self.file), line }
    }

    pub(super) fn error(&self, line: u64, why: impl Into<String>) -> ImportFileError {
        ImportFileError::Content { origin: self.origin(line), why: why.into() }
    }

    /// Calls `each` for every row of the tables for which `is_known` returns true. The rows of
    /// other tables are counted as left out.
    pub(super) fn read_rows(
        &mut self,
        dialect: Option<SqlDialect>,
        is_known: impl Fn(&str) -> bool,
        mut each: impl FnMut(&mut Self, SqlRow) -> Result<(), ImportFileError>,
    ) -> Result<(), ImportFileError> {
        let mut parser = self.open(dialect)?;
        loop {
            let (row, value_count) = match parser.next_item() {
                Ok(None) => return Ok(()),
                Ok(Some(SqlItem::Row { row, value_count })) => (row, value_count),
                Ok(Some(SqlItem::Statement { line })) => {
                    let why = "only INSERT with VALUES and COPY from stdin bring rows";
                    self.tally.add(&self.origin(line), "SQL statement", why);
                    continue;
                }
                Err(SqlError::Io(error)) => return Err(ImportFileError::file(&self.file)(error)),
                Err(SqlError::Content { line, why }) => return Err(self.error(line, why)),
            };
            let (name, column_count) = (row.table.name.as_str(), row.table.columns.len());
            if !is_known(name) {
                if !DATABASE_TABLES.contains(&name) {
                    self.leave_out(&row, "it is not known");
                }
            } else if column_count == 0 {
                let why = "the columns of this table are not known: the dump has no CREATE TABLE";
                return Err(self.error(row.line, format!("{name}: {why}")));
            } else if value_count != column_count {
                let why = format!("{value_count} values for {column_count} columns");
                return Err(self.error(row.line, why));
            } else {
                each(self, row)?;
            }
        }
    }

    fn open(
        &mut self,
        dialect: Option<SqlDialect>,
    ) -> Result<SqlParser<Box<dyn BufRead>>, ImportFileError> {
        let path = Arc::clone(&self.file);
        let failed = |error| ImportFileError::file(&path)(error);
        let mut start = Vec::new();
        open_text(&path).and_then(|text| text.take(64).read_to_end(&mut start)).map_err(failed)?;
        if start.starts_with(SQLITE_MAGIC) {
            if !is_plain_file(&path).map_err(failed)? {
                return Err(failed(io::Error::other("this SQLite database must be a plain file")));
            }
            let dump = SqliteDump::start(&path).map_err(failed)?;
            return Ok(SqlParser::new(Box::new(BufReader::new(dump)), false));
        }
        self.is_export = memchr::memmem::find(&start, b"-- Mnesia table").is_some();
        let found = open_text(&path).and_then(|text| dialect::detect(text, dialect));
        let has_escapes = match found.map_err(failed)? {
            Backslashes::Known { are_escapes } => are_escapes,
            Backslashes::Likely { are_escapes, line } => {
                let why = match are_escapes {
                    true => "it is read as an escape; if sql_type was sqlite, use --dialect sqlite",
                    false => "it is kept; if sql_type was not sqlite, use --dialect mysql",
                };
                self.tally.add(&self.origin(line), "meaning of a backslash", why);
                are_escapes
            }
            Backslashes::Unknown { line } => {
                let why = "the dump does not show what a backslash means: name its database with \
                           --dialect mysql, postgresql or sqlite";
                return Err(self.error(line, why));
            }
        };
        Ok(SqlParser::new(Box::new(open_text(&path).map_err(failed)?), has_escapes))
    }

    /// Counts a row that is not imported.
    pub(super) fn leave_out(&mut self, row: &SqlRow, why: &'static str) {
        self.tally.add(&self.origin(row.line), &format!("table {}", row.table.name), why);
    }

    /// Accounts for a row that was converted. Reports the values that could not be read, and counts
    /// those that were not read, unless their columns are `ignored`.
    pub(super) fn finish_row(
        &mut self,
        row: &SqlRow,
        ignored: &[&str],
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        let (origin, table) = (self.origin(row.line), &row.table.name);
        for column in row.unread_columns().filter(|column| !ignored.contains(column)) {
            self.tally.add(&origin, &format!("column {table}.{column}"), "it is not known");
        }
        row.damage().try_for_each(|(column, why)| {
            let what = format!("a value in the column {column} of the table {table}");
            sink(origin.clone(), ImportRecord::Skipped { what, why: why.into() })
        })
    }

    pub(super) fn pack(&mut self, row: SqlRow) -> PackedRow {
        let table = row.table.number;
        self.tables.entry(table).or_insert(row.table);
        PackedRow { table, line: row.line, values: row.values }
    }

    pub(super) fn unpack(&self, row: PackedRow) -> SqlRow {
        let table = self.tables.get(&row.table).expect("`pack` has noted the table");
        SqlRow { table: Arc::clone(table), line: row.line, values: row.values }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_rows(text: &str) -> Vec<String> {
        describe_dump(text.as_bytes())
    }

    fn describe_dump(dump: &[u8]) -> Vec<String> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("dump.sql");
        std::fs::write(&path, dump).expect("writable");
        let mut found = Vec::new();
        let mut dump = SqlDump::new(&path);
        let is_known = |table: &str| table != "other";
        let read = dump.read_rows(None, is_known, |dump, row| {
            let values = row.table.columns.iter().map(|name| format!("{name}={:?}", row.get(name)));
            let values: Vec<_> = values.collect();
            found.push(format!("{} {} {}", row.line, row.table.name, values.join(" ")));
            dump.finish_row(&row, &[], &mut |_, record| {
                found.push(format!("{record:?}"));
                Ok(())
            })
        });
        if let Err(error) = read {
            found.push(error.to_string().replace(&folder.path().display().to_string(), ""));
        }
        found
    }

    #[test]
    fn dumps_of_all_kinds_are_read() {
        let mysql = "-- MySQL dump 10.13\n\nCREATE TABLE `users` (\n  `username` varchar(191) NOT NULL,\n\
            \x20 `password` text DEFAULT 'a,)',\n  `key` decimal(10,2),\n  PRIMARY KEY (`username`)\n) ENGINE=InnoDB;\n\
            INSERT INTO `users` VALUES ('a','it\\'s; \\\\ \\n',1),\n('b',NULL,-2.5);\nINSERT INTO other VALUES (1);\n\
            -- Dump completed\n";
        assert_eq!(
            describe_rows(mysql),
            [
                "9 users username=Some(\"a\") password=Some(\"it's; \\\\ \\n\") key=Some(\"1\")",
                "10 users username=Some(\"b\") password=None key=Some(\"-2.5\")",
            ]
        );
        let postgresql = "COPY public.users (username, \"password\") FROM stdin;\na\tx\\ty\nb\t\\N\n\\.\n\
            INSERT INTO public.users (username, password) VALUES ('c\\', E'\\'d'''), ('e', 'f'::text);";
        assert_eq!(
            describe_rows(postgresql),
            [
                "2 users username=Some(\"a\") password=Some(\"x\\ty\")",
                "3 users username=Some(\"b\") password=None",
                "5 users username=Some(\"c\\\\\") password=Some(\"'d'\")",
                "5 users username=Some(\"e\") password=Some(\"f\")",
            ]
        );
        let ejabberd =
            "-- Mnesia table: x\nINSERT INTO v(username, x) VALUES ('a', 'J \\\"m\\\" ''q''');\n";
        assert_eq!(
            describe_rows(ejabberd),
            ["2 v username=Some(\"a\") x=Some(\"J \\\"m\\\" 'q'\")"]
        );
    }

    #[test]
    fn lines_for_the_client_are_no_statements() {
        let row = "insert into a(b) values ('it\\'s');\n";
        let postgresql = format!("\\restrict x'y\n\n{}\\unrestrict x'y\n", row.replace('\\', "'"));
        assert_eq!(describe_rows(&postgresql), ["3 a b=Some(\"it's\")"]);
        let mariadb = format!(
            "/*M!999999\\- enable the sandbox mode */ \n-- MariaDB dump 10.19\n\n\
             /* it's a\ncomment; */ insert into a(b) values (0);\n{row}-- Dump completed\n"
        );
        assert_eq!(describe_rows(&mariadb), ["5 a b=Some(\"0\")", "6 a b=Some(\"it's\")"]);
    }

    #[test]
    fn statements_may_share_a_line() {
        let text = "begin; insert into a(b) values (';'); -- 1; 2\ninsert into a(b) values (2);\
                    copy a (b) from stdin; \n3;\n\\.\ninsert into a(b) values (4)\n;";
        assert_eq!(
            describe_rows(text),
            ["1 a b=Some(\";\")", "2 a b=Some(\"2\")", "3 a b=Some(\"3;\")", "5 a b=Some(\"4\")"]
        );
    }

    #[test]
    fn sqlite_writes_control_characters_as_calls() {
        for (value, expected) in [
            (r"replace('a\nb','\n',char(10))", "a\nb"),
            (r"replace(replace('a\r\012\nb','\r',char(13)),'\012',char(10))", "a\r\n\\nb"),
            (r"unistr('a\u000d\u000a\\nb''')", "a\r\n\\nb'"),
        ] {
            let found =
                describe_rows(&format!("pragma x; insert into a(b, c) values ({value}, 1);"));
            assert_eq!(found, [format!("1 a b={:?} c=Some(\"1\")", Some(expected))], "{value}");
        }
    }

    #[test]
    fn value_that_cannot_be_read_is_named_and_the_dump_goes_on() {
        let nested = format!("{}1{}", "replace(".repeat(10_000), ")".repeat(10_000));
        let long = format!("'{}'", "x".repeat(lexer::VALUE_BYTES_MAX + 1));
        for (value, why) in [
            (nested.as_str(), "not understood"),
            ("random()", "not understood"),
            ("'a' || 'b'", "not understood"),
            (r"unistr('\u00')", "not understood"),
            (long.as_str(), "more than 8 MiB"),
        ] {
            let found =
                describe_rows(&format!("pragma x; insert into a(b) values ({value}), (2);"));
            assert!(found.len() == 3 && found[1].contains(why), "{found:?}");
            assert_eq!([&found[0], &found[2]], ["1 a b=Some(\"\")", "1 a b=Some(\"2\")"]);
        }
    }

    #[test]
    fn statements_of_other_tools_are_read() {
        for statement in [
            "insert into a(b) values (CAST(1 as boolean))",
            "insert into \"public\".\"a\" (\"b\") overriding system value values ('1'::character varying(9)) on conflict do nothing",
            "# it's a comment\nINSERT IGNORE INTO `db`.`a` (`b`) VALUES (_binary 0x31)",
            "create function f() as $x$ it's; insert into a(b) values (2); $x$; insert into a(b) values (N'1')",
            "create table a (b text, KEY i (b)); copy a from stdin;\r\n1\r\n\\.\r\ncommit",
        ] {
            let found = describe_rows(&format!("{statement};"));
            assert!(found.len() == 1 && found[0].ends_with(" a b=Some(\"1\")"), "{found:?}");
        }
    }

    /// The test data has texts that are not UTF-8, like a dump that MySQL has written in another
    /// encoding.
    #[test]
    fn text_that_is_not_utf_8_is_reported() {
        let dump = b"insert into other(b) values ('\xff');\n\
            insert into a(b, c) values ('x', '\xc3\xa9'), ('y', 'caf\xe9');\n\
            copy other (b) from stdin;\n\xff\n\\.\ncopy a (b, c) from stdin;\nz\tcaf\xe9\n\\.\n";
        let found = describe_dump(dump);
        let lossy = Some("caf\u{fffd}");
        assert_eq!(found.len(), 5, "{found:?}");
        assert_eq!(found[0], "2 a b=Some(\"x\") c=Some(\"é\")");
        for (at, line, name) in [(1, 2, "y"), (3, 7, "z")] {
            assert_eq!(found[at], format!("{line} a b=Some({name:?}) c={lossy:?}"));
            assert!(found[at + 1].contains("the column c of the table a"), "{}", found[at + 1]);
        }
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("insert into a values (1);", "/dump.sql:1: a: the columns of this table"),
            ("\ninsert into a(b) values (1, 2);", "/dump.sql:2: 2 values for 1 columns"),
            ("insert into a(b) values ('x", "/dump.sql:1: the file ends within a statement"),
            ("insert into a(b) values (;", "/dump.sql:1: expected a value"),
            ("insert into a(b) values ('\\n');", "/dump.sql:1: the dump does not show what a"),
            ("copy a (b) from stdin;\nx\n", "/dump.sql:3: the file ends within COPY"),
        ] {
            let found = describe_rows(text);
            assert!(
                matches!(&found[..], [.., last] if last.starts_with(expected)),
                "{text}: {found:?}"
            );
        }
    }
}
