//! A node outlives the account that has created it.

use jabiru_simulator::simulated;

use super::{of_owner, operate, publication, pubsub, service, set, start};
use crate::client::online;
use crate::support::{Node, Nodes, wait_for};

/// Checks a node with the item `old`, which Juliet owns and follows, and which bans Tybalt.
#[track_caller]
fn check_whole(node: &Node, name: &str) {
    let items = pubsub(&format!("<items node='{name}'/>"));
    online(node, "tybalt", "a").fail("get", &service(), &items, "forbidden");
    let mut juliet = online(node, "juliet", "a");
    set(&mut juliet, &publication(name, "new", ""));
    juliet.read_until(&format!("<items node='{name}'><item id='new'"));
    operate(node, &format!("set {name} --option title=Later"));
    let items = juliet.succeed("get", &service(), &items);
    assert!(items.contains("id='old'") && items.contains("id='new'"), "{items}");
}

#[test]
fn items_owners_subscribers_and_bans_stay() {
    simulated!();
    let nodes = start(2, "");
    nodes.account("tybalt", "secret");
    let node = &nodes.list[0];
    for words in [
        "add club --owner romeo@localhost",
        "publish club old <a\txmlns='urn:a'/>",
        "affiliate club juliet@localhost owner",
        "affiliate club tybalt@localhost outcast",
        "subscribe club juliet@localhost",
    ] {
        operate(node, words);
    }
    node.jabiru(&["user", "remove", "romeo@localhost"], "");
    wait_for("the creator is gone", || !operate(node, "show club").contains("romeo"));
    check_whole(&nodes.list[1], "club");
}

/// The sample has the nodes `a`, `b` and `c`, made as in the test above, with Nurse and Paris as
/// further owners. After Romeo, both were removed, and a new account got the name of Nurse.
#[test]
fn rows_that_a_released_version_has_hidden_come_back() {
    simulated!();
    let nodes = Nodes::start(2);
    let backup = crate::support::fixture("tests/released/249282e/hidden-nodes.backup");
    nodes.list[0].jabiru(&["restore", "--all", backup.to_str().expect("text")], "");
    nodes.wait_until_all_agree();
    let node = &nodes.list[1];
    // the first use is a request to the node, a command, or a user's list
    check_whole(node, "a");
    let shown = operate(node, "show b");
    assert!(shown.contains("juliet@") && shown.contains("outcast"), "{shown}");
    assert!(!shown.contains("nurse@") && !shown.contains("paris@"), "{shown}");
    let own = online(node, "juliet", "b").succeed("get", &service(), &pubsub("<affiliations/>"));
    assert_eq!(own.matches("affiliation='owner'").count(), 3, "{own}");
    online(node, "nurse", "a").fail(
        "set",
        &service(),
        &of_owner("<delete node='c'/>"),
        "forbidden",
    );
}
