//! A stanza in the outbox of an instance.
//!
//! A room sends one message to many addresses of a component. If it is large, these stanzas share
//! its payload, and each has only its own start tag.

use bytes::Bytes;
use jabiru_xmpp::content::{Depth, translated};
use jabiru_xmpp::kind::Kind;
use jabiru_xmpp::namespaces::{CLIENT, COMPONENT};
use jabiru_xmpp::stanza::Stanza;
use parking_lot::Mutex;

/// Minimum size of a payload that is shared. This is an unmeasured default.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// A shared payload is at least so many times as long as its start tag, which the limit of the
/// outbox does not count.
const PAYLOAD_FACTOR_MIN: usize = 16;

/// A stanza in the namespace `jabber:client`.
#[derive(Debug)]
pub enum OutgoingStanza {
    /// The serialised stanza.
    Whole(Bytes),
    /// A message that shares its payload, with its start tag for the component.
    Shared(Box<(Stanza, Bytes)>),
}

/// The large payload that an instance got last.
#[derive(Debug, Default)]
pub(super) struct LastPayload {
    /// Recognises the next stanza with this payload.
    source: Bytes,
    /// `source` may be a part of a large buffer, which a waiting message must not keep alive.
    copy: Bytes,
    translation: Bytes,
}

impl From<Bytes> for OutgoingStanza {
    fn from(bytes: Bytes) -> Self {
        Self::Whole(bytes)
    }
}

impl From<Stanza> for OutgoingStanza {
    fn from(stanza: Stanza) -> Self {
        if matches!(stanza.kind, Kind::Message(_)) && stanza.payload.len() >= SHARED_BYTES_MIN {
            let empty = for_component(&Stanza { payload: Bytes::new(), ..stanza.clone() }.write());
            if let Some(tag) = empty.strip_suffix(b"/>")
                && tag.len() <= stanza.payload.len() / PAYLOAD_FACTOR_MIN
            {
                return Self::Shared(Box::new((stanza, [tag, b">"].concat().into())));
            }
        }
        Self::Whole(stanza.write())
    }
}

impl OutgoingStanza {
    /// The serialised stanza, to route it again.
    pub(super) fn into_bytes(self) -> Bytes {
        match self {
            Self::Whole(bytes) => bytes,
            Self::Shared(shared) => shared.0.write(),
        }
    }

    /// What the component gets between the [`Self::tags`].
    pub(super) fn content(&mut self, last: &Mutex<LastPayload>) -> Bytes {
        let payload = match self {
            Self::Whole(bytes) => return for_component(bytes),
            Self::Shared(shared) => &mut shared.0.payload,
        };
        let mut last = last.lock();
        if !std::ptr::eq(&*last.source, &**payload) {
            let copy = Bytes::copy_from_slice(payload);
            let translation = for_component(&copy);
            *last = LastPayload { source: payload.clone(), copy, translation };
        }
        *payload = last.copy.clone();
        last.translation.clone()
    }

    pub(super) fn tags(&self) -> [&[u8]; 2] {
        match self {
            Self::Whole(_) => [&[], &[]],
            Self::Shared(shared) => [&shared.1, b"</message>"],
        }
    }
}

fn for_component(xml: &Bytes) -> Bytes {
    translated(xml, CLIENT, COMPONENT, Depth::Content)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(attributes: &str, child: &str, text_bytes: usize) -> Stanza {
        let text = "x".repeat(text_bytes);
        let xml = format!("<message to='a@gw'{attributes}><body>{text}</body>{child}</message>");
        Stanza::parse_bytes(xml.into()).expect("a stanza")
    }

    #[test]
    fn shared_message_is_written_like_a_whole_one() {
        let last = Mutex::default();
        for attributes in ["", " id='&apos;/>' type='chat'", " xmlns:c='jabber:client' c:a='1'"] {
            for child in [
                "",
                "<thread xmlns='jabber:client'/>",
                "<d:thread xmlns:d='jabber:client'/>",
                "<f xmlns='u'><message xmlns='jabber:client'/></f>",
            ] {
                let stanza = message(attributes, child, SHARED_BYTES_MIN);
                let (whole, mut outgoing) = (stanza.write(), OutgoingStanza::from(stanza));
                let content = outgoing.content(&last);
                let [start, end] = outgoing.tags();
                assert!(!start.is_empty(), "it is shared");
                let written = [start, &content, end].concat();
                assert!(written == for_component(&whole), "{attributes} {child}");
                assert!(outgoing.into_bytes() == whole, "{attributes} {child}");
            }
        }
    }

    #[test]
    fn copies_of_a_message_share_one_translation() {
        let stanza = message("", "<thread xmlns='jabber:client'/>", SHARED_BYTES_MIN);
        let last = Mutex::default();
        let [one, other] =
            [stanza.clone(), stanza].map(|copy| OutgoingStanza::from(copy).content(&last));
        assert!(one.ends_with(b"<thread/>"));
        assert_eq!(one.as_ptr(), other.as_ptr());
    }

    #[test]
    fn waiting_message_does_not_keep_the_buffer_that_it_was_read_from() {
        let stanza = message(&" ".repeat(200_000), "", SHARED_BYTES_MIN);
        let buffer = stanza.payload.clone();
        let mut outgoing = OutgoingStanza::from(stanza);
        let content = outgoing.content(&Mutex::default());
        assert!(matches!(outgoing, OutgoingStanza::Shared(_)) && content == buffer);
        assert!(buffer.is_unique());
    }

    #[test]
    fn short_payload_and_long_start_tag_are_not_shared() {
        let long_id = format!(" id='{}'", "i".repeat(SHARED_BYTES_MIN / 8));
        for stanza in [message("", "", 100), message(&long_id, "", SHARED_BYTES_MIN)] {
            assert!(matches!(stanza.into(), OutgoingStanza::Whole(_)));
        }
    }
}
