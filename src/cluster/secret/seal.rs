//! Encrypted and authenticated datagrams for gossip. Datagrams that were not encrypted with the
//! cluster's cookie are neither parsed nor answered.
//!
//! A datagram is an authenticated header and a payload encrypted with XChaCha20-Poly1305. The nonce
//! is the sender's [`NodeId`] and a counter; the id is new at every start, so no nonce is used
//! twice. A receiver accepts each datagram once. A replayed datagram of a former incarnation of a
//! node affects only that incarnation, which is ignored because a newer one exists.

use std::collections::HashMap;
use std::sync::Arc;

use chacha20poly1305::XNonce;
use chacha20poly1305::aead::{Aead, Payload};

use crate::node::NodeId;
use crate::secret::keyring::Keyring;

/// Start of every datagram: the name and the version of the format.
const MAGIC: [u8; 3] = [b'J', b'b', 1];

/// Size of a datagram's header: magic, the sender's id, and the counter.
const HEADER_BYTES: usize = 3 + 24;

/// Bytes that encryption adds to a datagram.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + 16;

/// Size of the anti-replay window. A datagram is dropped if its counter is `WINDOW` or more behind
/// the highest counter received from the same sender.
///
/// RFC 4303 §3.4.3 recommends 64. This larger window tolerates more reordering, and takes only 128
/// bytes per sender.
const WINDOW: u64 = 1024;
const WINDOW_WORDS: usize = (WINDOW / 64) as usize;

/// Maximum number of senders whose counters are remembered. At the limit, the sender that has been
/// silent the longest is forgotten.
///
/// Outsiders cannot use up the limit, because a sender is remembered only if it knows the cookie.
/// No cluster runs this many node processes at once.
const SENDERS_MAX: usize = 4096;

/// Why a datagram is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatagramError {
    /// The datagram has another format or version.
    Foreign,
    /// The datagram was encrypted with another cookie, or was modified.
    Forged,
    /// The datagram was received before, or is too old to be checked for a replay.
    Replayed,
}

/// Encrypts datagrams of one node with the first cookie of the keyring.
pub struct DatagramSealer {
    ring: Arc<Keyring>,
    me: NodeId,
    counter: u64,
}

/// Decrypts datagrams that were encrypted with any cookie of the keyring.
pub struct DatagramOpener {
    ring: Arc<Keyring>,
    senders: HashMap<NodeId, ReplayWindow>,
    /// Number of datagrams decrypted so far. It serves as a logical clock, to find the sender that
    /// has been silent the longest.
    opened: u64,
}

/// Records which counters were received from one sender, to detect replayed datagrams.
struct ReplayWindow {
    highest: u64,
    window: [u64; WINDOW_WORDS],
    /// Logical time at which this sender's latest datagram arrived. The counter
    /// `DatagramOpener::opened` serves as the clock. The sender with the lowest value has been
    /// silent the longest.
    last: u64,
}

impl DatagramSealer {
    /// Creates a sealer for the node `me`, whose id must be new at every start so that no nonce is
    /// used twice.
    pub fn new(ring: Arc<Keyring>, me: NodeId) -> Self {
        Self { ring, me, counter: 0 }
    }

    /// Encrypts a datagram.
    pub fn seal(&mut self, plain: &[u8]) -> Vec<u8> {
        self.counter = self.counter.checked_add(1).expect("no node sends 2^64 datagrams");
        let mut datagram = Vec::with_capacity(plain.len() + OVERHEAD_BYTES);
        datagram.extend_from_slice(&MAGIC);
        datagram.extend_from_slice(&nonce(self.me, self.counter));
        let payload = Payload { msg: plain, aad: &datagram };
        let keys = self.ring.keys();
        let cipher = keys.gossip.first().expect("a keyring has at least one cookie");
        let sealed = cipher
            .encrypt(&nonce(self.me, self.counter), payload)
            .expect("datagrams are far below the cipher's limit");
        datagram.extend_from_slice(&sealed);
        datagram
    }
}

impl DatagramOpener {
    /// Creates an opener that accepts datagrams encrypted with any cookie of `ring`.
    pub fn new(ring: Arc<Keyring>) -> Self {
        Self { ring, senders: HashMap::new(), opened: 0 }
    }

    /// Decrypts a datagram; returns its sender and payload.
    ///
    /// # Errors
    /// [`DatagramError`]; the sender is not informed.
    pub fn open(&mut self, datagram: &[u8]) -> Result<(NodeId, Vec<u8>), DatagramError> {
        let (header, sealed) =
            datagram.split_at_checked(HEADER_BYTES).ok_or(DatagramError::Foreign)?;
        let numbers = header.strip_prefix(&MAGIC).ok_or(DatagramError::Foreign)?;
        let number = |at: usize| {
            let bytes = numbers.get(at..at + 8).and_then(|bytes| bytes.try_into().ok());
            bytes.map(u64::from_be_bytes).ok_or(DatagramError::Foreign)
        };
        let (sender, counter) = (NodeId::new(number(0)?, number(8)?), number(16)?);
        if self.senders.get(&sender).is_some_and(|window| window.contains(counter)) {
            return Err(DatagramError::Replayed);
        }
        let open = |cipher: &chacha20poly1305::XChaCha20Poly1305| {
            cipher.decrypt(&nonce(sender, counter), Payload { msg: sealed, aad: header }).ok()
        };
        let plain = self.ring.keys().gossip.iter().find_map(open).ok_or(DatagramError::Forged)?;
        self.note(sender, counter);
        Ok((sender, plain))
    }

    fn note(&mut self, sender: NodeId, counter: u64) {
        self.opened = self.opened.saturating_add(1);
        if !self.senders.contains_key(&sender) && self.senders.len() >= SENDERS_MAX {
            let oldest = self.senders.iter().min_by_key(|(_, window)| window.last);
            if let Some(oldest) = oldest.map(|(sender, _)| *sender) {
                self.senders.remove(&oldest);
            }
        }
        let fresh = ReplayWindow { highest: 0, window: [0; WINDOW_WORDS], last: 0 };
        let window = self.senders.entry(sender).or_insert(fresh);
        window.last = self.opened;
        window.note(counter);
    }
}

impl ReplayWindow {
    fn contains(&self, counter: u64) -> bool {
        if counter > self.highest {
            return false;
        }
        self.highest - counter >= WINDOW
            || self.word(counter).is_none_or(|(word, bit)| word & bit != 0)
    }

    /// Marks `counter` as received. A new highest counter moves the window forward, and the
    /// counters that it skips start out as not received.
    fn note(&mut self, counter: u64) {
        if counter > self.highest {
            let steps = (counter - self.highest).min(WINDOW);
            for step in 0..steps {
                self.set(counter - step, false);
            }
            self.highest = counter;
        }
        self.set(counter, true);
    }

    fn set(&mut self, counter: u64, value: bool) {
        let slot = counter % WINDOW;
        if let Some(word) = self.window.get_mut((slot / 64) as usize) {
            let bit = 1 << (slot % 64);
            *word = if value { *word | bit } else { *word & !bit };
        }
    }

    fn word(&self, counter: u64) -> Option<(u64, u64)> {
        let slot = counter % WINDOW;
        self.window.get((slot / 64) as usize).map(|word| (*word, 1 << (slot % 64)))
    }
}

fn nonce(sender: NodeId, counter: u64) -> XNonce {
    let mut nonce = XNonce::default();
    let numbers = [sender.generation, sender.random, counter];
    for (part, number) in nonce.as_chunks_mut().0.iter_mut().zip(numbers) {
        *part = number.to_be_bytes();
    }
    nonce
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop, proptest};

    use super::*;

    fn pair() -> (DatagramSealer, DatagramOpener) {
        let ring = Keyring::new("0123456789abcdef").expect("long enough");
        (DatagramSealer::new(Arc::clone(&ring), NodeId::new(7, 8)), DatagramOpener::new(ring))
    }

    #[test]
    fn sealed_datagram_opens_once() {
        let (mut sealer, mut opener) = pair();
        let datagram = sealer.seal(b"hello");
        assert_eq!(datagram.len(), 5 + OVERHEAD_BYTES);
        assert_eq!(opener.open(&datagram), Ok((NodeId::new(7, 8), b"hello".to_vec())));
        assert_eq!(opener.open(&datagram), Err(DatagramError::Replayed));
    }

    #[test]
    fn datagram_of_another_cookie_does_not_open() {
        let (mut sealer, _) = pair();
        let other = Keyring::new("0123456789abcdeF").expect("long enough");
        assert_eq!(
            DatagramOpener::new(other).open(&sealer.seal(b"hello")),
            Err(DatagramError::Forged)
        );
    }

    #[test]
    fn datagrams_of_both_cookies_open_during_a_change() {
        let (mut old, _) = pair();
        let ring = Keyring::new("fedcba9876543210\n0123456789abcdef").expect("two cookies");
        let mut both = DatagramOpener::new(Arc::clone(&ring));
        assert!(both.open(&old.seal(b"old")).is_ok());
        let new = DatagramSealer::new(ring, NodeId::new(9, 9)).seal(b"new");
        assert!(both.open(&new).is_ok());
        let only_old = Keyring::new("0123456789abcdef").expect("long enough");
        assert_eq!(
            DatagramOpener::new(only_old).open(&new),
            Err(DatagramError::Forged),
            "the first is used"
        );
    }

    #[test]
    fn datagrams_may_overtake_each_other_within_the_window() {
        let (mut sealer, mut opener) = pair();
        let datagrams: Vec<_> = (0..=WINDOW).map(|_| sealer.seal(b"x")).collect();
        assert!(opener.open(&datagrams[WINDOW as usize]).is_ok());
        assert_eq!(opener.open(&datagrams[0]), Err(DatagramError::Replayed), "too old to know");
        for datagram in &datagrams[1..WINDOW as usize] {
            assert!(opener.open(datagram).is_ok());
            assert_eq!(opener.open(datagram), Err(DatagramError::Replayed));
        }
    }

    /// Malformed datagrams, and unencrypted ones by which an attacker tries to stop or take over
    /// gossip.
    #[test]
    fn datagrams_of_unauthenticated_peers_do_not_open() {
        let (_, mut opener) = pair();
        let foreign: [&[u8]; 6] = [
            b"",
            b"\x53\xB0\x00\x01\x00\x00\x00",
            b"Jb\x01",
            b"Jb\x02aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
            &[0; 64],
            &[0xFF; 65_507],
        ];
        for datagram in foreign {
            assert_eq!(opener.open(datagram), Err(DatagramError::Foreign));
        }
        let forged = [&MAGIC[..], &[0; 64]].concat();
        assert_eq!(opener.open(&forged), Err(DatagramError::Forged));
    }

    proptest! {
        #[test]
        fn modified_datagram_does_not_open(
            plain in prop::collection::vec(any::<u8>(), 0..99),
            position in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let (mut sealer, mut opener) = pair();
            let mut datagram = sealer.seal(&plain);
            let position = position.index(datagram.len());
            datagram[position] ^= 1 << bit;
            assert!(opener.open(&datagram).is_err());
        }
    }
}
