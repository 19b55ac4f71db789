//! A client stream without sockets. What the client sends goes through the real framer into the
//! negotiation, and the server's answers are summarised as text. This file takes the place of the
//! connection: it answers the negotiation's requests for accounts, TLS and resources.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use jabiru::c2s::negotiation::{
    ClientChannel, ClientResumeRequest, ClientStreamAction, ClientStreamEvent, ClientStreamMachine,
    ClientStreamSettings, EstablishedClientStream, InlineFeatures, ResumedClientStream,
    SaslAccountLookup, VerifiedFastToken,
};
use jabiru::features::register::request::NewAccountRequest;
use jabiru::net::ack;
use jabiru::sasl::credentials::{Credentials, Iterations};
use jabiru::sasl::failure::{SaslFailure, SaslRefusal};
use jabiru::sasl::scram::ChannelBindings;
use jabiru::sasl::token::FastTokenLogin;
use jabiru::xml::element::Element;
use jabiru::xml::framer::{Frame, Framer};
use jabiru::xml::head::Raw;
use jabiru::xml::limits::Limits;
use jabiru::xmpp::error::{StanzaCondition, StanzaError, StreamCondition};
use jabiru::xmpp::jid::{BareJid, Domain, FullJid};
use jabiru::xmpp::namespaces::CLIENT;
use rand::SeedableRng;
use rand::rngs::StdRng;

pub(crate) const HEADER: &str = "<stream:stream xmlns='jabber:client' \
    xmlns:stream='http://etherx.jabber.org/streams' to='example.org' version='1.0'>";

pub(crate) const START_TLS: &str = "<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>";

/// A resource that another session uses.
pub(crate) const TAKEN_RESOURCE: &str = "taken";

/// The id of a session that can be resumed. Its client has received 7 stanzas.
pub(crate) const RESUMABLE_ID: &str = "kept";

pub(crate) struct Harness {
    machine: ClientStreamMachine,
    framer: Framer,
    buffer: BytesMut,
    random: StdRng,
    bindings: ChannelBindings,
    bind_count: u32,
    was_refused: bool,
    /// Stanzas that others send to the session as soon as it is bound.
    pub(crate) incoming: Bytes,
    /// The part of `incoming` that the client has not received yet.
    undelivered: Bytes,
    /// Parses what the server sends, as a client would.
    output_parser: OutputParser,
    /// The accounts that were looked up.
    pub(crate) looked_up: Vec<String>,
    /// The accounts that were created.
    pub(crate) registered: Vec<String>,
    /// The account for which SCRAM-SHA-512 keys were stored, with these keys.
    pub(crate) upgraded: Option<(BareJid, Credentials)>,
    pub(crate) established: Option<EstablishedClientStream>,
    /// Features that the new session has from the beginning.
    pub(crate) features: Option<InlineFeatures>,
    pub(crate) is_over: bool,
}

/// Parses the server's stream.
#[derive(Default)]
struct OutputParser {
    framer: Option<Framer>,
    buffer: BytesMut,
    frames: Vec<OutputFrame>,
}

enum OutputFrame {
    Header(String),
    Element(Raw),
    End,
}

pub(crate) fn settings() -> ClientStreamSettings {
    let domain = |text| Domain::parse(text).expect("a domain");
    let domains = vec![domain("example.org"), domain("example.net")];
    ClientStreamSettings {
        iterations: few_iterations(),
        ..ClientStreamSettings::new(domains, [7; 32])
    }
}

/// The channel bindings of TLS 1.3 with a certificate.
pub(crate) fn bindings() -> ChannelBindings {
    let (exporter, end_point) = (Some(vec![1; 32]), Some(vec![2; 32]));
    ChannelBindings { exporter, end_point, ..ChannelBindings::default() }
}

fn few_iterations() -> Iterations {
    Iterations::try_from(4096).expect("allowed")
}

/// Looks up an account. The lookup of Mercutio's account fails.
fn look_up(account: &BareJid) -> SaslAccountLookup {
    let known = |password, is_disabled| {
        let credentials = Credentials::from_password(password, [9; 16], few_iterations());
        let mut credentials = credentials.expect("a password");
        credentials.is_disabled = is_disabled;
        SaslAccountLookup::Known(credentials)
    };
    match account.as_str() {
        "nurse@example.net" => SaslAccountLookup::External,
        "romeo@example.org" => known("pencil", false),
        "juliet@example.org" => known("balcony", false),
        "tybalt@example.org" => known("rapier", true),
        "mercutio@example.org" => SaslAccountLookup::Unavailable,
        _ => SaslAccountLookup::Unknown,
    }
}

/// Checks a login token. Romeo has one, and an older one that has expired.
fn verify_token(login: &FastTokenLogin) -> Result<VerifiedFastToken, SaslFailure> {
    match login.account.as_str() {
        "romeo@example.org" if login.proof.matches("given") => Ok(VerifiedFastToken {
            server_proof: login.proof.server_proof("given"),
            new_token: Bytes::new(),
        }),
        "romeo@example.org" if login.proof.matches("old") => Err(SaslFailure::CredentialsExpired),
        _ => Err(SaslFailure::NotAuthorized),
    }
}

impl Harness {
    /// A new connection, before the client has sent anything.
    pub(crate) fn new(
        settings: ClientStreamSettings,
        channel: ClientChannel,
        bindings: ChannelBindings,
    ) -> Self {
        Self {
            machine: ClientStreamMachine::new(Arc::new(settings), channel),
            framer: Framer::new(Limits::unauthenticated()),
            buffer: BytesMut::new(),
            random: StdRng::seed_from_u64(1),
            bindings,
            bind_count: 0,
            was_refused: false,
            incoming: Bytes::new(),
            undelivered: Bytes::new(),
            output_parser: OutputParser::default(),
            looked_up: Vec::new(),
            registered: Vec::new(),
            upgraded: None,
            established: None,
            features: None,
            is_over: false,
        }
    }

    /// A connection without TLS, with the default settings.
    pub(crate) fn fresh() -> Self {
        Self::new(settings(), ClientChannel::Plain, bindings())
    }

    /// A stream inside TLS, before authentication.
    pub(crate) fn secured() -> Self {
        Self::secured_with(settings(), bindings())
    }

    /// As [`Self::secured`], with these settings and channel bindings.
    pub(crate) fn secured_with(settings: ClientStreamSettings, bindings: ChannelBindings) -> Self {
        let mut harness = Self::new(settings, ClientChannel::Tls(bindings.clone()), bindings);
        harness.send(HEADER);
        harness
    }

    /// Sends a text, and returns a summary of the answers, which is empty after the stream ends.
    pub(crate) fn send(&mut self, text: impl AsRef<[u8]>) -> String {
        self.output_parser.frames.clear();
        self.buffer.extend_from_slice(text.as_ref());
        while !self.is_over && self.established.is_none() {
            match self.framer.next(&mut self.buffer) {
                Ok(None) => break,
                Ok(Some(Frame::Close)) => self.is_over = true,
                Ok(Some(Frame::Open(header))) => self.handle(ClientStreamEvent::Opened(*header)),
                Ok(Some(Frame::Element(raw))) => self.handle(ClientStreamEvent::Element(&raw)),
                Err(_) => {
                    let error = StreamCondition::NotWellFormed.into();
                    let bytes = self.machine.fail(error, &mut self.random);
                    self.output_parser.feed(&bytes);
                    self.is_over = true;
                }
            }
        }
        self.output_parser.summary()
    }

    /// The content of the last element that the server has sent, decoded: its message in a SASL
    /// exchange.
    pub(crate) fn message(&self) -> String {
        let Some(OutputFrame::Element(raw)) = self.output_parser.frames.last() else {
            return String::new();
        };
        let text = String::from_utf8(raw.content().to_vec()).expect("UTF-8");
        match jabiru::sasl::decode(&text) {
            Ok(message) => String::from_utf8(message.unwrap_or_default()).unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    /// The elements of the last answer, as XML.
    pub(crate) fn text(&self) -> String {
        let texts = self.output_parser.frames.iter().map(|frame| match frame {
            OutputFrame::Header(id) => format!("id {id}"),
            OutputFrame::Element(raw) => String::from_utf8_lossy(&raw.bytes).into_owned(),
            OutputFrame::End => String::new(),
        });
        texts.collect()
    }

    /// The id of the stream that the last answer has opened.
    pub(crate) fn id(&self) -> Option<&str> {
        self.output_parser.frames.iter().find_map(|frame| match frame {
            OutputFrame::Header(id) => Some(id.as_str()),
            _ => None,
        })
    }

    fn handle(&mut self, input: ClientStreamEvent<'_>) {
        let mut out = Vec::new();
        self.machine.handle(input, &mut self.random, &mut out);
        let mut actions = VecDeque::from(out);
        while let Some(action) = actions.pop_front() {
            let event = match action {
                ClientStreamAction::Send(bytes) => {
                    self.output_parser.feed(&std::mem::take(&mut self.undelivered));
                    self.output_parser.feed(&bytes);
                    continue;
                }
                ClientStreamAction::Close(bytes, _) => {
                    self.output_parser.feed(&bytes);
                    self.is_over = true;
                    return;
                }
                ClientStreamAction::LoginFailed(_)
                | ClientStreamAction::Authenticated
                | ClientStreamAction::NoteTemporaryPassword
                | ClientStreamAction::AllowFormTime => continue,
                ClientStreamAction::SendFirst(pieces) => {
                    pieces.iter().for_each(|piece| self.output_parser.feed(piece));
                    continue;
                }
                ClientStreamAction::Restart => {
                    self.framer.restart();
                    self.framer.set_limits(Limits::client());
                    self.output_parser.restart();
                    continue;
                }
                ClientStreamAction::Established(established) => {
                    self.output_parser.feed(&std::mem::take(&mut self.undelivered));
                    self.established = Some(established);
                    return;
                }
                ClientStreamAction::StartTls(_) => {
                    self.buffer.clear();
                    self.framer.restart();
                    self.output_parser.restart();
                    ClientStreamEvent::Secured(self.bindings.clone())
                }
                ClientStreamAction::LookUpAccount(account) => {
                    self.looked_up.push(account.as_str().to_owned());
                    let upgraded = self.upgraded.clone().filter(|(known, _)| *known == account);
                    ClientStreamEvent::AccountLookedUp(match upgraded {
                        Some((_, credentials)) => SaslAccountLookup::Known(credentials),
                        None => look_up(&account),
                    })
                }
                ClientStreamAction::StoreSha512Keys(account, credentials) => {
                    self.upgraded = Some((account, credentials));
                    continue;
                }
                ClientStreamAction::VerifyPassword(check) => {
                    ClientStreamEvent::PasswordVerified(check.run())
                }
                ClientStreamAction::VerifyExternally(login) => {
                    let is_right = *login.password == "pencil";
                    let refused =
                        || SaslRefusal { failure: SaslFailure::NotAuthorized, is_unknown: false };
                    ClientStreamEvent::ExternallyVerified(
                        is_right.then_some(()).ok_or_else(refused),
                    )
                }
                ClientStreamAction::VerifyFastToken(login) => {
                    ClientStreamEvent::FastTokenVerified(verify_token(&login))
                }
                ClientStreamAction::CreateFastToken(..) => {
                    ClientStreamEvent::FastTokenCreated("<token xmlns='urn:xmpp:fast:0'/>".into())
                }
                ClientStreamAction::CheckInvitation(domain, token) => {
                    ClientStreamEvent::InvitationChecked(match token.as_str() {
                        "for-all" if domain.as_str() == "example.org" => Ok(String::new()),
                        "for-nurse" => Ok("nurse".into()),
                        _ => Err(StanzaCondition::ItemNotFound.into()),
                    })
                }
                ClientStreamAction::Register(registration) => {
                    ClientStreamEvent::Registered(self.register(&registration))
                }
                ClientStreamAction::Bind(account, requested) => {
                    ClientStreamEvent::Bound(self.bind(&account, requested))
                }
                ClientStreamAction::EnableFeatures(features) => {
                    let element = features
                        .stream_management
                        .map(|is_resumable| ack::enabled(is_resumable.then_some(("new", 300))));
                    self.features = Some(features);
                    ClientStreamEvent::FeaturesEnabled(element.unwrap_or_default())
                }
                ClientStreamAction::Resume(account, previous) => {
                    let ClientResumeRequest { id, h, .. } = previous;
                    let is_known = id == RESUMABLE_ID && h == 7;
                    let jid = account.with_resource("before").expect("a resource");
                    let element = ack::resumed(RESUMABLE_ID, 3);
                    ClientStreamEvent::Resumed(
                        is_known
                            .then_some(ResumedClientStream { jid, resumed_element: element })
                            .ok_or_else(|| ack::failed("item-not-found")),
                    )
                }
            };
            let mut more = Vec::new();
            self.machine.handle(event, &mut self.random, &mut more);
            actions.extend(more);
        }
    }

    /// Creates an account, unless it exists.
    fn register(&mut self, registration: &NewAccountRequest) -> Result<(), StanzaError> {
        let account = registration.account.as_str();
        if self.registered.iter().any(|known| known == account)
            || !matches!(look_up(&registration.account), SaslAccountLookup::Unknown)
        {
            return Err(StanzaCondition::Conflict.into());
        }
        let invitation = registration.invitation.as_ref();
        let invitation = invitation.map(|one| {
            format!(" by {}{}", one.token.as_str(), if one.is_checked { "" } else { "?" })
        });
        self.registered.push(account.to_owned() + &invitation.unwrap_or_default());
        Ok(())
    }

    fn bind(
        &mut self,
        account: &BareJid,
        requested: Option<String>,
    ) -> Result<FullJid, StanzaError> {
        if requested.as_deref() == Some(TAKEN_RESOURCE) {
            return Err(StanzaCondition::Conflict.into());
        }
        // the resource is taken by another session of the same device, so another one is requested
        if requested.as_ref().is_some_and(|one| one.starts_with("taken/")) && !self.was_refused {
            self.was_refused = true;
            return Err(StanzaCondition::Conflict.into());
        }
        self.bind_count += 1;
        self.undelivered = self.incoming.clone();
        let resource = requested.unwrap_or_else(|| format!("made-{}", self.bind_count));
        account.with_resource(&resource).map_err(|_| StanzaCondition::BadRequest.into())
    }
}

impl OutputParser {
    /// Parses output of the server, which must be a valid stream itself.
    fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
        let framer = self.framer.get_or_insert_with(|| Framer::new(Limits::client()));
        while let Some(frame) = framer.next(&mut self.buffer).expect("well-formed output") {
            self.frames.push(match frame {
                Frame::Close => OutputFrame::End,
                Frame::Element(raw) => OutputFrame::Element(raw),
                Frame::Open(_) => OutputFrame::Header(attribute(bytes, "id")),
            });
        }
        assert!(self.buffer.is_empty(), "the server writes complete elements");
    }

    fn restart(&mut self) {
        self.framer = None;
    }

    fn summary(&self) -> String {
        let parts = self.frames.iter().map(|frame| match frame {
            OutputFrame::Header(_) => "header".to_owned(),
            OutputFrame::End => "end".to_owned(),
            OutputFrame::Element(raw) => summarize(raw),
        });
        parts.collect::<Vec<_>>().join(", ")
    }
}

/// Summarises an element: its name, its type, and its error condition or else its first child.
fn summarize(raw: &Raw) -> String {
    let mut parts = vec![raw.name().to_owned()];
    parts.extend(raw.attribute("type").map(|kind| kind.into_owned()));
    let child = raw.child(CLIENT).map(|(name, _)| name.to_owned());
    if child.as_deref() == Some("error") {
        let children = Element::parse_all(&raw.content(), CLIENT).expect("XML");
        let condition = children.iter().flat_map(Element::elements).next();
        parts.extend(condition.map(|condition| condition.name.clone()));
    } else {
        parts.extend(child);
    }
    parts.join(" ")
}

fn attribute(bytes: &[u8], name: &str) -> String {
    let text = String::from_utf8_lossy(bytes);
    let value = text.split_once(&format!(" {name}='")).map(|(_, rest)| rest);
    value.and_then(|rest| rest.split('\'').next()).unwrap_or_default().to_owned()
}
