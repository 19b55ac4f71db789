//! Simulates the nodes of one replicated state in simulated time, from one seed. The production
//! code runs over a network with 80 ms in each direction, while nodes are killed, started and cut
//! off. A client sends numbered inputs, and sends those without an acknowledgement again when a node
//! is lost.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use jabiru_cluster::core::envelope_token::EnvelopeToken;
use jabiru_cluster::members::home_node::home_node;
use jabiru_cluster::members::{ClusterMember, ClusterMembers};
use jabiru_cluster::node::{ClusterNode, NodeId, NodeName, NodeState};
use jabiru_cluster::replicated::network::ReplicaNetwork;
use jabiru_cluster::replicated::{
    Job, LoadFailed, Replicas, Replicated, ReplicatedState, Unfinished,
};
use jabiru_util::account_queues::AccountQueues;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

const KEY: &str = "key";
const TICK: Duration = Duration::from_millis(10);
const DELAY: Duration = Duration::from_millis(80);
const DETECTION_TIME: Duration = Duration::from_millis(200);

/// The client's inputs without an acknowledgement: fewer than the queue of a key holds.
const UNACKNOWLEDGED_MAX: usize = 900;

/// What recipients get from a step: its first input, by which they recognise a repetition.
type Output = u64;

type Event = Box<dyn FnOnce(&Arc<World>) + Send>;

struct World(Mutex<WorldState>);

struct WorldState {
    events: BTreeMap<(Instant, u64), Event>,
    event_count: u64,
    /// The running nodes. The client reaches those that are not cut off.
    nodes: BTreeMap<NodeId, Arc<Node>>,
    cut_off: Option<NodeId>,
    /// Whether the queue to another node refuses the next message.
    is_refusing: bool,
    loses_answers: bool,
    next_input: u64,
    unacknowledged: BTreeSet<u64>,
    /// What the recipients got, without repetitions.
    heard: Vec<Output>,
    heard_ids: HashSet<u64>,
    /// How many steps were replayed that the recipients did not have.
    rescued: usize,
}

struct Node {
    link: Arc<Link>,
    replicas: Replicas<Self>,
    queues: Arc<AccountQueues>,
}

struct Link {
    me: ClusterNode,
    world: Weak<World>,
    members: Mutex<Arc<ClusterMembers>>,
}

fn member(node: &ClusterNode) -> ClusterMember {
    ClusterMember { node: node.clone(), state: NodeState::Serving, arrival: 0 }
}

/// The names of four nodes, in the order in which they become the home node.
fn names() -> Vec<NodeName> {
    let mut left: Vec<NodeName> =
        ["a", "b", "c", "d"].map(|name| name.parse().expect("a name")).into();
    let mut next = || {
        let first = home_node(KEY.as_bytes(), &left)?.clone();
        left.retain(|name| *name != first);
        Some(first)
    };
    std::iter::from_fn(&mut next).collect()
}

pub fn in_simulated_time(run: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).build().expect("a runtime").block_on(run);
}

impl World {
    /// Starts the nodes with these positions in [`names`].
    async fn start(ranks: &[usize]) -> Arc<Self> {
        let world = Arc::new(Self(Mutex::new(WorldState {
            events: BTreeMap::new(),
            event_count: 0,
            nodes: BTreeMap::new(),
            cut_off: None,
            is_refusing: false,
            loses_answers: false,
            next_input: 1,
            unacknowledged: BTreeSet::new(),
            heard: Vec::new(),
            heard_ids: HashSet::new(),
            rescued: 0,
        })));
        ranks.iter().for_each(|rank| world.start_node(*rank));
        world.run(DELAY, 0).await;
        world
    }

    fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.0.lock().expect("no panic")
    }

    fn after(&self, pause: Duration, event: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let mut state = self.lock();
        state.event_count += 1;
        let key = (Instant::now() + pause, state.event_count);
        state.events.insert(key, Box::new(event));
    }

    fn nodes(&self) -> Vec<Arc<Node>> {
        self.lock().nodes.values().cloned().collect()
    }

    fn node(&self, rank: usize) -> Option<Arc<Node>> {
        let name = &names()[rank];
        self.nodes().into_iter().find(|node| node.link.me.name == *name)
    }

    fn reach(&self, from: NodeId, to: NodeId) -> Option<Arc<Node>> {
        let state = self.lock();
        let is_cut = (state.cut_off == Some(from)) != (state.cut_off == Some(to));
        state.nodes.get(&to).filter(|_| !is_cut && state.nodes.contains_key(&from)).cloned()
    }

    fn start_node(self: &Arc<Self>, rank: usize) {
        let id = NodeId::new(self.lock().event_count, rank as u64);
        let me = ClusterNode { id, name: names().swap_remove(rank) };
        let members = Mutex::new(Arc::new(ClusterMembers::new(member(&me), [])));
        let link = Arc::new(Link { me, world: Arc::downgrade(self), members });
        let node = Arc::new_cyclic(|this| Node {
            replicas: Replicas::new(Weak::clone(this), link.clone()),
            link,
            queues: Arc::default(),
        });
        self.lock().nodes.insert(id, node);
        self.update_members();
    }

    fn kill(&self, rank: usize) {
        let id = self.node(rank).expect("it runs").link.me.id;
        self.lock().nodes.remove(&id);
        self.after(DETECTION_TIME, |world| {
            world.update_members();
            let inputs = world.lock().unacknowledged.clone();
            inputs.into_iter().for_each(|input| world.send_input(input));
        });
    }

    fn cut_off(&self, rank: Option<usize>) {
        let id = rank.map(|rank| self.node(rank).expect("it runs").link.me.id);
        self.lock().cut_off = id;
        self.after(DETECTION_TIME, |world| world.update_members());
    }

    fn update_members(&self) {
        let nodes = self.nodes();
        for node in &nodes {
            let me = &node.link.me;
            let others = nodes.iter().filter(|other| self.reach(me.id, other.link.me.id).is_some());
            let members = ClusterMembers::new(member(me), others.map(|one| member(&one.link.me)));
            *node.link.members.lock().expect("no panic") = Arc::new(members);
        }
        nodes.iter().for_each(|node| node.replicas.members_changed());
    }

    /// Sends an input to the node that runs the state or, if there is none, to the home node.
    fn send_input(&self, input: u64) {
        let cut_off = self.lock().cut_off;
        let mut nodes = self.nodes();
        nodes.retain(|node| Some(node.link.me.id) != cut_off);
        nodes.sort_by_key(|node| !node.replicas.is_home(KEY));
        nodes[0].submit(input);
    }

    /// Lets time pass, while the client sends up to `inputs` further inputs as fast as it may.
    async fn run(self: &Arc<Self>, time: Duration, mut inputs: u64) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            while inputs > 0 && self.lock().unacknowledged.len() < UNACKNOWLEDGED_MAX {
                inputs -= 1;
                self.send_input(self.next_input());
            }
            sleep(TICK).await;
            while let Some(event) = self.due_event() {
                event(self);
            }
        }
    }

    fn next_input(&self) -> u64 {
        let mut state = self.lock();
        let input = state.next_input;
        state.next_input += 1;
        state.unacknowledged.insert(input);
        input
    }

    fn due_event(&self) -> Option<Event> {
        let mut state = self.lock();
        let first = state.events.first_entry().filter(|first| first.key().0 <= Instant::now());
        first.map(|first| first.remove())
    }

    /// Waits until all inputs are acknowledged and the nodes are quiet. Returns the state and the
    /// number of inputs.
    async fn finish(self: &Arc<Self>) -> (Journal, u64) {
        self.run(Duration::from_secs(3), 0).await;
        assert_eq!(self.lock().unacknowledged, BTreeSet::new(), "all inputs are acknowledged");
        let nodes = self.nodes();
        let count = |has: fn(&Node) -> bool| nodes.iter().filter(|node| has(node)).count();
        assert_eq!(count(|node| node.replicas.is_home(KEY)), 1, "one node runs the state");
        assert_eq!(count(|node| node.replicas.contains(KEY)), 2, "one other node has a copy");
        assert_eq!(count(|node| node.replicas.unfinished_count() > 0), 0, "all nodes may stop");
        let state =
            nodes.iter().find_map(|node| node.replicas.read(KEY, |home| home.state.clone()));
        (state.expect("a home node"), self.lock().next_input - 1)
    }

    /// Returns a message that `to` has not acknowledged, as soon as `from` has lost that node.
    fn return_when_lost(&self, from: NodeId, to: NodeId, message: Vec<u8>, token: EnvelopeToken) {
        let Some(node) = self.reach(from, from) else { return };
        match node.link.members().contains(to) {
            true => self.after(TICK, move |world| world.return_when_lost(from, to, message, token)),
            false => {
                node.replicas.handle_returned(to, &message);
                drop(token);
            }
        }
    }
}

impl ReplicaNetwork for Link {
    fn members(&self) -> Arc<ClusterMembers> {
        Arc::clone(&self.members.lock().expect("no panic"))
    }

    fn is_removed(&self, _: &NodeName) -> bool {
        false
    }

    fn send(&self, to: NodeId, message: &[u8], token: EnvelopeToken) {
        let Some(world) = self.world.upgrade() else { return };
        let (from, message) = (self.me.id, message.to_vec());
        // only a copy has a token, and is sent again
        if token != EnvelopeToken::default() && std::mem::take(&mut world.lock().is_refusing) {
            return world.after(Duration::ZERO, move |world| {
                if let Some(node) = world.reach(from, from) {
                    node.replicas.handle_returned(to, &message);
                }
                drop(token);
            });
        }
        world.after(DELAY, move |world| {
            let Some(node) = world.reach(from, to) else {
                return world.return_when_lost(from, to, message, token);
            };
            node.replicas.receive(from, &message);
            world.after(DELAY, move |world| match world.reach(to, from) {
                Some(_) => token.complete(),
                None => world.return_when_lost(from, to, message, token),
            });
        });
    }

    fn fetch<'a, 'b, 'c>(
        &'a self,
        from: NodeId,
        key: &'b str,
    ) -> Pin<Box<dyn Future<Output = Option<Bytes>> + Send + 'c>>
    where
        'a: 'c,
        'b: 'c,
    {
        Box::pin(async move {
            // behind the messages that were sent before
            sleep(DELAY + 2 * TICK).await;
            let node = self.world.upgrade()?.reach(self.me.id, from)?;
            let answer = node.replicas.hand_over(key, self.me.id).await;
            sleep(DELAY).await;
            let world = self.world.upgrade()?;
            world.reach(from, self.me.id)?;
            answer.filter(|_| !world.lock().loses_answers)
        })
    }
}

impl Node {
    fn submit(self: &Arc<Self>, input: u64) {
        let node = Arc::clone(self);
        let job = async move {
            let home = node.link.members().home_node(KEY.as_bytes());
            if !node.replicas.is_home(KEY) && home != node.link.me.id {
                let world = node.link.world.upgrade();
                let home = world.and_then(|world| world.reach(node.link.me.id, home));
                return home.into_iter().for_each(|home| home.submit(input));
            }
            node.replicas.become_home(KEY).await.expect("the state");
            let step =
                node.replicas.update(KEY, |home| home.state.handle(input)).expect("the state");
            node.commit(step, Some(input)).await;
        };
        assert!(self.enqueue(KEY, Box::pin(job)), "the queue has room");
    }

    async fn commit(&self, step: Option<Vec<u64>>, input: Option<u64>) {
        let output = step.as_deref().map(output);
        self.replicas.commit(KEY, step, (output, input), 0).await;
    }

    /// Sends an effect to the recipients and the client. It is lost if this node dies meanwhile.
    fn deliver(&self, effect: (Option<Output>, Option<u64>), unfinished: Unfinished) {
        let (Some(world), me) = (self.link.world.upgrade(), self.link.me.id) else { return };
        world.after(DELAY, move |world| {
            if world.reach(me, me).is_none() {
                return;
            }
            let (mut state, (output, input)) = (world.lock(), effect);
            if let Some(output) = output.filter(|id| state.heard_ids.insert(*id)) {
                state.heard.push(output);
                state.rescued += usize::from(input.is_none());
            }
            if let Some(input) = input {
                state.unacknowledged.remove(&input);
            }
            drop(state);
            world.after(DELAY, |_| drop(unfinished));
        });
    }
}

impl Replicated for Node {
    const NAME: &'static str = "model";
    type State = Journal;
    /// What the recipients get, and the input to acknowledge.
    type Effect = (Option<Output>, Option<u64>);
    type Local = ();

    fn replicas(&self) -> &Replicas<Self> {
        &self.replicas
    }

    fn enqueue(&self, key: &str, job: Job) -> bool {
        self.queues.push(key, job).is_ok()
    }

    fn release(&self, effect: Self::Effect, unfinished: Unfinished) {
        self.deliver(effect, unfinished);
    }

    fn replay(
        &self,
        _: &Journal,
        _: &Journal,
        (_, step): (u64, &Vec<u64>),
        unfinished: Unfinished,
    ) {
        self.deliver((Some(output(step)), None), unfinished);
    }

    async fn load(&self, _: &str) -> Result<Journal, LoadFailed> {
        Ok(Journal::default())
    }

    async fn merge(&self, key: &str, theirs: Journal) {
        self.commit(self.replicas.update(key, |home| home.state.merge(theirs)), None).await;
    }

    async fn check(&self, key: &str) {
        if self.replicas.read(key, |home| home.state.is_in_use()) == Some(false) {
            self.replicas.unload(key).await;
        }
    }
}

/// The simplest state: the list of all inputs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Journal {
    steps: u64,
    inputs: Vec<u64>,
    known: BTreeSet<u64>,
}

impl ReplicatedState for Journal {
    type Step = Vec<u64>;

    fn steps(&self) -> u64 {
        self.steps
    }

    fn apply_step(&mut self, step: &Vec<u64>) {
        self.steps += 1;
        self.inputs.extend(step);
        self.known.extend(step);
    }

    fn is_in_use(&self) -> bool {
        self.steps > 0
    }

    fn includes(&self, other: &Self) -> bool {
        self.known.is_superset(&other.known)
    }
}

fn output(step: &[u64]) -> Output {
    step.first().copied().unwrap_or(0)
}

impl Journal {
    /// Returns `None` if the input was handled before.
    fn handle(&mut self, input: u64) -> Option<Vec<u64>> {
        let step = (!self.known.contains(&input)).then(|| vec![input])?;
        self.apply_step(&step);
        Some(step)
    }

    fn merge(&mut self, theirs: Self) -> Vec<u64> {
        let step = theirs.known.difference(&self.known).copied().collect();
        self.apply_step(&step);
        step
    }
}

/// Nodes are killed and started, and queues refuse copies, while steps are under way. The recipients
/// hear each input once, in the order of the state.
pub async fn run_faults(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let world = World::start(&[1, 2, 3]).await;
    world.run(Duration::from_secs(1), 1).await;
    for _ in 0..4 {
        let inputs = [1, 20, 400][random.random_range(0..3)];
        world.run(TICK * random.random_range(1..40), inputs).await;
        let rank = random.random_range(0..4);
        match world.node(rank) {
            None => world.start_node(rank),
            Some(_) if world.nodes().len() > 2 && random.random_bool(0.7) => world.kill(rank),
            Some(_) => world.lock().is_refusing = true,
        }
        // two nodes must not fail at once
        world.run(Duration::from_secs(2), random.random_range(0..40)).await;
    }
    let (state, inputs) = world.finish().await;
    assert_eq!(state.inputs.len() as u64, inputs, "each input is handled once");
    // 0 is a merge that has brought nothing
    let heard: Vec<u64> = world.lock().heard.iter().copied().filter(|id| *id > 0).collect();
    assert_eq!(heard, state.inputs, "the recipients hear what the state has, in its order");
}

/// The home node is killed while the pipeline is full.
pub async fn run_kill(seed: u64) {
    let world = World::start(&[0, 1, 2]).await;
    world.run(Duration::from_secs(1), 2).await;
    let time = Duration::from_millis(StdRng::seed_from_u64(seed).random_range(90..450));
    world.run(time, 800).await;
    world.kill(0);
    let (state, inputs) = world.finish().await;
    assert_eq!(state.inputs, Vec::from_iter(1..=inputs));
    assert_eq!(world.lock().heard, state.inputs);
    assert!(world.lock().rescued > 100, "many steps were only on the backup node");
}

/// One node is cut off while steps are under way, and both sides go on. No input is lost.
pub async fn run_split(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let world = World::start(&[0, 1, 2]).await;
    world.run(Duration::from_secs(1), 1).await;
    world.run(TICK * random.random_range(1..40), 300).await;
    let rank = random.random_range(0..3);
    world.cut_off(Some(rank));
    world.run(Duration::from_secs(1), 0).await;
    (0..20).for_each(|_| world.node(rank).expect("a running node").submit(world.next_input()));
    world.run(TICK * random.random_range(50..100), 20).await;
    world.cut_off(None);
    let (state, inputs) = world.finish().await;
    assert_eq!(state.known, (1..=inputs).collect(), "the state has the inputs of both sides");
    assert_eq!(state.inputs.len() as u64, inputs, "each of them once");
}

#[test]
fn replicated_state_waits_for_a_new_home_node_that_misses_the_hand_over() {
    in_simulated_time(async {
        let world = World::start(&[1, 2]).await;
        world.run(Duration::from_secs(1), 10).await;
        world.lock().loses_answers = true;
        world.start_node(0);
        world.run(Duration::from_secs(100), 0).await;
        assert!(world.nodes().iter().all(|node| !node.replicas.is_home(KEY)));
        world.lock().loses_answers = false;
        world.run(Duration::from_secs(10), 0).await;
        assert_eq!(world.finish().await.0.inputs, (1..=10).collect::<Vec<_>>());
    });
}

#[test]
fn replicated_state_makes_no_steps_beyond_its_window() {
    in_simulated_time(async {
        let world = World::start(&[0, 1]).await;
        world.run(Duration::from_secs(1), 1).await;
        world.run(2 * DELAY - TICK, 800).await;
        let steps = world.node(0).unwrap().replicas.read(KEY, |home| home.state.steps);
        assert_eq!(steps, Some(1 + 256));
        assert_eq!(world.lock().heard.len(), 1, "nothing is released before its confirmation");
        assert_eq!(world.finish().await.0.inputs.len(), 801);
    });
}

#[test]
fn replicated_state_is_fetched_from_a_node_that_reports_it_before_it_is_a_member() {
    in_simulated_time(async {
        let world = World::start(&[1, 2]).await;
        world.run(Duration::from_secs(1), 10).await;
        world.start_node(0);
        let [new, backup] = [0, 2].map(|rank| world.node(rank).expect("it runs"));
        let set_members = |members| *new.link.members.lock().expect("no panic") = members;
        let all = new.link.members();
        set_members(Arc::new(ClusterMembers::new(member(&new.link.me), [member(&backup.link.me)])));
        world.run(2 * DELAY, 0).await;
        set_members(all);
        new.replicas.members_changed();
        assert_eq!(world.finish().await.0.inputs, (1..=10).collect::<Vec<_>>());
    });
}

#[test]
fn replicated_state_has_one_home_after_two_new_nodes_have_fetched_it_at_once() {
    in_simulated_time(async {
        let world = World::start(&[2, 3]).await;
        world.run(Duration::from_secs(1), 10).await;
        for rank in [1, 0] {
            world.start_node(rank);
            world.node(rank).expect("it runs").submit(world.next_input());
            world.run(TICK, 0).await;
        }
        assert_eq!(world.finish().await.0.known, (1..=12).collect());
    });
}
