//! Stanzas from other servers and components.

use std::sync::Arc;
use std::time::Duration;

use jabiru_accounts::guests::is_guest;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::recovery::QueueDuty;
use jabiru_session_manager::submission::Submission;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::stanza::Stanza;
use tokio::time::timeout;

use crate::Router;
use crate::extension::reach::{HookVerdict, Way};
use crate::filtering::answer_refused;
use crate::filtering::decision::MessageOrigin;
use crate::route_context::RouteContext;
use crate::submissions::may_be_stored;

/// How long the acknowledgement of a message from another server waits for the message to be stored. The wait
/// delays the acknowledgements of all later stanzas, so after this time the message is acknowledged anyway,
/// and its sender gets an error. Unmeasured default.
const STORE_TIME_MAX: Duration = Duration::from_secs(30);

/// Routes a stanza from another server, whose `from` has been verified. A stanza for a guest is refused as if
/// the guest did not exist. `receipt` is marked as safe as soon as the stanza can be acknowledged.
pub fn route_from_server(router: &Router, stanza: Stanza, receipt: Option<Arc<Submission>>) {
    router.filtering.pass(stanza, MessageOrigin::Server, |router, mut stanza, refusal| {
        if receipt.as_ref().is_some_and(|receipt| receipt.is_withdrawn()) {
            return;
        }
        if let Some(refusal) = refusal {
            answer_refused(router, &stanza, &refusal);
        } else if matches!(stanza.kind, Kind::Message(_))
            && let Err(error) = router.remove_forgeries(&mut stanza)
        {
            router.bounce(&stanza, error);
        } else {
            return route_accepted(router, stanza, receipt);
        }
        if let Some(receipt) = receipt {
            receipt.note_safe();
        }
    });
}

fn route_accepted(router: &Router, stanza: Stanza, receipt: Option<Arc<Submission>>) {
    let token = receipt.map(|receipt| token_for(router, &stanza, receipt)).unwrap_or_default();
    if !stanza.to.as_ref().is_some_and(|to| is_guest(to.as_str())) {
        return route(router, stanza, RouteContext { token, ..RouteContext::default() });
    }
    token.returned();
    if !matches!(stanza.kind, Kind::Presence(_)) {
        router.bounce(&stanza, StanzaCondition::ServiceUnavailable.into());
    }
}

fn token_for(router: &Router, stanza: &Stanza, receipt: Arc<Submission>) -> DeliveryToken {
    if !may_be_stored(router, stanza) {
        receipt.note_safe();
        return DeliveryToken::default();
    }
    let token = QueueDuty::new(router.recovery(), stanza).submitted(&receipt, None);
    let message = stanza.clone();
    let router = router.shared();
    spawn(async move {
        if timeout(STORE_TIME_MAX, receipt.wait_until_safe()).await.is_err() {
            let error = StanzaError::from(StanzaCondition::ResourceConstraint);
            router.bounce(
                &message,
                error.with_text("the message is not stored yet; it may still arrive"),
            );
            receipt.note_safe();
        }
    });
    token
}

fn route(router: &Router, stanza: Stanza, context: RouteContext) {
    if let Some(account) = router.loading.awaited(stanza.to.as_ref()) {
        return router.loading.wait(account, (stanza, context), route);
    }
    let token = router.recoverable_token(&stanza, context.token);
    let mut context = RouteContext { is_first: true, token, ..RouteContext::default() };
    match router.modules.may_reach(Way::FromOutside(&stanza)) {
        HookVerdict::Pass => {
            if let Kind::Message(_) = stanza.kind
                && let Err(error) = router.hooks.admit_message(&stanza, &mut context)
            {
                return router.return_to_sender(&stanza, context, error);
            }
            router.route_with(stanza, context);
        }
        HookVerdict::Reject(error) => router.return_to_sender(&stanza, context, error),
        HookVerdict::Ignore => context.token.returned(),
    }
}

impl Router {
    /// Routes a stanza from a component, whose `from` has been verified.
    pub fn route_external(&self, stanza: Stanza) {
        route(self, stanza, RouteContext::default());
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
}
