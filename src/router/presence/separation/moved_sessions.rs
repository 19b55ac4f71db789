//! Corrects the presence of a full JID that has several sessions. This happens while a stream moves, and when
//! a node comes back with a session whose client has continued elsewhere. Only the latest session is valid.
//! If an older one sends presence or is probed, its viewers get the valid session's presence afterwards.

use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::node::NodeId;
use jabiru_session_manager::delivery_token::Transit;
use jabiru_session_manager::session::{BoundSession, CONTINUED};
use jabiru_session_manager::sessions::SessionEntries;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;
use tokio::sync::oneshot;

use crate::im::presence::empty_presence;
use crate::presence::Presence;
use crate::route_context::RouteContext;
use crate::session_ref;

/// Maximum number of probes that wait for a stream to finish moving. More are dropped. Unmeasured default.
pub(in crate::presence) const WAITING_PROBES_MAX: usize = 100_000;

/// Interval at which waiting probes check whether a stream has finished moving. They share a barrier for each
/// check. Unmeasured default.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of checks whether a stream has finished moving. Together they outlast any handover or
/// merge. After the last check, the probe goes to the latest session with that address.
const ROUNDS_MAX: usize = 150;

impl Presence {
    /// Number of tasks that wait to correct outdated presence. The node does not shut down before they end.
    pub(crate) fn correction_count(&self) -> usize {
        WAITING_PROBES_MAX - self.waiting_probes.available_permits()
    }

    pub(in crate::presence) fn rows_of(&self, jid: &FullJid) -> SessionEntries {
        let table = &self.modules.cluster.tables().sessions;
        let mut entries = table.find_reachable(jid.as_jid().bare_str());
        entries.retain(|entry| *entry.row.jid == *jid.as_str());
        entries
    }

    fn latest_row_of(&self, jid: &FullJid) -> Option<TableEntry<SessionRow>> {
        self.rows_of(jid).into_iter().max_by_key(|entry| entry.row.bound)
    }

    /// Whether the latest session with the address `jid` is available, at another node than `node`.
    pub(in crate::presence) fn is_superseded(&self, node: NodeId, jid: &FullJid) -> bool {
        self.latest_row_of(jid).is_some_and(|it| it.owner != node && it.row.priority.is_some())
    }

    /// Whether another session may have later presence of the same client: its successor, a new login, or
    /// the session from whose copy it was adopted.
    pub(in crate::presence) fn may_be_outdated(&self, session: &BoundSession) -> bool {
        let is_back = |node| self.modules.cluster.members().contains(node);
        session.stream.is_handed_over()
            || self.modules.sessions.successor_of(session).is_some()
            || session.stream.adoption().is_some_and(|from| is_back(from.node))
                && self.rows_of(&session.jid).len() > 1
    }

    /// Used if a session ends just after this node has come back, before it knows the other nodes' sessions.
    /// Waits for those, and then sends the unavailable presence `farewell` to `recipients`. If the client has
    /// continued at another node, they get the presence of that session instead.
    pub(in crate::presence) fn end_unless_moved(
        &self,
        jid: &FullJid,
        farewell: Stanza,
        recipients: Vec<BareJid>,
    ) {
        let (this, jid) = (Arc::clone(&self.router.presence), jid.clone());
        spawn(async move {
            this.modules.cluster.barrier().await;
            if !this.is_available(&jid) {
                this.announce_end(&jid.bare(), &farewell, recipients.clone());
                // a new login's presence may overtake `farewell`, so the current presence is sent once more
                this.modules.cluster.barrier().await;
            }
            this.show_after_move(&jid, recipients);
        });
    }

    /// Broadcast presence that follows a message through the home node of `to` can wait there, and arrive
    /// outdated. The recipient's node cannot detect that, because it does not learn which node has sent it.
    /// So drop the returned guard when the presence has arrived. If another session has the sender's address
    /// by then, `to` gets the current presence.
    pub(in crate::presence) fn check_on_arrival(&self, broadcast: &Stanza, to: &Jid) -> Transit {
        let Some(jid) = broadcast.from.as_ref().and_then(Jid::to_full) else {
            return Transit::default();
        };
        let is_farewell = broadcast.kind == Kind::Presence(PresenceType::Unavailable);
        let sessions = self.router.resumption.sessions_here(jid.as_jid().bare_str());
        let sender = sessions.into_iter().find(|session| session.jid == jid);
        let to = to.clone();
        self.after_arrival(move |this| async move {
            let me = this.router.me();
            let has_moved = sender.is_some_and(|session| session.stream.is_handed_over());
            if !is_farewell && !has_moved && !this.is_superseded(me, &jid) {
                return;
            }
            this.modules.cluster.barrier().await;
            match this.latest_row_of(&jid).filter(|entry| entry.row.priority.is_some()) {
                // a new login here needs no correction: its presence follows the unavailable one in order
                Some(entry)
                    if entry.owner == me && entry.row.flags & CONTINUED == 0 && is_farewell => {}
                Some(_) => this.probe_after_move(&jid, vec![to]),
                None if is_farewell => {}
                None => {
                    let farewell = empty_presence(PresenceType::Unavailable, jid.into(), None);
                    this.broadcast(&farewell, vec![to.bare()]);
                }
            }
        })
    }

    /// Runs on the recipient's home node when presence from `node` passes through. Does the same check as
    /// [`Self::check_on_arrival`], because `node` may be lost before it checks. Presence from the sender's
    /// current session is not corrected, because it may be directed presence.
    ///
    /// The recipient may also have new sessions that this node does not know yet. These miss `stanza`, and
    /// may have got older presence by a probe. So the check sends them the current presence.
    pub(crate) fn check_passing(&self, node: NodeId, stanza: &Stanza) -> Transit {
        let farewell = match stanza.kind {
            Kind::Presence(PresenceType::Unavailable) => Some(stanza.clone()),
            Kind::Presence(PresenceType::Available) => None,
            _ => return Transit::default(),
        };
        let jid = stanza.from.as_ref().filter(|from| self.modules.serves(from.domain()));
        let to = stanza.to.clone().filter(|to| to.resource().is_none());
        let Some((jid, to)) = jid.and_then(Jid::to_full).zip(to) else { return Transit::default() };
        let reached = Vec::from_iter(self.available_rows(&to).iter().map(session_ref));
        self.after_arrival(move |this| async move {
            this.modules.cluster.barrier().await;
            // Unavailable presence is outdated if the sender is available at another node, and a probe undoes
            // it. The exception is the end of a subscription: that presence is valid from any node.
            let shown =
                empty_presence(PresenceType::Available, jid.clone().into(), Some(to.clone()));
            if farewell.is_some()
                && this.is_superseded(node, &jid)
                && !(this.modules.durable.is_loaded(jid.as_jid().bare_str())
                    && this.is_withdrawn(&shown))
            {
                return this.probe_after_move(&jid, vec![to]);
            }
            let rows = this.available_rows(&to);
            let missed = rows.iter().filter(|entry| !reached.contains(&session_ref(entry)));
            for viewer in missed.filter_map(|entry| Jid::parse(&entry.row.jid).ok()) {
                if let Some(farewell) = farewell.clone() {
                    let farewell = Stanza { to: Some(viewer.clone()), ..farewell };
                    this.router.route_with(farewell, RouteContext::default());
                }
                // needed after `farewell` too, which may have arrived behind the presence of a new login
                this.probe_after_move(&jid, vec![viewer]);
            }
        })
    }

    fn available_rows(&self, account: &Jid) -> SessionEntries {
        let mut entries = self.modules.sessions.candidates(account.bare_str());
        entries.retain(|entry| entry.row.priority.is_some());
        entries
    }

    /// Returns a guard that runs `check` when dropped. The node does not shut down before the check is done.
    fn after_arrival<F>(&self, check: impl FnOnce(Arc<Self>) -> F) -> Transit
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let check = check(Arc::clone(&self.router.presence));
        let (guard, arrived) = oneshot::channel::<()>();
        let permit = Arc::clone(&self.waiting_probes).try_acquire_owned();
        spawn(async move {
            let _permit = permit;
            let _ = arrived.await;
            check.await;
        });
        Transit::of(guard)
    }

    /// Once `jid` has only one session, sends its presence to `accounts`, except to offline local ones.
    pub(in crate::presence) fn show_after_move(&self, jid: &FullJid, mut accounts: Vec<BareJid>) {
        accounts.retain(|one| !self.modules.serves(one.domain()) || self.modules.is_online(one));
        self.probe_after_move(jid, accounts.into_iter().map(Jid::from).collect());
    }

    /// Waits until `jid` has only one session, and then sends its presence to `viewers`.
    pub(in crate::presence) fn probe_after_move(&self, jid: &FullJid, viewers: Vec<Jid>) {
        let Ok(permit) = Arc::clone(&self.waiting_probes).try_acquire_owned() else {
            return warn!(%jid, "too many sessions are moving: contacts may keep former presence");
        };
        let (this, jid) = (Arc::clone(&self.router.presence), jid.clone());
        spawn(async move {
            let _permit = permit;
            for _ in 0..ROUNDS_MAX {
                aligned_sleep(ROUND_INTERVAL).await;
                this.modules.cluster.barrier().await;
                if this.rows_of(&jid).len() < 2 {
                    break;
                }
            }
            let _choice = this.router.resumption.choices.begin();
            let Some(latest) = this.latest_row_of(&jid) else { return };
            for viewer in viewers {
                this.send_probes(&viewer, [(latest.owner, vec![jid.as_jid().clone()])].into());
            }
        });
    }
}
