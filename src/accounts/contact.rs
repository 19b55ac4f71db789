//! One contact of an account: its roster item, and the presence subscriptions in both directions.

use std::collections::BTreeSet;

use bytes::Bytes;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::subscription::SubscriptionState;

/// Name and groups of a contact in the roster (RFC 6121 §2.1.2). New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RosterItem {
    /// The contact's name. Empty if it has none.
    pub name: String,
    /// The roster groups that the contact is in.
    pub groups: BTreeSet<String>,
}

/// The presence subscriptions between an account and a contact. New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContactSubscription {
    /// The subscription state, with pending requests.
    pub state: SubscriptionState,
    /// Whether the account has approved the contact's subscription in advance (RFC 6121 §3.4).
    pub is_approved: bool,
    /// The contact's subscription request as received, until the account answers it. `None` if
    /// there is none.
    pub request: Option<Bytes>,
}

/// One contact of one account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contact {
    /// The contact's address.
    pub jid: BareJid,
    /// The contact's roster item. `None` if the contact is not in the roster.
    pub item: Option<RosterItem>,
    /// The subscriptions between the account and the contact.
    pub subscription: ContactSubscription,
}

impl Contact {
    /// Creates the record for an address that is not yet a contact of the account. It has no roster
    /// item and no subscriptions.
    pub fn stranger(jid: BareJid) -> Self {
        Self { jid, item: None, subscription: ContactSubscription::default() }
    }

    /// Whether the contact is subscribed to the account's presence.
    pub fn is_subscriber(&self) -> bool {
        self.subscription.state.has_from()
    }

    /// Whether the account is subscribed to the contact's presence.
    pub fn is_subscribed_to(&self) -> bool {
        self.subscription.state.has_to()
    }

    /// Merges two records of the same contact. `self` is the account's own record, and `shared`
    /// comes from shared groups.
    ///
    /// Shared groups are server-defined groups whose members are contacts automatically. The result
    /// has the roster groups and subscriptions of both records. A name in `self` takes precedence.
    #[must_use]
    pub fn merged_with(mut self, shared: Self) -> Self {
        let state = self.subscription.state.merged_with(shared.subscription.state);
        if !state.is_pending_in() {
            self.subscription.request = None;
        }
        self.subscription.is_approved &= !state.has_from();
        self.subscription.state = state;
        self.item = match (self.item, shared.item) {
            (Some(own), Some(mut item)) => {
                if !own.name.is_empty() {
                    item.name = own.name;
                }
                item.groups.extend(own.groups);
                Some(item)
            }
            (own, shared) => own.or(shared),
        };
        self
    }
}
