//! Binds an account that logs in with signed tokens (JWT) to one person. The claim that names the
//! account may be chosen by users, or be given to another person later. Only issuer and subject
//! identify a person (OpenID Connect Core §5.7), so those of the first login are stored.

use bytes::Bytes;
use jabiru_sasl::failure::SaslFailure;
use jabiru_store::change::{ChangeError, Precondition};
use jabiru_store::schema::Place;
use jabiru_store::table::OwnerTable;
use jabiru_util::{info, warn};
use jabiru_xmpp::jid::BareJid;

use crate::accounts::AccountStore;
use crate::auth::TokenIdentity;

/// The issuer and subject of each account, under the empty key. Without this row, the first person
/// with a token for the name would get the account.
pub(super) const IDENTITIES: OwnerTable<str, Bytes> =
    OwnerTable::of_accounts(19, "identities").stored_at(Place::shared(8, b"identity"));

impl AccountStore {
    /// Checks that `identity` is that of the account's first login. If this is the first login,
    /// stores it.
    ///
    /// # Errors
    /// The failure to report to the client.
    pub(super) async fn check_identity(
        &self,
        account: &BareJid,
        identity: &TokenIdentity,
    ) -> Result<(), SaslFailure> {
        let stored = async {
            if let Some(stored) = self.durable.load(account.as_str()).await?.get(&IDENTITIES, "")? {
                return Ok(Some(decode(&stored)));
            }
            let change = IDENTITIES.put(account.as_str(), "", &encode(identity).into());
            match self.durable.change([change.with_precondition(Precondition::Absent)]).await {
                Ok(_) => Ok(Some(Some(identity.clone()))),
                // another login was first
                Err(ChangeError::Exists) => Ok(self
                    .durable
                    .load(account.as_str())
                    .await?
                    .get(&IDENTITIES, "")?
                    .map(|row| decode(&row))),
                Err(error) => Err(error),
            }
        };
        match stored.await {
            Ok(Some(first)) if first.as_ref() == Some(identity) => Ok(()),
            Ok(Some(first)) => {
                warn!(
                    %account,
                    issuer = identity.issuer,
                    subject = identity.subject,
                    first_issuer = first.as_ref().map(|first| &first.issuer),
                    first_subject = first.as_ref().map(|first| &first.subject),
                    "login refused: the token has another issuer or subject than at the first login; \
                     if the account is to be theirs, run `jabiru user reset-identity` for it"
                );
                Err(SaslFailure::NotAuthorized)
            }
            // this node does not have the row of the other login yet
            Ok(None) => Err(SaslFailure::TemporaryAuthFailure),
            Err(error) => {
                info!(%account, %error, "login refused: issuer and subject cannot be read or stored");
                Err(SaslFailure::TemporaryAuthFailure)
            }
        }
    }

    /// Forgets the issuer and subject of an account, and revokes its login tokens. The next login
    /// sets them again. Returns whether any were stored.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    pub async fn reset_identity(&self, account: &BareJid) -> Result<bool, ChangeError> {
        let is_known = self.durable.load(account.as_str()).await?.get(&IDENTITIES, "")?.is_some();
        if is_known {
            self.revoke_tokens(account).await?;
        }
        // the other side of a split may have stored them
        if is_known || self.durable.may_be_stale() {
            self.durable.change([IDENTITIES.remove(account.as_str(), "")]).await?;
        }
        Ok(is_known)
    }
}

fn encode(identity: &TokenIdentity) -> Vec<u8> {
    postcard::to_vec(identity).expect("it has only fields that postcard knows")
}

/// `None` if the row is damaged. It then matches no token.
fn decode(stored: &[u8]) -> Option<TokenIdentity> {
    postcard::take_from_bytes(stored).ok().map(|(identity, _)| identity)
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn token_identity_rows_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("accounts", "identity");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        wire_format
            .check_encoding("a key", &IDENTITIES.remove(account.as_str(), "").stored_key()[1..]);
        let identity = TokenIdentity { issuer: "i".into(), subject: "s".into() };
        wire_format.check_codec("a person", &identity, encode, decode);
        wire_format.finish();
    }
}
