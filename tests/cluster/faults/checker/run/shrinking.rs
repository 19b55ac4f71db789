//! Several nodes are told to go at about the same time. Their disks are then emptied, so all that
//! was confirmed must have reached the nodes that stay.

use std::thread::{self, sleep};
use std::time::{Duration, Instant, SystemTime};

use jabiru_host::fs;
use jabiru_simulator::disk;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::super::schedule::Fault;
use super::super::timeline::note;
use super::steps::{wait_for_agreement, wait_until_started};
use super::{Run, make_new, sync};

/// With so many files and so slow a disk, copying takes longer than a stop that does not wait for it.
const FILES: usize = 16;
const SYNC_TIME: Duration = Duration::from_millis(150);

/// A node that stops within this time after an upload waits for its connection.
const UPLOAD_CLOSE_TIME: Duration = Duration::from_secs(5);

/// After a fault of its disk, a node announces for up to this long that it is joining, although its
/// status says `serving`. This is `TRUSTED_AFTER` of the store, and time to notice the recovery.
const DISK_DISTRUST_TIME: Duration = Duration::from_secs(13);

/// How a node is told to go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    Signal,
    /// As Kubernetes does with its preStop hook.
    DrainAndSignal,
    Leave,
}

impl Run<'_> {
    /// The node `kept` stays, and of five or more nodes perhaps another one.
    pub(super) async fn shrink(&mut self, kept: usize) {
        let mut going = self.running();
        going.retain(|at| *at != kept);
        if going.len() > 3 && self.random.random() {
            going.swap_remove(self.random.random_range(0..going.len()));
        }
        let orders = [Order::Signal, Order::Signal, Order::DrainAndSignal, Order::Leave];
        let mut choose = || *orders.choose(&mut self.random).expect("an order");
        // mostly all get the same order
        let usual = [Some(choose()), Some(choose()), None];
        let orders = Vec::from_iter(going.iter().map(|_| choose()));
        let usual = *usual.choose(&mut self.random).expect("a choice");
        let orders = Vec::from_iter(orders.into_iter().map(|order| usual.unwrap_or(order)));
        let gap = *[0, 0, 10, 100, 400].choose(&mut self.random).expect("a time");
        let mut staying = self.running();
        staying.retain(|at| !going.contains(at));
        // smaller clusters have all data on each node
        let is_slow = self.running().len() > 3;
        if is_slow {
            for _ in 0..FILES {
                self.upload(true).await;
            }
            sleep(UPLOAD_CLOSE_TIME);
            self.set_sync_time(&staying, SYNC_TIME);
        }
        // `leave` and `drain` fail unless another node serves
        if orders.iter().any(|order| *order != Order::Signal) {
            self.wait_until_disks_are_trusted(&staying);
        }
        let since = Instant::now();
        thread::scope(|scope| {
            for (at, order) in going.iter().zip(&orders) {
                let node = &self.nodes.list[*at];
                note(&node.name, &format!("is told to go: {order:?}"));
                scope.spawn(move || match order {
                    Order::Signal => node.signal("-TERM"),
                    Order::DrainAndSignal => {
                        node.jabiru(&["drain", "--deadline=0s", "--wait-for-copies=30s"], "");
                        node.signal("-TERM");
                    }
                    Order::Leave => drop(node.jabiru(&["leave"], "")),
                });
                sleep(Duration::from_millis(gap));
            }
        });
        for (at, order) in going.iter().zip(orders) {
            let node = &mut self.nodes.list[*at];
            assert_eq!(node.wait(), Some(0), "{} fails to stop", node.name);
            if order == Order::Leave {
                make_new(node);
            } else {
                fs::remove_dir_all(node.folder.join("data")).expect("removed");
                sync(node);
            }
        }
        if is_slow {
            self.set_sync_time(&staying, Duration::ZERO);
            self.record(Fault::SlowDisk, &staying, since);
        }
        for at in &going {
            note(&self.nodes.list[*at].name, "starts with an empty disk");
            self.nodes.list[*at].spawn();
        }
        self.record(Fault::StopRestart, &going, since);
        going.iter().for_each(|at| wait_until_started(&mut self.nodes.list[*at]));
        wait_for_agreement(&self.nodes);
    }

    /// `jabiru leave` refuses to hand data over if all nodes that stay distrust their disks.
    fn wait_until_disks_are_trusted(&self, nodes: &[usize]) {
        let hosts = Vec::from_iter(nodes.iter().map(|at| self.nodes.list[*at].placement.host));
        for past in &self.past {
            if matches!(past.fault, Fault::FullDisk | Fault::HangDisk)
                && past.nodes.iter().any(|host| hosts.contains(host))
                && let Ok(left) =
                    (past.time.end + DISK_DISTRUST_TIME).duration_since(SystemTime::now())
            {
                sleep(left);
            }
        }
    }

    fn set_sync_time(&self, nodes: &[usize], time: Duration) {
        for at in nodes {
            disk::set_sync_time(self.nodes.list[*at].folder.join("data"), time);
        }
    }
}
