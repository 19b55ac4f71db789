//! Verifies JSON Web Tokens, without any code of the server.

use std::time::SystemTime;

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey,
};
use data_encoding::BASE64URL_NOPAD;
use serde_json::Value;

/// Returns the header and the claims if the token names `algorithm` and has the key's signature.
pub(super) fn verify(token: &str, algorithm: &str, public_key: &[u8]) -> Option<[Value; 2]> {
    let decode = |part: &str| BASE64URL_NOPAD.decode(part.as_bytes()).ok();
    let json = |part: &str| serde_json::from_slice::<Value>(&decode(part)?).ok();
    let (input, signature) = token.rsplit_once('.')?;
    let key = match algorithm {
        "ES256" => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, public_key),
        _ => UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, public_key),
    };
    key.verify(input.as_bytes(), &decode(signature)?).ok()?;
    let (header, claims) = input.split_once('.')?;
    Some([json(header).filter(|header| header["alg"] == algorithm)?, json(claims)?])
}

/// Seconds since 1970.
pub(super) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs()
}
