//! Decides when errors end a subscription (XEP-0060 §12). No I/O.
//!
//! An error need not contain its event, and nothing confirms an event that has arrived. So the ids of
//! events have the name of the node and a running number, by which the home node sees that an address
//! has returned all of them. A new home node begins anew, which only delays the end.

use std::time::{Duration, Instant};

use dashmap::DashMap;
use jabiru_xmpp::jid::Jid;

use crate::store::RowOwner;

/// For how long all events must come back, and how many at least. These are unmeasured defaults,
/// longer than an outage over a weekend.
const TIME_MIN: Duration = Duration::from_secs(3 * 86_400);
const EVENTS_MIN: u64 = 10;

/// With this many entries, a map is emptied. This is an unmeasured default.
const ENTRIES_MAX: usize = 250_000;

/// The errors of one subscription since the event `first`.
#[derive(Debug)]
struct Errors {
    since: Instant,
    first: u64,
    count: u64,
}

/// By [`RowOwner::name`].
#[derive(Debug, Default)]
pub(super) struct ReturnedEvents {
    last_numbers: DashMap<String, u64>,
    errors: DashMap<(String, Jid), Errors>,
}

/// The number and the node in the id of an event.
pub(super) fn parse_id(id: &str) -> Option<(u64, &str)> {
    let (number, node) = id.split_once('-')?;
    Some((u64::from_str_radix(number, 16).ok()?, node))
}

impl ReturnedEvents {
    /// The id for the next event of a node.
    pub(super) fn next_id(&self, owner: &RowOwner) -> Box<str> {
        if self.last_numbers.len() >= ENTRIES_MAX {
            self.last_numbers.clear();
        }
        let mut last = self.last_numbers.entry(owner.name().into()).or_insert_with(rand::random);
        *last = last.wrapping_add(1);
        format!("{:x}-{}", *last, owner.node()).into()
    }

    /// Notes that an event has come back. Returns whether the subscription is to end.
    pub(super) fn note(&self, subscription: (String, Jid), number: u64, now: Instant) -> bool {
        if self.errors.len() >= ENTRIES_MAX {
            self.errors.clear();
        }
        let new = |count| Errors { since: now, first: number, count };
        let mut errors = self.errors.entry(subscription).or_insert(new(0));
        errors.count += 1;
        if now.duration_since(errors.since) < TIME_MIN || errors.count < EVENTS_MIN {
            return false;
        }
        let are_all = errors.count > number.wrapping_sub(errors.first);
        if !are_all {
            *errors = new(1);
        }
        are_all
    }

    /// Forgets the errors of a subscription that ends.
    pub(super) fn forget(&self, subscription: &(String, Jid)) {
        self.errors.remove(subscription);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_ends_when_all_events_of_three_days_have_come_back() {
        let start = Instant::now();
        let subscription = ("s/n".to_owned(), Jid::parse("a@b").expect("an address"));
        let last_event = |hours_apart: u64, has_arrived: fn(u64) -> bool| {
            let returned = ReturnedEvents::default();
            (0..1_000).filter(|number| !has_arrived(*number)).find(|number| {
                let now = start + Duration::from_secs(number * hours_apart * 3_600);
                returned.note(subscription.clone(), *number, now)
            })
        };
        assert_eq!(last_event(1, |_| false), Some(72));
        assert_eq!(last_event(100, |_| false), Some(9));
        assert_eq!(last_event(1, |number| number == 5), Some(144));
        assert_eq!(last_event(1, |number| number % 24 == 5), None);
        assert_eq!(last_event(0, |_| false), None);
    }
}
