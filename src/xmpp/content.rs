//! Translates the content namespace of stanzas (RFC 6120 §4.8.3). Streams of clients, servers and
//! components each have their own default namespace, and a stanza that is forwarded between them
//! must keep its meaning.
//!
//! Elements without a declaration take the namespace of their stream automatically, so this module
//! only has to replace explicit declarations. Those are rare, and nothing is copied unless one is
//! found.

use std::ops::Range;

use bytes::Bytes;
use jabiru_xml::escape::attribute_value;
use jabiru_xml::tag::{EndOfTag, Kind, Next, Reader};
use smallvec::SmallVec;

use crate::namespaces::CLIENT;
use crate::stanza::Stanza;

/// Which declarations of a content namespace [`translated`] replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Replaces the declarations at any depth, even within elements of other namespaces. Used for
    /// stanzas from components, because the namespace of a component's stream must never reach a
    /// recipient.
    All,
    /// Replaces the declarations only down to the first element of a foreign namespace. That
    /// element and its descendants stay unchanged. For example, a stanza inside `<forwarded/>`
    /// keeps its declaration (XEP-0297 §3.2).
    Content,
}

/// Converts a received stanza to the server's internal form, which uses `jabber:client`. `from` is
/// the content namespace of the stream on which the stanza arrived.
pub fn taken(mut stanza: Stanza, from: &str, depth: Depth) -> Stanza {
    stanza.payload = translated(&stanza.payload, from, CLIENT, depth);
    if !stanza.extra.is_empty() {
        // declarations in the stanza's own tag
        let tag = [b"<x", &stanza.extra[..], b"/>"].concat().into();
        let tag = translated(&tag, from, CLIENT, depth);
        stanza.extra = tag.slice(2..tag.len().saturating_sub(2).max(2));
    }
    if let Some(child) = stanza.child.as_mut().filter(|child| &*child.ns == from) {
        child.ns = CLIENT.into();
    }
    stanza
}

/// Moves the elements in `bytes` from the namespace `from` to the namespace `to`. Each declaration
/// of `from` is handled as follows:
///
/// - If the element and all its ancestors are in `from`, an `xmlns` attribute is removed, so that
///   the element inherits the stream's namespace. The declaration of a prefix is changed to `to`.
/// - On any other element, the declaration is changed to `to` if `depth` is `Depth::All`.
///
/// Incomplete XML is returned unchanged (the stream parser never lets it through).
pub fn translated(bytes: &Bytes, from: &str, to: &str, depth: Depth) -> Bytes {
    if memchr::memmem::find(bytes, from.as_bytes()).is_none() {
        return bytes.clone();
    }
    let mut out = Vec::with_capacity(bytes.len());
    match rewrite(bytes, from, to, depth, &mut out) {
        Some(copied) if copied > 0 => {
            out.extend_from_slice(bytes.get(copied..).unwrap_or_default());
            out.into()
        }
        _ => bytes.clone(),
    }
}

/// A namespace declaration that [`translated`] has to replace.
struct ReplacedDeclaration {
    is_default: bool,
    /// Offset at which the declaration begins, including the white space before it.
    before: usize,
    value: Range<usize>,
}

/// Implements [`translated`]: writes the translation of `bytes` to `out`, but stops after the last
/// replacement. Returns the number of input bytes consumed, so that the caller can copy the rest
/// unchanged. Returns `Some(0)` if nothing needs replacing, and `None` if the XML is incomplete.
fn rewrite(bytes: &[u8], from: &str, to: &str, depth: Depth, out: &mut Vec<u8>) -> Option<usize> {
    const DATA: &[u8] = b"<![CDATA[";
    let (mut at, mut copied) = (0, 0);
    // for each open element: whether it and all its ancestors belong to `from`
    let mut open: Vec<bool> = Vec::new();
    while let Some(found) = memchr::memchr(b'<', bytes.get(at..)?) {
        at += found;
        let rest = bytes.get(at..)?;
        if rest.starts_with(DATA) {
            at += EndOfTag::default().find_data_end(rest, DATA.len())?;
            continue;
        }
        let length = EndOfTag::default().find(rest)?;
        let mut reader = Reader::new(bytes, at);
        at += length;
        let (kind, name) = reader.open().ok()?;
        if kind == Kind::End {
            open.pop();
            continue;
        }
        let is_inside = open.last().copied().unwrap_or(true);
        let is_prefixed = !name.prefix.range().is_empty();
        // a name without a prefix belongs to `from`, unless a declaration of this element changes
        // that
        let mut is_own = !is_prefixed;
        let mut found: SmallVec<[ReplacedDeclaration; 2]> = SmallVec::new();
        let mut end = name.whole.range().end;
        let kind = loop {
            match reader.attribute().ok()? {
                Next::End(kind) => break kind,
                Next::Attribute(attribute, value) => {
                    let whole = attribute.whole.of(bytes);
                    let is_default = whole == "xmlns";
                    if is_default || whole.starts_with("xmlns:") {
                        let is_from = attribute_value(value.of(bytes)) == from;
                        let is_of_name = match is_prefixed {
                            true => whole.strip_prefix("xmlns:") == Some(name.prefix.of(bytes)),
                            false => is_default,
                        };
                        if is_of_name {
                            is_own = is_from;
                        }
                        if is_from {
                            found.push(ReplacedDeclaration {
                                is_default,
                                before: end,
                                value: value.range(),
                            });
                        }
                    }
                    end = value.range().end + 1;
                }
            }
        };
        let is_content = is_inside && is_own;
        if kind == Kind::Start {
            open.push(is_content);
        }
        for declaration in found.iter().filter(|_| depth == Depth::All || is_content) {
            if is_content && declaration.is_default {
                // without a declaration, the element takes the namespace of its stream
                out.extend_from_slice(bytes.get(copied..declaration.before)?);
                copied = declaration.value.end + 1;
            } else {
                out.extend_from_slice(bytes.get(copied..declaration.value.start)?);
                out.extend_from_slice(to.as_bytes());
                copied = declaration.value.end;
            }
        }
    }
    Some(copied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespaces::COMPONENT;

    #[track_caller]
    fn check(depth: Depth, before: &'static str, after: &str) {
        let bytes = Bytes::from_static(before.as_bytes());
        let result = translated(&bytes, CLIENT, COMPONENT, depth);
        assert_eq!(String::from_utf8_lossy(&result), after);
        let is_same = result.as_ptr() == bytes.as_ptr();
        assert_eq!(is_same, before == after, "it is copied only where something changes");
    }

    #[test]
    fn bytes_without_declarations_are_unchanged() {
        check(Depth::All, "", "");
        check(Depth::All, "<body>jabber:client</body>", "<body>jabber:client</body>");
        check(Depth::All, "<a b='jabber:client'/>", "<a b='jabber:client'/>");
        check(Depth::All, "<a xmlns='jabber:client:x'/>", "<a xmlns='jabber:client:x'/>");
        let data = "<a><![CDATA[<b xmlns='jabber:client'/>]]></a>";
        check(Depth::All, data, data);
    }

    #[test]
    fn declarations_are_replaced() {
        check(
            Depth::All,
            "<body xmlns=\"jabber:client\">x</body><y xmlns='jabber:client'/>",
            "<body>x</body><y/>",
        );
        check(
            Depth::All,
            "<c:a xmlns:c='jabber:client'/>",
            "<c:a xmlns:c='jabber:component:accept'/>",
        );
        check(
            Depth::All,
            "<a xmlns='u'><b xmlns='jabber:client'/></a>",
            "<a xmlns='u'><b xmlns='jabber:component:accept'/></a>",
        );
        let inside = "<f xmlns='urn:xmpp:forward:0'><message xmlns='jabber:client'/></f>";
        check(Depth::Content, inside, inside);
        check(
            Depth::Content,
            "<iq><a xmlns='jabber:client'><b xmlns='jabber:client'/></a><c xmlns='u'><d xmlns='jabber:client'/></c></iq>",
            "<iq><a><b/></a><c xmlns='u'><d xmlns='jabber:client'/></c></iq>",
        );
        check(
            Depth::Content,
            "<a xmlns='u'/><c xmlns = \"jabber:client\" x='2'/>",
            "<a xmlns='u'/><c x='2'/>",
        );
        check(
            Depth::Content,
            "<c:a xmlns:c='jabber:client'><b xmlns='jabber:client'/></c:a>",
            "<c:a xmlns:c='jabber:component:accept'><b/></c:a>",
        );
    }

    #[test]
    fn stanzas_within_other_namespaces_are_unchanged() {
        for payload in [
            "<p:a xmlns:p='u'><b xmlns='jabber:client'/></p:a>",
            "<p:f xmlns:p='u' xmlns='jabber:client'><message/></p:f>",
            "<f xmlns:c='jabber:client' xmlns='u'><c:message/></f>",
            "<a xmlns='jabber:server'><b xmlns='jabber:client'/></a>",
            "<a><b xmlns='u'/></a>",
            "<body>jabber:client &lt;a xmlns='jabber:client'&gt;</body>",
        ] {
            check(Depth::Content, payload, payload);
        }
    }

    #[test]
    fn stanza_of_another_stream_is_translated() {
        let bytes = Bytes::from_static(
            b"<iq id='1' type='get' xmlns:s='jabber:server'><q xmlns='jabber:server'/></iq>",
        );
        let stanza = Stanza::parse_bytes(bytes).expect("a stanza");
        let taken = taken(stanza, "jabber:server", Depth::Content);
        assert_eq!(taken.payload, "<q/>");
        assert!(!taken.extra.windows(13).any(|part| part == b"jabber:server"));
        assert_eq!(taken.child.map(|child| child.ns), Some(CLIENT.into()));
    }

    #[test]
    fn incomplete_xml_is_unchanged() {
        for half in ["<a xmlns='jabber:client'", "<a xmlns=jabber:client>", "jabber:client<"] {
            check(Depth::All, half, half);
        }
    }
}
