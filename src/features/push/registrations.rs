//! Push registrations of all accounts, stored in a durable table (a table on the disk of every
//! node) with a read cache.

use std::sync::Arc;

use jabiru_session_manager::row_cache::AccountRowCache;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::{DurableTables, Table, key_of};
use jabiru_xmpp::jid::{BareJid, Jid};
use serde::{Deserialize, Serialize};

/// Size limit of the cache, in entries. Each account and each registration counts as one entry. A
/// full cache takes some 10 MB (not measured).
const CACHED_MAX: usize = 100_000;

/// Key of a registration, unique within an account (XEP-0357 §5).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct PushKey {
    /// Address of the push service.
    pub(super) service: Jid,
    /// PubSub node at the push service; empty if the client has named none.
    pub(super) node: Box<str>,
}

/// Stored data of a registration, without its key. New fields are only added at the end, because
/// the stored form has no field names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredPushRegistration {
    /// Resource of the registered client.
    pub(super) client: Box<str>,
    /// Data form with the publish options of each notification (XEP-0357 §5), as XML; empty if
    /// there is none.
    pub(super) options: Box<str>,
    /// Time of the registration in microseconds since 1970.
    pub(super) registered_micros: u64,
}

/// Registration of one client with a push service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PushRegistration {
    pub(super) key: PushKey,
    pub(super) stored: StoredPushRegistration,
}

/// Read cache of the registrations of all accounts.
#[derive(Debug)]
pub(super) struct PushRegistrations {
    cache: AccountRowCache<PushRegistration>,
}

impl Default for PushRegistrations {
    fn default() -> Self {
        Self { cache: AccountRowCache::new(CACHED_MAX) }
    }
}

impl PushRegistrations {
    /// The registrations of an account.
    pub(super) fn of(&self, durable: &DurableTables, account: &BareJid) -> Arc<[PushRegistration]> {
        let changes = durable.write_count_of_owner(Table::Push, account.as_str());
        self.cache.get_or_read(account.as_str(), changes, || read_registrations(durable, account))
    }
}

/// Reads the registrations of an account from this node's tables.
///
/// # Errors
///
/// [`StoreError`].
pub(super) fn read_registrations(
    durable: &DurableTables,
    account: &BareJid,
) -> Result<Vec<PushRegistration>, StoreError> {
    let rows = durable.rows_of_owner(Table::Push, account.as_str())?;
    rows.into_iter().map(|(rest, value)| decode(&rest, &value).ok_or_else(unreadable)).collect()
}

/// Stores the registration `new`, if given, and deletes the registrations in `removed`. Both are
/// done in a single database change.
///
/// # Errors
///
/// [`ChangeError`].
pub(super) async fn store_changes(
    durable: &Arc<DurableTables>,
    account: &BareJid,
    new: Option<&PushRegistration>,
    removed: &[PushRegistration],
) -> Result<(), ChangeError> {
    let put = |new: &PushRegistration| {
        DurableChange::put(Table::Push, key(account, &new.key), encode(new))
    };
    let remove = |registration: &PushRegistration| {
        DurableChange::remove(Table::Push, key(account, &registration.key))
    };
    let changes: Vec<DurableChange> =
        new.map(put).into_iter().chain(removed.iter().map(remove)).collect();
    if !changes.is_empty() {
        durable.change(changes).await?;
    }
    Ok(())
}

fn key(account: &BareJid, key: &PushKey) -> Vec<u8> {
    let rest = [key.service.as_str().as_bytes(), &[0], key.node.as_bytes()].concat();
    key_of(account.as_str(), &rest)
}

fn encode(registration: &PushRegistration) -> Vec<u8> {
    postcard::to_stdvec(&registration.stored).expect("it has only fields that postcard knows")
}

fn decode(rest: &[u8], value: &[u8]) -> Option<PushRegistration> {
    let (service, node) = std::str::from_utf8(rest).ok()?.split_once('\0')?;
    let key = PushKey { service: Jid::parse(service).ok()?, node: node.into() };
    Some(PushRegistration { key, stored: postcard::from_bytes(value).ok()? })
}

fn unreadable() -> StoreError {
    StoreError { place: "push".into(), reason: "a registration cannot be read".into() }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn push_registration_row_format() {
        let mut wire_format = WireFormatTest::load("xep", "push");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        let service = Jid::parse("push.example.net").expect("an address");
        let options = "<x xmlns='jabber:x:data'/>".into();
        let stored = StoredPushRegistration {
            client: "phone".into(),
            options,
            registered_micros: 1_790_000_000_000_000,
        };
        let registration = PushRegistration { key: PushKey { service, node: "n".into() }, stored };
        let key = key(&account, &registration.key);
        wire_format.check_encoding("a key", &key);
        let rest = key.strip_prefix(b"romeo@example.org\0").expect("its account").to_vec();
        wire_format
            .check_codec("a registration", &registration, encode, |value| decode(&rest, value));
        wire_format.finish();
    }
}
