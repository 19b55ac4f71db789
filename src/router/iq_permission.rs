//! Decides who may send IQ requests to a session. By default anyone may, as on other servers. With
//! `iq_needs_subscription` only those who are subscribed to the session's presence may (RFC 6121
//! §8.5.3.1), because an answer reveals that the session is online.

use bytes::Bytes;
use tracing::{trace, warn};

use crate::router::Router;
use crate::session_manager::session::{BoundSession, SessionRef};
use crate::xmpp::error::StanzaCondition;
use crate::xmpp::jid::BareJid;
use crate::xmpp::stanza::Stanza;

impl Router {
    /// Checks whether a stanza for a session of this node is an IQ request from a sender without
    /// permission. If so, sends an error to the sender and returns `true`. Returns `false` if the
    /// stanza may be delivered.
    pub(super) fn refuse_unpermitted_iq(&self, session_ref: SessionRef, bytes: &Bytes) -> bool {
        if !self.config.iq_needs_subscription || !bytes.starts_with(b"<iq") {
            return false;
        }
        let Some(session) = self.modules.sessions.local(session_ref.number) else { return false };
        let Ok(stanza) = Stanza::parse_bytes(bytes.clone()) else { return false };
        let Some(from) = stanza.from.as_ref().map(|from| from.bare()) else { return false };
        if !stanza.kind.is_request() || self.may_see_session(&from, &session) {
            return false;
        }
        trace!(%from, to = %session.jid, "refused a request: its sender has no subscription");
        self.bounce(&stanza, StanzaCondition::ServiceUnavailable.into());
        true
    }

    /// Whether `viewer` may know that a session is online. This is allowed for the session's own
    /// account, for subscribed contacts, and for recipients of the session's directed presence. It
    /// is also allowed for services, meaning any address without a local part.
    fn may_see_session(&self, viewer: &BareJid, session: &BoundSession) -> bool {
        let account = session.jid.bare();
        if viewer.local().is_none() || *viewer == account {
            return true;
        }
        if session.sent_presence().directed_to.iter().any(|to| to.bare() == *viewer) {
            return true;
        }
        match self.modules.contacts.contact(&account, viewer) {
            Ok(contact) => contact.is_subscriber(),
            Err(error) => {
                warn!(%error, "cannot read a contact; its request is allowed");
                true
            }
        }
    }
}
