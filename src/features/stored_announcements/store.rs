//! The stored announcements, and which of them each account has got.

use std::sync::Arc;

use jabiru_store::DurableTables;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::BackupPolicy;
use jabiru_store::table::{GlobalTable, OwnerTable, PostcardValue};
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::BareJid;
use serde::{Deserialize, Serialize};

/// The announcements by their ids. They are news, so a restore does not bring them back.
pub(super) const ANNOUNCEMENTS: GlobalTable<str, Announcement> =
    GlobalTable::global(174, "announcements").with_backup(BackupPolicy::Excluded);

/// The announcements that each account has got.
pub(super) const DELIVERED: OwnerTable<(), DeliveredIds> =
    OwnerTable::of_accounts(100, "delivered announcements").with_backup(BackupPolicy::Excluded);

/// Announcements with their ids, the oldest first.
pub(super) type Announcements = Arc<[(String, Announcement)]>;

/// An announcement as it is stored. New fields may only be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    /// The domain whose accounts get it; `None` for all.
    pub(super) domain: Option<String>,
    /// May be empty.
    pub(super) subject: String,
    pub(super) text: String,
    /// In milliseconds since 1970. Accounts that are created later do not get it.
    pub(super) created_millis: u64,
    /// In seconds since 1970.
    pub(super) expires_at: u64,
}

impl PostcardValue for Announcement {}

/// The ids of the announcements that an account has got, each with the time at which it expires.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeliveredIds(pub(super) Vec<(String, u64)>);

impl PostcardValue for DeliveredIds {}

impl Announcement {
    pub(super) fn is_expired(&self) -> bool {
        self.expires_at <= now_seconds()
    }

    /// Whether accounts of this domain still get it.
    pub(super) fn is_for(&self, domain: &str) -> bool {
        self.domain.as_ref().is_none_or(|own| own == domain) && !self.is_expired()
    }
}

/// All announcements, also those that have expired and are not removed yet.
pub(super) fn read_all(durable: &DurableTables) -> Result<Announcements, StoreError> {
    let mut all = durable.global().all(&ANNOUNCEMENTS)?;
    all.compact_sort_by_key(|(_, announcement)| announcement.created_millis);
    Ok(all.into())
}

/// Those of `all` that an account has yet to get, and the ids of those that it has got.
pub(super) async fn due_for<'a>(
    durable: &DurableTables,
    all: &'a Announcements,
    account: &BareJid,
) -> Result<(Vec<&'a (String, Announcement)>, DeliveredIds), StoreError> {
    let rows = durable.load(account.as_str()).await?;
    let delivered = rows.get(&DELIVERED, &())?.unwrap_or_default();
    let since = rows.incarnation()?.map_or(0, |incarnation| incarnation.created_millis());
    let due = all.iter().filter(|(id, announcement)| {
        announcement.is_for(account.domain())
            && since <= announcement.created_millis
            && !delivered.0.iter().any(|(delivered, _)| delivered == id)
    });
    Ok((due.collect(), delivered))
}

#[cfg(test)]
mod tests {
    use jabiru_store::table::RowValue;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn stored_announcement_row_format() {
        let mut wire_format = WireFormatTest::load("help_desk", "announcements");
        wire_format.check_encoding("a key", ANNOUNCEMENTS.remove("1a").stored_key());
        let announcement = Announcement {
            domain: Some("im".into()),
            subject: "a".into(),
            text: "b".into(),
            created_millis: 1_790_000_000_000,
            expires_at: 1_790_086_400,
        };
        let decode = |row: &[u8]| Announcement::from_row(row.to_vec().into());
        wire_format.check_codec(
            "an announcement",
            &announcement,
            |one| one.to_row().to_vec(),
            decode,
        );
        wire_format
            .check_encoding("a key of an account", DELIVERED.remove("juliet@im", &()).stored_key());
        let delivered = DeliveredIds(vec![("1a".into(), 1_790_086_400)]);
        wire_format.check_encoding("what it has got", &delivered.to_row());
        wire_format.finish();
    }
}
