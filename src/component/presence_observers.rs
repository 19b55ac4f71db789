//! Sends presence to observers, which are the components that the configuration allows to see it
//! (XEP-0356 §7).
//!
//! Several processes of a component can serve the same domain. Each of them is called an instance.
//! Each client session has one responsible instance, which receives all of the session's broadcast
//! presence. When an instance becomes responsible for an available session, it is sent the
//! session's current presence.

use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::ephemeral_rows::{ComponentRow, EphemeralRow, RowChange};
use jabiru_cluster::node::NodeId;
use jabiru_router::authority::Act;
use jabiru_router::route_context::RouteContext;
use jabiru_session_manager::session::{BoundSession, SessionRef};
use jabiru_util::supervision::spawn;
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::kind::{Kind, PresenceType};
use jabiru_xmpp::stanza::Stanza;

use crate::balance::{Balance, InstanceCandidate};
use crate::delivery::ComponentService;
use crate::registry::PresencePermission;

/// Number of sessions whose presence is sent to a new instance in one batch. A pause follows each
/// batch, so a node sends at most 5,000 stanzas per second. That is far too few to fill the
/// instance's outgoing queue. This is an unmeasured default.
const PRESENCE_BATCH_MAX: usize = 500;

/// Pause after each batch of [`PRESENCE_BATCH_MAX`] sessions.
const PRESENCE_BATCH_PAUSE: Duration = Duration::from_millis(100);

/// Selects the sessions whose presence an instance gets.
type SessionFilter = Box<dyn Fn(&Jid) -> bool + Send>;

impl ComponentService {
    /// Sends broadcast presence from a session of this node to the components that receive the
    /// presence of accounts.
    pub(super) fn send_presence_to_observers(&self, presence: &Stanza) {
        let Some(account) = &presence.from else { return };
        for (domain, _) in self.components.presence_observers() {
            self.send_presence_to_component(domain, account, presence);
        }
    }

    /// Forwards broadcast presence that `account` received from a contact on another server. It
    /// goes to the observers that may see the presence of contacts
    /// ([`PresencePermission::Roster`]). Presence from accounts of this server is ignored here,
    /// because the sender's node forwards it.
    pub(super) fn send_contact_presence_to_observers(&self, account: &Jid, presence: &Stanza) {
        let Some(from) = presence.from.as_ref().filter(|from| !self.modules.serves(from.domain()))
        else {
            return;
        };
        let observers = self.components.presence_observers().iter();
        let mut observers = observers
            .filter(|(_, permission)| *permission == PresencePermission::Roster)
            .peekable();
        let is_broadcast = matches!(
            presence.kind,
            Kind::Presence(PresenceType::Available | PresenceType::Unavailable)
        );
        if !is_broadcast || observers.peek().is_none() {
            return;
        }
        let contact = self.modules.contacts.contact(&account.bare(), &from.bare());
        if contact.is_ok_and(|contact| contact.is_subscribed_to()) {
            observers
                .for_each(|(domain, _)| self.send_presence_to_component(domain, account, presence));
        }
    }

    /// Sends the presence of `account`, or of its contact, to a component that may see the account.
    /// If no instance of it is connected, the presence is dropped without an error.
    fn send_presence_to_component(&self, domain: &Domain, account: &Jid, presence: &Stanza) {
        let may_see = self.modules.permits_component(domain.as_str(), Act::Manage(&account.bare()));
        if may_see && self.components.balance(domain.as_str()).is_some() {
            let to = Some(domain.clone().into());
            self.router.route_with(Stanza { to, ..presence.clone() }, RouteContext::default());
        }
    }

    /// Handles instances that have connected or disconnected, or that an operator is draining. Some
    /// of this node's sessions may then have a new responsible instance. This method sends the
    /// presence of each of them to its new instance.
    pub(super) fn handle_observer_rows(&self, changes: &[RowChange]) {
        for (domain, _) in self.components.presence_observers() {
            for change in changes {
                let instance_ref = SessionRef { owner: change.owner, number: change.number };
                let candidate = |row| {
                    component_row(row, domain).map(|row| InstanceCandidate::new(instance_ref, row))
                };
                let (old, new) = (candidate(&change.old), candidate(&change.new));
                if old != new {
                    let is_other = |other: &InstanceCandidate| other.instance_ref != instance_ref;
                    self.send_moved_presence(domain, is_other, old);
                }
            }
        }
    }

    /// Sends the presence of this node's sessions to the observer instances on `node`. Each
    /// instance gets the presence of the sessions for which it is responsible.
    ///
    /// Called when `node` becomes reachable. The instances there lack the presence for one of two
    /// reasons:
    /// - Instances on other nodes were responsible for the sessions until now.
    /// - `node` had lost contact with this node, and told its own instances that the sessions were
    ///   unavailable.
    pub(super) fn resend_presence_to_observers_on(&self, node: NodeId) {
        for (domain, _) in self.components.presence_observers() {
            let is_elsewhere = |other: &InstanceCandidate| other.instance_ref.owner != node;
            self.send_moved_presence(domain, is_elsewhere, None);
        }
    }

    /// Sends the presence of each session on this node that has a new responsible instance. Called
    /// after the instances of `domain` have changed.
    ///
    /// To find these sessions, the method rebuilds the old list of instances from two arguments:
    /// - `is_unchanged` selects the instances that are the same before and after the change.
    /// - `former`, if given, adds the old state of an instance that has changed or disconnected.
    fn send_moved_presence(
        &self,
        domain: &Domain,
        is_unchanged: impl Fn(&InstanceCandidate) -> bool,
        former: Option<InstanceCandidate>,
    ) {
        let Some(balance) = self.components.balance(domain.as_str()) else { return };
        let present = balance.candidates().iter();
        let unchanged = present.filter(|candidate| is_unchanged(candidate)).cloned();
        let candidates: Vec<InstanceCandidate> = unchanged.chain(former).collect();
        if candidates == balance.candidates() {
            return;
        }
        let former = Balance::new(balance.policy().clone(), candidates);
        let (to, me) = (Jid::from(domain.clone()), self.router.me());
        let has_moved = move |from: &Jid| {
            balance.differs_from(&former, (Some(from), Some(&to)), me, rand::random())
        };
        self.send_session_presence(domain, Box::new(has_moved));
    }

    /// Sends the presence of all of this node's sessions to all observers. Called after another
    /// node was lost.
    ///
    /// If a session's responsible instance was on the lost node, another instance takes over and
    /// needs the session's presence. This node cannot tell which sessions are affected, so it sends
    /// the presence of all.
    pub(super) fn send_all_presence_to_observers(&self) {
        for (domain, _) in self.components.presence_observers() {
            self.send_session_presence(domain, Box::new(|_| true));
        }
    }

    fn send_session_presence(&self, domain: &Domain, is_selected: SessionFilter) {
        let (Some(service), domain) = (self.this.upgrade(), domain.clone()) else { return };
        spawn(async move {
            let sessions = service.modules.sessions.all_local();
            let selected = sessions.iter().filter(|session| is_selected(session.jid.as_jid()));
            let selected: Vec<&Arc<BoundSession>> = selected.collect();
            for batch in selected.chunks(PRESENCE_BATCH_MAX) {
                for session in batch {
                    // the lock is held, so that the session's next presence follows this one
                    let sent_presence = session.sent_presence();
                    if let Some(last) = &sent_presence.last {
                        service.send_presence_to_component(&domain, session.jid.as_jid(), last);
                    }
                }
                tokio::time::sleep(PRESENCE_BATCH_PAUSE).await;
            }
        });
    }
}

fn component_row<'a>(row: &'a Option<EphemeralRow>, domain: &Domain) -> Option<&'a ComponentRow> {
    match row {
        Some(EphemeralRow::Component(row)) if *row.domain == *domain.as_str() => Some(row),
        _ => None,
    }
}
