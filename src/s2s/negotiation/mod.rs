//! State machines for streams between servers: `incoming` for those that other servers open,
//! `outgoing` for those that we open. No I/O: clock, sockets, certificates and random numbers come
//! from outside.

pub mod dialback_key;
pub mod features;
pub mod incoming;
pub mod messages;
pub mod outgoing;
mod stanza_check;

use jabiru_xml::element::Element;
use jabiru_xml::head::{Header, Raw};
use jabiru_xmpp::error::{StreamCondition, StreamError};
use jabiru_xmpp::jid::Domain;
use jabiru_xmpp::namespaces::{SERVER, STREAM, STREAM_ERRORS};

use crate::negotiation::dialback_key::DialbackSecrets;

/// What another server must do to be accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct S2sPolicy {
    /// TLS is required.
    pub require_tls: bool,
    /// Whether the other server needs a certificate that is valid for its domain. Exception: if the
    /// field `dialback` is `true`, a server that uses TLS may authenticate by dialback instead.
    pub require_valid_certificate: bool,
    /// Whether a server that uses TLS may authenticate by dialback even if
    /// `require_valid_certificate` is set.
    pub dialback: bool,
    /// Bidirectional streams are allowed (XEP-0288).
    pub bidirectional: bool,
}

/// How a server has authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S2sProof {
    /// By a certificate (RFC 6120 §13.7).
    Certificate,
    /// By dialback (XEP-0220).
    Dialback,
}

/// Result of verifying a dialback key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DialbackResult {
    /// The key is right.
    Valid,
    /// The key is wrong.
    Invalid,
    /// The key could not be verified.
    Unknown,
}

/// Whether the stream is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum S2sChannel {
    /// Not encrypted; TLS may still be started.
    Plain,
    /// Encrypted.
    Tls,
}

/// Services that a state machine needs from its caller.
pub trait S2sEnvironment {
    /// Whether we serve this domain.
    fn serves(&self, domain: &str) -> bool;
    /// Whether we serve this domain, and no other server may claim it.
    fn owns(&self, domain: &str) -> bool {
        self.serves(domain)
    }
    /// Returns the requirements for the server of `theirs`, or `None` if that server is blocked.
    fn policy(&self, theirs: &Domain) -> Option<S2sPolicy>;
    /// Whether the settings of our domain allow a server that [`Self::policy`] allows.
    fn allows(&self, _ours: &Domain, _theirs: &Domain) -> bool {
        true
    }
    /// Whether the certificate of this connection's peer is valid for this domain now.
    fn has_valid_certificate(&self, theirs: &Domain) -> bool;
    /// The secrets for our dialback keys.
    fn dialback_secrets(&self) -> DialbackSecrets;
    /// A new stream id, unpredictable and unique.
    fn new_stream_id(&self) -> String;
    /// For how many seconds a stream can be resumed after its connection is lost. Zero disables
    /// resumption.
    fn resume_seconds_max(&self) -> u64;
    /// The largest stanza that we accept from other servers, in bytes.
    fn stanza_bytes_max(&self) -> usize;
}

impl S2sProof {
    /// The name for logs and metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Certificate => "certificate",
            Self::Dialback => "dialback",
        }
    }
}

impl S2sPolicy {
    /// Whether a server without a valid certificate may authenticate by dialback on this channel.
    pub fn accepts_dialback(&self, channel: S2sChannel) -> bool {
        match channel {
            S2sChannel::Tls => self.dialback || !self.require_valid_certificate,
            S2sChannel::Plain => !self.require_tls && !self.require_valid_certificate,
        }
    }
}

impl DialbackResult {
    /// Parses the `type` of a dialback answer. Any type other than `valid` and `invalid` means that
    /// the key could not be verified.
    pub fn read(result_type: &str) -> Self {
        match result_type {
            "valid" => Self::Valid,
            "invalid" => Self::Invalid,
            _ => Self::Unknown,
        }
    }
}

/// Checks that the header opens a stream between servers (RFC 6120 §4.8). Returns whether its
/// version is 1.0 or later.
///
/// # Errors
/// The stream error for the peer.
pub fn check_header(header: &Header) -> Result<bool, StreamError> {
    if header.name != "stream" {
        return Err(StreamCondition::InvalidXml.into());
    }
    if header.ns != STREAM || header.default_ns != SERVER {
        return Err(StreamCondition::InvalidNamespace.into());
    }
    let major = header.version.as_deref().and_then(|version| version.split_once('.'));
    let major = major.map(|(major, _)| major.trim_start_matches('0'));
    Ok(major
        .is_some_and(|major| !major.is_empty() && major.bytes().all(|byte| byte.is_ascii_digit())))
}

/// The domain in an attribute, if it is valid.
fn domain_attribute(raw: &Raw, name: &str) -> Option<Domain> {
    raw.attribute(name).and_then(|text| Domain::parse(&text).ok())
}

/// The condition and the text of a stream error, for the log.
fn stream_error_text(raw: &Raw) -> Box<str> {
    let elements = Element::parse_all(&raw.content(), SERVER).unwrap_or_default();
    let errors = elements.iter().filter(|element| element.ns == STREAM_ERRORS);
    let condition = errors.clone().find(|element| element.name != "text");
    let condition = condition.map_or("undefined-condition", |element| element.name.as_str());
    // the text comes from another server and goes into our log, so it is cut to one line
    let text = errors.clone().find(|element| element.name == "text").map(Element::own_text);
    let text: String = text.unwrap_or_default().chars().take(100).collect();
    match text.is_empty() {
        true => condition.into(),
        false => format!("{condition} ({})", text.escape_debug()).into(),
    }
}

#[cfg(test)]
mod tests;
