//! Handshake messages (proofs) in which two nodes show that they know the cookie, the secret that
//! all nodes of the cluster share. Each proof contains the sender's identity, a request or an
//! answer, and an HMAC. The HMAC covers the exported keying material of the TLS connection
//! (RFC 5705), which rules out a man in the middle. A successful handshake normally turns the
//! connection into a link, on which the nodes exchange frames.
//!
//! The fields of a proof are, in order: magic and protocol version, code of the request or answer,
//! version of the JID normalisation, node id, length of the node name, node name, HMAC-SHA-256.

use std::io;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::node::{ClusterNode, NAME_BYTES_MAX, NodeId, NodeName};
use crate::protocol::Protocol;
use crate::secret::keyring::CookieKeys;

/// Start of every proof, followed by the protocol version.
const MAGIC: [u8; 3] = *b"Jbm";

/// Why a connection to another node did not become a link.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The connection or TLS failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The time limit was exceeded.
    #[error("the handshake timed out")]
    TimedOut,
    /// The peer speaks another protocol, or an unsupported version of the protocol between nodes.
    #[error("the peer speaks another protocol, or an unsupported version")]
    UnknownProtocol,
    /// The peer's proof is wrong, because the peer has another cookie.
    #[error("the peer has another cookie")]
    WrongCookie,
    /// The peer closed the connection after it had received this node's proof.
    #[error("the peer did not accept this node's proof; most likely it has another cookie")]
    ProofRefused,
    /// The peer has the right cookie, but one of the two nodes does not admit the other.
    #[error("{0}")]
    NotAdmitted(AdmissionVerdict),
    /// The dialing node only asked whether it would be admitted, so the connection does not become
    /// a link.
    #[error("the connection was only an inquiry")]
    InquiryOnly,
}

/// Which side of the connection sends a proof. The role is part of the HMAC's input, so that an
/// attacker cannot pass the handshake by sending a node's own proof back to it.
#[derive(Clone, Copy)]
pub(crate) enum HandshakeRole {
    Dialer = 1,
    Listener = 2,
}

/// Request of the dialing node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HandshakeRequest {
    /// Establish a link.
    Link,
    /// Only ask whether the dialing node would be admitted.
    Inquire,
    /// Like [`Self::Inquire`], but also ask the other node to revoke the sender's removal from the
    /// cluster, if there is one.
    Return,
    /// Only ask whether the other node uses a database.
    AskForDatabase,
    /// Establish the idle connection of `process_watch`. Needs protocol 6.
    Watch,
}

/// Answer of the listening node: whether it admits the dialing node, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionVerdict {
    /// The dialing node may join the cluster.
    #[error("it is admitted")]
    Admitted,
    /// Another running node has the name of the dialing node.
    #[error("another running node of the cluster has this name")]
    NameTaken,
    /// The dialing node was removed from the cluster.
    #[error("this node was removed from the cluster")]
    Removed,
    /// The two nodes normalise JIDs differently. They would therefore disagree about an account's
    /// home node, which is the node that makes all changes to the account.
    #[error("its version normalises addresses differently: the two nodes cannot be in one cluster")]
    NormaliserDiffers,
    /// The node has connected to itself.
    #[error("the address is this node's own")]
    SameNode,
    /// The dialing node was removed from the cluster and has asked to rejoin. The listening node
    /// could not write the readmission to the store.
    #[error("the readmission of the node could not be stored; try again")]
    ReturnNotStored,
    /// The listening node uses a database. Only a node that has asked for this is told.
    #[error("it uses a database")]
    UsesDatabase,
    /// The other node speaks no supported protocol. This node finds that out itself, so the verdict
    /// is never sent.
    #[error(
        "it speaks the protocol of version 0.2.0 or earlier: upgrade the nodes one by one to 0.3.0 first, without `[cluster] protocol_max`, or stop them and upgrade all at once"
    )]
    TooOld,
}

/// Message by which one node proves in the handshake that it knows the cookie.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HandshakeProof {
    pub(crate) protocol: Protocol,
    /// Number of the dialer's [`HandshakeRequest`], or of the listener's [`AdmissionVerdict`].
    pub(crate) code: u8,
    pub(crate) normaliser: u16,
    pub(crate) node: ClusterNode,
}

impl HandshakeRequest {
    /// Whether the connection stays open after the handshake.
    pub(crate) fn is_lasting(self) -> bool {
        matches!(self, Self::Link | Self::Watch)
    }

    pub(crate) fn code(self) -> u8 {
        self as u8
    }

    pub(super) fn from_code(code: u8) -> Option<Self> {
        [Self::Link, Self::Inquire, Self::Return, Self::AskForDatabase, Self::Watch]
            .into_iter()
            .find(|request| request.code() == code)
    }
}

impl AdmissionVerdict {
    pub(crate) fn code(self) -> u8 {
        self as u8
    }

    pub(super) fn from_code(code: u8) -> Option<Self> {
        let all = [
            Self::Admitted,
            Self::NameTaken,
            Self::Removed,
            Self::NormaliserDiffers,
            Self::SameNode,
            Self::ReturnNotStored,
            Self::UsesDatabase,
        ];
        all.into_iter().find(|verdict| verdict.code() == code)
    }
}

impl HandshakeProof {
    /// Encodes this message. The HMAC uses this node's current key from `keys`. `role` is this
    /// node's role in the handshake, and `exporter` is the exported keying material of the TLS
    /// connection.
    pub(crate) fn encode(
        &self,
        keys: &CookieKeys,
        role: HandshakeRole,
        exporter: &[u8; 32],
    ) -> Vec<u8> {
        let name = self.node.name.as_str();
        let mut proof = MAGIC.to_vec();
        proof.push(self.protocol.number());
        proof.push(self.code);
        proof.extend_from_slice(&self.normaliser.to_be_bytes());
        proof.extend_from_slice(&self.node.id.generation.to_be_bytes());
        proof.extend_from_slice(&self.node.id.random.to_be_bytes());
        proof.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        proof.extend_from_slice(name.as_bytes());
        let key = keys.mesh.first().expect("a keyring has at least one cookie");
        let mac = mac(key, role, exporter, &proof).finalize().into_bytes();
        proof.extend_from_slice(&mac);
        proof
    }

    /// Reads the peer's message in the negotiated protocol version, and verifies that it was made
    /// with one of the valid cookies. `role` is the peer's role in the handshake, and `exporter` is
    /// the exported keying material of the TLS connection.
    pub(crate) async fn read(
        stream: &mut (impl AsyncRead + Unpin),
        protocol: Protocol,
        keys: &CookieKeys,
        role: HandshakeRole,
        exporter: &[u8; 32],
    ) -> Result<Self, HandshakeError> {
        let mut message = vec![0; MAGIC.len() + 1];
        stream.read_exact(&mut message).await?;
        if message != [&MAGIC[..], &[protocol.number()]].concat() {
            return Err(HandshakeError::UnknownProtocol);
        }
        let code = stream.read_u8().await?;
        message.push(code);
        let normaliser = stream.read_u16().await?;
        let id = NodeId::new(stream.read_u64().await?, stream.read_u64().await?);
        let length = stream.read_u8().await?;
        if usize::from(length) > NAME_BYTES_MAX {
            return Err(HandshakeError::UnknownProtocol);
        }
        let mut name = vec![0; usize::from(length)];
        stream.read_exact(&mut name).await?;
        let mut peer_mac = [0; 32];
        stream.read_exact(&mut peer_mac).await?;
        message.extend_from_slice(&normaliser.to_be_bytes());
        message.extend_from_slice(&id.generation.to_be_bytes());
        message.extend_from_slice(&id.random.to_be_bytes());
        message.push(length);
        message.extend_from_slice(&name);
        let is_valid_with = |key: &zeroize::Zeroizing<[u8; 32]>| {
            mac(key, role, exporter, &message).verify_slice(&peer_mac).is_ok()
        };
        if !keys.mesh.iter().any(is_valid_with) {
            return Err(HandshakeError::WrongCookie);
        }
        let name = std::str::from_utf8(&name).ok().and_then(|name| NodeName::new(name).ok());
        let node = ClusterNode { id, name: name.ok_or(HandshakeError::UnknownProtocol)? };
        Ok(Self { protocol, code, normaliser, node })
    }
}

fn mac(key: &[u8; 32], role: HandshakeRole, exporter: &[u8; 32], message: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.update(&[role as u8]);
    mac.update(exporter);
    mac.update(message);
    mac
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop, proptest};

    use super::*;
    use crate::secret::keyring::Keyring;

    const EXPORTER: [u8; 32] = [7; 32];

    fn keys(text: &str) -> std::sync::Arc<CookieKeys> {
        Keyring::new(text).expect("cookies").keys()
    }

    fn proof(protocol: Protocol) -> HandshakeProof {
        let node = ClusterNode { id: NodeId::new(7, 8), name: "balcony".parse().expect("a name") };
        let code = HandshakeRequest::Return.code();
        HandshakeProof { protocol, code, normaliser: 3, node }
    }

    fn read(
        bytes: &[u8],
        protocol: Protocol,
        keys: &CookieKeys,
    ) -> Result<HandshakeProof, HandshakeError> {
        let mut bytes = bytes;
        let reading =
            HandshakeProof::read(&mut bytes, protocol, keys, HandshakeRole::Dialer, &EXPORTER);
        futures::executor::block_on(reading)
    }

    #[test]
    fn handshake_proof_is_read_as_it_was_written_in_each_protocol() {
        let keys = keys("0123456789abcdef");
        for protocol in [Protocol::OLDEST, Protocol::NEWEST] {
            let written = proof(protocol).encode(&keys, HandshakeRole::Dialer, &EXPORTER);
            assert_eq!(read(&written, protocol, &keys).expect("a proof"), proof(protocol));
            let other = proof(protocol).encode(&keys, HandshakeRole::Listener, &EXPORTER);
            assert!(matches!(read(&other, protocol, &keys), Err(HandshakeError::WrongCookie)));
        }
        let old = proof(Protocol::OLDEST).encode(&keys, HandshakeRole::Dialer, &EXPORTER);
        assert!(matches!(
            read(&old, Protocol::NEWEST, &keys),
            Err(HandshakeError::UnknownProtocol)
        ));
    }

    #[test]
    fn handshake_proof_of_either_cookie_is_accepted_during_a_change() {
        let (old, new) = (keys("0123456789abcdef"), keys("fedcba9876543210"));
        let both = keys("fedcba9876543210\n0123456789abcdef");
        let written = |keys| proof(Protocol::NEWEST).encode(keys, HandshakeRole::Dialer, &EXPORTER);
        assert!(read(&written(&old), Protocol::NEWEST, &both).is_ok());
        assert!(read(&written(&both), Protocol::NEWEST, &new).is_ok(), "the first is used");
        let refused = read(&written(&both), Protocol::NEWEST, &old);
        assert!(matches!(refused, Err(HandshakeError::WrongCookie)), "{refused:?}");
    }

    proptest! {
        #[test]
        fn modified_handshake_proof_is_refused(
            position in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let keys = keys("0123456789abcdef");
            let written = proof(Protocol::NEWEST);
            let mut written = written.encode(&keys, HandshakeRole::Dialer, &EXPORTER);
            let position = position.index(written.len());
            written[position] ^= 1 << bit;
            assert!(read(&written, Protocol::NEWEST, &keys).is_err());
        }
    }
}
