//! Recognises the messages that stop a voice or video call ringing on all devices of an account. No I/O.

use std::sync::LazyLock;

use jabiru_session_manager::description::{Description, Part};
use jabiru_xml::escape::may_hold;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CALL_INVITES, CALLS};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem::Finder;

use crate::preview::Preview;

/// Finders for the namespaces of calls. They are built once, because every message is searched for them.
static NAMESPACES: LazyLock<[Finder<'static>; 2]> =
    LazyLock::new(|| [CALLS, CALL_INVITES].map(Finder::new));

/// A call that a device of the account has taken or rejected, or that either party has finished.
#[derive(Debug)]
pub struct SettledCall {
    id: String,
    /// The other party. `None` if the account has sent the message to its own devices, to stop the ringing.
    caller: Option<BareJid>,
    /// The sender of the message that takes, rejects or finishes the call.
    pub by: Jid,
}

impl SettledCall {
    /// A quick test without parsing. Returns `false` if [`Self::of`] would certainly find no call.
    pub(crate) fn may_be_in(message: &Stanza) -> bool {
        matches!(message.kind, Kind::Message(MessageType::Chat | MessageType::Normal))
            && NAMESPACES.iter().any(|namespace| may_hold(&message.payload, namespace))
    }

    /// If `message` takes, rejects or finishes a call, returns that call. `message` is from or to `account`.
    pub fn of(message: &Stanza, account: &BareJid) -> Option<Self> {
        let by = message.from.as_ref().filter(|_| Self::may_be_in(message))?;
        let is_own = by.bare_str() == account.as_str();
        let settles = |part: Part| {
            part == Part::CallFinish || is_own && Description::from(part).answers_call()
        };
        let children = message.elements().ok()?;
        let step = children.iter().find(|child| settles(Part::of(*child)))?;
        let other = if is_own { message.to.as_ref() } else { Some(by) };
        let caller = other.map(Jid::bare).filter(|other| other != account);
        Some(Self { id: step.attribute("id")?.to_owned(), caller, by: by.clone() })
    }

    /// Whether `ring`, the content of a push notification, is what made a device ring for this call.
    pub fn is_announced_by(&self, ring: &Preview) -> bool {
        let from = ring.from.as_ref().map(Jid::bare_str);
        ring.call_id.as_deref() == Some(&self.id)
            && self.caller.as_ref().is_none_or(|caller| from == Some(caller.as_str()))
    }
}
