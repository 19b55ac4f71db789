//! Checks the sender and the recipient of a stanza from another server.

use jabiru_xml::head::Raw;
use jabiru_xmpp::content::{Depth, taken};
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::{Domain, Jid};
use jabiru_xmpp::namespaces::SERVER;
use jabiru_xmpp::stanza::{ReadError, Stanza};

use crate::negotiation::S2sEnvironment;

/// Result of [`check_stanza`].
#[derive(Debug)]
pub(super) enum CheckedS2sStanza {
    /// A stanza with an authenticated sender, for one of our domains.
    Valid(Stanza),
    /// An invalid stanza. The value is the error reply for its sender. There is no reply if the
    /// sender's address is invalid, or if the stanza is itself a response.
    Invalid(Option<Stanza>),
}

/// Parses a stanza and checks its addresses (RFC 6120 §8.1.1.2, §8.1.2.2).
///
/// `ours` is our domain in the stream header. `may_send(sender, domain)` tells whether the peer has
/// authenticated for stanzas from the address `sender` to our `domain`.
///
/// For a malformed stanza, the result is `CheckedS2sStanza::Invalid` if `may_send(sender, ours)` is
/// true. Otherwise a malformed stanza closes the stream.
///
/// # Errors
/// The error with which the stream has to be closed.
pub(super) fn check_stanza(
    raw: &Raw,
    ours: &Domain,
    may_send: impl Fn(&Jid, &Domain) -> bool,
    environment: &dyn S2sEnvironment,
) -> Result<CheckedS2sStanza, StreamError> {
    let stanza = match Stanza::receive(raw, SERVER) {
        Ok(stanza) => stanza,
        Err(ReadError::Bad(error)) => {
            let from_text = raw.attribute("from").unwrap_or_default();
            let from = Jid::parse(&from_text).ok();
            // even if the address is invalid, its domain must be authenticated
            let sender = from.clone().or_else(|| domain_of(&from_text).map(Jid::from));
            if !sender.is_some_and(|sender| may_send(&sender, ours)) {
                return Err(StreamCondition::InvalidFrom.into());
            }
            // drop the stanza without an error, because the sender has no valid address
            let Some(from) = from else { return Ok(CheckedS2sStanza::Invalid(None)) };
            let to = raw.attribute("to").and_then(|to| Jid::parse(&to).ok());
            let recipient = to.unwrap_or_else(|| ours.clone().into());
            return Ok(CheckedS2sStanza::Invalid(error.returned(recipient, from)));
        }
        Err(ReadError::WrongNamespace) if raw.head.is_prefixed => {
            return Err(StreamCondition::BadNamespacePrefix.into());
        }
        Err(ReadError::NotAStanza | ReadError::WrongNamespace) => {
            return Err(StreamCondition::UnsupportedStanzaType.into());
        }
    };
    let (Some(from), Some(to)) = (&stanza.from, &stanza.to) else {
        return Err(StreamCondition::ImproperAddressing.into());
    };
    let Ok(ours) = Domain::parse(to.domain()) else {
        return Err(StreamCondition::ImproperAddressing.into());
    };
    if !may_send(from, &ours) {
        return Err(StreamCondition::InvalidFrom.into());
    }
    if !environment.serves(ours.as_str()) {
        return Err(StreamCondition::HostUnknown.into());
    }
    Ok(CheckedS2sStanza::Valid(taken(stanza, SERVER, Depth::Content)))
}

/// Returns the domain of an address, even if the localpart or the resource is invalid. Returns
/// `None` if the domain itself is invalid.
fn domain_of(address: &str) -> Option<Domain> {
    let bare = address.split_once('/').map_or(address, |(bare, _)| bare);
    let domain = bare.split_once('@').map_or(bare, |(_, domain)| domain);
    Domain::parse(domain).ok()
}
