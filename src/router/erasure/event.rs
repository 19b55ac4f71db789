//! An *erasure*, an order to delete texts wherever they are kept, and the rule for what it deletes. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use jabiru_xmpp::jid::BareJid;
use jabiru_xmpp::stanza::Stanza;
use serde::{Deserialize, Serialize};

use super::copy::TextCopy;
use super::message::{ErasedMessage, add_versions};
use crate::archive::chat_retraction::{Retraction, RetractionSearch};

/// Estimated memory that an `Erasure` takes besides its encoded fields.
const OVERHEAD_BYTES: usize = 256;

/// An order to delete certain texts of an account or a room. Part of the protocol between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    /// The account or room. The other party of a chat keeps the texts too, and needs its own `Erasure`.
    pub owner: BareJid,
    /// Which of its texts are deleted.
    pub scope: Scope,
    /// Only messages up to this time are deleted. In microseconds since 1970, as in archive ids.
    pub until_micros: u64,
    /// The accounts whose mailboxes may have messages of the room `owner`.
    pub readers: Vec<BareJid>,
}

/// Which texts an [`Erasure`] deletes. Part of the protocol between nodes: append new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// One message and its corrections. The archive or room has already replaced it by a placeholder.
    Message(ErasedMessage),
    /// The chat message that this retraction names. Used if the message was not found in an archive.
    Retracted(Retraction),
    /// The chats of an account, delivered or not, and its own copies of the messages of rooms.
    Conversations {
        /// Only the chat with this address.
        with: Option<BareJid>,
    },
    /// An archive's messages up to a time. Offline messages are spared: as in ejabberd, a separate command
    /// deletes those.
    Archive {
        /// In microseconds since 1970.
        before_micros: u64,
        /// Only the messages with this address.
        with: Option<BareJid>,
    },
    /// All texts of a removed account or destroyed room. Its archive and mailbox are deleted with its rows.
    Owner,
}

/// An `Erasure`, and when it arrived by this node's clock, in microseconds since 1970.
#[derive(Debug)]
struct Heard {
    erasure: Erasure,
    micros: u64,
}

/// The orders to delete texts that this node has received, by account or room.
#[derive(Debug, Clone, Default)]
pub struct ErasureSet(BTreeMap<Box<str>, Vec<Arc<Heard>>>);

impl Heard {
    fn is_older(&self, copy: &TextCopy) -> bool {
        copy.micros.map_or(copy.kept_micros <= self.micros, |own| own <= self.erasure.until_micros)
    }

    /// Says for each of `copies` whether to delete it. All belong to `erasure.owner`, the oldest first.
    fn select(&self, copies: &[&TextCopy]) -> Vec<bool> {
        let is_with = |copy: &TextCopy, with: &Option<BareJid>| {
            with.as_ref().is_none_or(|with| *copy.party == *with.as_str())
        };
        let each = |is_meant: &dyn Fn(&TextCopy) -> bool| {
            copies.iter().map(|copy| self.is_older(copy) && is_meant(copy)).collect()
        };
        match &self.erasure.scope {
            Scope::Message(message) => message.select_with(copies, |copy| self.is_older(copy)),
            Scope::Retracted(retraction) => self.select_retracted(retraction, copies),
            Scope::Conversations { with } => each(&|copy| is_with(copy, with)),
            Scope::Archive { before_micros, with } => each(&|copy| {
                let micros = copy.micros.unwrap_or(self.erasure.until_micros);
                (copy.is_of_room || copy.is_query_result)
                    && micros < *before_micros
                    && is_with(copy, with)
            }),
            // A chat message whose time is unknown is not deleted. This erasure can be repeated after the
            // name was registered again, and only the time tells the new account's messages from the old.
            Scope::Owner => each(&|copy| copy.is_of_room || copy.micros.is_some()),
        }
    }

    /// A retraction applies to the latest earlier message that has the retracted id.
    fn select_retracted(&self, retraction: &Retraction, copies: &[&TextCopy]) -> Vec<bool> {
        let owner = &self.erasure.owner;
        let is_retraction = |copy: &&TextCopy| {
            let read = copy.message.as_ref().and_then(|message| Retraction::read(message, owner));
            read.as_ref() == Some(retraction)
        };
        let end = copies.iter().rposition(is_retraction).unwrap_or(copies.len());
        let mut search = RetractionSearch::new(owner);
        search.add(retraction, ());
        let mut selected = vec![false; copies.len()];
        for (copy, is_selected) in copies.iter().zip(&mut selected).take(end).rev() {
            *is_selected = self.is_older(copy)
                && match &copy.message {
                    Some(message) => search.check(message).is_some(),
                    None => copy.archive_id.is_none() && *copy.party == *retraction.author(),
                };
        }
        add_versions(&copies[..end], &mut selected[..end]);
        for (copy, is_selected) in copies.iter().zip(&mut selected) {
            *is_selected &= self.is_older(copy);
        }
        selected
    }
}

impl ErasureSet {
    /// Builds a set of erasures that arrived at `micros` since 1970, by this node's clock.
    pub fn heard_at(erasures: impl IntoIterator<Item = Erasure>, micros: u64) -> Self {
        let mut set = Self::default();
        for erasure in erasures {
            let of_owner = set.0.entry(erasure.owner.as_str().into()).or_default();
            of_owner.push(Arc::new(Heard { erasure, micros }));
        }
        set
    }

    /// Builds a set of erasures that reached this node late. Each gets its `until_micros` as arrival time.
    pub(super) fn heard_late(erasures: Vec<Erasure>) -> Self {
        let mut set = Self::default();
        for erasure in erasures {
            let micros = erasure.until_micros;
            set.extend(&Self::heard_at([erasure], micros));
        }
        set
    }

    /// Adds the erasures of `other`.
    pub fn extend(&mut self, other: &Self) {
        for (owner, heard) in &other.0 {
            self.0.entry(owner.clone()).or_default().extend(heard.iter().cloned());
        }
    }

    /// Removes the erasures of `oldest`, which must have been added before all others.
    pub(super) fn remove(&mut self, oldest: &Self) {
        for (owner, heard) in &oldest.0 {
            let Some(own) = self.0.get_mut(owner) else { continue };
            own.drain(..heard.len().min(own.len()));
            if own.is_empty() {
                self.0.remove(owner);
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let size = |one| postcard::serialized_size(one).unwrap_or(0);
        self.iter().map(|one| size(one) + OVERHEAD_BYTES).sum()
    }

    /// All erasures.
    pub fn iter(&self) -> impl Iterator<Item = &Erasure> {
        self.0.values().flatten().map(|heard| &heard.erasure)
    }

    /// The accounts and rooms for which the set has an `Erasure`, without duplicates.
    pub fn owners(&self) -> impl Iterator<Item = &BareJid> {
        self.0.values().filter_map(|heard| Some(&heard.first()?.erasure.owner))
    }

    /// Whether the set has an `Erasure` for this account or room.
    pub fn has_owner(&self, owner: &str) -> bool {
        self.0.contains_key(owner)
    }

    /// A quick test that parses nothing. `bytes` is XML or JSON with a text of `owner`. Returns `false` if
    /// [`Self::select`] would certainly keep that text.
    pub fn may_select(&self, owner: &str, bytes: &[u8]) -> bool {
        let may = |heard: &Arc<Heard>| match &heard.erasure.scope {
            Scope::Message(message) => message.may_be_in(bytes),
            _ => true,
        };
        self.0.get(owner).is_some_and(|heard| heard.iter().any(may))
    }

    /// Describes `message`, from the mailbox of `account`, for [`Self::select`]. To save time, parses the
    /// message's children only if an erasure needs them: each erasure scans the whole mailbox.
    pub(super) fn describe(&self, account: &str, message: Stanza) -> Option<TextCopy> {
        let needs_children = |erasure: &Erasure| match &erasure.scope {
            Scope::Message(erased) => erased.needs_children_of(&message),
            // only the search for corrections needs the children: `RetractionSearch` does its own parsing
            Scope::Retracted(_) => ["replace", "origin-id"]
                .iter()
                .any(|name| memchr::memmem::find(&message.payload, name.as_bytes()).is_some()),
            _ => true,
        };
        if self.iter().any(needs_children) {
            TextCopy::of_message(account, message)
        } else {
            TextCopy::of_attributes(account, message)
        }
    }

    /// Says for each of `copies` whether to delete it. The copies must be in the order of their messages,
    /// because some clients reuse ids. `None` stands for an item that is not a message.
    pub fn select(&self, copies: &[Option<TextCopy>]) -> Vec<bool> {
        let mut by_owner: BTreeMap<&str, (Vec<usize>, Vec<&TextCopy>)> = BTreeMap::new();
        for (index, copy) in copies.iter().enumerate() {
            if let Some(copy) = copy.as_ref().filter(|copy| self.has_owner(&copy.owner)) {
                let (indexes, own) = by_owner.entry(&copy.owner).or_default();
                indexes.push(index);
                own.push(copy);
            }
        }
        let is_cleared =
            |copy: &Option<TextCopy>| copy.as_ref().is_some_and(|it| self.is_cleared(it));
        let mut selected = Vec::from_iter(copies.iter().map(is_cleared));
        for (owner, (indexes, own)) in by_owner {
            for heard in self.0.get(owner).into_iter().flatten() {
                for (index, is_selected) in indexes.iter().zip(heard.select(&own)) {
                    selected[*index] |= is_selected;
                }
            }
        }
        selected
    }

    /// Whether to delete `copy`, judged alone: without the earlier and later messages of its conversation.
    pub fn covers(&self, copy: &TextCopy) -> bool {
        let mut heard = self.0.get(&copy.owner).into_iter().flatten();
        self.is_cleared(copy) || heard.any(|heard| heard.select(&[copy]) == [true])
    }

    /// Whether `copy` is a room's message, kept for an account that has cleared its chat with that room.
    fn is_cleared(&self, copy: &TextCopy) -> bool {
        let mut heard = copy.reader.iter().filter_map(|reader| self.0.get(reader)).flatten();
        heard.any(|heard| match &heard.erasure.scope {
            Scope::Conversations { with } => {
                with.iter().all(|room| *copy.owner == *room.as_str()) && heard.is_older(copy)
            }
            _ => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNTIL: u64 = 1_000;

    fn jid(text: &str) -> BareJid {
        BareJid::parse(text).expect("an address")
    }

    fn archive_id(micros: u64) -> String {
        format!("{micros:016x}{:016x}", micros << 40 | 1)
    }

    /// A message to `me@im`. It is archived unless `micros` is 0.
    fn chat(from: &str, id: &str, micros: u64, content: &str) -> String {
        let own =
            format!("<stanza-id xmlns='urn:xmpp:sid:0' by='me@im' id='{}'/>", archive_id(micros));
        let own = if micros == 0 { "" } else { &own };
        format!("<message from='{from}' to='me@im' type='chat' id='{id}'>{content}{own}</message>")
    }

    fn wrapped(tag: &str, end: &str, message: &str) -> String {
        let inner = message.replacen("<message", "<message xmlns='jabber:client'", 1);
        format!(
            "<message from='me@im'><{tag}><forwarded xmlns='urn:xmpp:forward:0'>{inner}\
             </forwarded></{end}></message>"
        )
    }

    fn stanza(xml: &str) -> Stanza {
        Stanza::parse_bytes(xml.to_owned().into()).expect("a stanza")
    }

    /// One letter for each of `queue`: `x` if it is deleted.
    fn selected(scope: Scope, queue: &[String]) -> String {
        let erasure =
            Erasure { owner: jid("me@im"), scope, until_micros: UNTIL, readers: Vec::new() };
        let copy = |xml: &String| TextCopy::of_delivery("me@im", xml.clone().into());
        let selected =
            ErasureSet::heard_at([erasure], UNTIL).select(&Vec::from_iter(queue.iter().map(copy)));
        selected.into_iter().map(|is_selected| if is_selected { 'x' } else { '-' }).collect()
    }

    fn corrects(id: &str) -> String {
        format!("<body>c</body><replace xmlns='urn:xmpp:message-correct:0' id='{id}'/>")
    }

    #[test]
    fn erasure_of_a_message_finds_its_wrappings_and_corrections() {
        let original = chat("ann@im/a", "1", 5, "<body>a</body>");
        let result = format!("result xmlns='urn:xmpp:mam:2' id='{}'", archive_id(5));
        let queue = [
            chat("ann@im/a", "0", 0, &corrects("1")),
            original.clone(),
            wrapped("received xmlns='urn:xmpp:carbons:2'", "received", &original),
            wrapped(&result, "result", &chat("ann@im/a", "1", 0, "<body>a</body>")),
            chat("bob@im/b", "2", 6, &corrects("1")),
            chat("ann@im/b", "3", 0, &corrects("1")),
            chat("ann@im/b", "4", 7, &corrects("3")),
            chat("ann@im/a", "1", 8, "<body>a</body>"),
            chat("ann@im/a", "5", 9, &corrects("1")),
        ];
        let message =
            ErasedMessage::of(&stanza(&original), false).with_archive_ids([archive_id(5)]);
        assert_eq!(selected(Scope::Message(message), &queue), "-xxx-xx--");
    }

    #[test]
    fn erasure_of_a_retraction_spares_other_messages_with_its_id() {
        let retraction =
            chat("ann@im/a", "r", 0, "<retract xmlns='urn:xmpp:message-retract:1' id='1'/>");
        let text = || chat("ann@im/a", "1", 0, "<body>a</body>");
        let read = Retraction::read(&stanza(&retraction), &jid("me@im")).expect("a retraction");
        let queue =
            [text(), text(), chat("bob@im/b", "1", 0, "<body>b</body>"), retraction, text()];
        assert_eq!(selected(Scope::Retracted(read), &queue), "-x---");
    }

    #[test]
    fn erasures_by_time_spare_later_messages_and_other_parties() {
        let text = |from, micros| chat(from, "1", micros, "<body>a</body>");
        let result = format!("result xmlns='urn:xmpp:mam:2' id='{}'", archive_id(5));
        let queue = [
            text("ann@im/a", 5),
            text("ann@im/a", 0),
            text("bob@im/b", 6),
            wrapped(&result, "result", &text("ann@im/a", 0)),
            text("ann@im/a", UNTIL + 1),
        ];
        for (scope, expected) in [
            (Scope::Conversations { with: Some(jid("ann@im")) }, "xx-x-"),
            (Scope::Conversations { with: None }, "xxxx-"),
            (Scope::Archive { before_micros: 6, with: None }, "---x-"),
            (Scope::Archive { before_micros: 5, with: None }, "-----"),
            (Scope::Owner, "x-xx-"),
        ] {
            assert_eq!(selected(scope.clone(), &queue), expected, "{scope:?}");
        }
    }

    #[test]
    fn sender_cannot_hide_a_text_from_an_erasure_behind_a_wrapping() {
        let decoy = "<result xmlns='urn:xmpp:mam:2'><forwarded xmlns='urn:xmpp:forward:0'>\
                     <message xmlns='jabber:client' from='x@im' to='me@im'/></forwarded></result>";
        let queue = [
            chat("ann@im", "1", 0, &format!("{decoy}<body>a</body>")),
            chat("ann@im", "2", 5, decoy),
        ];
        assert_eq!(selected(Scope::Conversations { with: Some(jid("ann@im")) }, &queue), "xx");
    }
}
