//! The server's side of SASL (RFC 6120 §6). No I/O.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod credentials;
pub mod failure;
pub mod hash;
pub mod mechanism;
pub mod plain;
mod salted_password;
pub mod scram;
pub mod temporary_password;
pub mod token;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::failure::SaslFailure;

/// Maximum length in bytes of a client's SASL message after base64 decoding. A longer message makes
/// the login fail. This is an unmeasured default: the longest real messages are signed tokens that
/// list several hundred groups.
const MESSAGE_BYTES_MAX: usize = 32 * 1024;

/// Decodes the text of `<auth/>` or `<response/>`. An empty element contains no message (`None`),
/// and a single `=` is an empty message (RFC 6120 §6.4.2).
///
/// # Errors
/// [`SaslFailure::IncorrectEncoding`]; [`SaslFailure::MalformedRequest`] if the message is too
/// long.
pub fn decode(text: &str) -> Result<Option<Vec<u8>>, SaslFailure> {
    match text {
        "" => Ok(None),
        "=" => Ok(Some(Vec::new())),
        _ if text.len() > MESSAGE_BYTES_MAX * 4 / 3 => Err(SaslFailure::MalformedRequest),
        _ => STANDARD.decode(text).map(Some).map_err(|_| SaslFailure::IncorrectEncoding),
    }
}

/// Decodes the text of a SASL2 element. An empty element gives a SASL message of length zero
/// (XEP-0388 §2.2), whereas [`decode`] returns `None` for it.
///
/// # Errors
/// As [`decode`].
pub fn decode_element(text: &str) -> Result<Vec<u8>, SaslFailure> {
    Ok(decode(text.trim())?.unwrap_or_default())
}

/// Encodes a message in base64; an empty message becomes a single `=` (RFC 6120 §6.4.2).
pub fn encode(message: &[u8]) -> String {
    if message.is_empty() { "=".to_owned() } else { STANDARD.encode(message) }
}
