//! Components that send forbidden stanzas, do not know the secret, or do not read.

use jabiru_simulator::simulated;

use crate::routing::{CONFIG, wait_for_components};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{self, Nodes};

#[test]
fn forbidden_stanzas_end_the_stream() {
    simulated!();
    let extra = format!(
        "{CONFIG}also = [\"also.gw.localhost\"]\n\
         [component.domains.\"free.localhost\"]\nsecret = \"s3cret\"\ncheck_from = false\n"
    );
    let nodes = Nodes::start_with(1, &extra);
    nodes.account("romeo", "r0m30");
    let node = &nodes.list[0];
    let mut romeo = Raw::direct(node);
    romeo.bind("romeo", "r0m30", "orchard");
    let send_and_read = |stanza: &str| {
        let mut component = Component::online(node, "gw.localhost", "s3cret");
        component.send(stanza);
        component.read_until_closed()
    };
    let check_refused = |stanza: &str, condition: &str| {
        let rest = send_and_read(stanza);
        assert!(rest.contains(&format!("<stream:error><{condition} ")), "{stanza}: {rest}");
    };
    for from in [
        "ceo@localhost",
        "localhost",
        "x@other.localhost",
        "x@gw.localhost.example",
        "x@sub.gw.localhost",
    ] {
        let stanza =
            format!("<message from='{from}' to='romeo@localhost'><body>Pay!</body></message>");
        check_refused(&stanza, "invalid-from");
    }
    check_refused("<message from='gw.localhost'/>", "improper-addressing");
    check_refused("<message to='romeo@localhost'/>", "improper-addressing");
    check_refused("<foo/>", "unsupported-stanza-type");
    check_refused(
        "<message xmlns='jabber:client' from='gw.localhost' to='romeo@localhost'/>",
        "invalid-namespace",
    );
    check_refused("text", "bad-format");
    check_refused("<message from='gw.localhost'></iq>", "not-well-formed");
    let large = "x".repeat(600_000);
    check_refused(
        &format!("<message from='gw.localhost' to='romeo@localhost'><body>{large}"),
        "policy-violation",
    );
    // an invalid stanza does not end the stream
    let rest = send_and_read(
        "<message from='gw.localhost' to='a@b@c'/><iq type='get' from='gw.localhost' to='romeo@localhost'/></stream:stream>",
    );
    assert!(rest.contains("<jid-malformed ") && rest.contains("<bad-request "), "{rest}");
    assert!(rest.ends_with("</stream:stream>"), "{rest}");
    // addresses that the configuration allows
    let mut component = Component::online(node, "gw.localhost", "s3cret");
    component.send("<message from='x@also.gw.localhost/y' to='romeo@localhost/orchard' type='chat'><body>And this</body></message>");
    let received = romeo.read_until("</message>");
    assert!(received.contains("from='x@also.gw.localhost/y'"), "{received}");
    let mut free = Component::online(node, "free.localhost", "s3cret");
    free.send("<message from='juliet@localhost' to='romeo@localhost/orchard' type='chat'><body>Me</body></message>");
    let received = romeo.read_until("</message>");
    assert!(received.contains("from='juliet@localhost'"), "{received}");
}

#[test]
fn wrong_secret_is_refused() {
    simulated!();
    let limits = "[component.per_address]\nattempts_max = 3\n";
    let nodes = Nodes::start_with(1, &format!("{limits}{CONFIG}"));
    let node = &nodes.list[0];
    for to in ["localhost", "other.localhost"] {
        assert!(Component::open(node, to).read_until_closed().contains("<conflict "));
    }
    assert!(
        Component::open(node, "elsewhere.example").read_until_closed().contains("<host-unknown ")
    );
    // a wrong secret counts as ten attempts, and thirty attempts are allowed at once
    let mut failures = 0;
    let refused = loop {
        let mut component = Component::open(node, "gw.localhost");
        component.send("<handshake>0000000000000000000000000000000000000000</handshake>");
        let rest = component.read_until_closed();
        if !rest.contains("<not-authorized ") {
            break rest;
        }
        failures += 1;
        assert!(failures < 10, "ten secrets were tried");
    };
    assert!(refused.contains("<policy-violation "), "{refused}");
    support::wait_for("the refusal is logged", || node.log().contains("whose=\"components\""));
}

#[test]
fn component_that_does_not_log_in_is_disconnected() {
    simulated!();
    let mut nodes = Nodes::prepare(1, CONFIG);
    nodes.list[0].configure("[component]\n", "[component]\nnegotiation_timeout = \"1s\"\n");
    nodes.list[0].start();
    let node = &nodes.list[0];
    for mut component in [Component::connect(node), Component::open(node, "gw.localhost")] {
        let rest = component.read_until_closed();
        assert!(rest.contains("<connection-timeout "), "{rest}");
    }
}

#[test]
fn component_above_its_rate_limit_still_receives() {
    simulated!();
    let mut nodes = Nodes::prepare(1, CONFIG);
    nodes.list[0].configure("[component]\n", "[component]\nstanzas_per_second_max = 10\n");
    nodes.list[0].start();
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "orchard");
    let mut component = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let message = |number: u32| {
        format!(
            "<message from='gw.localhost' to='romeo@localhost/orchard' type='chat'>\
             <body>{number}.</body></message>"
        )
    };
    // at this rate, the stanzas after the first eleven take twenty seconds
    component.send(&(1..=200).map(message).collect::<String>());
    romeo.read_until("<body>11.</body>");
    romeo.send(b"<message to='gw.localhost' type='chat'><body>slower</body></message>");
    let received = component.read_until("<body>slower</body>");
    assert!(received.contains("<body>slower</body>"), "the stream has ended: {received}");
    assert!(!romeo.read_available().contains("<body>200.</body>"));
}

#[test]
fn component_that_does_not_read_is_disconnected() {
    simulated!();
    let nodes = Nodes::start_with(2, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut stalled = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    wait_for_components(&nodes, 1);
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    let body = "x".repeat(2_000);
    let mut sent = 0;
    let mut received = String::new();
    while !received.contains("service-unavailable") {
        assert!(sent < 100_000, "no request is returned");
        for _ in 0..100 {
            sent += 1;
            romeo.send(
                format!(
                    "<iq type='set' id='i{sent}' to='gw.localhost'><q xmlns='u'>{body}</q></iq>"
                )
                .as_bytes(),
            );
        }
        received.push_str(&romeo.read_available());
    }
    // read at once: the server tries to write the error for only five seconds
    assert!(stalled.read_until_closed().contains("<resource-constraint "));
    // all queued requests are returned, each once
    romeo.send(b"<iq type='get' id='last' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    let mut bounced = std::collections::BTreeSet::new();
    support::wait_for("every request is returned", || {
        received.push_str(&romeo.read_available());
        bounced = received
            .split("id='i")
            .skip(1)
            .filter_map(|rest| rest.split('\'').next()?.parse::<u32>().ok())
            .collect();
        bounced.len() == sent as usize
    });
    assert_eq!(received.matches("id='i").count(), sent as usize);
}
