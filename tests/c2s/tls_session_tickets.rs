//! TLS session tickets: a client resumes its TLS session at any node, also after the node that gave
//! the ticket was killed.

use std::path::Path;
use std::sync::Arc;

use jabiru::net::peer_tls::AnyCertificateVerifier;
use jabiru_host::fs;
use jabiru_simulator::simulated;
use rustls::{ClientConfig, SupportedProtocolVersion};

use crate::support::raw::{Raw, config};
use crate::support::{self, Node, Nodes, succeed, wait_for};

/// Connects to this node, and returns whether the TLS session was resumed.
fn is_resumed_at(node: &Node, client: &Arc<ClientConfig>, resource: &str) -> bool {
    let mut raw = Raw::direct_as(node, client);
    raw.bind("romeo", "r0m30", resource);
    raw.is_resumed()
}

/// A client with a ticket of this node only.
fn client_with_ticket(
    node: &Node,
    version: &'static SupportedProtocolVersion,
) -> Arc<ClientConfig> {
    let client = Arc::new(config(&[b"xmpp-client"], &[version]));
    assert!(!is_resumed_at(node, &client, "first"), "a new client has no ticket");
    client
}

fn check_tickets_on_all_nodes(version: &'static SupportedProtocolVersion) {
    let mut nodes = Nodes::start(3);
    nodes.account("romeo", "r0m30");
    nodes.wait_until_all_agree();
    let [first, second, third] = &nodes.list[..] else { panic!("three nodes") };
    for other in [first, second, third] {
        // nodes send each other their ticket keys once they are connected
        wait_for("the ticket is accepted", || {
            is_resumed_at(other, &client_with_ticket(first, version), "again")
        });
    }
    // the node that gave the ticket is killed
    let client = client_with_ticket(first, version);
    nodes.list[0].kill();
    assert!(is_resumed_at(&nodes.list[2], &client, "later"));
    // after a restart the node has new keys of its own, and gets those of the others
    nodes.list[0].start();
    let [first, second, _] = &nodes.list[..] else { panic!("three nodes") };
    wait_for("the restarted node accepts another node's ticket", || {
        is_resumed_at(first, &client_with_ticket(second, version), "again")
    });
}

#[test]
fn tls_1_3_tickets_are_valid_on_all_nodes() {
    simulated!();
    check_tickets_on_all_nodes(&rustls::version::TLS13);
}

#[test]
fn tls_1_2_tickets_are_valid_on_all_nodes() {
    simulated!();
    check_tickets_on_all_nodes(&rustls::version::TLS12);
}

#[test]
fn new_certificate_invalidates_tickets() {
    simulated!();
    let mut nodes = Nodes::prepare(1, "");
    let folder = nodes.list[0].folder.clone();
    let (current, fresh) = (folder.join("tls"), folder.join("fresh"));
    for folder in [&current, &fresh] {
        succeed(&["cert", "--domain", "localhost", "--out", folder.to_str().expect("text")], "");
    }
    let text = |path: &Path| path.to_str().expect("text").to_owned();
    nodes.list[0].configure(&text(&support::tls()), &text(&current));
    nodes.list[0].start();
    nodes.account("romeo", "r0m30");
    let node = &nodes.list[0];
    let provider = jabiru_net::crypto::provider();
    let client = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .dangerous()
        .with_custom_certificate_verifier(AnyCertificateVerifier::new())
        .with_no_client_auth();
    let client = Arc::new(client);
    assert!(!is_resumed_at(node, &client, "first"));
    assert!(is_resumed_at(node, &client, "again"));
    for file in ["key.pem", "cert.pem"] {
        fs::rename(fresh.join(file), current.join(file)).expect("writable");
    }
    wait_for("the certificate is reloaded", || node.log().contains("certificates read again"));
    assert!(!is_resumed_at(node, &client, "later"));
    assert!(is_resumed_at(node, &client, "and again"));
}
