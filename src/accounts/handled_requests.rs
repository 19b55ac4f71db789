//! The latest requests about an account's contacts: roster sets and subscription stanzas. A node or a
//! client repeats a request whose home node was lost. It must not undo what has happened since, so
//! a request leaves a mark with its change.
//!
//! An account keeps the last 32 marks. If a repeated request has no mark, it and the later requests of its session
//! about that contact take effect again, in order. A contact on another server can get a stanza twice.

use jabiru_cluster::support::hash::stable_hash;
use jabiru_store::DurableTables;
use jabiru_store::change::DurableChange;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_xmpp::jid::{BareJid, FullJid};
use serde::{Deserialize, Serialize};

/// The marks of each account.
pub const HANDLED: OwnerTable<(), Marks> =
    OwnerTable::of_accounts(117, "handled requests about contacts")
        .with_backup(BackupPolicy::Excluded);

/// A mark takes up to 15 bytes. This is an unmeasured default.
const MARKS_MAX: usize = 32;

/// From this number the subscription stanzas of one change derive their deduplication ids. 0 is none.
pub type ChangeId = u32;

/// A new one.
pub fn new_change_id() -> ChangeId {
    rand::random::<ChangeId>().max(1)
}

/// Who has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// The account.
    Account,
    /// The contact.
    Contact,
}

/// What tells a request from the others of its author.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestId {
    /// Its deduplication id; 0 if nothing can repeat it.
    pub dedup_id: u64,
    /// Whether it may have been handled before.
    pub is_repeated: bool,
}

/// The first bits of the deduplication id of an account's own request name the session.
const SESSION_BITS: u64 = !0 << 48;

/// `dedup_id` for a request of this session.
pub fn of_session(dedup_id: u64, session: &FullJid) -> u64 {
    (stable_hash(session.as_str().as_bytes()) & SESSION_BITS | dedup_id & !SESSION_BITS).max(1)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    /// A hash of the contact, and of the session if the account is the author.
    source: u32,
    /// A hash of the deduplication id.
    request: u32,
    /// 0 if the request has had no effect on the contact.
    change: ChangeId,
}

/// The oldest comes first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks(Vec<Mark>);

impl PostcardValue for Marks {}

impl Marks {
    fn of(durable: &DurableTables, account: &BareJid) -> Self {
        let marks = durable.loaded(account.as_str()).and_then(|rows| rows.get(&HANDLED, &()));
        marks.ok().flatten().unwrap_or_default()
    }

    /// Removes the mark of the same request.
    fn take(&mut self, of: Mark) -> Option<Mark> {
        let is_same = |mark: &Mark| (mark.source, mark.request) == (of.source, of.request);
        self.0.iter().position(is_same).map(|at| self.0.remove(at))
    }
}

/// A request that the account's home node is handling.
#[derive(Debug)]
pub struct ContactRequest {
    mark: Mark,
    was_handled: bool,
    /// The marks that stay beside this one. `None` if the request leaves none.
    others: Option<Marks>,
}

impl ContactRequest {
    /// Looks for the request's mark in the loaded rows of `account`. If they cannot be read, the request
    /// counts as new.
    pub fn look_up(
        durable: &DurableTables,
        (account, contact): (&BareJid, &BareJid),
        author: Author,
        id: RequestId,
    ) -> Self {
        Self::among(Marks::of(durable, account), contact, author, id)
    }

    fn among(mut marks: Marks, contact: &BareJid, author: Author, id: RequestId) -> Self {
        let session = if author == Author::Account { id.dedup_id & SESSION_BITS | 1 } else { 0 };
        let source = stable_hash(&[contact.as_str().as_bytes(), &session.to_le_bytes()].concat());
        let request = stable_hash(&id.dedup_id.to_le_bytes()) as u32;
        let mark = Mark { source: source as u32, request, change: new_change_id() };
        if let Some(mark) = marks.take(mark) {
            return Self { mark, was_handled: true, others: None };
        }
        // It may have been handled without a mark, or that was dropped. Then the later requests of its
        // source are repeated too, and have to take effect after it again.
        if id.is_repeated {
            marks.0.retain(|other| other.source != mark.source);
        }
        Self { mark, was_handled: false, others: (id.dedup_id != 0).then_some(marks) }
    }

    /// The request after its change has met that of another node, which may have handled it too.
    #[must_use]
    pub fn after_conflict(&self, durable: &DurableTables, account: &BareJid) -> Self {
        let mut marks = Marks::of(durable, account);
        match marks.take(self.mark).filter(|found| ![0, self.mark.change].contains(&found.change)) {
            Some(mark) => Self { mark, was_handled: true, others: None },
            None => Self { others: self.others.is_some().then_some(marks), ..*self },
        }
    }

    /// Whether it has been handled before. If so, it must change nothing.
    pub fn was_handled(&self) -> bool {
        self.was_handled
    }

    /// The id of its change, which a repetition keeps. 0 if it was handled without effect on the contact.
    pub fn change_id(&self) -> ChangeId {
        self.mark.change
    }

    /// The row that is to be written with its change.
    pub fn row(&self, account: &BareJid, has_effect: bool) -> Option<DurableChange> {
        self.marks(has_effect).map(|marks| HANDLED.put(account.as_str(), &(), &marks).incidental())
    }

    fn marks(&self, has_effect: bool) -> Option<Marks> {
        let mut marks = self.others.clone()?;
        marks.0.drain(..(marks.0.len() + 1).saturating_sub(MARKS_MAX));
        marks.0.push(Mark { change: if has_effect { self.mark.change } else { 0 }, ..self.mark });
        Some(marks)
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    /// Returns whether the request was handled before.
    fn handle(marks: &mut Marks, contact: &str, dedup_id: u64, is_repeated: bool) -> bool {
        let contact = BareJid::parse(contact).expect("an address");
        let id = RequestId { dedup_id, is_repeated };
        let request = ContactRequest::among(marks.clone(), &contact, Author::Account, id);
        *marks = request.marks(true).unwrap_or_else(|| marks.clone());
        request.was_handled()
    }

    #[test]
    fn requests_behind_a_forgotten_one_take_effect_again() {
        let mut marks = Marks::default();
        let others = 10..9 + MARKS_MAX as u64;
        assert!(!handle(&mut marks, "a@b", 1, false));
        others.clone().for_each(|id| assert!(!handle(&mut marks, "c@d", id, false)));
        assert!(handle(&mut marks, "a@b", 1, true));
        assert!(!handle(&mut marks, "a@b", 2, false));
        assert_eq!(marks.0.len(), MARKS_MAX);

        assert!(!handle(&mut marks, "a@b", 1, true));
        assert!(handle(&mut marks, "c@d", others.end - 1, true));
        assert!(!handle(&mut marks, "a@b", 2, true));
    }

    #[test]
    fn requests_without_an_id_are_always_new() {
        let mut marks = Marks::default();
        assert!(!handle(&mut marks, "a@b", 0, false) && !handle(&mut marks, "a@b", 0, true));
        assert_eq!(marks, Marks::default());
    }

    #[test]
    fn marks_keep_their_format() {
        let contact = BareJid::parse("c@d").expect("an address");
        let id = RequestId { dedup_id: 7, is_repeated: false };
        let marks = ContactRequest::among(Marks::default(), &contact, Author::Contact, id);
        let marks = marks.marks(false).expect("a mark");
        let mut test = WireFormatTest::load("accounts", "handled requests about contacts");
        test.check_encoding("value", &postcard::to_vec(&marks).expect("encoded"));
        test.finish();
    }
}
