//! A stream that we open to another server, to send stanzas or to verify a dialback key.

mod peer_direction;

use bytes::Bytes;
use jabiru_net::ack::{AckSupport, S2sResumeParams};
use jabiru_net::stanza_limit;
use jabiru_xml::head::{Header, Raw};
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::namespaces::{SASL, SERVER, STREAM, TLS};
use jabiru_xmpp::stanza::Stanza;

use crate::negotiation::features::S2sFeatures;
use crate::negotiation::incoming::DialbackRequest;
use crate::negotiation::messages::{self, HeaderVersion};
use crate::negotiation::outgoing::peer_direction::PeerDirection;
use crate::negotiation::{
    DialbackResult, S2sChannel, S2sEnvironment, S2sPolicy, S2sProof, check_header,
    stream_error_text,
};

/// What a stream to another server is opened for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum S2sPurpose {
    /// To send our stanzas.
    Stanzas,
    /// To ask the peer whether a dialback key that we received on another stream is valid.
    VerifyKey(DialbackRequest),
}

/// Input of [`OutgoingS2sMachine`].
#[derive(Debug)]
pub enum OutgoingS2sEvent<'a> {
    /// The connection is established.
    Connected,
    /// The peer opened its side of the stream.
    Opened(&'a Header),
    /// The peer sent a first-level element.
    Element(&'a Raw),
    /// TLS is established, as requested by [`OutgoingS2sAction::StartTls`].
    Secured,
}

/// Action that the caller has to carry out. Several actions are carried out in the order in which
/// the state machine returns them.
#[derive(Debug)]
pub enum OutgoingS2sAction {
    /// Write these bytes.
    Send(Bytes),
    /// Discard all bytes received so far, and start TLS. After the handshake, pass
    /// [`OutgoingS2sEvent::Secured`] to the state machine.
    StartTls,
    /// Expect a new stream header from the peer, because SASL has succeeded.
    Restart,
    /// Stanzas may be sent. The values say how we have authenticated, and whether the peer
    /// acknowledges stanzas.
    Established(S2sProof, AckSupport),
    /// Total number of our stanzas that the peer has acknowledged (`h` in XEP-0198).
    Acknowledged(u32),
    /// The peer asks for an acknowledgement, after this many of its stanzas.
    AckRequested(u32),
    /// The peer has offered stream management, but refused to enable it. So it acknowledges no
    /// stanzas.
    AcksRefused,
    /// If the connection is lost, the stream can be resumed with this id on another connection.
    Resumable(String),
    /// Route this stanza, which the peer has sent on this bidirectional stream (XEP-0288). Its
    /// sender is authenticated.
    Stanza(Stanza),
    /// Route this error stanza, which answers an invalid stanza of the peer.
    ErrorReply(Stanza),
    /// The result of verifying the key of [`S2sPurpose::VerifyKey`].
    KeyVerified(DialbackResult),
    /// The stream cannot be used: write these bytes, then close it.
    Close(Bytes, S2sStreamError),
}

/// Why a stream to another server cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum S2sStreamError {
    /// The peer closed the stream with this error.
    #[error("it closed the stream: {0}")]
    ClosedByPeer(Box<str>),
    /// The peer violated the protocol.
    #[error("it violated the protocol: {0}")]
    ProtocolViolation(StreamError),
    /// The peer offers no TLS, which is required.
    #[error("it offers no TLS")]
    NoTls,
    /// The peer's certificate is not valid for its domain.
    #[error("its certificate is not valid for its domain")]
    Certificate,
    /// The peer did not accept our authentication, for this reason.
    #[error("it did not accept our authentication: {0}")]
    AuthRefused(&'static str),
}

/// State machine of an outgoing stream.
#[derive(Debug)]
pub struct OutgoingS2sMachine {
    pair: DomainPair,
    policy: S2sPolicy,
    purpose: S2sPurpose,
    channel: S2sChannel,
    /// The id that the peer gave to the stream.
    id: String,
    has_tried_external: bool,
    /// The largest stanza that the peer accepts, in bytes.
    stanza_bytes_max: usize,
    peer_direction: PeerDirection,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing was sent yet.
    Start,
    ExpectHeader,
    ExpectFeatures,
    ExpectProceed,
    Securing,
    ExpectSuccess,
    /// Expects the header of the stream that is restarted after SASL.
    ExpectLastHeader,
    ExpectLastFeatures,
    ExpectResumed,
    ExpectResult,
    ExpectVerdict,
    Established,
    Over,
}

impl OutgoingS2sMachine {
    /// Creates the state machine for a connection on which nothing has been sent yet. `channel`
    /// tells whether the connection uses TLS from its start.
    pub fn new(
        pair: DomainPair,
        policy: S2sPolicy,
        purpose: S2sPurpose,
        channel: S2sChannel,
    ) -> Self {
        let (id, has_tried_external, peer_direction) =
            (String::new(), false, PeerDirection::default());
        Self {
            pair,
            policy,
            purpose,
            channel,
            id,
            has_tried_external,
            stanza_bytes_max: stanza_limit::UNKNOWN,
            peer_direction,
            state: State::Start,
        }
    }

    /// Makes the machine ask the peer to resume the earlier stream that `params` describes. If
    /// `params` is `None`, the machine starts a new stream.
    pub fn with_resume(mut self, params: Option<S2sResumeParams>) -> Self {
        self.peer_direction.resume = params;
        self
    }

    /// The largest stanza that the peer accepts, in bytes; [`stanza_limit::UNKNOWN`] if it does not
    /// announce a limit.
    pub fn stanza_bytes_max(&self) -> usize {
        self.stanza_bytes_max
    }

    /// Whether the peer may send its stanzas on this stream.
    pub fn is_bidirectional(&self) -> bool {
        self.peer_direction.is_open
    }

    /// Whether we have begun to authenticate. If the stream only verifies a dialback key, our
    /// question about the key counts as authentication.
    ///
    /// From this point on, the peer may be slower to answer, because it may have to ask other
    /// servers first.
    pub fn has_begun_authentication(&self) -> bool {
        match self.state {
            State::Start
            | State::ExpectHeader
            | State::ExpectFeatures
            | State::ExpectProceed
            | State::Securing
            | State::Over => false,
            State::ExpectSuccess
            | State::ExpectLastHeader
            | State::ExpectLastFeatures
            | State::ExpectResumed
            | State::ExpectResult
            | State::ExpectVerdict
            | State::Established => true,
        }
    }

    /// Number of stanzas received from the peer since stream management was enabled, or `None` if
    /// it is not enabled.
    pub fn handled(&self) -> Option<u32> {
        self.peer_direction.handled
    }

    /// Processes one event and appends the resulting actions to `out`. The caller carries them out
    /// before the next event.
    pub fn handle(
        &mut self,
        event: OutgoingS2sEvent<'_>,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<OutgoingS2sAction>,
    ) {
        if let Err(error) = self.step(event, environment, out) {
            self.state = State::Over;
            let last_bytes = match &error {
                S2sStreamError::ProtocolViolation(error) => error.last_words(),
                _ => Bytes::from_static(b"</stream:stream>"),
            };
            out.push(OutgoingS2sAction::Close(last_bytes, error));
        }
    }

    fn step(
        &mut self,
        event: OutgoingS2sEvent<'_>,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        match (self.state, event) {
            (State::Over, _) => Ok(()),
            (State::Start, OutgoingS2sEvent::Connected) => {
                self.send_header(out);
                Ok(())
            }
            (State::ExpectHeader | State::ExpectLastHeader, OutgoingS2sEvent::Opened(header)) => {
                self.handle_header(header, environment, out)
            }
            (State::Securing, OutgoingS2sEvent::Secured) => {
                self.channel = S2sChannel::Tls;
                self.send_header(out);
                Ok(())
            }
            (_, OutgoingS2sEvent::Element(raw)) if raw.is("error", STREAM, SERVER) => {
                Err(S2sStreamError::ClosedByPeer(stream_error_text(raw)))
            }
            (State::ExpectFeatures, OutgoingS2sEvent::Element(raw)) => {
                let features = self.read_features(raw)?;
                self.handle_features(features, environment, out)
            }
            (State::ExpectProceed, OutgoingS2sEvent::Element(raw)) => {
                if raw.is("proceed", TLS, SERVER) {
                    self.state = State::Securing;
                    out.push(OutgoingS2sAction::StartTls);
                    return Ok(());
                }
                Err(S2sStreamError::NoTls)
            }
            (State::ExpectSuccess, OutgoingS2sEvent::Element(raw)) => {
                self.handle_sasl_result(raw, environment, out)
            }
            (State::ExpectLastFeatures, OutgoingS2sEvent::Element(raw)) => {
                let features = self.read_features(raw)?;
                if let Some(resume_request) =
                    self.peer_direction.resume_request().filter(|_| features.acks)
                {
                    self.state = State::ExpectResumed;
                    out.push(OutgoingS2sAction::Send(resume_request));
                    return Ok(());
                }
                let acks = if features.acks { AckSupport::Offered } else { AckSupport::None };
                self.establish(S2sProof::Certificate, acks, out);
                Ok(())
            }
            (State::ExpectResumed, OutgoingS2sEvent::Element(raw)) => {
                let acks = self.peer_direction.handle_resume_result(raw)?;
                self.establish(S2sProof::Certificate, acks, out);
                Ok(())
            }
            (State::ExpectResult, OutgoingS2sEvent::Element(raw)) => {
                self.handle_dialback_result(raw, out)
            }
            (State::ExpectVerdict, OutgoingS2sEvent::Element(raw)) => {
                self.handle_key_result(raw, out)
            }
            (State::Established, OutgoingS2sEvent::Element(raw)) => {
                self.peer_direction.handle_element(raw, &self.pair, environment, out)
            }
            _ => Err(unexpected_element()),
        }
    }

    fn send_header(&mut self, out: &mut Vec<OutgoingS2sAction>) {
        let DomainPair { ours, theirs } = &self.pair;
        let header =
            messages::header(ours.as_str(), Some(theirs.as_str()), None, HeaderVersion::One);
        out.push(OutgoingS2sAction::Send(header));
        self.state = State::ExpectHeader;
    }

    fn handle_header(
        &mut self,
        header: &Header,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        let is_versioned = check_header(header).map_err(S2sStreamError::ProtocolViolation)?;
        self.id = header.id.clone().unwrap_or_default();
        if self.state == State::ExpectLastHeader {
            self.state = State::ExpectLastFeatures;
        } else if is_versioned {
            self.state = State::ExpectFeatures;
        } else if self.channel == S2sChannel::Plain && self.policy.require_tls {
            return Err(S2sStreamError::NoTls);
        } else {
            // a server without stream features supports only dialback
            return self.start_dialback(environment, out);
        }
        Ok(())
    }

    fn read_features(&mut self, raw: &Raw) -> Result<S2sFeatures, S2sStreamError> {
        let features = S2sFeatures::read(raw).ok_or_else(unexpected_element)?;
        self.stanza_bytes_max = features.stanza_bytes_max.unwrap_or(stanza_limit::UNKNOWN);
        Ok(features)
    }

    fn handle_features(
        &mut self,
        features: S2sFeatures,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        if self.channel == S2sChannel::Plain {
            // RFC 7590 §3.1: TLS is requested even if it is not offered
            if features.tls || self.policy.require_tls {
                self.state = State::ExpectProceed;
                out.push(OutgoingS2sAction::Send(messages::starttls()));
                return Ok(());
            }
            return self.start_dialback(environment, out);
        }
        if let S2sPurpose::VerifyKey(_) = self.purpose {
            return self.start_dialback(environment, out);
        }
        if !self.trusts_peer(environment) {
            return Err(S2sStreamError::Certificate);
        }
        if features.bidi && self.policy.bidirectional {
            // must be requested before authentication (XEP-0288 §2.2)
            self.peer_direction.is_open = true;
            out.push(OutgoingS2sAction::Send(messages::bidi(environment.stanza_bytes_max())));
        }
        if features.external && !self.has_tried_external {
            self.has_tried_external = true;
            self.state = State::ExpectSuccess;
            out.push(OutgoingS2sAction::Send(messages::external_auth(self.pair.ours.as_str())));
            return Ok(());
        }
        self.start_dialback(environment, out)
    }

    /// Whether we trust the peer to be the server of the remote domain. A valid certificate is
    /// enough. If our policy accepts dialback, no certificate is needed: we then rely on DNS, which
    /// has led us to the peer.
    fn trusts_peer(&self, environment: &dyn S2sEnvironment) -> bool {
        let has_valid_certificate =
            self.channel == S2sChannel::Tls && environment.has_valid_certificate(&self.pair.theirs);
        has_valid_certificate || self.policy.accepts_dialback(self.channel)
    }

    fn start_dialback(
        &mut self,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        if let S2sPurpose::VerifyKey(DialbackRequest { pair, id, key }) = &self.purpose {
            out.push(OutgoingS2sAction::Send(messages::verify(pair, id, key)));
            self.state = State::ExpectVerdict;
            return Ok(());
        }
        if !self.trusts_peer(environment) {
            return Err(match self.channel {
                S2sChannel::Tls => S2sStreamError::Certificate,
                S2sChannel::Plain => S2sStreamError::NoTls,
            });
        }
        let DomainPair { ours, theirs } = &self.pair;
        let key = environment.dialback_secrets().key(theirs, ours, &self.id);
        out.push(OutgoingS2sAction::Send(messages::result(&self.pair, &key)));
        self.state = State::ExpectResult;
        Ok(())
    }

    fn handle_sasl_result(
        &mut self,
        raw: &Raw,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        match raw.name() {
            "success" if raw.ns(SERVER) == SASL => {
                out.push(OutgoingS2sAction::Restart);
                self.send_header(out);
                self.state = State::ExpectLastHeader;
                Ok(())
            }
            // a server that does not accept our certificate may still accept dialback
            "failure" if raw.ns(SERVER) == SASL => self.start_dialback(environment, out),
            _ => Err(unexpected_element()),
        }
    }

    fn handle_dialback_result(
        &mut self,
        raw: &Raw,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        match messages::read_answer(raw, "result", &self.pair).ok_or_else(unexpected_element)? {
            None => Ok(()),
            Some(DialbackResult::Valid) => {
                self.establish(S2sProof::Dialback, AckSupport::None, out);
                Ok(())
            }
            Some(DialbackResult::Invalid) => {
                Err(S2sStreamError::AuthRefused("our dialback key is wrong"))
            }
            Some(DialbackResult::Unknown) => {
                Err(S2sStreamError::AuthRefused("dialback has failed"))
            }
        }
    }

    fn handle_key_result(
        &mut self,
        raw: &Raw,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        let S2sPurpose::VerifyKey(request) = &self.purpose else {
            return Err(unexpected_element());
        };
        if raw.attribute("id").is_none_or(|id| id != request.id) {
            return Err(unexpected_element());
        }
        if let Some(verdict) =
            messages::read_answer(raw, "verify", &self.pair).ok_or_else(unexpected_element)?
        {
            self.state = State::Over;
            out.push(OutgoingS2sAction::KeyVerified(verdict));
        }
        Ok(())
    }

    fn establish(&mut self, proof: S2sProof, acks: AckSupport, out: &mut Vec<OutgoingS2sAction>) {
        self.state = State::Established;
        out.push(OutgoingS2sAction::Established(proof, acks));
    }
}

pub(super) fn unexpected_element() -> S2sStreamError {
    S2sStreamError::ProtocolViolation(StreamCondition::UnsupportedStanzaType.into())
}
