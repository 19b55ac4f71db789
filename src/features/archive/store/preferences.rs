//! The archiving preferences of an account (XEP-0441).

use jabiru_router::archive::config::ArchivePolicy;
use jabiru_store::Table;
use jabiru_store::change::DurableChange;
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

/// The preferences of one account. New fields are only added at the end, because the stored form
/// has no field names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivePreferences {
    /// What is archived for addresses that are neither in `always` nor in `never`.
    pub default: ArchivePolicy,
    /// Addresses whose messages are always archived.
    pub always: Vec<Box<str>>,
    /// Addresses whose messages are never archived.
    pub never: Vec<Box<str>>,
}

impl ArchivePreferences {
    /// Creates preferences in which `default` applies to all addresses: `always` and `never` are
    /// empty.
    pub fn of(default: ArchivePolicy) -> Self {
        Self { default, always: Vec::new(), never: Vec::new() }
    }

    /// Returns the database change that stores these preferences for `owner`, an account or a room.
    pub fn to_change(&self, owner: &BareJid) -> DurableChange {
        let value = postcard::to_stdvec(self).expect("it has only fields that postcard knows");
        DurableChange::put(Table::Archive, owner.as_str(), value)
    }

    /// Whether messages exchanged with `other` are archived. `is_contact` tells whether `other` is
    /// in the roster.
    ///
    /// An entry for the full JID takes precedence over an entry for the bare JID. If the same JID
    /// is in both lists, `never` wins.
    pub fn allows(&self, other: &Jid, is_contact: impl FnOnce() -> bool) -> bool {
        for address in [other.as_str(), other.bare_str()] {
            let is_in = |list: &[Box<str>]| list.iter().any(|item| **item == *address);
            if is_in(&self.never) {
                return false;
            }
            if is_in(&self.always) {
                return true;
            }
        }
        match self.default {
            ArchivePolicy::Always => true,
            ArchivePolicy::Never => false,
            ArchivePolicy::Roster => is_contact(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks which of four addresses are archived, if only c@d is in the roster.
    #[track_caller]
    fn check_preferences(default: ArchivePolicy, always: &str, never: &str, expected: &str) {
        let list = |text: &str| text.split_whitespace().map(Into::into).collect();
        let preferences = ArchivePreferences { default, always: list(always), never: list(never) };
        let all = "c@d c@d/e g@h g@h/i".split_whitespace();
        let archived = all.filter(|other| {
            let other = Jid::parse(other).expect("an address");
            preferences.allows(&other, || other.bare_str() == "c@d")
        });
        assert_eq!(archived.collect::<Vec<_>>().join(" "), expected, "{preferences:?}");
    }

    #[test]
    fn preferences_select_archived_conversations() {
        check_preferences(ArchivePolicy::Always, "", "", "c@d c@d/e g@h g@h/i");
        check_preferences(ArchivePolicy::Never, "", "", "");
        check_preferences(ArchivePolicy::Roster, "", "", "c@d c@d/e");
        check_preferences(ArchivePolicy::Always, "", "c@d", "g@h g@h/i");
        check_preferences(ArchivePolicy::Never, "g@h", "", "g@h g@h/i");
        check_preferences(ArchivePolicy::Roster, "g@h/i", "c@d", "g@h/i");
        check_preferences(ArchivePolicy::Never, "c@d", "c@d/e", "c@d");
        check_preferences(ArchivePolicy::Always, "c@d/e", "c@d", "c@d/e g@h g@h/i");
        check_preferences(ArchivePolicy::Always, "c@d", "c@d", "g@h g@h/i");
        for (policy, word) in ArchivePolicy::ALL {
            assert_eq!((ArchivePolicy::of_word(word), policy.word()), (Some(policy), word));
        }
    }
}
