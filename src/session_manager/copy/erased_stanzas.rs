//! Tracks the "erased" messages in a session's queue: those whose texts have been deleted. They stay in the
//! queue, because the client might have counted them. Whenever such a message is sent again or passed to
//! another node, an empty message is sent instead. Does no I/O.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use jabiru_net::outbox::OutboxItem;
use jabiru_xmpp::stanza::Stanza;

use crate::copy::CopiedStanza;
use crate::dedup::DedupId;
use crate::delivery_token::DeliveryToken;

/// The payload of an emptied message. It keeps the message out of the mailbox if the session ends.
const NO_STORE: &[u8] = b"<no-store xmlns='urn:xmpp:hints'/>";

/// A session's queued messages whose texts were deleted, by the memory address of their bytes. Usually empty.
#[derive(Debug, Default)]
pub(crate) struct ErasedStanzas(BTreeMap<usize, CopiedStanza>);

/// Returns a message without content that has the same addresses and type as `message`.
pub(crate) fn emptied(message: &[u8]) -> Bytes {
    match Stanza::parse_start_tag(message) {
        Ok(Stanza { kind, from, to, .. }) => Stanza::new(kind, from, to, NO_STORE.into()).write(),
        Err(_) => Bytes::from_static(b"<message/>"),
    }
}

fn start_tag(stanza: &[u8]) -> &[u8] {
    stanza.split(|byte| *byte == b'>').next().unwrap_or_default()
}

impl ErasedStanzas {
    pub(crate) fn insert(&mut self, message: CopiedStanza) {
        self.0.insert(message.0.as_ptr().addr(), message);
    }

    pub(crate) fn contains(&self, stanza: &Bytes) -> bool {
        self.0.contains_key(&stanza.as_ptr().addr())
    }

    /// Returns an empty message if the text of `stanza` was deleted, and otherwise `stanza` itself.
    pub(crate) fn filter(&self, stanza: &Bytes) -> Bytes {
        if self.contains(stanza) { emptied(stanza) } else { stanza.clone() }
    }

    /// Returns a function that empties an outbox item if its text was deleted. The function looks the item up
    /// by memory address. Adding a `<delay/>` changes that address, so it also tries the deduplication id and
    /// the start tag.
    pub(crate) fn eraser(&self) -> impl Fn(&mut OutboxItem<DeliveryToken>) + use<> {
        let erased = Self(self.0.clone());
        let by_id: HashMap<Option<DedupId>, Bytes> =
            self.0.values().map(|(stanza, dedup_id)| (*dedup_id, stanza.clone())).collect();
        move |item| {
            let is_stamped = |copied: &Bytes| start_tag(copied) == start_tag(&item.bytes);
            if erased.contains(&item.bytes)
                || by_id.get(&item.token.dedup_id()).is_some_and(is_stamped)
            {
                item.bytes = emptied(&item.bytes);
            }
        }
    }
}
