//! What must hold after any fault. Each function checks the history, and returns the violations.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use super::history::{End, History, MessageId, Received, Sent, Session, SessionId, Time};

/// A killed node loses what it was about to write. So an answer that arrived shortly before the
/// kill does not prove that an earlier message was delivered: without stream management, nothing
/// does. Unmeasured default: ten times what a message takes.
const LOSS_WINDOW: Duration = Duration::from_millis(300);

/// If a contact has no session for longer than this, all must have seen it unavailable. Longer than
/// the time until a silent host is noticed.
const ABSENCE_MIN: Duration = Duration::from_secs(3);

/// Whether the sender of a message knows that the server has accepted it.
pub fn is_accepted(history: &History, sent: &Sent) -> bool {
    let broken = match &history.sessions[sent.id.session].ended {
        Some((at, End::Broken)) => Some(*at),
        _ => None,
    };
    sent.acknowledged.is_some_and(|acked| broken.is_none_or(|broken| acked + LOSS_WINDOW < broken))
}

/// Accepted messages that have neither arrived nor were returned.
pub fn lost_messages(history: &History) -> Vec<String> {
    let received: BTreeSet<_> = history.received.iter().map(|received| received.id).collect();
    let bounced: BTreeSet<_> = history.bounced.iter().map(|(id, _)| *id).collect();
    let lost = history.sent.iter().filter(|sent| is_accepted(history, sent));
    let lost = lost.filter(|sent| !received.contains(&sent.id) && !bounced.contains(&sent.id));
    lost.map(|sent| {
        let from = &history.sessions[sent.id.session];
        format!(
            "message {} was lost: u{} on n{} sent it to u{} at {:?}",
            sent.id, from.user, from.node, sent.to, sent.at
        )
    })
    .collect()
}

/// Messages that a session has received twice, or that were not sent to it.
pub fn duplicate_messages(history: &History) -> Vec<String> {
    let mut known = BTreeMap::new();
    let mut violations = Vec::new();
    for received in &history.received {
        let user = history.sessions[received.session].user;
        if let Some(before) = known.insert((received.session, received.id), received.at) {
            violations.push(format!(
                "message {} reached u{user} twice: at {before:?} and {:?}",
                received.id, received.at
            ));
        }
        if history.message(received.id).is_none_or(|sent| sent.to != user) {
            violations.push(format!("message {} was not for u{user}", received.id));
        }
    }
    violations
}

/// Messages of one session that another has received in the wrong order (RFC 6120 §10.1). Stored
/// messages are ordered among themselves: they may arrive after later messages that were not stored
/// (XEP-0160). [`duplicate_messages`] finds duplicates.
pub fn reordered_messages(history: &History) -> Vec<String> {
    let mut last: HashMap<(SessionId, SessionId, bool), u32> = HashMap::new();
    let mut known = BTreeSet::new();
    let mut violations = Vec::new();
    for received in
        history.received.iter().filter(|received| known.insert((received.session, received.id)))
    {
        let pair = (received.session, received.id.session, received.was_stored);
        let last = last.entry(pair).or_insert(received.id.number);
        if received.id.number < *last {
            let user = history.sessions[received.session].user;
            let sent = |number| {
                let id = MessageId { number, ..received.id };
                history.message(id).map(|sent| sent.at).unwrap_or_default()
            };
            violations.push(format!(
                "message {} of {:?} came to u{user} at {:?}, after number {last} of {:?}; stored: {}",
                received.id,
                sent(received.id.number),
                received.at,
                sent(*last),
                received.was_stored,
            ));
        }
        *last = received.id.number;
    }
    violations
}

/// Contacts that became unavailable twice without becoming available in between.
pub fn duplicate_unavailable_presences(history: &History) -> Vec<String> {
    let mut state: HashMap<(SessionId, usize), bool> = HashMap::new();
    let mut violations = Vec::new();
    for change in &history.presence_changes {
        let before = state.insert((change.session, change.contact), change.is_available);
        if before == Some(false) && !change.is_available {
            let user = history.sessions[change.session].user;
            violations.push(format!(
                "u{user} saw u{} unavailable twice at {:?}",
                change.contact, change.at
            ));
        }
    }
    violations
}

/// Absences of at least [`ABSENCE_MIN`] for which a contact did not receive exactly one unavailable
/// presence. Only contacts that were connected all the time count.
pub fn unreported_absences(
    history: &History,
    contacts: &[(usize, usize)],
    end: Time,
) -> Vec<String> {
    let mut violations = Vec::new();
    for (user, contact) in contacts {
        let contact_sessions: Vec<_> = history.sessions_of(*contact).collect();
        for (at, contact_session) in contact_sessions.iter().enumerate() {
            let Some((gone, _)) = contact_session.ended else { continue };
            let back = contact_sessions.get(at + 1).map_or(end, |next| next.begun);
            if back < gone + ABSENCE_MIN {
                continue;
            }
            let was_connected = |session: &(usize, &Session)| {
                let ended = session.1.ended.as_ref().map_or(end, |(ended, _)| *ended);
                session.1.user == *user && session.1.begun + ABSENCE_MIN < gone && ended >= back
            };
            for (session, _) in history.sessions.iter().enumerate().filter(was_connected) {
                let times = history.presence_changes.iter().filter(|change| {
                    let is_same_pair = change.session == session && change.contact == *contact;
                    is_same_pair
                        && !change.is_available
                        && change.at + LOSS_WINDOW > gone
                        && change.at < back
                });
                let times = times.count();
                if times != 1 {
                    violations.push(format!(
                        "u{user} saw u{contact} unavailable {times} times during its absence \
                         from {gone:?} to {back:?}"
                    ));
                }
            }
        }
    }
    violations
}

/// Contacts that a client sees in another state than they have at the end.
pub fn stale_presences(history: &History, contacts: &[(usize, usize)]) -> Vec<String> {
    let is_online = |user| history.sessions_of(user).any(|session| session.ended.is_none());
    let mut violations = Vec::new();
    for (user, contact) in contacts {
        let sessions = history.sessions.iter().enumerate();
        for (session, _) in sessions.filter(|(_, one)| one.user == *user && one.ended.is_none()) {
            let mut changes = history.presence_changes.iter().rev();
            let last =
                changes.find(|change| change.session == session && change.contact == *contact);
            let last = last.is_some_and(|change| change.is_available);
            if last != is_online(*contact) {
                violations
                    .push(format!("u{user} sees u{contact} as available: {last}, at the end"));
            }
        }
    }
    violations
}

/// Clients of unaffected nodes that have lost their stream.
pub fn broken_streams(history: &History, is_healthy: impl Fn(usize) -> bool) -> Vec<String> {
    let ended = history.sessions.iter().filter(|session| is_healthy(session.node));
    let ended = ended.filter_map(|session| Some((session, session.ended.as_ref()?)));
    ended
        .filter(|(_, (_, end))| *end != End::Closed)
        .map(|(session, (at, end))| {
            format!("u{} on n{} lost its stream at {at:?}: {end:?}", session.user, session.node)
        })
        .collect()
}

/// How long messages between sessions of these nodes took, if they were sent within `from..to`; the
/// shortest time first. The time of a message that has not arrived is infinite.
pub fn latencies(
    history: &History,
    is_among: impl Fn(usize) -> bool,
    (from, to): (Time, Time),
) -> Vec<Duration> {
    let received: HashMap<_, _> =
        history.received.iter().map(|received| (received.id, received)).collect();
    let durations = history.sent.iter().filter_map(|sent| {
        let received = received.get(&sent.id);
        let node = match received {
            Some(received) => history.sessions[received.session].node,
            None => history.sessions_of(sent.to).last()?.node,
        };
        let nodes = [history.sessions[sent.id.session].node, node];
        let fits = nodes.into_iter().all(&is_among) && sent.at >= from && sent.at < to;
        fits.then(|| received.map_or(Duration::MAX, |received| received.at.saturating_sub(sent.at)))
    });
    let mut durations: Vec<Duration> = durations.collect();
    durations.sort_unstable();
    durations
}

/// The quantile of a sorted list, in thousandths.
pub fn quantile(sorted: &[Duration], thousandths: usize) -> Duration {
    let last = sorted.len().saturating_sub(1);
    sorted.get((sorted.len() * thousandths / 1_000).min(last)).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::history::PresenceChange;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A history with users 0 and 1, who are on nodes 0 and 1 from the first second.
    fn two_users() -> History {
        let mut history = History::default();
        for user in 0..2 {
            history.begin(user, user, SECOND);
        }
        history
    }

    fn id(number: u32) -> MessageId {
        MessageId { session: 0, number }
    }

    fn receive(history: &mut History, number: u32, at: u32, was_stored: bool) {
        history.received.push(Received { id: id(number), session: 1, was_stored, at: SECOND * at });
    }

    #[test]
    fn accepted_message_that_never_arrives_is_lost() {
        let mut history = two_users();
        history.record_sent(id(0), 1, SECOND * 2);
        assert!(lost_messages(&history).is_empty(), "the server has not accepted it");
        history.acknowledge(0, 1, SECOND * 3);
        assert_eq!(lost_messages(&history).len(), 1);
        let mut broken = history.clone();
        broken.end(0, SECOND * 3 + LOSS_WINDOW / 2, End::Broken);
        assert!(lost_messages(&broken).is_empty(), "its node was killed within the loss window");
        let mut bounced = history.clone();
        bounced.bounced.push((id(0), SECOND * 4));
        assert!(lost_messages(&bounced).is_empty());
        receive(&mut history, 0, 4, false);
        assert!(lost_messages(&history).is_empty());
    }

    #[test]
    fn duplicate_and_misdelivered_messages_are_found() {
        let mut history = two_users();
        history.record_sent(id(0), 1, SECOND);
        receive(&mut history, 0, 2, false);
        assert!(duplicate_messages(&history).is_empty());
        receive(&mut history, 0, 3, true);
        assert_eq!(duplicate_messages(&history).len(), 1);
        receive(&mut history, 9, 3, false);
        assert_eq!(duplicate_messages(&history).len(), 2, "it was never sent");
    }

    #[test]
    fn reordered_messages_are_found() {
        let mut history = two_users();
        (0..3).for_each(|number| history.record_sent(id(number), 1, SECOND));
        receive(&mut history, 0, 2, true);
        receive(&mut history, 2, 2, false);
        assert!(reordered_messages(&history).is_empty());
        receive(&mut history, 1, 3, true);
        assert!(reordered_messages(&history).is_empty(), "it was stored");
        receive(&mut history, 1, 3, false);
        assert!(reordered_messages(&history).is_empty(), "it is a duplicate");
        let mut overtaken = two_users();
        (0..2).for_each(|number| overtaken.record_sent(id(number), 1, SECOND));
        receive(&mut overtaken, 1, 2, false);
        receive(&mut overtaken, 0, 3, false);
        assert_eq!(reordered_messages(&overtaken).len(), 1);
        // the order is checked for each session of the recipient
        overtaken.begin(1, 0, SECOND * 4);
        overtaken.received[1].session = 2;
        assert!(reordered_messages(&overtaken).is_empty());
    }

    #[test]
    fn loss_is_seen_once() {
        let mut history = two_users();
        let contacts = [(1, 0)];
        let record_presence = |history: &mut History, is_available, at| {
            let at = SECOND * at;
            history.presence_changes.push(PresenceChange {
                session: 1,
                contact: 0,
                is_available,
                at,
            });
        };
        record_presence(&mut history, true, 2);
        assert!(stale_presences(&history, &contacts).is_empty());
        history.end(0, SECOND * 10, End::Broken);
        assert_eq!(stale_presences(&history, &contacts).len(), 1);
        assert_eq!(unreported_absences(&history, &contacts, SECOND * 20).len(), 1, "never seen");
        record_presence(&mut history, false, 11);
        assert!(unreported_absences(&history, &contacts, SECOND * 20).is_empty());
        assert!(
            duplicate_unavailable_presences(&history).is_empty()
                && stale_presences(&history, &contacts).is_empty()
        );
        record_presence(&mut history, false, 12);
        assert_eq!(unreported_absences(&history, &contacts, SECOND * 20).len(), 1, "seen twice");
        assert_eq!(duplicate_unavailable_presences(&history).len(), 1);
    }

    #[test]
    fn stream_of_a_healthy_node_stays_open() {
        let mut history = two_users();
        history.end(0, SECOND, End::Broken);
        history.end(1, SECOND, End::Closed);
        assert_eq!(broken_streams(&history, |_| true).len(), 1);
        assert!(broken_streams(&history, |node| node != 0).is_empty());
    }

    #[test]
    fn missing_message_counts_as_slow() {
        let mut history = two_users();
        (0..2).for_each(|number| history.record_sent(id(number), 1, SECOND * 2));
        receive(&mut history, 0, 5, false);
        let durations = latencies(&history, |_| true, (SECOND, SECOND * 9));
        assert_eq!(durations, [SECOND * 3, Duration::MAX]);
        assert!(latencies(&history, |node| node == 0, (SECOND, SECOND * 9)).is_empty());
        assert!(latencies(&history, |_| true, (SECOND * 3, SECOND * 9)).is_empty());
        assert_eq!(
            (quantile(&durations, 100), quantile(&durations, 990)),
            (SECOND * 3, Duration::MAX)
        );
    }
}
