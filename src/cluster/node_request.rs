//! Untyped requests between nodes, for topics that have no [`Service`](crate::services::Service).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::handle::Cluster;
use crate::node::NodeId;
use crate::protocol::Protocol;
use crate::services::transport::{self, Caller, Refusal};
use crate::services::{CallError, RequestKind, ServiceTerms};

/// Maximum size of a request or an answer in bytes.
pub const NODE_REQUEST_BYTES_MAX: usize = transport::MESSAGE_BYTES_MAX;

/// Why a request has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NodeRequestError {
    /// There is no path to the other node, or that node is no longer a member.
    #[error("the node cannot be reached")]
    Unreachable,
    /// The node did not answer in time. It may have carried out the request.
    #[error("the node did not answer in time")]
    TimedOut,
    /// The request or its answer exceeds [`NODE_REQUEST_BYTES_MAX`].
    #[error("the request or its answer is too long")]
    TooLong,
}

/// A request from another node. If it is dropped, the asking node waits until its timeout.
#[derive(Debug)]
pub struct NodeRequest {
    /// The asking node.
    pub from: NodeId,
    /// Subject of the request.
    pub topic: u8,
    /// Content of the request, in the format of its topic.
    pub body: Bytes,
    pub(crate) caller: Caller,
}

impl NodeRequest {
    /// Sends the answer.
    pub fn answer(self, body: Bytes) {
        match body.len() > NODE_REQUEST_BYTES_MAX {
            true => self.caller.refuse(Refusal::TooLong),
            false => self.caller.answer(body),
        }
    }
}

pub(crate) fn terms(topic: u8, deadline: Duration, kind: RequestKind) -> ServiceTerms {
    ServiceTerms { topic, name: "", deadline, kind, since: Protocol::OLDEST }
}

pub(crate) async fn send_request(
    cluster: &Arc<Cluster>,
    to: NodeId,
    (topic, body): (u8, Bytes),
    time_max: Duration,
    kind: RequestKind,
) -> Result<Bytes, NodeRequestError> {
    if body.len() > NODE_REQUEST_BYTES_MAX {
        return Err(NodeRequestError::TooLong);
    }
    let sent = transport::send_request(cluster, to, terms(topic, time_max, kind), body, None);
    async { sent?.answer().await }.await.map_err(|error| match error {
        CallError::Unreachable | CallError::Lost => NodeRequestError::Unreachable,
        CallError::TooLong => NodeRequestError::TooLong,
        _ => NodeRequestError::TimedOut,
    })
}
