//! Model of what RFC 6121 requires: the rosters and subscriptions of each pair of accounts.

use std::collections::BTreeSet;

use jabiru::accounts::subscription::{SubscriptionStanza, SubscriptionState};
use rand::RngExt;
use rand::rngs::StdRng;

use super::person::{Roster, RosterClient, RosterItem};

/// One account's roster item and subscription state for the other.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Side {
    item: Option<(String, BTreeSet<String>)>,
    state: SubscriptionState,
    is_approved: bool,
}

/// The state of two accounts towards each other.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pair {
    pub sides: [Side; 2],
}

/// A change that an account makes concerning the other.
#[derive(Debug, Clone)]
pub enum RosterChange {
    Set(String, BTreeSet<String>),
    Remove,
    Subscription(SubscriptionStanza),
}

impl RosterChange {
    pub fn any(random: &mut StdRng) -> RosterChange {
        match random.random_range(0..10) {
            0..3 => {
                let name = format!("name {}", random.random_range(0..1_000));
                let groups = (0..random.random_range(0..3))
                    .map(|_| format!("group {}", random.random_range(0..5)))
                    .collect();
                RosterChange::Set(name, groups)
            }
            3 => RosterChange::Remove,
            4 | 5 => RosterChange::Subscription(SubscriptionStanza::Subscribe),
            6 | 7 => RosterChange::Subscription(SubscriptionStanza::Subscribed),
            8 => RosterChange::Subscription(SubscriptionStanza::Unsubscribe),
            _ => RosterChange::Subscription(SubscriptionStanza::Unsubscribed),
        }
    }

    /// What a client sends for this change: the type of an IQ or `presence`, and the content.
    pub fn to_xml(&self, to: &str) -> (&'static str, String) {
        let query = |item: String| format!("<query xmlns='jabber:iq:roster'>{item}</query>");
        match self {
            RosterChange::Set(name, groups) => {
                let groups: String =
                    groups.iter().map(|group| format!("<group>{group}</group>")).collect();
                ("set", query(format!("<item jid='{to}' name='{name}'>{groups}</item>")))
            }
            RosterChange::Remove => {
                ("set", query(format!("<item jid='{to}' subscription='remove'/>")))
            }
            RosterChange::Subscription(request) => {
                let kind = match request {
                    SubscriptionStanza::Subscribe => "subscribe",
                    SubscriptionStanza::Subscribed => "subscribed",
                    SubscriptionStanza::Unsubscribe => "unsubscribe",
                    SubscriptionStanza::Unsubscribed => "unsubscribed",
                };
                ("presence", format!("<presence to='{to}' type='{kind}'/>"))
            }
        }
    }
}

impl Pair {
    /// The pair after `actor` has made this change.
    pub fn after(&self, actor: usize, change: &RosterChange) -> Pair {
        let mut pair = self.clone();
        let side = &mut pair.sides[actor];
        match change {
            RosterChange::Set(name, groups) => side.item = Some((name.clone(), groups.clone())),
            RosterChange::Remove if side.item.is_none() => {}
            RosterChange::Remove => {
                let state = side.state;
                *side = Side::default();
                if state.has_to() || state.is_pending_out() {
                    pair.receive(1 - actor, SubscriptionStanza::Unsubscribe);
                }
                if state.has_from() || state.is_pending_in() {
                    pair.receive(1 - actor, SubscriptionStanza::Unsubscribed);
                }
            }
            RosterChange::Subscription(request) => pair.send(actor, *request),
        }
        pair
    }

    fn send(&mut self, actor: usize, request: SubscriptionStanza) {
        let side = &mut self.sides[actor];
        let before = side.clone();
        let sent = side.state.send(request);
        side.state = sent.state;
        match request {
            SubscriptionStanza::Subscribed if !sent.is_routed && !before.state.has_from() => {
                side.is_approved = true;
            }
            SubscriptionStanza::Unsubscribed => side.is_approved = false,
            _ => {}
        }
        let may_add_item =
            matches!(request, SubscriptionStanza::Subscribe | SubscriptionStanza::Subscribed);
        if may_add_item && (side.state, side.is_approved) != (before.state, before.is_approved) {
            side.item.get_or_insert_default();
        }
        if sent.is_routed {
            self.receive(1 - actor, request);
        }
    }

    fn receive(&mut self, at: usize, request: SubscriptionStanza) {
        let side = &mut self.sides[at];
        let received = side.state.receive(request);
        let is_new = received.state.is_pending_in() && !side.state.is_pending_in();
        side.state = received.state;
        if is_new && side.is_approved {
            side.state = side.state.send(SubscriptionStanza::Subscribed).state;
            return self.receive(1 - at, SubscriptionStanza::Subscribed);
        }
        if let Some(reply) = received.reply {
            self.receive(1 - at, reply);
        }
    }

    /// Whether the server has these subscriptions and pending requests for both accounts.
    pub fn matches_states(&self, states: [&(String, String); 2]) -> bool {
        self.sides.iter().zip(states).all(|(side, (subscription, pending))| {
            let expected = match (side.state.is_pending_out(), side.state.is_pending_in()) {
                (false, false) => "",
                (true, false) => "out",
                (false, true) => "in",
                (true, true) => "both",
            };
            side.state.word() == subscription && expected == pending
        })
    }

    /// Whether the rosters of both accounts show this state.
    pub fn matches_rosters(&self, jids: [&str; 2], rosters: &[Roster; 2]) -> bool {
        (0..2).all(|at| {
            let expected = self.sides[at].item.as_ref().map(|(name, groups)| RosterItem {
                name: name.clone(),
                groups: groups.clone(),
                subscription: self.sides[at].state.word().into(),
                is_pending_out: self.sides[at].state.is_pending_out(),
                is_approved: self.sides[at].is_approved,
            });
            rosters[at].get(jids[1 - at]) == expected.as_ref()
        })
    }
}

/// Takes the two clients of a pair out of the list.
pub fn take_pair(clients: &mut [Option<RosterClient>], at: [usize; 2]) -> [RosterClient; 2] {
    at.map(|at| clients[at].take().expect("each client is in one pair"))
}
