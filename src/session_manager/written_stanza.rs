//! Reads stanzas that this server has serialised, without parsing them.

/// An attribute of a stanza that this server has written, still escaped; empty if it has none.
/// `start` is what precedes the value, with the quote, such as ` from='`.
pub fn written_attribute<'a>(stanza: &'a [u8], start: &[u8]) -> &'a [u8] {
    let tag = memchr::memchr(b'>', stanza).and_then(|end| stanza.get(..end)).unwrap_or(stanza);
    let mut parts = memchr::memchr_iter(b'\'', tag).map(|quote| tag.split_at(quote + 1));
    let Some((_, rest)) = parts.find(|(before, _)| before.ends_with(start)) else { return &[] };
    memchr::memchr(b'\'', rest).and_then(|end| rest.get(..end)).unwrap_or(rest)
}
