//! Sorts a session's messages back into their original order, by their archive ids (XEP-0359). After a fault,
//! they arrive in any order: from other sessions' queues, from returned envelopes and from archives.

use std::collections::HashMap;
use std::time::SystemTime;

use jabiru_net::outbox::OutboxItem;
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::micros;

use crate::dedup::DedupId;
use crate::delay_stamp::stamp_micros;
use crate::delivery_token::DeliveryToken;
use crate::written_stanza::written_attribute;

/// Our archive ids begin with a time. If that time is further than this (about 50 days) from the present, the
/// id is assumed to come from another server.
const AGE_MICROS_MAX: u64 = 1 << 42;

/// Where a round of catching up has found a missed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// In the queue of another session. The order of that queue is right even for unarchived messages.
    Queue,
    /// In another session's queue, but earlier stanzas of that queue have not arrived yet. The value is the
    /// bind stamp of the session to which the message was addressed. Such messages are sorted by it.
    BehindGap(u64),
    Archive,
}

/// Reads a message's last `<stanza-id/>`. Returns the archive's JID, and the id's time in microseconds.
pub(super) fn place_of(stanza: &[u8]) -> Option<(&[u8], u64)> {
    let content =
        stanza.strip_prefix(b"<message").filter(|it| !it.ends_with(b"</result></message>"))?;
    let tag = content.get(memchr::memmem::rfind(content, b"<stanza-id ")?..)?;
    let time = str::from_utf8(written_attribute(tag, b" id='").get(..16)?).ok()?;
    let time = u64::from_str_radix(time, 16).ok()?;
    (time.abs_diff(micros(SystemTime::now())) < AGE_MICROS_MAX)
        .then(|| (written_attribute(tag, b" by='"), time))
}

/// The time of a message in its archive, or else the time in its `<delay/>`.
pub(super) fn time_of(stanza: &[u8]) -> Option<u64> {
    place_of(stanza).map(|(_, time)| time).or_else(|| stamp_micros(stanza))
}

/// Moves each archived message in front of the messages that have a later time in the same archive. Returns
/// the former index of each item, or `None` if none has moved.
pub fn restore(items: &mut Vec<OutboxItem<DeliveryToken>>) -> Option<Vec<usize>> {
    let order = Vec::from_iter(0..items.len());
    restore_from(items, &order)
}

/// Moves the `missed` messages to the front, sorts them by time, and then does what [`restore`] does. Unlike
/// `restore`, this also sorts missed messages that are in no archive.
pub(super) fn restore_missed(
    items: &mut Vec<OutboxItem<DeliveryToken>>,
    missed: &[(DedupId, Source)],
) -> Option<Vec<usize>> {
    let sources: HashMap<DedupId, Source> = missed.iter().copied().collect();
    let source_of =
        |item: &OutboxItem<DeliveryToken>| sources.get(&item.token.dedup_id()?).copied();
    let mut queue = Vec::from_iter(items.iter().enumerate());
    queue.compact_sort_by_key(|(_, item)| {
        source_of(item).filter(|it| matches!(it, Source::BehindGap(_)))
    });
    let mut keys: Vec<(u64, usize, usize)> = Vec::with_capacity(items.len());
    // Sorting by time must not reorder the messages of a queue. But a message's time can be too late, because
    // a `<delay/>` is added some time after the sending. So no message gets a later time than the next one.
    let mut next_in_queue = u64::MAX - 1;
    for (place, (index, item)) in queue.into_iter().enumerate().rev() {
        let time = || time_of(&item.bytes).unwrap_or(u64::MAX - 1);
        let key = match source_of(item) {
            Some(Source::Queue | Source::BehindGap(_)) => {
                next_in_queue = next_in_queue.min(time());
                next_in_queue
            }
            Some(Source::Archive) => time(),
            None => u64::MAX,
        };
        keys.push((key, place, index));
    }
    keys.compact_sort();
    restore_from(items, &Vec::from_iter(keys.into_iter().map(|(.., index)| index)))
}

/// Arranges `items` as `first_order` says, which lists their indexes. Then does what [`restore`] does.
fn restore_from(
    items: &mut Vec<OutboxItem<DeliveryToken>>,
    first_order: &[usize],
) -> Option<Vec<usize>> {
    // for each archive, the time and index of each message so far that need not move
    let mut staying: HashMap<&[u8], Vec<(u64, usize)>> = HashMap::new();
    let mut keys: Vec<(usize, u64, usize)> = Vec::with_capacity(items.len());
    for (index, item) in first_order.iter().filter_map(|former| items.get(*former)).enumerate() {
        let Some((archive, time)) = place_of(&item.bytes) else {
            keys.push((index, 0, index));
            continue;
        };
        let earlier = staying.entry(archive).or_default();
        if let Some(&(_, later)) = earlier.get(earlier.partition_point(|(other, _)| *other <= time))
        {
            keys.push((later, time, index));
        } else {
            earlier.push((time, index));
            keys.push((index, time, index));
        }
    }
    drop(staying);
    keys.compact_sort();
    let order: Vec<usize> =
        keys.into_iter().filter_map(|(_, _, index)| first_order.get(index).copied()).collect();
    if order.is_sorted() {
        return None;
    }
    let mut former: Vec<_> = std::mem::take(items).into_iter().map(Some).collect();
    items.extend(order.iter().filter_map(|index| former.get_mut(*index)?.take()));
    Some(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overtaken_messages_of_this_server_move() {
        let now = micros(SystemTime::now());
        let message = |by: &str, time: u64| {
            format!("<message><stanza-id by='{by}' id='{time:016x}'/></message>")
        };
        let stanzas = [
            message("a", now + 3),
            "<presence/>".to_owned(),
            message("b", now),
            message("a", now + 5),
            message("a", now + 2),
            message("a", now + 4),
            message("a", now + 1),
            message("elsewhere", 2),
            message("elsewhere", 1),
        ];
        let item = |stanza: String| OutboxItem::new(stanza.into(), DeliveryToken::default());
        let mut items = Vec::from(stanzas.map(item));
        assert_eq!(restore(&mut items), Some(vec![6, 4, 0, 1, 2, 5, 3, 7, 8]));
        assert_eq!((restore(&mut items), items.len()), (None, 9));
    }

    /// The result of `restore_missed` for a queue of `stanzas`, in which the missed ones have a source.
    fn restored_order<const N: usize>(
        stanzas: [(String, Option<Source>); N],
    ) -> Option<Vec<usize>> {
        let (mut items, mut missed) = (Vec::new(), Vec::new());
        for ((stanza, source), dedup_id) in stanzas.into_iter().zip((1..).map(DedupId::from_bits)) {
            let token = DeliveryToken::default().with_dedup_id(dedup_id);
            items.push(OutboxItem::new(stanza.into(), token));
            missed.extend(source.map(|source| (dedup_id, source)));
        }
        restore_missed(&mut items, &missed)
    }

    #[test]
    fn stanzas_behind_a_gap_are_between_those_of_the_gap_and_new_ones() {
        let [earlier, later, last] =
            [Source::Queue, Source::BehindGap(1), Source::BehindGap(2)].map(Some);
        let sources = [None, last, earlier, later, earlier];
        let stanzas = sources.map(|source| ("<message/>".to_owned(), source));
        assert_eq!(restored_order(stanzas), Some(vec![2, 4, 3, 1, 0]));
    }

    #[test]
    fn missed_message_without_an_archive_keeps_its_place() {
        let now = micros(SystemTime::now());
        let archived = |seconds: u64| {
            let time = now - seconds * 1_000_000;
            format!("<message><stanza-id by='a' id='{time:016x}'/></message>")
        };
        let stamped = |seconds: u64| {
            let stamp = jabiru_xmpp::date::utc_millis(
                SystemTime::now() - std::time::Duration::from_secs(seconds),
            );
            format!("<message><delay from='im' stamp='{stamp}'/></message>")
        };
        let stanzas = [
            ("<message/>".to_owned(), None),
            (archived(0), None),
            (stamped(6), Some(Source::Queue)),
            (archived(7), Some(Source::Queue)),
            (stamped(3), Some(Source::Queue)),
            (archived(9), Some(Source::Archive)),
            (archived(5), Some(Source::Archive)),
            (archived(1), Some(Source::Archive)),
        ];
        assert_eq!(restored_order(stanzas), Some(vec![5, 2, 3, 6, 4, 7, 0, 1]));
    }
}
