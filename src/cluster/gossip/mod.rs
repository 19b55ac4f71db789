//! Gossip: detects which nodes are alive, using the library chitchat over an encrypted transport.
//! `membership` evaluates the result. Tables are not replicated by gossip.
//!
//! chitchat exchanges messages with a few random nodes about once a second. While some node seems
//! to be lost or new, that is too slow. `driver::tasks` then also calls `Gossip::ask` once per
//! configured gossip interval, to contact that node directly.
//!
//! chitchat has no authentication, so the transport encrypts its datagrams with the cookie. A value
//! above 65 kB would stop chitchat, which is why no table is in it.

mod codec;
pub mod liveness;
pub mod transport;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState as ChitchatState,
    ProtocolVersion, spawn_chitchat,
};
use jabiru_host::net::blocking::UdpSocket;
use jabiru_util::compact::CompactCollect;
use jabiru_xmpp::jid::NORMALISER;
use parking_lot::{Mutex, MutexGuard};
use rand::seq::{IndexedRandom, SliceRandom};

use crate::config::Config;
use crate::gossip::liveness::GossipLiveness;
use crate::gossip::transport::{GossipAddresses, SealedTransport};
use crate::node::{ClusterNode, GossipPeer, NodeId, NodeState};
use crate::protocol::Protocol;
use crate::secret::keyring::Keyring;

/// Cluster id that chitchat requires, the same in every cluster. Clusters are kept apart by their
/// cookies.
const CLUSTER: &str = "jabiru";

/// Maximum length in bytes of a node's address in gossip. Other nodes open their connections to
/// that address. A node with a longer address is ignored.
const VALUE_BYTES_MAX: usize = 1024;

/// Interval of gossip while no node seems lost or new. Once per interval, chitchat sends its
/// messages, and this node checks which nodes are alive.
///
/// The check comes earlier if a link is lost, if an unknown node sends a message, if this node's
/// state changes, or if the core finds at a tick that it needs gossip (`needs_gossip`).
pub(super) const REST_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of nodes that this node contacts in one gossip interval because they seem to be
/// lost or new. If there are more, the rest are contacted in a later interval, or other nodes
/// report on them. This is an unmeasured default.
const DOUBTFUL_ASKED_MAX: usize = 32;

/// Number of live nodes that `Gossip::ask` contacts in addition to the nodes that seem lost or new.
/// Live nodes are asked because they may have news of those nodes.
const OTHERS_ASKED: usize = 3;

mod key {
    /// Read only by older nodes, for which only its presence matters.
    pub(super) const RELEASE: &str = "release";
    /// The newest protocol that the node speaks.
    pub(super) const PROTOCOL: &str = "protocol";
    /// Empty if the node has no zone.
    pub(super) const ZONE: &str = "zone";
    pub(super) const MESH: &str = "mesh";
    /// Gossip key whose value has two parts: the node's state (such as `serving`), and the time at
    /// which the node began to announce that state.
    pub(super) const STATE_SINCE: &str = "state-since";
    pub(super) const SOFTWARE: &str = "software";
    pub(super) const NORMALISER: &str = "normaliser";
}

/// This node's participation in gossip; dropping it ends gossip on this node.
pub(super) struct Gossip {
    chitchat: ChitchatHandle,
    me: NodeId,
    addresses: Arc<GossipAddresses>,
    liveness: Mutex<GossipLiveness>,
}

impl Gossip {
    /// Starts gossip on `socket` for the node `me`, which others reach at `address`.
    ///
    /// # Errors
    /// If the encrypting transport (module `transport`) cannot open the two loopback sockets
    /// that it uses internally.
    pub(super) async fn start(
        config: &Config,
        ring: &Arc<Keyring>,
        me: &ClusterNode,
        socket: UdpSocket,
        address: SocketAddr,
    ) -> anyhow::Result<Self> {
        let interval = config.gossip_interval.get().max(REST_INTERVAL);
        let chitchat_config = ChitchatConfig {
            chitchat_id: ChitchatId::new(write_id(me), me.id.generation, address),
            cluster_id: CLUSTER.into(),
            gossip_interval: interval,
            listen_addr: address,
            // the module `seeds` contacts the seeds, because chitchat does not resolve their names
            // again at every attempt
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: f64::from(config.phi),
                initial_interval: interval,
                dead_node_grace_period: config.dead_nodes_kept.get(),
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: config.dead_nodes_kept.get(),
            catchup_callback: None,
            extra_liveness_predicate: None,
            // the transport selects the version for each message
            protocol_version: ProtocolVersion::V0,
        };
        let keys = [
            // the first, so that no node learns of the others without it
            (key::RELEASE, "2".to_owned()),
            (key::PROTOCOL, config.protocol().to_string()),
            // before the address, without which other nodes ignore this one
            (key::ZONE, config.zone.clone().map(String::from).unwrap_or_default()),
            (key::MESH, address.to_string()),
            (key::SOFTWARE, env!("CARGO_PKG_VERSION").into()),
            (key::NORMALISER, NORMALISER.to_string()),
        ];
        let keys = keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        let addresses = Arc::<GossipAddresses>::default();
        let transport = SealedTransport::new(socket, ring, me.id, Arc::clone(&addresses));
        let chitchat = spawn_chitchat(chitchat_config, keys, &*transport).await?;
        let liveness = Mutex::new(GossipLiveness::new(config.gossip_silence_max()));
        Ok(Self { chitchat, me: me.id, addresses, liveness })
    }

    /// Returns all other nodes that are alive according to gossip.
    ///
    /// `asked_for` is how long this node has been polling other nodes with `ask` since the previous
    /// call. A node counts as dead after staying silent for `Config::gossip_silence_max`. Only time
    /// spent polling counts towards that limit.
    pub(super) async fn peers(&self, asked_for: Duration) -> Vec<GossipPeer> {
        let chitchat = self.chitchat.chitchat();
        let chitchat = chitchat.lock().await;
        let others = chitchat.node_states().iter().filter(|(id, _)| read_id(id) != Some(self.me));
        let heartbeat = |(id, keys): (&ChitchatId, &ChitchatState)| {
            Some((read_id(id)?, u64::from(keys.heartbeat())))
        };
        let mut liveness = self.liveness();
        liveness.update(asked_for, others.clone().filter_map(heartbeat));
        let peers = others.filter_map(|(id, keys)| Some((id, read_peer(id, keys)?)));
        let peers: Vec<_> = peers.filter(|(_, peer)| liveness.is_alive(peer.node.id)).collect();
        self.addresses.set(
            peers.iter().map(|(id, peer)| (id.gossip_advertise_addr, peer.address)),
            peers.iter().map(|(_, peer)| peer.node.id),
        );
        peers.into_iter().map(|(_, peer)| peer).collect()
    }

    /// Whether any newly discovered node is not yet known to be alive or dead. If so, the caller
    /// must contact that node with `ask`.
    pub(super) fn has_undecided(&self) -> bool {
        self.liveness().undecided().next().is_some()
    }

    /// Sends gossip messages to find out which nodes are alive. The messages go to the nodes in
    /// `doubtful`, to nodes that may be new, and to a few live nodes that may have news of either
    /// group.
    pub(super) async fn ask(&self, doubtful: &BTreeSet<NodeId>) {
        let chitchat = self.chitchat.chitchat();
        let chitchat = chitchat.lock().await;
        let liveness = self.liveness();
        let undecided: BTreeSet<NodeId> = liveness.undecided().collect_set();
        let (mut first, mut others) = (Vec::new(), Vec::new());
        for chitchat_id in chitchat.node_states().keys() {
            let Some(id) = read_id(chitchat_id).filter(|id| *id != self.me) else { continue };
            if doubtful.contains(&id) || undecided.contains(&id) {
                first.push(chitchat_id.gossip_advertise_addr);
            } else if liveness.is_alive(id) {
                others.push(chitchat_id.gossip_advertise_addr);
            }
        }
        let mut random = rand::rng();
        first.shuffle(&mut random);
        let others = others.sample(&mut random, OTHERS_ASKED);
        for address in first.iter().take(DOUBTFUL_ASKED_MAX).chain(others) {
            self.contact(*address);
        }
    }

    /// Waits until a message arrives from a node that gossip does not report alive.
    pub(super) async fn contacted(&self) {
        self.addresses.contacted().await;
    }

    fn liveness(&self) -> MutexGuard<'_, GossipLiveness> {
        self.liveness.lock()
    }

    /// Sends a gossip message to `address`, where another node may run.
    pub(super) fn contact(&self, address: SocketAddr) {
        // this fails only if gossip has ended, which `ended` reports
        let _ = self.chitchat.gossip(address);
    }

    /// Announces the state of this node (such as serving) in gossip. `since` is the time at which
    /// the node entered this state, in milliseconds on its own clock.
    pub(super) async fn publish(&self, (state, since): (NodeState, u64)) {
        let chitchat = self.chitchat.chitchat();
        let mut chitchat = chitchat.lock().await;
        chitchat.self_node_state().set(key::STATE_SINCE, write_state_since(state, since));
    }

    /// Announces a new address of this node in gossip.
    ///
    /// chitchat itself keeps sending to a node's original address, which is part of the node's id.
    /// After the announcement, `transport` on the other nodes redirects those datagrams.
    pub(super) async fn publish_address(&self, address: SocketAddr) {
        let chitchat = self.chitchat.chitchat();
        let mut chitchat = chitchat.lock().await;
        chitchat.self_node_state().set(key::MESH, address.to_string());
    }

    /// Waits until gossip has ended, and returns the reason. Without gossip this node cannot detect
    /// dead nodes, so the caller must end the process.
    pub(super) async fn ended(&self) -> String {
        match self.chitchat.termination_watcher().await {
            Ok(()) => "it was shut down".into(),
            Err(error) => error.to_string(),
        }
    }
}

/// Formats a node's id for chitchat as `RANDOM.NAME`: the random part of its [`NodeId`], and its
/// name. The other part of the `NodeId`, the generation, goes into a separate field of chitchat.
pub(super) fn write_id(node: &ClusterNode) -> String {
    format!("{:016x}.{}", node.id.random, node.name)
}

fn read_id(id: &ChitchatId) -> Option<NodeId> {
    let (random, _) = id.node_id.split_once('.')?;
    Some(NodeId::new(id.generation_id, u64::from_str_radix(random, 16).ok()?))
}

fn read_peer(id: &ChitchatId, keys: &ChitchatState) -> Option<GossipPeer> {
    let (_, name) = id.node_id.split_once('.')?;
    let address = keys.get(key::MESH).filter(|value| value.len() <= VALUE_BYTES_MAX)?;
    let state_since = keys.get(key::STATE_SINCE).and_then(read_state_since);
    let (state, state_since) = state_since.unwrap_or((NodeState::Joining, 0));
    let protocol = Protocol::announced(keys.get(key::PROTOCOL));
    Some(GossipPeer {
        node: ClusterNode { id: read_id(id)?, name: name.parse().ok()? },
        address: address.parse().ok()?,
        state,
        state_since,
        heartbeat: u64::from(keys.heartbeat()),
        protocol,
        zone: keys.get(key::ZONE).and_then(|zone| zone.parse().ok()),
    })
}

/// Combines a node's state and the start time of that state into one gossip value. Other nodes
/// therefore always receive both together.
fn write_state_since(state: NodeState, since: u64) -> String {
    format!("{state} {since}")
}

fn read_state_since(text: &str) -> Option<(NodeState, u64)> {
    let (state, since) = text.split_once(' ')?;
    Some((read_state(state), since.parse().ok()?))
}

fn read_state(text: &str) -> NodeState {
    match text {
        "serving" => NodeState::Serving,
        "draining" => NodeState::Draining,
        "leaving" => NodeState::Leaving,
        _ => NodeState::Joining,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_state_in_gossip_is_read_as_it_was_written() {
        for state in
            [NodeState::Joining, NodeState::Serving, NodeState::Draining, NodeState::Leaving]
        {
            assert_eq!(read_state(&state.to_string()), state);
            assert_eq!(read_state_since(&write_state_since(state, 7)), Some((state, 7)));
        }
    }
}
