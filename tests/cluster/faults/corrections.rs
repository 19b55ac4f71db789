//! Clients show the true presence, occupants and items after a node was away, also if a further fault
//! takes what the nodes have kept in memory.

use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru::cluster::members::home_node::{home_node, rendezvous_order};
use jabiru::cluster::node::NodeName;
use jabiru_host::fs;
use jabiru_simulator::{disk, network, seed, simulated};

use super::interrupted_work::cut_off;
use super::net::TestNetwork;
use super::occupants::{Client, RESUMABLE, Site};
use super::rooms::room_with_home_nodes;
use super::{run_alone, serving_node_count};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::resumption::{ResumableClient, SM, attribute, stanzas};
use crate::support::{Node, Nodes, STEP_TIME_MAX, wait_for};

const PUBSUB: &str = "http://jabber.org/protocol/pubsub";

const BLOCK_BOB: &str = "<block xmlns='urn:xmpp:blocking'><item jid='bob@localhost'/></block>";

/// A service and an account, each with a node `news`.
const ADDRESSES: [&str; 2] = ["pubsub.localhost", "ann@localhost"];

/// A room at a component, which the server treats like one of another server.
const FOREIGN_ROOM: &str = "hall@gw.localhost";

impl Site {
    /// Starts nodes that accept a component, and whose reads can be made to fail.
    fn start_with_gateway() -> Self {
        Self::start_with_gateway_and("")
    }

    /// The component gets these further `settings`.
    fn start_with_gateway_and(settings: &str) -> Self {
        let network = TestNetwork::build(3);
        let gateway = "[component.domains.\"gw.localhost\"]\nsecret = \"s3cr3t\"\n";
        let mut nodes = Nodes::prepare_at(network.placements(), &format!("{gateway}{settings}"));
        for node in &mut nodes.list {
            let rule = format!("read:@{}", node.folder.join("unreadable").display());
            node.placement.set("JABIRU_FAULT", &rule);
            node.spawn();
        }
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
        nodes.account("ann", "secret");
        nodes.account("bob", "secret");
        Self { nodes, network, rooms: Default::default() }
    }

    /// Makes the reads of keys with `word` fail at one node, or of none.
    fn fail_reads(&self, at: usize, word: Option<&str>) {
        let rule = word.map_or(String::new(), |word| format!("{word}:1000000"));
        fs::write(self.nodes.list[at].folder.join("unreadable"), rule).expect("writable");
    }

    fn wait_for_failed_read(&self, at: usize) {
        wait_for("a read fails", || self.nodes.list[at].log().contains("presence and events wait"));
    }

    /// Connects the component to n0, and lets ann enter its room from n2.
    fn enter_foreign_room(&self) -> (Component, Client) {
        let mut room = Component::online(&self.nodes.list[0], "gw.localhost", "s3cr3t");
        let mut ann = self.log_in("ann", 2, &[]);
        room.send(&occupant_presence("old", ""));
        ann.wait_for("/old'");
        ann.raw.send(format!("<presence to='{FOREIGN_ROOM}/ann'/>").as_bytes());
        room.read_until("/ann'");
        // an instance is told by its own node of the sessions that have sent it presence
        room.send("</stream:stream>");
        room.read_until_closed();
        (Component::online(&self.nodes.list[0], "gw.localhost", "s3cr3t"), ann)
    }

    fn log_in(&self, user: &str, at: usize, rooms: &[String]) -> Client {
        let mut client = self.enter_with("<presence/>", user, at, rooms);
        client.wait_for(&format!("from='{user}@localhost/pc'"));
        client
    }

    fn bind(&self, user: &str, resource: &str, at: usize) -> Client {
        let mut client = Client { raw: Raw::direct(&self.nodes.list[at]), received: String::new() };
        client.raw.bind(user, "secret", resource);
        client
    }

    /// Creates an account whose home node is the one `at`. Its name begins with `prefix`.
    fn account_at_home(&self, prefix: &str, at: usize) -> String {
        let names: Vec<NodeName> =
            self.nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
        let is_at_home = |user: &String| {
            home_node(format!("{user}@localhost").as_bytes(), &names) == names.get(at)
        };
        let user = (0..).map(|number| format!("{prefix}{number}")).find(is_at_home).expect("one");
        self.nodes.account(&user, "secret");
        user
    }

    fn wait_for_round(&self) {
        let nodes = &self.nodes.list;
        wait_for("a round ends", || nodes.iter().any(|it| it.log().contains("have caught up")));
    }

    fn freeze_last(&self) {
        self.nodes.wait_until_all_agree();
        self.nodes.list[2].signal("-STOP");
        let others = &self.nodes.list[..2];
        wait_for("n2 is given up", || others.iter().all(|it| serving_node_count(it) == Some(2)));
    }

    /// Lets the frozen node run again, and waits for the round that follows.
    fn thaw_last(&self) {
        let rounds = || {
            let nodes = self.nodes.list.iter();
            nodes.map(|node| node.log().matches("have caught up").count()).sum::<usize>()
        };
        let before = rounds();
        self.nodes.list[2].signal("-CONT");
        wait_for("a round ends", || rounds() > before);
    }
}

impl Client {
    fn watch(&mut self, own: &str, (name, other): (&str, &mut Client)) {
        self.raw.send(format!("<presence to='{name}@localhost' type='subscribe'/>").as_bytes());
        other.wait_for(&format!("from='{own}@localhost'"));
        other.raw.send(format!("<presence to='{own}@localhost' type='subscribed'/>").as_bytes());
        wait_for("the contact is shown", || self.shows(name));
    }

    fn shows(&mut self, user: &str) -> bool {
        self.shows_session(&format!("{user}@localhost/pc"))
    }

    fn shows_session(&mut self, jid: &str) -> bool {
        self.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
        self.presence_of(jid).pop() == Some(true)
    }

    fn tell_both_nodes(&mut self, request: &str) {
        for to in ADDRESSES {
            self.ask(to, "set", &format!("<pubsub xmlns='{PUBSUB}'>{request}</pubsub>"));
        }
        assert!(!self.received.contains("type='error'"), "{}", self.received);
    }

    fn create_nodes(&mut self) {
        let field =
            |(var, value)| format!("<field var='pubsub#{var}'><value>{value}</value></field>");
        let form =
            [("access_model", "open"), ("max_items", "9"), ("notify_retract", "1")].map(field);
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{}</x>", form.concat());
        self.tell_both_nodes(&format!("<create node='news'/><configure>{form}</configure>"));
    }

    fn publish(&mut self, id: &str) {
        let item = format!("<item id='{id}'><a xmlns='urn:a'/></item>");
        self.tell_both_nodes(&format!("<publish node='news'>{item}</publish>"));
    }

    /// The number of events with `text` from each of [`ADDRESSES`].
    fn events_with(&mut self, text: &str) -> [usize; 2] {
        self.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
        ADDRESSES.map(|from| {
            let from = format!(" from='{from}'");
            self.received
                .split("<message")
                .filter(|it| it.contains(&from) && it.contains(text))
                .count()
        })
    }
}

#[test]
fn contact_becomes_unavailable_when_its_node_is_killed() {
    simulated!();
    run_alone(async {
        let mut site = Site::start();
        let mut ann = site.log_in("ann", 0, &[]);
        let mut bob = site.log_in("bob", 2, &[]);
        ann.watch("ann", ("bob", &mut bob));
        site.nodes.list[2].kill();
        wait_for("bob has gone", || !ann.shows("bob"));
    });
}

/// That node adopts some of the viewers' sessions, and tells them that Fay has gone.
#[test]
fn directed_presence_holds_while_a_node_without_clients_is_cut_off() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let mut fay = site.log_in("fay", 1, &[]);
        let mut viewers = ["ann", "bob", "cyd", "dan", "eve"].map(|user| {
            let mut viewer = site.enter_with(&format!("{RESUMABLE}<presence/>"), user, 1, &[]);
            viewer.wait_for("<presence");
            fay.raw.send(format!("<presence to='{user}@localhost/pc'/>").as_bytes());
            viewer.wait_for("from='fay@localhost/pc'");
            viewer
        });
        site.cut_off();
        for line in ["adopted sessions of a lost node", "sessions were lost with their node"] {
            wait_for(line, || site.nodes.list[2].log().contains(line));
        }
        site.heal();
        site.wait_for_round();
        for viewer in &mut viewers {
            assert!(viewer.shows("fay"), "{}", viewer.received);
            assert!(!viewer.received.contains("unavailable"), "{}", viewer.received);
        }
    });
}

/// A round serves only sessions.
#[test]
fn privileged_component_gets_the_presence_that_it_has_missed_in_a_split() {
    simulated!();
    run_alone(async {
        let site = Site::start_with_gateway_and("privileges.presence = 'managed_entity'\n");
        let mut bob = site.log_in("bob", 0, &[]);
        let mut gateway = Component::online(&site.nodes.list[2], "gw.localhost", "s3cr3t");
        gateway.read_until("from='bob@localhost/pc'");
        site.cut_off();
        bob.raw.send(b"<presence><status>out</status></presence>");
        bob.wait_for("<status>out");
        site.heal();
        gateway.read_until("<status>out");
    });
}

#[test]
fn logout_reaches_a_frozen_node_although_its_own_node_has_restarted() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let rooms = [site.rooms[2].clone()];
        let mut ann = site.log_in("ann", 0, &rooms);
        let mut bob = site.log_in("bob", 1, &rooms);
        let mut cyd = site.log_in("cyd", 2, &rooms);
        cyd.watch("cyd", ("bob", &mut bob));
        ann.watch("ann", ("bob", &mut bob));
        site.freeze_last();
        bob.raw.send(b"</stream:stream>");
        wait_for("bob has gone", || !ann.shows("bob") && ann.occupants(&rooms[0]) == ["ann"]);
        site.nodes.list[1].kill();
        site.nodes.list[1].start();
        site.nodes.list[2].signal("-CONT");
        wait_for("cyd knows", || !cyd.shows("bob") && cyd.occupants(&rooms[0]) == ["ann", "cyd"]);
    });
}

#[test]
fn room_that_has_ended_while_its_node_was_frozen_does_not_come_back() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[..1];
        let mut ann = site.log_in("ann", 0, rooms);
        let mut bob = site.log_in("bob", 1, rooms);
        site.freeze_last();
        bob.raw.send(b"</stream:stream>");
        ann.raw.send(format!("<presence to='{}/ann' type='unavailable'/>", rooms[0]).as_bytes());
        assert!(!ann.occupants(&rooms[0]).contains(&"ann"));
        wait_for("the room has ended", || site.nodes.list[0].metric("jabiru_muc_rooms") == 0.0);
        site.nodes.list[2].signal("-CONT");
        site.wait_for_rooms(0);
    });
}

#[test]
fn presence_that_has_not_changed_during_a_freeze_is_not_sent_again() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let rooms = &site.rooms[2..];
        let mut ann = site.log_in("ann", 0, rooms);
        let mut bob = site.log_in("bob", 1, rooms);
        let mut cyd = site.log_in("cyd", 2, rooms);
        ann.watch("ann", ("bob", &mut bob));
        // what has changed just before a fault counts as doubtful
        tokio::time::sleep(Duration::from_secs(15)).await;
        site.freeze_last();
        let _dan = site.log_in("dan", 1, rooms);
        site.nodes.list[2].signal("-CONT");
        for client in [&mut cyd, &mut ann] {
            wait_for("all are listed", || {
                client.occupants(&rooms[0]) == ["ann", "bob", "cyd", "dan"]
            });
            assert_eq!(client.presence_of(&format!("{}/bob", rooms[0])), [true]);
        }
        assert_eq!(ann.presence_of("bob@localhost/pc"), [true]);
    });
}

#[test]
fn round_reports_no_session_that_has_ended_before_the_login() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let mut earlier = site.bind("ann", "earlier", 0);
        earlier.raw.send(b"<presence/>");
        earlier.wait_for("from='ann@localhost/earlier'");
        earlier.raw.send(b"</stream:stream>");
        earlier.wait_for("</stream:stream>");
        let _cyd = site.log_in("cyd", 2, &[]);
        let mut ann = site.log_in("ann", 0, &[]);
        site.freeze_last();
        site.thaw_last();
        ann.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
        assert!(!ann.received.contains("/earlier"), "{}", ann.received);
    });
}

#[test]
fn round_pushes_no_contact_that_the_client_was_shown() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let _cyd = site.log_in("cyd", 2, &[]);
        let roster = "<query xmlns='jabber:iq:roster'/>";
        let change = "<query xmlns='jabber:iq:roster'><item jid='dan@localhost'/></query>";
        let mut clients =
            [("ann", ["set", "get"]), ("bob", ["get", "set"])].map(|(user, kinds)| {
                let mut client = site.log_in(user, 0, &[]);
                for kind in kinds {
                    let query = if kind == "get" { roster } else { change };
                    client.ask(&format!("{user}@localhost"), kind, query);
                }
                client
            });
        site.freeze_last();
        site.thaw_last();
        for client in &mut clients {
            client.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
            assert_eq!(client.received.matches("dan@localhost").count(), 1, "{}", client.received);
        }
    });
}

#[test]
fn account_that_is_removed_while_its_node_is_frozen_becomes_unavailable() {
    simulated!(0..3);
    run_alone(async {
        let site = Site::start();
        let mut ann = site.log_in("ann", 2, &[]);
        let mut contacts = [("bob", 0), ("cyd", 2)].map(|(name, at)| {
            let mut contact = site.log_in(name, at, &[]);
            contact.watch(name, ("ann", &mut ann));
            contact
        });
        site.freeze_last();
        ann.raw.send(b"<presence><show>away</show></presence>");
        site.nodes.list[0].jabiru(&["user", "remove", "ann@localhost"], "");
        site.nodes.list[2].signal("-CONT");
        ann.wait_for("</stream:stream>");
        site.nodes.wait_until_all_agree();
        wait_for("no contact shows ann", || contacts.iter_mut().all(|it| !it.shows("ann")));
    });
}

#[test]
fn blocked_contact_gets_no_second_farewell_because_of_a_node_without_clients() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let mut ann = site.log_in("ann", 0, &[]);
        let mut bob = site.log_in("bob", 0, &[]);
        bob.watch("bob", ("ann", &mut ann));
        site.freeze_last();
        ann.ask("ann@localhost", "set", BLOCK_BOB);
        wait_for("ann is hidden", || !bob.shows("ann"));
        let before = bob.presence_of("ann@localhost/pc");
        site.thaw_last();
        assert!(!bob.shows("ann"));
        assert_eq!(bob.presence_of("ann@localhost/pc"), before);
    });
}

#[test]
fn contact_that_is_blocked_during_a_split_sees_no_session_of_the_other_side() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let mut ann = site.log_in("ann", 2, &[]);
        let mut bob = site.log_in("bob", 2, &[]);
        bob.watch("bob", ("ann", &mut ann));
        site.cut_off();
        let mut desk = site.bind("ann", "desk", 0);
        desk.ask("ann@localhost", "set", BLOCK_BOB);
        assert!(bob.shows("ann"));
        site.heal();
        wait_for("ann is hidden", || !bob.shows("ann"));
    });
}

#[test]
fn contact_that_is_blocked_during_a_split_learns_of_no_later_session() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let mut ann = site.log_in("ann", 2, &[]);
        let mut bob = site.log_in("bob", 0, &[]);
        bob.watch("bob", ("ann", &mut ann));
        site.cut_off();
        let mut desk = site.bind("ann", "desk", 0);
        desk.ask("ann@localhost", "set", BLOCK_BOB);
        desk.raw.send(b"<presence/>");
        desk.wait_for("from='ann@localhost/desk'");
        site.heal();
        site.wait_for_round();
        wait_for("ann is hidden", || !bob.shows("ann"));
        assert!(!bob.received.contains("/desk"), "{}", bob.received);
    });
}

#[test]
fn contact_that_is_unsubscribed_during_a_split_sees_no_session_of_the_other_side() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let mut ann = site.log_in("ann", 0, &[]);
        let mut bob = site.log_in("bob", 2, &[]);
        bob.watch("bob", ("ann", &mut ann));
        site.cut_off();
        ann.raw.send(b"<presence to='bob@localhost' type='unsubscribed'/>");
        ann.ask("ann@localhost", "get", "<query xmlns='jabber:iq:roster'/>");
        let _later = [("desk", 0), ("phone", 2)].map(|(resource, at)| {
            let mut client = site.bind("ann", resource, at);
            client.raw.send(b"<presence/>");
            client.wait_for(&format!("from='ann@localhost/{resource}'"));
            client
        });
        wait_for("the phone is shown", || bob.shows_session("ann@localhost/phone"));
        site.heal();
        site.wait_for_round();
        wait_for("ann is hidden", || {
            !bob.shows_session("ann@localhost/phone") && !bob.shows("ann")
        });
        assert!(!bob.received.contains("/desk"), "{}", bob.received);
    });
}

#[test]
fn contact_that_loses_its_right_sees_no_session_that_begins_meanwhile() {
    simulated!(0..6);
    run_alone(async {
        let site = Site::start();
        let user = site.account_at_home("user", 0);
        let mut owner = site.log_in(&user, 0, &[]);
        let mut bob = site.log_in("bob", 1, &[]);
        bob.watch("bob", (&user, &mut owner));
        let mut sessions = [0, 1, 2].map(|at| site.bind(&user, &format!("new{at}"), at));
        let jids = [0, 1, 2].map(|at| format!("{user}@localhost/new{at}"));
        site.nodes.wait_until_all_agree();
        // one node has the change on its disk, and its confirmation waits for the others
        let informed = seed() as usize % 2;
        let hang_disk = |at: usize, hangs: bool| {
            disk::hang_syncs(site.nodes.list[at].folder.join("data"), hangs);
        };
        hang_disk(1 - informed, true);
        hang_disk(2, true);
        let set = |child: &str| format!("<iq type='set' id='end'>{child}</iq>");
        let removal = "<item jid='bob@localhost' subscription='remove'/>";
        let change = match seed() % 3 {
            0 => "<presence to='bob@localhost' type='unsubscribed'/>".to_owned(),
            1 => set(&format!("<query xmlns='jabber:iq:roster'>{removal}</query>")),
            _ => set(BLOCK_BOB),
        };
        owner.raw.send(change.as_bytes());
        // long enough for a disk, too short to go on without one
        tokio::time::sleep(Duration::from_millis(50)).await;
        for (session, jid) in sessions.iter_mut().zip(&jids) {
            session.raw.send(b"<presence/>");
            owner.wait_for(&format!("from='{jid}'"));
        }
        // two disks confirm the change before the third node reads it
        hang_disk(1 - informed, false);
        wait_for("the earlier session is hidden", || !bob.shows(&user));
        hang_disk(2, false);
        wait_for("all are hidden", || jids.iter().all(|jid| !bob.shows_session(jid)));
        site.nodes.wait_until_all_agree();
        assert!(jids.iter().all(|jid| !bob.shows_session(jid)), "{}", bob.received);
        assert!(!bob.received.contains(&jids[informed]), "{}", bob.received);
        // the first presence at the owner's node waits behind a cancellation, and is then dropped
        let has_waited = change.starts_with("<presence");
        for jid in &jids[usize::from(has_waited)..] {
            assert_ne!(bob.presence_of(jid).first(), Some(&false), "{}", bob.received);
        }
    });
}

#[test]
fn presence_from_a_node_that_reads_the_end_of_a_right_late_is_ended() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let user = site.account_at_home("user", 0);
        let mut owner = site.log_in(&user, 0, &[]);
        let mut phone = site.bind(&user, "phone", 2);
        let jid = format!("{user}@localhost/phone");
        phone.raw.send(b"<presence/>");
        let mut bob = site.log_in("bob", 1, &[]);
        bob.watch("bob", (&user, &mut owner));
        wait_for("the phone is shown", || bob.shows_session(&jid));
        site.nodes.wait_until_all_agree();
        let late_disk = site.nodes.list[2].folder.join("data");
        disk::hang_syncs(&late_disk, true);
        // after this change, n0 does not wait for n2, which hears of the next one behind its effects
        let other = "<query xmlns='jabber:iq:roster'><item jid='cyd@localhost'/></query>";
        owner.ask(&format!("{user}@localhost"), "set", other);
        let [from, to] = [0, 2].map(|at| site.network.host(at).into());
        network::set_delay(from, to, Duration::from_millis(100));
        let change = match seed() % 2 {
            0 => "<presence to='bob@localhost' type='unsubscribed'/>".to_owned(),
            _ => format!("<iq type='set' id='end'>{BLOCK_BOB}</iq>"),
        };
        owner.raw.send(change.as_bytes());
        wait_for("the phone is hidden", || !bob.shows_session(&jid));
        phone.raw.send(b"<presence><status>later</status></presence>");
        bob.wait_for("<status>later");
        disk::hang_syncs(&late_disk, false);
        site.nodes.wait_until_all_agree();
        wait_for("the phone is hidden again", || !bob.shows_session(&jid));
    });
}

/// The farewell follows a message by the home node of its recipient. `end` ends the node that has sent it.
fn check_late_farewell(end: impl FnOnce(&mut Node, &mut Client)) {
    let mut site = Site::start();
    let user = site.account_at_home("user", 1);
    let mut viewer = site.log_in(&user, 2, &[]);
    let mut bob = site.log_in("bob", 0, &[]);
    viewer.watch(&user, ("bob", &mut bob));
    let [from, to] = [0, 1].map(|at| site.network.host(at).into());
    network::set_delay(from, to, Duration::from_millis(40 + 20 * (seed() % 3)));
    let message = format!("<message to='{user}@localhost' type='chat'><body>bye</body></message>");
    bob.raw.send(format!("{message}</stream:stream>").as_bytes());
    let _next = site.log_in("bob", 2, &[]);
    // a node that stops would wait for this connection for longer than its correction takes
    drop(bob);
    end(&mut site.nodes.list[0], &mut viewer);
    viewer.wait_for("<body>bye");
    wait_for("the new session is shown", || viewer.shows("bob"));
}

#[test]
fn late_farewell_from_a_node_that_stops_does_not_hide_the_next_login() {
    simulated!(0..3);
    run_alone(async { check_late_farewell(|node, _| node.stop()) });
}

#[test]
fn late_farewell_from_a_node_that_is_killed_does_not_hide_the_next_login() {
    simulated!(0..3);
    run_alone(async {
        check_late_farewell(|node, viewer| {
            viewer.wait_for("type='unavailable'");
            node.kill();
        });
    });
}

/// Even seeds change the status, and odd ones end the presence.
#[test]
fn presence_behind_a_message_reaches_a_session_that_its_home_node_does_not_know_yet() {
    simulated!(0..4);
    run_alone(async {
        let site = Site::start();
        let user = site.account_at_home("viewer", 2);
        let mut first = site.log_in(&user, 0, &[]);
        let mut bob = site.log_in("bob", 0, &[]);
        first.watch(&user, ("bob", &mut bob));
        let mut viewer = site.bind(&user, "desk", 1);
        site.nodes.wait_until_all_agree();
        let [from, to] = [1, 2].map(|at| site.network.host(at).into());
        network::set_delay(from, to, Duration::from_millis(100));
        viewer.raw.send(b"<presence/>");
        viewer.wait_for("from='bob@localhost/");
        let is_shown = seed().is_multiple_of(2);
        let kind = if is_shown { "" } else { " type='unavailable'" };
        let message =
            format!("<message to='{user}@localhost' type='chat'><body>bye</body></message>");
        bob.raw
            .send(format!("{message}<presence{kind}><status>out</status></presence>").as_bytes());
        viewer.wait_for(">out<");
        assert_eq!(viewer.shows("bob"), is_shown, "{}", viewer.received);
    });
}

#[test]
fn blocked_contact_learns_of_no_session_when_it_is_removed() {
    simulated!();
    run_alone(async {
        let site = Site::start();
        let mut ann = site.log_in("ann", 0, &[]);
        let mut bob = site.log_in("bob", 1, &[]);
        bob.ask("bob@localhost", "get", "<query xmlns='jabber:iq:roster'/>");
        bob.watch("bob", ("ann", &mut ann));
        ann.ask("ann@localhost", "set", BLOCK_BOB);
        let mut desk = site.bind("ann", "desk", 0);
        desk.raw.send(b"<presence/>");
        ann.wait_for("from='ann@localhost/desk'");
        site.nodes.wait_until_all_agree();
        let item = "<item jid='bob@localhost' subscription='remove'/>";
        ann.ask("ann@localhost", "set", &format!("<query xmlns='jabber:iq:roster'>{item}</query>"));
        bob.wait_for("type='unsubscribed'");
        assert!(!bob.shows("ann") && !bob.received.contains("/desk"), "{}", bob.received);
    });
}

#[test]
fn farewell_that_waits_behind_a_message_does_not_hide_the_next_login() {
    simulated!(0..3);
    run_alone(async {
        let site = Site::start();
        let user = site.account_at_home("viewer", 2);
        let mut viewer = site.log_in(&user, 1, &[]);
        let mut bob = site.log_in("bob", 0, &[]);
        viewer.watch(&user, ("bob", &mut bob));
        site.nodes.wait_until_all_agree();
        // too briefly to be given up
        site.nodes.list[2].signal("-STOP");
        let message =
            format!("<message to='{user}@localhost' type='chat'><body>bye</body></message>");
        bob.raw.send(format!("{message}<presence type='unavailable'/>").as_bytes());
        bob.wait_for("type='unavailable'");
        let mut later = site.bind("bob", "pc", 1);
        later.raw.send(b"<presence><status>back</status></presence>");
        viewer.wait_for(">back<");
        site.nodes.list[2].signal("-CONT");
        viewer.wait_for("type='unavailable'");
        wait_for("bob is shown", || viewer.shows("bob"));
    });
}

/// The direct link from the home node to the client's node is slow. The contact is pushed when its row
/// arrives, and by the round. Odd seeds also change the block list, which only the round pushes.
#[test]
fn changes_of_a_split_are_pushed_over_a_slow_link() {
    simulated!(0..4);
    run_alone(async {
        let site = Site::start();
        let user = site.account_at_home("user", 0);
        let account = format!("{user}@localhost");
        site.cut_off();
        let mut client = site.log_in(&user, 2, &[]);
        client.ask(&account, "get", "<query xmlns='jabber:iq:roster'/>");
        client.ask(&account, "get", "<blocklist xmlns='urn:xmpp:blocking'/>");
        site.nodes.list[0].jabiru(&["roster", &account, "add", "juliet@other.example"], "");
        let mut desk = (seed() % 2 == 1).then(|| site.bind(&user, "desk", 0));
        if let Some(desk) = &mut desk {
            desk.ask(&account, "set", BLOCK_BOB);
        }
        (0..3).for_each(|at| site.network.heal(at));
        let [from, to] = [0, 2].map(|at| site.network.host(at).into());
        network::set_delay(from, to, Duration::from_millis(50 + 50 * (seed() % 4)));
        client.wait_for("juliet@other.example");
        if desk.is_some() {
            client.wait_for("bob@localhost");
        }
    });
}

/// The client does not read the push. Its node, n2, has a slow link to the backup node, n1.
#[test]
fn push_of_a_round_outlives_a_node_that_is_killed_as_the_round_ends() {
    simulated!(0..3);
    run_alone(async {
        let mut site = Site::start();
        let names: Vec<NodeName> =
            site.nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
        let has_order = |user: &String| {
            rendezvous_order(format!("{user}@localhost").as_bytes(), &names)
                .starts_with(&[&names[2], &names[1]])
        };
        let user = (0..).map(|number| format!("user{number}")).find(has_order).expect("one");
        let account = format!("{user}@localhost");
        site.nodes.account(&user, "secret");
        let mut phone = site.enter_with(RESUMABLE, &user, 2, &[]);
        phone.ask(&account, "get", "<blocklist xmlns='urn:xmpp:blocking'/>");
        site.nodes.wait_until_all_agree();
        cut_off(&site.network, 0, &[1, 2]);
        site.nodes.wait_until_those_agree(&[1, 2]);
        site.nodes.wait_until_those_agree(&[0]);
        let mut desk = site.bind(&user, "desk", 0);
        desk.ask(&account, "set", BLOCK_BOB);
        (0..3).for_each(|at| site.network.heal(at));
        let [backup, own] = [1, 2].map(|at| site.network.host(at).into());
        network::set_delay(own, backup, Duration::from_millis(200));
        let begin = Instant::now();
        while !site.nodes.list.iter().any(|node| node.log().contains("have caught up")) {
            assert!(begin.elapsed() < STEP_TIME_MAX, "no round ends");
            sleep(Duration::from_millis(10));
        }
        // long enough for the other nodes to note the end, too short for the slow link
        sleep(Duration::from_millis(20));
        network::reset_connections(own, backup);
        site.nodes.list[2].kill();
        let (id, count) = (attribute(&phone.received, " id"), stanzas(&phone.received));
        let mut raw = Raw::direct(&site.nodes.list[1]);
        raw.authenticate(&user, "secret");
        raw.send(format!("<resume xmlns='{SM}' h='{count}' previd='{id}'/>").as_bytes());
        raw.read_until("bob@localhost");
    });
}

/// No node has noted an absence at the time of the change, so no round pushes the contact. Its row comes
/// from n1 when the client's node has met the home node, and that one does not know the session yet.
#[test]
fn missed_contact_is_pushed_although_the_home_node_meets_the_session_late() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let user = site.account_at_home("user", 0);
        let account = format!("{user}@localhost");
        site.nodes.wait_until_all_agree();
        // longer than the margin of a round, here and after the change
        let margin = Duration::from_secs(15);
        sleep(margin);
        disk::hang(&site.nodes.list[2].folder, true);
        site.nodes.list[0].jabiru(&["roster", &account, "add", "juliet@other.example"], "");
        site.nodes.list.iter_mut().for_each(Node::kill);
        disk::hang(&site.nodes.list[2].folder, false);
        sleep(margin);
        cut_off(&site.network, 2, &[0, 1]);
        site.nodes.list.iter_mut().for_each(Node::spawn);
        site.nodes.list.iter_mut().for_each(Node::wait_until_serving);
        site.nodes.wait_until_those_agree(&[0, 1]);
        let mut client = site.log_in(&user, 2, &[]);
        client.ask(&account, "get", "<query xmlns='jabber:iq:roster'/>");
        assert!(!client.received.contains("juliet@"), "{}", client.received);

        let [n0, n1, n2] = [0, 1, 2].map(|at| site.network.host(at).into());
        network::set_delay(n0, n1, Duration::from_millis(200));
        // the nodes measure the link meanwhile
        sleep(Duration::from_secs(4));
        let [home, own] = [0, 2].map(|at| &site.nodes.list[at]);
        let start = own.log().len();
        let wait_for_line = |text: &str| wait_for(text, || own.log()[start..].contains(text));
        disk::hang_syncs(&own.folder, true);
        network::heal(n1, n2);
        network::heal(n2, n1);
        wait_for_line(&format!("node joined node={}", home.name));
        disk::hang_syncs(&own.folder, false);
        wait_for_line("rows that were missed have been fetched");
        assert!(home.sessions().is_empty(), "the home node has met the session too early");
        client.wait_for("juliet@other.example");
    });
}

#[test]
fn change_at_which_the_disk_of_the_home_node_fails_is_pushed() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let user = site.account_at_home("user", 2);
        let account = format!("{user}@localhost");
        let mut client = site.log_in(&user, 0, &[]);
        client.ask(&account, "get", "<query xmlns='jabber:iq:roster'/>");
        client.ask(&account, "get", "<blocklist xmlns='urn:xmpp:blocking'/>");
        site.nodes.wait_until_all_agree();
        disk::fail_writes(site.nodes.list[2].folder.join("data"), true);
        let contact = "<query xmlns='jabber:iq:roster'><item jid='bob@localhost'/></query>";
        let change = if seed() == 0 { contact } else { BLOCK_BOB };
        client.ask(&account, "set", change);
        assert!(!client.received.contains("type='error'"), "{}", client.received);
        client.wait_for("<item jid='bob@localhost'");
    });
}

#[test]
fn contact_gets_presence_if_a_disk_begins_to_hang_at_its_approval() {
    simulated!(0..6);
    run_alone(async {
        let site = Site::start();
        let [user, contact] = ["user", "contact"].map(|prefix| site.account_at_home(prefix, 0));
        let mut shown = site.log_in(&user, 2, &[]);
        let mut viewer = site.log_in(&contact, 1, &[]);
        viewer.raw.send(format!("<presence to='{user}@localhost' type='subscribe'/>").as_bytes());
        shown.wait_for("type='subscribe'");
        site.nodes.wait_until_all_agree();
        disk::hang_syncs(site.nodes.list[2].folder.join("data"), true);
        shown
            .raw
            .send(format!("<presence to='{contact}@localhost' type='subscribed'/>").as_bytes());
        wait_for("the contact is shown", || viewer.shows(&user));
        disk::hang_syncs(site.nodes.list[2].folder.join("data"), false);
    });
}

#[test]
fn events_of_a_node_that_has_died_alone_come_from_its_items() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        let mut ann = site.log_in("ann", 2, &[]);
        let mut bob = site.log_in("bob", 0, &[]);
        ann.create_nodes();
        bob.tell_both_nodes("<subscribe node='news' jid='bob@localhost'/>");
        site.nodes.wait_until_all_agree();
        ann.publish("early");
        ann.publish("wrong");
        site.cut_off();
        ann.tell_both_nodes("<retract node='news'><item id='wrong'/></retract>");
        ann.publish("alone");
        site.nodes.list[2].kill();
        (0..3).for_each(|at| site.network.heal(at));
        site.nodes.list[2].start();
        for event in ["<retract id='wrong'", "<item id='alone'"] {
            wait_for(event, || !bob.events_with(event).contains(&0));
        }
        let [of_service, _] = bob.events_with("<item id='early'");
        assert_eq!(of_service, 1, "{}", bob.received);
    });
}

#[test]
fn item_that_both_sides_have_changed_ends_with_the_later_event() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start();
        let mut ann = site.log_in("ann", 2, &[]);
        let mut bob = site.log_in("bob", 0, &[]);
        ann.create_nodes();
        bob.tell_both_nodes("<subscribe node='news' jid='bob@localhost'/>");
        ann.publish("gone");
        site.nodes.wait_until_all_agree();
        site.cut_off();
        ann.publish("kept");
        ann.publish("gone");
        let mut later = site.log_in("ann", 0, &[]);
        later.tell_both_nodes("<retract node='news'><item id='gone'/></retract>");
        let item = "<item id='kept'><b xmlns='urn:b'/></item>";
        later.tell_both_nodes(&format!("<publish node='news'>{item}</publish>"));
        (0..3).for_each(|at| site.network.heal(at));
        site.wait_for_round();
        bob.ask("localhost", "get", "<ping xmlns='urn:xmpp:ping'/>");
        for from in ADDRESSES.map(|from| format!(" from='{from}'")) {
            for (id, state) in [("id='kept'", "urn:b"), ("id='gone'", "<retract ")] {
                let mut events = bob.received.rsplit("<message");
                let last = events.find(|it| it.contains(&from) && it.contains(id));
                assert!(last.is_some_and(|it| it.contains(state)), "{last:?}");
            }
        }
    });
}

#[test]
fn logout_reaches_contacts_that_its_node_could_not_read() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start_with_gateway();
        let user = site.account_at_home("user", 1);
        let mut shown = site.log_in(&user, 0, &[]);
        let mut bob = site.log_in("bob", 2, &[]);
        bob.watch("bob", (&user, &mut shown));
        site.fail_reads(0, Some(&format!("\x03{user}@")));
        shown.raw.send(b"</stream:stream>");
        site.wait_for_failed_read(0);
        site.nodes.wait_until_all_agree();
        assert!(bob.shows(&user));
        if seed() == 0 {
            site.fail_reads(0, None);
        } else {
            site.nodes.list[0].kill();
        }
        wait_for("the contact has gone", || !bob.shows(&user));
    });
}

#[test]
fn presence_and_events_arrive_when_rows_can_be_read_again() {
    simulated!(0..3);
    run_alone(async {
        let site = Site::start_with_gateway();
        let mut ann = site.log_in("ann", 0, &[]);
        let mut desk = site.bind("ann", "desk", 0);
        let mut bob = site.log_in("bob", 1, &[]);
        bob.watch("bob", ("ann", &mut ann));
        desk.raw.send(b"<presence/>");
        bob.wait_for("from='ann@localhost/desk'");
        ann.create_nodes();
        bob.tell_both_nodes("<subscribe node='news' jid='bob@localhost'/>");
        // the block list of the viewer, or of the sender; then the rows that say who gets events
        let (at, word) = [(1, "\x07bob@"), (0, "\x07ann@"), (1, "ann@")][seed() as usize % 3];
        site.fail_reads(at, Some(word));
        site.nodes.account("cyd", "secret");
        site.bind("cyd", "pc", 1).ask("cyd@localhost", "set", BLOCK_BOB);
        ann.raw.send(b"<presence><status>later</status></presence>");
        desk.raw.send(b"</stream:stream>");
        ann.wait_for("type='unavailable'");
        if at == 1 {
            ann.publish("late");
        }
        site.wait_for_failed_read(at);
        site.fail_reads(at, None);
        bob.wait_for(">later<");
        wait_for("the desk has gone", || !bob.shows_session("ann@localhost/desk"));
        wait_for("both events", || at == 0 || !bob.events_with("<item id='late'").contains(&0));
    });
}

#[test]
fn event_and_first_presence_arrive_when_rows_can_be_read_again() {
    simulated!(0..2);
    run_alone(async {
        let site = Site::start_with_gateway();
        let mut ann = site.log_in("ann", 0, &[]);
        let mut bob = site.log_in("bob", 1, &[]);
        bob.watch("bob", ("ann", &mut ann));
        if seed() == 0 {
            site.fail_reads(1, Some("\x03ann@"));
            let mut desk = site.bind("ann", "desk", 1);
            desk.raw.send(b"<presence/>");
            desk.wait_for("type='wait'");
            site.fail_reads(1, None);
            return bob.wait_for("from='ann@localhost/desk'");
        }
        ann.create_nodes();
        bob.tell_both_nodes("<subscribe node='news' jid='bob@localhost'/>");
        site.fail_reads(1, Some("\x07bob@"));
        ann.ask("ann@localhost", "set", &BLOCK_BOB.replace("bob", "cyd"));
        let publish = "<publish node='news'><item id='late'><a xmlns='urn:a'/></item></publish>";
        ann.ask(ADDRESSES[0], "set", &format!("<pubsub xmlns='{PUBSUB}'>{publish}</pubsub>"));
        site.wait_for_failed_read(1);
        site.fail_reads(1, None);
        bob.wait_for("<item id='late'");
    });
}

fn occupant_presence(nickname: &str, attributes: &str) -> String {
    let addresses = format!("from='{FOREIGN_ROOM}/{nickname}' to='ann@localhost/pc'");
    format!("<presence {addresses}{attributes}><status>of {nickname}</status></presence>")
}

#[test]
fn presence_from_a_foreign_room_reaches_the_other_side_of_a_split() {
    simulated!(0..3);
    run_alone(async {
        let site = Site::start_with_gateway();
        let (mut room, mut ann) = site.enter_foreign_room();
        room.send(&occupant_presence("gone", ""));
        ann.wait_for("of gone");
        site.cut_off();
        if seed() == 2 {
            // a stranger sends more than a node keeps
            let status = format!("<status>{}</status>", "a".repeat(256 << 10));
            for number in 0..70 {
                let addresses = format!("from='eve@gw.localhost/{number}' to='bob@localhost/pc'");
                room.send(&format!("<presence {addresses}>{status}</presence>"));
            }
        }
        room.send(&occupant_presence("gone", " type='unavailable'"));
        room.send(&occupant_presence("new", ""));
        let ping = "<ping xmlns='urn:xmpp:ping'/>";
        room.send(&format!("<iq type='get' id='p' from='gw.localhost' to='localhost'>{ping}</iq>"));
        assert!(!room.read_until("id='p'").contains("unavailable"));
        site.heal();
        ann.wait_for("of new");
        site.wait_for_round();
        assert!(!ann.shows_session(&format!("{FOREIGN_ROOM}/gone")));
        assert_eq!(ann.presence_of(&format!("{FOREIGN_ROOM}/old")), [true]);
        assert!(!room.has_received("unavailable"));
    });
}

#[test]
fn foreign_room_is_told_of_a_session_that_has_died_with_its_node() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start_with_gateway();
        let (mut room, _ann) = site.enter_foreign_room();
        site.nodes.wait_until_all_agree();
        if seed() == 1 {
            site.cut_off();
        }
        site.nodes.list[2].kill();
        (0..3).for_each(|at| site.network.heal(at));
        site.nodes.list[2].start();
        wait_for("the room is told", || room.has_received("type='unavailable'"));
    });
}

#[test]
fn foreign_room_is_told_of_a_lost_session_by_a_node_that_was_frozen_at_its_entry() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start_with_gateway();
        let mut room = Component::online(&site.nodes.list[0], "gw.localhost", "s3cr3t");
        let mut ann = site.log_in("ann", 1, &[]);
        site.freeze_last();
        ann.raw.send(format!("<presence to='{FOREIGN_ROOM}/ann'/>").as_bytes());
        room.read_until("/ann'");
        site.thaw_last();
        site.nodes.wait_until_all_agree();
        let mut room = Component::online(&site.nodes.list[2], "gw.localhost", "s3cr3t");
        site.nodes.list[..2].iter_mut().for_each(Node::kill);
        room.read_until("type='unavailable'");
    });
}

#[test]
fn session_sees_its_contacts_although_its_probes_have_died_with_its_node() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start();
        site.nodes.account("romeo", "r0m30");
        let mut bob = site.log_in("bob", 0, &[]);
        let mut desk = Client { raw: Raw::direct(&site.nodes.list[1]), received: String::new() };
        desk.raw.bind("romeo", "r0m30", "desk");
        desk.raw.send(b"<presence/>");
        desk.watch("romeo", ("bob", &mut bob));
        site.nodes.wait_until_all_agree();
        // n1 is the backup node
        site.network.cut(2, 0);
        let mut phone = ResumableClient::online(&site.nodes, 2, "phone");
        // long enough for the copy of the session, too short for a relay
        tokio::time::sleep(Duration::from_millis(50)).await;
        site.nodes.list[2].kill();
        site.network.heal(2);
        let earlier = std::mem::take(&mut phone.received);
        let resumed = phone.resume(&site.nodes, 1);
        assert!(resumed.contains("<resumed"), "{resumed}");
        if attribute(&resumed, " h") == "0" {
            phone.raw.send(b"<presence/>");
        }
        let mut phone = Client { raw: phone.raw, received: earlier + &phone.received };
        phone.wait_for("from='bob@localhost/pc'");
    });
}

/// n2 is left without a copy of the room, and cannot take Bob back before the room moves to n0. That node
/// has never met the silent n1.
#[test]
fn occupant_stays_in_a_room_without_its_silent_node_that_moves_to_a_restarted_one() {
    simulated!(0..2);
    run_alone(async {
        let mut site = Site::start_with_gateway();
        let rooms = [room_with_home_nodes([0, 1], &site.nodes, "hall")];
        let room = &rooms[0];
        let say = |client: &mut Client, text: &str| {
            let message =
                format!("<message to='{room}' type='groupchat'><body>{text}</body></message>");
            client.raw.send(message.as_bytes());
        };
        let mut ann = site.log_in("ann", 2, &rooms);
        let field = "<field var='muc#roomconfig_persistentroom'><value>1</value></field>";
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
        ann.ask(room, "set", &query);
        let mut bob = site.log_in("bob", 2, &rooms);
        site.nodes.wait_until_all_agree();

        site.fail_reads(2, Some("bob@localhost"));
        for other in [0, 2] {
            site.network.cut(1, other);
            site.network.cut(other, 1);
        }
        site.nodes.list[0].kill();
        wait_for("n2 is alone", || serving_node_count(&site.nodes.list[2]) == Some(1));
        say(&mut ann, "alone");
        ann.wait_for(">alone<");

        site.nodes.list[0].start();
        wait_for("n0 has the room", || site.nodes.list[0].metric("jabiru_muc_rooms") > 0.0);
        site.fail_reads(2, None);
        say(&mut bob, "still here");
        ann.wait_for(">still here<");
        assert!(bob.occupants(room).contains(&"bob"), "{}", bob.received);
    });
}
