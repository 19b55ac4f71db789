//! Creates the protection against spam and abuse from the configuration.

use std::sync::Arc;

use jabiru_features::abuse::{AbuseFilter, AbuseTables, LocalEntities};
use jabiru_session_manager::contacts::ContactStore;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;

use crate::config::Config;
use crate::server::domain_names;
use crate::server::operator_settings::admins;

/// Creates the filter that applies the rules in `[abuse]`.
pub(super) fn new_abuse(
    config: &Config,
    (durable, contacts, sessions): (&Arc<DurableTables>, &Arc<ContactStore>, &Arc<SessionRegistry>),
) -> Arc<AbuseFilter> {
    let components = config.component.all_domains();
    let local_entities = LocalEntities {
        domains: domain_names(&config.domains()),
        conferences: domain_names(&config.muc_domains()),
        components: components.map(|(domain, _)| domain.as_str().into()).collect(),
        admins: admins(config).collect(),
        proxies: config.c2s.proxy_protocol.trusted.clone(),
    };
    let tables = AbuseTables {
        durable: Arc::clone(durable),
        contacts: Arc::clone(contacts),
        sessions: Arc::clone(sessions),
    };
    AbuseFilter::new(config.abuse.clone(), local_entities, tables)
}
