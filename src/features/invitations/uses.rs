//! Makes sure that an invitation is used only once, even if it is presented to several nodes at the
//! same time, or if a node is killed.
//!
//! Each use of an invitation is recorded in a new row, which contains the credentials of the new
//! account. All these rows are written through one node, their home node. If two clients use an
//! invitation at the same time, the home node accepts only the first row. The node that submitted
//! the row then creates the account. If that node is killed, the home node creates the account
//! instead (`Invites::run_maintenance`).
//!
//! A void use is one that no longer counts. A use becomes void if its account cannot be created,
//! for example because the username was taken in the meantime. The invitation can then be used
//! again, with a new row whose key has the next number. The use of a reusable invitation also
//! becomes void if its account was removed and the same username is registered again.

use std::collections::BTreeMap;

use bytes::Bytes;
use jabiru_accounts::accounts::ACCOUNTS;
use jabiru_sasl::credentials::Credentials;
use jabiru_store::change::{ChangeError, Precondition};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::{IndexTerms, Place};
use jabiru_store::table::GlobalTable;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::invitations::invitation::{Invitation, InvitationToken};
use crate::invitations::{Invites, REPEATABLE_SECONDS};

/// The uses of invitations, by their [`key`].
pub(super) const USES: GlobalTable<[u8], Bytes> = GlobalTable::global(33, "uses of invitations")
    .stored_at(Place::settings("uses of invitations"))
    .indexed(|row| IndexTerms::labels(InvitationUse::decode(row.value).map(|used| used.used_by)));

/// Maximum number of void uses ([`Progress::Void`]) of an invitation. At this limit, the invitation
/// is refused. For a reusable invitation, the uses are counted separately for each requested
/// username. This is an unmeasured default, chosen to be far more than would happen by accident.
const FAILED_USES_MAX: u8 = 16;

/// Progress of one use of an invitation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Progress {
    /// The account is being created.
    Begun,
    /// The account exists, but the inviter is not its contact yet.
    Created,
    /// The use is complete.
    Done,
    /// The use no longer counts, in one of two cases:
    /// - The account could not be created.
    /// - The account was removed, and its username is registered again with the same reusable
    ///   invitation.
    Void,
}

/// One use of an invitation, as it is stored.
///
/// Do not add fields. In a stored row, the encoded struct is followed by the SCRAM-SHA-512 keys of
/// `credentials`. A new field would be decoded from those bytes. To store more data, let
/// [`Self::encode`] append it at the very end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InvitationUse {
    /// Bare JID of the invited person. This is either a new account, or an existing one that has
    /// used the invitation to become the inviter's contact.
    pub(super) used_by: String,
    pub(super) progress: Progress,
    /// When the use began, in seconds since 1970.
    pub(super) began_at: u64,
    /// The credentials with which to create the account. They are removed once the account exists.
    /// Always `None` if the invitation was used only to add a contact.
    pub(super) credentials: Option<Credentials>,
}

/// A use of an invitation, and the key under which it is stored.
pub(super) struct StoredUse {
    pub(super) key: Vec<u8>,
    pub(super) content: InvitationUse,
}

/// Result of an attempt to use an invitation.
pub(super) enum InvitationClaim {
    /// The attempt has succeeded, and does not repeat an earlier request. Contains the record of
    /// the use, which has just been stored.
    New(StoredUse),
    /// The same account has used the invitation before, so the client is repeating its request.
    /// Contains the earlier use.
    Repeated(StoredUse),
    /// The invitation cannot be used. Either another account has used it, or the invitation has
    /// reached the limit of void uses (`FAILED_USES_MAX`).
    Refused,
}

impl InvitationUse {
    pub(super) fn decode(stored: &[u8]) -> Option<Self> {
        let (mut used, rest) = postcard::take_from_bytes::<Self>(stored).ok()?;
        if let Some(credentials) = &mut used.credentials {
            credentials.decode_sha512(rest);
        }
        Some(used)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut used = postcard::to_vec(self).expect("it has only fields that postcard knows");
        used.extend(self.credentials.iter().flat_map(Credentials::encode_sha512));
        used
    }

    /// Whether the client may still send its registration again with the same invitation. A client
    /// does that if it has received no answer. This is allowed for `REPEATABLE_SECONDS` after the
    /// first attempt.
    pub(super) fn may_be_repeated(&self) -> bool {
        now_seconds().saturating_sub(self.began_at) < REPEATABLE_SECONDS
    }
}

impl Invites {
    /// Claims an invitation for an account (`by`), and stores the use. A single-use invitation is
    /// refused if another account has already used it.
    ///
    /// For a registration, `by` is the new account, and `credentials` are stored with the use until
    /// that account exists. `credentials` is `None` if `by` already exists and only becomes a
    /// contact of the inviter.
    ///
    /// # Errors
    /// [`ChangeError`]: this use may or may not have been stored. The same account may try again.
    pub(super) async fn claim(
        &self,
        (invitation, token): (&Invitation, &InvitationToken),
        by: &BareJid,
        credentials: Option<Credentials>,
    ) -> Result<InvitationClaim, ChangeError> {
        let slot = if invitation.is_reusable { by.as_str() } else { "" };
        let progress = if credentials.is_some() { Progress::Begun } else { Progress::Done };
        let new = InvitationUse {
            used_by: by.to_string(),
            progress,
            began_at: now_seconds(),
            credentials,
        };
        for number in 0..FAILED_USES_MAX {
            let key = key(&token.invitation_id(), slot, number);
            let mut used = self.stored_use(&key)?;
            if used.is_none() {
                let change = USES.put(&key[..], &new.encode().into());
                match self.durable.change([change.with_precondition(Precondition::Absent)]).await {
                    Ok(_) => return Ok(InvitationClaim::New(StoredUse { key, content: new })),
                    Err(ChangeError::Exists) => {
                        // the row of the other use may not have reached this node yet
                        self.durable.flush().await;
                        used = self.stored_use(&key)?;
                    }
                    Err(error) => return Err(error),
                }
            }
            let used = used.ok_or(ChangeError::Conflict)?;
            match used.progress {
                Progress::Void => {}
                _ if used.used_by == by.as_str() => {
                    return Ok(InvitationClaim::Repeated(StoredUse { key, content: used }));
                }
                _ => return Ok(InvitationClaim::Refused),
            }
        }
        Ok(InvitationClaim::Refused)
    }

    /// Records the outcome of a registration with an invitation. Also removes the credentials from
    /// the stored row. They are no longer needed, because by now the account either exists or
    /// cannot be created.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(super) async fn store_progress(
        &self,
        StoredUse { key, content: used }: &StoredUse,
        progress: Progress,
    ) -> Result<(), ChangeError> {
        let used = InvitationUse { progress, credentials: None, ..used.clone() };
        let change = USES.put(&key[..], &used.encode().into());
        self.durable.change([change]).await.map(drop)
    }

    /// Returns the recorded use of the invitation `id`, ignoring void uses ([`Progress::Void`]).
    /// Returns `None` if there is no such use.
    ///
    /// For a reusable invitation, `slot` is the bare JID of the account whose use is wanted. For a
    /// single-use invitation, `slot` is empty.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn last_use(
        &self,
        id: &str,
        slot: &str,
    ) -> Result<Option<InvitationUse>, StoreError> {
        Ok(self.last_stored_use(id, slot)?.map(|stored_use| stored_use.content))
    }

    fn last_stored_use(&self, id: &str, slot: &str) -> Result<Option<StoredUse>, StoreError> {
        for number in 0..FAILED_USES_MAX {
            let key = key(id, slot, number);
            match self.stored_use(&key)? {
                Some(content) if content.progress != Progress::Void => {
                    return Ok(Some(StoredUse { key, content }));
                }
                Some(_) => {}
                None => break,
            }
        }
        Ok(None)
    }

    /// Lets a username be registered again with the same reusable invitation. If `account` was
    /// created with this invitation and has since been removed, that use of the invitation is
    /// marked as void.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(super) async fn void_use_of_removed_account(
        &self,
        token: &InvitationToken,
        account: &BareJid,
    ) -> Result<(), ChangeError> {
        let stored_use = self.last_stored_use(&token.invitation_id(), account.as_str())?;
        let Some(stored_use) = stored_use else { return Ok(()) };
        let is_created = matches!(stored_use.content.progress, Progress::Created | Progress::Done);
        if !is_created || self.accounts.exists(account)? {
            return Ok(());
        }
        // an account that does not exist here may be a new one whose row has not reached this node
        // yet
        let was_removed = !stored_use.content.may_be_repeated()
            || self.durable.load(account.as_str()).await?.stored_row(&ACCOUNTS, &())?.is_some();
        if was_removed {
            self.store_progress(&stored_use, Progress::Void).await?;
            // `claim` reads the row from this node's disk: wait until it is there
            self.durable.flush().await;
        }
        Ok(())
    }

    /// The accounts that have used each invitation, by the invitation's id.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(super) fn users_by_invitation(&self) -> Result<BTreeMap<String, Vec<String>>, StoreError> {
        let mut all = BTreeMap::<String, Vec<String>>::new();
        for (rest, stored) in self.durable.global().all(&USES)? {
            let used =
                InvitationUse::decode(&stored).filter(|used| used.progress != Progress::Void);
            let Some(used) = used else { continue };
            all.entry(String::from_utf8_lossy(invitation_id(&rest)).into_owned())
                .or_default()
                .push(used.used_by);
        }
        Ok(all)
    }

    fn stored_use(&self, key: &[u8]) -> Result<Option<InvitationUse>, StoreError> {
        let stored = self.durable.global().get(&USES, key)?;
        Ok(stored.and_then(|stored| InvitationUse::decode(&stored)))
    }
}

/// Builds the key under which one use of the invitation `id` is stored.
///
/// `slot` is empty for a single-use invitation. For a reusable invitation it is the bare JID of the
/// account that uses it, so that each account can use the invitation once. `number` counts the
/// earlier uses with the same `id` and `slot`, all of which are void ([`Progress::Void`]).
fn key(id: &str, slot: &str, number: u8) -> Vec<u8> {
    [id.as_bytes(), &[0], slot.as_bytes(), &[0, number]].concat()
}

/// Extracts the invitation's id from the key of a stored use. `rest` is the key without the prefix
/// `USES`.
pub(super) fn invitation_id(rest: &[u8]) -> &[u8] {
    rest.split(|byte| *byte == 0).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use jabiru_sasl::credentials::Iterations;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn invitation_use_row_format() {
        let mut wire_format = WireFormatTest::load("invites", "uses");
        wire_format
            .check_encoding("a key", &USES.remove(&key("0123456789ab", "", 1)).stored_key()[1..]);
        wire_format.check_encoding(
            "a key of one account",
            &USES.remove(&key("0123456789ab", "juliet@im", 0)).stored_key()[1..],
        );
        assert_eq!(invitation_id(b"0123456789ab\0\0\x01"), b"0123456789ab");
        let few = Iterations::try_from(4096).expect("allowed");
        let credentials = Credentials::from_password("x", [7; 16], few).expect("a password");
        let (used_by, began_at) = ("juliet@im".to_owned(), 1_790_000_000);
        let begun = InvitationUse {
            used_by,
            progress: Progress::Begun,
            began_at,
            credentials: Some(credentials),
        };
        wire_format.check_codec(
            "one that has begun",
            &begun,
            InvitationUse::encode,
            InvitationUse::decode,
        );
        for (name, progress) in
            [("created", Progress::Created), ("done", Progress::Done), ("void", Progress::Void)]
        {
            let used = InvitationUse { progress, credentials: None, ..begun.clone() };
            wire_format.check_codec(
                &format!("one that is {name}"),
                &used,
                InvitationUse::encode,
                InvitationUse::decode,
            );
        }
        wire_format.finish();
    }
}
