//! Routing of stanzas to external components, to one of several instances, and back.

use std::time::Duration;

use jabiru_simulator::{network, simulated};

use crate::irc::Irc;
use crate::support::component::{self, Component};
use crate::support::raw::Raw;
use crate::support::slix::Slix;
use crate::support::{self, DOMAIN, Node, Nodes};

/// The component that all nodes are configured for.
pub(crate) const CONFIG: &str = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n";

#[test]
fn component_exchanges_messages_with_users_on_all_nodes() {
    let nodes = Nodes::start_with(3, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut slix = Slix::start();
    slix.component("g", &nodes.list[0], "gw.localhost", "s3cret");
    slix.wait_for("g online");
    for (at, node) in nodes.list.iter().enumerate() {
        let (name, jid) = (format!("r{at}"), format!("romeo@{DOMAIN}/r{at}"));
        slix.connect(&name, node, "starttls", &jid, "r0m30", "-");
        slix.wait_for(&format!("{name} online"));
        slix.send_command(&format!("say {name} bot@gw.localhost Art thou there?"));
        assert_eq!(slix.wait_for("g heard"), format!("g heard {jid} Art thou there?"));
        let received = slix.wait_for(&format!("{name} heard"));
        assert_eq!(received, format!("{name} heard bot@gw.localhost g Art thou there?"));
        slix.send_command(&format!("ping {name} gw.localhost"));
        slix.wait_for(&format!("{name} pong"));
    }
    slix.send_command("close g");
    slix.wait_for("g offline");
    support::wait_for("messages to the component are returned", || {
        slix.send_command("say r2 bot@gw.localhost Still?");
        slix.wait_for("r2 error") == "r2 error bot@gw.localhost service-unavailable"
    });
}

#[test]
fn component_takes_part_in_rosters_and_presence() {
    let nodes = Nodes::start_with(2, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut slix = Slix::start();
    slix.component("g", &nodes.list[0], "gw.localhost", "s3cret");
    slix.wait_for("g online");
    let jid = format!("romeo@{DOMAIN}/orchard");
    slix.connect("r", &nodes.list[1], "starttls", &jid, "r0m30", "-");
    slix.wait_for("r online");
    slix.send_command("subscribe r gw.localhost");
    assert_eq!(slix.wait_for("g asked"), format!("g asked romeo@{DOMAIN}"));
    slix.wait_for("r sees gw.localhost");
    slix.send_command("presence r room@gw.localhost/romeo");
    assert_eq!(slix.wait_for("g sees"), format!("g sees {jid}"));
    slix.send_command("roster r");
    assert_eq!(slix.wait_for("r has"), "r has gw.localhost to");
    slix.send_command("close r");
    assert_eq!(slix.wait_for("g loses"), format!("g loses {jid}"));
}

#[test]
fn namespaces_are_translated() {
    simulated!();
    let nodes = Nodes::start_with(2, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    let mut component = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    support::wait_for("the component's node sees romeo's session", || {
        nodes.list[0].sessions().len() == 1
    });
    let (to, from) = ("to='romeo@localhost/orchard' type='chat'", "from='gw.localhost'");
    for (sent, expected) in [
        ("<body>1</body>", "<body>1</body>"),
        ("<body xmlns='jabber:component:accept'>2</body>", "<body>2</body>"),
        (
            "<f xmlns='u'><message xmlns='jabber:component:accept'/></f><body>3</body>",
            "<f xmlns='u'><message xmlns='jabber:client'/></f><body>3</body>",
        ),
        ("<a:x xmlns:a='jabber:component:accept'/>", "<a:x xmlns:a='jabber:client'/>"),
    ] {
        component.send(&format!(
            "<message xmlns='jabber:component:accept' {to} {from}>{sent}</message>"
        ));
        let received = romeo.read_until("</message>");
        let received = if received.ends_with("</message>") {
            received
        } else {
            romeo.read_more_until(received, "</message>")
        };
        assert!(
            support::raw::without_archive_ids(&received)
                .ends_with(&format!("type='chat'>{expected}</message>")),
            "{sent}: {received}"
        );
    }
    for (sent, expected) in [
        ("<body>1</body>", "<body>1</body>"),
        ("<body xmlns='jabber:client'>2</body>", "<body>2</body>"),
        (
            "<f xmlns='u'><message xmlns='jabber:client'><body>3</body></message></f>",
            "<f xmlns='u'><message xmlns='jabber:client'><body>3</body></message></f>",
        ),
    ] {
        romeo.send(format!("<message to='gw.localhost'>{sent}</message><iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>").as_bytes());
        romeo.read_until("type='result'");
        let received = component.read_until(expected);
        assert!(
            received.contains("<message from='romeo@localhost/orchard' to='gw.localhost'>"),
            "{received}"
        );
    }
}

#[test]
fn large_room_message_reaches_each_occupant_of_a_component_whole() {
    simulated!();
    let nodes = Nodes::start_with(1, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "orchard");
    let mut component = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let room = "hall@conference.localhost";
    let join = "<x xmlns='http://jabber.org/protocol/muc'/>";
    romeo.send(format!("<presence to='{room}/Romeo'>{join}</presence>").as_bytes());
    romeo.read_until("<subject");
    let unlock = "<query xmlns='http://jabber.org/protocol/muc#owner'>\
                  <x xmlns='jabber:x:data' type='submit'/></query>";
    romeo.send(format!("<iq type='set' id='u' to='{room}'>{unlock}</iq>").as_bytes());
    romeo.read_until("type='result'");
    for name in ["a", "b", "c"] {
        let addresses = format!("from='{name}@gw.localhost/x' to='{room}/{name}'");
        component.send(&format!("<presence {addresses}>{join}</presence>"));
        romeo.read_until(&format!("from='{room}/{name}'"));
    }
    let text = "0123456789".repeat(10_000);
    for body in [format!("<body xmlns='jabber:client'>{text}</body>"), "<body>end</body>".into()] {
        romeo.send(format!("<message to='{room}' type='groupchat'>{body}</message>").as_bytes());
    }
    let received = component.read_until("<body>end</body>");
    let copies = received.split("<message ").filter(|message| message.contains(&text));
    let copies = Vec::from_iter(copies.map(|copy| copy.replace(&text, "TEXT")));
    assert_eq!(copies.len(), 3);
    for name in ["a", "b", "c"] {
        let start = format!("from='{room}/Romeo' to='{name}@gw.localhost/x'");
        let copy = copies.iter().find(|copy| copy.starts_with(&start)).expect("a copy for each");
        assert!(copy.contains("><body>TEXT</body>") && copy.ends_with("</message>"), "{copy}");
    }
}

/// All stanzas of one user go to the same instance.
const BALANCED: &str = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cret\"\n\
    [domain_balancing.\"gw.localhost\"]\ntype = \"bare_source\"\ncomponent_number = 1000\n";

/// Sends a message from `user` to the component. Returns the index of the instance that receives
/// it.
#[track_caller]
fn receiving_instance(user: &mut Raw, instances: &mut [Component]) -> usize {
    user.send(b"<message to='gw.localhost'><who xmlns='u'/></message>");
    let mut receiver = None;
    support::wait_for("an instance receives the message", || {
        for (at, instance) in instances.iter_mut().enumerate() {
            if instance.has_received("<who xmlns='u'/></message>") {
                receiver = Some(at);
                instance.read_until("<who xmlns='u'/></message>");
            }
        }
        receiver.is_some()
    });
    receiver.expect("a receiver")
}

#[test]
fn each_user_stays_with_one_instance() {
    simulated!();
    let nodes = Nodes::start_with(3, BALANCED);
    let mut instances: Vec<Component> = nodes
        .list
        .iter()
        .map(|node| Component::online(node, &format!("gw.localhost/{}", node.name), "s3cret"))
        .collect();
    wait_for_components(&nodes, 3);
    let mut seen = std::collections::BTreeSet::new();
    let mut moved = 0;
    let mut users: Vec<(Vec<Raw>, usize)> = Vec::new();
    for user in 0..6 {
        nodes.account(&format!("user{user}"), "s3cret");
        let mut sessions: Vec<Raw> = nodes.list.iter().map(Raw::direct).collect();
        for (at, session) in sessions.iter_mut().enumerate() {
            session.bind(&format!("user{user}"), "s3cret", &format!("r{at}"));
        }
        let receivers: Vec<usize> = sessions
            .iter_mut()
            .map(|session| receiving_instance(session, &mut instances))
            .collect();
        assert!(receivers.iter().all(|receiver| *receiver == receivers[0]), "{receivers:?}");
        seen.insert(receivers[0]);
        users.push((sessions, receivers[0]));
    }
    assert!(seen.len() > 1, "all six users have the same instance");
    // an instance drains: only its users get other instances, until it serves again
    nodes.list[1].jabiru(&["component", "drain", "gw.localhost", "n0"], "");
    wait_for_state(&nodes, "n0", "draining");
    for (sessions, before) in &mut users {
        let now = receiving_instance(&mut sessions[2], &mut instances);
        assert!(now != 0 && (now == *before || *before == 0), "{before} {now}");
        moved += usize::from(now != *before);
    }
    nodes.list[2].jabiru(&["component", "undrain", "gw.localhost", "n0"], "");
    wait_for_state(&nodes, "n0", "serving");
    // an instance disconnects: only its users get other instances
    instances.remove(0);
    wait_for_components(&nodes, 2);
    for (sessions, before) in &mut users {
        let now = 1 + receiving_instance(&mut sessions[1], &mut instances);
        assert!(now == *before || *before == 0, "{before} {now}");
    }
    instances.insert(0, Component::online(&nodes.list[2], "gw.localhost/n0", "s3cret"));
    wait_for_components(&nodes, 3);
    for (sessions, before) in &mut users {
        assert_eq!(receiving_instance(&mut sessions[0], &mut instances), *before);
    }
    assert_eq!(moved, users.iter().filter(|(_, before)| *before == 0).count());
}

/// Waits until all running nodes list this many instances.
#[track_caller]
pub(crate) fn wait_for_components(nodes: &Nodes, count: usize) {
    for node in nodes.list.iter().filter(|node| node.is_running()) {
        support::wait_for("the instances are listed", || components(node).len() == count);
    }
}

#[track_caller]
pub(crate) fn wait_for_state(nodes: &Nodes, instance: &str, state: &str) {
    for node in &nodes.list {
        support::wait_for("the instance is listed with the state", || {
            components(node).iter().any(|one| one["instance"] == instance && one["state"] == state)
        });
    }
}

fn components(node: &Node) -> Vec<serde_json::Value> {
    serde_json::from_str(&node.jabiru(&["components", "--json"], "")).expect("JSON")
}

#[test]
fn instances_have_names_and_replace_each_other() {
    let nodes = Nodes::start_with(2, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    let mut slix = Slix::start();
    slix.component("g", &nodes.list[0], "gw.localhost/paris", "s3cret");
    slix.wait_for("g online");
    support::wait_for("the component's title is listed", || {
        components(&nodes.list[1]).iter().any(|one| one["title"] == "A g")
    });
    let listed = &components(&nodes.list[1])[0];
    assert_eq!((&listed["instance"], &listed["node"]), (&"paris".into(), &"n0".into()));
    let features = listed["busy"]["features"].as_array().expect("a list");
    assert!(features.contains(&"urn:xmpp:ping".into()), "{features:?}");
    romeo.send(b"<iq type='get' id='d' to='localhost'><query xmlns='http://jabber.org/protocol/disco#items'/></iq>");
    let received = romeo.read_until("</iq>");
    assert!(received.contains("<item jid='gw.localhost' name='A g'/>"), "{received}");
    let table = nodes.list[1].jabiru(&["components"], "");
    assert!(table.contains("gw.localhost  paris") && table.ends_with("1 component\n"), "{table}");
    // an instance that connects to another node with the same name replaces it
    let mut second = Component::online(&nodes.list[1], "gw.localhost/paris", "s3cret");
    assert_eq!(slix.wait_for("g stream-error"), "g stream-error conflict");
    wait_for_components(&nodes, 1);
    romeo.send(b"<message to='gw.localhost'><body>new</body></message>");
    second.read_until("<body>new</body>");
    let metrics = nodes.list[1].http("/metrics");
    assert!(metrics.contains("jabiru_component_routes 1"), "{metrics}");
}

#[test]
fn answers_reach_the_instance_that_asked() {
    simulated!();
    let nodes = Nodes::start_with(2, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    let mut far = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let mut near = Component::online(&nodes.list[1], "gw.localhost", "s3cret");
    wait_for_components(&nodes, 2);
    for (at, id) in [(0, "1"), (1, "1"), (0, "x~i0123456789abcdef")] {
        let instance = if at == 0 { &mut far } else { &mut near };
        instance.send(&format!("<iq type='get' id='{id}' from='bot@gw.localhost' to='romeo@localhost/orchard'><q xmlns='u'/></iq><iq type='get' id='{id}' from='gw.localhost' to='romeo@localhost/orchard'><last xmlns='u'/></iq>"));
        let received = romeo.read_until("<last xmlns='u'/></iq>");
        let forwarded_id = received.split(" id='").nth(1).and_then(|rest| rest.split('\'').next());
        let forwarded_id = forwarded_id.expect("an id");
        romeo.send(format!("<iq type='result' id='{forwarded_id}' to='gw.localhost'/>").as_bytes());
        let response = instance.read_until("type='result'/>");
        assert!(response.ends_with(&format!(" id='{id}' type='result'/>")), "{response}");
    }
}

#[test]
fn queued_stanzas_go_to_the_next_instance() {
    simulated!();
    let extra = format!("{CONFIG}[domain_balancing.\"gw.localhost\"]\nhold = \"10s\"\n");
    let nodes = Nodes::start_with(2, &extra);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[1]);
    romeo.bind("romeo", "r0m30", "orchard");
    for number in 0..3 {
        romeo
            .send(format!("<message to='gw.localhost'><body>{number}</body></message>").as_bytes());
    }
    romeo.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    romeo.read_until("type='result'");
    let mut first = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    for number in 0..3 {
        first.read_until(&format!("<body>{number}</body>"));
    }
    // an unanswered request also goes to the next instance
    romeo.send(b"<iq type='get' id='q' to='gw.localhost'><q xmlns='u'/></iq>");
    first.read_until("<q xmlns='u'/>");
    drop(first);
    let mut second = Component::online(&nodes.list[1], "gw.localhost", "s3cret");
    second.read_until("<q xmlns='u'/>");
    second.send("<iq type='result' id='q' from='gw.localhost' to='romeo@localhost/orchard'/>");
    romeo.read_until("id='q' type='result'");
}

#[test]
fn requests_stay_in_order_while_a_component_restarts() {
    simulated!();
    let extra = format!("{CONFIG}[domain_balancing.\"gw.localhost\"]\nhold = \"10s\"\n");
    let nodes = Nodes::start_with(1, &extra);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "orchard");
    let mut first = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    romeo.send(b"<iq type='get' id='one' to='gw.localhost'><q xmlns='u'/></iq>");
    first.read_until(" id='one'");
    first.send("</stream:stream>");
    first.read_until("</stream:stream>");
    // the unanswered request is sent again only when the component has closed its connection
    romeo.send(b"<iq type='get' id='two' to='gw.localhost'><q xmlns='u'/></iq>");
    romeo.send(b"<iq type='get' id='p' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
    romeo.read_until("type='result'");
    drop(first);
    let mut second = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let received = second.read_until(" id='two'");
    assert!(
        received.contains(" id='one'"),
        "the second request has overtaken the first: {received}"
    );
}

#[test]
fn subscription_does_not_overtake_a_message_on_a_slow_link() {
    simulated!();
    let nodes = Nodes::start_with(3, CONFIG);
    nodes.account("romeo", "r0m30");
    // in one round, his home node is the third one
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        let mut gateway = Component::online(&nodes.list[to], "gw.localhost", "s3cret");
        wait_for_components(&nodes, 1);
        let mut romeo = Raw::direct(&nodes.list[from]);
        romeo.bind("romeo", "r0m30", "orchard");
        let [one, other] = [from, to].map(|at| nodes.list[at].process().address());
        network::set_delay(one, other, Duration::from_millis(100));
        let bot = format!("to='bot{from}@gw.localhost'");
        romeo.send(
            format!("<message {bot} id='m{from}'/><presence {bot} type='subscribe'/>").as_bytes(),
        );
        let received = gateway.read_until(&format!("{bot} type='subscribe'"));
        assert!(received.contains(&format!("id='m{from}'")), "{received}");
        network::set_delay(one, other, Duration::ZERO);
        drop(gateway);
        wait_for_components(&nodes, 0);
    }
}

#[test]
fn biboumi_gateway_connects_users_of_three_nodes() {
    let extra = "[component.domains.\"irc.localhost\"]\nsecret = \"s3cret\"\n";
    let mut nodes = Nodes::start_with(3, extra);
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let irc = Irc::start(nodes.folder.path(), &nodes.list[1], "s3cret");
    wait_for_components(&nodes, 1);
    support::wait_for("the gateway's title is listed", || {
        components(&nodes.list[0])[0]["title"] == "Biboumi XMPP-IRC gateway"
    });
    let room = format!("#verona%{}@irc.localhost", irc.host);
    let join = |who: &str| {
        let muc = "http://jabber.org/protocol/muc";
        format!("<presence to='{room}/{who}'><x xmlns='{muc}'/></presence>")
    };
    let mut juliet = Raw::direct(&nodes.list[0]);
    juliet.bind("juliet", "jul13t", "balcony");
    juliet.send(join("juliet").as_bytes());
    let received = juliet.read_until("<subject");
    assert!(received.contains(&format!("from='{room}/juliet'")), "{received}");
    let mut romeo = Raw::direct(&nodes.list[2]);
    romeo.bind("romeo", "r0m30", "orchard");
    romeo.send(join("romeo").as_bytes());
    romeo.read_until("<subject");
    juliet.read_until(&format!("from='{room}/romeo'"));
    juliet.send(
        format!("<message type='groupchat' id='1' to='{room}'><body>Ay me</body></message>")
            .as_bytes(),
    );
    let received = romeo.read_until("<body>Ay me</body>");
    assert!(received.contains(&format!("from='{room}/juliet'")), "{received}");
    romeo.send(
        format!("<message type='chat' to='{room}/juliet'><body>She speaks</body></message>")
            .as_bytes(),
    );
    juliet.read_until("<body>She speaks</body>");
    // if a node is killed, its users leave the IRC channel
    nodes.list[2].kill();
    let received = juliet.read_until("type='unavailable'");
    assert!(received.contains(&format!("from='{room}/romeo'")), "{received}");
    // and so does a user who disconnects
    let mut nurse = Raw::direct(&nodes.list[1]);
    nodes.account("nurse", "nurs3");
    nurse.bind("nurse", "nurs3", "hall");
    nurse.send(join("nurse").as_bytes());
    juliet.read_until(&format!("from='{room}/nurse'"));
    drop(nurse);
    let received = juliet.read_until("type='unavailable'");
    assert!(received.contains(&format!("from='{room}/nurse'")), "{received}");
}

#[test]
fn direct_tls_and_proxy_protocol() {
    simulated!();
    let (tls, proxy) = (support::free_port(), support::free_port());
    let extra = format!(
        "[component.proxy_protocol]\nlisten = [\"127.0.0.1:{proxy}\"]\ntrusted = [\"127.0.0.0/8\"]\n{CONFIG}"
    );
    let mut nodes = Nodes::prepare(1, &extra);
    let listen = format!("[component]\ndirect_tls_listen = [\"127.0.0.1:{tls}\"]\n");
    nodes.list[0].configure("[component]\n", &listen);
    nodes.list[0].start();
    nodes.wait_until_all_agree();
    let mut raw = Raw::direct_at(([127, 0, 0, 1], tls).into());
    raw.send(component::header("gw.localhost/tls").as_bytes());
    let received = raw.read_until("'>");
    raw.send(
        format!("<handshake>{}</handshake>", component::proof(&received, "s3cret")).as_bytes(),
    );
    raw.read_until("<handshake/>");
    let mut proxied = Component::at("127.0.0.1", proxy);
    proxied.send("PROXY TCP4 192.0.2.7 192.0.2.9 4000 5347\r\n");
    proxied.send(&component::header("gw.localhost/behind"));
    proxied.prove("s3cret");
    proxied.read_until("<handshake/>");
    let listed = components(&nodes.list[0]);
    let address = |name: &str| {
        let one = listed.iter().find(|one| one["instance"] == name).expect("a listed instance");
        one["busy"]["address"].as_str().expect("an address").to_owned()
    };
    assert_eq!(address("behind"), "192.0.2.7:4000");
    assert!(address("tls").starts_with("127.0.0.1:"));
    // when a node stops, its components get a stream error
    nodes.list[0].stop();
    assert!(proxied.read_until_closed().contains("<system-shutdown "));
    assert!(raw.read_until_closed().contains("<system-shutdown "));
}

#[test]
fn presence_whose_copies_would_fill_the_queue_is_refused() {
    simulated!();
    let nodes = Nodes::start_with(1, CONFIG);
    nodes.account("romeo", "secret");
    let mut gateway = Component::online(&nodes.list[0], "gw.localhost", "s3cret");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "secret", "r");
    romeo.send(b"<presence/>");
    for number in 0..50 {
        let contact = format!("c{number}@gw.localhost");
        gateway
            .send(&format!("<presence type='subscribe' from='{contact}' to='romeo@localhost'/>"));
        romeo.read_until(&contact);
        romeo.send(format!("<presence type='subscribed' to='{contact}'/>").as_bytes());
        gateway.read_until("type='subscribed'");
    }
    let presence = |attributes: &str, text: &str, count: usize| {
        format!("<presence {attributes}><status>{}</status></presence>", text.repeat(count))
    };
    romeo.send(presence("id='large'", "a", 200_000).as_bytes());
    assert!(romeo.read_until("</presence>").contains("<policy-violation "));
    romeo.send(presence("id='small'", "b", 5_000).as_bytes());
    romeo.send(presence("type='unavailable'", "c", 200_000).as_bytes());
    let received = gateway.read_until("type='unavailable'/>");
    assert!(received.contains("bbbb") && !received.contains("aaaa") && !received.contains("cccc"));
}
