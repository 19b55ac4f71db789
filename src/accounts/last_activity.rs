//! Stores when each account was last online, and its last status text (XEP-0012).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jabiru_store::DurableTables;
use jabiru_store::change::{ChangeConfirmation, ChangeError, DurableChange};
use jabiru_store::engine::StoreError;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{OwnerTable, PostcardValue};
use jabiru_util::unix_time::{now_seconds, system_time};
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

/// The last activity of each account.
pub const LAST_ACTIVITY: OwnerTable<(), LastActivity> =
    OwnerTable::of_accounts(8, "last activities")
        .with_backup(BackupPolicy::RestoredAfterLoss("last activities"));

/// Maximum size of a status text, in bytes. A longer one is not stored. This is an unmeasured
/// default, chosen to be longer than typical status texts.
const STATUS_BYTES_MAX: usize = 1_023;

/// Reads and writes when each account was last online.
#[derive(Debug)]
pub struct LastSeen {
    durable: Arc<DurableTables>,
}

/// The time at which an account's last session ended, and the account's last status text. This type
/// is stored on disk, so add new fields only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastActivity {
    /// When the session ended, in seconds since 1970.
    seconds: u64,
    /// The status text of the last unavailable presence. Empty if it had none.
    pub status: String,
}

impl PostcardValue for LastActivity {}

impl LastActivity {
    /// Creates a record with the current time and this status text. A status text that is too long
    /// is left out.
    pub fn now(status: Option<String>) -> Self {
        let status = status.filter(|status| status.len() <= STATUS_BYTES_MAX).unwrap_or_default();
        Self { seconds: now_seconds(), status }
    }

    /// Creates a record with a time in seconds since 1970. A status text that is too long is cut.
    pub fn at(seconds: u64, status: &str) -> Self {
        Self { seconds, status: status[..status.floor_char_boundary(STATUS_BYTES_MAX)].into() }
    }

    /// The change that stores this record for `account`.
    pub fn to_change(&self, account: &BareJid) -> DurableChange {
        LAST_ACTIVITY.put(account.as_str(), &(), self)
    }

    /// When the account's last session ended.
    pub fn when(&self) -> SystemTime {
        system_time(Duration::from_secs(self.seconds))
    }
}

impl LastSeen {
    /// Creates a `LastSeen` that keeps its rows in `durable`.
    pub fn new(durable: Arc<DurableTables>) -> Self {
        Self { durable }
    }

    /// When the account was last online. `None` if it never was.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be read.
    pub fn get(&self, account: &BareJid) -> Result<Option<LastActivity>, StoreError> {
        self.durable.loaded(account.as_str())?.get(&LAST_ACTIVITY, &())
    }

    /// Stores when the account's last session ended, and its status text.
    ///
    /// # Errors
    /// [`ChangeError`] if the change cannot be stored.
    pub async fn note(
        &self,
        account: &BareJid,
        activity: &LastActivity,
    ) -> Result<ChangeConfirmation, ChangeError> {
        self.durable.change([activity.to_change(account)]).await
    }
}
