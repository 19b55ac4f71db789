//! Requests that a component instance has received and not answered. If the instance disconnects,
//! another one gets these requests.
//!
//! Several processes of a component can serve the same domain: each is an instance. The holder of a
//! stanza's delivery token is responsible for the stanza, until a client, another node or a store
//! has taken it over.

use std::collections::{HashMap, VecDeque};
use std::hash::Hasher;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::cluster::hash::SipHasher;
use crate::session_manager::dedup::DedupId;
use crate::session_manager::delivery_token::DeliveryToken;
use crate::xmpp::jid::Jid;
use crate::xmpp::stanza::Stanza;

/// Maximum number of unanswered requests that are kept for an instance. If there are more, the
/// oldest are forgotten, and are lost if the instance disconnects. Unmeasured default: more than a
/// busy component has in progress.
const REQUESTS_MAX: usize = 262_144;

/// How long a request is kept. Unmeasured default: clients have given up by then, mostly after 30
/// seconds.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(60);

/// How long another node keeps a copy of each request that it has sent to a component of this node.
/// If this node is lost in that time, the other node sends the request to another instance. After
/// that time, it keeps copies of only the oldest unanswered requests ([`LONG_HELD_TOKENS_MAX`]).
/// Unmeasured default: most requests are answered by then. A longer time would make
/// acknowledgements larger, because they list all requests that the other node must keep.
const TOKEN_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum number of unanswered requests that other nodes keep for longer than [`TOKEN_TIME_MAX`].
/// The limit applies to all components of this node together. It is a quarter of the requests that
/// one acknowledgement can list (`cluster/inbound`).
pub(super) const LONG_HELD_TOKENS_MAX: usize = 256;

/// A stanza that an instance has not handled.
#[derive(Debug)]
pub struct UnhandledStanza {
    /// The serialised stanza. Empty: there is nothing to route again, and only the delivery token
    /// must be ended.
    pub bytes: Bytes,
    /// The stanza's delivery token.
    pub token: DeliveryToken,
    /// The stanza's deduplication id.
    pub dedup_id: DedupId,
}

/// The unanswered requests of one instance, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct ComponentRequests {
    requests: HashMap<u64, ComponentRequest>,
    order: VecDeque<(u64, u64)>,
    last_sequence: u64,
    bytes: usize,
}

#[derive(Debug)]
struct ComponentRequest {
    sequence: u64,
    original: Bytes,
    answer_context: AnswerContext,
    received_at: Instant,
}

/// What an answer takes over from its request, so that the request is answered exactly once,
/// whichever node is lost in the meantime.
#[derive(Debug, Default)]
pub(super) struct AnswerContext {
    /// The delivery token of the request. As long as the token has not ended, the node that has
    /// sent the request sends it again if this node is lost.
    pub(super) token: DeliveryToken,
    /// The request's deduplication id. If the request is answered twice, both answers get this id,
    /// so that the second one can be recognised.
    pub(super) dedup_id: DedupId,
}

impl ComponentRequests {
    /// Records a request. If there are more than [`REQUESTS_MAX`], or if all of them together
    /// exceed `bytes_max`, the oldest are forgotten.
    pub(super) fn insert(
        &mut self,
        key: u64,
        original: &Bytes,
        answer_context: AnswerContext,
        bytes_max: usize,
    ) {
        self.discard(key);
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.bytes += original.len();
        if self.order.len() > 4 * REQUESTS_MAX {
            let requests = &self.requests;
            self.order.retain(|(key, sequence)| {
                requests.get(key).is_some_and(|request| request.sequence == *sequence)
            });
        }
        self.order.push_back((key, sequence));
        let original = original.clone();
        self.requests.insert(
            key,
            ComponentRequest { sequence, original, answer_context, received_at: Instant::now() },
        );
        while self.requests.len() > REQUESTS_MAX || self.bytes > bytes_max {
            let Some((key, sequence)) = self.order.pop_front() else { break };
            if sequence != self.last_sequence && self.has_sequence(key, sequence) {
                self.discard(key);
            }
        }
    }

    /// Removes a request that was answered or is routed again. `None`: the request is not recorded.
    pub(super) fn remove(&mut self, key: u64) -> Option<AnswerContext> {
        let request = self.requests.remove(&key)?;
        self.bytes = self.bytes.saturating_sub(request.original.len());
        if self.requests.is_empty() {
            self.order = VecDeque::new();
        }
        Some(request.answer_context)
    }

    /// Forgets a request that was not answered. Its delivery token ends, because the instance has
    /// received the request.
    fn discard(&mut self, key: u64) {
        if let Some(answer_context) = self.remove(key) {
            answer_context.token.forwarded();
        }
    }

    fn has_sequence(&self, key: u64, sequence: u64) -> bool {
        self.requests.get(&key).is_some_and(|request| request.sequence == sequence)
    }

    /// Forgets the requests that are older than [`REQUEST_TIME_MAX`]. Ends the delivery tokens of
    /// those older than [`TOKEN_TIME_MAX`], so that the nodes that have sent these requests need
    /// not keep them any longer. The `held_max` oldest requests keep their tokens.
    pub(super) fn expire(&mut self, now: Instant, held_max: usize) {
        while let Some((key, sequence)) = self.order.front().copied() {
            let is_old = |request: &ComponentRequest| {
                now.duration_since(request.received_at) >= REQUEST_TIME_MAX
            };
            match self.requests.get(&key) {
                Some(request) if request.sequence == sequence && !is_old(request) => break,
                Some(request) if request.sequence == sequence => self.discard(key),
                _ => {}
            }
            self.order.pop_front();
        }
        let mut held_count = 0;
        for (key, sequence) in &self.order {
            let Some(request) =
                self.requests.get_mut(key).filter(|request| request.sequence == *sequence)
            else {
                continue;
            };
            if now.duration_since(request.received_at) < TOKEN_TIME_MAX {
                break;
            }
            let token = &mut request.answer_context.token;
            // no other node keeps the requests of this node's own clients, which mostly have no id
            if token.dedup_id() == 0 {
                continue;
            }
            held_count += 1;
            if held_count > held_max {
                std::mem::take(token).forwarded();
            }
        }
    }

    /// Removes and returns all requests, in the order of their arrival.
    pub(super) fn take_all(&mut self) -> Vec<UnhandledStanza> {
        let mut requests: Vec<ComponentRequest> =
            std::mem::take(self).requests.into_values().collect();
        requests.sort_unstable_by_key(|request| request.sequence);
        let unhandled = |ComponentRequest { original, answer_context, .. }| UnhandledStanza {
            bytes: original,
            token: answer_context.token,
            dedup_id: answer_context.dedup_id,
        };
        requests.into_iter().map(unhandled).collect()
    }
}

/// The key of a serialised request; `None` if the stanza is not a request.
pub(super) fn request_key(bytes: &Bytes) -> Option<u64> {
    if !bytes.starts_with(b"<iq") {
        return None;
    }
    let stanza =
        Stanza::parse_bytes(bytes.clone()).ok().filter(|stanza| stanza.kind.is_request())?;
    Some(key(stanza.from.as_ref()?, stanza.id.as_deref()?))
}

/// The key by which an answer is matched to its request.
pub(super) fn key(requester: &Jid, id: &str) -> u64 {
    let mut sip = SipHasher::default();
    sip.write(requester.as_str().as_bytes());
    sip.write(&[0]);
    sip.write(id.as_bytes());
    sip.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session_manager::delivery_token::Duty;

    #[test]
    fn requests_expire() {
        let mut requests = ComponentRequests::default();
        let text = Bytes::from_static(b"<iq/>");
        for number in 0..REQUESTS_MAX as u64 + 10 {
            requests.insert(number, &text, AnswerContext::default(), usize::MAX);
        }
        assert_eq!(requests.requests.len(), REQUESTS_MAX);
        assert!(requests.remove(9).is_none() && requests.remove(10).is_some());
        requests.expire(Instant::now() + REQUEST_TIME_MAX, 0);
        assert!(requests.requests.is_empty());
        assert_eq!((requests.bytes, requests.order.len()), (0, 0));
    }

    #[test]
    fn only_the_oldest_requests_keep_their_tokens() {
        let mut requests = ComponentRequests::default();
        for key in 0..4 {
            let token = if key == 1 {
                DeliveryToken::default()
            } else {
                DeliveryToken::new(Duty::WithDedupId(1, DeliveryToken::default()))
            };
            requests.insert(
                key,
                &Bytes::from_static(b"<iq/>"),
                AnswerContext { token, dedup_id: 1 },
                1_000,
            );
        }
        requests.expire(Instant::now(), 0);
        requests.expire(Instant::now() + TOKEN_TIME_MAX, 2);
        let has_token: Vec<bool> =
            requests.take_all().iter().map(|unhandled| unhandled.token.duty().is_some()).collect();
        assert_eq!(has_token, [true, false, true, false]);
    }

    #[test]
    fn oldest_requests_are_forgotten_above_the_size_limit() {
        let mut requests = ComponentRequests::default();
        for number in 0..10 {
            requests.insert(number, &Bytes::from_static(b"12345"), AnswerContext::default(), 12);
        }
        assert_eq!(requests.take_all().len(), 2);
        requests.insert(1, &Bytes::from_static(b"1234567890123"), AnswerContext::default(), 12);
        assert_eq!(requests.take_all().len(), 1);
    }

    #[test]
    fn only_requests_have_a_key() {
        let key = |text: &'static str| request_key(&Bytes::from_static(text.as_bytes()));
        let get = key("<iq from='a@im/r' id='1' type='get'><q xmlns='u'/></iq>");
        assert_eq!(get, Some(super::key(&Jid::parse("a@im/r").expect("a jid"), "1")));
        assert_eq!(key("<iq from='a@im/r' id='1' type='result'/>"), None);
        assert_eq!(key("<message from='a@im/r' id='1'/>"), None);
    }
}
