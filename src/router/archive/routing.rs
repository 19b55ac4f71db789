//! The hooks by which the archive extension takes part in the routing of messages, and what the
//! router does without them.

use std::fmt;
use std::sync::Arc;

use crate::router::Router;
use crate::router::dispatch::RouteContext;
use crate::router::envelope::ArchiveParty;
use crate::xmpp::jid::Jid;
use crate::xmpp::stanza::Stanza;

/// Brings the messages of accounts to their archives, which are at the accounts' home nodes. The
/// first three hooks run only while archives are turned on. The others handle envelopes, which may
/// also come from a node with another configuration.
pub trait ArchiveRouting: fmt::Debug + Send + Sync {
    /// Archives a message for its sender, an account of this server, and then sends copies of it to
    /// the sender's other sessions. Returns `false`, and does nothing, if the message does not
    /// belong in the sender's archive.
    fn archive_for_sender(&self, router: &Router, message: &Stanza, context: &RouteContext)
    -> bool;

    /// Takes over a message that has just entered the cluster, for the account `to` of this server:
    /// archives it if it belongs in the archive, and delivers it.
    fn route_via_archive(&self, router: &Router, message: Stanza, to: &Jid, context: RouteContext);

    /// Archives a private message that a chat room has delivered, if its recipient is an account of
    /// this server.
    fn archive_room_message(&self, router: &Router, message: &Stanza);

    /// Archives and delivers a message on this node, which is the account's home node, or believes
    /// so.
    fn archive_on_this_node(
        &self,
        router: &Router,
        message: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    );

    /// Sends a message again that another node has returned. The message goes to the account's
    /// current home node, without waiting for earlier messages.
    fn resend_to_archive(
        &self,
        router: &Router,
        message: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    );
}

impl Router {
    /// The hooks of the archive extension; `None`: messages are not archived.
    pub fn archive_routing(&self) -> Option<&Arc<dyn ArchiveRouting>> {
        self.local_router.archive_routing().filter(|_| self.archive().is_on())
    }

    /// Handles a message that another node has sent to this node to be archived. Without the
    /// archive extension, the message or its copies are only delivered.
    pub(in crate::router) fn receive_for_archive(
        &self,
        message: Stanza,
        party: ArchiveParty,
        context: RouteContext,
    ) {
        match (self.local_router.archive_routing(), party) {
            (Some(archive), _) => archive.archive_on_this_node(self, message, party, context),
            (None, ArchiveParty::Recipient) => {
                self.route_with(message, RouteContext { is_first: true, ..context });
            }
            (None, ArchiveParty::Sender) => {
                self.copy_to_senders_sessions(&message, context.dedup_id);
                context.token.delivered();
            }
            (None, ArchiveParty::RoomReader) => context.token.delivered(),
        }
    }
}
