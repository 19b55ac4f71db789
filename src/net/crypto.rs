//! Chooses the library that does the cryptography of all TLS connections, and the kind of new keys.

use std::sync::Arc;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::CryptoProvider;

/// The algorithms of the crate `ring`.
///
/// rustls deprecates them, because they have no post-quantum key exchange. Its other provider, AWS-LC, would
/// be a second C library to compile, since tokens and certificates need `ring` as well.
#[expect(deprecated, reason = "SECURITY.md names the limit")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Generates the key for a certificate. It is on the curve P-256, because a node signs at each full handshake,
/// and `ring` signs much more slowly with P-384, the default of the libraries for certificates.
///
/// # Errors
/// If the system has no random bytes.
pub fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}
