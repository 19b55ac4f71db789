//! Parses the statements of an SQL dump, one row at a time.

use std::collections::HashMap;
use std::io::{self, BufRead};
use std::sync::Arc;

use crate::source::decode_hex;
use crate::sql::lexer::{SqlLexer, SqlToken, VALUE_BYTES_MAX, unescaped};
use crate::sql::row::{SqlRow, SqlTable, SqlValue, SqlValues};

/// Maximum number of columns of a table, as in MySQL.
const COLUMNS_MAX: usize = 4_096;

/// Maximum size in bytes of the name of a table or column; the rest is cut off. MySQL and
/// PostgreSQL allow 64 characters.
const NAME_BYTES_MAX: usize = 256;

/// Maximum number of names of tables and columns in a dump. ejabberd's schema has about 300.
const NAMES_MAX: usize = 100_000;

/// Values of a row beyond this number of bytes count as oversized.
const ROW_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

/// Maximum depth of nested function calls in a value. Dumps of SQLite need a depth of three, so the
/// limit leaves one level to spare.
const CALL_DEPTH_MAX: usize = 4;

/// The first words of statements that bring no data. `ejabberdctl export2sql` writes a `DELETE`
/// before each row, for the case that the database has the row already.
const WITHOUT_DATA: [&str; 16] = [
    "alter",
    "analyze",
    "begin",
    "comment",
    "delete",
    "delimiter",
    "drop",
    "grant",
    "lock",
    "pragma",
    "revoke",
    "select",
    "set",
    "start",
    "unlock",
    "use",
];

/// Why a dump cannot be read to its end.
#[derive(Debug)]
pub(crate) enum SqlError {
    Io(io::Error),
    Content { line: u64, why: &'static str },
}

impl From<io::Error> for SqlError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// What a dump contains.
#[derive(Debug)]
pub(crate) enum SqlItem {
    /// A row. The number of its values may differ from that of its table's columns.
    Row { row: SqlRow, value_count: usize },
    /// A statement that may change data in a way that is not understood, such as `UPDATE`.
    Statement { line: u64 },
}

/// The statement whose rows are being read.
enum OpenStatement {
    Insert(Arc<SqlTable>),
    Copy(Arc<SqlTable>),
}

/// Reads the rows of a dump. Time is linear in the size of the dump, and memory is limited.
pub(crate) struct SqlParser<R> {
    lexer: SqlLexer<R>,
    /// The next token, if it has been looked at.
    peeked: Option<SqlToken>,
    /// The line at which the current statement begins.
    statement_line: u64,
    open: Option<OpenStatement>,
    /// Each table with the columns of its `CREATE TABLE`.
    created: HashMap<String, Arc<SqlTable>>,
    /// Each combination of a table and columns that has occurred.
    tables: HashMap<(String, Vec<String>), Arc<SqlTable>>,
    name_count: usize,
    /// Whether the last comment of `mysqldump` or `pg_dump` is still to come.
    awaits_last_comment: bool,
    /// Whether the transaction that holds a dump of `sqlite3` is open.
    is_in_transaction: bool,
}

/// The values of a row while it is read.
#[derive(Default)]
struct RowValues {
    values: Vec<SqlValue>,
    bytes: usize,
    count: usize,
}

impl RowValues {
    fn push(&mut self, value: SqlValue) {
        self.count += 1;
        if self.count <= COLUMNS_MAX {
            let fits = self.bytes + value.size_bytes() <= ROW_BYTES_MAX;
            self.bytes += if fits { value.size_bytes() } else { 0 };
            self.values.push(if fits { value } else { SqlValue::Oversized });
        }
    }

    fn into_item(self, table: &Arc<SqlTable>, line: u64) -> SqlItem {
        let row = SqlRow { table: Arc::clone(table), line, values: SqlValues::new(self.values) };
        SqlItem::Row { row, value_count: self.count }
    }
}

impl<R: BufRead> SqlParser<R> {
    /// `has_escapes` says whether a backslash in a text starts an escape sequence.
    pub(crate) fn new(input: R, has_escapes: bool) -> Self {
        Self {
            lexer: SqlLexer::new(input, has_escapes),
            peeked: None,
            statement_line: 1,
            open: None,
            created: HashMap::new(),
            tables: HashMap::new(),
            name_count: 0,
            awaits_last_comment: false,
            is_in_transaction: false,
        }
    }

    /// Returns `None` at the end of the dump.
    pub(crate) fn next_item(&mut self) -> Result<Option<SqlItem>, SqlError> {
        loop {
            let item = match self.open.take() {
                Some(OpenStatement::Insert(table)) => self.inserted_row(table)?,
                Some(OpenStatement::Copy(table)) => self.copied_row(table)?,
                None if *self.peek()? == SqlToken::End => return self.check_end().map(|()| None),
                None => self.begin_statement()?,
            };
            if item.is_some() {
                return Ok(item);
            }
        }
    }

    /// A program that loses its database or its pipe may stop between two statements.
    fn check_end(&self) -> Result<(), SqlError> {
        if self.awaits_last_comment || self.is_in_transaction {
            let why = "the dump is cut off, because the line that marks its end is missing: \
                       write it again";
            return Err(SqlError::Content { line: self.lexer.line, why });
        }
        Ok(())
    }

    /// Notes the first and the last comment of `mysqldump` and `pg_dump`.
    fn note_comment(&mut self, text: &[u8]) {
        let has = |start: &str| text.trim_ascii_start().starts_with(start.as_bytes());
        if has("Dump completed") || has("PostgreSQL database dump complete") {
            self.awaits_last_comment = false;
        } else if has("MySQL dump") || has("MariaDB dump") || has("PostgreSQL database dump") {
            self.awaits_last_comment = true;
        }
    }

    fn error(&self, why: &'static str) -> SqlError {
        SqlError::Content { line: self.statement_line, why }
    }

    fn peek(&mut self) -> Result<&SqlToken, SqlError> {
        while matches!(self.peeked, None | Some(SqlToken::Comment(_))) {
            let token = self.lexer.next_token()?;
            if let SqlToken::Comment(text) = &token {
                self.note_comment(text);
            }
            self.peeked = Some(token);
        }
        Ok(self.peeked.as_ref().unwrap_or(&SqlToken::End))
    }

    /// Consumes the next token of the current statement.
    fn next(&mut self) -> Result<SqlToken, SqlError> {
        self.peek()?;
        match self.peeked.take() {
            None | Some(SqlToken::End | SqlToken::Truncated) => {
                Err(self.error("the file ends within a statement"))
            }
            Some(token) => Ok(token),
        }
    }

    fn is_at(&mut self, symbol: u8) -> Result<bool, SqlError> {
        Ok(matches!(self.peek()?, SqlToken::Symbol(found) if *found == symbol))
    }

    fn take(&mut self, symbol: u8) -> Result<bool, SqlError> {
        let is_next = self.is_at(symbol)?;
        if is_next {
            self.peeked = None;
        }
        Ok(is_next)
    }

    /// Consumes tokens up to and including `word`. Returns `false` if the statement ends before.
    fn skip_past(&mut self, word: &str) -> Result<bool, SqlError> {
        while !self.is_at(b';')? {
            if self.next()?.is_word(word) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn skip_statement(&mut self) -> Result<(), SqlError> {
        while !matches!(self.next()?, SqlToken::Symbol(b';')) {}
        Ok(())
    }

    /// Skips the rest of an entry of a list in parentheses, up to the `,` or `)` after it. Returns
    /// whether there was anything to skip.
    fn skip_entry(&mut self) -> Result<bool, SqlError> {
        let (mut depth, mut has_skipped) = (0_u64, false);
        loop {
            match self.peek()? {
                SqlToken::Symbol(b',' | b')') if depth == 0 => return Ok(has_skipped),
                SqlToken::Symbol(b';') => return Err(self.error("expected `)`")),
                SqlToken::Symbol(b'(') => depth += 1,
                SqlToken::Symbol(b')') => depth -= 1,
                _ => {}
            }
            self.next()?;
            has_skipped = true;
        }
    }

    fn begin_statement(&mut self) -> Result<Option<SqlItem>, SqlError> {
        self.statement_line = self.lexer.token_line;
        let unknown = Some(SqlItem::Statement { line: self.statement_line });
        let first = self.next()?;
        let item = if first == SqlToken::Symbol(b';') {
            return Ok(None);
        } else if first.is_word("insert") || first.is_word("replace") {
            let table = if self.skip_past("into")? { Some(self.table()?) } else { None };
            if self.skip_past("values")? && table.is_some() {
                self.open = table.map(OpenStatement::Insert);
                return Ok(None);
            }
            unknown
        } else if first.is_word("copy") {
            let table = self.table()?;
            if self.skip_past("stdin")? {
                self.skip_statement()?;
                self.lexer.skip_line()?;
                self.open = Some(OpenStatement::Copy(table));
                return Ok(None);
            }
            unknown
        } else if first.is_word("create") {
            self.create_table()?;
            None
        } else if first.is_word("begin") && self.peek()?.is_word("transaction") {
            self.is_in_transaction = true;
            None
        } else if first.is_word("commit") || first.is_word("end") {
            self.is_in_transaction = false;
            None
        } else if first.is_word("rollback") {
            return Err(self.error("the dump is incomplete, because the database is damaged"));
        } else {
            unknown.filter(|_| !WITHOUT_DATA.iter().any(|word| first.is_word(word)))
        };
        self.skip_statement()?;
        Ok(item)
    }

    /// Consumes a name with or without quotes, and returns it without its schema. Returns an empty
    /// text if no name follows.
    fn name(&mut self) -> Result<String, SqlError> {
        loop {
            if matches!(self.peek()?, SqlToken::Symbol(_)) {
                return Ok(String::new());
            }
            let mut name = match self.next()? {
                SqlToken::Word(name) if name.ends_with(b".") => continue,
                SqlToken::Word(name) => {
                    name.rsplit(|byte| *byte == b'.').next().unwrap_or_default().to_vec()
                }
                SqlToken::Quoted { content, .. } => content,
                _ => Vec::new(),
            };
            if !self.take(b'.')? {
                name.truncate(NAME_BYTES_MAX);
                return Ok(String::from_utf8_lossy(&name).to_ascii_lowercase());
            }
        }
    }

    /// Consumes the entries of a list after its `(`, and returns the names that `entry` finds.
    fn names(
        &mut self,
        entry: impl Fn(&mut Self) -> Result<Option<String>, SqlError>,
    ) -> Result<Vec<String>, SqlError> {
        let mut names = Vec::new();
        loop {
            names.extend(entry(self)?);
            if names.len() > COLUMNS_MAX {
                return Err(self.error("a table has too many columns"));
            }
            self.skip_entry()?;
            if self.next()? == SqlToken::Symbol(b')') {
                return Ok(names);
            }
        }
    }

    /// Consumes the name of a table, and the list of its columns if there is one.
    fn table(&mut self) -> Result<Arc<SqlTable>, SqlError> {
        let name = self.name()?;
        let columns = match (self.take(b'(')?, self.created.get(&name)) {
            (true, _) => self.names(|this| this.name().map(Some))?,
            (false, Some(table)) => return Ok(Arc::clone(table)),
            (false, None) => Vec::new(),
        };
        self.shared_table(name, columns)
    }

    fn shared_table(
        &mut self,
        name: String,
        columns: Vec<String>,
    ) -> Result<Arc<SqlTable>, SqlError> {
        let key = (name, columns);
        if let Some(table) = self.tables.get(&key) {
            return Ok(Arc::clone(table));
        }
        self.name_count += 1 + key.1.len();
        if self.name_count > NAMES_MAX {
            return Err(self.error("the dump has too many tables"));
        }
        let (name, columns) = key.clone();
        let table = Arc::new(SqlTable { number: self.tables.len(), name, columns });
        self.tables.insert(key, Arc::clone(&table));
        Ok(table)
    }

    /// Notes the columns if the statement creates a table.
    fn create_table(&mut self) -> Result<(), SqlError> {
        if !self.skip_past("table")? {
            return Ok(());
        }
        let mut name = self.name()?;
        while ["if", "not", "exists"].contains(&name.as_str()) {
            name = self.name()?;
        }
        if self.take(b'(')? {
            let columns = self.names(Self::defined_column)?;
            let table = self.shared_table(name.clone(), columns)?;
            self.created.insert(name, table);
        }
        Ok(())
    }

    /// Consumes the start of an entry of `CREATE TABLE`. Returns `None` if it is no column.
    fn defined_column(&mut self) -> Result<Option<String>, SqlError> {
        const CONSTRAINTS: [&str; 8] =
            ["primary", "key", "unique", "constraint", "index", "fulltext", "check", "foreign"];
        let is_quoted = matches!(self.peek()?, SqlToken::Quoted { .. });
        let name = self.name()?;
        // `KEY` begins an index of MySQL, but Prosody has a column `key` of the type `text`
        let is_column_key = name == "key" && self.peek()?.is_word("text");
        let is_constraint = !is_quoted && !is_column_key && CONSTRAINTS.contains(&name.as_str());
        Ok(Some(name).filter(|name| !name.is_empty() && !is_constraint))
    }

    /// Reads the next row after `VALUES`. Returns `None` at the end of the statement.
    fn inserted_row(&mut self, table: Arc<SqlTable>) -> Result<Option<SqlItem>, SqlError> {
        if !self.take(b'(')? {
            // `ON CONFLICT …` or `ON DUPLICATE KEY …` may follow
            if !self.is_at(b';')? && !self.next()?.is_word("on") {
                return Err(self.error("expected a row"));
            }
            self.skip_statement()?;
            return Ok(None);
        }
        let (line, mut values) = (self.lexer.token_line, RowValues::default());
        loop {
            values.push(self.value(CALL_DEPTH_MAX)?);
            if self.next()? == SqlToken::Symbol(b')') {
                break;
            }
        }
        self.take(b',')?;
        let item = values.into_item(&table, line);
        self.open = Some(OpenStatement::Insert(table));
        Ok(Some(item))
    }

    /// Reads the next line after `COPY … FROM stdin;`. Returns `None` at the closing `\.`.
    fn copied_row(&mut self, table: Arc<SqlTable>) -> Result<Option<SqlItem>, SqlError> {
        let (line, mut values) = (self.lexer.line, RowValues::default());
        loop {
            let (text, end) = self.lexer.next_copy_value()?;
            values.push(match (text.as_slice(), end) {
                (b"\\.", None | Some(b'\n')) if values.count == 0 => return Ok(None),
                (_, None) => {
                    return Err(SqlError::Content { line, why: "the file ends within COPY" });
                }
                (b"\\N", _) => SqlValue::Null,
                _ if text.len() > VALUE_BYTES_MAX => SqlValue::Oversized,
                _ => SqlValue::of_bytes(unescaped(&text)),
            });
            if end == Some(b'\n') {
                break;
            }
        }
        let item = values.into_item(&table, line);
        self.open = Some(OpenStatement::Copy(table));
        Ok(Some(item))
    }

    /// Consumes one value, up to the `,` or `)` after it. `calls_max` limits how deeply calls of
    /// functions may be nested.
    fn value(&mut self, calls_max: usize) -> Result<SqlValue, SqlError> {
        let value = match self.peek()? {
            SqlToken::Symbol(b';' | b',' | b')') => return Err(self.error("expected a value")),
            SqlToken::Symbol(_) => SqlValue::Unknown,
            _ => match self.next()? {
                SqlToken::Quoted { content, .. } => SqlValue::of_bytes(content),
                SqlToken::Word(word) => self.value_after_word(word, calls_max)?,
                _ => SqlValue::Oversized,
            },
        };
        // `'x'::text` and `CAST(1 AS boolean)` keep their values
        let is_cast = self.is_at(b':')? || self.peek()?.is_word("as");
        Ok(if self.skip_entry()? && !is_cast { SqlValue::Unknown } else { value })
    }

    fn value_after_word(&mut self, word: Vec<u8>, calls_max: usize) -> Result<SqlValue, SqlError> {
        let hexadecimal = |digits: &[u8]| {
            let bytes = std::str::from_utf8(digits).ok().and_then(decode_hex);
            bytes.map_or(SqlValue::Unknown, SqlValue::of_bytes)
        };
        // in `_binary '…'`, `_binary 0x…` and `N'…'`, the word does not change the text
        let has_prefix = word.starts_with(b"_");
        Ok(match self.peek()? {
            SqlToken::Symbol(b'(') if calls_max > 0 => self.call(&word, calls_max - 1)?,
            SqlToken::Word(_) if has_prefix && calls_max > 0 => self.value(calls_max - 1)?,
            SqlToken::Quoted { .. } | SqlToken::Oversized => match self.next()? {
                SqlToken::Quoted { content, .. } if word.eq_ignore_ascii_case(b"x") => {
                    hexadecimal(&content)
                }
                SqlToken::Quoted { content, .. } => SqlValue::of_bytes(content),
                _ => SqlValue::Oversized,
            },
            _ if word.eq_ignore_ascii_case(b"null") => SqlValue::Null,
            _ => match word.strip_prefix(b"0x") {
                Some(digits) => hexadecimal(digits),
                None => SqlValue::of_bytes(word),
            },
        })
    }

    /// Consumes the arguments of a function with their parentheses, and evaluates the call. SQLite
    /// writes control characters with calls such as `char(10)`.
    fn call(&mut self, function: &[u8], calls_max: usize) -> Result<SqlValue, SqlError> {
        self.next()?;
        let mut arguments = Vec::new();
        while !self.take(b')')? {
            arguments.push(self.value(calls_max)?);
            // no known function has four arguments
            arguments.truncate(4);
            self.take(b',')?;
        }
        let result = match (function.to_ascii_lowercase().as_slice(), arguments.as_slice()) {
            (b"cast", [value]) | (_, [value @ SqlValue::Oversized, ..]) => return Ok(value.clone()),
            // dumps of SQLite never make a text longer with `replace`: calls that do could fill
            // the memory
            (b"replace", [SqlValue::Text(text), SqlValue::Text(from), SqlValue::Text(to)]) => {
                (to.len() < from.len()).then(|| text.replace(from.as_str(), to))
            }
            (b"char", [SqlValue::Text(code)]) => {
                code.parse().ok().and_then(char::from_u32).map(String::from)
            }
            (b"unistr", [SqlValue::Text(text)]) => unistr(text),
            _ => None,
        };
        Ok(result.map_or(SqlValue::Unknown, SqlValue::Text))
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
