//! Performs stream management (XEP-0198) on behalf of BOSH clients that do not use it themselves.
//! As a result, no stanza is lost when a web page is closed or an HTTP response does not arrive.
//!
//! This module sits between the BOSH client and "the stream", which is the server's side of the
//! session's XMPP stream. The stream keeps each stanza until this module acknowledges it. This
//! module acknowledges a stanza once the client has confirmed the HTTP response that contained it.

use bytes::Bytes;
use jabiru_net::ack;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::namespaces::{CLIENT, STREAM_MANAGEMENT};
use memchr::memmem::find;

/// Says who acknowledges (XEP-0198) the stanzas for a BOSH client: the client itself, or this module.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum AckProxy {
    /// Neither the client nor this module has enabled stream management yet.
    #[default]
    Undecided,
    /// The client acknowledges the stanzas itself.
    Client,
    /// This module has sent `<enable/>` to the stream, and is waiting for the answer.
    Requested,
    /// This module acknowledges stanzas on the client's behalf.
    Active {
        /// Number of stanzas that the stream had sent before stream management was enabled. The `h`
        /// of an acknowledgement does not include them.
        stanzas_before: u64,
        /// Number of stanzas that this module has acknowledged to the stream, plus `stanzas_before`.
        acknowledged: u64,
        /// The stream has requested an acknowledgement.
        is_ack_requested: bool,
    },
}

/// What to do with an element that passes between the client and the stream, in either direction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AckProxyAction {
    /// Forward the element to its receiver: from the client to the stream, or the reverse.
    Forward,
    /// Forward the element to its receiver (the stream or the client), but send the given bytes
    /// ahead of the element.
    ForwardAfter(Bytes),
    /// Drop the element, because it was meant for this module.
    Discard,
    /// Drop the element, and send the given answer to the side that sent the element.
    Answer(Bytes),
}

impl AckProxy {
    /// Decides what to do with an element from the client. If the client sends its first presence
    /// or message without having enabled stream management, the returned action inserts an
    /// `<enable/>` before that stanza.
    pub(super) fn handle_client_element(&mut self, element: &Bytes) -> AckProxyAction {
        if is_stream_management(element) {
            let starts =
                ["<enable", "<resume"].iter().any(|tag| element.starts_with(tag.as_bytes()));
            return match self {
                Self::Requested | Self::Active { .. } if starts => {
                    AckProxyAction::Answer(ack::failed("unexpected-request"))
                }
                Self::Undecided if starts => {
                    *self = Self::Client;
                    AckProxyAction::Forward
                }
                _ => AckProxyAction::Forward,
            };
        }
        // a presence or message shows that the client has bound its resource, so `<enable/>` is allowed now
        let is_online =
            ["<presence", "<message"].iter().any(|tag| element.starts_with(tag.as_bytes()));
        if *self == Self::Undecided && is_online {
            *self = Self::Requested;
            return AckProxyAction::ForwardAfter(
                format!("<enable xmlns='{STREAM_MANAGEMENT}'/>").into(),
            );
        }
        AckProxyAction::Forward
    }

    /// Decides what to do with an element that the stream sends to the client. `stanzas_before` is
    /// the number of stanzas that the stream sent before this element.
    ///
    /// If this module has enabled stream management on the client's behalf, it consumes the stream
    /// management elements instead of forwarding them.
    pub(super) fn handle_stream_element(
        &mut self,
        element: &Bytes,
        stanzas_before: u64,
    ) -> AckProxyAction {
        match self {
            // with SASL2, the client may have enabled stream management during authentication (XEP-0388 §5)
            Self::Undecided if element.starts_with(b"<success") => {
                let is_enabled = ["<enabled", "<resumed"]
                    .iter()
                    .any(|tag| find(element, tag.as_bytes()).is_some());
                if is_enabled {
                    *self = Self::Client;
                }
                AckProxyAction::Forward
            }
            Self::Undecided | Self::Client => AckProxyAction::Forward,
            _ if !is_stream_management(element) => AckProxyAction::Forward,
            Self::Requested if element.starts_with(b"<enabled") => {
                *self = Self::Active {
                    stanzas_before,
                    acknowledged: stanzas_before,
                    is_ack_requested: false,
                };
                AckProxyAction::Discard
            }
            Self::Requested => {
                *self = Self::Client;
                AckProxyAction::Discard
            }
            Self::Active { is_ack_requested, .. } => {
                *is_ack_requested = true;
                AckProxyAction::Discard
            }
        }
    }

    /// Whether the stream waits for an acknowledgement.
    pub(super) fn is_ack_requested(self) -> bool {
        matches!(self, Self::Active { is_ack_requested: true, .. })
    }

    /// Returns the `<a/>` element to send to the stream. Returns `None` if the stream has not
    /// requested an acknowledgement, or if there is nothing new to acknowledge. `received` is the
    /// total number of stanzas that the client has received.
    pub(super) fn acknowledge(&mut self, received: u64) -> Option<Bytes> {
        match self {
            Self::Active { stanzas_before, acknowledged, is_ack_requested }
                if *is_ack_requested && *acknowledged < received =>
            {
                (*acknowledged, *is_ack_requested) = (received, false);
                // the counter wraps around at 2^32 (XEP-0198 §4)
                Some(ack::answer(received.saturating_sub(*stanzas_before) as u32))
            }
            _ => None,
        }
    }
}

fn is_stream_management(element: &Bytes) -> bool {
    find(element, STREAM_MANAGEMENT.as_bytes()).is_some()
        && pieces(element).is_ok_and(|pieces| {
            pieces.first().is_some_and(|element| element.ns(CLIENT) == STREAM_MANAGEMENT)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sm(tag: &str) -> Bytes {
        format!("<{tag} xmlns='{STREAM_MANAGEMENT}'/>").into()
    }

    #[test]
    fn proxy_acknowledges_for_client_without_stream_management() {
        let mut proxy = AckProxy::default();
        assert_eq!(proxy.handle_client_element(&"<iq/>".into()), AckProxyAction::Forward);
        assert_eq!(
            proxy.handle_client_element(&"<presence/>".into()),
            AckProxyAction::ForwardAfter(sm("enable"))
        );
        assert_eq!(proxy.handle_client_element(&"<message/>".into()), AckProxyAction::Forward);
        assert_eq!(proxy.handle_stream_element(&"<presence/>".into(), 3), AckProxyAction::Forward);
        assert_eq!(proxy.handle_stream_element(&sm("enabled"), 3), AckProxyAction::Discard);
        assert_eq!(proxy.handle_stream_element(&"<message/>".into(), 3), AckProxyAction::Forward);
        assert_eq!(proxy.handle_stream_element(&sm("r"), 3), AckProxyAction::Discard);
        assert!(proxy.is_ack_requested());
        assert_eq!(proxy.acknowledge(3), None);
        assert_eq!(proxy.acknowledge(5), Some(ack::answer(2)));
        assert!(!proxy.is_ack_requested());
        assert!(matches!(proxy.handle_client_element(&sm("enable")), AckProxyAction::Answer(_)));
    }

    #[test]
    fn client_with_stream_management_acknowledges_itself() {
        let mut proxy = AckProxy::default();
        assert_eq!(proxy.handle_client_element(&sm("enable")), AckProxyAction::Forward);
        assert_eq!(proxy.handle_client_element(&"<presence/>".into()), AckProxyAction::Forward);
        for tag in ["enabled", "r", "a"] {
            assert_eq!(proxy.handle_stream_element(&sm(tag), 3), AckProxyAction::Forward);
        }
        let mut proxy = AckProxy::default();
        let success = format!("<success xmlns='urn:xmpp:sasl:2'>{}</success>", "<enabled/>");
        assert_eq!(proxy.handle_stream_element(&success.into(), 3), AckProxyAction::Forward);
        assert_eq!(proxy.handle_client_element(&"<presence/>".into()), AckProxyAction::Forward);
    }
}
