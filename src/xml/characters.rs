//! Validation of characters by XML 1.0, and of UTF-8.

use crate::error::XmlError;

/// Number of bytes that are checked together. Measured: the compiler generates better code for 32
/// than for 16.
const CHUNK_BYTES: usize = 32;

/// Counts the plain bytes at the start of a text or attribute value. Plain bytes need no further
/// check. Counting stops at a control character (including tabs and line breaks), `<`, `&`, `]`, or
/// a non-ASCII byte.
pub fn plain_run(bytes: &[u8]) -> usize {
    // bytes outside ASCII are negative as signed numbers
    let is_printed = |byte: u8| byte.cast_signed() >= 0x20;
    run_until(bytes, |byte| !is_printed(byte) | (byte == b'<') | (byte == b'&') | (byte == b']'))
}

/// Returns the number of bytes before the first byte that matches the predicate `stops`. Keep the
/// predicate free of branches, so that the compiler can vectorise the loop.
pub fn run_until(bytes: &[u8], stops: impl Fn(u8) -> bool) -> usize {
    let has_stop = |chunk: &[u8; CHUNK_BYTES]| {
        chunk.iter().fold(0, |stop, byte| stop | u8::from(stops(*byte))) != 0
    };
    let (chunks, _) = bytes.as_chunks::<CHUNK_BYTES>();
    let before = CHUNK_BYTES * chunks.iter().position(has_stop).unwrap_or(chunks.len());
    if bytes.len() - before < CHUNK_BYTES && last_chunk(bytes).is_some_and(|last| !has_stop(&last))
    {
        return bytes.len();
    }
    let here = bytes.get(before..).unwrap_or_default();
    before + here.iter().position(|byte| stops(*byte)).unwrap_or(here.len())
}

/// Returns the last [`CHUNK_BYTES`] (32) bytes of a text, so that the caller can scan them in one
/// step. A shorter text is padded by repeating some of its bytes. Returns `None` if the text has
/// fewer than 8 bytes.
#[inline]
fn last_chunk(bytes: &[u8]) -> Option<[u8; CHUNK_BYTES]> {
    const HALF: usize = CHUNK_BYTES / 2;
    const QUARTER: usize = CHUNK_BYTES / 4;
    if let Some(last) = bytes.last_chunk::<CHUNK_BYTES>() {
        return Some(*last);
    }
    let mut chunk = [0; CHUNK_BYTES];
    if let (Some(first), Some(last)) = (bytes.first_chunk::<HALF>(), bytes.last_chunk::<HALF>()) {
        chunk.as_chunks_mut().0.copy_from_slice(&[*first, *last]);
    } else {
        let (first, last) = (bytes.first_chunk::<QUARTER>()?, bytes.last_chunk::<QUARTER>()?);
        chunk.as_chunks_mut().0.copy_from_slice(&[*first, *last, *first, *last]);
    }
    Some(chunk)
}

/// Fast path for validating non-ASCII text. Returns the length in bytes of the run of common
/// non-ASCII characters at the start of `bytes`.
///
/// The common characters are U+0080 to U+07FF and U+1000 to U+CFFF. They cover most alphabets, and
/// XML allows all of them. [`wide`] checks all other non-ASCII characters.
pub fn letters(bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let [0xC2..=0xDF, 0x80..=0xBF, after @ ..]
    | [0xE1..=0xEC, 0x80..=0xBF, 0x80..=0xBF, after @ ..] = rest
    {
        rest = after;
    }
    bytes.len() - rest.len()
}

/// Result of reading one character, or one XML reference such as `&amp;`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// An allowed character, written literally or as an XML reference. Contains its length in the
    /// input, in bytes.
    Character(usize),
    /// The input ends in the middle of a character or a reference.
    Cut,
}

/// Validates the non-ASCII character at the start of `bytes`. Returns its length in bytes, or
/// `Step::Cut` if the input ends within the character.
///
/// # Errors
/// [`XmlError::NotWellFormed`] for invalid UTF-8, or a character that XML forbids.
pub fn wide(bytes: &[u8]) -> Result<Step, XmlError> {
    let length = match bytes.first() {
        Some(0xC2..=0xDF) => 2,
        Some(0xE0..=0xEF) => 3,
        Some(0xF0..=0xF4) => 4,
        _ => return Err(XmlError::NotWellFormed),
    };
    let window = bytes.get(..length).unwrap_or(bytes);
    match std::str::from_utf8(window) {
        Ok(text) if text.chars().all(is_character) => Ok(Step::Character(length)),
        Err(error) if error.error_len().is_none() && window.len() < length => Ok(Step::Cut),
        _ => Err(XmlError::NotWellFormed),
    }
}

/// Maximum length of an XML character reference or entity reference, in bytes. A longer one is
/// rejected. The limit is enough for `&#x10FFFF;` with six leading zeros.
const REFERENCE_BYTES_MAX: usize = 16;

/// Reads one reference, such as `&amp;` or `&#x41;`. `bytes` start with the `&`.
///
/// # Errors
/// [`XmlError::Restricted`] for an entity that is not predefined; [`XmlError::NotWellFormed`] for
/// anything that is not a reference.
pub fn reference(bytes: &[u8]) -> Result<Step, XmlError> {
    let window = bytes.get(..REFERENCE_BYTES_MAX).unwrap_or(bytes);
    let Some(end) = memchr::memchr(b';', window) else {
        let possible = window.iter().skip(1).all(|byte| is_reference_byte(*byte));
        return match (possible, window.len() < REFERENCE_BYTES_MAX) {
            (true, true) => Ok(Step::Cut),
            _ => Err(XmlError::NotWellFormed),
        };
    };
    let name = window.get(1..end).unwrap_or_default();
    match name.strip_prefix(b"#") {
        Some(number) => match character_of(number) {
            Some(_) => Ok(Step::Character(end + 1)),
            None => Err(XmlError::NotWellFormed),
        },
        None => match name {
            b"lt" | b"gt" | b"amp" | b"quot" | b"apos" => Ok(Step::Character(end + 1)),
            _ if !name.is_empty() && name.iter().all(|byte| is_reference_byte(*byte)) => {
                Err(XmlError::Restricted)
            }
            _ => Err(XmlError::NotWellFormed),
        },
    }
}

/// The character of a numeric reference, if XML allows it. `number` is the text between `&#` and
/// `;`.
pub fn character_of(number: &[u8]) -> Option<char> {
    let (digits, radix) = match number.strip_prefix(b"x") {
        Some(digits) => (digits, 16),
        None => (number, 10),
    };
    let digits = std::str::from_utf8(digits).ok()?;
    if !digits.bytes().all(|byte| char::from(byte).is_digit(radix)) {
        return None;
    }
    let code = u32::from_str_radix(digits, radix).ok()?;
    char::from_u32(code).filter(|c| is_character(*c))
}

fn is_reference_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'#'
}

/// Whether XML 1.0 allows the character (production 2).
pub fn is_character(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | '\u{20}'..='\u{D7FF}' | '\u{E000}'..='\u{FFFD}' | '\u{10000}'..)
}

/// Whether the byte is white space in XML 1.0 (production 3).
pub fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

/// Lookup table that says for each byte value whether it is an ASCII character allowed in XML
/// names. Digits, `-` and `.` are included, although a name cannot begin with them.
const IN_NAMES: [bool; 256] = {
    let mut names = [false; 256];
    let mut byte = 0u8;
    while byte < 0x80 {
        names[byte as usize] = byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
        byte += 1;
    }
    names
};

/// Number of leading bytes that are ASCII characters allowed in XML names. The colon does not count
/// as allowed.
pub fn name_run(bytes: &[u8]) -> usize {
    let is_other = |byte: &u8| !IN_NAMES.get(usize::from(*byte)).copied().unwrap_or(false);
    bytes.iter().position(is_other).unwrap_or(bytes.len())
}

/// Whether a name may begin with the character (XML 1.0, fifth edition, production 4). The colon is
/// excluded, because it separates the prefix.
pub fn is_name_start(c: char) -> bool {
    matches!(c,
        'A'..='Z' | '_' | 'a'..='z' | '\u{C0}'..='\u{D6}' | '\u{D8}'..='\u{F6}'
        | '\u{F8}'..='\u{2FF}' | '\u{370}'..='\u{37D}' | '\u{37F}'..='\u{1FFF}'
        | '\u{200C}'..='\u{200D}' | '\u{2070}'..='\u{218F}' | '\u{2C00}'..='\u{2FEF}'
        | '\u{3001}'..='\u{D7FF}' | '\u{F900}'..='\u{FDCF}' | '\u{FDF0}'..='\u{FFFD}'
        | '\u{10000}'..='\u{EFFFF}')
}

/// Whether a name may contain the character (XML 1.0, fifth edition, production 4a). The colon is
/// excluded, because it separates the prefix.
pub fn is_name(c: char) -> bool {
    is_name_start(c)
        || matches!(c, '-' | '.' | '0'..='9' | '\u{B7}' | '\u{300}'..='\u{36F}' | '\u{203F}'..='\u{2040}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_ends_before_the_first_byte_that_stops_it() {
        for length in 0..3 * CHUNK_BYTES + 2 {
            let mut text = vec![b'a'; length];
            assert_eq!(plain_run(&text), length);
            // from the end, so that later bytes stop the run as well
            for stop in (0..length).rev() {
                text[stop] = b'<';
                assert_eq!(plain_run(&text), stop, "{length} bytes");
            }
        }
    }
}
