//! The configuration section `[storage]`.

use jabiru_util::units::Size;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

/// The section `[storage]`: what is stored for accounts, and because of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The budget of an account for all rows that it causes. 0 stands for no limit.
    pub account_bytes_max: Size,
    /// Accounts and domains without a budget.
    pub exempt: Vec<BareJid>,
    /// Accounts and domains for which no messages wait while they have no session.
    pub without_offline_store: Vec<BareJid>,
    /// Accounts and domains that are not deleted for being unused.
    pub never_purged: Vec<BareJid>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            // unmeasured default: four times the largest quota of a feature, that of `[pubsub]`
            account_bytes_max: Size::kibibytes(512 << 10),
            exempt: Vec::new(),
            without_offline_store: Vec::new(),
            never_purged: Vec::new(),
        }
    }
}

/// Whether a list of accounts and domains includes `address`.
pub fn includes(list: &[BareJid], address: &Jid) -> bool {
    list.iter().any(|entry| [address.bare_str(), address.domain()].contains(&entry.as_str()))
}
