//! Splits an SQL dump into tokens while it is read. No token is larger than [`VALUE_BYTES_MAX`].

use std::io::{self, BufRead};

/// Maximum size of a value in bytes; a larger one is skipped. The largest legal values are the
/// options of a chat room with its affiliations and its picture. This is an unmeasured default.
pub(super) const VALUE_BYTES_MAX: usize = 8 << 20;

/// Number of bytes at the start of a comment that are returned. They name the program that has
/// written the dump.
const COMMENT_BYTES_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SqlToken {
    /// A keyword, a number or a name without quotes.
    Word(Vec<u8>),
    /// The content of quotes, with escape sequences resolved.
    Quoted { quote: u8, content: Vec<u8> },
    /// A word or text of more than [`VALUE_BYTES_MAX`] bytes.
    Oversized,
    /// The start of a comment, without its opening characters.
    Comment(Vec<u8>),
    /// Any other character.
    Symbol(u8),
    /// The file ends within quotes or a comment.
    Truncated,
    /// The end of the file.
    End,
}

impl SqlToken {
    /// Whether this is the keyword `word`, in any letter case.
    pub(super) fn is_word(&self, word: &str) -> bool {
        matches!(self, Self::Word(found) if found.eq_ignore_ascii_case(word.as_bytes()))
    }
}

pub(super) struct SqlLexer<R> {
    input: R,
    /// The line of the next byte; the first is 1.
    pub(super) line: u64,
    /// The line at which the latest token begins.
    pub(super) token_line: u64,
    /// Whether a backslash in a text starts an escape sequence.
    has_escapes: bool,
    is_between_statements: bool,
}

/// Appends `bytes` to `out`, up to one byte more than [`VALUE_BYTES_MAX`].
fn push_limited(out: &mut Vec<u8>, bytes: &[u8]) {
    let room = (VALUE_BYTES_MAX + 1).saturating_sub(out.len());
    out.extend_from_slice(bytes.get(..room).unwrap_or(bytes));
}

fn is_word_part(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | b'.' | b'+' | 0x80..)
}

impl<R: BufRead> SqlLexer<R> {
    pub(super) fn new(input: R, has_escapes: bool) -> Self {
        Self { input, line: 1, token_line: 1, has_escapes, is_between_statements: true }
    }

    pub(super) fn next_token(&mut self) -> io::Result<SqlToken> {
        self.read_until(None, |bytes| bytes.iter().position(|byte| !byte.is_ascii_whitespace()))?;
        self.token_line = self.line;
        let Some(first) = self.next_byte()? else { return Ok(SqlToken::End) };
        let token = match first {
            b'-' if self.take(b'-')? => return self.line_comment(),
            // a comment of MySQL, or a command for psql such as `\restrict`
            b'#' | b'\\' if self.is_between_statements => return self.line_comment(),
            b'/' if self.take(b'*')? => return self.long_comment(),
            b'\'' | b'"' => self.quoted(first, self.has_escapes)?,
            b'`' => self.quoted(first, false)?,
            b'E' | b'e' if self.take(b'\'')? => self.quoted(b'\'', true)?,
            b'$' => self.dollar_quoted()?,
            b'.' => SqlToken::Symbol(first),
            _ if first == b'-' || is_word_part(first) => {
                let mut word = vec![first];
                let end = |bytes: &[u8]| bytes.iter().position(|byte| !is_word_part(*byte));
                self.read_until(Some(&mut word), end)?;
                if word.len() > VALUE_BYTES_MAX {
                    SqlToken::Oversized
                } else {
                    SqlToken::Word(word)
                }
            }
            _ => SqlToken::Symbol(first),
        };
        self.is_between_statements = matches!(token, SqlToken::Symbol(b';'));
        Ok(token)
    }

    /// Reads one value of PostgreSQL's `COPY`, as it is written, and the tab or line feed after it.
    /// The latter is `None` at the end of the file.
    pub(super) fn next_copy_value(&mut self) -> io::Result<(Vec<u8>, Option<u8>)> {
        let mut value = Vec::new();
        self.read_until(Some(&mut value), |bytes| memchr::memchr2(b'\t', b'\n', bytes))?;
        let end = self.next_byte()?;
        if end != Some(b'\t') && value.ends_with(b"\r") && value.len() <= VALUE_BYTES_MAX {
            value.pop();
        }
        Ok((value, end))
    }

    /// Skips the rest of the line, with its line feed.
    pub(super) fn skip_line(&mut self) -> io::Result<()> {
        self.read_until(None, |bytes| memchr::memchr(b'\n', bytes))?;
        self.next_byte().map(drop)
    }

    /// Consumes bytes up to the position that `find_end` returns, and appends them to `out`.
    fn read_until(
        &mut self,
        mut out: Option<&mut Vec<u8>>,
        find_end: impl Fn(&[u8]) -> Option<usize>,
    ) -> io::Result<()> {
        loop {
            let available = self.input.fill_buf()?;
            let end = find_end(available);
            let part = end.and_then(|end| available.get(..end)).unwrap_or(available);
            let length = part.len();
            if length == 0 {
                return Ok(());
            }
            self.line += memchr::memchr_iter(b'\n', part).count() as u64;
            if let Some(out) = &mut out {
                push_limited(out, part);
            }
            self.input.consume(length);
            if end.is_some() {
                return Ok(());
            }
        }
    }

    fn next_byte(&mut self) -> io::Result<Option<u8>> {
        let byte = self.input.fill_buf()?.first().copied();
        self.input.consume(usize::from(byte.is_some()));
        self.line += u64::from(byte == Some(b'\n'));
        Ok(byte)
    }

    /// Consumes the next byte if it is `expected`.
    fn take(&mut self, expected: u8) -> io::Result<bool> {
        let is_next = self.input.fill_buf()?.first() == Some(&expected);
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }

    fn line_comment(&mut self) -> io::Result<SqlToken> {
        let mut text = Vec::new();
        self.read_until(Some(&mut text), |bytes| memchr::memchr(b'\n', bytes))?;
        text.truncate(COMMENT_BYTES_MAX);
        Ok(SqlToken::Comment(text))
    }

    fn long_comment(&mut self) -> io::Result<SqlToken> {
        let mut text = Vec::new();
        loop {
            self.read_until(Some(&mut text), |bytes| memchr::memchr(b'*', bytes))?;
            text.truncate(COMMENT_BYTES_MAX);
            if self.next_byte()?.is_none() {
                return Ok(SqlToken::Truncated);
            }
            if self.take(b'/')? {
                return Ok(SqlToken::Comment(text));
            }
        }
    }

    /// Reads what follows an opening quote.
    fn quoted(&mut self, quote: u8, has_escapes: bool) -> io::Result<SqlToken> {
        let escape = if has_escapes { b'\\' } else { quote };
        let mut content = Vec::new();
        loop {
            self.read_until(Some(&mut content), |bytes| memchr::memchr2(quote, escape, bytes))?;
            match self.next_byte()? {
                Some(b'\\') => match self.next_byte()? {
                    // MySQL keeps the backslash before the wildcards of `LIKE`
                    Some(byte @ (b'%' | b'_')) => push_limited(&mut content, &[b'\\', byte]),
                    Some(byte) => push_limited(&mut content, &[escaped_byte(byte)]),
                    None => return Ok(SqlToken::Truncated),
                },
                Some(_) if self.take(quote)? => push_limited(&mut content, &[quote]),
                Some(_) if content.len() > VALUE_BYTES_MAX => return Ok(SqlToken::Oversized),
                Some(_) => return Ok(SqlToken::Quoted { quote, content }),
                None => return Ok(SqlToken::Truncated),
            }
        }
    }

    /// Reads what follows a `$`. PostgreSQL writes the statements of a function between two equal
    /// tags such as `$$` or `$body$`.
    fn dollar_quoted(&mut self) -> io::Result<SqlToken> {
        let mut tag = Vec::new();
        let is_end = |byte: &u8| !byte.is_ascii_alphanumeric() && *byte != b'_';
        self.read_until(Some(&mut tag), |bytes| bytes.iter().position(is_end))?;
        if !self.take(b'$')? {
            return Ok(SqlToken::Symbol(b'$'));
        }
        let (mut content, mut is_first) = (Vec::new(), true);
        loop {
            let mut part = Vec::new();
            self.read_until(Some(&mut part), |bytes| memchr::memchr(b'$', bytes))?;
            if self.next_byte()?.is_none() {
                return Ok(SqlToken::Truncated);
            }
            if !is_first && part == tag {
                return Ok(match content.len() > VALUE_BYTES_MAX {
                    true => SqlToken::Oversized,
                    false => SqlToken::Quoted { quote: b'$', content },
                });
            }
            push_limited(&mut content, if is_first { b"" } else { b"$" });
            push_limited(&mut content, &part);
            is_first = false;
        }
    }
}

/// Resolves the escape sequences in a value of `COPY`.
pub(super) fn unescaped(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = memchr::memchr(b'\\', rest) {
        out.extend_from_slice(rest.get(..at).unwrap_or_default());
        out.extend(rest.get(at + 1).copied().map(escaped_byte));
        rest = rest.get(at + 2..).unwrap_or_default();
    }
    out.extend_from_slice(rest);
    out
}

/// Returns the byte that a backslash followed by `byte` stands for.
fn escaped_byte(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'v' => 11,
        b'f' => 12,
        b'0' => 0,
        b'Z' => 26,
        other => other,
    }
}
