//! How the service finds other servers in DNS, and DNS answers that it must not trust.

mod dane;

use hickory_resolver::proto::rr::{RData, RecordType};
use jabiru::s2s::manager::config::Config;
use jabiru::s2s::manager::endpoint::S2sEndpoint;
use jabiru::s2s::manager::resolver::S2sResolver;
use jabiru::xmpp::jid::Domain;

use crate::servers::dns::{Dns, DnsAnswer, a, cname, srv};
use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, start};
use crate::support;

const A: &str = "a.example";
const B: &str = "b.example";
const XMPP: &str = "_xmpp-server._tcp.b.example";
const XMPPS: &str = "_xmpps-server._tcp.b.example";

/// Two services. The second is found by DNS.
fn fixture(rules: &str) -> (Dns, Service, Service) {
    let dns = Dns::start();
    let one = Plan::new(A).resolver(&dns).rules(rules);
    let mut services = start(vec![one, Plan::new(B).in_dns()]);
    let other = services.pop().expect("two services");
    (dns, services.pop().expect("two services"), other)
}

/// Checks that a message from one service arrives at the other.
#[track_caller]
fn assert_reaches(one: &Service, other: &Service) {
    let mut juliet = Person::online(one, 0, "juliet");
    let romeo = other.account("romeo");
    let mut romeo = {
        let person = Person::bound(other, 0, "romeo");
        assert_eq!(person.jid, romeo);
        person
    };
    romeo.send("<presence/>");
    juliet.send_chat(&romeo, "hi");
    romeo.read_until("<body>hi</body>");
}

const PRIVATE: &str = "private_addresses = true";

#[test]
fn srv_records_are_tried_by_priority() {
    let (dns, one, other) = fixture(PRIVATE);
    let port = other.ports[0];
    // nothing listens at the first two targets
    let unused_port = support::free_port();
    dns.service(
        XMPP,
        vec![srv(20, port.starttls, "xmpp.b.example"), srv(10, unused_port, "xmpp.b.example")],
    );
    dns.service(XMPPS, vec![srv(5, unused_port, "xmpp.b.example")]);
    dns.address("xmpp.b.example", [127, 0, 0, 1]);
    assert_reaches(&one, &other);
    one.wait_for_log(&format!("address=127.0.0.1:{}", port.starttls));
}

#[test]
fn xmpps_records_use_direct_tls() {
    let (dns, one, other) = fixture(PRIVATE);
    let port = other.ports[0];
    dns.service(XMPP, vec![srv(20, port.starttls, "xmpp.b.example")]);
    dns.service(XMPPS, vec![srv(5, port.direct, "xmpp.b.example")]);
    dns.address("xmpp.b.example", [127, 0, 0, 1]);
    assert_reaches(&one, &other);
    one.wait_for_log(&format!("address=127.0.0.1:{}", port.direct));
}

/// Checks the error with which a message is returned if DNS has these records.
#[track_caller]
fn assert_refused(rules: &str, set_records: impl FnOnce(&Dns), condition: &str) {
    let dns = Dns::start();
    let rules = format!("queue_time_max = '8s'\n{rules}");
    let services = start(vec![Plan::new(A).resolver(&dns).rules(&rules)]);
    set_records(&dns);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    juliet.send("<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>");
    juliet.read_until("id='m' type='error'>");
    juliet.read_until(&format!("<{condition} xmlns"));
}

#[test]
fn missing_records_give_remote_server_not_found() {
    let not_found = "remote-server-not-found";
    assert_refused("", |_| {}, not_found);
    // both records say that the service does not exist, so no address is tried (RFC 2782)
    let no_service = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 0, ".")]);
        dns.service(XMPPS, vec![srv(0, 0, ".")]);
        dns.address(B, [127, 0, 0, 1]);
    };
    assert_refused(PRIVATE, no_service, not_found);
    let empty = |dns: &Dns| dns.service(XMPP, Vec::new());
    assert_refused("", empty, not_found);
}

#[test]
fn private_addresses_and_foreign_ports_are_refused() {
    // only loopback, so that nothing outside of this machine is reached if the check fails:
    // `s2s/manager/public_address.rs` tests the other addresses
    let loopback = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 5269, "xmpp.b.example")]);
        dns.address("xmpp.b.example", [127, 0, 0, 1]);
    };
    assert_refused("", loopback, "remote-server-not-found");
    // a port that belongs to another protocol is refused as well
    let mail = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 25, "xmpp.b.example")]);
        dns.address("xmpp.b.example", [127, 0, 0, 1]);
    };
    assert_refused(PRIVATE, mail, "remote-server-not-found");
}

/// The owner of a name may return another address for each query.
#[tokio::test]
async fn addresses_are_checked_at_each_lookup() {
    let dns = Dns::start();
    let resolvers = vec![([127, 0, 0, 1], dns.port).into()];
    let resolver =
        S2sResolver::new(&Config { resolvers, ..Config::default() }).expect("a resolver");
    let (domain, endpoint) = (Domain::parse(B), "xmpp.b.example:5269".parse::<S2sEndpoint>());
    let (domain, endpoint) = (domain.expect("a domain"), endpoint.expect("an endpoint"));
    for (address, is_public) in [
        ([1, 1, 1, 1], true),
        ([127, 0, 0, 1], false),
        ([1, 1, 1, 1], true),
        ([10, 0, 0, 5], false),
    ] {
        dns.set_answer("xmpp.b.example", RecordType::A, DnsAnswer::ZeroTtl(vec![a(address)]));
        // the addresses that were checked are those that are used, and they are looked up for each
        // attempt
        let found = resolver.addresses(&domain, &endpoint).await;
        assert_eq!(found.ok(), is_public.then(|| vec![(address, 5269).into()]), "{address:?}");
    }
}

#[test]
fn new_records_are_found_later() {
    let (dns, one, other) = fixture("private_addresses = true\nretry_after_min = '200ms'");
    let mut juliet = Person::online(&one, 0, "juliet");
    let mut romeo = Person::online(&other, 0, "romeo");
    juliet.send_chat(&romeo, "early");
    juliet.read_until("<remote-server-not-found xmlns");
    dns.service(XMPP, vec![srv(0, other.ports[0].starttls, "xmpp.b.example")]);
    dns.address("xmpp.b.example", [127, 0, 0, 1]);
    support::wait_for("a message is delivered", || {
        juliet.send_chat(&romeo, "late");
        juliet.read_until_ping();
        romeo.read_until_ping().contains("<body>late</body>")
    });
}

#[test]
fn failing_name_server_gives_a_timeout() {
    let timeout = "remote-server-timeout";
    let broken = |dns: &Dns| {
        dns.set_answer(XMPP, RecordType::SRV, DnsAnswer::ServFail);
        dns.set_answer(XMPPS, RecordType::SRV, DnsAnswer::ServFail);
    };
    assert_refused("", broken, timeout);
    let silent = |dns: &Dns| {
        dns.set_answer(XMPP, RecordType::SRV, DnsAnswer::NoResponse);
        dns.set_answer(XMPPS, RecordType::SRV, DnsAnswer::NoResponse);
    };
    assert_refused("", silent, timeout);
    let pointer_loop = |dns: &Dns| {
        dns.set_answer(XMPP, RecordType::SRV, DnsAnswer::PointerLoop);
        dns.set_answer(XMPPS, RecordType::SRV, DnsAnswer::PointerLoop);
    };
    assert_refused("", pointer_loop, timeout);
}

#[test]
fn many_records_and_cname_loops_are_limited() {
    let unused_port = support::free_port();
    // by TCP, because the answer is too large for a datagram
    let many = move |dns: &Dns| {
        let records: Vec<RData> =
            (0..200).map(|at| srv(at, unused_port, &format!("x{at}.b.example"))).collect();
        dns.service(XMPP, records);
        for at in 0..200 {
            dns.address(&format!("x{at}.b.example"), [127, 0, 0, 1]);
        }
    };
    assert_refused(PRIVATE, many, "remote-server-timeout");
    let cname_loop = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 5269, "x.b.example")]);
        for kind in [RecordType::A, RecordType::AAAA] {
            dns.set_answer("x.b.example", kind, DnsAnswer::Records(vec![cname("y.b.example")]));
            dns.set_answer("y.b.example", kind, DnsAnswer::Records(vec![cname("x.b.example")]));
        }
    };
    assert_refused(PRIVATE, cname_loop, "remote-server-not-found");
    let addresses = |dns: &Dns| {
        let all = (0..60).map(|_| a([127, 0, 0, 1])).collect();
        dns.service(XMPP, vec![srv(0, unused_port, "x.b.example")]);
        dns.set_answer("x.b.example", RecordType::A, DnsAnswer::Records(all));
    };
    assert_refused(PRIVATE, addresses, "remote-server-timeout");
}

#[test]
fn connections_to_many_domains_are_limited_per_node() {
    let dns = Dns::start();
    let rules = "links_per_node_max = 3\nqueue_time_max = '5s'";
    let services = start(vec![Plan::new(A).resolver(&dns).rules(rules)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    for at in 0..100 {
        for service in ["_xmpp-server", "_xmpps-server"] {
            dns.set_answer(
                &format!("{service}._tcp.d{at}.example"),
                RecordType::SRV,
                DnsAnswer::NoResponse,
            );
        }
    }
    for at in 0..100 {
        juliet.send(&format!("<message to='x@d{at}.example' id='m{at}'><body>x</body></message>"));
    }
    let mut returned = juliet.read_until("id='m99' type='error'");
    for at in 0..3 {
        assert!(!returned.contains(&format!("id='m{at}' type='error'")), "m{at} waits: {returned}");
    }
    while returned.matches("<remote-server-timeout").count() < 3 {
        returned.push_str(&juliet.read_until("<remote-server-timeout"));
    }
    assert_eq!(returned.matches("<resource-constraint").count(), 97, "{returned}");
    let metrics = services[0].nodes.list[0].http("/metrics");
    assert!(metrics.contains("s2s_manager_returned_total{reason=\"full\"} 97"), "{metrics}");
    assert!(metrics.contains("s2s_manager_returned_total{reason=\"unreachable\"} 3"), "{metrics}");
}
