//! The durable outbox of a webhook, and how events get there.
//!
//! An outbox has [`PARTS`] parts, and the events of one account are all in the same. Each part is
//! an owner in the durable tables, so it has a home node, which stores and delivers its events.

use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::services::{Codec, Service};
use jabiru_cluster::support::hash::stable_hash;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::OwnerTable;
use serde::{Deserialize, Serialize};

use crate::webhooks::event::{Event, Report};

/// Number of parts of an outbox. It never changes: nodes must agree on the part of an account.
/// More parts would share the work more evenly, and make smaller batches.
pub(super) const PARTS: u64 = 16;

/// Size from which a batch takes no further event.
pub(super) const BATCH_BYTES_MAX: usize = 128 << 10;

/// Batches of events: an encoded [`Row`] under a key that the writing node has chosen.
pub(super) const OUTBOXES: OwnerTable<[u8], Bytes> =
    OwnerTable::of_names(166, "outboxes of webhooks").with_backup(BackupPolicy::Excluded);

/// Stores events at the home node of their part. The deadline is an unmeasured default, longer than
/// a change waits for a database.
pub(super) const APPEND: Service<Append, Appended> =
    Service::new(171, "events for a webhook", Codec::POSTCARD, Codec::POSTCARD)
        .deadline(Duration::from_secs(40))
        .elsewhere(|answer| *answer == Appended::Elsewhere);

/// A row of [`OUTBOXES`]. New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Row {
    /// The place of the row in its part.
    pub(super) place: u64,
    pub(super) events: Vec<Event>,
}

/// The request of [`APPEND`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Append {
    pub(super) part: Box<str>,
    pub(super) events: Vec<Report>,
}

/// The answer of [`APPEND`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Appended {
    /// The events are stored, or dropped and counted because the outbox is full.
    Done,
    /// Another node is the home node.
    Elsewhere,
    /// The store has failed.
    Failed,
}

impl Row {
    pub(super) fn encode(&self) -> Bytes {
        (Codec::<Self>::POSTCARD.encode)(self)
    }

    pub(super) fn decode(stored: Bytes) -> Option<Self> {
        (Codec::<Self>::POSTCARD.decode)(stored)
    }
}

/// The number of the part that has the events of an account.
pub(super) fn part_of(account: &str) -> u64 {
    stable_hash(account.as_bytes()) % PARTS
}

/// The owner of a part in the durable tables. No bare JID has a space.
pub(super) fn part_name(webhook: &str, number: u64) -> Box<str> {
    format!("webhook {webhook} {number}").into()
}

/// The webhook to which a part belongs.
pub(super) fn webhook_of(part: &str) -> &str {
    part.split(' ').nth(1).unwrap_or_default()
}

/// The number of a part.
pub(super) fn number_of(part: &str) -> Option<u64> {
    part.rsplit(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::webhooks::event::SessionChange;

    #[test]
    fn rows_and_requests_of_webhooks_keep_their_format() {
        let event = Event { id: [9; 16], account: "a".into(), millis: 300, body: "{}".into() };
        let bytes = [&[9; 16][..], &[1, b'a', 0xac, 2, 2, b'{', b'}']].concat();
        let row = Row { place: 7, events: vec![event.clone()] };
        assert_eq!(row.encode(), [&[7, 1][..], &bytes].concat());
        assert_eq!(Row::decode([&row.encode()[..], b"later"].concat().into()), Some(row));
        let change = SessionChange { jid: "j".into(), bound: 3, start: Some(4), millis: 5 };
        let events = vec![Report::Event(event), Report::Session(change)];
        let expected = [&[1, b'p', 2, 0][..], &bytes, &[1, 1, b'j', 3, 1, 4, 5]].concat();
        assert_eq!(postcard::to_vec(&Append { part: "p".into(), events }).unwrap(), expected);
        assert_eq!(webhook_of(&part_name("crm", 3)), "crm");
    }
}
