//! Tells the node where a message has entered the cluster that the message is on the disks of its
//! archive, at the nodes of its sessions and in their copies, and in the offline store if it goes
//! there. That node then acknowledges the message to its client.
//!
//! The acknowledgement of the envelope says the same, but it can also wait for the recipient's client.
//! It is the fallback if a notice is lost.

use std::sync::Arc;

use jabiru_cluster::handle::Cluster;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::hash::HashMap;
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::dedup::{DedupId, EncodedId};
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, TokenWatch, Transit};
use jabiru_util::supervision::spawn_critical;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The deduplication ids of messages that their archives cannot lose any more.
const STORED: Service<Vec<EncodedId>, ()> =
    Service::new(71, "archived messages", Codec::POSTCARD, Codec::POSTCARD);

/// Maximum number of messages in one notice.
const NOTICE_IDS_MAX: usize = 1_024;

/// Number of awaited messages up to which those that have ended are not looked for.
const UNCHECKED_MAX: usize = 1_024;

/// The notices that this node waits for, and those that it has to send.
#[derive(Debug, Default)]
pub(super) struct StoredNotices {
    awaited: Mutex<AwaitedMessages>,
    unsent: Mutex<HashMap<NodeId, Vec<EncodedId>>>,
    has_unsent: Notify,
}

#[derive(Debug, Default)]
struct AwaitedMessages {
    tokens: HashMap<EncodedId, TokenWatch>,
    /// The size of `tokens` after those that had ended were last removed.
    checked_count: usize,
}

/// Queues a notice when it is dropped.
struct PendingNotice {
    notices: Arc<StoredNotices>,
    to: NodeId,
    dedup_id: EncodedId,
    token: TokenWatch,
}

impl Drop for PendingNotice {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.notices.unsent.lock().entry(self.to).or_default().push(self.dedup_id);
            self.notices.has_unsent.notify_one();
            self.token.note_archived();
        }
    }
}

impl StoredNotices {
    /// Begins to send and to receive notices. Called once.
    pub(super) fn start(self: &Arc<Self>, cluster: &Arc<Cluster>) {
        cluster.serve_now(STORED, self, |notices: &Self, ids| notices.note_stored(&ids));
        spawn_critical("notices of archives", Arc::clone(self).send_all(Arc::clone(cluster)));
    }

    /// Makes the sender's acknowledgement wait for the notice of the archive's home node.
    pub(super) fn expect(&self, dedup_id: Option<DedupId>, token: &DeliveryToken) {
        token.expect_disk();
        let mut awaited = self.awaited.lock();
        awaited.tokens.insert(EncodedId::new(dedup_id), token.watch());
        if awaited.tokens.len() > UNCHECKED_MAX + 2 * awaited.checked_count {
            awaited.tokens.retain(|_, token| !token.has_ended());
            awaited.checked_count = awaited.tokens.len();
        }
    }

    /// Returns a share of a message's token for an archive on this node. The sender is told when
    /// the share has ended, and the receipt in `context` is dropped.
    pub(super) fn share_with_archive(
        self: &Arc<Self>,
        context: &mut RouteContext,
    ) -> DeliveryToken {
        let share = context.token.share_with_archive();
        let Some(Duty::Ack(ack_duty, dedup_id)) = share.duty() else { return share };
        share.expect_disk();
        context.receipt = Transit::of(PendingNotice {
            notices: Arc::clone(self),
            to: ack_duty.from(),
            dedup_id: EncodedId::new(*dedup_id),
            token: share.watch(),
        });
        share.with_transit(context.receipt.clone())
    }

    fn note_stored(&self, ids: &[EncodedId]) {
        let tokens: Vec<TokenWatch> = {
            let mut awaited = self.awaited.lock();
            ids.iter().filter_map(|id| awaited.tokens.remove(id)).collect()
        };
        tokens.iter().for_each(TokenWatch::note_archived);
    }

    async fn send_all(self: Arc<Self>, cluster: Arc<Cluster>) {
        loop {
            self.has_unsent.notified().await;
            let unsent = std::mem::take(&mut *self.unsent.lock());
            for (to, ids) in unsent {
                for ids in ids.chunks(NOTICE_IDS_MAX) {
                    cluster.send_notice(STORED, to, &ids.to_vec());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn stored_notices_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("archive", "notices");
        let encode = |ids: &Vec<EncodedId>| postcard::to_vec(ids).expect("plain");
        let decode = |bytes: &[u8]| postcard::from_bytes(bytes).ok();
        wire_format.check_codec(
            "archived messages",
            &vec![EncodedId(7), EncodedId(300)],
            encode,
            decode,
        );
        wire_format.finish();
    }
}
