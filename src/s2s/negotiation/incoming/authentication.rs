//! Authentication of another server on an incoming stream, by certificate or by dialback. Also
//! answers other servers that ask about our dialback keys.

use jabiru_sasl as sasl;
use jabiru_sasl::failure::SaslFailure;
use jabiru_xml::head::Raw;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::error::{StanzaCondition, StreamCondition, StreamError};
use jabiru_xmpp::jid::Domain;

use crate::negotiation::incoming::accepted_stream::{AcceptedS2sStream, DialbackState};
use crate::negotiation::incoming::{
    DialbackRequest, ExpectS2sHeader, IncomingS2sAction, IncomingS2sStep, State,
};
use crate::negotiation::{
    DialbackResult, S2sChannel, S2sEnvironment, S2sProof, domain_attribute, messages,
};

/// Maximum number of domain pairs on a stream; further ones are refused with `resource-constraint`.
/// This is an unmeasured default.
const PAIRS_MAX: usize = 50;

/// Maximum number of failed attempts to authenticate on a stream. One more closes the stream (RFC
/// 6120 §6.4.5 for SASL).
const FAILURES_MAX: u32 = 5;

/// Maximum length, in bytes, of a dialback key from a peer, and of the stream id in a
/// `<db:verify/>` request. This is an unmeasured default, as XEP-0220 sets no limit. Our own keys
/// have 64 characters, and our stream ids have 32.
const KEY_BYTES_MAX: usize = 1024;

/// The two domains of a dialback element.
fn domain_pair(raw: &Raw) -> Result<DomainPair, StreamCondition> {
    match (domain_attribute(raw, "from"), domain_attribute(raw, "to")) {
        (Some(theirs), Some(ours)) => Ok(DomainPair { ours, theirs }),
        _ => Err(StreamCondition::ImproperAddressing),
    }
}

impl AcceptedS2sStream {
    /// Handles SASL EXTERNAL: authentication by certificate (RFC 6120 §6, XEP-0178 §3).
    pub(super) fn handle_sasl(
        mut self,
        raw: &Raw,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<State> {
        let is_first = raw.name() == "auth";
        let mechanism = raw.attribute("mechanism").unwrap_or_default();
        let mut fail = |mut stream: Self, failure: SaslFailure| {
            out.push(IncomingS2sAction::Send(failure.to_xml().into()));
            out.push(IncomingS2sAction::AuthFailed);
            stream.is_challenged = false;
            stream.failures += 1;
            match stream.failures > FAILURES_MAX {
                true => Err(StreamCondition::PolicyViolation.into()),
                false => Ok(State::Open(stream)),
            }
        };
        if raw.name() == "abort" {
            return fail(self, SaslFailure::Aborted);
        }
        if self.certified.is_some() || !is_first && !self.is_challenged {
            return fail(self, SaslFailure::MalformedRequest);
        }
        if self.channel == S2sChannel::Plain {
            return fail(self, SaslFailure::EncryptionRequired);
        }
        if is_first && mechanism != "EXTERNAL" {
            return fail(self, SaslFailure::InvalidMechanism);
        }
        let content = raw.content();
        let text = std::str::from_utf8(&content).unwrap_or_default().trim();
        let identity_bytes = match sasl::decode(text) {
            Ok(None) if is_first => {
                out.push(IncomingS2sAction::Send(messages::challenge()));
                self.is_challenged = true;
                return Ok(State::Open(self));
            }
            Ok(message) => message.unwrap_or_default(),
            Err(failure) => return fail(self, failure),
        };
        let identity =
            std::str::from_utf8(&identity_bytes).ok().filter(|identity| !identity.is_empty());
        let identity = identity.map(Domain::parse).transpose();
        let Ok(identity) = identity else { return fail(self, SaslFailure::InvalidAuthzid) };
        let theirs = match (identity, &self.theirs) {
            (Some(identity), Some(theirs)) if identity != *theirs => {
                return fail(self, SaslFailure::InvalidAuthzid);
            }
            (Some(theirs), _) => theirs,
            (None, Some(theirs)) => theirs.clone(),
            (None, None) => return fail(self, SaslFailure::InvalidAuthzid),
        };
        if environment.owns(theirs.as_str())
            || environment.policy(&theirs).is_none()
            || !environment.allows(&self.ours, &theirs)
            || !environment.has_valid_certificate(&theirs)
        {
            return fail(self, SaslFailure::NotAuthorized);
        }
        out.push(IncomingS2sAction::Send(messages::success()));
        out.push(IncomingS2sAction::Restart);
        out.push(IncomingS2sAction::Authenticated(theirs.clone(), S2sProof::Certificate));
        Ok(State::ExpectHeader(ExpectS2sHeader {
            channel: self.channel,
            ours: Some(self.ours),
            theirs: Some(theirs.clone()),
            certified: Some(theirs),
            accepted_bytes_max: self.accepted_bytes_max,
        }))
    }

    /// Handles a dialback key that the peer has sent (XEP-0220 §2.2.1).
    pub(super) fn handle_dialback_key(
        &mut self,
        raw: &Raw,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<()> {
        let pair = domain_pair(raw)?;
        if environment.owns(pair.theirs.as_str()) {
            return Err(StreamCondition::InvalidFrom.into());
        }
        let mut send =
            |verdict| out.push(IncomingS2sAction::Send(messages::result_answer(&pair, verdict)));
        if !environment.serves(pair.ours.as_str()) {
            send(Err(StanzaCondition::ItemNotFound));
            return Ok(());
        }
        if environment.policy(&pair.theirs).is_some()
            && !environment.allows(&pair.ours, &pair.theirs)
        {
            send(Err(StanzaCondition::NotAllowed));
            return Ok(());
        }
        let has_valid_certificate =
            self.channel == S2sChannel::Tls && environment.has_valid_certificate(&pair.theirs);
        let policy = environment.policy(&pair.theirs);
        if !policy
            .is_some_and(|policy| has_valid_certificate || policy.accepts_dialback(self.channel))
        {
            out.push(IncomingS2sAction::AuthFailed);
            let invalid_certificate = "your certificate is not valid for your domain";
            let tls_required = "TLS is required";
            let text =
                if self.channel == S2sChannel::Tls { invalid_certificate } else { tls_required };
            return Err(StreamError::new(StreamCondition::PolicyViolation, text).into());
        }
        let key = String::from_utf8_lossy(&raw.content()).trim().to_owned();
        if key.is_empty() || key.len() > KEY_BYTES_MAX || raw.head.children > 0 {
            send(Err(StanzaCondition::BadRequest));
            return Ok(());
        }
        match self.pairs.iter().find(|(known, _)| *known == pair) {
            Some((_, DialbackState::Verified)) => send(Ok(DialbackResult::Valid)),
            // the key is being verified
            Some((_, DialbackState::Pending)) => {}
            None if self.pairs.len() >= PAIRS_MAX => send(Err(StanzaCondition::ResourceConstraint)),
            None if has_valid_certificate => {
                send(Ok(DialbackResult::Valid));
                out.push(IncomingS2sAction::Authenticated(
                    pair.theirs.clone(),
                    S2sProof::Certificate,
                ));
                self.pairs.push((pair.clone(), DialbackState::Verified));
                self.enable_bidi(pair, out);
            }
            None => {
                self.pairs.push((pair.clone(), DialbackState::Pending));
                out.push(IncomingS2sAction::VerifyKey(DialbackRequest {
                    pair,
                    id: self.id.clone(),
                    key,
                }));
            }
        }
        Ok(())
    }

    /// Handles the result of verifying a dialback key.
    ///
    /// The result is ignored if the stream has restarted since the peer sent the key. The peer may
    /// have sent a new key for the same domains by then, and the old result must not count for it.
    pub(super) fn handle_key_result(
        mut self,
        request: &DialbackRequest,
        verdict: DialbackResult,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<State> {
        let DialbackRequest { pair, id, .. } = request;
        if *id != self.id {
            return Ok(State::Open(self));
        }
        let known = self.pairs.iter_mut().find(|(known, _)| known == pair);
        let Some((_, state)) = known.filter(|(_, state)| *state == DialbackState::Pending) else {
            return Ok(State::Open(self));
        };
        out.push(IncomingS2sAction::Send(messages::result_answer(pair, Ok(verdict))));
        if verdict == DialbackResult::Valid {
            *state = DialbackState::Verified;
            out.push(IncomingS2sAction::Authenticated(pair.theirs.clone(), S2sProof::Dialback));
            self.enable_bidi(pair.clone(), out);
            return Ok(State::Open(self));
        }
        self.pairs.retain(|(known, _)| known != pair);
        self.failures += 1;
        out.push(IncomingS2sAction::AuthFailed);
        let must_close = verdict == DialbackResult::Invalid && !self.is_authenticated();
        match must_close || self.failures > FAILURES_MAX {
            true => Err(StreamCondition::NotAuthorized.into()),
            false => Ok(State::Open(self)),
        }
    }

    /// Answers another server that asks whether a given dialback key was generated by this server
    /// (XEP-0220 §2.2.2). Any node can answer, and the other server need not be authenticated.
    pub(super) fn answer_key_request(
        raw: &Raw,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<IncomingS2sAction>,
    ) -> IncomingS2sStep<()> {
        let pair = domain_pair(raw)?;
        let Some(id) = raw.attribute("id").filter(|id| id.len() <= KEY_BYTES_MAX) else {
            return Err(StreamCondition::ImproperAddressing.into());
        };
        let content = raw.content();
        let key = std::str::from_utf8(&content).unwrap_or_default().trim();
        let verdict = match environment.serves(pair.ours.as_str()) {
            false => Err(StanzaCondition::ItemNotFound),
            true => {
                match environment.dialback_secrets().is_own_key(key, &pair.theirs, &pair.ours, &id)
                {
                    true => Ok(DialbackResult::Valid),
                    false => Ok(DialbackResult::Invalid),
                }
            }
        };
        out.push(IncomingS2sAction::Send(messages::verify_answer(&pair, &id, verdict)));
        Ok(())
    }
}
