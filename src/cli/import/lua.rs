//! Parses the Lua literals in Prosody's data files, without executing any code. A file contains
//! either a single value, `return { … };`, or a list of items, each written as `item({ … });`.

use std::str::FromStr;

/// Maximum depth of nested tables.
const DEPTH_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum LuaValue {
    /// `nil`.
    Nil,
    /// `true` or `false`.
    Boolean(bool),
    /// A number.
    Number(f64),
    /// A text.
    Text(String),
    /// A table.
    Table(LuaTable),
}

/// A Lua table, split into its list items and its key-value pairs.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct LuaTable {
    /// The values without a key, in their order.
    pub(super) list: Vec<LuaValue>,
    named: Vec<(LuaValue, LuaValue)>,
}

/// Why a text is not a valid value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LuaError {
    /// The line of the error; the first is 1.
    pub(super) line: u64,
    /// What is wrong with the text.
    pub(super) why: &'static str,
}

/// Parser with its position in the text.
#[derive(Debug)]
pub(super) struct LuaParser<'a> {
    text: &'a [u8],
    at: usize,
    /// The byte offset and the line number at which the latest `item(…)` begins. The method
    /// `Self::line` starts counting lines at this offset, because counting from the start of the
    /// file would be slow.
    item_start: (usize, u64),
}

impl LuaValue {
    /// The value as a text; `None` if it has another type.
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The value as a number; `None` if it has another type.
    pub(super) fn number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            _ => None,
        }
    }

    /// The value as a table; `None` if it has another type.
    pub(super) fn table(&self) -> Option<&LuaTable> {
        match self {
            Self::Table(table) => Some(table),
            _ => None,
        }
    }
}

impl LuaTable {
    /// Adds a value under a key. If the key already has a value, the table keeps both values, and
    /// `get` returns the earlier one.
    pub(super) fn insert(&mut self, key: LuaValue, value: LuaValue) {
        self.named.push((key, value));
    }

    /// Adds all values of another table.
    pub(super) fn extend(&mut self, other: Self) {
        self.list.extend(other.list);
        self.named.extend(other.named);
    }

    /// The value whose key is the text `name`; `None` if there is none.
    pub(super) fn get(&self, name: &str) -> Option<&LuaValue> {
        self.named().find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Returns the value under the key `false`, or `None` if there is none. Prosody uses this key
    /// for data about the table as a whole, such as a default setting.
    pub(super) fn common_value(&self) -> Option<&LuaValue> {
        let found = self.named.iter().find(|(name, _)| *name == LuaValue::Boolean(false));
        found.map(|(_, value)| value)
    }

    /// Returns the table of metadata that Prosody stores under the key `false`, or `None` if there
    /// is none.
    pub(super) fn metadata(&self) -> Option<&Self> {
        self.common_value()?.table()
    }

    /// All entries whose key is a string.
    pub(super) fn named(&self) -> impl Iterator<Item = (&str, &LuaValue)> {
        self.named.iter().filter_map(|(name, value)| Some((name.text()?, value)))
    }
}

impl<'a> LuaParser<'a> {
    /// Starts at the beginning of a text.
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { text, at: 0, item_start: (0, 1) }
    }

    /// The line where the latest item begins; the first line is 1.
    pub(super) fn item_line(&self) -> u64 {
        self.item_start.1
    }

    /// The current line.
    fn line(&self) -> u64 {
        let (start, line) = self.item_start;
        let read = self.text.get(start..self.at).unwrap_or_default();
        line + memchr::memchr_iter(b'\n', read).count() as u64
    }

    /// Reads a file that contains a single value: `return { … };`.
    ///
    /// # Errors
    /// The file does not have this form, or the value is not valid.
    pub(super) fn parse_return(mut self) -> Result<LuaValue, LuaError> {
        self.expect(b"return", "expected `return`")?;
        let value = self.value(0)?;
        self.take(b";");
        match self.peek() {
            None => Ok(value),
            Some(_) => Err(self.error("expected the end of the file")),
        }
    }

    /// Reads the next `item({ … });` of a list file, and returns its table. Returns `None` at the
    /// end of the file.
    ///
    /// # Errors
    /// The next item does not have this form, or its table is not valid.
    pub(super) fn next_item(&mut self) -> Result<Option<LuaTable>, LuaError> {
        if self.peek().is_none() {
            return Ok(None);
        }
        self.item_start = (self.at, self.line());
        self.expect(b"item", "expected `item`")?;
        self.expect(b"(", "expected `(`")?;
        let value = self.value(0)?;
        self.expect(b")", "expected `)`")?;
        self.take(b";");
        match value {
            LuaValue::Table(table) => Ok(Some(table)),
            _ => Err(self.error("expected a table")),
        }
    }

    /// Skips an item for which `next_item` has returned an error, by moving to the next line that
    /// begins with `item(`. Returns `false` if there is no such line.
    pub(super) fn skip_damaged_item(&mut self) -> bool {
        let (start, _) = self.item_start;
        let rest = self.text.get(start..).unwrap_or_default();
        let line_end = memchr::memmem::find(rest, b"\nitem(");
        if let Some(line_end) = line_end {
            self.at = start + line_end + 1;
        }
        line_end.is_some()
    }

    fn error(&self, why: &'static str) -> LuaError {
        LuaError { line: self.line(), why }
    }

    /// Skips white space and comments, and returns the next byte without taking it; `None` at the
    /// end of the text.
    fn peek(&mut self) -> Option<u8> {
        loop {
            let rest = self.text.get(self.at..).unwrap_or_default();
            match rest.first()? {
                b' ' | b'\t' | b'\r' | b'\n' => self.at += 1,
                b'-' if rest.starts_with(b"--") => {
                    self.at += memchr::memchr(b'\n', rest).unwrap_or(rest.len());
                }
                byte => return Some(*byte),
            }
        }
    }

    /// Skips white space and comments, then consumes `expected` if it comes next. Returns whether
    /// it was consumed.
    fn take(&mut self, expected: &[u8]) -> bool {
        let is_next = self.peek().is_some()
            && self.text.get(self.at..).is_some_and(|rest| rest.starts_with(expected));
        if is_next {
            self.at += expected.len();
        }
        is_next
    }

    fn expect(&mut self, expected: &[u8], why: &'static str) -> Result<(), LuaError> {
        if self.take(expected) { Ok(()) } else { Err(self.error(why)) }
    }

    fn value(&mut self, depth: usize) -> Result<LuaValue, LuaError> {
        match self.peek() {
            Some(b'{') if depth >= DEPTH_MAX => Err(self.error("tables are nested too deeply")),
            Some(b'{') => self.table(depth + 1).map(LuaValue::Table),
            Some(quote @ (b'"' | b'\'')) => self.quoted(quote).map(LuaValue::Text),
            Some(_) => match self.word() {
                b"true" => Ok(LuaValue::Boolean(true)),
                b"false" => Ok(LuaValue::Boolean(false)),
                b"nil" => Ok(LuaValue::Nil),
                word => {
                    let text = std::str::from_utf8(word).unwrap_or_default();
                    let number = f64::from_str(text).ok().filter(|_| !text.is_empty());
                    number.map(LuaValue::Number).ok_or_else(|| self.error("expected a value"))
                }
            },
            None => Err(self.error("the file ends within a value")),
        }
    }

    /// Reads a number, or a word such as `true`: any run of letters, digits and the characters
    /// `_.+-`.
    fn word(&mut self) -> &'a [u8] {
        let rest = self.text.get(self.at..).unwrap_or_default();
        let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.+-".contains(byte);
        let length = rest.iter().take_while(|byte| is_part(byte)).count();
        self.at += length;
        rest.get(..length).unwrap_or_default()
    }

    fn table(&mut self, depth: usize) -> Result<LuaTable, LuaError> {
        self.expect(b"{", "expected `{`")?;
        let mut table = LuaTable::default();
        while !self.take(b"}") {
            if self.take(b"[") {
                let name = self.value(depth)?;
                self.expect(b"]", "expected `]`")?;
                self.expect(b"=", "expected `=`")?;
                let value = self.value(depth)?;
                table.named.push((name, value));
            } else {
                let before = self.at;
                let name = self.name();
                match name.filter(|_| self.take(b"=")) {
                    Some(name) => {
                        let value = self.value(depth)?;
                        table.named.push((LuaValue::Text(name), value));
                    }
                    None => {
                        self.at = before;
                        table.list.push(self.value(depth)?);
                    }
                }
            }
            if !self.take(b";") && !self.take(b",") && self.peek() != Some(b'}') {
                return Err(self.error("expected `;` or `}`"));
            }
        }
        Ok(table)
    }

    fn name(&mut self) -> Option<String> {
        self.peek().filter(|first| first.is_ascii_alphabetic() || *first == b'_')?;
        String::from_utf8(self.word().to_vec()).ok()
    }

    /// Reads a quoted string, and resolves the escape sequences of Lua 5.1.
    fn quoted(&mut self, quote: u8) -> Result<String, LuaError> {
        self.at += 1;
        let mut bytes = Vec::new();
        loop {
            let rest = self.text.get(self.at..).unwrap_or_default();
            let plain = memchr::memchr3(quote, b'\\', b'\n', rest)
                .ok_or_else(|| self.error("the file ends within a text"))?;
            bytes.extend_from_slice(rest.get(..plain).unwrap_or_default());
            let found = rest.get(plain).copied();
            self.at += plain + 1;
            match found {
                Some(b'\\') => self.escape(&mut bytes)?,
                Some(found) if found == quote => break,
                _ => return Err(self.error("a line ends within a text")),
            }
        }
        String::from_utf8(bytes).map_err(|_| self.error("a text is not UTF-8"))
    }

    fn escape(&mut self, out: &mut Vec<u8>) -> Result<(), LuaError> {
        let rest = self.text.get(self.at..).unwrap_or_default();
        let digits = rest.iter().take(3).take_while(|byte| byte.is_ascii_digit()).count();
        if digits > 0 {
            let number = std::str::from_utf8(rest.get(..digits).unwrap_or_default());
            let byte = number.ok().and_then(|number| number.parse::<u8>().ok());
            out.push(byte.ok_or_else(|| self.error("invalid character escape"))?);
            self.at += digits;
            return Ok(());
        }
        out.push(match rest.first() {
            Some(b'a') => 7,
            Some(b'b') => 8,
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'v') => 11,
            Some(b'f') => 12,
            Some(b'r') => b'\r',
            Some(other) => *other,
            None => return Err(self.error("the file ends within a text")),
        });
        self.at += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Result<LuaValue, LuaError> {
        LuaParser::new(text.as_bytes()).parse_return()
    }

    #[test]
    fn prosody_table_is_parsed() {
        let text = "return {\n\t[\"salt\"] = \"a\\\"\\\\\\226\\152\\128\\n\";\n\t[false] = { [\"version\"] = 9; };\n\
                    \t\"one\";\n\t{ name = 'two', -1.5e1 };\n\t[\"is\"] = true;\n};\n";
        let Ok(LuaValue::Table(table)) = value(text) else { panic!("{:?}", value(text)) };
        assert_eq!(table.get("salt").and_then(LuaValue::text), Some("a\"\\☀\n"));
        assert_eq!(table.get("is"), Some(&LuaValue::Boolean(true)));
        let version = table.metadata().and_then(|metadata| metadata.get("version"));
        assert_eq!(version.and_then(LuaValue::number), Some(9.0));
        assert_eq!(table.list.first().and_then(LuaValue::text), Some("one"));
        let second = table.list.get(1).and_then(LuaValue::table).expect("a table");
        assert_eq!(second.get("name").and_then(LuaValue::text), Some("two"));
        assert_eq!(second.list, [LuaValue::Number(-15.0)]);
    }

    #[test]
    fn a_list_is_read_item_by_item() {
        let mut reader = LuaParser::new(b"item({ 1; });\n-- note\nitem({ 2 });\nitem({ 3;\n");
        for expected in [1.0, 2.0] {
            let item = reader.next_item().expect("whole").expect("an item");
            assert_eq!(item.list, [LuaValue::Number(expected)]);
        }
        assert_eq!(
            reader.next_item(),
            Err(LuaError { line: 5, why: "the file ends within a value" })
        );
    }

    #[test]
    fn items_after_a_damaged_one_are_read() {
        let text = b"item({ 1; });\nitem({ \"a;\nitem({ \"\\255\"; });\n\0\n\
            item({\n2; });\nitem({ 3";
        let mut reader = LuaParser::new(text);
        let mut found = Vec::new();
        loop {
            match reader.next_item() {
                Ok(None) => break,
                Ok(Some(item)) => found.push((reader.item_line(), item.list)),
                Err(error) => {
                    found.push((error.line, Vec::new()));
                    if !reader.skip_damaged_item() {
                        break;
                    }
                }
            }
        }
        let number = |number| vec![LuaValue::Number(number)];
        let expected = [(1, number(1.0)), (3, vec![]), (3, vec![]), (5, number(2.0)), (7, vec![])];
        assert_eq!(found, expected);
    }

    #[test]
    fn code_and_invalid_values_are_refused() {
        for text in [
            "return os.exit()",
            "return {",
            "return { a = }",
            "return \"a",
            "return { } x",
            "return \"\\999\"",
            "local x = 1 return x",
            "return \"\\255\"",
            "",
        ] {
            assert!(value(text).is_err(), "{text}");
        }
        let deep = format!("return {}", "{".repeat(100_000));
        assert!(value(&deep).is_err());
    }
}
