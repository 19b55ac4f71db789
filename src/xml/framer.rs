//! The framer splits a stream into its header, its stanzas and its end, and rejects everything that
//! RFC 6120 §11 forbids.
//!
//! When more bytes arrive, the framer continues where it stopped. Text is scanned only once; a tag
//! that arrives in pieces is scanned twice. An element is copied only if namespace declarations of
//! the stream header have to be added to it. The framer's memory does not grow with the stream. The
//! content of an element is read by `assembly`.

use bytes::{Buf, Bytes, BytesMut};

use crate::assembly::{Assembly, ElementProgress};
use crate::characters::is_space;
use crate::error::XmlError;
use crate::head::{Header, Raw};
use crate::header;
use crate::limits::Limits;
use crate::tag::{self, EndOfTag, Kind, Reader};

/// A part of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The stream header.
    Open(Box<Header>),
    /// A complete first-level element.
    Element(Raw),
    /// End of the stream.
    Close,
}

/// Validating parser of one stream.
#[derive(Debug)]
pub struct Framer {
    limits: Limits,
    state: State,
    /// The first-level element that is being read.
    assembly: Assembly,
    /// State of the search for a tag's closing `>`. Used for the stream header and for the end tag
    /// `</stream:stream>`.
    tag: EndOfTag,
    root: header::Root,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing was read yet.
    Start,
    /// The stream was restarted, and the framer waits for the new header. White space before the
    /// header is skipped, because clients may send a line break after the last element of the
    /// former stream.
    Again,
    /// The XML declaration was read, or there is none. The header follows.
    Prolog,
    /// The header was read. Elements or the end of the stream follow.
    Stream,
    /// The header was the empty tag `<stream:stream/>`, which also ends the stream. The next call
    /// returns [`Frame::Close`].
    Ending,
    /// After the end: further bytes are ignored.
    Ended,
    /// An error was found. All further calls return it again.
    Broken(XmlError),
}

/// Reads only the outer tags of an element that a framer has accepted before. The result knows
/// nothing of children and text. Returns `None` if `bytes` are not between a start tag and its end tag.
#[doc(hidden)]
pub fn skim(bytes: &Bytes) -> Option<Raw> {
    let mut assembly = Assembly::default();
    assembly.step(bytes, &Limits::passed(), &header::Root::default()).ok()?;
    assembly.skip_content(bytes)
}

impl Framer {
    /// Framer for a new stream.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            state: State::Start,
            assembly: Assembly::default(),
            tag: EndOfTag::default(),
            root: header::Root::default(),
        }
    }

    /// Creates a framer for XML that has no stream header, such as the payload of a stanza. The
    /// input must begin directly with elements.
    pub fn inside(limits: Limits) -> Self {
        Self { state: State::Stream, ..Self::new(limits) }
    }

    /// Creates a framer that reads the children of an element, the parent. `declared` lists the
    /// namespace declarations of the parent, as pairs of prefix and namespace (as written in the
    /// XML). A child that uses one of these prefixes gets a copy of the declaration.
    pub(super) fn within_declarations<'a>(
        limits: Limits,
        declared: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        Self { root: header::Root::declaring(declared), ..Self::inside(limits) }
    }

    /// Replaces the limits. The new limits apply immediately, even to an element that is partly
    /// read.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Resets the framer for a stream restart, so that it reads a new header next
    /// (RFC 6120 §4.3.3). The caller owns the input buffer, and decides whether to keep the unread
    /// bytes.
    pub fn restart(&mut self) {
        *self = Self { state: State::Again, ..Self::new(self.limits) };
    }

    /// Removes the next complete part of the stream from `buffer`, and returns it. Returns `None`
    /// if more bytes are needed.
    ///
    /// # Errors
    /// [`XmlError`]; all later calls return the same error.
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, XmlError> {
        let found = match self.state {
            State::Broken(error) => return Err(error),
            State::Ended => {
                buffer.clear();
                return Ok(None);
            }
            State::Ending => {
                self.state = State::Ended;
                return Ok(Some(Frame::Close));
            }
            State::Start | State::Again | State::Prolog => self.opening(buffer),
            State::Stream => self.element(buffer),
        };
        found.inspect_err(|error| self.state = State::Broken(*error))
    }

    fn opening(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, XmlError> {
        if self.state == State::Again {
            self.skip_spaces(buffer);
            if buffer.is_empty() {
                return Ok(None);
            }
            self.state = State::Start;
        }
        if self.state == State::Start {
            match header::declaration(buffer)? {
                header::Prolog::Cut if buffer.len() > self.limits.stanza_bytes_max => {
                    return Err(XmlError::TooLarge);
                }
                header::Prolog::Cut => return Ok(None),
                header::Prolog::Ends(length) => buffer.advance(length),
            }
            self.state = State::Prolog;
        }
        self.skip_spaces(buffer);
        match (buffer.first(), buffer.get(1)) {
            (None, _) | (Some(b'<'), None) => return Ok(None),
            (Some(b'<'), Some(b'!' | b'?')) => return Err(XmlError::Restricted),
            (Some(b'<'), Some(next)) if tag::may_follow(*next) => {}
            (Some(_), _) => return Err(XmlError::NotWellFormed),
        }
        let Some(length) = self.tag.find(buffer) else {
            return self.wait(buffer);
        };
        self.within(length)?;
        self.tag = EndOfTag::default();
        let tag = buffer.split_to(length);
        let (header, root, kind) = header::read(&tag, &self.limits)?;
        self.root = root;
        self.state = if kind == Kind::Empty { State::Ending } else { State::Stream };
        Ok(Some(Frame::Open(Box::new(header))))
    }

    fn element(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, XmlError> {
        if self.assembly.is_empty() {
            self.skip_spaces(buffer);
            match buffer.first() {
                None => return Ok(None),
                Some(b'<') => {}
                Some(_) => return Err(XmlError::TextBetweenStanzas),
            }
            if buffer.starts_with(b"</") {
                return self.end(buffer);
            }
        }
        loop {
            let found = self.assembly.step(buffer, &self.limits, &self.root);
            if found.is_err() && self.assembly.inherit(buffer, &self.root) {
                continue;
            }
            match found? {
                ElementProgress::Part => self.within(self.assembly.length())?,
                ElementProgress::Incomplete => return self.wait(buffer),
                ElementProgress::Complete => {
                    self.within(self.assembly.length())?;
                    return Ok(self.assembly.take_element(buffer).map(Frame::Element));
                }
            }
        }
    }

    /// Reads `</stream:stream>`.
    fn end(&mut self, buffer: &mut BytesMut) -> Result<Option<Frame>, XmlError> {
        let Some(length) = self.tag.find(buffer) else {
            return self.wait(buffer);
        };
        self.tag = EndOfTag::default();
        let tag = buffer.split_to(length);
        let mut reader = Reader::new(&tag, 0);
        let (_, name) = reader.open()?;
        reader.close()?;
        if name.whole.of(&tag) != self.root.name() {
            return Err(XmlError::NotWellFormed);
        }
        self.state = State::Ended;
        Ok(Some(Frame::Close))
    }

    fn skip_spaces(&self, buffer: &mut BytesMut) {
        let spaces = buffer.iter().take_while(|byte| is_space(**byte)).count();
        buffer.advance(spaces);
    }

    /// Checks the size of the incomplete part of the stream in `buffer`. Returns
    /// [`XmlError::TooLarge`] if the buffer already exceeds the size limit. Otherwise returns
    /// `None`, which tells the framer's caller to read more bytes.
    fn wait(&self, buffer: &BytesMut) -> Result<Option<Frame>, XmlError> {
        self.within(buffer.len()).map(|()| None)
    }

    fn within(&self, bytes: usize) -> Result<(), XmlError> {
        if bytes > self.limits.stanza_bytes_max { Err(XmlError::TooLarge) } else { Ok(()) }
    }
}
