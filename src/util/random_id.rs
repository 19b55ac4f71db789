//! Identifiers that a peer cannot guess.

use rand::Rng;

/// 128 random bits in hexadecimal, for a stream id or a nonce.
pub fn random_id(random: &mut dyn Rng) -> String {
    let mut bytes = [0; 16];
    random.fill_bytes(&mut bytes);
    format!("{:032x}", u128::from_be_bytes(bytes))
}
