//! Simulates the ways of stanzas through a cluster with archives, from one seed. Senders on one
//! node write stanzas of mixed kinds, and the router's `PairOrder` decides when and on which way
//! each leaves. Links keep their order, but each stalls by itself; disks are slow, and clients
//! acknowledge late. The checks:
//!
//! - The stanzas of each pair arrive once and in order.
//! - A stanza leaves at once if the earlier ones of its pair are done, whatever other pairs do.
//! - No stanza waits for a client's acknowledgement, or until a time limit.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use jabiru::cluster::ephemeral_rows::SessionRow;
use jabiru::net::outbox::Outbox;
use jabiru::router::pair_order::{Enqueued, Pair, PairOrder, WAIT_TIME_MAX, Way, WayGuard};
use jabiru::session_manager::delivery_token::DeliveryToken;
use jabiru::session_manager::session::BoundSession;
use jabiru::xmpp::jid::FullJid;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

const NODES: usize = 4;
const PAIRS: usize = 3;
const STANZAS: usize = 60;

/// The node at which all stanzas enter.
const ENTRY: usize = 0;

/// How long a client takes to acknowledge a stanza.
const CLIENT_ACK_TIME: Duration = Duration::from_secs(600);

/// Something that passes stanzas on in order, each after a time of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Hop {
    Link(usize, usize),
    /// The account queue of a pair's sender (`true`) or recipient, with its disk writes.
    AccountQueue(usize, bool),
}

/// Where the accounts of a pair are.
struct Places {
    pair: Pair,
    senders_home: usize,
    home: usize,
    session: usize,
}

#[derive(Debug, Clone, Copy)]
struct Stanza {
    pair: usize,
    number: usize,
    way: Way,
}

struct World {
    order: PairOrder<Stanza>,
    places: Vec<Places>,
    random: RefCell<StdRng>,
    /// When each hop passes on the last stanza that it has.
    busy_until: RefCell<BTreeMap<Hop, Instant>>,
    /// For each pair, the numbers of the stanzas that have arrived.
    arrived: RefCell<[Vec<usize>; PAIRS]>,
    /// For each pair, when a stanza has last left or arrived.
    moved_at: RefCell<[Instant; PAIRS]>,
}

impl World {
    fn pass(&self, hop: Hop) -> Sleep {
        let mut random = self.random.borrow_mut();
        let millis_max = if random.random_ratio(1, 8) { 100 } else { 3 };
        let time = Duration::from_millis(random.random_range(1..=millis_max));
        let mut busy_until = self.busy_until.borrow_mut();
        let until = busy_until.entry(hop).or_insert_with(Instant::now);
        *until = (*until + Duration::from_millis(1)).max(Instant::now() + time);
        sleep_until(*until)
    }

    /// Admits a stanza, as `router/ordered_routing.rs` does. Returns whether it left at once.
    fn enter(self: &Rc<Self>, stanza: Stanza) -> bool {
        let Places { pair, home, .. } = self.places[stanza.pair];
        let begun = match stanza.way {
            Way::AccountQueues if self.order.has_detour(pair) => {
                Err(self.order.begin_waiting(pair, stanza.way))
            }
            way => self.order.begin(pair, way),
        };
        let waiter = match begun {
            Ok(guard) => {
                self.send(stanza, guard);
                return true;
            }
            Err(waiter) => waiter,
        };
        match self.order.enqueue(waiter, stanza.way, stanza, 100) {
            Enqueued::First => {
                let world = Rc::clone(self);
                spawn_local(async move {
                    let reach_home_node = |_: &Stanza| async {
                        world.pass(Hop::Link(ENTRY, home)).await;
                        world.pass(Hop::Link(home, ENTRY)).await;
                    };
                    let send = |stanza, guard| world.send(stanza, guard);
                    world.order.drain(pair, reach_home_node, send).await;
                });
            }
            Enqueued::Behind => {}
            full => panic!("{full:?}"),
        }
        false
    }

    fn send(self: &Rc<Self>, stanza: Stanza, guard: WayGuard) {
        let Places { pair, senders_home, home, session } = self.places[stanza.pair];
        let (hops, guard, detour) = match stanza.way {
            Way::Straight if !self.order.has_detour(pair) => {
                (vec![Hop::Link(ENTRY, session)], Some(guard), None)
            }
            Way::Straight | Way::HomeNode => {
                let hops = vec![Hop::Link(ENTRY, home), Hop::Link(home, session)];
                (hops, None, Some(self.order.begin_detour(pair)))
            }
            Way::AccountQueues => {
                let hops = vec![
                    Hop::Link(ENTRY, senders_home),
                    Hop::AccountQueue(stanza.pair, true),
                    Hop::Link(senders_home, home),
                    Hop::AccountQueue(stanza.pair, false),
                    Hop::Link(home, session),
                ];
                (hops, Some(guard), None)
            }
        };
        self.moved_at.borrow_mut()[stanza.pair] = Instant::now();
        let (world, first) = (Rc::clone(self), self.pass(hops[0]));
        spawn_local(async move {
            first.await;
            for hop in &hops[1..] {
                world.pass(*hop).await;
            }
            world.arrived.borrow_mut()[stanza.pair].push(stanza.number);
            world.moved_at.borrow_mut()[stanza.pair] = Instant::now();
            world.pass(Hop::Link(session, ENTRY)).await;
            drop(guard);
            sleep(CLIENT_ACK_TIME).await;
            drop(detour);
        });
    }

    /// Waits until `sent` stanzas of each pair have arrived.
    async fn settle(&self, sent: [usize; PAIRS]) {
        let is_pending = |pair: &usize| self.arrived.borrow()[*pair].len() < sent[*pair];
        while (0..PAIRS).any(|pair| is_pending(&pair)) {
            sleep(Duration::from_millis(100)).await;
            for pair in (0..PAIRS).filter(is_pending) {
                let idle_time = self.moved_at.borrow()[pair].elapsed();
                assert!(idle_time < WAIT_TIME_MAX / 2, "pair {pair} waits for no stanza");
            }
        }
    }
}

async fn run(seed: u64) {
    let (mut random, order) = (StdRng::seed_from_u64(seed), PairOrder::default());
    let mut node = || random.random_range(0..NODES);
    let places = (0..PAIRS).map(|at| Places {
        pair: order.pair(&format!("sender{at}@im"), "recipient@im"),
        senders_home: node(),
        home: node(),
        session: node(),
    });
    let world = Rc::new(World {
        places: places.collect(),
        order,
        random: RefCell::new(StdRng::seed_from_u64(!seed)),
        busy_until: RefCell::default(),
        arrived: RefCell::default(),
        moved_at: RefCell::new([Instant::now(); PAIRS]),
    });
    let (mut sent, mut is_done) = ([0; PAIRS], [true; PAIRS]);
    for _ in 0..STANZAS {
        let pair = random.random_range(0..PAIRS);
        let way = match random.random_range(0..7) {
            0..3 => Way::Straight,
            3..6 => Way::HomeNode,
            _ => Way::AccountQueues,
        };
        let has_left = world.enter(Stanza { pair, number: sent[pair], way });
        assert!(has_left || !is_done[pair], "pair {pair} waits for another");
        (sent[pair], is_done[pair]) = (sent[pair] + 1, false);
        match random.random_range(0..10) {
            0..5 => {}
            5..9 => sleep(Duration::from_millis(random.random_range(0..30))).await,
            _ => {
                world.settle(sent).await;
                sleep(2 * CLIENT_ACK_TIME).await;
                assert_eq!(world.order.waiting_count(), 0);
                is_done = [true; PAIRS];
            }
        }
    }
    world.settle(sent).await;
    for (pair, arrived) in world.arrived.borrow().iter().enumerate() {
        assert_eq!(*arrived, Vec::from_iter(0..sent[pair]), "pair {pair}");
    }
}

pub fn run_and_check(seed: u64) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    LocalSet::new().block_on(&runtime.expect("a runtime"), run(seed));
}

#[test]
fn waiting_stanzas_have_a_limit_for_each_pair_and_for_the_node() {
    let order = PairOrder::default();
    let enqueue = |sender: usize| {
        let waiter = order.begin_waiting(order.pair(&sender.to_string(), "to"), Way::HomeNode);
        order.enqueue(waiter, Way::HomeNode, (), 5 << 20)
    };
    for sender in 0..4 {
        let expected =
            [Enqueued::First, Enqueued::Behind, Enqueued::Behind, Enqueued::PairFull(())];
        assert_eq!([(); 4].map(|()| enqueue(sender)), expected);
    }
    assert_eq!(enqueue(4), Enqueued::NodeFull(()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let drained = order.drain(order.pair("0", "to"), |()| async {}, |(), _| {});
    runtime.expect("a runtime").block_on(drained);
    assert_eq!(enqueue(4), Enqueued::First, "a queue that was sent has made space");
}

#[test]
fn stanzas_stay_in_order_behind_messages_that_wait_for_the_offline_store() {
    let jid = FullJid::parse("juliet@im/balcony").expect("an address");
    let row = SessionRow { jid: jid.as_str().into(), priority: Some(0), flags: 0, bound: 0 };
    let (address, outbox) = (([127, 0, 0, 1], 1).into(), Arc::new(Outbox::new(10_000)));
    let session = BoundSession::new(1, jid, address, None, outbox, row);
    let _hold = session.hold_messages();
    let stanzas = [
        ("<presence from='room@muc/ann'/>", false),
        ("<message from='room@muc/ann'/>", true),
        ("<presence from='room@muc/bob'/>", true),
        ("<message from='room@muc'><result xmlns='urn:xmpp:mam:2'/></message>", true),
        ("<iq from='room@muc'/>", true),
        ("<iq from='romeo@im/garden'/>", false),
        ("<message from='juliet@im'/>", true),
        ("<iq from='juliet@im'/>", false),
    ];
    for (stanza, _) in stanzas {
        session.write(stanza.into(), DeliveryToken::default(), 0).expect("space");
    }
    for (items, is_held) in session.take_split().into_iter().zip([false, true]) {
        let expected = stanzas.iter().filter(|stanza| stanza.1 == is_held).map(|stanza| stanza.0);
        let items: Vec<_> = items.into_iter().map(|item| item.bytes).collect();
        assert_eq!(items, expected.collect::<Vec<_>>());
    }
}
