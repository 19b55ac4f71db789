//! Defines how a client's stanza contributes to its deduplication id.
//!
//! Each stream has a random seed, and the id is computed from that seed and the stanza's position in the
//! stream. That is not enough: after an adoption, for example, a new stanza can get the position of an
//! earlier one. So the stanza's `id` and recipient count too, and its content, because simple clients reuse
//! an `id`.

use jabiru_cluster::support::hash::stable_hash;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::dedup::is_uuid;
use crate::delay_stamp::unstamped;

pub(super) fn recipient_hash(stanza: &Stanza) -> u64 {
    stable_hash(stanza.to.as_ref().map_or("", Jid::as_str).as_bytes()).rotate_left(32)
}

/// How the deduplication ids of a stream's stanzas are computed. This moves with the stream, so that all
/// nodes give a stanza the same id. The values differ only if a stream was on a node of 0.3.0 or older.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StanzaNumbering {
    /// Added to the count of stanzas to get a stanza's number. Only nodes of version 0.3.0 raise it.
    pub(super) offset: u32,
    /// Not read here, only passed on: nodes of version 0.3.0 need it to decide whether to raise `offset`.
    uncertain: Vec<u64>,
    /// Whether the content goes into the id. `false` for a stream that began on a node of 0.3.0 while the
    /// cluster had a node of 0.2.0.
    counts_content: bool,
}

impl StanzaNumbering {
    /// The numbering of a new stream.
    pub fn of_new_stream() -> Self {
        Self { counts_content: true, ..Self::default() }
    }

    /// Hashes the `id`, the recipient and the content of a stanza, to tell it from another stanza at the same
    /// position in the stream. If the `id` is a UUID, the content is left out. A `<delay/>` is always left
    /// out, because a client might add one when it sends the stanza again.
    pub(super) fn hash_of(&self, stanza: &Stanza) -> u64 {
        let id = stanza.id.as_deref().unwrap_or_default();
        let name = stable_hash(id.as_bytes()) ^ recipient_hash(stanza);
        if !self.counts_content || is_uuid(id) {
            return name;
        }
        let original = unstamped(&stanza.payload, &stanza.payload);
        name ^ stable_hash(original.as_deref().unwrap_or(&stanza.payload)).rotate_left(16)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn content_does_not_count_in_a_stream_of_older_nodes() {
        let xml = Bytes::from_static(b"<message to='juliet@im' id='1'><x/></message>");
        let stanza = Stanza::parse_bytes(xml).expect("a stanza");
        let released = stable_hash(b"1") ^ stable_hash(b"juliet@im").rotate_left(32);
        assert_eq!(StanzaNumbering::default().hash_of(&stanza), released);
        assert_ne!(StanzaNumbering::of_new_stream().hash_of(&stanza), released);
    }

    #[test]
    fn numbering_keeps_its_wire_format() {
        let numbering = StanzaNumbering { offset: 2, uncertain: vec![300], counts_content: true };
        let bytes = postcard::to_vec(&numbering).expect("plain");
        let mut wire_format = WireFormatTest::load("session_manager", "numbering of stanzas");
        wire_format.check_encoding("an offset and a stanza", &bytes);
        wire_format.finish();
    }
}
