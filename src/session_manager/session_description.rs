//! All that another node needs to know about a resumable session, except its queue and its counts.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::copy::SessionCopy;
use crate::dedup::EncodedId;
use crate::session::{BoundSession, DISCONNECTED};
use crate::session_handover::SessionHandover;
use crate::stanza_numbering::StanzaNumbering;
use crate::stream_life::StreamFacts;

/// Maximum size of a description that is sent to a backup node. The limit lets a batch fit into an envelope.
/// Only a client that has sent directed presence to hundreds of very long addresses exceeds it.
const DESCRIPTION_BYTES_MAX: usize = 1 << 20;

/// Appended to an encoded description, after `numbering`, to say that [`StreamFacts::has_merged`] is true.
const MERGED: u8 = 1;

/// The state of a resumable session, without its queue and its counts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionDescription {
    /// Address, presence and flags.
    pub state: SessionHandover,
    /// The stream.
    pub facts: StreamFacts,
    /// Where the client has connected from.
    pub address: SocketAddr,
    /// Tells the session's account from a removed or a later account of the same name.
    pub incarnation: Option<u32>,
    /// The bind stamp of the session's row.
    pub bound: u64,
    /// Whether the session's row in the session table has the flag `DISCONNECTED`.
    pub is_asleep: bool,
    /// The hash of the client's capabilities (XEP-0115), and the PEP nodes whose events the client wants.
    pub interests: (Box<str>, Vec<Box<str>>),
    /// How the deduplication ids of the client's stanzas are computed. Encoded after the other fields.
    #[serde(skip)]
    pub numbering: StanzaNumbering,
}

impl SessionDescription {
    /// Describes a session, without its deduplication ids. `None` if it cannot be resumed.
    pub fn of(session: &BoundSession) -> Option<Self> {
        let mut facts = session.stream.facts(StreamFacts::clone)?;
        facts.add_age(Duration::ZERO);
        let (row, interests) = (session.row(), session.pep_interests().clone());
        let numbering = session.mirror().map(|mirror| mirror.client_tokens.numbering());
        Some(Self {
            state: SessionHandover::without_ids(session),
            facts,
            address: session.address(),
            incarnation: session.incarnation.map(|incarnation| incarnation.tag()),
            bound: row.bound,
            is_asleep: row.flags & DISCONNECTED != 0,
            interests: (interests.caps_hash, interests.nodes.iter().cloned().collect()),
            numbering: numbering.unwrap_or_default(),
        })
    }

    /// Encodes the description for a backup node. `None` if it is too large.
    pub fn encode(&self) -> Option<Bytes> {
        let mut bytes = postcard::to_vec(self).ok()?;
        let has_merged = self.facts.has_merged();
        if has_merged || self.numbering != StanzaNumbering::default() {
            bytes.extend(postcard::to_vec(&self.numbering).ok()?);
        }
        if has_merged {
            bytes.push(MERGED);
        }
        (bytes.len() <= DESCRIPTION_BYTES_MAX).then(|| bytes.into())
    }

    /// Decodes the description in `copy`. Fills its `dedup_ids` from the copy's delivered and queued
    /// messages.
    pub fn in_copy(copy: &SessionCopy) -> Option<Self> {
        let (mut description, rest) = postcard::take_from_bytes::<Self>(&copy.description).ok()?;
        let (numbering, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        description.numbering = numbering;
        description.facts.set_merged(rest.first() == Some(&MERGED));
        description.facts.add_age(copy.described_at?.elapsed());
        let queued = copy.stanzas().filter_map(|(_, dedup_id)| *dedup_id);
        let ids = copy.seen.iter().copied().chain(queued);
        description.state.dedup_ids = ids.map(EncodedId::new).collect();
        Some(description)
    }
}
