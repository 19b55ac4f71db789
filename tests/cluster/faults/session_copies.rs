//! A stream that its client can ask for has a copy at every moment, and an outdated copy is not adopted.

use std::thread::sleep;
use std::time::{Duration, Instant};

use jabiru::cluster::members::home_node::rendezvous_order;
use jabiru::cluster::node::NodeName;
use jabiru::router::resumption::DISCONNECTED_AFTER;
use jabiru_simulator::{network, seed, simulated};

use super::interrupted_work::{
    GAP, LOGIN_STANZAS, ROMEO, cut_off, device, start, start_with_faults,
};
use super::net::TestNetwork;
use crate::drain::run_command;
use crate::failed_writes::{acknowledged, with_acks};
use crate::support::crowds::{enter_room, open_room, room_message};
use crate::support::raw::Raw;
use crate::support::resumption::{
    ResumableClient, SM, attribute, juliet, message_numbers, send_numbered, stanzas,
};
use crate::support::{Node, Nodes, wait_for};

/// The time from one node to another. Each seed kills a node that much later.
pub(super) const HOP: Duration = Duration::from_millis(10);

pub(super) fn slow_down(hosts: &TestNetwork) {
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        network::set_delay(hosts.host(from).into(), hosts.host(to).into(), HOP);
    }
}

#[track_caller]
pub(super) fn resume(client: &mut ResumableClient, nodes: &Nodes, at: usize) {
    let answer = client.resume(nodes, at);
    assert!(answer.starts_with("<resumed"), "{answer}");
}

#[test]
fn session_outlives_a_kill_after_the_link_to_its_copy_has_overflowed() {
    simulated!(0..4);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "mirror:word 2.:1");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    slow_down(&hosts);
    (1..=3).for_each(|number| send_numbered(&mut juliet, ROMEO, number));
    phone.raw.read_until("word 3.");
    sleep(GAP / 10 * seed() as u32);
    nodes.list[own].kill();
    resume(&mut phone, &nodes, other);
    send_numbered(&mut juliet, ROMEO, 4);
    phone.read_until("word 4.");
    assert_eq!(message_numbers(&phone.received), [1, 2, 3, 4]);
}

#[test]
fn session_outlives_a_kill_as_soon_as_it_is_enabled() {
    simulated!(0..2);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "");
    let mut raw = Raw::direct(&nodes.list[own]);
    raw.bind("romeo", "r0m30", "phone");
    slow_down(&hosts);
    // the first backup node gives no answer
    if seed() % 2 == 1 {
        nodes.list[home].lose_power();
    }
    raw.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    let id = attribute(&raw.read_until("/>"), " id");
    nodes.list[own].kill();
    resume(&mut ResumableClient { raw, id, handled: 0, received: String::new() }, &nodes, other);
}

/// Lets `begin` move a stream from the second node. The node that it returns is killed at some step of
/// that. Headlines are stored nowhere, so only the stream has them.
fn check_kill_during_a_move(begin: fn(&Nodes, [usize; 3], &mut ResumableClient) -> usize) {
    let (hosts, mut nodes, places @ [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, other);
    let mut phone = device(&nodes, own, "phone");
    let mut send = |number: usize| send_headline(&mut juliet, number);
    send(1);
    phone.raw.read_until("word 1.");
    slow_down(&hosts);
    let victim = begin(&nodes, places, &mut phone);
    sleep(HOP * seed() as u32 + HOP / 2);
    send(2);
    // what the node writes in its last moment is lost
    for to in [home, own, other].into_iter().filter(|to| *to != victim) {
        hosts.cut(victim, to);
    }
    sleep(HOP);
    nodes.list[victim].lose_power();
    send(3);
    resume(&mut phone, &nodes, other);
    send(4);
    phone.read_until("word 4.");
    assert_eq!(message_numbers(&phone.received), [1, 2, 3, 4]);
}

fn ask_to_resume(nodes: &Nodes, at: usize, client: &mut ResumableClient) -> usize {
    // a message that is not safe yet makes the same node use a successor too
    ask_to_resume_after(nodes, at, client, |former| send_numbered(former, "juliet@localhost", 0))
}

/// `last_words` gets the former connection just before the request.
fn ask_to_resume_after(
    nodes: &Nodes,
    at: usize,
    client: &mut ResumableClient,
    last_words: fn(&mut Raw),
) -> usize {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.authenticate("romeo", "r0m30");
    last_words(&mut client.raw);
    let ResumableClient { handled, id, .. } = &*client;
    raw.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
    client.raw = raw;
    at
}

/// That is also the backup node. A last stanza of the client would put its count in doubt: see `counts.rs`.
#[test]
fn session_outlives_the_node_at_which_it_is_being_resumed() {
    simulated!(0..19);
    check_kill_during_a_move(|nodes, [home, ..], phone| {
        ask_to_resume_after(nodes, home, phone, |_| ())
    });
}

#[test]
fn session_outlives_its_node_while_it_is_being_resumed_there() {
    simulated!(0..13);
    check_kill_during_a_move(|nodes, [_, own, _], phone| ask_to_resume(nodes, own, phone));
}

#[test]
fn messages_keep_their_order_and_get_their_stamps_if_a_handover_breaks_off() {
    simulated!(0..8);
    check_broken_handover(true);
}

#[test]
fn session_outlives_a_second_resumption_before_its_broken_handover_is_noticed() {
    simulated!(0..8);
    check_broken_handover(false);
}

/// The first node of a stream falls silent at some step of its handover, and the client resumes once more.
fn check_broken_handover(goes_to_home_node: bool) {
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    send_numbered(&mut juliet, ROMEO, 1);
    phone.raw.read_until("word 1.");
    let begin = Instant::now();
    slow_down(&hosts);
    // less than the age from which a message is late
    sleep(Duration::from_millis(700));
    let first = if goes_to_home_node { home } else { other };
    let second = [home, other][seed() as usize % 2];
    ask_to_resume(&nodes, first, &mut phone);
    let mut last = 1;
    let mut send_next = || {
        last += 1;
        send_numbered(&mut juliet, ROMEO, last);
        sleep(HOP / 2);
    };
    while !nodes.list[first].log().contains("session resumed") {
        assert!(begin.elapsed() < Duration::from_secs(1), "the stream is not resumed");
        send_next();
    }
    (0..seed() / 2).for_each(|_| send_next());
    for to in [home, other] {
        hosts.cut(own, to);
    }
    (0..6).for_each(|_| send_next());
    nodes.list[own].lose_power();
    resume(&mut phone, &nodes, second);
    phone.read_until("</message>");
    let (message, _) = phone.received.split_once("</message>").expect("it was read");
    let is_late = begin.elapsed() > Duration::from_millis(1_100);
    assert!(message.contains("<delay ") || !is_late, "{message}");
    phone.read_until(&format!("word {last}."));
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=last));
}

/// No archive has a headline, so only the queues know its place.
pub(super) fn send_headline(from: &mut Raw, number: usize) {
    let body = format!("<body>word {number}.</body>");
    from.send(format!("<message to='{ROMEO}/phone' type='headline'>{body}</message>").as_bytes());
}

/// The message comes just before the session is marked as disconnected, and does not reach the copy.
#[test]
fn session_that_falls_asleep_releases_no_sender_before_its_copy_has_the_message() {
    simulated!(0..2);
    let (hosts, mut nodes, [backup, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, other);
    let mut phone = device(&nodes, own, "phone");
    phone.raw = Raw::direct(&nodes.list[other]);
    sleep(DISCONNECTED_AFTER.saturating_sub(GAP));
    hosts.cut(own, backup);
    send_headline(&mut juliet, 1);
    sleep(GAP + 5 * HOP);
    hosts.cut(own, other);
    nodes.list[own].lose_power();
    resume(&mut phone, &nodes, other);
    send_headline(&mut juliet, 2);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

/// Starts four nodes. The indexes are in the order in which they become backup nodes of Romeo's sessions.
pub(super) fn start_four() -> (TestNetwork, Nodes, [usize; 4]) {
    let hosts = TestNetwork::build(4);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let names = [0, 1, 2, 3].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let order = rendezvous_order(ROMEO.as_bytes(), &names);
    let index = |place: usize| names.iter().position(|name| name == order[place]).expect("a node");
    let indexes = [0, 1, 2, 3].map(index);
    (hosts, nodes, indexes)
}

/// The next backup node gets no copy in time, so only the sender's node can still have the request.
#[test]
fn sender_is_not_released_between_the_loss_of_a_backup_node_and_the_next_copy() {
    simulated!(0..2);
    let (hosts, mut nodes, [backup, next, other, own]) = start_four();
    let mut laptop = device(&nodes, other, "laptop");
    let mut phone = device(&nodes, own, "phone");
    nodes.list[backup].lose_power();
    let ping = "<ping xmlns='urn:xmpp:ping'/>";
    laptop.raw.send(format!("<iq type='get' id='kept' to='{ROMEO}/phone'>{ping}</iq>").as_bytes());
    sleep(2 * GAP);
    hosts.cut(own, next);
    phone.raw.read_until("id='backup'");
    sleep(GAP);
    nodes.list[own].lose_power();
    let is_resumed = phone.resume(&nodes, other).starts_with("<resumed");
    // the request, or the error for it
    let reader = if is_resumed { &mut phone } else { &mut laptop };
    reader.read_until("id='kept'");
}

/// The session is older than its account's home node, so its copy is on a node that the message does not pass.
/// With `has_desk`, the session's node has another one, which cannot be resumed.
pub(crate) fn check_copy_has_acknowledged_message(
    to: &str,
    kind: &str,
    content: &str,
    has_desk: bool,
) {
    let (hosts, mut nodes, [home, backup, other, own]) = start_four();
    nodes.list[home].stop();
    nodes.wait_until_all_agree();
    let mut phone = device(&nodes, own, "phone");
    nodes.list[home].start();
    nodes.wait_until_all_agree();
    let mut juliet = with_acks(juliet(&nodes, other));
    send_numbered(&mut juliet, ROMEO, 1);
    phone.read_until("word 1.");
    wait_for("the first message is acknowledged", || acknowledged(&mut juliet) == "1");
    let _desk = has_desk.then(|| {
        let mut desk = Raw::direct(&nodes.list[own]);
        desk.bind("romeo", "r0m30", "desk");
        desk.send(b"<presence/>");
        sleep(8 * GAP);
        desk
    });
    sleep(GAP);

    hosts.cut(own, backup);
    let message = format!("<message to='{to}' type='{kind}' id='kept'>{content}</message>");
    juliet.send(message.as_bytes());
    wait_for("the message is acknowledged", || acknowledged(&mut juliet) == "2");
    for at in [own, home, other] {
        nodes.list[at].lose_power();
    }
    resume(&mut phone, &nodes, backup);
    phone.read_until("id='kept'");
}

#[test]
fn new_message_does_not_pass_stored_ones_if_the_client_moves_during_a_long_fetch() {
    simulated!();
    check_move_during_a_long_fetch(|_| {}, false);
}

#[test]
fn new_message_does_not_pass_stored_ones_if_the_client_logs_in_anew_during_a_long_fetch() {
    simulated!(0..2);
    check_move_during_a_long_fetch(|_| {}, true);
}

#[test]
fn new_message_does_not_pass_stored_ones_if_the_node_drains_during_a_long_fetch() {
    simulated!(0..2);
    let drain = |node: &Node| {
        run_command(node, &["drain", "--deadline", "0s"]);
    };
    check_move_during_a_long_fetch(drain, seed() % 2 == 1);
}

const NOTE: &str = "<note xmlns='urn:example:note'/>";

/// With odd seeds, the message does not pass the home node.
#[test]
fn acknowledged_message_is_in_the_copy_if_all_nodes_that_it_has_passed_are_lost() {
    simulated!(0..2);
    let kind = if seed() % 2 == 1 { "headline" } else { "chat" };
    check_copy_has_acknowledged_message(&format!("{ROMEO}/phone"), kind, NOTE, false);
}

#[test]
fn acknowledged_headline_with_a_body_is_in_the_copy() {
    simulated!();
    let body = "<body>news</body>";
    check_copy_has_acknowledged_message(&format!("{ROMEO}/phone"), "headline", body, false);
}

#[test]
fn acknowledged_message_is_in_the_copy_beside_a_session_without_one() {
    simulated!();
    check_copy_has_acknowledged_message(ROMEO, "headline", NOTE, true);
}

/// Each stored message fills a page, and each page takes a round trip of a slow link. Long before the last
/// one, `prepare` gets the client's node, and then the client asks for its stream. If that is refused, it binds
/// a new session. With `reconnects`, it does so on a new connection, and with stream management.
fn check_move_during_a_long_fetch(prepare: fn(&Node), reconnects: bool) {
    const STORED: usize = 18;
    let hosts = TestNetwork::build(2);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    for node in &mut nodes.list {
        node.configure("[c2s]\n", "[c2s]\noutbox_bytes_max = \"16MiB\"\n");
        node.start();
    }
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let names = [0, 1].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let home = usize::from(rendezvous_order(ROMEO.as_bytes(), &names)[0] != &names[0]);
    let own = 1 - home;
    let mut juliet = with_acks(juliet(&nodes, own));
    let padding = "x".repeat(130 << 10);
    for number in 1..=STORED {
        let body = format!("<body>word {number}.{padding}</body>");
        juliet.send(format!("<message to='{ROMEO}' type='chat'>{body}</message>").as_bytes());
    }
    wait_for("the messages are stored", || acknowledged(&mut juliet) == STORED.to_string());
    let mut raw = Raw::direct(&nodes.list[own]);
    raw.bind("romeo", "r0m30", "phone");
    raw.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    let id = attribute(&raw.read_until("/>"), " id");
    let mut phone = ResumableClient { raw, id, handled: 0, received: String::new() };
    // in steps, so that the link does not count as silent
    for step in 1..=16 {
        for (from, to) in [(home, own), (own, home)] {
            network::set_delay(hosts.host(from).into(), hosts.host(to).into(), 5 * HOP * step);
        }
        sleep(4 * GAP);
    }

    phone.raw.send(b"<presence/>");
    sleep(HOP);
    send_numbered(&mut juliet, &format!("{ROMEO}/phone"), STORED + 1);
    prepare(&nodes.list[own]);
    if !phone.resume(&nodes, home).starts_with("<resumed") {
        if reconnects {
            let mut phone = NewLogin::at(&nodes.list[home]);
            phone.raw.send(b"<presence/>");
            assert_eq!(phone.read_messages(STORED + 1), Vec::from_iter(1..=STORED + 1));
            return;
        }
        phone.raw.send(BIND_PHONE);
        phone.read_until("</iq>");
        phone.raw.send(b"<presence/>");
    }
    phone.read_until(&format!("word {STORED}."));
    phone.read_until(&format!("word {}.", STORED + 1));
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=STORED + 1));
}

const BIND_PHONE: &[u8] = b"<iq type='set' id='b'>\
    <bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'><resource>phone</resource></bind></iq>";

/// A new session of the phone with stream management. It keeps all that arrives, also before its presence.
struct NewLogin {
    raw: Raw,
    received: String,
    /// The length of the part of `received` whose requests for an acknowledgement are answered.
    answered_len: usize,
}

impl NewLogin {
    fn at(node: &Node) -> Self {
        let mut raw = Raw::direct(node);
        raw.authenticate("romeo", "r0m30");
        raw.send(BIND_PHONE);
        let received = raw.read_until("</iq>");
        raw.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
        let received = raw.read_more_until(received, "<enabled");
        Self { raw, received, answered_len: 0 }
    }

    /// Reads and acknowledges until `count` messages have arrived. Returns the numbers of all.
    fn read_messages(&mut self, count: usize) -> Vec<usize> {
        let request = format!("<r xmlns='{SM}'/>");
        while message_numbers(&self.received).len() < count {
            let rest = self.received.split_off(self.answered_len);
            let rest = self.raw.read_more_until(rest, &request);
            self.answered_len += rest.find(&request).expect("the stream goes on") + request.len();
            self.received += &rest;
            let enabled = self.received.find("<enabled").expect("it was read");
            let handled = stanzas(&self.received[enabled..self.answered_len]);
            self.raw.send(format!("<a xmlns='{SM}' h='{handled}'/>").as_bytes());
        }
        message_numbers(&self.received)
    }
}

/// The phone gets `stored` messages from its mailbox and a further one, and acknowledges none. Then it logs in
/// anew, and sends no presence yet. The seed chooses its first node, which may not keep the mailbox.
fn replace_silent_session(nodes: &Nodes, places: [usize; 4], stored: usize) -> (NewLogin, Raw) {
    let mut juliet = with_acks(juliet(nodes, places[0]));
    (1..=stored).for_each(|number| send_numbered(&mut juliet, ROMEO, number));
    wait_for("the messages are stored", || acknowledged(&mut juliet) == stored.to_string());
    let mut former = ResumableClient::online(nodes, places[seed() as usize % 4], "phone");
    send_numbered(&mut juliet, &format!("{ROMEO}/phone"), stored + 1);
    former.read_until(&format!("word {}.", stored + 1));
    let phone = NewLogin::at(&nodes.list[places[1]]);
    former.raw.read_until_closed();
    (phone, juliet)
}

#[test]
fn message_of_a_replaced_session_does_not_pass_its_stored_ones() {
    simulated!(0..4);
    let (_hosts, nodes, places) = start_four();
    let (mut phone, mut juliet) = replace_silent_session(&nodes, places, 2);
    // as long as a client may take to ask for its roster
    sleep(GAP);
    phone.raw.send(b"<presence/>");
    phone.read_messages(3);
    send_numbered(&mut juliet, ROMEO, 4);
    assert_eq!(phone.read_messages(4), [1, 2, 3, 4]);
}

#[test]
fn message_of_a_replaced_session_waits_for_no_presence_if_none_is_stored() {
    simulated!(0..4);
    let (_hosts, nodes, places) = start_four();
    let (mut phone, _juliet) = replace_silent_session(&nodes, places, 0);
    assert_eq!(message_numbers(&phone.raw.read_more_until(phone.received, "word 1.")), [1]);
}

/// The desk cannot be resumed, and acknowledges nothing. It is at the phone's node, or at the sender's.
#[test]
fn sender_waits_for_no_silent_client_beside_a_session_with_a_copy() {
    simulated!(0..2);
    let (_hosts, nodes, [home, own, _]) = start(ROMEO, "");
    let _phone = device(&nodes, own, "phone");
    let mut desk = Raw::direct(&nodes.list[if seed() % 2 == 1 { home } else { own }]);
    desk.bind("romeo", "r0m30", "desk");
    desk.send(b"<presence/>");
    let mut juliet = with_acks(juliet(&nodes, home));
    sleep(8 * GAP);
    let _desk = with_acks(desk);

    let begin = Instant::now();
    send_numbered(&mut juliet, ROMEO, 1);
    wait_for("the message is acknowledged", || acknowledged(&mut juliet) == "1");
    // later, the mailbox would have released the sender
    assert!(begin.elapsed() < Duration::from_millis(400), "{:?}", begin.elapsed());
}

/// Moves the phone from the first node to the second, and cuts the link between them. Some stanzas are then only
/// in the copy of the first session, and later ones only in that of the second. Returns their number.
fn stall_handover(
    (hosts, nodes): (&TestNetwork, &Nodes),
    [first, second]: [usize; 2],
    phone: &mut ResumableClient,
    mut send: impl FnMut(usize),
) -> usize {
    for from in 0..4 {
        for to in (0..4).filter(|to| *to != from) {
            network::set_delay(hosts.host(from).into(), hosts.host(to).into(), HOP);
        }
    }
    ask_to_resume(nodes, second, phone);
    let begin = Instant::now();
    let mut last = 0;
    let mut send_next = || {
        last += 1;
        send(last);
        sleep(HOP / 2);
    };
    while !nodes.list[second].log().contains("session resumed") {
        assert!(begin.elapsed() < Duration::from_secs(1), "the stream is not resumed");
        send_next();
    }
    hosts.cut(first, second);
    (0..8).for_each(|_| send_next());
    last
}

#[test]
fn handover_outlives_its_backup_node_and_then_its_first_node() {
    simulated!(0..2);
    let (hosts, mut nodes, [backup, next, first, second]) = start_four();
    let mut juliet = juliet(&nodes, next);
    let mut phone = device(&nodes, first, "phone");
    let send = |number: usize| send_headline(&mut juliet, number);
    let last = stall_handover((&hosts, &nodes), [first, second], &mut phone, send);
    sleep(5 * HOP);
    nodes.list[backup].kill();
    sleep(2 * GAP);
    nodes.list[first].lose_power();
    phone.read_until(&format!("word {last}."));
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=last));
}

/// Both nodes of a stalled handover lose power, in an order that the seed decides. The phone asks to resume at
/// `other`, and is refused. Returns the number of the last stanza.
fn lose_both_nodes(
    (hosts, nodes): (&TestNetwork, &mut Nodes),
    [first, second, other]: [usize; 3],
    phone: &mut ResumableClient,
    mut send: impl FnMut(usize),
) -> usize {
    let mut last = stall_handover((hosts, &*nodes), [first, second], phone, &mut send);
    for at in if seed() % 2 == 1 { [first, second] } else { [second, first] } {
        sleep(GAP);
        nodes.list[at].lose_power();
        last += 1;
        send(last);
    }
    if seed() % 4 >= 2 {
        // the client asks for no session ahead of the others
        sleep(10 * GAP);
    }
    expect_refusal(phone, nodes, other);
    last
}

/// The refusal has no count, because a lost session may have told a higher one.
#[track_caller]
fn expect_refusal(phone: &mut ResumableClient, nodes: &Nodes, at: usize) {
    let answer = phone.resume(nodes, at);
    assert!(answer.starts_with("<failed") && !answer.contains(" h="), "{answer}");
}

/// Logs the phone in again, and returns what it gets up to the message `last`, which `sender` sends then.
fn log_in_again(node: &Node, sender: &mut Raw, last: usize) -> String {
    let mut phone = NewLogin::at(node);
    phone.raw.send(b"<presence/>");
    phone.received = phone.raw.read_more_until(phone.received, "<presence");
    send_numbered(sender, ROMEO, last);
    phone.raw.read_more_until(phone.received, &format!("word {last}."))
}

/// After the loss of both nodes, a new login at `other` gets each confirmed message once. With a `hint`,
/// no archive has the messages.
fn check_new_login_after_both_nodes(
    (hosts, nodes): (&TestNetwork, &mut Nodes),
    places @ [_, _, other]: [usize; 3],
    phone: &mut ResumableClient,
    hint: &str,
) {
    let mut juliet = with_acks(juliet(nodes, other));
    let last = lose_both_nodes((hosts, nodes), places, phone, |number| {
        let body = format!("<body>word {number}.</body>{hint}");
        juliet.send(format!("<message to='{ROMEO}/phone' type='chat'>{body}</message>").as_bytes());
    });
    wait_for("the messages are confirmed", || acknowledged(&mut juliet) == last.to_string());
    let mut numbers = message_numbers(&log_in_again(&nodes.list[other], &mut juliet, last + 1));
    if !hint.is_empty() {
        // only an archive knows the order of the two sessions' messages
        numbers.sort_unstable();
    }
    assert_eq!(numbers, Vec::from_iter(1..=last + 1));
}

/// From seed 4 on, no archive has the messages.
#[test]
fn new_login_gets_all_messages_if_both_nodes_of_a_handover_are_lost() {
    simulated!(0..8);
    let hint = if seed() < 4 { "" } else { "<no-permanent-store xmlns='urn:xmpp:hints'/>" };
    let (hosts, mut nodes, [_, first, second, other]) = start_four();
    let mut phone = device(&nodes, first, "phone");
    check_new_login_after_both_nodes(
        (&hosts, &mut nodes),
        [first, second, other],
        &mut phone,
        hint,
    );
}

/// The backup node adopts the first session before the second, whose count is higher.
#[test]
fn count_of_a_first_session_is_not_told_if_its_client_has_written_to_the_lost_second_one() {
    simulated!(0..2);
    let (hosts, mut nodes, [_, first, second, other]) = start_four();
    let mut phone = device(&nodes, first, "phone");
    let mut juliet = juliet(&nodes, other);
    let send = |number: usize| send_numbered(&mut juliet, ROMEO, number);
    let last = stall_handover((&hosts, &nodes), [first, second], &mut phone, send) + 1;
    phone.raw.read_until("<resumed");
    phone.raw.send(FILLER);
    for at in [first, second] {
        sleep(GAP);
        nodes.list[at].lose_power();
    }
    if seed() == 1 {
        // the client asks for no session ahead of the others
        sleep(10 * GAP);
    }
    expect_refusal(&mut phone, &nodes, other);
    let received = log_in_again(&nodes.list[other], &mut juliet, last);
    assert_eq!(message_numbers(&received), Vec::from_iter(1..=last));
}

/// The second session has its first presence, and has fetched nothing. The backup node adopts the first one before it.
#[test]
fn device_shows_stored_messages_first_if_both_nodes_of_a_handover_are_lost() {
    simulated!(0..4);
    let is_archived = seed() < 2;
    let hint = if is_archived { "" } else { "<no-permanent-store xmlns='urn:xmpp:hints'/>" };
    let message = |number: usize| {
        format!("<message to='{ROMEO}' type='chat'><body>word {number}.</body>{hint}</message>")
    };
    let (hosts, mut nodes, [_, first, second, other]) = start_four();
    let mut juliet = with_acks(juliet(&nodes, other));
    (1..=3).for_each(|number| juliet.send(message(number).as_bytes()));
    wait_for("the messages are stored", || acknowledged(&mut juliet) == "3");
    let NewLogin { mut raw, received, .. } = NewLogin::at(&nodes.list[first]);
    let enabled = received[received.find("<enabled").expect("it was read")..].to_owned();
    let id = attribute(&raw.read_more_until(enabled, "/>"), " id");
    let mut phone = ResumableClient { raw, id, handled: 0, received: String::new() };
    let send = |number: usize| send_result(&mut juliet, number);
    stall_handover((&hosts, &nodes), [first, second], &mut phone, send);
    phone.raw.read_until("<resumed");
    phone.raw.send(b"<presence/>");
    sleep(8 * HOP);
    juliet.send(message(4).as_bytes());
    for at in [first, second] {
        sleep(GAP);
        nodes.list[at].lose_power();
    }
    expect_refusal(&mut phone, &nodes, other);
    let received = log_in_again(&nodes.list[other], &mut juliet, 5);
    let (late, _) = received.split_once("<body>word 5.").expect("it was read");
    let mut shown = Vec::from_iter(late.split("</message>").filter(|it| it.contains("<body>")));
    if !is_archived {
        // only their stamps put them in order; one without a stamp is shown last
        shown.sort_by_key(|it| it.split_once(" stamp='").map_or("later", |(_, rest)| &rest[..24]));
    }
    assert_eq!(message_numbers(&shown.concat()), [1, 2, 3, 4]);
}

/// The first session keeps the backup node that it has got while the preferred one was away.
#[test]
fn new_login_gets_all_messages_if_two_nodes_adopt_the_sessions_of_a_handover() {
    simulated!(0..4);
    let (hosts, mut nodes, [backup, next, first, second]) = start_four();
    nodes.list[backup].stop();
    let mut phone = device(&nodes, first, "phone");
    nodes.list[backup].start();
    nodes.wait_until_all_agree();
    check_new_login_after_both_nodes((&hosts, &mut nodes), [first, second, next], &mut phone, "");
}

#[test]
fn results_end_with_their_stream_if_both_nodes_of_a_handover_are_lost() {
    simulated!(0..2);
    let (hosts, mut nodes, [_, first, second, other]) = start_four();
    let mut phone = device(&nodes, first, "phone");
    let mut juliet = juliet(&nodes, other);
    let send = |number: usize| send_result(&mut juliet, number);
    lose_both_nodes((&hosts, &mut nodes), [first, second, other], &mut phone, send);
    let received = log_in_again(&nodes.list[other], &mut juliet, 1);
    assert!(!received.contains("id='r1'"), "{received}");
}

/// The first node of a stream takes stanzas that only its backup node gets, and falls silent. The client stays,
/// or resumes once more. Returns the client, the sender, and the number of the last stanza.
fn break_handover_off(
    hosts: &TestNetwork,
    nodes: &mut Nodes,
    [home, own, other]: [usize; 3],
    send: fn(&mut Raw, usize),
) -> (ResumableClient, Raw, usize) {
    let mut juliet = juliet(nodes, home);
    let mut phone = device(nodes, own, "phone");
    slow_down(hosts);
    ask_to_resume(nodes, other, &mut phone);
    let begin = Instant::now();
    let mut last = 0;
    let mut send_next = || {
        last += 1;
        send(&mut juliet, last);
        sleep(HOP / 2);
    };
    while !nodes.list[other].log().contains("session resumed") {
        assert!(begin.elapsed() < Duration::from_secs(1), "the stream is not resumed");
        send_next();
    }
    hosts.cut(own, other);
    (0..8).for_each(|_| send_next());
    sleep(GAP);
    hosts.cut(own, home);
    nodes.list[own].lose_power();
    if let Some(second) = [None, Some(home), Some(other)][seed() as usize % 3] {
        resume(&mut phone, nodes, second);
    }
    send_next();
    (phone, juliet, last)
}

#[test]
fn messages_that_no_archive_has_keep_their_order_if_a_handover_breaks_off() {
    simulated!(0..6);
    let (hosts, mut nodes, places) = start(ROMEO, "");
    let (mut phone, _juliet, last) = break_handover_off(&hosts, &mut nodes, places, send_headline);
    phone.read_until(&format!("word {last}."));
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=last));
}

fn send_result(from: &mut Raw, number: usize) {
    from.send(format!("<iq type='result' id='r{number}' to='{ROMEO}/phone'/>").as_bytes());
}

fn expect_each_result_once(phone: &mut ResumableClient, last: usize) {
    phone.read_until(&format!("id='r{last}'"));
    for id in (1..=last).map(|number| format!("id='r{number}'")) {
        assert_eq!(phone.received.matches(&id).count(), 1, "{id}: {}", phone.received);
    }
}

#[test]
fn results_come_once_if_a_handover_breaks_off() {
    simulated!(0..6);
    let (hosts, mut nodes, places) = start(ROMEO, "");
    let (mut phone, _juliet, last) = break_handover_off(&hosts, &mut nodes, places, send_result);
    expect_each_result_once(&mut phone, last);
}

/// The results for the former session take a slow link to its successor.
#[test]
fn results_keep_their_order_during_a_handover() {
    simulated!();
    const LAST: usize = 60;
    let (hosts, nodes, [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    network::set_delay(hosts.host(own).into(), hosts.host(other).into(), 10 * HOP);
    ask_to_resume_after(&nodes, other, &mut phone, |_| ());
    for number in 1..=LAST {
        send_result(&mut juliet, number);
        sleep(HOP);
    }
    expect_results_in_order(&mut phone, LAST);
}

fn expect_results_in_order(phone: &mut ResumableClient, last: usize) {
    let place = |number: usize| {
        let id = format!("id='r{number}'");
        phone.read_until(&id);
        phone.received.find(&id)
    };
    let places = Vec::from_iter((1..=last).map(place));
    assert!(places.is_sorted(), "{}", phone.received);
}

/// Only the adopted session has the first result. The second comes just after the nodes have met again.
#[test]
fn new_result_does_not_pass_the_queue_of_an_adopted_session() {
    simulated!(0..4);
    let (hosts, nodes, [home, own, other]) = start(ROMEO, "");
    let mut far = juliet(&nodes, home);
    let mut near = Raw::direct(&nodes.list[own]);
    near.bind("juliet", "jul13t", "garden");
    let mut phone = device(&nodes, own, "phone");
    cut_off(&hosts, own, &[home, other]);
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    nodes.wait_until_those_agree(&[own]);
    send_result(&mut far, 1);
    sleep(4 * GAP);
    let count_joins = || nodes.list[own].log().matches("node joined").count();
    let (joins, begin) = (count_joins(), Instant::now());
    (0..3).for_each(|at| hosts.heal(at));
    slow_down(&hosts);
    while count_joins() == joins {
        assert!(begin.elapsed() < Duration::from_secs(60), "the nodes do not meet");
        sleep(HOP / 5);
    }
    sleep(HOP * seed() as u32);
    send_result(&mut near, 2);
    expect_results_in_order(&mut phone, 2);
}

/// No archive has a headline, so only the merge can bring it before the adopted session is given up.
#[test]
fn thawed_session_gets_the_queue_of_its_adopted_session_at_once() {
    simulated!();
    let (_hosts, nodes, [home, own, _]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    nodes.list[own].signal("-STOP");
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    send_headline(&mut juliet, 1);
    sleep(GAP);
    nodes.list[own].signal("-CONT");
    let thawed = Instant::now();
    phone.read_until("word 1.");
    assert!(thawed.elapsed() < Duration::from_secs(3), "{:?}", thawed.elapsed());
}

/// The home node is lost, so each other node keeps the messages of its own sender, and passes them on together.
#[test]
fn adopted_session_gets_the_messages_of_two_nodes_in_their_order() {
    simulated!(0..2);
    const LAST: usize = 6;
    let (_hosts, mut nodes, [lost, second, other]) = start(ROMEO, "");
    let mut senders = [second, other].map(|at| {
        let mut raw = Raw::direct(&nodes.list[at]);
        raw.bind("juliet", "jul13t", &format!("at{at}"));
        raw
    });
    let mut phone = device(&nodes, lost, "phone");
    nodes.list[lost].signal("-STOP");
    for number in 1..=LAST {
        send_numbered(&mut senders[number % 2], &format!("{ROMEO}/phone"), number);
        sleep(HOP);
    }
    nodes.list[lost].kill();
    if seed() % 2 == 1 {
        // the client asks for no session ahead of the others
        sleep(4 * GAP);
    }
    resume(&mut phone, &nodes, other);
    (1..=LAST).for_each(|number| phone.read_until(&format!("word {number}.")));
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=LAST));
}

/// The phone sends the room nothing after it has moved.
#[test]
fn occupant_leaves_its_room_if_a_new_login_replaces_its_moved_session() {
    simulated!();
    let (_hosts, nodes, [home, own, other]) = start(ROMEO, "");
    let room = room_at(&nodes, home);
    let mut juliet = juliet(&nodes, home);
    juliet.send((enter_room(&room, "Juliet") + &open_room(&room)).as_bytes());
    juliet.read_until("id='open'");
    let mut phone = device(&nodes, own, "phone");
    phone.raw.send(enter_room(&room, "Romeo").as_bytes());
    phone.read_until("<subject");
    resume(&mut phone, &nodes, other);
    sleep(4 * GAP);
    let _again = device(&nodes, other, "phone");
    let received = juliet.read_until("role='none'");
    assert!(received.contains("role='none'"), "{received}");
}

/// The backup node keeps no copy from before its freeze, in which the first message was unacknowledged.
#[test]
fn delivered_message_does_not_come_again_from_a_thawed_backup_node() {
    simulated!();
    let (_hosts, mut nodes, [backup, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, other);
    let mut phone = device(&nodes, own, "phone");
    send_numbered(&mut juliet, ROMEO, 1);
    phone.read_until("word 1.");
    sleep(GAP);
    nodes.list[backup].signal("-STOP");
    phone.read_until("id='backup'");
    phone.acknowledge();
    phone.raw.send(b"</stream:stream>");
    phone.raw.read_until_closed();
    nodes.list[backup].signal("-CONT");
    nodes.wait_until_all_agree();
    sleep(10 * GAP);
    nodes.list[own].kill();
    sleep(10 * GAP);
    assert_eq!(message_numbers(&log_in_again(&nodes.list[other], &mut juliet, 2)), [2]);
}

/// The request waits at the first node of the stream, which does not reach the room's node.
#[test]
fn open_request_gets_an_error_if_its_node_is_lost_after_a_resumption() {
    simulated!(0..2);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "");
    let room = room_at(&nodes, other);
    let mut juliet = juliet(&nodes, other);
    juliet.send((enter_room(&room, "Juliet") + &open_room(&room)).as_bytes());
    juliet.read_until("id='open'");
    let mut phone = device(&nodes, own, "phone");
    hosts.cut(own, other);
    let query = "<query xmlns='http://jabber.org/protocol/muc#owner'/>";
    phone.raw.send(format!("<iq type='get' id='form' to='{room}'>{query}</iq>").as_bytes());
    sleep(HOP);
    let answer = phone.resume(&nodes, home);
    assert!(answer.starts_with("<resumed") && attribute(&answer, " h") == "4", "{answer}");
    nodes.list[own].kill();
    phone.read_until("send the request again");
    assert_eq!(phone.received.matches("id='form'").count(), 1, "{}", phone.received);
}

/// The request waits at the node of the stream, which does not reach the room's node.
#[test]
fn open_request_gets_no_error_if_its_client_stays_at_a_frozen_node() {
    simulated!(0..2);
    let (hosts, nodes, [home, own, other]) = start(ROMEO, "");
    let room = room_at(&nodes, other);
    let mut juliet = juliet(&nodes, other);
    juliet.send((enter_room(&room, "Juliet") + &open_room(&room)).as_bytes());
    juliet.read_until("id='open'");
    let mut phone = device(&nodes, own, "phone");
    let query = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    let request = |id: &str| format!("<iq type='get' id='{id}' to='{room}'>{query}</iq>");
    hosts.cut(own, other);
    phone.raw.send(request("first").as_bytes());
    sleep(GAP);
    nodes.list[own].signal("-STOP");
    wait_for("the adoption begins", || nodes.list[home].log().contains("adopted sessions"));
    sleep(10 * GAP);
    hosts.heal(other);
    nodes.list[own].signal("-CONT");
    nodes.wait_until_all_agree();
    phone.read_until("id='first'");
    phone.raw.send(request("last").as_bytes());
    phone.read_until("id='last'");
    assert!(!phone.received.contains("send the request again"), "{}", phone.received);
    assert_eq!(phone.received.matches("id='first'").count(), 1, "{}", phone.received);
}

/// The same, but the node is killed.
#[test]
fn open_request_gets_an_error_when_its_adopted_session_is_resumed() {
    simulated!(0..2);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "");
    let room = room_at(&nodes, other);
    let mut phone = device(&nodes, own, "phone");
    hosts.cut(own, other);
    let query = "<query xmlns='http://jabber.org/protocol/disco#info'/>";
    phone.raw.send(format!("<iq type='get' id='first' to='{room}'>{query}</iq>").as_bytes());
    sleep(GAP);
    nodes.list[own].kill();
    resume(&mut phone, &nodes, if seed() % 2 == 1 { other } else { home });
    phone.read_until("send the request again");
    assert_eq!(phone.received.matches("id='first'").count(), 1, "{}", phone.received);
}

/// A room whose home node is the node `at`.
fn room_at(nodes: &Nodes, at: usize) -> String {
    let names = [0, 1, 2].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let mut rooms = (0..99).map(|number| format!("hall{number}@conference.localhost"));
    rooms.find(|room| *rendezvous_order(room.as_bytes(), &names)[0] == names[at]).expect("a room")
}

/// At each moment, the copy has some that their sender's node still keeps.
#[test]
fn results_come_once_if_their_node_is_killed_before_it_acknowledges_them() {
    simulated!(0..2);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, other);
    let mut phone = device(&nodes, own, "phone");
    slow_down(&hosts);
    for number in 1..=20 {
        send_result(&mut juliet, number);
        sleep(HOP / 2);
    }
    nodes.list[own].kill();
    resume(&mut phone, &nodes, [home, other][seed() as usize % 2]);
    send_result(&mut juliet, 21);
    expect_each_result_once(&mut phone, 21);
}

#[test]
fn messages_that_a_lost_node_has_held_back_precede_those_on_their_way_to_it() {
    simulated!(0..2);
    let (_hosts, mut nodes, [home, own, other]) = start(ROMEO, "handover:slow:2");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    resume(&mut phone, &nodes, other);
    sleep(GAP);
    send_headline(&mut juliet, 1);
    sleep(GAP);
    nodes.list[other].signal("-STOP");
    send_headline(&mut juliet, 2);
    sleep(GAP);
    nodes.list[other].kill();
    resume(&mut phone, &nodes, [home, own][seed() as usize % 2]);
    send_headline(&mut juliet, 3);
    phone.read_until("word 3.");
    assert_eq!(message_numbers(&phone.received), [1, 2, 3]);
}

/// The room's node learns late of the third session. The second one keeps what it still gets, because it
/// waits for the rest of the first.
#[test]
fn room_messages_for_a_former_session_outlive_its_node() {
    simulated!(0..2);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "handover:slow:4");
    let room = room_at(&nodes, own);
    let mut juliet = juliet(&nodes, own);
    juliet.send((enter_room(&room, "Juliet") + &open_room(&room)).as_bytes());
    juliet.read_until("id='open'");
    let mut say = |number: usize| {
        juliet.send(room_message(&room, &format!("word {number}.")).as_bytes());
    };
    let mut phone = device(&nodes, own, "phone");
    phone.raw.send(enter_room(&room, "Romeo").as_bytes());
    phone.read_until("<subject");
    resume(&mut phone, &nodes, other);
    sleep(GAP);
    phone.raw = Raw::direct(&nodes.list[home]);
    phone.raw.authenticate("romeo", "r0m30");
    network::set_delay(hosts.host(home).into(), hosts.host(own).into(), 10 * HOP);
    let ResumableClient { handled, id, .. } = &phone;
    let request = format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>");
    phone.raw.send(request.as_bytes());
    for number in 1..=30 {
        say(number);
        sleep(2 * HOP);
    }
    nodes.list[other].kill();
    say(31);
    phone.read_until("word 31.");
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=31));
}

/// The second session of the stream passes on what it has held back when the first handover ends, which
/// takes a second. Only its backup node hears from it then.
#[test]
fn copy_of_a_former_session_stays_until_its_successor_has_the_last_stanzas() {
    simulated!(0..2);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "handover:slow:1");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, home, "phone");
    resume(&mut phone, &nodes, other);
    let begin = Instant::now();
    sleep(GAP);
    send_headline(&mut juliet, 1);
    sleep(GAP);
    resume(&mut phone, &nodes, own);
    sleep((Duration::from_secs(1) - GAP).saturating_sub(begin.elapsed()));
    hosts.cut(other, own);
    sleep(2 * GAP);
    nodes.list[other].lose_power();
    send_headline(&mut juliet, 2);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

/// The copy of the successor lacks the queue. The former node has it back from the lost one, and is lost
/// itself before it can pass it on.
#[test]
fn copy_of_a_former_session_stays_until_the_adoption_of_its_successor_has_the_queue() {
    simulated!(0..4);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "adoption:slow:1");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    let handled = phone.handled;
    send_numbered(&mut juliet, ROMEO, 1);
    sleep(GAP);
    resume(&mut phone, &nodes, other);
    hosts.cut(other, home);
    sleep(GAP);
    nodes.list[other].lose_power();
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    sleep(GAP);
    nodes.list[own].kill();
    phone.handled = handled;
    expect_refusal(&mut phone, &nodes, home);
    assert_eq!(message_numbers(&log_in_again(&nodes.list[home], &mut juliet, 2)), [1, 2]);
}

/// The node adopts the first session of the stream at some step of taking the second.
#[test]
fn session_outlives_an_adoption_by_the_node_at_which_it_is_being_resumed() {
    simulated!(0..14);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "handover:slow:3");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    resume(&mut phone, &nodes, other);
    send_headline(&mut juliet, 1);
    sleep(GAP);
    slow_down(&hosts);
    phone.raw = Raw::direct(&nodes.list[home]);
    phone.raw.authenticate("romeo", "r0m30");
    let ResumableClient { handled, id, .. } = &phone;
    let request = format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>");
    phone.raw.send(request.as_bytes());
    sleep(HOP * seed() as u32 + HOP / 2);
    nodes.list[own].kill();
    phone.read_until("word 1.");
    send_headline(&mut juliet, 2);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

/// The backup node adopts the rest of a handover, with the counts from before the resumption.
#[test]
fn client_does_not_resume_the_copy_of_a_session_that_it_has_left() {
    simulated!(0..4);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "handover:slow:2");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    resume(&mut phone, &nodes, other);
    phone.raw.send(&[FILLER, format!("<r xmlns='{SM}'/>").as_bytes()].concat());
    phone.read_until("h='4'");
    send_numbered(&mut juliet, ROMEO, 1);
    slow_down(&hosts);
    nodes.list[own].kill();
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    sleep(2 * HOP * seed() as u32);
    let answer = phone.resume(&nodes, home);
    assert!(answer.starts_with("<resumed") && attribute(&answer, " h") == "4", "{answer}");
    send_numbered(&mut juliet, ROMEO, 2);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

#[test]
fn session_outlives_the_stop_of_the_node_at_which_it_is_being_resumed() {
    simulated!(0..6);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    let mut send = |number: usize| send_headline(&mut juliet, number);
    send(1);
    phone.raw.read_until("word 1.");
    // the node closes its connections when it has handed this session over
    let _laptop = device(&nodes, other, "laptop");
    let mut raw = Raw::direct(&nodes.list[other]);
    raw.authenticate("romeo", "r0m30");
    slow_down(&hosts);
    nodes.list[other].signal("-TERM");
    sleep(HOP * seed() as u32 + HOP / 2);
    let ResumableClient { handled, id, .. } = &phone;
    raw.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
    sleep(6 * HOP);
    send(2);
    assert_eq!(nodes.list[other].wait(), Some(0));
    resume(&mut phone, &nodes, home);
    send(3);
    phone.read_until("word 3.");
    assert_eq!(message_numbers(&phone.received), [1, 2, 3]);
}

/// The node of a stream falls silent before it has answered. The client closes its new connection, and
/// asks once more. Both requests would be served as soon as the stream is adopted.
#[test]
fn request_to_resume_whose_client_has_left_does_not_take_the_stream() {
    simulated!(0..4);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    send_numbered(&mut juliet, ROMEO, 1);
    phone.raw.read_until("word 1.");
    slow_down(&hosts);
    sleep(Duration::from_millis(700));
    let places = [[home, home], [home, other], [other, other], [other, home]];
    let [first, second] = places[seed() as usize % 4];
    ask_to_resume(&nodes, first, &mut phone);
    for number in 2..=7 {
        send_numbered(&mut juliet, ROMEO, number);
        sleep(HOP / 2);
        if number == 3 {
            for to in [home, other] {
                hosts.cut(own, to);
            }
        }
    }
    nodes.list[own].lose_power();
    resume(&mut phone, &nodes, second);
    phone.read_until("word 7.");
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=7));
}

#[test]
fn session_outlives_the_node_to_which_it_is_being_handed_over() {
    simulated!(0..12);
    check_kill_during_a_move(|nodes, [home, own, _], _| {
        nodes.list[own].signal("-TERM");
        home
    });
}

/// The row of the former session outlives that of its successor.
#[test]
fn client_that_leaves_during_its_handover_is_shown_as_offline() {
    simulated!();
    let (_hosts, nodes, places @ [_, own, other]) = start(ROMEO, "handover:slow:2");
    let mut laptops = places.map(|at| device(&nodes, at, &format!("laptop{at}")));
    let mut phone = device(&nodes, own, "phone");
    resume(&mut phone, &nodes, other);
    sleep(GAP);
    phone.raw.send(b"</stream:stream>");
    for laptop in &mut laptops {
        laptop.read_until("type='unavailable'");
    }
}

/// Returns when the node has taken the stream. Its answer waits for the end of the handover.
fn request_resumption(phone: &mut ResumableClient, nodes: &Nodes, at: usize) {
    phone.raw = Raw::direct(&nodes.list[at]);
    phone.raw.authenticate("romeo", "r0m30");
    let ResumableClient { handled, id, .. } = &*phone;
    let request = format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>");
    phone.raw.send(request.as_bytes());
    let begin = Instant::now();
    while !nodes.list[at].log().contains("session resumed") {
        assert!(begin.elapsed() < Duration::from_secs(10), "it is not resumed");
        sleep(HOP);
    }
}

/// The adopting node learns late of the successor. The seed chooses when the first node comes back, from
/// the beginning of that time until after its end.
#[test]
fn stream_goes_on_if_its_first_node_comes_back_while_the_adopted_session_is_handed_over() {
    simulated!(0..8);
    let (hosts, nodes, [home, own, other]) = start(ROMEO, "");
    let _juliet = juliet(&nodes, home);
    let mut desk = device(&nodes, home, "desk");
    let mut phone = device(&nodes, own, "phone");
    nodes.list[own].signal("-STOP");
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    nodes.wait_until_those_agree(&[home, other]);
    sleep(4 * GAP);
    let delay = |time| network::set_delay(hosts.host(other).into(), hosts.host(home).into(), time);
    delay(25 * HOP);
    request_resumption(&mut phone, &nodes, other);
    sleep(4 * HOP * (seed() % 8) as u32);
    nodes.list[own].signal("-CONT");
    sleep(4 * GAP);
    delay(HOP);
    nodes.wait_until_all_agree();
    send_numbered(&mut desk.raw, "juliet@localhost", 1);
    phone.read_until("word 1.");
    assert_eq!(message_numbers(&phone.received), [1]);
}

/// The slow handover delays the merge, so only the later session gets the carbon copy.
#[test]
fn stream_is_not_resumed_without_the_stanzas_of_a_later_session_that_has_ended() {
    simulated!(0..3);
    let (_hosts, nodes, places @ [home, own, other]) = start(ROMEO, "handover:slow:6");
    let _juliet = juliet(&nodes, home);
    let mut desk = device(&nodes, home, "desk");
    let mut phone = device(&nodes, own, "phone");
    nodes.list[own].signal("-STOP");
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    nodes.wait_until_those_agree(&[home, other]);
    sleep(4 * GAP);
    request_resumption(&mut phone, &nodes, other);
    nodes.list[own].signal("-CONT");
    nodes.wait_until_all_agree();
    sleep(8 * GAP);
    send_numbered(&mut desk.raw, "juliet@localhost", 1);
    sleep(GAP);
    // a stream error ends the session
    phone.raw.send(b"<message></iq>");
    wait_for("it has ended", || nodes.list[other].log().contains("session released"));
    let answer = phone.resume(&nodes, places[seed() as usize % 3]);
    if !answer.starts_with("<failed") {
        phone.read_until("word 1.");
    }
}

/// Moves the phone to the third node in a slow handover, so that only the successor gets a carbon copy. The
/// first node, which has the copies of both sessions, hears late from the third.
fn start_with_carbon_copy_in_successor() -> (TestNetwork, Nodes, [usize; 3], ResumableClient) {
    let (hosts, nodes, places @ [home, own, other]) = start(ROMEO, "handover:slow:3");
    let _juliet = juliet(&nodes, home);
    let mut desk = device(&nodes, home, "desk");
    let mut phone = device(&nodes, own, "phone");
    resume(&mut phone, &nodes, other);
    sleep(GAP);
    send_numbered(&mut desk.raw, "juliet@localhost", 1);
    sleep(GAP);
    network::set_delay(hosts.host(other).into(), hosts.host(home).into(), 10 * HOP);
    (hosts, nodes, places, phone)
}

#[test]
fn adopted_session_is_not_resumed_if_its_successor_ends_before_their_merge() {
    simulated!(0..4);
    let (_hosts, mut nodes, [home, own, other], mut phone) = start_with_carbon_copy_in_successor();
    nodes.list[own].kill();
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    // a stream error ends the session
    phone.raw.send(b"<message></iq>");
    wait_for("it has ended", || nodes.list[other].log().contains("session released"));
    let answer = phone.resume(&nodes, home);
    if !answer.starts_with("<failed") {
        phone.read_until("word 1.");
        assert_eq!(message_numbers(&phone.received), [1]);
    }
}

#[test]
fn session_outlives_a_drain_if_the_node_of_its_predecessor_is_killed_during_the_move() {
    simulated!(0..4);
    let (_hosts, mut nodes, [home, own, other], mut phone) = start_with_carbon_copy_in_successor();
    let mut former = nodes.list[own].take_process();
    std::thread::scope(|scope| {
        scope.spawn(|| run_command(&nodes.list[other], &["drain", "--deadline", "0s"]));
        // the search for the stream closes the connection
        phone.raw.read_until_closed();
        former.kill();
    });
    resume(&mut phone, &nodes, home);
    phone.read_until("word 1.");
    assert_eq!(message_numbers(&phone.received), [1]);
}

/// The first node of a handover has the copy of the successor, and only these two have the carbon copy. The
/// seed chooses whether the successor's node is lost after the adoption of the former session, or before.
#[test]
fn former_session_is_not_resumed_if_its_successor_is_lost_with_its_copy() {
    simulated!(0..4);
    let (_hosts, mut nodes, [first, backup, second]) =
        start_in_backup_order_with("handover:slow:9", "adoption:slow:4");
    let _juliet = juliet(&nodes, backup);
    let mut desk = device(&nodes, backup, "desk");
    let mut phone = device(&nodes, first, "phone");
    resume(&mut phone, &nodes, second);
    sleep(GAP);
    send_numbered(&mut desk.raw, "juliet@localhost", 1);
    sleep(GAP);
    if seed() % 2 == 1 {
        nodes.list[second].kill();
    } else {
        nodes.list[second].lose_power();
    }
    nodes.list[first].kill();
    let answer = phone.resume(&nodes, backup);
    if !answer.starts_with("<failed") {
        phone.read_until("word 1.");
    }
}

/// The first node learns late of the successor. The seed chooses when the backup node comes back, from the
/// beginning of that time until after its end.
#[test]
fn stream_goes_on_if_its_adopting_node_comes_back_while_the_original_is_handed_over() {
    simulated!(0..8);
    let (hosts, nodes, [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, other);
    let mut phone = device(&nodes, own, "phone");
    // a count above the last acknowledgement could come from the other side, and would be refused
    phone.acknowledge();
    sleep(GAP);
    cut_off(&hosts, home, &[own, other]);
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    nodes.wait_until_those_agree(&[own, other]);
    sleep(4 * GAP);
    let delay = |time| network::set_delay(hosts.host(other).into(), hosts.host(own).into(), time);
    delay(25 * HOP);
    request_resumption(&mut phone, &nodes, other);
    sleep(3 * HOP * (seed() % 8) as u32);
    for at in [own, other] {
        network::heal(hosts.host(home).into(), hosts.host(at).into());
        network::heal(hosts.host(at).into(), hosts.host(home).into());
    }
    sleep(4 * GAP);
    delay(HOP);
    nodes.wait_until_all_agree();
    send_numbered(&mut juliet, ROMEO, 1);
    phone.read_until("word 1.");
    assert_eq!(message_numbers(&phone.received), [1]);
}

/// The slow handover delays the merge until the adopted session, which alone has the carbon copy, is ended.
#[test]
fn carbon_copy_outlives_an_adopted_session_that_is_not_merged_in_time() {
    simulated!(0..2);
    let (_hosts, nodes, [home, own, other]) = start(ROMEO, "handover:slow:9");
    let _juliet = juliet(&nodes, home);
    let mut desk = device(&nodes, home, "desk");
    let mut phone = device(&nodes, other, "phone");
    resume(&mut phone, &nodes, own);
    sleep(2 * GAP);
    nodes.list[own].signal("-STOP");
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    sleep(6 * GAP);
    nodes.list[own].signal("-CONT");
    sleep(12 * GAP);
    send_numbered(&mut desk.raw, "juliet@localhost", 1);
    wait_for("it is ended", || nodes.list[home].log().contains("ended sessions"));
    sleep(GAP);
    send_numbered(&mut desk.raw, "juliet@localhost", 2);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

/// The second node of a handover has the copy of the former session, and the carbon copies that were on their
/// way to that one. Only later ones are in the copy of the successor. Their sender sends all of them again.
#[test]
fn successor_is_not_resumed_if_its_former_session_is_lost_with_its_copy() {
    simulated!(0..4);
    let (hosts, mut nodes, [second, backup, first]) =
        start_in_backup_order_with("adoption:slow:9", "");
    let _juliet = juliet(&nodes, backup);
    let mut desk = device(&nodes, second, "desk");
    let mut phone = device(&nodes, first, "phone");
    slow_down(&hosts);
    ask_to_resume(&nodes, second, &mut phone);
    let begin = Instant::now();
    let mut last = 0;
    let mut send_next = || {
        last += 1;
        send_numbered(&mut desk.raw, "juliet@localhost", last);
        sleep(HOP / 2);
    };
    while !nodes.list[second].log().contains("session resumed") {
        assert!(begin.elapsed() < Duration::from_secs(1), "the stream is not resumed");
        send_next();
    }
    hosts.cut(first, second);
    (0..2).for_each(|_| send_next());
    nodes.list[first].kill();
    // the seed chooses whether the second node has given the first one up
    sleep(if seed() % 2 == 1 { GAP } else { Duration::from_secs(1) });
    nodes.list[second].kill();
    if phone.resume(&nodes, backup).starts_with("<failed") {
        return;
    }
    let answer = desk.resume(&nodes, backup);
    assert!(answer.starts_with("<resumed"), "{answer}");
    let handled: usize = attribute(&answer, " h").parse().expect("a count");
    for number in handled.saturating_sub(LOGIN_STANZAS) + 1..=last + 1 {
        send_numbered(&mut desk.raw, "juliet@localhost", number);
    }
    phone.read_until(&format!("word {}.", last + 1));
    assert_eq!(message_numbers(&phone.received), Vec::from_iter(1..=last + 1));
}

/// The successor has long had all stanzas of its lost predecessor. When its node is killed, it holds back a
/// message only because the fourth node has come back. With the latest kill, that node has just told the backup
/// node that it had given it up.
#[test]
fn successor_outlives_its_node_after_the_loss_of_its_former_session_is_settled() {
    simulated!(0..4);
    let hosts = TestNetwork::build(4);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    let names = [0, 1, 2, 3].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let ranked = rendezvous_order(ROMEO.as_bytes(), &names);
    let [second, backup, first, fourth] =
        [0, 1, 2, 3].map(|rank| names.iter().position(|it| it == ranked[rank]).expect("a node"));
    nodes.list[first].placement.set("JABIRU_FAULT", "handover:slow:9");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut juliet = juliet(&nodes, backup);
    let mut phone = device(&nodes, first, "phone");
    resume(&mut phone, &nodes, second);
    sleep(GAP);
    nodes.list[first].kill();
    nodes.wait_until_those_agree(&[second, backup, fourth]);
    send_numbered(&mut juliet, ROMEO, 1);
    phone.read_until("word 1.");

    cut_off(&hosts, fourth, &[second, backup]);
    nodes.wait_until_those_agree(&[second, backup]);
    sleep(4 * GAP);
    let count_joins = || nodes.list[second].log().matches("node joined").count();
    let (joins, begin) = (count_joins(), Instant::now());
    for at in [fourth, second, backup] {
        hosts.heal(at);
    }
    for at in [second, backup] {
        network::set_delay(hosts.host(fourth).into(), hosts.host(at).into(), 25 * HOP);
    }
    while count_joins() == joins {
        assert!(begin.elapsed() < Duration::from_secs(60), "the fourth node is not back");
        sleep(HOP);
    }
    send_numbered(&mut juliet, "romeo@localhost/phone", 2);
    sleep(5 * HOP * (1 + seed() % 4) as u32);
    nodes.list[second].kill();
    hosts.heal(backup);
    resume(&mut phone, &nodes, backup);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [2]);
}

/// The first node of a stream is lost after its handover, but before it has removed its row. Its backup node
/// gives the copy to the fourth session, while the third still holds back a message for the end of the second.
#[test]
fn session_waits_for_its_predecessor_after_the_loss_of_an_earlier_one_is_settled() {
    simulated!(0..2);
    let hosts = TestNetwork::build(4);
    let mut nodes = Nodes::prepare_at(hosts.placements(), "");
    let names = [0, 1, 2, 3].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let ranked = rendezvous_order(ROMEO.as_bytes(), &names);
    let [backup, second, third, first] =
        [0, 1, 2, 3].map(|rank| names.iter().position(|it| it == ranked[rank]).expect("a node"));
    // all handovers but the first are slow
    nodes.list[backup].placement.set("JABIRU_FAULT", "handover:slow:10:1");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    let mut juliet = juliet(&nodes, second);
    let mut phone = device(&nodes, first, "phone");
    for from in 0..4 {
        for to in (0..4).filter(|to| *to != from) {
            network::set_delay(hosts.host(from).into(), hosts.host(to).into(), HOP);
        }
    }
    resume(&mut phone, &nodes, second);
    sleep(HOP);
    send_headline(&mut juliet, 1);
    // it comes with the end of the handover
    phone.read_until("word 1.");
    for to in [backup, second, third] {
        hosts.cut(first, to);
    }
    nodes.list[first].lose_power();

    for (at, number) in [(third, 2), (backup, 3)] {
        resume(&mut phone, &nodes, at);
        sleep(3 * HOP);
        send_headline(&mut juliet, number);
        sleep(3 * HOP);
    }
    phone.read_until("word 3.");
    assert_eq!(message_numbers(&phone.received), [2, 3]);
    assert!(nodes.list[backup].log().contains("adopted sessions of a lost node"));
}

#[test]
fn slow_handover_keeps_the_session_and_the_order() {
    simulated!();
    let (_hosts, nodes, [home, own, other]) = start(ROMEO, "handover:slow:12");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    send_numbered(&mut juliet, ROMEO, 1);
    let begin = Instant::now();
    resume(&mut phone, &nodes, other);
    sleep(GAP);
    send_numbered(&mut juliet, ROMEO, 2);
    phone.read_until("word 2.");
    assert!(begin.elapsed() >= Duration::from_secs(12), "it has not waited for all nodes");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

#[test]
fn client_does_not_wait_for_the_adoption_of_other_sessions() {
    simulated!(0..6);
    let (_hosts, mut nodes, [home, own, other]) = start(ROMEO, "adoption:slow:8");
    // its home node differs with the seed
    let room = format!("hall{}@conference.localhost", seed());
    let mut juliet = juliet(&nodes, other);
    juliet.send((enter_room(&room, "Juliet") + &open_room(&room)).as_bytes());
    juliet.read_until("id='open'");
    let mut laptop = device(&nodes, other, "laptop");
    let mut phone = device(&nodes, own, "phone");
    phone.raw.send(enter_room(&room, "Romeo").as_bytes());
    phone.read_until("<subject");
    sleep(GAP);
    nodes.list[own].signal("-STOP");
    send_numbered(&mut juliet, ROMEO, 1);
    juliet.send(room_message(&room, "in the room").as_bytes());
    laptop.raw.send(b"<presence><status>out</status></presence>");
    laptop.raw.send(format!("<iq type='result' id='once' to='{ROMEO}/phone'/>").as_bytes());
    sleep(GAP);
    nodes.list[own].kill();
    let killed = Instant::now();
    resume(&mut phone, &nodes, [home, other][seed() as usize % 2]);
    send_numbered(&mut juliet, ROMEO, 2);
    let texts = ["word 2.", "in the room", "<status>out", "id='once'"];
    texts.iter().for_each(|text| phone.read_until(text));
    assert!(killed.elapsed() < Duration::from_secs(2), "{:?}", killed.elapsed());
    phone.acknowledge();
    // the end of the adoption brings nothing again
    sleep(Duration::from_secs(9));
    send_numbered(&mut juliet, ROMEO, 3);
    phone.read_until("word 3.");
    assert_eq!(message_numbers(&phone.received), [1, 2, 3]);
    for text in ["in the room", "id='once'"] {
        assert_eq!(phone.received.matches(text).count(), 1, "{}", phone.received);
    }
}

#[test]
fn node_that_starts_during_a_slow_adoption_serves_only_after_it() {
    simulated!();
    let (_hosts, mut nodes, [home, own, _]) = start(ROMEO, "adoption:slow:36");
    let _phone = device(&nodes, own, "phone");
    nodes.list[own].kill();
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    nodes.list[own].spawn();
    let start_count = || nodes.list[own].log().matches("this node serves clients").count();
    sleep(Duration::from_secs(34));
    assert_eq!(start_count(), 1, "it has not waited");
    wait_for("it serves again", || start_count() == 2);
}

#[test]
fn client_does_not_wait_for_other_sessions_if_a_further_node_is_lost() {
    simulated!(0..4);
    let (hosts, mut nodes, [home, own, other]) = start(ROMEO, "adoption:slow:40");
    let mut phone = device(&nodes, own, "phone");
    slow_down(&hosts);
    nodes.list[own].kill();
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    sleep(GAP * seed() as u32);
    nodes.list[other].lose_power();
    let begin = Instant::now();
    resume(&mut phone, &nodes, home);
    assert!(begin.elapsed() < Duration::from_secs(3), "{:?}", begin.elapsed());
}

#[test]
fn adopted_session_knows_all_messages_that_it_has_got_during_a_split() {
    simulated!();
    let (hosts, mut nodes, [home, own, alone]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, own, "phone");
    cut_off(&hosts, alone, &[home, own]);
    nodes.wait_until_those_agree(&[home, own]);
    (1..=400).for_each(|number| send_numbered(&mut juliet, ROMEO, number));
    phone.read_until("word 400.");
    phone.acknowledge();
    // without a split, the next messages would then displace the ids of the first ones
    sleep(Duration::from_secs(11));
    (401..=600).for_each(|number| send_numbered(&mut juliet, ROMEO, number));
    phone.read_until("word 600.");
    phone.acknowledge();
    sleep(GAP);
    nodes.list[own].kill();
    resume(&mut phone, &nodes, home);
    (0..3).for_each(|at| hosts.heal(at));
    wait_for("a round has ended", || {
        nodes.list.iter().any(|it| it.log().contains("have caught up"))
    });
    send_numbered(&mut juliet, ROMEO, 601);
    phone.read_until("word 601.");
    assert_eq!(message_numbers(&phone.received), [601]);
}

/// Like [`start`], with the backup node of Romeo's sessions on his home node in the second place.
pub(super) fn start_in_backup_order() -> (TestNetwork, Nodes, [usize; 3]) {
    start_in_backup_order_with("", "")
}

/// Like [`start_in_backup_order`], with a fault for the home node and one for the others.
fn start_in_backup_order_with(home: &str, others: &str) -> (TestNetwork, Nodes, [usize; 3]) {
    let (hosts, nodes, mut places) = start_with_faults(ROMEO, [home, others, others]);
    let names = [0, 1, 2].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    if *rendezvous_order(ROMEO.as_bytes(), &names)[1] == names[places[2]] {
        places.swap(1, 2);
    }
    (hosts, nodes, places)
}

#[test]
fn sleeping_client_that_has_been_on_both_sides_gets_no_message_twice() {
    simulated!();
    let (hosts, nodes, [own, backup, third]) = start_in_backup_order();
    let mut phone = device(&nodes, own, "phone");
    let mut juliet = juliet(&nodes, own);
    for number in 0..20 {
        let status = format!("<status>{number}</status>");
        juliet.send(format!("<presence to='{ROMEO}/phone'>{status}</presence>").as_bytes());
    }
    (1..=2).for_each(|number| send_numbered(&mut juliet, ROMEO, number));
    // written, but lost with the connection
    phone.raw.read_until("word 2.");
    phone.raw = Raw::plain(&nodes.list[backup]);
    sleep(10 * GAP);
    cut_off(&hosts, backup, &[own, third]);
    sleep(10 * GAP);
    resume(&mut phone, &nodes, backup);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
    if phone.resume(&nodes, own).starts_with("<resumed") {
        send_numbered(&mut juliet, ROMEO, 3);
        phone.read_until("word 3.");
        assert_eq!(message_numbers(&phone.received), [3]);
    }
}

/// The session that the phone has left gets the latest row, by a merge with an adoption. So it gets the pushes
/// between the end of the split and its own end. Odd seeds change the block list instead of the roster.
#[test]
fn change_between_the_end_of_a_split_and_the_merge_of_two_sessions_is_pushed() {
    simulated!(0..4);
    let (hosts, nodes, [own, backup, third]) = start_in_backup_order();
    let has_logged = |at: usize, text: &str| nodes.list[at].log().contains(text);
    let mut phone = device(&nodes, own, "phone");
    phone.raw.send(b"<iq type='get' id='blocked'><blocklist xmlns='urn:xmpp:blocking'/></iq>");
    phone.read_until("id='blocked'");
    phone.acknowledge();
    sleep(4 * GAP);
    cut_off(&hosts, own, &[backup, third]);
    wait_for("it is adopted", || has_logged(backup, "adopted sessions"));
    // the adopted session gets its copy
    sleep(4 * GAP);
    cut_off(&hosts, backup, &[third]);
    nodes.wait_until_those_agree(&[backup]);
    wait_for("it is adopted again", || has_logged(third, "adopted sessions"));
    resume(&mut phone, &nodes, backup);
    [own, third].into_iter().for_each(|at| hosts.heal(at));
    cut_off(&hosts, backup, &[own, third]);
    let release = format!("session released jid={ROMEO}/phone");
    wait_for("the second adoption is merged", || has_logged(third, &release));
    let mut desk = device(&nodes, own, "desk");

    (0..3).for_each(|at| hosts.heal(at));
    slow_down(&hosts);
    let mut contacts = Vec::new();
    while !has_logged(own, &release) {
        assert!(contacts.len() < 500, "the sessions are not merged");
        let contact = format!("contact{}@other.example", contacts.len());
        let change = match seed() % 2 {
            0 => format!("<query xmlns='jabber:iq:roster'><item jid='{contact}'/></query>"),
            _ => format!("<block xmlns='urn:xmpp:blocking'><item jid='{contact}'/></block>"),
        };
        desk.raw.send(format!("<iq type='set' id='{contact}'>{change}</iq>").as_bytes());
        desk.read_until(&format!("id='{contact}'"));
        contacts.push(contact);
        sleep(HOP / 2);
    }
    assert!(!contacts.is_empty(), "the first session has ended during the split");
    for contact in &contacts {
        phone.read_until(contact);
    }
}

/// The phone has a spare connection to the node that has adopted its session; with odd seeds, it has logged in
/// there. It resumes on the other side of a split, then tries the spare connection, and then goes back.
#[test]
fn client_misses_no_message_if_it_has_kept_a_spare_connection_to_an_adopting_node() {
    simulated!(0..2);
    let (hosts, mut nodes, [own, backup, third]) = start_in_backup_order();
    let mut phone = device(&nodes, own, "phone");
    let mut juliet = juliet(&nodes, third);
    nodes.list[own].kill();
    wait_for("it is adopted", || nodes.list[backup].log().contains("adopted sessions"));
    // the adopted session gets its copy
    sleep(4 * GAP);
    let mut spare = Raw::direct(&nodes.list[backup]);
    let has_logged_in = seed() % 2 == 1;
    if has_logged_in {
        spare.authenticate("romeo", "r0m30");
    }
    cut_off(&hosts, backup, &[third]);
    nodes.wait_until_those_agree(&[backup]);
    wait_for("it is adopted again", || nodes.list[third].log().contains("adopted sessions"));
    resume(&mut phone, &nodes, third);
    send_numbered(&mut juliet, ROMEO, 1);
    phone.read_until("word 1.");
    phone.acknowledge();
    // written, but lost with the connection
    (2..=5).for_each(|number| send_numbered(&mut juliet, ROMEO, number));
    phone.raw.read_until("word 5.");

    if !has_logged_in {
        spare.authenticate("romeo", "r0m30");
    }
    let ResumableClient { handled, id, .. } = &phone;
    spare.send(format!("<resume xmlns='{SM}' h='{handled}' previd='{id}'/>").as_bytes());
    let received = spare.read_more_until_any(String::new(), &["<failed", "</iq>"]);
    phone.handled += stanzas(&received);

    resume(&mut phone, &nodes, third);
    send_numbered(&mut juliet, ROMEO, 6);
    phone.read_until("word 6.");
    let received = received + &phone.received;
    assert_eq!(message_numbers(&received), [2, 3, 4, 5, 6], "{received}");
}

pub(super) const FILLER: &[u8] = b"<iq type='result' id='none' to='localhost'/>";

/// Kills the phone's node while its backup node stands still for `time`. The first message is
/// acknowledged to its sender, and unread.
fn kill_during_a_standstill(time: Duration) -> (TestNetwork, Nodes, usize, ResumableClient) {
    let (hosts, mut nodes, [backup, own, other]) = start(ROMEO, "");
    let mut phone = device(&nodes, own, "phone");
    let mut juliet = with_acks(juliet(&nodes, other));
    send_numbered(&mut juliet, ROMEO, 1);
    phone.raw.read_until("word 1.");
    sleep(GAP);
    assert_eq!(acknowledged(&mut juliet), "1");
    nodes.list[backup].signal("-STOP");
    nodes.list[own].kill();
    sleep(time);
    nodes.list[backup].signal("-CONT");
    (hosts, nodes, other, phone)
}

#[test]
fn session_outlives_a_kill_while_its_backup_node_stalls() {
    simulated!(0..4);
    let time = Duration::from_millis(340 + 30 * seed());
    let (_hosts, nodes, other, mut phone) = kill_during_a_standstill(time);
    resume(&mut phone, &nodes, other);
    send_numbered(&mut juliet(&nodes, other), ROMEO, 2);
    phone.read_until("word 2.");
    assert_eq!(message_numbers(&phone.received), [1, 2]);
}

#[test]
fn messages_outlive_a_kill_while_their_backup_node_is_given_up() {
    simulated!(0..2);
    let (_hosts, nodes, other, _) = kill_during_a_standstill(Duration::from_secs(20));
    let mut desk = ResumableClient::online(&nodes, other, "desk");
    desk.read_until("word 1.");
    assert_eq!(message_numbers(&desk.received), [1]);
}

#[test]
fn session_outlives_a_kill_while_the_only_other_node_stalls() {
    simulated!();
    let (_hosts, mut nodes, [backup, own, other]) = start(ROMEO, "");
    nodes.list[other].stop();
    let mut phone = device(&nodes, own, "phone");
    nodes.list[backup].signal("-STOP");
    nodes.list[own].kill();
    sleep(Duration::from_millis(400));
    nodes.list[backup].signal("-CONT");
    resume(&mut phone, &nodes, backup);
}

#[test]
fn copy_from_before_a_standstill_is_refused_to_a_client_that_has_gone_on() {
    simulated!();
    let (_hosts, mut nodes, [backup, own, other]) = start(ROMEO, "");
    let mut phone = device(&nodes, own, "phone");
    nodes.list[other].stop();
    nodes.list[backup].signal("-STOP");
    phone.read_until("id='backup'");
    nodes.list[own].kill();
    nodes.list[backup].signal("-CONT");
    let answer = phone.resume(&nodes, backup);
    assert!(answer.starts_with("<failed") && !answer.contains(" h="), "{answer}");
}
