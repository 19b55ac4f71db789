//! Repeats the notifications for a room's absent members after its home node was lost. Only the lost node
//! knew which notifications it had sent, so the new home node repeats those of the latest messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::members::ClusterMembers;
use jabiru_store::engine::StoreError;
use jabiru_util::supervision::spawn;
use jabiru_util::unix_time::now_seconds;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::OCCUPANT_ID;
use jabiru_xmpp::stanza::Stanza;
use tokio::task::consume_budget;

use crate::messages::is_text;
use crate::parts::occupant_id::{name_tag, name_tags_in};
use crate::service::absent_members::{PAUSE_MAX, Wakes};
use crate::stanzas::step_stanzas::StepStanzas;
use crate::state::RoomState;
use crate::state::step::{RoomStep, SaidMessage};

/// Notifications are repeated only for messages up to this age. A room pauses for up to `PAUSE_MAX` before it
/// notifies its members. The same time again is allowed for notifying them and for noticing the node's loss.
const AGE_MAX: Duration = PAUSE_MAX.saturating_mul(2);

impl Wakes {
    /// Records whether nodes were lost. `now` is the new membership, which the rooms must not know yet.
    pub(super) fn note_lost_nodes(&self, now: &ClusterMembers) {
        let before = self.service.members.lock().clone();
        let before = before.filter(|before| before.iter().any(|one| !now.contains(one.node.id)));
        let mut losses = self.recent_losses.lock();
        losses.retain(|(at, _)| at.elapsed() < AGE_MAX);
        losses.extend(before.map(|before| (Instant::now(), before)));
    }

    /// If `room` has lost its home node, repeats the notifications of its latest messages for the absent
    /// members. Must run in the room's queue, while this node becomes the home node.
    pub(super) fn inherit_wakes(self: &Arc<Self>, room: &BareJid) {
        let (now, key) = (self.service.modules.cluster.members(), room.as_str());
        let has_lost_home = |(_, before): &(Instant, Arc<ClusterMembers>)| {
            !now.contains(before.home_node(key.as_bytes()))
        };
        if !self.recent_losses.lock().iter().any(has_lost_home)
            || !self.service.replicas.contains(key)
        {
            return;
        }
        let (this, room) = (Arc::clone(self), room.clone());
        spawn(async move {
            this.wait_for_effects(&room).await;
            if let Err(error) = this.repeat_wakes(&room).await {
                warn!(%error, %room, "cannot tell the absent members of a room of its messages");
            }
        });
    }

    async fn repeat_wakes(self: &Arc<Self>, room: &BareJid) -> Result<(), StoreError> {
        let since = now_seconds().saturating_sub(AGE_MAX.as_secs());
        let latest = |state: &RoomState| {
            let recent = state.history.iter().filter(|past| past.at >= since);
            let recent = Vec::from_iter(recent.map(|past| past.message.clone()));
            (!recent.is_empty()).then(|| {
                (recent, state.stored.clone(), StepStanzas::of_latest(state, &RoomStep::default()))
            })
        };
        let Some(Some((recent, stored, stanzas))) = self.service.read_room(room, latest) else {
            return Ok(());
        };
        // finds the authors by their occupant ids, because the history does not have their accounts
        let (secret, mut authors) = (self.service.occupant_id_key(), HashMap::new());
        for account in self.absent_readers(room, &stored).await?.into_keys() {
            authors.insert(name_tag(&secret, room, &account), account);
            consume_budget().await;
        }
        for message in recent.into_iter().filter(|_| !authors.is_empty()) {
            let Ok(stanza) = Stanza::parse_bytes(message.clone()) else { continue };
            let elements = stanza.elements().unwrap_or_default();
            let id = elements.iter().find(|element| element.is("occupant-id", OCCUPANT_ID));
            let tags = id.and_then(|id| name_tags_in(&secret, id.attribute("id")?));
            let author = tags.iter().flatten().find_map(|tag| authors.get(tag));
            let author = Jid::from(author.unwrap_or(room).clone());
            let said = SaidMessage { author, message, is_user_content: is_text(&stanza) };
            self.tell_absent_members(room, &said, &stanzas);
        }
        Ok(())
    }
}
