//! Other nodes take rooms over while their changes wait for the disks.

use jabiru_simulator::simulated;

use crate::support::raw::Raw;
use crate::support::{Node, Nodes, wait_for};

const MUC: &str = "http://jabber.org/protocol/muc";

#[test]
fn ban_that_has_waited_for_the_disks_holds_in_the_open_room() {
    simulated!();
    let mut nodes = Nodes::prepare(3, "");
    let disks: Vec<_> =
        nodes.list.iter_mut().map(|node| node.placement.slow_disk(&node.folder)).collect();
    nodes.list.iter_mut().for_each(Node::start);
    nodes.wait_until_all_agree();
    nodes.account("romeo", "secret");
    nodes.account("tybalt", "secret");
    let rooms = Vec::from_iter((0..9).map(|number| format!("r{number}@conference.localhost")));
    let enter = |user: &str, room: &str| {
        let mut raw = Raw::direct(&nodes.list[0]);
        raw.bind(user, "secret", room);
        raw.send(format!("<presence to='{room}/{user}'><x xmlns='{MUC}'/></presence>").as_bytes());
        raw
    };
    let mut owners = Vec::new();
    for room in &rooms {
        let mut owner = enter("romeo", room);
        let field = "<field var='muc#roomconfig_persistentroom'><value>1</value></field>";
        let form = format!("<x xmlns='jabber:x:data' type='submit'>{field}</x>");
        let query = format!("<query xmlns='{MUC}#owner'>{form}</query>");
        owner.send(format!("<iq type='set' id='form' to='{room}'>{query}</iq>").as_bytes());
        assert!(!owner.read_until("id='form'").contains("type='error'"));
        owners.push(owner);
    }

    disks.iter().for_each(|disk| disk.set_hanging(true));
    let item = "<item jid='tybalt@localhost' affiliation='outcast'/>";
    let query = format!("<query xmlns='{MUC}#admin'>{item}</query>");
    for (owner, room) in owners.iter_mut().zip(&rooms) {
        owner.send(format!("<iq type='set' id='ban' to='{room}'>{query}</iq>").as_bytes());
        // if all nodes gave up their disks at the same moment, no room would move
        if *room == rooms[0] {
            let is_slow = |verdict: String| !verdict.ends_with("all agree");
            wait_for("one disk is reported", || nodes.list[0].verdict().is_some_and(is_slow));
        }
    }
    let has_taken_over = |node: &Node| node.log().contains("a request for its copy of a room");
    wait_for("a room is taken over", || nodes.list.iter().any(has_taken_over));
    disks.iter().for_each(|disk| disk.set_hanging(false));
    for owner in &mut owners {
        assert!(owner.read_until("id='ban'").contains("type='result'"));
    }
    nodes.wait_until_all_agree();
    for room in &rooms {
        let answer = enter("tybalt", room).read_until("</presence>");
        assert!(answer.contains("<forbidden"), "{answer}");
    }
}
