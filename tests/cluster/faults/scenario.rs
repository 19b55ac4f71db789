//! A test with faults: a cluster with clients, and what happens to it. At the end, everything that
//! the clients have sent and received is checked.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::archives;
use super::both_sides::TWIN;
use super::history::Time;
use super::invariants;
use super::load::{Endpoint, Load, Phase};
use super::net::{TestNetwork, run};
use crate::support::{DOMAIN, Nodes, SOON, succeed, wait_for};

/// Number of users that are connected from the beginning. Each is a contact of one other.
const USERS: usize = 24;

/// Number of users that connect only at the end, to fetch their stored messages.
const SLEEPERS: usize = 3;

/// Maximum time after the last fault until the tables of all nodes are equal. On a busy machine, it
/// is at least the time in which all nodes could be asked for their tables [`ASKED_MAX`] times.
const CALM_MAX: Duration = Duration::from_secs(3);
const ASKED_MAX: u32 = 15;

/// A period: its beginning and its end.
pub type Span = (Time, Time);

/// A running test.
pub struct Scenario {
    /// The nodes are dropped before the network namespaces in which they run.
    pub nodes: Nodes,
    pub network: TestNetwork,
    pub load: Load,
    /// Nodes whose client streams a fault has broken.
    struck: Vec<bool>,
    /// Nodes that may lose another one from their view: pairs of the observer and the lost node.
    may_lose: Vec<(usize, usize)>,
    /// The errors that were found so far.
    pub wrong: Vec<String>,
}

impl Scenario {
    /// Starts so many nodes with clients that chat.
    pub async fn begin(count: usize) -> Scenario {
        Scenario::begin_with(count, |_| {}).await
    }

    /// As [`Scenario::begin`]; `prepare` changes the nodes before they start.
    pub async fn begin_with(count: usize, prepare: impl FnOnce(&mut Nodes)) -> Scenario {
        let network = TestNetwork::build(count);
        // archives are on, as by default
        let mut nodes = Nodes::prepare_at(network.places(), "[archive]");
        prepare(&mut nodes);
        nodes.list.iter_mut().for_each(crate::support::Node::spawn);
        nodes.list.iter_mut().for_each(crate::support::Node::wait_until_it_serves);
        for node in &nodes.list {
            let begin = Instant::now();
            while !(is_healthy(node, count) && seen(node) == Some(count)) {
                assert!(begin.elapsed() < SOON, "no agreement: {:?}", node.verdict());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        for user in 0..USERS + SLEEPERS {
            let name = format!("u{user}");
            make(&nodes, &name);
        }
        make(&nodes, TWIN);
        for pair in (0..USERS).step_by(2) {
            let [one, other] = [pair, pair + 1].map(|user| format!("u{user}@{DOMAIN}"));
            nodes.list[0].jabiru(&["roster", &one, "add", &other, "--subscription", "both"], "");
        }
        let endpoint = |node: &crate::support::Node| {
            let address = SocketAddr::new(node.place.host, node.ports.direct);
            Endpoint { address, is_open: true }
        };
        let endpoints = nodes.list.iter().map(endpoint).collect();
        let mut load = Load::new(USERS + SLEEPERS, endpoints);
        (0..USERS).for_each(|user| load.enter(user));
        let struck = vec![false; count];
        let mut scenario =
            Scenario { nodes, network, load, struck, may_lose: Vec::new(), wrong: Vec::new() };
        scenario.wait("all users are there", |scenario| scenario.load.present() == USERS).await;
        scenario.load.set_phase(Phase::Talking);
        scenario.talk(Duration::from_secs(1)).await;
        scenario
    }

    /// Lets the clients chat for some time.
    pub async fn talk(&mut self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    /// Waits for a state, for [`SOON`] at most.
    pub async fn wait(&mut self, what: &str, is_so: impl Fn(&Scenario) -> bool) {
        let begin = Instant::now();
        while !is_so(self) {
            assert!(begin.elapsed() < SOON, "waited in vain: {what}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Allows these nodes to lose that one from their view.
    pub fn may_lose(&mut self, observers: impl IntoIterator<Item = usize>, lost: usize) {
        self.may_lose.extend(observers.into_iter().map(|observer| (observer, lost)));
    }

    /// Allows all other nodes to lose this one from their view.
    pub fn all_may_lose(&mut self, lost: usize) {
        self.may_lose((0..self.nodes.list.len()).filter(|at| *at != lost), lost);
    }

    /// Kills a node. Its clients connect to other nodes.
    pub fn kill(&mut self, at: usize) {
        self.load.set_endpoint(at, false);
        self.struck[at] = true;
        self.all_may_lose(at);
        self.nodes.list[at].kill();
    }

    /// Starts a killed node again.
    pub fn spawn(&mut self, at: usize) {
        self.nodes.list[at].spawn();
        self.load.set_endpoint(at, true);
    }

    /// As [`Scenario::spawn`], and waits until the node answers.
    pub fn restart(&mut self, at: usize) {
        self.spawn(at);
        self.nodes.list[at].wait_until_it_serves();
    }

    /// Sends a signal to a node, to freeze it or to let it go on.
    pub fn signal(&self, at: usize, signal: &str) {
        self.nodes.list[at].signal(signal);
    }

    /// Number of files that the process of a node has open.
    pub fn files(&self, at: usize) -> usize {
        let folder = format!("/proc/{}/fd", self.nodes.list[at].id());
        std::fs::read_dir(folder).expect("it runs").count()
    }

    /// Limits the number of files that the process of a node may open.
    pub fn limit_files(&self, at: usize, count: usize) {
        let id = self.nodes.list[at].id().to_string();
        run("prlimit", &["--pid", &id, &format!("--nofile={count}:20000")]);
    }

    /// Separates two nodes.
    pub fn cut_pair(&self, one: usize, other: usize) {
        self.network.cut(one, other);
        self.network.cut(other, one);
    }

    /// Separates two groups of nodes. Each may lose the other from its view.
    pub fn split(&mut self, side: &[usize], other: &[usize]) {
        for one in side {
            for two in other {
                self.cut_pair(*one, *two);
                self.may_lose.extend([(*one, *two), (*two, *one)]);
            }
        }
    }

    /// Ends all faults of the network.
    pub fn heal(&self) {
        (0..self.nodes.list.len()).for_each(|at| self.network.mend(at));
    }

    /// Waits until the tables of all nodes are equal. The clients stop writing, because tables that
    /// change are never equal.
    pub async fn calm(&mut self) {
        self.load.set_phase(Phase::Listening);
        let begin = Instant::now();
        let count = self.nodes.list.len();
        let mut asked = begin;
        while !self.is_agreed() {
            let patience = begin.elapsed() < SOON;
            assert!(patience, "{count} nodes do not agree: {:#?}", self.views());
            tokio::time::sleep(Duration::from_millis(10)).await;
            asked = Instant::now();
        }
        let took = asked - begin;
        eprintln!("    tables equal after {took:?}");
        if took > CALM_MAX.max(ASKED_MAX * asked.elapsed()) {
            self.wrong.push(format!("tables were equal only after {took:?}"));
        }
    }

    /// Whether no node sees all others.
    pub fn is_split(&self) -> bool {
        let count = self.nodes.list.len();
        self.nodes.list.iter().all(|node| seen(node).is_some_and(|seen| seen < count))
    }

    /// Whether all nodes see all others.
    pub fn is_whole(&self) -> bool {
        let count = self.nodes.list.len();
        self.nodes.list.iter().all(|node| seen(node) == Some(count))
    }

    fn is_agreed(&self) -> bool {
        let count = self.nodes.list.len();
        let mut tables = Vec::new();
        for node in &self.nodes.list {
            if !is_healthy(node, count) {
                return false;
            }
            let mut sessions = node.sessions();
            sessions.sort();
            tables.push(sessions);
        }
        let mut all = tables.first().cloned().unwrap_or_default();
        all.dedup();
        tables.windows(2).all(|pair| pair[0] == pair[1])
            && all.len() == tables[0].len()
            && all.len() == self.load.present()
    }

    /// What each node reports about the cluster: its verdict, and the number of sessions.
    fn views(&self) -> Vec<(Option<String>, usize)> {
        let view = |node: &crate::support::Node| (node.verdict(), node.sessions().len());
        self.nodes.list.iter().map(view).collect()
    }

    /// Ends the test: waits until the tables are equal and stored messages are fetched, and checks
    /// the history.
    pub async fn end(mut self) {
        self.calm().await;
        self.wait("all users are there again", |scenario| scenario.load.present() == USERS).await;
        (USERS..USERS + SLEEPERS).for_each(|user| self.load.enter(user));
        self.wait("all users are there", |scenario| scenario.load.present() == USERS + SLEEPERS)
            .await;
        self.listen().await;
        let history = self.load.history().clone();
        self.wrong.extend(archives::wrong_archives(&history, &self.nodes).await);
        let end = self.load.now();
        self.judge(end);
        self.load.end().await;
        assert!(self.wrong.is_empty(), "{} wrongs:\n{}", self.wrong.len(), some(&self.wrong));
    }

    /// Waits until nothing is missing in the history, for a limited time.
    async fn listen(&mut self) {
        let begin = Instant::now();
        let is_whole = |scenario: &Scenario| {
            let history = scenario.load.history();
            let contacts = contacts();
            invariants::vanished(&history).is_empty()
                && invariants::wrongly_seen(&history, &contacts).is_empty()
        };
        while !is_whole(self) && begin.elapsed() < SOON {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // duplicates would arrive later than the originals
        self.talk(Duration::from_millis(500)).await;
    }

    fn judge(&mut self, end: Time) {
        let contacts = contacts();
        let wrong = {
            let history = self.load.history();
            let broken = history.sessions.iter().filter(|one| one.ended.is_some()).count();
            eprintln!(
                "    {} messages, {} heard, {} bounced, {} sessions, {broken} of them lost",
                history.sent.len(),
                history.heard.len(),
                history.bounced.len(),
                history.sessions.len(),
            );
            let struck = &self.struck;
            [
                invariants::vanished(&history),
                invariants::repeated(&history),
                invariants::disordered(&history),
                invariants::gone_twice(&history),
                invariants::unseen_losses(&history, &contacts, end),
                invariants::wrongly_seen(&history, &contacts),
                invariants::disturbed(&history, |node| !struck[node]),
            ]
            .concat()
        };
        self.wrong.extend(wrong);
        let evictions = self.evictions();
        self.wrong.extend(evictions);
    }

    /// Nodes that have lost an unaffected node from their view.
    fn evictions(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        for (observer, node) in self.nodes.list.iter().enumerate() {
            for lost in gone(&node.log()) {
                let lost = self.nodes.list.iter().position(|node| node.name == lost);
                let lost = lost.expect("a node of ours");
                if !self.may_lose.contains(&(observer, lost)) {
                    wrong.push(format!("n{observer} evicted n{lost}, which was healthy"));
                }
            }
        }
        wrong
    }

    /// Lets some time pass without a fault, for comparison: on a busy machine, messages are slow
    /// anyway.
    pub async fn usual(&mut self) -> Span {
        let begin = self.load.now();
        self.talk(Duration::from_secs(4)).await;
        (begin, self.load.now())
    }

    /// Checks that 99 % of the messages between clients of these nodes took no longer than `limit`.
    /// If they take about as long without a fault, they may take twice that.
    pub fn must_be_fast(
        &mut self,
        among: &[usize],
        span: Span,
        usual: Option<Span>,
        limit: Duration,
    ) {
        // the last messages may not have arrived yet
        let p99 = |scenario: &mut Scenario, (from, to): Span| {
            let to = to.min(scenario.load.now().saturating_sub(limit));
            scenario.quantile(among, (from, to), 990)
        };
        let usual = usual.map_or(Duration::ZERO, |usual| p99(self, usual));
        let p99 = p99(self, span);
        if p99 > limit.max(2 * usual) {
            let words = format!("messages among {among:?} took {p99:?}, before {usual:?} (p99)");
            self.wrong.push(words);
        }
    }

    /// A quantile of the time that messages between clients of these nodes took, in thousandths.
    pub fn quantile(&mut self, among: &[usize], span: Span, thousandths: usize) -> Duration {
        let took = invariants::latencies(&self.load.history(), |at| among.contains(&at), span);
        let time = invariants::quantile(&took, thousandths);
        eprintln!("    {} messages among {among:?}, {thousandths} ‰ within {time:?}", took.len());
        if took.len() < 50 {
            self.wrong.push(format!("too few messages to judge by: {}", took.len()));
        }
        time
    }
}

/// Whether a node sees so many nodes, and reports no problem except wrong clocks, which some tests
/// cause.
fn is_healthy(node: &crate::support::Node, count: usize) -> bool {
    let Some(verdict) = node.verdict() else { return false };
    let Some(rest) = verdict.strip_prefix(&format!("{count} nodes")) else { return false };
    let faults = rest.strip_prefix(": ").map(|faults| faults.split("; "));
    rest == ", all agree"
        || faults.is_some_and(|mut faults| faults.all(|fault| fault.starts_with("the clocks of")))
}

/// Number of nodes that answer this one, including itself.
pub fn seen(node: &crate::support::Node) -> Option<usize> {
    let status = node.status()?;
    let nodes = status["nodes"].as_array()?;
    Some(nodes.iter().filter(|node| node["state"] == "serving").count())
}

/// Creates an account whose password is its name. If the machine is busy, the answer may come too
/// late, so that the account exists already at the next attempt.
fn make(nodes: &Nodes, user: &str) {
    let socket = format!("--socket={}", nodes.list[0].socket());
    let jid = format!("{user}@{DOMAIN}");
    wait_for("an account is made", || {
        let made = crate::support::run(&["user", &socket, "add", &jid], user);
        made.status.success() || nodes.list[0].accounts().contains(&jid)
    });
}

/// All pairs of contacts, in both directions.
fn contacts() -> Vec<(usize, usize)> {
    (0..USERS).map(|user| (user, user ^ 1)).collect()
}

/// The nodes that a log reports as lost, one entry for each time.
fn gone(log: &str) -> Vec<String> {
    let lines = log.lines().filter(|line| line.contains("node gone"));
    let name = |line: &str| Some(line.split("node=").nth(1)?.split(' ').next()?.to_owned());
    lines.filter_map(name).collect()
}

fn some(wrong: &[String]) -> String {
    wrong.iter().take(30).map(|line| format!("  {line}\n")).collect()
}

/// Runs an operator's command, which the node may refuse.
pub fn operate(node: &crate::support::Node, words: &[&str], input: &str) -> String {
    let socket = format!("--socket={}", node.socket());
    let (command, rest) = words.split_first().expect("a command");
    succeed(&[&[*command, &socket], rest].concat(), input)
}

#[test]
fn log_names_the_lost_node() {
    let log = "2026 INFO jabiru::cluster::handle: node gone node=n1 id=x nodes=2\nother\n";
    assert_eq!(gone(log), ["n1"]);
}
