//! Remembers the latest subscription stanzas on a stream, because other presence stanzas from the
//! same sender to the same recipient must be processed after them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::stanza::Stanza;

use crate::external_stanzas::InboundOrder;

/// How long a subscription stanza is remembered. After this time, all nodes know the new state of
/// the subscription. The value matches `CHANGE_TIME_MAX` in `session_manager::session`, the time
/// allowed for any change of an account to reach all nodes.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Maximum number of remembered subscription stanzas. This is an unmeasured default. At the limit,
/// the oldest stanza is forgotten, so later presence may overtake it.
const SUBSCRIPTIONS_MAX: usize = 256;

/// The latest subscription stanzas on one stream: for each, when it arrived, its sender and its
/// recipient.
#[derive(Debug, Default)]
pub struct RecentSubscriptions(VecDeque<(Instant, BareJid, BareJid)>);

impl RecentSubscriptions {
    /// Decides whether a stanza must wait for an earlier subscription stanza.
    ///
    /// A subscription stanza never waits, and is remembered for later calls. Other presence must
    /// wait if its sender has recently sent a subscription stanza to the same account.
    pub fn order(&mut self, stanza: &Stanza, now: Instant) -> InboundOrder {
        if self.0.is_empty() && !stanza.kind.is_subscription()
            || !matches!(stanza.kind, Kind::Presence(_))
        {
            return InboundOrder::Independent;
        }
        let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else {
            return InboundOrder::Independent;
        };
        let (from, to) = (from.bare(), to.bare());
        while self
            .0
            .front()
            .is_some_and(|(received, ..)| now.duration_since(*received) >= SETTLE_TIME)
        {
            self.0.pop_front();
        }
        if stanza.kind.is_subscription() {
            if self.0.len() >= SUBSCRIPTIONS_MAX {
                self.0.pop_front();
            }
            self.0.push_back((now, from, to));
            return InboundOrder::Independent;
        }
        match self.0.iter().any(|(_, sender, recipient)| *sender == from && *recipient == to) {
            true => InboundOrder::AfterSubscription,
            false => InboundOrder::Independent,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn presence_waits_for_a_subscription_between_the_same_addresses() {
        let mut recent = RecentSubscriptions::default();
        let now = Instant::now();
        let mut order = |text: &'static str, now| {
            let stanza = Stanza::parse_bytes(Bytes::from_static(text.as_bytes()));
            recent.order(&stanza.expect("a stanza"), now)
        };
        let presence = "<presence from='a@b/c' to='d@e'/>";
        assert_eq!(order(presence, now), InboundOrder::Independent);
        assert_eq!(
            order("<presence from='a@b' to='d@e' type='subscribed'/>", now),
            InboundOrder::Independent
        );
        assert_eq!(order(presence, now), InboundOrder::AfterSubscription);
        assert_eq!(order("<presence from='x@b/c' to='d@e'/>", now), InboundOrder::Independent);
        assert_eq!(order("<message from='a@b/c' to='d@e'/>", now), InboundOrder::Independent);
        assert_eq!(order(presence, now + SETTLE_TIME), InboundOrder::Independent);
    }
}
