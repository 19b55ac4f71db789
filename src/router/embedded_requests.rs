//! Requests that a message makes to its sender's account, such as a read marker (XEP-0490).

use jabiru_accounts::guests::is_guest;
use jabiru_session_manager::delivery_token::{DeliveryToken, Transit};
use jabiru_session_manager::session::BoundSession;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::route_context::RouteContext;

const NOT_STORED: &str =
    "the message may have been delivered, but what it changes in your account is not stored";

/// Carries out the `request` that was embedded in `message`, and delays the message's acknowledgement until
/// that is done. If the store fails, the sender gets an error for the message. The size of the account queue
/// limits the number of open requests.
pub(crate) fn carry_out(
    router: &Router,
    request: Stanza,
    (message, token): (&Stanza, &DeliveryToken),
    session: Option<&BoundSession>,
) {
    // nothing is stored for a guest
    let account = request.to.as_ref().map(Jid::bare).filter(|to| !is_guest(to.as_str()));
    let Some(account) = account else { return };
    let answer = router.outbound_iqs.send_by(request, &mut |request| {
        let token = session.map(|session| router.begin_account_change(session)).unwrap_or_default();
        let context = RouteContext { token, ..RouteContext::default() };
        router.answer_for_account(request, &account, context);
    });
    let Some(answer) = answer else { return };
    let receipt = Transit::delaying_ack(token);
    let context = RouteContext { token: token.share(), receipt, ..RouteContext::default() };
    let message = message.clone();
    let router = router.shared();
    spawn(async move {
        match answer.await.as_ref().and_then(temporary_error) {
            Some(error) => router.return_to_sender(&message, context, error),
            None => context.token.forwarded(),
        }
    });
}

fn temporary_error(answer: &Stanza) -> Option<StanzaError> {
    let children = answer.elements().ok()?;
    let error = children.iter().find(|child| child.name == "error")?;
    let is_named = |one: &&StanzaCondition| error.elements().any(|child| child.name == one.word());
    let condition = *StanzaCondition::ALL.iter().find(is_named)?;
    (error.attribute("type") == Some("wait"))
        .then(|| StanzaError::from(condition).with_type(ErrorType::Wait).with_text(NOT_STORED))
}
