//! A room's messages (**texts**) that wait to be sent to accounts on other servers that are not in the room.
//! The recipients are determined only later, so each text keeps the admission rules from when it was written.

use std::collections::{HashMap, VecDeque};

use jabiru_router::erasure::ErasureSet;
use jabiru_xmpp::jid::BareJid;

use crate::messages::retraction::copy_of;
use crate::stanzas::step_stanzas::Admission;
use crate::state::step::SaidMessage;

/// The maximum size of a room's messages to forward. Beyond it, the oldest are dropped. Unmeasured default.
const BYTES_MAX: usize = 512 << 10;

/// An account on another server that wants a room's messages while not in it, and is allowed to read them.
#[derive(Debug)]
pub(super) struct RemoteReader {
    pub(super) account: BareJid,
    pub(super) is_member: bool,
    /// The hash of the password that the room had when the account registered.
    pub(super) password_hash: u64,
}

#[derive(Debug)]
pub(super) struct Text {
    pub(super) said: SaidMessage,
    number: u64,
    admission: Admission,
}

/// For each account or domain that has recently got access to the room, the number of the last message that
/// the room had sent before that.
#[derive(Debug, Default)]
pub(super) struct Newcomers(HashMap<Box<str>, u64>);

/// One room's messages that wait to be forwarded to other servers.
#[derive(Debug, Default)]
pub(super) struct ForwardedTexts {
    texts: VecDeque<Text>,
    bytes: usize,
    last_number: u64,
    newcomers: Newcomers,
}

impl Text {
    /// Whether `reader` was allowed to read the room when this message was sent, and is not its author.
    pub(super) fn is_for(&self, reader: &RemoteReader, newcomers: &Newcomers) -> bool {
        let (account, Admission { is_group, password_hash }) = (&reader.account, self.admission);
        let came_later = |name: &str| newcomers.0.get(name).is_some_and(|at| *at >= self.number);
        account.as_str() != self.said.author.bare_str()
            && (reader.is_member || !is_group)
            && password_hash.is_none_or(|hash| hash == reader.password_hash)
            && !came_later(account.as_str())
            && !came_later(account.domain())
    }
}

impl ForwardedTexts {
    pub(super) fn add(&mut self, said: SaidMessage, admission: Admission) {
        self.bytes += said.message.len();
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self.texts.pop_front()
        {
            self.bytes -= oldest.said.message.len();
        }
        self.last_number += 1;
        self.texts.push_back(Text { said, number: self.last_number, admission });
    }

    /// Records that these accounts and domains have just got access to the room. They get none of the earlier
    /// messages, not even those that `take` has already returned for forwarding.
    pub(super) fn admit(&mut self, accounts: &[BareJid]) {
        self.newcomers.0.extend(accounts.iter().map(|one| (one.as_str().into(), self.last_number)));
    }

    pub(super) fn erase(&mut self, erasures: &ErasureSet) {
        let copies = Vec::from_iter(self.texts.iter().map(|text| copy_of(&text.said.message)));
        let mut selected = erasures.select(&copies).into_iter();
        self.texts.retain(|_| selected.next() != Some(true));
        self.bytes = self.texts.iter().map(|text| text.said.message.len()).sum();
    }

    /// Takes the messages to forward. Forgets the accounts that got access before the first of them.
    pub(super) fn take(&mut self) -> VecDeque<Text> {
        let first = self.texts.front().map_or(u64::MAX, |text| text.number);
        self.newcomers.0.retain(|_, at| *at >= first);
        self.bytes = 0;
        std::mem::take(&mut self.texts)
    }

    /// The accounts and domains that have got access since the first message that the last `take` returned.
    pub(super) fn newcomers(&self) -> Newcomers {
        Newcomers(self.newcomers.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use jabiru_router::erasure::{ErasedMessage, Erasure, Scope};

    use super::*;

    const OPEN: Admission = Admission { is_group: false, password_hash: None };

    fn address(text: &str) -> BareJid {
        BareJid::parse(text).expect("an address")
    }

    fn said(id: &str) -> SaidMessage {
        let id = format!("<stanza-id xmlns='urn:xmpp:sid:0' by='hall@rooms' id='{id}'/>");
        let message =
            format!("<message from='hall@rooms/a' type='groupchat'>{id}</message>").into();
        SaidMessage { author: address("ann@a").into(), message, is_user_content: true }
    }

    #[test]
    fn retracted_text_is_not_forwarded() {
        let mut waiting = ForwardedTexts::default();
        ["01", "02"].iter().for_each(|id| waiting.add(said(id), OPEN));
        let scope = Scope::Message(ErasedMessage::default().with_archive_ids(["01".into()]));
        let owner = address("hall@rooms");
        let erasure = Erasure { owner, scope, until_micros: 0, readers: Vec::new() };
        waiting.erase(&ErasureSet::heard_at([erasure], 0));
        assert_eq!(Vec::from_iter(waiting.take().into_iter().map(|it| it.said)), [said("02")]);
    }

    #[test]
    fn text_is_for_those_who_could_read_it_when_it_was_said() {
        let mut waiting = ForwardedTexts::default();
        waiting.add(said("01"), OPEN);
        waiting.admit(&[address("late@b"), address("c")]);
        waiting.add(said("02"), Admission { is_group: true, ..OPEN });
        waiting.add(said("03"), Admission { password_hash: Some(7), ..OPEN });
        let texts = waiting.take();
        waiting.admit(&[address("last@b")]);
        for (account, is_member, password_hash, expected) in [
            ("bob@b", true, 7, &[1, 2, 3][..]),
            ("bob@b", false, 8, &[1]),
            ("late@b", true, 7, &[2, 3]),
            ("cyd@c", true, 7, &[2, 3]),
            ("last@b", true, 7, &[]),
            ("ann@a", true, 7, &[]),
        ] {
            let reader = RemoteReader { account: address(account), is_member, password_hash };
            let own = texts.iter().filter(|text| text.is_for(&reader, &waiting.newcomers()));
            assert_eq!(Vec::from_iter(own.map(|text| text.number)), expected, "{reader:?}");
        }
    }
}
