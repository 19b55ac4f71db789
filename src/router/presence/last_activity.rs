//! Records when an account was last online (XEP-0012), and answers presence probes with that time
//! (RFC 6121 §4.3.2).

use std::sync::Arc;

use jabiru_accounts::last_activity::LastActivity;
use jabiru_util::debug;
use jabiru_util::supervision::spawn;
use jabiru_xml::element::Element;
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::PresenceType;
use jabiru_xmpp::namespaces::{CLIENT, DELAY};
use jabiru_xmpp::stanza::Stanza;

use super::Presence;
use crate::im::presence::empty_presence;
use crate::route_context::RouteContext;

impl Presence {
    /// Records the current time as the account's last activity, unless the account still has an
    /// available session. `stanza` is the unavailable presence that the last session sent, if any.
    /// Its status text is recorded too.
    pub(super) fn store_last_activity(&self, account: &BareJid, stanza: Option<&Stanza>) {
        if !self.nodes_with_sessions(account).is_empty() {
            return;
        }
        let this = Arc::clone(&self.router.presence);
        let (last_activity, account) =
            (LastActivity::now(stanza.and_then(status)), account.clone());
        spawn(async move {
            if this.modules.accounts.exists(&account) != Ok(true) {
                return;
            }
            if let Err(error) = this.modules.last_activity.note(&account, &last_activity).await {
                debug!(%error, "cannot store when an account was last online");
            }
        });
    }

    /// Sends the account's unavailable presence to `viewer`, with the time when the account was
    /// last online.
    pub(super) fn send_last_activity(&self, account: &BareJid, viewer: &Jid) {
        let from = Jid::from(account.clone());
        let mut presence = empty_presence(PresenceType::Unavailable, from, Some(viewer.clone()));
        if let Ok(Some(last_activity)) = self.modules.last_activity.get(account) {
            let delay = Element::new("delay", DELAY)
                .attr("from", account.as_str())
                .attr("stamp", utc(last_activity.when()));
            let mut payload = Vec::new();
            if !last_activity.status.is_empty() {
                Element::new("status", CLIENT)
                    .text(&last_activity.status)
                    .write(CLIENT, &mut payload);
            }
            delay.write(CLIENT, &mut payload);
            presence.payload = payload.into();
        }
        self.router.route_with(presence, RouteContext::default());
    }
}

/// The status text in a presence stanza.
fn status(stanza: &Stanza) -> Option<String> {
    let children = Element::parse_all(&stanza.payload, CLIENT).ok()?;
    children.iter().find(|child| child.is("status", CLIENT)).map(Element::own_text)
}
