//! Stanzas from other servers and components.
//!
//! Each account has a home node, which makes all changes of the account, one after the other in the
//! account queue. The holder of a stanza's delivery token is responsible for the stanza, until a
//! client, another node or a store has taken it over.

use jabiru_session_manager::delivery_token::{DeliveryToken, Transit};
use jabiru_session_manager::guests::is_guest;
use jabiru_xmpp::error::StanzaCondition;
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::dispatch::HOPS_MAX;
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};
use crate::extension::HookVerdict;
use crate::route_context::RouteContext;

/// Routes a stanza from another server, whose `from` has been verified. For other servers, guests
/// do not exist.
pub fn route_from_server(router: &Router, stanza: Stanza) {
    match (stanza.to.as_ref().is_some_and(|to| is_guest(to.as_str())), stanza.kind) {
        (false, _) => router.route_external(stanza),
        (true, Kind::Presence(_)) => {}
        (true, _) => router.bounce(&stanza, StanzaCondition::ServiceUnavailable.into()),
    }
}

impl Router {
    /// Routes a stanza from another server or a component, whose `from` has been verified.
    pub fn route_external(&self, stanza: Stanza) {
        if let Some(account) = self.loading.awaited(stanza.to.as_ref()) {
            let waiting = (stanza, RouteContext::default());
            return self.loading.wait(account, waiting, |router, stanza, context| {
                router.route_external(stanza);
                context.token.forwarded();
            });
        }
        let token = self.recoverable_token(&stanza, DeliveryToken::default());
        let context = RouteContext { is_first: true, token, ..RouteContext::default() };
        match self.local_router.filter_external(&stanza) {
            HookVerdict::Pass => {
                if let Kind::Message(_) = stanza.kind {
                    self.hooks.report_sent_message(&stanza, &context.token);
                }
                self.route_with(stanza, context);
            }
            HookVerdict::Reject(error) => self.return_to_sender(&stanza, context, error),
            HookVerdict::Ignore => context.token.returned(),
        }
    }

    /// Makes sure that a message is routed again if the task that handles it panics. Called for
    /// stanzas that have just entered the cluster.
    ///
    /// Returns the delivery token to use from now on: `token` with this protection added. For
    /// presence and IQs, returns `token` unchanged.
    pub fn recoverable_token(&self, stanza: &Stanza, token: DeliveryToken) -> DeliveryToken {
        match stanza.kind {
            Kind::Message(_) => token.with_queue_duty(self.recovery(), stanza),
            _ => token,
        }
    }

    /// Delivers a stanza at the recipient's home node, in the account queue. Nodes of protocol 3
    /// send presence this way after a subscription stanza.
    pub(super) fn deliver_in_account_queue(&self, stanza: Stanza, context: RouteContext) {
        let Some(account) = stanza.to.as_ref().map(|to| to.bare()) else {
            return context.token.returned();
        };
        let home = self.home_node_of(&account);
        if home != self.me() && context.hops < HOPS_MAX {
            let header = EnvelopeHeader::new(EnvelopeCommand::AccountQueue, context.hops + 1);
            return self.send_envelope(home, &header, &stanza.write(), context.token);
        }
        let transit = Transit::delaying(&context.token);
        let next_context = RouteContext { hops: context.hops, transit, ..RouteContext::default() };
        self.run_in_account_queue(account.as_str(), stanza, context, |router, stanza| async move {
            router.route_with(stanza, next_context);
        });
    }
}
