//! The identity of a client's request. After the loss of its node, the client may send it again.

use jabiru_cluster::hash::stable_hash;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::session::BoundSession;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::stanza::Stanza;

tokio::task_local! {
    static CURRENT: DedupId;
}

/// The deduplication id of the stanza that `session` has just sent. It is 0 unless that is a request
/// of type `set` on a resumable stream.
pub(crate) fn dedup_id(session: &BoundSession, stanza: &Stanza) -> DedupId {
    let mirror = session.mirror().filter(|_| stanza.kind == Kind::Iq(IqType::Set));
    mirror.map_or(0, |mirror| mirror.client_tokens.id_of_request(stanza))
}

/// Runs the handler of the request with this id.
pub(crate) fn scope<F: Future>(dedup_id: DedupId, handler: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(dedup_id, handler)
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
    seed(CURRENT.try_with(|dedup_id| *dedup_id).unwrap_or(0))
}
