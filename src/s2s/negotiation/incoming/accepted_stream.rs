//! An incoming stream from another server after its header: authentication, stream management and
//! stanzas.

use jabiru_net::ack;
use jabiru_net::stanza_limit;
use jabiru_xml::element::Element;
use jabiru_xml::head::Raw;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::namespaces::{BIDI, DIALBACK, SASL, SERVER, STREAM_MANAGEMENT, TLS};

use crate::negotiation::features::S2sFeatures;
use crate::negotiation::incoming::{IncomingS2sAction, IncomingS2sStep, State};
use crate::negotiation::stanza_check::{self, CheckedS2sStanza};
use crate::negotiation::{S2sChannel, S2sEnvironment, S2sPolicy, messages};

/// State after the peer's header. The peer may authenticate for several domains, at any time.
#[derive(Debug)]
pub(super) struct AcceptedS2sStream {
    pub(super) channel: S2sChannel,
    pub(super) id: String,
    pub(super) ours: Domain,
    /// The domain that the peer has named as its own, in this stream's header or earlier on the
    /// connection.
    pub(super) theirs: Option<Domain>,
    /// The peer's domain, if the peer has authenticated with SASL EXTERNAL.
    pub(super) certified: Option<Domain>,
    pub(super) pairs: Vec<(DomainPair, DialbackState)>,
    pub(super) failures: u32,
    pub(super) is_challenged: bool,
    /// Size in bytes of the largest stanza that the peer accepts. `Some` only while the peer's
    /// request for a bidirectional stream (XEP-0288) is pending. [`Self::enable_bidi`] grants the
    /// request and resets this field.
    pub(super) accepted_bytes_max: Option<usize>,
    /// Number of stanzas received since the peer enabled stream management (XEP-0198), or `None` if
    /// it is not enabled.
    pub(super) handled: Option<u32>,
}

/// Whether the peer's dialback key for a pair of domains is still being verified, or was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DialbackState {
    Pending,
    Verified,
}

impl AcceptedS2sStream {
    pub(super) fn features(
        &self,
        policy: Option<S2sPolicy>,
        environment: &dyn S2sEnvironment,
    ) -> S2sFeatures {
        let is_plain = self.channel == S2sChannel::Plain;
        let has_valid_certificate =
            self.theirs.as_ref().is_some_and(|theirs| environment.has_valid_certificate(theirs));
        S2sFeatures {
            tls: is_plain,
            is_tls_required: is_plain && policy.is_none_or(|policy| policy.require_tls),
            external: !is_plain && self.certified.is_none() && has_valid_certificate,
            dialback: policy.is_some_and(|policy| policy.accepts_dialback(self.channel))
                || !is_plain && has_valid_certificate,
            bidi: !is_plain
                && !self.is_authenticated()
                && policy.is_some_and(|policy| policy.bidirectional),
            acks: self.certified.is_some(),
            stanza_bytes_max: Some(environment.stanza_bytes_max()),
        }
    }

    pub(super) fn handle_element(
        mut self,
        raw: &Raw,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<State> {
        let ns = raw.ns(SERVER).into_owned();
        match (raw.name(), ns.as_str()) {
            (_, SERVER) => {
                self.handle_stanza(raw, environment, out)?;
                self.handled = self.handled.map(|handled| handled.wrapping_add(1));
            }
            ("starttls", TLS) if self.channel == S2sChannel::Plain => {
                out.push(IncomingS2sAction::Send(messages::proceed()));
                out.push(IncomingS2sAction::StartTls(self.ours.clone()));
                return Ok(State::StartingTls(self.ours, self.theirs));
            }
            (name, STREAM_MANAGEMENT) => {
                self.handle_stream_management(name, raw, environment, out)?;
            }
            ("bidi", BIDI) if self.offers_bidi(environment) => {
                let content = Element::parse_all(&raw.content(), SERVER).unwrap_or_default();
                let bytes_max = stanza_limit::read(content.iter());
                self.accepted_bytes_max = Some(bytes_max.unwrap_or(stanza_limit::UNKNOWN));
            }
            ("auth" | "response" | "abort", SASL) => {
                return self.handle_sasl(raw, environment, out);
            }
            ("result", DIALBACK) if raw.attribute("type").is_none() => {
                self.handle_dialback_key(raw, environment, out)?;
            }
            ("verify", DIALBACK) if raw.attribute("type").is_none() => {
                Self::answer_key_request(raw, environment, out)?;
            }
            ("result" | "verify", DIALBACK) => {
                // an answer without a request (CVE-2012-3525)
                let text = "unsolicited dialback response";
                return Err(StreamError::new(StreamCondition::PolicyViolation, text).into());
            }
            ("message" | "presence" | "iq", _) => {
                return Err(StreamCondition::InvalidNamespace.into());
            }
            _ => return Err(StreamCondition::UnsupportedStanzaType.into()),
        }
        Ok(State::Open(self))
    }

    fn handle_stream_management(
        &mut self,
        name: &str,
        raw: &Raw,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<()> {
        let mut send = |bytes| out.push(IncomingS2sAction::Send(bytes));
        match (name, self.handled) {
            ("enable", None) if self.is_authenticated() => {
                self.handled = Some(0);
                let is_resumable = raw.is_true("resume")
                    && self.certified.is_some()
                    && environment.resume_seconds_max() > 0;
                let id = is_resumable.then(|| environment.new_stream_id());
                send(ack::enabled(id.as_deref().map(|id| (id, environment.resume_seconds_max()))));
                out.push(IncomingS2sAction::AcksEnabled(id));
            }
            ("enable", None) => send(ack::failed("unexpected-request")),
            ("enable", Some(_)) => {
                send(ack::failed("unexpected-request"));
                let text = "stream management is enabled already";
                return Err(StreamError::new(StreamCondition::PolicyViolation, text).into());
            }
            ("resume", handled) => {
                let id = raw.attribute("previd").filter(|_| handled.is_none());
                match (id, raw.number("h"), self.certified.clone()) {
                    (Some(id), Some(h), Some(theirs)) => {
                        let pair = DomainPair { ours: self.ours.clone(), theirs };
                        out.push(IncomingS2sAction::Resume(pair, id.into_owned(), h));
                    }
                    _ => send(ack::failed("item-not-found")),
                }
            }
            ("r", Some(handled)) => out.push(IncomingS2sAction::AckRequested(handled)),
            ("a", Some(_)) => {
                let h = raw.number("h").ok_or(StreamCondition::BadFormat)?;
                out.push(IncomingS2sAction::Acknowledged(h));
            }
            _ => {}
        }
        Ok(())
    }

    /// Answers the peer's request to resume the stream `id`. `handled` is the number of stanzas
    /// that we received on that stream, or `None` if the stream cannot be resumed.
    pub(super) fn handle_resume_result(
        mut self,
        id: &str,
        handled: Option<u32>,
        out: &mut Vec<IncomingS2sAction>,
    ) -> Self {
        self.handled = handled;
        out.push(IncomingS2sAction::Send(match handled {
            Some(handled) => ack::resumed(id, handled),
            None => ack::failed("item-not-found"),
        }));
        self
    }

    /// Whether the peer may request a bidirectional stream now.
    fn offers_bidi(&self, environment: &dyn S2sEnvironment) -> bool {
        let policy = self.theirs.as_ref().and_then(|theirs| environment.policy(theirs));
        self.features(policy, environment).bidi
    }

    pub(super) fn is_authenticated(&self) -> bool {
        let is_verified =
            |(_, state): &(DomainPair, DialbackState)| *state == DialbackState::Verified;
        self.certified.is_some() || self.pairs.iter().any(is_verified)
    }

    fn handle_stanza(
        &self,
        raw: &Raw,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<()> {
        if !self.is_authenticated() {
            return Err(StreamCondition::NotAuthorized.into());
        }
        match stanza_check::check_stanza(
            raw,
            &self.ours,
            |from, ours| self.may_send(from, ours),
            environment,
        )? {
            CheckedS2sStanza::Valid(stanza) => out.push(IncomingS2sAction::Stanza(stanza)),
            CheckedS2sStanza::Invalid(answer) => {
                out.extend(answer.map(IncomingS2sAction::ErrorReply))
            }
        }
        Ok(())
    }

    /// Grants the peer's request for a bidirectional stream (XEP-0288), by adding the action
    /// `Bidirectional` to `out`. The domains in `pair` must already be authenticated.
    ///
    /// Does nothing if no request is pending. A request is granted only once, so the stream carries
    /// our stanzas for only one pair of domains.
    pub(super) fn enable_bidi(&mut self, pair: DomainPair, out: &mut Vec<IncomingS2sAction>) {
        if let Some(bytes_max) = self.accepted_bytes_max.take() {
            out.push(IncomingS2sAction::Bidirectional(pair, bytes_max));
        }
    }

    /// Whether the peer has authenticated for stanzas with the sender `from` and a recipient at the
    /// local domain `ours`.
    fn may_send(&self, from: &Jid, ours: &Domain) -> bool {
        let domain = from.domain();
        if self.certified.as_ref().is_some_and(|theirs| theirs.as_str() == domain) {
            return true;
        }
        self.pairs.iter().any(|(pair, state)| {
            *state == DialbackState::Verified
                && pair.theirs.as_str() == domain
                && pair.ours == *ours
        })
    }
}
