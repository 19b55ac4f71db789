//! Binds an account that logs in with signed tokens (JWT) to one person. The claim that names the
//! account may be chosen by users, or be given to another person later. Only issuer and subject
//! identify a person (OpenID Connect Core §5.7), so those of the first login are stored.
//!
//! The row is in the table named `last`. Versions without it ignore the row, but delete it together
//! with the account.

use jabiru_sasl::failure::SaslFailure;
use jabiru_store::backup::TOKEN_IDENTITY;
use jabiru_store::change::{ChangeError, DurableChange, Precondition};
use jabiru_store::{Table, key_of};
use jabiru_util::{info, warn};
use jabiru_xmpp::jid::BareJid;

use crate::accounts::AccountStore;
use crate::auth::TokenIdentity;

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
            if let Some(stored) = self.durable.get(Table::Last, &key(account))? {
                return Ok(Some(decode(&stored)));
            }
            let change = DurableChange::put(Table::Last, key(account), encode(identity));
            match self.durable.change([change.with_precondition(Precondition::Absent)]).await {
                Ok(_) => Ok(Some(Some(identity.clone()))),
                // another login was first
                Err(ChangeError::Exists) => {
                    Ok(self.durable.get(Table::Last, &key(account))?.map(|row| decode(&row)))
                }
                Err(error) => Err(error),
            }
        };
        match stored.await {
            Ok(Some(first)) if first.as_ref() == Some(identity) => Ok(()),
            Ok(Some(first)) => {
                warn!(
                    %account, ?identity, ?first,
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
        if self.durable.get(Table::Last, &key(account))?.is_none() {
            return Ok(false);
        }
        self.revoke_tokens(account).await?;
        self.durable.change([DurableChange::remove(Table::Last, key(account))]).await?;
        Ok(true)
    }
}

fn key(account: &BareJid) -> Vec<u8> {
    key_of(account.as_str(), TOKEN_IDENTITY)
}

fn encode(identity: &TokenIdentity) -> Vec<u8> {
    postcard::to_stdvec(identity).expect("it has only fields that postcard knows")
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
        let mut wire_format = WireFormatTest::load("session_manager", "identity");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        wire_format.check_encoding("a key", &key(&account));
        let identity = TokenIdentity { issuer: "i".into(), subject: "s".into() };
        wire_format.check_codec("a person", &identity, encode, decode);
        wire_format.finish();
    }
}
