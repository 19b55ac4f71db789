//! The configuration section `[xep.pep]`.

use jabiru_feature_base::config::{Amount, Bounded, Setting};
use jabiru_util::units::Size;
use serde::{Deserialize, Serialize};

/// The section `[xep.pep]`: limits for each account's PEP nodes (XEP-0163).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PepLimits {
    /// Maximum total size of an account's items, with their ids and 128 bytes for each.
    pub bytes_max: Size,
    /// Maximum size of one item.
    pub item_bytes_max: Size,
    /// Maximum number of items in a PEP node. It applies even if a client configures the PEP node
    /// for more.
    pub items_max: usize,
    /// Maximum number of an account's PEP nodes.
    pub nodes_max: usize,
}

impl Default for PepLimits {
    fn default() -> Self {
        // These are unmeasured defaults. `bytes_max` allows several avatars besides other data.
        // `item_bytes_max` allows a picture of 100 kB in Base64, and is below the stanza limit for
        // clients. `items_max` allows read markers for 1,000 chats. `nodes_max` allows OMEMO keys
        // for more devices than users normally have.
        Self {
            bytes_max: Size::kibibytes(4096),
            item_bytes_max: Size::kibibytes(192),
            items_max: 1_000,
            nodes_max: 250,
        }
    }
}

impl Setting for PepLimits {
    fn bounds(&self) -> Vec<Bounded> {
        vec![
            ("xep.pep.bytes_max", self.bytes_max.amount(), 1..=1 << 30),
            // must fit into one stanza
            ("xep.pep.item_bytes_max", self.item_bytes_max.amount(), 1..=512 << 10),
            ("xep.pep.items_max", self.items_max.amount(), 1..=100_000),
            ("xep.pep.nodes_max", self.nodes_max.amount(), 1..=100_000),
        ]
    }
}
