//! A receipt tells an envelope's sending node what has become of the message: it is refused, is not stored
//! yet, or has reached the backup nodes of the recipient's sessions. The envelope's acknowledgement cannot
//! carry that information, so the receipt is sent before it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dashmap::DashMap;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::services::{Codec, Service};
use jabiru_session_manager::delivery_token::{DeliveryToken, Duty, Transit};
use jabiru_session_manager::submission::Submission;
use jabiru_util::backoff::Backoff;
use jabiru_util::supervision::spawn;
use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::RouterRef;
use crate::envelope::{SessionRefs, StanzaEnvelopeToken};
use crate::extension::Modules;
use crate::route_context::RouteContext;

/// Carries a receipt to the envelope's sending node, which answers whether it waits for [`Receipt::Ended`].
const RECEIPT: Service<Receipt, bool> =
    Service::new(201, "receipts of messages", Codec::POSTCARD, Codec::POSTCARD);

/// For how long a node tries to send [`Receipt::Ended`], and the pauses between tries. A node that cannot be
/// reached for that long has given this node up. Unmeasured defaults.
const ENDED_TIME_MAX: Duration = Duration::from_secs(180);
const ENDED_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// What has become of the message in an envelope. Part of the protocol between nodes.
#[derive(Debug, Serialize, Deserialize)]
enum Receipt {
    /// The message is refused. If `answer` is set, the called node must send this error stanza.
    Refused { envelope: u64, refusal: Refusal, answer: Option<Bytes> },
    /// The message still waits for the store, but its envelope will be acknowledged. `Ended` follows later.
    Kept { envelope: u64, ticket: u64 },
    /// The message that `Kept` has reported with this ticket is now stored, or refused.
    Ended { ticket: u64, refusal: Option<Refusal> },
    /// The backup nodes of the recipient's sessions have the message. If this receipt is lost, the message's
    /// sender waits for the envelope's acknowledgement instead.
    Mirrored { envelope: u64 },
}

#[derive(Debug, Serialize, Deserialize)]
struct Refusal {
    condition: String,
    is_temporary: bool,
}

impl Refusal {
    fn of(error: StanzaError) -> Self {
        Self {
            condition: error.condition.word().into(),
            is_temporary: error.kind == ErrorType::Wait,
        }
    }

    fn error(&self) -> StanzaError {
        let known = StanzaCondition::ALL.iter().copied().find(|one| one.word() == self.condition);
        let error = StanzaError::from(known.unwrap_or(StanzaCondition::UndefinedCondition));
        error.with_type(if self.is_temporary { ErrorType::Wait } else { ErrorType::Cancel })
    }
}

/// Holds back the acknowledgement to a message's sender while the message is not stored.
#[derive(Debug)]
pub struct Receipts {
    router: RouterRef,
    modules: Arc<Modules>,
    /// Messages that another node has acknowledged but not stored yet, by the ticket in `Receipt::Kept`. The
    /// queues of the other nodes bound the size of this map.
    kept: DashMap<u64, oneshot::Sender<Option<Refusal>>>,
}

/// If `token` belongs to an unacknowledged envelope, returns the sending node and the envelope's number.
fn envelope_of(token: &DeliveryToken) -> Option<(NodeId, u64)> {
    match token.of_sender().duty()? {
        Duty::Ack(duty, _) if !duty.is_released() => Some((duty.from(), duty.number())),
        _ => None,
    }
}

/// Refuses a message whose sender is at this node, and ends its token.
fn refuse_here(token: DeliveryToken, error: StanzaError, send_error: impl FnOnce()) {
    if let Some(submission) = token.submission() {
        submission.note_refusal(error);
    }
    if error.kind == ErrorType::Wait {
        token.refuse(send_error);
    } else {
        send_error();
    }
    token.returned();
}

impl Receipts {
    pub(crate) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            kept: DashMap::new(),
        })
    }

    pub(crate) fn serve(self: &Arc<Self>) {
        self.modules.cluster.serve(RECEIPT, self, |this, receipt, reply| {
            let is_waiting = this.receive(reply.from(), receipt);
            reply.send(&is_waiting);
        });
    }

    /// Refuses a message. `answer` is the error stanza for `error`. An error of type `wait` reaches the
    /// client before the message's acknowledgement. So even a client that disconnects right after the
    /// acknowledgement learns that it must send the message again.
    pub fn refuse(&self, answer: Option<Stanza>, context: RouteContext, error: StanzaError) {
        let send = |answer: Option<Stanza>| {
            if let Some(answer) = answer {
                self.router.route_with(answer, RouteContext::default());
            }
        };
        let Some((node, envelope)) = envelope_of(&context.token) else {
            return refuse_here(context.token, error, || send(answer));
        };
        let refusal = Refusal::of(error);
        let mut unsent = answer;
        if !refusal.is_temporary {
            send(unsent.take());
        }
        let answer = unsent.as_ref().map(Stanza::write);
        let receipt = Receipt::Refused { envelope, refusal, answer };
        let told = self.modules.cluster.call(RECEIPT, node, &receipt);
        let acknowledgements = (context.token.into_held(), context.receipt);
        let router = self.router.shared();
        spawn(async move {
            if told.await.is_err()
                && let Some(answer) = unsent
            {
                let (in_transit, arrived) = oneshot::channel::<()>();
                let transit = Transit::of(in_transit);
                router.route_with(answer, RouteContext { transit, ..RouteContext::default() });
                let _ = arrived.await;
                // without the barrier, the acknowledgement could overtake the envelope with the error
                router.modules.cluster.barrier().await;
            }
            drop(acknowledgements);
        });
    }

    /// For a refused message whose error the caller sends itself. Returns the token for that error. When it
    /// ends, the message counts as refused for the moment, so a stream that has ended does not confirm it.
    pub fn refuse_afterwards(&self, context: RouteContext, error: StanzaError) -> DeliveryToken {
        let ((guard, sent), router) = (oneshot::channel::<()>(), self.router.shared());
        spawn(async move {
            let _ = sent.await;
            router.receipts.refuse(None, context, error.with_type(ErrorType::Wait));
        });
        DeliveryToken::default().with_transit(Transit::of(guard))
    }

    /// Returns the token to use for a message that might wait long for the store. Usually that is `token`.
    ///
    /// Too many unacknowledged envelopes would hold up all traffic between two nodes. So above a limit, this
    /// node acknowledges the envelope before the message is stored. The sending node still lets its client
    /// wait, until this node sends `Receipt::Ended`.
    pub(crate) fn for_long_wait(&self, token: DeliveryToken) -> DeliveryToken {
        let open = envelope_of(&token).filter(|_| self.router.offline.has_too_many_pending_acks());
        let Some((node, envelope)) = open else { return token };
        let (guard, ended) = oneshot::channel::<()>();
        let inner = DeliveryToken::default().with_dedup_id(token.dedup_id());
        let submission = Arc::new(Submission::default());
        let duty = Duty::Submitted(Arc::clone(&submission), inner.with_transit(Transit::of(guard)));
        let cluster = Arc::clone(&self.modules.cluster);
        let ticket: u64 = rand::random();
        let mut acknowledgement = Some(token.into_held());
        spawn(async move {
            match cluster.call(RECEIPT, node, &Receipt::Kept { envelope, ticket }).await {
                Ok(false) => return,
                Ok(true) => drop(acknowledgement.take()),
                Err(_) => {}
            }
            let _ = ended.await;
            let receipt = Receipt::Ended { ticket, refusal: submission.refusal().map(Refusal::of) };
            let telling = async {
                let mut pauses = ENDED_PAUSES;
                while cluster.call(RECEIPT.repeatable(), node, &receipt).await.is_err() {
                    sleep(pauses.next_pause()).await;
                }
            };
            let _ = timeout(ENDED_TIME_MAX, telling).await;
        });
        DeliveryToken::new(duty)
    }

    /// Like [`Transit::delaying`], but the envelope may be acknowledged early, as in `for_long_wait`.
    pub fn delaying(&self, token: &DeliveryToken) -> Transit {
        Transit::of(self.for_long_wait(token.of_sender().share()).into_held())
    }

    /// Writes an unarchived message to sessions of this node, and tells the sending node when their backup
    /// nodes have it. The sending node still keeps the message, in case both nodes of a session are lost.
    pub(crate) fn write_unarchived(&self, to: &SessionRefs, text: Bytes, context: RouteContext) {
        let open = envelope_of(&context.token);
        let has_arrived = self.router.write_to_local_sessions(to, text, context);
        let Some((node, envelope)) = open.filter(|_| has_arrived) else { return };
        let (guard, mirrored) = oneshot::channel::<()>();
        self.router.hold_until_mirrored(to, &Transit::of(guard));
        let cluster = Arc::clone(&self.modules.cluster);
        // a task sends the notice, because the guard may be dropped while the cluster is locked
        spawn(async move {
            let _ = mirrored.await;
            cluster.send_notice(RECEIPT, node, &Receipt::Mirrored { envelope });
        });
    }

    fn receive(self: Arc<Self>, from: NodeId, receipt: Receipt) -> bool {
        match receipt {
            Receipt::Refused { envelope, refusal, answer } => {
                refuse_here(self.senders_token(from, envelope), refusal.error(), || {
                    if let Some(answer) = answer {
                        self.router.reroute(answer, RouteContext::default());
                    }
                });
            }
            Receipt::Kept { envelope, ticket } => {
                let token = self.senders_token(from, envelope);
                if token.is_awaited() {
                    self.hold(from, ticket, token);
                    return true;
                }
                token.forwarded();
            }
            Receipt::Ended { ticket, refusal } => {
                if let Some((_, end)) = self.kept.remove(&ticket) {
                    let _ = end.send(refusal);
                }
            }
            Receipt::Mirrored { envelope } => {
                let take = |sent: &StanzaEnvelopeToken| {
                    let receipt = std::mem::take(&mut *sent.receipt.lock());
                    (sent.token.share(), receipt)
                };
                let waiting = self.modules.cluster.read_subject(from, envelope, take);
                if let Some((token, receipt)) = waiting {
                    token.note_replicated();
                    drop(receipt);
                    token.forwarded();
                }
            }
        }
        false
    }

    fn senders_token(&self, to: NodeId, envelope: u64) -> DeliveryToken {
        let share = |token: &DeliveryToken| token.of_sender().share();
        self.modules.cluster.read_subject(to, envelope, share).unwrap_or_default()
    }

    /// Holds `token` while its message waits for the store on `node`.
    fn hold(self: Arc<Self>, node: NodeId, ticket: u64, token: DeliveryToken) {
        // the sending client's acknowledgement must wait for the store, even if two nodes have the message
        token.expect_archive();
        let (end, ended) = oneshot::channel();
        self.kept.insert(ticket, end);
        let mut members = self.modules.cluster.watch_members();
        spawn(async move {
            let lost = async { members.wait_for(|members| !members.contains(node)).await.is_ok() };
            let outcome = tokio::select! {
                outcome = ended => outcome.ok(),
                _ = lost => None,
            };
            self.kept.remove(&ticket);
            match outcome {
                Some(None) => token.stored(),
                Some(Some(refusal)) => refuse_here(token, refusal.error(), || {}),
                // `node` is lost: dropping the token makes this node route the message again
                None => drop(token),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn receipts_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("router", "receipts");
        let refusal = Refusal { condition: "gone".into(), is_temporary: true };
        for (name, receipt) in [
            ("refused", Receipt::Refused { envelope: 300, refusal, answer: Some("x".into()) }),
            ("kept", Receipt::Kept { envelope: 300, ticket: 7 }),
            ("ended", Receipt::Ended { ticket: 7, refusal: None }),
            ("mirrored", Receipt::Mirrored { envelope: 300 }),
        ] {
            let encode = |receipt: &Receipt| postcard::to_vec(receipt).expect("plain");
            wire_format
                .check_codec(name, &receipt, encode, |bytes| postcard::from_bytes(bytes).ok());
        }
        wire_format.finish();
    }
}
