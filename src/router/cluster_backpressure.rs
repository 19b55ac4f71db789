//! Keeps an incoming stream from getting too far ahead of the other nodes. After a certain number
//! of bytes, reading pauses until the other nodes have processed those bytes. Otherwise the stream
//! could fill queues on other nodes before this node learns that they are full.

use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::handle::Cluster;
use jabiru_util::supervision::spawn;

/// Number of bytes after which this node asks the other nodes to confirm that they have processed a
/// stream's input. If as many bytes follow before the confirmation arrives, reading pauses.
///
/// This is an unmeasured default, much less than another node can queue for one recipient.
const UNCONFIRMED_BYTES_MAX: u32 = 128 << 10;

/// Upper bound of one pause, so that a node that stalls does not stop all streams. This is an
/// unmeasured default.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(1);

/// While the cluster [lags](crate::cluster_lag), a client is allowed to send one element per this interval.
/// So a node that hangs slows down fast senders, but not people who type. This is an unmeasured default.
const ELEMENT_TIME: Duration = Duration::from_millis(200);

/// Counts the bytes from one stream that the other nodes may not have processed yet.
#[derive(Debug, Default)]
pub struct ClusterBackpressure {
    /// Bytes read since this node last asked the other nodes to confirm their progress.
    bytes: u32,
    /// XML elements read during the current lag, and in the last read before it began.
    elements: u32,
    /// Shows whether this node still waits for the other nodes to confirm that they have processed
    /// the stream's bytes. `None` if this node has never asked them.
    ///
    /// A task holds a clone of the `Arc` while it waits for the confirmation. So a reference count
    /// of 1 means that the wait is over.
    pending_confirmation: Option<Arc<()>>,
}

impl ClusterBackpressure {
    /// Counts bytes that were read from the stream. After `UNCONFIRMED_BYTES_MAX` bytes, asks the
    /// other nodes to confirm that they have processed these bytes.
    pub fn count(&mut self, bytes: usize, cluster: &Arc<Cluster>) {
        self.bytes = self.bytes.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        if self.bytes >= UNCONFIRMED_BYTES_MAX && self.is_confirmed() {
            self.bytes = 0;
            let pending = Arc::new(());
            self.pending_confirmation = Some(Arc::clone(&pending));
            let cluster = Arc::clone(cluster);
            spawn(async move {
                let _ = tokio::time::timeout(PAUSE_TIME_MAX, cluster.barrier()).await;
                drop(pending);
            });
        }
    }

    /// Whether reading must pause until the other nodes confirm that they have processed the stream's data.
    pub fn must_pause(&self) -> bool {
        self.bytes >= UNCONFIRMED_BYTES_MAX && !self.is_confirmed()
    }

    /// Counts XML elements read from a client. If there is no `lag`, first forgets the earlier elements.
    pub fn count_elements(&mut self, elements: u32, lag: Option<Duration>) {
        self.elements = lag.map_or(0, |_| self.elements).saturating_add(elements);
    }

    /// Whether the client has sent too much during `lag`, the time for which the other nodes have been
    /// behind. It may send one element per `ELEMENT_TIME`; beyond that, reading must pause.
    pub fn has_used_share(&self, lag: Option<Duration>) -> bool {
        lag.is_some_and(|lag| lag < ELEMENT_TIME * self.elements)
    }

    fn is_confirmed(&self) -> bool {
        self.pending_confirmation.as_ref().is_none_or(|pending| Arc::strong_count(pending) == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fast_clients_pause_and_only_during_a_lag() {
        let lag = |seconds| Some(Duration::from_secs(seconds));
        let mut client = ClusterBackpressure::default();
        client.count_elements(100, None);
        assert!(!client.has_used_share(None) && client.has_used_share(lag(1)));
        client.count_elements(3, None);
        assert!(!client.has_used_share(lag(1)));
        client.count_elements(3, lag(1));
        assert!(client.has_used_share(lag(1)) && !client.has_used_share(lag(2)));
    }
}
