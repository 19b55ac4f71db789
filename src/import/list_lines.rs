//! Lines and cells of a list that a spreadsheet or an editor has saved.
//!
//! The crate `csv` does not fit: it lets a stray quotation mark take in all later lines without a
//! word, and does not tell which cells were quoted.

use std::collections::VecDeque;
use std::io::{self, BufRead};

use jabiru_util::text_lines::trim;

/// Maximum length of a line in bytes. This is an unmeasured default.
const LINE_BYTES_MAX: usize = 16 << 10;

/// A line that is not blank.
pub(super) struct ListLine {
    /// The first line of the file is 1.
    pub(super) number: u64,
    /// The text, or why the line has none.
    pub(super) text: Result<String, &'static str>,
}

/// Reads lines that end with LF, CRLF or CR, and lets the caller look ahead.
pub(super) struct ListLines<R> {
    input: R,
    count: u64,
    last_byte: u8,
    ahead: VecDeque<ListLine>,
}

/// One value of a line. Spaces around it are removed, unless they are inside of quotation marks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ListCell {
    pub(super) text: String,
    pub(super) quoting: Quoting,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quoting {
    None,
    Closed,
    /// The text ends before the closing quotation mark.
    Open,
    /// More text follows the closing quotation mark.
    Followed,
}

impl<R: BufRead> ListLines<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input, count: 0, last_byte: 0, ahead: VecDeque::new() }
    }

    /// Returns the next `count` lines, or all remaining ones, without consuming them.
    pub(super) fn peek(&mut self, count: usize) -> io::Result<impl Iterator<Item = &ListLine>> {
        while self.ahead.len() < count
            && let Some(line) = self.read()?
        {
            self.ahead.push_back(line);
        }
        Ok(self.ahead.iter().take(count))
    }

    pub(super) fn next_line(&mut self) -> io::Result<Option<ListLine>> {
        self.ahead.pop_front().map_or_else(|| self.read(), |line| Ok(Some(line)))
    }

    fn read(&mut self) -> io::Result<Option<ListLine>> {
        while let Some(bytes) = self.read_bytes()? {
            self.count += 1;
            let text = match String::from_utf8(bytes) {
                Ok(text) if text.len() > LINE_BYTES_MAX => Err("it has more than 16 KiB"),
                Ok(text) if trim(&text).is_empty() => continue,
                Ok(text) if text.contains('\0') => {
                    Err("it has zero bytes: save the list as \"CSV UTF-8\"")
                }
                Ok(text) => Ok(text),
                Err(_) => Err("it is not valid UTF-8: save the list as \"CSV UTF-8\""),
            };
            return Ok(Some(ListLine { number: self.count, text }));
        }
        Ok(None)
    }

    /// Reads one line. Of a line that is too long, one byte more than the limit is kept.
    fn read_bytes(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        while let Some(&byte) = self.input.fill_buf()?.first() {
            self.input.consume(1);
            match (std::mem::replace(&mut self.last_byte, byte), byte) {
                (b'\r', b'\n') => {}
                (_, b'\r' | b'\n') => return Ok(Some(line)),
                _ if line.len() <= LINE_BYTES_MAX => line.push(byte),
                _ => {}
            }
        }
        Ok((!line.is_empty()).then_some(line))
    }
}

/// Splits a line into its cells (RFC 4180). The delimiter space stands for any run of white space.
pub(super) fn split(line: &str, delimiter: char) -> Vec<ListCell> {
    let is_delimiter = |c: char| c == delimiter || delimiter == ' ' && c.is_whitespace();
    let is_padding = |c: char| c.is_whitespace() && (delimiter == ' ' || c != delimiter);
    let mut cells = Vec::new();
    let mut rest = if delimiter == ' ' { trim(line) } else { line.trim_start_matches('\u{feff}') };
    loop {
        rest = rest.trim_start_matches(is_padding);
        let mut quoted = None;
        if let Some(inside) = rest.strip_prefix('"') {
            let Some((text, after)) = unquote(inside) else {
                cells.push(ListCell { text: inside.to_owned(), quoting: Quoting::Open });
                return cells;
            };
            (quoted, rest) = (Some(text), after);
        }
        let (plain, next) =
            rest.split_once(is_delimiter).map_or((rest, None), |(a, b)| (a, Some(b)));
        cells.push(match (quoted, trim(plain)) {
            (None, plain) => ListCell { text: plain.to_owned(), quoting: Quoting::None },
            (Some(text), "") => ListCell { text, quoting: Quoting::Closed },
            (Some(text), _) => ListCell { text, quoting: Quoting::Followed },
        });
        let Some(next) = next else { return cells };
        rest = next;
    }
}

/// Reads up to the closing quotation mark. Returns the text before it and the text after it.
fn unquote(mut rest: &str) -> Option<(String, &str)> {
    let mut text = String::new();
    loop {
        let (part, after) = rest.split_once('"')?;
        text.push_str(part);
        let Some(after) = after.strip_prefix('"') else { return Some((text, after)) };
        text.push('"');
        rest = after;
    }
}
