//! What the listeners for clients, components and other servers have in common: limits for each
//! address, and streams that can be resumed.

pub mod address_limiter;
pub mod address_rate_limiter;
pub mod client_address;
pub mod config;
pub mod handler;
pub mod refused_connections;
pub mod resumption_table;

use std::io;
use std::time::Duration;

use jabiru_xml::error::XmlError;
use jabiru_xmpp::error::{StreamCondition, StreamError};

/// Time limit for writing the last bytes of a stream. This is an unmeasured default.
pub const STREAM_CLOSE_TIME_MAX: Duration = Duration::from_secs(5);

/// How a port uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerTlsMode {
    /// The stream starts unencrypted and is upgraded with STARTTLS.
    StartTls,
    /// TLS from the first byte (XEP-0368).
    DirectTls,
}

/// If `error` was caused by invalid data on a WebSocket, returns the stream error to send to the
/// peer. Returns `None` if the connection failed for another reason.
pub fn websocket_stream_error(error: &io::Error) -> Option<StreamError> {
    if error.kind() == io::ErrorKind::QuotaExceeded {
        let text = "too many pings, pongs, empty fragments or padding";
        return Some(StreamError::new(StreamCondition::PolicyViolation, text));
    }
    error.get_ref()?.downcast_ref::<XmlError>().copied().map(xml_stream_error)
}

/// The stream error that is sent to a peer whose XML was refused. `error` is the reason for the
/// refusal.
pub fn xml_stream_error(error: XmlError) -> StreamError {
    let limit = |text| StreamError::new(StreamCondition::PolicyViolation, text);
    match error {
        XmlError::NotWellFormed => StreamCondition::NotWellFormed.into(),
        XmlError::Restricted => StreamCondition::RestrictedXml.into(),
        XmlError::UnsupportedEncoding => StreamCondition::UnsupportedEncoding.into(),
        XmlError::UnsupportedVersion => StreamCondition::RestrictedXml.into(),
        XmlError::TextBetweenStanzas => StreamCondition::BadFormat.into(),
        XmlError::TooLarge => limit("too many bytes in one element"),
        XmlError::TooDeep => limit("elements are nested too deeply"),
        XmlError::TooManyAttributes => limit("too many attributes in one tag"),
        XmlError::TooManyNamespaces => limit("too many namespace declarations in one tag"),
        XmlError::TooManyElements => limit("too many elements in one stanza"),
    }
}
