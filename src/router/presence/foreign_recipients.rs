//! Tracks directed presence to other servers and components, such as their rooms. All nodes know the
//! recipients, so that these get unavailable presence if the session is lost with its node (RFC 6121 §4.6.3).
//!
//! While a node is silent, the unavailable presence is delayed by up to 16 minutes, because the client may
//! still be in the room through that node, under the same address. The delay is limited, because no node can
//! distinguish a silent node from a dead one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::session::BoundSession;
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::jid::{FullJid, Jid};
use jabiru_xmpp::kind::PresenceType;
use tokio::time::timeout;

use super::Presence;
use crate::im::presence::empty_presence;

/// A session, and a recipient of its directed presence.
type Direction = (FullJid, Jid);

/// Tells a node that the listed sessions have sent available (`true`) or unavailable presence to recipients.
const SHOWN: Service<(Vec<Direction>, bool), ()> =
    Service::new(231, "directed presence to other domains", Codec::POSTCARD, Codec::POSTCARD)
        .repeatable();

/// Maximum memory for the addresses at other domains that have directed presence from the cluster's sessions.
/// Further ones are not recorded, and get no unavailable presence if the session is lost with its node. This
/// is an unmeasured default.
const BYTES_MAX: usize = 96 << 20;

/// Estimated memory of a `Direction` besides its two addresses.
const OVERHEAD_BYTES: usize = 128;

/// When a node is lost, the oldest node at once sends unavailable presence for its sessions. In addition,
/// each node checks at this interval for recipients that were missed. This is an unmeasured default.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// The recipients at other domains to which the cluster's sessions have sent directed presence.
#[derive(Debug, Default)]
pub(super) struct ForeignRecipients {
    all: BTreeSet<Direction>,
    bytes: usize,
    overflow_warning: LogRateLimiter,
}

impl ForeignRecipients {
    /// Whether `session` has sent directed presence to an address with the bare JID of `other`.
    pub(super) fn has(&self, session: FullJid, other: &Jid) -> bool {
        let bare = other.bare_str();
        let first: Direction = (session, other.bare().into());
        let later = self.all.range(first.clone()..);
        later
            .take_while(|(from, to)| *from == first.0 && to.as_str().starts_with(bare))
            .any(|(_, to)| to.bare_str() == bare)
    }

    fn apply(&mut self, direction: Direction, is_shown: bool) {
        let bytes = OVERHEAD_BYTES + direction.0.as_str().len() + direction.1.as_str().len();
        if !is_shown {
            self.bytes -= bytes * usize::from(self.all.remove(&direction));
        } else if self.bytes < BYTES_MAX {
            self.bytes += bytes * usize::from(self.all.insert(direction));
        } else if let Some(count) = self.overflow_warning.record_event() {
            warn!(count, "too much directed presence: other servers are not told if its node dies");
        }
    }
}

impl Presence {
    pub(super) fn serve_foreign_recipients(self: &Arc<Self>) {
        self.modules.cluster.serve_now(SHOWN, self, |this, (directions, is_shown)| {
            let mut recipients = this.foreign_recipients.lock();
            for direction in directions {
                recipients.apply(direction, is_shown);
            }
        });
    }

    /// Tells `node`, or all nodes if it is `None`, that the `recipients` at other domains see the session
    /// `from` as available (`is_shown`), or no longer do.
    pub(super) fn announce_recipients<'a>(
        &self,
        (from, recipients): (&FullJid, impl IntoIterator<Item = &'a Jid>),
        is_shown: bool,
        node: Option<NodeId>,
    ) {
        let foreign = recipients.into_iter().filter(|to| self.is_foreign(to));
        let directions: Vec<Direction> = foreign.map(|to| (from.clone(), to.clone())).collect();
        if directions.is_empty() {
            return;
        }
        let request = (directions, is_shown);
        let cluster = &self.modules.cluster;
        let members = cluster.members();
        let ids = members.iter().map(|member| member.node.id);
        let ids = ids.filter(|id| node.is_none_or(|node| node == *id));
        let calls: Vec<_> = ids.map(|id| cluster.call(SHOWN, id, &request)).collect();
        spawn(async move {
            for call in calls {
                // a failure is ignored: a node that was away is told again when it is back
                let _ = call.await;
            }
        });
    }

    /// Whether `session` was adopted from a silent node, through which its client may still be in its rooms.
    pub(super) fn may_go_on_elsewhere(&self, session: &BoundSession) -> bool {
        let absences = &self.router.adoption.absences;
        session.stream.adoption().is_some_and(|from| absences.silent_nodes().contains(&from.node))
            && self.modules.sessions.successor_of(session).is_none()
    }

    /// Sends unavailable presence to addresses at other domains that have directed presence from a session
    /// that no longer exists. Never returns.
    pub(super) async fn end_lost_directed_presence(&self) {
        let cluster = &self.modules.cluster;
        loop {
            let is_prompt = timeout(SEARCH_INTERVAL, self.sessions_lost.notified()).await.is_ok();
            let members = cluster.members();
            let is_oldest = members.iter().next().is_some_and(|one| one.node.id == members.me());
            if is_prompt && !is_oldest || self.without_session().is_empty() {
                continue;
            }
            // a session is not gone if it is being adopted, or its node has just come back: waits for its row
            Arc::clone(&self.router.adoption).wait_for_other_nodes().await;
            cluster.barrier().await;
            if self.router.adoption.absences.has_silent_nodes()
                || !members.iter().eq(cluster.members().iter())
            {
                continue;
            }
            for (from, to) in self.without_session() {
                let sender = from.clone().into();
                let farewell = empty_presence(PresenceType::Unavailable, sender, Some(to.clone()));
                self.router.route(farewell);
                self.announce_recipients((&from, [&to]), false, None);
            }
        }
    }

    fn without_session(&self) -> Vec<Direction> {
        let table = &self.modules.cluster.tables().sessions;
        let mut gone: Vec<FullJid> = Vec::new();
        for (from, _) in &self.foreign_recipients.lock().all {
            if gone.last() != Some(from) {
                gone.push(from.clone());
            }
        }
        gone.retain(|from| {
            let rows = table.find_reachable(from.as_jid().bare_str());
            rows.iter().all(|entry| *entry.row.jid != *from.as_str())
        });
        if gone.is_empty() {
            return Vec::new();
        }
        let is_gone = |(from, _): &&Direction| gone.binary_search(from).is_ok();
        self.foreign_recipients.lock().all.iter().filter(is_gone).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn directed_presence_to_other_domains_keeps_its_wire_format() {
        let from = FullJid::parse("a@b/c").expect("an address");
        let request = (vec![(from, Jid::parse("d@e").expect("an address"))], true);
        let mut wire_format = WireFormatTest::load("router", "presence to other domains");
        wire_format.check_encoding("shown", &SHOWN.sample(&request, &()));
        wire_format.finish();
    }
}
