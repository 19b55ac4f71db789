//! Applies a schedule to a cluster, real or simulated, while devices use it, and collects the history.

mod churn;
mod database;
mod deletions;
mod levels;
mod overload;
mod replacement;
mod shrinking;
mod steps;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use jabiru_host::fs;
use jabiru_simulator::is_active as is_simulated;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::database::Database;
use self::steps::{ActiveFault, wait_for_agreement, wait_until_started};
use super::device::{
    Device, GUEST, PUBSUB, USERS, World, archive_query, items_in, page_end, parse, pubsub_request,
    roster_in, seen_in,
};
use super::errands::{ABSENT, Errands};
use super::history::{
    DeviceHistory, DeviceKind, History, Join, Onset, PastFault, Probe, ROOM, Seen, Upload,
};
use super::logins::doubt_in;
use super::schedule::{CALM_TIME, Fault, Schedule};
use super::timeline::{self, Recording};
use super::verdict::{Invariant, incomplete_catch_ups, judge};
use crate::erasure::files_in;
use crate::faults::delay::Delay;
use crate::faults::net::TestNetwork;
use crate::faults::upgrade::{restart_with, use_older_build, use_this_build};
use crate::support::crowds::import_accounts;
use crate::support::deadline::succeed;
use crate::support::raw::Raw;
use crate::support::wire::{Wire, attribute, trust};
use crate::support::{Node, Nodes, STEP_TIME_MAX, files, wait_for};

/// Devices of real runs write faster than a room allows.
const NO_FLOOD_LIMITS: &str = "[muc.flood]\nmessages_per_minute_max = 0\n\
    presence_per_minute_max = 0\nrequests_per_minute_max = 0";

const SMALL_ARCHIVES: &str = "[domain.'other.localhost'.archive]\nmessages_max = 10";

/// The mean time between two actions of a simulated device. It also writes just before each fault.
const SIMULATED_TICK: Duration = Duration::from_millis(600);

/// How long simulated devices write on after the faults if no message is acknowledged yet. A loss of
/// power closes no connection, so a device may need 8 s to give up, and then has to log in again.
const RECONNECTION_TIME_MAX: Duration = Duration::from_secs(15);

/// How long violations may stay as many as they are after the devices have stopped.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(12);

/// How long the first reading of the results waits for the devices that only read their archives.
const READERS_TIME_MAX: Duration = Duration::from_secs(6);

/// No wait ends a violation of these.
const FINAL: [Invariant; 6] = [
    Invariant::Shown,
    Invariant::Seamless,
    Invariant::Arrival,
    Invariant::Once,
    Invariant::Counts,
    Invariant::Connected,
];

/// Number of ids after which each archive is read at the end, besides those that it lacks.
const PROBES: usize = 4;

const FILE: &[u8] = &[7; 20_000];

/// A library that makes reads of archives fail while the file `$FAILING` exists.
const FAILING_READS: &str = r#"#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
ssize_t pread64(int fd, void *out, size_t count, off64_t at) {
    char link[40], path[999] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (access(getenv("FAILING"), F_OK) == 0 && readlink(link, path, 998) > 0 && strstr(path, "/archives/")) {
        errno = EIO;
        return -1;
    }
    return ((ssize_t (*)(int, void *, size_t, off64_t))dlsym(RTLD_NEXT, "pread64"))(fd, out, count, at);
}
"#;

struct Run<'a> {
    schedule: &'a Schedule,
    /// Before the network, so that the nodes end first.
    nodes: Nodes,
    network: TestNetwork,
    database: Option<Database>,
    delay: Option<Delay>,
    random: StdRng,
    world: Arc<World>,
    active: Vec<ActiveFault>,
    past: Vec<PastFault>,
    onsets: Vec<Onset>,
    /// The node that the latest fault has struck.
    struck: Option<usize>,
    errands: Arc<Errands>,
    devices: Vec<Arc<Mutex<DeviceHistory>>>,
    uploads: Vec<Upload>,
    /// Number of accounts that were made for deletions.
    writers: usize,
}

/// A session that sends one request at a time.
pub struct Visitor {
    pub wire: Wire,
    pub user: String,
}

/// Runs a schedule. Returns once `invariants` hold, or the cluster has had time enough for that.
pub async fn run(schedule: &Schedule, invariants: &[Invariant]) -> History {
    let recording = Recording::begin();
    let mut run = Run::start(schedule).await;
    let mut tasks = run.start_devices().await;
    if is_simulated() && schedule.do_laptops_sleep() {
        run.world.do_laptops_sleep.store(true, Ordering::Relaxed);
        // their queues fill
        sleep(CALM_TIME).await;
    }
    for step in &schedule.steps {
        run.take(step).await;
    }
    run.end_faults();
    run.world.do_laptops_sleep.store(false, Ordering::Relaxed);
    if is_simulated() {
        // the nodes merge under traffic; much more of it would only cost time
        sleep(CALM_TIME).await;
        run.world.is_busy.store(false, Ordering::Relaxed);
    }
    wait_for_agreement(&run.nodes);
    if run.database.is_some() {
        run.wait_for_service();
    } else if is_simulated() {
        run.world.is_busy.store(true, Ordering::Relaxed);
        sleep(SIMULATED_TICK).await;
        run.wait_for_first_acknowledgement().await;
    } else {
        sleep(CALM_TIME).await;
    }
    run.world.is_busy.store(false, Ordering::Relaxed);
    let (mut fewest, mut since) = (usize::MAX, Instant::now());
    timeline::note("devices", "stop writing");
    sleep(CALM_TIME).await;
    // there, waiting is cheaper than reading all archives
    let pause = if is_simulated() { SETTLING_TIME_MAX * 2 / 3 } else { CALM_TIME };
    while is_simulated() && run.do_readers_lack_messages() && since.elapsed() < READERS_TIME_MAX {
        sleep(SIMULATED_TICK / 2).await;
    }
    let mut history = loop {
        timeline::note("checker", "reads the results");
        let history = run.collect().await;
        let violations = judge(&history, invariants);
        let count = violations.iter().filter(|one| !FINAL.contains(&one.invariant)).count();
        if count < fewest {
            (fewest, since) = (count, Instant::now());
        }
        if count == 0 || invariants.is_empty() || since.elapsed() > SETTLING_TIME_MAX {
            break history;
        }
        sleep(pause).await;
    };
    tasks.shutdown().await;
    if run.database.is_some() {
        let stored = run.collect_from_database().await;
        // new nodes must not hide what the old ones have shown. Devices see each other leave
        if invariants.is_empty() || judge(&history, invariants).is_empty() {
            history = History { devices: history.devices, sessions: history.sessions, ..stored };
        } else {
            history.errands.delivered = stored.errands.delivered;
        }
    } else if schedule.has_errands {
        history.errands.delivered = Some(run.fetch_offline().await);
    }
    for node in &run.nodes.list {
        assert!(!node.log().contains("panicked"), "{} has panicked", node.name);
    }
    assert!(history.sent().any(|(_, sent)| sent.is_acknowledged), "the devices have done nothing");
    if let Some(folder) = std::env::var_os("JABIRU_KEEP") {
        save_with_timeline(&history, &run.nodes, &recording, folder.as_ref());
    }
    if folder_for_failures().is_some() && !judge(&history, invariants).is_empty() {
        let faults = schedule.faults().map(|fault| format!("-{fault:?}"));
        let name = format!("{}{}", schedule.seed, String::from_iter(faults));
        keep_failed_run(&name, &history, &run.nodes, &recording);
    }
    run.heal(false);
    history
}

/// Where runs with a violation are saved. A simulated run needs no folder, because its seed repeats it.
fn folder_for_failures() -> Option<PathBuf> {
    let chosen = std::env::var_os("JABIRU_KEEP").map(PathBuf::from);
    chosen.or_else(|| {
        (!is_simulated()).then(|| Path::new(env!("CARGO_TARGET_TMPDIR")).join("checker"))
    })
}

pub fn keep_failed_run(name: &str, history: &History, nodes: &Nodes, recording: &Recording) {
    let Some(folder) = folder_for_failures().map(|parent| parent.join(name)) else { return };
    save_with_timeline(history, nodes, recording, &folder);
    eprintln!("the timeline, the history and the logs of this run are in {}", folder.display());
}

fn save_with_timeline(history: &History, nodes: &Nodes, recording: &Recording, folder: &Path) {
    save(history, nodes, folder);
    std::fs::write(folder.join("timeline"), recording.text()).expect("writable");
}

/// Writes a history and the logs of the nodes to `folder`.
pub fn save(history: &History, nodes: &Nodes, folder: &Path) {
    std::fs::create_dir_all(folder).expect("writable");
    std::fs::write(folder.join("history"), format!("{history:#?}")).expect("writable");
    for node in &nodes.list {
        std::fs::write(folder.join(&node.name), node.log()).expect("writable");
    }
}

/// Keeps what the test has done to the files of a node from being undone by a loss of power.
fn sync(node: &Node) {
    if is_simulated() {
        jabiru_simulator::disk::sync_all(&node.folder);
    }
}

/// Gives a node that has left an empty disk and another name.
fn make_new(node: &mut Node) {
    fs::remove_dir_all(node.folder.join("data")).expect("removed");
    node.configure(&format!("name = \"{}\"", node.name), &format!("name = \"{}x\"", node.name));
    node.name.push('x');
    sync(node);
}

fn address(node: &Node) -> SocketAddr {
    SocketAddr::new(node.placement.host, node.ports.direct)
}

impl Visitor {
    /// Sends `xml`, and returns all that arrives up to the first element that contains `end`.
    async fn ask(&mut self, xml: &str, end: &str) -> Vec<String> {
        self.wire.send(xml).await.expect("sent");
        let mut all: Vec<String> = Vec::new();
        while all.last().is_none_or(|last| !last.contains(end)) {
            let next = timeout(STEP_TIME_MAX, self.wire.next()).await;
            all.push(
                next.ok()
                    .and_then(Result::ok)
                    .flatten()
                    .unwrap_or_else(|| panic!("{xml}: {all:?}")),
            );
        }
        all
    }

    fn texts(&self, elements: &[String]) -> Vec<Seen> {
        elements.iter().filter_map(|xml| Some(seen_in(&parse(xml)?, &self.user)?.0)).collect()
    }

    /// Whether the account has an archive. The configuration or the build may have none.
    pub async fn has_archive(&mut self) -> bool {
        let query = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
        let request = format!("<iq type='get' id='info' to='{}@localhost'>{query}</iq>", self.user);
        self.ask(&request, "id='info'").await.concat().contains("urn:xmpp:mam:2")
    }

    /// Reads an archive after an id. `None` if that is refused.
    pub async fn read(&mut self, archive: &str, mut after: Option<String>) -> Option<Vec<Seen>> {
        let mut all = Vec::new();
        for _ in 0..1_000 {
            let page =
                self.ask(&archive_query("page", archive, after.as_deref()), "id='page'").await;
            all.extend(self.texts(&page));
            let (last, is_complete) = page_end(&parse(page.last()?)?)?;
            if is_complete {
                return Some(all);
            }
            after = last;
        }
        panic!("the pages of {archive} never end");
    }

    /// Creates the node at which all accounts publish, and subscribes them.
    async fn create_news(&mut self) {
        self.ask(&pubsub_request("set", "news", "<create node='news'/>"), "type='result'").await;
        for (name, value, users) in
            [("affiliation", "publisher", &USERS[1..]), ("subscription", "subscribed", &USERS[..])]
        {
            let entry = |user| format!("<{name} jid='{user}@localhost' {name}='{value}'/>");
            let entries: String = users.iter().map(entry).collect();
            let request =
                pubsub_request("set", name, &format!("<{name}s node='news'>{entries}</{name}s>"));
            self.ask(&request.replace(PUBSUB, &format!("{PUBSUB}#owner")), "type='result'").await;
        }
    }

    async fn read_news(&mut self) -> BTreeSet<String> {
        let answer =
            self.ask(&pubsub_request("get", "news", "<items node='news'/>"), "id='news'").await;
        answer.last().and_then(|iq| parse(iq)).iter().flat_map(items_in).collect()
    }

    /// Enters the room, sends `request`, and leaves. Returns the room's history.
    pub async fn visit_room(&mut self, request: Option<&str>) -> Vec<Seen> {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        let welcome =
            self.ask(&format!("<presence to='{ROOM}/{GUEST}'>{x}</presence>"), "<subject").await;
        if let Some(request) = request {
            self.ask(request, "type='result'").await;
        }
        self.ask(
            &format!("<presence to='{ROOM}/{GUEST}' type='unavailable'/>"),
            "type='unavailable'",
        )
        .await;
        self.texts(&welcome)
    }
}

impl<'a> Run<'a> {
    async fn start(schedule: &'a Schedule) -> Self {
        let has = |fault| schedule.has(fault);
        let has_spare = has(Fault::ReplaceNodes) || has(Fault::ReplaceIsolated);
        let network = TestNetwork::build(schedule.nodes + usize::from(has_spare));
        let program = std::env::var("JABIRU_PROGRAM").ok();
        let database = schedule.database.map(Database::start);
        let section = database.as_ref().map(Database::section).unwrap_or_default();
        let floods = if is_simulated() { "" } else { NO_FLOOD_LIMITS };
        let archives = if has(Fault::OverfillArchive) { SMALL_ARCHIVES } else { "" };
        let mut nodes =
            Nodes::prepare_at(network.placements(), &[floods, archives, &section].join("\n"));
        let zones = std::env::var("JABIRU_ZONES").unwrap_or_default();
        for (node, zone) in nodes.list.iter_mut().zip(zones.chars().cycle()) {
            node.placement.set("JABIRU_CLUSTER__ZONE", &zone.to_string());
        }
        let needs_library = has(Fault::FailReads) && !is_simulated();
        let library = nodes.folder.path().join("failing.so");
        if needs_library {
            let mut compiler = Command::new("cc");
            succeed(
                compiler.args(["-shared", "-fPIC", "-xc", "-", "-ldl", "-o"]).arg(&library),
                FAILING_READS,
            );
        }
        for Node { placement, folder, .. } in &mut nodes.list {
            if let Some(program) = &program {
                placement.program.clone_from(program);
            }
            if schedule.faults().any(Fault::is_deletion) {
                placement.set("JABIRU_FAULT", "erase:soon:9");
            }
            if needs_library {
                placement.set("LD_PRELOAD", &library.display().to_string());
                placement.set("FAILING", &folder.join("failing").display().to_string());
            }
        }
        if has(Fault::Upgrade) {
            nodes.list.iter_mut().for_each(use_older_build);
        }
        nodes.list.iter_mut().take(schedule.nodes).for_each(Node::spawn);
        nodes.list.iter_mut().take(schedule.nodes).for_each(wait_until_started);
        wait_for_agreement(&nodes);
        let absent = ABSENT.into_iter().filter(|_| schedule.has_errands);
        let users = Vec::from_iter(USERS.into_iter().chain(absent).map(str::to_owned));
        import_accounts(&nodes, &users, |at| {
            (0..USERS.len()).filter(|other| at < USERS.len() && *other != at).collect()
        });
        let tick =
            database.as_ref().map(|_| database::TICK).or(is_simulated().then_some(SIMULATED_TICK));
        let world = Arc::new(World {
            do_phones_roam: schedule.do_phones_roam,
            lacks_ids: schedule.lacks_ids,
            tick,
            is_demanding: is_simulated(),
            ..World::default()
        });
        let errands = Errands {
            world: Arc::clone(&world),
            sockets: Mutex::default(),
            history: Mutex::default(),
        };
        let mut run = Self {
            schedule,
            nodes,
            network,
            database,
            delay: None,
            random: StdRng::seed_from_u64(schedule.seed),
            world,
            active: Vec::new(),
            past: Vec::new(),
            onsets: Vec::new(),
            struck: None,
            errands: Arc::new(errands),
            devices: Vec::new(),
            uploads: Vec::new(),
            writers: 0,
        };
        let field = "<field var='muc#roomconfig_persistentroom'><value>1</value></field>";
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
        let request = format!("<iq type='set' id='c' to='{ROOM}'>{query}</iq>");
        let mut owner = run.visitor(USERS[0]).await;
        owner.visit_room(Some(&request)).await;
        if run.world.is_demanding {
            owner.create_news().await;
        }
        run.publish_addresses();
        run.heal(true);
        run
    }

    async fn start_devices(&mut self) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for (at, user) in USERS.into_iter().enumerate() {
            let kinds = [DeviceKind::Laptop, DeviceKind::Reader, DeviceKind::Phone];
            for (offset, kind) in kinds.into_iter().enumerate() {
                let history =
                    DeviceHistory { user: user.to_owned(), kind, ..DeviceHistory::default() };
                let (world, history) = (Arc::clone(&self.world), Arc::new(Mutex::new(history)));
                self.devices.push(Arc::clone(&history));
                tasks.spawn(
                    Device::new(world, history, at + 2 * offset, self.random.random()).run(),
                );
            }
        }
        if self.schedule.has_errands {
            self.errands.start(&mut tasks, &mut self.random);
        }
        sleep(CALM_TIME / 2).await;
        self.world.is_busy.store(true, Ordering::Relaxed);
        tasks
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.list.len()).filter(|at| self.nodes.list[*at].is_running()).collect()
    }

    fn any_node(&mut self) -> usize {
        let running = self.running();
        running[self.random.random_range(0..running.len())]
    }

    fn publish_addresses(&self) {
        let running = self.nodes.list.iter().filter(|node| node.is_running());
        *self.errands.sockets.lock().expect("no panic") =
            running.clone().map(Node::socket).collect();
        let running = running.skip(self.schedule.has_node_without_clients().into());
        *self.world.addresses.lock().expect("no panic") = running.map(address).collect();
    }

    async fn visitor(&mut self, user: &str) -> Visitor {
        let (at, resource) = (self.any_node(), format!("visitor-{}", self.random.random::<u32>()));
        let wire = Wire::open(&trust(), address(&self.nodes.list[at]), user, &resource).await;
        Visitor { wire: wire.expect("a login"), user: user.to_owned() }
    }

    /// Ends all faults of the network. If `is_delayed`, the delay of the schedule begins.
    fn heal(&mut self, is_delayed: bool) {
        let (count, delay) = (self.nodes.list.len(), self.schedule.delay);
        (0..count).for_each(|at| self.network.heal(at));
        self.delay.take().into_iter().for_each(Delay::end);
        if is_delayed && !delay.is_zero() {
            self.delay = Some(Delay::begin(&self.network, count, delay, delay / 4));
        }
    }

    /// Kills nodes at the same moment.
    fn kill(&mut self, those: &[usize]) {
        if !is_simulated() {
            let ids = those.iter().map(|at| self.nodes.list[*at].id().to_string());
            succeed(Command::new("kill").arg("-KILL").args(ids), "");
        }
        those.iter().for_each(|at| self.nodes.list[*at].kill());
    }

    /// Kills nodes, lets `change` work on the data directory of each, and starts them again.
    fn restart(&mut self, those: &[usize], change: impl Fn(&Path)) {
        let since = Instant::now();
        self.kill(those);
        for node in those.iter().map(|at| &self.nodes.list[*at]) {
            timeline::note(&node.name, "is killed, and starts with a changed disk");
            change(&node.folder.join("data"));
            sync(node);
        }
        those.iter().for_each(|at| self.nodes.list[*at].spawn());
        self.record(Fault::KillRestart, those, since);
        those.iter().for_each(|at| wait_until_started(&mut self.nodes.list[*at]));
    }

    /// Restarts one node after the other with a changed data directory, as soon as all agree. The
    /// later ones have just compared their archives, and would not do so again for what they lose.
    fn damage_each(&mut self, change: impl Fn(&Path)) {
        for at in self.running() {
            self.restart(&[at], &change);
            wait_for_agreement(&self.nodes);
        }
    }

    /// Carries out a fault that overlaps with no other.
    async fn apply(&mut self, fault: Fault, at: usize) {
        let all = self.running();
        let largest = |data: &Path, ends: &[&str]| {
            let mut files = files_in(&data.join("archives"));
            files.retain(|path| {
                path.extension().is_some_and(|end| ends.iter().any(|one| end == *one))
            });
            files
                .into_iter()
                .max_by_key(|path| fs::metadata(path).expect("a file").len())
                .expect("a file")
        };
        match fault {
            Fault::ReplaceDisks => {
                self.damage_each(|data| fs::remove_dir_all(data).expect("removed"));
            }
            Fault::ReplaceNodes => all.into_iter().for_each(|at| self.replace_node(at)),
            Fault::Shrink => self.shrink(at).await,
            Fault::Upgrade => {
                for at in all {
                    // no fault is recorded, so nothing excuses a violation
                    restart_with(&mut self.nodes, at, use_this_build);
                    sleep(CALM_TIME).await;
                    self.world.is_busy.store(false, Ordering::Relaxed);
                    wait_for_agreement(&self.nodes);
                    self.world.is_busy.store(true, Ordering::Relaxed);
                    sleep(CALM_TIME).await;
                }
            }
            Fault::DeleteArchiveFile => self.damage_each(|data| {
                fs::remove_file(largest(data, &["journal", "segment"])).expect("removed");
            }),
            Fault::EmptyJournal => self.damage_each(|data| {
                fs::write(largest(data, &["journal"]), "").expect("written");
            }),
            Fault::RemoveAccount => self.remove_account(at).await,
            Fault::Retract => self.retract().await,
            Fault::Purge => self.purge(at).await,
            Fault::OverfillArchive => self.overfill_archive().await,
            Fault::AbortUpload => self.upload(false).await,
            Fault::Database(fault) => self.strike_database(fault),
            Fault::LoseArchives => {
                self.restart(&all, |data| {
                    fs::remove_dir_all(data.join("archives")).expect("removed")
                });
                // otherwise the nodes would never agree, and the archives would not be read
                let node = &self.nodes.list[at];
                wait_for("the loss is accepted", || {
                    node.jabiru(&["store", "accept-loss"], "").contains("is accepted")
                });
            }
            _ => unreachable!("{fault:?} has a beginning and an end"),
        }
    }

    /// Adds the node that is not running, and lets the node `old` leave. That is the next new one.
    fn replace_node(&mut self, old: usize) {
        self.nodes.list.iter_mut().find(|node| !node.is_running()).expect("a spare node").start();
        wait_for_agreement(&self.nodes);
        self.publish_addresses();
        let since = Instant::now();
        let node = &mut self.nodes.list[old];
        timeline::note(&node.name, "leaves");
        node.jabiru(&["leave"], "");
        node.wait();
        make_new(node);
        self.record(Fault::ReplaceNodes, &[old], since);
        self.publish_addresses();
        wait_for_agreement(&self.nodes);
    }

    async fn upload(&mut self, waits_for_answer: bool) {
        let size = FILE.len();
        let request =
            format!("<request xmlns='urn:xmpp:http:upload:0' filename='a.bin' size='{size}'/>");
        let request = format!("<iq type='get' id='slot' to='localhost'>{request}</iq>");
        let slot = self.visitor(USERS[0]).await.ask(&request, "id='slot'").await.concat();
        let url = |tag| slot.find(tag).and_then(|at| attribute(&slot[at..], "url")).expect(&slot);
        let at = self.any_node();
        let node = &self.nodes.list[at];
        let is_confirmed = waits_for_answer && files::put(node, url("<put"), FILE) == 201;
        if !waits_for_answer {
            let path = url("<put").splitn(4, '/').nth(3).expect("a path");
            let head = format!(
                "PUT /{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {size}\r\n\r\n"
            );
            Raw::https_at((node.placement.host, node.ports.web).into())
                .send(&[head.as_bytes(), FILE].concat());
        }
        self.uploads.push(Upload { url: url("<get").to_owned(), is_confirmed, served: Vec::new() });
    }

    /// Logs in to the absent accounts, and returns the texts that have waited for them.
    async fn fetch_offline(&mut self) -> Vec<String> {
        let mut delivered = Vec::new();
        for user in ABSENT {
            let texts = self.errands.fetch_offline(user, &mut self.random).await;
            delivered.extend(texts.expect("the offline messages"));
        }
        delivered
    }

    /// The part of the history for which no node is asked.
    fn history_of_devices(&self) -> History {
        let devices = self.devices.iter().map(|device| device.lock().expect("no panic").clone());
        History {
            devices: devices.collect(),
            faults: self.past.clone(),
            onsets: self.onsets.clone(),
            link_delay: self.schedule.delay,
            ..History::default()
        }
    }

    /// Gives the devices time if the faults have kept all of them from writing.
    async fn wait_for_first_acknowledgement(&self) {
        for _ in 0..RECONNECTION_TIME_MAX.as_millis() / SIMULATED_TICK.as_millis() {
            if self.history_of_devices().sent().any(|(_, sent)| sent.is_acknowledged) {
                return;
            }
            sleep(SIMULATED_TICK).await;
        }
    }

    fn do_readers_lack_messages(&self) -> bool {
        !incomplete_catch_ups(&self.history_of_devices()).is_empty()
    }

    /// The joins that the nodes have logged.
    fn joins(&self, logs: &str) -> Vec<Join> {
        let join_in = |line: &str| {
            let name = line.split_once("node joined node=")?.1.split(' ').next()?;
            let node = self.nodes.list.iter().find(|node| node.name == name)?;
            Some(Join { node: node.placement.host, at: timeline::time_of_log_line(line)? })
        };
        logs.lines().filter_map(join_in).collect()
    }

    async fn collect(&mut self) -> History {
        let mut history = self.history_of_devices();
        let logs: String = self.nodes.list.iter().map(Node::log).collect();
        history.joins = self.joins(&logs);
        history.doubts = logs.lines().filter_map(doubt_in).collect();
        for archive in USERS.into_iter().chain([ROOM]) {
            let mut visitor = self.visitor(if archive == ROOM { USERS[0] } else { archive }).await;
            let all = visitor.read(archive, None).await.unwrap_or_default();
            let seen = history.devices.iter().flat_map(|device| &device.seen);
            let ids: BTreeSet<&Option<String>> = all.iter().map(|seen| &seen.id).collect();
            let lacking = seen.filter(|seen| {
                seen.archive == archive && seen.id.is_some() && !ids.contains(&seen.id)
            });
            for after in lacking.take(PROBES).chain(all.iter().step_by(all.len() / PROBES + 1)) {
                let later = visitor.read(archive, after.id.clone()).await;
                let texts = later.map(|later| later.into_iter().map(|seen| seen.text).collect());
                history.probes.push(Probe { after: after.clone(), texts });
            }
            history.archives.insert(archive.to_owned(), all);
            if archive == ROOM {
                history.room_history = visitor.visit_room(None).await;
                if self.world.is_demanding {
                    history.items = visitor.read_news().await;
                }
                continue;
            }
            let request = "<iq type='get' id='roster'><query xmlns='jabber:iq:roster'/></iq>";
            let roster = visitor.ask(request, "id='roster'").await.last().and_then(|iq| parse(iq));
            let contacts = roster.as_ref().and_then(roster_in).map(|(contacts, _)| contacts);
            history.rosters.insert(archive.to_owned(), contacts.into_iter().flatten().collect());
        }
        for upload in &self.uploads {
            let serves = |at: usize| files::get(&self.nodes.list[at], &upload.url).body == FILE;
            history.uploads.push(Upload {
                served: self.running().into_iter().map(serves).collect(),
                ..upload.clone()
            });
        }
        let running = self.nodes.list.iter().filter(|node| node.is_running());
        history.sessions = running.map(|node| (node.name.clone(), node.sessions())).collect();
        if self.schedule.has_errands {
            history.errands = self.errands.history().clone();
            history.errands.states =
                self.errands.read_states(&history.errands.changes, &mut self.random).await;
            for user in ABSENT {
                let all = self.visitor(user).await.read(user, None).await;
                history.archives.insert(user.to_owned(), all.unwrap_or_default());
            }
        }
        if self.writers > 0 {
            history.remains = self.remains();
        }
        history
    }
}
