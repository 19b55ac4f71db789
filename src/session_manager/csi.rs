//! Client state indication (XEP-0352). While a client is inactive, presence and chat states for it
//! are held back. They are sent when the client becomes active again, or before the next stanza
//! that cannot wait. Only the latest presence and the latest chat state from each sender are sent.
//! A carbon copy (XEP-0280) is treated like the message that it contains.

use std::collections::BTreeMap;

use bytes::Bytes;
use jabiru_util::compact::CompactSort;
use jabiru_xml::view::{Inspect, View, inspect};
use jabiru_xmpp::kind::{Kind, PresenceType, StanzaClass};
use jabiru_xmpp::namespaces::{CARBONS, CLIENT, FORWARD};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem;

use crate::description::Description;

/// Maximum number of stanzas that are held back for a client. If another one arrives, all of them are sent.
/// This is an unmeasured default, chosen to allow one presence stanza from each contact in a large roster.
const HELD_BACK_MAX: usize = 500;

/// Maximum total size of the stanzas that are held back for a client. If another stanza would
/// exceed it, all of them are sent. This is an unmeasured default, chosen to allow
/// [`HELD_BACK_MAX`] stanzas of typical size. It is a quarter of the default size of a client's
/// output queue, so the stanzas fit there when they are sent.
const HELD_BACK_BYTES_MAX: usize = 256 << 10;

/// Larger messages are written at once, so that they are not parsed again for each inactive
/// recipient. This is an unmeasured default, well above the size of a chat state.
const CHAT_STATE_BYTES_MAX: usize = 16 << 10;

/// Whether a client is active, inactive or disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CsiState {
    /// The user may be looking at the client.
    #[default]
    Active,
    /// The client has said that the user is not looking at it.
    Inactive,
    /// The connection is lost, and the client may resume its session.
    Disconnected,
}

/// The stanzas that are held back for an inactive client.
#[derive(Debug, Default)]
pub struct CsiBuffer {
    /// Whether the client is active, inactive or disconnected.
    pub state: CsiState,
    /// The stanzas that are held back, by sender and kind. The number with each stanza gives the
    /// order of arrival.
    held_back: BTreeMap<(Box<str>, HeldBackKind), (u64, Bytes)>,
    /// Total size of the stanzas in `held_back`.
    held_back_bytes: usize,
    count: u64,
}

/// The kinds of stanzas that are held back. Of each kind, only the latest stanza of a sender matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HeldBackKind {
    /// Available or unavailable presence.
    Presence,
    /// Chat states (XEP-0085).
    ChatState,
}

impl CsiBuffer {
    /// Holds a stanza back if it can wait, and returns `None`. Otherwise returns the stanza, which
    /// the caller must send after the stanzas that [`Self::release`] returns.
    pub fn hold_back(&mut self, bytes: Bytes) -> Option<Bytes> {
        self.hold_back_with(bytes, |_, _| {})
    }

    /// Like [`Self::hold_back`]. Calls `report` with `true` for a stanza that is held back, and with `false`
    /// for a stanza that a later one has superseded.
    pub fn hold_back_with(&mut self, bytes: Bytes, report: impl Fn(&Bytes, bool)) -> Option<Bytes> {
        let is_full = self.held_back.len() >= HELD_BACK_MAX
            || self.held_back_bytes + bytes.len() > HELD_BACK_BYTES_MAX;
        if self.state == CsiState::Active || is_full {
            return Some(bytes);
        }
        let class = StanzaClass::of(&bytes);
        let may_be_chat_state = class.is_message() && bytes.len() <= CHAT_STATE_BYTES_MAX;
        if !class.is_presence() && !may_be_chat_state {
            return Some(bytes);
        }
        // shortcut without parsing: a message with a body cannot wait, and the empty buffer has no chat state
        // that the message would make obsolete
        if may_be_chat_state
            && self.held_back.is_empty()
            && memmem::find(&bytes, b"<body>").is_some()
        {
            return Some(bytes);
        }
        let key = if may_be_chat_state {
            let Ok(Some((author, is_chat_state))) = inspect(&bytes, CLIENT, author) else {
                return Some(bytes);
            };
            let key = (author, HeldBackKind::ChatState);
            if !is_chat_state {
                // a sender who has sent a text is no longer typing
                self.remove(&key, &report);
                return Some(bytes);
            }
            key
        } else {
            let Ok(Stanza {
                kind: Kind::Presence(PresenceType::Available | PresenceType::Unavailable),
                from: Some(from),
                ..
            }) = Stanza::parse_start_tag(&bytes)
            else {
                return Some(bytes);
            };
            (from.as_str().into(), HeldBackKind::Presence)
        };
        self.remove(&key, &report);
        report(&bytes, true);
        self.count += 1;
        self.held_back_bytes += bytes.len();
        self.held_back.insert(key, (self.count, bytes));
        None
    }

    fn remove(&mut self, key: &(Box<str>, HeldBackKind), report: impl Fn(&Bytes, bool)) {
        if let Some((_, bytes)) = self.held_back.remove(key) {
            self.held_back_bytes -= bytes.len();
            report(&bytes, false);
        }
    }

    /// Removes and returns all stanzas that are held back, in the order of their arrival.
    pub fn release(&mut self) -> Vec<Bytes> {
        if self.held_back.is_empty() {
            return Vec::new();
        }
        self.held_back_bytes = 0;
        let mut held_back: Vec<_> = std::mem::take(&mut self.held_back).into_values().collect();
        held_back.compact_sort_by_key(|(order, _)| *order);
        held_back.into_iter().map(|(_, bytes)| bytes).collect()
    }
}

/// Returns a key for the author of a message, and whether the message has only a chat state. A later chat
/// state replaces an earlier one with the same key.
///
/// The key is the `from` of the message, or of the inner message of a carbon copy.
fn author(message: View<'_>, children: &[View<'_>]) -> Option<(Box<str>, bool)> {
    let Some(original) = children.iter().find_map(CarbonOriginal::of) else {
        let is_only_state = Description::of_children(children).is_only_chat_state();
        return Some((message.attribute("from")?.into(), is_only_state));
    };
    // the key of a `sent` copy has the recipient too, because a user can be typing in several conversations
    let author = match original.sent_to {
        Some(to) => format!("{} {to}", original.from).into(),
        None => original.from,
    };
    Some((author, original.is_chat_state))
}

/// The message in a carbon copy.
pub(super) struct CarbonOriginal {
    pub(super) from: Box<str>,
    /// The message's recipient. Set only for a `sent` carbon copy.
    sent_to: Option<Box<str>>,
    is_chat_state: bool,
}

impl CarbonOriginal {
    /// `None` if `copy`, a child of a message, is not a carbon copy.
    pub(super) fn of(copy: &View<'_>) -> Option<Self> {
        if !copy.is("sent", CARBONS) && !copy.is("received", CARBONS) {
            return None;
        }
        let forwarded = copy.elements().find(|child| child.is("forwarded", FORWARD))?;
        let original = forwarded.elements().find(|child| child.is("message", CLIENT))?;
        Some(Self {
            from: original.attribute("from")?.into(),
            sent_to: original.attribute("to").filter(|_| copy.name() == "sent").map(Into::into),
            is_chat_state: Description::of_children(original.elements()).is_only_chat_state(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_held_back(buffer: &mut CsiBuffer, text: &'static str) -> bool {
        buffer.hold_back(Bytes::from_static(text.as_bytes())).is_none()
    }

    #[test]
    fn csi_holds_back_the_latest_presence_of_each_sender() {
        let mut buffer = CsiBuffer::default();
        assert!(!is_held_back(&mut buffer, "<presence from='a@b/c'/>"));
        buffer.state = CsiState::Inactive;
        assert!(is_held_back(&mut buffer, "<presence from='a@b/c'/>"));
        assert!(is_held_back(&mut buffer, "<presence from='d@b/c'/>"));
        assert!(is_held_back(&mut buffer, "<presence from='a@b/c' type='unavailable'/>"));
        assert!(!is_held_back(&mut buffer, "<presence from='a@b' type='subscribe'/>"));
        assert!(!is_held_back(&mut buffer, "<message from='a@b/c'><body/></message>"));
        assert_eq!(
            buffer.release(),
            ["<presence from='d@b/c'/>", "<presence from='a@b/c' type='unavailable'/>"]
        );
        assert!(buffer.release().is_empty());
    }

    #[test]
    fn csi_holds_back_chat_states_until_a_text() {
        let mut buffer = CsiBuffer { state: CsiState::Inactive, ..CsiBuffer::default() };
        let state = |name: &str| {
            let ns = "http://jabber.org/protocol/chatstates";
            let text = format!("<message from='a@b/c'><{name} xmlns='{ns}'/></message>");
            &*Box::leak(text.into_boxed_str())
        };
        assert!(is_held_back(&mut buffer, state("composing")));
        assert!(is_held_back(&mut buffer, state("paused")));
        assert!(!is_held_back(&mut buffer, "<message from='d@b/c'><body/></message>"));
        assert_eq!(buffer.release(), [state("paused")]);
        assert!(is_held_back(&mut buffer, state("composing")));
        let text = state("active").replace("</message>", "<body/></message>");
        assert!(buffer.hold_back(text.into()).is_some(), "it contains a text");
        assert!(buffer.release().is_empty());
    }

    #[test]
    fn csi_holds_back_a_limited_number_of_bytes() {
        let mut buffer = CsiBuffer { state: CsiState::Inactive, ..CsiBuffer::default() };
        let presence = |from: &str| {
            let status = "x".repeat(HELD_BACK_BYTES_MAX / 3);
            Bytes::from(format!("<presence from='{from}'><status>{status}</status></presence>"))
        };
        for from in ["a@b/c", "a@b/c", "a@b/c", "d@b/c"] {
            assert!(buffer.hold_back(presence(from)).is_none(), "replaced stanzas do not count");
        }
        assert!(buffer.hold_back(presence("e@b/c")).is_some());
        assert_eq!(buffer.release().len(), 2);
        assert!(buffer.hold_back(presence("e@b/c")).is_none(), "sent stanzas do not count");
    }

    #[test]
    fn csi_treats_a_carbon_copy_as_its_original() {
        let mut buffer = CsiBuffer { state: CsiState::Inactive, ..CsiBuffer::default() };
        let typing = "<composing xmlns='http://jabber.org/protocol/chatstates'/>";
        let copy = |name: &str, from: &str, to: &str, inside: &str| {
            Bytes::from(format!(
                "<message from='j@b' to='j@b/phone'><{name} xmlns='{CARBONS}'><forwarded \
                 xmlns='{FORWARD}'><message xmlns='{CLIENT}' from='{from}' to='{to}'>{inside}\
                 </message></forwarded></{name}></message>"
            ))
        };
        assert!(buffer.hold_back(copy("received", "a@b/c", "j@b/desk", typing)).is_none());
        assert!(buffer.hold_back(copy("sent", "j@b/desk", "a@b", typing)).is_none());
        assert!(buffer.hold_back(copy("sent", "j@b/desk", "d@b", typing)).is_none());
        let text = copy("sent", "j@b/desk", "a@b", "<body>x</body>");
        assert!(buffer.hold_back(text).is_some());
        assert_eq!(buffer.release().len(), 2, "the user is still typing to the other contact");
        assert!(buffer.hold_back(copy("received", "a@b/c", "j@b/desk", typing)).is_none());
        assert!(!is_held_back(&mut buffer, "<message from='a@b/c'><body>x</body></message>"));
        assert!(buffer.release().is_empty());
    }
}
