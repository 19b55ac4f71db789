//! Chooses the library that does the cryptography of all TLS connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// The algorithms of the crate `ring`.
///
/// rustls deprecates them, because they have no post-quantum key exchange. Its other provider, AWS-LC, would
/// be a second C library to compile, since tokens and certificates need `ring` as well.
#[expect(deprecated, reason = "SECURITY.md names the limit")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
