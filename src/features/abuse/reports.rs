//! Abuse reports (XEP-0377), which a user can attach to a request to block an address. The reports
//! are kept for the administrators.
//!
//! A new report is stored by the home node of the reporter's account. Each expired report is also
//! removed by a single node, but not necessarily the same one. That node is computed from the part
//! of the report's key that names the reporter.

use crate::operator::reach::Reach;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jabiru_store::DurableTables;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_store::schema::Place;
use jabiru_store::table::OwnerTable;
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::now_seconds;
use jabiru_xmpp::jid::{BareJid, Jid};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The reports of each reporter, by their ids. They outlast the reporter's account.
pub(super) const REPORTS: OwnerTable<str, Bytes> =
    OwnerTable::of_names(37, "abuse reports").stored_at(Place::settings("abuse reports of "));

/// Maximum number of reports that are kept from one reporter. At the limit, a new report replaces
/// the oldest one. This is an unmeasured default.
const REPORTS_PER_ACCOUNT_MAX: usize = 50;

/// Maximum number of reports per hour that are stored from one account. Further ones are dropped.
/// This is an unmeasured default, chosen to be enough for a person who blocks a wave of spam.
const HOURLY_MAX: usize = 20;

/// How long a report is kept: 90 days.
const RETENTION_SECONDS: u64 = 90 * 86_400;

/// Maximum length of the reporter's text in bytes; the rest is cut off.
const TEXT_BYTES_MAX: usize = 1_023;

/// Maximum length of the reason in bytes; the rest is cut off.
const REASON_BYTES_MAX: usize = 255;

/// Maximum number of offending messages that a report names; further ones are left out.
const STANZAS_MAX: usize = 20;

/// Maximum length in bytes of the `id` and of the `by` address in a stanza id (XEP-0359). A report
/// names the offending messages by their stanza ids. If either value is longer, the report is
/// stored without that stanza id.
const ID_BYTES_MAX: usize = 255;

/// Number of rows that [`AbuseReports::all`] reads from the store at a time.
const PAGE_ROWS: usize = 256;

/// Minimum time between two notifications to the administrators about the same reported address.
/// The command `jabiru reports` still lists every report. This is an unmeasured default.
const NOTIFY_AGAIN_AFTER: Duration = Duration::from_secs(3_600);

/// Limit for notifications to the administrators. In any period of length `NOTIFY_AGAIN_AFTER`,
/// this node notifies them about at most this many reported addresses. Reports about further
/// addresses cause no notification. This is an unmeasured default.
const NOTIFIED_ADDRESSES_MAX: usize = 30;

/// A report of abuse, in the form in which it is stored. New fields are only ever added at the end,
/// so that stored reports stay readable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbuseReport {
    /// When the report was made, in seconds since 1970.
    pub time: u64,
    /// The reported address.
    pub reported: String,
    /// The reason as a URN of XEP-0377, for example `urn:xmpp:reporting:spam`.
    pub reason: String,
    /// What the reporter has written; may be empty.
    pub text: String,
    /// The stanza ids (XEP-0359) of the reported messages, as pairs of the `by` address and the
    /// `id`.
    pub stanzas: Vec<(String, String)>,
}

/// A stored report, with its id and its reporter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredAbuseReport {
    /// The id by which an administrator removes the report.
    pub id: String,
    /// The account that has made the report.
    pub reporter: String,
    /// What was reported, and why.
    pub report: AbuseReport,
}

/// A page of reports, and the id of the first report on the next page. The id is `None` on the last
/// page.
pub type AbuseReportPage = (Vec<StoredAbuseReport>, Option<String>);

/// Stores the abuse reports of all accounts.
#[derive(Debug)]
pub struct AbuseReports {
    durable: Arc<DurableTables>,
    /// The reported addresses about which the administrators were notified, each with the time of
    /// the last notification.
    notified: Mutex<HashMap<String, Instant>>,
}

impl AbuseReport {
    /// Creates a report with the current time. `reason` and `text` are truncated if they are too
    /// long. Entries of `stanzas` with an overlong id are left out, and at most `STANZAS_MAX`
    /// entries are kept.
    pub fn new(reported: &Jid, reason: &str, text: &str, stanzas: Vec<(String, String)>) -> Self {
        let is_short = |(by, id): &(String, String)| by.len().max(id.len()) <= ID_BYTES_MAX;
        Self {
            time: now_seconds(),
            reported: reported.as_str().to_owned(),
            reason: truncate(reason.trim(), REASON_BYTES_MAX),
            text: truncate(text.trim(), TEXT_BYTES_MAX),
            stanzas: stanzas.into_iter().filter(is_short).take(STANZAS_MAX).collect(),
        }
    }

    /// The reason in a word: `spam`, `abuse` or `other`.
    pub fn reason_word(&self) -> &'static str {
        match self.reason.as_str() {
            "urn:xmpp:reporting:spam" => "spam",
            "urn:xmpp:reporting:abuse" => "abuse",
            _ => "other",
        }
    }

    fn decode(row: &[u8]) -> Option<Self> {
        postcard::take_from_bytes(row).ok().map(|(report, _)| report)
    }

    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("it has only fields that postcard knows")
    }
}

/// Truncates a text to at most `bytes_max` bytes, at a character boundary.
fn truncate(text: &str, bytes_max: usize) -> String {
    let ends = text.char_indices().map(|(at, char)| at + char.len_utf8());
    let end = ends.take_while(|end| *end <= bytes_max).last().unwrap_or(0);
    text.get(..end).unwrap_or_default().to_owned()
}

impl AbuseReports {
    pub(super) fn new(durable: Arc<DurableTables>) -> Self {
        Self { durable, notified: Mutex::default() }
    }

    /// Stores a report and returns its id. If the reporter has already made `HOURLY_MAX` reports in
    /// the last hour, stores nothing and returns `None`.
    ///
    /// Calls for the same reporter must not overlap. The caller must therefore run this method in
    /// the reporter's account queue, on the home node of that account.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn store(
        &self,
        reporter: &BareJid,
        report: &AbuseReport,
    ) -> Result<Option<String>, ChangeError> {
        let reporter = reporter.as_str();
        let rows = self.durable.load(reporter).await?.all(&REPORTS)?;
        let times = rows.iter().filter_map(|(_, row)| Some(AbuseReport::decode(row)?.time));
        let hour_ago = report.time.saturating_sub(3_600);
        if times.filter(|time| *time > hour_ago).count() >= HOURLY_MAX {
            return Ok(None);
        }
        // the id begins with the time, so that the rows are in the order of time
        let id = format!("{:010x}{:08x}", report.time, rand::random::<u32>());
        let mut changes = vec![REPORTS.put(reporter, &id, &report.encode().into())];
        let surplus = (rows.len() + 1).saturating_sub(REPORTS_PER_ACCOUNT_MAX);
        let old = rows.iter().take(surplus);
        changes.extend(old.map(|(id, _)| REPORTS.remove(reporter, id)));
        self.durable.change(changes).await.map(|_| Some(id))
    }

    /// All reports, the oldest first.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn all(&self) -> Result<Vec<StoredAbuseReport>, StoreError> {
        let (mut all, mut from) = (Vec::new(), Some(Vec::new()));
        while let Some(start) = from {
            let page = self.durable.scan_table_blocking(&REPORTS, &start, PAGE_ROWS)?;
            all.extend(page.rows.into_iter().filter_map(|(reporter, id, row)| {
                Some(StoredAbuseReport { id, reporter, report: AbuseReport::decode(&row)? })
            }));
            from = page.next;
        }
        Ok(sorted(all))
    }

    /// Returns a page of at most `limit` reports, oldest first. The page starts at the report whose
    /// id is `from`. If `from` is empty, it starts at the oldest report.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn page(&self, from: &str, limit: usize) -> Result<AbuseReportPage, StoreError> {
        Ok(page_of(self.within_reach()?, from, limit))
    }

    /// The report with this id, if the caller of the running action may see it.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn find(&self, id: &str) -> Result<Option<StoredAbuseReport>, StoreError> {
        Ok(self.within_reach()?.into_iter().find(|stored| stored.id == id))
    }

    /// The reports of the users whom the caller of the running action may see.
    fn within_reach(&self) -> Result<Vec<StoredAbuseReport>, StoreError> {
        let (mut all, reach) = (self.all()?, Reach::current());
        all.retain(|stored| reach.has(&stored.reporter));
        Ok(all)
    }

    /// Removes the reports with these ids, in order. If an id is unknown, stops there and returns
    /// that id. Returns `None` if all reports were removed.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub async fn remove<'a>(&self, ids: &'a [String]) -> Result<Option<&'a str>, ChangeError> {
        // read once for all ids, because the store has no index of them
        let all = self.within_reach()?;
        for id in ids {
            let Some(stored) = all.iter().find(|stored| stored.id == *id) else {
                return Ok(Some(id));
            };
            self.remove_row(stored).await?;
        }
        Ok(None)
    }

    async fn remove_row(
        &self,
        StoredAbuseReport { id, reporter, .. }: &StoredAbuseReport,
    ) -> Result<(), ChangeError> {
        self.durable.change([REPORTS.remove(reporter, id)]).await.map(drop)
    }

    /// Removes the expired reports for which this node is responsible. All reports of one reporter
    /// have the same responsible node: the home node of their common key prefix.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub(super) async fn remove_expired(&self) -> Result<(), ChangeError> {
        for stored in self.all()? {
            if stored.report.time.saturating_add(RETENTION_SECONDS)
                < self.durable.deletion_time_seconds()
                && self.durable.load(&stored.reporter).await?.is_home_node(&REPORTS)
            {
                self.remove_row(&stored).await?;
            }
        }
        Ok(())
    }

    /// Decides whether the administrators are to be notified of this report. If so, counts the
    /// notification against the rate limits and returns `true`. The caller then sends it.
    pub fn should_notify(&self, report: &AbuseReport, now: Instant) -> bool {
        let mut notified = self.notified.lock();
        notified.retain(|_, at| now.saturating_duration_since(*at) < NOTIFY_AGAIN_AFTER);
        let is_new =
            notified.len() < NOTIFIED_ADDRESSES_MAX && !notified.contains_key(&report.reported);
        if is_new {
            notified.insert(report.reported.clone(), now);
        }
        is_new
    }
}

fn sorted(mut all: Vec<StoredAbuseReport>) -> Vec<StoredAbuseReport> {
    all.compact_sort_by(|a, b| a.id.cmp(&b.id));
    all
}

/// The page of at most `limit` reports that begins with the id `from`. `all` must be sorted by id.
fn page_of(mut all: Vec<StoredAbuseReport>, from: &str, limit: usize) -> AbuseReportPage {
    all.drain(..all.partition_point(|stored| stored.id.as_str() < from));
    let next = all.get(limit).map(|stored| stored.id.clone());
    all.truncate(limit);
    (all, next)
}

#[cfg(test)]
mod tests {
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    #[test]
    fn report_row_format() {
        let mut wire_format = WireFormatTest::load("abuse", "reports");
        wire_format.check_encoding(
            "a key",
            &REPORTS.remove("romeo@example.org", "006ab14b0000000007").stored_key()[1..],
        );
        let report = AbuseReport {
            time: 1_790_000_000,
            reported: "spammer@example.net".into(),
            reason: "urn:xmpp:reporting:spam".into(),
            text: "again".into(),
            stanzas: vec![("romeo@example.org".into(), "1".into())],
        };
        wire_format.check_codec("a report", &report, AbuseReport::encode, AbuseReport::decode);
        wire_format.finish();
    }

    #[test]
    fn reports_are_listed_in_pages() {
        let jid = Jid::parse("a@b").expect("an address");
        let stored = |id: &str| StoredAbuseReport {
            id: id.to_owned(),
            reporter: "c@d".to_owned(),
            report: AbuseReport::new(&jid, "", "", Vec::new()),
        };
        let all = ["1", "2", "3"].map(stored).to_vec();
        let ids = |from: &str, limit: usize| {
            let (page, next) = page_of(all.clone(), from, limit);
            (page.into_iter().map(|stored| stored.id).collect::<String>(), next)
        };
        assert_eq!(ids("", 3), ("123".to_owned(), None));
        assert_eq!(ids("", 2), ("12".to_owned(), Some("3".to_owned())));
        assert_eq!(ids("3", 2), ("3".to_owned(), None));
        // the report at which the page begins was removed
        assert_eq!(ids("15", 1), ("2".to_owned(), Some("3".to_owned())));
        assert_eq!(ids("4", 1), (String::new(), None));
    }

    #[test]
    fn long_texts_are_truncated_between_characters() {
        assert_eq!(
            (truncate("añb", 2), truncate("añb", 3), truncate("añb", 9)),
            ("a".into(), "añ".into(), "añb".into())
        );
        let jid = Jid::parse("a@b").expect("an address");
        let stanzas = (0..30).map(|id| ("b".to_owned(), "x".repeat(id * 10))).collect();
        let report = AbuseReport::new(&jid, "?", &"ü".repeat(1_000), stanzas);
        assert_eq!(
            (report.text.len(), report.stanzas.len(), report.reason_word()),
            (1_022, 20, "other")
        );
    }
}
