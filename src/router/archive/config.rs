//! The configuration section `[archive]`: whether messages are archived, which ones, and for how
//! long.

use jabiru_util::units::{Size, Span};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

/// The section `[archive]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether messages are archived at all.
    pub enabled: bool,
    /// Whether rooms are archived by default. The owner of a room can override this.
    pub rooms: bool,
    /// Which messages are archived for accounts that have not set any preferences (XEP-0441).
    pub default: ArchivePolicy,
    /// How long messages are kept.
    pub keep: Span,
    /// Maximum number of messages in one archive. The oldest are removed first.
    pub messages_max: usize,
    /// Maximum size of what one sender has put into all archives within `keep`. 0 means no limit.
    pub sender_bytes_max: Size,
    /// Senders without `sender_bytes_max`: accounts and domains.
    pub exempt: Vec<BareJid>,
    /// While this node's disk has less free space, all nodes accept only a little for archives. 0
    /// means no limit.
    pub free_bytes_min: Size,
    /// Whether accounts may change their preferences (XEP-0441).
    pub preference_changes: bool,
}

/// Which conversations of an account are archived. The lists `always` and `never` in the account's
/// preferences override this policy for the addresses that they contain (XEP-0441).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ArchivePolicy {
    /// All conversations.
    Always,
    /// No conversation.
    Never,
    /// Only messages from and to contacts in the roster.
    Roster,
}

impl Default for Config {
    fn default() -> Self {
        // Unmeasured defaults. A client that was offline for four weeks misses nothing. 10,000 messages take
        // about 5 MB. A sender may write 30,000 messages of 500 bytes to other accounts each day. As a disk
        // fills up, uploads are refused long before it reaches `free_bytes_min`.
        Self {
            enabled: true,
            rooms: true,
            default: ArchivePolicy::Always,
            keep: Span::seconds(28 * 86_400),
            messages_max: 10_000,
            sender_bytes_max: Size::kibibytes(1 << 20),
            exempt: Vec::new(),
            free_bytes_min: Size::kibibytes(256 << 10),
            preference_changes: true,
        }
    }
}

impl Config {
    /// `keep` in microseconds.
    pub fn keep_micros(&self) -> u64 {
        u64::try_from(self.keep.get().as_micros()).unwrap_or(u64::MAX)
    }

    /// The settings that must be the same on all nodes, in the form that nodes compare. Keys that
    /// older versions lack are left out while they have their defaults.
    pub fn shared_json(&self) -> String {
        let Self { sender_bytes_max, exempt, free_bytes_min, .. } = Self::default();
        let usual = serde_json::json!({
            "exempt": exempt,
            "sender_bytes_max": sender_bytes_max,
            "free_bytes_min": free_bytes_min,
            "preference_changes": true,
        });
        let json = serde_json::to_string(&Self { free_bytes_min, ..self.clone() });
        let defaults = usual.as_object().into_iter().flatten();
        defaults.fold(json.unwrap_or_default(), |json, (key, value)| {
            json.replace(&format!(",\"{key}\":{value}"), "")
        })
    }

    /// The numeric settings of this section, each with its key, its value and the permitted range.
    /// A configuration with a value outside its range is refused. Times are in milliseconds.
    pub fn bounds(&self) -> [(&'static str, u64, std::ops::RangeInclusive<u64>); 2] {
        let keep = u64::try_from(self.keep.get().as_millis()).unwrap_or(u64::MAX);
        [
            ("archive.keep", keep, 60_000..=100 * 366 * 86_400_000),
            ("archive.messages_max", self.messages_max as u64, 1..=10_000_000),
        ]
    }
}

impl ArchivePolicy {
    /// All policies with their names in XML.
    pub const ALL: [(Self, &'static str); 3] =
        [(Self::Always, "always"), (Self::Never, "never"), (Self::Roster, "roster")];

    /// Returns the policy that has this name in XML, or `None` if the name is unknown.
    pub fn of_word(word: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, name)| *name == word).map(|(policy, _)| *policy)
    }

    /// The name of the policy in XML.
    pub fn word(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::Never => "never",
            Self::Roster => "roster",
        }
    }
}
