//! The hook for contacts that accounts have without a roster item or a subscription of their own.
//! The module `contacts` merges them with the accounts' own contacts.

use std::fmt;
use std::sync::Arc;

use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::contact::Contact;

/// Appends a contact to the buffer, as an item of a roster.
pub type WriteRosterItem = fn(&Contact, &mut Vec<u8>);

/// The source of the contacts that the server gives to accounts. It tells the clients of this node
/// itself when they change, so it has to know which state each session has seen.
pub trait SharedContacts: fmt::Debug + Send + Sync {
    /// The shared contacts of an account, if it may have any.
    fn of_account(&self, account: &BareJid) -> Option<Arc<dyn SharedContactView>>;

    /// As [`Self::of_account`], in the latest state that every client of this node knows. Also
    /// returns the number of that state.
    fn announced_of_account(&self, account: &BareJid) -> (u64, Option<Arc<dyn SharedContactView>>);

    /// Whether no account has shared contacts.
    fn is_empty(&self) -> bool;

    /// Whether the contacts have changed so recently that some clients may not know it yet.
    fn are_changing(&self) -> bool;

    /// Records that the client of a session requests its roster, and so knows the current state.
    fn note_roster_request(&self, session: u64);

    /// Records that a session sends its first presence, to the contacts of the current state.
    fn note_first_presence(&self, session: u64);

    /// Returns the accounts that have received a session's presence, but have lost the right to see
    /// it. Until that change is announced, these accounts still consider the session available. So
    /// they must be told if the session ends.
    ///
    /// `session` belongs to `account`. `current` lists the accounts that are allowed to see the
    /// presence now. They are left out of the result.
    fn former_watchers(&self, session: u64, account: &BareJid, current: &[BareJid])
    -> Vec<BareJid>;

    /// Why this node cannot read the contacts from a directory. `None` if it can, or if another
    /// node reads them.
    fn directory_fault(&self) -> Option<DirectoryFault>;
}

/// The shared contacts of one account at one time. An account "sees" another one if it has that
/// account in its roster and receives its presence.
pub trait SharedContactView: fmt::Debug + Send + Sync {
    /// Returns `jid` as a contact, or `None` if neither of the two sees the other. The contact has
    /// a roster item only if the account sees `jid`.
    fn contact(&self, jid: &BareJid) -> Option<Contact>;

    /// All contacts: the accounts that the account sees, and those that see it.
    fn contacts(&self) -> Box<dyn Iterator<Item = Contact> + '_>;

    /// Whether `jid` sees the account.
    fn is_seen_by(&self, jid: &BareJid) -> bool;

    /// The accounts that see the account.
    fn watchers(&self) -> Box<dyn Iterator<Item = &BareJid> + '_>;

    /// The accounts that the account sees.
    fn watched(&self) -> Box<dyn Iterator<Item = &BareJid> + '_>;

    /// The version of the whole roster: see [`crate::roster_summary::RosterSummary::version`].
    /// `own` holds the account's own contacts.
    fn version(&self, own: &[Contact]) -> String;

    /// All items of the whole roster, each as `write` serialises it. `own` holds the account's own
    /// contacts.
    fn items(&self, own: &[Contact], write: WriteRosterItem) -> Vec<u8>;
}

/// Why this node cannot read the groups of the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryFault {
    /// The error message.
    pub error: String,
    /// Time of this node's first failure after its last success, in milliseconds since 1970.
    pub since: u64,
}
