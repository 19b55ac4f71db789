//! Keeps a stopping node running while it may have the last copy of some data.
//!
//! The other nodes fetch their new shares by their usual comparisons as soon as a node begins to stop.
//! The stopping node asks those that stay what they have, until each of its rows, records and files is
//! on one of them. If it is the only node that goes, that is so at once, and it does not wait for
//! the third copies. If no node stays, the whole cluster stops, and each node keeps its data.
//! A joining node stays too, but it can take the data only once it serves.
//!
//! A node that has answered may be told to stop a moment later. That node then asks in turn, for all
//! that it has.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{NodeId, NodeName, NodeState};
use jabiru_cluster::protocol::Protocol;
use jabiru_cluster::services::{Codec, Service};
use jabiru_features::operator::text::counted;
use jabiru_store::copies::absent_nodes;
use jabiru_store::log::driver::ReplicatedLog;
use jabiru_store::log::keepers::{COPIES, KeeperNodes, is_going};
use jabiru_store::log::replication::is_settled;
use jabiru_util::backoff::Backoff;
use jabiru_util::info;
use jabiru_util::supervision::spawn;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::Admin;
use crate::nodes::hand_over::hand_over;

/// Asks a node what it has of the caller's data. With `true`, it first begins to compare its rows
/// with the caller's. The answer waits until the node's disk has all rows that have reached it, and is
/// `None` if the node is stopping too.
const KEPT_DATA: Service<bool, Option<KeptData>> =
    Service::new(87, "copies of a stopping node", Codec::POSTCARD, Codec::POSTCARD)
        .repeatable()
        .since(Protocol::V6);

/// The pauses between two questions. A comparison of equal rows takes only a few round trips.
const POLL_PAUSES: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// The pause after a count of files is at least so many times as long as the count.
const COUNT_PAUSE_FACTOR: u32 = 2;

/// When the log first says what this node waits for, and how often after that.
const FIRST_LOG_AFTER: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How often this node checks its own disk while it waits.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node waits if its own disk reports errors, or if only joining nodes stay. A full disk
/// can still be read, but a broken one cannot. A node counts as joining while its disk fails, and
/// for about ten seconds afterwards. This is an unmeasured default.
const FAILED_DISK_TIME_MAX: Duration = Duration::from_secs(20);

/// What a node has of the data of a stopping node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KeptData {
    has_rows: bool,
    archives: LogShare,
    mailboxes: LogShare,
}

/// What a node has of the records in one log of a stopping node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
enum LogShare {
    /// The node does not have this log.
    Off,
    #[default]
    Incomplete,
    /// The node has the records that it keeps if they are distributed across these nodes.
    Complete(KeeperNodes),
}

/// The data of which this node may have the last copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastCopies(Vec<String>);

impl LastCopies {
    fn unknown() -> Self {
        Self(vec!["some data".into()])
    }
}

impl fmt::Display for LastCopies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}

/// Returns when the nodes that stay have all data of this node, or no node stays. This node must be
/// in the state `Leaving`, and must have finished its writes.
///
/// # Errors
/// [`LastCopies`] at the `deadline`, or earlier if the disk of this node does not work, or if the only
/// nodes that may stay are out of reach or do not begin to serve.
pub async fn hand_over_last_copies(admin: &Admin, deadline: Instant) -> Result<(), LastCopies> {
    let mut left = LastCopies::unknown();
    let is_done = tokio::select! {
        biased;
        done = timeout_at(deadline, wait_for_other_nodes(admin, &mut left)) => done.is_ok(),
        () = wait_for_disk_fault(admin) => false,
    };
    let members = admin.cluster.members();
    let has_failed = if staying(&members).count() == 1 {
        // a node that is joining, frozen or cut off has not stopped, so the cluster goes on
        is_another_joining(&members)
            || admin.cluster.peers().iter().any(|peer| members.is_silent(peer.node.id))
    } else {
        !is_done
    };
    if has_failed { Err(left) } else { Ok(()) }
}

/// Whether other nodes stop or drain at the same time as this one.
pub fn do_others_go(admin: &Admin) -> bool {
    let members = admin.cluster.members();
    members.others().any(|other| is_going(&members, other))
}

/// This node, and the members that can take its data and are not going.
fn staying(members: &ClusterMembers) -> ClusterMembers {
    members.with_others(|other| is_settled(other) && !is_going(members, other))
}

fn is_another_joining(members: &ClusterMembers) -> bool {
    members.others().any(|other| other.state == NodeState::Joining)
}

/// Returns the members as soon as one of the others can take data, or `None` if none will.
async fn wait_for_a_taker(admin: &Admin) -> Option<Arc<ClusterMembers>> {
    let mut members = admin.cluster.watch_members();
    let is_decided = |members: &Arc<ClusterMembers>| {
        staying(members).count() > 1 || !is_another_joining(members)
    };
    let members = timeout(FAILED_DISK_TIME_MAX, members.wait_for(is_decided)).await.ok()?.ok()?;
    (staying(&members).count() > 1).then(|| Arc::clone(&members))
}

async fn wait_for_disk_fault(admin: &Admin) {
    let begin = Instant::now();
    loop {
        sleep(DISK_CHECK_INTERVAL).await;
        let mut logs = admin.logs().into_iter().flatten();
        let hangs =
            admin.durable.slow_commit().is_some() || logs.any(|log| log.slow_commit().is_some());
        if hangs || admin.store_error().is_some() && begin.elapsed() >= FAILED_DISK_TIME_MAX {
            return;
        }
    }
}

/// Keeps in `left` what the last check has found.
async fn wait_for_other_nodes(admin: &Admin, left: &mut LastCopies) {
    let mut comparing = BTreeSet::new();
    let mut pauses = POLL_PAUSES;
    let mut next_log = Instant::now() + FIRST_LOG_AFTER;
    while let Some(members) = wait_for_a_taker(admin).await {
        let staying = staying(&members);
        if members.version() < Protocol::V6 {
            return hand_over_beside_older_nodes(admin, &members).await;
        }
        let mut pause = pauses.next_pause();
        let mut missing = missing_rows_and_records(admin, &staying, &mut comparing).await;
        if missing.is_empty() {
            let begin = Instant::now();
            missing.extend(missing_files(admin, &staying).await);
            pause = pause.max(begin.elapsed() * COUNT_PAUSE_FACTOR);
        }
        if missing.is_empty() {
            let now = self::staying(&admin.cluster.members());
            if staying.others().all(|other| now.contains(other.node.id)) {
                return;
            }
            continue;
        }
        *left = LastCopies(missing);
        if Instant::now() >= next_log {
            next_log = Instant::now() + LOG_INTERVAL;
            info!(waiting = %left, "this node stops when other nodes have its data");
        }
        sleep(pause).await;
    }
}

/// Older nodes cannot tell what they have. If all keepers of some data may be going or gone, they are
/// asked to fetch their whole shares, as for a node that is removed.
async fn hand_over_beside_older_nodes(admin: &Admin, members: &ClusterMembers) {
    let going = members.iter().filter(|member| member.state != NodeState::Serving).count();
    if going + absent_nodes(&admin.cluster).len() >= COPIES {
        // this fails only if no node stays
        let _ = hand_over(admin).await;
    }
}

/// Names the kinds of data of which the staying nodes may lack a part. `comparing` has those that
/// have begun to compare their rows, by id and arrival.
async fn missing_rows_and_records(
    admin: &Admin,
    staying: &ClusterMembers,
    comparing: &mut BTreeSet<(NodeId, u64)>,
) -> Vec<String> {
    let logs = admin.logs();
    logs.iter().flatten().for_each(|log| log.report_missed_records());
    // Until the staying nodes have noted that they have the records, these would count as missing. This
    // disk may be the first to have that note, so it is read before the questions, which wait for theirs.
    let [needs_archives, needs_mailboxes] =
        logs.map(|log| log.is_some_and(|log| log.counts_on_others_than(staying)));
    let key = |member: &ClusterMember| (member.node.id, member.arrival);
    let calls = staying.others().map(|other| {
        (other, admin.cluster.call(KEPT_DATA, other.node.id, &!comparing.contains(&key(other))))
    });
    let mut answers = Vec::new();
    for (other, call) in Vec::from_iter(calls) {
        let kept = call.await.ok().flatten();
        comparing.extend(kept.as_ref().map(|_| key(other)));
        answers.push((&other.node.name, kept.unwrap_or_default()));
    }
    let mut missing = Vec::new();
    let takes_no_rows = |other: &ClusterMember| admin.has_other_time_than(other.node.id);
    if !answers.iter().any(|(_, kept)| kept.has_rows) && !staying.others().all(takes_no_rows) {
        missing.push("rows".to_owned());
    }
    let [archives, mailboxes] =
        logs.map(|log| log.is_some_and(|log| log.log().last_id().is_some()));
    if needs_archives
        || archives && !has_all_records(answers.iter().map(|(name, kept)| (*name, &kept.archives)))
    {
        missing.push("archives".to_owned());
    }
    if needs_mailboxes
        || mailboxes
            && !has_all_records(answers.iter().map(|(name, kept)| (*name, &kept.mailboxes)))
    {
        missing.push("offline messages".to_owned());
    }
    missing
}

/// Whether each record is in one of these shares. Also true if no node could take any.
fn has_all_records<'a>(shares: impl Iterator<Item = (&'a NodeName, &'a LogShare)>) -> bool {
    let mut among = Some(KeeperNodes::default());
    let mut complete = Vec::new();
    let mut has_log = false;
    for (name, share) in shares {
        has_log |= *share != LogShare::Off;
        if let LogShare::Complete(nodes) = share {
            among = among.and_then(|among| among.union(nodes));
            complete.push(name);
        }
    }
    !has_log || !complete.is_empty() && among.is_some_and(|all| all.has_keepers_among(&complete))
}

async fn missing_files(admin: &Admin, staying: &ClusterMembers) -> Option<String> {
    match admin.uploads.files_left_behind(staying).await {
        Ok(left) => (left.waiting > 0).then(|| counted(left.waiting, "file")),
        Err(error) => Some(format!("files ({})", error.reason)),
    }
}

impl Admin {
    /// The logs of the archives and of the mailboxes.
    fn logs(&self) -> [Option<&ReplicatedLog>; 2] {
        [self.router.archive().log(), self.modules.offline.mailboxes.log()]
    }

    /// Nodes whose clocks differ too much exchange no rows, so waiting for that would not help.
    fn has_other_time_than(&self, node: NodeId) -> bool {
        self.durable.clock_deviations().iter().any(|(other, _)| *other == node)
    }

    fn kept_data(&self, node: NodeId) -> Option<KeptData> {
        let has_rows = self.durable.has_caught_up_with(node) || self.has_other_time_than(node);
        let [archives, mailboxes] = self.logs().map(|log| match log {
            Some(log) => log.share_of(node).map_or(LogShare::Incomplete, LogShare::Complete),
            None => LogShare::Off,
        });
        let stays = self.cluster.members().is_home_candidate();
        stays.then_some(KeptData { has_rows, archives, mailboxes })
    }
}

pub(crate) fn serve(admin: &Arc<Admin>) {
    admin.cluster.serve(KEPT_DATA, admin, |admin, begins, reply| {
        let node = reply.from();
        if begins {
            admin.durable.start_catch_up(node);
        }
        spawn(async move {
            admin.durable.flush().await;
            reply.send(&admin.kept_data(node));
        });
    });
}

#[cfg(test)]
mod tests {
    use jabiru_cluster::members::zones::Zones;
    use jabiru_util::wire_format::WireFormatTest;

    use super::*;

    fn name(digit: char) -> NodeName {
        format!("n{digit}").parse().expect("a name")
    }

    #[test]
    fn records_are_handed_over_when_each_has_a_keeper_whose_share_is_complete() {
        // for n1, n2 and so on: the nodes among which it has its share, or `?` for none
        for (shares, expected, why) in [
            ("12345 12345 12345 12345", true, "one of five nodes stops"),
            ("12345 12345 12345 ?", true, "the previous node of a rolling restart is catching up"),
            ("12345 12345", false, "three of five nodes stop"),
            ("12 12345", false, "only n1 has fetched its new share"),
            ("12 ?", true, "n1 has everything"),
            ("1234 1234", true, "they have taken over from one of them"),
            ("?", false, "the only node that stays is new"),
            ("off", true, "it keeps no such records"),
        ] {
            let share = |text: &str| match text {
                "?" => LogShare::Incomplete,
                "off" => LogShare::Off,
                _ => LogShare::Complete(KeeperNodes::new(
                    text.chars().map(name).collect(),
                    &Zones::default(),
                )),
            };
            let all = Vec::from_iter(('1'..).map(name).zip(shares.split(' ').map(share)));
            let has_all = has_all_records(all.iter().map(|(name, share)| (name, share)));
            assert_eq!(has_all, expected, "{shares}: {why}");
        }
    }

    #[test]
    fn copies_of_a_stopping_node_keep_their_wire_format() {
        let zones = Zones::from_iter([(name('1'), "a".parse().expect("a zone"))]);
        let archives = LogShare::Complete(KeeperNodes::new(vec![name('1'), name('2')], &zones));
        let kept = KeptData { has_rows: true, archives, mailboxes: LogShare::Incomplete };
        let mut wire_format = WireFormatTest::load("admin", "copies of a stopping node");
        wire_format
            .check_encoding("topic, request and answer", &KEPT_DATA.sample(&true, &Some(kept)));
        wire_format.finish();
    }
}
