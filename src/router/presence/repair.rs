//! Repairs presence between sessions that log in at the same moment on different nodes (RFC 6121
//! §4.2.2, §4.3). Such sessions can miss each other's presence, because neither node knows the
//! session on the other node yet.
//!
//! Therefore each node checks its new sessions after a barrier. By then it knows the sessions that have
//! logged in at the same moment, and has the answers to its probes. The contact's session may be too old to
//! be checked by its own node, so this node repairs both directions:
//! - It probes available contacts whose presence the new session has not received.
//! - It sends the new session's presence to available contacts that have not received it.
//!
//! Contacts that are added after the login are not checked: they get presence as part of the roster
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jabiru_accounts::contacts::PresenceContacts;
use jabiru_cluster::node::NodeId;
use jabiru_host::hash::HashSet;
use jabiru_session_manager::session::{BoundSession, CONTINUED, SessionNumber};
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::jid::{BareJid, FullJid, Jid};
use jabiru_xmpp::stanza::Stanza;

use super::Presence;

/// New sessions are checked together at this interval, so that they share one barrier. The pause also lets a
/// login that is under way on another node finish, so that its presence is not sent twice. Unmeasured
/// default.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// How long this node remembers with whom a new session has exchanged presence, so that a change of
/// shared groups does not send it again. This is an unmeasured default.
const RECORD_TIME: Duration = Duration::from_secs(5);

/// The sessions with which a new session has exchanged presence.
#[derive(Debug, Default)]
pub(super) struct PresenceExchange {
    /// Sessions whose presence the new session has received.
    received_from: HashSet<Box<str>>,
    /// Sessions that have received the new session's presence. Local ones may be left out.
    sent_to: HashSet<Box<str>>,
}

/// Presence that was not exchanged between a new session and available sessions on other nodes.
#[derive(Debug, Default, PartialEq, Eq)]
struct MissingPresence {
    /// Sessions whose presence the new session has not received, each with its node.
    not_received: BTreeSet<(NodeId, FullJid)>,
    /// Sessions that have not received the new session's presence, each with its node.
    not_sent: BTreeSet<(NodeId, FullJid)>,
}

/// Returns the sessions in `later` whose addresses are in `earlier` too, even if they have changed nodes.
fn still_missing(
    earlier: &BTreeSet<(NodeId, FullJid)>,
    mut later: BTreeSet<(NodeId, FullJid)>,
) -> BTreeSet<(NodeId, FullJid)> {
    let addresses: BTreeSet<&str> = earlier.iter().map(|(_, jid)| jid.as_str()).collect();
    later.retain(|(_, jid)| addresses.contains(jid.as_str()));
    later
}

impl Presence {
    /// Called when a session becomes available. Starts to record with whom it exchanges presence, and
    /// schedules a check that finds the contacts that it has missed.
    pub(super) fn schedule_presence_repair(
        &self,
        session: &BoundSession,
        mut contacts: PresenceContacts,
    ) {
        let this = Arc::clone(&self.router.presence);
        let (number, account) = (session.number, session.jid.bare());
        self.presence_exchanges.insert(number, PresenceExchange::default());
        spawn(async move {
            let mut checked_groups = None;
            for pause in [Duration::ZERO, RECORD_TIME] {
                tokio::time::sleep(pause).await;
                // a node may learn late that shared groups have changed; only then is the second check needed
                let (state, shared) = this.modules.contacts.shared().announced_of_account(&account);
                if checked_groups.replace(state) != Some(state) {
                    contacts.shared = shared;
                    this.repair(number, &account, &contacts).await;
                }
            }
            this.presence_exchanges.remove(&number);
        });
    }

    pub(super) fn note_presence_received(&self, number: SessionNumber, from: &FullJid) {
        if let Some(mut exchange) = self.presence_exchanges.get_mut(&number) {
            exchange.received_from.get_or_insert_with(from.as_str(), |from| from.into());
        }
    }

    /// Records that the new session `number` sends its presence to the available sessions of `accounts`.
    /// Sessions that have logged in at this node are left out, because they cannot miss it.
    ///
    /// Call this before sending the presence. Otherwise a session that appears in between would be
    /// recorded without having received the presence.
    pub(super) fn note_presence_sent_to_accounts(
        &self,
        number: SessionNumber,
        accounts: &[BareJid],
    ) {
        if let Some(mut exchange) = self.presence_exchanges.get_mut(&number) {
            let rows = accounts.iter().flat_map(|account| self.rows_that_may_miss(account));
            exchange.sent_to.extend(rows.map(|(_, jid)| jid));
        }
    }

    pub(super) fn note_presence_sent(&self, number: SessionNumber, viewer: &Jid) {
        if let Some(mut exchange) = self.presence_exchanges.get_mut(&number) {
            exchange.sent_to.extend(viewer.resource().map(|_| viewer.as_str().into()));
        }
    }

    /// See [`RouterHandle::add_viewers`](crate::extension::RouterHandle::add_viewers).
    pub(crate) fn add_viewers(
        &self,
        session: &BoundSession,
        presence: &Stanza,
        mut viewers: Vec<BareJid>,
    ) {
        // a session that has just come online has already sent its presence to some of them
        viewers.retain(|account| !self.has_sent_presence_to_all(session.number, account));
        if !viewers.is_empty() {
            self.note_presence_sent_to_accounts(session.number, &viewers);
            self.broadcast(presence, viewers);
        }
    }

    /// Finds the available sessions on other nodes that should have exchanged presence with the new session
    /// `number`, but have not. Returns `None` if the new session has ended or is no longer available.
    fn find_missing_presence(
        &self,
        number: SessionNumber,
        account: &BareJid,
        contacts: &PresenceContacts,
    ) -> Option<MissingPresence> {
        let session = self.repaired_session(number)?;
        session.row().priority?;
        // a contact that has logged in after the session has moved exchanges presence with the successor
        let moved_at = self.modules.sessions.successor_of(&session).map(|row| row.bound);
        let is_later = |jid: &FullJid, moved_at: u64| {
            let entries = self.rows_of(jid);
            entries.iter().all(|it| it.row.bound > moved_at && it.row.flags & CONTINUED == 0)
        };
        let is_due = |(_, jid): &(NodeId, FullJid)| {
            *jid != session.jid && moved_at.is_none_or(|moved_at| !is_later(jid, moved_at))
        };
        let missing = |accounts: Vec<BareJid>, is_done: &dyn Fn(&str) -> bool| {
            let mut sessions = BTreeSet::new();
            for account in &accounts {
                let rows = self.rows_that_may_miss(account).filter(|(_, jid)| !is_done(jid));
                let rows =
                    rows.filter_map(|(owner, jid)| Some((owner, FullJid::parse(&jid).ok()?)));
                sessions.extend(rows.filter(is_due));
            }
            sessions
        };
        let has_sent = |jid: &str| self.has_sent_presence_to(number, jid);
        let has_received = |jid: &str| {
            let exchange = self.presence_exchanges.get(&number);
            exchange.is_some_and(|exchange| exchange.received_from.contains(jid))
        };
        let watched = contacts.watched(account, |jid| self.modules.is_online(jid));
        Some(MissingPresence {
            not_received: missing(watched, &has_received),
            not_sent: missing(self.watchers(account, contacts), &has_sent),
        })
    }

    /// Exchanges presence between the new session `number` and the contacts that it has missed. Returns
    /// `None` if it has missed none, or has ended.
    async fn repair(
        &self,
        number: SessionNumber,
        account: &BareJid,
        contacts: &PresenceContacts,
    ) -> Option<()> {
        let find_missing = async || {
            aligned_sleep(ROUND_INTERVAL).await;
            self.modules.cluster.barrier().await;
            let missing = self.find_missing_presence(number, account, contacts);
            missing.filter(|missing| *missing != MissingPresence::default())
        };
        // A session that has appeared since the barrier may still have presence in transit. So presence
        // counts as missing only if a later check finds it missing too.
        let first = find_missing().await?;
        let second = find_missing().await?;
        let session = self.repaired_session(number)?;
        let mut probed: BTreeMap<NodeId, Vec<Jid>> = BTreeMap::new();
        for (owner, jid) in still_missing(&first.not_received, second.not_received) {
            probed.entry(owner).or_default().push(jid.into());
        }
        self.send_probes(session.jid.as_jid(), probed);
        // checks a third time, because a contact's new session may have probed this session meanwhile
        let third = find_missing().await?;
        self.send_missed_presence(&session, still_missing(&first.not_sent, third.not_sent));
        Some(())
    }

    /// Returns the new session `number`, even if it was handed over to a successor since its login.
    fn repaired_session(&self, number: SessionNumber) -> Option<Arc<BoundSession>> {
        let sessions = &self.modules.sessions;
        let former = || self.router.resumption.former_session(number);
        sessions.local(number).or_else(|| former().filter(|it| sessions.successor_of(it).is_some()))
    }

    fn send_missed_presence(&self, session: &BoundSession, viewers: BTreeSet<(NodeId, FullJid)>) {
        if session.stream.is_handed_over() {
            let viewers = viewers.into_iter().map(|(_, viewer)| viewer.into());
            return self.probe_after_move(&session.jid, viewers.collect());
        }
        // the lock is held, so that the session's next presence follows this one
        let sent_presence = session.sent_presence();
        let Some(last) = &sent_presence.last else { return };
        let own_account = session.jid.bare();
        let mut missed: BTreeMap<NodeId, Vec<Jid>> = BTreeMap::new();
        for (owner, viewer) in viewers {
            let to = Jid::from(viewer.bare());
            let copy = Stanza { to: Some(to.clone()), ..last.clone() };
            // the account may no longer be a contact
            if !self.may_show(&own_account, &to) || !self.may_send(&copy) {
                continue;
            }
            self.note_presence_sent(session.number, viewer.as_jid());
            missed.entry(owner).or_default().push(to);
        }
        for (owner, mut accounts) in missed {
            accounts.dedup();
            self.send_to_node(owner, last, &accounts);
        }
    }

    /// Returns the available sessions of `account` that a new session on this node may have missed. These are
    /// the sessions on other nodes, and those that have moved here: their former node may have died before it
    /// ran its own check.
    fn rows_that_may_miss(
        &self,
        account: &BareJid,
    ) -> impl Iterator<Item = (NodeId, Box<str>)> + use<> {
        let me = self.router.me();
        let entries = self.modules.sessions.of(account.as_str());
        let available = entries.into_iter().filter(|entry| entry.row.priority.is_some());
        available
            .filter(move |entry| entry.owner != me || entry.row.flags & CONTINUED != 0)
            .map(|entry| (entry.owner, entry.row.jid))
    }

    /// Whether the new session `number` is known to have sent its presence to all available
    /// sessions of the contact `account`. If so, the presence need not be sent again.
    ///
    /// Always `false` if the contact has no available session. Also `false` if the contact has a
    /// session on this node, because only recipients on other nodes are recorded.
    fn has_sent_presence_to_all(&self, number: SessionNumber, account: &BareJid) -> bool {
        let mut sessions = Vec::from_iter(self.rows_that_may_miss(account));
        sessions.retain(|(owner, _)| *owner != self.router.me());
        !sessions.is_empty()
            && self.modules.sessions.local_sessions(account).is_empty()
            && sessions.iter().all(|(_, jid)| self.has_sent_presence_to(number, jid))
    }

    fn has_sent_presence_to(&self, number: SessionNumber, viewer: &str) -> bool {
        self.presence_exchanges
            .get(&number)
            .is_some_and(|exchange| exchange.sent_to.contains(viewer))
    }
}
