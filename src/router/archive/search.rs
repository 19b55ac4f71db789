//! The form field for a full text search in an archive (XEP-0431), and the limits on the search text.

use jabiru_xmpp::error::{StanzaCondition, StanzaError};

/// The field of XEP-0431.
pub const FIELD: &str = "{urn:xmpp:fulltext:0}fulltext";

/// Maximum size of a search text in bytes, and maximum number of its words. Unmeasured defaults.
const BYTES_MAX: usize = 512;
const WORDS_MAX: usize = 16;

/// A search has too many words or bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", Self::TEXT)]
pub struct SearchTooLong;

impl SearchTooLong {
    const TEXT: &str = "a search has at most 16 words and 512 bytes";
}

impl From<SearchTooLong> for StanzaError {
    fn from(_: SearchTooLong) -> Self {
        Self::from(StanzaCondition::NotAcceptable).with_text(SearchTooLong::TEXT)
    }
}

/// Checks the words of a search against the limits.
///
/// # Errors
/// [`SearchTooLong`].
pub fn check_size(text: &str) -> Result<(), SearchTooLong> {
    if text.len() > BYTES_MAX || text.split_whitespace().count() > WORDS_MAX {
        return Err(SearchTooLong);
    }
    Ok(())
}
