//! The PEP nodes whose events a client gets without a subscription, because its capabilities name
//! them with `+notify` (XEP-0163 §4.3.2). `pubsub::pep::capabilities` updates these interests
//! when the client's capabilities change.

use std::collections::BTreeSet;
use std::sync::Arc;

/// Names of PEP nodes. Clients with the same capabilities share one set.
pub type PepNodeNames = Arc<BTreeSet<Box<str>>>;

/// The PEP nodes whose events one session gets, and the capabilities that name them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PepInterests {
    /// The hash of the capabilities that the client has last announced (XEP-0115). Empty if there are none.
    pub caps_hash: Box<str>,
    /// The PEP nodes that the client's capabilities name. Empty until the server knows which
    /// capabilities the client's hash stands for.
    pub nodes: PepNodeNames,
}
