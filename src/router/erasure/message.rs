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
    /// Describes `message`, still without its archive ids. For `is_occupant`, see [`Author::read`].
    pub fn of(message: &Stanza, is_occupant: bool) -> Self {
        let children = message.elements().unwrap_or_default();
        let MessageFacts { author, names, text_hash, .. } =
            MessageFacts::read(message, &children, is_occupant);
        Self { archive_ids: Vec::new(), author, names, text_hash }
    }

    /// Describes the room message with the stanza id `id`, assuming that the sender of `retraction` wrote it.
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

    /// Whether the message was in an archive. A room without an archive gives ids of another form.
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

    /// `false` if [`Self::select`] can judge `message` without its children.
    pub(super) fn needs_children_of(&self, message: &Stanza) -> bool {
        message.id.as_deref().is_none_or(|id| self.names.iter().any(|name| name == id))
            || [&message.payload, &message.extra].iter().any(|xml| self.may_be_named_in(xml))
    }

    /// `false` if the XML `bytes` have none of this message's ids, and no correction.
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

    /// Marks those `copies` that are the message or one of its corrections. One that no archive id or
    /// deduplication id identifies is marked only if `is_older` says that it precedes the order to delete.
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
            // the ids to which corrections refer are unknown, so they are taken from the selected copies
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

    /// Whether `copy` has another author than the retraction. This is checked here because a room without an
    /// archive might no longer know who wrote the retracted message.
    fn is_of_another(&self, copy: &TextCopy) -> bool {
        let is_unchecked = !self.was_archived() && self.author != Author::default();
        is_unchecked && copy.facts.as_ref().is_some_and(|it| !it.author.matches(&self.author))
    }

    /// Whether a copy without an archive id looks like this message. If the copy is only a text, only the
    /// sender must match. If it is a stanza, the author, the text and one of its ids must match; or only
    /// author and text, if it has no id at all, not even a deduplication id.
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
