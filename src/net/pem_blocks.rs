//! Finds the blocks of a PEM text (RFC 7468), also if an editor or a web page has indented it, put
//! text around it, or changed its line ends.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// What the first line of a block begins with.
pub const BEGIN: &str = "-----BEGIN";

/// Returns the label and the content of each block.
///
/// # Errors
/// A text that says which block is damaged.
pub fn blocks(text: &str) -> Result<Vec<(&str, Vec<u8>)>, String> {
    fn block(text: &str) -> Option<(&str, Vec<u8>)> {
        let (label, rest) = text.split_once("-----")?;
        let (content, _) = rest.split_once("-----END")?;
        Some((label.trim(), decode(content)?))
    }
    let damaged =
        |index: usize| format!("its PEM block number {} is cut off or damaged", index + 1);
    let all = text.split(BEGIN).skip(1).enumerate();
    all.map(|(index, text)| block(text).ok_or_else(|| damaged(index))).collect()
}

/// Decodes Base64 with any white space in it.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text.split_whitespace().collect::<String>()).ok()
}
