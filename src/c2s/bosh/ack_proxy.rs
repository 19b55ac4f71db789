//! Stream management (XEP-0198) on behalf of BOSH clients that do not use it. The XMPP stream of a
//! session (below: the stream) keeps each stanza until this module acknowledges it. This module
//! does so when the client has confirmed the HTTP answer that contained the stanza. So no stanza is
//! lost when a page is closed or an answer does not arrive.

use bytes::Bytes;
use memchr::memmem::find;

use crate::net::ack;
use crate::xml::pieces::pieces;
use crate::xmpp::namespaces::{CLIENT, STREAM_MANAGEMENT};

/// Whether the client or this module acknowledges the stanzas that the stream sends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum AckProxy {
    /// Not decided yet whether the client or this module acknowledges stanzas: stream management is
    /// not enabled.
    #[default]
    Undecided,
    /// The client acknowledges the stanzas itself.
    Client,
    /// This module has requested stream management from the stream, which has not answered yet.
    Requested,
    /// This module acknowledges the stanzas for the client.
    Active {
        /// Number of stanzas that were sent to the client before stream management was enabled.
        stanzas_before: u64,
        /// Number of stanzas that are acknowledged to the stream, including `stanzas_before`.
        acknowledged: u64,
        /// The stream has requested an acknowledgement.
        is_ack_requested: bool,
    },
}

/// What to do with an element that the client sends to the stream, or the stream to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AckProxyAction {
    /// Forward the element to its recipient.
    Forward,
    /// Forward the element, but first send its recipient this additional element.
    ForwardAfter(Bytes),
    /// Drop the element, because it was meant for this module.
    Discard,
    /// Drop the element, and return this answer to its sender.
    Answer(Bytes),
}

impl AckProxy {
    /// Decides what to do with an element from the client. Before the client's first presence or
    /// message, this module requests stream management, unless the client has enabled it itself.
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
        // a client that sends presence or a message has bound its resource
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

    /// Decides what to do with an element from the stream. The stream's answers to this module, and
    /// its requests for acknowledgements, are not forwarded to the client. `stanzas_before`: number
    /// of stanzas that the stream has sent before this element.
    pub(super) fn handle_stream_element(
        &mut self,
        element: &Bytes,
        stanzas_before: u64,
    ) -> AckProxyAction {
        match self {
            // with SASL2, the client may have enabled stream management during authentication
            // (XEP-0388 §5)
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

    /// Returns the acknowledgement for the stream, if it has requested one and there is something
    /// new to acknowledge. `received`: number of stanzas that the client has received in all.
    pub(super) fn acknowledge(&mut self, received: u64) -> Option<Bytes> {
        match self {
            Self::Active { stanzas_before, acknowledged, is_ack_requested }
                if *is_ack_requested && *acknowledged < received =>
            {
                (*acknowledged, *is_ack_requested) = (received, false);
                // the counter wraps around at 2^32 (XEP-0198 §4)
                let h = received.saturating_sub(*stanzas_before) & u64::from(u32::MAX);
                Some(ack::answer(u32::try_from(h).unwrap_or(u32::MAX)))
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
        assert_eq!(
            (proxy.handle_stream_element(&sm("r"), 3), proxy.is_ack_requested()),
            (AckProxyAction::Discard, true)
        );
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
