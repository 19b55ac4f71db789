//! Parses the same bytes with the framer and with rxml, a parser of another project, and compares
//! the results. Used by `framer_and_rxml` and by the fuzz target.

#![allow(dead_code, unreachable_pub)]

use bytes::BytesMut;
use jabiru::xml::error::XmlError;
use jabiru::xml::framer::{Frame, Framer};
use jabiru::xml::limits::Limits;
use rxml::{Event, Options, Parse, Parser, WithOptions};

pub const HEADER: &str = "<stream:stream xmlns='jabber:client' \
    xmlns:stream='http://etherx.jabber.org/streams' to='example.org' version='1.0'>";

/// The parts of a first-level element that both parsers report. Attributes are sorted by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedElement {
    pub ns: String,
    pub name: String,
    pub attributes: Vec<(String, String)>,
}

/// The elements that our framer accepts, and the error that ended the stream. `cuts`: where the
/// input is divided into chunks.
pub fn parse_with_framer(bytes: &[u8], cuts: &[usize]) -> (Vec<ParsedElement>, Option<XmlError>) {
    let mut framer = Framer::new(Limits::client());
    let mut buffer = BytesMut::new();
    let mut elements = Vec::new();
    let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut % (bytes.len() + 1)).collect();
    cuts.extend([0, bytes.len()]);
    cuts.sort_unstable();
    for pair in cuts.windows(2) {
        buffer.extend_from_slice(&bytes[pair[0]..pair[1]]);
        loop {
            match framer.next(&mut buffer) {
                Ok(None) => break,
                Ok(Some(Frame::Open(_))) => {}
                Ok(Some(Frame::Close)) => return (elements, None),
                Ok(Some(Frame::Element(raw))) => {
                    // only names without a prefix can be compared, because rxml has resolved the
                    // others
                    let plain = raw
                        .attributes()
                        .filter(|(name, _)| !name.contains(':') && *name != "xmlns");
                    let names: Vec<String> = plain.map(|(name, _)| name.to_owned()).collect();
                    let value = |name: String| {
                        let value =
                            raw.attribute(&name).expect("the attribute exists").into_owned();
                        (name, value)
                    };
                    let mut attributes: Vec<_> = names.into_iter().map(value).collect();
                    attributes.sort();
                    let ns = raw.ns("jabber:client").into_owned();
                    elements.push(ParsedElement { ns, name: raw.name().to_owned(), attributes });
                }
                Err(error) => return (elements, Some(error)),
            }
        }
    }
    (elements, None)
}

/// The elements that rxml accepts.
pub fn parse_with_rxml(bytes: &[u8]) -> Vec<ParsedElement> {
    let options = Options { max_token_length: 1 << 20, ..Options::default() };
    let mut parser = Parser::with_options(options);
    let mut rest = bytes;
    let mut elements = Vec::new();
    let mut depth = 0;
    let mut current = None;
    while let Ok(Some(event)) = parser.parse(&mut rest, false) {
        match event {
            Event::StartElement(_, (ns, name), attributes) => {
                depth += 1;
                if depth == 2 {
                    let plain = attributes.iter().filter(|((ns, _), _)| ns.as_str().is_empty());
                    let plain = plain.map(|((_, name), value)| (name.to_string(), value.clone()));
                    let mut attributes: Vec<_> = plain.collect();
                    attributes.sort();
                    let (ns, name) = (ns.as_str().to_owned(), name.to_string());
                    current = Some(ParsedElement { ns, name, attributes });
                }
            }
            Event::EndElement(_) => {
                depth -= 1;
                if depth == 1 {
                    elements.extend(current.take());
                }
            }
            _ => {}
        }
    }
    elements
}

/// Whether our framer may refuse what rxml accepts: because of a limit, or because XMPP forbids it.
fn may_refuse(error: XmlError) -> bool {
    match error {
        XmlError::TextBetweenStanzas
        | XmlError::TooLarge
        | XmlError::TooDeep
        | XmlError::TooManyAttributes
        | XmlError::TooManyNamespaces
        | XmlError::TooManyElements
        | XmlError::UnsupportedEncoding
        | XmlError::UnsupportedVersion => true,
        XmlError::NotWellFormed | XmlError::Restricted => false,
    }
}

/// Checks that our framer accepts nothing that rxml refuses, and refuses only what it must.
///
/// # Panics
///
/// If the results differ.
pub fn compare(bytes: &[u8], cuts: &[usize]) {
    if bytes.windows(2).any(|two| two[0] == b'\r' && two[1] != b'\n') {
        // rxml 0.14 refuses a bare carriage return before other text of an
        // attribute, which is a space there (XML 1.0 §2.11 and §3.3.3)
        return;
    }
    let (ours, error) = parse_with_framer(bytes, cuts);
    let theirs = parse_with_rxml(bytes);
    let common = ours.len().min(theirs.len());
    let text = String::from_utf8_lossy(bytes);
    assert_eq!(ours[..common], theirs[..common], "parsed differently: {text}");
    assert!(ours.len() <= theirs.len(), "accepted, but rxml refuses: {:?} of {text}", ours.last());
    let is_wrongly_refused = ours.len() < theirs.len() && !error.is_some_and(may_refuse);
    assert!(!is_wrongly_refused, "{error:?}, but rxml reads {:?} of {text}", theirs.last());
}
