//! Rescues the messages from session copies that will not be adopted. Either the session had just ended when
//! its node was lost (`session_manager/copy/ended_copies`), or the other nodes had given this node up, and
//! have dealt with the session without it.

use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::copy::SessionCopy;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::CONTINUED;
use jabiru_session_manager::session_description::SessionDescription;

use super::OfflineMessages;
use super::copies::is_worth_storing;

impl OfflineMessages {
    /// Routes the messages in the copy of an ended session again, unless a successor continues its stream.
    pub fn route_messages_of(&self, copy: &SessionCopy) {
        let Some(ended) = SessionDescription::in_copy(copy) else { return };
        let jid = ended.state.jid.as_jid();
        let entries = self.modules.sessions.of(jid.bare_str());
        if entries.iter().any(|it| *it.row.jid == *jid.as_str() && it.row.flags & CONTINUED != 0) {
            return;
        }
        let items = copy.stanzas().map(|(bytes, dedup_id)| {
            OutboxItem::new(bytes.clone(), DeliveryToken::default().with_dedup_id(*dedup_id))
        });
        self.router.reroute_unwritten(items.filter(is_worth_storing).collect());
    }
}
