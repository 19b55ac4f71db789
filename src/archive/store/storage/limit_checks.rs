//! Remembers, across restarts, up to where the archives on this node were checked against their
//! limits. The next check takes only those that have grown since, or whose messages have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jabiru_router::archive::config::Config;
use jabiru_session_manager::per_domain::PerDomain;
use jabiru_store::engine::StoreError;
use jabiru_store::log::record::RecordId;
use jabiru_store::log::record_store::{RecordStore, StorePosition};
use jabiru_store::log::state_file::{read_state_file, replace_state_file};
use jabiru_util::compact::CompactCollect;
use serde::{Deserialize, Serialize};

use crate::store::storage::{ArchiveStorage, storage_error};

/// The file in the folder of the log. If it cannot be read, all archives are checked.
const FILE_NAME: &str = "checked-1";

/// The limits of a domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveLimits {
    keep_micros: u64,
    messages_max: usize,
}

/// The end of the log and the time of the deletion clock when a check began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckStart {
    pub(crate) position: StorePosition,
    micros: u64,
}

/// The last two checks, and the limits that they have applied.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LimitChecks {
    pub(crate) limits: BTreeMap<String, ArchiveLimits>,
    pub(crate) last: CheckStart,
    pub(crate) before_last: CheckStart,
}

/// The general limits, under the empty name, and those of the domains that have others.
pub(crate) fn limits_by_domain(settings: &PerDomain<Config>) -> BTreeMap<String, ArchiveLimits> {
    let limits_in = |config: &Config| ArchiveLimits {
        keep_micros: config.keep_micros(),
        messages_max: config.messages_max,
    };
    let general = limits_in(settings.general());
    let named = settings.named_values().map(|(name, config)| (name.to_owned(), limits_in(config)));
    named.filter(|(_, limits)| *limits != general).chain([(String::new(), general)]).collect_map()
}

impl ArchiveStorage {
    pub(crate) fn check_start(&self) -> Result<CheckStart, StoreError> {
        let position = self.open_log()?.log().position();
        Ok(CheckStart { position, micros: self.durable.deletion_time_micros() })
    }

    pub(crate) async fn limit_checks(self: &Arc<Self>) -> Option<LimitChecks> {
        let path = self.folder.join(FILE_NAME);
        let read = self.blocking("", move |_, _| read_state_file(&path).map_err(storage_error));
        postcard::from_bytes(&read.await.ok()??).ok()
    }

    pub(crate) async fn save_limit_checks(
        self: &Arc<Self>,
        checks: &LimitChecks,
    ) -> Result<(), StoreError> {
        let path = self.folder.join(FILE_NAME);
        let content = postcard::to_vec(checks).map_err(storage_error)?;
        self.blocking("", move |_, _| replace_state_file(&path, &content).map_err(storage_error))
            .await
    }

    /// The owners whose home node this is, and that have records from `since` on.
    pub(crate) async fn own_archives_since(
        self: &Arc<Self>,
        since: RecordId,
    ) -> Result<Vec<Box<str>>, StoreError> {
        let find = move |storage: &Self, _: &str| {
            let log = storage.open_log()?.log();
            let mut found = Vec::new();
            for owner in log.owners_within(&(since..RecordId::MAX))? {
                if storage.is_home(&owner) && log.bytes_from(&owner, since)? > 0 {
                    found.push(owner);
                }
            }
            Ok(found)
        };
        self.blocking("", find).await
    }

    /// The owners with messages that may have expired after `since` and before their files do, which
    /// stay for the longest time of all domains.
    pub(crate) async fn owners_expired_early(
        self: &Arc<Self>,
        limits: &BTreeMap<String, ArchiveLimits>,
        since: CheckStart,
    ) -> Result<BTreeSet<Box<str>>, StoreError> {
        let mut times: BTreeSet<u64> =
            limits.values().map(|limits| limits.keep_micros).collect_set();
        times.pop_last();
        let now = self.durable.deletion_time_micros();
        let find = move |storage: &Self, _: &str| {
            let mut owners = BTreeSet::new();
            for kept in times {
                let first_kept = |at: u64| RecordId::first_at(at.saturating_sub(kept));
                let expired = first_kept(since.micros)..first_kept(now);
                owners.append(&mut storage.open_log()?.log().owners_within(&expired)?);
            }
            Ok(owners)
        };
        self.blocking("", find).await
    }
}
