//! Reads the messages that ejabberd has archived in SQL.
//!
//! If the option `compress_xml: true` of `mod_mam` is set, messages are stored in a compressed
//! format, which ejabberd defines in `xml_compress.erl`. In this format, one-byte codes ("numbers")
//! replace frequent elements and attributes, and the addresses of the two parties.

use AttributeValue::{Fixed, Owner, OwnerAndText, Peer, PeerAndText, Text};
use jabiru_xml::escape::{escape_text, write_attribute};
use jabiru_xmpp::namespaces::{
    CHAT_MARKERS, CHAT_STATES, CLIENT, CONFERENCE, DELAY, HINTS, MUC_USER, PUBSUB_EVENT, RECEIPTS,
    STANZA_ID,
};

use crate::stored_xml::{NOT_WELL_FORMED, XmlResult, parse_xml};

/// First character of a compressed message.
const COMPRESSED: char = '\u{1}';

/// Maximum nesting depth of elements. No server accepts such deep nesting from a client.
const DEPTH_MAX: usize = 256;

/// Maximum size in bytes of the XML of a message. No server accepts so large a message from a
/// client.
const XML_BYTES_MAX: usize = 8 << 20;

const OMEMO: &str = "eu.siacs.conversations.axolotl";
const ENCRYPTION: &str = "urn:xmpp:eme:0";
const ADDRESSES: &str = "http://jabber.org/protocol/address";

/// The text that the code 9 represents.
const OMEMO_HINT: &str = "I sent you an OMEMO encrypted message but your client doesn’t seem to \
                          support that. Find more information on https://conversations.im/omemo";

/// Where the value of a compressed attribute comes from.
///
/// In a compressed message, a known attribute is a one-byte code, which selects one of these
/// variants. The code either implies the whole value, or is followed by text that is all or part of
/// the value.
#[derive(Clone, Copy)]
enum AttributeValue {
    /// The value is the text after the attribute's code.
    Text,
    /// The value is always this text.
    Fixed(&'static str),
    /// The value is the bare address of the archive's owner.
    Owner,
    /// The value is the address of the other party of the conversation.
    Peer,
    /// The value is the bare address of the archive's owner, plus the text after the attribute's
    /// code.
    OwnerAndText,
    /// The value is the address of the other party of the conversation, plus the text after the
    /// attribute's code.
    PeerAndText,
}

/// The name and the value of an attribute that is compressed to a code.
type KnownAttribute = (&'static str, AttributeValue);

/// The elements that are compressed to a code. Each entry has the element's code, name and
/// namespace, and a list of its compressed attributes. An attribute's code is given by its position
/// in that list: 3 for the first, 4 for the second, and so on.
const ELEMENTS: &[(u8, &str, &str, &[KnownAttribute])] = &[
    (5, "key", OMEMO, &[("prekey", Fixed("true")), ("prekey", Text), ("rid", Text)]),
    (
        6,
        "message",
        CLIENT,
        &[
            ("from", Peer),
            ("from", OwnerAndText),
            ("from", Text),
            ("id", Text),
            ("to", Owner),
            ("to", Peer),
            ("to", OwnerAndText),
            ("to", Text),
            ("type", Fixed("chat")),
            ("type", Fixed("groupchat")),
            ("type", Fixed("normal")),
            ("type", Text),
            ("xml:lang", Fixed("en")),
            ("xml:lang", Text),
        ],
    ),
    (7, "store", HINTS, &[]),
    (8, "body", CLIENT, &[]),
    (10, "origin-id", STANZA_ID, &[("id", Text)]),
    (11, "markable", CHAT_MARKERS, &[]),
    (12, "encrypted", OMEMO, &[]),
    (13, "header", OMEMO, &[("sid", Text)]),
    (14, "iv", OMEMO, &[]),
    (15, "payload", OMEMO, &[]),
    (
        16,
        "encryption",
        ENCRYPTION,
        &[
            ("name", Fixed("OMEMO")),
            ("name", Text),
            ("namespace", Fixed(OMEMO)),
            ("namespace", Text),
        ],
    ),
    (17, "delay", DELAY, &[("from", Owner), ("from", Text), ("stamp", Text)]),
    (
        18,
        "address",
        ADDRESSES,
        &[("jid", OwnerAndText), ("jid", Text), ("type", Fixed("ofrom")), ("type", Text)],
    ),
    (19, "addresses", ADDRESSES, &[]),
    (
        20,
        "displayed",
        CHAT_MARKERS,
        &[("id", Text), ("sender", OwnerAndText), ("sender", PeerAndText), ("sender", Text)],
    ),
    (21, "archived", "urn:xmpp:mam:tmp", &[("by", Text), ("id", Text)]),
    (22, "stanza-id", STANZA_ID, &[("by", Text), ("id", Text)]),
    (23, "request", RECEIPTS, &[]),
    (24, "received", CHAT_MARKERS, &[("id", Text)]),
    (25, "received", RECEIPTS, &[("id", Text)]),
    (26, "active", CHAT_STATES, &[]),
    (27, "invite", MUC_USER, &[("from", OwnerAndText), ("from", Text)]),
    (28, "reason", MUC_USER, &[]),
    (29, "x", MUC_USER, &[]),
    (30, "x", CONFERENCE, &[("jid", Peer), ("jid", Text)]),
    (31, "subject", CLIENT, &[]),
    (32, "thread", CLIENT, &[]),
    (33, "event", PUBSUB_EVENT, &[]),
    (34, "item", PUBSUB_EVENT, &[("id", Text)]),
    (
        35,
        "items",
        PUBSUB_EVENT,
        &[("node", Fixed("urn:xmpp:mucsub:nodes:messages")), ("node", Text)],
    ),
    (36, "x", "p1:push:custom", &[("key", Text), ("value", Text)]),
    (37, "x", "p1:pushed", &[]),
    (38, "replace", "urn:xmpp:message-correct:0", &[("id", Text)]),
    (39, "composing", CHAT_STATES, &[]),
];

/// Converts a compressed message to XML.
struct Decompressor<'a> {
    rest: &'a str,
    owner: &'a str,
    peer: &'a str,
    xml: Vec<u8>,
}

/// Parses a compressed or uncompressed message from the table `archive`. `owner` is the bare
/// address of the account or chat room that owns the archive. `peer` is the address of the other
/// party, as stored in the table.
pub(super) fn parse_message(stored: &str, owner: &str, peer: &str) -> XmlResult {
    let Some(rest) = stored.strip_prefix(COMPRESSED) else { return parse_xml(stored) };
    let mut message = Decompressor { rest, owner, peer, xml: Vec::new() };
    message.number().and_then(|number| message.node(number, CLIENT, 0)).ok_or(NOT_WELL_FORMED)?;
    parse_xml(&message.xml)
}

impl<'a> Decompressor<'a> {
    /// Reads the next byte of the compressed message, which is a code or part of a length prefix.
    /// Returns `None` if no byte is left, or if the decompressed XML already exceeds
    /// `XML_BYTES_MAX`.
    fn number(&mut self) -> Option<u8> {
        if self.xml.len() > XML_BYTES_MAX {
            return None;
        }
        let (number, rest) = self.rest.split_at_checked(1)?;
        self.rest = rest;
        number.bytes().next()
    }

    /// Reads a string that is prefixed with its length in bytes.
    ///
    /// The prefix has one to three bytes. Each prefix byte holds six bits of the length, and the
    /// least significant bits come first. The bit 0x40 says that another prefix byte follows.
    fn text(&mut self) -> Option<&'a str> {
        let mut length = 0;
        for shift in [0, 6, 12] {
            let number = usize::from(self.number()?);
            length |= (number & 63) << shift;
            if number & 64 == 0 {
                break;
            }
        }
        let (text, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(text)
    }

    /// Converts one element or text node to XML. `number` is its code, which the caller has already
    /// read. `outer_ns` is the namespace of the parent element.
    fn node(&mut self, number: u8, outer_ns: &str, depth: usize) -> Option<()> {
        match number {
            1 => escape_text(self.text()?, &mut self.xml),
            2 => {
                let name = self.text()?;
                self.element(name, (outer_ns, outer_ns), &[], depth)?;
            }
            3 => {
                let ns = self.text()?;
                let name = self.text()?;
                self.element(name, (outer_ns, ns), &[], depth)?;
            }
            9 => escape_text(OMEMO_HINT, &mut self.xml),
            _ => {
                let known = ELEMENTS.iter().find(|element| element.0 == number);
                let &(_, name, ns, attributes) = known?;
                self.element(name, (outer_ns, ns), attributes, depth)?;
            }
        }
        Some(())
    }

    /// Decompresses the attributes and the content of the element `name`, and appends the whole
    /// element to `self.xml`.
    fn element(
        &mut self,
        name: &str,
        (outer_ns, ns): (&str, &str),
        attributes: &[KnownAttribute],
        depth: usize,
    ) -> Option<()> {
        if depth > DEPTH_MAX {
            return None;
        }
        self.xml.push(b'<');
        self.xml.extend_from_slice(name.as_bytes());
        if ns != outer_ns {
            write_attribute("xmlns", ns, &mut self.xml);
        }
        self.attributes(attributes)?;
        self.xml.push(b'>');
        loop {
            match self.number()? {
                4 => break,
                number => self.node(number, ns, depth + 1)?,
            }
        }
        self.xml.extend_from_slice(format!("</{name}>").as_bytes());
        Some(())
    }

    fn attributes(&mut self, known: &[KnownAttribute]) -> Option<()> {
        loop {
            let (name, value) = match self.number()? {
                1 => (self.text()?, Text),
                2 => return Some(()),
                number => *known.get(usize::from(number).checked_sub(3)?)?,
            };
            let (start, has_text) = match value {
                Text => ("", true),
                Fixed(value) => (value, false),
                Owner => (self.owner, false),
                Peer => (self.peer, false),
                OwnerAndText => (self.owner, true),
                PeerAndText => (self.peer, true),
            };
            let text = if has_text { self.text()? } else { "" };
            write_attribute(name, format!("{start}{text}").as_str(), &mut self.xml);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A message as ejabberd 23.01 has compressed it.
    #[test]
    fn compressed_message_is_read() {
        let long = "z".repeat(70);
        let stored = format!(
            "\x01\x06\x08\x04\x02/x\x0b\x02\x08\x02\x01\x051 < 2\x04\x08\x01\x08xml:lang\x02de\x02\x09\
             \x04\x14\x05\x02/x\x02\x04\x03\x05urn:x\x01x\x02\x02\x01y\x02\x01F\x01{long}\x04\x04\x04"
        );
        let parse = |stored: &str| parse_message(stored, "romeo@d", "juliet@d/pc").ok();
        let message = parse(&stored).expect("a message").to_bytes("");
        assert_eq!(
            String::from_utf8_lossy(&message),
            format!(
                "<message xmlns='jabber:client' to='juliet@d/pc' from='romeo@d/x' type='chat'>\
                 <body>1 &lt; 2</body><body xml:lang='de'>{OMEMO_HINT}</body>\
                 <displayed xmlns='urn:xmpp:chat-markers:0' sender='juliet@d/pc/x'/>\
                 <x xmlns='urn:x'><y>{long}</y></x></message>"
            )
        );
        for end in 0..stored.len() {
            assert_eq!(parse(&stored[..end]), None, "{end}");
        }
    }

    #[test]
    fn invalid_messages_are_refused() {
        let deep = format!("\x01{}", "\x02\x01a\x02".repeat(100_000));
        // each attribute is the address of the other party
        let long = format!("\x01\x06{}", "\x03".repeat(100_000));
        for stored in
            ["", "\x01", "\x01\x28", "\x01\x06\x00", "\x01\x06\x20", deep.as_str(), long.as_str()]
        {
            assert_eq!(
                parse_message(stored, "a@b", &"c".repeat(1_000)).ok(),
                None,
                "{} bytes",
                stored.len()
            );
        }
    }
}
