//! Releases (ends the adoption of) sessions whose clients wait, ahead of the other sessions of the lost node.
//!
//! Once all nodes and the session's rooms know of its adoption, nothing more is parked for the session. This
//! node then reads the parked envelopes of all nodes, writes the session's stanzas, and releases it. The
//! envelopes stay parked at their senders. When they are passed on later, the released session is skipped.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::thread::spawn_blocking;
use jabiru_session_manager::session::SessionNumber;
use jabiru_util::supervision::for_each_caught;

use super::{Adoption, Loss, STEP_TIME_MAX};

/// Asks a node for the envelopes that it has parked for the given lost node, from the given index on.
pub(super) const PARKED: Service<(NodeId, usize), Parked> =
    Service::new(157, "parked stanzas for a lost node", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(STEP_TIME_MAX)
        .repeatable();

/// A node's answer: the sessions on the lost node to which it still hands streams over, and its envelopes.
type Parked = (Vec<SessionNumber>, Vec<Bytes>);

/// The parked envelopes that this node has read so far, by the node that has parked them.
pub(super) type ParkedByNode = HashMap<NodeId, Vec<Bytes>>;

impl Adoption {
    pub(super) async fn read_parked(&self, lost: NodeId, first: usize) -> Parked {
        self.modules.cluster.barrier_with(lost).await;
        self.router.resumption.choices.wait_for_open().await;
        let successors = self.router.resumption.successors_at(lost);
        let loss = self.loss_of(lost);
        let envelopes = self.behind_returned(move || {
            let loss = loss?;
            let parked = loss.parked.lock();
            Some(parked.as_ref()?.iter().skip(first).map(|one| one.envelope.clone()).collect())
        });
        (successors, envelopes.await.flatten().unwrap_or_default())
    }

    /// Completes the adoption of the sessions that had these `numbers` on the node `lost`. If this fails, it
    /// is completed later, together with that of all other sessions of that node.
    pub(super) async fn release_ahead(
        self: Arc<Self>,
        lost: NodeId,
        loss: Arc<Loss>,
        numbers: Vec<SessionNumber>,
    ) -> Option<()> {
        let cluster = &self.modules.cluster;
        let sessions = loss.adoptees.lock().unreleased(&numbers);
        for session in sessions.values() {
            self.router.resumption.wait_for_announcement(session.number).await;
        }
        loss.announced.lock().extend(sessions.into_keys());
        // the task that gets this lock next handles all announced sessions, with one request to each node
        let mut parked = Arc::clone(&loss.read_so_far).lock_owned().await;
        let mut numbers = std::mem::take(&mut *loss.announced.lock());
        if numbers.is_empty() {
            return None;
        }
        let mut calls = Vec::new();
        for member in cluster.members().iter() {
            let node = member.node.id;
            let request = (lost, parked.get(&node).map_or(0, Vec::len));
            calls.push((node, cluster.call(PARKED, node, &request)));
        }
        for (node, call) in calls {
            let Ok((successors, envelopes)) = call.await else {
                // go on if `node` is lost too; if it lives, stop, because its envelopes are missing
                cluster.barrier_with(node).await;
                if cluster.members().contains(node) {
                    return None;
                }
                continue;
            };
            numbers.retain(|number| !successors.contains(number));
            parked.entry(node).or_default().extend(envelopes);
        }
        // A node that has just passed its parked envelopes on has none left for its answer. Wait until these
        // envelopes have arrived here.
        cluster.barrier().await;
        if cluster.members().contains(lost) {
            return None;
        }
        // a session that still has a predecessor must wait with the rest: until the predecessor's row stops
        // lingering, it is unknown which node has adopted the predecessor
        let sessions = loss.adoptees.lock().unreleased(&numbers);
        numbers.retain(|number| {
            sessions.get(number).is_some_and(|it| self.node_of_predecessor(it).is_none())
        });
        // a second lost node may have had a session of the same stream, which must be adopted first
        if self.losses.lock().len() > 1 {
            let sessions = loss.adoptees.lock().unreleased(&numbers);
            let turns = Vec::from_iter(
                sessions.values().map(|it| self.adopt_first(it.jid.as_jid().bare_str())),
            );
            for turn in turns {
                turn.await;
            }
        }
        let this = Arc::clone(&self);
        let release = move || {
            let sessions = this.write_ahead(lost, &loss, &numbers, &parked);
            for_each_caught(sessions.values(), |session| this.release(session));
        };
        spawn_blocking(release).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;
    use crate::adoption::SUCCESSORS;

    #[test]
    fn questions_about_a_lost_node_keep_their_wire_format() {
        let lost = NodeId::new(1, 2);
        let mut wire_format = WireFormatTest::load("router", "lost nodes");
        wire_format.check_encoding("successors", &SUCCESSORS.sample(&lost, &vec![4]));
        let parked = (vec![4], vec![Bytes::from_static(b"x")]);
        wire_format.check_encoding("parked", &PARKED.sample(&(lost, 3), &parked));
        wire_format.finish();
    }
}
