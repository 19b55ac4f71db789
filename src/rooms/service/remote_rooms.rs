//! Some rooms on other servers send their messages to the bare address of a member who is not in the room. If
//! the account has bookmarked the room or registered with it, such a message causes a push notification. It
//! is not stored.

use std::sync::Arc;

use jabiru_router::preview::Preview;
use jabiru_session_manager::description::Description;
use jabiru_session_manager::session::DISCONNECTED;
use jabiru_store::budget::{Payer, Purpose};
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_util::debug;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{CLIENT, REGISTER};
use jabiru_xmpp::stanza::Stanza;

use crate::messages::is_text;
use crate::rows::tables::REMOTE_ROOMS;
use crate::service::MucService;
use crate::service::absent_members::{AbsentMember, WAKE, WakeRequest};
use crate::service::bookmark::Bookmark;

/// The maximum number of rooms whose registration is remembered for an account. For further rooms, the
/// account needs a bookmark. This is an unmeasured default, about the number of bookmarks that an account can
/// have.
const REMOTE_ROOMS_MAX: usize = 1_000;

impl MucService {
    /// If the outgoing `stanza` registers an account with a remote room, remembers the room. If it cancels a
    /// registration, forgets the room.
    pub(super) fn observe_registration(&self, stanza: &Stanza) {
        let is_registration = stanza.kind == Kind::Iq(IqType::Set)
            && stanza.child.as_ref().is_some_and(|child| *child.ns == *REGISTER);
        let (true, Some(from), Some(to)) = (is_registration, &stanza.from, &stanza.to) else {
            return;
        };
        let is_to_room = to.local().is_some() && to.resource().is_none();
        let is_from_account = from.local().is_some() && self.modules.serves(from.domain());
        if !is_to_room || !is_from_account {
            return;
        }
        let service = Arc::clone(&self.this);
        let query = Element::parse_to_read(&stanza.payload, CLIENT);
        let is_registered = query.is_ok_and(|query| query.find("remove", REGISTER).is_none());
        let (account, room) = (from.bare(), to.bare());
        // if the account's queue is full, the change is dropped; clients register again at each entry
        let _ = self.router.account_queues.push(from.bare_str(), async move {
            if let Err(error) = service.store_registration(&account, &room, is_registered).await {
                debug!(%error, %account, "cannot store a registration with a remote room");
            }
        });
    }

    async fn store_registration(
        &self,
        account: &BareJid,
        room: &BareJid,
        is_registered: bool,
    ) -> Result<(), ChangeError> {
        let rows = self.modules.durable.load(account.as_str()).await?;
        let change = match (rows.get(&REMOTE_ROOMS, room)?.is_some(), is_registered) {
            (true, false) => REMOTE_ROOMS.remove(account.as_str(), room),
            (false, true) if rows.all(&REMOTE_ROOMS)?.len() < REMOTE_ROOMS_MAX => {
                REMOTE_ROOMS.put(account.as_str(), room, &())
            }
            _ => return Ok(()),
        };
        let payer = Payer::new(account.as_jid(), Purpose::Rooms);
        Payer::scope(Some(payer), self.modules.durable.change([change])).await.map(drop)
    }

    /// Handles a `groupchat` message to an account. Returns `false` if the account does not know the room.
    pub(super) fn take_remote_message(&self, message: &Stanza) -> Result<bool, StoreError> {
        let (Some(from), Some(to)) = (&message.from, &message.to) else { return Ok(false) };
        let (room, account, durable) = (from.bare(), to.bare(), &self.modules.durable);
        if self.modules.serves(room.domain())
            || durable.loaded(account.as_str())?.get(&REMOTE_ROOMS, &room)?.is_none()
                && Bookmark::read(durable, &account, &room)?.is_none()
        {
            return Ok(false);
        }
        if is_text(message)
            && self.router.hooks.wants_archived_messages(&account)
            // the text of a retraction or a reaction is only a fallback for old clients
            && !Description::of(message).is_amendment()
        {
            // assumes that all connected devices are in the room: only the remote room knows its occupants
            let sessions = self.modules.sessions.of(account.as_str());
            let connected = sessions.iter().filter(|entry| entry.row.flags & DISCONNECTED == 0);
            let present =
                connected.filter_map(|entry| Some(entry.row.jid.split_once('/')?.1.into()));
            let member =
                AbsentMember { account, messages: 1, present: present.collect(), has_asked: true };
            self.send_wake_notice(room, member, message);
        }
        Ok(true)
    }

    fn send_wake_notice(&self, room: BareJid, member: AbsentMember, message: &Stanza) {
        let home = self.router.home_node_of(&member.account);
        let preview = Preview::of_room_message(message);
        let latest = preview.map(|preview| vec![Preview { author: None, ..preview }.into()]);
        let request = WakeRequest { room, members: vec![member], latest };
        self.modules.cluster.send_notice(WAKE, home, &request);
    }
}
