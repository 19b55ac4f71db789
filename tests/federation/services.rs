//! Services of this build that exchange stanzas, each with its own domain, cookie and certificate.

use std::time::{Duration, Instant};

use jabiru_simulator::simulated;

use crate::servers;
use crate::servers::authority::CertificateKind;
use crate::servers::person::Person;
use crate::servers::service::{Plan, start};
use crate::support::component::Component;
use crate::support::{self, Node, wait_for, wait_within};

pub(crate) const A: &str = "a.example";
pub(crate) const B: &str = "b.example";

/// One stream for each direction.
const ONE_WAY: &str = "bidirectional = false";

/// Sends a message in each direction, and waits until it has arrived.
#[track_caller]
pub(crate) fn exchange_messages(one: &mut Person, other: &mut Person) {
    one.send_chat(other, "hi");
    other.read_until("<body>hi</body>");
    other.send_chat(one, "ho");
    one.read_until("<body>ho</body>");
}

#[test]
fn certificates_authenticate_both_servers() {
    simulated!();
    let services = start(vec![Plan::new(A).rules(ONE_WAY), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    for service in &services {
        service.wait_for_log("a server has connected");
        service.wait_for_log("proof=\"certificate\"");
    }
}

#[test]
fn dialback_without_valid_certificates() {
    simulated!();
    let plan = |domain| {
        Plan::new(domain).certificate(CertificateKind::SelfSigned).rules("dialback = true")
    };
    let services = start(vec![plan(A), plan(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    for service in &services {
        service.wait_for_log("proof=\"dialback\"");
    }
}

#[test]
fn dialback_between_clusters_on_any_node() {
    simulated!();
    let plan = |domain| {
        Plan::new(domain).nodes(2).certificate(CertificateKind::SelfSigned).rules("dialback = true")
    };
    let services = start(vec![plan(A), plan(B)]);
    for (here, there) in [(0, 1), (1, 0)] {
        let mut juliet = Person::online(&services[0], here, &format!("juliet{here}"));
        let mut romeo = Person::online(&services[1], there, &format!("romeo{there}"));
        exchange_messages(&mut juliet, &mut romeo);
        // so that the next streams are opened by other nodes
        services[0].nodes.list[here].jabiru(&["s2s", "close", B], "");
        for service in &services {
            let node = &service.nodes.list[here];
            wait_for("the streams end", || node.jabiru(&["s2s", "--json"], "").trim() == "[]");
        }
    }
}

#[test]
fn failure_of_a_server_is_known_to_all_nodes() {
    simulated!();
    // the next try comes after the end of this test
    let ours = Plan::new(A).nodes(2).rules("retry_after_min = '1m'");
    let services = start(vec![ours, Plan::new(B).certificate(CertificateKind::Expired)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut nurse = Person::online(&services[0], 1, "nurse");
    let message = "<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>";
    juliet.send(message);
    juliet.read_until("<remote-server-timeout");
    let [first, second] = &services[0].nodes.list[..] else { panic!("two nodes") };
    wait_for("the second node knows of the failure", || {
        nurse.send(message);
        nurse.read_until("id='m' type='error'").contains("error")
            && second.jabiru(&["s2s"], "").contains("failed, next try in")
    });
    nurse.send(message);
    nurse.read_until("<remote-server-timeout");
    let failed = "jabiru_s2s_manager_links_failed_total{reason=\"refused\"}";
    let tries = |node: &Node| {
        let metrics = node.http("/metrics");
        let line = metrics.lines().find_map(|line| line.strip_prefix(failed));
        line.map_or(0, |count| count.trim().parse::<u64>().expect("a number"))
    };
    assert_eq!((tries(first), tries(second)), (1, 0), "only one node has tried");
}

/// Subscribes two accounts to each other's presence.
#[track_caller]
pub(crate) fn befriend(one: &mut Person, other: &mut Person) {
    one.send(&format!("<presence type='subscribe' to='{}'/>", other.jid));
    other
        .read_until(&format!("<presence from='{}' to='{}' type='subscribe'/>", one.jid, other.jid));
    other.send(&format!("<presence type='subscribed' to='{}'/>", one.jid));
    one.read_until(&format!("<presence from='{}' to='{}' type='subscribed'/>", other.jid, one.jid));
    one.read_until(&format!("<presence from='{}/phone' to='{}'/>", other.jid, one.jid));
    other.send(&format!("<presence type='subscribe' to='{}'/>", one.jid));
    one.read_until(&format!("<presence from='{}' to='{}' type='subscribe'/>", other.jid, one.jid));
    one.send(&format!("<presence type='subscribed' to='{}'/>", other.jid));
    other.read_until(&format!(
        "<presence from='{}' to='{}' type='subscribed'/>",
        one.jid, other.jid
    ));
    other.read_until(&format!("<presence from='{}/phone' to='{}'/>", one.jid, other.jid));
}

#[test]
fn presence_between_servers() {
    simulated!();
    let services = start(vec![Plan::new(A), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    befriend(&mut juliet, &mut romeo);
    juliet.send("<presence><show>away</show></presence>");
    romeo.read_until(&format!(
        "<presence from='{}/phone' to='{}'><show>away",
        juliet.jid, romeo.jid
    ));
    // a client that connects receives the presence of its contacts on the other server
    drop(romeo);
    juliet.read_until(
        "<presence from='romeo@b.example/phone' to='juliet@a.example' type='unavailable'",
    );
    let mut romeo = Person::bound(&services[1], 0, "romeo");
    romeo.send("<presence/>");
    romeo.read_until("<presence from='juliet@a.example/phone' to='romeo@b.example'><show>away");
    juliet.read_until("<presence from='romeo@b.example/phone' to='juliet@a.example'/>");
    // a repeated subscription request is answered with the current presence
    romeo.send("<presence type='subscribe' to='juliet@a.example'/>");
    romeo.read_until("<presence from='juliet@a.example/phone' to='romeo@b.example'><show>away");
    // a contact whose subscription is cancelled sees the account as unavailable
    juliet.send("<presence type='unsubscribed' to='romeo@b.example'/>");
    romeo.read_until(
        "<presence from='juliet@a.example/phone' to='romeo@b.example' type='unavailable'",
    );
    romeo.read_until("<presence from='juliet@a.example' to='romeo@b.example' type='unsubscribed'");
}

#[test]
fn privileged_component_receives_presence_of_remote_contacts() {
    simulated!();
    let privileges = "[component.domains.\"gw.a.example\"]\nsecret = \"s3cret\"\n\
        [component.domains.\"gw.a.example\".privileges]\nroster = \"get\"\npresence = \"roster\"\n";
    let services = start(vec![Plan::new(A).nodes(2).add_config(privileges), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let mut gateway = Component::online(&services[0].nodes.list[1], "gw.a.example", "s3cret");
    // it receives no presence of people who are not contacts
    romeo.send("<presence to='juliet@a.example'><status>stranger</status></presence>");
    befriend(&mut juliet, &mut romeo);
    let received = gateway.read_until("<presence from='romeo@b.example/phone' to='gw.a.example'/>");
    assert!(!received.contains("stranger"), "{received}");
    romeo.send("<presence><show>away</show></presence>");
    gateway.read_until("<presence from='romeo@b.example/phone' to='gw.a.example'><show>away");
    drop(romeo);
    gateway
        .read_until("<presence from='romeo@b.example/phone' to='gw.a.example' type='unavailable'");
}

#[test]
fn offline_messages_and_queries_between_servers() {
    simulated!();
    let services = start(vec![Plan::new(A), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    services[1].account("romeo");
    juliet.send("<message to='romeo@b.example' type='chat'><body>later</body></message>");
    juliet.send(
        "<iq type='get' to='b.example' id='d'>\
         <query xmlns='http://jabber.org/protocol/disco#info'/></iq>",
    );
    juliet.read_until("<iq from='b.example' to='juliet@a.example/phone' id='d' type='result'>");
    let mut romeo = Person::bound(&services[1], 0, "romeo");
    romeo.send("<presence/>");
    romeo.read_until("<body>later</body>");
    romeo.send("<iq type='set' id='v'><vCard xmlns='vcard-temp'><FN>Romeo</FN></vCard></iq>");
    romeo.read_until("id='v' type='result'");
    juliet.send("<iq type='get' to='romeo@b.example' id='v'><vCard xmlns='vcard-temp'/></iq>");
    juliet.read_until("<FN>Romeo</FN>");
    // users of other servers cannot read his private data
    for (id, namespace) in [("r", "jabber:iq:roster"), ("p", "jabber:iq:private")] {
        juliet.send(&format!(
            "<iq type='get' to='romeo@b.example' id='{id}'><query xmlns='{namespace}'/></iq>"
        ));
        juliet.read_until(&format!("id='{id}' type='error'"));
    }
    juliet.send("<message to='nobody@b.example' type='chat' id='n'><body>?</body></message>");
    juliet.read_until(
        "<message from='nobody@b.example' to='juliet@a.example/phone' id='n' type='error'>",
    );
}

/// Checks the error with which a message is returned, and the reason in the log.
#[track_caller]
fn assert_refused(one: Plan, other: Plan, condition: &str, why: &str) {
    let services = start(vec![one, other]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    services[1].account("romeo");
    juliet.send("<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>");
    juliet.read_until(
        "<message from='romeo@b.example' to='juliet@a.example/phone' id='m' type='error'>",
    );
    juliet.read_until(&format!("<{condition} xmlns"));
    services[0].wait_for_log(why);
}

#[test]
fn invalid_certificates_and_blocked_servers_are_refused() {
    simulated!();
    let (one, timeout) = (|| Plan::new(A), "remote-server-timeout");
    let not_valid = "its certificate is not valid for its domain";
    for kind in [
        CertificateKind::SelfSigned,
        CertificateKind::Expired,
        CertificateKind::Other("c.example".into()),
    ] {
        assert_refused(one(), Plan::new(B).certificate(kind), timeout, not_valid);
    }
    // the other server refuses the certificate of this one
    assert_refused(
        one().certificate(CertificateKind::Expired),
        Plan::new(B),
        timeout,
        "your certificate is not valid for your domain",
    );
    assert_refused(one().rules("block = ['b.example']"), Plan::new(B), "forbidden", "");
    assert_refused(one().rules("allow = ['c.example']"), Plan::new(B), "forbidden", "");
    assert_refused(one(), Plan::new(B).rules("block = ['*.example']"), timeout, "policy-violation");
}

#[test]
fn nodes_share_one_connection_and_replace_it_when_its_node_is_killed() {
    simulated!();
    let mut services = start(vec![Plan::new(A).nodes(3), Plan::new(B)]);
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let mut nurse = Person::online(&services[0], 0, "nurse");
    let mut juliet = Person::online(&services[0], 1, "juliet");
    exchange_messages(&mut nurse, &mut romeo);
    exchange_messages(&mut juliet, &mut romeo);
    let opened = |service: &servers::service::Service| {
        service.nodes.list.iter().map(|node| node.log().matches("to a server opened").count()).sum()
    };
    let count: usize = opened(&services[0]);
    assert_eq!(count, 1, "three nodes have one link");
    // some messages may arrive twice, but each is delivered or returned
    let total = 1_000;
    let mut received = String::new();
    let mut stored = Vec::new();
    // nodes acknowledge to each other every 20 ms
    let ack_time_max = Duration::from_millis(40);
    for number in 0..total {
        // the other server acknowledges what it has stored, so its disk sets the pace
        if number % 10 == 1 && number < total / 2 {
            received += &romeo.read_until(&format!("<body>{}.</body>", number - 1));
            support::wait_for("the other server has stored all", || {
                services[1].nodes.list.iter().all(|node| node.metric("jabiru_waiting{") == 0.0)
            });
            stored.push((number, Instant::now()));
            // without archives, more than 100 messages pass between two acknowledgements of nodes
            wait_within(ack_time_max, "the link's node has acknowledged most", || {
                services[0].nodes.list[1].metric("jabiru_waiting{") < 80.0
            });
        }
        let (to, id) = (&romeo.jid, format!("m{number}"));
        juliet.send(&format!(
            "<message to='{to}' type='chat' id='{id}'><body>{number}.</body></message>"
        ));
        if number == total / 2 {
            stored.retain(|(_, at)| at.elapsed() > ack_time_max);
            services[0].nodes.list[0].kill();
        }
    }
    let (acknowledged, _) = stored.pop().expect("some were stored long before the kill");
    juliet.send(&format!("<message to='{}' type='chat'><body>end</body></message>", romeo.jid));
    received += &romeo.read_until("<body>end</body>");
    let returned = juliet.read_until_ping();
    let mut duplicates = 0;
    for number in 0..total {
        let body = format!("<body>{number}.</body>");
        let count = received.matches(&body).count();
        let is_returned = returned.contains(&format!("id='m{number}' type='error'"));
        assert!(count > 0 || is_returned, "message {number} is lost");
        // what the other server had not stored at the kill was not acknowledged
        let count_max = if (acknowledged..=total / 2).contains(&number) { 2 } else { 1 };
        assert!(count <= count_max, "message {number} arrived {count} times");
        duplicates += count.saturating_sub(1);
    }
    eprintln!("{duplicates} messages arrived twice");
    assert!(duplicates < 100);
    let positions = received.match_indices("<body>").map(|(at, _)| at).collect::<Vec<_>>();
    assert!(positions.len() >= total - 1);
    services[0].wait_for_log("to a server opened");
}

#[test]
fn node_that_cannot_reach_a_server_sends_through_another() {
    simulated!();
    let mut prepared = servers::service::prepare(vec![Plan::new(A).nodes(2), Plan::new(B)]);
    // the first node has a wrong address of the other server
    let real = format!("\"127.0.0.1:{}\"", prepared[1].ports[0].starttls);
    let wrong = format!("\"127.0.0.1:{}\"", support::free_port());
    prepared[0].nodes.list[0].configure(&real, &wrong);
    let services: Vec<_> = prepared.drain(..).map(servers::service::Service::started).collect();
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let mut juliet = Person::online(&services[0], 0, "juliet");
    juliet.send_chat(&romeo, "hi");
    romeo.read_until("hi");
    juliet.send_chat(&romeo, "again");
    romeo.read_until("again");
}

#[test]
fn unreachable_server_is_retried() {
    simulated!();
    let rules = "retry_after_min = '200ms'\nretry_after_max = '200ms'";
    let plans = vec![Plan::new(A).nodes(2).rules(rules), Plan::new(B)];
    let mut services = servers::service::prepare(plans);
    let late = services.pop().expect("two services");
    let early = services.pop().expect("two services").started();
    let mut juliet = Person::online(&early, 0, "juliet");
    let message = "<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>";
    juliet.send(message);
    juliet.read_until("id='m' type='error'");
    juliet.read_until("<remote-server-timeout");
    let late = late.started();
    let mut romeo = Person::online(&late, 0, "romeo");
    // a failed link is not tried again before the end of a pause, however many messages there are
    support::wait_for("the link is tried again", || {
        juliet.send(message);
        juliet.read_until_ping();
        romeo.read_until_ping().contains("<body>hi</body>")
    });
}

#[test]
fn operator_lists_and_closes_streams() {
    simulated!();
    let services = start(vec![Plan::new(A).nodes(2).rules(ONE_WAY), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    let node = &services[0].nodes.list[1];
    let lines = || -> Vec<serde_json::Value> {
        serde_json::from_str(&node.jabiru(&["s2s", "--json"], "")).expect("JSON")
    };
    let seen = lines();
    let find = |direction: &str| {
        let found = seen.iter().find(|line| line["direction"] == *direction);
        found.unwrap_or_else(|| panic!("{direction}: {seen:?}")).clone()
    };
    let (to, from) = (find("to"), find("from"));
    assert_eq!((to["theirs"][0].as_str(), to["ours"].as_str()), (Some(B), Some(A)));
    assert_eq!((to["state"].as_str(), to["proof"].as_str()), (Some("open"), Some("certificate")));
    assert_eq!((to["is_certain"].as_bool(), to["stanzas"].as_u64()), (Some(true), Some(1)));
    assert_eq!(to["node"], "n0", "seen from the other node");
    assert!(to["tls"].as_str().is_some_and(|tls| tls.starts_with("TLSv1.3 ")), "{to}");
    assert_eq!(from["theirs"][0], B);
    let table = node.jabiru(&["s2s"], "");
    assert!(table.contains("PROVED BY") && table.ends_with("2 streams\n"), "{table}");
    // closes the streams of all nodes; the next message opens another one
    assert_eq!(node.jabiru(&["s2s", "close", B], ""), "b.example: 2 streams end\n");
    support::wait_for("the streams end", || lines().is_empty());
    exchange_messages(&mut juliet, &mut romeo);
    // these commands work without a running node
    let config = node.folder.join("jabiru.toml");
    let config = config.to_str().expect("UTF-8");
    let output = support::succeed(&["check", "dns", B, "-c", config], "");
    assert!(output.contains("127.0.0.1"), "{output}");
    let output = support::succeed(&["check", "s2s", B, "-c", config], "");
    for expected in
        ["connected with", "TLSv1.3", "signed by", "accepted for b.example", "by certificate"]
    {
        assert!(output.contains(expected), "{expected} is not in {output}");
    }
    let unknown = support::run(&["check", "s2s", "nowhere.invalid", "-c", config], "");
    assert!(!unknown.status.success());
}

#[test]
fn operator_sees_why_a_connection_failed() {
    simulated!();
    let services = start(vec![Plan::new(A), Plan::new(B).certificate(CertificateKind::Expired)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    juliet.send("<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>");
    juliet.read_until("<remote-server-timeout");
    let node = &services[0].nodes.list[0];
    let table = node.jabiru(&["s2s"], "");
    assert!(table.contains("failed, next try in"), "{table}");
    assert!(
        table.contains("b.example on n0: its certificate is not valid for its domain"),
        "{table}"
    );
    let config = node.folder.join("jabiru.toml");
    let output = support::run(&["check", "s2s", B, "-c", config.to_str().expect("UTF-8")], "");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        stdout.contains("not accepted for b.example: its certificate is not valid at this time"),
        "{stdout}"
    );
    let metrics = node.http("/metrics");
    assert!(
        metrics.contains("jabiru_s2s_manager_links_failed_total{reason=\"refused\"} 1"),
        "{metrics}"
    );
}

#[test]
fn streams_end_when_their_certificate_expires() {
    simulated!();
    let services = start(vec![
        Plan::new(A).rules(ONE_WAY),
        Plan::new(B).certificate(CertificateKind::ExpiresIn(20)),
    ]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    exchange_messages(&mut juliet, &mut romeo);
    let lines = || -> Vec<serde_json::Value> {
        let output = services[0].nodes.list[0].jabiru(&["s2s", "--json"], "");
        serde_json::from_str(&output).expect("JSON")
    };
    assert_eq!(lines().len(), 2);
    support::wait_for("both streams end", || lines().is_empty());
    juliet.send("<message to='romeo@b.example' type='chat' id='m'><body>hi</body></message>");
    juliet.read_until("<remote-server-timeout");
}

#[test]
fn remote_contacts_see_users_of_a_killed_node_leave_once() {
    simulated!();
    let mut services = start(vec![Plan::new(A).nodes(3), Plan::new(B)]);
    let mut juliet = Person::online(&services[0], 0, "juliet");
    let mut romeo = Person::online(&services[1], 0, "romeo");
    befriend(&mut juliet, &mut romeo);
    services[0].nodes.list[0].kill();
    let gone = "<presence from='juliet@a.example/phone' to='romeo@b.example' type='unavailable'/>";
    romeo.read_until(gone);
    // romeo is still subscribed, so he sees her at another node, after everything that was sent
    // before
    let mut juliet = Person::bound(&services[0], 1, "juliet");
    juliet.send("<presence/>");
    let received =
        romeo.read_until("<presence from='juliet@a.example/phone' to='romeo@b.example'/>");
    assert!(!received.contains("unavailable"), "{received}");
    juliet.read_until("<presence from='romeo@b.example/phone' to='juliet@a.example'/>");
}

#[test]
fn simultaneous_connections_are_reduced_to_one() {
    simulated!();
    let services = start(vec![Plan::new(A).nodes(2), Plan::new(B)]);
    let mut romeo = Person::online(&services[1], 0, "romeo");
    let mut people =
        [Person::online(&services[0], 0, "juliet"), Person::online(&services[0], 1, "nurse")];
    let node = &services[0].nodes.list[0];
    let links = || -> usize {
        let output = node.jabiru(&["s2s", "--json"], "");
        let lines: Vec<serde_json::Value> = serde_json::from_str(&output).expect("JSON");
        let opened = |line: &&serde_json::Value| {
            line["direction"].as_str().is_some_and(|direction| direction.starts_with("to"))
        };
        lines.iter().filter(opened).count()
    };
    for round in 0..10 {
        let total = 30;
        for number in 0..total {
            for person in &mut people {
                let body = format!("{} {round} {number}.", person.jid);
                person.send_chat(&romeo, &body);
            }
        }
        // every message has arrived once, in the order of its sender
        let received = romeo.read_until_all(&people, |person| {
            format!("<body>{} {round} {}.</body>", person.jid, total - 1)
        });
        for person in &people {
            let prefix = format!("<body>{} {round} ", person.jid);
            let numbers: Vec<&str> = received
                .match_indices(&prefix)
                .filter_map(|(at, _)| received[at + prefix.len()..].split_once('.'))
                .map(|(number, _)| number)
                .collect();
            let expected: Vec<String> = (0..total).map(|number| number.to_string()).collect();
            assert_eq!(numbers, expected, "{} in round {round}", person.jid);
        }
        // if both nodes have closed their links in favour of the other, there is none, and nothing
        // is queued
        support::wait_for("no more than one link is left", || links() <= 1);
        support::run(&["s2s", &format!("--socket={}", node.socket()), "close", B], "");
        support::wait_for("no link is left", || links() == 0);
    }
}
