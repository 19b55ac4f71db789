//! Faults of a PostgreSQL primary and its synchronous standby, and of the nodes that use them.

use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::Duration;

use jabiru_host::fs;
use rand::seq::IndexedRandom;

use super::super::history::{History, SubjectKind};
use super::super::schedule::{CALM_TIME, DatabaseFault, FAULT_TIME, Outages};
use super::Run;
use crate::support::postgres::{Dump, Pair};
use crate::support::{Node, wait_for};

/// The time between two actions of a device. Two cores also run the servers and the errands.
pub(super) const TICK: Duration = Duration::from_millis(600);

/// How long a frozen server stays so at least: nodes give it up after 5 s.
const FREEZE_TIME_MIN: Duration = Duration::from_secs(7);

/// The two servers. Nodes log in as `node`, which is no superuser, as at a provider.
pub(super) struct Database {
    pair: Pair,
    outages: Outages,
}

impl Database {
    pub(super) fn start(outages: Outages) -> Self {
        let pair = Pair::start();
        pair.primary.sql("CREATE USER node; GRANT CREATE ON DATABASE postgres TO node");
        Self { pair, outages }
    }

    pub(super) fn section(&self) -> String {
        let hosts = [&self.pair.primary, &self.pair.standby].map(|server| {
            format!("{}:{}", server.socket_folder().replace('/', "%2F"), server.port)
        });
        let wait =
            if self.outages == Outages::BeyondShortWait { "wait_time_max = '2s'" } else { "" };
        format!("[database]\nurl = 'postgres://node@{}/postgres'\n{wait}", hosts.join(","))
    }

    fn outage_time(&self) -> Duration {
        if self.outages == Outages::BeyondWait { Duration::from_secs(40) } else { FAULT_TIME }
    }

    fn freeze(&self) {
        self.pair.primary.freeze();
        sleep(self.outage_time().max(FREEZE_TIME_MIN));
    }

    fn lock_out(&self) {
        self.pair.primary.sql("ALTER USER node NOLOGIN");
        let end = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                   WHERE usename = 'node'";
        wait_for("no node is connected", || self.pair.primary.sql(end) == "0");
    }

    /// Replaces the schema. The nodes, which were locked out, see each step.
    fn restore(&self, dump: &Dump) {
        self.pair.primary.sql("DROP SCHEMA jabiru CASCADE; ALTER USER node LOGIN");
        for section in ["pre-data", "data", "post-data"] {
            sleep(self.outage_time() / 2);
            self.pair.primary.restore(dump, &[&format!("--section={section}")]);
        }
    }
}

impl Run<'_> {
    fn database(&mut self) -> &mut Database {
        self.database.as_mut().expect("the schedule has a database")
    }

    fn pair(&mut self) -> &mut Pair {
        &mut self.database().pair
    }

    /// Blocks this thread; the devices run on others.
    pub(super) fn strike_database(&mut self, fault: DatabaseFault) {
        let outage = self.database().outage_time();
        match fault {
            DatabaseFault::Stop => {
                self.pair().primary.stop();
                sleep(outage);
                self.pair().primary.run();
            }
            DatabaseFault::Freeze => {
                self.database().freeze();
                self.pair().primary.thaw();
            }
            DatabaseFault::Restart => self.pair().primary.restart(),
            DatabaseFault::StandbyDown => {
                self.pair().standby.stop();
                sleep(outage);
                self.pair().standby.run();
            }
            DatabaseFault::Failover => {
                self.database().freeze();
                self.pair().fail_over();
                self.pair().rejoin();
            }
            DatabaseFault::FailoverWithWaitingCommits => {
                let pair = self.pair();
                pair.standby.stop();
                wait_for("a commit waits", || pair.primary.waiting_commits() > 0);
                sleep(CALM_TIME);
                pair.primary.stop();
                pair.primary.run();
                sleep(outage);
                pair.fail_over();
                pair.rejoin();
            }
            DatabaseFault::OldPrimaryReturns => {
                self.pair().fail_over();
                self.wait_for_service();
                self.pair().standby.run();
                self.pair().standby.set("synchronous_standby_names", "");
                self.database().freeze();
                self.pair().primary.thaw();
                sleep(CALM_TIME);
                self.pair().rejoin();
            }
            DatabaseFault::LockTable => {
                let table = ["owners", "items", "records"].choose(&mut self.random).expect("one");
                let _lock = self.pair().primary.begin(&format!("LOCK TABLE jabiru.{table}"));
                sleep(outage);
            }
            DatabaseFault::Restore => {
                self.database().lock_out();
                let dump = self.pair().primary.dump("jabiru");
                self.database().restore(&dump);
            }
            DatabaseFault::EmptyNodes => {
                self.world.is_busy.store(false, Ordering::Relaxed);
                self.empty_nodes();
                self.world.is_busy.store(true, Ordering::Relaxed);
            }
            DatabaseFault::EmptyNodesInOutage => self.empty_nodes_in_outage(outage),
            DatabaseFault::RestoreOldDump => {
                let dump = self.pair().primary.dump("jabiru");
                self.wait_for_service();
                self.database().lock_out();
                self.database().restore(&dump);
            }
        }
        self.pair().primary.wait_for_standby();
    }

    /// Waits until each node uses the database, and each kind of errand has succeeded once more.
    pub(super) fn wait_for_service(&self) {
        for node in &self.nodes.list {
            wait_for("the node uses the database", || node.metric("jabiru_database_away") == 0.0);
        }
        let before = self.errands.history().clone();
        for kind in SubjectKind::ALL {
            wait_for(&format!("a change of the kind {kind:?} is confirmed"), || {
                let new = &self.errands.history().changes[before.changes.len()..];
                new.iter().any(|change| change.subject.kind == kind && change.is_confirmed)
            });
        }
        wait_for("an offline message is accepted", || {
            let new = &self.errands.history().sent[before.sent.len()..];
            new.iter().any(|sent| sent.is_acknowledged && !sent.is_refused)
        });
    }

    /// Kills all idle nodes at once, and starts them with empty disks.
    fn empty_nodes(&mut self) {
        // a message that is under way may still go to a spool
        sleep(CALM_TIME);
        let has_spool = |node: &Node| node.metric("jabiru_database_spool_bytes ") > 0.0;
        wait_for("the spools are empty", || !self.nodes.list.iter().any(has_spool));
        for node in &self.nodes.list {
            node.jabiru(&["ready", "--safe-to-stop", "--wait=60s"], "");
        }
        self.restart(&self.running(), |data| fs::remove_dir_all(data).expect("removed"));
        self.nodes.wait_until_all_agree();
    }

    /// Replaces one node after the other, as pods without volumes are.
    fn empty_nodes_in_outage(&mut self, outage: Duration) {
        let primary = &mut self.database.as_mut().expect("a database").pair.primary;
        primary.stop();
        sleep(CALM_TIME);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                sleep(outage);
                primary.run();
            });
            for node in &mut self.nodes.list {
                node.jabiru(&["drain", "--wait-for-copies=2m", "--deadline=1s"], "");
                node.stop();
                fs::remove_dir_all(node.folder.join("data")).expect("removed");
                node.spawn();
            }
        });
        self.nodes.list.iter_mut().for_each(Node::wait_until_serving);
    }

    /// Reads all again from nodes that have nothing but the database.
    pub(super) async fn collect_from_database(&mut self) -> History {
        self.empty_nodes();
        let mut history = self.collect().await;
        history.errands.delivered = Some(self.fetch_offline().await);
        history
    }
}
