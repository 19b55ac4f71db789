//! Bidirectional streams (XEP-0288): one stream carries the stanzas of both services, whichever of
//! them has opened it.

use jabiru_simulator::simulated;

use crate::servers::authority::CertificateKind;
use crate::servers::person::Person;
use crate::servers::proxy::Proxy;
use crate::servers::service::{Plan, Service, prepare, start};
use crate::services::{A, B, exchange_messages};
use crate::support;

/// The directions of the streams in `jabiru s2s`.
fn directions(service: &Service) -> Vec<String> {
    let output = service.nodes.list[0].jabiru(&["s2s", "--json"], "");
    let lines: Vec<serde_json::Value> = serde_json::from_str(&output).expect("JSON");
    let direction = |line: &serde_json::Value| line["direction"].as_str().expect("text").to_owned();
    lines.iter().map(direction).collect()
}

fn count_in_logs(service: &Service, message: &str) -> usize {
    service.nodes.list.iter().map(|node| node.log().matches(message).count()).sum()
}

#[test]
fn one_stream_carries_both_directions() {
    simulated!();
    let dialback = |domain| {
        Plan::new(domain).certificate(CertificateKind::SelfSigned).rules("dialback = true")
    };
    for plans in [vec![Plan::new(A), Plan::new(B)], vec![dialback(A), dialback(B)]] {
        let services = start(plans);
        let mut juliet = Person::online(&services[0], 0, "juliet");
        let mut romeo = Person::online(&services[1], 0, "romeo");
        for _ in 0..3 {
            exchange_messages(&mut juliet, &mut romeo);
        }
        assert_eq!(directions(&services[0]), ["to+from"]);
        assert_eq!(directions(&services[1]), ["from+to"]);
        assert_eq!(count_in_logs(&services[0], "a server has connected"), 0);
        assert_eq!(count_in_logs(&services[1], "link to a server opened"), 0);
        // closed by the service that has not opened it, and opened again by that one
        let output = services[1].nodes.list[0].jabiru(&["s2s", "close", A], "");
        assert_eq!(output, "a.example: 1 stream ends\n");
        support::wait_for("the stream has ended for the first service", || {
            directions(&services[0]).is_empty()
        });
        support::wait_for("the stream has ended for the second service", || {
            directions(&services[1]).is_empty()
        });
        exchange_messages(&mut romeo, &mut juliet);
        assert_eq!(directions(&services[0]), ["from+to"]);
        assert_eq!(directions(&services[1]), ["to+from"]);
    }
}

#[test]
fn message_is_retried_after_a_panic() {
    simulated!();
    let mut services = prepare(vec![Plan::new(A), Plan::new(B)]);
    let fault = ("JABIRU_FAULT".into(), "write:boom:1".into());
    services[0].nodes.list[0].placement.environment.push(fault);
    let services: Vec<Service> = services.into_iter().map(Service::started).collect();
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    // on the stream that juliet's server has opened
    assert_eq!(directions(&services[0]), ["to+from"]);
    for text in ["boom", "after"] {
        romeo.send_chat(&juliet, text);
    }
    let mut received = juliet.raw.read_until("<body>after");
    if !received.contains("<body>boom") {
        received = juliet.raw.read_more_until(received, "<body>boom");
    }
    assert_eq!(received.matches("<body>boom").count(), 1, "{received}");
}

#[test]
fn all_nodes_answer_through_the_incoming_stream() {
    simulated!();
    let services = start(vec![Plan::new(A), Plan::new(B).nodes(3)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut people = ["romeo", "benvolio", "mercutio"]
        .iter()
        .enumerate()
        .map(|(node, user)| Person::online(&services[1], node, user))
        .collect::<Vec<_>>();
    for person in &mut people {
        exchange_messages(&mut juliet, person);
    }
    assert_eq!(count_in_logs(&services[0], "link to a server opened"), 1);
    assert_eq!(count_in_logs(&services[0], "a server has connected"), 0);
    assert_eq!(count_in_logs(&services[1], "link to a server opened"), 0);
    assert_eq!(directions(&services[1]), ["from+to"]);
}

#[test]
fn disabled_bidirectional_streams_mean_one_for_each_direction() {
    simulated!();
    let services = start(vec![Plan::new(A), Plan::new(B).rules("bidirectional = false")]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    for service in &services {
        let mut seen = directions(service);
        seen.sort();
        assert_eq!(seen, ["from", "to"]);
    }
}

#[test]
fn broken_stream_loses_nothing() {
    simulated!();
    let theirs = Plan::new(B).in_dns();
    let proxy = Proxy::to(theirs.ports()[0].starttls);
    let services = start(vec![Plan::new(A).peer(B, proxy.port), theirs]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    let total = 300;
    let (here, there) = (juliet.jid.clone(), romeo.jid.clone());
    for number in 0..total {
        for (from, to) in [(&mut juliet, &there), (&mut romeo, &here)] {
            from.send(&format!(
                "<message to='{to}' type='chat' id='m{number}'><body>{number}.</body></message>"
            ));
        }
        if number == total / 2 {
            proxy.cut();
        }
    }
    // a link that breaks soon after it was opened is not opened again at once, so messages may be
    // returned
    for person in [&mut juliet, &mut romeo] {
        let mut received = String::new();
        support::wait_for("each message is delivered or returned", || {
            received += &person.read_until_ping();
            (0..total).all(|number| {
                received.contains(&format!("<body>{number}.</body>"))
                    || received.contains(&format!("id='m{number}' type='error'"))
            })
        });
    }
}

#[test]
fn broken_stream_resumes_without_loss_or_duplicates() {
    simulated!();
    for rules in ["", "bidirectional = false"] {
        let theirs = Plan::new(B).in_dns().rules(rules);
        let proxy = Proxy::to(theirs.ports()[0].starttls);
        let services = start(vec![Plan::new(A).peer(B, proxy.port), theirs]);
        let mut juliet = Person::online(&services[0], 0, "juliet");
        let mut romeo = Person::online(&services[1], 0, "romeo");
        exchange_messages(&mut juliet, &mut romeo);
        // messages arrive, but their senders get no acknowledgements
        proxy.drop_responses();
        for number in 0..100 {
            juliet.send_chat(&romeo, &format!("{number}."));
            romeo.send_chat(&juliet, &format!("{number}."));
        }
        let received = romeo.read_until("<body>99.</body>");
        proxy.cut();
        juliet.send_chat(&romeo, "end");
        romeo.send_chat(&juliet, "end");
        let all: Vec<String> =
            (0..100).map(|number| format!("{number}.")).chain(["end".to_owned()]).collect();
        let end = "<body>end</body>";
        for received in [received + &romeo.read_until(end), juliet.read_until(end)] {
            let bodies = received.match_indices("<body>");
            let texts = bodies.filter_map(|(at, body)| received[at + body.len()..].split_once('<'));
            // earlier messages may come first
            let texts = texts.map(|(text, _)| text).skip_while(|text| *text != "0.");
            assert_eq!(texts.collect::<Vec<_>>(), all);
        }
        assert_eq!(proxy.connections(), 2);
        services[0].wait_for_log("stream to a server resumed");
    }
}
