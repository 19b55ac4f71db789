//! Limits the total size of the copies that one presence of a client causes.
//!
//! Each contact gets a copy. Without a limit, one stanza could fill the queue of a component or of
//! another server, whose connection would end for all users.

use bytes::Bytes;
use jabiru_session_manager::session::BoundSession;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;

use super::Presence;

/// Maximum total size of the copies of one presence stanza: half of the default queue of a component.
const COPIES_BYTES_MAX: usize = 8 << 20;

/// Size up to which presence goes to any number of recipients. This is an unmeasured default, above
/// what clients send with a long status text.
const SMALL_PRESENCE_BYTES_MAX: usize = 4 << 10;

impl Presence {
    /// Returns the presence that is to be broadcast for a session.
    ///
    /// If its copies would be too large, available presence is refused. Unavailable presence is
    /// sent without its content, because contacts must learn that the session has gone.
    pub(super) fn within_limit(&self, session: &BoundSession, presence: Stanza) -> Option<Stanza> {
        let attributes = [&presence.id, &presence.lang].into_iter().flatten();
        let bytes = presence.payload.len()
            + presence.extra.len()
            + attributes.map(|value| value.len()).sum::<usize>();
        if bytes <= SMALL_PRESENCE_BYTES_MAX {
            return Some(presence);
        }
        let account = session.jid.bare();
        let watchers = self.watchers(&account, &self.contacts(&account)).len();
        let is_unavailable = presence.kind == Kind::Presence(PresenceType::Unavailable);
        let directed = if is_unavailable { session.sent_presence().directed_to.len() } else { 0 };
        if bytes.saturating_mul(watchers + directed) <= COPIES_BYTES_MAX {
            return Some(presence);
        }
        if is_unavailable {
            return Some(Stanza::new(presence.kind, presence.from, None, Bytes::new()));
        }
        let error = StanzaError::from(StanzaCondition::PolicyViolation)
            .with_type(ErrorType::Modify)
            .with_text("this presence is too large: its copies may have at most 8 MiB together");
        self.router.bounce(&presence, error);
        None
    }
}
