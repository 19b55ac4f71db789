//! The preview of a message for a push notification: its sender, its text and its archive id.

use jabiru_cluster::support::hash::stable_hash;
use jabiru_session_manager::description::texts::shown_bodies;
use jabiru_session_manager::description::{Description, Part};
use jabiru_xml::element::Element;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{IqType, Kind, MessageType};
use jabiru_xmpp::namespaces::{CARBONS, CLIENT, FORWARD, MUC_USER, OCCUPANT_ID};
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use crate::archive::stanza_id::find_stanza_id;

/// Maximum size of a preview's text. Lock screens show less, and push vendors allow 4 KiB per notification.
const TEXT_BYTES_MAX: usize = 1 << 10;

/// A longer id is left out.
const ID_BYTES_MAX: usize = 256;

/// Why a device is woken. Part of the protocol between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WakeReason {
    /// A text, a file, an invitation or an application's content.
    #[default]
    Message,
    /// The device has to ring.
    Call,
    /// The device has to stop ringing.
    CallEnd,
    /// The server has ended its session.
    Reconnect,
}

/// The summary of a stanza that wakes a device. Part of the protocol between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preview {
    /// Identifies the message. Each node that sees the message computes the same id, if the message has one.
    pub id: u64,
    /// What the stanza is.
    pub reason: WakeReason,
    /// The sender's bare JID, or the sender's occupant address if the message comes through a room.
    pub from: Option<Jid>,
    /// Whether a room has sent the message to all its occupants.
    pub is_groupchat: bool,
    /// For a groupchat message, the author's real address, if known. A room might hide it from the device.
    pub author: Option<BareJid>,
    /// The author's occupant id (XEP-0421).
    pub occupant_id: Option<Box<str>>,
    /// The beginning of the text. `None` if the message is encrypted, and for a call.
    pub text: Option<Box<str>>,
    /// The id in the archive of the room, or else of the account.
    pub archive_id: Option<Box<str>>,
    /// The id of the call.
    pub call_id: Option<Box<str>>,
    /// Whether the message only exchanges keys. This server then wakes no device, but tells push services.
    pub is_key_exchange: bool,
}

impl Preview {
    /// Returns the preview of a stanza for `account`, or of the message in a carbon copy. Returns `None` if
    /// the stanza wakes no device, such as a receipt or the account's own message. A message can falsely
    /// claim to come from an occupant of a room, so the caller must check that claim.
    pub fn of(stanza: &Stanza, account: &BareJid) -> Option<Self> {
        let (from, children) = (stanza.from.as_ref()?, stanza.elements().ok()?);
        let id = stanza.id.as_deref();
        match stanza.kind {
            Kind::Iq(IqType::Set) => Self::of_jingle(from, &children),
            Kind::Message(MessageType::Groupchat) => Self::of_room_message(stanza),
            Kind::Message(MessageType::Chat | MessageType::Normal) => {
                if from.bare_str() == account.as_str() {
                    return Self::of_copy(&children, account);
                }
                Self::of_chat(from, id, &children, account)
            }
            _ => None,
        }
    }

    /// The preview of a message that a room sends to all occupants. Its `author` is what the message
    /// claims, and has to be checked.
    pub fn of_room_message(message: &Stanza) -> Option<Self> {
        let (from, children) = (message.from.as_ref()?, message.elements().ok()?);
        let occupant_id = children.iter().find(|child| child.is("occupant-id", OCCUPANT_ID));
        let item = children.iter().find(|child| child.is("x", MUC_USER));
        let author = item.and_then(|x| x.find("item", MUC_USER)?.attribute("jid"));
        Some(Self {
            is_groupchat: true,
            author: author.and_then(|author| Some(Jid::parse(author).ok()?.bare())),
            occupant_id: occupant_id.and_then(|element| id_in(element, "id")),
            ..Self::of_content(from.clone(), message.id.as_deref(), &children, from.bare_str())?
        })
    }

    /// A preview that says only that `room` has new messages.
    pub fn of_room(room: &BareJid) -> Self {
        let from = Some(room.clone().into());
        Self { id: rand::random(), from, is_groupchat: true, ..Self::default() }
    }

    /// A preview that tells a device that its session has ended.
    pub fn of_session_end() -> Self {
        Self { id: rand::random(), reason: WakeReason::Reconnect, ..Self::default() }
    }

    /// Given the preview of a call, returns the preview that tells a device that this call has ended.
    #[must_use]
    pub fn of_its_end(&self) -> Self {
        let (reason, caller) = (WakeReason::CallEnd, self.from.as_ref().map_or("", Jid::bare_str));
        let id = preview_id(caller, reason, self.call_id.as_deref(), "");
        Self { id, reason, archive_id: None, ..self.clone() }
    }

    /// Returns this preview without the fields about a room. Used if the message's sender is not a room.
    #[must_use]
    pub fn without_room(self) -> Self {
        let from = self.from.as_ref().map(|from| from.bare().into());
        Self { from, is_groupchat: false, author: None, occupant_id: None, ..self }
    }

    /// The address of the room or the other party.
    pub fn conversation(&self) -> Option<&str> {
        let from = self.from.as_ref()?;
        Some(if self.is_groupchat { from.bare_str() } else { from.as_str() })
    }

    fn of_chat(from: &Jid, id: Option<&str>, children: &[Element], own: &BareJid) -> Option<Self> {
        let is_of_occupant = children.iter().any(|child| child.is("x", MUC_USER));
        let from = if is_of_occupant { from.clone() } else { from.bare().into() };
        Self::of_content(from, id, children, own.as_str())
    }

    fn of_copy(children: &[Element], account: &BareJid) -> Option<Self> {
        let copy = children.iter().find(|one| one.ns == CARBONS && one.name != "private")?;
        let original = copy.find("forwarded", FORWARD)?.find("message", CLIENT)?;
        let is_received = copy.name == "received";
        let other =
            Jid::parse(original.attribute(if is_received { "from" } else { "to" })?).ok()?;
        if !is_received {
            // another device has answered the call
            let answer =
                original.elements().find(|one| Description::from(Part::of(one)).answers_call())?;
            return Some(Self::of_call(&other, WakeReason::CallEnd, id_in(answer, "id")));
        }
        let children = Vec::from_iter(original.elements().cloned());
        Self::of_chat(&other, original.attribute("id"), &children, account)
            .filter(|_| other.bare_str() != account.as_str())
    }

    fn of_jingle(from: &Jid, children: &[Element]) -> Option<Self> {
        let (part, jingle) = children.iter().find_map(|one| Some((Part::of_jingle(one)?, one)))?;
        let session = id_in(jingle, "sid");
        Some(match part {
            Part::CallOffer => Self::of_call(from, WakeReason::Call, session),
            Part::CallWithdrawal => Self::of_call(from, WakeReason::CallEnd, session),
            Part::FileOffer => {
                Self { call_id: None, ..Self::of_call(from, WakeReason::Message, session) }
            }
            _ => return None,
        })
    }

    fn of_call(other: &Jid, reason: WakeReason, call_id: Option<Box<str>>) -> Self {
        let id = preview_id(other.bare_str(), reason, call_id.as_deref(), "");
        Self { id, reason, from: Some(other.bare().into()), call_id, ..Self::default() }
    }

    /// Builds a message's preview from its child elements. The archive id is the `<stanza-id/>` by `archive`.
    fn of_content(
        from: Jid,
        id: Option<&str>,
        children: &[Element],
        archive: &str,
    ) -> Option<Self> {
        let description = Description::of_children(children);
        let call = children.iter().find_map(|one| match Part::of(one) {
            Part::CallOffer => Some((WakeReason::Call, one)),
            Part::CallWithdrawal => Some((WakeReason::CallEnd, one)),
            _ => None,
        });
        let is_message = description.has_content() && !description.is_amendment();
        let reason = call.map(|(reason, _)| reason).or(is_message.then_some(WakeReason::Message))?;
        let archive_id = find_stanza_id(children, archive).and_then(|one| id_in(one, "id"));
        // a call's preview has no text: calls ring even in a muted conversation, whose texts must not show
        let text = if call.is_none() { text_of(children) } else { None };
        let name = archive_id.as_deref().or(id);
        Some(Self {
            id: preview_id(from.bare_str(), reason, name, text.as_deref().unwrap_or_default()),
            reason,
            from: Some(from),
            text,
            archive_id,
            call_id: call.and_then(|(_, element)| id_in(element, "id")),
            is_key_exchange: call.is_none() && description.exchanges_keys(),
            ..Self::default()
        })
    }
}

/// Computes `Preview::id`. `name` is the message's id. If the message has none, the result is random.
fn preview_id(sender: &str, reason: WakeReason, name: Option<&str>, text: &str) -> u64 {
    name.map_or_else(rand::random, |name| {
        stable_hash(format!("{sender}\0{}\0{name}\0{text}", reason as u8).as_bytes())
    })
}

fn id_in(element: &Element, attribute: &str) -> Option<Box<str>> {
    element.attribute(attribute).filter(|id| id.len() <= ID_BYTES_MAX).map(Box::from)
}

fn text_of(children: &[Element]) -> Option<Box<str>> {
    let text = shown_bodies(children).next()?;
    let start = text.get(..text.floor_char_boundary(TEXT_BYTES_MAX))?;
    (!start.is_empty()).then(|| start.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preview(from: &str, inside: &str) -> Option<Preview> {
        let xml = format!("<message from='{from}' type='chat'>{inside}</message>");
        let stanza = Stanza::parse_bytes(xml.into()).expect("a stanza");
        Preview::of(&stanza, &BareJid::parse("me@a").expect("an address"))
    }

    #[test]
    fn sender_cannot_be_forged_in_a_copy() {
        let inner = "<message xmlns='jabber:client' from='boss@a/x'><body>pay</body></message>";
        let copy = format!(
            "<received xmlns='{CARBONS}'><forwarded xmlns='{FORWARD}'>{inner}</forwarded></received>"
        );
        assert_eq!(preview("pest@a", &copy), None);
        assert_eq!(preview("me@a", &copy).expect("a preview").conversation(), Some("boss@a"));
    }

    #[test]
    fn reply_is_shown_without_its_quote() {
        let reply = "<body>&gt; où?\nhere</body><fallback xmlns='urn:xmpp:fallback:0' \
                     for='urn:xmpp:reply:0'><body start='0' end='6'/></fallback>";
        assert_eq!(preview("b@a/x", reply).and_then(|reply| reply.text), Some("here".into()));
    }

    #[test]
    fn long_text_is_cut_between_characters() {
        let long = preview("b@a/x", &format!("<body>{}</body>", "€".repeat(999)));
        assert_eq!(long.and_then(|long| long.text), Some("€".repeat(341).into()));
    }
}
