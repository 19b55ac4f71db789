//! Recognises the copies of one message, and its corrections (XEP-0308), which repeat its text. No I/O.

use jabiru_xmpp::stanza::Stanza;
use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::copy::TextCopy;
use super::facts::{Author, MessageFacts};
use crate::archive::id::ArchiveId;

/// With more ids than this, parsing a stanza is cheaper than searching it for each id. Unmeasured default.
const SEARCHED_IDS_MAX: usize = 16;

/// A deleted message. Part of the protocol between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedMessage {
    /// The stanza ids of the original and its corrections. In a chat, either party's archive may set them.
    archive_ids: Vec<String>,
    author: Author,
    /// The ids by which a correction can refer to the message.
    names: Vec<String>,
    text_hash: Option<u64>,
}

impl ErasedMessage {
    /// Describes `message`, without archive ids. `is_occupant` says that its `from` is an address in a room.
    pub fn of(message: &Stanza, is_occupant: bool) -> Self {
        let children = message.elements().unwrap_or_default();
        let MessageFacts { author, names, text_hash, .. } =
            MessageFacts::read(message, &children, is_occupant);
        Self { archive_ids: Vec::new(), author, names, text_hash }
    }

    /// Describes a retracted message of which its room knows only the stanza id `id`. The sender of
    /// `retraction` is taken to be the author.
    pub fn named_by(retraction: &Stanza, id: String) -> Self {
        Self { archive_ids: vec![id], author: Self::of(retraction, true).author, ..Self::default() }
    }

    /// Adds stanza ids of the message or of its corrections.
    #[must_use]
    pub fn with_archive_ids(mut self, ids: impl IntoIterator<Item = String>) -> Self {
        self.archive_ids.extend(ids);
        self
    }

    /// Replaces the ids by which a correction can refer to the message, if the caller knows all of them.
    #[must_use]
    pub fn with_names(self, names: Vec<String>) -> Self {
        Self { names, ..self }
    }

    /// Whether the message was archived, judging by its stanza ids. Ids from a room without an archive have
    /// a different format.
    pub fn was_archived(&self) -> bool {
        self.archive_ids.iter().any(|id| id.parse::<ArchiveId>().is_ok())
    }

    /// Whether `copy` has the same body as the message, or the same subject if there is no body.
    pub fn has_text_of(&self, copy: &TextCopy) -> bool {
        self.text_hash.is_some()
            && copy.facts.as_ref().map(|it| it.text_hash) == Some(self.text_hash)
    }

    /// Returns `false` if the stanza in `bytes` is certainly not this message, without parsing it. Only
    /// groupchat messages can be ruled out, because only they always contain the stanza id.
    pub fn may_be_in(&self, bytes: &[u8]) -> bool {
        self.may_be_named_in(bytes) || memmem::find(bytes, b"groupchat").is_none()
    }

    /// Whether the children of `message` must be parsed for [`Self::select`], or its attributes are enough.
    pub(super) fn needs_children_of(&self, message: &Stanza) -> bool {
        message.id.as_deref().is_none_or(|id| self.names.iter().any(|name| name == id))
            || [&message.payload, &message.extra].iter().any(|xml| self.may_be_named_in(xml))
    }

    /// Whether the XML `bytes` might contain a correction, or one of this message's ids. Does not parse them.
    fn may_be_named_in(&self, bytes: &[u8]) -> bool {
        let has = |word: &str| memmem::find(bytes, word.as_bytes()).is_some();
        let is_plain =
            |id: &String| id.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        self.archive_ids.len() + self.names.len() > SEARCHED_IDS_MAX
            || self.archive_ids.iter().chain(&self.names).any(|id| !is_plain(id) || has(id))
            || has("replace")
    }

    /// Says for each of `copies`, the oldest first, whether it is a version of the message: the original or
    /// one of its corrections.
    pub fn select(&self, copies: &[&TextCopy]) -> Vec<bool> {
        let mut selected = self.select_with(copies, |_| true);
        add_versions(copies, &mut selected);
        selected
    }

    /// Says which `copies` are the message or its corrections. A matching archive id or deduplication id is
    /// enough. Other matches count only if `is_older` says that the copy predates the erasure.
    pub(super) fn select_with(
        &self,
        copies: &[&TextCopy],
        is_older: impl Fn(&TextCopy) -> bool,
    ) -> Vec<bool> {
        let mut selected = Vec::from_iter(copies.iter().map(|copy| self.has_id_of(copy)));
        if !selected.contains(&true)
            && let Some(at) = copies.iter().rposition(|copy| is_older(copy) && self.may_be(copy))
        {
            selected[at] = true;
        }
        if self.names.is_empty() && !self.was_archived() {
            // only the message's stanza id is known, so its corrections are found through the selected copies
            add_versions(copies, &mut selected);
        }
        let first = selected.iter().position(|is_selected| *is_selected).unwrap_or(0);
        let mut names = Vec::from_iter(&self.names);
        for (copy, is_selected) in copies.iter().zip(&mut selected).skip(first) {
            let Some(facts) = copy.facts.as_ref().filter(|it| it.author.matches(&self.author))
            else {
                continue;
            };
            if is_older(copy) && facts.corrected.as_ref().is_some_and(|id| names.contains(&id)) {
                // some clients name the previous correction instead of the original
                names.extend(&facts.names);
                *is_selected = true;
            } else if !*is_selected && copy.has_text() {
                // a later message has reused the id, so further corrections refer to that message
                names.retain(|name| !facts.names.contains(name));
            }
        }
        selected
    }

    fn has_id_of(&self, copy: &TextCopy) -> bool {
        if let Some(own) = &copy.archive_id {
            return self.archive_ids.iter().any(|id| *id == **own) && !self.is_of_another(copy);
        }
        let Some(own) = copy.dedup_id else { return false };
        let forms = [own, own.carbon()].map(|id| [id, id.in_other_archive()]);
        let is_same = |id: ArchiveId| forms.as_flattened().contains(&id.dedup_id());
        self.archive_ids.iter().any(|id| id.parse().is_ok_and(is_same))
    }

    /// Whether `copy` was not written by the sender of the retraction. A room without an archive may have
    /// forgotten who wrote the message, so it cannot always check this itself.
    fn is_of_another(&self, copy: &TextCopy) -> bool {
        let is_unchecked = !self.was_archived() && self.author != Author::default();
        is_unchecked && copy.facts.as_ref().is_some_and(|it| !it.author.matches(&self.author))
    }

    /// Whether `copy` has no archive id, but looks like this message. A stanza must have the same author, the
    /// same text, and an id in common. If it has no id at all, not even a deduplication id, author and text
    /// are enough. For a text that is kept without its stanza, only the sender is compared.
    fn may_be(&self, copy: &TextCopy) -> bool {
        copy.archive_id.is_none()
            && copy.facts.as_ref().map_or(
                !copy.is_of_room && *copy.party == self.author.address,
                |facts| {
                    let is_named = facts.names.iter().any(|name| self.names.contains(name));
                    let is_nameless = facts.names.is_empty() && copy.dedup_id.is_none();
                    (is_named || is_nameless)
                        && self.has_text_of(copy)
                        && facts.author.matches(&self.author)
                },
            )
    }
}

/// Extends `selected` to the original and all corrections of a selected message. `copies` are oldest first. A
/// correction refers to the latest message with the corrected id, which can itself be a correction.
pub(super) fn add_versions(copies: &[&TextCopy], selected: &mut [bool]) {
    let Some(mut first) = selected.iter().position(|is_selected| *is_selected) else { return };
    let Some(own) = &copies[first].facts else { return };
    let of_author = || {
        let all = copies.iter().enumerate().filter_map(|(at, it)| Some((at, it.facts.as_ref()?)));
        all.filter(|(_, facts)| facts.author.matches(&own.author))
    };
    let known = first;
    let mut missing = own.corrected.as_ref();
    for (at, facts) in of_author().rev().filter(|(at, _)| *at < known) {
        let Some(id) = missing else { break };
        if facts.names.contains(id) || facts.corrected.as_ref() == missing {
            first = at;
            missing = facts.corrected.as_ref();
        }
    }
    let mut names = Vec::from_iter(missing);
    for (at, facts) in of_author().filter(|(at, _)| *at >= first) {
        selected[at] |=
            at == first || facts.corrected.as_ref().is_some_and(|id| names.contains(&id));
        if selected[at] {
            names.extend(&facts.names);
        } else if copies[at].has_text() {
            names.retain(|name| !facts.names.contains(name));
        }
    }
}
