//! Retractions in one-to-one chats (XEP-0424): which messages a retraction refers to, and what remains of
//! them. No I/O.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;
use std::time::SystemTime;

use crate::archive::content::{is_conversation, retraction};
use bytes::Bytes;
use jabiru_store::table::PostcardValue;
use jabiru_xml::element::Element;
use jabiru_xml::escape::may_hold;
use jabiru_xml::view::{Inspect, View};
use jabiru_xmpp::date::utc;
use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::namespaces::{CLIENT, MUC_USER, OCCUPANT_ID, RETRACTION, STANZA_ID};
use jabiru_xmpp::stanza::Stanza;
use memchr::memmem::{self, Finder};
use serde::{Deserialize, Serialize};

/// The service discovery feature of an archive that replaces retracted messages by tombstones.
pub const TOMBSTONES: &str = "urn:xmpp:message-retract:1#tombstone";

/// Corrections of messages (XEP-0308).
pub const CORRECTION: &str = "urn:xmpp:message-correct:0";

/// Maximum length of the id of a message that can be retracted, in bytes.
pub const ID_BYTES_MAX: usize = 1_023;

/// The children that identify a message and its author. A tombstone keeps them, with only their `id`.
pub const IDENTIFYING: [(&str, &str); 4] = [
    ("origin-id", STANZA_ID),
    ("replace", CORRECTION),
    ("occupant-id", OCCUPANT_ID),
    ("x", MUC_USER),
];

/// Finds the namespace of retractions in a message's bytes. Built once, because every message is searched.
static RETRACTION_FINDER: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new("urn:xmpp:message-retract:"));

/// A request of an author to retract a message. It is stored, so new fields go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retraction {
    /// See [`direction`].
    direction: String,
    /// The `id` or the `<origin-id/>` of the retracted message.
    target: String,
    /// The `id` of the retraction.
    id: String,
}

impl PostcardValue for Retraction {}

/// Finds the messages to which retractions refer, among the messages of one account from the newest to the
/// oldest. The caller gives each retraction a label `T`, and gets the label back when the message is found.
#[derive(Debug)]
pub struct RetractionSearch<'a, T> {
    owner: &'a BareJid,
    /// The retractions whose message has not been found, by the key from `direction` and the retracted id.
    open: HashMap<(String, String), Vec<T>>,
    /// The ids to which the added retractions refer, including those whose message was found.
    targets: HashSet<String>,
}

fn child_id<'a>(children: &'a [View<'_>], name: &str, ns: &str) -> Option<Cow<'a, str>> {
    children.iter().find(|child| child.is(name, ns))?.attribute("id")
}

fn target<'a>(children: &'a [View<'_>]) -> Option<Cow<'a, str>> {
    retraction(children)?.attribute("id")
}

/// Returns a key that identifies the author and the recipient of a message in the archive of `owner`. The key
/// has bare addresses, because any device of an account can retract. If the author is an occupant of a room,
/// the key also has the occupant's id or nickname, because all occupants share one bare address.
fn direction(message: &Stanza, children: &[View<'_>], owner: &BareJid) -> Option<String> {
    let (from, to) = message.from.as_ref().zip(message.to.as_ref())?;
    let is_of_room = children.iter().any(|child| child.is("x", MUC_USER));
    let occupant_id = child_id(children, "occupant-id", OCCUPANT_ID);
    let occupant = match occupant_id.as_deref() {
        _ if from.bare_str() == owner.as_str() => "",
        Some(id) if id.len() <= ID_BYTES_MAX => id,
        None if !is_of_room => "",
        _ => from.as_str(),
    };
    Some(format!("{}\0{}\0{occupant}", from.bare_str(), to.bare_str()))
}

impl Retraction {
    /// The retraction in a message from or to the account `owner`, if it has one.
    pub fn read(message: &Stanza, owner: &BareJid) -> Option<Self> {
        if !Self::may_be_in(message) {
            return None;
        }
        message.inspect(|children| Self::of_children(message, children, owner)).ok()?
    }

    /// A quick test without parsing. If it returns `false`, the message has no retraction.
    pub(crate) fn may_be_in(message: &Stanza) -> bool {
        is_conversation(message.kind)
            && [&message.payload, &message.extra]
                .iter()
                .any(|xml| may_hold(xml, &RETRACTION_FINDER))
    }

    /// The bare address of its sender.
    pub fn author(&self) -> &str {
        self.direction.split('\0').next().unwrap_or_default()
    }

    fn of_children(message: &Stanza, children: &[View<'_>], owner: &BareJid) -> Option<Self> {
        let is_short = |id: &&str| id.len() <= ID_BYTES_MAX;
        Some(Self {
            direction: direction(message, children, owner)?,
            target: target(children).as_deref().filter(is_short)?.to_owned(),
            id: message.id.as_deref().filter(is_short).unwrap_or_default().to_owned(),
        })
    }

    /// Whether this retraction refers to `message`, an earlier message in the archive of `owner`.
    pub fn names(&self, message: &Stanza, owner: &BareJid) -> bool {
        let mut search = RetractionSearch::new(owner);
        search.add(self, ());
        search.check(message).is_some()
    }

    /// What remains of `message` if it is retracted at the time `stamp`.
    pub fn tombstone(&self, message: Stanza, stamp: SystemTime) -> Bytes {
        let (children, mut payload) = (message.elements().unwrap_or_default(), Vec::new());
        for (name, ns) in IDENTIFYING {
            let Some(child) = children.iter().find(|child| child.is(name, ns)) else { continue };
            let id = child.attribute("id").into_iter();
            id.fold(Element::new(name, ns), |kept, id| kept.attr("id", id))
                .write(CLIENT, &mut payload);
        }
        let retracted = Element::new("retracted", RETRACTION).attr("id", self.id.as_str());
        retracted.attr("stamp", utc(stamp)).write(CLIENT, &mut payload);
        Stanza { payload: payload.into(), extra: Bytes::new(), ..message }.write()
    }
}

impl<'a, T: Copy> RetractionSearch<'a, T> {
    /// A search in the archive of `owner`.
    pub fn new(owner: &'a BareJid) -> Self {
        Self { owner, open: HashMap::new(), targets: HashSet::new() }
    }

    /// Adds a retraction. It must be newer than all messages that are checked afterwards.
    pub fn add(&mut self, retraction: &Retraction, label: T) {
        let key = (retraction.direction.clone(), retraction.target.clone());
        self.open.entry(key).or_default().push(label);
        self.targets.insert(retraction.target.clone());
    }

    /// The retractions whose message has not been found.
    pub fn open(&self) -> impl Iterator<Item = T> {
        self.open.values().flatten().copied()
    }

    /// Checks the next older message, and returns the label of the retraction that covers it, if any. A
    /// retraction covers the latest message with the target id, and the corrections of that message, which
    /// repeat its text.
    pub fn check(&mut self, message: &Stanza) -> Option<T> {
        if self.open.is_empty() || !self.may_mean(message) {
            return None;
        }
        message.inspect(|children| self.check_children(message, children)).ok()?
    }

    /// Whether a retraction might refer to `message`. Does not parse, because a search can cover a whole
    /// archive. Searching the bytes is safe: names of elements cannot be written with character references.
    fn may_mean(&self, message: &Stanza) -> bool {
        let has = |name: &str| memmem::find(&message.payload, name.as_bytes()).is_some();
        message.id.as_deref().is_some_and(|id| self.targets.contains(id))
            || has("origin-id")
            || has("replace")
    }

    fn check_children(&mut self, message: &Stanza, children: &[View<'_>]) -> Option<T> {
        // a retraction is never retracted itself, because other devices still need it
        if target(children).is_some() {
            return None;
        }
        let direction = direction(message, children, self.owner)?;
        let key = |id: &str| (direction.clone(), id.to_owned());
        let origin_id = child_id(children, "origin-id", STANZA_ID);
        let ids = [message.id.as_deref(), origin_id.as_deref()];
        let found: Vec<T> = ids
            .into_iter()
            .flatten()
            .filter_map(|id| self.open.remove(&key(id)))
            .flatten()
            .collect();
        let corrected = child_id(children, "replace", CORRECTION);
        let of_corrected = corrected.and_then(|id| self.open.get(&key(&id))?.first());
        found.first().or(of_corrected).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    const RETRACT: &str = "<retract xmlns='urn:xmpp:message-retract:1' id='1'/>";

    fn message(from: &str, id: &str, content: &str) -> Stanza {
        let xml =
            format!("<message from='{from}' to='me@im' id='{id}' type='chat'>{content}</message>");
        Stanza::parse_bytes(xml.into()).expect("a stanza")
    }

    fn retraction(from: &str, content: &str) -> Retraction {
        let owner = BareJid::parse("me@im").expect("an address");
        Retraction::read(&message(from, "r", content), &owner).expect("a retraction")
    }

    /// Which of `messages` a retraction means. They are the newest first.
    fn meant(retraction: &Retraction, messages: &[Stanza]) -> Vec<bool> {
        let owner = BareJid::parse("me@im").expect("an address");
        let mut search = RetractionSearch::new(&owner);
        search.add(retraction, ());
        messages.iter().map(|message| search.check(message).is_some()).collect()
    }

    #[test]
    fn retraction_means_the_latest_message_of_its_author_and_its_corrections() {
        let retraction = retraction("ann@im/phone", RETRACT);
        let messages = [
            message("bob@im/desk", "1", "<body>of another</body>"),
            message("ann@im/desk", "2", &format!("<replace xmlns='{CORRECTION}' id='1'/>")),
            message("ann@im/desk", "3", &format!("<origin-id xmlns='{STANZA_ID}' id='1'/>")),
            message("ann@im/desk", "1", "<body>older</body>"),
        ];
        let expected = [false, true, true, false];
        assert_eq!(meant(&retraction, &messages), expected);
        let tombstone = |message| Stanza::parse_bytes(retraction.tombstone(message, UNIX_EPOCH));
        let tombstones = messages.map(|message| tombstone(message).expect("a stanza"));
        assert_eq!(meant(&retraction, &tombstones), expected, "if it is repeated");
    }

    #[test]
    fn occupant_retracts_no_private_message_of_another() {
        let occupant = |id: &str| format!("<occupant-id xmlns='{OCCUPANT_ID}' id='{id}'/>");
        let x = format!("<x xmlns='{MUC_USER}'/>");
        for (from, marks, written, is_meant) in [
            ("r@c/New", occupant("a"), occupant("a"), true),
            ("r@c/Ann", occupant("b"), occupant("a"), false),
            ("r@c/Ann", x.clone(), x.clone(), true),
            ("r@c/Bob", x.clone(), x.clone(), false),
            ("r@c/Bob", String::new(), x.clone(), false),
        ] {
            let retraction = retraction(from, &format!("{RETRACT}{marks}"));
            let original = message("r@c/Ann", "1", &written);
            assert_eq!(meant(&retraction, &[original]), [is_meant], "{from}");
        }
    }

    #[test]
    fn retractions_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("archive", "retractions");
        let encode = |one: &Retraction| postcard::to_vec(one).expect("plain");
        let decode = |bytes: &[u8]| postcard::from_bytes(bytes).ok();
        wire_format.check_codec("a retraction", &retraction("a@im/x", RETRACT), encode, decode);
        wire_format.finish();
    }
}
