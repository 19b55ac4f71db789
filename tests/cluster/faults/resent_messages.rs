//! A home node is lost with a message on its way, and is back before another node has handled it.

use jabiru::cluster::home_node::home_node;
use jabiru::cluster::node::NodeName;
use jabiru_simulator::{disk, simulated};

use super::net::TestNetwork;
use super::run_alone;
use crate::support::raw::Raw;
use crate::support::{DOMAIN, Node, Nodes, wait_for};

#[test]
fn resent_message_is_not_overtaken_when_its_home_node_returns() {
    simulated!();
    run_alone(async {
        let network = TestNetwork::build(2);
        let mut nodes = Nodes::prepare_at(network.placements(), "");
        let folder = nodes.list[0].folder.clone();
        nodes.list.iter_mut().for_each(Node::start);
        nodes.wait_until_all_agree();
        let names: Vec<NodeName> =
            nodes.list.iter().map(|node| node.name.parse().expect("a name")).collect();
        let is_at_home_on_n1 = |user: &String| {
            home_node(format!("{user}@{DOMAIN}").as_bytes(), &names) == names.get(1)
        };
        let users: Vec<String> =
            (0..100).map(|number| format!("u{number}")).filter(is_at_home_on_n1).collect();
        let [mut writer, mut reader, mut witness] = [0, 1, 2].map(|at| {
            nodes.account(&users[at], "secret");
            let mut raw = Raw::direct(&nodes.list[0]);
            raw.bind(&users[at], "secret", "r");
            raw
        });
        let mut write = |to: usize, text: &str| {
            let to = format!("{}@{DOMAIN}/r", users[to]);
            writer.send(format!("<message to='{to}'><body>{text}</body></message>").as_bytes());
        };
        let wait_for_log = |text: &str, count: usize| {
            wait_for(text, || {
                nodes.list.iter().all(|node| node.log().matches(text).count() >= count)
            });
        };

        // n0 takes the place of n1 only when it has written this change
        disk::hang(&folder, true);
        nodes.list[1].jabiru(&["user", "add", &format!("{}@{DOMAIN}", users[3])], "secret");
        network.cut(0, 1);
        network.cut(1, 0);
        write(1, "first");
        wait_for_log("node gone", 1);
        (0..2).for_each(|at| network.heal(at));
        wait_for_log("node joined", 2);
        wait_for("n1 knows the sessions", || nodes.list[1].sessions().len() == 3);
        write(2, "ready");
        witness.read_until("ready</body>");

        write(1, "second");
        write(2, "passed");
        witness.read_until("passed</body>");
        disk::hang(&folder, false);
        let received = reader.read_until("second</body>");
        let (before, _) = received.split_once("second</body>").expect("an open stream");
        assert!(before.contains("first</body>"), "{received}");
    });
}
