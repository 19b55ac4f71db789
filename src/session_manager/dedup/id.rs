//! The deduplication id, the ids that are derived from it, and its encoding.
//!
//! Nodes of all versions must derive the same ids, so no formula in this file may change.

use std::fmt;
use std::num::NonZeroU64;

use jabiru_cluster::support::hash::stable_hash;
use serde::{Deserialize, Deserializer, Serialize};

/// Deduplication id of a message. It stays the same when the message is sent again on another
/// route. A message that has never left its first node needs no id, because no other node can send
/// it again. An optional id is sent and stored as an [`EncodedId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct DedupId(NonZeroU64);

impl DedupId {
    /// Makes an id from `bits`, which must be random or a hash. An id cannot be 0, so 0 becomes 1.
    pub fn from_bits(bits: u64) -> Self {
        Self(NonZeroU64::new(bits).unwrap_or(NonZeroU64::MIN))
    }

    /// A new id.
    pub fn random() -> Self {
        Self::from_bits(rand::random())
    }

    /// Derives an id from a hash of `content`, so that every node gets the same id.
    pub fn of_content(content: &[u8]) -> Self {
        Self::from_bits(stable_hash(content))
    }

    /// The id as a number, for keys and hashes.
    pub fn bits(self) -> u64 {
        self.0.get()
    }

    /// Converts the id of a message to the id of its carbon copy (XEP-0280), and vice versa.
    pub fn carbon(self) -> Self {
        Self::from_bits(!self.bits())
    }

    /// A room answers a repeated request again. Derives the id of that answer from the request's id.
    pub fn answer_to_repetition(self) -> Self {
        Self::from_bits(!self.bits())
    }

    /// Given a message's id in the archive of one party, derives its id in the archive of the other party.
    pub fn in_other_archive(self) -> Self {
        Self::from_bits(self.bits().rotate_left(32))
    }

    /// Derives an id that means "the client has fetched this message from the archive of `owner`". If the
    /// session recorded the message's own id instead, it would drop the message when it is delivered.
    pub fn fetched_from(self, owner: &[u8]) -> Self {
        Self::from_bits(salted_hash(owner, self.bits()))
    }

    /// Given the id of a room's step, derives the id of an envelope that the step sends. A step can send
    /// several envelopes to the same node, and `index` numbers them.
    pub fn of_envelope(self, index: u64) -> Self {
        Self::from_bits(self.bits().wrapping_add(index))
    }

    /// Given the id of a room's envelope, derives the id of a message in it. An envelope can have several
    /// messages for the same session, and `index` numbers them.
    pub fn of_message_in_envelope(self, index: u64) -> Self {
        Self::from_bits(self.bits() ^ index.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    /// Given the id of a pubsub event, derives the id of its copy for the recipient `address`.
    pub fn of_copy_for(self, address: &str) -> Self {
        Self::from_bits(self.bits().wrapping_add(stable_hash(address.as_bytes())) | 1)
    }

    /// Derives a new id for a pubsub event that a session must get again, because the obsolete event
    /// `outdated` has arrived after it.
    pub fn correcting(self, outdated: Self) -> Self {
        Self::from_bits(self.bits() ^ outdated.bits())
    }
}

/// A hash of `name` that differs for each `salt`.
pub fn salted_hash(name: &[u8], salt: u64) -> u64 {
    stable_hash(&[name, &salt.to_be_bytes()[..]].concat())
}

impl fmt::LowerHex for DedupId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::LowerHex::fmt(&self.0, formatter)
    }
}

/// Accepts 0 and turns it into 1, so that one invalid id does not make the surrounding data unreadable.
impl<'de> Deserialize<'de> for DedupId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u64::deserialize(deserializer).map(Self::from_bits)
    }
}

/// An `Option<DedupId>` as it is sent and stored: the bits of the id, or 0 for `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EncodedId(pub u64);

impl EncodedId {
    /// Encodes an id, or its absence.
    pub fn new(dedup_id: impl Into<Option<DedupId>>) -> Self {
        Self(dedup_id.into().map_or(0, DedupId::bits))
    }

    /// The id, if there is one.
    pub fn decode(self) -> Option<DedupId> {
        NonZeroU64::new(self.0).map(DedupId)
    }
}

/// Encodes a field as an [`EncodedId`]: `#[serde(with = "encoded_id")]`.
pub mod encoded_id {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{DedupId, EncodedId};

    /// Writes the field.
    pub fn serialize<S: Serializer>(id: &Option<DedupId>, to: S) -> Result<S::Ok, S::Error> {
        EncodedId::new(*id).serialize(to)
    }

    /// Reads the field.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<DedupId>, D::Error> {
        EncodedId::deserialize(from).map(EncodedId::decode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_id_is_encoded_as_a_plain_number() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Field(#[serde(with = "encoded_id")] Option<DedupId>);

        for (id, bytes) in [(None, &[0][..]), (Some(DedupId::from_bits(300)), &[0xac, 2])] {
            assert_eq!(postcard::to_vec(&Field(id)).as_deref(), Ok(bytes));
            assert_eq!(postcard::from_bytes(bytes), Ok(Field(id)));
        }
    }

    #[test]
    fn derived_ids_keep_their_formulas() {
        let id = DedupId::from_bits(7);
        let derived = [id.carbon(), id.in_other_archive(), id.of_envelope(2)];
        assert_eq!(derived.map(DedupId::bits), [!7, 7 << 32, 9]);
        assert_eq!(id.of_message_in_envelope(0), id);
        assert_eq!(id.fetched_from(b"a"), DedupId::of_content(b"a\0\0\0\0\0\0\0\x07"));
    }
}
