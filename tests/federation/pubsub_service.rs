//! The publish-subscribe service and other servers.

use jabiru_simulator::simulated;

use crate::servers::authority::CertificateKind;
use crate::servers::dns::{Dns, srv};
use crate::servers::person::Person;
use crate::servers::service::{Plan, Service, prepare, start};
use crate::services::{A, B};
use crate::support::free_port;

const SERVICE: &str = "pubsub.a.example";

/// Sends a request to the service, and checks the type of the answer.
#[track_caller]
fn ask(person: &mut Person, inside: &str, expected: &str) {
    let pubsub = format!("<pubsub xmlns='http://jabber.org/protocol/pubsub'>{inside}</pubsub>");
    person.send(&format!("<iq type='set' id='ask' to='{SERVICE}'>{pubsub}</iq>"));
    person.read_until("id='ask' type='");
    assert_eq!(person.read_until("'"), format!("{expected}'"), "{inside}");
}

#[test]
fn user_of_another_server_subscribes_and_publishes() {
    simulated!();
    let ours = Plan::new(A).nodes(2).certificate(CertificateKind::Names(vec![SERVICE.into()]));
    let services = prepare(vec![ours, Plan::new(B)]);
    // only the certificate and the other server know the name
    for node in &services[0].nodes.list {
        node.configure(&format!("[{A:?}, {SERVICE:?}]"), &format!("[{A:?}]"));
        node.configure(&format!("\n{SERVICE:?} = "), "\n\"unused.example\" = ");
    }
    let services: Vec<Service> = services.into_iter().map(Service::started).collect();
    let mut juliet = Person::online(&services[0], 1, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let open = "<field var='pubsub#publish_model'><value>subscribers</value></field>";
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{open}</x>");
    ask(&mut juliet, &format!("<create node='n'/><configure>{form}</configure>"), "result");
    ask(&mut romeo, "<create node='m'/>", "error");
    ask(&mut juliet, &format!("<subscribe node='n' jid='juliet@{A}'/>"), "result");
    ask(&mut romeo, &format!("<subscribe node='n' jid='romeo@{B}'/>"), "result");
    ask(&mut romeo, "<publish node='n'><item id='1'><a xmlns='urn:a'/></item></publish>", "result");
    for person in [&mut juliet, &mut romeo] {
        person.read_until(&format!("<item id='1' publisher='romeo@{B}'><a xmlns='urn:a'/>"));
    }
}

#[test]
fn server_that_the_dns_names_keeps_the_default_name() {
    let dns = Dns::start();
    let ours = Plan::new(A).resolver(&dns).rules("private_addresses = true");
    let services = start(vec![ours, Plan::new(SERVICE).in_dns()]);
    let target = srv(0, services[1].ports[0].starttls, "other.example.");
    dns.service(&format!("_xmpp-server._tcp.{SERVICE}"), vec![target]);
    dns.address("other.example", [127, 0, 0, 1]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let query = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    juliet.send(&format!("<iq type='get' id='1' to='{SERVICE}'>{query}</iq>"));
    let answer = juliet.read_until("</iq>");
    assert!(answer.contains("category='server'"), "{answer}");
}

/// The answer to a request for the default name, if the DNS has it and the domain itself at these
/// loopback addresses. Nothing listens at the port.
fn answer_with_dns(service: [u8; 4], domain: [u8; 4]) -> String {
    let (dns, port) = (Dns::start(), free_port());
    for (name, address) in [(SERVICE, service), (A, domain)] {
        dns.service(
            &format!("_xmpp-server._tcp.{name}"),
            vec![srv(0, port, &format!("x.{name}."))],
        );
        dns.address(&format!("x.{name}"), address);
    }
    let services =
        start(vec![Plan::new(A).in_dns().resolver(&dns).rules("private_addresses = true")]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let create = "<pubsub xmlns='http://jabber.org/protocol/pubsub'><create/></pubsub>";
    juliet.send(&format!("<iq type='set' id='1' to='{SERVICE}'>{create}</iq>"));
    juliet.read_until("</iq>")
}

#[test]
fn server_that_is_down_keeps_the_default_name() {
    let answer = answer_with_dns([127, 0, 0, 2], [127, 0, 0, 1]);
    assert!(answer.contains("<remote-server-timeout"), "{answer}");
}

#[test]
fn default_name_that_leads_to_the_domain_is_served() {
    let answer = answer_with_dns([127, 0, 0, 1], [127, 0, 0, 1]);
    assert!(answer.contains("<create node="), "{answer}");
}
