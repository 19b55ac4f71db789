//! Makes text safe for terminals and text logs. A terminal obeys control characters, so a name or a
//! status could otherwise forge lines, move the cursor or write to the clipboard.

use std::borrow::Cow;

/// Whether a terminal or a viewer of logs acts on a character instead of showing it: C0 and C1
/// controls, the line separators of Unicode, and the controls that reverse the following text.
pub fn is_terminal_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `text` for use within a line or a column: each control character becomes a space.
pub fn single_line(text: &str) -> Cow<'_, str> {
    with_spaces_for(text, is_terminal_control)
}

/// Like [`single_line`], but keeps line feeds and tabs. It is for text that the program has laid
/// out.
pub fn multi_line(text: &str) -> Cow<'_, str> {
    with_spaces_for(text, |c| is_terminal_control(c) && !matches!(c, '\n' | '\t'))
}

fn with_spaces_for(text: &str, is_replaced: fn(char) -> bool) -> Cow<'_, str> {
    if text.contains(is_replaced) { text.replace(is_replaced, " ").into() } else { text.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_spaces() {
        let text = "a\nb\tc\rd\u{1b}e\u{9b}f\u{7f}g\u{2028}h\u{202e}ö";
        assert_eq!(single_line(text), "a b c d e f g h ö");
        assert_eq!(multi_line(text), "a\nb\tc d e f g h ö");
    }
}
