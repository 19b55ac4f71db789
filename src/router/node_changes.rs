//! Handles nodes that are lost or come back. When a node is lost, every remaining node tells its
//! own sessions which contacts have gone offline (RFC 6121 §4.5). Work that must be done only once
//! for an account, such as informing other servers, is done by the account's home node: the node
//! that makes all changes to the account.
//!
//! A node is called visible while this node counts it as a member of the cluster.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::RowChange;
use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::NodeId;
use jabiru_session_manager::session::BoundSession;
use jabiru_util::info;
use jabiru_util::supervision::{catch_panic, for_each_caught};
use jabiru_xmpp::jid::{BareJid, FullJid};
use jabiru_xmpp::kind::PresenceType;

use crate::Router;
use crate::dispatch::RouteContext;
use crate::domain_service::PrivilegedHooks;
use crate::envelope::{EnvelopeCommand, EnvelopeHeader};
use crate::extension::PresenceHooks;
use crate::im::presence;

/// Available sessions that were lost with their node, by account.
type SessionsOfLostNode = HashMap<BareJid, Vec<FullJid>>;

/// Maximum size of the set `nodes_to_announce_to`. The set has the nodes that have asked for the
/// presence of this node's sessions, but are not visible yet.
///
/// If the set is full, it is cleared before the next node is added. The limit equals the maximum
/// size of a cluster.
const UNANNOUNCED_MAX: usize = 256;

/// How long after the loss of a node its last changes may still be on their way to this node's
/// disk. If `wait_for_lost_node_changes` is called within this period, it waits until the pending
/// disk writes are done.
///
/// This is an unmeasured default. Other nodes may have asked the lost node to make a change, and
/// make the change themselves after a timeout. The value exceeds that timeout, so it covers those
/// changes too.
const SETTLE_TIME: Duration = Duration::from_secs(5);

impl Router {
    /// Handles changes to the ephemeral tables. These replicated tables hold state that disappears
    /// with its node, such as sessions.
    pub fn handle_row_changes(&self, changes: &[RowChange]) {
        self.handle_session_rows(changes);
        self.services().for_each(|service| service.rows_changed(changes));
    }

    /// Handles a change of the visible nodes.
    pub fn handle_membership_change(&self, members: &Arc<ClusterMembers>) {
        let current: BTreeSet<NodeId> = members.others().map(|member| member.node.id).collect();
        let previous = {
            let mut known = self.known_nodes.lock();
            std::mem::replace(&mut *known, current.clone())
        };
        for node in previous.difference(&current) {
            *self.last_node_loss.lock() = Some(Instant::now());
            self.handle_lost_node(*node);
        }
        if !previous.is_subset(&current) {
            self.privileged_hooks().for_each(PrivilegedHooks::nodes_lost);
        }
        for node in current.difference(&previous) {
            // this node's sessions have not seen the sessions of the other node yet, or were told
            // that those sessions are offline
            let header = EnvelopeHeader::new(EnvelopeCommand::ResendPresence, 1);
            self.modules.cluster.deliver(*node, header.pack(&Bytes::new()));
            self.privileged_hooks().for_each(|hooks| hooks.node_needs_presence(*node));
            self.handle_joined_node(*node);
            if self.nodes_to_announce_to.lock().remove(node) {
                self.resend_presence_to(*node);
            }
        }
        let is_home_candidate = members.is_home_candidate();
        let was_home_candidate = self.was_home_candidate.swap(is_home_candidate, Ordering::Relaxed);
        if is_home_candidate && !was_home_candidate {
            // This node may have stored messages that no other node had when this one joined. Until
            // now it was not a home node, so it has not told sessions to fetch them.
            current.iter().for_each(|node| self.handle_joined_node(*node));
        }
        // this node may have become the home node of other accounts: nodes have joined or gone, or
        // the disk of one has failed
        self.local_router.presence_hooks().for_each(PresenceHooks::home_nodes_changed);
        self.modules.offline.home_nodes_changed(members);
        // a lost node may have begun to remove accounts whose home node is now this one
        self.finish_removals();
        self.services().for_each(|service| service.members_changed(members));
    }

    /// Sends the presence of this node's sessions to the node `to`, which has asked for it. If `to`
    /// does not count as a cluster member yet, the presence is sent as soon as it does.
    pub(super) fn resend_presence_when_visible(&self, to: NodeId) {
        let is_known = self.known_nodes.lock().contains(&to);
        if is_known {
            return self.resend_presence_to(to);
        }
        let mut unannounced = self.nodes_to_announce_to.lock();
        // nodes that never become visible are forgotten when the set is full
        if unannounced.len() >= UNANNOUNCED_MAX {
            unannounced.clear();
        }
        unannounced.insert(to);
    }

    /// Waits until the last changes of a lost node are on this node's disk. Must be called before
    /// this node acts as home node in place of the lost node.
    pub async fn wait_for_lost_node_changes(&self) {
        let lost = *self.last_node_loss.lock();
        if lost.is_some_and(|lost| lost.elapsed() < SETTLE_TIME) {
            self.modules.durable.flush().await;
        }
    }

    /// Tells sessions on the newly joined `node` to fetch their offline messages. This covers only
    /// accounts whose home node is this node.
    fn handle_joined_node(&self, node: NodeId) {
        let Some(router) = self.this.upgrade() else { return };
        tokio::task::spawn_blocking(move || {
            let sessions = &router.modules.cluster.tables().sessions;
            sessions.for_each_of(node, |entry| {
                catch_panic(|| router.request_offline_fetch_if_home(&entry.row));
            });
        });
    }

    fn handle_lost_node(&self, node: NodeId) {
        let Some(router) = self.this.upgrade() else { return };
        tokio::task::spawn_blocking(move || {
            let (mut lost, mut all_sessions) = (SessionsOfLostNode::new(), Vec::new());
            router.modules.cluster.tables().sessions.for_each_of(node, |entry| {
                let Ok(jid) = FullJid::parse(&entry.row.jid) else { return };
                all_sessions.push(jid.clone());
                if entry.row.priority.is_some() {
                    lost.entry(jid.bare()).or_default().push(jid);
                }
            });
            router.privileged_hooks().for_each(|hooks| hooks.sessions_lost(&all_sessions));
            if lost.is_empty() {
                return;
            }
            let sessions: usize = lost.values().map(Vec::len).sum();
            info!(%node, sessions, "sessions were lost with their node");
            router.tell_local_sessions_of_loss(&lost);
            router.handle_lost_accounts(&lost);
        });
    }

    /// Tells this node's sessions that the `lost` sessions are offline. Each local session gets
    /// unavailable presence from every lost session whose presence it had received.
    fn tell_local_sessions_of_loss(&self, lost: &SessionsOfLostNode) {
        let mut watched_by_account: HashMap<BareJid, Arc<Vec<BareJid>>> = HashMap::new();
        for_each_caught(self.modules.sessions.all_local(), |session| {
            if session.row().priority.is_none() {
                return;
            }
            let account = session.jid.bare();
            let watched = watched_by_account.entry(account.clone()).or_insert_with(|| {
                let is_lost = |contact: &BareJid| lost.contains_key(contact);
                let watched = self.presence_contacts(&account).watched(&account, is_lost);
                Arc::new(watched.into_iter().filter(is_lost).collect())
            });
            self.tell_session_of_loss(&session, &account, watched, lost);
        });
    }

    fn tell_session_of_loss(
        &self,
        session: &BoundSession,
        account: &BareJid,
        watched: &[BareJid],
        lost: &SessionsOfLostNode,
    ) {
        let mut directed_from = session.directed_from();
        let by_roster = watched.iter().filter_map(|contact| lost.get(contact)).flatten().cloned();
        let directed = directed_from
            .iter()
            .filter(|jid| lost.get(&jid.bare()).is_some_and(|sessions| sessions.contains(jid)));
        let unavailable: BTreeSet<FullJid> = by_roster.chain(directed.cloned()).collect();
        for jid in unavailable {
            directed_from.remove(&jid);
            // the loss of a session is reported only once, even if its node comes back and is lost
            // again before the session's presence arrives
            if !self.has_other_session(&jid, 0) && session.lost_sessions().insert(jid.clone()) {
                let from = jid.into();
                let to = Some(account.clone().into());
                let stanza = presence::empty_presence(PresenceType::Unavailable, from, to);
                if self.local_router.allows(&stanza) {
                    self.write_to_session(session, stanza.write());
                }
            }
        }
    }

    /// Does the home node's work for the accounts in `lost` whose home node is this one. For each
    /// account, it sends unavailable presence to contacts on other servers, records when the
    /// account was last online, and tells a remaining session to fetch the undelivered messages.
    fn handle_lost_accounts(&self, lost: &SessionsOfLostNode) {
        let members = self.modules.cluster.members();
        for_each_caught(lost, |(account, sessions)| {
            if members.home_node(account.as_str().as_bytes()) != self.me() {
                return;
            }
            let contacts = self.presence_contacts(account);
            // contacts that come only from a shared group are left out: they are accounts of this
            // server
            let remote_contacts = contacts.watchers(account, |_| false).into_iter();
            let remote_contacts: Vec<BareJid> =
                remote_contacts.filter(|contact| !self.modules.serves(contact.domain())).collect();
            for jid in sessions.iter().filter(|jid| !self.has_other_session(jid, 0)) {
                for contact in &remote_contacts {
                    let to = Some(contact.clone().into());
                    let from = jid.as_jid().clone();
                    let stanza = presence::empty_presence(PresenceType::Unavailable, from, to);
                    if self.local_router.allows(&stanza) {
                        self.route_with(stanza, RouteContext::default());
                    }
                }
            }
            self.store_last_activity(account, None);
            self.request_offline_fetch(account);
        });
    }
}
