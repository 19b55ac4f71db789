//! Chooses the library that does the cryptography of all TLS connections, and the kind of new keys.

use std::sync::Arc;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::CryptoProvider;

/// The algorithms of AWS-LC, in the order that rustls prefers. The first key exchange is X25519MLKEM768,
/// which also resists a quantum computer.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Generates the key for a certificate. It is on the curve P-256, because a node signs at each full handshake,
/// and signing takes longer with P-384, the default of the libraries for certificates.
///
/// # Errors
/// If the system has no random bytes.
pub fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}
