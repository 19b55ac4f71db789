//! Decides which link of the cluster carries a stanza, and which links stay open if several nodes
//! open links for the same pair of domains at the same time. Pure functions: every node decides the
//! same from the same rows of the link table, which lists the links of all nodes. `flow_queues`
//! keeps the stanzas of a flow in order.

use std::hash::Hasher;

use crate::cluster::ephemeral_rows::{S2sLinkRow, S2sLinkState};
use crate::cluster::ephemeral_table::TableEntry;
use crate::cluster::hash::SipHasher;
use crate::cluster::node::NodeId;
use crate::s2s::manager::link_error::S2sLinkErrorKind;

/// Number of nodes that must have failed to reach a server before the server counts as unreachable.
/// If only one node has failed, the cause may be that node's own network.
const FAILED_NODES_MIN: usize = 2;

/// The route that was chosen for a stanza.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S2sRouteChoice {
    /// The link of this node, which is opened if necessary.
    ThisNode,
    /// The link of another node.
    Node(NodeId),
    /// No route: no node has a link, and this node does not open one, because earlier attempts have
    /// failed.
    Failed(S2sLinkErrorKind),
}

/// Identifies a flow: the stanzas from one bare address to another, which must stay in order. The
/// id is a hash of both addresses. If two flows have the same id by chance, they share a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FlowId(u64);

/// What a node needs to choose a link, in addition to the rows of the link table.
#[derive(Debug, Clone, Copy)]
pub struct LinkSelectionContext<'a> {
    /// The node that chooses.
    pub me: NodeId,
    /// The maximum number of links between two domains (`links_per_pair_max`).
    pub links_max: usize,
    /// Nodes that are about to leave: their links are used only if no other node has a link.
    pub leaving: &'a [NodeId],
}

impl FlowId {
    /// The flow from one bare address to another.
    pub fn new(sender: &str, recipient: &str) -> Self {
        let mut sip = SipHasher::default();
        // no address has a zero byte
        for part in [sender.as_bytes(), &[0], recipient.as_bytes()] {
            sip.write(part);
        }
        Self(sip.finish())
    }

    /// The weight of a node for this flow: of the nodes that have a link, the one with the highest
    /// weight carries the flow. When a link is added or removed, only the flows of that link move
    /// (rendezvous hashing, Thaler and Ravishankar, 1998). The computation is part of the protocol:
    /// nodes of different versions must get the same result.
    fn weight(self, node: NodeId) -> u64 {
        let mut sip = SipHasher::default();
        for number in [node.generation, node.random, self.0] {
            sip.write(&number.to_le_bytes());
        }
        sip.finish()
    }
}

/// Chooses the link for a flow, which consists of the stanzas from one address to another: one of
/// the links that stay open (`kept_link_owners`), or a link that this node opens if more are
/// allowed. `rows` are the links of all nodes for the flow's pair of domains.
pub fn choose_link(
    rows: &[TableEntry<S2sLinkRow>],
    context: LinkSelectionContext<'_>,
    flow: FlowId,
) -> S2sRouteChoice {
    let is_leaving = |node: &NodeId| context.leaving.contains(node);
    let kept = kept_link_owners(rows, context);
    let mut links: Vec<NodeId> = kept.iter().copied().filter(|node| !is_leaving(node)).collect();
    let failures = |is_own: bool| {
        let rows = rows.iter().filter(move |row| (row.owner == context.me) == is_own);
        rows.filter_map(link_failure)
    };
    let own_failure = failures(true).next();
    let other_failure = match failures(false).next() {
        // the server answered, or does not exist: other nodes would get the same result
        Some(kind)
            if failures(false).count() >= FAILED_NODES_MIN
                || kind != S2sLinkErrorKind::Unreachable =>
        {
            Some(kind)
        }
        _ => None,
    };
    let known_failure = own_failure.or(other_failure);
    if links.len() < context.links_max && !is_leaving(&context.me) && known_failure.is_none() {
        links.push(context.me);
    }
    if links.is_empty() {
        links = kept;
    }
    match (links.into_iter().max_by_key(|node| (flow.weight(*node), *node)), known_failure) {
        (Some(node), _) if node != context.me => S2sRouteChoice::Node(node),
        (None, Some(kind)) => S2sRouteChoice::Failed(kind),
        (Some(_) | None, _) => S2sRouteChoice::ThisNode,
    }
}

/// Chooses one of the nodes in `others` to try to send a stanza, after this node (`me`) has failed
/// to reach the server. `None`: `FAILED_NODES_MIN` nodes have failed, or no other node is left.
pub fn fallback_node(
    rows: &[TableEntry<S2sLinkRow>],
    me: NodeId,
    others: &[NodeId],
) -> Option<NodeId> {
    let has_failed =
        |node: NodeId| rows.iter().any(|row| row.owner == node && link_failure(row).is_some());
    let failed = rows.iter().filter(|row| link_failure(row).is_some() && row.owner != me).count();
    if failed + 1 >= FAILED_NODES_MIN {
        return None;
    }
    others.iter().copied().filter(|node| *node != me && !has_failed(*node)).min()
}

/// Whether the link of this node stays open, if several nodes have links for the same domains.
pub fn keeps_own_link(rows: &[TableEntry<S2sLinkRow>], context: LinkSelectionContext<'_>) -> bool {
    kept_link_owners(rows, context).contains(&context.me)
}

/// The nodes whose links stay open, at most `links_max`. Open links are preferred to those that are
/// being opened, and then lower node ids to higher ones. Links of nodes that are about to leave
/// come last.
fn kept_link_owners(
    rows: &[TableEntry<S2sLinkRow>],
    context: LinkSelectionContext<'_>,
) -> Vec<NodeId> {
    let mut alive: Vec<(bool, bool, NodeId)> = rows
        .iter()
        .filter(|row| link_failure(row).is_none())
        .map(|row| {
            let is_leaving = context.leaving.contains(&row.owner);
            (is_leaving, row.row.state != S2sLinkState::Open, row.owner)
        })
        .collect();
    alive.sort_unstable();
    let mut owners: Vec<NodeId> = Vec::with_capacity(alive.len());
    for (.., owner) in alive {
        if !owners.contains(&owner) {
            owners.push(owner);
        }
    }
    owners.truncate(context.links_max);
    owners
}

/// Why the link of a row has failed; `None` if it has not.
pub(super) fn link_failure(row: &TableEntry<S2sLinkRow>) -> Option<S2sLinkErrorKind> {
    match row.row.state {
        S2sLinkState::Failed(code) => Some(S2sLinkErrorKind::from_code(code)),
        S2sLinkState::Opening | S2sLinkState::Open => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::new(number, 0)
    }

    /// Parses rows: `1o 2f` means that the link of node 1 is open and the link of node 2 has
    /// failed. `p` is a link that is being opened, `n` a failure because there is no such server.
    fn rows(text: &str) -> Vec<TableEntry<S2sLinkRow>> {
        let row = |word: &str| {
            let (number, state) = word.split_at(1);
            let state = match state {
                "o" => S2sLinkState::Open,
                "p" => S2sLinkState::Opening,
                "f" => S2sLinkState::Failed(S2sLinkErrorKind::Unreachable.code()),
                _ => S2sLinkState::Failed(S2sLinkErrorKind::NotFound.code()),
            };
            let row = S2sLinkRow { ours: "im".into(), theirs: "net".into(), state };
            TableEntry { owner: node(number.parse().expect("a digit")), number: 1, row }
        };
        text.split_whitespace().map(row).collect()
    }

    fn context(me: u64, links_max: usize) -> LinkSelectionContext<'static> {
        LinkSelectionContext { me: node(me), links_max, leaving: &[] }
    }

    #[track_caller]
    fn check(rows_text: &str, me: u64, expected: S2sRouteChoice) {
        let flow = FlowId::new("a@im", "b@net");
        assert_eq!(choose_link(&rows(rows_text), context(me, 1), flow), expected, "{rows_text}");
    }

    /// Flows from 300 senders to one recipient.
    fn flows() -> impl Iterator<Item = FlowId> {
        (0..300).map(|number| FlowId::new(&format!("user{number}@im"), "b@net"))
    }

    /// The share of the flows that each node carries: `1:0.50 2:0.50` means that nodes 1 and 2
    /// carry half of them each.
    fn shares(rows_text: &str, context: LinkSelectionContext<'_>) -> String {
        let mut counts = std::collections::BTreeMap::<NodeId, u32>::new();
        for flow in flows() {
            let chosen_node = match choose_link(&rows(rows_text), context, flow) {
                S2sRouteChoice::ThisNode => context.me,
                S2sRouteChoice::Node(node) => node,
                S2sRouteChoice::Failed(kind) => panic!("{rows_text}: {kind:?}"),
            };
            *counts.entry(chosen_node).or_default() += 1;
        }
        let shares = counts.iter().map(|(node, count)| {
            // within the variation to expect for a third or a half
            let part = f64::from(*count) / 300.0;
            let share = [1.0, 0.5, 1.0 / 3.0].into_iter().find(|share| (part - share).abs() < 0.1);
            format!("{}:{:.2}", node.generation, share.unwrap_or(part))
        });
        shares.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn route_uses_an_open_link_of_any_node() {
        check("", 1, S2sRouteChoice::ThisNode);
        check("1o", 1, S2sRouteChoice::ThisNode);
        check("2o", 1, S2sRouteChoice::Node(node(2)));
        check("2p", 1, S2sRouteChoice::Node(node(2)));
        check("1f 2o", 1, S2sRouteChoice::Node(node(2)));
    }

    #[test]
    fn all_nodes_keep_the_same_of_two_links() {
        check("1p 2p", 1, S2sRouteChoice::ThisNode);
        check("1p 2p", 2, S2sRouteChoice::Node(node(1)));
        check("1p 2o", 1, S2sRouteChoice::Node(node(2)));
        check("1o 2o", 3, S2sRouteChoice::Node(node(1)));
        assert!(
            keeps_own_link(&rows("1o 2o"), context(1, 1))
                && !keeps_own_link(&rows("1o 2o"), context(2, 1))
        );
        assert!(keeps_own_link(&rows("1o 2o"), context(2, 2)));
        assert!(!keeps_own_link(&rows("1o 2p 3o"), context(2, 2)));
    }

    #[test]
    fn server_is_unreachable_after_two_nodes_failed() {
        check("1f", 1, S2sRouteChoice::Failed(S2sLinkErrorKind::Unreachable));
        check("2f", 1, S2sRouteChoice::ThisNode);
        check("2f 3f", 1, S2sRouteChoice::Failed(S2sLinkErrorKind::Unreachable));
        check("2n", 1, S2sRouteChoice::Failed(S2sLinkErrorKind::NotFound));
        let all = [node(1), node(2), node(3)];
        assert_eq!(fallback_node(&rows("1f"), node(1), &all), Some(node(2)));
        assert_eq!(fallback_node(&rows("1f 2f"), node(1), &all), None);
        assert_eq!(fallback_node(&rows("1f"), node(1), &[node(1)]), None);
    }

    #[test]
    fn flows_are_spread_over_all_links() {
        assert_eq!(shares("2o", context(1, 1)), "2:1.00");
        // node 1 may open a second link, which then takes its share of the flows
        assert_eq!(shares("2o", context(1, 2)), "1:0.50 2:0.50");
        assert_eq!(shares("2o 3p", context(1, 2)), "2:0.50 3:0.50");
        assert_eq!(shares("2o 3p", context(1, 3)), "1:0.33 2:0.33 3:0.33");
        // node 1 opens no link if it is known that this would fail
        assert_eq!(shares("1f 2o", context(1, 2)), "2:1.00");
        assert_eq!(shares("2o 3n", context(1, 2)), "2:1.00");
    }

    #[test]
    fn new_link_moves_few_flows() {
        let mut moved = 0;
        for flow in flows() {
            let chosen_node = |rows_text, me, links_max| match choose_link(
                &rows(rows_text),
                context(me, links_max),
                flow,
            ) {
                S2sRouteChoice::ThisNode => node(me),
                S2sRouteChoice::Node(node) => node,
                S2sRouteChoice::Failed(kind) => panic!("{kind:?}"),
            };
            let before = chosen_node("1o 2o", 1, 2);
            assert_eq!(before, chosen_node("1o 2o", 2, 2));
            assert_eq!(before, chosen_node("2o 1o", 3, 2));
            let after = chosen_node("1o 2o 3o", 3, 3);
            assert!(after == before || after == node(3), "only flows of the new link move");
            moved += usize::from(after != before);
        }
        assert!((70..130).contains(&moved), "{moved} of 300");
    }

    #[test]
    fn links_of_a_leaving_node_are_replaced() {
        let leaving = [node(2)];
        let leaving_context =
            |me, links_max| LinkSelectionContext { me: node(me), links_max, leaving: &leaving };
        // another node opens a link, and the leaving node's link has to end
        assert_eq!(shares("2o", leaving_context(1, 1)), "1:1.00");
        assert_eq!(shares("1p 2o", leaving_context(2, 1)), "1:1.00");
        assert!(
            !keeps_own_link(&rows("1o 2o"), leaving_context(2, 1))
                && keeps_own_link(&rows("2o"), leaving_context(2, 1))
        );
        assert_eq!(shares("1o 2o", leaving_context(3, 2)), "1:0.50 3:0.50");
        // no other node can reach the server: the leaving node is used while it is there
        assert_eq!(shares("1f 2o", leaving_context(1, 1)), "2:1.00");
        assert_eq!(shares("", leaving_context(2, 1)), "2:1.00");
    }
}
