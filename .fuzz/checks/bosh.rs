//! Any bytes as the body of a BOSH request.

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    let bytes: usize = jabiru::c2s::fuzzing::bosh_payload(data).iter().map(bytes::Bytes::len).sum();
    assert!(bytes <= 2 * data.len() + (128 << 10), "the payload has grown to {bytes} bytes");
}
