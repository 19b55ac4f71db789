//! A stream that has lost its connection and can still be resumed (XEP-0198 §5).

use std::sync::Arc;
use std::time::Duration;

use jabiru_net::ack_window::AckWindow;
use jabiru_net::outbox::OutboxItem;
use jabiru_session_manager::delivery_token::DeliveryToken;
use jabiru_session_manager::session::BoundSession;

/// What a stream keeps of its lost connection until it is resumed.
pub(super) struct SuspendedC2sStream {
    pub(super) session: Arc<BoundSession>,
    /// Stanzas that were written to the client, or may have been, and are not yet acknowledged.
    pub(super) window: AckWindow<OutboxItem<DeliveryToken>>,
    /// How long the server had been waiting for an acknowledgement from the client when it detected
    /// the loss of the connection. Zero if no acknowledgement was outstanding.
    pub(super) silence: Duration,
}
