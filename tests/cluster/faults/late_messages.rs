//! A device gets a newer message ahead of an older one, and logs out. Its query for what follows the newer
//! message must still return the older one.

use std::thread::sleep;

use jabiru_simulator::network::reset_connections;
use jabiru_simulator::{seed, simulated};

use super::interrupted_work::{GAP, ROMEO, cut_off, start};
use super::splits::reunite;
use crate::support::raw::Raw;
use crate::support::resumption::{attribute, juliet, message_numbers, send_numbered};
use crate::support::{Node, Nodes, wait_for};

fn romeo(nodes: &Nodes, at: usize, resource: &str) -> Raw {
    let mut romeo = Raw::direct(&nodes.list[at]);
    romeo.bind("romeo", "r0m30", resource);
    romeo.send(b"<presence/>");
    romeo.read_until("<presence");
    romeo
}

/// Sends the second message from the node `at`. Returns its archive id, as the phone has received it.
fn see_second_message_only(nodes: &Nodes, at: usize, mut phone: Raw) -> String {
    let mut juliet = juliet(nodes, at);
    send_numbered(&mut juliet, ROMEO, 2);
    let received = phone.read_until("</message>");
    assert_eq!(message_numbers(&received), [2]);
    phone.send(b"</stream:stream>");
    phone.read_until_closed();
    attribute(received.split_once("<stanza-id").expect("an archive id").1, " id")
}

#[track_caller]
fn check_query_after(nodes: &Nodes, at: usize, id: &str) {
    let mut phone = Raw::direct(&nodes.list[at]);
    phone.bind("romeo", "r0m30", "phone");
    let mut query = |set: &str| {
        let set = format!("<set xmlns='http://jabber.org/protocol/rsm'>{set}</set>");
        let query = format!("<query xmlns='urn:xmpp:mam:2'>{set}</query>");
        phone.send(format!("<iq type='set' id='q'>{query}</iq>").as_bytes());
        message_numbers(&phone.read_until("</iq>"))
    };
    wait_for("the archive has both messages", || query("<max>9</max>") == [1, 2]);
    assert_eq!(query(&format!("<after>{id}</after>")), [1]);
}

/// The killed node has never run without the others, so no round follows its restart.
#[test]
fn query_returns_a_message_that_only_the_disk_of_a_killed_node_had() {
    simulated!();
    let (network, mut nodes, [home, own, other]) = start(ROMEO, "");
    let mut juliet = juliet(&nodes, home);
    let mut desk = romeo(&nodes, home, "desk");
    let phone = romeo(&nodes, own, "phone");
    nodes.wait_until_all_agree();
    cut_off(&network, home, &[own, other]);
    send_numbered(&mut juliet, ROMEO, 1);
    desk.read_until("word 1.");
    sleep(GAP);
    for at in [own, other] {
        reset_connections(network.host(home).into(), network.host(at).into());
    }
    nodes.list[home].kill();
    reunite(&network, &nodes);
    let id = see_second_message_only(&nodes, own, phone);
    nodes.list[home].start();
    nodes.wait_until_all_agree();
    check_query_after(&nodes, own, &id);
}

/// Both sides have the message in the archive, and only its delivery was cut off. The odd seed restarts all
/// nodes before the query.
#[test]
fn query_returns_a_message_from_just_before_a_split() {
    simulated!(0..2);
    let (network, mut nodes, [home, own, other]) = start(ROMEO, "");
    let mut sender = juliet(&nodes, home);
    let mut desk = romeo(&nodes, home, "desk");
    let phone = romeo(&nodes, own, "phone");
    nodes.wait_until_all_agree();
    cut_off(&network, home, &[own]);
    send_numbered(&mut sender, ROMEO, 1);
    desk.read_until("word 1.");
    sleep(GAP);
    cut_off(&network, home, &[other]);
    nodes.wait_until_those_agree(&[own, other]);
    let id = see_second_message_only(&nodes, own, phone);
    reunite(&network, &nodes);
    wait_for("a round ends", || nodes.list.iter().any(|it| it.log().contains("have caught up")));
    if seed() % 2 == 1 {
        nodes.wait_until_all_agree();
        nodes.list.iter_mut().for_each(Node::kill);
        nodes.list.iter_mut().for_each(Node::spawn);
        nodes.list.iter_mut().for_each(Node::wait_until_serving);
        nodes.wait_until_all_agree();
    }
    check_query_after(&nodes, own, &id);
}
