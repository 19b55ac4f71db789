//! Full text search in archives (XEP-0431): decides whether a message has the words of a query.
//!
//! There is no index, so a search reads each message. A message matches if its text contains all words,
//! also within longer ones, because many scripts have no spaces. No I/O.
//!
//! Encrypted and retracted messages never match, nor does the quote in a reply. If a message was
//! corrected, both its old and its new text are searched.

mod folding;
mod limit;

pub(super) use jabiru_router::archive::search::FIELD;
use jabiru_router::archive::search::{SearchTooLong, check_size};
use jabiru_session_manager::description::texts::shown_bodies;
use jabiru_xml::view::inspect;
use jabiru_xmpp::namespaces::CLIENT;

use self::folding::Folder;
pub use self::limit::SearchLimit;

/// The fields of a query that have words: that of XEP-0431, that of ejabberd, and the two of MongooseIM.
pub(super) const FIELDS: [&str; 4] = [FIELD, "withtext", "full-text-search", "fulltext"];

/// The words that a message must have, folded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SearchWords(Vec<String>);

/// Tests messages against the words of one search.
#[derive(Debug)]
pub(super) struct Matcher<'a> {
    words: &'a SearchWords,
    folder: Folder,
    /// The folded text of the current message.
    text: String,
}

impl SearchWords {
    /// Splits `text` at white space. Returns `None` if it has no word.
    ///
    /// # Errors
    /// [`SearchTooLong`].
    pub fn parse(text: &str) -> Result<Option<Self>, SearchTooLong> {
        check_size(text)?;
        let mut folder = Folder::default();
        let fold = |word| {
            let mut folded = String::new();
            folder.append(word, &mut folded);
            folded
        };
        let words: Vec<String> = text.split_whitespace().map(fold).collect();
        Ok((!words.is_empty()).then_some(Self(words)))
    }
}

impl<'a> Matcher<'a> {
    pub(super) fn new(words: &'a SearchWords) -> Self {
        Self { words, folder: Folder::default(), text: String::new() }
    }

    /// Whether an archived message has all words.
    pub(super) fn matches(&mut self, message: &[u8]) -> bool {
        let found = inspect(message, CLIENT, |_, children| {
            let text = shown_bodies(children).reduce(|all, text| all + " " + text);
            text.is_some_and(|text| self.has_words(&text))
        });
        found == Ok(true)
    }

    fn has_words(&mut self, text: &str) -> bool {
        self.text.clear();
        self.folder.append(text, &mut self.text);
        self.words.0.iter().all(|word| self.text.contains(word.as_str()))
    }
}
