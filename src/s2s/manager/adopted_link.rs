//! Adopted links. A link carries stanzas from one local domain to one remote domain. An adopted
//! link does so on a bidirectional stream that the other server has opened (XEP-0288), instead of
//! opening its own. The task that serves the stream (`s2s/connection`) writes the link's stanzas.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use jabiru_cluster::ephemeral_rows::S2sLinkState;
use jabiru_net::ack_tracker::OutboxToken;
use jabiru_net::outbox::OutboxItem;
use jabiru_util::info;
use jabiru_xmpp::domain_pair::DomainPair;

use crate::manager::link::{S2sLink, S2sLinkProperties, StreamInitiator};
use crate::manager::links::{LINK_NUMBER_BIT, S2sLinks};
use crate::manager::transit::TransitToken;

impl<T: OutboxToken + Unpin + Send + Sync + 'static> S2sLinks<T> {
    /// Allocates the number that identifies a new link, both on this node and in the cluster's
    /// table of links.
    pub(super) fn next_number(&self) -> u64 {
        LINK_NUMBER_BIT | self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a link, but does not add it to the table of this node's links.
    pub(super) fn new_link(
        &self,
        pair: &DomainPair,
        number: u64,
        initiator: StreamInitiator,
    ) -> S2sLink<TransitToken<T>> {
        let bytes_max = self.trust.config.queue_bytes_max.bytes();
        S2sLink::new(pair.clone(), number, bytes_max, initiator)
    }

    /// Adds a link that sends stanzas on a stream opened by the other server. The caller must write
    /// the link's stanzas to the stream, and finally remove the link with
    /// [`S2sLinks::remove_adopted_link`].
    ///
    /// Returns `None` if this node already has a link for `pair` or is stopping. Also returns
    /// `None` if other nodes already have `links_per_pair_max` links for `pair`.
    pub fn adopt_incoming_stream(
        self: &Arc<Self>,
        pair: &DomainPair,
        properties: S2sLinkProperties,
    ) -> Option<Arc<S2sLink<TransitToken<T>>>> {
        let (me, links_max) = (self.cluster.me().id, self.trust.config.links_per_pair_max);
        let is_alive = |state: S2sLinkState| !matches!(state, S2sLinkState::Failed(_));
        let rows = self.rows(pair);
        let others = rows.iter().filter(|row| row.owner != me && is_alive(row.row.state));
        if others.count() >= links_max {
            return None;
        }
        let address = properties.address;
        let link = {
            let mut table = self.lock();
            if table.links.get(pair).is_some() || table.is_stopping {
                return None;
            }
            table.failed.remove(pair);
            let link = Arc::new(self.new_link(pair, self.next_number(), StreamInitiator::Peer));
            link.note_open(properties);
            table.links.insert(Arc::clone(&link));
            // under the same lock: without its row, the link would count as redundant
            self.publish_state(&link, S2sLinkState::Open);
            link
        };
        info!(theirs = %pair.theirs, %address, "using a stream opened by another server for stanzas to it");
        self.active_count.fetch_add(1, Ordering::Relaxed);
        // another node may have opened a link at the same time
        self.close_if_redundant(&link);
        Some(link)
    }

    /// Stops an adopted link from accepting new stanzas. The caller may send the stanzas that are
    /// already in the link's queue, or leave them for [`S2sLinks::remove_adopted_link`] to reroute.
    pub fn drain_adopted_link(&self, link: &Arc<S2sLink<TransitToken<T>>>) {
        self.lock().drain(link);
    }

    /// Removes an adopted link that has ended. The stanzas in `unwritten` and those left in the
    /// link's queue are routed again.
    pub fn remove_adopted_link(
        &self,
        link: &Arc<S2sLink<TransitToken<T>>>,
        unwritten: Vec<OutboxItem<TransitToken<T>>>,
    ) {
        self.remove_link(link, unwritten);
        self.active_count.fetch_sub(1, Ordering::Relaxed);
    }
}
