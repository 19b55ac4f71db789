//! Application-specific conditions of stanza errors (RFC 6120 §8.3.4).

use crate::namespaces::UPLOAD;

/// An application-specific condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Application {
    /// An element with this name and namespace.
    Named(&'static str, &'static str),
    /// The file exceeds this size in bytes (XEP-0363 §6).
    FileTooLarge(u64),
    /// Tells the client when it may upload again (XEP-0363 §6). Contains the time as text, in the
    /// format of XEP-0082.
    Retry([u8; 20]),
}

impl Application {
    /// The condition as an element of an error.
    pub fn xml(self) -> String {
        match self {
            Self::Named(name, ns) => format!("<{name} xmlns='{ns}'/>"),
            Self::FileTooLarge(bytes_max) => format!(
                "<file-too-large xmlns='{UPLOAD}'><max-file-size>{bytes_max}</max-file-size>\
                 </file-too-large>"
            ),
            Self::Retry(moment) => {
                format!("<retry xmlns='{UPLOAD}' stamp='{}'/>", String::from_utf8_lossy(&moment))
            }
        }
    }
}
