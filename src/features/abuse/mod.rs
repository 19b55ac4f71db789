//! Protection against spam and abuse: rules for what strangers send, lists of known spammers,
//! blocks that operators set, and abuse reports that users make.
//!
//! A sender is a stranger to an account if the account neither has the sender in its roster nor has
//! written to the sender. `features/abuse/reporting` applies the rules to stanzas.
//!
//! The rules do not limit typing notifications, receipts and calls. For `strangers_max`, a room on
//! another server counts as one stranger.

mod account_end;
pub mod actions;
pub mod block_table;
pub mod blocks;
pub mod config;
mod contacted;
mod content;
mod metrics;
pub mod reporting;
pub mod reports;
mod requested;
pub mod rules;
mod spammer_file;
mod spammer_lists;
pub mod spammers;
mod strangers;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_accounts::contact::Contact;
use jabiru_accounts::contacts::ContactStore;
use jabiru_accounts::guests::is_guest;
use jabiru_feature_base::domain_keys;
use jabiru_feature_base::setup::{Setup, SetupError, provided};
use jabiru_host::thread::spawn_blocking;
use jabiru_net::connections::address_limiter::BlockedAddresses;
use jabiru_net::network::Network;
use jabiru_router::domains::Administrators;
use jabiru_router::extension::Modules;
use jabiru_router::extension::reach::inviter;
use jabiru_session_manager::description::Description;
use jabiru_session_manager::per_domain::{DomainSet, PerDomain};
use jabiru_session_manager::session::SessionNumber;
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::TableSchema;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::supervision::spawn_critical;
use jabiru_util::{debug, info, warn};
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError, StreamCondition, StreamError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType, PresenceType, StanzaClass};
use jabiru_xmpp::namespaces::{CLIENT, MUC_USER};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::RwLock;

use crate::abuse::blocks::OperatorBlocks;
use crate::abuse::config::{Config, SpammerList};
use crate::abuse::contacted::ContactedAddresses;
use crate::abuse::reports::AbuseReports;
use crate::abuse::rules::{StrangerRules, strictest};
use crate::abuse::spammers::{ProtectedAddresses, Spammers};
use crate::abuse::strangers::{CheckedStanza, StrangerLimits, is_answer};
use crate::feature::{Feature, RemoteBlocks};

pub(crate) const FEATURE: Feature = Feature {
    tables: TABLES,
    declare: actions::declare,
    create,
    reload: Some(("abuse", |_, effective, new| {
        effective.set_section(new.section::<Config>().clone())
    })),
    domains_changed: |modules| AbuseFilter::of(modules).apply_settings(),
    domain_keys: domain_keys!("abuse", Config:
        messages_max, accounts_max, strangers_max, messages, links, files, own_accounts, exempt,
    ),
    publish: |settings| settings.publish(|config| StrangerRules::new(config.section())),
    ..Feature::NONE
};

fn create(setup: &mut Setup<'_>) -> Result<(), SetupError> {
    let components = setup.config.component_domains();
    let local = LocalEntities {
        domains: setup.domains.clone(),
        conferences: setup.muc_domains.clone(),
        components: components.iter().map(|domain| domain.as_str().into()).collect(),
        admins: setup.administrators.clone(),
        proxies: setup.config.trusted_proxies().to_vec(),
    };
    let tables = AbuseTables {
        durable: Arc::clone(setup.durable),
        contacts: provided(&setup.shared),
        sessions: Arc::clone(setup.sessions),
    };
    let filter = AbuseFilter::new(provided(&setup.shared), local, tables);
    setup.shared.insert::<Arc<dyn BlockedAddresses>>(Arc::<AbuseFilter>::clone(&filter));
    setup.shared.insert::<Arc<dyn RemoteBlocks>>(Arc::<AbuseFilter>::clone(&filter));
    setup.shared.insert(filter);
    Ok(())
}

/// How often a node checks for changes to the operators' blocks and to the lists of spammers. This
/// is an unmeasured default.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How often old reports are removed.
const REPORT_CLEANUP_INTERVAL: Duration = Duration::from_secs(3_600);

/// This server's domains, the JIDs of its administrators, and the IP addresses of its load
/// balancers. The server uses them to recognise local stanzas, and to avoid blocking itself.
#[derive(Debug, Default)]
pub struct LocalEntities {
    /// Domains whose accounts this server hosts (`[server] domains`).
    pub domains: DomainSet,
    /// Domains of this server's chat rooms.
    pub conferences: DomainSet,
    /// Domains of this server's components.
    pub components: BTreeSet<Box<str>>,
    /// The accounts of administrators.
    pub admins: Administrators,
    /// Networks of the load balancers and reverse proxies through which clients connect.
    pub proxies: Vec<Network>,
}

/// The tables and stores that [`AbuseFilter`] reads.
#[derive(Debug)]
pub struct AbuseTables {
    /// The replicated tables on disk, with the blocks, the reports and the lists of spammers.
    pub durable: Arc<DurableTables>,
    /// Rosters and subscriptions.
    pub contacts: Arc<ContactStore>,
    /// The client sessions of this node.
    pub sessions: Arc<SessionRegistry>,
}

/// Filters stanzas by the blocks of operators, the lists of spammers and the limits for strangers.
#[derive(Debug)]
pub struct AbuseFilter {
    /// Domains, administrators and load balancers of this server.
    pub local: LocalEntities,
    /// Blocks that operators have set.
    pub blocks: OperatorBlocks,
    /// Reports of abuse that users have made.
    pub reports: AbuseReports,
    spammers: Spammers,
    strangers: StrangerLimits,
    contacted: ContactedAddresses,
    queried: requested::QueriedArchives,
    rules: RwLock<Arc<AbuseRules>>,
    by_domain: PerDomain<StrangerRules>,
    /// Whether any domain forbids strangers to send links or files.
    forbids_content: AtomicBool,
    tables: AbuseTables,
}

/// The general section `[abuse]`. `protected` has its exempt addresses, and this server's domains
/// and administrators. When a list of spammers is loaded, entries for these addresses are left out.
#[derive(Debug)]
struct AbuseRules {
    config: Config,
    protected: ProtectedAddresses,
}

/// What happens to a stanza that was checked for spam.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbuseVerdict {
    /// The stanza is routed.
    Pass,
    /// The stanza is returned to its sender, with an error.
    Refuse(AbuseRefusal),
    /// The stanza is dropped silently, because an error reply to this kind of stanza is forbidden
    /// or unnecessary.
    Drop,
}

/// The tables of blocks, reports, spammers and contacted addresses.
pub const TABLES: &[TableSchema] = &[
    block_table::SERVERS.schema(),
    block_table::ADDRESSES.schema(),
    contacted::CONTACTED.schema(),
    reports::REPORTS.schema(),
    spammers::SPAMMERS.schema(),
];

/// Why a stanza is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbuseRefusal {
    /// An operator has blocked the sender.
    Blocked,
    /// The sender is in a list of spammers.
    Listed,
    /// The sender is a stranger who has reached the daily limit of messages to this recipient, and
    /// the recipient has not answered.
    Unanswered,
    /// Strangers may not send messages.
    Messages,
    /// Strangers may not send links.
    Links,
    /// Strangers may not send files.
    Files,
    /// A guest's private message in a room has a link or a file, which strangers may not send.
    GuestInRoom,
    /// The sender has contacted too many accounts that do not know the sender.
    Accounts,
    /// Too many strangers have written to the recipient.
    Strangers,
    /// The store cannot say whether the recipient knows the sender, or what operators have blocked.
    Unreadable,
}

impl AbuseRefusal {
    /// The value of the label `reason` in metrics.
    pub fn metric_label(self) -> &'static str {
        match self {
            Self::Blocked => "blocked",
            Self::Listed => "listed",
            Self::Unanswered | Self::Messages => "unanswered",
            Self::Links | Self::GuestInRoom => "links",
            Self::Files => "files",
            Self::Accounts => "accounts",
            Self::Strangers => "strangers",
            Self::Unreadable => "unreadable",
        }
    }

    /// The error for the sender. Clients show its text.
    pub fn error(self) -> StanzaError {
        let (kind, text) = match self {
            Self::Unreadable => {
                return StanzaError::from(StanzaCondition::InternalServerError)
                    .with_type(ErrorType::Wait);
            }
            Self::Blocked => {
                (ErrorType::Cancel, "the administrators of this server have blocked this address")
            }
            Self::Listed => {
                (ErrorType::Cancel, "the sender is in a list of spammers that this server uses")
            }
            Self::Unanswered => {
                (ErrorType::Wait, "the recipient does not know you: wait for an answer")
            }
            Self::Messages => {
                (ErrorType::Cancel, "the recipient does not know you: ask to become a contact")
            }
            Self::Links => (
                ErrorType::Modify,
                "the recipient does not know you: send no links until it answers",
            ),
            Self::Files => (
                ErrorType::Modify,
                "the recipient does not know you: send no files until it answers",
            ),
            Self::GuestInRoom => {
                (ErrorType::Modify, "a guest cannot send this link or file to an occupant")
            }
            Self::Accounts => (
                ErrorType::Wait,
                "you write to too many people who do not know you: try again later",
            ),
            Self::Strangers => {
                (ErrorType::Wait, "too many strangers write to this account: try again later")
            }
        };
        StanzaError::from(StanzaCondition::PolicyViolation).with_type(kind).with_text(text)
    }
}

impl AbuseRules {
    fn new(config: Config, local: &LocalEntities) -> Arc<Self> {
        let own = [&local.domains, &local.conferences, &local.admins.all].into_iter().flatten();
        let protected = own.chain(&local.components).cloned().chain(config.exempt()).collect();
        Arc::new(Self { config, protected: ProtectedAddresses::new(protected) })
    }
}

impl BlockedAddresses for AbuseFilter {
    fn is_blocked(&self, address: IpAddr) -> bool {
        self.blocks.has_address(address)
    }
}

impl RemoteBlocks for AbuseFilter {
    fn has_server(&self, domain: &str) -> bool {
        self.blocks.servers.is_blocked(domain)
    }

    fn refusal(&self, to: &Jid) -> Option<StanzaError> {
        self.blocks.refusal(to).map(AbuseRefusal::error)
    }
}

impl AbuseFilter {
    /// Returns the filter that the server has stored in `modules` at its start.
    ///
    /// # Panics
    /// If it is not in [`Modules::shared`].
    pub fn of(modules: &Modules) -> &Arc<Self> {
        modules.shared.get().expect("the server adds the filter when it starts")
    }

    /// Creates the filter, and starts its tasks. Must be called within a Tokio runtime.
    pub fn new(
        by_domain: PerDomain<StrangerRules>,
        local: LocalEntities,
        tables: AbuseTables,
    ) -> Arc<Self> {
        let (contacted, mut queue) = ContactedAddresses::new(Arc::clone(&tables.durable));
        let filter = Arc::new(Self {
            blocks: OperatorBlocks::new(&tables.durable),
            reports: AbuseReports::new(Arc::clone(&tables.durable)),
            spammers: Spammers::default(),
            strangers: StrangerLimits::new(Instant::now()),
            contacted,
            queried: requested::QueriedArchives::default(),
            rules: RwLock::new(AbuseRules::new(by_domain.general().config.clone(), &local)),
            by_domain,
            forbids_content: AtomicBool::default(),
            local,
            tables,
        });
        filter.apply_settings();
        let worker = Arc::clone(&filter);
        spawn_critical("contacted addresses", async move {
            while let Some((account, other)) = queue.recv().await {
                if !worker.is_contact(&account, &other).unwrap_or(true) {
                    worker.contacted.store((account, other)).await;
                }
            }
        });
        spawn_critical("blocks and lists of spammers", Arc::clone(&filter).run_maintenance());
        filter
    }

    /// Must be called after a reload has changed the settings or the domains.
    pub fn apply_settings(&self) {
        let forbids_content = self.by_domain.values().any(|rules| rules.config.forbids_content());
        self.forbids_content.store(forbids_content, Ordering::Release);
        *self.rules.write() = AbuseRules::new(self.by_domain.general().config.clone(), &self.local);
    }

    fn rules(&self) -> Arc<AbuseRules> {
        Arc::clone(&self.rules.read())
    }

    /// The real-time lists of spammers that are configured.
    pub fn spammer_lists(&self) -> Vec<SpammerList> {
        self.rules().config.spammer_lists.clone()
    }

    /// Decides what happens to a stanza from another server or a component.
    pub fn check_incoming(&self, stanza: &Stanza) -> AbuseVerdict {
        let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else { return AbuseVerdict::Pass };
        if let Some(refusal) = self.blocks.refusal(from) {
            return self.refuse(stanza, to, refusal);
        }
        let rules = self.by_domain.get(to.domain());
        // an invitation that a room passes on may be for an account of any domain
        let limits_strangers =
            rules.config.limits_strangers() || self.forbids_content.load(Ordering::Acquire);
        let is_for_room = self.local.conferences.contains(to.domain());
        let is_checked = match stanza.kind {
            Kind::Message(MessageType::Chat | MessageType::Normal | MessageType::Headline) => true,
            Kind::Presence(PresenceType::Subscribe) | Kind::Iq(IqType::Get | IqType::Set) => true,
            Kind::Message(MessageType::Groupchat) | Kind::Presence(PresenceType::Available) => {
                is_for_room
            }
            _ => false,
        };
        let is_for_account = to.local().is_some() && self.local.domains.contains(to.domain());
        if !is_checked
            || !(is_for_room || is_for_account)
            || !(limits_strangers || self.spammers.has_entries())
            || self.is_local_domain(from.domain())
        {
            return AbuseVerdict::Pass;
        }
        if rules.exempts(from, to) {
            return AbuseVerdict::Pass;
        }
        if self.spammers.has(from) {
            match if is_for_account { self.knows(to, from) } else { Ok(false) } {
                Ok(true) => {}
                Ok(false) => return self.refuse(stanza, to, AbuseRefusal::Listed),
                Err(refusal) => return self.refuse(stanza, to, refusal),
            }
        }
        if is_for_room {
            return self.check_invitations(stanza, from, to);
        }
        if !rules.config.limits_strangers()
            || matches!(stanza.kind, Kind::Iq(_))
            || self.is_archive_result_for_session(stanza, to)
        {
            return AbuseVerdict::Pass;
        }
        let checked = CheckedStanza { stanza, from, to, is_recipient_local: true };
        let knows = || self.knows(to, from);
        match self.strangers.check(&rules.config, checked, knows, Instant::now()) {
            Ok(()) => AbuseVerdict::Pass,
            Err(refusal) => self.refuse(stanza, to, refusal),
        }
    }

    /// Decides what happens to a stanza from an account of this server. Also records that the
    /// account has written to the recipient, so that the recipient's replies are not treated as
    /// coming from a stranger.
    pub fn check_outgoing(&self, stanza: &Stanza) -> AbuseVerdict {
        let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else { return AbuseVerdict::Pass };
        let is_recipient_local = self.local.domains.contains(to.domain());
        let sender = self.by_domain.get(from.domain());
        let recipient = if is_recipient_local { self.by_domain.get(to.domain()) } else { sender };
        let limits_local_accounts = sender.limits_own_accounts() || recipient.limits_own_accounts();
        // guests are strangers, until an account answers them
        let concerns_guest = || {
            is_guest(from.as_str())
                || is_guest(to.as_str())
                    && (sender.config.forbids_content() || sender.config.messages_max > 0)
        };
        if is_recipient_local && !limits_local_accounts && !concerns_guest() {
            return AbuseVerdict::Pass;
        }
        let (is_message, is_limited) = match stanza.kind {
            // clients show the text of an error
            Kind::Message(MessageType::Error) if is_recipient_local && to.local().is_some() => {
                let elements = stanza.elements().unwrap_or_default();
                let refusal = self.forbidden_content(&elements, from, to);
                return refusal.map_or(AbuseVerdict::Pass, |why| self.refuse(stanza, to, why));
            }
            Kind::Message(MessageType::Error) => return AbuseVerdict::Pass,
            Kind::Message(kind) => (true, kind != MessageType::Groupchat),
            Kind::Presence(PresenceType::Subscribe) => (false, true),
            Kind::Iq(IqType::Set) if sender.config.forbids_content() => {
                self.note_request(stanza, from, to);
                return AbuseVerdict::Pass;
            }
            _ => return AbuseVerdict::Pass,
        };
        if self.local.conferences.contains(to.domain()) {
            // An exception for occupants who know the guest would show who is behind a nickname.
            if to.resource().is_some()
                && is_guest(from.as_str())
                && let Some(limits) = self.limits_between(from, to)
                && content::check(&limits, &stanza.elements().unwrap_or_default()).is_err()
            {
                return self.refuse(stanza, to, AbuseRefusal::GuestInRoom);
            }
            return self.check_invitations(stanza, from, to);
        }
        let is_own_service = !is_recipient_local && self.is_local_domain(to.domain());
        if is_own_service || to.local().is_none() || from.bare_str() == to.bare_str() {
            return AbuseVerdict::Pass;
        }
        if is_limited && let Some(limits) = self.limits_between(from, to) {
            let knows = || match is_recipient_local {
                true => self.knows(to, from),
                // an answer is always allowed
                false if self.strangers.has_written(to, from) => Ok(true),
                false => self.is_known_to_remote(from, to),
            };
            let checked = CheckedStanza { stanza, from, to, is_recipient_local };
            if let Err(refusal) = self.strangers.check(&limits, checked, knows, Instant::now()) {
                return self.refuse(stanza, to, refusal);
            }
        }
        let is_recorded = is_recipient_local || sender.config.needs_contacted_addresses();
        if is_recorded && is_message && !self.contacted.is_cached(from, to) && is_answer(stanza) {
            self.contacted.record(from, to);
        }
        AbuseVerdict::Pass
    }

    /// Decides whether a message or directed presence may be written to a session of this node.
    ///
    /// Presence, messages of type `groupchat` and results from archives pass the other checks, because
    /// a room is a stranger to its occupants. Only the session's node knows
    /// whether the session has entered such a room, or has asked for its archive.
    pub fn check_for_session(&self, session: SessionNumber, bytes: &Bytes) -> AbuseVerdict {
        if !self.forbids_content.load(Ordering::Acquire)
            || !StanzaClass::of(bytes).is_presence()
                && memchr::memmem::find(bytes, b"groupchat").is_none()
                && !requested::names_archive(bytes)
        {
            return AbuseVerdict::Pass;
        }
        let stanza = Stanza::parse_bytes(bytes.clone()).ok().filter(|stanza| {
            matches!(
                stanza.kind,
                Kind::Message(MessageType::Groupchat)
                    | Kind::Presence(PresenceType::Available | PresenceType::Unavailable)
            ) || requested::may_be_archive_result(stanza)
        });
        let (Some(stanza), Some(session)) = (stanza, self.tables.sessions.local(session)) else {
            return AbuseVerdict::Pass;
        };
        let (Some(from), to) = (&stanza.from, session.jid.as_jid()) else {
            return AbuseVerdict::Pass;
        };
        // a local sender may hold the same lock of its own session, and is no room anyway
        let has_entered = || {
            !self.local.domains.contains(from.domain())
                && session
                    .sent_presence()
                    .directed_to
                    .iter()
                    .any(|to| to.bare_str() == from.bare_str())
        };
        if self.limits_between(from, to).is_none()
            || has_entered()
            || requested::may_be_archive_result(&stanza) && self.queried.contains(to, from)
        {
            return AbuseVerdict::Pass;
        }
        let elements = stanza.elements().unwrap_or_default();
        let is_exit = stanza.kind == Kind::Presence(PresenceType::Unavailable)
            && elements.iter().any(is_own_occupant);
        let Some(refusal) = self.forbidden_content(&elements, from, to).filter(|_| !is_exit) else {
            return AbuseVerdict::Pass;
        };
        metrics::ABUSE_REFUSED.count(refusal.metric_label());
        match stanza.kind {
            Kind::Presence(_) => AbuseVerdict::Drop,
            _ => AbuseVerdict::Refuse(refusal),
        }
    }

    /// Decides about a message that a token of `domain` makes a room send to another domain. The
    /// recipient's rules for strangers apply, with `domain` as the sender.
    pub fn check_application(&self, stanza: &Stanza, domain: &Jid) -> AbuseVerdict {
        let (Some(room), Some(to)) = (&stanza.from, &stanza.to) else { return AbuseVerdict::Pass };
        if !self.local.domains.contains(to.domain()) {
            return AbuseVerdict::Pass;
        }
        let rules = self.by_domain.get(to.domain());
        if rules.exempts(domain, to) || rules.exempts(room, to) {
            return AbuseVerdict::Pass;
        }
        let mut limits = strictest(&rules.config, &rules.config);
        // the default limits against floods are not meant for senders of this server
        if !rules.config.own_accounts {
            (limits.accounts_max, limits.strangers_max) = (0, 0);
        }
        let checked = CheckedStanza { stanza, from: domain, to, is_recipient_local: true };
        match self.strangers.check(&limits, checked, || self.knows(to, domain), Instant::now()) {
            Ok(()) => AbuseVerdict::Pass,
            Err(refusal) => self.refuse(stanza, to, refusal),
        }
    }

    /// Checks an invitation as a room of this server passes it on. `check_invitations` has seen
    /// what its author has written, but not the name of the room, which that author may have chosen too.
    pub fn check_passed_invitation(&self, stanza: &Stanza) -> AbuseVerdict {
        let (Some(room), Some(to)) = (&stanza.from, &stanza.to) else { return AbuseVerdict::Pass };
        if !self.forbids_content.load(Ordering::Acquire)
            || room.resource().is_some()
            || !self.local.conferences.contains(room.domain())
        {
            return AbuseVerdict::Pass;
        }
        let Some(user) = inviter(stanza) else { return AbuseVerdict::Pass };
        // addresses such as `a@www.example.org` are no links
        let text_of = |body: &Element| {
            body.own_text().replace(room.as_str(), "").replace(user.bare_str(), "")
        };
        let elements = stanza.elements().unwrap_or_default();
        let Some(body) = elements.iter().find(|element| element.is("body", CLIENT)) else {
            return AbuseVerdict::Pass;
        };
        let body = Element::new("body", CLIENT).text(text_of(body));
        let refusal = self.forbidden_content(&[body], &user, to);
        // the room would take an error for the end of a registration
        refusal.map_or(AbuseVerdict::Pass, |refusal| {
            metrics::ABUSE_REFUSED.count(refusal.metric_label());
            debug!(%user, %to, reason = refusal.metric_label(), "invitation dropped");
            AbuseVerdict::Drop
        })
    }

    /// Decides whether the user `from` may subscribe `to`, an account of this server, to a chat room.
    ///
    /// No limit applies to what a room sends to its subscribers. So the account must know the user,
    /// unless both are of one domain and no rules for strangers apply between them.
    pub fn check_room_subscription(&self, from: &Jid, to: &Jid) -> AbuseVerdict {
        if to.local().is_none() {
            return AbuseVerdict::Pass;
        }
        let is_insider = from.domain() == to.domain()
            || self.local.components.contains(from.domain())
            || self.local.admins.administers(&from.bare(), to.domain());
        if is_insider && self.limits_between(from, to).is_none() {
            return AbuseVerdict::Pass;
        }
        let refusal = match self.knows(to, from) {
            Ok(true) => return AbuseVerdict::Pass,
            Ok(false) => AbuseRefusal::Messages,
            Err(refusal) => refusal,
        };
        metrics::ABUSE_REFUSED.count(refusal.metric_label());
        debug!(%from, %to, reason = refusal.metric_label(), "subscription to a room refused");
        AbuseVerdict::Refuse(refusal)
    }

    /// Checks the invitations and declines that a room of this server is asked to pass on to
    /// accounts. They arrive there from the room, which is not checked.
    fn check_invitations(&self, stanza: &Stanza, from: &Jid, room: &Jid) -> AbuseVerdict {
        if !self.forbids_content.load(Ordering::Acquire)
            || !matches!(stanza.kind, Kind::Message(kind) if kind != MessageType::Groupchat)
        {
            return AbuseVerdict::Pass;
        }
        let elements = stanza.elements().unwrap_or_default();
        let requests = elements.iter().filter(|element| element.is("x", MUC_USER));
        let refusal = requests.flat_map(Element::elements).find_map(|request| {
            let to = Jid::parse(request.attribute("to")?).ok()?;
            self.local.domains.contains(to.domain()).then_some(())?;
            self.forbidden_content(std::slice::from_ref(request), from, &to)
        });
        refusal.map_or(AbuseVerdict::Pass, |refusal| self.refuse(stanza, room, refusal))
    }

    /// The limits for what `from` sends to `to` as a stranger; `None` if there are none.
    ///
    /// A guest and a sender on another server have those of the recipient's domain. An account
    /// has those of its own domain and of the recipient's, as far as each has `own_accounts`.
    fn limits_between(&self, from: &Jid, to: &Jid) -> Option<Config> {
        let is_local_sender = self.local.domains.contains(from.domain());
        let of = |jid: &Jid| {
            let rules = self.by_domain.get(jid.domain());
            let applies =
                (!is_local_sender || is_guest(from.as_str()) || rules.limits_own_accounts())
                    && self.local.domains.contains(jid.domain())
                    && !rules.exempts(from, to);
            applies.then_some(&rules.config)
        };
        let (sender, recipient) = (of(from), of(to));
        let limits = strictest(sender.or(recipient)?, recipient.or(sender)?);
        let is_trusted = match is_local_sender {
            true => {
                let admins = &self.local.admins;
                let is_local_recipient = self.local.domains.contains(to.domain());
                let domain = if is_local_recipient { to.domain() } else { from.domain() };
                from.local().is_none() || admins.administers(&from.bare(), domain)
            }
            false => self.is_local_domain(from.domain()),
        };
        (!is_trusted).then_some(limits)
    }

    /// The reason why `from` may not send these elements to the account `to`, if there is one.
    fn forbidden_content(
        &self,
        elements: &[Element],
        from: &Jid,
        to: &Jid,
    ) -> Option<AbuseRefusal> {
        let limits = self.limits_between(from, to)?;
        let is_message = Description::of_children(elements).may_be_shown()
            || elements.iter().any(|it| it.is("invite", MUC_USER));
        let refusal = if !limits.messages && is_message {
            AbuseRefusal::Messages
        } else {
            content::check(&limits, elements).err()?
        };
        if from.bare_str() == to.bare_str() {
            return None;
        }
        self.knows(to, from).map_or_else(Some, |knows| (!knows).then_some(refusal))
    }

    /// Whether this server uses `domain` for accounts, chat rooms or a component.
    pub fn is_local_domain(&self, domain: &str) -> bool {
        let LocalEntities { domains, conferences, components, .. } = &self.local;
        domains.contains(domain) || conferences.contains(domain) || components.contains(domain)
    }

    fn refuse(&self, stanza: &Stanza, to: &Jid, refusal: AbuseRefusal) -> AbuseVerdict {
        metrics::ABUSE_REFUSED.count(refusal.metric_label());
        debug!(from = stanza.from.as_ref().map(Jid::as_str), %to, reason = refusal.metric_label(), "stanza refused");
        let is_for_room = self.local.conferences.contains(to.domain());
        let is_answered = match stanza.kind {
            // a room on another server removes occupants that answer with an error
            Kind::Message(MessageType::Groupchat) | Kind::Presence(PresenceType::Available) => {
                is_for_room
            }
            Kind::Presence(PresenceType::Subscribe) => true,
            Kind::Presence(_) => false,
            kind => !kind.is_answer(),
        };
        if is_answered { AbuseVerdict::Refuse(refusal) } else { AbuseVerdict::Drop }
    }

    /// Whether `account` knows `other`, either because `other` is a contact or because `account`
    /// has written to `other`.
    fn knows(&self, account: &Jid, other: &Jid) -> Result<bool, AbuseRefusal> {
        let is_known = || -> Result<bool, StoreError> {
            Ok(self.has_contact(account, other, is_known_contact)?
                || self.contacted.has_contacted(account, other)?)
        };
        is_known().map_err(unreadable)
    }

    /// Whether the account `remote` on another server knows the local account `sender`.
    ///
    /// The roster of `remote` cannot be read here, so the roster of `sender` decides. It must show
    /// that `remote` has requested or approved a subscription.
    fn is_known_to_remote(&self, sender: &Jid, remote: &Jid) -> Result<bool, AbuseRefusal> {
        self.has_contact(sender, remote, has_contact_agreed).map_err(unreadable)
    }

    /// Whether `account` has a contact entry for `other` that satisfies `is_accepted`.
    ///
    /// An entry for the domain of `other` counts too. Users of a gateway to another network often
    /// add only the gateway's domain to the roster, not each address behind it.
    fn has_contact(
        &self,
        account: &Jid,
        other: &Jid,
        is_accepted: fn(&Contact) -> bool,
    ) -> Result<bool, StoreError> {
        let (account, other_jid) = (account.bare(), other.bare());
        // users of a gateway have addresses at its domain, which is in the roster
        let gateway = BareJid::parse(other.domain()).ok().filter(|_| other.local().is_some());
        let has = |jid: &BareJid| -> Result<bool, StoreError> {
            Ok(is_accepted(&self.tables.contacts.contact(&account, jid)?))
        };
        Ok(has(&other_jid)? || gateway.as_ref().map_or(Ok(false), has)?)
    }

    fn is_contact(&self, account: &BareJid, other: &BareJid) -> Result<bool, StoreError> {
        Ok(is_known_contact(&self.tables.contacts.contact(account, other)?))
    }

    /// Runs the periodic maintenance, and never returns. It picks up changes to the blocks and to
    /// the lists of spammers, and removes expired blocks and reports.
    async fn run_maintenance(self: Arc<Self>) {
        let (mut last_cleanup, mut blocks) = (Instant::now(), Arc::default());
        let (mut rules, mut known_version, mut known_changes) = (None, None, Vec::new());
        loop {
            self.blocks.refresh();
            let current_blocks = self.blocks.rows();
            if current_blocks != blocks {
                self.close_blocked_sessions();
                blocks = current_blocks;
            }
            self.blocks.remove_expired().await;
            let current = self.rules();
            let config = &current.config;
            let is_new = rules.as_ref().is_none_or(|known| !Arc::ptr_eq(known, &current));
            let version = spammers::file_version(&config.spammers_file);
            if is_new || version != known_version {
                let (filter, rules) = (Arc::clone(&self), Arc::clone(&current));
                let read = move || {
                    filter.spammers.read_file(&rules.config.spammers_file, &rules.protected);
                };
                // an error means that `read` has panicked, which is logged
                let _ = spawn_blocking(read).await;
                known_version = version;
            }
            let write_count = |list| {
                let owner = spammers::rows_owner(list);
                // a list that cannot be read counts as changed
                self.tables
                    .durable
                    .loaded(&owner)
                    .map_or(u64::MAX, |rows| rows.write_count(&spammers::SPAMMERS))
            };
            let changes: Vec<u64> = config.spammer_lists.iter().map(write_count).collect();
            if is_new || changes != known_changes {
                let (filter, rules) = (Arc::clone(&self), Arc::clone(&current));
                let read = move || {
                    let (durable, lists) = (&filter.tables.durable, &rules.config.spammer_lists);
                    filter.spammers.read_feeds(durable, lists, &rules.protected)
                };
                match spawn_blocking(read).await {
                    Ok(Err(error)) => warn!(%error, "cannot read the lists of spammers"),
                    _ => known_changes = changes,
                }
            }
            rules = Some(current);
            if last_cleanup.elapsed() >= REPORT_CLEANUP_INTERVAL {
                last_cleanup = Instant::now();
                if let Err(error) = self.reports.remove_expired().await {
                    warn!(%error, "cannot remove old reports of abuse");
                }
            }
            aligned_sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Closes each session on this node whose client is connected from a blocked IP address.
    fn close_blocked_sessions(&self) {
        let error = StreamError::new(StreamCondition::PolicyViolation, "your address is blocked");
        for session in self.tables.sessions.all_local() {
            if self.blocks.has_address(session.address().ip()) {
                let (account, resource) = (session.jid.bare(), session.jid.resource());
                info!(jid = %session.jid, "closing a session: its address is blocked");
                self.tables.sessions.end(&account, Some(resource), &error);
            }
        }
    }
}

/// Whether this part of a presence is a room's notice about the recipient itself (XEP-0045 §7.14).
/// The last one arrives when the session has left the room.
fn is_own_occupant(element: &Element) -> bool {
    element.is("x", MUC_USER)
        && element.elements().any(|status| status.attribute("code") == Some("110"))
}

fn unreadable(error: StoreError) -> AbuseRefusal {
    warn!(%error, "cannot read whether an account knows a sender: the stanza is refused");
    AbuseRefusal::Unreadable
}

/// Whether the owner of a roster knows `contact`. This is so if the owner has added the contact to
/// the roster, or has requested or approved a subscription.
fn is_known_contact(contact: &Contact) -> bool {
    let state = contact.subscription.state;
    let is_related = state.has_from() || state.has_to() || state.is_pending_out();
    contact.item.is_some() || is_related || contact.subscription.is_approved
}

/// Whether a contact of an account has requested or approved a subscription with that account. The
/// account's own actions, such as adding the contact to the roster, do not count.
fn has_contact_agreed(contact: &Contact) -> bool {
    let state = contact.subscription.state;
    state.has_from() || state.has_to() || state.is_pending_in()
}

#[cfg(test)]
mod tests {
    use jabiru_accounts::contact::RosterItem;
    use jabiru_accounts::subscription::SubscriptionState;

    use super::*;

    #[test]
    fn own_roster_item_or_request_does_not_show_that_the_contact_agrees() {
        let jid = BareJid::parse("nurse@example.net").expect("an address");
        let mut contact = Contact::stranger(jid);
        assert!(!is_known_contact(&contact) && !has_contact_agreed(&contact));
        contact.item = Some(RosterItem::default());
        contact.subscription.state = SubscriptionState::NonePendingOut;
        assert!(is_known_contact(&contact) && !has_contact_agreed(&contact));
        for state in [SubscriptionState::NonePendingIn, SubscriptionState::To] {
            contact.subscription.state = state;
            assert!(has_contact_agreed(&contact), "{state:?}");
        }
    }
}
