//! Brings the history and the occupants of a room the messages that only its archive has. A node that ran
//! the room alone and then ended has no copy to merge, but returns with such messages on its disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::NodeState;
use jabiru_cluster::protocol::Protocol;
use jabiru_router::archive::rooms::{Founder, RoomArchiveState};
use jabiru_session_manager::session::READS_ARCHIVE;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use tokio::sync::{Semaphore, oneshot};

use crate::history::{dedup_id_of, history_ids, late_messages, merge_history, send_late};
use crate::service::MucService;
use crate::step::{RoomOutput, RoomStep};

/// Number of archives that a node reads at a time for this purpose. Each other room has one task that
/// waits. Unmeasured default.
const READING_MAX: usize = 4;

/// The comparisons of histories with archives on this node.
#[derive(Debug)]
pub(super) struct HistoryChecks {
    /// Counts the changes of membership in which a node has begun to serve, or has come back.
    returns: AtomicU64,
    reading: Semaphore,
}

impl Default for HistoryChecks {
    fn default() -> Self {
        Self { returns: AtomicU64::new(0), reading: Semaphore::new(READING_MAX) }
    }
}

impl MucService {
    /// Must be called before the rooms learn that the members of the cluster are `now`.
    pub(super) fn note_returned_nodes(&self, now: &ClusterMembers) {
        let before = self.members.lock().clone();
        let has_returned = |member: &ClusterMember| {
            let known = before.as_ref().and_then(|before| before.get(member.node.id));
            member.state == NodeState::Serving && known != Some(member)
        };
        if now.iter().any(has_returned) {
            self.history_checks.returns.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Starts to compare the history of a room with its archive, unless that was done since the last
    /// return of a node. The room goes on while the archive is read.
    pub(super) fn check_history(&self, name: &BareJid) {
        let returns = self.history_checks.returns.load(Ordering::Relaxed);
        let is_due = self.replicas.update(name.as_str(), |home| {
            std::mem::replace(&mut home.local.history_checked_at, returns) != returns
        });
        let Some(service) = self.this.upgrade().filter(|_| is_due == Some(true)) else { return };
        let name = name.clone();
        spawn(async move {
            let _reading = service.history_checks.reading.acquire().await;
            // a room that is closed and created again, or a later check, has another number
            let current = move |service: &Self, name: &BareJid| {
                service.replicas.read(name.as_str(), |home| {
                    (home.local.history_checked_at == returns).then_some(home.state.founder)
                })?
            };
            let Some(founder) = current(&service, &name) else { return };
            let archived = service.read_latest(&name, founder).await;
            let (worker, room) = (Arc::clone(&service), name.clone());
            let job = async move {
                if current(&worker, &room) == Some(founder) {
                    worker.add_late_messages(&room, archived).await;
                }
            };
            if service.router.account_queues.push(name.as_str(), job).is_err() {
                warn!(room = %name, "a room's queue is full: its history may lack messages");
            }
        });
    }

    /// Implements `DomainService::archive_readers`.
    pub(super) async fn united_sessions(&self, name: &BareJid) -> Option<(Founder, Vec<Jid>)> {
        let service = self.this.upgrade()?;
        let room = name.clone();
        let (answer, answered) = oneshot::channel();
        let job = async move {
            if service.router.home_node_of(&room) != service.router.me()
                || service.open_room(&room).await.is_err()
                || service.unite(&room, service.router.me()).await.is_err()
            {
                return;
            }
            let sessions = service.read_room(&room, |state| {
                let sessions = state.occupants().flat_map(|occupant| &occupant.sessions);
                (state.founder, sessions.map(|session| session.jid.clone()).collect::<Vec<_>>())
            });
            service.finish_changes(&room).await;
            let _ = answer.send(sessions.unwrap_or_default());
        };
        self.router.account_queues.push(name.as_str(), job).ok()?;
        answered.await.ok()
    }

    /// Returns a test for the sessions whose nodes give them what they have missed of this room.
    pub(super) fn catches_up(&self, name: &BareJid) -> impl Fn(&Jid) -> bool + use<> {
        let mut is_archived = false;
        self.router.archive().with_room_archive(name, None, &mut |state| {
            is_archived = matches!(state, RoomArchiveState::On(_));
            None
        });
        let is_read = is_archived && self.modules.cluster.members().version() >= Protocol::V5;
        let modules = Arc::clone(&self.modules);
        move |jid: &Jid| {
            let entries = modules.sessions.of(jid.bare_str());
            let own = entries.iter().find(|entry| *entry.row.jid == *jid.as_str());
            is_read && own.is_some_and(|entry| entry.row.flags & READS_ARCHIVE != 0)
        }
    }

    /// Sends messages of the history to single sessions, under the ids by which those recognise them.
    pub(super) async fn send_from_history(&self, name: &BareJid, outputs: Vec<RoomOutput>) {
        for output in outputs {
            let RoomOutput::Stanza(_, message) = &output else { continue };
            let dedup_id = dedup_id_of(message, name).unwrap_or_else(rand::random);
            let step = RoomStep { dedup_id, outputs: vec![output], ..RoomStep::default() };
            self.carry_out_step(name, step).await;
        }
    }

    /// The archived messages that a history has room for.
    pub(super) async fn read_latest(&self, name: &BareJid, founder: Founder) -> Vec<(u64, Bytes)> {
        let count = self.config_of(name).history_max;
        let latest = self.router.archive().latest_room_messages(name, founder, count).await;
        latest.unwrap_or_else(|error| {
            warn!(%error, room = %name, "cannot read a room's history");
            Vec::new()
        })
    }

    /// Must run in the room's queue.
    async fn add_late_messages(&self, name: &BareJid, archived: Vec<(u64, Bytes)>) -> Option<()> {
        let config = self.config_of(name);
        let (late, founder) =
            self.read_room(name, |state| (late_messages(state, config, archived), state.founder))?;
        if late.is_empty() {
            return None;
        }
        // first the bans of the other side, and a copy that knows who has got its messages
        self.open_room(name).await.ok()?;
        self.unite(name, self.router.me()).await.ok()?;
        let merged = self.update_room(name, |state| {
            let before = (state.founder == founder).then(|| history_ids(state))?;
            let messages = late.iter().map(|(_, past)| past.clone());
            let step = merge_history(state, config, messages, rand::random())?;
            let mut added = history_ids(state);
            added.retain(|id| !before.contains(id));
            Some((step, added))
        });
        if let Some((step, added)) = merged.flatten() {
            self.carry_out_step(name, step).await;
            for (id, past) in late.into_iter().filter(|(id, _)| added.contains(&id.dedup_id)) {
                let step =
                    self.update_room(name, |state| send_late(state, past.message, id.dedup_id));
                if let Some(step) = step.flatten() {
                    self.carry_out_step(name, step).await;
                }
            }
        }
        self.finish_changes(name).await;
        Some(())
    }
}
