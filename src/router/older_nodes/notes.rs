//! Nodes of 0.2.0 cannot catch up from stored data. If one was a member when a node was lost, the others
//! note which accounts get something meanwhile, for their `report`. They also keep the unavailable
//! presence and all PEP events for that node.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::ephemeral_table::TableEntry;
use jabiru_cluster::handle::Cluster;
use jabiru_cluster::hash::stable_hash;
use jabiru_cluster::node::NodeId;
use jabiru_session_manager::congestion::is_from_own_account;
use jabiru_session_manager::delivery::DeliveryPlan;
use jabiru_session_manager::offline_rules::{OfflineDecision, decide_offline};
use jabiru_session_manager::session::{CARBONS, SessionNumber};
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::kind::{IqType, Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::RwLock;

use super::report::{FOR_ALL, STORED};
use crate::Router;
use crate::absence_report::{Missed, MissedReport};
use crate::envelope::{EnvelopeCommand, EnvelopeHeader, address_batches};

/// Maximum size of the envelopes that are kept for an absent node. Beyond it, its sessions count as
/// having missed everything. This is an unmeasured default.
const BACKLOG_BYTES_MAX: usize = 8 << 20;

/// Maximum number of accounts that are noted for an absent node, which keeps its report at a few MiB.
/// Beyond it, the same follows.
const ACCOUNTS_MAX: usize = 80_000;

#[derive(Debug, Default)]
struct NodeNotes {
    /// The hashes of the accounts that had a session there at its loss. `None` until the rows are read.
    accounts: Option<HashSet<u64>>,
    report: MissedReport,
}

impl NodeNotes {
    fn has(&self, account: &str) -> bool {
        self.accounts.as_ref().is_none_or(|all| all.contains(&stable_hash(account.as_bytes())))
    }

    fn give_up(&mut self) {
        self.report.is_incomplete = true;
        self.report.by_account = HashMap::new();
        self.accounts = Some(HashSet::new());
    }
}

/// See the top of this file. Among newer nodes it stays empty, and its methods do nothing.
#[derive(Debug)]
pub struct MissedNotes {
    cluster: Arc<Cluster>,
    sessions: Arc<SessionRegistry>,
    by_node: RwLock<HashMap<NodeId, NodeNotes>>,
    /// Whether any node's notes are still complete. It saves the way of a message a lock.
    is_on: AtomicBool,
}

fn is_stored(stanza: &Stanza) -> bool {
    matches!(stanza.kind, Kind::Message(_)) && decide_offline(stanza) == OfflineDecision::Store
}

impl MissedNotes {
    /// Creates empty notes.
    pub fn new(cluster: Arc<Cluster>, sessions: Arc<SessionRegistry>) -> Self {
        Self { cluster, sessions, by_node: RwLock::default(), is_on: AtomicBool::new(false) }
    }

    fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    fn change<T>(&self, change: impl FnOnce(&mut HashMap<NodeId, NodeNotes>) -> T) -> T {
        let mut by_node = self.by_node.write();
        let result = change(&mut by_node);
        self.is_on.store(by_node.values().any(|one| !one.report.is_incomplete), Ordering::Relaxed);
        result
    }

    fn change_of(&self, node: NodeId, change: impl FnOnce(&mut NodeNotes)) {
        self.change(|by_node| by_node.get_mut(&node).map(change));
    }

    pub(crate) fn begin(&self, node: NodeId) {
        self.change(|by_node| by_node.insert(node, NodeNotes::default()));
    }

    /// Lets the sessions of `node` count as having missed everything.
    pub(crate) fn give_up(&self, node: NodeId) {
        self.change_of(node, NodeNotes::give_up);
    }

    pub(crate) fn end(&self, node: NodeId) -> MissedReport {
        self.change(|by_node| by_node.remove(&node)).unwrap_or_default().report
    }

    pub(crate) fn note_rows(&self, node: NodeId, rows: &[TableEntry<SessionRow>]) {
        let account = |jid: &str| stable_hash(jid.split('/').next().unwrap_or(jid).as_bytes());
        let accounts = rows.iter().map(|entry| account(&entry.row.jid));
        self.change_of(node, |notes| notes.accounts = Some(accounts.collect()));
    }

    /// Notes that these sessions of an absent node have missed a stanza.
    pub(crate) fn note_sessions(&self, node: NodeId, numbers: impl Iterator<Item = SessionNumber>) {
        self.change_of(node, |notes| notes.report.sessions.extend(numbers));
    }

    /// Notes a message whose sender's other sessions are about to get their carbon copies.
    pub(crate) fn note_sent(&self, message: &Stanza) {
        if let Some(from) = message.from.as_ref().filter(|_| self.is_on() && is_stored(message)) {
            self.note_account(from.bare_str(), CARBONS, &self.sessions.of(from.bare_str()));
        }
    }

    /// Notes a stanza for `to`, whose account has the sessions `entries`.
    pub(crate) fn note_received(
        &self,
        (stanza, to): (&Stanza, &Jid),
        plan: &DeliveryPlan,
        entries: &[TableEntry<SessionRow>],
    ) {
        if self.is_on() && is_stored(stanza) {
            let is_addressed = entries.iter().any(|entry| *entry.row.jid == *to.as_str());
            let (kind, served) = match plan {
                DeliveryPlan::Sessions(_) if is_addressed => (CARBONS, entries),
                DeliveryPlan::Sessions(_) => (FOR_ALL, entries),
                _ => (STORED, &[][..]),
            };
            self.note_account(to.bare_str(), kind, served);
        }
    }

    /// Notes that the sessions of `account` on absent nodes miss a stanza of this `kind`.
    ///
    /// `served` are the sessions among which its recipients were chosen. Those of a node that is back are
    /// reachable shortly before its notes end, and miss nothing then.
    pub(crate) fn note_account(&self, account: &str, kind: u8, served: &[TableEntry<SessionRow>]) {
        if !self.is_on() {
            return;
        }
        let members = self.cluster.members();
        let is_served =
            |node: NodeId| members.contains(node) && served.iter().any(|one| one.owner == node);
        let missed = Missed::new(kind, self.sessions.of(account).iter().map(|one| &one.row));
        let account = stable_hash(account.as_bytes());
        // any account: clients also log in at a node that is cut off
        let is_new = |node: &NodeId, notes: &NodeNotes| {
            let known = notes.report.by_account.get(&account);
            !notes.report.is_incomplete
                && !known.is_some_and(|known| known.covers(&missed))
                && !is_served(*node)
        };
        if self.by_node.read().iter().any(|(node, notes)| is_new(node, notes)) {
            self.change(|by_node| {
                for (_, notes) in by_node.iter_mut().filter(|(node, one)| is_new(node, one)) {
                    let known = notes.report.by_account.entry(account);
                    known.or_insert_with(|| missed.clone()).add(&missed);
                    if notes.report.by_account.len() > ACCOUNTS_MAX {
                        notes.give_up();
                    }
                }
            });
        }
    }

    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.by_node.read().contains_key(&node)
    }

    /// Notes an envelope that `node` has not acknowledged, and that no adopted session has got.
    pub(crate) fn note_undelivered(&self, router: &Router, node: NodeId, envelope: &Bytes) {
        let Ok((header, content)) = EnvelopeHeader::unpack(envelope) else { return };
        match header.command {
            EnvelopeCommand::PepEvent { .. } => self.keep(router, node, envelope.clone()),
            EnvelopeCommand::Presence(accounts) => {
                if let Ok(presence) = Stanza::parse_bytes(content) {
                    self.keep_presence(router, &presence, accounts.into_iter());
                }
            }
            EnvelopeCommand::Sessions(all) => {
                // anything else is routed again, and noted then
                let is_lost = |stanza: Stanza| {
                    let is_push = stanza.kind == Kind::Iq(IqType::Set)
                        && stanza.from == stanza.to.as_ref().map(|to| to.bare().into());
                    is_push || is_from_own_account(&stanza) || (is_stored(&stanza) && all.len() > 1)
                };
                if Stanza::parse_bytes(content).is_ok_and(is_lost) {
                    let own = all.iter().filter(|one| one.owner == node);
                    self.note_sessions(node, own.map(|one| one.number));
                }
            }
            EnvelopeCommand::FromPredecessor(number) => {
                self.note_sessions(node, std::iter::once(number));
            }
            _ => {}
        }
    }

    fn keep(&self, router: &Router, node: NodeId, envelope: Bytes) {
        if !router.adoption.absences.keep(node, envelope, BACKLOG_BYTES_MAX) {
            self.give_up(node);
        }
    }

    /// Keeps unavailable presence for the sessions that `accounts` have on absent nodes. Available
    /// presence is sent again in any case.
    pub(crate) fn keep_presence(
        &self,
        router: &Router,
        presence: &Stanza,
        accounts: impl Iterator<Item = Jid>,
    ) {
        if !self.is_on() || presence.kind != Kind::Presence(PresenceType::Unavailable) {
            return;
        }
        let accounts: Vec<Jid> = accounts.collect();
        let mut affected = Vec::new();
        for (node, notes) in self.by_node.read().iter() {
            let there = accounts.iter().filter(|to| notes.has(to.bare_str()));
            affected.push((*node, Vec::from_iter(there.cloned())));
        }
        let presence = Stanza { to: None, ..presence.clone() }.write();
        for (node, accounts) in affected {
            for batch in address_batches(&accounts) {
                let header = EnvelopeHeader::new(EnvelopeCommand::Presence(batch.to_vec()), 1);
                self.keep(router, node, header.pack(&presence));
            }
        }
    }
}

/// Whether a kept envelope has unavailable presence of a session that is available again.
pub(crate) fn is_outdated(router: &Router, envelope: &Bytes) -> bool {
    EnvelopeHeader::unpack(envelope)
        .is_ok_and(|(_, stanza)| router.presence.is_outdated_farewell(&stanza))
}
