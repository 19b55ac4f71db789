//! Whether a client wants the messages of a room from before its entry. A session notes that among its
//! deduplication ids, which follow its stream to other nodes. If it has forgotten them, it wants all.

use jabiru_session_manager::dedup::{DedupId, fetched_id};
use jabiru_session_manager::session::BoundSession;
use jabiru_xmpp::kind::{IqType, Kind, PresenceType};
use jabiru_xmpp::namespaces::{MAM, MUC};
use jabiru_xmpp::stanza::Stanza;

/// The id for an entry into `room` without history.
fn declined_id(room: &str) -> DedupId {
    fetched_id(room.as_bytes(), 1)
}

/// The id for an entry with history, or a query of the archive.
fn wanted_id(room: &str) -> DedupId {
    fetched_id(room.as_bytes(), 2)
}

/// Whether a stanza for a room asks for earlier messages. `None` unless it is an entry or a query.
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

/// Notes what the client of `session` has sent to `room`.
pub(super) fn note(session: &BoundSession, room: &str, stanza: &Stanza) {
    let Some(is_wanted) = asks_for_history(stanza) else { return };
    // ids are forgotten in their order, and the one that declines must not be left alone
    if is_wanted {
        session.note_seen(wanted_id(room));
    } else if !session.dedup_window().contains(wanted_id(room)) {
        session.note_seen(declined_id(room));
    }
}

/// Whether the client has entered `room` without history, and has not queried its archive yet.
pub(super) fn is_declined(session: &BoundSession, room: &str) -> bool {
    let known = session.dedup_window();
    known.contains(declined_id(room)) && !known.contains(wanted_id(room))
}
