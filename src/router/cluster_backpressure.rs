//! Flow control towards the other nodes: after a number of bytes, a stream is read further only
//! when the other nodes have processed these bytes. Otherwise the stream could fill queues on other
//! nodes before this node learns that they are full.

use std::sync::Arc;

use crate::cluster::handle::Cluster;
use crate::session_manager::all_nodes;
use crate::util::supervision::spawn;

/// After this many bytes from a stream, this node asks all others to confirm that they have
/// processed them. If as many bytes again arrive before the confirmation, reading pauses until it
/// arrives. Unmeasured default: much less than the data that may wait for one recipient on another
/// node.
const UNCONFIRMED_BYTES_MAX: usize = 128 << 10;

/// Counts the bytes from one stream that the other nodes may not have processed yet.
#[derive(Debug, Default)]
pub struct ClusterBackpressure {
    /// Bytes read since this node last asked the other nodes for a confirmation.
    bytes: usize,
    /// Shared with a task that waits for the requested confirmation, and drops its reference when
    /// the confirmation arrives. So while there are two references, the confirmation has not
    /// arrived. `None`: none was requested yet.
    pending_confirmation: Option<Arc<()>>,
}

impl ClusterBackpressure {
    /// Counts bytes that were read from the stream. After `UNCONFIRMED_BYTES_MAX` of them, asks the
    /// other nodes for a confirmation.
    pub fn count(&mut self, bytes: usize, cluster: &Arc<Cluster>) {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes >= UNCONFIRMED_BYTES_MAX && self.is_confirmed() {
            self.bytes = 0;
            let pending = Arc::new(());
            self.pending_confirmation = Some(Arc::clone(&pending));
            let cluster = Arc::clone(cluster);
            spawn(async move {
                all_nodes::wait_until_caught_up(&cluster).await;
                drop(pending);
            });
        }
    }

    /// Whether reading of the stream must pause until the other nodes have confirmed that they have
    /// processed its data.
    pub fn must_pause(&self) -> bool {
        self.bytes >= UNCONFIRMED_BYTES_MAX && !self.is_confirmed()
    }

    fn is_confirmed(&self) -> bool {
        self.pending_confirmation.as_ref().is_none_or(|pending| Arc::strong_count(pending) == 1)
    }
}
