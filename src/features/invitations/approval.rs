//! Registrations that wait for the approval of an administrator. When a registration is accepted,
//! the account is created with the password that the user has chosen. Until then, a login with the
//! right password fails as for a disabled account.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jabiru_host::thread::spawn_blocking;
use jabiru_sasl::credentials::Credentials;
use jabiru_store::change::{ChangeError, DurableChange, Precondition};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::Place;
use jabiru_store::table::GlobalTable;
use jabiru_util::info;
use jabiru_util::unix_time::{now_seconds, system_time};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

use crate::invitations::Invites;
use crate::invitations::registration::{Applicant, RegisterError, RegistrationOutcome};

/// The registrations that need approval, by account.
pub(super) const REGISTRATIONS: GlobalTable<str, Bytes> =
    GlobalTable::global(34, "registrations").stored_at(Place::settings("registrations"));

/// Maximum number of registrations that wait for approval; further ones are refused. This is an
/// unmeasured default, chosen to be more than an administrator would review.
const PENDING_MAX: usize = 1_000;

/// How long a registration is kept after the user has requested the account, whether or not an
/// administrator has decided about it.
const RETENTION: Duration = Duration::from_secs(30 * 86_400);

/// The administrator's decision about a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Decision {
    /// No decision yet.
    Pending,
    Accepted,
    Refused,
}

/// A registration as it is stored.
///
/// Do not add fields. In a stored row, the encoded struct is followed by the SCRAM-SHA-512 keys of
/// `credentials`. A new field would be decoded from those bytes. To store more data, let
/// [`Self::encode`] append it at the very end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RegistrationRow {
    decision: Decision,
    /// The client's IP address.
    address: String,
    /// When the account was requested, in seconds since 1970.
    requested_at: u64,
    /// Credentials for the account; `None` after the account was created.
    credentials: Option<Credentials>,
}

/// A registration that waits for an administrator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnapprovedRegistration {
    /// Bare JID of the wanted account.
    pub account: String,
    /// The IP address from which the account was requested.
    pub address: String,
    /// When the account was requested.
    pub since: SystemTime,
}

impl RegistrationRow {
    fn decode(stored: &[u8]) -> Option<Self> {
        let (mut row, rest) = postcard::take_from_bytes::<Self>(stored).ok()?;
        if let Some(credentials) = &mut row.credentials {
            credentials.decode_sha512(rest);
        }
        Some(row)
    }

    fn encode(&self) -> Vec<u8> {
        let mut row = postcard::to_vec(self).expect("it has only fields that postcard knows");
        row.extend(self.credentials.iter().flat_map(Credentials::encode_sha512));
        row
    }

    fn is_pending(&self) -> bool {
        self.decision == Decision::Pending && !self.is_expired()
    }

    fn is_expired(&self) -> bool {
        self.is_expired_at(now_seconds())
    }

    fn is_expired_at(&self, now: u64) -> bool {
        self.requested_at + RETENTION.as_secs() < now
    }
}

impl Invites {
    /// Stores a new registration, which then waits for an administrator's decision.
    ///
    /// If the client repeats an earlier registration with the same username and password, nothing
    /// is stored, and the result is the state of the earlier registration.
    pub(super) async fn request_approval(
        &self,
        applicant: Applicant<'_>,
    ) -> Result<RegistrationOutcome, RegisterError> {
        let Applicant { account, password, .. } = applicant;
        let row = self.registration_row(account)?;
        // an expired registration does not count, but its row may not be removed yet
        let precondition = if row.is_some() { Precondition::Any } else { Precondition::Absent };
        let known = row.filter(|row| !row.is_expired());
        let stored = self.accounts.credentials(account)?;
        let exists = stored.is_some();
        let (credentials, decision) = match (known, stored) {
            (None, Some(_)) => return Err(RegisterError::Taken),
            // a registration without credentials was accepted, and its account has been removed
            // since
            (None | Some(RegistrationRow { credentials: None, .. }), None) => {
                return self.store_registration(applicant, precondition).await;
            }
            (Some(row), Some(stored)) => (stored, row.decision),
            (Some(RegistrationRow { credentials: Some(credentials), decision, .. }), None) => {
                (credentials, decision)
            }
        };
        // the password shows whether the client repeats its registration, or another person wants
        // the same username
        let password = zeroize::Zeroizing::new(password.to_owned());
        let is_same = spawn_blocking(move || credentials.matches(&password)).await;
        match decision {
            _ if !is_same.unwrap_or(false) => Err(RegisterError::Taken),
            _ if exists => Ok(RegistrationOutcome::Created),
            Decision::Refused => Err(RegisterError::Refused),
            Decision::Pending | Decision::Accepted => {
                Ok(RegistrationOutcome::AwaitsApproval(false))
            }
        }
    }

    async fn store_registration(
        &self,
        applicant: Applicant<'_>,
        precondition: Precondition,
    ) -> Result<RegistrationOutcome, RegisterError> {
        if self.pending_registrations()?.len() >= PENDING_MAX {
            return Err(RegisterError::TooManyPending);
        }
        let credentials = Some(self.accounts.hash(applicant.password).await?);
        let address = applicant.address.to_canonical().to_string();
        let row = RegistrationRow {
            decision: Decision::Pending,
            credentials,
            address,
            requested_at: now_seconds(),
        };
        let change = REGISTRATIONS.put(applicant.account.as_str(), &row.encode().into());
        match self.durable.change([change.with_precondition(precondition)]).await {
            Ok(_) => Ok(RegistrationOutcome::AwaitsApproval(true)),
            Err(ChangeError::Exists) => Err(RegisterError::Taken),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the credentials of an account that is waiting for approval, so that a login attempt
    /// can be checked against them. Returns `None` if the account is not waiting for approval.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn pending_credentials(
        &self,
        account: &BareJid,
    ) -> Result<Option<Credentials>, StoreError> {
        if !self.policy(account.domain()).needs_approval {
            return Ok(None);
        }
        Ok(self
            .registration_row(account)?
            .filter(RegistrationRow::is_pending)
            .and_then(|row| row.credentials))
    }

    /// The registrations that wait for an administrator, ordered by account.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn pending_registrations(&self) -> Result<Vec<UnapprovedRegistration>, StoreError> {
        let registration = |(account, stored): (String, Bytes)| {
            let row = RegistrationRow::decode(&stored).filter(RegistrationRow::is_pending)?;
            Some(UnapprovedRegistration {
                account,
                address: row.address,
                since: system_time(Duration::from_secs(row.requested_at)),
            })
        };
        Ok(self
            .durable
            .global()
            .all(&REGISTRATIONS)?
            .into_iter()
            .filter_map(registration)
            .collect())
    }

    /// Accepts a registration and creates its account. Returns `None` if no registration of this
    /// account waits for approval.
    ///
    /// # Errors
    /// [`RegisterError`].
    pub async fn accept(&self, account: &BareJid) -> Result<Option<()>, RegisterError> {
        let Some(row) = self.registration_row(account)?.filter(RegistrationRow::is_pending) else {
            return Ok(None);
        };
        if let Some(credentials) = &row.credentials {
            self.create_account(account, credentials).await?;
        }
        let row = RegistrationRow { credentials: None, ..row };
        self.store_decision(account, row, Decision::Accepted).await?;
        info!(%account, "registration accepted");
        Ok(Some(()))
    }

    /// Refuses a registration. Returns `None` if no registration of this account waits for
    /// approval.
    ///
    /// # Errors
    /// [`RegisterError`].
    pub async fn refuse(&self, account: &BareJid) -> Result<Option<()>, RegisterError> {
        let Some(row) = self.registration_row(account)?.filter(RegistrationRow::is_pending) else {
            return Ok(None);
        };
        self.store_decision(account, row, Decision::Refused).await?;
        info!(%account, "registration refused");
        Ok(Some(()))
    }

    async fn store_decision(
        &self,
        account: &BareJid,
        row: RegistrationRow,
        decision: Decision,
    ) -> Result<(), ChangeError> {
        let row = RegistrationRow { decision, ..row };
        let change = REGISTRATIONS.put(account.as_str(), &row.encode().into());
        self.durable.change([change]).await.map(drop)
    }

    fn registration_row(&self, account: &BareJid) -> Result<Option<RegistrationRow>, StoreError> {
        let stored = self.durable.global().get(&REGISTRATIONS, account.as_str())?;
        Ok(stored.and_then(|stored| RegistrationRow::decode(&stored)))
    }

    /// Returns the change that removes the registration of an account, if it has one that was
    /// requested until the time `until`, in seconds since 1970.
    pub(super) fn registration_removal(
        &self,
        account: &BareJid,
        until: u64,
    ) -> Result<Option<DurableChange>, StoreError> {
        let row = self.registration_row(account)?.filter(|row| row.requested_at <= until);
        Ok(row.map(|_| REGISTRATIONS.remove(account.as_str())))
    }

    /// Returns changes that remove all expired registrations, whether or not an administrator has
    /// decided about them.
    pub(super) fn expired_registrations(&self) -> Result<Vec<DurableChange>, StoreError> {
        let rows = self.durable.global().all(&REGISTRATIONS)?.into_iter();
        let now = self.durable.deletion_time_seconds();
        let old = rows.filter(|(_, stored)| {
            RegistrationRow::decode(stored).is_some_and(|row| row.is_expired_at(now))
        });
        Ok(old.map(|(account, _)| REGISTRATIONS.remove(&account)).collect())
    }
}

#[cfg(test)]
mod tests {
    use jabiru_sasl::credentials::Iterations;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn registration_row_format() {
        let mut wire_format = WireFormatTest::load("invites", "registrations");
        wire_format.check_encoding("a key", &REGISTRATIONS.remove("juliet@im").stored_key()[1..]);
        let few = Iterations::try_from(4096).expect("allowed");
        let credentials = Credentials::from_password("x", [7; 16], few).expect("a password");
        let (address, requested_at) = ("192.0.2.1".to_owned(), 1_790_000_000);
        for (name, decision) in [
            ("waits", Decision::Pending),
            ("was accepted", Decision::Accepted),
            ("was refused", Decision::Refused),
        ] {
            let credentials = (decision != Decision::Accepted).then(|| credentials.clone());
            let address = address.clone();
            let row = RegistrationRow { decision, credentials, address, requested_at };
            wire_format.check_codec(
                &format!("one that {name}"),
                &row,
                RegistrationRow::encode,
                RegistrationRow::decode,
            );
        }
        wire_format.finish();
    }
}
