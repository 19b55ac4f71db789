//! Changes of contacts that are stored, while the contact or the account's clients may not know yet.
//! The row is written with the change, and removed when its stanzas have arrived. If its node dies
//! before, the account's home node finishes the change.

use std::sync::Arc;

use bytes::Bytes;
use jabiru_cluster::node::NodeId;
use jabiru_cluster::support::hash::stable_hash;
use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeError, DurableChange};
use jabiru_store::schema::{Arrivals, BackupPolicy, IndexTerms};
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::handled_requests::{ChangeId, new_change_id};
use crate::subscription::SubscriptionState;

/// A key has the number of a [`ChangeKind`], and a hash of the contact's address and the stanzas.
pub const UNFINISHED: OwnerTable<[u8], UnfinishedChange> =
    OwnerTable::of_accounts(118, "unfinished changes of contacts")
        .with_backup(BackupPolicy::Excluded)
        .announcing(Arrivals::MissedRows)
        .indexed(|row| IndexTerms::time(Some(row.written_millis)));

/// What a change is about. A later change of the same kind and contact takes over the row, if its
/// stanzas make up for those of the earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The account's subscription to the contact.
    To,
    /// The contact's subscription to the account.
    From,
    /// The removal of the contact.
    Removal,
    /// Something that the contact or an operator has asked for.
    Requested,
    /// An operator sets this state, and its mirror image in the contact's roster.
    Mutual(SubscriptionState),
    /// The contact's request for a subscription, which the account's clients must be shown.
    PendingIn,
}

/// See the top of this file. New fields may only be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedChange {
    /// The process that makes the change.
    pub process: NodeId,
    /// Whose roster it is.
    pub account: BareJid,
    /// The contact.
    pub contact: BareJid,
    /// See [`ChangeKind`].
    pub kind: ChangeKind,
    /// The subscription stanzas for the contact.
    pub stanzas: Vec<Bytes>,
    /// By it an account of this server knows these stanzas if they come again.
    pub id: ChangeId,
}

impl PostcardValue for UnfinishedChange {}

impl UnfinishedChange {
    /// A change that this node makes.
    pub fn new(
        durable: &DurableTables,
        (account, contact): (&BareJid, &BareJid),
        kind: ChangeKind,
        stanzas: Vec<Bytes>,
    ) -> Self {
        let process = durable.cluster().me().id;
        let (account, contact) = (account.clone(), contact.clone());
        Self { process, account, contact, kind, stanzas, id: new_change_id() }
    }

    /// The same change with this id.
    #[must_use]
    pub fn with_id(self, id: ChangeId) -> Self {
        Self { id, ..self }
    }

    fn key(&self) -> Vec<u8> {
        let kind = match self.kind {
            ChangeKind::To => 0,
            ChangeKind::From => 1,
            ChangeKind::Removal => 2,
            ChangeKind::Requested => 3,
            ChangeKind::Mutual(_) => 4,
            ChangeKind::PendingIn => 5,
        };
        let stanzas = match self.kind {
            // each states the whole direction
            ChangeKind::To | ChangeKind::From => vec![u8::from(self.stanzas.is_empty())],
            _ => self.stanzas.concat(),
        };
        let hash = stable_hash(&[self.contact.as_str().as_bytes(), &stanzas].concat());
        format!("{kind}{hash:016x}").into_bytes()
    }

    /// Its row.
    pub fn row(&self) -> DurableChange {
        UNFINISHED.put(self.account.as_str(), &self.key(), self)
    }

    /// Removes its row, unless a later change has taken that over.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn finish(&self, durable: &Arc<DurableTables>) -> Result<(), ChangeError> {
        let owner = self.account.as_str();
        // two other disks may have confirmed the row
        durable.flush().await;
        let stored = durable.load(owner).await?.get(&UNFINISHED, &self.key())?;
        if stored.as_ref() == Some(self) {
            durable.change([UNFINISHED.remove(owner, &self.key())]).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    fn change(kind: ChangeKind, stanzas: &[&'static str]) -> UnfinishedChange {
        let [account, contact] = ["a@b", "c@d"].map(|jid| BareJid::parse(jid).expect("an address"));
        let stanzas = stanzas.iter().copied().map(Bytes::from).collect();
        UnfinishedChange { process: NodeId::new(1, 2), account, contact, kind, stanzas, id: 9 }
    }

    #[test]
    fn row_is_taken_over_only_by_a_change_that_makes_up_for_its_stanzas() {
        let from = |stanzas: &[_]| change(ChangeKind::From, stanzas).key();
        assert_eq!(from(&["unsubscribed"]), from(&["subscribed"]));
        assert_ne!(from(&["unsubscribed"]), from(&[]));
        let removal = |stanzas: &[_]| change(ChangeKind::Removal, stanzas).key();
        assert_ne!(removal(&["unsubscribed"]), removal(&["unsubscribe"]));
    }

    #[test]
    fn unfinished_changes_keep_their_format() {
        let change = change(ChangeKind::Mutual(SubscriptionState::None), &["p"]);
        let mut test = WireFormatTest::load("accounts", "unfinished changes of contacts");
        test.check_encoding("value", &postcard::to_vec(&change).expect("encoded"));
        let request =
            UnfinishedChange { kind: ChangeKind::PendingIn, stanzas: Vec::new(), ..change };
        test.check_encoding("request", &postcard::to_vec(&request).expect("encoded"));
        test.finish();
    }
}
