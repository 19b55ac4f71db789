//! Identity and address of a node. The name is permanent, the id is new at every start. Whether a
//! node is alive is decided in `membership`.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::protocol::Protocol;

/// Maximum length of a node name in bytes: that of a DNS label (RFC 1035 §2.3.4).
pub const NAME_BYTES_MAX: usize = 63;

/// Name of a node: 1 to 63 characters of `[a-z0-9._-]`. It stays the same over restarts, and no two
/// nodes of a cluster share it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(Arc<str>);

/// Why a text is not a node name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeNameError {
    /// The text is empty.
    #[error("a node name cannot be empty")]
    Empty,
    /// More than [`NAME_BYTES_MAX`] bytes.
    #[error("a node name has at most {NAME_BYTES_MAX} bytes")]
    TooLong,
    /// A character that is not in `[a-z0-9._-]`.
    #[error("a node name has only a-z, 0-9, '.', '_' and '-', not {0:?}")]
    Character(char),
}

impl NodeName {
    /// Validates a name.
    pub fn new(text: &str) -> Result<NodeName, NodeNameError> {
        if text.is_empty() {
            return Err(NodeNameError::Empty);
        }
        if text.len() > NAME_BYTES_MAX {
            return Err(NodeNameError::TooLong);
        }
        let allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-');
        match text.chars().find(|c| !allowed(*c)) {
            Some(c) => Err(NodeNameError::Character(c)),
            None => Ok(NodeName(text.into())),
        }
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for NodeName {
    type Err = NodeNameError;
    fn from_str(text: &str) -> Result<NodeName, NodeNameError> {
        NodeName::new(text)
    }
}

impl TryFrom<String> for NodeName {
    type Error = NodeNameError;
    fn try_from(text: String) -> Result<NodeName, NodeNameError> {
        NodeName::new(&text)
    }
}

impl From<NodeName> for String {
    fn from(name: NodeName) -> String {
        name.0.as_ref().to_owned()
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// Name of a zone: 1 to 63 characters of `[A-Za-z0-9._-]`, as in a label of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ZoneName(Arc<str>);

/// A text is not the name of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a zone has 1 to {NAME_BYTES_MAX} of the characters A-Z, a-z, 0-9, '.', '_' and '-'")]
pub struct ZoneNameError;

impl FromStr for ZoneName {
    type Err = ZoneNameError;
    fn from_str(text: &str) -> Result<Self, ZoneNameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_valid = (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed);
        is_valid.then(|| Self(text.into())).ok_or(ZoneNameError)
    }
}

impl TryFrom<String> for ZoneName {
    type Error = ZoneNameError;
    fn try_from(text: String) -> Result<Self, ZoneNameError> {
        text.parse()
    }
}

impl From<ZoneName> for String {
    fn from(zone: ZoneName) -> Self {
        zone.to_string()
    }
}

impl fmt::Display for ZoneName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Identifies one run (incarnation) of a node's process. A node gets a new, greater id at every
/// start. So if two ids belong to the same node, the run with the lower id has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct NodeId {
    /// Time of the start in milliseconds since 1970, always greater than at earlier starts of the
    /// node.
    pub generation: u64,
    /// Random, so that the ids of two nodes that start in the same millisecond differ.
    pub random: u64,
}

impl NodeId {
    /// Creates an id with this start time and this random number.
    pub fn new(generation: u64, random: u64) -> NodeId {
        NodeId { generation, random }
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:08x}", self.generation, self.random >> 32)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One incarnation of a node: one run of its process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterNode {
    /// Id of this incarnation.
    pub id: NodeId,
    /// Name, the same for all incarnations.
    pub name: NodeName,
}

/// State that a node announces to the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum NodeState {
    /// Started, but not ready for clients yet.
    #[default]
    Joining,
    /// Accepts clients.
    Serving,
    /// Keeps its clients and accepts no new ones.
    Draining,
    /// Hands over its work and is about to stop.
    Leaving,
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joining => "joining",
            Self::Serving => "serving",
            Self::Draining => "draining",
            Self::Leaving => "leaving",
        })
    }
}

/// A node as gossip reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipPeer {
    /// The node.
    pub node: ClusterNode,
    /// Address at which the node accepts connections of other nodes.
    pub address: SocketAddr,
    /// State that the node announces.
    pub state: NodeState,
    /// Time at which the peer began to announce `state`, in milliseconds on the peer's own clock, as
    /// in [`Heartbeat::stamp`](super::frame::Heartbeat::stamp).
    pub state_since: u64,
    /// Heartbeat counter of gossip. It grows while the node is alive; its value has no other
    /// meaning.
    pub heartbeat: u64,
    /// The newest protocol that the node speaks and this release knows.
    pub protocol: Protocol,
    /// The zone of the node.
    pub zone: Option<ZoneName>,
}

/// Id of a connection between this node and another one, assigned by this process. No two
/// connections get the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: Result<(), NodeNameError>) {
        assert_eq!(NodeName::new(text).map(|_| ()), expected, "{text:?}");
    }

    #[test]
    fn node_name_is_a_short_lower_case_word() {
        check("balcony", Ok(()));
        check("n1.verona_east-2", Ok(()));
        check("", Err(NodeNameError::Empty));
        check("Balcony", Err(NodeNameError::Character('B')));
        check("a b", Err(NodeNameError::Character(' ')));
        check("ä", Err(NodeNameError::Character('ä')));
        check(&"a".repeat(63), Ok(()));
        check(&"a".repeat(64), Err(NodeNameError::TooLong));
    }

    #[test]
    fn node_id_of_a_later_start_is_greater() {
        assert!(NodeId::new(2, 0) > NodeId::new(1, u64::MAX));
        assert!(NodeId::new(2, 8) > NodeId::new(2, 7));
        assert_eq!(NodeId::new(0xab, 0x0102_0304_0506_0708).to_string(), "ab-01020304");
    }

    #[test]
    fn node_name_from_the_wire_is_validated() {
        let bytes = postcard::to_vec("Not A Name").unwrap();
        assert!(postcard::from_bytes::<NodeName>(&bytes).is_err());
    }
}
