//! What replicated state needs of the cluster. The simulation has its own implementation.
//!
//! A node of protocol 3 has no large values, and fetches a large replica by requests of its own:
//! the answering node announces an id and the size (an offer), and then sends one part at a time.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use dashmap::DashMap;
use jabiru_util::supervision::spawn;
use tokio::time::sleep;

use crate::envelope_token::EnvelopeToken;
use crate::handle::Cluster;
use crate::members::ClusterMembers;
use crate::node::{NodeId, NodeName};
use crate::protocol::Capability;
use crate::replicated::Replicated;
use crate::replicated::message::{MESSAGE_BYTES_MAX, PART_BYTES, PartRequest};
use crate::services::{self, Service};

/// How long to wait for another node to send a state, or a part of it. The limit matters only for a
/// slow node, because a lost node is detected sooner. This is an unmeasured default.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);

/// How long this node keeps an offer. This is an unmeasured default, chosen to be far longer than a
/// transfer takes.
const OFFER_TIME_MAX: Duration = Duration::from_secs(60);

/// The first byte of an offer. An ordinary answer is an encoded `Option`, so it starts with 0 or 1.
const IN_PARTS: u8 = 2;

/// The way to the replicas of the same feature on other nodes.
#[async_trait]
pub trait ReplicaNetwork: Send + Sync {
    /// As [`Cluster::members`].
    fn members(&self) -> Arc<ClusterMembers>;

    /// As [`Cluster::is_removed`].
    fn is_removed(&self, name: &NodeName) -> bool;

    /// Sends a message to [`Replicas::receive`](super::Replicas::receive), in order and reliably,
    /// or returns it to [`Replicas::handle_returned`](super::Replicas::handle_returned).
    fn send(&self, to: NodeId, message: &[u8], token: EnvelopeToken);

    /// Calls [`Replicas::hand_over`](super::Replicas::hand_over) at the node `from`. Returns `None`
    /// if it does not answer.
    async fn fetch(&self, from: NodeId, key: &str) -> Option<Bytes>;
}

/// The [`ReplicaNetwork`] of a running node.
pub struct ClusterNetwork {
    cluster: Arc<Cluster>,
    header: Bytes,
    replica: Service<String, Bytes>,
    part: Service<PartRequest, Bytes>,
    /// The id and the bytes of each offer, by key.
    offers: DashMap<String, (u64, Bytes)>,
}

impl ClusterNetwork {
    /// `header` makes an envelope reach the feature. `replica` is the feature's service for a whole
    /// replica, and `part` that for a part of an offer.
    pub fn new(
        cluster: Arc<Cluster>,
        header: Bytes,
        replica: Service<String, Bytes>,
        part: Service<PartRequest, Bytes>,
    ) -> Arc<Self> {
        let replica = replica.deadline(ANSWER_TIME_MAX).repeatable();
        let part = part.deadline(ANSWER_TIME_MAX).repeatable();
        Arc::new(Self { cluster, header, replica, part, offers: DashMap::new() })
    }

    /// Registers both services for the replicas of `feature`.
    pub fn serve(self: &Arc<Self>, feature: &Arc<impl Replicated>) {
        let this = Arc::downgrade(self);
        self.cluster.serve(self.replica, feature, move |feature, key, reply| {
            let Some(this) = this.upgrade() else { return };
            spawn(async move {
                let to = reply.from();
                let Some(replica) = feature.replicas().hand_over(&key, to).await else { return };
                if replica.len() <= services::MESSAGE_BYTES_MAX
                    || this.members().node_supports(to, Capability::LargeValues)
                {
                    return reply.send(&replica);
                }
                let (id, length) = (rand::random::<u64>(), replica.len() as u64);
                this.offers.insert(key.clone(), (id, replica));
                reply.send(&postcard::to_stdvec(&(IN_PARTS, id, length)).expect("numbers").into());
                sleep(OFFER_TIME_MAX).await;
                this.offers.remove_if(&key, |_, offer| offer.0 == id);
            });
        });
        self.cluster.serve_now(self.part, self, |this, request| {
            this.offered_part(&request).unwrap_or_default()
        });
    }

    fn offered_part(&self, request: &PartRequest) -> Option<Bytes> {
        let offer = self.offers.get(&*request.key).filter(|offer| offer.0 == request.id)?;
        let start = usize::try_from(request.offset).ok()?;
        let end = start.saturating_add(PART_BYTES).min(offer.1.len());
        (start < end).then(|| offer.1.slice(start..end))
    }
}

#[async_trait]
impl ReplicaNetwork for ClusterNetwork {
    fn members(&self) -> Arc<ClusterMembers> {
        self.cluster.members()
    }

    fn is_removed(&self, name: &NodeName) -> bool {
        self.cluster.is_removed(name)
    }

    fn send(&self, to: NodeId, message: &[u8], token: EnvelopeToken) {
        self.cluster.deliver_with_token(to, [&self.header, message].concat().into(), token);
    }

    async fn fetch(&self, from: NodeId, key: &str) -> Option<Bytes> {
        let answer = self.cluster.call(self.replica, from, &key.to_owned()).await.ok()?;
        let Some((&IN_PARTS, offer)) = answer.split_first() else { return Some(answer) };
        let (id, length): (u64, u64) = postcard::from_bytes(offer).ok()?;
        let length = usize::try_from(length).ok().filter(|length| *length <= MESSAGE_BYTES_MAX)?;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let request = PartRequest { key: key.into(), id, offset: bytes.len() as u64 };
            let part = self.cluster.call(self.part, from, &request).await.ok();
            // an empty part: the offer has expired
            bytes.extend_from_slice(&part.filter(|part| !part.is_empty())?);
        }
        (bytes.len() == length).then(|| bytes.into())
    }
}
