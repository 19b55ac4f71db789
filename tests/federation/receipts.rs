//! Another server gets the acknowledgement of a message when that is stored.

use jabiru_host::fs;
use jabiru_host::net::blocking::TcpListener;
use jabiru_simulator::simulated;

use crate::servers::acceptor::accept;
use crate::servers::authority::{Authority, CertificateKind};
use crate::servers::initiator::Initiator;
use crate::servers::person::Person;
use crate::servers::service::{Plan, prepare};
use crate::services::{A, B};

const SM: &str = "xmlns='urn:xmpp:sm:3'";

fn message_and_request(to: &str) -> String {
    format!("<message from='x@{B}' to='{to}@{A}' type='chat'><body>in</body></message><r {SM}/>")
}

#[test]
fn acknowledgement_waits_for_the_store_and_not_for_the_recipient() {
    simulated!();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let mut service = prepare(vec![Plan::new(A).peer(B, port)]).pop().expect("one service");
    let folder = service.nodes.folder.path().to_owned();
    let rule = folder.join("fault");
    service.nodes.list[0].placement.set("JABIRU_FAULT", &format!("change:@{}", rule.display()));
    let service = service.started();
    let authority = Authority::read(&folder.join("tls"));
    let theirs = authority.write(&folder.join("theirs"), B, &CertificateKind::Valid);
    service.account("nurse");
    let mut juliet = Person::online(&service, 0, "juliet");
    // she never acknowledges
    juliet.send(&format!("<enable {SM}/>"));
    juliet.read_until("<enabled");

    juliet.send(&format!("<message to='x@{B}'><body>out</body></message>"));
    let bidi = "<bidi xmlns='urn:xmpp:features:bidi'/>";
    let mut outgoing = accept(&listener, &theirs, (B, A), (bidi, &format!("<sm {SM}/>")));
    outgoing.read_until("<enable ");
    outgoing.send(&format!("<enabled {SM}/>"));
    let mut incoming = Initiator::authenticated(service.ports[0].starttls, &theirs, B, A);
    incoming.send(&format!("<enable {SM}/>"));
    incoming.read_until("<enabled");

    // the key space of offline messages
    fs::write(&rule, "\x04:1000000").expect("writable");
    for to in ["juliet", "nurse"] {
        incoming.send(&message_and_request(to));
        outgoing.send(&message_and_request(to));
        let ack = format!("<a {SM} h='1'/>");
        for received in [incoming.read_until(&ack), outgoing.read_until(&ack)] {
            assert!(!received.contains("h='2'") && !received.contains("<error"), "{received}");
        }
    }
    fs::remove_file(&rule).expect("it was written");
    incoming.read_until("h='2'");
    outgoing.read_until("h='2'");
    let export = service.nodes.list[0].jabiru(&["export"], "");
    assert!(export.matches("Offline Storage").count() >= 2, "{export}");
}
