//! Converts archived messages to elements of XEP-0227, the common output format of all import
//! readers.

use jabiru_admin::import::PIE_MAM;
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::Jid;
use jabiru_xmpp::namespaces::{CLIENT, DELAY, FORWARD, MAM, MUC_USER};
use jabiru_xmpp::stanza::Stanza;

/// Wraps an archived message in an element of XEP-0227. `id` is the message's id in the old
/// server's archive. `stamp` is the time at which the message was archived, in the format of
/// XEP-0082.
pub(super) fn archive_element(id: &str, stamp: String, message: Element) -> Element {
    Element::new("archive", PIE_MAM).child(archive_result(id, stamp, message))
}

/// The `<result/>` inside of [`archive_element`].
pub(super) fn archive_result(id: &str, stamp: String, message: Element) -> Element {
    let delay = Element::new("delay", DELAY).attr("stamp", stamp);
    let forwarded = Element::new("forwarded", FORWARD).child(delay).child(message);
    Element::new("result", MAM).attr("id", id).child(forwarded)
}

/// Converts a message that was sent to a chat room into the form that the room's archive returns
/// (XEP-0313 §6.1.2). In that form, `from` is the occupant JID, and an `<x/>` element of XEP-0045
/// holds the sender's real address.
///
/// `nick` is empty if the room itself sent the message. `sender` is `None` if the dump does not
/// contain the real address. Returns `None` if the message is not valid.
pub(super) fn room_message(
    message: &Element,
    room: &str,
    nick: &str,
    sender: Option<&str>,
) -> Option<Element> {
    let occupant = if nick.is_empty() { room.to_owned() } else { format!("{room}/{nick}") };
    let sent = Stanza::parse_bytes(message.to_bytes(CLIENT)).ok()?;
    let received = Stanza { from: Some(Jid::parse(&occupant).ok()?), to: None, ..sent };
    let received = Element::parse(&received.write(), CLIENT).ok()?;
    // This element is added even without an address, because the last such element counts. Without
    // it, an element that the sender has put into the message could claim any address.
    let item = Element::new("item", MUC_USER);
    let item = sender.into_iter().fold(item, |item, sender| item.attr("jid", sender));
    Some(received.child(Element::new("x", MUC_USER).child(item)))
}

/// Removes the `<x/>` elements of XEP-0045 from a chat room message, because they hold the sender's
/// real address. Returns `None` if the message is not valid.
pub(super) fn without_sender_address(message: Element) -> Option<Element> {
    if message.find("x", MUC_USER).is_none() {
        return Some(message);
    }
    let stanza = Stanza::parse_bytes(message.to_bytes(CLIENT)).ok()?;
    let elements = stanza.elements().ok()?;
    let kept = elements.iter().filter(|element| !element.is("x", MUC_USER));
    let payload: Vec<u8> = kept.flat_map(|element| element.to_bytes(CLIENT)).collect();
    Element::parse(&Stanza { payload: payload.into(), ..stanza }.write(), CLIENT).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_that_the_sender_of_a_room_message_claims_does_not_count() {
        let message = "<message type='groupchat'><body>hi</body>\
                       <x xmlns='http://jabber.org/protocol/muc#user'><item jid='juliet@d'/></x>\
                       </message>";
        let message = Element::parse(message.as_bytes(), CLIENT).expect("an element");
        for sender in [None, Some("romeo@d/pc")] {
            let received = room_message(&message, "hall@r.d", "Romeo", sender).expect("a message");
            let last = received.elements().filter(|element| element.is("x", MUC_USER)).last();
            let item = last.and_then(|x| x.find("item", MUC_USER)).expect("an item");
            assert_eq!(item.attribute("jid"), sender);
        }
    }
}
