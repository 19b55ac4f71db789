//! Reads one complete tag, from `<` to `>`: its name and its attributes. Prefixes are resolved in
//! `namespaces`.

use bytes::BytesMut;

use crate::characters::{self, Step, is_name, is_name_start, is_space};
use crate::error::XmlError;
use crate::head::Span;

/// A name as written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QName {
    /// Prefix, colon and local name.
    pub whole: Span,
    /// The prefix; empty if there is none.
    pub prefix: Span,
    /// The local name.
    pub local: Span,
}

/// Kind of a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `<a>`
    Start,
    /// `<a/>`
    Empty,
    /// `</a>`
    End,
}

/// Reads the parts of a tag one after the other.
pub struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

/// State of an incremental search for the `>` that ends a tag. When more bytes arrive, the search
/// continues where it stopped. A `>` within quotes is skipped.
#[derive(Debug, Clone, Copy, Default)]
pub struct EndOfTag {
    quote: Option<u8>,
    searched: usize,
}

/// Whether `byte` may follow the `<` of a start or end tag. All non-ASCII bytes pass, because the
/// name is validated later.
pub fn may_follow(byte: u8) -> bool {
    byte == b'/' || !byte.is_ascii() || is_name_start(char::from(byte))
}

/// Copies the start tag at the beginning of `bytes` as an element without content, so that it can
/// be parsed alone. Returns `None` if the tag is incomplete.
#[doc(hidden)]
pub fn as_empty_element(bytes: &[u8]) -> Option<BytesMut> {
    let tag = bytes.get(..EndOfTag::default().find(bytes)? - 1)?;
    let mut element = BytesMut::with_capacity(tag.len() + 2);
    element.extend_from_slice(tag.strip_suffix(b"/").unwrap_or(tag));
    element.extend_from_slice(b"/>");
    Some(element)
}

impl EndOfTag {
    /// Whether [`Self::find`] was called for this tag and has not found its end.
    pub fn is_sought(&self) -> bool {
        self.searched > 0
    }

    /// Returns the length of the tag at the start of `bytes`, or `None` if more bytes are needed.
    /// Repeated calls do not examine the same bytes again.
    pub fn find(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(rest) = bytes.get(self.searched..).filter(|rest| !rest.is_empty()) {
            let found = match self.quote {
                Some(quote) => memchr::memchr(quote, rest),
                None => memchr::memchr3(b'>', b'"', b'\'', rest),
            };
            let Some(found) = found else {
                self.searched = bytes.len();
                return None;
            };
            self.searched += found + 1;
            match (self.quote, rest.get(found)) {
                (Some(_), _) => self.quote = None,
                (None, Some(b'>')) => return Some(self.searched),
                (None, quote) => self.quote = quote.copied(),
            }
        }
        None
    }

    /// Searches for the end of a CDATA section whose text begins at `start`. Returns the position
    /// after the closing `]]>`, or `None` if more bytes are needed.
    pub fn find_data_end(&mut self, bytes: &[u8], start: usize) -> Option<usize> {
        let from = self.searched.max(start);
        let found = bytes.get(from..).and_then(|rest| memchr::memmem::find(rest, b"]]>"));
        // the last two bytes may be the beginning of `]]>`
        self.searched = bytes.len().saturating_sub(2);
        found.map(|found| from + found + 3)
    }
}

impl<'a> Reader<'a> {
    /// Starts reading the tag whose `<` is at `start`.
    pub fn new(bytes: &'a [u8], start: usize) -> Self {
        Self { bytes, at: start }
    }

    /// Reads `<name` or `</name`. A self-closing tag is also reported as [`Kind::Start`], because
    /// its `/>` is only read later, by [`Self::attribute`].
    ///
    /// # Errors
    /// [`XmlError::NotWellFormed`].
    pub fn open(&mut self) -> Result<(Kind, QName), XmlError> {
        self.expect(b'<')?;
        let kind = if self.peek() == Some(b'/') {
            self.at += 1;
            Kind::End
        } else {
            Kind::Start
        };
        Ok((kind, self.qname()?))
    }

    /// Reads the rest of an end tag.
    ///
    /// # Errors
    /// [`XmlError::NotWellFormed`].
    pub fn close(&mut self) -> Result<(), XmlError> {
        self.spaces();
        self.expect(b'>')
    }

    /// Reads the next attribute, or the end of the tag.
    ///
    /// # Errors
    /// [`XmlError`] for an invalid attribute.
    pub fn attribute(&mut self) -> Result<Next, XmlError> {
        let spaces = self.spaces();
        match self.peek() {
            Some(b'>') => {
                self.at += 1;
                Ok(Next::End(Kind::Start))
            }
            Some(b'/') => {
                self.at += 1;
                self.expect(b'>')?;
                Ok(Next::End(Kind::Empty))
            }
            _ if spaces == 0 => Err(XmlError::NotWellFormed),
            _ => {
                let name = self.qname()?;
                self.spaces();
                self.expect(b'=')?;
                self.spaces();
                Ok(Next::Attribute(name, self.value()?))
            }
        }
    }

    /// Offset of the first byte that has not been read yet.
    pub fn at(&self) -> usize {
        self.at
    }

    fn value(&mut self) -> Result<Span, XmlError> {
        let quote = self.peek().filter(|byte| matches!(byte, b'"' | b'\''));
        let quote = quote.ok_or(XmlError::NotWellFormed)?;
        let start = self.at + 1;
        let rest = self.bytes.get(start..).unwrap_or_default();
        let length = memchr::memchr(quote, rest).ok_or(XmlError::NotWellFormed)?;
        let mut value = rest.get(..length).unwrap_or_default();
        while let Some(first) = value.first() {
            let step = match first {
                b']' | b'\t' | b'\n' | b'\r' => Step::Character(1),
                b'&' => characters::reference(value)?,
                0x80.. => characters::wide(value)?,
                _ => Step::Character(characters::plain_run(value)),
            };
            match step {
                Step::Character(0) | Step::Cut => return Err(XmlError::NotWellFormed),
                Step::Character(length) => value = value.get(length..).unwrap_or_default(),
            }
        }
        self.at = start + length + 1;
        Ok(Span::new(start..start + length))
    }

    fn qname(&mut self) -> Result<QName, XmlError> {
        let start = self.at;
        let first = self.ncname()?;
        if self.peek() != Some(b':') {
            let prefix = Span::new(start..start);
            return Ok(QName { whole: first, prefix, local: first });
        }
        self.at += 1;
        let local = self.ncname()?;
        Ok(QName { whole: Span::new(start..self.at), prefix: first, local })
    }

    fn ncname(&mut self) -> Result<Span, XmlError> {
        let start = self.at;
        // nearly all names are ASCII only
        if self.peek().is_some_and(|byte| byte.is_ascii_alphabetic()) {
            self.name_run();
        }
        while self.at == start || self.peek().is_some_and(|byte| !byte.is_ascii()) {
            let Some((c, length)) = self.character()? else { break };
            let fits = if self.at == start { is_name_start(c) } else { is_name(c) };
            if !fits {
                break;
            }
            self.at += length;
            self.name_run();
        }
        if self.at == start { Err(XmlError::NotWellFormed) } else { Ok(Span::new(start..self.at)) }
    }

    fn name_run(&mut self) {
        self.at += characters::name_run(self.bytes.get(self.at..).unwrap_or_default());
    }

    /// The next character and its length in bytes; `None` at the end of the bytes.
    fn character(&self) -> Result<Option<(char, usize)>, XmlError> {
        let rest = self.bytes.get(self.at..).unwrap_or_default();
        match rest.first() {
            None => Ok(None),
            Some(byte) if byte.is_ascii() => Ok(Some((char::from(*byte), 1))),
            Some(_) => match characters::wide(rest)? {
                Step::Cut => Err(XmlError::NotWellFormed),
                Step::Character(length) => {
                    let text = rest.get(..length).and_then(|text| std::str::from_utf8(text).ok());
                    Ok(text.and_then(|text| text.chars().next()).map(|c| (c, length)))
                }
            },
        }
    }

    fn spaces(&mut self) -> usize {
        let start = self.at;
        while self.peek().is_some_and(is_space) {
            self.at += 1;
        }
        self.at - start
    }

    fn peek(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    fn expect(&mut self, byte: u8) -> Result<(), XmlError> {
        if self.peek() != Some(byte) {
            return Err(XmlError::NotWellFormed);
        }
        self.at += 1;
        Ok(())
    }
}

/// What `Reader::attribute` has found next in a tag: an attribute, or the end of the tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// An attribute with its raw value.
    Attribute(QName, Span),
    /// The `>` or `/>`.
    End(Kind),
}
