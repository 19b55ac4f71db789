//! Delegation of requests to a component that answers them instead of the server (XEP-0355). The
//! request is wrapped for the component, and its answer is unwrapped.
//!
//! The server keeps no state between the request and the answer. Instead, the id of the wrapped
//! request contains the requester's address, and a proof that this server created the id. The
//! component repeats the id in its answer, so any node can forward the answer to the requester.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use jabiru_router::authority::Act;
use jabiru_router::route_context::RouteContext;
use jabiru_sasl::hash::HashFunction;
use jabiru_util::debug;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::forwarded::{forwarded, inside};
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::kind::{IqType, Kind};
use jabiru_xmpp::namespaces::DELEGATION;
use jabiru_xmpp::stanza::Stanza;
use subtle::ConstantTimeEq;

use crate::delivery::ComponentService;

/// Prefix of the ids of wrapped requests.
const ID_PREFIX: &str = "jd.";

/// Length of the proof in an id, in hexadecimal digits (128 bits). The proof is a keyed hash that
/// lets a node verify that this cluster created the id.
const PROOF_LENGTH: usize = 32;

/// The addresses and the id of a delegated request. They are encoded in the id of the wrapped
/// request, so that the answer can be sent to the requester.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DelegatedRequest {
    requester: Jid,
    recipient: Jid,
    id: Box<str>,
}

impl ComponentService {
    /// Forwards a request to the component to which the request's namespace is delegated. If there
    /// is no such component, returns the request to the caller.
    pub(super) fn delegate_to_component(&self, request: Stanza) -> Option<Stanza> {
        let ns = request.child.as_ref().map(|child| &*child.ns)?;
        let may_answer = |component: &Domain| {
            request.to.as_ref().is_some_and(|to| {
                self.modules.permits_component(component.as_str(), Act::Represent(&to.bare()))
            })
        };
        let Some(domain) = self.components.delegate(ns, may_answer) else { return Some(request) };
        let (Some(requester), Some(recipient), Some(id)) =
            (request.from.clone(), request.to.clone(), request.id.clone())
        else {
            return Some(request);
        };
        let Ok(host) = Domain::parse(recipient.domain()) else { return Some(request) };
        let delegated = DelegatedRequest { requester, recipient, id };
        let id = delegated.encode_id(domain.as_str(), &self.components.secret());
        let payload = forwarded(&request, "delegation", DELEGATION);
        let (from, to) = (Some(host.into()), Some(domain.clone().into()));
        let wrapped = Stanza::new(Kind::Iq(IqType::Set), from, to, payload);
        self.router.route_with(Stanza { id: Some(id.into()), ..wrapped }, RouteContext::default());
        None
    }

    /// Handles an IQ answer that is addressed to one of this server's domains. If it is a
    /// component's answer to a delegated request, unwraps it and sends the inner answer to the
    /// original requester.
    pub(super) fn unwrap_delegated_answer(&self, answer: &Stanza) {
        let Some(component) = answer.from.as_ref().map(Jid::domain) else { return };
        let id = answer.id.as_deref().unwrap_or_default();
        let Some(delegated) = DelegatedRequest::decode_id(id, component, &self.components.secret())
        else {
            return;
        };
        let DelegatedRequest { requester, recipient, id } = delegated;
        let inner = match answer.kind {
            Kind::Iq(IqType::Result) => inside(answer, "delegation", DELEGATION).flatten(),
            _ => None,
        };
        let is_answer =
            |stanza: &Stanza| matches!(stanza.kind, Kind::Iq(_)) && stanza.kind.is_answer();
        let reply = match inner.filter(is_answer) {
            Some(inner) => {
                Stanza { from: Some(recipient), to: Some(requester), id: Some(id), ..inner }
            }
            None => {
                debug!(whom = %recipient, "a component did not answer a delegated request");
                let mut payload = Vec::new();
                StanzaError::from(StanzaCondition::ServiceUnavailable).write(&mut payload);
                let kind = Kind::Iq(IqType::Error);
                let error =
                    Stanza::new(kind, Some(recipient), Some(requester), Bytes::from(payload));
                Stanza { id: Some(id), ..error }
            }
        };
        self.router.route_with(reply, RouteContext::default());
    }
}

impl DelegatedRequest {
    fn encode_id(&self, component: &str, secret: &[u8; 32]) -> String {
        let text = format!("{}\0{}\0{}", self.requester, self.recipient, self.id);
        let proof = proof(&text, component, secret);
        format!("{ID_PREFIX}{proof}{}", URL_SAFE_NO_PAD.encode(text))
    }

    fn decode_id(id: &str, component: &str, secret: &[u8; 32]) -> Option<Self> {
        let (claimed_proof, text) = id.strip_prefix(ID_PREFIX)?.split_at_checked(PROOF_LENGTH)?;
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok()?;
        let expected = proof(&text, component, secret);
        if !bool::from(expected.as_bytes().ct_eq(claimed_proof.as_bytes())) {
            return None;
        }
        let mut fields = text.splitn(3, '\0');
        let (requester, recipient, id) = (fields.next()?, fields.next()?, fields.next()?);
        Some(Self {
            requester: Jid::parse(requester).ok()?,
            recipient: Jid::parse(recipient).ok()?,
            id: id.into(),
        })
    }
}

/// Computes the keyed hash which proves that this cluster created `text` for the component whose
/// domain is `component`.
fn proof(text: &str, component: &str, secret: &[u8; 32]) -> String {
    let signed = format!("jabiru delegation\0{component}\0{text}");
    let mut proof = HEXLOWER.encode(&HashFunction::Sha256.hmac(secret, signed.as_bytes()));
    proof.truncate(PROOF_LENGTH);
    proof
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delegated_request_ids_are_authenticated() {
        let jid = |text| Jid::parse(text).expect("an address");
        let delegated =
            DelegatedRequest {
                requester: jid("a@im/r"), recipient: jid("im"), id: "1'\"ü".into()
            };
        let id = delegated.encode_id("gw", &[7; 32]);
        assert_eq!(DelegatedRequest::decode_id(&id, "gw", &[7; 32]), Some(delegated));
        assert_eq!(DelegatedRequest::decode_id(&id, "other", &[7; 32]), None);
        assert_eq!(DelegatedRequest::decode_id(&id, "gw", &[8; 32]), None);
        let last = if id.ends_with('A') { 'B' } else { 'A' };
        let changed = format!("{}{last}", &id[..id.len() - 1]);
        assert_eq!(DelegatedRequest::decode_id(&changed, "gw", &[7; 32]), None);
        for other in ["", "jd.", "jd.0", "1"] {
            assert_eq!(DelegatedRequest::decode_id(other, "gw", &[7; 32]), None);
        }
    }
}
