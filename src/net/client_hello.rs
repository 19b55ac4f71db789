//! Detects whether a TLS client offers the extended master secret (RFC 7627). Without this
//! extension, TLS 1.2 has no safe channel binding (RFC 9266 §4). This module inspects the
//! ClientHello itself, because rustls does not report whether the extension is used.

use std::io;

use jabiru_host::net::TcpStream;

/// Maximum number of bytes of the ClientHello that are examined. The extension matters only for
/// clients without TLS 1.3, and their ClientHello has only a few hundred bytes.
const HELLO_BYTES_MAX: usize = 2_048;

/// The TLS extension type `extended_master_secret` (RFC 7627 §5.1).
const EXTENDED_MASTER_SECRET: u16 = 23;

/// Whether the client offers the extended master secret. Waits for the ClientHello and peeks at it,
/// so no bytes are consumed. If the ClientHello does not arrive in one piece, the result is
/// `false`.
///
/// # Errors
/// The connection is lost.
pub async fn offers_extended_secret(tcp: &TcpStream) -> io::Result<bool> {
    let mut hello = vec![0; HELLO_BYTES_MAX];
    let length = tcp.peek(&mut hello).await?;
    Ok(has_extension(hello.get(..length).unwrap_or_default()).unwrap_or(false))
}

/// Whether a ClientHello offers the extended master secret. Returns `None` if the bytes are not a
/// complete ClientHello.
fn has_extension(hello: &[u8]) -> Option<bool> {
    // a handshake record that contains a ClientHello
    if hello.first() != Some(&22) || hello.get(5) != Some(&1) {
        return None;
    }
    // after both headers (9 bytes), the version (2) and the random value (32)
    let (_, rest) = field(hello.get(43..)?, 1)?;
    let (_, rest) = field(rest, 2)?;
    let (_, rest) = field(rest, 1)?;
    let (mut extensions, _) = field(rest, 2)?;
    while let Some((kind, rest)) = extensions.split_first_chunk() {
        if u16::from_be_bytes(*kind) == EXTENDED_MASTER_SECRET {
            return Some(true);
        }
        extensions = field(rest, 2)?.1;
    }
    Some(false)
}

/// Splits a length-prefixed field off the front of `bytes`. The prefix is `length_bytes` bytes
/// long. Returns the content of the field and the bytes after it, or `None` if the field is
/// incomplete.
fn field(bytes: &[u8], length_bytes: usize) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_at_checked(length_bytes)?;
    let length = length.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    rest.split_at_checked(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ClientHello with these extensions, each without content.
    fn hello(extensions: &[u16]) -> Vec<u8> {
        let body: Vec<u8> = extensions
            .iter()
            .flat_map(|kind| [&kind.to_be_bytes()[..], &[0, 0]].concat())
            .collect();
        let length = u8::try_from(body.len()).expect("few");
        let head = [&[22, 3, 1, 0, 0, 1, 0, 0, 0, 3, 3][..], &[7; 32]].concat();
        // no session, one cipher suite, no compression
        [&head[..], &[0, 0, 2, 0xC0, 0x2F, 1, 0, 0, length], &body].concat()
    }

    #[test]
    fn extended_master_secret_is_found() {
        assert_eq!(has_extension(&hello(&[10, 23, 11])), Some(true));
        assert_eq!(has_extension(&hello(&[10, 11])), Some(false));
        assert_eq!(has_extension(&hello(&[])), Some(false));
    }

    #[test]
    fn incomplete_or_other_data_is_no_client_hello() {
        let whole = hello(&[10, 11, 23]);
        for length in 0..whole.len() {
            assert_eq!(has_extension(&whole[..length]), None, "{length} bytes");
        }
        for other in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[22; 64], &[255; 64]] {
            assert_eq!(has_extension(other), None);
        }
    }
}
