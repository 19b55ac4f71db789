//! The configuration section `[session_manager]`: limits for sessions and stored messages.

use jabiru_util::units::Size;
use serde::{Deserialize, Serialize};

/// Limits for sessions and stored messages, from the section `[session_manager]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// What happens if a client binds a full JID that another session has. The sessions may be on
    /// different nodes.
    pub conflict: ConflictPolicy,
    /// Maximum number of sessions of one account in the whole cluster. If a new session exceeds
    /// this limit, the oldest session is closed.
    pub sessions_per_user_max: usize,
    /// Maximum number of messages stored for one account while it is offline. At this limit,
    /// further messages are returned with `resource-constraint`. A sender that has filled a large
    /// part of the account's space gets this error before the limit is reached.
    pub offline_messages_max: usize,
    /// Maximum total size of the messages stored for one account while it is offline.
    pub offline_bytes_max: Size,
}

/// What happens when a client binds a full JID that is already in use (RFC 6120 §7.7.2.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConflictPolicy {
    /// The new session gets the full JID, and the old session is closed with `conflict`.
    Replace,
    /// The old session keeps the full JID, and the new session gets the error `conflict`.
    Refuse,
    /// Both sessions stay, and the new session gets another resource.
    Rename,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            conflict: ConflictPolicy::Replace,
            // as ejabberd's default for `max_user_sessions`
            sessions_per_user_max: 10,
            // unmeasured default: ten times the value in ejabberd's example configuration
            offline_messages_max: 1_000,
            offline_bytes_max: Size::kibibytes(10 << 10),
        }
    }
}
