//! A chat room is changed on both sides of a split. Afterwards, the bans and settings of both sides
//! hold.

use jabiru::cluster::home_node::home_node;
use jabiru::cluster::node::NodeName;

use super::net::TestNetwork;
use super::scenario::seen;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Node, Nodes, wait_for};

/// The owner of all rooms, connected to one node.
struct Owner {
    raw: Raw,
    asked: usize,
}

impl Owner {
    fn at(node: &Node, resource: &str) -> Owner {
        let mut raw = Raw::direct(node);
        raw.bind("ann", "secret", resource);
        Owner { raw, asked: 0 }
    }

    fn enter(&mut self, room: &str, nick: &str) {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        self.raw.say(format!("<presence to='{room}/{nick}'>{x}</presence>").as_bytes());
        self.raw.hear("<subject");
    }

    /// Sends a request, and returns the whole answer.
    fn ask(&mut self, kind: &str, room: &str, ns: &str, content: &str) -> String {
        self.asked += 1;
        let id = format!("request{}", self.asked);
        let query = format!("<query xmlns='http://jabber.org/protocol/muc#{ns}'>{content}</query>");
        self.raw.say(format!("<iq type='{kind}' id='{id}' to='{room}'>{query}</iq>").as_bytes());
        // the answer to the ping comes after all earlier ones
        let ping = "<iq type='get' id='last' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>";
        let heard = self.raw.hear(&format!("id='{id}'"));
        self.raw.say(ping.as_bytes());
        heard + &self.raw.hear("id='last'")
    }

    fn configure(&mut self, room: &str, field: &str, value: &str) {
        let field = format!("<field var='muc#roomconfig_{field}'><value>{value}</value></field>");
        self.ask(
            "set",
            room,
            "owner",
            &format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>"),
        );
    }

    fn ban(&mut self, room: &str, user: &str) {
        let item = format!("<item jid='{user}@{DOMAIN}' affiliation='outcast'/>");
        self.ask("set", room, "admin", &item);
    }

    fn has_all(&mut self, room: &str) -> bool {
        let banned = self.ask("get", room, "admin", "<item affiliation='outcast'/>");
        let form = self.ask("get", room, "owner", "");
        ["zed", "eve", "bob"].iter().all(|user| banned.contains(&format!("{user}@{DOMAIN}")))
            && form.contains("<value>Hall</value>")
            && form.contains("<value>tea</value>")
    }
}

/// The name of a room whose home node is the first of these nodes, or the second when the first is
/// lost.
fn room_through(order: [usize; 2], nodes: &Nodes, kind: &str) -> String {
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let is_there = |room: &String| {
        let first = home_node(room.as_bytes(), &names);
        let next = home_node(room.as_bytes(), names.iter().filter(|name| Some(*name) != first));
        [first, next] == order.map(|at| names.get(at))
    };
    let mut rooms = (0..).map(|number| format!("{kind}{number}@conference.{DOMAIN}"));
    rooms.find(is_there).expect("one of them is there")
}

/// One of three nodes is cut off. It was the home node of a room, its backup node, or neither.
pub fn bans_and_settings() {
    let network = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(network.places(), "");
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_it_serves);
    nodes.wait_until_all_agree();
    nodes.account("ann", "secret");
    let mut here = Owner::at(&nodes.list[0], "here");
    let mut there = Owner::at(&nodes.list[2], "there");
    let mut rooms: Vec<String> =
        [[0, 1], [0, 2], [2, 0]].map(|order| room_through(order, &nodes, "kept")).into();
    // a room that is not persistent is unknown on the other side, which creates another one
    rooms.push(room_through([0, 2], &nodes, "passing"));
    for room in &rooms {
        here.enter(room, "here");
        here.configure(room, "persistentroom", if room.starts_with("kept") { "1" } else { "0" });
        there.enter(room, "there");
    }
    for other in [0, 1] {
        network.cut(2, other);
        network.cut(other, 2);
    }
    // no node has noticed the split yet
    rooms.iter().for_each(|room| here.ban(room, "zed"));
    let views = |nodes: &Nodes| [0, 1, 2].map(|at| seen(&nodes.list[at]));
    wait_for("one is alone", || views(&nodes) == [Some(2), Some(2), Some(1)]);
    for room in &rooms {
        here.ban(room, "eve");
        there.configure(room, "roomdesc", "tea");
        here.configure(room, "roomname", "Hall");
        there.ban(room, "bob");
    }
    (0..3).for_each(|at| network.mend(at));
    nodes.wait_until_all_agree();
    for room in &rooms {
        for owner in [&mut here, &mut there] {
            wait_for(&format!("{room} has what both sides have changed"), || owner.has_all(room));
        }
    }
}
