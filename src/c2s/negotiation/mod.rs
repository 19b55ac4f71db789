//! State machine that negotiates a client's stream, from the first byte to a bound session
//! (RFC 6120 §4.3). The machine does no I/O itself. It asks its caller for work by emitting a
//! [`ClientStreamAction`], and receives the result as a [`ClientStreamEvent`].

pub mod authentication;
pub mod domain_settings;
pub mod header;
pub mod messages;
pub mod registration;
pub mod sasl2;
mod sasl_exchange;
pub mod states;
pub mod upgrade;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use jabiru_features::register::request::{
    InvitationRequirement, NewAccountRequest, RegistrationRules,
};
use jabiru_sasl::credentials::{Credentials, Iterations};
use jabiru_sasl::failure::{SaslFailure, SaslRefusal};
use jabiru_sasl::hash::HashFunction;
use jabiru_sasl::mechanism::{self, Mechanism};
use jabiru_sasl::plain::{PasswordLogin, PlainPasswordCheck};
use jabiru_sasl::scram::ChannelBindings;
use jabiru_sasl::temporary_password::TemporaryPassword;
use jabiru_sasl::token::{FastTokenLogin, TokenMechanism};
use jabiru_xml::head::{Header, Raw};
use jabiru_xmpp::error::{StanzaError, StreamError};
use jabiru_xmpp::jid::{BareJid, Domain, FullJid};
use rand::Rng;
use zeroize::Zeroizing;

/// The error text for a client whose account or password has changed between authentication and binding.
pub const LOGIN_OUTDATED: &str = "the account or its password has changed: log in again";

/// Settings for the negotiation of clients' streams.
#[derive(Clone)]
pub struct ClientStreamSettings {
    /// The domains that this server serves. Stream errors are sent in the name of the first one
    /// until the client's stream header is accepted.
    pub domains: Vec<Domain>,
    /// Where the settings of the domain in the client's stream header come from.
    pub lookup: domain_settings::DomainLookup,
    /// Whether TLS is required before authentication.
    pub require_tls: bool,
    /// The mechanisms that may be offered, in any order.
    pub mechanisms: Vec<Mechanism>,
    /// Whether the server stores SCRAM-SHA-512 keys for accounts. True if `mechanisms` contains
    /// SCRAM-SHA-512, or if the operator has set `prepare_scram_sha_512` in order to offer that
    /// mechanism later.
    pub has_sha512_keys: bool,
    /// Domains in which some accounts have keys for SCRAM-SHA-1 only.
    pub sha1_only_domains: Arc<[Domain]>,
    /// Domains whose accounts are managed by an external service.
    pub external_domains: Arc<[ExternalAccountDomain]>,
    /// Number of failed authentication attempts after which a stream is closed. RFC 6120 §6.4.5
    /// recommends 2 to 5 retries.
    pub attempts_max: u32,
    /// SCRAM iteration count that the server reports for accounts that do not exist. It equals the
    /// count used for new passwords, so it does not reveal that an account is missing.
    pub iterations: Iterations,
    /// A secret that is the same on all nodes. The server derives two things from it:
    /// - fake credentials for accounts that do not exist;
    /// - a stable resource for each client device, so that the device gets the same resource at
    ///   every login (XEP-0386).
    pub decoy_secret: [u8; 32],
    /// Rules for in-band registration of accounts. `None` if registration is not allowed.
    pub registration: Option<RegistrationRules>,
    /// Whether registration needs or accepts invitations.
    pub invitations: InvitationRequirement,
    /// Whether clients can get login tokens (XEP-0484).
    pub has_tokens: bool,
    /// Whether clients can log in as guests (XEP-0175).
    pub has_guests: bool,
    /// Stream features after authentication, except resource binding, as XML.
    pub features: Bytes,
}

/// A domain whose accounts are managed by an external service. Only PLAIN and OAUTHBEARER are
/// offered for it, because that service needs the password or token itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalAccountDomain {
    /// The domain.
    pub domain: Domain,
    /// Whether clients can register accounts.
    pub can_register: bool,
    /// Whether clients log in with signed tokens (OAUTHBEARER).
    pub accepts_tokens: bool,
}

/// Input of [`ClientStreamMachine`].
#[derive(Debug)]
pub enum ClientStreamEvent<'a> {
    /// The peer opened a stream.
    Opened(Header),
    /// The peer sent a first-level element.
    Element(&'a Raw),
    /// TLS is established, as requested by [`ClientStreamAction::StartTls`].
    Secured(ChannelBindings),
    /// Result of [`ClientStreamAction::LookUpAccount`].
    AccountLookedUp(SaslAccountLookup),
    /// Result of [`ClientStreamAction::VerifyPassword`]: whether the password is right.
    PasswordVerified(bool),
    /// Result of [`ClientStreamAction::VerifyExternally`].
    ExternallyVerified(Result<(), SaslRefusal>),
    /// Result of [`ClientStreamAction::VerifyFastToken`].
    FastTokenVerified(Result<VerifiedFastToken, SaslFailure>),
    /// Result of [`ClientStreamAction::CreateFastToken`]: the `<token/>` element, or empty if no
    /// token was created.
    FastTokenCreated(Bytes),
    /// Result of [`ClientStreamAction::CheckInvitation`]: the username that the invitation is for,
    /// or empty if it is for any username.
    InvitationChecked(Result<String, StanzaError>),
    /// Result of [`ClientStreamAction::Register`].
    Registered(Result<(), StanzaError>),
    /// Result of [`ClientStreamAction::Bind`].
    Bound(Result<FullJid, StanzaError>),
    /// Result of [`ClientStreamAction::Resume`]. The error is the `<failed/>` element.
    Resumed(Result<ResumedClientStream, Bytes>),
    /// Result of [`ClientStreamAction::EnableFeatures`]: the `<enabled/>` element of stream
    /// management. Empty if the client did not request stream management.
    FeaturesEnabled(Bytes),
}

/// Result of looking up an account.
#[derive(Debug)]
pub enum SaslAccountLookup {
    /// The account exists.
    Known(Credentials),
    /// The account exists, and has these temporary passwords besides its own.
    KnownWithTemporary(Credentials, Vec<TemporaryPassword>),
    /// Another service checks the account's password.
    External,
    /// There is no such account.
    Unknown,
    /// The accounts cannot be read at the moment.
    Unavailable,
}

/// Work that the state machine asks its caller to do. The caller must carry out the actions in the
/// order in which they are returned.
#[derive(Debug)]
pub enum ClientStreamAction {
    /// Write these bytes.
    Send(Bytes),
    /// Discard all bytes received before TLS, start TLS for this domain, then pass in
    /// [`ClientStreamEvent::Secured`].
    StartTls(Domain),
    /// The client has authenticated: expect a new stream header, and apply the limits for
    /// authenticated clients.
    Restart,
    /// The client has authenticated with SASL2: apply the limits for authenticated clients. The
    /// stream continues without a new header.
    Authenticated,
    /// Look up this account, then pass in [`ClientStreamEvent::AccountLookedUp`].
    LookUpAccount(BareJid),
    /// Run this check on a thread that may block, then pass in [`ClientStreamEvent::PasswordVerified`].
    VerifyPassword(PlainPasswordCheck),
    /// Have another service check this password or token, then pass in
    /// [`ClientStreamEvent::ExternallyVerified`].
    VerifyExternally(PasswordLogin),
    /// Verify this token login (XEP-0484), then pass in [`ClientStreamEvent::FastTokenVerified`].
    VerifyFastToken(Box<FastTokenLogin>),
    /// Add SCRAM-SHA-512 keys to this stored account. The keys are in the given credentials.
    StoreSha512Keys(BareJid, Credentials),
    /// Create a login token (XEP-0484), then pass in [`ClientStreamEvent::FastTokenCreated`]. The fields are
    /// the account, the id of the client's device, and the mechanism that the token is for.
    CreateFastToken(BareJid, String, TokenMechanism),
    /// Record that the client has authenticated, by SCRAM, with a temporary password.
    NoteTemporaryPassword,
    /// Allow more time for the negotiation: the client has received the registration form, and a
    /// person has to fill it in.
    AllowFormTime,
    /// Check whether the invitation with this token is valid for this domain, then pass in
    /// [`ClientStreamEvent::InvitationChecked`].
    CheckInvitation(Domain, Zeroizing<String>),
    /// Create this account, then pass in [`ClientStreamEvent::Registered`].
    Register(NewAccountRequest),
    /// Bind the given resource for this account, then pass in [`ClientStreamEvent::Bound`]. If the
    /// resource is `None`, generate one.
    Bind(BareJid, Option<String>),
    /// Resume a session of this account on this stream, then pass in [`ClientStreamEvent::Resumed`].
    Resume(BareJid, ClientResumeRequest),
    /// Enable these features for the bound session, then pass in [`ClientStreamEvent::FeaturesEnabled`].
    EnableFeatures(InlineFeatures),
    /// Write these elements ahead of everything in the outbox. The session is already bound or
    /// resumed, so stanzas for it may be waiting there.
    SendFirst(Vec<Bytes>),
    /// The session is established; only stanzas follow.
    Established(EstablishedClientStream),
    /// Log this failed authentication attempt, and count it.
    LoginFailed(FailedLogin),
    /// Write these bytes, then close the stream. The error is the reason, for the log.
    Close(Bytes, StreamError),
}

/// Details of a failed authentication attempt, for the log. The client learns only the value of the
/// field `failure`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedLogin {
    /// The username that the client sent, followed by `@` and the domain of the stream. The text is
    /// not validated. `None` if the client sent no username.
    pub account: Option<String>,
    /// Whether the account was looked up and does not exist.
    pub is_unknown: bool,
    /// The failure that the client was told.
    pub failure: SaslFailure,
}

impl FailedLogin {
    /// Why the login failed, as shown in the log and in metrics. For an account that does not
    /// exist, the reason is `no-such-account`, while the client is told only `not-authorized`.
    pub fn reason(&self) -> &'static str {
        match self.failure {
            SaslFailure::NotAuthorized if self.is_unknown => "no-such-account",
            failure => failure.log_reason(),
        }
    }
}

/// A stream that a client wants to resume (XEP-0198 §5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientResumeRequest {
    /// The id of the stream.
    pub id: String,
    /// Number of stanzas that the client has received on the stream to be resumed, as in the
    /// attribute `h` of `<resume/>`.
    pub h: u32,
    /// Whether the request was part of the login (XEP-0388).
    pub is_inline: bool,
}

/// Result of verifying a valid login token (XEP-0484): the server's proof, and possibly a new
/// token. The server sends both to the client.
#[derive(Debug)]
pub struct VerifiedFastToken {
    /// Proves to the client that the server knows the token.
    pub server_proof: Vec<u8>,
    /// The `<token/>` element with a new token for later logins, or empty if the client gets none.
    pub new_token: Bytes,
}

/// An earlier session that the client has resumed on this stream (XEP-0198 §5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResumedClientStream {
    /// The session's address.
    pub jid: FullJid,
    /// The complete `<resumed/>` element for the client.
    pub resumed_element: Bytes,
}

/// Features that a client enables together with its new session (XEP-0386 §3.2).
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct InlineFeatures {
    /// Message carbons (XEP-0280).
    pub has_carbons: bool,
    /// The client is inactive (XEP-0352).
    pub is_inactive: bool,
    /// `Some` if the client requests stream management (XEP-0198). The value says whether it also
    /// requests resumption.
    pub stream_management: Option<bool>,
    /// The longest time for resumption that the client wants.
    pub resume_seconds_max: Option<u32>,
    /// The default language of the client's stanzas. Unlike the other fields, it comes from the
    /// stream header.
    pub lang: Option<String>,
}

/// A stream with an established session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EstablishedClientStream {
    /// The session's address.
    pub jid: FullJid,
    /// The default language of the client's stanzas.
    pub lang: Option<String>,
}

/// Whether the stream is encrypted.
#[derive(Debug, Clone)]
pub enum ClientChannel {
    /// Not encrypted; TLS may still be started.
    Plain,
    /// Encrypted, with these channel bindings.
    Tls(ChannelBindings),
}

/// State machine that negotiates the stream of one client.
#[derive(Debug)]
pub struct ClientStreamMachine {
    settings: Arc<ClientStreamSettings>,
    state: states::State,
}

impl ClientChannel {
    fn security(&self) -> mechanism::ChannelSecurity {
        match self {
            Self::Plain => mechanism::ChannelSecurity::Plain,
            Self::Tls(bindings) if bindings.names().next().is_none() => {
                mechanism::ChannelSecurity::Tls
            }
            Self::Tls(_) => mechanism::ChannelSecurity::Bindable,
        }
    }

    /// The accounts that are named in the client's certificate and belong to `domain`.
    fn certified_accounts(&self, domain: &Domain) -> impl Iterator<Item = &BareJid> {
        let accounts: &[BareJid] = match self {
            Self::Plain => &[],
            Self::Tls(bindings) => &bindings.certified_accounts,
        };
        accounts.iter().filter(move |account| account.domain() == domain.as_str())
    }
}

impl ClientStreamSettings {
    /// Creates the default settings: TLS is required, the default mechanisms are offered, and the
    /// fifth failed attempt to authenticate ends the stream.
    pub fn new(domains: Vec<Domain>, decoy_secret: [u8; 32]) -> Self {
        Self {
            domains,
            lookup: domain_settings::DomainLookup::Fixed,
            require_tls: true,
            mechanisms: Mechanism::DEFAULT.to_vec(),
            has_sha512_keys: false,
            sha1_only_domains: Arc::default(),
            external_domains: Arc::default(),
            attempts_max: 5,
            iterations: Iterations::default(),
            decoy_secret,
            registration: None,
            invitations: InvitationRequirement::Off,
            has_tokens: true,
            has_guests: false,
            features: Bytes::new(),
        }
    }

    /// Finds the served domain with this name.
    pub fn find_domain(&self, text: &str) -> Option<&Domain> {
        let requested = Domain::parse(text).ok()?;
        self.domains.iter().find(|domain| **domain == requested)
    }

    /// Returns the `from` domain for stream errors that occur before the server has accepted the
    /// client's stream header. Until then, the server does not know which domain the client wants.
    pub fn error_sender(&self) -> &str {
        self.domains.first().map_or("", Domain::as_str)
    }

    /// The settings of a domain, if another service manages its accounts.
    pub(super) fn external_domain(&self, domain: &Domain) -> Option<&ExternalAccountDomain> {
        self.external_domains.iter().find(|external| external.domain == *domain)
    }

    /// Whether clients of a domain must start TLS before they authenticate.
    pub(super) fn needs_tls(&self, domain: &Domain) -> bool {
        self.require_tls || self.external_domain(domain).is_some()
    }

    /// Returns the mechanisms to offer to clients of `domain` on this channel, the best first.
    ///
    /// A client chooses its mechanism before the server knows the account, so the mechanism must
    /// work for every account of the domain. If some accounts have only SCRAM-SHA-1 keys, SCRAM is
    /// therefore offered with SHA-1 only, unless the configuration disables SCRAM-SHA-1.
    pub(super) fn offered_mechanisms(
        &self,
        channel: &ClientChannel,
        domain: &Domain,
    ) -> impl Iterator<Item = Mechanism> {
        let is_certified = channel.certified_accounts(domain).next().is_some();
        let channel = channel.security();
        let mechanisms = Mechanism::ALL.into_iter();
        let external_domain = self.external_domain(domain);
        let is_external = external_domain.is_some();
        let certificate = (is_certified && !is_external).then_some(Mechanism::External);
        let bearer = external_domain.is_some_and(|external_domain| external_domain.accepts_tokens);
        let bearer =
            bearer.then_some(Mechanism::Bearer).filter(|mechanism| mechanism.fits(channel));
        let mechanisms = mechanisms.filter(move |mechanism| {
            let is_possible = !is_external || *mechanism == Mechanism::Plain;
            is_possible && self.mechanisms.contains(mechanism) && mechanism.fits(channel)
        });
        let is_reduced = self.sha1_only_domains.contains(domain)
            && mechanisms.clone().any(|mechanism| mechanism.hash() == Some(HashFunction::Sha1));
        let mechanisms = mechanisms.filter(move |mechanism| {
            !is_reduced || matches!(mechanism.hash(), None | Some(HashFunction::Sha1))
        });
        let guest = Some(Mechanism::Anonymous).filter(|one| self.has_guests && one.fits(channel));
        certificate.into_iter().chain(bearer).chain(mechanisms).chain(guest)
    }
}

impl ClientStreamMachine {
    /// Starts the negotiation of a new stream.
    pub fn new(settings: Arc<ClientStreamSettings>, channel: ClientChannel) -> Self {
        let state = states::State::ExpectHeader(states::ExpectClientHeader::first(channel));
        Self { settings, state }
    }

    /// Processes one event, and appends the resulting actions to `out`. The caller must carry out
    /// these actions before it passes in the next event. `random` is the source of stream ids and
    /// nonces, and must be unpredictable.
    pub fn handle(
        &mut self,
        event: ClientStreamEvent<'_>,
        random: &mut dyn Rng,
        out: &mut Vec<ClientStreamAction>,
    ) {
        if let Err(error) = domain_settings::follow(&mut self.settings, &event) {
            return out.push(ClientStreamAction::Close(self.fail(error.clone(), random), error));
        }
        let state = std::mem::replace(&mut self.state, states::State::Over);
        let mut cx = states::ClientStreamContext { settings: &self.settings, random, actions: out };
        self.state = match state.handle(event, &mut cx) {
            Ok(next) => next,
            Err(error) => {
                cx.actions.push(ClientStreamAction::Close(error.last_words(), error));
                states::State::Over
            }
        };
    }

    /// Ends the stream for a reason that the caller has detected, such as invalid XML or a timeout.
    /// Returns the serialised stream error for the caller to write. If the server has not sent its
    /// stream header yet, a header precedes the error (RFC 6120 §4.9.1.2).
    pub fn fail(&mut self, error: StreamError, random: &mut dyn Rng) -> Bytes {
        let state = std::mem::replace(&mut self.state, states::State::Over);
        if state.has_header() {
            return error.last_words();
        }
        let header = messages::header(self.settings.error_sender(), None, random);
        [header, error.last_words()].concat().into()
    }
}

impl fmt::Debug for ClientStreamSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientStreamSettings")
            .field("domains", &self.domains)
            .finish_non_exhaustive()
    }
}
