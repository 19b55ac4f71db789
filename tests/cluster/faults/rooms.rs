//! Chat rooms on a bad network. After a split, the bans and settings of both sides hold. With a long
//! way between the nodes, a room has many messages under way, and loses none with its home node.

use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru::cluster::members::home_node::rendezvous_order;
use jabiru::cluster::node::NodeName;
use jabiru_simulator::{seed, simulated};

use super::delay::Delay;
use super::interrupted_work::{GAP, cut_off, device, send_words, start_nodes};
use super::net::TestNetwork;
use super::session_copies::start_four;
use super::splits::{cut_in_half, heal_between};
use super::{run_alone, serving_node_count};
use crate::support::crowds::{enter_room, open_room, room_message};
use crate::support::raw::Raw;
use crate::support::resumption::{ResumableClient, juliet, message_numbers};
use crate::support::{DOMAIN, Node, Nodes, wait_for};

/// The owner of all rooms, connected to one node.
struct Owner {
    raw: Raw,
    request_count: usize,
}

impl Owner {
    fn connect(node: &Node, resource: &str) -> Owner {
        let mut raw = Raw::direct(node);
        raw.bind("ann", "secret", resource);
        Owner { raw, request_count: 0 }
    }

    fn enter(&mut self, room: &str, nick: &str) {
        let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
        self.raw.send(format!("<presence to='{room}/{nick}'>{x}</presence>").as_bytes());
        self.raw.read_until("<subject");
    }

    /// Sends a request, and returns the whole answer.
    fn request(&mut self, kind: &str, room: &str, ns: &str, content: &str) -> String {
        self.request_count += 1;
        let id = format!("request{}", self.request_count);
        let query = format!("<query xmlns='http://jabber.org/protocol/muc#{ns}'>{content}</query>");
        self.raw.send(format!("<iq type='{kind}' id='{id}' to='{room}'>{query}</iq>").as_bytes());
        // the answer to the ping comes after all earlier ones
        let ping = "<iq type='get' id='last' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>";
        let received = self.raw.read_until(&format!("id='{id}'"));
        self.raw.send(ping.as_bytes());
        received + &self.raw.read_until("id='last'")
    }

    fn configure(&mut self, room: &str, field: &str, value: &str) {
        let field = format!("<field var='muc#roomconfig_{field}'><value>{value}</value></field>");
        self.request(
            "set",
            room,
            "owner",
            &format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>"),
        );
    }

    fn ban(&mut self, room: &str, user: &str) {
        let item = format!("<item jid='{user}@{DOMAIN}' affiliation='outcast'/>");
        self.request("set", room, "admin", &item);
    }

    fn has_all_changes(&mut self, room: &str) -> bool {
        let banned = self.request("get", room, "admin", "<item affiliation='outcast'/>");
        let form = self.request("get", room, "owner", "");
        ["zed", "eve", "bob"].iter().all(|user| banned.contains(&format!("{user}@{DOMAIN}")))
            && form.contains("<value>Hall</value>")
            && form.contains("<value>tea</value>")
    }
}

/// The name of a room whose home node is the first of these nodes, or the next one when those before it
/// are lost.
pub fn room_with_home_nodes<const N: usize>(
    order: [usize; N],
    nodes: &Nodes,
    kind: &str,
) -> String {
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let first = order.map(|at| &names[at]);
    let has_order = |room: &String| rendezvous_order(room.as_bytes(), &names).starts_with(&first);
    let mut rooms = (0..).map(|number| format!("{kind}{number}@conference.{DOMAIN}"));
    rooms.find(has_order).expect("a room with these home nodes")
}

/// As [`open_room`], and turns the room's archive off.
pub(super) fn open_room_without_archive(room: &str) -> String {
    let field = "<field var='muc#roomconfig_enablearchiving'><value>0</value></field>";
    open_room(room).replace("'submit'/>", &format!("'submit'>{field}</x>"))
}

/// One of three nodes is cut off. It was the home node of a room, its backup node, or neither.
pub fn bans_and_settings() {
    let network = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(network.placements(), "");
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_serving);
    nodes.wait_until_all_agree();
    nodes.account("ann", "secret");
    let mut here = Owner::connect(&nodes.list[0], "here");
    let mut there = Owner::connect(&nodes.list[2], "there");
    let mut rooms: Vec<String> =
        [[0, 1], [0, 2], [2, 0]].map(|order| room_with_home_nodes(order, &nodes, "kept")).into();
    // a room that is not persistent is unknown on the other side, which creates another one
    rooms.push(room_with_home_nodes([0, 2], &nodes, "passing"));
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
    let views = |nodes: &Nodes| [0, 1, 2].map(|at| serving_node_count(&nodes.list[at]));
    wait_for("n2 is isolated", || views(&nodes) == [Some(2), Some(2), Some(1)]);
    for room in &rooms {
        here.ban(room, "eve");
        there.configure(room, "roomdesc", "tea");
        here.configure(room, "roomname", "Hall");
        there.ban(room, "bob");
    }
    (0..3).for_each(|at| network.heal(at));
    nodes.wait_until_all_agree();
    for room in &rooms {
        for owner in [&mut here, &mut there] {
            wait_for(&format!("{room} has what both sides have changed"), || {
                owner.has_all_changes(room)
            });
        }
    }
}

/// Each side of a split removes the owner that the other keeps, and changes members that are rows of
/// their own. The group has no occupants, so only its rows are merged.
pub fn owners_and_members() {
    let network = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(network.placements(), "");
    nodes.list.iter_mut().for_each(Node::spawn);
    nodes.list.iter_mut().for_each(Node::wait_until_serving);
    nodes.wait_until_all_agree();
    let room = room_with_home_nodes([0, 2], &nodes, "group");
    let command = |at: usize, words: &str| {
        nodes.list[at].jabiru(&Vec::from_iter(["room"].into_iter().chain(words.split(' '))), "")
    };
    let affiliate = |at, words: &str| command(at, &format!("affiliate {room} {words}"));
    command(0, &format!("create {room} --members-only true"));
    affiliate(0, "owner ann@far.example bob@far.example");
    let members: Vec<String> = (100..200).map(|number| format!("m{number}@far.example")).collect();
    affiliate(0, &format!("member {}", members.join(" ")));
    nodes.wait_until_all_agree();
    for other in [0, 1] {
        network.cut(2, other);
        network.cut(other, 2);
    }
    let views = || [0, 1, 2].map(|at| serving_node_count(&nodes.list[at]));
    wait_for("n2 is isolated", || views() == [Some(2), Some(2), Some(1)]);
    affiliate(0, "none ann@far.example m198@far.example");
    affiliate(0, "member here@far.example");
    affiliate(2, "none bob@far.example m199@far.example");
    affiliate(2, "member there@far.example");
    (0..3).for_each(|at| network.heal(at));
    nodes.wait_until_all_agree();
    wait_for("the group has the changes of both sides, and an owner", || {
        let list = command(1, &format!("members {room}"));
        ["bob@", "here@", "there@", "m197@"].iter().all(|kept| list.contains(kept))
            && !["ann@", "m198@", "m199@"].iter().any(|removed| list.contains(removed))
    });
}

/// A room whose home node is the first of three, with an occupant at each of the others, and 80 ms
/// from one node to another.
struct DistantRoom {
    nodes: Nodes,
    network: TestNetwork,
    delay: Delay,
    room: String,
    writer: Owner,
    reader: Owner,
}

impl DistantRoom {
    fn open(config: &str) -> Self {
        let network = TestNetwork::build(3);
        let mut nodes = Nodes::prepare_at(
            network.placements(),
            &format!("[archive]\nenabled = true\n{config}"),
        );
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
        nodes.account("ann", "secret");
        let room = room_with_home_nodes([0, 1], &nodes, "busy");
        let mut writer = Owner::connect(&nodes.list[2], "writer");
        let mut reader = Owner::connect(&nodes.list[1], "reader");
        writer.enter(&room, "writer");
        writer.configure(&room, "roomname", "Hall");
        reader.enter(&room, "reader");
        let delay = Delay::begin(&network, 3, Duration::from_millis(80), Duration::ZERO);
        Self { nodes, network, delay, room, writer, reader }
    }

    fn write(&mut self, numbers: std::ops::Range<usize>) {
        let room = &self.room;
        let message = |number| {
            format!("<message to='{room}' type='groupchat'><body>{number}.</body></message>")
        };
        self.writer.raw.send(numbers.map(message).collect::<String>().as_bytes());
    }

    fn close(self) {
        (0..3).for_each(|at| self.network.heal(at));
        self.delay.end();
    }
}

/// Reads on until the message with this number has arrived.
fn read_up_to(client: &mut Owner, received: &mut String, number: usize) {
    let end = format!("<body>{number}.</body>");
    if !received.contains(&end) {
        *received = client.raw.read_more_until(std::mem::take(received), &end);
    }
}

fn numbers(received: &str) -> Vec<usize> {
    let bodies = received.split("<body>").skip(1);
    bodies.filter_map(|body| body.split_once('.')?.0.parse().ok()).collect()
}

#[test]
fn busy_room_loses_nothing_with_its_distant_home_node() {
    simulated!();
    const COUNT: usize = 800;
    const VISIT_INTERVAL: usize = 50;
    run_alone(async {
        let mut distant = DistantRoom::open("");
        let (mut written, mut read) = (String::new(), String::new());
        // the messages are mixed with entries and exits
        let mut guest = Owner::connect(&distant.nodes.list[2], "guest");
        let presence = format!("<presence to='{}/guest'", distant.room);
        let x = "<x xmlns='http://jabber.org/protocol/muc'><history maxstanzas='0'/></x>";
        for first in (0..COUNT).step_by(VISIT_INTERVAL) {
            guest.raw.send(
                format!("{presence}>{x}</presence>{presence} type='unavailable'/>").as_bytes(),
            );
            distant.write(first..(first + VISIT_INTERVAL).min(COUNT - 1));
            std::thread::sleep(Duration::from_millis(5));
        }
        read_up_to(&mut distant.reader, &mut read, rand::random_range(100..500));
        distant.nodes.list[0].kill();
        read_up_to(&mut distant.reader, &mut read, COUNT - 2);
        distant.write(COUNT - 1..COUNT);
        read_up_to(&mut distant.reader, &mut read, COUNT - 1);
        read_up_to(&mut distant.writer, &mut written, COUNT - 1);
        let all: Vec<usize> = (0..COUNT).collect();
        assert_eq!((numbers(&read), numbers(&written)), (all.clone(), all.clone()));
        let tags =
            read.split('<').filter(|tag| tag.starts_with("presence") && tag.contains("/guest'"));
        let is_exit = Vec::from_iter(tags.map(|tag| tag.contains("type='unavailable'")));
        assert_eq!(is_exit, [false, true].repeat(COUNT / VISIT_INTERVAL));

        let (mut archived, mut after) = (Vec::new(), String::new());
        while archived.len() < COUNT {
            let set =
                format!("<set xmlns='http://jabber.org/protocol/rsm'>{after}<max>100</max></set>");
            let query = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
            let iq = format!("<iq type='set' id='page' to='{}'>{query}</iq>", distant.room);
            distant.reader.raw.send(iq.as_bytes());
            let page = distant.reader.raw.read_until("</fin>");
            archived.extend(numbers(&page));
            let last = page.split("<last>").nth(1).and_then(|rest| rest.split('<').next());
            after = format!("<after>{}</after>", last.expect("the archive has more"));
        }
        assert_eq!(archived, all);
        distant.close();
    });
}

/// An occupant at the next home node writes without a pause, so that its messages keep their route
/// to the stopping node. One at the third node begins after the handover.
#[test]
fn busy_room_stays_at_its_new_home_node_while_the_former_one_stops() {
    simulated!(0..2);
    const ROUNDS: usize = 100;
    const STOP_ROUND: usize = 10;
    const LATE_ROUND: usize = 60;
    const LATE_BASE: usize = 1_000;
    run_alone(async {
        let mut distant =
            DistantRoom::open("[log]\nlevel = \"info,jabiru::cluster::replicated=debug\"");
        for round in 0..ROUNDS {
            if round == STOP_ROUND {
                distant.nodes.list[0].signal("-TERM");
            }
            let body = format!("<body>{round}.</body>");
            let message =
                format!("<message to='{}' type='groupchat'>{body}</message>", distant.room);
            distant.reader.raw.send(message.as_bytes());
            if round >= LATE_ROUND {
                distant.write(LATE_BASE + round..LATE_BASE + round + 1);
            }
            sleep(Duration::from_millis(50));
        }
        let mut read = String::new();
        read_up_to(&mut distant.reader, &mut read, ROUNDS - 1);
        read_up_to(&mut distant.reader, &mut read, LATE_BASE + ROUNDS - 1);
        assert_eq!(distant.nodes.list[0].wait(), Some(0));
        let handovers =
            [0, 1, 2].map(|at| distant.nodes.list[at].log().matches("handing a room over").count());
        assert_eq!(handovers, [1, 0, 0]);
        let (steady, late): (Vec<usize>, Vec<usize>) =
            numbers(&read).into_iter().partition(|number| *number < LATE_BASE);
        assert_eq!(steady, Vec::from_iter(0..ROUNDS));
        assert_eq!(late, Vec::from_iter(LATE_BASE + LATE_ROUND..LATE_BASE + ROUNDS));
        distant.close();
    });
}

/// How many messages a distant room carries in a second, during `time` after `warm_up`.
fn messages_per_second(warm_up: Duration, time: Duration) -> f64 {
    const BATCH: usize = 100;
    /// Fewer than the queue of a room holds.
    const BATCHES_UNDER_WAY: usize = 9;
    let mut distant = DistantRoom::open("[c2s.per_account]\nstanzas_per_second_max = 0\n");
    let (opened, mut count) = (Instant::now(), 0);
    let (mut begin, mut count_before) = (opened, 0);
    let (mut written, mut read) = (String::new(), String::new());
    distant.write(0..BATCH * BATCHES_UNDER_WAY);
    while opened.elapsed() < warm_up + time {
        if opened.elapsed() < warm_up {
            (begin, count_before) = (Instant::now(), count);
        }
        count += BATCH;
        for (client, received) in
            [(&mut distant.writer, &mut written), (&mut distant.reader, &mut read)]
        {
            read_up_to(client, received, count - 1);
            let end = received.find(&format!("<body>{}.", count - 1)).expect("it has arrived");
            received.drain(..end);
        }
        let next = count + BATCH * (BATCHES_UNDER_WAY - 1);
        distant.write(next..next + BATCH);
    }
    let rate = (count - count_before) as f64 / begin.elapsed().as_secs_f64();
    distant.close();
    rate
}

#[test]
fn busy_room_carries_a_thousand_messages_a_second_with_80_ms_between_nodes() {
    simulated!();
    run_alone(async {
        let rate = messages_per_second(Duration::ZERO, Duration::from_secs(2));
        assert!(rate > 1_000.0, "{rate:.0} messages a second");
    });
}

/// Run with `cargo test --release --test cluster distant_room -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement"]
fn distant_room_messages_per_second() {
    /// TCP (BBR) sizes its window by the shortest round trip of the last ten seconds.
    const WARM_UP: Duration = Duration::from_secs(15);
    run_alone(async {
        let rate = messages_per_second(WARM_UP, Duration::from_secs(10));
        println!("one room with 80 ms between its nodes: {rate:.0} messages a second");
    });
}

/// A node has started on the other side of a split. It takes the room over while the room's home node,
/// which also has the phone's session, is silent but still a member for the backup node.
#[test]
fn occupant_gets_a_message_from_a_new_home_node_that_has_never_met_the_former_one() {
    simulated!(0..2);
    const HOP: Duration = Duration::from_millis(300);
    let (hosts, mut nodes) = start_nodes(3);
    let [home, newcomer, backup] = [0, 1, 2];
    let room = room_with_home_nodes([home, newcomer], &nodes, "hall");
    nodes.wait_until_all_agree();
    cut_off(&hosts, newcomer, &[home, backup]);
    nodes.list[newcomer].kill();
    nodes.list[newcomer].start();
    nodes.wait_until_those_agree(&[home, backup]);
    let mut laptop = device(&nodes, newcomer, "laptop");
    let mut juliet = juliet(&nodes, home);
    juliet.send((enter_room(&room, "Juliet") + &open_room_without_archive(&room)).as_bytes());
    juliet.read_until("id='open'");
    let mut phone = device(&nodes, home, "phone");
    // over a slow link, it takes longer to give a node up
    for (from, to) in [(home, backup), (backup, home)] {
        jabiru_simulator::network::set_delay(hosts.host(from).into(), hosts.host(to).into(), HOP);
    }
    phone.raw.send(enter_room(&room, "Romeo").as_bytes());
    phone.read_until("<subject");
    sleep(10 * HOP);
    // the backup node gets the step, and the home node dies before it has the acknowledgement
    send_words(&mut juliet, (&room, "groupchat"), 1..=1, HOP * 3 / 2);
    nodes.list[home].lose_power();
    sleep(HOP);
    let joined_count = || nodes.list[newcomer].log().matches("node joined").count();
    let before = joined_count();
    heal_between(&hosts, newcomer, &[backup]);
    wait_for("the nodes meet", || joined_count() > before);
    laptop.raw.send(enter_room(&room, "Laptop").as_bytes());
    laptop.read_until("<subject");
    let answer = phone.resume(&nodes, backup);
    assert!(answer.starts_with("<resumed"), "{answer}");
    send_words(&mut laptop.raw, (&room, "groupchat"), 2..=2, GAP);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

/// How long a split goes on after the removal of an occupant: until after the room's second check.
const REST_OF_SPLIT: Duration = Duration::from_millis(1_500);

/// Four nodes. Two have the session of Romeo's phone, which reads no archive. The others have Juliet and
/// a room with both. The phone has the first word from the history, and the second as an occupant.
struct Hall {
    juliet: Raw,
    phone: ResumableClient,
    room: String,
    nodes: Nodes,
    hosts: TestNetwork,
    places: [usize; 4],
    last_word: usize,
}

impl Hall {
    fn open(is_archived: bool) -> Self {
        Self::open_with_backup_at(2, is_archived)
    }

    /// With the place 0, the side of the phone goes on with a copy of the room.
    fn open_with_backup_at(place: usize, is_archived: bool) -> Self {
        let (hosts, nodes, places @ [_, own, _, home]) = start_four();
        let room = room_with_home_nodes([home, places[place]], &nodes, "hall");
        let mut juliet = juliet(&nodes, home);
        let mut phone = device(&nodes, own, "phone");
        let open = if is_archived { open_room(&room) } else { open_room_without_archive(&room) };
        juliet.send((enter_room(&room, "Juliet") + &open).as_bytes());
        juliet.read_until("id='open' type='result'");
        juliet.send(room_message(&room, "word 1.").as_bytes());
        juliet.read_until("word 1.");
        phone.raw.send(enter_room(&room, "Romeo").as_bytes());
        phone.read_until("<subject");
        juliet.send(room_message(&room, "word 2.").as_bytes());
        phone.read_until("word 2.");
        Self { juliet, phone, room, nodes, hosts, places, last_word: 2 }
    }

    fn say(&mut self, count: usize) {
        self.say_at_interval(count, GAP);
    }

    fn say_at_interval(&mut self, count: usize, interval: Duration) {
        let numbers = self.last_word + 1..=self.last_word + count;
        send_words(&mut self.juliet, (&self.room, "groupchat"), numbers, interval);
        self.last_word += count;
    }

    /// Returns the element with the new subject.
    fn set_subject(&mut self) -> &'static str {
        let subject = "<subject>tea</subject>";
        let message = format!("<message to='{}' type='groupchat'>{subject}</message>", self.room);
        self.juliet.send(message.as_bytes());
        self.juliet.read_until(subject);
        subject
    }

    /// Says a word that the archive does not store.
    fn say_unstored(&mut self) {
        self.last_word += 1;
        let (room, number) = (&self.room, self.last_word);
        let content = format!("<body>word {number}.</body><no-store xmlns='urn:xmpp:hints'/>");
        let message =
            format!("<message to='{room}' type='groupchat' id='w{number}'>{content}</message>");
        self.juliet.send(message.as_bytes());
        self.juliet.read_until(&format!("word {number}."));
    }

    fn split(&self) {
        cut_in_half(&self.hosts, self.places);
    }

    fn split_until_removal(&mut self) {
        self.split();
        self.juliet.read_until("type='unavailable'");
    }

    fn end_cut(&self) {
        for at in self.places {
            self.hosts.heal(at);
        }
    }

    /// Ends the split, and waits until the phone has a further word.
    fn reunite(&mut self) {
        self.end_cut();
        self.nodes.wait_until_all_agree();
        self.say(1);
        self.phone.read_until(&format!("word {}.", self.last_word));
    }

    /// Ends the split, and checks that the phone has each word once.
    fn heal(&mut self) {
        self.reunite();
        assert_eq!(message_numbers(&self.phone.received), Vec::from_iter(1..=self.last_word));
    }
}

/// With the odd seeds, the room has no archive.
#[test]
fn occupant_gets_the_messages_from_before_a_split_was_noticed() {
    simulated!(0..4);
    let mut hall = Hall::open(seed().is_multiple_of(2));
    hall.split();
    hall.say(20);
    hall.heal();
}

#[test]
fn occupant_gets_the_subject_that_was_set_during_a_split() {
    simulated!();
    let mut hall = Hall::open(true);
    hall.split_until_removal();
    let subject = hall.set_subject();
    hall.heal();
    assert_eq!(hall.phone.received.matches(subject).count(), 1, "{}", hall.phone.received);
}

/// In about one timing of fifteen, the room still awaits that node at its first check.
#[test]
fn occupant_stays_if_a_roll_call_is_the_first_to_miss_its_silent_node() {
    simulated!(0..9);
    let mut hall = Hall::open(true);
    hall.split_until_removal();
    sleep(REST_OF_SPLIT);
    hall.heal();
    assert!(!hall.phone.received.contains("type='unavailable'"), "{}", hall.phone.received);
}

#[test]
fn occupant_that_reads_no_archive_gets_more_missed_messages_than_the_history_holds() {
    simulated!(0..2);
    let mut hall = Hall::open(true);
    hall.split();
    hall.say(70);
    hall.heal();
}

/// In some timings, the room lists the session for a while after it was given up.
#[test]
fn occupant_gets_each_private_message_of_a_split_once() {
    simulated!(16..18);
    let mut hall = Hall::open(true);
    hall.split();
    let to = format!("{}/Romeo", hall.room);
    let interval = GAP / 2;
    for number in 0..40 {
        let body = format!("<body>secret {number}.</body>");
        let message = format!("<message to='{to}' type='chat' id='s{number}'>{body}</message>");
        hall.juliet.send(message.as_bytes());
        sleep(interval);
    }
    hall.heal();
    let answers = hall.juliet.read_until(&format!("word {}.", hall.last_word));
    for number in 0..40 {
        let count = hall.phone.received.matches(&format!("secret {number}.")).count();
        let is_refused = answers.contains(&format!("id='s{number}' type='error'"));
        assert_eq!(count, usize::from(!is_refused), "{number}: {}", hall.phone.received);
    }
}

#[test]
fn occupant_gets_an_unstored_message_from_before_a_split_once() {
    simulated!(0..2);
    let mut hall = Hall::open(true);
    hall.say_unstored();
    hall.phone.read_until("word 3.");
    hall.split_until_removal();
    hall.heal();
}

#[test]
fn occupant_does_not_get_the_subject_of_its_entry_again_after_a_split() {
    simulated!(0..2);
    let mut hall = Hall::open(seed().is_multiple_of(2));
    hall.phone
        .raw
        .send(format!("<presence to='{}/Romeo' type='unavailable'/>", hall.room).as_bytes());
    hall.juliet.read_until("type='unavailable'");
    let subject = hall.set_subject();
    let no_history = "><history maxstanzas='0'/></x></presence>";
    let entry = enter_room(&hall.room, "Romeo").replace("/></presence>", no_history);
    hall.phone.raw.send(entry.as_bytes());
    hall.phone.read_until(subject);
    sleep(GAP);
    hall.split_until_removal();
    hall.heal();
    assert_eq!(hall.phone.received.matches(subject).count(), 1, "{}", hall.phone.received);
}

/// With the odd seeds, two copies of the room are merged. A message with a stamp may follow later ones.
#[test]
fn occupant_that_reads_archives_gets_the_unstored_messages_of_a_split() {
    simulated!(0..4);
    let mut hall = Hall::open_with_backup_at(if seed().is_multiple_of(2) { 2 } else { 0 }, true);
    hall.phone.raw.send(b"<iq type='set' id='q'><query xmlns='urn:xmpp:mam:2'/></iq>");
    hall.phone.read_until("<fin");
    hall.split_until_removal();
    hall.say_unstored();
    hall.reunite();
    hall.phone.read_until("word 3.");
    assert_eq!(hall.phone.received.matches("word 3.").count(), 1, "{}", hall.phone.received);
}

#[test]
fn occupant_that_archives_nothing_gets_a_private_message_from_before_a_split_was_noticed() {
    simulated!(0..3);
    let mut hall = Hall::open(true);
    let prefs = "<prefs xmlns='urn:xmpp:mam:2' default='never'/>";
    hall.phone.raw.send(format!("<iq type='set' id='prefs'>{prefs}</iq>").as_bytes());
    hall.phone.read_until("id='prefs'");
    hall.split();
    let message =
        format!("<message to='{}/Romeo' type='chat'><body>secret</body></message>", hall.room);
    hall.juliet.send(message.as_bytes());
    hall.juliet.read_until("type='unavailable'");
    sleep(REST_OF_SPLIT);
    hall.heal();
    hall.phone.read_until("secret");
    let copies = hall.phone.received.split("<message").filter(|one| one.contains("secret"));
    let are_stamped = Vec::from_iter(copies.map(|one| one.contains("<delay ")));
    assert_eq!(are_stamped, [true], "{}", hall.phone.received);
}

/// In about one timing of fifty, a new message overtakes those that have come back from the silent node.
#[test]
fn overtaken_message_of_a_room_without_an_archive_has_a_stamp() {
    simulated!(122..130);
    let mut hall = Hall::open(false);
    hall.split();
    let interval = Duration::from_millis(20);
    let during_split = 22 + usize::try_from(seed() % 8).expect("a small number");
    hall.say_at_interval(during_split, interval);
    hall.end_cut();
    hall.say_at_interval(60 - during_split, interval);
    hall.reunite();
    for number in 1..hall.last_word {
        hall.phone.read_until(&format!("word {number}."));
    }
    let mut latest = 0;
    for message in hall.phone.received.split("<message") {
        let Some(number) = message_numbers(message).pop() else { continue };
        assert!(number > latest || message.contains("<delay "), "{message} is behind {latest}");
        latest = latest.max(number);
    }
}

/// The second of two equal texts is no repetition. With the odd seeds, two copies of the room are merged.
#[test]
fn occupant_gets_each_unstored_message_without_an_id_once() {
    simulated!(0..4);
    let mut hall = Hall::open_with_backup_at(if seed().is_multiple_of(2) { 2 } else { 0 }, true);
    let unstored = |content: &str| {
        let hint = "<no-store xmlns='urn:xmpp:hints'/>";
        format!("<message to='{}' type='groupchat'>{content}{hint}</message>", hall.room)
    };
    let subject = "<subject>tea</subject>";
    let text = "<body>yes</body>";
    let before = unstored(text) + &unstored(subject);
    let during = unstored(text);
    hall.juliet.send(before.as_bytes());
    hall.phone.read_until(subject);
    hall.split();
    hall.juliet.read_until("type='unavailable'");
    hall.juliet.send(during.as_bytes());
    hall.juliet.read_until(text);
    hall.heal();
    let counts = [text, subject].map(|content| hall.phone.received.matches(content).count());
    assert_eq!(counts, [2, 1], "{}", hall.phone.received);
}
