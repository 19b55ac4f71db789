//! Membership: collects all evidence that other nodes are alive or dead, and decides which of them
//! are members of the cluster. This module uses these terms:
//!
//! - A link is a direct connection between two nodes. It is fresh if data has arrived on it
//!   recently.
//! - A neighbour is a node that has a link with this node.
//! - The path to a node is a link with it, or leads through a neighbour that relays frames.
//! - Ephemeral rows are replicated in-memory records that say who is connected to which node.
//! - Envelopes are the numbered messages between nodes.
//!
//! `peer` judges the evidence about one node, `link_setup` turns connections into links, and `core`
//! decides what a node's arrival or departure means for rows and envelopes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jabiru_util::compact::CompactCollect;

use super::core_events::{CoreAction, DialFailure};
use super::envelope_age::EnvelopeAgeLimit;
use super::link::NodeLinks;
use super::peer::{
    DepartureCause, GossipHeartbeat, LinkPath, NeighbourEvidence, PeerNode, PeerVisibility,
    VisibilityDecision,
};
use crate::config::core_settings::{CoreCounts, CoreSettings};
use crate::frame::MeshFrame;
use crate::members::{ClusterMember, ClusterMembers};
use crate::node::{ClusterNode, GossipPeer, NodeId, NodeName, NodeState};
use crate::support::moment::Moment;

/// A change in another node's membership, or in the path to it. `core` updates the ephemeral rows
/// and the queues of envelopes accordingly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MembershipChange {
    /// The node in the first field has become a member, so its ephemeral rows must be made visible.
    ///
    /// If the node was a member before, the second field says how long it was away. The field is
    /// `None` if the node is new, or was away so long that its rows were deleted.
    Show(NodeId, Option<Duration>),
    /// The node is no longer a member: hide its ephemeral rows, and return the envelopes that it
    /// has not acknowledged to the modules that sent them.
    Hide(NodeId, DepartureCause),
    /// The node ceased to be a member long ago (`CoreSettings::purge_after`), so its ephemeral rows
    /// must be deleted.
    Forget(NodeId),
    /// The path to the node has changed, or there is none any more.
    PathChanged(NodeId),
}

/// All other nodes, and this node's links to them.
#[derive(Debug)]
pub(crate) struct Membership {
    pub(crate) me: ClusterNode,
    pub(crate) state: NodeState,
    /// Time at which this node began to announce its present `NodeState` (such as serving) to the
    /// other nodes. In milliseconds on this node's clock.
    pub(crate) state_since: u64,
    /// False while this node cannot write to its disk.
    pub(crate) is_store_writable: bool,
    pub(crate) settings: CoreSettings,
    pub(crate) peers: BTreeMap<NodeId, PeerNode>,
    pub(crate) links: NodeLinks,
    /// Maximum age at which this node accepts envelopes.
    pub(crate) age_limit: EnvelopeAgeLimit,
    /// This node's latest report to its neighbours: the nodes with which it had a fresh link (see
    /// [`Self::fresh_neighbours`]). A new report is sent only when that set changes.
    reported_links: BTreeSet<NodeId>,
    /// Counts how often another node has joined or become reachable again since this process
    /// started. It supplies the values of [`ClusterMember::arrival`].
    arrivals: u64,
    /// For the latest members that were lost or have arrived anew, [`PeerNode::heard_at`] before that.
    pub(crate) last_heard: Vec<(NodeId, Moment)>,
    /// When the state machine in `core` last processed an input. A long time without any input
    /// shows that this process was stalled.
    last_event: Option<Moment>,
    /// Time until which no other node is declared dead. It is set after a stall (a time in which
    /// this process did not run), because heartbeats may still be unread.
    stall_guard_until: Moment,
    random_state: u64,
}

impl Membership {
    pub(crate) fn new(me: ClusterNode, settings: CoreSettings, seed: u64) -> Membership {
        Membership {
            me,
            state: NodeState::Joining,
            state_since: 0,
            is_store_writable: true,
            peers: BTreeMap::new(),
            links: NodeLinks::default(),
            age_limit: EnvelopeAgeLimit::new(&settings),
            settings,
            reported_links: BTreeSet::new(),
            arrivals: 0,
            last_heard: Vec::new(),
            last_event: None,
            stall_guard_until: Moment::START,
            random_state: seed,
        }
    }

    /// Updates the maximum age at which this node accepts envelopes, and returns that limit in
    /// milliseconds. The limit follows the measured round-trip times of the links.
    ///
    /// The caller announces the limit in a heartbeat with the timestamp `stamp`. A changed limit
    /// applies only to envelopes that a peer sends after receiving that heartbeat.
    pub(super) fn announce_age_limit(&mut self, stamp: u64) -> u64 {
        let trips = self.links.iter_open().map(|(_, link)| &link.round_trip);
        self.age_limit.announce(stamp, trips, &self.settings)
    }

    /// Checks whether this process was stalled, which shows as a long gap since the previous call.
    /// `core` calls this method before it processes each input.
    pub(super) fn detect_stall(&mut self, now: Moment, counts: &mut CoreCounts) {
        let gap = self.last_event.map_or_else(Default::default, |last| now.since(last));
        self.last_event = Some(now);
        if gap >= self.settings.stall_min {
            self.handle_stall(now, counts);
        }
    }

    /// Restarts the silence timers of all other nodes after this process was stalled. Those nodes
    /// may only seem silent, because this process has not yet read what they sent.
    pub(super) fn handle_stall(&mut self, now: Moment, counts: &mut CoreCounts) {
        counts.stalls += 1;
        self.stall_guard_until = now.after(self.settings.stall_guard);
        self.links.reset_silence(now, &self.settings);
        for peer in self.peers.values_mut() {
            if let Some(heartbeat) = &mut peer.gossip_heartbeat {
                heartbeat.grew_at = now;
            }
            if peer.unlinked_since.is_some() {
                peer.unlinked_since = Some(now);
            }
        }
    }

    /// Records the nodes that are alive according to gossip, and their states. `reports` lists
    /// these nodes.
    pub(super) fn apply_gossip(
        &mut self,
        now: Moment,
        reports: &[GossipPeer],
        counts: &mut CoreCounts,
        out: &mut Vec<CoreAction>,
    ) {
        let live: BTreeSet<NodeId> = reports.iter().map(|report| report.node.id).collect_set();
        for (id, peer) in &mut self.peers {
            if !live.contains(id) {
                peer.gossip_heartbeat = None;
            }
        }
        for report in reports {
            if !self.admit(&report.node, report.state, now, counts, out) {
                continue;
            }
            let Some(peer) = self.peers.get_mut(&report.node.id) else { continue };
            let grew =
                peer.gossip_heartbeat.is_none_or(|heartbeat| report.heartbeat > heartbeat.count);
            if grew {
                peer.gossip_heartbeat =
                    Some(GossipHeartbeat { count: report.heartbeat, grew_at: now });
            }
            peer.protocol = report.protocol.min(self.settings.protocol);
            peer.zone.clone_from(&report.zone);
            peer.record_state(report.state, report.state_since);
        }
    }

    /// Returns whether `node` is accepted as a peer, and adds it to the known peers if it is new.
    /// This does not make it a member.
    ///
    /// A node gets a greater id at each start. So among nodes with the same name, only the one with
    /// the greatest id is accepted, and the others are marked as replaced.
    pub(super) fn admit(
        &mut self,
        node: &ClusterNode,
        state: NodeState,
        now: Moment,
        counts: &mut CoreCounts,
        out: &mut Vec<CoreAction>,
    ) -> bool {
        if node.name == self.me.name {
            if node.id > self.me.id {
                out.push(CoreAction::Replaced { by: node.id });
            }
            return false;
        }
        if let Some(known) = self.peers.get(&node.id) {
            return known.node.name == node.name && known.departure.is_none();
        }
        let of_name = |peer: &&mut PeerNode| peer.node.name == node.name;
        for former in self.peers.values_mut().filter(of_name) {
            if former.node.id > node.id {
                return false;
            }
            former.departure = former.departure.or(Some(DepartureCause::Replaced));
        }
        // a node that was started again takes the place of its former process, which is remembered
        // for some time, so names are counted
        let names = self.peers.values().map(|peer| &peer.node.name);
        let others = names.filter(|name| **name != node.name).collect_set().len();
        if others >= self.settings.nodes_max {
            counts.nodes_refused += 1;
            return false;
        }
        // the node with the lesser id dials first, so that usually only one of the two dials
        let delay_factor = if self.me.id < node.id { 0 } else { 2 };
        let first_dial = now.after(self.settings.redial_min * delay_factor);
        self.peers.insert(node.id, PeerNode::new(node.clone(), state, now, first_dial));
        true
    }

    /// Whether the process `id`, which was lost for `cause`, may still serve clients. A later process
    /// with its name proves nothing, because that one may run on another machine.
    pub(super) fn may_still_run(&self, id: NodeId, cause: DepartureCause) -> bool {
        let reset = self.peers.get(&id).and_then(|peer| peer.reset);
        match cause {
            DepartureCause::Silent | DepartureCause::Unreachable => true,
            DepartureCause::Replaced => !reset.is_some_and(|reset| reset.refused),
            DepartureCause::Stopped | DepartureCause::Killed | DepartureCause::Removed => false,
        }
    }

    /// Schedules the next connection attempt after a failed one, with a random delay.
    pub(super) fn connect_failed(&mut self, now: Moment, id: NodeId, failure: DialFailure) {
        let spread = self.random_fraction();
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.link.is_some() {
            // the peer has connected meanwhile. If that link is lost, this node must dial at once,
            // because only a refusal shows that the peer's process has ended
            peer.dial.since = None;
            return;
        }
        if let (Some(reset), DialFailure::Refused) = (&mut peer.reset, failure) {
            reset.refused = true;
        }
        peer.dial_failed(now, &self.settings);
        peer.dial.next = peer.dial.next.after(peer.dial.pause.mul_f32(spread));
    }

    /// Decides from all evidence which nodes are members and by which path each is reached. The
    /// caller must carry out the returned changes in their order.
    pub(super) fn evaluate(
        &mut self,
        now: Moment,
        out: &mut Vec<CoreAction>,
    ) -> Vec<MembershipChange> {
        let fresh = self.fresh_neighbours(now);
        self.report_links(now, out);
        let may_declare_dead = now >= self.stall_guard_until;
        // the greatest limit of all nodes: a neighbour that relays an envelope applies its own
        // limit
        let announced = self.peers.values().map(|peer| peer.age_limit.limit()).max();
        let envelope_age_max = announced.unwrap_or_default().max(self.settings.fresh_max);
        let mut changes = Vec::new();
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            let direct = fresh.contains(&id);
            let mut neighbours = fresh.iter().filter(|by| **by != id);
            let witness = neighbours.clone().find(|by| self.reports_link(**by, id));
            let has_witness = witness.is_some();
            let witnessed_at = witness.and_then(|by| self.peers.get(by)).map(|by| by.heard_at);
            let others =
                NeighbourEvidence { has_witness, has_neighbours: neighbours.next().is_some() };
            let path = self.choose_path(id, &fresh);
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            let former_arrival = peer.is_visible().then_some(peer.arrival);
            peer.unlinked_since = match direct || has_witness {
                true => None,
                false => peer.unlinked_since.or(Some(now)),
            };
            // without a link, the peer cannot announce that it has doubled its limit for the second hop
            let age_max = if peer.was_relayed {
                envelope_age_max.max(envelope_age_max / 2 + self.settings.fresh_max)
            } else {
                envelope_age_max
            };
            let decision = peer.decide_visibility(
                now,
                direct,
                others,
                (may_declare_dead, age_max),
                &self.settings,
            );
            match decision {
                VisibilityDecision::Show => {
                    let away = match peer.visibility {
                        PeerVisibility::Hidden { since } => Some(now.since(since)),
                        PeerVisibility::New
                        | PeerVisibility::Visible
                        | PeerVisibility::Forgotten => None,
                    };
                    peer.visibility = PeerVisibility::Visible;
                    peer.heard_at = now;
                    self.arrivals += 1;
                    peer.arrival = self.arrivals;
                    changes.push(MembershipChange::Show(id, away));
                }
                VisibilityDecision::Hide(cause) => {
                    peer.visibility = PeerVisibility::Hidden { since: now };
                    changes.push(MembershipChange::Hide(id, cause));
                }
                VisibilityDecision::Stay => {}
            }
            if peer.path != path {
                // While this node could not reach the peer, the peer may have taken it for lost,
                // and sent it no changes. That is also possible if a new link replaces one whose
                // end this node has not noticed.
                if matches!(
                    (peer.path, path),
                    (LinkPath::None, _) | (LinkPath::Direct(_), LinkPath::Direct(_))
                ) {
                    self.arrivals += 1;
                    peer.arrival = self.arrivals;
                }
                if path != LinkPath::None {
                    peer.was_relayed = matches!(path, LinkPath::Relay { .. });
                }
                peer.path = path;
                peer.relayed_by = None;
                changes.push(MembershipChange::PathChanged(id));
            }
            if former_arrival.is_some_and(|former| !peer.is_visible() || former != peer.arrival) {
                self.last_heard.retain(|(other, _)| *other != id);
                self.last_heard.insert(0, (id, peer.heard_at));
                self.last_heard.truncate(self.settings.nodes_max);
            }
            if let Some(at) = witnessed_at.filter(|_| !direct) {
                peer.heard_at = peer.heard_at.max(at);
            }
            if let PeerVisibility::Hidden { since } = peer.visibility
                && now.since(since) >= self.settings.purge_after
            {
                peer.visibility = PeerVisibility::Forgotten;
                changes.push(MembershipChange::Forget(id));
            }
        }
        self.drop_unknown_peers();
        changes
    }

    /// Removes from `peers` the nodes of which there is no trace any more. A node is kept if any of
    /// these holds:
    ///
    /// - Gossip reports it.
    /// - It has a connection with this node.
    /// - It is a member, or a former member whose rows have not been deleted yet.
    fn drop_unknown_peers(&mut self) {
        let links = &self.links;
        self.peers.retain(|id, peer| {
            let known = !matches!(peer.visibility, PeerVisibility::New | PeerVisibility::Forgotten);
            known || peer.gossip_heartbeat.is_some() || !links.with_peer(*id).is_empty()
        });
    }

    /// Returns the nodes with which this node has a fresh link (`CoreSettings::fresh_max`). If
    /// there are two links with one node, only the link in use is considered.
    fn fresh_neighbours(&self, now: Moment) -> BTreeSet<NodeId> {
        let is_fresh = |last_received| now.since(last_received) <= self.settings.fresh_max;
        let open = self.links.iter_open().filter(|(id, link)| {
            let in_use = self.peers.get(&link.peer).is_some_and(|peer| peer.link == Some(*id));
            in_use && is_fresh(link.last_received)
        });
        open.map(|(_, link)| link.peer).collect()
    }

    /// Whether a running node other than `except` has this name. A node counts as running if it has
    /// a fresh link with this node or with a neighbour.
    pub(crate) fn is_name_in_use(&self, now: Moment, name: &NodeName, except: NodeId) -> bool {
        let fresh = self.fresh_neighbours(now);
        let named =
            self.peers.iter().filter(|(id, peer)| peer.node.name == *name && **id != except);
        let mut visible = named.filter(|(_, peer)| peer.is_visible() && peer.departure.is_none());
        visible.any(|(id, _)| {
            fresh.contains(id) || fresh.iter().any(|by| by != id && self.reports_link(*by, *id))
        })
    }

    /// Returns the nodes that gossip must check for liveness:
    ///
    /// - members from which no data has arrived on a link within `CoreSettings::doubt_after`;
    /// - known nodes that are not members, unless they have left the cluster for good.
    pub(crate) fn doubtful(&self, now: Moment) -> BTreeSet<NodeId> {
        self.iter_doubtful(now).collect()
    }

    /// Whether gossip must actively check which nodes are alive. That is the case if
    /// [`Self::doubtful`] returns any node, or if two members have no link with each other.
    pub(crate) fn needs_gossip(&self, now: Moment) -> bool {
        self.iter_doubtful(now).next().is_some() || !self.is_fully_linked()
    }

    fn iter_doubtful(&self, now: Moment) -> impl Iterator<Item = NodeId> {
        let is_heard = move |peer: &PeerNode| {
            let link = peer.link.and_then(|link| self.links.get(link));
            link.is_some_and(|link| now.since(link.last_received) <= self.settings.doubt_after)
        };
        let is_doubtful = move |peer: &PeerNode| {
            peer.departure.is_none() && !(peer.is_visible() && is_heard(peer))
        };
        self.peers.iter().filter(move |(_, peer)| is_doubtful(peer)).map(|(id, _)| *id)
    }

    /// Returns the earliest time at which a link will have been silent for
    /// `CoreSettings::doubt_after`, unless more data arrives. Gossip must then check whether that
    /// neighbour is alive. Returns `None` if there are no links.
    pub(super) fn next_doubt(&self) -> Option<Moment> {
        let peers = self.peers.values().filter(|peer| peer.departure.is_none());
        let links = peers.filter_map(|peer| self.links.get(peer.link?));
        links.map(|link| link.last_received.after(self.settings.doubt_after)).min()
    }

    /// Whether all members, including this node, report links with all others.
    fn is_fully_linked(&self) -> bool {
        let members = self.peers.values().filter(|peer| peer.is_visible());
        let count = members.clone().count();
        // this node may have reported a silent link as lost, and must report it again
        self.reported_links.len() >= count
            // each reports links with all others, and with this node instead of itself
            && members.into_iter().all(|peer| peer.reported_links.len() == count)
    }

    /// Marks every known peer with this name as removed from the cluster. There can be several,
    /// because a node gets a new id at each start.
    pub(super) fn expel(&mut self, name: &NodeName) {
        for peer in self.peers.values_mut().filter(|peer| peer.node.name == *name) {
            peer.departure = Some(DepartureCause::Removed);
        }
    }

    /// Whether the neighbour `by` reports a link with the node `id`.
    fn reports_link(&self, by: NodeId, id: NodeId) -> bool {
        self.peers.get(&by).is_some_and(|by| by.reported_links.contains(&id))
    }

    /// Whether the node `id` is about to become a member: a neighbour reports a link with `id`, but
    /// this node has not accepted `id` yet.
    pub(crate) fn is_pending_member(&self, id: NodeId) -> bool {
        let is_settled = |peer: &PeerNode| peer.is_visible() || peer.departure.is_some();
        id != self.me.id
            && !self.peers.get(&id).is_some_and(is_settled)
            && self.peers.keys().any(|by| self.reports_link(*by, id))
    }

    /// Whether a neighbour reports a link with any node that this node has not accepted as a member
    /// yet.
    pub(crate) fn has_pending_members(&self) -> bool {
        let reported = self.peers.values().flat_map(|peer| &peer.reported_links);
        reported.into_iter().any(|id| self.is_pending_member(*id))
    }

    /// The members that may have sessions, and with which this node reports no link.
    pub(crate) fn unreported_members(&self) -> Vec<NodeId> {
        let mut members = Vec::new();
        for (id, peer) in &self.peers {
            // a node that cannot write to its disk announces `Joining` too, but has had rows
            let has_joined = peer.state != NodeState::Joining || peer.announced_version > Some(0);
            if peer.is_visible() && has_joined && !self.reported_links.contains(id) {
                members.push(*id);
            }
        }
        members
    }

    /// Whether each member has heard this node so recently that it cannot have given it up, which
    /// takes a silence of twice `fresh_max`.
    pub(crate) fn is_heard_by_all(&self, now: Moment) -> bool {
        let age_max = (self.settings.fresh_max * 3 / 2).as_millis();
        self.peers.values().filter(|peer| peer.is_visible()).all(|peer| {
            let stamp = peer.link.and_then(|link| self.links.get(link)?.echoed_stamp);
            stamp.is_some_and(|stamp| u128::from(now.millis().saturating_sub(stamp)) <= age_max)
        })
    }

    /// Sends all neighbours the nodes with which this node has a fresh link, except for links that
    /// are fresh only because of a stall. Does nothing if the set is unchanged since the last report.
    pub(super) fn report_links(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        let mut fresh = self.fresh_neighbours(now);
        for (_, link) in self.links.iter_open().filter(|(_, link)| link.awaited_echo.is_some()) {
            fresh.remove(&link.peer);
        }
        if self.reported_links == fresh {
            return;
        }
        self.reported_links = fresh;
        let frame = self.links_frame();
        for (link, _) in self.links.iter_open() {
            out.push(CoreAction::SendFrame { link, frame: frame.clone() });
        }
    }

    pub(super) fn links_frame(&self) -> MeshFrame {
        MeshFrame::Links(self.reported_links.iter().copied().collect())
    }

    /// Chooses the path to the node `id`. A direct link is preferred. Without one, the current
    /// relay is kept as long as it reports a link with the node. Otherwise the first neighbour that
    /// reports such a link becomes the relay.
    fn choose_path(&self, id: NodeId, fresh: &BTreeSet<NodeId>) -> LinkPath {
        let Some(peer) = self.peers.get(&id) else { return LinkPath::None };
        if let Some(link) = peer.link {
            return LinkPath::Direct(link);
        }
        let fits = |by: &NodeId| *by != id && fresh.contains(by) && self.reports_link(*by, id);
        let relay = match peer.path {
            LinkPath::Relay { by, .. } if fits(&by) => Some(by),
            _ => fresh.iter().copied().find(fits),
        };
        let by = relay.and_then(|by| Some((by, self.peers.get(&by)?.link?)));
        by.map_or(LinkPath::None, |(by, link)| LinkPath::Relay { by, link })
    }

    /// Starts connection attempts that are due.
    pub(super) fn dial_due_peers(&mut self, now: Moment, out: &mut Vec<CoreAction>) {
        let links = &self.links;
        for (id, peer) in &mut self.peers {
            let wanted =
                (peer.gossip_heartbeat.is_some() || peer.is_visible()) && peer.departure.is_none();
            let idle = peer.link.is_none() && peer.dial.since.is_none();
            if wanted && idle && peer.dial.next <= now && links.with_peer(*id).is_empty() {
                peer.dial.since = Some(now);
                out.push(CoreAction::Connect { peer: *id });
            }
        }
    }

    /// The members of the cluster, including this node.
    pub(crate) fn members(&self) -> ClusterMembers {
        let me = ClusterMember { node: self.me.clone(), state: self.state, arrival: 0 };
        let visible = self.peers.values().filter(|peer| peer.is_visible());
        let member = |peer: &PeerNode| ClusterMember {
            node: peer.node.clone(),
            state: peer.state,
            arrival: peer.arrival,
        };
        let protocols = visible.clone().map(|peer| (peer.node.id, peer.protocol));
        let zones = visible.clone().map(|peer| (&peer.node.name, &peer.zone));
        let zones = zones.chain([(&self.me.name, &self.settings.zone)]);
        let zones = zones.filter_map(|(name, zone)| Some((name.clone(), zone.clone()?)));
        ClusterMembers::new(me, visible.map(member))
            .with_store_writable(self.is_store_writable)
            .with_protocols(protocols.chain([(self.me.id, self.settings.protocol)]))
            .with_zones(zones.collect())
    }

    pub(crate) fn is_visible(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(PeerNode::is_visible)
    }

    /// Returns the lowest id among the other members, or `None` if there are none. If that id is
    /// lower than this node's own, this node sends its heartbeats in step with that member.
    pub(super) fn first_member(&self) -> Option<NodeId> {
        self.peers.iter().find(|(_, peer)| peer.is_visible()).map(|(id, _)| *id)
    }

    pub(crate) fn path(&self, id: NodeId) -> LinkPath {
        self.peers.get(&id).map_or(LinkPath::None, |peer| peer.path)
    }

    /// All nodes to which there is a path.
    pub(super) fn reachable(&self) -> Vec<NodeId> {
        let reached = self.peers.iter().filter(|(_, peer)| peer.path != LinkPath::None);
        reached.map(|(id, _)| *id).collect()
    }

    /// Returns a pseudo-random number between 0 and 1, used as jitter for connection attempts.
    fn random_fraction(&mut self) -> f32 {
        self.random_state = crate::support::hash::stable_hash(&self.random_state.to_le_bytes());
        (self.random_state >> 40) as f32 / (1u64 << 24) as f32
    }
}

#[cfg(test)]
mod tests {
    use super::super::core_events::LinkOrigin;
    use super::*;
    use crate::frame::Hello;
    use crate::node::LinkId;

    fn node(generation: u64, name: &str) -> ClusterNode {
        ClusterNode { id: NodeId::new(generation, 0), name: name.parse().expect("a name") }
    }

    /// Opens a link with another node. `number`: the id of the link.
    fn open_link(membership: &mut Membership, node: &ClusterNode, number: u64) -> LinkId {
        let (now, link, mut out) = (Moment::START, LinkId(number), Vec::new());
        let mut counts = CoreCounts::default();
        membership.link_up(now, node, link, LinkOrigin::Theirs, &mut counts, &mut out);
        let hello = Hello { order: number, stamp: 0, age_millis_max: 0, state: NodeState::Serving };
        membership.handle_hello(now, link, &hello, &mut out);
        membership.evaluate(now, &mut out);
        link
    }

    #[test]
    fn node_that_is_reached_again_has_a_new_arrival() {
        let (other, neighbour) = (node(2, "b"), node(3, "c"));
        let mut membership = Membership::new(node(1, "a"), CoreSettings::default(), 1);
        let arrival = |membership: &Membership| {
            membership.members().get(other.id).map(|member| member.arrival).expect("a member")
        };
        let lose_link = |membership: &mut Membership, link| {
            membership.link_lost(Moment::START, link);
            membership.evaluate(Moment::START, &mut Vec::new());
        };
        let link = open_link(&mut membership, &other, 1);
        let first = arrival(&membership);
        lose_link(&mut membership, link);
        assert_eq!(arrival(&membership), first, "it has not returned yet");
        open_link(&mut membership, &other, 2);
        let second = arrival(&membership);
        assert!(second > first, "it may have taken this node for lost");
        let link = open_link(&mut membership, &other, 3);
        let third = arrival(&membership);
        assert!(third > second, "this node has not noticed the end of the former link");
        open_link(&mut membership, &neighbour, 4);
        let reporter = membership.peers.get_mut(&neighbour.id).expect("a neighbour");
        reporter.reported_links.insert(other.id);
        lose_link(&mut membership, link);
        open_link(&mut membership, &other, 5);
        assert_eq!(arrival(&membership), third, "the neighbour has relayed frames");
    }

    #[test]
    fn silent_link_is_reported_after_stalls_only_when_its_peer_has_answered() {
        let at = |millis: u64| Moment::from_micros(millis * 1_000);
        let settings = CoreSettings::default();
        // a frozen process, and a starved one
        for stall_millis in [1_000, 200] {
            let mut membership = Membership::new(node(1, "a"), settings.clone(), 1);
            let link = open_link(&mut membership, &node(2, "b"), 1);
            let is_reported_after_echo = |membership: &mut Membership, now, echo| {
                membership.links.get_mut(link).expect("a link").note_echo(now, echo, &settings);
                membership.evaluate(now, &mut Vec::new());
                !membership.reported_links.is_empty()
            };
            assert!(is_reported_after_echo(&mut membership, at(2), 1));
            for millis in (0..=1_000).step_by(stall_millis) {
                membership.handle_stall(at(millis), &mut CoreCounts::default());
            }
            assert!(!is_reported_after_echo(&mut membership, at(1_001), 2), "it was in the socket");
            assert!(is_reported_after_echo(&mut membership, at(1_100), 1_000));
        }
    }

    #[test]
    fn relayed_node_stays_while_its_doubled_limit_can_accept_an_envelope() {
        let at = |millis: u64| Moment::from_micros(millis * 1_000);
        let (other, neighbour) = (node(2, "b"), node(3, "c"));
        let mut membership = Membership::new(node(1, "a"), CoreSettings::default(), 1);
        let direct = open_link(&mut membership, &other, 1);
        let relay = open_link(&mut membership, &neighbour, 2);
        let reporter = membership.peers.get_mut(&neighbour.id).expect("a neighbour");
        reporter.reported_links.insert(other.id);
        for link in [direct, relay] {
            membership.link_lost(Moment::START, link);
            membership.evaluate(Moment::START, &mut Vec::new());
        }
        membership.evaluate(at(449), &mut Vec::new());
        assert!(membership.is_visible(other.id) && !membership.is_visible(neighbour.id));
        membership.evaluate(at(450), &mut Vec::new());
        assert!(!membership.is_visible(other.id));
    }

    #[test]
    fn lost_link_is_dialed_at_once_after_an_attempt_failed_beside_it() {
        let (now, other, mut out) = (Moment::START, node(2, "b"), Vec::new());
        let mut membership = Membership::new(node(1, "a"), CoreSettings::default(), 1);
        let link = open_link(&mut membership, &other, 1);
        membership.connect_failed(now, other.id, DialFailure::Unreachable);
        membership.link_lost(now, link);
        membership.dial_due_peers(now, &mut out);
        assert!(matches!(out[..], [CoreAction::Connect { peer }] if peer == other.id), "{out:?}");
    }
}
