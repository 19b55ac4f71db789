//! Writes one stanza for many recipients: serialised once, then addressed to each.

use bytes::Bytes;

use crate::jid::Jid;
use crate::stanza::{Stanza, attribute};

/// Length of ` to=''` without the address.
const TO_BYTES: usize = 6;

/// A stanza that is serialised once for many recipients. It is kept in two parts, and the `to`
/// attribute of each recipient is inserted between them.
#[derive(Debug)]
pub struct Circular {
    before: Vec<u8>,
    after: Vec<u8>,
}

impl Circular {
    /// Serialises a stanza; its `to` is ignored.
    pub fn new(stanza: &Stanza) -> Self {
        let (mut before, mut after) = (Vec::new(), Vec::new());
        stanza.write_before_to(&mut before);
        stanza.write_after_to(&mut after);
        Self { before, after }
    }

    /// The copy for one recipient.
    pub fn to(&self, recipient: &Jid) -> Bytes {
        let length = self.before.len() + TO_BYTES + recipient.as_str().len() + self.after.len();
        let mut out = Vec::with_capacity(length);
        out.extend_from_slice(&self.before);
        attribute(" to=", Some(recipient.as_str()), &mut out);
        out.extend_from_slice(&self.after);
        out.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_differ_only_in_their_recipient() {
        let text =
            "<presence from='a@b/c' to='d@e' id='1' xml:lang='de'><show>away</show></presence>";
        let stanza = Stanza::parse_bytes(Bytes::from_static(text.as_bytes())).expect("a stanza");
        let circular = Circular::new(&stanza);
        assert_eq!(circular.to(&Jid::parse("d@e").expect("an address")), text);
        let other = Jid::parse("f@g/it's").expect("an address");
        let expected = Stanza { to: Some(other.clone()), ..stanza }.write();
        assert_eq!(circular.to(&other), expected);
    }
}
