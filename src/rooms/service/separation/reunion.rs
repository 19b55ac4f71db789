//! Reunites rooms after a network split. One side might have removed occupants who are still in the room on
//! the other side, and their clients must not be told that they have left. So a room merges its copies before
//! it answers "you are not in the room". Likewise, the queue of an adopted session can have presence that was
//! true on only one side. That presence is dropped, and `occupant_lists` sends the correct one.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::replicated::LoadFailed;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::BoundSession;
use jabiru_xml::view::Inspect;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType, PresenceType, StanzaClass};
use jabiru_xmpp::namespaces::{MUC, MUC_USER};
use jabiru_xmpp::stanza::Stanza;
use tokio::time::timeout;

use crate::handler::RoomInput;
use crate::merge::missed_messages::MESSAGES_MISSED_ID;
use crate::service::separation::silent_nodes::{Separations, gives_up};

/// Upper bound of a room's wait for nodes that are about to become members. Unmeasured default.
const PENDING_TIME_MAX: Duration = Duration::from_secs(2);

/// Whether the answer to a stanza depends on its sender being an occupant.
fn needs_occupant(stanza: &Stanza) -> bool {
    match stanza.kind {
        Kind::Presence(PresenceType::Available) => {
            stanza.inspect(|children| children.iter().any(|child| child.is("x", MUC))) != Ok(true)
        }
        Kind::Presence(PresenceType::Probe) | Kind::Message(MessageType::Groupchat) => true,
        _ => stanza.to.as_ref().is_some_and(|to| to.resource().is_some()),
    }
}

fn status_codes(presence: &Stanza) -> Vec<u16> {
    let elements = presence.elements().unwrap_or_default();
    let children = elements.iter().filter(|x| x.is("x", MUC_USER)).flat_map(|x| x.elements());
    children.filter_map(|status| status.attribute("code")?.parse().ok()).collect()
}

fn is_available_from(stanza: &Bytes, addresses: &[Jid]) -> bool {
    StanzaClass::of(stanza).is_presence()
        && Stanza::parse_start_tag(stanza).is_ok_and(|presence| {
            presence.kind == Kind::Presence(PresenceType::Available)
                && presence.from.is_some_and(|from| addresses.contains(&from))
        })
}

impl Separations {
    /// A number that grows when this node meets another one, for the first time or again.
    pub(in crate::service) fn latest_arrival(&self) -> u64 {
        self.service
            .modules
            .cluster
            .members()
            .others()
            .map(|member| member.arrival)
            .max()
            .unwrap_or(0)
    }

    /// Whether this node's copy of a room would answer `stanza` with "you are not in the room".
    pub(in crate::service) fn finds_absence(&self, name: &BareJid, stanza: &Stanza) -> bool {
        let from = stanza.from.as_ref().filter(|from| from.resource().is_some());
        let is_unknown = |from| {
            self.service.read_room(name, |state| {
                state.occupant_by_jid(from).is_none() || gives_up(stanza) && state.has_recalled()
            }) == Some(true)
        };
        from.is_some_and(is_unknown) && needs_occupant(stanza) && !self.service.awaits_store(name)
    }

    /// Returns the sender's node, if `input` is presence from a node that still counts as silent here. A
    /// third node can have forwarded such presence. Returns `None` for unavailable presence, because other
    /// nodes also send that on behalf of lost sessions.
    pub(in crate::service) fn silent_origin(&self, input: &RoomInput) -> Option<NodeId> {
        let owner = input.session_ref?.owner;
        let is_from_session = matches!(
            input.stanza.kind,
            Kind::Presence(PresenceType::Available | PresenceType::Probe)
        );
        (is_from_session && self.service.modules.cluster.members().is_silent(owner))
            .then_some(owner)
    }

    /// Waits briefly until joining nodes are members, so that the room can reach their sessions and copies.
    /// `caller` is the node that the current stanza came from. If it still counts as silent, waits for it
    /// too.
    pub(in crate::service) async fn wait_for_members(&self, name: &BareJid, caller: NodeId) {
        let (cluster, key) = (&self.service.modules.cluster, name.as_str());
        let arrival = Some(self.latest_arrival());
        if self.service.replicas.read(key, |home| home.local.waited_in_vain_at != arrival)
            == Some(true)
        {
            let mut members = cluster.watch_members();
            let meet = async {
                while cluster.has_pending_members() || cluster.members().is_silent(caller) {
                    members.changed().await.ok()?;
                }
                Some(())
            };
            if timeout(PENDING_TIME_MAX, meet).await.is_err() {
                self.service.replicas.update(key, |home| home.local.waited_in_vain_at = arrival);
            }
        }
    }

    /// Merges the copies that other nodes have of a loaded room into this node's copy. Does so only once
    /// after each arrival of a node. For `caller`, see [`Self::wait_for_members`]. Must run in the room's
    /// queue.
    pub(in crate::service) async fn unite(
        &self,
        name: &BareJid,
        caller: NodeId,
    ) -> Result<(), LoadFailed> {
        self.wait_for_members(name, caller).await;
        let key = name.as_str();
        let arrival = self.latest_arrival();
        if self.service.router.home_node_of(name) != self.service.router.me() {
            return Ok(());
        }
        if self.service.replicas.read(key, |home| home.local.united_at < arrival) == Some(true) {
            self.service.replicas.merge_with_members(key).await;
            self.service.replicas.update(key, |home| home.local.united_at = arrival);
            self.service.open_room(name).await?;
        }
        if self.service.replicas.read(key, |home| home.local.collected_at < arrival) == Some(true) {
            self.service.replicas.update(key, |home| home.local.collected_at = arrival);
            Box::pin(self.take_back_lost(name)).await;
        }
        Ok(())
    }

    /// Loads a room and merges its copies, if this node is its home node. Must run in the room's queue.
    pub(super) async fn open_united(&self, name: &BareJid) -> Option<()> {
        let me = self.service.router.me();
        (self.service.router.home_node_of(name) == me).then_some(())?;
        self.service.open_room(name).await.ok()?;
        self.unite(name, me).await.ok()
    }

    /// Drops room presence that might be wrong from the queue of an adopted session. The client's own exit is
    /// always dropped: the session that takes the queue over probes its rooms, and so learns whether the exit
    /// is true. Presence of other occupants is dropped only if `occupant_lists` will send the correct one.
    pub(in crate::service) fn drop_doubtful_presence(
        &self,
        session: &BoundSession,
        queue: &mut [&mut Vec<OutboxItem<DeliveryToken>>],
    ) {
        let is_back = |node| self.service.modules.cluster.members().contains(node);
        let is_corrected = session.stream.adoption().is_some_and(|from| is_back(from.node))
            || self.service.modules.sessions.is_catching_up.load(Ordering::Relaxed);
        // If the client's own exit is dropped, the earlier presence of its entry must go too. Otherwise a
        // client that has really left would get only the entry, and think that it is in the room.
        let mut exited: Vec<Jid> = Vec::new();
        for part in queue.iter_mut().rev() {
            for item in std::mem::take(*part).into_iter().rev() {
                let is_dropped = if let Some((from, is_own)) = self.doubtful_presence(&item.bytes) {
                    self.service.router.presence.note_change(&from);
                    exited.extend(is_own.then_some(from));
                    is_own || is_corrected
                } else {
                    is_available_from(&item.bytes, &exited)
                };
                if is_dropped {
                    item.token.delivered();
                } else {
                    part.push(item);
                }
            }
            part.reverse();
        }
    }

    /// If a stanza is an occupant's presence that might be true on only one side of a split, returns its
    /// sender, and whether it is the recipient's own presence.
    fn doubtful_presence(&self, stanza: &Bytes) -> Option<(Jid, bool)> {
        let stanza = StanzaClass::of(stanza).is_presence().then(|| stanza.clone())?;
        let presence = Stanza::parse_bytes(stanza).ok().filter(|stanza| {
            matches!(
                stanza.kind,
                Kind::Presence(PresenceType::Available | PresenceType::Unavailable)
            ) && stanza.id.as_deref() != Some(MESSAGES_MISSED_ID)
        })?;
        let from = presence
            .from
            .clone()
            .filter(|it| self.service.serves(it.domain()) && it.resource().is_some())?;
        let codes = status_codes(&presence);
        (codes.is_empty() || codes.contains(&333)).then(|| (from, codes.contains(&110)))
    }
}
