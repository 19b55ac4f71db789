//! Reads stanzas that this server has serialised, without parsing them.

/// An attribute of a stanza that this server has written, still escaped; empty if it has none.
/// `start` is what precedes the value, such as ` from='`.
pub fn written_attribute<'a>(stanza: &'a [u8], start: &[u8]) -> &'a [u8] {
    let tag = stanza.split(|byte| *byte == b'>').next().unwrap_or_default();
    let value = memchr::memmem::find(tag, start).and_then(|at| tag.get(at + start.len()..));
    value.and_then(|value| value.split(|byte| *byte == b'\'').next()).unwrap_or_default()
}
