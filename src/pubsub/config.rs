//! The configuration section `[pubsub]`.

use jabiru_feature_base::config::{Amount, Bounded};
use jabiru_util::units::Size;
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};

/// The section `[pubsub]`: the names and the limits of the publish-subscribe service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether there is a service. The nodes of accounts do not depend on this.
    pub enabled: bool,
    /// Names of services besides `pubsub.DOMAIN`.
    pub domains: Vec<Domain>,
    /// Who may create nodes.
    pub creation: Creation,
    /// Maximum number of nodes that one user has created.
    pub nodes_per_account_max: usize,
    /// Maximum total size of the items in the nodes that one user has created.
    pub account_bytes_max: Size,
    /// Maximum number of items in a node.
    pub items_max: usize,
    /// Maximum size of one item.
    pub item_bytes_max: Size,
    /// Maximum total size of the items in a node.
    pub node_bytes_max: Size,
    /// Maximum number of subscribers of a node.
    pub subscribers_max: usize,
    /// Maximum number of items of one user in a node in which the user is neither an owner nor a
    /// publisher. Applies to the nodes of accounts too.
    pub writer_items_max: usize,
    /// Maximum total size of these items.
    pub writer_bytes_max: Size,
}

/// Who may create nodes at a service, besides operators and administrators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Creation {
    /// Accounts and components of this server.
    Local,
    /// Users of other servers too.
    All,
    /// Nobody.
    Operators,
}

impl Default for Config {
    fn default() -> Self {
        // These are unmeasured defaults. Movim creates a node for the comments on each post.
        Self {
            enabled: true,
            domains: Vec::new(),
            creation: Creation::Local,
            nodes_per_account_max: 900,
            account_bytes_max: Size::kibibytes(128 << 10),
            items_max: 10_000,
            item_bytes_max: Size::kibibytes(192),
            node_bytes_max: Size::kibibytes(32 << 10),
            subscribers_max: 50_000,
            writer_items_max: 100,
            writer_bytes_max: Size::kibibytes(256),
        }
    }
}

impl Config {
    /// Each numeric key with its value and its valid range.
    pub fn bounds(&self) -> [Bounded; 8] {
        [
            ("pubsub.nodes_per_account_max", self.nodes_per_account_max.amount(), 1..=50_000),
            ("pubsub.account_bytes_max", self.account_bytes_max.amount(), 1..=1 << 40),
            ("pubsub.items_max", self.items_max.amount(), 1..=100_000),
            // must fit into one transaction
            ("pubsub.item_bytes_max", self.item_bytes_max.amount(), 1..=480 << 10),
            ("pubsub.node_bytes_max", self.node_bytes_max.amount(), 1..=1 << 30),
            ("pubsub.subscribers_max", self.subscribers_max.amount(), 1..=100_000),
            ("pubsub.writer_items_max", self.writer_items_max.amount(), 1..=100_000),
            ("pubsub.writer_bytes_max", self.writer_bytes_max.amount(), 1..=1 << 30),
        ]
    }
}
