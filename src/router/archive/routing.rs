//! The hooks through which the archive extension takes part in routing messages, and the router's
//! fallback for a server without that extension.
//!
//! An account's messages are archived at its home node. Other nodes send them there in envelopes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jabiru_session_manager::archive_ids::ArchiveIdSender;
use jabiru_session_manager::session::SessionRef;
use jabiru_session_manager::sessions::bound_at;
use jabiru_util::unix_time::now_millis;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::stanza::Stanza;

use crate::archive::id::ArchiveId;
use crate::envelope::ArchiveParty;
use crate::route_context::RouteContext;
use crate::{Router, session_ref};

/// By how much the cluster time of two nodes may differ. This is an unmeasured default.
const CLOCK_SLACK: Duration = Duration::from_secs(1);

/// Routes messages to the home nodes of accounts, and archives them there.
///
/// Most methods are called only while archiving is turned on. The exceptions are
/// `archive_on_this_node` and `resend_to_archive`, which handle envelopes between nodes. They are
/// needed even while archiving is off here, because another node may have it turned on.
pub trait ArchiveRouting: fmt::Debug + Send + Sync {
    /// Archives a message for its sender, an account of this server, and then sends copies of it to the
    /// sender's other sessions. Returns `false`, and does nothing, if the message does not belong in the
    /// sender's archive. The message's id in that archive is sent to `archive_id`.
    fn archive_for_sender(
        &self,
        router: &Router,
        message: &Stanza,
        context: &RouteContext,
        archive_id: Option<ArchiveIdSender>,
    ) -> bool;

    /// Archives and delivers a stanza that has just entered the cluster and is addressed to `to`,
    /// an account of this server. A stanza that does not belong in the archive is only delivered,
    /// behind the earlier messages of its sender.
    fn route_via_archive(&self, router: &Router, stanza: Stanza, to: &Jid, context: RouteContext);

    /// Archives a private message that a chat room has delivered, if its recipient is an account of
    /// this server. The archive id is built from the time and the deduplication id in `context`, because the
    /// recipient's sessions might already have got the message with that archive id.
    fn archive_room_message(&self, router: &Router, message: &Stanza, context: RouteContext);

    /// Archives and delivers a message on this node. `party` says in which account's archive the message
    /// belongs. Called when this node considers itself that account's home node.
    fn archive_on_this_node(
        &self,
        router: &Router,
        message: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    );

    /// Resends a message for archiving, to the current home node of its sender or its recipient, as
    /// `party` says. Called when the node that the message was sent to is lost or has refused it.
    ///
    /// The message is sent at once, so it may overtake earlier messages that a former home node has
    /// not handled yet. After a refusal, or after `HOPS_MAX` forwards between nodes, this node
    /// archives the message itself.
    fn resend_to_archive(
        &self,
        router: &Router,
        message: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    );
}

impl Router {
    /// Returns the hooks of the archive extension, or `None` if this server does not archive messages.
    pub fn archive_routing(&self) -> Option<&Arc<dyn ArchiveRouting>> {
        self.local_router.archive_routing().filter(|_| self.archive().is_on())
    }

    /// The sessions of `account` that must not get a repetition of its archived message `id`: those that were
    /// bound after the message was archived. They would take it for new, and show it out of order.
    ///
    /// Leaving them out is safe, because the original was delivered when it was archived. If a node was lost
    /// since then, that delivery might have failed, so the result is empty. Other nodes might notice a loss
    /// first, so the caller must wait for a barrier before it leaves out any session.
    pub fn sessions_since(&self, account: &BareJid, id: ArchiveId) -> Box<[SessionRef]> {
        let age = self.modules.durable.cluster_time_millis().checked_sub(id.micros / 1_000);
        let is_steady =
            |age: &u64| self.node_changes.is_steady_for(Duration::from_millis(*age) + CLOCK_SLACK);
        let Some(age) = age.filter(is_steady) else { return Box::default() };
        let archived = now_millis().saturating_sub(age);
        let entries = self.modules.sessions.of(account.as_str());
        entries.iter().filter(|it| bound_at(it.row.bound) >= archived).map(session_ref).collect()
    }

    /// Handles a message that another node has sent to this node to be archived. If this node has no archive
    /// extension, nothing is archived, but the message or its carbon copies are still delivered.
    pub(crate) fn receive_for_archive(
        &self,
        message: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    ) {
        let owner = if party == ArchiveParty::Sender { &message.from } else { &message.to };
        if let Some(account) = self.loading.awaited(owner.as_ref()) {
            return self.loading.wait(
                account,
                (message, context),
                move |router, message, context| {
                    router.receive_for_archive(message, party, context);
                },
            );
        }
        match (self.local_router.archive_routing(), party) {
            (Some(archive), _) => archive.archive_on_this_node(self, message, party, context),
            (None, ArchiveParty::Recipient) => {
                self.route_with(message, RouteContext { is_first: true, ..context });
            }
            (None, ArchiveParty::Sender) => {
                self.copy_to_senders_sessions(&message, context.dedup_id, &context);
                context.token.delivered();
            }
            (None, ArchiveParty::RoomReader) => context.token.delivered(),
        }
    }
}
