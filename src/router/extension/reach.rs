//! Decides whether a sender is allowed to reach a person. All code that delivers a stanza to an account, or
//! shows or announces one, asks [`Modules::may_reach`]. The rules come from the extensions: blocks, mutes,
//! the rules for strangers and the quota of archives.
//!
//! Each rule matches on [`Way`] without a wildcard, so a new variant does not compile until every rule
//! handles it. `tests/operator/reach` tests all rules against all variants.
//!
//! Two other checks run earlier, where a stanza enters the cluster: the filter (`filtering`), which has to
//! wait, and the limits of API tokens (`feature_base/operator/submission.rs`), which need to know the caller.

use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use jabiru_session_manager::description::Description;
use jabiru_session_manager::session::SessionRef;
use jabiru_xml::element::Element;
use jabiru_xmpp::error::StanzaError;
use jabiru_xmpp::jid::{BareJid, Jid};
use jabiru_xmpp::kind::{Kind, MessageType};
use jabiru_xmpp::namespaces::{CLIENT, FORWARD, MAM, MUC_USER, PUBSUB_EVENT};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem;

use super::Modules;
use crate::room_events::NODE_PREFIX;

/// How a sender is about to reach a person.
///
/// Where a stanza enters the cluster, it is checked exactly once, as `FromAccount`, `FromOutside` or
/// `FromApplication`. So a rule can count stanzas there. The other variants may be checked repeatedly. With a
/// database, the caller should first load the rows of the accounts concerned.
#[derive(Debug, Clone, Copy)]
pub enum Way<'a> {
    /// An account of this server sends a stanza, by a client, a component or the API.
    FromAccount(&'a Stanza),
    /// Another server or a component sends a stanza.
    FromOutside(&'a Stanza),
    /// An API client makes a room send a message, and the API token does not cover the recipient's domain.
    FromApplication {
        /// The room's message.
        stanza: &'a Stanza,
        /// The domain to which the room belongs. It counts as the sender, because one API token can create
        /// any number of rooms.
        domain: &'a Jid,
    },
    /// A stanza is about to go to an account's sessions (also as a carbon), its archive or its mailbox. This
    /// includes a room's history, events and archive results, and stanzas that a session catches up on.
    ToAccount(&'a Stanza),
    /// An encoded message or presence is about to be written to a session of this node. Only this node
    /// knows the session's state, such as the rooms that it has entered.
    ToSession(SessionRef, &'a Bytes),
    /// An encoded message that has waited in the mailbox is about to go to a session.
    FromMailbox {
        /// The owner of the mailbox.
        account: &'a BareJid,
        /// The message.
        message: &'a Bytes,
    },
    /// An account is shown what `sender` has said or done, although no stanza of `sender` is routed: in a
    /// page of its archive, a search, its list of conversations, or a pubsub event.
    Shown {
        /// The account that reads.
        account: &'a BareJid,
        /// A user, a room, or an occupant by its address in the room.
        sender: &'a Jid,
    },
    /// The devices of an account are about to be notified.
    Push {
        /// The owner of the devices.
        account: &'a BareJid,
        /// The `from` of the message.
        sender: &'a Jid,
        /// What the sender has done.
        occasion: Occasion,
    },
    /// A user subscribes an account to a room or a pubsub node, all of whose messages will then reach it.
    Subscription {
        /// The new subscriber.
        account: &'a BareJid,
        /// The user who asks for it.
        user: &'a Jid,
        /// The address of the room or of the pubsub node.
        room: &'a BareJid,
    },
}

/// What a device is notified of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// A message to the account alone.
    Chat,
    /// A message or a call to all occupants of a room.
    Room,
    /// A one-to-one call, or the end of such a call.
    Call,
}

/// Whether a sender may reach a person.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum HookVerdict {
    /// No rule refuses the sender.
    Pass,
    /// The sender is refused, and gets this error.
    Reject(StanzaError),
    /// The sender is refused, and must not learn of that.
    Ignore,
}

/// A rule of an extension. Few extensions have one, because every rule slows every stanza.
pub trait ReachRule: Send + Sync {
    /// The verdict of this rule alone. Only [`Modules::may_reach`] calls it.
    fn judge(&self, modules: &Modules, way: Way<'_>) -> HookVerdict;
}

/// The rules of all extensions, in the order in which they are asked.
#[derive(Default)]
pub struct ReachRules(OnceLock<Vec<Arc<dyn ReachRule>>>);

impl ReachRules {
    /// Called once, before the router routes.
    pub(crate) fn set(&self, rules: Vec<Arc<dyn ReachRule>>) {
        self.0.get_or_init(|| rules);
    }
}

impl fmt::Debug for ReachRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReachRules").finish_non_exhaustive()
    }
}

impl Modules {
    /// Asks each rule whether the sender may reach the person. Returns the first objection, if there is one.
    pub fn may_reach(&self, way: Way<'_>) -> HookVerdict {
        for rule in self.reach_rules.0.get().into_iter().flatten() {
            match rule.judge(self, way) {
                HookVerdict::Pass => {}
                objection => return objection,
            }
        }
        HookVerdict::Pass
    }

    /// Whether a stanza that the server writes in the name of an account may both leave that account and
    /// arrive for its recipient.
    pub fn may_pass(&self, stanza: &Stanza) -> bool {
        self.may_reach(Way::FromAccount(stanza)).is_pass()
            && self.may_reach(Way::ToAccount(stanza)).is_pass()
    }
}

impl HookVerdict {
    /// [`Self::Ignore`] or [`Self::Pass`].
    pub fn ignore_if(is_withheld: bool) -> Self {
        if is_withheld { Self::Ignore } else { Self::Pass }
    }

    /// Whether no rule objects.
    pub fn is_pass(self) -> bool {
        self == Self::Pass
    }

    /// Like [`Self::is_pass`], for a caller that can pass an error on.
    ///
    /// # Errors
    /// The stanza error in [`Self::Reject`].
    pub fn allows(self) -> Result<bool, StanzaError> {
        match self {
            Self::Pass => Ok(true),
            Self::Ignore => Ok(false),
            Self::Reject(error) => Err(error),
        }
    }
}

/// If the blocked message `withheld` sets a room's subject, returns an empty subject to send instead. A
/// client needs a subject to know that it has finished joining the room (XEP-0045 §7.2.15).
pub fn empty_subject_for(withheld: &Stanza) -> Option<Stanza> {
    let author = withheld.from.as_ref().filter(|from| from.resource().is_some())?;
    let kind = Kind::Message(MessageType::Groupchat);
    (withheld.kind == kind && Description::of(withheld).sets_subject()).then(|| {
        let subject = Element::new("subject", CLIENT).to_bytes(CLIENT);
        Stanza::new(kind, Some(author.bare().into()), withheld.to.clone(), subject)
    })
}

/// The author of an invitation, or of the refusal of one, that a chat room passes on (XEP-0045 §7.8.2).
pub fn inviter(stanza: &Stanza) -> Option<Jid> {
    let has = |word: &[u8]| memmem::find(&stanza.payload, word).is_some();
    if stanza.kind != Kind::Message(MessageType::Normal) || !(has(b"invite") || has(b"decline")) {
        return None;
    }
    let elements = stanza.elements().ok()?;
    let x = elements.iter().find(|element| element.is("x", MUC_USER))?;
    let request = x.find("invite", MUC_USER).or_else(|| x.find("decline", MUC_USER))?;
    Jid::parse(request.attribute("from")?).ok()
}

/// If `stanza` is a room's event for subscribers or a result from its archive (XEP-0313), returns the
/// occupant who sent the wrapped stanza. The room can be on any server.
pub fn relayed_occupant(stanza: &Stanza) -> Option<Jid> {
    let room = stanza.from.as_ref().filter(|_| matches!(stanza.kind, Kind::Message(_)))?;
    fn wrapped(child: &Element) -> Option<&Element> {
        if child.is("result", MAM) {
            return child.find("forwarded", FORWARD)?.find("message", CLIENT);
        }
        let items =
            child.find("items", PUBSUB_EVENT).filter(|_| child.is("event", PUBSUB_EVENT))?;
        items.attribute("node")?.strip_prefix(NODE_PREFIX)?;
        items.find("item", PUBSUB_EVENT)?.elements().next()
    }
    let children = stanza.elements().ok()?;
    let occupant = Jid::parse(children.iter().find_map(wrapped)?.attribute("from")?).ok()?;
    (occupant.bare_str() == room.as_str()).then_some(occupant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inviter_is_read_from_a_room_invitation() {
        let check = |kind: &str, inside: &str, expected: Option<&str>| {
            let x = format!("<x xmlns='{MUC_USER}'>{inside}</x>");
            let message = format!("<message{kind}><body>invite</body>{x}</message>");
            let message = Stanza::parse_bytes(message.into()).expect("a message");
            assert_eq!(inviter(&message).as_ref().map(Jid::as_str), expected, "{inside}");
        };
        check("", "<invite from='a@b/c'><reason>x</reason></invite>", Some("a@b/c"));
        check("", "<invite/>", None);
        check("", "<decline from='a@b'/>", Some("a@b"));
        check(" type='groupchat'", "<invite from='a@b'/>", None);
    }

    #[test]
    fn occupant_is_read_from_events_and_results_of_its_own_room() {
        for (inner, expected) in [("r@c/Ann", Some("r@c/Ann")), ("s@c/Ann", None)] {
            let said = format!("<message xmlns='{CLIENT}' from='{inner}'/>");
            let items = format!("<items node='{NODE_PREFIX}messages'><item>{said}</item></items>");
            for wrapper in [
                format!("<event xmlns='{PUBSUB_EVENT}'>{items}</event>"),
                format!(
                    "<result xmlns='{MAM}'><forwarded xmlns='{FORWARD}'>{said}</forwarded></result>"
                ),
            ] {
                let message = format!("<message from='r@c'>{wrapper}</message>");
                let message = Stanza::parse_bytes(message.into()).expect("a message");
                assert_eq!(relayed_occupant(&message).as_ref().map(Jid::as_str), expected);
            }
        }
    }
}
