//! The identity of a request. A client may send it again after the loss of its node, and a node
//! after the loss of a home node.

use jabiru_cluster::hash::stable_hash;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::BoundSession;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::stanza::Stanza;

tokio::task_local! {
    static CURRENT: RequestIdentity;
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestIdentity {
    pub(crate) dedup_id: DedupId,
    pub(crate) is_repeated: bool,
    pub(crate) is_forwarded: bool,
}

/// The deduplication id of the stanza that `session` has just sent. It is 0 unless that is a request
/// of type `set` on a resumable stream.
pub(crate) fn dedup_id(session: &BoundSession, stanza: &Stanza) -> DedupId {
    let mirror = session.mirror().filter(|_| stanza.kind == Kind::Iq(IqType::Set));
    mirror.map_or(0, |mirror| mirror.client_tokens.id_of_request(stanza))
}

/// Whether a session of this node has just sent `stanza`, and may have sent it before it was resumed.
pub fn is_resent(sessions: &SessionRegistry, stanza: &Stanza) -> bool {
    let Some(from) = &stanza.from else { return false };
    let sessions = sessions.local_sessions(&from.bare());
    sessions.iter().any(|session| session.jid.as_jid() == from && session.is_resending())
}

/// Runs the handler of a request.
pub(crate) fn scope<F: Future>(
    request: RequestIdentity,
    handler: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope(request, handler)
}

/// A random number for naming what a request creates. A repetition gets the same one.
pub fn seed(dedup_id: DedupId) -> u128 {
    if dedup_id == 0 {
        return rand::random();
    }
    let half = |id: DedupId| u128::from(stable_hash(&id.to_le_bytes()));
    half(dedup_id) << u64::BITS | half(!dedup_id)
}

/// The [`seed`] of the request that this job of an account queue handles.
pub fn current_seed() -> u128 {
    seed(CURRENT.try_with(|request| request.dedup_id).unwrap_or(0))
}

/// Whether a lost node may have carried out the request that this job of an account queue handles.
pub fn is_repeated() -> bool {
    CURRENT.try_with(|request| request.is_repeated).unwrap_or(false)
}

/// Whether that request has come from another node, which repeats a change of published data if this one
/// is lost before its events are safe.
pub fn is_forwarded() -> bool {
    CURRENT.try_with(|request| request.is_forwarded).unwrap_or(false)
}
