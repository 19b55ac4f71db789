//! Entry point for the fuzz target of BOSH requests.

use bytes::Bytes;
use jabiru_xml::limits::Limits;

use crate::bosh::body::BoshBody;

/// Parses the body of a request as a session does, and returns its elements; none if the request is refused.
pub fn bosh_payload(request: &[u8]) -> Vec<Bytes> {
    let Ok(mut body) = BoshBody::read_start_tag(request) else { return Vec::new() };
    match body.read_payload(request, request.len(), Limits::client()) {
        Ok(()) => body.payload,
        Err(_) => Vec::new(),
    }
}
