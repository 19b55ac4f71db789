//! Routes messages that applications submit in the name of an account or a domain.

use std::sync::Arc;

use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::recovery::QueueDuty;
use jabiru_session_manager::submission::Submission;
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::stanza::Stanza;

use crate::Router;
use crate::archive::content::is_conversation;
use crate::extension::reach::{HookVerdict, Way};
use crate::route_context::RouteContext;

/// Sends a message as if a client of its `from` had sent it: it is archived, copied to the sender's sessions
/// and delivered. Call this on the recipient's home node if possible, because the returned `Submission`
/// records only what this node does with the message.
///
/// If `is_repeated` is set, the message may have been sent before with the same `dedup_id`. Archives and
/// sessions that have it then do not get it again.
pub fn submit(
    router: &Router,
    message: Stanza,
    dedup_id: DedupId,
    is_repeated: bool,
) -> Arc<Submission> {
    let submission = Arc::new(Submission::default());
    let token = QueueDuty::new(router.recovery(), &message).submitted(&submission, Some(dedup_id));
    let mut context = RouteContext { token, is_repeated, ..RouteContext::default() };
    // a domain has no archive and no sessions
    if message.from.as_ref().is_none_or(|from| from.local().is_none()) {
        match router.hooks.admit_message(&message, &mut context) {
            Ok(_) => router.route_with(message, RouteContext { is_first: true, ..context }),
            Err(error) => router.return_to_sender(&message, context, error),
        }
        return submission;
    }
    match router.modules.may_reach(Way::FromAccount(&message)) {
        HookVerdict::Pass => router.send_message(message, context, None),
        HookVerdict::Reject(error) => {
            submission.note_refusal(error);
            context.token.returned();
        }
        HookVerdict::Ignore => context.token.returned(),
    }
    submission
}

/// Whether `stanza` is a message that this server might store, for one of its accounts or rooms.
pub(crate) fn may_be_stored(router: &Router, stanza: &Stanza) -> bool {
    let (Kind::Message(_), Some(to)) = (stanza.kind, &stanza.to) else { return false };
    is_conversation(stanza.kind) && router.modules.serves(to.domain())
        || router.modules.muc_domains.contains(to.domain())
}
