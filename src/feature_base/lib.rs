//! What the features in the crates `pubsub`, `rooms` and `features` have in common: their
//! registration, the actions of operators, and tools for their configuration.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "unit tests use the real host"))]

pub mod account_tables;
pub mod caps_hash;
pub mod config;
pub mod domain_settings;
pub mod external_service;
pub mod feature;
pub mod listings;
pub mod operator;
pub mod setup;

use jabiru_xml::head::Raw;
use jabiru_xml::pieces::pieces;
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::stanza::Stanza;

/// The child element of a request, as XML that can be parsed by itself.
///
/// # Errors
///
/// `bad-request` if the element uses a namespace prefix that is declared outside of it.
pub fn child_of(request: &Stanza) -> Result<Raw, StanzaError> {
    let outside = "a prefix must be declared where it is used";
    let foreign = |_| StanzaError::from(StanzaCondition::BadRequest).with_text(outside);
    let mut pieces = pieces(&request.payload).map_err(foreign)?;
    pieces.pop().ok_or_else(|| StanzaCondition::BadRequest.into())
}
