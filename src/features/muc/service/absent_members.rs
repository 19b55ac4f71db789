//! Tells those who are away of a room's messages. A device of this server is woken by a push
//! notification and then reads the room's archive. An account elsewhere that has asked for it gets
//! the message at its bare address.
//!
//! The room only counts a message. A task then makes a **pass** over the room's members, and sends
//! each node a list of its accounts. Messages that arrive meanwhile share the next pass.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{CallError, Codec, Service};
use jabiru_router::extension::HookVerdict;
use jabiru_store::engine::StoreError;
use jabiru_util::supervision::spawn;
use jabiru_util::{debug, warn};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::muc::affiliation::Affiliation;
use crate::muc::retraction::has_stanza_id;
use crate::muc::room_parts::StoredRoom;
use crate::muc::service::MucService;
use crate::muc::service::bookmark::Bookmark;
use crate::muc::state::Listener;
use crate::muc::step::SaidMessage;
use crate::muc::step_stanzas::StepStanzas;
use crate::muc::tables::{MEMBERS, REGISTRATIONS};

/// Asks a node to wake the devices of some of its accounts.
pub(super) const WAKE: Service<WakeRequest, ()> =
    Service::new(46, "absent members", Codec::POSTCARD, Codec::POSTCARD)
        .since(Protocol::V4)
        .deadline(Duration::from_secs(10));

// The limits of this file are unmeasured defaults.

/// The pause after a pass is ten times as long as the pass, within these bounds.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The number of passes that a node makes at a time. Further ones wait.
const PASSES_MAX: usize = 128;

/// The number of members for which a pass sends one request to each node.
const REQUEST_MEMBERS_MAX: usize = 10_000;

/// The number of authors that are remembered until the next pass. Further ones are woken for their
/// own messages.
const AUTHORS_MAX: usize = 1_000;

/// The size of the messages that wait for accounts elsewhere. The oldest are dropped.
const FORWARDED_BYTES_MAX: usize = 512 << 10;

/// The number of accounts elsewhere that get a room's messages: as many as it can have occupants.
const FORWARDED_TO_MAX: usize = 5_000;

/// The number of accounts that a task handles before it lets others run.
const SLICE: usize = 128;

/// Accounts that may have missed messages of a room. Part of the protocol between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WakeRequest {
    pub(super) room: BareJid,
    pub(super) members: Vec<AbsentMember>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AbsentMember {
    pub(super) account: BareJid,
    /// The number of messages by others.
    pub(super) messages: u32,
    /// The resources of the devices that have got the messages.
    pub(super) present: Vec<Box<str>>,
    /// The account has asked for notifications, so it needs no bookmark with `autojoin`.
    pub(super) has_asked: bool,
}

/// What a room has said since its last pass.
#[derive(Debug, Default)]
struct Said {
    count: u32,
    by_author: HashMap<BareJid, u32>,
    /// The sessions that have got the last message.
    audience: Option<Arc<[Listener]>>,
    messages: Vec<SaidMessage>,
    bytes: usize,
}

/// The rooms that have a task for their passes, each with whether a pass is running.
#[derive(Debug)]
pub(super) struct Wakes {
    rooms: Mutex<HashMap<BareJid, (Said, bool)>>,
    passes: Semaphore,
}

impl Default for Wakes {
    fn default() -> Self {
        Self { rooms: Mutex::default(), passes: Semaphore::new(PASSES_MAX) }
    }
}

impl Wakes {
    /// The number of rooms whose absent members have yet to be told of a message.
    pub(super) fn unfinished_count(&self) -> usize {
        self.rooms
            .lock()
            .values()
            .filter(|(said, is_running)| said.count > 0 || *is_running)
            .count()
    }

    /// Keeps a retracted message from the accounts elsewhere, if it still waits for its pass.
    pub(super) fn retract(&self, room: &BareJid, id: &str) {
        if let Some((said, _)) = self.rooms.lock().get_mut(room) {
            said.messages.retain(|one| !has_stanza_id(&one.message, room, id));
            said.bytes = said.messages.iter().map(|one| one.message.len()).sum();
        }
    }

    /// Takes the messages for a pass. If there are none, the room's task has to end.
    fn begin_pass(&self, room: &BareJid) -> Option<Said> {
        let mut rooms = self.rooms.lock();
        let (said, _) = std::mem::replace(rooms.get_mut(room)?, (Said::default(), true));
        if said.count == 0 {
            rooms.remove(room);
        }
        Some(said).filter(|said| said.count > 0)
    }
}

impl Said {
    fn add(&mut self, message: &SaidMessage, stanzas: &StepStanzas) {
        self.count = self.count.saturating_add(1);
        self.audience = Some(Arc::clone(&stanzas.audience));
        let author = message.author.bare();
        if self.by_author.len() < AUTHORS_MAX || self.by_author.contains_key(&author) {
            *self.by_author.entry(author).or_default() += 1;
        }
        if stanzas.may_have_registrations {
            while self.bytes + message.message.len() > FORWARDED_BYTES_MAX && self.bytes > 0 {
                self.bytes -= self.messages.remove(0).message.len();
            }
            self.bytes += message.message.len();
            self.messages.push(message.clone());
        }
    }
}

impl MucService {
    /// Counts a message that the occupants are being sent.
    pub(super) fn tell_absent_members(
        &self,
        room: &BareJid,
        message: &SaidMessage,
        stanzas: &StepStanzas,
    ) {
        if !message.is_user_content || !stanzas.is_group && !stanzas.may_have_registrations {
            return;
        }
        match self.wakes.rooms.lock().entry(room.clone()) {
            Entry::Occupied(mut known) => return known.get_mut().0.add(message, stanzas),
            Entry::Vacant(new) => new.insert(Default::default()).0.add(message, stanzas),
        }
        let (Some(service), room) = (self.this.upgrade(), room.clone()) else { return };
        spawn(async move {
            while let Some(said) = service.wakes.begin_pass(&room) {
                let permit = service.wakes.passes.acquire().await;
                let began = Instant::now();
                if let Err(error) = service.make_pass(&room, said).await {
                    warn!(%error, %room, "cannot tell the absent members of a room of its messages");
                }
                drop(permit);
                if let Some((_, is_running)) = service.wakes.rooms.lock().get_mut(&room) {
                    *is_running = false;
                }
                sleep((began.elapsed() * 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
            }
        });
    }

    async fn make_pass(&self, room: &BareJid, said: Said) -> Result<(), StoreError> {
        let (stored, now) = match self.read_room(room, |one| (one.stored.clone(), one.audience())) {
            Some((stored, audience)) => (Some(stored), Some(audience)),
            None => (self.read_stored_room(room).await?, None),
        };
        let Some(stored) = stored else { return Ok(()) };
        let mut present: HashMap<&str, Vec<Box<str>>> = HashMap::new();
        for listener in said.audience.iter().chain(&now).flat_map(|audience| audience.iter()) {
            let resources = present.entry(listener.jid.bare_str()).or_default();
            let resource = listener.jid.resource().unwrap_or_default().into();
            if !resources.contains(&resource) {
                resources.push(resource);
            }
        }
        let (mut members, mut elsewhere) = (Vec::new(), Vec::new());
        for (account, has_asked) in self.absent_readers(room, &stored).await? {
            let messages = said.count - said.by_author.get(&account).copied().unwrap_or(0);
            if !self.modules.serves(account.domain()) {
                elsewhere.extend(has_asked.then_some(account));
            } else if messages > 0 {
                let present = present.remove(account.as_str()).unwrap_or_default();
                members.push(AbsentMember { account, messages, present, has_asked });
            }
            if members.len() >= REQUEST_MEMBERS_MAX {
                self.wake_at_home_nodes(room, std::mem::take(&mut members)).await;
            }
        }
        self.wake_at_home_nodes(room, members).await;
        elsewhere.truncate(FORWARDED_TO_MAX);
        self.forward(&said.messages, &elsewhere).await;
        Ok(())
    }

    /// The accounts that may hear of the room's messages, each with whether it has asked for that.
    async fn absent_readers(
        &self,
        room: &BareJid,
        stored: &StoredRoom,
    ) -> Result<BTreeMap<BareJid, bool>, StoreError> {
        let (durable, is_group) = (&self.modules.durable, stored.settings.is_members_only);
        let mut readers = BTreeMap::new();
        if is_group {
            let accounts = stored.affiliated().filter(|account| account.local().is_some());
            readers.extend(accounts.map(|account| (account.clone(), false)));
        }
        let mut next = is_group.then(Vec::new);
        while let Some(from) = next {
            let page = durable.load(room.as_str()).await?.page(&MEMBERS, &from, 4 * SLICE)?;
            let accounts = page.rows.into_iter().map(|(account, _)| (account, false));
            readers
                .extend(accounts.filter(|(account, _)| !stored.affiliations.contains_key(account)));
            next = page.next;
            yield_now().await;
        }
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let rows = durable.load(room.as_str()).await?;
            let page = rows.page(&REGISTRATIONS, &from, 4 * SLICE)?;
            for (account, registration) in page.rows {
                if registration.wants_messages == Some(false) {
                    readers.remove(&account);
                } else if registration.is_subscribed(&stored.settings) {
                    let entry = match stored.affiliations.get(&account) {
                        None => rows.get(&MEMBERS, &account)?,
                        inline => inline.cloned(),
                    };
                    let own =
                        entry.map_or_else(|| stored.of_domain(&account), |one| one.affiliation);
                    if own >= if is_group { Affiliation::Member } else { Affiliation::None } {
                        readers.insert(account, true);
                    }
                }
            }
            next = page.next;
            yield_now().await;
        }
        Ok(readers)
    }

    /// Sends each home node its accounts, because it knows when their devices were last online.
    pub(super) async fn wake_at_home_nodes(&self, room: &BareJid, members: Vec<AbsentMember>) {
        let (cluster, mut by_node) = (&self.modules.cluster, BTreeMap::<NodeId, Vec<_>>::new());
        let nodes = cluster.members();
        for member in members {
            let home = nodes.home_node(member.account.as_str().as_bytes());
            by_node.entry(home).or_default().push(member);
        }
        let call = |(node, members)| async move {
            let request = WakeRequest { room: room.clone(), members };
            match cluster.call(WAKE, node, &request).await {
                // a node that is only slow still carries out the request
                Ok(()) | Err(CallError::TimedOut) => {}
                Err(error) => {
                    debug!(%error, %room, "waking members in place of their home node");
                    self.wake_here(request).await;
                }
            }
        };
        join_all(by_node.into_iter().map(call)).await;
    }

    /// Wakes the devices of those accounts that want to hear of the room.
    pub(super) async fn wake_here(&self, WakeRequest { room, members }: WakeRequest) {
        let (durable, hooks) = (&self.modules.durable, &self.router.hooks);
        let kind = Kind::Message(MessageType::Groupchat);
        let mut message = Stanza::new(kind, Some(room.clone().into()), None, Bytes::new());
        for (index, member) in members.iter().enumerate() {
            let AbsentMember { account, messages, present, has_asked } = member;
            if index % SLICE == SLICE - 1 {
                yield_now().await;
            }
            if durable.load(account.as_str()).await.is_err()
                || !hooks.wants_archived_messages(account)
            {
                continue;
            }
            let is_wanted = match Bookmark::read(durable, account, &room) {
                Ok(Some(bookmark)) => !bookmark.is_silent && (bookmark.is_autojoin || *has_asked),
                Ok(None) => *has_asked,
                Err(error) => {
                    warn!(%error, %account, "cannot read a bookmark");
                    false
                }
            };
            message.to = Some(account.clone().into());
            if is_wanted && self.router.local_router.filter_arriving(&message) == HookVerdict::Pass
            {
                hooks.report_room_messages(account, present, *messages as usize);
            }
        }
    }

    async fn forward(&self, messages: &[SaidMessage], accounts: &[BareJid]) {
        for said in messages.iter().filter(|_| !accounts.is_empty()) {
            let Ok(message) = Stanza::parse_bytes(said.message.clone()) else { continue };
            for accounts in accounts.chunks(SLICE) {
                for account in accounts.iter().filter(|one| one.as_str() != said.author.bare_str())
                {
                    self.router
                        .route(Stanza { to: Some(account.clone().into()), ..message.clone() });
                }
                yield_now().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retracted_message_is_not_forwarded() {
        let room = BareJid::parse("hall@rooms").expect("an address");
        let said = |id: &str| {
            let id = format!("<stanza-id xmlns='urn:xmpp:sid:0' by='hall@rooms' id='{id}'/>");
            let message = format!("<message type='groupchat'>{id}</message>").into();
            SaidMessage { author: room.clone().into(), message, is_user_content: true }
        };
        let (wakes, messages) = (Wakes::default(), vec![said("01"), said("02")]);
        let waiting = Said { count: 2, messages, ..Said::default() };
        wakes.rooms.lock().insert(room.clone(), (waiting, false));
        wakes.retract(&room, "01");
        assert_eq!(wakes.begin_pass(&room).expect("a pass").messages, [said("02")]);
    }
}
