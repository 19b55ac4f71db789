//! The two domains between which a stream to another server carries stanzas.

use crate::jid::Domain;

/// A domain of ours and a domain of another server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DomainPair {
    /// Our domain.
    pub ours: Domain,
    /// The other server's domain.
    pub theirs: Domain,
}
