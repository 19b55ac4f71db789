//! What identifies a message besides its archive id: its author, its ids and its text. No I/O.

use jabiru_cluster::support::hash::stable_hash;
use jabiru_xml::view::Inspect;
use jabiru_xmpp::namespaces::{CLIENT, OCCUPANT_ID, STANZA_ID};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::archive::chat_retraction::{CORRECTION, ID_BYTES_MAX};

/// The sender of a message. All devices of an account are one author. Part of the protocol between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The bare address.
    pub(super) address: String,
    occupant: Option<Occupant>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Occupant {
    nickname: String,
    /// The occupant id (XEP-0421), which stays the same when the nickname changes.
    id: Option<String>,
}

#[derive(Debug, Clone)]
pub(super) struct MessageFacts {
    pub(super) author: Author,
    /// Its `id` and its `<origin-id/>`.
    pub(super) names: Vec<String>,
    /// The `id` or `<origin-id/>` of the message that this message corrects.
    pub(super) corrected: Option<String>,
    pub(super) text_hash: Option<u64>,
}

fn short_id(children: &[impl Inspect], name: &str, ns: &str) -> Option<String> {
    // the last match counts, because a room adds its own elements at the end
    let id = children.iter().rfind(|child| child.is(name, ns))?.attribute("id")?;
    is_short(&id).then(|| id.into_owned())
}

fn is_short(id: &str) -> bool {
    (1..=ID_BYTES_MAX).contains(&id.len())
}

impl Author {
    /// Returns the author of `message`. `is_occupant` says that its `from` is an address in a room.
    pub fn read(message: &Stanza, children: &[impl Inspect], is_occupant: bool) -> Self {
        let Some(from) = &message.from else { return Self::default() };
        let occupant = is_occupant.then(|| Occupant {
            nickname: from.resource().unwrap_or_default().to_owned(),
            id: short_id(children, "occupant-id", OCCUPANT_ID),
        });
        Self { address: from.bare_str().to_owned(), occupant }
    }

    /// Whether both are the same author. Nicknames and occupant ids are compared only if both are occupants.
    /// Otherwise an account on another server could hide its correction from an erasure by marking the
    /// correction as an occupant's.
    pub fn matches(&self, other: &Self) -> bool {
        let both = self.occupant.as_ref().zip(other.occupant.as_ref());
        self.address == other.address
            && both.is_none_or(|(one, other)| match (&one.id, &other.id) {
                (Some(id), Some(other_id)) => id == other_id,
                _ => one.nickname == other.nickname,
            })
    }
}

impl MessageFacts {
    pub(super) fn read(message: &Stanza, children: &[impl Inspect], is_occupant: bool) -> Self {
        let id = message.id.as_deref().filter(|id| is_short(id)).map(str::to_owned);
        let names = [id, short_id(children, "origin-id", STANZA_ID)].into_iter().flatten();
        let text = |name| children.iter().find(|child| child.is(name, CLIENT));
        let text = text("body").or_else(|| text("subject"));
        Self {
            author: Author::read(message, children, is_occupant),
            names: names.collect(),
            corrected: short_id(children, "replace", CORRECTION),
            text_hash: text
                .map(|it| stable_hash(format!("{}\0{}", it.name(), it.own_text()).as_bytes())),
        }
    }
}
