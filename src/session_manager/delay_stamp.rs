//! Tells a client that resumes its session when the messages that have waited for it came
//! (XEP-0203). Without that, it shows them as new, and an old call rings.

use std::time::SystemTime;

use bytes::Bytes;
use jabiru_xml::element::Element;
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
