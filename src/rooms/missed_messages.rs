//! What occupants have missed while their room existed twice, after a network split or while its home
//! node was frozen. A session that had entered before has got the messages of both copies, if both
//! still have it: one has written to the session that was adopted.

use bytes::Bytes;
use jabiru_xmpp::jid::Jid;

use crate::config::Config;
use crate::stanzas;
use crate::state::RoomState;
use crate::step::{RoomOutput, RoomRecipients};

/// The id of the presence that asks a client to enter again because it has missed messages.
pub(super) const MESSAGES_MISSED_ID: &str = "jabiru-messages-missed";

/// Compares two copies of a room before they are merged. The result takes the merged room, and
/// returns the stanzas for the sessions that only one copy had: the other copy's messages or, if its
/// history does not reach back to the split, the news that they have left, so that their clients
/// enter again and read the archive.
pub(super) fn missed_messages(
    ours: &RoomState,
    theirs: &RoomState,
    config: &Config,
) -> impl FnOnce(&RoomState) -> Vec<RoomOutput> + use<> {
    let sides = [(ours, theirs), (theirs, ours)].map(|(own, other)| {
        let sessions = own.occupants().flat_map(|occupant| &occupant.sessions);
        let only_here = sessions.filter(|session| {
            let mut there =
                other.occupant_by_jid(&session.jid).into_iter().flat_map(|one| &one.sessions);
            !there.any(|one| one.jid == session.jid && one.entry_step == session.entry_step)
        });
        let is_known = |message: &Bytes| own.history.iter().any(|known| known.message == *message);
        let messages = || other.history.iter().map(|one| &one.message);
        let first_known = messages().position(is_known);
        let later = messages().skip(first_known.unwrap_or(0));
        let missed: Vec<Bytes> = later.filter(|one| !is_known(one)).cloned().collect();
        // a history is cut by size too, by whole messages
        let is_short = other.history.len() < config.history_max
            && messages().map(Bytes::len).sum::<usize>() < config.history_bytes_max.bytes() / 2;
        let jids: Vec<Jid> = only_here.map(|session| session.jid.clone()).collect();
        (jids, missed, first_known.is_some() || is_short)
    });
    move |merged| {
        let mut outputs = Vec::new();
        for (mut jids, missed, is_complete) in sides.into_iter().filter(|side| !side.1.is_empty()) {
            jids.retain(|jid| merged.occupant_by_jid(jid).is_some());
            if is_complete {
                let to_all =
                    |message| RoomOutput::Stanza(RoomRecipients::Addresses(jids.clone()), message);
                outputs.extend(missed.into_iter().filter(|_| !jids.is_empty()).map(to_all));
                continue;
            }
            for jid in jids {
                let Some(occupant) = merged.occupant_by_jid(&jid) else { continue };
                let mut left = stanzas::not_in_room(occupant.address.as_jid(), &[110, 332, 333]);
                left.id = Some(MESSAGES_MISSED_ID.into());
                outputs
                    .push(RoomOutput::Stanza(RoomRecipients::Addresses(vec![jid]), left.write()));
            }
        }
        outputs
    }
}
