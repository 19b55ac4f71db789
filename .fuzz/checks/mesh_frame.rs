//! Any bytes as a frame from another node, and as the envelope in one.

use bytes::Bytes;
use jabiru::cluster::frame::MeshFrame;
use jabiru::cluster::protocol::Protocol;
use jabiru::router::envelope::EnvelopeHeader;
use jabiru::xmpp::stanza::Stanza;

/// Panics if the input reveals a fault.
pub fn check(data: &[u8]) {
    if let Ok((_, stanza)) = EnvelopeHeader::unpack(&Bytes::copy_from_slice(data)) {
        let _ = Stanza::parse_bytes(stanza);
    }
    let Some(protocol) = data.first().and_then(|number| Protocol::new(*number)) else { return };
    let Ok(frame) = MeshFrame::decode(protocol, data) else { return };
    // a node passes frames on to others
    let mut again = Vec::new();
    if frame.encode(protocol, &mut again).is_ok() {
        assert_eq!(MeshFrame::decode(protocol, &again).ok(), Some(frame));
    }
}
