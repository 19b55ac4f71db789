//! The invariants about repeated and overtaken messages: in what a device shows, and on the wire.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use super::history::{DeviceKind, History, Passage, PastFault, ROOM, Receipt, Seen, Sent};
use super::schedule::Fault;

/// A message without a stamp was sent at most this long before it arrived. The server leaves the
/// stamp out for a second, because clients take a stamped message for history.
const UNSTAMPED_AGE_MAX: Duration = Duration::from_millis(1_100);

/// The time between two batches for a backup node, and as much for threads that wake late.
const BATCH_TIME_MAX: Duration = Duration::from_millis(20);

/// The time from the end of a fault until the nodes have a link again.
pub const MEETING_TIME_MAX: Duration = Duration::from_millis(1_500);

/// How long before a fault a message may have been written that is still on its way.
const TRANSIT_TIME_MAX: Duration = Duration::from_millis(500);

/// A message, the index of its device, and its place among the messages of that device.
#[derive(Clone, Copy)]
struct Origin<'a> {
    sent: &'a Sent,
    device: usize,
    place: usize,
}

fn origins(history: &History) -> BTreeMap<&str, Origin<'_>> {
    let mut all = BTreeMap::new();
    for (device, sender) in history.devices.iter().enumerate() {
        for (place, sent) in sender.sent.iter().enumerate() {
            all.insert(sent.text.as_str(), Origin { sent, device, place });
        }
    }
    all
}

/// A device drops a message if it knows its archive id or its sender's id. It places the others by
/// their stamps, and those without one at their arrival.
pub fn wrongly_shown(history: &History) -> Vec<String> {
    let origins = origins(history);
    // stamps are as wrong as the clocks
    let shifts = history.faults.iter().filter(|past| past.fault == Fault::ShiftClock);
    let shift = shifts.map(|past| past.time.start).min();
    let mut found = Vec::new();
    for (index, device) in history.devices.iter().enumerate() {
        let mut ids = BTreeSet::new();
        let mut chats = BTreeMap::<_, Vec<(usize, &Receipt)>>::new();
        for receipt in &device.receipts {
            let text = receipt.seen.text.as_str();
            let Some(origin) = origins.get(text).filter(|it| it.device != index) else { continue };
            let own_ids = receipt.seen.id.iter().chain(&receipt.origin_id);
            let is_known = own_ids.filter(|id| !ids.insert(*id)).count() > 0;
            if is_known || !origin.sent.is_acknowledged {
                continue;
            }
            let chat = chats.entry((origin.device, &origin.sent.to)).or_default();
            let is_misplaced = |(place, shown): &&(usize, &Receipt)| {
                shift.is_none_or(|shift| receipt.passage.at < shift)
                    && if *place < origin.place {
                        !sorts_behind(receipt, shown)
                    } else {
                        !sorts_before(receipt, shown)
                    }
            };
            if chat.iter().any(|(place, _)| *place == origin.place) {
                if receipt.origin_id.is_none() && is_resent_without_trace(history, origin.sent) {
                    continue;
                }
                found.push(format!("{} shows {text} twice", device.jid()));
            } else if let Some((place, shown)) = chat.iter().find(is_misplaced) {
                let earlier = if *place < origin.place { &shown.seen } else { &receipt.seen };
                let why =
                    if has_second_id(history, earlier) { " by a room's second id" } else { "" };
                found.push(format!("{} swaps {text} and {}{why}", device.jid(), shown.seen.text));
            }
            chat.push((origin.place, receipt));
        }
    }
    found
}

/// Whether the node that had `sent` first was lost before another one could know its archive id, and was
/// still away when the client sent it again. Only an `id` of the message then tells that both are the same.
fn is_resent_without_trace(history: &History, sent: &Sent) -> bool {
    let [first, .., last] = sent.writes[..] else { return false };
    let is_away = |past: &PastFault| past.parts(first.node, last.node) && past.affects(last.at);
    is_uncopied(history, first, last.at) && history.faults.iter().any(is_away)
}

/// Whether the room has also given this message an earlier id.
fn has_second_id(history: &History, seen: &Seen) -> bool {
    let mut all = history.devices.iter().flat_map(|device| &device.seen);
    seen.archive == ROOM && all.any(|it| it.text == seen.text && it.id.is_some() && it.id < seen.id)
}

fn sorts_before(new: &Receipt, shown: &Receipt) -> bool {
    new.stamp.is_some_and(|stamp| stamp <= shown.stamp.unwrap_or(shown.passage.at))
}

fn sorts_behind(new: &Receipt, shown: &Receipt) -> bool {
    let time = shown.stamp.unwrap_or(shown.passage.at - UNSTAMPED_AGE_MAX);
    new.stamp.unwrap_or(new.passage.at) >= time
}

/// The pairs of messages that a session has got in the wrong order. A stamped one may be late if it was
/// [out of reach](is_out_of_reach). So may one from before the session, which is history like the
/// result of a query, if the device has fetched it or a fault has held it up.
pub fn overtaken(history: &History) -> Vec<String> {
    let origins = origins(history);
    let mut found = Vec::new();
    for device in &history.devices {
        let mut known = BTreeSet::new();
        let mut flows = BTreeMap::<_, Vec<(Origin<'_>, &Receipt)>>::new();
        for receipt in &device.receipts {
            let text = receipt.seen.text.as_str();
            // a chatter does not remember the messages of its earlier sessions
            let is_first =
                known.insert((text, receipt.is_fetched)) || device.kind == DeviceKind::Chatter;
            let is_new = is_first && !receipt.is_fetched;
            let Some(origin) = origins.get(text).filter(|_| is_new) else { continue };
            let sent = origin.sent;
            let is_missed = receipt.stamp.is_some() && meets_fault(history, sent);
            let is_history = sent.writes[0].at < receipt.listens_since
                && (is_missed || known.contains(&(text, true)));
            let is_wrong = |(later, delivery): &&(Origin<'_>, &Receipt)| {
                later.place > origin.place
                    && !is_history
                    && !(is_missed && is_out_of_reach(history, sent, later.sent, delivery.passage))
            };
            let flow = (receipt.session, receipt.is_stored, origin.device, sent.session, &sent.to);
            let flow = flows.entry(flow).or_default();
            if let Some((later, _)) = flow.iter().find(is_wrong) {
                let verb = if is_missed { "caught up on" } else { "got" };
                found.push(format!("{} {verb} {text} after {}", device.jid(), later.sent.text));
            }
            flow.push((*origin, receipt));
        }
    }
    found
}

/// The messages that a chatter has got although they were not sent to its account.
pub fn misdelivered(history: &History) -> Vec<String> {
    let origins = origins(history);
    let mut found = Vec::new();
    for device in &history.devices {
        for Seen { text, .. } in &device.seen {
            if origins.get(text.as_str()).is_none_or(|origin| origin.sent.to != device.user) {
                found.push(format!("{text} was not for {}", device.jid()));
            }
        }
    }
    found
}

/// Whether a node was lost while `sent` was on its way.
fn meets_fault(history: &History, sent: &Sent) -> bool {
    let mut losses = history.faults.iter().filter(|past| past.is_loss());
    losses.any(|past| {
        sent.writes.iter().any(|it| past.affects(it.at) || past.affects(it.at + TRANSIT_TIME_MAX))
    })
}

/// Whether each node that had got `sent` from its sender was parted from the node that accepted `later`,
/// or from the one that delivered it. These could not wait, because they did not know of `sent`.
fn is_out_of_reach(history: &History, sent: &Sent, later: &Sent, delivery: Passage) -> bool {
    sent.writes.iter().filter(|write| write.at < delivery.at).all(|write| {
        history.faults.iter().any(|past| {
            let is_apart = |it: &Passage| past.parts(write.node, it.node) && past.affects(it.at);
            later.writes.iter().any(is_apart)
                || (is_apart(&delivery) && delivery.at < back_at(history, past, write.node))
        })
    })
}

/// When `node` is within reach again after `past`. A crash ends with the start of a new process, which
/// the others can ask only when the first of them has it as a member.
fn back_at(history: &History, past: &PastFault, node: IpAddr) -> SystemTime {
    if !matches!(past.fault, Fault::KillRestart | Fault::PowerLoss) {
        return past.time.end;
    }
    let joins = history.joins.iter().filter(|join| join.node == node).map(|join| join.at);
    joins.filter(|at| *at >= past.time.end && past.affects(*at)).min().unwrap_or(past.time.end)
}

/// The messages that a session has got twice. After a resumption, one may come again that
/// [no other node knew to be written](is_uncopied). It has the same archive id, unless its sender had to
/// send it again too.
pub fn repeated(history: &History) -> Vec<String> {
    let origins = origins(history);
    let mut found = Vec::new();
    for device in &history.devices {
        let mut latest = BTreeMap::new();
        for again in device.receipts.iter().filter(|receipt| !receipt.is_fetched) {
            let text = again.seen.text.as_str();
            let Some(first) = latest.insert((again.session, text), again) else { continue };
            let is_resent = origins.get(text).is_some_and(|origin| origin.sent.is_resent);
            if first.connection == again.connection
                || !is_uncopied(history, first.passage, again.passage.at)
            {
                found.push(format!("{} got {text} twice", device.jid()));
            } else if first.seen.id != again.seen.id && !is_resent {
                found.push(format!("{} got {text} again, under another id", device.jid()));
            }
        }
    }
    found
}

/// Whether the node of `delivery` was lost before `end`, and before its next batch had reached the backup
/// node. Another fault may hold that batch up.
fn is_uncopied(history: &History, delivery: Passage, end: SystemTime) -> bool {
    let due = delivery.at + BATCH_TIME_MAX + history.link_delay * 5 / 4;
    history.faults.iter().any(|loss| {
        let lost = loss.time.start;
        let holds_up = |other: &PastFault| {
            other.hinders_links() && other.time.start < due && other.affects(lost)
        };
        loss.is_loss()
            && loss.nodes.contains(&delivery.node)
            && (delivery.at - BATCH_TIME_MAX..end).contains(&lost)
            && (lost < due || history.faults.iter().any(holds_up))
    })
}

impl PastFault {
    /// Whether the other nodes lose the struck ones without a handover.
    fn is_loss(&self) -> bool {
        use Fault::{Freeze, KillAll, KillRestart, PowerLoss, PowerLossAll};
        self.is_split()
            || [Freeze, KillRestart, KillAll, PowerLoss, PowerLossAll].contains(&self.fault)
    }

    /// Whether the struck nodes go on serving, out of the others' reach.
    fn is_split(&self) -> bool {
        matches!(self.fault, Fault::Isolate | Fault::Split | Fault::RejectLinks)
    }

    fn hinders_links(&self) -> bool {
        use Fault::{CutLink, Freeze, LosePackets, ResetLinks, Starve};
        self.is_split() || [Freeze, CutLink, LosePackets, ResetLinks, Starve].contains(&self.fault)
    }

    fn affects(&self, time: SystemTime) -> bool {
        (self.time.start..self.time.end + MEETING_TIME_MAX).contains(&time)
    }

    /// Whether `target` cannot get what `source` has.
    fn parts(&self, source: IpAddr, target: IpAddr) -> bool {
        if self.is_split() {
            return self.nodes.contains(&source) != self.nodes.contains(&target);
        }
        (self.is_loss() || self.fault == Fault::StopRestart)
            && self.nodes.contains(&source)
            && source != target
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::super::history::{DeviceHistory, Join};
    use super::*;

    type Change = fn(&mut History);

    fn time(millis: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(millis)
    }

    fn passage(node: u8, millis: u64) -> Passage {
        Passage { node: [10, 0, 0, node].into(), at: time(millis) }
    }

    fn receipt(text: &str, passage: Passage, stamp: Option<u64>) -> Receipt {
        Receipt {
            seen: Seen { id: Some(format!("id of {text}")), text: text.into(), ..Seen::default() },
            passage,
            origin_id: None,
            stamp: stamp.map(time),
            is_fetched: false,
            is_stored: false,
            session: 1,
            connection: 1,
            listens_since: time(0),
        }
    }

    /// Node 1 has `fault` for five seconds. A device writes "a" there, and then "b" at node 2.
    fn history(fault: Fault, since: u64, receipts: [Receipt; 2]) -> History {
        let sent =
            [("a", passage(1, 10_000)), ("b", passage(2, 11_000))].map(|(text, write)| Sent {
                text: text.into(),
                is_acknowledged: true,
                writes: vec![write],
                ..Sent::default()
            });
        let sender = DeviceHistory { sent: sent.into(), ..DeviceHistory::default() };
        let recipient = DeviceHistory { receipts: receipts.into(), ..DeviceHistory::default() };
        let nodes = vec![passage(1, 0).node];
        let faults = vec![PastFault { fault, nodes, time: time(since)..time(since + 5_000) }];
        History { devices: vec![sender, recipient], faults, ..History::default() }
    }

    fn late_after_a_split() -> History {
        let late = receipt("a", passage(2, 14_500), Some(10_000));
        history(Fault::Isolate, 9_000, [receipt("b", passage(2, 11_001), None), late])
    }

    fn repeated_after_a_kill() -> History {
        let again = Receipt { connection: 2, ..receipt("a", passage(2, 10_300), None) };
        history(Fault::KillRestart, 10_005, [receipt("a", passage(1, 10_001), None), again])
    }

    fn last(history: &mut History) -> &mut Receipt {
        history.devices[1].receipts.last_mut().expect("a receipt")
    }

    #[track_caller]
    fn check(judge: fn(&History) -> Vec<String>, allowed: &History, near_misses: &[Change]) {
        assert!(judge(allowed).is_empty(), "{:?}", judge(allowed));
        for (index, change) in near_misses.iter().enumerate() {
            let mut history = allowed.clone();
            change(&mut history);
            assert_eq!(judge(&history).len(), 1, "near miss {index}");
        }
    }

    #[test]
    fn device_needs_a_stamp_for_a_late_message_and_an_id_for_a_repeated_one() {
        let near_misses: [Change; 4] = [
            |all| last(all).stamp = None,
            |all| last(all).stamp = Some(time(11_002)),
            |all| all.devices[1].receipts[0].stamp = Some(time(9_999)),
            |all| {
                last(all).stamp = None;
                all.devices[1].receipts[0].stamp = Some(time(11_000));
                all.devices[1].receipts.reverse();
            },
        ];
        check(wrongly_shown, &late_after_a_split(), &near_misses);
        check(wrongly_shown, &repeated_after_a_kill(), &[|all| last(all).seen.id = None]);
    }

    #[test]
    fn message_without_an_id_is_shown_twice_only_if_its_first_node_has_left_no_trace() {
        let mut allowed = repeated_after_a_kill();
        allowed.devices[0].sent[0].writes.push(passage(2, 10_200));
        last(&mut allowed).seen.id = Some("other".into());
        let near_misses: [Change; 4] = [
            |all| all.devices[0].sent[0].writes.truncate(1),
            |all| all.devices[0].sent[0].writes[1] = passage(2, 17_000),
            |all| all.faults[0].time.start = time(10_022),
            |all| last(all).origin_id = Some("a".into()),
        ];
        check(wrongly_shown, &allowed, &near_misses);
    }

    #[test]
    fn only_a_message_out_of_reach_may_be_overtaken() {
        let near_misses: [Change; 6] = [
            |all| last(all).stamp = None,
            |all| all.faults[0].fault = Fault::SlowDisk,
            |all| all.faults[0].nodes = vec![passage(3, 0).node],
            |all| all.faults[0].time.start = time(10_600),
            |all| all.devices[0].sent[0].writes.push(passage(2, 10_900)),
            // both come from the other side, after the split
            |all| {
                all.devices[0].sent[1].writes = vec![passage(1, 11_000)];
                all.devices[1].receipts[0].passage = passage(2, 14_400);
            },
        ];
        check(overtaken, &late_after_a_split(), &near_misses);
    }

    #[test]
    fn restarted_node_is_out_of_reach_until_it_has_joined() {
        let receipts = [
            receipt("b", passage(2, 16_300), Some(11_000)),
            receipt("a", passage(2, 18_000), Some(10_000)),
        ];
        let mut allowed = history(Fault::PowerLoss, 11_100, receipts);
        let node = passage(1, 0).node;
        allowed.faults.push(PastFault {
            fault: Fault::Isolate,
            nodes: vec![node],
            time: time(6_000)..time(10_600),
        });
        allowed.devices[0].sent[1].writes = vec![passage(1, 11_000)];
        allowed.joins = [10_900, 16_800, 16_900].map(|at| Join { node, at: time(at) }).into();
        let near_misses: [Change; 5] = [
            |all| last(all).stamp = None,
            |all| all.devices[1].receipts[0].passage = passage(2, 16_850),
            |all| all.joins.truncate(1),
            |all| all.joins = vec![Join { node: passage(3, 0).node, at: time(16_800) }],
            |all| all.faults[0].fault = Fault::Freeze,
        ];
        check(overtaken, &allowed, &near_misses);
    }

    #[test]
    fn fetched_message_may_be_overtaken_only_if_it_is_older_than_the_session() {
        let mut allowed = History { faults: Vec::new(), ..late_after_a_split() };
        let fetched = Receipt { is_fetched: true, ..last(&mut allowed).clone() };
        allowed.devices[1].receipts.insert(0, fetched);
        last(&mut allowed).listens_since = time(10_001);
        let near_misses: [Change; 2] = [
            |all| last(all).listens_since = time(9_999),
            |all| drop(all.devices[1].receipts.remove(0)),
        ];
        check(overtaken, &allowed, &near_misses);
    }

    #[test]
    fn only_the_last_writes_of_a_lost_node_may_be_repeated() {
        let near_misses: [Change; 6] = [
            |all| last(all).connection = 1,
            |all| last(all).seen.id = Some("other".into()),
            |all| all.faults[0].fault = Fault::StopRestart,
            |all| all.faults[0].nodes = vec![passage(2, 0).node],
            |all| all.faults[0].time.start = time(10_022),
            |all| all.faults[0].time.start = time(9_970),
        ];
        check(repeated, &repeated_after_a_kill(), &near_misses);
    }
}
