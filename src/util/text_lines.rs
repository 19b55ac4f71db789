//! Lines of text files, as any editor or spreadsheet saves them.

/// Splits a text at LF, CRLF and CR. Unlike [`str::lines`], which takes a file with CR for one line.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.trim_end_matches('\r').split('\r'))
}

/// Removes white space around a text, and the invisible marks that files get when they are joined
/// or copied: the byte-order mark, the zero-width space, and the end-of-file character of DOS.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}' | '\x1a'))
}

/// The name of a column in a form that can be compared: its letters and digits, in lower case.
pub fn column_name(text: &str) -> String {
    text.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}
