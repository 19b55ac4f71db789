//! The form of an ad-hoc command (XEP-0050) goes with its client to another node. If the client sends
//! it again there, the command succeeds and has one effect.

use std::thread::sleep;

use jabiru_simulator::simulated;

use super::interrupted_work::{GAP, device};
use super::net::TestNetwork;
use crate::support::resumption::{ResumableClient, attribute, juliet, send_numbered};
use crate::support::{Node, Nodes};

const COMMANDS: &str = "http://jabber.org/protocol/commands";

/// Asks for the form of a command. Returns the request that submits it, whose id is the command's name.
fn fill_in(client: &mut ResumableClient, name: &str, fields: &[(&str, &str)]) -> String {
    let prefix = if name.ends_with("block") { "" } else { "http://jabber.org/protocol/admin#" };
    let request = |id: &str, rest: &str| {
        let command = format!("<command xmlns='{COMMANDS}' node='{prefix}{name}'{rest}</command>");
        format!("<iq type='set' id='{id}' to='localhost'>{command}</iq>")
    };
    client.received.clear();
    client.raw.send(request("form", ">").as_bytes());
    client.read_until("</command></iq>");
    let id = attribute(&client.received, " sessionid");
    let field =
        |(var, value): &(&str, &str)| format!("<field var='{var}'><value>{value}</value></field>");
    let fields: String = fields.iter().map(field).collect();
    request(name, &format!(" sessionid='{id}'><x xmlns='jabber:x:data' type='submit'>{fields}</x>"))
}

#[track_caller]
fn submit(client: &mut ResumableClient, form: &str) {
    client.received.clear();
    client.raw.send(form.as_bytes());
    client.read_until("</iq>");
    while !client.received.contains("<note ") && !client.received.contains("<error ") {
        client.received.clear();
        client.read_until("</iq>");
    }
    assert!(client.received.contains("<note type='info'"), "{form}: {}", client.received);
}

#[test]
fn form_that_is_sent_again_after_a_kill_succeeds_and_has_one_effect() {
    simulated!();
    let network = TestNetwork::build(3);
    let mut nodes = Nodes::prepare_at(network.placements(), "");
    for node in &nodes.list {
        node.configure("[admin]\n", "[admin]\nadmins = [\"romeo@localhost\"]\n");
    }
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    for (user, password) in [("romeo", "r0m30"), ("juliet", "jul13t"), ("tybalt", "c4t")] {
        nodes.account(user, password);
    }
    let mut juliet = juliet(&nodes, 0);
    let mut phone = device(&nodes, 1, "phone");
    let target = [("target", "spam.example")];
    let block = fill_in(&mut phone, "block", &target);
    submit(&mut phone, &block);
    let nurse = [("accountjid", "nurse@localhost"), ("password", "a"), ("password-verify", "a")];
    let changes = [
        fill_in(&mut phone, "add-user", &nurse),
        fill_in(&mut phone, "delete-user", &[("accountjids", "tybalt@localhost")]),
        fill_in(&mut phone, "unblock", &target),
    ];
    changes.iter().for_each(|form| submit(&mut phone, form));
    let messages = [
        fill_in(&mut phone, "set-motd", &[("motd", "for a week")]),
        fill_in(&mut phone, "announce", &[("announcement", "for now")]),
    ];
    let unsent = fill_in(&mut phone, "disable-user", &[("accountjids", "nurse@localhost")]);
    sleep(GAP);
    // a status is counted when all nodes have it, and so is what follows it
    let status = "<presence><status>out</status></presence>";
    network.cut(1, 2);
    phone.raw.send((status.to_owned() + &messages.concat()).as_bytes());
    sleep(GAP);
    nodes.list[1].kill();
    let answer = phone.resume(&nodes, 0);
    assert!(answer.starts_with("<resumed"), "{answer}");
    // the answers of the killed node
    phone.read_until("id='resumed-");
    phone.raw.send(status.as_bytes());
    for form in messages.iter().chain(&changes).chain([&unsent]) {
        submit(&mut phone, form);
    }
    sleep(20 * GAP);
    send_numbered(&mut phone.raw, "juliet@localhost", 1);
    let received = juliet.read_until("word 1.");
    for text in ["for a week", "for now"] {
        assert_eq!(received.matches(text).count(), 1, "{received}");
    }
}
