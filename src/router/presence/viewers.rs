//! Remembers which contacts have got the presence of a session. If a contact loses its right on the other
//! side of a split, or while they log in, these sessions end their presence for it. The others stay silent,
//! because unavailable presence would tell the contact their names.

use std::sync::Arc;

use jabiru_accounts::contacts::PresenceContacts;
use jabiru_cluster::hash::stable_hash;
use jabiru_cluster::protocol::Protocol;
use jabiru_session_manager::session::{BoundSession, CONTINUED, SentPresence};
use jabiru_util::supervision::spawn;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::PresenceType;
use jabiru_xmpp::stanza::Stanza;

use super::Presence;
use crate::account_requests::wait_for_received_rows;
use crate::im::presence::empty_presence;
use crate::route_context::RouteContext;

fn key_of(viewer: &Jid) -> u64 {
    stable_hash(viewer.bare_str().as_bytes())
}

impl Presence {
    /// Notes who gets the first broadcast of a session.
    pub(super) fn note_first_viewers(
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

    /// Notes that a session of `account` answers the probe of `viewer`.
    pub(super) fn note_viewer(&self, sent: &mut SentPresence, account: &BareJid, viewer: &Jid) {
        if viewer.bare_str() != account.as_str() && !self.is_shared_viewer(account, viewer) {
            sent.viewers.insert(key_of(viewer));
        }
    }

    /// These are not noted, because each session of a large group would have thousands.
    fn is_shared_viewer(&self, account: &BareJid, viewer: &Jid) -> bool {
        let view = self.modules.contacts.shared().of_account(account);
        view.is_some_and(|view| view.is_seen_by(&viewer.bare()))
    }

    /// Implements [`Effect::HideNewSessions`](crate::extension::Effect::HideNewSessions). Only the node of
    /// such a session knows whether `viewer` has got its presence, so it gets a probe.
    pub(crate) fn hide_new_sessions(&self, account: &BareJid, viewer: &Jid, earlier: &[Jid]) {
        let entries = self.modules.sessions.of(account.as_str());
        for entry in entries.iter().filter(|entry| entry.row.priority.is_some()) {
            let jid = Jid::parse(&entry.row.jid).ok().filter(|jid| !earlier.contains(jid));
            let Some(jid) = jid else { continue };
            let protocol = self.modules.cluster.members().protocol_of(entry.owner);
            let knows_viewers = entry.row.flags & CONTINUED == 0 && protocol >= Some(Protocol::V5);
            // if only one session of a contact is blocked, its others may see the name anyway
            if knows_viewers && viewer.resource().is_none() {
                self.send_probes(viewer, [(entry.owner, vec![jid])].into());
            } else {
                let farewell = empty_presence(PresenceType::Unavailable, jid, Some(viewer.clone()));
                self.router.route_with(farewell, RouteContext::default());
            }
        }
    }

    /// Calls [`Self::hide_from`] if an account probes a single session, as no login does. Two disks
    /// confirm a change, so the probe can be here before this node reads it.
    pub(super) fn hide_if_probed(&self, address: &Jid, viewer: &Jid) {
        if address.resource().is_none() || viewer.resource().is_some() {
            return;
        }
        for session in self.router.resumption.sessions_here(address.bare_str()) {
            if session.jid.as_jid() != address || session.row().flags & CONTINUED != 0 {
                continue;
            }
            let this = Arc::clone(&self.router.presence);
            let viewer = viewer.clone();
            let permit = Arc::clone(&self.waiting_probes).try_acquire_owned();
            spawn(async move {
                // above the limit, the rows decide as they are
                if let Ok(_permit) = permit {
                    wait_for_received_rows(&this.modules).await;
                }
                this.hide_from(&session, &[viewer]);
            });
        }
    }

    /// Ends the presence of `session` for those of `contacts` that have got it, and may no longer see it.
    pub(crate) fn hide_from(&self, session: &BoundSession, contacts: &[Jid]) {
        let account = session.jid.bare();
        let has_moved = session.row().flags & CONTINUED != 0;
        // the lock keeps the answer to a later probe behind the farewell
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
