//! The interface of protocol extensions: the hooks that an extension implements, the modules that it can use,
//! and the effects that it returns.
//!
//! Each extension is a file or folder in `features` or `router/im`, and is listed in the function
//! `all` there. It answers requests and returns [`Effect`]s, which the router carries out. Only
//! [`Extension::answer`] is asynchronous.

pub mod reach;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::ready;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jabiru_accounts::access_model::AccessModel;
use jabiru_accounts::accounts::AccountStore;
use jabiru_accounts::contacts::{ContactStore, PresenceContacts};
use jabiru_accounts::handled_requests::ChangeId;
use jabiru_accounts::last_activity::LastSeen;
use jabiru_accounts::unfinished_changes::UnfinishedChange;
use jabiru_cluster::ephemeral::table::TableEntry;
use jabiru_cluster::ephemeral_rows::SessionRow;
use jabiru_cluster::handle::Cluster;
use jabiru_session_manager::account_uses::AccountUses;
use jabiru_session_manager::delivery_token::Transit;
use jabiru_session_manager::offline::OfflineStore;
use jabiru_session_manager::per_domain::{DomainSet, PerDomain};
use jabiru_session_manager::session::{BoundSession, SessionRef};
use jabiru_session_manager::sessions::SessionRegistry;
use jabiru_store::DurableTables;
use jabiru_store::change::ChangeError;
use jabiru_store::change::unanswered::UnansweredChanges;
use jabiru_store::engine::StoreError;
use jabiru_util::metrics::Metric;
use jabiru_util::warn;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Domain, FullJid, Jid};
use jabiru_xmpp::stanza::{ChildName, Stanza};
use serde::{Deserialize, Serialize};

use self::reach::{ReachRule, ReachRules};
use crate::archive::period::Period;
use crate::archive::routing::ArchiveRouting;
use crate::archive::{ArchiveFuture, MessageArchive};
use crate::domains::{Administrators, DomainOwner};
use crate::erasure::Erasures;
use crate::preview::Preview;
use crate::settled_call::SettledCall;
use crate::unread_rows::{RowsRead, UnreadRows, read_contacts};

/// A failed read can hold back the event for a change, and we do not know when that change was made. So the
/// events are later sent again, starting this long before the failure. Unmeasured default.
const EVENT_AGE_MICROS: u64 = 10_000_000;

/// Description of an extension, for service discovery and for `docs/reference/protocols.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExtensionInfo {
    /// Number and name of the extension's specification.
    pub specification: &'static str,
    /// Features that disco#info lists for the server.
    pub host_features: &'static [&'static str],
    /// An additional identity of the server in disco#info, if there is one: category and type.
    pub host_identity: Option<(&'static str, &'static str)>,
    /// A subdomain at which the extension also answers, as a label and a display name. Some clients look for
    /// a service only at a subdomain. With `None`, the extension answers only at the server's own domains.
    ///
    /// The label is put before each of these domains: `upload` turns `example.org` into
    /// `upload.example.org`. The display name is shown in disco#items. A subdomain that is listed
    /// in [`Modules::reserved_domains`] is not used.
    pub subdomain: Option<(&'static str, &'static str)>,
    /// Features that disco#info lists for an account.
    pub account_features: &'static [&'static str],
    /// An additional identity of accounts in disco#info, if there is one: category and type.
    pub account_identity: Option<(&'static str, &'static str)>,
    /// XML that the extension adds to the stream features after authentication. May be empty.
    pub stream_feature: &'static str,
    /// Namespaces of the requests that the extension answers.
    pub requests: &'static [&'static str],
    /// Namespaces in which an IQ `set` to the server changes the sender's account, as in
    /// registration. The account's home node answers these requests, one after the other. Each
    /// namespace must also be listed in `requests`.
    pub sender_account_requests: &'static [&'static str],
    /// The prefix for the ids of the extension's own IQ requests, or empty if it sends none. Such
    /// requests are sent in the name of one of this server's domains. The router uses the prefix to
    /// pass the answers to this extension (see [`encode_request_id`]).
    pub request_id_prefix: &'static str,
    /// The metrics of the extension. They are exported as soon as the server starts.
    pub metrics: &'static [Metric],
}

/// Whom a request is addressed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IqAddressee {
    /// One of this server's domains, or the subdomain of an extension.
    Host,
    /// An account of this server, on whose behalf the server answers.
    Account,
}

/// The parts of the server that extensions can use.
#[derive(Debug)]
pub struct Modules {
    /// Domains whose accounts this server hosts (`[server] domains`).
    pub domains: DomainSet,
    /// The domains of chat rooms.
    pub muc_domains: DomainSet,
    /// All domains to which the configuration refers: those of this server, of chat rooms, of
    /// components and of other servers. If an extension asks for one of them as its subdomain, it
    /// does not get that subdomain.
    pub reserved_domains: DomainSet,
    /// The accounts that administer the server or its domains.
    pub administrators: Administrators,
    /// The domains of components that may upload files.
    pub uploading_domains: BTreeSet<Box<str>>,
    /// Maps each component's domain to the domains on which it may act. An empty set allows all.
    pub component_reach: BTreeMap<Box<str>, BTreeSet<Domain>>,
    /// This node's data directory.
    pub data_dir: PathBuf,
    /// Maximum number of items in one roster (`[im] roster_items_max`).
    pub roster_items_max: usize,
    /// The cluster: its nodes, and the tables that say which sessions, components and links to
    /// other servers each node has.
    pub cluster: Arc<Cluster>,
    /// The durable tables, which all nodes have on their disks.
    pub durable: Arc<DurableTables>,
    /// Accounts and their credentials.
    pub accounts: Arc<AccountStore>,
    /// The sessions of clients, on all nodes.
    pub sessions: Arc<SessionRegistry>,
    /// Rosters and subscriptions.
    pub contacts: Arc<ContactStore>,
    /// The offline store: messages that wait for accounts without a session.
    pub offline: Arc<OfflineStore>,
    /// When accounts were last online.
    pub last_activity: Arc<LastSeen>,
    /// When accounts were last used in any way.
    pub uses: Arc<AccountUses>,
    /// Invitations that approve a subscription in advance.
    pub preapprovals: Arc<dyn Preapprovals>,
    /// State that features share with each other and with administrative commands. Each value is
    /// looked up by its Rust type. The router does not use it.
    pub shared: hyper::http::Extensions,
    /// Changes of accounts that failed in an extension, but that a database might still commit.
    pub unanswered: UnansweredChanges<(BareJid, LateCheck)>,
    /// Accounts whose presence or events wait because their rows could not be read ([`Self::note_unread`]).
    pub unread: UnreadRows,
    /// The rules that [`Self::may_reach`] applies.
    pub reach_rules: ReachRules,
}

/// Checks whether a change of an account was committed although its request failed. If so, returns the
/// effects that tell the clients. It runs in the account queue, perhaps after later changes.
pub type LateCheck = Box<dyn FnOnce(&Modules, &BareJid) -> Result<Vec<Effect>, StoreError> + Send>;

/// Invitations with which an account approves subscription requests in advance (XEP-0379).
pub trait Preapprovals: fmt::Debug + Send + Sync {
    /// Whether `token` is a valid invitation from `account`. If it is, the invitation is recorded
    /// as used by `contact`.
    fn approves<'a>(
        &'a self,
        token: &'a str,
        account: &'a BareJid,
        contact: &'a BareJid,
    ) -> Pin<Box<dyn Future<Output = bool> + Send + 'a>>;
}

/// The context in which an extension answers one request.
#[derive(Debug, Clone, Copy)]
pub struct IqContext<'a> {
    /// Whom the request is addressed to.
    pub addressee: IqAddressee,
    /// The served domain to which the request is addressed. For a request to the subdomain of an
    /// extension, such as `upload.example.org`, this is `example.org`.
    pub domain: &'a str,
    /// The current time.
    pub now: SystemTime,
    /// How long this node has been serving.
    pub uptime: Duration,
    /// The parts of the server that extensions can use.
    pub modules: &'a Modules,
    /// The message archives.
    pub archive: &'a dyn MessageArchive,
    /// The extensions that service discovery shows. For a request to the subdomain of an extension,
    /// this is only that extension. Otherwise, it is all extensions of this server.
    pub extensions: &'a [Box<dyn Extension>],
}

/// A change by which `viewer` loses the right to see the presence of the sessions of `account`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndOfRight {
    pub(crate) account: BareJid,
    pub(crate) viewer: Jid,
    /// The sessions that were available before the change. The home node sends their unavailable presence.
    pub(crate) earlier: Vec<Jid>,
    /// When the change began, in microseconds of cluster time.
    pub(crate) micros: u64,
}

/// An action that the router carries out for an extension.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Routes this stanza like any other.
    Route(Stanza),
    /// Like [`Self::Route`], unless the sender is known to have blocked the recipient.
    RouteUnlessBlocked(Stanza),
    /// Routes a new message as if a client had sent it: the recipient's archive gets it too.
    SendMessage(Stanza),
    /// Writes this stanza to these sessions, unchanged and without routing it.
    Write(Vec<SessionRef>, Stanza),
    /// Like `Identify`, for a roster change that is stored as unfinished. When the stanzas of the following
    /// effects have reached their recipients, the router deletes that row.
    Finish(UnfinishedChange),
    /// Names the roster change that causes the following subscription stanzas. The router derives their
    /// deduplication ids from this id.
    Identify(ChangeId),
    /// Sends the presence of all sessions of `account` to `viewer`.
    SendPresence {
        /// The account whose presence is sent.
        account: BareJid,
        /// The address that gets the presence.
        viewer: Jid,
    },
    /// Hides sessions that came online just as a contact lost the right to see them. The contact may have got
    /// their presence, so it gets unavailable presence from them.
    HideSessions(EndOfRight),
    /// Sends an event of a PEP node to all clients that have asked for events of this PEP node and
    /// may read it.
    SendPepEvent {
        /// The name of the PEP node.
        node: Box<str>,
        /// The access model of the PEP node: who may read it.
        access: AccessModel,
        /// The event, with the account as `from`. If another user has caused it, `to` is that user.
        event: Stanza,
    },
    /// Closes all sessions of an account.
    CloseSessions(BareJid),
    /// Deletes an account with all its data. The account must already be marked as being removed
    /// ([`AccountStore::begin_removal`]).
    RemoveAccount(BareJid),
}

/// The successful answer of an extension to a request: the payload of the IQ result, and effects
/// that the router carries out before and after it sends the result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IqReply {
    /// The XML inside the IQ result.
    pub payload: Bytes,
    /// Effects that the router carries out before it sends the result.
    pub effects_before: Vec<Effect>,
    /// Effects that the router carries out after it has sent the result.
    pub effects_after: Vec<Effect>,
}

/// The answer of an extension to a request: a result or an error.
pub type IqResult = Result<IqReply, StanzaError>;

/// The future that computes the answer to a request.
///
/// Extensions box this future themselves instead of using the macro `async_trait`, which would take
/// a third of this crate's compile time. The macro adds lifetime bounds to each function, so the
/// compiler would check all types reachable from [`Modules`] again for every extension.
pub type Answer<'a> = Pin<Box<dyn Future<Output = IqResult> + Send + 'a>>;

/// The future that waits for the answer to a request from this server (see
/// [`RouterHandle::send_request`]). Yields an error stanza if no answer arrives in time. Yields
/// `None` if the request could not be sent because it has no `to`.
pub type RequestAnswer<'a> = Pin<Box<dyn Future<Output = Option<Stanza>> + Send + 'a>>;

/// A job for an account queue, which runs the jobs of one account one after the other.
pub type AccountJob = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The functions of the router that extensions can use. Each hook that needs them gets a reference,
/// which it may pass on to the extension's tasks.
pub trait RouterHandle: fmt::Debug + Send + Sync {
    /// The parts of the server that extensions can use.
    fn modules(&self) -> &Arc<Modules>;

    /// Reports deleted texts to all parts of the server that keep copies.
    fn erasures(&self) -> &Arc<Erasures>;

    /// Carries out effects in the order of the list.
    fn apply_effects(&self, effects: Vec<Effect>);

    /// Writes an encoded stanza to a session of this node. If the session has ended and was not
    /// resumed, the stanza is dropped. May be called while locks of the session are held.
    fn write_to_session(&self, session: &BoundSession, bytes: Bytes);

    /// Sends one presence stanza to all sessions of these accounts.
    fn broadcast_presence(&self, presence: &Stanza, accounts: Vec<BareJid>);

    /// Forwards a presence broadcast to the components that have the presence privilege (XEP-0356
    /// §7). The broadcast comes from a session of this node.
    fn send_presence_to_observers(&self, presence: &Stanza);

    /// Tells all extensions that a session of this node may now see the presence of `accounts`
    /// ([`PresenceHooks::accounts_visible`]). Must be called whenever a session gains that permission.
    fn add_visible_accounts(&self, session: &BoundSession, accounts: Vec<BareJid>);

    /// Sends `presence`, the current presence of `session`, to `viewers`, which have just been allowed to see
    /// it. Those that have already received it are skipped. The caller must hold the lock of
    /// [`BoundSession::sent_presence`].
    fn add_viewers(&self, session: &BoundSession, presence: &Stanza, viewers: Vec<BareJid>);

    /// Adds a job to the account queue of an account, where it runs after all earlier ones. Returns
    /// `false` if the queue is full: the job is then dropped.
    fn run_in_account_queue(&self, account: &str, job: AccountJob) -> bool;

    /// Sends a request in the name of one of this server's domains, and returns the answer.
    /// `request` must be an IQ of type `get` or `set`. If no answer arrives within a minute,
    /// returns an error stanza. Returns `None` if `request` has no `to`.
    fn send_request(&self, request: Stanza) -> RequestAnswer<'_>;
}

/// The accounts whose presence a session may see, as reported to extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VisibleAccounts {
    /// All accounts that are visible to a session. Reported when the session has become available.
    All,
    /// The accounts that have just become visible to a session.
    New(Vec<BareJid>),
}

/// The place where messages are kept for an account's disconnected clients.
#[derive(Debug, Clone, Copy)]
pub enum WaitingPlace<'a> {
    /// The offline store. No client of the account has received the messages.
    OfflineStore,
    /// The account's archive. At least one client of the account is connected and gets the messages
    /// directly. The other clients can fetch them from the archive later.
    ///
    /// If no client is connected, `OfflineStore` is reported instead.
    Archive,
    /// The queue of the session with this resource, whose client has lost its connection or is late
    /// with its acknowledgement.
    Session(&'a str),
}

/// Says who gets copies of a message: the other sessions of its sender, or those of its recipient.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopySide<'a> {
    /// Copies of a message that an account of this server has sent. They go to the account's other sessions.
    Sent,
    /// Copies of a message that an account of this server receives. They go to the sessions that do
    /// not get the original. The fields are:
    /// - All sessions of the account.
    /// - The sessions that get the original.
    Received(&'a [TableEntry<SessionRow>], &'a [SessionRef]),
}

/// A change that a request makes to a flag of the requesting session, such as enabling carbons.
/// Session flags are replicated, so other nodes can read them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionFlagChange {
    /// The flag, as a mask with one bit set, for `SessionRow::flags`.
    pub flag: u8,
    /// Whether the flag is set (`true`) or cleared (`false`).
    pub is_on: bool,
}

impl Modules {
    /// Whether this server hosts accounts in a domain. `false` for domains of chat rooms.
    pub fn serves(&self, domain: &str) -> bool {
        self.domains.contains(domain)
    }

    /// The settings of the type `T` for all domains.
    ///
    /// # Panics
    /// If `server/domains` publishes no such settings.
    pub fn per_domain<T: Send + Sync + 'static>(&self) -> &PerDomain<T> {
        self.shared.get().expect("the server publishes these settings when it starts")
    }

    /// The settings of the type `T` for a domain of accounts, or for one of its services.
    pub fn settings<T: Send + Sync + 'static>(&self, domain: &str) -> &T {
        self.per_domain().get(domain)
    }

    /// Returns the domain of accounts that owns the domain `name`. A domain of accounts owns itself. A
    /// service belongs to the domain that lists it in its own `[muc] domains`, or else to its closest parent
    /// domain. Returns `None` for a service that all domains share.
    pub fn owner_of(&self, name: &str) -> Option<&str> {
        self.settings::<DomainOwner>(name).name.as_deref()
    }

    /// Whether a service of this server belongs to `domain`, or to all domains.
    pub fn is_service_of(&self, service: &str, domain: &str) -> bool {
        self.owner_of(service).is_none_or(|owner| owner == domain)
    }

    /// Whether an account has an available session on any node.
    pub fn is_online(&self, account: &BareJid) -> bool {
        let entries = self.sessions.of(account.as_str());
        entries.iter().any(|entry| entry.row.priority.is_some())
    }

    /// Whether `viewer` may see the presence of an account.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn may_see(&self, account: &BareJid, viewer: &Jid) -> Result<bool, StoreError> {
        let viewer = viewer.bare();
        Ok(*account == viewer || self.contacts.shows_presence(account, &viewer)?)
    }

    /// The contacts of an account, for presence that the server itself sends. No sender could be given an
    /// error, so if the account's rows cannot be read, only the contacts from shared groups are returned. The
    /// other contacts get the presence later.
    pub fn presence_contacts(&self, account: &BareJid) -> PresenceContacts {
        self.contacts.try_presence_contacts(account).unwrap_or_else(|error| {
            self.note_unread(account, read_contacts, &error);
            let shared = self.contacts.shared().of_account(account);
            PresenceContacts { own: Arc::from([]), shared }
        })
    }

    /// Must be called if presence or an event from or to `account` is held back because `read` has failed.
    /// The read is repeated later, and when it succeeds, the clients get the current state.
    pub fn note_unread(&self, account: &BareJid, read: RowsRead, error: &StoreError) {
        let since = self.cluster_micros().saturating_sub(EVENT_AGE_MICROS);
        if self.unread.insert(account, since, read) {
            warn!(%account, %error, "cannot read an account: its presence and events wait");
        }
    }

    /// The cluster time in microseconds since 1970, rounded up.
    pub(crate) fn cluster_micros(&self) -> u64 {
        self.durable.cluster_time_millis().saturating_mul(1_000).saturating_add(999)
    }
}

/// A protocol extension: its description, the requests that it answers, and its hooks. Only
/// [`Self::about`] is required. All other methods have default implementations.
pub trait Extension: fmt::Debug + Send + Sync {
    /// Describes the extension: its features for service discovery, and the namespaces of the
    /// requests that it answers.
    fn about(&self) -> ExtensionInfo;

    /// Whether a domain has this extension. If not, the domain neither lists its features and its
    /// subdomain, nor answers its requests. The hooks are called in any case.
    fn is_offered(&self, modules: &Modules, domain: &str) -> bool {
        let _ = (modules, domain);
        true
    }

    /// A data form that the extension adds to disco#info of the server (XEP-0128), if it has one.
    fn disco_form(&self) -> Option<Element> {
        None
    }

    /// Like [`Self::disco_form`], for a form that depends on the settings of the domain.
    fn disco_form_at(&self, modules: &Modules, domain: &str) -> Option<Element> {
        let _ = (modules, domain);
        self.disco_form()
    }

    /// Called at the home node of an account that was just created, but not for imported ones.
    fn welcome_account(&self, router: &Arc<dyn RouterHandle>, account: &BareJid) {
        let _ = (router, account);
    }

    /// Answers a request to the server or to an account, in one of the namespaces of
    /// [`ExtensionInfo::requests`]. Requests for one account are answered one after the other.
    /// Requests that change the account are answered at its home node.
    fn answer<'a>(
        &'a self,
        cx: &'a IqContext<'_>,
        request: &'a Stanza,
        child: &'a ChildName,
    ) -> Answer<'a> {
        let _ = (cx, request, child);
        Box::pin(ready(Err(StanzaCondition::ServiceUnavailable.into())))
    }

    /// Answers a request in the namespace `ns` (disco#info or disco#items) for the service
    /// discovery node `node`. Returns `None` if this extension has no such node.
    fn answer_disco_node(
        &self,
        cx: &IqContext<'_>,
        request: &Stanza,
        ns: &str,
        node: &str,
    ) -> Option<IqResult> {
        let _ = (cx, request, ns, node);
        None
    }

    /// The items that this extension adds to the disco#items of an account.
    fn disco_items(&self, cx: &IqContext<'_>, request: &Stanza) -> Vec<Element> {
        let _ = (cx, request);
        Vec::new()
    }

    /// Returns the item that this extension publishes at `node`, a PubSub node of the server
    /// itself. An example is information about the server's connections (XEP-0485). Returns `None`
    /// if the extension publishes nothing there.
    fn published_item(&self, cx: &IqContext<'_>, node: &str) -> Option<Element> {
        let _ = (cx, node);
        None
    }

    /// Returns the change that a request makes to a flag of the requesting session, or `None` if it changes
    /// no flag. Session flags hold state that other nodes must know, such as whether carbons are enabled.
    /// Called before [`Self::answer`], for each request from a client to its own account.
    fn session_flag_change(
        &self,
        request: &Stanza,
        child: &ChildName,
    ) -> Option<SessionFlagChange> {
        let _ = (request, child);
        None
    }

    /// Nodes were apart in `period`, so sessions may have missed changes of `account`. Returns pushes with
    /// the current state of whatever changed then. The caller has loaded the account's rows.
    ///
    /// # Errors
    /// [`StoreError`].
    fn missed_pushes(
        &self,
        modules: &Modules,
        account: &BareJid,
        period: Period,
    ) -> Result<Vec<Effect>, StoreError> {
        let _ = (modules, account, period);
        Ok(Vec::new())
    }

    /// Returns the contacts that were subscribed to the presence of `account`, and that it has blocked in
    /// `period`. The router hides the account's sessions from them. The caller has loaded the account's rows.
    ///
    /// # Errors
    /// [`StoreError`].
    fn missed_blocks(
        &self,
        modules: &Modules,
        account: &BareJid,
        period: Period,
    ) -> Result<Vec<Jid>, StoreError> {
        let _ = (modules, account, period);
        Ok(Vec::new())
    }

    /// Starts the tasks that the extension needs as long as the server runs. Called once.
    fn start(&self, router: &Arc<dyn RouterHandle>) {
        let _ = router;
    }

    /// Handles the answer to a request that the extension has sent from this node. `number` is the
    /// number in the request's id (see [`encode_request_id`]). The extension itself must verify the
    /// sender of the answer.
    fn handle_answer(&self, router: &Arc<dyn RouterHandle>, number: u64, answer: &Stanza) {
        let _ = (router, number, answer);
    }

    /// Handles a stanza that is addressed to one of this server's domains and is not a request.
    /// Returns `false` if the stanza is not for this extension.
    fn handle_host_stanza(&self, router: &Arc<dyn RouterHandle>, stanza: &Stanza) -> bool {
        let _ = (router, stanza);
        false
    }

    /// The message archives, if this extension provides them. Called once, when the server starts.
    fn message_archive(&self, modules: &Modules) -> Option<Arc<dyn MessageArchive>> {
        let _ = modules;
        None
    }

    /// Returns the hooks that bring messages to archives, if this extension provides archives.
    /// Called once, when the server starts.
    fn archive_routing(&self, modules: &Modules) -> Option<Arc<dyn ArchiveRouting>> {
        let _ = modules;
        None
    }

    /// Returns the listener for the end of an account, if the extension keeps data that refers to an account
    /// outside of that account's own rows. Called once, when the server starts.
    fn account_end_listener(&self) -> Option<Arc<dyn AccountEndListener>> {
        None
    }

    /// Returns the extension's rule for who may reach whom, if it has one. Called once, when the server
    /// starts.
    fn reach_rule(&self) -> Option<Arc<dyn ReachRule>> {
        None
    }

    /// Returns the hooks that change or copy messages, if the extension has any. Called once, when
    /// the server starts.
    fn message_hooks(&self) -> Option<Arc<dyn MessageHooks>> {
        None
    }

    /// Returns the extension itself if it has hooks for messages to clients that are not connected,
    /// otherwise `None`.
    fn offline_client_hooks(&self) -> Option<&dyn OfflineClientHooks> {
        None
    }

    /// Returns the extension itself if it has hooks for presence and PEP events, otherwise `None`.
    fn presence_hooks(&self) -> Option<&dyn PresenceHooks> {
        None
    }
}

/// Hooks that see every message sent by or to an account of this server. They may change or copy the message.
pub trait MessageHooks: fmt::Debug + Send + Sync {
    /// Removes an embedded request from a message, and returns the request.
    ///
    /// A client of this server can send a message that also asks its own account to do something, such as
    /// storing a read marker (XEP-0490). The router handles that request before the message.
    fn take_account_request(&self, message: &mut Stanza) -> Option<Stanza> {
        let _ = message;
        None
    }

    /// Removes from a message the elements that the recipient's sessions must not see.
    fn clean_for_delivery(&self, message: &mut Stanza) {
        let _ = message;
    }

    /// Returns effects that send copies of a message to other sessions. `side` says whether these
    /// are sessions of the sender or of the recipient.
    fn copies_for_sessions(
        &self,
        modules: &Modules,
        message: &Stanza,
        side: CopySide<'_>,
    ) -> Vec<Effect> {
        let _ = (modules, message, side);
        Vec::new()
    }

    /// Whether [`Self::copies_for_sessions`] would copy this message to the recipient's other sessions.
    fn is_copied(&self, message: &Stanza) -> bool {
        let _ = message;
        false
    }
}

/// The future of a hook of [`AccountEndListener`].
pub type AccountEndFuture<T = ()> = Pin<Box<dyn Future<Output = Result<T, ChangeError>> + Send>>;

/// Removed accounts, with removal times in milliseconds since 1970. Part of the protocol between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedAccounts(pub BTreeMap<BareJid, u64>);

/// A part of the server whose data refers to accounts. It cleans up after a removed account, so that a later
/// account of the same name inherits nothing.
///
/// A **holder** is an account or a room whose data refers to a removed account. The name cannot be registered
/// again until both hooks of all listeners have succeeded. After an error or the loss of a node the hooks are
/// called again, so repeating them must be harmless.
pub trait AccountEndListener: fmt::Debug + Send + Sync {
    /// Called first, on one node. Cleans up the rows that any node is allowed to change. Returns the accounts
    /// and rooms that refer to `ended`, which their home nodes then clean up in `on_each_node`.
    fn begin(
        self: Arc<Self>,
        modules: Arc<Modules>,
        ended: Arc<EndedAccounts>,
    ) -> AccountEndFuture<Vec<BareJid>> {
        let _ = (modules, ended);
        Box::pin(ready(Ok(Vec::new())))
    }

    /// Called on every node. Removes references to the `ended` accounts from this node's own state, and from
    /// `holders`. These are the holders that have their home node here, as found by any listener's `begin`.
    fn on_each_node(
        self: Arc<Self>,
        router: Arc<dyn RouterHandle>,
        ended: Arc<EndedAccounts>,
        holders: Vec<BareJid>,
    ) -> AccountEndFuture {
        let _ = (router, ended, holders);
        Box::pin(ready(Ok(())))
    }
}

/// Hooks for messages to clients that are not connected. They must return quickly: slow work
/// belongs in a task.
pub trait OfflineClientHooks {
    /// Reports messages that are waiting for disconnected clients of an account. Called on the node
    /// that keeps the messages. Each message is normally reported once. If that node dies, a
    /// message may be reported twice or not at all.
    ///
    /// `messages` parses each message on demand, so an extension should not advance the iterator unless it
    /// needs the content. To delay the acknowledgements to the senders, call `receipt` and keep the guard
    /// that it returns. The guard has no effect if the senders cannot be made to wait.
    fn messages_waiting(
        &self,
        router: &Arc<dyn RouterHandle>,
        account: &BareJid,
        place: WaitingPlace<'_>,
        messages: &mut dyn Iterator<Item = Cow<'_, Stanza>>,
        receipt: &dyn Fn() -> Transit,
    );

    /// Reports that a chat room has new messages for `account`. `present` lists the resources of the devices
    /// that already have them. `latest` is the last message that the account has not written itself, and has
    /// passed [`Modules::may_reach`]. Called only if [`Self::wants_archived_messages`] returns `true`.
    fn room_messages_waiting(
        &self,
        router: &Arc<dyn RouterHandle>,
        account: &BareJid,
        present: &[Box<str>],
        messages: usize,
        latest: &Arc<Preview>,
    ) {
        let _ = (router, account, present, messages, latest);
    }

    /// Reports that a client of `account` has answered or finished a call. Called on the account's home
    /// node if messages pass its archive, otherwise on the client's node.
    fn call_settled(&self, router: &Arc<dyn RouterHandle>, account: &BareJid, call: &SettledCall) {
        let _ = (router, account, call);
    }

    /// Whether the extension wants to be told when a message for this account is archived. If so,
    /// it is told through [`Self::messages_waiting`], with [`WaitingPlace::Archive`]. The router
    /// asks this for every message to an account that has an archive.
    fn wants_archived_messages(&self, modules: &Modules, account: &BareJid) -> bool {
        let _ = (modules, account);
        false
    }

    /// Reports, on any node, that `reader` might have read a conversation of its account. `reader` is a
    /// client, or the account if the client is not known.
    ///
    /// A reply or a marker marks a conversation as read. So this is called for every message on its way into
    /// its sender's or a room's archive, and `is_reading` says whether this message counts. The caller drops
    /// the returned guard when the message is stored, which tells the extension that it can act.
    fn conversation_read(
        &self,
        modules: &Arc<Modules>,
        reader: &Jid,
        is_reading: &dyn Fn() -> bool,
    ) -> Transit {
        let _ = (modules, reader, is_reading);
        Transit::default()
    }

    /// Tells the extension that the client with this resource was online just now. For example, the push
    /// extension pauses between notifications to an absent client, and this hook resets the pause.
    ///
    /// The hook runs when the client:
    /// - fetches its offline messages (on the account's home node),
    /// - resumes a session (on the node that had the session before),
    /// - loses its connection (on the session's node).
    fn client_connected(&self, modules: &Modules, account: &BareJid, resource: &str) {
        let _ = (modules, account, resource);
    }

    /// Whether the extension can wake this client. If so, its stream waits much longer for it to reconnect.
    fn can_wake(&self, modules: &Modules, client: &FullJid) -> bool {
        let _ = (modules, client);
        false
    }

    /// Called when a stream of this node begins to wait for a disconnected client that can be woken.
    fn stream_sleeps(&self, router: &Arc<dyn RouterHandle>, client: &FullJid) {
        let _ = (router, client);
    }

    /// Called when a sleeping stream of this node has gone to another session.
    fn stream_moved(&self, client: &FullJid) {
        let _ = client;
    }

    /// Called when a stream ends while it is waiting for its disconnected client.
    fn stream_ended(&self, router: &Arc<dyn RouterHandle>, client: &FullJid, end: StreamEnd) {
        let _ = (router, client, end);
    }
}

/// How a stream has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamEnd {
    /// The client knows that the stream has ended, or is not meant to reconnect.
    Known,
    /// The server has ended it while the client slept.
    Expired,
    /// The stream's node is lost or stops, and no other node has the stream. The client might reconnect by
    /// itself.
    Lost,
}

/// Hooks for tracking which clients are online, and for delivering PEP events. The hooks must
/// return quickly: slow work belongs in a task.
pub trait PresenceHooks {
    /// Lets the extension modify presence that a client of `account` has sent. Returns the modified
    /// presence, or `None` to leave it unchanged.
    fn complete_presence(
        &self,
        modules: &Modules,
        account: &BareJid,
        presence: &Stanza,
    ) -> Option<Stanza> {
        let _ = (modules, account, presence);
        None
    }

    /// Called when a session of this node has broadcast presence. `was_available` says whether the
    /// session was available before. If it was not, [`Self::accounts_visible`] is called next.
    ///
    /// Also called when a session takes over the presence of a session that it resumes.
    /// `was_available` is then `false`, but `accounts_visible` is not called.
    fn presence_sent(
        &self,
        router: &Arc<dyn RouterHandle>,
        session: &BoundSession,
        presence: &Stanza,
        was_available: bool,
    ) {
        let _ = (router, session, presence, was_available);
    }

    /// Called when a session of this node has been sent the presence of these accounts.
    fn accounts_visible(
        &self,
        router: &Arc<dyn RouterHandle>,
        session: &BoundSession,
        accounts: VisibleAccounts,
    ) {
        let _ = (router, session, accounts);
    }

    /// Whether the extension wants to see this stanza from another server. If so, a copy is passed
    /// to `handle_remote_stanza` at the home node of the recipient's account.
    fn needs_remote_stanza(&self, stanza: &Stanza) -> bool {
        let _ = stanza;
        false
    }

    /// Handles a stanza for which [`Self::needs_remote_stanza`] has returned `true`, at the
    /// account's home node.
    fn handle_remote_stanza(&self, router: &Arc<dyn RouterHandle>, stanza: &Stanza) {
        let _ = (router, stanza);
    }

    /// Called when a contact on another server has been allowed to see the presence of an account of this
    /// server, for example because its subscription was approved. Runs at the account's home node.
    fn remote_viewer_added(&self, account: &BareJid) {
        let _ = account;
    }

    /// Called when nodes have joined or left the cluster. The home nodes of accounts may have
    /// changed as a result.
    fn home_nodes_changed(&self) {}

    /// Sends a PEP event to the interested clients of this cluster node. Called on every cluster node.
    ///
    /// `node` is the name of the PEP node, not a cluster node. `access` is the PEP node's access
    /// model. `is_home` is true if this cluster node is the home node of the publishing account.
    /// The hook must then also send the event to other servers.
    fn deliver_pep_event(
        &self,
        router: &Arc<dyn RouterHandle>,
        (node, access): (&str, &AccessModel),
        event: &Stanza,
        is_home: bool,
    ) {
        let _ = (router, node, access, event, is_home);
    }

    /// Sends the PEP events for an account's changes in `period` again, because a failed read may have held
    /// them back ([`Modules::note_unread`]). Called on every cluster node. The hook is allowed to block.
    fn send_events_again(&self, router: &Arc<dyn RouterHandle>, account: &BareJid, period: Period) {
        let _ = (router, account, period);
    }

    /// Gives sessions what they missed while nodes were apart. Returns `false` if it must be called again.
    fn catch_up(
        &self,
        router: &Arc<dyn RouterHandle>,
        separation: &Arc<Separation>,
    ) -> ArchiveFuture<'static, bool> {
        let _ = (router, separation);
        Box::pin(ready(true))
    }
}

/// A past period in which nodes were apart. By now, all nodes have the same members and rows again.
#[derive(Debug)]
pub struct Separation {
    /// The period, with a margin for the time that it took to notice the separation.
    pub period: Period,
    /// This node's sessions that must catch up. They have already got their missed messages, and no contest
    /// for their streams is running.
    pub sessions: Vec<Arc<BoundSession>>,
    /// The sessions and occupants whose presence changed on any side of the split, by account or room.
    pub changed: BTreeMap<BareJid, BTreeSet<FullJid>>,
    /// `false` if a node has lost its record of changes, so that `changed` might be incomplete.
    pub is_complete: bool,
}

/// Creates the id of a request that the server itself sends. The id has three parts:
/// - `prefix` identifies the module that sends the request.
/// - `node` identifies the sending cluster node, because the answer may arrive at any node. It is
///   the random part of the sending node's `NodeId`.
/// - `number` identifies the request. It must be random and secret, so that an answer cannot be
///   forged.
pub fn encode_request_id(prefix: &str, node: u64, number: u64) -> String {
    format!("{prefix}{node:016x}-{number:016x}")
}

/// Parses a request id that [`encode_request_id`] has created with this prefix. Returns that
/// function's arguments `node` and `number`, which identify the sending cluster node and the
/// request. Returns `None` if `id` has another prefix or format.
pub fn decode_request_id(prefix: &str, id: &str) -> Option<(u64, u64)> {
    let (node, number) = id.strip_prefix(prefix)?.split_once('-')?;
    Some((u64::from_str_radix(node, 16).ok()?, u64::from_str_radix(number, 16).ok()?))
}

impl From<Bytes> for IqReply {
    fn from(payload: Bytes) -> Self {
        Self { payload, ..Self::default() }
    }
}

impl From<String> for IqReply {
    fn from(payload: String) -> Self {
        Bytes::from(payload).into()
    }
}

impl IqContext<'_> {
    /// Whether an account has sent the request to itself.
    pub fn is_own(&self, request: &Stanza) -> bool {
        self.addressee == IqAddressee::Account
            && request.from.as_ref().map(Jid::bare) == request.to.as_ref().map(Jid::bare)
    }

    /// Whether the request is addressed to [`ExtensionInfo::subdomain`] of an extension.
    pub fn is_for_subdomain(&self, request: &Stanza) -> bool {
        request.to.as_ref().is_some_and(|to| to.domain() != self.domain)
    }

    /// Checks that the request was sent by an account to itself, and returns that account.
    ///
    /// # Errors
    /// `forbidden` if the request is addressed to an account other than the sender's.
    /// `service-unavailable` if the request is addressed to the server.
    pub fn own_account(&self, request: &Stanza) -> Result<BareJid, StanzaError> {
        match (&request.to, self.addressee) {
            (Some(to), IqAddressee::Account) if self.is_own(request) => Ok(to.bare()),
            (_, IqAddressee::Account) => Err(StanzaCondition::Forbidden.into()),
            _ => Err(StanzaCondition::ServiceUnavailable.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_contain_node_and_number() {
        assert_eq!(
            decode_request_id("a-", &encode_request_id("a-", 7, u64::MAX)),
            Some((7, u64::MAX))
        );
        for other in ["", "a-", "a-1", "a-x-1", "b-1-1", "1-1"] {
            assert_eq!(decode_request_id("a-", other), None, "{other}");
        }
    }
}
