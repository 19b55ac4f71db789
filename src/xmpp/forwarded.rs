//! Forwarded stanzas within stanzas (XEP-0297), as exchanged with components.

use bytes::Bytes;

use crate::jid::Jid;
use crate::namespaces::{CLIENT, FORWARD};
use crate::stanza::{Stanza, attribute};

/// Wraps `stanza` so that it can be sent as the payload of another stanza. The result has the form
/// `<NAME xmlns='NS'><forwarded>STANZA</forwarded></NAME>`.
pub fn forwarded(stanza: &Stanza, name: &str, ns: &str) -> Bytes {
    let before = ["<", name, " xmlns='", ns, "'><forwarded xmlns='", FORWARD, "'>"];
    // within other elements the stanza must declare its namespace
    let declared = [" xmlns='", CLIENT, "'"];
    let after = ["</forwarded></", name, ">"];
    let added: usize = before.iter().chain(&declared).chain(&after).map(|part| part.len()).sum();
    let mut out = Vec::with_capacity(added + stanza.written_bytes());
    for part in before.into_iter().chain(["<", stanza.kind.name()]).chain(declared) {
        out.extend_from_slice(part.as_bytes());
    }
    attribute(" from=", stanza.from.as_ref().map(Jid::as_str), &mut out);
    attribute(" to=", stanza.to.as_ref().map(Jid::as_str), &mut out);
    stanza.write_after_to(&mut out);
    for part in after {
        out.extend_from_slice(part.as_bytes());
    }
    out.into()
}

/// Extracts the stanza that is forwarded inside `stanza`. `name` and `ns` identify the wrapper, a
/// child element of `stanza`. The forwarded stanza may be directly in the wrapper, or in a
/// `<forwarded/>` within the wrapper.
///
/// Returns `None` if there is no wrapper, and `Some(None)` if the wrapper contains no stanza.
pub fn inside(stanza: &Stanza, name: &str, ns: &str) -> Option<Option<Stanza>> {
    let elements = stanza.elements().unwrap_or_default();
    let outer = elements.iter().find(|element| element.is(name, ns))?;
    let outer = outer.find("forwarded", FORWARD).unwrap_or(outer);
    let mut inner = outer.elements().filter(|element| element.ns == CLIENT);
    Some(inner.next().and_then(|element| Stanza::parse_bytes(element.to_bytes(CLIENT)).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kind::{Kind, MessageType};

    #[test]
    fn forwarded_stanza_is_read_back() {
        for text in [
            "<iq from='a@im/r' id='1' type='get'><q xmlns='u'><r>&lt;</r></q></iq>",
            "<message to='x@y'><body>hi</body></message>",
            "<presence/>",
        ] {
            let inner = Stanza::parse_bytes(Bytes::from(text)).expect("a stanza");
            let payload = forwarded(&inner, "w", "u:w");
            let outer = Stanza::new(Kind::Message(MessageType::Normal), None, None, payload);
            let read = Stanza::parse_bytes(outer.write()).expect("a stanza");
            assert_eq!(inside(&read, "w", "u:w"), Some(Some(inner)));
            assert_eq!(inside(&read, "v", "u:w"), None);
        }
        let empty = Bytes::from("<message><w xmlns='u:w'><message/></w></message>");
        let empty = Stanza::parse_bytes(empty).expect("a stanza");
        assert_eq!(inside(&empty, "w", "u:w"), Some(None));
    }
}
