//! Chooses the route of a stanza to another server. A route is either a link (this node's
//! connection to that server) or another node. This module applies the rule in `link_selection` to
//! the state of this node and to the link table, which lists the links of all nodes. `flow_queues`
//! decides when a flow (a sequence of stanzas that must stay in order) may change its route.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::cluster::node::{NodeId, NodeState};
use crate::net::ack_tracker::OutboxToken;
use crate::s2s::manager::flow_queues::S2sRoute;
use crate::s2s::manager::link_error::S2sLinkErrorKind;
use crate::s2s::manager::link_selection::{self, LinkSelectionContext};
use crate::s2s::manager::links::S2sLinks;
use crate::s2s::manager::transit::SourceFlow;
use crate::xmpp::domain_pair::DomainPair;

/// Maximum number of times that a stanza for another server is forwarded between nodes. A stanza is
/// forwarded to a node that has a connection to that server, and forwarded again if the connection
/// has been lost. When the limit is reached, the node that holds the stanza opens its own
/// connection. This is an unmeasured default.
const HOPS_MAX: u8 = 4;

impl<T: OutboxToken + Unpin + Send + Sync + 'static> S2sLinks<T> {
    /// Chooses a route for a flow (the stanzas from one address to another) that has no stanzas in
    /// transit.
    ///
    /// # Errors
    /// Why there is no route.
    pub fn choose_route(
        self: &Arc<Self>,
        pair: &DomainPair,
        flow: SourceFlow,
    ) -> Result<S2sRoute, S2sLinkErrorKind> {
        let (rows, leaving, me) = (self.rows(pair), self.leaving_nodes(), self.cluster.me().id);
        let choice = link_selection::choose_link(&rows, self.selection_context(&leaving), flow.id);
        let other = match choice {
            _ if flow.hops >= HOPS_MAX => None,
            Ok(node) if node != me => Some(node),
            // a node that is stopping opens no links
            Ok(_) if self.is_stopping() => self.remaining_nodes(&leaving).first().copied(),
            // the cause may be the network of this node: another node may reach the server
            Err(S2sLinkErrorKind::Unreachable)
                if link_selection::needs_second_attempt(&rows, me) =>
            {
                self.remaining_nodes(&leaving).into_iter().min()
            }
            Ok(_) | Err(_) => None,
        };
        match other {
            Some(node) => Ok(S2sRoute::Node(node)),
            None => choice.and_then(|_| self.get_or_open(pair)).map(S2sRoute::Link),
        }
    }

    /// Whether further stanzas of a flow may take this route. A route over another node is usable
    /// while that node is in the cluster and has a working link to the other server. A link of this
    /// node always counts as usable, because [`S2sLinks::enqueue`] checks it.
    pub fn is_route_usable(&self, pair: &DomainPair, route: S2sRoute) -> bool {
        let S2sRoute::Node(node) = route else { return true };
        let mut rows = self.rows(pair).into_iter().filter(|row| row.owner == node);
        self.cluster.members().contains(node)
            && rows.any(|row| link_selection::link_failure(&row).is_none())
    }

    pub(super) fn selection_context<'a>(&self, leaving: &'a [NodeId]) -> LinkSelectionContext<'a> {
        let links_max = self.trust.config.links_per_pair_max;
        LinkSelectionContext { me: self.cluster.me().id, links_max, leaving }
    }

    /// The nodes that are about to leave the cluster, including this node if it is stopping.
    pub(super) fn leaving_nodes(&self) -> SmallVec<[NodeId; 2]> {
        let members = self.cluster.members();
        let leaving_members = members.iter().filter(|member| member.state == NodeState::Leaving);
        let mut nodes: SmallVec<[NodeId; 2]> =
            leaving_members.map(|member| member.node.id).collect();
        let me = self.cluster.me().id;
        if self.is_stopping() && !nodes.contains(&me) {
            nodes.push(me);
        }
        nodes
    }

    /// All nodes except this one and those in `leaving`.
    fn remaining_nodes(&self, leaving: &[NodeId]) -> Vec<NodeId> {
        let members = self.cluster.members();
        let others = members.others().map(|member| member.node.id);
        others.filter(|node| !leaving.contains(node)).collect()
    }
}
