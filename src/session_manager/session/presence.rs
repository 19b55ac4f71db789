//! The presence that a session has sent and received, and the rule for dropping queued presence
//! that a later one has made obsolete.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Instant;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_net::outbox::{Outbox, OutboxItem};
use jabiru_xmpp::jid::{FullJid, Jid};
use jabiru_xmpp::kind::StanzaClass;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;

use crate::delivery_token::DeliveryToken;
use crate::written_stanza::written_attribute;

/// Records who has got presence from a session, and whose presence the session has got, so that the server
/// can correct either later. This state is sent to the backup node.
#[derive(Debug, Default)]
pub(super) struct SessionPresence {
    pub(super) sent: Mutex<SentPresence>,
    /// The sessions that have sent directed presence to this session. They can be on any node of
    /// this cluster, but not on other servers.
    ///
    /// Lock order: a task that needs both this lock and `lost_sessions` must take this lock first.
    /// A task may write to this session while it holds this lock.
    pub(super) directed_from: Mutex<BTreeSet<FullJid>>,
    /// Other sessions that were reported to this client as unavailable because their node was lost,
    /// and that have not come back since. No other lock is taken while this one is held.
    pub(super) lost_sessions: Mutex<BTreeSet<FullJid>>,
}

/// The presence that a session has sent.
#[derive(Debug, Default)]
pub struct SentPresence {
    /// The last broadcast presence. `None` before the first one and after unavailable presence.
    pub last: Option<Stanza>,
    /// Addresses that were sent directed presence (RFC 6121 §4.6).
    pub directed_to: BTreeSet<Jid>,
    /// The room addresses in `directed_to` for which a room of this server has not yet answered the session's
    /// request to enter. Known only to this node.
    pub entering: BTreeSet<Jid>,
    /// For each user of this server in `directed_to`, the content of the directed presence that this user was
    /// sent. Known only to this node.
    pub directed_content: BTreeMap<Jid, Bytes>,
    /// Hashes of the presence subscribers that might have got `last`. Known only to this node.
    pub viewers: BTreeSet<u64>,
    /// Subscribers to which a home node has sent this session's unavailable presence, each mapped to that
    /// node. They stay in `viewers` too, because that presence might get lost. Known only to this node.
    pub told_viewers: BTreeMap<u64, NodeId>,
    /// When `last` was last broadcast, or sent to a subscriber. Known only to this node.
    pub shown_at: Option<Instant>,
}

impl SentPresence {
    /// Whether the session has entered a room of this server, and the room has confirmed that.
    pub fn is_in_room(&self, room: &str) -> bool {
        self.directed_to.iter().any(|to| to.bare_str() == room && !self.entering.contains(to))
    }
}

/// Returns the sender of `stanza` if it is an available or unavailable presence, which that sender's next
/// presence makes obsolete. A room's presence about the client itself (status 110) gives `None`.
fn replaceable_sender(stanza: &[u8]) -> Option<&[u8]> {
    let is_replaceable = StanzaClass::of(stanza).is_presence()
        && matches!(written_attribute(stanza, b" type='"), b"" | b"unavailable")
        && memchr::memmem::find(stanza, b"code='110'").is_none();
    is_replaceable.then(|| written_attribute(stanza, b" from='"))
}

fn message_sender(item: &OutboxItem<DeliveryToken>) -> Option<&[u8]> {
    item.class.is_message().then(|| written_attribute(&item.bytes, b" from='"))
}

/// Drops each presence from `outbox` whose sender has another presence in `newer`. A presence stays if a
/// message from the same sender is queued after it.
pub(super) fn drop_replaced(outbox: &Outbox<DeliveryToken>, newer: &[Bytes]) {
    let mut senders: HashSet<&[u8]> =
        newer.iter().filter_map(|stanza| replaceable_sender(stanza)).collect();
    outbox.reorder_held(|items| {
        for author in items.iter().filter_map(message_sender) {
            senders.remove(author);
        }
    });
    let is_obsolete = |item: &OutboxItem<DeliveryToken>| {
        if let Some(author) = message_sender(item) {
            senders.remove(author);
        }
        replaceable_sender(&item.bytes).is_some_and(|sender| senders.contains(sender))
    };
    outbox.remove_obsolete(is_obsolete).into_iter().for_each(|item| item.token.delivered());
}

/// Drops each presence in `items` that a later presence of the same sender makes obsolete. A presence stays
/// if its sender has sent a message between the two. Otherwise a client would get a room's message from an
/// unknown occupant.
pub fn keep_latest_presence(items: &mut Vec<OutboxItem<DeliveryToken>>) {
    let mut senders: HashSet<Vec<u8>> = HashSet::new();
    for item in std::mem::take(items).into_iter().rev() {
        if let Some(author) = message_sender(&item) {
            senders.remove(author);
        }
        match replaceable_sender(&item.bytes).is_some_and(|sender| !senders.insert(sender.to_vec()))
        {
            true => item.token.delivered(),
            false => items.push(item),
        }
    }
    items.reverse();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::csi::CsiState;
    use crate::session::tests::{item, session};

    #[test]
    fn presence_stays_before_a_message_of_its_sender() {
        let presence = |id: u8| format!("<presence from='room@muc/ann' id='{id}'/>");
        let message = |nick: &str| format!("<message from='room@muc/{nick}'/>");
        let [ann, bob] = ["ann", "bob"].map(message);
        let stanzas = [
            (presence(1), false),
            (bob.clone(), true),
            (presence(2), true),
            (ann, true),
            (presence(3), false),
            (bob.clone(), true),
            (presence(4), true),
            (bob, true),
        ];
        let kept = Vec::from_iter(stanzas.iter().filter(|it| it.1).map(|it| it.0.clone()));
        let session = session();
        session.set_csi_state(CsiState::Disconnected).expect("nothing to write");
        let mut items = Vec::new();
        for (stanza, _) in stanzas {
            let bytes = Bytes::from(stanza);
            session.write(item(bytes.clone()), None).expect("space");
            items.push(item(bytes));
        }
        keep_latest_presence(&mut items);
        for queue in [session.take_waiting(), items] {
            assert_eq!(Vec::from_iter(queue.into_iter().map(|it| it.bytes)), kept);
        }
    }
}
