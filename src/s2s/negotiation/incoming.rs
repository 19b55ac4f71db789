//! A stream that another server has opened to us: from its header to stanzas with authenticated
//! senders.

mod accepted_stream;
mod authentication;

use bytes::Bytes;
use jabiru_xml::head::{Header, Raw};
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Domain;
use jabiru_xmpp::stanza::Stanza;

use crate::negotiation::incoming::accepted_stream::AcceptedS2sStream;
use crate::negotiation::messages::{self, HeaderVersion};
use crate::negotiation::{DialbackResult, S2sChannel, S2sEnvironment, S2sProof, check_header};

/// Input of [`IncomingS2sMachine`].
#[derive(Debug)]
pub enum IncomingS2sEvent<'a> {
    /// The peer opened a stream.
    Opened(&'a Header),
    /// The peer sent a first-level element.
    Element(&'a Raw),
    /// TLS is established, as requested by [`IncomingS2sAction::StartTls`].
    Secured,
    /// Result of [`IncomingS2sAction::VerifyKey`], with its request.
    KeyVerified(DialbackRequest, DialbackResult),
    /// Result of [`IncomingS2sAction::Resume`]. The values are the stream's id and the number of
    /// stanzas that we received on that stream. The number is `None` if the stream cannot be
    /// resumed.
    Resumed(String, Option<u32>),
}

/// Action that the caller has to carry out. Several actions are carried out in the order in which
/// the state machine returns them.
#[derive(Debug)]
pub enum IncomingS2sAction {
    /// Write these bytes.
    Send(Bytes),
    /// Discard all bytes received before TLS, start TLS for this domain, then pass in
    /// [`IncomingS2sEvent::Secured`].
    StartTls(Domain),
    /// Expect a new stream header.
    Restart,
    /// Verify a dialback key that the peer has sent, then pass in
    /// [`IncomingS2sEvent::KeyVerified`]. To verify the key, ask the server of the peer's claimed
    /// domain (in [`DialbackRequest::pair`]) whether it made the key.
    VerifyKey(DialbackRequest),
    /// The peer has proved that it serves this domain, by certificate or by dialback. Stanzas from
    /// the domain are accepted from now on.
    Authenticated(Domain, S2sProof),
    /// Route this stanza, which is for one of our domains. Its sender is authenticated.
    Stanza(Stanza),
    /// Route this error stanza, which answers an invalid stanza of the peer.
    ErrorReply(Stanza),
    /// Our stanzas for this pair of domains may be sent on this stream (XEP-0288). The second value
    /// is the largest stanza that the peer accepts, in bytes.
    Bidirectional(DomainPair, usize),
    /// Start counting the stanzas that we send, because the peer has enabled stream management
    /// (XEP-0198). The value is the resumption id, or `None` if the stream cannot be resumed.
    AcksEnabled(Option<String>),
    /// The peer wants to resume an earlier stream. The values are the stream's domains, its id, and
    /// how many of our stanzas the peer has received. Find the stream, then pass in
    /// [`IncomingS2sEvent::Resumed`].
    Resume(DomainPair, String, u32),
    /// The peer has received this many of our stanzas since stream management was enabled.
    Acknowledged(u32),
    /// The peer asks for an acknowledgement, after this many of its stanzas.
    AckRequested(u32),
    /// The peer has failed to authenticate. The caller must log and count the failure.
    AuthFailed,
    /// Write these bytes, then close the stream.
    Close(Bytes, StreamError),
}

/// A dialback key that a peer has sent to us, to be verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DialbackRequest {
    /// Our domain, and the domain that the peer claims with this dialback key.
    pub pair: DomainPair,
    /// The id of the stream on which the key was sent.
    pub id: String,
    /// The key.
    pub key: String,
}

/// State machine of an incoming stream.
#[derive(Debug)]
pub struct IncomingS2sMachine {
    state: State,
}

#[derive(Debug)]
enum State {
    ExpectHeader(ExpectS2sHeader),
    StartingTls(Domain, Option<Domain>),
    Open(AcceptedS2sStream),
    Over,
}

/// State while waiting for the peer's stream header. After a stream restart, the optional fields
/// hold what the previous streams of this connection have established.
#[derive(Debug)]
pub(super) struct ExpectS2sHeader {
    pub(super) channel: S2sChannel,
    pub(super) ours: Option<Domain>,
    pub(super) theirs: Option<Domain>,
    pub(super) certified: Option<Domain>,
    pub(super) accepted_bytes_max: Option<usize>,
}

/// Error with which this server ends the stream.
#[derive(Debug)]
pub(super) struct IncomingS2sEnd {
    /// Our stream header, to be written before the error; empty if it was already sent.
    header: Bytes,
    error: StreamError,
}

pub(super) type IncomingS2sStep<T> = Result<T, IncomingS2sEnd>;

impl From<StreamError> for IncomingS2sEnd {
    fn from(error: StreamError) -> Self {
        Self { header: Bytes::new(), error }
    }
}

impl From<StreamCondition> for IncomingS2sEnd {
    fn from(condition: StreamCondition) -> Self {
        StreamError::from(condition).into()
    }
}

impl IncomingS2sMachine {
    /// Starts the negotiation of a new stream.
    pub fn new(channel: S2sChannel) -> Self {
        Self { state: State::ExpectHeader(ExpectS2sHeader::new(channel, None, None)) }
    }

    /// Processes one event and appends the resulting actions to `out`. The caller carries them out
    /// before the next event.
    pub fn handle(
        &mut self,
        event: IncomingS2sEvent<'_>,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) {
        let state = std::mem::replace(&mut self.state, State::Over);
        let next = match (state, event) {
            (State::ExpectHeader(state), IncomingS2sEvent::Opened(header)) => {
                state.handle_header(header, environment, out)
            }
            (State::StartingTls(ours, theirs), IncomingS2sEvent::Secured) => {
                Ok(State::ExpectHeader(ExpectS2sHeader::new(S2sChannel::Tls, Some(ours), theirs)))
            }
            (State::Open(state), IncomingS2sEvent::Element(raw)) => {
                state.handle_element(raw, environment, out)
            }
            (State::Open(state), IncomingS2sEvent::KeyVerified(request, verdict)) => {
                state.handle_key_result(&request, verdict, out)
            }
            (State::Open(state), IncomingS2sEvent::Resumed(id, handled)) => {
                Ok(State::Open(state.handle_resume_result(&id, handled, out)))
            }
            // the result for a dialback key that the peer sent before it restarted the stream
            (state @ State::ExpectHeader(_), IncomingS2sEvent::KeyVerified(..)) => Ok(state),
            (State::Over, _) => Ok(State::Over),
            (State::ExpectHeader(_) | State::StartingTls(..), _) => {
                Err(StreamCondition::BadFormat.into())
            }
            (State::Open(_), _) => Err(StreamCondition::BadFormat.into()),
        };
        self.state = next.unwrap_or_else(|end| {
            let last_bytes = [&end.header[..], &end.error.last_words()].concat();
            out.push(IncomingS2sAction::Close(last_bytes.into(), end.error));
            State::Over
        });
    }

    /// Returns the bytes that end the stream with `error`. The caller uses this for errors that
    /// arise outside the state machine, such as invalid XML or a timeout.
    ///
    /// If we have not sent our stream header yet, the bytes begin with one (RFC 6120 §4.9.1.2). The
    /// parameter `from` is the local domain to name in that header.
    pub fn fail(&self, error: &StreamError, from: &str, environment: &dyn S2sEnvironment) -> Bytes {
        let header = match self.state {
            State::Open(_) | State::Over => Bytes::new(),
            State::ExpectHeader(_) | State::StartingTls(..) => {
                messages::header(from, None, Some(&environment.new_stream_id()), HeaderVersion::One)
            }
        };
        [&header[..], &error.last_words()].concat().into()
    }

    /// Whether stanzas are accepted from at least one domain.
    pub fn is_authenticated(&self) -> bool {
        matches!(&self.state, State::Open(open) if open.is_authenticated())
    }

    /// Our domain and the peer's, if the peer has authenticated with SASL EXTERNAL; otherwise
    /// `None`.
    pub fn certified_pair(&self) -> Option<DomainPair> {
        let State::Open(open) = &self.state else {
            return None;
        };
        Some(DomainPair { ours: open.ours.clone(), theirs: open.certified.clone()? })
    }

    /// Number of stanzas received since stream management was enabled, or `None` if it is not
    /// enabled.
    pub fn handled(&self) -> Option<u32> {
        match &self.state {
            State::Open(open) => open.handled,
            _ => None,
        }
    }
}

impl ExpectS2sHeader {
    fn new(channel: S2sChannel, ours: Option<Domain>, theirs: Option<Domain>) -> Self {
        Self { channel, ours, theirs, certified: None, accepted_bytes_max: None }
    }

    fn handle_header(
        self,
        header: &Header,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<State> {
        let id = environment.new_stream_id();
        let ours = header.to.as_deref().and_then(|to| Domain::parse(to).ok());
        let served_domain = ours.as_ref().filter(|ours| environment.serves(ours.as_str()));
        let refuse = |error: StreamError| {
            let from = served_domain.map_or("", Domain::as_str);
            let header =
                messages::header(from, header.from.as_deref(), Some(&id), HeaderVersion::One);
            IncomingS2sEnd { header, error }
        };
        let is_versioned = check_header(header).map_err(refuse)?;
        if header.to.is_none() {
            return Err(refuse(StreamCondition::ImproperAddressing.into()));
        }
        let Some(ours) = served_domain.cloned() else {
            return Err(refuse(StreamCondition::HostUnknown.into()));
        };
        if self.ours.is_some_and(|known| known != ours) {
            return Err(refuse(StreamCondition::HostUnknown.into()));
        }
        let theirs = header.from.as_deref().map(Domain::parse).transpose();
        let Ok(theirs) = theirs else { return Err(refuse(StreamCondition::InvalidFrom.into())) };
        // another server cannot send for a domain of ours
        if theirs.as_ref().is_some_and(|theirs| environment.owns(theirs.as_str())) {
            return Err(refuse(StreamCondition::InvalidFrom.into()));
        }
        let known = self.certified.as_ref().or(self.theirs.as_ref());
        if theirs.is_some() && known.is_some_and(|known| Some(known) != theirs.as_ref()) {
            return Err(refuse(StreamCondition::InvalidFrom.into()));
        }
        let theirs = theirs.or_else(|| known.cloned());
        let policy = theirs
            .as_ref()
            .map(|theirs| environment.policy(theirs).filter(|_| environment.allows(&ours, theirs)));
        if policy == Some(None) {
            let text = "this server does not federate with yours";
            return Err(refuse(StreamError::new(StreamCondition::PolicyViolation, text)));
        }
        let version = if is_versioned { HeaderVersion::One } else { HeaderVersion::None };
        let to = header.from.as_deref();
        out.push(IncomingS2sAction::Send(messages::header(ours.as_str(), to, Some(&id), version)));
        let mut open = AcceptedS2sStream {
            channel: self.channel,
            id,
            ours,
            theirs,
            certified: self.certified,
            pairs: Vec::new(),
            failures: 0,
            is_challenged: false,
            accepted_bytes_max: self.accepted_bytes_max,
            handled: None,
        };
        if is_versioned {
            out.push(IncomingS2sAction::Send(open.features(policy.flatten(), environment).write()));
        }
        // our stanzas may only follow our features, because the peer waits for the features
        if let Some(theirs) = open.certified.clone() {
            open.enable_bidi(DomainPair { ours: open.ours.clone(), theirs }, out);
        }
        Ok(State::Open(open))
    }
}
