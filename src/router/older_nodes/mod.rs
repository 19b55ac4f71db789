//! What only nodes of release 0.2.0 need for sessions. It goes with protocol 4: delete it, and
//! follow the compiler's errors. What has to stay outside:
//!
//! - Lower crates cannot import it. `session_manager`, `accounts`, `store` and `cluster` compare with
//!   `Protocol::V5` or match `CallError::OlderVersion` themselves.
//! - `rooms` and `pubsub` ask [`are_among`] and [`is_newer`], and keep what they then do. `rooms` also
//!   matches `CallError::OlderVersion`, and its `account_rooms` compares with `Protocol::V4`.
//! - `admin` and the uploads of `features` have checks of their own.
//! - Protocol 5 has kept the encodings: appended fields, `absence_report` and `stream_life/wire`.

pub mod notes;
pub(crate) mod report;
pub(crate) mod sleepers;

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::CallError;
use jabiru_session_manager::stream_life::StreamFacts;

use crate::Router;

/// What a call of a newer service gets from a node of 0.2.0.
pub(crate) const NO_SERVICE: CallError = CallError::OlderVersion;

/// `answer`, or `assumed` if the node is one of 0.2.0 and lacks the service.
pub(crate) fn or_assume<A>(answer: Result<A, CallError>, assumed: A) -> Result<A, CallError> {
    if matches!(answer, Err(NO_SERVICE)) { Ok(assumed) } else { answer }
}

/// Whether a node of 0.2.0 is a member.
pub fn are_among(members: &ClusterMembers) -> bool {
    members.version() < Protocol::V5
}

/// Whether `node` is a member, and not one of 0.2.0.
pub fn is_newer(members: &ClusterMembers, node: NodeId) -> bool {
    members.protocol_of(node) >= Some(Protocol::V5)
}

/// A node of 0.2.0 offers an adopted stream after ten seconds, even if it still lacks stanzas. Waits for
/// the end of the adoption if `owner` may have done so. Returns whether to search the stream again.
pub async fn wait_for_older_adopter(router: &Router, owner: NodeId, facts: &StreamFacts) -> bool {
    let is_older = router.modules.cluster.members().protocol_of(owner) == Some(Protocol::V4);
    let from = facts.adoption().filter(|from| is_older && router.adoption.is_adopting(from.node));
    let Some(from) = from else { return false };
    router.adoption.wait_until_known(from.node).await;
    true
}
