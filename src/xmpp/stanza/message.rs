//! Reads the `<error/>` of a message, and removes it if the message is no error (RFC 6120 §8.3.1).
//!
//! Smack parses such a child whatever the type of the message is, and closes its connection if it is not
//! a valid error. The history of a room would repeat that at each entry.

use std::sync::LazyLock;

use bytes::Bytes;
use jabiru_xml::view::Inspect;
use memchr::memmem::Finder;

use crate::kind::{Kind, MessageType};
use crate::namespaces::CLIENT;
use crate::stanza::Stanza;

/// Built once, because every message is searched.
static NAME: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("error"));

/// Smack does not look at the namespace. In a chat, though, applications may use the name among themselves.
fn is_stray_error(message: &Stanza, child: &impl Inspect) -> bool {
    child.name() == "error"
        && (child.ns() == CLIENT || message.kind == Kind::Message(MessageType::Groupchat))
}

/// Whether `message` has an `<error/>` of type `wait`.
pub(super) fn has_temporary_error(message: &Stanza) -> bool {
    let found = message.inspect(|all| {
        let mut errors = all.iter().filter(|child| child.is("error", CLIENT));
        errors.any(|error| error.attribute("type").as_deref() == Some("wait"))
    });
    found == Ok(true)
}

/// The payload of `message` without its stray errors, or `None` if it has none.
pub(super) fn repaired_payload(message: &Stanza) -> Option<Bytes> {
    if message.kind == Kind::Message(MessageType::Error) {
        return None;
    }
    NAME.find(&message.payload)?;
    let has_error = message.inspect(|all| all.iter().any(|child| is_stray_error(message, child)));
    if !has_error.ok()? {
        return None;
    }
    let mut payload = Vec::new();
    for child in message.elements().ok()? {
        if !is_stray_error(message, &child) {
            child.write(CLIENT, &mut payload);
        }
    }
    Some(payload.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_refusal_is_told_from_other_errors() {
        for (attributes, payload, expected) in [
            ("from='a@im/r'", "<error type='wait'/>", true),
            ("from='a@im' xml:lang='en'", "<body/><error code='500' type=\"wait\"/>", true),
            ("from='a@im/r' xml:lang='en'", "<error type='wait'/>", false),
            ("from='a@im'", "<error type='cancel'/>", false),
            ("from='a@im'", "<x><error type='wait'/></x>", false),
        ] {
            let xml = format!("<message {attributes} type='error'>{payload}</message>");
            let error = Stanza::parse_to_inspect(xml.clone().into()).expect("a stanza");
            assert_eq!(error.is_temporary_refusal(), expected, "{xml}");
        }
    }
}
