//! Reads stanzas that this server has serialised, without parsing them.

use bytes::Bytes;
use jabiru_xmpp::kind::StanzaClass;
use jabiru_xmpp::stanza::Stanza;

/// Prefix of the id of a push: an IQ that tells a session of a change of its roster or block list.
pub const PUSH_ID_START: &str = "push-";

/// Returns the value of an attribute, still escaped, from a stanza that this server has written. Empty if the
/// attribute is missing. `start` is the text before the value, such as ` from='`, and must end with `='`.
pub fn written_attribute<'a>(stanza: &'a [u8], start: &[u8]) -> &'a [u8] {
    let tag = memchr::memchr(b'>', stanza).and_then(|end| stanza.get(..end)).unwrap_or(stanza);
    let mut parts = memchr::memchr_iter(b'=', tag).filter_map(|at| tag.split_at_checked(at + 2));
    let Some((_, rest)) = parts.find(|(before, _)| before.ends_with(start)) else { return &[] };
    memchr::memchr(b'\'', rest).and_then(|end| rest.get(..end)).unwrap_or(rest)
}

/// The bare JID in the `from` of a stanza that this server has written. Empty if it has none.
pub(crate) fn written_sender(stanza: &[u8]) -> &[u8] {
    written_attribute(stanza, b" from='").split(|byte| *byte == b'/').next().unwrap_or_default()
}

/// All that follows the first tag of `xml`.
pub(crate) fn behind_tag(xml: &[u8]) -> &[u8] {
    memchr::memchr(b'>', xml).and_then(|end| xml.get(end + 1..)).unwrap_or_default()
}

/// [`Stanza::is_temporary_refusal`] for a written stanza. A room's `not-acceptable` counts too: it says that
/// the sender has to enter again. Only a message of type `error` is parsed.
pub fn is_temporary_message_error(stanza: &Bytes) -> bool {
    let is_temporary = |error: Stanza| {
        error.is_temporary_refusal()
            || error.from.is_some_and(|from| from.resource().is_none())
                && memchr::memmem::find(&error.payload, b"<not-acceptable").is_some()
    };
    StanzaClass::of(stanza).is_message()
        && written_attribute(stanza, b" type='") == b"error"
        && Stanza::parse_to_inspect(stanza.clone()).is_ok_and(is_temporary)
}

/// Whether `stanza` is an IQ of type `get` or `set`.
pub fn is_request(stanza: &[u8]) -> bool {
    StanzaClass::of(stanza).is_iq()
        && matches!(written_attribute(stanza, b" type='"), b"get" | b"set")
}

/// Whether `stanza` is an answer to a session's IQ request, or a push of its roster or block list. Such a
/// stanza must not go to the client's next session, which would mistake it for the answer to its own request
/// with the same id, or for the latest state of the list.
pub fn is_answer_or_push(stanza: &[u8], account: &str) -> bool {
    StanzaClass::of(stanza).is_iq()
        && match written_attribute(stanza, b" type='") {
            b"result" | b"error" => true,
            _ => {
                written_attribute(stanza, b" from='") == account.as_bytes()
                    && written_attribute(stanza, b" id='").starts_with(PUSH_ID_START.as_bytes())
            }
        }
}
