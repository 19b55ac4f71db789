//! Federation with Debian's Prosody and ejabberd. Each server is on a host of its own (a network
//! namespace). All use the same DNS server and trust the same certificate authority.
//!
//! Needs root, iproute2, dnsmasq, prosody and ejabberd; `scripts/test` installs what is missing.

mod ours;
mod peer;
mod person;
mod refused;
mod together;
mod troubles;
mod world;

use std::future::Future;
use std::sync::{Mutex, PoisonError};

use self::ours::{OURS, Ours};
use self::peer::{Kind, Peer, Proof};
use self::person::Person;
use self::refused::{they_are_refused, we_are_refused};
use self::together::{they_live_together, they_share_one_stream};
use self::world::{CertificateFiles, World};
use crate::net;
use crate::servers::authority::Shown;
use crate::support::wire::careless;

/// One test at a time, because each takes much of a small machine.
static ALONE: Mutex<()> = Mutex::new(());

fn run_scenario(scenario: impl Future<Output = ()>) {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    if !net::is_allowed() {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(scenario);
}

/// Starts Prosody and ejabberd in one network.
fn peers(world: &World, proof: Proof) -> [Peer; 2] {
    let vouch = |name| world.certificate_files(name, &Shown::Valid);
    [
        Peer::start(world, 0, Kind::Prosody, &vouch("prosody.test"), proof),
        Peer::start(world, 1, Kind::Ejabberd, &vouch("ejabberd.test"), proof),
    ]
}

/// Checks the test network itself: the two other servers must be able to exchange messages.
async fn they_understand_each_other(proof: Proof) {
    let mut world = World::build(2);
    world.name(&[("prosody.test", &[0]), ("ejabberd.test", &[1])]);
    let peers = peers(&world, proof);
    let mut anna = Person::online(&careless(), peers[0].endpoint(), "anna", "prosody.test").await;
    let mut ben = Person::online(&careless(), peers[1].endpoint(), "ben", "ejabberd.test").await;
    anna.write(&ben.jid, "there").await;
    ben.read("there").await;
    ben.write(&anna.jid, "back").await;
    anna.read("back").await;
}

#[test]
fn prosody_and_ejabberd_by_certificates() {
    run_scenario(they_understand_each_other(Proof::External));
}

#[test]
fn prosody_and_ejabberd_by_dialback() {
    run_scenario(they_understand_each_other(Proof::Dialback));
}

/// A cluster of this build and one other server, which trust the same authority.
struct Two {
    ours: Ours,
    peer: Peer,
    world: World,
}

impl Two {
    fn start(kind: Kind, proof: Proof, count: usize, more: &str) -> Two {
        Two::with_papers(kind, proof, count, more, |world, name| match proof {
            Proof::External | Proof::BothWays => None,
            // a certificate of an unknown authority, so that dialback is needed
            Proof::Dialback => Some(world.untrusted_certificate_files(name)),
        })
    }

    /// As [`Two::start`]; `other` may return another certificate for a domain.
    fn with_papers(
        kind: Kind,
        proof: Proof,
        count: usize,
        more: &str,
        other: impl Fn(&World, &str) -> Option<CertificateFiles>,
    ) -> Two {
        let mut world = World::build(count + 1);
        let all: Vec<usize> = (0..count).collect();
        let domain = kind.domain();
        world.name(&[(OURS, &all), (domain, &[count])]);
        let vouch = |name: &str| {
            other(&world, name).unwrap_or_else(|| world.certificate_files(name, &Shown::Valid))
        };
        let peer = Peer::start(&world, count, kind, &vouch(domain), proof);
        let ours = Ours::start(&world, count, &vouch(OURS), proof, more);
        Two { ours, peer, world }
    }

    /// Connects a user of the cluster at a node. The client accepts any certificate.
    async fn here(&self, user: &str, node: usize) -> Person {
        Person::online(&careless(), self.ours.endpoint(node), user, OURS).await
    }

    /// Connects a user of the other server.
    async fn there(&self, user: &str) -> Person {
        Person::online(&careless(), self.peer.endpoint(), user, self.peer.domain).await
    }
}

#[test]
fn one_node_and_prosody_by_certificates() {
    run_scenario(they_live_together(Kind::Prosody, Proof::External, 1));
}

#[test]
fn one_node_and_prosody_by_dialback() {
    run_scenario(they_live_together(Kind::Prosody, Proof::Dialback, 1));
}

#[test]
fn one_node_and_ejabberd_by_certificates() {
    run_scenario(they_live_together(Kind::Ejabberd, Proof::External, 1));
}

#[test]
fn one_node_and_ejabberd_by_dialback() {
    run_scenario(they_live_together(Kind::Ejabberd, Proof::Dialback, 1));
}

#[test]
fn three_nodes_and_prosody_by_certificates() {
    run_scenario(they_live_together(Kind::Prosody, Proof::External, 3));
}

#[test]
fn three_nodes_and_prosody_by_dialback() {
    run_scenario(they_live_together(Kind::Prosody, Proof::Dialback, 3));
}

#[test]
fn three_nodes_and_ejabberd_by_certificates() {
    run_scenario(they_live_together(Kind::Ejabberd, Proof::External, 3));
}

#[test]
fn three_nodes_and_ejabberd_by_dialback() {
    run_scenario(they_live_together(Kind::Ejabberd, Proof::Dialback, 3));
}

#[test]
fn one_node_and_prosody_by_bidirectional_streams() {
    run_scenario(they_live_together(Kind::Prosody, Proof::BothWays, 1));
    run_scenario(they_share_one_stream(1));
}

#[test]
fn three_nodes_and_prosody_by_bidirectional_streams() {
    run_scenario(they_live_together(Kind::Prosody, Proof::BothWays, 3));
    run_scenario(they_share_one_stream(3));
}

#[test]
fn prosody_with_a_bad_certificate_is_refused() {
    run_scenario(they_are_refused(Kind::Prosody));
}

#[test]
fn ejabberd_with_a_bad_certificate_is_refused() {
    run_scenario(they_are_refused(Kind::Ejabberd));
}

#[test]
fn prosody_refuses_our_bad_certificate() {
    run_scenario(we_are_refused(Kind::Prosody));
}

#[test]
fn ejabberd_refuses_our_bad_certificate() {
    run_scenario(we_are_refused(Kind::Ejabberd));
}

#[test]
fn prosody_restarts() {
    run_scenario(troubles::it_starts_again(Kind::Prosody));
}

#[test]
fn ejabberd_restarts() {
    run_scenario(troubles::it_starts_again(Kind::Ejabberd));
}

#[test]
fn prosody_freezes() {
    run_scenario(troubles::it_stands_still(Kind::Prosody));
}

#[test]
fn ejabberd_vanishes() {
    run_scenario(troubles::it_vanishes(Kind::Ejabberd));
}

#[test]
fn node_with_the_connection_is_killed() {
    run_scenario(troubles::the_linked_node_is_killed(Kind::Prosody));
}
