//! A node is killed while a component instance sends answers through it.

use jabiru_simulator::simulated;

use crate::routing::{CONFIG, wait_for_components};
use crate::support::component::Component;
use crate::support::raw::Raw;
use crate::support::{Nodes, wait_for};

const REQUESTS: usize = 200;

/// Answers all requests that have arrived.
fn answer(instance: &mut Component) {
    while instance.has_received("</iq>") {
        let request = instance.read_until("</iq>");
        let id = request.rsplit(" id='").next().and_then(|rest| rest.split('\'').next());
        instance.send(&result(id.expect("an id")));
    }
}

fn result(id: &str) -> String {
    format!("<iq type='result' id='{id}' from='gw.localhost' to='romeo@localhost/orchard'/>")
}

#[test]
fn requests_are_answered_once_when_the_node_of_an_instance_is_killed() {
    simulated!();
    let mut nodes = Nodes::start_with(2, CONFIG);
    nodes.account("romeo", "r0m30");
    let mut romeo = Raw::direct(&nodes.list[0]);
    romeo.bind("romeo", "r0m30", "orchard");
    romeo.set_timeout(std::time::Duration::from_millis(20));
    for round in 0..3 {
        let mut far = Component::online(&nodes.list[1], "gw.localhost/far", "s3cret");
        wait_for_components(&nodes, 1);
        let ids: Vec<String> = (0..REQUESTS).map(|number| format!("{round}.{number}.")).collect();
        let get =
            |id: &str| format!("<iq type='get' id='{id}' to='gw.localhost'><q xmlns='u'/></iq>");
        romeo.send(ids.iter().map(|id| get(id)).collect::<String>().as_bytes());
        for id in &ids {
            far.read_until(&format!(" id='{id}'"));
        }
        let mut near = Component::online(&nodes.list[0], "gw.localhost/near", "s3cret");
        wait_for_components(&nodes, 2);
        far.send(&ids.iter().map(|id| result(id)).collect::<String>());
        nodes.list[1].kill();
        let mut received = String::new();
        wait_for("each request is answered", || {
            answer(&mut near);
            assert!(romeo.read_more(&mut received), "romeo stays connected");
            ids.iter().all(|id| received.contains(&format!(" id='{id}'")))
        });
        // errors for the same requests would arrive before this
        wait_for("the node is gone", || {
            nodes.list[0].verdict().as_deref() == Some("1 node, alone")
        });
        romeo.send(get("last").as_bytes());
        wait_for("the last request is answered", || {
            answer(&mut near);
            romeo.read_more(&mut received) && received.contains(" id='last'")
        });
        assert!(!received.contains("type='error'"), "{received}");
        for id in &ids {
            assert_eq!(received.matches(&format!(" id='{id}'")).count(), 1, "{id}: {received}");
        }
        drop((far, near));
        nodes.list[1].start();
        nodes.wait_until_all_agree();
    }
}
