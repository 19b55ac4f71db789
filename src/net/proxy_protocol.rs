//! Receiver of the PROXY protocol, versions 1 and 2: the header in which a load balancer passes on
//! the address of a client (<https://www.haproxy.org/download/2.6/doc/proxy-protocol.txt>).
//!
//! The caller decides which peers may send the header, and does the I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::{self, FromStr};

/// Length in bytes of the longest header of version 1, with its line end (§2.1).
const LINE_BYTES_MAX: usize = 107;

/// Length in bytes of the shortest header of either version: `PROXY UNKNOWN` with its line end.
pub const HEADER_BYTES_MIN: usize = 15;

/// The first bytes of version 2 (§2.2).
const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// Length in bytes of the fixed part of version 2: signature, command, family, length (§2.2).
const FIXED_BYTES: usize = 16;

/// Maximum length in bytes of the addresses and TLVs of version 2; a longer header is refused. This
/// is an unmeasured default. The format allows 65,535 bytes, but load balancers send only a few
/// hundred.
const VARIABLE_BYTES_MAX: usize = 2_048;

/// Result of parsing a header that may not have arrived completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyHeader {
    /// At least this many bytes are missing; never 0.
    Incomplete(usize),
    /// The header is complete, with the client's address.
    Client(SocketAddr),
    /// The header is complete and names no client: a health check of the balancer, or an unknown or
    /// unsupported address family (`LOCAL`, `UNKNOWN`).
    NoClient,
}

/// Why the bytes are not a valid header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProxyHeaderError {
    /// The bytes begin neither like a header of version 1 nor like one of version 2: most likely no
    /// header was sent.
    #[error("there is no PROXY protocol header")]
    Missing,
    /// The header begins correctly but violates the specification.
    #[error("the PROXY protocol header is malformed")]
    Malformed,
    /// The header is longer than version 1 allows, or than this server accepts in version 2.
    #[error("the PROXY protocol header is too long")]
    TooLong,
}

/// Parses the header. `bytes` are all bytes that were read since the connection began.
///
/// [`ProxyHeader::Incomplete`] says how many more bytes to read. A caller that reads only that many
/// never reads past the end of the header.
///
/// # Errors
/// [`ProxyHeaderError`]: the connection has to be closed.
pub fn parse(bytes: &[u8]) -> Result<ProxyHeader, ProxyHeaderError> {
    if let Some(missing) = HEADER_BYTES_MIN.checked_sub(bytes.len()).filter(|missing| *missing > 0)
    {
        return Ok(ProxyHeader::Incomplete(missing));
    }
    if let Some(rest) = bytes.strip_prefix(b"PROXY ") {
        return parse_v1(rest);
    }
    match bytes.strip_prefix(SIGNATURE) {
        Some(rest) => parse_v2(rest),
        None => Err(ProxyHeaderError::Missing),
    }
}

/// Parses a header of version 1 (§2.1). `rest` is the part that follows the word `PROXY` and the
/// space.
fn parse_v1(rest: &[u8]) -> Result<ProxyHeader, ProxyHeaderError> {
    let Some(end) = rest.iter().position(|byte| *byte == b'\n') else {
        let bytes_left = (LINE_BYTES_MAX - "PROXY ".len()).saturating_sub(rest.len());
        return match (rest.last(), bytes_left) {
            (_, 0) => Err(ProxyHeaderError::TooLong),
            (Some(b'\r'), _) | (_, 1) => Ok(ProxyHeader::Incomplete(1)),
            _ => Ok(ProxyHeader::Incomplete(2)),
        };
    };
    let text = rest.get(..end).and_then(|line| line.strip_suffix(b"\r"));
    if end + 1 != rest.len() {
        return Err(ProxyHeaderError::Malformed);
    }
    let text =
        text.and_then(|text| str::from_utf8(text).ok()).ok_or(ProxyHeaderError::Malformed)?;
    let mut words = text.split(' ');
    let source = match words.next() {
        // the rest of the line is to be ignored
        Some("UNKNOWN") => return Ok(ProxyHeader::NoClient),
        Some("TCP4") => v1_source::<Ipv4Addr>(words),
        Some("TCP6") => v1_source::<Ipv6Addr>(words),
        _ => None,
    };
    source.map(ProxyHeader::Client).ok_or(ProxyHeaderError::Malformed)
}

/// Parses the two addresses and the two ports of a header of version 1. Returns the source address
/// with its port, which is the client's.
fn v1_source<'a, A: FromStr + Into<IpAddr>>(
    mut words: impl Iterator<Item = &'a str>,
) -> Option<SocketAddr> {
    let source: A = words.next()?.parse().ok()?;
    let _destination: A = words.next()?.parse().ok()?;
    let port = parse_port(words.next()?)?;
    let _destination = parse_port(words.next()?)?;
    words.next().is_none().then(|| SocketAddr::new(source.into().to_canonical(), port))
}

/// Parses a port: digits only, without leading zeros (§2.1).
fn parse_port(word: &str) -> Option<u16> {
    let is_plain = word.bytes().all(|byte| byte.is_ascii_digit())
        && (word.len() == 1 || !word.starts_with('0'));
    is_plain.then(|| word.parse().ok())?
}

/// Parses a header of version 2, after its signature (§2.2).
fn parse_v2(rest: &[u8]) -> Result<ProxyHeader, ProxyHeaderError> {
    let Some((fixed, variable)) = rest.split_first_chunk::<{ FIXED_BYTES - 12 }>() else {
        return Ok(ProxyHeader::Incomplete(FIXED_BYTES - SIGNATURE.len() - rest.len()));
    };
    let [command, family, length @ ..] = *fixed;
    let length = usize::from(u16::from_be_bytes(length));
    if length > VARIABLE_BYTES_MAX {
        return Err(ProxyHeaderError::TooLong);
    }
    if command >> 4 != 2 || variable.len() > length {
        return Err(ProxyHeaderError::Malformed);
    }
    if variable.len() < length {
        return Ok(ProxyHeader::Incomplete(length - variable.len()));
    }
    // TLVs after the addresses are ignored
    match (command & 0xF, family) {
        // a health check of the balancer: the addresses mean nothing
        (0, _) => Ok(ProxyHeader::NoClient),
        (1, 0x11) => {
            ipv4_source(variable).map(ProxyHeader::Client).ok_or(ProxyHeaderError::Malformed)
        }
        (1, 0x21) => {
            ipv6_source(variable).map(ProxyHeader::Client).ok_or(ProxyHeaderError::Malformed)
        }
        // unspecified, or a Unix socket
        (1, 0x00 | 0x31) => Ok(ProxyHeader::NoClient),
        _ => Err(ProxyHeaderError::Malformed),
    }
}

fn ipv4_source(variable: &[u8]) -> Option<SocketAddr> {
    let (source, rest) = variable.split_first_chunk::<4>()?;
    let (_destination, rest) = rest.split_first_chunk::<4>()?;
    source_port(rest).map(|port| SocketAddr::from((*source, port)))
}

fn ipv6_source(variable: &[u8]) -> Option<SocketAddr> {
    let (source, rest) = variable.split_first_chunk::<16>()?;
    let (_destination, rest) = rest.split_first_chunk::<16>()?;
    let source = IpAddr::from(*source).to_canonical();
    source_port(rest).map(|port| SocketAddr::new(source, port))
}

/// Reads the client's port. `rest` is the part of the header after the addresses, which starts with
/// the client's port and then the server's port.
fn source_port(rest: &[u8]) -> Option<u16> {
    let (ports, _additions) = rest.split_first_chunk::<4>()?;
    let [high, low, ..] = *ports;
    Some(u16::from_be_bytes([high, low]))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses a header as it arrives: first without any byte, then each time with as many more as
    /// [`ProxyHeader::Incomplete`] states. Returns the result, and how many bytes it needed.
    fn parse_incrementally(bytes: &[u8]) -> (Result<ProxyHeader, ProxyHeaderError>, usize) {
        let mut end = 0;
        loop {
            match parse(&bytes[..end]) {
                Ok(ProxyHeader::Incomplete(more)) if end + more <= bytes.len() => end += more,
                other => return (other, end),
            }
        }
    }

    #[track_caller]
    fn check(header: &[u8], expected: Result<ProxyHeader, ProxyHeaderError>) {
        let with_stream = [header, b"<stream:stream xmlns='jabber:client'>"].concat();
        let (result, end) = parse_incrementally(&with_stream);
        assert_eq!(result, expected, "{:?}", String::from_utf8_lossy(header));
        if result.is_ok() {
            assert_eq!(end, header.len(), "data after the header stays in the socket");
        }
    }

    fn client(address: &str) -> Result<ProxyHeader, ProxyHeaderError> {
        Ok(ProxyHeader::Client(address.parse().expect("an address")))
    }

    fn v2_header(command: u8, family: u8, variable: &[u8]) -> Vec<u8> {
        let length = u16::try_from(variable.len()).expect("short").to_be_bytes();
        [SIGNATURE, &[command, family], &length, variable].concat()
    }

    #[test]
    fn v1_header_is_parsed() {
        use ProxyHeaderError::{Malformed, Missing, TooLong};
        check(b"PROXY TCP4 192.0.2.1 192.0.2.9 4000 5222\r\n", client("192.0.2.1:4000"));
        check(b"PROXY TCP4 1.1.1.1 1.1.1.1 1 1\r\n", client("1.1.1.1:1"));
        check(b"PROXY TCP6 :: :: 1 1\r\n", client("[::]:1"));
        check(b"PROXY TCP6 2001:db8::1 2001:db8::2 65535 5222\r\n", client("[2001:db8::1]:65535"));
        check(b"PROXY TCP6 ::ffff:192.0.2.1 ::1 4000 5222\r\n", client("192.0.2.1:4000"));
        check(b"PROXY UNKNOWN\r\n", Ok(ProxyHeader::NoClient));
        check(b"PROXY UNKNOWN ffff::ffff whatever\r\n", Ok(ProxyHeader::NoClient));
        let longest = format!("PROXY UNKNOWN {}\r\n", "x".repeat(LINE_BYTES_MAX - 16));
        check(longest.as_bytes(), Ok(ProxyHeader::NoClient));
        check(longest.replace("UNKNOWN", "UNKNOWN ").as_bytes(), Err(TooLong));
        check(&[b"PROXY TCP4 ", [b'1'; 300].as_slice()].concat(), Err(TooLong));
        check(b"PROXY TCP4 192.0.2.1 192.0.2.9 4000 5222\n", Err(Malformed));
        check(b"PROXY TCP4 192.0.2.1 192.0.2.9 4000\r\n", Err(Malformed));
        check(b"PROXY TCP4 192.0.2.1 192.0.2.9 4000 5222 1\r\n", Err(Malformed));
        check(b"PROXY TCP4 192.0.2.1 192.0.2.9 04000 5222\r\n", Err(Malformed));
        check(b"PROXY TCP4 192.0.2.1 192.0.2.9 +400 5222\r\n", Err(Malformed));
        check(b"PROXY TCP4 192.0.2.1 192.0.2.9 65536 5222\r\n", Err(Malformed));
        check(b"PROXY TCP4 192.0.2.1  192.0.2.9 40 5222\r\n", Err(Malformed));
        check(b"PROXY TCP4 2001:db8::1 ::1 4000 5222\r\n", Err(Malformed));
        check(b"PROXY TCP6 192.0.2.1 192.0.2.9 4000 5222\r\n", Err(Malformed));
        check(b"PROXY UDP4 192.0.2.1 192.0.2.9 4000 5222\r\n", Err(Malformed));
        check(b"proxy TCP4 192.0.2.1 192.0.2.9 4000 5222\r\n", Err(Missing));
        check(b"<?xml version='1.0'?>", Err(Missing));
        check(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03abcdefgh", Err(Missing));
    }

    #[test]
    fn v2_header_is_parsed() {
        use ProxyHeaderError::{Malformed, TooLong};
        let ipv4 = [192, 0, 2, 1, 192, 0, 2, 9, 0x0F, 0xA0, 0x14, 0x66];
        check(&v2_header(0x21, 0x11, &ipv4), client("192.0.2.1:4000"));
        let with_tlv = [ipv4.as_slice(), &[0x03, 0, 4, 1, 2, 3, 4]].concat();
        check(&v2_header(0x21, 0x11, &with_tlv), client("192.0.2.1:4000"));
        let source: Ipv6Addr = "2001:db8::1".parse().expect("an address");
        let ipv6 = [source.octets().as_slice(), &[0; 16], &[0x0F, 0xA0, 0, 1]].concat();
        check(&v2_header(0x21, 0x21, &ipv6), client("[2001:db8::1]:4000"));
        let mapped: Ipv6Addr = "::ffff:192.0.2.1".parse().expect("an address");
        let ipv6 = [mapped.octets().as_slice(), &[0; 16], &[0x0F, 0xA0, 0, 1]].concat();
        check(&v2_header(0x21, 0x21, &ipv6), client("192.0.2.1:4000"));
        check(&v2_header(0x20, 0x00, b""), Ok(ProxyHeader::NoClient));
        check(&v2_header(0x20, 0x11, &ipv4), Ok(ProxyHeader::NoClient));
        check(&v2_header(0x21, 0x00, b""), Ok(ProxyHeader::NoClient));
        check(&v2_header(0x21, 0x31, &[0; 216]), Ok(ProxyHeader::NoClient));
        check(&v2_header(0x21, 0x11, &[0; VARIABLE_BYTES_MAX]), client("0.0.0.0:0"));
        check(&v2_header(0x21, 0x11, &[0; VARIABLE_BYTES_MAX + 1]), Err(TooLong));
        check(&[SIGNATURE, &[0x21, 0x11, 0xFF, 0xFF]].concat(), Err(TooLong));
        check(&v2_header(0x21, 0x11, &ipv4[..11]), Err(Malformed));
        check(&v2_header(0x21, 0x21, &[0; 35]), Err(Malformed));
        check(&v2_header(0x21, 0x12, &ipv4), Err(Malformed));
        check(&v2_header(0x22, 0x11, &ipv4), Err(Malformed));
        check(&v2_header(0x11, 0x11, &ipv4), Err(Malformed));
    }

    proptest! {
        #[test]
        fn any_input_is_read_within_the_limits(
            start in prop_oneof![
                Just(b"".to_vec()), Just(b"PROXY TCP4 ".to_vec()), Just(b"PROXY TCP6 ".to_vec()),
                Just(b"PROXY UNKNOWN".to_vec()), Just(SIGNATURE.to_vec()),
                Just([SIGNATURE, &[0x21, 0x11, 0]].concat()),
                Just([SIGNATURE, &[0x21, 0x21, 0]].concat()),
            ],
            rest in proptest::collection::vec(any::<u8>(), 0..400),
        ) {
            let bytes = [start, rest].concat();
            for end in 0..=bytes.len() {
                if let Ok(ProxyHeader::Incomplete(more)) = parse(&bytes[..end]) {
                    prop_assert!(more > 0);
                }
            }
            let (_, end) = parse_incrementally(&bytes);
            prop_assert!(end <= FIXED_BYTES + VARIABLE_BYTES_MAX);
        }
    }
}
