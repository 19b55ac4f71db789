//! A node that is behind lets new input and new connections wait, and loses none of the waiting messages.

use std::path::PathBuf;

use jabiru_host::fs;
use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

const SM: &str = "xmlns='urn:xmpp:sm:3'";

/// Far more reads than a node has turns.
const READS_MAX: usize = 10_000;

/// A node that can be made to fall behind, with Romeo and Juliet online.
struct Scene {
    nodes: Nodes,
    rule: PathBuf,
    romeo: Raw,
    juliet: Raw,
    received_by_juliet: String,
}

fn text(id: &str) -> String {
    format!("<message type='chat' to='juliet@localhost/r' id='{id}'><body>hello</body></message>")
}

fn waiting_count(node: &Node) -> usize {
    node.metric("jabiru_waiting{where=\"clients\"}") as usize
}

fn online(node: &Node, user: &str) -> Raw {
    let mut raw = Raw::plain(node);
    raw.scram(user, "secret", "r");
    raw
}

impl Scene {
    /// Starts `count` nodes. Only the first has clients, and can fall behind.
    fn start(count: usize) -> Self {
        let mut nodes = Nodes::prepare(count, "[c2s.per_account]\nstanzas_per_second_max = 0\n");
        let rule = nodes.folder.path().join("fault");
        nodes.list[0].placement.set("JABIRU_FAULT", &format!("turns:@{}", rule.display()));
        for node in &mut nodes.list {
            node.configure("[c2s]\n", "[c2s]\nrequire_tls = false\n");
            node.start();
        }
        nodes.wait_until_all_agree();
        for user in ["romeo", "juliet", "nurse"] {
            nodes.account(user, "secret");
        }
        let [romeo, juliet] = ["romeo", "juliet"].map(|user| online(&nodes.list[0], user));
        Self { nodes, rule, romeo, juliet, received_by_juliet: String::new() }
    }

    fn node(&self) -> &Node {
        &self.nodes.list[0]
    }

    fn juliet_has(&mut self, id: &str) -> bool {
        self.received_by_juliet += &self.juliet.read_available();
        self.received_by_juliet.contains(&format!("id='{id}'"))
    }

    /// The ids of the messages that Juliet has, once she has `last`.
    fn ids_up_to(&mut self, last: &str) -> Vec<String> {
        wait_for("the last text arrives", || self.juliet_has(last));
        let messages = self.received_by_juliet.split("<message").skip(1);
        let ids = messages.filter_map(|message| message.split_once(" id='")?.1.split('\'').next());
        ids.map(str::to_owned).collect()
    }

    /// Keeps the node from getting its turns back, and lets Romeo write until a text of his waits. Returns
    /// the number of that text.
    fn use_all_turns(&mut self) -> usize {
        fs::write(&self.rule, "slow:1000000").expect("writable");
        let waits = |number: &usize| {
            let id = format!("m{number}");
            self.romeo.send(text(&id).as_bytes());
            wait_for("the text arrives or waits", || {
                self.juliet_has(&id) || waiting_count(self.node()) == 1
            });
            !self.juliet_has(&id)
        };
        (0..READS_MAX).find(waits).expect("the node takes all input, however far behind it is")
    }

    fn catch_up(&self) {
        fs::write(&self.rule, "").expect("writable");
    }
}

#[test]
fn stanzas_wait_unconfirmed_while_the_node_is_behind_and_then_arrive_in_order() {
    simulated!();
    let mut scene = Scene::start(1);
    let first_waiting = scene.use_all_turns();
    let mut expected = Vec::from_iter((0..=first_waiting).map(|number| format!("m{number}")));
    // more than the node reads ahead
    for number in 0..200 {
        expected.push(format!("later{number}"));
        scene.romeo.send(text(&format!("later{number}")).as_bytes());
    }

    // a client that waits learns that its connection works, but is not told that its stanza is safe
    scene.juliet.send(format!("<enable {SM}/><presence/><r {SM}/>").as_bytes());
    let answer = scene.juliet.read_until("<a ");
    let answer = scene.juliet.read_more_until(answer, "h='0'");
    assert!(!answer.contains("<presence") && !answer.contains("<message"), "{answer}");

    scene.catch_up();
    assert_eq!(scene.ids_up_to("later199"), expected);
    wait_for("nobody waits", || waiting_count(scene.node()) == 0);
}

#[test]
fn messages_that_wait_outlive_their_connection_and_their_session() {
    simulated!();
    let mut scene = Scene::start(1);
    let mut nurse = online(scene.node(), "nurse");
    let first_waiting = scene.use_all_turns();
    nurse.send(text("farewell").as_bytes());
    wait_for("her text waits", || waiting_count(scene.node()) == 2);
    nurse.send((text("adieu") + "</stream:stream>").as_bytes());
    drop(nurse);
    scene.node().jabiru(&["kick", "romeo@localhost"], "");

    scene.catch_up();
    wait_for("his text arrives", || scene.juliet_has(&format!("m{first_waiting}")));
    let mut hers = scene.ids_up_to("adieu");
    hers.retain(|id| !id.starts_with('m'));
    assert_eq!(hers, ["farewell", "adieu"]);
}

#[test]
fn stopping_node_routes_the_waiting_message_of_a_client_that_has_logged_out() {
    simulated!();
    let mut scene = Scene::start(2);
    let mut nurse = online(scene.node(), "nurse");
    nurse.send(format!("<enable {SM} resume='true'/>").as_bytes());
    nurse.read_until("<enabled");
    scene.use_all_turns();
    nurse.send((text("farewell") + "</stream:stream>").as_bytes());
    wait_for("her text waits", || waiting_count(scene.node()) == 2);
    scene.juliet.send(b"</stream:stream>");
    scene.juliet.read_until_closed();

    scene.nodes.list[0].stop();
    scene.juliet = online(&scene.nodes.list[1], "juliet");
    scene.juliet.send(b"<presence/>");
    scene.juliet.read_until("id='farewell'");
}

#[test]
fn acknowledgement_with_the_prefix_of_a_stanza_does_not_keep_a_session() {
    simulated!();
    let mut scene = Scene::start(1);
    let mut nurse = online(scene.node(), "nurse");
    nurse.send(format!("<enable {SM}/>").as_bytes());
    nurse.read_until("<enabled");
    scene.use_all_turns();
    nurse.send(b"<iq:a xmlns:iq='urn:xmpp:sm:3' h='0'/></stream:stream>");
    wait_for("it waits", || waiting_count(scene.node()) == 2);
    scene.catch_up();
    nurse.read_until("</stream:stream>");
}

#[test]
fn new_connection_waits_for_a_limited_time() {
    simulated!();
    let mut scene = Scene::start(1);
    scene.use_all_turns();
    let mut first = Raw::plain(scene.node());
    wait_for("the connection waits", || waiting_count(scene.node()) == 2);
    first.clear_timeout();
    assert_eq!(first.read_until_closed(), "");
    assert_eq!(scene.node().metric("jabiru_c2s_refused_total{reason=\"overload\"}"), 1.0);

    let mut second = Raw::plain(scene.node());
    wait_for("the next connection waits", || waiting_count(scene.node()) == 2);
    scene.catch_up();
    second.scram("nurse", "secret", "r");
    assert_eq!(waiting_count(scene.node()), 0);
}
