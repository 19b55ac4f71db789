//! The attributes of an element of a tree, in one allocation. A stanza can have 70,000 attributes,
//! and a string for each name and value would be most of the time and memory of its tree.

use std::fmt;

/// Bits of a length in each of its characters, lowest first. The next bit says that more follow.
const DIGIT_BITS: u32 = 6;
const MORE: u8 = 1 << DIGIT_BITS;

/// Names and values in turn, each behind its length.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Attributes(String);

impl Attributes {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self(String::with_capacity(bytes))
    }

    pub(super) fn push(&mut self, name: &str, value: &str) {
        self.0.reserve(name.len() + value.len() + 3);
        self.push_part(name);
        self.push_part(value);
    }

    pub(super) fn push_declaration(&mut self, prefix: &str, ns: &str) {
        self.push_length("xmlns:".len() + prefix.len());
        self.0.push_str("xmlns:");
        self.0.push_str(prefix);
        self.push_part(ns);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut rest = self.0.as_str();
        std::iter::from_fn(move || Some((take_part(&mut rest)?, take_part(&mut rest)?)))
    }

    #[inline]
    fn push_part(&mut self, text: &str) {
        self.push_length(text.len());
        self.0.push_str(text);
    }

    #[inline]
    fn push_length(&mut self, mut length: usize) {
        while length >= usize::from(MORE) {
            self.0.push(char::from(MORE | (length as u8 % MORE)));
            length >>= DIGIT_BITS;
        }
        self.0.push(char::from(length as u8));
    }
}

#[inline]
fn take_part<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let (digits, behind) = rest.split_at_checked(rest.bytes().position(|byte| byte < MORE)? + 1)?;
    let length =
        digits.bytes().rfold(0, |high, byte| high << DIGIT_BITS | usize::from(byte % MORE));
    let (part, behind) = behind.split_at_checked(length)?;
    *rest = behind;
    Some(part)
}

impl fmt::Debug for Attributes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_of_any_length_comes_back() {
        let lengths = (0..130).chain([4_095, 4_096, 262_143, 262_144]);
        let texts = lengths.flat_map(|length| ["\0", "@", "\u{e9}"].map(|one| one.repeat(length)));
        for text in texts {
            let mut attributes = Attributes::default();
            attributes.push(&text, "");
            attributes.push_declaration(&text, &text);
            attributes.push("a", &text);
            let expected = [(&*text, ""), (&format!("xmlns:{text}"), &text), ("a", &text)];
            assert!(attributes.iter().eq(expected), "{} bytes", text.len());
        }
    }
}
