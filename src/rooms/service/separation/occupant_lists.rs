//! Corrects the lists of occupants that clients show, after nodes were apart. The node of the sessions (the
//! **viewers**) tells the merged room which occupants they might show wrongly. The room then sends the
//! viewers the current presence of these occupants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures::stream::{self, StreamExt as _};
use jabiru_cluster::services::{Codec, Service};
use jabiru_router::extension::Separation;
use jabiru_session_manager::dedup::DedupId;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::BoundSession;
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use serde::{Deserialize, Serialize};

use crate::merge::readmission::UNNOTICED_TIME_MAX;
use crate::service::separation::silent_nodes::Separations;
use crate::stanzas;
use crate::state::RoomState;
use crate::state::step::{RoomChange, RoomOutput, RoomRecipients, RoomStep};

/// Asks a room's home node to correct the lists of occupants that some clients show. The answer lists the
/// viewers that are not in the room. It is `None` if the home node cannot open the room.
pub(in crate::service) const CORRECT_LISTS: Service<DoubtfulLists, Option<Vec<Jid>>> =
    Service::new(53, "lists of occupants", Codec::POSTCARD, Codec::POSTCARD).repeatable();

/// How many rooms a node asks at a time to correct its clients' lists of occupants. Unmeasured default.
const ROOMS_MAX: usize = 4;

/// The most unavailable presences that a session is sent at once, to fit into its outbox. Unmeasured default.
const EXITS_MAX: usize = 2_000;

/// One node's sessions in a room (`viewers`), and the occupants that their clients might show wrongly.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::service) struct DoubtfulLists {
    pub(in crate::service) room: BareJid,
    pub(in crate::service) viewers: Vec<Jid>,
    pub(in crate::service) changed: BTreeSet<FullJid>,
    /// Whether the clients show all occupants correctly, apart from those in `changed`.
    pub(in crate::service) is_complete: bool,
}

impl DoubtfulLists {
    /// Returns two lists: presence for the viewers that are in the room, and the viewers that are not in it.
    fn compare(&self, state: &RoomState) -> (Vec<RoomOutput>, Vec<Jid>) {
        let (inside, outside): (Vec<Jid>, Vec<Jid>) =
            self.viewers.iter().cloned().partition(|jid| state.occupant_by_jid(jid).is_some());
        let gone = self.changed.iter().filter(|it| state.occupant_by_nick(it.resource()).is_none());
        let exit = |address: &FullJid| {
            let exit = stanzas::exit_of(address.as_jid()).write();
            RoomOutput::Stanza(RoomRecipients::Addresses(inside.clone()), exit)
        };
        let mut outputs: Vec<RoomOutput> = gone.take(EXITS_MAX).map(exit).collect();
        for occupant in state.occupants() {
            if !self.is_complete || self.changed.contains(&occupant.address) {
                outputs.extend(stanzas::presence_to(state, occupant, &inside));
            }
        }
        (outputs, outside)
    }
}

impl Separations {
    /// Records which occupants `step` changes. A client that misses the step gets their presence later.
    pub(in crate::service) fn note_changed_occupants(&self, name: &BareJid, step: &RoomStep) {
        for change in &step.changes {
            let address = match change {
                RoomChange::Occupant(_) if step.outputs.is_empty() => None,
                RoomChange::Occupant(occupant) => Some(occupant.address.clone()),
                RoomChange::Left(nick) => name.with_resource(nick).ok(),
                _ => None,
            };
            let Some(address) = address else { continue };
            self.service.router.presence.note_change(address.as_jid());
            if matches!(change, RoomChange::Left(_)) {
                self.service.replicas.update(name.as_str(), |home| {
                    let (exits, now) = (&mut home.local.recent_exits, Instant::now());
                    while exits.pop_front_if(|(at, _)| now - *at > UNNOTICED_TIME_MAX).is_some() {}
                    exits.push_back((now, address.into()));
                });
            }
        }
    }

    /// Asks rooms to correct the lists of occupants of this node's clients. Returns `false` on any failure.
    pub(in crate::service) async fn correct_lists(&self, separation: &Separation) -> bool {
        let mut by_room = BTreeMap::<BareJid, BTreeMap<Jid, Arc<BoundSession>>>::new();
        for session in &separation.sessions {
            for to in session.sent_presence().directed_to.iter() {
                if self.service.serves(to.domain())
                    && to.local().is_some()
                    && to.resource().is_some()
                {
                    let viewers = by_room.entry(to.bare()).or_default();
                    viewers.insert(session.jid.as_jid().clone(), Arc::clone(session));
                }
            }
        }
        by_room.retain(|room, _| !separation.is_complete || separation.changed.contains_key(room));
        let mut calls = Vec::new();
        for (room, sessions) in by_room {
            calls.push(self.correct_lists_in(room, sessions, separation));
        }
        let results: Vec<bool> = stream::iter(calls).buffer_unordered(ROOMS_MAX).collect().await;
        !results.contains(&false)
    }

    async fn correct_lists_in(
        &self,
        room: BareJid,
        sessions: BTreeMap<Jid, Arc<BoundSession>>,
        separation: &Separation,
    ) -> bool {
        let lists = DoubtfulLists {
            viewers: sessions.keys().cloned().collect(),
            changed: separation.changed.get(&room).cloned().unwrap_or_default(),
            is_complete: separation.is_complete,
            room,
        };
        let name = lists.room.as_str();
        let answer = self.service.modules.cluster.call_home(CORRECT_LISTS, name, &lists).await;
        let Ok(Some(outside)) = answer else { return false };
        // The room does not list these sessions, but the call above might have overtaken a client's presence
        // for entering. A probe cannot overtake it, so each session probes the room to learn whether it is
        // in.
        for session in outside.iter().filter_map(|jid| sessions.get(jid)) {
            self.service.probe_rooms(session, &DeliveryToken::default(), |room| room == name);
        }
        true
    }

    /// Handles [`CORRECT_LISTS`], in the room's queue.
    pub(in crate::service) async fn send_true_lists(
        self: Arc<Self>,
        lists: DoubtfulLists,
    ) -> Option<Vec<Jid>> {
        let name = &lists.room;
        self.open_united(name).await?;
        let (outputs, outside) = self.service.read_room(name, |state| lists.compare(state))?;
        let step = RoomStep { outputs, ..RoomStep::new(DedupId::random()) };
        self.service.carry_out_step(name, step).await;
        self.service.finish_changes(name).await;
        Some(outside)
    }
}
