//! Splits a payload (the content of a stanza or of another element) into its elements. The bytes of
//! each element have the same meaning in any context, so that the element can be stored and
//! forwarded unchanged.

use bytes::{Bytes, BytesMut};

use crate::error::XmlError;
use crate::framer::{Frame, Framer};
use crate::head::Raw;
use crate::limits::Limits;

/// Maximum number of child elements that can inherit namespace declarations from their parent. If a
/// parent has more child elements, none of them inherits a declaration.
///
/// The function [`children`] inserts the inherited declarations into a child element. That is
/// costly: the child grows by up to 1 KiB, and the payload is copied for each insertion. This is an
/// unmeasured default: stanzas have few children.
const INHERITING_MAX: u32 = 16;

/// Splits a payload into its elements, and leaves out the white space between them. The payload
/// must already have been validated by the stream parser (`framer`).
///
/// # Errors
/// [`XmlError`] if there is text between the elements, or if an element uses a prefix that it does
/// not declare, so that its bytes alone have no meaning.
pub fn pieces(payload: &Bytes) -> Result<Vec<Raw>, XmlError> {
    split_elements(payload, Framer::inside(Limits::passed()))
}

/// Splits the content of `parent` into its child elements, as [`pieces`] does. If a child uses a
/// prefix that only `parent` declares, the declaration is copied into that child.
///
/// # Errors
/// As [`pieces`]. Also fails if a child needs a declaration from `parent`, and `parent` has more
/// than `INHERITING_MAX` children in total.
pub fn children(parent: &Raw) -> Result<Vec<Raw>, XmlError> {
    let own =
        parent.attributes().filter_map(|(name, uri)| Some((name.strip_prefix("xmlns:")?, uri)));
    let own = own.filter(|_| parent.head.children <= INHERITING_MAX);
    split_elements(&parent.content(), Framer::within_declarations(Limits::passed(), own))
}

fn split_elements(payload: &Bytes, mut framer: Framer) -> Result<Vec<Raw>, XmlError> {
    let mut buffer = BytesMut::from(&payload[..]);
    let mut pieces = Vec::new();
    while let Some(frame) = framer.next(&mut buffer)? {
        match frame {
            Frame::Element(raw) => pieces.push(raw),
            Frame::Open(_) | Frame::Close => return Err(XmlError::NotWellFormed),
        }
    }
    match buffer.iter().all(u8::is_ascii_whitespace) {
        true => Ok(pieces),
        false => Err(XmlError::NotWellFormed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(payload: &'static str, expected: &[&str]) {
        let pieces = pieces(&Bytes::from_static(payload.as_bytes())).expect("whole elements");
        let texts: Vec<_> =
            pieces.iter().map(|raw| String::from_utf8_lossy(&raw.bytes).into_owned()).collect();
        assert_eq!(texts, expected, "{payload}");
    }

    #[test]
    fn each_element_is_a_piece() {
        check("", &[]);
        check(" <a/>\n<b xmlns='u'><c/>t</b> ", &["<a/>", "<b xmlns='u'><c/>t</b>"]);
        check("<p:a xmlns:p='u' p:x='1'/>", &["<p:a xmlns:p='u' p:x='1'/>"]);
    }

    #[test]
    fn children_have_the_declarations_that_they_use() {
        let check = |element: &str, expected: &[&str]| {
            let element = pieces(&Bytes::copy_from_slice(element.as_bytes())).expect("an element");
            let children = children(&element[0]).expect("whole elements");
            let texts: Vec<_> = children.iter().map(|raw| raw.bytes.to_vec()).collect();
            let expected: Vec<_> = expected.iter().map(|text| text.as_bytes().to_vec()).collect();
            assert_eq!(texts, expected);
        };
        check("<a xmlns:p='u'><b/><p:c/></a>", &["<b/>", "<p:c xmlns:p='u'/>"]);
        check("<a xmlns:p='u'><b><p:c/></b></a>", &["<b xmlns:p='u'><p:c/></b>"]);
        check("<a xmlns:p='u'><p:c xmlns:p='v'/></a>", &["<p:c xmlns:p='v'/>"]);
        check("<a xmlns:p='u'><b p:x='1'/></a>", &["<b xmlns:p='u' p:x='1'/>"]);
        let many = format!("<a xmlns:p='u'>{}</a>", "<p:c/>".repeat(17));
        assert!(children(&pieces(&many.into()).expect("an element")[0]).is_err());
    }

    #[test]
    fn text_and_elements_with_undeclared_prefixes_are_refused() {
        for payload in ["<p:a/>", "<a p:x='1'/>", "<a/>text", "text", "<a>", "</a>"] {
            assert!(pieces(&Bytes::from_static(payload.as_bytes())).is_err(), "{payload}");
        }
    }
}
