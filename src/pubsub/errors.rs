//! Errors with the conditions of XEP-0060. No I/O.

use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::namespaces::PUBSUB_ERRORS;

/// The error `condition` with the application condition `name`.
pub(crate) fn pubsub_error(condition: StanzaCondition, name: &'static str) -> StanzaError {
    StanzaError::from(condition).with_application(name, PUBSUB_ERRORS)
}

/// The error for a request that needs a feature that is not offered.
macro_rules! unsupported {
    ($feature:literal) => {
        $crate::errors::pubsub_error(
            jabiru_xmpp::error::StanzaCondition::FeatureNotImplemented,
            concat!("unsupported feature='", $feature, "'"),
        )
    };
}
pub(crate) use unsupported;

/// The error if the configuration of a node does not match the publish options.
pub(crate) fn precondition_error() -> StanzaError {
    pubsub_error(StanzaCondition::Conflict, "precondition-not-met")
}

/// The error for a list that cannot be applied.
pub(super) fn not_acceptable(text: &'static str) -> StanzaError {
    StanzaError::from(StanzaCondition::NotAcceptable).with_text(text)
}

/// The error for a quota that is used up.
pub(super) fn over_quota(text: &'static str) -> StanzaError {
    StanzaError::from(StanzaCondition::ResourceConstraint).with_text(text)
}
