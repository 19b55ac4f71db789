//! Any bytes at the start of a connection from a load balancer. A node that reads as many as the
//! parser asks for must never read past the end of the header.

use jabiru::net::proxy_protocol::{ProxyHeader, parse};

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    let _ = parse(data);
    let mut length = 0;
    while let Some(read) = data.get(..length) {
        match parse(read) {
            Ok(ProxyHeader::Incomplete(missing)) => {
                assert!((1..4_096).contains(&missing));
                length += missing;
            }
            Ok(_) => {
                let is_whole = |end| !matches!(parse(&read[..end]), Ok(ProxyHeader::Incomplete(_)));
                return assert!(!(0..length).any(is_whole), "the header has ended before");
            }
            Err(_) => return,
        }
    }
}
