//! Begins the faults of a schedule at their moments, and ends them. Waits block the thread of the
//! run, because the timers of the runtime are too coarse; the devices run on others.

use std::thread::{self, sleep};
use std::time::{Duration, Instant, SystemTime};

use jabiru_host::fs;
use jabiru_simulator::{disk, is_active as is_simulated, network};
use tokio::time::timeout;

use super::super::device::Cue;
use super::super::history::{Onset, PastFault};
use super::super::schedule::{Fault, Start, Step, Target};
use super::super::timeline::note;
use super::{RECONNECTION_TIME_MAX, Run, address};
use crate::support::{self, Node, Nodes, STEP_TIME_MAX};

/// How long a step waits for its handover. Earlier faults may prevent it.
const HANDOVER_WAIT_MAX: Duration = Duration::from_millis(1_500);

/// A fault that has begun and not ended.
pub(super) struct ActiveFault {
    step: Step,
    nodes: Vec<usize>,
    since: Instant,
    until: Instant,
}

impl Run<'_> {
    pub(super) async fn take(&mut self, step: &Step) {
        let involved = self.wait_for_start(step.start).await;
        self.pass(step.pause - step.burst.unwrap_or_default());
        if let Some(time) = step.burst {
            self.world.cues.send_replace(Cue::Write);
            self.pass(time);
        }
        if self.running().is_empty() {
            self.end_faults();
        }
        let mut candidates = match step.target {
            Target::WithoutClients => vec![0],
            Target::Previous if involved.is_empty() => Vec::from_iter(self.struck),
            _ => involved,
        };
        candidates.retain(|at| self.nodes.list[*at].is_running());
        if candidates.is_empty() {
            candidates = self.running();
        }
        let is_alone = step.start == Start::Calm || self.onsets.is_empty();
        self.onsets.push(Onset { at: SystemTime::now(), is_alone });
        self.begin(step, candidates[step.choice % candidates.len()]).await;
    }

    /// Returns the nodes that take part in the handover, if `start` is one.
    async fn wait_for_start(&mut self, start: Start) -> Vec<usize> {
        match start {
            Start::Calm => {
                self.end_faults();
                if self.struck.is_some() {
                    wait_for_agreement(&self.nodes);
                }
                if self.onsets.last().is_some_and(|onset| !onset.is_alone) {
                    self.wait_for_devices();
                }
                // without a bucket, files would be lost with the nodes' disks
                if self.database.is_some() {
                    self.wait_for_service();
                } else {
                    self.upload(true).await;
                }
            }
            Start::Hurried => self.end_faults(),
            Start::Overlap => {}
            Start::Resumption => {
                let mut resumptions = self.world.resumptions.subscribe();
                self.world.cues.send_replace(Cue::Roam);
                if timeout(HANDOVER_WAIT_MAX, resumptions.changed()).await.is_ok() {
                    let mut nodes = self.running();
                    nodes.retain(|at| {
                        resumptions.borrow().contains(&address(&self.nodes.list[*at]))
                    });
                    return nodes;
                }
            }
            Start::Adoption => {
                let losses = |node: &Node| node.log().matches("node gone").count();
                let before = Vec::from_iter(self.nodes.list.iter().map(losses));
                let begin = Instant::now();
                while begin.elapsed() < HANDOVER_WAIT_MAX {
                    self.pass(Duration::from_millis(2));
                    let mut nodes = self.running();
                    nodes.retain(|at| losses(&self.nodes.list[*at]) > before[*at]);
                    if !nodes.is_empty() {
                        return nodes;
                    }
                }
            }
        }
        Vec::new()
    }

    /// Waits until each device has shown that its stream works. A second fault may have ended the stream of a
    /// device that is away. Its new login must not count against the next fault.
    fn wait_for_devices(&self) {
        let counts = || {
            let histories = self.devices.iter().map(|device| device.lock().expect("no panic"));
            Vec::from_iter(histories.map(|history| history.acknowledgement_count))
        };
        let before = counts();
        let begin = Instant::now();
        while begin.elapsed() < RECONNECTION_TIME_MAX {
            sleep(Duration::from_millis(50));
            if counts().iter().zip(&before).all(|(now, earlier)| now > earlier) {
                return note("devices", "are back");
            }
        }
    }

    /// Lets time pass, and ends the faults that are due.
    fn pass(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while self.active.iter().any(|fault| fault.until <= end) {
            self.end_next_fault();
        }
        sleep(end.saturating_duration_since(Instant::now()));
    }

    /// Waits until all faults have had their time, and the nodes run.
    pub(super) fn end_faults(&mut self) {
        while !self.active.is_empty() {
            self.end_next_fault();
        }
        for at in self.running() {
            wait_until_started(&mut self.nodes.list[at]);
        }
    }

    fn names(&self, nodes: &[usize]) -> String {
        Vec::from_iter(nodes.iter().map(|at| self.nodes.list[*at].name.as_str())).join(",")
    }

    async fn begin(&mut self, step: &Step, at: usize) {
        let all = self.running();
        let from_target = all.iter().copied().cycle().skip_while(|other| *other != at);
        let count = match step.fault {
            Fault::KillAll | Fault::PowerLossAll => all.len(),
            Fault::Split => (all.len() / 2).max(1),
            Fault::CutLink => 2,
            _ => 1,
        };
        let nodes = Vec::from_iter(from_target.take(count));
        note(&self.names(&nodes), &format!("=== {:?} begins ({:?})", step.fault, step.start));
        self.struck = Some(at);
        let node = &self.nodes.list[at];
        match step.fault {
            Fault::KillRestart | Fault::KillAll => {
                self.forget_faults_of_processes(&nodes);
                self.kill(&nodes);
            }
            Fault::PowerLoss | Fault::PowerLossAll => {
                self.forget_faults_of_processes(&nodes);
                nodes.iter().for_each(|at| self.nodes.list[*at].lose_power());
            }
            Fault::StopRestart => node.signal("-TERM"),
            Fault::Drain => {
                let socket = format!("--socket={}", node.socket());
                // another fault may make it fail
                thread::spawn(move || support::run(&["drain", &socket, "--deadline=0s"], ""));
            }
            Fault::ResetLinks => {
                for other in all.into_iter().filter(|other| *other != at) {
                    network::reset_connections(
                        node.placement.host,
                        self.network.host(other).into(),
                    );
                }
                return self.record(step.fault, &nodes, Instant::now());
            }
            fault if is_of_network(fault) => {}
            Fault::Freeze
            | Fault::Starve
            | Fault::ShiftClock
            | Fault::SlowDisk
            | Fault::HangDisk
            | Fault::FullDisk
            | Fault::FailReads => switch(node, step, true),
            Fault::ReplaceIsolated => return self.replace_isolated(step, at),
            fault => return self.apply(fault, at).await,
        }
        let since = Instant::now();
        self.active.push(ActiveFault { step: *step, nodes, since, until: since + step.time });
        if is_of_network(step.fault) {
            self.update_network();
        }
    }

    /// These faults end with the process that they have struck.
    fn forget_faults_of_processes(&mut self, nodes: &[usize]) {
        use Fault::{Drain, Freeze, ShiftClock, Starve, StopRestart};
        let has_ended = |active: &mut ActiveFault| {
            matches!(active.step.fault, Drain | Freeze | ShiftClock | Starve | StopRestart)
                && nodes.contains(&active.nodes[0])
        };
        let ended = Vec::from_iter(self.active.extract_if(.., has_ended));
        for active in ended {
            self.record(active.step.fault, &active.nodes, active.since);
        }
    }

    fn end_next_fault(&mut self) {
        self.active.sort_by_key(|fault| fault.until);
        let mut active = self.active.remove(0);
        sleep(active.until.saturating_duration_since(Instant::now()));
        let node = &mut self.nodes.list[active.nodes[0]];
        match active.step.fault {
            Fault::Drain => {
                note(&node.name, "=== StopRestart begins");
                node.signal("-TERM");
                active.step.fault = Fault::StopRestart;
                return self.active.push(active);
            }
            // it may wait for the end of another fault
            Fault::StopRestart if is_simulated() && node.process().is_alive() => {
                assert!(active.since.elapsed() < STEP_TIME_MAX, "{} does not stop", node.name);
                active.until += Duration::from_millis(50);
                return self.active.push(active);
            }
            Fault::StopRestart => {
                // a process that is just starting does not catch the signal yet
                assert!(matches!(node.wait(), Some(0) | None), "{} fails to stop", node.name);
                node.spawn();
                self.forget_faults_of_processes(&active.nodes);
            }
            Fault::KillRestart | Fault::KillAll | Fault::PowerLoss | Fault::PowerLossAll => {
                active.nodes.iter().for_each(|at| self.nodes.list[*at].spawn());
            }
            fault if is_of_network(fault) => self.update_network(),
            // another step still has the same fault there
            fault
                if self
                    .active
                    .iter()
                    .any(|other| other.step.fault == fault && other.nodes == active.nodes) => {}
            _ => switch(node, &active.step, false),
        }
        note(&self.names(&active.nodes), &format!("=== {:?} ends", active.step.fault));
        self.record(active.step.fault, &active.nodes, active.since);
    }

    /// Adds a fault that ends now to the history.
    pub(super) fn record(&mut self, fault: Fault, nodes: &[usize], since: Instant) {
        let nodes = nodes.iter().map(|at| self.nodes.list[*at].placement.host).collect();
        let now = SystemTime::now();
        self.past.push(PastFault { fault, nodes, time: now - since.elapsed()..now });
    }

    /// Gives the network the faults that are active.
    fn update_network(&mut self) {
        // a real packet that is delayed passes no later rule
        self.heal(is_simulated() || !self.active.iter().any(|one| is_of_network(one.step.fault)));
        for ActiveFault { step, nodes, .. } in &self.active {
            let others = (0..self.nodes.list.len()).filter(|at| !nodes.contains(at));
            let routes = others
                .flat_map(|other| nodes.iter().flat_map(move |&at| [(at, other), (other, at)]));
            match step.fault {
                Fault::Isolate | Fault::Split => {
                    routes.for_each(|(from, to)| self.network.cut(from, to))
                }
                Fault::RejectLinks => routes.for_each(|(from, to)| self.network.reject(from, to)),
                Fault::LosePackets => {
                    routes.for_each(|(from, to)| self.network.drop_share(from, to, 0.2))
                }
                Fault::CutLink => self.network.cut(nodes[0], nodes[1]),
                _ => {}
            }
        }
    }
}

/// As [`Node::wait_until_serving`], but without a status in the simulation.
pub(super) fn wait_until_started(node: &mut Node) {
    if !is_simulated() {
        return node.wait_until_serving();
    }
    support::wait_for(&format!("{} answers", node.name), || {
        assert!(
            node.process().is_alive(),
            "{} has ended: {}",
            node.name,
            node.log().lines().last().unwrap_or_default()
        );
        node.control(&serde_json::json!({ "do": "sessions", "limit": 1 })).is_ok()
    });
}

fn is_of_network(fault: Fault) -> bool {
    use Fault::{CutLink, Isolate, LosePackets, RejectLinks, Split};
    matches!(fault, Isolate | Split | CutLink | LosePackets | RejectLinks)
}

/// Turns a fault of a node's machine on or off.
fn switch(node: &Node, step: &Step, is_on: bool) {
    let millis = |count| Duration::from_millis(if is_on { count } else { 0 });
    let data = node.folder.join("data");
    match step.fault {
        Fault::Freeze => node.signal(if is_on { "-STOP" } else { "-CONT" }),
        Fault::Starve => node.process().set_delay_max(millis(30)),
        Fault::ShiftClock => {
            let seconds = if is_on { step.choice as i64 % 1_200 - 600 } else { 0 };
            note(&node.name, &format!("has a clock that is {seconds} s ahead"));
            node.process().shift_clock(seconds * 1_000);
        }
        Fault::SlowDisk => disk::set_sync_time(&data, millis(150)),
        Fault::HangDisk => disk::hang(&data, is_on),
        Fault::FullDisk => disk::set_capacity(&data, is_on.then_some(0)),
        Fault::FailReads if is_simulated() => disk::fail_reads(data.join("archives"), is_on),
        Fault::FailReads if is_on => fs::write(node.folder.join("failing"), "").expect("writable"),
        Fault::FailReads => fs::remove_file(node.folder.join("failing")).expect("removed"),
        fault => unreachable!("{fault:?} is no fault of a machine"),
    }
}

/// A status takes more CPU time than a second of simulated chat, so a simulation asks one node,
/// and seldom.
pub(super) fn wait_for_agreement(nodes: &Nodes) {
    let running = Vec::from_iter(nodes.list.iter().filter(|node| node.is_running()));
    if !is_simulated() || running.len() == 1 {
        return nodes.wait_until_all_agree();
    }
    let begin = Instant::now();
    loop {
        sleep((begin.elapsed() / 2).clamp(Duration::from_millis(400), Duration::from_secs(3)));
        let status = running[0].status().unwrap_or_default();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let verdict = &status["verdict"];
        if *verdict == format!("{} nodes, all agree", running.len())
            && nodes.all(|node| node["state"] == "serving")
        {
            break;
        }
        assert!(begin.elapsed() < STEP_TIME_MAX, "the nodes do not agree: {verdict}");
    }
    note("nodes", "agree");
}
