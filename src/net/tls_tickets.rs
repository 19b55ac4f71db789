//! TLS session tickets (RFC 5077, RFC 8446 §4.6.1): a returning client skips the expensive
//! signature of a full handshake, at any node of the cluster.
//!
//! Each node encrypts tickets with keys of its own and knows the keys of the others, so that
//! tickets of a dead node are still accepted. Keys are random, are replaced regularly, are never
//! written to disk, and are not derived from other secrets. Distributing them is up to the caller.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

use chacha20poly1305::aead::{Aead, KeyInit, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// Lifetime of a ticket: long enough for a phone that was off for a night.
///
/// A longer lifetime would keep ticket keys in memory for longer. An attacker who reads these keys
/// can decrypt recorded TLS 1.2 connections. TLS 1.3 is not affected.
pub const TICKET_LIFETIME: Duration = Duration::from_secs(12 * 3_600);

/// How long a key encrypts new tickets. The other nodes get each key this long before its first
/// use. This is an unmeasured default.
pub const KEY_ROTATION_INTERVAL: Duration = Duration::from_secs(6 * 3_600);

/// How long a key is kept after its creation. The key goes through three phases:
/// - For one `KEY_ROTATION_INTERVAL`, it is sent to the other nodes, but not used yet.
/// - For another such interval, it encrypts new tickets.
/// - For `TICKET_LIFETIME`, it only decrypts, until its last ticket has expired.
const KEY_LIFETIME: Duration =
    KEY_ROTATION_INTERVAL.saturating_mul(2).saturating_add(TICKET_LIFETIME);

/// Maximum number of keys that a node sends to another node in one message. A message with more
/// keys is rejected. A node has at most five valid keys of its own at a time, so the limit of 8
/// leaves a margin of three.
const SENT_KEYS_MAX: usize = 8;

/// Maximum number of other nodes' keys that this node stores. It is enough for 256 nodes, even if
/// each has restarted a few times. Further keys are ignored, so a client whose ticket was encrypted
/// with such a key needs a full handshake.
const PEER_KEYS_MAX: usize = 4_096;

const NAME_BYTES: usize = 16;
const NONCE_BYTES: usize = 24;

/// A ticket key in the form in which nodes exchange it.
#[derive(Serialize, Deserialize)]
struct SentTicketKey {
    name: [u8; NAME_BYTES],
    secret: [u8; 32],
    /// How long the key is still valid.
    seconds: u64,
}

struct TicketKey {
    name: [u8; NAME_BYTES],
    secret: Zeroizing<[u8; 32]>,
    until: Instant,
}

impl TicketKey {
    fn random(now: Instant) -> Self {
        let secret = Zeroizing::new(rand::random());
        Self { name: rand::random(), secret, until: now + KEY_LIFETIME }
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new((&*self.secret).into())
    }
}

/// The keys that encrypt and decrypt session tickets: those of this node, and those that other
/// nodes have sent.
pub struct TicketKeys(RwLock<TicketKeyTable>);

struct TicketKeyTable {
    /// This node's keys, the newest first. The first one is not used yet, the second one encrypts
    /// new tickets, and the others only decrypt.
    own: VecDeque<TicketKey>,
    rotated_at: Instant,
    peer_keys: Vec<TicketKey>,
}

impl TicketKeys {
    /// Creates new random keys.
    pub fn new(now: Instant) -> Self {
        let own = VecDeque::from([TicketKey::random(now), TicketKey::random(now)]);
        Self(RwLock::new(TicketKeyTable { own, rotated_at: now, peer_keys: Vec::new() }))
    }

    /// Replaces the encrypting key when it is due, and removes expired keys. To be called
    /// regularly.
    pub fn rotate(&self, now: Instant) {
        let mut keys = self.0.write();
        if now.saturating_duration_since(keys.rotated_at) >= KEY_ROTATION_INTERVAL {
            keys.own.push_front(TicketKey::random(now));
            keys.rotated_at = now;
        }
        keys.own.retain(|key| key.until > now);
        keys.own.truncate(SENT_KEYS_MAX);
        keys.peer_keys.retain(|key| key.until > now);
    }

    /// This node's keys, serialized for another node of the cluster. They are secrets.
    pub fn export_own(&self, now: Instant) -> Vec<u8> {
        let keys = self.0.read();
        let to_sent = |key: &TicketKey| {
            let seconds = key.until.saturating_duration_since(now).as_secs();
            SentTicketKey { name: key.name, secret: *key.secret, seconds }
        };
        let sent: Vec<SentTicketKey> = keys.own.iter().map(to_sent).collect();
        postcard::to_vec(&sent).unwrap_or_default()
    }

    /// Stores the keys that another node has sent. If the message is invalid, stores nothing and
    /// returns `false`.
    pub fn import(&self, message: &[u8], now: Instant) -> bool {
        let Ok(sent) = postcard::from_bytes::<Vec<SentTicketKey>>(message) else { return false };
        if sent.len() > SENT_KEYS_MAX {
            return false;
        }
        let mut keys = self.0.write();
        for sent_key in sent {
            let is_known =
                keys.peer_keys.iter().chain(&keys.own).any(|key| key.name == sent_key.name);
            if !is_known && keys.peer_keys.len() < PEER_KEYS_MAX {
                let until = now + Duration::from_secs(sent_key.seconds).min(KEY_LIFETIME);
                let secret = Zeroizing::new(sent_key.secret);
                keys.peer_keys.push(TicketKey { name: sent_key.name, secret, until });
            }
        }
        true
    }

    /// Encrypts the `state` of a TLS session into a ticket. `digest` is a hash of this node's
    /// certificates, and [`Self::open`] needs the same value to decrypt the ticket. Returns `None`
    /// if the encryption fails.
    pub(super) fn seal(&self, state: &[u8], digest: &[u8]) -> Option<Vec<u8>> {
        let keys = self.0.read();
        let key = keys.own.get(1)?;
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let sealed =
            key.cipher().encrypt(&XNonce::from(nonce), Payload { msg: state, aad: digest });
        Some([&key.name[..], &nonce, &sealed.ok()?].concat())
    }

    /// Decrypts a ticket that this node or another node has issued. `digest` is a hash of this
    /// node's certificates. Returns `None` if the issuing node used a different `digest`, or if the
    /// ticket's key is unknown or has expired.
    pub(super) fn open(&self, ticket: &[u8], digest: &[u8]) -> Option<Vec<u8>> {
        let (name, rest) = ticket.split_at_checked(NAME_BYTES)?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>()?;
        let keys = self.0.read();
        let key = keys.own.iter().chain(&keys.peer_keys).find(|key| key.name == name)?;
        let sealed = Payload { msg: sealed, aad: digest };
        key.cipher().decrypt(&XNonce::from(*nonce), sealed).ok()
    }
}

impl fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.0.read();
        write!(f, "TicketKeys({} own, {} of other nodes)", keys.own.len(), keys.peer_keys.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opens(keys: &TicketKeys, ticket: &[u8]) -> bool {
        keys.open(ticket, b"digest").as_deref() == Some(b"state")
    }

    #[test]
    fn ticket_is_accepted_by_nodes_that_know_the_key() {
        let now = Instant::now();
        let (issuer, other_node) = (TicketKeys::new(now), TicketKeys::new(now));
        let ticket = issuer.seal(b"state", b"digest").expect("sealed");
        assert!(opens(&issuer, &ticket) && !opens(&other_node, &ticket));
        assert!(other_node.import(&issuer.export_own(now), now));
        assert!(opens(&other_node, &ticket));
        // with other certificates the ticket is invalid
        assert_eq!(other_node.open(&ticket, b"other"), None);
        for index in 0..ticket.len() {
            let mut changed = ticket.clone();
            changed[index] ^= 1;
            assert!(!opens(&other_node, &changed) && !opens(&other_node, &ticket[..index]));
        }
    }

    #[test]
    fn key_is_sent_before_it_encrypts() {
        let begin = Instant::now();
        let (issuer, other_node) = (TicketKeys::new(begin), TicketKeys::new(begin));
        let mut now = begin;
        let mut tickets = Vec::new();
        for _ in 0..9 {
            assert!(other_node.import(&issuer.export_own(now), now));
            now += KEY_ROTATION_INTERVAL;
            issuer.rotate(now);
            other_node.rotate(now);
            let ticket = issuer.seal(b"state", b"digest").expect("sealed");
            assert!(opens(&other_node, &ticket));
            tickets.push((now, ticket));
        }
        for (sealed_at, ticket) in tickets {
            let age = now - sealed_at;
            assert!(age > TICKET_LIFETIME || opens(&other_node, &ticket), "{age:?} old");
            assert!(age < KEY_LIFETIME || !opens(&other_node, &ticket) && !opens(&issuer, &ticket));
        }
        let keys = issuer.0.read();
        assert!(keys.own.len() <= SENT_KEYS_MAX, "{}", keys.own.len());
    }

    #[test]
    fn invalid_keys_are_ignored_and_stored_keys_are_limited() {
        let now = Instant::now();
        let tickets = TicketKeys::new(now);
        let too_many: Vec<SentTicketKey> = (0..=SENT_KEYS_MAX)
            .map(|number| SentTicketKey {
                name: [number as u8; 16],
                secret: [0; 32],
                seconds: u64::MAX,
            })
            .collect();
        let too_many = postcard::to_vec(&too_many).expect("written");
        for invalid in [&b"\xff\xff\xff\xff"[..], &too_many] {
            assert!(!tickets.import(invalid, now));
        }
        for _ in 0..PEER_KEYS_MAX {
            assert!(tickets.import(&TicketKeys::new(now).export_own(now), now));
        }
        assert_eq!(tickets.0.read().peer_keys.len(), PEER_KEYS_MAX);
    }
}
