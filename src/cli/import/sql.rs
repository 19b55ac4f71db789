//! Reads the rows of a SQL dump, as written by `mysqldump`, `pg_dump`, `sqlite3 .dump` or
//! `ejabberdctl export2sql`. Nothing is executed, and statements other than `CREATE TABLE`,
//! `INSERT` and `COPY` are skipped. An SQLite database file can be read too: this module runs
//! `sqlite3` to dump it.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

use crate::cli::import::input::{is_plain_file, open_bytes};
use crate::cli::import::source::{
    ImportFileError, ImportOrigin, ImportRecord, ImportSink, decode_hex, open_text,
};

/// Maximum size of a statement in bytes; a longer one ends the import. For comparison, MySQL's own
/// limit is 64 MiB by default, and can be raised to 1 GiB.
const STATEMENT_BYTES_MAX: usize = 256 << 20;

/// Maximum depth of nested function calls in a value. Dumps of SQLite need a depth of three, so the
/// limit leaves one level to spare.
const CALL_DEPTH_MAX: usize = 4;

/// One row, with the names of its columns.
#[derive(Debug)]
pub(super) struct SqlRow<'a> {
    columns: &'a [String],
    values: &'a [Option<String>],
    /// Whether the SQL statement that contains this row had invalid UTF-8, which was replaced with
    /// U+FFFD. A statement can have many rows, so this row may still be intact.
    is_statement_damaged: bool,
}

impl SqlRow<'_> {
    /// The value of a column; `None` for NULL, or if there is no such column.
    pub(super) fn get(&self, column: &str) -> Option<&str> {
        let at = self.columns.iter().position(|known| known == column)?;
        self.values.get(at)?.as_deref()
    }

    /// Like [`Self::get`], but an empty text instead of `None`.
    pub(super) fn text(&self, column: &str) -> &str {
        self.get(column).unwrap_or_default()
    }

    /// The size of all values.
    pub(super) fn size_bytes(&self) -> usize {
        self.values.iter().flatten().map(String::len).sum()
    }

    /// Warns `sink` if this row contains invalid UTF-8. The row is still imported, with U+FFFD in
    /// place of the invalid bytes.
    pub(super) fn report_damage(
        &self,
        origin: &ImportOrigin,
        table: &str,
        sink: &mut ImportSink<'_>,
    ) -> Result<(), ImportFileError> {
        let is_damaged = |value: &String| value.contains(char::REPLACEMENT_CHARACTER);
        if !self.is_statement_damaged || !self.values.iter().flatten().any(is_damaged) {
            return Ok(());
        }
        // many rows may be on one line; in nearly all tables, the first column names the account
        let first = self.values.first().and_then(Option::as_deref).unwrap_or_default();
        let what = format!("a text in the table {table} ({first})");
        let why = "it is not UTF-8: the characters that cannot be read are replaced".into();
        sink(origin.clone(), ImportRecord::Skipped { what, why })
    }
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
        let mut command = Command::new("sqlite3");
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

fn open_dump(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut start = Vec::new();
    open_bytes(path)?.take(SQLITE_MAGIC.len() as u64).read_to_end(&mut start)?;
    Ok(match start == SQLITE_MAGIC {
        true if !is_plain_file(path)? => {
            return Err(io::Error::other(
                "an SQLite database must be a file that is not compressed",
            ));
        }
        true => Box::new(BufReader::new(SqliteDump::start(path)?)),
        false => Box::new(open_text(path)?),
    })
}

/// Receives the rows of a dump, with the names of their tables.
pub(super) type SqlRowHandler<'a> =
    dyn FnMut(ImportOrigin, &str, &SqlRow<'_>) -> Result<(), ImportFileError> + 'a;

/// Reads the dump at `path`, and calls `each` for every row of the wanted tables. A table is wanted
/// if `wants` returns true for its name.
pub(super) fn read_rows(
    path: &Path,
    wants: impl Fn(&str) -> bool,
    each: &mut SqlRowHandler<'_>,
) -> Result<(), ImportFileError> {
    let mut dump = SqlDump::open(path)?;
    while let Some((line, statement)) = dump.next_statement()? {
        let mut tokens = dump.tokens(&statement);
        match tokens.word().to_ascii_lowercase().as_str() {
            "create" => dump.read_create_table(&mut tokens),
            "insert" | "replace" => dump.read_insert(line, tokens, &wants, each)?,
            "copy" => dump.read_copy(&mut tokens, &wants, each)?,
            "rollback" => {
                let why = "the dump is incomplete, because the database is damaged";
                return Err(dump.content_error(line, why));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the name of the first table in the dump for which `is_known` returns true, or `None` if
/// there is no such table.
pub(super) fn find_table(
    path: &Path,
    is_known: impl Fn(&str) -> bool,
) -> Result<Option<String>, ImportFileError> {
    let mut dump = SqlDump::open(path)?;
    while let Some((_, statement)) = dump.next_statement()? {
        let mut tokens = dump.tokens(&statement);
        let table = match tokens.word().to_ascii_lowercase().as_str() {
            "create" => tokens.created_table(),
            "insert" | "replace" => tokens.name_after("into"),
            "copy" => {
                let table = tokens.clone().name();
                if !is_known(&table) {
                    // skip the rows, so that they are not parsed as statements
                    dump.read_copy(&mut tokens, &|_: &str| false, &mut |_, _, _| Ok(()))?;
                }
                table
            }
            _ => continue,
        };
        if is_known(&table) {
            return Ok(Some(table));
        }
    }
    Ok(None)
}

struct SqlDumpLines {
    text: Box<dyn BufRead>,
    /// The line of the next byte; the first is 1.
    line: u64,
}

impl SqlDumpLines {
    /// Appends the rest of the line to `out`, with the line feed. Returns the number of bytes: 0 at
    /// the end of the file.
    fn read_line(&mut self, out: &mut Vec<u8>) -> io::Result<usize> {
        let read = self.text.read_until(b'\n', out)?;
        self.line += 1;
        Ok(read)
    }

    /// Like [`Self::read_line`], but stops after a semicolon: another statement may follow on the
    /// same line.
    fn read_to_semicolon(&mut self, out: &mut Vec<u8>) -> io::Result<usize> {
        let mut read = 0;
        loop {
            let available = self.text.fill_buf()?;
            let end = memchr::memchr2(b'\n', b';', available);
            let part =
                available.get(..end.map_or(available.len(), |at| at + 1)).unwrap_or(available);
            out.extend_from_slice(part);
            let (length, is_line) = (part.len(), part.ends_with(b"\n"));
            self.text.consume(length);
            read += length;
            self.line += u64::from(is_line);
            if end.is_some() || length == 0 {
                return Ok(read);
            }
        }
    }
}

struct SqlDump {
    lines: SqlDumpLines,
    file: Arc<Path>,
    /// The columns of each table, from `CREATE TABLE`.
    columns: HashMap<String, Vec<String>>,
    /// Whether a backslash in a text starts an escape sequence, as in dumps of MySQL and ejabberd.
    has_backslash_escapes: bool,
    /// Whether the latest statement is not UTF-8: see [`SqlRow::is_statement_damaged`].
    is_statement_damaged: bool,
}

/// State of the scanner that looks for the end of a statement: whether it is in code, in quotes or
/// in a comment. A semicolon ends the statement only in the state `Code`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SqlScanState {
    Code,
    Quotes(u8),
    /// In a PostgreSQL string literal that allows backslash escapes: `E'…'`.
    EscapedQuotes,
    /// In a comment that runs from `--` to the end of the line. Holds the position of the `--`.
    Comment(usize),
    /// In a comment that runs from `/*` to `*/`. Holds the position of the `/*`.
    LongComment(usize),
}

/// Replaces a comment with spaces, and keeps its line feeds so that line numbers stay correct.
fn blank_comment(comment: Option<&mut [u8]>) {
    for byte in comment.into_iter().flatten().filter(|byte| **byte != b'\n') {
        *byte = b' ';
    }
}

/// Whether a quote opens a PostgreSQL string with escape sequences, written `E'…'`. The parameter
/// is the text that precedes the quote.
fn is_escape_prefix(before: &[u8]) -> bool {
    match before {
        [.., letter, b'E' | b'e'] => !letter.is_ascii_alphanumeric() && *letter != b'_',
        _ => false,
    }
}

impl SqlDump {
    fn open(path: &Path) -> Result<Self, ImportFileError> {
        let text = open_dump(path).map_err(ImportFileError::file(path))?;
        Ok(Self {
            lines: SqlDumpLines { text, line: 1 },
            file: path.into(),
            columns: HashMap::new(),
            has_backslash_escapes: false,
            is_statement_damaged: false,
        })
    }

    /// The parser for a statement of this dump.
    fn tokens<'a>(&self, statement: &'a str) -> SqlTokenizer<'a> {
        let has_backslash_escapes = self.has_backslash_escapes;
        SqlTokenizer { text: statement, at: 0, has_backslash_escapes }
    }

    fn origin(&self, line: u64) -> ImportOrigin {
        ImportOrigin { file: Arc::clone(&self.file), line }
    }

    fn content_error(&self, line: u64, why: impl Into<String>) -> ImportFileError {
        ImportFileError::Content { origin: self.origin(line), why: why.into() }
    }

    /// Returns the next statement and the number of the line where it begins, or `None` at the end
    /// of the dump. Comments are replaced with white space, and invalid UTF-8 with U+FFFD.
    fn next_statement(&mut self) -> Result<Option<(u64, String)>, ImportFileError> {
        let path = Arc::clone(&self.file);
        let mut statement = Vec::new();
        let mut begin = 0;
        let (mut at, mut state, mut has_begun) = (0, SqlScanState::Code, false);
        loop {
            if state == SqlScanState::Code && !has_begun {
                statement.clear();
                at = 0;
                begin = self.lines.line;
            }
            let mut read = self
                .lines
                .read_to_semicolon(&mut statement)
                .map_err(ImportFileError::file(&path))?;
            let start = statement.trim_ascii_start();
            // a comment, or a command for psql such as `\restrict`
            if at == 0 && (start.starts_with(b"--") || start.starts_with(b"\\")) {
                if !statement.ends_with(b"\n") {
                    read += self
                        .lines
                        .read_line(&mut statement)
                        .map_err(ImportFileError::file(&path))?;
                }
                let line = String::from_utf8_lossy(&statement);
                let names = ["MySQL dump", "MariaDB dump", "Mnesia table"];
                self.has_backslash_escapes |= names.iter().any(|name| line.contains(name));
                statement.clear();
            }
            if read == 0 {
                return match state == SqlScanState::Code && !has_begun {
                    true => Ok(None),
                    false => Err(self.content_error(begin, "the file ends within a statement")),
                };
            }
            if statement.len() > STATEMENT_BYTES_MAX {
                return Err(self.content_error(begin, "a statement is too long"));
            }
            while let Some(byte) = statement.get(at).copied() {
                let next = statement.get(at + 1).copied();
                let before = statement.get(..at).unwrap_or_default();
                match (state, byte) {
                    (SqlScanState::Code, b'\'') if is_escape_prefix(before) => {
                        state = SqlScanState::EscapedQuotes
                    }
                    (SqlScanState::Code, b'\'' | b'"' | b'`') => state = SqlScanState::Quotes(byte),
                    (SqlScanState::Code, b'-') if next == Some(b'-') => {
                        state = SqlScanState::Comment(at)
                    }
                    (SqlScanState::Code, b'/') if next == Some(b'*') => {
                        state = SqlScanState::LongComment(at);
                        at += 1;
                    }
                    (SqlScanState::Code, b';') => {
                        statement.truncate(at);
                        let text = String::from_utf8(statement);
                        self.is_statement_damaged = text.is_err();
                        let text = text.unwrap_or_else(|error| {
                            String::from_utf8_lossy(error.as_bytes()).into_owned()
                        });
                        return Ok(Some((begin, text)));
                    }
                    (SqlScanState::Quotes(b'\''), b'\\') if self.has_backslash_escapes => at += 1,
                    (SqlScanState::EscapedQuotes, b'\\') => at += 1,
                    (SqlScanState::EscapedQuotes, b'\'') => state = SqlScanState::Code,
                    (SqlScanState::Quotes(quote), _) if byte == quote => state = SqlScanState::Code,
                    (SqlScanState::Comment(start), b'\n') => {
                        blank_comment(statement.get_mut(start..at));
                        state = SqlScanState::Code;
                    }
                    (SqlScanState::LongComment(start), b'/')
                        if before.ends_with(b"*") && at > start + 2 =>
                    {
                        blank_comment(statement.get_mut(start..=at));
                        state = SqlScanState::Code;
                    }
                    (SqlScanState::Code, _) => has_begun |= !byte.is_ascii_whitespace(),
                    _ => {}
                }
                at += 1;
            }
        }
    }

    fn read_create_table(&mut self, tokens: &mut SqlTokenizer<'_>) {
        let name = tokens.created_table();
        const CONSTRAINTS: [&str; 8] =
            ["primary", "key", "unique", "constraint", "index", "fulltext", "check", "foreign"];
        let mut columns = Vec::new();
        if !tokens.take('(') {
            return;
        }
        loop {
            let is_quoted = matches!(tokens.peek(), Some('`' | '"'));
            let column = tokens.name();
            // `KEY` begins an index of MySQL, which has a name in quotes. Prosody has a column
            // `key`.
            let is_column_key = column.eq_ignore_ascii_case("key")
                && tokens.peek().is_some_and(char::is_alphabetic);
            let is_constraint =
                !is_column_key && CONSTRAINTS.iter().any(|word| column.eq_ignore_ascii_case(word));
            if !column.is_empty() && (is_quoted || !is_constraint) {
                columns.push(column.to_ascii_lowercase());
            }
            if !tokens.skip_to_comma() {
                break;
            }
        }
        self.columns.insert(name, columns);
    }

    fn read_insert(
        &self,
        line: u64,
        mut tokens: SqlTokenizer<'_>,
        wants: &impl Fn(&str) -> bool,
        each: &mut SqlRowHandler<'_>,
    ) -> Result<(), ImportFileError> {
        let table = tokens.name_after("into");
        if !wants(&table) {
            return Ok(());
        }
        let columns = match tokens.names() {
            Some(named) => named,
            None => self.columns.get(&table).cloned().ok_or_else(|| {
                let why = "the columns of this table are not known: the dump has no CREATE TABLE";
                self.content_error(line, format!("{table}: {why}"))
            })?,
        };
        if !tokens.word().eq_ignore_ascii_case("values") {
            return Err(self.content_error(line, "expected VALUES"));
        }
        let (mut counted, mut line) = (tokens.at, line);
        while tokens.take('(') {
            let passed = tokens.text.get(counted..tokens.at).unwrap_or_default();
            line += memchr::memchr_iter(b'\n', passed.as_bytes()).count() as u64;
            counted = tokens.at;
            let values =
                tokens.values().ok_or_else(|| self.content_error(line, "expected a value"))?;
            if values.len() != columns.len() {
                let why = format!("{} values for {} columns", values.len(), columns.len());
                return Err(self.content_error(line, why));
            }
            let is_statement_damaged = self.is_statement_damaged;
            let row = SqlRow { columns: &columns, values: &values, is_statement_damaged };
            each(self.origin(line), &table, &row)?;
            tokens.take(',');
        }
        Ok(())
    }

    /// Reads the rows after `COPY … FROM stdin;` of PostgreSQL: one per line, until `\.`.
    fn read_copy(
        &mut self,
        tokens: &mut SqlTokenizer<'_>,
        wants: &impl Fn(&str) -> bool,
        each: &mut SqlRowHandler<'_>,
    ) -> Result<(), ImportFileError> {
        let table = tokens.name();
        let columns = tokens.names().unwrap_or_default();
        let is_wanted = wants(&table);
        let mut bytes = Vec::new();
        let path = Arc::clone(&self.file);
        // skip the rest of the line after the statement
        self.lines.read_line(&mut bytes).map_err(ImportFileError::file(&path))?;
        loop {
            bytes.clear();
            let line = self.lines.line;
            if self.lines.read_line(&mut bytes).map_err(ImportFileError::file(&path))? == 0 {
                return Err(self.content_error(line, "the file ends within COPY"));
            }
            let text = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
            let text = text.strip_suffix(b"\r").unwrap_or(text);
            if text == b"\\." {
                return Ok(());
            }
            if !is_wanted {
                continue;
            }
            let text = String::from_utf8_lossy(text);
            let is_statement_damaged = matches!(text, Cow::Owned(_));
            let values: Vec<_> = text.split('\t').map(decode_copy_value).collect();
            if values.len() != columns.len() {
                let why = format!("{} values for {} columns", values.len(), columns.len());
                return Err(self.content_error(line, why));
            }
            let row = SqlRow { columns: &columns, values: &values, is_statement_damaged };
            each(self.origin(line), &table, &row)?;
        }
    }
}

/// Decodes a value of COPY; `None` for NULL, which is written `\N`.
fn decode_copy_value(text: &str) -> Option<String> {
    (text != "\\N").then(|| unescaped(text))
}

fn unescaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => out.extend(characters.next().map(escaped_character)),
            other => out.push(other),
        }
    }
    out
}

/// Returns the character that a backslash followed by `character` stands for.
fn escaped_character(character: char) -> char {
    match character {
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'b' => '\u{8}',
        'v' => '\u{b}',
        'f' => '\u{c}',
        '0' => '\0',
        'Z' => '\u{1a}',
        other => other,
    }
}

/// Resolves the escapes of SQLite's `unistr`: `\\`, `\XXXX`, `\uXXXX`, `\+XXXXXX`, `\UXXXXXXXX`.
/// Returns `None` if an escape is invalid.
fn unistr(text: &str) -> Option<String> {
    let mut parts = text.split('\\');
    let mut out = parts.next()?.to_owned();
    while let Some(part) = parts.next() {
        if part.is_empty() {
            out.push('\\');
            out.push_str(parts.next()?);
            continue;
        }
        let (skipped, length) = match part.as_bytes().first()? {
            b'u' => (1, 4),
            b'+' => (1, 6),
            b'U' => (1, 8),
            _ => (0, 4),
        };
        let code = u32::from_str_radix(part.get(skipped..skipped + length)?, 16).ok()?;
        out.push(char::from_u32(code)?);
        out.push_str(part.get(skipped + length..)?);
    }
    Some(out)
}

/// Parser for one statement.
#[derive(Clone)]
struct SqlTokenizer<'a> {
    text: &'a str,
    at: usize,
    has_backslash_escapes: bool,
}

impl<'a> SqlTokenizer<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn peek(&mut self) -> Option<char> {
        let rest = self.rest();
        let trimmed = rest.trim_start();
        self.at += rest.len() - trimmed.len();
        trimmed.chars().next()
    }

    fn is_at_end(&mut self) -> bool {
        self.peek().is_none()
    }

    fn take(&mut self, expected: char) -> bool {
        let is_next = self.peek() == Some(expected);
        if is_next {
            self.at += expected.len_utf8();
        }
        is_next
    }

    /// Consumes and returns the next word. If the next character cannot be part of a word, only
    /// that character is consumed and returned. At the end of the statement, the result is empty.
    fn word(&mut self) -> &'a str {
        self.peek();
        let rest = self.rest();
        let is_part = |character: char| character.is_alphanumeric() || "_$.+-".contains(character);
        let length = rest.find(|character| !is_part(character)).unwrap_or(rest.len());
        let length = length.max(rest.chars().next().map_or(0, char::len_utf8));
        self.at += length;
        rest.get(..length).unwrap_or_default()
    }

    /// Consumes a quoted or unquoted name, and returns it without its schema prefix.
    fn name(&mut self) -> String {
        let mut name = match self.peek() {
            Some(quote @ ('`' | '"')) => self.quoted(quote).unwrap_or_default(),
            _ => self.word().to_owned(),
        };
        if self.rest().starts_with('.') {
            self.at += 1;
            name = self.name();
        }
        name.rsplit('.').next().unwrap_or_default().to_owned()
    }

    /// Skips the input up to and including `word`, then consumes and returns the name that follows.
    fn name_after(&mut self, word: &str) -> String {
        while !self.is_at_end() && !self.word().eq_ignore_ascii_case(word) {}
        self.name()
    }

    /// Consumes and returns the table name of a `CREATE TABLE` statement. Returns an empty string
    /// if the statement creates something other than a table.
    fn created_table(&mut self) -> String {
        let mut name = self.name_after("table");
        while ["if", "not", "exists"].iter().any(|word| name.eq_ignore_ascii_case(word)) {
            name = self.name();
        }
        name
    }

    /// Consumes a list of names such as `(a, b)`. Returns `None` if the next character is not `(`.
    fn names(&mut self) -> Option<Vec<String>> {
        if !self.take('(') {
            return None;
        }
        let mut names = Vec::new();
        while !self.is_at_end() && !self.take(')') {
            names.push(self.name().to_ascii_lowercase());
            self.take(',');
        }
        Some(names)
    }

    /// Consumes a quoted string and returns its content. The next character must be the opening
    /// quote. Returns `None` if the closing quote is missing.
    fn quoted(&mut self, quote: char) -> Option<String> {
        self.at += quote.len_utf8();
        let mut out = String::new();
        loop {
            let rest = self.rest();
            let plain = rest.find([quote, '\\'])?;
            out.push_str(rest.get(..plain)?);
            self.at += plain + 1;
            let next = self.rest().chars().next();
            match (rest.get(plain..)?.chars().next()?, next) {
                ('\\', Some(next)) if self.has_backslash_escapes => {
                    out.push(escaped_character(next));
                    self.at += next.len_utf8();
                }
                ('\\', _) => out.push('\\'),
                (_, Some(next)) if next == quote => {
                    out.push(quote);
                    self.at += next.len_utf8();
                }
                _ => return Some(out),
            }
        }
    }

    /// Consumes the values of one row, including the closing `)`. Returns `None` if the statement
    /// is invalid. In the returned list, `None` stands for NULL.
    fn values(&mut self) -> Option<Vec<Option<String>>> {
        let mut values = Vec::new();
        loop {
            values.push(self.value(CALL_DEPTH_MAX)?);
            // a cast, as in 'x'::text
            while self.take(':') {
                self.peek().filter(|next| *next != ':').map(|_| self.word());
            }
            match self.peek()? {
                ',' => self.at += 1,
                ')' => {
                    self.at += 1;
                    return Some(values);
                }
                _ => return None,
            }
        }
    }

    /// Consumes one value. Returns `Some(None)` for NULL, and `None` if the value is invalid.
    ///
    /// A value can be a function call such as `char(10)`. `calls_max` limits how deeply such calls
    /// may be nested.
    fn value(&mut self, calls_max: usize) -> Option<Option<String>> {
        if self.peek()? == '\'' {
            return Some(Some(self.quoted('\'')?));
        }
        let word = self.word();
        if self.rest().starts_with('(') {
            self.at += 1;
            return self.function_result(word, calls_max.checked_sub(1)?).map(Some);
        }
        Some(match self.rest().starts_with('\'') {
            // E'…' has escape sequences in PostgreSQL; _binary'…' and N'…' are plain texts
            true if word.eq_ignore_ascii_case("e") => {
                let has_backslashes = std::mem::replace(&mut self.has_backslash_escapes, true);
                let text = self.quoted('\'');
                self.has_backslash_escapes = has_backslashes;
                Some(text?)
            }
            true if word.eq_ignore_ascii_case("x") => hex_value(&self.quoted('\'')?),
            true => Some(self.quoted('\'')?),
            false if word.starts_with('_') && self.peek()? == '\'' => Some(self.quoted('\'')?),
            false if word.eq_ignore_ascii_case("null") => None,
            false => match word.strip_prefix("0x") {
                Some(digits) => hex_value(digits),
                None => Some(word.to_owned()),
            },
        })
    }

    /// Evaluates a function call such as `char(10)`. SQLite uses such calls to write control
    /// characters in a dump.
    ///
    /// The caller has already consumed the opening parenthesis. Returns `None` if the call is
    /// invalid or not supported.
    fn function_result(&mut self, function: &str, calls_max: usize) -> Option<String> {
        let result = match function.to_ascii_lowercase().as_str() {
            "replace" => {
                let text = self.value(calls_max)??;
                let from = self.take(',').then(|| self.value(0))???;
                let to = self.take(',').then(|| self.value(calls_max))???;
                // dumps of SQLite never make a text longer with `replace`: refuse calls that do,
                // because they could fill the memory
                (to.len() < from.len()).then(|| text.replace(&from, &to))?
            }
            "char" => {
                let code = self.word().parse().ok()?;
                char::from_u32(code)?.to_string()
            }
            "unistr" => unistr(&self.value(0)??)?,
            _ => return None,
        };
        self.take(')').then_some(result)
    }

    /// Skips the rest of a column definition, including the comma after it. Returns whether another
    /// column follows.
    fn skip_to_comma(&mut self) -> bool {
        let mut depth = 0;
        loop {
            match self.peek() {
                None => return false,
                Some(quote @ ('\'' | '"' | '`')) => {
                    if self.quoted(quote).is_none() {
                        return false;
                    }
                }
                Some(next) => {
                    self.at += next.len_utf8();
                    match next {
                        '(' => depth += 1,
                        ')' if depth == 0 => return false,
                        ')' => depth -= 1,
                        ',' if depth == 0 => return true,
                        _ => {}
                    }
                }
            }
        }
    }
}

/// Decodes hexadecimal digits into a UTF-8 string. If the decoded bytes are not UTF-8, returns `\x`
/// followed by the digits, which is how PostgreSQL writes binary values. Returns `None` if `digits`
/// is not valid hexadecimal.
fn hex_value(digits: &str) -> Option<String> {
    let text = String::from_utf8(decode_hex(digits)?);
    Some(text.unwrap_or_else(|_| format!("\\x{digits}")))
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
        let read = read_rows(&path, |table| table != "other", &mut |origin, table, row| {
            let values = row.columns.iter().map(|name| format!("{name}={:?}", row.get(name)));
            let values: Vec<_> = values.collect();
            found.push(format!("{} {table} {}", origin.line, values.join(" ")));
            row.report_damage(&origin, table, &mut |_, record| {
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
            INSERT INTO `users` VALUES ('a','it\\'s; \\\\ \\n',1),\n('b',NULL,-2.5);\nINSERT INTO other VALUES (1);\n";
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
             /* it's a\ncomment; */ insert into a(b) values (0);\n{row}"
        );
        assert_eq!(describe_rows(&mariadb), ["4 a b=Some(\"0\")", "6 a b=Some(\"it's\")"]);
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
            let found = describe_rows(
                &format!("insert into a values ({value}, 1);").replace("into a", "into a(b, c)"),
            );
            assert_eq!(found, [format!("1 a b={:?} c=Some(\"1\")", Some(expected))], "{value}");
        }
        let nested = format!("insert into a(b) values ({}", "replace(".repeat(100_000));
        for wrong in [
            nested.as_str(),
            "insert into a(b) values (random()",
            r"insert into a(b) values (unistr('\u00')",
        ] {
            assert_eq!(describe_rows(&format!("{wrong});")), ["/dump.sql:1: expected a value"]);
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
            let what = format!("a text in the table a ({name})");
            assert!(found[at + 1].contains(&what), "{}", found[at + 1]);
        }
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("insert into a values (1);", "/dump.sql:1: a: the columns of this table"),
            ("\ninsert into a(b) values (1, 2);", "/dump.sql:2: 2 values for 1 columns"),
            ("insert into a(b) values ('x", "/dump.sql:1: the file ends within a statement"),
            ("insert into a(b) values (;", "/dump.sql:1: expected a value"),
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
