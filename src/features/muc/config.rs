//! The configuration section `[muc]`: the domains and limits of chat rooms.
//!
//! Each room has a home node, which handles its stanzas.

use jabiru_util::units::Size;
use jabiru_xmpp::jid::Domain;
use serde::{Deserialize, Serialize};

/// The section `[muc]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether this server has chat rooms.
    pub enabled: bool,
    /// The domains that host rooms. If the list is empty, `conference.DOMAIN` is used for each
    /// served domain, unless a component is configured for that name.
    pub domains: Vec<Domain>,
    /// Whether users of other servers may create rooms. They may enter rooms in any case.
    pub creation_by_others: bool,
    /// The maximum number of occupants of a room; the room's owner may set a lower one. Only admins
    /// and owners may enter a full room: others get `service-unavailable`.
    pub occupants_max: u32,
    /// The maximum number of rooms that each home node holds in memory. A persistent room with no
    /// occupants and no history is only on disk, and does not count. At this limit, creating a room
    /// fails with `resource-constraint`.
    pub rooms_max: usize,
    /// The maximum number of rooms that one account may own on each home node. In a whole cluster,
    /// the account can therefore own more. Persistent rooms count even while they are empty. At
    /// this limit, creating a room fails with `resource-constraint`.
    pub rooms_per_account_max: usize,
    /// The maximum number of messages in a room's history, which users receive when they enter. The
    /// oldest message is dropped first.
    pub history_max: usize,
    /// The maximum total size of the messages in a room's history.
    pub history_bytes_max: Size,
}

impl Default for Config {
    fn default() -> Self {
        // unmeasured defaults. For comparison: ejabberd allows 200 occupants in a room and 1,000
        // rooms for each user
        Self {
            enabled: true,
            domains: Vec::new(),
            creation_by_others: false,
            occupants_max: 1_000,
            rooms_max: 20_000,
            rooms_per_account_max: 200,
            history_max: 50,
            history_bytes_max: Size::kibibytes(128),
        }
    }
}

impl Config {
    /// Lists the numeric settings for validation at startup. Each entry has the key, the configured
    /// value and the permitted range.
    pub fn bounds(&self) -> [(&'static str, u64, std::ops::RangeInclusive<u64>); 5] {
        let history = self.history_bytes_max.bytes() as u64;
        [
            ("muc.occupants_max", u64::from(self.occupants_max), 1..=5_000),
            ("muc.rooms_max", self.rooms_max as u64, 1..=10_000_000),
            ("muc.rooms_per_account_max", self.rooms_per_account_max as u64, 1..=1_000_000),
            ("muc.history_max", self.history_max as u64, 0..=1_000),
            // must fit into the size limit of a room
            ("muc.history_bytes_max", history, 0..=256 << 10),
        ]
    }
}
