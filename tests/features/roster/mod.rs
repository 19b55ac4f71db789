//! Random changes of rosters and subscriptions by six accounts on three nodes, compared with a
//! model of RFC 6121, while nodes are killed. A client whose node is running gets what it has
//! requested. If the node is killed during a request, the change may have been made, or not, or
//! appear when the node is back. In this case the two accounts remove each other, and begin again.
//!
//! `JABIRU_CHANGES=n` makes about n changes, `JABIRU_KILLS=n` kills a node in n of ten rounds, and
//! `JABIRU_SEED=n` makes other random choices.

mod crossings;
mod kills;
mod model;
mod person;
mod repetitions;
mod size;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use jabiru_simulator::simulated;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use self::model::{Pair, RosterChange};
use self::person::{Disconnected, RosterClient};
use crate::support::{Node, Nodes, STEP_TIME_MAX, deadline, wait_for};

const ACCOUNTS: usize = 6;

/// Number of changes that one pair makes in one round.
const PER_ROUND: usize = 20;

fn number_from_env(name: &str, default: usize) -> usize {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Two accounts, and their expected state.
struct Scenario<'a> {
    nodes: &'a [Node],
    killed_node: &'a AtomicUsize,
    /// Number of changes in this round.
    change_count: &'a AtomicUsize,
    clients: [RosterClient; 2],
    pair: Pair,
    random: StdRng,
    /// Whether a node was killed during a request of either client.
    is_outcome_unknown: bool,
    /// The changes of this round, for a failure's message.
    history: Vec<String>,
}

impl Scenario<'_> {
    /// Connects one of the clients to a running node.
    fn reconnect(&mut self, at: usize) {
        let killed_node = self.killed_node.load(Ordering::SeqCst);
        let alive: Vec<&Node> = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(n, _)| *n != killed_node)
            .map(|(_, node)| node)
            .collect();
        let node = alive[self.random.random_range(0..alive.len())];
        self.clients[at].reconnect(node);
    }

    /// The subscription and the pending requests that the server has for one of the accounts.
    fn state(&self, at: usize) -> (String, String) {
        let (account, contact) = (&self.clients[at].jid, &self.clients[1 - at].jid);
        let state_at = |node: &Node| node.subscription_state(account, contact);
        self.nodes.iter().find_map(state_at).expect("two nodes are running")
    }

    /// Waits until each change has had its effect on the other account. Both home nodes answer a
    /// request after all earlier jobs, and then once more for what these have caused.
    fn settle(&mut self) {
        let barrier = "<query xmlns='jabber:iq:roster'>\
                      <item jid='nobody@localhost' subscription='remove'/></query>";
        for at in [0, 1, 0, 1] {
            if self.clients[at].request("set", barrier).is_err() {
                self.reconnect(at);
            }
        }
    }

    fn change(&mut self) {
        let actor = self.random.random_range(0..2);
        let change = RosterChange::any(&mut self.random);
        let after = self.pair.after(actor, &change);
        let (kind, xml) = change.to_xml(&self.clients[1 - actor].jid);
        let result = match kind {
            "presence" => {
                self.clients[actor].send(&xml);
                Ok(())
            }
            kind => self.clients[actor].request(kind, &xml).map(drop),
        };
        self.change_count.fetch_add(1, Ordering::SeqCst);
        self.history.push(format!("{} {change:?} {}", self.clients[actor].jid, result.is_ok()));
        let mut candidates = vec![after];
        if result.is_err() {
            // it is unknown whether the node has made the change
            candidates.push(self.pair.clone());
            self.is_outcome_unknown = true;
            self.reconnect(actor);
        }
        let begin = Instant::now();
        loop {
            let mut rosters = [BTreeMap::new(), BTreeMap::new()];
            for (at, fetched) in rosters.iter_mut().enumerate() {
                *fetched = match self.clients[at].roster() {
                    Ok(roster) => roster,
                    Err(Disconnected) => {
                        if at == actor && candidates.len() == 1 {
                            candidates.push(self.pair.clone());
                            self.is_outcome_unknown = true;
                        }
                        self.reconnect(at);
                        self.clients[at].roster().expect("the new node is running")
                    }
                };
            }
            let jids = [&*self.clients[0].jid, &*self.clients[1].jid];
            let states = [self.state(0), self.state(1)];
            let found = candidates.iter().find(|pair| {
                pair.matches_rosters(jids, &rosters)
                    && pair.matches_states([&states[0], &states[1]])
            });
            if let Some(now) = found {
                self.pair = now.clone();
                return self.settle();
            }
            if self.is_outcome_unknown {
                // only a part of the change was made
                return;
            }
            assert!(
                begin.elapsed() < STEP_TIME_MAX,
                "{} did {change:?}; expected one of {candidates:#?}\nfound {rosters:#?}, {states:?} after {:#?}",
                self.clients[actor].jid,
                self.history
            );
            deadline::pause(begin);
        }
    }
}

/// Two accounts remove each other from their rosters, whatever their state is.
fn remove_each_other(clients: &mut [RosterClient; 2]) {
    let jids = [clients[0].jid.clone(), clients[1].jid.clone()];
    // a stanza of the first may arrive after the second has removed it, so both do it twice
    for _ in 0..2 {
        for at in 0..2 {
            for change in [RosterChange::Set(String::new(), BTreeSet::new()), RosterChange::Remove]
            {
                let (kind, xml) = change.to_xml(&jids[1 - at]);
                clients[at].request(kind, &xml).expect("the node is running");
            }
        }
        wait_for("both roster items are removed", || {
            (0..2).all(|at| {
                let roster = clients[at].roster().expect("the node is running");
                !roster.contains_key(&jids[1 - at])
            })
        });
    }
}

#[test]
fn random_subscription_changes_follow_rfc_6121() {
    simulated!();
    let changes = number_from_env("JABIRU_CHANGES", 1_000);
    let kills = number_from_env("JABIRU_KILLS", 0).min(10) as f64 / 10.0;
    let mut random = StdRng::seed_from_u64(jabiru_simulator::seed());
    let mut nodes = Nodes::start(3);
    let users: Vec<String> = (0..ACCOUNTS).map(|at| format!("p{at}")).collect();
    users.iter().for_each(|user| nodes.account(user, "secret"));
    let mut clients: Vec<Option<RosterClient>> = users
        .iter()
        .enumerate()
        .map(|(at, user)| Some(RosterClient::log_in(&nodes.list[at % 3], user)))
        .collect();
    let mut pairs = BTreeMap::<[usize; 2], Pair>::new();
    let rounds = changes.div_ceil(PER_ROUND * ACCOUNTS / 2);
    for round in 0..rounds {
        // in some rounds, a node is killed in the middle
        let victim = random.random_bool(kills).then(|| random.random_range(0..3));
        let kill_after = random.random_range(0..PER_ROUND * ACCOUNTS / 2);
        let mut order: Vec<usize> = (0..ACCOUNTS).collect();
        order.shuffle(&mut random);
        let killed_node = AtomicUsize::new(usize::MAX);
        let change_count = AtomicUsize::new(0);
        let (mut victim_process, list) = match victim {
            Some(at) => (Some(nodes.list[at].take_process()), &nodes.list),
            None => (None, &nodes.list),
        };
        let mut unknown_pairs = Vec::new();
        std::thread::scope(|scope| {
            let workers: Vec<_> = order
                .chunks(2)
                .map(|chunk| {
                    let at = [chunk[0].min(chunk[1]), chunk[0].max(chunk[1])];
                    let mut scenario = Scenario {
                        nodes: list,
                        killed_node: &killed_node,
                        change_count: &change_count,
                        clients: model::take_pair(&mut clients, at),
                        pair: pairs.remove(&at).unwrap_or_default(),
                        random: StdRng::seed_from_u64(random.random()),
                        is_outcome_unknown: false,
                        history: Vec::new(),
                    };
                    let worker = scope.spawn(move || {
                        for _ in 0..PER_ROUND {
                            if !scenario.is_outcome_unknown {
                                scenario.change();
                            }
                        }
                        (scenario.clients, scenario.pair, scenario.is_outcome_unknown)
                    });
                    (at, worker)
                })
                .collect();
            if let (Some(victim_process), Some(victim)) = (&mut victim_process, victim) {
                wait_for("enough changes are made for the kill", || {
                    change_count.load(Ordering::SeqCst) >= kill_after
                });
                killed_node.store(victim, Ordering::SeqCst);
                victim_process.kill();
            }
            for (at, worker) in workers {
                let ([one, other], pair, is_outcome_unknown) =
                    worker.join().expect("the server agrees with the model");
                (clients[at[0]], clients[at[1]]) = (Some(one), Some(other));
                if is_outcome_unknown {
                    unknown_pairs.push(at);
                } else {
                    pairs.insert(at, pair);
                }
            }
        });
        if let Some(victim) = victim {
            nodes.list[victim].start();
            nodes.wait_until_all_agree();
            for at in unknown_pairs {
                let mut pair_clients = model::take_pair(&mut clients, at);
                for (client, node) in pair_clients.iter_mut().zip(&nodes.list) {
                    client.reconnect(node);
                }
                remove_each_other(&mut pair_clients);
                [clients[at[0]], clients[at[1]]] = pair_clients.map(Some);
            }
            // a pair that had finished before the kill has not noticed it
            for client in clients.iter_mut().flatten() {
                if client.roster().is_err() {
                    println!("round {round}: {} was idle at the kill", client.jid);
                    client.reconnect(&nodes.list[victim]);
                }
            }
            println!("round {round}: n{victim} was killed after {kill_after} changes");
        }
    }
    nodes.wait_until_all_agree();
}
