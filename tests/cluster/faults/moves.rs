//! A client changes its node faster than the nodes can inform each other.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use jabiru_simulator::{seed, simulated};
use rand::{random, random_range};

use super::delay::Delay;
use super::interrupted_work::{self, GAP, ROMEO, device, send_words, unavailable_device};
use super::net::TestNetwork;
use super::rooms::{open_room_without_archive, room_with_home_nodes};
use super::run_alone;
use super::session_copies::start_four;
use super::shared_rooms::{Homes, SharedRooms, WATCH_TIME};
use super::splits::{LONG_SPLIT_TIME, cut_in_half, heal_between, reunite, split_in_half};
use crate::drain::run_command;
use crate::failed_writes::{acknowledged, with_acks};
use crate::support::crowds::{enter_room, open_room};
use crate::support::raw::Raw;
use crate::support::resumption::{
    MovingClient, ResumableClient, SM, check_quick_moves, juliet, message_numbers, send_numbered,
};
use crate::support::{Node, Nodes, STEP_TIME_MAX, wait_for};

const NODES: usize = 3;

/// How many stanzas of one sender may be on their way. This keeps a slow machine within the offline
/// quota of strangers, and within the messages that a session remembers.
const UNSEEN_MAX: usize = 60;

/// How long a node stalls: less than the others need to take it for lost.
const STALL_TIME: Duration = Duration::from_millis(400);

const ROOM: &str = "hall@conference.localhost";

/// What a sender sends to the phone. Each takes another way through the cluster.
#[derive(Debug, Clone, Copy)]
enum Traffic {
    Chat,
    Presence,
    Room,
}

/// A client that sends numbered stanzas.
struct Sender {
    raw: Raw,
    traffic: Traffic,
    /// The text before each number.
    label: String,
    sent: usize,
}

impl Sender {
    fn log_in(nodes: &Nodes, at: usize, traffic: Traffic) -> Sender {
        let mut raw = Raw::direct(&nodes.list[at]);
        let user = if matches!(traffic, Traffic::Presence) { "nurse" } else { "juliet" };
        raw.bind(user, "secret", &format!("{traffic:?}{at}"));
        Sender { raw, traffic, label: format!("{traffic:?} from {at}: "), sent: 0 }
    }

    fn send_next(&mut self) {
        self.sent += 1;
        let text = self.last_text();
        let message =
            |to, kind| format!("<message to='{to}' type='{kind}'><body>{text}</body></message>");
        let stanza = match self.traffic {
            Traffic::Chat => message("romeo@localhost", "chat"),
            Traffic::Presence => format!("<presence><status>{text}</status></presence>"),
            Traffic::Room => message(ROOM, "groupchat"),
        };
        self.raw.send(stanza.as_bytes());
    }

    fn last_text(&self) -> String {
        format!("{}{}.", self.label, self.sent)
    }

    /// Presence waits until the phone has the one before, which it would replace while the phone is
    /// disconnected.
    fn may_send(&self, received: &str) -> bool {
        let unseen_max = if matches!(self.traffic, Traffic::Presence) { 1 } else { UNSEEN_MAX };
        self.sent < self.numbers_in(received).len() + unseen_max
    }

    fn numbers_in(&self, received: &str) -> Vec<usize> {
        let number = |rest: &str| rest.split_once('.')?.0.parse().ok();
        received.split(&self.label).skip(1).filter_map(number).collect()
    }

    /// Describes what the phone has not received once and in order.
    fn faults(&self, received: &str) -> Option<String> {
        let numbers = self.numbers_in(received);
        let missing = (1..=self.sent).filter(|number| !numbers.contains(number)).count();
        let late: Vec<_> = numbers.windows(2).filter(|pair| pair[0] >= pair[1]).collect();
        (missing + late.len() > 0).then(|| {
            format!("{}{missing} of {} missing, late or repeated: {late:?}", self.label, self.sent)
        })
    }
}

fn start(network: &TestNetwork) -> Nodes {
    let mut nodes = Nodes::prepare_at(network.placements(), "[archive]\n");
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_serving);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes
}

fn end(network: &TestNetwork, delay: Delay) {
    (0..NODES).for_each(|at| network.heal(at));
    delay.end();
}

/// Senders of chat and of presence on each node, and one in a room that the phone has entered.
fn senders(nodes: &Nodes, phone: &mut MovingClient) -> Vec<Sender> {
    ["juliet", "nurse"].iter().for_each(|user| nodes.account(user, "secret"));
    let mut nurse = Sender::log_in(nodes, 0, Traffic::Presence);
    nurse.raw.send(b"<presence><status>ready</status></presence>");
    phone.raw.send(b"<presence to='nurse@localhost' type='subscribe'/>");
    nurse.raw.read_until("type='subscribe'");
    nurse.raw.send(b"<presence to='romeo@localhost' type='subscribed'/>");
    phone.read_while(|received| !received.contains("ready"));

    let join = |nick| {
        format!(
            "<presence to='{ROOM}/{nick}'><x xmlns='http://jabber.org/protocol/muc'/></presence>"
        )
    };
    let mut occupant = Sender::log_in(nodes, 1, Traffic::Room);
    occupant.raw.send(join("juliet").as_bytes());
    let form = "<x xmlns='jabber:x:data' type='submit'/>";
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    occupant.raw.send(format!("<iq to='{ROOM}' type='set' id='open'>{query}</iq>").as_bytes());
    occupant.raw.read_until("id='open'");
    phone.raw.send(join("romeo").as_bytes());
    phone.read_while(|received| !received.contains("<subject"));

    let mut senders = vec![nurse, occupant];
    senders.extend((1..NODES).map(|at| Sender::log_in(nodes, at, Traffic::Presence)));
    senders.extend((0..NODES).map(|at| Sender::log_in(nodes, at, Traffic::Chat)));
    senders
}

/// Reads until the answer to a request has arrived, which is held back during a handover. Copies what
/// arrives to `seen`.
fn wait_for_handover(phone: &mut MovingClient, number: usize, seen: &Mutex<String>) {
    let id = format!("id='move{number}'");
    let request = format!(
        "<iq to='juliet@localhost/none' type='get' {id}><ping xmlns='urn:xmpp:ping'/></iq>"
    );
    phone.raw.send(request.as_bytes());
    phone.read_while(|received| {
        received.clone_into(&mut seen.lock().expect("no panic"));
        !received.contains(&id)
    });
}

/// Moves a phone from node to node while all senders send, and checks that it gets each stanza once
/// and in order. `stall` is how long the third node stands still at each move.
fn check_moves(delay: Duration, stall: Option<Duration>, moves: usize) {
    let rounds =
        std::env::var("JABIRU_ROUNDS").map_or(1, |rounds| rounds.parse().expect("a number"));
    let network = TestNetwork::build(NODES);
    let nodes = start(&network);
    let mut phone = MovingClient::online(&nodes, 0);
    let mut senders = senders(&nodes, &mut phone);
    // short enough for a stanza to overtake one that passes a third node
    let send_interval = delay * 3 / 4;
    let delay = Delay::begin(&network, NODES, delay, delay / 10);
    let (should_stop, begin) = (AtomicBool::new(false), Instant::now());
    let seen = Mutex::new(String::new());
    thread::scope(|scope| {
        scope.spawn(|| {
            while !should_stop.load(Ordering::Relaxed) && begin.elapsed() < STEP_TIME_MAX * rounds {
                let seen = seen.lock().expect("no panic").clone();
                senders
                    .iter_mut()
                    .filter(|sender| sender.may_send(&seen))
                    .for_each(Sender::send_next);
                thread::sleep(send_interval);
            }
        });
        for count in 1..=moves * rounds as usize {
            let to = count % NODES;
            phone.move_to(&nodes, to);
            if let Some(stall) = stall {
                let third = &nodes.list[(to + 1) % NODES];
                third.signal("-STOP");
                thread::sleep(stall);
                third.signal("-CONT");
            }
            // every other move begins while the handover of the one before is under way
            if count % 2 == 1 || count == moves * rounds as usize {
                wait_for_handover(&mut phone, count, &seen);
            }
        }
        should_stop.store(true, Ordering::Relaxed);
    });
    end(&network, delay);
    // one more from each, which the phone gets even if it has missed the one before
    senders.iter_mut().for_each(Sender::send_next);
    for sender in &senders {
        phone.read_while(|received| !received.contains(&sender.last_text()));
    }
    let faults: Vec<_> =
        senders.iter().filter_map(|sender| sender.faults(&phone.received)).collect();
    println!(
        "sent: {:?}",
        Vec::from_iter(senders.iter().map(|sender| (sender.traffic, sender.sent)))
    );
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn client_changes_nodes_quickly_while_links_are_slow() {
    simulated!();
    run_alone(async {
        let network = TestNetwork::build(NODES);
        let nodes = start(&network);
        nodes.account("juliet", "jul13t");
        let delay = Duration::from_millis(20);
        let delay = Delay::begin(&network, NODES, delay, delay);
        check_quick_moves(&nodes, 3);
        end(&network, delay);
    });
}

#[test]
fn resumption_keeps_all_stanzas_in_order_with_80_ms_between_nodes() {
    simulated!();
    run_alone(async { check_moves(Duration::from_millis(80), None, 6) });
}

#[test]
fn resumption_keeps_all_stanzas_in_order_with_300_ms_between_nodes() {
    simulated!();
    run_alone(async { check_moves(Duration::from_millis(300), None, 3) });
}

#[test]
fn resumption_keeps_all_stanzas_in_order_while_a_node_stalls() {
    simulated!();
    run_alone(async { check_moves(Duration::from_millis(80), Some(STALL_TIME), 3) });
}

/// Clients move from n0 to n1, one after each `pause`, until n0's answers are lost. One direction is so slow
/// that the cut meets each step of a resumption. The nodes get the time `lead` to measure that.
fn check_resumptions_at_a_cut(
    (slow, delay): ([usize; 2], Duration),
    lead: Duration,
    pause: Duration,
) {
    let network = TestNetwork::build(NODES);
    let nodes = start(&network);
    let log_in = |number: usize| {
        let client = ResumableClient::online(&nodes, 0, &format!("phone{number}"));
        let mut next = Raw::direct(&nodes.list[1]);
        next.authenticate("romeo", "r0m30");
        (client, next)
    };
    let mut clients = Vec::from_iter((0..8).map(log_in));
    let [from, to] = slow.map(|at| network.host(at).into());
    jabiru_simulator::network::set_delay(from, to, delay);
    thread::sleep(lead);
    for (ResumableClient { handled, id, .. }, next) in &mut clients {
        next.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
        thread::sleep(pause);
    }
    network.cut(0, 1);
    for (_, next) in &mut clients {
        let answer = next.read_until("/>");
        assert!(answer.starts_with("<resumed"), "{answer}");
    }
    (0..NODES).for_each(|at| network.heal(at));
}

#[test]
fn resumption_outlasts_a_link_that_loses_its_answers() {
    simulated!();
    let delay = Duration::from_millis(200);
    run_alone(async { check_resumptions_at_a_cut(([1, 0], delay), Duration::ZERO, delay / 2) });
}

/// Such a link is given up only after 3 s, so a request that has been answered is repeated that late.
#[test]
fn resumption_outlasts_a_slow_link_that_loses_its_answers() {
    simulated!();
    let delay = Duration::from_millis(900);
    run_alone(async { check_resumptions_at_a_cut(([0, 1], delay), 10 * delay, delay / 3) });
}

#[test]
fn end_of_a_replaced_session_does_not_undo_the_presence_of_the_new_one() {
    simulated!();
    run_alone(async {
        let network = TestNetwork::build(NODES);
        let nodes = start(&network);
        let online = |at: usize, resource: &str| {
            let mut raw = Raw::direct(&nodes.list[at]);
            raw.bind("romeo", "r0m30", resource);
            raw.send(format!("<presence><status>at {at}</status></presence>").as_bytes());
            raw
        };
        let (mut former, mut witness, mut laptop) =
            (online(0, "phone"), online(0, "desk"), online(1, "laptop"));
        laptop.read_until("from='romeo@localhost/phone'");
        witness.read_until("from='romeo@localhost/phone'");
        let delay = Delay::begin(&network, NODES, Duration::from_millis(80), Duration::ZERO);

        let mut phone = Raw::direct(&nodes.list[1]);
        phone.bind("romeo", "r0m30", "phone");
        former.read_until_closed();
        witness.read_until("type='unavailable'");
        phone.send(b"<presence><status>back</status></presence>");
        // behind the end of the former session, on the same link
        witness.send(b"<presence><status>last</status></presence>");
        let seen = laptop.read_until("last</status>");
        let seen = laptop.read_more_until(seen, "back</status>");
        end(&network, delay);

        let latest = seen.rsplit("from='romeo@localhost/phone'").next().expect("a part");
        assert!(
            latest
                .split("</presence>")
                .next()
                .is_some_and(|one| one.contains("back") && !one.contains("unavailable")),
            "{seen}"
        );
    });
}

#[test]
fn sessions_that_log_in_at_once_and_then_move_see_each_other() {
    simulated!();
    run_alone(async {
        let network = TestNetwork::build(NODES);
        let nodes = start(&network);
        let delay = Delay::begin(&network, NODES, Duration::from_millis(5), Duration::ZERO);
        // a node looks for missing presence every 250 ms: the moves are between its first two looks
        for pause in [100, 190, 280] {
            let names = ["phone", "laptop"].map(|name| format!("{name}{pause}"));
            let mut phone = unavailable_device(&nodes, 0, &names[0]);
            let mut laptop = unavailable_device(&nodes, 1, &names[1]);
            phone.raw.send(b"<presence/>");
            laptop.raw.send(b"<presence/>");
            thread::sleep(Duration::from_millis(pause));
            assert!(phone.resume(&nodes, 2).starts_with("<resumed"));
            assert!(laptop.resume(&nodes, 0).starts_with("<resumed"));
            phone.read_until(&format!("from='romeo@localhost/{}'", names[1]));
            laptop.read_until(&format!("from='romeo@localhost/{}'", names[0]));
        }
        end(&network, delay);
    });
}

#[test]
fn session_that_moves_to_a_simultaneous_login_sees_it_although_its_former_node_ends() {
    simulated!(0..2);
    run_alone(async {
        let network = TestNetwork::build(NODES);
        let mut nodes = start(&network);
        let delay = Delay::begin(&network, NODES, Duration::from_millis(5), Duration::ZERO);
        let mut phone = unavailable_device(&nodes, 0, "phone");
        let mut laptop = unavailable_device(&nodes, 1, "laptop");
        phone.raw.send(b"<presence/>");
        laptop.raw.send(b"<presence/>");
        thread::sleep(Duration::from_millis(50));
        assert!(laptop.resume(&nodes, 0).starts_with("<resumed"));
        // the node ends after the handover, and before its second look for missing presence
        thread::sleep(Duration::from_millis(70));
        nodes.list[1].kill();
        phone.read_until("from='romeo@localhost/laptop'");
        laptop.read_until("from='romeo@localhost/phone'");
        let has_adopted = nodes.list.iter().any(|node| node.log().contains("adopted sessions"));
        assert!(!has_adopted, "a merge exchanges all presence again, so the test shows nothing");
        end(&network, delay);
    });
}

/// The fetch waits for the handover, which takes longer than both other nodes wait for the session.
#[test]
fn new_message_does_not_pass_stored_ones_if_the_node_drains_during_a_slow_handover() {
    simulated!();
    let (_hosts, nodes, [home, own, other]) = interrupted_work::start(ROMEO, "handover:slow:24");
    let mut juliet = with_acks(juliet(&nodes, home));
    send_numbered(&mut juliet, ROMEO, 1);
    wait_for("the message is stored", || acknowledged(&mut juliet) == "1");
    let mut phone = unavailable_device(&nodes, own, "phone");
    assert!(phone.resume(&nodes, other).starts_with("<resumed"));
    phone.raw.send(b"<presence/>");
    thread::sleep(GAP);
    send_numbered(&mut juliet, ROMEO, 2);
    thread::sleep(GAP);
    run_command(&nodes.list[other], &["drain", "--deadline", "0s"]);
    let answer = phone.resume(&nodes, home);
    assert!(answer.starts_with("<resumed"), "{answer}");
    phone.read_until("word 1.");
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

/// The time from one node to another on a slow link.
const HOP: Duration = Duration::from_millis(100);

fn slow_down(hosts: &TestNetwork, [one, other]: [usize; 2]) {
    for (from, to) in [(one, other), (other, one)] {
        jabiru_simulator::network::set_delay(hosts.host(from).into(), hosts.host(to).into(), HOP);
    }
}

const DRAIN: &[&str] = &["drain", "--deadline", "0s"];

/// Clients leave n0 one after the other, and meet each step of its drain. A slow link
/// delays the copy that a node makes before it takes a stream.
fn check_resumptions_at_a_drain(count: usize, command: &[&str], slow: impl Fn(&TestNetwork)) {
    let network = TestNetwork::build(count);
    let nodes = start(&network);
    let log_in = |number: usize| {
        let client = ResumableClient::online(&nodes, 0, &format!("phone{number}"));
        let mut next = Raw::direct(&nodes.list[1 + number % (count - 1)]);
        next.authenticate("romeo", "r0m30");
        (client, next)
    };
    let mut clients = Vec::from_iter((0..10).map(log_in));
    slow(&network);
    thread::scope(|scope| {
        for (number, (ResumableClient { handled, id, .. }, next)) in clients.iter_mut().enumerate()
        {
            if number == 4 {
                scope.spawn(|| assert_eq!(run_command(&nodes.list[0], command).0, 0));
            }
            next.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
            thread::sleep(HOP / 3);
        }
    });
    for (number, (_, next)) in clients.iter_mut().enumerate() {
        let answer = next.read_until("/>");
        assert!(answer.starts_with("<resumed"), "phone{number}: {answer}");
    }
}

#[test]
fn client_resumes_at_the_node_to_which_a_drain_moves_its_session() {
    simulated!();
    run_alone(async { check_resumptions_at_a_drain(3, DRAIN, |hosts| slow_down(hosts, [1, 2])) });
}

#[test]
fn drain_waits_for_a_resumption_at_the_only_other_node() {
    simulated!();
    run_alone(async { check_resumptions_at_a_drain(2, DRAIN, |hosts| slow_down(hosts, [0, 1])) });
}

#[test]
fn resumptions_meet_a_drain_or_a_stop_over_links_of_any_speed() {
    simulated!(0..4);
    let count = random_range(2..=4);
    let slow = |hosts: &TestNetwork| {
        for link in 0..count * count {
            let [from, to] = [link / count, link % count].map(|at| hosts.host(at).into());
            let delay = if random() { random_range(Duration::ZERO..HOP) } else { Duration::ZERO };
            jabiru_simulator::network::set_delay(from, to, delay);
        }
    };
    let command = if random() { DRAIN } else { &["stop"] };
    run_alone(async { check_resumptions_at_a_drain(count, command, slow) });
}

/// A node stops `pause` after a client has asked it to resume. Some clients would forget their sessions
/// at a stream error.
fn check_stop_during_a_resumption(pause: Duration) {
    let network = TestNetwork::build(3);
    let nodes = start(&network);
    let mut phone = ResumableClient::online(&nodes, 1, "phone");
    phone.raw = Raw::direct(&nodes.list[0]);
    phone.raw.authenticate("romeo", "r0m30");
    slow_down(&network, [0, 1]);
    let ResumableClient { raw, handled, id, .. } = &mut phone;
    raw.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
    thread::sleep(pause);
    assert_eq!(run_command(&nodes.list[0], &["stop"]).0, 0);
    let last = raw.read_until_closed();
    assert!(!last.contains("stream:"), "{pause:?}: {last}");
    let answer = phone.resume(&nodes, 2);
    assert!(answer.starts_with("<resumed"), "{pause:?}: {answer}");
}

#[test]
fn stop_breaks_the_search_for_a_stream_off_without_an_error() {
    simulated!();
    run_alone(async { check_stop_during_a_resumption(HOP / 3) });
}

#[test]
fn stop_meets_a_resumption_at_any_step() {
    simulated!(0..4);
    run_alone(async { check_stop_during_a_resumption(random_range(HOP..7 * HOP)) });
}

/// The former session has acknowledged nothing. Its roster and pushes could overwrite newer ones.
#[test]
fn new_session_gets_no_answer_or_push_of_the_one_that_it_replaces() {
    simulated!();
    run_alone(async {
        let network = TestNetwork::build(2);
        let nodes = start(&network);
        for at in 0..2 {
            let mut former = ResumableClient::online(&nodes, 0, &format!("phone{at}"));
            let item = format!("<item jid='tybalt{at}@localhost'/>");
            let requests = format!(
                "<iq type='get' id='1'><query xmlns='jabber:iq:roster'/></iq>\
                 <iq type='get' id='2'><query xmlns='urn:example:unknown'/></iq>\
                 <iq type='set' id='3'><query xmlns='jabber:iq:roster'>{item}</query></iq>"
            );
            former.raw.send(requests.as_bytes());
            for part in ["id='1'", "id='2'", "id='3'", "type='set'"] {
                former.read_until(part);
            }
            let ping = "id='ping' type='get'><ping xmlns='urn:xmpp:ping'/></iq>";
            let mut laptop = ResumableClient::online(&nodes, 0, "laptop");
            laptop.raw.send(format!("<iq to='romeo@localhost/phone{at}' {ping}").as_bytes());
            former.read_until("id='ping'");

            let mut next = Raw::direct(&nodes.list[at]);
            next.authenticate("romeo", "r0m30");
            let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'>";
            next.send(format!("{bind}<resource>phone{at}</resource></bind></iq>").as_bytes());
            let received = next.read_until("id='ping'");
            assert_eq!(received.matches("<iq").count(), 2, "{received}");
        }
    });
}

/// A split, in which the first two nodes adopt the session of the phone. The laptop logs in afterwards.
fn split_off_adoption(
    hosts: &TestNetwork,
    nodes: &Nodes,
    places: [usize; 4],
) -> [ResumableClient; 2] {
    let [_, _, own, other] = places;
    let phone = device(nodes, own, "phone");
    split_in_half(hosts, nodes, places);
    [phone, device(nodes, other, "laptop")]
}

/// The nodes `apart` meet the node `at`, and lose power after `time`: it has their rows, and no merge has begun.
fn lose_adoption(
    (hosts, nodes): (&TestNetwork, &mut Nodes),
    apart: [usize; 2],
    at: usize,
    time: Duration,
) {
    let joined_count = || nodes.list[at].log().matches("node joined").count();
    let before = joined_count();
    heal_between(hosts, at, &apart);
    // `wait_for` may return later than `time` after the meeting
    let begin = Instant::now();
    while joined_count() == before {
        assert!(begin.elapsed() < STEP_TIME_MAX, "the nodes do not meet");
        thread::sleep(HOP / 20);
    }
    thread::sleep(time);
    for other in apart {
        nodes.list[other].lose_power();
    }
}

/// Sends messages until after the rows of the lost nodes have lingered.
fn expect_each_word(phone: &mut ResumableClient, from: &mut Raw, to: &str, kind: &str) {
    const LAST: usize = 24;
    send_words(from, (to, kind), 1..=LAST, GAP);
    phone.read_until(&format!("word {LAST}."));
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=LAST));
}

/// Only the node of the sender and of the room learns of the adoption.
fn check_lost_adoption_at_a_third_node(is_in_room: bool) {
    let (hosts, mut nodes, places @ [backup, next, own, other]) = start_four();
    let mut juliet = juliet(&nodes, other);
    let [mut phone, _laptop] = split_off_adoption(&hosts, &nodes, places);
    let room = room_with_home_nodes([other], &nodes, "hall");
    let open = if seed() < 2 { open_room_without_archive(&room) } else { open_room(&room) };
    juliet.send((enter_room(&room, "Juliet") + &open).as_bytes());
    juliet.read_until("id='open'");
    phone.raw.send(enter_room(&room, "Romeo").as_bytes());
    phone.read_until("<subject");
    slow_down(&hosts, [own, other]);
    lose_adoption((&hosts, &mut nodes), [backup, next], other, HOP / 2);
    let (to, kind) = if is_in_room { (room.as_str(), "groupchat") } else { (ROMEO, "headline") };
    expect_each_word(&mut phone, &mut juliet, to, kind);
}

/// Headlines are stored nowhere, and the laptop gets them too.
#[test]
fn messages_of_a_third_node_for_a_lost_adoption_reach_the_original_session() {
    simulated!(0..2);
    check_lost_adoption_at_a_third_node(false);
}

/// With the first two seeds the room has no archive, so catching up cannot bring the messages.
#[test]
fn room_messages_for_a_lost_adoption_reach_the_original_session() {
    simulated!(0..4);
    check_lost_adoption_at_a_third_node(true);
}

/// Those from before the loss is noticed come back. Later ones go to the original session at once.
#[test]
fn messages_of_its_own_node_for_a_lost_adoption_reach_the_original_session() {
    simulated!(0..2);
    let (hosts, mut nodes, places @ [backup, next, own, _]) = start_four();
    let mut juliet = juliet(&nodes, own);
    let [mut phone, _laptop] = split_off_adoption(&hosts, &nodes, places);
    let _delay = Delay::begin(&hosts, 4, HOP, Duration::ZERO);
    lose_adoption((&hosts, &mut nodes), [backup, next], own, HOP * 7 / 2);
    expect_each_word(&mut phone, &mut juliet, ROMEO, "headline");
}

/// The client can speak in each room, and is told of no exit of its own.
fn expect_occupant(client: &mut Raw, rooms: &[String]) {
    let mut received = String::new();
    for room in rooms {
        let id = format!("id='in {room}'");
        let message =
            format!("<message to='{room}' type='groupchat' {id}><body>b</body></message>");
        client.send(message.as_bytes());
        received = client.read_more_until(received, &id);
        assert!(received.contains(&id), "{received}");
    }
    assert!(!received.contains("code='332'") && !received.contains("type='error'"), "{received}");
}

/// Begins a split that parts both nodes of the phone's new session from its former node and from Juliet. With
/// a `delay`, they have not heard of that session.
fn cut_after_resumption(homes: Homes, delay: Duration) -> (SharedRooms, ResumableClient) {
    let (shared, mut phone) = SharedRooms::open(homes);
    let [_, next, own, other] = shared.places.map(|at| shared.hosts.host(at).into());
    for to in [own, other] {
        jabiru_simulator::network::set_delay(next, to, delay);
    }
    shared.move_to_adopter(&mut phone);
    cut_in_half(&shared.hosts, shared.places);
    (shared, phone)
}

fn check_split_after_resumption(delay: Duration) {
    let (mut shared, mut phone) = cut_after_resumption(Homes::NodesOfClients, delay);
    shared.nodes.wait_until_those_agree(&shared.places[..2]);
    shared.wait_until_romeo_has_left();
    reunite(&shared.hosts, &shared.nodes);
    expect_occupant(&mut phone.raw, &shared.rooms);
}

#[test]
fn client_stays_in_its_rooms_if_a_split_interrupts_its_handover() {
    simulated!(0..2);
    check_split_after_resumption(Duration::ZERO);
}

#[test]
fn client_stays_in_rooms_that_have_not_heard_of_its_resumption_before_a_split() {
    simulated!(0..2);
    check_split_after_resumption(HOP);
}

/// The former node reports the end of the silent successor, and the split is over before the rooms hear of it.
#[test]
fn client_stays_in_its_rooms_if_the_report_of_its_end_outlasts_a_split() {
    simulated!(0..4);
    let (shared, mut phone) = cut_after_resumption(Homes::NodesOfClients, Duration::ZERO);
    let [_, _, own, other] = shared.places;
    let [from, to] = [own, other].map(|at| shared.hosts.host(at).into());
    jabiru_simulator::network::set_delay(from, to, HOP * 3);
    wait_for("the former node gives the session up", || {
        let log = shared.nodes.list[own].log();
        let since_split = log.split_once("node gone").unwrap_or_default().1;
        // the second, if the row of the successor has not come before the split
        since_split.contains("sessions were lost") || since_split.contains("session released")
    });
    reunite(&shared.hosts, &shared.nodes);
    thread::sleep(WATCH_TIME);
    expect_occupant(&mut phone.raw, &shared.rooms);
}

/// The rooms still hear of her node from a third one, so their roll call is the first to miss her.
#[test]
fn client_stays_in_rooms_that_lose_the_nodes_of_its_side_one_by_one() {
    simulated!(0..2);
    let (mut shared, _phone) = cut_after_resumption(Homes::Adopters, Duration::ZERO);
    thread::sleep(LONG_SPLIT_TIME);
    reunite(&shared.hosts, &shared.nodes);
    expect_occupant(&mut shared.juliet, &shared.rooms);
}

#[test]
fn client_stays_in_rooms_that_list_its_lost_adoption() {
    simulated!(0..2);
    let (mut shared, mut phone) = SharedRooms::open(Homes::NodesOfClients);
    let [backup, next, own, other] = shared.places;
    cut_in_half(&shared.hosts, shared.places);
    thread::sleep(LONG_SPLIT_TIME);
    slow_down(&shared.hosts, [own, other]);
    lose_adoption((&shared.hosts, &mut shared.nodes), [backup, next], other, HOP / 2);
    thread::sleep(WATCH_TIME);
    expect_occupant(&mut phone.raw, &shared.rooms);
}

#[test]
fn client_stays_in_its_rooms_if_its_original_session_expires_during_a_split() {
    simulated!(0..2);
    let (mut shared, mut phone) = SharedRooms::open(Homes::NodesOfClients);
    split_in_half(&shared.hosts, &shared.nodes, shared.places);
    shared.move_to_adopter(&mut phone);
    shared.wait_for_expiry(|| {
        let id = format!("id='alive{}'", phone.handled);
        let ping = format!("<iq type='get' {id}><ping xmlns='urn:xmpp:ping'/></iq>");
        phone.raw.send(ping.as_bytes());
        phone.read_until(&id);
        phone.acknowledge();
    });
    reunite(&shared.hosts, &shared.nodes);
    expect_occupant(&mut phone.raw, &shared.rooms);
}
