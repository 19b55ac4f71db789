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
    /// The stanza is a message or a call, and is queued until the disconnected client resumes.
    /// Contains a copy of the message, which the caller reports to extensions such as push
    /// notifications.
    AwaitsResumption(Bytes),
    /// The session has received this message before. The new copy was dropped.
    Duplicate,
}

/// Why a session did not accept a stanza.
#[derive(Debug)]
pub enum SessionWriteError {
    /// The session has ended or is ending. The stanza is returned.
    SessionEnded(OutboxItem<DeliveryToken>),
    /// The session was closed with `resource-constraint`, because the client does not read. All
    /// queued stanzas are returned, the new one last.
    Overflow(Vec<OutboxItem<DeliveryToken>>),
}

impl SessionWriteError {
    /// Adds the stanza `item` to this error, so that the caller gets it back. Needed if the error arose
    /// before `item` was queued, while the stanzas that were held back for an inactive client were written.
    pub(super) fn with_item(self, item: OutboxItem<DeliveryToken>) -> Self {
        match self {
            // the held-back stanzas are dropped: they are presence and chat states, which end with
            // the session
            Self::SessionEnded(_) => Self::SessionEnded(item),
            Self::Overflow(mut items) => {
                items.push(item);
                Self::Overflow(items)
            }
        }
    }
}
