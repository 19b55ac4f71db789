//! Remembers which contacts have got the presence of a session. If a contact loses its right on the other
//! side of a split, these sessions end their presence for it. The others stay silent, because unavailable
//! presence would tell the contact their names.

use jabiru_accounts::contacts::PresenceContacts;
use jabiru_cluster::hash::stable_hash;
use jabiru_session_manager::session::{BoundSession, CONTINUED, SentPresence};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::PresenceType;
use jabiru_xmpp::stanza::Stanza;

use super::Presence;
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
