//! Tells a client that resumes its session when the messages that have waited for it came
//! (XEP-0203). Without that, it shows them as new, and an old call rings.

use std::time::SystemTime;

use bytes::Bytes;
use jabiru_xml::element::Element;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::date::utc_millis;
use jabiru_xmpp::namespaces::{CLIENT, DELAY};

const END: &[u8] = b"</message>";

/// A message that this server has written, with a `<delay/>` from `domain`. `None` for other
/// stanzas, and for a message that has its time already, such as one from a room's history.
pub(super) fn stamped(stanza: &[u8], domain: &str, came: SystemTime) -> Option<Bytes> {
    let open = stanza.strip_suffix(END)?;
    if memchr::memmem::find(open, b"<delay ").is_some() {
        return None;
    }
    let delay = Element::new("delay", DELAY).attr("from", domain).attr("stamp", utc_millis(came));
    Some([open, &delay.to_bytes(CLIENT), END].concat().into())
}

/// A client's `message`, whose content is `payload`, without the `<delay/>` elements that the client
/// may add when it sends the message again. `None` if it has none.
pub(super) fn unstamped(message: &[u8], payload: &Bytes) -> Option<Vec<u8>> {
    memchr::memmem::find(payload, DELAY.as_bytes())?;
    let mut kept = Vec::with_capacity(message.len());
    let mut rest = message;
    for child in pieces(payload).ok()? {
        let (before, from_child) =
            rest.split_at_checked(memchr::memmem::find(rest, &child.bytes)?)?;
        rest = from_child.get(child.bytes.len()..)?;
        kept.extend_from_slice(before);
        if !child.is("delay", DELAY, CLIENT) {
            kept.extend_from_slice(&child.bytes);
        }
    }
    kept.extend_from_slice(rest);
    Some(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_delays_of_the_message_itself_are_removed() {
        let delay = "<delay xmlns='urn:xmpp:delay' stamp='2027-01-01T00:00:00Z'/>";
        let message = |content: &str| format!("<message to='a@b'>{content}</message>");
        let forwarded = format!("<forwarded xmlns='f'>{delay}</forwarded>");
        for (payload, expected) in [
            ("<body>hi</body>".to_owned(), None),
            (format!("{delay}<body>hi</body>{delay}"), Some("<body>hi</body>")),
            (format!("{forwarded}{delay}"), Some(forwarded.as_str())),
        ] {
            let kept = unstamped(message(&payload).as_bytes(), &payload.into());
            assert_eq!(kept, expected.map(|content| message(content).into_bytes()));
        }
    }
}
