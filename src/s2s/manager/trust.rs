//! How other servers are authenticated, and which certificates this server presents: shared by
//! outgoing links and the listener for incoming streams.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use jabiru_cluster::secret::keyring::Keyring;
use jabiru_features::feature::RemoteBlocks;
use jabiru_net::peer_certificate::{self, Roots, S2sCertificateError};
use jabiru_net::peer_tls::{self, PeerTlsInfo};
use jabiru_net::tls::Certificates;
use jabiru_session_manager::per_domain::PerDomain;
use jabiru_xmpp::jid::Domain;
use parking_lot::Mutex;
use rand::TryRng;
use rustls::ClientConfig;
use rustls::pki_types::UnixTime;

use crate::manager::config::Config;
use crate::manager::dane::{self, DaneResult, PresentedCertificate, Tlsa};
use crate::manager::endpoint::S2sTlsMode;
use crate::manager::federation_rules::FederationRules;
use crate::negotiation::dialback_key::DialbackSecrets;
use crate::negotiation::{S2sEnvironment, S2sPolicy};

/// Limit for the remaining validity of a peer's certificate. A stream ends when the certificate
/// expires, or after this time if that is earlier. This is an unmeasured default, longer than
/// streams last in practice.
const VALIDITY_MAX: Duration = Duration::from_secs(366 * 86_400);

/// Returns whether this server serves a domain at the moment.
pub type ServesDomain = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// The settings, certificates and keys for mutual authentication between this server and other
/// servers.
pub struct Trust {
    /// The configuration as it was when this server started, with normalised domains. The lists of
    /// allowed and blocked domains can change later: see [`Trust::policy`].
    pub config: Config,
    /// The current rules of the local domains. Without them, those of `config` hold for all.
    rules: OnceLock<PerDomain<FederationRules>>,
    certificates: Arc<Certificates>,
    keyring: Arc<Keyring>,
    roots: Roots,
    serves: ServesDomain,
    /// The served domains that another server may have too, and then keeps.
    yielded: std::sync::OnceLock<ServesDomain>,
    /// The largest stanza that this server accepts from other servers, in bytes.
    stanza_bytes_max: usize,
    /// Domains blocked by commands or through the API. `None` in `jabiru check`, which runs no
    /// node.
    blocked_servers: Option<Arc<dyn RemoteBlocks>>,
    /// Cached TLS configurations for outgoing connections, by local domain and TLS mode (STARTTLS
    /// or direct TLS). There are at most two for each local domain.
    client_configs: Mutex<HashMap<(Domain, S2sTlsMode), Arc<ClientConfig>>>,
}

/// What this server knows about the identity of the peer of one connection.
#[derive(Debug, Clone)]
pub struct S2sPeerTrust {
    trust: Arc<Trust>,
    tls_info: Option<PeerTlsInfo>,
    /// The domain whose TLSA records were compared with the peer's certificate, and the result;
    /// `None` if there was no comparison.
    dane_result: Option<(Domain, DaneResult)>,
}

impl Trust {
    /// Creates the authentication settings. The domains in `config` must be normalised.
    pub fn new(
        config: Config,
        certificates: Arc<Certificates>,
        keyring: Arc<Keyring>,
        roots: Roots,
        serves: ServesDomain,
        stanza_bytes_max: usize,
        blocked_servers: Option<Arc<dyn RemoteBlocks>>,
    ) -> Arc<Self> {
        let client_configs = Mutex::default();
        Arc::new(Self {
            config,
            rules: OnceLock::new(),
            certificates,
            keyring,
            roots,
            serves,
            yielded: std::sync::OnceLock::new(),
            stanza_bytes_max,
            blocked_servers,
            client_configs,
        })
    }

    /// Names the served domains as which another server may authenticate.
    pub fn set_yielded(&self, is_yielded: ServesDomain) {
        let _ = self.yielded.set(is_yielded);
    }

    /// The current authentication rules for another server; `None` if no local domain may have
    /// connections with that server.
    pub fn policy(&self, theirs: &Domain) -> Option<S2sPolicy> {
        let is_blocked = self
            .blocked_servers
            .as_ref()
            .is_some_and(|blocked| blocked.has_server(theirs.as_str()));
        let allows = |rules: &FederationRules| rules.allows(theirs.as_str());
        let is_allowed = allows(self.rules().general()) || self.rules().values().any(allows);
        (self.config.enabled && is_allowed && !is_blocked).then(|| self.config.requirements(theirs))
    }

    /// Makes the rules of the local domains replace those of `config`. Must be called before the
    /// first connection.
    pub fn follow(&self, rules: &PerDomain<FederationRules>) {
        self.rules.get_or_init(|| rules.clone());
    }

    /// With which servers each local domain exchanges stanzas.
    pub fn rules(&self) -> &PerDomain<FederationRules> {
        self.rules.get_or_init(|| PerDomain::new(self.config.federation_rules()))
    }

    /// Checks whether the peer's certificate is valid for a domain at the moment.
    ///
    /// # Errors
    /// [`S2sCertificateError`]: why the certificate is not valid for the domain.
    pub fn verify_certificate(
        &self,
        tls_info: &PeerTlsInfo,
        theirs: &Domain,
    ) -> Result<(), S2sCertificateError> {
        self.roots.verify_domain(&tls_info.chain, theirs, UnixTime::now())
    }

    /// The TLS configuration of a connection that this server opens for a local domain.
    ///
    /// # Errors
    /// The crypto provider lacks TLS 1.2 or 1.3.
    pub fn client_config(
        &self,
        ours: &Domain,
        tls_mode: S2sTlsMode,
    ) -> Result<Arc<ClientConfig>, rustls::Error> {
        let mut configs = self.client_configs.lock();
        let key = (ours.clone(), tls_mode);
        if let Some(config) = configs.get(&key) {
            return Ok(Arc::clone(config));
        }
        let alpn: &[&[u8]] = match tls_mode {
            S2sTlsMode::DirectTls => &[peer_tls::ALPN],
            S2sTlsMode::StartTls => &[],
        };
        let config = peer_tls::client_config(&self.certificates, ours.as_str(), alpn)?;
        configs.insert(key, Arc::clone(&config));
        Ok(config)
    }

    /// Whether `domain` belongs to this server at the moment, so that other servers may send
    /// stanzas to it.
    pub fn serves(&self, domain: &str) -> bool {
        (self.serves)(domain)
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust").field("roots", &self.roots.count()).finish_non_exhaustive()
    }
}

impl S2sPeerTrust {
    /// Creates the state of a new connection: without TLS, nothing is known about the peer's
    /// identity.
    pub fn plain(trust: Arc<Trust>) -> Self {
        Self { trust, tls_info: None, dane_result: None }
    }

    /// Records the result of the TLS handshake.
    pub fn set_tls_info(&mut self, tls_info: PeerTlsInfo) {
        self.tls_info = Some(tls_info);
    }

    /// Checks the peer's certificate against the TLSA records of `host`, a host of the domain
    /// `theirs`. Remembers the result for this connection.
    pub fn verify_dane(&mut self, records: &[Tlsa], theirs: &Domain, host: &str) -> DaneResult {
        let chain = self.tls_info.as_ref().map_or(&[][..], |tls_info| &tls_info.chain[..]);
        let presented = PresentedCertificate { chain, domain: theirs, host };
        let result =
            dane::verify_certificate(records, &self.trust.roots, presented, UnixTime::now());
        self.dane_result = Some((theirs.clone(), result));
        result
    }

    /// When the peer's certificate expires. The stream must be closed then (RFC 6120 §13.7.2.3).
    /// `None` if the peer has presented no certificate, or if the certificate's expiry does not
    /// matter because of [`DaneResult::EndEntityMatch`].
    pub fn certificate_expiry(&self) -> Option<Instant> {
        if let Some((_, DaneResult::EndEntityMatch)) = self.dane_result {
            return None;
        }
        let validity =
            peer_certificate::remaining_validity(&self.tls_info.as_ref()?.chain, UnixTime::now())?;
        // `None` if the time is too far in the future for the clock
        Instant::now().checked_add(validity.min(VALIDITY_MAX))
    }

    /// The result of the TLS handshake; `None` for a connection without TLS.
    pub fn tls_info(&self) -> Option<&PeerTlsInfo> {
        self.tls_info.as_ref()
    }
}

impl S2sEnvironment for S2sPeerTrust {
    fn serves(&self, domain: &str) -> bool {
        self.trust.serves(domain)
    }

    fn owns(&self, domain: &str) -> bool {
        self.serves(domain)
            && !self.trust.yielded.get().is_some_and(|is_yielded| is_yielded(domain))
    }

    fn policy(&self, theirs: &Domain) -> Option<S2sPolicy> {
        self.trust.policy(theirs)
    }

    fn allows(&self, ours: &Domain, theirs: &Domain) -> bool {
        self.trust.rules().get(ours.as_str()).allows(theirs.as_str())
    }

    fn has_valid_certificate(&self, theirs: &Domain) -> bool {
        match &self.dane_result {
            Some((domain, DaneResult::EndEntityMatch | DaneResult::ChainMatch))
                if domain == theirs =>
            {
                return true;
            }
            Some((_, DaneResult::NoMatch)) => return false,
            Some(_) | None => {}
        }
        let tls_info = self.tls_info.as_ref();
        tls_info.is_some_and(|tls_info| self.trust.verify_certificate(tls_info, theirs).is_ok())
    }

    fn dialback_secrets(&self) -> DialbackSecrets {
        DialbackSecrets::new(self.trust.keyring.dialback_keys())
    }

    fn new_stream_id(&self) -> String {
        let mut bytes = [0; 16];
        rand::rngs::SysRng.try_fill_bytes(&mut bytes).expect("the kernel gives random bytes");
        format!("{:032x}", u128::from_be_bytes(bytes))
    }

    fn resume_seconds_max(&self) -> u64 {
        self.trust.config.resume_time_max.get().as_secs()
    }

    fn stanza_bytes_max(&self) -> usize {
        self.trust.stanza_bytes_max
    }
}
