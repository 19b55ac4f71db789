//! Computes the `SaltedPassword` of SCRAM with the function `Hi()` (RFC 5802 §2.2), which is PBKDF2
//! (RFC 8018 §5.2).
//!
//! Hashing a password spends nearly all of its time here. To save time, the HMAC key is processed
//! only once, and every iteration starts from the saved hash states. An iteration then needs only
//! two calls of the compression function.

use std::slice;

use zeroize::{Zeroize, Zeroizing};

use crate::hash::HashFunction;

/// The length in bytes of the blocks that SHA-1 and SHA-256 process.
const BLOCK_BYTES: usize = 64;

type Block = [u8; BLOCK_BYTES];

/// The initial hash value of SHA-1 (FIPS 180-4 §5.3.1).
const SHA1_INITIAL: [u32; 5] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476, 0xc3d2_e1f0];

/// The initial hash value of SHA-256 (FIPS 180-4 §5.3.3).
const SHA256_INITIAL: [u32; 8] = [
    0x6a09_e667,
    0xbb67_ae85,
    0x3c6e_f372,
    0xa54f_f53a,
    0x510e_527f,
    0x9b05_688c,
    0x1f83_d9ab,
    0x5be0_cd19,
];

/// A computation of `Hi()` in progress. `WORDS` is the length of a hash in 32-bit words. The state
/// is zeroized on drop.
struct SaltedPassword<const WORDS: usize> {
    compress: fn(&mut [u32; WORDS], &[Block]),
    /// State of the inner hash of HMAC after it has processed the key (RFC 2104 §4).
    inner: [u32; WORDS],
    /// State of the outer hash of HMAC after it has processed the key.
    outer: [u32; WORDS],
    /// The input for the next call of `compress`: the most recent hash, followed by the SHA
    /// padding. The padding never changes, because every hashed message has the same length.
    block: Block,
    /// The XOR of the results of all iterations so far.
    result: [u32; WORDS],
}

impl HashFunction {
    /// `Hi()` of RFC 5802 §2.2. Slow by design: 10,000 iterations take a few milliseconds.
    pub fn pbkdf2(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        let inputs: [&[u8]; 4] = [&[self as u8], password, salt, &iterations.to_be_bytes()];
        jabiru_host::memo::remembered(&inputs, || match self {
            Self::Sha1 => SaltedPassword::sha1(password, salt).iterate(iterations),
            Self::Sha256 => SaltedPassword::sha256(password, salt).iterate(iterations),
            Self::Sha512 => {
                let mut salted = vec![0; self.length()];
                pbkdf2::pbkdf2_hmac::<sha2::Sha512>(password, salt, iterations, &mut salted);
                salted
            }
        })
    }
}

/// Computes [`HashFunction::pbkdf2`] for both SHA-1 and SHA-256, and returns the results in that
/// order.
///
/// This is faster than two separate calls. Within one computation, each step must wait for the
/// previous step. Alternating between SHA-1 and SHA-256 gives the processor independent work to do
/// during those waits.
pub(super) fn sha1_and_sha256(
    password: &[u8],
    salt: &[u8],
    iterations: u32,
) -> (Zeroizing<Vec<u8>>, Zeroizing<Vec<u8>>) {
    let mut sha1 = SaltedPassword::sha1(password, salt);
    let mut sha256 = SaltedPassword::sha256(password, salt);
    for _ in 1..iterations {
        sha1.hash_inner();
        sha256.hash_inner();
        sha1.hash_outer();
        sha256.hash_outer();
    }
    (Zeroizing::new(sha1.to_bytes()), Zeroizing::new(sha256.to_bytes()))
}

impl SaltedPassword<5> {
    fn sha1(password: &[u8], salt: &[u8]) -> Self {
        Self::new(HashFunction::Sha1, sha1::block_api::compress, SHA1_INITIAL, password, salt)
    }
}

impl SaltedPassword<8> {
    fn sha256(password: &[u8], salt: &[u8]) -> Self {
        Self::new(
            HashFunction::Sha256,
            sha2::block_api::compress256,
            SHA256_INITIAL,
            password,
            salt,
        )
    }
}

impl<const WORDS: usize> SaltedPassword<WORDS> {
    /// Starts a computation of `Hi()` and runs its first iteration. `compress` must be the
    /// compression function of `hash`, and `initial` must be the state in which `hash` starts.
    fn new(
        hash: HashFunction,
        compress: fn(&mut [u32; WORDS], &[Block]),
        initial: [u32; WORDS],
        password: &[u8],
        salt: &[u8],
    ) -> Self {
        // a key that is longer than a block is replaced by its hash (RFC 2104 §2)
        let short_key =
            (password.len() > BLOCK_BYTES).then(|| Zeroizing::new(hash.digest(password)));
        let key = short_key.as_ref().map_or(password, |key| key.as_slice());
        let after_key = |pad: u8| {
            let (mut state, mut block) = (initial, [pad; BLOCK_BYTES]);
            block.iter_mut().zip(key).for_each(|(byte, key)| *byte ^= *key);
            compress(&mut state, slice::from_ref(&block));
            block.as_mut_slice().zeroize();
            state
        };
        let first = hash.hmac(password, &[salt, &1_u32.to_be_bytes()].concat());
        let first = Zeroizing::new(first);
        let (mut block, mut result) = ([0; BLOCK_BYTES], [0; WORDS]);
        let padded = first.iter().chain(&[0x80]);
        block.iter_mut().zip(padded).for_each(|(byte, value)| *byte = *value);
        let message_bits = (BLOCK_BYTES + first.len()) as u64 * 8;
        let length = message_bits.to_le_bytes();
        block.iter_mut().rev().zip(length).for_each(|(byte, value)| *byte = value);
        let words = first.as_chunks::<4>().0;
        result.iter_mut().zip(words).for_each(|(word, bytes)| *word = u32::from_be_bytes(*bytes));
        Self { compress, inner: after_key(0x36), outer: after_key(0x5c), block, result }
    }

    /// Computes iterations 2 to `iterations`, and returns the `SaltedPassword`. The constructor has
    /// already computed iteration 1.
    fn iterate(mut self, iterations: u32) -> Vec<u8> {
        for _ in 1..iterations {
            self.hash_inner();
            self.hash_outer();
        }
        self.to_bytes()
    }

    /// The first half of an iteration: the inner hash of HMAC.
    fn hash_inner(&mut self) {
        self.hash_block(self.inner);
    }

    /// Runs the second half of an iteration: computes the outer hash of HMAC, and XORs it into
    /// `result`.
    fn hash_outer(&mut self) {
        let last = self.hash_block(self.outer);
        self.result.iter_mut().zip(last).for_each(|(word, last)| *word ^= last);
    }

    /// Hashes `self.block`, starting from `state`, and returns the hash. Also writes the hash to
    /// the start of `self.block`, as the input of the next call.
    fn hash_block(&mut self, mut state: [u32; WORDS]) -> [u32; WORDS] {
        (self.compress)(&mut state, slice::from_ref(&self.block));
        let words = self.block.as_chunks_mut::<4>().0;
        words.iter_mut().zip(state).for_each(|(bytes, word)| *bytes = word.to_be_bytes());
        state
    }

    fn to_bytes(&self) -> Vec<u8> {
        self.result.iter().flat_map(|word| word.to_be_bytes()).collect()
    }
}

impl<const WORDS: usize> Drop for SaltedPassword<WORDS> {
    fn drop(&mut self) {
        self.inner.zeroize();
        self.outer.zeroize();
        self.block.as_mut_slice().zeroize();
        self.result.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    #[test]
    fn salted_password_matches_published_values() {
        // RFC 6070 §2
        for (iterations, expected) in [
            (1, "0c60c80f961f0e71f3a9b524af6012062fe037a6"),
            (2, "ea6c014dc72d6f8ccd1ed92ace1d41f0d8de8957"),
            (4096, "4b007901b765489abead49d926f721d065a429c1"),
        ] {
            let salted = HashFunction::Sha1.pbkdf2(b"password", b"salt", iterations);
            assert_eq!(HEXLOWER.encode(&salted), expected, "{iterations}");
        }
    }

    #[test]
    fn salted_password_is_the_same_as_that_of_the_pbkdf2_crate() {
        for length in [0, 1, 63, 64, 65, 1_024] {
            let (password, salt) = (vec![b'p'; length], vec![b's'; length]);
            for iterations in [1, 2, 3, 100] {
                let (mut sha1, mut sha256) = ([0; 20], [0; 32]);
                pbkdf2::pbkdf2_hmac::<sha1::Sha1>(&password, &salt, iterations, &mut sha1);
                pbkdf2::pbkdf2_hmac::<sha2::Sha256>(&password, &salt, iterations, &mut sha256);
                let both = sha1_and_sha256(&password, &salt, iterations);
                assert_eq!((&both.0[..], &both.1[..]), (&sha1[..], &sha256[..]), "{length}");
                assert_eq!(HashFunction::Sha1.pbkdf2(&password, &salt, iterations), sha1);
                assert_eq!(HashFunction::Sha256.pbkdf2(&password, &salt, iterations), sha256);
            }
        }
    }
}
