//! Login tokens for the devices of an account (XEP-0484). Each device's tokens are stored in a row
//! that is replicated to every node. So any node accepts a token, even if the node that issued it
//! has failed.
//!
//! Each token is stored with a fingerprint of the account's password at the time of issue. A
//! password change on any node therefore invalidates the token.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use jabiru_sasl::credentials::Credentials;
use jabiru_sasl::failure::SaslFailure;
use jabiru_sasl::hash::HashFunction;
use jabiru_sasl::token::{FastTokenLogin, TokenMechanism, TokenProof};
use jabiru_store::budget::{Payer, Purpose};
use jabiru_store::change::{ChangeConfirmation, ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::{BackupPolicy, Place};
use jabiru_store::table::{OwnerTable, RowValue};
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::{now_seconds, system_time};
use jabiru_util::{debug, info};
use jabiru_xmpp::jid::BareJid;
use rand::TryRng;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::accounts::AccountStore;

/// The tokens of each device, by its [`key`]. They are in no backup, because revoked tokens must not
/// become valid again.
pub(super) const LOGIN_TOKENS: OwnerTable<[u8], DeviceTokens> =
    OwnerTable::of_accounts(15, "login tokens")
        .stored_at(Place::shared(8, b"token "))
        .with_backup(BackupPolicy::Excluded);

/// Number of random bytes in a token.
const TOKEN_BYTES: usize = 24;

/// Timeout for writes that a login can succeed without, such as storing a new token. After the
/// timeout, the login continues. This is an unmeasured default.
const ISSUE_TIME_MAX: Duration = Duration::from_secs(1);

/// Maximum number of devices per account that can hold a token. When one more device gets a token,
/// the device with the earliest expiry loses its tokens. That device must then log in with the
/// password. This is an unmeasured default.
const DEVICES_MAX: usize = 64;

/// Divisor of a token's lifetime that gives the age for renewal. With 8, a token is replaced at the
/// first login after an eighth of its lifetime. So a device in regular use always has a token that
/// is far from expiring.
const RENEWED_AFTER: u32 = 8;

/// Number of a device's replaced tokens that are recognised. Older ones count as guesses. This is an
/// unmeasured default.
const REPLACED_MAX: usize = 4;

/// The tokens of one device (XEP-0484 §5.1). New fields may only be appended.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeviceTokens {
    /// A token that has been issued but not used yet. It replaces `current` when the client first
    /// uses it. Until then `current` stays valid too, because the client may never have received
    /// the new token.
    new: Option<LoginToken>,
    /// The token with which the client last logged in. `None` if it has not used any.
    current: Option<LoginToken>,
    /// The tokens that were last replaced, the latest first. A client that still has one is told to
    /// use the password (§4.2). They are stored behind the other fields, if there are any.
    #[serde(skip)]
    replaced: Vec<LoginToken>,
}

/// A login token as it is stored. New fields may only be appended.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LoginToken {
    secret: String,
    mechanism: TokenMechanism,
    /// When the token was issued, in seconds since 1970. The field `expires` has the same unit.
    issued: u64,
    expires: u64,
    /// Fingerprint of the account's credentials from the time when the token was issued. A new
    /// password has another fingerprint, and so invalidates the token.
    password: Vec<u8>,
    /// The highest login counter (`count` in XEP-0484) that the client has sent with this token.
    /// `None` if it has sent none. A proof with the same or a lower counter is refused, because it
    /// may be a replay.
    counter: Option<u64>,
}

/// A token as it is sent to its device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedLoginToken {
    /// The token itself, which is a secret.
    pub token: String,
    /// When the token expires.
    pub expires: SystemTime,
}

/// The stored token that matches a client's login proof.
#[derive(Debug, PartialEq, Eq)]
struct MatchedToken {
    secret: String,
    /// Whether the device's row must be written back, because this login has changed the stored
    /// tokens. Updating a token's login counter, which protects against replays, is also a change.
    is_changed: bool,
    /// Whether the token is so old that the device must get a new one (`RENEWED_AFTER`).
    is_due: bool,
}

impl std::fmt::Debug for LoginToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginToken").field("mechanism", &self.mechanism).finish_non_exhaustive()
    }
}

impl RowValue for DeviceTokens {
    fn to_row(&self) -> Bytes {
        self.encode().into()
    }

    /// A row that cannot be decoded counts as a device without tokens.
    fn from_row(stored: Bytes) -> Option<Self> {
        Some(Self::decode(&stored).unwrap_or_default())
    }
}

impl DeviceTokens {
    fn decode(stored: &[u8]) -> Option<Self> {
        let (device, rest) = postcard::take_from_bytes::<Self>(stored).ok()?;
        Some(Self { replaced: postcard::from_bytes(rest).unwrap_or_default(), ..device })
    }

    fn encode(&self) -> Vec<u8> {
        let encoded = if self.replaced.is_empty() {
            postcard::to_vec(self)
        } else {
            postcard::to_vec(&(self, &self.replaced))
        };
        encoded.expect("a token has only fields that postcard knows")
    }

    fn set_new(&mut self, new: Option<LoginToken>) {
        let unused = std::mem::replace(&mut self.new, new);
        self.note_replaced(unused);
    }

    fn note_replaced(&mut self, token: Option<LoginToken>) {
        if let Some(token) = token {
            self.replaced.insert(0, token);
            self.replaced.truncate(REPLACED_MAX);
        }
    }

    fn tokens(&self) -> impl Iterator<Item = &LoginToken> {
        self.new.iter().chain(&self.current)
    }

    /// When the last of the device's tokens expires, in seconds since 1970. 0 if the device has
    /// none.
    fn expires(&self) -> u64 {
        self.tokens().map(|token| token.expires).max().unwrap_or(0)
    }

    /// Finds the token that matches `proof`, and records its use. The first use of a new token
    /// invalidates the previous token.
    ///
    /// If the client sends a `count`, it must increase with each use of the token, to prevent
    /// replays. `password` is the fingerprint of the account's current credentials. `now` is in
    /// seconds since 1970.
    fn find(
        &mut self,
        proof: &TokenProof,
        count: Option<u64>,
        password: &[u8],
        now: u64,
    ) -> Result<MatchedToken, SaslFailure> {
        let is_matching =
            |token: &LoginToken| token.mechanism == proof.mechanism && proof.matches(&token.secret);
        let is_new = self.new.as_ref().is_some_and(is_matching);
        let mut found = if is_new { self.new.clone() } else { self.current.clone() };
        let token = match found.as_mut().filter(|token| is_matching(token)) {
            Some(token) => token,
            None if self.replaced.iter().any(is_matching) => {
                return Err(SaslFailure::CredentialsExpired);
            }
            None => return Err(SaslFailure::NotAuthorized),
        };
        if token.expires <= now || token.password != password {
            return Err(SaslFailure::CredentialsExpired);
        }
        if let Some(count) = count {
            if token.counter.is_some_and(|last| count <= last) {
                return Err(SaslFailure::NotAuthorized);
            }
            token.counter = Some(count);
        }
        let is_due = now.saturating_sub(token.issued)
            > token.expires.saturating_sub(token.issued) / u64::from(RENEWED_AFTER);
        let secret = token.secret.clone();
        let former = std::mem::replace(&mut self.current, found);
        if is_new {
            self.new = None;
            self.note_replaced(former);
        }
        Ok(MatchedToken { secret, is_changed: is_new || count.is_some(), is_due })
    }
}

impl LoginToken {
    fn generate(
        mechanism: TokenMechanism,
        credentials: &Credentials,
        now: u64,
        lifetime: Duration,
    ) -> Option<Self> {
        let mut random = [0; TOKEN_BYTES];
        rand::rngs::SysRng.try_fill_bytes(&mut random).ok()?;
        Some(Self {
            secret: URL_SAFE_NO_PAD.encode(random),
            mechanism,
            issued: now,
            expires: now.saturating_add(lifetime.as_secs()),
            password: credentials.fingerprint(),
            counter: None,
        })
    }

    fn to_issued(&self) -> IssuedLoginToken {
        let expires = system_time(Duration::from_secs(self.expires));
        IssuedLoginToken { token: self.secret.clone(), expires }
    }
}

impl AccountStore {
    /// Authenticates a login with a token. On success, returns the server's proof that it also
    /// knows the token, and possibly a new token. A new token is issued if the client requests one,
    /// or if the old token is due for renewal. `lifetime` is how long the new token is valid.
    ///
    /// # Errors
    /// The failure to report to the client.
    pub async fn redeem(
        &self,
        login: &FastTokenLogin,
        lifetime: Duration,
    ) -> Result<(Vec<u8>, Option<IssuedLoginToken>), SaslFailure> {
        let unreadable = |error: StoreError| {
            info!(%error, account = %login.account, "cannot read an account's login tokens");
            SaslFailure::TemporaryAuthFailure
        };
        let account = login.account.as_str();
        let rows = self.durable.load(account).await.map_err(unreadable)?;
        let credentials = self.token_credentials(&login.account).map_err(unreadable)?;
        let credentials = credentials.ok_or(SaslFailure::NotAuthorized)?;
        let key = key(&login.device);
        let device = rows.get(&LOGIN_TOKENS, &key).map_err(unreadable)?;
        let mut device = device.ok_or(SaslFailure::NotAuthorized)?;
        let now = now_seconds();
        let found = device.find(&login.proof, login.count, &credentials.fingerprint(), now)?;
        if credentials.is_disabled {
            return Err(SaslFailure::AccountDisabled);
        }
        self.confirm(&login.account).await?;
        let renewed = (found.is_due && !login.invalidates_token).then_some(login.proof.mechanism);
        let new = login.requested_token.or(renewed);
        let new =
            new.and_then(|mechanism| LoginToken::generate(mechanism, &credentials, now, lifetime));
        let change = match (login.invalidates_token, &new) {
            (true, _) => {
                // kept as expired, so that its client is told to use the password (XEP-0484 §4.2)
                device.current =
                    device.current.take().map(|token| LoginToken { expires: 0, ..token });
                device.set_new(new.clone());
                Some(LOGIN_TOKENS.put(account, &key, &device))
            }
            (false, _) => {
                if new.is_some() {
                    device.set_new(new.clone());
                }
                let is_changed = found.is_changed || new.is_some();
                is_changed.then(|| LOGIN_TOKENS.put(account, &key, &device))
            }
        };
        let must_be_stored = login.invalidates_token || login.count.is_some();
        let result = match change {
            Some(change) if must_be_stored => self.durable.change([change]).await.map(drop),
            Some(change) => within_login_time(self.durable.change([change])).await.map(drop),
            None => Ok(()),
        };
        let answer = login.proof.server_proof(&found.secret);
        match result {
            Ok(()) => Ok((answer, new.as_ref().map(LoginToken::to_issued))),
            // the use of the token was not stored, so the same proof would be accepted a second
            // time
            Err(error) if must_be_stored => {
                info!(%error, account = %login.account, "cannot store that a login token was used: the login is refused");
                Err(SaslFailure::TemporaryAuthFailure)
            }
            Err(error) => {
                debug!(%error, account = %login.account, "cannot store a new login token; trying again at the next login");
                Ok((answer, None))
            }
        }
    }

    /// Issues a token to a device that has authenticated. The device's previous token stays valid
    /// until the new token is used.
    ///
    /// Returns `None` if the new token cannot be stored in time. Also returns `None` if an external
    /// service, such as an LDAP directory, must check the account's password at every login.
    pub async fn issue_token(
        &self,
        account: &BareJid,
        device: &str,
        mechanism: TokenMechanism,
        lifetime: Duration,
    ) -> Option<IssuedLoginToken> {
        // without an outage time, the external service must be asked at each login
        if self.auth_service(account).is_some_and(|service| service.outage_time.is_zero()) {
            return None;
        }
        let issue = async {
            let credentials = self.token_credentials(account)?.ok_or(ChangeError::Missing)?;
            let now = now_seconds();
            let token = LoginToken::generate(mechanism, &credentials, now, lifetime);
            let token =
                token.ok_or_else(|| ChangeError::Store("cannot get random bytes".into()))?;
            let (key, mut rows) = (key(device), self.devices(account).await?);
            let tokens = rows.iter().position(|(other, _)| *other == key);
            let mut tokens = tokens.map(|index| rows.swap_remove(index).1).unwrap_or_default();
            tokens.set_new(Some(token.clone()));
            let mut changes = vec![LOGIN_TOKENS.put(account.as_str(), &key, &tokens)];
            // put the devices first whose tokens expire last
            rows.compact_sort_by_key(|(_, device)| std::cmp::Reverse(device.expires()));
            let now = self.durable.deletion_time_seconds();
            let remaining =
                rows.iter().take(DEVICES_MAX - 1).take_while(|(_, device)| device.expires() > now);
            let remaining = remaining.count();
            changes.extend(
                rows.drain(remaining..).map(|(key, _)| LOGIN_TOKENS.remove(account.as_str(), &key)),
            );
            within_login_time(self.durable.change(changes)).await?;
            Ok::<_, ChangeError>(token.to_issued())
        };
        let issue = Payer::scope(Some(Payer::new(account.as_jid(), Purpose::Accounts)), issue);
        issue.await.inspect_err(|error| info!(%account, %error, "cannot issue a login token")).ok()
    }

    /// Invalidates all login tokens of an account.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    pub async fn revoke_tokens(&self, account: &BareJid) -> Result<(), ChangeError> {
        self.durable.refresh(account.as_str()).await?;
        let rows = self.devices(account).await?.into_iter();
        let removals: Vec<DurableChange> =
            rows.map(|(key, _)| LOGIN_TOKENS.remove(account.as_str(), &key)).collect();
        if !removals.is_empty() {
            self.durable.change(removals).await?;
        }
        Ok(())
    }

    async fn devices(&self, account: &BareJid) -> Result<Vec<(Vec<u8>, DeviceTokens)>, StoreError> {
        self.durable.load(account.as_str()).await?.all(&LOGIN_TOKENS)
    }
}

/// Waits for `change` to be stored, but returns an error after `ISSUE_TIME_MAX` so that a login is
/// not delayed any longer. The change may still be stored after the timeout. That is harmless: at
/// worst, a token is stored that the client never receives.
pub(super) async fn within_login_time(
    change: impl Future<Output = Result<ChangeConfirmation, ChangeError>>,
) -> Result<ChangeConfirmation, ChangeError> {
    let late = |_| ChangeError::Store("storing takes too long".into());
    timeout(ISSUE_TIME_MAX, change).await.map_err(late)?
}

/// Returns the key of a device's row. The device name is hashed, because the client chooses it and
/// it may be long or contain private information.
fn key(device: &str) -> Vec<u8> {
    HashFunction::Sha256.digest(device.as_bytes())
}

#[cfg(test)]
mod tests {
    use jabiru_sasl::scram::ChannelBindings;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    const DAY: u64 = 86_400;

    fn token(secret: &str, issued: u64) -> LoginToken {
        LoginToken {
            secret: secret.into(),
            mechanism: TokenMechanism::None,
            issued,
            expires: issued + 16 * DAY,
            password: vec![1],
            counter: None,
        }
    }

    fn proof(secret: &str) -> TokenProof {
        let hash = HashFunction::Sha256.hmac(secret.as_bytes(), b"Initiator");
        let message = [b"romeo\0", &hash[..]].concat();
        TokenProof::read(&message, TokenMechanism::None, &ChannelBindings::default())
            .expect("a proof")
    }

    #[test]
    fn login_token_rows_keep_their_wire_format() {
        let mut wire_format = WireFormatTest::load("accounts", "tokens");
        let account = BareJid::parse("romeo@example.org").expect("an address");
        wire_format.check_encoding(
            "a key",
            &LOGIN_TOKENS.remove(account.as_str(), &key("d4565fa7")).stored_key()[1..],
        );
        let new = LoginToken { mechanism: TokenMechanism::EndPoint, ..token("b", 300) };
        let current = LoginToken { counter: Some(300), ..token("a", 300) };
        let device = DeviceTokens { new: Some(new), current: Some(current), replaced: Vec::new() };
        wire_format.check_codec("a device", &device, DeviceTokens::encode, DeviceTokens::decode);
        let device = DeviceTokens { replaced: Vec::from_iter(device.new.clone()), ..device };
        wire_format.check_codec(
            "with a replaced token",
            &device,
            DeviceTokens::encode,
            DeviceTokens::decode,
        );
        wire_format.finish();
    }

    #[test]
    fn new_login_token_replaces_the_old_one_when_it_is_used() {
        let both = || DeviceTokens {
            new: Some(token("b", DAY)),
            current: Some(token("a", 0)),
            replaced: Vec::new(),
        };
        let mut device = both();
        let found = device.find(&proof("a"), None, &[1], 2 * DAY).expect("still good");
        assert_eq!((found.is_changed, found.is_due), (false, false));
        assert_eq!(device, both(), "the client may not have received the new one");
        let found = device.find(&proof("b"), None, &[1], 4 * DAY).expect("good");
        assert_eq!((found.is_changed, found.is_due), (true, true));
        assert_eq!((&device.new, &device.current), (&None, &Some(token("b", DAY))));
        let result = device.find(&proof("a"), None, &[1], 4 * DAY);
        assert_eq!(result, Err(SaslFailure::CredentialsExpired));
    }

    #[test]
    fn invalid_login_token_is_refused_with_the_reason() {
        let check = |proof: &TokenProof, password: &[u8], now, failure: SaslFailure| {
            let mut device =
                DeviceTokens { new: None, current: Some(token("a", 0)), replaced: Vec::new() };
            assert_eq!(device.find(proof, None, password, now), Err(failure));
        };
        check(&proof("b"), &[1], 0, SaslFailure::NotAuthorized);
        check(&proof("a"), &[1], 16 * DAY, SaslFailure::CredentialsExpired);
        check(&proof("a"), &[2], 0, SaslFailure::CredentialsExpired);
        let other = LoginToken { mechanism: TokenMechanism::Exporter, ..token("a", 0) };
        let mut device = DeviceTokens { new: None, current: Some(other), replaced: Vec::new() };
        let found = device.find(&proof("a"), None, &[1], 0);
        assert_eq!(found, Err(SaslFailure::NotAuthorized), "of another mechanism");
    }

    #[test]
    fn counted_login_token_cannot_be_replayed() {
        let mut device =
            DeviceTokens { new: None, current: Some(token("a", 0)), replaced: Vec::new() };
        let mut try_count = |count| device.find(&proof("a"), count, &[1], 0).is_ok();
        assert!(try_count(Some(3)));
        assert!(!try_count(Some(3)) && !try_count(Some(2)));
        assert!(try_count(Some(4)));
    }
}
