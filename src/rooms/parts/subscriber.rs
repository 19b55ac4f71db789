//! The row of a subscriber, and the list that a room keeps of these rows (`subscriptions`).

use std::collections::{BTreeMap, HashMap};

use clap::ValueEnum;
use jabiru_router::room_events::NODE_PREFIX;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::parts::nickname::FoldedNick;

/// The `reason` of an affiliation that was granted only so that the account can subscribe to a members-only
/// room. Such a membership ends with the subscription. Stored rows contain this text.
pub const MEMBERSHIP_REASON: &str = "for the subscription";

/// A kind of events of a chat room.
// rows and steps contain the positions of these variants: append new ones at the end
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema, ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub enum EventNode {
    /// Messages to all occupants, with retractions.
    Messages,
    /// Changes of the subject.
    Subject,
    /// Changes of affiliations, for those who may see real addresses.
    Affiliations,
    /// Changes of the settings, and the end of the room.
    Config,
    /// Subscriptions that begin or end.
    Subscribers,
    /// The end of the room, and an end of one's subscription that one has not asked for.
    System,
}

impl EventNode {
    /// The default events of a subscriber. [`Self::Subscribers`] is left out, because in a room that
    /// subscribes all its members it would only repeat the changes of affiliations.
    pub const USUAL: [Self; 5] =
        [Self::Messages, Self::Subject, Self::Affiliations, Self::Config, Self::System];

    /// The part of this event kind's URI after `NODE_PREFIX`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Subject => "subject",
            Self::Affiliations => "affiliations",
            Self::Config => "config",
            Self::Subscribers => "subscribers",
            Self::System => "system",
        }
    }

    /// The URI that names this kind of events in the `node` attribute of stanzas.
    pub fn uri(self) -> String {
        [NODE_PREFIX, self.word()].concat()
    }

    /// The reverse of [`Self::uri`].
    pub fn of_uri(uri: &str) -> Option<Self> {
        let word = uri.strip_prefix(NODE_PREFIX)?;
        Self::value_variants().iter().copied().find(|node| node.word() == word)
    }
}

/// A set of [`EventNode`]s, with a bit for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventNodes(u8);

impl EventNodes {
    /// Whether `node` is in the set.
    pub fn has(self, node: EventNode) -> bool {
        self.0 & (1 << node as u8) != 0
    }

    /// The nodes in the set.
    pub fn iter(self) -> impl Iterator<Item = EventNode> {
        EventNode::value_variants().iter().copied().filter(move |node| self.has(*node))
    }
}

impl FromIterator<EventNode> for EventNodes {
    fn from_iter<I: IntoIterator<Item = EventNode>>(nodes: I) -> Self {
        Self(nodes.into_iter().fold(0, |bits, node| bits | (1 << node as u8)))
    }
}

/// An account's subscription to a room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscriber {
    /// The nickname under which the account writes. If it is empty, the room chooses one each time.
    pub nick: Box<str>,
    /// The events that the account gets.
    pub nodes: EventNodes,
    /// When the subscription began, in microseconds since 1970.
    pub since_micros: u64,
}

/// Which subscribers get an event. Part of the protocol between nodes: append new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubscriberChoice {
    /// All subscribers of this kind of event.
    All(EventNode),
    /// The subscribers of this kind of event who are allowed to see real addresses.
    SeeingAddresses(EventNode),
    /// The subscribers of this kind of event who are not allowed to see real addresses.
    NotSeeingAddresses(EventNode),
    /// The listed accounts, whose subscriptions end in the step that sends the event.
    Former(Vec<BareJid>),
}

/// An entry of a [`SubscriberList`].
#[derive(Debug, Clone)]
pub(crate) struct ListedSubscriber {
    pub(crate) subscriber: Subscriber,
    /// Whether the subscriber had a row in `MEMBERS` when the list was read.
    pub(crate) has_member_row: bool,
}

/// All rows of a room's subscribers. After a network split, the list might include accounts that are no
/// longer allowed in the room.
#[derive(Debug, Clone, Default)]
pub(crate) struct SubscriberList {
    entries: BTreeMap<BareJid, ListedSubscriber>,
    holders: HashMap<FoldedNick, BareJid>,
}

impl SubscriberList {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The entries by account.
    pub(crate) fn entries(&self) -> &BTreeMap<BareJid, ListedSubscriber> {
        &self.entries
    }

    /// The account that has subscribed under a nickname.
    pub(crate) fn holder(&self, nick: &FoldedNick) -> Option<&BareJid> {
        let holder = self.holders.get(nick)?;
        nick.matches(&self.entries.get(holder)?.subscriber.nick).then_some(holder)
    }

    pub(crate) fn insert(&mut self, account: BareJid, entry: ListedSubscriber) {
        if !entry.subscriber.nick.is_empty() {
            self.holders.insert(FoldedNick::of(&entry.subscriber.nick), account.clone());
        }
        self.entries.insert(account, entry);
    }
}
