//! The `<stanza-id/>` elements of messages (XEP-0359): removes forged ones that claim to be from an
//! account's own archive, adds genuine ones, and finds them again.

use std::sync::LazyLock;

use bytes::Bytes;
use jabiru_xml::escape::{may_hold, write_attribute};
use jabiru_xml::head::Raw;
use jabiru_xml::pieces::pieces;
use jabiru_xml::view::{Inspect, View};
use jabiru_xmpp::error::{StanzaCondition, StanzaError};
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::namespaces::{CLIENT, STANZA_ID};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem::Finder;

use crate::archive::id::ArchiveId;

/// Finders for the name and the namespace of `<stanza-id/>`. Built once, because every message is searched.
static NAME: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("stanza-id"));
static NAMESPACE: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(STANZA_ID));

/// The size of a `<stanza-id/>` without the value of `by`. It must be exact: converting a `Vec` to `Bytes`
/// needs another allocation if the `Vec` has spare capacity.
const ELEMENT_BYTES: usize = "<stanza-id xmlns='' by='' id=''/>".len() + STANZA_ID.len() + 32;

/// Error: the message has a forged `<stanza-id/>` that cannot be removed. Contains the unchanged
/// message.
///
/// Removal requires splitting the message into its child elements. That fails if a child uses a
/// namespace prefix that is declared only on the `<message/>` tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForgedStanzaId(pub Box<Stanza>);

/// Removes the `<stanza-id/>` elements that claim to be from this account's archive (XEP-0359 §3).
///
/// # Errors
/// [`ForgedStanzaId`] if a forged element cannot be removed, for example because there is text
/// between the message's child elements.
pub fn without_forged_ids(message: Stanza, account: &BareJid) -> Result<Stanza, ForgedStanzaId> {
    match without_ids_by(&message, |by| by.as_str() == account.as_str()) {
        Ok(None) => Ok(message),
        Ok(Some(payload)) => Ok(Stanza { payload, ..message }),
        Err(_) => Err(ForgedStanzaId(Box::new(message))),
    }
}

/// Returns the payload without the `<stanza-id/>` elements whose `by` satisfies `is_forged`, or `None` if it
/// has no such elements.
///
/// # Errors
/// The error to send to the sender, if a forged element cannot be removed.
pub(crate) fn without_ids_by(
    message: &Stanza,
    is_forged: impl Fn(&Jid) -> bool,
) -> Result<Option<Bytes>, StanzaError> {
    // Searches for the name before the namespace, because most messages have an `<origin-id/>` in the same
    // namespace. A byte search finds every such element, because XML does not allow escapes in names.
    if NAME.find(&message.payload).is_none()
        || ![&message.payload, &message.extra].iter().any(|bytes| may_hold(bytes, &NAMESPACE))
    {
        return Ok(None);
    }
    let is_forged_by =
        |by: Option<&str>| by.and_then(|by| Jid::parse(by).ok()).is_some_and(|by| is_forged(&by));
    let is_forged_id = |child: &View<'_>| {
        child.is("stanza-id", STANZA_ID) && is_forged_by(child.attribute("by").as_deref())
    };
    if message.inspect(|children| children.iter().any(is_forged_id)) == Ok(false) {
        return Ok(None);
    }
    let pieces = pieces(&message.payload).map_err(|_| StanzaCondition::NotAcceptable)?;
    let is_forged_piece = |piece: &Raw| {
        piece.is("stanza-id", STANZA_ID, CLIENT) && is_forged_by(piece.attribute("by").as_deref())
    };
    let others = pieces.iter().filter(|piece| !is_forged_piece(piece));
    let others: Vec<&[u8]> = others.map(|piece| &piece.bytes[..]).collect();
    Ok((others.len() < pieces.len()).then(|| others.concat().into()))
}

/// Whether `message` has an id from the account's archive. Reliable only after forged ids were removed.
pub(crate) fn has_stanza_id(message: &Stanza, account: &BareJid) -> bool {
    stanza_id_of(message, account).is_some()
}

/// The id that [`with_stanza_id`] has added.
pub(crate) fn stanza_id_of(message: &Stanza, account: &BareJid) -> Option<ArchiveId> {
    let by = account.as_str();
    message.inspect(|children| find_stanza_id(children, by)?.attribute("id")?.parse().ok()).ok()?
}

/// The `<stanza-id/>` that the account or room `by` has given to the message with these children. The last
/// match counts, because an archive adds its id at the end.
pub(crate) fn find_stanza_id<'a, E: Inspect>(children: &'a [E], by: &str) -> Option<&'a E> {
    children.iter().rfind(|child| {
        child.is("stanza-id", STANZA_ID) && child.attribute("by").as_deref() == Some(by)
    })
}

/// Adds the id that the message has in the account's archive.
pub fn with_stanza_id(message: Stanza, account: &BareJid, id: ArchiveId) -> Stanza {
    // write the bytes directly: this runs for nearly every message, and an `Element` allocates several times
    let bytes = message.payload.len() + account.as_str().len() + ELEMENT_BYTES;
    let mut payload = Vec::with_capacity(bytes);
    payload.extend_from_slice(&message.payload);
    payload.extend_from_slice(b"<stanza-id");
    write_attribute("xmlns", STANZA_ID, &mut payload);
    write_attribute("by", account.as_str(), &mut payload);
    payload.extend_from_slice(b" id='");
    payload.extend_from_slice(&id.digits());
    payload.extend_from_slice(b"'/>");
    Stanza { payload: payload.into(), ..message }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use jabiru_xmpp::kind::{Kind, MessageType};

    use super::*;

    /// Removes forged ids from a message to the account a@b, and compares the remaining payload
    /// with `expected`.
    #[track_caller]
    fn check(extra: &'static str, payload: &'static str, expected: &str) {
        let payload = Bytes::from_static(payload.as_bytes());
        let message = Stanza::new(Kind::Message(MessageType::Chat), None, None, payload);
        let message = Stanza { extra: Bytes::from_static(extra.as_bytes()), ..message };
        let remaining = without_forged_ids(message, &BareJid::parse("a@b").expect("an address"));
        let remaining = remaining.map_or("forged".into(), |remaining| remaining.payload);
        assert_eq!(String::from_utf8_lossy(&remaining), expected);
    }

    #[test]
    fn forged_stanza_ids_are_removed() {
        let others = "<stanza-id xmlns='urn:xmpp:sid:0' by='r@c' id='1'/><body>x</body>";
        check("", others, others);
        let forged = "<body>x</body><stanza-id xmlns='urn:xmpp:sid:0' by='a@b' id='1'/>";
        check("", forged, "<body>x</body>");
        check("", "<p:stanza-id xmlns:p='urn:xmpp:sid:0' id='1' by='A@B'/><c/>", "<c/>");
        check("", "<stanza-id xmlns='urn:xmpp&#58;sid:0' by='a&#64;b'/>", "");
        check(" xmlns:p='urn:xmpp:sid:0'", "<p:stanza-id by='a@b'/><body>x</body>", "forged");
        check(" xmlns:p='urn:xmpp:sid:0'", "<p:stanza-id by='r@c'/>", "<p:stanza-id by='r@c'/>");
        let by_resource = "<stanza-id xmlns='urn:xmpp:sid:0' by='a@b/c'/>";
        check("", by_resource, by_resource);
        check("", "<body>urn:xmpp:sid:0</body>", "<body>urn:xmpp:sid:0</body>");
    }

    #[test]
    fn stanza_id_of_the_archive_is_added() {
        let payload = Bytes::from_static(b"<body>x</body>");
        let message = Stanza::new(Kind::Message(MessageType::Chat), None, None, payload);
        let account = BareJid::parse("a@b").expect("an address");
        let message = with_stanza_id(message, &account, ArchiveId { micros: 1, suffix: 2 });
        let id = "00000000000000010000000000000002";
        let expected =
            format!("<body>x</body><stanza-id xmlns='urn:xmpp:sid:0' by='a@b' id='{id}'/>");
        assert_eq!(String::from_utf8_lossy(&message.payload), expected);
    }
}
