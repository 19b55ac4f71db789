//! A client stream without sockets. What the client sends goes through the real framer into the
//! negotiation, and the server's answers are summarised in words. This file takes the place of the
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
pub(crate) const TAKEN: &str = "taken";

/// The id of a session that can be resumed. Its client has received 7 stanzas.
pub(crate) const KEPT: &str = "kept";

pub(crate) struct Harness {
    machine: ClientStreamMachine,
    framer: Framer,
    buffer: BytesMut,
    random: StdRng,
    bindings: ChannelBindings,
    made: u32,
    was_refused: bool,
    /// Stanzas that others send to the session as soon as it is bound.
    pub(crate) sent: Bytes,
    /// The part of `sent` that the client has not received yet.
    waiting: Bytes,
    /// Parses what the server sends, as a client would.
    output_parser: OutputParser,
    /// The accounts that were looked up.
    pub(crate) asked: Vec<String>,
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
    heard: Vec<Heard>,
}

enum Heard {
    Header(String),
    Element(Raw),
    End,
}

pub(crate) fn settings() -> ClientStreamSettings {
    let domain = |text| Domain::parse(text).expect("a domain");
    let domains = vec![domain("example.org"), domain("example.net")];
    ClientStreamSettings { iterations: few(), ..ClientStreamSettings::new(domains, [7; 32]) }
}

/// The channel bindings of TLS 1.3 with a certificate.
pub(crate) fn bindings() -> ChannelBindings {
    let (exporter, end_point) = (Some(vec![1; 32]), Some(vec![2; 32]));
    ChannelBindings { exporter, end_point, ..ChannelBindings::default() }
}

fn few() -> Iterations {
    Iterations::try_from(4096).expect("allowed")
}

/// Looks up an account. The lookup of Mercutio's account fails.
fn look_up(account: &BareJid) -> SaslAccountLookup {
    let known = |password, is_disabled| {
        let credentials = Credentials::from_password(password, [9; 16], few());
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
fn redeem(asked: &FastTokenLogin) -> Result<VerifiedFastToken, SaslFailure> {
    match asked.account.as_str() {
        "romeo@example.org" if asked.proof.matches("given") => Ok(VerifiedFastToken {
            server_proof: asked.proof.server_proof("given"),
            new_token: Bytes::new(),
        }),
        "romeo@example.org" if asked.proof.matches("old") => Err(SaslFailure::CredentialsExpired),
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
            made: 0,
            was_refused: false,
            sent: Bytes::new(),
            waiting: Bytes::new(),
            output_parser: OutputParser::default(),
            asked: Vec::new(),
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
        harness.say(HEADER);
        harness
    }

    /// Sends a text, and returns the answers as words. Returns nothing after the stream has ended.
    pub(crate) fn say(&mut self, text: impl AsRef<[u8]>) -> String {
        self.output_parser.heard.clear();
        self.buffer.extend_from_slice(text.as_ref());
        while !self.is_over && self.established.is_none() {
            match self.framer.next(&mut self.buffer) {
                Ok(None) => break,
                Ok(Some(Frame::Close)) => self.is_over = true,
                Ok(Some(Frame::Open(header))) => self.take(ClientStreamEvent::Opened(*header)),
                Ok(Some(Frame::Element(raw))) => self.take(ClientStreamEvent::Element(&raw)),
                Err(_) => {
                    let error = StreamCondition::NotWellFormed.into();
                    let words = self.machine.fail(error, &mut self.random);
                    self.output_parser.hear(&words);
                    self.is_over = true;
                }
            }
        }
        self.output_parser.words()
    }

    /// The content of the last element that the server has sent, decoded: its message in a SASL
    /// exchange.
    pub(crate) fn message(&self) -> String {
        let Some(Heard::Element(raw)) = self.output_parser.heard.last() else {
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
        let texts = self.output_parser.heard.iter().map(|heard| match heard {
            Heard::Header(id) => format!("id {id}"),
            Heard::Element(raw) => String::from_utf8_lossy(&raw.bytes).into_owned(),
            Heard::End => String::new(),
        });
        texts.collect()
    }

    /// The id of the stream that the last answer has opened.
    pub(crate) fn id(&self) -> Option<&str> {
        self.output_parser.heard.iter().find_map(|heard| match heard {
            Heard::Header(id) => Some(id.as_str()),
            _ => None,
        })
    }

    fn take(&mut self, input: ClientStreamEvent<'_>) {
        let mut out = Vec::new();
        self.machine.handle(input, &mut self.random, &mut out);
        let mut wishes = VecDeque::from(out);
        while let Some(wish) = wishes.pop_front() {
            let answer = match wish {
                ClientStreamAction::Send(bytes) => {
                    self.output_parser.hear(&std::mem::take(&mut self.waiting));
                    self.output_parser.hear(&bytes);
                    continue;
                }
                ClientStreamAction::Close(words, _) => {
                    self.output_parser.hear(&words);
                    self.is_over = true;
                    return;
                }
                ClientStreamAction::LoginFailed(_)
                | ClientStreamAction::Authenticated
                | ClientStreamAction::AllowFormTime => continue,
                ClientStreamAction::SendFirst(pieces) => {
                    pieces.iter().for_each(|piece| self.output_parser.hear(piece));
                    continue;
                }
                ClientStreamAction::Restart => {
                    self.framer.restart();
                    self.framer.set_limits(Limits::client());
                    self.output_parser.restart();
                    continue;
                }
                ClientStreamAction::Established(established) => {
                    self.output_parser.hear(&std::mem::take(&mut self.waiting));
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
                    self.asked.push(account.as_str().to_owned());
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
                ClientStreamAction::VerifyFastToken(asked) => {
                    ClientStreamEvent::FastTokenVerified(redeem(&asked))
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
                ClientStreamAction::Bind(account, wanted) => {
                    ClientStreamEvent::Bound(self.bind(&account, wanted))
                }
                ClientStreamAction::EnableFeatures(features) => {
                    let words = features
                        .stream_management
                        .map(|counts| ack::enabled(counts.then_some(("new", 300))));
                    self.features = Some(features);
                    ClientStreamEvent::FeaturesEnabled(words.unwrap_or_default())
                }
                ClientStreamAction::Resume(account, previous) => {
                    let is_known = previous == ClientResumeRequest { id: KEPT.into(), h: 7 };
                    let jid = account.with_resource("before").expect("a resource");
                    let words = ack::resumed(KEPT, 3);
                    ClientStreamEvent::Resumed(
                        is_known.then_some(ResumedClientStream { jid, resumed_element: words }),
                    )
                }
            };
            let mut more = Vec::new();
            self.machine.handle(answer, &mut self.random, &mut more);
            wishes.extend(more);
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

    fn bind(&mut self, account: &BareJid, wanted: Option<String>) -> Result<FullJid, StanzaError> {
        if wanted.as_deref() == Some(TAKEN) {
            return Err(StanzaCondition::Conflict.into());
        }
        // the resource is taken by another session of the same device, so another one is requested
        if wanted.as_ref().is_some_and(|one| one.starts_with("taken/")) && !self.was_refused {
            self.was_refused = true;
            return Err(StanzaCondition::Conflict.into());
        }
        self.made += 1;
        self.waiting = self.sent.clone();
        let resource = wanted.unwrap_or_else(|| format!("made-{}", self.made));
        account.with_resource(&resource).map_err(|_| StanzaCondition::BadRequest.into())
    }
}

impl OutputParser {
    /// What the server sends must be a valid stream itself.
    fn hear(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
        let framer = self.framer.get_or_insert_with(|| Framer::new(Limits::client()));
        while let Some(frame) = framer.next(&mut self.buffer).expect("the server speaks XML") {
            self.heard.push(match frame {
                Frame::Close => Heard::End,
                Frame::Element(raw) => Heard::Element(raw),
                Frame::Open(_) => Heard::Header(attribute(bytes, "id")),
            });
        }
        assert!(self.buffer.is_empty(), "the server says whole things");
    }

    fn restart(&mut self) {
        self.framer = None;
    }

    fn words(&self) -> String {
        let words = self.heard.iter().map(|heard| match heard {
            Heard::Header(_) => "header".to_owned(),
            Heard::End => "end".to_owned(),
            Heard::Element(raw) => element(raw),
        });
        words.collect::<Vec<_>>().join(", ")
    }
}

/// The name of an element, and more about it: for a stanza its type and condition, otherwise the
/// first child.
fn element(raw: &Raw) -> String {
    let mut words = vec![raw.name().to_owned()];
    words.extend(raw.attribute("type").map(|word| word.into_owned()));
    let child = raw.child(CLIENT).map(|(name, _)| name.to_owned());
    if child.as_deref() == Some("error") {
        let read = Element::parse_all(&raw.content(), CLIENT).expect("XML");
        let condition = read.iter().flat_map(Element::elements).next();
        words.extend(condition.map(|condition| condition.name.clone()));
    } else {
        words.extend(child);
    }
    words.join(" ")
}

fn attribute(bytes: &[u8], name: &str) -> String {
    let text = String::from_utf8_lossy(bytes);
    let value = text.split_once(&format!(" {name}='")).map(|(_, rest)| rest);
    value.and_then(|rest| rest.split('\'').next()).unwrap_or_default().to_owned()
}
