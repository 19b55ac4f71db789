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
use self::refused::{
    check_cluster_is_refused, check_missing_purpose_is_named, check_peer_is_refused,
};
use self::together::{check_common_features, check_room_history, check_shared_stream};
use self::world::{CertificateFiles, World};
use crate::net;
use crate::servers::authority::CertificateKind;
use crate::support::wire::trust_any;

/// One test at a time, because each needs much of the CPU and memory of a small machine.
static SERIAL: Mutex<()> = Mutex::new(());

fn run_scenario(scenario: impl Future<Output = ()>) {
    let _guard = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    if !net::is_allowed() {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(scenario);
}

/// Starts Prosody and ejabberd in one network.
fn peers(world: &World, proof: Proof) -> [Peer; 2] {
    let certificate_for = |name| world.certificate_files(name, &CertificateKind::Valid);
    [
        Peer::start(world, 0, Kind::Prosody, &certificate_for("prosody.example"), proof),
        Peer::start(world, 1, Kind::Ejabberd, &certificate_for("ejabberd.example"), proof),
    ]
}

/// Checks the test network itself: the two other servers must be able to exchange messages.
async fn check_peers_interoperate(proof: Proof) {
    let mut world = World::build(2);
    world.set_dns_records(&[("prosody.example", &[0]), ("ejabberd.example", &[1])]);
    let peers = peers(&world, proof);
    let mut anna =
        Person::online(&trust_any(), peers[0].endpoint(), "anna", "prosody.example").await;
    let mut ben =
        Person::online(&trust_any(), peers[1].endpoint(), "ben", "ejabberd.example").await;
    anna.send_chat(&ben.jid, "there").await;
    ben.read_message("there").await;
    ben.send_chat(&anna.jid, "back").await;
    anna.read_message("back").await;
}

#[test]
fn prosody_and_ejabberd_by_certificates() {
    run_scenario(check_peers_interoperate(Proof::External));
}

#[test]
fn prosody_and_ejabberd_by_dialback() {
    run_scenario(check_peers_interoperate(Proof::Dialback));
}

/// A cluster of this build and one other server, which trust the same authority.
struct Fixture {
    ours: Ours,
    peer: Peer,
    world: World,
}

impl Fixture {
    fn start(kind: Kind, proof: Proof, count: usize, extra: &str) -> Fixture {
        Fixture::with_certificates(kind, proof, count, extra, |world, name| match proof {
            Proof::External | Proof::Bidirectional => None,
            // a certificate of an unknown authority, so that dialback is needed
            Proof::Dialback => Some(world.untrusted_certificate_files(name)),
        })
    }

    /// As [`Fixture::start`]; `custom` may return another certificate for a domain.
    fn with_certificates(
        kind: Kind,
        proof: Proof,
        count: usize,
        extra: &str,
        custom: impl Fn(&World, &str) -> Option<CertificateFiles>,
    ) -> Fixture {
        let mut world = World::build(count + 1);
        let all: Vec<usize> = (0..count).collect();
        let domain = kind.domain();
        world.set_dns_records(&[
            (OURS, &all),
            (domain, &[count]),
            (&format!("rooms.{domain}"), &[count]),
        ]);
        let certificate_for = |name: &str| {
            custom(&world, name)
                .unwrap_or_else(|| world.certificate_files(name, &CertificateKind::Valid))
        };
        let peer = Peer::start(&world, count, kind, &certificate_for(domain), proof);
        let ours = Ours::start(&world, count, &certificate_for(OURS), proof, extra);
        Fixture { ours, peer, world }
    }

    /// Connects a user of the cluster at a node. The client accepts any certificate.
    async fn local_client(&self, user: &str, node: usize) -> Person {
        Person::online(&trust_any(), self.ours.endpoint(node), user, OURS).await
    }

    /// Connects a user of the other server.
    async fn remote_client(&self, user: &str) -> Person {
        Person::online(&trust_any(), self.peer.endpoint(), user, self.peer.domain).await
    }
}

#[test]
fn one_node_and_prosody_by_certificates() {
    run_scenario(check_common_features(Kind::Prosody, Proof::External, 1));
}

#[test]
fn one_node_and_prosody_by_dialback() {
    run_scenario(check_common_features(Kind::Prosody, Proof::Dialback, 1));
}

#[test]
fn one_node_and_ejabberd_by_certificates() {
    run_scenario(check_common_features(Kind::Ejabberd, Proof::External, 1));
}

#[test]
fn one_node_and_ejabberd_by_dialback() {
    run_scenario(check_common_features(Kind::Ejabberd, Proof::Dialback, 1));
}

#[test]
fn three_nodes_and_prosody_by_certificates() {
    run_scenario(check_common_features(Kind::Prosody, Proof::External, 3));
}

#[test]
fn three_nodes_and_prosody_by_dialback() {
    run_scenario(check_common_features(Kind::Prosody, Proof::Dialback, 3));
}

#[test]
fn three_nodes_and_ejabberd_by_certificates() {
    run_scenario(check_common_features(Kind::Ejabberd, Proof::External, 3));
}

#[test]
fn three_nodes_and_ejabberd_by_dialback() {
    run_scenario(check_common_features(Kind::Ejabberd, Proof::Dialback, 3));
}

#[test]
fn one_node_and_prosody_by_bidirectional_streams() {
    run_scenario(check_common_features(Kind::Prosody, Proof::Bidirectional, 1));
    run_scenario(check_shared_stream(1));
}

#[test]
fn three_nodes_and_prosody_by_bidirectional_streams() {
    run_scenario(check_common_features(Kind::Prosody, Proof::Bidirectional, 3));
    run_scenario(check_shared_stream(3));
}

#[test]
fn history_of_a_prosody_room_arrives_before_the_end_of_its_query() {
    run_scenario(check_room_history());
}

#[test]
fn prosody_with_a_bad_certificate_is_refused() {
    run_scenario(check_peer_is_refused(Kind::Prosody));
}

#[test]
fn check_s2s_names_why_ejabberd_refuses_a_server_certificate() {
    run_scenario(check_missing_purpose_is_named());
}

#[test]
fn ejabberd_with_a_bad_certificate_is_refused() {
    run_scenario(check_peer_is_refused(Kind::Ejabberd));
}

#[test]
fn prosody_refuses_our_bad_certificate() {
    run_scenario(check_cluster_is_refused(Kind::Prosody));
}

#[test]
fn ejabberd_refuses_our_bad_certificate() {
    run_scenario(check_cluster_is_refused(Kind::Ejabberd));
}

#[test]
fn prosody_restarts() {
    run_scenario(troubles::check_peer_restart(Kind::Prosody));
}

#[test]
fn ejabberd_restarts() {
    run_scenario(troubles::check_peer_restart(Kind::Ejabberd));
}

#[test]
fn prosody_freezes() {
    run_scenario(troubles::check_peer_freeze(Kind::Prosody));
}

#[test]
fn ejabberd_vanishes() {
    run_scenario(troubles::check_peer_unreachable(Kind::Ejabberd));
}

#[test]
fn node_with_the_connection_is_killed() {
    run_scenario(troubles::check_link_node_killed(Kind::Prosody));
}
