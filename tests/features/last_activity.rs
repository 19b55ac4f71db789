//! Last activity (XEP-0012).

use jabiru_simulator::simulated;

use crate::client::{befriend, log_in, online};
use crate::support::{Nodes, wait_for};

#[test]
fn contacts_see_the_last_activity() {
    simulated!();
    let nodes = Nodes::start(3);
    for user in ["romeo", "nurse", "juliet", "tybalt"] {
        nodes.account(user, "secret");
    }
    let mut romeo = online(&nodes.list[0], "romeo", "garden");
    let mut juliet = online(&nodes.list[1], "juliet", "balcony");
    let mut nurse = online(&nodes.list[2], "nurse", "kitchen");
    befriend(&mut romeo, &mut juliet);
    nodes.wait_until_all_agree();
    let query = "<query xmlns='jabber:iq:last'/>";
    let response = romeo.succeed("get", "juliet@localhost", query);
    assert!(response.contains("<query xmlns='jabber:iq:last' seconds='0'/>"), "{response}");
    nurse.fail("get", "juliet@localhost", query, "forbidden");
    romeo.fail("set", "juliet@localhost", query, "bad-request");
    juliet.send("<presence type='unavailable'><status>Farewell!</status></presence>");
    let mut response = String::new();
    wait_for("the last activity has the status text", || {
        response = romeo.request("get", "juliet@localhost", query);
        response.contains("Farewell!")
    });
    assert!(response.contains(" type='result'"), "{response}");
    let seconds = response.split("seconds='").nth(1).and_then(|rest| rest.split('\'').next());
    let seconds: u64 = seconds.and_then(|text| text.parse().ok()).expect("seconds");
    assert!(seconds < 60, "{response}");
    let response = romeo.succeed("get", "localhost", query);
    assert!(response.contains("seconds='"), "{response}");
    nurse.fail("get", "nobody@localhost", query, "service-unavailable");
    let mut tybalt = log_in(&nodes.list[0], "tybalt", "street");
    tybalt.fail("get", "", query, "item-not-found");
}
