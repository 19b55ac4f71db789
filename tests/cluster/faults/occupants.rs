//! What the occupants of rooms are told when the last of three nodes is cut off and comes back. It is the
//! home node of one room, the backup node of another, and has no copy of a third.

use jabiru_simulator::simulated;

use super::net::TestNetwork;
use super::rooms::room_with_home_nodes;
use super::run_alone;
use super::scenario::serving_node_count;
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

const MUC: &str = "http://jabber.org/protocol/muc";

/// With these accounts, each node is the backup node of some session.
const USERS: [&str; 6] = ["ann", "bob", "cyd", "dan", "eve", "fay"];

struct Site {
    nodes: Nodes,
    network: TestNetwork,
    rooms: [String; 3],
}

/// A client that can resume its stream, with all that it has received.
struct Client {
    raw: Raw,
    received: String,
}

impl Client {
    fn wait_for(&mut self, text: &str) {
        if !self.received.contains(text) {
            self.received = self.raw.read_more_until(std::mem::take(&mut self.received), text);
        }
    }

    /// Sends a request to a room, and waits for the answer.
    fn ask(&mut self, room: &str, kind: &str, child: &str) {
        let id = format!("id='{:x}'", rand::random::<u64>());
        self.raw.send(format!("<iq type='{kind}' {id} to='{room}'>{child}</iq>").as_bytes());
        self.wait_for(&id);
    }

    /// Reads all that a room has sent so far.
    fn catch_up(&mut self, room: &str) {
        self.ask(room, "get", "<query xmlns='http://jabber.org/protocol/disco#info'/>");
    }

    /// The nicknames that the client shows in a room.
    fn occupants(&mut self, room: &str) -> Vec<&'static str> {
        self.catch_up(room);
        let is_shown = |nick: &&str| {
            let start = format!("presence from='{room}/{nick}'");
            let latest = self.received.rsplit('<').find(|tag| tag.starts_with(&start));
            latest.is_some_and(|tag| !tag.contains("type="))
        };
        USERS.into_iter().filter(is_shown).collect()
    }
}

impl Site {
    fn start() -> Self {
        let network = TestNetwork::build(3);
        let mut nodes = Nodes::prepare_at(network.placements(), "");
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
        USERS.iter().for_each(|user| nodes.account(user, "secret"));
        let rooms =
            [[2, 0], [0, 2], [0, 1]].map(|order| room_with_home_nodes(order, &nodes, "hall"));
        Self { nodes, network, rooms }
    }

    fn enter(&self, user: &str, at: usize, rooms: &[String]) -> Client {
        let mut client = Client { raw: Raw::direct(&self.nodes.list[at]), received: String::new() };
        client.raw.bind(user, "secret", "pc");
        client.raw.send(b"<enable xmlns='urn:xmpp:sm:3' resume='true'/>");
        for room in rooms {
            let presence = format!("<presence to='{room}/{user}'><x xmlns='{MUC}'/></presence>");
            client.raw.send(presence.as_bytes());
            client.wait_for(&format!("from='{room}/{user}'"));
            if user == USERS[0] {
                let form = "<x xmlns='jabber:x:data' type='submit'/>";
                client.ask(room, "set", &format!("<query xmlns='{MUC}#owner'>{form}</query>"));
            }
        }
        client
    }

    fn cut_off(&self) {
        self.nodes.wait_until_all_agree();
        for other in [0, 1] {
            self.network.cut(2, other);
            self.network.cut(other, 2);
        }
        let views = || [0, 1, 2].map(|at| serving_node_count(&self.nodes.list[at]));
        wait_for("n2 is isolated", || views() == [Some(2), Some(2), Some(1)]);
    }

    fn heal(&self) {
        (0..3).for_each(|at| self.network.heal(at));
        self.nodes.wait_until_all_agree();
    }

    fn wait_for_rooms(&self, count: u32) {
        let open =
            || self.nodes.list.iter().map(|node| node.metric("jabiru_muc_rooms")).sum::<f64>();
        wait_for(&format!("{count} rooms are open"), || open() == f64::from(count));
    }
}

#[test]
fn occupants_see_no_exit_because_of_a_node_without_clients() {
    simulated!(0..3);
    run_alone(async {
        let site = Site::start();
        let mut clients = USERS.map(|user| site.enter(user, 1, &site.rooms));
        site.cut_off();
        site.wait_for_rooms(5);
        site.heal();
        site.wait_for_rooms(3);
        for client in &mut clients {
            for room in &site.rooms {
                assert_eq!(client.occupants(room), USERS, "{room}");
            }
            assert!(!client.received.contains("unavailable"), "{}", client.received);
        }
    });
}

#[test]
fn entries_and_exits_on_both_sides_of_a_split_hold_and_leave_no_room_behind() {
    simulated!(0..3);
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[..2];
        let enter = |(user, at)| site.enter(user, at, rooms);
        let staying = [("ann", 0), ("bob", 2)].map(enter);
        let mut leaving = [("cyd", 0), ("dan", 2)].map(|place| (place.0, enter(place)));
        site.cut_off();
        for (user, client) in &mut leaving {
            for room in rooms {
                let exit = format!("<presence to='{room}/{user}' type='unavailable'/>");
                client.raw.send(exit.as_bytes());
                assert!(!client.occupants(room).contains(user));
            }
        }
        let newcomers = [("eve", 1), ("fay", 2)].map(enter);
        site.heal();
        let mut clients = Vec::from_iter(staying.into_iter().chain(newcomers));
        wait_for("all list those who are in the rooms", || {
            clients.iter_mut().all(|client| {
                rooms.iter().all(|room| client.occupants(room) == ["ann", "bob", "eve", "fay"])
            })
        });
        for (user, client) in &mut leaving {
            assert!(rooms.iter().all(|room| !client.occupants(room).contains(user)), "{user}");
        }
        clients.iter_mut().for_each(|client| client.raw.send(b"</stream:stream>"));
        site.wait_for_rooms(0);
    });
}
