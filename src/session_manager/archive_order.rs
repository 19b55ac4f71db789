//! After a fault, a session's messages come from several places: other queues, returned envelopes and
//! archives. Their archive ids (XEP-0359) give them one order again.

use std::collections::HashMap;
use std::time::SystemTime;

use jabiru_net::outbox::OutboxItem;
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::micros;

use crate::delivery_token::DeliveryToken;
use crate::written_stanza::written_attribute;

/// An id of this server begins with its time. That of another server hardly looks like one of these
/// 50 days.
const AGE_MICROS_MAX: u64 = 1 << 42;

/// The archive that has a message, and its time there.
pub(super) fn place_of(stanza: &[u8]) -> Option<(&[u8], u64)> {
    let content =
        stanza.strip_prefix(b"<message").filter(|it| !it.ends_with(b"</result></message>"))?;
    let tag = content.get(memchr::memmem::rfind(content, b"<stanza-id ")?..)?;
    let time = str::from_utf8(written_attribute(tag, b" id='").get(..16)?).ok()?;
    let time = u64::from_str_radix(time, 16).ok()?;
    (time.abs_diff(micros(SystemTime::now())) < AGE_MICROS_MAX)
        .then(|| (written_attribute(tag, b" by='"), time))
}

/// Moves each message in front of the later ones of its archive. Returns the former index of each item,
/// or `None` if none has moved.
pub fn restore(items: &mut Vec<OutboxItem<DeliveryToken>>) -> Option<Vec<usize>> {
    // for each archive, the times and indexes of the messages that stay
    let mut staying: HashMap<&[u8], Vec<(u64, usize)>> = HashMap::new();
    let mut keys: Vec<(usize, u64, usize)> = Vec::with_capacity(items.len());
    for (index, item) in items.iter().enumerate() {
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
    if keys.is_sorted() {
        return None;
    }
    keys.compact_sort();
    let order: Vec<usize> = keys.into_iter().map(|(_, _, index)| index).collect();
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
        let item =
            |stanza: String| OutboxItem { bytes: stanza.into(), token: DeliveryToken::default() };
        let mut items = Vec::from(stanzas.map(item));
        assert_eq!(restore(&mut items), Some(vec![6, 4, 0, 1, 2, 5, 3, 7, 8]));
        assert_eq!((restore(&mut items), items.len()), (None, 9));
    }
}
