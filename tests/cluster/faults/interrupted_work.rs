//! A node is lost between a stanza and its effects. A device that keeps its session reads no archive
//! and no roster, so it must still get them. Cut links and slow disks keep the gap open.

use std::ops::RangeInclusive;
use std::thread::sleep;
use std::time::Duration;

use jabiru::cluster::members::home_node::{home_node, rendezvous_order};
use jabiru::cluster::node::NodeName;
use jabiru_simulator::{disk, network, seed, simulated};

use super::net::TestNetwork;
use crate::support::raw::Raw;
use crate::support::resumption::{
    ResumableClient, SM, attribute, juliet, message_numbers, send_numbered,
};
use crate::support::{Node, Nodes, crowds, wait_for};

/// Virtual time in which nodes do all that is not held up, and do not give up a silent link yet.
pub(super) const GAP: Duration = Duration::from_millis(150);

pub(super) const ROMEO: &str = "romeo@localhost";
pub(super) const SERVICE: &str = "pubsub.localhost";
const STATUS: &str = "<presence><status>out</status></presence>";
const ROSTER_SET: &str = "<iq type='set' id='add'><query xmlns='jabber:iq:roster'>\
                          <item jid='nurse@localhost'/></query></iq>";

/// Number of stanzas that [`device`] sends.
pub(super) const LOGIN_STANZAS: usize = 3;

/// Starts three nodes. The first of the indexes is that of the home node of `owner`.
pub(crate) fn start(owner: &str, fault: &str) -> (TestNetwork, Nodes, [usize; 3]) {
    start_with_faults(owner, [fault; 3])
}

/// Like [`start`], with a fault for each of the indexes.
pub(super) fn start_with_faults(
    owner: &str,
    faults: [&str; 3],
) -> (TestNetwork, Nodes, [usize; 3]) {
    let network = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(network.placements(), "");
    let names: Vec<NodeName> =
        nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
    let home = home_node(owner.as_bytes(), &names);
    let home = names.iter().position(|name| Some(name) == home).expect("a home node");
    let indexes = [0, 1, 2].map(|offset| (home + offset) % 3);
    for (at, fault) in indexes.into_iter().zip(faults) {
        nodes.list[at].placement.set("JABIRU_FAULT", fault);
    }
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    (network, nodes, indexes)
}

/// Starts this many nodes, with the accounts of Romeo and Juliet.
pub(super) fn start_nodes(count: usize) -> (TestNetwork, Nodes) {
    let network = TestNetwork::build(count);
    let mut nodes = Nodes::prepare_at(network.placements(), "");
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "r0m30");
    nodes.account("juliet", "jul13t");
    (network, nodes)
}

/// A resumable session of Romeo that has sent no presence.
pub(super) fn unavailable_device(nodes: &Nodes, at: usize, resource: &str) -> ResumableClient {
    let mut raw = Raw::direct(&nodes.list[at]);
    raw.bind("romeo", "r0m30", resource);
    raw.send(format!("<enable xmlns='{SM}' resume='true'/>").as_bytes());
    let id = attribute(&raw.read_until("/>"), " id");
    ResumableClient { raw, id, handled: 0, received: String::new() }
}

/// Sends numbered messages of this type at an `interval`, so that they meet each stage of a fault.
pub(super) fn send_words(
    from: &mut Raw,
    (to, kind): (&str, &str),
    numbers: RangeInclusive<usize>,
    interval: Duration,
) {
    for number in numbers {
        let body = format!("<body>word {number}.</body>");
        from.send(format!("<message to='{to}' type='{kind}'>{body}</message>").as_bytes());
        sleep(interval);
    }
}

/// A session of Romeo with carbons, a roster and a copy.
pub(super) fn device(nodes: &Nodes, at: usize, resource: &str) -> ResumableClient {
    let mut client = ResumableClient::online(nodes, at, resource);
    client.raw.send(b"<iq type='set' id='c'><enable xmlns='urn:xmpp:carbons:2'/></iq>");
    client.raw.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    client.raw.send(format!("<r xmlns='{SM}'/>").as_bytes());
    client.read_until(&format!("h='{LOGIN_STANZAS}'"));
    // the presence of a new session is exchanged once more
    sleep(4 * GAP);
    client
}

/// Resumes a [`device`], and sends its only further stanza again unless the server has counted it.
fn resume_after(client: &mut ResumableClient, nodes: &Nodes, at: usize, stanza: &str) {
    let answer = client.resume(nodes, at);
    assert!(answer.starts_with("<resumed"), "{answer}");
    if attribute(&answer, " h") == LOGIN_STANZAS.to_string() {
        client.raw.send(stanza.as_bytes());
    }
}

#[track_caller]
fn expect(client: &mut ResumableClient, text: &str) {
    client.read_until(text);
    assert!(client.received.contains(text), "{}", client.received);
}

#[test]
fn results_of_a_query_go_to_no_other_device_when_their_session_ends() {
    simulated!();
    const ROOM: &str = "orchard@conference.localhost";
    let (_hosts, nodes, [home, own, _]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut laptop = device(&nodes, home, "laptop");
    let mut phone = device(&nodes, own, "phone");
    let word = crowds::room_message(ROOM, "word 1.");
    let opening = crowds::enter_room(ROOM, "juliet") + &crowds::open_room(ROOM) + &word;
    juliet.send(opening.as_bytes());
    juliet.read_until("word 1.");
    let query = "<query xmlns='urn:xmpp:mam:2'/>";
    phone.raw.send(format!("<iq type='set' id='q' to='{ROOM}'>{query}</iq>").as_bytes());
    phone.read_until("<fin ");
    assert_eq!(message_numbers(&phone.received), [1]);
    phone.raw.send(b"</stream:stream>");
    laptop.read_until("type='unavailable'");
    send_numbered(&mut juliet, &format!("{ROMEO}/laptop"), 2);
    laptop.read_until("word 2.");
    assert!(!laptop.received.contains("<result "), "{}", laptop.received);
}

#[test]
fn session_has_no_gap_if_its_adopter_is_killed_too() {
    simulated!(0..2);
    let is_adoption_finished = seed() % 2 == 1;
    let (network, mut nodes, [home, first, last]) = start(ROMEO, "adoption:slow:1");
    let mut laptop = device(&nodes, last, "laptop");
    let mut phone = device(&nodes, first, "phone");
    network.cut(home, first);
    network.cut(last, first);
    laptop.raw.send(STATUS.as_bytes());
    send_numbered(&mut laptop.raw, "juliet@localhost", 1);
    sleep(GAP);
    nodes.list[first].kill();
    network.heal(first);
    wait_for("the adoption begins", || nodes.list[home].log().contains("adopted sessions"));
    sleep(if is_adoption_finished { 10 * GAP } else { GAP });
    nodes.list[home].kill();
    let answer = phone.resume(&nodes, last);
    // a client that is refused logs in again, and catches up
    if is_adoption_finished || !answer.starts_with("<failed") {
        expect(&mut phone, "word 1.");
        expect(&mut phone, "<status>out");
    }
}

/// The home node has the copies of both sessions. The second loss ends the stream, so that the phone logs in
/// again, and finds in the archive what its carbon copy would have told it.
#[test]
fn device_reads_the_archive_if_its_carbon_copy_is_lost_with_both_nodes_of_a_handover() {
    simulated!();
    let faults = ["adoption:slow:1", "handover:slow:100", ""];
    let (network, mut nodes, [home, former, next]) = start_with_faults(ROMEO, faults);
    let mut laptop = device(&nodes, home, "laptop");
    let mut phone = device(&nodes, former, "phone");
    assert!(phone.resume(&nodes, next).starts_with("<resumed"));
    sleep(GAP);
    network.cut(home, next);
    send_numbered(&mut laptop.raw, "juliet@localhost", 1);
    sleep(GAP);
    for (lost, line) in [(next, "adopted sessions"), (former, "ended an adopted session")] {
        nodes.list[lost].kill();
        network.heal(lost);
        wait_for(line, || nodes.list[home].log().contains(line));
    }
    sleep(GAP);
    assert!(phone.resume(&nodes, home).starts_with("<failed"));
    let mut phone = device(&nodes, home, "phone");
    phone.raw.send(b"<iq type='set' id='archive'><query xmlns='urn:xmpp:mam:2'/></iq>");
    phone.read_until("<fin ");
    assert_eq!(message_numbers(&phone.received), [1]);
}

#[test]
fn carbon_copy_outlives_the_home_node_that_was_sending_it() {
    simulated!();
    let (network, mut nodes, [home, one, other]) = start(ROMEO, "");
    let mut laptop = device(&nodes, one, "laptop");
    let mut phone = device(&nodes, other, "phone");
    network.cut(home, other);
    send_numbered(&mut laptop.raw, "juliet@localhost", 1);
    sleep(GAP);
    nodes.list[home].lose_power();
    expect(&mut phone, "word 1.");
}

#[test]
fn presence_outlives_the_node_that_was_broadcasting_it() {
    simulated!();
    let (network, mut nodes, [home, one, other]) = start(ROMEO, "");
    let mut laptop = device(&nodes, one, "laptop");
    let mut phone = device(&nodes, other, "phone");
    network.cut(one, other);
    laptop.raw.send(STATUS.as_bytes());
    sleep(GAP);
    nodes.list[one].kill();
    resume_after(&mut laptop, &nodes, home, STATUS);
    expect(&mut phone, "<status>out");
}

#[test]
fn roster_push_outlives_the_node_that_was_storing_the_change() {
    simulated!();
    let (_network, mut nodes, [home, other, _]) = start(ROMEO, "");
    let mut laptop = device(&nodes, home, "laptop");
    let mut phone = device(&nodes, other, "phone");
    nodes.list.iter().for_each(|node| disk::set_sync_time(&node.folder, 2 * GAP));
    laptop.raw.send(ROSTER_SET.as_bytes());
    sleep(GAP);
    nodes.list[home].kill();
    resume_after(&mut laptop, &nodes, other, ROSTER_SET);
    expect(&mut phone, "nurse@localhost");
    expect(&mut laptop, "nurse@localhost");
}

/// With a third node, the next home node would also wait for a comparison of their rows.
#[test]
fn next_home_node_replaces_an_item_that_it_is_still_writing() {
    simulated!();
    let (_network, mut nodes) = start_nodes(2);
    let names = [0, 1].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let home = usize::from(home_node(ROMEO.as_bytes(), &names) == names.last());
    let next = 1 - home;
    let mut laptop = device(&nodes, home, "laptop");
    let mut phone = device(&nodes, next, "phone");
    let publish = |id: &str| {
        let item = format!("<item id='{id}'><entry xmlns='urn:example'/></item>");
        pubsub_set(id, ROMEO, &format!("<publish node='diary'>{item}</publish>"))
    };
    disk::set_sync_time(&nodes.list[next].folder, 2 * GAP);
    laptop.raw.send(publish("old").as_bytes());
    sleep(GAP / 10);
    nodes.list[home].kill();
    wait_for("the loss is noticed", || nodes.list[next].log().contains("node gone"));
    phone.raw.send(publish("new").as_bytes());
    expect(&mut phone, "id='new'");
    let items = format!("<pubsub xmlns='{PUBSUB}'><items node='diary'/></pubsub>");
    phone.raw.send(format!("<iq type='get' id='get'>{items}</iq>").as_bytes());
    expect(&mut phone, "</items></pubsub>");
    let (_, answer) = phone.received.split_once("id='get'").expect("an answer");
    assert!(answer.contains("id='new'") && !answer.contains("id='old'"), "{answer}");
}

#[test]
fn resumed_session_stays_in_a_room_whose_node_thaws() {
    simulated!(0..2);
    const ROOM: &str = "hall@conference.localhost";
    let (_network, nodes, [home, other, _]) = start(ROOM, "");
    let mut juliet = juliet(&nodes, other);
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    juliet.send(format!("<presence to='{ROOM}/juliet'>{x}</presence>").as_bytes());
    let form = "<x xmlns='jabber:x:data' type='submit'/>";
    let query = format!("<query xmlns='http://jabber.org/protocol/muc#owner'>{form}</query>");
    juliet.send(format!("<iq type='set' id='open' to='{ROOM}'>{query}</iq>").as_bytes());
    juliet.read_until("id='open'");
    let mut phone = device(&nodes, home, "phone");
    phone.raw.send(format!("<presence to='{ROOM}/romeo'>{x}</presence>").as_bytes());
    phone.read_until("<subject");
    phone.acknowledge();
    sleep(GAP);
    nodes.list[home].signal("-STOP");
    wait_for("the node is given up", || nodes.list[other].log().contains("node gone"));
    assert!(phone.resume(&nodes, other).starts_with("<resumed"));
    phone.raw.send(ROSTER_SET.as_bytes());
    phone.read_until("id='add'");
    // a slow node merges the room before the end of that session has reached it
    nodes.list[home].process().set_delay_max(GAP / 10);
    nodes.list[home].signal("-CONT");
    nodes.wait_until_all_agree();
    sleep(10 * GAP);
    juliet.send(
        format!("<message to='{ROOM}' type='groupchat'><body>still there?</body></message>")
            .as_bytes(),
    );
    expect(&mut phone, "still there?");
}

#[test]
fn message_in_the_socket_of_a_thawed_node_is_not_archived_again() {
    simulated!();
    let (_network, nodes, [home, frozen, _]) = start(ROMEO, "");
    let mut phone = device(&nodes, frozen, "phone");
    nodes.list[frozen].signal("-STOP");
    send_numbered(&mut phone.raw, "juliet@localhost", 1);
    wait_for("the node is given up", || nodes.list[home].log().contains("node gone"));
    assert!(phone.resume(&nodes, home).starts_with("<resumed"));
    send_numbered(&mut phone.raw, "juliet@localhost", 1);
    sleep(Duration::from_secs(12));
    nodes.list[frozen].signal("-CONT");
    nodes.wait_until_all_agree();
    sleep(10 * GAP);
    phone.raw.send(b"<iq type='set' id='q'><query xmlns='urn:xmpp:mam:2'/></iq>");
    expect(&mut phone, "<fin");
    assert_eq!(message_numbers(&phone.received), [1]);
}

/// Kills the node of a [`device`] after it has handled `stanzas`, which its copy does not count.
/// `check` gets Juliet and the device, which has sent them again after `pause`. Returns the log of
/// their node.
fn send_twice(stanzas: &str, pause: Duration, check: impl FnOnce(Raw, ResumableClient)) -> String {
    send_again_behind("", stanzas, pause, check)
}

/// As [`send_twice`], but the resumed device sends the stanzas `new` first.
fn send_again_behind(
    new: &str,
    stanzas: &str,
    pause: Duration,
    check: impl FnOnce(Raw, ResumableClient),
) -> String {
    // in this order, the cut spares the home node of invitations
    let (network, mut nodes, [home, other, killed]) = start(ROMEO, "");
    let juliet = juliet(&nodes, home);
    let _laptop = device(&nodes, other, "laptop");
    let mut phone = device(&nodes, killed, "phone");
    // a status is counted when all nodes have it, and so is what follows it
    network.cut(killed, other);
    let stanzas = format!("{STATUS}{stanzas}");
    phone.raw.send(stanzas.as_bytes());
    sleep(GAP);
    nodes.list[killed].kill();
    let answer = phone.resume(&nodes, home);
    assert!(answer.starts_with("<resumed"), "{answer}");
    assert_eq!(attribute(&answer, " h"), LOGIN_STANZAS.to_string());
    sleep(pause);
    phone.raw.send(format!("{new}{stanzas}").as_bytes());
    check(juliet, phone);
    nodes.list[home].log()
}

#[test]
fn resent_request_reaches_a_session_once() {
    simulated!();
    const JULIET: &str = "juliet@localhost/balcony";
    let request =
        format!("<iq type='set' id='call' to='{JULIET}'><ring xmlns='urn:example'/></iq>");
    send_twice(&request, Duration::ZERO, |mut juliet, mut phone| {
        send_numbered(&mut phone.raw, JULIET, 1);
        assert_eq!(juliet.read_until("word 1.").matches("<ring").count(), 1);
    });
}

#[test]
fn resent_roster_set_does_not_undo_a_later_one_of_another_device() {
    simulated!();
    let (network, mut nodes, [home, other, killed]) = start(ROMEO, "");
    let set = |name: &str| ROSTER_SET.replace("'/>", &format!("' name='{name}'/>"));
    let mut laptop = device(&nodes, home, "laptop");
    let mut phone = device(&nodes, killed, "phone");
    // a status is counted when all nodes have it, and so is what follows it
    network.cut(killed, other);
    let stanzas = format!("{STATUS}{}", set("friend"));
    phone.raw.send(stanzas.as_bytes());
    expect(&mut laptop, "name='friend'");
    nodes.list[killed].kill();
    laptop.raw.send(set("foe").as_bytes());
    expect(&mut laptop, "name='foe'");
    assert_eq!(attribute(&phone.resume(&nodes, home), " h"), LOGIN_STANZAS.to_string());
    phone.raw.send(stanzas.as_bytes());
    phone.raw.send(b"<iq type='get' id='last'><query xmlns='jabber:iq:roster'/></iq>");
    expect(&mut phone, "id='last'");
    let (_, answer) = phone.received.split_once("id='last'").expect("an answer");
    let roster = phone.raw.read_more_until(answer.to_owned(), "</iq>");
    assert!(roster.contains("name='foe'"), "{roster}");
}

#[test]
fn resent_publication_makes_one_item() {
    simulated!();
    let options = format!(
        "<publish-options><x xmlns='jabber:x:data' type='submit'><field var='FORM_TYPE'>\
         <value>{PUBSUB}#publish-options</value></field><field var='pubsub#max_items'>\
         <value>9</value></field></x></publish-options>"
    );
    let request = |kind: &str, content: &str| {
        format!("<iq type='{kind}' id='{kind}'><pubsub xmlns='{PUBSUB}'>{content}</pubsub></iq>")
    };
    let item = "<publish node='diary'><item><entry xmlns='urn:example'/></item></publish>";
    send_twice(&request("set", &format!("{item}{options}")), Duration::ZERO, |_, mut phone| {
        phone.raw.send(request("get", "<items node='diary'/>").as_bytes());
        expect(&mut phone, "</items></pubsub>");
        let (_, answer) = phone.received.split_once("id='get'").expect("an answer");
        assert_eq!(answer.matches("<entry").count(), 1, "{answer}");
    });
}

const PUBSUB: &str = "http://jabber.org/protocol/pubsub";

/// Adds a node to [`SERVICE`]. Juliet owns it.
pub(super) fn add_pubsub_node(at: &Node, name: &str) {
    at.jabiru(&["pubsub", "add", SERVICE, name], "");
    at.jabiru(&["pubsub", "affiliate", SERVICE, name, "juliet@localhost", "owner"], "");
}

pub(super) fn pubsub_set(id: &str, to: &str, content: &str) -> String {
    let ns = if content.starts_with("<delete") { "#owner" } else { "" };
    format!(
        "<iq type='set' id='{id}' to='{to}'><pubsub xmlns='{PUBSUB}{ns}'>{content}</pubsub></iq>"
    )
}

#[test]
fn resent_creation_of_a_node_gets_no_conflict() {
    simulated!();
    let requests = pubsub_set("own", ROMEO, "<create node='diary'/>");
    send_twice(&requests, Duration::ZERO, |_, mut phone| {
        phone.raw.send(pubsub_set("last", ROMEO, "<create node='other'/>").as_bytes());
        expect(&mut phone, "id='last'");
        assert!(!phone.received.contains("<conflict"), "{}", phone.received);
    });
}

/// slixmpp first sends what it was given while it had no connection.
#[test]
fn creation_of_a_node_that_is_resent_behind_a_new_stanza_gets_no_conflict() {
    simulated!(0..2);
    let to = if seed() % 2 == 1 { SERVICE } else { ROMEO };
    let new = "<iq type='get' id='new' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>";
    let request = pubsub_set("own", to, "<create node='diary'/>");
    send_again_behind(new, &request, Duration::ZERO, |_, mut phone| {
        phone.raw.send(pubsub_set("last", to, "<create node='other'/>").as_bytes());
        expect(&mut phone, "id='last'");
        assert!(!phone.received.contains("<conflict"), "{}", phone.received);
    });
}

#[test]
fn creation_of_a_node_gets_no_conflict_after_the_loss_of_its_answer() {
    simulated!();
    let (network, mut nodes, [home, mut next, mut other]) = start(ROMEO, "");
    let names = [0, 1, 2].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    if *rendezvous_order(ROMEO.as_bytes(), &names)[1] == names[other] {
        std::mem::swap(&mut next, &mut other);
    }
    let mut phone = Raw::direct(&nodes.list[other]);
    phone.bind("romeo", "r0m30", "phone");
    let mut laptop = device(&nodes, next, "laptop");
    network.cut(home, other);
    phone.send(pubsub_set("own", ROMEO, "<create node='diary'/>").as_bytes());
    sleep(GAP);
    // the next home node has the row, and the answer is lost
    let items = format!("<pubsub xmlns='{PUBSUB}'><items node='diary'/></pubsub>");
    laptop.raw.send(format!("<iq type='get' id='items'>{items}</iq>").as_bytes());
    expect(&mut laptop, "<items ");
    nodes.list[home].lose_power();
    let received = phone.read_until("id='own'");
    phone.send(pubsub_set("last", ROMEO, "<create node='other'/>").as_bytes());
    let received = phone.read_more_until(received, "id='last'");
    assert!(received.contains("id='last'") && !received.contains("<error"), "{received}");
}

#[test]
fn request_counts_as_resent_until_the_client_answers_the_ping() {
    simulated!();
    let create = |id: &str| pubsub_set(id, ROMEO, "<create node='diary'/>");
    let retract =
        |id: &str| pubsub_set(id, ROMEO, "<retract node='diary'><item id='gone'/></retract>");
    // the status comes at once, and the rest over a slow connection
    send_twice("", Duration::ZERO, |_, mut phone| {
        phone.raw.send(create("first").as_bytes());
        expect(&mut phone, "id='first'");
        sleep(Duration::from_secs(8));
        phone.raw.send(retract("slow").as_bytes());
        expect(&mut phone, "id='slow'");
        assert!(!phone.received.contains("<item-not-found"), "{}", phone.received);
        // a node tells which request has made it
        phone.raw.send(create("second").as_bytes());
        expect(&mut phone, "<conflict");
        let (_, ping) = phone.received.split_once("id='resumed-").expect("a ping");
        let (id, _) = ping.split_once('\'').expect("an id");
        let answer = format!("<iq type='result' id='resumed-{id}' to='localhost'/>");
        phone.raw.send((answer + &retract("new")).as_bytes());
        expect(&mut phone, "<item-not-found");
    });
}

#[test]
fn resent_command_makes_one_invitation() {
    simulated!();
    let command = "<iq type='set' id='invite' to='localhost'><command \
                   xmlns='http://jabber.org/protocol/commands' node='urn:xmpp:invite#invite'/></iq>";
    let log = send_twice(command, Duration::ZERO, |_, mut phone| {
        phone
            .raw
            .send(b"<iq type='get' id='last' to='localhost'><ping xmlns='urn:xmpp:ping'/></iq>");
        expect(&mut phone, "id='last'");
        assert!(phone.received.contains("preauth="), "{}", phone.received);
    });
    assert!(!log.contains("invitation created"), "the killed node has stored it");
}

#[test]
fn resent_request_to_a_room_has_one_effect() {
    simulated!();
    let names = ["n0", "n1", "n2"].map(|name| name.parse::<NodeName>().expect("a name"));
    let mut rooms = (0..99).map(|number| format!("hall{number}@conference.localhost"));
    let home = |key: &str| home_node(key.as_bytes(), &names);
    let room = rooms.find(|room| home(room) == home(ROMEO)).expect("a room");
    let request = |id: &str, kind: &str| {
        let vcard = "<vCard xmlns='vcard-temp'><FN>Hall</FN></vCard>";
        format!("<iq type='{kind}' id='{id}' to='{room}'>{vcard}</iq>")
    };
    let x = "<x xmlns='http://jabber.org/protocol/muc'/>";
    let stanzas = format!("<presence to='{room}/romeo'>{x}</presence>{}", request("card", "set"));
    send_twice(&stanzas, Duration::ZERO, |_, mut phone| {
        phone.raw.send(request("last", "get").as_bytes());
        expect(&mut phone, "id='last'");
        assert_eq!(phone.received.matches("code='104'").count(), 1, "{}", phone.received);
    });
}

#[test]
fn event_without_an_item_outlives_the_home_node_of_its_node() {
    simulated!(0..4);
    let (network, mut nodes, [home, mut one, mut other]) = start("pubsub.localhost/news", "");
    let names = [0, 1, 2].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    if *rendezvous_order(b"pubsub.localhost/news", &names)[1] == names[other] {
        std::mem::swap(&mut one, &mut other);
    }
    for words in ["add news", "affiliate news juliet@localhost owner"] {
        let mut words = Vec::from_iter(words.split(' '));
        words.insert(1, SERVICE);
        words.insert(0, "pubsub");
        nodes.list[home].jabiru(&words, "");
    }
    // from the home node itself, no other node repeats the request
    let mut juliet = juliet(&nodes, if seed() % 4 < 2 { home } else { one });
    let item = "<publish node='news'><item id='1'><entry xmlns='urn:example'/></item></publish>";
    juliet.send(pubsub_set("item", SERVICE, item).as_bytes());
    juliet.read_until("id='item'");
    let mut phone = device(&nodes, other, "phone");
    let subscribe = format!("<subscribe node='news' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    let (request, event) = if seed() % 2 == 1 {
        ("<delete node='news'/>", "<delete ")
    } else {
        ("<retract node='news' notify='1'><item id='1'/></retract>", "<retract ")
    };
    network.cut(home, other);
    juliet.send(pubsub_set("last", SERVICE, request).as_bytes());
    sleep(GAP);
    assert!(nodes.list[other].metric("jabiru_pubsub_events_total") < 1.0, "the event is under way");
    nodes.list[home].lose_power();
    expect(&mut phone, event);
}

/// The item is on the disk by then, and waits only for a second node.
#[test]
fn event_outlives_a_node_that_has_confirmed_its_item_just_when_it_was_left_alone() {
    simulated!();
    let (network, mut nodes, [home, one, other]) = start("pubsub.localhost/news", "");
    add_pubsub_node(&nodes.list[home], "news");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, other, "phone");
    let subscribe = format!("<subscribe node='news' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    sleep(GAP);
    disk::set_sync_time(&nodes.list[home].folder, Duration::from_millis(100));
    for at in [one, other] {
        network.cut(home, at);
        network.cut(at, home);
    }
    let item = "<publish node='news'><item id='1'><entry xmlns='urn:example'/></item></publish>";
    juliet.send(pubsub_set("item", SERVICE, item).as_bytes());
    juliet.read_until("id='item'");
    nodes.list[home].lose_power();
    disk::set_sync_time(&nodes.list[home].folder, Duration::ZERO);
    wait_for("the loss is noticed", || nodes.list[other].log().contains("node gone"));
    (0..3).for_each(|at| network.heal(at));
    nodes.list[home].start();
    expect(&mut phone, "<entry ");
}

/// The copy of the session lacks its presence, so the adopted session is unavailable when the item comes.
#[test]
fn event_reaches_a_session_whose_first_presence_was_lost_with_its_node() {
    simulated!();
    let (network, mut nodes, [home, lost, other]) = start(ROMEO, "");
    add_pubsub_node(&nodes.list[home], "news");
    let mut juliet = juliet(&nodes, home);
    let mut phone = unavailable_device(&nodes, lost, "phone");
    let subscribe = format!("<subscribe node='news' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    sleep(GAP);

    network.cut(lost, home);
    phone.raw.send(STATUS.as_bytes());
    sleep(GAP);
    nodes.list[lost].lose_power();
    wait_for("it is adopted", || nodes.list[home].log().contains("adopted sessions"));
    sleep(4 * GAP);
    let item = "<publish node='news'><item id='1'><entry xmlns='urn:example'/></item></publish>";
    juliet.send(pubsub_set("item", SERVICE, item).as_bytes());
    juliet.read_until("id='item'");
    sleep(GAP);
    let answer = phone.resume(&nodes, other);
    assert!(answer.starts_with("<resumed"), "{answer}");
    phone.raw.send(STATUS.as_bytes());
    expect(&mut phone, "<entry ");
}

#[test]
fn event_outlives_its_home_node_although_a_moved_session_has_a_later_one() {
    simulated!();
    lose_home_node_with_an_event(Node::kill);
}

#[test]
fn event_outlives_a_home_node_that_is_killed_while_it_stops() {
    simulated!();
    lose_home_node_with_an_event(|node| {
        node.signal("-TERM");
        sleep(GAP / 3);
        node.kill();
    });
}

/// The first event is lost on its way to the former session, and the second goes to the successor.
fn lose_home_node_with_an_event(lose: fn(&mut Node)) {
    // the account's home node has the copy of the session, so the move needs no cut link
    let (network, mut nodes, [next, lost, former]) = start(ROMEO, "");
    let names = [0, 1, 2].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let is_at_lost = |node: &String| {
        home_node(format!("{SERVICE}/{node}").as_bytes(), &names) == Some(&names[lost])
    };
    let node = (0..99).map(|number| format!("news{number}")).find(is_at_lost).expect("a node");
    nodes.list[lost].jabiru(&["pubsub", "add", SERVICE, &node], "");
    for owner in ["juliet@localhost", ROMEO] {
        nodes.list[lost].jabiru(&["pubsub", "affiliate", SERVICE, &node, owner, "owner"], "");
    }
    let publication = |id: &str| {
        let item = format!("<item id='{id}'><entry xmlns='urn:example'>{id} item</entry></item>");
        pubsub_set(id, SERVICE, &format!("<publish node='{node}'>{item}</publish>"))
    };
    let mut juliet = juliet(&nodes, lost);
    let mut phone = device(&nodes, former, "phone");
    let subscribe = format!("<subscribe node='{node}' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    // A change waits for all nodes, except for one that has recently been late. Without that, the first
    // event would leave only when the cut link has been replaced.
    disk::hang_syncs(&nodes.list[former].folder, true);
    juliet.send(publication("early").as_bytes());
    expect(&mut phone, "early item");
    disk::hang_syncs(&nodes.list[former].folder, false);
    sleep(GAP);

    network.cut(lost, former);
    juliet.send(publication("first").as_bytes());
    juliet.read_until("id='first'");
    assert!(phone.resume(&nodes, next).starts_with("<resumed"));
    phone.raw.send(publication("second").as_bytes());
    sleep(GAP);
    let events = [former, next].map(|at| nodes.list[at].metric("jabiru_pubsub_events_total"));
    assert_eq!(events, [1.0; 2], "only the early event and the second one have arrived");
    lose(&mut nodes.list[lost]);
    expect(&mut phone, "second item");
    expect_from_stored_item(&mut phone, "first item");
}

/// The event has a `<delay/>`: one that the lost node has still delivered would prove nothing.
#[track_caller]
pub(super) fn expect_from_stored_item(client: &mut ResumableClient, entry: &str) {
    expect(client, &format!("{entry}</entry></item></items></event><delay "));
}

/// As above, but a fourth node starts before the loss, and becomes the home node.
#[test]
fn event_outlives_a_node_that_has_just_ceased_to_be_its_home_node() {
    simulated!();
    let (network, mut nodes) = start_nodes(4);
    let names = [0, 1, 2, 3].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    let order = |key: &str| {
        let ranked = rendezvous_order(key.as_bytes(), &names);
        [0, 1, 2, 3].map(|rank| names.iter().position(|it| it == ranked[rank]).expect("a node"))
    };
    let [next, lost, former, starting] = order(ROMEO);
    let moves = |node: &String| order(&format!("{SERVICE}/{node}"))[..2] == [starting, lost];
    let node = (0..999).map(|number| format!("news{number}")).find(moves).expect("a node");
    add_pubsub_node(&nodes.list[lost], &node);
    nodes.list[starting].stop();
    nodes.wait_until_those_agree(&[next, lost, former]);
    let publication = |id: &str| {
        let item = format!("<item id='{id}'><entry xmlns='urn:example'>{id} item</entry></item>");
        pubsub_set(id, SERVICE, &format!("<publish node='{node}'>{item}</publish>"))
    };
    let mut juliet = juliet(&nodes, lost);
    let mut phone = device(&nodes, former, "phone");
    let subscribe = format!("<subscribe node='{node}' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    disk::hang_syncs(&nodes.list[former].folder, true);
    juliet.send(publication("early").as_bytes());
    expect(&mut phone, "early item");
    disk::hang_syncs(&nodes.list[former].folder, false);
    sleep(GAP);

    network.cut(lost, former);
    juliet.send(publication("last").as_bytes());
    juliet.read_until("id='last'");
    assert!(phone.resume(&nodes, next).starts_with("<resumed"));
    nodes.list[starting].spawn();
    wait_for("it serves again", || {
        nodes.list[starting].log().matches("this node serves clients").count() == 2
    });
    sleep(GAP / 3);
    nodes.list[lost].kill();
    expect_from_stored_item(&mut phone, "last item");
}

#[test]
fn event_reaches_a_session_whose_node_has_fallen_silent_just_before_the_home_node_starts() {
    simulated!();
    let (hosts, mut nodes, [home, one, other]) = start("pubsub.localhost/news", "");
    add_pubsub_node(&nodes.list[home], "news");
    nodes.list[home].stop();
    nodes.wait_until_those_agree(&[one, other]);
    let mut phone = device(&nodes, other, "phone");
    let subscribe = format!("<subscribe node='news' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", SERVICE, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    // once they have measured this, nodes give each other up only after 2 s
    for (from, to) in [(one, other), (other, one)] {
        network::set_delay(hosts.host(from).into(), hosts.host(to).into(), GAP * 4 / 3);
    }
    sleep(Duration::from_secs(4));
    nodes.list[other].lose_power();
    sleep(4 * GAP);

    nodes.list[home].spawn();
    wait_for("it serves again", || {
        nodes.list[home].log().matches("this node serves clients").count() == 2
    });
    assert_eq!(nodes.list[home].sessions(), [format!("{ROMEO}/phone")]);
    let mut juliet = juliet(&nodes, home);
    let item = "<publish node='news'><item id='1'><entry xmlns='urn:example'/></item></publish>";
    juliet.send(pubsub_set("item", SERVICE, item).as_bytes());
    juliet.read_until("id='item'");
    let answer = phone.resume(&nodes, one);
    assert!(answer.starts_with("<resumed"), "{answer}");
    expect(&mut phone, "<entry ");
}

#[test]
fn event_without_an_item_outlives_the_home_node_of_its_account() {
    simulated!(0..4);
    const ACCOUNT: &str = "juliet@localhost";
    let (network, mut nodes, [home, mut one, mut other]) = start(ACCOUNT, "");
    let names = [0, 1, 2].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    if *rendezvous_order(ACCOUNT.as_bytes(), &names)[1] == names[other] {
        std::mem::swap(&mut one, &mut other);
    }
    let item = "<publish node='news'><item id='1'><entry xmlns='urn:example'/></item></publish>";
    let (at, persists, request, event) = match seed() % 4 {
        0 => (home, 1, "<delete node='news'/>", "<delete "),
        1 => (one, 1, "<delete node='news'/>", "<delete "),
        2 => (home, 1, "<retract node='news' notify='1'><item id='1'/></retract>", "<retract "),
        _ => (home, 0, item, "<entry "),
    };
    let mut juliet = juliet(&nodes, at);
    let create = format!(
        "<create node='news'/><configure><x xmlns='jabber:x:data' type='submit'>\
         <field var='pubsub#access_model'><value>open</value></field>\
         <field var='pubsub#persist_items'><value>{persists}</value></field></x></configure>"
    );
    juliet.send(pubsub_set("create", ACCOUNT, &create).as_bytes());
    juliet.send(pubsub_set("item", ACCOUNT, item).as_bytes());
    juliet.read_until("id='item'");
    let mut phone = device(&nodes, other, "phone");
    let subscribe = format!("<subscribe node='news' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", ACCOUNT, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    nodes.wait_until_all_agree();
    assert!(!phone.received.contains(event), "{}", phone.received);
    network.cut(home, other);
    juliet.send(pubsub_set("last", ACCOUNT, request).as_bytes());
    sleep(GAP);
    nodes.list[home].lose_power();
    expect(&mut phone, event);
}

#[test]
fn event_of_a_confirmed_item_outlives_the_home_node_of_its_account() {
    simulated!(0..4);
    const ACCOUNT: &str = "juliet@localhost";
    let (network, mut nodes, [home, mut one, mut other]) = start(ACCOUNT, "");
    let names = [0, 1, 2].map(|at| nodes.list[at].name.parse::<NodeName>().expect("a name"));
    if *rendezvous_order(ACCOUNT.as_bytes(), &names)[1] == names[other] {
        std::mem::swap(&mut one, &mut other);
    }
    let mut juliet = juliet(&nodes, if seed() % 2 == 1 { one } else { home });
    let create = "<create node='news'/><configure><x xmlns='jabber:x:data' type='submit'>\
                  <field var='pubsub#access_model'><value>open</value></field></x></configure>";
    juliet.send(pubsub_set("create", ACCOUNT, create).as_bytes());
    juliet.read_until("id='create'");
    let mut phone = device(&nodes, other, "phone");
    let subscribe = format!("<subscribe node='news' jid='{ROMEO}'/>");
    phone.raw.send(pubsub_set("follow", ACCOUNT, &subscribe).as_bytes());
    expect(&mut phone, "id='follow'");
    nodes.wait_until_all_agree();
    let [from, to] = [home, other].map(|at| network.host(at).into());
    jabiru_simulator::network::set_delay(from, to, GAP / 2);
    let item = "<publish node='news'><item id='1'><entry xmlns='urn:example'/></item></publish>";
    juliet.send(pubsub_set("item", ACCOUNT, item).as_bytes());
    juliet.read_until("id='item'");
    network.cut(home, other);
    jabiru_simulator::network::reset_connections(from, to);
    nodes.list[home].lose_power();
    expect(&mut phone, "<entry ");
}

fn archived_numbers(client: &mut ResumableClient) -> Vec<usize> {
    sleep(10 * GAP);
    client.raw.send(b"<iq type='set' id='q'><query xmlns='urn:xmpp:mam:2'/></iq>");
    expect(client, "<fin");
    message_numbers(client.received.split_once("<result").map_or("", |(_, results)| results))
}

#[test]
fn messages_that_a_slow_client_sends_again_are_archived_once() {
    simulated!();
    let messages = "<message to='juliet@localhost' type='chat'><body>word 1.</body></message>\
                    <message type='chat'><body>word 2.</body></message>";
    send_twice(messages, Duration::from_secs(20), |_juliet, mut phone| {
        assert_eq!(archived_numbers(&mut phone), [1, 2]);
    });
}

#[test]
fn node_that_is_killed_after_its_thaw_doubles_no_message() {
    simulated!(0..10);
    let (_network, mut nodes, [home, frozen, _]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut phone = device(&nodes, frozen, "phone");
    let message = "<message to='juliet@localhost' type='chat'><body>word 1.</body></message>";
    nodes.list[frozen].signal("-STOP");
    phone.raw.send(message.as_bytes());
    wait_for("the node is given up", || nodes.list[home].log().contains("node gone"));
    let is_patient = seed() % 2 == 1;
    if !is_patient {
        resume_after(&mut phone, &nodes, home, message);
    }
    sleep(Duration::from_secs(6));
    nodes.list[frozen].signal("-CONT");
    sleep(Duration::from_millis(4u64.pow((seed() % 5) as u32) + seed() / 10));
    nodes.list[frozen].kill();
    if is_patient {
        resume_after(&mut phone, &nodes, home, message);
    }
    send_numbered(&mut phone.raw, "juliet@localhost", 2);
    assert_eq!(message_numbers(&juliet.read_until("word 2.")), [1, 2]);
    assert_eq!(archived_numbers(&mut phone), [1, 2]);
}

/// Juliet's device, which has requested her roster.
fn contact(nodes: &Nodes, at: usize) -> Raw {
    let mut juliet = juliet(nodes, at);
    juliet.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    juliet.read_until("id='r'");
    juliet
}

#[test]
fn change_of_a_subscription_reaches_both_rosters_although_no_client_repeats_it() {
    simulated!(0..2);
    let (_network, mut nodes, [home, other, _]) = start(ROMEO, "");
    let add = ["roster", ROMEO, "add", "juliet@localhost", "--subscription", "both"];
    nodes.list[other].jabiru(&add, "");
    let mut juliet = contact(&nodes, other);
    let mut laptop = device(&nodes, home, "laptop");
    let mut phone = device(&nodes, other, "phone");
    let removal = ROSTER_SET.replace("nurse@localhost'", "juliet@localhost' subscription='remove'");
    let [request, own, theirs] = if seed() % 2 == 1 {
        [removal.as_str(), "remove", "none"]
    } else {
        ["<presence to='juliet@localhost' type='unsubscribed'/>", "to", "from"]
    };
    nodes.list.iter().for_each(|node| disk::set_sync_time(&node.folder, 2 * GAP));
    laptop.raw.send(request.as_bytes());
    sleep(GAP);
    nodes.list[home].kill();
    expect(&mut phone, &format!("subscription='{own}'"));
    let push = format!("subscription='{theirs}'");
    assert!(juliet.read_until(&push).contains(&push));
}

/// The thawed node is Romeo's home node again while its slow disk still lacks his request.
#[test]
fn approval_reaches_a_roster_whose_home_node_has_missed_the_request() {
    simulated!(0..4);
    let (_network, nodes, [home, other, third]) = start(ROMEO, "");
    let mut juliet = contact(&nodes, other);
    let mut phone = device(&nodes, other, "phone");
    nodes.list[home].signal("-STOP");
    nodes.wait_until_those_agree(&[other, third]);
    phone.raw.send(b"<presence to='juliet@localhost' type='subscribe'/>");
    juliet.read_until("type='subscribe'");
    disk::set_sync_time(&nodes.list[home].folder, GAP);
    nodes.list[home].signal("-CONT");
    sleep(Duration::from_millis(30 * (seed() % 4)));
    juliet.send(b"<presence to='romeo@localhost' type='subscribed'/>");
    expect(&mut phone, "subscription='to'");
}

#[test]
fn removal_of_an_account_ends_its_subscriptions_although_its_home_node_is_killed() {
    simulated!();
    let (_network, mut nodes, [home, other, _]) = start(ROMEO, "");
    let add = ["roster", ROMEO, "add", "juliet@localhost", "--subscription", "both"];
    nodes.list[other].jabiru(&add, "");
    let mut juliet = contact(&nodes, other);
    let mut romeo = Raw::direct(&nodes.list[home]);
    romeo.bind("romeo", "r0m30", "phone");
    // each node also searches for unfinished removals a second after its start
    sleep(Duration::from_secs(3));
    nodes.list.iter().for_each(|node| disk::set_sync_time(&node.folder, 2 * GAP));
    romeo.send(b"<iq type='set' id='r'><query xmlns='jabber:iq:register'><remove/></query></iq>");
    sleep(GAP);
    nodes.list[home].kill();
    let push = "subscription='none'";
    assert!(juliet.read_until(push).contains(push));
}

pub(super) fn cut_off(network: &TestNetwork, alone: usize, others: &[usize]) {
    for other in others {
        network.cut(alone, *other);
        network.cut(*other, alone);
    }
}

#[test]
fn roster_that_is_answered_before_the_rows_of_the_other_side_is_completed_by_pushes() {
    simulated!();
    let (network, nodes, [home, alone, other]) = start(ROMEO, "");
    cut_off(&network, alone, &[home, other]);
    nodes.wait_until_those_agree(&[alone]);
    nodes.list[alone].jabiru(&["roster", ROMEO, "add", "nurse@other.example"], "");
    for slow in [home, other] {
        disk::set_sync_time(&nodes.list[slow].folder, Duration::from_secs(4));
    }
    let mut phone = ResumableClient::online(&nodes, other, "phone");
    (0..3).for_each(|at| network.heal(at));
    phone.raw.send(b"<iq type='get' id='r'><query xmlns='jabber:iq:roster'/></iq>");
    expect(&mut phone, "id='r'");
    assert!(!phone.received.contains("nurse@"), "{}", phone.received);
    expect(&mut phone, "nurse@other.example");
}

#[test]
fn session_catches_up_although_its_node_dies_as_the_split_heals() {
    simulated!(0..6);
    let (network, mut nodes) = start_nodes(4);
    let mut laptop = device(&nodes, 3, "laptop");
    cut_off(&network, 3, &[0, 1, 2]);
    nodes.wait_until_those_agree(&[0, 1, 2]);
    let mut phone = device(&nodes, 0, "phone");
    send_numbered(&mut laptop.raw, "juliet@localhost", 1);
    laptop.raw.send(ROSTER_SET.as_bytes());
    expect(&mut laptop, "id='add'");
    // keeps the round from ending before the kill
    nodes.list.iter().for_each(|node| disk::set_sync_time(&node.folder, GAP));
    let joins = nodes.list[0].log().matches("node joined").count();
    (0..4).for_each(|at| network.heal(at));
    wait_for("the sides meet", || nodes.list[0].log().matches("node joined").count() > joins);
    sleep(GAP * (1 + seed() % 6) as u32 / 2);
    nodes.list[0].kill();
    let answer = phone.resume(&nodes, 1);
    assert!(answer.starts_with("<resumed"), "{answer}");
    expect(&mut phone, "word 1.");
    expect(&mut phone, "nurse@localhost");
}
