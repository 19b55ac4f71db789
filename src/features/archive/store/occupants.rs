//! Recognises the private messages of occupants in the archive of an account.

use jabiru_router::extension::Modules;
use jabiru_session_manager::per_domain::DomainSet;
use jabiru_xml::view::Inspect;
use jabiru_xmpp::namespaces::MUC_USER;

/// Tells the occupants of rooms from the devices of accounts.
#[derive(Debug)]
pub(super) struct OccupantRule {
    domains: DomainSet,
    muc_domains: DomainSet,
}

impl OccupantRule {
    pub(super) fn new(modules: &Modules) -> Self {
        Self { domains: modules.domains.clone(), muc_domains: modules.muc_domains.clone() }
    }

    /// Whether a party at `domain` is an occupant, in a message with these children. Any sender can add
    /// the mark of a private message, so it counts only where the address may be that of a room.
    pub(super) fn is_occupant<E: Inspect>(&self, domain: &str, children: &[E]) -> bool {
        let is_mark = |child: &E| child.is("x", MUC_USER) && child.elements().next().is_none();
        self.muc_domains.contains(domain)
            || !self.domains.contains(domain) && children.iter().any(is_mark)
    }
}
