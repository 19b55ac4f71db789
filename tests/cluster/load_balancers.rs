//! HAProxy and nginx in front of the nodes, and the PROXY protocol.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;

use crate::crowd::{Crowd, name};
use crate::drain::{make_accounts, run_command};
use crate::support::balancer::Behind;
use crate::support::raw::{HEADER, Raw};
use crate::support::{self, Nodes, SOON, wait_for};

/// By default the addresses of this machine are exempt from limits.
const LIMITED: &str = "[c2s.per_address]\nexempt = []\n";

/// Connects to a port for load balancers, and sends this header.
fn behind(port: u16, header: &[u8]) -> TcpStream {
    let mut tcp = TcpStream::connect(("127.0.0.1", port)).expect("it listens");
    tcp.set_read_timeout(Some(SOON)).expect("a timeout");
    tcp.write_all(header).expect("sent");
    tcp
}

fn rest(mut tcp: TcpStream) -> String {
    let mut heard = Vec::new();
    // a reset connection has ended as well
    let _ = tcp.read_to_end(&mut heard);
    String::from_utf8_lossy(&heard).into_owned()
}

#[test]
fn proxy_protocol_is_accepted_from_trusted_addresses_only() {
    let mut nodes = Nodes::prepare(1, &format!("{LIMITED}connections_max = 2\n"));
    let (port, free) = (support::free_port(), support::free_port());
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
    assert_eq!(rest(behind(port, HEADER.as_bytes())), "");
    // other ports accept no header
    let mut raw = Raw::plain(node);
    raw.say(v1("192.0.2.1").as_bytes());
    assert!(!raw.rest().contains("<stream:features"));
    // the limit is for each client address, although all connections come from one address
    let mut open: Vec<TcpStream> = Vec::new();
    for client in ["192.0.2.1", "192.0.2.1", "192.0.2.2", "192.0.2.2"] {
        let tcp = behind(port, format!("{}{HEADER}", v1(client)).as_bytes());
        let mut heard = support::raw::Raw::Plain(tcp.try_clone().expect("a socket"));
        assert!(heard.hear("</stream:features>").contains("<starttls"));
        open.push(tcp);
    }
    let refused = rest(behind(port, format!("{}{HEADER}", v1("192.0.2.1")).as_bytes()));
    assert!(refused.contains("<policy-violation"), "{refused}");
    assert!(node.log().contains("address=192.0.2.1:4000"), "logs know the client");
    drop(open);
    for reason in ["no-proxy-header", "connections"] {
        let refused = format!("jabiru_c2s_refused_total{{reason=\"{reason}\"}}");
        assert!(node.metric(&refused) > 0.0, "{reason}");
    }
    // the address of the load balancer is not trusted
    let mut other = Nodes::prepare(1, "");
    other.list[0].configure("[cluster]", &section(free, "192.0.2.0/24"));
    other.list[0].start();
    assert_eq!(rest(behind(free, format!("{}{HEADER}", v1("192.0.2.1")).as_bytes())), "");
    let untrusted = "jabiru_c2s_refused_total{reason=\"untrusted\"} 1";
    wait_for("it is counted", || other.list[0].http("/metrics").contains(untrusted));
    wait_for("it is in the log", || other.list[0].log().contains("connections were not served"));
}

/// Number of clients that chat.
const CROWD: usize = 300;

#[test]
fn rolling_restart_behind_haproxy_loses_no_message() {
    let mut behind = Behind::start(3, "");
    make_accounts(&behind.nodes.list[0], CROWD);
    let haproxy = behind.haproxy();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    let _inside = runtime.enter();
    let crowd = Crowd::come(CROWD, haproxy.plain, &support::tls().join("ca.pem"));
    let play_on = |times: u64| {
        let goal = crowd.slowest(CROWD) + times;
        wait_long_for("every ball flies on", || {
            let faults = crowd.account.lock().expect("no panic").faults.clone();
            assert!(faults.is_empty(), "{faults:?}");
            crowd.slowest(CROWD) >= goal
        });
    };
    play_on(2);
    let mut moved = 0;
    for at in 0..3 {
        let node = &behind.nodes.list[at];
        let (code, words) = run_command(node, &["drain", "--deadline", "3s"]);
        assert_eq!(code, 0, "{words}");
        let count = words.split(": ").nth(1).and_then(|rest| rest.split(' ').next());
        moved += count.and_then(|count| count.parse::<usize>().ok()).expect("a number");
        behind.nodes.list[at].stop();
        play_on(2);
        behind.nodes.list[at].start();
        behind.nodes.wait_until_all_agree();
        play_on(2);
    }
    crowd.end();
    wait_long_for("all that was thrown is caught", || crowd.in_the_air().is_empty());
    let account = crowd.account.lock().expect("no panic");
    assert!(account.faults.is_empty(), "{:?}", account.faults);
    let (throws, ends) = (account.throws.len(), &account.ends);
    eprintln!("{throws} messages, {moved} sessions moved, streams ended: {ends:?}");
    assert!(moved >= CROWD / 2, "{moved} were moved");
    assert!(ends.keys().all(|end| end == "reset"), "{ends:?}");
    let twice = account.throws.values().filter(|caught| **caught > 1).count();
    assert_eq!(twice, 0, "of {throws} were given twice");
    // the node knows the addresses of the clients behind the load balancer
    let shown = behind.nodes.list[0].jabiru(&["sessions", &format!("{}@localhost", name(7))], "");
    let from = account.online[&7].to_string();
    assert!(shown.contains(&from), "{from} is not in {shown}");
}

#[test]
fn nginx_without_health_checks_uses_the_next_node() {
    let mut behind = Behind::start(3, "");
    behind.nodes.account("romeo", "secret");
    let nginx = behind.nginx();
    let list = &mut behind.nodes.list;
    list[1].stop();
    // nginx chooses each node in turn, so one client meets the stopped node first
    for resource in ["a", "b", "c"] {
        for direct in [false, true] {
            let mut raw = match direct {
                true => Raw::direct(nginx.as_node(&mut list[0])),
                false => {
                    let mut raw = Raw::plain(nginx.as_node(&mut list[0]));
                    raw.say(HEADER.as_bytes());
                    raw.hear("</stream:features>");
                    raw.say(b"<starttls xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>");
                    raw.hear("<proceed xmlns='urn:ietf:params:xml:ns:xmpp-tls'/>");
                    raw.secured()
                }
            };
            raw.bind("romeo", "secret", resource);
        }
    }
}

#[test]
fn draining_all_nodes_behind_haproxy_is_no_outage() {
    let mut behind = Behind::start(3, "");
    behind.nodes.account("romeo", "secret");
    let haproxy = behind.haproxy();
    for node in &behind.nodes.list {
        assert_eq!(run_command(node, &["drain"]).0, 0);
    }
    // no node is ready on the two ports for clients and the two for servers
    wait_for("the balancer has seen it", || {
        haproxy.log().matches("Running on backup").count() >= 4
    });
    for resource in ["a", "b", "c"] {
        let mut raw = Raw::direct(haproxy.as_node(&mut behind.nodes.list[0]));
        raw.bind("romeo", "secret", resource);
    }
}

/// As [`wait_for`], with a longer limit.
#[track_caller]
fn wait_long_for(what: &str, mut is_so: impl FnMut() -> bool) {
    let begin = std::time::Instant::now();
    while !is_so() {
        assert!(begin.elapsed() < std::time::Duration::from_secs(120), "waited in vain: {what}");
        thread::sleep(std::time::Duration::from_millis(20));
    }
}
