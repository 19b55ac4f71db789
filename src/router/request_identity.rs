//! Gives a request an identity, so that a repetition is recognised. A client might send a request again after
//! the loss of its node, and a node might send it again after the loss of a home node.
//!
//! When a request is repeated:
//! - A request of type `set` reaches a session or a component only once, and changes a room only once.
//! - A new item, instant node or invitation gets the same name as the first time.
//! - Creating a pubsub node gives no conflict, and a removal or an ad-hoc command succeeds.
//! - Presence and other changes set the same state again, which overwrites any change made in between.

use jabiru_accounts::handled_requests::{ChangeId, RequestId, of_session};
use jabiru_cluster::support::hash::stable_hash;
use jabiru_session_manager::dedup::{DedupId, EncodedId};
use jabiru_session_manager::session::BoundSession;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::ROSTER;
use jabiru_xmpp::stanza::Stanza;

use crate::extension::Modules;

tokio::task_local! {
    static CURRENT: RequestIdentity;
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestIdentity {
    pub(crate) dedup_id: Option<DedupId>,
    pub(crate) is_repeated: bool,
    pub(crate) is_forwarded: bool,
}

/// The deduplication id of the stanza that `session` has just sent. `None` unless that is a request
/// of type `set` on a resumable stream, or a request about a contact.
pub(crate) fn dedup_id(session: &BoundSession, stanza: &Stanza) -> Option<DedupId> {
    let is_set = stanza.kind == Kind::Iq(IqType::Set);
    let counted = || session.mirror().map(|mirror| mirror.client_tokens.id_of_request(stanza));
    let is_roster_set = is_set && stanza.child.as_ref().is_some_and(|child| &*child.ns == ROSTER);
    if is_roster_set || stanza.kind.is_subscription() {
        let id = counted().map_or_else(DedupId::random, |id| derive(id.bits(), stanza.kind));
        return Some(DedupId::from_bits(of_session(id.bits(), &session.jid)));
    }
    is_set.then(counted).flatten()
}

/// The roster change `change` has caused `stanza`. Returns a deduplication id for it, if it is a subscription
/// stanza for an account of this server.
pub(crate) fn id_of_effect(
    modules: &Modules,
    change: ChangeId,
    stanza: &Stanza,
) -> Option<DedupId> {
    let has_id = change != 0
        && stanza.kind.is_subscription()
        && stanza.to.as_ref().is_some_and(|to| modules.serves(to.domain()));
    has_id.then(|| derive(change.into(), stanza.kind))
}

fn derive(id: u64, kind: Kind) -> DedupId {
    let kind = kind.word().unwrap_or_default();
    DedupId::of_content(&[&id.to_le_bytes(), kind.as_bytes()].concat())
}

/// Whether `stanza`, just received from a local session, may repeat one that was sent before a resumption.
pub fn is_resent(sessions: &SessionRegistry, stanza: &Stanza) -> bool {
    let Some(from) = &stanza.from else { return false };
    let sessions = sessions.local_sessions(&from.bare());
    sessions.iter().any(|session| session.jid.as_jid() == from && session.stream.is_resending())
}

/// Runs the handler of a request, and makes `request` available to `current_id` and similar functions.
pub(crate) fn scope<F: Future>(
    request: RequestIdentity,
    handler: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(request, handler)
}

/// A random number from which a request derives the name of what it creates, such as a pubsub item. A
/// repeated request gets the same number.
pub fn seed(dedup_id: Option<DedupId>) -> u128 {
    let Some(bits) = dedup_id.map(DedupId::bits) else { return rand::random() };
    let half = |bits: u64| u128::from(stable_hash(&bits.to_le_bytes()));
    half(bits) << u64::BITS | half(!bits)
}

/// The [`seed`] of the current request (see `scope`).
pub fn current_seed() -> u128 {
    seed(CURRENT.try_with(|request| request.dedup_id).unwrap_or(None))
}

/// The id of the current request (see `scope`). Outside a request's handler, this is the default id.
pub(crate) fn current_id() -> RequestId {
    let id = |request: &RequestIdentity| RequestId {
        dedup_id: EncodedId::new(request.dedup_id).0,
        is_repeated: request.is_repeated,
    };
    CURRENT.try_with(id).unwrap_or_default()
}

/// Whether the current request is a repetition, which a lost node may have carried out already.
pub fn is_repeated() -> bool {
    CURRENT.try_with(|request| request.is_repeated).unwrap_or(false)
}

/// Whether another node has forwarded the current request. If the request changes published data, and this
/// node is lost before the resulting events are safe, the other node repeats the request.
pub fn is_forwarded() -> bool {
    CURRENT.try_with(|request| request.is_forwarded).unwrap_or(false)
}
