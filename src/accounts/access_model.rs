//! Access models of PEP nodes. They decide who may read what an account publishes, and who is
//! notified of it (XEP-0060 §4.5, XEP-0163 §4). The account itself may always read it, and is
//! always notified.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::contact::Contact;

/// The access model of a PEP node, which decides who may read the PEP node. Values of this type are
/// stored on disk and sent within the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessModel {
    /// Any account may read the PEP node.
    Open,
    /// Accounts that are subscribed to the owner's presence may read the PEP node.
    #[default]
    Presence,
    /// Contacts in one of these groups of the owner's roster may read the PEP node.
    Roster(BTreeSet<String>),
    /// Only the owner may read the PEP node. XEP-0060 lets the owner list other accounts that may
    /// read it, but this server has no such lists.
    Whitelist,
}

impl AccessModel {
    /// The name of the model in forms.
    pub fn word(&self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Presence => "presence",
            Self::Roster(_) => "roster",
            Self::Whitelist => "whitelist",
        }
    }

    /// The roster groups that have access.
    pub fn groups(&self) -> BTreeSet<String> {
        match self {
            Self::Roster(groups) => groups.clone(),
            _ => BTreeSet::new(),
        }
    }
}

impl AccessModel {
    /// Whether an account other than the owner may read the PEP node. `reader` describes that
    /// account's relationship to the owner, such as its roster entry and presence subscription.
    pub fn admits(&self, reader: &Contact) -> bool {
        match self {
            Self::Open => true,
            Self::Presence => reader.is_subscriber(),
            Self::Roster(groups) => {
                reader.item.as_ref().is_some_and(|item| !item.groups.is_disjoint(groups))
            }
            Self::Whitelist => false,
        }
    }

    /// Whether `reader` is notified of new items without having subscribed to the PEP node. That is
    /// the case if `reader` is subscribed to the owner's presence and may read the PEP node.
    pub fn notifies(&self, reader: &Contact) -> bool {
        reader.is_subscriber() && self.admits(reader)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_xmpp::jid::BareJid;

    use super::*;
    use crate::contact::{ContactSubscription, RosterItem};
    use crate::subscription::SubscriptionState;

    /// Checks that a contact in the roster group `Friends`, with this subscription state, may read
    /// the PEP node (`admits`) and is notified (`notifies`), or not.
    #[track_caller]
    fn check(access: &AccessModel, state: SubscriptionState, admits: bool, notifies: bool) {
        let contact = Contact {
            jid: BareJid::parse("a@b").expect("an address"),
            item: Some(RosterItem { name: String::new(), groups: ["Friends".to_owned()].into() }),
            subscription: ContactSubscription { state, ..ContactSubscription::default() },
        };
        let result = (access.admits(&contact), access.notifies(&contact));
        assert_eq!(result, (admits, notifies), "{access:?} {state:?}");
    }

    #[test]
    fn access_models_decide_who_reads_and_who_is_notified() {
        let group = |name: &str| AccessModel::Roster([name.to_owned()].into());
        check(&AccessModel::Open, SubscriptionState::None, true, false);
        check(&AccessModel::Open, SubscriptionState::From, true, true);
        check(&AccessModel::Presence, SubscriptionState::To, false, false);
        check(&AccessModel::Presence, SubscriptionState::Both, true, true);
        check(&group("Friends"), SubscriptionState::None, true, false);
        check(&group("Friends"), SubscriptionState::From, true, true);
        check(&group("Family"), SubscriptionState::Both, false, false);
        check(&AccessModel::Whitelist, SubscriptionState::Both, false, false);
    }
}
