//! Certificates by ACME, ordered from a real authority on loopback.

mod authority;

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::{fs, thread};

use jabiru_host::net::blocking::{TcpListener, TcpStream};
use serde_json::json;

use self::authority::{ACCOUNT_KEY, Authority, names};
use crate::support::raw::certificate_for;
use crate::support::{self, Node, Nodes, free_port, wait_for};

/// Starts all nodes at the same time. Otherwise the first one could order a certificate before the
/// others run, and Pebble abandons a challenge after 15 seconds.
fn start_together(nodes: &mut Nodes) {
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_serving);
    nodes.wait_until_all_agree();
}

/// Waits until one of the nodes orders, and returns its number.
fn orderer(nodes: &Nodes) -> usize {
    let mut orderer = None;
    wait_for("a node orders", || {
        orderer = nodes.list.iter().position(|node| node.log().contains("ordering a certificate"));
        orderer.is_some()
    });
    orderer.expect("an ordering node")
}

fn both_names() -> BTreeSet<String> {
    ["localhost", "other.localhost"].map(str::to_owned).into()
}

/// The entry of the first certificate in `jabiru status`.
fn acme_status(node: &Node) -> serde_json::Value {
    node.status().map(|status| status["acme"][0].clone()).unwrap_or_default()
}

#[test]
fn one_node_orders_for_all_and_any_node_answers_the_challenge() {
    let balancer = Balancer::start();
    let authority = Authority::start(balancer.port, json!({}));
    let (mut nodes, ports) = authority.nodes(3, "");
    start_together(&mut nodes);
    let orderer = orderer(&nodes);
    let responder = (orderer + 1) % 3;
    balancer.set_target(ports[responder]);
    for node in &nodes.list {
        wait_for("the node has the certificate", || names(node, "localhost") == both_names());
        assert_eq!(
            certificate_for(node, "other.localhost"),
            certificate_for(&nodes.list[0], "localhost")
        );
        let file = node.folder.join("data/acme/localhost.pem");
        assert!(fs::read_to_string(&file).expect("readable").contains("PRIVATE KEY"));
        assert_eq!(fs::metadata(&file).expect("a file").permissions().mode() & 0o777, 0o600);
        let store = fs::read(node.folder.join("data/store.redb")).expect("readable");
        let has_plain_key = memchr::memmem::find(&store, b"PRIVATE KEY").is_some();
        assert!(!has_plain_key, "the store has the key only in encrypted form");
    }
    let text = nodes.list[responder].jabiru(&["status"], "");
    assert!(text.contains("the certificate of localhost (ACME) is valid until 2"), "{text}");
    let issued = |node: &Node| node.metric("jabiru_acme_orders_total{reason=\"issued\"}") as u32;
    // the nodes use the certificate before the last of them has confirmed its row
    wait_for("the order is counted", || issued(&nodes.list[orderer]) > 0);
    let orders: Vec<u32> = nodes.list.iter().map(issued).collect();
    assert_eq!((orders.iter().sum::<u32>(), orders[orderer]), (1, 1));

    let before = certificate_for(&nodes.list[0], "localhost");
    nodes.list[responder].jabiru(&["acme", "renew"], "");
    for node in &nodes.list {
        wait_for("the node has the new certificate", || {
            certificate_for(node, "localhost") != before
        });
    }
    nodes.wait_until_all_agree();
}

#[test]
fn certificate_is_renewed_in_time() {
    let public_port = free_port();
    let authority = Authority::start(public_port, json!({ "certificateValidityPeriod": 9 }));
    let (mut nodes, ports) = authority.nodes(1, "");
    let node = &mut nodes.list[0];
    node.configure(&ports[0].to_string(), &public_port.to_string());
    node.start();
    wait_for("the node has a certificate", || names(node, "localhost") == both_names());
    let before = certificate_for(node, "localhost");
    wait_for("the certificate is renewed", || {
        // an expired certificate would be replaced by the one in the configuration
        certificate_for(node, "localhost") != before && names(node, "localhost") == both_names()
    });
}

#[test]
fn old_certificate_stays_while_the_authority_is_down() {
    let public_port = free_port();
    let mut authority = Authority::start(public_port, json!({}));
    let (mut nodes, _) = authority.nodes(1, "challenge = \"tls-alpn-01\"\n");
    let node = &mut nodes.list[0];
    // the authority validates challenges at the port for clients
    node.configure(&node.ports.direct.to_string(), &public_port.to_string());
    node.ports.direct = public_port;
    node.start();
    wait_for("the node has a certificate", || names(node, "localhost") == both_names());
    let before = certificate_for(node, "localhost");
    authority.stop_pebble();
    node.jabiru(&["acme", "renew"], "");
    wait_for("the log warns", || node.log().contains("the present one stays in use"));
    let error_contains =
        |text: &str| acme_status(node)["error"].as_str().is_some_and(|it| it.contains(text));
    wait_for("the status has the error", || error_contains("localhost cannot be reached"));
    wait_for("the metric shows the failure", || node.metric("jabiru_acme_failing") == 1.0);
    assert_eq!(certificate_for(node, "localhost"), before);
    // the authority no longer knows the account
    authority.start_pebble();
    wait_for("the certificate is renewed", || certificate_for(node, "localhost") != before);
    wait_for("the error is cleared", || acme_status(node)["error"].is_null());
    assert_eq!(names(node, "localhost"), both_names());
}

#[test]
fn unverifiable_name_does_not_delay_the_others() {
    let settings = json!({
        "externalAccountBindingRequired": true,
        "externalAccountMACKeys": { "ours": ACCOUNT_KEY },
    });
    let web = free_port();
    let authority = Authority::start(web, settings);
    // nothing listens at this address
    authority.set_address("other.localhost", "127.0.0.2");
    let extra = "external_account = \"ours\"\nexternal_account_key_file = \"account\"\n";
    let (mut nodes, _) = authority.nodes(1, extra);
    let node = &mut nodes.list[0];
    fs::write(node.folder.join("account"), format!("{ACCOUNT_KEY}\n")).expect("writable");
    // as behind a reverse proxy that forwards all requests to the port for web clients
    let section = "[c2s.websocket]\n";
    node.configure(section, &format!("{section}plain_listen = [\"127.0.0.1:{web}\"]\n"));
    node.start();
    let first: BTreeSet<String> = ["localhost".to_owned()].into();
    wait_for("the node has a certificate for one name", || names(node, "localhost") == first);
    let line = acme_status(node);
    let error = line["error"].as_str().expect("an error");
    assert!(error.starts_with("other.localhost: "), "{error}");
    assert!(error.contains("DNS must lead each name to this cluster, and port 80"), "{error}");
    authority.set_address("other.localhost", "127.0.0.1");
    node.jabiru(&["acme", "renew", "localhost"], "");
    wait_for("the node has a certificate for both names", || {
        names(node, "localhost") == both_names()
    });
    wait_for("the error is cleared", || acme_status(node)["error"].is_null());
}

#[test]
fn certificate_is_renewed_when_the_authority_suggests_it() {
    let public_port = free_port();
    // by itself, a node renews a certificate after two thirds of its lifetime: later than this test
    // waits
    let authority = Authority::start(public_port, json!({ "certificateValidityPeriod": 120 }));
    let (mut nodes, ports) = authority::nodes(&authority.start_early_renewal_directory(), 1, "");
    let node = &mut nodes.list[0];
    node.configure(&ports[0].to_string(), &public_port.to_string());
    node.start();
    wait_for("the node has a certificate", || names(node, "localhost") == both_names());
    let before = certificate_for(node, "localhost");
    wait_for("the certificate is renewed", || certificate_for(node, "localhost") != before);
}

#[test]
fn certificate_files_are_used_until_acme_is_enabled() {
    let public_port = free_port();
    let authority = Authority::start(public_port, json!({}));
    let (mut nodes, ports) = authority.nodes(1, "");
    let node = &mut nodes.list[0];
    node.configure(&ports[0].to_string(), &public_port.to_string());
    let (on, off) = ("[acme]\nenabled = true", "[acme]\nenabled = false");
    node.configure(on, off);
    node.start();
    let before = certificate_for(node, "localhost");
    let [certificate, key] = ["cert.pem", "key.pem"].map(|name| support::tls().join(name));
    node.configure(&format!("[[tls]]\ncertificate = {certificate:?}\nkey = {key:?}\n"), "");
    node.configure(off, on);
    let text = node.jabiru(&["reload"], "");
    assert!(text.contains("needs a restart: acme.enabled"), "{text}");
    assert_eq!(certificate_for(node, "localhost"), before);
    node.stop();
    node.start();
    wait_for("the node has a certificate", || node.log().contains("new certificates are in use"));
    assert_eq!(names(node, "localhost"), both_names());
}

/// A load balancer that holds connections until its target is set.
struct Balancer {
    port: u16,
    waiting: Arc<AtomicUsize>,
    target: Arc<(Mutex<Option<u16>>, Condvar)>,
}

impl Balancer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let balancer = Self { port, waiting: Arc::default(), target: Arc::default() };
        let (waiting, target) = (Arc::clone(&balancer.waiting), Arc::clone(&balancer.target));
        thread::spawn(move || {
            for tcp in listener.incoming().map_while(Result::ok) {
                let target = Arc::clone(&target);
                waiting.fetch_add(1, Ordering::Relaxed);
                thread::spawn(move || {
                    let (port, changed) = &*target;
                    let port = port.lock().expect("no panic");
                    let port = changed.wait_while(port, |port| port.is_none()).expect("no panic");
                    forward(tcp, port.expect("a target"));
                });
            }
        });
        balancer
    }

    fn set_target(&self, port: u16) {
        *self.target.0.lock().expect("no panic") = Some(port);
        self.target.1.notify_all();
    }
}

fn forward(client: TcpStream, port: u16) {
    let node = TcpStream::connect(("127.0.0.1", port)).expect("the node listens");
    for (mut from, mut to) in [
        (client.try_clone().expect("a socket"), node.try_clone().expect("a socket")),
        (node, client),
    ] {
        thread::spawn(move || {
            let _ = std::io::copy(&mut from, &mut to);
            let _ = to.shutdown(std::net::Shutdown::Write);
        });
    }
}

#[test]
fn another_node_orders_when_the_ordering_node_is_killed() {
    let balancer = Balancer::start();
    let authority = Authority::start(balancer.port, json!({}));
    let (mut nodes, ports) = authority.nodes(2, "");
    start_together(&mut nodes);
    let orderer = orderer(&nodes);
    wait_for("the authority starts a validation", || balancer.waiting.load(Ordering::Relaxed) > 0);
    nodes.list[orderer].kill();
    balancer.set_target(ports[1 - orderer]);
    let other = &nodes.list[1 - orderer];
    wait_for("the node has a certificate", || names(other, "localhost") == both_names());
    nodes.list[orderer].start();
    nodes.wait_until_all_agree();
    wait_for("the restarted node has the certificate", || {
        names(&nodes.list[orderer], "localhost") == both_names()
    });
}

#[test]
fn no_answer_of_a_failing_authority_replaces_the_certificate() {
    let public_port = free_port();
    let authority = Authority::start(public_port, json!({}));
    let fault = Arc::new(Mutex::new(None));
    let (mut nodes, ports) =
        authority::nodes(&authority.start_directory(Arc::clone(&fault)), 1, "");
    let node = &mut nodes.list[0];
    node.configure(&ports[0].to_string(), &public_port.to_string());
    node.start();
    wait_for("the node has a certificate", || names(node, "localhost") == both_names());
    let before = certificate_for(node, "localhost");
    let problem = |kind: &str| {
        json!({ "type": format!("urn:ietf:params:acme:error:{kind}"), "detail": kind }).to_string()
    };
    let failures = || node.metric("jabiru_acme_orders_total{reason=\"failed\"}");
    let warnings = || node.log().matches("the present one stays in use").count();
    for answer in [
        ("500 Internal Server Error", problem("serverInternal")),
        ("502 Bad Gateway", "<html>Bad Gateway</html>".to_owned()),
        ("200 OK", "<html>Maintenance</html>".to_owned()),
        ("429 Too Many Requests\r\nRetry-After: 7200", problem("rateLimited")),
    ] {
        let is_limited = answer.0.starts_with("429");
        *fault.lock().expect("no panic") = Some(answer);
        let earlier = warnings();
        node.jabiru(&["acme", "renew"], "");
        wait_for("the order fails", || match is_limited {
            true => ["next_try_seconds=71", "next_try_seconds=7200"]
                .iter()
                .any(|it| node.log().contains(it)),
            false => warnings() > earlier,
        });
        assert!(failures() > 0.0 && acme_status(node)["error"].is_string());
        assert_eq!(certificate_for(node, "localhost"), before);
    }
    *fault.lock().expect("no panic") = None;
    node.jabiru(&["acme", "renew"], "");
    wait_for("the certificate is renewed", || certificate_for(node, "localhost") != before);
}

#[test]
fn name_that_fails_its_challenge_keeps_the_old_certificate() {
    let public_port = free_port();
    let mut authority = Authority::start(public_port, json!({}));
    let (mut nodes, ports) = authority.nodes(1, "");
    let node = &mut nodes.list[0];
    node.configure(&ports[0].to_string(), &public_port.to_string());
    node.start();
    wait_for("the node has a certificate", || names(node, "localhost") == both_names());
    let before = certificate_for(node, "localhost");
    node.kill();
    // after its restart the authority checks all names again; nothing listens at this address
    authority.stop_pebble();
    authority.start_pebble();
    authority.set_address("localhost", "127.0.0.2");
    // an eighth of the lifetime is left
    node.placement.shift_clock("+21h");
    node.start();
    let other: BTreeSet<String> = ["other.localhost".to_owned()].into();
    wait_for("the other name is renewed", || names(node, "other.localhost") == other);
    assert_eq!(certificate_for(node, "localhost"), before);
    let first = certificate_for(node, "other.localhost");
    wait_for("it is renewed again", || certificate_for(node, "other.localhost") != first);
    assert_eq!(certificate_for(node, "localhost"), before);

    authority.set_address("localhost", "127.0.0.1");
    node.jabiru(&["acme", "renew"], "");
    wait_for("both names are renewed", || certificate_for(node, "localhost") != before);
    assert_eq!(names(node, "localhost"), both_names());
    let files = || fs::read_dir(node.folder.join("data/acme")).expect("a folder").count();
    wait_for("the old certificate is deleted", || files() == 1);
}
