//! Remembers which contacts have got a session's presence. A contact can lose the right to see it without the
//! session's node knowing: on the other side of a split, or before the change arrives. When the node finds
//! out, each session that the contact has seen sends it unavailable presence. The account's other sessions
//! send nothing, because that would reveal their resources.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jabiru_accounts::contacts::PresenceContacts;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_cluster::support::hash::stable_hash;
use jabiru_session_manager::session::{BoundSession, CONTINUED, SentPresence};
use jabiru_util::log_rate_limiter::LogRateLimiter;
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::PresenceType;
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;

use crate::accounts::requests::wait_for_received_rows;
use crate::extension::EndOfRight;
use crate::im::presence::empty_presence;
use crate::presence::Presence;
use crate::route_context::RouteContext;

/// Tells a node that a contact may no longer see an account's presence. The node then sends unavailable
/// presence for its own sessions. Only that node knows what they have sent so far, and can keep the order.
const HIDE: Service<EndOfRight, ()> =
    Service::new(239, "end of the right to presence", Codec::POSTCARD, Codec::POSTCARD)
        .repeatable();

fn key_of(viewer: &Jid) -> u64 {
    stable_hash(viewer.bare_str().as_bytes())
}

/// Removes the viewers of `session` to which one of `nodes` has sent its unavailable presence. Call this only
/// if `nodes` could reach all clients, so that the presence is sure to have arrived.
pub(super) fn forget_told_viewers(session: &BoundSession, nodes: &[NodeId]) {
    let mut sent = session.sent_presence();
    for (key, sender) in std::mem::take(&mut sent.told_viewers) {
        if nodes.contains(&sender) {
            sent.viewers.remove(&key);
        }
    }
}

impl Presence {
    /// Records the contacts that get a session's first presence, in case they lose the right to see it.
    pub(in crate::presence) fn note_first_viewers(
        &self,
        sent: &mut SentPresence,
        presence: &Stanza,
        contacts: &PresenceContacts,
    ) {
        let mut copy = presence.clone();
        for contact in contacts.own.iter().filter(|contact| contact.is_subscriber()) {
            copy.to = Some(contact.jid.clone().into());
            if self.may_send(&copy) {
                sent.viewers.insert(key_of(contact.jid.as_jid()));
            }
        }
    }

    /// Records that `viewer` gets the presence of a session of `account`, in answer to a probe.
    pub(in crate::presence) fn note_viewer(
        &self,
        sent: &mut SentPresence,
        account: &BareJid,
        viewer: &Jid,
    ) {
        sent.told_viewers.remove(&key_of(viewer));
        if viewer.bare_str() != account.as_str() && !self.is_shared_viewer(account, viewer) {
            sent.viewers.insert(key_of(viewer));
            sent.shown_at = Some(Instant::now());
        }
    }

    /// Whether `viewer` sees `account` through a shared group. Such viewers are not recorded, because each
    /// session of a large group would have thousands.
    fn is_shared_viewer(&self, account: &BareJid, viewer: &Jid) -> bool {
        let view = self.modules.contacts.shared().of_account(account);
        view.is_some_and(|view| view.is_seen_by(&viewer.bare()))
    }

    /// Implements [`Effect::HideSessions`](crate::extension::Effect::HideSessions).
    pub(crate) fn hide_sessions(&self, end: EndOfRight) {
        let cluster = Arc::clone(&self.modules.cluster);
        let members = cluster.members();
        let entries = self.modules.sessions.of(end.account.as_str());
        for entry in entries.iter().filter(|entry| entry.row.priority.is_some()) {
            let knows_viewers = entry.row.flags & CONTINUED == 0 && members.contains(entry.owner);
            if !knows_viewers
                && let Ok(jid) = Jid::parse(&entry.row.jid)
                && !end.earlier.contains(&jid)
            {
                let to = Some(end.viewer.clone());
                let farewell = empty_presence(PresenceType::Unavailable, jid, to);
                self.router.route_with(farewell, RouteContext::default());
            }
        }
        let mut nodes = Vec::new();
        for node in members.iter().map(|member| &member.node) {
            if entries.iter().any(|entry| entry.owner == node.id) {
                nodes.push(node.clone());
            } else if node.id != members.me() {
                // the account has no session there, but may log in before that node has the changed roster
                cluster.send_notice(HIDE, node.id, &end);
            }
        }
        if !nodes.is_empty() {
            // no retry: a node that is lost meanwhile sends the unavailable presence when it catches up
            spawn(async move { drop(cluster.call_each(HIDE, nodes, &end).await) });
        }
    }

    pub(in crate::presence) fn serve_viewers(self: &Arc<Self>) {
        let warning = Mutex::new(LogRateLimiter::default());
        self.modules.cluster.serve(HIDE, self, move |this, end, reply| {
            let home = reply.from();
            reply.send(&());
            if let Ok(permit) = Arc::clone(&this.waiting_probes).try_acquire_owned() {
                spawn(async move {
                    // a change is confirmed when two disks have it, so it may not have reached this node yet
                    wait_for_received_rows(&this.modules).await;
                    drop(permit);
                    this.hide_here(&end, home);
                });
            } else {
                if let Some(changes) = warning.lock().record_event() {
                    warn!(changes, "too many changes wait: former contacts may keep presence");
                }
                this.hide_here(&end, home);
            }
        });
    }

    fn hide_here(&self, end: &EndOfRight, home: NodeId) {
        let now = self.modules.durable.cluster_time_micros();
        let age = Duration::from_micros(now.saturating_sub(end.micros));
        for session in self.router.resumption.sessions_here(end.account.as_str()) {
            let has_moved = session.row().flags & CONTINUED != 0;
            if has_moved || end.earlier.contains(session.jid.as_jid()) {
                // The home node has already sent unavailable presence for this session. That is enough,
                // unless the session has sent available presence since the contact lost its right.
                let mut sent = session.sent_presence();
                if sent.shown_at.is_none_or(|at| at.elapsed() > age) {
                    let key = key_of(&end.viewer);
                    // Only local accounts are recorded as told. Presence for another server may leave through
                    // any node, so it may have been lost in a split.
                    let is_account =
                        end.viewer.resource().is_none() && self.modules.serves(end.viewer.domain());
                    if !has_moved && is_account && sent.viewers.contains(&key) {
                        sent.told_viewers.insert(key, home);
                    }
                    continue;
                }
                let from = session.jid.clone().into();
                let to = Some(end.viewer.clone());
                if has_moved && self.may_send(&empty_presence(PresenceType::Available, from, to)) {
                    sent.viewers.insert(key_of(&end.viewer));
                }
            }
            self.hide_from(&session, std::slice::from_ref(&end.viewer));
        }
    }

    /// Sends unavailable presence to those of `contacts` that see `session`, but are no longer allowed to.
    pub(crate) fn hide_from(&self, session: &BoundSession, contacts: &[Jid]) {
        let account = session.jid.bare();
        let has_moved = session.row().flags & CONTINUED != 0;
        // the lock keeps the answer to a later probe behind the unavailable presence
        let mut sent = session.sent_presence();
        if sent.last.is_none() {
            return;
        }
        for to in contacts {
            let from = session.jid.clone().into();
            let mut farewell = empty_presence(PresenceType::Unavailable, from, Some(to.clone()));
            let is_subscriber = self.modules.may_see(&account, to) != Ok(false);
            if (is_subscriber || sent.directed_to.contains(to)) && self.may_send(&farewell) {
                continue;
            }
            if !sent.viewers.contains(&key_of(to)) {
                let is_unknown = has_moved || self.is_shared_viewer(&account, to);
                if !(is_subscriber && is_unknown) {
                    continue;
                }
                farewell.from = Some(account.clone().into());
            } else if to.resource().is_none() {
                sent.viewers.remove(&key_of(to));
            }
            self.router.route_with(farewell, RouteContext::default());
        }
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn end_of_a_right_keeps_its_wire_format() {
        let [session, viewer] = ["a@b/c", "d@e"].map(|jid| Jid::parse(jid).expect("an address"));
        let end = EndOfRight { account: session.bare(), viewer, earlier: vec![session], micros: 7 };
        let mut wire_format = WireFormatTest::load("router", "end of the right to presence");
        wire_format.check_encoding("hide", &HIDE.sample(&end, &()));
        wire_format.finish();
    }
}
