//! Any bytes on a stream, cut anywhere: the framer must agree with rxml, and the stanzas that it
//! accepts must stay well-formed when they are written again.

#[path = "../../tests/c2s/stream_protocol/compare.rs"]
mod compare;

use bytes::BytesMut;
use jabiru::xml::element::Element;
use jabiru::xml::framer::{Frame, Framer};
use jabiru::xml::limits::Limits;
use jabiru::xmpp::namespaces::CLIENT;
use jabiru::xmpp::stanza::Stanza;

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    let cuts: Vec<usize> = (0..data.len()).step_by(data.len() % 16 + 1).collect();
    let stream = [compare::HEADER.as_bytes(), data].concat();
    // XML 1.0 allows these characters in names (production 4), but rxml 0.14 does not
    let is_disputed = |character: char| ('\u{FDF0}'..='\u{FFFD}').contains(&character);
    if !data.utf8_chunks().any(|chunk| chunk.valid().contains(is_disputed)) {
        compare::compare(&stream, &cuts);
    }
    compare::parse_with_framer(data, &cuts);

    let (mut framer, mut input) = (Framer::new(Limits::client()), BytesMut::from(&stream[..]));
    while let Ok(Some(frame)) = framer.next(&mut input) {
        let Frame::Element(raw) = frame else { continue };
        if let Ok(element) = Element::parse(&raw.bytes, CLIENT) {
            super::assert_one_element(&element.to_bytes(CLIENT));
        }
        if let Ok(stanza) = Stanza::parse_bytes(raw.bytes) {
            super::assert_one_element(&stanza.write());
        }
    }
}
