//! Creates the handler of client connections from the configuration.

use std::sync::Arc;

use jabiru_accounts::auth::Abilities;
use jabiru_accounts::cluster_secret::ClusterSecret;
use jabiru_accounts::sha1_accounts::Sha1Accounts;
use jabiru_admin::Admin;
use jabiru_c2s::client_certificates::ClientAuthorities;
use jabiru_c2s::domain_settings::ClientDomains;
use jabiru_c2s::listener::{C2sListener, C2sModules};
use jabiru_c2s::negotiation::domain_settings::DomainLookup;
use jabiru_c2s::negotiation::{ClientStreamSettings, ExternalAccountDomain};
use jabiru_feature_base::setup::provided;
use jabiru_net::connections::address_limiter::AddressLimiter;
use jabiru_net::tls::Certificates;
use jabiru_router::extension::Modules;
use jabiru_xmpp::jid::Domain;

use crate::config::Config;
use crate::server::domains::ServedDomains;
use crate::server::errors::ServerStartError;

/// Creates the handler, which also answers other nodes' requests for streams.
pub(super) fn new_handler(
    config: &Config,
    admin: &Admin,
    domains: &ServedDomains,
    certificates: &Arc<Certificates>,
    sha1_accounts: &Arc<Sha1Accounts>,
) -> Result<Arc<C2sListener>, ServerStartError> {
    let cluster_secret: Arc<ClusterSecret> = provided(&admin.modules.shared);
    let c2s = Arc::new(C2sListener::new(
        config.c2s.clone(),
        client_stream_settings(config, &cluster_secret, &admin.modules, domains),
        C2sModules {
            client_authorities: ClientAuthorities::read(
                &config.c2s.client_certificate_authorities,
            )?,
            accounts: Arc::clone(&admin.modules.accounts),
            cluster_secret,
            sha1_accounts: Arc::clone(sha1_accounts),
            sessions: Arc::clone(&admin.sessions),
            router: Arc::clone(&admin.router),
            cluster: Arc::clone(&admin.cluster),
            draining: Arc::clone(&admin.draining),
            addresses: AddressLimiter::new(
                &config.c2s.per_address,
                (config.register.per_address_max, config.register.per_address_interval.get()),
            )
            .with_blocks(provided(&admin.modules.shared)),
            certificates: Arc::clone(certificates),
            uploads: Arc::clone(&admin.uploads),
        },
    )?);
    c2s.serve_other_nodes();
    Ok(c2s)
}

fn client_stream_settings(
    config: &Config,
    cluster_secret: &ClusterSecret,
    modules: &Arc<Modules>,
    domains: &ServedDomains,
) -> ClientStreamSettings {
    let (open, features) = (domains.open.clone(), domains.stream_features.clone());
    let source = ClientDomains { open, features, modules: Arc::clone(modules) };
    let accounts = &modules.accounts;
    let first_domain = config.domains().into_iter().take(1).collect();
    let external_domains = accounts.auth_services().domains().filter_map(|(domain, directory)| {
        let Abilities { registers: can_register, takes_tokens: accepts_tokens } =
            directory.abilities();
        Some(ExternalAccountDomain {
            domain: Domain::parse(domain).ok()?,
            can_register,
            accepts_tokens,
        })
    });
    ClientStreamSettings {
        require_tls: config.c2s.require_tls,
        mechanisms: config.sasl.mechanisms.clone(),
        has_sha512_keys: config.sasl.has_sha512_keys(),
        attempts_max: config.c2s.authentication_attempts_max,
        iterations: config.sasl.iterations,
        lookup: DomainLookup::Pending(Arc::new(source)),
        external_domains: external_domains.collect(),
        has_tokens: !config.c2s.token_time_max.get().is_zero(),
        ..ClientStreamSettings::new(first_domain, *cluster_secret.secret())
    }
}
