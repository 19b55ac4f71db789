//! Records, as a [`RoomFact`] in the session, whether a client wants a room's messages from before it
//! entered. If the session has forgotten the fact, a round gives its client all messages.
//!
//! A round can thus deliver a message from before the client's join after newer messages. Holding the newer
//! ones back is no solution, because the client may query the archive only later, or never. Omitting the old
//! message would lose it: a client queries only for what follows its latest message, and that message may
//! have come from a side of the split that lacked the old one.

use std::ops::RangeInclusive;

use jabiru_session_manager::dedup::RoomFact;
use jabiru_session_manager::session::BoundSession;
use jabiru_xmpp::kind::{IqType, Kind, PresenceType};
use jabiru_xmpp::namespaces::{MAM, MUC};
use jabiru_xmpp::stanza::Stanza;

/// Whether a stanza for a room asks for earlier messages. `None` unless it is a join or an archive query.
fn asks_for_history(stanza: &Stanza) -> Option<bool> {
    match stanza.kind {
        Kind::Iq(IqType::Set) => (&*stanza.child.as_ref()?.ns == MAM).then_some(true),
        Kind::Presence(PresenceType::Available) => {
            let elements = stanza.elements().ok()?;
            let history = elements.iter().find(|child| child.is("x", MUC))?.find("history", MUC);
            let is_zero = |limit: &str| history.and_then(|it| it.attribute(limit)) == Some("0");
            Some(!["maxstanzas", "maxchars", "seconds"].into_iter().any(is_zero))
        }
        _ => None,
    }
}

/// Notes whether `stanza` asks `room` for earlier messages. Call it before the stanza is routed.
pub(super) fn note(session: &BoundSession, room: &str, stanza: &Stanza, now_millis: u64) {
    let Some(is_wanted) = asks_for_history(stanza) else { return };
    // Notes no `HistoryDeclined` after `HistoryWanted`: a session forgets older facts first, so it would
    // later look as if the client had never wanted history.
    if is_wanted {
        session.note_seen(RoomFact::HistoryWanted.id(room));
    } else if !session.dedup_window().contains(RoomFact::HistoryWanted.id(room)) {
        session.note_seen(RoomFact::HistoryDeclined.id(room));
        // a repeated join must not move the time, because the client needs all messages since its first join
        let has_entered =
            session.sent_presence().directed_to.iter().any(|to| to.bare_str() == room);
        if !has_entered && !session.stream.is_resending() {
            session.note_seen(RoomFact::EnteredAt(now_millis).id(room));
        }
    }
}

/// If the client has joined `room` without history, and has never asked it for earlier messages, returns the
/// time of the join. Otherwise returns `None`. `life` runs from the client's login until now; if the time of
/// the join is unknown, the login counts as the join. All times are in microseconds of cluster time.
pub(super) fn declined_until(
    session: &BoundSession,
    room: &str,
    life: RangeInclusive<u64>,
) -> Option<u64> {
    let known = session.dedup_window();
    if !known.contains(RoomFact::HistoryDeclined.id(room))
        || known.contains(RoomFact::HistoryWanted.id(room))
    {
        return None;
    }
    Some(latest_time(known.values_of(RoomFact::EnteredAt, room), life))
}

pub(super) fn note_welcome(session: &BoundSession, room: &str, now_millis: u64) {
    // rounded up, because the history may have a message of the same millisecond
    session.note_seen(RoomFact::WelcomedAt(now_millis + 1).id(room));
}

/// Returns when `room` confirmed that `session` has joined. For `life`, see [`declined_until`].
pub(super) fn welcomed_at(session: &BoundSession, room: &str, life: RangeInclusive<u64>) -> u64 {
    latest_time(session.dedup_window().values_of(RoomFact::WelcomedAt, room), life)
}

/// The latest of the times `millis` that is within `life`, or else the start of `life`; in microseconds.
fn latest_time(millis: impl Iterator<Item = u64>, life: RangeInclusive<u64>) -> u64 {
    let times = millis.map(|millis| millis.saturating_mul(1_000));
    times.filter(|micros| life.contains(micros)).max().unwrap_or(*life.start())
}
