//! Ends links to other servers. A link carries stanzas from one local domain to one remote domain.
//! When its connection has ended, this node reopens or removes the link. A reopened link first
//! sends the remaining stanzas. If the link is removed, these stanzas return to `flow_queues` and
//! are routed again. To preserve order, later stanzas between the same addresses (the same flow)
//! wait until the link has ended.

use std::sync::{Arc, MutexGuard};

use crate::net::ack_tracker::OutboxToken;
use crate::net::outbox::OutboxItem;
use crate::s2s::manager::link::{S2sLink, S2sLinkResumption, StreamInitiator};
use crate::s2s::manager::links::{S2sLinkTable, S2sLinks};
use crate::s2s::manager::transit::TransitToken;

impl<T> S2sLinkTable<T> {
    /// Stops a link from accepting new stanzas. Stanzas already in its queue can still be sent.
    pub(super) fn drain(&mut self, link: &Arc<S2sLink<TransitToken<T>>>) {
        if self.links.contains(link) {
            self.links.remove(&link.pair);
            self.draining.insert(link.number, Vec::new());
        }
    }
}

impl<T: OutboxToken + Unpin + Send + Sync + 'static> S2sLinks<T> {
    /// Reopens or removes a link whose connection has ended. The link is reopened if there are
    /// unsent stanzas or if `resume` is set. Resuming is useful even without unsent stanzas,
    /// because the peer may have stanzas to resend. The new connection first sends the stanzas in
    /// `unwritten`, then those in the link's queue.
    pub(super) fn reopen_link(
        self: &Arc<Self>,
        link: &Arc<S2sLink<TransitToken<T>>>,
        mut unwritten: Vec<OutboxItem<TransitToken<T>>>,
        resume: Option<S2sLinkResumption>,
    ) {
        // called without the lock, because `policy` may read the disk
        let policy = self.trust.policy(&link.pair.theirs);
        let mut table = self.lock();
        let is_known = table.links.contains(link);
        unwritten.extend(link.outbox.close());
        match policy {
            Some(policy)
                if is_known
                    && (resume.is_some() || !unwritten.is_empty())
                    && !table.is_stopping =>
            {
                let new_link = self.new_link(&link.pair, link.number, StreamInitiator::ThisNode);
                self.start_link(&mut table, new_link.with_backlog(unwritten, resume), policy);
            }
            _ => {
                self.cluster.remove_row(link.number);
                // under the same lock: until a closed link leaves the table, `enqueue` tries again
                self.return_stanzas_of(table, link, unwritten);
            }
        }
    }

    /// Removes a link that has ended, and its row in the cluster's table of links. The stanzas in
    /// `unwritten` and in the link's queue are routed again.
    pub(super) fn remove_link(
        &self,
        link: &Arc<S2sLink<TransitToken<T>>>,
        unwritten: Vec<OutboxItem<TransitToken<T>>>,
    ) {
        self.cluster.remove_row(link.number);
        self.return_stanzas(link, unwritten);
    }

    /// Removes an ended link from this node, but leaves its row in the cluster's table of links.
    /// The stanzas in `unwritten` and in the link's queue return to `flow_queues` to be routed
    /// again.
    pub(super) fn return_stanzas(
        &self,
        link: &Arc<S2sLink<TransitToken<T>>>,
        unwritten: Vec<OutboxItem<TransitToken<T>>>,
    ) {
        self.return_stanzas_of(self.lock(), link, unwritten);
    }

    /// Removes a link that has ended, as [`Self::return_stanzas`] does, but for a caller that has
    /// already locked the table of this node's links.
    fn return_stanzas_of(
        &self,
        mut table: MutexGuard<'_, S2sLinkTable<T>>,
        link: &Arc<S2sLink<TransitToken<T>>>,
        mut unwritten: Vec<OutboxItem<TransitToken<T>>>,
    ) {
        unwritten.extend(link.outbox.close());
        if table.links.contains(link) {
            table.links.remove(&link.pair);
        }
        let waiting = table.draining.remove(&link.number);
        drop(table);
        for item in unwritten {
            self.flow_queues.put_back(&link.pair, item);
        }
        // the flows that waited for the end of the link continue only now, so that the returned
        // stanzas are sent first
        drop(waiting);
    }
}
