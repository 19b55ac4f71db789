//! Remembers failed logins of existing accounts on this node, in memory, so that an operator sees
//! why a user cannot log in.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use jabiru_cluster::handle::Cluster;
use jabiru_cluster::services::{Codec, Service};
use jabiru_util::compact::CompactSort;
use jabiru_util::unix_time::now_millis;
use jabiru_xmpp::jid::BareJid;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Asks a node for the failed logins of an account. JSON, so that later versions can add fields.
pub const FAILED_LOGINS: Service<String, Vec<FailedLogins>> =
    Service::new(51, "failed logins", Codec::TEXT, Codec::JSON);

/// Maximum number of accounts whose failed logins are remembered. When this limit is reached, a
/// quarter of the accounts are forgotten, starting with those that have gone longest without a
/// failure. A full table takes about 2 MB (not measured).
const ACCOUNTS_MAX: usize = 4_096;

/// Maximum number of `FailedLogins` records for one account. Each record is for one combination of
/// client address and reason. At this limit, a new record replaces the least recently updated one.
const CAUSES_MAX: usize = 4;

/// Limit for the gap between two failures in one `FailedLogins` record, in milliseconds. After at
/// least this long, a failure begins a new record, even with the same IP address and reason.
const COUNTED_TIME: u64 = 86_400_000;

/// Failed logins of one account from the same IP address and for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedLogins {
    /// IP address of the client.
    pub address: IpAddr,
    /// The reason why the logins failed, as in the log.
    pub reason: String,
    /// Number of failed logins.
    pub count: u64,
    /// Time of the first failed login in this record, in milliseconds since 1970.
    pub first: u64,
    /// Time of the latest failed login in this record, in milliseconds since 1970.
    pub last: u64,
}

/// The failed logins on this node, by account.
#[derive(Debug, Default)]
pub struct FailedByAccount(Mutex<HashMap<Box<str>, Vec<FailedLogins>>>);

impl FailedByAccount {
    /// Adds a failed login. `account` is the JID as the client has sent it, not yet normalised.
    pub fn note(&self, account: &str, address: IpAddr, reason: &str) {
        let Ok(account) = BareJid::parse(account) else { return };
        self.note_at(account.as_str(), address, reason, now_millis());
    }

    fn note_at(&self, account: &str, address: IpAddr, reason: &str, now: u64) {
        let mut accounts = self.0.lock();
        if accounts.len() >= ACCOUNTS_MAX && !accounts.contains_key(account) {
            let latest = |causes: &Vec<FailedLogins>| causes.iter().map(|cause| cause.last).max();
            let mut times: Vec<_> = accounts.values().map(latest).collect();
            let (_, limit, _) = times.select_nth_unstable(ACCOUNTS_MAX / 4);
            let limit = *limit;
            accounts.retain(|_, causes| latest(causes) > limit);
        }
        let causes = accounts.entry(account.into()).or_default();
        let is_same = |cause: &&mut FailedLogins| {
            cause.address == address
                && cause.reason == reason
                && now.saturating_sub(cause.last) < COUNTED_TIME
        };
        match causes.iter_mut().find(is_same) {
            Some(same) => (same.count, same.last) = (same.count.saturating_add(1), now),
            None => {
                causes.compact_sort_by_key(|cause| std::cmp::Reverse(cause.last));
                causes.truncate(CAUSES_MAX - 1);
                let reason = reason.to_owned();
                causes.push(FailedLogins { address, reason, count: 1, first: now, last: now });
            }
        }
    }

    /// The failed logins of an account on this node.
    pub fn of(&self, account: &str) -> Vec<FailedLogins> {
        let accounts = self.0.lock();
        accounts.get(account).cloned().unwrap_or_default()
    }
}

/// The failed logins of an account on all nodes, each with the name of its node, the latest first.
/// Nodes that do not answer in time are left out.
pub async fn find_on_all_nodes(
    cluster: &Arc<Cluster>,
    account: &BareJid,
) -> Vec<(String, FailedLogins)> {
    let mut all = Vec::new();
    for (node, failed) in cluster.call_all(FAILED_LOGINS, &account.to_string()).await {
        all.extend(failed.into_iter().flatten().map(|logins| (node.name.to_string(), logins)));
    }
    all.compact_sort_by_key(|(_, logins)| std::cmp::Reverse(logins.last));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_logins_are_counted_by_cause_and_take_limited_memory() {
        let failed = FailedByAccount::default();
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        for now in 1..=3 {
            failed.note_at("romeo@im", address(1), "not-authorized", now);
        }
        failed.note_at("romeo@im", address(1), "account-disabled", 4);
        let causes = failed.of("romeo@im");
        assert_eq!((causes[0].count, causes[0].first, causes[0].last), (3, 1, 3));
        assert_eq!((causes.len(), causes[1].count), (2, 1));
        for last in 0..100 {
            failed.note_at("romeo@im", address(last), "not-authorized", 5 + u64::from(last));
        }
        let causes = failed.of("romeo@im");
        assert_eq!(causes.len(), CAUSES_MAX);
        assert!(causes.iter().any(|cause| cause.address == address(99)));
        for number in 0..3 * ACCOUNTS_MAX as u64 {
            failed.note_at(&format!("u{number}@im"), address(1), "not-authorized", 200 + number);
        }
        assert!(failed.0.lock().len() <= ACCOUNTS_MAX);
        assert_eq!(failed.of(&format!("u{}@im", 3 * ACCOUNTS_MAX - 1)).len(), 1, "the last stays");
        assert_eq!(failed.of("romeo@im"), [], "the oldest goes");
    }
}
