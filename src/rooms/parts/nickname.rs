//! Which nicknames are valid, and which count as the same (XEP-0045 §7.2.8, §14.6, §17.1).
//!
//! A nickname is stored and shown as its user has written it. Only comparisons normalise (fold) it.

use jabiru_sasl::hash::HashFunction;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::prep;
use stringprep::tables::case_fold_for_nfkc;
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;

/// The maximum length of a new nickname in characters. This is an unmeasured default, enough for
/// the full names that gateways use.
const NICK_CHARS_MAX: usize = 128;

/// A nickname in the form for comparisons: without differences of letter case, invisible characters, and
/// leading, trailing or repeated spaces.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FoldedNick(String);

impl FoldedNick {
    pub(crate) fn of(nick: &str) -> Self {
        match is_plain(nick) {
            true => Self(nick.to_ascii_lowercase()),
            false => Self(fold(nick).collect()),
        }
    }

    /// Validates a nickname that is not in use yet.
    ///
    /// # Errors
    /// `not-acceptable` if it is too long. `jid-malformed` if it is blank, or has characters that
    /// the resource of a client must not have.
    pub(crate) fn of_new(nick: &str) -> Result<Self, StanzaError> {
        let malformed = |text| StanzaError::from(StanzaCondition::JidMalformed).with_text(text);
        if nick.chars().count() > NICK_CHARS_MAX {
            return Err(StanzaError::from(StanzaCondition::NotAcceptable)
                .with_text("a nickname has at most 128 characters"));
        }
        if prep::chosen_resource(nick).is_err() {
            return Err(malformed("this nickname has characters that a nickname must not have"));
        }
        // refuses a nickname of only combining marks, which would be drawn onto the text before the nickname
        let without_marks: String = nick.chars().filter(|c| !is_combining_mark(*c)).collect();
        match Self::of(&without_marks).0.is_empty() {
            true => Err(malformed("a nickname needs a visible character")),
            false => Ok(Self::of(nick)),
        }
    }

    /// The key of the nickname in a table. A hash, because the normalised form can be much longer.
    pub(crate) fn key(&self) -> Vec<u8> {
        HashFunction::Sha256.digest(self.0.as_bytes()).iter().copied().take(16).collect()
    }

    /// Whether `nick` counts as the same nickname. Does not allocate, because it runs for all occupants and
    /// members whenever a user enters.
    pub(crate) fn matches(&self, nick: &str) -> bool {
        match is_plain(nick) {
            true => nick.eq_ignore_ascii_case(&self.0),
            false => fold(nick).eq(self.0.chars()),
        }
    }
}

/// Whether `FoldedNick::of` would change at most the case of ASCII letters.
fn is_plain(nick: &str) -> bool {
    nick.bytes().all(|byte| byte.is_ascii_graphic())
}

fn fold(nick: &str) -> impl Iterator<Item = char> {
    let visible = nick.nfkd().filter(|c| !is_invisible(*c));
    let lowercase = visible.flat_map(char::to_lowercase).flat_map(case_fold_for_nfkc);
    let (mut has_begun, mut has_gap) = (false, false);
    let with_single_spaces = lowercase.flat_map(move |c| {
        if is_blank(c) {
            has_gap = has_begun;
            return [None, None];
        }
        has_begun = true;
        [std::mem::take(&mut has_gap).then_some(' '), Some(c)]
    });
    with_single_spaces.flatten()
}

/// Whether `c` is drawn as empty space: white space, a Hangul filler (U+3164 and U+FFA0 decompose to these),
/// the empty Braille pattern or the null notehead.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{115f}' | '\u{1160}' | '\u{2800}' | '\u{1d159}')
}

/// Unicode's `Default_Ignorable_Code_Point`, except the fillers of [`is_blank`].
fn is_invisible(c: char) -> bool {
    matches!(
        c,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{fff0}'..='\u{fff8}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nicknames_are_compared_as_readers_see_them() {
        for (one, other, is_same) in [
            ("al", " AL ", true),
            ("al b", "Al   B", true),
            ("al", "al\u{3164}", true),
            ("al", "a\u{200d}l\u{2800}", true),
            ("al", "\u{ff41}l", true),
            ("Özil", "o\u{308}zil", true),
            ("Straße", "STRASSE", true),
            ("ΟΔΥΣΣΕΥΣ", "οδυσσευς", true),
            ("al", "a l", false),
            ("al", "al2", false),
            ("Özil", "Ozil", false),
            ("🦩", "🦆", false),
        ] {
            assert_eq!(FoldedNick::of(one).matches(other), is_same, "{one} {other}");
            assert_eq!(FoldedNick::of(other).matches(one), is_same, "{other} {one}");
            assert_eq!(FoldedNick::of(one) == FoldedNick::of(other), is_same, "{one} {other}");
        }
    }
}
