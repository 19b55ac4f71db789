//! Saves the `absence_ledger` in a file, and compares it with the ledgers of returning nodes to find *debts*:
//! periods that need a round. It uses no table, because an isolated node may not reach its database.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use jabiru_cluster::members::ClusterMembers;
use jabiru_cluster::node::{ClusterNode, NodeId, NodeName};
use jabiru_cluster::services::{Codec, Service};
use jabiru_host::fs;
use jabiru_host::thread::spawn_blocking;
use jabiru_store::copies::absent_nodes;
use jabiru_store::log::state_file::{read_state_file, replace_state_file};
use jabiru_util::supervision::spawn;
use jabiru_util::warn;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::absence_ledger::{Absence, Ledger, Testimony, leaves_without_serving};
use crate::RouterRef;
use crate::archive::period::Period;
use crate::extension::Modules;

pub(super) const COMPARE: Service<Testimony, Testimony> =
    Service::new(143, "absences of nodes", Codec::POSTCARD, Codec::POSTCARD).repeatable();

/// The file in the data directory that has the `Ledger`. Change the name when the format changes.
const FILE_NAME: &str = "absences-1";

/// How often the record of absences is updated and saved, unless it is empty.
const INTERVAL: Duration = Duration::from_secs(1);

/// Pause before a member that has not answered is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// This node's record of the times in which it ran without other nodes, and the tasks that keep it current.
#[derive(Debug)]
pub(super) struct Separations {
    router: RouterRef,
    modules: Arc<Modules>,
    ledger: Mutex<Ledger>,
    /// The membership as last recorded in `ledger`. Lock this before `ledger`.
    members: Mutex<Arc<ClusterMembers>>,
    asked: Mutex<BTreeSet<NodeId>>,
    /// Nodes that have reconnected to others, but not yet to this node. Cleared when the members change.
    announced: Mutex<BTreeSet<NodeId>>,
    has_worked: AtomicBool,
    /// Whether this node had another name when it saved `ledger`: see [`Self::take_over_absences`].
    has_former_name: AtomicBool,
    /// The log's count of restored archive files, as `tend` last saw it. If it changes, all rounds run again.
    restored_count: AtomicUsize,
    pub(super) is_only_node: AtomicBool,
    has_changed: Notify,
    has_debts: Notify,
    /// Wakes the callers of [`Self::open_period`].
    comparisons: Notify,
}

/// The absences that this node recorded under its former name. Another node has that name now.
#[derive(Debug)]
pub struct FormerAbsences {
    absences: Vec<Absence>,
    /// When this process has started.
    until: u64,
}

fn read_ledger(path: &Path) -> Ledger {
    let ledger = match read_state_file(path) {
        Ok(None) if !fs::exists(path) => Ok(Ledger::default()),
        Ok(content) => content
            .and_then(|content| postcard::from_bytes(&content).ok())
            .ok_or_else(|| io::Error::other("the file is damaged")),
        Err(error) => Err(error),
    };
    ledger.unwrap_or_else(|error| {
        warn!(%error, path = %path.display(), "cannot read a file: clients may lack messages from a split");
        Ledger::default()
    })
}

impl Separations {
    pub(super) fn new(router: &RouterRef, modules: &Arc<Modules>) -> Arc<Self> {
        Arc::new(Self {
            router: router.clone(),
            modules: Arc::clone(modules),
            ledger: Mutex::new(read_ledger(&modules.data_dir.join(FILE_NAME))),
            members: Mutex::new(Arc::new(modules.cluster.members().with_others(|_| false))),
            asked: Mutex::default(),
            announced: Mutex::default(),
            has_worked: AtomicBool::new(false),
            has_former_name: AtomicBool::new(false),
            restored_count: AtomicUsize::new(0),
            is_only_node: AtomicBool::new(false),
            has_changed: Notify::new(),
            has_debts: Notify::new(),
            comparisons: Notify::new(),
        })
    }

    pub(super) fn serve(self: &Arc<Self>) {
        self.modules.cluster.serve_async(COMPARE, self, |this, theirs| async move {
            let ours = this.testimony().await;
            let now = this.modules.cluster_micros();
            for period in ours.periods_apart(&theirs, now) {
                this.change(|ledger| ledger.owe(&theirs.node, period, now));
            }
            ours
        });
    }

    fn change<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger.lock();
        let result = change(&mut ledger);
        self.publish(&ledger);
        self.has_changed.notify_one();
        self.has_debts.notify_one();
        result
    }

    fn publish(&self, ledger: &Ledger) {
        let sessions = &self.modules.sessions;
        sessions.remember_more_ids(*ledger != Ledger::default());
        sessions.is_catching_up.store(ledger.next_period().is_some(), Ordering::Relaxed);
        self.comparisons.notify_waiters();
    }

    /// Returns this node's absences, for another node to compare with its own. After a standstill, this node
    /// may not have noticed all lost nodes yet, so it first waits until the membership is stable.
    async fn testimony(&self) -> Testimony {
        self.modules.cluster.standstill.settled().await;
        let node = self.modules.cluster.me().name.clone();
        Testimony { node, absences: self.ledger.lock().absences.clone() }
    }

    /// Notes a change of membership. If a round may be needed, returns the nodes that have joined; else none.
    pub(super) fn note_members(&self, present: &Arc<ClusterMembers>) -> Vec<NodeId> {
        let now = self.modules.cluster_micros();
        let unnoticed = |node| {
            u64::try_from(self.modules.cluster.unheard_time(present, node).as_micros()).unwrap_or(0)
        };
        let mut known = self.members.lock();
        let former = std::mem::replace(&mut *known, Arc::clone(present));
        self.announced.lock().clear();
        let may_owe = self.change(|ledger| ledger.note_members(&former, present, now, unnoticed));
        let arrived = present
            .others()
            .filter(|one| former.get(one.node.id).is_none_or(|same| same.arrival != one.arrival));
        let mut arrived = Vec::from_iter(arrived.map(|one| one.node.id));
        if !arrived.is_empty() && self.has_former_name.load(Ordering::Relaxed) {
            self.change(Ledger::owe_again);
            // Other nodes have no absence recorded under this node's new name, so they expect no round. But
            // their sessions must hold back, so that this node's offline messages wait for the round. A node
            // starts a hold when `MEETING` names a node that it does not know, so a dummy id is added.
            arrived.push(NodeId::default());
        } else if !may_owe {
            arrived.clear();
        }
        // a replaced process sends `MEETING`, but perhaps before it is a member here and is asked for periods
        let replaced = present.others().filter(|one| leaves_without_serving(one, &former));
        arrived.extend(replaced.map(|one| one.node.id));
        arrived
    }

    /// Notes that another node has reconnected to `nodes`. Returns whether any of them is neither a member
    /// here nor was announced before.
    pub(super) fn note_announced(&self, nodes: &[NodeId]) -> bool {
        let members = self.members.lock();
        let mut announced = self.announced.lock();
        let count = announced.len();
        announced.extend(nodes.iter().filter(|node| !members.contains(**node)));
        announced.len() > count
    }

    /// On the first call, records each missing node as absent. Thus a node that merely starts before the
    /// others records no absence until it has a session or archives a message.
    pub(super) fn note_work(&self) {
        if self.has_worked.load(Ordering::Relaxed) {
            return;
        }
        self.has_worked.store(true, Ordering::Relaxed);
        let now = self.modules.cluster_micros();
        let absent = absent_nodes(&self.modules.cluster);
        let members = self.members.lock();
        for node in absent.iter().filter(|node| members.named(node).is_none()) {
            self.change(|ledger| ledger.begin(node, None, &members, now));
        }
    }

    /// Called when this node takes over a stream. Calls [`Self::note_work`], but only if a node is missing.
    pub(super) fn note_successor(&self) {
        if !self.has_worked.load(Ordering::Relaxed)
            && !absent_nodes(&self.modules.cluster).is_empty()
        {
            self.note_work();
        }
    }

    /// Returns the absences that this node recorded under its former name. No comparison with other nodes
    /// would reveal this separation, as they have no matching record. So the debt for it is added here.
    pub(super) fn take_over_absences(&self) -> FormerAbsences {
        self.has_former_name.store(true, Ordering::Relaxed);
        let mut absences = self.ledger.lock().absences.clone();
        absences.retain(|absence| !absence.is_compared());
        let former = FormerAbsences { absences, until: self.modules.cluster_micros() };
        self.owe_former(&former, |_| true);
        former
    }

    /// Adds a debt for the time in which this node, under its former name, was apart from all nodes that
    /// `is_other_side` selects. That time begins when it lost the last of them.
    pub(super) fn owe_former(
        &self,
        former: &FormerAbsences,
        is_other_side: impl Fn(&NodeName) -> bool,
    ) {
        let absences = former.absences.iter().filter(|absence| is_other_side(&absence.node));
        let last_loss = absences.max_by_key(|absence| absence.period.first);
        let now = self.modules.cluster_micros();
        self.change(|ledger| {
            if let Some(absence) = last_loss {
                let period = absence.with_margin();
                let last = period.last.min(former.until).max(period.first);
                ledger.owe(&absence.node, Period { last, ..period }, now);
            }
            // repeats the earlier rounds, because they did not include all present members
            ledger.owe_again();
        });
    }

    /// Waits until sessions have caught up on all periods in which this node was apart from others.
    pub(super) async fn wait_until_all_are_swept(&self) {
        loop {
            let changed = self.comparisons.notified();
            if self.ledger.lock().next_period().is_none() {
                return;
            }
            changed.await;
        }
    }

    pub(super) async fn next_period(&self) -> Period {
        loop {
            if let Some(period) = self.open_period().await {
                return period;
            }
            self.has_debts.notified().await;
        }
    }

    /// The latest period of separation on which sessions have to catch up. First waits until this node has
    /// exchanged lists of absences with all nodes that are back.
    pub(super) async fn open_period(&self) -> Option<Period> {
        loop {
            let changed = self.comparisons.notified();
            let known = Arc::clone(&self.members.lock());
            let ledger = self.ledger.lock().clone();
            if ledger.awaits_comparison(&known) {
                changed.await;
            } else if ledger.debts.iter().any(|debt| debt.is_lasting) {
                let members = self.modules.cluster.members();
                self.router.adoption.wait_until_no_rows_linger().await;
                self.modules.cluster.barrier().await;
                if members.iter().eq(self.modules.cluster.members().iter()) {
                    let now = self.modules.cluster_micros();
                    self.change(|ledger| ledger.end_periods(now));
                }
            } else {
                return ledger.next_period();
            }
        }
    }

    /// Waits until the membership or the periods of separation may have changed.
    pub(super) async fn changed(&self) {
        self.has_debts.notified().await;
    }

    /// How many archive files this node had set aside as unreadable, and can read again.
    pub(super) fn restored_count(&self) -> usize {
        self.restored_count.load(Ordering::Relaxed)
    }

    fn lacks_files(&self) -> bool {
        self.router.archive().log().is_some_and(|log| log.log().lacks_files())
    }

    pub(super) fn note_swept(&self, period: Period) {
        self.change(|ledger| {
            for debt in &mut ledger.debts {
                debt.is_swept |= !debt.is_lasting && period.includes(debt.period);
            }
        });
    }

    /// Keeps `ledger` current and saves it. Never returns. Two loops, so that a hanging disk stops no update.
    pub(super) async fn keep(self: &Arc<Self>) {
        let is_due = Notify::new();
        let tend = async {
            loop {
                self.tend();
                is_due.notify_one();
                let is_empty = *self.ledger.lock() == Ledger::default();
                if is_empty {
                    self.has_changed.notified().await;
                } else {
                    let _ = timeout(INTERVAL, self.has_changed.notified()).await;
                }
            }
        };
        let saved = self.ledger.lock().clone();
        if !self.lacks_files() {
            // a file may have become readable just before the restart, too late for its rounds to be repeated
            self.ledger.lock().owe_again();
        }
        tokio::join!(tend, self.save(saved, &is_due));
    }

    async fn save(&self, mut saved: Ledger, is_due: &Notify) {
        let mut has_failed = false;
        loop {
            is_due.notified().await;
            let members = Arc::clone(&self.members.lock());
            let ledger = self.ledger.lock().clone();
            if ledger != saved {
                let path = self.modules.data_dir.join(FILE_NAME);
                let content = postcard::to_vec(&ledger).unwrap_or_default();
                let result = spawn_blocking(move || replace_state_file(&path, &content)).await;
                if let (Ok(Err(error)), false) = (&result, has_failed) {
                    warn!(%error, "cannot note which nodes are absent: after a restart, clients may lack messages from a split");
                }
                has_failed = !matches!(result, Ok(Ok(())));
                if !has_failed {
                    saved = ledger;
                }
            }
            self.modules.durable.absences_are_stored(members);
        }
    }

    fn tend(self: &Arc<Self>) {
        let cluster = &self.modules.cluster;
        let members = Arc::clone(&self.members.lock());
        let log = self.router.archive().log();
        let has_records = |node: NodeId| log.is_none_or(|log| log.has_caught_up_with(node));
        // checked before `restored_count`, so that a file restored in between shows in one of the two values
        let lacks_files = self.lacks_files();
        let restored_count = log.map_or(0, |log| log.log().restored_count());
        if self.restored_count.swap(restored_count, Ordering::Relaxed) != restored_count {
            self.change(Ledger::owe_again);
        }
        let now = self.modules.cluster_micros();
        let mut ledger = self.ledger.lock();
        ledger.prolong(now);
        ledger.absences.retain(|absence| !cluster.is_removed(&absence.node));
        ledger.forget_compared();
        ledger.remove_paid(lacks_files, |debt| {
            let is_fetched = members.named(&debt.node).is_some_and(|one| has_records(one.node.id));
            is_fetched || cluster.is_removed(&debt.node)
        });
        let is_only_node = members.count() == 1 && *ledger == Ledger::default();
        self.is_only_node.store(is_only_node, Ordering::Relaxed);
        self.publish(&ledger);
        let open = ledger.absences.iter().filter(|absence| !absence.is_compared());
        for member in open.filter_map(|absence| members.named(&absence.node)) {
            if self.asked.lock().insert(member.node.id) {
                spawn(Arc::clone(self).compare_with(member.node.clone()));
            }
        }
    }

    /// Exchanges lists of absences with the returned `node`, and records when the two were apart.
    async fn compare_with(self: Arc<Self>, node: ClusterNode) {
        let ours = self.testimony().await;
        let answer = self.modules.cluster.call(COMPARE, node.id, &ours).await;
        if let Ok(theirs) = answer {
            let now = self.modules.cluster_micros();
            let periods = ours.periods_apart(&theirs, now);
            self.change(|ledger| {
                for period in periods {
                    ledger.owe(&node.name, period, now);
                }
                ledger.note_compared(&node.name, &ours, now);
            });
        } else {
            sleep(RETRY_PAUSE).await;
        }
        self.asked.lock().remove(&node.id);
        self.has_changed.notify_one();
    }
}
