//! Keeps each flow, the stanzas from one address to a component, in order when the component gets
//! other instances (RFC 6120 §10.1). What an instance has not handled when it disconnects is sent
//! to the next one, perhaps by another node. Newer stanzas would overtake it on their way to the
//! next instance, so they wait until it is handled.
//!
//! Several processes of a component can serve the same domain: each is an instance.

use std::hash::Hasher;
use std::time::Duration;

use crate::cluster::hash::SipHasher;
use crate::component::balance::{Balance, BalanceKey, BalancePolicy};
use crate::session_manager::session::SessionRef;
use crate::util::flow_order::{FlowOrder, FlowWaiter};
use crate::xmpp::jid::Jid;
use crate::xmpp::stanza::Stanza;

/// Maximum time that a stanza waits for earlier ones. After that, it is sent to the new instance
/// anyway, because a component may take long to answer a request. Unmeasured default: far longer
/// than it takes to send the earlier stanzas again.
pub(super) const WAIT_TIME_MAX: Duration = Duration::from_secs(2);

/// Identifies a flow: the stanzas from one address to a component that must stay in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ComponentFlowId(pub(super) u64);

/// For each flow of stanzas that have entered the cluster on this node, the instance that gets
/// them. `None`: the stanzas wait until an instance connects.
pub(super) type ComponentFlows = FlowOrder<u64, Option<SessionRef>>;

/// A stanza that waits for earlier ones of its flow.
pub(super) type ComponentFlowWaiter = FlowWaiter<u64, Option<SessionRef>>;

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

#[cfg(test)]
mod tests {
    use super::*;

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
