//! Brings text into the form in which a search compares it: NFKC, in one letter case, and without
//! invisible characters. Accents stay.

use jabiru_host::hash::HashMap;
use jabiru_xml::characters::run_until;
use stringprep::tables::commonly_mapped_to_nothing;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

/// Number and size of the letters whose folded forms are remembered. Others are folded each time.
/// Everyday Chinese has about half as many.
const REMEMBERED_MAX: usize = 8_192;
const REMEMBERED_BYTES_MAX: usize = 32;

/// Folds texts. It remembers each letter with its marks, because that takes six searches in Unicode's
/// tables.
#[derive(Debug, Default)]
pub(super) struct Folder {
    letters: HashMap<Box<str>, Box<str>>,
}

/// Whether normalisation may merge a character with the one before it.
fn joins_previous(character: char) -> bool {
    let is_vowel_or_final_of_hangul = matches!(character, '\u{1160}'..='\u{11ff}');
    let is_halfwidth_voicing = matches!(character, '\u{ff9e}' | '\u{ff9f}');
    character >= '\u{300}'
        && (is_vowel_or_final_of_hangul || is_halfwidth_voicing || is_combining_mark(character))
}

fn fold(letter: &str) -> String {
    let visible = letter.chars().filter(|character| !commonly_mapped_to_nothing(*character));
    // the way through upper case makes ß and ss, ς and σ, and ı and i equal
    let lower = visible
        .nfkd()
        .flat_map(char::to_lowercase)
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase);
    // the dot of the Turkish İ
    lower.collect::<String>().replace("i\u{307}", "i").nfc().collect()
}

impl Folder {
    /// Appends the folded form of `text` to `out`.
    pub(super) fn append(&mut self, text: &str, out: &mut String) {
        let begin = out.len();
        let mut rest = text;
        loop {
            let ascii = run_until(rest.as_bytes(), |byte| !byte.is_ascii());
            if ascii == rest.len() {
                break out.push_str(rest);
            }
            // marks may follow the last letter of ASCII
            let (plain, letters) = rest.split_at(ascii.saturating_sub(1));
            out.push_str(plain);
            let next = letters.char_indices().skip(1).find(|(_, next)| !joins_previous(*next));
            let (letter, after) = letters.split_at(next.map_or(letters.len(), |(at, _)| at));
            self.append_letter(letter, out);
            rest = after;
        }
        if let Some(appended) = out.get_mut(begin..) {
            appended.make_ascii_lowercase();
        }
    }

    fn append_letter(&mut self, letter: &str, out: &mut String) {
        if letter.len() <= 1 {
            return out.push_str(letter);
        }
        if let Some(folded) = self.letters.get(letter) {
            return out.push_str(folded);
        }
        let folded = fold(letter);
        out.push_str(&folded);
        if self.letters.len() < REMEMBERED_MAX && letter.len() <= REMEMBERED_BYTES_MAX {
            self.letters.insert(letter.into(), folded.into());
        }
    }
}
