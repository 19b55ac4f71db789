//! HAProxy and nginx in front of the nodes, and the PROXY protocol.

use std::io::{Read, Write};
use std::thread;

use jabiru_host::net::blocking::TcpStream;

use crate::crowd::{ChatClients, name};
use crate::drain::{make_accounts, run_command};
use crate::support::balancer::BalancedNodes;
use crate::support::raw::{HEADER, Raw};
use crate::support::{self, Nodes, STEP_TIME_MAX, wait_for};

/// By default the addresses of this machine are exempt from limits.
const NO_EXEMPTIONS: &str = "[c2s.per_address]\nexempt = []\n";

/// Connects to a port for load balancers, and sends this header.
fn connect_with_header(port: u16, header: &[u8]) -> TcpStream {
    let mut tcp = TcpStream::connect(("127.0.0.1", port)).expect("an open connection");
    tcp.set_read_timeout(Some(STEP_TIME_MAX)).expect("a timeout");
    tcp.write_all(header).expect("sent");
    tcp
}

fn read_until_closed(mut tcp: TcpStream) -> String {
    let mut received = Vec::new();
    // a reset connection has ended as well
    let _ = tcp.read_to_end(&mut received);
    String::from_utf8_lossy(&received).into_owned()
}

#[test]
fn proxy_protocol_is_accepted_from_trusted_addresses_only() {
    let mut nodes = Nodes::prepare(1, &format!("{NO_EXEMPTIONS}connections_max = 2\n"));
    let (port, other_port) = (support::free_port(), support::free_port());
    let section = |port: u16, trusted: &str| {
        format!(
            "[c2s.proxy_protocol]\nlisten = [\"127.0.0.1:{port}\"]\ntrusted = [\"{trusted}\"]\n[cluster]"
        )
    };
    nodes.list[0].configure("[cluster]", &section(port, "127.0.0.1"));
    nodes.list[0].configure("[cluster]", "[log]\nlevel = \"debug\"\n[cluster]");
    nodes.list[0].start();
    let node = &nodes.list[0];
    let v1 = |address: &str| format!("PROXY TCP4 {address} 192.0.2.9 4000 5222\r\n");
    // without a header the connection is closed
    assert_eq!(read_until_closed(connect_with_header(port, HEADER.as_bytes())), "");
    // other ports accept no header
    let mut raw = Raw::plain(node);
    raw.send(v1("192.0.2.1").as_bytes());
    assert!(!raw.read_until_closed().contains("<stream:features"));
    // the limit is for each client address, although all connections come from one address
    let mut open: Vec<TcpStream> = Vec::new();
    for client in ["192.0.2.1", "192.0.2.1", "192.0.2.2", "192.0.2.2"] {
        let tcp = connect_with_header(port, format!("{}{HEADER}", v1(client)).as_bytes());
        let mut raw = support::raw::Raw::Plain(tcp.try_clone().expect("a socket"));
        assert!(raw.read_until("</stream:features>").contains("<starttls"));
        open.push(tcp);
    }
    let refused = read_until_closed(connect_with_header(
        port,
        format!("{}{HEADER}", v1("192.0.2.1")).as_bytes(),
    ));
    assert!(refused.contains("<policy-violation"), "{refused}");
    assert!(node.log().contains("address=192.0.2.1:4000"), "the log has the client's address");
    drop(open);
    for reason in ["no-proxy-header", "connections"] {
        let refused = format!("jabiru_c2s_refused_total{{reason=\"{reason}\"}}");
        assert!(node.metric(&refused) > 0.0, "{reason}");
    }
    // the address of the load balancer is not trusted
    let mut other = Nodes::prepare(1, "");
    other.list[0].configure("[cluster]", &section(other_port, "192.0.2.0/24"));
    other.list[0].start();
    assert_eq!(
        read_until_closed(connect_with_header(
            other_port,
            format!("{}{HEADER}", v1("192.0.2.1")).as_bytes()
        )),
        ""
    );
    let untrusted = "jabiru_c2s_refused_total{reason=\"untrusted\"} 1";
    wait_for("the refusal is counted", || other.list[0].http("/metrics").contains(untrusted));
    wait_for("the refusal is logged", || other.list[0].log().contains("connections were refused"));
}

/// Number of clients that chat.
const CLIENTS: usize = 300;

#[test]
fn rolling_restart_behind_haproxy_loses_no_message() {
    let mut balanced = BalancedNodes::start(3, "");
    make_accounts(&balanced.nodes.list[0], CLIENTS);
    let haproxy = balanced.haproxy();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    let _guard = runtime.enter();
    let clients = ChatClients::connect(CLIENTS, haproxy.plain, &support::tls().join("ca.pem"));
    let wait_for_messages = |per_chain: u64| {
        let goal = clients.shortest_chain_length(CLIENTS) + per_chain;
        wait_long_for("every message chain advances", || {
            let errors = clients.records.lock().expect("no panic").errors.clone();
            assert!(errors.is_empty(), "{errors:?}");
            clients.shortest_chain_length(CLIENTS) >= goal
        });
    };
    wait_for_messages(2);
    let mut moved = 0;
    for at in 0..3 {
        let node = &balanced.nodes.list[at];
        let (code, output) = run_command(node, &["drain", "--deadline", "3s"]);
        assert_eq!(code, 0, "{output}");
        let count = output.split(": ").nth(1).and_then(|rest| rest.split(' ').next());
        moved += count.and_then(|count| count.parse::<usize>().ok()).expect("a number");
        balanced.nodes.list[at].stop();
        wait_for_messages(2);
        balanced.nodes.list[at].start();
        balanced.nodes.wait_until_all_agree();
        wait_for_messages(2);
    }
    clients.stop_sending();
    wait_long_for("all sent messages have arrived", || clients.in_flight().is_empty());
    let records = clients.records.lock().expect("no panic");
    assert!(records.errors.is_empty(), "{:?}", records.errors);
    let (sent, stream_ends) = (records.arrivals.len(), &records.stream_ends);
    eprintln!("{sent} messages, {moved} sessions moved, streams ended: {stream_ends:?}");
    assert!(moved >= CLIENTS / 2, "{moved} were moved");
    assert!(stream_ends.keys().all(|end| end == "reset"), "{stream_ends:?}");
    let duplicates = records.arrivals.values().filter(|arrival_count| **arrival_count > 1).count();
    assert_eq!(duplicates, 0, "duplicates among {sent} messages");
    // the node knows the addresses of the clients behind the load balancer
    let shown = balanced.nodes.list[0].jabiru(&["sessions", &format!("{}@localhost", name(7))], "");
    let from = records.online[&7].to_string();
    assert!(shown.contains(&from), "{from} is not in {shown}");
}

#[test]
fn nginx_without_health_checks_uses_the_next_node() {
    let mut balanced = BalancedNodes::start(3, "");
    balanced.nodes.account("romeo", "secret");
    let nginx = balanced.nginx();
    let list = &mut balanced.nodes.list;
    list[1].stop();
    // nginx chooses each node in turn, so one client meets the stopped node first
    for resource in ["a", "b", "c"] {
        for direct in [false, true] {
            let mut raw = match direct {
                true => Raw::direct(nginx.put_in_front_of(&mut list[0])),
                false => {
                    let mut raw = Raw::plain(nginx.put_in_front_of(&mut list[0]));
                    raw.send(HEADER.as_bytes());
                    raw.read_until("</stream:features>");
                    raw.send(b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>");
                    raw.read_until("<proceed xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>");
                    raw.secured()
                }
            };
            raw.bind("romeo", "secret", resource);
        }
    }
}

#[test]
fn draining_all_nodes_behind_haproxy_is_no_outage() {
    let mut balanced = BalancedNodes::start(3, "");
    balanced.nodes.account("romeo", "secret");
    let haproxy = balanced.haproxy();
    for node in &balanced.nodes.list {
        assert_eq!(run_command(node, &["drain"]).0, 0);
    }
    // no node is ready on the two ports for clients and the two for servers
    wait_for("the balancer has noticed the drain", || {
        haproxy.log().matches("Running on backup").count() >= 4
    });
    for resource in ["a", "b", "c"] {
        let mut raw = Raw::direct(haproxy.put_in_front_of(&mut balanced.nodes.list[0]));
        raw.bind("romeo", "secret", resource);
    }
}

/// As [`wait_for`], with a longer limit.
#[track_caller]
fn wait_long_for(what: &str, mut condition: impl FnMut() -> bool) {
    let begin = std::time::Instant::now();
    while !condition() {
        assert!(
            begin.elapsed() < std::time::Duration::from_secs(120),
            "timed out waiting for: {what}"
        );
        thread::sleep(std::time::Duration::from_millis(20));
    }
}
