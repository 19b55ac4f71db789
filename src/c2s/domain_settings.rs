//! The settings of client streams that differ by domain.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_features::guests::Config as GuestConfig;
use jabiru_router::extension::Modules;
use jabiru_session_manager::per_domain::{DomainSet, PerDomain};
use jabiru_xmpp::jid::Domain;

use crate::negotiation::ClientStreamSettings;
use crate::negotiation::domain_settings::DomainSource;
use crate::registration;

/// The domains at which clients may log in.
#[derive(Debug)]
pub struct ClientDomains {
    /// The served domains, except those whose sessions are being closed because they are removed.
    pub open: DomainSet,
    /// The stream features after authentication, except resource binding, as XML.
    pub features: PerDomain<Bytes>,
    /// The parts of the server.
    pub modules: Arc<Modules>,
}

impl DomainSource for ClientDomains {
    fn is_open(&self, domain: &Domain) -> bool {
        self.open.contains(domain.as_str())
    }

    fn fill(&self, domain: &Domain, settings: &mut ClientStreamSettings) {
        settings.features = self.features.get(domain.as_str()).clone();
        settings.has_guests = self.modules.settings::<GuestConfig>(domain.as_str()).enabled;
        (settings.invitations, settings.registration) = registration::offer(&self.modules, domain);
    }
}
