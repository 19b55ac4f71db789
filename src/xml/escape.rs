//! Escaping and unescaping of XML text.

use std::borrow::Cow;

use memchr::memmem::Finder;

use crate::characters::{character_of, run_until};

/// Size up to which an attribute value is written between single quotes, with all markup escaped.
/// This is an unmeasured default, above the size of any address.
const FULLY_ESCAPED_BYTES_MAX: usize = 4 << 10;

/// Appends `text` to `out`, escaped for use between tags.
pub fn escape_text(text: &str, out: &mut Vec<u8>) {
    escape(text, out, may_be_replaced, |byte| match byte {
        b'<' => Some(b"&lt;"),
        b'>' => Some(b"&gt;"),
        b'&' => Some(b"&amp;"),
        // a literal carriage return would be read as a line feed
        b'\r' => Some(b"&#xD;"),
        _ => None,
    });
}

/// Appends `text` to `out`, escaped for an attribute value in single or double quotes. The caller
/// writes the quotes.
pub fn escape_attribute(text: &str, out: &mut Vec<u8>) {
    escape(text, out, may_be_replaced, attribute_reference);
}

/// The reference that stands for a byte in an attribute value, if it gets one.
fn attribute_reference(byte: u8) -> Option<&'static [u8]> {
    match byte {
        b'<' => Some(b"&lt;"),
        b'>' => Some(b"&gt;"),
        b'&' => Some(b"&amp;"),
        b'\'' => Some(b"&apos;"),
        b'"' => Some(b"&quot;"),
        // literal tabs and line breaks would be read as spaces
        b'\t' => Some(b"&#x9;"),
        b'\n' => Some(b"&#xA;"),
        b'\r' => Some(b"&#xD;"),
        _ => None,
    }
}

/// Appends ` name='value'` with the value escaped, or nothing if there is no value.
pub fn write_attribute<'a>(name: &str, value: impl Into<Option<&'a str>>, out: &mut Vec<u8>) {
    let Some(value) = value.into() else { return };
    out.push(b' ');
    out.extend_from_slice(name.as_bytes());
    out.push(b'=');
    write_quoted(value, out);
}

/// Appends an attribute value with its quotes.
///
/// A long value gets only the references that XML requires, between the quotes that it contains
/// less often. So it is hardly longer than it was when it arrived, instead of up to six times.
#[doc(hidden)]
pub fn write_quoted(value: &str, out: &mut Vec<u8>) {
    if value.len() <= FULLY_ESCAPED_BYTES_MAX {
        out.push(b'\'');
        escape_attribute(value, out);
        return out.push(b'\'');
    }
    let count = |quote: u8| memchr::memchr_iter(quote, value.as_bytes()).count();
    let quote = if count(b'\'') > count(b'"') { b'"' } else { b'\'' };
    out.push(quote);
    let is_required = |byte: u8| (byte < b' ') | (byte == b'<') | (byte == b'&') | (byte == quote);
    escape(value, out, is_required, attribute_reference);
    out.push(quote);
}

/// Asks `replace` only about the bytes at which it `stops`.
fn escape(
    text: &str,
    out: &mut Vec<u8>,
    stops: impl Fn(u8) -> bool + Copy,
    replace: impl Fn(u8) -> Option<&'static [u8]>,
) {
    let mut rest = text.as_bytes();
    while let (before, [byte, after @ ..]) = rest.split_at(run_until(rest, stops)) {
        out.extend_from_slice(before);
        out.extend_from_slice(replace(*byte).unwrap_or(&[*byte]));
        rest = after;
    }
    out.extend_from_slice(rest);
}

fn may_be_replaced(byte: u8) -> bool {
    let is_markup = (byte == b'<') | (byte == b'>') | (byte == b'&');
    (byte < b' ') | is_markup | (byte == b'\'') | (byte == b'"')
}

/// Unescapes an attribute value. Resolves entity and character references, and turns literal line
/// breaks and tabs into spaces (XML 1.0 §3.3.3).
pub fn attribute_value(raw: &str) -> Cow<'_, str> {
    // nearly all values need no change
    if run_until(raw.as_bytes(), |byte| (byte < b' ') | (byte == b'&')) == raw.len() {
        return Cow::Borrowed(raw);
    }
    let spaced = raw.replace("\r\n", " ").replace(['\t', '\n', '\r'], " ");
    Cow::Owned(unescape(&spaced).into_owned())
}

/// Quickly checks whether the XML in `bytes` might contain the text `value`, so that the caller can
/// skip parsing most XML. Returns `true` if `value` occurs literally, or with numeric character
/// references in the place of some of its characters.
pub fn may_hold(bytes: &[u8], value: &Finder<'_>) -> bool {
    if bytes.is_empty() {
        return false;
    }
    let mut references = memchr::memchr_iter(b'&', bytes);
    let is_encoded = || value.find(unescape(&String::from_utf8_lossy(bytes)).as_bytes()).is_some();
    value.find(bytes).is_some()
        || (references.any(|at| bytes.get(at + 1) == Some(&b'#')) && is_encoded())
}

/// Resolves the entity and character references in `raw`. An invalid reference is left as it is,
/// but cannot occur in XML that the stream parser (`framer`) has accepted.
pub fn unescape(raw: &str) -> Cow<'_, str> {
    if memchr::memchr(b'&', raw.as_bytes()).is_none() {
        return Cow::Borrowed(raw);
    }
    let mut text = String::with_capacity(raw.len());
    let mut rest = raw;
    while let Some((before, reference)) = rest.split_once('&') {
        text.push_str(before);
        // character data may be full of `&`, so the search for `;` ends at the next one
        let (name, after) = reference.split_at(reference.find([';', '&']).unwrap_or_default());
        match after.strip_prefix(';').and_then(|after| Some((character_of_reference(name)?, after)))
        {
            Some((c, after)) => {
                text.push(c);
                rest = after;
            }
            None => {
                text.push('&');
                rest = reference;
            }
        }
    }
    text.push_str(rest);
    Cow::Owned(text)
}

pub(super) fn character_of_reference(name: &str) -> Option<char> {
    match name {
        "lt" => Some('<'),
        "gt" => Some('>'),
        "amp" => Some('&'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        _ => character_of(name.strip_prefix('#')?.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_text_is_unescaped_to_the_original() {
        for text in ["", "plain", "<&>'\"", "a\r\n\tb", "]]>", "é\u{1F600}&amp;"] {
            let mut out = Vec::new();
            escape_attribute(text, &mut out);
            assert_eq!(unescape(std::str::from_utf8(&out).expect("UTF-8")), text);
            let mut out = Vec::new();
            escape_text(text, &mut out);
            assert_eq!(unescape(std::str::from_utf8(&out).expect("UTF-8")), text);
        }
    }

    #[test]
    fn value_is_found_behind_references_and_only_there() {
        let holds = |xml: &str| may_hold(xml.as_bytes(), &Finder::new("urn:x"));
        assert!(holds("<a xmlns='urn:x'/>"));
        assert!(holds("<a xmlns='&#117;rn&#x0003A;x'/>"));
        assert!(holds("<b><![CDATA[&& &#]]></b><a xmlns='&#117;rn:x'/>"));
        assert!(!holds("<a xmlns='&#117;rn:y'>line&#10;break</a>"));
    }

    #[test]
    fn long_attribute_value_does_not_grow() {
        for (part, quote) in [("\">", '\''), ("'>", '"')] {
            let (long, mut out) = (part.repeat(FULLY_ESCAPED_BYTES_MAX), Vec::new());
            write_attribute("a", format!("{long}{quote}<").as_str(), &mut out);
            let escaped = if quote == '"' { "&quot;" } else { "&apos;" };
            assert!(out == format!(" a={quote}{long}{escaped}&lt;{quote}").as_bytes(), "{part}");
        }
    }

    #[test]
    fn attribute_is_written_if_it_has_a_value() {
        let mut out = Vec::new();
        write_attribute("a", "<'", &mut out);
        write_attribute("b", None::<&str>, &mut out);
        write_attribute("c", Some(""), &mut out);
        assert_eq!(out, b" a='&lt;&apos;' c=''");
    }

    #[test]
    fn references_are_resolved() {
        assert_eq!(unescape("a&#x41;&#66;&lt;"), "aAB<");
        assert_eq!(unescape("&unknown; & &#0;"), "&unknown; & &#0;");
    }
}
