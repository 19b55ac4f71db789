//! What the peer sends on a stream that we have opened: acknowledgements, and stanzas if the stream
//! is bidirectional (XEP-0288).

use bytes::Bytes;
use jabiru_net::ack::{self, AckSupport, S2sResumeParams};
use jabiru_xml::head::Raw;
use jabiru_xmpp::domain_pair::DomainPair;
use jabiru_xmpp::error::StreamCondition;
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::namespaces::{SERVER, STREAM_MANAGEMENT};

use crate::negotiation::S2sEnvironment;
use crate::negotiation::outgoing::{OutgoingS2sAction, S2sStreamError, unexpected_element};
use crate::negotiation::stanza_check::{self, CheckedS2sStanza};

/// Maximum length in bytes of a stream's resumption id (XEP-0198 §5). If the peer assigns a longer
/// id, we do not try to resume the stream.
const ID_BYTES_MAX: usize = 4_000;

/// State of the incoming half of a stream that we have opened.
#[derive(Debug, Default)]
pub(super) struct PeerDirection {
    /// We have told the peer that it may send stanzas on this stream.
    pub(super) is_open: bool,
    /// Number of stanzas received since stream management (XEP-0198) was enabled. `None` if it is
    /// not enabled.
    pub(super) handled: Option<u32>,
    /// The earlier stream that we want to resume. `None` if there is no such stream, or once the
    /// peer has answered our `<resume/>` request.
    pub(super) resume: Option<S2sResumeParams>,
}

impl PeerDirection {
    /// Returns the `<resume/>` request for the earlier stream, or `None` if there is no stream to
    /// resume.
    pub(super) fn resume_request(&self) -> Option<Bytes> {
        self.resume.as_ref().map(|previous| ack::resume(&previous.id, previous.handled))
    }

    /// Evaluates the peer's answer to [`Self::resume_request`]. Returns [`AckSupport::Resumed`] if
    /// the peer has resumed the stream. If it has refused, returns [`AckSupport::Offered`], because
    /// stream management can still be enabled afresh.
    pub(super) fn handle_resume_result(&mut self, raw: &Raw) -> Result<AckSupport, S2sStreamError> {
        match (raw.name(), &*raw.ns(SERVER), self.resume.take()) {
            ("resumed", STREAM_MANAGEMENT, Some(previous)) => {
                self.handled = Some(previous.handled);
                Ok(AckSupport::Resumed(raw.number("h").ok_or_else(unexpected_element)?))
            }
            ("failed", STREAM_MANAGEMENT, _) => Ok(AckSupport::Offered),
            _ => Err(unexpected_element()),
        }
    }

    /// Processes an element that the peer sends after authentication.
    pub(super) fn handle_element(
        &mut self,
        raw: &Raw,
        pair: &DomainPair,
        environment: &dyn S2sEnvironment,
        out: &mut Vec<OutgoingS2sAction>,
    ) -> Result<(), S2sStreamError> {
        match (raw.name(), &*raw.ns(SERVER)) {
            ("a", STREAM_MANAGEMENT) => {
                let h = raw.number("h").ok_or_else(unexpected_element)?;
                out.push(OutgoingS2sAction::Acknowledged(h));
            }
            ("r", STREAM_MANAGEMENT) => {
                out.push(OutgoingS2sAction::AckRequested(self.handled.unwrap_or(0)));
            }
            ("enabled", STREAM_MANAGEMENT) => {
                self.handled = Some(0);
                let id = raw.attribute("id").filter(|id| id.len() <= ID_BYTES_MAX);
                let id = id.filter(|_| raw.is_true("resume"));
                out.extend(id.map(|id| OutgoingS2sAction::Resumable(id.into_owned())));
            }
            ("failed", STREAM_MANAGEMENT) => out.push(OutgoingS2sAction::AcksRefused),
            (_, SERVER) if self.is_open => {
                // the stream was opened for one pair of domains, and the peer may send stanzas only
                // between those two
                let may_send = |from: &Jid, ours: &Domain| {
                    from.domain() == pair.theirs.as_str() && *ours == pair.ours
                };
                let stanza = stanza_check::check_stanza(raw, &pair.ours, may_send, environment)
                    .map_err(S2sStreamError::ProtocolViolation)?;
                self.handled = self.handled.map(|handled| handled.wrapping_add(1));
                match stanza {
                    CheckedS2sStanza::Valid(stanza) => out.push(OutgoingS2sAction::Stanza(stanza)),
                    CheckedS2sStanza::Invalid(answer) => {
                        out.extend(answer.map(OutgoingS2sAction::ErrorReply))
                    }
                }
            }
            // the peer sends a stanza on a stream that is only for our stanzas (RFC 6120 §4.5)
            (_, SERVER) => {
                return Err(S2sStreamError::ProtocolViolation(
                    StreamCondition::NotAuthorized.into(),
                ));
            }
            _ => {}
        }
        Ok(())
    }
}
