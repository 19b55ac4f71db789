//! Fast path for plain addresses: ASCII addresses that are already normalised, as nearly all are.
//! They are recognised in one pass, without Unicode tables. All other addresses are normalised by
//! `prep`.

use crate::prep::{LABEL_BYTES_MAX, PART_BYTES_MAX};

/// Positions of the parts of a plain address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PlainJidParts {
    /// Length of the local part in bytes; 0 if there is none.
    pub(super) local: usize,
    /// Length of everything before the `/` in bytes.
    pub(super) bare: usize,
}

/// Bit flags that classify the bytes of a plain address:
/// - `LOCAL`, `DOMAIN` and `RESOURCE`: the byte is allowed in that part of the address.
/// - `HYPHEN`: the byte is `-`, which is not allowed at the start or end of a domain label.
const LOCAL: u8 = 1;
const DOMAIN: u8 = 2;
const RESOURCE: u8 = 4;
const HYPHEN: u8 = 8;

/// For each byte value, flags for the parts of a plain address in which the byte may occur.
const CLASSES: [u8; 256] = {
    let mut classes = [0; 256];
    let mut byte = 0u8;
    while byte < 0x7F {
        classes[byte as usize] = match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' => LOCAL | DOMAIN | RESOURCE,
            b'-' => LOCAL | DOMAIN | RESOURCE | HYPHEN,
            b'+' => LOCAL | RESOURCE,
            b' '..=b'~' => RESOURCE,
            _ => 0,
        };
        byte += 1;
    }
    classes
};

/// If `text` is a plain address, returns the positions of its parts. Returns `None` otherwise; the
/// address may then need normalisation, or be invalid.
pub(super) fn parts(text: &str) -> Option<PlainJidParts> {
    let bytes = text.as_bytes();
    let slash = memchr::memchr(b'/', bytes);
    let bare = slash.unwrap_or(bytes.len());
    let at = memchr::memchr(b'@', bytes.get(..bare)?);
    if let Some(at) = at {
        byte_classes(bytes.get(..at)?, LOCAL)?;
    }
    let domain = bytes.get(at.map_or(0, |at| at + 1)..bare)?;
    let seen = byte_classes(domain, DOMAIN)?;
    // in a short domain without hyphens, labels can only be invalid because they are empty
    let are_labels = match seen & HYPHEN == 0 && domain.len() <= LABEL_BYTES_MAX {
        true => {
            let ends = [domain.first(), domain.last()];
            !ends.contains(&Some(&b'.')) && !domain.windows(2).any(|pair| pair == b"..")
        }
        false => domain.split(|byte| *byte == b'.').all(is_label),
    };
    if !are_labels {
        return None;
    }
    if let Some(slash) = slash {
        byte_classes(bytes.get(slash + 1..)?, RESOURCE)?;
    }
    Some(PlainJidParts { local: at.unwrap_or(0), bare })
}

/// Looks up each byte of an address part in the table `CLASSES`, and returns the union of the flags
/// found. For example, the result has the flag `HYPHEN` if the part contains a hyphen.
///
/// `class` is the kind of part: `LOCAL`, `DOMAIN` or `RESOURCE`. Returns `None` if the part is
/// empty, is too long, or has a byte that is not allowed there.
fn byte_classes(bytes: &[u8], class: u8) -> Option<u8> {
    let both = |(all, any): (u8, u8), byte: &u8| {
        let of = CLASSES.get(usize::from(*byte)).copied().unwrap_or(0);
        (all & of, any | of)
    };
    let (all, any) = bytes.iter().fold((u8::MAX, 0), both);
    let is_sized = !bytes.is_empty() && bytes.len() <= PART_BYTES_MAX;
    (is_sized && all & class != 0).then_some(any)
}

fn is_label(label: &[u8]) -> bool {
    let ends = [label.first(), label.last()];
    !label.is_empty()
        && label.len() <= LABEL_BYTES_MAX
        && !ends.contains(&Some(&b'-'))
        && !label.starts_with(b"xn--")
}
