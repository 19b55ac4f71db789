//! What the occupants of rooms are told when the last of three nodes is cut off and comes back. It is the
//! home node of one room, the backup node of another, and has no copy of a third.

use std::time::Duration;

use jabiru_host::fs;
use jabiru_simulator::{disk, network, seed, simulated};

use super::net::TestNetwork;
use super::rooms::room_with_home_nodes;
use super::{run_alone, serving_node_count};
use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

pub(super) const MUC: &str = "http://jabber.org/protocol/muc";
pub(super) const RESUMABLE: &str = "<enable xmlns='urn:xmpp:sm:3' resume='true'/>";
const PASSWORD: [(&str, &str); 2] = [("passwordprotectedroom", "1"), ("roomsecret", "word")];

/// With these accounts, each node is the backup node of some session.
const USERS: [&str; 6] = ["ann", "bob", "cyd", "dan", "eve", "fay"];

pub(super) struct Site {
    pub(super) nodes: Nodes,
    pub(super) network: TestNetwork,
    pub(super) rooms: [String; 3],
}

/// A client, with all that it has received.
pub(super) struct Client {
    pub(super) raw: Raw,
    pub(super) received: String,
}

impl Client {
    #[track_caller]
    pub(super) fn wait_for(&mut self, text: &str) {
        if !self.received.contains(text) {
            self.received = self.raw.read_more_until(std::mem::take(&mut self.received), text);
            assert!(self.received.contains(text), "closed before {text:?}: {}", self.received);
        }
    }

    /// Sends a request to a room, and waits for the answer.
    pub(super) fn ask(&mut self, room: &str, kind: &str, child: &str) {
        let id = format!("id='{:x}'", rand::random::<u64>());
        self.raw.send(format!("<iq type='{kind}' {id} to='{room}'>{child}</iq>").as_bytes());
        self.wait_for(&id);
    }

    pub(super) fn say(&mut self, room: &str, text: &str) {
        let message =
            format!("<message to='{room}' type='groupchat'><body>{text}</body></message>");
        self.raw.send(message.as_bytes());
    }

    pub(super) fn configure(&mut self, room: &str, fields: &[(&str, &str)]) {
        let field = |(name, value): &(&str, &str)| {
            format!("<field var='muc#roomconfig_{name}'><value>{value}</value></field>")
        };
        let fields: String = fields.iter().map(field).collect();
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{fields}</x>");
        self.ask(room, "set", &format!("<query xmlns='{MUC}#owner'>{form}</query>"));
    }

    /// For each presence that has come from an address, whether it was available.
    pub(super) fn presence_of(&self, from: &str) -> Vec<bool> {
        let from = format!(" from='{from}'");
        let tags = self
            .received
            .split('<')
            .filter(|tag| tag.starts_with("presence") && tag.contains(&from));
        tags.map(|tag| !tag.contains("type=")).collect()
    }

    /// Reads all that a room has sent so far.
    fn catch_up(&mut self, room: &str) {
        self.ask(room, "get", "<query xmlns='http://jabber.org/protocol/disco#info'/>");
    }

    /// The nicknames that the client shows in a room.
    pub(super) fn occupants(&mut self, room: &str) -> Vec<&'static str> {
        self.catch_up(room);
        let is_shown =
            |nick: &&str| self.presence_of(&format!("{room}/{nick}")).pop() == Some(true);
        USERS.into_iter().filter(is_shown).collect()
    }
}

impl Site {
    pub(super) fn start() -> Self {
        Self::start_with_fault("")
    }

    /// The last node gets this value of `JABIRU_FAULT`.
    pub(super) fn start_with_fault(fault: &str) -> Self {
        Self::start_with_variable("JABIRU_FAULT", fault)
    }

    /// The last node gets this environment variable.
    pub(super) fn start_with_variable(name: &str, value: &str) -> Self {
        let network = TestNetwork::build(3);
        let mut nodes = Nodes::prepare_at(network.placements(), "");
        nodes.list[2].placement.set(name, value);
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
        USERS.iter().for_each(|user| nodes.account(user, "secret"));
        let rooms =
            [[2, 0], [0, 2], [0, 1]].map(|order| room_with_home_nodes(order, &nodes, "hall"));
        Self { nodes, network, rooms }
    }

    fn enter(&self, user: &str, at: usize, rooms: &[String]) -> Client {
        self.enter_with(RESUMABLE, user, at, rooms)
    }

    /// The client sends `first` before it enters.
    pub(super) fn enter_with(
        &self,
        first: &str,
        user: &str,
        at: usize,
        rooms: &[String],
    ) -> Client {
        let mut client = Client { raw: Raw::direct(&self.nodes.list[at]), received: String::new() };
        client.raw.bind(user, "secret", "pc");
        client.raw.send(first.as_bytes());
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

    pub(super) fn cut_off(&self) {
        self.nodes.wait_until_all_agree();
        self.cut_off_at_once();
    }

    fn cut_off_at_once(&self) {
        for other in [0, 1] {
            self.network.cut(2, other);
            self.network.cut(other, 2);
        }
        let views = || [0, 1, 2].map(|at| serving_node_count(&self.nodes.list[at]));
        wait_for("n2 is isolated", || views() == [Some(2), Some(2), Some(1)]);
    }

    pub(super) fn heal(&self) {
        (0..3).for_each(|at| self.network.heal(at));
        self.nodes.wait_until_all_agree();
    }

    pub(super) fn wait_for_rooms(&self, count: u32) {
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
        for (client, leaver) in clients.iter().zip(["cyd", "dan"]) {
            for room in rooms {
                let shown = client.presence_of(&format!("{room}/{leaver}"));
                assert!(!shown.windows(2).any(|pair| pair == [false, true]), "{leaver}: {shown:?}");
            }
        }
        clients.iter_mut().for_each(|client| client.raw.send(b"</stream:stream>"));
        site.wait_for_rooms(0);
    });
}

#[test]
fn occupant_who_logs_in_again_on_the_other_side_stays_when_the_former_session_ends() {
    simulated!(0..6);
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[..2];
        let mut former =
            [("ann", 0), ("bob", 1), ("cyd", 2)].map(|(user, at)| site.enter(user, at, rooms));
        let _staying = [("dan", 0), ("eve", 2)].map(|(user, at)| site.enter(user, at, rooms));
        site.cut_off();
        let mut later =
            [("ann", 2), ("bob", 2), ("cyd", 1)].map(|(user, at)| site.enter(user, at, rooms));
        site.heal();
        former.iter_mut().for_each(|client| client.wait_for("<conflict"));
        site.wait_for_rooms(2);
        for (client, user) in later.iter_mut().zip(USERS) {
            for room in rooms {
                wait_for("all are listed", || client.occupants(room) == USERS[..5]);
                client.say(room, &format!("{user} in {room}"));
                client.wait_for(&format!(">{user} in {room}<"));
            }
            assert!(!client.received.contains("not in the room"), "{}", client.received);
        }
    });
}

/// The exit of the replaced session is still on its way to the room.
#[test]
fn new_login_gets_nothing_of_a_room_before_it_enters() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let (rooms, room) = (&site.rooms[2..], &site.rooms[2]);
        let mut ann = site.enter("ann", 0, rooms);
        let _former = site.enter_with("", "bob", 2, rooms);
        site.nodes.wait_until_all_agree();
        let hosts = [0, 2].map(|at| site.network.host(at).into());
        network::set_delay(hosts[1], hosts[0], Duration::from_millis(250));
        let mut bob = site.enter_with("", "bob", usize::from(seed() % 2 == 1), &[]);
        bob.catch_up(room);
        ann.raw
            .send(format!("<presence to='{room}/ann'><status>out</status></presence>").as_bytes());
        ann.say(room, "too early");
        ann.wait_for("too early");
        bob.catch_up(room);
        assert!(!bob.received.contains(&format!("{room}/ann")), "{}", bob.received);
    });
}

/// What the former session leaves of the room's messages is routed again, and finds no session. For seeds
/// 2 and 3, its node cannot read the account then.
#[test]
fn new_login_stays_in_a_room_although_its_former_session_has_left_a_message() {
    simulated!(0..4);
    run_alone(async {
        let mut site = Site::start();
        let rule = site.nodes.list[2].folder.join("unreadable");
        let unreadable = if seed() % 4 < 2 { "" } else { "bob@localhost:1000000" };
        if !unreadable.is_empty() {
            let node = &mut site.nodes.list[2];
            node.stop();
            node.placement.set("JABIRU_FAULT", &format!("read:@{}", rule.display()));
            node.start();
            site.nodes.wait_until_all_agree();
        }
        let (rooms, room) = (&site.rooms[2..], &site.rooms[2]);
        let mut ann = site.enter_with("", "ann", 2, rooms);
        let mut former = site.enter_with("<enable xmlns='urn:xmpp:sm:3'/>", "bob", 2, rooms);
        ann.say(room, "unacknowledged");
        former.wait_for("unacknowledged</body>");
        site.nodes.wait_until_all_agree();
        let hosts = [0, 2].map(|at| site.network.host(at).into());
        network::set_delay(hosts[1], hosts[0], Duration::from_millis(250));
        fs::write(&rule, unreadable).expect("writable");
        former.raw.send(b"</stream:stream>");
        former.raw.read_until_closed();
        fs::write(&rule, "").expect("writable");
        let mut bob = site.enter_with("", "bob", 0, rooms);
        ann.say(room, "later");
        let ends = ["later</body>", "code='333'"];
        let received = bob.raw.read_more_until_any(bob.received, &ends);
        assert!(received.contains(ends[0]) && !received.contains(ends[1]), "{received}");
    });
}

/// No end of a session would remove it.
#[test]
fn occupant_who_enters_without_a_session_is_removed() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let (rooms, room) = (&site.rooms[2..], &site.rooms[2]);
        let mut ann = site.enter("ann", 0, rooms);
        let addresses = format!("from='bob@localhost/gone' to='{room}/bob'");
        let entry = format!("<presence {addresses}><x xmlns='{MUC}'/></presence>");
        site.nodes.list[0].jabiru(&["send", "--stanza", "-"], &entry);
        ann.wait_for("code='333'");
        assert_eq!(ann.occupants(room), ["ann"]);
    });
}

#[test]
fn occupant_whose_status_was_refused_leaves_with_its_session() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[2..];
        let room = &rooms[0];
        let mut ann = site.enter("ann", 0, rooms);
        let mut bob = site.enter_with("<presence/>", "bob", 2, rooms);
        let status = format!("<status>{}</status>", "x".repeat(5_000));
        bob.raw.send(format!("<presence to='{room}/bob'>{status}</presence>").as_bytes());
        bob.wait_for("type='error'");
        assert_eq!(ann.occupants(room), ["ann", "bob"]);
        bob.raw.send(b"</stream:stream>");
        wait_for("bob has left", || ann.occupants(room) == ["ann"]);
    });
}

pub(super) const PERSISTENT: (&str, &str) = ("persistentroom", "1");

/// Cuts off two occupants, of whom one can resume, from both nodes of a room with these settings.
fn check_half_without_the_room(settings: &[(&str, &str)], is_served: bool) {
    let site = Site::start();
    let rooms = &site.rooms[2..];
    let room = &rooms[0];
    let mut ann = site.enter("ann", 0, rooms);
    let mut dan = site.enter("dan", 1, rooms);
    let mut bob = site.enter("bob", 2, rooms);
    let mut cyd = site.enter_with("<presence/>", "cyd", 2, rooms);
    ann.configure(room, settings);
    site.cut_off();
    bob.say(room, "here");
    if is_served {
        cyd.wait_for(">here<");
    } else {
        bob.wait_for("<remote-server-timeout");
    }
    let mut stranger = site.enter("fay", 2, &[]);
    stranger.raw.send(format!("<presence to='{room}/fay'/>").as_bytes());
    stranger.wait_for("You are not in the room");
    ann.say(room, "there");
    dan.wait_for(">there<");
    dan.raw.send(b"</stream:stream>");
    site.heal();

    let names = ["ann", "bob", "cyd"];
    let mut clients = [ann, bob, cyd];
    wait_for("all list each other", || clients.iter_mut().all(|it| it.occupants(room) == names));
    clients[2].say(room, "together");
    for (client, name) in clients.iter_mut().zip(names) {
        client.wait_for(">together<");
        let counts = [">here<", ">there<"].map(|text| client.received.matches(text).count());
        assert_eq!(counts, [usize::from(is_served), 1], "{name}: {}", client.received);
        assert!(
            !client.presence_of(&format!("{room}/{name}")).contains(&false),
            "{name} was put out"
        );
    }
}

#[test]
fn occupants_chat_on_in_a_half_that_has_no_copy_of_their_room() {
    simulated!(0..2);
    run_alone(async { check_half_without_the_room(&[PERSISTENT], true) });
}

#[test]
fn occupants_wait_for_a_temporary_room_that_is_out_of_reach() {
    simulated!(0..2);
    run_alone(async { check_half_without_the_room(&[], false) });
}

#[test]
fn occupants_wait_for_a_room_with_a_password_that_is_out_of_reach() {
    simulated!();
    let settings = [PERSISTENT, ("passwordprotectedroom", "1"), ("roomsecret", "word")];
    run_alone(async { check_half_without_the_room(&settings, false) });
}

/// n2 is left without a copy of the room, which then moves to n0. That node has never met the silent n1.
#[test]
fn occupant_waits_for_a_temporary_room_whose_home_node_has_restarted_without_its_silent_node() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[2].clone()];
        let room = &rooms[0];
        let mut ann = site.enter("ann", 2, &rooms);
        site.nodes.wait_until_all_agree();
        for other in [0, 2] {
            site.network.cut(1, other);
            site.network.cut(other, 1);
        }
        site.nodes.list[0].kill();
        wait_for("n2 is alone", || serving_node_count(&site.nodes.list[2]) == Some(1));
        site.nodes.list[0].start();
        let views = || [0, 2].map(|at| serving_node_count(&site.nodes.list[at]));
        wait_for("n0 is back", || views() == [Some(2); 2]);
        ann.say(room, "still here");
        ann.wait_for("</error>");
        assert!(ann.received.contains("<remote-server-timeout"), "{}", ann.received);
        assert!(!ann.presence_of(&format!("{room}/ann")).contains(&false), "{}", ann.received);
    });
}

#[test]
fn message_that_both_halves_of_a_room_handle_has_one_id() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[2..];
        let room = &rooms[0];
        let mut ann = site.enter("ann", 0, rooms);
        let mut bob = site.enter("bob", 2, rooms);
        ann.configure(room, &[PERSISTENT]);
        site.nodes.wait_until_all_agree();
        let cut = |direction: fn(usize) -> (usize, usize)| {
            for (from, to) in [0, 1].map(direction) {
                site.network.cut(from, to);
            }
        };
        // the room gets the message, and bob's node no acknowledgement
        cut(|other| (other, 2));
        bob.say(room, "both");
        ann.wait_for(">both<");
        cut(|other| (2, other));
        let ids = [&mut ann, &mut bob].map(|client| {
            client.wait_for(">both<");
            client.catch_up(room);
            let (_, rest) = client.received.split_once("<stanza-id ").expect("an id");
            rest.split_once("/>").expect("its end").0.to_owned()
        });
        assert_eq!(ids[0], ids[1]);
        for client in [&mut ann, &mut bob] {
            client.ask(room, "set", "<query xmlns='urn:xmpp:mam:2'/>");
            let (_, id) = ids[0].split_once("id=").expect("an attribute");
            assert!(client.received.contains(&format!("{id}><forwarded")), "{}", client.received);
        }
    });
}

/// Cuts bob off from a room with a password, which is persistent for odd seeds. Returns whether he is in
/// it after ann's side has done `meanwhile`.
fn stays_after(meanwhile: impl FnOnce(&mut Site, &mut Client, &str)) -> bool {
    stays_in(&PASSWORD, meanwhile)
}

/// Like [`stays_after`], for a room with these `settings`. If bob stays, it must have a password by then.
fn stays_in(
    settings: &[(&str, &str)],
    meanwhile: impl FnOnce(&mut Site, &mut Client, &str),
) -> bool {
    let mut site = Site::start();
    let rooms = [site.rooms[2].clone()];
    let room = &rooms[0];
    let mut ann = site.enter_with("<presence/>", "ann", 1, &rooms);
    let mut bob = site.enter_with("<presence/>", "bob", 2, &rooms);
    let persistence = ("persistentroom", if seed() % 2 == 1 { "1" } else { "0" });
    ann.configure(room, &[&[persistence][..], settings].concat());
    site.cut_off();
    wait_for("bob is removed", || ann.occupants(room) == ["ann"]);
    meanwhile(&mut site, &mut ann, room);
    site.heal();
    bob.raw.send(
        format!("<message to='{room}' type='groupchat' id='back'><body>.</body></message>")
            .as_bytes(),
    );
    bob.wait_for("id='back'");
    let stays = bob.occupants(room).contains(&"bob") && !bob.received.contains("type='error'");
    if stays {
        assert!(site.enter("fay", 0, &rooms).occupants(room).is_empty(), "the password holds");
        let has_ann = ann.occupants(room).contains(&"ann");
        wait_for("bob's list is true", || bob.occupants(room).contains(&"ann") == has_ann);
        if ann.received.contains(">missed<") {
            bob.wait_for(">missed<");
        }
    }
    stays
}

/// Kills and starts one of the two nodes that are not cut off.
fn restart_beside_the_other(site: &mut Site, at: usize) {
    site.nodes.list[at].kill();
    site.nodes.list[at].start();
    wait_for("both serve", || {
        site.nodes.list[..2].iter().all(|it| serving_node_count(it) == Some(2))
    });
}

fn leave_as_ann(ann: &mut Client, room: &str) {
    ann.raw.send(format!("<presence to='{room}/ann' type='unavailable'/>").as_bytes());
    assert!(ann.occupants(room).is_empty());
}

#[test]
fn cut_off_occupant_stays_in_a_room_that_is_emptied() {
    simulated!(0..3);
    run_alone(async {
        assert!(stays_after(|_, ann, room| {
            if seed() % 3 == 2 {
                ann.say(room, "missed");
            }
            leave_as_ann(ann, room);
        }));
    });
}

#[test]
fn cut_off_occupant_stays_in_a_room_that_moves() {
    simulated!(0..2);
    run_alone(async {
        assert!(stays_after(|site, ann, room| {
            site.nodes.list[0].kill();
            assert_eq!(ann.occupants(room), ["ann"]);
            site.nodes.list[0].start();
        }));
    });
}

#[test]
fn cut_off_occupant_stays_in_a_room_that_is_emptied_at_a_new_node() {
    simulated!(0..2);
    run_alone(async {
        assert!(stays_after(|site, ann, room| {
            restart_beside_the_other(site, 0);
            leave_as_ann(ann, room);
        }));
    });
}

#[test]
fn cut_off_occupant_stays_when_the_other_nodes_restart_in_turn() {
    simulated!(0..2);
    run_alone(async {
        assert!(stays_after(|site, ann, room| {
            leave_as_ann(ann, room);
            restart_beside_the_other(site, 0);
            restart_beside_the_other(site, 1);
            *ann = site.enter_with("<presence/>", "ann", 1, &[]);
        }));
    });
}

#[test]
fn cut_off_occupant_brings_no_destroyed_room_back() {
    simulated!(0..2);
    run_alone(async {
        assert!(!stays_after(|_, ann, room| {
            ann.ask(room, "set", &format!("<query xmlns='{MUC}#owner'><destroy/></query>"));
        }));
    });
}

#[test]
fn cut_off_occupant_of_a_private_room_is_not_put_into_its_namesake() {
    simulated!(0..2);
    run_alone(async {
        let mut eve = None;
        let stays = stays_after(|site, ann, room| {
            leave_as_ann(ann, room);
            eve = Some(site.enter("eve", 1, &[room.to_owned()]));
        });
        assert_eq!(stays, seed() % 2 == 1, "only a temporary room can be created again");
    });
}

#[test]
fn cut_off_guest_does_not_get_behind_the_password_of_a_room_that_its_owner_creates_again() {
    simulated!(0..2);
    run_alone(async {
        let stays = stays_in(&[], |_, ann, room| {
            leave_as_ann(ann, room);
            let entry = format!("<presence to='{room}/ann'><x xmlns='{MUC}'/></presence>");
            ann.raw.send(entry.as_bytes());
            ann.catch_up(room);
            ann.configure(room, &PASSWORD);
        });
        assert_eq!(stays, seed() % 2 == 1, "only a temporary room can be created again");
    });
}

/// The new room has no password, and would show what the other side says in the former one.
#[test]
fn private_room_that_is_emptied_is_not_the_one_that_its_owner_creates_again() {
    simulated!(0..2);
    run_alone(async {
        let stays = stays_after(|_, ann, room| {
            leave_as_ann(ann, room);
            let entry = format!("<presence to='{room}/ann'><x xmlns='{MUC}'/></presence>");
            ann.raw.send(entry.as_bytes());
            ann.catch_up(room);
            ann.configure(room, &[]);
        });
        assert_eq!(stays, seed() % 2 == 1, "only a temporary room can be created again");
    });
}

/// Bob is recalled in the persistent room, and waits for the temporary one. He can resume for seeds 2 and 3.
#[test]
fn cut_off_occupant_enters_again_when_all_other_nodes_were_down_at_once() {
    simulated!(0..4);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[2].clone()];
        let room = &rooms[0];
        let mut ann = site.enter_with("<presence/>", "ann", 1, &rooms);
        let first = if seed() % 4 < 2 { "<presence/>" } else { RESUMABLE };
        let mut bob = site.enter_with(first, "bob", 2, &rooms);
        ann.configure(room, &[("persistentroom", if seed() % 2 == 1 { "1" } else { "0" })]);
        site.cut_off();
        restart_both_and_heal(&mut site);
        wait_for("bob is told", || !bob.occupants(room).contains(&"bob"));
        bob.received.clear();
        bob.raw.send(format!("<presence to='{room}/bob'><x xmlns='{MUC}'/></presence>").as_bytes());
        assert_eq!(bob.occupants(room), ["bob"]);
        assert!(is_heard(&mut bob, room), "{}", bob.received);
    });
}

/// Lets bob enter ann's room, and cuts him off. His client sends `first` before it enters.
fn enter_and_cut_off(site: &Site, first: &str) -> Client {
    let bob = site.enter_with(first, "bob", 2, &site.rooms[2..]);
    site.cut_off();
    bob
}

/// Kills both nodes that are not cut off, starts them again, and ends the split.
fn restart_both_and_heal(site: &mut Site) {
    site.nodes.list[..2].iter_mut().for_each(Node::kill);
    site.nodes.list[..2].iter_mut().for_each(Node::start);
    wait_for("both serve", || {
        site.nodes.list[..2].iter().all(|it| serving_node_count(it) == Some(2))
    });
    site.heal();
}

/// Whether a room takes a message of the client.
fn is_heard(client: &mut Client, room: &str) -> bool {
    let body = "<body>.</body>";
    let message = format!("<message to='{room}' type='groupchat' id='back'>{body}</message>");
    client.raw.send(message.as_bytes());
    client.wait_for("id='back'");
    client.catch_up(room);
    let answer = client.received.split('<').find(|tag| tag.contains("id='back'"));
    answer.is_some_and(|tag| tag.contains("type='groupchat'"))
}

#[test]
fn return_of_an_occupant_to_an_emptied_room_undoes_no_ban() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let room = site.rooms[2].clone();
        let mut ann = site.enter_with("<presence/>", "ann", 1, &site.rooms[2..]);
        let mut bob = enter_and_cut_off(&site, "<presence/>");
        wait_for("bob is removed", || ann.occupants(&room) == ["ann"]);
        let ban = "<item affiliation='outcast' jid='eve@localhost'/>";
        ann.ask(&room, "set", &format!("<query xmlns='{MUC}#admin'>{ban}</query>"));
        leave_as_ann(&mut ann, &room);
        site.heal();
        assert!(is_heard(&mut bob, &room), "{}", bob.received);
        let mut eve = site.enter("eve", 0, &site.rooms[2..]);
        assert!(eve.occupants(&room).is_empty(), "{}", eve.received);
        assert!(eve.received.contains("<forbidden"), "{}", eve.received);
    });
}

/// The room lists bob for as long as the other side keeps the session that it has adopted.
#[test]
fn return_of_an_occupant_undoes_no_kick() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let room = site.rooms[2].clone();
        let mut ann = site.enter_with("<presence/>", "ann", 1, &site.rooms[2..]);
        let mut bob = enter_and_cut_off(&site, RESUMABLE);
        let kick = "<item nick='bob' role='none'/>";
        ann.ask(&room, "set", &format!("<query xmlns='{MUC}#admin'>{kick}</query>"));
        ann.wait_for("code='307'");
        site.heal();
        assert!(!is_heard(&mut bob, &room), "{}", bob.received);
    });
}

/// Bob can resume for odd seeds.
#[test]
fn cut_off_occupant_goes_with_the_account() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let room = site.rooms[2].clone();
        let _ann = site.enter_with("<presence/>", "ann", 1, &site.rooms[2..]);
        let mut cyd = site.enter_with("<presence/>", "cyd", 2, &site.rooms[2..]);
        let _bob =
            enter_and_cut_off(&site, if seed() % 2 == 1 { RESUMABLE } else { "<presence/>" });
        site.nodes.list[0].jabiru(&["user", "remove", "bob@localhost"], "");
        site.heal();
        wait_for("cyd's list is true", || cyd.occupants(&room) == ["ann", "cyd"]);
        assert!(is_heard(&mut cyd, &room), "{}", cyd.received);
    });
}

/// Bob's entry reaches the room's node, but not the copy of his session. The split ends after the adopted
/// session has expired. Either node may notice the silence first.
#[test]
fn occupant_stays_whose_session_is_adopted_from_a_copy_without_the_entry() {
    simulated!(0..3);
    run_alone(async {
        let site = Site::start();
        let room = site.rooms[2].clone();
        let mut ann = site.enter_with("<presence/>", "ann", 0, &site.rooms[2..]);
        let mut bob = site.enter("bob", 2, &[]);
        // the acknowledgement waits for the copy
        bob.raw.send(b"<presence/><r xmlns='urn:xmpp:sm:3'/>");
        bob.wait_for(" h='1'");
        site.network.cut(2, 1);
        bob.raw.send(format!("<presence to='{room}/bob'><x xmlns='{MUC}'/></presence>").as_bytes());
        bob.wait_for(&format!("from='{room}/bob'"));
        site.cut_off_at_once();
        idle(11, &mut [&mut ann, &mut bob]);
        assert_eq!(ann.occupants(&room), ["ann"]);
        site.heal();
        assert!(is_heard(&mut bob, &room), "{}", bob.received);
        assert!(!bob.presence_of(&format!("{room}/bob")).contains(&false), "{}", bob.received);
    });
}

#[test]
fn occupants_leave_when_both_silent_nodes_of_their_room_have_restarted() {
    simulated!();
    run_alone(async {
        let mut site = Site::start();
        let rooms = ["kept", "brief"].map(|kind| room_with_home_nodes([0, 1], &site.nodes, kind));
        let mut ann = site.enter("ann", 2, &rooms);
        let _bob = site.enter_with("<presence/>", "bob", 0, &rooms);
        ann.configure(&rooms[0], &[PERSISTENT]);
        site.cut_off();
        assert!(rooms.iter().all(|room| ann.occupants(room).contains(&"ann")));
        site.nodes.list[..2].iter_mut().for_each(Node::kill);
        (0..3).for_each(|at| site.network.heal(at));
        site.nodes.list[..2].iter_mut().for_each(Node::start);
        wait_for("ann is told", || rooms.iter().all(|room| !ann.occupants(room).contains(&"ann")));
    });
}

#[test]
fn room_archives_a_message_that_has_long_waited_for_disks_when_its_node_dies() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[0].clone()];
        let mut ann = site.enter("ann", 1, &rooms);
        site.nodes.wait_until_all_agree();
        disk::hang_syncs("/", true);
        // the first ones fill the batches that the other nodes get
        for number in 0..40 {
            ann.say(&rooms[0], &format!("slow {number}."));
            ann.wait_for(&format!("slow {number}."));
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        site.nodes.list[2].lose_power();
        disk::hang_syncs("/", false);
        wait_for("the archive has all messages", || {
            ann.received.clear();
            let page = "<set xmlns='http://jabber.org/protocol/rsm'><max>50</max></set>";
            ann.ask(&rooms[0], "set", &format!("<query xmlns='urn:xmpp:mam:2'>{page}</query>"));
            ann.received.matches("<result ").count() == 40
        });
    });
}

#[test]
fn room_takes_no_more_messages_than_its_next_node_can_archive() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let room = site.rooms[0].clone();
        let mut ann = site.enter_with("<presence/>", "ann", 2, std::slice::from_ref(&room));
        let mut bob = site.enter_with("<presence/>", "bob", 1, std::slice::from_ref(&room));
        site.nodes.wait_until_all_agree();
        disk::hang_syncs("/", true);
        let text = "x".repeat(if seed() % 2 == 1 { 50_000 } else { 1 });
        let mut exchange = |stanza: String, end: &str| {
            ann.raw.send(stanza.as_bytes());
            let is_taken = !ann.raw.read_until(end).contains("type='error'");
            is_taken && bob.raw.read_until(end).contains(end)
        };
        let mut taken = 0;
        while taken < 600 && taken * text.len() < 5 << 20 {
            let id = format!("id='m{taken}'");
            let body = format!("<body>{text}</body>");
            if !exchange(
                format!("<message {id} to='{room}' type='groupchat'>{body}</message>"),
                &id,
            ) {
                break;
            }
            taken += 1;
        }
        // other stanzas go on, and do not push the messages out of the room's copy
        for number in 0..520 {
            let status = format!("<status>{number}</status>");
            assert!(exchange(format!("<presence to='{room}/ann'>{status}</presence>"), &status));
        }
        site.nodes.list[2].lose_power();
        disk::hang_syncs("/", false);
        assert!(taken > 10);
        wait_for("the archive has all messages", || {
            bob.received.clear();
            let page = "<set xmlns='http://jabber.org/protocol/rsm'><max>0</max></set>";
            bob.ask(&room, "set", &format!("<query xmlns='urn:xmpp:mam:2'>{page}</query>"));
            bob.received.contains(&format!("<count>{taken}<"))
        });
    });
}

/// For odd seeds, the sender is at the node that dies, so that no node repeats the messages.
#[test]
fn room_archives_the_messages_of_a_node_that_dies_while_its_backup_node_is_frozen() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[0].clone()];
        let mut ann = site.enter("ann", 0, &rooms);
        let mut cyd = site.enter_with("", "cyd", if seed() % 2 == 1 { 2 } else { 0 }, &rooms);
        site.nodes.wait_until_all_agree();
        disk::hang_syncs("/", true);
        // the first ones fill the batches that the other nodes get
        for number in 0..40 {
            cyd.say(&rooms[0], &format!("slow {number}."));
            ann.wait_for(&format!("slow {number}."));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        site.nodes.list[0].signal("-STOP");
        site.nodes.list[2].lose_power();
        disk::hang_syncs("/", false);
        // longer than a backup node replays steps
        tokio::time::sleep(Duration::from_secs(12)).await;
        site.nodes.list[0].signal("-CONT");
        let mut bob = site.enter("bob", 0, &rooms);
        wait_for("the archive has all messages", || {
            bob.received.clear();
            let page = "<set xmlns='http://jabber.org/protocol/rsm'><max>50</max></set>";
            bob.ask(&rooms[0], "set", &format!("<query xmlns='urn:xmpp:mam:2'>{page}</query>"));
            bob.received.matches("<result ").count() == 40
        });
    });
}

/// The node n0 has numbered the messages of an earlier room of this name, which n2 has destroyed.
#[test]
fn archive_has_the_right_count_when_a_recreated_room_returns_to_a_node() {
    simulated!();
    let mut site = Site::start();
    let rooms = [site.rooms[0].clone()];
    let room = &rooms[0];
    let say_and_expect_count = |client: &mut Client, count: usize| {
        client.received.clear();
        client.say(room, "word");
        let page = "<set xmlns='http://jabber.org/protocol/rsm'><max>0</max></set>";
        client.ask(room, "set", &format!("<query xmlns='urn:xmpp:mam:2'>{page}</query>"));
        assert!(client.received.contains(&format!("<count>{count}<")), "{}", client.received);
    };
    site.nodes.list[2].stop();
    let mut ann = site.enter_with("", "ann", 1, &rooms);
    (1..=3).for_each(|count| say_and_expect_count(&mut ann, count));
    site.nodes.list[2].start();
    site.nodes.wait_until_all_agree();
    ann.ask(room, "set", &format!("<query xmlns='{MUC}#owner'><destroy/></query>"));

    let mut ann = site.enter_with("", "ann", 1, &rooms);
    say_and_expect_count(&mut ann, 1);
    site.nodes.list[2].stop();
    say_and_expect_count(&mut ann, 2);
}

#[test]
fn message_that_the_next_node_of_a_room_knows_is_confirmed_only_when_it_is_stored() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[0].clone()];
        let mut ann = site.enter("ann", 1, &rooms);
        site.nodes.wait_until_all_agree();
        disk::hang_syncs("/", true);
        ann.say(&rooms[0], "slow");
        ann.wait_for(">slow<");
        site.nodes.list[2].lose_power();
        wait_for("the room has moved", || site.nodes.list[0].metric("jabiru_muc_rooms") == 1.0);
        tokio::time::sleep(Duration::from_secs(1)).await;
        ann.raw.send(b"<r xmlns='urn:xmpp:sm:3'/>");
        tokio::time::sleep(Duration::from_secs(1)).await;
        // the entry, the configuration and the message
        assert!(!ann.raw.read_available().contains("h='3'"));
        disk::hang_syncs("/", false);
        ann.wait_for("h='3'");
    });
}

#[test]
fn occupant_gets_no_earlier_message_that_its_room_has_failed_to_load() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[2].clone()];
        let room = &rooms[0];
        let mut ann = site.enter("ann", 2, &rooms);
        ann.configure(room, &[PERSISTENT]);
        ann.say(room, "old");
        ann.raw.send(b"<r xmlns='urn:xmpp:sm:3'/>");
        ann.wait_for("h='4'");
        site.nodes.list.iter_mut().for_each(Node::kill);
        site.nodes.list.iter_mut().for_each(Node::spawn);
        site.nodes.list.iter_mut().for_each(Node::wait_until_serving);
        site.nodes.wait_until_all_agree();
        let fail_reads = |site: &Site, fails| {
            for node in &site.nodes.list {
                disk::fail_reads(node.folder.join("data/archives"), fails);
            }
        };
        fail_reads(&site, true);
        let mut bob = site.enter("bob", 2, &rooms);
        bob.wait_for("<subject");
        site.nodes.list[0].kill();
        assert_eq!(bob.occupants(room), ["bob"]);
        fail_reads(&site, false);
        wait_for("the history is read", || {
            let mut cyd = site.enter_with("<presence/>", "cyd", 2, &rooms);
            cyd.wait_for("<subject");
            cyd.received.contains(">old<")
        });
        bob.catch_up(room);
        assert!(!bob.received.contains(">old<"), "{}", bob.received);
    });
}

#[test]
fn exit_with_the_backup_node_reaches_an_occupant_who_is_just_cut_off() {
    simulated!(0..4);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[2].clone()];
        let room = &rooms[0];
        let [mut ann, _bob, mut cyd] = [("ann", 0), ("bob", 1), ("cyd", 2)]
            .map(|(user, at)| site.enter_with("<presence/>", user, at, &rooms));
        site.nodes.wait_until_all_agree();
        for other in [0, 1] {
            site.network.cut(2, other);
            site.network.cut(other, 2);
        }
        site.nodes.list[1].kill();
        wait_for("both are removed", || ann.occupants(room) == ["ann"]);
        site.nodes.list[1].start();
        wait_for("both serve", || serving_node_count(&site.nodes.list[0]) == Some(2));
        let mut staying = vec!["ann", "cyd"];
        if seed() % 2 == 1 {
            // the only node that has seen the exit
            restart_beside_the_other(&mut site, 0);
            staying.remove(0);
        }
        site.heal();
        wait_for("cyd's list is true", || cyd.occupants(room) == staying);
    });
}

#[test]
fn occupant_gets_a_message_while_its_node_cannot_read_block_lists() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[2..];
        let mut ann = site.enter("ann", 0, rooms);
        let mut bob = site.enter("bob", 2, rooms);
        let block = "<block xmlns='urn:xmpp:blocking'><item jid='eve@localhost'/></block>";
        ann.ask("ann@localhost", "set", block);
        site.nodes.wait_until_all_agree();
        // the store is closed until it has been opened again
        let node = &site.nodes.list[2];
        disk::set_sync_time(node.folder.join("data"), Duration::from_millis(500));
        disk::set_capacity(node.folder.join("data"), Some(0));
        let vcard =
            format!("<vCard xmlns='vcard-temp'><DESC>{}</DESC></vCard>", "x".repeat(60_000));
        ann.raw.send(format!("<iq type='set' id='large'>{vcard}</iq>").as_bytes());
        wait_for("the store fails", || node.log().contains("the store has failed"));
        ann.say(&rooms[0], "meanwhile");
        bob.wait_for(">meanwhile<");
        assert!(node.log().contains("cannot read a block list"), "{}", node.log());
    });
}

/// Lets minutes pass, in which the clients show that they are alive.
fn idle(minutes: usize, clients: &mut [&mut Client]) {
    for _ in 0..3 * minutes {
        std::thread::sleep(Duration::from_secs(20));
        for client in &mut *clients {
            client.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
            let tags = ["<iq ", "<message ", "<presence "];
            let count: usize = tags.iter().map(|tag| client.received.matches(tag).count()).sum();
            client.raw.send(format!("<a xmlns='urn:xmpp:sm:3' h='{count}'/>").as_bytes());
        }
    }
}

#[test]
fn occupants_stay_however_long_the_nodes_of_their_room_are_silent() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let rooms = ["kept", "brief"].map(|kind| room_with_home_nodes([0, 1], &site.nodes, kind));
        let mut ann = site.enter("ann", 0, &rooms);
        let mut bob = site.enter("bob", 2, &rooms);
        ann.configure(&rooms[0], &[PERSISTENT]);
        site.cut_off();
        // also longer than the other side keeps the session that it has adopted
        idle(6, &mut [&mut ann, &mut bob]);
        site.heal();
        for room in &rooms {
            wait_for("both are listed", || {
                [&mut ann, &mut bob].iter_mut().all(|it| it.occupants(room) == ["ann", "bob"])
            });
            assert!(!bob.presence_of(&format!("{room}/bob")).contains(&false), "{room}");
        }
    });
}
