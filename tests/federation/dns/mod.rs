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
    let one = Plan::new(A).asks(&dns).rules(rules);
    let mut services = start(vec![one, Plan::new(B).in_dns()]);
    let other = services.pop().expect("two");
    (dns, services.pop().expect("two"), other)
}

/// Checks that a message from one service arrives at the other.
#[track_caller]
fn reaches(one: &Service, other: &Service) {
    let mut juliet = Person::online(one, 0, "juliet");
    let romeo = other.account("romeo");
    let mut romeo = {
        let person = Person::bound(other, 0, "romeo");
        assert_eq!(person.jid, romeo);
        person
    };
    romeo.send("<presence/>");
    juliet.say_to(&romeo, "hi");
    romeo.hears("<body>hi</body>");
}

const PRIVATE: &str = "private_addresses = true";

#[test]
fn srv_records_are_tried_by_priority() {
    let (dns, one, other) = fixture(PRIVATE);
    let port = other.ports[0];
    // nothing listens at the first two targets
    let nobody = support::free_port();
    dns.service(
        XMPP,
        vec![srv(20, port.starttls, "xmpp.b.example"), srv(10, nobody, "xmpp.b.example")],
    );
    dns.service(XMPPS, vec![srv(5, nobody, "xmpp.b.example")]);
    dns.address("xmpp.b.example", [127, 0, 0, 1]);
    reaches(&one, &other);
    one.logged(&format!("address=127.0.0.1:{}", port.starttls));
}

#[test]
fn xmpps_records_use_direct_tls() {
    let (dns, one, other) = fixture(PRIVATE);
    let port = other.ports[0];
    dns.service(XMPP, vec![srv(20, port.starttls, "xmpp.b.example")]);
    dns.service(XMPPS, vec![srv(5, port.direct, "xmpp.b.example")]);
    dns.address("xmpp.b.example", [127, 0, 0, 1]);
    reaches(&one, &other);
    one.logged(&format!("address=127.0.0.1:{}", port.direct));
}

/// Checks the error with which a message is returned if DNS has these records.
#[track_caller]
fn refused(rules: &str, say: impl FnOnce(&Dns), condition: &str) {
    let dns = Dns::start();
    let rules = format!("queue_time_max = '8s'\n{rules}");
    let services = start(vec![Plan::new(A).asks(&dns).rules(&rules)]);
    say(&dns);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    juliet.send("<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>");
    juliet.hears("id='m' type='error'>");
    juliet.hears(&format!("<{condition} xmlns"));
}

#[test]
fn missing_records_give_remote_server_not_found() {
    let none = "remote-server-not-found";
    refused("", |_| {}, none);
    // both records say that the service does not exist, so no address is tried (RFC 2782)
    let nobody = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 0, ".")]);
        dns.service(XMPPS, vec![srv(0, 0, ".")]);
        dns.address(B, [127, 0, 0, 1]);
    };
    refused(PRIVATE, nobody, none);
    let empty = |dns: &Dns| dns.service(XMPP, Vec::new());
    refused("", empty, none);
}

#[test]
fn private_addresses_and_foreign_ports_are_refused() {
    // only loopback, so that nothing outside of this machine is reached if the check fails:
    // `s2s/manager/public_address.rs` tests the other addresses
    let loopback = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 5269, "xmpp.b.example")]);
        dns.address("xmpp.b.example", [127, 0, 0, 1]);
    };
    refused("", loopback, "remote-server-not-found");
    // nor to a port that belongs to another protocol
    let mail = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 25, "xmpp.b.example")]);
        dns.address("xmpp.b.example", [127, 0, 0, 1]);
    };
    refused(PRIVATE, mail, "remote-server-not-found");
}

/// The owner of a name may return another address for each query.
#[tokio::test]
async fn addresses_are_checked_at_each_lookup() {
    let dns = Dns::start();
    let resolvers = vec![([127, 0, 0, 1], dns.port).into()];
    let resolve = S2sResolver::new(&Config { resolvers, ..Config::default() }).expect("a resolver");
    let (domain, place) = (Domain::parse(B), "xmpp.b.example:5269".parse::<S2sEndpoint>());
    let (domain, place) = (domain.expect("a domain"), place.expect("a place"));
    for (address, is_public) in [
        ([1, 1, 1, 1], true),
        ([127, 0, 0, 1], false),
        ([1, 1, 1, 1], true),
        ([10, 0, 0, 5], false),
    ] {
        dns.says("xmpp.b.example", RecordType::A, DnsAnswer::Brief(vec![a(address)]));
        // the addresses that were checked are those that are used, and they are looked up for each
        // attempt
        let found = resolve.addresses(&domain, &place).await;
        assert_eq!(found.ok(), is_public.then(|| vec![(address, 5269).into()]), "{address:?}");
    }
}

#[test]
fn new_records_are_found_later() {
    let (dns, one, other) = fixture("private_addresses = true\nretry_after_min = '200ms'");
    let mut juliet = Person::online(&one, 0, "juliet");
    let mut romeo = Person::online(&other, 0, "romeo");
    juliet.say_to(&romeo, "early");
    juliet.hears("<remote-server-not-found xmlns");
    dns.service(XMPP, vec![srv(0, other.ports[0].starttls, "xmpp.b.example")]);
    dns.address("xmpp.b.example", [127, 0, 0, 1]);
    support::wait_for("it is reached", || {
        juliet.say_to(&romeo, "late");
        juliet.heard_till_now();
        romeo.heard_till_now().contains("<body>late</body>")
    });
}

#[test]
fn failing_name_server_gives_a_timeout() {
    let late = "remote-server-timeout";
    let broken = |dns: &Dns| {
        dns.says(XMPP, RecordType::SRV, DnsAnswer::Broken);
        dns.says(XMPPS, RecordType::SRV, DnsAnswer::Broken);
    };
    refused("", broken, late);
    let silent = |dns: &Dns| {
        dns.says(XMPP, RecordType::SRV, DnsAnswer::Silence);
        dns.says(XMPPS, RecordType::SRV, DnsAnswer::Silence);
    };
    refused("", silent, late);
    let ring = |dns: &Dns| {
        dns.says(XMPP, RecordType::SRV, DnsAnswer::Ring);
        dns.says(XMPPS, RecordType::SRV, DnsAnswer::Ring);
    };
    refused("", ring, late);
}

#[test]
fn many_records_and_cname_loops_are_limited() {
    let nobody = support::free_port();
    // by TCP, because the answer is too large for a datagram
    let many = move |dns: &Dns| {
        let records: Vec<RData> =
            (0..200).map(|at| srv(at, nobody, &format!("x{at}.b.example"))).collect();
        dns.service(XMPP, records);
        for at in 0..200 {
            dns.address(&format!("x{at}.b.example"), [127, 0, 0, 1]);
        }
    };
    refused(PRIVATE, many, "remote-server-timeout");
    let ring = |dns: &Dns| {
        dns.service(XMPP, vec![srv(0, 5269, "x.b.example")]);
        for kind in [RecordType::A, RecordType::AAAA] {
            dns.says("x.b.example", kind, DnsAnswer::Records(vec![cname("y.b.example")]));
            dns.says("y.b.example", kind, DnsAnswer::Records(vec![cname("x.b.example")]));
        }
    };
    refused(PRIVATE, ring, "remote-server-not-found");
    let addresses = |dns: &Dns| {
        let all = (0..60).map(|_| a([127, 0, 0, 1])).collect();
        dns.service(XMPP, vec![srv(0, nobody, "x.b.example")]);
        dns.says("x.b.example", RecordType::A, DnsAnswer::Records(all));
    };
    refused(PRIVATE, addresses, "remote-server-timeout");
}

#[test]
fn connections_to_many_domains_are_limited_per_node() {
    let dns = Dns::start();
    let rules = "links_per_node_max = 3\nqueue_time_max = '5s'";
    let services = start(vec![Plan::new(A).asks(&dns).rules(rules)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    for at in 0..100 {
        for service in ["_xmpp-server", "_xmpps-server"] {
            dns.says(&format!("{service}._tcp.d{at}.example"), RecordType::SRV, DnsAnswer::Silence);
        }
    }
    for at in 0..100 {
        juliet.send(&format!("<message to='x@d{at}.example' id='m{at}'><body>x</body></message>"));
    }
    let mut back = juliet.hears("id='m99' type='error'");
    for at in 0..3 {
        assert!(!back.contains(&format!("id='m{at}' type='error'")), "m{at} waits: {back}");
    }
    while back.matches("<remote-server-timeout").count() < 3 {
        back.push_str(&juliet.hears("<remote-server-timeout"));
    }
    assert_eq!(back.matches("<resource-constraint").count(), 97, "{back}");
    let metrics = services[0].nodes.list[0].http("/metrics");
    assert!(metrics.contains("s2s_manager_returned_total{reason=\"full\"} 97"), "{metrics}");
    assert!(metrics.contains("s2s_manager_returned_total{reason=\"unreachable\"} 3"), "{metrics}");
}
