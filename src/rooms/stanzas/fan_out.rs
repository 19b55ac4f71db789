//! Limits for what one request makes a room send. They are checked before anything changes.

use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::stanza::Stanza;

use crate::parts::subscriber::EventNode;
use crate::state::RoomState;

/// The maximum number of stanzas that the changes of one request may cause. Entering a room of
/// 1,000 causes 2,000 stanzas and was measured at about 10 ms of CPU, so this is about 50 ms.
pub(crate) const STANZAS_MAX: usize = 10_000;

/// A large stanza counts as one more stanza for every `STANZA_BYTES` of its text.
const STANZA_BYTES: usize = 2_048;

/// Searching this many occupants for recipients costs as much as sending one stanza. Unmeasured default.
const OCCUPANTS_PER_STANZA: usize = 100;

/// The maximum total size of the copies of one message, each of which waits in memory until its
/// recipient reads it.
const COPIES_BYTES_MAX: usize = 24 << 20;

/// A message of this size is accepted in a room of any size.
const SMALL_MESSAGE_BYTES: usize = 8_192;

/// Counts the stanzas that the changes of a request would cause.
#[derive(Debug)]
pub(crate) struct FanOut {
    stanzas: usize,
    sessions: usize,
    /// Number of the sessions that may see real addresses.
    seeing_sessions: usize,
    /// Number of the subscribers that get changes of affiliations.
    subscribers: usize,
    /// The cost of searching all occupants for recipients once, as a number of stanzas.
    search: usize,
    /// The cost of sending the presence of all occupants to one session, in stanzas.
    all_presence: usize,
}

impl FanOut {
    pub(crate) fn new(state: &RoomState) -> Self {
        let seeing = state.occupants().filter(|occupant| state.may_see_addresses(occupant));
        let occupants = state.occupant_count();
        Self {
            stanzas: 0,
            sessions: state.session_count(),
            seeing_sessions: seeing.map(|occupant| occupant.sessions.len()).sum(),
            subscribers: state.subscriber_count(EventNode::Affiliations),
            search: occupants / OCCUPANTS_PER_STANZA,
            all_presence: occupants + state.sizes().occupants / STANZA_BYTES,
        }
    }

    /// Counts the cost of sending all occupants a presence that has `bytes` of text.
    pub(crate) fn add_presence(&mut self, bytes: usize) -> Result<(), StanzaError> {
        self.add(self.sessions * (1 + bytes / STANZA_BYTES) + self.search)
    }

    /// Counts a message with `bytes` of text that announces the affiliation of an account outside the room.
    pub(crate) fn add_announcement(&mut self, bytes: usize) -> Result<(), StanzaError> {
        self.add(
            (self.seeing_sessions + self.subscribers) * (1 + bytes / STANZA_BYTES) + self.search,
        )
    }

    /// Counts what `count` affiliation changes cost at least, even if none of the accounts is in the room.
    pub(crate) fn add_affiliations(&mut self, count: usize) -> Result<(), StanzaError> {
        self.add(count * (self.seeing_sessions + self.search))
    }

    /// Counts the presences that tell the `sessions` of a new moderator the real addresses of the occupants.
    pub(crate) fn add_moderator(&mut self, sessions: usize) -> Result<(), StanzaError> {
        self.seeing_sessions += sessions;
        self.add(sessions * self.all_presence)
    }

    fn add(&mut self, stanzas: usize) -> Result<(), StanzaError> {
        self.stanzas += stanzas;
        if self.stanzas > STANZAS_MAX {
            return Err(refusal(
                "one request may cause at most 10000 stanzas to occupants: change fewer at a time",
            ));
        }
        Ok(())
    }
}

/// Refuses a large `message` if its copies for all occupants and subscribers would take too much memory.
pub(crate) fn check_message(state: &RoomState, message: &Stanza) -> Result<(), StanzaError> {
    let attributes = [&message.id, &message.lang].into_iter().flatten().map(|text| text.len());
    let bytes = message.payload.len() + message.extra.len() + attributes.sum::<usize>();
    let copies = || state.session_count() + state.subscriber_count(EventNode::Messages);
    if bytes > SMALL_MESSAGE_BYTES && bytes * copies() > COPIES_BYTES_MAX {
        return Err(refusal(
            "the message is too large for this room: its copies may have at most 24 MiB together",
        ));
    }
    Ok(())
}

fn refusal(text: &'static str) -> StanzaError {
    StanzaError::from(StanzaCondition::PolicyViolation).with_type(ErrorType::Modify).with_text(text)
}
