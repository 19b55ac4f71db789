//! Reads and writes the start of a stream: the XML declaration and the root tag (the stream
//! header).
//!
//! A stanza may use a namespace prefix that only the header declares. The stanza then inherits the
//! declaration: the parser copies the declaration into the stanza, so that the stanza can be
//! forwarded to other streams.

use bytes::Bytes;

use crate::characters::is_space;
use crate::error::XmlError;
use crate::escape::{attribute_value, write_attribute};
use crate::head::{Header, Ns};
use crate::limits::Limits;
use crate::namespaces::Scope;
use crate::tag::{Kind, Next, Reader};

const STREAM_URI: &str = "http://etherx.jabber.org/streams";
const DIALBACK_URI: &str = "jabber:server:dialback";

const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// If an XML declaration has not ended after this many bytes, it is rejected. This is an unmeasured
/// default.
const DECLARATION_BYTES_MAX: usize = 256;

/// Maximum total size in bytes of the prefixes and namespaces that are remembered from one header.
/// It limits how much a stanza grows by inheriting them.
///
/// A declaration that does not fit is ignored, and stanzas that need it are rejected. This is an
/// unmeasured default: clients declare only one or two prefixes.
const INHERITED_BYTES_MAX: usize = 1_024;

/// Information from the root tag that is needed to read stanzas.
#[derive(Debug, Default)]
pub struct Root {
    name: Box<str>,
    stream_prefix: Option<Box<str>>,
    dialback_prefix: Option<Box<str>>,
    /// The prefixes that stanzas can inherit from the header, with their namespaces as written.
    declared: Box<[(Box<str>, Box<str>)]>,
}

/// Result of reading the byte order mark and the XML declaration, which may precede the root tag.
#[derive(Debug, PartialEq, Eq)]
pub enum Prolog {
    /// More bytes are needed.
    Cut,
    /// The byte order mark and the XML declaration, if any, have been read. Contains their combined
    /// length in bytes.
    Ends(usize),
}

impl Root {
    /// Name of the root element, as written.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns [`Ns::Stream`] or [`Ns::Dialback`] if the header binds `prefix` to the stream or
    /// dialback namespace, and `None` otherwise. The name of a child of the root, such as
    /// `stream:features`, may use these prefixes without declaring them (RFC 6120 §4.8.5).
    pub fn meaning(&self, prefix: &str) -> Option<Ns> {
        if self.stream_prefix.as_deref() == Some(prefix) {
            Some(Ns::Stream)
        } else if self.dialback_prefix.as_deref() == Some(prefix) {
            Some(Ns::Dialback)
        } else {
            None
        }
    }

    /// Returns `prefix` as an owned string if the header declares that prefix. Returns `None` if
    /// the header does not, or if the declaration was ignored because of the size limit
    /// `INHERITED_BYTES_MAX`.
    pub(super) fn declared(&self, prefix: &str) -> Option<Box<str>> {
        self.declared.iter().find(|(known, _)| **known == *prefix).map(|(known, _)| known.clone())
    }

    /// Builds the `xmlns:` attributes that an element inherits from the header.
    ///
    /// `used` is a prefix that the element uses without declaring it. The result always declares
    /// that prefix. The element may use further prefixes of the header, so the result declares
    /// those too, except:
    /// - the prefixes in `own`, which the element declares itself,
    /// - the stream prefix and the dialback prefix.
    pub(super) fn declarations(&self, used: &str, own: &[&str]) -> String {
        let is_wanted = |prefix: &str| {
            prefix == used || (self.meaning(prefix).is_none() && !own.contains(&prefix))
        };
        let wanted = self.declared.iter().filter(|(prefix, _)| is_wanted(prefix));
        let declaration = |(prefix, uri): &(Box<str>, Box<str>)| {
            let quote = if uri.contains('\'') { '"' } else { '\'' };
            format!(" xmlns:{prefix}={quote}{uri}{quote}")
        };
        wanted.map(declaration).collect()
    }

    /// Creates a `Root` in which an element takes the place of the stream header, for parsing that
    /// element's children. `declared` lists the element's prefixes, each with its namespace as
    /// written in the XML.
    pub(super) fn declaring<'a>(declared: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut root = Self::default();
        declared.for_each(|(prefix, uri)| root.declare(prefix, uri));
        root
    }

    fn declare(&mut self, prefix: &str, uri: &str) {
        let size = |(prefix, uri): &(Box<str>, Box<str>)| prefix.len() + uri.len();
        let new = (prefix.into(), uri.into());
        if self.declared.iter().map(size).sum::<usize>() + size(&new) <= INHERITED_BYTES_MAX {
            let declared = std::mem::take(&mut self.declared);
            self.declared = declared.into_iter().chain([new]).collect();
        }
    }
}

/// Reads the byte order mark and the XML declaration, if present.
///
/// # Errors
/// [`XmlError`] for another encoding or version, or an invalid declaration.
pub fn declaration(bytes: &[u8]) -> Result<Prolog, XmlError> {
    if bytes.starts_with(b"\xFE\xFF") || bytes.starts_with(b"\xFF\xFE") {
        return Err(XmlError::UnsupportedEncoding);
    }
    let bom_length = common_prefix_length(bytes, BYTE_ORDER_MARK);
    if bom_length == bytes.len() && bom_length < BYTE_ORDER_MARK.len() {
        return Ok(Prolog::Cut);
    }
    let bom_length = if bom_length == BYTE_ORDER_MARK.len() { bom_length } else { 0 };
    let rest = bytes.get(bom_length..).unwrap_or_default();
    const OPENING: &[u8] = b"<?xml";
    let seen = common_prefix_length(rest, OPENING);
    if seen < OPENING.len() {
        return Ok(if seen == rest.len() { Prolog::Cut } else { Prolog::Ends(bom_length) });
    }
    let Some(end) = memchr::memmem::find(rest, b"?>") else {
        let too_long = rest.len() > DECLARATION_BYTES_MAX;
        return if too_long { Err(XmlError::NotWellFormed) } else { Ok(Prolog::Cut) };
    };
    let inside = rest.get(OPENING.len()..end).unwrap_or_default();
    check_declaration(std::str::from_utf8(inside).map_err(|_| XmlError::NotWellFormed)?)?;
    Ok(Prolog::Ends(bom_length + end + 2))
}

/// Checks the attributes of an XML declaration, such as ` version='1.0' encoding='UTF-8'
/// standalone='yes'`. They must have this order.
fn check_declaration(inside: &str) -> Result<(), XmlError> {
    let mut expected = ["version", "encoding", "standalone"].into_iter();
    let mut rest = inside;
    let mut has_version = false;
    while !rest.trim_start().is_empty() {
        let trimmed = rest.trim_start_matches(|c: char| c.is_ascii() && is_space(c as u8));
        if trimmed.len() == rest.len() {
            return Err(XmlError::NotWellFormed);
        }
        let (name, after) = trimmed.split_once('=').ok_or(XmlError::NotWellFormed)?;
        let after = after.trim_start();
        let quote = after.chars().next().filter(|c| matches!(c, '\'' | '"'));
        let quote = quote.ok_or(XmlError::NotWellFormed)?;
        let (value, after) =
            after.get(1..).and_then(|v| v.split_once(quote)).ok_or(XmlError::NotWellFormed)?;
        let name = name.trim_end();
        if !expected.any(|known| known == name) {
            return Err(XmlError::NotWellFormed);
        }
        match (name, value) {
            ("version", "1.0") => has_version = true,
            ("version", _) => return Err(XmlError::UnsupportedVersion),
            ("encoding", _) if !value.eq_ignore_ascii_case("utf-8") => {
                return Err(XmlError::UnsupportedEncoding);
            }
            ("standalone", "yes" | "no") | ("encoding", _) => {}
            _ => return Err(XmlError::NotWellFormed),
        }
        rest = after;
    }
    if has_version { Ok(()) } else { Err(XmlError::NotWellFormed) }
}

/// Parses the root tag of a stream. `tag` must contain exactly that tag. The returned [`Kind`] is
/// `Empty` if the tag is self-closing, which also ends the stream.
///
/// # Errors
/// [`XmlError`].
pub fn read(tag: &[u8], limits: &Limits) -> Result<(Header, Root, Kind), XmlError> {
    let mut reader = Reader::new(tag, 0);
    let (kind, name) = reader.open()?;
    if kind == Kind::End {
        return Err(XmlError::NotWellFormed);
    }
    let mut scope = Scope::default();
    let mut seen: Vec<&str> = Vec::new();
    let mut root = Root { name: name.whole.of(tag).into(), ..Root::default() };
    let mut header = Header { name: name.local.of(tag).to_owned(), ..Header::default() };
    let kind = loop {
        let (attribute, value) = match reader.attribute()? {
            Next::End(kind) => break kind,
            Next::Attribute(attribute, value) => (attribute, value),
        };
        let whole = attribute.whole.of(tag);
        if seen.contains(&whole) {
            return Err(XmlError::NotWellFormed);
        }
        if seen.len() >= usize::from(limits.attributes_max) {
            return Err(XmlError::TooManyAttributes);
        }
        seen.push(whole);
        let text = attribute_value(value.of(tag)).into_owned();
        if scope.declare(attribute, value, tag)? {
            match (attribute.prefix.of(tag), text.as_str()) {
                ("", _) => header.default_ns = text,
                (_, STREAM_URI) => root.stream_prefix = Some(attribute.local.of(tag).into()),
                (_, DIALBACK_URI) => root.dialback_prefix = Some(attribute.local.of(tag).into()),
                _ => {}
            }
            if !attribute.prefix.range().is_empty() {
                root.declare(attribute.local.of(tag), value.of(tag));
            }
            continue;
        }
        match whole {
            "to" => header.to = Some(text),
            "from" => header.from = Some(text),
            "id" => header.id = Some(text),
            "version" => header.version = Some(text),
            "xml:lang" => header.lang = Some(text),
            _ => {}
        }
    };
    header.ns = match scope.of_element(name, tag).ok_or(XmlError::NotWellFormed)? {
        Ns::Declared(uri) => attribute_value(uri.of(tag)).into_owned(),
        _ => String::new(),
    };
    Ok((header, root, kind))
}

/// Writes the XML declaration and a stream header with these attributes, which may include
/// namespace declarations. Attributes whose value is `None` are left out.
pub fn write_header(attributes: &[(&str, Option<&str>)]) -> Bytes {
    let mut out = b"<?xml version='1.0'?><stream:stream".to_vec();
    attributes.iter().for_each(|(name, value)| write_attribute(name, *value, &mut out));
    out.push(b'>');
    out.into()
}

fn common_prefix_length(bytes: &[u8], other: &[u8]) -> usize {
    bytes.iter().zip(other).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_written() {
        let attributes = [("xmlns:stream", Some(STREAM_URI)), ("to", None), ("from", Some("a&b"))];
        let expected = format!(
            "<?xml version='1.0'?><stream:stream xmlns:stream='{STREAM_URI}' from='a&amp;b'>"
        );
        assert_eq!(write_header(&attributes), expected);
    }
}
