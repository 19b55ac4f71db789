//! An account's archiving preferences (XEP-0441), and a room owner's choice whether the room is archived.
//! Imports and exports need both, even in a build without archives.

use jabiru_store::budget::Need;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::MAM;
use serde::{Deserialize, Serialize};

use crate::archive::config::ArchivePolicy;

/// How the tables of archives are treated when a backup is restored.
pub const BACKUP: BackupPolicy = BackupPolicy::RestoredAfterLoss("archive entries");

/// The preferences of accounts and rooms that have chosen any.
pub const PREFERENCES: OwnerTable<(), ArchivePreferences> =
    OwnerTable::of_accounts(12, "archive preferences")
        .with_need(Need::Optional)
        .with_backup(BACKUP);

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

impl PostcardValue for ArchivePreferences {}

impl ArchivePreferences {
    /// Creates preferences in which `default` applies to all addresses: `always` and `never` are empty.
    pub fn of(default: ArchivePolicy) -> Self {
        Self { default, always: Vec::new(), never: Vec::new() }
    }

    /// The element `<prefs/>`.
    pub fn to_element(&self) -> Element {
        let list = |name: &str, addresses: &[Box<str>]| {
            addresses.iter().fold(Element::new(name, MAM), |list, jid| {
                list.child(Element::new("jid", MAM).text(&**jid))
            })
        };
        let prefs = Element::new("prefs", MAM).attr("default", self.default.word());
        prefs.child(list("always", &self.always)).child(list("never", &self.never))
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
