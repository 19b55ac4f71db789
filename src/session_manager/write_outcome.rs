//! Results of writing a stanza to a session.

use bytes::Bytes;
use jabiru_net::outbox::OutboxItem;

use crate::delivery_token::DeliveryToken;

/// What happened to a stanza that a session has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionWriteOutcome {
    /// The stanza is queued for the client. Presence and chat states may be held back while the
    /// client is inactive (XEP-0352).
    Written,
    /// The stanza is a message or a Jingle request, and is queued until the disconnected client resumes.
    /// Contains a copy of the message, which the caller reports to extensions such as push notifications.
    AwaitsResumption(Bytes),
    /// The session has received this message before. The new copy was dropped.
    Duplicate,
}

/// Why a session did not accept a stanza.
#[derive(Debug)]
pub enum SessionWriteError {
    /// The session has ended or is ending. The caller gets the stanza back.
    SessionEnded(OutboxItem<DeliveryToken>),
    /// The session was closed with `resource-constraint`, because the client does not read. The caller gets
    /// all queued stanzas back, the new one last.
    Overflow(Vec<OutboxItem<DeliveryToken>>),
}

impl SessionWriteError {
    /// Puts `item` into this error, so that the caller gets it back. Before a session writes `item`, it
    /// writes the stanzas that it has held back for an inactive client. An error from that step does not
    /// contain `item`.
    pub(super) fn with_item(self, item: OutboxItem<DeliveryToken>) -> Self {
        match self {
            // drop the held-back stanza: presence and chat states are of no use once the session has ended
            Self::SessionEnded(_) => Self::SessionEnded(item),
            Self::Overflow(mut items) => {
                items.push(item);
                Self::Overflow(items)
            }
        }
    }
}
