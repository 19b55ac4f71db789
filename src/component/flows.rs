//! Keeps each flow, the stanzas from one address to a component, in order when the component gets
//! other instances (RFC 6120 §10.1). What an instance has not handled when it disconnects is sent
//! to the next one, perhaps by another node. Newer stanzas would overtake it on their way to the
//! next instance, so they wait until it is handled.
//!
//! Several processes of a component can serve the same domain: each is an instance.

use std::hash::Hasher;
use std::mem::take;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use tokio::time::{Instant, sleep_until};

use crate::cluster::hash::SipHasher;
use crate::component::balance::{Balance, BalanceKey, BalancePolicy};
use crate::session_manager::delivery_token::{DeliveryToken, TokenWatch};
use crate::session_manager::session::SessionRef;
use crate::xmpp::jid::Jid;
use crate::xmpp::stanza::Stanza;

/// Maximum time that a stanza waits for earlier ones. After that, it is sent to the new instance
/// anyway, because a component may take long to answer a request. Unmeasured default: far longer
/// than it takes to send the earlier stanzas again.
const WAIT_TIME_MAX: Duration = Duration::from_secs(2);

/// Time after which a waiting stanza first checks whether the earlier ones are handled. It waits
/// twice as long before each further check, up to [`PAUSE_MAX`]. Unmeasured default: a few round
/// trips between nodes.
const FIRST_PAUSE: Duration = Duration::from_millis(5);

/// Maximum time by which a stanza waits longer than necessary. Unmeasured default: users hardly
/// notice it, and many waiting stanzas cause little work.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// After this number of new flows, all flows without unhandled stanzas are removed. So many flows
/// take up to 10 MB (not measured). If more flows than this remain, the next removal follows after
/// as many new flows as have remained, so that the average cost of a new flow does not grow.
const FLOWS_ADDED_MAX: usize = 16_384;

/// Identifies a flow: the stanzas from one address to a component that must stay in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ComponentFlowId(u64);

/// The flows of the stanzas that have entered the cluster on this node.
#[derive(Debug, Default)]
pub(super) struct ComponentFlows {
    flows: DashMap<ComponentFlowId, ComponentFlow>,
    /// Number of flows that were added since idle ones were last removed.
    added_count: AtomicUsize,
    /// Number of flows that remained when idle ones were last removed.
    left_count: AtomicUsize,
}

#[derive(Debug, Default)]
struct ComponentFlow {
    /// The instance that gets the stanzas of this flow. `None`: the stanzas wait until an instance
    /// connects.
    instance: Option<SessionRef>,
    /// The stanzas of this flow that may be unhandled. Handled ones are removed when the list is
    /// full.
    sent: Vec<TokenWatch>,
    /// Whether stanzas of this flow have waited for earlier ones, and may still do so.
    is_waiting: bool,
}

impl ComponentFlowId {
    /// The flow of a stanza for a component. `None`: the stanza need not stay in order, because its
    /// instance is chosen at random or because it is an answer. An answer must not wait: the
    /// component may need it to handle the stanzas before it.
    pub(super) fn of(stanza: &Stanza, balance: &Balance) -> Option<Self> {
        let policy = balance.policy();
        let is_random = policy.by == BalanceKey::Random && balance.candidates().len() > 1;
        let (from, to) = (stanza.from.as_ref()?, stanza.to.as_ref()?);
        (!is_random && !stanza.kind.is_answer()).then(|| Self::new(policy, from, to))
    }

    /// The flow of the stanzas between these addresses. Resources count only if the choice of the
    /// instance depends on them.
    pub(super) fn new(policy: &BalancePolicy, from: &Jid, to: &Jid) -> Self {
        let from = if policy.by == BalanceKey::Source { from.as_str() } else { from.bare_str() };
        let to = if policy.by == BalanceKey::Destination { to.as_str() } else { to.bare_str() };
        let mut sip = SipHasher::default();
        [from, "\0", to].iter().for_each(|part| sip.write(part.as_bytes()));
        Self(sip.finish())
    }

    /// Name of the account queue in which stanzas of this flow wait.
    pub(super) fn queue_name(self) -> String {
        format!("component {:x}", self.0)
    }
}

impl ComponentFlows {
    /// Registers a stanza that is about to be sent to `instance`, and replaces its delivery token
    /// by one that the flow watches. If no instance is connected, `instance` is `None`, and the
    /// stanza is about to wait for one. Returns `false`, and registers nothing, if the stanza must
    /// first wait for earlier ones: see [`Self::wait_to_begin`]. `is_queue_busy` tells whether
    /// earlier stanzas of the flow are still waiting in that way.
    pub(super) fn begin(
        &self,
        id: ComponentFlowId,
        instance: Option<SessionRef>,
        token: &mut DeliveryToken,
        is_queue_busy: impl FnOnce() -> bool,
    ) -> bool {
        self.with_flow(id, |flow| {
            flow.is_waiting = flow.is_waiting && is_queue_busy();
            flow.is_waiting = flow.is_waiting || !flow.is_free_for(instance);
            if !flow.is_waiting {
                *token = flow.note(instance, take(token));
            }
            !flow.is_waiting
        })
    }

    /// Registers a stanza that [`Self::begin`] has refused, and returns its new delivery token.
    /// First waits until the earlier stanzas of the flow are handled or were sent to the same
    /// instance, but not longer than [`WAIT_TIME_MAX`]. `instance` returns the instance that would
    /// get the stanza now. Must be called for one stanza of a flow after the other.
    pub(super) async fn wait_to_begin(
        &self,
        id: ComponentFlowId,
        instance: impl Fn() -> Option<SessionRef>,
        token: DeliveryToken,
    ) -> DeliveryToken {
        let (deadline, mut pause) = (Instant::now() + WAIT_TIME_MAX, FIRST_PAUSE);
        loop {
            let instance = instance();
            let is_free = self.with_flow(id, |flow| flow.is_free_for(instance));
            if is_free || Instant::now() >= deadline {
                return self.with_flow(id, |flow| flow.note(instance, token));
            }
            sleep_until(deadline.min(Instant::now() + pause)).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    fn with_flow<T>(&self, id: ComponentFlowId, act: impl FnOnce(&mut ComponentFlow) -> T) -> T {
        let mut is_added = false;
        let result = {
            let mut flow = self.flows.entry(id).or_insert_with(|| {
                is_added = true;
                ComponentFlow::default()
            });
            act(&mut flow)
        };
        let added_max = || FLOWS_ADDED_MAX.max(self.left_count.load(Ordering::Relaxed));
        if is_added && self.added_count.fetch_add(1, Ordering::Relaxed) >= added_max() {
            self.added_count.store(0, Ordering::Relaxed);
            self.flows.retain(|_, flow| !flow.is_handled());
            self.left_count.store(self.flows.len(), Ordering::Relaxed);
        }
        result
    }
}

impl ComponentFlow {
    fn is_handled(&self) -> bool {
        self.sent.iter().all(TokenWatch::has_ended)
    }

    /// Whether a stanza may be sent to `instance` without overtaking another one.
    fn is_free_for(&self, instance: Option<SessionRef>) -> bool {
        self.instance == instance || self.is_handled()
    }

    fn note(&mut self, instance: Option<SessionRef>, token: DeliveryToken) -> DeliveryToken {
        self.instance = instance;
        if self.sent.len() == self.sent.capacity() {
            self.sent.retain(|sent| !sent.has_ended());
            // twice the unhandled stanzas: so the list is not searched for each stanza, and does
            // not stay long after many were unhandled
            let capacity = 2 * self.sent.len().max(2);
            self.sent.shrink_to(capacity);
            self.sent.reserve_exact(capacity - self.sent.len());
        }
        let token = token.child();
        self.sent.push(token.watch());
        token
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::node::NodeId;

    const FLOW: ComponentFlowId = ComponentFlowId(1);

    fn instance(number: u64) -> SessionRef {
        SessionRef { owner: NodeId::new(number, 0), number }
    }

    /// Sends a stanza to the instance `to` while no earlier ones wait in the flow's queue. Returns
    /// the stanza's token; `None`: the stanza must wait.
    fn send(flows: &ComponentFlows, id: ComponentFlowId, to: u64) -> Option<DeliveryToken> {
        let mut token = DeliveryToken::default();
        flows.begin(id, Some(instance(to)), &mut token, || false).then_some(token)
    }

    #[tokio::test(start_paused = true)]
    async fn stanzas_for_another_instance_wait_for_earlier_ones() {
        let flows = ComponentFlows::default();
        let first = send(&flows, FLOW, 1).expect("it is the first");
        let second = send(&flows, FLOW, 1).expect("it goes to the same instance");
        first.delivered();
        assert!(send(&flows, FLOW, 2).is_none(), "it would overtake the second");
        assert!(send(&flows, ComponentFlowId(2), 2).is_some(), "another flow does not wait");
        let begin = Instant::now();
        let mut waiting = std::pin::pin!(flows.wait_to_begin(
            FLOW,
            || Some(instance(2)),
            DeliveryToken::default()
        ));
        let early = tokio::time::timeout(FIRST_PAUSE * 4, &mut waiting).await;
        assert!(early.is_err(), "the second is still unhandled");
        second.delivered();
        let third = waiting.await;
        assert!(begin.elapsed() < WAIT_TIME_MAX / 2);
        let mut token = DeliveryToken::default();
        assert!(
            !flows.begin(FLOW, Some(instance(2)), &mut token, || true),
            "it would overtake others that wait"
        );
        let fourth = send(&flows, FLOW, 2).expect("no others wait any more");
        [third, fourth].into_iter().for_each(DeliveryToken::delivered);
        assert!(send(&flows, FLOW, 1).is_some(), "all others are handled");
    }

    #[tokio::test(start_paused = true)]
    async fn stanzas_wait_for_a_limited_time() {
        let flows = ComponentFlows::default();
        let mut held = DeliveryToken::default();
        assert!(flows.begin(FLOW, None, &mut held, || false), "it is the first");
        assert!(send(&flows, FLOW, 1).is_none(), "an earlier one waits for an instance");
        let begin = Instant::now();
        let next = flows.wait_to_begin(FLOW, || Some(instance(1)), DeliveryToken::default()).await;
        assert!((WAIT_TIME_MAX..WAIT_TIME_MAX * 2).contains(&begin.elapsed()));
        assert!(send(&flows, FLOW, 1).is_some(), "it follows the one that has waited");
        [held, next].into_iter().for_each(DeliveryToken::delivered);
    }

    #[test]
    fn stanzas_without_an_instance_follow_those_of_the_last_one() {
        let flows = ComponentFlows::default();
        let hold = || {
            let mut token = DeliveryToken::default();
            flows.begin(FLOW, None, &mut token, || false).then_some(token)
        };
        let unhandled = send(&flows, FLOW, 1).expect("it is the first");
        assert!(hold().is_none(), "the instance has gone, but the first is not routed again yet");
        unhandled.delivered();
        let held = [hold().expect("no other is unhandled"), hold().expect("both wait")];
        held.into_iter().for_each(DeliveryToken::delivered);
    }

    #[test]
    fn handled_stanzas_and_idle_flows_are_forgotten() {
        let flows = ComponentFlows::default();
        let unhandled = send(&flows, FLOW, 1);
        let many: Vec<_> = (0..1_000).filter_map(|_| send(&flows, FLOW, 1)).collect();
        many.into_iter().for_each(DeliveryToken::delivered);
        for _ in 0..1_000 {
            send(&flows, FLOW, 1).expect("the instance is the same").delivered();
        }
        assert!(flows.flows.get(&FLOW).expect("it exists").sent.capacity() < 10);
        for id in 2..FLOWS_ADDED_MAX as u64 + 2 {
            send(&flows, ComponentFlowId(id), 1).expect("it is the first").delivered();
        }
        // the last one was unhandled when the others were removed
        assert_eq!(flows.flows.len(), 2);
        drop(unhandled);
    }

    #[test]
    fn flow_depends_on_the_addresses_that_the_policy_names() {
        let id = |by, from, to| {
            let policy = BalancePolicy { by, ..BalancePolicy::default() };
            let jid = |text| Jid::parse(text).expect("an address");
            ComponentFlowId::new(&policy, &jid(from), &jid(to))
        };
        for (by, is_same) in [
            (BalanceKey::BareSource, [true, true]),
            (BalanceKey::Source, [false, true]),
            (BalanceKey::Destination, [true, false]),
        ] {
            let first = id(by, "a@im/1", "x@gw/1");
            let others = [id(by, "a@im/2", "x@gw/1"), id(by, "a@im/1", "x@gw/2")];
            assert_eq!(others.map(|other| other == first), is_same, "{by:?}");
            assert_ne!(id(by, "a@im/1", "y@gw/1"), first, "{by:?}");
        }
    }
}
