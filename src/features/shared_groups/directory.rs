//! Keeps a copy of the shared groups from a company's LDAP directory (`[directory_groups]`). One
//! node of the cluster, called the home node of these groups, periodically reads them from the
//! directory and stores them in a replicated table. So all nodes have the same groups, even while
//! the directory does not answer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jabiru_accounts::auth::ServiceError;
use jabiru_accounts::shared_contacts::DirectoryFault;
use jabiru_cluster::node::NodeState;
use jabiru_store::change::ChangeError;
use jabiru_store::engine::StoreError;
use jabiru_util::aligned_sleep::aligned_sleep;
use jabiru_util::backoff::Backoff;
use jabiru_util::unix_time::{now_millis, now_seconds, since_1970};
use jabiru_util::{info, warn};
use jabiru_xmpp::jid::{BareJid, Domain};
use tokio::time::Instant;

use crate::shared_groups::SharedGroups;
use crate::shared_groups::definition::{GroupDefinitions, MEMBERS_MAX};
use crate::shared_groups::directory_reader::{DirectoryReading, READING_TIME_MAX, read_groups};
use crate::shared_groups::stored::{DIRECTORY, directory_read_at, directory_read_change};

/// How often a node checks whether it must read the directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after the first failed attempt to read the directory. It doubles with each further
/// failure, up to the configured interval. This is an unmeasured default.
const RETRY_MIN: Duration = Duration::from_secs(5);

/// Number of configured intervals without a successful read before all nodes try to read the
/// directory. Normally only the home node reads it. But the home node may be unable to reach the
/// directory, or may run a version of the server without this feature.
const TAKEOVER_INTERVALS: u32 = 3;

/// Time since the last read of the directory after which the stored groups count as abandoned. The
/// home node removes abandoned groups if its configuration has no `[directory_groups]`.
///
/// Another node may still have that section, and needs time to take over the reading. That node
/// waits up to three days: [`TAKEOVER_INTERVALS`] intervals of at most one day each. So this
/// constant must be longer than three days.
const ABANDONED_TIME: Duration = Duration::from_secs(4 * 86_400);

/// Why the stored groups could not be brought up to date with the directory.
#[derive(Debug, thiserror::Error)]
enum DirectoryUpdateError {
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error("they cannot be read from the store: {0}")]
    Store(#[from] StoreError),
    #[error("they cannot be stored: {0}")]
    Change(#[from] ChangeError),
    /// The directory of this domain returned no group with members, although it did earlier. Either
    /// the groups were removed, or this server has lost the permission to read them.
    #[error(
        "{0}: no group with members is found, but there were some: check that auth.ldap.bind_dn may read them. If there are to be none, name only the other domains in directory_groups.domains, or remove [directory_groups]"
    )]
    NoMembers(Domain),
}

impl SharedGroups {
    /// Keeps the groups of the directory up to date. Runs until the process ends.
    pub async fn follow_directory(self: Arc<Self>) {
        let started = Instant::now();
        let interval = self.directory.interval.get();
        let takeover_time = interval.saturating_mul(TAKEOVER_INTERVALS);
        let (mut next, mut retry) = (started, Backoff::new(RETRY_MIN.min(interval), interval));
        let mut logged_omissions = BTreeSet::new();
        let mut known_changes = None;
        loop {
            aligned_sleep(CHECK_INTERVAL).await;
            if Instant::now() < next {
                continue;
            }
            let is_read_within = |time| self.directory_age().is_some_and(|age| age < time);
            let is_neglected =
                || started.elapsed() >= takeover_time && !is_read_within(takeover_time);
            if !self.directory.is_on() {
                // keep the groups if rows were written since the last check. Another node may be in
                // the middle of storing groups for the first time, and it stores the time of its
                // read only at the end.
                let changes = self.directory_groups.changes();
                let is_unchanged = known_changes.replace(changes) == Some(changes);
                if is_unchanged && self.is_directory_home() && !is_read_within(ABANDONED_TIME) {
                    self.remove_directory_groups().await;
                }
                next = Instant::now() + interval;
                continue;
            }
            if !self.is_directory_home() && !is_neglected() {
                self.set_directory_fault(None);
                continue;
            }
            match self.update_from_directory(&mut logged_omissions).await {
                Ok(()) => {
                    self.set_directory_fault(None);
                    next = Instant::now() + interval;
                    retry.reset();
                }
                Err(error) => {
                    let pause = retry.next_pause();
                    warn!(%error, retry_seconds = pause.as_secs(), "cannot read the groups of the directory: the last known ones stay");
                    self.set_directory_fault(Some(error.to_string()));
                    next = Instant::now() + pause;
                }
            }
        }
    }

    fn set_directory_fault(&self, error: Option<String>) {
        let mut fault = self.directory_fault.lock();
        let now = now_millis();
        let since = fault.as_ref().map_or(now, |fault| fault.since);
        *fault = error.map(|error| DirectoryFault { error, since });
    }

    /// Whether this node is the home node of the directory's groups, and so must read the
    /// directory. Always `false` while this node is joining or leaving the cluster.
    fn is_directory_home(&self) -> bool {
        let cluster = self.durable.cluster();
        let (me, members) = (cluster.me().id, cluster.members());
        let state = members.get(me).map(|member| member.state);
        matches!(state, Some(NodeState::Serving | NodeState::Draining))
            && self.durable.global().is_home_node(&DIRECTORY)
    }

    /// How long ago a node last read the directory. `None` if no node has, or if the time cannot be
    /// read from the store.
    fn directory_age(&self) -> Option<Duration> {
        let read_at = Duration::from_secs(directory_read_at(&self.durable).ok()??);
        Some(since_1970(SystemTime::now()).saturating_sub(read_at))
    }

    /// Reads the groups from each domain's directory, and stores those that have changed. Warns
    /// about groups and members that were left out. `logged_omissions` holds the previous call's
    /// warnings, which are not repeated.
    ///
    /// # Errors
    /// [`DirectoryUpdateError`]. If one domain's directory cannot be read, the members from the
    /// other directories are still stored.
    async fn update_from_directory(
        &self,
        logged_omissions: &mut BTreeSet<String>,
    ) -> Result<(), DirectoryUpdateError> {
        let started = Instant::now();
        let reading = read_groups(&self.directory, self.accounts.auth_services()).await?;
        let seconds = started.elapsed().as_secs();
        let seconds_max = READING_TIME_MAX.as_secs();
        if seconds >= seconds_max / 2 {
            warn!(seconds, seconds_max, "the directory is slow to return its groups");
        }
        let before = self.directory_groups.read()?;
        let GroupsUpdate { after, omissions, is_useful, error } = plan_update(&before, reading);
        for omission in omissions.difference(logged_omissions) {
            warn!("groups of the directory: {omission}");
        }
        *logged_omissions = omissions;
        if before != after {
            self.directory_groups.save(&before, &after, None).await?;
            let members: usize = after.values().map(|group| group.accounts.len()).sum();
            info!(groups = after.len(), members, "the groups of the directory have changed");
        }
        if is_useful {
            // the time of the reading is written last, because all nodes use the former groups
            // until they have it (`RowsInUse`)
            self.durable.change([directory_read_change(Some(now_seconds()))]).await?;
        }
        error.map_or(Ok(()), Err)
    }

    /// Removes the groups of a directory that is no longer in the configuration.
    async fn remove_directory_groups(&self) {
        let removal = async {
            let before = self.directory_groups.read()?;
            if !before.is_empty() {
                self.directory_groups.save(&before, &GroupDefinitions::new(), None).await?;
                self.durable.change([directory_read_change(None)]).await?;
                info!("removed the groups of a directory that is no longer read");
            }
            Ok::<_, DirectoryUpdateError>(())
        };
        if let Err(error) = removal.await {
            warn!(%error, "cannot remove the groups of a directory that is no longer read");
        }
    }
}

/// The groups to store after the directory has been read: the result of [`plan_update`].
struct GroupsUpdate {
    /// The new groups.
    after: GroupDefinitions,
    /// Warnings for the log about skipped groups and members.
    omissions: BTreeSet<String>,
    /// Whether the directory's answer was usable for at least one domain. Only then does the caller
    /// update the time of the last successful read.
    is_useful: bool,
    /// Why a domain's directory could not be used. The group members from that domain stay as they
    /// were. If several domains have failed, only one error is kept. `None` if no domain has
    /// failed.
    error: Option<DirectoryUpdateError>,
}

/// Computes the groups to store after the directory has been read. `before` holds the groups that
/// are stored now.
///
/// The directory is read separately for each XMPP domain. A domain's accounts keep their stored
/// memberships in two cases:
/// - The read for that domain has failed.
/// - The read suddenly finds no members at all in that domain, which is probably a mistake.
fn plan_update(before: &GroupDefinitions, reading: DirectoryReading) -> GroupsUpdate {
    let DirectoryReading { groups: mut after, oversized, mut omissions, domains, failures, .. } =
        reading;
    let has_members = |groups: &GroupDefinitions, domain: &Domain| {
        let mut accounts = groups.values().flat_map(|group| group.accounts.keys());
        accounts.any(|jid| jid.domain() == domain.as_str())
    };
    for name in oversized {
        omissions.insert(format!(
            "{name:?} has more than {MEMBERS_MAX} members: it stays as it was, or is left out"
        ));
        if let Some(group) = before.get(&name) {
            after.insert(name, group.clone());
        }
    }
    let is_emptied = |domain: &Domain| has_members(before, domain) && !has_members(&after, domain);
    let (emptied, read): (Vec<Domain>, Vec<Domain>) = domains.into_iter().partition(is_emptied);
    for domain in emptied.iter().chain(failures.keys()) {
        keep_members(domain, before, &mut after);
    }
    let failures = failures.into_values().map(DirectoryUpdateError::Service);
    let error = failures.chain(emptied.into_iter().map(DirectoryUpdateError::NoMembers)).next();
    GroupsUpdate { after, omissions, is_useful: !read.is_empty(), error }
}

/// Undoes all changes to one domain's group members. In each group of `after`, the accounts of
/// `domain` are replaced with those that the group had in `before`.
fn keep_members(domain: &Domain, before: &GroupDefinitions, after: &mut GroupDefinitions) {
    let is_member = |jid: &BareJid| jid.domain() == domain.as_str();
    for group in after.values_mut() {
        group.accounts.retain(|jid, _| !is_member(jid));
    }
    for (name, former) in before {
        let members = former.accounts.iter().filter(|(jid, _)| is_member(jid));
        let mut members = members.map(|(jid, name)| (jid.clone(), name.clone())).peekable();
        if members.peek().is_none() {
            continue;
        }
        let group = after.entry(name.clone()).or_default();
        group.accounts.extend(members);
        if group.accounts.len() > MEMBERS_MAX {
            group.clone_from(former);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests [`plan_update`] with one group that has the members `before`. `found`: the members
    /// that were read from the directories. `domains`: the domains whose directories were read
    /// completely. `failing`: the domains whose directories could not be read. Returns the group's
    /// new members, and the error message up to its first colon; empty: there was no error.
    fn updated(
        before: &[&str],
        found: &[&str],
        domains: &[&str],
        failing: &[&str],
    ) -> (String, String) {
        let groups = |members: &[&str]| {
            let mut groups = GroupDefinitions::new();
            for member in members {
                groups.entry("Staff".into()).or_default().add(member.parse().expect("a member"));
            }
            groups
        };
        let domain = |name: &&str| Domain::parse(name).expect("a domain");
        let failure = |name: &&str| (domain(name), ServiceError::new("it is away"));
        let reading = DirectoryReading {
            groups: groups(found),
            domains: domains.iter().map(domain).collect(),
            failures: failing.iter().map(failure).collect(),
            ..DirectoryReading::default()
        };
        let update = plan_update(&groups(before), reading);
        let members = update.after.values().flat_map(|group| group.accounts.keys());
        let members: Vec<&str> = members.map(BareJid::as_str).collect();
        let error = update.error.map(|error| error.to_string()).unwrap_or_default();
        let error = error.split(':').next().unwrap_or_default();
        assert_eq!(update.is_useful, domains.iter().any(|name| *name != error));
        (members.join(" "), error.to_owned())
    }

    #[test]
    fn domain_without_members_keeps_its_former_ones() {
        let check =
            |before: &[&str], found: &[&str], domains: &[&str], after: &str, error: &str| {
                assert_eq!(updated(before, found, domains, &[]), (after.into(), error.into()));
            };
        check(&["x@a", "x@b"], &["y@a"], &["a", "b"], "x@b y@a", "b");
        check(&["x@a", "x@b"], &["y@a", "y@b"], &["a", "b"], "y@a y@b", "");
        check(&["x@a"], &["y@a"], &["a", "b"], "y@a", "");
        check(&["x@a"], &[], &["a"], "x@a", "a");
        // the other domain is no longer configured
        check(&["x@a", "x@b"], &["y@a"], &["a"], "y@a", "");
    }

    #[test]
    fn domain_whose_directory_fails_keeps_its_members() {
        // the directory failed after some of its groups had been read
        let (after, error) = updated(&["x@a", "x@b"], &["y@a", "z@b"], &["a"], &["b"]);
        assert_eq!((&*after, &*error), ("x@b y@a", "it is away"));
    }
}
