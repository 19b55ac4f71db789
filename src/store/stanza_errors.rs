//! What the sender of a request is told when the store fails.

use jabiru_xmpp::error::{ErrorType, StanzaCondition, StanzaError};

use crate::change::ChangeError;
use crate::engine::StoreError;

/// The error for a request that failed because stored data could not be read or written. The sender
/// may try again.
impl From<StoreError> for StanzaError {
    fn from(_: StoreError) -> Self {
        Self::from(StanzaCondition::InternalServerError).with_type(ErrorType::Wait)
    }
}

/// The error for a request whose change of durable rows has failed. The sender may try again.
impl From<ChangeError> for StanzaError {
    fn from(_: ChangeError) -> Self {
        Self::from(StanzaCondition::InternalServerError).with_type(ErrorType::Wait)
    }
}
