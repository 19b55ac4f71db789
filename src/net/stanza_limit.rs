//! The largest stanza that one side of a stream accepts, which it announces to the other side
//! (XEP-0478). A larger stanza ends the stream, so a peer that knows the limit does not send one.

use jabiru_xml::element::Element;
use jabiru_xmpp::namespaces::STREAM_LIMITS;

/// The smallest valid limit, in bytes: every server must accept stanzas of this size (RFC 6120
/// §13.12).
pub const SMALLEST: usize = 10_000;

/// Used instead of a limit if the peer announces none.
pub const UNKNOWN: usize = usize::MAX;

/// Returns the XML element that announces `stanza_bytes_max` as the size limit. The element is part
/// of the stream features, or of the request for a bidirectional stream.
pub fn write(stanza_bytes_max: usize) -> String {
    format!("<limits xmlns='{STREAM_LIMITS}'><max-bytes>{stanza_bytes_max}</max-bytes></limits>")
}

/// Returns the limit in bytes that the peer announces in one of `elements`, or `None` if it
/// announces no limit. A limit below [`SMALLEST`] is raised to that value.
pub fn read<'a>(mut elements: impl Iterator<Item = &'a Element>) -> Option<usize> {
    let limits = elements.find(|element| element.is("limits", STREAM_LIMITS))?;
    let bytes: usize = limits.find("max-bytes", STREAM_LIMITS)?.own_text().trim().parse().ok()?;
    Some(bytes.max(SMALLEST))
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::namespaces::SERVER;

    use super::*;

    #[test]
    fn limit_is_found_and_never_too_small() {
        let read = |xml: &str| {
            let elements = Element::parse_all(xml.as_bytes(), SERVER).expect("XML");
            super::read(elements.iter())
        };
        assert_eq!(read(&format!("<bidi xmlns='x'/>{}", write(262_144))), Some(262_144));
        assert_eq!(read(&write(0)), Some(SMALLEST));
        let idle = "<idle-seconds>60</idle-seconds>";
        let others = [
            String::new(),
            "<limits><max-bytes>20000</max-bytes></limits>".to_owned(),
            format!("<limits xmlns='{STREAM_LIMITS}'>{idle}</limits>"),
            write(20_000).replace("20000", "many"),
        ];
        for xml in others {
            assert_eq!(read(&xml), None, "{xml}");
        }
    }
}
