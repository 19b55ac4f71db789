//! A split in which users on both sides change the items, members and subscribers of
//! publish-subscribe nodes, and the hats of a room. Also the times of items at a node with a wrong clock,
//! and the events of a home node that is lost.

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use jabiru::xmpp::date::utc_millis;
use jabiru_simulator::{disk, seed, simulated};

use super::delay::Delay;
use super::interrupted_work::{
    GAP, ROMEO, SERVICE, add_pubsub_node, cut_off, device, expect_from_stored_item, pubsub_set,
    start, start_nodes, unavailable_device,
};
use super::net::TestNetwork;
use super::session_copies::start_in_backup_order;
use super::{run_alone, serving_node_count};
use crate::support::raw::Raw;
use crate::support::resumption::{attribute, juliet};
use crate::support::{Node, Nodes, wait_for};

const PUBSUB: &str = "http://jabber.org/protocol/pubsub";
const ROOM: &str = "hall@conference.localhost";

/// A service and an account, each with a node `news`.
const ADDRESSES: [&str; 2] = ["pubsub.localhost", "ann@localhost"];

/// A client with the text that it has received.
struct User(Raw, String);

impl User {
    fn connect(node: &Node, user: &str) -> User {
        let mut raw = Raw::direct(node);
        raw.bind(user, "secret", &node.name);
        raw.send(b"<presence/>");
        let received = raw.read_until("<presence");
        User(raw, received)
    }

    fn wait_for(&mut self, text: &str) {
        if !self.1.contains(text) {
            self.1 = self.0.read_more_until(std::mem::take(&mut self.1), text);
            assert!(self.1.contains(text), "closed before {text:?}: {}", self.1);
        }
    }

    /// Sends a request that must succeed, and returns what has arrived since.
    #[track_caller]
    fn ask(&mut self, kind: &str, to: &str, child: &str) -> String {
        let (id, start) = (format!("id='{:x}'", rand::random::<u64>()), self.1.len());
        self.0.send(format!("<iq type='{kind}' {id} to='{to}'>{child}</iq>").as_bytes());
        self.wait_for(&id);
        // the answer to a ping follows the end of that answer
        let last = format!("id='{:x}'", rand::random::<u64>());
        let ping =
            format!("<iq type='get' {last} to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
        self.0.send(ping.as_bytes());
        self.wait_for(&last);
        assert!(!self.1[start..].contains("type='error'"), "{child}: {}", &self.1[start..]);
        self.1[start..].to_owned()
    }

    /// Sends the same request to both nodes.
    #[track_caller]
    fn set(&mut self, namespace: &str, request: &str) {
        let request = format!("<pubsub xmlns='{PUBSUB}{namespace}'>{request}</pubsub>");
        ADDRESSES.iter().for_each(|to| drop(self.ask("set", to, &request)));
    }

    fn publish(&mut self, id: &str) {
        self.set(
            "",
            &format!("<publish node='news'><item id='{id}'><a xmlns='urn:a'/></item></publish>"),
        );
    }

    fn affiliate(&mut self, user: &str, affiliation: &str) {
        let entry = format!("<affiliation jid='{user}@localhost' affiliation='{affiliation}'/>");
        self.set("#owner", &format!("<affiliations node='news'>{entry}</affiliations>"));
    }

    fn hat(&mut self, command: &str, title: &str) -> String {
        let fields = [("title", title), ("uri", title), ("jid", "ann@localhost")];
        let field =
            |(var, value)| format!("<field var='hats#{var}'><value>{value}</value></field>");
        let form =
            format!("<x xmlns='jabber:x:data' type='submit'>{}</x>", fields.map(field).concat());
        let attributes = format!(
            "xmlns='http://jabber.org/protocol/commands' node='urn:xmpp:hats:commands:{command}'"
        );
        self.ask("set", ROOM, &format!("<command {attributes}>{form}</command>"))
    }
}

#[test]
fn items_members_and_hats_of_both_sides_are_merged() {
    simulated!();
    run_alone(async {
        let network = TestNetwork::build(3);
        let mut nodes = Nodes::prepare_at(network.placements(), "[archive]\nenabled = true\n");
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
        ["ann", "bob", "cyd", "eve"].iter().for_each(|user| nodes.account(user, "secret"));
        nodes.list[0].jabiru(&["room", "create", ROOM, "--owner", "ann@localhost"], "");
        let user = |at: usize, name| User::connect(&nodes.list[at], name);
        let (mut here, mut there) = (user(0, "ann"), user(2, "ann"));
        let (mut bob, mut cyd, mut eve) = (user(1, "bob"), user(2, "cyd"), user(2, "eve"));
        let field =
            |(var, value)| format!("<field var='pubsub#{var}'><value>{value}</value></field>");
        let form = [("access_model", "whitelist"), ("max_items", "10")].map(field).concat();
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{form}</x>");
        here.set("", &format!("<create node='news'/><configure>{form}</configure>"));
        here.affiliate("eve", "member");
        here.publish("retracted");
        nodes.wait_until_all_agree();

        for other in [0, 1] {
            network.cut(2, other);
            network.cut(other, 2);
        }
        let views = || [0, 1, 2].map(|at| serving_node_count(&nodes.list[at]));
        wait_for("n2 is isolated", || views() == [Some(2), Some(2), Some(1)]);
        let subscribe = |name| format!("<subscribe node='news' jid='{name}@localhost'/>");
        eve.set("", &subscribe("eve"));
        here.affiliate("eve", "outcast");
        there.set("", "<retract node='news'><item id='retracted'/></retract>");
        for (owner, reader, name) in [(&mut here, &mut bob, "bob"), (&mut there, &mut cyd, "cyd")] {
            owner.affiliate(name, "member");
            reader.set("", &subscribe(name));
            owner.publish(&format!("for-{name}"));
            reader.wait_for(&format!("<item id='for-{name}'"));
            owner.hat("create", &format!("hat-of-{name}"));
        }
        (0..3).for_each(|at| network.heal(at));
        nodes.wait_until_all_agree();

        let items = format!("<pubsub xmlns='{PUBSUB}'><items node='news'/></pubsub>");
        for (reader, owner) in [(&mut bob, &mut here), (&mut cyd, &mut there)] {
            wait_for("the changes of both sides are there", || {
                let has_both = |text: &str| text.contains("-bob") && text.contains("-cyd");
                let mut read = ADDRESSES.iter().map(|to| reader.ask("get", to, &items));
                read.all(|it| has_both(&it) && !it.contains("<item id='retracted'"))
                    && has_both(&owner.hat("list", ""))
            });
        }
        for (to, id) in ADDRESSES.iter().zip(["of-service", "of-account"]) {
            let item = format!("<item id='{id}'><a xmlns='urn:a'/></item>");
            there.ask(
                "set",
                to,
                &format!("<pubsub xmlns='{PUBSUB}'><publish node='news'>{item}</publish></pubsub>"),
            );
            [&mut bob, &mut cyd].iter_mut().for_each(|it| it.wait_for(&format!("<item id='{id}'")));
        }
        there.0.send(b"<message type='chat' to='eve@localhost'><body>end</body></message>");
        eve.wait_for("<body>end</body>");
        assert!(!eve.1.contains("<item id='of-"), "banned on the other side: {}", eve.1);
    });
}

/// The subscriber has no stream management, so only the other side's node keeps the events.
#[test]
fn events_that_have_waited_for_the_end_of_a_split_have_their_time() {
    simulated!();
    let (network, nodes) = start_nodes(3);
    ["ann", "bob"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut ann = User::connect(&nodes.list[0], "ann");
    let mut bob = User::connect(&nodes.list[2], "bob");
    let open = "<field var='pubsub#access_model'><value>open</value></field>";
    let form = format!("<x xmlns='jabber:x:data' type='submit'>{open}</x>");
    ann.set("", &format!("<create node='news'/><configure>{form}</configure>"));
    bob.set("", "<subscribe node='news' jid='bob@localhost'/>");
    cut_off(&network, 2, &[0, 1]);
    nodes.wait_until_those_agree(&[0, 1]);
    nodes.wait_until_those_agree(&[2]);
    let begin = utc_millis(SystemTime::now());
    for nick in ["first", "second"] {
        let item = format!("<item id='current'><nick xmlns='urn:a'>{nick}</nick></item>");
        ann.set("", &format!("<publish node='news'>{item}</publish>"));
    }
    let end = utc_millis(SystemTime::now() + GAP);
    sleep(20 * GAP);

    (0..3).for_each(|at| network.heal(at));
    wait_for("the events of the service and of the account have come", || {
        bob.1 += &bob.0.read_available();
        let has_second = |from: &&str| {
            let mut events = bob.1.split("<message");
            events.any(|event| {
                event.contains(&format!("from='{from}'")) && event.contains(">second<")
            })
        };
        bob.1.matches(">first<").count() == 2 && ADDRESSES.iter().all(has_second)
    });
    for sender in ADDRESSES.map(|address| format!("from='{address}'")) {
        let is_event = |message: &&str| message.contains("</nick>") && message.contains(&sender);
        let events = Vec::from_iter(bob.1.split("<message").filter(is_event));
        // catching up also sends the present item, which needs no stamp
        for replaced in events.iter().filter(|event| event.contains(">first<")) {
            assert!(replaced.contains("<delay "), "{replaced}");
            assert!((&begin..=&end).contains(&&attribute(replaced, " stamp")), "{replaced}");
        }
        assert!(events.last().is_some_and(|event| event.contains(">second<")), "{events:?}");
    }
}

#[test]
fn pep_item_does_not_expire_early_if_the_clock_of_its_home_node_is_behind() {
    simulated!();
    const ACCOUNT: &str = "juliet@localhost";
    let (_network, nodes, [home, ..]) = start(ACCOUNT, "");
    let mut juliet = User(juliet(&nodes, home), String::new());
    nodes.list[home].process().shift_clock(-120_000);
    // the nodes compare their clocks meanwhile
    sleep(Duration::from_secs(3));
    let request = |content: &str| format!("<pubsub xmlns='{PUBSUB}'>{content}</pubsub>");
    let publication = format!(
        "<publish node='news'><item id='1'><entry xmlns='urn:example'/></item></publish>\
         <publish-options><x xmlns='jabber:x:data' type='submit'><field var='FORM_TYPE'>\
         <value>{PUBSUB}#publish-options</value></field><field var='pubsub#item_expire'>\
         <value>60</value></field></x></publish-options>"
    );
    juliet.ask("set", ACCOUNT, &request(&publication));
    let items = juliet.ask("get", ACCOUNT, &request("<items node='news'/>"));
    assert!(items.contains("<entry "), "{items}");
}

/// Only the third node gets the item from the home node. With odd seeds, the client resumes there later.
#[test]
fn event_outlives_its_home_node_although_the_node_of_the_session_lacks_the_item() {
    simulated!(0..2);
    let (network, mut nodes, [home, own, third]) = start("pubsub.localhost/news", "");
    add_pubsub_node(&nodes.list[home], "news");
    let mut juliet = juliet(&nodes, home);
    let mut publish = |id: &str| {
        let item = format!("<item id='{id}'><entry xmlns='urn:example'>{id} item</entry></item>");
        let request = format!("<publish node='news'>{item}</publish>");
        juliet.send(pubsub_set(id, SERVICE, &request).as_bytes());
        let answer = juliet.read_until(&format!("<item id='{id}'"));
        assert!(!answer.contains("type='error'"), "{answer}");
    };
    let mut phone = device(&nodes, own, "phone");
    let subscribe = format!("<subscribe node='news' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    phone.read_until("id='follow'");
    // a change does not wait for a node that has recently been late
    disk::hang_syncs(&nodes.list[own].folder, true);
    publish("early");
    phone.read_until("early item");
    disk::hang_syncs(&nodes.list[own].folder, false);
    sleep(GAP);

    network.cut(home, own);
    publish("last");
    nodes.list[home].kill();
    if seed() % 2 == 1 {
        nodes.wait_until_those_agree(&[own, third]);
        let answer = phone.resume(&nodes, third);
        assert!(answer.starts_with("<resumed"), "{answer}");
    }
    expect_from_stored_item(&mut phone, "last item");
}

/// The first publication waits at the frozen home node, and is repeated at the next one.
#[test]
fn request_that_has_waited_for_a_frozen_home_node_is_not_carried_out_again() {
    simulated!(0..2);
    let (_network, nodes, [home, own, _]) = start("pubsub.localhost/news", "");
    add_pubsub_node(&nodes.list[home], "news");
    let mut juliet = User(juliet(&nodes, own), String::new());
    nodes.wait_until_all_agree();
    nodes.list[home].signal("-STOP");
    for id in ["first", "second"] {
        let item = format!("<item id='current'><entry xmlns='urn:example'>{id}</entry></item>");
        let request = format!("<publish node='news'>{item}</publish>");
        juliet.0.send(pubsub_set(id, SERVICE, &request).as_bytes());
        juliet.wait_for(&format!("id='{id}'"));
    }
    nodes.list[home].signal("-CONT");
    nodes.wait_until_all_agree();

    let request = format!("<pubsub xmlns='{PUBSUB}'><items node='news'/></pubsub>");
    let items = juliet.ask("get", SERVICE, &request);
    assert!(items.contains(">second</entry>"), "{items}");
    assert_eq!(juliet.1.matches("id='first'").count(), 1, "{}", juliet.1);
    assert!(!juliet.1.contains("type='error'"), "{}", juliet.1);
}

/// The adopted session is the later one of its address, but lacks the presence. Items are published until
/// after its merge with the original.
#[test]
fn events_reach_a_session_that_has_become_available_during_its_fork() {
    simulated!(3..6);
    const ITEMS: usize = 30;
    let (hosts, nodes, [own, backup, third]) = start_in_backup_order();
    let name = format!("news-{}", seed());
    add_pubsub_node(&nodes.list[own], &name);
    let mut juliet = juliet(&nodes, third);
    let mut phone = unavailable_device(&nodes, own, "phone");
    let subscribe = format!("<subscribe node='{name}' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    phone.read_until("id='follow'");
    sleep(GAP);
    cut_off(&hosts, backup, &[own, third]);
    wait_for("it is adopted", || nodes.list[backup].log().contains("adopted sessions"));
    phone.raw.send(b"<presence/>");
    phone.read_until("<presence");
    [own, backup, third].into_iter().for_each(|at| hosts.heal(at));
    let _delay = Delay::begin(&hosts, 3, GAP / 4, Duration::ZERO);
    for number in 0..ITEMS {
        let item = format!("<item id='item-{number}'><entry xmlns='urn:example'/></item>");
        let publish = format!("<publish node='{name}'>{item}</publish>");
        juliet.send(pubsub_set(&format!("set-{number}"), SERVICE, &publish).as_bytes());
        juliet.read_until(&format!("id='set-{number}'"));
    }
    nodes.wait_until_all_agree();
    let events = Vec::from_iter((0..ITEMS).map(|number| format!("id='item-{number}'")));
    phone.read_until(&events[ITEMS - 1]);
    let missing = Vec::from_iter(events.iter().filter(|id| !phone.received.contains(*id)));
    assert!(missing.is_empty(), "{missing:?}");
}

/// The first publication has reached the home node, and waits there behind another one for the disks.
#[test]
fn request_in_the_queue_of_a_frozen_home_node_is_not_carried_out_again() {
    simulated!(0..4);
    let (_network, nodes, [home, own, _]) = start("pubsub.localhost/news", "");
    add_pubsub_node(&nodes.list[home], "news");
    let mut other = Raw::direct(&nodes.list[own]);
    other.bind("juliet", "jul13t", "other");
    let mut juliet = User(juliet(&nodes, own), String::new());
    nodes.wait_until_all_agree();
    let publication = |id: &str, item: &str| {
        let item = format!("<item id='{item}'><entry xmlns='urn:example'>{id}</entry></item>");
        pubsub_set(id, SERVICE, &format!("<publish node='news'>{item}</publish>"))
    };
    for node in &nodes.list {
        disk::set_sync_time(node.folder.join("data"), Duration::from_millis(100));
    }
    other.send(publication("ahead", "other").as_bytes());
    // virtual time, in which a request reaches the home node
    sleep(Duration::from_millis(20));
    juliet.0.send(publication("first", "current").as_bytes());
    sleep(Duration::from_millis(20));
    nodes.list[home].signal("-STOP");
    juliet.wait_for("id='first'");
    juliet.0.send(publication("second", "current").as_bytes());
    juliet.wait_for("id='second'");
    nodes.list[home].signal("-CONT");
    nodes.wait_until_all_agree();

    let request = format!("<pubsub xmlns='{PUBSUB}'><items node='news'/></pubsub>");
    let items = juliet.ask("get", SERVICE, &request);
    assert!(items.contains(">second</entry>"), "{items}");
    assert_eq!(juliet.1.matches("id='first'").count(), 1, "{}", juliet.1);
}
