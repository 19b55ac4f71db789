//! Guests: clients that log in with SASL ANONYMOUS (XEP-0175). A guest has a session and no
//! account. It chats with the accounts and in the rooms of its domain, and can store nothing.
//!
//! A guest can resume its session at any node. While it has no connection, its messages wait, and
//! another user can take its nickname in a room. If the guest does not resume, the waiting messages go
//! back to their senders.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use jabiru_feature_base::domain_keys;
use jabiru_net::connections::address_rate_limiter::AddressRateLimiter;
use jabiru_net::rate_limit::TrafficRateLimit;
use jabiru_router::domains::DomainOwner;
use jabiru_router::extension::Modules;
use jabiru_session_manager::session::{BoundSession, SessionNumber};
use jabiru_util::units::{Size, Span};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Domain, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::{
    BLOCKING, CARBONS, DISCO_INFO, DISCO_ITEMS, EXTERNAL_SERVICES, MAM, MUC_ADMIN, MUC_USER, PING,
    PRIVATE, PUBSUB, ROSTER, SESSION, TIME, VCARD, VCARD4, VERSION,
};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::feature::Feature;

pub(crate) const FEATURE: Feature = Feature {
    create: |setup| {
        let config = setup.config.section::<Config>().clone();
        setup.shared.insert(Guests::new(config, setup.config.component_domains()));
        Ok(())
    },
    domain_keys: domain_keys!("guests", Config: enabled, sessions_max, stanza_bytes_max),
    publish: |settings| settings.publish_section::<Config>(),
    ..Feature::NONE
};

/// What a guest may ask of the server, an account, a room or a service with an IQ `get`.
const QUERIES: [&str; 14] = [
    DISCO_INFO,
    DISCO_ITEMS,
    PING,
    TIME,
    VERSION,
    ROSTER,
    VCARD,
    PUBSUB,
    BLOCKING,
    PRIVATE,
    MAM,
    VCARD4,
    MUC_ADMIN,
    EXTERNAL_SERVICES,
];

/// The same for an IQ `set`. None stores anything for a guest.
const COMMANDS: [&str; 3] = [CARBONS, MAM, SESSION];

/// For how long a guest may send without a pause: enough for what a web client asks at its start.
const BURST: Span = Span::seconds(20);

/// The section `[guests]`. The limits are unmeasured defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether clients may log in as guests.
    pub enabled: bool,
    /// Maximum number of guests of one domain on each node.
    pub sessions_max: usize,
    /// Maximum number of logins of guests from one IP address in `per_address_interval`.
    pub per_address_max: u32,
    /// See `per_address_max`.
    pub per_address_interval: Span,
    /// Maximum size of a guest's stanza.
    pub stanza_bytes_max: Size,
    /// How many stanzas the server reads from a guest in a second.
    pub stanzas_per_second_max: u32,
    /// How many bytes the server reads from a guest in a second.
    pub bytes_per_second_max: Size,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enabled: false,
            sessions_max: 1_000,
            per_address_max: 20,
            per_address_interval: Span::seconds(600),
            stanza_bytes_max: Size::kibibytes(16),
            stanzas_per_second_max: 5,
            bytes_per_second_max: Size::kibibytes(4),
        }
    }
}

impl Config {
    /// The keys with invalid values, each with the reason.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let amounts = [
            ("guests.sessions_max", self.sessions_max == 0),
            ("guests.per_address_max", self.per_address_max == 0),
            ("guests.per_address_interval", self.per_address_interval.get().is_zero()),
            ("guests.stanza_bytes_max", self.stanza_bytes_max.bytes() == 0),
            ("guests.stanzas_per_second_max", self.stanzas_per_second_max == 0),
            ("guests.bytes_per_second_max", self.bytes_per_second_max.bytes() == 0),
        ];
        let zero = amounts.into_iter().filter(|(_, is_zero)| *is_zero);
        zero.map(|(key, _)| (key, "guests always have limits: it cannot be 0".into())).collect()
    }
}

/// Admits guests, and decides what they may send.
#[derive(Debug)]
pub struct Guests {
    config: Config,
    /// The domains of all components.
    components: Vec<Domain>,
    logins: AddressRateLimiter,
    /// The sessions of each domain's guests. Those that have ended go when the list is full.
    sessions: Mutex<HashMap<Box<str>, Vec<SessionNumber>>>,
}

impl Guests {
    /// The state of a node without guests.
    pub fn new(config: Config, components: Vec<Domain>) -> Arc<Self> {
        let logins =
            AddressRateLimiter::new(config.per_address_max, config.per_address_interval.get());
        Arc::new(Self { config, components, logins, sessions: Mutex::default() })
    }

    /// The state in [`Modules::shared`].
    ///
    /// # Panics
    /// If the server has not put it there.
    pub fn of(modules: &Modules) -> &Arc<Self> {
        modules.shared.get().expect("the server creates the state of guests")
    }

    /// The rate at which the server reads from a guest.
    pub fn rate(&self) -> TrafficRateLimit {
        TrafficRateLimit {
            bytes_per_second_max: self.config.bytes_per_second_max,
            stanzas_per_second_max: self.config.stanzas_per_second_max,
            burst: BURST,
        }
    }

    /// Calls `bind` for the session of a guest at `address`, if the limits allow another one.
    ///
    /// # Errors
    /// `resource-constraint`, or the error of `bind`.
    pub fn admit(
        &self,
        modules: &Modules,
        (guest, address): (&BareJid, IpAddr),
        bind: impl FnOnce() -> Result<Arc<BoundSession>, StanzaError>,
    ) -> Result<Arc<BoundSession>, StanzaError> {
        let refusal = |text| StanzaError::from(StanzaCondition::ResourceConstraint).with_text(text);
        let sessions_max = modules.settings::<Config>(guest.domain()).sessions_max;
        let mut domains = self.sessions.lock();
        let sessions = domains.entry(guest.domain().into()).or_default();
        if sessions.len() >= sessions_max {
            sessions.retain(|number| modules.sessions.local(*number).is_some());
        }
        if sessions.len() >= sessions_max {
            return Err(refusal("there are too many guests: try again later"));
        }
        let counted = self.logins.acquire(address, Instant::now());
        counted.map_err(|_| refusal("too many guests have come from your address"))?;
        bind().inspect(|session| sessions.push(session.number))
    }

    /// Counts a session that a guest has resumed. It is never refused, because it was admitted before.
    pub fn note_resumed(&self, modules: &Modules, session: &BoundSession) {
        let mut domains = self.sessions.lock();
        let sessions = domains.entry(session.jid.as_jid().domain().into()).or_default();
        sessions.retain(|one| *one != session.number && modules.sessions.local(*one).is_some());
        sessions.push(session.number);
    }

    /// The error for a stanza that a guest of `domain` may not send.
    pub fn refusal(&self, modules: &Modules, domain: &str, stanza: &Stanza) -> Option<StanzaError> {
        let refusal = |condition, text| Some(StanzaError::from(condition).with_text(text));
        let id_bytes = stanza.id.as_deref().map_or(0, str::len);
        let bytes = stanza.payload.len() + stanza.extra.len() + id_bytes;
        if bytes > modules.settings::<Config>(domain).stanza_bytes_max.bytes() {
            return refusal(
                StanzaCondition::PolicyViolation,
                "the stanza is too large for a guest",
            );
        }
        if stanza.to.iter().chain(&invited(stanza)).any(|to| !belongs_to(modules, to, domain)) {
            return refusal(StanzaCondition::NotAllowed, "a guest cannot write to other domains");
        }
        match is_allowed(&self.components, stanza) {
            true => None,
            false => refusal(StanzaCondition::NotAllowed, "this needs an account"),
        }
    }
}

/// Whether `to` is in `domain`, is one of its rooms, or is at a service below `domain`. If that
/// service turns out to be another server, federation refuses the stanza.
fn belongs_to(modules: &Modules, to: &Jid, domain: &str) -> bool {
    let rooms = &modules.settings::<DomainOwner>(domain).muc_domains;
    modules.owner_of(to.domain()) == Some(domain) || rooms.iter().any(|one| **one == *to.domain())
}

/// The addresses to which a room would pass on a message's invitations, or its refusal of one.
fn invited(stanza: &Stanza) -> Vec<Jid> {
    let elements = stanza.elements().unwrap_or_default();
    let requests = elements.iter().filter(|x| x.is("x", MUC_USER)).flat_map(Element::elements);
    requests.filter_map(|request| Jid::parse(request.attribute("to")?).ok()).collect()
}

fn is_allowed(components: &[Domain], stanza: &Stanza) -> bool {
    // a component decides for itself what it does for guests
    let is_component = |to: &Jid| components.iter().any(|one| one.as_str() == to.domain());
    if stanza.kind.is_request() && stanza.to.iter().any(is_component) {
        return true;
    }
    // clients answer requests to a full JID, such as those that set up a call
    let is_for_client =
        stanza.to.as_ref().is_some_and(|to| to.local().and(to.resource()).is_some());
    let is_in = |all: &[&str]| stanza.child.as_ref().is_some_and(|child| all.contains(&&*child.ns));
    match stanza.kind {
        Kind::Iq(IqType::Get) => is_for_client || is_in(&QUERIES),
        Kind::Iq(IqType::Set) => is_for_client || is_in(&COMMANDS),
        kind => !kind.is_subscription(),
    }
}
