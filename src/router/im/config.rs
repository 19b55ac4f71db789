//! The configuration section `[im]`: limits for rosters and subscriptions.

use serde::{Deserialize, Serialize};

/// Limits for rosters and subscriptions, from the section `[im]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Maximum number of items in one roster. Further ones are refused with `resource-constraint`.
    pub roster_items_max: usize,
    /// Maximum length in bytes of a contact's name or a group's name. A longer one is refused with
    /// `not-acceptable`.
    pub roster_name_bytes_max: usize,
    /// Maximum number of roster groups that a contact can be in. A roster set with more groups is
    /// refused with `not-acceptable`.
    pub roster_groups_max: usize,
    /// Maximum number of unanswered subscription requests to one account. Further ones are ignored.
    pub requests_max: usize,
    /// Whether IQ requests to a client are delivered only if the sender is subscribed to the
    /// presence of the client's account, as RFC 6121 §8.5.3.1 advises.
    pub iq_needs_subscription: bool,
    /// Whether clients may add, change and remove roster items. Subscriptions work in any case.
    pub roster_changes: bool,
}

impl Default for Config {
    fn default() -> Self {
        // unmeasured defaults, larger than the usual roster
        Self {
            roster_items_max: 5_000,
            roster_name_bytes_max: 1_023,
            roster_groups_max: 50,
            requests_max: 200,
            // off, because calls, file transfers and bots use requests between users who are not
            // contacts
            iq_needs_subscription: false,
            roster_changes: true,
        }
    }
}
