//! Keeps sessions in their rooms while nodes are silent. If both nodes of a room are out of reach, a
//! **stand-in** is loaded from the disk, and recalls the sessions that turn to it (`readmission`). Where it
//! cannot check their right to enter, they wait. Only when those nodes are given up do they leave.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::ClusterNode;
use jabiru_cluster::protocol::Protocol;
use jabiru_host::thread::spawn_blocking;
use jabiru_router::im::presence::empty_presence;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::SessionRef;
use jabiru_util::supervision::{for_each_caught, spawn};
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;
use tokio::time::sleep;

use crate::affiliation::Role;
use crate::exit::remove_lost_sessions;
use crate::handler::RoomInput;
use crate::occupant_id::occupant_id;
use crate::readmission::readmit;
use crate::room_parts::{LostSession, Occupant, OccupantSession};
use crate::row_access::RowAccess;
use crate::service::MucService;
use crate::stanzas;
use crate::state::RoomState;
use crate::step::{RoomOutput, RoomRecipients};

/// After this time a silent node counts as dead for rooms. Unmeasured default.
const SILENCE_TIME_MAX: Duration = Duration::from_secs(5 * 60);

/// The id of a probe by which a node says that it has given up the silent nodes.
const GIVEN_UP_ID: &str = "jabiru-nodes-given-up";

/// The former members that may still have rooms.
#[derive(Debug, Default)]
pub(super) struct SilentNodes {
    since: Vec<(ClusterNode, Instant)>,
    /// Whether one was given up, and the rooms have not been told.
    has_lost_one: bool,
}

/// Whether `stanza` is a probe with [`GIVEN_UP_ID`].
pub(super) fn gives_up(stanza: &Stanza) -> bool {
    stanza.kind == Kind::Presence(PresenceType::Probe) && stanza.id.as_deref() == Some(GIVEN_UP_ID)
}

/// The error for an occupant who waits for the room. It makes no client leave (XEP-0410 §3.2).
pub(super) fn out_of_reach() -> StanzaError {
    StanzaError::from(StanzaCondition::RemoteServerTimeout)
        .with_type(ErrorType::Wait)
        .with_text("the room cannot be reached at the moment")
}

impl MucService {
    /// Must be called before the rooms learn that the members of the cluster are `now`.
    pub(super) fn note_silent_nodes(&self, now: &ClusterMembers) {
        let before = self.members.lock().clone();
        for member in before.iter().flat_map(|before| before.others()) {
            if now.is_silent(member.node.id) {
                self.silent_nodes.lock().since.push((member.node.clone(), Instant::now()));
                let this = self.this.clone();
                spawn(async move {
                    sleep(SILENCE_TIME_MAX).await;
                    if let Some(service) = this.upgrade() {
                        service.review_silent_nodes(&service.modules.cluster.members());
                    }
                });
            }
        }
        self.review_silent_nodes(now);
    }

    fn review_silent_nodes(&self, now: &ClusterMembers) {
        let mut silent = self.silent_nodes.lock();
        silent.since.retain(|(node, _)| !now.contains(node.id));
        let count = silent.since.len();
        silent.since.retain(|(node, at)| {
            now.named(&node.name).is_none() && at.elapsed() < SILENCE_TIME_MAX
        });
        silent.has_lost_one |= silent.since.len() < count;
        if silent.since.is_empty()
            && std::mem::take(&mut silent.has_lost_one)
            && let Some(service) = self.this.upgrade()
        {
            spawn_blocking(move || service.give_up_silent_nodes());
        }
    }

    fn give_up_silent_nodes(self: Arc<Self>) {
        for_each_caught(self.modules.sessions.all_local(), |session| {
            let directed = session.sent_presence().directed_to.clone();
            for to in directed.into_iter().filter(|to| self.serves(to.domain())) {
                let mut probe =
                    empty_presence(PresenceType::Probe, session.jid.clone().into(), Some(to));
                probe.id = Some(GIVEN_UP_ID.into());
                self.route_session_presence(&session, probe, DeliveryToken::default());
            }
        });
    }

    /// Whether a room that no member has may be running on a node that is out of reach.
    pub(super) fn has_silent_nodes(&self) -> bool {
        let now = self.modules.cluster.members();
        let before = self.members.lock().clone();
        let is_new = before.is_some_and(|all| all.others().any(|it| now.is_silent(it.node.id)));
        now.version() >= Protocol::V5 && (is_new || !self.silent_nodes.lock().since.is_empty())
    }

    /// Recalls the sender of `input`, if the room is a stand-in and the sender's client takes itself for an
    /// occupant. Returns `true` if that client has to wait instead. Must run in the room's queue.
    pub(super) async fn recall_or_wait(&self, name: &BareJid, input: &RoomInput) -> bool {
        if gives_up(&input.stanza) && input.session_ref.is_some() {
            self.dismiss_recalled(name).await;
            return false;
        }
        let from = input.stanza.from.as_ref().filter(|from| self.modules.serves(from.domain()));
        let Some(from) = from.filter(|_| self.has_silent_nodes()) else { return false };
        let is_unknown = self.replicas.read(name.as_str(), |home| {
            (home.local.is_stand_in || home.state.has_recalled())
                && home.state.closed.is_none()
                && home.state.occupant_by_jid(from).is_none()
        });
        if is_unknown != Some(true) {
            return false;
        }
        let attendance = self.take_attendance(name, vec![from.clone()]).await;
        let Some(listed) = attendance.entered(from) else { return false };
        let Some(address) = listed.address.to_full() else { return false };
        let can_check = |state: &RoomState| {
            state.stored.settings.is_persistent && state.stored.settings.password.is_empty()
        };
        if self.read_room(name, can_check) != Some(true) {
            return true;
        }
        let account = from.bare();
        self.modules.durable.load_all([account.as_str()]).await;
        let Ok(nonce) = self.modules.accounts.nonce(&account) else { return true };
        let id = occupant_id(&self.occupant_id_key(), name, &account, nonce);
        let sessions = vec![OccupantSession::recalled(from.clone(), listed.session_ref)];
        let occupant = Occupant { address, account, role: Role::None, id, sessions };
        self.take_back(name, LostSession { occupant, entry_role: Role::None, step: 0 }).await;
        false
    }

    /// Takes back the sessions that were removed with a silent node, and are within reach again. Must run
    /// in the room's queue, after its copies are merged.
    pub(super) async fn take_back_lost(&self, name: &BareJid) {
        let members = self.modules.cluster.members();
        let is_back = |lost: &mut LostSession| {
            lost.occupant
                .sessions
                .iter()
                .filter_map(|it| it.session_ref)
                .all(|it| members.contains(it.owner))
        };
        let take = |state: &mut RoomState| {
            let mut back = Vec::from_iter(state.home.lost.extract_if(.., is_back));
            back.retain(|lost| {
                lost.occupant.sessions.iter().all(|it| state.occupant_by_jid(&it.jid).is_none())
            });
            back
        };
        let back = self.update_room(name, take).unwrap_or_default();
        let jids = back.iter().flat_map(|lost| lost.occupant.jids()).collect();
        let attendance = self.take_attendance(name, jids).await;
        for mut lost in back {
            if let [session] = &mut lost.occupant.sessions[..]
                && let Some(listed) = attendance.entered(&session.jid)
                && listed.address == *lost.occupant.address.as_jid()
            {
                session.session_ref = Some(listed.session_ref);
                self.take_back(name, lost).await;
            }
        }
    }

    async fn take_back(&self, name: &BareJid, lost: LostSession) -> Option<()> {
        let session = lost.occupant.sessions.first()?.clone();
        let rows = self.modules.durable.load(name.as_str()).await.ok()?;
        let (step, missed) = self.update_room(name, |state| {
            state.home.rows.learn(RowAccess::of(&rows), &lost.occupant.account).ok()?;
            let missed = state.history_after(lost.step, &session.jid);
            Some((readmit(state, lost, rand::random())?, missed))
        })??;
        self.carry_out_step(name, step).await;
        if session.is_recalled() || !self.catches_up(name)(&session.jid) {
            self.send_from_history(name, missed).await;
        }
        Some(())
    }

    /// Tells the recalled sessions that they have left. Their clients list occupants of whom no node knows
    /// any more, and only a new entry corrects that.
    async fn dismiss_recalled(&self, name: &BareJid) {
        let step = self.update_room(name, |state| {
            let mut recalled = Vec::<SessionRef>::new();
            let mut exits = Vec::new();
            for one in state.audience().iter().filter(|one| one.entry_step == 0) {
                let exit = stanzas::not_in_room(one.address.as_jid(), &[110, 332, 333]).write();
                exits.push(RoomOutput::Stanza(
                    RoomRecipients::Addresses(vec![one.jid.clone()]),
                    exit,
                ));
                recalled.extend(one.session_ref);
            }
            (!exits.is_empty()).then(|| {
                let mut step =
                    remove_lost_sessions(state, |it| recalled.contains(&it), rand::random());
                step.outputs.extend(exits);
                step
            })
        });
        if let Some(step) = step.flatten() {
            self.carry_out_step(name, step).await;
        }
    }
}
