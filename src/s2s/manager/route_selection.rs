//! Chooses the route of a stanza to another server: applies the rule in `link_selection` to the
//! state of this node and to the link table, which lists the links of all nodes. `flow_queues`
//! decides when a flow (a sequence of stanzas that must stay in order) may change its route.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::cluster::node::{NodeId, NodeState};
use crate::net::ack_tracker::OutboxToken;
use crate::s2s::manager::flow_queues::S2sRoute;
use crate::s2s::manager::link_error::S2sLinkErrorKind;
use crate::s2s::manager::link_selection::{self, FlowId, LinkSelectionContext, S2sRouteChoice};
use crate::s2s::manager::links::S2sLinks;
use crate::s2s::negotiation::DomainPair;

/// The nodes that may send a stanza to the other server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S2sRouteScope {
    /// All nodes may send the stanza.
    AllNodes,
    /// Only this node may send the stanza, because the stanza has been forwarded between nodes too
    /// often.
    ThisNode,
}

impl<T: OutboxToken + Unpin + Send + Sync + 'static> S2sLinks<T> {
    /// Chooses a route for a flow (the stanzas from one address to another) that has no stanzas in
    /// transit.
    ///
    /// # Errors
    /// Why there is no route.
    pub fn choose_route(
        self: &Arc<Self>,
        pair: &DomainPair,
        flow: FlowId,
        scope: S2sRouteScope,
    ) -> Result<S2sRoute, S2sLinkErrorKind> {
        let (rows, leaving) = (self.rows(pair), self.leaving_nodes());
        let choice = link_selection::choose_link(&rows, self.selection_context(&leaving), flow);
        let other = || match choice {
            S2sRouteChoice::Node(node) => Some(node),
            // the cause may be the network of this node: another node may reach the server
            S2sRouteChoice::Failed(S2sLinkErrorKind::Unreachable) => link_selection::fallback_node(
                &rows,
                self.cluster.me().id,
                &self.remaining_nodes(&leaving),
            ),
            // a node that is stopping opens no links
            S2sRouteChoice::ThisNode if self.is_stopping() => {
                self.remaining_nodes(&leaving).first().copied()
            }
            S2sRouteChoice::ThisNode | S2sRouteChoice::Failed(_) => None,
        };
        match (scope, choice) {
            (S2sRouteScope::AllNodes, choice) => match (other(), choice) {
                (Some(node), _) => Ok(S2sRoute::Node(node)),
                (None, S2sRouteChoice::Failed(kind)) => Err(kind),
                (None, _) => self.get_or_open(pair).map(S2sRoute::Link),
            },
            (S2sRouteScope::ThisNode, S2sRouteChoice::Failed(kind)) => Err(kind),
            (S2sRouteScope::ThisNode, _) => self.get_or_open(pair).map(S2sRoute::Link),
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
