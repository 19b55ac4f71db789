//! Chooses the next node for a room's stanza, so that it does not overtake an earlier stanza of its
//! sender when the room's home node changes.

use std::sync::Arc;

use jabiru_cluster::node::NodeId;
use jabiru_util::flow_order::{FlowGuard, FlowOrder};
use jabiru_xmpp::jid::BareJid;

/// A group of stanzas that stay in order: while one is in transit, the next one goes to the same node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum RoomFlow {
    /// The stanzas for a room. A forwarded stanza is left out if it takes another route than the rest.
    Room(BareJid),
    /// One sender's stanzas that other nodes have forwarded `hops` times. A stanza that comes back to this
    /// node has more `hops`, so it is in another flow and does not repeat its own route. Stanzas that are in
    /// transit together have the same `hops`, because they have come the same way.
    Forwarded { room: BareJid, sender: u64, hops: u8 },
}

/// Marks a stanza as in transit: while it exists, later stanzas follow this stanza's route.
#[derive(Debug, Default)]
pub(super) struct RouteGuard {
    _room: Option<FlowGuard<RoomFlow, NodeId>>,
    _forwarded: Option<FlowGuard<RoomFlow, NodeId>>,
}

/// The nodes to which the stanzas in transit were sent.
#[derive(Debug, Default)]
pub(super) struct RoomRoutes(Arc<FlowOrder<RoomFlow, NodeId>>);

impl RoomRoutes {
    /// Records that a stanza is in transit to the node `home`, whichever route earlier stanzas have taken.
    pub(super) fn begin(&self, room: &BareJid, home: NodeId) -> RouteGuard {
        let guard = self.0.begin(&RoomFlow::Room(room.clone()), home).ok();
        RouteGuard { _room: guard, _forwarded: None }
    }

    /// The node to which the room's stanzas in transit were sent, or `home` if there are none.
    pub(super) fn current(&self, room: &BareJid, home: NodeId) -> NodeId {
        let flow = RoomFlow::Room(room.clone());
        if self.0.is_idle(&flow) { home } else { self.0.follow(&flow, home).0 }
    }

    /// Chooses the route of a stanza that has entered the cluster at this node.
    pub(super) fn follow(&self, room: &BareJid, home: NodeId) -> (NodeId, RouteGuard) {
        let (to, guard) = self.0.follow(&RoomFlow::Room(room.clone()), home);
        (to, RouteGuard { _room: Some(guard), _forwarded: None })
    }

    /// Chooses the route of a stanza that was forwarded `hops` times to this node, `me`. It usually goes to
    /// `home`, because a former home node might send it back. But if an earlier stanza of the same `sender`
    /// is still in transit to a former home node, this stanza follows it.
    pub(super) fn follow_forwarded(
        &self,
        room: &BareJid,
        (sender, hops): (u64, u8),
        me: NodeId,
        home: NodeId,
    ) -> (NodeId, RouteGuard) {
        let (room_route, room_guard) = self.0.follow(&RoomFlow::Room(room.clone()), home);
        // if the room's earlier stanzas are queued on this node, so is this one, to keep their order
        let wanted = if room_route == me { me } else { home };
        let flow = RoomFlow::Forwarded { room: room.clone(), sender, hops };
        let (to, guard) = self.0.follow(&flow, wanted);
        let room_guard = (to == room_route).then_some(room_guard);
        (to, RouteGuard { _room: room_guard, _forwarded: Some(guard) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId { generation: 1, random: 1 };
    const FORMER: NodeId = NodeId { generation: 1, random: 2 };
    const NEXT: NodeId = NodeId { generation: 1, random: 3 };
    const ANN: u64 = 1;
    const BOB: u64 = 2;

    fn room() -> BareJid {
        BareJid::parse("hall@conference.localhost").expect("an address")
    }

    #[test]
    fn stanza_that_comes_back_does_not_follow_itself() {
        let routes = RoomRoutes::default();
        let _first = routes.follow(&room(), FORMER);
        assert_eq!(routes.follow(&room(), ME).0, FORMER);
        assert_eq!(routes.follow_forwarded(&room(), (ANN, 2), ME, ME).0, ME);
    }

    #[test]
    fn forwarded_stanza_follows_only_those_of_its_sender() {
        let routes = RoomRoutes::default();
        let forward = |stanza, home| routes.follow_forwarded(&room(), stanza, ME, home);
        let first = forward((ANN, 1), FORMER);
        let second = forward((ANN, 1), ME);
        let other = forward((BOB, 1), ME);
        assert_eq!([first.0, second.0, other.0], [FORMER, FORMER, ME]);
        assert_eq!(forward((ANN, 3), ME).0, ME, "the first has come back");
        assert_eq!(forward((BOB, 1), NEXT).0, ME, "the other is still in the queue");
        drop((first, second));
        assert_eq!(routes.follow(&room(), ME).0, ME, "the other does not keep the former route");
    }
}
