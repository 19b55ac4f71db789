//! Lets a room go on while one of its changes waits for the store. Stanzas that store nothing **pass**
//! (overtake) the change, and see the room as it was before. Other changes wait, and so do later stanzas from
//! the senders of waiting changes.

use std::time::Duration;

use jabiru_cluster::support::hash::stable_hash;
use jabiru_util::account_queues::JobOrder;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType};
use jabiru_xmpp::namespaces::MAM;
use jabiru_xmpp::stanza::Stanza;
use tokio::time::timeout;

use crate::messages::retraction::requested_id;
use crate::messages::sets_subject;
use crate::requests::RoomRequest;
use crate::service::MucService;

/// How long a change that waits for the store blocks the whole room, before other stanzas are allowed to
/// overtake it. This is an unmeasured default, longer than a write takes under load.
const STANDSTILL_MAX: Duration = Duration::from_secs(1);

/// Whether the room can handle a message to all occupants without waiting for the store.
fn is_talk(message: &Stanza) -> bool {
    !sets_subject(message) && requested_id(message).is_none()
}

/// Returns which queued stanzas `stanza` must follow, and whether it may overtake a change of the room that
/// waits for the store.
pub(super) fn order_of(stanza: &Stanza) -> JobOrder {
    let is_full = |jid: &Option<Jid>| jid.as_ref().is_some_and(|jid| jid.resource().is_some());
    let may_pass = match stanza.kind {
        Kind::Message(MessageType::Groupchat) => is_talk(stanza),
        // an error from a bare address must not overtake, because it ends the account's stored registration
        Kind::Message(MessageType::Error) => is_full(&stanza.from),
        Kind::Message(_) => is_full(&stanza.to),
        Kind::Iq(IqType::Set) => {
            is_full(&stanza.to) || stanza.child.as_ref().is_some_and(|child| *child.ns == *MAM)
        }
        Kind::Iq(_) | Kind::Presence(_) => true,
    };
    JobOrder { flow: sender_flow(stanza), may_pass }
}

/// A number that is the same for all stanzas from one bare JID.
pub(super) fn sender_flow(stanza: &Stanza) -> u64 {
    stable_hash(stanza.from.as_ref().map_or("", Jid::bare_str).as_bytes())
}

/// Like `order_of`, for an operator's request. Each request gets a flow of its own, a random one. Requests
/// need not be kept in order, because a caller waits for each answer.
pub(super) fn order_of_request(request: &RoomRequest) -> JobOrder {
    let kind = Kind::Message(MessageType::Groupchat);
    let may_pass = match request {
        RoomRequest::Post { message, .. } => Stanza::parse_bytes(message.clone().into())
            .is_ok_and(|message| is_talk(&Stanza { kind, ..message })),
        RoomRequest::Occupants => true,
        _ => false,
    };
    JobOrder { flow: rand::random(), may_pass }
}

/// Clears the room's flag `awaits_store` when it is dropped, even during a panic.
struct StoreWait<'a>(&'a MucService, &'a BareJid);

impl Drop for StoreWait<'_> {
    fn drop(&mut self) {
        self.0.update_room(self.1, |state| state.home.awaits_store = false);
    }
}

impl MucService {
    /// Whether an earlier job still waits for the store. The calling job has then overtaken that job.
    pub(super) fn awaits_store(&self, name: &BareJid) -> bool {
        self.read_room(name, |state| state.home.awaits_store) == Some(true)
    }

    /// Waits for `work`, and lets later stanzas overtake if it takes long. Those stanzas can change the
    /// occupants and the history, but no stored data. Must run in the room's queue, with all steps committed.
    pub(super) async fn wait_for_store<T>(
        &self,
        name: &BareJid,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = Box::pin(work);
        if let Ok(result) = timeout(STANDSTILL_MAX, &mut work).await {
            return result;
        }
        if !self.room_exists_here(name) || self.awaits_store(name) {
            return work.await;
        }
        self.update_room(name, |state| state.home.awaits_store = true);
        let _wait = StoreWait(self, name);
        self.router.account_queues.let_pass(name.as_str(), work).await
    }
}
