//! Many devices chat behind HAProxy while one node after the other is killed. No user may notice.
//!
//! Accounts are contacts in circles of three, each with a laptop and a phone, and all devices are in
//! one room. `JABIRU_CLIENTS` and `JABIRU_KILLS` change the size of the run, and
//! `JABIRU_TICK` its pace. `JABIRU_KEEP=FOLDER` saves the history and the logs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::device::{Device, World};
use super::history::{DeviceHistory, DeviceKind, History, ROOM, Seen};
use super::run::{Visitor, save};
use super::verdict::{Invariant, judge, judge_only};
use crate::faults::run_alone;
use crate::support::STEP_TIME_MAX;
use crate::support::balancer::BalancedNodes;
use crate::support::crowds::{import_accounts, open_room, size};
use crate::support::wire::{Wire, trust};

const CIRCLE: usize = 3;
const KINDS: [DeviceKind; 2] = [DeviceKind::Laptop, DeviceKind::Phone];

/// The number of ticks between two kills.
const KILL_TICKS: u32 = 20;

/// A device that is busy does something at this interval, in milliseconds.
const TICK_MILLIS: usize = 1_000;

/// Number of circles that are busy at a time, and in the two ticks around a kill. Each message to
/// the room is for all devices, so more would overload two cores.
const BUSY_CIRCLES: usize = 1;
const BUSY_CIRCLES_AT_KILL: usize = 8;

struct Crowd {
    address: SocketAddr,
    worlds: Vec<Arc<World>>,
    devices: Vec<Arc<Mutex<DeviceHistory>>>,
    random: StdRng,
}

fn tick() -> Duration {
    Duration::from_millis(size("JABIRU_TICK", TICK_MILLIS) as u64)
}

impl Crowd {
    fn histories(&self) -> Vec<DeviceHistory> {
        self.devices.iter().map(|device| device.lock().expect("no panic").clone()).collect()
    }

    fn sent_texts(&self) -> BTreeSet<String> {
        let of = |device: &Arc<Mutex<DeviceHistory>>| {
            Vec::from_iter(device.lock().expect("no panic").sent.iter().map(|one| one.text.clone()))
        };
        self.devices.iter().flat_map(of).collect()
    }

    /// Makes `count` circles busy, and the others idle.
    fn choose_busy(&mut self, count: usize) {
        self.worlds.iter().for_each(|world| world.is_busy.store(false, Ordering::Relaxed));
        for world in self.worlds.sample(&mut self.random, count) {
            world.is_busy.store(true, Ordering::Relaxed);
        }
    }

    async fn visitor(&self, user: &str) -> Visitor {
        let wire = Wire::open(&trust(), self.address, user, "visitor").await;
        Visitor { wire: wire.expect("a login"), user: user.to_owned() }
    }

    async fn archives(&self, users: &[String]) -> BTreeMap<String, Vec<Seen>> {
        let mut archives = BTreeMap::new();
        for (user, archive) in users.iter().map(|user| (user, &**user)).chain([(&users[0], ROOM)]) {
            let all = self.visitor(user).await.read(archive, None).await;
            archives.insert(archive.to_owned(), all.expect("the archive is readable"));
        }
        archives
    }

    /// What the devices lack so far, and what their users have noticed.
    fn violations_on_devices(&self) -> Vec<String> {
        let (devices, mut found) = (self.histories(), Vec::new());
        let circles = devices.chunks(CIRCLE * KINDS.len());
        let circles = circles.map(|circle| (circle.to_vec(), &[Invariant::Presence][..]));
        let all =
            (devices.clone(), &[Invariant::Devices, Invariant::Rooms, Invariant::Seamless][..]);
        for (devices, invariants) in circles.chain([all]) {
            let violations = judge_only(&History { devices, ..History::default() }, invariants);
            found.extend(violations.into_iter().map(|one| one.text));
        }
        for device in &devices {
            let open = device.sent.iter().filter(|sent| sent.is_refused || !sent.is_acknowledged);
            found.extend(open.map(|sent| format!("not accepted: {sent:?}")));
            // its query would return messages that it also gets at once
            found.extend(device.is_catching_up.then(|| format!("{} catches up", device.jid())));
        }
        found
    }

    /// Returns the violations that stay.
    async fn settle(&self, time_max: Duration) -> Vec<String> {
        let begin = Instant::now();
        loop {
            sleep(3 * tick()).await;
            let found = self.violations_on_devices();
            if found.is_empty() || begin.elapsed() > time_max {
                return found;
            }
        }
    }
}

/// The messages that a device has received after a later one of the same sender to the same
/// address, and those that it has received twice.
fn late_and_repeated(history: &History) -> (Vec<String>, Vec<&str>) {
    let sent = history.sent().enumerate();
    let places: BTreeMap<&str, _> = sent
        .map(|(place, (device, sent))| (sent.text.as_str(), ((device.jid(), &sent.to), place)))
        .collect();
    let (mut late, mut repeated) = (Vec::new(), Vec::new());
    for device in &history.devices {
        let (mut latest, mut all) = (BTreeMap::new(), BTreeSet::new());
        for text in device.seen.iter().map(|seen| seen.text.as_str()) {
            let (flow, place) = &places[text];
            if !all.insert(text) {
                repeated.push(text);
            } else if latest.insert(flow, place).is_some_and(|before| before > place) {
                late.push(format!("{} got {text} after a later message", device.jid()));
            }
        }
    }
    (late, repeated)
}

#[test]
#[ignore = "takes ten minutes: scripts/test --long"]
fn crowd_does_not_notice_kills() {
    run_alone(async {
        let circles = size("JABIRU_CLIENTS", 300) / (CIRCLE * KINDS.len());
        let users: Vec<String> = (0..circles * CIRCLE).map(|at| format!("user{at}")).collect();
        let mut balanced = BalancedNodes::start(3, "[archive]\nenabled = true");
        import_accounts(&balanced.nodes, &users, |at| {
            (1..CIRCLE).map(|step| at / CIRCLE * CIRCLE + (at + step) % CIRCLE).collect()
        });
        let haproxy = balanced.haproxy();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, haproxy.direct));
        let random = StdRng::seed_from_u64(size("JABIRU_SEED", 0) as u64);
        let mut crowd = Crowd { address, worlds: Vec::new(), devices: Vec::new(), random };
        let field = "<field var='muc#roomconfig_persistentroom'><value>1</value></field>";
        let request = open_room(ROOM).replace("'submit'/>", &format!("'submit'>{field}</x>"));
        crowd.visitor(&users[0]).await.visit_room(Some(&request)).await;

        let mut tasks = JoinSet::new();
        for circle in users.chunks(CIRCLE) {
            let (addresses, users) = (Mutex::new(vec![address]), circle.to_vec());
            let world =
                Arc::new(World { addresses, users, tick: Some(tick()), ..World::default() });
            for (user, kind) in circle.iter().flat_map(|user| KINDS.map(|kind| (user, kind))) {
                let history = DeviceHistory { user: user.clone(), kind, ..Default::default() };
                let history = Arc::new(Mutex::new(history));
                let seed = crowd.random.random();
                tasks.spawn(Device::new(Arc::clone(&world), Arc::clone(&history), 0, seed).run());
                crowd.devices.push(history);
                // so that the ticks of the devices are spread
                sleep(Duration::from_millis(37)).await;
            }
            crowd.worlds.push(world);
        }
        assert_eq!(crowd.settle(STEP_TIME_MAX).await, [""; 0], "before the first kill");

        let (kills, mut last_batches) = (size("JABIRU_KILLS", 30), BTreeSet::new());
        for _ in 0..kills {
            let (begin, at) = (Instant::now(), crowd.random.random_range(0..3));
            let before = crowd.sent_texts();
            crowd.choose_busy(BUSY_CIRCLES_AT_KILL);
            sleep(tick()).await;
            balanced.nodes.list[at].kill();
            last_batches.extend(crowd.sent_texts().difference(&before).cloned());
            sleep(tick()).await;
            crowd.choose_busy(BUSY_CIRCLES);
            sleep(3 * tick()).await;
            balanced.nodes.list[at].start();
            balanced.nodes.wait_until_all_agree();
            while begin.elapsed() < KILL_TICKS * tick() {
                crowd.choose_busy(BUSY_CIRCLES);
                sleep(tick()).await;
            }
        }
        crowd.choose_busy(0);

        let mut found = crowd.settle(STEP_TIME_MAX / 4).await;
        let (devices, archives) = (crowd.histories(), crowd.archives(&users).await);
        let history = History { devices, archives, ..History::default() };
        if let Some(folder) = std::env::var_os("JABIRU_KEEP") {
            save(&history, &balanced.nodes, folder.as_ref());
        }
        let of_archives = judge(&history, &[Invariant::StableIds, Invariant::Order]);
        found.extend(of_archives.into_iter().map(|one| one.text));
        let (late, repeated) = late_and_repeated(&history);
        found.extend(late);
        // a device that has not noticed the kill yet writes to the dead node too
        last_batches.extend(history.sent().filter(|it| it.1.is_resent).map(|it| it.1.text.clone()));
        let early = repeated.iter().filter(|text| !last_batches.contains(**text));
        found.extend(early.map(|text| format!("{text} came twice, and not before a kill")));
        let logs: String = balanced.nodes.list.iter().map(|node| node.log()).collect();
        let resumptions = logs.matches("session resumed").count();
        eprintln!(
            "{} devices, {kills} kills, {resumptions} resumptions; {} messages sent, {} received, {} \
             of them repeated",
            history.devices.len(),
            history.sent().count(),
            history.devices.iter().map(|device| device.seen.len()).sum::<usize>(),
            repeated.len(),
        );
        assert!(
            found.is_empty(),
            "{} violations: {:#?}",
            found.len(),
            &found[..found.len().min(40)]
        );
        assert!(resumptions > 0 && history.sent().count() > 0, "nothing was tried");
    });
}
